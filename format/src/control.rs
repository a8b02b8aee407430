//! Control record keys and transaction markers.
//!
//! A control record is an ordinary record whose key holds a version and a type. It is hidden from consumer
//! applications. Only the first record of a transaction marker batch is used. See [`kraft`](crate::kraft) for
//! the control records of the metadata log.

use std::fmt;

use bytes::BytesMut;

use crate::batch::builder::{BatchOptions, Producer, RecordBatchBuilder};
use crate::error::{DecodeError, EncodeError, Expected, Found, Place};
use crate::number::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Timestamp};

/// The type of a control record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ControlType {
    /// A transaction was aborted.
    Abort,
    /// A transaction was committed.
    Commit,
    /// A leader of the metadata quorum was elected.
    LeaderChange,
    /// A metadata snapshot begins.
    SnapshotHeader,
    /// A metadata snapshot ends.
    SnapshotFooter,
    /// The version of the quorum's protocol.
    KraftVersion,
    /// The voters of the quorum.
    KraftVoters,
    /// An unrecognized type. Readers skip it, and it cannot be encoded.
    Unknown(i16),
}

impl ControlType {
    /// Returns the type id stored in the record key.
    pub const fn get(self) -> i16 {
        match self {
            ControlType::Abort => 0,
            ControlType::Commit => 1,
            ControlType::LeaderChange => 2,
            ControlType::SnapshotHeader => 3,
            ControlType::SnapshotFooter => 4,
            ControlType::KraftVersion => 5,
            ControlType::KraftVoters => 6,
            ControlType::Unknown(raw) => raw,
        }
    }

    /// Converts a type id to a `ControlType`.
    pub const fn from_raw(raw: i16) -> ControlType {
        match raw {
            0 => ControlType::Abort,
            1 => ControlType::Commit,
            2 => ControlType::LeaderChange,
            3 => ControlType::SnapshotHeader,
            4 => ControlType::SnapshotFooter,
            5 => ControlType::KraftVersion,
            6 => ControlType::KraftVoters,
            raw => ControlType::Unknown(raw),
        }
    }

    /// Returns Kafka's name for the type, such as `LEADER_CHANGE`, or `UNKNOWN` if it is unrecognized.
    pub const fn name(self) -> &'static str {
        match self {
            ControlType::Abort => "ABORT",
            ControlType::Commit => "COMMIT",
            ControlType::LeaderChange => "LEADER_CHANGE",
            ControlType::SnapshotHeader => "SNAPSHOT_HEADER",
            ControlType::SnapshotFooter => "SNAPSHOT_FOOTER",
            ControlType::KraftVersion => "KRAFT_VERSION",
            ControlType::KraftVoters => "KRAFT_VOTERS",
            ControlType::Unknown(_) => "UNKNOWN",
        }
    }
}

impl fmt::Display for ControlType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The key of a control record.
#[allow(clippy::exhaustive_structs, reason = "later versions are read as this one")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ControlKey {
    /// The version of the key format. Writers use 0.
    pub version: i16,
    /// The type of the control record.
    pub kind: ControlType,
}

impl ControlKey {
    const LEN: usize = 4;

    /// Decodes a control record key. Newer versions are read with the version 0 layout, and trailing bytes
    /// are ignored.
    ///
    /// # Errors
    /// [`DecodeError::InvalidRecord`] if the key is shorter than 4 bytes or its version is negative.
    ///
    /// Source: Kafka `ControlRecordType.parseTypeId`.
    pub fn parse(key: &[u8]) -> Result<ControlKey, DecodeError> {
        let Some(&[a, b, c, d]) = key.first_chunk::<{ ControlKey::LEN }>() else {
            let found = Found::Bytes(key.len() as u64);
            return Err(DecodeError::invalid("control key", Place::Control(0), Expected::Bytes(4), found));
        };
        let version = checked_version("control key version", i16::from_be_bytes([a, b]))?;
        Ok(ControlKey { version, kind: ControlType::from_raw(i16::from_be_bytes([c, d])) })
    }

    /// Encodes the key.
    ///
    /// # Errors
    /// [`EncodeError::Contradiction`] if the type is unknown.
    pub fn encode(self) -> Result<[u8; 4], EncodeError> {
        if let ControlType::Unknown(_) = self.kind {
            return Err(EncodeError::Contradiction {
                what: "cannot encode a control record of unknown type",
            });
        }
        let ([a, b], [c, d]) = (self.version.to_be_bytes(), self.kind.get().to_be_bytes());
        Ok([a, b, c, d])
    }
}

fn checked_version(field: &'static str, version: i16) -> Result<i16, DecodeError> {
    if version < 0 {
        let found = Found::Value(i64::from(version));
        return Err(DecodeError::invalid(field, Place::Control(0), Expected::AtLeast(0), found));
    }
    Ok(version)
}

/// A control record that commits or aborts a transaction.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{Batch, EndTransactionMarker, Offset, ProducerEpoch, ProducerId, Timestamp};
///
/// let marker = EndTransactionMarker { committed: true, coordinator_epoch: 9 };
/// let producer = (ProducerId::new(1001), ProducerEpoch::new(2));
/// let mut bytes = BytesMut::new();
/// marker.encode_batch(Offset::new(103), Timestamp::new(1_000), None, producer, &mut bytes)?;
///
/// let batch = Batch::parse(&bytes)?.verify()?;
/// assert!(batch.is_control() && batch.is_transactional());
/// let mut scratch = Vec::new();
/// let record = batch.records(&mut scratch, 1 << 10)?.next().unwrap()?;
/// assert_eq!(EndTransactionMarker::parse(record.key(), record.value())?, marker);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[allow(clippy::exhaustive_structs, reason = "later versions are read as this one")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct EndTransactionMarker {
    /// `true` if the transaction was committed, `false` if it was aborted.
    pub committed: bool,
    /// The epoch of the transaction coordinator that wrote the marker.
    pub coordinator_epoch: i32,
}

impl EndTransactionMarker {
    const LEN: usize = 6;

    /// Decodes a marker from a record's key and value. Newer versions are read as version 0, and trailing
    /// bytes are ignored.
    ///
    /// # Errors
    /// - Any error from [`ControlKey::parse`].
    /// - [`DecodeError::IllegalArgument`] if the type is neither commit nor abort. This is checked before the
    ///   value.
    /// - [`DecodeError::InvalidRecord`] if the key or value is null, or the value is shorter than 6 bytes
    ///   (Kafka throws generic JVM exceptions for these), or the version is negative.
    ///
    /// Source: Kafka `EndTransactionMarker.deserialize`.
    pub fn parse(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<EndTransactionMarker, DecodeError> {
        let kind = ControlKey::parse(key.unwrap_or_default())?.kind;
        let committed = match kind {
            ControlType::Commit => true,
            ControlType::Abort => false,
            other => {
                return Err(DecodeError::illegal(
                    "control type",
                    Place::Control(2),
                    Expected::Words("0 (ABORT) or 1 (COMMIT)"),
                    Found::Value(i64::from(other.get())),
                ));
            }
        };
        let value = value.unwrap_or_default();
        let Some(&[a, b, c, d, e, f]) = value.first_chunk::<{ EndTransactionMarker::LEN }>() else {
            let found = Found::Bytes(value.len() as u64);
            let expected = Expected::Bytes(EndTransactionMarker::LEN as u64);
            return Err(DecodeError::invalid("marker value", Place::Control(0), expected, found));
        };
        checked_version("marker version", i16::from_be_bytes([a, b]))?;
        Ok(EndTransactionMarker { committed, coordinator_epoch: i32::from_be_bytes([c, d, e, f]) })
    }

    /// Returns [`ControlType::Commit`] or [`ControlType::Abort`].
    pub fn kind(&self) -> ControlType {
        if self.committed { ControlType::Commit } else { ControlType::Abort }
    }

    /// Encodes the marker as a record value.
    fn encode_value(&self) -> [u8; 6] {
        let [a, b, c, d] = self.coordinator_epoch.to_be_bytes();
        [0, 0, a, b, c, d]
    }

    /// Appends a control batch containing this marker to `out` and returns its size, which is 78 bytes.
    ///
    /// # Errors
    /// [`EncodeError::Contradiction`] if the producer id or epoch is -1, or
    /// [`EncodeError::NegativeTimestamp`] if the timestamp is below -1.
    ///
    /// Source: Kafka `MemoryRecords.withEndTransactionMarker`.
    pub fn encode_batch(
        &self,
        offset: Offset,
        timestamp: Timestamp,
        leader_epoch: Option<LeaderEpoch>,
        (id, epoch): (ProducerId, ProducerEpoch),
        out: &mut BytesMut,
    ) -> Result<usize, EncodeError> {
        let mut builder = RecordBatchBuilder::new(BatchOptions {
            base_offset: offset,
            leader_epoch,
            producer: Some(Producer { id, epoch, base_sequence: None }),
            transactional: true,
            control: true,
            ..BatchOptions::default()
        });
        builder.append_marker(Some(timestamp), self)?;
        finish_some(&mut builder, out)
    }
}

impl RecordBatchBuilder {
    /// Appends a commit or abort marker and returns its offset.
    ///
    /// # Errors
    /// [`EncodeError::Contradiction`] unless this is a transactional control batch with a producer id, or any
    /// error from [`append_at`](RecordBatchBuilder::append_at).
    ///
    /// Source: Kafka `MemoryRecordsBuilder.appendEndTxnMarker`.
    pub fn append_marker(
        &mut self,
        timestamp: Option<Timestamp>,
        marker: &EndTransactionMarker,
    ) -> Result<Offset, EncodeError> {
        let options = self.options();
        if !options.transactional || options.producer.is_none_or(|producer| producer.id.get() == -1) {
            return Err(EncodeError::Contradiction {
                what: "a transaction marker requires a transactional batch with a producer id",
            });
        }
        self.append_control(timestamp, marker.kind(), &marker.encode_value())
    }

    /// Appends a control record and returns its offset.
    ///
    /// # Errors
    /// [`EncodeError::Contradiction`] if this is not a control batch, the type is unknown, or a leader change
    /// has no leader epoch. Also returns any error from [`append_at`](RecordBatchBuilder::append_at).
    #[doc(hidden)]
    pub fn append_control(
        &mut self,
        timestamp: Option<Timestamp>,
        kind: ControlType,
        value: &[u8],
    ) -> Result<Offset, EncodeError> {
        if !self.options().control {
            return Err(EncodeError::Contradiction {
                what: "cannot append a control record to a data batch",
            });
        }
        if kind == ControlType::LeaderChange && self.options().leader_epoch.is_none() {
            return Err(EncodeError::Contradiction {
                what: "a leader change record requires a batch with a leader epoch",
            });
        }
        let key = ControlKey { version: 0, kind }.encode()?;
        self.append(timestamp, Some(&key), Some(value), &[])
    }
}

/// Finishes a batch that is known to be non-empty.
pub(crate) fn finish_some(
    builder: &mut RecordBatchBuilder,
    out: &mut BytesMut,
) -> Result<usize, EncodeError> {
    Ok(builder.finish(out)?.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_keys_allow_newer_versions_and_unknown_types() {
        assert_eq!(ControlKey::parse(&[0, 0, 0]).unwrap_err().kafka_name(), "InvalidRecordException");
        let later = ControlKey::parse(&[0, 5, 0, 1, 9, 9]).unwrap();
        assert_eq!((later.version, later.kind), (5, ControlType::Commit));
        let unknown = ControlKey::parse(&[0, 0, 1, 0x51]).unwrap();
        assert_eq!(unknown.kind, ControlType::Unknown(337));
        assert_eq!(unknown.kind.name(), "UNKNOWN");
        assert_eq!(unknown.encode().unwrap_err().kafka_name(), "IllegalArgumentException");
        assert!(ControlKey::parse(&[0xff, 0xff, 0, 0]).is_err());
    }

    #[test]
    fn marker_values_allow_newer_versions_but_not_truncation() {
        let commit = &[0, 0, 0, 1][..];
        let marker = EndTransactionMarker::parse(Some(commit), Some(&[0, 5, 0, 0, 0, 9, 1, 2])).unwrap();
        assert_eq!(marker, EndTransactionMarker { committed: true, coordinator_epoch: 9 });
        let refused =
            |value: Option<&[u8]>| EndTransactionMarker::parse(Some(commit), value).unwrap_err().kafka_name();
        assert_eq!(refused(Some(&[0xff, 0xff, 0, 0, 0, 9])), "InvalidRecordException");
        for len in 0..6 {
            assert_eq!(refused(Some(&[0; 6][..len])), "InvalidRecordException");
        }
        assert_eq!(refused(None), "InvalidRecordException");
    }

    #[test]
    fn marker_type_is_checked_before_its_value() {
        let error = EndTransactionMarker::parse(Some(&[0, 0, 0, 7]), Some(&[])).unwrap_err();
        assert_eq!(error.kafka_name(), "IllegalArgumentException");
    }
}
