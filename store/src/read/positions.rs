//! Reading the records of the topic of positions.

use std::ops::Range;
use std::sync::Arc;

use kseg_log::Offset;

use crate::read::reader::cursor::Cursor;
use crate::topics::positions::Replay;
use crate::write::queue::Queue;
use crate::{Reader, Result};

impl Replay {
    /// Adds the records of `reader`, up to its first error.
    pub(crate) fn read(&mut self, mut reader: Reader) -> Result<()> {
        while let Some(record) = reader.next_ref()? {
            self.add(record.offset(), record.key(), record.value());
        }
        Ok(())
    }

    /// Works like [`read`](Self::read) for the `offsets` of an open partition.
    pub(crate) fn read_queue(&mut self, queue: &Arc<Queue>, offsets: Range<u64>) -> Result<()> {
        let end = Offset::new(offsets.end.cast_signed());
        let cursor = Cursor::of_queue(queue, offsets.start, None)?.until(Some(end));
        self.read(Reader::new(cursor, None))
    }
}
