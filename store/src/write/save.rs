//! A consumer position that takes effect when its record is committed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, Weak};

use crate::error::Result;
use crate::sync::{Mutex, MutexGuard};
use crate::write::record::Record;

/// Positions by key.
pub(crate) type Table = BTreeMap<String, u64>;

/// Returns the entries of `map` whose keys start with `prefix`.
pub(crate) fn with_prefix<'m, V>(
    map: &'m BTreeMap<String, V>,
    prefix: &str,
) -> impl Iterator<Item = (&'m String, &'m V)> {
    let from = map.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    from.take_while(move |(key, _)| key.starts_with(prefix))
}

/// The contents of the internal topic.
pub(crate) struct Saved {
    table: Mutex<Result<Table>>,
    /// The keys that the next update of the snapshot must write. A key is added after its change.
    pub(crate) changed: Mutex<BTreeSet<String>>,
}

impl Saved {
    pub(crate) fn new(table: Result<Table>) -> Arc<Saved> {
        Arc::new(Saved { table: Mutex::new(table), changed: Mutex::default() })
    }

    /// Locks the positions, or the error from reading them when the store was opened.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Result<Table>> {
        self.table.lock()
    }
}

/// A token that the caller of a save holds while it can still get the result.
#[derive(Debug, Default)]
pub(crate) struct Interest(Arc<()>);

/// A change of one position.
pub(crate) struct Save {
    table: Arc<Saved>,
    pub(crate) key: String,
    /// `None` removes the position.
    pub(crate) offset: Option<u64>,
    /// `None` if the caller always waits.
    interest: Option<Weak<()>>,
    /// The notice of this save, which stays in the snapshot of the positions while it is held.
    pub(crate) notice: Option<Arc<String>>,
    /// Whether only its `Ack` reports a failure. A cancelled save promises nothing, so it is no lost record.
    pub(crate) is_quiet: bool,
}

impl Save {
    pub(crate) fn new(table: &Arc<Saved>, key: String, offset: Option<u64>) -> Save {
        Save { table: table.clone(), key, offset, interest: None, notice: None, is_quiet: false }
    }

    pub(crate) fn watched_by(self, interest: &Interest) -> Save {
        Save { interest: Some(Arc::downgrade(&interest.0)), ..self }
    }

    /// Returns whether the caller has dropped its future or its `Ack`.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.interest.as_ref().is_some_and(|interest| interest.strong_count() == 0)
    }

    /// Returns whether this keeps or raises an existing position.
    pub(crate) fn advances(&self, position: Option<u64>) -> bool {
        position.is_some() && self.offset >= position
    }

    pub(crate) fn record(&self) -> Record<'_> {
        let key = self.key.as_str();
        self.offset.map_or(Record::tombstone(key), |offset| Record::new(offset.to_string()).key(key))
    }

    /// Takes effect in memory, after the record has been committed.
    fn apply(self) {
        if let Ok(saved) = &mut *self.table.lock() {
            match self.offset {
                Some(offset) => saved.insert(self.key.clone(), offset),
                None => saved.remove(&self.key),
            };
            self.table.changed.lock().insert(self.key);
        }
    }
}

/// The saves of one commit by key, each with the offset of its record.
#[derive(Debug, Default)]
pub(crate) struct Saves(BTreeMap<String, Vec<(u64, Save)>>);

impl Saves {
    pub(crate) fn push(&mut self, offset: u64, save: Save) {
        let of_key = self.0.entry(save.key.clone()).or_insert_with(|| Vec::with_capacity(1));
        debug_assert!(of_key.last().is_none_or(|(last, _)| *last < offset), "saves apply in this order");
        of_key.push((offset, save));
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn of(&self, key: &str) -> impl Iterator<Item = &Save> {
        self.0.get(key).into_iter().flatten().map(|(_, save)| save)
    }

    pub(crate) fn with_prefix(&self, prefix: &str) -> impl Iterator<Item = &Save> {
        with_prefix(&self.0, prefix).flat_map(|(_, of_key)| of_key).map(|(_, save)| save)
    }

    /// Applies and removes the saves whose records are below `end`.
    #[inline]
    pub(crate) fn apply_below(&mut self, end: u64) {
        for of_key in self.0.values_mut() {
            let succeeded = of_key.partition_point(|(offset, _)| *offset < end);
            for (_, save) in of_key.drain(..succeeded) {
                save.apply();
            }
        }
    }
}

impl fmt::Debug for Save {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Save").field(&self.key).field(&self.offset).finish()
    }
}
