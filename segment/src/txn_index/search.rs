//! Finds the aborted transactions of a range of offsets, and reads only that part of the index.

use kseg_format::Offset;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_io_backends::{OpenHow, RawFile, Verdict};

#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::log_file::open_file;
use crate::segment::Segment;

const ENTRY_LEN: u64 = AbortedTransaction::LEN as u64;
/// The number of entries in one read, which is about a page.
const CHUNK_ENTRIES: u64 = 120;

impl Segment {
    /// Appends the aborted transactions that overlap `from..upper` to `found`. Returns `false` if later segments must be
    /// searched too.
    ///
    /// # Errors
    /// [`Error::Aborted`] or [`Error::Io`], as for [`aborted`](Self::aborted).
    ///
    /// Source: Kafka `TransactionIndex.collectAbortedTxns`, which reads the index from its start.
    pub fn collect_aborted(
        &self,
        from: Offset,
        upper: Offset,
        found: &mut Vec<AbortedTransaction>,
    ) -> Result<bool> {
        if !self.may_have_aborted() {
            return Ok(false);
        }

        let is_written = self.txn_index.pending.lock().is_empty();
        let part = if is_written { self.read_aborted_part(from, upper)? } else { None };
        let entries = match part {
            Some(entries) => entries,
            None => self.aborted()?,
        };
        Ok(AbortedTransaction::collect(entries, from, upper, found))
    }

    /// Reads the entries that matter for `from..upper`, and a few around them. Returns `None` if one is invalid or missing.
    fn read_aborted_part(&self, from: Offset, upper: Offset) -> Result<Option<Vec<AbortedTransaction>>> {
        let state = self.txn_index.file.read();
        let file = match open_file(&*self.backend, &self.path_of_txn_index(state.suffix), OpenHow::Read) {
            Err(error) if error.has_verdict(Verdict::Absent) => return Ok(None),
            file => file?,
        };
        let count = file.len()? / ENTRY_LEN;
        if count < state.entries {
            return Ok(None);
        }

        let mut buffer = [0; (CHUNK_ENTRIES * ENTRY_LEN) as usize];
        let mut read =
            |first, count| read_entries(&*file, first, &mut buffer[..(count * ENTRY_LEN) as usize]);

        let mut candidates = 0..count;
        while candidates.end - candidates.start > CHUNK_ENTRIES / 2 {
            let middle = candidates.start.midpoint(candidates.end);
            // With two entries, one damaged offset cannot mislead the search.
            let Some(pair) = read(middle, 2)? else { return Ok(None) };
            if pair.iter().all(|entry| entry.last_offset < from) {
                candidates.start = middle;
            } else {
                candidates.end = middle;
            }
        }

        let mut entries = Vec::new();
        for first in (candidates.start..count).step_by(CHUNK_ENTRIES as usize) {
            let Some(chunk) = read(first, CHUNK_ENTRIES.min(count - first))? else {
                return Ok(None);
            };
            entries.extend(chunk);
            if entries.last().is_some_and(|last| last.decided_before() >= upper) {
                break;
            }
        }
        Ok(Some(entries))
    }
}

/// Reads as many entries as `bytes` holds, from the `first` on. Returns `None` if one is missing or invalid.
fn read_entries(file: &dyn RawFile, first: u64, bytes: &mut [u8]) -> Result<Option<Vec<AbortedTransaction>>> {
    if file.read_at(bytes, first * ENTRY_LEN)? < bytes.len() {
        return Ok(None);
    }

    // Zeros decode as entries too.
    let entries: Option<Vec<_>> = AbortedTransaction::decode_all(bytes).map(Result::ok).collect();
    Ok(entries.filter(|entries| entries.is_sorted_by(|a, b| a.last_offset < b.last_offset)))
}
