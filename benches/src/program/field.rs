//! Applies the [rule](super::rule) to the backends of one row: which ones win, and whether it needs more rounds.

use serde::Serialize;

use crate::program::rule::{Estimate, MIN_ROUNDS, Standing};
use crate::stats::Summary;

/// The share of a stream that a candidate must write for its latency to count.
pub(crate) const KEPT_UP: f64 = 0.95;

/// A stall counts if it lasts this many microseconds, and this many times as long as those of the other backend.
const STALL_US: f64 = 20e3;
const STALL_FACTOR: f64 = 1.5;

/// The measurements of one backend, with one value for each round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rounds {
    pub(crate) speeds: Vec<f64>,
    /// The share of the neighbouring stream that was written. It is empty without such a stream.
    pub(crate) stream_shares: Vec<f64>,
    /// The speed in the tables.
    pub(crate) shown_speed: Option<f64>,
    /// The speed over all rounds together, which includes every stall.
    pub(crate) total_speed: Option<f64>,
    /// The longest append that occurred at least twice, in microseconds.
    pub(crate) recurring_stall_us: Option<f64>,
}

impl Rounds {
    pub(crate) fn estimate(&self, other: &Rounds) -> Estimate {
        let estimate = Estimate::paired(&self.speeds, &other.speeds);
        // A backend stops running once it is decided, so two figures can cover different rounds.
        if self.speeds.len() != other.speeds.len() {
            return estimate;
        }
        estimate.showing(self.shown_speed, other.shown_speed)
    }

    /// Returns whether the figures in the table differ by at least `factor`, in either direction.
    pub(crate) fn differs_by(&self, other: &Rounds, factor: f64) -> bool {
        let speeds = self.shown_speed.zip(other.shown_speed);
        speeds.is_some_and(|(own, other)| own.max(other) >= factor * own.min(other))
    }

    /// Returns whether this backend has recurring stalls that `other` does not have.
    pub(crate) fn stalls_more(&self, other: &Rounds) -> bool {
        let stalls = self.recurring_stall_us.zip(other.recurring_stall_us);
        stalls.is_some_and(|(own, other)| own >= STALL_US && own >= STALL_FACTOR * other)
    }

    /// Returns whether a gain over `other` in the usual round has a price that the round does not show.
    fn has_hidden_cost(&self, other: &Rounds) -> bool {
        let is_slower_in_total =
            self.total_speed.zip(other.total_speed).is_some_and(|(own, other)| own <= other);
        is_slower_in_total || self.stalls_more(other) || self.falls_behind(other)
    }

    /// Returns whether the stream wrote clearly less than that of `other`. Throttling it would lower the latency.
    pub(crate) fn falls_behind(&self, other: &Rounds) -> bool {
        let ratio =
            Summary::of_ratios(self.stream_shares.iter().copied(), other.stream_shares.iter().copied());
        ratio.is_some_and(|ratio| ratio.count >= MIN_ROUNDS && ratio.median < KEPT_UP)
    }

    pub(crate) fn standing(&self, other: &Rounds) -> Standing {
        let of_stream = Estimate::paired(&self.stream_shares, &other.stream_shares).standing();
        match (of_stream, self.estimate(other).standing()) {
            (Standing::Faster | Standing::Slower, _) => of_stream,
            (_, Standing::Faster) if self.has_hidden_cost(other) => Standing::Undecided,
            (_, Standing::Slower) if other.has_hidden_cost(self) => Standing::Undecided,
            (_, standing) => standing,
        }
    }

    /// Returns whether more rounds could still show that this backend is faster than `other`.
    pub(crate) fn may_gain(&self, other: &Rounds) -> bool {
        self.standing(other) == Standing::Undecided
            && (other.falls_behind(self) || !self.estimate(other).excludes_gain())
    }
}

/// The answer of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Decision {
    /// The leaders are faster than the incumbent, or the incumbent is faster than all others.
    Faster,
    /// No backend is 10 % faster than the incumbent.
    Same,
    Undecided,
}

/// The backends of a row.
pub(crate) struct Field<'a> {
    pub(crate) backends: Vec<&'a Rounds>,
    /// The index of the backend to beat.
    pub(crate) incumbent: usize,
}

impl Field<'_> {
    fn beats(&self, a: usize, b: usize) -> bool {
        self.backends[a].standing(self.backends[b]) == Standing::Faster
    }

    fn select(&self, matches: impl Fn(usize) -> bool) -> Vec<usize> {
        (0..self.backends.len()).filter(|&index| matches(index)).collect()
    }

    fn is_beaten(&self, index: usize) -> bool {
        (0..self.backends.len()).any(|other| self.beats(other, index))
    }

    /// Returns the backend that is faster than every other one.
    pub(crate) fn sole_winner(&self) -> Option<usize> {
        let all = || 0..self.backends.len();
        all().find(|&a| all().all(|b| a == b || self.beats(a, b)))
    }

    /// Returns the backends that beat the incumbent, and that no other such backend beats.
    fn winners(&self) -> Vec<usize> {
        let faster = self.select(|index| self.beats(index, self.incumbent));
        self.select(|index| faster.contains(&index) && !faster.iter().any(|&other| self.beats(other, index)))
    }

    /// Returns the backends that have neither won nor lost.
    pub(crate) fn contenders(&self) -> Vec<usize> {
        let incumbent = self.backends[self.incumbent];
        self.select(|index| {
            index != self.incumbent && self.backends[index].may_gain(incumbent) && !self.is_beaten(index)
        })
    }

    /// Returns the winners, or else the backends that no other one beats.
    pub(crate) fn leaders(&self) -> Vec<usize> {
        let winners = self.winners();
        if winners.is_empty() { self.select(|index| !self.is_beaten(index)) } else { winners }
    }

    pub(crate) fn decision(&self) -> Decision {
        if self.sole_winner().is_some() || !self.winners().is_empty() {
            Decision::Faster
        } else if self.contenders().is_empty() {
            Decision::Same
        } else {
            Decision::Undecided
        }
    }

    /// Returns those of `suspects` that more rounds could show to be slower than the incumbent.
    pub(crate) fn may_lose(&self, suspects: &[usize]) -> Vec<usize> {
        self.select(|index| {
            suspects.contains(&index) && self.backends[self.incumbent].may_gain(self.backends[index])
        })
    }

    /// Returns the backends that are not decided, although their figures differ from the incumbent's by `factor`.
    pub(crate) fn open_by(&self, factor: f64) -> Vec<usize> {
        let incumbent = self.backends[self.incumbent];
        self.select(|index| {
            let backend = self.backends[index];
            backend.standing(incumbent) == Standing::Undecided && backend.differs_by(incumbent, factor)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::f64::consts::{SQRT_2, TAU};

    use fastrand::Rng;

    use super::*;
    use crate::program::rule::LOOKS;
    use crate::test_sample::size;

    /// The noise of each slice that gives the ratio of two slices a noise of 30 %.
    const NOISE: f64 = 0.3 / SQRT_2;
    /// The rounds that `mixed` gets in a default run.
    const USUAL_ROUNDS: usize = 12;

    /// Returns a speed with log-normal noise. One slice in 50 stalls, and takes five times as long.
    fn slice(speed: f64, noise: f64, random: &mut Rng) -> f64 {
        let normal = (-2.0 * (1.0 - random.f64()).ln()).sqrt() * (TAU * random.f64()).cos();
        let stall = if random.u8(..50) == 0 { 5.0 } else { 1.0 };
        speed * (noise * normal).exp() / stall
    }

    /// Measures backends with these true speeds as the program does. The first is the incumbent.
    fn race(speeds: &[f64], noise: f64, rounds: usize, seed: u64) -> Vec<Rounds> {
        let mut random = Rng::with_seed(seed);
        let mut backends = vec![Rounds::default(); speeds.len()];

        for look in LOOKS.into_iter().take_while(|&look| look <= rounds) {
            for (backend, &speed) in backends.iter_mut().zip(speeds) {
                backend.speeds.resize_with(look, || slice(speed, noise, &mut random));
                backend.shown_speed = Summary::of(&backend.speeds).map(|speed| speed.median);
            }
            if field(&backends).decision() != Decision::Undecided {
                break;
            }
        }
        backends
    }

    fn field(backends: &[Rounds]) -> Field<'_> {
        Field { backends: backends.iter().collect(), incumbent: 0 }
    }

    #[test]
    fn equal_backends_replace_the_default_in_at_most_two_percent() {
        let runs = size(500, 2000);
        for rounds in [USUAL_ROUNDS, usize::MAX] {
            let replaces = |&seed: &u64| !field(&race(&[1.0; 6], NOISE, rounds, seed)).winners().is_empty();

            let replaced = (0..runs).filter(replaces).count() as u64;

            assert!(replaced * 50 <= runs, "{rounds} rounds: {replaced} of {runs}");
        }
    }

    #[test]
    fn a_clear_gain_is_found_in_two_of_three_runs() {
        let runs = size(300, 1000);
        for (gain, rounds) in [(2.0, USUAL_ROUNDS), (1.3, usize::MAX)] {
            let speeds = [1.0, gain, 1.0, 1.0, 1.0, 1.0];
            let finds = |&seed: &u64| field(&race(&speeds, NOISE, rounds, seed)).winners().contains(&1);

            let found = (0..runs).filter(finds).count() as u64;

            assert!(found * 3 >= runs * 2, "a gain of {gain}: {found} of {runs}");
        }
    }

    #[test]
    fn a_group_wins_and_equal_backends_are_the_same() {
        let group = race(&[1.0, 2.0, 2.0, 1.0], 0.02, usize::MAX, 1);
        assert_eq!(field(&group).decision(), Decision::Faster);
        assert_eq!(field(&group).leaders(), [1, 2]);

        assert_eq!(field(&race(&[1.0; 3], 0.02, usize::MAX, 1)).decision(), Decision::Same);
        assert_eq!(field(&race(&[1.0; 3], 0.5, 6, 1)).decision(), Decision::Undecided);
    }
}
