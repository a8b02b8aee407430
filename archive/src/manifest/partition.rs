//! The segments and the known gaps of one partition.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::{BatchHeader, Offset};
use kseg_log::LogConfig;
use kseg_log::cleanup::{RetentionLimit, SegmentFacts, plan_retention};
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use serde::{Deserialize, Serialize};

use super::left_out::LeftOut;
use super::{BLOCKS, INDEXES, Object, UploadId, is_default};
use crate::blocks::BLOCK_BYTES;

/// Each offset from `start` on is in one segment or in one gap.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Partition {
    /// The first offset that has not been deleted.
    pub(crate) start: i64,
    /// The offset below which compaction may have removed records.
    pub(crate) compacted: i64,
    pub(crate) segments: Vec<Segment>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) gaps: Vec<Gap>,
    /// Later sealed segments, which were uploaded without the other partitions in order to offload them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ahead: Vec<Segment>,
    /// A hash of the inode and the creation time of the source's folder, which no copy shares.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) folder_id: Option<u32>,
    /// The time at which records were last deleted other than by unchanged retention settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) deleted_ms: i64,
    /// The checkpointed high watermark of a stopped broker, if it is below the end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) high_watermark: Option<i64>,
    /// The end offset in the source, if the last upload was committed without this partition's new records. It is
    /// [stored as a gap](super::left_out).
    #[serde(skip)]
    pub(crate) pending_end: Option<i64>,
}

/// A `.log` object: a whole segment, consecutive batches of one, or several small ones.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) upload: UploadId,
    pub(crate) base: i64,
    /// The offset at which the next segment starts.
    pub(crate) end: i64,
    #[serde(flatten)]
    pub(crate) log: Object,
    /// The largest timestamp, or the time of the upload if no batch has one.
    pub(crate) time_ms: i64,
    /// The first and the last batch, unless the segment is empty.
    pub(crate) bounds: Option<[BatchId; 2]>,
    /// Whether compaction has removed records.
    pub(crate) sparse: bool,
    /// The size of the source file if it was sealed, or 0 for an object that is not merged further for another reason.
    pub(crate) sealed_size: Option<u64>,
    /// The indexes and the block table, by extension.
    pub(crate) indexes: BTreeMap<String, Object>,
    /// The lowest `time_ms` of the small segments that were merged into this one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) merged_from_ms: Option<i64>,
    /// Set if the source has lost some of the records: a hash of its files at that time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) retained: Option<u32>,
}

/// Offsets that the source should have had, and that the archive lacks.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Gap {
    pub(crate) base: i64,
    pub(crate) end: i64,
    pub(crate) cause: Cause,
    /// Set only in the stored form of a manifest.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) left_out: Option<LeftOut>,
}

/// The reason for a gap, from the least to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Cause {
    /// A broker had deleted the records, or the owner has accepted their loss.
    Deleted,
    /// The gap rule cannot decide whether compaction or retention has removed the records.
    Unexplained,
    /// The source's first segment came after the archived ones.
    Skipped,
    Missing,
    Damaged,
}

impl Cause {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Cause::Deleted => "were deleted before they were uploaded, or given up",
            Cause::Unexplained => {
                "were missing from the source, unless compaction or retention had removed them"
            }
            Cause::Skipped => "were deleted or lost before they were uploaded",
            Cause::Missing => "were missing from the source",
            Cause::Damaged => "were damaged in the source",
        }
    }
}

impl Gap {
    pub(crate) fn new(offsets: Range<i64>, cause: Cause) -> Gap {
        Gap { base: offsets.start, end: offsets.end, cause, left_out: None }
    }

    pub(crate) fn offsets(&self) -> Range<i64> {
        self.base..self.end
    }

    /// Returns whether records are known to be left out.
    pub(crate) fn is_certain(&self) -> bool {
        self.cause > Cause::Unexplained
    }
}

pub(crate) fn overlaps(a: &Range<i64>, b: &Range<i64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

/// The last offset and the checksum of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BatchId(pub(crate) i64, pub(crate) u32);

impl BatchId {
    pub(crate) fn of(header: &BatchHeader) -> BatchId {
        BatchId(header.last_offset().get(), header.crc())
    }
}

impl Segment {
    /// Returns the name of the object with the given extension.
    pub(crate) fn name(&self, folder: &str, extension: &str) -> String {
        format!("{folder}/{}/{:020}.{extension}", self.upload, self.base)
    }

    /// Returns the name of the `.log` file in a partition's folder.
    pub(crate) fn file_name(&self) -> String {
        file_name(Offset::new(self.base), FileKind::Log, Suffix::None)
    }

    /// Returns the names and checksums of the segment's objects. An empty segment has no `.log` object.
    pub(crate) fn objects<'s>(&'s self, folder: &'s str) -> impl Iterator<Item = (String, Object)> + 's {
        let log = (self.log.size > 0).then_some(("log", self.log));
        let indexes = self.indexes.iter().map(|(extension, object)| (extension.as_str(), *object));
        log.into_iter().chain(indexes).map(move |(extension, object)| (self.name(folder, extension), object))
    }

    pub(crate) fn offsets(&self) -> Range<i64> {
        self.base..self.end
    }

    /// Returns the offset after the last batch.
    pub(crate) fn batches_end(&self) -> i64 {
        self.bounds.map_or(self.base, |[_, last]| last.0.saturating_add(1))
    }

    /// Returns whether a Kafka transaction was aborted in the segment.
    pub(crate) fn has_aborts(&self) -> bool {
        self.indexes.get("txnindex").is_some_and(|index| index.size > 0)
    }

    pub(super) fn is_valid(&self) -> bool {
        (0..self.end).contains(&self.base)
            && self.log.size <= u32::MAX.into()
            && self.indexes.iter().all(|(extension, object)| match extension.as_str() {
                BLOCKS => object.size <= (self.log.size / BLOCK_BYTES + 1) * 24,
                other => INDEXES.contains(&other) && object.size <= u32::MAX.into(),
            })
    }
}

impl Partition {
    /// Returns the offset after the archived records.
    pub(crate) fn end(&self) -> i64 {
        self.segments.last().map_or(self.start, |last| last.end)
    }

    /// Returns the offset after the archived records and the gaps.
    pub(crate) fn end_with_gaps(&self) -> i64 {
        self.gaps.last().map_or(0, |last| last.end).max(self.end())
    }

    pub(crate) fn size(&self) -> u64 {
        self.segments.iter().map(|segment| segment.log.size).sum()
    }

    pub(crate) fn last_batch(&self) -> Option<BatchId> {
        self.segments.iter().rev().find_map(|segment| Some(segment.bounds?[1]))
    }

    /// Returns the indexes of the segments that overlap `offsets`.
    pub(crate) fn overlapping(&self, offsets: &Range<i64>) -> Range<usize> {
        let first = self.segments.partition_point(|one| one.end <= offsets.start);
        first..self.segments.partition_point(|one| one.base < offsets.end).max(first)
    }

    /// Returns the parts of `offsets` that are in no segment.
    pub(crate) fn uncovered(&self, offsets: Range<i64>) -> Vec<Range<i64>> {
        let (mut parts, mut from) = (Vec::new(), offsets.start);
        for segment in &self.segments[self.overlapping(&offsets)] {
            parts.push(from..segment.base);
            from = segment.end;
        }
        parts.push(from..offsets.end);
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// Returns the segments from `offset` up to the next known loss, or the gap that contains `offset`.
    pub(crate) fn run_from(&self, offset: i64) -> Result<&[Segment], Gap> {
        match self.gaps.iter().find(|gap| gap.is_certain() && gap.end > offset) {
            Some(gap) if gap.base <= offset => Err(*gap),
            gap => Ok(&self.segments[self.overlapping(&(offset..gap.map_or(i64::MAX, |gap| gap.base)))]),
        }
    }

    /// Returns the partition with the segments that are ahead of the others in place of their pieces.
    pub(crate) fn with_ahead(&self) -> Cow<'_, Partition> {
        let Some(first) = self.ahead.first() else { return Cow::Borrowed(self) };
        let mut whole = self.clone();
        whole.segments.retain(|segment| segment.end <= first.base);
        whole.segments.append(&mut whole.ahead);
        Cow::Owned(whole)
    }

    pub(crate) fn delete_before(&mut self, offset: i64) {
        self.start = self.start.max(offset);
        self.segments.retain(|segment| segment.end > self.start);
        self.gaps.retain(|gap| gap.end > self.start);
        self.gaps.iter_mut().for_each(|gap| gap.base = gap.base.max(self.start));
    }

    /// Returns the start offset after `retention.bytes` and `retention.ms` are applied.
    pub(crate) fn retained_from(&self, config: &LogConfig, now_ms: i64) -> i64 {
        let limits = [
            RetentionLimit::Size { total: self.size(), limit: config.retention_bytes },
            RetentionLimit::Time { now_ms, limit_ms: config.retention_ms },
        ];
        let expired = limits.into_iter().filter(|_| config.cleanup_policy.delete).map(|limit| {
            let facts = self.segments.iter().map(|segment| {
                let (base_offset, end_offset) = (Offset::new(segment.base), Offset::new(segment.end));
                let (size, time_ms) = (segment.log.size, segment.time_ms);
                Ok::<_, std::convert::Infallible>(SegmentFacts {
                    base_offset,
                    end_offset,
                    size,
                    last: false,
                    time_ms,
                })
            });
            let Ok(decision) = plan_retention(facts, Offset::new(i64::MAX), limit);
            decision.count
        });
        let Some(last) = self.segments[..expired.max().unwrap_or(0)].last() else { return self.start };
        // Retention has also deleted the records that followed the expired ones and were never uploaded.
        let skipped = self
            .gaps
            .iter()
            .find(|gap| gap.base == last.end && matches!(gap.cause, Cause::Deleted | Cause::Skipped));
        skipped.map_or(last.end, |gap| gap.end)
    }

    pub(super) fn has_same_state(&self, other: &Partition) -> bool {
        (self.start, self.high_watermark, self.pending_end, &self.segments, &self.gaps)
            == (other.start, other.high_watermark, other.pending_end, &other.segments, &other.gaps)
    }

    /// Derives the gaps of a manifest of version 1, which lists none.
    pub(super) fn find_gaps(&mut self, is_compacted: bool) {
        let mut gaps = self.uncovered(self.start..self.end());
        gaps.retain(|gap| gap.end > self.compacted);
        self.gaps = gaps.into_iter().map(|gap| Gap::new(gap, Cause::Skipped)).collect();
        // An object also stood for the offsets that its file had lost.
        for segment in self.segments.iter_mut().filter(|one| !is_compacted && one.end > self.compacted) {
            let end = segment.batches_end().clamp(segment.base, segment.end).max(self.start);
            if end < segment.end {
                self.gaps.push(Gap::new(end..segment.end, Cause::Unexplained));
                segment.end = end;
            }
        }
        self.segments.retain(|segment| segment.end > segment.base.max(self.start));
        self.gaps.sort_by_key(|gap| gap.base);
    }

    pub(super) fn is_valid(&self) -> bool {
        let is_run = |segments: &[Segment]| {
            segments.windows(2).all(|pair| pair[0].end <= pair[1].base)
                && segments.iter().all(Segment::is_valid)
        };
        let is_gap = |gap: &Gap| {
            (self.start..gap.end).contains(&gap.base) && self.overlapping(&gap.offsets()).is_empty()
        };
        is_run(&self.segments)
            && is_run(&self.ahead)
            && self.ahead.last().is_none_or(|last| last.end >= self.end())
            && (0..=self.end()).contains(&self.start)
            && self.compacted.min(self.high_watermark.unwrap_or(0)) >= 0
            && self.gaps.windows(2).all(|pair| pair[0].end <= pair[1].base)
            && self.gaps.iter().all(is_gap)
    }
}
