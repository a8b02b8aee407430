//! Sequential access to the batches of a partition or of a single segment file.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::{Offset, Timestamp};
use kseg_log::{LogReader, ReadEvent, ReadWarning};

use crate::error::Result;
use crate::read::{check_sealed_file, open_log, open_segment};
use crate::source::Located;

pub(super) enum Event<'a> {
    Batch(Located<'a>),
    Warning(ReadWarning),
    /// An event that does not affect `cat`.
    Other,
}

pub(super) struct Source {
    reader: LogReader,
    /// The segment file, if it is read without its partition.
    file: Option<PathBuf>,
}

impl Source {
    pub(super) fn open(path: &Path) -> Result<Source> {
        // Include renamed segments, such as `.log.deleted`.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_file() && name.split('.').skip(1).any(|suffix| suffix == "log") {
            return Ok(Source { reader: open_segment(path)?, file: Some(path.to_owned()) });
        }
        Ok(Source { reader: open_log(path)?, file: None })
    }

    pub(super) fn position(&self) -> Offset {
        self.reader.position()
    }

    pub(super) fn start(&self) -> Result<Offset> {
        Ok(self.reader.log_start_offset()?)
    }

    /// Returns the current start and end offsets.
    pub(super) fn range(&self) -> Result<Range<Offset>> {
        Ok(self.start()?..self.reader.log_end_offset()?)
    }

    pub(super) fn seek(&mut self, offset: Offset) -> Result<()> {
        Ok(self.reader.seek(offset)?)
    }

    /// Moves to the first record at or after `time`, or to the end.
    pub(super) fn seek_to_timestamp(&mut self, time: Timestamp) -> Result<()> {
        Ok(self.reader.seek_to_timestamp(time)?)
    }

    /// Returns the next event, or `None` at the current end.
    pub(super) fn read(&mut self) -> Result<Option<Event<'_>>> {
        Ok(self.reader.next_event()?.map(|event| match event {
            ReadEvent::Batch { batch, from, path, position, .. } => {
                Event::Batch(Located { batch, from, path, position })
            }
            ReadEvent::Warning(warning) => Event::Warning(warning),
            _ => Event::Other,
        }))
    }

    /// Fails if the apparent end is damage rather than an append in progress.
    pub(super) fn check_tail(&self) -> Result<()> {
        self.reader.check_tail()?;
        self.file.as_deref().map_or(Ok(()), check_sealed_file)
    }
}
