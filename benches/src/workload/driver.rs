//! Runs a workload on one candidate. A slice consists of passes; a pass creates, fills, verifies and removes partitions.

use std::cell::OnceCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use kseg_io_backends::Backend;

use super::broker::{Consumers, Feed};
use super::candidates::AUTO_ZEROED;
use super::folder::with_folder;
use super::job::Job;
use super::partition::{Opener, Partition};
use super::producer::{Limit, Produced, Producer};
use super::readers::Tail;
use super::source::Source;
use super::spec::{SyncPolicy, Workload};
use super::threads::{Team, in_parallel, join};
use super::verify::{Totals, verify};
use super::writeback::Writeback;
use crate::contest::{Latency, Slice, Unit, Watch, Work};
use crate::device::{DeviceMeter, DeviceWork};
use crate::error::BenchError;
use crate::recorder::{Recorder, per_gib};
use crate::usage::{Meter, Usage, page_cache_bytes};

/// The length of a pass that gives the rate of a disk without a repetition.
const CALIBRATION_SECONDS_MAX: f64 = 0.5;
/// The folder of a pass in the working directory.
const FOLDER: &str = "workload";

/// The state that all candidates of a scenario share.
pub(super) struct Shared {
    pub(super) source: Source,
    pub(super) dir: PathBuf,
    /// The most bytes in one pass.
    pub(super) pass_bytes: u64,
    /// The fewest bytes in a slice that syncs only at its end.
    pub(super) min_volume: u64,
    /// The first candidate's bytes per second. It sets one volume for all candidates that sync only at the end.
    pub(super) calibration: OnceCell<f64>,
}

impl Shared {
    /// Returns the bytes of a slice that lasts for `time` at `rate` bytes per second.
    pub(super) fn volume(&self, rate: f64, time: Duration) -> u64 {
        ((rate * time.as_secs_f64()) as u64).max(self.min_volume)
    }

    /// Divides `bytes` into as few equal passes as possible.
    pub(super) fn passes(&self, bytes: u64) -> impl Iterator<Item = u64> + use<> {
        let count = bytes.div_ceil(self.pass_bytes).max(1);
        std::iter::repeat_n(bytes / count, count as usize)
    }
}

pub(super) struct Driver {
    job: Job,
    shared: Rc<Shared>,
    backend: Arc<dyn Backend>,
    open: Opener,
    threads: usize,
    passes: u32,
    /// The position in the source. It carries over between passes, so that a replay reaches all of its batches.
    position: usize,
    recorder: Recorder,
}

/// The measurements of the passes of one slice.
struct Measurement {
    watch: Watch,
    produced: Produced,
    cache_growth: Option<u64>,
    device: DeviceWork,
    /// The work of the system in each pass with consumers.
    usage: Vec<Usage>,
}

impl Measurement {
    fn new(time: Duration) -> Measurement {
        Measurement {
            watch: Watch::new(time),
            produced: Produced::default(),
            cache_growth: Some(0),
            device: DeviceWork::ZERO,
            usage: Vec::new(),
        }
    }
}

impl Driver {
    /// Creates a driver that spreads the job's producers over `threads` threads.
    pub(super) fn new(
        job: Job,
        shared: Rc<Shared>,
        backend: Arc<dyn Backend>,
        open: Opener,
        threads: usize,
    ) -> Driver {
        Driver { job, shared, backend, open, threads, passes: 0, position: 0, recorder: Recorder::default() }
    }

    fn partition_dirs(&self, count: usize) -> Vec<PathBuf> {
        let root = self.shared.dir.join(FOLDER);
        (0..count).map(|index| root.join(format!("append-{index}"))).collect()
    }

    /// Creates `count` partitions and calls `fill`, which must close them. Then verifies and removes the files.
    fn with_partitions(
        &self,
        count: usize,
        fill: impl FnOnce(Vec<Box<dyn Partition>>) -> Result<Totals, BenchError>,
    ) -> Result<Totals, BenchError> {
        let names = self.backend.names();
        let root = self.shared.dir.join(FOLDER);
        let dirs = self.partition_dirs(count);
        let open = &self.open;

        with_folder(names, &root, || {
            let partitions = in_parallel(count, |index| {
                names.create_dir_all(&dirs[index])?;
                open(&dirs[index])
            })?;
            let totals = fill(partitions)?;
            verify(&*self.backend, &dirs, totals)?;
            Ok(totals)
        })
    }

    /// Appends to each partition before the clock starts, to keep one-time costs out of the measurement.
    ///
    /// A backend that zeroes ahead pays once per step. Partitions start at evenly spread points of that cycle, so a short
    /// pass pays for as much zeroing per byte as a long one.
    fn warm_up(&self, partitions: &[Box<dyn Partition>]) -> Result<Totals, BenchError> {
        const GOLDEN_RATIO: f64 = 0.618_034;
        let options = super::job::spec_of(&*self.backend).unwrap_or_default().options;
        let zeroed = options.zeroed;
        let ramps_up = options.zeroed_auto && self.job.is_durable();
        let step = zeroed.filter(|_| self.job.prepared.is_none()).map_or(0, u64::from);
        let step = step.min(self.shared.pass_bytes / partitions.len() as u64);
        // An early sync would switch off the preallocation that kseg does for a stream.
        let sync = self.job.is_durable() || zeroed.is_some();
        let (source, shift) = (&self.shared.source, f64::from(self.passes) * GOLDEN_RATIO);
        let each = in_parallel(partitions.len(), |index| {
            let (partition, mut totals) = (&*partitions[index], Totals::default());
            let phase = (index as f64 / partitions.len() as f64 + shift).fract();
            if ramps_up {
                ramp_up_zeroing(source, partition, phase, &mut totals)?;
            }
            while totals.bytes as f64 <= phase * step as f64 {
                append_next(source, partition, &mut totals)?;
            }
            if sync { partition.sync() } else { partition.drain() }.map(|()| totals)
        })?;
        let mut all = Totals::default();
        each.into_iter().for_each(|totals| all.merge(totals));
        Ok(all)
    }

    fn pass(&mut self, limit: Limit, into: &mut Measurement) -> Result<(), BenchError> {
        self.passes += 1;
        let Workload { partitions, sync, .. } = self.job.workload;
        let feed = self.job.has_consumers().then(|| Feed::new(partitions));
        self.with_partitions(partitions, |mut partitions| {
            if let Some(feed) = &feed {
                partitions = feed.attach(partitions);
            }

            let mut totals = self.warm_up(&partitions)?;
            let first = if self.job.readers > 0 { totals.batches as usize } else { self.position };
            let device = DeviceMeter::start(&self.shared.dir);
            let cached = page_cache_bytes();
            let mut produced = Produced::default();
            let close = |partitions: Vec<Box<dyn Partition>>, synced| {
                partitions.into_iter().try_for_each(|partition| partition.close(synced))
            };

            let meter = self.job.has_consumers().then(Meter::start);
            self.produce(&partitions, feed.as_deref(), first, limit, &mut into.watch, &mut produced)?;
            into.usage.extend(meter.map(Meter::stop));

            if sync == SyncPolicy::Never {
                // Writes are still in flight.
                into.watch.time(|| close(partitions, false).map(|()| 0))?;
            } else {
                close(partitions, true)?;
            }
            into.device.add(device.stop());
            let growth = page_cache_bytes().zip(cached).map(|(after, before)| after.saturating_sub(before));
            into.cache_growth = into.cache_growth.zip(growth).map(|(sum, growth)| sum + growth);
            totals.merge(produced.totals);
            into.produced.merge(produced);
            Ok(totals)
        })?;
        if self.job.replay.is_some() {
            // The same stride for every candidate, whatever its speed.
            self.position += self.shared.source.len() / 13 + 1;
        }
        Ok(())
    }

    /// Starts the threads, then times them from a common start until the last one has finished.
    fn produce(
        &self,
        partitions: &[Box<dyn Partition>],
        feed: Option<&Feed>,
        first: usize,
        limit: Limit,
        watch: &mut Watch,
        produced: &mut Produced,
    ) -> Result<(), BenchError> {
        let (job, source, threads) = (&self.job, &self.shared.source, self.threads);
        let Workload { producers, consumers, sync, rate, .. } = job.workload;
        let tail = Tail::default();
        let run = |thread: usize, start: Instant| {
            if thread >= threads {
                return tail.follow(&*partitions[0], source, first).map(|()| Produced::default());
            }
            let group = (thread..producers).step_by(threads).count();
            let own = partitions.iter().skip(thread % partitions.len()).step_by(threads);
            let own: Vec<_> = own.map(|partition| &**partition).collect();
            let producer = Producer {
                source,
                // With its first append, this makes the next sync cover the warm-up batches of all its partitions.
                unsynced: if job.is_durable() { 0 } else { own.len() - 1 },
                next: first + thread * source.len() / threads + own.len() - 1,
                partitions: own,
                tail: (job.readers > 0).then_some(&tail),
                sync,
                overlaps_syncs: job.overlaps_syncs,
                group,
                limit: Limit { bytes: limit.bytes * group as u64 / producers as u64, ..limit },
                totals: Totals::default(),
            };
            match rate {
                Some(rate) => {
                    let gap = Duration::from_secs_f64(1.0 / rate);
                    let interval = gap * producers as u32 / group as u32;
                    producer.run_paced(start + gap * thread as u32, interval, threads == 1)
                }
                None if job.tasks => producer.run_tasks(start),
                None => producer.run(start),
            }
        };
        let team = Team::default();
        thread::scope(|scope| {
            let running = feed
                .map(|feed| Consumers::start(scope, feed, partitions, consumers, Duration::ZERO))
                .transpose()?;
            let dirs = self.partition_dirs(partitions.len());
            let _writeback = job.needs_writeback().then(|| Writeback::start(scope, dirs)).transpose()?;

            let run = &run;
            let spawn = |thread| team.spawn(scope, move |start| run(thread, start));
            let others = (1..threads + job.readers).map(spawn).collect::<Result<Vec<_>, _>>()?;

            watch.time(|| {
                // The readers must also stop after a panic, or the scope would wait for them forever.
                let own = catch_unwind(AssertUnwindSafe(|| run(0, team.start())));
                tail.finish();
                produced.merge(own.unwrap_or_else(|panic| resume_unwind(panic))?);
                for other in others {
                    produced.merge(join(other)?);
                }
                if let Some(running) = running {
                    produced.delivery = running.finish(produced.totals)?;
                }

                Ok(match job.unit() {
                    Unit::Bytes => produced.totals.bytes,
                    Unit::Records => produced.delivery.records / consumers as u64,
                    _ => produced.totals.batches,
                })
            })
        })
    }

    fn write_volume(&mut self, bytes: u64) -> Result<Measurement, BenchError> {
        let mut measurement = Measurement::new(Duration::ZERO);
        for bytes in self.shared.passes(bytes) {
            self.pass(Limit { time: Duration::MAX, bytes }, &mut measurement)?;
        }
        Ok(measurement)
    }

    /// Returns the volume that takes about `time`. A time limit would let the page cache absorb far more than a slow
    /// disk can sync.
    fn volume_for(&mut self, time: Duration) -> Result<u64, BenchError> {
        if let Some(&rate) = self.shared.calibration.get() {
            return Ok(self.shared.volume(rate, time));
        }

        let mut rate: f64 = 0.0;
        for _ in 0..3 {
            let Measurement { watch, produced, .. } = self.write_volume(self.shared.volume(rate, time))?;
            let seconds = watch.stop().seconds;
            rate = rate.max(produced.totals.bytes as f64 / seconds);
            if seconds > CALIBRATION_SECONDS_MAX {
                break;
            }
        }
        Ok(self.shared.volume(*self.shared.calibration.get_or_init(|| rate), time))
    }
}

/// Makes the small syncs after which `zeroed=auto` uses its largest step, and then those of a `phase` of that step.
fn ramp_up_zeroing(
    source: &Source,
    partition: &dyn Partition,
    phase: f64,
    totals: &mut Totals,
) -> Result<(), BenchError> {
    const SMALL_SYNC_BYTES: usize = 16 << 10;

    let batches = SMALL_SYNC_BYTES / source.largest();
    while batches > 0 && (totals.bytes as f64) < (1.0 + phase) * f64::from(AUTO_ZEROED) {
        (0..batches).try_for_each(|_| append_next(source, partition, totals))?;
        partition.sync()?;
    }
    Ok(())
}

fn append_next(source: &Source, partition: &dyn Partition, totals: &mut Totals) -> Result<(), BenchError> {
    let batch = source.get(totals.batches as usize);
    totals.add(batch);
    partition.append(BytesMut::from(&batch[..]))
}

impl Work for Driver {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.with_partitions(1, |partitions| {
            let mut totals = Totals::default();
            for partition in partitions {
                (0..self.shared.source.len())
                    .try_for_each(|_| append_next(&self.shared.source, &*partition, &mut totals))?;
                partition.sync()?;
                partition.close(true)?;
            }
            Ok(totals)
        })?;
        Ok(self.shared.source.hash())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let Workload { sync, rate, .. } = self.job.workload;
        // A percentile needs more samples than a rate, and must see periodic work such as zeroing.
        let mut measurement =
            Measurement::new(if rate.is_some() { at_least.saturating_mul(5) / 2 } else { at_least });
        if sync == SyncPolicy::AtEnd && rate.is_none() {
            // Prepared space is written in whole passes, so that each sync covers as much as fio's.
            let step = if self.job.prepared.is_some() { self.shared.pass_bytes } else { 1 };
            let bytes = self.volume_for(at_least)?.next_multiple_of(step);
            measurement = self.write_volume(bytes)?;
        } else {
            loop {
                let limit = Limit { time: measurement.watch.remaining(), bytes: self.shared.pass_bytes };
                self.pass(limit, &mut measurement)?;
                if rate.is_some() || !measurement.watch.runs() {
                    break;
                }
            }
        }
        let Measurement { watch, mut produced, cache_growth, device, usage } = measurement;
        let mut slice = watch.stop();
        // The floor keeps CPU ratios finite if a spinning producer was preempted.
        slice.cpu_seconds = (slice.cpu_seconds - produced.pacing_cpu.as_secs_f64()).max(1e-6);
        if rate.is_some() {
            slice.latency = Latency::of(&mut produced.latencies);
            self.recorder.record_trend(produced.trend);
        }

        let bytes = produced.totals.bytes;
        if let Some(usage) = usage.into_iter().reduce(Usage::plus) {
            let cpu_seconds_per_gib = per_gib(slice.cpu_seconds, bytes as f64);
            self.recorder.record_usage(slice.units, bytes, &[cpu_seconds_per_gib], usage);
            self.recorder.record_latencies(&produced.latencies);
            self.recorder.record_delivery(produced.delivery, usage.device_reads);
        } else {
            self.recorder.record(slice.units, slice.cpu_seconds, bytes, cache_growth, &produced.latencies);
        }
        self.recorder.record_device(bytes, device);
        Ok(slice)
    }

    fn take_samples(&mut self) -> Recorder {
        std::mem::take(&mut self.recorder)
    }
}
