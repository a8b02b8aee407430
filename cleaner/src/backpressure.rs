//! Slows the cleaner down while appends or flushes are slow.

use kseg_log::diagnostics::Pressure;

use crate::sync::Mutex;

/// The minimum interval between two latency samples.
const SAMPLE_INTERVAL_MS: i64 = 10;
/// The bounds of one wait. The upper bound guarantees progress, so logs cannot fill a slow device.
const WAIT_MS_MIN: u64 = 5;
const WAIT_MS_MAX: u64 = 100;

/// A controller that delays the cleaner while the mean append or flush latency exceeds a limit.
///
/// Each slow sample doubles the wait and each fast sample halves it. High latency usually means that the
/// device or the kernel's dirty page budget is saturated, and cleaning is the work that can wait.
#[derive(Debug)]
pub(crate) struct Backpressure {
    /// The latency limit in milliseconds. `None` disables backpressure.
    limit_ms: Option<f64>,
    state: Mutex<State>,
}

#[derive(Debug, Clone, Copy)]
struct State {
    sampled_ms: i64,
    seen: Option<Pressure>,
    wait_ms: u64,
    waited_ms: u64,
}

impl Backpressure {
    pub(crate) fn new(limit_ms: Option<f64>, now_ms: i64) -> Backpressure {
        let state = State { sampled_ms: now_ms, seen: None, wait_ms: 0, waited_ms: 0 };
        Backpressure { limit_ms, state: Mutex::new(state) }
    }

    /// Returns the milliseconds to wait now. `pressure` supplies the counters of the directory being cleaned.
    ///
    /// The wait shrinks to nothing as `urgency` goes from 0 to 1.
    pub(crate) fn wait_ms(&self, pressure: impl FnOnce() -> Pressure, now_ms: i64, urgency: f64) -> u64 {
        let Some(limit) = self.limit_ms else { return 0 };
        let mut state = self.state.lock();
        if state.seen.is_some() && (0..SAMPLE_INTERVAL_MS).contains(&now_ms.saturating_sub(state.sampled_ms))
        {
            return 0;
        }
        let now = pressure();
        state.sampled_ms = now_ms;
        // Counters from different directories cannot be compared.
        let Some(before) = state.seen.replace(now).filter(|before| follows(before, &now)) else { return 0 };
        let mean = |count: u64, ms: u64| if count == 0 { 0.0 } else { ms as f64 / count as f64 };
        let append = mean(now.appends - before.appends, now.append_ms - before.append_ms);
        let flush = mean(now.flushes - before.flushes, now.flush_ms - before.flush_ms);
        state.wait_ms = if append > limit || flush > limit {
            (state.wait_ms * 2).clamp(WAIT_MS_MIN, WAIT_MS_MAX)
        } else {
            state.wait_ms / 2
        };

        let wait_ms = (state.wait_ms as f64 * (1.0 - urgency).powi(4)) as u64;
        state.waited_ms += wait_ms;
        wait_ms
    }

    /// Returns the total wait in milliseconds.
    pub(crate) fn waited_ms(&self) -> u64 {
        self.state.lock().waited_ms
    }
}

/// Returns whether no counter has decreased.
fn follows(before: &Pressure, now: &Pressure) -> bool {
    before.appends <= now.appends
        && before.append_ms <= now.append_ms
        && before.flushes <= now.flushes
        && before.flush_ms <= now.flush_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the counters after `appends` more appends of `each_ms` each.
    fn after(before: Pressure, appends: u64, each_ms: u64) -> Pressure {
        let mut now = before;
        now.appends += appends;
        now.append_ms += appends * each_ms;
        now
    }

    #[test]
    fn slow_appends_double_the_wait_and_fast_ones_halve_it() {
        let pressure = Backpressure::new(Some(20.0), 0);
        let mut seen = Pressure::default();
        let mut now_ms = 0;
        let mut sample = |appends, each_ms| {
            now_ms += SAMPLE_INTERVAL_MS;
            seen = after(seen, appends, each_ms);
            pressure.wait_ms(|| seen, now_ms, 0.0)
        };
        assert_eq!(sample(5, 100), 0, "nothing to compare with");
        let waits: Vec<u64> = (0..8).map(|_| sample(5, 100)).collect();
        assert_eq!(waits, [5, 10, 20, 40, 80, 100, 100, 100]);
        let waits: Vec<u64> = (0..9).map(|_| sample(5, 1)).collect();
        assert_eq!(waits, [50, 25, 12, 6, 3, 1, 0, 0, 0]);
        // At the limit, and without appends, it does not wait.
        assert_eq!((sample(5, 20), sample(0, 0), sample(1, 21)), (0, 0, 5));
        assert_eq!(pressure.waited_ms(), 455 + 97 + 5);
    }

    #[test]
    fn pressure_is_sampled_once_per_interval_and_only_with_a_limit() {
        let slow = |n: u64| after(Pressure::default(), n, 1000);
        let pressure = Backpressure::new(Some(20.0), 0);
        assert_eq!(pressure.wait_ms(|| slow(1), 0, 0.0), 0);
        assert_eq!(pressure.wait_ms(|| panic!("too early"), SAMPLE_INTERVAL_MS - 1, 0.0), 0);
        assert_eq!(pressure.wait_ms(|| slow(2), SAMPLE_INTERVAL_MS, 0.0), 5);
        // After the clock is set back, the interval starts at the new time.
        let back = Backpressure::new(Some(20.0), 1_000_000);
        assert_eq!(back.wait_ms(|| slow(1), 1_000_000, 0.0), 0);
        assert_eq!(back.wait_ms(|| slow(2), 0, 0.0), 5);
        assert_eq!(back.wait_ms(|| panic!("too early"), SAMPLE_INTERVAL_MS - 1, 0.0), 0);
        // Counters that decrease, as for another directory, start a new baseline.
        assert_eq!(pressure.wait_ms(|| slow(1), 2 * SAMPLE_INTERVAL_MS, 0.0), 0);
        assert_eq!(pressure.wait_ms(|| slow(2), 3 * SAMPLE_INTERVAL_MS, 0.0), 10);
        assert_eq!(Backpressure::new(None, 0).wait_ms(|| panic!("sampled without a limit"), 100, 0.0), 0);
    }

    #[test]
    fn the_wait_shrinks_as_the_urgency_grows() {
        let pressure = Backpressure::new(Some(20.0), 0);
        let mut samples = 0;
        let mut sample = |urgency| {
            samples += 1;
            pressure.wait_ms(|| after(Pressure::default(), samples, 100), samples as i64 * 10, urgency)
        };

        assert_eq!([0.0; 8].map(&mut sample)[7], 100);
        assert_eq!([0.25, 0.5, 1.0].map(sample), [31, 6, 0]);
    }

    #[test]
    fn slow_flushes_also_cause_a_wait() {
        let pressure = Backpressure::new(Some(20.0), 0);
        let mut now = Pressure::default();
        assert_eq!(pressure.wait_ms(|| now, 0, 0.0), 0);
        (now.appends, now.flushes, now.flush_ms) = (100, 2, 60);
        assert_eq!(pressure.wait_ms(|| now, SAMPLE_INTERVAL_MS, 0.0), 5);
    }
}
