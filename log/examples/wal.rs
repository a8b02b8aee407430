//! A write-ahead log that acknowledges entries once they are durable, replays them on startup, and frees the old ones.
//!
//! `cargo run -p kseg-log --example wal -- FOLDER` appends 100 entries, which share a sync. Any executor works.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::executor::block_on;
use futures::future::try_join_all;
use kseg_io_backends::Backend;
use kseg_log::{Isolation, Log, Offset, OpenOptions};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

struct Wal {
    log: Log,
}

impl Wal {
    /// Opens the log, and recovers it after a crash. Fails if it has lost entries.
    fn open(backend: Arc<dyn Backend>, folder: &Path) -> Result<Wal> {
        let mut options = OpenOptions::new(backend);
        options.config.segment_bytes = 64 << 20;

        let log = Log::open_unreplicated(folder.join("wal-0"), options)?;
        eprint!("{}", log.load_report());
        Ok(Wal { log })
    }

    /// Calls `apply` with each entry that has not been released.
    fn replay(&self, mut apply: impl FnMut(&[u8])) -> Result<()> {
        let mut records = self.log.records(self.log.log_start_offset(), Isolation::Committed)?;
        while let Some(record) = records.next_ref()? {
            apply(record.value().unwrap_or_default());
        }
        Ok(())
    }

    /// Appends an entry, and returns its offset once it is durable.
    async fn append(&self, entry: &[u8]) -> Result<Offset> {
        let offset = self.log.append_record(None, Some(entry))?;
        self.log.sync_async().await?;
        Ok(offset)
    }

    /// Deletes the entries before `offset`, whose effects the application has saved elsewhere.
    fn release_before(&self, offset: Offset) -> Result<()> {
        self.log.delete_records_before_durable(offset)?;
        self.log.delete_old_segments()?;
        Ok(())
    }
}

/// Returns the entries of the previous run, and replaces them with new ones.
pub(crate) fn run(backend: Arc<dyn Backend>, folder: &Path) -> Result<Vec<String>> {
    let wal = Wal::open(backend, folder)?;
    let mut replayed = Vec::new();
    wal.replay(|entry| replayed.push(String::from_utf8_lossy(entry).into_owned()))?;

    let first = wal.log.log_end_offset().get();
    let entries = Vec::from_iter((first..first + 100).map(|number| format!("entry {number}")));
    let offsets = block_on(try_join_all(entries.iter().map(|entry| wal.append(entry.as_bytes()))))?;

    wal.release_before(offsets[0])?;
    wal.log.close()?;
    Ok(replayed)
}

fn main() -> Result<()> {
    let folder = std::env::args_os().nth(1).map(PathBuf::from).ok_or("expected a folder")?;
    let replayed = run(kseg_io_backends::open("std")?, &folder)?;
    println!("replayed {} entries, the last one {:?}", replayed.len(), replayed.last());
    Ok(())
}

#[test]
fn each_run_replays_the_entries_of_the_previous_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let backend = kseg_io_backends::open("std").expect("a backend");
    for numbers in [0..0, 0..100, 100..200] {
        let expected = Vec::from_iter(numbers.map(|number| format!("entry {number}")));
        assert_eq!(run(backend.clone(), folder.path()).expect("a run"), expected);
    }
}
