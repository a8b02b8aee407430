//! The first unstable offset, at which committed reads stop.
//!
//! A transaction is unstable until the high watermark has passed its marker, because a truncation can still remove that marker.
//! A producer snapshot lists only the open transactions. The others are found by a replay, once the high watermark is between
//! the log start and the snapshot. Usually it is not, or no marker follows it.

use std::ops::{ControlFlow, Range};

use kseg_format::{Offset, ProducerId};

use crate::error::Result;
use crate::kafka::partition::marks::Mark;
use crate::kafka::partition::replay_warnings::ReplayWarnings;
use crate::kafka::partition::{Inner, Writer};
use crate::kafka::producer::ProducerState;

impl Inner {
    /// Updates the transaction state after the high watermark changes.
    pub(crate) fn high_watermark_moved(&self, writer: &mut Writer) {
        let marks = self.marks();
        let high_watermark = marks.high_watermark.offset;
        self.list_markers_from(writer, high_watermark);
        writer.producers.high_watermark_moved(high_watermark);

        // Most appends leave it as it is, and a write of the marks would make the next append read them again.
        if first_unstable(&writer.producers, marks.log_start, high_watermark) != marks.first_unstable {
            self.refresh_first_unstable(writer, high_watermark);
        }
    }

    /// Finds the transactions whose markers are at or after `high_watermark`, if a snapshot has left them out.
    ///
    /// After a failure, no transaction counts as stable until a later call succeeds.
    pub(super) fn list_markers_from(&self, writer: &mut Writer, high_watermark: Offset) {
        let Some(end) = writer.producers.unlisted_markers_end() else { return };
        if high_watermark <= self.marks().log_start || high_watermark >= end {
            return;
        }

        let listed =
            self.replay_markers(high_watermark..end).map(|state| writer.producers.list_markers(state));
        self.background_errors.note("find-unreplicated-transactions", listed);
    }

    fn replay_markers(&self, offsets: Range<Offset>) -> Result<ProducerState> {
        match self.has_control_batch(&offsets) {
            Ok(false) => Ok(ProducerState::new(self.producer_expiration_ms)),
            // The replay skips damage.
            Ok(true) | Err(kseg_segment::Error::Corrupt { .. }) => {
                let (log_start, high_watermark) = (self.marks().log_start, offsets.start);
                let mut state = self.replay_producers(log_start, offsets, &mut ReplayWarnings::default())?;
                self.end_compacted_transactions(&mut state, high_watermark)?;
                Ok(state)
            }
            Err(error) => Err(self.wrap(error)),
        }
    }

    fn has_control_batch(&self, offsets: &Range<Offset>) -> kseg_segment::Result<bool> {
        let segments = self.segments();
        let Some((base, first)) = segments.batch_at(offsets.start)? else { return Ok(false) };

        let mut found = false;
        segments.walk_headers((base, first.position), |_, _, header| {
            found = header.is_control();
            let is_done = found || header.next_offset() >= offsets.end;
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(found)
    }

    /// Ends the transactions that a replay has left open, or joined with the next one, because compaction has removed their markers.
    ///
    /// That happens if it starts at an older snapshot. Compaction never passes an open transaction, so it shows in removed
    /// batches before the producer's first remaining one. Usually that is the transaction's start, and one header is read.
    pub(super) fn end_compacted_transactions(
        &self,
        state: &mut ProducerState,
        high_watermark: Offset,
    ) -> Result<()> {
        if !self.config().cleanup_policy.compact {
            return Ok(());
        }

        for start in state.transactions_open_at(high_watermark) {
            match self.first_batch_of(start.producer, start.offset) {
                Ok((first, true)) => state.move_transaction_start(start.offset, first),
                Ok((_, false)) | Err(kseg_segment::Error::Corrupt { .. }) => {}
                Err(error) => return Err(self.wrap(error)),
            }
        }
        Ok(())
    }

    /// Returns the offset of the producer's first data batch from `start` on, and whether compaction has worked before them.
    fn first_batch_of(&self, id: ProducerId, start: Offset) -> kseg_segment::Result<(Option<Offset>, bool)> {
        let segments = self.segments();
        let mut expected = segments.first_base().map_or(start, |first| first.max(start));
        let (mut first, mut is_compacted) = (None, false);

        if let Some((base, batch)) = segments.batch_at(expected)? {
            segments.walk_headers((base, batch.position), |_, _, header| {
                // Compaction keeps the marker of any batch that it keeps, even an empty one.
                let is_own = header.producer_id() == Some(id) && !header.is_control();
                let is_empty = header.records_count() == Some(0);
                is_compacted |= (is_empty && !is_own) || header.base_offset() > Some(expected);
                expected = header.next_offset();

                if !is_own {
                    return Ok(ControlFlow::Continue(()));
                }
                first = header.base_offset();
                Ok(ControlFlow::Break(()))
            })?;
        }
        let has_final_gap = first.is_none() && expected < self.marks().log_end.offset;
        Ok((first, is_compacted || has_final_gap))
    }

    /// Publishes the first unstable offset for a log that has, or is about to get, this `high_watermark`.
    pub(super) fn refresh_first_unstable(&self, writer: &Writer, high_watermark: Offset) {
        let mut marks = self.marks.write();
        marks.first_unstable = first_unstable(&writer.producers, marks.log_start, high_watermark);
    }
}

fn first_unstable(producers: &ProducerState, log_start: Offset, high_watermark: Offset) -> Option<Mark> {
    let first = producers.first_unstable().map(|start| Mark { offset: start.offset, place: start.position });
    let has_unlisted = producers.unlisted_markers_end().is_some_and(|end| high_watermark < end);

    match first {
        _ if has_unlisted && high_watermark > log_start => Some(Mark::at(log_start)),
        Some(mark) if mark.offset < log_start => Some(Mark::at(log_start)),
        first => first,
    }
}
