//! Validating an append against the producer state, and staging its changes until it is written.

use std::cell::OnceCell;

use kseg_format::{
    BatchHeader, DecodeError, EndTransactionMarker, Offset, Origin, ProducerEpoch, ProducerId, Record,
    Sequence, Timestamp,
};

use super::entry::{ProducerBatch, ProducerEntry};
use super::id_map::IdMap;
use super::verification::{Verification, VerificationGuard};
use super::{CompletedTransaction, LogPosition, ProducerState, ProducerStateError, TransactionStart};

/// The number of producers in one append above which a hash map replaces linear search.
const LINEAR_SEARCH_MAX: usize = 4;

/// The version of the transaction protocol. It is part of the request that writes a transaction marker, and
/// is not stored in the log.
///
/// Source: Kafka `TransactionVersion`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionVersion(u16);

impl TransactionVersion {
    /// Version 0, the original protocol.
    pub const V0: TransactionVersion = TransactionVersion(0);
    /// Version 1, which adds flexible fields to coordinator records. The log treats it like version 0.
    pub const V1: TransactionVersion = TransactionVersion(1);
    /// Version 2, which bumps the producer epoch after every transaction (KIP-890).
    pub const V2: TransactionVersion = TransactionVersion(2);

    /// Creates a version from its number.
    pub const fn new(number: u16) -> TransactionVersion {
        TransactionVersion(number)
    }

    /// Returns `true` if a marker must have a higher producer epoch than the transaction's batches.
    pub(crate) const fn bumps_epochs(self) -> bool {
        self.0 >= 2
    }
}

/// A transaction's commit or abort marker and its timestamp, from the first record of a control batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndMarker {
    /// The transaction's outcome and the coordinator epoch.
    pub marker: EndTransactionMarker,
    /// The record's timestamp.
    pub timestamp: Option<Timestamp>,
}

impl EndMarker {
    /// Parses a marker from a control record.
    ///
    /// # Errors
    /// The same as [`EndTransactionMarker::parse`].
    pub(crate) fn of(record: &Record<'_>) -> Result<EndMarker, DecodeError> {
        let marker = EndTransactionMarker::parse(record.key(), record.value())?;
        Ok(EndMarker { marker, timestamp: record.timestamp() })
    }
}

/// The staged producer state changes of one append.
///
/// The changes take effect in [`ProducerState::commit`], and dropping the update discards them. Each
/// producer's committed state is copied on first use, so later batches in the append are validated against
/// earlier ones.
///
/// Source: Kafka `ProducerAppendInfo`, `UnifiedLog.analyzeAndValidateProducerState`.
#[derive(Debug)]
pub(crate) struct ProducerUpdate {
    origin: Origin,
    version: Option<TransactionVersion>,
    /// `Some` if verification is required. Contains the guard supplied with the append.
    verified: Option<Option<VerificationGuard>>,
    /// The staged state of each affected producer. The entries list only the batches of this append.
    pub(super) copies: Vec<WorkingCopy>,
    by_id: IdMap<usize>,
    /// The transactions ended by this append, in marker order.
    pub(super) completed: Vec<CompletedTransaction>,
}

#[derive(Debug)]
pub(super) struct WorkingCopy {
    pub(super) entry: ProducerEntry,
    pub(super) started: Vec<TransactionStart>,
    /// Whether the append ends the pending verification.
    pub(super) settles_verification: bool,
    /// The verification that was pending when the append began.
    verification: Option<Verification>,
    /// The committed epoch, or -1 if there is none.
    committed_epoch: i16,
    /// The last sequence of the committed entry, unless it has no batch.
    committed_last_sequence: Option<i32>,
}

impl ProducerUpdate {
    /// Creates an empty update for an append from `origin`. `version` is the request's transaction version,
    /// or `None` for replication and recovery.
    pub(crate) fn new(origin: Origin, version: Option<TransactionVersion>) -> ProducerUpdate {
        let (copies, by_id, completed) = (Vec::new(), IdMap::default(), Vec::new());
        ProducerUpdate { origin, version, verified: None, copies, by_id, completed }
    }

    /// Enables verification: a batch may start a transaction only if `guard` matches its producer's pending
    /// guard.
    pub(crate) fn verified_by(mut self, guard: Option<VerificationGuard>) -> ProducerUpdate {
        self.verified = Some(guard);
        self
    }

    /// Validates a batch and stages its effect, or returns the earlier batch that it duplicates. After an error or a
    /// duplicate, the caller must drop the update and discard the whole append.
    ///
    /// A batch without a producer ID has no effect, and neither has an empty control batch.
    ///
    /// `header` must have its final offsets. `marker` is the first record of a control batch, if any.
    /// `position` is the batch's location in the log, if known.
    ///
    /// A non-transactional batch is always rejected while its producer has an open transaction. Other checks
    /// depend on the origin:
    ///
    /// | Origin | Epochs | Sequences and duplicates | Verification, if enabled |
    /// |---|---|---|---|
    /// | Client | yes | yes | yes |
    /// | Coordinator | yes | no | yes |
    /// | Raft leader | yes | no | no |
    /// | Replication, recovery | no | no | no |
    ///
    /// # Errors
    /// [`ProducerStateError`] if a check fails.
    pub(crate) fn append_batch(
        &mut self,
        state: &ProducerState,
        header: &BatchHeader,
        marker: Option<&EndMarker>,
        position: Option<LogPosition>,
    ) -> Result<Option<ProducerBatch>, ProducerStateError> {
        let Some((id, offset)) = producer_and_offset(header) else { return Ok(None) };
        let epoch = ProducerEpoch::to_raw(header.producer_epoch());
        // A follower needs the committed entry only for the first batch of each producer.
        let lookup = OnceCell::new();
        let committed = || *lookup.get_or_init(|| state.producer(id));

        if self.origin == Origin::Client
            && let Some(batch) = committed().and_then(|entry| entry.duplicate_of(header))
        {
            return Ok(Some(batch));
        }
        if matches!(self.origin, Origin::Client | Origin::Coordinator) && header.is_transactional() {
            let begins = check_start_of_transaction(committed(), epoch, offset)?;
            if let Some(given) = self.verified.filter(|_| begins && !header.is_control())
                && !VerificationGuard::allows(state.verification_guard(id), given)
            {
                return Err(ProducerStateError::Unverified { producer: id, offset });
            }
        }

        let (origin, version) = (self.origin, self.version);
        let copy =
            self.copy_of(id, || WorkingCopy::new(id, committed(), state.verifications.get(&id).copied()));
        if header.is_transactional() {
            let outlives = |v: Verification| header.is_control() && v.outlives_marker(epoch);
            copy.settles_verification |= !copy.verification.is_some_and(outlives);
        }
        if !header.is_control() {
            let start = TransactionStart { producer: id, offset, position };
            copy.append_data(header, start, origin)?;
        } else if let Some(marker) = marker {
            let completed = copy.append_marker(epoch, offset, marker, origin, version)?;
            self.completed.extend(completed);
        }
        Ok(None)
    }

    fn copy_of(&mut self, id: ProducerId, create: impl FnOnce() -> WorkingCopy) -> &mut WorkingCopy {
        let known = if self.by_id.is_empty() {
            self.copies.iter().position(|copy| copy.entry.id == id)
        } else {
            self.by_id.get(&id).copied()
        };
        let index = known.unwrap_or_else(|| {
            let index = self.copies.len();
            self.copies.push(create());
            if !self.by_id.is_empty() {
                self.by_id.insert(id, index);
            } else if self.copies.len() > LINEAR_SEARCH_MAX {
                self.by_id =
                    self.copies.iter().enumerate().map(|(index, copy)| (copy.entry.id, index)).collect();
            }
            index
        });
        &mut self.copies[index]
    }
}

impl WorkingCopy {
    fn new(
        id: ProducerId,
        committed: Option<&ProducerEntry>,
        verification: Option<Verification>,
    ) -> WorkingCopy {
        let entry = committed.map_or_else(|| ProducerEntry::unknown(id), ProducerEntry::working_copy);
        WorkingCopy {
            committed_epoch: entry.raw_epoch,
            committed_last_sequence: committed.and_then(ProducerEntry::raw_last_sequence),
            entry,
            started: Vec::new(),
            settles_verification: false,
            verification,
        }
    }

    #[inline]
    fn append_data(
        &mut self,
        header: &BatchHeader,
        start: TransactionStart,
        origin: Origin,
    ) -> Result<(), ProducerStateError> {
        let epoch = ProducerEpoch::to_raw(header.producer_epoch());
        if origin != Origin::Replication {
            check_epoch(&self.entry, epoch, start.offset)?;
        }
        if origin == Origin::Client {
            self.check_sequence(epoch, Sequence::to_raw(header.base_sequence()), start.offset)?;
        }

        let last_offset = header.last_offset();
        let batch = ProducerBatch {
            last_sequence: Sequence::to_raw(header.last_sequence()),
            offset_delta: last_offset.get().wrapping_sub(start.offset.get()) as i32,
            last_offset,
            timestamp: Timestamp::to_raw(header.max_timestamp()),
        };
        self.entry.add_batch(epoch, batch);

        match (self.entry.transaction_start, header.is_transactional()) {
            (Some(transaction_start), false) => Err(ProducerStateError::InvalidTxnState {
                producer: start.producer,
                offset: start.offset,
                transaction_start,
            }),
            (None, true) => {
                self.entry.transaction_start = Some(start.offset);
                self.started.push(start);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn append_marker(
        &mut self,
        epoch: i16,
        offset: Offset,
        marker: &EndMarker,
        origin: Origin,
        version: Option<TransactionVersion>,
    ) -> Result<Option<CompletedTransaction>, ProducerStateError> {
        if origin != Origin::Replication {
            self.check_marker(epoch, offset, marker, version)?;
        }
        let completed = self.entry.transaction_start.map(|first_offset| CompletedTransaction {
            producer: self.entry.id,
            first_offset,
            last_offset: offset,
            aborted: !marker.marker.committed,
        });
        self.entry.end_transaction(
            epoch,
            marker.marker.coordinator_epoch,
            Timestamp::to_raw(marker.timestamp),
        );
        Ok(completed)
    }

    fn check_marker(
        &self,
        epoch: i16,
        offset: Offset,
        marker: &EndMarker,
        version: Option<TransactionVersion>,
    ) -> Result<(), ProducerStateError> {
        let producer = self.entry.id;
        let Some(version) = version else {
            return Err(ProducerStateError::MissingTransactionVersion { producer, offset });
        };
        let known = self.entry.raw_epoch;
        // With epoch bumps, an equal epoch is valid only for a retried marker or at the maximum epoch.
        let equal_is_fine =
            !version.bumps_epochs() || self.entry.transaction_start.is_none() || epoch == i16::MAX;
        if epoch < known || (epoch == known && !equal_is_fine) {
            return Err(ProducerStateError::InvalidProducerEpoch { producer, offset, epoch, known });
        }
        let known = self.entry.raw_coordinator_epoch;
        if marker.marker.coordinator_epoch < known {
            let coordinator_epoch = marker.marker.coordinator_epoch;
            return Err(ProducerStateError::TransactionCoordinatorFenced {
                producer,
                offset,
                coordinator_epoch,
                known,
            });
        }
        Ok(())
    }

    fn check_sequence(&self, epoch: i16, first: i32, offset: Offset) -> Result<(), ProducerStateError> {
        let error = |expected| {
            let producer = self.entry.id;
            Err(ProducerStateError::OutOfOrderSequence { producer, offset, epoch, found: first, expected })
        };
        if let Some(verification) = &self.verification {
            if verification.bumps_epochs && self.committed_last_sequence.is_none() && first != 0 {
                return error(0);
            }
            if first > verification.lowest_sequence {
                return error(verification.lowest_sequence);
            }
        }
        let known = self.entry.raw_epoch;
        if epoch != known {
            // A new epoch starts at sequence 0. A producer with no known epoch may start at any sequence.
            return if first == 0 || known == -1 { Ok(()) } else { error(0) };
        }
        let committed = if epoch == self.committed_epoch { self.committed_last_sequence } else { None };
        let last = self.entry.raw_last_sequence().or(committed).unwrap_or(-1);
        if self.committed_epoch == -1 || Sequence::new(last).is_followed_by(Sequence::new(first)) {
            return Ok(());
        }
        error(if last == i32::MAX { 0 } else { last.wrapping_add(1) })
    }
}

/// Returns a batch's producer ID and base offset, or `None` if the ID is missing or negative.
fn producer_and_offset(header: &BatchHeader) -> Option<(ProducerId, Offset)> {
    let id = header.producer_id().filter(|id| id.get() >= 0)?;
    Some((id, header.base_offset()?))
}

/// Returns whether a transactional batch starts a transaction, because its producer has none open in this
/// epoch. Fails if the epoch is stale.
pub(super) fn check_start_of_transaction(
    committed: Option<&ProducerEntry>,
    epoch: i16,
    offset: Offset,
) -> Result<bool, ProducerStateError> {
    match committed {
        Some(entry) if entry.transaction_start.is_some() && entry.raw_epoch == epoch => Ok(false),
        Some(entry) => check_epoch(entry, epoch, offset).map(|()| true),
        None => Ok(true),
    }
}

fn check_epoch(entry: &ProducerEntry, epoch: i16, offset: Offset) -> Result<(), ProducerStateError> {
    let known = entry.raw_epoch;
    if epoch < known {
        return Err(ProducerStateError::InvalidProducerEpoch { producer: entry.id, offset, epoch, known });
    }
    Ok(())
}
