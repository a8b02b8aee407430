//! Rules that distinguish lost segments from offsets removed by compaction or retention.

use std::ops::Range;

use kseg_format::Offset;
use kseg_format::checkpoint_files::CLEANER_OFFSETS;

use super::event::ReadWarning;
use super::layout::{Layout, SegmentFile};
use super::partition::Partition;

/// Checks for segments missing before the first one.
pub(super) fn at_start(partition: &Partition, layout: &Layout) -> Option<ReadWarning> {
    let first = layout.segments.first()?.base;
    if layout.stored_start >= first {
        return None;
    }
    if let Some(&orphan) = layout.orphans.range(..first).next() {
        return Some(ReadWarning::MissingSegment {
            from: orphan.max(layout.stored_start),
            until: Some(first),
        });
    }
    let from = partition.first_epoch_start()?.max(layout.stored_start);
    // The epoch file is written in the background, so it can lag behind retention.
    let unexplained = from < first && layout.retired.range(from..first).next().is_none();
    unexplained.then_some(ReadWarning::UnexplainedGap(from..first))
}

/// Checks the gap between `segment` and its successor. `sparse` means that the reader has seen gaps inside segments.
pub(super) fn after_segment(
    partition: &Partition,
    layout: &Layout,
    segment: &SegmentFile,
    gap: Range<Offset>,
    sparse: bool,
) -> Option<ReadWarning> {
    if gap.is_empty() {
        return None;
    }
    let missing = ReadWarning::MissingSegment { from: gap.start, until: Some(gap.end) };
    if layout.orphans.range(segment.base..gap.end).next().is_some() {
        return Some(missing);
    }
    let cleaned = partition.checkpoint(CLEANER_OFFSETS);
    // The cleaner updates its checkpoint only after it has replaced the segments.
    if matches!(cleaned, Ok(Some(cleaned)) if cleaned >= gap.end) || layout.retired.contains(&segment.base) {
        return None;
    }
    let lost = !sparse
        && matches!(cleaned, Ok(None))
        && layout.retired.range(gap.clone()).next().is_none()
        && partition.is_known_uncompacted();
    Some(if lost { missing } else { ReadWarning::UnexplainedGap(gap) })
}

/// Checks for records missing after `end`. `expected` is an end offset that the log is known to have reached.
pub(super) fn at_end(layout: &Layout, end: Offset, expected: Option<Offset>) -> Option<ReadWarning> {
    if layout.orphans.range(end..).next().is_some() {
        return Some(ReadWarning::MissingSegment { from: end, until: None });
    }
    expected.filter(|expected| *expected > end).map(|expected| ReadWarning::MissingTail(end..expected))
}
