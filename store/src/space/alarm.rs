//! Starts maintenance early if the disk would otherwise fill between two runs.

use std::fmt;

use kseg_log::internal::store::StoreLog;

use crate::sync::{AtomicU64, OnceLock, Ordering};

/// The threshold before the first check, which spares a run without appends the query.
const UNMEASURED: u64 = u64::MAX;

/// An alarm that rings once when half of the free disk space has been used, or when appends wait for compaction.
#[derive(Default)]
pub(crate) struct SpaceAlarm {
    /// The free bytes below which it rings, or 0 while it is off. Relaxed: it protects no other data.
    threshold: AtomicU64,
    ring: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl SpaceAlarm {
    /// Sets the action, which must not block. The alarm stays off without one, and starts with the next check.
    pub(crate) fn connect(&self, ring: impl Fn() + Send + Sync + 'static) {
        self.ring.get_or_init(|| Box::new(ring));
        self.threshold.store(UNMEASURED, Ordering::Relaxed);
    }

    /// Turns the alarm on. `free` returns the free bytes, if they are known.
    pub(crate) fn set(&self, free: impl FnOnce() -> Option<u64>) {
        if self.ring.get().is_some() {
            self.threshold.store(free().unwrap_or(0) / 2, Ordering::Relaxed);
        }
    }

    /// Queries the free space on the disk of `log`, unless the alarm is off.
    pub(crate) fn check(&self, log: &StoreLog) {
        let Some(ring) = self.ring.get() else { return };
        let threshold = self.threshold.load(Ordering::Relaxed);
        if threshold == 0 {
            return;
        }

        let free = log.backend().names().available_space(log.dir());
        if threshold == UNMEASURED {
            self.set(|| free);
        }

        let is_low = threshold != UNMEASURED && free.is_some_and(|free| free < threshold);
        if (is_low || log.awaits_compaction()) && self.threshold.swap(0, Ordering::Relaxed) > 0 {
            ring();
        }
    }
}

impl fmt::Debug for SpaceAlarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpaceAlarm").finish_non_exhaustive()
    }
}
