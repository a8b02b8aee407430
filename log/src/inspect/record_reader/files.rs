//! Reading durable records from the files of a log that is closed, or open in another process.
//!
//! A reader starts with one batch, and its reads grow to 256 KiB. Records that it must sync are read 256 KiB at a time from the start.

use std::sync::Arc;

use kseg_format::{Offset, Uuid};
use kseg_io_backends::{Backend, OpenHow};
use tracing::warn;

use crate::error::Error;
use crate::files::partition_metadata::read_topic_id;
use crate::inspect::read_only::reader::segments;
use crate::inspect::read_only::runs::{BatchRuns, Run};
use crate::inspect::read_only::{LogReader, ReadError, ReadEvent, ReadWarning};
use crate::kafka::partition::Log;
use crate::kafka::record_reader::{LogSource, RecordBuffer};

/// A source of batches from a [`LogReader`]. It syncs the batches that it reads, so a power loss cannot remove them.
#[derive(Debug)]
pub struct FileSource {
    /// The underlying reader. Only the source may move it.
    pub reader: LogReader,
    pub(super) backend: Arc<dyn Backend>,
    /// The offset below which the log is known to be durable.
    durable: Option<Offset>,
    /// Whether `reader` is ahead of the buffer, because the last fill failed.
    rewind: bool,
    /// The last position at which the end of the log was checked for damage.
    checked: Option<Offset>,
    /// The loss that stopped the source.
    loss: Option<ReadWarning>,
    /// Whether the caller filters the records of aborted transactions.
    allows_transactions: bool,
}

impl LogSource {
    /// Reads the topic id of the open log.
    pub fn topic_id(&self) -> Result<Option<Uuid>, Error> {
        let id = read_topic_id(&*self.log.backend, &self.log.dir)?;
        // After a close, the directory may belong to another topic.
        self.log.check_open()?;
        Ok(id)
    }

    /// Continues at `offset` in the files of the closed log, and also returns its readable end. Returns `None` if they are
    /// gone or no longer belong to the topic `topic_id`.
    pub fn reopen(&self, offset: Offset, topic_id: Uuid) -> Option<(FileSource, Offset)> {
        let mut reader = Log::open_read_only(&self.log.dir, self.log.reader_backend.clone()).ok()?;
        reader.seek(offset).ok()?;
        if reader.topic_id() != Some(topic_id) {
            return None;
        }

        let files = FileSource::new(reader, self.log.reader_backend.clone());
        Some((FileSource { durable: Some(self.log.marks().durable), ..files }, self.readable_end()))
    }
}

impl FileSource {
    /// Creates a source that starts at the reader's position.
    pub fn new(mut reader: LogReader, backend: Arc<dyn Backend>) -> Self {
        reader.defer_syncs();
        FileSource {
            reader,
            backend,
            durable: None,
            rewind: false,
            checked: None,
            loss: None,
            allows_transactions: false,
        }
    }

    /// Creates a source for a log that was closed with its records durable up to `end`. It returns transactional batches too.
    pub(crate) fn of_closed(reader: LogReader, backend: Arc<dyn Backend>, end: Offset) -> Self {
        FileSource { durable: Some(end), allows_transactions: true, ..FileSource::new(reader, backend) }
    }

    /// Empties `buffer`, so that the next fill reads the same batches again.
    pub(crate) fn undo_fill(&mut self, buffer: &mut RecordBuffer) {
        buffer.clear();
        self.rewind = true;
    }

    /// Refills an exhausted buffer. Returns `false` at the current end of the log.
    pub fn fill(&mut self, buffer: &mut RecordBuffer) -> Result<bool, ReadError> {
        buffer.clear();
        self.read(buffer).inspect_err(|_| buffer.clear())
    }

    /// Fails if damage or a lost file has shortened the log. Call it instead of a last [`fill`](Self::fill).
    pub fn check_end(&mut self, buffer: &RecordBuffer) -> Result<(), ReadError> {
        if self.reader.position() > buffer.position() {
            return Ok(());
        }
        match self.fill(&mut RecordBuffer::new(buffer.position())) {
            // The deleted records were not requested.
            Err(_) if matches!(self.loss, Some(ReadWarning::Deleted(_) | ReadWarning::Offloaded { .. })) => {
                Ok(())
            }
            filled => filled.map(drop),
        }
    }

    /// Returns the offset after the damaged or missing records at `offset`, if a new reader can start there.
    pub fn resume_offset(&self, offset: Offset) -> Option<Offset> {
        let end = match self.loss {
            Some(ReadWarning::MissingSegment { until, .. }) => until?,
            _ => self.end_of_damage(offset)?,
        };

        // Without an index entry, a damaged header hides the batches after it.
        let mut reader = Log::open_read_only(self.reader.dir(), self.backend.clone()).ok()?;
        reader.seek(end).ok()?;
        if reader.next_event().ok()?.is_none() {
            reader.check_tail().ok()?;
        }
        Some(end)
    }

    fn end_of_damage(&self, offset: Offset) -> Option<Offset> {
        let segment = segments(&self.reader).iter().rfind(|segment| segment.base <= offset)?;
        let file = self.backend.open(&segment.path, OpenHow::Read).ok()?;
        let wanted = offset..segment.next_base.unwrap_or(Offset::new(i64::MAX));

        let mut runs =
            BatchRuns::seek(&*self.backend, file, &(segment.base, segment.path.clone()), wanted).ok()?;
        match runs.next(&mut Vec::new()).ok()?? {
            Run::Damage(offsets, _) | Run::Hole(offsets) => Some(offsets.end),
            Run::Batches(_) => None,
        }
    }

    fn read(&mut self, buffer: &mut RecordBuffer) -> Result<bool, ReadError> {
        if self.rewind {
            self.reader.seek(buffer.position())?;
            self.rewind = false;
        }

        let durable = self.durable.unwrap_or_else(|| self.reader.recovery_point());
        let mut event = loop {
            self.check_loss(buffer.position()).map_err(ReadError::Log)?;
            match self.reader.next_event()? {
                None => return self.check_tail().map(|()| false),
                Some(ReadEvent::Warning(
                    warning @ (ReadWarning::UnexplainedGap(_) | ReadWarning::UnknownLogStart { .. }),
                )) => warn!(dir = %self.reader.dir().display(), "{warning}"),
                Some(ReadEvent::Warning(loss)) => self.loss = Some(loss),
                batch => break batch,
            }
        };
        self.rewind = true;
        buffer.allow_overlap();
        while let Some(ReadEvent::Batch { batch, path, position, .. }) = event {
            if batch.is_transactional() && !self.allows_transactions {
                let what = format!(
                    "{}: the batch at position {position} is transactional, and a read-only store cannot filter aborted records",
                    path.display()
                );
                return Err(ReadError::Log(Error::InvalidArgument { what }));
            }
            let has_room = buffer.push(&batch, path, position);
            // Batches that need a sync fill the buffer, so that they share it.
            let is_enough = buffer.has_enough() && batch.next_offset() <= durable;
            event = if has_room && !is_enough { self.reader.next_in_segment()? } else { None };
        }
        self.durable = Some(self.reader.sync(self.durable)?);
        self.rewind = false;
        Ok(true)
    }

    /// Distinguishes a corrupt batch size from an unfinished append, once per position.
    fn check_tail(&mut self) -> Result<(), ReadError> {
        let position = Some(self.reader.position());
        if self.checked != position {
            self.reader.check_tail_with(false)?;
            self.checked = position;
        }
        Ok(())
    }

    fn check_loss(&self, offset: Offset) -> Result<(), Error> {
        let Some(loss) = &self.loss else { return Ok(()) };
        let dir = self.reader.dir().to_owned();
        Err(match loss {
            ReadWarning::Deleted(_) | ReadWarning::Truncated { .. } | ReadWarning::Recreated => {
                Error::Overtaken { dir, offset, resume_from: self.reader.position() }
            }
            missing => {
                let cause = std::io::Error::new(std::io::ErrorKind::InvalidData, missing.to_string());
                kseg_io_backends::IoError::new("read", dir, cause).into()
            }
        })
    }
}
