//! The description of a call that a wrapper receives.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

#[cfg(doc)]
use crate::backend::Namespace;
use crate::backend::{Entry, RawFile, Stat};
use crate::error::IoError;
use crate::op::{Gather, Op, Through};
use crate::os::lock::Held;
use crate::os::mmap::MappedRegion;
use crate::ticket::Ticket;

/// A kind of backend call, by which wrappers count, observe or disrupt calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Call {
    /// A write to an open file: [`Op::Write`].
    Write,
    /// A sync of an open file: [`Op::Flush`].
    Flush,
    /// A change of a file's length: [`Op::SetLen`].
    SetLen,
    /// A preallocation of disk space: [`Op::Reserve`].
    Reserve,
    /// A page cache hint: [`Op::Advise`].
    Advise,
    /// A call to [`RawFile::read_at`] or [`RawFile::start_read`].
    Read,
    /// A call to [`RawFile::len`].
    Len,
    /// A call to [`RawFile::map`].
    Map,
    /// A call to [`RawFile::map_view`].
    MapView,
    /// A call to [`Backend::open`](crate::Backend::open).
    Open,
    /// A call to [`Namespace::create_dir_all`].
    CreateDir,
    /// A call to [`Namespace::list`] or [`Namespace::list_names`].
    List,
    /// A call to [`Namespace::stat`] or [`Namespace::real_path`].
    Stat,
    /// A call to [`Namespace::rename`]. It is matched and counted by the source path.
    Rename,
    /// A call to [`Namespace::remove`].
    Remove,
    /// A call to [`Namespace::remove_dir_all`].
    RemoveDir,
    /// A call to [`Namespace::sync_dir`], or to [`Namespace::start_sync`] for a directory.
    SyncDir,
    /// A call to [`Namespace::sync_file`], or to [`Namespace::start_sync`] for a file.
    SyncFile,
    /// A call to [`Namespace::read`].
    ReadFile,
    /// A call to [`Namespace::write`].
    WriteFile,
    /// A call to [`Namespace::replace`].
    Replace,
    /// A call to [`Namespace::lock`], [`Namespace::lock_dir`] or [`Namespace::lock_subdir`].
    Lock,
    /// A call to [`Namespace::set_modified`].
    SetModified,
    /// A call to [`MappedRegion::flush`]. Loads and stores of a region are not calls.
    FlushMap,
    /// A call to [`Namespace::claim`].
    Claim,
    /// A call to [`Backend::check_dir`](crate::Backend::check_dir).
    CheckDir,
    /// A call to [`Namespace::is_locked`], [`Namespace::available_space`] or [`Namespace::copies_on_change`].
    Hint,
}

impl Call {
    /// Returns the kind of call that submits `op`.
    #[inline]
    pub(crate) fn of(op: &Op) -> Call {
        match op {
            Op::Write { .. } => Call::Write,
            Op::Flush { .. } => Call::Flush,
            Op::SetLen { .. } => Call::SetLen,
            Op::Reserve { .. } => Call::Reserve,
            Op::Advise { .. } => Call::Advise,
        }
    }

    /// Returns the operation name used in errors.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Call::Write | Call::WriteFile => "write",
            Call::Read | Call::ReadFile => "read",
            Call::Flush | Call::SyncFile => "sync",
            Call::SyncDir => "sync directory",
            Call::SetLen => "set length",
            Call::Reserve => "reserve",
            Call::Advise => "advise",
            Call::Len => "length",
            Call::Map | Call::MapView => "map",
            Call::Open | Call::CheckDir => "open",
            Call::CreateDir => "make directory",
            Call::List => "list",
            Call::Stat | Call::Hint => "stat",
            Call::Rename => "rename",
            Call::Remove => "remove",
            Call::RemoveDir => "remove directory",
            Call::Replace => "replace",
            Call::Lock => "lock",
            Call::SetModified => "set time",
            Call::FlushMap => "sync of map",
            Call::Claim => "claim",
        }
    }
}

/// A call on its way through a [`Wrapper`](super::Wrapper).
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The kind of the call.
    pub call: Call,
    /// The number of bytes that the call asks to write.
    pub written: u64,
    /// The number of syncs that the call asks for. A write-through has one, and a replacement has two: of the file and of
    /// its directory.
    pub syncs: u64,
    /// Whether the call only inspects files or directories.
    pub is_read_only: bool,
    /// The target of a rename.
    pub(crate) new_path: Option<&'a Path>,
    pub(super) subject: Subject<'a>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Subject<'a> {
    Path(&'a Path),
    /// An open file, whose path takes an allocation.
    File(&'a dyn RawFile),
}

impl<'a> Request<'a> {
    /// Returns the path of the file or directory. For an open file, that is the path with which it was opened.
    pub fn path(&self) -> Cow<'a, Path> {
        match self.subject {
            Subject::Path(path) => Cow::Borrowed(path),
            Subject::File(file) => Cow::Owned(file.path()),
        }
    }

    #[inline]
    fn new(call: Call, subject: Subject<'a>) -> Self {
        let syncs = match call {
            Call::Flush | Call::FlushMap | Call::SyncDir | Call::SyncFile => 1,
            Call::Replace => 2,
            _ => 0,
        };
        let is_read_only = matches!(
            call,
            Call::Read | Call::Len | Call::MapView | Call::List | Call::Stat | Call::ReadFile | Call::Hint
        );
        Request { call, written: 0, syncs, is_read_only, new_path: None, subject }
    }

    #[inline]
    pub(super) fn on_path(call: Call, path: &'a Path) -> Self {
        Request::new(call, Subject::Path(path))
    }

    #[inline]
    pub(super) fn on_file(call: Call, file: &'a dyn RawFile) -> Self {
        Request::new(call, Subject::File(file))
    }

    #[inline]
    pub(super) fn of_write(file: &'a dyn RawFile, data: &Gather, through: Through) -> Self {
        let syncs = u64::from(through == Through::Data);
        Request { written: data.len(), syncs, ..Request::on_file(Call::Write, file) }
    }

    #[inline]
    pub(super) fn of_op(file: &'a dyn RawFile, op: &Op) -> Self {
        match op {
            Op::Write { data, through, .. } => Request::of_write(file, data, *through),
            op => Request::on_file(Call::of(op), file),
        }
    }
}

/// The value that a call returns to [`Wrapper::around`](super::Wrapper::around). An override can omit this bound.
pub trait Outcome: Sized {
    /// Returns the number of bytes that the call has read, or the error in its ticket.
    #[doc(hidden)]
    fn bytes_read(&self) -> Result<u64, &IoError> {
        Ok(0)
    }

    /// Returns the value for a call that was skipped, unless it would need data.
    #[doc(hidden)]
    fn skipped() -> Option<Self> {
        None
    }
}

impl Outcome for () {
    fn skipped() -> Option<()> {
        Some(())
    }
}

/// The count of [`RawFile::read_at`].
impl Outcome for usize {
    #[inline]
    fn bytes_read(&self) -> Result<u64, &IoError> {
        Ok(*self as u64)
    }
}

impl Outcome for Vec<u8> {
    fn bytes_read(&self) -> Result<u64, &IoError> {
        Ok(self.len() as u64)
    }
}

impl Outcome for Ticket {
    #[inline]
    fn bytes_read(&self) -> Result<u64, &IoError> {
        self.peek().map_or(Ok(0), |done| done.result.as_ref().copied())
    }
}

impl<T: Outcome> Outcome for Option<T> {
    fn bytes_read(&self) -> Result<u64, &IoError> {
        self.as_ref().map_or(Ok(0), T::bytes_read)
    }
}

impl Outcome for bool {}
impl Outcome for u64 {}
impl Outcome for Stat {}
impl Outcome for PathBuf {}
impl Outcome for Vec<Entry> {}
impl Outcome for Bytes {}
impl Outcome for MappedRegion {}
impl Outcome for Box<dyn Held> {}
impl Outcome for Arc<dyn RawFile> {}
