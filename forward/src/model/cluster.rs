//! A cluster with topics, transactions and fencing, as far as a forwarder can observe them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use kseg_io_backends::internal::env;

use crate::client::{BatchHeader, BatchKind, Config, Isolation, Marker, OpenTransaction};
use crate::sync::Instant;

/// The transactional id of an application. Its markers are never skipped, because no forwarder could repair that.
pub(super) const OTHER_PRODUCER: &str = "application";

/// The timestamp of markers. It is later than those of a device's records.
const BROKER_TIME_MS: i64 = 1_750_000_000_000;

pub(super) type SharedCluster = Rc<RefCell<Cluster>>;

pub(super) struct Cluster {
    pub(super) id: String,
    pub(super) now: Instant,
    pub(super) topics: BTreeMap<String, Topic>,
    /// The topics that clients may see but not write.
    pub(super) read_only: BTreeSet<String>,
    /// The topics that clients may write but not read.
    pub(super) write_only: BTreeSet<String>,
    /// The partitions whose leader does not answer.
    pub(super) stalled: BTreeSet<(String, u32)>,
    /// The partitions without a leader. Like Kafka 4.4.0, the coordinator skips their markers.
    pub(super) leaderless: BTreeSet<(String, u32)>,
    /// The partitions that lose their leader for the next marker only, and the chance of that for any marker.
    pub(super) skips_next: BTreeSet<(String, u32)>,
    pub(super) skip_chance: f64,
    pub(super) skipped: usize,
    /// The time from the end of a transaction to its markers.
    pub(super) marker_delay: Duration,
    pub(super) random: fastrand::Rng,
    /// The settings that a new topic must not have, and whether clients may create topics at all.
    pub(super) refused_settings: BTreeSet<String>,
    pub(super) allows_creation: bool,
    /// The topics in which a search by time finds nothing, because Kafka has picked a segment without such a record.
    pub(super) unsearchable: BTreeSet<String>,
    producers: BTreeMap<String, Producer>,
    last_producer_id: i64,
}

#[derive(Clone)]
pub(super) struct Topic {
    pub(super) config: Config,
    /// An offset is an index.
    pub(super) partitions: Vec<Vec<Entry>>,
}

#[derive(Clone)]
pub(super) struct Entry {
    /// `None` for a marker, and for a record that compaction has removed.
    pub(super) record: Option<Message>,
    /// `None` once compaction has removed the batch.
    kind: Option<BatchKind>,
    /// Its producer's next marker in the partition decides the outcome, whichever transaction that ends.
    producer_id: Option<i64>,
    outcome: Outcome,
    /// The coordinator's decision about its own transaction, which a skipped marker does not change.
    decision: Outcome,
    /// Whether it is the first of its batch.
    starts_batch: bool,
    place: Place,
}

/// The relation of an entry to the log start offset.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Kept,
    Deleted,
    /// It was deleted before a committed reader could see it.
    Unseen,
}

#[derive(Clone)]
pub(super) struct Message {
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) time_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Open,
    Committed,
    Aborted,
}

#[derive(Default)]
struct Producer {
    id: i64,
    epoch: u64,
    timeout: Duration,
    open: Option<Transaction>,
    /// The last transaction until its markers are written. Its deadline is the time of that.
    ending: Option<(Transaction, Outcome)>,
}

struct Transaction {
    deadline: Instant,
    partitions: BTreeSet<(String, u32)>,
}

/// A transactional id and its epoch.
pub(super) type Session = (String, u64);

impl Message {
    pub(super) fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Vec::len) + 10
    }
}

impl Cluster {
    pub(super) fn new(id: &str) -> SharedCluster {
        Rc::new(RefCell::new(Cluster {
            id: id.to_owned(),
            now: Instant::now(),
            topics: BTreeMap::new(),
            read_only: BTreeSet::new(),
            write_only: BTreeSet::new(),
            stalled: BTreeSet::new(),
            leaderless: BTreeSet::new(),
            skips_next: BTreeSet::new(),
            skip_chance: 0.0,
            skipped: 0,
            marker_delay: Duration::ZERO,
            random: fastrand::Rng::with_seed(0),
            refused_settings: BTreeSet::new(),
            allows_creation: true,
            unsearchable: BTreeSet::new(),
            producers: BTreeMap::new(),
            last_producer_id: 0,
        }))
    }

    pub(super) fn create(&mut self, name: &str, partitions: u32, config: &[(&str, &str)]) {
        let config = config.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        self.topics
            .insert(name.to_owned(), Topic { config, partitions: vec![Vec::new(); partitions as usize] });
    }

    /// Advances the clock, and aborts the transactions that expire. In a simulation, the store's threads run meanwhile.
    pub(super) fn pass(&mut self, time: Duration) {
        if env::is_simulated() {
            env::sleep(time);
            self.now = Instant::now();
        } else {
            self.now = self.now + time;
        }

        let is_expired =
            |producer: &Producer| producer.open.as_ref().is_some_and(|open| open.deadline < self.now);
        let expired =
            self.producers.iter().filter(|(_, producer)| is_expired(producer)).map(|(id, _)| id.clone());
        for id in Vec::from_iter(expired) {
            self.fence(&id);
        }

        let is_due =
            |producer: &Producer| producer.ending.as_ref().is_some_and(|(last, _)| last.deadline <= self.now);
        let due = self.producers.iter().filter(|(_, producer)| is_due(producer)).map(|(id, _)| id.clone());
        for id in Vec::from_iter(due) {
            self.write_markers(&id);
        }
    }

    /// Waits for the markers of the last transaction, as the coordinator makes the next one or a new producer do.
    fn await_markers(&mut self, id: &str) {
        let ending = self.producers.get(id).and_then(|producer| producer.ending.as_ref());
        if let Some(deadline) = ending.map(|(last, _)| last.deadline) {
            self.pass(deadline.max(self.now) - self.now);
        }
    }

    fn fence(&mut self, id: &str) {
        self.end(id, Outcome::Aborted);
        let producer = self.producers.entry(id.to_owned()).or_insert_with(|| {
            self.last_producer_id += 1;
            Producer { id: self.last_producer_id, ..Producer::default() }
        });
        producer.epoch += 1;
    }

    /// Forgets the transactional ids, as Kafka does after seven days without use.
    pub(super) fn expire_producers(&mut self) {
        self.producers.retain(|_, producer| producer.open.is_some() || producer.ending.is_some());
    }

    pub(super) fn producer_id(&self, id: &str) -> Option<i64> {
        self.producers.get(id).map(|producer| producer.id)
    }

    pub(super) fn start_producer(&mut self, id: &str, timeout: Duration) -> Session {
        self.fence(id);
        self.await_markers(id);

        let producer = self.producers.get_mut(id).expect("the producer was fenced");
        producer.timeout = timeout;
        (id.to_owned(), producer.epoch)
    }

    pub(super) fn is_current(&self, (id, epoch): &Session) -> bool {
        self.producers[id].epoch == *epoch
    }

    /// Opens the session's transaction if necessary, and adds a partition to it.
    pub(super) fn enlist(&mut self, session: &Session, topic: &str, partition: u32) {
        assert!(self.is_current(session));
        self.await_markers(&session.0);

        let producer = self.producers.get_mut(&session.0).expect("the producer has started");
        let new = Transaction { deadline: self.now + producer.timeout, partitions: BTreeSet::new() };
        producer.open.get_or_insert(new).partitions.insert((topic.to_owned(), partition));
    }

    pub(super) fn append(
        &mut self,
        session: Option<&Session>,
        topic: &str,
        partition: u32,
        message: Message,
    ) -> u64 {
        session.inspect(|session| self.enlist(session, topic, partition));
        let producer_id = session.and_then(|(id, _)| self.producer_id(id));
        let outcome = if session.is_some() { Outcome::Open } else { Outcome::Committed };

        let log = self.log_mut(topic, partition).expect("the partition exists");
        // The records of a transaction that follow each other form batches of up to four.
        let is_same = |last: &Entry| last.outcome == Outcome::Open && last.producer_id == producer_id;
        let starts_batch = log.len().is_multiple_of(4) || !log.last().is_some_and(is_same);
        let kind = Some(BatchKind::Records);
        log.push(Entry {
            record: Some(message),
            kind,
            producer_id,
            outcome,
            decision: outcome,
            starts_batch,
            place: Place::Kept,
        });
        log.len() as u64 - 1
    }

    pub(super) fn finish(&mut self, session: &Session, commits: bool) {
        assert!(self.is_current(session));
        self.end(&session.0, if commits { Outcome::Committed } else { Outcome::Aborted });
    }

    fn end(&mut self, id: &str, outcome: Outcome) {
        let Some(producer) = self.producers.get_mut(id) else { return };
        let Some(open) = producer.open.take() else { return };

        producer.ending = Some((Transaction { deadline: self.now + self.marker_delay, ..open }, outcome));
        if self.marker_delay.is_zero() {
            self.write_markers(id);
        }
    }

    fn write_markers(&mut self, id: &str) {
        let producer = self.producers.get_mut(id).expect("the producer has started");
        let (transaction, outcome) = producer.ending.take().expect("a transaction has ended");
        let producer_id = producer.id;

        for place in transaction.partitions {
            for entry in self.log_mut(&place.0, place.1).into_iter().flatten() {
                if entry.decision == Outcome::Open && entry.producer_id == Some(producer_id) {
                    entry.decision = outcome;
                }
            }

            let is_unlucky = self.random.f64() < self.skip_chance;
            let has_no_leader =
                self.skips_next.remove(&place) || self.leaderless.contains(&place) || is_unlucky;
            if has_no_leader && id != OTHER_PRODUCER {
                self.skipped += 1;
                continue;
            }

            if let Some(log) = self.log_mut(&place.0, place.1) {
                write_marker(log, producer_id, outcome);
            }
        }
    }

    /// Aborts the open transactions of a topic's first partition, as an operator can.
    pub(super) fn abort_by_hand(&mut self, topic: &str) {
        let log = self.log_mut(topic, 0).expect("the partition exists");
        for transaction in open_transactions(log) {
            write_marker(log, transaction.producer_id, Outcome::Aborted);
        }
    }

    /// Moves the log start to `offset`, as retention and `DeleteRecords` do, even into an open transaction.
    pub(super) fn delete_before(&mut self, topic: &str, partition: u32, offset: usize) {
        let Some(log) = self.log_mut(topic, partition) else { return };
        let stable = stable_offset(log);
        for (index, entry) in log.iter_mut().enumerate().take(offset) {
            if entry.place == Place::Kept {
                entry.place = if index < stable { Place::Deleted } else { Place::Unseen };
            }
        }
    }

    /// Removes the tombstones before the first open transaction, and the markers of transactions without records.
    pub(super) fn expire_tombstones(&mut self, topic: &str) {
        for log in self.topics.get_mut(topic).into_iter().flat_map(|topic| &mut topic.partitions) {
            let stable = stable_offset(log);
            let mut with_records = BTreeSet::new();

            for entry in &mut log[..stable] {
                entry.record.take_if(|record| record.value.is_none());
                let is_kept = match entry.kind {
                    Some(BatchKind::Marker(_)) => with_records.remove(&entry.producer_id),
                    _ => entry.record.is_some(),
                };

                if !is_kept {
                    entry.kind = None;
                } else if entry.record.is_some() {
                    with_records.insert(entry.producer_id);
                }
            }
        }
    }

    /// Removes the aborted records before the first open transaction. With `by_key`, also removes the replaced ones.
    pub(super) fn clean(&mut self, topic: &str, by_key: bool) {
        for log in self.topics.get_mut(topic).into_iter().flat_map(|topic| &mut topic.partitions) {
            let stable = stable_offset(log);
            let mut keys = BTreeSet::new();

            for entry in log[..stable].iter_mut().rev().filter(|entry| entry.place == Place::Kept) {
                let Some(record) = &entry.record else { continue };
                if entry.outcome == Outcome::Aborted || (by_key && !keys.insert(record.key.clone())) {
                    entry.record = None;
                    entry.kind = None;
                }
            }
        }
    }

    /// Returns whether a transaction is open in any partition.
    pub(super) fn has_open_transaction(&self) -> bool {
        let mut entries = self.topics.values().flat_map(|topic| topic.partitions.iter().flatten());
        entries.any(|entry| entry.outcome == Outcome::Open)
    }

    pub(super) fn answers(&self, topic: &str, partition: u32) -> bool {
        let place = (topic.to_owned(), partition);
        self.log(topic, partition).is_some()
            && !self.stalled.contains(&place)
            && !self.leaderless.contains(&place)
    }

    pub(super) fn log(&self, topic: &str, partition: u32) -> Option<&Vec<Entry>> {
        self.topics.get(topic)?.partitions.get(partition as usize)
    }

    fn log_mut(&mut self, topic: &str, partition: u32) -> Option<&mut Vec<Entry>> {
        self.topics.get_mut(topic)?.partitions.get_mut(partition as usize)
    }

    /// Returns the offset at which a consumer stops.
    pub(super) fn visible_end(&self, log: &[Entry], isolation: Isolation) -> usize {
        if isolation == Isolation::Committed { stable_offset(log) } else { log.len() }
    }

    pub(super) fn is_committed(&self, entry: &Entry) -> bool {
        entry.outcome == Outcome::Committed
    }

    /// Returns the numbers with which the values of a partition's committed records start, as a consumer sees them.
    pub(super) fn numbers(&self, topic: &str, partition: u32) -> Vec<u64> {
        self.numbers_before_end(topic, partition, Isolation::Committed)
    }

    /// Works like [`numbers`](Self::numbers) up to the offset at which a consumer with this isolation level stops.
    pub(super) fn numbers_before_end(&self, topic: &str, partition: u32, isolation: Isolation) -> Vec<u64> {
        let log = self.log(topic, partition).map_or(&[][..], Vec::as_slice);
        let number = |entry: &Entry| {
            let value = entry.record.as_ref()?.value.as_ref()?;
            Some(u64::from_be_bytes(value[..8].try_into().unwrap()))
        };
        let end = self.visible_end(log, isolation).max(log_start(log));
        let seen = log[..end].iter().filter(|entry| self.is_committed(entry) && entry.place != Place::Unseen);
        let mut numbers = Vec::from_iter(seen.filter_map(number));

        // A record that was deleted before its turn has arrived, unless its transaction was aborted. It may be sent again.
        let has_arrived = |entry: &Entry| entry.decision != Outcome::Aborted || self.is_committed(entry);
        let unseen = log.iter().filter(|entry| entry.place == Place::Unseen && has_arrived(entry));
        for unseen in unseen.filter_map(number) {
            if !numbers.contains(&unseen) {
                numbers.insert(numbers.partition_point(|&seen| seen < unseen), unseen);
            }
        }
        numbers
    }
}

fn write_marker(log: &mut Vec<Entry>, producer_id: i64, outcome: Outcome) {
    let producer_id = Some(producer_id);
    for entry in
        log.iter_mut().filter(|entry| entry.outcome == Outcome::Open && entry.producer_id == producer_id)
    {
        entry.outcome = outcome;
    }

    let kind =
        Some(BatchKind::Marker(if outcome == Outcome::Committed { Marker::Commit } else { Marker::Abort }));
    log.push(Entry {
        record: None,
        kind,
        producer_id,
        outcome: Outcome::Committed,
        decision: Outcome::Committed,
        starts_batch: true,
        place: Place::Kept,
    });
}

pub(super) fn log_start(log: &[Entry]) -> usize {
    log.partition_point(|entry| entry.place != Place::Kept)
}

/// Returns the last stable offset. If the first open transaction starts before the log, Kafka takes the start of the batch
/// that contains the log start offset.
fn stable_offset(log: &[Entry]) -> usize {
    let Some(first) = log.iter().position(|entry| entry.outcome == Outcome::Open) else { return log.len() };
    let offset = first.max(log_start(log));
    (0..=offset).rfind(|&index| log.get(index).is_none_or(|entry| entry.starts_batch)).unwrap_or(0)
}

pub(super) fn open_transactions(log: &[Entry]) -> Vec<OpenTransaction> {
    let mut starts = BTreeMap::new();
    for (offset, entry) in (0..).zip(log).filter(|(_, entry)| entry.outcome == Outcome::Open) {
        starts.entry(entry.producer_id.expect("a transaction has a producer")).or_insert(offset);
    }
    starts.into_iter().map(|(producer_id, start)| OpenTransaction { producer_id, start }).collect()
}

impl Entry {
    /// Returns the timestamp that a search by time compares.
    pub(super) fn time_ms(&self) -> Option<i64> {
        match self.kind? {
            BatchKind::Records => self.record.as_ref().map(|record| record.time_ms),
            _ => Some(BROKER_TIME_MS),
        }
    }

    /// Returns the header that a batch with only this entry would have at `offset`.
    pub(super) fn header(&self, offset: u64) -> Option<BatchHeader> {
        Some(BatchHeader { offsets: offset..offset + 1, producer_id: self.producer_id, kind: self.kind? })
    }
}
