//! The three traits an engine implements: [`Backend`], [`Namespace`] and [`RawFile`].
//!
//! They are object-safe and know nothing about records. A method has a default only if that default is correct for
//! every engine. Wrappers implement [`Wrapper`](crate::custom::Wrapper) instead.
//!
//! Every engine follows these rules:
//! - Handles and maps stay usable after their file is renamed or removed.
//! - Methods can be called from several threads. Operations may complete in any order, so the caller orders
//!   its writes.
//! - Power loss may undo any change since the last flush (for contents) or directory sync (for names), in any
//!   order.
//! - `EINTR` is never returned.

pub(crate) mod probe;
pub(crate) mod real_path;
pub(crate) mod relief;

use std::ffi::OsString;
use std::fmt::Debug;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use self::relief::Relief;
use crate::align::Align;
use crate::append_plan::AppendPlan;
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::os::aligned_buf::shared_buffer;
use crate::os::lock::Held;
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::sync::{DiskId, JobKind, Ordering, real};
use crate::ticket::Ticket;

/// The largest read for which a backend allocates the buffer.
const READ_MAX: usize = 1 << 30;

/// An implementation of file I/O, selected at run time and shared between threads.
pub trait Backend: Debug + Send + Sync + 'static {
    /// Returns the backend's name, such as `"std"` or `"memory"`.
    fn name(&self) -> &str;

    /// Returns whether [`open`](crate::open) makes an equivalent backend from the [name](Self::name).
    ///
    /// A wrapper must not forward this method, or a caller could replace it with the backend that it wraps.
    fn is_built_in(&self) -> bool {
        false
    }

    /// Returns the interface for directory and whole-file operations.
    fn names(&self) -> &dyn Namespace;

    /// Opens a file without changing its contents.
    ///
    /// On overlayfs, the built-in backends copy a file from a lower layer only at its first write, resize, map or
    /// [`Op::Reserve`], which may be empty. That call needs the space for the copy and a free descriptor.
    ///
    /// # Errors
    /// - [`Verdict::Absent`](crate::Verdict::Absent) if the file or its directory does not exist.
    /// - [`Verdict::Misuse`](crate::Verdict::Misuse) if the path is a directory, or exists with
    ///   [`OpenHow::CreateNew`].
    /// - [`Verdict::Denied`](crate::Verdict::Denied) if permission is denied.
    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError>;

    /// Checks that files can be written in `dir`, or in its nearest existing ancestor, with this backend's cache mode.
    ///
    /// It may create and remove a temporary file. The default does so with [`open`](Self::open), and writes one block to it.
    ///
    /// # Errors
    /// Returns [`Verdict::Unsupported`](crate::Verdict::Unsupported) with the cause and a remedy.
    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        probe::check_by_writing(self, dir)
    }
}

/// The access and creation mode for [`Backend::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum OpenHow {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing.
    Write,
    /// Opens a file for reading and writing, creating it if it is missing. Existing contents are kept.
    Create,
    /// Creates a file for reading and writing. Fails if it exists.
    CreateNew,
}

/// The path-based operations of a backend: directories, renames, locks, and whole-file reads and writes.
///
/// A directory entry is durable only after [`Namespace::sync_dir`] on its directory. File contents are synced
/// separately.
pub trait Namespace: Debug + Send + Sync {
    /// Creates a directory and any missing parents. Succeeds if it already exists.
    ///
    /// The new directories are not durable until their parents are synced. `create_dir_durably` does both.
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError>;

    /// Returns a directory's entries, sorted by name. Entries removed during the call are skipped.
    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError>;

    /// Works like [`list`](Self::list), but may report every length as 0. That can save a system call for each file.
    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.list(dir)
    }

    /// Returns the metadata of `path`, or `None` if it does not exist. Follows symbolic links.
    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError>;

    /// Returns the operating system's absolute path for `path`, without symbolic links. Returns `None` if `path` does not
    /// exist, or is not a real file or directory.
    ///
    /// A backup needs it to keep the copy as private as its source. The default calls [`stat`](Self::stat), and returns the
    /// path that reaches a built-in backend on this thread, or else `path` if the real file has the same modification time.
    /// Override it if the backend translates paths and makes its own system calls.
    fn real_path(&self, path: &Path) -> Result<Option<PathBuf>, IoError> {
        real_path::observe(self, path)
    }

    /// Atomically renames a file or directory, replacing any file or empty directory at `to`. Open handles
    /// are unaffected.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError>;

    /// Removes a file and returns whether it existed. Open handles and maps stay readable.
    fn remove(&self, path: &Path) -> Result<bool, IoError>;

    /// Removes a directory and its contents, not atomically. Succeeds if it does not exist.
    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError>;

    /// Makes a directory's entries durable.
    ///
    /// # Errors
    /// Returns [`Verdict::Absent`](crate::Verdict::Absent) if the directory does not exist.
    fn sync_dir(&self, dir: &Path) -> Result<(), IoError>;

    /// Opens a file and makes its contents and length durable.
    ///
    /// Use it only for files without a writer: it can miss earlier write errors on other handles.
    fn sync_file(&self, path: &Path) -> Result<(), IoError>;

    /// Starts [`sync_dir`](Self::sync_dir) if `kind` is [`Kind::Dir`], and otherwise [`sync_file`](Self::sync_file), as one of
    /// several concurrent operations. See [`RawFile::start`].
    ///
    /// The path is resolved before the call returns. The default syncs on the calling thread.
    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        sync_now(self, path, kind)
    }

    /// Reads a whole file, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`FileTooLarge`](std::io::ErrorKind::FileTooLarge), before allocating, if the file exceeds
    /// `limit` bytes.
    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError>;

    /// Overwrites a whole file in place, creating it if it is missing. Makes the contents durable if `sync`
    /// is set.
    ///
    /// A concurrent reader or a power loss can expose a partial write. Use [`Namespace::replace`] to avoid
    /// that.
    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError>;

    /// Replaces a file's contents atomically and durably. Even after power loss, it has either the old or the
    /// new contents.
    ///
    /// Writes and syncs `<name>.tmp`, renames it, then syncs the directory. Calls for the same path must not
    /// overlap, because they share the temporary file.
    ///
    /// # Errors
    /// If only the directory sync fails, the new contents are in place but may not be durable. Otherwise the
    /// old contents remain, and `<name>.tmp` may be left over.
    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError>;

    /// Locks a file exclusively until the result is dropped. Does not wait.
    ///
    /// The lock excludes other processes and other callers in this process. The file is created if it is
    /// missing and is never removed. The lock is advisory: it does not stop code that does not take it.
    ///
    /// # Errors
    /// Returns [`WouldBlock`](std::io::ErrorKind::WouldBlock) if the lock is already held.
    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError>;

    /// Returns `true` if `path` is known to have an exclusive [`lock`](Self::lock), or to be the directory of a
    /// [`lock_dir`](Self::lock_dir) or [`lock_subdir`](Self::lock_subdir), in any process. Takes no lock and creates no file.
    ///
    /// This is a hint: `false` can also mean that the state is unknown.
    fn is_locked(&self, path: &Path) -> bool;

    /// Locks the existing directory `dir` exclusively until the result is dropped. Does not wait.
    ///
    /// The lock needs no file, so removing one cannot release it. The default implementation calls
    /// [`lock_subdir`](Self::lock_subdir), which also creates `.lock` in the parent.
    ///
    /// # Errors
    /// Returns [`WouldBlock`](std::io::ErrorKind::WouldBlock) if the lock is already held.
    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.lock_subdir(dir, ".lock")
    }

    /// Works like [`lock_dir`](Self::lock_dir), and also takes shared locks on the parent and on its file `parent_lock`.
    ///
    /// Sibling directories can be locked at the same time. An exclusive lock on the parent or its file conflicts in both orders,
    /// in any process. Symbolic links are resolved first. The file is created if it is missing, unless the parent is not writable.
    ///
    /// # Errors
    /// Kind [`WouldBlock`](std::io::ErrorKind::WouldBlock) on a conflict, with the contended path.
    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError>;

    /// Claims an existing directory for exclusive use within this process, until the result is dropped. Does
    /// not wait.
    ///
    /// The claim covers every path to the directory and survives renames. It uses no descriptor and writes
    /// nothing to disk. Use [`Namespace::lock`] to exclude other processes.
    ///
    /// # Errors
    /// Returns [`WouldBlock`](std::io::ErrorKind::WouldBlock) if the directory is already claimed.
    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError>;

    /// Sets the modification time of `path`, rounded to the file system's resolution.
    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError>;

    /// Returns the number of free bytes on the file system of `path`, or `None` if that is unknown. Only a hint.
    ///
    /// A store needs it to prepare for a full disk.
    fn available_space(&self, path: &Path) -> Option<u64>;

    /// Returns whether the first change of the file at `path`, even a rename, may copy all of it, as on overlayfs.
    ///
    /// This is a hint, with which a log removes a segment without renaming it first.
    fn copies_on_change(&self, path: &Path) -> bool;
}

/// Implements [`Namespace::start_sync`] with the blocking calls.
pub(crate) fn sync_now(names: &(impl Namespace + ?Sized), path: &Path, kind: Kind) -> Ticket {
    let synced = if kind == Kind::Dir { names.sync_dir(path) } else { names.sync_file(path) };
    Ticket::ready(Done::new(synced.map(|()| 0)))
}

impl<'n> dyn Namespace + 'n {
    /// Creates a directory and any missing parents, and makes the new directories durable.
    ///
    /// Otherwise, power loss can remove a new directory together with the synced files in it.
    ///
    /// # Errors
    /// On failure, some of the directories may have been created.
    pub fn create_dir_durably(&self, dir: &Path) -> Result<(), IoError> {
        let (mut above, mut there) = (Vec::new(), dir);
        while self.stat(there)?.is_none() {
            there = match there.parent() {
                Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
                Some(parent) => parent,
                None => break,
            };
            above.push(there);
        }
        self.create_dir_all(dir)?;
        above.into_iter().try_for_each(|dir| self.sync_dir(dir))
    }

    /// Makes the path to `dir` durable, including directories that another program created without a sync.
    ///
    /// # Errors
    /// Fails if a sync fails. Ancestors that are unreadable or on a read-only file system are skipped.
    #[doc(hidden)]
    pub fn sync_ancestors(&self, dir: &Path) -> Result<(), IoError> {
        use std::io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
        for parent in dir.ancestors().skip(1) {
            match self.sync_dir(if parent.as_os_str().is_empty() { Path::new(".") } else { parent }) {
                Err(e)
                    if matches!(
                        e.kind(),
                        InvalidInput | PermissionDenied | ReadOnlyFilesystem | Unsupported
                    ) => {}
                result => result?,
            }
        }
        Ok(())
    }
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The name, without the directory.
    pub name: OsString,
    /// The entry's type, after following symbolic links.
    pub kind: Kind,
    /// The file size in bytes. For other types, the value depends on the file system.
    pub len: u64,
}

impl Entry {
    /// Creates an entry. Intended for custom backends.
    pub fn new(name: impl Into<OsString>, kind: Kind, len: u64) -> Self {
        Self { name: name.into(), kind, len }
    }
}

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Dir,
    /// Any other type, such as a pipe, a device or a dangling symbolic link.
    Other,
}

/// The metadata returned by [`Namespace::stat`].
#[derive(Debug, Clone, Copy, Eq)]
#[non_exhaustive]
pub struct Stat {
    /// The entry's type.
    pub kind: Kind,
    /// The file size in bytes. For other types, the value depends on the file system.
    pub len: u64,
    /// The last modification time. Writes through a memory map may update it late or not at all.
    pub modified: SystemTime,
    /// The time of the last change of the contents or the metadata, if the engine knows it. Unlike `modified`, it cannot be set,
    /// so a copy has the time at which it was made. Comparisons ignore it.
    pub changed: Option<SystemTime>,
    /// The time at which the file was created, if the engine knows it. It cannot be set either, and comparisons ignore it.
    pub created: Option<SystemTime>,
    /// The disk space that the file takes in bytes, including preallocated space, if the engine knows it.
    /// Comparisons ignore it, because it can change without a write.
    pub allocated: Option<u64>,
    /// A number that a file or directory keeps across a reboot, and that a copy does not have, if the engine knows one.
    /// Comparisons ignore it.
    pub identity: Option<u64>,
    /// A number that differs once another file has taken the path, if the engine knows one. An engine that sets it for a
    /// directory also updates `modified` whenever an entry is added or removed. Comparisons ignore it.
    pub version: Option<u64>,
    /// A number that never repeats, and differs after each change of a file's contents or a directory's entries, if the engine
    /// knows one. Unlike a time, it distinguishes changes within one tick of the clock. Writes through a memory map need not
    /// update it. Comparisons ignore it.
    pub revision: Option<u64>,
    pub(crate) inode: Option<u64>,
}

impl PartialEq for Stat {
    fn eq(&self, other: &Stat) -> bool {
        (self.kind, self.len, self.modified) == (other.kind, other.len, other.modified)
    }
}

impl Stat {
    /// Creates a metadata value. Intended for custom backends.
    pub fn new(kind: Kind, len: u64, modified: SystemTime) -> Self {
        Self {
            kind,
            len,
            modified,
            changed: None,
            created: None,
            allocated: None,
            identity: None,
            version: None,
            revision: None,
            inode: None,
        }
    }
}

/// Combines numbers into one for a [`Stat`]. Stores keep the result in a file, so it must never change.
pub(crate) fn combine(numbers: impl IntoIterator<Item = u64>) -> u64 {
    numbers
        .into_iter()
        .fold(0, |sum, number| (sum.rotate_left(29) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// An open file with positional reads and writes. Wrap it in an [`Appender`](crate::Appender) to append and
/// track durability.
#[allow(clippy::len_without_is_empty, reason = "`len` is a fallible file system query")]
pub trait RawFile: Debug + Send + Sync {
    /// Returns the path that the file was opened with, even after a rename.
    fn path(&self) -> PathBuf;

    /// Returns the alignment that writes require, except those allowed by
    /// [`AppendPlan::unaligned`](crate::custom::AppendPlan::unaligned). It never changes for a handle.
    ///
    /// The default requires none.
    fn align(&self) -> Align {
        Align::NONE
    }

    /// Returns the file's optional capabilities. They never change for a handle.
    ///
    /// The default has none, except the descriptor if there is one.
    fn caps(&self) -> FileCaps {
        FileCaps { descriptor: self.as_fd().is_some(), ..FileCaps::NONE }
    }

    /// Starts an operation and returns a ticket for its result.
    ///
    /// Blocking engines run it on the calling thread and return a ready ticket. Pending operations may
    /// complete in any order.
    fn submit(&self, op: Op) -> Ticket;

    /// Submits an [`Op::Write`] and waits for it. Blocking engines can override this to skip the ticket.
    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        self.submit(Op::Write { at, data, through }).wait()
    }

    /// Starts an operation as one of several that the caller waits for later, for example with [`wait_all`](crate::wait_all).
    ///
    /// Unlike [`submit`](Self::submit), it does not wait for the device if the engine can avoid that. `std` runs syncs and
    /// direct writes on threads. `uring` passes them to its ring. An engine may also collect operations until a ticket is
    /// waited for or polled, so one whose ticket is dropped may start late, or never. Background work next to a durable writer
    /// writes on the calling thread.
    ///
    /// The default calls `submit`, for a sync on a background thread.
    fn start(self: Arc<Self>, op: Op) -> Ticket
    where
        Self: 'static,
    {
        match op {
            Op::Flush { .. } => Ticket::spawn(self.caps().disk, move || self.submit(op).wait()),
            op => self.submit(op),
        }
    }

    /// Starts a read of `len` bytes at position `at`, or of fewer if the file ends. Does not wait for the device.
    ///
    /// [`Done::into_bytes`] returns the bytes. If they are cached, the ticket is ready. Otherwise the read is started like an
    /// operation of [`start`](Self::start). It owns its buffer, so the ticket can be dropped at any time. With direct I/O,
    /// a read bypasses the cache if it has whole [blocks](Self::align), or if most of it is not cached. A read of
    /// more than 1 GiB fails.
    ///
    /// The default calls [`read_at`](Self::read_at) on a background thread.
    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket
    where
        Self: 'static,
    {
        Ticket::spawn_as(JobKind::Read, self.caps().disk, move || read_now(&*self, at, len))
    }

    /// Reads at position `at` until `into` is full or the file ends, and returns the number of bytes read.
    ///
    /// Holes read as zeros. Bytes that are being written concurrently may be old or new.
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError>;

    /// Returns the file length reported by the file system, which can include preallocated space.
    fn len(&self) -> Result<u64, IoError>;

    /// Memory-maps the first `len` bytes for word-sized loads and, if `access` allows, stores.
    ///
    /// The map is coherent with reads and writes of the file. It stays usable after the handle is dropped or
    /// the file is removed. Truncation detaches the removed part: loads from it are unspecified and stores to
    /// it are lost. Map the file again after it grows. Truncating it without this crate, or from another process,
    /// makes accesses to the removed part raise `SIGBUS`.
    ///
    /// Only a file with [`FileCaps::mapped_indexes`] needs this method, and the default fails with
    /// [`Unsupported`](std::io::ErrorKind::Unsupported). An engine in another crate returns [`MappedRegion::custom`].
    ///
    /// # Errors
    /// Returns [`Verdict::Misuse`](crate::Verdict::Misuse) if `len` exceeds the file length, or for a
    /// writable map while a [`RawFile::map_view`] view is alive.
    fn map(&self, _len: usize, _access: MapAccess) -> Result<MappedRegion, IoError> {
        Err(no_maps(self))
    }

    /// Returns an immutable view of `range`, without copying if the engine supports that. The default and the
    /// `memory` engine copy.
    ///
    /// Use it for sealed files. While the view is alive, the engine refuses to overwrite, truncate or
    /// writably map its bytes. A direct I/O append can still complete the partial last block.
    ///
    /// # Errors
    /// Returns [`Verdict::Misuse`](crate::Verdict::Misuse) if the range extends past the end of the file or
    /// overlaps a writable map.
    ///
    /// # Safety
    /// Until the view and all its clones and slices are dropped, nothing may overwrite or truncate `range` except
    /// through this crate in this process. That rules out `std::fs`, [`RawFile::as_fd`] and other processes.
    /// [`Namespace::lock`] does not ensure this, because locks are advisory.
    ///
    /// Overwriting the bytes is undefined behavior. Reading them after a truncation or a disk error raises `SIGBUS`.
    #[allow(unsafe_code, reason = "states the contract of a memory map")]
    unsafe fn map_view(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        copy_range(self, range)
    }

    /// Returns the file descriptor, if there is one, for `sendfile` and to identify the file.
    ///
    /// Do not write or truncate through it: that bypasses this crate's safety checks. A backend that changes the bytes must return
    /// `None`.
    fn as_fd(&self) -> Option<BorrowedFd<'_>>;

    /// Returns `false` if a read of `range` would not come from a cache that can differ from the device.
    ///
    /// The default, `true`, is always safe. It makes recovery write unsynced data again instead of checking it.
    fn may_be_cached(&self, _range: Range<u64>) -> bool {
        true
    }

    /// Notifies a simulated disk that a wrapper made a sync of this file fail.
    #[doc(hidden)]
    fn sync_failed(&self) {}

    /// Splits a file of [`Relief::wrap`] into its parts. Any other file keeps the default.
    #[doc(hidden)]
    fn without_relief(&self) -> Option<(Arc<dyn RawFile>, Relief)> {
        None
    }
}

/// Returns the error of [`RawFile::map`] for a file that has no maps.
pub(crate) fn no_maps(file: &(impl RawFile + ?Sized)) -> IoError {
    let why = "the backend cannot map files; implement `RawFile::map`, or clear `FileCaps::mapped_indexes`";
    IoError::because("map", file.path(), std::io::ErrorKind::Unsupported, why)
}

/// Implements [`RawFile::map_view`] with a copy.
pub(crate) fn copy_range(file: &(impl RawFile + ?Sized), range: Range<u64>) -> Result<Bytes, IoError> {
    let len = file.len()?;
    let size = range.end.checked_sub(range.start).filter(|_| range.end <= len);
    if let Some(size) = size.and_then(|size| usize::try_from(size).ok()) {
        let mut bytes = vec![0; size];
        if file.read_at(&mut bytes, range.start)? == size {
            return Ok(bytes.into());
        }
    }

    let why = format!("the range {range:?} is not within the file's {len} bytes");
    Err(IoError::because("map", file.path(), std::io::ErrorKind::InvalidInput, why))
}

/// Reads up to `len` bytes at `at` into a new buffer, on this thread.
pub(crate) fn read_now(file: &(impl RawFile + ?Sized), at: u64, len: usize) -> Done {
    if let Err(error) = check_read(file, at, len) {
        return Done::new(Err(error));
    }

    let mut buffer = shared_buffer(len);
    let count = file.read_at(&mut buffer, at);
    Done::read(count.map(|count| Bytes::from_owner(buffer).slice(..count)))
}

/// Rejects a read whose buffer would be too large, or whose range no file can have.
pub(crate) fn check_read(file: &(impl RawFile + ?Sized), at: u64, len: usize) -> Result<(), IoError> {
    let why = if len > READ_MAX {
        "a read must not exceed 1 GiB"
    } else if at.checked_add(len as u64).is_none_or(|end| i64::try_from(end).is_err()) {
        "the range exceeds the maximum file length of 2^63 - 1 bytes"
    } else {
        return Ok(());
    };
    Err(IoError::because("read", file.path(), std::io::ErrorKind::InvalidInput, why)
        .with_range(at, len as u64))
}

/// The optional capabilities of a file. A custom backend starts from [`FileCaps::NONE`]:
///
/// ```
/// # use kseg_io_backends::FileCaps;
/// # use kseg_io_backends::custom::AppendPlan;
/// let mut caps = FileCaps::NONE;
/// caps.parallel_append = true;
/// caps.plan.depth = 4;
/// # assert_eq!(caps.plan.chunk, AppendPlan::PLAIN.chunk);
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct FileCaps {
    /// Whether a [`Through::Data`](crate::Through::Data) write takes one call instead of a write and a sync.
    pub write_through: bool,
    /// Whether [`RawFile::as_fd`] returns a descriptor.
    pub descriptor: bool,
    /// Whether several writes past the end of the file can be in flight at once.
    pub parallel_append: bool,
    /// The settings for this file's appender.
    pub plan: AppendPlan,
    /// Whether an index in this file is accessed through [`RawFile::map`], as in Kafka, instead of reads and writes.
    pub mapped_indexes: bool,
    /// The built-in backend whose limits on memory the appender shares. It is here because every wrapper forwards it.
    pub(crate) backend: Option<BackendId>,
    /// The disk whose threads do the file's background work.
    pub(crate) disk: DiskId,
    /// The identity of an open file of the memory engine.
    pub(crate) address: Incidental<usize>,
    /// The device and inode number of the descriptor, if they are known without a system call.
    pub(crate) inode: Option<(u64, u64)>,
    /// The length and the modification time that the descriptor had at its open.
    pub(crate) opened: Incidental<(u64, SystemTime)>,
}

/// A fact about one open file. It is no capability, so comparisons ignore it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Incidental<T>(pub(crate) Option<T>);

impl<T> Default for Incidental<T> {
    fn default() -> Self {
        Incidental(None)
    }
}

impl<T> PartialEq for Incidental<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Incidental<T> {}

impl<T> std::hash::Hash for Incidental<T> {
    fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
}

/// The identity of one backend in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BackendId(u64);

impl BackendId {
    pub(crate) fn new() -> BackendId {
        /// Relaxed, because it publishes no other data.
        static NEXT: real::AtomicU64 = real::AtomicU64::new(0);
        BackendId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl DiskId {
    /// Returns the disk of `file`.
    pub fn of_file(file: &dyn RawFile) -> DiskId {
        file.caps().disk
    }
}

impl FileCaps {
    /// No optional capabilities.
    pub const NONE: FileCaps = FileCaps {
        inode: None,
        write_through: false,
        descriptor: false,
        parallel_append: false,
        plan: AppendPlan::PLAIN,
        mapped_indexes: false,
        backend: None,
        disk: DiskId::UNKNOWN,
        address: Incidental(None),
        opened: Incidental(None),
    };
}

/// Writes all of `data` at position `at`, resuming after short writes. Returns the number of write calls.
///
/// # Errors
/// Returns the first write error, after which any part of the range may have been written. A call that writes
/// no bytes fails with [`WriteZero`](std::io::ErrorKind::WriteZero).
pub fn write_all(file: &dyn RawFile, at: u64, data: Gather) -> Result<u32, IoError> {
    write_through(file, at, data, Through::No, &Relief::NONE)
}

/// Like [`write_all`], with the given durability for each call, and a `relief` for a full disk.
#[inline]
pub(crate) fn write_through(
    file: &dyn RawFile,
    at: u64,
    data: Gather,
    through: Through,
    relief: &Relief,
) -> Result<u32, IoError> {
    let mut at = at;
    let mut data = data;
    let mut left = data.len();
    let mut calls = 0;
    while left > 0 {
        calls += 1;
        let mut done = file.write(at, data, through);
        if done.result.is_err() {
            done = relief.rewrite(done, |data| file.write(at, data, through));
        }
        let written = done.result?;
        if written == left {
            break;
        }
        let wrong = |what: String| {
            IoError::because("write", file.path(), std::io::ErrorKind::WriteZero, what).with_range(at, left)
        };
        if written == 0 || written > left {
            return Err(wrong(format!("the write reported {written} bytes written, expected {left}")));
        }
        data = done
            .data
            .ok_or_else(|| wrong("the backend did not return the buffers after a short write".to_owned()))?;
        data.advance(written);
        at += written;
        left -= written;
    }
    Ok(calls)
}
