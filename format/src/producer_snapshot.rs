//! Encoding and decoding of producer snapshots.
//!
//! | position | bytes | field |
//! |---|---|---|
//! | 0 | 2 | version, 1 |
//! | 2 | 4 | CRC-32C of all following bytes |
//! | 6 | 4 | number of entries |
//! | 10 | 46 each | producer id 8, epoch 2, last sequence 4, last offset 8, offset delta 4, timestamp 8, coordinator epoch 4, first offset of the open transaction 8 |
//!
//! Only each producer's last batch is stored. Absent values are written as -1. Any negative batch or
//! transaction offset is read as absent.
//!
//! Source: Kafka `ProducerStateManager.writeSnapshot`, `readSnapshot`.

use std::fmt;

use crate::crc;
use crate::error::debug_as_message;
use crate::number::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

/// The state of one producer in a snapshot.
#[allow(clippy::exhaustive_structs, reason = "an entry of version 1 has these fields")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotEntry {
    /// The producer id.
    pub producer_id: ProducerId,
    /// The producer epoch, or `None` if no batch or marker has set it.
    pub producer_epoch: Option<ProducerEpoch>,
    /// The producer's last data batch, if any.
    pub last_batch: Option<SnapshotBatch>,
    /// The timestamp of the producer's last batch or transaction marker.
    pub timestamp: Option<Timestamp>,
    /// The epoch of the coordinator that wrote the producer's last transaction marker.
    pub coordinator_epoch: Option<i32>,
    /// The first offset of the producer's open transaction, if any.
    pub transaction_start: Option<Offset>,
}

impl SnapshotEntry {
    /// Returns the byte position of entry number `index` in a snapshot file.
    #[doc(hidden)]
    pub const fn position(index: usize) -> usize {
        HEADER_LEN + index * ENTRY_LEN
    }
}

/// The metadata of a producer's last data batch, as stored in a snapshot.
#[allow(clippy::exhaustive_structs, reason = "an entry of version 1 has these fields")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotBatch {
    /// The sequence number of the last record, or `None` for a batch without one, such as a coordinator's.
    pub last_sequence: Option<Sequence>,
    /// The last offset of the batch.
    pub last_offset: Offset,
    /// The last offset minus the base offset.
    pub offset_delta: i32,
}

const VERSION: i16 = 1;

const VERSION_AT: usize = 0;
const CRC_AT: usize = VERSION_AT + 2;
const COUNT_AT: usize = CRC_AT + 4;
/// The size of the version, the checksum and the number of entries.
#[doc(hidden)]
pub const HEADER_LEN: usize = COUNT_AT + 4;
const _: () = assert!(HEADER_LEN == 10);

const ID_AT: usize = 0;
const EPOCH_AT: usize = ID_AT + 8;
const LAST_SEQUENCE_AT: usize = EPOCH_AT + 2;
const LAST_OFFSET_AT: usize = LAST_SEQUENCE_AT + 4;
const OFFSET_DELTA_AT: usize = LAST_OFFSET_AT + 8;
const TIMESTAMP_AT: usize = OFFSET_DELTA_AT + 4;
const COORDINATOR_EPOCH_AT: usize = TIMESTAMP_AT + 8;
const TRANSACTION_START_AT: usize = COORDINATOR_EPOCH_AT + 4;
/// The size of one producer's entry.
#[doc(hidden)]
pub const ENTRY_LEN: usize = TRANSACTION_START_AT + 8;
const _: () = assert!(ENTRY_LEN == 46);

/// Encodes `entries` as a producer snapshot, preserving their order.
pub fn encode_snapshot(entries: impl IntoIterator<Item = SnapshotEntry>) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_LEN];
    let mut count: i32 = 0;
    for entry in entries {
        let (sequence, offset, delta) = match entry.last_batch {
            Some(batch) => {
                (Sequence::to_raw(batch.last_sequence), batch.last_offset.get(), batch.offset_delta)
            }
            None => (-1, -1, 0),
        };
        bytes.extend(entry.producer_id.get().to_be_bytes());
        bytes.extend(ProducerEpoch::to_raw(entry.producer_epoch).to_be_bytes());
        bytes.extend(sequence.to_be_bytes());
        bytes.extend(offset.to_be_bytes());
        bytes.extend(delta.to_be_bytes());
        bytes.extend(Timestamp::to_raw(entry.timestamp).to_be_bytes());
        bytes.extend(entry.coordinator_epoch.unwrap_or(-1).to_be_bytes());
        bytes.extend(entry.transaction_start.map_or(-1, Offset::get).to_be_bytes());
        count += 1;
    }
    bytes[VERSION_AT..CRC_AT].copy_from_slice(&VERSION.to_be_bytes());
    bytes[COUNT_AT..HEADER_LEN].copy_from_slice(&count.to_be_bytes());
    let crc = crc::crc32c(&bytes[COUNT_AT..]);
    bytes[CRC_AT..COUNT_AT].copy_from_slice(&crc.to_be_bytes());
    bytes
}

/// Decodes a producer snapshot and verifies its checksum.
///
/// ```
/// use kseg_format::producer_snapshot::{SnapshotBatch, SnapshotEntry, decode_snapshot, encode_snapshot};
/// use kseg_format::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};
///
/// let producer = SnapshotEntry {
///     producer_id: ProducerId::new(1001),
///     producer_epoch: Some(ProducerEpoch::new(2)),
///     last_batch: Some(SnapshotBatch {
///         last_sequence: Some(Sequence::new(9)),
///         last_offset: Offset::new(102),
///         offset_delta: 2,
///     }),
///     timestamp: Some(Timestamp::new(1_700_000_000_001)),
///     coordinator_epoch: None,
///     transaction_start: Some(Offset::new(100)),
/// };
/// let bytes = encode_snapshot([producer]);
/// assert_eq!(decode_snapshot(&bytes)?, [producer]);
/// assert!(decode_snapshot(&bytes[..bytes.len() - 1]).is_err());
/// # Ok::<(), kseg_format::producer_snapshot::SnapshotError>(())
/// ```
///
/// # Errors
/// [`SnapshotError`] if the snapshot is corrupt. The caller should delete it and use an older snapshot or
/// replay the log.
pub fn decode_snapshot(bytes: &[u8]) -> Result<Vec<SnapshotEntry>, SnapshotError> {
    let short = |needed: usize| SnapshotError::Short { needed: needed as u64, found: bytes.len() as u64 };
    let version = bytes.first_chunk().ok_or_else(|| short(HEADER_LEN))?;
    let version = i16::from_be_bytes(*version);
    if version != VERSION {
        return Err(SnapshotError::Version { expected: VERSION, found: version });
    }
    if bytes.len() < HEADER_LEN {
        return Err(short(HEADER_LEN));
    }
    let count = i32::from_be_bytes(field(bytes, COUNT_AT));
    let entries_len = usize::try_from(count)
        .ok()
        .and_then(|count| count.checked_mul(ENTRY_LEN))
        .ok_or(SnapshotError::Count { found: count })?;
    let body = &bytes[HEADER_LEN..];
    let entries = body.get(..entries_len).ok_or_else(|| short(HEADER_LEN.saturating_add(entries_len)))?;

    let expected = u32::from_be_bytes(field(bytes, CRC_AT));
    let found = crc::crc32c(&bytes[COUNT_AT..]);
    if expected != found {
        return Err(SnapshotError::Crc { expected, found });
    }
    Ok(entries.chunks_exact(ENTRY_LEN).map(entry).collect())
}

fn entry(bytes: &[u8]) -> SnapshotEntry {
    let offset_at =
        |at| Some(i64::from_be_bytes(field(bytes, at))).filter(|offset| *offset >= 0).map(Offset::new);
    let last_batch = offset_at(LAST_OFFSET_AT).map(|last_offset| SnapshotBatch {
        last_sequence: Sequence::from_raw(i32::from_be_bytes(field(bytes, LAST_SEQUENCE_AT))),
        last_offset,
        offset_delta: i32::from_be_bytes(field(bytes, OFFSET_DELTA_AT)),
    });
    let coordinator_epoch = i32::from_be_bytes(field(bytes, COORDINATOR_EPOCH_AT));
    SnapshotEntry {
        producer_id: ProducerId::new(i64::from_be_bytes(field(bytes, ID_AT))),
        producer_epoch: ProducerEpoch::from_raw(i16::from_be_bytes(field(bytes, EPOCH_AT))),
        last_batch,
        timestamp: Timestamp::from_raw(i64::from_be_bytes(field(bytes, TIMESTAMP_AT))),
        coordinator_epoch: (coordinator_epoch != -1).then_some(coordinator_epoch),
        transaction_start: offset_at(TRANSACTION_START_AT),
    }
}

/// Reads `N` bytes at `at`. The caller must have checked the bounds.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}

/// An error from decoding a producer snapshot.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The snapshot is too short for its header or its entry count.
    Short {
        /// The required size in bytes.
        needed: u64,
        /// The actual size in bytes.
        found: u64,
    },
    /// The snapshot has an unsupported version.
    Version {
        /// The supported version.
        expected: i16,
        /// The version stored in the snapshot.
        found: i16,
    },
    /// The entry count is negative.
    Count {
        /// The entry count stored in the snapshot.
        found: i32,
    },
    /// The checksum does not match. It also covers any bytes after the last entry.
    Crc {
        /// The checksum stored in the snapshot.
        expected: u32,
        /// The checksum computed from the data.
        found: u32,
    },
}

debug_as_message!(SnapshotError);

impl SnapshotError {
    /// Returns the class name, without its package, of the exception that Kafka throws for this error.
    pub fn kafka_name(&self) -> &'static str {
        "CorruptSnapshotException"
    }
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SnapshotError::Short { needed, found } => {
                write!(
                    f,
                    "truncated producer snapshot at byte {found}: expected {needed} bytes, found {found}"
                )
            }
            SnapshotError::Version { expected, found } => {
                write!(
                    f,
                    "unsupported version at byte 0 of the producer snapshot: expected {expected}, found {found}"
                )
            }
            SnapshotError::Count { found } => {
                write!(
                    f,
                    "invalid number of entries at byte 6 of the producer snapshot: expected 0 or more, found {found}"
                )
            }
            SnapshotError::Crc { expected, found } => {
                write!(
                    f,
                    "checksum mismatch at byte 2 of the producer snapshot: expected {expected:#010x}, found {found:#010x}"
                )
            }
        }
    }
}

impl std::error::Error for SnapshotError {}

#[cfg(test)]
mod tests;
