//! Lets a read continue after an earlier one, without a lookup and from the same buffer.

use std::ops::Range;

use bytes::Bytes;
use kseg_format::Offset;

use crate::scan::{BatchReader, Paused};
use crate::sync::Mutex;
use crate::{Error, Result, Segment};

/// The number of scans that can alternate.
const CURSORS_MAX: usize = 8;

/// The last batch of a scan.
pub(super) struct Cursor {
    segment: Offset,
    offsets: Range<Offset>,
    batch: Bytes,
    rest: Paused,
}

impl Cursor {
    pub(super) fn new(segment: &Segment, position: u64, offsets: Range<Offset>, batch: Bytes) -> Cursor {
        let rest = Paused::at(position + batch.len() as u64);
        Cursor { segment: segment.base_offset(), offsets, batch, rest }
    }

    /// Moves to the next batch. Returns `None` unless it has the next offsets below `end`, so that a lookup reports the damage.
    fn advance(self, segment: &Segment, end: Offset) -> Result<Option<Cursor>> {
        let file = segment.log.open()?;
        let mut reader = BatchReader::resume(&*file, self.rest, segment.size());
        let batch = match reader.next() {
            Ok(Some((_, batch))) => batch,
            Ok(None) | Err(Error::Corrupt { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };

        let offsets = self.offsets.end..batch.next_offset();
        if batch.base_offset() != Some(offsets.start) || offsets.is_empty() || offsets.end > end {
            return Ok(None);
        }
        // The next read relies on these offsets.
        let Ok(batch) = batch.verify() else { return Ok(None) };

        let batch = Bytes::copy_from_slice(batch.as_bytes());
        Ok(Some(Cursor { segment: self.segment, offsets, batch, rest: reader.pause() }))
    }
}

/// The cursors that are not in use, the most recent one last. The lock is not held during I/O.
pub(super) struct Cursors(Mutex<Vec<Cursor>>);

impl Cursors {
    pub(super) fn new() -> Cursors {
        Cursors(Mutex::new(Vec::new()))
    }

    /// Removes a cursor at or just before `offset`, and moves it there. The segment's offsets are below `end`.
    pub(super) fn take(&self, segment: &Segment, offset: Offset, end: Offset) -> Result<Option<Cursor>> {
        let mut cursors = self.0.lock();
        let is_near = |cursor: &Cursor| {
            cursor.segment == segment.base_offset()
                && (cursor.offsets.start..=cursor.offsets.end).contains(&offset)
        };
        let Some(index) = cursors.iter().position(is_near) else { return Ok(None) };
        let cursor = cursors.remove(index);
        drop(cursors);

        if offset < cursor.offsets.end { Ok(Some(cursor)) } else { cursor.advance(segment, end) }
    }

    /// Keeps `cursor` for the next read, and returns its batch.
    pub(super) fn put(&self, cursor: Cursor) -> Bytes {
        let batch = cursor.batch.clone();
        let mut cursors = self.0.lock();
        if cursors.len() == CURSORS_MAX {
            cursors.remove(0);
        }
        cursors.push(cursor);
        batch
    }
}

impl std::fmt::Debug for Cursors {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cursors").finish_non_exhaustive()
    }
}
