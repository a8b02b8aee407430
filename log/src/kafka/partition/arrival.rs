//! The age of the active segment by the arrival of its records. A replica uses only their timestamps, as Kafka does.
//!
//! No file stores the time of arrival. The first batch cannot have arrived before the segment was created, and rarely does before
//! its own timestamp, so the age counts from the later of the two. Late records therefore cause at most one roll per limit.
//!
//! After an open, the last write to the previous segment stands in for the creation. Without such a segment, the timestamp decides.

use std::time::UNIX_EPOCH;

use kseg_format::{Offset, Timestamp};
use kseg_segment::{Segment, roll_reason};

use crate::error::Result;
use crate::kafka::partition::append_cache::AppendCache;
use crate::kafka::partition::{Inner, Log, Writer};

/// # Age of the active segment
#[doc(hidden)]
impl Log {
    /// Returns whether the first batch of the active segment arrived at least `age_ms` ago. Not part of the stable API.
    ///
    /// # Errors
    /// [`Error::Segment`](crate::Error::Segment) if that batch or the metadata of the previous segment cannot be read.
    pub fn has_active_age(&self, age_ms: i64) -> Result<bool> {
        let mut writer = self.inner.writer.lock();
        let active = self.inner.active()?;
        self.inner.has_age(&mut writer, &active, self.now_ms(), age_ms)
    }
}

impl Inner {
    /// Returns whether the active segment must roll before an append of `size` bytes, whose largest timestamp is `newest`.
    #[inline(always)]
    pub(super) fn must_roll(
        &self,
        writer: &mut Writer,
        cache: &AppendCache,
        now_ms: i64,
        size: u64,
        newest: Option<Timestamp>,
        last: Offset,
    ) -> Result<bool> {
        let check = cache
            .active
            .roll_check(now_ms, size, newest, last, cache.segment_size_max, cache.age_max_ms)
            .map_err(|error| self.wrap(error))?;
        if roll_reason(&check).is_some() {
            return Ok(true);
        }
        if !self.mode.is_only_copy() {
            return Ok(false);
        }

        // After the clock was set back, timestamps that are older than the first one would never reach `segment.ms`.
        let is_first_ahead = check.waited_ms < 0 && self.since_first_ms(&cache.active, now_ms)? < 0;
        let limit_ms = if is_first_ahead { cache.lag_max_ms.min(cache.age_max_ms) } else { cache.lag_max_ms };

        // As for timestamps, reaching the limit exactly causes no roll.
        let Some(age_ms) = limit_ms.checked_add(1) else { return Ok(false) };
        self.has_age(writer, &cache.active, now_ms, age_ms)
    }

    fn has_age(&self, writer: &mut Writer, active: &Segment, now_ms: i64, age_ms: i64) -> Result<bool> {
        if active.size() == 0 {
            return Ok(false);
        }

        let since_first_ms = self.since_first_ms(active, now_ms)?;
        if (0..age_ms).contains(&since_first_ms) {
            return Ok(false);
        }

        let created_ms = match writer.active_created_ms {
            Some(created_ms) => created_ms,
            None => self.last_sealed_write_ms(now_ms)?.unwrap_or(now_ms.saturating_sub(since_first_ms)),
        };
        // A clock that was set back restarts the age.
        let created_ms = created_ms.min(now_ms);
        writer.active_created_ms = Some(created_ms);

        Ok(now_ms.saturating_sub(created_ms) >= age_ms)
    }

    /// Returns the time since the timestamp of the first batch, or since the segment was opened if it has none.
    fn since_first_ms(&self, active: &Segment, now_ms: i64) -> Result<i64> {
        active.time_waited(now_ms, Some(Timestamp::new(now_ms))).map_err(|error| self.wrap(error))
    }

    /// Returns the modification time of the last sealed segment, unless it is after `now_ms`. The active one was created later.
    #[cold]
    fn last_sealed_write_ms(&self, now_ms: i64) -> Result<Option<i64>> {
        let segments = self.segments();
        let [.., sealed, _] = segments.as_slice() else { return Ok(None) };
        let Some(modified) = sealed.modified().map_err(|error| self.wrap(error))? else { return Ok(None) };

        let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(i64::try_from(since_epoch.as_millis()).ok().filter(|&modified_ms| modified_ms <= now_ms))
    }
}
