//! Random histories of a device, its disk and its cluster in a deterministic simulation.
//!
//! `KSEG_SEEDS=first..end` selects the seeds, which otherwise follow from `KSEG_SWEEP`.

mod liveness;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::catch_unwind;
use std::time::Duration;

use fastrand::Rng;
use kseg_format::crc32c_append;
use kseg_io_backends::internal::env::simulation;
use kseg_store::{Durability, Partition, TopicConfig};

use super::cluster::{Cluster, Message, OTHER_PRODUCER, SharedCluster};
use super::device::{Device, record};
use super::disk::Disk;
use crate::client::Isolation;
use crate::settings::PROGRESS_TOPIC;
use crate::status::Problem;
use crate::sync::rng;
use crate::test_sample::simulation_seeds;

/// The compacted topic. Its records with odd numbers share one key.
const TABLE: &str = "table";
const TOPICS: [&str; 3] = ["a", "b", TABLE];
const PARTITIONS: u32 = 2;
const STEPS: usize = 120;

fn seeds() -> Range<u64> {
    simulation_seeds(5, 1000)
}

/// Runs `test` on a new history, and returns the trace of the disk and the cluster.
fn simulate(seed: u64, test: fn(&mut History)) -> Vec<String> {
    simulation::run(seed, move || {
        let trace = simulation::process(simulation::DESCRIPTOR_LIMIT, || {
            let mut history = History::new();
            test(&mut history);
            history.trace()
        });

        assert_eq!(simulation::take_panics(), [""; 0]);
        trace
    })
}

fn for_each_seed(test: fn(&mut History)) {
    let mut failed = Vec::new();
    for seed in seeds() {
        if catch_unwind(|| simulate(seed, test)).is_err() {
            eprintln!("to repeat: KSEG_SEEDS={seed}..{} cargo test -p kseg-forward simulation::", seed + 1);
            failed.push(seed);
        }
    }
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
}

/// Returns the first number that is missing from the sorted `numbers`, unless compaction may have removed it.
fn first_missing(topic: &str, partition: &Partition, numbers: &[u64]) -> u64 {
    let end = partition.end_offset();
    let is_replaced = |number: u64| topic == TABLE && number % 2 == 1 && number + 2 < end;
    (0..end).find(|number| !is_replaced(*number) && numbers.binary_search(number).is_err()).unwrap_or(end)
}

struct History {
    random: Rng,
    cluster: SharedCluster,
    device: Device,
    disk: Disk,
    loses_power: bool,
    fills_disk: bool,
    /// Whether the cluster deletes records and markers, even those of open transactions.
    deletes: bool,
    /// The record at each offset has that number.
    partitions: BTreeMap<(&'static str, u32), Partition>,
}

impl History {
    fn new() -> History {
        let mut random = rng();
        let cluster = Cluster::new("cluster");
        let disk = Disk::new();

        let mut device = Device::new(&disk.open(), &cluster);
        device.settings.delete_sent = random.bool();
        device.settings.progress_topic = (random.u8(..5) == 0).then(|| "progress".to_owned());
        {
            let mut link = device.link.borrow_mut();
            link.random = random.fork();
            link.bytes_per_second = [8e3, 250e3, 1e8][random.usize(..3)];
            link.round_trip = Duration::from_millis([1, 100, 600][random.usize(..3)]);
            link.loss = [0.0, 0.005, 0.03][random.usize(..3)];
            link.kills = [0.0, 0.002, 0.01][random.usize(..3)];
        }

        {
            let mut cluster = cluster.borrow_mut();
            cluster.random = random.fork();
            cluster.skip_chance = [0.0, 0.02, 0.2][random.usize(..3)];
            cluster.marker_delay = Duration::from_millis([0, 3, 200, 5000][random.usize(..4)]);
        }

        let loses_power = random.bool();
        let fills_disk = random.bool();
        History {
            random,
            cluster,
            device,
            disk,
            loses_power,
            fills_disk,
            deletes: false,
            partitions: BTreeMap::new(),
        }
    }

    fn trace(&self) -> Vec<String> {
        let checksum = |value: &[u8]| crc32c_append(0, value);
        let mut trace = self.disk.trace.lock().clone();
        for (name, topic) in &self.cluster.borrow().topics {
            let messages = topic.partitions.iter().flatten().filter_map(|entry| entry.record.as_ref());
            trace.extend(
                messages.map(|message| format!("{name} {:?}", message.value.as_deref().map(checksum))),
            );
        }
        trace
    }

    fn write(&mut self) -> kseg_store::Result<()> {
        let topic = TOPICS[self.random.usize(..TOPICS.len())];
        let index = self.random.u32(..PARTITIONS);
        let mut config = TopicConfig::new()
            .partitions(PARTITIONS)
            .durability(Durability::Buffered)
            .set("segment.index.bytes", 1200);
        if topic == TABLE {
            config = config
                .set("cleanup.policy", "compact,delete")
                .set("segment.ms", 10)
                .set("min.cleanable.dirty.ratio", 0);
        }
        let partition = self.device.store.topic_with(topic, config)?.partition(index)?;
        self.partitions.insert((topic, index), partition.clone());

        let end = partition.end_offset();
        let (count, size) = if self.random.u8(..10) == 0 { (1, 5000) } else { (self.random.u64(1..30), 100) };
        let key = |number: u64| if number % 2 == 1 { 1 } else { number };
        let records = (end..end + count).map(|number| record(number, size).key(key(number).to_string()));
        partition.append_all(records)?.wait()?;
        Ok(())
    }

    /// Cuts the power, and starts the store and the forwarder again.
    fn reboot(&mut self) {
        self.disk.cut_power();
        self.device.store = self.disk.open();

        for ((topic, index), partition) in &mut self.partitions {
            let topic = self.device.store.find_topic(topic).unwrap().expect("the topic is durable");
            *partition = topic.partition(*index).unwrap();
        }
        self.device.start();
    }

    /// Starts or ends a fault that destroys nothing.
    fn disturb(&mut self) {
        let topic = TOPICS[self.random.usize(..TOPICS.len())].to_owned();
        let starts = self.random.u8(..3) == 0;
        let cluster = &mut *self.cluster.borrow_mut();

        match (self.random.u8(..7), starts) {
            (0, true) => _ = cluster.read_only.insert(topic),
            (0, false) => cluster.read_only.clear(),
            (1, true) => _ = cluster.stalled.insert((topic, self.random.u32(..PARTITIONS))),
            (1, false) => cluster.stalled.clear(),
            (2, _) => self.device.link.borrow_mut().is_down = starts,
            // A broker stops, and with it any partitions that have no other replica.
            (3, true) => {
                let places =
                    cluster.topics.keys().flat_map(|name| (0..PARTITIONS).map(|index| (name.clone(), index)));
                cluster.leaderless = self.random.choose_multiple(places, 3).into_iter().collect();
            }
            (3, false) => cluster.leaderless.clear(),
            (4, _) => {
                for name in Vec::from_iter(cluster.topics.keys().cloned()) {
                    cluster.clean(&name, !TOPICS.contains(&name.as_str()));
                }
            }
            // Another producer leaves a transaction open, in the records or the progress.
            (5, _) => {
                let session =
                    cluster.start_producer(OTHER_PRODUCER, Duration::from_secs(self.random.u64(1..120)));
                let names = Vec::from_iter(cluster.topics.keys().cloned());
                if let Some(name) = self.random.choice(names) {
                    cluster.append(
                        Some(&session),
                        &name,
                        0,
                        Message { key: b"other".into(), value: None, time_ms: 1 },
                    );
                }
            }
            _ => {
                if let Some(topic) = cluster.topics.get_mut(&topic) {
                    topic.config.insert(
                        "max.message.bytes".to_owned(),
                        if starts { "2000" } else { "1000000" }.to_owned(),
                    );
                }
            }
        }
    }

    /// Applies retention, `DeleteRecords` or the late stage of compaction to a topic with records.
    fn delete(&mut self) {
        let topic = TOPICS[self.random.usize(..TOPICS.len())];
        let index = self.random.u32(..PARTITIONS);
        let cluster = &mut *self.cluster.borrow_mut();

        let end = cluster.log(topic, index).map_or(0, Vec::len);
        match self.random.u8(..5) {
            0 => cluster.delete_before(topic, index, end),
            1 | 2 => cluster.delete_before(topic, index, end.saturating_sub(self.random.usize(..30))),
            3 => cluster.expire_tombstones(topic),
            _ if cluster.unsearchable.remove(topic) => {}
            _ => _ = cluster.unsearchable.insert(topic.to_owned()),
        }
    }

    fn advance(&mut self) {
        if !self.device.is_running() || self.random.u8(..60) == 0 {
            self.device.start();
        }

        if self.loses_power && self.random.u8(..12) == 0 {
            self.disk.files.cut_at(self.disk.files.calls() + self.random.u64(..12));
        }
        if self.fills_disk && self.random.u8(..10) == 0 {
            self.disk.set_full(self.random.u8(..3) == 0);
        }

        match self.random.u8(..10) {
            0..3 => {
                let result = self.write();
                assert!(result.is_ok() || self.disk.is_full || self.disk.files.is_off(), "{result:?}");
            }
            3 => self.disturb(),
            4 => self.cluster.borrow_mut().pass(Duration::from_secs(self.random.u64(..20))),
            5 | 6 if self.deletes => self.delete(),
            _ => {}
        }
        self.device.step();

        if self.disk.files.is_off() {
            self.reboot();
        } else {
            self.disk.files.cut_at(u64::MAX);
        }
    }

    fn heal(&mut self) {
        self.disk.set_full(false);

        let mut link = self.device.link.borrow_mut();
        link.is_down = false;
        link.loss = 0.0;
        link.kills = 0.0;

        let mut cluster = self.cluster.borrow_mut();
        cluster.read_only.clear();
        cluster.stalled.clear();
        cluster.leaderless.clear();
        cluster.skip_chance = 0.0;
        for topic in cluster.topics.values_mut() {
            topic.config.remove("max.message.bytes");
        }
    }

    fn is_exact(&self) -> bool {
        self.partitions.iter().all(|(&(topic, index), partition)| {
            let numbers = self.cluster.borrow().numbers(topic, index);
            numbers.is_sorted_by(|a, b| a < b)
                && first_missing(topic, partition, &numbers) == partition.end_offset()
        })
    }

    /// Checks that the cluster has each partition's first records, and that the store has all others.
    ///
    /// Returns whether all records have arrived.
    fn check_prefixes(&self) -> bool {
        let mut is_complete = true;
        for (&(topic, index), partition) in &self.partitions {
            let mut numbers = self.cluster.borrow().numbers(topic, index);
            if self.device.settings.at_least_once {
                // No marker can abort these, so an open transaction of another producer does not put them at risk.
                numbers = self.cluster.borrow().numbers_before_end(topic, index, Isolation::Uncommitted);
                numbers.sort_unstable();
                numbers.dedup();
            }

            let missing = first_missing(topic, partition, &numbers);
            assert!(numbers.is_sorted_by(|a, b| a < b), "{topic}-{index}: {numbers:?}");
            assert!(numbers.last() < Some(&missing), "{topic}-{index}: {missing} is lost: {numbers:?}");
            assert!(partition.start_offset() <= missing, "{topic}-{index}: the only copy was deleted");
            is_complete &= missing == partition.end_offset();
        }
        is_complete
    }

    fn run_without_loss(&mut self) {
        for _ in 0..STEPS {
            self.advance();
            self.check_prefixes();
            assert!(self.device.result.is_none(), "{:?}", self.device.result);
        }

        self.heal();
        if !self.device.is_running() {
            self.device.start();
        }
        // The partitions that have stopped must continue by themselves.
        self.device.run_until(|device| device.status().lag == 0 && device.status().problems.is_empty());
        assert_eq!(self.device.finish(), Ok(()), "{:?}", self.device.result);
        assert!(self.check_prefixes(), "records are missing");
    }
}

#[test]
fn each_record_arrives_once_through_kills_lost_replies_and_refusals() {
    for_each_seed(|history| {
        history.run_without_loss();

        assert!(history.is_exact());
        let is_deleted = |partition: &Partition| partition.start_offset() == partition.end_offset();
        assert!(
            !history.device.settings.delete_sent || history.partitions.values().all(is_deleted),
            "{:?}",
            history.device.status().warnings
        );
    });
}

#[test]
fn no_record_is_repeated_while_the_cluster_deletes_records() {
    for_each_seed(|history| {
        history.deletes = true;
        for _ in 0..STEPS {
            history.advance();
            history.check_prefixes();
        }

        history.heal();
        let result = history.device.finish();
        let is_complete = history.check_prefixes();

        // Only a skipped marker in a progress topic makes the forwarder look for one that may be gone.
        let status = history.device.status();
        let is_undecided = |problem: &Problem| problem.cause.contains("no longer shows whether");
        assert!(status.problems.iter().all(is_undecided), "{status:#?}");
        if status.problems.is_empty() {
            assert!(result.is_ok() && is_complete, "{result:?}");
        } else {
            assert!(result.is_err() && history.cluster.borrow().skipped > 0, "{status:#?}");
        }
    });
}

#[test]
fn each_record_arrives_at_least_once_without_transactions() {
    for_each_seed(|history| {
        history.device.settings.at_least_once = true;
        history.run_without_loss();
    });
}

#[test]
fn a_cluster_that_loses_records_or_progress_is_never_silent() {
    for_each_seed(|history| {
        (0..STEPS / 3).for_each(|_| history.advance());
        // The copy must not bring back a transaction of another producer, which would never end.
        history.cluster.borrow_mut().start_producer(OTHER_PRODUCER, Duration::ZERO);
        let earlier = history.cluster.borrow().topics.clone();
        (0..STEPS / 3).for_each(|_| history.advance());

        // After a kill, the ledger can lag by 10 s. A loss within that time is not detectable.
        history.heal();
        assert_eq!(history.device.finish(), Ok(()), "{:?}", history.device.result);
        if history.random.bool() {
            history.device.start();
            history.device.run_for(Duration::from_secs(60));
        }

        let names = Vec::from_iter(
            history.cluster.borrow().topics.keys().filter(|name| *name != PROGRESS_TOPIC).cloned(),
        );
        let name = &names[history.random.usize(..names.len())];
        let topics = &mut history.cluster.borrow_mut().topics.clone();
        match (history.random.u8(..3), earlier.get(name)) {
            (0, Some(earlier)) => _ = topics.insert(name.clone(), earlier.clone()),
            (1, _) => topics.get_mut(name).unwrap().partitions.iter_mut().for_each(Vec::clear),
            _ => _ = topics.remove(name),
        }
        history.cluster.borrow_mut().topics = topics.clone();

        (0..10).for_each(|_| history.write().unwrap());
        if history.device.is_running() {
            history.device.run_for(Duration::from_secs(120));
        }
        let result = history.device.finish();
        assert!(history.is_exact() || result.is_err(), "{name}: {:#?}", history.device.status());
    });
}

#[test]
fn the_same_seed_gives_the_same_backend_calls_and_messages() {
    for seed in seeds().step_by(20) {
        let first = simulate(seed, History::run_without_loss);
        let second = simulate(seed, History::run_without_loss);

        let difference = first.iter().zip(&second).find(|(first, second)| first != second);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert!(first.len() > 100, "seed {seed} has no trace");
    }
}
