//! Sequential access to the batches of a partition or of a single segment file.

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};

use kseg_format::{Batch, BatchHeader, Offset, Record, Timestamp};
use kseg_log::{LogReader, ReadEvent, ReadWarning};

use crate::error::{Error, Result};
use crate::read::{ScanError, Scanner, Step, check_sealed_file, open_file, open_log};
use crate::source::Located;

pub(super) enum Event<'a> {
    Batch(Located<'a>),
    Warning(ReadWarning),
    /// An event that does not affect `cat`.
    Other,
}

pub(super) enum Source {
    Log(Box<LogReader>),
    File(Box<SegmentFile>),
}

impl Source {
    pub(super) fn open(path: &Path) -> Result<Source> {
        // Include renamed segments, such as `.log.deleted`.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_file() && name.split('.').skip(1).any(|suffix| suffix == "log") {
            return Ok(Source::File(Box::new(SegmentFile::open(path)?)));
        }
        Ok(Source::Log(Box::new(open_log(path)?)))
    }

    pub(super) fn position(&self) -> Offset {
        match self {
            Source::Log(log) => log.position(),
            Source::File(file) => file.next,
        }
    }

    /// Returns the current start and end offsets.
    pub(super) fn range(&self) -> Result<Range<Offset>> {
        match self {
            Source::Log(log) => Ok(log.log_start_offset()?..log.log_end_offset()?),
            Source::File(file) => {
                let mut file = SegmentFile::open(&file.path)?;
                let start = file.next;
                while file.read()?.is_some() {}
                Ok(start..file.next)
            }
        }
    }

    pub(super) fn seek(&mut self, offset: Offset) -> Result<()> {
        match self {
            Source::Log(log) => log.seek(offset)?,
            Source::File(file) => {
                file.scanner.seek(0);
                (file.floor, file.next) = (Offset::ZERO, offset);
            }
        }
        Ok(())
    }

    /// Moves a new source to the first record at or after `time`, or to the end.
    pub(super) fn seek_to_timestamp(&mut self, time: Timestamp) -> Result<()> {
        let file = match self {
            Source::Log(log) => return Ok(log.seek_to_timestamp(time)?),
            Source::File(file) => file,
        };
        let reached = |record: &Record<'_>| match record.timestamp() {
            Some(found) if found >= time => Ok(ControlFlow::Break(record.offset())),
            _ => Ok(ControlFlow::Continue(())),
        };
        while let Some(found) = file.read()? {
            if found.batch.max_timestamp() >= Some(time)
                && let Some(offset) = found.each(&mut Vec::new(), reached)?
            {
                return self.seek(offset);
            }
        }
        Ok(())
    }

    /// Returns the next event, or `None` at the current end.
    pub(super) fn read(&mut self) -> Result<Option<Event<'_>>> {
        Ok(match self {
            Source::File(file) => file.read()?.map(Event::Batch),
            Source::Log(log) => log.next_event()?.map(|event| match event {
                ReadEvent::Batch { batch, from, path, position, .. } => {
                    Event::Batch(Located { batch, from, path, position })
                }
                ReadEvent::Warning(warning) => Event::Warning(warning),
                _ => Event::Other,
            }),
        })
    }

    /// Fails if the apparent end is damage rather than an append in progress.
    pub(super) fn check_tail(&mut self) -> Result<()> {
        match self {
            Source::Log(log) => Ok(log.check_tail()?),
            Source::File(file) => file.check_tail(),
        }
    }
}

/// A segment file that is read without its partition, as if it were the active segment.
pub(super) struct SegmentFile {
    path: PathBuf,
    scanner: Scanner,
    /// The offset after the previous batch.
    floor: Offset,
    next: Offset,
}

impl SegmentFile {
    fn open(path: &Path) -> Result<Self> {
        let scanner = Scanner::new(open_file(path)?);
        let mut file = Self { path: path.to_owned(), scanner, floor: Offset::ZERO, next: Offset::ZERO };
        file.next = file.header()?.and_then(|header| header.base_offset()).unwrap_or_default();
        Ok(file)
    }

    /// Returns the header of the current batch, which is verified unless it precedes the seek target.
    fn header(&mut self) -> Result<Option<BatchHeader>> {
        let checked = self.scanner.peek().and_then(|step| match step {
            Step::Batch(header) if header.last_offset() < self.next => Ok(Some(header)),
            Step::Batch(header) => self.scanner.batch(&header).map(|_| Some(header)),
            _ => Ok(None),
        });
        match checked {
            Ok(header) => Ok(header),
            Err(ScanError::Io(error)) => Err(error.into()),
            Err(ScanError::Decode(_)) if self.scanner.unwritten_from()?.is_some() => Ok(None),
            Err(ScanError::Decode(error)) => {
                Err(Error::batch(&self.path, self.scanner.position(), Some(self.floor.get()), &error))
            }
        }
    }

    fn read(&mut self) -> Result<Option<Located<'_>>> {
        while let Some(header) = self.header()? {
            let (position, last) = (self.scanner.position(), header.last_offset());
            let first = header.base_offset().unwrap_or(last);
            if first < self.floor || last < first || header.next_offset() <= last {
                return Err(
                    self.invalid(&format!("offsets of {} and up", self.floor), format!("{first} to {last}"))
                );
            }
            self.floor = header.next_offset();
            self.scanner.advance(&header);
            if last >= self.next {
                let from = std::mem::replace(&mut self.next, self.floor);
                let batch = Batch::parse(self.scanner.bytes_at(position, header.size())?)
                    .map_err(|error| Error::batch(&self.path, position, Some(from.get()), &error))?;
                return Ok(Some(Located { batch, from, path: &self.path, position }));
            }
        }
        Ok(None)
    }

    fn check_tail(&mut self) -> Result<()> {
        let found = match (self.scanner.peek(), self.scanner.position()) {
            (Ok(Step::End), _) => None,
            (Ok(Step::Torn { have, .. }), 0) => Some(format!("{have} bytes to the end of the file")),
            _ => self.scanner.batch_after_tail()?.map(|next| format!("damaged data up to position {next}")),
        };
        found.map_or_else(|| check_sealed_file(&self.path), |found| Err(self.invalid("a whole batch", found)))
    }

    fn invalid(&self, expected: &str, found: String) -> Error {
        Error::at(&self.path, Some(self.scanner.position()), Some(self.floor.get()), expected, found)
    }
}
