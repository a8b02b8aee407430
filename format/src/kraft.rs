//! Records of the KRaft metadata log.
//!
//! [`Message`] represents the control records: leader changes, snapshot boundaries, the protocol version and
//! the voter set. [`MetadataRecord`] decodes the data records.
//!
//! Control record values always use schema version 0, regardless of their leading version field. Lists and
//! strings are prefixed with their length plus one. Every struct ends with tagged fields, which are skipped.
//!
//! ```
//! use bytes::BytesMut;
//! use kseg_format::kraft::Message;
//! use kseg_format::{Batch, ControlKey, LeaderEpoch, Offset, Timestamp};
//!
//! let message = Message::KraftVersion { version: 0, kraft_version: 1 };
//! let mut bytes = BytesMut::new();
//! message.encode_batch(Offset::new(7), Timestamp::new(1_000), Some(LeaderEpoch::new(3)), &mut bytes)?;
//!
//! let mut scratch = Vec::new();
//! let record = Batch::parse(&bytes)?.verify()?.records(&mut scratch, 1 << 10)?.next().unwrap()?;
//! let kind = ControlKey::parse(record.key().unwrap_or_default())?.kind;
//! assert_eq!(Message::parse(kind, record.value().unwrap_or_default())?, message);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Source: Kafka `ControlRecordUtils`, `LeaderChangeMessage.json`, `SnapshotHeaderRecord.json`,
//! `SnapshotFooterRecord.json`, `KRaftVersionRecord.json`, `VotersRecord.json`.

mod metadata;
pub(crate) mod wire;

use bytes::BytesMut;

use crate::batch::builder::{BatchOptions, RecordBatchBuilder};
use crate::control::{ControlType, finish_some};
use crate::error::{DecodeError, EncodeError, Expected, Found, Place};
use crate::number::{LeaderEpoch, Offset, Timestamp};
use crate::uuid::Uuid;
pub use metadata::MetadataRecord;
use wire::{Reader, Writer};

/// The value of a control record of the metadata log.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Message {
    /// A leader was elected.
    LeaderChange(LeaderChange),
    /// A snapshot begins.
    SnapshotHeader {
        /// The message's version field.
        version: i16,
        /// The append time of the last record included in the snapshot.
        last_contained_log_timestamp: Timestamp,
    },
    /// A snapshot ends.
    SnapshotFooter {
        /// The message's version field.
        version: i16,
    },
    /// The version of the quorum's protocol.
    KraftVersion {
        /// The message's version field.
        version: i16,
        /// The KRaft protocol version.
        kraft_version: i16,
    },
    /// The set of voters in the quorum.
    Voters(Voters),
}

/// A control record that announces a newly elected leader.
#[allow(clippy::exhaustive_structs, reason = "schema version 0 has these fields")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderChange {
    /// The message's version field.
    pub version: i16,
    /// The node id of the new leader.
    pub leader_id: i32,
    /// The ids of all voters.
    pub voters: Vec<i32>,
    /// The ids of the voters that voted for the leader.
    pub granting_voters: Vec<i32>,
}

/// The voters of the quorum.
#[allow(clippy::exhaustive_structs, reason = "schema version 0 has these fields")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Voters {
    /// The message's version field.
    pub version: i16,
    /// The voters.
    pub voters: Vec<Voter>,
}

/// A voter of the quorum.
#[allow(clippy::exhaustive_structs, reason = "schema version 0 has these fields")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Voter {
    /// The voter's node id.
    pub id: i32,
    /// The id of the voter's metadata directory.
    pub directory_id: Uuid,
    /// The endpoints on which the voter listens.
    pub endpoints: Vec<Endpoint>,
    /// The lowest KRaft protocol version that the voter supports.
    pub min_version: i16,
    /// The highest KRaft protocol version that the voter supports.
    pub max_version: i16,
}

/// A network endpoint of a voter.
#[allow(clippy::exhaustive_structs, reason = "schema version 0 has these fields")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    /// The listener's name.
    pub name: String,
    /// The host.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl Message {
    /// Returns the control record type of this message.
    pub fn kind(&self) -> ControlType {
        match self {
            Message::LeaderChange(_) => ControlType::LeaderChange,
            Message::SnapshotHeader { .. } => ControlType::SnapshotHeader,
            Message::SnapshotFooter { .. } => ControlType::SnapshotFooter,
            Message::KraftVersion { .. } => ControlType::KraftVersion,
            Message::Voters(_) => ControlType::KraftVoters,
        }
    }

    /// Decodes the value of a control record of type `kind`. Trailing bytes are ignored.
    ///
    /// # Errors
    /// [`DecodeError::IllegalArgument`] if `kind` is a transaction marker or unknown, or
    /// [`DecodeError::InvalidRecord`] if the value is malformed.
    pub fn parse(kind: ControlType, value: &[u8]) -> Result<Message, DecodeError> {
        let mut reader = Reader::new(value);
        match kind {
            ControlType::Abort | ControlType::Commit | ControlType::Unknown(_) => Err(DecodeError::illegal(
                "control type",
                Place::Control(2),
                Expected::Between(2, 6),
                Found::Value(i64::from(kind.get())),
            )),
            ControlType::LeaderChange => reader.leader_change().map(Message::LeaderChange),
            ControlType::SnapshotHeader => {
                let version = reader.i16("version")?;
                let last_contained_log_timestamp =
                    Timestamp::new(reader.i64("last contained log timestamp")?);
                reader.tagged_fields()?;
                Ok(Message::SnapshotHeader { version, last_contained_log_timestamp })
            }
            ControlType::SnapshotFooter => {
                let version = reader.i16("version")?;
                reader.tagged_fields()?;
                Ok(Message::SnapshotFooter { version })
            }
            ControlType::KraftVersion => {
                let (version, kraft_version) = (reader.i16("version")?, reader.i16("kraft version")?);
                reader.tagged_fields()?;
                Ok(Message::KraftVersion { version, kraft_version })
            }
            ControlType::KraftVoters => reader.voters().map(Message::Voters),
        }
    }

    /// Encodes the message as a record value.
    fn encode_value(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        match self {
            Message::LeaderChange(message) => writer.leader_change(message),
            Message::SnapshotHeader { version, last_contained_log_timestamp } => {
                writer.i16(*version);
                writer.i64(last_contained_log_timestamp.get());
                writer.tagged_fields();
            }
            Message::SnapshotFooter { version } => {
                writer.i16(*version);
                writer.tagged_fields();
            }
            Message::KraftVersion { version, kraft_version } => {
                writer.i16(*version);
                writer.i16(*kraft_version);
                writer.tagged_fields();
            }
            Message::Voters(message) => writer.voters(message),
        }
        writer.bytes
    }

    /// Appends a control batch containing this message to `out` and returns its size.
    ///
    /// # Errors
    /// [`EncodeError::Contradiction`] if a leader change has no leader epoch, or
    /// [`EncodeError::NegativeTimestamp`] if the timestamp is below -1.
    ///
    /// Source: Kafka `MemoryRecords.withLeaderChangeMessage` and its siblings.
    pub fn encode_batch(
        &self,
        offset: Offset,
        timestamp: Timestamp,
        leader_epoch: Option<LeaderEpoch>,
        out: &mut BytesMut,
    ) -> Result<usize, EncodeError> {
        let mut builder = RecordBatchBuilder::new(BatchOptions {
            base_offset: offset,
            leader_epoch,
            control: true,
            ..BatchOptions::default()
        });
        builder.append_control(Some(timestamp), self.kind(), &self.encode_value())?;
        finish_some(&mut builder, out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(message: &Message, bytes: &[u8]) {
        assert_eq!(message.encode_value(), bytes);
        assert_eq!(Message::parse(message.kind(), bytes).as_ref(), Ok(message));
        for cut in 0..bytes.len() {
            let error = Message::parse(message.kind(), &bytes[..cut]).unwrap_err();
            assert_eq!(error.kafka_name(), "InvalidRecordException");
        }
    }

    #[test]
    fn the_five_messages_have_the_bytes_that_kafka_writes() {
        round_trip(
            &Message::LeaderChange(LeaderChange {
                version: 0,
                leader_id: 1,
                voters: vec![1, 2],
                granting_voters: vec![1],
            }),
            &[0, 0, 0, 0, 0, 1, 3, 0, 0, 0, 1, 0, 0, 0, 0, 2, 0, 2, 0, 0, 0, 1, 0, 0],
        );
        round_trip(
            &Message::SnapshotHeader {
                version: 0,
                last_contained_log_timestamp: Timestamp::new(1_700_000_000_000),
            },
            &[0, 0, 0, 0, 0x01, 0x8b, 0xcf, 0xe5, 0x68, 0, 0],
        );
        round_trip(&Message::SnapshotFooter { version: 0 }, &[0, 0, 0]);
        round_trip(&Message::KraftVersion { version: 0, kraft_version: 1 }, &[0, 0, 0, 1, 0]);
        let directory_id = Uuid::from_bytes(1u128.to_be_bytes());
        let endpoint = Endpoint { name: "C".to_owned(), host: "h".to_owned(), port: 9093 };
        let mut bytes = vec![0, 0, 2, 0, 0, 0, 1];
        bytes.extend(directory_id.to_bytes());
        bytes.extend([2, 2, 0x43, 2, 0x68, 0x23, 0x85, 0, 0, 0, 0, 1, 0, 0, 0]);
        round_trip(
            &Message::Voters(Voters {
                version: 0,
                voters: vec![Voter {
                    id: 1,
                    directory_id,
                    endpoints: vec![endpoint],
                    min_version: 0,
                    max_version: 1,
                }],
            }),
            &bytes,
        );
    }

    #[test]
    fn unknown_tags_are_skipped_and_bad_lengths_rejected() {
        // One tagged field, number 5, of two bytes.
        let parsed = Message::parse(ControlType::SnapshotFooter, &[0, 0, 1, 5, 2, 0xaa, 0xbb]);
        assert_eq!(parsed, Ok(Message::SnapshotFooter { version: 0 }));
        let forged = [0, 0, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff, 0x0f, 0, 0, 0, 1];
        assert!(Message::parse(ControlType::LeaderChange, &forged).is_err());
    }

    #[test]
    fn errors_report_their_position() {
        let refused =
            |bytes: &[u8]| Message::parse(ControlType::LeaderChange, bytes).unwrap_err().to_string();
        // Two voters in two bytes, and three.
        let message = "voter id at byte 7 of the control record: expected 4 bytes, found 2 bytes";
        assert_eq!(refused(&[0, 0, 0, 0, 0, 1, 3, 0, 0]), message);
        let message = "voters at byte 7 of the control record: expected 1 to 3, found 4";
        assert_eq!(refused(&[0, 0, 0, 0, 0, 1, 4, 0, 0]), message);
    }

    #[test]
    fn commit_marker_is_not_a_kraft_message() {
        let error = Message::parse(ControlType::Commit, &[]).unwrap_err();
        assert_eq!(error.kafka_name(), "IllegalArgumentException");
    }
}
