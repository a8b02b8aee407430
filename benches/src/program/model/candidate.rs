//! The entry of one candidate in `report.json`, and the figures that follow from it.

use serde::{Deserialize, Serialize};

use super::details::{self, Details};
use crate::contest::{Latency, Slice, Turns};
use crate::program::field::{KEPT_UP, Rounds};
use crate::program::trade_offs::Properties;
use crate::series::Series;
use crate::stats::Summary;

/// A backend or, without a reference, a bare loop.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Candidate {
    pub(crate) name: String,
    pub(crate) reference: Option<String>,
    /// The development target for its ratio.
    pub(crate) goal: Option<f64>,
    /// Units per second. Unlike the ratios, this varies with the load on the machine.
    rate: Option<Summary>,
    /// The speed divided by the reference's speed in the same round.
    #[serde(rename = "ratio")]
    pub(crate) median_ratio: Option<Summary>,
    /// Units per CPU second divided by the reference's in the same round.
    pub(crate) cpu_ratio: Option<Summary>,
    /// The speed divided by that of the first candidate that is not a reference.
    pub(crate) to_first: Option<Summary>,
    pub(crate) latency: Option<Latencies>,
    /// The slices, round by round.
    pub(super) slices: Vec<Slice>,
    #[serde(default, with = "details")]
    pub(crate) details: Details,

    /// The name, numbered if it repeats within the scenario.
    #[serde(skip)]
    pub(crate) label: String,
    /// The name in tables and charts.
    #[serde(skip)]
    pub(crate) column: String,
    /// The ratio to the reference in tables and charts.
    #[serde(skip)]
    pub(crate) ratio: Option<Summary>,
    #[serde(skip)]
    pub(crate) rounds: Rounds,
    #[serde(skip)]
    pub(crate) properties: Properties,
    /// Whether it is a backend that stores nothing in files.
    #[serde(skip)]
    pub(crate) is_in_memory: bool,
}

/// The latencies of the slices at a fixed rate, in microseconds.
///
/// A median of slices hides rare stalls. [`Details::latency_percentiles_us`] has the percentiles of all appends.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Latencies {
    pub(crate) p50_us: Summary,
    pub(crate) p99_us: Summary,
    /// The maximum over all slices.
    pub(crate) max_us: f64,
}

impl Latencies {
    fn of(slices: &[Slice]) -> Option<Latencies> {
        let each = || slices.iter().filter_map(|slice| slice.latency);
        let over = |of: fn(Latency) -> f64| Summary::of(&each().map(of).collect::<Vec<_>>());
        Some(Latencies {
            p50_us: over(|latency| latency.p50_us)?,
            p99_us: over(|latency| latency.p99_us)?,
            max_us: each().map(|latency| latency.max_us).fold(0.0, f64::max),
        })
    }
}

impl Candidate {
    /// Summarises the turns of the candidate at `index`.
    pub(super) fn of(all: &[Turns], index: usize) -> Candidate {
        let own = &all[index];
        let reference = own.reference.map(|index| &all[index]);
        let first_backend = all[..index].iter().find(|other| other.reference.is_some());
        let first_backend = first_backend.filter(|_| reference.is_some());

        Candidate {
            name: own.name.clone(),
            reference: reference.map(|reference| reference.name.clone()),
            goal: own.goal,
            rate: Summary::of(&Vec::from_iter(own.slices.iter().map(Slice::rate))),
            median_ratio: reference.and_then(|reference| own.ratio_to(reference, Slice::speed)),
            cpu_ratio: reference.and_then(|reference| own.ratio_to(reference, Slice::cpu_rate)),
            to_first: first_backend.and_then(|first| own.ratio_to(first, Slice::speed)),
            latency: Latencies::of(&own.slices),
            slices: own.slices.clone(),
            details: Details::of(&own.samples),
            ..Candidate::default()
        }
    }

    /// Returns one value for each round. The `windows` of a soak's turn are not independent, so they count once.
    pub(super) fn by_round(&self, windows: usize) -> Rounds {
        let median =
            |turn: &[Slice]| Some(Summary::of(&Vec::from_iter(turn.iter().map(Slice::speed)))?.median);
        let speeds = Vec::from_iter(self.slices.chunks(windows).filter_map(median));
        let stream_shares = self
            .details
            .series
            .iter()
            .take(speeds.len())
            .filter_map(|series| series.neighbour_share)
            .collect();

        let figure = self.figure().map(|figure| figure.median);
        let units: f64 = self.slices.iter().map(|slice| slice.units as f64).sum();
        let seconds: f64 = self.slices.iter().map(|slice| slice.seconds).sum();
        let (shown_speed, total_speed) = if self.is_paced() {
            (figure.map(f64::recip), figure.map(f64::recip))
        } else {
            (figure, (seconds > 0.0).then(|| units / seconds))
        };
        Rounds { speeds, stream_shares, shown_speed, total_speed, recurring_stall_us: self.recurring_stall() }
    }

    /// Returns the second longest of the longest appends of each round. One or two runs are divided into their steps, and the
    /// calmer run counts.
    fn recurring_stall(&self) -> Option<f64> {
        let second_longest = |mut longest: Vec<f64>| {
            longest.sort_by(|a, b| b.total_cmp(a));
            longest.get(1).copied()
        };
        let within = |run: &Series| {
            let measured = run.points.iter().filter(|point| point.seconds > run.ramp_seconds);
            second_longest(measured.filter_map(|point| point.max_us).collect())
        };

        match &self.details.series[..] {
            [] => {
                second_longest(self.slices.iter().filter_map(|slice| Some(slice.latency?.max_us)).collect())
            }
            few @ ([_] | [_, _]) => few.iter().filter_map(within).reduce(f64::min),
            all => second_longest(all.iter().map(|series| series.max_us).collect()),
        }
    }

    /// Returns whether its appends arrived at a fixed rate.
    fn is_paced(&self) -> bool {
        self.slices.iter().any(|slice| slice.latency.is_some())
    }

    /// Returns the p99 of all appends in microseconds.
    pub(crate) fn p99(&self) -> Option<f64> {
        self.details
            .latency_percentiles_us
            .iter()
            .find(|(percentile, _)| *percentile == 99.0)
            .map(|&(_, us)| us)
    }

    fn paced_p99(&self) -> Option<f64> {
        self.p99().filter(|&us| us > 0.0 && self.is_paced())
    }

    /// Returns the speed in each slice or window. Higher is better.
    pub(crate) fn speeds(&self) -> impl ExactSizeIterator<Item = f64> {
        self.slices.iter().map(Slice::speed)
    }

    /// Returns the completed units per second in each slice or window.
    pub(crate) fn rates(&self) -> impl Iterator<Item = f64> {
        self.slices.iter().map(Slice::rate)
    }

    pub(crate) fn median_speed(&self) -> f64 {
        Summary::of(&self.speeds().collect::<Vec<_>>()).map_or(0.0, |speed| speed.median)
    }

    /// Returns the median of the units per second or, at a fixed arrival rate, the p99 of all appends in microseconds.
    pub(crate) fn figure(&self) -> Option<Summary> {
        if let Some(us) = self.paced_p99() {
            return Summary::of(&[us]);
        }
        Summary::of(&self.slices.iter().map(Slice::figure).collect::<Vec<_>>())
    }

    /// Returns the microseconds of CPU time per counted operation.
    pub(crate) fn cpu_per_operation(&self) -> Option<Summary> {
        let factor = self.bytes_per_unit()? / f64::from(1 << 30) * 1e6;
        let mut cpu = self.details.cpu_seconds_per_gib?;
        cpu.median *= factor;
        if let Some(interval) = &mut cpu.interval {
            interval.low *= factor;
            interval.high *= factor;
        }
        Some(cpu)
    }

    pub(crate) fn bytes_per_unit(&self) -> Option<f64> {
        Some(self.details.bytes_per_unit).filter(|&bytes| bytes > 0.0)
    }

    /// Returns the median of a figure over the rounds of a continuous workload.
    pub(crate) fn median(&self, of: impl Fn(&Series) -> Option<f64>) -> Option<f64> {
        Some(Summary::of(&self.details.series.iter().filter_map(of).collect::<Vec<_>>())?.median)
    }

    pub(crate) fn neighbour_share(&self) -> Option<f64> {
        self.median(|series| series.neighbour_share)
    }

    /// Returns the bytes per second of a reader that catches up next to the workload. It is the only neighbour without a planned rate.
    pub(crate) fn catch_up_rate(&self) -> Option<f64> {
        self.median(|series| {
            let total: f64 = series.points.iter().map(|point| point.neighbour_bytes_per_second).sum();
            (series.neighbour_share.is_none() && total > 0.0).then(|| total / series.points.len() as f64)
        })
    }

    /// Returns whether the neighbouring stream wrote clearly less than planned.
    pub(crate) fn falls_behind(&self) -> bool {
        self.neighbour_share().is_some_and(|share| share < KEPT_UP)
    }

    /// Returns the longest append in microseconds. A soak's ramp does not count.
    pub(crate) fn longest_stall(&self) -> Option<f64> {
        let slices = self.slices.iter().filter_map(|slice| Some(slice.latency?.max_us));
        self.details.series.iter().map(|series| series.max_us).chain(slices).reduce(f64::max)
    }

    /// Returns the longest append in each round or window of a continuous workload.
    pub(crate) fn stalls(&self) -> Vec<f64> {
        let measured =
            self.details.series.iter().flat_map(|s| s.points.iter().filter(|p| p.seconds > s.ramp_seconds));
        let longest: Vec<_> = measured.map(|point| point.max_us.unwrap_or(0.0)).collect();
        let windows = longest.chunks((longest.len() / self.slices.len().max(1)).max(1));
        windows.map(|window| window.iter().copied().fold(0.0, f64::max)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_that_arrive_at_a_fixed_rate_are_compared_by_latency() {
        let slice = |p50_us, p99_us, max_us| Slice {
            units: 10,
            seconds: 1.0,
            cpu_seconds: 0.1,
            latency: Some(Latency { p50_us, p99_us, max_us }),
        };
        let slices = [5.0, 6.0, 90.0].map(|max| slice(2.0, 16.0, max)).into();
        let bare = Turns { slices: vec![slice(1.0, 4.0, 9.0); 3], ..Turns::default() };
        let backend = Turns { slices, reference: Some(0), ..Turns::default() };

        let candidate = Candidate::of(&[bare, backend], 1);

        assert_eq!(candidate.median_ratio.unwrap().median, 0.25);
        let over = candidate.latency.unwrap();
        assert_eq!((over.p50_us.median, over.p99_us.median, over.max_us), (2.0, 16.0, 90.0));
        assert!(Latencies::of(&[Slice { latency: None, ..candidate.slices[0] }]).is_none());
    }
}
