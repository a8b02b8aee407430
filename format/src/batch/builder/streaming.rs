//! Building a batch whose records are too large to hold uncompressed.

use std::io;

use bytes::BytesMut;

use super::{BatchOptions, RecordBatchBuilder, can_grow_to, seal};
use crate::batch::header::{BATCH_OVERHEAD, put_at};
use crate::codec::Codec;
use crate::compression::Compressor;
use crate::error::EncodeError;
use crate::number::Timestamp;
use crate::record::Record;

/// The number of uncompressed bytes that are collected before they are compressed.
const PIECE_LEN: usize = 1 << 20;

/// A builder of one batch that compresses records as they are appended, at the default level.
pub(crate) struct StreamingBuilder {
    builder: RecordBatchBuilder,
    compressor: Compressor,
}

impl StreamingBuilder {
    pub(crate) fn new(options: BatchOptions) -> Result<StreamingBuilder, EncodeError> {
        let compressor =
            Compressor::new(options.codec, &[0; BATCH_OVERHEAD]).map_err(failed(options.codec))?;
        Ok(StreamingBuilder { builder: RecordBatchBuilder::new(options), compressor })
    }

    pub(crate) fn append(&mut self, record: &Record<'_>) -> Result<(), EncodeError> {
        if record.size() > PIECE_LEN && !can_grow_to(self.builder.len + record.size()) {
            let what = format!("out of memory for a record of {} bytes", record.size());
            return Err(EncodeError::codec(self.builder.options.codec, what));
        }

        if self.builder.len >= PIECE_LEN {
            self.compress()?;
        }
        self.builder.append_record(record.offset(), record)
    }

    /// Appends the batch, which must have a record, to `out`. Returns its largest timestamp.
    pub(crate) fn finish(mut self, out: &mut BytesMut) -> Result<Option<Timestamp>, EncodeError> {
        self.compress()?;
        let mut batch = self.compressor.finish().map_err(failed(self.builder.options.codec))?;

        put_at(batch.as_mut_slice(), 0, self.builder.header()?);
        seal(batch.as_mut_slice())?;
        out.extend_from_slice(batch.as_slice());
        Ok(self.builder.max_timestamp())
    }

    fn compress(&mut self) -> Result<(), EncodeError> {
        let records = self.builder.buffer.get(BATCH_OVERHEAD..self.builder.len).unwrap_or_default();
        self.compressor.write(records).map_err(failed(self.builder.options.codec))?;
        self.builder.len = BATCH_OVERHEAD;
        Ok(())
    }
}

fn failed(codec: Codec) -> impl Fn(io::Error) -> EncodeError {
    move |error| EncodeError::codec(codec, error.to_string())
}
