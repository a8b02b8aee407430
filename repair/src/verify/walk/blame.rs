//! Checks of the base offset and leader epoch, which the checksum does not cover.
//!
//! A wrong value appears as a conflict between two batches. Other batches and side files decide which one is damaged.

use std::path::PathBuf;

use kseg_format::{BatchHeader, LeaderEpoch, Offset, Timestamp};
use kseg_log::internal::files::{EPOCH_JUMP_MAX, LogState, SegmentClaim, UnsyncedRoll};
use kseg_log::internal::inspect::journal::locate;
use kseg_log::internal::inspect::{BufferedFile, DirSnapshot, Result, field, is_closed_dir};
use kseg_segment::{FileKind, Suffix, file_name};

use super::{Walk, may_have_torn_offset, span, width};

impl Walk<'_> {
    /// Returns whether the base offset of the batch before the current position is wrong.
    pub(super) fn is_misplaced(&mut self, header: &BatchHeader) -> Result<bool> {
        let offsets = span(header);
        if offsets.start < self.scanner.floor || offsets.is_empty() {
            return Ok(true);
        }
        if offsets.start == self.scanner.floor {
            return Ok(false);
        }
        // The batch follows a gap. Without the gap it would end here.
        let packed_end = self.scanner.floor.saturating_add(width(header));
        let next = self.scanner.file.header(self.scanner.position)?;
        let Some(next) = next.filter(|next| span(next).start >= packed_end) else {
            if offsets.start - self.scanner.floor > i64::from(i32::MAX) || !self.scanner.fits(&offsets) {
                return Ok(true);
            }
            // After damage, other files can describe a lost batch instead.
            let has_evidence = self.scanner.next_base.is_none()
                && self.resumed_at != Some(self.scanner.position - header.size() as u64);
            if has_evidence && self.was_flushed_at(packed_end) {
                return Ok(true);
            }
            // The next batch may be damaged too. A wrong offset here would reject every batch after that one.
            let later = self.next_valid()?.map(|later| span(&later).start);
            return Ok(later.is_some_and(|later| (packed_end..offsets.end).contains(&later))
                || (has_evidence && self.was_closed_at(packed_end, header)));
        };
        let following = span(&next);
        if following.start >= offsets.end {
            // Both batches moved up if the third and fourth continue the log without a gap.
            let at = self.scanner.position + next.size() as u64;
            let packed = packed_end.saturating_add(width(&next));
            let Some(third) = self.scanner.file.header(at)?.filter(|third| span(third).start == packed)
            else {
                return Ok(false);
            };
            return Ok(self.offset_at(at + third.size() as u64)? == Some(span(&third).end));
        }
        // Either this batch moved up or the next one moved down.
        let after = self.offset_at(self.scanner.position + next.size() as u64)?;
        let next_moved_to = offsets.end.saturating_add(width(&next));
        Ok(match after {
            Some(after) if after <= next_moved_to => after < next_moved_to,
            _ => following.start == packed_end || offsets.start - self.scanner.floor > i64::from(i32::MAX),
        })
    }

    /// Describes the fault if the first valid batch, at `position` and with the offsets from 0 to `end`, has lost its base offset.
    ///
    /// Zeros that cover the earlier batches and that field make it look like the start of the log.
    pub(super) fn zeroed_offset(&mut self, position: u64, end: i64) -> Result<Option<&'static str>> {
        if position == 0 {
            return Ok(None);
        }
        if may_have_torn_offset(position) {
            return Ok(Some("the base offset is in a sector that was not written"));
        }

        let is_zeroed = match self.offset_at(self.scanner.position)? {
            Some(next) => next > end,
            None => self.scanner.file.header(0)?.is_some_and(|first| first.size() as u64 == position),
        };
        Ok(is_zeroed.then_some("the damage before the batch includes its base offset"))
    }

    /// Returns the header of the first valid batch from the current position on.
    fn next_valid(&mut self) -> Result<Option<BatchHeader>> {
        let rest = self.scanner.position..self.scanner.file.data_end()?;
        Ok(self.scanner.find(rest)?.map(|(_, header)| header))
    }

    /// Returns whether a store's manifest shows that the segment ended at the offset `end` at the current position.
    fn was_flushed_at(&self, end: i64) -> bool {
        let Some((root, partition)) = self.scanner.file.path.parent().and_then(locate) else { return false };
        let Ok(snapshot) = DirSnapshot::load(self.backend, &root) else { return false };

        let segment =
            SegmentClaim { offsets: Offset::new(self.base)..Offset::new(end), size: self.scanner.position };
        let segments = snapshot.claim(&partition).and_then(|claim| claim.segments.as_ref());
        segments.is_some_and(|segments| segments.contains(&segment))
    }

    /// Returns whether a snapshot or the last time index entry shows that the batch ended at `end`.
    fn was_closed_at(&self, end: i64, header: &BatchHeader) -> bool {
        if header.base_offset().is_none() {
            return false;
        }
        let stated = span(header);
        let timestamp = Timestamp::to_raw(header.max_timestamp());
        let has_snapshot =
            |at| matches!(self.backend.names().stat(&self.sibling(at, FileKind::Snapshot)), Ok(Some(_)));

        match self.last_time_entry() {
            Ok((_, indexed_end)) if indexed_end == stated.end => false,
            Ok(entry) if entry == (timestamp, end) => true,
            // A truncation inside a batch leaves a gap, and a snapshot at the start of the next batch.
            _ => {
                has_snapshot(end)
                    && !has_snapshot(stated.end)
                    && (!has_snapshot(stated.start) || self.is_closed())
            }
        }
    }

    /// Returns whether the last writer has closed the log cleanly, which leaves a snapshot at its end.
    fn is_closed(&self) -> bool {
        let Some(folder) = self.scanner.file.path.parent() else { return false };
        match LogState::read(self.backend, folder) {
            Ok(Some(own)) => own.closed_at == Some((Offset::new(self.base), self.size())),
            _ => folder.parent().is_some_and(|root| is_closed_dir(self.backend, root).unwrap_or(false)),
        }
    }

    /// Returns the timestamp of the last time index entry, and the offset after it. An empty index gives -1 and the base offset.
    fn last_time_entry(&self) -> Result<(i64, i64)> {
        const ENTRY_LEN: u64 = 12;

        let mut index = BufferedFile::open(self.backend, &self.sibling(self.base, FileKind::TimeIndex))?;
        let len = index.data_end()?.next_multiple_of(ENTRY_LEN).min(index.size / ENTRY_LEN * ENTRY_LEN);
        let Some(position) = len.checked_sub(ENTRY_LEN) else { return Ok((-1, self.base)) };

        let entry = index.bytes(position, ENTRY_LEN as usize)?;
        let relative_end = i64::from(i32::from_be_bytes(field(entry, 8))) + 1;
        Ok((i64::from_be_bytes(field(entry, 0)), self.base.saturating_add(relative_end)))
    }

    /// Returns the leader epoch of the first batch of the next segment.
    fn next_segment_epoch(&self) -> Option<i32> {
        let path = self.sibling(self.scanner.next_base?, FileKind::Log);
        BufferedFile::open(self.backend, &path).ok()?.header(0).ok()??.leader_epoch().map(LeaderEpoch::get)
    }

    /// Returns whether two valid batches with the leader epoch 0 follow, directly or after one whose epoch is raised too.
    fn continues_in_epoch_zero(&mut self) -> Result<bool> {
        let mut position = self.scanner.position;
        if let Some(next) = self.scanner.file.header(position)?
            && LeaderEpoch::to_raw(next.leader_epoch()) > 0
        {
            position += next.size() as u64;
        }

        for remaining in [2, 1] {
            if position == self.size() {
                return Ok(self.later_epochs_are_zero(remaining).unwrap_or(false));
            }

            let header = self.scanner.file.header(position)?;
            let is_zero = |header: &BatchHeader| header.leader_epoch() == Some(LeaderEpoch::new(0));
            let Some(header) = header.filter(is_zero) else { return Ok(false) };
            if span(&header).start <= self.scanner.floor || self.scanner.checked(position)?.is_none() {
                return Ok(false);
            }
            position += header.size() as u64;
        }
        Ok(true)
    }

    /// Returns whether the first `count` batches after this segment have the leader epoch 0, if they can be read.
    fn later_epochs_are_zero(&self, count: usize) -> Option<bool> {
        let mut base = self.scanner.next_base?;
        let mut position = 0;

        for _ in 0..count {
            let mut file = BufferedFile::open(self.backend, &self.sibling(base, FileKind::Log)).ok()?;
            let header = file.header(position).ok()??;
            if header.leader_epoch() != Some(LeaderEpoch::new(0)) || span(&header).start < base {
                return Some(false);
            }

            position += header.size() as u64;
            if position == file.size {
                base = span(&header).end;
                position = 0;
            }
        }
        Some(true)
    }

    fn sibling(&self, offset: i64, kind: FileKind) -> PathBuf {
        self.scanner.file.path.with_file_name(file_name(Offset::new(offset), kind, Suffix::None))
    }

    /// Returns whether this segment is the active one, or still awaits the flush after its roll.
    fn epoch_file_may_lag(&self) -> bool {
        if self.scanner.next_base.is_none() {
            return true;
        }

        let folder = self.scanner.file.path.parent();
        let entries = folder.and_then(|folder| self.backend.names().list(folder).ok()).unwrap_or_default();
        let mut rolls = entries.iter().filter_map(|entry| UnsyncedRoll::parse(entry.name.to_str()?));
        rolls.any(|roll| roll.base.get() == self.base)
    }

    /// Describes the fault if the leader epoch of the batch before the current position is wrong.
    pub(super) fn wrong_epoch(&mut self, header: &BatchHeader) -> Result<Option<String>> {
        let epochs = self.epochs;
        let entry =
            |offset: i64| epochs[..epochs.partition_point(|entry| entry.start_offset.get() <= offset)].last();
        let listed = |offset| entry(offset).map(|entry| entry.epoch.get());
        let offsets = span(header);
        let (expected, before) = (listed(offsets.start), self.epoch.map(LeaderEpoch::get));
        let found = LeaderEpoch::to_raw(header.leader_epoch());
        // A recovery copies the raised epoch of a last batch to the file, so that confirms nothing if the next batch goes back.
        let is_outlier = before == Some(0)
            && found > 1
            && found.count_ones() == 1
            && self
                .scanner
                .file
                .header(self.scanner.position)?
                .is_some_and(|next| next.leader_epoch() == self.epoch)
            && epochs.last().is_some_and(|last| last.start_offset.get() == offsets.start);
        if is_outlier || (before <= Some(0) && found > 0 && self.continues_in_epoch_zero()?) {
            return Ok(Some(format!("expected leader epoch 0 as in the batches around it, found {found}")));
        }
        if found == -1 || [expected, before].contains(&Some(found)) {
            return Ok(None);
        }
        let next =
            self.scanner.file.header(self.scanner.position)?.filter(|next| span(next).start >= offsets.end);
        let next = if next.is_some() { next } else { self.next_valid()? };
        let after =
            next.and_then(|next| next.leader_epoch()).map(LeaderEpoch::get).filter(|after| *after >= 0);
        let far_from = |epoch: i32| found.saturating_sub(epoch) > EPOCH_JUMP_MAX;
        let is_listed = epochs.binary_search_by_key(&found, |entry| entry.epoch.get()).is_ok();
        // The file has no entry for deleted records, whose epochs cannot exceed its first one.
        let first_listed = epochs.first().map(|entry| entry.epoch.get());
        // A log without replicas leaves the file empty for its first epoch.
        let earlier = expected.or(before).or(first_listed).unwrap_or(0);
        let wrong = match (before, after) {
            _ if found < 0 => true,
            (_, None) if self.next_segment_epoch().is_some_and(|later| (earlier..found).contains(&later)) => {
                true
            }
            (_, Some(after)) if after == found => false,
            (Some(before), Some(after)) => {
                let third = self
                    .scanner
                    .file
                    .header(self.scanner.position + next.map_or(0, |next| next.size() as u64))?;
                // The next epoch may be wrong too, if neither is listed and the log then returns to the old one.
                let returns = third.is_some_and(|third| LeaderEpoch::to_raw(third.leader_epoch()) == before);
                found < before || (before..found).contains(&after) || (returns && !is_listed)
            }
            // The start offset of an entry can be the damaged value.
            (Some(before), None) => {
                found < before
                    || (expected == Some(before)
                        && !is_listed
                        && (far_from(before) || !self.epoch_file_may_lag()))
            }
            (None, Some(after)) => match next.and_then(|next| listed(span(&next).start)) {
                Some(listed) => listed == after && (found > after || (expected == Some(after) && !is_listed)),
                None => {
                    let third = self
                        .scanner
                        .file
                        .header(self.scanner.position + next.map_or(0, |next| next.size() as u64))?;
                    found > after
                        && third.map_or(far_from(after), |third| {
                            LeaderEpoch::to_raw(third.leader_epoch()) == after
                        })
                }
            },
            // A repair would copy a raised bit to the batches that stand in for the lost ones after it.
            (None, None) if epochs.is_empty() => found.count_ones() == 1 && far_from(0),
            (None, None) => far_from(earlier),
        };
        Ok(wrong.then(|| match expected.or(before).or(after).or(first_listed) {
            Some(expected) => format!("expected leader epoch {expected}, found {found}"),
            None => format!("invalid leader epoch {found}"),
        }))
    }
}
