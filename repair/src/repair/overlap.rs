//! Finds the segments of a store that an earlier segment has replaced.
//!
//! A plain copy can have a segment that compaction has merged, together with some of its inputs. A raised base offset also
//! makes a segment overlap the next one, so the manifest or the records must show that it is a merge.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{Offset, Record, Timestamp};
use kseg_io_backends::Backend;
use kseg_log::Result;
use kseg_log::internal::files::SegmentClaim;
use kseg_log::internal::inspect::find_batch;
use kseg_segment::{FileKind, Suffix, file_name};

use crate::verify::walk::{Item, Walk};

/// The folder of a store's partition.
pub(super) struct Folder<'a> {
    pub(super) backend: &'a dyn Backend,
    pub(super) path: &'a Path,
    pub(super) claims: &'a [SegmentClaim],
    pub(super) is_compacted: bool,
    /// Whether a segment that matches its claim is not read. A writer that has missed the overlap leaves such a claim too.
    pub(super) skips_claimed: bool,
}

/// The end of a segment without damage.
struct End {
    last_batch: Range<Offset>,
    /// The offset after the batch before the last one.
    previous: Offset,
}

/// The parts of a record that compaction never changes.
#[derive(PartialEq)]
struct Sample {
    offset: Offset,
    timestamp: Option<Timestamp>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
}

impl Folder<'_> {
    /// Returns those of the `segments` that an earlier one has replaced. Each is a base offset and a size.
    pub(super) fn superseded(&self, segments: &[(Offset, u64)]) -> Result<Vec<Offset>> {
        // Compaction never reads the active segment.
        let Some((&(active, _), mut sealed)) = segments.split_last() else { return Ok(Vec::new()) };
        let mut found = Vec::new();

        while let [first, later @ ..] = sealed {
            let count = self.count_inputs(*first, later, active)?;
            found.extend(later[..count].iter().map(|(input, _)| *input));
            sealed = &later[count..];
        }
        Ok(found)
    }

    /// Returns how many of the `later` sealed segments were merged into the one at `base`.
    fn count_inputs(
        &self,
        (base, size): (Offset, u64),
        later: &[(Offset, u64)],
        active: Offset,
    ) -> Result<usize> {
        let Some(&(next, _)) = later.first() else { return Ok(0) };
        let index = self.claims.binary_search_by_key(&base, |claim| claim.offsets.start);
        let claim = index.ok().map(|index| &self.claims[index]);
        if self.skips_claimed && claim.is_some_and(|claim| claim.size == size && claim.offsets.end <= next) {
            return Ok(0);
        }

        if find_batch(self.backend, &(base, self.segment(base)), next)?.is_none() {
            return Ok(0);
        }
        let Some(End { last_batch, previous }) = self.intact_end(base)? else { return Ok(0) };
        if last_batch.end > active {
            return Ok(0);
        }

        // A changed base offset moves only one batch, and does not change the size of a completely claimed segment.
        let is_rewritten = claim.is_some_and(|claim| {
            claim.offsets.end > next || (claim.offsets.end == next && claim.size != size)
        });
        let mut is_proven = is_rewritten || previous > next;
        let fills_gap = last_batch.end.get() - last_batch.start.get() == next.get() - previous.get();

        let count = later.partition_point(|(input, _)| *input < last_batch.end);
        for &(input, _) in &later[..count] {
            // Only compaction drops the last records of an input.
            let is_covered = self.is_compacted
                || self.intact_end(input)?.is_some_and(|own| own.last_batch.end <= last_batch.end);
            let is_equal = self.compare(base, input)?;
            if !is_covered || is_equal == Some(false) {
                return Ok(0);
            }
            is_proven |= is_equal == Some(true) && !fills_gap;
        }
        Ok(if is_proven { count } else { 0 })
    }

    /// Returns whether `input` has the first record that `merged` has among its offsets, or `None` if there is no such record.
    fn compare(&self, merged: Offset, input: Offset) -> Result<Option<bool>> {
        let Some(kept) = self.first_record(merged, input)? else { return Ok(None) };
        Ok(self.first_record(input, kept.offset)?.map(|original| original == kept))
    }

    /// Returns the end of a segment, or `None` if the segment is damaged.
    fn intact_end(&self, base: Offset) -> Result<Option<End>> {
        let mut walk = self.walk(base)?;
        let mut end = End { last_batch: base..base, previous: base };
        while let Some(item) = walk.next()? {
            match item {
                Item::Batch { header, .. } => {
                    end.previous = end.last_batch.end;
                    end.last_batch = header.base_offset().unwrap_or(end.previous)..header.next_offset();
                }
                Item::Damage(_) => return Ok(None),
                Item::Zeros(_) => {}
            }
        }
        Ok(Some(end))
    }

    /// Returns the first readable record of a segment at or after the offset `from`.
    fn first_record(&self, base: Offset, from: Offset) -> Result<Option<Sample>> {
        let mut walk = self.walk(base)?;
        while let Some(item) = walk.next()? {
            if let Item::Batch { position, header } = item
                && header.last_offset() >= from
                && let Some(sample) = walk.first_record(position, &header, from, sample)?
            {
                return Ok(Some(sample));
            }
        }
        Ok(None)
    }

    fn walk(&self, base: Offset) -> Result<Walk<'_>> {
        // With a next base offset, the walk does not apply its rules for the end of a log.
        Ok(Walk::open(self.backend, &self.segment(base), base, Some(Offset::new(i64::MAX)), &[], false)?)
    }

    fn segment(&self, base: Offset) -> PathBuf {
        self.path.join(file_name(base, FileKind::Log, Suffix::None))
    }
}

fn sample(record: Record<'_>) -> Sample {
    Sample {
        offset: record.offset(),
        timestamp: record.timestamp(),
        key: record.key().map(<[u8]>::to_vec),
        value: record.value().map(<[u8]>::to_vec),
    }
}
