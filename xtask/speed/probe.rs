//! The workloads of `cargo xtask speed`. They use only released API, so that the same file builds against each revision.
//!
//! `probe WORKLOAD DIR` runs one workload in an empty directory, and prints its operations per second. For a latency, it prints
//! the reciprocal.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kseg_log::{BatchWriter, Log, OpenOptions, WriterOptions};
use kseg_store::{Ack, Durability, Partition, Record, Store, StoreBuilder, TopicConfig};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const WARM_UP: Duration = Duration::from_millis(100);
const MEASURED: Duration = Duration::from_millis(400);
const VALUE: [u8; 1024] = [7; 1024];
/// The records in one operation of a workload that does not sync each of them.
const GROUP: u64 = 64;
const STORED_RECORDS: u64 = 32 << 10;

fn main() -> Result {
    let [_, workload, dir] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: probe WORKLOAD DIR".into());
    };
    let dir = Path::new(dir);

    let rate = match workload.as_str() {
        "log-flush" => log_flush(dir)?,
        "log-append" => log_append(dir)?,
        "commit" => commit(&open_partition(dir, Durability::Sync)?)?,
        "stream" => stream(&open_partition(dir, Durability::Buffered)?)?,
        "lookup" => lookup(&filled_partition(dir)?)?,
        "scan" => scan(&filled_partition(dir)?)?,
        "steady-p99" => steady_p99(dir)?,
        other => return Err(format!("unknown workload {other}").into()),
    };
    println!("{rate}");
    Ok(())
}

/// Repeats `operation` and returns its rate. The time includes one call of `finish`.
fn measure(mut operation: impl FnMut() -> Result, finish: impl Fn() -> Result) -> Result<f64> {
    let mut rate = 0.0;
    for time in [WARM_UP, MEASURED] {
        let start = Instant::now();
        let mut count = 0.0;
        while start.elapsed() < time {
            operation()?;
            count += 1.0;
        }
        finish()?;
        rate = count / start.elapsed().as_secs_f64();
    }
    Ok(rate)
}

fn open_log(dir: &Path) -> Result<Arc<Log>> {
    let options = OpenOptions::new(kseg_io_backends::open(StoreBuilder::DEFAULT_BACKEND)?);
    Ok(Arc::new(Log::open_unreplicated(&dir.join("t-0"), options)?))
}

fn log_flush(dir: &Path) -> Result<f64> {
    let log = open_log(dir)?;
    let mut writer = BatchWriter::new(Arc::clone(&log), WriterOptions::default());
    let flush = || {
        for _ in 0..4 {
            writer.append(Some(kseg_log::record::Timestamp::new(log.now_ms())), None, Some(&VALUE), &[])?;
        }
        writer.flush()?;
        Ok(log.flush(false)?)
    };
    measure(flush, || Ok(()))
}

fn log_append(dir: &Path) -> Result<f64> {
    let log = open_log(dir)?;
    let mut writer = BatchWriter::new(Arc::clone(&log), WriterOptions::default());
    let append = || {
        for _ in 0..GROUP {
            writer.append(None, None, Some(&VALUE[..100]), &[])?;
            writer.flush()?;
        }
        Ok(())
    };
    measure(append, || Ok(log.flush(false)?))
}

fn open_partition(dir: &Path, durability: Durability) -> Result<Partition> {
    let config = TopicConfig::new().durability(durability).segment_bytes(16 << 20);
    Ok(Store::open(dir)?.topic_with("t", config)?.partition(0)?)
}

fn filled_partition(dir: &Path) -> Result<Partition> {
    let partition = open_partition(dir, Durability::Buffered)?;
    append_buffered(&partition, STORED_RECORDS)?;
    partition.flush()?;
    Ok(partition)
}

fn append_buffered(partition: &Partition, records: u64) -> Result {
    for _ in 0..records {
        // The next flush reports a failure.
        drop(partition.append(Record::new(&VALUE[..]))?);
    }
    Ok(())
}

fn commit(partition: &Partition) -> Result<f64> {
    let commit = || {
        partition.append(Record::new(&VALUE[..256]))?.wait()?;
        Ok(())
    };
    measure(commit, || Ok(()))
}

/// Appends 25 MB/s to 100 durable partitions, for long enough to include a checkpoint. A latency counts from the planned time.
fn steady_p99(dir: &Path) -> Result<f64> {
    const PERIOD: Duration = Duration::from_micros(655);
    const APPENDS: usize = 7500;

    let store = Store::open(dir)?;
    let partitions = store.topic_with("t", TopicConfig::new().partitions(100))?.partitions();
    let value = VALUE.repeat(16);
    for partition in &partitions {
        partition.append(Record::new(&value[..]))?.wait()?;
    }

    let (sender, acks) = mpsc::channel::<(Instant, Ack)>();
    let wait = |(due, ack): (Instant, Ack)| ack.wait().map(|_| due.elapsed());
    let waiter = thread::spawn(move || acks.into_iter().map(wait).collect::<kseg_store::Result<Vec<_>>>());

    let mut due = Instant::now();
    for partition in partitions.iter().cycle().take(APPENDS) {
        due += PERIOD;
        thread::sleep(due.saturating_duration_since(Instant::now()));
        sender.send((due, partition.append(Record::new(&value[..]))?))?;
    }
    drop(sender);

    let mut latencies = waiter.join().expect("the waiter does not panic")?;
    latencies.sort();
    Ok(1.0 / latencies[APPENDS * 99 / 100].as_secs_f64())
}

fn stream(partition: &Partition) -> Result<f64> {
    measure(|| append_buffered(partition, GROUP), || Ok(partition.flush()?))
}

fn lookup(partition: &Partition) -> Result<f64> {
    const STRIDE: u64 = 7919;

    let mut offset = 0;
    let get = || {
        for _ in 0..GROUP {
            offset = (offset + STRIDE) % STORED_RECORDS;
            assert_eq!(partition.get(offset)?.ok_or("a record is missing")?.value(), Some(&VALUE[..]));
        }
        Ok(())
    };
    measure(get, || Ok(()))
}

fn scan(partition: &Partition) -> Result<f64> {
    let read = || {
        let mut reader = partition.read_all()?;
        let mut count = 0;
        while reader.next_ref()?.is_some() {
            count += 1;
        }
        assert_eq!(count, STORED_RECORDS);
        Ok(())
    };
    measure(read, || Ok(()))
}
