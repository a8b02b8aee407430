//! A write-ahead log that acknowledges entries once they are durable and replays them on startup.
//!
//! `cargo run -p kseg-log --example wal -- FOLDER` appends 100 entries. Concurrent appends share a flush. The
//! example includes a minimal executor, but any executor works.

use std::error::Error;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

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
    for (entry, offset) in entries.iter().zip(all(appends)) {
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

/// Runs the futures concurrently and returns their results.
fn all<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut tasks: Vec<_> = futures.map(|task| (Box::pin(task), None)).collect();
    let everyone = std::future::poll_fn(|context| {
        for (task, result) in tasks.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(ready) = task.as_mut().poll(context) {
                *result = Some(ready);
            }
        }
        if tasks.iter().all(|(_, result)| result.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    });
    block_on(everyone);
    tasks.into_iter().filter_map(|(_, result)| result).collect()
}

fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let (mut future, mut context) = (pin!(future), Context::from_waker(&waker));
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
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
