//! The reference for a partition: bare files with rolls, retention and a shared sync.
//!
//! The bare loop checks each batch's CRC, assigns its offset and writes it, with the same rolls,
//! retention and consumers. Durable writers share one file that is zeroed ahead, and group their syncs as a store does. The loop has no index,
//! writes each byte once, and does not compact. The first 2 MiB of that file are zeroed before the clock starts.
//! With direct I/O, its tailing consumer copies from memory.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;
use kseg_io_backends::Backend;
use parking_lot::{Condvar, Mutex};

use super::{BareFile, Syncs, offset_count};
use crate::error::BenchError;

/// The step for writing zeros ahead of small durable appends. A store's journal has the same.
const ZEROED: u32 = 256 << 10;
/// The largest batch for which that pays.
const SMALL_BATCH: usize = 16 << 10;
/// As in a store, a sync that more than this many threads share makes the next eight wait briefly for other threads.
const CROWD_THREADS: usize = 4;
const CROWD_SYNCS: u8 = 8;

/// The settings of a [`BarePartition`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionOptions {
    pub(crate) syncs: Syncs,
    pub(crate) largest_batch: usize,
    pub(crate) segment_bytes: u64,
    pub(crate) retention_bytes: u64,
    /// Whether the position of each batch is kept for [`BarePartition::locate`].
    pub(crate) has_lookups: bool,
}

/// A directory of segment files without indexes.
pub(crate) struct BarePartition {
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    options: PartitionOptions,
    state: Mutex<State>,
    appended: Condvar,
    /// Held during a sync. Counts the syncs that still wait for other threads.
    syncing: Mutex<u8>,
}

#[derive(Default)]
struct State {
    segments: VecDeque<Segment>,
    next_offset: u64,
    batches: u64,
    /// Set when the next sync has finished. Threads block on this, so that one system call wakes them all.
    next_sync: Option<Arc<OnceLock<()>>>,
}

struct Segment {
    file: Arc<BareFile>,
    first_batch: u64,
    size: u64,
    /// The position of each batch and its tag, if the partition has lookups.
    batches: Vec<(u32, u32)>,
}

/// The place of a batch.
pub(crate) struct BatchPlace {
    pub(crate) file: Arc<BareFile>,
    pub(crate) position: u64,
}

/// The next batch of a sequential reader.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    /// The number of batches that were appended before it.
    pub(crate) batch: u64,
    position: u64,
}

impl Cursor {
    /// Moves past a batch of `len` bytes.
    pub(crate) fn advance(&mut self, len: usize) {
        self.batch += 1;
        self.position += len as u64;
    }
}

impl State {
    fn active(&self) -> &Segment {
        self.segments.back().expect("a partition has a segment")
    }
}

impl BarePartition {
    /// Creates the directory and its first segment.
    pub(crate) fn create(
        backend: Arc<dyn Backend>,
        dir: PathBuf,
        options: PartitionOptions,
    ) -> Result<BarePartition, BenchError> {
        backend.names().create_dir_all(&dir)?;
        let partition = BarePartition {
            backend,
            dir,
            options,
            state: Mutex::default(),
            appended: Condvar::new(),
            syncing: Mutex::new(0),
        };

        partition.roll(&mut partition.state.lock())?;
        Ok(partition)
    }

    /// Zeroes the next `bytes` for small durable appends, as a program that reuses its file would find them.
    pub(crate) fn zero_next(&self, bytes: u64) -> Result<(), BenchError> {
        let state = self.state.lock();
        state.active().file.zero_first(state.active().size + bytes)
    }

    /// Starts a segment. As in a store, the previous one is synced first.
    fn roll(&self, state: &mut State) -> Result<(), BenchError> {
        if let Some(last) = state.segments.back() {
            last.file.sync()?;
            last.file.trim()?;
        }

        let PartitionOptions { syncs, largest_batch, .. } = self.options;
        let path = self.dir.join(format!("{:020}.log", state.next_offset));
        let mut file = BareFile::create(&*self.backend, path, state.next_offset, syncs)?;
        if syncs == Syncs::Frequent && largest_batch <= SMALL_BATCH {
            file = file.with_zeros_ahead(ZEROED);
        }

        let first_batch = state.batches;
        state.segments.push_back(Segment { file: Arc::new(file), first_batch, size: 0, batches: Vec::new() });
        Ok(self.backend.names().sync_dir(&self.dir)?)
    }

    /// Appends a copy of `batch`. [`locate`](Self::locate) returns its `tag`.
    #[inline]
    pub(crate) fn append(&self, batch: &[u8], tag: u32) -> Result<(), BenchError> {
        let copy = BytesMut::from(batch);
        let size = batch.len() as u64;
        let state = &mut *self.state.lock();

        let active_size = state.active().size;
        if active_size > 0 && active_size + size > self.options.segment_bytes {
            self.roll(state)?;
        }

        let active = state.segments.back_mut().expect("a partition has a segment");
        active.file.append(copy)?;
        if self.options.has_lookups {
            active.batches.push((active.size as u32, tag));
        }
        active.size += size;
        state.batches += 1;
        state.next_offset += offset_count(batch);
        Ok(())
    }

    /// Wakes the readers that wait in [`find_next`](Self::find_next).
    #[inline]
    pub(crate) fn notify_readers(&self) {
        self.appended.notify_all();
    }

    /// Makes the batches so far durable. The first waiter syncs for all, and its error fails the run.
    pub(crate) fn sync(&self) -> Result<(), BenchError> {
        let mut state = self.state.lock();
        if let Some(finished) = state.next_sync.clone() {
            drop(state);
            finished.wait();
            return Ok(());
        }
        let finished = state.next_sync.insert(Arc::default()).clone();
        drop(state);
        let mut crowded = self.syncing.lock();
        if *crowded > 0 {
            // Let the threads that the last sync has woken append again, so that they share this one.
            (0..2).for_each(|_| std::thread::yield_now());
        }
        let mut state = self.state.lock();
        state.next_sync = None;
        let file = state.active().file.clone();
        drop(state);
        *crowded = if Arc::strong_count(&finished) > CROWD_THREADS {
            CROWD_SYNCS
        } else {
            crowded.saturating_sub(1)
        };
        let synced = file.sync();
        finished.get_or_init(|| ());
        synced
    }

    /// Returns the place and the tag of the retained batch that the random number `choice` selects.
    pub(crate) fn locate(&self, choice: u64) -> (BatchPlace, u32) {
        let state = self.state.lock();
        let last = state.active();
        // Durable batches of other producers may still wait for their write.
        let written = last.file.written();
        let readable = last.batches.iter().rposition(|&(position, _)| u64::from(position) < written);
        let end = last.first_batch + readable.map_or(0, |index| index as u64 + 1);

        let first = state.segments[0].first_batch;
        let number = first + choice % (end - first);
        let segment =
            &state.segments[state.segments.partition_point(|segment| segment.first_batch <= number) - 1];
        let (position, tag) = segment.batches[(number - segment.first_batch) as usize];
        (BatchPlace { file: Arc::clone(&segment.file), position: position.into() }, tag)
    }

    /// Returns a cursor after the last batch.
    pub(crate) fn end(&self) -> Cursor {
        let state = self.state.lock();
        Cursor { batch: state.batches, position: state.active().size }
    }

    /// Returns the place of the cursor's batch, or `None` if it has not been appended within `wait`.
    pub(crate) fn find_next(&self, cursor: &mut Cursor, wait: Option<Duration>) -> Option<BatchPlace> {
        let mut state = self.state.lock();
        if cursor.batch == state.batches
            && let Some(wait) = wait
        {
            self.appended.wait_for(&mut state, wait);
        }

        let segment = state.segments.iter().rfind(|segment| segment.first_batch <= cursor.batch);
        // Retention may have overtaken the reader.
        let segment = segment.unwrap_or(&state.segments[0]);
        if segment.first_batch >= cursor.batch {
            *cursor = Cursor { batch: segment.first_batch, position: 0 };
        }

        let is_ready = cursor.batch < state.batches;
        is_ready.then(|| BatchPlace { file: Arc::clone(&segment.file), position: cursor.position })
    }

    /// Deletes the oldest segments while the later ones hold at least `retention_bytes`.
    pub(crate) fn apply_retention(&self) -> Result<(), BenchError> {
        while let Some(segment) = self.take_expired() {
            let path = segment.file.path().to_owned();
            // The backend deletes a file gradually only once it is closed.
            drop(segment);
            self.backend.names().remove(&path)?;
        }
        Ok(())
    }

    fn take_expired(&self) -> Option<Segment> {
        let segments = &mut self.state.lock().segments;
        let later: u64 = segments.iter().skip(1).map(|segment| segment.size).sum();
        if later >= self.options.retention_bytes { segments.pop_front() } else { None }
    }

    /// Completes the writes and truncates the zeros, without a sync.
    pub(crate) fn close(&self) -> Result<(), BenchError> {
        let state = self.state.lock();
        let Some(active) = state.segments.back() else { return Ok(()) };
        active.file.drain()?;
        active.file.trim()
    }
}
