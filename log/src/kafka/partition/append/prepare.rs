//! Step 3 of an append: recording the leader epoch, rolling a full segment and checking producer sequences.

use std::sync::Arc;

use kseg_format::{Batches, LeaderEpoch, Magic, Offset, Origin};

use super::Analysis;
use crate::error::{Error, Result};
use crate::kafka::partition::append_cache::AppendCache;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::producer_tracking::ProducerCheck;
use crate::kafka::partition::{Inner, Writer};

impl Inner {
    /// Makes the active segment in `cache` ready for `batches`. Returns its end, and whether they are a duplicate.
    #[inline(always)]
    pub(super) fn prepare_write(
        self: &Arc<Self>,
        writer: &mut Writer,
        cache: &mut Box<AppendCache>,
        batches: &[u8],
        seen: &Analysis,
    ) -> Result<(LogPosition, ProducerCheck)> {
        let first = seen.first();
        let last = seen.last_offset;
        // Offsets wrap on overflow, which shows up as `last < first`.
        if last.get() == i64::MAX || last < first {
            return Err(self.no_offsets(first, last));
        }
        // After a roll to a higher base offset, the active segment starts above the log end. Reject offsets
        // in that gap.
        let base = cache.active.base_offset();
        if first < base {
            return Err(self.unexpected_offset(first, last, base));
        }

        if seen.may_change_epochs(cache) {
            self.note_epochs(writer, batches)?;
        }

        let size_max = cache.segment_size_max;
        if batches.len() as u64 > size_max {
            return Err(self.set_too_large(batches.len(), size_max));
        }
        if self.must_roll(writer, cache, seen.now_ms, batches.len() as u64, seen.max_timestamp, last)? {
            // A compressed legacy batch has no first offset in its header. Use the lowest base that can index
            // it.
            let fallback = Offset::new(seen.last_offset.get().saturating_sub(i64::from(i32::MAX)));
            let base = seen.first_offset.unwrap_or(fallback);
            self.roll_for_append(writer, Some(base))?;
            *cache = self.take_append_cache(writer)?;
        }

        let place = LogPosition { segment: cache.active.base_offset(), position: cache.active.size() };
        if !seen.any_producer {
            return Ok((place, ProducerCheck::Append(None)));
        }
        Ok((place, self.check_producers(writer, batches, seen.origin, seen.request, place)?))
    }

    /// Creates and opens the files that appending `batches`, which have their offsets, would need.
    pub(crate) fn prepare_append(self: &Arc<Self>, batches: &[u8]) -> Result<()> {
        let Some(seen) = self.check_batches(batches, Origin::Replication, LeaderEpoch::new(i32::MAX))? else {
            return Ok(());
        };
        self.locked(|writer| {
            let cache = self.take_append_cache(writer)?;
            let is_new_epoch = seen.leader_epoch != cache.epoch;
            let size = batches.len() as u64;
            let rolls =
                self.must_roll(writer, &cache, seen.now_ms, size, seen.max_timestamp, seen.last_offset)?;
            if is_new_epoch || rolls {
                self.note_epochs(writer, batches)?;
            } else {
                writer.cache = Some(cache);
            }
            if rolls {
                self.roll_for_append(writer, None)?;
            }
            self.active()?.open_indexes().map_err(|e| self.wrap(e))
        })
    }

    /// Adds each batch's leader epoch to the epoch cache. A legacy batch clears the cache.
    #[cold]
    fn note_epochs(self: &Arc<Self>, writer: &mut Writer, batches: &[u8]) -> Result<()> {
        for batch in Batches::new(batches) {
            let header = *batch
                .map_err(|source| Error::Decode { dir: self.dir.clone(), position: 0, source })?
                .header();
            if header.magic() == Magic::V2 {
                let epoch = header.leader_epoch().unwrap_or(LeaderEpoch::new(-1));
                let base = header.base_offset().unwrap_or(Offset::ZERO);
                if !self.epochs.read().knows(epoch, base) {
                    self.assign_epoch_of_batch(writer, epoch, base)?;
                }
            } else if !self.epochs.read().is_empty() {
                self.check_not_tiered()?;
                self.epochs.write().clear();
                self.write_epochs()?;
            }
        }
        Ok(())
    }
}
