//! Warnings about offsets that no segment holds.

use std::ops::Range;

use kseg_format::{Offset, Timestamp};

use super::event::ReadWarning;
use super::hints;
use super::layout::{Layout, SegmentFile};
use super::partition::Partition;
use crate::inspect::gap::{Gap, GapStatus, Marks};
use crate::inspect::read_only::evidence::is_claimed_by_log;

/// Checks for segments missing before the first one.
pub(super) fn at_start(partition: &Partition, layout: &Layout) -> Option<ReadWarning> {
    let first =
        layout.segments.first().map(|first| first.base).filter(|&first| first > layout.stored_start)?;
    let orphan = layout.orphans.range(..first).next().copied();
    let lost = partition
        .losses
        .iter()
        .find(|loss| !loss.offsets.is_empty())
        .map(|loss| loss.offsets.start)
        .filter(|&start| start < first);
    let by_epochs = || partition.first_epoch_start().or_else(|| partition.implied_epoch_start());
    let from = lost.or(orphan).or_else(by_epochs).or_else(|| partition.rolling_start())?;
    check(partition, layout, None, from.max(layout.stored_start)..first)
}

/// Checks the gap between `file` and its successor, or the one before the first segment.
pub(super) fn check(
    partition: &Partition,
    layout: &Layout,
    file: Option<&SegmentFile>,
    offsets: Range<Offset>,
) -> Option<ReadWarning> {
    if offsets.is_empty() {
        return None;
    }
    let (segment, cleaned) = (file.map(|file| file.base), partition.cleaned_end());
    let retired = layout.retired.range(segment.unwrap_or(offsets.start)..).next().copied();
    // Compaction rewrites the indexes too, so entries in the gap show that the file has lost its end.
    let indexed = file.filter(|_| retired.is_none_or(|base| base >= offsets.end)).map_or(0, |file| {
        let by_offset = hints::offset_entry(&*partition.backend, file, offsets.end).map(|entry| entry.offset);
        let by_time =
            hints::time_entry(&*partition.backend, file, Timestamp::new(i64::MAX)).map(|(_, at)| at);
        [by_offset, by_time].iter().flatten().filter(|at| offsets.contains(at)).count()
    });
    let is_indexed =
        indexed > 1 || indexed > 0 && offsets.end > cleaned.unwrap_or_default().max(layout.stored_start);
    let gap = Gap {
        offsets: offsets.clone(),
        segment,
        log_start: layout.stored_start,
        referenced: is_indexed
            || is_claimed_by_log(&*partition.backend, &partition.dir, &offsets)
            || partition.rolling_start().is_some_and(|start| start < offsets.end)
            || partition.losses.iter().any(|loss| loss.overlaps(&offsets))
            || layout.orphans.range(segment.unwrap_or_default()..offsets.end).next().is_some(),
        cleaned,
        retired,
        by_log_start: segment.is_none().then(|| partition.judge_start(offsets.end)).flatten(),
    };
    let segment_of = |offset| layout.segment_of(offset).map(|segment| (segment.base, segment.path.clone()));
    let marks = || Marks::read(&*partition.backend, &offsets, segment_of);
    match gap.judge(marks, || partition.is_uncompacted()) {
        GapStatus::Explained => None,
        GapStatus::Unexplained => Some(ReadWarning::UnexplainedGap(offsets)),
        GapStatus::Lost(_) => {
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
