//! Checks the transactions that start in the mapped range and end after it.
//!
//! The map treats their records as committed unless a transaction index lists them. That index belongs to the segment
//! of the marker, so only the marker shows that it is lost.
//!
//! Damage before such a marker fails the round, because it could hide an abort.

use std::collections::HashSet;
use std::ops::Range;

use kseg_format::{Batch, Batches, ControlType, DecodeError, Expected, Found, Offset, Place, ProducerId};
use kseg_log::{Isolation, Log};
use kseg_segment::{FileKind, Suffix, file_name};

use crate::error::{Error, Result};
use crate::round::RoundContext;
use crate::transactions::control_type;

/// Reads on from `next` until each of `producers` has a marker, and fails if an abort among them is not indexed.
///
/// Also fails at a corrupt batch before the last of those markers, because it could be an abort.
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
            Err(kseg_log::Error::Segment { source, .. }) => return Err(source.into()),
            // A deletion or a truncation has removed the records.
            Err(kseg_log::Error::OffsetOutOfRange { .. }) => break,
            fetch => fetch?,
        };
        let Some((region, place)) = fetch.region.zip(fetch.place) else { break };
        let bytes = region.to_bytes()?;
        work.pace.moved(bytes.len() as u64);

        let path = log.dir().join(file_name(place.segment, FileKind::Log, Suffix::None));
        let mut position = place.position;
        // The next read reports a batch that is malformed, and completes one that is cut off.
        for batch in Batches::new(&bytes).map_while(Result::ok) {
            batch.verify().map_err(|source| Error::corrupt(&path, position, source))?;
            // No checksum covers a base offset, and a wrong one would skip the marker.
            if batch.last_offset() < next || batch.last_offset() >= log.log_end_offset() {
                return Err(Error::corrupt(&path, position, misplaced(&batch, next..end)));
            }

            let ends_transaction =
                batch.is_control() && batch.producer_id().is_some_and(|id| producers.remove(&id));
            if ends_transaction && is_unindexed_abort(log, &batch)? {
                return Err(Error::UnindexedAbort { path, offset: batch.last_offset() });
            }
            if producers.is_empty() {
                return Ok(());
            }

            next = batch.last_offset().next();
            position += batch.size() as u64;
        }
        if next <= start {
            Batch::parse(&bytes).map_err(|source| Error::corrupt(&path, position, source))?;
            break;
        }
    }
    Ok(())
}

fn misplaced(batch: &Batch<'_>, expected: Range<Offset>) -> DecodeError {
    DecodeError::Corrupt {
        field: "last offset",
        place: Place::Batch(0),
        expected: Expected::Between(expected.start.get(), expected.end.get() - 1),
        found: Found::Value(batch.last_offset().get()),
    }
}

fn is_unindexed_abort(log: &Log, marker: &Batch<'_>) -> Result<bool> {
    let kind = control_type(marker, &mut Vec::new());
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
