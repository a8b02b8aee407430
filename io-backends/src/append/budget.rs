//! A limit on the memory that all files of one backend hold together.
//!
//! A thread that finds the limit exceeded frees the memory of the files in turn, so an idle file cannot keep its share. It never
//! waits for another file, whose disk may have stalled.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use crate::backend::BackendId;
use crate::sync::real::{self, AtomicU64};
use crate::sync::{Mutex, Ordering};

/// The unit of accounting. Small appends then rarely take the budget's lock.
const UNIT: u64 = 4096;

static BUDGETS: Registry<(BackendId, Purpose), Budget> = Registry::new();

/// The values that the open files of each backend share. A value is dropped with its last file.
pub(super) struct Registry<K, V>(real::Mutex<BTreeMap<K, Weak<V>>>);

impl<K: Ord, V> Registry<K, V> {
    pub(super) const fn new() -> Self {
        Registry(real::Mutex::new(BTreeMap::new()))
    }

    pub(super) fn get_or_create(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let mut values = self.0.lock();
        if let Some(value) = values.get(&key).and_then(Weak::upgrade) {
            return value;
        }

        let value = Arc::new(create());
        values.retain(|_, value| value.strong_count() > 0);
        values.insert(key, Arc::downgrade(&value));
        value
    }
}

/// The use of a budget. They are separate, so that a reader never has to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Writes,
    Reads,
}

/// The buffers of one file.
pub(super) trait Buffers: Send + Sync {
    /// Frees memory that needs no I/O to be freed, and updates the account. Does not wait for the device.
    fn free(&self);
}

#[derive(Debug)]
struct Budget {
    limit: u64,
    /// Changed under the lock. A stale value only delays or repeats a check, so it is Relaxed.
    used: AtomicU64,
    files: Mutex<Files>,
}

#[derive(Debug, Default)]
struct Files {
    /// The files that hold memory, by the key of their account.
    holding: BTreeMap<u64, Weak<dyn Buffers>>,
    last_key: u64,
    last_freed: u64,
}

/// One file's share of a budget.
#[derive(Debug)]
pub(super) struct Account {
    budget: Arc<Budget>,
    buffers: Weak<dyn Buffers>,
    key: u64,
    /// Changed under the budget's lock, and Relaxed like its total.
    bytes: AtomicU64,
}

impl Account {
    /// Opens an account for `buffers`. The first file of a backend sets the `limit`.
    pub(super) fn new(
        backend: BackendId,
        purpose: Purpose,
        limit: u64,
        buffers: Weak<dyn Buffers>,
    ) -> Account {
        let create = || Budget { limit, used: AtomicU64::new(0), files: Mutex::default() };
        let budget = BUDGETS.get_or_create((backend, purpose), create);

        let mut files = budget.files.lock();
        files.last_key += 1;
        let key = files.last_key;
        drop(files);

        Account { budget, buffers, key, bytes: AtomicU64::new(0) }
    }

    /// Records the file's `memory`. It is read again under the lock, so that concurrent calls end with the newest value.
    pub(super) fn update(&self, memory: impl Fn() -> u64) {
        if memory().next_multiple_of(UNIT) == self.bytes.load(Ordering::Relaxed) {
            return;
        }

        let mut files = self.budget.files.lock();
        let bytes = memory().next_multiple_of(UNIT);
        let before = self.bytes.swap(bytes, Ordering::Relaxed);
        let others = self.budget.used.load(Ordering::Relaxed) - before;
        self.budget.used.store(others + bytes, Ordering::Relaxed);

        if bytes == 0 {
            files.holding.remove(&self.key);
        } else if before == 0 {
            files.holding.insert(self.key, self.buffers.clone());
        }
    }

    /// Returns whether the file had no memory at the last update.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == 0
    }

    /// Returns whether all files together exceed the limit.
    pub(super) fn is_over(&self) -> bool {
        self.budget.used.load(Ordering::Relaxed) > self.budget.limit
    }

    /// Frees the memory of up to `files_max` files, until the budget is within its limit. The caller must hold no lock of its
    /// own buffers.
    pub(super) fn make_room(&self, files_max: usize) {
        if !self.is_over() {
            return;
        }

        let budget = &*self.budget;
        let turns = budget.files.lock().holding.len().min(files_max);
        for _ in (0..turns).take_while(|_| self.is_over()) {
            let next = budget.files.lock().next_to_free();
            if let Some(buffers) = next {
                buffers.free();
            }
        }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.update(|| 0);
    }
}

impl Files {
    fn next_to_free(&mut self) -> Option<Arc<dyn Buffers>> {
        let later = self.holding.range(self.last_freed + 1..).next();
        let (&key, buffers) = later.or_else(|| self.holding.first_key_value())?;
        self.last_freed = key;
        buffers.upgrade()
    }
}
