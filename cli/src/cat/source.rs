//! Sequential access to the batches of a partition, a single segment file or an archived partition.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use kseg_format::{Offset, Timestamp};
use kseg_log::LogReader;
use kseg_log::read::{ReadEvent, ReadWarning};

use super::archived::Archived;
use crate::archive::as_url;
use crate::error::Result;
use crate::read::{check_sealed_file, open_durable, open_segment};
use crate::source::Located;

pub(crate) enum Event<'a> {
    Batch(Located<'a>),
    Warning(ReadWarning),
    /// An event that does not affect `cat`.
    Other,
}

/// The place that sources are opened from.
#[derive(Clone)]
pub(crate) struct Input {
    /// A local path, or the URL of an archived partition.
    pub(crate) path: PathBuf,
    archived: Option<Rc<Archived>>,
}

impl Input {
    /// Reads the manifest if `path` is a URL, so that all sources share it.
    pub(crate) fn new(path: &Path, follow: bool) -> Result<Input> {
        let archived = as_url(path).map(|url| Archived::open(url, follow)).transpose()?;
        Ok(Input { path: path.to_owned(), archived: archived.map(Rc::new) })
    }
}

pub(crate) enum BatchStream {
    /// A reader, and the segment file if it is read without its partition.
    Local(Box<LogReader>, Option<PathBuf>),
    Archived(Box<Archived>),
}

impl BatchStream {
    pub(crate) fn open(Input { path, archived }: &Input) -> Result<BatchStream> {
        if let Some(archived) = archived {
            return Ok(BatchStream::Archived(archived.fork().into()));
        }
        // Include renamed segments, such as `.log.deleted`.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if path.is_file() && name.split('.').skip(1).any(|suffix| suffix == "log") {
            return Ok(BatchStream::Local(open_segment(path)?.into(), Some(path.clone())));
        }
        Ok(BatchStream::Local(open_durable(path)?.into(), None))
    }

    pub(crate) fn position(&self) -> Offset {
        match self {
            BatchStream::Local(reader, _) => reader.position(),
            BatchStream::Archived(archived) => archived.cursor.position(),
        }
    }

    pub(crate) fn start(&self) -> Result<Offset> {
        match self {
            BatchStream::Local(reader, _) => Ok(reader.log_start_offset()?),
            BatchStream::Archived(archived) => Ok(archived.cursor.range().start),
        }
    }

    /// Returns the current start and end offsets.
    pub(crate) fn range(&self) -> Result<Range<Offset>> {
        match self {
            BatchStream::Local(reader, _) => Ok(self.start()?..reader.log_end_offset()?),
            BatchStream::Archived(archived) => Ok(archived.cursor.range()),
        }
    }

    pub(crate) fn seek(&mut self, offset: Offset) -> Result<()> {
        match self {
            BatchStream::Local(reader, _) => Ok(reader.seek(offset)?),
            BatchStream::Archived(archived) => Ok(archived.cursor.seek(offset)?),
        }
    }

    /// Moves to the first record at or after `time`, or to the end.
    pub(crate) fn seek_to_timestamp(&mut self, time: Timestamp) -> Result<()> {
        match self {
            BatchStream::Local(reader, _) => Ok(reader.seek_to_timestamp(time)?),
            BatchStream::Archived(archived) => Ok(archived.cursor.seek_to_timestamp(time)?),
        }
    }

    /// Returns the next event, or `None` at the current end.
    pub(crate) fn read(&mut self) -> Result<Option<Event<'_>>> {
        let reader = match self {
            BatchStream::Local(reader, _) => reader,
            BatchStream::Archived(archived) => return archived.read(),
        };
        Ok(reader.next_event()?.map(Event::from))
    }

    /// Fails if the apparent end is damage rather than an append in progress.
    pub(crate) fn check_tail(&self) -> Result<()> {
        let BatchStream::Local(reader, file) = self else { return Ok(()) };
        reader.check_tail()?;
        file.as_deref().map_or(Ok(()), check_sealed_file)
    }
}

impl<'a> From<ReadEvent<'a>> for Event<'a> {
    fn from(event: ReadEvent<'a>) -> Self {
        match event {
            ReadEvent::Batch { batch, from, path, position, .. } => {
                Event::Batch(Located { batch, from, path, position })
            }
            ReadEvent::Warning(warning) => Event::Warning(warning),
            _ => Event::Other,
        }
    }
}
