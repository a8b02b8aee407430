//! A cluster with topics, transactions and fencing, as far as a forwarder can observe them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use kseg_io_backends::env;

use crate::client::{Config, Isolation};
use crate::sync::Instant;

pub(super) type SharedCluster = Rc<RefCell<Cluster>>;

pub(super) struct Cluster {
    pub(super) id: String,
    pub(super) now: Instant,
    pub(super) topics: BTreeMap<String, Topic>,
    /// The topics that clients may see but not write.
    pub(super) read_only: BTreeSet<String>,
    /// The partitions whose leader does not answer.
    pub(super) stalled: BTreeSet<(String, u32)>,
    /// The settings that a new topic must not have, and whether clients may create topics at all.
    pub(super) refused_settings: BTreeSet<String>,
    pub(super) allows_creation: bool,
    producers: BTreeMap<String, Producer>,
    transactions: Vec<Outcome>,
}

#[derive(Clone)]
pub(super) struct Topic {
    pub(super) config: Config,
    /// An offset is an index.
    pub(super) partitions: Vec<Vec<Entry>>,
}

#[derive(Clone)]
pub(super) struct Entry {
    /// `None` for the marker of a transaction.
    pub(super) record: Option<Message>,
    transaction: Option<usize>,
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
    epoch: u64,
    timeout: Duration,
    open: Option<Transaction>,
}

struct Transaction {
    number: usize,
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
            stalled: BTreeSet::new(),
            refused_settings: BTreeSet::new(),
            allows_creation: true,
            producers: BTreeMap::new(),
            transactions: Vec::new(),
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
    }

    fn fence(&mut self, id: &str) -> &mut Producer {
        self.end(id, Outcome::Aborted);

        let producer = self.producers.entry(id.to_owned()).or_default();
        producer.epoch += 1;
        producer
    }

    pub(super) fn start_producer(&mut self, id: &str, timeout: Duration) -> Session {
        let producer = self.fence(id);
        producer.timeout = timeout;
        (id.to_owned(), producer.epoch)
    }

    pub(super) fn is_current(&self, (id, epoch): &Session) -> bool {
        self.producers[id].epoch == *epoch
    }

    /// Opens the session's transaction if necessary, and adds a partition to it.
    pub(super) fn enlist(&mut self, session: &Session, topic: &str, partition: u32) -> usize {
        assert!(self.is_current(session));
        let producer = self.producers.get_mut(&session.0).expect("the producer has started");
        let open = producer.open.get_or_insert_with(|| {
            self.transactions.push(Outcome::Open);
            Transaction {
                number: self.transactions.len() - 1,
                deadline: self.now + producer.timeout,
                partitions: BTreeSet::new(),
            }
        });

        open.partitions.insert((topic.to_owned(), partition));
        open.number
    }

    pub(super) fn append(
        &mut self,
        session: Option<&Session>,
        topic: &str,
        partition: u32,
        message: Message,
    ) -> u64 {
        let transaction = session.map(|session| self.enlist(session, topic, partition));
        let log = self.log_mut(topic, partition).expect("the partition exists");
        log.push(Entry { record: Some(message), transaction });
        log.len() as u64 - 1
    }

    pub(super) fn finish(&mut self, session: &Session, commits: bool) {
        assert!(self.is_current(session));
        self.end(&session.0, if commits { Outcome::Committed } else { Outcome::Aborted });
    }

    fn end(&mut self, id: &str, outcome: Outcome) {
        let Some(open) = self.producers.get_mut(id).and_then(|producer| producer.open.take()) else { return };
        self.transactions[open.number] = outcome;

        for (topic, partition) in open.partitions {
            if let Some(log) = self.log_mut(&topic, partition) {
                log.push(Entry { record: None, transaction: None });
            }
        }
    }

    pub(super) fn log(&self, topic: &str, partition: u32) -> Option<&Vec<Entry>> {
        self.topics.get(topic)?.partitions.get(partition as usize)
    }

    fn log_mut(&mut self, topic: &str, partition: u32) -> Option<&mut Vec<Entry>> {
        self.topics.get_mut(topic)?.partitions.get_mut(partition as usize)
    }

    fn outcome(&self, entry: &Entry) -> Outcome {
        entry.transaction.map_or(Outcome::Committed, |number| self.transactions[number])
    }

    /// Returns the offset at which a consumer stops.
    pub(super) fn visible_end(&self, log: &[Entry], isolation: Isolation) -> usize {
        let is_open =
            |entry: &Entry| isolation == Isolation::Committed && self.outcome(entry) == Outcome::Open;
        log.iter().position(is_open).unwrap_or(log.len())
    }

    pub(super) fn is_committed(&self, entry: &Entry) -> bool {
        self.outcome(entry) == Outcome::Committed
    }

    /// Returns the numbers with which the values of a partition's committed records start.
    pub(super) fn numbers(&self, topic: &str, partition: u32) -> Vec<u64> {
        let entries =
            self.log(topic, partition).into_iter().flatten().filter(|entry| self.is_committed(entry));
        let values = entries.filter_map(|entry| entry.record.as_ref()?.value.as_ref());
        values.map(|value| u64::from_be_bytes(value[..8].try_into().unwrap())).collect()
    }
}
