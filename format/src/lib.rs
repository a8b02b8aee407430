//! Encoding, decoding and validation of Kafka record batches.
//!
//! A batch is a header followed by records. Kafka uses the same format on disk and on the wire. This crate
//! works on byte buffers and does no I/O. It reads all three format versions (magic 0, 1 and 2).
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! This prints the records of a broker's segment. [`RecordBatchBuilder`] writes a batch.
//!
//! # Items by task
//! | Task | Items |
//! |---|---|
//! | Read batches | [`Batches`], [`Batch`], [`CheckedBatch`], [`BatchHeader`], [`Attributes`], [`DecodeError`], [`NewerFormat`] |
//! | Read records | [`Records`], [`Record`], [`Headers`], [`OwnedRecord`], [`RecordStream`] |
//! | Write and compress | [`RecordBatchBuilder`], [`BatchOptions`], [`Codec`], [`Producer`], [`EncodeError`], [`legacy`] |
//! | Copy or edit a batch | [`BatchOptions::from_header`], [`RecordBatchBuilder::append_record`], [`BatchMut`] |
//! | Remove records | [`filter`] |
//! | Find and check batches in a file | [`framing`], [`BatchChecksum`] |
//! | Validate an append | [`validate`] |
//! | Use header values | [`Offset`], [`Timestamp`], [`LeaderEpoch`], [`ProducerId`], [`ProducerEpoch`], [`Sequence`], [`Magic`] |
//! | Decode Kafka's own records | [`EndTransactionMarker`], [`ControlKey`], [`internal_topics`], [`kraft`] |
//! | Store producer state | [`producer_snapshot`], [`transaction_index`] |
//! | Store checkpoints and metadata | [`checkpoint`], [`metadata_files`] |
//!
//! Corrupt input never causes a panic or an allocation based on an unchecked length field. The decoders know the records of
//! Kafka 4.4. Input that Kafka rejects is rejected, and [`DecodeError::kafka_name`] returns the matching exception. Input that
//! Kafka accepts is decoded identically, except for a few malformed cases listed in the README.
//!
//! The features `gzip`, `snappy`, `lz4` and `zstd` enable the codecs, and are on by default. The README lists the others.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod batch;
mod batches;
pub mod checkpoint;
mod codec;
mod compression;
mod control;
mod crc;
mod error;
pub mod filter;
pub mod framing;
mod header_positions;
pub mod internal_topics;
pub mod kraft;
pub mod legacy;
pub mod metadata_files;
mod newer;
mod number;
mod origin;
pub mod producer_snapshot;
mod record;
mod records;
#[cfg(test)]
mod test_sample;
#[cfg(feature = "testing")]
pub mod testing;
mod topic_partition;
pub mod transaction_index;
mod uuid;
pub mod validate;
mod varint;

pub use batch::builder::{BatchOptions, Producer, RecordBatchBuilder};
pub use batch::header::{BATCH_OVERHEAD, BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD, MIN_SIZE_FIELD};
pub use batch::mutate::BatchMut;
pub use batch::{Attributes, Batch, CheckedBatch};
pub use batches::Batches;
pub use codec::{Codec, Magic, TimestampType, UnknownCodecName};
pub use control::{ControlKey, ControlType, EndTransactionMarker};
pub use crc::BatchChecksum;
pub use crc::crc32c_append;
pub use error::{DecodeError, EncodeError, Expected, Found, Place};
pub use newer::NewerFormat;
pub use number::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, RelativeOffset, Sequence, Timestamp};
pub use origin::Origin;
pub use record::{Header, Headers, OwnedHeader, OwnedRecord, Record};
pub use records::{RecordStream, Records};
pub use topic_partition::TopicPartition;
pub use uuid::Uuid;

/// The items that only other kseg crates use. They can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::crc::verified_len;
    pub use crate::records::RecordCursor;

    pub mod header_positions {
        pub use crate::header_positions::*;
    }
}

// The crates whose types appear in this crate's signatures.
pub use bytes;
