//! Uploading a range of one segment.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use kseg_format::{BatchHeader, Offset};
use kseg_io_backends::OpenHow;
use kseg_log::internal::inspect::{BatchRuns, Run};

use super::local::{Local, Match, is_compacted, next_run};
use super::transfers::NewObject;
use super::{Stop, Upload};
use crate::Error;
use crate::blocks::{BATCH_BYTES_MAX, TableBuilder};
use crate::manifest::{BLOCKS, BatchId, Cause, Gap, INDEXES, Object, Segment};

/// What it means that a segment lacks offsets.
#[derive(Clone, Copy)]
pub(super) enum Holes {
    /// The caller has found them to be explained.
    Explained,
    /// The gap rule decides. `lost` is the cause of a known gap, which later compaction does not explain.
    Judged { lost: Option<Cause> },
    /// The batches are from the journal, which skips no offset.
    Lost,
}

/// A segment whose `.log` object is being written.
pub(super) struct NewSegment {
    pub(super) segment: Segment,
    object: NewObject,
    table: TableBuilder,
}

impl Upload<'_> {
    /// Uploads the intact batches with the given `offsets` from the local segment `index`, and notes the gaps between them.
    pub(super) fn upload_range(
        &mut self,
        local: &Local<'_>,
        index: usize,
        offsets: Range<i64>,
        holes: Holes,
    ) -> Result<Vec<Segment>, Stop> {
        let ((base, path), is_sealed) = (&local.segments[index], local.is_sealed(index));
        local.source.sync(local.partition, path)?;
        let runs = local.open(index, &offsets)?;
        let (size, known) = (runs.file_size(), self.found.len());
        if is_sealed && let Some(staged) = self.find_staged(local, &offsets, size)? {
            return Ok(vec![staged]);
        }
        let mut segments = self.upload_runs(local, runs, &offsets, holes, is_sealed)?;
        if self.found.len() > known {
            local.check_unchanged(index, size)?;
        }
        segments.iter_mut().for_each(|segment| segment.sealed_size = is_sealed.then_some(size));
        if let [segment] = &mut segments[..]
            && is_sealed
            && segment.offsets() == offsets
        {
            let is_whole = segment.base == base.get() && segment.log.size == size && size > 0;
            for extension in INDEXES.into_iter().filter(|_| is_whole) {
                // A missing index is rebuilt by a restore, like all others.
                let index = match local.source.backend().open(&path.with_extension(extension), OpenHow::Read)
                {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                    opened => opened?,
                };
                let object = self.upload_file(segment.name(&local.folder, extension), &*index)?;
                segment.indexes.insert(extension.to_owned(), object);
            }
            self.unconfirmed.push((local.folder.clone(), segment.clone()));
            self.record_progress_if_due()?;
        }
        Ok(segments)
    }

    /// Uploads the batches with the given `offsets` that only the journal has.
    pub(super) fn upload_journalled(
        &mut self,
        local: &Local<'_>,
        offsets: Range<i64>,
    ) -> Result<Vec<Segment>, Stop> {
        self.upload_runs(local, local.open_journalled(&offsets)?, &offsets, Holes::Lost, false)
    }

    /// Returns the result of an earlier upload of the same batches.
    fn find_staged(
        &self,
        local: &Local<'_>,
        offsets: &Range<i64>,
        size: u64,
    ) -> Result<Option<Segment>, Stop> {
        let unconfirmed =
            self.unconfirmed.iter().filter(|(folder, _)| *folder == local.folder).map(|(_, segment)| segment);
        let mut staged = self.writer.staged.get(&local.folder).into_iter().flatten().chain(unconfirmed);
        let Some(segment) = staged.find(|one| one.offsets() == *offsets && one.sealed_size == Some(size))
        else {
            return Ok(None);
        };
        let is_same = segment.bounds.map_or(Ok(Match::Same), |[_, last]| local.find(last))? == Match::Same;
        Ok(is_same.then(|| segment.clone()))
    }

    /// Uploads `runs` as one segment for each range between two gaps.
    fn upload_runs(
        &mut self,
        local: &Local<'_>,
        mut runs: BatchRuns,
        offsets: &Range<i64>,
        holes: Holes,
        is_sealed: bool,
    ) -> Result<Vec<Segment>, Stop> {
        let judge = |hole: &Range<i64>, before: &Segment| match holes {
            Holes::Explained => Ok(None),
            Holes::Lost => Ok(Some(Cause::Missing)),
            Holes::Judged { lost: Some(cause) } if !before.sparse => Ok(Some(cause)),
            Holes::Judged { .. } => local.judge(hole),
        };
        let (mut segments, mut headers) = (Vec::new(), Vec::new());
        let mut new = self.start_segment(&local.folder, offsets.start);
        let mut has_ended = false;
        while !has_ended {
            let mut step = || {
                let numbers = |offsets: Range<Offset>| offsets.start.get()..offsets.end.get();
                let run = next_run(&mut runs, &mut headers);
                has_ended = !matches!(run, Ok(Some(_)));
                Ok::<_, Stop>(match run {
                    Ok(Some(Run::Batches(bytes))) => {
                        self.add_batches(&mut new, bytes, &headers).map(|()| None)?
                    }
                    Ok(Some(Run::Damage(lost, detail))) => {
                        Some((Gap::new(numbers(lost), Cause::Damaged), Some(detail)))
                    }
                    Err(error) => {
                        Some((Gap::new(numbers(runs.remaining()), Cause::Damaged), Some(error.to_string())))
                    }
                    Ok(Some(Run::Hole(hole))) => {
                        let hole = numbers(hole);
                        let cause = judge(&hole, &new.segment)?.filter(|&cause| cause != Cause::Unexplained);
                        if cause.is_none() {
                            runs.holes_below = Offset::new(offsets.end);
                        }
                        cause.map(|cause| (Gap::new(hole, cause), None))
                    }
                    Ok(None) if !is_sealed => {
                        Some((Gap::new(numbers(runs.remaining()), Cause::Missing), None))
                    }
                    Ok(None) if new.segment.end >= offsets.end => None,
                    Ok(None) => {
                        let hole = new.segment.end..offsets.end;
                        let cause = judge(&hole, &new.segment)?;
                        if cause.is_none() {
                            (new.segment.end, new.segment.sparse) = (offsets.end, true);
                        }
                        cause.map(|cause| (Gap::new(hole, cause), None))
                    }
                })
            };
            if let Some((gap, detail)) = step()?.filter(|(gap, _)| gap.base < gap.end) {
                let mut before = std::mem::replace(&mut new, self.start_segment(&local.folder, gap.end));
                before.segment.end = gap.base.max(before.segment.end);
                segments.extend(self.finish_segment(&local.folder, before)?);
                self.found.push((gap, detail));
            }
        }
        segments.extend(self.finish_segment(&local.folder, new)?);
        Ok(segments)
    }

    /// Starts a segment at the offset `base`. Makes no request.
    pub(super) fn start_segment(&self, folder: &str, base: i64) -> NewSegment {
        let segment = Segment {
            upload: self.writer.head.new_upload(),
            base,
            end: base,
            log: Object::default(),
            time_ms: -1,
            bounds: None,
            sparse: false,
            sealed_size: None,
            indexes: BTreeMap::new(),
            merged_from_ms: None,
            retained: None,
        };
        NewSegment {
            object: NewObject::new(segment.name(folder, "log")),
            segment,
            table: TableBuilder::new(),
        }
    }

    /// Adds the batches with the given `headers`, which make up `bytes`.
    pub(super) fn add_batches(
        &mut self,
        new: &mut NewSegment,
        bytes: Bytes,
        headers: &[BatchHeader],
    ) -> Result<(), Stop> {
        let segment = &mut new.segment;
        for header in headers {
            if header.size() as u64 > BATCH_BYTES_MAX {
                let offset = header.last_offset();
                return Err(Stop::Corrupt(Error::local(format!(
                    "the batch at offset {offset} exceeds {BATCH_BYTES_MAX} bytes"
                ))));
            }
            segment.sparse |=
                is_compacted(header) || header.base_offset().is_some_and(|base| base.get() > segment.end);
            segment.end = header.next_offset().get();
            segment.time_ms = segment.time_ms.max(header.max_timestamp().map_or(-1, |time| time.get()));
            segment.bounds.get_or_insert([BatchId::of(header); 2])[1] = BatchId::of(header);
        }
        new.table.add(&bytes, headers);
        self.count(bytes.len());

        // The finished partitions need not wait for the end of a large segment, or for a request that hangs.
        self.record_progress_if_due()?;
        while !self.finished.is_empty() && !self.transfers.has_room_for(&new.object, bytes.len()) {
            self.transfers.wait()?;
            self.record_progress_if_due()?;
        }
        Ok(self.transfers.write(&mut new.object, bytes)?)
    }

    /// Starts the last requests for a segment. Returns `None` if it covers no offset.
    pub(super) fn finish_segment(&mut self, folder: &str, new: NewSegment) -> Result<Option<Segment>, Error> {
        let NewSegment { mut segment, object, table } = new;
        if segment.time_ms < 0 {
            segment.time_ms = self.now_ms;
        }
        if segment.bounds.is_some() {
            segment.log = self.transfers.close(object)?;
            self.logs.push((segment.name(folder, "log"), segment.log.size));
        }
        if let Some(table) = table.finish() {
            let mut object = NewObject::new(segment.name(folder, BLOCKS));
            self.transfers.write(&mut object, table)?;
            segment.indexes.insert(BLOCKS.to_owned(), self.transfers.close(object)?);
        }
        Ok(Some(segment).filter(|segment| segment.base < segment.end))
    }
}
