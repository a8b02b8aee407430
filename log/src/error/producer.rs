//! Errors from idempotence and transaction checks.

use kseg_format::{Offset, ProducerId};

use crate::error::debug_as_message;

/// An error for a batch that conflicts with its producer's state. The whole append is rejected.
///
/// Epochs and sequences are the raw values from the batch, where -1 means none.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProducerStateError {
    /// The batch has a stale producer epoch, usually because another producer has taken over the id. Also
    /// returned for a transaction marker that must increase the epoch but does not.
    #[error(
        "producer {producer} at offset {offset}: epoch {epoch} is {} the current epoch {known}",
        // An equal epoch is an error for a marker that must increase it.
        if epoch < known { "below" } else { "not above" }
    )]
    InvalidProducerEpoch {
        /// The producer id.
        producer: ProducerId,
        /// Base offset of the batch.
        offset: Offset,
        /// The batch's epoch.
        epoch: i16,
        /// The producer's current epoch.
        known: i16,
    },
    /// The batch does not start with the next expected sequence number, so a batch is missing or repeated.
    #[error(
        "producer {producer} epoch {epoch} at offset {offset}: expected sequence {expected}, found {found}"
    )]
    OutOfOrderSequence {
        /// The producer id.
        producer: ProducerId,
        /// Base offset of the batch.
        offset: Offset,
        /// The batch's epoch.
        epoch: i16,
        /// The batch's first sequence.
        found: i32,
        /// The next expected sequence number.
        expected: i32,
    },
    /// A producer with an open transaction sent a non-transactional batch.
    #[error(
        "producer {producer} at offset {offset}: non-transactional batch inside the transaction that started at \
         offset {transaction_start}"
    )]
    InvalidTxnState {
        /// The producer id.
        producer: ProducerId,
        /// Base offset of the batch.
        offset: Offset,
        /// First offset of the open transaction.
        transaction_start: Offset,
    },
    /// A batch starts a transaction that was never verified, or whose verification is no longer valid.
    #[error("producer {producer} at offset {offset}: the batch starts a transaction that is not verified")]
    Unverified {
        /// The producer id.
        producer: ProducerId,
        /// Base offset of the batch.
        offset: Offset,
    },
    /// A transaction marker comes from a coordinator that has been replaced.
    #[error(
        "producer {producer} at offset {offset}: the marker's coordinator epoch {coordinator_epoch} is \
         below the current coordinator epoch {known}"
    )]
    TransactionCoordinatorFenced {
        /// The producer id.
        producer: ProducerId,
        /// Offset of the marker.
        offset: Offset,
        /// The marker's coordinator epoch.
        coordinator_epoch: i32,
        /// The current coordinator epoch.
        known: i32,
    },
    /// A coordinator appended a marker without a transaction version, which is needed to check its epoch.
    #[error("producer {producer} at offset {offset}: a transaction version is required to append a marker")]
    MissingTransactionVersion {
        /// The producer id.
        producer: ProducerId,
        /// Offset of the marker.
        offset: Offset,
    },
    /// The transaction being completed is not open.
    #[error("producer {producer}: no open transaction starts at offset {first_offset}")]
    UnknownTransaction {
        /// The producer id.
        producer: ProducerId,
        /// The first offset of the transaction.
        first_offset: Offset,
    },
}

debug_as_message!(ProducerStateError);

impl ProducerStateError {
    /// Returns the name of the equivalent Kafka exception.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            ProducerStateError::InvalidProducerEpoch { .. } => "InvalidProducerEpochException",
            ProducerStateError::OutOfOrderSequence { .. } => "OutOfOrderSequenceException",
            ProducerStateError::InvalidTxnState { .. } | ProducerStateError::Unverified { .. } => {
                "InvalidTxnStateException"
            }
            ProducerStateError::TransactionCoordinatorFenced { .. } => {
                "TransactionCoordinatorFencedException"
            }
            ProducerStateError::MissingTransactionVersion { .. }
            | ProducerStateError::UnknownTransaction { .. } => "IllegalArgumentException",
        }
    }
}
