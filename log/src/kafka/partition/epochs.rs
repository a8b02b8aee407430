//! The leader epochs of a log and their checkpoint file.
//!
//! The recovery of Kafka and of every release adds the epoch of each batch that it checks, if that is above the file's latest.
//! An append in such an epoch therefore leaves the file to a background task. A flush writes it before the recovery point passes the
//! batch, and so do a close and a swap of segments. Any other change by an append is written first.
//!
//! If that write does not fit on the disk, a recovery or a deletion empties the file instead. An open rebuilds an empty file.
//!
//! A log without replicas leaves its file empty while it has only [`FIRST_EPOCH`]. That saves the syncs of a write, and a read in each open.

use std::ops::Range;
use std::sync::Arc;

use kseg_format::checkpoint::EpochEntry;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::checkpoint::print_epochs;
use kseg_format::{LeaderEpoch, Offset};
use kseg_io_backends::{Op, OpenHow, Verdict};

use crate::error::{Error, Result};
use crate::file_limits;
use crate::kafka::leader_epoch::{EPOCH_JUMP_MAX, EpochEnd, LeaderEpochCache};
use crate::kafka::partition::{Inner, Log, Writer};
use crate::sync::Ordering;

/// The free disk space from which a store removes deleted records from its epoch checkpoint.
const TRIM_SPACE_MIN: u64 = 1 << 20;

/// The only entry of a log that has had no other leader and no deletion.
pub(crate) const FIRST_EPOCH: EpochEntry =
    EpochEntry { epoch: LeaderEpoch::new(0), start_offset: Offset::ZERO };

/// What the file of the leader epochs is known to have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EpochFile {
    Unknown,
    Empty,
    /// This version of the epochs.
    Has(u64),
}

/// # Leader epochs
impl Log {
    /// Records that leader epoch `epoch` starts at `offset`, and writes the leader epoch checkpoint.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a negative epoch or offset, [`Error::Closed`] or [`Error::Fenced`] if
    /// the log is not writable, or [`Error::Io`] if the write fails. [`Error::Policy`] if the topic is tiered and
    /// the epoch would replace one that has records.
    ///
    /// Source: Kafka `LeaderEpochFileCache.assign`.
    pub fn assign_epoch(&self, epoch: LeaderEpoch, offset: Offset) -> Result<()> {
        self.inner.write_waiting_records()?;
        self.inner.locked(|writer| {
            self.inner.check_writable()?;
            self.inner.assign_epoch(writer, epoch, offset)?;
            // An append may have added this epoch.
            self.inner.write_new_epochs()
        })
    }

    /// Returns the greatest leader epoch at or below `epoch` and its end offset, or `None` if that is
    /// unknown.
    ///
    /// Source: Kafka `UnifiedLog.endOffsetForEpoch`.
    pub fn end_offset_for_epoch(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        let log_end = self.log_end_offset();
        self.inner.epochs.read().end_offset_for(epoch, log_end)
    }

    /// Returns the leader epoch that contains `offset`, or `None` if it precedes the known epochs. Does no I/O.
    ///
    /// Source: Kafka `LeaderEpochFileCache.epochForOffset`.
    pub fn epoch_for_offset(&self, offset: Offset) -> Option<LeaderEpoch> {
        self.inner.epochs.read().epoch_for_offset(offset)
    }

    /// Returns the latest leader epoch, if any.
    pub fn latest_epoch(&self) -> Option<LeaderEpoch> {
        self.inner.epochs.read().latest().map(|e| e.epoch)
    }
}

impl Inner {
    /// Writes the leader epochs to their file, atomically and durably, unless it has them.
    pub(crate) fn write_epochs(&self) -> Result<()> {
        let mut stored = self.epoch_file.lock();
        let epochs = self.epochs.read();
        let version = self.epochs.version();
        let text = (*stored != EpochFile::Has(version)).then(|| print_epochs(epochs.entries()));
        let first_start = match epochs.entries() {
            [only] if self.mode.is_only_copy() && only.epoch == FIRST_EPOCH.epoch => Some(only.start_offset),
            [] if self.mode.has_reserve() => Some(Offset::ZERO),
            _ => None,
        };
        drop(epochs);

        if let Some(text) = text {
            let is_implied =
                first_start.is_some_and(|start| start == Offset::ZERO || self.saves_reserve(start));
            let was_empty = std::mem::replace(&mut *stored, EpochFile::Unknown) == EpochFile::Empty;
            if !(is_implied && (was_empty || self.has_empty_epoch_file()?)) {
                file_limits::CHECKPOINT.replace(
                    self.backend.names(),
                    &self.dir.join(LEADER_EPOCHS),
                    &text,
                )?;
            }
            *stored = EpochFile::Has(version);
        }

        let _unchanged = self.epochs.read();
        if self.epochs.version() == version {
            self.has_unwritten_epoch.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Writes the file if it lacks the epoch of an appended batch. The caller keeps the log from being closed.
    pub(crate) fn write_new_epochs(&self) -> Result<()> {
        if !self.has_unwritten_epoch.load(Ordering::Acquire) {
            return Ok(());
        }
        match self.write_epochs() {
            // The directory has been deleted.
            Err(Error::Io(error)) if error.verdict() == Verdict::Absent => Ok(()),
            Err(full) if full.is_disk_full() && self.has_empty_epoch_file()? => self.clear_epoch_file(full),
            written => written,
        }
    }

    /// Returns whether a store on a full disk leaves an empty file as it is, although its first epoch has moved to `start`.
    ///
    /// The entry would take a block of the reserve. Only after retention can it be the sole evidence of the log start.
    fn saves_reserve(&self, start: Offset) -> bool {
        let has_other_evidence = || {
            self.has_unwritten_epoch.load(Ordering::Acquire)
                || self.segments().first_base().is_some_and(|first| first < start)
        };
        self.mode.has_reserve() && has_other_evidence() && self.has_less_space_than(TRIM_SPACE_MIN)
    }

    /// Works like [`write_epochs`](Self::write_epochs). On a full disk it empties the file, so that the next open finds the
    /// epochs in the batches. Each flush then tries the write again.
    pub(crate) fn write_or_clear_epochs(&self) -> Result<()> {
        match self.write_epochs() {
            Err(full) if full.is_disk_full() => self.clear_epoch_file(full),
            written => written,
        }
    }

    /// Keeps an unwritten epoch from stopping the flush or the roll of a deletion on a full disk.
    pub(super) fn write_or_clear_new_epochs(&self) -> Result<()> {
        if self.has_unwritten_epoch.load(Ordering::Acquire) { self.write_or_clear_epochs() } else { Ok(()) }
    }

    fn has_empty_epoch_file(&self) -> Result<bool> {
        Ok(self.backend.names().stat(&self.dir.join(LEADER_EPOCHS))?.is_none_or(|stat| stat.len == 0))
    }

    /// Durably empties the file, or returns the error `full` if the batches cannot replace it.
    #[cold]
    fn clear_epoch_file(&self, full: Error) -> Result<()> {
        if !self.has_rebuildable_epochs() {
            return Err(full);
        }

        let mut stored = self.epoch_file.lock();
        *stored = EpochFile::Unknown;
        self.has_unwritten_epoch.store(true, Ordering::Release);

        let file = match self.backend.open(&self.dir.join(LEADER_EPOCHS), OpenHow::Write) {
            Err(error) if error.verdict() == Verdict::Absent => return Ok(()),
            file => file?,
        };
        file.submit(Op::SetLen { len: 0 }).wait().result?;
        file.submit(Op::Flush { metadata: true }).wait().result?;
        Ok(())
    }

    /// Returns whether the local batches show where each epoch starts.
    fn has_rebuildable_epochs(&self) -> bool {
        let has_all_batches = !self.is_tiered() && !self.config().cleanup_policy.compact;
        self.epochs.read().is_empty() || (has_all_batches && !self.mode.has_reserve())
    }

    /// Works like [`write_new_epochs`](Self::write_new_epochs) without the writer lock.
    #[inline]
    pub(crate) fn flush_new_epochs(&self) -> Result<()> {
        if !self.has_unwritten_epoch.load(Ordering::Acquire) {
            return Ok(());
        }

        let _not_closed_meanwhile = self.file_tasks.read();
        self.check_open()?;
        self.write_new_epochs()
    }

    /// Removes the epochs that start at or after `end`.
    pub(crate) fn truncate_epochs(self: &Arc<Self>, writer: &mut Writer, end: Offset) {
        if self.epochs.write().truncate_from_end(end) {
            writer.has_stale_epoch_file = true;
            self.write_epochs_later(writer);
        }
    }

    /// Replaces the epochs. Their file follows in the background, or else before the next append.
    pub(crate) fn set_epochs(self: &Arc<Self>, writer: &mut Writer, epochs: LeaderEpochCache) {
        *self.epochs.write() = epochs;
        writer.has_stale_epoch_file = true;
        self.write_epochs_later(writer);
    }

    /// Stores the epochs of `source`, whose batches this log has copied. Those do not show an epoch without records.
    pub(crate) fn take_epochs_of(self: &Arc<Self>, source: &Inner) -> Result<()> {
        let epochs = source.epochs.read().clone();
        self.locked(|writer| {
            let copied = self.epochs.read().clone();
            let latest = |epochs: &LeaderEpochCache| epochs.latest().map(|entry| entry.epoch);
            // The source's file may lack epochs that its batches have.
            if copied != epochs && latest(&copied) <= latest(&epochs) {
                *self.epochs.write() = epochs;
                writer.has_stale_epoch_file = true;
            }
            self.settle_epoch_file(writer)
        })
    }

    /// Makes the removal of epochs durable. After a crash, a stale epoch would claim the next batches.
    pub(crate) fn settle_epoch_file(&self, writer: &mut Writer) -> Result<()> {
        if writer.has_stale_epoch_file {
            self.write_epochs()?;
            writer.has_stale_epoch_file = false;
        }
        Ok(())
    }

    /// Returns the epochs of the batches in `offsets`. Epochs only grow, so each takes one binary search.
    pub(crate) fn search_epochs(&self, offsets: Range<Offset>) -> kseg_segment::Result<LeaderEpochCache> {
        let segments = self.segments();
        let header_at =
            |offset| Ok::<_, kseg_segment::Error>(segments.batch_at(offset)?.map(|(_, batch)| batch.header));
        let mut epochs = LeaderEpochCache::new();

        let mut start = offsets.start;
        while start < offsets.end
            && let Some(first) = header_at(start)?.filter(|first| first.base_offset() < Some(offsets.end))
        {
            if let (Some(epoch), Some(base)) = (first.leader_epoch(), first.base_offset()) {
                // A batch with a negative epoch has none.
                let _ = epochs.assign(epoch, base.max(offsets.start));
            }

            let mut later = first.next_offset().max(start.next())..offsets.end;
            while !later.is_empty() {
                let middle = Offset::new(later.start.get().midpoint(later.end.get() - 1));
                if header_at(middle)?.is_some_and(|batch| batch.leader_epoch() <= first.leader_epoch()) {
                    later.start = middle.next();
                } else {
                    later.end = middle;
                }
            }
            start = later.start;
        }
        Ok(epochs)
    }

    /// Adds the epoch of a batch that is about to be appended at `offset`.
    pub(crate) fn assign_epoch_of_batch(
        self: &Arc<Self>,
        writer: &mut Writer,
        epoch: LeaderEpoch,
        offset: Offset,
    ) -> Result<()> {
        let is_next =
            |latest: LeaderEpoch| (1..=EPOCH_JUMP_MAX).contains(&epoch.get().saturating_sub(latest.get()));
        let is_recoverable = self.epochs.read().latest().is_none_or(|latest| is_next(latest.epoch));
        if !is_recoverable || writer.has_stale_epoch_file || self.mode.is_only_copy() {
            return self.assign_epoch(writer, epoch, offset);
        }

        self.assign_in_memory(epoch, offset)?;
        self.has_unwritten_epoch.store(true, Ordering::Release);
        writer.for_append(|writer| self.write_epochs_later(writer));
        Ok(())
    }

    /// Returns whether the epochs have changed.
    fn assign_in_memory(&self, epoch: LeaderEpoch, offset: Offset) -> Result<bool> {
        let log_end = self.marks().log_end.offset;
        let epochs = self.epochs.read();
        let last_used = epochs.entries().iter().rfind(|entry| entry.start_offset < log_end);
        let replaces_used = !epochs.knows(epoch, offset)
            && last_used.is_some_and(|last| last.epoch >= epoch || last.start_offset >= offset);
        drop(epochs);
        if replaces_used {
            self.check_not_tiered()?;
        }

        self.epochs.write().assign(epoch, offset)
    }

    pub(crate) fn assign_epoch(&self, writer: &mut Writer, epoch: LeaderEpoch, offset: Offset) -> Result<()> {
        let before = self.epochs.read().clone();
        if self.assign_in_memory(epoch, offset)?
            && let Err(e) = self.write_epochs()
        {
            // Roll back, so that a retry writes the file.
            *self.epochs.write() = before;
            writer.has_stale_epoch_file = true;
            return Err(e);
        }
        Ok(())
    }

    /// Removes the offsets below `start` from the epochs, and from their file in the background.
    ///
    /// On a full disk, a store saves its reserve and leaves the file as it is, if the start file shows the deletion. Each
    /// open trims the epochs again.
    pub(crate) fn trim_epochs(self: &Arc<Self>, writer: &mut Writer, start: Offset) {
        let has_changed = self.epochs.write().truncate_from_start(start);
        let saves_space = || {
            self.mode.is_only_copy()
                && self.recorder.stored_start() >= Some(start)
                && self.has_less_space_than(TRIM_SPACE_MIN)
        };
        if has_changed && !saves_space() {
            self.write_epochs_later(writer);
        }
    }

    /// Writes the epoch checkpoint in the background. Until then, the file may have stale epochs outside the log.
    pub(crate) fn write_epochs_later(self: &Arc<Self>, writer: &mut Writer) {
        self.defer_file_task(&mut writer.deferred, "leader-epoch-cache-flush", |log| {
            match log.write_epochs() {
                // The directory has been deleted.
                Err(Error::Io(error)) if error.verdict() == Verdict::Absent => Ok(()),
                written => written,
            }
        });
    }
}
