//! Transactions and followers under faults: no aborted record is read, and replicas agree.
//!
//! The simulation in `kseg-cleaner` combines these cases at random.

mod broker_calls;
mod crashes;
mod epoch_file;
mod reads;

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::{
    BatchOptions, EndTransactionMarker, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    Sequence, Timestamp, TopicPartition, testing,
};
use kseg_io_backends::Backend;
use kseg_log::config::BrokerConfig;
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, Result};

const ROOT: &str = "/data";

/// A data directory with one partition.
struct Node {
    dir: LogDir,
    log: Arc<Log>,
}

/// A producer with its next sequence.
struct Client {
    id: i64,
    sequence: i32,
}

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

fn at(offset: i64) -> Offset {
    Offset::new(offset)
}

impl Node {
    fn open(backend: Arc<dyn Backend>) -> Node {
        Node::with(LogDirOptions::new(backend)).unwrap()
    }

    fn with(options: LogDirOptions) -> Result<Node> {
        Node::in_dir(LogDir::open_replica(Path::new(ROOT), options)?)
    }

    fn unreplicated(backend: Arc<dyn Backend>) -> Node {
        Node::in_dir(
            LogDir::open_unreplicated(
                Path::new(ROOT),
                LogDirOptions {
                    verify_transactions: false,
                    ..LogDirOptions::new(backend).for_broker(&BrokerConfig::default())
                },
            )
            .unwrap(),
        )
        .unwrap()
    }

    fn in_dir(dir: LogDir) -> Result<Node> {
        if dir.topic("t")?.is_none() {
            dir.create_topic("t", 1, [("segment.index.bytes", "1024"), ("file.delete.delay.ms", "0")])?;
        }
        let log = dir.get_or_create(&partition(), None)?;
        Ok(Node { dir, log })
    }

    fn epoch(&self) -> LeaderEpoch {
        self.log.latest_epoch().unwrap_or(LeaderEpoch::new(0))
    }

    fn lead(&self, epoch: i32) {
        self.log.assign_epoch(LeaderEpoch::new(epoch), self.log.log_end_offset()).unwrap();
    }

    /// Appends one record, and returns its offset.
    fn send(&self, options: BatchOptions, value: &str) -> Result<i64> {
        let batch = testing::batch(options, self.log.now_ms(), Some(b"k"), [value]);
        Ok(self.log.append_as_leader(batch, self.epoch(), Origin::Client)?.first_offset.unwrap().get())
    }

    fn put(&self, value: &str) {
        self.send(BatchOptions::default(), value).unwrap();
    }

    /// Sends the first batch of an idempotent producer, and returns its offset.
    fn send_once(&self) -> i64 {
        let producer = Client::new(9).producer();
        self.send(BatchOptions { producer, ..BatchOptions::default() }, "once").unwrap()
    }

    fn expose(&self) {
        self.log.advance_high_watermark(self.log.log_end_offset());
    }

    /// Truncates by epoch, and copies the rest of the `leader` with one fetch per segment.
    fn follow(&self, leader: &Node) -> Result<()> {
        if let Some(theirs) = self.log.latest_epoch().and_then(|own| leader.log.end_offset_for_epoch(own)) {
            let own =
                self.log.end_offset_for_epoch(theirs.epoch).map_or(theirs.end_offset, |own| own.end_offset);
            self.dir.truncate_to(&partition(), theirs.end_offset.min(own))?;
        }

        while self.log.log_end_offset() < leader.log.log_end_offset() {
            let fetch = leader.log.read(self.log.log_end_offset(), 1 << 20, Isolation::LogEnd, true)?;
            self.log.append_as_follower(fetch.region.unwrap().to_bytes()?, leader.epoch())?;
        }
        self.log.update_high_watermark(leader.log.high_watermark());
        Ok(())
    }

    fn values(&self, isolation: Isolation) -> Result<Vec<String>> {
        let records = self.log.records(self.log.log_start_offset(), isolation)?;
        records.map(|record| Ok(String::from_utf8(record?.value.unwrap().to_vec()).unwrap())).collect()
    }

    fn committed(&self) -> Vec<String> {
        self.values(Isolation::Committed).unwrap()
    }

    /// Appends an aborted and a committed transaction to an own segment, and exposes them.
    fn seal_two_transactions(&self) {
        let mut client = Client::new(1);
        client.transaction(self, false);
        client.transaction(self, true);
        self.log.roll(None).unwrap();
        self.expose();
    }
}

impl Client {
    fn new(id: i64) -> Client {
        Client { id, sequence: 0 }
    }

    fn producer(&self) -> Option<Producer> {
        let base_sequence = Some(Sequence::new(self.sequence));
        Some(Producer { id: ProducerId::new(self.id), epoch: ProducerEpoch::new(0), base_sequence })
    }

    fn write(&mut self, node: &Node, value: &str) -> Result<()> {
        node.send(
            BatchOptions { producer: self.producer(), transactional: true, ..BatchOptions::default() },
            value,
        )?;
        self.sequence += 1;
        Ok(())
    }

    fn end(&self, node: &Node, committed: bool) {
        let (mut batch, time) = (BytesMut::new(), Timestamp::new(node.log.now_ms()));
        let producer = (ProducerId::new(self.id), ProducerEpoch::new(0));
        let marker = EndTransactionMarker { committed, coordinator_epoch: 0 };
        marker.encode_batch(Offset::ZERO, time, None, producer, &mut batch).unwrap();
        node.log.append_as_leader(batch, node.epoch(), Origin::Coordinator).unwrap();
    }

    /// Writes a transaction of one record, whose value is its outcome.
    fn transaction(&mut self, node: &Node, committed: bool) {
        self.write(node, if committed { "committed" } else { "aborted" }).unwrap();
        self.end(node, committed);
    }
}
