//! Scaling of appends with the partition count and of lookups with the segment count.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Appender, Backend, OpenHow};
use kseg_log::{Isolation, Log, LogConfig};
use rustix::process::{Resource, getrlimit, setrlimit};

use super::lookup::{Layout, LogLookup};
use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Unit, Watch, Work};
use crate::error::{BenchError, expect};
use crate::filled::{self, ScratchDir};
use crate::reference::{BareFile, Indexed, SearchLoop, Store, crc_is_right, wrong_crc};
use crate::scenario::Scenario;
use crate::supply::{self, Supply};

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        Scenario::new(
            "many-partitions",
            "Appends 1 KiB batches round-robin to at most 64 of up to 10,000 open partitions, without a sync. Reference: the \
             same backend with one partition.",
            Unit::Bytes,
            |bench| partitions_of(bench, Spread::Few),
        ),
        Scenario::new(
            "many-partitions-all",
            "Appends 1 KiB batches round-robin to up to 10,000 partitions, and to one, at page-cache speed. Backends that use \
             direct I/O or preallocate for every partition are left out. Reference: a CRC and a write to as many files.",
            Unit::Bytes,
            |bench| partitions_of(bench, Spread::All),
        ),
        Scenario::new(
            "many-segments",
            "Finds random offsets in the last 64 of up to 10,000 cached segments. Reference: the same backend with the same \
             batches in one segment.",
            Unit::Lookups,
            |bench| segments_of(bench, Spread::Few),
        ),
        Scenario::new(
            "many-segments-all",
            "Finds random offsets in up to 10,000 cached segments, and in one. Reference: a binary search over the same index \
             entries and one read from the same files.",
            Unit::Lookups,
            |bench| segments_of(bench, Spread::All),
        ),
    ];
    scenarios.into_iter().map(Scenario::on_request).collect()
}

const BATCH_BYTES: usize = 1 << 10;
const VALUE_LEN: usize = 100;
/// The target rate with many partitions or segments, relative to one.
const GOAL: f64 = 0.8;
/// File descriptors and memory mappings left for the rest of the process.
const OTHER_FILES: u64 = 100;
const OTHER_MAPPINGS: usize = 4096;
/// The number of partitions or segments that [`Spread::Few`] accesses.
const FEW: usize = 64;
/// The minimum number of appends between two clock readings.
const GROUP: usize = 32;
/// Batches per 4 KiB page. An append that starts a page costs more, and all partitions start one in the same cycle, so a
/// slice covers a multiple of this many whole cycles.
const PAGE_BATCHES: usize = 4096 / BATCH_BYTES;

/// The share of the partitions or segments that is accessed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Spread {
    /// At most [`FEW`], whose state fits in the CPU caches. This isolates the cost of the idle ones.
    Few,
    /// All of them. The kernel also misses the CPU caches then, so the reference uses as many files.
    All,
}

impl Spread {
    fn used(self, count: usize) -> usize {
        match self {
            Spread::Few => count.min(FEW),
            Spread::All => count,
        }
    }
}

/// Returns the number of partitions or segments per candidate: the scale's `many`, reduced to fit the limits on open files
/// and memory mappings. Raises the soft limit on open files if needed.
fn many_files(bench: &Bench, backends: &[Arc<dyn Backend>]) -> Result<usize, BenchError> {
    // The reference holds two descriptors per file, and so does a direct backend.
    let mut descriptors = 2;
    for backend in backends {
        // The active segment and two locks.
        descriptors += 3 + u64::from(filled::is_direct(backend, bench.dir())?);
    }
    let mappings = fs::read_to_string("/proc/sys/vm/max_map_count").ok();
    let mappings = mappings.and_then(|text| text.trim().parse().ok()).unwrap_or(usize::MAX);
    // Each segment maps two indexes.
    let mut many = bench.scale().many.min(mappings.saturating_sub(OTHER_MAPPINGS) / (2 * backends.len()));
    let needed = many as u64 * descriptors + OTHER_FILES;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < needed) {
        let allowed = limit.maximum.map_or(needed, |most| most.min(needed));
        limit.current = Some(allowed);
        setrlimit(Resource::Nofile, limit).map_err(|e| {
            BenchError::Unsuited(format!("cannot raise the open file limit to {allowed}: {e}"))
        })?;
        many = (allowed.saturating_sub(OTHER_FILES) / descriptors) as usize;
    }
    if many < 2 {
        let why = "cannot open two files per backend; raise `ulimit -Hn` or vm.max_map_count";
        return Err(BenchError::Unsuited(why.to_owned()));
    }
    Ok(many)
}

/// Returns the disk space, rounded down to 64 KiB, that `backend` allocates for the first small append to a file.
fn initial_preallocation(backend: &Arc<dyn Backend>, dir: &Path) -> Result<u64, BenchError> {
    let scratch = ScratchDir::new(backend, dir)?;
    let path = scratch.join("probe");
    let appender = kseg_io_backends::appender(backend.open(&path, OpenHow::Create)?, 0)?;
    appender.append(Bytes::from_static(&[1; BATCH_BYTES]).into())?;
    let allocated = fs::metadata(&path).map_err(BenchError::io("stat", &path))?.blocks() * 512;
    Ok(allocated - allocated % (64 << 10))
}

/// The kind of a candidate.
#[derive(Clone, Copy, Debug)]
enum Kind {
    /// A reference loop over plain files.
    Bare,
    /// One or more logs.
    Log,
}

/// Returns the candidates with one and with `many` partitions or segments.
///
/// With [`Spread::Few`] each backend is its own reference. With [`Spread::All`] the reference is a bare loop over as many
/// files. `work` builds a candidate for a count and also returns how many of them it accesses.
fn one_and_many(
    backends: &[Arc<dyn Backend>],
    spread: Spread,
    many: usize,
    mut work: impl FnMut(&Arc<dyn Backend>, usize, Kind) -> Result<(Box<dyn Work>, usize), BenchError>,
) -> Result<Vec<Entrant>, BenchError> {
    let mut entrants = Vec::new();
    let mut add = |name: String, reference, goal, work| {
        entrants.push(Entrant { name, reference, goal, work });
        entrants.len() - 1
    };
    match spread {
        Spread::Few => {
            for backend in backends {
                let name = backend.name();
                let one = add(format!("{name}, 1"), None, None, work(backend, 1, Kind::Log)?.0);
                let (work, used) = work(backend, many, Kind::Log)?;
                add(format!("{name}, {used} of {many}"), Some(one), Some(GOAL), work);
            }
        }
        Spread::All => {
            let mut reference = None;
            for count in [1, many] {
                let (bare, _) = work(&backends[0], count, Kind::Bare)?;
                reference = Some(add(format!("bare, {count}"), reference, None, bare));
                for backend in backends {
                    let (work, _) = work(backend, count, Kind::Log)?;
                    add(format!("{}, {count}", backend.name()), reference, None, work);
                }
            }
        }
    }
    Ok(entrants)
}

/// Returns the backends to measure. The bare files of [`Spread::All`] have no maps, so they would flatter `mmap`.
fn backends_for(bench: &Bench, spread: Spread) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
    match spread {
        Spread::Few => bench.file_backends(),
        Spread::All => bench.unmapped_backends(),
    }
}

fn partitions_of(bench: &Bench, spread: Spread) -> Result<Vec<Entrant>, BenchError> {
    let (parent, cap) = (bench.dir(), bench.scale().file_cap);
    let mut backends = Vec::new();
    for backend in backends_for(bench, spread)? {
        // Direct writes are not comparable with a page-cache reference, and 10,000 preallocations can fill the disk.
        if spread == Spread::Few
            || (!filled::is_direct(&backend, parent)? && initial_preallocation(&backend, parent)? == 0)
        {
            backends.push(backend);
        }
    }
    if backends.is_empty() {
        let why = "requires a buffered backend that does not preallocate for every partition, such as std";
        return Err(BenchError::Unsuited(why.to_owned()));
    }
    let (supply, many) = (Supply::new(BATCH_BYTES, VALUE_LEN)?, many_files(bench, &backends)?);
    one_and_many(&backends, spread, many, |backend, count, kind| {
        // Limit each candidate's preallocated space to twice the file cap, but use at least two partitions.
        let affordable = cap.saturating_mul(2).checked_div(initial_preallocation(backend, parent)?);
        let used = spread.used(count).min(affordable.map_or(count, |n| n.max(2) as usize));
        let (dir, supply) = (ScratchDir::new(backend, parent)?, supply.clone());
        let work: Box<dyn Work> = match kind {
            Kind::Bare => {
                Box::new(RoundRobin::new(Bare { count, files: Vec::new(), dir }, used, supply, cap))
            }
            Kind::Log => {
                let logs = Logs { backend: backend.clone(), count, open: Vec::new(), dir };
                Box::new(RoundRobin::new(logs, used, supply, cap))
            }
        };
        Ok((work, used))
    })
}

/// A set of append targets.
trait Partitions: std::fmt::Debug {
    fn count(&self) -> usize;
    /// Creates the partitions, empty.
    fn open(&mut self) -> Result<(), BenchError>;
    fn append(&mut self, to: usize, batch: BytesMut) -> Result<(), BenchError>;
    /// Returns a partition's appender, which may have writes in flight. Plain files have none.
    fn appender(&self, _of: usize) -> Result<Option<Arc<dyn Appender>>, BenchError> {
        Ok(None)
    }
    /// Returns the contents of a partition.
    fn read(&self, from: usize) -> Result<Vec<u8>, BenchError>;
    /// Returns a partition's last batch, which has `len` bytes.
    fn last(&self, from: usize, len: usize) -> Result<Vec<u8>, BenchError>;
    fn remove(&mut self) -> Result<(), BenchError>;
}

/// Round-robin appends to some of the partitions.
///
/// Creating 10,000 partitions takes much longer than a slice, so they are kept until their total size reaches the cap.
/// Each partition in use receives one batch before timing starts.
#[derive(Debug)]
struct RoundRobin<T> {
    partitions: T,
    /// The number of evenly spaced partitions that receive batches.
    used: usize,
    supply: Supply,
    cap: u64,
    /// The total bytes appended, or 0 if the partitions do not exist.
    written: u64,
    /// The next target, counted among the partitions in use.
    next: usize,
}

impl<T: Partitions> RoundRobin<T> {
    fn new(partitions: T, used: usize, supply: Supply, cap: u64) -> RoundRobin<T> {
        RoundRobin { partitions, used, supply, cap, written: 0, next: 0 }
    }

    /// Returns the index of the `n`-th partition in use.
    fn partition(&self, n: usize) -> usize {
        n * (self.partitions.count() / self.used)
    }

    fn begin(&mut self) -> Result<(), BenchError> {
        self.partitions.open()?;
        (self.written, self.next) = (0, 0);
        for _ in 0..self.used {
            let batch = self.supply.one();
            self.append(batch)?;
        }
        Ok(())
    }

    fn append(&mut self, batch: BytesMut) -> Result<u64, BenchError> {
        let bytes = batch.len() as u64;
        self.partitions.append(self.partition(self.next), batch)?;
        self.next = if self.next + 1 == self.used { 0 } else { self.next + 1 };
        self.written += bytes;
        Ok(bytes)
    }

    fn end(&mut self) -> Result<(), BenchError> {
        self.written = 0;
        self.partitions.remove()
    }
}

impl<T: Partitions> Work for RoundRobin<T> {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.partitions.open()?;
        self.supply.restart();
        let (used, len) = (self.used, self.supply.batch_len());
        let batches = self.supply.different();
        for _ in 0..batches {
            let batch = self.supply.one();
            self.append(batch)?;
        }
        let mut hash = 0;
        for n in 0..batches {
            let all = self.partitions.read(self.partition(n % used))?;
            let at = n / used * len;
            let batch = all.get(at..at + len).ok_or(BenchError::Wrong {
                what: format!("the bytes of partition {} of {used}", n % used),
                expected: (at + len) as u64,
                found: all.len() as u64,
            })?;
            hash = supply::hash(hash, batch);
        }
        self.next = 0;
        self.end()?;
        Ok(hash)
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            if self.written == 0 {
                self.begin()?;
            }
            let appenders =
                (0..self.used).filter_map(|n| self.partitions.appender(self.partition(n)).transpose());
            let appenders = appenders.collect::<Result<Vec<_>, _>>()?;
            let drain = || appenders.iter().try_for_each(|appender| filled::drain(&**appender));
            drain()?;
            // The clock runs while buffers are built, because earlier writes may be in flight.
            watch.time(|| {
                let (start, mut bytes) = (Instant::now(), 0);
                while bytes == 0 || (start.elapsed() < at_least && self.written < self.cap) {
                    for _ in 0..GROUP.next_multiple_of(self.used * PAGE_BATCHES) {
                        let batch = self.supply.one();
                        bytes += self.append(batch)?;
                    }
                }
                drain()?;
                Ok(bytes)
            })?;
            let before = if self.next == 0 { self.used - 1 } else { self.next - 1 };
            let last = self.partitions.last(self.partition(before), self.supply.batch_len())?;
            expect("the last batch's hash", supply::hash(0, self.supply.last()), supply::hash(0, &last))?;
            if self.written >= self.cap {
                self.end()?;
            }
        }
        Ok(watch.stop())
    }
}

/// One plain file per partition.
#[derive(Debug)]
struct Bare {
    count: usize,
    files: Vec<BareFile>,
    dir: ScratchDir,
}

impl Partitions for Bare {
    fn count(&self) -> usize {
        self.count
    }

    fn open(&mut self) -> Result<(), BenchError> {
        for n in 0..self.count {
            let file = BareFile::create_plain(self.dir.join(n.to_string()))?;
            // Many files stay small, and preallocating for all of them could fill the disk.
            self.files.push(if self.count == 1 { file.with_early_preallocation() } else { file });
        }
        Ok(())
    }

    fn append(&mut self, to: usize, batch: BytesMut) -> Result<(), BenchError> {
        let file = &mut self.files[to];
        if !crc_is_right(&batch) {
            return Err(wrong_crc(file.written()));
        }
        file.write_slice(&batch)
    }

    fn read(&self, from: usize) -> Result<Vec<u8>, BenchError> {
        self.files[from].read_from(0)
    }

    fn last(&self, from: usize, len: usize) -> Result<Vec<u8>, BenchError> {
        let file = &self.files[from];
        file.read_from(file.written() - len as u64)
    }

    fn remove(&mut self) -> Result<(), BenchError> {
        self.files.drain(..).try_for_each(BareFile::remove)
    }
}

/// One log per partition.
#[derive(Debug)]
struct Logs {
    backend: Arc<dyn Backend>,
    count: usize,
    open: Vec<Log>,
    dir: ScratchDir,
}

impl Drop for Logs {
    fn drop(&mut self) {
        self.open.iter().for_each(Log::abandon);
    }
}

impl Partitions for Logs {
    fn count(&self) -> usize {
        self.count
    }

    fn open(&mut self) -> Result<(), BenchError> {
        for n in 0..self.count {
            self.open.push(filled::open(
                &self.backend,
                &self.dir.join(format!("t-{n}")),
                LogConfig::default(),
            )?);
        }
        Ok(())
    }

    fn append(&mut self, to: usize, batch: BytesMut) -> Result<(), BenchError> {
        self.open[to].append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
        Ok(())
    }

    fn appender(&self, of: usize) -> Result<Option<Arc<dyn Appender>>, BenchError> {
        filled::last_appender(&self.open[of])
    }

    fn read(&self, from: usize) -> Result<Vec<u8>, BenchError> {
        read_from(&self.open[from], Offset::ZERO)
    }

    fn last(&self, from: usize, _: usize) -> Result<Vec<u8>, BenchError> {
        let log = &self.open[from];
        read_from(log, Offset::new(log.log_end_offset().get() - 1))
    }

    fn remove(&mut self) -> Result<(), BenchError> {
        for log in self.open.drain(..) {
            log.abandon();
        }
        Ok(self.backend.names().remove_dir_all(self.dir.path())?)
    }
}

/// Returns the bytes starting at the batch that contains `offset`.
fn read_from(log: &Log, offset: Offset) -> Result<Vec<u8>, BenchError> {
    let mut bytes = Vec::new();
    if let Some(region) = log.read(offset, usize::MAX, Isolation::LogEnd, true)?.region {
        region.copy_into(&mut bytes)?;
    }
    Ok(bytes)
}

fn segments_of(bench: &Bench, spread: Spread) -> Result<Vec<Entrant>, BenchError> {
    let backends = backends_for(bench, spread)?;
    let many = many_files(bench, &backends)?;
    // A reference shares its log with the next candidate, which is the first backend.
    let mut shared = None;
    one_and_many(&backends, spread, many, |backend, count, kind| {
        let log = match shared.take() {
            Some(log) => log,
            None => Arc::new(Segmented::new(backend, bench.dir(), many * SEGMENT_BATCHES, count)?),
        };
        let work: Box<dyn Work> = match kind {
            Kind::Bare => {
                shared = Some(log.clone());
                Box::new(SearchLoop::new(log.files()?, log.end))
            }
            Kind::Log => {
                // Look up the same batches regardless of the segment count.
                let records = (spread.used(many) * SEGMENT_BATCHES) as u64 * log.records;
                Box::new(LogLookup::new(log.clone()).starting_at(log.end - records))
            }
        };
        Ok((work, spread.used(count)))
    })
}

/// Batches per segment in the log with many segments.
const SEGMENT_BATCHES: usize = 8;

/// A cached log of equally sized sealed segments.
#[derive(Debug)]
struct Segmented {
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    log: Log,
    end: u64,
    records: u64,
    batch_len: u64,
    segment_batches: u64,
    _scratch: ScratchDir,
}

impl Segmented {
    /// Spreads `batches` over `count` sealed segments, followed by an empty active segment.
    fn new(
        backend: &Arc<dyn Backend>,
        parent: &Path,
        batches: usize,
        count: usize,
    ) -> Result<Segmented, BenchError> {
        let mut supply = Supply::new(BATCH_BYTES, VALUE_LEN)?;
        let scratch = ScratchDir::new(backend, parent)?;
        let dir = scratch.join("segments-0");
        let log = filled::open(backend, &dir, LogConfig::default())?;
        let segment_batches = batches / count;
        for _ in 0..count {
            for _ in 0..segment_batches {
                log.append_as_leader(supply.one(), LeaderEpoch::new(0), Origin::Client)?;
            }
            log.roll(None)?;
        }
        let found = log.state(false)?.segments.len();
        expect("the segments", count as u64 + 1, found as u64)?;
        log.flush(true)?;
        filled::reload_cache(&dir)?;
        Ok(Segmented {
            backend: backend.clone(),
            dir,
            end: filled::number(log.log_end_offset()),
            log,
            records: supply.records() as u64,
            batch_len: supply.batch_len() as u64,
            segment_batches: segment_batches as u64,
            _scratch: scratch,
        })
    }

    /// Opens the sealed segments for the reference loop.
    fn files(&self) -> Result<Vec<Indexed>, BenchError> {
        let records = self.segment_batches * self.records;
        (0..self.end / records)
            .map(|n| {
                let base = n * records;
                let file = |suffix| filled::segment_file(&self.dir, base, suffix);
                Ok(Indexed {
                    base,
                    place: n * self.segment_batches * self.batch_len,
                    len: self.segment_batches * self.batch_len,
                    entries: filled::entries(&self.backend, &file("index"))?,
                    store: Store::open(&file("log"))?,
                })
            })
            .collect()
    }
}

impl Layout for Arc<Segmented> {
    fn log(&self) -> &Log {
        &self.log
    }

    fn end(&self) -> u64 {
        self.end
    }

    fn position_of(&self, offset: u64) -> u64 {
        offset / self.records % self.segment_batches * self.batch_len
    }

    fn place_of(&self, offset: u64) -> u64 {
        offset / self.records * self.batch_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::Scale;

    #[test]
    fn preallocating_backends_do_not_write_to_every_partition() {
        let dir = tempfile::tempdir().unwrap();
        let backends = ["std", "std,preallocate=1048576"].map(|name| kseg_io_backends::open(name).unwrap());
        let bench = Bench::new(backends.to_vec(), dir.path(), Scale::TINY, u64::MAX).unwrap();
        let names = |spread| -> Vec<String> {
            partitions_of(&bench, spread).unwrap().into_iter().map(|entrant| entrant.name).collect()
        };
        assert_eq!(names(Spread::All), ["bare, 1", "std, 1", "bare, 50", "std, 50"]);
        let few = names(Spread::Few);
        assert_eq!(few[1], "std, 50 of 50");
        assert_eq!(few[3], format!("{}, 8 of 50", backends[1].name()));
    }
}
