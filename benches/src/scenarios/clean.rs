//! Compaction of a log with repeated keys.

mod reference;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use kseg_cleaner::{Cleaner, CleanerOptions, Dirty, Unhindered};
use kseg_format::{BatchOptions, Batches, LeaderEpoch, Offset, Origin, RecordBatchBuilder, Timestamp};
use kseg_io_backends::Backend;
use kseg_log::{Log, LogConfig};

use self::reference::CompactionLoop;
use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Unit, Watch, Work};
use crate::error::{BenchError, expect};
use crate::filled::{self, ScratchDir};
use crate::payload::Random;
use crate::scenario::Scenario;

const VALUE_LEN: usize = 1 << 10;
const BATCH_RECORDS: usize = 15;
const SEGMENT_BYTES: i32 = 64 << 20;
/// The average number of records per key.
const RECORDS_PER_KEY: u64 = 10;
const GOAL: f64 = 0.7;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario::new(
        "clean",
        "Compacts a cached log (256 MiB and about 25,000 keys at full scale) with 64 MiB segments, 1 KiB values and ten \
         records per key. Reference: two passes over the same files with CRC checks, a hash table sized for the keys, and \
         read-ahead and writer threads. Both sync their output.",
        Unit::Bytes,
        entrants,
    )]
}

fn entrants(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    let backends = bench.file_backends()?;
    let dirty = Arc::new(DirtyLog::new(&backends[0], bench.dir(), bench.scale().log_bytes / 4)?);
    let (name, work) = ("read, CRC, hash, write".to_owned(), Box::new(CompactionLoop::new(dirty.clone())?));
    let mut entrants = vec![Entrant { name, reference: None, goal: None, work }];
    for backend in backends {
        let name = backend.name().to_owned();
        let work = Box::new(Cleaning { dirty: dirty.clone(), backend });
        entrants.push(Entrant { name, reference: Some(0), goal: Some(GOAL), work });
    }
    Ok(entrants)
}

fn open(backend: &Arc<dyn Backend>, dir: &Path) -> Result<Log, BenchError> {
    filled::open(backend, dir, LogConfig { segment_bytes: SEGMENT_BYTES, ..LogConfig::default() })
}

fn sync(path: &Path) -> Result<(), BenchError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(BenchError::io("sync", path))
}

/// The input of all candidates: a synced and cached log that has never been compacted.
#[derive(Debug)]
struct DirtyLog {
    dir: PathBuf,
    keys: u64,
    records: u64,
    len: u64,
    scratch: ScratchDir,
}

impl DirtyLog {
    fn new(backend: &Arc<dyn Backend>, parent: &Path, bytes: u64) -> Result<DirtyLog, BenchError> {
        let scratch = ScratchDir::new(backend, parent)?;
        let dir = scratch.join("clean-0");
        let log = open(backend, &dir)?;
        let batches = bytes / (BATCH_RECORDS * (VALUE_LEN + 24)) as u64;
        let records = batches * BATCH_RECORDS as u64;
        let keys = (records / RECORDS_PER_KEY).max(1);
        let mut random = Random::new(7);
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        for _ in 0..batches {
            for n in 0..BATCH_RECORDS {
                let key = format!("key-{:010}", random.below(keys));
                let time = Some(Timestamp::new(1_700_000_000_000 + n as i64));
                let value = random.noise(VALUE_LEN);
                builder.append(time, Some(key.as_bytes()), Some(&value), &[])?;
            }
            let mut batch = BytesMut::new();
            builder.finish(&mut batch)?;
            log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
        }
        log.roll(None)?;
        log.flush(true)?;
        let len = log.size();
        log.close()?;
        filled::reload_cache(&dir)?;
        Ok(DirtyLog { dir, keys, records, len, scratch })
    }

    /// Clones the log into the new directory `dir`.
    ///
    /// The cleaner never modifies a sealed segment, so these are hard-linked and all candidates read the same cached pages.
    fn clone_to(&self, dir: &Path) -> Result<(), BenchError> {
        fs::create_dir(dir).map_err(BenchError::io("create", dir))?;
        let mut sealed = filled::segments(&self.dir)?;
        sealed.pop();
        for entry in fs::read_dir(&self.dir).map_err(BenchError::io("list", &self.dir))? {
            let entry = entry.map_err(BenchError::io("list", &self.dir))?;
            let (from, to) = (entry.path(), dir.join(entry.file_name()));
            // Some file systems have no hard links.
            if !sealed.contains(&from) || fs::hard_link(&from, &to).is_err() {
                fs::copy(&from, &to).map_err(BenchError::io("copy to", &to))?;
                sync(&to)?;
            }
        }
        sync(dir)
    }
}

/// Cleaner rounds, each over a new clone of the log.
#[derive(Debug)]
struct Cleaning {
    dirty: Arc<DirtyLog>,
    backend: Arc<dyn Backend>,
}

impl Cleaning {
    /// Times one round, then calls `inspect` with the directory of the compacted log.
    fn round<T>(&self, watch: &mut Watch, inspect: impl FnOnce(&Path) -> T) -> Result<T, BenchError> {
        let scratch = ScratchDir::new(&self.backend, self.dirty.scratch.path())?;
        let dir = scratch.join("clean-0");
        self.dirty.clone_to(&dir)?;
        let log = open(&self.backend, &dir)?;
        log.update_high_watermark(log.log_end_offset());
        let failed = |error| BenchError::io("compact", &dir)(io::Error::other(error));
        let mut cleaner = Cleaner::new(CleanerOptions::default()).map_err(failed)?;
        let dirty = Dirty {
            first: Offset::ZERO,
            first_uncleanable: log.log_end_offset(),
            now: Timestamp::new(1_700_000_100_000),
        };
        watch.time(|| {
            let read = cleaner.clean(&log, dirty, &Unhindered).map_err(failed)?.stats.bytes_read;
            expect("the bytes compacted", self.dirty.len, read)?;
            Ok(read)
        })?;
        log.close()?;
        Ok(inspect(&dir))
    }
}

/// Returns the CRC-32C of all keys and values of the log in `dir`.
fn hash_records(dir: &Path) -> Result<u64, BenchError> {
    let (mut hash, mut scratch) = (0, Vec::new());
    for path in filled::segments(dir)? {
        let bytes = fs::read(&path).map_err(BenchError::io("read", &path))?;
        for batch in Batches::new(&bytes) {
            for record in batch?.verify()?.records(&mut scratch, 0)? {
                let record = record?;
                hash = [record.key(), record.value()].into_iter().flatten().fold(hash, crc32c::crc32c_append);
            }
        }
    }
    Ok(hash.into())
}

impl Work for Cleaning {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.round(&mut Watch::new(Duration::ZERO), hash_records)?
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            self.round(&mut watch, |_| ())?;
        }
        Ok(watch.stop())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_corrupt_batch_fails_both_candidates() {
        let (dir, backend) = (tempfile::tempdir().unwrap(), kseg_io_backends::open("std").unwrap());
        let dirty = Arc::new(DirtyLog::new(&backend, dir.path(), 4 << 20).unwrap());
        let mut reference = CompactionLoop::new(dirty.clone()).unwrap();
        let mut cleaning = Cleaning { dirty: dirty.clone(), backend };
        assert_eq!(cleaning.check().unwrap(), reference.check().unwrap());

        let file = File::options().write(true).open(filled::segment_file(&dirty.dir, 0, "log")).unwrap();
        file.write_all_at(b"corrupt", 500).unwrap();
        assert!(matches!(reference.check(), Err(BenchError::Wrong { .. })));
        assert!(matches!(cleaning.check(), Err(BenchError::Io { what: "compact", .. })));
    }
}
