//! Recovering a store's log around damage, when the disk has no room to repair it or to save it in a `.cut` file.
//!
//! The damaged bytes stay in their segment, which is sealed. The log is then in the same state as after a reader has found
//! them, so that records can be read and deleted until a repair fits.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::Segment;

use super::Loading;
use crate::error::Result;
use crate::kafka::dir_shared::policy::{Remains, SegmentEnd, space_for_repair};

/// The size of a `.cut` file that may come from a store's reserve.
const CUT_FROM_RESERVE_MAX: u64 = 128 << 10;

impl Loading<'_> {
    /// Returns the free disk space, if it is known and the log is a store's.
    fn free_space(&self) -> Option<u64> {
        let log = self.log;
        self.mode.surveyor.and_then(|_| log.backend.names().available_space(&log.dir))
    }

    /// Returns whether a repair may not fit. It needs a copy of a segment, and a pending file for the journalled records.
    pub(super) fn lacks_room_for_repair(&self) -> Result<bool> {
        let log = self.log;
        let Some(free) = self.free_space() else { return Ok(false) };

        let largest = log.segments().as_slice().iter().map(|segment| segment.size()).max();
        let mut needed = space_for_repair(largest.unwrap_or(0));
        for name in kseg_journal::FILE_NAMES {
            needed +=
                log.reader_backend.names().stat(&log.dir.with_file_name(name))?.map_or(0, |stat| stat.len);
        }
        Ok(free < needed)
    }

    /// Returns the part of `segment` from `position` on, if it is too large to be saved.
    pub(super) fn unsavable(
        &self,
        segment: &Segment,
        position: u64,
        offset: Offset,
    ) -> Result<Option<Remains>> {
        let (Some(dir), Some(free)) = (&self.log.shared, self.free_space()) else { return Ok(None) };
        let room = free.saturating_add(CUT_FROM_RESERVE_MAX);
        if segment.size() - position <= room {
            return Ok(None);
        }

        let remains = dir.inspector.inspect(&segment.path(), position, offset)?;
        Ok(Some(remains).filter(|remains| remains.len > room))
    }

    /// Makes the next check of `segment` pass the damage at `position`. Returns whether that check gets further.
    pub(super) fn keep_damage(
        &mut self,
        segment: &Segment,
        later: &[Arc<Segment>],
        position: u64,
    ) -> Result<bool> {
        let log = self.log;
        let (Some(dir), Some(surveyor)) = (&log.shared, self.mode.surveyor) else { return Ok(false) };
        let base = segment.base_offset();
        let end = match later.first() {
            Some(next) => SegmentEnd::NextBase(next.base_offset()),
            None => SegmentEnd::AtLeast(
                self.recovery_point.max(self.log_start).max(dir.inspector.replay_start(&log.dir)?),
            ),
        };

        let mut has_progress = false;
        for damage in
            surveyor.locate(&*log.reader_backend, &log.dir, base, end, log.config().cleanup_policy.compact)?
        {
            // The next check decides whether a damaged end is only an interrupted write.
            let is_last = damage.bytes.end >= segment.size();
            if (is_last && damage.bytes.start > position) || damage.offsets.end <= base {
                continue;
            }

            segment.keep_damage(damage.bytes.clone(), damage.offsets.end);
            self.report.damaged_segments.insert(base);
            has_progress |=
                self.report.kept_damage.insert((base, damage.bytes.start), damage.offsets).is_none();
        }

        // The next check finds the epochs of this one in memory, and would not write them.
        log.write_epochs()?;
        Ok(has_progress)
    }

    /// Returns the offset after the last damage that stays in the segment at `base`.
    pub(super) fn kept_end(&self, base: Offset) -> Option<Offset> {
        self.report.kept_damage.range((base, 0)..=(base, u64::MAX)).map(|(_, offsets)| offsets.end).max()
    }

    /// Starts a segment at the log `end` if the last one keeps damage, which can hide that end from the next open.
    pub(super) fn seal_damaged(&mut self, end: Offset) -> Result<()> {
        let log = self.log;
        let last = log.active()?;
        if self.kept_end(last.base_offset()).is_none() {
            return Ok(());
        }
        debug_assert!(end > last.base_offset(), "kept damage ends above the base offset");

        last.flush(false).map_err(|error| log.wrap(error))?;
        let segments = log.segments().with(log.new_segment(end)?);
        *log.segments.write() = Arc::new(segments);
        Ok(log.backend.names().sync_dir(&log.dir)?)
    }
}
