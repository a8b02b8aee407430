//! Appends of batches from untrusted clients, and the limits on a record.

use bytes::BytesMut;
use kseg_format::validate::ValidationError;
use kseg_format::{Batches, Codec, LeaderEpoch, Origin, OwnedRecord, RecordBatchBuilder};

use crate::error::{Error, PolicyReason, Result};
use crate::kafka::partition::append::AppendInfo;
use crate::kafka::partition::{Inner, Log};
use crate::kafka::producer::TransactionRequest;
use crate::own_files::POSITIONS_TOPIC;

/// The default limit on a record that this crate compresses, unless `max.message.bytes` is larger.
pub(super) const UNCOMPRESSED_BYTES: usize = 32 << 20;

/// # Serving producers
impl Log {
    /// Appends the records of one partition in a produce request.
    ///
    /// Unlike [`append_as_leader_in`](Log::append_as_leader_in), this rejects input that is empty or ends with a partial
    /// batch, which Kafka checks before it calls the log. Make the records durable with
    /// [`LogDir::commit`](crate::LogDir::commit) or [`flush`](Log::flush).
    ///
    /// # Errors
    /// Those of [`append_as_leader`](Log::append_as_leader), [`Error::InvalidRecord`] for incomplete input, and
    /// [`Error::Policy`] for an internal topic. [`Error::protocol_code`] returns the code for the response.
    pub fn append_from_client(
        &self,
        batches: BytesMut,
        leader_epoch: LeaderEpoch,
        request: impl Into<TransactionRequest>,
    ) -> Result<AppendInfo> {
        if self.partition().is_internal() || self.partition().topic == POSITIONS_TOPIC {
            return Err(Error::Policy { dir: self.dir().to_owned(), reason: PolicyReason::InternalAppend });
        }

        // The append itself reports invalid framing.
        let sizes = Batches::partial(&batches).map(|batch| batch.map(|batch| batch.as_bytes().len()));
        if let Ok(complete) = sizes.sum::<Result<usize, _>>()
            && (complete == 0 || complete < batches.len())
        {
            let rejected = Err(self.inner.incomplete(&batches, complete));
            self.inner.meter(batches.len(), &rejected);
            return rejected;
        }

        self.append_as_leader_in(batches, leader_epoch, Origin::Client, request)
    }
}

impl Inner {
    /// Rejects a record that cannot be stored in a batch with `codec`, whatever its contents. Nothing is copied.
    pub(super) fn check_before_copy(
        &self,
        codec: Codec,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<()> {
        let (record_size, batch_size) = RecordBatchBuilder::sizes_alone(key, value, headers);
        let checked = self.check_uncompressed_size(codec, record_size, batch_size);
        if checked.is_err() {
            self.meter(batch_size, &checked);
            return checked;
        }

        if headers.len() > OwnedRecord::HEADERS_MAX {
            let what =
                format!("{}: a record has at most {} headers", self.dir.display(), OwnedRecord::HEADERS_MAX);
            return Err(Error::InvalidArgument { what });
        }
        Ok(())
    }

    fn check_uncompressed_size(&self, codec: Codec, record_size: usize, batch_size: usize) -> Result<()> {
        let batch_size_max = usize::try_from(self.batch_size_max()).unwrap_or(usize::MAX);
        if codec != Codec::None {
            let limit = self.config().record_size_max().unwrap_or(batch_size_max.max(UNCOMPRESSED_BYTES));
            if record_size > limit {
                return Err(self.invalid(ValidationError::RecordSize { size: record_size, limit }));
            }
            return Ok(());
        }

        if batch_size > batch_size_max {
            return Err(self.too_large(batch_size));
        }
        let config = self.config();
        let is_recompressed = config.compression_type.codec().is_some_and(|codec| codec != Codec::None);
        let segment_size_max = u64::try_from(config.segment_size_max()).unwrap_or(0);
        if !is_recompressed && batch_size as u64 > segment_size_max {
            return Err(self.set_too_large(batch_size, segment_size_max));
        }
        Ok(())
    }

    /// Enforces `max.decompressed.message.bytes`, decompressing at most `batch_limit` bytes of each batch.
    pub(super) fn check_record_sizes(&self, batches: &[u8], batch_limit: usize) -> Result<()> {
        let Some(limit) = self.config.read().record_size_max() else { return Ok(()) };
        kseg_format::validate::check_record_sizes(batches, limit, batch_limit).map_err(|e| self.invalid(e))
    }
}
