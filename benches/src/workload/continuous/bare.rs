//! Bare partitions as the subject of a continuous run.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use kseg_format::{BATCH_OVERHEAD, BatchHeader};
use kseg_io_backends::Backend;
use parking_lot::Mutex;

use super::load::Topic;
use super::timeline::Tally;
use super::topics::{Follower, IDLE, Lookup, Topics, WritersDone};
use crate::error::{BenchError, expect};
use crate::reference::{
    BarePartition, BatchPlace, Cursor, PartitionOptions, Syncs, crc_is_right, offset_count, wrong_crc,
};
use crate::workload::source::Source;

/// The space of a lone durable partition that is zeroed before the clock starts. It lasts for a default slice.
const ZEROED_AHEAD: u64 = 3 << 20;
/// The longest time for which a consumer of several partitions waits for one of them.
const FOLLOWER_WAIT: Duration = Duration::from_millis(1);

pub(super) struct BareTopics {
    lanes: Vec<BareLane>,
    /// Whether the run has a thread for the syncs of an interval policy.
    has_sync_thread: bool,
}

struct BareLane {
    source: Source,
    partitions: Vec<BarePartition>,
    /// The place at which the consumer has stopped.
    cursor: Mutex<Cursor>,
}

/// A consumer that visits the partitions in turn. It measures no delay, because a bare batch has no due time.
struct BareFollower<'a> {
    lane: &'a BareLane,
    cursors: Vec<Cursor>,
}

impl Follower for BareFollower<'_> {
    fn follow(&mut self, done: WritersDone) -> Result<Option<Tally>, BenchError> {
        let mut buffer = vec![0; self.lane.source.largest()];
        let mut idle = 0;

        for index in (0..self.cursors.len()).cycle() {
            // After a whole turn without a batch, this is the partition that a producer writes next.
            let wait = (idle >= self.cursors.len()).then_some(FOLLOWER_WAIT);
            let cursor = &mut self.cursors[index];
            match self.lane.partitions[index].find_next(cursor, wait) {
                Some(place) => {
                    cursor.advance(read_batch(&place, &mut buffer)?);
                    idle = 0;
                }
                None if wait.is_some() && done.clone().now_or_never().is_some() => break,
                None if wait.is_some() => idle = 1,
                None => idle += 1,
            }
        }
        Ok(None)
    }
}

/// Reads and verifies the batch at `place`, and returns its size. `buffer` has room for the largest one.
fn read_batch(place: &BatchPlace, buffer: &mut [u8]) -> Result<usize, BenchError> {
    // A durable batch is otherwise written only with its sync.
    if place.file.written() <= place.position {
        place.file.drain()?;
    }

    let count = place.file.raw().read_at(buffer, place.position)?;
    let size = BatchHeader::read(&buffer[..count])?.size();
    if size > count || !crc_is_right(&buffer[..size]) {
        return Err(wrong_crc(place.position));
    }
    Ok(size)
}

impl BareTopics {
    pub(super) fn open(
        backend: &Arc<dyn Backend>,
        topics: &[Topic],
        has_sync_thread: bool,
    ) -> Result<BareTopics, BenchError> {
        let mut lanes = Vec::new();
        for Topic { lane, dirs, segment_bytes, retention_bytes, source, .. } in topics {
            let options = PartitionOptions {
                syncs: if lane.job.is_durable() { Syncs::Frequent } else { Syncs::Rare },
                largest_batch: source.largest(),
                segment_bytes: *segment_bytes,
                retention_bytes: *retention_bytes,
                has_lookups: lane.job.has_reads(),
            };
            let partitions =
                dirs.iter().map(|dir| BarePartition::create(Arc::clone(backend), dir.clone(), options));
            let partitions: Vec<_> = partitions.collect::<Result<_, _>>()?;
            lanes.push(BareLane { source: source.clone(), partitions, cursor: Mutex::default() });
        }
        Ok(BareTopics { lanes, has_sync_thread })
    }

    fn partitions(&self) -> impl Iterator<Item = &BarePartition> {
        self.lanes.iter().flat_map(|lane| &lane.partitions)
    }
}

impl Topics for BareTopics {
    fn prepare(&self) -> Result<(), BenchError> {
        for lane in &self.lanes {
            if let [only] = &lane.partitions[..] {
                only.zero_next(ZEROED_AHEAD)?;
            }
        }
        Ok(())
    }

    fn append(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError> {
        let BareLane { source, partitions, .. } = &self.lanes[lane];
        let partition = &partitions[partition];
        for index in batches {
            let index = index % source.len();
            partition.append(source.get(index), index as u32)?;
        }

        partition.notify_readers();
        if durable { partition.sync() } else { Ok(()) }
    }

    fn sync(&self, lane: usize, partition: usize) -> Result<(), BenchError> {
        self.lanes[lane].partitions[partition].sync()
    }

    fn syncs_at_intervals(&self) -> bool {
        self.has_sync_thread
    }

    fn consume(
        &self,
        lane: usize,
        first: u64,
        follow: bool,
        each: &mut dyn FnMut(Option<u64>) -> bool,
    ) -> Result<(), BenchError> {
        let BareLane { source, partitions, cursor } = &self.lanes[lane];
        let mut cursor = cursor.lock();
        if first == 0 {
            *cursor = Cursor::default();
        }
        let mut buffer = Vec::new();
        loop {
            let Some(BatchPlace { file, position }) =
                partitions[0].find_next(&mut cursor, follow.then_some(IDLE))
            else {
                if follow && each(None) {
                    continue;
                }
                return Ok(());
            };

            let batch = cursor.batch;
            let appended = source.get(batch as usize);
            buffer.resize(appended.len(), 0);
            if follow && file.is_direct() {
                // Like kseg's tail cache, this does not wait for the write.
                buffer.copy_from_slice(appended);
            } else {
                let count = file.raw().read_at(&mut buffer, position)?;
                expect("the size of a read", buffer.len() as u64, count as u64)?;
            }
            if !crc_is_right(&buffer) {
                return Err(wrong_crc(position));
            }

            cursor.advance(buffer.len());
            if !each(Some(batch)) {
                return Ok(());
            }
        }
    }

    fn follower(&self, lane: usize) -> Result<Box<dyn Follower + '_>, BenchError> {
        let lane = &self.lanes[lane];
        Ok(Box::new(BareFollower { lane, cursors: lane.partitions.iter().map(BarePartition::end).collect() }))
    }

    /// Reads only one record's share of a batch.
    fn read(&self, lookup: Lookup) -> LocalBoxFuture<'_, Result<(), BenchError>> {
        Box::pin(async move {
            let lane = &self.lanes[lookup.lane];
            let (BatchPlace { file, position }, index) =
                lane.partitions[lookup.partition].locate(lookup.choice);
            let batch = lane.source.get(index as usize);
            let len = (batch.len() - BATCH_OVERHEAD).div_ceil(offset_count(batch) as usize);
            let at = position + BATCH_OVERHEAD as u64;
            let expected = &batch[BATCH_OVERHEAD..][..len];

            let is_right = if lookup.blocks {
                let mut found = vec![0; len];
                let count = file.raw().read_at(&mut found, at)?;
                found[..count] == *expected
            } else {
                let found = Arc::clone(file.raw()).start_read(at, len).await.into_bytes()?;
                found == expected
            };
            expect("the number of wrong records returned by a read", 0, u64::from(!is_right))
        })
    }

    fn maintain(&self) -> Result<(), BenchError> {
        self.partitions().try_for_each(BarePartition::apply_retention)
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        self.partitions().try_for_each(BarePartition::close)
    }
}
