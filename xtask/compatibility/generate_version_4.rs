//! Writes the stores, the backup and the archive that `src/released_data/version_4.rs` opens.
//!
//! Copy this file to `archive/examples/` in a checkout of the release. Then run
//! `cargo run -p kseg-archive --example generate_version_4 -- DIR`, which ends by killing itself. Run
//! `generate_forwarded.rs` next, and then `tar --sort=name --owner=0 --group=0 --numeric-owner -czf ARCHIVE -C DIR .`.

use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use kseg_archive::Archive;
use kseg_store::{Codec, Record, Store, StoreBuilder, TopicConfig};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const TOPICS: [&str; 2] = ["compressed", "events"];

fn main() -> Result {
    let root = std::path::absolute(std::env::args_os().nth(1).ok_or("missing output directory")?)?;
    std::fs::create_dir(&root)?;

    // With more than 64 partitions, the manifest also stands in for the closed folders.
    let closed = fill(builder(), &root.join("closed"))?;
    closed.backup(root.join("backup"))?;
    closed.topic_with("wide", TopicConfig::new().partitions(65))?;
    closed.close()?;

    let archive = Archive::open(&format!("file://{}/archive", root.display()))?;
    fill(builder().archive(archive.upload_interval(Duration::MAX)), &root.join("archived"))?.close()?;

    let _killed = fill(builder(), &root.join("killed"))?;
    Command::new("sh").args(["-c", "kill -KILL $PPID"]).status()?;
    Err("the process was not killed".into())
}

fn builder() -> StoreBuilder {
    Store::builder().recovery_size(1 << 20).maintenance_interval(Duration::MAX)
}

/// Writes offsets 0 to 99. A resume point is at 80, the segments end at 90, and the rest is in the tails.
///
/// Only the journal has the deletions: `compressed` starts at 30, in its segment, and `events` at 95, in its tail.
fn fill(builder: StoreBuilder, path: &Path) -> Result<Store> {
    let store = builder.open(path)?;
    store.topic_with("compressed", TopicConfig::new().codec(Codec::Zstd))?;

    commit(&store, 0..80)?;
    flush(&store)?;
    store.run_maintenance()?;

    commit(&store, 80..90)?;
    flush(&store)?;

    commit(&store, 90..100)?;
    store.topic("compressed")?.partition(0)?.delete_before(30)?;

    let mut transaction = store.transaction();
    transaction.delete_before(&store.topic("events")?.partition(0)?, 95)?;
    transaction.commit()?.wait()?;
    Ok(store)
}

/// Commits a transaction for each offset, with a record and a position in each topic.
fn commit(store: &Store, offsets: Range<u64>) -> Result {
    for n in offsets {
        let mut transaction = store.transaction();
        for name in TOPICS {
            let partition = store.topic(name)?.partition(0)?;
            transaction.append(&partition, record(name, n))?;
            transaction.save_position(&partition, "billing", n)?;
        }
        transaction.commit()?.wait()?;
    }
    Ok(())
}

fn flush(store: &Store) -> Result {
    Ok(TOPICS.iter().try_for_each(|name| store.topic(name)?.partition(0)?.flush())?)
}

fn record(topic: &str, n: u64) -> Record<'static> {
    Record::new(format!("{topic}-0 value {n}"))
        .key(format!("key-{}", n % 30))
        .header("n", n.to_string())
        .timestamp(UNIX_EPOCH + Duration::from_secs(1_700_000_000 + n))
}
