//! Lets recovery tell a hole from a gap.
//!
//! A roll creates the next segment before the sealed one is synced. A power loss in between can remove the last batches of the
//! sealed segment and keep its successor. Compaction and followers leave such gaps on purpose, so the batches cannot show the
//! loss, and no file's contents are durable yet.
//!
//! The roll therefore first creates an empty file whose name has the segment's size. Names reach the disk in order, so it needs
//! no sync. The file is removed once the segment is synced, and before the segment is shortened on purpose.

use std::ops::RangeBounds;

use kseg_format::Offset;
use kseg_segment::Segment;

use crate::error::Result;
use crate::files::unsynced_roll::UnsyncedRoll;
use crate::kafka::partition::Inner;
use crate::sync::Mutex;

/// The rolls that have a file, each with the number of truncations of its segment. The lock is held while a file changes.
#[derive(Debug, Default)]
pub(super) struct UnsyncedRolls(Mutex<Vec<(UnsyncedRoll, u64)>>);

impl Inner {
    /// Stores the size of `sealed` unless it is durable. Call it before creating the next segment.
    pub(super) fn note_unsynced_roll(&self, sealed: &Segment) -> Result<()> {
        let marks = self.marks();
        if sealed.size() == 0 || marks.durable >= marks.log_end.offset {
            return Ok(());
        }

        let roll = UnsyncedRoll { base: sealed.base_offset(), size: sealed.size() };
        let mut rolls = self.unsynced_rolls.0.lock();
        // A failed write may have created the file.
        rolls.push((roll, sealed.truncations()));
        Ok(self.backend.names().write(&self.dir.join(roll.file_name()), &[], false)?)
    }

    /// Removes the file of the sealed segment at `base` after a sync, at whose start it had these `truncations`.
    pub(super) fn note_roll_synced(&self, base: Offset, truncations: u64) -> Result<()> {
        self.remove_roll_files(|roll, at_roll| roll.base == base && at_roll == truncations)
    }

    /// Removes the files of the segments with these base offsets.
    pub(super) fn forget_unsynced_rolls(&self, bases: impl RangeBounds<Offset>) -> Result<()> {
        self.remove_roll_files(|roll, _| bases.contains(&roll.base))
    }

    fn remove_roll_files(&self, is_selected: impl Fn(UnsyncedRoll, u64) -> bool) -> Result<()> {
        let mut rolls = self.unsynced_rolls.0.lock();
        while let Some(index) = rolls.iter().position(|&(roll, truncations)| is_selected(roll, truncations)) {
            self.backend.names().remove(&self.dir.join(rolls[index].0.file_name()))?;
            rolls.remove(index);
            self.note_dir_change();
        }
        Ok(())
    }
}
