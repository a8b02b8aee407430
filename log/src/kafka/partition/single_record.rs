//! Appending one record as a batch of its own.
//!
//! It costs as much as a `BatchWriter` that flushes each record.

use std::cell::Cell;

use bytes::BytesMut;
use kseg_format::{BatchOptions, Codec, Offset, Origin, RecordBatchBuilder, Timestamp, TimestampType};

use crate::error::Result;
use crate::kafka::config::LogConfig;
use crate::kafka::partition::Log;
use crate::kafka::partition::append::{AppendInfo, Appended};
use crate::kafka::producer::TransactionRequest;

/// The size of a key and value above which they are checked before the copy, and the thread does not keep its buffers.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The buffers of an append. Each thread has its own, so an idle log holds none and concurrent appends encode in parallel.
struct Buffers {
    builder: RecordBatchBuilder,
    /// The encoded batch. It is swapped with the buffer of the builder.
    batch: BytesMut,
}

thread_local! {
    /// Empty during an append, in which an observer may append to another log.
    static BUFFERS: Cell<Option<Box<Buffers>>> = const { Cell::new(None) };
}

impl Buffers {
    #[cold]
    fn new() -> Box<Buffers> {
        Box::new(Buffers {
            builder: RecordBatchBuilder::new(BatchOptions::default()),
            batch: BytesMut::new(),
        })
    }
}

impl Log {
    /// Implements [`append_record`](Log::append_record).
    pub(crate) fn append_single(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Offset> {
        let is_large = key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len) > KEPT_BYTES_MAX;
        if is_large {
            self.inner.check_before_copy(Codec::None, key, value, &[])?;
        }

        // Both calls fail only in the destructor of another thread-local value.
        let kept = BUFFERS.try_with(Cell::take).ok().flatten();
        let mut buffers = kept.unwrap_or_else(Buffers::new);

        let appended = self.append_with(&mut buffers, key, value);

        if !is_large {
            let _ = BUFFERS.try_with(|slot| slot.set(Some(buffers)));
        }
        Ok(appended?.first_offset.expect("a batch that was appended has an offset"))
    }

    #[inline(always)]
    fn append_with(
        &self,
        buffers: &mut Buffers,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
    ) -> Result<AppendInfo> {
        let Buffers { builder, batch } = buffers;
        let now_ms = self.inner.clock.now_ms();

        builder.clear();
        builder
            .append(Some(Timestamp::new(now_ms)), key, value, &[])
            .map_err(|error| self.unencodable(&error))?;
        let encoded = builder.exchange(batch).map_err(|error| self.unencodable(&error))?;
        let size = encoded.expect("the builder has a record");

        let is_final = is_stored_as_built(&self.inner.config.read(), key.is_some());
        let appended = if is_final {
            self.append_built(batch, size, None, now_ms, false)
        } else {
            let (copy, request) = (BytesMut::from(&batch[..size]), TransactionRequest::default());
            self.leader_append(copy, self.epoch_or_first(), Origin::Client, request, false)
        };

        let info = appended.and_then(Appended::finish);
        self.inner.meter(size, &info);
        info
    }
}

/// Returns whether the topic neither rejects nor changes an uncompressed record that has the current time.
#[inline]
fn is_stored_as_built(config: &LogConfig, has_key: bool) -> bool {
    config.message_timestamp_type == TimestampType::CreateTime
        && config.compression_type.codec().is_none_or(|codec| codec == Codec::None)
        && (has_key || !config.cleanup_policy.compact)
}
