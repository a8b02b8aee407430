//! One partition of the source directory.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kseg_format::{Batch, BatchHeader, Batches, Offset, TopicPartition, Uuid};
use kseg_io_backends::IoError;
use kseg_log::internal::inspect::{
    BatchRuns, Run, deleted_before, find_batch, gap_at_start, judge_gap, memory_file, split_last,
};
use kseg_log::read::ReadWarning;
use kseg_store::internal::{Cut, Failure, Source, Span};

use super::Stop;
use crate::Error;
use crate::blocks::crc32c;
use crate::manifest::{BatchId, Cause, Gap, Object, Segment, folder, topic_key};

/// A partition of a cut, with its current segments.
pub(super) struct Local<'c> {
    pub(super) source: &'c dyn Source,
    pub(super) partition: &'c TopicPartition,
    pub(super) span: &'c Span,
    /// The key of the topic, and the partition's folder in the archive.
    pub(super) key: String,
    pub(super) folder: String,
    pub(super) segments: Vec<(Offset, PathBuf)>,
    /// The cleaner's checkpoint.
    pub(super) cleaned: i64,
    id: Uuid,
}

/// What the directory holds at the offset of an archived batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Match {
    Same,
    /// Compaction or a repair has left a batch with fewer records.
    Rewritten,
    /// The batch was deleted, compacted or lost.
    Absent,
    /// The log ends before the batch.
    Behind,
    Different,
}

/// Returns whether compaction has rewritten a batch.
pub(super) fn is_compacted(header: &BatchHeader) -> bool {
    header.delete_horizon().is_some()
        || header.records_count().is_some_and(|count| count <= header.last_offset_delta())
}

/// Returns the next run. An upload continues past a bad sector and lists its records as damaged, so an error counts only if
/// a second read confirms it.
pub(super) fn next_run(runs: &mut BatchRuns, headers: &mut Vec<BatchHeader>) -> Result<Option<Run>, IoError> {
    runs.next(headers).or_else(|_| runs.next(headers))
}

pub(super) fn to_offsets(range: &Range<i64>) -> Range<Offset> {
    Offset::new(range.start)..Offset::new(range.end)
}

/// Returns a value that a rename and a restart keep, and a copy changes. A simulated disk has none.
pub(super) fn folder_id(path: &Path) -> Option<u32> {
    let metadata = std::fs::metadata(path).ok()?;
    #[cfg(unix)]
    let inode = std::os::unix::fs::MetadataExt::ino(&metadata);
    #[cfg(not(unix))]
    let inode = 0;
    let age = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Some(crc32c(format!("{inode} {}", age.unwrap_or_default().as_nanos()).as_bytes()))
}

fn to_gap(warning: ReadWarning) -> Option<Gap> {
    match warning {
        ReadWarning::MissingSegment { from, until } => {
            Some(Gap::new(from.get()..until?.get(), Cause::Missing))
        }
        ReadWarning::UnexplainedGap(gap) => {
            Some(Gap::new(gap.start.get()..gap.end.get(), Cause::Unexplained))
        }
        _ => None,
    }
}

impl<'c> Local<'c> {
    pub(super) fn list(
        source: &'c dyn Source,
        cut: &'c Cut,
        partition: &'c TopicPartition,
    ) -> Result<Self, Stop> {
        let (id, span) = (cut.topics[&partition.topic].id, &cut.partitions[partition]);
        let (listing, key) = (source.list(partition, id)?, topic_key(&partition.topic, id));
        let (folder, segments) = (folder(&key, partition.partition), listing.segments);
        let local = Local { source, partition, span, key, folder, segments, cleaned: 0, id };
        // Retention may have deleted the first segments of the cut.
        let first = local.segments.first().map(|first| first.0);
        if listing.start > span.start && first > Some(span.start) { Err(local.changed()) } else { Ok(local) }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.source.path().join(self.partition.to_string())
    }

    pub(super) fn changed(&self) -> Stop {
        Stop::Changed(self.path())
    }

    pub(super) fn folder_id(&self) -> Option<u32> {
        folder_id(&self.path())
    }

    /// Returns a hash of the list of segments.
    pub(super) fn listing_id(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.segments.hash(&mut hasher);
        hasher.finish()
    }

    /// Returns the offset of the latest `delete_before`, which may be newer than the cut.
    pub(super) fn deleted_before(&self) -> Result<Offset, Error> {
        deleted_before(self.source.backend(), &self.path()).map_err(Error::local)
    }

    /// Returns the base offset of the first segment.
    pub(super) fn first_base(&self) -> i64 {
        self.segments.first().map_or(self.span.start, |first| first.0).get()
    }

    /// Returns whether the whole segment `index` is sealed and part of the cut.
    pub(super) fn is_sealed(&self, index: usize) -> bool {
        self.segments.get(index + 1).is_some_and(|next| next.0 <= self.span.stored_end)
    }

    /// Returns the offsets of the cut that the segment `index` stands for.
    pub(super) fn offsets_of(&self, index: usize) -> Range<i64> {
        let next = self.segments.get(index + 1).map_or(self.span.stored_end, |next| next.0);
        self.segments[index].0.get()..next.min(self.span.stored_end).get()
    }

    /// Returns the indexes of the segments that overlap `offsets`, each with its share of them.
    pub(super) fn divide(&self, offsets: Range<i64>) -> impl Iterator<Item = (usize, Range<i64>)> {
        let first = self.segments.partition_point(|one| one.0.get() <= offsets.start).saturating_sub(1);
        let files = (first..self.segments.len()).map(|index| (index, self.offsets_of(index)));
        let shares = files.take_while(move |(_, file)| file.start < offsets.end);
        let shares = shares
            .map(move |(index, file)| (index, file.start.max(offsets.start)..file.end.min(offsets.end)));
        shares.filter(|(_, share)| !share.is_empty())
    }

    /// Returns whether a segment after the cut has been sealed. Compaction may have used its records to remove earlier ones.
    pub(super) fn has_sealed_more(&self) -> Result<bool, Stop> {
        let segments = self.source.list(self.partition, self.id)?.segments;
        Ok(segments.last().is_some_and(|active| active.0 > self.span.end))
    }

    /// Fails with a change unless the segment `index`, which had `size` bytes, has at most grown. A reader that races with
    /// a truncation or with compaction can find damage that does not exist.
    pub(super) fn check_unchanged(&self, index: usize, size: u64) -> Result<(), Stop> {
        let (now, known) = (self.source.list(self.partition, self.id)?.segments, &self.segments[index..]);
        let (now, new_size) = (&now[now.partition_point(|one| one.0 < known[0].0)..], self.size_of(index)?);
        let is_same_size = new_size == size || (new_size > size && !self.is_sealed(index));
        if now.starts_with(&known[..known.len().min(2)]) && is_same_size {
            Ok(())
        } else {
            Err(self.changed())
        }
    }

    pub(super) fn size_of(&self, index: usize) -> Result<u64, Stop> {
        Ok(self.source.open(&self.segments[index].1)?.len()?)
    }

    /// Estimates the bytes from `offset` to the end, for progress reports.
    pub(super) fn bytes_from(&self, offset: i64) -> u64 {
        self.divide(offset..i64::MAX).filter_map(|(index, _)| self.size_of(index).ok()).sum()
    }

    /// Returns the part of `bytes`, the result of [`bytes_from`](Self::bytes_from), that is estimated to follow `offset`.
    pub(super) fn bytes_after(&self, offset: i64, bytes: u64) -> u64 {
        let Some((index, _)) = self.divide(offset..i64::MAX).next() else { return 0 };
        let (base, end) = (self.offsets_of(index).start, self.span.stored_end.get());
        let share = (end - offset.max(base)) as f64 / (end - base) as f64;
        (bytes as f64 * share) as u64
    }

    /// Returns the position and the header of the first batch that ends at or after `offset` in the segment `index`.
    pub(super) fn batch_at(&self, index: usize, offset: i64) -> Result<Option<(u64, BatchHeader)>, Stop> {
        Ok(find_batch(self.source.backend(), &self.segments[index], Offset::new(offset))?)
    }

    pub(super) fn find(&self, batch: BatchId) -> Result<Match, Stop> {
        let offset = Offset::new(batch.0);
        let found = match self.segments.iter().rposition(|segment| segment.0 <= offset) {
            Some(index) => self.batch_at(index, batch.0)?.map(|found| found.1),
            None => None,
        };
        let journalled = || Batches::new(&self.span.journalled).flatten().map(|batch| *batch.header());
        Ok(match found.or_else(|| journalled().find(|header| header.last_offset() >= offset)) {
            Some(header) if BatchId::of(&header) == batch => Match::Same,
            Some(header) if header.base_offset().is_some_and(|base| base > offset) => Match::Absent,
            Some(_) if self.has_record(batch)? => Match::Same,
            Some(header) if is_compacted(&header) => Match::Rewritten,
            Some(_) => Match::Different,
            None if self.span.end <= offset => Match::Behind,
            None => Match::Absent,
        })
    }

    /// Returns whether the directory has the record that was archived alone as `batch`, in whichever batch.
    fn has_record(&self, batch: BatchId) -> Result<bool, Stop> {
        let (offsets, mut alone) = (batch.0..batch.0.saturating_add(1), None);
        self.read(offsets.clone(), |bytes, _| {
            alone = Batch::parse(bytes).ok().and_then(|found| split_last(&found, to_offsets(&offsets)));
            ControlFlow::Break(())
        })?;
        Ok(alone
            .is_some_and(|alone| BatchHeader::read(&alone).is_ok_and(|header| BatchId::of(&header) == batch)))
    }

    /// Applies the gap rule to offsets that a segment lacks. Returns `None` if their absence is explained.
    pub(super) fn judge(&self, offsets: &Range<i64>) -> Result<Option<Cause>, Stop> {
        let warning = judge_gap(self.source.shared_backend(), &self.path(), to_offsets(offsets));
        Ok(warning.map_err(Failure::of_reader)?.and_then(to_gap).map(|gap| gap.cause))
    }

    /// Returns the offsets before the first segment whose absence the gap rule does not explain.
    pub(super) fn gap_at_start(&self) -> Result<Option<Gap>, Stop> {
        if self.first_base() == 0 || self.segments.is_empty() || self.span.offloaded.is_some() {
            return Ok(None);
        }
        let warning = gap_at_start(self.source.shared_backend(), &self.path()).map_err(Failure::of_reader)?;
        Ok(warning.and_then(to_gap).filter(|gap| gap.end == self.first_base()))
    }

    /// Opens the segment `index` at the batches with the given `offsets`.
    pub(super) fn open(&self, index: usize, offsets: &Range<i64>) -> Result<BatchRuns, Stop> {
        let file = &self.segments[index];
        Ok(BatchRuns::seek(self.source.backend(), self.source.open(&file.1)?, file, to_offsets(offsets))?)
    }

    /// Opens the batches that only the journal has, without those below `offsets`.
    ///
    /// The store may later combine them with others, so the last record gets a batch of its own that identifies it.
    pub(super) fn open_journalled(&self, offsets: &Range<i64>) -> Result<BatchRuns, Stop> {
        let (bytes, last) = (&self.span.journalled, Batches::new(&self.span.journalled).flatten().last());
        let split = last.and_then(|last| {
            let own = last.base_offset()?..last.next_offset();
            Some([&bytes[..bytes.len() - last.size()], &split_last(&last, own)?].concat())
        });
        let file = memory_file(split.as_deref().unwrap_or(bytes))?;
        Ok(BatchRuns::new(file, self.span.stored_end, 0, to_offsets(offsets))?)
    }

    /// Passes the valid batches with the given `offsets` to `each`, in runs. Returns a description of the first damage.
    pub(super) fn read(
        &self,
        offsets: Range<i64>,
        mut each: impl FnMut(&[u8], &[BatchHeader]) -> ControlFlow<()>,
    ) -> Result<Option<String>, Stop> {
        let journalled = offsets.start.max(self.span.stored_end.get())..offsets.end.min(self.span.end.get());
        let journalled =
            (!journalled.is_empty()).then(|| self.open_journalled(&journalled).map(|runs| (None, runs)));
        let files = self.divide(offsets).map(|(index, share)| Ok((Some(index), self.open(index, &share)?)));
        let (mut headers, mut damage) = (Vec::new(), None);
        for opened in files.chain(journalled) {
            let (index, mut runs) = opened?;
            runs.holes_below = Offset::new(i64::MAX);
            loop {
                match next_run(&mut runs, &mut headers) {
                    Ok(Some(Run::Batches(bytes))) if each(&bytes, &headers).is_break() => return Ok(damage),
                    Ok(Some(Run::Damage(_, message))) => {
                        index.map_or(Ok(()), |index| self.check_unchanged(index, runs.file_size()))?;
                        damage = damage.or(Some(message));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(error) => return Ok(damage.or(Some(error.to_string()))),
                }
            }
        }
        Ok(damage)
    }

    /// Returns whether the directory has exactly the bytes of `segment`.
    pub(super) fn holds(&self, segment: &Segment) -> Result<bool, Stop> {
        let mut found = Object::default();
        let damage = self.read(segment.offsets(), |bytes, _| {
            found.add(bytes);
            ControlFlow::Continue(())
        })?;
        Ok(damage.is_none() && found == segment.log)
    }

    /// Works like [`holds`](Self::holds), but also accepts the same records in other batches.
    ///
    /// That needs an intact record for every offset, and the same last one.
    pub(super) fn holds_records(&self, segment: &Segment) -> Result<bool, Stop> {
        let (mut found, mut records) = (Object::default(), 0);
        let damage = self.read(segment.offsets(), |bytes, headers| {
            found.add(bytes);
            records += headers.iter().filter_map(BatchHeader::records_count).map(i64::from).sum::<i64>();
            ControlFlow::Continue(())
        })?;
        let last = segment.bounds.map(|[_, last]| last).filter(|_| records == segment.end - segment.base);
        Ok(damage.is_none()
            && (found == segment.log || last.map_or(Ok(false), |last| self.has_record(last))?))
    }
}
