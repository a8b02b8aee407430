//! The calls of writers without replicas, whose rolls are synced.
//!
//! Each write of a whole file counts as a sync, also that of a new snapshot or of the first slot of a time index, which has none.
//! The indexes of these small segments are synced later. [`system_calls`](crate::system_calls) includes them.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::{Backend, Metered};
use kseg_log::{Log, OpenOptions};
use kseg_store::{Partition, Record, Store, TopicConfig};

use crate::cost::Count::{Calls, Syncs};
use crate::table::Dimension::Segments;
use crate::table::{Dimension, Row, Size, Subject};

/// A record that is this much newer than the first one of its segment starts another segment.
const SEGMENT_MS: u64 = 1_000_000;

pub(crate) const ROWS: &[Row<Writers>] = &[
    Row::new("durable append to a standalone log", Writers::commit_to_log).pinned(&[(Calls, 4), (Syncs, 1)]),
    Row::new("roll of a standalone log", Writers::roll_log)
        .after(Writers::append_to_log)
        .pinned(&[(Calls, 13), (Syncs, 2)]),
    Row::new("durable append to a standalone log after a roll", Writers::commit_to_log)
        .after(Writers::start_log_segment)
        .pinned(&[(Calls, 7), (Syncs, 1)]),
    Row::new("roll of a store's partition, with an append and its flush", Writers::roll_partition)
        .pinned(&[(Calls, 36), (Syncs, 8)]),
];

pub(crate) struct Writers {
    size: Size,
    log: Log,
    store: Store,
    partition: Partition,
}

impl Subject for Writers {
    const DIMENSIONS: &[Dimension] = &[Segments];

    fn open(disk: Arc<Metered>, size: Size) -> Writers {
        disk.names().create_dir_all("/lone".as_ref()).unwrap();
        let log = Log::open_unreplicated("/lone/events-0", OpenOptions::new(disk.clone())).unwrap();

        let builder = Store::builder().custom_backend(disk);
        let store = builder.maintenance_interval(Duration::from_secs(86_400)).open("/data").unwrap();
        let config = TopicConfig::new().set("segment.ms", SEGMENT_MS - 1);
        let partition = store.topic_with("events", config).unwrap().partition(0).unwrap();
        Writers { size, log, store, partition }
    }

    fn fill(&mut self) {
        for _ in 0..self.size.segments {
            self.start_log_segment();
            self.roll_partition();
        }
    }

    fn idle(&mut self) {
        for _ in 0..2 {
            self.log.release_idle_segments().unwrap();
            self.store.run_maintenance().unwrap();
        }
    }

    fn close(self) {
        self.log.close().unwrap();
        self.store.close().unwrap();
    }
}

impl Writers {
    /// Appends a record that is large enough for an index entry.
    fn append_to_log(&mut self) {
        self.log.append_record(None, Some(&[7; 5000])).unwrap();
    }

    fn commit_to_log(&mut self) {
        self.append_to_log();
        self.log.sync().unwrap();
    }

    fn roll_log(&mut self) {
        self.log.roll(None).unwrap();
    }

    fn start_log_segment(&mut self) {
        self.append_to_log();
        self.roll_log();
    }

    fn roll_partition(&mut self) {
        let time = UNIX_EPOCH + Duration::from_millis(self.partition.end_offset() * SEGMENT_MS);
        self.partition.append(Record::new("value").timestamp(time)).unwrap().wait().unwrap();
        self.partition.flush_to_segments().unwrap();
    }
}
