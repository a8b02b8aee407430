//! Creating, continuing, closing and removing the files of the shared journal.

use std::io::ErrorKind;

use std::sync::{Arc, Weak};

use kseg_io_backends::Verdict;
use kseg_journal::{Journal, Mark};

use super::SharedJournal;
use super::claim::Claim;
use super::stalled::first_error;
use crate::error::{Error, Result};
use crate::kafka::partition::Inner;
use crate::sync::Ordering;

/// The journal takes at most one part in this many of the free disk space.
const DISK_PARTS: u64 = 8;
/// The size limit of a journal that takes no records, and only shows that its store is open.
const DISABLED_SIZE_MAX: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Files {
    /// The size limit, once the journal is enabled.
    size_max: Option<u64>,
    on_disk: OnDisk,
    is_closed: bool,
}

/// The journal that is on disk.
#[derive(Default)]
enum OnDisk {
    #[default]
    Nothing,
    /// Perhaps the files of a failed creation, which have no entries.
    Unfinished,
    /// Files without entries, whose claim may or may not be durable.
    Unclaimed,
    /// That of a crashed run, whose records do not fit in their segments.
    Replayed,
    /// That of this run, which the first commit creates unless a closed store had it.
    Live(Arc<Journal>),
}

impl SharedJournal {
    /// Sets the size limit, unless it is set already.
    pub(crate) fn enable(self: &Arc<Self>, size_max: u64) {
        self.files.lock().size_max.get_or_insert(size_max);

        // During the replay, a retry could remove the journal before all logs have their records.
        if self.has_replayed() {
            self.retry_later();
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.files.lock().size_max.is_some()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.files.lock().is_closed
    }

    /// Returns whether the journal of a crashed run is still needed.
    pub(crate) fn has_replayed(&self) -> bool {
        matches!(self.files.lock().on_disk, OnDisk::Replayed)
    }

    /// Keeps the journal of a crashed run until its records are flushed.
    pub(crate) fn keep_replayed(&self) {
        let mut files = self.files.lock();
        assert!(!matches!(files.on_disk, OnDisk::Live(_)), "a replay precedes the first commit");
        files.on_disk = OnDisk::Replayed;
    }

    /// Returns the journal if it exists, without waiting for its creation.
    pub(crate) fn created(&self) -> Option<Arc<Journal>> {
        self.shared.store.journal.lock().upgrade()
    }

    /// Returns the number of bytes that wait for a checkpoint.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.created().map_or(0, |journal| journal.used_bytes().saturating_sub(journal.kept_bytes()))
    }

    /// Returns the journal, creating it if necessary.
    pub(crate) fn open(&self) -> Result<Arc<Journal>> {
        if let Some(journal) = self.created() {
            if self.is_oversized.load(Ordering::Relaxed) {
                journal.limit_size(self.free_space() / DISK_PARTS);
                self.is_oversized.store(false, Ordering::Relaxed);
            }
            return Ok(journal);
        }
        self.free_replayed()?;

        let mut files = self.files.lock();
        if let OnDisk::Live(journal) = &files.on_disk {
            return Ok(Arc::clone(journal));
        }
        self.shared.health.check()?;
        let Some(size_max) = files.size_max.filter(|_| !files.is_closed) else {
            return Err(Error::ShutDown { dir: self.dir.clone() });
        };

        let created = self.create(&mut files, size_max.min(self.free_space() / DISK_PARTS));
        let journal = created.inspect_err(|error| self.shared.health.note(error))?;
        Ok(self.start_using(&mut files, journal))
    }

    /// Returns the size limit for a resumed journal, which a commit lowers to the part that the disk can spare.
    pub(crate) fn resumed_size_max(size_max: Option<u64>) -> u64 {
        size_max.filter(|&bytes| bytes > 0).unwrap_or(DISABLED_SIZE_MAX)
    }

    fn start_using(&self, files: &mut Files, journal: Journal) -> Arc<Journal> {
        let journal = Arc::new(journal);
        files.on_disk = OnDisk::Live(Arc::clone(&journal));
        *self.shared.store.journal.lock() = Arc::downgrade(&journal);
        journal
    }

    /// Continues the spent journal of a closed store after `mark`. Removes it if there is no mark, or if it is damaged.
    pub(crate) fn resume_or_remove(&self, mark: Option<Mark>, size_max: Option<u64>) -> Result<()> {
        if self.created().is_some() {
            return Ok(());
        }

        let size_max = Self::resumed_size_max(size_max);
        let resumed = match mark.map(|mark| Journal::resume(self.backend.clone(), &self.dir, mark, size_max))
        {
            // The first write to a file in a container's image copies it.
            Some(Err(error)) if error.verdict() == Verdict::NoSpace => None,
            resumed => resumed.transpose()?.flatten(),
        };
        let Some(journal) = resumed else { return self.remove_files() };
        self.continue_with(journal);
        Ok(())
    }

    /// Starts to use the resumed `journal` of a closed store.
    pub(crate) fn continue_with(&self, journal: Journal) {
        self.is_oversized.store(true, Ordering::Relaxed);
        *self.claim.lock() = Claim::Recorded(journal.mark());
        self.start_using(&mut self.files.lock(), journal);
    }

    /// Returns whether the journal still has frames of earlier runs.
    pub(crate) fn has_kept_frames(&self) -> bool {
        self.created().is_some_and(|journal| journal.kept_bytes() > 0)
    }

    /// Makes a `log` that has just been opened leave the journal before a removal, if earlier runs may have left its chunks.
    pub(crate) fn admit_kept(self: &Arc<Self>, log: &Inner) {
        if self.has_kept_frames() {
            log.store.journal.gate.lock().journal = Some(Arc::clone(self) as _);
        }
    }

    /// Removes the entries of a closed journal, which must be durable elsewhere. Only a store keeps the empty files.
    pub(crate) fn empty(&self) -> Result<()> {
        let manifest = &self.shared.store.manifest;
        if !manifest.is_store() && !self.is_enabled() && !self.has_replayed() {
            return Ok(());
        }

        if let (Some(journal), true) = (self.created(), manifest.is_store()) {
            manifest.sync_reopening()?;
            *self.claim.lock() = Claim::Withdrawn;
            match journal.clear() {
                Ok(()) => return Ok(()),
                Err(error @ kseg_journal::Error::Io(_)) => return Err(self.convert(&error)),
                Err(_) => {}
            }
        }

        *self.shared.store.journal.lock() = Weak::new();
        self.remove_files()
    }

    /// Returns the mark of the spent journal of a store. Creates the files if there are none, unless the disk is full.
    ///
    /// They let the next run start without a sync, and show that no journal is lost if the manifest is.
    pub(crate) fn last_mark(&self) -> Result<Option<Mark>> {
        if let Some(journal) = self.created() {
            return Ok(Some(journal.mark()));
        }

        match Journal::create(self.backend.clone(), &self.dir, 0) {
            Ok(journal) => Ok(Some(journal.mark())),
            Err(error) if error.verdict() == Verdict::NoSpace => self.remove_files().map(|()| None),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates and claims the journal, after removing the files that an earlier attempt has left.
    fn create(&self, files: &mut Files, size_max: u64) -> Result<Journal> {
        if matches!(files.on_disk, OnDisk::Unclaimed) {
            self.withdraw_claim()?;
            files.on_disk = OnDisk::Unfinished;
        }
        if matches!(files.on_disk, OnDisk::Unfinished) && kseg_journal::exists(&*self.backend, &self.dir)? {
            // The removal of the second file must be durable first, because it would look like damage alone.
            self.backend.names().sync_dir(&self.dir)?;
            kseg_journal::remove(&*self.backend, &self.dir)?;
        }

        let created = Journal::create(self.backend.clone(), &self.dir, size_max);
        if created.as_ref().is_err_and(|error| error.kind() != ErrorKind::AlreadyExists) {
            files.on_disk = OnDisk::Unfinished;
        }
        let journal = created?;

        self.claim_files(&journal).inspect_err(|_| files.on_disk = OnDisk::Unclaimed)?;
        Ok(journal)
    }

    /// Adds `entry` to the journal of a crashed run, if that is still on disk and takes it, and then calls `deliver`.
    pub(super) fn commit_to_replayed(&self, entry: &[u8], deliver: impl FnOnce()) -> Result<()> {
        let _freeing = self.lock_freeing();
        let files = self.files.lock();
        if files.is_closed || !matches!(files.on_disk, OnDisk::Replayed) {
            return Ok(());
        }
        self.shared.health.check()?;

        let appended =
            kseg_journal::internal::append_to_replayed(&*self.backend, &self.dir, entry).map_err(Error::from);
        drop(files);

        if appended.inspect_err(|error| self.shared.health.note(error))? {
            deliver();
        }
        Ok(())
    }

    /// Flushes the records of a crashed run's journal and removes it, if it is still on disk.
    pub(super) fn free_replayed(&self) -> Result<()> {
        if !self.has_replayed() {
            return Ok(());
        }
        let _freeing = self.lock_freeing();
        if !self.has_replayed() {
            return Ok(());
        }
        first_error(self.flush_touched(None)?)?;
        self.list_topics()?;

        let mut files = self.files.lock();
        if files.is_closed {
            return Err(Error::ShutDown { dir: self.dir.clone() });
        }
        self.remove_files().inspect_err(|error| self.shared.health.note(error))?;
        files.on_disk = OnDisk::Nothing;
        Ok(())
    }

    /// Removes the journal's files, whose entries must be durable elsewhere.
    pub(crate) fn remove_files(&self) -> Result<()> {
        self.withdraw_claim()?;
        if kseg_journal::exists(&*self.backend, &self.dir)? {
            kseg_journal::remove(&*self.backend, &self.dir)?;
        }
        Ok(())
    }

    /// Stops using the files, and waits for a running commit or checkpoint. Later commits flush their logs.
    pub(crate) fn close(&self) {
        self.files.lock().is_closed = true;
        if let Some(journal) = self.created() {
            journal.stop();
        }
    }
}
