//! Counts the writers that have buffered records, so that a close does not drop them in silence.

use crate::sync::{AtomicUsize, Ordering};

/// The number of such writers, and a bit for a closed log. Relaxed is enough, because one word has both.
#[derive(Debug, Default)]
pub(crate) struct Buffering(AtomicUsize);

const CLOSED: usize = 1 << (usize::BITS - 1);

impl Buffering {
    /// Counts a writer before its first record. Returns `false` if the log is closed.
    #[inline]
    pub(crate) fn enter(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) & CLOSED == 0
    }

    #[inline]
    pub(crate) fn leave(&self) {
        let before = self.0.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before & !CLOSED > 0);
    }

    /// Refuses further writers. The first call returns whether one still has records.
    pub(crate) fn close(&self) -> bool {
        (1..CLOSED).contains(&self.0.fetch_or(CLOSED, Ordering::Relaxed))
    }
}
