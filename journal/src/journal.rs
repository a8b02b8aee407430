//! Group commit and recycling.
//!
//! Commits add their entries to the open frame. One of them, the leader, writes and syncs that frame without the lock
//! while the next frame forms. When the active file is full it is *sealed* and the other one takes over, provided that a
//! checkpoint has freed it.
//!
//! Lock order: `checkpointing`, `state`, a frame's outcome.

pub(crate) mod kept;
mod retain;
mod zeros;

use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kseg_io_backends::internal::FileIdentity;
use kseg_io_backends::{Backend, Held, IoError};

pub(crate) use self::zeros::ZEROS_MAX;
use crate::claim::{self, CLAIM_NAME};
use crate::error::Error;
use crate::file::{FILE_NAMES, JournalFile};
use crate::frame::{BLOCK, ENTRY_PREFIX, Extent, FileHeader, FrameHeader, PAYLOAD_MAX};
use crate::mark::Mark;
use crate::sync::{Condvar, Instant, Mutex, MutexGuard};

/// The position of a file's first frame.
const START: u64 = BLOCK as u64;

/// The distance at which a commit updates the file's extent. Writing it with every frame would slow commits by a tenth.
const EXTENT_STEP: u64 = 64 << 10;
/// The largest frame buffer that is kept for reuse.
const KEPT_BUFFER_MAX: usize = 1 << 20;

/// A write-ahead journal whose caller runs recovery and checkpoints. [`Journaled`](crate::Journaled) does both itself.
///
/// It excludes other writers until it is closed or dropped.
/// Dropping it leaves the files as a crash would. Use [`remove`](crate::remove) to delete them.
///
/// An entry is replayed whole or not at all, in commit order. Outside Linux, reading the journal in the writer's process releases the
/// lock that excludes other processes.
///
/// # Steps
///
/// `sync` is a closure that syncs your files.
///
/// | Step | Call |
/// |---|---|
/// | Start | `replay`, sync your files, `remove`, then `Journal::create`. |
/// | Make a change durable | Write it to your own file without a sync, then `commit` an entry that describes it. |
/// | `commit` returns `Error::Full` | Call `checkpoint(sync)` and commit again. If you only sync your file, a replay can undo the change. |
/// | `needs_checkpoint` returns `true` | Call `recycle(sync)`, usually on another thread. `recycle_after` makes this happen earlier. |
/// | `needs_zeros` returns `true` | Call `write_zeros` on another thread. Otherwise a later commit extends the file, and takes longer. |
/// | Change or delete data without an entry | Call `checkpoint(sync)` first, so that a replay cannot bring it back. |
/// | One of your files cannot be synced | `retain` replaces all entries with those that you still need. |
/// | `commit` returns `Error::Removed` | Sync your files, `close`, then `remove`. Another program has removed or replaced a file. |
/// | Detect the loss of both files | Store a `mark` elsewhere, and call `Mark::find_lost_file` before a replay. |
/// | Read it from another process | `Follower::poll` returns the new entries and any damage. |
/// | Stop | `close`, sync your files, then `remove`. |
#[derive(Debug)]
pub struct Journal {
    backend: Arc<dyn Backend>,
    /// The path of each file, and the file that it must lead to.
    names: [(PathBuf, FileIdentity); 2],
    /// Whether a frame is written with one write-through call where that is enough.
    writes_through: bool,
    has_zeros_for_syncs: bool,
    state: Mutex<State>,
    /// Notified when a frame is finished, and when `sealing` is cleared.
    changed: Condvar,
    /// Held during a checkpoint. Contains the lock of the first file until the journal is closed.
    checkpointing: Mutex<Option<Box<dyn Held>>>,
}

#[derive(Debug)]
struct State {
    active: Slot,
    /// The sealed file if it has frames, or else the next active one.
    other: Slot,
    previous_end: u64,
    file_size_max: u64,
    /// The size at which the active file is sealed if the other one is free.
    file_size_target: u64,
    /// Space for a frame header, followed by the waiting entries. Empty if there are none.
    open: BytesMut,
    outcome: Outcome,
    spare_buffer: BytesMut,
    writing: bool,
    /// Whether a checkpoint waits to seal the active file. New leaders wait for it.
    sealing: bool,
    /// Whether a commit found both files full. Its caller may have stored a change that the active file would undo.
    overflowed: bool,
    stopped: Option<Error>,
    /// Whether a write has failed, which may have left a part of a frame.
    has_failed_write: bool,
    /// The number of frames synced, and the time that those syncs took.
    syncs: (u64, Duration),
    /// The number of times that [`Journal::write_zeros`] has given way to a commit since the active file last grew.
    zeros_missed: u8,
}

/// The result of a frame, shared by its commits.
type Outcome = Arc<Mutex<Option<Result<(), Error>>>>;

/// A function that the leader calls with the mark and the entries of a durable frame.
type Apply<'a> = &'a dyn Fn(Mark, &mut dyn Iterator<Item = &[u8]>) -> Result<(), Error>;

#[derive(Clone, Debug)]
struct Slot {
    file: JournalFile,
    header: FileHeader,
    /// The end of the synced frames.
    end: u64,
    /// The size of the frames of earlier runs.
    kept: u64,
    /// The size of the frames that [`Journal::retain`] has written. They do not count towards the size limit.
    retained: u64,
    /// The position of the last synced frame, or 0.
    last_frame: u64,
    /// Whether a frame was written in this generation, even without success.
    used: bool,
    /// The end of the blocks that have been written in any generation.
    written_end: u64,
    /// The end of those that are durable.
    len: u64,
    /// The extent in the file's first block.
    extent: Option<Extent>,
}

/// The effects of a frame's write on its file.
struct Written {
    /// The end of the frame and the zeros after it.
    end: u64,
    /// The extent, if it was updated.
    extent: Option<Extent>,
    sync_time: Duration,
}

impl Slot {
    /// Returns the extent to write with the next frame, if the stored one is too old.
    fn due_extent(&self) -> Option<Extent> {
        let is_recent = |stored: Extent| stored.len == self.len && self.end - stored.end < EXTENT_STEP;
        (!self.extent.is_some_and(is_recent)).then_some(Extent { end: self.end, len: self.len })
    }
}

impl State {
    fn check(&self) -> Result<(), Error> {
        self.stopped.clone().map_or(Ok(()), Err)
    }

    /// Records a durable frame of `len` bytes in the active file.
    fn note_frame(&mut self, len: u64, written: &Written) {
        self.syncs.0 += 1;
        self.syncs.1 += written.sync_time;

        self.active.last_frame = self.active.end;
        self.active.end += len;
        self.active.extent = written.extent.or(self.active.extent);
        self.note_written(written.end);
        self.active.len = self.active.written_end;
        debug_assert!(self.active.end <= self.active.len, "a durable frame is within its file");
    }

    /// Records that the active file reaches `end`.
    fn note_written(&mut self, end: u64) {
        if end > self.active.written_end {
            self.active.written_end = end;
            self.zeros_missed = 0;
        }
    }

    fn keep_buffer(&mut self, frame: Bytes) {
        if let Ok(mut buffer) = frame.try_into_mut()
            && buffer.capacity() <= KEPT_BUFFER_MAX
        {
            buffer.clear();
            self.spare_buffer = buffer;
        }
    }

    fn swap_files(&mut self) {
        mem::swap(&mut self.active, &mut self.other);
    }

    fn seal(&mut self) {
        assert!(!self.writing, "a file is sealed only between frames");
        assert!(!self.other.used, "a file becomes active only after a checkpoint has freed it");
        self.overflowed = false;
        self.previous_end = self.active.end;
        self.swap_files();
    }

    /// Converts an I/O error, and stops the journal unless the disk is full.
    fn failed(&mut self, error: IoError) -> Error {
        self.has_failed_write = true;
        let error = Error::from(error);
        if !matches!(error, Error::Full) {
            self.stopped.get_or_insert_with(|| error.clone());
        }
        error
    }
}

impl Journal {
    /// The size of the largest entry in bytes.
    pub const ENTRY_MAX: usize = PAYLOAD_MAX - ENTRY_PREFIX;

    /// Creates an empty journal in the existing directory `dir`. Its files grow up to `size_max` bytes in total.
    ///
    /// # Errors
    /// Fails if `dir` already has a journal, or if the files cannot be created. An empty file may be left, which
    /// the next call reuses.
    pub fn create(backend: Arc<dyn Backend>, dir: &Path, size_max: u64) -> Result<Journal, IoError> {
        // The claim of a closed `Journaled` would make this journal obsolete.
        if backend.names().stat(&dir.join(CLAIM_NAME))?.is_some() && !crate::exists(&*backend, dir)? {
            claim::withdraw(&*backend, dir)?;
        }
        Journal::create_files(backend, dir, size_max)
    }

    /// Works like [`create`](Self::create) for a caller that maintains the claim.
    pub(crate) fn create_files(
        backend: Arc<dyn Backend>,
        dir: &Path,
        size_max: u64,
    ) -> Result<Journal, IoError> {
        let paths = FILE_NAMES.map(|name| dir.join(name));
        if backend.names().stat(&paths[1])?.is_some() {
            return Err(IoError::new("create", &paths[1], std::io::ErrorKind::AlreadyExists.into()));
        }

        let (first, lock) = JournalFile::create_locked(&*backend, &paths[0])?;
        let start = |file: JournalFile, generation: u64, extent| -> Result<Slot, IoError> {
            let header = file.start(generation, extent)?;
            backend.names().sync_dir(dir)?;
            Ok(Slot {
                header,
                file,
                end: START,
                kept: 0,
                retained: 0,
                last_frame: 0,
                used: false,
                written_end: START,
                len: START,
                extent,
            })
        };
        // A file gets an extent only when the other one is durable. The first commit writes that of the first file.
        let mut has_second = false;
        let slots = start(first, 0, None).and_then(|first| {
            let second = JournalFile::create(&*backend, &paths[1])?;
            has_second = true;
            Ok((first, start(second, 1, Some(Extent { end: START, len: START }))?))
        });
        let (active, other) = slots.inspect_err(|_| {
            // The second file alone would look like damage.
            let mut created = paths[..=usize::from(has_second)].iter().rev();
            let _ = created.try_for_each(|path| {
                backend.names().remove(path).and_then(|_| backend.names().sync_dir(dir))
            });
        })?;

        Ok(Journal::of_files(backend, dir, [active, other], Some(lock), size_max))
    }

    /// Creates the state for the files in `dir`, of which the first is active.
    fn of_files(
        backend: Arc<dyn Backend>,
        dir: &Path,
        [active, other]: [Slot; 2],
        lock: Option<Box<dyn Held>>,
        size_max: u64,
    ) -> Journal {
        let [first, second] = FILE_NAMES.map(|name| dir.join(name));
        let names = [(first, active.file.identity()), (second, other.file.identity())];
        let writes_through = active.file.prefers_write_through();
        let has_zeros_for_syncs = active.file.has_zeros_for_syncs();
        let state = State {
            active,
            other,
            previous_end: 0,
            file_size_max: size_max / 2 / START * START,
            file_size_target: u64::MAX,
            open: BytesMut::new(),
            outcome: Outcome::default(),
            spare_buffer: BytesMut::new(),
            writing: false,
            sealing: false,
            overflowed: false,
            stopped: None,
            has_failed_write: false,
            syncs: (0, Duration::ZERO),
            zeros_missed: 0,
        };
        Journal {
            backend,
            names,
            writes_through,
            has_zeros_for_syncs,
            state: Mutex::new(state),
            changed: Condvar::default(),
            checkpointing: Mutex::new(lock),
        }
    }

    /// Makes `entry` durable. Concurrent calls share one write and one sync.
    ///
    /// # Errors
    /// [`Error::Full`] if the entry does not fit. It is then never replayed. The call does not wait for a checkpoint.
    /// Run a [`checkpoint`](Self::checkpoint) and commit again. Syncing the change elsewhere is not enough, because a replay
    /// of the earlier entries can overwrite it.
    ///
    /// [`Error::Io`] if this or an earlier write or sync failed, and [`Error::Removed`] if a file has lost its name.
    pub fn commit(&self, entry: &[u8]) -> Result<(), Error> {
        self.commit_and_apply(entry, None)
    }

    /// Commits `entry`. All callers pass the same `apply`, which runs before a checkpoint can free the entry.
    pub(crate) fn commit_and_apply(&self, entry: &[u8], apply: Option<Apply<'_>>) -> Result<(), Error> {
        let mut state = self.state.lock();
        state.check()?;
        while state.open.len().saturating_sub(FrameHeader::LEN) + entry.len() > Self::ENTRY_MAX {
            if apply.is_none() || state.open.is_empty() {
                return Err(Error::Full);
            }
            // A checkpoint would not make room in the open frame.
            self.changed.wait(&mut state);
            state.check()?;
        }
        if state.open.is_empty() {
            state.open.put_bytes(0, FrameHeader::LEN);
        }
        state.open.put_u32(entry.len() as u32);
        state.open.put_slice(entry);
        let outcome = Arc::clone(&state.outcome);
        loop {
            if let Some(result) = &*outcome.lock() {
                return result.clone();
            }
            if state.writing || state.sealing {
                self.changed.wait(&mut state);
            } else {
                return self.lead(state, apply);
            }
        }
    }

    /// Writes and syncs the open frame.
    fn lead(&self, mut state: MutexGuard<'_, State>, apply: Option<Apply<'_>>) -> Result<(), Error> {
        let spare = mem::take(&mut state.spare_buffer);
        let frame = mem::replace(&mut state.open, spare);
        let outcome = mem::take(&mut state.outcome);
        self.write(state, frame, outcome, apply, |state, len| self.make_room(state, len))
    }

    /// Writes and syncs `frame` in the active file, after passing its length to `place`.
    fn write(
        &self,
        mut state: MutexGuard<'_, State>,
        mut frame: BytesMut,
        outcome: Outcome,
        apply: Option<Apply<'_>>,
        place: impl FnOnce(&mut State, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut leader = Leader { journal: self, outcome, result: Err(Error::Closed) };
        let payload_len = frame.len() - FrameHeader::LEN;
        let len = FrameHeader::frame_len(payload_len) as u64;
        let placed = state.check().and_then(|()| place(&mut state, len));

        assert!(!state.writing, "a frame is started only after the previous one is synced");
        state.writing = true;
        let slot = state.active.clone();
        let mark = Mark { header: slot.header, frame: slot.end, other: state.other.header };
        let previous_end = state.previous_end;
        let size_max = state.file_size_max;
        drop(state);

        leader.result = placed.and_then(|()| {
            let (salt, position) = (slot.header.salt, slot.end);
            let header = FrameHeader { salt, position, previous_end, payload_len, crc: 0 };
            header.seal(&mut frame);
            let frame = frame.freeze();
            let written = self.write_and_sync(&slot, frame.clone(), FrameHeader::LEN + payload_len, size_max);
            if written.is_ok() {
                self.check_names()?;
            }
            if let (Ok(_), Some(apply)) = (&written, apply) {
                let applied = apply(mark, &mut header.entries(&frame).map(|entry| &frame[entry]));
                applied.map_err(|error| self.fail(error))?;
            }

            let mut state = self.state.lock();
            state.keep_buffer(frame);
            let written = written.map_err(|error| state.failed(error))?;
            state.note_frame(len, &written);
            Ok(())
        });
        leader.result.clone()
    }

    /// Stops the journal if a replay would not find its files. Writes and syncs do not notice that.
    fn check_names(&self) -> Result<(), Error> {
        let names = self.backend.names();
        let checked = self.names.iter().try_for_each(|(path, file)| file.check_name(names, path));
        checked.map_err(|loss| self.fail(Error::Removed(Arc::new(loss))))
    }

    /// Writes `frame`, which has `len` bytes before its padding, after the frames of `slot`.
    fn write_and_sync(
        &self,
        slot: &Slot,
        frame: Bytes,
        len: usize,
        size_max: u64,
    ) -> Result<Written, IoError> {
        let end = slot.end + frame.len() as u64;
        let zeros = Self::zeros_after_frame(slot, end, size_max);
        let extent = slot.due_extent();

        // Zeros and the extent rely on the sync of a frame, which a write-through call does not replace.
        let is_only_write = zeros == 0 && extent.is_none() && slot.len == slot.written_end;
        if self.writes_through && is_only_write {
            let began = Instant::now();
            if slot.file.write_through(slot.end, frame.clone(), len)? {
                return Ok(Written { end, extent: None, sync_time: began.elapsed() });
            }
        }

        slot.file.write_frame(slot.end, frame, len)?;
        let has_zeros = slot.file.write_zeros(end..end + zeros)?;
        if let Some(extent) = extent {
            slot.file.write_if_space(0, extent.encode(slot.header).freeze())?;
        }

        let began = Instant::now();
        slot.file.sync()?;
        Ok(Written { end: if has_zeros { end + zeros } else { end }, extent, sync_time: began.elapsed() })
    }

    /// Returns the size at which the active file is full.
    fn size_limit(&self, state: &State) -> u64 {
        if state.other.used { state.file_size_max } else { state.file_size_max.min(state.file_size_target) }
    }

    /// Selects the file for a frame of `len` bytes.
    fn make_room(&self, state: &mut State, len: u64) -> Result<(), Error> {
        let end = state.active.end - state.active.retained;
        if end > START && end + len > self.size_limit(state) {
            if state.other.used {
                state.overflowed = true;
                return Err(Error::Full);
            }
            state.seal();
        }

        state.active.used = true;
        Ok(())
    }

    /// Asks for a checkpoint as soon as a file holds `bytes`. The files then grow further only while one is late.
    ///
    /// Overwriting a file is faster than extending it, so a small journal is best while checkpoints are cheap.
    pub fn recycle_after(&self, bytes: u64) {
        self.state.lock().file_size_target = bytes;
    }

    /// Returns whether half of the journal is full and waits for [`recycle`](Self::recycle).
    pub fn needs_checkpoint(&self) -> bool {
        let state = self.state.lock();
        state.other.used || state.overflowed
    }

    /// Returns the state that the files have durably reached. Never waits for I/O.
    pub fn mark(&self) -> Mark {
        let state = self.state.lock();
        Mark { header: state.active.header, other: state.other.header, frame: state.active.last_frame }
    }

    /// Returns the number of bytes that a replay would read.
    pub fn used_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.active.end + state.other.end - 2 * START
    }

    /// Returns the bytes that the active file can still take. Commits fail beyond them while the other file waits for a checkpoint.
    #[doc(hidden)]
    pub fn room(&self) -> u64 {
        let state = self.state.lock();
        state.file_size_max.saturating_sub(state.active.end - state.active.retained)
    }

    /// Returns the number and total duration of the syncs that committed entries. Never waits for I/O.
    #[doc(hidden)]
    pub fn syncs(&self) -> (u64, Duration) {
        self.state.lock().syncs
    }

    /// Returns whether the backend writes zeros ahead of the small syncs of other files on this file system. Does no I/O.
    #[doc(hidden)]
    pub fn has_zeros_for_syncs(&self) -> bool {
        self.has_zeros_for_syncs
    }

    /// Frees the full half of the journal, if there is one. Commits continue meanwhile.
    ///
    /// If a commit has found both halves full, it frees both. That takes a second call if an entry is committed during `sync`.
    ///
    /// `sync` must make the changes of all entries that were committed before it is called durable elsewhere.
    ///
    /// # Errors
    /// The error of `sync`, after which nothing is freed, or that of the journal.
    pub fn recycle<E: From<Error>>(&self, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let _checkpointing = self.checkpointing.lock();
        let state = self.state.lock();
        let overflowed = state.overflowed;
        let has_sealed = state.other.used;
        let (frames, _) = state.syncs;
        drop(state);

        if overflowed && !has_sealed {
            self.seal_if(|state| state.overflowed);
        }
        self.free_sealed(sync)?;

        // `sync` has covered the active file too, unless a frame was added since.
        if has_sealed && self.state.lock().overflowed && self.seal_if(|state| state.syncs.0 == frames) {
            self.free_sealed(|| Ok::<_, Error>(()))?;
        }
        Ok(())
    }

    /// Frees all entries that were committed before the call, so that they are never replayed.
    ///
    /// `sync` is called up to twice, as in [`recycle`](Self::recycle).
    ///
    /// # Errors
    /// The same as [`recycle`](Self::recycle).
    pub fn checkpoint<E: From<Error>>(&self, mut sync: impl FnMut() -> Result<(), E>) -> Result<(), E> {
        let _checkpointing = self.checkpointing.lock();
        self.free_sealed(&mut sync)?;
        self.seal_if(|_| true);
        self.free_sealed(sync)
    }

    /// Seals the active file between two frames if `is_due` holds then. Returns whether it did.
    fn seal_if(&self, is_due: impl FnOnce(&State) -> bool) -> bool {
        let mut state = self.pause();
        // A commit may have sealed the active file already.
        let seals = state.active.used && !state.other.used && is_due(&state);
        if seals {
            state.seal();
        }
        state.sealing = false;
        drop(state);

        self.changed.notify_all();
        seals
    }

    /// Waits for a running write, and holds back further ones until `sealing` is cleared.
    fn pause(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.sealing = true;
        while state.writing {
            self.changed.wait(&mut state);
        }
        state
    }

    fn free_sealed<E: From<Error>>(&self, sync: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let state = self.state.lock();
        state.check()?;
        if !state.other.used {
            return Ok(());
        }
        let len = state.other.len;
        drop(state);

        sync()?;
        Ok(self.restart_other(len)?)
    }

    /// Durably starts a new generation in the file that is not active, whose durable length is at least `len`.
    fn restart_other(&self, len: u64) -> Result<(), Error> {
        let state = self.state.lock();
        let file = state.other.file.clone();
        // A file never repeats a generation, even if `retain` frees the newer one first.
        let generation = (state.active.header.generation + 1).max(state.other.header.generation + 2);
        let extent = Some(Extent { end: START, len });
        drop(state);

        let started = file.start(generation, extent);

        let mut state = self.state.lock();
        state.other.header = started.map_err(|error| state.failed(error))?;
        (state.other.end, state.other.used, state.other.extent) = (START, false, extent);
        state.other.kept = 0;
        state.other.retained = 0;
        state.other.last_frame = 0;
        Ok(())
    }

    /// Makes later calls fail with [`Error::Closed`], and waits for a running write or checkpoint.
    ///
    /// It also records where the frames end, without a sync. A replay then reports any damage to the last one.
    pub fn close(&self) {
        let was_running = self.stop_commits();
        let lock = self.checkpointing.lock().take();

        let state = self.state.lock();
        let is_sound = was_running && lock.is_some();
        let Slot { file, header, end, len, .. } = state.active.clone();
        drop(state);

        if is_sound && end > START {
            // No entry depends on this write.
            let _ = file.write_if_space(0, Extent { end, len }.encode(header).freeze());
        }
    }

    /// Works like [`close`](Self::close), but writes nothing.
    #[doc(hidden)]
    pub fn stop(&self) {
        self.stop_commits();
        drop(self.checkpointing.lock().take());
    }

    /// Makes later calls fail, and waits for a running write. Returns whether the journal was still running.
    fn stop_commits(&self) -> bool {
        let mut state = self.state.lock();
        let was_running = state.stopped.is_none();
        state.stopped.get_or_insert(Error::Closed);
        while state.writing {
            self.changed.wait(&mut state);
        }
        was_running
    }

    /// Closes a journal that has not stopped, and returns the lock of its first file.
    pub(crate) fn take_lock(&self) -> Result<Option<Box<dyn Held>>, Error> {
        self.state.lock().check()?;
        self.fail(Error::Closed);
        Ok(self.checkpointing.lock().take())
    }

    /// Stops the journal with `error`, and returns it.
    pub(crate) fn fail(&self, error: Error) -> Error {
        self.state.lock().stopped.get_or_insert_with(|| error.clone());
        error
    }
}

/// A guard that publishes the result of a frame, even if the backend panics.
struct Leader<'j> {
    journal: &'j Journal,
    outcome: Outcome,
    result: Result<(), Error>,
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        let mut state = self.journal.state.lock();
        if matches!(self.result, Err(Error::Closed)) {
            state.stopped.get_or_insert(Error::Closed);
        }
        *self.outcome.lock() = Some(self.result.clone());
        state.writing = false;
        drop(state);
        self.journal.changed.notify_all();
    }
}
