//! Chooses the rate of the stream in the mixed workload, so that it loads slow and fast disks alike.
//!
//! Before the first scenario, `stream-rolling` runs up to three times for 0.3 s on the default backend. The stream of `mixed` gets 40 % of the
//! median rate, rounded to a coarse step, and less if the disk is nearly full. `--tiny` uses 200 MiB/s.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use kseg_store::StoreBuilder;

use crate::bench::{Bench, STREAM_RATE};
use crate::program::model::Run;
use crate::program::{Result, preflight};
use crate::scenarios::rolling_stream;
use crate::stats::Summary;

/// The valid rates in MiB per second.
pub(crate) const RANGE: RangeInclusive<f64> = 1.0..=100_000.0;
pub(crate) const MIB: f64 = (1 << 20) as f64;
/// The share of the highest rate. It keeps the disk busy, and leaves room for the consumer and for slower backends.
const SHARE: f64 = 0.4;
const PROBES: usize = 3;
const PROBE_SLICE: Duration = Duration::from_millis(300);
/// The time after which no further probe starts.
const PROBE_TIME: Duration = Duration::from_secs(2);

/// Returns the rate of an earlier run, if it had such a stream. Only runs at the same rate can be compared.
pub(crate) fn of_baseline(baseline: &Run) -> Option<f64> {
    let had_stream = baseline.measured().any(|scenario| matches!(&*scenario.name, "mixed" | "catch-up"));
    let rate = baseline.stream_mib_per_second.unwrap_or(STREAM_RATE);
    (had_stream && RANGE.contains(&rate)).then_some(rate)
}

/// Returns the rate for the disk of `bench`, which has `free` bytes, and the reason for it.
pub(crate) fn for_disk(bench: &mut Bench, free: u64) -> (f64, String) {
    match highest(bench, free) {
        Ok(highest) => {
            bench.write_rate = Some(highest * MIB);
            (scale(highest, free), format!("for a disk on which a store writes {highest:.0} MiB/s"))
        }
        // The scenarios report a disk that fails.
        Err(error) => (STREAM_RATE, format!("because the disk was not measured: {error}")),
    }
}

/// Measures the MiB per second of one writer on the store's default backend, including its final sync.
fn highest(bench: &Bench, free: u64) -> Result<f64> {
    let load = rolling_stream();
    preflight::check_space(bench.dir(), load.disk_bytes(PROBE_SLICE), free)?;
    let backend = kseg_io_backends::open(StoreBuilder::DEFAULT_BACKEND)?;
    let mut work = load.entrant("probe", &backend, bench).work;

    let start = Instant::now();
    let mut rates = Vec::new();
    while rates.len() < PROBES && start.elapsed() < PROBE_TIME {
        rates.push(work.slice(PROBE_SLICE)?.rate() / MIB);
    }
    Ok(Summary::of(&rates).ok_or("no probe ran")?.median)
}

/// Returns the share of `highest`, of which one second fills at most half of the free space.
fn scale(highest: f64, free: u64) -> f64 {
    let rate = (SHARE * highest).min(free as f64 / MIB / 2.0);
    let rate = rate.clamp(*RANGE.start(), *RANGE.end());

    // Coarse steps give most runs on one disk the same workload.
    let magnitude = 10_f64.powf(rate.log10().floor());
    let step = (magnitude / 2.0).max(1.0);
    (rate / step).round() * step
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_follows_the_speed_and_the_space_of_the_disk() {
        let rates = [0.0, 8.0, 125.0, 475.0, 520.0, 3600.0].map(|highest| scale(highest, u64::MAX));
        assert_eq!(rates, [1.0, 3.0, 50.0, 200.0, 200.0, 1500.0]);
        assert_eq!(scale(3600.0, 1 << 30), 500.0);
    }
}
