//! The calls of `kseg-log` and the cleaner.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_cleaner::{Cleaner, CleanerOptions, Manager, ManagerOptions};
use kseg_format::{
    BatchOptions, EndTransactionMarker, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    Sequence, Timestamp, testing,
};
use kseg_io_backends::{Backend, Metered};
use kseg_log::read::TimestampQuery;
use kseg_log::runtime::SystemClock;
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, TopicPartition};

use crate::cost::Count::{Calls, Syncs, Writebacks};
use crate::table::Dimension::{Partitions, SegmentBytes, Segments};
use crate::table::{Dimension, Row, Size, Subject};

/// A time after those of the large segments.
const LATE_MS: i64 = 1_000_000;

pub(crate) const ROWS: &[Row<Dir>] = &[
    Row::new("read", |dir: &mut Dir| dir.fetch(Isolation::HighWatermark)).pinned(&[(Calls, 1)]),
    Row::new("committed read", |dir: &mut Dir| dir.fetch(Isolation::Committed)).pinned(&[(Calls, 1)]),
    Row::new("committed read among aborts", Dir::fetch_aborted),
    Row::new("search by time in the first segment", |dir: &mut Dir| dir.search(500)),
    Row::new("search by time", |dir: &mut Dir| dir.search(LATE_MS + 1)).first_linear_in(&[Segments]),
    Row::new("append", Dir::append).pinned(&[(Calls, 1), (Syncs, 0), (Writebacks, 0)]),
    Row::new("flush", |dir: &mut Dir| dir.log.flush(false).unwrap()).after(Dir::append).pinned(&[
        (Calls, 2),
        (Syncs, 1),
        (Writebacks, 0),
    ]),
    Row::new("truncation", Dir::truncate).after(Dir::append).pinned(&[(Calls, 15), (Syncs, 1)]),
    Row::new("roll", |dir: &mut Dir| _ = dir.log.roll(None).unwrap())
        .after(Dir::append)
        .pinned(&[(Calls, 32), (Syncs, 7)]),
    Row::new("retention", |dir: &mut Dir| assert_eq!(dir.log.delete_old_segments().unwrap().deleted, 0)),
    Row::new("checkpoint", |dir: &mut Dir| dir.dir.checkpoint().unwrap()).linear_in(&[Partitions]),
    Row::new("compaction of all logs", Dir::compact_all).after(Dir::overwrite_keys).linear_in(&[Partitions]),
    Row::new("idle pass", |dir: &mut Dir| assert!(!dir.manager.pass(&mut dir.cleaner).did_something()))
        .linear_in(&[Partitions]),
];

pub(crate) struct Dir {
    size: Size,
    dir: LogDir,
    log: Arc<Log>,
    /// A log whose transactions are all aborted.
    aborts: Arc<Log>,
    compacted: Vec<Arc<Log>>,
    manager: Arc<Manager>,
    cleaner: Cleaner,
}

impl Subject for Dir {
    const DIMENSIONS: &[Dimension] = &[Segments, Partitions, SegmentBytes];

    fn open(disk: Arc<Metered>, size: Size) -> Dir {
        let path = Path::new("/data");
        disk.names().create_dir_all(path).unwrap();
        let dir = LogDir::open_replica(path, LogDirOptions::new(disk.clone())).unwrap();
        let manager = Manager::new(ManagerOptions::default(), disk, Arc::new(SystemClock)).unwrap();
        dir.set_compaction(Some(manager.clone()));

        let partitions = size.partitions as i32;
        if dir.topic("main").unwrap().is_none() {
            let kept = [("index.interval.bytes", "0"), ("retention.ms", "9000000000000")];
            let compacted = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0")];
            dir.create_topic("main", 2, kept).unwrap();
            dir.create_topic("compacted", partitions, compacted).unwrap();
        }

        let open = |topic, index| dir.get_or_create(&TopicPartition::new(topic, index), None).unwrap();
        Dir {
            size,
            log: open("main", 0),
            aborts: open("main", 1),
            compacted: (0..partitions).map(|index| open("compacted", index)).collect(),
            cleaner: Cleaner::new(CleanerOptions::default()).unwrap(),
            manager,
            dir,
        }
    }

    fn fill(&mut self) {
        let times = 0..self.size.batches as i64;
        times.clone().for_each(|time| append(&self.log, time));
        self.log.roll(None).unwrap();
        times.rev().for_each(|time| append(&self.log, time));

        for _ in 0..self.size.segments {
            self.log.roll(None).unwrap();
            append(&self.log, LATE_MS);
        }
        append(&self.log, LATE_MS + 1);

        (0..self.size.batches as i32 / 8).for_each(|sequence| abort(&self.aborts, sequence));
    }

    fn idle(&mut self) {
        for _ in 0..2 {
            self.log.release_idle_segments().unwrap();
        }
    }

    fn close(self) {
        self.dir.shutdown().unwrap();
    }
}

impl Dir {
    fn append(&mut self) {
        append(&self.log, LATE_MS);
    }

    fn truncate(&mut self) {
        let last = Offset::new(self.log.log_end_offset().get() - 1);
        assert!(self.log.truncate_to(last).unwrap());
    }

    fn fetch(&self, isolation: Isolation) {
        let fetch = self.log.read(Offset::new(500), 1000, isolation, true).unwrap();
        assert_eq!(fetch.offset.get(), 500);
    }

    fn fetch_aborted(&mut self) {
        let middle = Offset::new(self.aborts.log_end_offset().get() / 4 * 2);
        let fetch = self.aborts.read(middle, 1000, Isolation::Committed, true).unwrap();
        assert_eq!(fetch.aborted.unwrap()[0].first_offset, middle);
    }

    fn search(&self, time: i64) {
        let time = Timestamp::new(time);
        let found = self.log.offset_for_timestamp(TimestampQuery::At(time)).unwrap();
        assert_eq!(found.unwrap().timestamp, Some(time));
    }

    fn overwrite_keys(&mut self) {
        for log in &self.compacted {
            append(log, LATE_MS);
            log.roll(None).unwrap();
        }
    }

    fn compact_all(&mut self) {
        let before = self.manager.totals().rounds;
        assert!(self.manager.pass_while(&mut self.cleaner, || true).failed.is_empty());
        assert_eq!(self.manager.totals().rounds - before, self.size.partitions);
    }
}

fn append(log: &Log, time: i64) {
    commit(log, testing::batch(BatchOptions::default(), time, Some(b"key"), ["value"]), Origin::Client);
}

/// Appends a transaction of one record, and aborts it.
fn abort(log: &Log, sequence: i32) {
    let base_sequence = Some(Sequence::new(sequence));
    let producer = Producer { id: ProducerId::new(7), epoch: ProducerEpoch::new(0), base_sequence };
    let options = BatchOptions { producer: Some(producer), transactional: true, ..BatchOptions::default() };
    commit(log, testing::batch(options, log.now_ms(), Some(b"key"), ["value"]), Origin::Client);

    let mut batch = BytesMut::new();
    let marker = EndTransactionMarker { committed: false, coordinator_epoch: 0 };
    let now = Timestamp::new(log.now_ms());
    marker.encode_batch(Offset::ZERO, now, None, (producer.id, producer.epoch), &mut batch).unwrap();
    commit(log, batch, Origin::Coordinator);
}

fn commit(log: &Log, batch: BytesMut, origin: Origin) {
    log.append_as_leader(batch, LeaderEpoch::new(0), origin).unwrap();
    log.advance_high_watermark(log.log_end_offset());
}
