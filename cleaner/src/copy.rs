//! The second pass of a round: copies segments without their obsolete records.
//!
//! A batch that needs no change is copied byte for byte. The last batch of each producer and the batch that ends at the high watermark keep
//! their headers, even without records.
//!
//! Source: Kafka `Cleaner.cleanSegments`, `cleanInto`.

use std::collections::HashMap;
use std::path::Path;

use bytes::BytesMut;
use kseg_format::filter::{BatchFate, FilterError, FilterOptions, Retention};
use kseg_format::{Batch, DecodeError, Expected, Found, Offset, Place, ProducerId, Record, Timestamp};
use kseg_log::cleanup::{LastRecord, SealedSegment};

use crate::error::{Error, Result};
use crate::gapless::Gapless;
use crate::key_check::KeyCheck;
use crate::offset_map::OffsetMap;
use crate::options::NullKey;
use crate::reader::{ChunkStream, check_offsets};
use crate::round::{Cleaner, RoundContext, millis};
use crate::space::free_space;
use crate::stats::RoundStats;
use crate::tombstones::EarlierTombstones;
use crate::transactions::Transactions;
use crate::writer::{WriteCommand, WriteSink};

/// The largest output without records that takes in the next group. It can make a segment exceed `segment.bytes` by that much.
const CARRIED_MAX: u64 = 16 << 10;

impl Cleaner {
    /// Filters the `groups` from `source` in order, and sends the results to `writes`.
    ///
    /// Without replicas, a group that keeps no record shares its output with the next one. A broker serves each fetch from one
    /// segment, and clients give up after replies that have only empty batches.
    pub(crate) fn copy_groups<'w>(
        &mut self,
        work: &RoundContext<'w>,
        mut segments: &'w [SealedSegment],
        groups: Vec<usize>,
        source: &mut ChunkStream<'_>,
        writes: &mut WriteSink<'w>,
        stats: &mut RoundStats,
    ) -> Result<()> {
        let log = work.log;
        let mut transactions = Transactions::default();
        let mut groups = groups.into_iter().peekable();

        while let Some(mut end) = groups.next() {
            let base = segments[0].base_offset();
            let before = *stats;
            let gapless = Gapless::new(log, base);
            let mut output = Output { writes, gapless };
            output.writes.submit(WriteCommand::Begin { base })?;
            self.copy_group(work, &segments[..end], &mut transactions, source, &mut output, stats)?;

            while output.gapless.is_some()
                && stats.records_written == before.records_written
                && stats.bytes_written - before.bytes_written <= CARRIED_MAX
                && let Some(count) = groups.next_if(|&count| has_room(work, &segments[end..][..count]))
            {
                let group = &segments[end..][..count];
                self.copy_group(work, group, &mut transactions, source, &mut output, stats)?;
                end += count;
            }

            let replaced = segments.split_off(..end).expect("the groups cover the segments");
            let last = &replaced[end - 1];
            if let Some(gapless) = output.gapless
                && work.write
            {
                writes.submit(WriteCommand::Batches(gapless.finish(last.end_offset()).freeze()))?;
            }

            stats.segments_written += u64::from(!work.write);
            writes.submit(WriteCommand::Complete { replaced, modified: last.segment().modified()? })?;
        }
        writes.submit(WriteCommand::Last)
    }

    /// Filters the next group of segments from `source` into `output`.
    fn copy_group(
        &mut self,
        work: &RoundContext<'_>,
        group: &[SealedSegment],
        transactions: &mut Transactions,
        source: &mut ChunkStream<'_>,
        output: &mut Output<'_, '_>,
        stats: &mut RoundStats,
    ) -> Result<()> {
        let Output { writes, gapless } = output;
        let log = work.log;
        let producers = log.last_records_of_producers();
        *self.filter.options_mut() = FilterOptions {
            now: work.dirty.now,
            delete_retention_ms: log.config().delete_retention_ms,
            decompressed_limit: self.options.decompressed_limit,
            output_limit: self.options.io_buffer_bytes,
        };
        let mut out = BytesMut::new();
        for sealed in group {
            // Cover the whole segment, even past the end of the map, so the new transaction index is
            // complete.
            transactions.expect(sealed.aborted_before(sealed.end_offset())?);
            if let Some(obsolete) = work.obsolete.get(&sealed.base_offset()) {
                work.pace.check()?;
                stats.bytes_read += sealed.size();
                stats.records_read += obsolete.records;
                continue;
            }

            let segment = sealed.segment();
            let path = segment.path();
            let mut keep = RetentionRules {
                sealed,
                map: &self.map,
                tombstones: work.tombstones.as_ref(),
                transactions: &mut *transactions,
                producers: &producers,
                high_watermark: log.high_watermark(),
                markers_kept_from: log.markers_kept_from().unwrap_or(Offset::new(i64::MAX)),
                tombstones_kept_from: log.tombstones_kept_from().unwrap_or(Offset::new(i64::MAX)),
                log_start: log.log_start_offset(),
                previous_end: sealed.base_offset(),
                last_epoch: None,
                now: work.dirty.now,
                keep_legacy_deletes: segment.modified()?.is_none_or(|m| millis(m) > work.keep_deletes_after),
                null_key: self.options.null_key,
                keys: self.options.verify_keys.then(|| KeyCheck::new(log)),
                position: 0,
                verified: false,
                drops: false,
                useless_marker: false,
                invalid: 0,
                collisions: 0,
                failed: None,
            };
            loop {
                work.pace.check()?;
                let Some(chunk) = source.next()? else { break };
                work.pace.moved(chunk.bytes.len() as u64);
                keep.verified = chunk.verified;
                let mut read = 0;
                while read < chunk.bytes.len() {
                    let at = chunk.at + read as u64;
                    keep.position = at;
                    let filtered = self.filter.run(&chunk.bytes[read..], &mut keep, &mut out);
                    if let Some(error) = keep.failed.take() {
                        return Err(error.placed(&path));
                    }
                    let filtered = filtered.map_err(|e| rebuild_error(e, &path, at))?;
                    if filtered.bytes_read == 0 {
                        break;
                    }
                    read += filtered.bytes_read;
                    stats.bytes_read += filtered.bytes_read as u64;
                    stats.bytes_written += filtered.bytes_retained as u64;
                    stats.records_read += filtered.records_read;
                    stats.records_written += filtered.records_retained;
                    let ended = keep.transactions.take_ended();
                    if !ended.is_empty() {
                        writes.submit(WriteCommand::Aborted(ended))?;
                    }
                    if out.is_empty() {
                        continue;
                    }
                    if work.write {
                        let batches = match gapless {
                            Some(gapless) => gapless.close_gaps(&out.split()).freeze(),
                            None => out.split().freeze(),
                        };
                        let written = batches.len() as u64;
                        writes.submit(WriteCommand::Batches(batches))?;
                        work.pace.moved(written);
                    } else {
                        out.clear();
                    }
                }
            }
            stats.invalid_records += keep.invalid;
            stats.hash_collisions += keep.collisions;
            log.release_file(sealed);
            if self.options.verify_keys {
                log.release_idle_segments()?;
            }
        }

        stats.segments_read += group.len() as u64;
        Ok(())
    }
}

/// The destination of the groups that become one segment.
struct Output<'o, 'w> {
    writes: &'o mut WriteSink<'w>,
    gapless: Option<Gapless>,
}

/// Returns whether the disk can take a copy of `group` before a swap frees the segments before it.
fn has_room(work: &RoundContext<'_>, group: &[SealedSegment]) -> bool {
    let copied = group.iter().filter(|sealed| !work.obsolete.contains_key(&sealed.base_offset()));
    let size: u64 = copied.map(SealedSegment::size).sum();

    size == 0 || free_space(work.log).is_none_or(|free| free / 2 >= size.max(work.log.compaction_space()))
}

fn rebuild_error(error: FilterError, path: &Path, at: u64) -> Error {
    let position = at + error.position() as u64;
    match error {
        FilterError::Decode { source, .. } => Error::corrupt(path, position, source),
        source => Error::Rebuild { path: path.to_path_buf(), position, source },
    }
}

/// An error raised while deciding whether to retain a batch.
pub(crate) enum Failure {
    /// The batch at this file position is corrupt.
    Batch(u64, DecodeError),
    Other(Error),
}

impl Failure {
    fn placed(self, path: &Path) -> Error {
        match self {
            Failure::Batch(at, source) => Error::corrupt(path, at, source),
            Failure::Other(error) => error,
        }
    }
}

/// The rules that decide which batches and records of one segment are retained.
struct RetentionRules<'k> {
    sealed: &'k SealedSegment,
    map: &'k OffsetMap,
    tombstones: Option<&'k EarlierTombstones>,
    transactions: &'k mut Transactions,
    producers: &'k HashMap<ProducerId, LastRecord>,
    /// The batch that ends here keeps its header, so that a follower or consumer can reach this offset.
    high_watermark: Offset,
    /// Markers and tombstones from this offset on do not expire.
    markers_kept_from: Offset,
    /// Nor do the tombstones that a consumer has yet to read.
    tombstones_kept_from: Offset,
    log_start: Offset,
    /// The offset after the previous batch in this segment.
    previous_end: Offset,
    /// The leader epoch of the previous batch in this segment.
    last_epoch: Option<kseg_format::LeaderEpoch>,
    now: Timestamp,
    keep_legacy_deletes: bool,
    null_key: NullKey,
    keys: Option<KeyCheck<'k>>,
    /// The file position of the current batch.
    position: u64,
    /// Whether the reader has already verified the checksums.
    verified: bool,
    /// Whether all records of the current batch are discarded.
    drops: bool,
    /// Whether the current batch is the marker of a transaction with no remaining data.
    useless_marker: bool,
    invalid: u64,
    collisions: u64,
    failed: Option<Failure>,
}

impl RetentionRules<'_> {
    fn judge(&mut self, batch: &Batch<'_>) -> Result<BatchFate, DecodeError> {
        batch.check_known()?;
        check_offsets(self.sealed, batch)?;
        self.check_order(batch)?;
        let useless = if batch.is_control() {
            self.transactions.on_control(batch)?
        } else {
            self.transactions.on_data(batch)
        };
        self.useless_marker = useless && batch.is_control();
        let has_expired = batch.last_offset() < self.markers_kept_from
            && batch.delete_horizon().is_some_and(|horizon| horizon <= self.now);
        self.drops = useless && (!batch.is_control() || has_expired);
        // A follower learns the start of an epoch from its first batch.
        let previous_epoch = std::mem::replace(&mut self.last_epoch, batch.leader_epoch());
        let starts_epoch =
            previous_epoch != batch.leader_epoch() && batch.last_offset() >= self.markers_kept_from;
        // A legacy message has no batch header that could be retained without its records.
        let header_needed = !batch.magic().is_legacy()
            && (starts_epoch
                || self.is_last_of_producer(batch)
                || batch.next_offset() == self.high_watermark);
        Ok(match (header_needed, self.drops) {
            (true, _) => BatchFate::RetainEmpty,
            (false, true) => BatchFate::Delete,
            (false, false) => BatchFate::DeleteEmpty,
        })
    }

    /// Fails if `batch` overlaps the previous one. Removing either would hide the damaged base offset.
    fn check_order(&mut self, batch: &Batch<'_>) -> Result<(), DecodeError> {
        let base = batch.base_offset().unwrap_or(batch.last_offset());
        if base < self.previous_end {
            return Err(DecodeError::Corrupt {
                field: "base offset",
                place: Place::Batch(0),
                expected: Expected::Words("offsets above those of the previous batch"),
                found: Found::Value(base.get()),
            });
        }

        self.previous_end = batch.next_offset();
        Ok(())
    }

    /// Compares offsets rather than sequences, because a producer may restart at sequence 0 in each
    /// transaction.
    fn is_last_of_producer(&self, batch: &Batch<'_>) -> bool {
        let Some(last) = batch.producer_id().and_then(|id| self.producers.get(&id)) else { return false };
        match last.data {
            Some(offset) => batch.last_offset() == offset,
            None => batch.is_control() && batch.producer_epoch() == last.epoch,
        }
    }

    /// Returns whether no later record with the same key is known.
    fn is_latest(&mut self, key: &[u8], offset: Offset) -> bool {
        let latest = self.map.get(key).or_else(|| self.tombstones?.map.get(key));
        let Some(found) = latest.filter(|found| *found > offset) else { return true };
        let Some(keys) = &mut self.keys else { return false };
        match keys.matches(key, found) {
            Ok(true) => false,
            Ok(false) => {
                self.collisions += 1;
                true
            }
            Err(error) => {
                self.failed.get_or_insert(Failure::Other(error));
                true
            }
        }
    }
}

impl Retention for RetentionRules<'_> {
    fn is_input_verified(&self) -> bool {
        self.verified
    }

    fn batch(&mut self, batch: &Batch<'_>) -> BatchFate {
        if self.failed.is_some() {
            return BatchFate::Delete;
        }
        let position = self.position;
        self.position += batch.size() as u64;
        self.judge(batch).unwrap_or_else(|error| {
            self.failed = Some(Failure::Batch(position, error));
            BatchFate::Delete
        })
    }

    fn is_marker_of_empty_transaction(&mut self, _batch: &Batch<'_>) -> bool {
        self.useless_marker
    }

    fn record(&mut self, batch: &Batch<'_>, record: &Record<'_>) -> bool {
        if self.drops {
            return false;
        }
        if batch.is_control() || self.map.latest_offset().is_none_or(|latest| record.offset() > latest) {
            return true;
        }
        let Some(key) = record.key() else {
            if self.null_key == NullKey::Keep {
                return true;
            }
            self.invalid += 1;
            return false;
        };
        if !self.is_latest(key, record.offset()) {
            return false;
        }
        record.value().is_some()
            || record.offset() >= self.markers_kept_from.min(self.tombstones_kept_from)
            // The map lacks this tombstone, so its older values remain. A crash can undo their deletion.
            || record.offset() < self.log_start
            || self.tombstones.is_some_and(|earlier| earlier.unmapped.contains(&record.offset()))
            || if batch.magic().is_legacy() {
                self.keep_legacy_deletes
            } else {
                batch.delete_horizon().is_none_or(|horizon| self.now < horizon)
            }
    }
}
