//! Reading a log record by record.

mod buffer;
mod drain;
mod point;
mod started;

use std::fmt;
use std::sync::Arc;

use kseg_format::{Batches, Offset, OwnedRecord, Record, Timestamp};
use kseg_io_backends::internal::as_deferred;
use kseg_segment::{FileKind, Suffix, file_name};

pub use self::buffer::RecordBuffer;
use self::drain::Drain;
pub use self::point::try_record_async;
pub use self::started::StartedFill;
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::partition::close::LastFile;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::waiters::{Condition, Readable};
use crate::kafka::partition::{Inner, Log};
use crate::sync::note_drops;

/// A reader of a log's records in offset order, created by [`Log::records`] or [`Log::records_since`].
///
/// The reader verifies checksums and skips control records. Under [`Isolation::Committed`] it also skips
/// aborted records. It holds a read buffer of 256 KiB or one batch, whichever is larger, and up to 16 MiB
/// of decompressed records, or one larger record. It notices retention and truncation when it refills that buffer.
///
/// [`next_ref`](Self::next_ref) borrows each record, and the [`Iterator`] copies it. Both return `None` at the
/// end of the readable range and continue when the log grows. The iterator ends after an error, until the
/// next [`seek`](Self::seek). If it cannot [copy](OwnedRecord::try_copy) a record, `next_ref` still returns that record.
///
/// After the log is closed, the reader still returns the committed records. [`readable`](Self::readable) then fails with
/// [`Error::Closed`]. If the log is dropped without being closed, its files and locks are held until its readers
/// are dropped.
pub struct RecordReader {
    source: LogSource,
    buffer: RecordBuffer,
    failed: bool,
    /// Makes a close prepare for the drain.
    last_file: Arc<LastFile>,
    /// The source after the log was closed.
    drain: Option<Box<Drain>>,
}

impl RecordReader {
    /// Implements [`Log::records_since`].
    pub(crate) fn since(log: &Log, timestamp: Timestamp, isolation: Isolation) -> Result<Self> {
        log.inner.check_open()?;
        let removals = || {
            let marks = log.inner.marks();
            (marks.readable_start(), marks.truncations)
        };
        loop {
            let before = removals();
            match log.records(log.inner.track_health(log.inner.first_offset_since(timestamp))?, isolation) {
                // Retention or truncation removed the record during the search.
                Err(Error::OffsetOutOfRange { .. }) if removals() != before => {}
                reader => return reader,
            }
        }
    }

    pub(crate) fn new(log: Arc<Inner>, offset: Offset, isolation: Isolation) -> Result<Self> {
        let last_file = Arc::clone(&log.last_file);
        log.check_health()?;
        log.check_open()?;
        Self::at(log, last_file, offset, isolation)
    }

    fn at(log: Arc<Inner>, last_file: Arc<LastFile>, offset: Offset, isolation: Isolation) -> Result<Self> {
        let marks = log.marks();
        let start = marks.readable_start();
        if offset < start || offset > marks.appended_end().max(start) {
            return Err(log.out_of_range(offset, start, marks.appended_end()));
        }
        let seen = Condition { offset, isolation, truncations: marks.truncations };
        let source = LogSource { log, seen, transactional: false };
        Ok(RecordReader { source, buffer: RecordBuffer::new(offset), failed: false, last_file, drain: None })
    }

    /// Returns the next record without copying it, or `None` at the end of the readable range.
    ///
    /// # Errors
    /// An error skips nothing, so the call can be retried.
    ///
    /// | Error | Cause |
    /// |---|---|
    /// | [`Error::Overtaken`] | Retention or truncation passed the reader. [`seek`](Self::seek) to the offset in the error. |
    /// | [`Error::Segment`], [`Error::Io`] | A batch is corrupt or cannot be read. |
    /// | [`Error::Closed`] | The log was closed and then deleted or replaced, its close has failed, or the remaining records are not committed. |
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::{Isolation, Offset};
    ///
    /// // The log holds "a", "b" and "c" at offsets 0 to 2.
    /// let mut reader = log.records(Offset::ZERO, Isolation::LogEnd)?;
    /// let mut values = Vec::new();
    /// while let Some(record) = reader.next_ref()? {
    ///     values.extend_from_slice(record.value().unwrap_or_default());
    /// }
    /// assert_eq!(values, b"abc");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline(always)]
    pub fn next_ref(&mut self) -> Result<Option<Record<'_>>> {
        if !self.buffer.has_record() && !self.advance().map_err(|error| *error)? {
            return Ok(None);
        }
        self.buffer.take().map_err(|error| *error)
    }

    #[inline(always)]
    fn next_owned(&mut self) -> Result<Option<OwnedRecord>> {
        if !self.buffer.has_record() && !self.advance().map_err(|error| *error)? {
            return Ok(None);
        }
        self.buffer.take_owned().map_err(|error| *error)
    }

    #[inline(never)]
    fn advance(&mut self) -> Result<bool, Box<Error>> {
        while !self.buffer.advance(self.drain.as_ref().map(|drain| drain.end))? {
            if !self.fill()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Refills the exhausted buffer. Returns `false` at the end of the readable range.
    fn fill(&mut self) -> Result<bool> {
        let drain = match &mut self.drain {
            Some(drain) => drain,
            None => match self.source.fill(&mut self.buffer) {
                Err(Error::Closed { .. }) => {
                    self.drain.insert(Drain::start(&self.source, &self.last_file, self.buffer.position())?)
                }
                filled => return filled,
            },
        };
        drain.fill(&mut self.source, &mut self.buffer)
    }

    /// Returns the offset from which reading continues.
    pub fn next_offset(&self) -> Offset {
        self.buffer.position()
    }

    /// Moves to `offset`. This also works after the log has been closed, for the records that it had committed.
    ///
    /// # Errors
    /// See [`Log::records`].
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::{Isolation, Offset};
    ///
    /// // The log holds "a", "b" and "c" at offsets 0 to 2.
    /// let mut reader = log.records(Offset::ZERO, Isolation::LogEnd)?;
    /// reader.seek(Offset::new(2))?;
    /// assert_eq!(reader.next_ref()?.and_then(|record| record.value()), Some(&b"c"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn seek(&mut self, offset: Offset) -> Result<()> {
        let log = Arc::clone(&self.source.log);
        log.check_health()?;
        if let Err(closed) = log.check_open() {
            // Wait for the close to finish. After a successful one, the files have the committed records.
            drop(log.writer.lock());
            if self.last_file.lock().is_none() && offset < log.marks().appended_end() {
                return Err(closed);
            }
        }

        *self = Self::at(log, Arc::clone(&self.last_file), offset, self.source.seen.isolation)?;
        Ok(())
    }

    /// Returns a handle that completes when the reader can make progress. The next read may still return
    /// `None`, for example if the log grew only by a transaction marker.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::{Isolation, Offset};
    ///
    /// let mut reader = log.records(Offset::ZERO, Isolation::HighWatermark)?;
    /// assert!(reader.next_ref()?.is_none()); // no record is committed yet
    ///
    /// let shared = log.clone();
    /// let committer = std::thread::spawn(move || shared.advance_high_watermark(shared.log_end_offset()));
    /// reader.readable().wait()?; // or `.await`
    /// assert!(reader.next_ref()?.is_some());
    /// # committer.join().unwrap();
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn readable(&self) -> Readable {
        self.source.readable(&self.buffer)
    }
}

/// Separates the I/O of `reader` from its decoding.
pub fn split_reader(reader: RecordReader) -> (LogSource, RecordBuffer) {
    (reader.source, reader.buffer)
}

impl Iterator for RecordReader {
    type Item = Result<OwnedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next = self.next_owned().transpose()?;
        self.failed = next.is_err();
        Some(next)
    }
}

impl fmt::Debug for RecordReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordReader")
            .field("dir", &self.source.log.dir)
            .field("next_offset", &self.next_offset())
            .finish_non_exhaustive()
    }
}

/// A source of batches from an open log.
pub struct LogSource {
    pub(crate) log: Arc<Inner>,
    /// The offset below which nothing remains to be read, and the truncations already checked.
    seen: Condition,
    /// Whether a transactional batch was found. Until then, reads skip the transaction indexes.
    transactional: bool,
}

note_drops!(LogSource);

impl LogSource {
    /// Returns the offset at which reads currently stop.
    pub(crate) fn readable_end(&self) -> Offset {
        self.log.marks().readable_end(self.seen.isolation)
    }

    /// Returns a handle that completes when there is more to read.
    pub fn readable(&self, buffer: &RecordBuffer) -> Readable {
        Readable::new(
            self.log.clone(),
            Condition { offset: self.seen.offset.max(buffer.position()), ..self.seen },
        )
    }

    /// Lets the store accept the timestamps of the current batch of `buffer` again, whatever the clock shows.
    #[inline]
    pub fn note_read(&self, buffer: &RecordBuffer) {
        self.log.note_read(buffer.newest);
    }

    /// Refills an exhausted buffer. Returns `false` at the end of the readable range.
    pub fn fill(&mut self, buffer: &mut RecordBuffer) -> Result<bool> {
        self.log.check_health()?;
        let is_scan = buffer.is_scanning();
        let mut read = || {
            self.log.rebuilding_lost_aborts(|| {
                Self::read(&self.log, &mut self.seen, &mut self.transactional, buffer)
            })
        };

        // The kernel's read-ahead for a backlog would fill the device's queue in front of the commits.
        let filled = if is_scan { as_deferred(read) } else { read() };
        if filled.is_err() {
            buffer.clear();
            if let Err(closed) = self.log.check_open() {
                // Wait for the close to finish, so that the caller finds complete files.
                drop(self.log.writer.lock());
                return Err(closed);
            }
        }
        self.log.track_health(filled)
    }

    fn read(
        log: &Inner,
        seen: &mut Condition,
        transactional: &mut bool,
        buffer: &mut RecordBuffer,
    ) -> Result<bool> {
        let offset = buffer.position();
        let overtaken = |resume_from| Error::Overtaken { dir: log.dir.clone(), offset, resume_from };
        let truncations = log.truncations.read();
        let marks = log.marks();
        if let Some(lowest) = truncations.lowest_since(seen.truncations) {
            if lowest < offset {
                return Err(overtaken(lowest.max(marks.readable_start())));
            }
            *seen = Condition { offset, truncations: marks.truncations, ..*seen };
        }
        if offset < marks.readable_start() {
            return Err(overtaken(marks.readable_start()));
        }
        let end = marks.readable_end(seen.isolation);
        if end <= offset.max(seen.offset) {
            return Ok(false);
        }
        // If the tail no longer has the offset, a segment has it.
        if marks.is_in_tail(offset) && buffer.load_tail(hooks::tail(log), offset) {
            return Ok(true);
        }
        loop {
            let isolation = match seen.isolation {
                Isolation::Committed if !*transactional && marks.first_unstable.is_none() => {
                    Isolation::HighWatermark
                }
                other => other,
            };
            let segments = log.segments();
            let fetch =
                log.read(offset, buffer.read_size(), isolation, true).map_err(|error| match error {
                    Error::OffsetOutOfRange { log_start, .. } => overtaken(log_start),
                    other => other,
                })?;
            let (Some(region), Some(place)) = (fetch.region, fetch.place) else {
                // Compaction may have removed the records before the tail.
                if marks.tail_end > offset && marks.high_watermark.offset > offset {
                    if buffer.load_tail(hooks::tail(log), marks.high_watermark.offset) {
                        return Ok(true);
                    }
                    continue;
                }
                seen.offset = end;
                return Ok(false);
            };
            let path = log.dir.join(file_name(place.segment, FileKind::Log, Suffix::None));
            // Compaction may have merged segments, so the list bounds the offsets only if it is still current.
            let next =
                segments.floor_index(place.segment).and_then(|index| segments.as_slice().get(index + 1));
            let next = next.filter(|_| Arc::ptr_eq(&segments, &log.segments()));
            let offsets = place.segment..next.map_or_else(|| log.log_end(), |next| next.base_offset());
            let bytes = buffer.load(path, &region, fetch.aborted.unwrap_or_default(), offsets)?;
            if isolation == seen.isolation || !has_transaction(bytes) {
                return Ok(true);
            }
            *transactional = true;
            buffer.clear();
        }
    }
}

impl fmt::Debug for LogSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogSource").field("dir", &self.log.dir).finish_non_exhaustive()
    }
}

fn has_transaction(mut bytes: &[u8]) -> bool {
    while let Some(batch) = kseg_format::Batch::parse_v2(bytes).filter(|batch| !batch.is_transactional()) {
        bytes = &bytes[batch.size()..];
    }
    Batches::new(bytes).map_while(Result::ok).any(|batch| batch.is_transactional())
}
