//! The appender for files with blocking writes and no alignment requirement.
//!
//! The accepted and stable marks are always equal. The writer and the syncer keep their own copies of the
//! marks under their locks and never load what they store. The loom models rely on this: loom forgets another
//! thread's load of an atomic once the storing thread loads it.
//!
//! Lock order: sync, then writer. Appends and syncs do not block each other. A truncation waits for both.

use std::ops::Range;
use std::sync::Arc;

use crate::append::fsync::Meanwhile;
use crate::append::group_commit::{GroupCommit, SyncHandle, SyncTarget};
use crate::append::marks::Marks;
use crate::append::preallocate::Preallocator;
use crate::append::state::FileState;
use crate::append::stream::CHUNK_MAX;
use crate::append::truncate::{self, Truncate};
use crate::append::zero_fill::ZeroFill;
use crate::append::{Appender, append_failed, end_of, read_accepted, write_behind};
use crate::append_plan::{AppendPlan, Space};
use crate::backend::relief::Relief;
use crate::backend::{RawFile, write_through};
use crate::error::{IoError, Verdict};
use crate::op::{Gather, Through};
use crate::sync::Mutex;

#[derive(Debug)]
pub(crate) struct PlainAppender {
    state: FileState,
    plan: AppendPlan,
    /// Held during an append or a truncation.
    writer: Mutex<Writer>,
}

#[derive(Debug)]
pub(super) struct Writer {
    /// The accepted mark.
    accepted: u64,
    reserved: Preallocator,
    zeros: ZeroFill,
    /// The position up to which writeback has been started.
    advised: u64,
}

impl PlainAppender {
    /// Creates an appender for a file of at least `len` bytes.
    pub(crate) fn new(file: Arc<dyn RawFile>, len: u64, plan: AppendPlan, relief: Relief) -> Self {
        // Extending the length early only helps when several writes are in flight.
        let space = match plan.space {
            Space::Ahead(step) => Space::Blocks(step),
            space => space,
        };
        let reserved = Preallocator::new(space, len, 1);
        let writer = Writer { accepted: len, reserved, zeros: ZeroFill::default(), advised: len };
        Self { state: FileState::new(file, len, relief), plan, writer: Mutex::new(writer) }
    }

    /// Rolls back a failed write of `[start, start + size)`, or fences the file.
    #[cold]
    fn write_failed(&self, writer: &mut Writer, start: u64, size: u64, error: IoError) -> IoError {
        let error = error.with_range(start, size);
        append_failed(&*self.state.file, &self.state.marks, error, || self.cut_file(writer, start))
    }

    /// Truncates the file to `len` and releases preallocated space. Leaves the marks unchanged.
    fn cut_file(&self, writer: &mut Writer, len: u64) -> Result<(), IoError> {
        self.state.truncate_file(&mut writer.reserved, len)?;
        writer.reserved.cut(len);
        writer.zeros = ZeroFill::default();
        Ok(())
    }

    /// Truncates the file, and fences it on any error that may have changed its contents.
    fn cut_or_fence(&self, writer: &mut Writer, op: &'static str, len: u64) -> Result<(), IoError> {
        self.cut_file(writer, len).map_err(|error| match error.verdict() {
            Verdict::Misuse => error,
            // Only preallocated space was being released.
            _ if len == writer.accepted && error.is_resource_limit() => error,
            _ => self.state.fence(op, error),
        })
    }
}

impl Appender for PlainAppender {
    fn append(&self, mut data: Gather) -> Result<Range<u64>, IoError> {
        let mut writer = self.writer.lock();
        self.state.check("append")?;
        let start = writer.accepted;
        let size = data.len();
        let end = end_of(&*self.state.file, start, size)?;
        let reach = || writer.reserved.reach(&self.state.file, end, true, || self.state.marks.durable());
        self.state.relief.retry(reach).map_err(|error| match error.verdict() {
            Verdict::NoSpace | Verdict::Misuse => error.with_range(start, size),
            _ if error.is_resource_limit() => error.with_range(start, size),
            _ => self.state.fence("append", error),
        })?;
        if self.plan.zeroed_auto {
            let prepared = writer.zeros.prepare(&*self.state.file, start, end, self.state.marks.durable());
            prepared.map_err(|error| self.state.fence("append", error))?;
        }
        let mut written = 0;
        if size < self.plan.prepare_below.into() {
            let prepared =
                writer.zeros.prepare_map(&*self.state.file, start..end, self.state.marks.durable());
            prepared.map_err(|error| self.state.fence("append", error))?;
        } else if self.plan.pads_streams && !self.plan.through {
            let padded =
                writer.zeros.pad_stream(&*self.state.file, start..end, &data, self.state.marks.durable());
            written = padded.map_err(|error| self.state.fence("append", error.with_range(start, size)))?;
        }
        if written > 0 {
            data.advance(written);
        }

        let through = if self.plan.through { Through::Data } else { Through::No };
        match write_through(&*self.state.file, start + written, data, through, &self.state.relief) {
            Ok(_) => {
                writer.accepted = end;
                self.state.marks.accept(end);
                // The folio of the last chunk would be written with its zeros.
                let filled = if self.plan.pads_streams { end - end % CHUNK_MAX } else { end };
                write_behind(&*self.state.file, self.plan.write_behind, &mut writer.advised, filled);
                Ok(start..end)
            }
            Err(error) => Err(self.write_failed(&mut writer, start, size, error)),
        }
    }

    fn marks(&self) -> &Marks {
        &self.state.marks
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let read = |into: &mut [u8], place| self.state.file.read_at(into, place);
        read_accepted(&self.state, into, at, read, || drop(self.writer.lock()))
    }

    fn flush(&self) -> Result<u64, IoError> {
        self.state.check("flush")?;
        GroupCommit::flush(self)
    }

    fn try_flush_during(&self, meanwhile: &mut dyn FnMut()) -> Option<Result<u64, IoError>> {
        GroupCommit::try_flush_during(self, meanwhile)
    }

    fn write_out(&self) -> Result<(), IoError> {
        self.state.check("write")
    }

    fn durability(self: Arc<Self>, upto: u64) -> SyncHandle {
        SyncHandle::new(self, upto)
    }

    fn truncate(&self, len: u64) -> Result<(), IoError> {
        truncate::truncate(self, len)
    }

    fn seal(&self) -> Result<u64, IoError> {
        truncate::seal(self)
    }

    fn file(&self) -> &Arc<dyn RawFile> {
        &self.state.file
    }
}

impl Truncate for PlainAppender {
    type Writer = Writer;

    fn writer(&self) -> &Mutex<Writer> {
        &self.writer
    }

    fn accepted(writer: &Writer) -> u64 {
        writer.accepted
    }

    fn finish_writes(&self, _writer: &mut Writer, len: u64) -> Result<u64, IoError> {
        Ok(len)
    }

    fn quiesce(&self, writer: &mut Writer) {
        // The range holds no data, so a failure to zero it loses nothing.
        let _ = writer.reserved.settle();
    }

    fn shrink(&self, writer: &mut Writer, len: u64, stable: u64) -> Result<(), IoError> {
        self.cut_or_fence(writer, "truncate", stable)?;
        writer.accepted = len;
        writer.advised = writer.advised.min(stable);
        Ok(())
    }

    fn trim(&self, writer: &mut Writer, len: u64) -> Result<(), IoError> {
        self.cut_or_fence(writer, "seal", len)
    }
}

impl SyncTarget for PlainAppender {
    fn state(&self) -> &FileState {
        &self.state
    }

    fn sync(&self, meanwhile: Meanwhile<'_>) -> Result<u64, IoError> {
        let mut synced = self.state.sync.lock();
        self.state.check("flush")?;
        let target = self.state.marks.stable();
        synced.bring_to(target, &self.state, self.plan.through, meanwhile)
    }
}

impl Drop for PlainAppender {
    /// Releases preallocated space.
    fn drop(&mut self) {
        let mut writer = self.writer.lock();
        // Wait for background zeroing, so that its range is released too.
        let settled = writer.reserved.settle().is_ok();
        let len = writer.accepted;
        let ahead =
            writer.reserved.is_ahead() || writer.reserved.holds_behind(len) || writer.zeros.is_temporary();
        if settled && ahead && !self.state.marks.fenced() {
            // The error cannot be reported, and recovery tolerates trailing zeros.
            let _ = self.cut_file(&mut writer, len);
        }
    }
}
