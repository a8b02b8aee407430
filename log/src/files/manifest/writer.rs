//! Writing the manifest of a locked data directory.
//!
//! The manifest is a log of changes, and new claims are not synced. A change costs the same in a store of any size, and a
//! commit needs no second sync.
//!
//! Lock order: `syncing`, `state`. No other lock of the directory or a log is taken under them.
//!
//! # A full disk
//!
//! If the disk and the store's reserve are both full, a withdrawal renames the file to `kseg-manifest.outdated`. That voids its
//! claims, but keeps its losses and the durable end of each partition. The next flush or checkpoint that finds space writes a new
//! file. For `open` and `close`, the last 16 files of the reserve do not count.
//!
//! If the file lacks a loss, a log was truncated, or the disk refuses the rename, the file is emptied instead, except for the
//! known losses. A checkpoint moves the accepted ones to its first frame, so that keeping them needs no write. If a copy-on-write
//! file system refuses the write of other ones, the call fails, unless all are below their log start offsets.
//!
//! After a crash in that state, only its indexes reveal the missing first segment of a topic with a retention limit.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::internal::FileIdentity;
use kseg_io_backends::{Backend, IoError, Op, OpenHow, RawFile, Verdict, write_all};
use kseg_journal::Mark;

use super::codec::{self, HEADER_LEN};
use super::{Accepted, Change, Close, JOURNALLED_MAX, Manifest, Stored};
use crate::error::{Error, Result};
use crate::file_limits;
use crate::own_files::{MANIFEST, OUTDATED_MANIFEST};
use crate::sync::Mutex;

/// The growth beyond twice the snapshot at which a sync replaces the file with a new snapshot.
const GROWTH_AT_SYNC: u64 = 256 << 10;
/// The growth at which any change does so, in a directory without checkpoints.
const GROWTH_MAX: u64 = 16 << 20;
/// The zeros that follow the frames of a directory without a reserve, so that a full disk does not refuse the next claims.
const SPARE_BYTES: u64 = 16 << 10;

/// The manifest of a data directory in memory, and its file.
#[derive(Debug)]
pub struct ManifestWriter {
    backend: Arc<dyn Backend>,
    path: PathBuf,
    is_store: bool,
    keeps_spare_space: bool,
    /// Held during a sync, so that only one caller can receive its error.
    syncing: Mutex<()>,
    /// Held during a write or a replacement, but not during the sync of appended frames.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    manifest: Manifest,
    /// The sequence number of the latest change, and of the latest durable one.
    sequence: u64,
    synced: Option<u64>,
    /// The length of the file without its progress frame, or `None` if it lacks changes and must be replaced.
    len: Option<u64>,
    snapshot_len: u64,
    /// The end of the zeros after the frames, if this writer has added any to the current file.
    spare_end: u64,
    /// The accepted losses that a truncation to the file's first frame keeps.
    front_losses: Accepted,
    file: Option<Arc<dyn RawFile>>,
    /// Whether `kseg-manifest.outdated` may exist.
    has_outdated_file: bool,
    /// The position of the record of a close, while the file has one.
    close_at: Option<u64>,
    /// Whether a sync has shown that the durable file has no such record.
    is_durably_open: bool,
    /// Whether this writer has only [extended](Manifest::is_extended_by) the claims, and has not synced them.
    has_only_grown: bool,
    /// The frames that wait for the next write.
    held: Vec<u8>,
    /// The number of calls of [`record_together`](ManifestWriter::record_together) that are running.
    holders: usize,
    is_closed: bool,
}

impl State {
    fn has_grown_by(&self, bytes: u64) -> bool {
        self.len.is_some_and(|len| len > 2 * self.snapshot_len + bytes)
    }
}

impl ManifestWriter {
    /// Continues the manifest in `root`. Does no I/O.
    ///
    /// Unless the last shutdown `was_clean`, the first sync replaces the file, whose end may be only in the page cache.
    /// A closed store stays closed until [`reopen`](Self::reopen).
    pub fn new(backend: Arc<dyn Backend>, root: &Path, stored: Stored, was_clean: bool) -> Self {
        let len = stored.len.filter(|_| was_clean && !stored.has_outdated_file);
        // The close of a store need not have synced the file.
        let is_durable = len.is_some() && !stored.manifest.is_store;
        let state = State {
            manifest: Arc::unwrap_or_clone(stored.manifest),
            sequence: stored.sequence,
            synced: is_durable.then_some(stored.sequence),
            len,
            snapshot_len: len.unwrap_or(0),
            spare_end: stored.close_bytes.as_ref().map_or(0, |bytes| bytes.end),
            front_losses: stored.front_losses,
            file: None,
            has_outdated_file: stored.has_outdated_file,
            close_at: stored.close_bytes.map(|bytes| bytes.start),
            is_durably_open: false,
            has_only_grown: true,
            held: Vec::new(),
            holders: 0,
            is_closed: false,
        };
        ManifestWriter {
            backend,
            path: root.join(MANIFEST),
            is_store: state.manifest.is_store,
            keeps_spare_space: false,
            syncing: Mutex::new(()),
            state: Mutex::new(state),
        }
    }

    /// Makes the writer continue with the `file` that was read, if it is still open.
    pub(crate) fn with_file(self, file: Option<Arc<dyn RawFile>>) -> Self {
        self.state.lock().file = file;
        self
    }

    /// Makes the writer keep [`SPARE_BYTES`] ahead of its frames.
    pub(crate) fn with_spare_space(self) -> Self {
        ManifestWriter { keeps_spare_space: true, ..self }
    }

    /// Returns whether the manifest has claims about the directory's files.
    pub(crate) fn is_store(&self) -> bool {
        self.is_store
    }

    /// Passes the current contents to `read`.
    pub fn read<T>(&self, read: impl FnOnce(&Manifest) -> T) -> T {
        read(&self.state.lock().manifest)
    }

    /// Returns a sequence number that the manifest of a store has durably reached, if this writer has synced it.
    pub(crate) fn durable_sequence(&self) -> Option<u64> {
        self.state.lock().synced.filter(|_| self.is_store)
    }

    /// Returns whether this writer has only extended the claims, and has written all of them.
    pub(crate) fn has_only_extended(&self) -> bool {
        let state = self.state.lock();
        state.has_only_grown && state.len.is_some()
    }

    /// Returns whether the file has all recorded changes.
    pub(crate) fn is_written(&self) -> bool {
        self.state.lock().len.is_some()
    }

    /// Works like [`has_only_extended`](Self::has_only_extended), and checks that the file still has its name.
    pub(crate) fn has_only_grown(&self) -> bool {
        self.has_only_extended() && !self.has_lost_file(&self.state.lock())
    }

    /// Removes the record of a close without a sync, so that other processes see an open store. This needs no space.
    pub(crate) fn reopen(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.manifest.close = None;
        let Some(position) = state.close_at.take() else { return Ok(()) };

        let file = self.file(&mut state)?;
        // A file that lacks changes keeps its own mark.
        let progress = state.len.map(|_| codec::progress_frame(state.sequence, &state.manifest));
        let frame = progress.filter(|frame| !frame.is_empty()).unwrap_or_else(|| vec![0; HEADER_LEN]);
        match write_all(&*file, position, Bytes::from(frame).into()) {
            Err(error) if error.verdict() == Verdict::NoSpace => {
                state.spare_end = 0;
                file.submit(Op::SetLen { len: position }).wait().result?;
            }
            written => _ = written?,
        }
        Ok(())
    }

    /// Makes [`record_close`](Self::record_close) sync, because nothing else shows the latest claims.
    pub(crate) fn require_sync_at_close(&self) {
        self.state.lock().has_only_grown = false;
    }

    /// Returns whether a power loss cannot bring back the record of a close.
    pub(crate) fn is_durably_open(&self) -> bool {
        self.state.lock().is_durably_open
    }

    /// Makes [`reopen`](Self::reopen) durable, unless it is. On a full disk, the file can still lack other changes.
    pub(crate) fn sync_reopening(&self) -> Result<()> {
        if !self.is_store || self.is_durably_open() {
            return Ok(());
        }

        self.sync_if_space()?;
        if !self.is_durably_open() && self.backend.names().stat(&self.path)?.is_some() {
            let _syncing = self.syncing.lock();
            self.backend.names().sync_file(&self.path)?;
        }
        self.state.lock().is_durably_open = true;
        Ok(())
    }

    /// Ends the file with `close`, and the `mark` of the journal if that is spent. Returns `false` if the disk is too full.
    ///
    /// The record is synced, unless the claims [have only grown](Self::has_only_grown).
    pub(crate) fn record_close(&self, close: Close, mark: Option<Mark>) -> Result<bool> {
        // The next run overwrites the progress frame, so a power loss could take a claim that only this frame has.
        if mark.is_some() && self.read(|manifest| manifest.journal.is_none()) {
            self.record([Change::Journal(mark)]);
        }

        let mut state = self.state.lock();
        if close.is_journal_spent {
            state.manifest.drop_journal();
            state.manifest.journal = mark;
        }
        state.manifest.close = Some(close);

        let written = match state.len {
            Some(_) => self.append(&mut state),
            None => self.replace(&mut state),
        };
        match written {
            Err(error) if error.verdict() == Verdict::NoSpace => return Ok(false),
            written => written?,
        }

        if let (Some(file), false) = (&state.file, state.has_only_grown) {
            sync_file(&**file)?;
        }
        Ok(true)
    }

    /// Writes changes without a sync, so that they survive the end of the process.
    ///
    /// A manifest that lacks a new claim is still true, so a failed write is left to the next sync.
    pub fn record(&self, changes: impl IntoIterator<Item = Change>) {
        let mut state = self.state.lock();
        self.hold(&mut state, changes);
        if state.holders == 0 {
            self.write_held(&mut state);
        }
    }

    /// Works like [`record`](Self::record), and leaves the changes to the next write or sync.
    pub(crate) fn record_later(&self, changes: impl IntoIterator<Item = Change>) {
        self.hold(&mut self.state.lock(), changes);
    }

    fn hold(&self, state: &mut State, changes: impl IntoIterator<Item = Change>) {
        let mut body = Vec::new();
        for change in changes {
            let len = body.len();
            codec::put_change(&mut body, &change);
            let is_extension = state.manifest.is_extended_by(&change);
            if state.manifest.apply(change) {
                state.has_only_grown &= is_extension;
            } else {
                body.truncate(len);
            }
        }
        if body.is_empty() || state.is_closed {
            return;
        }

        // A repair changes a store that stays closed.
        if let Some(close) = &mut state.manifest.close {
            close.overview = None;
        }

        state.sequence = state.sequence.saturating_add(1);
        state.held.extend(codec::frame(state.sequence, &body));
    }

    /// Calls `work`, and writes the changes that any thread records meanwhile with one call. A sync writes them earlier.
    pub(crate) fn record_together<T>(&self, work: impl FnOnce() -> T) -> T {
        self.state.lock().holders += 1;
        let result = work();

        let mut state = self.state.lock();
        self.write_held(&mut state);
        state.holders -= 1;
        result
    }

    /// Writes the changes that another thread's [`record_together`](Self::record_together) is holding back.
    pub(crate) fn write_now(&self) {
        self.write_held(&mut self.state.lock());
    }

    fn write_held(&self, state: &mut State) {
        if state.held.is_empty() || state.is_closed {
            return;
        }
        warn_if_failed(if state.has_grown_by(GROWTH_MAX) { self.replace(state) } else { self.append(state) });
    }

    /// Replaces a file that lacks changes, so that it has the records of a flush without waiting for a checkpoint.
    pub(crate) fn catch_up(&self) {
        let mut state = self.state.lock();
        if state.len.is_none() && !state.is_closed {
            warn_if_failed(self.replace(&mut state));
        }
    }

    /// Notes the ends of the records in a durable entry of the journal. The next write stores them.
    pub(crate) fn note_journalled<'p>(&self, ends: impl Iterator<Item = (&'p TopicPartition, Offset)>) {
        if !self.is_store {
            return;
        }

        let mut state = self.state.lock();
        for (partition, end) in ends.take(JOURNALLED_MAX) {
            state.manifest.note_journalled(partition, end);
        }
    }

    /// Advances the recorded mark of the journal. This takes one write, no sync and no further space in the file.
    pub(crate) fn record_progress(&self, mark: Mark) {
        let mut state = self.state.lock();
        state.manifest.journal = Some(mark);
        if !state.is_closed {
            warn_if_failed(self.append(&mut state));
        }
    }

    /// Makes the recorded changes durable.
    pub fn sync(&self) -> Result<()> {
        let _syncing = self.syncing.lock();
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(Error::Closed { dir: self.path.clone() });
        }
        state.has_only_grown = false;
        self.write_held(&mut state);
        if state.len.is_none() || self.has_lost_file(&state) {
            return Ok(self.replace(&mut state)?);
        }
        if state.has_grown_by(GROWTH_AT_SYNC) {
            self.replace_if_space(&mut state)?;
        }
        let sequence = Some(state.sequence);
        if state.synced == sequence {
            return Ok(());
        }
        let file = self.file(&mut state)?;
        drop(state);

        let synced = sync_file(&*file);

        let mut state = self.state.lock();
        match &synced {
            Ok(()) => {
                state.synced = state.synced.max(sequence);
                state.is_durably_open = state.manifest.close.is_none();
            }
            Err(_) => state.len = None,
        }
        Ok(synced?)
    }

    /// Works like [`sync`](Self::sync), but leaves the file as it is on a full disk.
    pub fn sync_if_space(&self) -> Result<()> {
        match self.sync() {
            Err(Error::Io(error)) if error.verdict() == Verdict::NoSpace => Ok(()),
            synced => synced,
        }
    }

    /// Works like [`sync`](Self::sync) after claims were withdrawn, so that their files may be removed.
    ///
    /// A deletion must work on a full disk. The file then has no valid claims until it is replaced.
    pub(crate) fn sync_before_removal(&self) -> Result<()> {
        match self.sync() {
            Err(Error::Io(error)) if error.verdict() == Verdict::NoSpace => Ok(self.clear()?),
            synced => synced,
        }
    }

    /// Durably records a change that withdraws a claim. Does nothing unless the directory is a store.
    pub(crate) fn withdraw(&self, change: Change) -> Result<()> {
        if !self.is_store {
            return Ok(());
        }
        self.record([change]);
        self.sync_before_removal()
    }

    /// Replaces the file if its first frame has other accepted losses than the manifest. On a full disk, it stays in use.
    pub(crate) fn move_losses_to_front(&self) -> Result<()> {
        let _syncing = self.syncing.lock();
        let mut state = self.state.lock();
        let accepted = &state.manifest.accepted;
        let is_current = accepted.is_empty() || *accepted == state.front_losses;
        // Without a length, the next sync replaces the file.
        if is_current || state.is_closed || state.len.is_none() {
            return Ok(());
        }
        self.replace_if_space(&mut state).or_else(ignore_full_disk)
    }

    /// Replaces the file with a snapshot, so that damage cannot remove only its last changes. On a full disk, it stays in use.
    pub(crate) fn compact(&self) -> Result<()> {
        let syncing = self.syncing.lock();
        let mut state = self.state.lock();
        self.write_held(&mut state);
        if state.len > Some(state.snapshot_len) && !state.is_closed {
            self.replace_if_space(&mut state).or_else(ignore_full_disk)?;
        }
        drop((state, syncing));

        self.sync_if_space()
    }

    /// Closes the file. Another process may own it from now on.
    pub(crate) fn close(&self) {
        let _syncing = self.syncing.lock();
        let mut state = self.state.lock();
        self.write_held(&mut state);
        state.is_closed = true;
        state.file = None;
    }

    /// Returns whether another program has removed or replaced the open file.
    fn has_lost_file(&self, state: &State) -> bool {
        state
            .file
            .as_deref()
            .is_some_and(|file| FileIdentity::of(file).check_name(self.backend.names(), &self.path).is_err())
    }

    fn file(&self, state: &mut State) -> Result<Arc<dyn RawFile>, IoError> {
        if let Some(file) = &state.file {
            return Ok(file.clone());
        }
        let file = self.backend.open(&self.path, OpenHow::Write)?;
        state.file = Some(file.clone());
        Ok(file)
    }

    /// Writes the held frames and a new progress frame over the old one.
    fn append(&self, state: &mut State) -> Result<(), IoError> {
        let mut frames = std::mem::take(&mut state.held);
        let Some(len) = state.len.take() else { return Ok(()) };
        let end = len + frames.len() as u64;
        frames.extend(codec::progress_frame(state.sequence, &state.manifest));

        let written_end = len + frames.len() as u64;
        let file = match self.file(state) {
            // Another program has removed it.
            Err(error) if error.verdict() == Verdict::Absent => return self.replace(state),
            file => file?,
        };
        write_all(&*file, len, Bytes::from(frames).into())?;
        state.len = Some(end);
        state.close_at = state.manifest.close.map(|_| end);

        self.extend_spare_space(state, written_end);
        Ok(())
    }

    /// Adds zeros to the file once half of those after `written_end` are used. A failure leaves the file valid.
    fn extend_spare_space(&self, state: &mut State, written_end: u64) {
        if !self.keeps_spare_space || state.spare_end >= written_end + SPARE_BYTES / 2 {
            return;
        }
        let Ok(file) = self.file(state) else { return };

        let zeros = Bytes::from(vec![0; SPARE_BYTES as usize]);
        if write_all(&*file, written_end, zeros.into()).is_ok() {
            state.spare_end = written_end + SPARE_BYTES;
        }
    }

    fn replace(&self, state: &mut State) -> Result<(), IoError> {
        state.held.clear();

        // A failed call may have replaced the file.
        state.len = None;
        state.file = None;
        state.sequence = state.sequence.saturating_add(1);

        state.has_only_grown = false;
        let mut bytes = codec::encode_with_losses(state.sequence, &state.manifest);
        let snapshot_len = bytes.len() as u64;
        if state.manifest.close.is_some() {
            bytes.extend(codec::progress_frame(state.sequence, &state.manifest));
        }
        file_limits::MANIFEST.replace(self.backend.names(), &self.path, &bytes)?;

        state.front_losses = state.manifest.accepted.clone();
        state.snapshot_len = snapshot_len;
        state.close_at = state.manifest.close.map(|_| snapshot_len);
        state.is_durably_open = state.close_at.is_none();
        state.len = Some(state.snapshot_len);
        state.spare_end = 0;
        state.synced = Some(state.sequence);

        if state.has_outdated_file {
            // Readers prefer the new file, so the removal need not be durable.
            self.backend.names().remove(&self.outdated_path())?;
            state.has_outdated_file = false;
        }
        Ok(())
    }

    /// Replaces a complete file. If a full disk leaves that file in place, it stays in use.
    fn replace_if_space(&self, state: &mut State) -> Result<(), IoError> {
        self.write_held(state);
        let file_len = || Some(self.backend.names().stat(&self.path).ok()??.len);
        let old_file_len = file_len();
        let old = (state.len, state.sequence, state.file.clone());
        let Err(error) = self.replace(state) else { return Ok(()) };

        // The failure can follow the rename.
        if error.verdict() != Verdict::NoSpace || old_file_len.is_none() || file_len() != old_file_len {
            return Err(error);
        }
        (state.len, state.sequence, state.file) = old;
        Ok(())
    }

    fn outdated_path(&self) -> PathBuf {
        self.path.with_file_name(OUTDATED_MANIFEST)
    }

    /// Durably voids the claims of the file, which needs no space.
    ///
    /// Fails if that would hide a loss that is not below its log start offset.
    fn clear(&self) -> Result<(), IoError> {
        let _syncing = self.syncing.lock();
        let mut state = self.state.lock();
        state.len = None;
        state.file = None;

        let is_current = self.backend.names().stat(&self.path)?.is_some();
        let path = if is_current { self.path.clone() } else { self.outdated_path() };
        let file = match self.backend.open(&path, OpenHow::Write) {
            Err(error) if error.verdict() == Verdict::Absent => return Ok(()),
            file => file?,
        };

        let bytes = self.backend.names().read(&path, file.len()?)?.unwrap_or_default();
        if codec::decode(&bytes).is_some_and(|stored| state.manifest.continues(&stored.manifest)) {
            match self.mark_outdated(&mut state, &path, &*file) {
                Err(error) if error.verdict() == Verdict::NoSpace => {}
                marked => return marked,
            }
        }

        let len = self.keep_losses(&state, &*file)?;
        file.submit(Op::SetLen { len: len as u64 }).wait().result?;
        sync_file(&*file)
    }

    /// Durably gives the `file` at `path` the name of an outdated manifest, unless it has that name already.
    fn mark_outdated(&self, state: &mut State, path: &Path, file: &dyn RawFile) -> Result<(), IoError> {
        let names = self.backend.names();
        state.has_outdated_file = true;

        if path == self.path {
            sync_file(file)?;
            names.rename(path, &self.outdated_path())?;
        }
        names.sync_dir(path.parent().expect("the manifest is in a directory"))
    }

    /// Makes the file start with the evidence of losses, and returns the length of that part.
    fn keep_losses(&self, state: &State, file: &dyn RawFile) -> Result<usize, IoError> {
        let Some(losses) = state.manifest.only_losses() else { return Ok(HEADER_LEN) };

        if let Some((front, len)) = self.read_front(&losses, file)?
            && front == losses.accepted
        {
            return Ok(len);
        }

        let bytes = Bytes::from(codec::encode(state.sequence, &losses));
        let refusal = match write_all(file, 0, bytes.clone().into()) {
            Ok(_) => return Ok(bytes.len()),
            Err(error) if error.verdict() == Verdict::NoSpace => error,
            Err(error) => return Err(error),
        };

        // A deletion must still work, even if that keeps a loss which has been withdrawn.
        match self.read_front(&losses, file)? {
            Some((_, len)) => Ok(len),
            None if state.manifest.has_current_losses() => Err(refusal),
            None => Ok(HEADER_LEN),
        }
    }

    /// Returns the losses and the end of the file's first frame, if it has at least all `losses` and no claim.
    fn read_front(
        &self,
        losses: &Manifest,
        file: &dyn RawFile,
    ) -> Result<Option<(Accepted, usize)>, IoError> {
        if !losses.unresolved.is_empty() {
            return Ok(None);
        }

        let mut stored = vec![0; file.len()? as usize];
        let count = file.read_at(&mut stored, 0)?;
        stored.truncate(count);

        let Some((front, len)) = codec::front_losses(&stored) else { return Ok(None) };
        let has_all = losses.accepted.iter().all(|(partition, lost)| front.get(partition) == Some(lost));
        Ok(has_all.then_some((front, len)))
    }
}

fn ignore_full_disk(error: IoError) -> Result<()> {
    if error.verdict() == Verdict::NoSpace { Ok(()) } else { Err(error.into()) }
}

fn warn_if_failed(written: Result<(), IoError>) {
    if let Err(error) = written {
        tracing::warn!(%error, "cannot update the manifest; the next checkpoint tries again");
    }
}

/// Includes the metadata, because a reduced length must be durable too.
fn sync_file(file: &dyn RawFile) -> Result<(), IoError> {
    file.submit(Op::Flush { metadata: true }).wait().result.map(drop)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_io_backends::{Call, Fault, Faulty, MemoryBackend};

    use super::*;
    use crate::files::manifest::Condition;

    const ROOT: &str = "/data";

    fn stored(disk: &MemoryBackend) -> Stored {
        let read = |name| disk.names().read(&Path::new(ROOT).join(name), u64::MAX).unwrap();
        let bytes = read(MANIFEST).or_else(|| read(OUTDATED_MANIFEST));
        Stored::decode(ROOT.as_ref(), bytes.as_deref()).unwrap()
    }

    fn topics_with_losses(disk: &MemoryBackend) -> Vec<String> {
        stored(disk).manifest.accepted.keys().map(|partition| partition.topic.clone()).collect()
    }

    fn accept(topic: &str) -> Change {
        Change::Accept(TopicPartition::new(topic, 0), Offset::ZERO..Offset::new(1))
    }

    /// Returns a disk with a manifest in which the topics `a` and `b` have a loss.
    fn disk_with_losses() -> Arc<MemoryBackend> {
        let disk = Arc::new(MemoryBackend::new());
        disk.names().create_dir_all(ROOT.as_ref()).unwrap();

        let writer = ManifestWriter::new(disk.clone(), ROOT.as_ref(), Stored::default(), true);
        writer.record([Change::MarkStore, accept("a"), accept("b")]);
        writer.sync().unwrap();
        disk
    }

    /// Opens the manifest on a disk that has no space for the `refused` calls.
    fn open(disk: &Arc<MemoryBackend>, refused: &'static [Call]) -> ManifestWriter {
        let full = Faulty::with_rule(disk.clone(), move |call, _, _| {
            refused.contains(&call).then(|| Fault::on_any().error(Fault::ENOSPC))
        });
        ManifestWriter::new(Arc::new(full), ROOT.as_ref(), stored(disk), true)
    }

    #[test]
    fn a_withdrawn_loss_does_not_return_on_a_full_disk() {
        let withdrawal = || Change::DeletePartition(TopicPartition::new("a", 0));

        let disk = disk_with_losses();
        let writer = open(&disk, &[Call::Replace]);
        writer.record([withdrawal()]);
        writer.clear().unwrap();
        assert_eq!(topics_with_losses(&disk), ["b"]);

        // A copy-on-write disk needs a checkpoint in between.
        let disk = disk_with_losses();
        let writer = open(&disk, &[]);
        writer.record([withdrawal()]);
        writer.move_losses_to_front().unwrap();
        open(&disk, &[Call::Replace, Call::Write]).clear().unwrap();
        assert_eq!(topics_with_losses(&disk), ["b"]);
    }

    #[test]
    fn a_withdrawal_does_not_fail_on_a_disk_that_refuses_overwrites() {
        let disk = disk_with_losses();
        let writer = open(&disk, &[Call::Replace, Call::Write]);

        writer.withdraw(Change::DeletePartition(TopicPartition::new("a", 0))).unwrap();

        assert!(stored(&disk).condition == Condition::Cleared);
        assert_eq!(topics_with_losses(&disk), ["a", "b"]);
    }

    #[test]
    fn the_file_stays_in_use_if_there_is_no_space_to_replace_it() {
        let disk = disk_with_losses();
        let writer = open(&disk, &[Call::Replace]);
        writer.record([Change::ResumePoint(
            (kseg_format::Uuid::ZERO, 0),
            vec![0; 2 * GROWTH_AT_SYNC as usize].into(),
        )]);

        for topic in ["c", "d"] {
            writer.record([accept(topic)]);
            writer.move_losses_to_front().unwrap();
            writer.sync().unwrap();
        }

        assert_eq!(topics_with_losses(&disk), ["a", "b", "c", "d"]);
    }
}
