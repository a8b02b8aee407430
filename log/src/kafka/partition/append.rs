//! The append path. This module has its entry points, and each step has a submodule.
//!
//! | Step | Function | Work |
//! |---|---|---|
//! | 1 | [`Inner::check_batches`] | Checks framing, checksums, sizes and order, without a lock |
//! | 2 | [`Inner::assign_offsets`] | Validates the records and assigns their offsets. The writer lock is held from here on |
//! | 3 | [`Inner::prepare_write`] | Records the leader epoch, rolls a full segment and checks producer sequences |
//! | 4 | [`Inner::write_batches`] | Writes the bytes and their index entries |
//! | 5 | [`Inner::publish_append`] | Publishes the log end offset and the producer state |
//!
//! The entry points differ in the first two steps. All of them run the others through [`Inner::complete_append`].

mod assign;
mod check;
mod prepare;
mod publish;
mod write;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::{Batches, Codec, LeaderEpoch, Magic, Offset, Origin, Timestamp};
use tracing::info;

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::partition::append_cache::AppendCache;
use crate::kafka::partition::group_commit::FlushHandle;
use crate::kafka::partition::headroom::are_tombstones;
use crate::kafka::partition::producer_tracking::ProducerCheck;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::kafka::producer::{ProducerBatch, TransactionRequest, TransactionVersion};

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
#[derive(Clone, Copy, Debug, Default)]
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
    origin: Origin,
    request: TransactionRequest,
    now_ms: i64,
    /// Whether the caller requested a [`FlushHandle`] handle.
    durable: bool,
}

impl Analysis {
    /// Returns the first offset, or an upper bound if it is unknown.
    fn first(&self) -> Offset {
        self.first_offset.unwrap_or(self.first_batch_last)
    }

    #[inline]
    fn may_change_epochs(&self, cache: &AppendCache) -> bool {
        self.leader_epoch.is_none() || self.leader_epoch != cache.epoch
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

    /// Returns the handle of a durable append, for a caller that awaits it in any case.
    pub(crate) fn into_handle(self) -> Option<FlushHandle> {
        self.durability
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
        let appended = self.leader_append(batches, leader_epoch, origin, request.into(), false);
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
    /// # let log = Log::open_replica(std::path::Path::new("/data/orders-0"), OpenOptions::new(kseg_io_backends::open("memory")?))?;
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
    #[doc(hidden)]
    pub fn append_as_leader_durable(
        &self,
        batches: BytesMut,
        leader_epoch: LeaderEpoch,
        origin: Origin,
        request: impl Into<TransactionRequest>,
    ) -> Result<(AppendInfo, FlushHandle)> {
        let size = batches.len();
        let appended = self.leader_append(batches, leader_epoch, origin, request.into(), true);
        let durable = appended.and_then(|a| a.finish_durable(&self.inner));
        self.inner.meter(size, &durable);
        durable
    }

    pub(crate) fn leader_append(
        &self,
        mut batches: BytesMut,
        leader_epoch: LeaderEpoch,
        origin: Origin,
        request: TransactionRequest,
        durable: bool,
    ) -> Result<Appended> {
        let log = &self.inner;
        hooks::write_tail(log)?;

        let Some(mut seen) = log.check_batches(&batches, origin, leader_epoch)? else {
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
        seen.request = request;
        batches.truncate(seen.valid_bytes);
        // A marker lets compaction pass its transaction.
        if origin == Origin::Client {
            self.claim_space(batches.len(), || are_tombstones(&batches))?;
        }

        log.locked(|writer| {
            log.check_changeable(writer)?;
            let mut cache = log.take_append_cache(writer)?;

            if origin == Origin::RaftLeader {
                log.check_preassigned(cache.log_end, &seen, &batches)?;
            } else {
                log.assign_offsets(&mut cache, &mut batches, &mut seen, leader_epoch)?;
                if batches.is_empty() {
                    // Re-encoding a batch without records produces no output.
                    writer.cache = Some(cache);
                    return Ok(log.no_records_appended(&seen));
                }
            }

            log.complete_append(writer, batches.freeze(), &seen, cache)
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
        self.claim_space(size, || are_tombstones(&bytes[..size]))?;

        log.locked(|writer| {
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
                leader_epoch: Some(leader_epoch),
                origin: Origin::Client,
                now_ms,
                durable,
                ..Analysis::default()
            };

            let lent = Lent { frozen: std::mem::take(bytes).freeze(), owner: bytes };
            log.complete_append(writer, lent.frozen.slice(..size), &seen, cache)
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
        self.append_copy(batches, leader_epoch)
            .inspect_err(|_| self.inner.background_errors.note("undo-roll", self.inner.undo_roll_after_gap()))
    }

    /// Like [`append_as_follower`](Log::append_as_follower), but keeps the roll of a failed append, so that the caller may hold
    /// the locks of a truncation.
    pub(crate) fn append_copy(&self, batches: Bytes, leader_epoch: LeaderEpoch) -> Result<AppendInfo> {
        let size = batches.len();
        let appended = hooks::write_tail(&self.inner).and_then(|()| self.inner.follow(batches, leader_epoch));
        let info = appended.and_then(Appended::finish);
        self.inner.meter(size, &info);
        info
    }
}

impl Inner {
    /// Runs steps 3 to 5 for batches whose offsets are final. If they are not appended, the leader epochs stay as they were.
    #[inline(always)]
    fn complete_append(
        self: &Arc<Self>,
        writer: &mut Writer,
        batches: Bytes,
        seen: &Analysis,
        cache: Box<AppendCache>,
    ) -> Result<Appended> {
        if seen.may_change_epochs(&cache) {
            return self.append_in_new_epoch(writer, batches, seen, cache);
        }
        self.run_append_steps(writer, batches, seen, cache)
    }

    #[cold]
    fn append_in_new_epoch(
        self: &Arc<Self>,
        writer: &mut Writer,
        batches: Bytes,
        seen: &Analysis,
        cache: Box<AppendCache>,
    ) -> Result<Appended> {
        let epochs = self.epochs.read().clone();
        let log_end = cache.log_end;

        let appended = self.run_append_steps(writer, batches, seen, cache);
        if appended.is_err() && self.log_end() == log_end && *self.epochs.read() != epochs {
            self.set_epochs(writer, epochs);
        }
        appended
    }

    /// Not inlined, because merging it into its callers causes register spills.
    #[inline(never)]
    fn run_append_steps(
        self: &Arc<Self>,
        writer: &mut Writer,
        batches: Bytes,
        seen: &Analysis,
        mut cache: Box<AppendCache>,
    ) -> Result<Appended> {
        let (end, check) = self.prepare_write(writer, &mut cache, &batches, seen)?;
        let update = match check {
            ProducerCheck::Append(update) => update,
            ProducerCheck::Duplicate(batch) => {
                writer.cache = Some(cache);
                return Ok(self.repeated(seen, &batch));
            }
        };

        let written = self.write_batches(&cache.active, end, batches, seen.last_offset)?;

        self.publish_append(writer, cache, seen, written, update)
    }

    pub(crate) fn follow(self: &Arc<Self>, batches: Bytes, leader_epoch: LeaderEpoch) -> Result<Appended> {
        let Some(seen) = self.check_batches(&batches, Origin::Replication, leader_epoch)? else {
            return Ok(self.nothing_appended());
        };
        let left_out = batches.len() - seen.valid_bytes;
        if left_out > 0 {
            let (dir, epoch) = (self.dir.display(), leader_epoch.get());
            info!(%dir, epoch, bytes = left_out, "skipped trailing batches that are incomplete or have a newer leader epoch");
        }
        let batches = batches.slice(..seen.valid_bytes);

        self.locked(|writer| {
            self.check_changeable(writer)?;
            let cache = self.take_append_cache(writer)?;
            self.check_preassigned(cache.log_end, &seen, &batches)?;

            if seen.first_offset.is_none() && seen.last_offset.relative_to(seen.first()).is_none() {
                return self.append_far_apart(writer, batches, &seen, leader_epoch, cache);
            }
            self.complete_append(writer, batches, &seen, cache)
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
            leader_epoch: first.leader_epoch(),
            origin: Origin::Replication,
            now_ms: self.clock.now_ms(),
            ..Analysis::default()
        };
        for header in headers {
            seen.last_offset = header.last_offset();
            seen.max_timestamp = seen.max_timestamp.max(header.max_timestamp());
            seen.leader_epoch.take_if(|epoch| Some(*epoch) != header.leader_epoch());
        }

        let appended = self.locked(|writer| {
            self.check_changeable(writer)?;
            let mut cache = self.take_append_cache(writer)?;
            self.check_preassigned(cache.log_end, &seen, &batches)?;

            // The records are acknowledged, so a limit that was lowered since then does not apply.
            let is_oversized = batches.len() as u64 > cache.segment_size_max;
            cache.segment_size_max = cache.segment_size_max.max(batches.len() as u64);
            let appended = self.complete_append(writer, batches, &seen, cache);
            if is_oversized {
                // The next append must not inherit the raised limit.
                writer.cache = None;
            }
            appended
        });
        appended?.finish().map(drop)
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
        mut batches: Bytes,
        seen: &Analysis,
        leader_epoch: LeaderEpoch,
        mut cache: Box<AppendCache>,
    ) -> Result<Appended> {
        if batches.len() as u64 > cache.segment_size_max {
            return Err(self.set_too_large(batches.len(), cache.segment_size_max));
        }
        let mut appended = self.nothing_appended();
        while !batches.is_empty() {
            let near = batches.split_to(self.len_for_one_segment(&batches)?);
            let Some(part) = self.check_batches(&near, seen.origin, leader_epoch)? else { break };
            appended = self.complete_append(writer, near, &part, cache)?;
            cache = self.take_append_cache(writer)?;
        }
        let (max_timestamp, size) = (seen.max_timestamp, seen.valid_bytes);
        let info = AppendInfo { first_offset: None, max_timestamp, size, ..appended.info };
        Ok(Appended { info, ..appended })
    }

    /// Returns the size of the longest prefix of `batches` whose last offsets fit in one segment.
    fn len_for_one_segment(&self, batches: &[u8]) -> Result<usize> {
        let mut walk = Batches::partial(batches);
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

    /// Updates the rejection counters if an append of `size` bytes failed.
    #[inline]
    pub(crate) fn meter<T>(&self, size: usize, result: &Result<T>) {
        if let (Err(error), Some(shared)) = (result, &self.shared) {
            shared.counters.refused(error, size);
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

    /// Builds the result for a batch without records.
    #[cold]
    fn no_records_appended(&self, seen: &Analysis) -> Appended {
        let nothing = self.nothing_appended();
        let info = AppendInfo { first_offset: seen.first_offset, size: seen.valid_bytes, ..nothing.info };
        Appended { info, ..nothing }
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
}
