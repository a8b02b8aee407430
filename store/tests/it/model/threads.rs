//! Makes random store calls from several threads, with delays at backend calls. Two topics are deleted and created again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use kseg_io_backends::{Backend, Call, Loss, Moment, Watched};
use kseg_store::{Ack, Durability, Error, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use super::random::Rng;
use super::{ROOT, failed_seeds};
use crate::sweep::simulated_disk;
use crate::topics::builder;

const THREADS: u64 = 4;
const STEPS: u64 = 60;
const PERMANENT: [&str; 2] = ["queue", "table"];
const TRANSIENT: [&str; 2] = ["transient-a", "transient-b"];

/// An acknowledged change of a partition.
enum Effect {
    Appended { offset: u64, key: String },
    DeletedBefore(u64),
    Saved { consumer: String, position: u64 },
}

/// A handle, which stays with the topic that it was taken from.
#[derive(Clone)]
struct Handle {
    topic: &'static str,
    partition: Partition,
}

/// The expected contents of a partition.
#[derive(Debug, Default, PartialEq)]
struct Contents {
    start: u64,
    keys: BTreeMap<u64, String>,
    positions: BTreeMap<String, u64>,
}

struct Caller<'s> {
    store: &'s Store,
    name: String,
    rng: Rng,
    appended: u64,
    /// Handles from earlier steps, whose topics may be gone.
    handles: Vec<Handle>,
    effects: Vec<(Handle, Effect)>,
}

fn config(topic: &str) -> TopicConfig {
    TopicConfig::new().partitions(2).compacted(topic == "table").set("segment.index.bytes", 120)
}

impl Caller<'_> {
    fn handle(&mut self) -> Handle {
        if !self.handles.is_empty() && self.rng.one_in(2) {
            return self.handles[self.rng.u64(..self.handles.len() as u64) as usize].clone();
        }
        let topic = if self.rng.one_in(3) { self.rng.pick(PERMANENT) } else { self.rng.pick(TRANSIENT) };
        let opened = match self.rng.one_in(2) {
            true => self.store.topic_with(topic, config(topic)),
            false => block_on(self.store.topic_with_async(topic, config(topic))),
        };
        let handle = Handle { topic, partition: opened.unwrap().partition(self.rng.pick([0, 1])).unwrap() };
        self.handles.push(handle.clone());
        self.handles.drain(..self.handles.len().saturating_sub(3));
        handle
    }

    /// Returns a record with a unique key, which compaction keeps. A large one lets `delete_before` roll.
    fn record(&mut self) -> (String, Record<'static>) {
        self.appended += 1;
        let (key, size) =
            (format!("{}-{}", self.name, self.appended), self.rng.pick([1, 9, 99, 999, 400_000]));
        (key.clone(), Record::new(vec![7; size]).key(key))
    }

    fn step(&mut self) {
        let (handle, call) = (self.handle(), self.rng.u64(..20));
        match self.call(call, &handle) {
            Ok(effects) => self.effects.extend(effects.into_iter().map(|effect| (handle.clone(), effect))),
            Err(error) if error.kind() == ErrorKind::Closed && TRANSIENT.contains(&handle.topic) => {}
            Err(error) => panic!("call {call} on {} failed: {error:?}", handle.topic),
        }
    }

    /// Makes one call. Calls on the whole store must not fail.
    fn call(&mut self, call: u64, handle: &Handle) -> Result<Vec<Effect>> {
        let (store, partition, consumer) = (self.store, &handle.partition, self.name.clone());
        let ((key, record), end) = (self.record(), partition.end_offset());
        let appended = |ack: Result<Ack>| match ack?.wait() {
            Err(Error::UnexpectedOffset { .. }) => Ok(Vec::new()),
            offset => Ok(vec![Effect::Appended { offset: offset?, key: key.clone() }]),
        };
        match call {
            0..3 => return appended(partition.append(record)),
            3 => return appended(block_on(partition.append_all_async([record]))),
            4 => return appended(partition.append_at(end, [record])),
            5 | 6 => {
                let mut transaction = store.transaction();
                transaction.append(partition, record)?;
                transaction.save_position(partition, &consumer, end)?;
                let mut effects = appended(transaction.commit())?;
                effects.push(Effect::Saved { consumer, position: end });
                return Ok(effects);
            }
            7 | 8 => {
                match call {
                    7 => partition.save_position(&consumer, end)?,
                    _ => block_on(partition.save_position_async(&consumer, end))?,
                }
                return Ok(vec![Effect::Saved { consumer, position: end }]);
            }
            9..12 if handle.topic != "table" => {
                let offset = end.saturating_sub(self.rng.u64(..3));
                partition.delete_before(offset)?;
                return Ok(vec![Effect::DeletedBefore(offset)]);
            }
            12..15 => match store.delete_topic(self.rng.pick(TRANSIENT)) {
                Ok(()) | Err(Error::InvalidInput { .. }) => {}
                Err(error) => panic!("delete_topic failed: {error:?}"),
            },
            15 => store.run_maintenance().unwrap(),
            16 if self.rng.one_in(2) => drop(store.backup(format!("/backup-{}", self.name)).unwrap()),
            17 if handle.topic == "queue" => {
                let durability = self.rng.pick([Durability::Buffered, Durability::Sync]);
                store.topic_with("queue", TopicConfig::new().durability(durability)).unwrap();
            }
            18 if self.rng.one_in(3) => store.flush().unwrap(),
            18 if self.rng.one_in(2) => partition.flush_to_segments()?,
            18 => partition.flush()?,
            _ => match read(partition) {
                Ok(_) | Err(Error::OffsetOutOfRange { .. }) => drop((store.stats(), store.topics())),
                Err(error) => return Err(error),
            },
        }
        Ok(Vec::new())
    }
}

fn read(partition: &Partition) -> Result<BTreeMap<u64, String>> {
    let key = |key: Option<&[u8]>| String::from_utf8(key.unwrap().to_vec()).unwrap();
    partition.read_all()?.map(|record| record.map(|record| (record.offset(), key(record.key())))).collect()
}

/// Returns the contents of all partitions that have records, a start offset or a position.
fn contents(store: &Store) -> BTreeMap<(String, u32), Contents> {
    let mut all = BTreeMap::new();
    for topic in store.topics() {
        for partition in store.topic(&topic).unwrap().partitions() {
            let position = |name: String| partition.position(&name).unwrap().map(|position| (name, position));
            let positions = (0..THREADS).filter_map(|thread| position(thread.to_string())).collect();
            let found =
                Contents { start: partition.start_offset(), keys: read(&partition).unwrap(), positions };
            all.insert((topic.clone(), partition.index()), found);
        }
    }
    all.retain(|_, found| *found != Contents::default());
    all
}

/// Applies the effects on the partitions that still exist, and makes those durable.
fn expected(effects: Vec<(Handle, Effect)>) -> BTreeMap<(String, u32), Contents> {
    let mut all = BTreeMap::<_, Contents>::new();
    for (Handle { topic, partition }, effect) in effects {
        match partition.flush() {
            Err(Error::Closed { .. }) if TRANSIENT.contains(&topic) => continue,
            flushed => flushed.unwrap(),
        }
        let contents = all.entry((topic.to_owned(), partition.index())).or_default();
        match effect {
            Effect::Appended { offset, key } => assert_eq!(contents.keys.insert(offset, key), None),
            Effect::DeletedBefore(offset) => contents.start = contents.start.max(offset),
            Effect::Saved { consumer, position } => drop(contents.positions.insert(consumer, position)),
        }
    }
    all.values_mut().for_each(|contents| contents.keys = contents.keys.split_off(&contents.start));
    all.retain(|_, contents| *contents != Contents::default());
    all
}

/// Delays some calls, above all those that write a file by path.
fn with_delays(inner: Arc<dyn Backend>, seed: u64) -> Arc<dyn Backend> {
    let rng = Mutex::new(Rng(seed));
    Arc::new(Watched::new(inner, move |moment, call, _| {
        let mut rng = rng.lock().unwrap();
        let (odds, limit) =
            if matches!(call, Call::WriteFile | Call::Replace) { (8, 4000) } else { (150, 1000) };
        let delay = (moment == Moment::Before && rng.one_in(odds)).then(|| rng.u64(..limit));
        drop(rng);
        delay.into_iter().for_each(|micros| thread::sleep(Duration::from_micros(micros)));
    }))
}

fn run(seed: u64) {
    let disk = Arc::new(simulated_disk());
    let store = builder(with_delays(disk.clone(), seed)).maintenance_interval(Duration::from_millis(20));
    let store = &store.open(ROOT).unwrap();
    let effects = thread::scope(|scope| {
        let work = |number: u64| {
            let (name, rng) = (number.to_string(), Rng(seed * THREADS + number));
            let mut caller =
                Caller { store, name, rng, appended: 0, handles: Vec::new(), effects: Vec::new() };
            (0..STEPS).for_each(|_| caller.step());
            caller.effects
        };
        let threads: Vec<_> = (0..THREADS).map(|number| scope.spawn(move || work(number))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let expected = expected(effects);
    assert!(!expected.is_empty());
    assert_eq!(contents(store), expected, "in the open store");
    let crashed = Arc::new(disk.after(Loss::Everything));
    store.close().unwrap();
    assert_eq!(contents(&builder(crashed).open(ROOT).unwrap()), expected, "after a power loss");
    let reopened = builder(disk).open(ROOT).unwrap();
    assert_eq!(contents(&reopened), expected, "after a clean close");
    assert_eq!(reopened.recovery().warnings, [""; 0]);
}

#[test]
fn overlapping_calls_lose_nothing_and_fail_no_other_topic() {
    assert_eq!(failed_seeds(run), [0_u64; 0]);
}
