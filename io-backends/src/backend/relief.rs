//! Repeating a call that has found the disk full, after the owners of deleted files have removed them.
//!
//! A lack of bytes, of inodes or of quota takes the same path, because the error does not show which files would help. All owners
//! on a real disk share one relief. An owner of files in memory has its own.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::error::{IoError, Verdict};
use crate::op::{Done, Gather};
use crate::sync::env::ProcessLocal;
use crate::sync::{DiskId, Mutex, PerProcess, sleep};

/// The most repetitions of one call. Another program may take the freed space each time.
const REPEATS_MAX: u32 = 4;

/// The pauses in milliseconds for which a check waits until removed files count as free space.
///
/// XFS frees their blocks in the background. A write waits for that, but `statfs` does not. Source: Linux `xfs_fs_statfs`.
const PAUSES_MS: [u64; 4] = [1, 4, 16, 64];

type Disks = Mutex<BTreeMap<DiskId, Arc<Owners>>>;

/// A simulation has its own, because only its own threads can wake a thread that waits for the lock.
static DISKS: ProcessLocal<PerProcess<Disks>> = ProcessLocal::new(|| PerProcess::new(Mutex::default));

/// An owner of files that can be removed when the disk is full. Not part of the stable API.
pub trait FreeSpace: Debug + Send + Sync {
    /// Frees what it can. The caller is in the middle of a write, and may hold any of its locks.
    fn free_space(&self);

    /// Returns a count that changes whenever any thread has freed space, and is 0 before that.
    fn freed(&self) -> u64;
}

/// The owners on one disk.
#[derive(Debug, Default)]
struct Owners(Mutex<Vec<Weak<dyn FreeSpace>>>);

impl Owners {
    fn of(disk: DiskId) -> Arc<Owners> {
        Arc::clone(DISKS.get().get().lock().entry(disk).or_default())
    }

    fn add(&self, owner: Weak<dyn FreeSpace>) {
        let mut owners = self.0.lock();
        if owners.len() == owners.capacity() {
            owners.retain(|owner| owner.strong_count() > 0);
        }
        owners.push(owner);
    }

    /// Returns the owners that still exist, without holding the lock.
    fn list(&self) -> impl Iterator<Item = Arc<dyn FreeSpace>> {
        let owners = self.0.lock().clone();
        owners.into_iter().filter_map(|owner| owner.upgrade())
    }
}

impl FreeSpace for Owners {
    fn free_space(&self) {
        for owner in self.list() {
            owner.free_space();
        }
    }

    fn freed(&self) -> u64 {
        self.list().map(|owner| owner.freed()).sum()
    }
}

/// The way in which a call gets space on a full disk. The default gets none. Not part of the stable API.
#[derive(Debug, Clone, Default)]
pub struct Relief(Option<Weak<dyn FreeSpace>>);

/// The earlier attempts of one call.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    repeats: u32,
    /// The last result of [`FreeSpace::freed`].
    freed: u64,
}

/// Returns whether the disk or a quota has no blocks or inodes left.
pub(crate) fn is_full(error: &IoError) -> bool {
    error.verdict() == Verdict::NoSpace && error.kind() != ErrorKind::FileTooLarge
}

impl Relief {
    pub(crate) const NONE: Relief = Relief(None);

    /// Returns the relief from all owners on `disk`, including later ones.
    pub(crate) fn of_disk(disk: DiskId) -> Relief {
        Relief(Some(Arc::<Owners>::downgrade(&Owners::of(disk))))
    }

    /// Adds `owner` to its `disk`, if it has a real one. Returns the relief for its own calls.
    pub fn with_owner(disk: Option<DiskId>, owner: Weak<dyn FreeSpace>) -> Relief {
        let Some(disk) = disk else { return Relief(Some(owner)) };

        Owners::of(disk).add(owner);
        Relief::of_disk(disk)
    }

    pub(crate) fn is_none(&self) -> bool {
        self.0.is_none()
    }

    fn owner(&self) -> Option<Arc<dyn FreeSpace>> {
        self.0.as_ref().and_then(Weak::upgrade)
    }

    /// Returns the free space that `measure` finds. If that is less than `bytes`, frees space and measures again.
    ///
    /// Use it for each check that refuses a call without trying it.
    pub fn free_space_for(&self, bytes: u64, measure: impl Fn() -> Option<u64>) -> Option<u64> {
        let mut free = measure()?;
        if free >= bytes {
            return Some(free);
        }
        let Some(owner) = self.owner() else { return Some(free) };

        let before = owner.freed();
        owner.free_space();
        let has_freed = owner.freed() != before;
        // Another thread may have freed space since the first measurement.
        free = measure()?;

        for pause_ms in PAUSES_MS {
            if free >= bytes || !has_freed {
                break;
            }
            sleep(Duration::from_millis(pause_ms));
            free = measure()?;
        }
        Some(free)
    }

    /// Frees space if `error` is a full disk. Returns whether the call should be repeated.
    ///
    /// Another thread may have freed the space since the failure, so that also counts.
    #[cold]
    pub(crate) fn helps(&self, error: &IoError, attempts: &mut Attempts) -> bool {
        if !is_full(error) || attempts.repeats == REPEATS_MAX {
            return false;
        }
        let Some(owner) = self.owner() else { return false };

        attempts.repeats += 1;
        owner.free_space();
        let freed = owner.freed();
        std::mem::replace(&mut attempts.freed, freed) != freed
    }

    /// Runs `call`, and repeats it while that [helps](Self::helps).
    #[inline(always)]
    pub(crate) fn retry<T>(&self, mut call: impl FnMut() -> Result<T, IoError>) -> Result<T, IoError> {
        let mut attempts = Attempts::default();
        loop {
            match call() {
                Err(error) if self.helps(&error, &mut attempts) => {}
                result => return result,
            }
        }
    }

    /// Repeats a write that has ended with `done`, with the buffers that it has returned, while that helps.
    #[cold]
    pub(crate) fn rewrite(&self, mut done: Done, write: impl Fn(Gather) -> Done) -> Done {
        let mut attempts = Attempts::default();
        while let Err(error) = &done.result
            && done.data.is_some()
            && self.helps(error, &mut attempts)
            && let Some(data) = done.data.take()
        {
            done = write(data);
        }
        done
    }
}

#[cfg(all(test, feature = "simulation", not(loom)))]
mod tests {
    use super::*;
    use crate::sync::env::simulation;

    #[test]
    fn a_simulation_does_not_share_the_owners_of_real_threads() {
        let real = Owners::of(DiskId::UNKNOWN);
        let simulated = simulation::run(0, || Owners::of(DiskId::UNKNOWN));

        assert!(!Arc::ptr_eq(&real, &simulated));
        assert!(Arc::ptr_eq(&real, &Owners::of(DiskId::UNKNOWN)));
    }
}
