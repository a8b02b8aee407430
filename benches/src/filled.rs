//! Prepared logs, and control of their directories and page-cache state.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Appender, Backend, OpenHow};
use kseg_log::{Isolation, Log, LogConfig, OpenOptions};

use crate::error::{BenchError, expect};
use crate::medium::Medium;
use crate::reference::{IndexEntry, Indexed, READ_BYTES, Store};
use crate::supply::Supply;

/// The batch size. Each record has a random value of [`VALUE_LEN`] bytes.
const BATCH_BYTES: usize = 16 << 10;
const VALUE_LEN: usize = 1 << 10;

/// A log with one sealed segment of equal batches, 16 KiB by default, and an empty active segment.
///
/// The segment is synced and cached, so reads cause no device I/O. The files are removed on drop.
#[derive(Debug)]
pub(crate) struct Filled {
    backend: Arc<dyn Backend>,
    medium: Medium,
    dir: PathBuf,
    log: Arc<Log>,
    len: u64,
    batch_len: u64,
    records: u64,
    _scratch: ScratchDir,
}

impl Filled {
    /// Fills a new log under `dir` with as many whole batches as fit in `bytes`.
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        medium: Medium,
        dir: &Path,
        bytes: u64,
    ) -> Result<Filled, BenchError> {
        let supply = Supply::new(BATCH_BYTES, VALUE_LEN)?;
        Filled::with_batches(backend, medium, dir, bytes, supply, LogConfig::default())
    }

    /// Like [`new`](Self::new), with other batches and settings. `bytes` must fit in one segment.
    pub(crate) fn with_batches(
        backend: Arc<dyn Backend>,
        medium: Medium,
        dir: &Path,
        bytes: u64,
        mut supply: Supply,
        config: LogConfig,
    ) -> Result<Filled, BenchError> {
        let (batch_len, records) = (supply.batch_len() as u64, supply.records() as u64);
        let batches = bytes / batch_len;
        let scratch = ScratchDir::new(&backend, dir)?;
        let dir = scratch.join("filled-0");
        let log = open(&backend, &dir, config)?;
        for _ in 0..batches {
            log.append_as_leader(supply.one(), LeaderEpoch::new(0), Origin::Client)?;
        }
        log.roll(None)?;
        log.flush(true)?;
        expect("the log end offset", batches * records, log.log_end_offset().get() as u64)?;
        let len = batches * batch_len;
        if medium == Medium::File {
            reload_cache(&dir)?;
        }
        Ok(Filled { backend, medium, dir, log: Arc::new(log), len, batch_len, records, _scratch: scratch })
    }

    /// Returns the log.
    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Returns the log's backend.
    pub(crate) fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    /// Returns the size of the sealed segment.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the log end offset.
    pub(crate) fn end(&self) -> u64 {
        self.len / self.batch_len * self.records
    }

    /// Returns the position of the batch that contains `offset`.
    pub(crate) fn position_of(&self, offset: u64) -> u64 {
        offset / self.records * self.batch_len
    }

    /// Returns the sealed segment's file or memory for a reference loop.
    pub(crate) fn store(&self) -> Result<Store, BenchError> {
        match self.medium {
            Medium::File => Store::open(&self.segment("log")),
            Medium::Memory => self.in_memory(),
        }
    }

    /// Maps the whole sealed segment.
    pub(crate) fn in_memory(&self) -> Result<Store, BenchError> {
        let file = self.backend.open(&self.segment("log"), OpenHow::Read)?;
        #[expect(unsafe_code, reason = "measures mapped reads")]
        // SAFETY: the benchmark created this segment in its own directory, and does not modify it while reading.
        let view = unsafe { file.map_view(0..self.len) }?;
        Ok(Store::Memory(view))
    }

    /// Evicts the sealed segment from the page cache. Mapped pages stay cached.
    pub(crate) fn evict(&self) -> Result<(), BenchError> {
        evict(&self.segment("log"))
    }

    /// Returns the sealed segment with its offset index.
    pub(crate) fn indexed(&self) -> Result<Indexed, BenchError> {
        let entries = entries(&self.backend, &self.segment("index"))?;
        Ok(Indexed { base: 0, place: 0, len: self.len, entries, store: self.store()? })
    }

    fn segment(&self, suffix: &str) -> PathBuf {
        segment_file(&self.dir, 0, suffix)
    }
}

/// A uniquely named directory that is removed on drop. Declare it after the fields that keep its files open.
#[derive(Debug)]
pub(crate) struct ScratchDir {
    backend: Arc<dyn Backend>,
    path: PathBuf,
}

impl ScratchDir {
    /// Creates a directory inside `parent`.
    pub(crate) fn new(backend: &Arc<dyn Backend>, parent: &Path) -> Result<ScratchDir, BenchError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let path = parent.join(format!("scratch-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        backend.names().create_dir_all(&path)?;
        Ok(ScratchDir { backend: backend.clone(), path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // On failure the files are removed with the working directory at the end of the run.
        let _ = self.backend.names().remove_dir_all(&self.path);
    }
}

/// Returns whether `backend` writes files in `dir` with direct I/O.
pub(crate) fn is_direct(backend: &Arc<dyn Backend>, dir: &Path) -> Result<bool, BenchError> {
    let scratch = ScratchDir::new(backend, dir)?;
    Ok(!backend.open(&scratch.join("probe"), OpenHow::Create)?.align().is_none())
}

/// Evicts a synced file from the page cache.
pub(crate) fn evict(path: &Path) -> Result<(), BenchError> {
    let file = fs::File::open(path).map_err(BenchError::io("open", path))?;
    let dropped = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    dropped.map_err(|error| BenchError::io("evict the cached pages of", path)(error.into()))
}

/// Evicts the synced segments in `dir` from the page cache.
pub(crate) fn evict_all(dir: &Path) -> Result<(), BenchError> {
    segments(dir)?.iter().try_for_each(|path| evict(path))
}

/// Evicts the synced segments in `dir` from the page cache and reads them back in.
///
/// Direct writes cache nothing, and buffered writes can leave smaller folios than read-ahead does. Reloading gives every
/// backend's files the same cache state.
pub(crate) fn reload_cache(dir: &Path) -> Result<(), BenchError> {
    let mut buffer = vec![0; READ_BYTES];
    for path in segments(dir)? {
        evict(&path)?;
        let mut file = fs::File::open(&path).map_err(BenchError::io("open", &path))?;
        while file.read(&mut buffer).map_err(BenchError::io("read", &path))? > 0 {}
    }
    Ok(())
}

/// Returns the appender of the segment that holds the last record, or `None` if the log is empty.
pub(crate) fn last_appender(log: &Log) -> Result<Option<Arc<dyn Appender>>, BenchError> {
    let last = Offset::new((log.log_end_offset().get() - 1).max(0));
    Ok(log.read(last, 1, Isolation::LogEnd, true)?.region.map(|region| region.file().clone()))
}

/// Completes the writes that `appender` has queued or in flight, without a sync.
pub(crate) fn drain(appender: &dyn Appender) -> Result<(), BenchError> {
    let marks = appender.marks();
    if marks.stable() < marks.accepted() {
        appender.seal()?;
    }
    expect("the bytes written to the file", marks.accepted(), marks.stable())
}

/// Returns the path of a file of the segment with base offset `base`.
pub(crate) fn segment_file(dir: &Path, base: u64, suffix: &str) -> PathBuf {
    dir.join(format!("{base:020}.{suffix}"))
}

/// Reads the offset index of a sealed segment.
pub(crate) fn entries(backend: &Arc<dyn Backend>, path: &Path) -> Result<Vec<IndexEntry>, BenchError> {
    let bytes = backend.names().read(path, u64::MAX)?.unwrap_or_default();
    let field = |bytes: &[u8]| u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    let entry = |entry: &[u8]| IndexEntry { relative: field(entry), position: field(&entry[4..]) };
    Ok(bytes.chunks_exact(8).map(entry).collect())
}

/// Opens a new or cleanly closed log that runs background tasks on the calling thread.
pub(crate) fn open(backend: &Arc<dyn Backend>, dir: &Path, config: LogConfig) -> Result<Log, BenchError> {
    open_with(OpenOptions { config, ..OpenOptions::new(backend.clone()) }, dir)
}

/// Opens a new or cleanly closed log.
pub(crate) fn open_with(options: OpenOptions, dir: &Path) -> Result<Log, BenchError> {
    options.backend.names().create_dir_all(dir)?;
    Ok(Log::open_replica(dir, OpenOptions { caller_stores_offsets: true, ..options })?)
}

/// Returns the `.log` files in `dir`, sorted by base offset.
pub(crate) fn segments(dir: &Path) -> Result<Vec<PathBuf>, BenchError> {
    let failed = BenchError::io("list", dir);
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>).map_err(failed)?;
    let mut found: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
    found.retain(|path| path.extension().is_some_and(|ending| ending == "log"));
    found.sort();
    Ok(found)
}

/// Converts an offset to an integer for result checks.
pub(crate) fn number(offset: Offset) -> u64 {
    offset.get() as u64
}

#[cfg(test)]
pub(crate) mod tests {

    use kseg_io_backends::BackendSpec;

    use super::*;
    use crate::test_skip::skip;

    /// Returns `std` and every other file backend that is available in `dir`.
    pub(crate) fn file_backends(dir: &Path) -> Vec<Arc<dyn Backend>> {
        let mut backends = vec![kseg_io_backends::open("std").unwrap()];
        for name in ["uring", "std+direct", "uring+direct"] {
            match name.parse::<BackendSpec>().unwrap().open_in(dir) {
                Ok(opened) => backends.push(opened.backend),
                Err(error) => skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, &error),
            }
        }
        backends
    }

    #[test]
    fn drain_writes_queued_appends_to_the_file() {
        let dir = tempfile::tempdir().unwrap();
        for backend in file_backends(dir.path()) {
            let scratch = ScratchDir::new(&backend, dir.path()).unwrap();
            let log = open(&backend, &scratch.join("t-0"), LogConfig::default()).unwrap();
            let batch = Supply::new(1 << 10, 100).unwrap().one();
            log.append_as_leader(batch.clone(), LeaderEpoch::new(0), Origin::Client).unwrap();
            drain(&*last_appender(&log).unwrap().unwrap()).unwrap();
            let written = fs::read(segment_file(&scratch.join("t-0"), 0, "log")).unwrap();
            assert_eq!(written[16..], batch[16..], "{}", backend.name());
        }
    }
}
