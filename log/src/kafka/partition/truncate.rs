//! Truncating a log, partially or fully.
//!
//! - A truncation is durable before the next append. Otherwise, removed batches could reappear between new ones.
//! - A truncation syncs the folder only if a name in it may have changed. The removal of segments and snapshots has its own sync,
//!   and an open after a kill syncs the names that it has inherited.
//! - A truncation first flushes its log and commits a *release*, which voids that log's earlier chunks. In a store, it frees
//!   all entries instead.
//!
//! A truncation within the active segment takes one sync, unless it also removes a snapshot, an aborted transaction or a leader epoch, or
//! lowers a checkpoint. The first one checks the indexes of its segment.

mod exact;

use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::LOG_STARTS;
use kseg_io_backends::{OpenHow, Verdict};
use kseg_segment::Segment;
use tracing::{info, warn};

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::marks::{LogPosition, Mark};
use crate::kafka::partition::producer_tracking::Replay;
use crate::kafka::partition::{Inner, Log, Writer};

/// The result of a truncation that removes only whole batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Truncation {
    /// Whether any record was removed.
    Done(bool),
    /// Nothing was changed, because a log without replicas must keep the earlier records of the batch.
    InsideBatch,
}

/// # Truncating
impl Log {
    /// Removes the records from `offset` on, so that the log ends there.
    ///
    /// Without replicas, all earlier records stay: for an offset inside a batch, this calls
    /// [`truncate_exactly_to`](Self::truncate_exactly_to). A replica removes that whole batch, as in Kafka. Its earlier records then
    /// leave a gap, or their offsets are used again if the log is reopened first.
    ///
    /// Returns `false` if `offset` is at or above the log end. In that case only leader epochs without
    /// records are removed.
    ///
    /// The truncation is durable on return. Removed segments are renamed immediately and deleted after
    /// `file.delete.delay.ms`. A region from an earlier read may return different bytes if it overlaps the
    /// truncated part of the last remaining segment.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `offset` is negative. [`Error::Segment`] or [`Error::Io`] if a file
    /// operation fails. [`Error::Policy`] if the topic is tiered and `offset` is below the log start offset.
    ///
    /// Source: Kafka `UnifiedLog.truncateTo`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::Offset;
    ///
    /// // The log holds three batches with one record each.
    /// assert!(log.truncate_to(Offset::new(1))?);
    /// assert_eq!(log.log_end_offset(), Offset::new(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn truncate_to(&self, offset: Offset) -> Result<bool> {
        match self.truncate_batches(offset)? {
            Truncation::Done(has_truncated) => Ok(has_truncated),
            Truncation::InsideBatch => self.truncate_exactly_to(offset),
        }
    }

    /// Removes the batches that have records from `offset` on.
    pub(crate) fn truncate_batches(&self, offset: Offset) -> Result<Truncation> {
        if offset < Offset::ZERO {
            return Err(negative_offset(offset));
        }
        self.inner.with_lowered_checkpoints(offset, || {
            self.inner.locked_with_sealed(|writer| {
                self.inner.check_changeable(writer)?;
                self.inner.truncate_locked(writer, offset)
            })
        })
    }

    /// Works like [`truncate_batches`](Self::truncate_batches), but changes nothing and returns `None` if `offset` is below the
    /// active segment.
    pub(crate) fn truncate_active_batches(&self, offset: Offset) -> Result<Option<Truncation>> {
        self.inner.with_lowered_checkpoints(offset, || {
            self.inner.locked(|writer| {
                self.inner.check_changeable(writer)?;
                if offset < self.inner.active()?.base_offset() {
                    return Ok(None);
                }
                self.inner.truncate_locked(writer, offset).map(Some)
            })
        })
    }

    /// Deletes all records and sets the log end offset to `offset`. The log start offset becomes `log_start`,
    /// which defaults to `offset`. As in Kafka, it may be higher: the records appended below it then count as deleted.
    ///
    /// The change is durable on return. If it is interrupted, the log reopens either unchanged or empty at `offset`.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if either offset is negative. [`Error::Segment`] or [`Error::Io`] if a file
    /// operation fails. [`Error::Policy`] for a tiered topic.
    ///
    /// Source: Kafka `UnifiedLog.truncateFullyAndStartAt`.
    pub fn truncate_fully_and_start_at(&self, offset: Offset, log_start: Option<Offset>) -> Result<()> {
        if offset < Offset::ZERO || log_start.is_some_and(|s| s < Offset::ZERO) {
            return Err(negative_offset(offset));
        }
        self.inner.with_lowered_checkpoints(offset, || {
            self.inner.locked_with_sealed(|writer| {
                self.inner.check_changeable(writer)?;
                self.inner.check_not_tiered()?;
                let truncate = || self.inner.truncate_fully(writer, offset, log_start);
                self.inner.run_truncation(Offset::ZERO, truncate)
            })
        })
    }
}

fn negative_offset(offset: Offset) -> Error {
    let what = format!("cannot truncate to offset {offset}: offsets must not be negative");
    Error::InvalidArgument { what }
}

impl Inner {
    /// Runs `truncate`, which ends the log at `end`, while neither the journal nor a checkpoint of the data directory has a higher offset.
    ///
    /// After a crash, such an offset would make the removed records look lost, or hide the ones that replace them.
    fn with_lowered_checkpoints<T>(&self, end: Offset, truncate: impl FnOnce() -> Result<T>) -> Result<T> {
        let truncate = || {
            let _gate = hooks::before_truncation(self)?;
            truncate()
        };
        let Some(dir) = self.shared.as_ref().and_then(|shared| shared.checkpoints.lock().clone()) else {
            return truncate();
        };
        // The log has outlived its directory, so nothing can lower the checkpoints.
        let dir = dir.upgrade().ok_or_else(|| Error::ShutDown { dir: self.dir.with_file_name("") })?;

        let _one_at_a_time = self.truncating.lock();
        let start = self.marks().log_start;
        let is_refused =
            end < Offset::ZERO || (end < start && self.is_tiered()) || self.check_usable().is_err();
        if is_refused || !dir.has_log(&self.partition, &self.dir) {
            return truncate();
        }
        if dir.may_exceed(LOG_STARTS, &self.partition, end) {
            // The log lowers this file atomically with its segments.
            self.recorder.store_deletion(self, start)?;
        }

        let truncate = || {
            let value = truncate()?;
            if self.marks().log_start < start {
                dir.after_lowering_start()?;
            }
            Ok(value)
        };

        // A shutdown must not store the ceiling in its checkpoints.
        let mut truncate = Some(truncate);
        let mut done = None;
        dir.while_serving(&mut || {
            self.marks.write().ceiling = Some(end);
            let lowered = dir.lower_checkpoints(&self.partition, end);
            done = truncate.take().map(|truncate| lowered.and_then(|()| truncate()));
            self.marks.write().ceiling = None;
        })?;
        done.expect("the directory has run the work")
    }

    fn truncate_locked(self: &Arc<Self>, writer: &mut Writer, offset: Offset) -> Result<Truncation> {
        if offset < self.marks().log_start {
            self.check_not_tiered()?;
        }
        // An exact truncation has saved the records to keep.
        if self.mode.is_only_copy() && writer.exclusive.is_none() && self.batch_base(offset)? < offset {
            return Ok(Truncation::InsideBatch);
        }

        let truncate = || self.truncate_to(writer, offset);
        self.run_truncation(offset, truncate).map(Truncation::Done)
    }

    /// Returns an offset that the files still reach during and after a truncation to `offset`.
    ///
    /// That is `offset` itself, unless a gap precedes it. Any doubt selects the base offset of its segment.
    pub(crate) fn end_kept_below(&self, offset: Offset) -> Offset {
        let segments = self.segments();
        let previous = offset.checked_add(-1).and_then(|last| segments.batch_at(last).ok()?);
        if previous.is_some_and(|(_, batch)| batch.header.next_offset() == offset) {
            return offset;
        }
        segments.floor(offset).map_or(Offset::ZERO, |segment| segment.base_offset())
    }

    /// Returns the base offset of the batch that contains `offset`, or else `offset`.
    fn batch_base(&self, offset: Offset) -> Result<Offset> {
        let found = self.segments().batch_at(offset).map_err(|error| self.wrap(error))?;
        let base = found.and_then(|(_, batch)| batch.header.base_offset());
        Ok(base.map_or(offset, |base| base.min(offset)))
    }

    /// Fails if the process is short of descriptors. Called before a change that fences the log if it stops halfway.
    pub(crate) fn check_descriptors(&self) -> Result<()> {
        /// Two `.log` files and an index, with two descriptors each under direct I/O.
        const NEEDED: usize = 6;
        let path = self.active()?.path();
        match (0..NEEDED).map(|_| self.backend.open(&path, OpenHow::Read)).collect::<Result<Vec<_>, _>>() {
            Err(error) if error.verdict() != Verdict::Absent => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Runs `truncate`, which removes the records from `offset` on, and keeps the record of the log true.
    fn run_truncation<T>(&self, offset: Offset, truncate: impl FnOnce() -> Result<T>) -> Result<T> {
        self.check_descriptors()?;
        self.settle_swap()?;
        self.finish_or_fence(self.recorder.around_truncation(self, offset, truncate))
    }

    /// Completes a multi-step change by lowering the checkpoint if needed. Any error fences the log, because
    /// only reopening can repair a partial change.
    pub(crate) fn finish_or_fence<T>(&self, result: Result<T>) -> Result<T> {
        let result = result.and_then(|value| self.recorder.truncated(self).map(|()| value));
        if let Err(error) = &result {
            self.fence.set(error);
        }
        result
    }

    fn truncate_to(self: &Arc<Self>, writer: &mut Writer, offset: Offset) -> Result<bool> {
        let log_end = self.marks().log_end.offset;
        let dir = self.dir.display();
        let high_watermark = self.marks().high_watermark.offset;
        if offset < high_watermark {
            let (offset, high_watermark) = (offset.get(), high_watermark.get());
            warn!(%dir, offset, high_watermark, "truncating below the high watermark");
        }
        if offset >= log_end {
            info!(%dir, offset = offset.get(), log_end = log_end.get(), "truncation has no effect");
            self.truncate_epochs(writer, log_end);
            return Ok(false);
        }
        info!(%dir, offset = offset.get(), log_end = log_end.get(), "truncating");
        if self.mode == Mode::Unreplicated {
            self.remove_without_gap(writer, offset)?;
        } else {
            self.remove_from(writer, offset)?;
        }
        Ok(true)
    }

    /// Truncates so that the files reach the new log end. The next open would take a shorter log for a loss.
    fn remove_without_gap(self: &Arc<Self>, writer: &mut Writer, offset: Offset) -> Result<()> {
        let end = self.batch_base(offset)?;
        self.recorder.before_truncation(self, self.end_kept_below(end))?;
        self.remove_from(writer, end)?;

        if self.active()?.next_offset().map_err(|e| self.wrap(e))? < end {
            self.recorder.before_gap(self, end)?;
            self.roll(writer, None)?;
        }
        Ok(())
    }

    /// Removes the empty segment that a failed append has started after a gap. It would reject an append at the log end.
    #[cold]
    pub(super) fn undo_roll_after_gap(self: &Arc<Self>) -> Result<()> {
        let end = self.log_end();
        let is_needed = |writer: &Writer| {
            let base = self.segments().active().map(|active| active.base_offset());
            base > Some(end) && base == writer.rolled_for_append && self.log_end() == end
        };
        if self.fence.is_set() || !is_needed(&self.writer.lock()) {
            return Ok(());
        }

        self.with_lowered_checkpoints(end, || {
            self.locked_with_sealed(|writer| {
                self.check_changeable(writer)?;
                if !is_needed(writer) {
                    return Ok(());
                }

                let remove = || self.remove_from(writer, end);
                self.run_truncation(end, remove)
            })
        })
    }

    /// Removes the batches from `offset` on, and the segments that start above it.
    fn remove_from(self: &Arc<Self>, writer: &mut Writer, offset: Offset) -> Result<()> {
        let high_watermark = self.marks().high_watermark.offset;
        let segments = self.segments();
        let Some(kept_base) = segments.floor(offset).map(|kept| kept.base_offset()) else {
            return self.truncate_fully(writer, offset, None);
        };
        let gone = segments.above(offset).to_vec();
        let bases: Vec<_> = gone.iter().map(|s| s.base_offset()).collect();
        let has_aborts = segments.with_aborts_from(kept_base).next().is_some();
        // The producer of a removed marker may have expired, and its transaction is open again.
        let replay = if has_aborts { Replay::Always } else { Replay::IfProducers };
        let lowers_start = offset < self.marks().log_start;
        self.withdraw_offsets_above(writer, offset, &bases)?;
        writer.cuts += u64::from(!gone.is_empty());
        self.settle_cut(offset);
        let mut truncations = self.truncations.write();
        truncations.push(self.marks().truncations, offset);
        let kept = Arc::new(segments.without(|s| s.base_offset() > offset));
        *self.segments.write() = kept;
        let active = self.active()?;
        {
            // Lower the end offset first, so that readers stop there. Its position is known only after
            // truncating.
            let mut marks = self.marks.write();
            let position = active.size();
            marks.truncate(offset, offset, LogPosition { segment: active.base_offset(), position });
            if offset < high_watermark && (has_aborts || !writer.producers.is_empty()) {
                // No transaction counts as decided until the replay has succeeded.
                marks.first_unstable = Some(Mark::at(marks.log_start));
            }
        }
        self.abort_check.note_truncation(offset);
        if !gone.is_empty() {
            // Remove from the end, so that a crash leaves no gap.
            self.delete_later(gone.into_iter().rev().collect(), &mut writer.deferred)?;
            self.backend.names().sync_dir(&self.dir)?;
            self.lower_cleaner_checkpoint(active.base_offset());
        }
        // Until the later segments are gone, a power loss can still leave a hole before them.
        self.forget_unsynced_rolls(kept_base..)?;
        let now_ms = self.clock.now_ms();
        self.fence_on(active.truncate_to(offset, now_ms).map_err(|e| self.wrap(e)))?;
        {
            let mut marks = self.marks.write();
            let place = LogPosition { segment: active.base_offset(), position: active.size() };
            marks.set_log_end(offset, place);
            marks.log_start = marks.log_start.min(offset);
        }
        // The transaction index may be gone. The files that were removed below the former log start must not return either.
        if has_aborts || lowers_start {
            self.note_dir_change();
        }
        self.sync_truncation(&active)?;

        // Assuming a gap costs only a roll, so damage in the remaining batches need not fail the truncation.
        let is_contiguous = active.next_offset().is_ok_and(|stored_end| stored_end >= offset);
        hooks::set_gap_end(self, (!is_contiguous).then_some(offset));

        self.truncate_epochs(writer, offset);
        let log_start = self.marks().log_start;
        self.rebuild_producers_again(writer, log_start, offset, replay)?;
        self.marks.write().refresh_high_watermark();
        self.high_watermark_moved(writer);
        Ok(())
    }

    /// Durably removes the evidence in the folder that the log has passed `end`. After a crash, a repair would take the
    /// truncated records for lost ones. Like Kafka, it only renames the snapshots at the `delayed` offsets for now.
    fn withdraw_offsets_above(
        self: &Arc<Self>,
        writer: &mut Writer,
        end: Offset,
        delayed: &[Offset],
    ) -> Result<()> {
        self.lower_parent_checkpoints(end)?;
        self.recorder.before_truncation(self, end)?;

        if writer.producers.latest_snapshot() <= Some(end) {
            return Ok(());
        }

        self.delete_snapshots_later(&mut writer.producers, delayed, &mut writer.deferred)?;
        for offset in Vec::from_iter(writer.producers.snapshots().filter(|&offset| offset > end)) {
            writer.producers.delete_snapshot(&mut self.snapshots(), offset)?;
        }
        Ok(self.backend.names().sync_dir(&self.dir)?)
    }

    /// Syncs a truncation. Otherwise, after a power failure, removed batches could reappear among newer ones.
    fn sync_truncation(&self, active: &Segment) -> Result<()> {
        self.sync_removal()?;
        self.sync_dir_changes()?;
        self.fence_on(active.flush(false).map_err(|e| self.wrap(e)))
    }

    fn truncate_fully(
        self: &Arc<Self>,
        writer: &mut Writer,
        offset: Offset,
        log_start: Option<Offset>,
    ) -> Result<()> {
        writer.cuts += 1;
        self.settle_cut(Offset::ZERO);
        hooks::set_gap_end(self, None);
        let mut truncations = self.truncations.write();
        let segments = self.segments();
        let all = segments.as_slice().to_vec();
        self.withdraw_offsets_above(writer, offset, &[])?;
        self.recorder.before_gap(self, offset)?;
        self.set_needed_snapshot(None)?;
        self.begin_restart(&all, offset)?;
        self.forget_unsynced_rolls(..)?;
        self.abort_check.note_truncation(Offset::ZERO);
        // Rename the old files first, because one segment may have the new base offset.
        self.delete_later(all, &mut writer.deferred)?;
        let segment = self.new_segment(offset)?;
        self.backend.names().sync_dir(&self.dir)?;
        let list = segments.without(|_| true).with(segment);
        let log_start = log_start.unwrap_or(offset);
        truncations.push(self.marks().truncations, Offset::ZERO);
        *self.segments.write() = Arc::new(list);
        {
            let mut marks = self.marks.write();
            marks.log_start = log_start;
            marks.truncate(Offset::ZERO, offset, LogPosition { segment: offset, position: 0 });
            marks.high_watermark = Mark::at(log_start);
            marks.set_high_watermark(offset);
            marks.first_unstable = None;
        }
        self.epochs.write().clear();
        self.write_epochs()?;
        writer.producers.truncate_fully_and_start_at(&mut self.snapshots(), offset)?;
        self.rebuild_producers_again(writer, log_start, offset, Replay::IfProducers)?;
        self.high_watermark_moved(writer);

        self.recorder.restarted(self)?;
        self.lower_cleaner_checkpoint(offset);
        self.end_restart(offset)
    }
}
