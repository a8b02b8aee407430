//! Copying records from another batch.

use super::RecordBatchBuilder;
use crate::error::EncodeError;
use crate::number::Offset;
use crate::record::{OwnedRecord, Record};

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
