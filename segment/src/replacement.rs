//! Writes a segment that will replace existing segments, as in compaction.
//!
//! Its files have the suffix `.cleaned`, and opening a log deletes such files. The replacement therefore has
//! no effect until the log renames them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batches, Offset};
use kseg_index::TimestampOffset;
use kseg_io_backends::{Advice, Backend, Op};

use crate::config::{MAX_SEGMENT_SIZE, SegmentConfig};
use crate::error::{Error, Result};
use crate::file_names::{FileKind, Suffix, file_name};
use crate::segment::Segment;
use crate::sync::{AtomicU64, Ordering};

/// A new segment that is written to `.cleaned` files and will replace existing segments. Dropping it closes
/// the files but does not delete them.
///
/// Source: Kafka `UnifiedLog.createNewCleanedSegment`.
pub struct Replacement {
    segment: Segment,
    aborted: u64,
    ticket: Option<u64>,
    /// The position up to which write-back has been requested. Only the writer uses it, so Relaxed.
    advised: AtomicU64,
}

/// The bytes between write-back requests. This limits the dirty data that a sync has to wait for.
const WRITE_BEHIND: u64 = 4 << 20;

impl Replacement {
    /// Creates an empty replacement in `dir`, first deleting leftover `.cleaned` files with the same base
    /// offset.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be deleted or created.
    pub fn create(
        backend: Arc<dyn Backend>,
        dir: &Path,
        base: Offset,
        config: SegmentConfig,
        now_ms: i64,
    ) -> Result<Replacement> {
        for kind in FileKind::OF_SEGMENT {
            backend.names().remove(&dir.join(file_name(base, kind, Suffix::Cleaned)))?;
        }
        // The swap renames the index files, so a full disk must fail their creation.
        let config = SegmentConfig {
            is_lean: false,
            requires_index_files: true,
            has_lagging_indexes: false,
            ..config
        };
        let segment = Segment::create_as(backend, dir, base, Suffix::Cleaned, config, now_ms)?;
        // Only a hint, so errors are ignored.
        drop(segment.log.open()?.file().submit(Op::Advise { range: 0..0, how: Advice::Background }).wait());
        Ok(Replacement { segment, aborted: 0, ticket: None, advised: AtomicU64::new(0) })
    }

    /// Sets [`Finished::ticket`].
    #[must_use]
    #[doc(hidden)]
    pub fn with_ticket(self, ticket: u64) -> Replacement {
        Replacement { ticket: Some(ticket), ..self }
    }

    /// Returns the path of the `.log.cleaned` file.
    pub fn path(&self) -> PathBuf {
        self.segment.path()
    }

    /// Returns the base offset of the new segment.
    pub fn base_offset(&self) -> Offset {
        self.segment.base_offset()
    }

    /// Returns the number of bytes appended so far.
    pub fn size(&self) -> u64 {
        self.segment.size()
    }

    /// Returns the length in bytes of the longest prefix of `batches` that fits in this segment.
    ///
    /// The prefix consists of complete batches. It is limited by the segment's offset range, by
    /// [`MAX_SEGMENT_SIZE`] and by the capacity of the indexes.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if a batch is malformed, or [`Error::Io`] if an index cannot be opened.
    #[doc(hidden)]
    pub fn room_for(&self, batches: &[u8]) -> Result<usize> {
        let segment = &self.segment;
        let tail = segment.append_snapshot()?;
        let (mut largest, mut since_entry) = (tail.largest, tail.bytes_since_index_entry);
        let mut offset_room = segment.with_offset_index(|index| Ok(index.max_entries() - index.entries()))?;
        let (mut time_room, mut last_time) = segment.with_time_index(|index| {
            let room = index.max_entries().saturating_sub(1).saturating_sub(index.entries());
            Ok((room, index.last_entry().timestamp))
        })?;
        let mut walk = Batches::partial(batches);
        loop {
            let at = walk.position();
            let Some(batch) = walk.next() else { return Ok(at) };
            let batch = batch.map_err(|e| Error::corrupt(&segment.path(), segment.size() + at as u64, e))?;
            let header = batch.header();
            let end = segment.size() + walk.position() as u64;
            let in_range = segment.can_hold(header.last_offset());
            if !in_range || end > MAX_SEGMENT_SIZE {
                return Ok(at);
            }
            if header.max_timestamp() > largest.timestamp {
                largest = TimestampOffset { timestamp: header.max_timestamp(), offset: header.last_offset() };
            }
            if since_entry > u64::from(segment.config.index_interval_bytes) {
                if offset_room == 0 || time_room == 0 {
                    return Ok(at);
                }
                offset_room -= 1;
                if largest.timestamp > last_time {
                    time_room -= 1;
                    last_time = largest.timestamp;
                }
                since_entry = 0;
            }
            since_entry += header.size() as u64;
        }
    }

    /// Appends complete batches in one write. `last` must be the last offset of the last batch.
    ///
    /// # Errors
    /// See [`Segment::append`].
    pub fn append(&self, last: Offset, batches: Bytes) -> Result<()> {
        self.segment.append(last, batches)?;
        let (advised, size) = (self.advised.load(Ordering::Relaxed), self.segment.size());
        if size >= advised + WRITE_BEHIND {
            // Only a hint, so errors are ignored. `finish` syncs everything.
            let op = Op::Advise { range: advised..size, how: Advice::WriteBack };
            drop(self.segment.log.open()?.file().submit(op).wait());
            self.advised.store(size, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Appends an entry to the transaction index. The abort marker must be in this segment.
    ///
    /// # Errors
    /// See [`Segment::append_aborted`].
    pub fn append_aborted(&mut self, transaction: &AbortedTransaction) -> Result<()> {
        self.append_all_aborted(std::slice::from_ref(transaction))
    }

    /// Works like [`append_aborted`](Self::append_aborted) for several entries, with one write.
    ///
    /// # Errors
    /// See [`Segment::append_all_aborted`].
    #[doc(hidden)]
    pub fn append_all_aborted(&mut self, transactions: &[AbortedTransaction]) -> Result<()> {
        self.segment.append_all_aborted(transactions)?;
        self.aborted += transactions.len() as u64;
        Ok(())
    }

    /// Cancels the replacement and deletes its files.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be deleted.
    pub fn discard(self) -> Result<()> {
        let names = self.segment.backend.names();
        let paths = FileKind::OF_SEGMENT.map(|kind| self.segment.path_of(kind));
        self.segment.abandon();
        for path in &paths {
            names.remove(path)?;
        }
        Ok(())
    }

    /// Seals the new segment, then syncs and closes its files. The directory is not synced.
    ///
    /// If `modified` is given, it becomes the modification time of the `.log`, `.index` and `.timeindex`
    /// files. That of the time index can be up to a second earlier.
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be updated or synced.
    pub fn finish(self, modified: Option<SystemTime>) -> Result<Finished> {
        let segment = &self.segment;
        segment.seal()?;
        let names = segment.backend.names();
        let mut kinds = vec![FileKind::Log, FileKind::OffsetIndex, FileKind::TimeIndex];
        if let Some(modified) = modified {
            for &kind in &kinds {
                names.set_modified(&segment.path_of(kind), modified)?;
            }
            segment.write_stamp(segment.stamp());
        }
        // Sync through the descriptor that wrote: a new one might not report a failed write-back.
        segment.flush(false)?;
        if self.aborted > 0 {
            kinds.push(FileKind::TxnIndex);
        }
        // A data sync does not cover reduced lengths or modification times, and the indexes have not been
        // synced yet.
        for &kind in &kinds {
            names.sync_file(&segment.path_of(kind))?;
        }

        let base = segment.base_offset();
        let next_offset = base.max(Offset::new(segment.next_append.load(Ordering::Relaxed).cast_signed()));
        let finished = Finished {
            base,
            next_offset,
            size: segment.size(),
            kinds,
            aborted: self.aborted,
            ticket: self.ticket,
        };
        segment.abandon();
        Ok(finished)
    }
}

impl fmt::Debug for Replacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replacement")
            .field("base", &self.segment.base_offset())
            .field("size", &self.segment.size())
            .finish_non_exhaustive()
    }
}

/// A completely written [`Replacement`] whose files still have the suffix `.cleaned`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finished {
    /// The base offset of the new segment.
    pub base: Offset,
    /// The offset after the last batch, or the base offset if the segment is empty.
    pub next_offset: Offset,
    /// The size of the `.log` file in bytes.
    pub size: u64,
    /// The segment's files, in the order in which they must be renamed.
    pub kinds: Vec<FileKind>,
    /// The number of entries in the transaction index.
    pub aborted: u64,
    /// The number by which a log distinguishes this replacement from a later one with the same file names.
    pub ticket: Option<u64>,
}

/// The state from which [`Replacement::room_for`] simulates appends.
#[derive(Clone, Copy, Debug)]
struct AppendSnapshot {
    largest: TimestampOffset,
    bytes_since_index_entry: u64,
}

impl Segment {
    fn append_snapshot(&self) -> Result<AppendSnapshot> {
        let largest = self.largest()?;
        let bytes_since_index_entry = self.tail.lock().bytes_since_index_entry;
        Ok(AppendSnapshot { largest, bytes_since_index_entry })
    }

    /// Returns the path of one of the segment's files, with the current suffix.
    fn path_of(&self, kind: FileKind) -> PathBuf {
        let log = self.path();
        let name = log.file_name().unwrap_or_default().to_string_lossy();
        log.with_file_name(name.replacen(".log", &format!(".{}", kind.extension()), 1))
    }
}
