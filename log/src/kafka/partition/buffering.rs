//! Counts the writers that have buffered records, so that neither a close nor a writer's drop loses them in silence.

use crate::error::{Error, Result};
use crate::kafka::partition::Inner;
use crate::sync::{AtomicUsize, Ordering};

/// The number of such writers, and a bit each for a closed log and a loss. Relaxed is enough, because one word has them all.
#[derive(Debug, Default)]
pub(crate) struct Buffering(AtomicUsize);

const CLOSED: usize = 1 << (usize::BITS - 1);
const LOST: usize = CLOSED >> 1;

impl Buffering {
    /// Counts a writer before its first record. Returns `false` if the log is closed.
    #[inline]
    pub(crate) fn enter(&self) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) & CLOSED == 0
    }

    #[inline]
    pub(crate) fn leave(&self) {
        let before = self.0.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before & !(CLOSED | LOST) > 0);
    }

    /// Notes that a writer was dropped with records that it could not append.
    pub(crate) fn note_loss(&self) {
        self.0.fetch_or(LOST, Ordering::Relaxed);
    }

    /// Refuses further writers. The first call returns whether one still has records.
    pub(crate) fn close(&self) -> bool {
        (1..CLOSED).contains(&self.0.fetch_or(CLOSED, Ordering::Relaxed))
    }
}

impl Inner {
    /// Fails if a dropped writer has lost records, which the caller of a sync takes for appended ones.
    #[inline]
    pub(crate) fn check_no_dropped_records(&self) -> Result<()> {
        match self.buffering.0.load(Ordering::Relaxed) & LOST {
            0 => Ok(()),
            _ => Err(Error::Unflushed { dir: self.dir.clone() }),
        }
    }
}
