//! A segment's transaction index: its aborted transactions, ordered by the offsets of their abort markers.
//!
//! The `.txnindex` file is a sequence of [`AbortedTransaction`] entries, created on the first abort. An entry
//! belongs to the segment that contains its marker. A partial last entry is ignored and later overwritten.
//!
//! Source: Kafka `TransactionIndex`.

mod search;

use std::path::PathBuf;

use bytes::Bytes;
use kseg_format::{AbortedTransaction, NewerFormat, Offset};
use kseg_io_backends::{Op, OpenHow, RawFile, write_all};

use crate::error::{Error, Result};
use crate::file_names::{FileKind, Suffix, file_name};
use crate::segment::Segment;
use crate::sync::{Mutex, Ordering};

/// A larger file would have more entries than a segment can have markers.
const FILE_LEN_MAX: u64 = i32::MAX as u64;

/// Returns the offset after the transaction's abort marker.
fn end_of(transaction: &AbortedTransaction) -> u64 {
    u64::try_from(transaction.last_offset.get().saturating_add(1)).unwrap_or(0)
}

/// Entries that are not in the file yet. An entry's marker is already in the log, so a resource limit must not lose the entry.
#[derive(Debug)]
pub(crate) struct PendingAborts {
    entries: Mutex<Vec<AbortedTransaction>>,
    /// Held while entries are written. Readers do not take it.
    writing: Mutex<()>,
}

impl PendingAborts {
    pub(crate) fn new() -> Self {
        PendingAborts { entries: Mutex::new(Vec::new()), writing: Mutex::new(()) }
    }
}

impl Segment {
    /// Returns `false` if the segment is known to have no aborted transactions. Does no I/O.
    #[inline]
    pub fn may_have_aborted(&self) -> bool {
        self.may_have_aborted.load(Ordering::Relaxed)
    }

    /// Records whether a segment that was just opened has a transaction index.
    ///
    /// Take the value from a listing of the folder. Without an index, [`collect_aborted`](Self::collect_aborted) needs no I/O.
    #[must_use]
    pub fn with_txn_index(self, exists: bool) -> Segment {
        self.may_have_aborted.store(exists, Ordering::Relaxed);
        self
    }

    /// Appends an entry to the transaction index. The abort marker must be in this segment. The entry is
    /// readable on return.
    ///
    /// If the process is out of descriptors or memory, an active segment keeps the entry in memory until the next abort, flush of
    /// the indexes, seal or close. After a crash, recovery rebuilds it from the marker.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the marker's offset is not above that of the previous entry. As in
    /// Kafka, the first entry after opening the segment is not checked. [`Error::Io`] if the write fails.
    pub fn append_aborted(&self, transaction: &AbortedTransaction) -> Result<()> {
        let (end, next) = (self.aborted_end.load(Ordering::Relaxed), end_of(transaction));
        if next <= end {
            let (path, last) = (self.txn_path(), transaction.last_offset);
            let what = format!(
                "{}: aborted transaction is out of order: expected a marker at offset {end} or above, found {last}",
                path.display()
            );
            return Err(Error::InvalidArgument { what });
        }
        self.may_have_aborted.store(true, Ordering::Relaxed);
        match self.write_pending_aborts().and_then(|_| self.write_abort(transaction)) {
            Err(error) if error.is_resource_limit() && self.indexes().active => {
                self.pending_aborts.entries.lock().push(*transaction)
            }
            written => written?,
        }
        self.aborted_end.store(next, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the entries that are only in memory. Returns whether there were any.
    pub(crate) fn write_pending_aborts(&self) -> Result<bool> {
        let _writing = self.pending_aborts.writing.lock();
        let pending = self.pending_aborts.entries.lock().clone();
        for transaction in &pending {
            self.write_abort(transaction)?;
            self.pending_aborts.entries.lock().retain(|other| other.last_offset > transaction.last_offset);
        }
        Ok(!pending.is_empty())
    }

    fn write_abort(&self, transaction: &AbortedTransaction) -> Result<()> {
        let file = self.backend.open(&self.txn_path(), OpenHow::Create)?;
        // Overwrite a partial last entry.
        let at = file.len()? / AbortedTransaction::LEN as u64 * AbortedTransaction::LEN as u64;
        write_all(&*file, at, Bytes::copy_from_slice(&transaction.encode()).into())?;
        Ok(())
    }

    /// Returns the segment's aborted transactions, ordered by the offsets of their abort markers.
    ///
    /// # Errors
    /// [`Error::Aborted`] if an entry has an unsupported version, or [`Error::Io`] if the index cannot be
    /// read.
    pub fn aborted(&self) -> Result<Vec<AbortedTransaction>> {
        // Memory first: an entry leaves it only after it is in the file.
        let pending = self.pending_aborts.entries.lock().clone();
        let mut all = self.decode_aborted(&self.aborted_bytes()?)?;
        let written = all.last().map(|last| last.last_offset);
        all.extend(pending.into_iter().filter(|entry| Some(entry.last_offset) > written));
        Ok(all)
    }

    /// Reads the transaction index. Most segments have none, so a missing file counts as empty.
    fn aborted_bytes(&self) -> Result<Vec<u8>> {
        let path = self.txn_path();
        let bytes = self.backend.names().read(&path, FILE_LEN_MAX)?.unwrap_or_default();
        match NewerFormat::of_file(&path, &bytes).and_then(NewerFormat::unambiguous) {
            Some(source) => Err(Error::Newer { path, source }),
            None => Ok(bytes),
        }
    }

    fn decode_aborted(&self, bytes: &[u8]) -> Result<Vec<AbortedTransaction>> {
        let entries = AbortedTransaction::decode_all(bytes);
        entries
            .map(|entry| entry.map_err(|source| Error::Aborted { path: self.txn_path(), source }))
            .collect()
    }

    /// Returns whether the transaction index is valid for this segment, whose offsets are all below `end`. If
    /// not, the caller should rebuild it from the abort markers.
    ///
    /// Only the index is read, and a missing file is valid. The rules are:
    /// - Every entry is complete and has a known version.
    /// - Marker offsets ascend and are within the segment.
    /// - A transaction's first offset is between 0 and its marker offset.
    /// - Last stable offsets never decrease, and are at most the marker offset plus one.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be read.
    ///
    /// Source: Kafka `TransactionIndex.sanityCheck`, which only rejects offsets below the base offset.
    pub fn aborted_are_sound(&self, end: Offset) -> Result<bool> {
        let bytes = self.aborted_bytes()?;
        let Ok(entries) = self.decode_aborted(&bytes) else { return Ok(false) };
        let (mut after, mut stable) = (None, Offset::ZERO);
        Ok(bytes.len() == entries.len() * AbortedTransaction::LEN
            && entries.iter().all(|entry| {
                let last = entry.last_offset;
                let fits = (self.base..end).contains(&last)
                    && (Offset::ZERO..=last).contains(&entry.first_offset)
                    && Some(last) > after
                    && (stable..=last.next()).contains(&entry.last_stable_offset);
                (after, stable) = (Some(last), entry.last_stable_offset);
                fits
            }))
    }

    /// Replaces the transaction index with `transactions`, which must be ordered by marker offset.
    ///
    /// The replacement is atomic and durable, because a partly written index could not be detected later.
    ///
    /// # Errors
    /// [`Error::Io`] if the write fails. The file then has either the old or the new contents.
    pub fn replace_aborted(&self, transactions: &[AbortedTransaction]) -> Result<()> {
        let bytes: Vec<u8> = transactions.iter().flat_map(AbortedTransaction::encode).collect();
        self.may_have_aborted.store(true, Ordering::Relaxed);
        self.backend.names().replace(&self.txn_path(), &bytes)?;
        self.pending_aborts.entries.lock().clear();
        self.aborted_end.store(transactions.last().map_or(0, end_of), Ordering::Relaxed);
        Ok(())
    }

    /// Removes the transactions whose marker is at or after `offset`.
    pub(crate) fn truncate_aborted(&self, offset: Offset) -> Result<()> {
        if let Some(file) = self.txn_file()? {
            let all = self.aborted()?;
            let keep = all.iter().take_while(|t| t.last_offset < offset).count();
            file.submit(Op::SetLen { len: (keep * AbortedTransaction::LEN) as u64 }).wait().result?;
            self.aborted_end.store(all[..keep].last().map_or(0, end_of), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Drops all transactions, and returns the readable ones.
    pub(crate) fn take_aborted(&self) -> Result<Vec<AbortedTransaction>> {
        let mut entries = Vec::new();
        if let Some(file) = self.txn_file()? {
            // Fails for a newer format, which the markers may not suffice to rebuild.
            entries.extend(AbortedTransaction::decode_all(&self.aborted_bytes()?).map_while(Result::ok));
            file.submit(Op::SetLen { len: 0 }).wait().result?;
        }
        self.pending_aborts.entries.lock().clear();
        self.aborted_end.store(0, Ordering::Relaxed);
        Ok(entries)
    }

    pub(crate) fn flush_aborted(&self) -> Result<()> {
        self.write_pending_aborts()?;
        if self.backend.names().stat(&self.txn_path())?.is_some() {
            self.backend.names().sync_file(&self.txn_path())?;
            // The first abort has created the file, and its absence would mean that there was none.
            self.backend.names().sync_dir(&self.dir())?;
        }
        Ok(())
    }

    fn txn_file(&self) -> Result<Option<std::sync::Arc<dyn RawFile>>> {
        match self.backend.names().stat(&self.txn_path())? {
            Some(_) => Ok(Some(self.backend.open(&self.txn_path(), OpenHow::Write)?)),
            None => Ok(None),
        }
    }

    /// Returns the path of the transaction index, with the segment's current suffix.
    pub(crate) fn txn_path(&self) -> PathBuf {
        let log = self.path();
        let suffix = log.extension().and_then(|e| e.to_str()).and_then(|ending| {
            [Suffix::Deleted, Suffix::Cleaned, Suffix::Swap].into_iter().find(|s| s.as_str()[1..] == *ending)
        });
        log.with_file_name(file_name(self.base, FileKind::TxnIndex, suffix.unwrap_or(Suffix::None)))
    }
}
