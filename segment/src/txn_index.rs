//! A segment's transaction index: its aborted transactions, ordered by the offsets of their abort markers.
//!
//! The `.txnindex` file is a sequence of [`AbortedTransaction`] entries, created on the first abort. An entry
//! belongs to the segment that contains its marker. A partial last entry is ignored and later overwritten.
//!
//! A query returns every entry that the segment is known to have, or fails. It never takes a renamed, removed or shortened file for
//! an empty one.
//!
//! Source: Kafka `TransactionIndex`.

mod search;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::transaction_index::{AbortedError, AbortedTransaction};
use kseg_format::{NewerFormat, Offset};
use kseg_io_backends::internal::FileLimit;
use kseg_io_backends::{Op, OpenHow, RawFile, Verdict, write_all};

use crate::error::{Error, Result};
use crate::file_names::{FileKind, Suffix, file_name};
use crate::indexes::file::kept::KeptFile;
use crate::segment::Segment;
use crate::sync::{Mutex, Ordering, RwLock};
use crate::sync_guard::SyncGuard;

/// A larger file would have more entries than a segment can have markers.
const FILE_LIMIT: FileLimit = FileLimit::new(i32::MAX as u64, 4);

/// Returns the offset after the transaction's abort marker.
fn end_of(transaction: &AbortedTransaction) -> u64 {
    u64::try_from(transaction.last_offset.get().saturating_add(1)).unwrap_or(0)
}

/// The state of a segment's transaction index.
#[derive(Debug)]
pub(crate) struct TxnIndex {
    /// Read-locked during a query. Write-locked to rename, shorten or remove the file.
    file: RwLock<IndexFile>,
    /// Entries that are not in the file yet. Their markers are already in the log, so a lack of space or descriptors must not
    /// lose them.
    pending: Mutex<Vec<AbortedTransaction>>,
    /// Locked while entries are written. Readers do not take it.
    writing: Mutex<IndexWriter>,
    syncs: SyncGuard,
}

#[derive(Debug, Default)]
struct IndexWriter {
    /// The descriptor for frequent aborts.
    kept: KeptFile,
    /// The position of a write that has failed. It may have stored some entries, which the next write repeats.
    failed_at: Option<u64>,
}

#[derive(Debug)]
struct IndexFile {
    suffix: Suffix,
    /// The number of entries that the file must have.
    entries: u64,
    /// Whether the file was changed since the segment was opened.
    has_changed: bool,
    is_removed: bool,
    /// The position of the next entry while a check overwrites the old ones. A full disk may not return freed blocks.
    rewritten: Option<u64>,
}

impl TxnIndex {
    pub(crate) fn new(suffix: Suffix) -> Self {
        let file = IndexFile { suffix, entries: 0, has_changed: false, is_removed: false, rewritten: None };
        TxnIndex {
            file: RwLock::new(file),
            pending: Mutex::new(Vec::new()),
            writing: Mutex::new(IndexWriter::default()),
            syncs: SyncGuard::default(),
        }
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.file.read().has_changed
    }

    /// Closes the descriptor that frequent aborts have kept open.
    pub(crate) fn release(&self) {
        self.writing.lock().kept = KeptFile::default();
    }

    /// Works like [`release`](Self::release), unless a call is writing the file. Returns whether it has.
    pub(crate) fn try_release(&self) -> bool {
        let Some(mut writer) = self.writing.try_lock() else { return false };
        writer.kept = KeptFile::default();
        true
    }

    /// Makes later queries fail if the file is missing.
    pub(crate) fn note_removal(&self) {
        self.file.write().is_removed = true;
    }

    /// Works like [`note_removal`](Self::note_removal), unless a call is using the file. Returns whether it has.
    pub(crate) fn try_note_removal(&self) -> bool {
        let Some(mut file) = self.file.try_write() else { return false };
        file.is_removed = true;
        true
    }
}

impl Segment {
    /// Returns `false` if the segment is known to have no aborted transactions. Does no I/O.
    #[inline]
    #[doc(hidden)]
    pub fn may_have_aborted(&self) -> bool {
        self.may_have_aborted.load(Ordering::Relaxed)
    }

    /// Records whether a segment that was just opened has a transaction index, and its number of `entries`. A query
    /// then fails if it finds fewer.
    ///
    /// Take the values from a listing of the folder. Without an index, [`collect_aborted`](Self::collect_aborted) needs no I/O.
    #[must_use]
    #[doc(hidden)]
    pub fn with_txn_index(self, exists: bool, entries: u64) -> Segment {
        self.may_have_aborted.store(exists, Ordering::Relaxed);
        if entries > 0 {
            self.txn_index.file.write().entries = entries;
        }
        self
    }

    /// Appends an entry to the transaction index. The abort marker must be in this segment. The entry is
    /// readable on return.
    ///
    /// Without space, descriptors or memory, an active segment or a [check](Self::check) keeps the entry in memory until the next abort, flush of
    /// the indexes, seal or close. After a crash, recovery rebuilds it from the marker.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the marker's offset is not above that of the previous entry. As in
    /// Kafka, the first entry after opening the segment is not checked. [`Error::Io`] if the write fails.
    pub fn append_aborted(&self, transaction: &AbortedTransaction) -> Result<()> {
        self.append_all_aborted(std::slice::from_ref(transaction))
    }

    /// Works like [`append_aborted`](Self::append_aborted) for several entries, with one write.
    ///
    /// # Errors
    /// The same as [`append_aborted`](Self::append_aborted). If an entry is out of order, none is appended.
    #[doc(hidden)]
    pub fn append_all_aborted(&self, transactions: &[AbortedTransaction]) -> Result<()> {
        if transactions.is_empty() {
            return Ok(());
        }
        let mut end = self.aborted_end.load(Ordering::Relaxed);
        for transaction in transactions {
            end = self.end_in_order(end, transaction)?;
        }

        self.may_have_aborted.store(true, Ordering::Relaxed);
        let mut writer = self.txn_index.writing.lock();
        let written =
            self.write_pending(&mut writer).and_then(|()| self.write_aborts(&mut writer, transactions));
        drop(writer);

        let can_pass = |error: &Error| error.is_resource_limit() || error.has_verdict(Verdict::NoSpace);
        let is_checking = || self.txn_index.file.read().rewritten.is_some();
        match written {
            Err(error) if can_pass(&error) && (is_checking() || self.indexes().active) => {
                self.txn_index.pending.lock().extend_from_slice(transactions)
            }
            written => written?,
        }
        self.aborted_end.store(end, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the offset after the marker of `transaction`. Fails if that marker is below `end`.
    fn end_in_order(&self, end: u64, transaction: &AbortedTransaction) -> Result<u64> {
        let next = end_of(transaction);
        if next <= end {
            let (path, last) = (self.txn_path(), transaction.last_offset);
            let what = format!(
                "{}: aborted transaction is out of order: expected a marker at offset {end} or above, found {last}",
                path.display()
            );
            return Err(Error::InvalidArgument { what });
        }
        Ok(next)
    }

    /// Writes the entries that are only in memory.
    pub(crate) fn write_pending_aborts(&self) -> Result<()> {
        self.write_pending(&mut self.txn_index.writing.lock())
    }

    fn write_pending(&self, writer: &mut IndexWriter) -> Result<()> {
        let pending = self.txn_index.pending.lock().clone();
        if let Some(last) = pending.last() {
            self.write_aborts(writer, &pending)?;
            self.txn_index.pending.lock().retain(|other| other.last_offset > last.last_offset);
        }
        Ok(())
    }

    fn open_for_abort(&self, kept: &mut KeptFile) -> Result<Arc<dyn RawFile>> {
        if let Some(file) = kept.get() {
            return Ok(file);
        }

        let file = self.backend.open(&self.txn_path(), OpenHow::Create)?;
        kept.offer(&*self.backend, &file);
        Ok(file)
    }

    fn write_aborts(&self, writer: &mut IndexWriter, transactions: &[AbortedTransaction]) -> Result<()> {
        let bytes = encode_aborted(transactions);
        let len = bytes.len() as u64;

        let file = self.open_for_abort(&mut writer.kept)?;
        let rewritten = self.txn_index.file.read().rewritten;
        let at = match rewritten {
            Some(at) => at,
            None => {
                // Overwrite a partial last entry.
                let end = file.len()? / AbortedTransaction::LEN as u64 * AbortedTransaction::LEN as u64;
                writer.failed_at.map_or(end, |at| at.min(end))
            }
        };

        writer.failed_at = Some(at);
        write_all(&*file, at, Bytes::from(bytes).into())?;
        writer.failed_at = None;

        let mut state = self.txn_index.file.write();
        state.entries += transactions.len() as u64;
        state.rewritten = rewritten.map(|at| at + len);
        state.has_changed = true;
        Ok(())
    }

    /// Returns the segment's aborted transactions, ordered by the offsets of their abort markers.
    ///
    /// # Errors
    /// [`Error::Aborted`] if an entry has an unsupported version, or if the file has lost entries. [`Error::Closed`] if it
    /// was removed with the segment. [`Error::Io`] if it cannot be read.
    pub fn aborted(&self) -> Result<Vec<AbortedTransaction>> {
        // Memory first: an entry leaves it only after it is in the file.
        let pending = self.txn_index.pending.lock().clone();

        let file = self.txn_index.file.read();
        let path = self.path_of_txn_index(file.suffix);
        let mut all = decode_aborted(&path, &self.aborted_bytes(&path)?)?;
        let found = all.len() as u64;
        if found < file.entries && file.is_removed {
            return Err(Error::Closed { path: self.path() });
        }
        if found < file.entries {
            let source = AbortedError::Shortened { expected: file.entries, found };
            return Err(Error::Aborted { path, source });
        }
        drop(file);

        let written = all.last().map(|last| last.last_offset);
        all.extend(pending.into_iter().filter(|entry| Some(entry.last_offset) > written));
        Ok(all)
    }

    /// Reads the transaction index at `path`. Most segments have none, so a missing file has no bytes.
    fn aborted_bytes(&self, path: &Path) -> Result<Vec<u8>> {
        let bytes = FILE_LIMIT.read(self.backend.names(), path)?.unwrap_or_default();
        match NewerFormat::of_file(path, &bytes).and_then(NewerFormat::unambiguous) {
            Some(source) => Err(Error::Newer { path: path.to_owned(), source }),
            None => Ok(bytes),
        }
    }

    /// Returns whether the transaction index is valid for this segment, whose offsets are all below `end`. If
    /// not, the caller should rebuild it from the abort markers.
    ///
    /// Only the index is read, and a missing file is valid. The rules are:
    /// - Every entry is complete and has a known version.
    /// - Marker offsets ascend and are within the segment.
    /// - A transaction's first offset is between 0 and its marker offset.
    /// - No last stable offset is above `end`, and the [corrected ones](AbortedTransaction::decided_before) never decrease.
    ///
    /// # Errors
    /// [`Error::Io`] if the index cannot be read.
    ///
    /// Source: Kafka `TransactionIndex.sanityCheck`, which only rejects offsets below the base offset.
    #[doc(hidden)]
    pub fn aborted_are_sound(&self, end: Offset) -> Result<bool> {
        let path = self.txn_path();
        let bytes = self.aborted_bytes(&path)?;
        let Ok(entries) = decode_aborted(&path, &bytes) else { return Ok(false) };
        let (mut after, mut stable) = (None, Offset::ZERO);
        Ok(bytes.len() == entries.len() * AbortedTransaction::LEN
            && entries.iter().all(|entry| {
                let last = entry.last_offset;
                let fits = (self.base..end).contains(&last)
                    && (Offset::ZERO..=last).contains(&entry.first_offset)
                    && Some(last) > after
                    && entry.decided_before() >= stable
                    && entry.last_stable_offset <= end;
                (after, stable) = (Some(last), entry.decided_before());
                fits
            }))
    }

    /// Replaces the transaction index with `transactions`, which must be ordered by marker offset.
    ///
    /// The replacement is atomic and durable, because a partly written index could not be detected later.
    ///
    /// # Errors
    /// [`Error::Io`] if the write fails. The file then has either the old or the new contents.
    #[doc(hidden)]
    pub fn replace_aborted(&self, transactions: &[AbortedTransaction]) -> Result<()> {
        let bytes = encode_aborted(transactions);
        self.may_have_aborted.store(true, Ordering::Relaxed);

        // The descriptor would keep writing to the replaced file.
        let mut writer = self.txn_index.writing.lock();
        writer.kept = KeptFile::default();

        let mut file = self.txn_index.file.write();
        self.backend.names().replace(&self.path_of_txn_index(file.suffix), &bytes)?;
        file.entries = transactions.len() as u64;
        drop(file);
        writer.failed_at = None;

        self.txn_index.pending.lock().clear();
        self.aborted_end.store(transactions.last().map_or(0, end_of), Ordering::Relaxed);
        Ok(())
    }

    /// Removes the transactions whose marker is at or after `offset`.
    pub(crate) fn truncate_aborted(&self, offset: Offset) -> Result<()> {
        self.rewind_aborted(offset)?;
        self.end_aborted_rewrite()
    }

    /// Makes the next entries overwrite those whose marker is at or after `offset`, until
    /// [`end_aborted_rewrite`](Self::end_aborted_rewrite).
    pub(crate) fn rewind_aborted(&self, offset: Offset) -> Result<()> {
        if self.txn_file()?.is_none() {
            // If the file was lost, `entries` stays, so that the next query reports the loss.
            self.txn_index.file.write().rewritten = Some(0);
            self.aborted_end.store(0, Ordering::Relaxed);
            return Ok(());
        }
        let path = self.txn_path();
        let all = decode_aborted(&path, &self.aborted_bytes(&path)?)?;
        let keep = all.iter().take_while(|t| t.last_offset < offset).count();

        let mut state = self.txn_index.file.write();
        state.entries = state.entries.saturating_sub((all.len() - keep) as u64);
        state.has_changed = true;
        state.rewritten = Some((keep * AbortedTransaction::LEN) as u64);
        self.aborted_end.store(all[..keep].last().map_or(0, end_of), Ordering::Relaxed);
        Ok(())
    }

    /// Removes the old entries that were not overwritten.
    pub(crate) fn end_aborted_rewrite(&self) -> Result<()> {
        *self.txn_index.writing.lock() = IndexWriter::default();

        let file = if self.txn_index.has_changed() { self.txn_file() } else { Ok(None) };
        let mut state = self.txn_index.file.write();
        let rewritten = state.rewritten.take();

        if let (Some(len), Some(file)) = (rewritten, file?) {
            file.submit(Op::SetLen { len }).wait().result?;
        }
        Ok(())
    }

    /// Works like [`rewind_aborted`](Self::rewind_aborted) for all transactions, and returns the readable ones.
    pub(crate) fn take_aborted(&self) -> Result<Vec<AbortedTransaction>> {
        let mut entries = Vec::new();
        if self.txn_file()?.is_some() {
            // Fails for a newer format, which the markers may not suffice to rebuild.
            let bytes = self.aborted_bytes(&self.txn_path())?;
            entries.extend(AbortedTransaction::decode_all(&bytes).map_while(Result::ok));
            self.txn_index.file.write().has_changed = true;
        }
        let mut state = self.txn_index.file.write();
        state.entries = 0;
        state.rewritten = Some(0);
        drop(state);

        self.txn_index.pending.lock().clear();
        self.aborted_end.store(0, Ordering::Relaxed);
        Ok(entries)
    }

    pub(crate) fn flush_aborted(&self) -> Result<()> {
        self.write_pending_aborts()?;
        let path = self.txn_path();
        if self.may_have_aborted() && self.backend.names().stat(&path)?.is_some() {
            self.txn_index.syncs.run(&path, || self.backend.names().sync_file(&path))?;
            // The first abort has created the file, and its absence would mean that there was none.
            self.backend.names().sync_dir(&self.dir())?;
        }
        Ok(())
    }

    fn txn_file(&self) -> Result<Option<Arc<dyn RawFile>>> {
        match self.backend.names().stat(&self.txn_path())? {
            Some(_) => Ok(Some(self.backend.open(&self.txn_path(), OpenHow::Write)?)),
            None => Ok(None),
        }
    }

    /// Changes the suffix of the transaction index, if it exists.
    pub(crate) fn rename_txn_index(&self, suffix: Suffix) -> Result<()> {
        let mut file = self.txn_index.file.write();
        let from = self.path_of_txn_index(file.suffix);
        if file.suffix != suffix && self.backend.names().stat(&from)?.is_some() {
            self.backend.names().rename(&from, &self.path_of_txn_index(suffix))?;
        }
        file.suffix = suffix;
        Ok(())
    }

    /// Returns the current path of the transaction index.
    fn txn_path(&self) -> PathBuf {
        let suffix = self.txn_index.file.read().suffix;
        self.path_of_txn_index(suffix)
    }

    fn path_of_txn_index(&self, suffix: Suffix) -> PathBuf {
        self.path().with_file_name(file_name(self.base, FileKind::TxnIndex, suffix))
    }
}

fn encode_aborted(transactions: &[AbortedTransaction]) -> Vec<u8> {
    transactions.iter().flat_map(AbortedTransaction::encode).collect()
}

fn decode_aborted(path: &Path, bytes: &[u8]) -> Result<Vec<AbortedTransaction>> {
    let entries = AbortedTransaction::decode_all(bytes);
    entries.map(|entry| entry.map_err(|source| Error::Aborted { path: path.to_owned(), source })).collect()
}
