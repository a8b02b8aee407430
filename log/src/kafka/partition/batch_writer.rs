//! Buffering individual records into batches.
//!
//! `BatchWriter` encodes and writes on the caller's thread. A second thread costs more CPU per record. The store uses one,
//! so that an append never does I/O.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::files::chunk::bare::BareRecords;
use bytes::BytesMut;
use kseg_format::internal::header_positions::{BASE_OFFSET, EPOCH};
use kseg_format::{
    BATCH_OVERHEAD, Batch, BatchOptions, Codec, EncodeError, LeaderEpoch, Offset, Origin, OwnedRecord,
    RecordBatchBuilder, Timestamp, TimestampType,
};

use crate::error::{Error, Result};
use crate::kafka::config::LogConfig;
use crate::kafka::partition::Log;
use crate::kafka::partition::append::{AppendInfo, Appended};
use crate::kafka::partition::group_commit::FlushHandle;
use crate::kafka::partition::headroom::are_tombstones;
use crate::kafka::partition::planned_append::PlannedAppend;
use crate::kafka::producer::TransactionRequest;
use crate::runtime::blocking::run_blocking;
use crate::sync::note_drop;

/// Options for a [`BatchWriter`]. End a literal with `..Default::default()`, because releases add fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterOptions {
    /// The maximum batch size in bytes, including the header and before compression. Default: 16384.
    ///
    /// A larger record gets a batch of its own. The size is also capped at the log's `max.message.bytes`, so
    /// only an individual record can be rejected as too large.
    pub batch_size: usize,
    /// The age in milliseconds at which [`BatchWriter::poll`] appends a partial batch. Default: 0.
    pub linger_ms: i64,
    /// The compression codec. Default: none.
    pub codec: Codec,
    /// The compression level, or `None` for the codec's default.
    pub level: Option<i32>,
    /// The leader epoch of the batches. The default, `None`, uses the log's latest epoch, or 0 if it has
    /// none. Setting a lower epoch removes all higher ones from the log's epoch history.
    pub leader_epoch: Option<LeaderEpoch>,
    /// Whether a close fails while the writer has records. A store reports the outcome of each record itself.
    #[doc(hidden)]
    pub is_tracked: bool,
}

/// Returns the options for a batch of at most `batch_size` bytes that a topic stores as it is.
pub fn options_for_topic(config: &LogConfig, batch_size: usize) -> WriterOptions {
    let codec = config.compression_type.codec().unwrap_or(Codec::None);
    let level = match codec {
        Codec::Gzip => Some(config.compression_gzip_level),
        Codec::Lz4 => Some(config.compression_lz4_level),
        Codec::Zstd => Some(config.compression_zstd_level),
        _ => None,
    };
    let mut limit = usize::try_from(config.max_message_bytes.min(config.segment_size_max())).unwrap_or(0);
    if codec != Codec::None {
        // Compression expands random data. Snappy has the highest bound: a sixth, plus framing.
        limit = (limit - limit / 6).saturating_sub(CODEC_FRAMING_MAX);
    }
    WriterOptions { batch_size: batch_size.min(limit), codec, level, ..WriterOptions::default() }
}

/// Returns the size above which an uncompressed batch is complete. Each such batch gets an index entry, so a lookup reads only
/// that one. The lower limit keeps the share of the headers small.
pub(crate) fn indexed_batch_size(config: &LogConfig) -> usize {
    usize::try_from(config.index_interval_bytes).unwrap_or(0).max(1 << 10)
}

impl Default for WriterOptions {
    fn default() -> Self {
        WriterOptions {
            batch_size: 16 * 1024,
            linger_ms: 0,
            codec: Codec::None,
            level: None,
            leader_epoch: None,
            is_tracked: true,
        }
    }
}

/// A writer that buffers records and appends them to a log in batches, with one write per batch.
///
/// A batch is appended when it is full, when [`poll`](Self::poll) finds that `linger_ms` has elapsed, or on
/// [`flush`](Self::flush). Records are not readable until then. Buffers are reused between batches.
///
/// The writer chooses where a batch ends, so a crash can keep only the first of its records. For records that belong together,
/// use [`Log::append_all`].
///
/// Dropping the writer appends any buffered records, but can only log an error and store it in
/// [`Log::last_background_error`]. Call `flush` first to handle errors. If records are still buffered when the log closes, or a
/// drop has lost them, [`Log::close`] and [`LogDir::shutdown`](crate::LogDir::shutdown) fail with [`Error::Unflushed`].
///
/// ```
/// use kseg_format::{Offset, Timestamp};
/// use kseg_log::append::WriterOptions;
/// use kseg_log::{BatchWriter, Log, OpenOptions};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let backend = kseg_io_backends::open("memory")?;
/// let log = Log::open_unreplicated("/data/lines-0", OpenOptions::new(backend))?;
/// let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
/// for line in ["one", "two", "three"] {
///     writer.append(Some(Timestamp::new(1)), None, Some(line.as_bytes()), &[])?;
/// }
/// writer.sync()?; // one write and one sync
/// assert_eq!(log.durable_offset(), Offset::new(3));
/// # Ok(())
/// # }
/// ```
pub struct BatchWriter {
    log: Arc<Log>,
    options: WriterOptions,
    builder: RecordBatchBuilder,
    /// The previous batch's buffer, swapped with the builder's on each append.
    buffer: BytesMut,
    /// The cached log configuration and its version.
    config: (u64, Arc<LogConfig>),
    /// The arrival time of the first buffered record, if any.
    since_ms: Option<i64>,
    limits: Limits,
    /// The last batch that was appended.
    last: Option<AppendInfo>,
    /// The size above which the next record starts another batch of the same write.
    split_above: usize,
    /// Whether the log counts this writer among those with buffered records.
    is_counted: bool,
    /// The number of accepted records that failed appends have discarded since the last `clear`.
    discarded: usize,
}

/// The topic's rules, cached per batch. A record within them needs no further validation.
#[derive(Debug)]
struct Limits {
    batch_bytes: usize,
    record_bytes: usize,
    recompresses: bool,
    key_required: bool,
    timestamps: RangeInclusive<i64>,
    timestamp_type: TimestampType,
    rejects_old: bool,
}

impl Limits {
    fn new(config: &LogConfig, now_ms: i64) -> Limits {
        let oldest = now_ms.saturating_sub(config.message_timestamp_before_max_ms).max(0);
        Limits {
            batch_bytes: usize::try_from(config.max_message_bytes.min(config.segment_size_max()))
                .unwrap_or(0),
            record_bytes: config.record_size_max().unwrap_or(usize::MAX),
            recompresses: config.compression_type.codec().is_some_and(|codec| codec != Codec::None),
            key_required: config.cleanup_policy.compact,
            timestamp_type: config.message_timestamp_type,
            rejects_old: config.message_timestamp_before_max_ms < i64::MAX,
            timestamps: match config.message_timestamp_type {
                TimestampType::CreateTime => {
                    oldest..=now_ms.saturating_add(config.message_timestamp_after_max_ms)
                }
                TimestampType::LogAppendTime => 0..=i64::MAX,
            },
        }
    }
}

/// The maximum overhead of a record in bytes: length, attributes, two deltas, key length, value length and
/// header count (Kafka `DefaultRecord`).
const RECORD_OVERHEAD_MAX: usize = 5 + 1 + 10 + 5 + 5 + 5 + 5;
/// An upper bound for the header and trailer of a compressed stream, in bytes.
const CODEC_FRAMING_MAX: usize = 64;
/// The maximum overhead of a record header in bytes.
const HEADER_OVERHEAD_MAX: usize = 5 + 5;
/// The size below which a journalled batch is compressed only together with later ones.
const COMPRESS_LATER_BYTES: usize = 4 << 10;

impl BatchWriter {
    /// Creates a writer that appends to `log`, which is a [`Log`] or an `Arc<Log>`.
    pub fn new(log: impl Into<Arc<Log>>, options: WriterOptions) -> Self {
        let log = log.into();
        let builder = builder_for(options);
        let config = config_of(&log);
        BatchWriter {
            limits: Limits::new(&config.1, log.inner.clock.now_ms()),
            log,
            options,
            builder,
            buffer: BytesMut::new(),
            config,
            since_ms: None,
            last: None,
            split_above: usize::MAX,
            is_counted: false,
            discarded: 0,
        }
    }

    /// Buffers a record. If the current batch is full, appends it first and returns its result.
    ///
    /// A search by time does not find a record whose `timestamp` is `None`.
    ///
    /// # Errors
    /// A record that the topic does not accept fails alone, and buffered records are kept: [`Error::Validation`] for a missing
    /// key, a timestamp out of range or a record above `max.decompressed.message.bytes`,
    /// [`Error::RecordTooLarge`], [`Error::RecordSetTooLarge`], or [`Error::InvalidArgument`]
    /// for a negative timestamp or too many headers. Sizes are checked before the record is copied. Other errors are those of [`flush`](Self::flush), which also discards the records that were
    /// buffered earlier. The new record is not buffered after any error.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&[])?;
    /// use kseg_log::append::WriterOptions;
    /// use kseg_log::record::Timestamp;
    /// use kseg_log::BatchWriter;
    ///
    /// let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    /// let time = Some(Timestamp::new(1000));
    /// writer.append(time, Some(b"order-1"), Some(b"paid"), &[(b"source", Some(b"web"))])?;
    /// writer.append(time, Some(b"order-2"), None, &[])?; // a tombstone
    /// assert_eq!(writer.waiting(), 2);
    /// writer.flush()?;
    /// assert_eq!(writer.waiting(), 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[inline]
    pub fn append(
        &mut self,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<Option<AppendInfo>> {
        let mut sent = None;
        while !self.try_buffer(timestamp, key, value, headers)? {
            sent = self.flush()?;
        }
        Ok(sent)
    }

    /// Buffers a record without any I/O. Returns `false` and does nothing if the batch is full. An empty batch is
    /// never full.
    ///
    /// # Errors
    /// The validation errors of [`append`](Self::append). Buffered records are kept.
    #[inline(always)]
    pub fn try_buffer(
        &mut self,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<bool> {
        let mut size = RECORD_OVERHEAD_MAX + key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len);
        for (key, value) in headers {
            size += HEADER_OVERHEAD_MAX + key.len() + value.map_or(0, <[u8]>::len);
        }
        // An old clock reading only makes the limits stricter, unless the topic rejects old timestamps.
        if self.refresh_config() || (self.limits.rejects_old && self.since_ms.is_none()) {
            self.limits = Limits::new(&self.config.1, self.log.inner.clock.now_ms());
        }
        // Compression can expand a record, so check the real size of any that comes near the limit.
        let compressed = self.options.codec != Codec::None || self.limits.recompresses;
        let expansion = if compressed { size / 5 + CODEC_FRAMING_MAX } else { 0 };
        if BATCH_OVERHEAD + size + expansion > self.limits.batch_bytes
            || (compressed && size > self.limits.record_bytes)
            || headers.len() > OwnedRecord::HEADERS_MAX
            || (self.limits.key_required && key.is_none())
            || timestamp.is_some_and(|timestamp| !self.limits.timestamps.contains(&timestamp.get()))
        {
            self.log.inner.check_before_copy(self.options.codec, key, value, headers)?;
            self.validate(|alone| alone.append(timestamp, key, value, headers).map(drop))?;
        }
        let size_max = self.options.batch_size.min(self.limits.batch_bytes);
        let header = self.split_overhead();
        if !self.builder.is_empty() && self.builder.uncompressed_size() + header + size > size_max {
            return Ok(false);
        }

        if header == 0 {
            self.builder
                .append(timestamp, key, value, headers)
                .map_err(|error| self.log.unencodable(&error))?;
        } else if self.builder.uncompressed_size() + self.builder.last_batch_size() > size_max {
            // A write that ended in a short batch would make the lookups of two batches read more.
            return Ok(false);
        } else {
            self.builder
                .append_to_next_batch(timestamp, key, value, headers)
                .map_err(|error| self.log.unencodable(&error))?;
        }
        if self.since_ms.is_none() {
            self.track()?;
            // Without a linger time, the age does not matter.
            let lingers = self.options.linger_ms > 0;
            self.since_ms = Some(if lingers { self.log.inner.clock.now_ms() } else { i64::MIN });
        }
        Ok(true)
    }

    /// Sets whether an uncompressed writer divides each of its writes into batches that suit the index.
    #[doc(hidden)]
    #[inline]
    pub fn set_splitting(&mut self, splits: bool) {
        let splits = splits && self.options.codec == Codec::None;
        self.split_above = if splits { indexed_batch_size(&self.config.1) } else { usize::MAX };
    }

    /// Returns the size of the header that the next record needs because it starts another batch, or 0.
    #[doc(hidden)]
    #[inline]
    pub fn split_overhead(&self) -> usize {
        if self.builder.last_batch_size() > self.split_above { BATCH_OVERHEAD } else { 0 }
    }

    /// Discards the buffered records. After a failed append, this also lets [`sync`](Self::sync) succeed again.
    pub fn clear(&mut self) {
        self.builder.clear();
        self.discarded = 0;
        self.since_ms = None;
        self.untrack();
    }

    /// Registers the first buffered record with the log, or discards it if the log is closed.
    fn track(&mut self) -> Result<()> {
        if self.options.is_tracked && !self.is_counted {
            if !self.log.inner.buffering.enter() {
                self.builder.clear();
                return Err(Error::Closed { dir: self.log.dir().to_owned() });
            }
            self.is_counted = true;
        }
        Ok(())
    }

    /// Ends the registration, because the caller learns the outcome of the buffered records.
    #[inline]
    fn untrack(&mut self) {
        if self.is_counted {
            self.is_counted = false;
            self.log.inner.buffering.leave();
        }
    }

    /// Runs the log's validation on a batch that holds only the record that `add` appends.
    #[cold]
    fn validate(
        &mut self,
        add: impl FnOnce(&mut RecordBatchBuilder) -> std::result::Result<(), EncodeError>,
    ) -> Result<()> {
        self.limits = Limits::new(&self.config.1, self.log.inner.clock.now_ms());
        let (mut alone, mut batch) = (builder_for(self.options), BytesMut::new());
        add(&mut alone)
            .and_then(|()| alone.finish(&mut batch))
            .map_err(|error| self.log.unencodable(&error))?;
        let size = batch.len();
        let result = self.log.inner.validate_built(&mut batch, self.options.codec);
        self.log.inner.meter(size, &result);
        result
    }

    /// Reloads the log's configuration and returns `true` if it has changed.
    #[inline]
    fn refresh_config(&mut self) -> bool {
        let changed = self.config.0 != self.log.inner.config.version();
        if changed {
            self.config = config_of(&self.log);
        }
        changed
    }

    /// Appends the buffered batch if it is at least `linger_ms` old. The writer has no timer, so call this
    /// periodically.
    ///
    /// # Errors
    /// The same as [`flush`](Self::flush).
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&[])?;
    /// use kseg_log::append::WriterOptions;
    /// use kseg_log::record::Timestamp;
    /// use kseg_log::BatchWriter;
    ///
    /// let options = WriterOptions { linger_ms: 60_000, ..WriterOptions::default() };
    /// let mut writer = BatchWriter::new(log, options);
    /// writer.append(Some(Timestamp::new(1000)), None, Some(b"value"), &[])?;
    /// assert!(writer.poll()?.is_none()); // the batch is less than a minute old
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn poll(&mut self) -> Result<Option<AppendInfo>> {
        let Some(since_ms) = self.since_ms else { return Ok(None) };
        let age_ms = self.log.inner.clock.now_ms().saturating_sub(since_ms);

        // After the clock was set back, the age is unknown.
        if (0..self.options.linger_ms).contains(&age_ms) { Ok(None) } else { self.flush() }
    }

    /// Appends the buffered records, making them readable. Returns `None` if there are none.
    ///
    /// This does not make them durable. [`sync`](Self::sync) does both.
    ///
    /// # Errors
    /// The same as [`Log::append_as_leader`]. If the append fails, the buffered records are discarded, and
    /// [`sync`](Self::sync) fails until you call [`clear`](Self::clear).
    pub fn flush(&mut self) -> Result<Option<AppendInfo>> {
        let sent = self.send(false)?.map(Appended::finish);
        sent.transpose()
    }

    /// Appends the buffered records, and waits until everything that this writer has appended is durable.
    ///
    /// # Errors
    /// Those of [`flush`](Self::flush) and [`Log::sync`]. [`Error::Discarded`] if an earlier append has failed, as on a full disk,
    /// and has discarded records. Call [`clear`](Self::clear), and append them again.
    pub fn sync(&mut self) -> Result<()> {
        self.check_nothing_discarded()?;

        if let Some((_, durable)) = self.flush_durable()? {
            durable.wait()?;
        }
        self.log.inner.check_no_dropped_records()
    }

    /// Works like [`sync`](Self::sync), but leaves the sync, and the roll of a full segment, to other threads.
    ///
    /// The write itself runs on the calling thread, and so does a roll that another writer makes necessary at the same moment. Buffer
    /// the records with [`try_buffer`](Self::try_buffer), which does no I/O. If the future is dropped, each record is either still
    /// buffered or appended.
    ///
    /// # Errors
    /// The same as [`sync`](Self::sync). If the roll fails, the records stay buffered.
    pub async fn sync_async(&mut self) -> Result<()> {
        self.check_nothing_discarded()?;

        if !self.builder.is_empty() {
            let planned = self.planned_append();
            if self.log.inner.may_wait_for_roll(planned) {
                let log = Arc::clone(&self.log);
                run_blocking(move || log.inner.roll_before(planned)).await?;
            }
        }

        let durable = match self.send(true)? {
            Some(appended) => appended.into_handle(),
            None => self.flush_durable()?.map(|(_, durable)| durable),
        };
        if let Some(durable) = durable {
            durable.await?;
        }
        self.log.inner.check_no_dropped_records()
    }

    fn check_nothing_discarded(&self) -> Result<()> {
        match self.discarded {
            0 => Ok(()),
            records => Err(Error::Discarded { dir: self.log.dir().to_owned(), records }),
        }
    }

    /// Describes the append of the buffered records.
    fn planned_append(&self) -> PlannedAppend {
        let size = self.builder.uncompressed_size();
        let is_compressed = self.options.codec != Codec::None || self.limits.recompresses;
        let now = Timestamp::new(self.log.inner.clock.now_ms());

        PlannedAppend {
            size_max: size + if is_compressed { size / 5 + CODEC_FRAMING_MAX } else { 0 },
            records: self.waiting(),
            max_timestamp: match self.limits.timestamp_type {
                TimestampType::CreateTime => self.builder.max_timestamp(),
                TimestampType::LogAppendTime => Some(now),
            },
        }
    }

    /// Appends the buffered records and returns a handle for the durability of everything this writer has appended.
    ///
    /// If the segment is full, this call waits for its roll. In async code, use [`sync_async`](Self::sync_async).
    ///
    /// The [`AppendInfo`] describes the last batch, even if an earlier call appended it. Returns `None` only if all of the
    /// writer's appended records are already durable.
    ///
    /// # Errors
    /// The same as [`flush`](Self::flush). The handle reports sync errors.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&[])?;
    /// use kseg_log::append::WriterOptions;
    /// use kseg_log::record::Timestamp;
    /// use kseg_log::{BatchWriter, Offset};
    ///
    /// let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    /// writer.append(Some(Timestamp::new(1000)), None, Some(b"value"), &[])?;
    /// if let Some((_, handle)) = writer.flush_durable()? {
    ///     handle.wait()?; // or `.await`
    /// }
    /// assert_eq!(log.durable_offset(), Offset::new(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn flush_durable(&mut self) -> Result<Option<(AppendInfo, FlushHandle)>> {
        let log = Arc::clone(&self.log);
        if let Some(appended) = self.send(true)? {
            return appended.finish_durable(&log.inner).map(Some);
        }
        let unsynced = self.last.filter(|info| info.last_offset >= Some(log.inner.marks().durable));
        unsynced.map(|info| Ok((info, log.durability()?))).transpose()
    }

    /// Returns the size of the buffered batch before compression.
    pub(crate) fn buffered_size(&self) -> usize {
        self.builder.uncompressed_size()
    }

    /// Returns whether the buffered records are tombstones that may use the last space of a disk.
    pub(crate) fn deletes_only(&mut self) -> bool {
        self.builder.peek().is_ok_and(|batches| batches.is_none_or(are_tombstones))
    }

    /// Moves the buffered records to `out`, as the log would store them at `first`. Returns the offset after them.
    pub(crate) fn take_assigned(&mut self, first: Offset, out: &mut Vec<u8>) -> Result<Offset> {
        self.since_ms = None;
        self.untrack();
        let encoded =
            self.builder.exchange(&mut self.buffer).map_err(|error| self.log.unencodable(&error))?;
        let Some(size) = encoded else { return Ok(first) };

        let mut batch = BytesMut::from(&self.buffer[..size]);
        let epoch = self.options.leader_epoch.unwrap_or_else(|| self.log.epoch_or_first());
        let end = self.log.inner.assign_built(&mut batch, self.options.codec, first, epoch)?;
        out.extend_from_slice(&batch);
        Ok(end)
    }

    /// Returns whether the buffered records are so few that a tail compresses them together with later ones.
    #[inline]
    pub(crate) fn compresses_later(&self) -> bool {
        let size_min = COMPRESS_LATER_BYTES.min(self.limits.batch_bytes / 2);
        self.options.codec != Codec::None && !self.builder.is_empty() && self.buffered_size() < size_min
    }

    /// Returns the offset after the buffered records if they start at `first`.
    #[inline]
    pub(crate) fn end_from(&self, first: Offset) -> Result<Offset> {
        let end = first.get().checked_add(self.waiting() as i64).map(Offset::new);
        end.ok_or_else(|| self.log.inner.no_offsets(first, Offset::new(i64::MAX)))
    }

    /// Returns the buffered records if a journal can take them without a batch.
    #[inline]
    pub(crate) fn bare_records(&mut self, epoch: LeaderEpoch) -> Option<BareRecords<'_>> {
        self.refresh_limits();
        let is_compressed = self.options.codec != Codec::None && !self.compresses_later();
        if is_compressed || self.limits.timestamp_type != TimestampType::CreateTime {
            return None;
        }

        let ([base_timestamp, max_timestamp], bytes) = self.builder.bare_records()?;
        Some(BareRecords { epoch, base_timestamp, max_timestamp, bytes })
    }

    #[inline]
    fn refresh_limits(&mut self) {
        if self.refresh_config() {
            self.limits = Limits::new(&self.config.1, self.log.inner.clock.now_ms());
        }
    }

    /// Copies the buffered records to `out` as a batch that starts at `first`.
    ///
    /// The records stay buffered, so that they can go to the segment if the journal fails.
    pub(crate) fn copy_for_tail(
        &mut self,
        first: Offset,
        epoch: LeaderEpoch,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        self.refresh_limits();

        let usual = *self.builder.options();
        let timestamp_type = self.limits.timestamp_type;
        let stamps = timestamp_type == TimestampType::LogAppendTime;
        *self.builder.options_mut() = BatchOptions {
            codec: if self.compresses_later() { Codec::None } else { usual.codec },
            leader_epoch: Some(epoch),
            timestamp_type,
            log_append_time: stamps.then(|| Timestamp::new(self.log.inner.clock.now_ms())),
            ..usual
        };
        let start = out.len();
        let copied = self.builder.peek().map(|batch| out.extend_from_slice(batch.unwrap_or_default()));
        *self.builder.options_mut() = usual;
        copied.map_err(|error| self.log.unencodable(&error))?;

        place(&mut out[start..], first, epoch);
        Ok(())
    }

    /// Appends the buffered records, or counts them as discarded.
    #[inline(always)]
    fn send(&mut self, durable: bool) -> Result<Option<Appended>> {
        let records = self.waiting();
        let sent = self.encode_and_append(durable);

        if sent.is_err() {
            self.discarded = self.discarded.saturating_add(records);
        }
        sent
    }

    #[inline(always)]
    fn encode_and_append(&mut self, durable: bool) -> Result<Option<Appended>> {
        self.since_ms = None;
        self.untrack();
        if self.builder.is_empty() {
            return Ok(None);
        }
        let now_ms = self.log.inner.clock.now_ms();
        self.refresh_config();
        self.limits = Limits::new(&self.config.1, now_ms);

        // The log encodes only a single batch again, so a series gets its append time here, and ignores a new codec.
        let is_series = self.builder.batch_count() > 1;
        let options = self.builder.options_mut();
        options.timestamp_type =
            if is_series { self.limits.timestamp_type } else { TimestampType::CreateTime };
        options.log_append_time = Some(Timestamp::new(now_ms));
        let encoded = self.builder.exchange(&mut self.buffer).map_err(|e| Error::InvalidArgument {
            what: format!("cannot encode a batch for {}: {e}", self.log.partition()),
        })?;
        let Some(size) = encoded else { return Ok(None) };

        let leader_epoch = self.options.leader_epoch;
        let appended = if is_series || self.is_stored_as_built() {
            self.log.append_built(&mut self.buffer, size, leader_epoch, now_ms, durable)
        } else {
            let batch = BytesMut::from(&self.buffer[..size]);
            let request = TransactionRequest::default();
            let leader_epoch = leader_epoch.unwrap_or_else(|| self.log.epoch_or_first());
            self.log.leader_append(batch, leader_epoch, Origin::Client, request, durable)
        };
        self.log.inner.meter(size, &appended);

        let appended = appended?;
        self.last = Some(appended.info);
        Ok(Some(appended))
    }

    /// Returns whether the topic needs neither another codec nor append timestamps.
    fn is_stored_as_built(&self) -> bool {
        let config = &self.config.1;
        config.message_timestamp_type == TimestampType::CreateTime
            && config.compression_type.codec().is_none_or(|codec| codec == self.options.codec)
    }

    /// Returns the number of buffered records.
    pub fn waiting(&self) -> usize {
        self.builder.total_record_count()
    }

    /// Returns the log that this writer appends to.
    pub fn log(&self) -> &Arc<Log> {
        &self.log
    }
}

impl Log {
    /// Returns the latest leader epoch, or epoch 0 if there is none.
    pub(crate) fn epoch_or_first(&self) -> LeaderEpoch {
        self.latest_epoch().unwrap_or(LeaderEpoch::new(0))
    }

    #[cold]
    pub(super) fn unencodable(&self, error: &EncodeError) -> Error {
        Error::InvalidArgument { what: format!("{}: cannot encode a record: {error}", self.dir().display()) }
    }
}

/// Sets the offsets and the epoch of built `batches`, which no checksum covers. Returns their last offset and largest timestamp.
#[inline]
pub(super) fn place(
    mut batches: &mut [u8],
    first: Offset,
    epoch: LeaderEpoch,
) -> (Offset, Option<Timestamp>) {
    let mut last = first.get() - 1;
    let mut max_timestamp = None;
    while !batches.is_empty() {
        let batch = Batch::parse_v2(batches).expect("a builder writes whole batches");
        let size = batch.size();
        let base = last.saturating_add(1);
        last = base.saturating_add(batch.last_offset_delta().into());
        max_timestamp = max_timestamp.max(batch.max_timestamp());

        batches[BASE_OFFSET..][..8].copy_from_slice(&base.to_be_bytes());
        batches[EPOCH..][..4].copy_from_slice(&epoch.get().to_be_bytes());
        batches = &mut batches[size..];
    }
    (Offset::new(last), max_timestamp)
}

fn builder_for(options: WriterOptions) -> RecordBatchBuilder {
    RecordBatchBuilder::new(BatchOptions {
        codec: options.codec,
        level: options.level,
        ..BatchOptions::default()
    })
}

fn config_of(log: &Log) -> (u64, Arc<LogConfig>) {
    // Load the version first, so that the configuration is at least that new.
    (log.inner.config.version(), log.config())
}

impl Drop for BatchWriter {
    fn drop(&mut self) {
        note_drop();
        if !self.builder.is_empty() {
            // No caller learns of a failure here, so the writer then stays counted, and the next sync reports it.
            let was_counted = std::mem::take(&mut self.is_counted);
            let flushed = self.flush().map(drop);
            if flushed.is_ok() {
                self.is_counted = was_counted;
                self.untrack();
            } else if was_counted {
                self.log.inner.buffering.note_loss();
            }
            self.log.inner.background_errors.note("flush-dropped-writer", flushed);
        }
    }
}

impl fmt::Debug for BatchWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchWriter")
            .field("options", &self.options)
            .field("waiting", &self.waiting())
            .finish_non_exhaustive()
    }
}
