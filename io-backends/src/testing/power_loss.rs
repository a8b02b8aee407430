//! An in-memory file system that simulates power loss.
//!
//! The `memory` engine holds the current files. A separate model holds the durable state and the ordered list
//! of unsynced writes, length changes and directory changes. [`PowerLoss::after`] builds one possible
//! post-crash state from that model.
//!
//! Invariant: the durable state with all pending changes applied equals the current files. Stores through
//! memory maps and the writes of a failed sync are exempt.

mod deferred;
mod disk;
mod write_queue;

use std::fmt;
use std::io;
use std::num::NonZeroU32;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use rustix::io::Errno;

use crate::align::Align;
use crate::append_plan::AppendPlan;
use crate::backend::{
    Backend, BackendId, Entry, FileCaps, Kind, Namespace, OpenHow, RawFile, Stat, read_now, sync_now,
};
use crate::engine::memory::MemoryBackend;
use crate::engine::std_namespace::dir_and_temp_path;
use crate::error::{IoError, Verdict};
use crate::op::{Advice, Done, Op, Reserve, Through};
use crate::os::lock::Held;
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::spec::{BackendSpec, Cache, Engine};
use crate::sync::DiskMutex as Mutex;
use crate::testing::power_loss::deferred::deferred;
use crate::testing::power_loss::disk::{Disk, Id, SECTOR, Sectors};
use crate::testing::power_loss::write_queue::WriteQueue;
use crate::ticket::Ticket;
use crate::wrapper::request::Call;

/// An in-memory backend that simulates power loss, for crash-consistency tests.
///
/// Any unsynced change may be lost:
/// - Each 512-byte sector and each length change is lost independently, with no ordering between files.
/// - Changes to one directory persist in order, so the most recent are lost first.
/// - If a directory entry is lost, so is the file or subtree that it names.
/// - A file that was ever mapped for writing may contain arbitrary data in any sector.
///
/// An operation of [`RawFile::start`] runs only when its ticket is waited for or polled. [`imitating`](Self::imitating) adds
/// the aligned and concurrent writes of other backends.
///
/// As on Linux, the writes covered by a [failed sync](Self::fail_sync) stay readable, but no later sync saves them.
/// This includes a sync that fails in a [`Faulty`](crate::Faulty) wrapper.
///
/// ```
/// use std::path::{Path, PathBuf};
///
/// use kseg_io_backends::{Backend, Loss, OpenHow, PowerLoss, appender};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let disk = PowerLoss::new();
/// let log = appender(disk.open(Path::new("0.log"), OpenHow::Create)?, 0)?;
/// log.append(bytes::Bytes::from_static(b"kept").into())?;
/// log.flush()?;
/// disk.names().sync_dir(Path::new("/"))?;
/// log.append(bytes::Bytes::from_static(b"lost").into())?;
///
/// disk.cut_at(disk.calls());
/// assert!(log.flush().is_err());
/// let found = disk.after(Loss::Everything);
/// assert_eq!(found.names().read(Path::new("0.log"), 100)?.as_deref(), Some(&b"kept"[..]));
/// # Ok(())
/// # }
/// ```
///
/// Source: `fsync(2)` and `rename(2)`. Directory changes are ordered as in a journaling file system.
pub struct PowerLoss {
    inner: MemoryBackend,
    shape: Shape,
    state: Arc<Mutex<State>>,
}

/// The way in which the files are written.
#[derive(Clone, Copy)]
struct Shape {
    plan: AppendPlan,
    align: Align,
    /// Whether [`RawFile::submit`] returns before a write completes.
    is_asynchronous: bool,
    mapped_indexes: bool,
    backend: Option<BackendId>,
    /// The seed for the order of completions.
    seed: u64,
}

/// The unsynced changes that a simulated power loss discards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// All unsynced changes survive.
    Nothing,
    /// All unsynced changes are lost.
    Everything,
    /// Unsynced creations, renames and deletions are lost. File contents and lengths survive.
    Names,
    /// Unsynced file contents are lost, so appended data reads as zeros. Directory changes and file lengths
    /// survive.
    Bytes,
    /// A pseudorandom subset of the unsynced changes is lost, determined by the given seed.
    Random(u64),
}

struct State {
    disk: Disk,
    calls: u64,
    cut_at: u64,
    fill_at: u64,
    capacity: Option<u64>,
    inode_limit: Option<u64>,
    /// The free bytes without which no file or directory is created.
    creation_space: u64,
    /// The number of file syncs that succeed before one fails.
    syncs_before_failure: Option<u64>,
    /// The files whose sync failed because the power was off.
    interrupted: Vec<Id>,
}

impl State {
    fn free_space(&self) -> Option<u64> {
        self.capacity.map(|capacity| capacity.saturating_sub(self.disk.used_space()))
    }

    fn has_space_for(&mut self, id: Id, op: &Op) -> bool {
        let needed = self.disk.file_mut(id).needed_space(op);
        needed == 0 || (self.calls <= self.fill_at && self.free_space().is_none_or(|free| needed <= free))
    }

    /// Fails if `path` is missing, and the disk has no room to create it.
    fn check_creation(&self, op: &'static str, path: &Path) -> Result<(), IoError> {
        let lacks_inode = self.inode_limit.is_some_and(|limit| self.disk.used_inodes() >= limit);
        let lacks_blocks =
            self.creation_space > 0 && self.free_space().is_some_and(|free| free < self.creation_space);

        if (lacks_inode || lacks_blocks) && self.disk.find(path).is_none() {
            return Err(IoError::new(op, path, Errno::NOSPC.into()));
        }
        Ok(())
    }

    fn sync(&mut self, id: Id, metadata: bool, path: &Path) -> Result<(), IoError> {
        let fails = self.syncs_before_failure == Some(0);
        self.syncs_before_failure = self.syncs_before_failure.and_then(|left| left.checked_sub(1));
        if fails {
            self.disk.fail_flush(id);
            return Err(IoError::new("sync", path, Errno::IO.into()).with_verdict(Verdict::Damaged));
        }
        self.disk.flush(id, metadata);
        Ok(())
    }

    fn check(&self, op: &'static str, path: &Path) -> Result<(), IoError> {
        if self.calls >= self.cut_at {
            return Err(IoError::new(op, path, io::Error::other("simulated power loss: the power is off")));
        }
        Ok(())
    }
}

impl PowerLoss {
    /// Creates an empty file system with no power loss scheduled.
    pub fn new() -> Self {
        Self::with_plan(AppendPlan::PLAIN)
    }

    /// Creates an empty file system whose appenders follow `plan`, also [`after`](Self::after) a power loss.
    #[doc(hidden)]
    pub fn with_plan(plan: AppendPlan) -> Self {
        Self::with_shape(Shape {
            plan,
            align: Align::NONE,
            is_asynchronous: false,
            mapped_indexes: false,
            backend: None,
            seed: 0,
        })
    }

    /// Creates an empty file system that is written like the backend `spec`, also [`after`](Self::after) a power loss.
    ///
    /// Appenders follow the backend's plan, with blocks of 512 bytes for direct I/O. The writes that the backend would have
    /// in flight complete late, in an order that `seed` determines. Until then, no read, sync or power loss sees them.
    /// The backend need not be available. `auto` and `memory` count as `std`.
    ///
    /// ```
    /// let disk = kseg_io_backends::PowerLoss::imitating("uring+direct".parse()?, 7);
    /// # Ok::<(), kseg_io_backends::SpecError>(())
    /// ```
    pub fn imitating(spec: BackendSpec, seed: u64) -> Self {
        let sector = NonZeroU32::new(SECTOR as u32).expect("a sector is not empty");
        let align =
            if spec.cache == Cache::Direct { Align::new(sector, sector, sector) } else { Align::NONE };
        let is_asynchronous = spec.engine == Engine::Uring;
        let modes = spec.modes();
        Self::with_shape(Shape {
            plan: modes.plan,
            align,
            is_asynchronous,
            mapped_indexes: modes.mapped_indexes,
            backend: modes.backend,
            seed,
        })
    }

    fn with_shape(shape: Shape) -> Self {
        let state = State {
            disk: Disk::new(),
            calls: 0,
            cut_at: u64::MAX,
            fill_at: u64::MAX,
            capacity: None,
            inode_limit: None,
            creation_space: 0,
            syncs_before_failure: None,
            interrupted: Vec::new(),
        };
        Self { inner: MemoryBackend::new(), shape, state: Arc::new(Mutex::new(state)) }
    }

    /// Schedules a power loss for when [`calls`](Self::calls) reaches the given total. All later calls fail.
    ///
    /// Raising the total afterwards restores the device with its page cache intact. The syncs that failed meanwhile
    /// then count as [failed syncs](Self::fail_sync).
    pub fn cut_at(&self, calls: u64) {
        let state = &mut *self.state.lock();
        state.cut_at = calls;
        if state.calls < calls {
            state.interrupted.drain(..).for_each(|id| state.disk.fail_flush(id));
        }
    }

    /// Makes the disk full once [`calls`](Self::calls) reaches the given total, until the total is raised.
    ///
    /// A write or preallocation then fails with `ENOSPC` if it extends the file's range of allocated sectors. Setting the length
    /// releases the sectors after it, and another process takes them. Directory changes need no space.
    ///
    /// With [`Faulty::set_space`](crate::Faulty::set_space), writes to preallocated space fail too, as on a copy-on-write
    /// file system.
    pub fn fill_at(&self, calls: u64) {
        self.state.lock().fill_at = calls;
    }

    /// Limits the [used space](Self::used_space) to `bytes`, or removes the limit.
    ///
    /// A write or preallocation that does not fit fails with `ENOSPC`. Unlike with [`fill_at`](Self::fill_at), released space can
    /// be used again, and [`Namespace::available_space`] returns the rest. The copy from [`after`](Self::after) has no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// Limits the [used inodes](Self::used_inodes) to `count`, or removes the limit.
    ///
    /// At the limit, creating a file or a directory fails with `ENOSPC`. The copy from [`after`](Self::after) has no limit.
    pub fn set_inode_limit(&self, count: Option<u64>) {
        self.state.lock().inode_limit = count;
    }

    /// Makes the creation of a file or a directory fail with `ENOSPC` unless `bytes` of the [capacity](Self::set_capacity) are free.
    ///
    /// XFS needs about 190 KiB, because it reserves the worst case. It renames, shortens and removes files without free blocks.
    /// The default is 0, also in the copy from [`after`](Self::after).
    ///
    /// Source: Linux `xfs_create` and `xfs_rename`.
    #[doc(hidden)]
    pub fn set_creation_space(&self, bytes: u64) {
        self.state.lock().creation_space = bytes;
    }

    /// Returns the number of files and directories that have a name, including the root.
    pub fn used_inodes(&self) -> u64 {
        self.state.lock().disk.used_inodes()
    }

    /// Returns the size in bytes of the written and preallocated sectors of all files that have a name.
    pub fn used_space(&self) -> u64 {
        self.state.lock().disk.used_space()
    }

    /// Returns the part of the [used space](Self::used_space) that a file or a directory takes, or 0 if it does not exist.
    pub fn used_space_of(&self, path: &Path) -> u64 {
        let disk = &self.state.lock().disk;
        disk.find(path).map_or(0, |id| disk.space_of(id))
    }

    /// Makes the `nth` file sync from now fail with `EIO`, counting from 1. 0 cancels a scheduled failure.
    ///
    /// The file's unsynced writes are then never saved, unless they are written again. Reads return them until
    /// [`Advice::DontNeed`] evicts them. As on ext4, reading an evicted sector that extended the file then fails.
    pub fn fail_sync(&self, nth: u64) {
        self.state.lock().syncs_before_failure = nth.checked_sub(1);
    }

    /// Returns whether the failure scheduled by [`fail_sync`](Self::fail_sync) is still to come.
    #[doc(hidden)]
    pub fn will_fail_sync(&self) -> bool {
        self.state.lock().syncs_before_failure.is_some()
    }

    /// Returns the number of modifying calls so far, including syncs.
    pub fn calls(&self) -> u64 {
        self.state.lock().calls
    }

    /// Returns whether the scheduled power loss has occurred.
    pub fn is_off(&self) -> bool {
        let state = self.state.lock();
        state.calls >= state.cut_at
    }

    /// Returns a copy of the file system as it would be after losing power now and restarting.
    ///
    /// `loss` selects the unsynced changes to discard. Everything in the copy is durable, and `self` is
    /// unchanged.
    pub fn after(&self, loss: Loss) -> PowerLoss {
        self.restart(loss, Sectors::All)
    }

    /// Works like [`after`](Self::after), but keeps the sectors of mapped files that have not changed since their sync.
    ///
    /// A real disk does so too. Use this to check that a synced index is correct, and not only that a wrong one is harmless.
    #[doc(hidden)]
    pub fn after_keeping_synced_maps(&self, loss: Loss) -> PowerLoss {
        self.restart(loss, Sectors::Changed)
    }

    fn restart(&self, loss: Loss, scrambled: Sectors) -> PowerLoss {
        let found = PowerLoss::with_shape(Shape {
            backend: self.shape.backend.map(|_| BackendId::new()),
            ..self.shape
        });
        let state = self.state.lock();
        let mut paths = Vec::new();
        for (path, node) in state.disk.after(loss, scrambled) {
            paths.push(path.clone());
            let made = match node {
                None => found.inner.names().create_dir_all(&path),
                Some(contents) => found.inner.names().write(&path, &contents, true).and_then(|()| {
                    let file = found.inner.open(&path, OpenHow::Write)?;
                    found.state.lock().disk.add_file(&path, file, contents);
                    Ok(())
                }),
            };
            made.expect("recreating an in-memory entry cannot fail");
            if found.state.lock().disk.find(&path).is_none() {
                found.state.lock().disk.make_dir(&path);
            }
        }

        // With new times, the files would look like a copy.
        for path in paths {
            found.inner.copy_times(&self.inner, &path);
        }
        found.state.lock().disk.settle();
        found
    }

    /// Counts and runs a modifying call, or fails if the power is off.
    fn step<T>(
        &self,
        op: &'static str,
        path: &Path,
        change: impl FnOnce(&mut Disk) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let mut state = self.state.lock();
        state.check(op, path)?;
        state.calls += 1;
        change(&mut state.disk)
    }

    /// Works like [`step`](Self::step) for a call that creates `path` if it is missing.
    fn create<T>(
        &self,
        op: &'static str,
        path: &Path,
        change: impl FnOnce(&mut Disk) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let mut state = self.state.lock();
        state.check(op, path)?;
        state.calls += 1;
        state.check_creation(op, path)?;
        change(&mut state.disk)
    }

    fn look<T>(&self, op: &'static str, path: &Path, look: impl FnOnce() -> T) -> Result<T, IoError> {
        self.state.lock().check(op, path)?;
        Ok(look())
    }
}

impl Default for PowerLoss {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for PowerLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("PowerLoss")
            .field("calls", &state.calls)
            .field("cut_at", &state.cut_at)
            .finish_non_exhaustive()
    }
}

impl Backend for PowerLoss {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let known = self.state.lock().disk.find(path).is_some();
        let open = || self.inner.open(path, how);
        let (file, id) = if known || matches!(how, OpenHow::Read | OpenHow::Write) {
            let file = self.look("open", path, open)??;
            let id = self.state.lock().disk.find(path);
            (file, id)
        } else {
            self.create("open", path, |disk| {
                let file = open()?;
                let id = disk.make_file(path, file.clone());
                Ok((file, id))
            })?
        };
        let id = id.ok_or_else(|| IoError::new("open", path, io::ErrorKind::NotFound.into()))?;

        let shape = self.shape;
        let has_concurrent_writes = shape.is_asynchronous || !shape.align.is_none();
        let queue = has_concurrent_writes.then(|| WriteQueue::new(shape.seed));
        Ok(Arc::new(PowerFile { inner: file, id, shape, queue, state: self.state.clone() }))
    }

    fn check_dir(&self, _dir: &Path) -> Result<(), IoError> {
        Ok(())
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for PowerLoss {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.create("make directory", dir, |disk| {
            self.inner.names().create_dir_all(dir)?;
            disk.make_dir(dir);
            Ok(())
        })
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.list(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.look("list", dir, || self.inner.names().list(dir))?
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.look("stat", path, || self.inner.names().stat(path))?
    }

    fn real_path(&self, _path: &Path) -> Result<Option<PathBuf>, IoError> {
        Ok(None)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.step("rename", from, |disk| {
            self.inner.names().rename(from, to)?;
            disk.rename(from, to);
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.step("remove", path, |disk| {
            let was_there = self.inner.names().remove(path)?;
            disk.unlink(path);
            Ok(was_there)
        })
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.step("remove directory", dir, |disk| {
            self.inner.names().remove_dir_all(dir)?;
            disk.unlink_all(dir);
            Ok(())
        })
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.step("sync directory", dir, |disk| {
            self.inner.names().sync_dir(dir)?;
            disk.sync_dir(dir);
            Ok(())
        })
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        sync_now(self, path, kind)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        let id =
            self.step("sync", path, |disk| self.inner.names().sync_file(path).map(|()| disk.find(path)))?;
        id.map_or(Ok(()), |id| self.state.lock().sync(id, true, path))
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        self.look("read", path, || self.inner.names().read(path, limit))?
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let file = self.open(path, OpenHow::Create)?;
        let data = Bytes::copy_from_slice(contents);
        // As in the `std` engine, the old contents stay until they are overwritten.
        file.submit(Op::SetLen { len: file.len()?.min(contents.len() as u64) }).wait().result?;
        file.submit(Op::Write { at: 0, data: data.into(), through: Through::No }).wait().result?;
        if sync {
            file.submit(Op::Flush { metadata: true }).wait().result?;
        }
        Ok(())
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let (dir, temporary) = dir_and_temp_path(path)?;
        self.write(&temporary, contents, true)?;
        self.rename(&temporary, path)?;
        self.sync_dir(&dir)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.open(path, OpenHow::Create)?;
        self.look("lock", path, || self.inner.names().lock(path))?
    }

    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.look("lock", dir, || self.inner.names().lock_dir(dir))?
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.open(&dir.with_file_name(parent_lock), OpenHow::Create)?;
        self.look("lock", dir, || self.inner.names().lock_subdir(dir, parent_lock))?
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.inner.names().is_locked(path)
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        let free = self.state.lock().free_space();
        free.or_else(|| self.inner.names().available_space(path))
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.inner.names().copies_on_change(path)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.look("claim", dir, || self.inner.names().claim(dir))?
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.look("set time", path, || self.inner.names().set_modified(path, to))?
    }
}

#[derive(Clone)]
struct PowerFile {
    inner: Arc<dyn RawFile>,
    id: Id,
    shape: Shape,
    queue: Option<Arc<WriteQueue>>,
    state: Arc<Mutex<State>>,
}

impl PowerFile {
    fn enqueue(&self, write: Op) -> Ticket {
        // A copy with the queue would keep it alive.
        let mut file = self.clone();
        let queue = file.queue.take().expect("the file has concurrent writes");
        queue.push(move || file.run(write))
    }

    fn run(&self, op: Op) -> Done {
        let mut state = self.state.lock();
        if let Err(error) = state.check(Call::of(&op).name(), &self.inner.path()) {
            if matches!(op, Op::Flush { .. }) {
                state.interrupted.push(self.id);
            }
            return failed(op, error);
        }
        if !matches!(op, Op::Advise { .. }) {
            state.calls += 1;
        }
        if let Op::Flush { metadata } = op {
            return Done::new(state.sync(self.id, metadata, &self.inner.path()).map(|()| 0));
        }
        if !state.has_space_for(self.id, &op) {
            let error = IoError::new(Call::of(&op).name(), self.inner.path(), Errno::NOSPC.into());
            return failed(op, error);
        }
        let asked = op.clone();
        let mut done = self.inner.submit(op).wait();
        if let Ok(result) = &mut done.result {
            let file = state.disk.file_mut(self.id);
            file.allocate(&asked);
            match asked {
                Op::Write { at, data, through } => {
                    let mut bytes = data.parts().concat();
                    bytes.truncate(usize::try_from(*result).unwrap_or(usize::MAX));
                    file.write(at, bytes, through == Through::Data);
                }
                Op::SetLen { len } => file.set_len(len),
                Op::Reserve { range, how } => match how {
                    _ if range.is_empty() => {}
                    Reserve::Blocks => {}
                    Reserve::BlocksAndLen => file.grow(range.end),
                    Reserve::Zeroed => {
                        let size = usize::try_from(range.end - range.start).unwrap_or(0);
                        file.write(range.start, vec![0; size], false);
                    }
                },
                Op::Advise { range, how: Advice::DontNeed } => file.evict(&range),
                Op::Advise { .. } | Op::Flush { .. } => {}
            }
        }
        done
    }
}

fn failed(op: Op, error: IoError) -> Done {
    match op {
        Op::Write { data, .. } => Done::written(Err(error), data),
        _ => Done::new(Err(error)),
    }
}

impl fmt::Debug for PowerFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PowerFile").field(&self.inner).finish()
    }
}

impl RawFile for PowerFile {
    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.shape.align
    }

    fn caps(&self) -> FileCaps {
        FileCaps {
            plan: self.shape.plan,
            parallel_append: self.shape.is_asynchronous,
            mapped_indexes: self.shape.mapped_indexes,
            backend: self.shape.backend,
            ..self.inner.caps()
        }
    }

    fn submit(&self, op: Op) -> Ticket {
        match op {
            Op::Write { .. } if self.shape.is_asynchronous => self.enqueue(op),
            op => Ticket::ready(self.run(op)),
        }
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        match op {
            Op::Write { .. } if self.queue.is_some() => self.enqueue(op),
            op => deferred(move || self.run(op)),
        }
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Ticket::ready(read_now(&*self, at, len))
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        {
            let mut state = self.state.lock();
            state.check("read", &self.inner.path())?;
            if state.disk.file_mut(self.id).has_unreadable(&(at..at.saturating_add(into.len() as u64))) {
                return Err(IoError::new("read", self.inner.path(), Errno::IO.into()));
            }
        }
        self.inner.read_at(into, at)
    }

    fn len(&self) -> Result<u64, IoError> {
        self.state.lock().check("length", &self.inner.path())?;
        self.inner.len()
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        let mut state = self.state.lock();
        state.check("map", &self.inner.path())?;
        let region = self.inner.map(len, access)?;
        if access == MapAccess::Write {
            state.disk.file_mut(self.id).map();
        }
        Ok(region)
    }

    #[allow(unsafe_code, reason = "forwards the call")]
    unsafe fn map_view(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        self.state.lock().check("map", &self.inner.path())?;
        // SAFETY: the caller meets the same contract for the same file.
        unsafe { self.inner.map_view(range) }
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.state.lock().disk.file_mut(self.id).has_unwritten(&range)
    }

    fn sync_failed(&self) {
        self.state.lock().disk.fail_flush(self.id);
    }
}
