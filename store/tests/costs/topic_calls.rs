//! The calls that create, alter and delete the topics and partitions of a node with many of them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Uuid;
use kseg_io_backends::Metered;
use kseg_io_backends::internal::env::simulation;
use kseg_log::{LogConfig, LogDir, LogDirOptions, LogManager, TopicPartition};

use crate::table::Dimension::Partitions;
use crate::table::{Dimension, Row, Size, Subject};

const DIRS: [&str; 2] = ["/a", "/b"];
/// Makes even the smallest size a directory that logs its changes.
const SCALE: u64 = 17;
const WIDE_ID: u64 = 1 << 32;

pub(crate) const ROWS: &[Row<Node>] = &[
    Row::new("partition of a new topic", |node: &mut Node| node.create_replica("replica")),
    Row::new("partition of a large topic", Node::widen),
    Row::new("configuration of a partition", Node::configure),
    Row::new("creation of a topic", |node: &mut Node| node.create_topic("placed")),
    Row::new("creation of a topic in one directory", Node::create_local_topic),
    Row::new("change of a topic", Node::alter),
    Row::new("deletion of a topic", Node::delete_topic).after(|node| node.create_topic("brief")),
    Row::new("deletion of a partition", Node::delete).after(|node| node.create_replica("gone")),
];

pub(crate) struct Node {
    size: Size,
    manager: LogManager,
    /// A number that the latest call has used, and that no existing topic had before it.
    serial: u64,
}

impl Subject for Node {
    const DIMENSIONS: &[Dimension] = &[Partitions];

    fn open(disk: Arc<Metered>, size: Size) -> Node {
        let manager = LogManager::open_replica(&DIRS.map(PathBuf::from), &LogDirOptions::new(disk)).unwrap();
        let serial = 10_000 + 2 * manager.partitions().unwrap().len() as u64;
        Node { size, manager, serial }
    }

    fn fill(&mut self) {
        for _ in 0..self.size.partitions * SCALE {
            self.create_topic("listed");
        }
        for index in 0..self.size.partitions * SCALE {
            self.create_wide(index);
        }
        self.manager.create_topic("altered", 1, []).unwrap();
    }

    fn idle(&mut self) {}

    fn close(self) {
        for (_, report) in self.manager.shutdown() {
            assert!(report.unwrap().clean);
        }
    }
}

impl Node {
    fn dir(&self) -> &LogDir {
        self.manager.live().next().unwrap()
    }

    fn next_name(&mut self, prefix: &str) -> String {
        self.serial += 1;
        // Each sample starts with the same seed, which would repeat the random id of a topic.
        simulation::reseed(self.serial);
        format!("{prefix}{}", self.serial)
    }

    fn config(&self) -> Option<LogConfig> {
        Some(LogConfig { retention_bytes: self.serial as i64, ..LogConfig::default() })
    }

    fn create(&self, partition: TopicPartition, id: u64) {
        let id = Uuid::from_bytes(u128::from(id).to_be_bytes());
        self.manager.create_partition(&partition, id, Path::new(DIRS[0]), self.config()).unwrap();
    }

    fn create_replica(&mut self, prefix: &str) {
        let name = self.next_name(prefix);
        self.create(TopicPartition::new(name, 0), self.serial);
    }

    fn create_wide(&self, index: u64) {
        self.create(TopicPartition::new("wide", index as i32), WIDE_ID);
    }

    fn widen(&mut self) {
        self.serial += 1;
        self.create_wide(self.serial);
    }

    fn configure(&mut self) {
        self.serial += 1;
        self.dir().get_or_create(&TopicPartition::new("wide", 0), self.config()).unwrap();
    }

    fn create_topic(&mut self, prefix: &str) {
        let name = self.next_name(prefix);
        self.manager.create_topic(&name, 1, []).unwrap();
    }

    fn create_local_topic(&mut self) {
        let name = self.next_name("local");
        self.dir().create_topic(&name, 1, []).unwrap();
    }

    fn alter(&mut self) {
        let bytes = self.next_name("");
        self.manager.alter_topic("altered", &[("retention.bytes", &bytes)], &[]).unwrap();
    }

    fn delete_topic(&mut self) {
        self.manager.delete_topic(&format!("brief{}", self.serial)).unwrap();
    }

    fn delete(&mut self) {
        assert!(self.manager.delete(&TopicPartition::new(format!("gone{}", self.serial), 0)).unwrap());
    }
}
