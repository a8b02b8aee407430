//! Rolling ahead of an append, so that an async caller can leave the roll and its syncs to another thread.

use std::sync::Arc;

use kseg_format::{Offset, Timestamp};

use crate::error::Result;
use crate::kafka::partition::{Inner, Writer};

/// The facts about a future append that decide whether the log rolls.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedAppend {
    /// An upper bound of its size in bytes.
    pub(super) size_max: usize,
    pub(super) records: usize,
    pub(super) max_timestamp: Option<Timestamp>,
}

impl Inner {
    /// Returns whether the append needs a roll, or another thread holds the writer lock and may be rolling. Does not wait.
    pub(super) fn may_wait_for_roll(&self, append: PlannedAppend) -> bool {
        let Some(mut writer) = self.writer.try_lock() else { return true };
        // `roll_before` reports an error.
        self.needs_roll(&mut writer, append).unwrap_or(true)
    }

    /// Rolls if the append would.
    pub(super) fn roll_before(self: &Arc<Self>, append: PlannedAppend) -> Result<()> {
        self.locked(|writer| {
            self.check_changeable(writer)?;
            if self.needs_roll(writer, append)? {
                self.roll_for_append(writer, None)?;
            }
            Ok(())
        })
    }

    fn needs_roll(&self, writer: &mut Writer, append: PlannedAppend) -> Result<bool> {
        let cache = self.take_append_cache(writer)?;
        let now_ms = self.clock.now_ms();

        // An append that no segment can hold is refused, or is smaller than its bound.
        let size = cache.segment_size_max.min(append.size_max as u64);
        let last = Offset::new(cache.log_end.get().saturating_add(append.records as i64 - 1));

        let must_roll = self.must_roll(writer, &cache, now_ms, size, append.max_timestamp, last);
        writer.cache = Some(cache);
        must_roll
    }
}
