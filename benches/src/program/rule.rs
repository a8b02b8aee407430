//! The statistical rule behind every verdict: in rows, in soaks and against a baseline.
//!
//! The estimate of a ratio is the trimmed mean of its logarithm, so that rare stalls do not decide. Its interval is Yuen's.
//!
//! | Standing | Condition |
//! |---|---|
//! | Faster, or slower | The estimate differs by at least 10 %, and the interval excludes 1 |
//! | The same | One-sided tests rule out a difference of 10 % in both directions |
//! | Not decided | Anything else, or fewer than six rounds |
//!
//! The rounds only say how certain a ratio is. The ratio that a report prints is the quotient of the two figures in its table,
//! which for a latency are the p99 of all appends. A standing needs both to agree, so stalls that the trimming leaves out still count.
//!
//! A row is tested after each number of rounds in [`LOOKS`]. Every test is another chance of a false result, so all of them use
//! a raised critical value, as in Pocock's group sequential design. The tests of [`field`](super::field) check the error rates.

use serde::Serialize;

use crate::stats::{Interval, Summary};

/// The fewest rounds that give an interval.
pub(crate) const MIN_ROUNDS: usize = 6;

/// The numbers of rounds after which a row is tested. They are even, because the order alternates.
pub(crate) const LOOKS: [usize; 9] = [MIN_ROUNDS, 8, 12, 16, 24, 32, 40, 48, 64];

/// The smallest ratio that counts as a difference.
pub(crate) const MARGIN: f64 = 1.1;

/// The smallest ratio that gets a sign even if it is not decided.
pub(crate) const LARGE: f64 = 1.5;

/// The critical value for a difference. One of five equal candidates passes it in under 2 % of runs.
const DIFFERENCE_Z: f64 = 3.3;
/// The confidence with which the intervals of all looks together contain the ratio.
const CONFIDENCE: f64 = 0.99;
/// The critical value for ruling out a difference: 5 %, one-sided, over all looks.
const EQUIVALENCE_Z: f64 = 2.3;

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Standing {
    Faster,
    Slower,
    Same,
    Undecided,
}

impl Standing {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Standing::Faster => "faster",
            Standing::Slower => "slower",
            Standing::Same => "same within 10 %",
            Standing::Undecided => "not decided",
        }
    }
}

/// An estimate of the ratio of two speeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Estimate {
    rounds: usize,
    /// The logarithm of the ratio.
    mean: f64,
    /// The variance of that mean.
    variance: f64,
    degrees_of_freedom: f64,
    /// The logarithm of the ratio that the reports print.
    shown: f64,
}

impl Estimate {
    /// Estimates `a / b` from the rounds that both have run.
    pub(crate) fn paired(a: &[f64], b: &[f64]) -> Estimate {
        Estimate::of(a.iter().zip(b).map(|(&a, &b)| logarithm(a) - logarithm(b)).collect())
    }

    /// Estimates `a / b` from the rounds of separate runs.
    pub(crate) fn unpaired(a: &[f64], b: &[f64]) -> Estimate {
        let [a, b] = [a, b].map(|speeds| Estimate::of(speeds.iter().copied().map(logarithm).collect()));
        let variance = a.variance + b.variance;

        // This is the Welch-Satterthwaite approximation, which is undefined for constant speeds.
        let weight = |one: Estimate| one.variance.powi(2) / one.degrees_of_freedom;
        let fewest = a.degrees_of_freedom.min(b.degrees_of_freedom);
        let degrees_of_freedom = (variance.powi(2) / (weight(a) + weight(b))).max(fewest);

        let mean = a.mean - b.mean;
        Estimate { rounds: a.rounds.min(b.rounds), mean, variance, degrees_of_freedom, shown: mean }
    }

    /// Makes the quotient of two figures the printed ratio, if both are known.
    pub(crate) fn showing(self, a: Option<f64>, b: Option<f64>) -> Estimate {
        let shown = a.zip(b).map_or(self.shown, |(a, b)| logarithm(a) - logarithm(b));
        Estimate { shown, ..self }
    }

    fn of(mut values: Vec<f64>) -> Estimate {
        let rounds = values.len();
        if rounds < 2 {
            let mean = values.iter().sum();
            return Estimate { rounds, mean, variance: 0.0, degrees_of_freedom: 0.0, shown: mean };
        }

        // The share that is left out at each end approaches a fifth. Six rounds have none to spare.
        let trimmed = (rounds - 2) / 5;
        values.sort_by(f64::total_cmp);
        let kept = &values[trimmed..rounds - trimmed];
        let count = kept.len() as f64;

        let winsorized = || values.iter().map(|value| value.clamp(kept[0], kept[kept.len() - 1]));
        let centre = winsorized().sum::<f64>() / rounds as f64;
        let squares: f64 = winsorized().map(|value| (value - centre).powi(2)).sum();

        let mean = kept.iter().sum::<f64>() / count;
        Estimate {
            rounds,
            mean,
            shown: mean,
            variance: squares / (count * (count - 1.0)),
            degrees_of_freedom: count - 1.0,
        }
    }

    pub(crate) fn ratio(self) -> f64 {
        self.shown.exp()
    }

    pub(crate) fn inverse(self) -> Estimate {
        Estimate { mean: -self.mean, shown: -self.shown, ..self }
    }

    pub(crate) fn standing(self) -> Standing {
        if self.is_gain() {
            Standing::Faster
        } else if self.inverse().is_gain() {
            Standing::Slower
        } else if self.excludes_gain() && self.inverse().excludes_gain() {
            Standing::Same
        } else {
            Standing::Undecided
        }
    }

    fn is_gain(self) -> bool {
        self.mean.min(self.shown) >= MARGIN.ln() && self.mean > self.half_width(DIFFERENCE_Z)
    }

    /// Returns whether a gain of 10 % is ruled out.
    pub(crate) fn excludes_gain(self) -> bool {
        (self.mean + self.half_width(EQUIVALENCE_Z)).max(self.shown) < MARGIN.ln()
    }

    /// Returns the ratio with the interval that decides about a difference, widened to contain it.
    pub(crate) fn summary(self) -> Summary {
        let half_width = self.half_width(DIFFERENCE_Z);
        let interval = Interval {
            low: (self.mean - half_width).min(self.shown).exp(),
            high: (self.mean + half_width).max(self.shown).exp(),
            confidence: CONFIDENCE,
        };
        Summary {
            count: self.rounds,
            median: self.ratio(),
            interval: interval.high.is_finite().then_some(interval),
        }
    }

    fn half_width(self, z: f64) -> f64 {
        if self.rounds < MIN_ROUNDS {
            return f64::INFINITY;
        }
        student_t(z, self.degrees_of_freedom) * self.variance.sqrt()
    }
}

/// Returns a finite logarithm, also for a slice in which nothing completed.
fn logarithm(speed: f64) -> f64 {
    if speed > 0.0 { speed.ln().clamp(-50.0, 50.0) } else { -50.0 }
}

/// Approximates the quantile of Student's t that has the same tail as the normal quantile `z` (Gleason, 2000).
fn student_t(z: f64, degrees: f64) -> f64 {
    (degrees * (z * z * (degrees - 1.5) / (degrees - 1.0).powi(2)).exp_m1()).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_match_published_tables() {
        for (z, degrees, t) in
            [(3.291, 5.0, 6.869), (3.291, 20.0, 3.850), (2.326, 5.0, 3.365), (2.326, 10.0, 2.764)]
        {
            assert!((student_t(z, degrees) / t - 1.0).abs() < 0.02, "{z} with {degrees} degrees");
        }
    }

    #[test]
    fn a_verdict_needs_the_margin_the_interval_and_six_rounds() {
        let cases: [(&[f64], Standing); 8] = [
            (&[1.11; 6], Standing::Faster),
            (&[1.09; 6], Standing::Same),
            (&[0.9; 6], Standing::Slower),
            (&[9.0; 5], Standing::Undecided),
            (&[], Standing::Undecided),
            (&[2.0, 1.6, 1.5, 1.4, 1.3, 0.9], Standing::Undecided),
            (&[0.7, 1.3, 0.8, 1.2, 0.9, 1.1], Standing::Undecided),
            (&[2.0, 2.1, 1.9, 2.0, 2.1, 1.9, 2.0, 0.0], Standing::Faster),
        ];
        for (speeds, expected) in cases {
            assert_eq!(Estimate::paired(speeds, &[1.0; 8]).standing(), expected, "{speeds:?}");
            assert_eq!(Estimate::unpaired(speeds, &[1.0; 8]).standing(), expected, "{speeds:?}");
        }
    }
}
