//! Batch size estimation.

use super::{RecordBatchBuilder, body_size};
use crate::batch::header::BATCH_OVERHEAD;
use crate::codec::Codec;
use crate::number::{Offset, Timestamp};
use crate::varint;

/// The safety margin applied to estimates of the compressed size.
///
/// Source: Kafka `MemoryRecordsBuilder.COMPRESSION_RATE_ESTIMATION_FACTOR`.
const SAFETY_FACTOR: f32 = 1.05;

impl RecordBatchBuilder {
    /// Estimates the size of the finished batch in bytes.
    ///
    /// `ratio` is the expected compressed size divided by the uncompressed size. Without compression, it is
    /// ignored and the result is exact.
    ///
    /// Source: Kafka `MemoryRecordsBuilder.estimatedSizeInBytes`.
    pub fn estimated_size(&self, ratio: f32) -> usize {
        let records = self.uncompressed_size() - BATCH_OVERHEAD;
        match self.options().codec {
            Codec::None => BATCH_OVERHEAD + records,
            _ => BATCH_OVERHEAD + (records as f32 * ratio * SAFETY_FACTOR) as usize,
        }
    }

    /// Returns `true` if the batch is estimated to fit in `limit` bytes after appending the given record. The
    /// first record always fits.
    ///
    /// `ratio` is the expected compressed size of the existing records divided by their uncompressed size.
    /// The new record is counted uncompressed. [`append`](RecordBatchBuilder::append) does not enforce this
    /// limit.
    ///
    /// Source: Kafka `MemoryRecordsBuilder.hasRoomFor`.
    pub fn has_room_for(
        &self,
        limit: usize,
        ratio: f32,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> bool {
        let Some(last) = self.last_offset() else { return true };
        let size = self.size_of(last, timestamp, key, value, headers);
        self.estimated_size(ratio).saturating_add(size) <= limit
    }

    /// Returns the value of a record's length field, and the size of an uncompressed batch that has only this record.
    #[doc(hidden)]
    pub fn sizes_alone(
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> (usize, usize) {
        let body = body_size(0, 0, key, value, (headers.len(), headers.iter().copied()));
        (body, BATCH_OVERHEAD + varint::size(body as i64) + body)
    }

    /// Returns the encoded size of a record appended after offset `last`.
    fn size_of(
        &self,
        last: Offset,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> usize {
        let timestamp_delta = Timestamp::to_raw(timestamp).wrapping_sub(self.base_timestamp);
        let offset_delta = last.get().wrapping_add(1).wrapping_sub(self.base_offset);
        let body =
            body_size(timestamp_delta, offset_delta, key, value, (headers.len(), headers.iter().copied()));
        varint::size(body as i64) + body
    }
}
