//! A wrapper that makes the appenders of a custom backend prepare their space, as an option does for a built-in one.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::custom::Space;
use kseg_io_backends::{
    Align, Backend, Done, FileCaps, Gather, IoError, MapAccess, MappedRegion, Namespace, Op, OpenHow,
    RawFile, Through, Ticket,
};

#[derive(Debug)]
pub(super) struct WithSpace<T: ?Sized> {
    pub(super) inner: Arc<T>,
    pub(super) space: Space,
}

impl Backend for WithSpace<dyn Backend> {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn names(&self) -> &dyn Namespace {
        self.inner.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        Ok(Arc::new(WithSpace { inner: self.inner.open(path, how)?, space: self.space }))
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.inner.drive(max_wait)
    }
}

impl RawFile for WithSpace<dyn RawFile> {
    fn caps(&self) -> FileCaps {
        let mut caps = self.inner.caps();
        caps.plan.space = self.space;
        caps.plan.zeroed_auto = false;
        caps
    }

    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.inner.align()
    }

    fn submit(&self, op: Op) -> Ticket {
        self.inner.submit(op)
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        self.inner.write(at, data, through)
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        Arc::clone(&self.inner).start(op)
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Arc::clone(&self.inner).start_read(at, len)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.inner.read_at(into, at)
    }

    fn len(&self) -> Result<u64, IoError> {
        self.inner.len()
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        self.inner.map(len, access)
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.inner.as_fd()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.inner.may_be_cached(range)
    }
}
