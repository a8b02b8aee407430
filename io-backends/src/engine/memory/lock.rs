//! Shared and exclusive locks on files and directories in memory.

use std::io;
use std::sync::Arc;

use crate::os::lock::{Held, LockMode, held};
use crate::sync::DiskMutex;

/// The modes of a lock's holders.
#[derive(Clone, Debug, Default)]
pub(super) struct Lock(Arc<DiskMutex<Vec<LockMode>>>);

/// One hold on a lock, released on drop.
#[derive(Debug)]
pub(super) struct Guard(Lock);

impl Lock {
    pub(super) fn is_exclusive(&self) -> bool {
        self.0.lock().last() == Some(&LockMode::Exclusive)
    }

    pub(super) fn take(&self, mode: LockMode) -> io::Result<Guard> {
        let mut holders = self.0.lock();
        if holders.last().is_some_and(|&other| other == LockMode::Exclusive || mode == LockMode::Exclusive) {
            return Err(held());
        }
        holders.push(mode);
        Ok(Guard(self.clone()))
    }
}

impl Held for Guard {}

impl Held for [Guard; 3] {}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.0.lock().pop();
    }
}
