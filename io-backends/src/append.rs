//! The [`Appender`] trait and helpers shared by its implementations.

mod bounded;
mod budget;
mod cache;
mod exclusive;
pub(crate) mod flush_mark;
mod fsync;
pub(crate) mod group_commit;
mod in_flight;
pub(crate) mod marks;
mod padding;
mod plain;
mod preallocate;
mod queued;
mod read_ahead;
mod retire;
pub(crate) mod sendfile;
mod state;
pub(crate) mod stream;
mod tail;
mod tail_buffer;
mod truncate;
mod zero_fill;

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::append::bounded::BoundedAppender;
use crate::append::exclusive::ExclusiveAppender;
use crate::append::group_commit::SyncHandle;
use crate::append::marks::Marks;
use crate::append::plain::PlainAppender;
use crate::append::queued::QueuedAppender;
use crate::append::retire::Retire;
use crate::append::state::FileState;
use crate::append_plan::AppendPlan;
use crate::at_open::len_at_open;
use crate::backend::relief::Relief;
use crate::backend::{Backend, OpenHow, RawFile};
use crate::error::IoError;
use crate::op::{Advice, Gather, Op};
use crate::ticket::Ticket;

/// The maximum file length: the largest Java `long`.
pub(crate) const LEN_MAX: u64 = i64::MAX as u64;

/// An append-only writer for one [`RawFile`] that also serves reads of the appended bytes.
///
/// Its [`Marks`] only increase, except on [`Appender::truncate`]. A failed sync, or a failed write that may
/// have been partly applied, *fences* the appender. From then on, `append`, `flush`, `truncate` and `seal`
/// report the first error without doing any I/O. Reads still work.
pub trait Appender: Debug + Send + Sync {
    /// Appends `data` and returns the byte range it occupies in the file.
    ///
    /// On return, the range is final and readable through [`Appender::read_at`]. It becomes durable with the
    /// next [`Appender::flush`]. An append makes one write call, unless the data is too large or the write is
    /// short. Concurrent appends run one at a time, so the caller must order them if order matters.
    ///
    /// With `uring` and `+direct`, the bytes may still be in memory. They reach the file within 100 ms, unless its disk stalls.
    ///
    /// # Errors
    /// After [`Verdict::NoSpace`](crate::Verdict::NoSpace) or a [resource limit](IoError::is_resource_limit),
    /// nothing was appended and a later append may succeed. Any other write error fences the file, because
    /// part of the data may have been written.
    fn append(&self, data: Gather) -> Result<Range<u64>, IoError>;

    /// Returns the file's accepted, stable and durable marks.
    fn marks(&self) -> &Marks;

    /// Reads appended bytes at position `at` and returns the number read.
    ///
    /// The read stops at the accepted mark, even if the file is longer. That is the only cause of a short
    /// read.
    ///
    /// # Errors
    /// Returns [`Verdict::Damaged`](crate::Verdict::Damaged) if the file was truncated externally and ends
    /// before the mark.
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError>;

    /// Starts a read of bytes before the stable mark, like [`RawFile::start_read`]. With direct I/O, it uses the backend's
    /// cache and reads ahead of a scan.
    ///
    /// A truncation in the meantime makes the result invalid.
    #[doc(hidden)]
    fn start_stable_read(&self, at: u64, len: usize) -> Ticket {
        Arc::clone(self.file()).start_read(at, len)
    }

    /// Returns the first position in `range` that the appender has in memory, and some of the bytes from there on.
    ///
    /// This is the step of `send_to`, and not part of the stable API.
    #[doc(hidden)]
    fn buffered(&self, _range: Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        None
    }

    /// Makes all earlier appends and the file length durable, and returns the durable mark.
    ///
    /// Makes no system call if nothing was appended or truncated since the last flush. Appends can run
    /// concurrently.
    ///
    /// # Errors
    /// A failed sync fences the file and leaves the durable mark unchanged. After
    /// [`Verdict::NoSpace`](crate::Verdict::NoSpace), the unwritten bytes stay readable in memory and the
    /// next flush retries them.
    fn flush(&self) -> Result<u64, IoError>;

    /// Allows a flush to leave zeros at the end of the file, until it is sealed, truncated or closed.
    ///
    /// With direct I/O, repeated flushes of 64 KiB or more then need no separate write for their last block.
    fn allow_padding(&self) {}

    /// Works like [`flush`](Self::flush), and calls `meanwhile` while the sync is in flight. This is the step of
    /// [`flush_all`](crate::flush_all).
    ///
    /// `meanwhile` is not called if no sync is needed, and it must not wait for this appender. Returns `None` without doing
    /// anything if another sync is running. The default always does so.
    #[doc(hidden)]
    fn try_flush_during(&self, _meanwhile: &mut dyn FnMut()) -> Option<Result<u64, IoError>> {
        None
    }

    /// Writes the appended bytes that are still in memory to the file, without a sync. They then survive the process.
    ///
    /// # Errors
    /// The same as [`Appender::flush`].
    #[doc(hidden)]
    fn write_out(&self) -> Result<(), IoError> {
        if self.marks().stable() < self.marks().accepted() { self.flush().map(drop) } else { Ok(()) }
    }

    /// Returns a handle that resolves when the bytes before position `upto` are durable. Does not start a
    /// sync.
    ///
    /// The handle fails with [`Verdict::Misuse`](crate::Verdict::Misuse) if those bytes have not been
    /// appended yet. See [`SyncHandle`].
    fn durability(self: Arc<Self>, upto: u64) -> SyncHandle;

    /// Truncates the file to `len` bytes, after waiting for any running sync.
    ///
    /// The file is resized only if it is longer or has preallocated space. The new length is durable after
    /// the next flush.
    ///
    /// # Errors
    /// Returns [`Verdict::Misuse`](crate::Verdict::Misuse) and changes nothing if `len` exceeds the accepted
    /// mark, or if a live [`RawFile::map_view`] view covers the removed bytes. Other errors fence the file.
    fn truncate(&self, len: u64) -> Result<(), IoError>;

    /// Writes any buffered bytes, releases preallocated space and returns the file length.
    ///
    /// Call [`Appender::flush`] afterwards to make the length durable. Sealing does not close the file: a
    /// later append succeeds and may preallocate again.
    ///
    /// # Errors
    /// Same as [`Appender::truncate`], except that a full disk or a resource limit does not fence the file.
    fn seal(&self) -> Result<u64, IoError>;

    /// Returns the underlying file.
    fn file(&self) -> &Arc<dyn RawFile>;
}

impl dyn Appender {
    /// Appends `data` like [`Appender::append`], and also returns a handle that resolves when it is durable.
    ///
    /// # Errors
    /// Same as [`Appender::append`]. The handle reports sync errors.
    pub fn append_durable(self: &Arc<Self>, data: Gather) -> Result<(Range<u64>, SyncHandle), IoError> {
        // Read before the append, so that the handle detects a truncation immediately after it.
        let cuts = self.marks().cuts();
        let range = self.append(data)?;
        let durability = Arc::clone(self).durability(range.end).appended_after(cuts);
        Ok((range, durability))
    }
}

/// Opens the file at `path` and returns an appender that continues at its end. A missing file is created durably.
///
/// | The previous appender from this function | Result |
/// |---|---|
/// | Was dropped | The drop has written its buffered bytes and removed its preallocated zeros. |
/// | Had a failed sync | The bytes that the device lacks are written again. To find them, each open reads the cached part of the file back from the device. |
/// | Is still open in this process | It is sealed and fenced. |
/// | Is still open in another process | This call fails on Linux. |
/// | Was killed between two appends | The file ends with the last written byte. |
/// | Was stopped during a write, or by a power loss | The file can end with a partial append or with zeros. Pass the end of your last valid entry to [`Appender::truncate`]. |
///
/// Only its length shows where the file ends, so this appender writes no zeros in advance, unless the backend has an explicit
/// size for `zeroed`.
///
/// With a custom engine, an open appender is detected only if its file has a [descriptor](RawFile::as_fd).
///
/// # Errors
/// Fails if the file cannot be opened, read or synced, or its directory cannot be synced. The kind is
/// [`WouldBlock`](io::ErrorKind::WouldBlock) if another process appends to it.
pub fn open_appender(backend: &dyn Backend, path: &Path) -> Result<Arc<dyn Appender>, IoError> {
    let file = backend.open(path, OpenHow::Create)?;

    // An existing file needs this too, because its creator may have been killed before the sync.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    backend.names().sync_dir(dir.unwrap_or(Path::new(".")))?;

    Ok(Arc::new(ExclusiveAppender::open(file)?))
}

/// Creates an appender that continues `file` at position `len`. Bytes after `len` are treated as preallocated
/// space and **overwritten**. To continue at the end of a file, use [`open_appender`].
///
/// This is the building block for a caller with its own recovery and locks. It trusts the bytes before `len`, and a drop can
/// leave zeros after the data.
///
/// Use only one appender per file: two would silently overwrite each other's data.
/// [`Namespace::lock`](crate::Namespace::lock) and [`claim`](crate::Namespace::claim) can exclude other
/// writers.
///
/// # Errors
/// Returns [`Verdict::Damaged`](crate::Verdict::Damaged) if the file is shorter than `len`.
pub fn appender(file: Arc<dyn RawFile>, len: u64) -> Result<Arc<dyn Appender>, IoError> {
    let plan = file.caps().plan;
    Ok(build(file, len, plan)?.appender)
}

/// Works like [`appender`] for a file that has just been opened.
///
/// # Errors
/// Those of `appender`.
pub fn appender_at_open(file: Arc<dyn RawFile>, len: u64) -> Result<Arc<dyn Appender>, IoError> {
    let (plan, physical) = (file.caps().plan, len_at_open(&*file)?);
    Ok(build_with(file, len, physical, plan)?.appender)
}

/// Two views of one appender.
#[derive(Debug)]
struct Built {
    appender: Arc<dyn Appender>,
    writer: Arc<dyn Retire>,
}

fn build(file: Arc<dyn RawFile>, len: u64, plan: AppendPlan) -> Result<Built, IoError> {
    let physical = file.len()?;
    build_with(file, len, physical, plan)
}

fn build_with(file: Arc<dyn RawFile>, len: u64, physical: u64, plan: AppendPlan) -> Result<Built, IoError> {
    let (file, relief) = file.without_relief().unwrap_or((file, Relief::NONE));
    if physical < len || len > LEN_MAX {
        let why = format!("the file has {physical} bytes, expected {len}");
        return Err(IoError::because("append", file.path(), io::ErrorKind::UnexpectedEof, why));
    }

    let caps = file.caps();
    if file.align().is_none() && !caps.parallel_append {
        let plain = Arc::new(PlainAppender::new(file, len, plan, relief));
        return Ok(Built { appender: plain.clone(), writer: plain });
    }

    let queued = Arc::new(QueuedAppender::new(file, len, physical > len, plan, relief)?);
    let appender: Arc<dyn Appender> = match caps.backend {
        Some(backend) => Arc::new(BoundedAppender::new(queued.clone(), backend, &caps)),
        None => queued.clone(),
    };
    Ok(Built { appender, writer: queued })
}

/// Returns `start + size`, or an error if that exceeds the maximum file length.
pub(crate) fn end_of(file: &dyn RawFile, start: u64, size: u64) -> Result<u64, IoError> {
    start.checked_add(size).filter(|end| *end <= LEN_MAX).ok_or_else(|| {
        let error = IoError::because(
            "append",
            file.path(),
            io::ErrorKind::FileTooLarge,
            "the file would exceed the maximum length of 2^63 - 1 bytes",
        );
        error.with_range(start, size)
    })
}

/// Handles a failed append with no later write in flight: rolls it back after a shortage, otherwise fences
/// the file.
#[cold]
pub(crate) fn append_failed(
    file: &dyn RawFile,
    marks: &Marks,
    error: IoError,
    take_back: impl FnOnce() -> Result<(), IoError>,
) -> IoError {
    if error.is_shortage() && take_back().is_ok() {
        error
    } else {
        marks.fence("append", &file.path(), error)
    }
}

/// Starts kernel writeback up to `upto` once `step` new bytes have accumulated. A `step` of 0 disables it.
#[inline]
pub(crate) fn write_behind(file: &dyn RawFile, step: u32, advised: &mut u64, upto: u64) {
    if step > 0 && upto >= *advised + u64::from(step) {
        // Only a hint: the next sync covers anything it misses.
        let op = Op::Advise { range: *advised..upto, how: Advice::WriteBack };
        drop(file.submit(op).wait());
        *advised = upto;
    }
}

/// Reads accepted bytes at `at` through `read`, and retries if a truncation interferes.
///
/// `settled` waits for a running truncation, during which the kernel may return zeros. Only the appender's own
/// truncations cause a retry. Any other early end of file is an error, whatever length the file reports.
#[inline]
pub(crate) fn read_accepted(
    state: &FileState,
    into: &mut [u8],
    at: u64,
    read: impl Fn(&mut [u8], u64) -> Result<usize, IoError>,
    settled: impl Fn(),
) -> Result<usize, IoError> {
    let marks = &state.marks;
    'retry: loop {
        let cutting = marks.cutting();
        if !cutting.is_multiple_of(2) {
            settled();
            continue;
        }
        // Load the mark once, so that the read does not chase a concurrent writer.
        let accepted = marks.accepted();
        let mut done = 0;
        loop {
            let place = at.saturating_add(done as u64);
            let left = usize::try_from(accepted.saturating_sub(place)).unwrap_or(usize::MAX);
            let want = left.min(into.len() - done);
            if want == 0 {
                break;
            }
            match read(&mut into[done..done + want], place)? {
                0 => {
                    settled();
                    if marks.cutting() != cutting {
                        continue 'retry;
                    }
                    return Err(unexpected_eof(&*state.file, place, want, accepted));
                }
                count => done += count,
            }
        }
        // After a concurrent truncation, the buffer may hold zeros or a mix of old and new bytes.
        if marks.cutting() == cutting {
            return Ok(done);
        }
    }
}

/// Builds the error for a read that reached the end of the file before the accepted mark.
#[cold]
fn unexpected_eof(file: &dyn RawFile, place: u64, want: usize, accepted: u64) -> IoError {
    let why = format!("the file is shorter than the {accepted} bytes appended; it was truncated externally");
    IoError::because("read", file.path(), io::ErrorKind::UnexpectedEof, why).with_range(place, want as u64)
}

/// Builds the error for a durability wait that a truncation interrupted.
#[cold]
pub(crate) fn truncated(file: &dyn RawFile, upto: u64) -> IoError {
    let why = "the file was truncated before these bytes were known to be durable";
    IoError::because("flush", file.path(), io::ErrorKind::Interrupted, why).with_range(0, upto)
}

/// Builds the error for a durability wait on bytes that were never appended.
#[cold]
pub(crate) fn not_appended(file: &dyn RawFile, upto: u64) -> IoError {
    let why = "durability was requested for bytes that had not been appended";
    IoError::because("flush", file.path(), io::ErrorKind::InvalidInput, why).with_range(0, upto)
}
