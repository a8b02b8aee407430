//! Appends of batches from untrusted clients.

use bytes::BytesMut;
use kseg_format::{Batches, LeaderEpoch, Origin};

use crate::error::{Error, PolicyReason, Result};
use crate::kafka::config::RECORD_SIZE_MAX;
use crate::kafka::partition::append::AppendInfo;
use crate::kafka::partition::{Inner, Log};
use crate::kafka::producer::TransactionRequest;
use crate::own_files::POSITIONS_TOPIC;
use crate::sync::Ordering;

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

    /// Makes a leader's appends reject a compressed batch that has a record of more than `bytes`. Each such batch is then
    /// decompressed once more.
    ///
    /// This sets `max.decompressed.message.bytes` until the log is closed, or its directory applies the topic's configuration
    /// again. It does not apply to a follower's appends or to records that the log already has.
    pub fn limit_record_size(&self, bytes: usize) {
        // A new version of the configuration makes each `BatchWriter` read the limit again.
        let _config = self.inner.config.write();
        // Relaxed: those writers take the lock first.
        self.inner.record_size_max.store(bytes as u64, Ordering::Relaxed);
    }
}

impl Inner {
    pub(crate) fn record_size_max(&self) -> usize {
        // Relaxed: the value publishes no other data.
        self.record_size_max.load(Ordering::Relaxed) as usize
    }

    /// Enforces `max.decompressed.message.bytes`, decompressing at most `batch_limit` bytes of each batch.
    pub(super) fn check_record_sizes(&self, batches: &[u8], batch_limit: usize) -> Result<()> {
        match self.record_size_max() {
            RECORD_SIZE_MAX.. => Ok(()),
            limit => {
                kseg_format::check_record_sizes(batches, limit, batch_limit).map_err(|e| self.invalid(e))
            }
        }
    }
}
