//! The frequent calls of a broker, on a log with many producers, transactions and leader epochs.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::{
    BatchOptions, EndTransactionMarker, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    Sequence, Timestamp, testing,
};
use kseg_io_backends::{Backend, Metered};
use kseg_log::runtime::ManualClock;
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, TopicPartition};

use crate::cost::Count::{Calls, Syncs};
use crate::table::Dimension::{Aborts, Epochs, OpenTransactions, Producers, Unreplicated};
use crate::table::{Dimension, Row, Size, Subject};

/// The producer of the measured calls. Each of its transactions has one record, and a new producer epoch.
const PRODUCER: ProducerId = ProducerId::new(0);

pub(crate) const ROWS: &[Row<Broker>] = &[
    Row::new("leader's commit", |broker: &mut Broker| broker.lead(End::Commit))
        .pinned(&[(Calls, 2), (Syncs, 0)]),
    // Besides the batches, it takes the length of the transaction index and writes to it. It opens no file.
    Row::new("leader's abort", |broker: &mut Broker| broker.lead(End::Abort))
        .pinned(&[(Calls, 4), (Syncs, 0)]),
    Row::new("follower's commit", |broker: &mut Broker| broker.follow(1, End::Commit))
        .pinned(&[(Calls, 1), (Syncs, 0)]),
    Row::new("follower's five aborts", |broker: &mut Broker| broker.follow(5, End::Abort))
        .pinned(&[(Calls, 3), (Syncs, 0)]),
    Row::new("move of the high watermark", Broker::replicate_transaction)
        .after(|broker| broker.lead(End::Commit))
        .pinned(&[(Calls, 0)]),
    Row::new("follower's fetch", |broker: &mut Broker| broker.fetch(Isolation::LogEnd)),
    Row::new("consumer's fetch", |broker: &mut Broker| broker.fetch(Isolation::HighWatermark)),
    Row::new("committed fetch", |broker: &mut Broker| broker.fetch(Isolation::Committed)),
];

/// The calls whose instructions are not compared. If the background tasks lag, such a call runs one of them itself.
pub(crate) const BACKGROUND_ROWS: &[Row<Broker>] =
    &[Row::new("first append of an epoch", Broker::lead_new_epoch).linear_in(&[Epochs])];

/// The calls for which only instructions are compared. Their writes depend on where a block of an index ends.
pub(crate) const BULK_ROWS: &[Row<Broker>] =
    &[Row::new("follower's append of a backlog", Broker::catch_up).linear_in(&[Unreplicated])];

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Commit,
    Abort,
}

/// A log that has, in this order: aborts, epochs, idle producers, open transactions, the high watermark, and commits.
pub(crate) struct Broker {
    size: Size,
    dir: LogDir,
    log: Arc<Log>,
    /// A log without open transactions, which would end a search for the earliest one at once.
    lagging: Arc<Log>,
    epoch: LeaderEpoch,
}

impl Subject for Broker {
    const DIMENSIONS: &[Dimension] = &[Producers, OpenTransactions, Unreplicated, Aborts, Epochs];

    fn open(disk: Arc<Metered>, size: Size) -> Broker {
        let path = Path::new("/data");
        disk.names().create_dir_all(path).unwrap();
        let mut options = LogDirOptions::new(disk);
        // The system's clock would look for the vDSO, which Valgrind unmaps.
        options.clock = Arc::new(ManualClock::new(1_000_000));
        let dir = LogDir::open_replica(path, options).unwrap();
        if dir.topic("main").unwrap().is_none() {
            dir.create_topic("main", 2, [("index.interval.bytes", "0")]).unwrap();
        }

        let [log, lagging] =
            [0, 1].map(|index| dir.get_or_create(&TopicPartition::new("main", index), None).unwrap());
        let epoch = log.latest_epoch().unwrap_or(LeaderEpoch::new(0));
        Broker { size, dir, log, lagging, epoch }
    }

    fn fill(&mut self) {
        let size = self.size;
        self.follow(size.aborts, End::Abort);
        (0..size.epochs).for_each(|_| self.lead_new_epoch());

        let mut batches = BytesMut::new();
        for number in 0..size.producers + size.open_transactions {
            let offset = Offset::new(self.log.log_end_offset().get() + number as i64);
            let producer = (ProducerId::new(1 + number as i64), ProducerEpoch::new(0));
            batches.unsplit(self.data(offset, producer, number >= size.producers));
        }
        self.log.append_as_follower(batches.freeze(), self.epoch).unwrap();

        self.log.advance_high_watermark(self.log.log_end_offset());
        self.follow(size.unreplicated, End::Commit);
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

impl Broker {
    fn lead(&mut self, end: End) {
        let epoch = producer_epoch(self.log.log_end_offset());
        let data = self.data(Offset::ZERO, (PRODUCER, epoch), true);
        self.log.append_as_leader(data, self.epoch, Origin::Client).unwrap();
        self.log
            .append_as_leader(self.marker(Offset::ZERO, epoch, end), self.epoch, Origin::Coordinator)
            .unwrap();
    }

    fn lead_new_epoch(&mut self) {
        self.epoch = LeaderEpoch::new(self.epoch.get() + 1);
        let batch = testing::batch(BatchOptions::default(), self.time_ms(), Some(b"key"), ["value"]);
        self.log.append_as_leader(batch, self.epoch, Origin::Client).unwrap();
    }

    fn follow(&mut self, count: u64, end: End) {
        self.append_transactions(&self.log, count, end);
    }

    /// Appends `count` transactions in one call.
    fn append_transactions(&self, log: &Log, count: u64, end: End) {
        let mut batches = BytesMut::new();
        for number in 0..count as i64 {
            let offset = Offset::new(log.log_end_offset().get() + 2 * number);
            let epoch = producer_epoch(offset);
            batches.unsplit(self.data(offset, (PRODUCER, epoch), true));
            batches.unsplit(self.marker(offset.next(), epoch, end));
        }
        log.append_as_follower(batches.freeze(), self.epoch).unwrap();
    }

    fn catch_up(&mut self) {
        self.append_transactions(&self.lagging, self.size.unreplicated, End::Abort);
    }

    fn replicate_transaction(&mut self) {
        let next = Offset::new(self.log.high_watermark().get() + 2);
        assert_eq!(self.log.advance_high_watermark(next), next);
    }

    /// Returns a timestamp that ascends with each append. Otherwise a restart can search the segment for its largest one.
    fn time_ms(&self) -> i64 {
        self.log.now_ms() + self.log.log_end_offset().get()
    }

    /// Reads from the middle of the aborted transactions.
    fn fetch(&self, isolation: Isolation) {
        let middle = Offset::new(self.size.aborts as i64);
        let fetch = self.log.read(middle, 1000, isolation, true).unwrap();

        assert_eq!(fetch.offset, middle);
        assert!(fetch.aborted.is_none_or(|aborted| aborted[0].first_offset == middle));
    }

    fn data(
        &self,
        offset: Offset,
        (id, epoch): (ProducerId, ProducerEpoch),
        transactional: bool,
    ) -> BytesMut {
        let producer = Some(Producer { id, epoch, base_sequence: Some(Sequence::new(0)) });
        let options =
            BatchOptions { producer, transactional, ..testing::stored(offset.get(), self.epoch.get()) };
        testing::batch(options, self.time_ms(), Some(b"key"), ["value"])
    }

    fn marker(&self, offset: Offset, epoch: ProducerEpoch, end: End) -> BytesMut {
        let marker = EndTransactionMarker { committed: end == End::Commit, coordinator_epoch: 0 };
        let now = Timestamp::new(self.time_ms());

        let mut batch = BytesMut::new();
        marker.encode_batch(offset, now, Some(self.epoch), (PRODUCER, epoch), &mut batch).unwrap();
        batch
    }
}

/// Returns the producer epoch of the transaction that starts at `offset`.
fn producer_epoch(offset: Offset) -> ProducerEpoch {
    ProducerEpoch::new(i16::try_from(offset.get() / 2).unwrap())
}
