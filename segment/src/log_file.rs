//! A segment's `.log` file, which is opened on first use and publishes its size to readers.

use std::ops::Range;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::custom::Space;
use kseg_io_backends::internal::appender_at_open;
use kseg_io_backends::internal::{DiskId, FileIdentity, JobClass};
use kseg_io_backends::{
    Appender, Backend, IoError, Op, OpenHow, RawFile, Reserve, Verdict, appender, spawn_blocking,
};

use crate::config::MAX_SEGMENT_SIZE;
use crate::error::{Error, Result};
use crate::eviction::{ACTIVE_DIRECT_FILES, ACTIVE_FILES, Evict, FILES, Usage, is_limited, relieve};
use crate::scan::ReadAt;
use crate::sync::{AtomicBool, AtomicU64, Ordering, RwLock};

#[derive(Debug)]
pub(crate) struct LogFile {
    backend: Arc<dyn Backend>,
    /// The size of all completed appends. Stored with Release once they are readable, and loaded with
    /// Acquire.
    size: AtomicU64,
    /// The size of the file when the segment was opened.
    initial_size: u64,
    /// Whether the file was accessed since [`forget_use`](Self::forget_use). Readers have their own handles,
    /// so this is only a hint and Relaxed.
    used: AtomicBool,
    usage: Usage,
    state: RwLock<State>,
}

#[derive(Debug)]
struct State {
    path: PathBuf,
    open: Option<Arc<dyn Appender>>,
    /// The identity of the file that was opened last.
    identity: Option<FileIdentity>,
    closed: bool,
    role: Role,
    /// Whether the file can be evicted before it is sealed.
    lean: bool,
    /// Whether the segment is the last of its log.
    last: bool,
    /// Whether an eviction has synced the file before it was sealed, which a new descriptor does not know.
    synced_early: bool,
    /// Whether the file is closed, and was synced just before.
    durable: bool,
    /// Whether the file has no name any more, so that it cannot be opened again.
    unlinked: bool,
    /// Whether a background job is about to evict the file.
    has_eviction_job: bool,
    /// The last bytes of the file, from the check of a closed log until the file is changed or closed.
    end: Option<Bytes>,
}

impl State {
    fn new(path: PathBuf, open: Option<Arc<dyn Appender>>, role: Role) -> RwLock<State> {
        let last = role == Role::Active;
        RwLock::new(State {
            path,
            identity: open.as_ref().map(|open| FileIdentity::of(&**open.file())),
            open,
            closed: false,
            role,
            lean: false,
            last,
            synced_early: false,
            durable: false,
            unlinked: false,
            has_eviction_job: false,
            end: None,
        })
    }

    /// Drops the appender, which writes its buffered bytes and releases its preallocated space.
    ///
    /// A [`FileRegion`] can delay that drop until the file has another writer, whose batches it would truncate. The work is
    /// therefore done now.
    fn drop_appender(&mut self) {
        self.end = None;
        let Some(open) = self.open.take() else { return };
        if self.role == Role::Active
            && Arc::strong_count(&open) > 1
            && let Err(error) = open.seal()
        {
            open.marks().give_up(&self.path, error);
            // This only waits for the writes in flight.
            drop(open.seal());
        }
    }
}

/// Determines how a file can be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// Takes appends. Only a lean file is evicted, after it is trimmed and synced.
    Active,
    /// Sealed. It is synced before eviction, because a new descriptor might not report a failed write-back.
    Written,
    /// Not changed through the current descriptor.
    Unchanged,
}

impl Evict for LogFile {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn try_evict(&self) -> bool {
        let Some(mut state) = self.state.try_write() else { return false };
        let (role, lean) = (state.role, state.lean);
        let Some(open) = state.open.as_ref().filter(|_| lean || role != Role::Active) else { return true };
        // After a failed sync the fenced appender stays, so that the next flush of the segment reports the failure.
        let busy = Arc::strong_count(open) > 1 || open.marks().fenced() || state.unlinked;
        if busy
            || (role == Role::Active && open.seal().is_err())
            || (role != Role::Unchanged && open.flush().is_err())
        {
            return false;
        }
        state.synced_early |= role == Role::Active;
        state.durable = role == Role::Active || (lean && role == Role::Written);
        (state.open, state.role, state.end) = (None, Role::Unchanged, None);
        true
    }

    fn waits_for(&self) -> Option<DiskId> {
        let state = self.state.try_read()?;
        let needs_sync = state.role == Role::Written || (state.lean && state.role == Role::Active);
        state.open.as_ref().filter(|_| needs_sync).map(|open| DiskId::of_file(&**open.file()))
    }

    fn evict_in_background(self: Arc<Self>, disk: DiskId) {
        let Some(mut state) = self.state.try_write().filter(|state| !state.has_eviction_job) else { return };
        state.has_eviction_job = true;
        drop(state);

        let file = Arc::downgrade(&self);
        let evict = move || {
            if let Some(file) = file.upgrade() {
                file.state.write().has_eviction_job = false;
                file.try_evict();
            }
            false
        };
        disk.scope(|| JobClass::Deferred.scope(|| spawn_blocking(evict)));
    }
}

impl LogFile {
    /// Starts an empty file, which `how` either creates or opens.
    pub(crate) fn create(
        backend: Arc<dyn Backend>,
        path: PathBuf,
        how: OpenHow,
        preallocate: Option<u64>,
    ) -> Result<Self> {
        let file = open_file(&*backend, &path, how)?;
        let sized = preallocate.map_or(Ok(0), |len| file.submit(Op::SetLen { len }).wait().result);
        // A leftover file would be loaded as a segment.
        let open = sized
            .and_then(|len| if len == 0 { appender_at_open(file, 0) } else { appender(file, 0) })
            .inspect_err(|_| drop(backend.names().remove(&path)))?;
        let state = State::new(path, Some(open), Role::Active);
        Ok(LogFile {
            backend,
            size: AtomicU64::new(0),
            initial_size: 0,
            used: AtomicBool::new(true),
            usage: Usage::default(),
            state,
        })
    }

    /// Refers to an existing file of `size` bytes without opening it.
    pub(crate) fn existing(backend: Arc<dyn Backend>, path: PathBuf, size: u64) -> Result<Self> {
        if size > MAX_SEGMENT_SIZE {
            return Err(Error::TooLarge { path, size, adding: 0 });
        }
        let state = State::new(path, None, Role::Unchanged);
        Ok(LogFile {
            backend,
            size: AtomicU64::new(size),
            initial_size: size,
            used: AtomicBool::new(false),
            usage: Usage::default(),
            state,
        })
    }

    #[inline]
    pub(crate) fn size(&self) -> u64 {
        // Pairs with the Release stores of this file: bytes below the size are readable.
        self.size.load(Ordering::Acquire)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.state.read().path.clone()
    }

    /// Fails if the file is open, and its path no longer leads to it.
    pub(crate) fn check_name(&self) -> Result<()> {
        let state = self.state.read();
        if let Some(identity) = state.identity
            && state.open.is_some()
            && !state.unlinked
        {
            identity.check_name(self.backend.names(), &state.path)?;
        }
        Ok(())
    }

    /// Returns whether the file may still be in a lower layer of overlayfs, so that a change or a rename would copy it.
    pub(crate) fn may_be_copied(&self) -> bool {
        let is_unchanged = self.initial_size > 0 && self.size() == self.initial_size;
        is_unchanged && self.backend.names().copies_on_change(&self.path())
    }

    /// Allows eviction before the file is sealed. A new file needs no sync, unless it is `preallocated`.
    pub(crate) fn set_lean(self: &Arc<Self>, preallocated: bool) {
        let mut state = self.state.write();
        state.lean = true;
        if let Some(open) = &state.open {
            open.allow_padding();
        }
        if self.size() == 0 && !preallocated {
            state.role = Role::Unchanged;
        }
        drop(state);
        self.admit();
    }

    pub(crate) fn is_lean(&self) -> bool {
        self.state.read().lean
    }

    #[inline]
    fn touch(&self) {
        self.usage.touch();
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn open(self: &Arc<Self>) -> Result<Arc<dyn Appender>> {
        self.touch();
        {
            let state = self.state.read();
            if let Some(open) = &state.open {
                return Ok(open.clone());
            }
        }
        self.open_now()
    }

    /// Reads the last bytes of an unchanged file once, for the checks that precede its first change.
    pub(crate) fn keep_end(self: &Arc<Self>) -> Result<()> {
        const KEPT_MAX: u64 = 8 << 10;

        let state = self.state.read();
        let size = self.size();
        if state.last || state.end.is_some() || size == 0 {
            return Ok(());
        }
        drop(state);

        let mut bytes = vec![0; size.min(KEPT_MAX) as usize];
        let position = size - bytes.len() as u64;
        if self.open()?.read_at(&mut bytes, position)? == bytes.len() {
            self.state.write().end = Some(bytes.into());
        }
        Ok(())
    }

    pub(crate) fn forget_end(&self) {
        self.state.write().end = None;
    }

    /// Opens the file for reads that can use the bytes of [`keep_end`](Self::keep_end).
    pub(crate) fn open_end(self: &Arc<Self>) -> Result<FileEnd> {
        let file = self.open()?;
        let state = self.state.read();
        let bytes = state.end.clone().unwrap_or_default();
        Ok(FileEnd { position: self.size() - bytes.len() as u64, bytes, file })
    }

    /// Returns the appender if that needs no I/O and no wait.
    pub(crate) fn try_open(&self) -> Option<Arc<dyn Appender>> {
        self.touch();
        self.state.try_read()?.open.clone()
    }

    #[cold]
    fn open_now(self: &Arc<Self>) -> Result<Arc<dyn Appender>> {
        let mut state = self.state.write();
        if let Some(open) = &state.open {
            return Ok(open.clone());
        }
        if state.closed {
            return Err(Error::Closed { path: state.path.clone() });
        }
        let file = open_file(&*self.backend, &state.path, OpenHow::Write)?;
        let open = appender_at_open(file, self.size()).map_err(|error| match error.kind() {
            // A part of the file is missing. No write has failed, so the state of the segment is still known.
            std::io::ErrorKind::UnexpectedEof => error.with_verdict(Verdict::Absent),
            _ => error,
        })?;
        if state.lean {
            open.allow_padding();
        }
        state.identity = Some(FileIdentity::of(&**open.file()));
        (state.open, state.durable) = (Some(open.clone()), false);
        drop(state);
        self.admit();
        Ok(open)
    }

    fn admit(self: &Arc<Self>) {
        if !is_limited(&*self.backend) {
            return;
        }
        let state = self.state.read();
        let Some(open) = &state.open else { return };
        let queue = match (state.lean && state.last, open.file().align().is_none()) {
            (false, _) => &FILES,
            (true, true) => &ACTIVE_FILES,
            (true, false) => &ACTIVE_DIRECT_FILES,
        };
        let disk = DiskId::of_file(&**open.file());
        drop(state);

        queue.get().admit_on(disk, self.clone());
    }

    /// Marks the segment as the last of its log. Unless the file is lean, it is not evicted until it is sealed.
    pub(crate) fn activate(&self) {
        let mut state = self.state.write();
        state.last = true;
        if !state.lean {
            state.role = Role::Active;
        }
    }

    /// Opens the file for a change. The handle prevents an eviction until the change is made.
    #[cold]
    fn open_for_change(self: &Arc<Self>) -> Result<Arc<dyn Appender>> {
        let open = self.open()?;
        let mut state = self.state.write();
        (state.role, state.last, state.end) = (Role::Active, true, None);
        Ok(open)
    }

    /// Returns whether the file was accessed since [`forget_use`](Self::forget_use).
    pub(crate) fn is_used(&self) -> bool {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn forget_use(&self) {
        self.used.store(false, Ordering::Relaxed);
    }

    /// Closes the descriptor until the next access. Returns whether it was open.
    pub(crate) fn rest(&self) -> bool {
        if !self.is_open() {
            return false;
        }

        let mut state = self.state.write();
        // A new descriptor would report the bytes of a failed sync as durable.
        let is_fenced = state.open.as_ref().is_some_and(|open| open.marks().fenced());
        let closes = !is_fenced && !state.unlinked && state.open.is_some();
        if closes {
            state.drop_appender();
        }
        closes
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state.read().open.is_some()
    }

    /// Appends `data` in one write and publishes the new size. Returns the position of the data.
    #[inline(always)]
    pub(crate) fn append(self: &Arc<Self>, data: Bytes) -> Result<u64> {
        let (size, adding) = (self.size(), data.len() as u64);
        if size + adding > MAX_SEGMENT_SIZE {
            return Err(Error::TooLarge { path: self.path(), size, adding });
        }
        let range = {
            let state = self.state.read();
            match &state.open {
                // The lock is shared, so holding it across the write does not block readers.
                Some(open) if state.role == Role::Active => {
                    if state.lean {
                        self.touch();
                    }
                    open.append(data.into())?
                }
                _ => {
                    drop(state);
                    self.open_for_change()?.append(data.into())?
                }
            }
        };
        debug_assert_eq!(range.start, size);
        // Pairs with the Acquire of `size`.
        self.size.store(range.end, Ordering::Release);
        Ok(range.start)
    }

    /// Truncates the file to `len` bytes. If nothing is removed, the modification time is preserved for
    /// retention.
    pub(crate) fn truncate(self: &Arc<Self>, len: u64) -> Result<()> {
        let size = self.size();
        if len > size {
            let what = format!(
                "{}: cannot truncate to {len} bytes: the file has only {size}",
                self.path().display()
            );
            return Err(Error::InvalidArgument { what });
        }
        let open = self.open_for_change()?;
        if len < size && self.may_be_copied() {
            // A truncation that finds no space for the copy would fence the file.
            open.file().submit(Op::Reserve { range: 0..0, how: Reserve::Blocks }).wait().result?;
        }

        // Hide the bytes from readers before removing them.
        self.size.store(len, Ordering::Release);
        open.truncate(len)?;
        Ok(())
    }

    pub(crate) fn flush(self: &Arc<Self>) -> Result<()> {
        if let Some(open) = self.open_for_flush()? {
            open.flush()?;
        }
        Ok(())
    }

    /// Returns the appender, unless the file was synced when it was closed.
    pub(crate) fn open_for_flush(self: &Arc<Self>) -> Result<Option<Arc<dyn Appender>>> {
        let is_durable = self.state.read().durable;
        if is_durable { Ok(None) } else { self.open().map(Some) }
    }

    /// Truncates preallocated space, and syncs the new length if all of the file's data is durable. Returns whether it has
    /// such data. Only the current descriptor shows that, and an eviction can close it after the call.
    ///
    /// Later flushes of the log skip a segment whose records are all durable. If its zeros reappeared after a
    /// power loss, recovery would drop every later segment.
    pub(crate) fn seal(self: &Arc<Self>) -> Result<bool> {
        let open = self.open()?;
        let len = open.seal()?;
        // Sealing waits for a running sync, so any sync that this mark omits covers the new length.
        let durable = open.marks().durable();
        if len > 0 && len == self.initial_size {
            // A process that crashed may have truncated the file without syncing it.
            open.flush()?;
            open.file().submit(Op::Flush { metadata: true }).wait().result?;
        } else if (durable > 0 && durable == len) || self.state.read().synced_early {
            open.flush()?;
        }
        let is_durable = len > 0 && open.marks().durable() == len;

        let mut state = self.state.write();
        (state.role, state.last) = (Role::Written, false);
        drop((state, open));
        self.admit();
        Ok(is_durable)
    }

    /// Writes data buffered by the engine and removes the engine's padding. Otherwise, preallocated space is
    /// kept.
    pub(crate) fn write_buffered(&self) -> Result<()> {
        let state = self.state.read();
        let Some(open) = &state.open else { return Ok(()) };
        let unsynced = open.marks().stable() < open.marks().accepted();
        let plan = open.file().caps().plan;
        if unsynced || plan.prepare_below > 0 || matches!(plan.space, Space::Ahead(_) | Space::Zeroed(_)) {
            open.seal()?;
        }
        Ok(())
    }

    /// Truncates preallocated space, then syncs and closes the file. Does nothing if it is already closed.
    ///
    /// Also closes the file after an error, because the next writer may own it by the time of the drop.
    pub(crate) fn close(&self) -> Result<()> {
        let state = self.state.read();
        if state.closed {
            return Ok(());
        }
        let is_unchanged = state.lean && state.role == Role::Unchanged;
        let changed = if is_unchanged { None } else { state.open.as_ref() };
        let synced = changed.map_or(Ok(0), |open| open.seal().and_then(|_| open.flush()));
        drop(state);

        self.release();
        Ok(synced.map(drop)?)
    }

    /// Closes the file without a sync. Later accesses fail.
    pub(crate) fn release(&self) {
        let mut state = self.state.write();
        state.drop_appender();
        (state.closed, state.durable) = (true, false);
    }

    /// Works like [`release`](Self::release), unless a call is using the file. Returns whether it is closed.
    pub(crate) fn try_release(&self) -> bool {
        let Some(mut state) = self.state.try_write() else { return false };
        state.drop_appender();
        (state.closed, state.durable) = (true, false);
        true
    }

    /// Removes the file in place of a rename to `to`. With a `kept` handle it stays readable, and otherwise it is closed.
    pub(crate) fn unlink(&self, to: &Path, kept: Option<Arc<dyn Appender>>) -> Result<()> {
        let mut state = self.state.write();
        self.backend.names().remove(&state.path)?;

        state.path = to.to_path_buf();
        state.unlinked = true;
        state.closed |= kept.is_none();
        state.open = kept;
        Ok(())
    }

    pub(crate) fn rename(&self, to: &Path, may_be_missing: bool) -> Result<()> {
        let mut state = self.state.write();
        if state.path != to {
            match self.backend.names().rename(&state.path, to) {
                Err(error) if may_be_missing && error.verdict() == Verdict::Absent => {}
                renamed => renamed?,
            }
        }
        state.path = to.to_path_buf();
        Ok(())
    }
}

/// A `.log` file whose bytes from `position` on are in memory.
pub(crate) struct FileEnd {
    pub(crate) file: Arc<dyn Appender>,
    position: u64,
    bytes: Bytes,
}

impl ReadAt for FileEnd {
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let rest = at.checked_sub(self.position).and_then(|skip| self.bytes.get(skip as usize..));
        let Some(bytes) = rest.and_then(|rest| rest.get(..into.len())) else {
            return self.file.read_at(into, at);
        };
        into.copy_from_slice(bytes);
        Ok(into.len())
    }

    fn path(&self) -> PathBuf {
        self.file.file().path()
    }
}

/// Opens a file of a segment. At a resource limit, evicts other segments before returning the error.
pub(crate) fn open_file(backend: &dyn Backend, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>> {
    backend.open(path, how).map_err(Error::Io).inspect_err(|error| relieve(backend, error))
}

/// A byte range of a `.log` file. A region returned by a read starts at a batch boundary.
///
/// A region keeps its file open, so it stays readable after the segment is deleted, replaced or closed.
/// Truncating the log to before the region's end invalidates it.
#[derive(Clone, Debug)]
pub struct FileRegion {
    file: Arc<dyn Appender>,
    range: Range<u64>,
}

impl FileRegion {
    pub(crate) fn new(file: Arc<dyn Appender>, range: Range<u64>) -> Self {
        FileRegion { file, range }
    }

    /// Returns the length of the region in bytes.
    pub fn len(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    /// Returns whether the region is empty.
    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// Returns the file position at which the region starts.
    pub fn position(&self) -> u64 {
        self.range.start
    }

    /// Returns the subregion that starts `skip` bytes into this region and has at most `len` bytes.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `skip` exceeds the region's length.
    pub fn slice(&self, skip: usize, len: usize) -> Result<FileRegion> {
        if skip > self.len() {
            let what = format!("slice start {skip} is out of range for a region of {} bytes", self.len());
            return Err(Error::InvalidArgument { what });
        }
        let start = self.range.start + skip as u64;
        let end = start.saturating_add(len as u64).min(self.range.end);
        Ok(FileRegion { file: self.file.clone(), range: start..end })
    }

    /// Fills `into`, starting `skip` bytes into the region. Returns the number of bytes read, which is short
    /// only at the end of the region or file.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read_at(&self, into: &mut [u8], skip: usize) -> Result<usize, IoError> {
        let left = self.len().saturating_sub(skip);
        let want = into.len().min(left);
        self.file.read_at(&mut into[..want], self.range.start + skip as u64)
    }

    /// Reads the whole region into a new buffer.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or with `UnexpectedEof` if it was truncated to before the region's
    /// end.
    pub fn to_bytes(&self) -> Result<Bytes, IoError> {
        let mut bytes = Vec::new();
        self.copy_into(&mut bytes)?;
        Ok(bytes.into())
    }

    /// Appends the whole region to `out` and returns the number of bytes appended.
    ///
    /// # Errors
    /// See [`to_bytes`](Self::to_bytes). On error, `out` is unchanged.
    pub fn copy_into(&self, out: &mut Vec<u8>) -> Result<usize, IoError> {
        let before = out.len();
        out.resize(before + self.len(), 0);
        match self.read_at(&mut out[before..], 0) {
            Ok(got) if got == self.len() => Ok(got),
            Ok(got) => {
                out.truncate(before);
                let path = self.file.file().path();
                let why = std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
                Err(IoError::new("read", path, why)
                    .with_range(self.range.start + got as u64, self.len() as u64))
            }
            Err(e) => {
                out.truncate(before);
                Err(e)
            }
        }
    }

    /// Sends the region to a socket, pipe or file, with `sendfile` where possible. Returns the number of bytes sent.
    ///
    /// The result is short if the socket is full and does not block or has timed out, or if the log was truncated. Continue
    /// with the remaining [`slice`](Self::slice).
    ///
    /// # Errors
    /// `WouldBlock` if the socket accepts nothing, `UnexpectedEof` if a truncation has removed the region, and the errors of
    /// the file and the socket.
    pub fn send_to(&self, socket: impl AsFd) -> Result<usize, IoError> {
        let sent = self.file.send_to(socket.as_fd(), self.range.clone())?;
        if sent == 0 && !self.is_empty() {
            let cause = std::io::Error::from(std::io::ErrorKind::UnexpectedEof);
            let error = IoError::new("send", self.file.file().path(), cause);
            return Err(error.with_range(self.range.start, self.len() as u64));
        }
        Ok(sent as usize)
    }

    /// Returns the underlying file. Use it only to read, because it can have another writer by now.
    pub fn file(&self) -> &Arc<dyn Appender> {
        &self.file
    }
}
