//! A wrapper that counts the writes and syncs of open files. It changes no bytes, so it forwards every method.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::bytes::Bytes;
use kseg_io_backends::custom::{Align, FileCaps, MapAccess, MappedRegion};
use kseg_io_backends::{Backend, IoError, Namespace, Op, OpenHow, RawFile, Through, Ticket};

/// The totals of all files. They are Relaxed, because they order nothing.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) bytes_submitted: AtomicU64,
    pub(crate) syncs: AtomicU64,
}

impl Counts {
    fn note(&self, op: &Op) {
        if let Op::Write { data, .. } = op {
            self.bytes_submitted.fetch_add(data.len(), Ordering::Relaxed);
        }
        if matches!(op, Op::Flush { .. } | Op::Write { through: Through::Data, .. }) {
            self.syncs.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Counting {
    inner: Arc<dyn Backend>,
    counts: Arc<Counts>,
}

impl Counting {
    pub(crate) fn new(inner: Arc<dyn Backend>, counts: Arc<Counts>) -> Self {
        Counting { inner, counts }
    }
}

impl Backend for Counting {
    fn name(&self) -> &str {
        "counting"
    }

    /// Directories and whole files are not counted, so they need no wrapper.
    fn names(&self) -> &dyn Namespace {
        self.inner.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        Ok(Arc::new(CountingFile { inner: self.inner.open(path, how)?, counts: Arc::clone(&self.counts) }))
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.check_dir(dir)
    }
}

#[derive(Debug)]
struct CountingFile {
    inner: Arc<dyn RawFile>,
    counts: Arc<Counts>,
}

// The default of `write` calls `submit`, so every operation passes through one of the first two methods.
impl RawFile for CountingFile {
    fn submit(&self, op: Op) -> Ticket {
        self.counts.note(&op);
        self.inner.submit(op)
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        self.counts.note(&op);
        Arc::clone(&self.inner).start(op)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.inner.read_at(into, at)
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Arc::clone(&self.inner).start_read(at, len)
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        self.inner.map(len, access)
    }

    #[allow(deprecated, reason = "forwards the call")]
    fn map_bytes(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        self.inner.map_bytes(range)
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.inner.as_fd()
    }

    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.inner.align()
    }

    fn caps(&self) -> FileCaps {
        self.inner.caps()
    }

    fn len(&self) -> Result<u64, IoError> {
        self.inner.len()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.inner.may_be_cached(range)
    }

    fn sync_failed(&self) {
        self.inner.sync_failed();
    }
}
