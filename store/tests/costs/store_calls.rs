//! The calls of a store, and of read-only access next to it.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::try_join_all;
use kseg_io_backends::Metered;
use kseg_io_backends::internal::env::simulation;
use kseg_store::{Durability, Partition, ReadOnlyPartition, Record, Store, Tail, Topic, TopicConfig};

use crate::cost::Count::{Calls, Syncs, Writebacks};
use crate::table::Dimension::{Consumers, Partitions, SegmentBytes, Segments};
use crate::table::{Dimension, Row, Size, Subject};

/// A record that is this much newer than the first one of its segment starts another segment.
const SEGMENT_MS: u64 = 1_000_000;

pub(crate) const ROWS: &[Row<OpenStore>] = &[
    Row::new("get", OpenStore::get).pinned(&[(Calls, 1)]),
    Row::new("read of the last record", OpenStore::read_last),
    Row::new("search by time", OpenStore::search).first_linear_in(&[Segments]),
    Row::new("read-only get", OpenStore::get_read_only)
        .after(OpenStore::open_read_only)
        .pinned(&[(Calls, 49)]),
    Row::new("read-only search by time", OpenStore::search_read_only)
        .after(OpenStore::open_read_only)
        .linear_in(&[Segments])
        .pinned(&[(Calls, 107)]),
    Row::new("read-only poll", OpenStore::poll_read_only).after(OpenStore::open_read_only),
    // This commit also extends the journal with zeros, and updates its header.
    Row::new("durable append", OpenStore::append).pinned(&[(Calls, 7), (Syncs, 1), (Writebacks, 0)]),
    Row::new("transaction", OpenStore::transact).pinned(&[(Calls, 7), (Syncs, 1), (Writebacks, 0)]),
    Row::new("flush to the segments", |open: &mut OpenStore| open.main.flush_to_segments().unwrap())
        .after(OpenStore::append),
    Row::new("save of a position", OpenStore::save).pinned(&[(Calls, 7), (Syncs, 1), (Writebacks, 0)]),
    Row::new("concurrent saves of new names", OpenStore::save_new).sharing_syncs(15),
    Row::new("start of a consumer", |open: &mut OpenStore| {
        drop(open.store.consumer("c1", "main").open().unwrap())
    }),
    Row::new("deletion of records", OpenStore::delete_first),
    Row::new("stats", |open: &mut OpenStore| drop(open.store.stats()))
        .linear_in(&[Partitions, Consumers])
        .pinned(&[(Calls, 0)]),
    Row::new("compaction of all partitions", OpenStore::maintain)
        .after(OpenStore::overwrite_keys)
        .linear_in(&[Partitions])
        .first_linear_in(&[Segments]),
    Row::new("idle check", OpenStore::maintain)
        .linear_in(&[Partitions])
        .first_linear_in(&[Segments])
        .pinned(&[(Syncs, 0)]),
    Row::new("check after one save", OpenStore::maintain)
        .after(OpenStore::save)
        .linear_in(&[Partitions])
        .first_linear_in(&[Segments]),
    Row::new("deletion of a topic", |open: &mut OpenStore| open.store.delete_topic("compacted").unwrap())
        .after(OpenStore::recreate_compacted)
        .linear_in(&[Partitions, Consumers]),
    Row::new("restart", OpenStore::restart).linear_in(&[Segments, Partitions, Consumers]),
];

pub(crate) struct OpenStore {
    size: Size,
    disk: Arc<Metered>,
    store: Store,
    main: Partition,
    compacted: Topic,
    read_only: Option<ReadOnly>,
    /// The number of saves since the restart.
    saves: u64,
}

struct ReadOnly {
    partition: ReadOnlyPartition,
    tail: Tail,
}

impl Subject for OpenStore {
    const DIMENSIONS: &[Dimension] = &[Segments, Partitions, Consumers, SegmentBytes];

    fn open(disk: Arc<Metered>, size: Size) -> OpenStore {
        let builder = Store::builder().custom_backend(disk.clone());
        let store = builder.maintenance_interval(Duration::from_secs(86_400)).open("/data").unwrap();

        let capped = TopicConfig::new().max_bytes(1 << 40).set("segment.ms", SEGMENT_MS - 1);
        let main = store.topic_with("main", capped).unwrap().partition(0).unwrap();
        let compacted = compacted_topic(&store, size);
        OpenStore { size, disk, store, main, compacted, read_only: None, saves: 0 }
    }

    fn fill(&mut self) {
        let ascending = 0..self.size.batches;
        let descending = ascending.clone().rev().map(|time| SEGMENT_MS + time);
        self.append_large(ascending);
        self.append_large(descending);
        (1..=self.size.segments).for_each(|number| self.append_large([(2 + number) * SEGMENT_MS]));

        let mut transaction = self.store.transaction();
        for number in 0..self.size.consumers {
            transaction.save_position(&self.main, &format!("c{number}"), 0).unwrap();
        }
        transaction.commit().unwrap().wait().unwrap();
    }

    fn idle(&mut self) {
        self.maintain();
        self.maintain();
    }

    fn close(self) {
        self.store.close().unwrap();
    }
}

impl OpenStore {
    /// Appends records that are large enough for a batch and an index entry each.
    fn append_large(&self, times: impl IntoIterator<Item = u64>) {
        for time in times {
            drop(self.main.append(Record::new(&[7; 1024][..]).timestamp(at(time))).unwrap());
        }
        self.main.flush_to_segments().unwrap();
    }

    fn newest_time(&self) -> SystemTime {
        at((2 + self.size.segments) * SEGMENT_MS)
    }

    fn record(&self) -> Record<'static> {
        Record::new("value").key("key").timestamp(self.newest_time())
    }

    fn append(&mut self) {
        self.main.append(self.record()).unwrap().wait().unwrap();
    }

    fn transact(&mut self) {
        let mut transaction = self.store.transaction();
        transaction.append(&self.main, self.record()).unwrap();
        transaction.save_position(&self.main, "c2", self.main.end_offset()).unwrap();
        transaction.commit().unwrap().wait().unwrap();
    }

    fn get(&mut self) {
        assert!(self.main.get(500).unwrap().is_some());
    }

    fn read_last(&mut self) {
        assert_eq!(self.main.read_from(self.main.end_offset() - 1).unwrap().count(), 1);
    }

    fn search(&mut self) {
        let reader = self.main.read_since(self.newest_time()).unwrap();
        assert_eq!(reader.next_offset(), self.main.end_offset() - 1);
    }

    fn open_read_only(&mut self) {
        if self.read_only.is_none() {
            let store = Store::builder().custom_backend(self.disk.clone()).open_read_only("/data").unwrap();
            let partition = store.topic("main").unwrap().partition(0).unwrap();
            let tail = partition.tail_from(self.main.end_offset()).unwrap();
            self.read_only = Some(ReadOnly { partition, tail });
        }
    }

    fn get_read_only(&mut self) {
        assert!(self.read_only.as_ref().unwrap().partition.get(500).unwrap().is_some());
    }

    fn poll_read_only(&mut self) {
        assert!(self.read_only.as_mut().unwrap().tail.next_timeout(Duration::ZERO).unwrap().is_none());
    }

    fn save(&mut self) {
        self.saves += 1;
        self.main.save_position("c0", self.saves).unwrap();
    }

    fn save_new(&mut self) {
        self.saves += 1;
        let names = Vec::from_iter((0..20).map(|number| format!("new{}-{number}", self.saves)));
        let saves = names.iter().map(|name| self.main.save_position_async(name, 0));
        simulation::block_on(try_join_all(saves)).unwrap();
    }

    fn delete_first(&mut self) {
        self.main.delete_before(self.main.start_offset() + 1).unwrap();
    }

    fn overwrite_keys(&mut self) {
        for partition in self.compacted.partitions() {
            drop(partition.append_all([self.record(), self.record()]).unwrap());
        }
        self.store.flush_to_segments().unwrap();
    }

    fn recreate_compacted(&mut self) {
        self.compacted = compacted_topic(&self.store, self.size);
        self.overwrite_keys();
        self.maintain();
    }

    fn search_read_only(&mut self) {
        let reader = self.read_only.as_ref().unwrap().partition.read_since(self.newest_time()).unwrap();
        assert_eq!(reader.next_offset(), self.main.end_offset() - 1);
    }

    fn maintain(&mut self) {
        self.store.run_maintenance().unwrap();
    }

    fn restart(&mut self) {
        self.store.close().unwrap();
        *self = OpenStore::open(self.disk.clone(), self.size);
    }
}

fn compacted_topic(store: &Store, size: Size) -> Topic {
    let config = TopicConfig::new().compacted(true).durability(Durability::Buffered);
    store.topic_with("compacted", config.partitions(size.partitions as u32)).unwrap()
}

fn at(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}
