//! Monotonic time derived from a wall clock.

use std::sync::Arc;

use kseg_log::runtime::Clock;

use crate::sync::Mutex;

/// A clock that ignores backward steps, so they do not delay throttling periods or retries.
#[derive(Debug)]
pub(crate) struct MonotonicClock {
    clock: Arc<dyn Clock>,
    seen: Mutex<Seen>,
}

#[derive(Debug)]
struct Seen {
    clock_ms: i64,
    monotonic_ms: i64,
}

impl MonotonicClock {
    /// Creates a clock that starts at the current wall-clock time.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> MonotonicClock {
        let now_ms = clock.now_ms();
        MonotonicClock { clock, seen: Mutex::new(Seen { clock_ms: now_ms, monotonic_ms: now_ms }) }
    }

    /// Returns the current time, which never decreases.
    pub(crate) fn now_ms(&self) -> i64 {
        // Read under the lock, because a stale reading would look like a backward step.
        let mut seen = self.seen.lock();
        let now_ms = self.clock.now_ms();
        let passed = now_ms.saturating_sub(seen.clock_ms).max(0);
        seen.monotonic_ms = seen.monotonic_ms.saturating_add(passed);
        seen.clock_ms = now_ms;
        seen.monotonic_ms
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_log::runtime::ManualClock;

    use super::*;

    #[test]
    fn time_never_decreases_when_the_clock_is_set_back() {
        let clock = Arc::new(ManualClock::new(1000));
        let monotonic = MonotonicClock::new(clock.clone());
        let shown = |now_ms| {
            clock.set(now_ms);
            monotonic.now_ms()
        };
        assert_eq!((monotonic.now_ms(), shown(1500), shown(100)), (1000, 1500, 1500));
        assert_eq!((shown(130), shown(130), shown(120), shown(140)), (1530, 1530, 1530, 1550));
        assert_eq!((shown(i64::MAX), shown(i64::MIN), shown(i64::MAX)), (i64::MAX, i64::MAX, i64::MAX));
    }
}
