//! Reading a partition from its newest record to its oldest.
//!
//! Batches can only be decoded forwards, so the reader loads a window of offsets and returns it in reverse. The width of
//! the next window follows from the size of the last one.

use kseg_log::Isolation;
use kseg_log::internal::store::ErrorClass;

use super::StoredRecord;
use super::cursor::Cursor;
use crate::convert::to_offset;
use crate::{Error, Partition, Result};

/// The size of the records from which a window is split at the next batch.
const WINDOW_BYTES: u64 = 1 << 20;
/// The size from which a window is split inside a batch, which is then decoded once for each part.
const WINDOW_BYTES_MAX: u64 = 32 << 20;
/// The largest factor by which a window is wider than the one before.
const GROWTH: u64 = 8;

impl Partition {
    /// Returns the records below `offset`, newest first. Pass [`end_offset`](Self::end_offset) to start with the last one.
    ///
    /// The iterator reads one batch at first, and holds about 1 MiB of records plus up to 32 MiB of one batch. It blocks on disk I/O. It
    /// ends at the start offset, even if that moves meanwhile, and after any error. Compaction may remove unread
    /// records whose keys were written again. After [`Store::close`](crate::Store::close), it returns [`Error::Closed`].
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is after the end of the partition. [`Error::Closed`] if the store is closed
    /// or the topic was deleted.
    pub fn read_backward(
        &self,
        offset: u64,
    ) -> Result<impl Iterator<Item = Result<StoredRecord>> + Send + Sync + use<>> {
        let end = self.end_offset();
        if offset > end {
            return Err(Error::OffsetOutOfRange { path: self.path(), offset, resume_from: end });
        }
        if !self.log()?.is_open() {
            return Err(Error::Closed { path: self.path() });
        }
        Ok(Backward {
            partition: self.clone(),
            records: Vec::new(),
            end: offset,
            width: 1,
            splits: Vec::new(),
        })
    }
}

struct Backward {
    partition: Partition,
    /// The unread records of the current window, oldest first.
    records: Vec<StoredRecord>,
    /// The offset below which nothing has been loaded.
    end: u64,
    /// The number of offsets in the next window.
    width: u64,
    /// The first offsets of the remaining parts of a window that was too large, in ascending order.
    splits: Vec<u64>,
}

impl Backward {
    /// Loads the window before `end`.
    fn load(&mut self) -> Result<()> {
        let start = self.partition.start_offset();
        let mut from = match self.splits.pop() {
            Some(split) => split.max(start),
            None => self.batch_start(self.end.saturating_sub(self.width).max(start))?.max(start),
        };
        let mut cursor = Cursor::of(&self.partition, from, None)?;
        cursor.end = Some(to_offset(self.end));
        let mut bytes = 0;
        while cursor.position() < self.end {
            if bytes >= WINDOW_BYTES && (bytes >= WINDOW_BYTES_MAX || !cursor.buffer.has_record()) {
                self.splits.push(from);
                self.records.clear();
                (from, bytes) = (cursor.position(), 0);
            }
            if !cursor.advance()? {
                break;
            }
            if let Some(record) = cursor.take_owned()?.filter(|record| record.offset() < self.end) {
                bytes += record.memory_size() as u64;
                self.records.push(record);
            }
        }
        let width = self.end.saturating_sub(from);
        // Aim below the limit, because a split window is read twice.
        let fitting = width.saturating_mul(WINDOW_BYTES * 3 / 4) / bytes.max(1);
        (self.width, self.end) = (fitting.min(width.saturating_mul(GROWTH)).max(1), from.min(self.end));
        Ok(())
    }

    /// Returns the first offset of the batch that contains `offset`, so that no batch is decoded for two windows.
    fn batch_start(&self, offset: u64) -> Result<u64> {
        match self.partition.log()?.read(to_offset(offset), 1, Isolation::HighWatermark, false) {
            // The offset may be in the archive. The cursor reports it otherwise.
            Err(kseg_log::Error::OffsetOutOfRange { .. }) => Ok(offset),
            Err(error) if ErrorClass::of(&error) == ErrorClass::Corrupt => Ok(offset),
            fetch => Ok(fetch?.offset.get().cast_unsigned().min(offset)),
        }
    }
}

impl Iterator for Backward {
    type Item = Result<StoredRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let start = self.partition.start_offset();
            if let Some(record) = self.records.pop().filter(|record| record.offset() >= start) {
                return Some(Ok(record));
            }
            self.records.clear();
            if self.end <= start {
                return None;
            }
            let is_narrowest = self.width == 1 && self.splits.is_empty();
            let loaded = match self.partition.log().is_ok_and(|log| log.is_open()) {
                true => self.load(),
                false => Err(Error::Closed { path: self.partition.path() }),
            };
            if let Err(error) = loaded {
                // Retry with one batch, so that the intact records after the damage come before the error.
                (self.records, self.splits, self.width) = (Vec::new(), Vec::new(), 1);
                if is_narrowest && self.partition.start_offset() == start {
                    self.end = 0;
                    return Some(Err(error));
                }
            }
        }
    }
}
