//! The files that this process has locked, for platforms without open-file-description locks.
//!
//! Closing any descriptor of a file releases the process's fcntl lock on it. A locked file is therefore not opened
//! again: conflicts are found in this table, and shared holders use one descriptor.

use std::collections::HashMap;
use std::io;
use std::sync::LazyLock;

use super::{FileLock, Held, Key, LockMode, held, key};
use crate::os::located::{Link, Located};
use crate::sync::real;

struct Entry {
    _lock: FileLock,
    mode: LockMode,
    holders: usize,
}

/// Lock files are opened and closed only under this mutex.
static LOCKED: LazyLock<real::Mutex<HashMap<Key, Entry>>> = LazyLock::new(Default::default);

/// One holder of a lock. Dropping the last one releases the lock.
#[derive(Debug)]
pub(super) struct Holder(Key);

impl Holder {
    pub(super) fn take(at: &Located<'_>, mode: LockMode) -> io::Result<Holder> {
        let mut locked = LOCKED.lock();
        if let Ok(found) = at.attributes(Link::Follow)
            && let Some(entry) = locked.get_mut(&found.key())
        {
            if mode == LockMode::Exclusive || entry.mode == LockMode::Exclusive {
                return Err(held());
            }
            entry.holders += 1;
            return Ok(Holder(found.key()));
        }
        let lock = FileLock::take(at, mode)?;
        let key = key(&lock.0.metadata()?);
        locked.entry(key).or_insert(Entry { _lock: lock, mode, holders: 0 }).holders += 1;
        Ok(Holder(key))
    }
}

impl Held for Holder {}

impl Drop for Holder {
    fn drop(&mut self) {
        let mut locked = LOCKED.lock();
        match locked.get_mut(&self.0) {
            Some(entry) if entry.holders > 1 => entry.holders -= 1,
            _ => drop(locked.remove(&self.0)),
        }
    }
}
