//! The legacy message formats (magic 0 and 1), which predate record batches and still occur in old segments.
//!
//! An uncompressed message is treated as a batch of one record. A compressed message, called a *wrapper*,
//! holds a series of inner messages in its value. Every API that reads batches also reads legacy messages.
//! [`encode`] writes them for tools and tests.
//!
//! Messages are converted to magic 2 by [`assign_offsets`](crate::validate::assign_offsets), which assigns new offsets,
//! and by [`BatchFilter`](crate::filter::BatchFilter), which preserves offsets. They can also be copied into a
//! builder:
//!
//! ```
//! use bytes::BytesMut;
//! use kseg_format::legacy::{LegacyOptions, LegacyRecord, encode};
//! use kseg_format::{Batch, BatchOptions, Batches, Magic, Offset, RecordBatchBuilder, Timestamp};
//!
//! let message = |offset| LegacyRecord {
//!     offset: Offset::new(offset),
//!     timestamp: Some(Timestamp::new(1_000)),
//!     key: None,
//!     value: Some(b"old"),
//! };
//! let mut old = BytesMut::new();
//! encode(&LegacyOptions::default(), &[message(5), message(7)], &mut old)?;
//!
//! let mut builder = RecordBatchBuilder::new(BatchOptions { base_offset: Offset::new(5), ..BatchOptions::default() });
//! let mut scratch = Vec::new(); // decompression buffer
//! for batch in Batches::new(&old) {
//!     for record in batch?.verify()?.records(&mut scratch, 1 << 20)? {
//!         let record = record?;
//!         builder.append_record(record.offset(), &record)?;
//!     }
//! }
//! let new = Batch::parse(builder.build()?.unwrap())?;
//! assert_eq!((new.magic(), new.records_count(), new.last_offset()), (Magic::V2, Some(2), Offset::new(7)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub(crate) mod encode;
pub(crate) mod read;

pub use encode::{LegacyOptions, LegacyRecord, encode};
