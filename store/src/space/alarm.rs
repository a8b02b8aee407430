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
    /// The free bytes at the last query, or 0 before the first. Relaxed: a stale value only moves a roll.
    free: AtomicU64,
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
            let free = self.remember(free());
            self.threshold.store(free.unwrap_or(0) / 2, Ordering::Relaxed);
        }
    }

    /// Queries the free space on the disk of `log`, unless the alarm is off.
    pub(crate) fn check(&self, log: &StoreLog) {
        let Some(ring) = self.ring.get() else { return };
        let threshold = self.threshold.load(Ordering::Relaxed);
        if threshold == 0 {
            return;
        }

        let free = self.query(log);
        if threshold == UNMEASURED {
            self.set(|| free);
        }

        let is_low = threshold != UNMEASURED && free.is_some_and(|free| free < threshold);
        if (is_low || log.awaits_compaction()) && self.threshold.swap(0, Ordering::Relaxed) > 0 {
            ring();
        }
    }

    /// Returns the free bytes at the last query, or `u64::MAX` if they are unknown. Makes a query only if there was none.
    pub(crate) fn recent_free_space(&self, log: &StoreLog) -> u64 {
        match self.free.load(Ordering::Relaxed) {
            0 => self.query(log).unwrap_or(u64::MAX),
            free => free,
        }
    }

    fn query(&self, log: &StoreLog) -> Option<u64> {
        self.remember(log.backend().names().available_space(log.dir()))
    }

    fn remember(&self, free: Option<u64>) -> Option<u64> {
        self.free.store(free.unwrap_or(u64::MAX).max(1), Ordering::Relaxed);
        free
    }
}

impl fmt::Debug for SpaceAlarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpaceAlarm").finish_non_exhaustive()
    }
}
