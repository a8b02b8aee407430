//! An open file whose calls pass through a [`Wrapper`].

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use super::request::{Call, Outcome, Request};
use super::{Wrapper, intercept, intercept_start};
use crate::align::Align;
use crate::backend::relief::Relief;
use crate::backend::{FileCaps, RawFile, copy_range, no_maps, read_now};
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::sync::JobKind;
use crate::ticket::Ticket;

/// A file that passes every call through a [`Wrapper`]. Create one directly to give a file a wrapper of its own.
#[derive(Debug)]
pub struct WrappedFile<W> {
    inner: Arc<dyn RawFile>,
    wrapper: Arc<W>,
}

impl<W: Wrapper> WrappedFile<W> {
    /// Puts `wrapper` in front of `inner`.
    pub fn new(inner: Arc<dyn RawFile>, wrapper: W) -> Self {
        WrappedFile::sharing(inner, Arc::new(wrapper))
    }

    /// Works like [`new`](Self::new) with a wrapper that has other users.
    pub(crate) fn sharing(inner: Arc<dyn RawFile>, wrapper: Arc<W>) -> Self {
        WrappedFile { inner, wrapper }
    }

    /// Returns the wrapper.
    pub fn wrapper(&self) -> &W {
        &self.wrapper
    }

    #[inline]
    fn run<T: Outcome>(&self, call: Call, run: impl FnMut() -> Result<T, IoError>) -> Result<T, IoError> {
        intercept(self.wrapper(), Request::on_file(call, &*self.inner), run)
    }

    #[inline]
    fn run_op(&self, op: Op, forward: impl Fn(Op) -> Ticket) -> Ticket {
        let request = Request::of_op(&*self.inner, &op);
        self.wrapper.before(&request);
        let ticket = self.wrapper.submit(&*self.inner, op, forward);

        // The result of another operation is a length, not a count of bytes.
        let result = ticket.peek().map_or(Ok(0), |done| done.result.as_ref().copied());
        self.wrapper.after(&request, result.map(|count| count.min(request.written)));
        ticket
    }
}

#[deny(clippy::missing_trait_methods)]
impl<W: Wrapper> RawFile for WrappedFile<W> {
    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.wrapper.align(&*self.inner)
    }

    fn caps(&self) -> FileCaps {
        let caps = self.wrapper.caps(&*self.inner);
        if W::CHANGES_BYTES { FileCaps { descriptor: false, mapped_indexes: false, ..caps } } else { caps }
    }

    fn submit(&self, op: Op) -> Ticket {
        self.run_op(op, |op| {
            let mut ticket = self.inner.submit(op);
            if W::IS_REPEATABLE { ticket.try_take().map_or(ticket, Ticket::ready) } else { ticket }
        })
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        if W::IS_REPEATABLE {
            return self.submit(Op::Write { at, data, through }).wait();
        }
        self.wrapper.write_at(&*self.inner, at, data, through)
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        if W::IS_REPEATABLE {
            self.submit(op)
        } else {
            self.run_op(op, |op| Arc::clone(&self.inner).start(op))
        }
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        if W::CHANGES_BYTES || W::IS_REPEATABLE {
            return Ticket::spawn_as(JobKind::Read, self.caps().disk, move || read_now(&*self, at, len));
        }

        let start = || Arc::clone(&self.inner).start_read(at, len);
        intercept_start(self.wrapper(), Request::on_file(Call::Read, &*self.inner), start)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.run(Call::Read, || self.wrapper.read_at(&*self.inner, into, at))
    }

    fn len(&self) -> Result<u64, IoError> {
        self.run(Call::Len, || self.inner.len())
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        if W::CHANGES_BYTES {
            return Err(no_maps(self));
        }
        let region = self.run(Call::Map, || self.inner.map(len, access))?;

        // The region must not keep the file open.
        let (wrapper, path) = (Arc::clone(&self.wrapper), self.path());
        Ok(region
            .around_flush(move |flush| intercept(&*wrapper, Request::on_path(Call::FlushMap, &path), flush)))
    }

    #[allow(unsafe_code, reason = "forwards the call")]
    unsafe fn map_view(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        if W::CHANGES_BYTES {
            return copy_range(self, range);
        }

        // SAFETY: the caller meets the same contract for the same file.
        self.run(Call::MapView, || unsafe { self.inner.map_view(range.clone()) })
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        if W::CHANGES_BYTES { None } else { self.inner.as_fd() }
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.inner.may_be_cached(range)
    }

    fn sync_failed(&self) {
        self.inner.sync_failed();
    }

    fn without_relief(&self) -> Option<(Arc<dyn RawFile>, Relief)> {
        let relief = self.wrapper.relief()?;
        Some((Arc::clone(&self.inner), relief))
    }
}
