//! Finds the dirty segments of which a round keeps nothing. The copy does not read them again.
//!
//! The further a cleaner is behind, the more such segments a log with few keys has, and the fewer of them are still cached.

use std::collections::BTreeMap;

use kseg_format::Offset;
use kseg_log::Log;
use kseg_log::cleanup::SealedSegment;
use kseg_log::internal::cleanup::Rewrite;

use crate::error::Result;
use crate::gapless::Gapless;
use crate::offset_map::OffsetMap;
use crate::round::RoundContext;
use crate::space::free_space;
use crate::stats::RoundStats;

/// A segment that is wholly in the offset map: each record has a key, and none belongs to a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mapped {
    pub(crate) end: Offset,
    pub(crate) records: u64,
}

/// Such segments, by base offset.
pub(crate) type MappedSegments = BTreeMap<Offset, Mapped>;

/// Returns those of `segments` that have neither the latest record of a key, nor a batch whose header must stay.
pub(crate) fn find(log: &Log, map: &OffsetMap, mut segments: MappedSegments) -> MappedSegments {
    let high_watermark = log.high_watermark();
    let markers_kept_from = log.markers_kept_from().unwrap_or(high_watermark);
    segments.retain(|_, segment| segment.end < high_watermark && segment.end <= markers_kept_from);

    // A producer's last batch can only move to a later segment.
    let last_batches = log.last_records_of_producers().into_values().filter_map(|last| last.data);
    for kept in last_batches.chain(map.offsets()) {
        if segments.is_empty() {
            break;
        }
        if let Some((&base, segment)) = segments.range(..=kept).next_back()
            && kept < segment.end
        {
            segments.remove(&base);
        }
    }
    segments
}

/// Replaces the obsolete ones of `segments` with empty ones, if the disk may lack the space to copy an earlier segment.
///
/// Returns whether it has replaced any. That is safe in any order, because each of their records has a durable successor.
pub(crate) fn free_first(
    work: &RoundContext<'_>,
    rewrite: &Rewrite<'_>,
    segments: &[SealedSegment],
    stats: &mut RoundStats,
) -> Result<bool> {
    let is_obsolete = |sealed: &SealedSegment| work.obsolete.contains_key(&sealed.base_offset());
    let Some(last) = segments.iter().rposition(|sealed| is_obsolete(sealed) && sealed.size() > 0) else {
        return Ok(false);
    };
    let largest_copy =
        segments[..last].iter().filter(|sealed| !is_obsolete(sealed)).map(SealedSegment::size).max();
    let is_short = largest_copy.is_some_and(|size| free_space(work.log).is_some_and(|free| free / 2 < size));
    if !is_short {
        return Ok(false);
    }

    for run in segments.chunk_by(|a, b| is_obsolete(a) == is_obsolete(b)).filter(|run| is_obsolete(&run[0])) {
        work.pace.check()?;
        let (first, last) = (&run[0], &run[run.len() - 1]);
        let empty = rewrite.begin_replacement(first.base_offset())?;
        if let Some(gapless) = Gapless::new(work.log, first.base_offset()) {
            let batches = gapless.finish(last.end_offset());
            empty.append(Offset::new(last.end_offset().get() - 1), batches.freeze())?;
        }
        rewrite.replace_segments(run, &[empty.finish(last.segment().modified()?)?])?;

        for sealed in run {
            stats.bytes_read += sealed.size();
            stats.records_read += work.obsolete[&sealed.base_offset()].records;
        }
    }
    // A store removes the replaced files at this point.
    work.pace.check()?;
    Ok(true)
}
