//! Medians with distribution-free confidence intervals.
//!
//! Timings on a shared machine drift and are not normally distributed, so means and standard deviations mislead.
//! Candidates run in alternating slices, and each round gives one ratio in which slow drift cancels out.
//! The interval for the median comes from inverting the sign test.
//! Both of its bounds are measured values.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The minimum confidence of the interval from [`Summary::of`].
pub(crate) const CONFIDENCE: f64 = 0.95;

/// The median of some values and an interval around it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Summary {
    /// How many values there were.
    pub(crate) count: usize,
    /// The median. For an even count, the mean of the two middle values.
    pub(crate) median: f64,
    /// The interval, or `None` where there are too few values for [`CONFIDENCE`] (fewer than six).
    pub(crate) interval: Option<Interval>,
}

/// A confidence interval for a median.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Interval {
    /// The lower bound.
    pub(crate) low: f64,
    /// The upper bound.
    pub(crate) high: f64,
    /// The actual confidence, at least [`CONFIDENCE`].
    pub(crate) confidence: f64,
}

impl Summary {
    /// Summarises `values`, or returns `None` if there are none. The order does not matter.
    ///
    /// The result is always finite. A ratio to a slice without progress is infinite: it keeps its rank, but gives no bound and no
    /// median. An undefined value, such as the ratio of two such slices, is left out.
    pub(crate) fn of(values: &[f64]) -> Option<Summary> {
        let mut sorted = values.to_vec();
        sorted.retain(|value| !value.is_nan());
        sorted.sort_by(f64::total_cmp);
        let count = sorted.len();
        let middle = *sorted.get(count / 2)?;
        let median = if count % 2 == 1 { middle } else { (sorted[count / 2 - 1] + middle) / 2.0 };
        let interval = rank(count, CONFIDENCE).map(|(k, confidence)| Interval {
            low: sorted[k - 1],
            high: sorted[count - k],
            confidence,
        });

        let interval = interval.filter(|interval| interval.low.is_finite() && interval.high.is_finite());
        median.is_finite().then_some(Summary { count, median, interval })
    }

    /// Summarises the ratios of two sequences of measurements, paired by round.
    pub(crate) fn of_ratios(
        of: impl IntoIterator<Item = f64>,
        to: impl IntoIterator<Item = f64>,
    ) -> Option<Summary> {
        Summary::of(&of.into_iter().zip(to).map(|(of, to)| of / to).collect::<Vec<_>>())
    }

    /// Compares the interval with `goal`, a minimum ratio.
    pub(crate) fn against(&self, goal: f64) -> Verdict {
        match self.interval {
            Some(interval) if interval.high < goal => Verdict::Missed,
            Some(interval) if interval.low >= goal => Verdict::Met,
            _ => Verdict::Open,
        }
    }
}

/// Formats the median and its interval as `0.91 [0.83, 0.95]`. The default precision is 2.
impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = f.precision().unwrap_or(2);
        write!(f, "{:.decimals$}", self.median)?;
        self.interval
            .map_or(Ok(()), |Interval { low, high, .. }| write!(f, " [{low:.decimals$}, {high:.decimals$}]"))
    }
}

/// The result of comparing a [`Summary`] with a goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    /// The whole interval is at or above the goal.
    Met,
    /// The whole interval is below the goal.
    Missed,
    /// The interval contains the goal, or there are too few values for an interval.
    Open,
}

/// Returns the largest `k` for which the `k`-th smallest and largest of `count` values enclose the median with at
/// least `confidence`, and the actual confidence. Returns `None` if there is no such `k`.
///
/// The number of values below the median is binomial with probability one half; the interval misses when it is below `k`
/// or above `count - k`.
fn rank(count: usize, confidence: f64) -> Option<(usize, f64)> {
    // A logarithm, because P(X = 0) underflows above 1074 values.
    let mut log_term = -(count as f64);
    let mut below = 0.0; // P(X < k)
    let mut best = None;
    for k in 1..=count / 2 {
        below += log_term.exp2();
        let reached = 1.0 - 2.0 * below;
        if reached < confidence {
            break;
        }
        best = Some((k, reached));
        log_term += ((count - k + 1) as f64 / k as f64).log2();
    }
    best
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hasher};

    use super::*;

    #[test]
    fn ranks_match_published_tables() {
        // Conover, Practical Nonparametric Statistics: sign-test limits at 95 %.
        let expected = [
            (5, None),
            (6, Some(1)),
            (9, Some(2)),
            (12, Some(3)),
            (15, Some(4)),
            (20, Some(6)),
            (30, Some(10)),
        ];
        for (count, k) in expected {
            assert_eq!(rank(count, 0.95).map(|(k, _)| k), k, "{count} values");
        }
        assert_eq!(rank(2000, 0.95).unwrap().0, 956);
        let (_, confidence) = rank(15, 0.95).unwrap();
        assert!((confidence - 0.9648).abs() < 1e-4, "{confidence}");
    }

    #[test]
    fn the_median_of_an_even_number_is_the_mean_of_the_middle_two() {
        assert_eq!(Summary::of(&[4.0, 1.0, 3.0, 2.0]).unwrap().median, 2.5);
        assert_eq!(Summary::of(&[3.0, 1.0, 2.0]).unwrap().median, 2.0);
        assert_eq!(Summary::of(&[7.0]), Some(Summary { count: 1, median: 7.0, interval: None }));
        assert_eq!(Summary::of(&[]), None);
    }

    #[test]
    fn bounds_are_measured_values_at_mirrored_ranks() {
        let values: Vec<f64> = (1..=15).rev().map(f64::from).collect();
        let interval = Summary::of(&values).unwrap().interval.unwrap();
        assert_eq!((interval.low, interval.high), (4.0, 12.0));
        assert_eq!(Summary::of(&values).unwrap().to_string(), "8.00 [4.00, 12.00]");
        assert_eq!(format!("{:.0}", Summary::of(&values[..3]).unwrap()), "14");
    }

    #[test]
    fn a_slice_without_progress_gives_no_infinite_figure() {
        let one_stall = Summary::of_ratios([2.0; 6], [1.0, 1.0, 0.0, 1.0, 1.0, 1.0]);
        let both_stall = Summary::of_ratios([2.0, 0.0], [1.0, 0.0]);

        assert_eq!(one_stall, Some(Summary { count: 6, median: 2.0, interval: None }));
        assert_eq!(both_stall, Some(Summary { count: 1, median: 2.0, interval: None }));
        assert_eq!(Summary::of_ratios([2.0; 3], [0.0, 0.0, 1.0]), None);
    }

    #[test]
    fn an_outlier_moves_neither_median_nor_bounds() {
        let mut values: Vec<f64> = (1..=15).map(|i| 1.0 + f64::from(i) / 1000.0).collect();
        let before = Summary::of(&values).unwrap();
        values[14] = 1e9;
        assert_eq!(Summary::of(&values).unwrap(), before);
    }

    #[test]
    fn the_interval_covers_the_median_at_its_stated_confidence() {
        // Skewed values with the median 1: 2^(u) for u even around 0, squared on one side.
        let mut random = DefaultHasher::new();
        let trials = 4000;
        let covered = (0..trials)
            .filter(|_| {
                let values: Vec<f64> = (0..15)
                    .map(|_| {
                        random.write_u8(5);
                        let u = random.finish() as f64 / u64::MAX as f64 - 0.5;
                        if u > 0.0 { (20.0 * u).exp() } else { u.exp() }
                    })
                    .collect();
                let interval = Summary::of(&values).unwrap().interval.unwrap();
                interval.low <= 1.0 && 1.0 <= interval.high
            })
            .count();
        let share = covered as f64 / f64::from(trials);
        assert!((0.955..0.975).contains(&share), "{share}");
    }

    #[test]
    fn a_goal_is_missed_only_if_the_whole_interval_is_below_it() {
        let summary = |low, high| Summary {
            count: 15,
            median: 1.0,
            interval: Some(Interval { low, high, confidence: 0.96 }),
        };
        assert_eq!(summary(0.8, 0.89).against(0.9), Verdict::Missed);
        assert_eq!(summary(0.8, 0.91).against(0.9), Verdict::Open);
        assert_eq!(summary(0.9, 0.95).against(0.9), Verdict::Met);
        assert_eq!(Summary { interval: None, ..summary(0.0, 0.0) }.against(0.9), Verdict::Open);
    }
}
