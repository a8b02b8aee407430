//! Deciding which objects of a partition to add and to replace.
//!
//! Archived records are replaced only by records that were read from the directory, so a lost file removes nothing.
//!
//! | Local segment | Objects |
//! |---|---|
//! | Sealed | One, with its indexes |
//! | Active | One for each upload. Small ones are merged, so their number grows with the logarithm of the size. |
//! | Below the cleaner's checkpoint | Replaced when the segment's size changes |

use std::path::PathBuf;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::file_scan::image::{deleted_before, find_batch};
use kseg_store::archive_parts::{Cut, Source, Span};

use super::batches::{BatchReader, is_compacted};
use super::{Mode, Stop, Upload, Writer};
use crate::Error;
use crate::manifest::{BatchId, Partition, Segment};

/// The size below which an object of the active segment is always merged with the next one.
const MERGE_ALWAYS_BYTES: u64 = 64 << 10;
/// The size from which it is never merged.
const MERGE_NEVER_BYTES: u64 = 32 << 20;

/// A partition of a cut, with its current segments.
pub(super) struct Local<'c> {
    pub(super) source: &'c dyn Source,
    pub(super) partition: &'c TopicPartition,
    pub(super) span: &'c Span,
    /// The folder in the archive.
    pub(super) folder: String,
    pub(super) segments: Vec<(Offset, PathBuf)>,
    id: Uuid,
}

/// What the directory holds at the offset of an archived batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Match {
    Same,
    /// The batch was deleted, compacted or lost.
    Absent,
    /// The log ends before the batch.
    Behind,
    Different,
}

impl<'c> Local<'c> {
    pub(super) fn list(
        source: &'c dyn Source,
        cut: &Cut,
        partition: &'c TopicPartition,
        span: &'c Span,
        folder: String,
    ) -> Result<Self, Stop> {
        let id = cut.topics[&partition.topic].id;
        let listing = source.list(partition, id)?;
        let local = Local { source, partition, span, folder, segments: listing.segments, id };
        // Retention may have deleted the first segments of the cut.
        let first = local.segments.first().map(|first| first.0);
        if listing.start > span.start && first > Some(span.start) { Err(local.changed()) } else { Ok(local) }
    }

    pub(super) fn changed(&self) -> Stop {
        Stop::Changed(self.source.path().join(self.partition.to_string()))
    }

    /// Returns the offset of the latest `delete_before`, which may be newer than the cut.
    pub(super) fn deleted_before(&self) -> Result<Offset, Error> {
        let folder = self.source.path().join(self.partition.to_string());
        deleted_before(self.source.backend(), &folder).map_err(Error::local)
    }

    /// Returns whether the whole segment `index` is sealed and part of the cut.
    pub(super) fn is_sealed(&self, index: usize) -> bool {
        self.segments.get(index + 1).is_some_and(|next| next.0 <= self.span.stored_end)
    }

    /// Returns the offset at which the cut leaves the segment `index`.
    pub(super) fn end_of(&self, index: usize) -> i64 {
        self.segments
            .get(index + 1)
            .map_or(self.span.stored_end, |next| next.0.min(self.span.stored_end))
            .get()
    }

    /// Returns whether a segment after the cut has been sealed. Compaction may have used its records to remove earlier ones.
    pub(super) fn has_sealed_more(&self) -> Result<bool, Stop> {
        Ok(self
            .source
            .list(self.partition, self.id)?
            .segments
            .last()
            .is_some_and(|active| active.0 > self.span.end))
    }

    fn size_of(&self, index: usize) -> Result<u64, Stop> {
        Ok(self.source.open(&self.segments[index].1)?.len()?)
    }

    /// Estimates the bytes from `offset` to the end, for progress reports.
    pub(super) fn bytes_from(&self, offset: i64) -> u64 {
        let newer = (0..self.segments.len()).filter(|&index| self.end_of(index) > offset);
        newer.filter_map(|index| self.size_of(index).ok()).sum()
    }

    /// Returns the position of the first batch that ends at or after `offset` in the segment `index`.
    pub(super) fn position_of(&self, index: usize, offset: i64) -> Result<Option<u64>, Stop> {
        Ok(find_batch(self.source.backend(), &self.segments[index], Offset::new(offset))?
            .map(|found| found.0))
    }

    pub(super) fn find(&self, batch: BatchId) -> Result<Match, Stop> {
        let offset = Offset::new(batch.0);
        let found = match self.segments.iter().rfind(|segment| segment.0 <= offset) {
            Some(segment) => find_batch(self.source.backend(), segment, offset)?.map(|found| found.1),
            None => None,
        };
        let journalled =
            || kseg_format::Batches::new(&self.span.journalled).flatten().map(|batch| *batch.header());
        Ok(match found.or_else(|| journalled().find(|header| header.last_offset() >= offset)) {
            Some(header) if BatchId::of(&header) == batch => Match::Same,
            Some(header)
                if header.base_offset().is_none_or(|base| base <= offset) && !is_compacted(&header) =>
            {
                Match::Different
            }
            None if self.span.end <= offset => Match::Behind,
            _ => Match::Absent,
        })
    }
}

impl Writer {
    /// Checks that the directory continues the archived history. After a truncation that is to be followed, removes the
    /// segments from `archived` that must be uploaded again. Returns a warning if the partition must be left as it is.
    pub(super) fn compare(
        &mut self,
        local: &Local<'_>,
        archived: &mut Partition,
    ) -> Result<Option<String>, Stop> {
        let (partition, span) = (local.partition, local.span);
        let refused = |reason: String| Stop::Fatal(self.head.bucket.location.refused(reason));
        if let Some(offloaded) = span.offloaded.as_ref().filter(|offloaded| offloaded.start < span.start)
            && (archived.segments.is_empty() || archived.end() < span.start.get())
        {
            return Err(refused(format!(
                "it lacks the offloaded records of {partition} below offset {}, which were uploaded to {:?}",
                span.start, offloaded.archive
            )));
        }
        if self.compared.get(&local.folder) == Some(&span.end.get()) && archived.end() == span.end.get() {
            return Ok(None);
        }
        let last = archived.segments.iter().rev().find_map(|segment| segment.bounds);
        let found = match last {
            Some([_, last]) => local.find(last)?,
            None if span.end.get() < archived.end() => Match::Behind,
            None => Match::Absent,
        };
        if matches!(found, Match::Same | Match::Absent) {
            self.compared.insert(local.folder.clone(), span.end.get());
            return Ok(None);
        }
        // A truncation leaves an earlier batch in place. A partition that was lost and written again does not.
        let mut common = None;
        for (index, segment) in archived.segments.iter().enumerate().rev() {
            if segment.bounds.map(|[first, _]| local.find(first)).transpose()? == Some(Match::Same) {
                common = Some(index);
                break;
            }
        }
        let problem = match found {
            Match::Behind => format!(
                "{partition} ends at offset {}, and the archive's copy at {}",
                span.end,
                archived.end()
            ),
            _ => format!("{partition} has other records than the archive below offset {}", archived.end()),
        };
        match (self.mode, common) {
            (Mode::Broker, Some(index)) if found == Match::Different => archived.segments.truncate(index),
            (_, Some(index)) if self.force => archived.segments.truncate(index),
            _ if self.force => archived.segments.retain(|segment| segment.end <= span.start.get()),
            (Mode::Broker, _) => return Ok(Some(format!("{problem}; the archive keeps its copy"))),
            _ => {
                return Err(refused(format!(
                    "{problem}; restore the archive, or discard its records with `kseg archive push --force`"
                )));
            }
        }
        if archived.segments.is_empty() {
            *archived = Partition::default();
        }
        Ok(None)
    }
}

impl Upload<'_> {
    /// Uploads the new and the compacted segments. `cleaned` is the cleaner's checkpoint.
    ///
    /// Returns `false` if compaction may have removed a record whose successor is not in the cut.
    pub(super) fn update(
        &mut self,
        local: &Local<'_>,
        archived: &mut Partition,
        cleaned: i64,
    ) -> Result<bool, Stop> {
        let known: Vec<_> = archived.segments.iter().filter(|one| one.sparse).map(|one| one.upload).collect();
        for index in 0..local.segments.len() {
            self.append(local, index, archived)?;
        }
        let (span, from) = (local.span, archived.end().max(local.span.stored_end.get()));
        if from < span.end.get() {
            let offsets = from..span.end.get();
            let batches = BatchReader::journalled(span.journalled.clone(), offsets.clone());
            archived.segments.extend(
                Some(self.upload_batches(&local.folder, batches, offsets)?)
                    .filter(|one| one.bounds.is_some()),
            );
        }
        for index in (0..local.segments.len())
            .filter(|&index| local.is_sealed(index) && local.end_of(index) <= cleaned)
        {
            self.replace_if_compacted(local, index, archived)?;
        }
        if !self.writer.damaged.is_empty() {
            self.repair(local, archived)?;
        }
        archived.compacted = archived.compacted.max(cleaned).min(archived.end());
        let is_new_and_sparse = |segment: &Segment| segment.sparse && !known.contains(&segment.upload);
        Ok(!(archived.segments.iter().any(is_new_and_sparse) && local.has_sealed_more()?))
    }

    /// Uploads the batches of the local segment `index` that follow the archived ones.
    fn append(&mut self, local: &Local<'_>, index: usize, archived: &mut Partition) -> Result<(), Stop> {
        let (base, end, is_sealed) =
            (local.segments[index].0.get(), local.end_of(index), local.is_sealed(index));
        let mut from = archived.segments.last().map_or(base, |last| last.end.max(base));
        let is_piece = |segment: &Segment| segment.base >= base && segment.sealed_size.is_none();
        let pieces = archived.segments.iter().rev().take_while(|segment| is_piece(segment)).count();
        if end <= archived.start || from > end || (from == end && !(is_sealed && pieces > 0)) {
            return Ok(());
        }
        let mut kept = archived.segments.len();
        let last = archived.segments.last().and_then(|last| last.bounds).filter(|_| pieces > 0);
        // A piece is replaced only if this file still has its batches.
        if last.map(|[_, last]| local.find(last)).transpose()? == Some(Match::Same) {
            let mut size = local
                .position_of(index, from)?
                .map_or(Ok(0), |at| Ok::<_, Stop>(local.size_of(index)?.saturating_sub(at)))?;
            for piece in archived.segments.iter().rev().take(pieces) {
                if !is_sealed
                    && (piece.log.size > (size * 3 / 2).max(MERGE_ALWAYS_BYTES)
                        || piece.log.size >= MERGE_NEVER_BYTES)
                {
                    break;
                }
                (size, from, kept) = (size + piece.log.size, piece.base, kept - 1);
            }
        }
        if from == end {
            return Ok(());
        }
        if from > archived.end() && !archived.segments.is_empty() {
            self.report.warnings.push(format!(
                "{}: offsets {} to {} were deleted or lost before they were uploaded",
                local.partition,
                archived.end(),
                from - 1
            ));
        }
        let segment = self.upload_segment(local, index, from..end)?;
        if segment.end < archived.end() && kept < archived.segments.len() {
            let path = local.segments[index].1.display();
            return Err(Stop::Corrupt(Error::local(format!(
                "{path}: the batches end at offset {}; run `kseg verify`",
                segment.end
            ))));
        }
        if segment.end > segment.base.max(archived.start) {
            archived.segments.splice(kept.., [segment]);
        }
        Ok(())
    }

    fn replace_if_compacted(
        &mut self,
        local: &Local<'_>,
        index: usize,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let (base, end) = (local.segments[index].0.get(), local.end_of(index));
        let range = archived.segments.partition_point(|one| one.end <= base)
            ..archived.segments.partition_point(|one| one.base < end);
        let old = archived.segments.get(range.clone()).unwrap_or_default();
        // An object that reaches beyond the segment stays, because its other records may not be on disk.
        let is_inside =
            old.first().zip(old.last()).is_some_and(|(first, last)| first.base >= base && last.end <= end);
        let size = local.size_of(index)?;
        if is_inside && !matches!(old, [only] if only.sealed_size == Some(size)) {
            let segment = self.upload_segment(local, index, base..end)?;
            archived.segments.splice(range, [segment]);
        }
        Ok(())
    }
}
