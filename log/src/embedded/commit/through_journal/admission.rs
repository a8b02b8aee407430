//! Deciding whether a commit can use the journal, and journalling the earlier records of its log.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use super::JournalWrite;
use kseg_format::Batches;
use kseg_segment::Error as SegmentError;

use crate::embedded::commit::{Buffered, Commit, CommitRoute, Delivery, SHARED_BYTES_MAX};
use crate::embedded::journal::SharedJournal;
use crate::embedded::partition::membership::{Admission, DirJournal, Gate, Recovery, Ticket};
use crate::error::{Error, Result};
use crate::files::chunk::Chunk;
use crate::files::partition_metadata::read_topic_id;
use crate::inspect::read_only::journal::take_valid_chunk;
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;

/// The most bytes of earlier records in a chunk. Syncing more in their segment is cheaper than writing them twice.
const EARLIER_BYTES_MAX: u64 = 256 << 10;

impl<B: Buffered> Commit<'_, B> {
    /// Locks the gate. Only a transaction waits for it, because the cleaner holds it during a whole checkpoint.
    #[inline]
    pub(super) fn lock_gate(&mut self) {
        let gate = &self.log.inner.store.journal.gate;
        self.gate = if self.first_atomic.is_some() { Some(gate.lock()) } else { gate.try_lock() };
    }

    /// Returns whether the plain batches before a transaction are too large to be written twice.
    #[inline]
    pub(super) fn has_large_prefix(&mut self) -> bool {
        let Some(count) = self.first_atomic else { return false };
        let sizes = self.batches[..count].iter_mut().map(|batch| batch.writer().buffered_size());
        sizes.sum::<usize>() >= SHARED_BYTES_MAX
    }

    /// Fails if the batches would take the disk space that compaction needs.
    #[inline]
    pub(super) fn claim_space(&mut self, batches: Range<usize>) -> Result<()> {
        let batches = &mut self.batches[batches];
        let size = batches.iter_mut().map(|batch| batch.writer().buffered_size()).sum();
        self.log.claim_space(size, || batches.iter_mut().all(|batch| batch.writer().deletes_only()))
    }

    pub(super) fn has_records(&mut self, batches: Range<usize>) -> bool {
        self.batches[batches].iter_mut().any(|batch| batch.writer().waiting() > 0)
    }
}

impl<B: Buffered> JournalWrite<'_, '_, B> {
    /// Sends a commit through the journal if its log is ready for chunks, and adds the log's earlier records to the entry.
    #[inline]
    pub(super) fn admit(&mut self, index: usize) -> Result<()> {
        let commit = &mut self.commits[index];
        let log = commit.log;
        let must_flush = !commit.ignores_stall && log.inner.is_stalled();
        let Some(gate) = commit.gate.as_deref_mut().filter(|_| self.journal.owns(&log.inner)) else {
            return Ok(());
        };

        match check(log, gate, self.delivery, must_flush).and_then(|()| grant(self.journal, log, gate)) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(error) => {
                // The earlier records may be durable even so. The segment's route finds that out.
                let has_only_those = commit.first_atomic.is_none() && !commit.has_records(commit.plain());
                return if has_only_those { Ok(()) } else { Err(error) };
            }
        }
        if self.delivery == Delivery::Segment {
            // The log may have been truncated before the gate was locked.
            commit.end = log.log_end_offset();
            commit.next = commit.end;
        }

        let follows_last_chunk = log.inner.store.journal.end() == commit.end;
        if follows_last_chunk || self.add_earlier_records(index)? {
            self.commits[index].route = CommitRoute::Journal;
        }
        Ok(())
    }

    /// Admits a transaction's commit whose plain batches have gone to the segment.
    pub(super) fn admit_after_segment(&mut self, index: usize) -> Result<()> {
        self.admit(index)?;
        if self.commits[index].route == CommitRoute::Journal {
            return Ok(());
        }

        // Those batches can succeed although the log's flush has failed, but the journal needs that flush.
        self.commits[index].log.inner.ensure_durable()?;
        self.admit(index)
    }

    /// Adds the records that are neither durable nor journalled to the entry. Returns `false` if that is not possible.
    #[cold]
    fn add_earlier_records(&mut self, index: usize) -> Result<bool> {
        let commit = &mut self.commits[index];
        let log = &commit.log.inner;
        let writer = log.writer.lock();
        let marks = log.marks();
        let active = log.active();
        drop(writer);

        // A reader takes everything below the tail from the segments. A failed commit can leave hidden records there.
        if self.delivery == Delivery::Tail && marks.readable_end(Isolation::HighWatermark) < commit.end {
            return Ok(false);
        }
        if marks.recovery_point.max(log.store.journal.end()) >= marks.log_end.offset {
            return Ok(true);
        }

        let offsets = log.store.journal.end().max(marks.durable)..marks.log_end.offset;
        let (Ok(active), Some(end)) = (active, marks.log_end.place) else { return Ok(false) };
        if end.segment != active.base_offset() || offsets.start < end.segment {
            return Ok(false);
        }

        let checked = |error| match error {
            // The segment is damaged, or has been rolled and replaced meanwhile. A flush needs no read.
            Error::Segment { source: SegmentError::Corrupt { .. } | SegmentError::Closed { .. }, .. } => {
                Ok(false)
            }
            // Another program has shortened it. An error would fail all transactions of the entry.
            Error::Io(cause) | Error::Segment { source: SegmentError::Io(cause), .. }
                if cause.kind() == ErrorKind::UnexpectedEof =>
            {
                Ok(false)
            }
            error => log.track_health(log.fence_on(Err(error))),
        };
        // As without the journal, the records then survive a killed process, and other processes can read them.
        let first = match active.write_out().and_then(|()| active.translate(offsets.start)) {
            Ok(first) => first,

            Err(error) => return checked(log.wrap(error)),
        };
        let len = first.and_then(|first| end.position.checked_sub(first.position));
        let Some(len) = len.filter(|&len| len <= EARLIER_BYTES_MAX) else { return Ok(false) };

        let region =
            active.region_from(None).and_then(|all| all.slice((end.position - len) as usize, len as usize));
        let entry_len = self.entry.len();
        let written = region.map_err(|error| log.wrap(error)).and_then(|region| {
            Ok(Chunk::write(&mut self.entry, commit.ticket().key, offsets.clone(), &region)?)
        });
        if let Err(error) = written {
            return checked(error);
        }

        // A copy of damaged batches would make the journal invalid for all partitions.
        if !take_valid_chunk(&mut &self.entry[entry_len..]).is_some_and(|chunk| has_its_offsets(&chunk)) {
            self.entry.truncate(entry_len);
            return Ok(false);
        }

        // Without batches of its own, a commit allows concurrent appends.
        debug_assert!(offsets.end >= commit.end, "the gate excludes truncations");
        commit.end = offsets.end;
        commit.next = offsets.end;
        self.owners.push(index);
        Ok(true)
    }
}

/// Returns whether the batches ascend to the end of the chunk. No checksum covers their base offsets.
fn has_its_offsets(chunk: &Chunk<'_>) -> bool {
    let end = Batches::new(&chunk.batches).flatten().try_fold(None, |end, batch| {
        (batch.base_offset().is_none_or(|base| Some(base) >= end)).then_some(Some(batch.next_offset()))
    });
    end.flatten() == Some(chunk.offsets.end)
}

/// Fails if `log` can take no batches. With `must_flush`, it repeats the flush that has stalled the log.
#[inline]
fn check(log: &Log, gate: &Gate, delivery: Delivery, must_flush: bool) -> Result<()> {
    let inner = &log.inner;
    inner.check_usable()?;
    if let Admission::Deleted = gate.admission {
        return Err(Error::Closed { dir: log.dir().to_owned() });
    }

    if must_flush {
        inner.track_health(inner.flush_for_checkpoint())?;
    }
    match delivery {
        Delivery::Tail => Ok(()),
        Delivery::Segment => inner.write_tail(),
    }
}

/// Returns whether `log` may add chunks to `journal`.
#[inline]
fn grant(journal: &Arc<SharedJournal>, log: &Log, gate: &mut Gate) -> Result<bool> {
    if let Admission::Unchecked = gate.admission {
        let Some(ticket) = log.inner.track_health(issue_ticket(log, gate))? else { return Ok(false) };
        gate.admission = Admission::Granted(ticket);
        gate.journal = Some(Arc::clone(journal) as Arc<dyn DirJournal>);
        gate.is_released = false;
    }
    Ok(true)
}

/// Prepares `log` for its first chunk. Returns `None` if it has no topic id, or if its records must be flushed first.
#[cold]
fn issue_ticket(log: &Log, gate: &mut Gate) -> Result<Option<Ticket>> {
    let inner = &log.inner;
    // Unlike the file, the manifest has a checksum.
    let claimed = inner
        .shared
        .as_ref()
        .and_then(|dir| dir.store.manifest.read(|manifest| manifest.id_of_open(&inner.partition)));
    let topic_id = if claimed.is_some() { claimed } else { read_topic_id(&*inner.backend, &inner.dir)? };
    let Some(topic_id) = topic_id else { return Ok(None) };

    // The files must show that the log continues after the gap, or a replay would take the gap for lost records.
    if let Some(gap_end) = inner.store.journal.gap_end() {
        if inner.active()?.base_offset() < gap_end && log.log_end_offset() == gap_end {
            log.roll(None)?;
        }
        log.flush(true)?;
        inner.store.journal.set_gap_end(None);
    }

    if gate.awaits_flush(log) {
        if log.recovery_point() < log.log_end_offset() {
            return Ok(None);
        }
        log.flush(true)?;
        gate.recovery = Recovery::Flushed;
    }

    *inner.store.journal.topic_id.lock() = Some(topic_id);
    Ok(Some(Ticket { key: (topic_id, log.partition().partition), epoch: log.epoch_or_first() }))
}
