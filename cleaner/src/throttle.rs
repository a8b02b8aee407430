//! The I/O rate limit shared by all cleaner threads.
//!
//! Source: Kafka `Throttler`.

use crate::sync::Mutex;

/// The minimum length of a measurement period in milliseconds.
const CHECK_MS: i64 = 300;

/// A rate limiter that counts bytes and computes how long the caller must sleep.
#[derive(Debug)]
pub struct Throttle {
    state: Mutex<State>,
    check_ms: i64,
}

#[derive(Debug)]
struct State {
    /// The limit in bytes per second, if any.
    rate: Option<f64>,
    period_start_ms: i64,
    /// The time when bytes were last counted.
    seen_ms: i64,
    observed: f64,
    total: u64,
}

impl Throttle {
    /// Creates a throttle that starts measuring at `now_ms`. A rate of `None` means no limit.
    pub fn new(bytes_per_second: Option<f64>, now_ms: i64) -> Throttle {
        Throttle::checking_every(CHECK_MS, bytes_per_second, now_ms)
    }

    fn checking_every(check_ms: i64, bytes_per_second: Option<f64>, now_ms: i64) -> Throttle {
        let rate = bytes_per_second;
        let state = State { rate, period_start_ms: now_ms, seen_ms: now_ms, observed: 0.0, total: 0 };
        Throttle { state: Mutex::new(state), check_ms }
    }

    /// Records `bytes` of I/O and returns the milliseconds that the caller should sleep.
    ///
    /// The next measurement period starts after that sleep. If the clock is set back, the current period
    /// shifts with it.
    pub fn moved(&self, bytes: u64, now_ms: i64) -> u64 {
        let mut state = self.state.lock();
        state.total += bytes;
        state.observed += bytes as f64;
        // A slightly stale time from another thread is not a backward clock step.
        let back = state.seen_ms.saturating_sub(now_ms);
        if back > self.check_ms {
            state.period_start_ms = state.period_start_ms.saturating_sub(back);
        }
        if !(0..=self.check_ms).contains(&back) {
            state.seen_ms = now_ms;
        }
        let elapsed = now_ms.saturating_sub(state.period_start_ms);
        if elapsed <= self.check_ms || state.observed <= 0.0 {
            return 0;
        }
        let mut wait = 0;
        if let Some(rate) = state.rate
            && state.observed / (elapsed as f64 / 1000.0) > rate
        {
            wait = (state.observed / (rate / 1000.0) - elapsed as f64).round().max(0.0) as u64;
        }
        state.period_start_ms = now_ms.saturating_add(i64::try_from(wait).unwrap_or(i64::MAX));
        state.observed = 0.0;
        wait
    }

    /// Sets the limit in bytes per second. `None` removes the limit.
    pub fn set_rate(&self, bytes_per_second: Option<f64>) {
        self.state.lock().rate = bytes_per_second;
    }

    /// Returns the limit in bytes per second, if any.
    pub fn rate(&self) -> Option<f64> {
        self.state.lock().rate
    }

    /// Returns the total number of bytes recorded.
    pub fn total(&self) -> u64 {
        self.state.lock().total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_enforced_in_each_period() {
        let throttle = Throttle::checking_every(100, Some(1000.0), 0);
        assert_eq!(throttle.moved(100, 0), 0);
        assert_eq!(throttle.moved(100, 101), 99);
        assert_eq!(throttle.moved(100, 200), 0);
        assert_eq!(throttle.moved(100, 301), 99);
        throttle.set_rate(Some(1500.0));
        assert_eq!(throttle.moved(150, 400), 0);
        assert_eq!(throttle.moved(150, 501), 99);
        assert_eq!(throttle.total(), 700);
    }

    #[test]
    fn a_clock_step_affects_at_most_one_period() {
        const HOUR: i64 = 3_600_000;
        for step in [-HOUR, HOUR] {
            let throttle = Throttle::checking_every(100, Some(1000.0), 0);
            // 100 bytes take 100 ms at this rate. Each step takes 10 ms, so it waits about 90 ms.
            let (mut now_ms, mut waited) = (0, 0);
            for n in 0..1000 {
                now_ms += if n == 500 { step } else { 10 };
                let wait = throttle.moved(100, now_ms);
                now_ms += i64::try_from(wait).unwrap();
                waited += wait;
            }
            assert!((88_000..=91_000).contains(&waited), "{step}: {waited}");
        }
    }

    #[test]
    fn out_of_order_clock_readings_do_not_shift_the_period() {
        let throttle = Throttle::checking_every(100, Some(1000.0), 0);
        assert_eq!(
            [(50, 60), (50, 30), (50, 101)].map(|(bytes, now_ms)| throttle.moved(bytes, now_ms)),
            [0, 0, 49]
        );
    }

    #[test]
    fn set_rate_takes_effect_immediately() {
        let throttle = Throttle::new(Some(10_000_000.0), 0);
        throttle.set_rate(Some(20_000_000.0));
        assert_eq!(throttle.rate(), Some(20_000_000.0));
    }

    #[test]
    fn throttling_starts_after_the_first_period() {
        let throttle = Throttle::new(Some(1000.0), 0);
        assert_eq!(throttle.moved(2000, 300), 0);
        let throttle = Throttle::new(Some(1000.0), 0);
        assert_eq!(throttle.moved(2000, 301), 1699);
        assert_eq!(Throttle::new(None, 0).moved(u64::MAX / 2, 301), 0);
    }
}
