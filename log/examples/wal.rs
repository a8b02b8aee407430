//! A write-ahead log that acknowledges entries once they are durable and replays them on startup.
//!
//! `cargo run -p kseg-log --example wal -- FOLDER` appends 100 entries. Concurrent appends share a flush. Any
//! executor works.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::executor::block_on;
use futures::future::join_all;
use kseg_log::append::Origin;
use kseg_log::broker::TransactionVersion;
use kseg_log::directory::TopicPartition;
use kseg_log::record::{BatchOptions, BytesMut, LeaderEpoch, RecordBatchBuilder};
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, Offset};

/// A directory with one partition.
struct Wal {
    dir: LogDir,
    log: Arc<Log>,
}

impl Wal {
    /// Opens the log, recovering it after a crash.
    fn open(path: &Path) -> Result<Wal, Box<dyn Error>> {
        let options = LogDirOptions {
            config: LogConfig::from_pairs([("retention.ms", "-1")])?,
            // Runs the flush after each roll.
            scheduler: ThreadScheduler::start()?,
            ..LogDirOptions::new(kseg_io_backends::open("std")?)
        };
        let dir = LogDir::open(path, options)?;
        let log = dir.get_or_create(&TopicPartition::new("wal", 0), None)?;
        Ok(Wal { dir, log })
    }

    /// Calls `entry` with the offset and value of each entry, starting at `from`.
    fn replay(&self, from: Offset, mut entry: impl FnMut(Offset, &[u8])) -> Result<(), Box<dyn Error>> {
        let mut records = self.log.records(from, Isolation::LogEnd)?;
        while let Some(record) = records.next_ref()? {
            entry(record.offset(), record.value().unwrap_or_default());
        }
        Ok(())
    }

    /// Appends an entry and returns its offset once it is durable.
    async fn append(&self, entry: &[u8]) -> Result<Offset, Box<dyn Error>> {
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        builder.append(None, None, Some(entry), &[])?;
        let mut batch = BytesMut::new();
        builder.finish(&mut batch)?;
        let (info, durable) = self.log.append_as_leader_durable(
            batch,
            LeaderEpoch::new(0),
            Origin::Client,
            TransactionVersion::V0,
        )?;
        durable.await?;
        Ok(info.last_offset.ok_or("a batch without records")?)
    }
}

fn run(path: &Path) -> Result<Vec<(Offset, String)>, Box<dyn Error>> {
    let wal = Wal::open(path)?;
    let mut known = 0;
    wal.replay(wal.log.log_start_offset(), |_, _| known += 1)?;
    let entries: Vec<String> = (known..known + 100).map(|n| format!("entry {n}")).collect();
    let appends = entries.iter().map(|entry| wal.append(entry.as_bytes()));
    for (entry, offset) in entries.iter().zip(block_on(join_all(appends))) {
        let offset = offset?;
        assert_eq!(*entry, format!("entry {}", offset.get()));
    }
    let mut found = Vec::new();
    wal.replay(Offset::ZERO, |offset, entry| {
        found.push((offset, String::from_utf8_lossy(entry).into_owned()));
    })?;
    wal.dir.shutdown()?;
    Ok(found)
}

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args_os().nth(1).map(PathBuf::from).ok_or("expected a folder")?;
    let entries = run(&path)?;
    println!("{} entries, the last one {:?}", entries.len(), entries.last());
    Ok(())
}

#[test]
fn entries_survive_each_restart() {
    let folder = tempfile::tempdir().expect("a folder");
    for starts in 1..=2 {
        let entries = run(folder.path()).expect("a run");
        let expected = (0..starts * 100).map(|n| (Offset::new(n), format!("entry {n}")));
        assert_eq!(entries, expected.collect::<Vec<_>>());
    }
}
