//! Keeps the [state](LogState) of a standalone log up to date.
//!
//! | Event | The file is |
//! |---|---|
//! | A flush, if the file [is evidence](StateFile::is_evidence) | Overwritten before the flush is acknowledged, and synced within a second |
//! | An open or a close | Synced, unless it has the same offsets already |
//! | A deletion or a truncation | Synced before any segment changes |
//! | The first roll or swap after an open | Synced without the record of the close, which would make new files look [left over](crate::inspect::read_only::left_over) |
//!
//! A durable append therefore takes four calls: the write, the sync, a check of the file's name, and the write of the durable end.

use std::sync::{Arc, Weak};

use kseg_format::Offset;
use kseg_io_backends::Op;
use kseg_io_backends::internal::SlotFile;

use crate::error::{Error, Result};
use crate::files::state::LogState;
use crate::kafka::partition::Inner;
use crate::kafka::partition::marks::Marks;
use crate::own_files::STATE;
use crate::sync::Mutex;

/// The longest time for which a power loss can take back the durable end.
const SYNC_DELAY_MS: u64 = 1000;

/// The `kseg-state` of an open log.
pub(super) struct StateFile {
    /// Whether the file shows which records must exist.
    pub(super) is_evidence: bool,
    open: Mutex<Open>,
}

struct Open {
    /// The last value written.
    stored: LogState,
    /// The offset to which the log is being truncated. The marks are still higher, and a background task may store them.
    ceiling: Option<Offset>,
    /// The last segment of the close that the durable file may still record.
    closed_segment: Option<Offset>,
    /// The value for the next write.
    no_producers: Option<(Offset, Offset)>,
    /// Set by the open of a standalone log, or by the first write.
    file: Option<SlotFile>,
    /// Whether a task will sync the file.
    is_sync_scheduled: bool,
    /// The log, for that task. Set once the log is open.
    log: Weak<Inner>,
}

impl Open {
    fn file(&mut self, log: &Inner) -> &mut SlotFile {
        self.file.get_or_insert_with(|| SlotFile::new(log.backend.clone(), log.dir.join(STATE)))
    }

    /// Returns the stored value after `change`, without any offset that a running truncation removes.
    fn changed(&self, change: impl FnOnce(&mut LogState)) -> LogState {
        let mut next = LogState { no_producers: self.no_producers, ..self.stored };
        change(&mut next);

        if let Some(ceiling) = self.ceiling {
            next.recovery_point = next.recovery_point.min(ceiling);
            next.high_watermark = next.high_watermark.min(ceiling);
            next.no_producers = up_to(next.no_producers, ceiling);
        }
        next.indexed_end = next.indexed_end.min(next.recovery_point);
        next
    }

    fn store(&mut self, log: &Inner, next: LogState) -> Result<()> {
        self.file(log).store(next.print().as_bytes())?;
        self.stored = next;
        self.closed_segment = next.closed_at.map(|(base, _)| base);
        Ok(())
    }
}

/// Returns the part of an inclusive range that is not above `end`.
fn up_to(range: Option<(Offset, Offset)>, end: Offset) -> Option<(Offset, Offset)> {
    let (first, last) = range?;
    (first <= end).then_some((first, last.min(end)))
}

impl StateFile {
    pub(super) fn new(stored: LogState, file: Option<SlotFile>, is_evidence: bool) -> Self {
        let open = Open {
            stored,
            ceiling: None,
            closed_segment: stored.closed_at.map(|(base, _)| base),
            no_producers: stored.no_producers,
            file,
            is_sync_scheduled: false,
            log: Weak::new(),
        };
        StateFile { is_evidence, open: Mutex::new(open) }
    }

    /// Records the durable `end` of a flush that has `begun` with these marks. A failure only makes the evidence lag.
    pub(super) fn flushed(&self, log: &Inner, end: Offset, begun: &Marks) {
        let mut open = self.open.lock();

        // A truncation sets the ceiling before it counts itself, and lifts it afterwards.
        if log.marks().truncations != begun.truncations || log.check_open().is_err() {
            return;
        }
        let next = open.changed(|stored| {
            stored.recovery_point = stored.recovery_point.max(end);
            stored.high_watermark = stored.recovery_point;
            stored.indexed_end = begun.indexed_end;
            stored.closed_at = None;
        });

        let written = open.file(log).write(next.print().as_bytes()).map_err(Error::Io);
        // Even a failed write may have reached the file, so a truncation must lower it.
        open.stored = next;
        let needs_task = !std::mem::replace(&mut open.is_sync_scheduled, true);
        let owner = open.log.clone();
        drop(open);

        log.background_errors.note("checkpoint", written);
        if needs_task && let Some(log) = owner.upgrade() {
            let task = log.timed_task(|log| {
                let synced = log.recorder.state.as_deref().map_or(Ok(()), StateFile::sync);
                log.background_errors.note("checkpoint", synced);
            });
            log.scheduler.schedule("sync-checkpoint", SYNC_DELAY_MS, Box::new(move || _ = task()));
        }
    }

    /// Durably withdraws the record of a clean close.
    pub(super) fn withdraw_close(&self, log: &Inner) -> Result<()> {
        let mut open = self.open.lock();
        if open.closed_segment.is_none() || log.check_open().is_err() {
            return Ok(());
        }

        let next = open.changed(|stored| stored.closed_at = None);
        open.store(log, next)
    }

    /// Returns whether the record of a close may still name another last segment than the active one.
    pub(super) fn has_outdated_close(&self, log: &Inner) -> bool {
        let closed = self.open.lock().closed_segment;
        closed.is_some() && closed != log.segments().active().map(|active| active.base_offset())
    }

    /// Returns the inclusive range up to `end` in which the log had no producers.
    pub(super) fn no_producers(&self, end: Offset) -> Option<(Offset, Offset)> {
        up_to(self.open.lock().no_producers, end)
    }

    /// Notes for the next write that the log had no producers from `first` to `last`, and returns whether that is possible.
    ///
    /// The file has one range, which must cover all omitted snapshots from the offset `kept_from` on.
    pub(super) fn note_no_producers(&self, first: Offset, last: Offset, kept_from: Offset) -> bool {
        let mut open = self.open.lock();
        open.no_producers = Some(match open.no_producers {
            Some((from, to)) if first <= to && from <= last => (from.min(first), to.max(last)),
            Some((_, to)) if to > Offset::ZERO && to >= kept_from => return false,
            _ => (first, last),
        });
        true
    }

    /// Syncs and closes the file. Flushes continue meanwhile.
    fn sync(&self) -> Result<()> {
        let mut open = self.open.lock();
        open.is_sync_scheduled = false;
        let written = open.file.as_ref().and_then(SlotFile::written_file);
        if let Some(file) = &mut open.file {
            file.release();
        }
        drop(open);

        if let Some(file) = written {
            file.submit(Op::Flush { metadata: false }).wait().result?;
        }
        Ok(())
    }

    pub(super) fn release(&self) {
        self.open.lock().file = None;
    }

    /// Applies `change`, and stores the result if it differs.
    fn update(&self, log: &Inner, change: impl FnOnce(&mut LogState)) -> Result<()> {
        let mut open = self.open.lock();
        let next = open.changed(change);
        if open.stored == next { Ok(()) } else { open.store(log, LogState { closed_at: None, ..next }) }
    }

    /// Stores the current offsets. If this fails, the old state only causes more recovery.
    pub(super) fn store_progress(&self, log: &Inner) -> Result<()> {
        self.store_progress_with(log, |_| ())
    }

    fn store_progress_with(&self, log: &Inner, change: impl FnOnce(&mut LogState)) -> Result<()> {
        let mut open = self.open.lock();
        let next = open.changed(|stored| {
            let marks = log.marks();
            stored.log_start = stored.log_start.max(marks.log_start);
            stored.recovery_point = marks.durable;
            stored.high_watermark = marks.high_watermark.offset;
            stored.indexed_end = marks.indexed_end;
            stored.closed_at = None;
            change(stored);
        });
        // Only the record of a close is known to be durable.
        let exists = || log.backend.names().stat(&log.dir.join(STATE)).is_ok_and(|stat| stat.is_some());
        let is_stored = next == open.stored && next.closed_at.is_some() && exists();
        let written = if is_stored { Ok(()) } else { open.store(log, next) };
        drop(open);

        log.tolerate_full_disk(written)
    }

    /// Stores the offsets of a loaded log. One that `may_stay_closed` keeps the record of its close if that has them.
    pub(super) fn opened(
        &self,
        log: &Arc<Inner>,
        complete_from: Option<Offset>,
        may_stay_closed: bool,
    ) -> Result<()> {
        let mut open = self.open.lock();
        open.log = Arc::downgrade(log);
        open.no_producers = complete_from.and(up_to(open.no_producers, log.log_end()));

        let marks = log.marks();
        let stored = open.stored;
        let has_offsets = (stored.log_start, stored.recovery_point) == (marks.log_start, marks.durable);
        if may_stay_closed
            && stored.closed_at.is_some()
            && has_offsets
            && stored.complete_from == complete_from
        {
            return Ok(());
        }

        // The next write must have this value, also if the disk refuses this one.
        open.stored.complete_from = complete_from;
        drop(open);
        self.store_progress(log)
    }

    pub(super) fn closed(&self, log: &Inner) -> Result<()> {
        let segments = log.segments();
        self.store_progress_with(log, |stored| {
            // This tells the first segment from an earlier one that a copy of the log leaves in place.
            let first = segments.first_base();
            stored.complete_from = stored.complete_from.map(|from| from.max(first.unwrap_or(from)));
            stored.closed_at = segments.active().map(|last| (last.base_offset(), last.size()));
        })
    }

    pub(super) fn store_log_start(&self, log: &Inner) -> Result<()> {
        self.update(log, |stored| stored.log_start = log.marks().log_start)
    }

    /// Works like [`store_log_start`](Self::store_log_start), but empties the file if the disk refuses that.
    pub(super) fn withdraw_deleted(&self, log: &Inner) -> Result<()> {
        match self.store_log_start(log).and_then(|()| self.withdraw_close(log)) {
            // A copy-on-write disk refuses even the overwrite. The next write restores the file.
            Err(error) if error.is_disk_full() => {
                let mut open = self.open.lock();
                open.stored.log_start = log.marks().log_start;
                let cleared = open.file(log).clear().map_err(Error::Io);
                if cleared.is_ok() {
                    open.stored.closed_at = None;
                    open.closed_segment = None;
                }
                log.tolerate_full_disk(cleared)
            }
            stored => stored,
        }
    }

    pub(super) fn before_gap(&self, log: &Inner, base: Offset) -> Result<()> {
        self.update(log, |stored| stored.complete_from = stored.complete_from.map(|from| from.max(base)))
    }

    pub(super) fn before_truncation(&self, log: &Inner, end: Offset) -> Result<()> {
        let mut open = self.open.lock();
        open.ceiling = Some(open.ceiling.map_or(end, |earlier| earlier.min(end)));
        open.no_producers = up_to(open.no_producers, end);
        drop(open);

        self.update(log, |_| ())?;
        self.withdraw_close(log)
    }

    pub(super) fn truncated(&self, log: &Inner) -> Result<()> {
        // After a compaction, there is nothing to lower, and a running flush may be ahead of the marks.
        let has_truncated = self.open.lock().ceiling.take().is_some();

        self.update(log, |stored| {
            let marks = log.marks();
            let active = log.segments().active().map(|active| active.base_offset());
            stored.log_start = stored.log_start.min(marks.log_start);
            if has_truncated {
                stored.recovery_point = stored.recovery_point.min(marks.durable);
                stored.high_watermark = stored.high_watermark.min(marks.high_watermark.offset);
                stored.indexed_end = stored.indexed_end.min(marks.indexed_end);
                stored.complete_from = stored.complete_from.min(active);
            }
        })
    }
}
