//! Refuses the sequences of calls on a segment that would lose batches.

use kseg_format::Offset;

use crate::error::{Error, Result};
use crate::segment::Segment;
use crate::sync::Ordering;
use crate::sync::real::AtomicBool;

#[derive(Debug, Default)]
pub(crate) struct WriteRules {
    /// Whether a [`Change`] exists. It works like a lock, so the other flags are Relaxed.
    is_changing: AtomicBool,
    /// Whether an append has followed the last check.
    pub(crate) has_appended: AtomicBool,
    /// Whether a recovery or a truncation has determined the end of the file.
    pub(crate) has_known_end: AtomicBool,
}

/// An append or a truncation in progress.
pub(crate) struct Change<'a>(&'a AtomicBool);

impl Drop for Change<'_> {
    #[inline]
    fn drop(&mut self) {
        // Pairs with the Acquire in `begin_change`.
        self.0.store(false, Ordering::Release);
    }
}

impl Segment {
    /// Fails during another change. Two appends could store their offsets out of order, which recovery would truncate.
    #[inline]
    pub(crate) fn begin_change(&self) -> Result<Change<'_>> {
        if self.rules.is_changing.swap(true, Ordering::Acquire) {
            return Err(self.refused("another thread is changing the segment; use one writer at a time"));
        }
        Ok(Change(&self.rules.is_changing))
    }

    /// Fails if a truncation to `len` bytes cannot come from a current check.
    pub(crate) fn begin_cut(&self, len: u64) -> Result<Change<'_>> {
        let change = self.begin_change()?;
        if self.rules.has_appended.load(Ordering::Relaxed) || len > self.size() {
            return Err(self.refused("the segment has changed since it was checked; check it again"));
        }
        Ok(change)
    }

    /// Reads the offset at which appends continue. Fails if they would follow a torn tail, with which recovery would remove them.
    #[cold]
    pub(crate) fn read_append_offset(&self) -> Result<Offset> {
        let tail = self.scan_tail()?;
        let is_recovered = self.rules.has_known_end.load(Ordering::Relaxed);

        // A store appends after damage that it has recorded.
        if tail.valid_bytes < self.size() && !is_recovered && !self.log.is_lean() {
            return Err(self.refused("the file does not end with a whole batch; recover it before appending"));
        }
        Ok(tail.next_offset)
    }

    #[cold]
    pub(crate) fn refused(&self, why: &str) -> Error {
        Error::InvalidArgument { what: format!("{}: {why}", self.path().display()) }
    }
}
