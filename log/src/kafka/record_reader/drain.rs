//! Reading the remaining committed records of a log that has been closed.
//!
//! The log has released its folder, so the records come from a reader that is safe next to another writer.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_io_backends::{IoError, Verdict};

use super::{LogSource, RecordBuffer, has_transaction};
use crate::error::{Error, Result};
use crate::inspect::read_only::{LogReader, ReadError, ReadEvent};
use crate::inspect::record_reader::files::FileSource;
use crate::kafka::partition::close::LastFile;
use crate::kafka::partition::producer_tracking::marker_of;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::{Inner, Log};

/// A source of the batches that a closed log had committed.
pub(super) struct Drain {
    files: FileSource,
    /// The offset after the last record.
    pub(super) end: Offset,
    /// The aborted transactions from the first transactional batch on.
    aborted: Option<Vec<AbortedTransaction>>,
}

impl Drain {
    /// Starts at `offset`. Fails with [`Error::Closed`] unless the close has succeeded, and with [`Error::Io`] if the folder is no
    /// longer the log's.
    pub(super) fn start(source: &LogSource, last_file: &LastFile, offset: Offset) -> Result<Box<Drain>> {
        let log = &*source.log;
        let closed = || Error::Closed { dir: log.dir.clone() };

        let marks = log.marks();
        if offset < marks.readable_start() {
            return Err(Error::Overtaken {
                dir: log.dir.clone(),
                offset,
                resume_from: marks.readable_start(),
            });
        }
        // The next writer can replace the records above the high watermark.
        let end = marks.readable_end(source.seen.isolation).min(marks.high_watermark.offset);

        let (path, bytes) = last_file.lock().clone().ok_or_else(closed)?;
        let reader = open_at(log, offset);
        match log.first_bytes(&path) {
            Ok(found) if found == bytes => {}
            Err(error) if !is_replaced(&error) => return Err(error.into()),
            _ if offset >= end => return Err(closed()),
            _ => {
                let cause = "the log was closed, and this file has been removed or replaced since";
                return Err(IoError::new("read", path, io::Error::new(ErrorKind::NotFound, cause)).into());
            }
        }

        let files = FileSource::of_closed(reader?, Arc::clone(&log.reader_backend), end);
        Ok(Box::new(Drain { files, end, aborted: None }))
    }

    /// Refills an exhausted buffer. Returns `false` at the end.
    pub(super) fn fill(&mut self, source: &mut LogSource, buffer: &mut RecordBuffer) -> Result<bool> {
        let log = &*source.log;
        let offset = buffer.position();

        if offset >= self.end || !self.files.fill(buffer).map_err(|error| into_error(log, error))? {
            if source.readable_end() > self.end {
                return Err(Error::Closed { dir: log.dir.clone() });
            }
            source.seen.offset = self.end;
            return Ok(false);
        }

        if source.seen.isolation == Isolation::Committed && has_transaction(buffer.batches()) {
            let aborted = match &self.aborted {
                Some(aborted) => aborted,
                None => self
                    .aborted
                    .insert(find_aborted(log, offset).inspect_err(|_| self.files.undo_fill(buffer))?),
            };
            buffer.skip_aborted(aborted);
        }
        Ok(true)
    }
}

/// Returns whether the file is gone, or another folder has taken the path of the log's.
fn is_replaced(error: &IoError) -> bool {
    error.verdict() == Verdict::Absent || error.kind() == ErrorKind::StaleNetworkFileHandle
}

fn open_at(log: &Inner, offset: Offset) -> Result<LogReader> {
    let opened = Log::open_read_only(&log.dir, Arc::clone(&log.reader_backend));
    let mut reader = opened.map_err(|error| into_error(log, error))?;

    reader.defer_syncs();
    reader.seek(offset).map_err(|error| match error {
        ReadError::Log(Error::OffsetOutOfRange { log_start, .. }) if log_start > offset => {
            Error::Overtaken { dir: log.dir.clone(), offset, resume_from: log_start }
        }
        error => into_error(log, error),
    })?;
    Ok(reader)
}

/// Finds the aborted transactions that have batches from `offset` on.
///
/// It reads their markers, because only an open log can check and rebuild its transaction indexes.
fn find_aborted(log: &Inner, offset: Offset) -> Result<Vec<AbortedTransaction>> {
    let mut reader = open_at(log, offset)?;
    let mut starts = BTreeMap::new();
    let mut aborted = Vec::new();

    while reader.position() < log.log_end() {
        let Some(event) = reader.next_event().map_err(|error| into_error(log, error))? else { break };
        let ReadEvent::Batch { batch, path, .. } = event else { continue };
        let Some(producer_id) = batch.producer_id().filter(|_| batch.is_transactional()) else { continue };

        let last_offset = batch.last_offset();
        let first_offset = *starts.entry(producer_id).or_insert(last_offset);
        let marker = marker_of(&batch).map_err(|error| IoError::new("read", path, invalid(error)))?;
        let Some(end) = marker else { continue };

        starts.remove(&producer_id);
        if !end.marker.committed {
            aborted.push(AbortedTransaction {
                producer_id,
                first_offset,
                last_offset,
                last_stable_offset: first_offset,
            });
        }
    }

    // A transaction below the last stable offset has a marker, unless that was lost since the close.
    if starts.values().any(|&start| start < log.marks().last_stable().offset) {
        return Err(IoError::new("read", &log.dir, invalid("the marker of a transaction is missing")).into());
    }
    Ok(aborted)
}

fn into_error(log: &Inner, error: ReadError) -> Error {
    match error {
        ReadError::Log(error) => error,
        other => IoError::new("read", &log.dir, invalid(other)).into(),
    }
}

fn invalid(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, cause)
}
