//! Step 2 of an append: validating the records and assigning their offsets.

use bytes::BytesMut;
use kseg_format::validate::{Assigned, LeaderRules, ValidationError};
use kseg_format::{Batches, Codec, LeaderEpoch, Offset, Timestamp, TimestampType};

use super::Analysis;
use crate::error::{Error, Result};
use crate::kafka::config::{FUTURE_LIMIT_MS, LogConfig};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::Inner;
use crate::kafka::partition::append_cache::{AppendCache, rules};
use crate::kafka::partition::client::UNCOMPRESSED_BYTES;
use crate::sync::Ordering;

impl Inner {
    /// Validates a leader's batches, gives them the offsets from the log end on, and updates `seen`.
    #[inline(always)]
    pub(super) fn assign_offsets(
        &self,
        cache: &mut AppendCache,
        batches: &mut BytesMut,
        seen: &mut Analysis,
        leader_epoch: LeaderEpoch,
    ) -> Result<()> {
        cache.rules.origin = seen.origin;
        cache.rules.now = Timestamp::new(seen.now_ms);
        if self.newest_read_ms() > i64::MIN {
            cache.rules.timestamp_after_max_ms = self.future_limit_ms(&self.config(), seen.now_ms);
        }
        cache.rules.leader_epoch = leader_epoch;
        if seen.source_codec != Codec::None {
            cache.rules.decompressed_limit = self.decompressed_limit;
            if cache.rules.target_codec == Some(Codec::None) {
                // A larger batch would be built in memory only to exceed `max.message.bytes`.
                let stored_max = usize::try_from(self.batch_size_max()).unwrap_or(usize::MAX);
                cache.rules.decompressed_limit =
                    self.decompressed_limit.min(stored_max.max(UNCOMPRESSED_BYTES));
            }
            self.check_record_sizes(batches, cache.rules.decompressed_limit)?;
        }

        let first = cache.log_end;
        let assigned = self.assign(batches, first, seen.source_codec, &cache.rules)?;

        seen.first_offset = Some(first);
        seen.last_offset = Offset::new(assigned.next_offset.get().wrapping_sub(1));
        seen.max_timestamp = assigned.max_timestamp;
        seen.leader_epoch = Some(leader_epoch);
        seen.log_append_time = assigned.log_append_time;
        Ok(())
    }

    /// Checks that preassigned offsets start at or above the log end offset.
    pub(super) fn check_preassigned(&self, log_end: Offset, seen: &Analysis, batches: &[u8]) -> Result<()> {
        let mut first = seen.first();
        if first < log_end {
            if seen.first_offset.is_none()
                && let Some(Ok(batch)) = Batches::new(batches).next()
                && let Ok(base) = batch.base_offset_deep(&mut Vec::new(), i32::MAX as usize)
            {
                // The caller may restart the log at this offset, so report the exact one from inside the
                // wrapper.
                first = base;
            }
            return Err(self.unexpected_offset(first, seen.last_offset, log_end));
        }
        if self.mode == Mode::Unreplicated {
            self.check_consecutive(log_end, batches)?;
        }
        Ok(())
    }

    /// Rejects a gap, which the next open could take for lost records.
    fn check_consecutive(&self, mut next: Offset, batches: &[u8]) -> Result<()> {
        for batch in Batches::new(batches).map_while(Result::ok) {
            if let Some(base) = batch.header().base_offset().filter(|&base| base > next) {
                let dir = self.dir.display();
                let what = format!("{dir}: a batch at offset {base} would leave a gap from offset {next} on");
                return Err(Error::InvalidArgument { what });
            }
            next = batch.header().next_offset();
        }
        Ok(())
    }

    #[inline(always)]
    fn assign(
        &self,
        batches: &mut BytesMut,
        first: Offset,
        source_codec: Codec,
        rules: &LeaderRules,
    ) -> Result<Assigned> {
        let assigned = kseg_format::validate::assign_offsets(batches, first, source_codec, rules)
            .map_err(|e| self.invalid(e))?;
        if assigned.sizes_may_have_changed {
            self.check_sizes(batches)?;
        }
        debug_assert!(
            rules.timestamp_type == TimestampType::LogAppendTime || assigned.log_append_time.is_none()
        );
        Ok(assigned)
    }

    /// Checks an uncommitted batch from the batching writer against the topic's rules and size limits.
    pub(crate) fn validate_built(&self, batch: &mut BytesMut, codec: Codec) -> Result<()> {
        self.check_sizes(batch)?;
        self.check_record_sizes(batch, i32::MAX as usize)?;
        let config = self.config();
        let timestamp_after_max_ms = self.future_limit_ms(&config, self.clock.now_ms());
        self.assign_by(LeaderRules { timestamp_after_max_ms, ..rules(&config) }, batch, codec, Offset::ZERO)
            .map(drop)
    }

    /// Returns how far after `now_ms` a timestamp may be. By default, a store accepts the timestamps that it has returned,
    /// because the clock may have been set back since they were written.
    #[inline]
    pub(crate) fn future_limit_ms(&self, config: &LogConfig, now_ms: i64) -> i64 {
        match config.message_timestamp_after_max_ms {
            FUTURE_LIMIT_MS => FUTURE_LIMIT_MS.max(self.newest_read_ms().saturating_sub(now_ms)),
            chosen => chosen,
        }
    }

    #[inline]
    fn newest_read_ms(&self) -> i64 {
        self.shared.as_ref().map_or(i64::MIN, |shared| shared.newest_read_ms.load(Ordering::Relaxed))
    }

    /// Notes the largest timestamp of a verified batch that a store's reader has got.
    #[inline]
    pub(crate) fn note_read(&self, timestamp: Option<Timestamp>) {
        if let Some((time, shared)) = timestamp.zip(self.shared.as_ref())
            && time.get() > self.newest_read_ms()
            && self.config.read().message_timestamp_after_max_ms == FUTURE_LIMIT_MS
        {
            shared.newest_read_ms.fetch_max(time.get(), Ordering::Relaxed);
        }
    }

    /// Gives a batch of accepted records the form in which it is stored at `first`, and returns the offset after it.
    ///
    /// The records are not judged again: a rejection now would also fail the other batches of an atomic commit.
    pub(crate) fn assign_built(
        &self,
        batch: &mut BytesMut,
        codec: Codec,
        first: Offset,
        leader_epoch: LeaderEpoch,
    ) -> Result<Offset> {
        let rules = LeaderRules {
            leader_epoch,
            compacted: false,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: i64::MAX,
            ..rules(&self.config())
        };
        self.assign_by(rules, batch, codec, first)
    }

    fn assign_by(
        &self,
        rules: LeaderRules,
        batch: &mut BytesMut,
        codec: Codec,
        first: Offset,
    ) -> Result<Offset> {
        let (config, rules) =
            (self.config(), LeaderRules { now: Timestamp::new(self.clock.now_ms()), ..rules });
        let next = self.assign(batch, first, codec, &rules)?.next_offset;
        let limit = u64::try_from(config.segment_size_max()).unwrap_or(0);
        if batch.len() as u64 > limit { Err(self.set_too_large(batch.len(), limit)) } else { Ok(next) }
    }

    #[cold]
    pub(crate) fn invalid(&self, source: ValidationError) -> Error {
        Error::Validation { dir: self.dir.clone(), source }
    }

    #[cold]
    pub(super) fn unexpected_offset(&self, first: Offset, last: Offset, log_end: Offset) -> Error {
        Error::UnexpectedAppendOffset { dir: self.dir.clone(), first, last, log_end }
    }

    /// Builds the error for an empty or overflowing offset range.
    #[cold]
    pub(crate) fn no_offsets(&self, first: Offset, last: Offset) -> Error {
        let what = format!(
            "{}: append rejected: last offset {last} must be between the first offset {first} and {}",
            self.dir.display(),
            i64::MAX - 1,
        );
        Error::InvalidArgument { what }
    }
}
