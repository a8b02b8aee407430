//! Runs several implementations of one workload in [paired rounds](crate::rounds) and compares their times.
//!
//! Before the first round, each candidate is checked and runs a warm-up slice.

mod deadline;
mod state;

use std::time::{Duration, Instant};

use rustix::time::ClockId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(crate) use self::deadline::Deadline;
pub(crate) use self::state::{Contest, Turns};
use crate::error::BenchError;
use crate::recorder::Recorder;

/// The unit of a rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Unit {
    /// Bytes, as stored or as given to a codec.
    Bytes,
    /// Appends, each durable before the next.
    Appends,
    /// Records.
    Records,
    /// Positions found.
    Lookups,
    /// Appends that arrive at a fixed rate and are compared by latency.
    Arrivals,
}

/// One implementation of a scenario, such as a bare loop or the log on a backend.
pub(crate) trait Work {
    /// Runs a fixed input, reads the result back and returns a hash that must be equal for all candidates.
    ///
    /// Called once before the first slice, and not timed.
    fn check(&mut self) -> Result<u64, BenchError>;

    /// Returns `false` if the hash cannot be compared, for example because an external program generates the data.
    fn is_comparable(&self) -> bool {
        true
    }

    /// Runs one timed slice. Set-up, verification and clean-up are not timed.
    ///
    /// A slice lasts for `at_least`, or processes a fixed volume that takes about that long. Every slice starts from the
    /// same state, or continues in a steady one.
    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError>;

    /// Runs one turn of a round and returns its measurements, by default one [`slice`](Self::slice).
    ///
    /// A long turn may be divided into consecutive windows. All candidates must return the same number.
    fn windows(&mut self, at_least: Duration) -> Result<Vec<Slice>, BenchError> {
        Ok(vec![self.slice(at_least)?])
    }

    /// Verifies and releases any data that is kept between slices. Called after the last slice, and before a long pause.
    fn finish(&mut self) -> Result<(), BenchError> {
        Ok(())
    }

    /// Returns the samples that the slices since the last call have recorded.
    fn take_samples(&mut self) -> Recorder {
        Recorder::default()
    }
}

/// The measurements of one timed run of a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Slice {
    /// The number of units completed.
    pub(crate) units: u64,
    /// The elapsed time.
    pub(crate) seconds: f64,
    /// User and system CPU time of the whole process, including io_uring workers.
    #[serde(default)]
    pub(crate) cpu_seconds: f64,
    /// The latencies, if units arrived at a fixed rate.
    pub(crate) latency: Option<Latency>,
}

impl Slice {
    /// Returns units per second.
    pub(crate) fn rate(&self) -> f64 {
        self.units as f64 / self.seconds
    }

    /// Returns the value in the tables: the rate, or [`Latency::p99_us`] at a fixed rate.
    pub(crate) fn figure(&self) -> f64 {
        self.latency.map_or_else(|| self.rate(), |latency| latency.p99_us)
    }

    /// Returns the value to compare: the rate, or the inverse of [`Latency::p99_us`] at a fixed rate. Higher is better.
    pub(crate) fn speed(&self) -> f64 {
        self.latency.map_or_else(|| self.rate(), |latency| 1.0 / latency.p99_us)
    }

    /// Returns units per CPU second.
    pub(crate) fn cpu_rate(&self) -> f64 {
        self.units as f64 / self.cpu_seconds
    }
}

/// The latencies of a slice in microseconds, counted from the time each unit was due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Latency {
    /// The median.
    pub(crate) p50_us: f64,
    /// The 99th percentile.
    pub(crate) p99_us: f64,
    /// The maximum.
    pub(crate) max_us: f64,
}

impl Latency {
    /// Sorts `latencies` and returns their nearest-rank percentiles, or `None` if there are none.
    pub(crate) fn of(latencies: &mut [Duration]) -> Option<Latency> {
        latencies.sort_unstable();
        let us = |latency: &Duration| latency.as_secs_f64() * 1e6;
        let percentile =
            |hundredths: usize| latencies.get((latencies.len() * hundredths).div_ceil(100) - 1).map(us);
        let max_us = latencies.last().map(us)?;
        Some(Latency { p50_us: percentile(50)?, p99_us: percentile(99)?, max_us })
    }
}

/// A stopwatch that adds up the timed parts of a slice.
#[derive(Debug)]
pub(crate) struct Watch {
    at_least: Duration,
    elapsed: Duration,
    running: Duration,
    units: u64,
}

impl Watch {
    /// Creates a stopwatch for a slice of at least this length.
    pub(crate) fn new(at_least: Duration) -> Watch {
        Watch { at_least, elapsed: Duration::ZERO, running: Duration::ZERO, units: 0 }
    }

    /// Times `part`, which returns the number of units it completed.
    pub(crate) fn time(&mut self, part: impl FnOnce() -> Result<u64, BenchError>) -> Result<(), BenchError> {
        let ran = cpu_time(ClockId::ProcessCPUTime);
        let begin = Instant::now();
        let units = part();
        self.elapsed += begin.elapsed();
        self.running += cpu_time(ClockId::ProcessCPUTime).saturating_sub(ran);
        self.units += units?;
        Ok(())
    }

    /// Returns `true` until the slice has reached its length.
    pub(crate) fn runs(&self) -> bool {
        self.elapsed < self.at_least
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.at_least.saturating_sub(self.elapsed)
    }

    /// Returns the measured slice.
    pub(crate) fn stop(self) -> Slice {
        Slice {
            units: self.units,
            seconds: self.elapsed.as_secs_f64(),
            cpu_seconds: self.running.as_secs_f64(),
            latency: None,
        }
    }
}

pub(crate) fn cpu_time(clock: ClockId) -> Duration {
    let time = rustix::time::clock_gettime(clock);
    Duration::try_from(time).unwrap_or_default()
}

/// The number and length of the slices in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The number of measured rounds. Each has one slice of every candidate.
    pub(crate) rounds: usize,
    /// The target length of a slice.
    #[serde(serialize_with = "to_seconds", deserialize_with = "from_seconds")]
    pub(crate) slice: Duration,
}

fn to_seconds<S: Serializer>(duration: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(duration.as_secs_f64())
}

fn from_seconds<'de, D: Deserializer<'de>>(stored: D) -> Result<Duration, D::Error> {
    Duration::try_from_secs_f64(f64::deserialize(stored)?).map_err(serde::de::Error::custom)
}

/// A candidate in a comparison.
pub(crate) struct Entrant {
    /// A backend, a codec, or the name of a reference loop.
    pub(crate) name: String,
    /// The index of its reference among the candidates, or `None` if it is a reference.
    pub(crate) reference: Option<usize>,
    /// The development target: the minimum ratio to the reference.
    pub(crate) goal: Option<f64>,
    /// The implementation to time.
    pub(crate) work: Box<dyn Work>,
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use super::state::GoOn;
    use super::*;

    struct Fake {
        name: char,
        hash: u64,
        rate: f64,
        seen: Rc<RefCell<String>>,
    }

    impl Work for Fake {
        fn check(&mut self) -> Result<u64, BenchError> {
            Ok(self.hash)
        }
        fn slice(&mut self, _: Duration) -> Result<Slice, BenchError> {
            self.seen.borrow_mut().push(self.name);
            // The whole machine slows down from slice to slice.
            let slowness = self.seen.borrow().len() as f64;
            let seconds = 1000.0 * slowness / self.rate;
            Ok(Slice { units: 1000, seconds, cpu_seconds: 1000.0 / self.rate, latency: None })
        }
    }

    fn contest(hashes: [u64; 3]) -> (Vec<Entrant>, Rc<RefCell<String>>) {
        let seen = Rc::new(RefCell::new(String::new()));
        let entrants = ['r', 'a', 'b'].into_iter().zip(hashes).zip([4.0, 2.0, 1.0]).enumerate();
        let entrants = entrants
            .map(|(i, ((name, hash), rate))| Entrant {
                name: name.to_string(),
                reference: (i > 0).then_some(0),
                goal: None,
                work: Box::new(Fake { name, hash, rate, seen: seen.clone() }),
            })
            .collect();
        (entrants, seen)
    }

    fn run(entrants: &mut [Entrant], rounds: usize, go_on: GoOn<'_>) -> Result<Contest, BenchError> {
        let mut contest = Contest::start(entrants, Duration::from_millis(1), true, go_on)?;
        contest.run(entrants, rounds, Deadline::default(), go_on)?;
        Ok(contest)
    }

    #[test]
    fn rounds_alternate_their_order_after_a_warm_up() {
        let (mut entrants, seen) = contest([5; 3]);
        let contest = run(&mut entrants, 4, &mut || Ok(())).unwrap();
        assert_eq!(*seen.borrow(), "rabrabbarabrrba");
        assert_eq!(contest.hash(), 5);
        assert!(contest.turns().iter().all(|turns| turns.slices.len() == 4));
    }

    #[test]
    fn machine_drift_cancels_out_of_the_ratios() {
        let (mut entrants, _) = contest([5; 3]);
        let contest = run(&mut entrants, 40, &mut || Ok(())).unwrap();
        let [r, a, b] = contest.turns() else { panic!("expected three candidates") };

        assert!((a.ratio_to(r, Slice::cpu_rate).unwrap().median - 0.5).abs() < 0.01);
        for (of, to, expected) in [(a, r, 0.5), (b, r, 0.25), (b, a, 0.5)] {
            let found = of.ratio_to(to, Slice::speed).unwrap().median;
            assert!((found / expected - 1.0).abs() < 0.02, "{found} for {expected}");
        }
    }

    #[test]
    fn candidates_with_different_results_are_not_compared() {
        let (mut entrants, seen) = contest([5, 5, 6]);
        let error = run(&mut entrants, 4, &mut || Ok(())).err();
        assert!(matches!(error, Some(BenchError::Wrong { expected: 5, found: 6, .. })), "{error:?}");
        assert_eq!(*seen.borrow(), "ra");
    }

    #[test]
    fn a_contest_ends_before_the_next_slice_when_it_is_stopped() {
        let (mut entrants, seen) = contest([5; 3]);
        let mut go_on = || if seen.borrow().len() == 5 { Err(BenchError::Stopped) } else { Ok(()) };
        let error = run(&mut entrants, 4, &mut go_on).err();
        assert!(matches!(error, Some(BenchError::Stopped)), "{error:?}");
        assert_eq!(*seen.borrow(), "rabra");
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let mut latencies: Vec<Duration> = (1..=200).rev().map(Duration::from_micros).collect();
        let latency = Latency::of(&mut latencies).unwrap();
        assert_eq!(latency, Latency { p50_us: 100.0, p99_us: 198.0, max_us: 200.0 });
        let one = Latency::of(&mut [Duration::from_micros(7)]).unwrap();
        assert_eq!(one, Latency { p50_us: 7.0, p99_us: 7.0, max_us: 7.0 });
        assert_eq!(Latency::of(&mut []), None);
    }

    #[test]
    fn a_watch_measures_only_the_timed_closure() {
        let mut watch = Watch::new(Duration::from_millis(2));
        std::thread::sleep(Duration::from_millis(5));
        assert!(watch.runs());
        watch
            .time(|| {
                std::thread::sleep(Duration::from_millis(3));
                Ok(7)
            })
            .unwrap();
        assert!(!watch.runs());
        let slice = watch.stop();
        assert_eq!(slice.units, 7);
        assert!(slice.seconds >= 0.003);
    }

    #[test]
    fn cpu_time_includes_other_threads() {
        let mut watch = Watch::new(Duration::ZERO);
        let burn = || while cpu_time(ClockId::ThreadCPUTime) < Duration::from_millis(20) {};
        watch.time(|| Ok(std::thread::spawn(burn).join().map_or(0, |()| 1))).unwrap();
        assert!(watch.stop().cpu_seconds >= 0.02);
    }
}
