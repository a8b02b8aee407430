//! Applies the [rule](super::rule) to the backends of one row: which ones win, and which ones need more rounds.

use serde::Serialize;

use crate::Summary;
use crate::program::rule::{Estimate, MIN_ROUNDS, Standing};

/// The share of a stream that a candidate must write for its latency to count.
pub(crate) const KEPT_UP: f64 = 0.95;

/// The measurements of one backend, with one value for each round.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rounds {
    pub(crate) speeds: Vec<f64>,
    /// The share of the neighbouring stream that was written. It is empty without such a stream.
    pub(crate) stream_shares: Vec<f64>,
}

impl Rounds {
    pub(crate) fn estimate(&self, other: &Rounds) -> Estimate {
        Estimate::paired(&self.speeds, &other.speeds)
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
            (_, Standing::Faster) if self.falls_behind(other) => Standing::Undecided,
            (_, Standing::Slower) if other.falls_behind(self) => Standing::Undecided,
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
    fn contenders(&self) -> Vec<usize> {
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

    /// Returns the backends for the next rounds, or none if the row is finished.
    pub(crate) fn open(&self) -> Vec<usize> {
        self.with_incumbent(self.contenders())
    }

    /// Like [`open`](Self::open), but the winners stay until the row is finished, which also compares them with each other.
    pub(crate) fn open_with_winners(&self) -> Vec<usize> {
        if self.open().is_empty() {
            return Vec::new();
        }
        self.with_incumbent([self.contenders(), self.winners()].concat())
    }

    /// Like [`open`](Self::open), for the question whether any of `suspects` is slower than the incumbent.
    pub(crate) fn open_losses(&self, mut suspects: Vec<usize>) -> Vec<usize> {
        suspects.retain(|&index| self.backends[self.incumbent].may_gain(self.backends[index]));
        self.with_incumbent(suspects)
    }

    fn with_incumbent(&self, mut open: Vec<usize>) -> Vec<usize> {
        // Rounds are paired by their number, so a backend that has missed one cannot return.
        let rounds = self.backends[self.incumbent].speeds.len();
        open.retain(|&index| self.backends[index].speeds.len() == rounds);
        if !open.is_empty() {
            open.push(self.incumbent);
        }
        open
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
    /// The slices of 28 rounds, which is about what `mixed` gets in a default run.
    const USUAL_TURNS: usize = 170;

    /// Returns a speed with log-normal noise. One slice in 50 stalls, and takes five times as long.
    fn slice(speed: f64, noise: f64, random: &mut Rng) -> f64 {
        let normal = (-2.0 * (1.0 - random.f64()).ln()).sqrt() * (TAU * random.f64()).cos();
        let stall = if random.u8(..50) == 0 { 5.0 } else { 1.0 };
        speed * (noise * normal).exp() / stall
    }

    /// Measures backends with these true speeds as the program does. The first is the incumbent.
    fn race(speeds: &[f64], noise: f64, mut turns: usize, seed: u64) -> Vec<Rounds> {
        let mut random = Rng::with_seed(seed);
        let mut backends = vec![Rounds::default(); speeds.len()];
        let mut open = Vec::from_iter(0..speeds.len());

        for look in LOOKS {
            while !open.is_empty() && turns >= open.len() && backends[0].speeds.len() < look {
                turns -= open.len();
                for &index in &open {
                    backends[index].speeds.push(slice(speeds[index], noise, &mut random));
                }
            }
            open = field(&backends).open();
        }
        backends
    }

    fn field(backends: &[Rounds]) -> Field<'_> {
        Field { backends: backends.iter().collect(), incumbent: 0 }
    }

    #[test]
    fn equal_backends_replace_the_default_in_at_most_two_percent() {
        let runs = size(500, 2000);
        for (noise, turns) in [(NOISE, USUAL_TURNS), (0.3, usize::MAX)] {
            let replaces = |&seed: &u64| !field(&race(&[1.0; 6], noise, turns, seed)).winners().is_empty();

            let replaced = (0..runs).filter(replaces).count() as u64;

            assert!(replaced * 50 <= runs, "noise {noise:.2}: {replaced} of {runs}");
        }
    }

    #[test]
    fn a_gain_of_30_percent_is_found_in_two_of_three_runs() {
        let runs = size(300, 1000);
        for (noise, turns) in [(NOISE, USUAL_TURNS), (0.3, usize::MAX)] {
            let speeds = [1.0, 1.3, 1.0, 1.0, 1.0, 1.0];
            let finds = |&seed: &u64| field(&race(&speeds, noise, turns, seed)).winners().contains(&1);

            let found = (0..runs).filter(finds).count() as u64;

            assert!(found * 3 >= runs * 2, "noise {noise:.2}: {found} of {runs}");
        }
    }

    #[test]
    fn a_loser_stops_early_and_a_decided_row_ends() {
        let backends = race(&[1.0, 0.2, 1.3], NOISE, usize::MAX, 1);

        let rounds = Vec::from_iter(backends.iter().map(|backend| backend.speeds.len()));
        assert!(rounds[1] <= 8 && rounds[1] < rounds[2] && rounds[2] < 64, "{rounds:?}");
        assert_eq!(field(&backends).leaders(), [2]);
    }

    #[test]
    fn a_group_wins_and_equal_backends_are_the_same() {
        let group = race(&[1.0, 2.0, 2.0, 1.0], 0.02, usize::MAX, 1);
        assert_eq!(field(&group).decision(), Decision::Faster);
        assert_eq!(field(&group).leaders(), [1, 2]);

        assert_eq!(field(&race(&[1.0; 3], 0.02, usize::MAX, 1)).decision(), Decision::Same);
        assert_eq!(field(&race(&[1.0; 3], 0.5, 18, 1)).decision(), Decision::Undecided);
    }
}
