//! The tails of a directory: their memory limit, and writing them in the background.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kseg_format::Offset;

use super::{SharedJournal, for_each_log};
use crate::partition::Inner;
use crate::partition::tail::{BLOCK_BYTES, Budget, Combine};
use crate::sync::{AtomicUsize, Moment, Mutex, Ordering};

/// The size from which a tail is written.
const RIPE_BYTES: usize = if cfg!(loom) { 200 } else { 256 << 10 };
/// The disk space that the write of any tail may take for partly used blocks and indexes.
const DISK_BYTES_PER_TAIL: u64 = 16 << 10;
/// The free disk space below which no records wait in a tail, in addition to four times their own size.
const DISK_BYTES_MIN: u64 = 1 << 20;
/// The time for which a check of the free disk space counts, while there is plenty. It can take a tenth of a sync.
const SPACE_CHECK: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(super) struct Tails {
    pub(super) budget: Arc<Budget>,
    /// The limit of [`Budget::used`]. Relaxed: it is set before the first commit.
    limit: AtomicUsize,
    /// The logs that may have a tail.
    listed: Mutex<Vec<Weak<Inner>>>,
}

/// The room for the batches of an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Enough,
    /// They fit on the disk, but must not wait in memory.
    Tight,
    None,
}

impl Tails {
    pub(super) fn new() -> Tails {
        Tails { budget: Arc::new(Budget::new()), limit: AtomicUsize::new(0), listed: Mutex::default() }
    }

    fn used(&self) -> usize {
        self.budget.used.load(Ordering::Relaxed)
    }

    /// Adds durable batches to a log's tail. Returns whether the tail should be written.
    #[inline]
    pub(super) fn push(&self, log: &Arc<Inner>, offsets: Range<Offset>, bytes: &[u8], how: Combine) -> bool {
        if log.push_tail(&self.budget, offsets, bytes, how) {
            self.listed.lock().push(Arc::downgrade(log));
        }
        log.tail.size() >= RIPE_BYTES
    }

    /// Returns whether half of the memory is in use.
    pub(super) fn is_short(&self) -> bool {
        self.used() > self.limit.load(Ordering::Relaxed) / 2
    }

    fn room(&self, bytes: usize, logs: usize, free: u64) -> Room {
        let (used, limit) = (self.used(), self.limit.load(Ordering::Relaxed));
        let tails = self.listed.lock().len().max(logs);
        // The unused parts of all blocks take at most an eighth of the memory.
        let block_bytes = (limit / 8 / tails.max(1)).clamp(BLOCK_BYTES.start, BLOCK_BYTES.end);
        self.budget.block_bytes.store(block_bytes, Ordering::Relaxed);
        let needed = (used + bytes) as u64;
        if free < needed {
            Room::None
        } else if used + bytes + logs * block_bytes > limit
            || free < 4 * needed + (tails + logs) as u64 * DISK_BYTES_PER_TAIL + DISK_BYTES_MIN
        {
            Room::Tight
        } else {
            Room::Enough
        }
    }

    /// Writes the tails that have at least `size_min` bytes. A failed one keeps its records and fails its next commit.
    pub(super) fn write(&self, size_min: usize) {
        let mut due = Vec::new();
        self.listed.lock().retain(|log| {
            let Some(log) = log.upgrade() else { return false };
            let size = log.tail.size();
            let stays = size > 0 || log.tail.stays_listed();
            due.extend((size >= size_min.max(1)).then_some(log));
            stays
        });
        // The log records the error.
        for_each_log(due, |log| drop(log.write_tail()));
    }
}

impl SharedJournal {
    /// Sets the memory limit of the tails, and the size limit of their combined batches.
    pub(crate) fn limit_tails(&self, memory_bytes: usize, batch_bytes: usize) {
        self.tails.limit.store(memory_bytes, Ordering::Relaxed);
        self.tails.budget.batch_bytes.store(batch_bytes, Ordering::Relaxed);
    }

    /// Returns the memory that the tails use.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.tails.used()
    }

    /// Returns whether the disk has space for a copy of the tails in each file of the journal.
    pub(super) fn can_copy_tails(&self) -> bool {
        let needed = 2 * self.tails.used() as u64 + DISK_BYTES_MIN;
        self.backend.names().available_space(&self.dir).is_none_or(|free| free >= needed)
    }

    /// Returns the room for `bytes` of batches in `logs` tails, after writing the present ones if that is necessary.
    pub(super) fn make_room(&self, bytes: usize, logs: usize) -> Room {
        let known =
            self.state.lock().free_space.take().filter(|(_, checked)| checked.elapsed() < SPACE_CHECK);
        let check = || (self.backend.names().available_space(&self.dir).unwrap_or(u64::MAX), Moment::now());
        let mut space = known.unwrap_or_else(check);
        let mut room = self.tails.room(bytes, logs, space.0);
        if room != Room::Enough {
            self.tails.write(0);
            space = check();
            room = self.tails.room(bytes, logs, space.0);
        }
        // The bytes go to the journal and to a segment.
        self.state.lock().free_space = Some((space.0.saturating_sub(2 * bytes as u64), space.1));
        room
    }

    /// Starts a task that writes the large tails, and most others if memory is short.
    pub(super) fn write_tails_later(self: &Arc<Self>) {
        if std::mem::replace(&mut self.state.lock().writing_tails, true) {
            return;
        }
        let this = Arc::downgrade(self);
        let task = move || {
            let Some(this) = this.upgrade() else { return };
            let tails = &this.tails;
            let average = tails.used() / tails.listed.lock().len().max(1);
            tails.write(if tails.is_short() { RIPE_BYTES.min(average / 2) } else { RIPE_BYTES });
            // The next commit starts another task if there is more to write.
            this.state.lock().writing_tails = false;
        };
        self.scheduler.spawn_blocking("write-tails", Box::new(task));
    }

    /// Puts replayed batches into a log's tail. The old journal must be kept until they are flushed.
    pub(crate) fn restore_to_tail(
        self: &Arc<Self>,
        log: &Arc<Inner>,
        offsets: Range<Offset>,
        bytes: &[u8],
        how: Combine,
    ) {
        // A reader takes everything below the tail from the segments.
        log.advance_high_watermark(offsets.start);
        self.tails.push(log, offsets, bytes, how);
    }

    /// Notes that the replayed journal has records of `log`, and keeps it if some of them do not fit on the disk.
    pub(crate) fn finish_replay(self: &Arc<Self>, log: &Arc<Inner>) {
        log.journal.gate.lock().journal = Some(Arc::clone(self));
        if log.tail.size() > 0 {
            log.journal.set_end(log.marks().tail_end);
            self.touch(log);
            self.state.lock().has_replayed = true;
        }
    }
}
