//! The methods that most programs need. They are here so that the pages of [`Log`] and [`LogDir`] start with them.
//!
//! Each one calls the module that does the work.

use std::ops::Range;
use std::path::Path;

use kseg_format::{Offset, Timestamp};

#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::kafka::dir::{LogDir, LogDirOptions};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::Log;
use crate::kafka::partition::new_record::NewRecord;
use crate::kafka::partition::open::{LoadReport, OpenOptions};
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::retention::RetentionReport;
use crate::kafka::record_reader::RecordReader;

/// # Everyday calls
impl Log {
    /// Opens or creates the log in the folder `dir`, which has the only copy of its records, and recovers it after a crash.
    ///
    /// The folder can have any name. The log excludes other writers until it is closed or dropped.
    ///
    /// - A record is committed as soon as it is durable.
    /// - The log knows which records were durable. If one is damaged or missing, the open or the read that reaches it fails.
    /// - Recovery truncates only a write that a crash has interrupted.
    /// - The offsets have no gaps, so an append that would skip offsets is rejected.
    ///
    /// For a log that a leader can fill again, use [`open_replica`](Log::open_replica).
    ///
    /// # Errors
    /// Those of [`open_replica`](Log::open_replica), [`RecoveryRefused`](crate::Error::RecoveryRefused) for damage, and
    /// [`Lost`](crate::Error::Lost) for missing records. The last two recur until the file is restored or `kseg repair` has
    /// accepted the loss.
    pub fn open(dir: impl AsRef<Path>) -> Result<Log> {
        Log::open_unreplicated(dir, OpenOptions::default())
    }

    /// Works like [`open`](Log::open), with `options`.
    ///
    /// # Errors
    /// Those of [`open`](Log::open).
    pub fn open_unreplicated(dir: impl AsRef<Path>, options: OpenOptions) -> Result<Log> {
        let log = Log::open_in_mode(dir.as_ref(), options, RecoveryMode::PROTECTING)?;

        log.flush(false).inspect_err(|_| log.abandon())?;
        log.advance_high_watermark(log.inner.marks().durable);
        Ok(log)
    }

    /// Returns the problems found and repairs made when the log was opened.
    ///
    /// Show it to the operator, because it names any records that may be lost. It prints nothing if there is no problem.
    pub fn load_report(&self) -> &LoadReport {
        &self.owner.report
    }

    /// Appends one record with the current time, and returns its offset. A `value` of `None` deletes the key in a compacted log.
    ///
    /// The record is durable after [`sync`](Log::sync). Each call is one write of a batch with a header of 61 bytes. To write
    /// several records at once, or to set timestamps and headers, use [`append_all`](Log::append_all).
    ///
    /// # Errors
    /// [`Error::RecordTooLarge`] above `max.message.bytes`, which is about 1 MiB by default. [`Error::Validation`] if a compacted log
    /// gets no key. Neither writes anything. The other errors are those of [`append_as_leader`](Log::append_as_leader).
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&[])?;
    /// assert_eq!(log.append_record(Some(b"table-7"), Some(b"2 coffees"))?.get(), 0);
    /// assert_eq!(log.append_record(None, Some("no key".as_bytes()))?.get(), 1);
    /// log.sync()?; // both are durable
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_record(&self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Offset> {
        self.append_single(key, value)
    }

    /// Appends `records` atomically, and returns their offsets. After an error or a crash, the log has all of them or none.
    ///
    /// The records are durable after [`sync`](Log::sync). They form one batch, so together they must fit in `max.message.bytes`.
    ///
    /// # Errors
    /// Those of [`append_record`](Log::append_record), and [`Error::Validation`] for a timestamp that the log does not accept.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&[])?;
    /// use kseg_log::record::Timestamp;
    /// use kseg_log::{NewRecord, Offset};
    ///
    /// let debit = NewRecord::new("-20").key("ann").header("transfer", "17");
    /// let credit = NewRecord::new("+20").key("bob").timestamp(Timestamp::new(1_700_000_000_000));
    /// assert_eq!(log.append_all([debit, credit])?, Offset::new(0)..Offset::new(2));
    /// log.sync()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn append_all<'a>(&self, records: impl IntoIterator<Item = NewRecord<'a>>) -> Result<Range<Offset>> {
        self.append_as_one_batch(&mut records.into_iter())
    }

    /// Makes all records appended so far durable. Concurrent calls share one sync.
    ///
    /// Without replicas, this also commits the records, so that
    /// [`Isolation::Committed`] reads them. Records that a [`BatchWriter`](crate::BatchWriter) still buffers are not appended yet:
    /// call [its `sync`](crate::BatchWriter::sync).
    ///
    /// # Errors
    /// Those of [`flush`](Log::flush), which is Kafka's name for this call. After a failed sync, the log rejects appends until it is
    /// reopened.
    pub fn sync(&self) -> Result<()> {
        self.flush(false)
    }

    /// Works like [`sync`](Log::sync), but leaves the I/O to another thread. It works with any executor.
    ///
    /// # Errors
    /// Those of [`sync`](Log::sync).
    pub async fn sync_async(&self) -> Result<()> {
        self.durability()?.await
    }

    /// Returns a reader of the records from `offset` on.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `offset` is below the log start offset or above the log end offset.
    /// [`Error::Closed`] if the log is closed.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::{Isolation, Offset};
    ///
    /// // The log holds "a", "b" and "c" at offsets 0 to 2.
    /// let records: Vec<_> = log.records(Offset::new(1), Isolation::LogEnd)?.collect::<Result<_, _>>()?;
    /// assert_eq!(records.len(), 2);
    /// assert_eq!(records[0].value, Some("b".into()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn records(&self, offset: Offset, isolation: Isolation) -> Result<RecordReader> {
        RecordReader::new(self.inner.clone(), offset, isolation)
    }

    /// Returns a reader that starts at the first record whose timestamp is at least `timestamp`, or at the
    /// log end offset if there is none. Later records are returned regardless of their timestamps.
    ///
    /// # Errors
    /// [`Error::Segment`] if an index or batch cannot be read. [`Error::Closed`] if the log is closed.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// use kseg_log::record::Timestamp;
    /// use kseg_log::{Isolation, Offset};
    ///
    /// // The records at offsets 0 to 2 have the timestamps 1000, 2000 and 3000.
    /// let reader = log.records_since(Timestamp::new(1500), Isolation::LogEnd)?;
    /// assert_eq!(reader.next_offset(), Offset::new(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn records_since(&self, timestamp: Timestamp, isolation: Isolation) -> Result<RecordReader> {
        RecordReader::since(self, timestamp, isolation)
    }

    /// Returns the first readable offset. For a tiered topic, earlier records may be in remote storage.
    pub fn log_start_offset(&self) -> Offset {
        self.inner.marks().log_start
    }

    /// Returns the offset that the next appended record will get.
    pub fn log_end_offset(&self) -> Offset {
        self.inner.reported_marks().log_end.offset
    }

    /// Deletes the oldest segments that are below the log start offset or exceed `retention.bytes` or
    /// `retention.ms`.
    ///
    /// The size and time limits apply only if `cleanup.policy` includes `delete`. Only a prefix of the log is
    /// deleted, and never a segment with records at or above the high watermark. If every segment qualifies,
    /// the log rolls first. To free space, it also rolls if the active segment has only deleted records, and is larger than the
    /// free disk space. A tiered topic loses nothing, because only its broker knows which segments are uploaded.
    /// The limits also do not apply to a store's partition that has segments in an archive.
    ///
    /// The log start offset is raised before segments are removed. Files are renamed immediately and deleted
    /// after `file.delete.delay.ms`, or earlier if space is low. Regions from earlier reads stay readable, and keep their
    /// space until they are dropped.
    ///
    /// # Errors
    /// [`Error::Segment`] or [`Error::Io`] if a file operation fails.
    ///
    /// Source: Kafka `UnifiedLog.deleteOldSegments`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// // The log has one segment, whose records are from 1970.
    /// log.sync()?;
    /// assert_eq!(log.delete_old_segments()?.deleted, 0); // nothing expires by default
    ///
    /// log.update_config(kseg_log::LogConfig::from_pairs([("retention.ms", "86400000")])?)?;
    /// assert_eq!(log.delete_old_segments()?.deleted, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn delete_old_segments(&self) -> Result<RetentionReport> {
        self.apply_retention(true)
    }

    /// Makes all records durable and closes the log. Calling it again does nothing.
    ///
    /// It closes all clones. A [`RecordReader`] still gets the committed records that it has not read.
    ///
    /// This writes a producer snapshot, finalizes and trims the indexes, syncs the segments, and completes
    /// all pending durability handles. It also removes the files of deleted and compacted segments.
    ///
    /// # Errors
    /// Returns the first error, but still closes every file. Returns [`Error::Closed`] if the log was
    /// abandoned. Returns [`Error::Fenced`], without writing anything, if an earlier write or flush failed.
    /// Returns [`Error::Unflushed`] if a [`BatchWriter`](crate::BatchWriter) still had records.
    ///
    /// Source: Kafka `UnifiedLog.close`.
    pub fn close(&self) -> Result<()> {
        let closed = self.close_with(None);
        closed.and(self.close_writers())
    }
}

/// # Opening a directory without replicas
impl LogDir {
    /// Opens or creates a data directory that has the only copy of its records, and makes it ready to serve clients.
    ///
    /// - Every log is recovered, and follows the rules of [`Log::open`]. One that lacks the disk space to open stays closed, with
    ///   a [warning](Self::warnings). Each use and each retention check tries it again.
    /// - The directory gets a manifest of its topics, segments and journal, which reveals the loss of one of them.
    /// - [`commit`](Self::commit) syncs any number of logs at once, through a journal.
    /// - The tasks of [`start_background`](Self::start_background) run. Compaction needs a [cleaner](Self::set_compaction).
    /// - Index files grow with their entries, and idle files are closed at the descriptor limit.
    ///
    /// `examples/broker` in the repository is a complete program.
    ///
    /// # Errors
    /// Those of [`open_replica`](Self::open_replica), and that of the first log that fails for another reason. A lost
    /// file or damage fails the call until `kseg repair` has accepted the loss, so that no offset is reused.
    /// [`Error::InvalidArgument`] for a directory of a Kafka cluster, whose newest records may be uncommitted.
    pub fn open(path: impl AsRef<Path>) -> Result<LogDir> {
        LogDir::open_unreplicated(path, LogDirOptions::default())
    }

    /// Works like [`open`](Self::open), with `options`.
    ///
    /// # Errors
    /// Those of [`open`](Self::open).
    pub fn open_unreplicated(path: impl AsRef<Path>, options: LogDirOptions) -> Result<LogDir> {
        let dir = LogDir::prepare(path.as_ref(), options, Mode::Unreplicated)?.begin()?;
        dir.start_serving()?;
        Ok(dir)
    }
}
