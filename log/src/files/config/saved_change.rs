//! A change to the entries of `kseg-config.json`, as it is [logged](super::topic_changes) and undone.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::saved::{Entry, SavedConfig, check_entry};
use super::set_entry;

/// The values of some entries of one table. `None` stands for an absent entry.
type Values<T> = BTreeMap<String, Option<T>>;

/// The values of some entries of a [`SavedConfig`]. It has whole values, so applying it twice is harmless.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SavedChange {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    local_topics: Values<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    replicated_topics: Values<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    broker_topics: Values<Entry>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    partitions: Values<Entry>,
}

impl SavedChange {
    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.local_topics.len()
            + self.replicated_topics.len()
            + self.broker_topics.len()
            + self.partitions.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Validates a change that was read from a file.
    pub(super) fn check(&self) -> Result<(), String> {
        for (name, entry) in self.broker_topics.iter().chain(&self.partitions) {
            if let Some(entry) = entry {
                check_entry(name, &entry.config)?;
            }
        }
        Ok(())
    }

    /// Adds a `later` change.
    pub(super) fn extend(&mut self, later: SavedChange) {
        self.local_topics.extend(later.local_topics);
        self.replicated_topics.extend(later.replicated_topics);
        self.broker_topics.extend(later.broker_topics);
        self.partitions.extend(later.partitions);
    }

    pub(crate) fn apply_to(self, saved: &mut SavedConfig) {
        apply(&mut saved.local_topics, self.local_topics);
        apply(&mut saved.replicated_topics, self.replicated_topics);
        apply(&mut saved.broker_topics, self.broker_topics);
        apply(&mut saved.partitions, self.partitions);
    }

    /// Returns the entries of `saved` that have the names in this change, and other values.
    pub(crate) fn differences_in(&self, saved: &SavedConfig) -> SavedChange {
        SavedChange {
            local_topics: differences(&saved.local_topics, &self.local_topics),
            replicated_topics: differences(&saved.replicated_topics, &self.replicated_topics),
            broker_topics: differences(&saved.broker_topics, &self.broker_topics),
            partitions: differences(&saved.partitions, &self.partitions),
        }
    }
}

/// Each of these sets or removes an entry of `saved`, and keeps its earliest value in this change.
impl SavedChange {
    pub(crate) fn set_local_topic(&mut self, saved: &mut SavedConfig, name: &str, id: Option<String>) {
        replace(&mut saved.local_topics, &mut self.local_topics, name, id);
    }

    pub(crate) fn set_replicated_topic(&mut self, saved: &mut SavedConfig, name: &str, id: Option<String>) {
        replace(&mut saved.replicated_topics, &mut self.replicated_topics, name, id);
    }

    pub(crate) fn set_broker_topic(&mut self, saved: &mut SavedConfig, name: &str, entry: Option<Entry>) {
        replace(&mut saved.broker_topics, &mut self.broker_topics, name, entry);
    }

    pub(crate) fn set_partition(&mut self, saved: &mut SavedConfig, folder: &str, entry: Option<Entry>) {
        replace(&mut saved.partitions, &mut self.partitions, folder, entry);
    }
}

fn replace<T: PartialEq>(
    table: &mut BTreeMap<String, T>,
    undo: &mut Values<T>,
    name: &str,
    value: Option<T>,
) {
    if table.get(name) != value.as_ref() {
        let previous = set_entry(table, name.to_owned(), value);
        undo.entry(name.to_owned()).or_insert(previous);
    }
}

fn apply<T>(table: &mut BTreeMap<String, T>, values: Values<T>) {
    for (name, value) in values {
        set_entry(table, name, value);
    }
}

fn differences<T: Clone + PartialEq>(table: &BTreeMap<String, T>, values: &Values<T>) -> Values<T> {
    let mut found = Values::new();
    for (name, value) in values {
        let current = table.get(name);
        if current != value.as_ref() {
            found.insert(name.clone(), current.cloned());
        }
    }
    found
}
