//! Warnings about offsets that no segment holds.

use std::ops::Range;

use kseg_format::Offset;
use kseg_format::checkpoint_files::CLEANER_OFFSETS;

use super::event::ReadWarning;
use super::layout::{Layout, SegmentFile};
use super::partition::Partition;
use crate::gap::{Gap, Marks, Verdict};

/// Checks for segments missing before the first one.
pub(super) fn at_start(partition: &Partition, layout: &Layout) -> Option<ReadWarning> {
    let first = layout.segments.first()?.base;
    let orphan = layout.orphans.range(..first).next().copied();
    let from = orphan.or_else(|| partition.first_epoch_start())?.max(layout.stored_start);
    check(partition, layout, None, from..first)
}

/// Checks the gap between `segment` and its successor.
pub(super) fn after_segment(
    partition: &Partition,
    layout: &Layout,
    segment: &SegmentFile,
    offsets: Range<Offset>,
) -> Option<ReadWarning> {
    check(partition, layout, Some(segment.base), offsets)
}

fn check(
    partition: &Partition,
    layout: &Layout,
    segment: Option<Offset>,
    offsets: Range<Offset>,
) -> Option<ReadWarning> {
    if offsets.is_empty() {
        return None;
    }
    let gap = Gap {
        offsets: offsets.clone(),
        segment,
        log_start: layout.stored_start,
        referenced: layout.orphans.range(segment.unwrap_or_default()..offsets.end).next().is_some(),
        cleaned: partition.checkpoint(CLEANER_OFFSETS).ok().flatten(),
        retired: layout.retired.range(segment.unwrap_or(offsets.start)..).next().copied(),
        tiered: segment.is_none() && partition.looks_tiered(offsets.end),
    };
    let segment_of = |offset| layout.segment_of(offset).map(|segment| (segment.base, segment.path.clone()));
    let marks = || Marks::read(&*partition.backend, &offsets, segment_of);
    match gap.judge(marks, || partition.is_uncompacted()) {
        Verdict::Explained => None,
        Verdict::Unexplained => Some(ReadWarning::UnexplainedGap(offsets)),
        Verdict::Lost(_) => {
            Some(ReadWarning::MissingSegment { from: offsets.start, until: Some(offsets.end) })
        }
    }
}

/// Checks for records missing after `end`. `expected` is an end offset that the log is known to have reached.
pub(super) fn at_end(layout: &Layout, end: Offset, expected: Option<Offset>) -> Option<ReadWarning> {
    if layout.orphans.range(end..).next().is_some() {
        return Some(ReadWarning::MissingSegment { from: end, until: None });
    }
    expected.filter(|expected| *expected > end).map(|expected| ReadWarning::MissingTail(end..expected))
}
