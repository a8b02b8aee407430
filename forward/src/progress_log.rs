//! The part of a progress topic that a forwarder has read. It reads backward from the end, only as far as it must.
//!
//! A source rewrites all of its entries from time to time, and its owner's record has their number. A reader stops when it has
//! found them all.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::client::{Client, Fetched, Isolation};
use crate::error::{ErrorKind, Stop};
use crate::progress::{Entry, Owner, Progress};

/// The number of offsets in the first read, and the factor by which each further read grows.
const WINDOW: u64 = 64;
const GROWTH: u64 = 8;
/// The number of sources from which new ones share one progress topic, so that a fleet cannot exhaust a cluster.
pub(crate) const OWN_TOPICS_MAX: usize = 2000;
/// The id of a source that has none. Its progress still counts after it has received one.
pub(crate) const UNNAMED: &str = "unnamed";
/// The key, after a slash, for the time at which the shared topic was created although the cluster had records.
pub(crate) const RECREATED: &str = "recreated";
/// The part of a key that follows the source in the records of a repair.
const REPAIR: &str = " repair ";

/// The keys that a forwarder reads.
#[derive(Clone)]
pub(crate) struct Keys {
    pub(crate) source_id: String,
    pub(crate) owner_key: String,
    /// The partitions whose entries from other sources matter.
    pub(crate) partitions: BTreeSet<String>,
    /// Those for which such an entry shows that this source is a copy.
    pub(crate) copies: BTreeSet<String>,
}

pub(crate) struct ProgressLog {
    pub(crate) topic: String,
    keys: Keys,
    /// The topic's start offset. Compaction leaves it at 0.
    pub(crate) start: u64,
    /// The offsets that have been read. They end before the first open transaction.
    pub(crate) read: Range<u64>,
    /// The end offset, including open transactions.
    pub(crate) end: u64,
    table: Table,
    /// The number of this source's records among those read.
    pub(crate) own_records: usize,
    /// The number of other sources' records that showed a copy of a partition which had no entry before.
    copy_records: usize,
    /// The sources that have their own topic, up to the limit.
    pub(crate) moved_sources: BTreeSet<String>,
}

/// An entry in a transaction that has not ended.
pub(crate) struct HiddenRecord {
    pub(crate) offset: u64,
    pub(crate) source: String,
    pub(crate) partition: String,
    pub(crate) entry: Entry,
}

/// The value of one partition of one source.
struct Slot {
    /// The offset of its record. A note has that of the entry which it saves, so that a late one replaces nothing.
    offset: u64,
    is_note: bool,
    entry: Option<Entry>,
}

/// The latest value of each key in some range of offsets. `None` is a tombstone.
#[derive(Default)]
struct Table {
    owner: Option<Option<Owner>>,
    /// By partition and source.
    entries: BTreeMap<String, BTreeMap<String, Slot>>,
}

impl Table {
    fn set_owner(&mut self, later: Option<Owner>) {
        let is_outdated =
            matches!((&later, &self.owner), (Some(later), Some(Some(own))) if later.precedes(own));
        if !is_outdated {
            self.owner = Some(later);
        }
    }

    /// Adds the values of a later range.
    fn extend(&mut self, later: Table) {
        if let Some(owner) = later.owner {
            self.set_owner(owner);
        }
        for (partition, sources) in later.entries {
            for (source, slot) in sources {
                self.insert(partition.clone(), source, slot);
            }
        }
    }

    fn insert(&mut self, partition: String, source: String, slot: Slot) {
        let sources = self.entries.entry(partition).or_default();
        let rank = |slot: &Slot| (slot.offset, !slot.is_note);
        if sources.get(&source).is_none_or(|known| rank(known) <= rank(&slot)) {
            sources.insert(source, slot);
        }
    }
}

impl ProgressLog {
    /// Returns the log of a topic that does not exist yet.
    pub(crate) fn empty(topic: &str, keys: Keys) -> ProgressLog {
        ProgressLog {
            topic: topic.to_owned(),
            keys,
            start: 0,
            read: 0..0,
            end: 0,
            table: Table::default(),
            own_records: 0,
            copy_records: 0,
            moved_sources: BTreeSet::new(),
        }
    }

    /// Finds the topic's end, without reading a record.
    pub(crate) fn open(client: &mut dyn Client, topic: &str, keys: Keys) -> Result<ProgressLog, Stop> {
        let stable = client.bounds(topic, 0, Isolation::Committed)?;

        let mut log = ProgressLog::empty(topic, keys);
        log.start = stable.start;
        log.read = stable.end..stable.end;
        log.end = stable.end;
        Ok(log)
    }

    /// Reads backward until it has all entries of this source.
    pub(crate) fn read_own(&mut self, client: &mut dyn Client) -> Result<(), Stop> {
        let mut window = WINDOW;
        while self.read.start > self.start && !self.has_own() {
            self.read_back_to(client, self.read.start.saturating_sub(window))?;
            window = window.saturating_mul(GROWTH);
        }
        Ok(())
    }

    fn has_own(&self) -> bool {
        let expected = self.owner().and_then(|owner| owner.entries);
        expected.is_some_and(|expected| self.own_entries().count() >= expected) && !self.has_notes()
    }

    /// Returns whether any entry of this source is from a note.
    pub(crate) fn has_notes(&self) -> bool {
        let mut slots = self.table.entries.values().filter_map(|sources| sources.get(&self.keys.source_id));
        slots.any(|slot| slot.is_note)
    }

    pub(crate) fn read_back_to(&mut self, client: &mut dyn Client, offset: u64) -> Result<(), Stop> {
        let from = offset.max(self.start).min(self.read.start);
        let mut table = self.scan(client, from..self.read.start, Isolation::Committed)?;

        table.extend(std::mem::take(&mut self.table));
        self.table = table;
        self.read.start = from;
        Ok(())
    }

    /// Reads what was committed since the last read. Returns whether any of it concerns this source.
    pub(crate) fn catch_up(&mut self, client: &mut dyn Client) -> Result<bool, Stop> {
        self.end = client.bounds(&self.topic, 0, Isolation::Uncommitted)?.end;
        if self.end < self.read.end {
            return Err(Stop::Retry(format!("{}: the topic was truncated while it was read", self.topic)));
        }
        if self.end == self.read.end {
            return Ok(false);
        }

        let before = self.counts();
        let stable = client.bounds(&self.topic, 0, Isolation::Committed)?.end.max(self.read.end);
        let later = self.scan(client, self.read.end..stable, Isolation::Committed)?;

        self.table.extend(later);
        self.read.end = stable;
        self.end = self.end.max(stable);
        Ok(self.counts() != before)
    }

    /// Returns whether records that concern this source follow an open transaction, where their outcome is not visible.
    pub(crate) fn has_hidden_records(&mut self, client: &mut dyn Client) -> Result<bool, Stop> {
        let before = self.counts();
        self.scan(client, self.read.end..self.end, Isolation::Uncommitted)?;
        let after = self.counts();

        (self.own_records, self.copy_records) = before;
        Ok(after != before)
    }

    /// Returns this source's hidden entries if the first open transaction starts with one of its keys.
    pub(crate) fn hanging_records(&self, client: &mut dyn Client) -> Result<Option<Vec<HiddenRecord>>, Stop> {
        let mut is_hanging = false;
        let mut records = Vec::new();
        client.read(
            &self.topic,
            0,
            self.read.end..self.end,
            Isolation::Uncommitted,
            &mut |Fetched { offset, key, value }| {
                let key = str::from_utf8(key.unwrap_or_default()).unwrap_or_default();
                let own = key.split_once('/').filter(|(source, partition)| self.writes(source, partition));
                if offset == self.read.end {
                    is_hanging = own.is_some() || key == self.keys.owner_key || self.is_filler(key);
                }

                if let (true, Some((source, partition)), Some(entry)) =
                    (is_hanging, own, value.and_then(Entry::parse))
                {
                    records.push(HiddenRecord {
                        offset,
                        source: source.to_owned(),
                        partition: partition.to_owned(),
                        entry,
                    });
                }
            },
        )?;
        Ok(is_hanging.then_some(records))
    }

    /// Returns whether a key is one that this source writes. Unrelated sources without an id have the same prefix.
    fn writes(&self, source: &str, partition: &str) -> bool {
        match source {
            "" | UNNAMED => self.keys.partitions.contains(partition),
            source => source == self.keys.source_id,
        }
    }

    /// Returns the record that saves the entry at `offset` from the abort of its transaction.
    pub(crate) fn note(&self, partition: &str, offset: u64, progress: Progress) -> (String, String) {
        let key = format!("{}{REPAIR}{}", self.keys.source_id, partition.replace('/', " "));
        (key, format!("{offset} {}", Entry::Progress(progress)))
    }

    /// Returns whether a key is that of a record without meaning, which release 0.1.5 wrote to end a transaction.
    fn is_filler(&self, key: &str) -> bool {
        key.strip_suffix(REPAIR) == Some(&self.keys.owner_key)
    }

    fn counts(&self) -> (usize, usize) {
        (self.own_records, self.copy_records)
    }

    fn scan(
        &mut self,
        client: &mut dyn Client,
        offsets: Range<u64>,
        isolation: Isolation,
    ) -> Result<Table, Stop> {
        let mut table = Table::default();
        if offsets.is_empty() {
            return Ok(table);
        }

        let topic = self.topic.clone();
        let mut invalid = None;
        client.read(&topic, 0, offsets, isolation, &mut |Fetched { offset, key, value }| {
            if self.add(&mut table, offset, key.unwrap_or_default(), value).is_none() {
                invalid.get_or_insert(offset);
            }
        })?;

        match invalid {
            None => Ok(table),
            Some(offset) => {
                let message =
                    format!("{topic}: the progress at offset {offset} is invalid or from a later version");
                Err(Stop::fatal(ErrorKind::Refused, message))
            }
        }
    }

    /// Adds a record to `table`. Returns `None` if this forwarder needs it and cannot parse it.
    fn add(&mut self, table: &mut Table, offset: u64, key: &[u8], value: Option<&[u8]>) -> Option<()> {
        let key = str::from_utf8(key).unwrap_or_default();
        if key == self.keys.owner_key {
            self.own_records += 1;
            table.set_owner(value.map(Owner::parse));
            return Some(());
        }
        if self.is_filler(key) {
            self.own_records += 1;
            return Some(());
        }
        if let Some((source, partition)) = key.split_once(REPAIR) {
            return self.add_note(table, source, partition.replace(' ', "/"), value);
        }
        let Some((source, partition)) = key.split_once('/') else { return Some(()) };

        let entry = value.map(Entry::parse);
        if entry == Some(Some(Entry::Moved)) && self.moved_sources.len() < OWN_TOPICS_MAX {
            self.moved_sources.insert(source.to_owned());
        }

        let is_own = source == self.keys.source_id;
        if is_own || self.keys.partitions.contains(partition) {
            let entry = entry.map_or(Some(None), |parsed| parsed.map(Some))?;
            let is_first = !self.table.entries.contains_key(partition);
            self.own_records += usize::from(is_own);
            self.copy_records += usize::from(!is_own && is_first && self.keys.copies.contains(partition));
            table.insert(partition.to_owned(), source.to_owned(), Slot { offset, is_note: false, entry });
        }
        Some(())
    }

    fn add_note(
        &mut self,
        table: &mut Table,
        source: &str,
        partition: String,
        value: Option<&[u8]>,
    ) -> Option<()> {
        let is_own = source == self.keys.source_id;
        let Some(value) = value else { return Some(()) };
        if !is_own && !self.keys.partitions.contains(&partition) {
            return Some(());
        }

        let (offset, entry) = str::from_utf8(value).ok()?.split_once(' ')?;
        let slot = Slot {
            offset: offset.parse().ok()?,
            is_note: true,
            entry: Some(Entry::parse(entry.as_bytes())?),
        };
        self.own_records += usize::from(is_own);
        table.insert(partition, source.to_owned(), slot);
        Some(())
    }

    pub(crate) fn owner(&self) -> Option<&Owner> {
        self.table.owner.as_ref()?.as_ref()
    }

    pub(crate) fn entry(&self, source: &str, partition: &str) -> Option<&Entry> {
        self.table.entries.get(partition)?.get(source)?.entry.as_ref()
    }

    /// Returns this source's entries by partition.
    pub(crate) fn own_entries(&self) -> impl Iterator<Item = (&String, &Entry)> {
        let partitions = self.table.entries.keys();
        partitions.filter_map(|partition| Some((partition, self.entry(&self.keys.source_id, partition)?)))
    }

    /// Returns the sources that have an entry for `partition`.
    pub(crate) fn sources(&self, partition: &str) -> impl Iterator<Item = &str> {
        let sources = self.table.entries.get(partition).into_iter().flatten();
        sources.filter(|(_, slot)| slot.entry.is_some()).map(|(source, _)| source.as_str())
    }
}
