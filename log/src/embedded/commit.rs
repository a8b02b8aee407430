//! Commits: making the batches of one or more logs durable.
//!
//! | Route | Steps | Syncs |
//! |---|---|---|
//! | [`through_journal`] | Encode a chunk for each log, commit them as one entry, and deliver them to their logs | One for all logs |
//! | [`to_segment`] | Append the batches, and flush the log | One for each log |
//!
//! A commit that the journal cannot take falls back to its segment, unless it is part of a transaction. `ARCHITECTURE.md`
//! has a diagram.
//!
//! `LogDir::commit` and `commit_atomically` call the same routes as a store. Their callers control the high watermark, so
//! their batches bypass the tail: they are in the segment before the entry is written, or go there directly after it.
//!
//! If the journal is full, a commit waits for a checkpoint. If that frees too little, or the disk is almost full, a commit
//! outside a transaction goes straight to its segment.

#[cfg(test)]
#[cfg(not(loom))]
pub(crate) mod fixture;
#[cfg(test)]
#[cfg(not(loom))]
mod tests;
pub(crate) mod through_journal;
pub(crate) mod to_segment;

use std::ops::Range;

use kseg_format::Offset;

use crate::embedded::partition::membership::Gate;
use crate::error::Error;
use crate::kafka::partition::Log;
use crate::kafka::partition::batch_writer::BatchWriter;
use crate::sync::MutexGuard;

/// The size from which the batches of a commit should go straight to their segment, so that they are not written twice.
pub const SHARED_BYTES_MAX: usize = 64 << 10;

/// A holder of the records of one batch.
pub trait Buffered {
    /// Returns the writer that has the records.
    fn writer(&mut self) -> &mut BatchWriter;
}

impl Buffered for &mut BatchWriter {
    fn writer(&mut self) -> &mut BatchWriter {
        self
    }
}

/// The share of one log in a commit: its new batches, and all of its earlier records that are not durable.
///
/// Nothing else may append to a log while a commit has batches for it.
#[derive(Debug)]
pub struct Commit<'l, B> {
    pub(super) log: &'l Log,
    /// The plain batches, followed by those of a transaction.
    batches: Vec<B>,
    /// The index of the transaction's first batch, if the log takes part in one.
    first_atomic: Option<usize>,
    deletions: Deletions,
    /// Whether the journal takes the batches of a stalled log, as it would have just before the stall.
    ///
    /// The caller must have seen the log without a stall after its previous such commit was queued, so that the tail stays bounded.
    pub ignores_stall: bool,
    /// The offset after the records that have succeeded.
    end: Offset,
    /// The offset after the batches that are in the log or in the entry that is being built.
    next: Offset,
    /// The route of the earlier records and the plain batches.
    route: CommitRoute,
    gate: Option<MutexGuard<'l, Gate>>,
    error: Option<Box<Error>>,
}

/// The offsets below which a commit deletes records. They must not be above the start of the commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deletions {
    /// A deletion that is left out unless the commit goes through the journal.
    pub plain: Option<Offset>,
    /// A deletion that is part of the transaction.
    pub atomic: Option<Offset>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitRoute {
    Journal,
    Segment,
    /// The records were written to the segment, or have failed.
    Finished,
}

/// The place that gets journalled batches, and the party that makes them visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// For a store. The batches wait in the tail, and the commit makes them visible on either route.
    Tail,
    /// The batches are appended unchanged, and the caller advances the high watermark.
    Segment,
}

/// The result of a [`Commit`].
#[derive(Debug)]
pub struct Outcome<B> {
    /// The offset after the records that have succeeded.
    pub end: Offset,
    /// The reason why some of the earlier records or plain batches have not.
    pub error: Option<Box<Error>>,
    /// The batches, which must be cleared before they are used again or dropped.
    pub batches: Vec<B>,
}

/// The reason why a transaction was not committed.
#[derive(Debug)]
pub struct Abort {
    /// The index of the commit whose log has failed, if one has. Its [`Outcome`] does not repeat the error.
    pub culprit: Option<usize>,
    /// The cause.
    pub error: Error,
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort { culprit: None, error }
    }
}

impl<'l, B: Buffered> Commit<'l, B> {
    /// Creates a commit for `log`, which must end at `start`.
    ///
    /// The batches from the index `first_atomic` on succeed or fail with those of all other commits in the group.
    #[inline]
    pub fn new(
        log: &'l Log,
        start: Offset,
        batches: Vec<B>,
        first_atomic: Option<usize>,
        deletions: Deletions,
    ) -> Self {
        assert!(first_atomic <= Some(batches.len()), "the transaction starts after the last batch");
        assert!(deletions.plain.max(deletions.atomic) <= Some(start), "a deletion passes the log end");
        assert!(deletions.atomic.is_none() || first_atomic.is_some(), "the log is in no transaction");
        Commit {
            log,
            batches,
            first_atomic,
            deletions,
            ignores_stall: false,
            end: start,
            next: start,
            route: CommitRoute::Segment,
            gate: None,
            error: None,
        }
    }

    /// Discards the batches and the deletion of the transaction, so that only the plain ones are committed.
    pub fn leave_transaction(&mut self) {
        self.batches.truncate(self.plain().end);
        self.first_atomic = None;
        self.deletions.atomic = None;
    }

    /// Returns the result.
    #[inline]
    pub fn take_outcome(&mut self) -> Outcome<B> {
        debug_assert!(self.gate.is_none(), "a finished commit holds no gate");
        Outcome { end: self.end, error: self.error.take(), batches: std::mem::take(&mut self.batches) }
    }

    /// Returns the indexes of the plain batches.
    fn plain(&self) -> Range<usize> {
        0..self.first_atomic.unwrap_or(self.batches.len())
    }

    /// Returns the indexes of the transaction's batches.
    fn atomic(&self) -> Range<usize> {
        self.plain().end..self.batches.len()
    }

    /// Records `error`, unless there is an earlier one.
    #[cold]
    fn fail(&mut self, error: Error) {
        self.route = CommitRoute::Finished;
        self.error.get_or_insert(Box::new(error));
    }
}
