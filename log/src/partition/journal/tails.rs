//! The tails of a directory: their memory limit, and writing them in the background.

use std::ops::Range;
use std::sync::{Arc, Weak};

use kseg_format::Offset;

use super::SharedJournal;
use crate::error::Error;
use crate::partition::Inner;
use crate::partition::tail::{BLOCK_BYTES, Budget, Combine, GROWTH};
use crate::sync::{AtomicUsize, Mutex, Ordering};

/// The size from which a tail is written.
const RIPE_BYTES: usize = if cfg!(loom) { 128 } else { 256 << 10 };
/// The disk space that the write of any tail may take for partly used blocks and indexes.
const DISK_BYTES_PER_TAIL: u64 = 16 << 10;
/// The free disk space below which no records wait in a tail, in addition to four times their own size.
const DISK_BYTES_MIN: u64 = 1 << 20;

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
        let (used, tails) = (self.used(), (self.listed.lock().len() + logs) as u64);
        let allocated = used + used / GROWTH + bytes + logs * BLOCK_BYTES.start;
        let needed = (used + bytes) as u64;
        if free < needed {
            Room::None
        } else if allocated > self.limit.load(Ordering::Relaxed)
            || free < 4 * needed + tails * DISK_BYTES_PER_TAIL + DISK_BYTES_MIN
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
        for log in due {
            match log.write_tail() {
                Ok(()) | Err(Error::Closed { .. }) => {}
                Err(error) => tracing::warn!(%error, "cannot write journalled records to their segment yet"),
            }
        }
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

    /// Returns the room for `bytes` of batches in `logs` tails, after writing the present ones if that is necessary.
    pub(super) fn make_room(&self, bytes: usize, logs: usize) -> Room {
        let free = || self.backend.names().available_space(&self.dir).unwrap_or(u64::MAX);
        match self.tails.room(bytes, logs, free()) {
            Room::Tight | Room::None if self.tails.used() > 0 => {
                self.tails.write(0);
                self.tails.room(bytes, logs, free())
            }
            room => room,
        }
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

    /// Keeps the replayed journal, because the tail of `log` does not fit on the disk.
    pub(crate) fn keep_replayed(self: &Arc<Self>, log: &Arc<Inner>) {
        log.journal.gate.lock().journal = Some(Arc::clone(self));
        let end = log.marks().tail_end;
        log.journal.set_end(end);
        self.touch(log);
        self.state.lock().has_replayed = true;
    }
}
