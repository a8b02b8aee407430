//! Compares a first backup of an open store with `cp -r` plus a sync of the file system.
//!
//! `cargo bench -p kseg-bench --bench backup` measures in `TMPDIR`. Without `--bench`, as under `cargo test`, it runs
//! one small round. The reference copies a finished backup, so that it has the same files and no preallocated space.

#[path = "support/comparison.rs"]
mod comparison;

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use kseg_store::{Durability, Record, Store, TopicConfig};

use self::comparison::Better;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const TARGET: f64 = 0.8;
const RECORD_BYTES: usize = 1000;

fn main() -> Result<()> {
    comparison::print_header("`cp -r` and `sync -f`");
    if !comparison::is_full() {
        return compare(2, 1 << 20, 1);
    }
    compare(4, 512 << 20, 9)?;
    compare(500, 32 << 20, 9)
}

fn compare(partitions: u32, bytes: usize, rounds: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [source, plain, target] = ["store", "plain", "target"].map(|name| dir.path().join(name));
    let store = Store::open(source)?;
    let config =
        TopicConfig::new().partitions(partitions).segment_bytes(64 << 20).durability(Durability::Buffered);
    let value: Vec<u8> = (0..RECORD_BYTES).map(|n| (n * n % 251) as u8).collect();
    for partition in store.topic_with("events", config)?.partitions() {
        for _ in 1..bytes / RECORD_BYTES / partitions as usize {
            drop(partition.append(Record::new(&value[..]))?);
        }
        partition.append(Record::new(&value[..]))?.wait()?;
    }
    let size = store.backup(&plain)?.total_bytes;
    let turn = |candidate, _| -> Result<f64> {
        sync(dir.path())?;
        let start = Instant::now();
        if candidate == 0 {
            store.backup(&target)?;
        } else if Command::new("cp").arg("-r").args([&plain, &target]).status()?.success() {
            sync(&target)?;
        } else {
            return Err("cp failed".into());
        }
        let speed = size as f64 / 1e6 / start.elapsed().as_secs_f64();
        std::fs::remove_dir_all(&target)?;
        Ok(speed)
    };
    let speeds = comparison::paired(2, 1, |done| done < rounds, turn)?;
    let name = format!("{} MiB in {partitions} partitions, MB/s", size >> 20);
    comparison::check(comparison::print_row(&name, Better::Higher, &speeds), TARGET);
    Ok(store.close()?)
}

/// Syncs the file system of `path`.
fn sync(path: &Path) -> Result<()> {
    if Command::new("sync").arg("-f").arg(path).status()?.success() {
        Ok(())
    } else {
        Err("sync failed".into())
    }
}
