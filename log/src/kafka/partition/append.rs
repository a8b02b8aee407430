//! The append path: validate, assign offsets, roll if needed, write and publish.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::{
    Assigned, Batches, Codec, LeaderEpoch, LeaderRules, Magic, Offset, Origin, ScanError, ScanRules,
    Timestamp, TimestampType, ValidationError, assign_offsets, scan_append,
};
use kseg_segment::{Segment, roll_reason};
use tracing::info;

use crate::error::{Error, Result};
use crate::kafka::config::{FUTURE_LIMIT_MS, LogConfig};
use crate::kafka::partition::append_cache::{AppendCache, rules};
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::group_commit::FlushHandle;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::producer_tracking::ProducerCheck;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::kafka::producer::{ProducerBatch, TransactionRequest, TransactionVersion};
use crate::store::hooks;
use crate::sync::Ordering;

const MAGIC_POSITION: usize = 16;

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendInfo {
    /// The offset of the first record. For a batch without records, the offset that the next record will get.
    /// `None` for empty input, and for format version 0 or 1 batches with preassigned offsets.
    pub first_offset: Option<Offset>,
    /// The offset of the last record, or `None` if nothing was appended.
    pub last_offset: Option<Offset>,
    /// Largest timestamp of the batches.
    pub max_timestamp: Option<Timestamp>,
    /// The timestamp assigned to the records, if the topic uses `LogAppendTime`. For a duplicate batch, this
    /// is the original batch's timestamp regardless of the topic's setting, as in Kafka.
    pub log_append_time: Option<Timestamp>,
    /// The log start offset at the time of the append.
    pub log_start_offset: Offset,
    /// The size in bytes of the complete batches in the input.
    pub size: usize,
}

/// A summary of the batches being appended, updated when their offsets are assigned.
#[derive(Clone, Copy, Debug)]
struct Analysis {
    first_offset: Option<Offset>,
    /// Last offset of the first batch.
    first_batch_last: Offset,
    last_offset: Offset,
    max_timestamp: Option<Timestamp>,
    valid_bytes: usize,
    source_codec: Codec,
    log_append_time: Option<Timestamp>,
    /// The leader epoch shared by all batches, if there is one.
    leader_epoch: Option<LeaderEpoch>,
    /// Whether any batch has a producer ID.
    any_producer: bool,
    now_ms: i64,
    /// Whether the caller requested a [`FlushHandle`] handle.
    durable: bool,
}

impl Analysis {
    /// Returns the first offset, or an upper bound if it is unknown.
    fn first(&self) -> Offset {
        self.first_offset.unwrap_or(self.first_batch_last)
    }
}

/// A completed write that may still need a flush. The flush runs after the writer lock is released.
#[derive(Debug)]
pub(crate) struct Appended {
    pub(crate) info: AppendInfo,
    durability: Option<FlushHandle>,
    flush_due: bool,
}

impl Appended {
    /// Flushes if the flush policy requires it. The records remain in the log if the flush fails.
    #[inline]
    pub(crate) fn finish(self) -> Result<AppendInfo> {
        if let (true, Some(durability)) = (self.flush_due, &self.durability) {
            durability.wait_for()?;
        }
        Ok(self.info)
    }

    /// Like [`finish`](Self::finish), but also returns a durability handle.
    pub(crate) fn finish_durable(mut self, log: &Arc<Inner>) -> Result<(AppendInfo, FlushHandle)> {
        // An empty append gets a handle that is already complete.
        let durability = self.durability.take().unwrap_or_else(|| log.register_durability(Offset::ZERO));
        if self.flush_due {
            durability.wait_for()?;
        }
        Ok((self.info, durability))
    }
}

/// A writer's buffer while an append shares it. A guard returns it, so that the append's large result is not moved.
struct Lent<'b> {
    frozen: Bytes,
    owner: &'b mut BytesMut,
}

impl Drop for Lent<'_> {
    #[inline]
    fn drop(&mut self) {
        // The owner gets a new buffer if the backend is still writing from this one.
        *self.owner = std::mem::take(&mut self.frozen)
            .try_into_mut()
            .unwrap_or_else(|shared| BytesMut::zeroed(shared.len()));
    }
}

/// # Appending
impl Log {
    /// Appends batches as the partition leader, assigning offsets from the log end and setting `leader_epoch`
    /// on each.
    ///
    /// `batches` is a producer's payload: one magic 2 batch with base offset 0, or legacy messages, which are
    /// converted to magic 2. Other input is rejected. As in Kafka, a partial batch at the end is ignored.
    /// [`append_from_client`](Log::append_from_client) and the durable variant reject it. With [`Origin::RaftLeader`], the batches must already have
    /// their offsets and epochs.
    ///
    /// The records are readable on return and durable after [`flush`](Log::flush). The bytes go to the
    /// backend in one write, without a copy. To reuse the allocation, pass `buffer.split()` and then call
    /// `buffer.reserve`.
    ///
    /// A duplicate of one of the producer's last five batches is not written again, and returns the original
    /// offsets. As in Kafka, only the last batch is remembered across a restart.
    ///
    /// # Errors
    /// Invalid input writes nothing and consumes no offsets.
    ///
    /// | Error | Cause |
    /// |---|---|
    /// | [`Error::Decode`] | Invalid framing or checksum |
    /// | [`Error::Validation`] | Invalid contents or timestamps, or missing keys. Lists each invalid record |
    /// | [`Error::RecordTooLarge`] | A batch exceeds `max.message.bytes` |
    /// | [`Error::RecordSetTooLarge`] | The input exceeds `segment.bytes` |
    /// | [`Error::InvalidRecord`] | The base offset is not 0, or the input is not a batch |
    /// | [`Error::Producer`] | An out-of-order sequence, a stale producer epoch or an unverified transaction |
    /// | [`Error::Segment`] | The write failed. A full disk leaves the log unchanged and usable. Other failures fence it |
    /// | [`Error::Fenced`] | An earlier write or flush failed |
    /// | [`Error::Closed`], [`Error::Offline`] | The log is closed, or its data directory is offline |
    ///
    /// Source: Kafka `UnifiedLog.appendAsLeader`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&[])?;
    /// use kseg_log::append::Origin;
    /// use kseg_log::record::{BatchOptions, BytesMut, LeaderEpoch, RecordBatchBuilder, Timestamp};
    /// use kseg_log::Offset;
    ///
    /// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    /// builder.append(Some(Timestamp::new(1000)), Some(b"key"), Some(b"value"), &[])?;
    /// let mut batch = BytesMut::new();
    /// builder.finish(&mut batch)?;
    ///
    /// let info = log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
    /// assert_eq!(info.first_offset, Some(Offset::ZERO));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_as_leader(
        &self,
        batches: BytesMut,
        leader_epoch: LeaderEpoch,
        origin: Origin,
    ) -> Result<AppendInfo> {
        self.append_as_leader_in(batches, leader_epoch, origin, TransactionVersion::V0)
    }

    /// Appends like [`append_as_leader`](Log::append_as_leader), with transaction parameters.
    ///
    /// `request` is a [`TransactionVersion`], a guard from [`start_verification`](Log::start_verification),
    /// or a [`TransactionRequest`] with both. The version determines which producer epochs are valid in a
    /// transaction marker.
    ///
    /// # Errors
    /// The same as [`append_as_leader`](Log::append_as_leader).
    pub fn append_as_leader_in(
        &self,
        batches: BytesMut,
        leader_epoch: LeaderEpoch,
        origin: Origin,
        request: impl Into<TransactionRequest>,
    ) -> Result<AppendInfo> {
        let size = batches.len();
        let appended = self.lead(batches, leader_epoch, origin, request.into(), false);
        let info = appended.and_then(Appended::finish);
        self.inner.meter(size, &info);
        info
    }

    /// Appends like [`append_as_leader_in`](Log::append_as_leader_in), and returns a handle that completes
    /// when the records are durable.
    ///
    /// Creating the handle does not start a flush. Call [`FlushHandle::wait`] or await it.
    ///
    /// # Errors
    /// The same as [`append_as_leader`](Log::append_as_leader). The handle reports errors from the flush it
    /// waits for.
    ///
    /// ```
    /// # use bytes::BytesMut;
    /// # use kseg_format::{BatchOptions, LeaderEpoch, Origin, RecordBatchBuilder, Timestamp};
    /// # use kseg_log::broker::TransactionVersion;
    /// # use kseg_log::{Log, OpenOptions};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let log = Log::open(std::path::Path::new("/data/orders-0"), OpenOptions::new(kseg_io_backends::open("memory")?))?;
    /// # let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    /// # builder.append(Some(Timestamp::new(1)), None, Some(b"value"), &[])?;
    /// # let mut batch = BytesMut::new();
    /// # builder.finish(&mut batch)?;
    /// let epoch = LeaderEpoch::new(0);
    /// let (info, durability) =
    ///     log.append_as_leader_durable(batch, epoch, Origin::Client, TransactionVersion::V0)?;
    /// assert_eq!(info.last_offset, Some(kseg_format::Offset::ZERO)); // readable from here on
    /// durability.wait()?; // durable from here on
    /// # Ok(())
    /// # }
    /// ```
    pub fn append_as_leader_durable(
        &self,
        batches: BytesMut,
        leader_epoch: LeaderEpoch,
        origin: Origin,
        request: impl Into<TransactionRequest>,
    ) -> Result<(AppendInfo, FlushHandle)> {
        let size = batches.len();
        let appended = self.lead(batches, leader_epoch, origin, request.into(), true);
        let durable = appended.and_then(|a| a.finish_durable(&self.inner));
        self.inner.meter(size, &durable);
        durable
    }

    pub(crate) fn lead(
        &self,
        mut batches: BytesMut,
        leader_epoch: LeaderEpoch,
        origin: Origin,
        request: TransactionRequest,
        durable: bool,
    ) -> Result<Appended> {
        let log = &self.inner;
        hooks::write_tail(log)?;
        let Some(mut seen) = log.analyze(&batches, origin, leader_epoch)? else {
            let truncated_batch =
                batches.get(MAGIC_POSITION).is_some_and(|&byte| Magic::from_byte(byte).is_some());
            return if batches.is_empty() || (truncated_batch && !durable) {
                Ok(log.nothing_appended())
            } else {
                Err(log.incomplete(&batches, 0))
            };
        };
        if durable && seen.valid_bytes < batches.len() {
            return Err(log.incomplete(&batches, seen.valid_bytes));
        }
        seen.durable = durable;
        batches.truncate(seen.valid_bytes);
        log.locked(|writer, deferred| {
            log.append_led(writer, deferred, batches, &mut seen, leader_epoch, (origin, request))
        })
    }

    /// Appends the batches in `bytes[..size]`, built by a `BatchWriter`, without validating their contents.
    ///
    /// Each must have a valid checksum and no producer ID, and must satisfy the topic's timestamp and key rules.
    /// `leader_epoch` defaults to the latest epoch.
    #[inline(always)]
    pub(crate) fn append_built(
        &self,
        bytes: &mut BytesMut,
        size: usize,
        leader_epoch: Option<LeaderEpoch>,
        now_ms: i64,
        durable: bool,
    ) -> Result<Appended> {
        let log = &self.inner;
        hooks::write_tail(log)?;
        log.locked(|writer, deferred| {
            if size as u64 > log.batch_size_max() {
                log.check_sizes(&bytes[..size])?;
            }
            log.check_changeable(writer)?;
            let cache = log.take_append_cache(writer)?;
            let leader_epoch = leader_epoch.or(cache.epoch).unwrap_or_else(|| self.epoch_or_first());
            let first = cache.log_end;
            let (last, max_timestamp) = super::batch_writer::place(&mut bytes[..size], first, leader_epoch);
            let seen = Analysis {
                first_offset: Some(first),
                first_batch_last: last,
                last_offset: last,
                max_timestamp,
                valid_bytes: size,
                source_codec: Codec::None,
                log_append_time: None,
                leader_epoch: Some(leader_epoch),
                any_producer: false,
                now_ms,
                durable,
            };
            let origin = (Origin::Client, TransactionRequest::default());
            let lent = Lent { frozen: std::mem::take(bytes).freeze(), owner: bytes };
            log.append_checked(writer, deferred, lent.frozen.slice(..size), &seen, origin, cache)
        })
    }

    /// Appends batches as a follower, keeping their offsets and leader epochs. Gaps in the offsets are
    /// allowed.
    ///
    /// The first batch with a leader epoch above `leader_epoch` and all later batches are skipped without an
    /// error (KAFKA-18723). The records are readable on return and durable after [`flush`](Log::flush).
    ///
    /// # Errors
    /// The same as [`append_as_leader`](Log::append_as_leader), except that `max.message.bytes` does not
    /// apply. Also [`Error::OffsetsOutOfOrder`] or [`Error::UnexpectedAppendOffset`] if offsets do not
    /// increase.
    ///
    /// Nothing is written on error, with one exception: magic 0 and 1 messages whose offsets span several
    /// segments may be partially appended.
    ///
    /// Source: Kafka `UnifiedLog.appendAsFollower`.
    pub fn append_as_follower(&self, batches: Bytes, leader_epoch: LeaderEpoch) -> Result<AppendInfo> {
        let size = batches.len();
        let info = self.follow(batches, leader_epoch, false).and_then(Appended::finish);
        self.inner.meter(size, &info);
        info
    }

    /// Appends like [`append_as_follower`](Log::append_as_follower), and returns a handle that completes when
    /// the records are durable.
    ///
    /// # Errors
    /// The same as [`append_as_follower`](Log::append_as_follower).
    pub fn append_as_follower_durable(
        &self,
        batches: Bytes,
        leader_epoch: LeaderEpoch,
    ) -> Result<(AppendInfo, FlushHandle)> {
        let size = batches.len();
        let appended = self.follow(batches, leader_epoch, true);
        let durable = appended.and_then(|a| a.finish_durable(&self.inner));
        self.inner.meter(size, &durable);
        durable
    }

    fn follow(&self, batches: Bytes, leader_epoch: LeaderEpoch, durable: bool) -> Result<Appended> {
        hooks::write_tail(&self.inner)?;
        self.inner.follow(batches, leader_epoch, durable)
    }
}

impl Inner {
    pub(crate) fn follow(
        self: &Arc<Self>,
        batches: Bytes,
        leader_epoch: LeaderEpoch,
        durable: bool,
    ) -> Result<Appended> {
        let Some(mut seen) = self.analyze(&batches, Origin::Replication, leader_epoch)? else {
            if durable && !batches.is_empty() && Batches::new(&batches).next().is_none() {
                return Err(self.incomplete(&batches, 0));
            }
            return Ok(self.nothing_appended());
        };
        let left_out = batches.len() - seen.valid_bytes;
        if left_out > 0 {
            let (dir, epoch) = (self.dir.display(), leader_epoch.get());
            info!(%dir, epoch, bytes = left_out, "skipped trailing batches that are incomplete or have a newer leader epoch");
        }
        seen.durable = durable;
        let batches = batches.slice(..seen.valid_bytes);
        self.locked(|writer, deferred| {
            self.check_changeable(writer)?;
            let cache = self.take_append_cache(writer)?;
            self.check_given(cache.log_end, &seen, &batches)?;
            if seen.first_offset.is_none() && seen.last_offset.relative_to(seen.first()).is_none() {
                return self.append_far_apart(writer, deferred, batches, &seen, leader_epoch, cache);
            }
            let origin = (Origin::Replication, TransactionRequest::default());
            self.append_checked(writer, deferred, batches, &seen, origin, cache)
        })
    }

    /// Appends consecutive batches that have their offsets and no producer, and were validated before they were journalled.
    pub(crate) fn append_assigned(self: &Arc<Self>, batches: Bytes) -> Result<()> {
        let mut headers = Batches::new(&batches).map_while(Result::ok).map(|batch| *batch.header());
        let Some(first) = headers.next() else { return Ok(()) };
        let mut seen = Analysis {
            first_offset: first.base_offset(),
            first_batch_last: first.last_offset(),
            last_offset: first.last_offset(),
            max_timestamp: first.max_timestamp(),
            valid_bytes: batches.len(),
            source_codec: Codec::None,
            log_append_time: None,
            leader_epoch: first.leader_epoch(),
            any_producer: false,
            now_ms: self.clock.now_ms(),
            durable: false,
        };
        for header in headers {
            seen.last_offset = header.last_offset();
            seen.max_timestamp = seen.max_timestamp.max(header.max_timestamp());
            seen.leader_epoch.take_if(|epoch| Some(*epoch) != header.leader_epoch());
        }
        let appended = self.locked(|writer, deferred| {
            self.check_changeable(writer)?;
            let mut cache = self.take_append_cache(writer)?;
            self.check_given(cache.log_end, &seen, &batches)?;
            // The records are acknowledged, so a limit that was lowered since then does not apply.
            let is_oversized = batches.len() as u64 > cache.segment_size_max;
            cache.segment_size_max = cache.segment_size_max.max(batches.len() as u64);
            let origin = (Origin::Replication, TransactionRequest::default());
            let appended = self.append_checked(writer, deferred, batches, &seen, origin, cache);
            writer.cache.take_if(|_| is_oversized);
            appended
        });
        appended?.finish().map(drop)
    }

    /// Updates the rejection counters if an append of `size` bytes failed.
    #[inline]
    pub(crate) fn meter<T>(&self, size: usize, result: &Result<T>) {
        if let (Err(error), Some(shared)) = (result, &self.shared) {
            shared.counters.refused(error, size);
        }
    }

    #[cold]
    pub(super) fn incomplete(&self, batches: &[u8], position: usize) -> Error {
        Error::InvalidRecord {
            dir: self.dir.clone(),
            expected: "a complete record batch (build one with RecordBatchBuilder or BatchWriter)".to_owned(),
            found: format!("{} other bytes at position {position}", batches.len() - position),
        }
    }

    fn nothing_appended(&self) -> Appended {
        let info = AppendInfo {
            first_offset: None,
            last_offset: None,
            max_timestamp: None,
            log_append_time: None,
            log_start_offset: self.marks().log_start,
            size: 0,
        };
        Appended { info, durability: None, flush_due: false }
    }

    /// Validates framing, checksums, sizes and offset order. Returns `None` if there is no complete batch.
    fn analyze(&self, batches: &[u8], origin: Origin, leader_epoch: LeaderEpoch) -> Result<Option<Analysis>> {
        let now_ms = self.clock.now_ms();
        let batch_size_max = self.batch_size_max();
        let scanned = scan_append(batches, &ScanRules { origin, leader_epoch, batch_size_max })
            .map_err(|error| self.scan_error(error))?;
        Ok(scanned.map(|scanned| Analysis {
            first_offset: scanned.first_offset,
            first_batch_last: scanned.first_batch_last,
            last_offset: scanned.last_offset,
            max_timestamp: scanned.max_timestamp,
            valid_bytes: scanned.valid_bytes,
            source_codec: scanned.source_codec,
            log_append_time: None,
            leader_epoch: scanned.leader_epoch,
            any_producer: scanned.any_producer,
            now_ms,
            durable: false,
        }))
    }

    #[cold]
    pub(super) fn invalid(&self, source: ValidationError) -> Error {
        Error::Validation { dir: self.dir.clone(), source }
    }

    /// Converts a batch scan error to a log error.
    #[cold]
    fn scan_error(&self, error: ScanError) -> Error {
        let dir = self.dir.clone();
        let invalid =
            |expected: String, found: String| Error::InvalidRecord { dir: self.dir.clone(), expected, found };
        match error {
            ScanError::Decode { position, source } => Error::Decode { dir, position, source },
            ScanError::LeaderEpoch { expected, found, .. } => {
                let found = format!("a batch of leader epoch {}", LeaderEpoch::to_raw(found));
                invalid(format!("epoch {expected}"), found)
            }
            ScanError::BaseOffset { found, .. } => {
                invalid("base offset 0".into(), format!("base offset {found}"))
            }
            ScanError::LastOffset { found, .. } => {
                let expected = "a last offset at or above the base offset";
                invalid(expected.into(), format!("last offset {found}"))
            }
            ScanError::TooLarge { size, limit, .. } => {
                Error::RecordTooLarge { dir, size, limit: i32::try_from(limit).unwrap_or(i32::MAX) }
            }
            ScanError::OutOfOrder { position, last_offset, .. } => {
                Error::OffsetsOutOfOrder { dir, position, last_offset }
            }
            // `ScanError` is non-exhaustive. Use its own message for other variants.
            other => invalid("valid record batches".into(), other.to_string()),
        }
    }

    /// Checks that preassigned offsets start at or above the log end offset.
    fn check_given(&self, log_end: Offset, seen: &Analysis, batches: &[u8]) -> Result<()> {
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
        Ok(())
    }

    #[cold]
    fn unexpected_offset(&self, first: Offset, last: Offset, log_end: Offset) -> Error {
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

    /// Assigns offsets to a leader's batches and appends them.
    fn append_led(
        self: &Arc<Self>,
        writer: &mut Writer,
        deferred: &mut Deferred,
        mut batches: BytesMut,
        seen: &mut Analysis,
        leader_epoch: LeaderEpoch,
        (origin, request): (Origin, TransactionRequest),
    ) -> Result<Appended> {
        self.check_changeable(writer)?;
        let mut cache = self.take_append_cache(writer)?;
        if origin == Origin::RaftLeader {
            self.check_given(cache.log_end, seen, &batches)?;
        } else {
            let first = cache.log_end;
            cache.rules.origin = origin;
            cache.rules.now = Timestamp::new(seen.now_ms);
            if self.newest_read_ms() > i64::MIN {
                cache.rules.timestamp_after_max_ms = self.future_limit_ms(&self.config(), seen.now_ms);
            }
            cache.rules.leader_epoch = leader_epoch;
            if seen.source_codec != Codec::None {
                cache.rules.decompressed_limit = self.decompressed_limit(writer);
                self.check_record_sizes(&batches, cache.rules.decompressed_limit)?;
            }
            let assigned = self.assign(&mut batches, first, seen.source_codec, &cache.rules)?;
            if batches.is_empty() {
                // Re-encoding a batch without records produces no output.
                writer.cache = Some(cache);
                let nothing = self.nothing_appended();
                let info = AppendInfo { first_offset: Some(first), size: seen.valid_bytes, ..nothing.info };
                return Ok(Appended { info, ..nothing });
            }
            seen.first_offset = Some(first);
            seen.last_offset = Offset::new(assigned.next_offset.get().wrapping_sub(1));
            seen.max_timestamp = assigned.max_timestamp;
            seen.leader_epoch = Some(leader_epoch);
            seen.log_append_time = assigned.log_append_time;
        }
        self.append_checked(writer, deferred, batches.freeze(), seen, (origin, request), cache)
    }

    fn assign(
        &self,
        batches: &mut BytesMut,
        first: Offset,
        source_codec: Codec,
        rules: &LeaderRules,
    ) -> Result<Assigned> {
        let assigned = assign_offsets(batches, first, source_codec, rules).map_err(|e| self.invalid(e))?;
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
        // The steps of a loom model must not depend on the wall clock.
        if let Some((time, shared)) = timestamp.zip(self.shared.as_ref())
            && (cfg!(loom) || time.get() > self.newest_read_ms())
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

    /// Creates and opens the files that appending `batches`, which have their offsets, would need.
    ///
    /// The returned region keeps the `.log` file open.
    pub(crate) fn prepare_append(self: &Arc<Self>, batches: &[u8]) -> Result<()> {
        let Some(seen) = self.analyze(batches, Origin::Replication, LeaderEpoch::new(i32::MAX))? else {
            return Ok(());
        };
        self.locked(|writer, deferred| {
            let cache = self.take_append_cache(writer)?;
            let (is_new_epoch, rolls) =
                (seen.leader_epoch != cache.epoch, self.roll_is_due(&cache, &seen, batches.len())?);
            if is_new_epoch || rolls {
                self.note_epochs(batches)?;
            } else {
                writer.cache = Some(cache);
            }
            if rolls {
                self.roll(writer, deferred, None)?;
            }
            self.active()?.open_indexes().map_err(|e| self.wrap(e))
        })
    }

    /// Checks `max.message.bytes` again, because re-encoding can make a batch larger.
    #[inline(never)]
    fn check_sizes(&self, batches: &[u8]) -> Result<()> {
        for batch in Batches::new(batches) {
            let batch =
                batch.map_err(|source| Error::Decode { dir: self.dir.clone(), position: 0, source })?;
            let size = batch.header().size();
            if size as u64 > self.batch_size_max() {
                return Err(self.too_large(size));
            }
        }
        Ok(())
    }

    #[cold]
    fn set_too_large(&self, size: usize, limit: u64) -> Error {
        Error::RecordSetTooLarge { dir: self.dir.clone(), size, limit }
    }

    #[cold]
    fn too_large(&self, size: usize) -> Error {
        let limit = i32::try_from(self.batch_size_max()).unwrap_or(i32::MAX);
        Error::RecordTooLarge { dir: self.dir.clone(), size, limit }
    }

    /// Completes an append whose offsets are final.
    ///
    /// Not inlined, because merging it into its callers causes register spills.
    #[inline(never)]
    fn append_checked(
        self: &Arc<Self>,
        writer: &mut Writer,
        deferred: &mut Deferred,
        batches: Bytes,
        seen: &Analysis,
        (origin, request): (Origin, TransactionRequest),
        mut cache: Box<AppendCache>,
    ) -> Result<Appended> {
        let (first, last) = (seen.first(), seen.last_offset);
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
        if seen.leader_epoch.is_none() || seen.leader_epoch != cache.epoch {
            self.note_epochs(&batches)?;
        }
        let size_max = cache.segment_size_max;
        if batches.len() as u64 > size_max {
            return Err(self.set_too_large(batches.len(), size_max));
        }
        if self.roll_is_due(&cache, seen, batches.len())? {
            // A compressed legacy batch has no first offset in its header. Use the lowest base that can index
            // it.
            let fallback = Offset::new(seen.last_offset.get().saturating_sub(i64::from(i32::MAX)));
            self.roll(writer, deferred, Some(seen.first_offset.unwrap_or(fallback)))?;
            cache = self.take_append_cache(writer)?;
        }
        let active = &*cache.active;
        let place = LogPosition { segment: active.base_offset(), position: active.size() };
        let update = if seen.any_producer {
            match self.check_producers(writer, &batches, origin, request, place)? {
                ProducerCheck::Append(update) => update,
                ProducerCheck::Duplicate(batch) => {
                    writer.cache = Some(cache);
                    return Ok(self.repeated(seen, &batch));
                }
            }
        } else {
            None
        };
        let len = batches.len() as u64;
        let position = match active.append(seen.last_offset, batches) {
            Ok(position) => position,
            Err(source) => return Err(self.append_failed(active, place, source)),
        };
        writer.appends += 1;
        self.note_append(writer.appends, seen.now_ms);
        let next = seen.last_offset.next();
        let place = LogPosition { segment: active.base_offset(), position: position + len };
        let (unflushed, log_start_offset) = {
            let mut marks = self.marks.write();
            marks.set_log_end(next, place);
            marks.refresh_high_watermark();
            cache.set_log_end(next, self);
            (next.get().saturating_sub(marks.recovery_point.get()), marks.log_start)
        };
        // A checkpoint that resets the backlog must then see the new log end.
        hooks::after_append(self, len, deferred);
        let committed = self.commit_producers(writer, &cache.active, update, next);
        if let Err(error) = &committed {
            // The marker is already written, so recovery will rebuild its transaction index entry.
            self.fence.set(error);
        }
        committed?;
        if !writer.producers.is_empty() {
            self.high_watermark_moved(writer);
        }
        let flush_due = unflushed >= cache.flush_messages
            || cache.flush_ms.is_some_and(|ms| seen.now_ms.saturating_sub(self.last_flush_ms()) >= ms);
        writer.cache = Some(cache);
        let durability = (seen.durable || flush_due).then(|| self.register_durability(next));
        let info = AppendInfo {
            first_offset: seen.first_offset,
            last_offset: Some(seen.last_offset),
            max_timestamp: seen.max_timestamp,
            log_append_time: seen.log_append_time,
            log_start_offset,
            size: seen.valid_bytes,
        };
        Ok(Appended { info, durability, flush_due })
    }

    /// Appends a follower's magic 0 and 1 messages whose offset range is too wide for one segment, in several
    /// parts.
    ///
    /// Kafka writes them to one segment whose base offset is above the first messages. Timestamp lookups then
    /// miss those messages, and the log cannot be opened after a crash.
    #[cold]
    fn append_far_apart(
        self: &Arc<Self>,
        writer: &mut Writer,
        deferred: &mut Deferred,
        mut batches: Bytes,
        seen: &Analysis,
        leader_epoch: LeaderEpoch,
        mut cache: Box<AppendCache>,
    ) -> Result<Appended> {
        if batches.len() as u64 > cache.segment_size_max {
            return Err(self.set_too_large(batches.len(), cache.segment_size_max));
        }
        let origin = Origin::Replication;
        let mut appended = self.nothing_appended();
        while !batches.is_empty() {
            let near = batches.split_to(self.len_for_one_segment(&batches)?);
            let Some(part) = self.analyze(&near, origin, leader_epoch)? else { break };
            let part = Analysis { durable: seen.durable, ..part };
            let origin = (origin, TransactionRequest::default());
            appended = self.append_checked(writer, deferred, near, &part, origin, cache)?;
            cache = self.take_append_cache(writer)?;
        }
        let (max_timestamp, size) = (seen.max_timestamp, seen.valid_bytes);
        let info = AppendInfo { first_offset: None, max_timestamp, size, ..appended.info };
        Ok(Appended { info, ..appended })
    }

    /// Returns the size of the longest prefix of `batches` whose last offsets fit in one segment.
    fn len_for_one_segment(&self, batches: &[u8]) -> Result<usize> {
        let mut walk = Batches::new(batches);
        let mut first = None;
        loop {
            let position = walk.position();
            let Some(batch) = walk.next() else { return Ok(position) };
            let batch = batch.map_err(|source| Error::Decode { dir: self.dir.clone(), position, source })?;
            let last = batch.header().last_offset();
            if last.relative_to(*first.get_or_insert(last)).is_none() {
                return Ok(position);
            }
        }
    }

    /// Builds the result for a duplicate of `batch`.
    #[cold]
    fn repeated(self: &Arc<Self>, seen: &Analysis, batch: &ProducerBatch) -> Appended {
        let info = AppendInfo {
            first_offset: Some(batch.first_offset()),
            last_offset: Some(batch.last_offset()),
            max_timestamp: seen.max_timestamp,
            log_append_time: batch.timestamp(),
            log_start_offset: self.marks().log_start,
            size: seen.valid_bytes,
        };
        let durability = seen.durable.then(|| self.register_durability(batch.last_offset().next()));
        Appended { info, durability, flush_due: false }
    }

    /// Wraps a write error and fences the log if necessary. `end` is the end of `active` before the write.
    #[cold]
    fn append_failed(&self, active: &Segment, end: LogPosition, source: kseg_segment::Error) -> Error {
        let error = self.wrap(source);
        // Leftover bytes are not covered by the log end offset, so nothing may be appended after them.
        if error.fences() || active.size() != end.position {
            self.fence.set(&error);
        }
        error
    }

    /// Adds each batch's leader epoch to the epoch cache. A legacy batch clears the cache.
    #[cold]
    fn note_epochs(&self, batches: &[u8]) -> Result<()> {
        for batch in Batches::new(batches) {
            let header = *batch
                .map_err(|source| Error::Decode { dir: self.dir.clone(), position: 0, source })?
                .header();
            if header.magic() == Magic::V2 {
                let epoch = header.leader_epoch().unwrap_or(LeaderEpoch::new(-1));
                let base = header.base_offset().unwrap_or(Offset::ZERO);
                if !self.epochs.read().knows(epoch, base) {
                    self.assign_epoch(epoch, base)?;
                }
            } else {
                let had = !self.epochs.read().is_empty();
                if had {
                    self.check_not_tiered()?;
                    let _ = self.epochs.write().clear_and_flush();
                    self.write_epochs()?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the active segment must roll before appending `size` bytes.
    #[inline]
    fn roll_is_due(&self, cache: &AppendCache, seen: &Analysis, size: usize) -> Result<bool> {
        let (size_max, age_max) = (cache.segment_size_max, cache.age_max_ms);
        let check = cache
            .active
            .roll_check(seen.now_ms, size as u64, seen.max_timestamp, seen.last_offset, size_max, age_max)
            .map_err(|e| self.wrap(e))?;
        Ok(roll_reason(&check).is_some())
    }
}
