//! The state of one log in the journal of its data directory.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use kseg_format::{LeaderEpoch, Offset, Uuid};

use crate::embedded::partition::tail::Combine;
use crate::error::{Error, Result};
use crate::kafka::partition::{Inner, Log, Writer};
use crate::sync::{AtomicBool, AtomicI64, Mutex, MutexGuard, Ordering};

/// The calls that a log makes to the journal of its data directory.
pub(crate) trait DirJournal: fmt::Debug + Send + Sync {
    /// Flushes the journalled logs and frees all chunks of `log`.
    fn release(&self, log: &Inner) -> Result<()>;

    /// Flushes only `log`, and commits an entry that voids its chunks. Returns `false` if that is not possible.
    fn release_alone(self: Arc<Self>, log: &Inner) -> Result<bool>;

    /// Commits an entry that only deletes the records of `log` below `offset`. Does nothing if the entry does not fit.
    ///
    /// Only a replayed journal takes the entry without a `ticket`.
    fn delete_alone(self: Arc<Self>, log: &Arc<Inner>, ticket: Option<Ticket>, offset: Offset) -> Result<()>;

    /// Puts replayed batches into a log's tail. The old journal must be kept until they are flushed.
    fn restore_to_tail(&self, log: &Arc<Inner>, offsets: Range<Offset>, bytes: &[u8], how: Combine);

    /// Notes that the replayed journal has records of `log`, and keeps it if some of them do not fit on the disk.
    fn finish_replay(self: Arc<Self>, log: &Arc<Inner>);
}

#[derive(Debug)]
pub(crate) struct Membership {
    pub(crate) gate: Mutex<Gate>,
    /// Whether the next checkpoint flushes the log. A commit sets it after it has delivered its batches, and a checkpoint
    /// clears it before its flush. Both swap it with AcqRel, so the flush covers every commit that found it set.
    touched: AtomicBool,
    /// The end of the journalled records, or 0. Everything before it is durable or journalled. Changed under the gate.
    /// Relaxed: it publishes no other data.
    end: AtomicI64,
    /// The log end after a truncation that left a gap before it, or else -1. Relaxed: it is used under the gate.
    gap_end: AtomicI64,
    /// A copy of the gate's topic id for checkpoints, which must not wait for a gate.
    pub(crate) topic_id: Mutex<Option<Uuid>>,
    /// Whether the last flush for a checkpoint failed. Relaxed: it only makes the next commit repeat that flush.
    flush_failed: AtomicBool,
}

/// Locked during a commit of the log, and while records are removed from its end.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    /// The journal, if it may hold chunks of this log.
    pub(crate) journal: Option<Arc<dyn DirJournal>>,
    /// Whether all of those chunks are void.
    pub(crate) is_released: bool,
    pub(crate) admission: Admission,
    pub(crate) recovery: Recovery,
}

/// Whether a log may add chunks to the journal.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Admission {
    /// The next commit must check the log.
    #[default]
    Unchecked,
    Granted(Ticket),
    /// The partition is being deleted.
    Deleted,
}

/// The values that all chunks of an admitted log share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    /// The topic id and the partition index.
    pub(crate) key: (Uuid, i32),
    /// The leader epoch of a store's batches.
    pub(crate) epoch: LeaderEpoch,
}

/// The progress of the flush that must follow a recovery.
///
/// A killed process may have left a truncation unsynced. A power loss could undo it under the journalled records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Recovery {
    #[default]
    Unchecked,
    /// The first commit found this durable offset. A higher one shows that the log has been flushed.
    DurableAt(Offset),
    Flushed,
}

impl Gate {
    /// Returns whether `log` was recovered and has not been flushed since.
    pub(crate) fn awaits_flush(&mut self, log: &Log) -> bool {
        let marks = log.inner.marks();
        if log.owner.report.recovered.is_empty() || marks.truncations > 0 {
            return false;
        }

        match self.recovery {
            Recovery::Unchecked => {
                self.recovery = Recovery::DurableAt(marks.durable);
                true
            }
            Recovery::DurableAt(first) => marks.durable <= first,
            Recovery::Flushed => false,
        }
    }
}

impl Membership {
    pub(crate) fn new() -> Self {
        Membership {
            gate: Mutex::default(),
            touched: AtomicBool::new(false),
            end: AtomicI64::new(0),
            gap_end: AtomicI64::new(-1),
            topic_id: Mutex::default(),
            flush_failed: AtomicBool::new(false),
        }
    }

    #[inline]
    pub(crate) fn end(&self) -> Offset {
        Offset::new(self.end.load(Ordering::Relaxed))
    }

    /// Notes that the journal has the log's records up to `end`.
    #[inline]
    pub(crate) fn advance(&self, end: Offset) {
        debug_assert!(end >= self.end(), "the journalled end falls only when the log leaves the journal");
        self.end.store(end.get(), Ordering::Relaxed);
    }

    /// Notes that a truncation has left the log ending at `end`, after a gap, or that it has left no gap.
    pub(crate) fn set_gap_end(&self, end: Option<Offset>) {
        self.gap_end.store(end.map_or(-1, Offset::get), Ordering::Relaxed);
    }

    pub(crate) fn gap_end(&self) -> Option<Offset> {
        Some(Offset::new(self.gap_end.load(Ordering::Relaxed))).filter(|&end| end >= Offset::ZERO)
    }

    /// Sets whether the next checkpoint flushes the log, and returns the previous value.
    #[inline]
    pub(crate) fn swap_touched(&self, touched: bool) -> bool {
        self.touched.swap(touched, Ordering::AcqRel)
    }

    /// Returns that value. The caller must exclude checkpoints and deletions.
    pub(crate) fn is_touched(&self) -> bool {
        self.touched.load(Ordering::Relaxed)
    }
}

/// # The durable offset
impl Log {
    /// Returns the offset below which all records survive a power loss.
    ///
    /// Unlike the [recovery point](Self::recovery_point), it includes the records in the data directory's journal.
    pub fn durable_offset(&self) -> Offset {
        self.recovery_point().max(self.inner.store.journal.end())
    }
}

impl Inner {
    /// Removes this log's chunks from the journal, so that a replay does not conflict with a compaction or a deletion of the
    /// log. No new ones are added while the result is held.
    pub(crate) fn leave_journal(&self) -> Result<MutexGuard<'_, Gate>> {
        let mut gate = self.store.journal.gate.lock();
        self.free_chunks(&mut gate)?;
        Ok(gate)
    }

    /// Works like [`leave_journal`](Self::leave_journal) before a truncation, but does not flush the other logs.
    pub(crate) fn void_chunks(&self) -> Result<MutexGuard<'_, Gate>> {
        let mut gate = self.store.journal.gate.lock();
        if let Some(journal) = gate.journal.clone().filter(|_| !gate.is_released) {
            gate.is_released = journal.release_alone(self)?;
        }

        if gate.is_released {
            self.forget_chunks(&mut gate);
        } else {
            self.free_chunks(&mut gate)?;
        }
        Ok(gate)
    }

    fn free_chunks(&self, gate: &mut Gate) -> Result<()> {
        if let Some(journal) = &gate.journal {
            journal.release(self)?;
            gate.journal = None;
        }

        self.forget_chunks(gate);
        Ok(())
    }

    fn forget_chunks(&self, gate: &mut Gate) {
        self.store.journal.end.store(0, Ordering::Relaxed);
        if let Admission::Granted(_) = gate.admission {
            gate.admission = Admission::Unchecked;
        }
    }

    /// Flushes the log if some of its records are durable only in the journal. A caller that holds the writer lock passes it.
    pub(crate) fn flush_journalled(&self, writer: Option<&mut Writer>) -> Result<()> {
        let marks = self.marks();
        if self.store.journal.end() <= marks.durable {
            return Ok(());
        }
        match writer {
            Some(writer) => self.flush_locked(writer, marks.log_end.offset),
            None => self.flush_to(marks.log_end.offset, false),
        }
    }

    /// Returns the offset of a deletion that only the journal has.
    pub(crate) fn journalled_deletion(&self) -> Option<Offset> {
        let offset = self.marks().deleted_before;
        (offset > Offset::ZERO && Some(offset) > self.recorder.stored_start()).then_some(offset)
    }

    /// Commits the deletion of journalled records to the journal, if that has room. Unlike a commit of batches, it needs
    /// neither free disk space nor a writable segment.
    pub(crate) fn journal_deletion(self: &Arc<Self>, offset: Offset) -> Result<()> {
        let gate = self.store.journal.gate.lock();
        self.check_usable()?;
        let Some(journal) = gate.journal.clone() else { return Ok(()) };
        let ticket = match gate.admission {
            Admission::Granted(ticket) => Some(ticket),
            Admission::Unchecked => None,
            Admission::Deleted => return Ok(()),
        };
        if offset <= self.marks().deleted_before || offset > self.store.journal.end() {
            return Ok(());
        }

        journal.delete_alone(self, ticket, offset)?;
        drop(gate);

        self.wake_readers();
        self.locate_start_or_report();
        Ok(())
    }

    /// Returns whether the last attempt to move journalled records to the segments has failed.
    #[inline]
    pub(crate) fn is_stalled(&self) -> bool {
        self.store.tail.has_failed() || self.store.journal.flush_failed.load(Ordering::Relaxed)
    }

    /// Makes the journalled records and deletions durable in the log's files. The log is stalled if this fails.
    pub(crate) fn flush_for_checkpoint(self: &Arc<Self>) -> Result<()> {
        let deletion = self.journalled_deletion();
        self.write_tail()?;

        // The journal must keep the records whose segment is gone.
        let flushed = self.check_active_file().and_then(|()| self.flush_to(self.log_end(), false));
        let flushed = flushed.and_then(|()| deletion.map_or(Ok(()), |offset| self.store_deletion(offset)));
        self.track_stall(&self.store.journal.flush_failed, flushed.as_ref().err());
        flushed
    }

    /// Stalls the log if journalled records wait for an active segment that is closed and has lost its file.
    ///
    /// Commits through the journal do not open that file, so they would succeed until the next checkpoint.
    pub(crate) fn stall_if_file_is_missing(self: &Arc<Self>) -> Result<()> {
        if self.store.tail.size() == 0 {
            return Ok(());
        }
        let segments = self.segments();
        let Some(closed) = segments.active().filter(|active| !active.is_open()) else { return Ok(()) };

        match self.backend.names().stat(&closed.path()) {
            Ok(None) => self.track_health(self.flush_for_checkpoint()),
            _ => Ok(()),
        }
    }

    /// Stores in `failed` whether there is an `error`. The first of a series is a background error, because the records were
    /// acknowledged earlier.
    pub(crate) fn track_stall(&self, failed: &AtomicBool, error: Option<&Error>) {
        let had_failed = failed.swap(error.is_some(), Ordering::Relaxed);
        if let Some(error) = error
            && !had_failed
            && !matches!(error, Error::Closed { .. })
            && self.check_health().is_ok()
        {
            self.background_errors.note("write-journalled-records", Err::<(), _>(error));
        }
    }
}
