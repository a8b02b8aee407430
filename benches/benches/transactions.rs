//! Compares transactions over five partitions, and `delete_before`, with single durable appends.
//!
//! `cargo bench -p kseg-bench --bench transactions` measures in `TMPDIR`. Without `--bench`, as under `cargo test`, it
//! runs one short round. Each turn uses a new store with default options, and its time includes closing the store.

#[path = "../src/rounds.rs"]
#[allow(dead_code, unused_imports, reason = "the file's tests are not built without the harness")]
mod rounds;

use std::error::Error;
use std::time::{Duration, Instant};

use kseg_bench::Summary;
use kseg_store::{Partition, Record, Store, TopicConfig};

type Operation = fn(&Store, &[Partition]) -> kseg_store::Result<()>;

const VALUE: &[u8] = &[b'v'; 100];
/// The first one is the reference.
const OPERATIONS: [(&str, Operation); 3] = [
    ("append", |_, partitions| partitions[0].append(Record::new(VALUE))?.wait().map(drop)),
    ("transaction over 5 partitions (goal 0.7)", |store, partitions| {
        let mut transaction = store.transaction();
        partitions.iter().try_for_each(|partition| transaction.append(partition, Record::new(VALUE)))?;
        transaction.commit()?.wait().map(drop)
    }),
    ("append and delete_before", |_, partitions| {
        partitions[0].delete_before(partitions[0].append(Record::new(VALUE))?.wait()?)
    }),
];

fn main() -> Result<(), Box<dyn Error>> {
    let is_full = std::env::args().any(|argument| argument == "--bench");
    // At 4 KiB per frame, a turn of this length fills half of the journal and so includes a checkpoint.
    let (rounds, millis) = if is_full { (9, 2500) } else { (1, 20) };
    let turn = |candidate: usize, _| rate(OPERATIONS[candidate].1, Duration::from_millis(millis));
    let rates = rounds::paired(OPERATIONS.len(), 0, |done| done < rounds, turn)?;
    for ((name, _), own) in OPERATIONS.iter().zip(&rates) {
        let ratios: Vec<_> = own.iter().zip(&rates[0]).map(|(own, reference)| own / reference).collect();
        let (rate, ratio) = Summary::of(own).zip(Summary::of(&ratios)).ok_or("no rounds")?;
        let interval =
            ratio.interval.map_or(String::new(), |range| format!(" ({:.2} to {:.2})", range.low, range.high));
        println!("{name}: {:.0} per second, ratio {:.2}{interval}", rate.median, ratio.median);
    }
    Ok(())
}

fn rate(operation: Operation, duration: Duration) -> Result<f64, Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(dir.path())?;
    let partitions = store.topic_with("events", TopicConfig::new().partitions(5))?.partitions();
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < duration {
        operation(&store, &partitions)?;
        count += 1;
    }
    store.close()?;
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}
