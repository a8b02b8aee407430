//! A store as the subject of a continuous run.

mod follower;
mod lookups;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::future::LocalBoxFuture;
use kseg_format::Batch;
use kseg_io_backends::Backend;
use kseg_store::{Ack, Durability, Partition, Record, Store, TopicConfig};

use self::follower::{DUE_HEADER, StoreFollower, due_header};
use self::lookups::Lookups;
use super::load::{KEYS, Topic};
use super::topics::{Due, Follower, IDLE, Lookup, Topics};
use crate::error::BenchError;
use crate::workload::source::Source;
use crate::workload::spec::{MAX_BATCH_BYTES, SyncPolicy};

/// The limit on the decompressed size of a batch.
pub(super) const MAX_RECORDS_BYTES: usize = 16 * MAX_BATCH_BYTES;

pub(super) struct StoreTopics {
    store: Store,
    lanes: Vec<StoreLane>,
}

struct StoreLane {
    topic: kseg_store::Topic,
    /// The start of the times in the records' headers, if the topic has consumers.
    epoch: Option<Instant>,
    partitions: Vec<Partition>,
    values: Vec<Vec<Vec<u8>>>,
    /// The key of each value.
    keys: Vec<Vec<Option<Vec<u8>>>>,
    /// The number of records appended, if the topic is compacted. A record's key is its offset modulo [`KEYS`].
    keyed: Option<AtomicU64>,
    lookups: Option<Lookups>,
}

/// Returns the record values of each batch of `source`. A null value becomes an empty one.
pub(super) fn values(source: &Source) -> Result<Vec<Vec<Vec<u8>>>, BenchError> {
    map_records(source, |_, value| value.unwrap_or_default().to_vec())
}

/// Calls `convert` with the key and the value of each record in each batch of `source`.
fn map_records<T>(
    source: &Source,
    convert: impl Fn(Option<&[u8]>, Option<&[u8]>) -> T,
) -> Result<Vec<Vec<T>>, BenchError> {
    let mut scratch = Vec::new();
    let of_batch = |index| {
        let checked = Batch::parse(source.get(index))?.verify()?;
        let records = checked.records(&mut scratch, MAX_RECORDS_BYTES)?;
        records.map(|record| Ok(record.map(|record| convert(record.key(), record.value()))?)).collect()
    };
    (0..source.len()).map(of_batch).collect()
}

impl StoreLane {
    /// Queues the records of `batches`, and returns the last acknowledgement.
    ///
    /// A failed write also fails all later records of its partition, so that one covers the others.
    fn queue(
        &self,
        partition: usize,
        batches: Range<usize>,
        due: Due<'_>,
    ) -> Result<Option<Ack>, BenchError> {
        let mut last = None;
        for (nth, index) in (0..).zip(batches.map(|index| index % self.values.len())) {
            let header = self.epoch.map(|epoch| due_header(due(nth).unwrap_or_else(Instant::now) - epoch));
            let mut records = self.values[index].iter().zip(&self.keys[index]);

            while let Some((value, own_key)) = records.next() {
                // Relaxed: a compacted topic has one writer.
                let number = self.keyed.as_ref().map(|count| count.fetch_add(1, Ordering::Relaxed) % KEYS);
                let number = number.map(u64::to_be_bytes);

                let record = match (&number, own_key) {
                    (Some(number), _) => Record::new(value).key(number),
                    (None, Some(key)) => Record::new(value).key(key),
                    (None, None) => Record::new(value),
                };
                let record = match &header {
                    Some(header) if records.len() == 0 => record.header(DUE_HEADER, header),
                    _ => record,
                };
                last = Some(self.partitions[partition].append(record)?);
            }
        }
        Ok(last)
    }

    fn wait(&self, partition: usize, ack: Ack) -> Result<(), BenchError> {
        let offset = ack.wait()?;
        if let Some(lookups) = &self.lookups {
            lookups.acknowledge(partition, offset);
        }
        Ok(())
    }
}

impl StoreTopics {
    pub(super) fn open(
        backend: &Arc<dyn Backend>,
        root: &Path,
        topics: &[Topic],
    ) -> Result<StoreTopics, BenchError> {
        let store = Store::builder().custom_backend(backend.clone()).open(root)?;
        let mut lanes = Vec::new();
        for topic in topics {
            let workload = &topic.lane.job.workload;
            let config = TopicConfig::new()
                .partitions(workload.partitions as u32)
                .segment_bytes(topic.segment_bytes)
                .codec(topic.lane.job.codec())
                .set("max.message.bytes", 2 * topic.source.largest().max(1 << 20))
                // With the default delay, a short run would end before it deletes a file.
                .set("file.delete.delay.ms", 0)
                .durability(match workload.sync {
                    SyncPolicy::EveryAppend => Durability::Sync,
                    SyncPolicy::Interval(interval) => Durability::Interval(interval),
                    _ => Durability::Buffered,
                });
            let compacted = topic.lane.compacted;
            let config = if compacted {
                config.compacted(true)
            } else {
                config.retention_bytes(topic.retention_bytes)
            };
            let values = values(&topic.source)?;
            let first_record =
                |partition| values.iter().cycle().take(topic.first_batch(0, partition)).map(Vec::len).sum();
            let lookups = || {
                Lookups::new(workload, values.concat(), (0..workload.partitions).map(first_record).collect())
            };
            let lookups = topic.lane.job.has_reads().then(lookups);
            let handle = store.topic_with(&topic.name, config)?;
            lanes.push(StoreLane {
                partitions: handle.partitions(),
                topic: handle,
                epoch: topic.lane.job.has_consumers().then(Instant::now),
                lookups,
                values,
                keys: map_records(&topic.source, |key, _| key.map(<[u8]>::to_vec))?,
                keyed: compacted.then(AtomicU64::default),
            });
        }

        // Otherwise, the first checkpoints would be written during the measurement.
        store.run_maintenance()?;
        Ok(StoreTopics { store, lanes })
    }
}

impl Topics for StoreTopics {
    fn append(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError> {
        self.append_planned(lane, partition, batches, durable, &|_| None)
    }

    fn append_planned(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
        due: Due<'_>,
    ) -> Result<(), BenchError> {
        let lane = &self.lanes[lane];
        match lane.queue(partition, batches, due)? {
            Some(ack) if durable || lane.lookups.is_some() => lane.wait(partition, ack),
            _ => Ok(()),
        }
    }

    fn commit(&self, lane: usize, batches: &[(usize, usize)], due: Due<'_>) -> Result<(), BenchError> {
        let lane = &self.lanes[lane];
        let mut acks = Vec::new();
        for (nth, &(partition, index)) in (0..).zip(batches) {
            let ack = lane.queue(partition, index..index + 1, &|_| due(nth))?;
            acks.extend(ack.map(|ack| (partition, ack)));
        }
        acks.into_iter().try_for_each(|(partition, ack)| lane.wait(partition, ack))
    }

    fn sync(&self, lane: usize, partition: usize) -> Result<(), BenchError> {
        Ok(self.lanes[lane].partitions[partition].flush_to_segments()?)
    }

    fn sync_all(&self, _: usize, _: usize) -> Result<(), BenchError> {
        Ok(self.store.flush_to_segments()?)
    }

    fn syncs_at_intervals(&self) -> bool {
        true
    }

    fn consume(
        &self,
        lane: usize,
        first: u64,
        follow: bool,
        each: &mut dyn FnMut(Option<u64>) -> bool,
    ) -> Result<(), BenchError> {
        let StoreLane { partitions, values, .. } = &self.lanes[lane];
        // Generated batches have the same number of records.
        let (partition, records) = (&partitions[0], values[0].len() as u64);
        let mut deliver = |offset: Option<u64>| match offset {
            Some(offset) if (offset + 1) % records != 0 => true,
            last => each(last.map(|offset| offset / records)),
        };
        if !follow {
            let mut reader = partition.read_all()?;
            while reader.next_ref()?.is_some_and(|record| deliver(Some(record.offset()))) {}
            return Ok(());
        }
        let mut tail = partition.tail_from(first * records)?;
        loop {
            match tail.next_timeout(IDLE) {
                Err(kseg_store::Error::OffsetOutOfRange { .. }) => {
                    tail = partition.tail_from(partition.end_offset())?
                }
                next => {
                    if !deliver(next?.map(|record| record.offset())) {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn follower(&self, lane: usize) -> Result<Box<dyn Follower + '_>, BenchError> {
        let StoreLane { topic, epoch, .. } = &self.lanes[lane];
        let epoch = epoch.expect("the workload has consumers");
        Ok(Box::new(StoreFollower::new(topic.clone(), epoch)?))
    }

    fn read(&self, lookup: Lookup) -> LocalBoxFuture<'_, Result<(), BenchError>> {
        let lane = &self.lanes[lookup.lane];
        let lookups = lane.lookups.as_ref().expect("the workload has reads");
        Box::pin(lookups.read(&lane.partitions[lookup.partition], lookup))
    }

    fn maintain(&self) -> Result<(), BenchError> {
        Ok(self.store.run_maintenance()?)
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        let error = self.store.take_background_errors().into_iter().next();
        self.store.close()?;
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}
