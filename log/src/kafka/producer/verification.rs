//! Transaction verification (KIP-890), which rejects a batch that arrives after its transaction has ended.
//!
//! The caller gets a *guard* from the log, confirms the transaction with its coordinator, and passes the
//! guard with the first batch. An intervening batch or marker from the producer invalidates the guard, so a
//! late batch cannot start a transaction. The verification also tracks the lowest requested sequence, so that
//! in-flight batches cannot be reordered.
//!
//! Source: Kafka `VerificationGuard`, `VerificationStateEntry`, `ProducerStateManager`.

use kseg_format::{ProducerEpoch, ProducerId, Sequence};

use super::update::{TransactionVersion, check_start_of_transaction};
use super::{ProducerState, ProducerStateError};

/// A unique token that identifies one transaction verification. See
/// [`Log::start_verification`](crate::Log::start_verification).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VerificationGuard(u64);

impl VerificationGuard {
    /// Creates a guard from `number`, which the caller must not reuse.
    pub const fn new(number: u64) -> VerificationGuard {
        VerificationGuard(number)
    }

    /// Returns `true` if the producer's pending guard `kept` exists and equals `given`, the guard supplied
    /// with a batch.
    pub(super) fn allows(kept: Option<VerificationGuard>, given: Option<VerificationGuard>) -> bool {
        kept.is_some() && kept == given
    }
}

/// The transaction parameters of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionRequest {
    /// The transaction protocol version, which determines the producer epochs valid in a marker. Default: 0.
    pub version: TransactionVersion,
    /// The guard from the transaction's verification. Default: `None`.
    pub guard: Option<VerificationGuard>,
}

impl Default for TransactionRequest {
    fn default() -> TransactionRequest {
        TransactionRequest { version: TransactionVersion::V0, guard: None }
    }
}

impl From<TransactionVersion> for TransactionRequest {
    fn from(version: TransactionVersion) -> TransactionRequest {
        TransactionRequest { version, guard: None }
    }
}

impl From<VerificationGuard> for TransactionRequest {
    fn from(guard: VerificationGuard) -> TransactionRequest {
        TransactionRequest { guard: Some(guard), ..TransactionRequest::default() }
    }
}

/// A producer's pending verification.
#[derive(Clone, Copy, Debug)]
pub(super) struct Verification {
    pub(super) guard: VerificationGuard,
    /// Whether the producer epoch is bumped after every transaction.
    pub(super) bumps_epochs: bool,
    pub(super) lowest_sequence: i32,
    pub(super) epoch: i16,
    since_ms: i64,
}

impl Verification {
    fn note(&mut self, sequence: i32, epoch: i16) {
        if epoch > self.epoch {
            (self.epoch, self.lowest_sequence) = (epoch, sequence);
        } else if epoch == self.epoch {
            self.lowest_sequence = self.lowest_sequence.min(sequence);
        }
    }

    /// Returns whether a marker with `epoch` ends the previous transaction, leaving this verification valid.
    pub(super) fn outlives_marker(&self, epoch: i16) -> bool {
        self.bumps_epochs && self.epoch == epoch
    }

    pub(super) fn is_expired(&self, now_ms: i64, expiration_ms: i64) -> bool {
        now_ms.wrapping_sub(self.since_ms) >= expiration_ms
    }
}

impl ProducerState {
    /// Starts or continues the verification of a producer's next transaction. Returns the guard to pass with
    /// its first batch, or `None` if the producer already has an open transaction in this epoch.
    ///
    /// `sequence` is the first batch's base sequence. `fresh` becomes the guard if no verification is
    /// pending.
    ///
    /// # Errors
    /// [`ProducerStateError::InvalidProducerEpoch`] if `epoch` is below the producer's current epoch.
    pub(crate) fn start_verification(
        &mut self,
        producer: ProducerId,
        (epoch, sequence): (ProducerEpoch, Sequence),
        version: TransactionVersion,
        fresh: VerificationGuard,
        now_ms: i64,
    ) -> Result<Option<VerificationGuard>, ProducerStateError> {
        let (epoch, sequence) = (epoch.get(), sequence.get());
        if !check_start_of_transaction(self.producer(producer), epoch, self.map_end())? {
            return Ok(None);
        }
        let verification = self.verifications.entry(producer).or_insert(Verification {
            guard: fresh,
            bumps_epochs: version.bumps_epochs(),
            lowest_sequence: sequence,
            epoch,
            since_ms: now_ms,
        });
        verification.note(sequence, epoch);
        Ok(Some(verification.guard))
    }

    /// Returns the guard of the producer's pending verification, if any.
    pub(crate) fn verification_guard(&self, producer: ProducerId) -> Option<VerificationGuard> {
        self.verifications.get(&producer).map(|verification| verification.guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_matches_only_itself() {
        let (one, other) = (VerificationGuard::new(1), VerificationGuard::new(2));
        assert!(!VerificationGuard::allows(None, None));
        assert!(!VerificationGuard::allows(Some(one), Some(other)));
        assert!(!VerificationGuard::allows(Some(one), None) && !VerificationGuard::allows(None, Some(one)));
        assert!(VerificationGuard::allows(Some(one), Some(one)));
    }
}
