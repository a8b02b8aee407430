//! The initial, read-only validation of a leader or follower append.

use std::error::Error;
use std::fmt;

use crate::batches::Batches;
use crate::codec::{Codec, Magic};
use crate::error::{DecodeError, debug_as_message};
use crate::number::{LeaderEpoch, Offset, Timestamp};
use crate::origin::Origin;

/// Settings for [`scan_append`].
#[allow(clippy::exhaustive_structs, reason = "constructed by callers")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanRules {
    /// The source of the append.
    pub origin: Origin,
    /// The current leader epoch or, for a follower, the epoch of its fetch request.
    pub leader_epoch: LeaderEpoch,
    /// The maximum batch size in bytes (`max.message.bytes`). It is not enforced for followers.
    pub batch_size_max: u64,
}

/// A summary of the batches accepted by [`scan_append`].
#[non_exhaustive]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scanned {
    /// The base offset of the first batch, or `None` for magic 0 and 1.
    pub first_offset: Option<Offset>,
    /// Last offset of the first batch.
    pub first_batch_last: Offset,
    /// Last offset of the last batch.
    pub last_offset: Offset,
    /// The largest batch timestamp, or `None` if all are missing or negative.
    pub max_timestamp: Option<Timestamp>,
    /// The length in bytes of the accepted batches. Any later bytes must not be appended.
    pub valid_bytes: usize,
    /// The codec of the last compressed batch, or [`Codec::None`] if no batch is compressed.
    pub source_codec: Codec,
    /// The leader epoch shared by all batches, or `None` if the epochs differ or one is unset.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Whether any batch has a producer id.
    pub any_producer: bool,
}

/// Checks the framing, checksums, sizes and order of the batches in an append, without decoding records.
///
/// An incomplete trailing batch is ignored. For a follower, the scan also stops before the first batch with a
/// leader epoch newer than `rules.leader_epoch`. Returns `None` if there is no batch to append.
///
/// A leader then calls [`assign_offsets`](super::assign_offsets). A follower stores the valid bytes
/// unchanged, provided that the first offset is not below its log end offset. If the first offset is unknown,
/// it compares the first batch's last offset instead.
///
/// # Errors
/// [`ScanError`] for the first invalid batch. The checks run in this order: leader epoch, base offset, size,
/// checksum, codec, offset order, last offset.
///
/// Source: Kafka `UnifiedLog.analyzeAndValidateRecords`.
pub fn scan_append(batches: &[u8], rules: &ScanRules) -> Result<Option<Scanned>, ScanError> {
    let mut seen: Option<Scanned> = None;
    let mut walk = Batches::partial(batches);
    loop {
        let position = walk.position();
        let decode = |source| ScanError::Decode { position, source };
        let Some(batch) = walk.next() else { break };
        let batch = batch.map_err(decode)?;
        let header = *batch.header();
        let epoch = header.leader_epoch();
        if rules.origin == Origin::RaftLeader && epoch != Some(rules.leader_epoch) {
            return Err(ScanError::LeaderEpoch { position, expected: rules.leader_epoch, found: epoch });
        }
        let base = header.base_offset();
        if rules.origin == Origin::Client && header.magic() == Magic::V2 && base != Some(Offset::ZERO) {
            let found = base.unwrap_or(header.last_offset());
            return Err(ScanError::BaseOffset { position, found });
        }
        if rules.origin == Origin::Replication && epoch > Some(rules.leader_epoch) {
            break;
        }
        let size = header.size();
        if rules.origin != Origin::Replication && size as u64 > rules.batch_size_max {
            return Err(ScanError::TooLarge { position, size, limit: rules.batch_size_max });
        }
        batch.verify().map_err(decode)?;
        let codec = header.codec().map_err(decode)?;
        let before = seen.map_or(Offset::new(-1), |seen| seen.last_offset);
        let given = matches!(rules.origin, Origin::Replication | Origin::RaftLeader);
        if given && header.last_offset() <= before {
            return Err(ScanError::OutOfOrder { position, before, last_offset: header.last_offset() });
        }
        // Kafka lacks this check. Run it last, so that batches Kafka also rejects get Kafka's error.
        if let Some(base) = base.filter(|base| header.last_offset() < *base) {
            return Err(ScanError::LastOffset { position, base, found: header.last_offset() });
        }
        let seen = seen.get_or_insert(Scanned {
            first_offset: base.filter(|_| header.magic() == Magic::V2),
            first_batch_last: header.last_offset(),
            last_offset: header.last_offset(),
            max_timestamp: None,
            valid_bytes: 0,
            source_codec: Codec::None,
            leader_epoch: epoch,
            any_producer: false,
        });
        seen.any_producer |= header.producer_id().is_some();
        if epoch != seen.leader_epoch {
            seen.leader_epoch = None;
        }
        seen.last_offset = header.last_offset();
        // Ignore negative timestamps.
        seen.max_timestamp = seen.max_timestamp.max(header.max_timestamp().filter(|time| time.get() >= 0));
        seen.valid_bytes = walk.position();
        if codec != Codec::None {
            seen.source_codec = codec;
        }
    }
    Ok(seen)
}

/// An error from [`scan_append`], identifying the first invalid batch.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScanError {
    /// The batch is malformed or its checksum does not match.
    Decode {
        /// The byte position of the batch in the input.
        position: usize,
        /// The underlying decoding error.
        source: DecodeError,
    },
    /// A batch appended by the KRaft leader does not have that leader's epoch. Kafka:
    /// `InvalidRecordException`.
    LeaderEpoch {
        /// The byte position of the batch in the input.
        position: usize,
        /// The leader's epoch.
        expected: LeaderEpoch,
        /// The epoch in the batch header.
        found: Option<LeaderEpoch>,
    },
    /// A client's batch does not begin at offset 0. Kafka: `InvalidRecordException`.
    BaseOffset {
        /// The byte position of the batch in the input.
        position: usize,
        /// The base offset of the batch.
        found: Offset,
    },
    /// The batch's last offset is less than its base offset. Reported as `InvalidRecordException`, although
    /// Kafka accepts this in a follower append.
    LastOffset {
        /// The byte position of the batch in the input.
        position: usize,
        /// The base offset of the batch.
        base: Offset,
        /// The last offset of the batch.
        found: Offset,
    },
    /// The batch exceeds the size limit. Kafka: `RecordTooLargeException`.
    TooLarge {
        /// The byte position of the batch in the input.
        position: usize,
        /// The size of the batch in bytes.
        size: usize,
        /// The maximum batch size in bytes.
        limit: u64,
    },
    /// The batch's last offset is negative or not greater than the previous batch's. Kafka:
    /// `OffsetsOutOfOrderException`.
    OutOfOrder {
        /// The byte position of the batch in the input.
        position: usize,
        /// The last offset of the previous batch, or -1 if this is the first batch.
        before: Offset,
        /// The last offset of the batch.
        last_offset: Offset,
    },
}

debug_as_message!(ScanError);

impl ScanError {
    /// Returns the byte position of the invalid batch in the input.
    pub fn position(&self) -> usize {
        match self {
            ScanError::Decode { position, .. }
            | ScanError::LeaderEpoch { position, .. }
            | ScanError::BaseOffset { position, .. }
            | ScanError::LastOffset { position, .. }
            | ScanError::TooLarge { position, .. }
            | ScanError::OutOfOrder { position, .. } => *position,
        }
    }

    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            ScanError::Decode { source, .. } => source.kafka_name(),
            ScanError::LeaderEpoch { .. } | ScanError::BaseOffset { .. } | ScanError::LastOffset { .. } => {
                "InvalidRecordException"
            }
            ScanError::TooLarge { .. } => "RecordTooLargeException",
            ScanError::OutOfOrder { .. } => "OffsetsOutOfOrderException",
        }
    }
}

impl fmt::Display for ScanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid batch at byte {}: ", self.position())?;
        match self {
            ScanError::Decode { .. } => f.write_str("decoding failed"),
            ScanError::LeaderEpoch { expected, found, .. } => {
                let found = LeaderEpoch::to_raw(*found);
                write!(f, "leader epoch: expected {expected}, found {found}")
            }
            ScanError::BaseOffset { found, .. } => write!(f, "base offset: expected 0, found {found}"),
            ScanError::LastOffset { base, found, .. } => {
                write!(f, "last offset: expected at least the base offset {base}, found {found}")
            }
            ScanError::TooLarge { size, limit, .. } => {
                write!(f, "size of {size} bytes exceeds the limit of {limit} bytes")
            }
            ScanError::OutOfOrder { before, last_offset, .. } => {
                write!(f, "out of order: last offset {last_offset} must be greater than {before}")
            }
        }
    }
}

impl Error for ScanError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            ScanError::Decode { source, .. } => Some(source),
            _ => None,
        }
    }
}
