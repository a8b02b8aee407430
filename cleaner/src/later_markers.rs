//! Checks the transactions that start in the mapped range and end after it.
//!
//! The map treats their records as committed unless a transaction index lists them. That index belongs to the segment
//! of the marker, so only the marker shows that it is lost.

use std::collections::HashSet;

use kseg_format::{Batch, Batches, ControlType, Offset, ProducerId};
use kseg_log::{Isolation, Log};
use kseg_segment::{FileKind, Suffix, file_name};

use crate::error::{Error, Result};
use crate::round::RoundContext;
use crate::transactions::control_type;

/// Reads on from `next` until each of `producers` has a marker, and fails if an abort among them is not indexed.
///
/// The check ends at a corrupt batch, because damage outside the round's range must not stop compaction.
pub(crate) fn check(
    work: &RoundContext<'_>,
    mut producers: HashSet<ProducerId>,
    mut next: Offset,
    read_bytes: usize,
) -> Result<()> {
    let log = work.log;
    let end = log.high_watermark();

    while !producers.is_empty() && next < end {
        work.pace.check()?;
        let start = next;
        let fetch = match log.read(start, read_bytes, Isolation::HighWatermark, true) {
            Err(kseg_log::Error::Segment { source: kseg_segment::Error::Corrupt { .. }, .. }) => break,
            // A deletion or a truncation has removed the records.
            Err(kseg_log::Error::OffsetOutOfRange { .. }) => break,
            fetch => fetch?,
        };
        let Some((region, place)) = fetch.region.zip(fetch.place) else { break };
        let bytes = region.to_bytes()?;
        work.pace.moved(bytes.len() as u64);

        for batch in Batches::new(&bytes).map_while(Result::ok) {
            let ends_transaction =
                batch.is_control() && batch.producer_id().is_some_and(|id| producers.remove(&id));
            if ends_transaction && is_unindexed_abort(log, &batch)? {
                let path = log.dir().join(file_name(place.segment, FileKind::Log, Suffix::None));
                return Err(Error::UnindexedAbort { path, offset: batch.last_offset() });
            }
            next = batch.last_offset().next();
        }
        if next <= start {
            break;
        }
    }
    Ok(())
}

fn is_unindexed_abort(log: &Log, marker: &Batch<'_>) -> Result<bool> {
    let kind = marker.verify().and_then(|_| control_type(marker, &mut Vec::new()));
    if !matches!(kind, Ok(Some(ControlType::Abort))) {
        return Ok(false);
    }

    let offset = marker.last_offset();
    let indexed = log.aborted_for_cleaning(offset, offset.next())?;
    let is_indexed = indexed.iter().any(|transaction| transaction.last_offset == offset);

    // The marker may have been removed with its index since it was read.
    let readable = log.log_start_offset()..log.high_watermark();
    Ok(!is_indexed && readable.contains(&offset))
}
