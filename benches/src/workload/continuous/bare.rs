//! Plain segment files as the subject of a continuous run: the bare loop with rolls, retention and a shared sync.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;
use futures::executor::ThreadPool;
use futures::future::LocalBoxFuture;
use kseg_format::BATCH_OVERHEAD;
use kseg_io_backends::Backend;
use parking_lot::{Condvar, Mutex};

use super::load::Topic;
use super::topics::{IDLE, Lookup, Topics};
use crate::error::{BenchError, expect};
use crate::filled::segment_file;
use crate::reference::{crc_is_right, wrong_crc};
use crate::workload::bare::BareFile;
use crate::workload::partition::Partition as _;
use crate::workload::source::{Source, offset_count};

/// The step for writing zeros ahead of small durable appends. A store's journal has the same.
const ZEROED: u32 = 256 << 10;
/// The largest batch for which that pays.
const SMALL_BATCH: usize = 16 << 10;
/// As in a store, a sync that more than this many threads share makes the next eight wait briefly for other threads.
const CROWD_THREADS: usize = 4;
const CROWD_SYNCS: u8 = 8;

pub(super) struct BareTopics {
    backend: Arc<dyn Backend>,
    pool: ThreadPool,
    lanes: Vec<BareLane>,
}

struct BareLane {
    source: Source,
    is_durable: bool,
    has_reads: bool,
    segment_bytes: u64,
    retention_bytes: u64,
    partitions: Vec<Partition>,
}

struct Partition {
    dir: PathBuf,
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
    /// The position of each batch and its index in the source, if the workload has reads.
    batches: Vec<(u32, u32)>,
}

impl BareTopics {
    pub(super) fn open(backend: &Arc<dyn Backend>, topics: &[Topic<'_>]) -> Result<BareTopics, BenchError> {
        let pool = ThreadPool::builder().pool_size(2).create();
        let pool = pool.map_err(BenchError::io("start a thread for", &topics[0].dirs[0]))?;
        let mut this = BareTopics { backend: backend.clone(), pool, lanes: Vec::new() };
        for Topic { lane, dirs, segment_bytes, retention_bytes, source, .. } in topics {
            let (segment_bytes, retention_bytes) = (*segment_bytes, *retention_bytes);
            let (source, is_durable) = (source.clone(), lane.job.is_durable());
            let has_reads = lane.job.has_reads();
            let mut lane = BareLane {
                source,
                is_durable,
                has_reads,
                segment_bytes,
                retention_bytes,
                partitions: Vec::new(),
            };
            for dir in dirs {
                backend.names().create_dir_all(dir)?;
                let (state, appended, syncing) = Default::default();
                let partition = Partition { dir: dir.clone(), state, appended, syncing };
                this.roll(&lane, &partition, &mut partition.state.lock())?;
                lane.partitions.push(partition);
            }
            this.lanes.push(lane);
        }
        Ok(this)
    }

    /// Starts a segment. As in a store, the previous one is synced first.
    fn roll(&self, lane: &BareLane, partition: &Partition, state: &mut State) -> Result<(), BenchError> {
        if let Some(last) = state.segments.back() {
            last.file.sync().and_then(|()| last.file.trim())?;
        }
        let path = segment_file(&partition.dir, state.next_offset, "log");
        let mut file =
            BareFile::create(&*self.backend, path, state.next_offset, lane.is_durable, &self.pool)?;
        if lane.is_durable && lane.source.largest() <= SMALL_BATCH {
            file.zero_ahead_by(ZEROED);
        }
        state.segments.push_back(Segment {
            file: Arc::new(file),
            first_batch: state.batches,
            size: 0,
            batches: Vec::new(),
        });
        Ok(self.backend.names().sync_dir(&partition.dir)?)
    }
}

impl Partition {
    /// Returns the file, the position and the source index of the retained batch that `choice` selects.
    fn locate(&self, choice: u64) -> (Arc<BareFile>, u64, usize) {
        let state = self.state.lock();
        let last = state.segments.back().expect("a partition has a segment");
        // Durable batches of other producers may still wait for their write.
        let written = last.file.written();
        let readable = last.batches.iter().rposition(|&(position, _)| u64::from(position) < written);
        let end = last.first_batch + readable.map_or(0, |index| index as u64 + 1);

        let first = state.segments[0].first_batch;
        let number = first + choice % (end - first);
        let segment =
            &state.segments[state.segments.partition_point(|segment| segment.first_batch <= number) - 1];
        let (position, index) = segment.batches[(number - segment.first_batch) as usize];
        (Arc::clone(&segment.file), position.into(), index as usize)
    }

    /// Makes the batches so far durable. The first waiter syncs for all, and its error fails the run.
    fn sync(&self) -> Result<(), BenchError> {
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
        let file = state.segments.back().expect("a partition has a segment").file.clone();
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
}

impl Topics for BareTopics {
    fn append(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError> {
        let lane = &self.lanes[lane];
        let partition = &lane.partitions[partition];
        for index in batches {
            let batch = lane.source.get(index);
            let (copy, size, state) =
                (BytesMut::from(&batch[..]), batch.len() as u64, &mut *partition.state.lock());
            if state
                .segments
                .back()
                .is_some_and(|last| last.size > 0 && last.size + size > lane.segment_bytes)
            {
                self.roll(lane, partition, state)?;
            }
            let last = state.segments.back_mut().expect("a partition has a segment");
            last.file.append(copy)?;
            if lane.has_reads {
                last.batches.push((last.size as u32, (index % lane.source.len()) as u32));
            }
            last.size += size;
            (state.batches, state.next_offset) = (state.batches + 1, state.next_offset + offset_count(batch));
        }
        partition.appended.notify_all();
        if durable { partition.sync() } else { Ok(()) }
    }

    fn sync(&self, lane: usize, partition: usize) -> Result<(), BenchError> {
        self.lanes[lane].partitions[partition].sync()
    }

    fn syncs_at_intervals(&self) -> bool {
        false
    }

    fn consume(
        &self,
        lane: usize,
        follow: bool,
        each: &mut dyn FnMut(Option<u64>) -> bool,
    ) -> Result<(), BenchError> {
        let BareLane { source, partitions, .. } = &self.lanes[lane];
        let (partition, mut buffer, mut next, mut position) = (&partitions[0], Vec::new(), 0, 0);
        loop {
            let mut state = partition.state.lock();
            if next == state.batches && follow {
                partition.appended.wait_for(&mut state, IDLE);
            }
            let segment = state.segments.iter().rfind(|segment| segment.first_batch <= next);
            // Retention may have overtaken the consumer.
            let segment = segment.unwrap_or(&state.segments[0]);
            if segment.first_batch >= next {
                (next, position) = (segment.first_batch, 0);
            }
            let (file, is_ready) = (segment.file.clone(), next < state.batches);
            drop(state);
            if is_ready {
                buffer.resize(source.get(next as usize).len(), 0);
                expect(
                    "the size of a read",
                    buffer.len() as u64,
                    file.raw.read_at(&mut buffer, position)? as u64,
                )?;
                if !crc_is_right(&buffer) {
                    return Err(wrong_crc(position));
                }
                (next, position) = (next + 1, position + buffer.len() as u64);
            }
            if !(is_ready || follow) || !each(is_ready.then(|| next - 1)) {
                return Ok(());
            }
        }
    }

    /// Reads only one record's share of a batch.
    fn read(&self, lookup: Lookup) -> LocalBoxFuture<'_, Result<(), BenchError>> {
        Box::pin(async move {
            let lane = &self.lanes[lookup.lane];
            let (file, position, index) = lane.partitions[lookup.partition].locate(lookup.choice);
            let batch = lane.source.get(index);
            let len = (batch.len() - BATCH_OVERHEAD).div_ceil(offset_count(batch) as usize);
            let at = position + BATCH_OVERHEAD as u64;
            let expected = &batch[BATCH_OVERHEAD..][..len];

            let is_right = if lookup.blocks {
                let mut found = vec![0; len];
                let count = file.raw.read_at(&mut found, at)?;
                found[..count] == *expected
            } else {
                let found = Arc::clone(&file.raw).start_read(at, len).await.into_bytes()?;
                found == expected
            };
            expect("the number of wrong records returned by a read", 0, u64::from(!is_right))
        })
    }

    fn maintain(&self) -> Result<(), BenchError> {
        for lane in &self.lanes {
            let expired = |partition: &Partition| {
                let segments = &mut partition.state.lock().segments;
                let later: u64 = segments.iter().skip(1).map(|segment| segment.size).sum();
                (later >= lane.retention_bytes).then(|| segments.pop_front()).flatten()
            };
            for partition in &lane.partitions {
                // The backend deletes a file gradually only once it is closed.
                while let Some(path) = expired(partition).map(|segment| segment.file.path().to_owned()) {
                    self.backend.names().remove(&path)?;
                }
            }
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        for partition in self.lanes.iter().flat_map(|lane| &lane.partitions) {
            let state = partition.state.lock();
            state.segments.back().map_or(Ok(()), |last| last.file.drain().and_then(|()| last.file.trim()))?;
        }
        Ok(())
    }
}
