//! The time series of a continuous run, and the test for a steady state.
//!
//! Like fio's `steadystate`, the test for a steady state fits a line to all points after the ramp. Throughput must change by at most 10 % along it,
//! and the machine's dirty data by at most 10 % of the data written or 32 MB. The median latencies of the two halves must be within a factor of 1.5.
//!
//! `--soak` makes each slice as long as the given duration. About its first sixth is a ramp, which is drawn but not compared. The rest is
//! divided into 6 to 30 windows, which share the cost of the final sync. Consecutive windows are not independent, and the machine can
//! change between two slices. A verdict therefore uses one median for each slice, and needs six rounds.

use serde::{Deserialize, Serialize};

use crate::stats::Summary;

/// The fewest points after the ramp from which a trend is judged.
const MIN_POINTS: usize = 10;
/// The largest steady change in throughput, and in dirty data relative to the data written.
const MAX_TREND: f64 = 0.1;
/// A change in dirty bytes that other programs can cause, and that therefore never counts as drift.
const MIN_DIRTY_TREND: f64 = 32e6;
/// The largest steady ratio between the median latencies of the two halves of a run.
const MAX_LATENCY_RATIO: f64 = 1.5;

/// The measurements of a consumer that reads near the oldest retained data. They exclude the ramp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LaggingConsumer {
    /// The records that it verified per second. This is the producer's rate if it keeps up.
    pub(crate) records_per_second: f64,
    /// Its mean distance from the ends of the logs, summed over all partitions.
    pub(crate) lag_bytes: f64,
    /// The bytes that its fetches read from a device, per byte that it received.
    pub(crate) device_reads_per_byte: Option<f64>,
    /// The records that retention deleted before it had read them.
    pub(crate) skipped_records: u64,
}

/// One continuous run of one candidate. Times are in seconds from its start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Series {
    /// The length of the start that is excluded from comparisons.
    pub(crate) ramp_seconds: f64,
    /// Measurements at equal intervals, including the ramp.
    pub(crate) points: Vec<Point>,
    /// The times at which a partition started a new segment. With many partitions, they are noticed in turn.
    pub(crate) rolls: Vec<f64>,
    /// The times at which retention or compaction removed segments of a partition.
    pub(crate) deletions: Vec<f64>,
    /// The number of records that compaction removed.
    pub(crate) compacted_records: u64,
    /// The measured writers' throughput over the whole run, including the ramp and the final sync.
    pub(crate) bytes_per_second: f64,
    /// The throughput of the other writers as a fraction of their specified rate, if there are any.
    pub(crate) neighbour_share: Option<f64>,
    /// The 99th percentile of all appends after the ramp, in microseconds.
    pub(crate) p99_us: f64,
    /// The longest append after the ramp, in microseconds.
    pub(crate) max_us: f64,
    /// The 99th percentile of the time from an append until a tailing consumer has it, if there is one.
    pub(crate) delivery_p99_us: Option<f64>,
    /// The consumer that reads near the oldest retained data, if there is one.
    pub(crate) lagging_consumer: Option<LaggingConsumer>,
}

/// The measurements of one interval of a [`Series`]. An append belongs to the interval in which it completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Point {
    /// The end of the interval.
    pub(crate) seconds: f64,
    /// The throughput of the measured writers.
    pub(crate) bytes_per_second: f64,
    /// The throughput of the other writers.
    pub(crate) neighbour_bytes_per_second: f64,
    /// The median latency in microseconds, or `None` if no append completed.
    pub(crate) p50_us: Option<f64>,
    /// The 99th percentile of the latency.
    pub(crate) p99_us: Option<f64>,
    /// The highest latency.
    pub(crate) max_us: Option<f64>,
    /// The CPU time of the process per second.
    pub(crate) cpu_cores: f64,
    /// The machine's page cache that is dirty or under writeback.
    pub(crate) dirty_bytes: Option<u64>,
    /// The resident anonymous memory of the process.
    pub(crate) memory_bytes: Option<u64>,
    /// The number of file descriptors of the process.
    pub(crate) open_files: Option<u64>,
}

impl Series {
    /// Returns the quantities that still drift after the ramp. The run reached a steady state if there are none.
    ///
    /// Returns `None` if there are too few points to judge.
    pub(crate) fn drifting(&self) -> Option<Vec<&'static str>> {
        let points: Vec<_> = self.points.iter().filter(|point| point.seconds > self.ramp_seconds).collect();
        if points.len() < MIN_POINTS {
            return None;
        }
        let rates: Vec<_> =
            points.iter().map(|p| p.bytes_per_second + p.neighbour_bytes_per_second).collect();
        let mean_rate = rates.iter().sum::<f64>() / rates.len() as f64;
        let written = mean_rate * (points[points.len() - 1].seconds - points[0].seconds);
        let dirty: Vec<_> = points.iter().map(|point| point.dirty_bytes.unwrap_or(0) as f64).collect();
        let median = |half: &[&Point]| {
            Summary::of(&half.iter().filter_map(|point| point.p50_us).collect::<Vec<_>>()).map(|s| s.median)
        };
        let (early, late) = points.split_at(points.len() / 2);
        let latency = median(early).zip(median(late));
        let checks = [
            ("throughput", trend(&rates).abs() > MAX_TREND * mean_rate),
            ("latency", latency.is_none_or(|(a, b)| a.max(b) > MAX_LATENCY_RATIO * a.min(b))),
            ("dirty data", trend(&dirty).abs() > MIN_DIRTY_TREND.max(MAX_TREND * written)),
        ];
        Some(checks.into_iter().filter_map(|(name, drifts)| drifts.then_some(name)).collect())
    }
}

/// Returns the change from the first value to the last along their least-squares line.
fn trend(values: &[f64]) -> f64 {
    let middle = (values.len() as f64 - 1.0) / 2.0;
    let distances = || (0..values.len()).map(|index| index as f64 - middle);
    let covariance: f64 = distances().zip(values).map(|(x, y)| x * y).sum();
    2.0 * middle * covariance / distances().map(|x| x * x).sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drifting(seconds: u32, change: fn(&mut Point)) -> Option<Vec<&'static str>> {
        let point = |second| Point {
            seconds: f64::from(second),
            bytes_per_second: 1e8,
            p50_us: Some(100.0),
            ..Point::default()
        };
        let mut points: Vec<_> = (1..=seconds).map(point).collect();
        points.iter_mut().for_each(change);
        Series { ramp_seconds: 10.0, points, ..Series::default() }.drifting()
    }

    #[test]
    fn a_slow_ramp_and_a_sawtooth_of_dirty_data_are_steady() {
        let change = |point: &mut Point| {
            point.dirty_bytes = Some(point.seconds as u64 % 5 * 100_000_000);
            point.bytes_per_second *= (point.seconds / 10.0).min(1.0);
        };
        assert_eq!(drifting(60, change), Some(vec![]));
    }

    #[test]
    fn each_drifting_quantity_is_named() {
        assert_eq!(drifting(60, |p| p.bytes_per_second -= p.seconds * 3e5), Some(vec!["throughput"]));
        assert_eq!(drifting(60, |p| p.p50_us = Some(p.seconds)), Some(vec!["latency"]));
        assert_eq!(
            drifting(60, |p| p.dirty_bytes = Some((p.seconds * 5e7) as u64)),
            Some(vec!["dirty data"])
        );
    }

    #[test]
    fn a_short_run_is_not_judged() {
        assert_eq!(drifting(19, |_| {}), None);
    }
}
