//! Aggregates latencies by interval and by window. Memory does not grow with the number of appends.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::contest::Latency;
use crate::recorder::DelayTrend;

/// The fewest windows that give an interval.
const MIN_WINDOWS: usize = 6;
const MAX_WINDOWS: usize = 30;
/// Windows of a long soak have at least this many steps, so that each includes periodic work such as a roll.
const WINDOW_STEPS: usize = 10;
const MAX_RAMP_STEPS: usize = 60;

/// The division of a run into steps. The steps after the ramp form windows of equal length.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Schedule {
    pub(super) step: Duration,
    pub(super) steps: usize,
    pub(super) ramp_steps: usize,
    pub(super) window_steps: usize,
}

impl Schedule {
    /// Returns one window without a ramp.
    pub(super) fn slice(duration: Duration) -> Schedule {
        let steps =
            if duration < Duration::from_secs(15) { 15 } else { duration.as_secs_f64().ceil() as usize };
        let step = (duration / steps as u32).max(Duration::from_micros(1));
        Schedule { step, steps, ramp_steps: 0, window_steps: steps }
    }

    /// Returns a ramp of about a sixth of the run, followed by at least six windows.
    pub(super) fn soak(duration: Duration) -> Schedule {
        let whole = Schedule::slice(duration);
        let measured = whole.steps - (whole.steps / 6).min(MAX_RAMP_STEPS);
        let windows = (measured / WINDOW_STEPS).clamp(MIN_WINDOWS, MAX_WINDOWS);
        let window_steps = measured / windows;
        Schedule { ramp_steps: whole.steps - windows * window_steps, window_steps, ..whole }
    }

    /// Returns the time at which `steps` steps have passed.
    pub(super) fn after(&self, steps: usize) -> Duration {
        self.step * steps as u32
    }
}

/// The appends that completed in a period.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Period {
    pub(super) batches: u64,
    pub(super) bytes: u64,
    pub(super) latency: Option<Latency>,
}

/// An accumulator for a [`Period`].
pub(super) struct Tally {
    period: Period,
    pub(super) latency_ns: Histogram<u64>,
    max: Duration,
}

impl Tally {
    pub(super) fn new() -> Tally {
        let latency_ns = Histogram::new_with_max(u64::MAX, 2).expect("two digits are a valid precision");
        Tally { period: Period::default(), latency_ns, max: Duration::ZERO }
    }

    pub(super) fn record(&mut self, latency: Duration, bytes: u64) {
        self.period.batches += u64::from(bytes > 0);
        self.period.bytes += bytes;
        self.latency_ns.saturating_record(latency.as_nanos() as u64);
        self.max = self.max.max(latency);
    }

    pub(super) fn max_us(&self) -> f64 {
        self.max.as_secs_f64() * 1e6
    }

    pub(super) fn percentile_us(&self, percentile: f64) -> f64 {
        (self.latency_ns.value_at_percentile(percentile) as f64 / 1e3).min(self.max_us())
    }

    fn take(&mut self) -> Period {
        let latency = (!self.latency_ns.is_empty()).then(|| Latency {
            p50_us: self.percentile_us(50.0),
            p99_us: self.percentile_us(99.0),
            max_us: self.max_us(),
        });
        self.latency_ns.reset();
        self.max = Duration::ZERO;
        Period { latency, ..std::mem::take(&mut self.period) }
    }
}

/// The appends of one lane over time.
pub(super) struct Timeline {
    schedule: Schedule,
    step: Tally,
    window: Tally,
    /// All appends after the ramp.
    pub(super) measured: Tally,
    pub(super) trend: DelayTrend,
    pub(super) steps: Vec<Period>,
    pub(super) windows: Vec<Period>,
}

impl Timeline {
    pub(super) fn new(schedule: Schedule) -> Timeline {
        let (step, window, measured) = (Tally::new(), Tally::new(), Tally::new());
        Timeline {
            schedule,
            step,
            window,
            measured,
            trend: DelayTrend::default(),
            steps: Vec::new(),
            windows: Vec::new(),
        }
    }

    /// Records an append that completed at `now`, or with no bytes one that was still waiting when the run ended.
    ///
    /// The last step includes the appends that complete after it.
    pub(super) fn record(&mut self, now: Duration, latency: Duration, bytes: u64) {
        while self.steps.len() + 1 < self.schedule.steps && now >= self.schedule.after(self.steps.len() + 1) {
            self.end_step();
        }
        self.step.record(latency, bytes);
        if self.steps.len() >= self.schedule.ramp_steps {
            self.window.record(latency, bytes);
            self.measured.record(latency, bytes);
            self.trend.add(now.saturating_sub(latency), latency);
        }
    }

    pub(super) fn has_bytes(&self) -> bool {
        self.steps.iter().chain([&self.step.period]).any(|step| step.bytes > 0)
    }

    pub(super) fn finish(&mut self) {
        while self.steps.len() < self.schedule.steps {
            self.end_step();
        }
    }

    fn end_step(&mut self) {
        self.steps.push(self.step.take());
        let measured = self.steps.len().saturating_sub(self.schedule.ramp_steps);
        if measured > 0 && measured.is_multiple_of(self.schedule.window_steps) {
            self.windows.push(self.window.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_soak_has_a_ramp_and_enough_windows_for_an_interval() {
        for (seconds, step_ms, ramp_steps, window_steps) in
            [(3, 200, 3, 2), (60, 1000, 12, 8), (3600, 1000, 60, 118)]
        {
            let schedule = Schedule::soak(Duration::from_secs(seconds));
            assert_eq!(schedule.after(schedule.steps).as_secs(), seconds);
            assert_eq!(
                (schedule.step.as_millis(), schedule.ramp_steps, schedule.window_steps),
                (step_ms, ramp_steps, window_steps)
            );
        }
    }

    #[test]
    fn windows_include_a_periodic_stall_and_exclude_the_ramp() {
        let mut timeline = Timeline::new(Schedule::soak(Duration::from_secs(60)));
        for due in (0..60_000).step_by(2) {
            // The device stalls for the first 900 ms, and for 200 ms in every 5 s.
            let done = due.max(900).max(due / 5000 * 5000 + 200) + 1;
            timeline.record(Duration::from_millis(done), Duration::from_millis(done - due), 256);
        }
        timeline.finish();
        let max_ms = |period: &Period| (period.latency.unwrap().max_us / 1e3).round();
        assert_eq!(
            timeline.steps[..7].iter().map(max_ms).collect::<Vec<_>>(),
            [901., 1., 1., 1., 1., 201., 1.]
        );
        assert_eq!(timeline.windows.iter().map(max_ms).collect::<Vec<_>>(), [201.0; 6]);
        assert!(timeline.windows.iter().all(|window| window.batches == 4000));
        assert!(timeline.windows.iter().all(|window| window.latency.unwrap().p99_us > 1e5));
        assert_eq!(timeline.measured.max_us().round(), 201e3);
    }
}
