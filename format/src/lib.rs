//! Encoding, decoding and validation of Kafka record batches.
//!
//! A batch is a header followed by records. Kafka uses the same format on disk and on the wire. This crate
//! works on byte buffers and does no I/O. It reads all three format versions (magic 0, 1 and 2).
//!
//! ```
//! use kseg_format::bytes::BytesMut;
//! use kseg_format::{Batch, BatchOptions, Offset, RecordBatchBuilder, Timestamp};
//!
//! let options = BatchOptions { base_offset: Offset::new(40), ..BatchOptions::default() };
//! let mut builder = RecordBatchBuilder::new(options);
//! builder.append(Some(Timestamp::new(1_700_000_000_000)), Some(b"key"), Some(b"value"), &[])?;
//! builder.append(Some(Timestamp::new(1_700_000_000_250)), Some(b"gone"), None, &[(b"why", Some(b"old"))])?;
//! let mut bytes = BytesMut::new();
//! builder.finish(&mut bytes)?;
//!
//! let batch = Batch::parse(&bytes)?.verify()?;
//! assert_eq!(batch.last_offset(), Offset::new(41));
//! let mut scratch = Vec::new(); // for compressed batches
//! for record in batch.records(&mut scratch, 1 << 20)? {
//!     let record = record?;
//!     println!("{} {:?} {:?}", record.offset(), record.key(), record.value());
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Items by task
//! | Task | Items |
//! |---|---|
//! | Read batches | [`Batches`], [`Batch`], [`CheckedBatch`], [`BatchHeader`], [`Attributes`], [`DecodeError`], [`NewerFormat`] |
//! | Read records | [`Records`], [`Record`], [`Headers`], [`OwnedRecord`], [`RecordStream`], [`RecordCursor`] |
//! | Write and compress | [`RecordBatchBuilder`], [`BatchOptions`], [`Codec`], [`Producer`], [`EncodeError`], [`legacy`] |
//! | Copy or edit a batch | [`BatchOptions::from_header`], [`RecordBatchBuilder::append_record`], [`BatchMut`] |
//! | Remove records | [`BatchFilter`], [`Retention`], [`FilterOptions`], [`Filtered`] |
//! | Find and check batches in a file | [`frame`], [`first_batch_size`], [`verified_len`], [`BatchChecksum`], [`header_positions`] |
//! | Validate an append | [`scan_append`], [`ScanRules`], [`assign_offsets`], [`LeaderRules`], [`check_record_sizes`], [`Rejections`] |
//! | Use header values | [`Offset`], [`Timestamp`], [`LeaderEpoch`], [`ProducerId`], [`ProducerEpoch`], [`Sequence`], [`Magic`] |
//! | Decode Kafka's own records | [`EndTransactionMarker`], [`ControlKey`], [`internal_topics`], [`kraft`] |
//! | Store producer state | [`decode_snapshot`], [`encode_snapshot`], [`AbortedTransaction`] |
//! | Store checkpoints | [`parse_offsets`], [`print_offsets`], [`parse_epochs`], [`print_epochs`], [`TopicPartition`] |
//! | Store metadata | [`PartitionMetadata`], [`MetaProperties`], [`CleanShutdown`], [`Uuid`], [`parse_properties`] |
//!
//! Corrupt input never causes a panic or an allocation based on an unchecked length field. The decoders know the records of
//! Kafka 4.4. Input that Kafka rejects is rejected, and [`DecodeError::kafka_name`] returns the matching exception. Input that
//! Kafka accepts is decoded identically, except for a few malformed cases listed in the README.
//!
//! # Features
//! | feature | default | effect |
//! |---|---|---|
//! | `gzip`, `snappy`, `lz4`, `zstd` | on | Enables the codec. Using a disabled codec returns an error. |
//! | `crc-fast` | off | Computes CRC-32C with the `crc-fast` crate instead of `crc32c`. |
//! | `serde` | off | Implements `Serialize` and `Deserialize` for [`OwnedRecord`]. |
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]

/// Runs the README examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod batch;
mod batches;
mod checkpoint;
mod codec;
mod compression;
mod control;
mod crc;
mod error;
mod filter;
mod framing;
pub mod header_positions;
pub mod internal_topics;
pub mod kraft;
pub mod legacy;
mod metadata_files;
mod newer;
mod number;
mod producer_snapshot;
mod record;
mod records;
#[cfg(test)]
mod test_sample;
#[cfg(feature = "testing")]
pub mod testing;
mod transaction_index;
mod validate;
mod varint;

pub use batch::builder::{BatchOptions, Producer, RecordBatchBuilder};
pub use batch::header::{BATCH_OVERHEAD, BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD, MIN_SIZE_FIELD};
pub use batch::mutate::BatchMut;
pub use batch::{Attributes, Batch, CheckedBatch};
pub use batches::Batches;
pub use checkpoint::{
    CheckpointError, EpochEntry, TopicPartition, checkpoint_files, parse_epochs, parse_offsets, print_epochs,
    print_offsets,
};
pub use codec::{Codec, Magic, TimestampType, UnknownCodecName};
pub use control::{ControlKey, ControlType, EndTransactionMarker};
pub use crc::BatchChecksum;
pub use crc::{crc32c_append, verified_len};
pub use error::{DecodeError, EncodeError, Expected, Found, Place};
pub use filter::{BatchFate, BatchFilter, FilterError, FilterOptions, Filtered, Retention};
pub use framing::{Framed, first_batch_size, frame};
pub use metadata_files::{
    CleanShutdown, MetaProperties, PartitionMetadata, SmallFileError, Uuid, UuidError, parse_properties,
};
pub use newer::NewerFormat;
pub use number::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, RelativeOffset, Sequence, Timestamp};
pub use producer_snapshot::{SnapshotBatch, SnapshotEntry, SnapshotError, decode_snapshot, encode_snapshot};
pub use record::{Header, Headers, OwnedHeader, OwnedRecord, Record};
pub use records::RecordCursor;
pub use records::{RecordStream, Records};
pub use transaction_index::{AbortedError, AbortedTransaction};
pub use validate::{
    Assigned, BatchFault, LeaderRules, Levels, Origin, RecordFault, RecordFaultKind, Rejections, ScanError,
    ScanRules, Scanned, ValidationError, assign_offsets, check_record_sizes, scan_append,
};

// The crates whose types appear in this crate's signatures.
pub use bytes;
