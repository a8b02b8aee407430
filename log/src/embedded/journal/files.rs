//! Creating, closing and removing the files of the shared journal.

use std::io::ErrorKind;
use std::sync::Arc;

use kseg_journal::Journal;

use super::SharedJournal;
use super::stalled::first_error;
use crate::error::{Error, Result};

/// The journal takes at most one part in this many of the free disk space.
const DISK_PARTS: u64 = 8;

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
    /// That of this run, which the first commit creates.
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
    pub(super) fn keep_replayed(&self) {
        let mut files = self.files.lock();
        assert!(!matches!(files.on_disk, OnDisk::Live(_)), "a replay precedes the first commit");
        files.on_disk = OnDisk::Replayed;
    }

    /// Returns the journal if it exists, without waiting for its creation.
    pub(crate) fn created(&self) -> Option<Arc<Journal>> {
        self.created.lock().upgrade()
    }

    /// Returns the number of bytes that a replay would read.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.created().map_or(0, |journal| journal.used_bytes())
    }

    /// Returns the journal, creating it if necessary.
    pub(super) fn open(&self) -> Result<Arc<Journal>> {
        if let Some(journal) = self.created() {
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

        let size_max = size_max.min(self.free_space() / DISK_PARTS);
        let created = self.create(&mut files, size_max);
        let journal = Arc::new(created.inspect_err(|error| self.shared.health.note(error))?);

        files.on_disk = OnDisk::Live(Arc::clone(&journal));
        *self.created.lock() = Arc::downgrade(&journal);
        Ok(journal)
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
