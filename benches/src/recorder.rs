//! The samples of resource use and latency that a candidate collects during its slices.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::device::DeviceWork;
use crate::series::Series;
use crate::stats::Summary;
use crate::usage::Usage;

/// The batches that consumers have received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delivery {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    pub(crate) delay_ns: Option<Histogram<u64>>,
}

impl Delivery {
    pub(crate) fn add_batch(&mut self, records: u64, bytes: u64, delay_ns: u64) {
        self.records += records;
        self.bytes += bytes;
        self.delay_ns.get_or_insert_with(histogram).saturating_record(delay_ns);
    }

    pub(crate) fn merge(&mut self, other: Delivery) {
        self.records += other.records;
        self.bytes += other.bytes;
        merge(&mut self.delay_ns, other.delay_ns);
    }
}

/// The least-squares line through the latencies of a slice, over the times at which the appends were due.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DelayTrend {
    /// The number of appends, and the sums of x, y, x² and xy.
    sums: [f64; 5],
}

impl DelayTrend {
    pub(crate) fn add(&mut self, due: Duration, latency: Duration) {
        let (x, y) = (due.as_secs_f64(), latency.as_secs_f64());
        self.merge(DelayTrend { sums: [1.0, x, y, x * x, x * y] });
    }

    pub(crate) fn merge(&mut self, other: DelayTrend) {
        self.sums.iter_mut().zip(other.sums).for_each(|(sum, more)| *sum += more);
    }

    fn slope(self) -> Option<f64> {
        let [count, x, y, xx, xy] = self.sums;
        Some((count * xy - x * y) / (count * xx - x * x)).filter(|slope| slope.is_finite())
    }
}

/// The samples of one candidate. They become its `details` in the report.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pub(crate) bytes: u64,
    pub(crate) units: u64,
    pub(crate) cpu: Vec<f64>,
    pub(crate) cache: Vec<f64>,
    pub(crate) latency_ns: Option<Histogram<u64>>,
    pub(crate) ring_share: Vec<f64>,
    pub(crate) io_calls: Vec<f64>,
    pub(crate) cache_bytes: Vec<f64>,
    pub(crate) device_bytes: Vec<f64>,
    pub(crate) device_flushes: Vec<f64>,
    pub(crate) read_ns: Option<Histogram<u64>>,
    pub(crate) read_rates: Vec<f64>,
    pub(crate) read_device_bytes: Vec<f64>,
    pub(crate) delivery: Delivery,
    pub(crate) delivery_device_reads: Vec<f64>,
    pub(crate) delay_growth: Vec<f64>,
    pub(crate) series: Vec<Series>,
    pub(crate) interfaces: Vec<String>,
    pub(crate) interface_trials: Vec<(String, Summary)>,
    pub(crate) index_bytes_per_gib: Option<f64>,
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
        self.cpu.push(per_gib(cpu_seconds, bytes as f64));
        self.cache.extend(cache_growth.map(|growth| growth as f64 / bytes as f64));
        self.record_latencies(latencies);
    }

    pub(crate) fn record_latencies(&mut self, latencies: &[Duration]) {
        for latency in latencies {
            self.latency_ns.get_or_insert_with(histogram).saturating_record(latency.as_nanos() as u64);
        }
    }

    pub(crate) fn record_trend(&mut self, trend: DelayTrend) {
        self.delay_growth.extend(trend.slope());
    }

    /// Records a run that has moved `bytes`. Each of `cpu_seconds_per_gib` is the process's time in one part of it.
    pub(crate) fn record_usage(&mut self, units: u64, bytes: u64, cpu_seconds_per_gib: &[f64], usage: Usage) {
        if bytes == 0 {
            return;
        }
        self.bytes += bytes;
        self.units += units;

        let gib = bytes as f64 / f64::from(1 << 30);
        let kernel = usage.kernel_seconds.unwrap_or(0.0) / gib;
        self.cpu.extend(cpu_seconds_per_gib.iter().map(|process| process + kernel));

        if let Some(growth) = usage.page_cache {
            self.record_cache(growth, bytes);
        }

        if let Some(plain) = usage.plain_calls {
            self.ring_share
                .push(usage.ring_operations as f64 / (usage.ring_operations + plain).max(1) as f64);
            self.io_calls.push((plain + usage.ring_calls + usage.other_calls) as f64 / gib);
        }
    }

    /// Records that the page cache has grown by `growth` for `bytes` of data.
    pub(crate) fn record_cache(&mut self, growth: u64, bytes: u64) {
        self.cache.push(growth as f64 / bytes.max(1) as f64);
        self.cache_bytes.push(growth as f64);
    }

    /// Records the work of the device for a run that has moved `bytes`.
    pub(crate) fn record_device(&mut self, bytes: u64, work: DeviceWork) {
        if bytes == 0 {
            return;
        }
        let per_byte = |count: u64| count as f64 / bytes as f64;
        self.device_bytes.extend(work.bytes.map(per_byte));
        self.device_flushes.extend(work.flushes.map(|flushes| per_byte(flushes) * f64::from(1 << 30)));
    }

    /// Adds the latencies of reads, in nanoseconds.
    pub(crate) fn record_reads(&mut self, read_ns: Option<Histogram<u64>>) {
        merge(&mut self.read_ns, read_ns);
    }

    /// Adds the latencies of appends, in nanoseconds.
    pub(crate) fn record_appends(&mut self, latency_ns: Histogram<u64>) {
        merge(&mut self.latency_ns, Some(latency_ns));
    }

    /// Adds the delays of a store's tailing consumer, in nanoseconds.
    pub(crate) fn record_delays(&mut self, delay_ns: Option<Histogram<u64>>) {
        merge(&mut self.delivery.delay_ns, delay_ns);
    }

    /// Records the number of reads in a run.
    pub(crate) fn record_read_rate(&mut self, reads: u64, elapsed: Duration, usage: Usage) {
        if reads > 0 {
            self.read_rates.push(reads as f64 / elapsed.as_secs_f64());
            self.read_device_bytes.extend(usage.device_reads.map(|bytes| bytes as f64 / reads as f64));
        }
    }

    /// Records the consumers of a run that has read `device_reads` bytes from devices.
    pub(crate) fn record_delivery(&mut self, delivery: Delivery, device_reads: Option<u64>) {
        self.delivery_device_reads.extend(device_reads.map(|bytes| bytes as f64 / delivery.bytes as f64));
        self.delivery.merge(delivery);
    }

    /// Adds later rounds of the same candidate.
    pub(crate) fn extend(&mut self, later: Recorder) {
        let Recorder {
            bytes,
            units,
            cpu,
            cache,
            latency_ns,
            ring_share,
            io_calls,
            cache_bytes,
            device_bytes,
            device_flushes,
            read_ns,
            read_rates,
            read_device_bytes,
            delivery,
            delivery_device_reads,
            delay_growth,
            series,
            interfaces,
            interface_trials,
            index_bytes_per_gib,
        } = later;
        self.bytes += bytes;
        self.units += units;
        self.cpu.extend(cpu);
        self.cache.extend(cache);
        self.ring_share.extend(ring_share);
        self.io_calls.extend(io_calls);
        self.cache_bytes.extend(cache_bytes);
        self.device_bytes.extend(device_bytes);
        self.device_flushes.extend(device_flushes);
        self.record_reads(read_ns);
        self.read_rates.extend(read_rates);
        self.read_device_bytes.extend(read_device_bytes);
        self.delivery.merge(delivery);
        self.delivery_device_reads.extend(delivery_device_reads);
        self.delay_growth.extend(delay_growth);
        merge(&mut self.latency_ns, latency_ns);
        self.series.extend(series);

        // These describe the candidate, and are the same in every round.
        self.interfaces = interfaces;
        self.interface_trials = interface_trials;
        self.index_bytes_per_gib = index_bytes_per_gib;
    }
}

pub(crate) fn per_gib(amount: f64, bytes: f64) -> f64 {
    amount * f64::from(1 << 30) / bytes
}

pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(u64::MAX, 3).expect("three digits are a valid precision")
}

fn merge(all: &mut Option<Histogram<u64>>, later: Option<Histogram<u64>>) {
    let Some(later) = later.filter(|ns| !ns.is_empty()) else { return };
    match all {
        Some(all) => all.add(later).expect("the histograms have the same range"),
        None => *all = Some(later),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backlog_makes_the_delay_grow() {
        let slope = |latency_ms: fn(u64) -> u64| {
            let mut trend = DelayTrend::default();
            (0..3000)
                .for_each(|ms| trend.add(Duration::from_millis(ms), Duration::from_millis(latency_ms(ms))));
            trend.slope().unwrap()
        };

        // An append waits for the rest of one sync of 60 ms, and then for its own.
        assert!(slope(|due| 120 - due % 60).abs() < 0.001);
        assert!((slope(|due| 120 - due % 60 + due / 10) - 0.1).abs() < 0.001);
    }
}
