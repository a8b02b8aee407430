//! The cache of recently written bytes, which takes the place of the page cache for all files of a backend with direct I/O.
//!
//! The bytes stay in the [tail](super::tail) of each file. This module counts them, and evicts the oldest piece of any file at
//! the limit. Only writes add bytes, so a reader that is far behind displaces nothing.
//!
//! Reads create the [`Demand`] without which no bytes are admitted, so a process that only writes keeps none.
//!
//! A read below 12 KiB may be only a log's check of its own header, so it admits 256 written bytes for each byte read. That limit does not
//! apply to `send_to`. A file without readers takes at most half of the cache.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use crate::append::budget::{Buffers, Registry};
use crate::append::tail_buffer::{Sequence, TailBuffer};
use crate::backend::BackendId;
use crate::sync::real::{self, AtomicU64};
use crate::sync::{Mutex, Ordering};

/// The number of written bytes that one read byte admits. A log's checks of its own headers therefore do not fill the cache.
const ADMITTED_PER_READ_BYTE: u64 = 256;
/// The size from which a read is no such check. It then admits any burst to its own file, as a send does.
const FETCH_MIN: u64 = 12 << 10;

static CACHES: Registry<BackendId, Cache> = Registry::new();

#[derive(Debug)]
pub(super) struct Cache {
    limit: u64,
    /// The demand of the readers of all files.
    demand: Demand,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The memory of all entries.
    used: u64,
    /// The files that have cached bytes, by the age of their first piece.
    files: BTreeMap<Sequence, Entry>,
}

#[derive(Debug)]
struct Entry {
    file: Weak<dyn Buffers>,
    memory: u64,
}

/// The number of bytes that can be written before the readers count as gone. Only a hint, so Relaxed.
#[derive(Debug, Default)]
struct Demand(AtomicU64);

/// One file's part of a cache.
#[derive(Debug)]
pub(super) struct Member {
    cache: Arc<Cache>,
    file: Weak<dyn Buffers>,
    demand: Demand,
    /// The position of the first byte that this appender has written. Only a hint, so Relaxed.
    first_written: AtomicU64,
    /// The key of its entry. It is used only under the exclusive lock of the file's buffer, so it never has a waiter.
    key: real::Mutex<Option<Sequence>>,
}

impl Cache {
    /// Returns the cache of `backend`. Its first file sets the `limit`.
    pub(super) fn of(backend: BackendId, limit: u64) -> Arc<Cache> {
        CACHES.get_or_create(backend, || Cache { limit, demand: Demand::default(), state: Mutex::default() })
    }

    /// Returns the largest demand. A reader that pauses for so many bytes finds none of its own in any case.
    fn demand_max(&self) -> u64 {
        2 * self.limit
    }

    /// Returns the file with the oldest piece, if the cache exceeds its limit.
    fn next_to_evict(&self) -> Option<Arc<dyn Buffers>> {
        let mut state = self.state.lock();
        while state.used > self.limit {
            let (&key, entry) = state.files.first_key_value().expect("the memory belongs to entries");
            match entry.file.upgrade() {
                Some(file) => return Some(file),
                // The file is being dropped, which frees its memory.
                None => state.remove(key),
            }
        }
        None
    }
}

impl State {
    fn remove(&mut self, key: Sequence) {
        if let Some(entry) = self.files.remove(&key) {
            self.used -= entry.memory;
        }
    }
}

impl Demand {
    fn add(&self, bytes: u64, most: u64) {
        let raise = |demand: u64| (demand < most).then(|| demand.saturating_add(bytes).min(most));
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, raise);
    }

    /// Subtracts `bytes`, and returns whether there was any demand.
    fn take(&self, bytes: u64) -> bool {
        let lower = |demand: u64| (demand > 0).then(|| demand.saturating_sub(bytes));
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, lower).is_ok()
    }
}

impl Member {
    /// Adds a `file` of `len` bytes to `cache`.
    pub(super) fn new(cache: Arc<Cache>, file: Weak<dyn Buffers>, len: u64) -> Member {
        Member {
            cache,
            file,
            demand: Demand::default(),
            first_written: AtomicU64::new(len),
            key: real::Mutex::new(None),
        }
    }

    /// Counts the part of `read` that could have been cached as demand.
    pub(super) fn note_read(&self, read: Range<u64>) {
        let start = read.start.max(self.first_written.load(Ordering::Relaxed));
        if start >= read.end {
            return;
        }

        let most = self.cache.demand_max();
        let len = read.end - start;
        let admitted = len.saturating_mul(ADMITTED_PER_READ_BYTE);
        self.demand.add(if len < FETCH_MIN { admitted } else { most }, most);
        self.cache.demand.add(admitted, most);
    }

    /// Notes that the file has a consumer, however small its fetch is.
    pub(super) fn note_send(&self) {
        let most = self.cache.demand_max();
        self.demand.add(most, most);
    }

    /// Passes the file's demand to the backend, because its readers continue in a new file.
    pub(super) fn note_seal(&self) {
        self.cache.demand.0.fetch_max(self.demand.0.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    pub(super) fn note_truncation(&self, len: u64) {
        self.first_written.fetch_min(len, Ordering::Relaxed);
    }

    /// Counts newly `written` bytes, and returns how many bytes the file may keep.
    pub(super) fn admit(&self, written: u64) -> u64 {
        let backend_has_readers = self.cache.demand.take(written);
        if self.demand.take(written) {
            self.cache.limit
        } else if backend_has_readers {
            self.cache.limit / 2
        } else {
            0
        }
    }

    /// Records the cached pieces of the file's `buffer`, which the caller has locked exclusively.
    pub(super) fn update(&self, buffer: &TailBuffer) {
        let key = buffer.oldest_cached();
        let previous = std::mem::replace(&mut *self.key.lock(), key);
        if previous.is_none() && key.is_none() {
            return;
        }

        let memory = buffer.cached_memory();
        let mut state = self.cache.state.lock();
        if let Some(previous) = previous {
            state.remove(previous);
        }
        if let Some(key) = key {
            state.files.insert(key, Entry { file: self.file.clone(), memory });
            state.used += memory;
        }
    }

    /// Evicts the oldest pieces until the cache is within its limit. The caller must hold the lock of no buffer.
    pub(super) fn evict_excess(&self) {
        while let Some(file) = self.cache.next_to_evict() {
            file.free();
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(key) = *self.key.get_mut() {
            self.cache.state.lock().remove(key);
        }
    }
}
