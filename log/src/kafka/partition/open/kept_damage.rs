//! Recovering a store's log around damage, when the disk has no room to repair it or to save it in a `.cut` file.
//!
//! The damaged bytes stay in their segment, which is sealed. The log is then in the same state as after a reader has found
//! them, so that records can be read and deleted until a repair fits.
//!
//! Interrupted writes must not become damage in this way, so they are moved to their `.cut` file in pieces.
//!
//! Recovery copies the last piece to the end of the `.cut` file, shortens the segment, and repeats. If a crash interrupts this, the
//! `.cut` file starts with zeros, and the next open saves the remaining bytes to `.cut.1`. The move stops if shortening the segment frees
//! nothing: another process can take the blocks, and btrfs frees only whole extents. The rest then stays in its segment, is reported, and
//! needs a repair. The `kseg` tool does not move data in pieces.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::internal::{Checked, unused_cut_name};
use kseg_segment::{Recovered, Segment};

use super::Loading;
use super::decision::{DamageFacts, was_durable};
use crate::embedded::hooks::SegmentEnd;
use crate::error::Result;
use crate::error::class::ErrorClass;
use crate::inspect::read_only::remains::Remains;
use crate::kafka::dir_shared::policy::space_for_repair;

/// The size of a `.cut` file that may come from a store's reserve.
const CUT_FROM_RESERVE_MAX: u64 = 128 << 10;
/// A bound on the number of partitions that a store recovers at once.
const CONCURRENT_COPIES_MAX: u64 = 64;

/// The way to preserve the bytes that a decision allows recovery to truncate.
#[derive(Clone, Copy, Debug)]
pub(super) enum Saving {
    /// They are copied to a `.cut` file. The other ways apply if that copy may not fit.
    Copy,
    /// They are not known to be durable, and the log has no reserve. See [`Segment::cut_unflushed`].
    Unflushed,
    /// The journal has their records.
    Journalled,
    /// A crash explains them, and they are moved in pieces.
    Move(Remains),
    /// They were durable, and stay in their segment if a check can pass them.
    InPlace,
}

impl Loading<'_> {
    /// Returns the free disk space, if it is known and the log is a store's.
    fn free_space(&self) -> Option<u64> {
        let log = self.log;
        self.mode.repairer.and_then(|_| log.backend.names().available_space(&log.dir))
    }

    /// Returns whether a repair may not fit. It needs a copy of a segment, and a pending file for the journalled records.
    pub(super) fn lacks_room_for_repair(&self) -> Result<bool> {
        let log = self.log;
        let Some(free) = self.free_space() else { return Ok(false) };

        let largest = log.segments().as_slice().iter().map(|segment| segment.size()).max();
        let mut needed = space_for_repair(largest.unwrap_or(0));
        for name in kseg_journal::internal::FILE_NAMES {
            needed +=
                log.reader_backend.names().stat(&log.dir.with_file_name(name))?.map_or(0, |stat| stat.len);
        }
        Ok(free < needed)
    }

    /// Returns whether concurrent recoveries could use up the free space, if each saves `len` bytes.
    pub(super) fn competes_for_space(&self, len: u64) -> bool {
        self.free_space().is_some_and(|free| len > free / CONCURRENT_COPIES_MAX)
    }

    /// Decides how to save the part of `segment` from `position` on, where the damage with these `facts` starts.
    pub(super) fn plan_saving(
        &self,
        segment: &Segment,
        checked: &Checked,
        position: u64,
        facts: DamageFacts,
    ) -> Result<Saving> {
        if !self.log.mode.has_reserve() && facts.offset >= self.recovery_point {
            return Ok(Saving::Unflushed);
        }
        let (Some(dir), Some(free)) = (&self.log.shared, self.free_space()) else { return Ok(Saving::Copy) };
        // Other partitions and the file system's own blocks need some of the free space.
        let copy_max = CUT_FROM_RESERVE_MAX.max(free / 2);
        if segment.size() - position <= copy_max {
            return Ok(Saving::Copy);
        }

        let remains = dir.inspector.inspect(&segment.path(), position, facts.offset)?;
        let may_fit = remains.len <= free.saturating_add(CUT_FROM_RESERVE_MAX);
        if remains.len <= copy_max {
            return Ok(Saving::Copy);
        }
        if remains.is_journalled {
            return Ok(if may_fit { Saving::Copy } else { Saving::Journalled });
        }
        // `cut` drops the start of one batch if it does not fit.
        if remains.end <= facts.offset && self.has_unwritten_tail(segment, checked)? {
            return Ok(Saving::Copy);
        }

        if was_durable(facts, remains) {
            return Ok(if may_fit { Saving::Copy } else { Saving::InPlace });
        }
        Ok(Saving::Move(remains))
    }

    /// Moves the interrupted writes after the `checked` batches of the last segment to a `.cut` file.
    ///
    /// Returns `None` if they stay in the segment, or a part of them, because the freed blocks have not come back.
    pub(super) fn move_tail(
        &mut self,
        segment: &Segment,
        checked: Checked,
        remains: Remains,
    ) -> Result<Option<Recovered>> {
        let position = checked.valid_bytes;
        let end = remains.end.max(checked.next_offset.next());
        let cut_file = unused_cut_name(self.log.backend.names(), &segment.path())?;
        let error = match segment.cut_in_pieces(checked) {
            Ok(recovered) => return Ok(Some(recovered)),
            Err(error) => self.log.wrap(error),
        };
        if ErrorClass::of(&error) != ErrorClass::DiskFull {
            return Err(error);
        }

        let is_kept = if segment.size() >= position + remains.len {
            self.keep_damage(segment, &[], position)?
        } else {
            // The move may have split a batch, whose start must not be dropped as an interrupted write.
            self.report.moved_ends.push(cut_file);
            self.keep_damage_up_to(segment, SegmentEnd::NextBase(end), segment.size())?
        };
        if is_kept { Ok(None) } else { Err(error) }
    }

    /// Makes the next check of `segment` pass the damage at `position`. Returns whether that check gets further.
    pub(super) fn keep_damage(
        &mut self,
        segment: &Segment,
        later: &[Arc<Segment>],
        position: u64,
    ) -> Result<bool> {
        let log = self.log;
        let Some(dir) = &log.shared else { return Ok(false) };
        let end = match later.first() {
            Some(next) => SegmentEnd::NextBase(next.base_offset()),
            None => SegmentEnd::AtLeast(
                self.recovery_point.max(self.log_start).max(dir.inspector.replay_start(&log.dir)?),
            ),
        };
        self.keep_damage_up_to(segment, end, position)
    }

    /// Keeps all damage in `segment`, except for a damaged end that starts after `position`.
    fn keep_damage_up_to(&mut self, segment: &Segment, end: SegmentEnd, position: u64) -> Result<bool> {
        let log = self.log;
        let Some(repairer) = self.mode.repairer else { return Ok(false) };
        let base = segment.base_offset();

        let mut has_progress = false;
        for damage in
            repairer.locate(&*log.reader_backend, &log.dir, base, end, log.config().cleanup_policy.compact)?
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
