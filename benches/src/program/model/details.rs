//! The object `details` of a candidate in `report.json`.

use hdrhistogram::Histogram;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::recorder::Recorder;
use crate::series::Series;
use crate::stats::Summary;

const PERCENTILES: [f64; 6] = [50.0, 75.0, 90.0, 95.0, 99.0, 99.9];

/// The resource use and the latency distributions of one candidate.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Details {
    /// The mean number of bytes written per counted unit.
    pub(crate) bytes_per_unit: f64,
    /// CPU seconds of the whole process per GiB. With [`io_calls_per_gib`](Self::io_calls_per_gib), they include the kernel's
    /// threads, if the system shows them.
    pub(crate) cpu_seconds_per_gib: Option<Summary>,
    /// The growth of the machine's page cache per byte written.
    pub(crate) page_cache_growth: Option<Summary>,
    /// Pairs of a percentile and its latency in microseconds, over all rounds. Empty unless the workload is
    /// continuous, or appends arrive at a fixed rate or are each synced.
    pub(crate) latency_percentiles_us: Vec<(f64, f64)>,
    /// The time series of each round of a continuous workload.
    pub(crate) series: Vec<Series>,
    /// The share of the reads, writes and syncs that went through io_uring.
    pub(crate) ring_share: Option<Summary>,
    /// The system calls per GiB that read, write, sync, enter io_uring, or manage the space and cached pages of a file.
    pub(crate) io_calls_per_gib: Option<Summary>,
    /// The growth of the machine's page cache since the files were created, in bytes.
    pub(crate) page_cache_bytes: Option<Summary>,
    /// The bytes written to the block device per byte of the workload. `None` without a device.
    pub(crate) device_bytes_per_byte: Option<Summary>,
    /// The cache flushes of the disk per GiB of the workload. `None` without a device.
    pub(crate) device_flushes_per_gib: Option<Summary>,
    /// The number of verified reads of a workload, over all rounds.
    pub(crate) reads: u64,
    /// Pairs of a percentile and the latency of those reads in microseconds. Empty without reads.
    pub(crate) read_latency_percentiles_us: Vec<(f64, f64)>,
    /// The reads of a workload per second of its run, including the time of its appends.
    pub(crate) reads_per_second: Option<Summary>,
    /// The bytes that the process fetched from a device per read. It is 0 if all reads were cached.
    pub(crate) device_bytes_per_read: Option<Summary>,
    /// The interface that a bare loop chose as its fastest.
    pub(crate) interfaces: Vec<String>,
    /// Each interface that a bare loop tried, with its units per second or, at a fixed rate, its p99 in microseconds.
    pub(crate) interface_trials: Vec<(String, Summary)>,
    /// The number of records that the consumers verified, over all consumers and rounds.
    pub(crate) delivered_records: u64,
    /// Pairs of a percentile and the microseconds from the start of an append until a consumer had verified the batch.
    /// With a fixed rate, they count from the planned time of the append.
    pub(crate) delivery_percentiles_us: Vec<(f64, f64)>,
    /// The bytes that were read from a device per byte that the consumers received.
    pub(crate) device_reads_per_byte: Option<Summary>,
    /// The size of the offset index per GiB of the log, in a scenario that compares indexes.
    pub(crate) index_bytes_per_gib: Option<f64>,
    /// The seconds by which the latency of an append grew in each second of a slice at a fixed rate. It is about 0 without a
    /// backlog. `None` if the syncs run in the background, where the latency does not show one.
    pub(crate) delay_growth: Option<Summary>,
}

impl Details {
    pub(super) fn of(samples: &Recorder) -> Details {
        let percentiles =
            |ns: &Histogram<u64>| PERCENTILES.map(|p| (p, ns.value_at_percentile(p) as f64 / 1e3));
        Details {
            bytes_per_unit: samples.bytes as f64 / samples.units.max(1) as f64,
            cpu_seconds_per_gib: Summary::of(&samples.cpu),
            page_cache_growth: Summary::of(&samples.cache),
            latency_percentiles_us: samples.latency_ns.iter().flat_map(percentiles).collect(),
            series: samples.series.clone(),
            ring_share: Summary::of(&samples.ring_share),
            io_calls_per_gib: Summary::of(&samples.io_calls),
            page_cache_bytes: Summary::of(&samples.cache_bytes),
            device_bytes_per_byte: Summary::of(&samples.device_bytes),
            device_flushes_per_gib: Summary::of(&samples.device_flushes),
            reads: samples.read_ns.as_ref().map_or(0, Histogram::len),
            read_latency_percentiles_us: samples.read_ns.iter().flat_map(percentiles).collect(),
            reads_per_second: Summary::of(&samples.read_rates),
            device_bytes_per_read: Summary::of(&samples.read_device_bytes),
            interfaces: samples.interfaces.clone(),
            interface_trials: samples.interface_trials.clone(),
            delivered_records: samples.delivery.records,
            delivery_percentiles_us: samples.delivery.delay_ns.iter().flat_map(percentiles).collect(),
            device_reads_per_byte: Summary::of(&samples.delivery_device_reads),
            index_bytes_per_gib: samples.index_bytes_per_gib,
            delay_growth: Summary::of(&samples.delay_growth),
        }
    }
}

/// Writes `null` for a candidate that has recorded nothing.
pub(super) fn serialize<S: Serializer>(details: &Details, to: S) -> Result<S::Ok, S::Error> {
    (*details != Details::default()).then_some(details).serialize(to)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(stored: D) -> Result<Details, D::Error> {
    Option::deserialize(stored).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::usage::Usage;

    #[test]
    fn usage_adds_kernel_threads_and_counts_the_ring() {
        let mut recorder = Recorder::default();
        let (kernel_seconds, page_cache, plain_calls) = (Some(0.25), Some(1 << 27), Some(100));
        let usage = Usage {
            kernel_seconds,
            page_cache,
            plain_calls,
            ring_operations: 300,
            ring_calls: 20,
            other_calls: 5,
            device_reads: None,
        };
        recorder.record_usage(1 << 17, 1 << 29, &[1.0], usage);

        let details = Details::of(&recorder);

        let figures = [details.cpu_seconds_per_gib, details.ring_share, details.io_calls_per_gib];
        assert_eq!(figures.map(|figure| figure.unwrap().median), [1.5, 0.75, 250.0]);
    }

    #[test]
    fn details_are_relative_to_the_bytes_written() {
        let mut recorder = Recorder::default();
        let latencies: Vec<_> = (1..=1000).map(Duration::from_nanos).collect();
        recorder.record(1 << 17, 0.25, 1 << 29, Some(1 << 27), &latencies);
        let details = Details::of(&recorder);
        assert_eq!(details.bytes_per_unit, 4096.0);
        assert_eq!(details.cpu_seconds_per_gib.unwrap().median, 0.5);
        assert_eq!(details.page_cache_growth.unwrap().median, 0.25);
        assert_eq!(details.latency_percentiles_us[0], (50.0, 0.5));
    }
}
