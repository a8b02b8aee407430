//! Closes the gaps that compaction leaves between batches, in a log that has the only copy of its records.
//!
//! No checksum covers a batch's base offset. Without gaps, a damaged one overlaps a neighbour, and a missing batch or segment
//! is always a loss. Both ways to close a gap are valid for Kafka and its clients:
//!
//! | The batch before the gap | Action | Cost |
//! |---|---|---|
//! | Has no producer and is in the same output | Its last offset is raised | Its checksum is computed again |
//! | Any other | An empty batch follows it | 61 bytes |
//!
//! A segment that would have only empty batches is [merged](crate::copy) into the next one.
//!
//! The log of a replica or a broker keeps its gaps, and gets the same bytes as from Kafka's cleaner.

use bytes::BytesMut;
use kseg_format::checkpoint::EpochEntry;
use kseg_format::{Batch, BatchOptions, Batches, LeaderEpoch, Offset, RecordBatchBuilder, crc32c_append};
use kseg_log::Log;

use crate::reader::LAST_OFFSET_DELTA;

/// The positions of the checksum in a magic 2 batch, and of the first byte that it covers.
const CRC: usize = 17;
const CRC_FROM: usize = CRC + 4;

/// The state of one group's output.
pub(crate) struct Gapless {
    /// The offset after the batches so far.
    end: Offset,
    /// The log's leader epochs. A batch that closes a gap stays within one of them.
    epochs: Vec<EpochEntry>,
}

impl Gapless {
    /// Starts the output of a group of `log` whose first segment has the offset `base`. Returns `None` if it may have gaps.
    pub(crate) fn new(log: &Log, base: Offset) -> Option<Self> {
        Some(Gapless { end: base, epochs: log.epochs_if_gapless()? })
    }

    /// Returns the filtered `batches` without a gap before or between them.
    pub(crate) fn close_gaps(&mut self, batches: &[u8]) -> BytesMut {
        let mut out = BytesMut::with_capacity(batches.len());
        let mut widenable = None;

        for batch in Batches::new(batches) {
            let batch = batch.expect("the filter writes whole batches");
            let base = batch.base_offset().unwrap_or_else(|| legacy_base(&batch).max(self.end));
            self.extend_to(base, widenable, &mut out);

            // The last sequence of a producer's batch follows from its last offset.
            let can_widen =
                !batch.magic().is_legacy() && batch.producer_id().is_none() && !batch.is_control();
            widenable = can_widen.then_some((out.len(), base));
            out.extend_from_slice(batch.as_bytes());
            self.end = batch.next_offset();
        }
        out
    }

    /// Returns the empty batches with which the output reaches `end`, the base offset of the next segment.
    pub(crate) fn finish(mut self, end: Offset) -> BytesMut {
        let mut out = BytesMut::new();
        self.extend_to(end, None, &mut out);
        out
    }

    /// Makes `out` reach `end`. `widenable` has the position and base offset of its last batch, if that may grow.
    fn extend_to(&mut self, end: Offset, widenable: Option<(usize, Offset)>, out: &mut BytesMut) {
        if end <= self.end {
            return;
        }

        if let Some((position, base)) = widenable {
            let reach = self.reach(base).1.min(end);
            if reach > self.end {
                set_last_offset(&mut out[position..], base, reach);
                self.end = reach;
            }
        }

        while self.end < end {
            let (leader_epoch, reach) = self.reach(self.end);
            let options = BatchOptions { base_offset: self.end, leader_epoch, ..BatchOptions::default() };
            self.end = reach.min(end);

            let last = Offset::new(self.end.get() - 1);
            RecordBatchBuilder::new(options)
                .finish_empty(out, last, None)
                .expect("the offsets fit in one batch");
        }
    }

    /// Returns the leader epoch at `base`, and the offset that a batch from there must not pass.
    fn reach(&self, base: Offset) -> (Option<LeaderEpoch>, Offset) {
        let (earlier, later) =
            self.epochs.split_at(self.epochs.partition_point(|entry| entry.start_offset <= base));
        let limit = Offset::new(base.get().saturating_add(i32::MAX.into()));

        let reach = later.first().map_or(limit, |next| next.start_offset.min(limit));
        (earlier.last().map(|entry| entry.epoch), reach)
    }
}

/// Returns the offset of a legacy batch's first record, which a compressed one does not show in its header.
fn legacy_base(batch: &Batch<'_>) -> Offset {
    batch.base_offset_deep(&mut Vec::new(), i32::MAX as usize).unwrap_or(Offset::ZERO)
}

/// Makes `batch`, which starts at `base`, end before `end`.
fn set_last_offset(batch: &mut [u8], base: Offset, end: Offset) {
    let delta = i32::try_from(end.get() - 1 - base.get()).expect("the offsets fit in one batch");
    batch[LAST_OFFSET_DELTA..][..4].copy_from_slice(&delta.to_be_bytes());

    let crc = crc32c_append(0, &batch[CRC_FROM..]);
    batch[CRC..CRC_FROM].copy_from_slice(&crc.to_be_bytes());
}
