//! Block tables, which let a reader fetch and verify any part of a segment with one request.
//!
//! A block is a run of whole batches. Unlike the checksum of a batch, that of a block also covers offsets and lengths.
//!
//! Kafka's indexes cannot do this job, because they can be stale or several MiB large.

use bytes::{Buf, BufMut, Bytes};
use kseg_format::{BatchHeader, crc32c_append};

use crate::manifest::{Object, Segment};

/// The size from which a block ends with its current batch.
pub(crate) const BLOCK_BYTES: u64 = 256 << 10;
/// The size limit of a batch. Kafka's default limit for a request is 100 MiB.
pub(crate) const BATCH_BYTES_MAX: u64 = 256 << 20;
const ENTRY_BYTES: usize = 24;

pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

impl Object {
    /// Extends the size and the checksum.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        *self = Object { size: self.size + bytes.len() as u64, crc32c: crc32c_append(self.crc32c, bytes) };
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Block {
    pub(crate) position: u64,
    pub(crate) contents: Object,
    /// The offset after the last batch.
    pub(crate) end: i64,
    /// The largest timestamp, or -1.
    pub(crate) time_ms: i64,
}

impl Block {
    /// Returns the only block of a segment that has no table.
    pub(crate) fn whole(segment: &Segment) -> Block {
        Block { position: 0, contents: segment.log, end: segment.end, time_ms: segment.time_ms }
    }

    pub(crate) fn end_position(&self) -> u64 {
        self.position + self.contents.size
    }
}

/// Parses a table. Returns `None` unless its blocks make up a segment of `size` bytes.
pub(crate) fn parse(table: &[u8], size: u64) -> Option<Vec<Block>> {
    let mut position = 0;
    let blocks = table.chunks_exact(ENTRY_BYTES).map(|mut entry| {
        let (end, time_ms) = (entry.get_i64(), entry.get_i64());
        let contents = Object { size: entry.get_u32().into(), crc32c: entry.get_u32() };
        position += contents.size;
        Block { position: position - contents.size, contents, end, time_ms }
    });
    Some(blocks.collect()).filter(|_| position == size)
}

/// Builds the table of a segment from its batches.
pub(crate) struct TableBuilder {
    table: Vec<u8>,
    /// The checksum, end offset and largest timestamp of the open block.
    open: (Object, i64, i64),
}

impl TableBuilder {
    pub(crate) fn new() -> Self {
        TableBuilder { table: Vec::new(), open: (Object::default(), 0, -1) }
    }

    /// Adds the batches with the given `headers`, which make up `bytes`.
    pub(crate) fn add(&mut self, mut bytes: &[u8], headers: &[BatchHeader]) {
        let mut unsummed = 0;
        for header in headers {
            unsummed += header.size();
            let (checksum, end, time_ms) = &mut self.open;
            *end = header.next_offset().get();
            *time_ms = header.max_timestamp().map_or(-1, |time| time.get()).max(*time_ms);
            if checksum.size + unsummed as u64 >= BLOCK_BYTES {
                checksum.add(&bytes[..unsummed]);
                bytes.advance(std::mem::take(&mut unsummed));
                self.close_block();
            }
        }
        self.open.0.add(bytes);
    }

    fn close_block(&mut self) {
        let (checksum, end, time_ms) = std::mem::replace(&mut self.open, (Object::default(), 0, -1));
        let Object { size, crc32c } = checksum;
        if size > 0 {
            self.table.put_i64(end);
            self.table.put_i64(time_ms);
            self.table.put_u32(size as u32);
            self.table.put_u32(crc32c);
        }
    }

    /// Returns the table, unless the segment is a single block.
    pub(crate) fn finish(mut self) -> Option<Bytes> {
        self.close_block();
        (self.table.len() > ENTRY_BYTES).then(|| self.table.into())
    }
}
