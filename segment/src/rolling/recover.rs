//! Recovers the last segment of a log, whose claimed batches are known to be valid.

use kseg_format::{CheckedBatch, LeaderEpoch};

use super::wrong_offset;
use crate::recovery::Checked;
use crate::recovery::resume::ResumePoint;
use crate::{CutReason, Overflow, Recovered, Result, Segment};

/// Truncates an interrupted write. Starts at `point` if the indexes still reach it.
pub(super) fn recover(segment: &Segment, point: Option<ResumePoint>) -> Result<Recovered> {
    let point = match &point {
        Some(point) if segment.can_resume(point, Some(LeaderEpoch::new(i32::MAX)))? => Some(point),
        _ => None,
    };

    let found = check(segment, point)?;
    let recovered = segment.cut_unflushed(found.checked)?;
    if found.is_gap {
        // The indexes have entries after the gap, so they are built again.
        check(segment, point)?;
    }
    Ok(recovered)
}

struct Found {
    checked: Checked,
    is_gap: bool,
}

/// Finds the end of the valid batches. A gap in the offsets counts as damage, because no checksum covers a base offset.
fn check(segment: &Segment, point: Option<&ResumePoint>) -> Result<Found> {
    let base = segment.base_offset();
    let mut next_offset = point.map_or(base, |point| point.next_offset);

    let mut gap = None;
    let mut each = |position, batch: CheckedBatch<'_>| {
        if gap.is_some() {
            return;
        }

        let found = batch.header().base_offset().unwrap_or(next_offset);
        if found != next_offset {
            let error =
                wrong_offset(segment, position, "base offset", next_offset..next_offset.next(), found);
            gap =
                Some(Checked { valid_bytes: position, next_offset, damage: Some(CutReason::Corrupt(error)) });
        }
        next_offset = batch.header().next_offset();
    };
    let checked = segment.check(point, Some(base), Overflow::Cut, &mut each)?;

    Ok(Found { is_gap: gap.is_some(), checked: gap.unwrap_or(Checked { next_offset, ..checked }) })
}
