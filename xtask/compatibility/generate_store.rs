//! Writes the stores that `src/released_data/store.rs` opens.
//!
//! Copy this file to `store/examples/` in a checkout of the release. Then run
//! `cargo run -p kseg-store --example generate_store -- DIR` and
//! `tar --sort=name --owner=0 --group=0 --numeric-owner -czf ARCHIVE -C DIR closed crashed`.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use kseg_store::{Durability, Partition, Record, Result, Store, TopicConfig};

fn main() -> Result<()> {
    let root = PathBuf::from(std::env::args_os().nth(1).expect("the output directory"));
    fill(root.join("closed"))?.close()?;
    let _open = fill(root.join("crashed"))?;
    // Exits without a shutdown, which leaves the zeros after the last records.
    std::process::exit(0)
}

fn fill(path: PathBuf) -> Result<Store> {
    let builder = Store::builder().backend("std,zeroed=64k");
    let store = builder.maintenance_interval(Duration::from_secs(3600)).open(path)?;
    // Records are one second apart, so a segment holds 20 of them.
    let config = || TopicConfig::new().set("segment.ms", 19_500).set("segment.index.bytes", 1024);
    let events = store.topic_with("events", config().partitions(2))?;
    let compacted = store.topic_with("compacted", config().compacted(true))?;
    let buffered = store.topic_with("buffered", config().durability(Durability::Buffered))?;
    let partitions: Vec<_> = [&events, &compacted, &buffered].iter().flat_map(|t| t.partitions()).collect();
    let names = ["events-0", "events-1", "compacted-0", "buffered-0"];
    for (partition, name) in partitions.iter().zip(names) {
        append(partition, name, 0..80)?;
    }
    partitions[0].save_position("billing", 10)?;
    // Compacts offsets 0 to 79 and writes the checkpoints. The later records are past the recovery points.
    store.run_maintenance()?;
    for (partition, name) in partitions.iter().zip(names) {
        append(partition, name, 80..100)?;
    }
    partitions[0].save_position("billing", 42)?;
    partitions[1].save_position("billing", 100)?;
    partitions[2].save_position("cache", 90)?;
    Ok(store)
}

fn append(partition: &Partition, name: &str, offsets: std::ops::Range<u64>) -> Result<()> {
    for n in offsets {
        let record = Record::new(format!("{name} value {n}")).key(format!("key-{}", n % 30));
        let time = UNIX_EPOCH + Duration::from_secs(1_700_000_000 + n);
        partition.append(record.header("n", n.to_string()).timestamp(time))?.wait()?;
    }
    Ok(())
}
