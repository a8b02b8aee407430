//! Keeps the [checkpoint](Checkpoint) of a standalone log up to date.
//!
//! | Event | The file is |
//! |---|---|
//! | A flush of a log that [keeps evidence](Inner::keeps_evidence) | Overwritten before the flush is acknowledged, and synced within a second |
//! | An open, a roll or a close | Synced |
//! | A deletion or a truncation | Synced before any segment changes |
//!
//! Lock order: the writer lock, the checkpoint, the marks.
//!
//! A durable append therefore takes four calls: the write, the sync, a check of the file's name, and the write of the durable end.

use std::sync::{Arc, Weak};

use kseg_format::Offset;
use kseg_io_backends::Op;
use kseg_io_backends::internal::SlotFile;

use crate::error::Result;
use crate::files::state::Checkpoint;
use crate::kafka::partition::Inner;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::marks::Marks;
use crate::own_files::STATE;

/// The longest time for which a power loss can take back the durable end.
const SYNC_DELAY_MS: u64 = 1000;

/// The checkpoint of an open log.
#[derive(Debug)]
pub(crate) struct OpenCheckpoint {
    /// The last value written.
    stored: Checkpoint,
    /// The offset to which the log is being truncated. The marks are still higher, and a background task may store them.
    ceiling: Option<Offset>,
    /// Set by the first write.
    file: Option<SlotFile>,
    /// Whether a task will sync the file.
    is_sync_scheduled: bool,
    /// The log, for that task. Set once the log is open.
    log: Weak<Inner>,
}

impl OpenCheckpoint {
    pub(super) fn new(stored: Checkpoint) -> Self {
        OpenCheckpoint { stored, ceiling: None, file: None, is_sync_scheduled: false, log: Weak::new() }
    }

    fn file(&mut self, log: &Inner) -> Result<&mut SlotFile> {
        let file = match self.file.take() {
            Some(file) => file,
            None => SlotFile::open(log.backend.clone(), log.dir.join(STATE))?.0,
        };
        Ok(self.file.insert(file))
    }

    /// Returns the stored value after `change`, without any offset that a running truncation removes.
    fn changed(&self, change: impl FnOnce(&mut Checkpoint)) -> Checkpoint {
        let mut next = self.stored;
        change(&mut next);

        if let Some(ceiling) = self.ceiling {
            next.recovery_point = next.recovery_point.min(ceiling);
            next.high_watermark = next.high_watermark.min(ceiling);
        }
        next
    }
}

impl Inner {
    /// Records the durable `end` of a flush that has `begun` with these marks. A failure only makes the evidence lag.
    pub(super) fn checkpoint_flushed(&self, end: Offset, begun: &Marks) {
        let Some(checkpoint) = self.checkpoint.as_ref().filter(|_| self.keeps_evidence) else { return };
        let mut checkpoint = checkpoint.lock();

        // A truncation sets the ceiling before it counts itself, and lifts it afterwards.
        if self.marks().truncations != begun.truncations || self.check_open().is_err() {
            return;
        }
        let next = checkpoint.changed(|stored| {
            stored.recovery_point = stored.recovery_point.max(end);
            stored.high_watermark = stored.recovery_point;
            stored.closed_at = None;
        });

        let written = checkpoint.file(self).and_then(|file| Ok(file.write(next.print().as_bytes())?));
        // Even a failed write may have reached the file, so a truncation must lower it.
        checkpoint.stored = next;
        let needs_task = !std::mem::replace(&mut checkpoint.is_sync_scheduled, true);
        let log = checkpoint.log.clone();
        drop(checkpoint);

        self.background_errors.note("checkpoint", written);
        if needs_task && let Some(log) = log.upgrade() {
            let task = log.timed_task(|log| log.background_errors.note("checkpoint", log.sync_checkpoint()));
            self.scheduler.schedule("sync-checkpoint", SYNC_DELAY_MS, Box::new(move || _ = task()));
        }
    }

    /// Durably withdraws the record of a clean close, if a full disk has kept the open from doing so.
    ///
    /// Until then, a new segment or log start would look [left over](crate::inspect::read_only::left_over).
    pub(super) fn withdraw_close(&self) -> Result<()> {
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        let mut checkpoint = checkpoint.lock();
        if checkpoint.stored.closed_at.is_none() || self.check_open().is_err() {
            return Ok(());
        }

        let next = checkpoint.changed(|stored| stored.closed_at = None);
        checkpoint.file(self)?.store(next.print().as_bytes())?;
        checkpoint.stored = next;
        Ok(())
    }

    /// Syncs and closes the file. Flushes continue meanwhile.
    fn sync_checkpoint(&self) -> Result<()> {
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        let mut checkpoint = checkpoint.lock();
        checkpoint.is_sync_scheduled = false;
        let written = checkpoint.file.as_ref().and_then(SlotFile::written_file);
        checkpoint.file.iter_mut().for_each(SlotFile::release);
        drop(checkpoint);

        if let Some(file) = written {
            file.submit(Op::Flush { metadata: false }).wait().result?;
        }
        Ok(())
    }

    /// Closes the file of a log that is about to release its folder.
    pub(super) fn release_checkpoint(&self) {
        if let Some(checkpoint) = &self.checkpoint {
            checkpoint.lock().file = None;
        }
    }

    /// Applies `change` and stores the checkpoint if it differs or `always` is set. Does nothing without a checkpoint file.
    fn update_checkpoint(&self, always: bool, change: impl FnOnce(&mut Checkpoint)) -> Result<()> {
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        let mut checkpoint = checkpoint.lock();

        let next = checkpoint.changed(change);
        if always || checkpoint.stored != next {
            checkpoint.file(self)?.store(next.print().as_bytes())?;
            checkpoint.stored = next;
        }
        Ok(())
    }

    /// Stores the current offsets after `change`. If this fails, the old checkpoint only causes more recovery.
    fn checkpoint_progress(&self, change: impl FnOnce(&mut Checkpoint, &Marks)) -> Result<()> {
        let written = self.update_checkpoint(true, |stored| {
            let marks = self.marks();
            stored.log_start = stored.log_start.max(marks.log_start);
            stored.high_watermark = marks.high_watermark.offset;
            stored.closed_at = None;
            change(stored, &marks);
        });
        self.tolerate_full_disk(written)
    }

    /// Turns a full disk into a background error. The caller must still be able to open the log and free space.
    pub(super) fn tolerate_full_disk(&self, written: Result<()>) -> Result<()> {
        if written.as_ref().is_err_and(|error| error.is_disk_full()) {
            self.background_errors.note("checkpoint", written);
            return Ok(());
        }
        written
    }

    /// Stores the offsets of a log whose segments reach each other from `complete_from` on.
    pub(super) fn checkpoint_opened(self: &Arc<Self>, complete_from: Option<Offset>) -> Result<()> {
        if let Some(checkpoint) = &self.checkpoint {
            // The next write must have these values, also if the disk refuses this one.
            let mut checkpoint = checkpoint.lock();
            checkpoint.log = Arc::downgrade(self);
            checkpoint.stored.complete_from = complete_from;
        }
        self.checkpoint_progress(|stored, marks| stored.recovery_point = marks.durable)
    }

    pub(crate) fn checkpoint_closed(&self) -> Result<()> {
        self.checkpoint_progress(|stored, marks| {
            stored.recovery_point = marks.durable;

            // This tells the first segment from an earlier one that a copy of the log leaves in place.
            let first = self.segments().as_slice().first().map(|first| first.base_offset());
            stored.complete_from = stored.complete_from.map(|from| from.max(first.unwrap_or(from)));
            stored.closed_at = self.segments().active().map(|last| (last.base_offset(), last.size()));
        })
    }

    /// Schedules a checkpoint after the flush of a roll, so that recovery can skip the sealed segment.
    pub(crate) fn checkpoint_rolled(self: &Arc<Self>, deferred: &mut Deferred) {
        // A log that keeps evidence has recorded that flush like any other.
        if self.checkpoint.is_some() && !self.keeps_evidence {
            self.defer_file_task(deferred, "checkpoint", 0, |log| {
                log.checkpoint_progress(|stored, marks| stored.recovery_point = marks.durable)
            });
        }
    }

    /// Stores the log start offset, unless a full disk refuses that.
    pub(crate) fn checkpoint_log_start(&self) -> Result<()> {
        self.tolerate_full_disk(self.store_log_start())
    }

    /// Stores the log start offset.
    pub(crate) fn store_log_start(&self) -> Result<()> {
        self.update_checkpoint(false, |stored| stored.log_start = self.marks().log_start)
    }

    /// Withdraws the claim to the segments below the log start offset, so that the next open does not take them for lost.
    pub(super) fn checkpoint_before_deletion(&self) -> Result<()> {
        let Some(checkpoint) = self.checkpoint.as_ref().filter(|_| self.keeps_evidence) else {
            return Ok(());
        };
        match self.store_log_start() {
            // A copy-on-write disk refuses even the overwrite. The next write restores the file.
            Err(error) if error.is_disk_full() => {
                let mut checkpoint = checkpoint.lock();
                checkpoint.stored.log_start = self.marks().log_start;
                let cleared = checkpoint.file(self).and_then(|file| Ok(file.clear()?));
                if cleared.is_ok() {
                    checkpoint.stored.closed_at = None;
                }
                self.tolerate_full_disk(cleared)
            }
            stored => stored,
        }
    }

    /// Withdraws the claim that segments cover the offsets below `base`, where a segment is about to start after a gap.
    pub(super) fn checkpoint_before_gap(&self, base: Offset) -> Result<()> {
        self.update_checkpoint(false, |stored| {
            stored.complete_from = stored.complete_from.map(|from| from.max(base))
        })
    }

    /// Lowers the stored recovery point and high watermark to `end`, to which the log is about to be truncated.
    ///
    /// No checkpoint exceeds `end` until [`checkpoint_truncated`](Self::checkpoint_truncated). The caller holds the writer lock.
    pub(crate) fn checkpoint_before_truncation(&self, end: Offset) -> Result<()> {
        if let Some(checkpoint) = &self.checkpoint {
            let ceiling = &mut checkpoint.lock().ceiling;
            *ceiling = Some(ceiling.map_or(end, |earlier| earlier.min(end)));
        }
        self.update_checkpoint(false, |_| ())
    }

    /// Lowers the stored offsets. This must succeed before the next append reuses them.
    pub(crate) fn checkpoint_truncated(&self) -> Result<()> {
        let Some(checkpoint) = &self.checkpoint else { return Ok(()) };
        // After a compaction, there is nothing to lower, and a running flush may be ahead of the marks.
        let has_truncated = checkpoint.lock().ceiling.take().is_some();

        self.update_checkpoint(false, |stored| {
            let marks = self.marks();
            let active = self.segments().active().map(|active| active.base_offset());
            stored.log_start = stored.log_start.min(marks.log_start);
            if has_truncated {
                stored.recovery_point = stored.recovery_point.min(marks.durable);
                stored.high_watermark = stored.high_watermark.min(marks.high_watermark.offset);
                stored.complete_from = stored.complete_from.min(active);
            }
        })
    }
}
