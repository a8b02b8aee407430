//! The workloads. They use only calls that every release with a journal has, so this file also builds against those.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use kseg_store::{Ack, Codec, Durability, Partition, Record, Store, StoreBuilder, TopicConfig};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
type Measure = fn(&Run<'_>) -> Result<f64>;

/// The name, the unit and the code of each workload.
pub(crate) const WORKLOADS: [(&str, &str, Measure); 12] = [
    ("zstd-size", "bytes", zstd_size),
    ("p99-at-2000", "microseconds", p99),
    ("many-partitions", "records per second", |run| in_turn(run, run.scaled(10_000), 500, 15.0)),
    ("many-partitions-single", "records per second", |run| in_turn(run, run.scaled(10_000), 1, 15.0)),
    ("fan-out-50", "records per second", |run| in_turn(run, 50, 500, 4.0)),
    ("fan-out-500", "records per second", |run| in_turn(run, run.scaled(500), 500, 8.0)),
    ("open-topics", "topics per second", open_topics),
    ("stream", "MB per second", stream),
    ("scan", "records per second", |run| read(run, false)),
    ("get", "records per second", |run| read(run, true)),
    ("transaction", "per second", transaction),
    ("delete-before", "per second", delete_before),
];

const VALUE: &[u8] = &[b'v'; 256];

/// One turn of a workload.
pub(crate) struct Run<'p> {
    pub(crate) builder: StoreBuilder,
    pub(crate) dir: &'p Path,
    /// The factor for all sizes and durations.
    pub(crate) scale: f64,
}

impl Run<'_> {
    fn scaled(&self, count: u64) -> u64 {
        (count as f64 * self.scale).ceil() as u64
    }

    fn open(&self, config: TopicConfig) -> Result<(Store, Vec<Partition>)> {
        let store = self.builder.clone().open(self.dir)?;
        let partitions = store.topic_with("t", config)?.partitions();
        Ok((store, partitions))
    }

    /// Returns the calls of `step` per second. `finish` counts towards the time.
    fn rate(
        &self,
        seconds: f64,
        mut step: impl FnMut(u64) -> kseg_store::Result<()>,
        finish: impl FnOnce() -> kseg_store::Result<()>,
    ) -> Result<f64> {
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed().as_secs_f64() < seconds * self.scale {
            step(count)?;
            count += 1;
        }
        finish()?;
        Ok(count as f64 / start.elapsed().as_secs_f64())
    }
}

fn put(partition: &Partition) -> kseg_store::Result<u64> {
    partition.append(Record::new(VALUE))?.wait()
}

/// Appends JSON events to a zstd topic one at a time.
fn zstd_size(run: &Run<'_>) -> Result<f64> {
    let (store, partitions) = run.open(TopicConfig::new().codec(Codec::Zstd))?;
    for n in 0..run.scaled(5000) {
        let (customer, article, quantity) = (n * 7919 % 100_003, n * 31 % 977, n % 5);
        let json = format!(
            r#"{{"event":"sale","id":{n},"customer":{customer},"article":"A-{article:05}","quantity":{quantity}}}"#
        );
        partitions[0].append(Record::new(json))?.wait()?;
    }
    store.close()?;
    Ok(fs::metadata(run.dir.join(format!("t-0/{:020}.log", 0)))?.len() as f64)
}

/// Measures each append of one writer from the time when it was due.
fn p99(run: &Run<'_>) -> Result<f64> {
    let ((_store, partitions), start) = (run.open(TopicConfig::new())?, Instant::now());
    let mut latencies = Vec::new();
    for n in 0..run.scaled(6000) {
        let due = start + Duration::from_micros(500 * n);
        thread::sleep(due.saturating_duration_since(Instant::now()));
        put(&partitions[0])?;
        latencies.push(due.elapsed());
    }
    latencies.sort();
    Ok(latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e6)
}

/// Appends to `count` partitions in turn, and waits after every `group` records. The close is not timed.
fn in_turn(run: &Run<'_>, count: u64, group: u64, seconds: f64) -> Result<f64> {
    let (_store, partitions) = run.open(TopicConfig::new().partitions(count as u32))?;
    let step = |round: u64| {
        let turns =
            (round * group..).take(group as usize).map(|n| &partitions[n as usize % partitions.len()]);
        let acks: Vec<_> = turns.map(|partition| partition.append(Record::new(VALUE))).collect();
        acks.into_iter().try_for_each(|ack| ack.and_then(Ack::wait).map(drop))
    };
    Ok(run.rate(seconds, step, || Ok(()))? * group as f64)
}

/// Opens a closed store with 10,000 topics. It is kept in the parent directory for later turns, because creating it is slow.
fn open_topics(run: &Run<'_>) -> Result<f64> {
    let program = std::env::current_exe()?;
    let mut dir = run.dir.with_file_name(program.file_name().ok_or("the program has no name")?);
    let (count, is_new) = (run.scaled(10_000), dir.set_extension("topics") && !dir.exists());
    if is_new {
        let store = run.builder.clone().open(&dir)?;
        (0..count).try_for_each(|n| store.topic(&format!("t{n}"))?.append(Record::new(VALUE)).map(drop))?;
        store.close()?;
    }
    let start = Instant::now();
    let store = run.builder.clone().open(&dir)?;
    let rate = count as f64 / start.elapsed().as_secs_f64();
    assert_eq!(store.topics().len() as u64, count);
    Ok(store.close().map(|()| rate)?)
}

fn stream(run: &Run<'_>) -> Result<f64> {
    let (store, partitions) = run.open(TopicConfig::new().durability(Durability::Buffered))?;
    let step = |_| (0..1000).try_for_each(|_| partitions[0].append(Record::new([7; 1000])).map(drop));
    run.rate(4.0, step, || store.close())
}

/// Reads cached records that were appended one at a time, at random or in order.
fn read(run: &Run<'_>, is_random: bool) -> Result<f64> {
    let (count, (store, partitions)) = (run.scaled(6000), run.open(TopicConfig::new())?);
    (0..count).try_for_each(|_| put(&partitions[0]).map(drop))?;
    store.close()?;
    let (_store, partitions) = run.open(TopicConfig::new())?;
    let step = |round: u64| {
        let mut found = 0;
        if is_random {
            for n in round * count..(round + 1) * count {
                let offset = (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % count;
                found += u64::from(partitions[0].get(offset)?.is_some());
            }
        } else {
            let mut reader = partitions[0].read_all()?;
            while reader.next_ref()?.is_some() {
                found += 1;
            }
        }
        assert_eq!(found, count);
        Ok(())
    };
    Ok(run.rate(0.5, step, || Ok(()))? * count as f64)
}

/// Commits one record to each of five partitions.
fn transaction(run: &Run<'_>) -> Result<f64> {
    let (store, partitions) = run.open(TopicConfig::new().partitions(5))?;
    let step = |_| {
        let mut transaction = store.transaction();
        partitions.iter().try_for_each(|partition| transaction.append(partition, Record::new(VALUE)))?;
        transaction.commit()?.wait().map(drop)
    };
    run.rate(2.0, step, || store.close())
}

/// Appends a record, and deletes the earlier ones.
fn delete_before(run: &Run<'_>) -> Result<f64> {
    let (store, partitions) = run.open(TopicConfig::new())?;
    run.rate(2.0, |_| partitions[0].delete_before(put(&partitions[0])?), || store.close())
}

/// Runs the workload `name` in the new directory `dir` with default options, and prints the result.
#[allow(dead_code, reason = "the entry point of a baseline")]
fn main() -> Result<()> {
    let [_, name, dir] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("expected NAME DIR".into());
    };
    let (.., measure) = WORKLOADS.iter().find(|workload| workload.0 == name).ok_or("unknown workload")?;
    println!("{}", measure(&Run { builder: Store::builder(), dir: dir.as_ref(), scale: 1.0 })?);
    Ok(())
}
