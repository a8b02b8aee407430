//! Append and flush latency, used to throttle background work.

use std::time::Duration;

use crate::sync::{AtomicU64, Ordering};

/// The cap on one sample, which limits the effect of a clock adjustment.
const TOOK_MS_MAX: i64 = 60_000;

/// Cumulative append and flush latency since opening.
///
/// The totals cover all logs in a data directory, because they share a device. A standalone log has its own
/// totals. Subtract two readings to measure an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pressure {
    /// The number of sampled appends. One append in 16 is sampled.
    pub appends: u64,
    /// The total duration of the sampled appends in milliseconds, from the call until the records were
    /// readable.
    pub append_ms: u64,
    /// The number of segment flushes.
    pub flushes: u64,
    /// The total duration of the flushes in milliseconds.
    pub flush_ms: u64,
}

/// The atomics behind [`Pressure`]. They are independent and Relaxed, so a snapshot is not atomic.
#[derive(Debug, Default)]
pub(crate) struct PressureGauge {
    appends: AtomicU64,
    append_ms: AtomicU64,
    flushes: AtomicU64,
    flush_ns: AtomicU64,
}

impl PressureGauge {
    pub(crate) fn flushed(&self, took: Duration) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        self.flush_ns.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn appended(&self, took_ms: i64) {
        self.appends.fetch_add(1, Ordering::Relaxed);
        self.append_ms.fetch_add(took_ms.clamp(0, TOOK_MS_MAX) as u64, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> Pressure {
        let now = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Pressure {
            appends: now(&self.appends),
            append_ms: now(&self.append_ms),
            flushes: now(&self.flushes),
            flush_ms: now(&self.flush_ns) / 1_000_000,
        }
    }
}
