//! Computing the positions from the records of the internal topic and from the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kseg_log::{Offset, TopicPartition};

use super::Key;
use super::snapshot::Snapshot;
use crate::convert::from_offsets;
use crate::write::save::Table;

/// A function that returns the start offset of a partition, if it is known.
pub(crate) type StartOf<'f> = &'f dyn Fn(&TopicPartition) -> Option<u64>;

/// The evidence about all positions.
#[derive(Debug)]
pub struct Replay {
    snapshot: Option<Snapshot>,
    keys: BTreeMap<String, History>,
    /// The offset after the last lost or damaged record, or 0.
    pub(crate) lost_until: u64,
    /// The end of the topic, if the snapshot shows that it was longer.
    truncated_at: Option<u64>,
}

/// The evidence about one position.
#[derive(Debug, Default)]
struct History {
    /// The value of the last intact save. It is `None` after a deletion.
    position: Option<u64>,
    /// The offset after that save, or 0.
    saved_until: u64,
    /// The offset after the last record whose value is no position, or 0. Compaction lets it replace a save.
    foreign_until: u64,
    /// The lowest possible offset and the position of each announced save that has not been found, oldest first.
    announced: Vec<(u64, u64)>,
}

/// The result of a replay.
#[derive(Default)]
pub(crate) struct Replayed {
    pub(crate) table: Table,
    /// The keys whose positions may be lower than their last saves.
    pub(crate) uncertain: BTreeSet<String>,
}

impl Replay {
    pub(crate) fn new(snapshot: Option<Snapshot>) -> Self {
        let mut keys = BTreeMap::<String, History>::new();
        if let Some(snapshot) = &snapshot {
            keys.extend(snapshot.table.keys().map(|key| (key.clone(), History::default())));
            for notice in &snapshot.notices {
                for (key, &position) in &notice.table {
                    keys.entry(key.clone()).or_default().announced.push((notice.from, position));
                }
            }
        }

        Replay { snapshot, keys, lost_until: 0, truncated_at: None }
    }

    /// Notes the offsets that repairs have given up.
    pub(crate) fn add_losses(&mut self, lost: &[Range<Offset>]) {
        self.lost_until =
            lost.iter().map(|offsets| from_offsets(offsets).end).fold(self.lost_until, u64::max);
    }

    /// Adds the next record of the topic.
    pub fn add(&mut self, offset: u64, key: Option<&[u8]>, value: Option<&[u8]>) {
        let Some(key) = key.and_then(|key| str::from_utf8(key).ok()) else { return };
        let history = self.keys.entry(key.to_owned()).or_default();

        match value.map(|value| str::from_utf8(value).ok()?.parse().ok()) {
            Some(None) => history.foreign_until = offset + 1,
            position => history.add_save(offset, position.flatten()),
        }
    }

    /// Notes the end offset of the topic.
    pub(crate) fn end_at(&mut self, end: u64) {
        let is_ahead = |snapshot: &Snapshot| {
            snapshot.end > end || snapshot.notices.iter().any(|notice| notice.from > end)
        };
        self.truncated_at = self.snapshot.as_ref().is_some_and(is_ahead).then_some(end);
    }

    /// Returns the positions.
    pub(crate) fn positions(&self, start_of: StartOf<'_>) -> Replayed {
        let mut replayed = Replayed::default();
        for (key, history) in &self.keys {
            let (position, is_exact) = self.position(key, history, start_of);
            let Some(position) = position else { continue };

            replayed.table.insert(key.clone(), position);
            if !is_exact {
                replayed.uncertain.insert(key.clone());
            }
        }
        replayed
    }

    /// Returns a position that is not above the last save of `key`, and whether it is known to equal that save.
    fn position(&self, key: &str, history: &History, start_of: StartOf<'_>) -> (Option<u64>, bool) {
        let lost_until = match self.truncated_at {
            Some(_) => u64::MAX,
            None => self.lost_until.max(history.foreign_until),
        };
        if history.saved_until >= lost_until {
            return (history.position, true);
        }

        let partition = Key::parse(key).and_then(Key::partition);
        let rewind = |position: u64| position.min(partition.as_ref().and_then(start_of).unwrap_or(0));
        let Some(snapshot) = &self.snapshot else { return (history.position.map(rewind), false) };
        let copied = snapshot.table.get(key).copied();
        if snapshot.end >= lost_until {
            return (copied, true);
        }

        let newest = match self.truncated_at {
            // The snapshot may remain from a store over which an older one was copied.
            Some(end) if snapshot.end > end => copied.into_iter().chain(history.position).min(),
            _ if history.saved_until > snapshot.end => history.position,
            _ => copied,
        };
        let announced = history.announced.iter().filter(|(from, _)| *from < lost_until);
        let lowest = announced.map(|&(_, position)| position).min();

        match newest {
            Some(newest) => (Some(newest.min(lowest.unwrap_or(newest))), false),
            // The first save may have failed, so the records before it may be unread.
            None => (lowest.map(rewind), false),
        }
    }

    /// Returns the keys whose last record is no position.
    pub(crate) fn foreign_keys(&self) -> impl Iterator<Item = &String> {
        self.keys
            .iter()
            .filter(|(_, history)| history.foreign_until > history.saved_until)
            .map(|(key, _)| key)
    }

    /// Returns the keys that must be saved again, so that the topic alone yields `table`.
    pub(crate) fn outdated_keys(&self, table: &Table) -> BTreeSet<String> {
        let is_outdated = |key: &&String| {
            self.keys.get(*key).is_none_or(|history| {
                let precedes_loss = history.position.is_some() && history.saved_until < self.lost_until;
                precedes_loss || history.position != table.get(*key).copied()
            })
        };

        let outdated = self.keys.keys().chain(table.keys()).filter(is_outdated);
        outdated.chain(self.foreign_keys()).cloned().collect()
    }
}

impl History {
    fn add_save(&mut self, offset: u64, position: Option<u64>) {
        self.position = position;
        self.saved_until = offset + 1;

        let mut earlier = self.announced.iter().take_while(|(from, _)| *from <= offset);
        if let Some(index) = earlier.position(|&(_, announced)| announced == position.unwrap_or(0)) {
            self.announced.remove(index);
        }
    }
}
