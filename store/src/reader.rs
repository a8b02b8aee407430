//! Reading the existing records of a partition.

pub(crate) mod cursor;
mod record;

use std::time::{SystemTime, UNIX_EPOCH};

use kseg_log::{Isolation, Offset, RecordReader, Timestamp};

use self::cursor::Cursor;
pub use self::record::{RecordRef, StoredRecord};
use crate::error::{Error, Result};
use crate::partition::Partition;

impl Partition {
    /// Returns the records from `offset` to the current end of the partition.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is before the start or after the end of the partition.
    /// [`Error::Closed`] if the store is closed or the topic was deleted.
    pub fn read_from(&self, offset: u64) -> Result<Reader> {
        self.reader(self.records(offset)?)
    }

    /// Returns all records that the partition currently holds.
    ///
    /// # Errors
    /// [`Error::Closed`] if the store is closed or the topic was deleted.
    pub fn read_all(&self) -> Result<Reader> {
        loop {
            match self.read_from(self.start_offset()) {
                // Retention has just moved the start offset.
                Err(Error::OffsetOutOfRange { .. }) => {}
                reader => return reader,
            }
        }
    }

    /// Returns the first record whose timestamp is at least `time`, and all records after it. `time` is
    /// rounded down to a millisecond, like record timestamps.
    ///
    /// # Errors
    /// Fails if the store is closed or the search cannot read a file.
    pub fn read_since(&self, time: SystemTime) -> Result<Reader> {
        self.reader(self.log().records_since(to_timestamp(time), Isolation::Committed)?)
    }

    /// Returns the record at `offset`, or `None` if it was removed or has not been acknowledged yet. Reads
    /// only the batch that holds the record.
    ///
    /// # Errors
    /// Fails if the store is closed, or if the batch is corrupt or cannot be read.
    pub fn get(&self, offset: u64) -> Result<Option<StoredRecord>> {
        record_at(offset, || {
            let mut records = self.records(offset)?;
            Ok(records.next_ref().map_err(cursor::log_error)?.map(|record| RecordRef(record).into()))
        })
    }

    pub(crate) fn records(&self, offset: u64) -> Result<RecordReader> {
        at_offset(offset, |offset| Ok(self.log().records(offset, Isolation::Committed)?))
    }

    fn reader(&self, records: RecordReader) -> Result<Reader> {
        let cursor = Cursor { end: Some(self.log().last_stable_offset()), ..Cursor::open(records)? };
        Ok(Reader::new(cursor, Some(self.clone())))
    }
}

/// An iterator over the records that a partition held when the reader was created.
///
/// The reader verifies checksums, and holds about 256 KiB plus one batch in memory. It keeps the store open
/// if all other handles are dropped, and finishes from the files after [`Store::close`](crate::Store::close).
/// Reads block on disk I/O; async code should use [`Partition::stream_from`].
///
/// If retention deletes records before the reader reaches them, it returns [`Error::OffsetOutOfRange`] with
/// the offset to resume from. The iterator ends after any error.
///
/// Compaction may remove an unread record whose key was written again after the reader was created. To see
/// the new value, continue from [`next_offset`](Self::next_offset).
#[derive(Debug)]
pub struct Reader {
    cursor: Cursor,
    failed: bool,
    _partition: Option<Partition>,
}

impl Reader {
    pub(crate) fn new(cursor: Cursor, partition: Option<Partition>) -> Self {
        Reader { cursor, failed: false, _partition: partition }
    }

    /// Returns the next record without copying it, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the record was deleted, is corrupt or cannot be read. An error skips nothing, so the call can
    /// be retried.
    #[inline(always)]
    pub fn next_ref(&mut self) -> Result<Option<RecordRef<'_>>> {
        if !self.cursor.buffer.has_record() && !self.cursor.advance()? {
            return Ok(None);
        }
        self.cursor.take()
    }

    /// Returns the offset from which reading continues.
    pub fn next_offset(&self) -> u64 {
        self.cursor.position()
    }
}

impl Iterator for Reader {
    type Item = Result<StoredRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next = self.next_ref().transpose()?.map(StoredRecord::from);
        self.failed = next.is_err();
        Some(next)
    }
}

/// Calls `seek` with `offset` clamped to Kafka's range, and reports the original offset if it is out of range.
pub(crate) fn at_offset<T>(offset: u64, seek: impl FnOnce(Offset) -> Result<T>) -> Result<T> {
    seek(Offset::new(offset.try_into().unwrap_or(i64::MAX))).map_err(|error| match error {
        Error::OffsetOutOfRange { path, resume_from, .. } => {
            Error::OffsetOutOfRange { path, offset, resume_from }
        }
        other => other,
    })
}

/// Returns the record that `read` finds if it is at exactly `offset`.
pub(crate) fn record_at(
    offset: u64,
    read: impl FnOnce() -> Result<Option<StoredRecord>>,
) -> Result<Option<StoredRecord>> {
    match read() {
        Err(Error::OffsetOutOfRange { .. }) => Ok(None),
        record => Ok(record?.filter(|record| record.offset() == offset)),
    }
}

pub(crate) fn to_timestamp(time: SystemTime) -> Timestamp {
    Timestamp::new(
        time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(i64::MAX),
    )
}
