//! Copying header fields and records from another batch.

use super::{BatchOptions, Producer, RecordBatchBuilder};
use crate::batch::header::BatchHeader;
use crate::codec::TimestampType;
use crate::error::EncodeError;
use crate::number::{Offset, ProducerEpoch, ProducerId};
use crate::record::{OwnedRecord, Record};

impl BatchOptions {
    /// Returns the options for an uncompressed copy of a batch: its offsets, times, leader epoch, producer and flags.
    ///
    /// For magic 0 and 1, set `base_offset` to the result of [`Batch::base_offset_deep`](crate::Batch::base_offset_deep).
    pub fn from_header(header: &BatchHeader) -> BatchOptions {
        BatchOptions {
            timestamp_type: header.timestamp_type().unwrap_or(TimestampType::CreateTime),
            log_append_time: header.max_timestamp(),
            base_offset: Offset::new(header.raw_base_offset()),
            leader_epoch: header.leader_epoch(),
            producer: Some(Producer {
                id: header.producer_id().unwrap_or(ProducerId::new(-1)),
                epoch: header.producer_epoch().unwrap_or(ProducerEpoch::new(-1)),
                base_sequence: header.base_sequence(),
            }),
            transactional: header.is_transactional(),
            control: header.is_control(),
            delete_horizon: header.delete_horizon(),
            last_offset: (!header.magic().is_legacy()).then(|| header.last_offset()),
            ..BatchOptions::default()
        }
    }
}

impl RecordBatchBuilder {
    /// Appends a copy of `record` at `offset`, resetting its attributes byte to 0.
    ///
    /// # Errors
    /// See [`append_at`](RecordBatchBuilder::append_at).
    pub fn append_record(&mut self, offset: Offset, record: &Record<'_>) -> Result<(), EncodeError> {
        let headers = record.headers().map(|header| (header.key, header.value));
        let headers = (record.header_count(), headers);
        self.append_parts(offset, record.timestamp(), record.key(), record.value(), headers)
    }

    /// Appends a copy of `record` at `record.offset`. Its `sequence` is ignored, because sequence numbers are
    /// derived from the batch header.
    ///
    /// # Errors
    /// See [`append_at`](RecordBatchBuilder::append_at).
    pub fn append_owned(&mut self, record: &OwnedRecord) -> Result<(), EncodeError> {
        let OwnedRecord { offset, timestamp, key, value, headers, .. } = record;
        let parts = headers.iter().map(|header| (&header.key[..], header.value.as_deref()));
        let headers = (headers.len(), parts);
        self.append_parts(*offset, *timestamp, key.as_deref(), value.as_deref(), headers)
    }
}
