//! Batch filtering for compaction.
//!
//! The caller's [`Retention`] policy decides which batches and records to keep:
//!
//! | input | output |
//! |---|---|
//! | magic 2, all records kept, no new delete horizon | an exact copy |
//! | magic 2, some records kept | rebuilt at the codec's default level, with the same base and last offset, leader epoch, producer, sequences, timestamp type and flags |
//! | magic 0 or 1, some records kept | rebuilt as magic 2, spanning the kept offsets, with no leader epoch and (for magic 0) no timestamps |
//! | no records kept, `RetainEmpty` | the 61-byte header (magic 2 only) |
//! | no records kept, otherwise | nothing |
//!
//! A *delete horizon* is the time after which a batch's tombstones and markers may be removed. It is set the
//! first time a batch is kept with a tombstone or with the marker of an empty transaction.
//!
//! Source: Kafka `MemoryRecords.filterTo`.

mod error;

use bytes::BytesMut;

pub use error::FilterError;

use crate::batch::Batch;
use crate::batch::builder::streaming::StreamingBuilder;
use crate::batch::builder::{BatchOptions, RecordBatchBuilder};
use crate::batches::Batches;
use crate::codec::Magic;
use crate::error::{DecodeError, EncodeError};
use crate::number::{Offset, Timestamp};
use crate::record::Record;
use crate::records::{RecordStream, Records};

/// The action that a filter takes for a batch, chosen before its records are read.
#[allow(clippy::exhaustive_enums, reason = "mirrors Kafka's three retention modes")]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum BatchFate {
    /// Drop the batch without decoding its records.
    Delete,
    /// Filter the records, and drop the batch if none remain.
    DeleteEmpty,
    /// Filter the records, and keep the batch header even if none remain.
    RetainEmpty,
}

/// A policy that decides which batches and records a [`BatchFilter`] keeps.
pub trait Retention {
    /// Returns `true` if the caller has verified the checksums of the input. By default, the filter verifies each batch.
    fn is_input_verified(&self) -> bool {
        false
    }

    /// Returns the action to take for `batch`.
    fn batch(&mut self, batch: &Batch<'_>) -> BatchFate;

    /// Returns `true` if `batch` holds the marker of a transaction with no remaining records. Like a
    /// tombstone, such a marker needs a delete horizon. The default implementation returns `false`.
    fn is_marker_of_empty_transaction(&mut self, batch: &Batch<'_>) -> bool {
        let _ = batch;
        false
    }

    /// Returns `true` to keep `record`. Called once per record, in order, after [`batch`](Retention::batch).
    fn record(&mut self, batch: &Batch<'_>, record: &Record<'_>) -> bool;
}

/// Options for a [`BatchFilter`].
#[allow(clippy::exhaustive_structs, reason = "to be used with `..FilterOptions::default()`")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FilterOptions {
    /// The current time, used to compute delete horizons. Default: 0.
    pub now: Timestamp,
    /// How long tombstones are kept after they are first compacted, in milliseconds. Default: 86,400,000 (one
    /// day).
    pub delete_retention_ms: i64,
    /// The maximum decompressed size of one batch's records in bytes. Default: `i32::MAX`, the size limit of
    /// an uncompressed batch.
    pub decompressed_limit: usize,
    /// A soft limit on output bytes. Filtering stops after the batch that exceeds it. Default: unlimited.
    pub output_limit: usize,
}

impl Default for FilterOptions {
    fn default() -> FilterOptions {
        FilterOptions {
            now: Timestamp::new(0),
            delete_retention_ms: 86_400_000,
            decompressed_limit: i32::MAX as usize,
            output_limit: usize::MAX,
        }
    }
}

/// Statistics returned by [`BatchFilter::run`].
#[non_exhaustive]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Filtered {
    /// The number of input bytes consumed. Resume filtering from this position.
    pub bytes_read: usize,
    /// The number of records examined.
    pub records_read: u64,
    /// The number of bytes written to the output.
    pub bytes_retained: usize,
    /// The number of records written to the output.
    pub records_retained: u64,
    /// The largest offset in the output. A rebuilt batch contributes its last record's offset, and a copied
    /// or header-only batch contributes the last offset in its header.
    pub max_offset: Option<Offset>,
    /// The largest batch timestamp in the output.
    pub max_timestamp: Option<Timestamp>,
    /// The last offset of the first output batch that has `max_timestamp`.
    pub offset_of_max_timestamp: Option<Offset>,
}

impl Filtered {
    fn note(&mut self, max_offset: Offset, timestamp: Option<Timestamp>, last_offset: Offset) {
        self.max_offset = self.max_offset.max(Some(max_offset));
        // Ignore missing and negative timestamps.
        if timestamp.map_or(-1, Timestamp::get) > self.max_timestamp.map_or(-1, Timestamp::get) {
            self.max_timestamp = timestamp;
            self.offset_of_max_timestamp = Some(last_offset);
        }
    }
}

/// A filter that removes records from batches for compaction. It reuses its buffers between calls.
///
/// The filter does not verify checksums. Verify the input first, or corrupt data may be rebuilt with a valid
/// checksum.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{Batch, BatchOptions, Batches, Record, RecordBatchBuilder};
/// use kseg_format::filter::{BatchFate, BatchFilter, FilterOptions, Retention};
///
/// struct Keyed;
///
/// impl Retention for Keyed {
///     fn batch(&mut self, _: &Batch<'_>) -> BatchFate {
///         BatchFate::DeleteEmpty
///     }
///
///     fn record(&mut self, _: &Batch<'_>, record: &Record<'_>) -> bool {
///         record.key().is_some()
///     }
/// }
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(None, Some(b"key"), Some(b"value"), &[])?;
/// builder.append(None, None, Some(b"no key"), &[])?;
/// let mut batches = BytesMut::new();
/// builder.finish(&mut batches)?;
///
/// let mut out = BytesMut::new();
/// let filtered = BatchFilter::new(FilterOptions::default()).run(&batches, &mut Keyed, &mut out)?;
/// assert_eq!((filtered.records_read, filtered.records_retained), (2, 1));
/// let rebuilt = Batch::parse(&out)?;
/// assert_eq!((rebuilt.records_count(), rebuilt.last_offset().get()), (Some(1), 1));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct BatchFilter {
    options: FilterOptions,
    builder: RecordBatchBuilder,
    scratch: Vec<u8>,
    /// Whether each record of the current batch is kept.
    kept: Vec<bool>,
}

/// A summary of the records kept from one batch.
struct RetainedRecords {
    count: u64,
    tombstone: bool,
    first: i64,
    last: i64,
}

impl BatchFilter {
    /// Creates a filter with the given options.
    pub fn new(options: FilterOptions) -> BatchFilter {
        BatchFilter {
            options,
            builder: RecordBatchBuilder::new(BatchOptions::default()),
            scratch: Vec::new(),
            kept: Vec::new(),
        }
    }

    /// Returns a mutable reference to the options.
    pub fn options_mut(&mut self) -> &mut FilterOptions {
        &mut self.options
    }

    /// Filters `batches` and appends the retained data to `out`. An incomplete trailing batch is ignored and
    /// not counted.
    ///
    /// # Errors
    /// [`FilterError`] with the position of the batch that failed. The output for earlier batches remains in
    /// `out`.
    pub fn run(
        &mut self,
        batches: &[u8],
        retention: &mut impl Retention,
        out: &mut BytesMut,
    ) -> Result<Filtered, FilterError> {
        let start = out.len();
        let mut done = Filtered::default();
        let is_verified = retention.is_input_verified();
        let mut walk = Batches::partial(batches);
        while let Some(batch) = walk.next() {
            let position = done.bytes_read;
            let checked =
                if is_verified { batch.map(Batch::skip_checksum) } else { batch.and_then(Batch::verify) };
            let batch = Batch::from(checked.map_err(|source| FilterError::Decode { position, source })?);

            let before = out.len();
            if let Err(fault) = self.one(&batch, retention, out, &mut done) {
                out.truncate(before);
                return Err(fault.at(position, &batch));
            }
            done.bytes_read = walk.position();
            done.bytes_retained = out.len() - start;
            if done.bytes_retained > self.options.output_limit {
                break;
            }
        }
        Ok(done)
    }

    fn one(
        &mut self,
        batch: &Batch<'_>,
        retention: &mut impl Retention,
        out: &mut BytesMut,
        done: &mut Filtered,
    ) -> Result<(), Fault> {
        let fate = retention.batch(batch);
        if fate == BatchFate::Delete {
            return Ok(());
        }
        let marker = retention.is_marker_of_empty_transaction(batch);
        let mut scratch = std::mem::take(&mut self.scratch);
        let result = batch
            .scan_records(&mut scratch, self.options.decompressed_limit)
            .map_err(Fault::from)
            .and_then(|records| {
                let buffered = records.buffered();
                let kept = self.select_records(batch, records, retention, &mut done.records_read)?;
                if kept.count > 0 {
                    self.keep(batch, buffered, &kept, marker, out, done)
                } else if fate == BatchFate::RetainEmpty {
                    self.keep_header(batch, out, done)
                } else {
                    Ok(())
                }
            });
        self.scratch = scratch;
        result
    }

    /// Applies the retention policy to each record.
    fn select_records(
        &mut self,
        batch: &Batch<'_>,
        mut records: RecordStream<'_>,
        retention: &mut impl Retention,
        read: &mut u64,
    ) -> Result<RetainedRecords, DecodeError> {
        let mut kept = RetainedRecords { count: 0, tombstone: false, first: 0, last: 0 };
        self.kept.clear();
        while let Some(record) = records.next() {
            let record = record?;
            *read += 1;
            let stays = retention.record(batch, &record);
            self.kept.push(stays);
            if !stays {
                continue;
            }
            if kept.count == 0 {
                (kept.first, kept.last) = (record.offset, record.offset);
            }
            kept.count += 1;
            kept.tombstone |= record.value.is_none();
            kept.last = kept.last.max(record.offset);
        }
        Ok(kept)
    }

    /// Copies the batch to `out`, or rebuilds it if it has changed.
    fn keep(
        &mut self,
        batch: &Batch<'_>,
        buffered: Option<Records<'_>>,
        kept: &RetainedRecords,
        marker: bool,
        out: &mut BytesMut,
        done: &mut Filtered,
    ) -> Result<(), Fault> {
        done.records_retained += kept.count;
        let horizon = batch.delete_horizon();
        let horizon_due = horizon.is_none() && (kept.tombstone || marker);
        if batch.magic() == Magic::V2 && kept.count == self.kept.len() as u64 && !horizon_due {
            out.extend_from_slice(batch.as_bytes());
            done.note(batch.last_offset(), batch.max_timestamp(), batch.last_offset());
            return Ok(());
        }
        let horizon = if horizon_due {
            Some(self.options.now.get().wrapping_add(self.options.delete_retention_ms))
        } else {
            horizon.map(Timestamp::get)
        };
        self.rebuild(batch, buffered, kept, horizon.filter(|horizon| *horizon >= 0), out, done)
    }

    fn rebuild(
        &mut self,
        batch: &Batch<'_>,
        buffered: Option<Records<'_>>,
        kept: &RetainedRecords,
        horizon: Option<i64>,
        out: &mut BytesMut,
        done: &mut Filtered,
    ) -> Result<(), Fault> {
        let header = batch.header();
        let legacy = header.magic().is_legacy();
        let options = BatchOptions {
            codec: header.codec()?,
            base_offset: Offset::new(if legacy { kept.first } else { header.raw_base_offset() }),
            delete_horizon: horizon.map(Timestamp::new),
            ..BatchOptions::from_header(header)
        };
        let max_timestamp = match buffered {
            Some(records) => self.write_buffered(options, records, out)?,
            None => self.write_streamed(options, batch, out)?,
        };
        let last_offset = if legacy { Offset::new(kept.last) } else { header.last_offset() };
        done.note(Offset::new(kept.last), max_timestamp, last_offset);
        Ok(())
    }

    /// Writes a batch of the retained records and returns its largest timestamp.
    fn write_buffered(
        &mut self,
        options: BatchOptions,
        records: Records<'_>,
        out: &mut BytesMut,
    ) -> Result<Option<Timestamp>, Fault> {
        *self.builder.options_mut() = options;
        for (record, stays) in records.zip(&self.kept) {
            let record = record?;
            if *stays {
                self.builder.append_record(record.offset(), &record)?;
            }
        }

        let max_timestamp = self.builder.max_timestamp();
        self.builder.finish(out)?;
        Ok(max_timestamp)
    }

    /// Writes like [`write_buffered`](Self::write_buffered), but decompresses the batch again.
    fn write_streamed(
        &self,
        options: BatchOptions,
        batch: &Batch<'_>,
        out: &mut BytesMut,
    ) -> Result<Option<Timestamp>, Fault> {
        let mut builder = StreamingBuilder::new(options)?;
        let mut records = batch.stream_records(self.options.decompressed_limit)?;
        for stays in &self.kept {
            if let Some(record) = records.next().transpose()?
                && *stays
            {
                builder.append(&record)?;
            }
        }
        Ok(builder.finish(out)?)
    }

    fn keep_header(
        &mut self,
        batch: &Batch<'_>,
        out: &mut BytesMut,
        done: &mut Filtered,
    ) -> Result<(), Fault> {
        if batch.magic().is_legacy() {
            return Err(Fault::EmptiedLegacy);
        }
        *self.builder.options_mut() = BatchOptions::from_header(batch);
        self.builder.finish_empty(out, batch.last_offset(), batch.max_timestamp())?;
        done.note(batch.last_offset(), batch.max_timestamp(), batch.last_offset());
        Ok(())
    }
}

/// A [`FilterError`] without the batch position.
#[derive(Debug)]
enum Fault {
    Decode(DecodeError),
    Encode(EncodeError),
    EmptiedLegacy,
}

impl Fault {
    fn at(self, position: usize, batch: &Batch<'_>) -> FilterError {
        match self {
            Fault::Decode(source) => FilterError::Decode { position, source },
            Fault::Encode(source) => FilterError::Encode { position, source },
            Fault::EmptiedLegacy => FilterError::EmptiedLegacy { position, magic: batch.magic() },
        }
    }
}

impl From<DecodeError> for Fault {
    fn from(error: DecodeError) -> Fault {
        Fault::Decode(error)
    }
}

impl From<EncodeError> for Fault {
    fn from(error: EncodeError) -> Fault {
        Fault::Encode(error)
    }
}
