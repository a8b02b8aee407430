//! Recovery after an unclean shutdown.
//!
//! Recovery must read unsynced data from the device even if it is cached, because a failed sync leaves clean pages that
//! were never written. The reference therefore always reads from the device.

use std::fs;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::Backend;
use kseg_log::{Isolation, Log, LogConfig, OpenOptions};

use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Unit, Watch, Work};
use crate::error::{BenchError, expect};
use crate::filled::{self, ScratchDir};
use crate::reference::{Store, crc};
use crate::scenario::Scenario;
use crate::supply::Supply;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "recover",
            "Opens a cached log of four segments (512 MiB at full scale) as after a process crash: reads it back from the \
             device, verifies every batch and rebuilds the indexes. Reference: 256 KiB reads of the same files from the \
             device and a CRC of each. The reference uses one thread, and the log reads the device on up to four.",
            Unit::Bytes,
            |bench| entrants(bench, filled::reload_cache),
        )
        .on_request(),
        Scenario::new(
            "recover-cold",
            "Like recover, with nothing in the page cache, as after a power loss.",
            Unit::Bytes,
            |bench| entrants(bench, filled::evict_all),
        )
        .on_request(),
    ]
}

const GOAL: f64 = 0.85;
const SEGMENTS: u64 = 4;
const BATCH_BYTES: usize = 16 << 10;
const VALUE_LEN: usize = 1 << 10;
/// The read size of the log's recovery. A chunk is still in the CPU cache when it is checksummed.
const CHUNK: usize = 256 << 10;

/// Puts the segments in a directory into the cache state that a recovery starts from.
type Prepare = fn(&Path) -> Result<(), BenchError>;

fn entrants(bench: &mut Bench, prepare: Prepare) -> Result<Vec<Entrant>, BenchError> {
    let backends = bench.file_backends()?;
    let log = Arc::new(UncleanLog::new(bench, &backends[0])?);
    let work = Box::new(ReadAndCheck { stores: log.stores()?, buffer: vec![0; CHUNK], log: log.clone() });
    let mut entrants = vec![Entrant { name: "pread + CRC".to_owned(), reference: None, goal: None, work }];
    for backend in backends {
        let name = backend.name().to_owned();
        let work = Box::new(Recovery { backend, log: log.clone(), prepare });
        entrants.push(Entrant { name, reference: Some(0), goal: Some(GOAL), work });
    }
    Ok(entrants)
}

/// A synced log. Recovery does not change its batches, so all candidates share it.
#[derive(Debug)]
struct UncleanLog {
    dir: PathBuf,
    len: u64,
    end: Offset,
    _scratch: ScratchDir,
}

impl UncleanLog {
    fn new(bench: &mut Bench, backend: &Arc<dyn Backend>) -> Result<UncleanLog, BenchError> {
        let segment_bytes = bench.scale().log_bytes / 8;
        bench.require_memory(segment_bytes * SEGMENTS)?;
        let scratch = ScratchDir::new(backend, bench.dir())?;
        let dir = scratch.join("unclean-0");
        let mut supply = Supply::new(BATCH_BYTES, VALUE_LEN)?;
        let log = filled::open(backend, &dir, LogConfig::default())?;
        for _ in 0..SEGMENTS {
            for _ in 0..segment_bytes / supply.batch_len() as u64 {
                log.append_as_leader(supply.one(), LeaderEpoch::new(0), Origin::Client)?;
            }
            log.roll(None)?;
        }
        log.flush(true)?;
        let (len, end) = (log.size(), log.log_end_offset());
        log.close()?;
        Ok(UncleanLog { dir, len, end, _scratch: scratch })
    }

    /// Opens the `.log` files in order and returns each with its length.
    fn stores(&self) -> Result<Vec<(Store, u64)>, BenchError> {
        let mut stores = Vec::new();
        for path in filled::segments(&self.dir)? {
            let len = fs::metadata(&path).map_err(BenchError::io("stat", &path))?.len();
            stores.push((Store::open(&path)?, len));
        }
        Ok(stores)
    }
}

/// Recovery of the whole log through one backend.
#[derive(Debug)]
struct Recovery {
    backend: Arc<dyn Backend>,
    log: Arc<UncleanLog>,
    prepare: Prepare,
}

impl Recovery {
    fn recover(&self) -> Result<Log, BenchError> {
        let mut options = OpenOptions::new(self.backend.clone());
        options.clean = false;
        Ok(Log::open_replica(&self.log.dir, OpenOptions { caller_stores_offsets: true, ..options })?)
    }
}

impl Work for Recovery {
    fn check(&mut self) -> Result<u64, BenchError> {
        let log = self.recover()?;
        expect("the recovered bytes", self.log.len, log.size())?;
        let (mut at, mut hash) = (Offset::ZERO, 0);
        let mut bytes = Vec::new();
        while at < self.log.end {
            bytes.clear();
            let fetch = log.read(at, CHUNK, Isolation::LogEnd, true)?;
            if let Some(region) = fetch.region {
                region.copy_into(&mut bytes)?;
            }
            let mut batches = kseg_format::Batches::partial(&bytes);
            let mut next = at;
            for batch in batches.by_ref() {
                next = batch?.next_offset();
            }
            hash = crc32c::crc32c_append(hash, &bytes[..batches.position()]);
            expect("a batch at an offset below the end", 1, u64::from(next > at))?;
            at = next;
        }
        log.abandon();
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            (self.prepare)(&self.log.dir)?;
            let mut opened = None;
            watch.time(|| {
                opened = Some(self.recover()?);
                Ok(self.log.len)
            })?;
            if let Some(log) = opened {
                expect(
                    "the log end offset",
                    filled::number(self.log.end),
                    filled::number(log.log_end_offset()),
                )?;
                log.abandon();
            }
        }
        Ok(watch.stop())
    }
}

/// The recovery reference: sequential reads from the device, with a CRC of each chunk.
#[derive(Debug)]
struct ReadAndCheck {
    stores: Vec<(Store, u64)>,
    buffer: Vec<u8>,
    log: Arc<UncleanLog>,
}

impl ReadAndCheck {
    fn pass(&mut self, mut each: impl FnMut(&[u8])) -> Result<u64, BenchError> {
        let mut all = 0;
        for (store, len) in &self.stores {
            for at in (0..*len).step_by(CHUNK) {
                let chunk = &mut self.buffer[..(len - at).min(CHUNK as u64) as usize];
                store.read(chunk, at)?;
                each(chunk);
            }
            all += len;
        }
        Ok(all)
    }
}

impl Work for ReadAndCheck {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut hash = 0;
        self.pass(|chunk| hash = crc32c::crc32c_append(hash, chunk))?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            filled::evict_all(&self.log.dir)?;
            watch.time(|| {
                self.pass(|chunk| {
                    black_box(crc(chunk));
                })
            })?;
        }
        Ok(watch.stop())
    }
}
