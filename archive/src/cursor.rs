//! A seekable reader of one archived partition, for `kseg cat`.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::cell::RefCell;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;
use kseg_format::{Batch, Offset, Timestamp, TopicPartition};
use kseg_log::internal::inspect::batch_event;
use kseg_log::read::{ReadEvent, ReadWarning};
use kseg_store::internal::Chunk;

use crate::bucket::Bucket;
use crate::manifest::{Cause, Listed, Partition, Stored, folder};
use crate::read::Scan;
use crate::{Archive, Error, Result};

/// The partition according to one manifest.
struct View {
    sequence: u64,
    folder: String,
    log: Partition,
    warning: Option<String>,
}

impl View {
    fn load(bucket: &Bucket, id: &TopicPartition) -> Result<View> {
        let stored = Stored::require(bucket)?;
        stored.check_current()?;

        let (manifest, TopicPartition { topic: name, partition: index }) = (&stored.manifest, id);
        let key = manifest.by_name().get(name.as_str()).map_or(name.as_str(), |(key, _)| key);
        if manifest.unfinished && manifest.partition(key, *index).is_none() {
            return Err(stored.problems.first().cloned().unwrap_or_else(|| Stored::unfinished(bucket)));
        }
        let log =
            manifest.partition(key, *index).map(|log| log.with_ahead().into_owned()).ok_or_else(|| {
                Error::invalid(format!(
                    "{}: the archive has no partition {id}; see `kseg archive ls`",
                    bucket.url()
                ))
            })?;
        Ok(View { sequence: stored.newest, folder: folder(key, *index), log, warning: stored.warning() })
    }
}

/// A position in an archived partition. It is not part of the stable API.
pub struct Cursor {
    bucket: Bucket,
    id: TopicPartition,
    /// Shared with the cursors from [`Cursor::fork`], so that they agree on the end.
    view: Rc<RefCell<View>>,
    /// The folder of the topic that `next` refers to.
    folder: String,
    next: Offset,
    /// A scan of segments without a gap, and the offset at which they end.
    scan: Option<(Scan, Offset)>,
    chunk: Chunk,
    /// The number of bytes of `chunk` before the next batch.
    used: usize,
}

impl Cursor {
    /// Reads the manifest. The topic of `id` is the newest one of that name, or a topic id.
    pub fn open(archive: &Archive, id: TopicPartition) -> Result<Cursor> {
        let view = View::load(&archive.bucket, &id)?;
        Ok(Cursor::new(archive.bucket.clone(), id, Rc::new(RefCell::new(view))))
    }

    fn new(bucket: Bucket, id: TopicPartition, view: Rc<RefCell<View>>) -> Cursor {
        let (folder, next) = (view.borrow().folder.clone(), Offset::new(view.borrow().log.start));
        let chunk = Chunk { path: PathBuf::new(), position: 0, bytes: Bytes::new() };
        Cursor { bucket, id, view, folder, next, scan: None, chunk, used: 0 }
    }

    /// Returns another cursor at the start of the partition. Makes no request.
    pub fn fork(&self) -> Cursor {
        Cursor::new(self.bucket.clone(), self.id.clone(), self.view.clone())
    }

    /// Returns a description of the fallback if only the copy of the newest manifest is readable.
    pub fn warning(&self) -> Option<String> {
        self.view.borrow().warning.clone()
    }

    /// Returns the next offset to read.
    pub fn position(&self) -> Offset {
        self.next
    }

    /// Returns the start and end offsets.
    pub fn range(&self) -> Range<Offset> {
        let log = &self.view.borrow().log;
        Offset::new(log.start)..Offset::new(log.end_with_gaps())
    }

    /// Moves to `offset`. Makes no request.
    pub fn seek(&mut self, offset: Offset) -> Result<()> {
        let Range { start, end } = self.range();
        if !(start..=end).contains(&offset) {
            let (url, id) = (self.bucket.url(), &self.id);
            return Err(Error::invalid(format!(
                "{url}/{id}: offset {offset} is outside the log's range {start} to {end}"
            )));
        }
        self.restart(offset);
        Ok(())
    }

    fn restart(&mut self, offset: Offset) {
        (self.next, self.scan, self.chunk.bytes, self.used) = (offset, None, Bytes::new(), 0);
    }

    /// Moves to the first record at or after `time`, or to the end.
    pub fn seek_to_timestamp(&mut self, time: Timestamp) -> Result<()> {
        let found = self.retry(|this| {
            let View { folder, log, .. } = &*this.view.borrow();
            Scan::find_time(&this.bucket, folder, &log.segments, Offset::new(log.start), time)
        })?;
        self.seek(found.unwrap_or(self.range().end))
    }

    /// Loads the newest manifest, if it is another one.
    pub fn refresh(&self) -> Result<()> {
        let known = self.view.borrow().sequence;
        if Listed::read(&self.bucket, known)?.newest() != known {
            self.view.replace(View::load(&self.bucket, &self.id)?);
        }
        Ok(())
    }

    /// Repeats `read` if a writer has replaced an object that it needs.
    fn retry<T>(&mut self, read: impl Fn(&mut Cursor) -> Result<T>) -> Result<T> {
        loop {
            let result = read(self).inspect_err(|_| self.scan = None);
            let Err(Error::Missing { object, .. }) = &result else { return result };
            self.refresh()?;
            let View { folder, log, .. } = &*self.view.borrow();
            let mut listed = log.segments.iter().flat_map(|segment| segment.objects(folder));
            if listed.any(|(name, _)| self.bucket.location.url_of(&name) == *object) {
                return result;
            }
        }
    }

    /// Returns the next event, or `None` at the end according to the loaded manifest.
    pub fn next_event(&mut self) -> Result<Option<ReadEvent<'_>>> {
        let start = loop {
            if self.used < self.chunk.bytes.len() {
                let (start, batch) = (self.used, self.batch_at(self.used)?);
                let (size, is_wanted) = (batch.size(), batch.last_offset() >= self.next);
                self.used += size;
                if is_wanted {
                    break start;
                }
            } else if self.scan.is_none()
                && self.next == self.range().end
                && self.folder == self.view.borrow().folder
            {
                return Ok(None);
            } else if let Some(warning) = self.retry(Cursor::advance)? {
                return Ok(Some(ReadEvent::Warning(warning)));
            }
        };
        let next = self.batch_at(start)?.next_offset();
        let from = std::mem::replace(&mut self.next, next);
        let (path, position) = (&*self.chunk.path, self.chunk.position + start as u64);
        Ok(Some(batch_event(self.batch_at(start)?, from, path, position)))
    }

    fn batch_at(&self, start: usize) -> Result<Batch<'_>> {
        Batch::parse(&self.chunk.bytes[start..]).map_err(|error| Error::Damaged {
            object: self.chunk.path.display().to_string(),
            cause: format!("the batch at position {}: {error}", self.chunk.position + start as u64),
        })
    }

    /// Reads the next chunk, or starts a scan, or moves past offsets that the archive lacks.
    fn advance(&mut self) -> Result<Option<ReadWarning>> {
        if let Some((scan, end)) = &mut self.scan {
            match scan.next()? {
                Some(chunk) => (self.chunk, self.used) = (chunk, 0),
                // A compacted segment can end with a gap.
                None => (self.next, self.scan) = (self.next.max(*end), None),
            }
            return Ok(None);
        }
        let (from, Range { start, end }, view) = (self.next, self.range(), self.view.clone());
        let View { folder, log, .. } = &*view.borrow();
        let segments = &log.segments[log.segments.partition_point(|segment| segment.end <= from.get())..];
        let base = segments.first().map_or(end, |first| Offset::new(first.base));
        let (next, warning) = if *folder != self.folder {
            self.folder.clone_from(folder);
            (start, Some(ReadWarning::Recreated))
        } else if from < start {
            (start, Some(ReadWarning::Deleted(from..start)))
        } else if from > end {
            (end, Some(ReadWarning::Truncated { resume_at: end }))
        } else if from < base {
            let cause = log.gaps.iter().find(|gap| gap.offsets().contains(&from.get())).map(|gap| gap.cause);
            let warning = cause.map(|cause| match cause {
                Cause::Deleted => ReadWarning::Deleted(from..base),
                Cause::Unexplained => ReadWarning::UnexplainedGap(from..base),
                _ => ReadWarning::MissingSegment { from, until: Some(base) },
            });
            (base, warning)
        } else {
            let run = segments.chunk_by(|a, b| a.end == b.base).next().unwrap_or_default();
            let scan = Scan::new(&self.bucket, folder, run, move |block| block.end <= from.get());
            self.scan = run.last().map(|last| (scan, Offset::new(last.end)));
            return Ok(None);
        };
        self.restart(next);
        Ok(warning)
    }
}

impl std::fmt::Debug for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cursor")
            .field("folder", &self.folder)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}
