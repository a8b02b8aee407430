//! A reference that tries its loop on several interfaces and keeps the fastest.

use std::time::{Duration, Instant};

use crate::contest::{Entrant, Slice, Work};
use crate::error::{BenchError, expect};
use crate::recorder::Recorder;
use crate::stats::Summary;

/// The warm-up slices of each interface. Their median ignores one stall of the disk.
const TRIALS: usize = 3;
/// The time after which no further round of trials starts.
const TRIAL_TIME: Duration = Duration::from_millis(1200);
/// The share of a neighbouring stream that a trial must write. It allows for the last batch of a short slice.
const KEPT_UP: f64 = 0.9;

/// The variants of a bare loop, each with the name of its interface. Only one remains after the warm-up.
///
/// The trials are not part of the ratios, because the highest of several noisy figures would overstate the disk.
pub(crate) struct Fastest {
    variants: Vec<(String, Box<dyn Work>)>,
    trials: Vec<(String, Summary)>,
    /// Whether the figures are unused. Each variant then runs once, and the first remains.
    only_verifies: bool,
    /// Returns an error if the run must end.
    go_on: Box<dyn Fn() -> Result<(), BenchError>>,
}

impl Fastest {
    /// Returns the bare loop of a row. `go_on` is called before each trial.
    pub(crate) fn entrant(
        variants: Vec<(String, Box<dyn Work>)>,
        only_verifies: bool,
        go_on: impl Fn() -> Result<(), BenchError> + 'static,
    ) -> Entrant {
        assert!(!variants.is_empty(), "buffered I/O is always available");
        let work = Box::new(Fastest { variants, trials: Vec::new(), only_verifies, go_on: Box::new(go_on) });
        Entrant { name: "bare loop".to_owned(), reference: None, goal: None, work }
    }

    fn choose(&mut self, slice: Duration) -> Result<(), BenchError> {
        let trials = if self.only_verifies { 1 } else { TRIALS };
        let mut speeds = vec![Vec::new(); self.variants.len()];
        let mut figures = speeds.clone();
        let start = Instant::now();
        for _ in 0..trials {
            for (index, (_, work)) in self.variants.iter_mut().enumerate() {
                (self.go_on)()?;
                let measured = work.slice(slice)?;
                speeds[index].push(if kept_up(&mut **work) { measured.speed() } else { 0.0 });
                figures[index].push(measured.figure());
            }
            if start.elapsed() > TRIAL_TIME {
                break;
            }
        }

        let names = self.variants.iter().map(|(name, _)| name.clone());
        self.trials = names.zip(figures.iter().filter_map(|figures| Summary::of(figures))).collect();
        if !self.only_verifies {
            let median = |index: usize| Summary::of(&speeds[index]).map_or(0.0, |speed| speed.median);
            let fastest = (0..speeds.len()).min_by(|&a, &b| median(b).total_cmp(&median(a)));
            self.variants.swap(0, fastest.unwrap_or(0));
        }
        self.variants.drain(1..).try_for_each(|(_, mut work)| work.finish())
    }
}

/// Returns `false` if the last slice has throttled a neighbouring stream.
fn kept_up(work: &mut dyn Work) -> bool {
    let series = work.take_samples().series;
    series.iter().filter_map(|series| series.neighbour_share).all(|share| share >= KEPT_UP)
}

impl Work for Fastest {
    fn check(&mut self) -> Result<u64, BenchError> {
        let hash = self.variants[0].1.check()?;
        for (name, work) in &mut self.variants[1..] {
            expect(&format!("the hash of the bare loop on {name}"), hash, work.check()?)?;
        }
        Ok(hash)
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        if self.variants.len() > 1 {
            self.choose(at_least)?;
        }
        self.variants[0].1.slice(at_least)
    }

    fn windows(&mut self, at_least: Duration) -> Result<Vec<Slice>, BenchError> {
        debug_assert_eq!(self.variants.len(), 1, "the warm-up chooses a variant");
        self.variants[0].1.windows(at_least)
    }

    fn finish(&mut self) -> Result<(), BenchError> {
        self.variants[0].1.finish()
    }

    fn take_samples(&mut self) -> Recorder {
        let (name, work) = &mut self.variants[0];
        Recorder {
            interfaces: vec![name.clone()],
            interface_trials: self.trials.clone(),
            ..work.take_samples()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contest::{Contest, Deadline};

    /// The units of its remaining slices.
    struct Scripted(Vec<u64>);

    impl Work for Scripted {
        fn check(&mut self) -> Result<u64, BenchError> {
            Ok(0)
        }

        fn slice(&mut self, _: Duration) -> Result<Slice, BenchError> {
            Ok(Slice { units: self.0.remove(0), seconds: 1.0, cpu_seconds: 1.0, latency: None })
        }
    }

    #[test]
    fn the_variant_with_the_best_median_is_measured_again() {
        let scripts = [("lucky", vec![99, 5, 5]), ("fast", vec![9, 1, 9, 9, 7]), ("slow", vec![4, 4, 4])];
        let variants = scripts.map(|(name, units)| (name.to_owned(), Box::new(Scripted(units)) as _));
        let mut entrants = [Fastest::entrant(variants.into(), false, || Ok(()))];

        let mut contest = Contest::start(&mut entrants, Duration::ZERO, true, &mut || Ok(())).unwrap();
        contest.run(&mut entrants, 1, Deadline::default(), &mut || Ok(())).unwrap();

        assert_eq!(contest.turns()[0].slices[0].units, 7);
        let samples = entrants[0].work.take_samples();
        assert_eq!(samples.interfaces, ["fast"]);
        let trials =
            Vec::from_iter(samples.interface_trials.iter().map(|(name, rate)| (&**name, rate.median)));
        assert_eq!(trials, [("lucky", 5.0), ("fast", 9.0), ("slow", 4.0)]);
    }
}
