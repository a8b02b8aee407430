//! The tails of a directory: their memory limit, and writing them in the background.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kseg_format::Offset;
use kseg_io_backends::internal::as_deferred;

use super::{SharedJournal, for_each_log};
use crate::embedded::partition::tail::{BLOCK_BYTES, Budget, Combine};
use crate::kafka::partition::Inner;
use crate::sync::{AtomicUsize, Instant, Mutex, Ordering};

/// The size from which a tail is written.
const RIPE_BYTES: usize = 256 << 10;
/// The unused parts of all blocks take at most one part in this many of the memory limit.
const UNUSED_PARTS: usize = 8;
/// The most tasks that write tails. A task can wait for the syncs of a roll, so another starts for each part of the
/// memory that is in use beyond its first half.
const WRITERS_MAX: usize = 8;
const PARTS_PER_WRITER: usize = 32;
/// The number of tails from which each one leaves the backend's buffer before the next one is written. The timers of those buffers
/// would otherwise write all of them at once.
const BURST_LOGS: usize = 8;
/// The disk space that the write of any tail may take for partly used blocks and indexes.
const DISK_BYTES_PER_TAIL: u64 = 16 << 10;
/// Records wait in a tail only while the disk has this many times their size free, and [`DISK_BYTES_MIN`] in addition.
const DISK_FACTOR: u64 = 4;
const DISK_BYTES_MIN: u64 = 1 << 20;
/// The most space that the journal takes beyond an entry, for the zeros ahead of it.
const JOURNAL_GROWTH_BYTES: usize = 256 << 10;
/// The time for which a check of the free disk space counts, while there is plenty. It can take a tenth of a sync.
const SPACE_CHECK: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(crate) struct Tails {
    budget: Arc<Budget>,
    /// The limit of [`Budget::used`]. Relaxed: it is set before the first commit.
    limit: AtomicUsize,
    /// The logs that may have a tail.
    listed: Mutex<Vec<Weak<Inner>>>,
    space: Mutex<Option<Space>>,
    /// The number of tasks that write tails.
    writers: Mutex<usize>,
}

/// The free disk space that remains of a check.
#[derive(Clone, Copy, Debug)]
struct Space {
    free: u64,
    checked: Instant,
}

/// The room for the batches of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Enough,
    /// They fit on the disk, but must not wait in memory.
    Tight,
    None,
}

impl Tails {
    pub(super) fn new() -> Tails {
        Tails {
            budget: Arc::new(Budget::new()),
            limit: AtomicUsize::new(0),
            listed: Mutex::default(),
            space: Mutex::default(),
            writers: Mutex::default(),
        }
    }

    /// Sets the memory limit, and the size limit of a combined batch.
    pub(crate) fn set_limits(&self, memory_bytes: usize, batch_bytes: usize) {
        self.limit.store(memory_bytes, Ordering::Relaxed);
        self.budget.batch_bytes.store(batch_bytes, Ordering::Relaxed);
    }

    /// Returns the memory in use.
    pub(crate) fn used(&self) -> usize {
        self.budget.used.load(Ordering::Relaxed)
    }

    /// Returns whether half of the memory is in use.
    pub(crate) fn is_short(&self) -> bool {
        self.used() > self.limit.load(Ordering::Relaxed) / 2
    }

    /// Returns whether commits will soon wait for memory. Tails then go to the page cache without waiting for the disk.
    fn is_almost_full(&self) -> bool {
        let limit = self.limit.load(Ordering::Relaxed);
        self.used() > limit / 2 + limit / PARTS_PER_WRITER * WRITERS_MAX
    }

    /// Adds durable batches, whose bytes are in two `parts`, to a log's tail. Returns whether the tail should be written.
    #[inline]
    pub(crate) fn push(
        &self,
        log: &Arc<Inner>,
        offsets: Range<Offset>,
        parts: [&[u8]; 2],
        how: Combine,
    ) -> bool {
        if log.push_tail(&self.budget, offsets, parts, how) {
            self.listed.lock().push(Arc::downgrade(log));
        }
        log.store.tail.size() >= RIPE_BYTES
    }

    /// Returns the room for `bytes` in `logs` tails, and adapts the size of new blocks to the number of tails.
    fn room(&self, bytes: usize, logs: usize, free: u64) -> Room {
        let limit = self.limit.load(Ordering::Relaxed);
        let tails = self.listed.lock().len().max(logs);
        let block_bytes = (limit / UNUSED_PARTS / tails.max(1)).clamp(BLOCK_BYTES.start, BLOCK_BYTES.end);
        self.budget.block_bytes.store(block_bytes, Ordering::Relaxed);

        let needed = self.used() + bytes;
        if free < needed as u64 {
            return Room::None;
        }

        let fits_in_memory = needed + logs * block_bytes <= limit;
        let margin = (tails + logs) as u64 * DISK_BYTES_PER_TAIL + DISK_BYTES_MIN;
        let has_disk_to_spare = free >= DISK_FACTOR * needed as u64 + margin;
        if fits_in_memory && has_disk_to_spare { Room::Enough } else { Room::Tight }
    }

    /// Writes the tails that have at least `size_min` bytes. A failed one keeps its records and fails its next commit.
    pub(crate) fn write(&self, size_min: usize) {
        // The log records the error.
        for_each_log(self.select(size_min), |log| drop(log.write_tail()));
    }

    /// Returns the logs whose tails have at least `size_min` bytes, and forgets those without a tail.
    fn select(&self, size_min: usize) -> Vec<Arc<Inner>> {
        let mut due = Vec::new();
        self.listed.lock().retain(|log| {
            let Some(log) = log.upgrade() else { return false };
            let size = log.store.tail.size();
            let stays = size > 0 || log.store.tail.stays_listed();
            if size >= size_min.max(1) {
                due.push(log);
            }
            stays
        });
        due
    }

    /// Writes the large tails, and most others if memory is short. Leaves out those that another thread writes.
    fn write_ripe(&self) {
        let average = self.used() / self.listed.lock().len().max(1);
        let size_min = if self.is_short() { RIPE_BYTES.min(average / 2) } else { RIPE_BYTES };
        let logs = self.select(size_min);
        let is_burst = logs.len() >= BURST_LOGS;

        for_each_log(logs, |log| {
            if log.store.tail.size() < size_min {
                return;
            }
            if self.is_almost_full() {
                return log.write_idle_tail();
            }

            as_deferred(|| {
                log.write_idle_tail();
                if is_burst && let Ok(active) = log.active() {
                    // The next append or flush repeats the write, or reports the fence.
                    let _ = active.write_out();
                }
            });
        });
    }

    /// Writes the largest tails that no other thread writes, until `has_room` returns `true`.
    fn write_largest(&self, has_room: impl Fn() -> bool) {
        let mut sized = Vec::from_iter(self.select(0).into_iter().map(|log| (log.store.tail.size(), log)));
        sized.sort_by_key(|(size, ..)| std::cmp::Reverse(*size));

        for (_, log) in sized {
            if has_room() {
                return;
            }
            log.write_idle_tail();
        }
    }

    /// Counts another task, unless enough of them are waiting or running.
    fn add_writer(&self) -> bool {
        let limit = self.limit.load(Ordering::Relaxed);
        let excess = self.used().saturating_sub(limit / 2);
        let wanted = WRITERS_MAX.min(1 + excess / (limit / PARTS_PER_WRITER).max(1));

        let mut writers = self.writers.lock();
        let adds = *writers < wanted;
        *writers += usize::from(adds);
        adds
    }
}

impl SharedJournal {
    /// Returns whether the disk has space for a copy of the tails in each file of the journal.
    pub(super) fn can_copy_tails(&self) -> bool {
        self.free_space() >= 2 * self.tails.used() as u64 + DISK_BYTES_MIN
    }

    /// Returns whether the disk has space for an entry of `bytes`, and then for its batches in the segments of `logs` logs.
    pub(crate) fn can_deliver(&self, bytes: usize, logs: usize) -> bool {
        let in_segments = bytes + logs * DISK_BYTES_PER_TAIL as usize;
        let needed = if logs == 0 { bytes } else { bytes + JOURNAL_GROWTH_BYTES + in_segments };
        self.free_space_for(needed) >= needed as u64
    }

    /// Returns the room for `bytes` of batches in `logs` tails, after writing the present ones if that is necessary.
    pub(crate) fn make_room(&self, bytes: usize, logs: usize) -> Room {
        let check = || Space { free: self.free_space(), checked: Instant::now() };
        let known = self.tails.space.lock().take();
        let mut space = known.filter(|space| space.checked.elapsed() < SPACE_CHECK).unwrap_or_else(check);

        let mut room = self.tails.room(bytes, logs, space.free);
        if self.tails.room(bytes, logs, u64::MAX) != Room::Enough {
            // The commit waits for only a part of the tails, so that a fast producer slows down gradually.
            let spare = self.tails.limit.load(Ordering::Relaxed) / PARTS_PER_WRITER;
            self.tails.write_largest(|| self.tails.room(bytes + spare, logs, u64::MAX) == Room::Enough);
            room = self.tails.room(bytes, logs, space.free);
        }
        if room != Room::Enough {
            self.tails.write(0);
            space = Space { free: self.free_space_for(self.tails.used() + bytes), checked: Instant::now() };
            room = self.tails.room(bytes, logs, space.free);
        }

        // The bytes go to the journal and to a segment.
        space.free = space.free.saturating_sub(2 * bytes as u64);
        *self.tails.space.lock() = Some(space);
        room
    }

    /// Starts a task that writes tails. The next commit starts another one if there is more to write.
    pub(crate) fn write_tails_later(self: &Arc<Self>) {
        if self.tails.add_writer() {
            self.spawn("write-tails", |this| {
                this.tails.write_ripe();
                *this.tails.writers.lock() -= 1;
            });
        }
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use kseg_io_backends::PowerLoss;

    use super::*;
    use crate::embedded::commit::fixture::Fixture;

    #[test]
    fn room_depends_on_the_memory_and_the_free_disk_space() {
        let tails = Tails::new();
        tails.set_limits(1 << 20, 0);
        let plenty = 4 * 1000 + 6 * (16 << 10) + (1 << 20);
        let rooms = [999, 1000, plenty - 1, plenty].map(|free| tails.room(1000, 3, free));
        assert_eq!(rooms, [Room::None, Room::Tight, Room::Tight, Room::Enough]);

        // Each of the tails may need a new block.
        let most = (1 << 20) - 32 * 4096;
        assert_eq!(
            [most, most + 1].map(|bytes| tails.room(bytes, 32, u64::MAX)),
            [Room::Enough, Room::Tight]
        );
        assert_eq!(tails.budget.block_bytes.load(Ordering::Relaxed), 4096);
    }

    #[test]
    fn a_recent_check_of_the_disk_counts_less_the_bytes_since() {
        let fixture = Fixture::new(1, &[]);
        let journal = fixture.journal();
        fixture.faulty.report_space(Some(200 << 20));

        let (now, second) = (Instant::now(), Duration::from_secs(1));
        for (checked, free) in [(now + 3600 * second, 100 << 20), (now - second, 200 << 20)] {
            *journal.tails.space.lock() = Some(Space { free: 100 << 20, checked });
            assert_eq!(journal.make_room(1000, 1), Room::Enough);
            assert_eq!(journal.tails.space.lock().unwrap().free, free - 2000);
        }
    }

    #[test]
    fn a_tail_is_written_when_it_is_ripe() {
        let fixture = Fixture::new(2, &[]);
        fixture.commit(1, 10);
        (0..4).for_each(|_| fixture.commit(0, 60 << 10));
        assert_eq!(fixture.ends(0), [0, 0, 4]);

        fixture.commit(0, 60 << 10);

        assert_eq!([fixture.ends(0), fixture.ends(1)], [[0, 5, 5], [0, 0, 1]]);
    }

    #[test]
    fn at_half_of_the_memory_all_but_the_small_tails_are_written() {
        let fixture = Fixture::new(4, &[]);
        let tails = &fixture.journal().tails;
        tails.set_limits(240_000, 64 << 10);
        for (index, size) in [(0, 10_000), (1, 30_000), (2, 50_000)] {
            fixture.commit(index, size);
        }
        tails.set_limits(2 * tails.used(), 64 << 10);
        assert!(!tails.is_short());

        fixture.commit(3, 50_000);

        assert_eq!([0, 1, 2, 3].map(|index| fixture.ends(index)[1]), [0, 1, 1, 1]);
    }

    #[test]
    fn a_burst_of_tails_leaves_no_bytes_in_the_buffers_of_a_direct_backend() {
        let disk = PowerLoss::imitating("std+direct".parse().unwrap(), 1);
        let fixture = Fixture::on_disk(disk, BURST_LOGS as i32, &[]);
        let tails = &fixture.journal().tails;
        (0..BURST_LOGS).for_each(|index| fixture.commit(index, 30_000));

        tails.set_limits(2 * tails.used() - 2, 64 << 10);
        tails.write_ripe();

        for index in 0..BURST_LOGS {
            let segment = fixture.file(&format!("t-{index}/{:020}.log", 0)).unwrap();
            assert!(segment.len() > 30_000, "log {index} has {} bytes", segment.len());
        }
    }

    #[test]
    fn a_log_is_listed_once_and_only_while_it_has_a_tail() {
        let fixture = Fixture::new(1, &[]);
        let tails = &fixture.journal().tails;
        let listed = || tails.listed.lock().len();

        for _ in 0..2 {
            (0..2).for_each(|_| fixture.commit(0, 10));
            tails.write(1000);
            assert_eq!(listed(), 1);
            assert!(fixture.logs[0].inner.store.tail.stays_listed());

            (0..2).for_each(|_| tails.write(0));
            assert_eq!((listed(), tails.used()), (0, 0));
        }
    }
}
