//! Sequential reads across the segments of a log that may change at any time.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::{Batch, BatchHeader, Offset, Timestamp, Uuid};
use kseg_io_backends::{Backend, IoError};

use super::cache::ReadCache;
use super::cursor::Cursor;
use super::event::{ReadError, ReadEvent, ReadWarning, Result, batch_event};
use super::history::History;
use super::intact::{Evidence, Intact};
use super::layout::{CHANGE_RETRIES, Layout, SegmentFile};
use super::losses::REMEDY;
use super::partition::{Partition, end_in};
use super::scanner::Step;
use super::tail::Loaded;
use super::{gaps, journal, offloaded, search};
use crate::error::Error;
use crate::sync::Mutex;

/// Apparent damage is read again this many times, because the buffered bytes can be older than a flush or a truncation.
const DAMAGE_RETRIES: u32 = 3;

/// Works like [`Log::open_read_only`](crate::Log::open_read_only), and reuses the work of earlier readers. A `cache` serves one `dir` and `backend`.
///
/// Any pending file fails it with [`ReadError::ReplayNeeded`]. The reader's first seek uses the snapshot of this call, so it
/// must follow at once.
pub fn open_cached(dir: &Path, backend: Arc<dyn Backend>, cache: &Arc<ReadCache>) -> Result<LogReader> {
    let mut partition = Partition::with_journal(dir, backend, Arc::clone(cache));
    let known = cache.intact.lock().clone();
    let Some(evidence) = Evidence::of(&partition) else { return LogReader::open_checked(partition) };

    if let Some(intact) = known.and_then(|known| known.renew(&partition, &evidence)) {
        partition.durable_end = intact.durable_end;
        partition.journal_mark = intact.mark;
        partition.trusted = Some(evidence.segments);
        *cache.intact.lock() = Some(intact);
        let reader = LogReader::open_topic(partition, evidence.topic_id)?;
        return Ok(LogReader { is_fresh: true, ..reader });
    }
    *cache.intact.lock() = None;

    let candidate = Intact::before_check(&partition, evidence);
    let reader = LogReader::open_checked(partition)?;
    if reader.partition.losses.is_empty() {
        *cache.intact.lock() = candidate;
    }
    Ok(reader)
}

/// Opens one `.log` file as if it were the only segment of a log.
///
/// If it `is_copy`, it may have been renamed, and every offset is a valid seek target.
pub fn open_segment(path: &Path, backend: Arc<dyn Backend>, is_copy: bool) -> Result<LogReader> {
    let mut partition = Partition::single_file(path, backend);
    partition.is_copy = is_copy;
    LogReader::open(partition)
}

/// Returns the segments in the reader's latest listing.
pub fn segments(reader: &LogReader) -> &[SegmentFile] {
    &reader.layout.segments
}

/// Moves `reader` to the first record at or after both `from` and `timestamp`, and returns the steps of the search.
pub fn locate(
    reader: &mut LogReader,
    from: Offset,
    timestamp: Option<Timestamp>,
) -> Result<Vec<search::LookupStep>> {
    let mut steps = Vec::new();
    reader.seek_with(|partition, layout| {
        steps.clear();
        search::first_record(partition, layout, from, timestamp, |step| steps.push(step))
    })?;
    reader.warn_if_offloaded(from, timestamp);
    Ok(steps)
}

impl LogReader {
    fn open_checked(partition: Partition) -> Result<LogReader> {
        journal::check(&*partition.backend, &partition.dir)?;
        LogReader::open(partition.checked()?)
    }

    pub(crate) fn open(partition: Partition) -> Result<LogReader> {
        let topic_id = partition.topic_id();
        LogReader::open_topic(partition, topic_id)
    }

    /// Opens a partition whose `topic_id` has just been read.
    fn open_topic(mut partition: Partition, topic_id: Option<Uuid>) -> Result<LogReader> {
        let recovery_point = partition.checkpoint(RECOVERY_POINTS).ok().flatten().max(partition.durable_end);
        let closed_end = recovery_point.or_else(|| partition.rolling_end());
        let own = closed_end.is_none().then(|| partition.own_checkpoint()).flatten();
        let layout = retry(|| partition.next_layout(&Layout::default()))?;
        let closed_end = closed_end.or_else(|| end_in(own?, &layout));
        if layout.segments.is_empty() && !partition.trusts(&layout) {
            let reached = recovery_point.or(own.map(|own| own.recovery_point));
            partition.check_unwritten(&layout, topic_id, reached)?;
        }

        Ok(LogReader {
            next: layout.start(),
            warnings: layout
                .start_warning
                .clone()
                .into_iter()
                .chain(offloaded::check(&partition, Offset::ZERO..layout.start(), None))
                .chain(gaps::at_start(&partition, &layout))
                .collect(),
            expected_end: closed_end.max(layout.last_snapshot),
            durable: Some(closed_end.unwrap_or_default()),
            has_new_bytes: false,
            partition,
            layout,
            topic_id,
            stale: false,
            is_fresh: false,
            has_read: false,
            cursor: None,
            journalled: None,
            last_in_segment: None,
            history: History::default(),
            gap_start: None,
            end_warning: None,
            searched_zeros: Mutex::new(None),
        })
    }
}

/// A read-only position in a log, created by [`Log::open_read_only`](crate::Log::open_read_only).
///
/// After a crash, the reader returns the batches that recovery would keep. Next to a live writer, it follows rolls, retention,
/// compaction and truncation, and reports lost or overwritten records as a [`ReadWarning`].
///
/// After the segments, it returns the records that a store has acknowledged and holds only in its journal. These can
/// appear again at the start of a larger batch, so skip the records below [`from`](ReadEvent::Batch::from).
///
/// The reader sees everything in the files, including control batches, aborted transactions and records above the high
/// watermark. It keeps one file open between calls. Its memory use depends on the number of segments and the largest batch.
///
/// Two changes leave no evidence and are not reported: outside a store, the loss of every file of a segment in a compacted
/// range, and a truncation whose offsets are rewritten and then compacted or deleted before the next read.
#[derive(Debug)]
pub struct LogReader {
    partition: Partition,
    layout: Layout,
    topic_id: Option<Uuid>,
    /// Whether `layout` and `cursor` must be refreshed before the next read.
    stale: bool,
    /// Whether `layout` and `topic_id` are recent enough for the next seek.
    is_fresh: bool,
    /// Whether a segment has supplied a batch since the latest seek. Until then, reads are small.
    has_read: bool,
    cursor: Option<Cursor>,
    /// Set while the reader is in the journal.
    journalled: Option<Loaded>,
    next: Offset,
    /// The last offset returned, until the end of its segment has been checked.
    last_in_segment: Option<Offset>,
    history: History,
    /// The previous value of `next`, if the reader has crossed a gap and has not returned a batch since.
    gap_start: Option<Offset>,
    /// An end offset that the log had reached before the reader was opened.
    expected_end: Option<Offset>,
    /// The offset below which the log is known to be durable, or `None` if the caller syncs it.
    durable: Option<Offset>,
    /// Whether the reader has read from a file since its last sync.
    has_new_bytes: bool,
    /// The latest warning about the end of the log, kept to avoid repeating it on every poll.
    end_warning: Option<ReadWarning>,
    /// The base offset of the segment whose preallocated space was found to hold no batch.
    searched_zeros: Mutex<Option<Offset>>,
    warnings: VecDeque<ReadWarning>,
}

impl LogReader {
    /// Returns the offset at which the next read starts.
    pub fn position(&self) -> Offset {
        self.next
    }

    /// Returns the current log start offset on disk. [`ReadWarning::Offloaded`] reports earlier records in a store's archive.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn log_start_offset(&self) -> Result<Offset, ReadError> {
        retry(|| Ok(self.layout.reload(&self.partition)?.start()))
    }

    /// Returns the offset after the last complete batch of the active segment or the journal. Earlier batches are not checked.
    ///
    /// # Errors
    /// Fails if the end of the active segment is unreadable.
    pub fn log_end_offset(&self) -> Result<Offset, ReadError> {
        retry(|| search::log_end(&self.partition, &self.layout.reload(&self.partition)?))
    }

    /// Returns the log start offset at the latest open or seek. Not part of the stable API.
    #[doc(hidden)]
    pub fn known_start(&self) -> Offset {
        self.layout.start()
    }

    /// Returns an end offset that the log had at or after the latest open or seek, unless damage hides it. Not part of the
    /// stable API.
    #[doc(hidden)]
    pub fn known_end(&self) -> Option<Offset> {
        let end_of = |layout: &Layout| Ok((search::log_end(&self.partition, layout)?, layout.hidden));
        let found = end_of(&self.layout).or_else(|_| retry(|| end_of(&self.layout.reload(&self.partition)?)));

        let (end, hidden) = found.ok()?;
        (hidden.frame.is_none() || end >= hidden.end).then_some(end)
    }

    /// Returns the gaps between segments that compaction does not explain. Reads the end of each segment, and a
    /// sample of the segments around a gap.
    ///
    /// Yields an error for a segment that is damaged or has changed since the last read, and continues with the next one.
    #[doc(hidden)]
    pub fn gaps(&self) -> impl Iterator<Item = Result<ReadWarning, ReadError>> {
        self.layout
            .segments
            .iter()
            .filter_map(|segment| search::gap_after(&self.partition, &self.layout, segment).transpose())
    }

    /// Moves to `offset`. Seek to [`log_end_offset`](Self::log_end_offset) to read only new records.
    ///
    /// # Errors
    /// Fails with [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) if `offset` is before the log start offset or
    /// after the log end offset, and with [`ReadError::Offloaded`] if it is only in a store's archive.
    pub fn seek(&mut self, offset: Offset) -> Result<(), ReadError> {
        self.seek_with(|partition, layout| {
            let log_start = layout.start();
            if partition.is_copy {
                return Ok((offset.max(log_start), None));
            }
            // Damage in the active segment must not prevent reading the segments before it.
            if layout.segments.last().is_none_or(|active| !(log_start..=active.base).contains(&offset)) {
                let log_end = search::log_end(partition, layout)?;
                if !(log_start..=log_end).contains(&offset) {
                    return Err(offloaded::out_of_range(partition, offset, log_start..log_end));
                }
            }
            Ok((offset, None))
        })
    }

    /// Moves to the first record whose timestamp is at least `timestamp`, or to the log end offset if there is none.
    ///
    /// # Errors
    /// Fails if the search reaches an unreadable batch.
    pub fn seek_to_timestamp(&mut self, timestamp: Timestamp) -> Result<(), ReadError> {
        self.seek_with(|partition, layout| {
            search::first_record(partition, layout, Offset::ZERO, Some(timestamp), drop)
        })?;
        self.warn_if_offloaded(Offset::ZERO, Some(timestamp));
        Ok(())
    }

    /// Adds a warning if a search could have found an earlier record among the offloaded ones.
    fn warn_if_offloaded(&mut self, from: Offset, timestamp: Option<Timestamp>) {
        self.warnings.extend(offloaded::check(&self.partition, from..self.layout.start(), timestamp));
    }

    /// Returns the next batch or warning, or `None` at the current end of the log. Call it again later to follow a writer.
    ///
    /// An incomplete batch or preallocated space in the active segment counts as the end. A call at the end lists the directory
    /// only if it may have changed.
    ///
    /// # Errors
    /// Fails on an I/O error, if the directory was removed, or at damaged data. Use [`seek`](Self::seek) to continue after damage.
    pub fn next_event(&mut self) -> Result<Option<ReadEvent<'_>>, ReadError> {
        let header = retry(|| self.find_batch().inspect_err(|_| self.stale = true))?;
        self.take(header)
    }

    /// Returns the batch that directly follows the previous one in its file. Leaves everything else, including
    /// damage, to [`next_event`](Self::next_event).
    pub(crate) fn next_in_segment(&mut self) -> Result<Option<ReadEvent<'_>>> {
        let found = match &mut self.journalled {
            Some(loaded) => loaded.find(self.next),
            None => self.find_in_segment(),
        };
        match found.inspect_err(|_| self.stale = true) {
            Ok(header @ Some(_)) => self.take(header),
            _ => Ok(None),
        }
    }

    pub(crate) fn cache(&self) -> &ReadCache {
        &self.partition.cache
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.partition.dir
    }

    /// Returns the topic id in the folder that the reader has open, if there is one.
    #[doc(hidden)]
    pub fn topic_id(&self) -> Option<Uuid> {
        self.topic_id
    }

    /// Stops the reader from syncing, for a caller that returns no records or that calls [`sync`](Self::sync) for several
    /// batches. Not part of the stable API.
    #[doc(hidden)]
    pub fn defer_syncs(&mut self) {
        self.durable = None;
    }

    /// Makes the log durable up to the reader's position. Takes and returns the offset known to be durable. Not part
    /// of the stable API.
    #[doc(hidden)]
    pub fn sync(&self, durable: Option<Offset>) -> Result<Offset, ReadError> {
        self.sync_before(self.next, durable)
    }

    /// Returns the offset below which the checkpoint shows the log to be durable, or 0.
    pub(crate) fn recovery_point(&self) -> Offset {
        self.partition.checkpoint(RECOVERY_POINTS).ok().flatten().unwrap_or_default()
    }

    /// Works like [`sync`](Self::sync), up to the `end` of the last batch that was read.
    fn sync_before(&self, end: Offset, durable: Option<Offset>) -> Result<Offset> {
        let from = durable.unwrap_or_else(|| self.recovery_point());
        if end <= from {
            return Ok(from);
        }
        // Everything before a journalled record is durable or journalled.
        if let Some(journal) = self.partition.journal.as_ref().filter(|_| self.journalled.is_some()) {
            return Ok(journal.sync(&*self.partition.backend).map(|()| end)?);
        }
        let names = self.partition.backend.names();
        let mut reached = end;
        let mut new_file = durable.is_none();

        // Include earlier segments, because recovery drops everything after an incomplete one.
        let segments = &self.layout.segments;
        let segments = &segments[..segments.partition_point(|segment| segment.base < end)];
        let synced = *self.layout.synced.lock();
        let is_durable =
            |segment: &SegmentFile| segment.next_base.is_some_and(|next| next < from || next <= synced);
        for segment in &segments[segments.partition_point(is_durable)..] {
            match names.sync_file(&segment.path) {
                // Retention and compaction remove only committed segments.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => unless_read_only(result)?,
            }
        }

        if let Some(last) = segments.last() {
            new_file |= last.base >= from;
            reached = reached.max(last.next_base.unwrap_or(reached));
            *self.layout.synced.lock() = synced.max(last.next_base.unwrap_or(last.base));
        }
        if new_file && !self.partition.is_file {
            let synced = unless_read_only(names.sync_dir(self.dir()));
            synced.map_err(|error| self.partition.folder_error(error))?;
        }
        Ok(reached)
    }

    /// Makes sure that a power loss cannot remove the batch at the cursor, which ends at `end`.
    fn make_durable(&mut self, end: Offset) -> Result<()> {
        let Some(known) = self.durable.filter(|&known| self.has_new_bytes && known < end) else {
            return Ok(());
        };

        let checkpoint = self.partition.own_checkpoint();
        let known = checkpoint.map_or(known, |checkpoint| known.max(checkpoint.recovery_point));
        if end <= known {
            self.durable = Some(known);
            return Ok(());
        }

        // One sync covers all that the active segment holds before it starts.
        let is_last = self.layout.journalled.is_none() && self.cursor.as_ref().is_some_and(Cursor::is_active);
        let written = is_last.then(|| search::log_end(&self.partition, &self.layout).ok()).flatten();
        let synced = self.sync_before(end, Some(known))?;

        self.durable = written.max(Some(synced));
        self.has_new_bytes = false;
        Ok(())
    }

    /// Consumes the batch at the cursor, or the next warning if there is no `header`.
    fn take(&mut self, header: Option<BatchHeader>) -> Result<Option<ReadEvent<'_>>> {
        let Some(header) = header else { return Ok(self.warnings.pop_front().map(ReadEvent::Warning)) };
        self.make_durable(header.next_offset())?;
        let from = std::mem::replace(&mut self.next, header.next_offset());
        self.gap_start = None;

        if let Some(loaded) = &mut self.journalled {
            return Ok(loaded.take().map(|(batch, path, position)| batch_event(batch, from, path, position)));
        }

        let cursor = self.cursor.as_mut().expect("the header is from the journal or the cursor");
        self.last_in_segment = Some(header.last_offset());
        self.has_read = true;
        self.history.push(header, cursor);
        let position = cursor.scanner.position;
        cursor.advance(&header);
        let path = &cursor.segment.path;
        // The verified bytes are still buffered, so this does not read the file again.
        let batch = Batch::parse(cursor.scanner.file.bytes(position, header.size())?).map_err(|source| {
            ReadError::InvalidBatch { path: path.clone(), position, offset: from, source }
        })?;
        Ok(Some(ReadEvent::Batch { batch: batch.skip_checksum().into(), from, path, position }))
    }

    /// Checks whether the incomplete batch at which [`next_event`](Self::next_event) returned `None`, if any, is damaged.
    ///
    /// A corrupt size field looks like an append in progress. Distinguishing them can require reading the rest of the segment.
    /// A zeroed header looks like preallocated space, so that space is searched too, once for each segment.
    ///
    /// # Errors
    /// Fails with [`ReadError::InvalidSegment`] if a valid batch follows, or if the file ends inside its first batch.
    /// Fails with [`Error::Lost`](crate::Error::Lost) if the manifest or a checkpoint shows that the end of the log is lost.
    pub fn check_tail(&self) -> Result<(), ReadError> {
        self.check_tail_with(true)?;
        self.check_end()
    }

    /// Fails if the reader has reached the end, and later offsets were durable. Not part of the stable API.
    #[doc(hidden)]
    pub fn check_end(&self) -> Result<(), ReadError> {
        let Some(ReadWarning::MissingTail(offsets)) = &self.end_warning else { return Ok(()) };
        if let Some(loss) = self.partition.losses.iter().find(|loss| loss.overlaps(&(self.next..offsets.end)))
        {
            return Err(ReadError::Log(loss.clone().into()));
        }

        // The writer may have truncated the log since the reader was opened, and a producer snapshot proves no sync.
        let checkpointed = self.partition.checkpointed_end(&self.layout).map_err(ReadError::Log)?;
        match checkpointed.map(|end| end.min(offsets.end)).filter(|&end| end > self.next) {
            Some(end) if self.log_end_offset()? < end => {
                let cause =
                    format!("the log ends at offset {}, but was durable up to {end}; {REMEDY}", self.next);
                Err(ReadError::Log(Error::Lost { path: self.partition.dir.clone(), cause }))
            }
            _ => Ok(()),
        }
    }

    /// Checks the tail. Only a `strict` check rejects a zeroed header or a file that ends inside its first batch.
    pub(crate) fn check_tail_with(&self, strict: bool) -> Result<()> {
        let Some(current) = self.cursor.as_ref().filter(|cursor| cursor.is_active()) else { return Ok(()) };
        let mut searched = self.searched_zeros.lock();
        let base = Some(current.segment.base);
        let checked = retry(|| {
            let mut cursor = self.history.open(&self.partition, &current.segment, self.next)?;
            cursor.skip_to(self.next)?;
            let search_zeros =
                strict && *searched != base && matches!(cursor.scanner.peek(), Ok(Step::Zeros { .. }));
            self.layout.unless_unfinished(&self.partition, cursor.check_active_end(strict, search_zeros))?;
            if search_zeros {
                *searched = base;
            }
            Ok(())
        });
        match checked {
            // A writer has removed or replaced the tail since it was read.
            Err(ReadError::Changed { .. }) => Ok(()),
            other => other,
        }
    }

    fn seek_with(
        &mut self,
        mut find: impl FnMut(&Partition, &Layout) -> Result<(Offset, Option<ReadWarning>)>,
    ) -> Result<()> {
        retry(|| {
            let (topic_id, layout) = if std::mem::take(&mut self.is_fresh) {
                (self.topic_id, self.layout.clone())
            } else {
                (self.partition.topic_id(), self.partition.next_layout(&self.layout)?)
            };

            let (offset, warning) = find(&self.partition, &layout)?;
            self.history = History::before(&self.partition, &layout, offset)?;
            self.warnings = layout.start_warning.clone().into_iter().chain(warning).collect();
            self.topic_id = topic_id;
            self.has_read = false;
            self.layout = layout;
            self.next = offset;
            self.last_in_segment = None;
            (self.cursor, self.journalled) = (None, None);
            self.gap_start = None;
            self.end_warning = None;
            Ok(())
        })
    }

    /// Moves the cursor to the next batch and verifies it. Returns `None` at the end of the log or if a warning is pending.
    fn find_batch(&mut self) -> Result<Option<BatchHeader>> {
        self.is_fresh = false;
        let mut refreshed = false;
        while self.warnings.is_empty() {
            if self.stale {
                self.refresh()?;
                refreshed = true;
            } else if let Some(loaded) = &mut self.journalled {
                if let header @ Some(_) = loaded.find(self.next)? {
                    return Ok(header);
                }
                self.stale = true;
            } else if let Some(header) = {
                let found = self.find_in_segment();
                self.layout.unless_unfinished(&self.partition, found)?
            } {
                return Ok(Some(header));
            } else if !self.leave_sealed_segment()? {
                if refreshed && self.enter_journal()? {
                    continue;
                }
                self.stale = true;
                if refreshed {
                    if self.next < self.layout.hidden.end {
                        let Partition { backend, dir, .. } = &self.partition;
                        journal::check_needed_frame(&**backend, dir, self.layout.hidden, self.next)?;
                    }
                    let warning = gaps::at_end(&self.layout, self.next, self.expected_end);
                    if warning != self.end_warning {
                        self.warnings.extend(warning.clone());
                        self.end_warning = warning;
                    }
                    break;
                }
            }
        }
        Ok(None)
    }

    /// Moves to the journal if it has the next record.
    fn enter_journal(&mut self) -> Result<bool> {
        // The topic may have been created again since its id was checked.
        let key = self.layout.journalled.as_ref().and_then(|journalled| journalled.key);
        if differs(self.topic_id, key.map(|(id, _)| id)) {
            return Err(ReadError::Changed { path: self.partition.dir.clone() });
        }
        let mut loaded = self.partition.load_journalled(&self.layout, self.next)?;
        self.journalled = loaded.find(self.next)?.map(|_| loaded);
        self.has_new_bytes = true;
        Ok(self.journalled.is_some())
    }

    fn find_in_segment(&mut self) -> Result<Option<BatchHeader>> {
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            closed @ None => {
                let unfinished = self.last_in_segment.and_then(|last| self.layout.segment_of(last));
                let Some(segment) = unfinished.or_else(|| self.layout.segment_of(self.next)) else {
                    return Ok(None);
                };
                let mut cursor = self.history.open(&self.partition, segment, self.next)?;
                match self.has_read {
                    true => cursor.scanner.headers_only(false),
                    false => cursor.scanner.file.grow_read_ahead(),
                }
                cursor.pass_deleted_damage(self.layout.start())?;
                closed.insert(cursor)
            }
        };
        while let Some(header) = cursor.header()? {
            if header.next_offset() <= self.next {
                cursor.advance(&header);
                continue;
            }
            if !cursor.verify(&header)? {
                break;
            }
            // Newly read bytes continue the earlier ones only if the log was not truncated or recreated in between.
            let is_refilled = cursor.scanner.file.take_refilled();
            self.has_new_bytes |= is_refilled;
            if is_refilled
                && (self.history.has_moved(&self.partition)?
                    || differs(self.topic_id, self.partition.topic_id()))
            {
                return Err(cursor.changed());
            }
            return Ok(Some(header));
        }
        Ok(None)
    }

    /// Moves from the end of a sealed segment to the next segment. Returns `false` in the active segment.
    fn leave_sealed_segment(&mut self) -> Result<bool> {
        let Some(cursor) = &mut self.cursor else { return Ok(false) };
        let Some(next_base) = cursor.segment.next_base else { return Ok(false) };
        cursor.check_sealed_end()?;
        self.last_in_segment = None;
        if self.next < next_base {
            let gap = self.next..next_base;
            self.warnings.extend(gaps::check(&self.partition, &self.layout, Some(&cursor.segment), gap));
            self.gap_start.get_or_insert(self.next);
            self.next = next_base;
        }
        self.cursor = None;
        Ok(true)
    }

    /// Takes a new snapshot and adjusts the position for recreation, truncation and retention.
    fn refresh(&mut self) -> Result<()> {
        (self.cursor, self.journalled) = (None, None);
        let topic_id = self.partition.topic_id();
        let layout = self.partition.next_layout(&self.layout)?;
        let start = layout.start();
        if differs(self.topic_id, topic_id) {
            self.history = History::default();
            self.restart(start, ReadWarning::Recreated);
        } else if let Some(resume_at) = self.history.rewind(&self.partition, &layout)? {
            self.restart(resume_at, ReadWarning::Truncated { resume_at });
        } else if start < self.next && self.next == self.layout.start() {
            // The log restarted at a lower offset, and the reader has no surviving batch to compare.
            self.history = History::default();
            self.restart(start, ReadWarning::Truncated { resume_at: start });
        } else if layout.segment_of(self.next).is_some_and(|segment| segment.base < self.next) {
            // If the segment after a gap is gone, the writer may reuse the offsets in the gap.
            self.next = self.gap_start.take().unwrap_or(self.next);
        }
        if self.next < start {
            self.warnings.extend(offloaded::overtaken(&self.partition, self.next..start));
            self.next = start;
            self.last_in_segment = None;
            self.gap_start = None;
        }
        if layout.start_warning != self.layout.start_warning {
            self.warnings.extend(layout.start_warning.clone());
        }
        self.topic_id = topic_id.or(self.topic_id);
        self.layout = layout;
        self.stale = false;
        Ok(())
    }

    fn restart(&mut self, offset: Offset, warning: ReadWarning) {
        self.next = offset;
        self.last_in_segment = None;
        self.gap_start = None;
        self.expected_end = None;
        self.durable = self.durable.min(Some(offset));
        *self.searched_zeros.lock() = None;
        self.warnings.push_back(warning);
    }
}

/// Ignores the failure of a sync on a medium that cannot be synced, and so has no writer.
fn unless_read_only(synced: Result<(), IoError>) -> Result<(), IoError> {
    match synced {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem) => {
            Ok(())
        }
        synced => synced,
    }
}

/// Returns whether both topic ids are known and differ.
fn differs(old: Option<Uuid>, new: Option<Uuid>) -> bool {
    old.zip(new).is_some_and(|(old, new)| old != new)
}

/// Repeats `attempt` a bounded number of times while it fails in a way that a concurrent writer can cause.
fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let (mut changes, mut damages) = (0, 0);
    loop {
        match attempt() {
            Err(ReadError::Changed { .. }) if changes < CHANGE_RETRIES => changes += 1,
            Err(ReadError::InvalidBatch { .. } | ReadError::InvalidSegment { .. })
                if damages < DAMAGE_RETRIES =>
            {
                damages += 1;
            }
            result => return result,
        }
    }
}
