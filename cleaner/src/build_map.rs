//! The first pass of a round: maps each key in the dirty section to its latest offset.
//!
//! Source: Kafka `Cleaner.buildOffsetMap`.

use std::ops::Range;

use kseg_format::{Batch, Batches, Offset};
use kseg_log::cleanup::SealedSegment;

use crate::error::{Error, Result};
use crate::later_markers;
use crate::obsolete::{Mapped, MappedSegments};
use crate::offset_map::{KeyHash, OffsetMap};
use crate::options::CleanerOptions;
use crate::reader::{ChunkStream, check_offsets};
use crate::round::{RoundContext, range};
use crate::stats::RoundStats;
use crate::sync::scope;
use crate::transactions::Transactions;

/// The most keys that are put into the map together.
const PENDING_MAX: usize = 128;

/// The keys that a map takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    All,
    OfTombstones,
}

/// The records to map, and the number of keys at which the map is full.
pub(crate) struct MapRequest {
    pub(crate) offsets: Range<Offset>,
    pub(crate) keys: Keys,
    pub(crate) usable: usize,
}

/// Adds the requested keys of the `sealed` segments to `map`, until it is full. Returns the segments that it has whole.
pub(crate) fn build_map(
    work: &RoundContext<'_>,
    options: &CleanerOptions,
    sealed: &[SealedSegment],
    request: &MapRequest,
    map: &mut OffsetMap,
    scratch: &mut Vec<u8>,
    stats: &mut RoundStats,
) -> Result<MappedSegments> {
    let Range { start: first, end } = request.offsets;
    let segments = range(sealed, first, end);
    let first_readable = first.max(work.log.log_start_offset());
    let mut transactions = Transactions::default();
    if let Some(segment) = segments.first() {
        // Skip transactions that ended below `first`. Their marker is never read, so the producer's later
        // records, including tombstones, would be treated as aborted.
        let mut aborted = segment.aborted_before(end)?;
        aborted.retain(|transaction| transaction.last_offset >= first);
        transactions.expect(aborted);
    }

    let limit = options.decompressed_limit;
    let whole = MappedSegments::new();
    let pending = Vec::with_capacity(PENDING_MAX);
    let mut builder =
        MapBuilder { map, pending, request, transactions, scratch, limit, stats, whole, is_whole: false };
    scope(|threads| {
        let threads = options.parallel.then_some(threads);
        let mut source = ChunkStream::of(threads, segments, Some(first), options.io_buffer_bytes);
        builder.segments(work, segments, &mut source, first_readable)
    })?;

    let undecided = builder.transactions.undecided(first_readable);
    let next = builder.map.latest_offset().map_or(first, Offset::next);
    later_markers::check(work, undecided, next, options.io_buffer_bytes)?;
    Ok(builder.whole)
}

/// The state of the map-building pass.
struct MapBuilder<'i> {
    map: &'i mut OffsetMap,
    /// The keys of the current batch that the map still lacks. It has room for all of them.
    pending: Vec<(KeyHash, Offset)>,
    request: &'i MapRequest,
    transactions: Transactions,
    scratch: &'i mut Vec<u8>,
    limit: usize,
    stats: &'i mut RoundStats,
    whole: MappedSegments,
    /// Whether the map has each record of the current segment so far.
    is_whole: bool,
}

impl MapBuilder<'_> {
    /// Adds the keys of `segments`, which are read from `source`.
    fn segments(
        &mut self,
        work: &RoundContext<'_>,
        segments: &[SealedSegment],
        source: &mut ChunkStream<'_>,
        first_readable: Offset,
    ) -> Result<()> {
        let end = self.request.offsets.end;
        for (n, sealed) in segments.iter().enumerate() {
            work.pace.check()?;
            let path = sealed.segment().path();
            let earlier_records = self.stats.map_records_read;
            self.is_whole = sealed.base_offset() >= self.request.offsets.start;
            loop {
                work.pace.check()?;
                let Some(chunk) = source.next()? else { break };
                work.pace.moved(chunk.bytes.len() as u64);
                let mut walk = Batches::new(chunk.bytes);
                loop {
                    let position = walk.position();
                    let corrupt = |source| Error::corrupt(&path, chunk.at + position as u64, source);
                    let Some(batch) = walk.next() else { break };
                    let batch = batch.map_err(corrupt)?;
                    let checked = if chunk.verified { Ok(batch.skip_checksum()) } else { batch.verify() };
                    let batch = Batch::from(checked.map_err(corrupt)?);
                    batch.check_known().map_err(corrupt)?;
                    check_offsets(sealed, &batch).map_err(corrupt)?;
                    if batch.base_offset() >= Some(end) {
                        self.map.set_latest_offset(Offset::new(end.get() - 1));
                        return Ok(());
                    }
                    if !self.batch(&batch).map_err(corrupt)? {
                        return Ok(());
                    }
                    if self.transactions.has_unindexed_abort(first_readable) {
                        return Err(Error::UnindexedAbort { path, offset: batch.last_offset() });
                    }
                }
            }
            work.log.release_file(sealed);
            if self.is_whole {
                let records = self.stats.map_records_read - earlier_records;
                self.whole.insert(sealed.base_offset(), Mapped { end: sealed.end_offset(), records });
            }

            // Skip an offset gap at the end of the segment, which would otherwise stay dirty forever.
            let next_base = segments.get(n + 1).map_or(end, SealedSegment::base_offset);
            if let Some(last) = next_base.checked_add(-1) {
                self.map.set_latest_offset(last);
            }
        }
        Ok(())
    }

    /// Adds the keys of a verified batch. Returns `false` if the map is full.
    fn batch(&mut self, batch: &Batch<'_>) -> Result<bool, kseg_format::DecodeError> {
        self.is_whole &= !batch.is_control() && !batch.is_transactional();
        if batch.is_control() {
            self.transactions.on_control(batch)?;
            self.stats.map_records_read += 1;
        } else if self.transactions.on_data(batch) {
            self.stats.map_records_read += batch.records_count().map_or(0, |n| n.max(0) as u64);
        } else {
            let mut records = batch.scan_records(self.scratch, self.limit)?;
            while let Some(record) = records.next() {
                let record = record?;
                if let Some(key) = record.key()
                    && self.request.offsets.contains(&record.offset())
                    && (self.request.keys == Keys::All || record.value().is_none())
                {
                    let room = self.request.usable.saturating_sub(self.map.len());
                    if room == 0 {
                        return Ok(false);
                    }
                    self.pending.push((self.map.hash(key), record.offset()));
                    if self.pending.len() == room.min(PENDING_MAX) {
                        put_pending(self.map, &mut self.pending);
                    }
                } else {
                    self.is_whole = false;
                }
                self.stats.map_records_read += 1;
            }
            put_pending(self.map, &mut self.pending);
        }
        if batch.last_offset() >= self.request.offsets.start {
            self.map.set_latest_offset(batch.last_offset());
        }
        self.stats.map_bytes_read += batch.size() as u64;
        Ok(true)
    }
}

fn put_pending(map: &mut OffsetMap, pending: &mut Vec<(KeyHash, Offset)>) {
    map.put_all(pending).expect("a map has at least as many slots as are usable");
    pending.clear();
}
