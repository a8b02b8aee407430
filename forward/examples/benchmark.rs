//! Compares a forwarder with a bare `rdkafka` loop that has the same settings and sends from memory.
//!
//! `cargo run --release -p kseg-forward --features client --example benchmark -- HOST:9092 [PARTITIONS] [MIB] [ROUNDS]`
//! stores records of 1 KiB in `TMPDIR`. It creates and deletes topics named `kseg-benchmark-*`. Needs Linux.

use std::time::{Duration, Instant};

use futures::executor::block_on;
use kseg_forward::Forwarder;
use kseg_store::{Durability, Record, Store, TopicConfig};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const VALUE: [u8; 1024] = [b'v'; 1024];
const LIMIT: Duration = Duration::from_secs(600);
/// The records in one of the forwarder's transactions, and in one turn of a partition if there are many.
const TRANSACTION: u64 = 27_400;
const TURN: u64 = 3400;

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let cluster = arguments.first().ok_or("expected HOST:PORT [PARTITIONS] [MIB] [ROUNDS]")?;
    let number = |index: usize, default: u64| arguments.get(index).map_or(Ok(default), |text| text.parse());
    let (partitions, rounds) = (number(1, 1)?, number(3, 6)?);
    let each = (number(2, 512)? << 10) / partitions;
    let (dir, topic) = (tempfile::tempdir()?, format!("kseg-benchmark-{}", fastrand::u32(..)));
    let store = Store::open(dir.path())?;
    let config = TopicConfig::new().partitions(partitions as u32).durability(Durability::Buffered);
    for partition in store.topic_with(&topic, config)?.partitions() {
        (0..each).try_for_each(|_| partition.append(Record::new(&VALUE[..])).map(drop))?;
        partition.flush_to_segments()?;
    }
    let admin: AdminClient<_> = ClientConfig::new().set("bootstrap.servers", cluster).create()?;
    let (mut rates, mut memory) = ([Vec::new(), Vec::new()], 0);
    // The first round warms up the broker.
    for round in 0..=rounds {
        for is_bare in [round % 2 == 1, round % 2 == 0] {
            let new = NewTopic::new(&topic, partitions as i32, TopicReplication::Fixed(-1));
            block_on(admin.create_topics([&new], &AdminOptions::new()))?;
            std::thread::sleep(Duration::from_millis(500 + 4 * partitions));
            let (id, started) = (format!("{topic}-{round}"), Instant::now());
            if is_bare {
                bare(cluster, &topic, &id, partitions, each)?;
            } else {
                std::fs::write("/proc/self/clear_refs", "5")?;
                let forwarding = Forwarder::new(cluster).source_id(id).start(&store)?;
                forwarding.finish(LIMIT)?;
                assert_eq!(forwarding.status().sent, each * partitions);
                // Later, the process also holds memory that the bare loop has freed.
                memory = if round == 0 { peak_memory()? } else { memory };
            }
            let rate = (each * partitions) as f64 * 1024e-6 / started.elapsed().as_secs_f64();
            rates[usize::from(is_bare)].extend((round > 0).then_some(rate));
            block_on(admin.delete_topics(&[&topic], &AdminOptions::new()))?;
            std::thread::sleep(Duration::from_millis(500 + 2 * partitions));
        }
    }
    let ratios = sorted(rates[0].iter().zip(&rates[1]).map(|(own, bare)| own / bare).collect());
    let [own, bare] = rates.map(|rates| median(&sorted(rates)));
    let (low, high) = (ratios.first().ok_or("no rounds")?, ratios[ratios.len() - 1]);
    let late = format!("{topic}-latency");
    let times = latencies(cluster, &store, &late)?;
    println!(
        "| Data | Forwarder | Bare loop | Ratio, and all rounds | Peak memory | Append to commit: median, longest |"
    );
    println!("|---|--:|--:|---|--:|--:|");
    println!(
        "| {} MiB, partitions: {partitions} | {own:.0} MB/s | {bare:.0} MB/s | {:.2} [{low:.2}, {high:.2}] | {memory} MiB | {:.0} ms, {:.0} ms |",
        number(2, 512)?,
        median(&ratios),
        median(&times),
        times[times.len() - 1],
    );
    block_on(admin.delete_topics(&[&late], &AdminOptions::new()))?;
    Ok(store.close()?)
}

fn sorted(mut values: Vec<f64>) -> Vec<f64> {
    values.sort_by(f64::total_cmp);
    values
}

fn median(sorted: &[f64]) -> f64 {
    (sorted[sorted.len() / 2] + sorted[(sorted.len() - 1) / 2]) / 2.0
}

/// Returns the largest resident size of the process in MiB.
fn peak_memory() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? >> 10)
}

/// Sends the same records in the same order and transactions, and also avoids the client's slow `flush`.
fn bare(cluster: &str, topic: &str, id: &str, partitions: u64, each: u64) -> Result<()> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster).set("transactional.id", id).set("socket.nagle.disable", "true");
    config.set("reconnect.backoff.ms", "40");
    let producer: BaseProducer = config.set("message.max.bytes", "100000000").create()?;
    (0..2).try_for_each(|_| producer.client().fetch_metadata(Some(topic), LIMIT).map(drop))?;
    producer.init_transactions(LIMIT)?;
    let turns = (0..each).step_by(TURN as usize).map(|start| TURN.min(each - start) as usize);
    let turns =
        turns.flat_map(|count| (0..partitions as i32).map(move |index| std::iter::repeat_n(index, count)));
    let mut records = turns.flatten().peekable();
    while records.peek().is_some() {
        producer.begin_transaction()?;
        for partition in records.by_ref().take(TRANSACTION as usize) {
            let record = BaseRecord::<[u8], _>::to(topic).partition(partition).payload(&VALUE[..]);
            producer.send(record).map_err(|(error, _)| error)?;
        }
        while producer.in_flight_count() > 0 {
            producer.poll(Duration::from_millis(2));
        }
        producer.commit_transaction(LIMIT)?;
    }
    Ok(())
}

/// Returns the sorted milliseconds from an append to its commit in the cluster, at about five records per second.
fn latencies(cluster: &str, store: &Store, topic: &str) -> Result<Vec<f64>> {
    let (events, mut times) = (store.topic(topic)?, Vec::new());
    let forwarding = Forwarder::new(cluster).topic(topic).delete_sent(true).start(store)?;
    for count in 1..=61 {
        let started = Instant::now();
        events.append(Record::new(&VALUE[..]))?.wait()?;
        while forwarding.status().sent < count && started.elapsed() < LIMIT {
            std::thread::sleep(Duration::from_millis(1));
        }
        // The first record waits for the connection.
        times.extend((count > 1).then(|| started.elapsed().as_secs_f64() * 1e3));
        std::thread::sleep(Duration::from_millis(fastrand::u64(..250)));
    }
    Ok(sorted(times))
}
