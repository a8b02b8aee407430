//! The calls that change a store.

use std::time::Duration;

use kseg_store::{Ack, Codec, Durability, Error, ErrorKind, Partition, Result, Store, TopicConfig};

use super::state::{COMPACTED, CONSUMERS, Change, Entry, Place, Settings};
use super::{Run, either};
use crate::topics::DAY;

const TOPICS: [&str; 3] = ["plain", "queue", COMPACTED];
/// An upper bound for the bytes that a record adds to its value on disk, if it has a batch of its own.
const OVERHEAD: u64 = 150;

pub(super) fn handle(store: &Store, (topic, index): Place) -> Result<Partition> {
    store.topic(topic)?.partition(index)
}

impl Run {
    /// Makes one random call. After an error, the store must be restarted.
    pub(super) fn call(&mut self, store: &Store) -> Result<()> {
        let mut places = self.places();
        places.sort_by_cached_key(|_| self.rng.u64(..));
        let Some(&place) = places.first() else { return self.configure(store) };
        let some = &places[..self.rng.u64(1..=places.len().min(4) as u64) as usize];
        match self.rng.u64(..100) {
            0..8 => self.configure(store),
            8..10 => {
                self.note(format!("delete topic {}", place.0));
                let result = either!(self, store.delete_topic(place.0), store.delete_topic_async(place.0));
                self.record(Change::DeleteTopic(place.0), result)
            }
            10..40 => self.append(store, some),
            40..56 => self.transact(store, some, false),
            56..58 => self.transact(store, some, true),
            58..61 => {
                self.note(format!("flush {place:?}"));
                let partition = handle(store, place)?;
                let result = match self.rng.u64(..4) {
                    0 => either!(self, store.flush(), store.flush_async()),
                    1 => partition.flush_to_segments(),
                    _ => either!(self, partition.flush(), partition.flush_async()),
                };
                self.record(Change::Flush(place), result)
            }
            61..67 => self.save_position(store, place),
            67..69 => self.delete_position(store, place),
            69..77 => self.delete_before(store, place),
            77..84 => self.maintain(store),
            84..87 => self.backup(store, None),
            _ => self.read(store, place),
        }
    }

    fn places(&self) -> Vec<Place> {
        let topics = self.state.0.iter();
        topics
            .flat_map(|(&name, topic)| (0..topic.partitions.len() as u32).map(move |index| (name, index)))
            .collect()
    }

    /// Applies `change` if its call succeeded, and otherwise notes that its outcome is unknown.
    fn record(&mut self, change: Change, result: Result<()>) -> Result<()> {
        match result {
            Ok(()) => self.state.apply(&change),
            Err(_) => self.uncertain.push(change),
        }
        result
    }

    /// Checks that a call was refused with `kind`, unless a fault came first. It must have no effect either way.
    fn refused<T>(&mut self, result: Result<T>, kind: ErrorKind) -> Result<()> {
        match result.map(drop).expect_err("the call must be refused") {
            error if error.kind() == kind => Ok(()),
            error => Err(error),
        }
    }

    fn configure(&mut self, store: &Store) -> Result<()> {
        let name = self.rng.pick(TOPICS);
        let existing = self.state.0.get(name);
        let count = existing.map_or(self.rng.pick([1, 2, 3]), |topic| topic.partitions.len() as u32);
        let interval = Durability::Interval(Duration::from_millis(2));
        let settings = Settings {
            durability: self.rng.pick([Durability::Sync, Durability::Sync, Durability::Buffered, interval]),
            expires: name != COMPACTED && self.rng.one_in(2),
            // The model could not determine whether a failed change of the cap took effect.
            cap: existing
                .map_or((name == "queue").then(|| self.rng.u64(3000..20_000)), |topic| topic.settings.cap),
        };
        let codec = if cfg!(feature = "lz4") && self.rng.one_in(2) { Codec::Lz4 } else { Codec::None };
        let config = TopicConfig::new().partitions(count).compacted(name == COMPACTED).codec(codec);
        let config = if settings.expires { config.retention(DAY) } else { config.keep_forever() };
        let config = config.durability(settings.durability).max_bytes(settings.cap.unwrap_or(u64::MAX));
        let config = config.set("segment.index.bytes", 120).set("index.interval.bytes", 1000);
        self.note(format!("configure {name} with {count} partitions, {codec:?}, {settings:?}"));
        let result = either!(self, store.topic_with(name, config), store.topic_with_async(name, config));
        self.record(Change::Configure(name, count, settings), result.map(drop))
    }

    fn entries(&mut self) -> Vec<Entry> {
        let is_old = self.rng.u64(..5) < 3;
        let time = self.now - if is_old { 30 * DAY } else { Duration::ZERO };
        let entry = |rng: &mut super::Rng| {
            let size = if rng.one_in(60) { 70_000 } else { rng.u64(..1200) };
            let value = (rng.u64(..10) > 0).then(|| (0..size).map(|_| rng.u64(..) as u8).collect());
            Entry { key: [rng.u64(..6) as u8], value, time, is_old }
        };
        (0..self.rng.pick([1, 1, 2, 4])).map(|_| entry(&mut self.rng)).collect()
    }

    /// Returns whether `entries` may exceed the cap of `place`, and whether they must.
    fn exceeds_cap(&mut self, place: Place, entries: &[Entry]) -> (bool, bool) {
        let Some(cap) = self.state.0[place.0].settings.cap else { return (false, false) };
        let partition = self.state.partition(place);
        let size_from = |offset: u64, overhead| {
            partition.records[offset as usize..]
                .iter()
                .chain(entries)
                .map(|entry| entry.size() + overhead)
                .sum::<u64>()
        };
        let first_batch = partition.ends.iter().rfind(|&&end| end <= partition.start).map_or(0, |&end| end);
        (size_from(first_batch, OVERHEAD) > cap, size_from(partition.start.max(partition.expired), 0) > cap)
    }

    /// Returns the next offset of `place`, and now and then a wrong one.
    fn expected_offset(&mut self, place: Place) -> u64 {
        let end = self.state.partition(place).end();
        self.rng.pick([end, end, end, end, end, end, end + 1, end.saturating_sub(1)])
    }

    /// Checks the result of an append or transaction against what the model allows.
    fn conclude(&mut self, change: Change, result: Result<u64>, allowed: Allowed) -> Result<()> {
        let error = match result {
            Ok(offset) => {
                assert!(allowed.wrong_offsets.is_empty() && !allowed.cap.1, "the append must be refused");
                assert!(
                    allowed.first.is_none_or(|first| first == offset),
                    "{offset} is not {:?}",
                    allowed.first
                );
                return self.record(change, Ok(()));
            }
            Err(error) => error,
        };
        self.note(format!("refused: {error}"));
        match error {
            Error::UnexpectedOffset { actual, .. } => assert!(allowed.wrong_offsets.contains(&actual)),
            Error::PartitionFull { .. } => assert!(allowed.cap.0, "the partition is not full"),
            Error::RecordTooLarge { size, limit, .. } if size > limit && limit < 1 << 20 => {
                assert!(allowed.cap.0, "the append fits in the cap");
            }
            // Nothing is written, and the store stays usable.
            _ if error.kind() == ErrorKind::DiskFull && !self.disk.is_off() && !self.has_sync_failed() => {
                self.explain(&error);
                if self.rng.one_in(2) {
                    self.free_space();
                }
            }
            _ if !allowed.wrong_offsets.is_empty() || allowed.cap.1 => return Err(error),
            _ => return self.record(change, Err(error)),
        }
        Ok(())
    }

    /// Appends to several partitions before it waits, so that they share a sync.
    fn append(&mut self, store: &Store, places: &[Place]) -> Result<()> {
        let partitions = places.iter().map(|&place| handle(store, place)).collect::<Result<Vec<_>>>()?;
        let mut pending = Vec::new();
        for (&place, partition) in places.iter().zip(partitions) {
            let (entries, end) = (self.entries(), self.state.partition(place).end());
            let expected = (self.rng.one_in(3)).then(|| self.expected_offset(place));
            let sizes: Vec<_> = entries.iter().map(|entry| (entry.size(), entry.is_old)).collect();
            self.note(format!("append {sizes:?} to {place:?} at {end}, expecting {expected:?}"));
            let (mut records, topic) = (entries.iter().map(Entry::record), store.topic(place.0)?);
            let ack = match expected {
                Some(at) => {
                    either!(self, partition.append_at(at, records), partition.append_at_async(at, records))
                }
                None if entries.len() > 1 => {
                    either!(self, partition.append_all(records), partition.append_all_async(records))
                }
                None => match (records.next().unwrap(), topic.partition_for(entries[0].key) == place.1) {
                    (record, true) => either!(self, topic.append(record), topic.append_async(record)),
                    (record, false) => {
                        either!(self, partition.append(record), partition.append_async(record))
                    }
                },
            };
            let wrong_offsets = expected.filter(|&at| at != end).map(|_| end).into_iter().collect();
            let allowed = Allowed { first: Some(end), wrong_offsets, cap: self.exceeds_cap(place, &entries) };
            pending.push((Change::Append(place, entries), ack, allowed));
        }
        let mut outcome = Ok(());
        for (change, ack, allowed) in pending {
            let result = self.wait(ack);
            outcome = outcome.and(self.conclude(change, result, allowed));
        }
        outcome
    }

    fn wait(&mut self, ack: Result<Ack>) -> Result<u64> {
        let ack = ack?;
        either!(self, ack.wait(), ack)
    }

    fn transact(&mut self, store: &Store, places: &[Place], with_backup: bool) -> Result<()> {
        let (mut transaction, mut changes, mut allowed) =
            (store.transaction(), Vec::new(), Allowed::default());
        for &place in places {
            let (partition, end) = (handle(store, place)?, self.state.partition(place).end());
            let parts = self.rng.u64(..4);
            if parts > 0 {
                let entries = self.entries();
                let sizes: Vec<_> = entries.iter().map(|entry| (entry.size(), entry.is_old)).collect();
                self.note(format!("  add {sizes:?} to {place:?} at {end}"));
                entries.iter().try_for_each(|entry| transaction.append(&partition, entry.record()))?;
                let (may, must) = self.exceeds_cap(place, &entries);
                (allowed.cap, allowed.first) =
                    ((allowed.cap.0 | may, allowed.cap.1 | must), allowed.first.or(Some(end)));
                changes.push(Change::Append(place, entries));
            }
            if parts < 2 {
                let (name, offset) = (self.rng.pick(CONSUMERS), self.rng.u64(..=end));
                self.note(format!("  add position {name} = {offset} of {place:?}"));
                transaction.save_position(&partition, name, offset)?;
                changes.push(Change::Save(place, name, offset));
            }
            if place.0 != COMPACTED && self.rng.one_in(3) {
                let offset = self.rng.u64(..=end);
                self.note(format!("  add deletion before {offset} in {place:?}"));
                transaction.delete_before(&partition, offset)?;
                // A later call may free the space, which also applies retention.
                self.state.allow_expiry(place, offset);
                changes.push(Change::DeleteBefore(place, offset));
            }
            if self.rng.one_in(4) {
                let expected = self.expected_offset(place);
                self.note(format!("  expect {expected} in {place:?}"));
                transaction.expect_offset(&partition, expected)?;
                allowed.wrong_offsets.extend((expected != end).then_some(end));
            }
        }
        if self.rng.one_in(12) {
            self.note("drop the transaction".into());
            return Ok(());
        }
        self.note("commit".into());
        let ack = either!(self, transaction.commit(), transaction.commit_async());
        if self.journal_size == 0 {
            return self.refused(ack, ErrorKind::InvalidInput);
        }
        let change = Change::Transaction(changes);
        let backup = if with_backup { self.backup(store, Some(&change)) } else { Ok(()) };
        let result = self.wait(ack);
        self.conclude(change, result, allowed).and(backup)
    }

    /// Backs up the store, which may be committing `running` meanwhile.
    fn backup(&mut self, store: &Store, running: Option<&Change>) -> Result<()> {
        self.note("backup".into());
        let path = self.backup_path();
        let result = either!(self, store.backup(&path), store.backup_async(&path));
        if result.is_ok() {
            self.backups.clear();
        }
        self.backups.push(Some(self.state.clone()));
        self.backups.extend(running.map(|change| Some(self.state.clone().with(change))));
        result.map(|_| self.check_backup())
    }

    fn save_position(&mut self, store: &Store, place: Place) -> Result<()> {
        let (partition, end) = (handle(store, place)?, self.state.partition(place).end());
        let (name, offset) = (self.rng.pick(CONSUMERS), self.rng.u64(..=end + 1));
        self.note(format!("save position {name} = {offset} of {place:?}"));
        let result =
            either!(self, partition.save_position(name, offset), partition.save_position_async(name, offset));
        if offset > end {
            return self.refused(result, ErrorKind::OffsetOutOfRange);
        }
        self.record(Change::Save(place, name, offset), result)
    }

    fn delete_position(&mut self, store: &Store, place: Place) -> Result<()> {
        let partition = handle(store, place)?;
        let name = self.rng.pick(CONSUMERS);
        let existed = partition.position(name)?.is_some();
        self.note(format!("delete position {name} of {place:?}"));

        let result = either!(self, partition.delete_position(name), partition.delete_position_async(name));
        self.record(Change::DeletePosition(place, name), result.map(|found| assert_eq!(found, existed)))
    }

    fn delete_before(&mut self, store: &Store, place: Place) -> Result<()> {
        let (partition, end) = (handle(store, place)?, self.state.partition(place).end());
        let offset = self.rng.u64(..=end + 1).max(self.rng.u64(..=end));
        self.note(format!("delete before {offset} in {place:?}"));
        let result = either!(self, partition.delete_before(offset), partition.delete_before_async(offset));
        if place.0 == COMPACTED {
            return self.refused(result, ErrorKind::InvalidInput);
        }
        if offset > end {
            return self.refused(result, ErrorKind::OffsetOutOfRange);
        }
        self.state.allow_expiry(place, offset);
        self.record(Change::DeleteBefore(place, offset), result)
    }

    fn maintain(&mut self, store: &Store) -> Result<()> {
        self.note("maintenance".into());
        self.places().into_iter().for_each(|place| self.state.allow_expiry(place, 0));
        either!(self, store.run_maintenance(), store.run_maintenance_async())?;
        store.take_background_errors().iter().for_each(|error| self.explain(error));
        // Records that expired in a complete run must stay deleted.
        for place in self.places() {
            let start = handle(store, place)?.start_offset();
            let partition = self.state.partition(place);
            assert!(
                (partition.start..=partition.start.max(partition.expired)).contains(&start),
                "{place:?}: {start}"
            );
            if !self.has_been_full() {
                self.state.apply(&Change::DeleteBefore(place, start));
            }
        }
        Ok(())
    }
}

/// The results that the model allows for an append or transaction.
#[derive(Default)]
struct Allowed {
    /// The offset of the first record.
    first: Option<u64>,
    /// The actual offsets of the partitions in which another one is expected.
    wrong_offsets: Vec<u64>,
    /// Whether a cap may be exceeded, and whether one must be.
    cap: (bool, bool),
}
