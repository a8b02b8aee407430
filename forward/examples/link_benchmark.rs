//! One round of `cargo xtask forward-bench`: sends a backlog with a forwarder, or with a bare `rdkafka` loop.
//!
//! `link_benchmark forwarder|bare HOST:PORT TOPIC KIB` needs the topic to exist. It prints the seconds to connect, the
//! seconds from then until the cluster has all records, and the CPU seconds of both. Needs Linux.

use std::time::{Duration, Instant};

use kseg_forward::Forwarder;
use kseg_store::{Durability, Record, Store, TopicConfig};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const VALUE: [u8; 1024] = [b'v'; 1024];
const LIMIT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(10);
/// The unit of the times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

fn main() -> Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [candidate, cluster, topic, count] = &arguments[..] else {
        return Err("expected forwarder|bare HOST:PORT TOPIC KIB".into());
    };

    let times = match candidate.as_str() {
        "forwarder" => forwarder(cluster, topic, count.parse()?)?,
        "bare" => bare(cluster, topic, count.parse()?)?,
        _ => return Err("expected forwarder or bare".into()),
    };
    println!(
        "{:.3} {:.3} {:.2}",
        times.connecting.as_secs_f64(),
        times.sending.as_secs_f64(),
        times.cpu_seconds
    );
    Ok(())
}

struct Times {
    connecting: Duration,
    sending: Duration,
    cpu_seconds: f64,
}

fn cpu_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(") ").ok_or("no process name")?;
    let ticks = fields.split(' ').skip(11).take(2).map(str::parse::<f64>);
    Ok(ticks.sum::<std::result::Result<f64, _>>()? / TICKS_PER_SECOND)
}

fn wait_until(started: Instant, holds: impl Fn() -> bool) -> Result<Instant> {
    while !holds() {
        if started.elapsed() > LIMIT {
            return Err("the records have not arrived in time".into());
        }
        std::thread::sleep(POLL);
    }
    Ok(Instant::now())
}

fn forwarder(cluster: &str, topic: &str, count: u64) -> Result<Times> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let partition =
        store.topic_with(topic, TopicConfig::new().durability(Durability::Buffered))?.partition(0)?;
    for _ in 0..count {
        drop(partition.append(Record::new(&VALUE[..]))?);
    }
    partition.flush_to_segments()?;

    let cpu_before = cpu_seconds()?;
    let started = Instant::now();
    let forwarding = Forwarder::new(cluster).start(&store)?;
    // The topics are published right before the first record is sent.
    let connected = wait_until(started, || !forwarding.status().topics.is_empty())?;
    let ended = wait_until(started, || forwarding.status().sent == count)?;
    Ok(Times {
        connecting: connected - started,
        sending: ended - connected,
        cpu_seconds: cpu_seconds()? - cpu_before,
    })
}

/// Queues all records at once in an idempotent producer. It has no transactions and no progress, so nothing interrupts it.
fn bare(cluster: &str, topic: &str, count: u64) -> Result<Times> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster).set("socket.nagle.disable", "true");
    config.set("reconnect.backoff.ms", "40");
    let consumer: BaseConsumer = config.create()?;
    let (_, before) = consumer.fetch_watermarks(topic, 0, LIMIT)?;
    config.set("enable.idempotence", "true").set("linger.ms", "50").set("batch.num.messages", "1000000");

    let cpu_before = cpu_seconds()?;
    let started = Instant::now();
    let producer: BaseProducer = config.create()?;
    let send = || {
        producer
            .send(BaseRecord::<[u8], _>::to(topic).partition(0).payload(&VALUE[..]))
            .map_err(|(error, _)| error)
    };
    let is_delivered = || {
        producer.poll(Duration::ZERO);
        producer.in_flight_count() == 0
    };

    // The first record opens the connection and gets the producer id.
    send()?;
    let connected = wait_until(started, is_delivered)?;
    (0..count).try_for_each(|_| send())?;
    let ended = wait_until(started, is_delivered)?;
    let cpu_seconds = cpu_seconds()? - cpu_before;

    let (_, after) = consumer.fetch_watermarks(topic, 0, LIMIT)?;
    assert_eq!((after - before).cast_unsigned(), count + 1, "records have failed");
    Ok(Times { connecting: connected - started, sending: ended - connected, cpu_seconds })
}
