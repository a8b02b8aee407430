//! Groups adjacent segments that compaction merges into one.
//!
//! Source: Kafka `Cleaner.groupSegmentsBySize`.

use kseg_format::Offset;

/// The properties of a segment that [`group`] uses to decide which segments to merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct GroupFacts {
    /// The segment's base offset.
    pub base_offset: Offset,
    /// The size of the `.log` file in bytes.
    pub size: u64,
    /// The size of the offset index entries in bytes.
    pub offset_index_size: u64,
    /// The size of the time index entries in bytes.
    pub time_index_size: u64,
}

/// The limits on a group of segments that are merged into one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct GroupLimits {
    /// The maximum total size of the `.log` files (`segment.bytes`).
    pub size: u64,
    /// The maximum total size of the offset indexes, and separately of the time indexes
    /// (`segment.index.bytes`).
    pub index_size: u64,
    /// The first offset that cannot be cleaned. It must exceed every offset in the last segment.
    pub first_uncleanable: Offset,
}

/// Splits `segments` into consecutive groups to merge, and returns the number of segments in each group.
///
/// A group grows while its sizes stay within `limits` and its offsets span at most `i32::MAX`. A segment's
/// last offset is estimated from the next segment's base offset. Empty segments are exempt from the offset
/// limit.
pub fn group(segments: &[GroupFacts], limits: &GroupLimits) -> Vec<usize> {
    let mut groups = Vec::new();
    let mut start = 0;
    while let Some(first) = segments.get(start) {
        let (mut size, mut offsets, mut times) = (first.size, first.offset_index_size, first.time_index_size);
        let mut end = start + 1;
        while let Some(next) = segments.get(end) {
            let next_base = segments.get(end + 1).map_or(limits.first_uncleanable, |s| s.base_offset);
            let distance = next_base.get().saturating_sub(1).saturating_sub(first.base_offset.get());
            let fits = size.saturating_add(next.size) <= limits.size
                && offsets.saturating_add(next.offset_index_size) <= limits.index_size
                && times.saturating_add(next.time_index_size) <= limits.index_size
                && (next.size == 0 || distance <= i64::from(i32::MAX));
            if !fits {
                break;
            }
            size += next.size;
            offsets += next.offset_index_size;
            times += next.time_index_size;
            end += 1;
        }
        groups.push(end - start);
        start = end;
    }
    groups
}
