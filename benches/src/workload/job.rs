//! A workload with its built-in settings, and the properties that follow from them.

use std::sync::Arc;
use std::time::Duration;

use kseg_format::Codec;
use kseg_io_backends::custom::{Space, Wrapped};
use kseg_io_backends::{Backend, BackendSpec};

use super::replay::Sample;
use super::source::{Source, records_per_batch};
use super::spec::{SyncPolicy, Workload};
use super::with_space::WithSpace;
use crate::bench::{Bench, Scale};
use crate::contest::Unit;
use crate::error::BenchError;
use crate::mapped::COPIED_BELOW;
use crate::scenario::Category;

/// The highest rates assumed for estimating disk use: commits per second of one producer, and bytes per second.
const COMMIT_RATE_MAX: f64 = 50_000.0;
const BYTE_RATE_MAX: f64 = 4e9;
/// The space for checking results, which writes all batches of the source.
const CHECK_BYTES: u64 = 64 << 20;

/// A workload with the settings that only built-in scenarios use.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) workload: Workload,
    /// The number of tailing readers. Requires one producer and one partition.
    pub(crate) readers: usize,
    /// Whether the producers are tasks on one thread. Requires one partition.
    pub(crate) tasks: bool,
    pub(crate) prepared: Option<Prepared>,
    /// Whether a soak adds a consumer that is far behind. Requires consumers, one producer and batches of equal size.
    pub(crate) has_lagging_consumer: bool,
    /// Whether the bare loop is one writer, whatever the number of producers.
    pub(crate) single_writer_reference: bool,
    /// Whether a producer syncs its partitions on several threads.
    pub(super) overlaps_syncs: bool,
    /// The development target for the ratio to the bare loop.
    pub(crate) goal: Option<f64>,
    pub(super) replay: Option<Sample>,
}

/// File space that is set up before the clock starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prepared {
    /// Whether the space is filled with zeros or only allocated.
    pub(crate) zeroed: bool,
    pub(crate) max_bytes: u32,
}

impl Prepared {
    pub(super) fn bytes(self, scale: Scale) -> u32 {
        u32::try_from(scale.file_cap.saturating_mul(2)).unwrap_or(u32::MAX).min(self.max_bytes)
    }

    pub(super) fn apply(
        self,
        backend: &Arc<dyn Backend>,
        bench: &Bench,
    ) -> Result<Arc<dyn Backend>, BenchError> {
        let bytes = self.bytes(bench.scale());
        let Some(mut spec) = spec_of(&**backend) else {
            let space = if self.zeroed { Space::Zeroed(bytes) } else { Space::Blocks(bytes) };
            return Ok(Arc::new(Wrapped::new(Arc::clone(backend), WithSpace(space))));
        };

        spec.options.zeroed_auto = false;
        spec.options.zeroed = self.zeroed.then_some(bytes);
        spec.options.preallocate = (!self.zeroed).then_some(bytes);
        Ok(spec.open_in(bench.dir()).map_err(unsuited)?.backend)
    }
}

/// Returns the options of a built-in backend. The name of any other backend says nothing about it.
pub(crate) fn spec_of(backend: &dyn Backend) -> Option<BackendSpec> {
    backend.name().parse().ok().filter(|_| backend.is_built_in())
}

pub(super) fn unsuited(error: kseg_io_backends::SpecError) -> BenchError {
    BenchError::Unsuited(error.to_string())
}

impl Job {
    pub(crate) fn new(workload: Workload) -> Job {
        Job {
            workload,
            readers: 0,
            tasks: false,
            prepared: None,
            has_lagging_consumer: false,
            single_writer_reference: false,
            overlaps_syncs: false,
            goal: None,
            replay: None,
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.workload.sync == SyncPolicy::EveryAppend
    }

    pub(super) fn has_reads(&self) -> bool {
        self.workload.read_percent > 0
    }

    pub(super) fn has_consumers(&self) -> bool {
        self.workload.consumers > 0
    }

    /// Returns whether a thread stands in for the kernel's writeback, which a short slice does not reach.
    pub(super) fn needs_writeback(&self) -> bool {
        let is_stream = self.workload.rate.is_none() && self.prepared.is_none() && !self.has_reads();
        self.workload.sync == SyncPolicy::AtEnd && (is_stream || self.has_consumers())
    }

    /// Returns whether `mmap` can use its maps for the appends or the reads.
    pub(super) fn suits_maps(&self) -> Result<bool, BenchError> {
        let has_small_appends = !self.is_durable() && self.source()?.smallest() < COPIED_BELOW;
        Ok((has_small_appends || self.has_reads()) && !self.workload.evicts)
    }

    pub(super) fn unit(&self) -> Unit {
        match self.workload.rate {
            Some(_) => Unit::Arrivals,
            None if self.is_durable() => Unit::Appends,
            None if self.has_consumers() => Unit::Records,
            None => Unit::Bytes,
        }
    }

    pub(super) fn category(&self) -> Category {
        match (self.workload.sync, self.workload.rate) {
            (SyncPolicy::EveryAppend | SyncPolicy::EveryBatches(_) | SyncPolicy::Interval(_), Some(_)) => {
                Category::Latency
            }
            (SyncPolicy::EveryAppend, None) => Category::Durable,
            // An unsynced batch is in the page cache with some backends and in process memory with others.
            (SyncPolicy::Never, _) | (_, Some(_)) => Category::Burst,
            _ if self.has_consumers() => Category::Broker,
            _ => Category::Sustained,
        }
    }

    pub(super) fn source(&self) -> Result<Source, BenchError> {
        self.replay
            .as_ref()
            .map_or_else(|| Source::generate(&self.workload), |sample| Ok(sample.source.clone()))
    }

    /// Returns the codec of the batches. For a replay, it is the most frequent one.
    pub(super) fn codec(&self) -> Codec {
        self.replay.as_ref().map_or(self.workload.codec, |sample| sample.codec)
    }

    pub(super) fn largest_batch(&self) -> usize {
        self.replay.as_ref().map_or(self.workload.batch_bytes, |sample| sample.source.largest())
    }

    /// Returns the most bytes in one pass. A pass ends before a backend would extend the prepared space.
    pub(crate) fn pass_bytes(&self, scale: Scale) -> u64 {
        self.prepared.map_or(scale.file_cap, |prepared| u64::from(prepared.bytes(scale)) / 8 * 3).max(1)
    }

    /// Returns the fewest bytes in a slice that syncs only at its end.
    pub(super) fn min_volume(&self, bench: &Bench) -> u64 {
        let scale = bench.scale();
        if !self.has_consumers() {
            return self.pass_bytes(scale) / 128;
        }

        // At full scale this is 40 or 48 MiB, above the bound on dirty data. Small batches would take too long to reach it.
        let parts = if bench.writes_slowly() { 5 } else { 6 };
        (self.pass_bytes(scale) / 64 * parts).min(16_384 * self.largest_batch() as u64)
    }

    /// Estimates the most bytes that the producers write in `duration`.
    pub(super) fn volume(&self, duration: Duration) -> u64 {
        let commits = self.is_durable().then_some(COMMIT_RATE_MAX * self.workload.producers as f64);
        let batches = self.workload.rate.or(commits).unwrap_or(f64::INFINITY);
        let rate = BYTE_RATE_MAX.min(batches * self.largest_batch() as f64);
        (rate * duration.as_secs_f64()) as u64
    }

    pub(super) fn disk_bytes(&self, bench: &Bench, slice: Duration) -> u64 {
        let Workload { producers, partitions, .. } = self.workload;
        let specs = bench.backends().iter().filter_map(|backend| spec_of(&**backend));
        let step = specs.filter_map(|spec| spec.options.zeroed.or(spec.options.preallocate)).max();
        // A slice at a fixed rate lasts two and a half times as long.
        let volume = self.volume(slice.saturating_mul(5) / 2).max(CHECK_BYTES);
        let volume = volume.min(self.pass_bytes(bench.scale()));

        // Preallocation grows with a file, so many partitions do not reach its limit.
        let grown = (volume / partitions as u64 + (1 << 20)).min(17 << 20);
        let ahead = match self.prepared {
            Some(prepared) => prepared.bytes(bench.scale()).into(),
            None if self.is_durable() => 3 * u64::from(step.unwrap_or(1 << 20)),
            None => step.map_or(grown, |step| 3 * u64::from(step)),
        };
        let batches = (self.largest_batch() * (producers + partitions)) as u64;
        volume + batches + ahead * partitions as u64
    }

    pub(super) fn describe(&self) -> String {
        let Workload { record_bytes, batch_bytes, producers, partitions, codec, sync, rate, .. } =
            self.workload;
        let size =
            |n: usize| if n.is_multiple_of(1024) { format!("{} KiB", n >> 10) } else { format!("{n}-byte") };
        let count = |n: usize, noun: &str| format!("{n} {noun}{}", if n == 1 { "" } else { "s" });
        let generated = || {
            let text = format!("{} batches of {} records", size(batch_bytes), size(record_bytes));
            let records = records_per_batch(&self.workload);
            let is_close = (records * record_bytes).abs_diff(batch_bytes) <= batch_bytes / 8;
            if is_close { text } else { format!("{text} (rounded to {})", count(records, "record")) }
        };
        let transport = if self.workload.uses_store() { "" } else { " over TCP" };
        let parts = [
            Some(self.replay.as_ref().map_or_else(generated, |sample| sample.description.clone())),
            (codec != Codec::None && self.replay.is_none()).then(|| codec.name().to_owned()),
            Some(count(producers, if self.tasks { "async task" } else { "producer" })),
            Some(count(partitions, "partition")),
            (self.readers > 0).then(|| count(self.readers, "tailing reader")),
            self.has_consumers().then(|| count(self.workload.consumers, "tailing consumer") + transport),
            self.has_reads().then(|| {
                format!("{} % reads at depth {}", self.workload.read_percent, self.workload.read_depth)
            }),
            self.workload.evicts.then(|| "evicted from the page cache".to_owned()),
            rate.map(|rate| format!("{rate} arrivals per second")),
            Some(match sync {
                SyncPolicy::Never => "no sync".to_owned(),
                SyncPolicy::AtEnd if rate.is_some() => "synced only after the last one".to_owned(),
                SyncPolicy::AtEnd => "final sync included".to_owned(),
                SyncPolicy::EveryAppend => "every batch durable".to_owned(),
                SyncPolicy::EveryBatches(batches) => format!("a sync every {batches} batches"),
                SyncPolicy::Interval(_) => format!("a sync every {sync}"),
            }),
            self.prepared.map(|space| {
                format!("file {} before timing", if space.zeroed { "zeroed" } else { "allocated" })
            }),
            self.overlaps_syncs.then(|| "with concurrent syncs".to_owned()),
            self.single_writer_reference.then(|| "compared with one bare writer".to_owned()),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}
