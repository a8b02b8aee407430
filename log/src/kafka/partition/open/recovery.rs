//! Crash recovery: validating unflushed segments, truncating a torn write and repairing transaction indexes.
//!
//! Recovery starts at the segment of the recovery point, or at a resume point in that segment. It checks the framing, checksum and
//! offset order of every later batch, and rebuilds the indexes, leader epochs and producer state. An I/O error fails the open, and
//! never causes a truncation.
//!
//! After an unclean open, bytes past the recovery point count as durable only once they are read from the device or written
//! again.
//!
//! After a failed sync, Linux keeps the unwritten pages in its cache and marks them clean, so reading or syncing them again proves nothing.
//! Recovery therefore syncs every cached part of a segment past the recovery point, and compares it with the device. Unless a direct read
//! confirms a part, it is evicted and read back. A part that differs, stays cached or cannot be read back is written again and synced.
//! Direct reads are used on ext4 and XFS with Linux 6.1 or later.
//!
//! A store names each part in an empty `kseg-evicting.…` file from its eviction until its rewrite. If recovery stops in between, the next open
//! or repair overwrites the blocks of that part that have become unreadable with zeros. They were never durable.
//!
//! Recovery writes one producer snapshot per segment but syncs only the newest. That is safe because the recovery point does not move
//! until the next flush, so another crash rebuilds all of them. A compacted log keeps the valid snapshots of its rolls instead.
//! A kept snapshot that no flush has passed is read back from the device, like a segment.
//!
//! # Preallocated space
//!
//! | Event | Effect |
//! |---|---|
//! | Roll | The zeros are removed. If all of the segment is durable, its length is synced before the next segment is created |
//! | Clean shutdown | The zeros are removed and the length is synced |
//! | Power loss during a write | Any of its sectors may remain zero. The log ends before the first incomplete batch. A read-only reader may report that batch as corrupt until recovery runs |
//! | Truncation by recovery | The length is synced before the next append, so removed batches do not reappear |
//!
//! # Truncation
//!
//! - The tail from an invalid batch on is saved to `<name>.cut` as a sparse file. Later segments become `.cut` files.
//! - Zeros at the end are truncated without a copy, and later segments become `.cut` files too. There is no warning
//!   unless records are removed or missing.
//! - If a sealed segment is shorter than at its roll, and was never synced, the later segments become `.cut` files.
//! - A batch whose last offset is too far above the segment's base offset is invalid, unless the segment can be split.
//! - If the log ends below its checkpointed start offset, all segments become `.cut` files, and an empty segment is
//!   created at the start offset. This is also checked after a clean shutdown.
//!
//! # Durable records
//!
//! [`decision`](super::decision) decides whether damage is truncated. It has two limits:
//!
//! - A damaged last batch whose own final 16 bytes are zeros looks like an unwritten tail, and is saved to a `.cut` file.
//! - A raised base offset is not detected in the last batch of a compacted topic that has no record of its contents.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use kseg_format::{CheckedBatch, Magic, Offset};
use kseg_segment::internal::Checked;
use kseg_segment::{Cut, CutReason, FileKind, Overflow, Recovered, Segment, Suffix, file_name};

use super::Loading;
use super::decision::{DamageFacts, Decision, RefuseReason};
use super::kept_damage::Saving;
use crate::embedded::hooks;
use crate::error::Result;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::Writer;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::producer_tracking::observe;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::producer::{ProducerState, SnapshotStore};

/// The result of checking the batches of a segment.
struct Scan {
    checked: Checked,
    /// The position and expected offset of the last valid batch, if a gap precedes it.
    after_gap: Option<(u64, Offset)>,
    last_batch: Range<Offset>,
    epochs_changed: bool,
}

impl Loading<'_> {
    /// Returns whether recovery will validate every batch of the segment at `base`.
    pub(super) fn is_to_recover(&self, segments: &Segments, base: Offset) -> bool {
        !self.clean && segments.floor(self.unflushed).is_none_or(|first| base >= first.base_offset())
    }

    /// Checks that a cleanly closed log ends at its recovery point, because checksums do not cover base
    /// offsets. If it does not and the last segment is corrupt, marks that segment for recovery.
    ///
    /// Kafka trusts the end offset, so it can reuse offsets or leave valid batches below the log start.
    pub(super) fn verify_log_tail(&mut self) -> Result<()> {
        let log = self.log;
        let segments = log.segments();
        let (Some(last), true) = (segments.active(), self.clean) else { return Ok(()) };
        let expected = Some(self.recovery_point).filter(|&point| point > Offset::ZERO);
        let mut is_intact = last.is_as_left(expected).map_err(|e| log.wrap(e))?;

        // Recovery finds the gap before a raised last offset. A store's manifest shows it too, unless all records are deleted.
        let is_emptied_store = log.mode.is_only_copy() && expected == Some(self.log_start);
        if is_intact && expected.is_some() && (log.recorder.has_own_evidence() || is_emptied_store) {
            is_intact = last.next_offset().map_err(|e| log.wrap(e))? <= self.recovery_point;
            self.report.left_at = expected.filter(|_| !is_intact);
        }

        if !is_intact {
            self.clean = false;
            self.unflushed = last.base_offset();
        }
        Ok(())
    }

    /// Recovers the unflushed segments, or only the tail after a clean shutdown. Returns the log end offset,
    /// or `None` if no segment remains or a split is pending.
    pub(super) fn recover(&mut self, writer: &mut Writer) -> Result<Option<Offset>> {
        let log = self.log;
        let segments = log.segments();
        let mut end = None;
        if self.clean {
            if let Some(last) = segments.active() {
                let recovered = last.recover_tail().map_err(|e| log.wrap(e))?;
                end = Some(recovered.next_offset);
                self.report.cuts.extend(recovered.cut);
            }
        } else {
            // A store starts no epoch in a log that it has claimed, so a higher one is damage that no checksum covers.
            let has_epoch = log.epochs.read().latest().is_some();
            self.has_all_epochs = log.mode == Mode::Store && has_epoch && hooks::is_claimed_gapless(log);

            let unflushed = segments.range(self.unflushed, Offset::new(i64::MAX))?.to_vec();
            for (n, segment) in unflushed.iter().enumerate() {
                let (next_offset, cut) = self.recover_segment(writer, segment, &unflushed[n + 1..])?;
                self.may_resume = false;
                if self.overflowed.is_some() {
                    return Ok(None);
                }
                end = Some(next_offset);
                self.report.recovered.push(segment.base_offset());
                if let Some(cut) = cut {
                    self.report.cuts.push(cut);
                    break;
                }
                // A move that has stopped reports no cut, but it has removed the later segments too.
                if log.segments().above(segment.base_offset()).is_empty() {
                    break;
                }
            }
            if let Some(end) = end {
                self.seal_damaged(end)?;
            }
            // Syncing the newest snapshot is enough. The next flush moves the recovery point to it or beyond,
            // and a crash before then rebuilds all of them.
            let wrote_snapshot = end.is_some() && !(self.has_no_producers && unflushed.len() == 1);
            if let (true, Some(newest)) = (wrote_snapshot, writer.producers.latest_snapshot()) {
                log.sync_snapshot(newest)?;
            }
            if end.is_none() {
                end = match log.segments().active() {
                    Some(last) => Some(last.next_offset().map_err(|e| log.wrap(e))?),
                    None => None,
                };
            }
        }
        if end.is_some_and(|end| end < self.log_start) {
            self.report.emptied = true;
            let all = log.segments().as_slice().to_vec();
            self.set_aside(&all)?;
            log.epochs.write().clear();
            log.write_or_clear_epochs()?;
            writer.producers = log.list_producers()?;
            writer.producers.truncate_fully_and_start_at(&mut log.snapshots(), self.log_start)?;
            return Ok(None);
        }
        Ok(end)
    }

    /// Rebuilds invalid transaction indexes, which would expose aborted records to readers. An empty index
    /// can result from truncation or corruption, so it is checked against the markers. Recovered segments are
    /// skipped, because their indexes are new.
    pub(super) fn check_aborted(&mut self, log_end: Offset) -> Result<()> {
        let log = self.log;
        let segments = log.segments();
        for (n, segment) in segments.as_slice().iter().enumerate() {
            let base = segment.base_offset();
            if !self.present.contains(&(base, FileKind::TxnIndex)) || self.report.recovered.contains(&base) {
                continue;
            }
            let end = segments.as_slice().get(n + 1).map_or(log_end, |next| next.base_offset());
            let emptied = self.emptied.contains(&base) && segment.size() > 0;
            if !emptied && segment.aborted_are_sound(end).map_err(|e| log.wrap(e))? {
                continue;
            }
            let aborted = log.aborted_of(segment, self.log_start, &mut self.doubts)?;
            if emptied && aborted.is_empty() {
                continue;
            }
            segment.replace_aborted(&aborted).map_err(|e| log.wrap(e))?;
            self.report.aborted_rebuilt.push(base);
        }
        Ok(())
    }

    /// Removes the segments after the first one whose end a power loss has removed before its sync.
    pub(super) fn set_aside_after_hole(&mut self) -> Result<()> {
        let segments = self.log.segments();
        let mut short = Vec::from_iter(self.report.unsynced_rolls.iter().copied());
        short.retain(|roll| {
            let is_short = segments.get(roll.base).is_some_and(|segment| segment.size() < roll.size);
            is_short && self.is_to_recover(&segments, roll.base)
        });
        if short.is_empty() {
            return Ok(());
        }

        // Kafka and earlier releases keep the file of a roll when they compact its segment.
        // With another policy, a truncation does not lower the cleaner's checkpoint.
        let is_compacted = self.log.config().cleanup_policy.compact;
        let cleaned_end = if is_compacted { self.cleaned_end()? } else { Offset::ZERO };
        match short.iter().find(|roll| roll.base >= cleaned_end) {
            Some(hole) => self.set_aside(segments.above(hole.base)),
            None => Ok(()),
        }
    }

    /// Removes the files of the rolls before the crash. Recovery has made their segments durable.
    pub(super) fn remove_roll_files(&mut self) -> Result<()> {
        for roll in std::mem::take(&mut self.report.unsynced_rolls) {
            self.log.backend.names().remove(&self.path(&roll.file_name()))?;
        }
        Ok(())
    }

    /// Validates one segment and replays its leader epochs and producers. If it is corrupt, the `later`
    /// segments are removed before it is truncated, so that a crash in between cannot leave a gap.
    fn recover_segment(
        &mut self,
        writer: &mut Writer,
        segment: &Segment,
        later: &[Arc<Segment>],
    ) -> Result<(Offset, Option<Cut>)> {
        let log = self.log;
        let base = segment.base_offset();
        let point = self.rewind_producers(writer, segment)?;
        let Scan { checked, after_gap, last_batch, epochs_changed } = self.scan(writer, segment, point)?;

        if later.is_empty() && matches!(checked.damage, Some(CutReason::TooFar { .. })) {
            let parts = segment.overflow(None).map_err(|e| log.wrap(e))?;
            if !parts.is_empty() {
                log.recorder.withdraw_close(log)?;
                segment.split(&parts).map_err(|e| log.wrap(e))?;
                self.overflowed = Some(base);
                // Without an index, Kafka splits while loading and reopens the parts, resetting the index
                // interval.
                let with_index = self.present.contains(&(base, FileKind::OffsetIndex));
                self.appended_part = parts.last().filter(|_| with_index).map(|part| part.base);
                return Ok((base, None));
            }
        }
        if let Some((position, offset)) = after_gap
            && later.is_empty()
            && !matches!(checked.damage, Some(CutReason::OffsetsGoBack { .. }))
            && self.is_gap_damage(offset, last_batch)
        {
            if self.lacks_room_for_repair()? && self.keep_damage(segment, later, position)? {
                return self.recover_segment(writer, segment, later);
            }

            // The index that was just built would confirm the wrong offset to a repair.
            log.backend
                .names()
                .replace(&self.path(&file_name(base, FileKind::OffsetIndex, Suffix::None)), &[])?;
            return Err(self.refusal(RefuseReason::GapBeforeLastBatch, segment, position, offset));
        }

        let Some(mut recovered) = self.remove_damage(segment, later, checked, after_gap)? else {
            self.report.truncated_end = None;
            let remaining = log.segments().above(base).to_vec();
            return self.recover_segment(writer, segment, &remaining);
        };

        let kept_end = self.kept_end(base);
        recovered.next_offset = recovered.next_offset.max(kept_end.unwrap_or(base));
        if epochs_changed {
            log.write_or_clear_epochs()?;
        }
        writer.producers.set_map_end(recovered.next_offset.max(writer.producers.map_end()));
        // Do not recreate the snapshot of a removed segment. A snapshot holds one batch per producer, whereas
        // replay recovers five.
        let left = recovered.cut.is_some() && later.iter().any(|s| s.base_offset() == recovered.next_offset);
        // An empty snapshot would cost a store's partition a third of its recovery.
        self.has_no_producers = log.mode.is_only_copy()
            && !log.recorder.is_standalone()
            && later.is_empty()
            && kept_end.is_none()
            && writer.producers.is_empty();
        let is_kept = recovered.cut.is_none() && self.adopt_snapshot(writer, later.first())?;
        let needs_snapshot = !left && !self.has_no_producers && !is_kept;
        self.lacks_snapshot = needs_snapshot && !log.take_snapshot_if_space(writer, false)?;
        Ok((recovered.next_offset, recovered.cut))
    }

    /// Lets the `next` segment start from its stored snapshot, and returns whether it has a valid one.
    ///
    /// Compaction removes markers and the older batches of a producer, so a replay of its segments knows less.
    fn adopt_snapshot(&mut self, writer: &mut Writer, next: Option<&Arc<Segment>>) -> Result<bool> {
        match next.map(|next| next.base_offset()).filter(|base| self.kept_snapshots.remove(base)) {
            Some(base) => writer.producers.adopt_snapshot(&mut self.log.snapshots(), base),
            None => Ok(false),
        }
    }

    /// Acts on the decision for any damage after the `checked` batches.
    ///
    /// Returns `None` if the damage stays in the segment, which must then be checked again.
    fn remove_damage(
        &mut self,
        segment: &Segment,
        later: &[Arc<Segment>],
        checked: Checked,
        after_gap: Option<(u64, Offset)>,
    ) -> Result<Option<Recovered>> {
        let log = self.log;
        let (position, offset) = match (&checked.damage, after_gap) {
            (None, _) => return segment.cut(checked).map(Some).map_err(|e| log.wrap(e)),
            // A raised base offset passes the check, and makes the next batch look out of order.
            (Some(CutReason::OffsetsGoBack { .. }), Some(raised)) => raised,
            _ => (checked.valid_bytes, checked.next_offset),
        };
        let facts = DamageFacts {
            offset,
            recovery_point: self.recovery_point,
            is_raised: position < checked.valid_bytes,
            is_last_segment: later.iter().all(|segment| segment.size() == 0),
            ..DamageFacts::default()
        };

        if let Decision::Refuse(reason) = self.examine_damage(segment, &checked, position, facts)? {
            if self.lacks_room_for_repair()? && self.keep_damage(segment, later, position)? {
                return Ok(None);
            }
            return Err(self.refusal(reason, segment, position, offset));
        }

        let _turn = match &log.shared {
            Some(dir) if self.competes_for_space(segment.size() - position) => Some(dir.saving_cut.lock()),
            _ => None,
        };
        let saving = self.plan_saving(segment, &checked, position, facts)?;
        if matches!(saving, Saving::InPlace) && self.keep_damage(segment, later, position)? {
            return Ok(None);
        }
        if let Some(claim) = log.recorder.claim() {
            claim.keep_beyond(log, checked.next_offset)?;
        }
        self.set_aside(later)?;

        let recovered = match saving {
            Saving::Copy | Saving::InPlace => segment.cut(checked),
            Saving::Unflushed => segment.cut_unflushed(checked),
            Saving::Journalled => segment.cut_unsaved(checked),
            Saving::Move(remains) => return self.move_tail(segment, checked, remains),
        };
        recovered.map(Some).map_err(|e| log.wrap(e))
    }

    /// Makes the snapshots durable that recovery keeps, although no flush has passed them. It starts at `first_base`.
    fn persist_kept_snapshots(&self, first_base: Offset) -> Result<()> {
        let is_unflushed = first_base >= self.recovery_point && first_base > Offset::ZERO;
        if is_unflushed {
            self.log.persist_snapshot(first_base)?;
        }

        self.kept_snapshots.iter().try_for_each(|&offset| self.log.persist_snapshot(offset))
    }

    /// Rebuilds the producer state up to the resume point of `segment`, or else its start. Returns that point.
    fn rewind_producers(&mut self, writer: &mut Writer, segment: &Segment) -> Result<Option<hooks::Point>> {
        let log = self.log;
        // Listing the directory for each segment would make recovery quadratic.
        if self.report.recovered.is_empty() {
            writer.producers = log.list_producers()?;
            if log.config().cleanup_policy.compact {
                let segments = log.segments();
                let is_later_base = |offset| offset > segment.base_offset() && segments.get(offset).is_some();
                self.kept_snapshots = writer.producers.withhold_snapshots(is_later_base);
            }
            self.persist_kept_snapshots(segment.base_offset())?;
        } else if std::mem::take(&mut self.lacks_snapshot) {
            // A replay from the last snapshot for each segment would make recovery quadratic too.
            writer.producers.set_map_end(segment.base_offset());
        } else {
            writer.producers.restart_from(ProducerState::new(log.producer_expiration_ms));
        }
        let base = segment.base_offset();
        let mut known = log.segments();
        if !self.present.contains(&(base, FileKind::OffsetIndex)) {
            // Match Kafka, which recovers such a segment while it has loaded only the earlier ones.
            known = Arc::new(known.without(|s| s.base_offset() >= base));
        }
        let point =
            if self.may_resume { hooks::resume_point(log, segment, self.recovery_point)? } else { None };
        let start = point.map_or(base, |point| point.segment.next_offset);
        if point.is_some() {
            self.resumed_at = start;
        }
        if point.is_some_and(|point| !point.has_producers) {
            log.restart_without_producers(writer, self.log_start, start)?;
        } else {
            log.rebuild_producers(&known, writer, self.log_start..start, &mut self.doubts)?;
        }
        Ok(point)
    }

    /// Checks the batches from `point` on, and replays their leader epochs and producers.
    fn scan(&mut self, writer: &mut Writer, segment: &Segment, point: Option<hooks::Point>) -> Result<Scan> {
        let log = self.log;
        let base = segment.base_offset();
        let start = point.map_or(base, |point| point.segment.next_offset);
        let producers = &mut writer.producers;
        let mut latest = log.epochs.read().latest().map(|entry| entry.epoch);
        let has_all_epochs = self.has_all_epochs;
        let mut epochs_changed = false;
        let mut indexed = Ok(());
        let doubts = &mut self.doubts;
        let (mut expected, mut after_gap) = (start, None);
        let mut last_batch = start..start;
        // Overflowing segments other than the last were already split, so overflow in them is corruption.
        // The recovery point also advances with the log start, over records that were never synced.
        let unsynced = if self.recovery_point > self.log_start { self.recovery_point } else { base };
        let mut each = |position, batch: CheckedBatch<'_>| {
            let header = batch.header();
            after_gap = (header.base_offset() > Some(expected)).then_some((position, expected));
            last_batch = header.base_offset().unwrap_or(expected)..header.next_offset();
            expected = header.next_offset();
            if header.magic() != Magic::V2 {
                return;
            }
            if let (Some(epoch), Some(base)) = (header.leader_epoch(), header.base_offset())
                && !has_all_epochs
                && latest.is_none_or(|latest| epoch > latest)
                && log.epochs.write().assign(epoch, base).is_ok()
            {
                latest = Some(epoch);
                epochs_changed = true;
            }
            let place = LogPosition { segment: segment.base_offset(), position };
            let observed = observe(producers, &batch.into(), place, |_, entry| {
                if let (Some(aborted), true) = (entry, indexed.is_ok()) {
                    indexed = segment.append_aborted(&aborted);
                }
            });
            if let Err(reason) = observed {
                let offset = header.base_offset().unwrap_or(header.last_offset());
                doubts.add(segment.path(), Some(position), offset, reason);
            }
        };
        let checked = segment.check(
            point.as_ref().map(|point| &point.segment),
            Some(unsynced),
            Overflow::Cut,
            &mut each,
        );
        // Damage that stays in place explains the gap after it.
        let after_gap =
            after_gap.filter(|_| !self.report.kept_damage.values().any(|kept| kept.end == last_batch.start));
        indexed.map_err(|e| log.wrap(e))?;
        let checked = checked.map_err(|e| log.wrap(e))?;
        Ok(Scan { checked, after_gap, last_batch, epochs_changed })
    }

    /// Removes segments from the log, saving their data as `.cut` files and deleting their indexes.
    pub(super) fn set_aside(&mut self, gone: &[Arc<Segment>]) -> Result<()> {
        if gone.is_empty() {
            return Ok(());
        }
        let log = self.log;
        let names = log.backend.names();
        for segment in gone {
            self.report.set_aside.extend(segment.set_aside().map_err(|e| log.wrap(e))?);
            log.snapshots().delete(segment.base_offset())?;
        }
        // Sync before any new write. If the segments reappeared after a crash, the log would have a gap.
        names.sync_dir(&log.dir)?;
        let gone: BTreeSet<Offset> = gone.iter().map(|s| s.base_offset()).collect();
        let kept = log.segments().without(|s| gone.contains(&s.base_offset()));
        *log.segments.write() = Arc::new(kept);
        Ok(())
    }
}
