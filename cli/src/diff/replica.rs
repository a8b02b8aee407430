//! One side of a comparison, read record by record.

use std::fmt::Display;
use std::io;
use std::ops::Range;

use kseg_format::Offset;
use kseg_log::LogReader;
use kseg_log::read::{ReadError, ReadEvent, ReadWarning};

use super::pages::{self, Entry, Page, Pages};
use crate::error::{Error, Result};
use crate::source::{Located, SelectedLog};

pub(super) struct Replica<'a> {
    source: &'a SelectedLog,
    reader: LogReader,
    /// The log start and end offsets when the replica was opened.
    pub(super) range: Range<Offset>,
    /// The unread records of the current page.
    records: Page,
    /// The remaining pages of the current batch.
    pages: Option<Pages>,
    exhausted: bool,
    scratch: Vec<u8>,
}

impl<'a> Replica<'a> {
    pub(super) fn open(source: &'a SelectedLog) -> Result<Self> {
        let reader = source.open()?;
        let range = reader.position()..reader.log_end_offset()?;
        Ok(Replica {
            source,
            reader,
            range,
            records: Page::new(),
            pages: None,
            exhausted: false,
            scratch: Vec::new(),
        })
    }

    pub(super) fn seek(&mut self, offset: Offset) -> Result<()> {
        self.reader.seek(offset).map_err(|error| match error {
            ReadError::Log(kseg_log::Error::OffsetOutOfRange { .. }) => {
                self.changed(format!("offset {offset} was removed"))
            }
            other => other.into(),
        })
    }

    fn changed(&self, how: impl Display) -> Error {
        let cause = io::Error::other(format!("changed during the comparison ({how}); try again"));
        Error::io(self.source.path(), "read", cause)
    }

    /// Returns the offset of the next record.
    pub(super) fn peek(&mut self) -> Result<Option<Offset>> {
        while self.records.is_empty() && !self.exhausted {
            if let Some(pages) = self.pages.take() {
                self.pages = pages.next_into(&mut self.records)?;
                continue;
            }

            match self.reader.next_event()? {
                Some(ReadEvent::Batch { batch, from, path, position, .. }) => {
                    let found = Located { batch, from, path, position };
                    self.pages = pages::read(&found, &mut self.scratch, &mut self.records)?;
                }
                Some(ReadEvent::Warning(
                    change @ (ReadWarning::Deleted(_)
                    | ReadWarning::Truncated { .. }
                    | ReadWarning::Recreated),
                )) => return Err(self.changed(change)),
                // A lost end must not pass as lag.
                Some(ReadEvent::Warning(
                    loss @ (ReadWarning::MissingTail(_) | ReadWarning::MissingSegment { until: None, .. }),
                )) => return Err(Error::invalid(self.source.path(), loss.to_string())),
                // The comparison itself reports gaps.
                Some(_) => {}
                None => {
                    self.reader.check_tail()?;
                    self.exhausted = true;
                }
            }
        }
        Ok(self.records.front().map(|entry| entry.record.offset))
    }

    /// Removes the next record if it has this offset.
    pub(super) fn take(&mut self, offset: Offset) -> Option<Entry> {
        if self.records.front()?.record.offset == offset { self.records.pop_front() } else { None }
    }
}
