//! Resource use and latency distributions of append workloads.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::series::Series;
use crate::stats::Summary;

const PERCENTILES: [f64; 6] = [50.0, 75.0, 90.0, 95.0, 99.0, 99.9];

/// Measurements of one candidate in addition to its speed.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Details {
    /// The mean number of bytes written per counted unit.
    pub bytes_per_unit: f64,
    /// CPU seconds of the whole process per GiB written.
    pub cpu_seconds_per_gib: Option<Summary>,
    /// The growth of the machine's page cache per byte written.
    pub page_cache_growth: Option<Summary>,
    /// Pairs of a percentile and its latency in microseconds, over all rounds. Empty without a fixed arrival rate.
    pub latency_percentiles_us: Vec<(f64, f64)>,
    /// The time series of each round of a continuous workload.
    pub series: Vec<Series>,
}

/// An accumulator for [`Details`].
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    bytes: u64,
    units: u64,
    cpu: Vec<f64>,
    cache: Vec<f64>,
    latency_ns: Option<Histogram<u64>>,
}

impl Recorder {
    pub(crate) fn record(
        &mut self,
        units: u64,
        cpu_seconds: f64,
        bytes: u64,
        cache_growth: Option<u64>,
        latencies: &[Duration],
    ) {
        self.bytes += bytes;
        self.units += units;
        self.cpu.push(cpu_seconds * f64::from(1 << 30) / bytes as f64);
        self.cache.extend(cache_growth.map(|growth| growth as f64 / bytes as f64));
        for latency in latencies {
            let new = || Histogram::new_with_max(u64::MAX, 3).expect("three digits are a valid precision");
            self.latency_ns.get_or_insert_with(new).saturating_record(latency.as_nanos() as u64);
        }
    }

    pub(crate) fn finish(self) -> Details {
        let percentiles =
            |ns: Histogram<u64>| PERCENTILES.map(|p| (p, ns.value_at_percentile(p) as f64 / 1e3));
        Details {
            bytes_per_unit: self.bytes as f64 / self.units.max(1) as f64,
            cpu_seconds_per_gib: Summary::of(&self.cpu),
            page_cache_growth: Summary::of(&self.cache),
            latency_percentiles_us: self.latency_ns.into_iter().flat_map(percentiles).collect(),
            series: Vec::new(),
        }
    }
}

/// Returns the size of the machine's page cache, if the system reports it.
pub(crate) fn page_cache_bytes() -> Option<u64> {
    proc_bytes("/proc/meminfo", &["Cached:"])
}

/// Returns the sum of the sizes that a file such as `/proc/meminfo` lists under `keys`.
pub(crate) fn proc_bytes(path: &str, keys: &[&str]) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let kib = |key| text.lines().find_map(|line| line.strip_prefix(key)?.strip_suffix("kB"));
    keys.iter().map(|&key| kib(key)?.trim().parse::<u64>().ok().map(|kib| kib << 10)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_are_relative_to_the_bytes_written() {
        let mut recorder = Recorder::default();
        let latencies: Vec<_> = (1..=1000).map(Duration::from_nanos).collect();
        recorder.record(1 << 17, 0.25, 1 << 29, Some(1 << 27), &latencies);
        let details = recorder.finish();
        assert_eq!(details.bytes_per_unit, 4096.0);
        assert_eq!(details.cpu_seconds_per_gib.unwrap().median, 0.5);
        assert_eq!(details.page_cache_growth.unwrap().median, 0.25);
        assert_eq!(details.latency_percentiles_us[0], (50.0, 0.5));
    }
}
