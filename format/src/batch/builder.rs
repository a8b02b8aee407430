//! The builder for magic 2 batches.
//!
//! Records are written once into a reusable buffer, after space reserved for the header. A second buffer
//! holds compressed output. [`RecordBatchBuilder::build`] fills in the header, computes the checksum in one
//! pass and returns a slice. [`RecordBatchBuilder::finish`] copies the batch out, and
//! [`RecordBatchBuilder::exchange`] swaps buffers with the caller.

mod copy;
mod estimate;
mod series;
pub(crate) mod streaming;

use std::mem;

use bytes::BytesMut;

use super::Attributes;
use super::header::{
    ATTRIBUTES, BASE_OFFSET, BASE_SEQUENCE, BASE_TIMESTAMP, BATCH_OVERHEAD, CRC, EPOCH, LAST_OFFSET_DELTA,
    LENGTH, LOG_OVERHEAD, MAGIC, MAX_TIMESTAMP, PRODUCER_EPOCH, PRODUCER_ID, RECORDS_COUNT, put_at,
};
use crate::codec::{Codec, Magic, TimestampType};
use crate::compression::{self, Output};
use crate::crc;
use crate::error::EncodeError;
use crate::number::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};
use crate::varint::{self, Short};

/// The producer fields of a batch header.
#[allow(clippy::exhaustive_structs, reason = "the header has these three fields")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Producer {
    /// The producer's id.
    pub id: ProducerId,
    /// The producer's epoch.
    pub epoch: ProducerEpoch,
    /// The sequence number of the first record, or `None` for a control batch.
    pub base_sequence: Option<Sequence>,
}

/// The header fields and compression settings for a new batch.
#[allow(clippy::exhaustive_structs, reason = "a batch's header; to be used with `..BatchOptions::default()`")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BatchOptions {
    /// The compression codec. Default: no compression.
    pub codec: Codec,
    /// The compression level, or `None` for the codec's default.
    pub level: Option<i32>,
    /// The timestamp type. Default: `CreateTime`.
    pub timestamp_type: TimestampType,
    /// The append time, stored as the maximum timestamp. Used only with `LogAppendTime`.
    pub log_append_time: Option<Timestamp>,
    /// The base offset. Default: 0, which a log requires of a producer's batch.
    ///
    /// A builder starts every batch at this offset. To write a segment file, use
    /// [`finish_and_continue`](RecordBatchBuilder::finish_and_continue), which advances it.
    pub base_offset: Offset,
    /// The leader epoch. Default: none.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The producer. Default: none.
    pub producer: Option<Producer>,
    /// Whether the batch is part of a transaction. Default: `false`.
    pub transactional: bool,
    /// Whether the batch contains control records. Default: `false`.
    pub control: bool,
    /// The time after which compaction may remove the batch's tombstones and transaction markers. If set, it
    /// is stored as the base timestamp. Default: none.
    pub delete_horizon: Option<Timestamp>,
    /// An override for the batch's last offset. Default: the offset of the last record.
    pub last_offset: Option<Offset>,
}

/// A reusable builder for magic 2 record batches.
///
/// The base offset and delete horizon options are read when the first record of a batch is appended. All
/// other options are read when the batch is finished.
///
/// # Examples
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{Batch, BatchOptions, RecordBatchBuilder, Timestamp};
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(Some(Timestamp::new(1000)), Some(b"k"), Some(b"v"), &[])?;
/// let mut out = BytesMut::new();
/// assert_eq!(builder.finish(&mut out)?, Some(70));
/// assert_eq!(Batch::parse(&out)?.verify()?.crc(), 0x716a_6189);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Source: Kafka `MemoryRecordsBuilder`.
#[derive(Debug)]
pub struct RecordBatchBuilder {
    options: BatchOptions,
    /// Space for the header, followed by the records. Bytes after `len` are zero or stale.
    buffer: BytesMut,
    /// The end of the records in `buffer`, or the header size if there are none.
    len: usize,
    /// The last batch that was compressed.
    compressed: Output,
    base_offset: i64,
    /// The next offset minus the base offset, or 0 if there are no records.
    next_delta: i64,
    /// How many offsets have no record: `next_delta` less the number of records.
    skipped: i64,
    base_timestamp: i64,
    /// The base timestamp for the fast path. [`NO_BASE`] disables that path by making every delta large. It
    /// is used if there are no records, or if the base is below -1, when a small delta could hide a negative
    /// timestamp.
    fast_path_base: i64,
    max_timestamp: i64,
    /// The batches before the current one in `buffer`.
    earlier: series::EarlierBatches,
}

const NO_BASE: i64 = i64::MIN;

const FIRST_CAPACITY: usize = 4096;
/// The maximum number of bytes the fast path writes in addition to the key and value.
const SLACK: usize = 24;

impl RecordBatchBuilder {
    /// Creates an empty builder.
    pub fn new(options: BatchOptions) -> RecordBatchBuilder {
        RecordBatchBuilder {
            options,
            buffer: BytesMut::new(),
            len: BATCH_OVERHEAD,
            compressed: Output::default(),
            base_offset: 0,
            next_delta: 0,
            skipped: 0,
            base_timestamp: 0,
            fast_path_base: NO_BASE,
            max_timestamp: -1,
            earlier: series::EarlierBatches::default(),
        }
    }

    /// Returns the batch options.
    #[inline]
    pub fn options(&self) -> &BatchOptions {
        &self.options
    }

    /// Returns a mutable reference to the batch options.
    #[inline]
    pub fn options_mut(&mut self) -> &mut BatchOptions {
        &mut self.options
    }

    /// Returns `true` if the current batch has no records.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.record_count() == 0
    }

    /// Returns the number of records in the current batch.
    #[inline]
    pub fn record_count(&self) -> usize {
        self.next_delta.wrapping_sub(self.skipped) as usize
    }

    /// Returns the size in bytes before compression, including the header and any [earlier batches](Self::append_to_next_batch).
    #[inline]
    pub fn uncompressed_size(&self) -> usize {
        self.len
    }

    /// Returns the largest timestamp in the current batch, or the append time for a `LogAppendTime` batch.
    #[inline]
    pub fn max_timestamp(&self) -> Option<Timestamp> {
        match self.options.timestamp_type {
            TimestampType::LogAppendTime => self.options.log_append_time,
            TimestampType::CreateTime => Timestamp::from_raw(self.max_timestamp),
        }
    }

    /// Returns the offset of the last record in the current batch, or `None` if it is empty.
    #[inline]
    pub fn last_offset(&self) -> Option<Offset> {
        if self.is_empty() { None } else { Some(self.offset_of(self.next_delta.wrapping_sub(1))) }
    }

    /// Appends a record at the next offset and returns that offset. The first record gets the base offset.
    ///
    /// # Errors
    /// See [`append_at`](RecordBatchBuilder::append_at).
    #[inline(always)]
    pub fn append(
        &mut self,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<Offset, EncodeError> {
        if headers.is_empty()
            && let Some(offset) = self.append_fast(Timestamp::to_raw(timestamp), key, value)
        {
            return Ok(offset);
        }
        self.append_slow(timestamp, key, value, headers)
    }

    /// Appends a record on the fast path: not the first record, no headers, and all deltas and lengths below
    /// 8192. Returns `None` without changes for any other record.
    #[inline(always)]
    fn append_fast(&mut self, time: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> Option<Offset> {
        let timestamp_delta = time.wrapping_sub(self.fast_path_base) as u64;
        let offset_delta = self.next_delta as u64;
        let (key_len, value_len) = (key.map_or(0, <[u8]>::len), value.map_or(0, <[u8]>::len));
        let together = key_len + value_len;
        if (timestamp_delta | offset_delta) >= Short::END as u64 || together >= Short::END - 16 {
            return None;
        }
        // The attributes are 0.
        let timestamp_field = Short::new(timestamp_delta as usize).with_prefix(0);
        let offset_field = Short::new(offset_delta as usize);
        let value_field = if value.is_some() { Short::new(value_len) } else { Short::NULL };
        let key_field = if key.is_some() { Short::new(key_len) } else { Short::NULL };
        let deltas = timestamp_field.len() + offset_field.len();
        let body = deltas + key_field.len() + value_field.len() + together + 1;
        let body_field = Short::new(body);

        let start = self.len;
        let into = self.buffer.get_mut(start..)?.get_mut(..together + SLACK)?;
        // Varints are stored four bytes at a time. The next field overwrites the excess zero bytes.
        let front = into.first_chunk_mut::<SLACK>()?;
        let mut at = 0;
        body_field.put(front, &mut at);
        timestamp_field.put(front, &mut at);
        offset_field.put(front, &mut at);
        if let Some(key) = key {
            key_field.put(front, &mut at);
            into[at..at + key_len].copy_from_slice(key);
            at += key_len;
            value_field.put(into, &mut at);
        } else {
            value_field.with_prefix(1).put(front, &mut at);
        }
        if let Some(value) = value {
            into[at..at + value_len].copy_from_slice(value);
        }
        // No headers.
        into[at + value_len] = 0;
        self.len = start + body_field.len() + body;
        self.next_delta += 1;
        if time > self.max_timestamp {
            self.max_timestamp = time;
        }
        Some(self.offset_of(offset_delta as i64))
    }

    #[inline(never)]
    fn append_slow(
        &mut self,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<Offset, EncodeError> {
        if self.is_empty()
            && headers.is_empty()
            && let Some(offset) = self.append_first(Timestamp::to_raw(timestamp), key, value)
        {
            return Ok(offset);
        }

        let offset = self.last_offset().map_or(self.options.base_offset, Offset::next);
        self.append_at(offset, timestamp, key, value, headers)?;
        Ok(offset)
    }

    /// Works like [`append_fast`](Self::append_fast) for the first record, which is the only one of a small write.
    #[inline]
    fn append_first(&mut self, time: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> Option<Offset> {
        if time < -1 || self.options.delete_horizon.is_some() {
            return None;
        }

        self.base_offset = self.options.base_offset.get();
        self.base_timestamp = time;
        self.fast_path_base = time;
        let offset = self.append_fast(time, key, value);
        if offset.is_none() {
            self.fast_path_base = NO_BASE;
        }
        offset
    }

    #[inline]
    fn offset_of(&self, delta: i64) -> Offset {
        Offset::new(self.base_offset.wrapping_add(delta))
    }

    /// Copies a record into the batch at `offset`. On error, the builder is unchanged.
    ///
    /// # Errors
    /// - [`EncodeError::OffsetNotIncreasing`] if `offset` is not greater than the previous record's.
    /// - [`EncodeError::OffsetOutOfRange`] if `offset` is too far from the base offset.
    /// - [`EncodeError::NegativeTimestamp`] if the timestamp is below -1.
    /// - [`EncodeError::TooLarge`] if the batch would exceed `i32::MAX` bytes.
    #[inline(never)]
    pub fn append_at(
        &mut self,
        offset: Offset,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<(), EncodeError> {
        self.append_parts(offset, timestamp, key, value, (headers.len(), headers.iter().copied()))
    }

    /// Appends a record whose headers are given as an exact count and an iterator.
    fn append_parts<'h>(
        &mut self,
        offset: Offset,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: (usize, impl HeaderParts<'h>),
    ) -> Result<(), EncodeError> {
        let time = Timestamp::to_raw(timestamp);
        if time < -1 {
            return Err(EncodeError::NegativeTimestamp { found: Timestamp::new(time) });
        }
        let (base_offset, base_timestamp) = match self.last_offset() {
            None => {
                (self.options.base_offset.get(), self.options.delete_horizon.map_or(time, Timestamp::get))
            }
            Some(last) if offset <= last => {
                return Err(EncodeError::OffsetNotIncreasing { last, found: offset });
            }
            Some(_) => (self.base_offset, self.base_timestamp),
        };
        let offset_delta = delta(base_offset, offset)?;
        self.write(time.wrapping_sub(base_timestamp), offset_delta, key, value, headers)?;
        if self.is_empty() {
            self.base_offset = base_offset;
            self.base_timestamp = base_timestamp;
            self.fast_path_base = if base_timestamp < -1 { NO_BASE } else { base_timestamp };
            self.max_timestamp = -1;
        }
        let count = self.record_count() as i64 + 1;
        self.next_delta = i64::from(offset_delta) + 1;
        self.skipped = self.next_delta - count;
        self.max_timestamp = self.max_timestamp.max(time);
        Ok(())
    }

    fn write<'h>(
        &mut self,
        timestamp_delta: i64,
        offset_delta: i32,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        (header_count, headers): (usize, impl HeaderParts<'h>),
    ) -> Result<(), EncodeError> {
        let offset_delta = i64::from(offset_delta);
        let body = body_size(timestamp_delta, offset_delta, key, value, (header_count, headers.clone()));
        let start = self.len;
        let end = start + varint::size(body as i64) + body;
        check_size(end)?;
        if end + SLACK > self.buffer.len() {
            self.grow(end);
        }
        let into = &mut self.buffer[start..end];
        let mut at = 0;
        varint::put(into, &mut at, body as i64);
        into[at] = 0;
        at += 1;
        varint::put(into, &mut at, timestamp_delta);
        varint::put(into, &mut at, offset_delta);
        put_len(into, &mut at, key);
        put_bytes(into, &mut at, key);
        put_len(into, &mut at, value);
        put_bytes(into, &mut at, value);
        varint::put(into, &mut at, header_count as i64);
        for (name, value) in headers {
            put_len(into, &mut at, Some(name));
            put_bytes(into, &mut at, Some(name));
            put_len(into, &mut at, value);
            put_bytes(into, &mut at, value);
        }
        debug_assert_eq!(at, into.len());
        self.len = end;
        Ok(())
    }

    #[cold]
    fn grow(&mut self, needed: usize) {
        self.buffer.resize((needed + SLACK).max(self.buffer.len() * 2).max(FIRST_CAPACITY), 0);
        // This gives the buffer a reference count for good. Otherwise, each write after an `exchange` would allocate one.
        drop(self.buffer.split_off(self.buffer.capacity()));
    }

    /// Discards the records of the current batch, keeping the allocated buffer.
    pub fn clear(&mut self) {
        self.len = BATCH_OVERHEAD;
        self.earlier.clear();
        self.next_delta = 0;
        self.skipped = 0;
        self.fast_path_base = NO_BASE;
        self.max_timestamp = -1;
    }

    /// Finishes the batch and returns it as a slice of the builder's buffer, or `None` if there are no
    /// records.
    ///
    /// This does not copy the batch, and does not allocate once the buffer is large enough. The builder is
    /// left empty, even on error.
    ///
    /// # Errors
    /// - [`EncodeError::Contradiction`] if a transactional batch has no producer id, or a producer id has no
    ///   epoch or base sequence. Control batches need no base sequence.
    /// - [`EncodeError::OffsetOutOfRange`] if the `last_offset` option is too far from the base offset.
    /// - [`EncodeError::Level`], [`EncodeError::Codec`] or [`EncodeError::CodecDisabled`] if compression
    ///   fails.
    /// - [`EncodeError::TooLarge`] if the batch exceeds `i32::MAX` bytes.
    #[inline]
    pub fn build(&mut self) -> Result<Option<&[u8]>, EncodeError> {
        let sealed = self.seal();
        self.clear();
        Ok(sealed?.map(|size| self.sealed(size)))
    }

    /// Returns the batch like [`build`](Self::build), but keeps the records in the builder.
    ///
    /// # Errors
    /// The same as [`build`](Self::build).
    #[inline]
    pub fn peek(&mut self) -> Result<Option<&[u8]>, EncodeError> {
        Ok(self.seal()?.map(|size| self.sealed(size)))
    }

    /// Returns the base and the largest timestamp as a header has them, and the encoded records. Returns `None` unless they form one batch.
    #[inline]
    #[doc(hidden)]
    pub fn bare_records(&self) -> Option<([i64; 2], &[u8])> {
        let is_one_batch = !self.is_empty() && self.batch_count() == 1;
        is_one_batch
            .then(|| ([self.base_timestamp, self.max_timestamp], &self.buffer[BATCH_OVERHEAD..self.len]))
    }

    /// Encodes the batch and returns its size, or `None` if it has no records.
    #[inline]
    fn seal(&mut self) -> Result<Option<usize>, EncodeError> {
        match self.options.codec {
            _ if self.is_empty() => Ok(None),
            _ if self.batch_count() > 1 => self.seal_series().map(Some),
            Codec::None => self.seal_records().map(Some),
            _ => self.compress().map(Some),
        }
    }

    /// Returns the `size` bytes that [`seal`](Self::seal) has encoded.
    #[inline]
    fn sealed(&self, size: usize) -> &[u8] {
        match self.options.codec {
            Codec::None => &self.buffer[..size],
            _ => self.compressed.as_slice(),
        }
    }

    /// Finishes the batch and swaps the builder's buffer with `buffer` to avoid a copy. A compressed batch is
    /// copied instead.
    ///
    /// Returns the batch size. The batch is `buffer[..size]`, and any later bytes are unspecified. If there
    /// are no records, returns `None` and leaves `buffer` unchanged. The builder is left empty, even on
    /// error.
    ///
    /// ```
    /// use bytes::BytesMut;
    /// use kseg_format::{Batch, BatchOptions, RecordBatchBuilder};
    ///
    /// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    /// let mut buffer = BytesMut::new();
    /// for value in [b"one", b"two"] {
    ///     builder.append(None, None, Some(value), &[])?;
    ///     let size = builder.exchange(&mut buffer)?.unwrap_or_default();
    ///     assert_eq!(Batch::parse(&buffer[..size])?.verify()?.size(), size);
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// See [`build`](RecordBatchBuilder::build). On error, `buffer` is unchanged.
    #[inline]
    #[doc(hidden)]
    pub fn exchange(&mut self, buffer: &mut BytesMut) -> Result<Option<usize>, EncodeError> {
        if self.options.codec != Codec::None {
            let Some(batch) = self.build()? else { return Ok(None) };
            buffer.clear();
            buffer.extend_from_slice(batch);
            return Ok(Some(batch.len()));
        }
        let size = self.build()?.map(<[u8]>::len);
        if size.is_some() {
            mem::swap(buffer, &mut self.buffer);
        }
        Ok(size)
    }

    /// Finishes the batch, appends it to `out` and returns its size. Returns `None` if there are no records.
    ///
    /// The builder is left empty, even on error, and keeps its buffers.
    ///
    /// # Errors
    /// See [`build`](RecordBatchBuilder::build). On error, `out` is unchanged.
    pub fn finish(&mut self, out: &mut BytesMut) -> Result<Option<usize>, EncodeError> {
        let batch = self.build()?;
        Ok(batch.map(|batch| {
            out.extend_from_slice(batch);
            batch.len()
        }))
    }

    /// Works like [`finish`](Self::finish), and makes the next batch start at the offset after this one, as in a segment file.
    ///
    /// This advances the option `base_offset`, and resets `last_offset`, which describes only one batch. A producer's sequence
    /// number does not change.
    ///
    /// # Errors
    /// Those of [`build`](RecordBatchBuilder::build), and [`EncodeError::Contradiction`] if the batch ends with the largest offset.
    /// On error, the builder is left empty, and `out` and the options are unchanged.
    ///
    /// # Examples
    /// ```
    /// use kseg_format::bytes::BytesMut;
    /// use kseg_format::{BatchOptions, Batches, RecordBatchBuilder};
    ///
    /// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    /// let mut file = BytesMut::new();
    /// for _ in 0..3 {
    ///     builder.append(None, None, Some(b"first"), &[])?;
    ///     builder.append(None, None, Some(b"second"), &[])?;
    ///     builder.finish_and_continue(&mut file)?;
    /// }
    ///
    /// let last_offsets = Vec::from_iter(Batches::new(&file).flatten().map(|batch| batch.last_offset().get()));
    /// assert_eq!(last_offsets, [1, 3, 5]);
    /// # Ok::<(), kseg_format::EncodeError>(())
    /// ```
    pub fn finish_and_continue(&mut self, out: &mut BytesMut) -> Result<Option<usize>, EncodeError> {
        let last_offset = self.last_offset().map(|last| self.options.last_offset.unwrap_or(last));
        let Some(last_offset) = last_offset else { return self.finish(out) };
        let Some(next) = last_offset.get().checked_add(1) else {
            self.clear();
            return Err(EncodeError::Contradiction { what: "no batch can follow the largest offset" });
        };

        let size = self.finish(out)?;

        self.options.base_offset = Offset::new(next);
        self.options.last_offset = None;
        Ok(size)
    }

    #[inline(always)]
    fn header(&self) -> Result<[u8; BATCH_OVERHEAD], EncodeError> {
        check_producer(&self.options)?;
        Ok(self.header_fields()?.encode(&self.options))
    }

    #[inline]
    fn header_fields(&self) -> Result<HeaderFields, EncodeError> {
        let options = &self.options;
        let last_offset = options.last_offset.unwrap_or(self.offset_of(self.next_delta.wrapping_sub(1)));
        let header = HeaderFields {
            codec: options.codec,
            base_offset: self.base_offset,
            last_offset_delta: delta(self.base_offset, last_offset)?,
            base_timestamp: self.base_timestamp,
            max_timestamp: Timestamp::to_raw(self.max_timestamp()),
            delete_horizon: options.delete_horizon.is_some(),
            count: self.record_count() as u32,
        };
        Ok(header)
    }

    /// Writes the header before the records and returns the batch size.
    fn seal_records(&mut self) -> Result<usize, EncodeError> {
        let header = self.header()?;
        put_at(&mut self.buffer, 0, header);
        seal(&mut self.buffer[..self.len])
    }

    /// Writes the header and the compressed records to `self.compressed` and returns the batch size.
    fn compress(&mut self) -> Result<usize, EncodeError> {
        let BatchOptions { codec, level, .. } = self.options;
        let header = self.header()?;
        let out = &mut self.compressed;
        out.truncate(0);
        out.put(&header);
        compression::compress(codec, level, Magic::V2, &self.buffer[BATCH_OVERHEAD..self.len], out)?;
        seal(out.as_mut_slice())
    }

    /// Appends a header-only batch to `out` and returns its size. Any records in the builder are discarded.
    ///
    /// Compaction writes such a batch when it removes all records but must keep the header. The base offset,
    /// timestamp type, leader epoch, producer, and transactional and control flags come from the options.
    ///
    /// # Errors
    /// [`EncodeError::OffsetOutOfRange`] if `last_offset` is too far from the base offset.
    ///
    /// Source: Kafka `DefaultRecordBatch.writeEmptyHeader`.
    pub fn finish_empty(
        &mut self,
        out: &mut BytesMut,
        last_offset: Offset,
        max_timestamp: Option<Timestamp>,
    ) -> Result<usize, EncodeError> {
        self.clear();
        let base_offset = self.options.base_offset.get();
        let header = HeaderFields {
            codec: Codec::None,
            base_offset,
            last_offset_delta: delta(base_offset, last_offset)?,
            base_timestamp: -1,
            max_timestamp: Timestamp::to_raw(max_timestamp),
            delete_horizon: false,
            count: 0,
        };
        let start = out.len();
        out.extend_from_slice(&header.encode(&self.options));
        seal(&mut out[start..])
    }
}

/// Header fields that are computed rather than copied from the options.
#[derive(Clone, Copy, Debug)]
struct HeaderFields {
    codec: Codec,
    base_offset: i64,
    last_offset_delta: i32,
    base_timestamp: i64,
    max_timestamp: i64,
    delete_horizon: bool,
    count: u32,
}

impl HeaderFields {
    /// Encodes the header, leaving the length and checksum zero.
    fn encode(&self, options: &BatchOptions) -> [u8; BATCH_OVERHEAD] {
        let attributes = Attributes::of(
            self.codec,
            options.timestamp_type,
            options.transactional,
            options.control,
            self.delete_horizon,
        );
        let (id, epoch, sequence) = match options.producer {
            Some(producer) => {
                (producer.id.get(), producer.epoch.get(), Sequence::to_raw(producer.base_sequence))
            }
            None => (-1, -1, -1),
        };
        let mut bytes = [0; BATCH_OVERHEAD];
        put_at(&mut bytes, BASE_OFFSET, self.base_offset.to_be_bytes());
        put_at(&mut bytes, EPOCH, LeaderEpoch::to_raw(options.leader_epoch).to_be_bytes());
        put_at(&mut bytes, MAGIC, Magic::V2.get().to_be_bytes());
        put_at(&mut bytes, ATTRIBUTES, attributes.get().to_be_bytes());
        put_at(&mut bytes, LAST_OFFSET_DELTA, self.last_offset_delta.to_be_bytes());
        put_at(&mut bytes, BASE_TIMESTAMP, self.base_timestamp.to_be_bytes());
        put_at(&mut bytes, MAX_TIMESTAMP, self.max_timestamp.to_be_bytes());
        put_at(&mut bytes, PRODUCER_ID, id.to_be_bytes());
        put_at(&mut bytes, PRODUCER_EPOCH, epoch.to_be_bytes());
        put_at(&mut bytes, BASE_SEQUENCE, sequence.to_be_bytes());
        put_at(&mut bytes, RECORDS_COUNT, self.count.to_be_bytes());
        bytes
    }
}

/// Returns whether a buffer that grows by doubling can reach `size` bytes. `BytesMut` aborts the process if it cannot.
pub(crate) fn can_grow_to(size: usize) -> bool {
    let mut space = Vec::<u8>::new();
    let reserved = space.try_reserve_exact(size.saturating_mul(2));
    // The optimizer may remove an unused allocation.
    std::hint::black_box(space);
    reserved.is_ok()
}

/// Checks that `size` fits in an `i32`. The limit applies both before and after compression.
#[inline]
pub(crate) fn check_size(size: usize) -> Result<(), EncodeError> {
    if i32::try_from(size).is_err() { Err(EncodeError::TooLarge { size: size as u64 }) } else { Ok(()) }
}

/// Writes the length and checksum of an otherwise complete batch.
fn seal(batch: &mut [u8]) -> Result<usize, EncodeError> {
    let size = batch.len();
    check_size(size)?;
    put_at(batch, LENGTH, ((size - LOG_OVERHEAD) as i32).to_be_bytes());
    let crc = crc::of_batch(Magic::V2, batch);
    put_at(batch, CRC, crc.to_be_bytes());
    Ok(size)
}

fn check_producer(options: &BatchOptions) -> Result<(), EncodeError> {
    let producer = options.producer.filter(|producer| producer.id.get() != -1);
    let what = match producer {
        None if options.transactional => "a transactional batch requires a producer id",
        Some(producer) if producer.epoch.get() == -1 => {
            "a batch with a producer id requires a producer epoch"
        }
        Some(producer) if Sequence::to_raw(producer.base_sequence) < 0 && !options.control => {
            "a batch with a producer id requires a base sequence"
        }
        _ => return Ok(()),
    };
    Err(EncodeError::Contradiction { what })
}

#[inline]
fn delta(base: i64, offset: Offset) -> Result<i32, EncodeError> {
    offset
        .get()
        .checked_sub(base)
        .and_then(|delta| i32::try_from(delta).ok())
        .ok_or(EncodeError::OffsetOutOfRange { base: Offset::new(base), found: offset })
}

/// An iterator over header keys and values. It is cloned to compute the size before writing.
trait HeaderParts<'h>: Iterator<Item = (&'h [u8], Option<&'h [u8]>)> + Clone {}

impl<'h, I: Iterator<Item = (&'h [u8], Option<&'h [u8]>)> + Clone> HeaderParts<'h> for I {}

/// Returns the encoded size of a record, excluding its length field.
#[inline(always)]
fn body_size<'h>(
    timestamp_delta: i64,
    offset_delta: i64,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    (header_count, headers): (usize, impl HeaderParts<'h>),
) -> usize {
    let mut size = 1 + varint::size(timestamp_delta) + varint::size(offset_delta);
    size += size_with_length(key) + size_with_length(value) + varint::size(header_count as i64);
    for (name, value) in headers {
        size += size_with_length(Some(name)) + size_with_length(value);
    }
    size
}

/// Returns the encoded size of `bytes`, including the length prefix.
#[inline(always)]
fn size_with_length(bytes: Option<&[u8]>) -> usize {
    match bytes {
        Some(bytes) => varint::size(bytes.len() as i64) + bytes.len(),
        None => 1,
    }
}

#[inline(always)]
fn put_len(into: &mut [u8], at: &mut usize, bytes: Option<&[u8]>) {
    varint::put(into, at, bytes.map_or(-1, |bytes| bytes.len() as i64));
}

#[inline(always)]
fn put_bytes(into: &mut [u8], at: &mut usize, bytes: Option<&[u8]>) {
    if let Some(bytes) = bytes {
        into[*at..*at + bytes.len()].copy_from_slice(bytes);
        *at += bytes.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_is_limited_to_i32_max() {
        for size in [0, 61, i32::MAX as usize] {
            assert_eq!(check_size(size), Ok(()));
        }
        for size in [i32::MAX as usize + 1, u32::MAX as usize + 2, usize::MAX] {
            assert_eq!(check_size(size), Err(EncodeError::TooLarge { size: size as u64 }));
        }
    }
}
