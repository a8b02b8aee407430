//! Reading the existing records of a partition.

mod backward;
pub(crate) mod cursor;
mod record;
mod topic;

use std::cell::Cell;
use std::future::poll_fn;
use std::time::SystemTime;

use kseg_log::Isolation;
use kseg_log::internal::store::try_record_async;

use self::cursor::Cursor;
pub use self::record::{RecordRef, StoredRecord};
use crate::convert::{to_offset, to_timestamp};
use crate::error::{Error, Result};
use crate::handles::partition::Partition;
use crate::sync::with_local;

thread_local! {
    /// The buffer for point reads, kept to avoid allocating and zeroing it for each read.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl Partition {
    /// Returns the records from `offset` to the current end of the partition.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is before the start or after the end of the partition.
    /// [`Error::Closed`] if the store is closed or the topic was deleted.
    pub fn read_from(&self, offset: u64) -> Result<Reader> {
        let cursor = Cursor::open(self, offset)?.until(Some(self.log()?.readable_end(Isolation::Committed)));
        Ok(Reader::new(cursor, Some(self.clone())))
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
        let time = to_timestamp(time);
        let queue = self.queue()?;
        loop {
            let (start, local_start) = (self.start_offset(), queue.log().log_start_offset());
            let search = || {
                let archived = queue.offload.as_ref().map_or(Ok(None), |offload| offload.find_time(time))?;
                let local =
                    || queue.log().records_since(time, Isolation::Committed).map(|found| found.next_offset());
                self.read_from(archived.map_or_else(local, Ok)?.get().cast_unsigned())
            };
            let found = match search() {
                Err(error) if error.kind() == crate::ErrorKind::Corrupt => self.scan_since(time),
                found => found,
            };
            match found {
                // Retention has removed the record, or moved it to the part that was searched first.
                Err(_) if self.start_offset() != start => {}
                Ok(_) if queue.offload.is_some() && queue.log().log_start_offset() != local_start => {}
                reader => return reader,
            }
        }
    }

    /// Works like [`read_since`](Self::read_since) without the time index, whose search stops at any damage.
    #[cold]
    fn scan_since(&self, time: kseg_format::Timestamp) -> Result<Reader> {
        let mut reader = self.read_all()?;
        while let Some(record) = reader.next_ref()? {
            if record.0.timestamp() >= Some(time) {
                return self.read_from(record.offset());
            }
        }
        Ok(reader)
    }

    /// Returns the record at `offset`, or `None` if it was removed or has not been acknowledged yet.
    ///
    /// This reads and verifies the record's whole batch, normally with one system call. Each calling thread
    /// keeps a read buffer of at most 256 KiB.
    ///
    /// # Errors
    /// Fails if the store is closed, or if the batch is corrupt or cannot be read.
    pub fn get(&self, offset: u64) -> Result<Option<StoredRecord>> {
        copy_at(offset, self.get_with(offset, |record| record.try_copy())?, || self.lookup_cursor(offset))
    }

    /// Works like [`get`](Self::get) without blocking the thread. Concurrent calls read from the disk concurrently.
    ///
    /// A cached record is returned at the first poll. Otherwise, the read goes through io_uring with that backend, and
    /// through a thread with others. The first read of a closed file always takes a thread. The future can be dropped at
    /// any time.
    ///
    /// # Errors
    /// The same as [`get`](Self::get).
    pub async fn get_async(&self, offset: u64) -> Result<Option<StoredRecord>> {
        let found =
            try_record_async(self.log()?, to_offset(offset), |record| RecordRef(record).try_copy()).await;
        if let Some(Ok(record)) = found {
            return Ok(Some(record));
        }

        match self.first_from(offset).await {
            Ok(record) => Ok(record.filter(|record| record.offset() == offset)),
            Err(Error::OffsetOutOfRange { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a cursor that ends with the partition, so that it also reports lost records that no other one follows.
    fn lookup_cursor(&self, offset: u64) -> Result<Cursor> {
        let cursor = Cursor::of(self, offset, None)?;
        Ok(cursor.until(Some(self.log()?.readable_end(Isolation::Committed))))
    }

    /// Returns the first record at or after `offset`, if there is one now.
    async fn first_from(&self, offset: u64) -> Result<Option<StoredRecord>> {
        let mut cursor = Box::new(self.lookup_cursor(offset)?);

        let is_filled = poll_fn(|context| cursor.poll_fill(context)).await;
        if !(is_filled && cursor.advance_buffered()) {
            let has_record;
            (has_record, cursor) = cursor.load(self).await;
            if !has_record? {
                return Ok(None);
            }
        }
        cursor.take_owned()
    }

    /// Works like [`get`](Self::get), but passes the record to `f` instead of copying it. No lock is held
    /// while `f` runs.
    ///
    /// # Errors
    /// The same as [`get`](Self::get).
    pub fn get_with<T>(&self, offset: u64, f: impl FnOnce(RecordRef<'_>) -> T) -> Result<Option<T>> {
        let (mut buffer, mut scratch) = (with_local(&BUFFER, Cell::take), Vec::new());
        let result = match self.log()?.try_record_at(to_offset(offset), &mut buffer, &mut scratch) {
            Some(record) => Ok(Some(f(RecordRef(record)))),
            None => record_at(offset, self.lookup_cursor(offset), f),
        };
        // This fails only while the thread exits.
        with_local(&BUFFER, |slot| slot.set(buffer));
        result
    }
}

/// An iterator over the records that a partition held when the reader was created.
///
/// The reader verifies checksums, and holds about 256 KiB plus one batch in memory. It decompresses up to 16 MiB at a time, or
/// one larger record. It keeps the store open
/// if all other handles are dropped, and finishes from the files after [`Store::close`](crate::Store::close).
/// Reads block on disk I/O; async code should use [`Partition::stream_from`].
///
/// If retention deletes records before the reader reaches them, it returns [`Error::OffsetOutOfRange`] with
/// the offset to resume from. An error about damage has a [resume offset](Error::resume_offset) too. The iterator
/// ends after any error.
///
/// Compaction may remove an unread record whose key was written again after the reader was created. A reader
/// that has skipped compacted offsets therefore also reads the segments completed since then, and misses no
/// key. To see every tombstone, it must finish within `delete.retention.ms`, by default one day.
///
/// Missing offsets are an error in a topic for which compaction was never configured.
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

    #[inline(always)]
    fn next_owned(&mut self) -> Result<Option<StoredRecord>> {
        if !self.cursor.buffer.has_record() && !self.cursor.advance()? {
            return Ok(None);
        }
        self.cursor.take_owned()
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
        let next = self.next_owned().transpose()?;
        self.failed = next.is_err();
        Some(next)
    }
}

/// Returns the `copy` of the record at `offset`. If that has failed, a cursor tries again, because its error names the file.
#[inline]
pub(crate) fn copy_at(
    offset: u64,
    copy: Option<std::result::Result<StoredRecord, kseg_format::DecodeError>>,
    cursor: impl FnOnce() -> Result<Cursor>,
) -> Result<Option<StoredRecord>> {
    if let Ok(record) = copy.transpose() {
        return Ok(record);
    }

    let first = Reader::new(cursor()?, None).next_owned()?;
    Ok(first.filter(|record| record.offset() == offset))
}

/// Passes the first record of `cursor` to `f` if it is at exactly `offset`.
pub(crate) fn record_at<T>(
    offset: u64,
    cursor: Result<Cursor>,
    f: impl FnOnce(RecordRef<'_>) -> T,
) -> Result<Option<T>> {
    let found = cursor.and_then(|cursor| {
        Ok(Reader::new(cursor, None).next_ref()?.filter(|record| record.offset() == offset).map(f))
    });
    match found {
        Err(Error::OffsetOutOfRange { .. }) => Ok(None),
        other => other,
    }
}
