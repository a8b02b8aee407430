//! The model of a store, and its comparison with a real one.

use std::collections::BTreeMap;
use std::time::SystemTime;

use kseg_store::{Durability, Record, Result, Store, StoredRecord};

pub(super) const CONSUMERS: [&str; 2] = ["a", "b:c"];
/// The topic that is compacted. It has no retention limit and no cap.
pub(super) const COMPACTED: &str = "compacted";

/// A topic name and a partition index.
pub(super) type Place = (&'static str, u32);

#[derive(Clone, Default)]
pub(super) struct State(pub(super) BTreeMap<&'static str, Topic>);

#[derive(Clone)]
pub(super) struct Topic {
    pub(super) settings: Settings,
    pub(super) partitions: Vec<Partition>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) durability: Durability,
    pub(super) expires: bool,
    pub(super) cap: Option<u64>,
}

#[derive(Clone, Default)]
pub(super) struct Partition {
    /// All records ever appended, by offset.
    pub(super) records: Vec<Entry>,
    /// The end of each atomic append.
    pub(super) ends: Vec<u64>,
    pub(super) start: u64,
    /// The offset up to which retention may have deleted.
    pub(super) expired: u64,
    /// The offset below which records survive a crash.
    pub(super) durable: u64,
    positions: BTreeMap<&'static str, u64>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) key: [u8; 1],
    pub(super) value: Option<Vec<u8>>,
    pub(super) time: SystemTime,
    pub(super) is_old: bool,
}

/// An atomic change.
#[derive(Clone)]
pub(super) enum Change {
    Configure(&'static str, u32, Settings),
    DeleteTopic(&'static str),
    Append(Place, Vec<Entry>),
    Flush(Place),
    Save(Place, &'static str, u64),
    DeletePosition(Place, &'static str),
    DeleteBefore(Place, u64),
    Transaction(Vec<Change>),
}

/// The contents of a real store.
pub(super) type Found = BTreeMap<String, (Settings, Vec<FoundPartition>)>;

pub(super) struct FoundPartition {
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) records: Vec<StoredRecord>,
    pub(super) positions: BTreeMap<&'static str, u64>,
}

impl Entry {
    pub(super) fn record(&self) -> Record<'_> {
        let record =
            self.value.as_ref().map_or(Record::tombstone(self.key), |value| Record::new(value).key(self.key));
        record.header("key", self.key).timestamp(self.time)
    }

    pub(super) fn size(&self) -> u64 {
        self.value.as_ref().map_or(0, Vec::len) as u64
    }
}

impl State {
    pub(super) fn partition(&mut self, (topic, index): Place) -> &mut Partition {
        &mut self.0.get_mut(topic).unwrap().partitions[index as usize]
    }

    pub(super) fn with(mut self, change: &Change) -> State {
        self.apply(change);
        self
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match *change {
            Change::Configure(name, count, settings) => {
                let partitions = vec![Partition::default(); count as usize];
                self.0.entry(name).or_insert(Topic { settings, partitions }).settings = settings;
            }
            Change::DeleteTopic(name) => drop(self.0.remove(name)),
            Change::Append(place, ref entries) => {
                let partition = self.partition(place);
                partition.records.extend_from_slice(entries);
                partition.ends.push(partition.end());
                if self.0[place.0].settings.durability == Durability::Sync {
                    self.apply(&Change::Flush(place));
                }
            }
            Change::Flush(place) => self.partition(place).durable = self.partition(place).end(),
            Change::Save(place, name, offset) => {
                let partition = self.partition(place);
                partition.positions.insert(name, offset);
                partition.durable = partition.durable.max(offset);
            }
            Change::DeletePosition(place, name) => _ = self.partition(place).positions.remove(name),
            Change::DeleteBefore(place, offset) => {
                let partition = self.partition(place);
                partition.start = partition.start.max(offset);
                partition.durable = partition.durable.max(offset);
            }
            Change::Transaction(ref changes) => {
                for change in changes {
                    self.apply(change);
                    if let Change::Append(place, _) = change {
                        self.apply(&Change::Flush(*place));
                    }
                }
            }
        }
    }

    /// Allows the deletions that retention may make now.
    pub(super) fn allow_expiry(&mut self, (topic, index): Place, deleted_before: u64) {
        if self.0[topic].settings.expires {
            let partition = self.partition((topic, index));
            let from = partition.start.max(partition.expired).max(deleted_before);
            let old = partition.records[from as usize..].iter().take_while(|entry| entry.is_old).count();
            partition.expired = from + old as u64;
        }
    }

    /// Describes a difference from `found`, if there is one.
    pub(super) fn check(&self, found: &Found, may_lose_unsynced: bool) -> Result<(), String> {
        if !self.0.keys().eq(found.keys()) {
            return Err(format!("expected topics {:?}, found {:?}", self.0.keys(), found.keys()));
        }
        for ((name, topic), (settings, partitions)) in self.0.iter().zip(found.values()) {
            // A topic does not report its cap. Appends check it.
            let (expected, actual) = (
                (Settings { cap: None, ..topic.settings }, topic.partitions.len()),
                (*settings, partitions.len()),
            );
            if expected != actual {
                return Err(format!("{name}: expected {expected:?}, found {actual:?}"));
            }
            for (index, (partition, found)) in topic.partitions.iter().zip(partitions).enumerate() {
                let checked = partition.check(found, *name == COMPACTED, may_lose_unsynced);
                checked.map_err(|difference| format!("{name}-{index}: {difference}"))?;
            }
        }
        Ok(())
    }

    /// Continues from a recovered store, whose records must all be durable. Returns whether any were lost.
    pub(super) fn settle(&mut self, found: &Found) -> bool {
        let mut lost = false;
        for (topic, (_, partitions)) in self.0.values_mut().zip(found.values()) {
            for (partition, found) in topic.partitions.iter_mut().zip(partitions) {
                lost |= found.end < partition.end();
                partition.records.truncate(found.end as usize);
                partition.ends.retain(|&end| end <= found.end);
                (partition.durable, partition.expired) = (found.end, partition.expired.min(found.end));
            }
        }
        lost
    }
}

impl Partition {
    pub(super) fn end(&self) -> u64 {
        self.records.len() as u64
    }

    fn check(
        &self,
        found: &FoundPartition,
        is_compacted: bool,
        may_lose_unsynced: bool,
    ) -> Result<(), String> {
        let ends = if may_lose_unsynced { self.durable } else { self.end() }..=self.end();
        if !ends.contains(&found.end) || (found.end > 0 && !self.ends.contains(&found.end)) {
            return Err(format!("expected an append's end in {ends:?}, found {}", found.end));
        }
        let starts = self.start..=self.start.max(self.expired.min(found.end));
        if !starts.contains(&found.start) {
            return Err(format!("expected a start in {starts:?}, found {}", found.start));
        }
        if self.positions != found.positions {
            return Err(format!("expected positions {:?}, found {:?}", self.positions, found.positions));
        }
        let (entries, mut records) = (&self.records[..found.end as usize], found.records.iter().peekable());
        for (offset, entry) in entries.iter().enumerate().skip(found.start as usize) {
            match records.next_if(|record| record.offset() == offset as u64) {
                Some(record) if Record::from(record) == entry.record() => {}
                Some(_) => return Err(format!("the record at offset {offset} differs")),
                None if is_compacted && entries[offset + 1..].iter().any(|later| later.key == entry.key) => {}
                None => return Err(format!("the record at offset {offset} is missing")),
            }
        }
        records
            .next()
            .map_or(Ok(()), |record| Err(format!("unexpected record at offset {}", record.offset())))
    }
}

pub(super) fn observe(store: &Store) -> Result<Found> {
    let mut found = Found::new();
    for name in store.topics() {
        let topic = store.topic(&name)?;
        let mut partitions = Vec::new();
        for partition in topic.partitions() {
            let mut positions = BTreeMap::new();
            for name in CONSUMERS {
                positions.extend(partition.position(name)?.map(|position| (name, position)));
            }
            assert!(
                partition
                    .positions()?
                    .iter()
                    .map(|(name, at)| (&**name, at))
                    .eq(positions.iter().map(|(name, at)| (*name, at)))
            );
            let records = partition.read_all()?.collect::<Result<_>>()?;
            let (start, end) = (partition.start_offset(), partition.end_offset());
            partitions.push(FoundPartition { start, end, records, positions });
        }
        let expires = topic.kafka_config()["retention.ms"] != "-1";
        found.insert(name, (Settings { durability: topic.durability(), expires, cap: None }, partitions));
    }
    Ok(found)
}
