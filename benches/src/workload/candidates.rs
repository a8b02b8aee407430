//! Turns a workload into a scenario: one candidate per backend, each paired with the matching bare loop.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use kseg_format::Codec;
use kseg_io_backends::{Backend, BackendSpec, Cache, Engine};

use super::driver::{Driver, Shared};
use super::replay::Sample;
use super::source::Source;
use super::{SyncPolicy, Workload, bare, log};
use crate::bench::{Bench, Medium, Scale};
use crate::contest::{Entrant, Unit};
use crate::error::BenchError;
use crate::scenarios::{Category, Scenario};

/// Below this size kseg writes with a blocking call through the page cache, so the bare loop does too.
const SMALL_WRITE: usize = 64 << 10;

/// A workload with the settings that only built-in scenarios use.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) workload: Workload,
    /// The number of tailing readers. Requires one producer and one partition.
    pub(crate) readers: usize,
    /// Whether the producers are tasks on one thread. Requires one partition.
    pub(crate) tasks: bool,
    pub(crate) prepared: Option<Prepared>,
    /// Whether the bare loop is one writer, whatever the number of producers.
    pub(crate) single_writer_reference: bool,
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
    fn bytes(self, scale: Scale) -> u32 {
        u32::try_from(scale.file_cap.saturating_mul(2)).unwrap_or(u32::MAX).min(self.max_bytes)
    }

    fn apply(self, backend: &dyn Backend, bench: &Bench) -> Result<Arc<dyn Backend>, BenchError> {
        let mut spec: BackendSpec = backend.name().parse().map_err(unsuited)?;
        let bytes = self.bytes(bench.scale());
        spec.options.zeroed = self.zeroed.then_some(bytes);
        spec.options.preallocate = (!self.zeroed).then_some(bytes);
        Ok(spec.open_in(bench.dir()).map_err(unsuited)?.backend)
    }
}

fn unsuited(error: kseg_io_backends::SpecError) -> BenchError {
    BenchError::Unsuited(error.to_string())
}

impl Job {
    pub(crate) fn new(workload: Workload) -> Job {
        Job {
            workload,
            readers: 0,
            tasks: false,
            prepared: None,
            single_writer_reference: false,
            goal: None,
            replay: None,
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.workload.sync == SyncPolicy::EveryAppend
    }

    pub(super) fn unit(&self) -> Unit {
        match self.workload.rate {
            Some(_) => Unit::Arrivals,
            None if self.is_durable() => Unit::Appends,
            None => Unit::Bytes,
        }
    }

    fn category(&self) -> Category {
        match (self.workload.sync, self.workload.rate) {
            (SyncPolicy::EveryAppend, Some(_)) => Category::Latency,
            (SyncPolicy::EveryAppend, None) => Category::Durable,
            // An unsynced batch is in the page cache with some backends and in process memory with others.
            (SyncPolicy::Never, _) | (_, Some(_)) => Category::Burst,
            _ => Category::Sustained,
        }
    }

    pub(super) fn largest_batch(&self) -> usize {
        self.replay.as_ref().map_or(self.workload.batch_bytes, |sample| sample.source.largest())
    }

    /// Returns the most bytes in one pass. A pass ends before a backend would extend the prepared space.
    pub(crate) fn pass_bytes(&self, scale: Scale) -> u64 {
        self.prepared.map_or(scale.file_cap, |prepared| u64::from(prepared.bytes(scale)) / 8 * 3).max(1)
    }

    fn disk_bytes(&self, bench: &Bench) -> u64 {
        let Workload { producers, partitions, .. } = self.workload;
        let specs = bench.backends().iter().filter_map(|backend| backend.name().parse::<BackendSpec>().ok());
        let step = specs.filter_map(|spec| spec.options.zeroed.or(spec.options.preallocate)).max();
        let ahead = match self.prepared {
            Some(prepared) => prepared.bytes(bench.scale()).into(),
            None if self.is_durable() => 3 * u64::from(step.unwrap_or(1 << 20)),
            None => step.map_or(17 << 20, |step| 3 * u64::from(step)),
        };
        let batches = (self.largest_batch() * (producers + partitions)) as u64;
        self.pass_bytes(bench.scale()) + batches + ahead * partitions as u64
    }

    fn describe(&self) -> String {
        let Workload { record_bytes, batch_bytes, producers, partitions, codec, sync, rate, .. } =
            self.workload;
        let size =
            |n: usize| if n.is_multiple_of(1024) { format!("{} KiB", n >> 10) } else { format!("{n}-byte") };
        let count = |n: usize, noun: &str| format!("{n} {noun}{}", if n == 1 { "" } else { "s" });
        let generated = || format!("{} batches of {} records", size(batch_bytes), size(record_bytes));
        let parts = [
            Some(self.replay.as_ref().map_or_else(generated, |sample| sample.description.clone())),
            (codec != Codec::None && self.replay.is_none()).then(|| codec.name().to_owned()),
            Some(count(producers, if self.tasks { "async task" } else { "producer" })),
            Some(count(partitions, "partition")),
            (self.readers > 0).then(|| count(self.readers, "tailing reader")),
            rate.map(|rate| format!("{rate} arrivals per second")),
            Some(match sync {
                SyncPolicy::Never => "no sync".to_owned(),
                SyncPolicy::AtEnd => "final sync included".to_owned(),
                SyncPolicy::EveryAppend => "every batch durable".to_owned(),
                SyncPolicy::EveryBatches(batches) => format!("a sync every {batches} batches"),
                SyncPolicy::Interval(_) => format!("a sync every {sync}"),
            }),
            self.prepared.map(|space| {
                format!("file {} before timing", if space.zeroed { "zeroed" } else { "allocated" })
            }),
            self.single_writer_reference.then(|| "compared with one bare writer".to_owned()),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    /// Returns a scenario whose entrants come from `make`, usually [`Job::candidates`].
    pub(crate) fn scenario(
        self,
        name: &str,
        make: fn(&Job, &Bench) -> Result<Vec<Entrant>, BenchError>,
    ) -> Scenario {
        let (job, described) = (self.clone(), self.clone());
        let scenario = Scenario::new(name, self.describe(), self.unit(), move |bench| {
            make(&job.at_rate_of(bench), bench)
        });
        scenario
            .described_by(move |bench| described.at_rate_of(bench).describe())
            .in_category(self.category())
            .with_disk_bytes(move |bench| self.disk_bytes(bench))
    }

    fn at_rate_of(&self, bench: &Bench) -> Job {
        let mut job = self.clone();
        job.workload.rate = job.workload.rate.map(|rate| bench.rate().unwrap_or(rate));
        job
    }

    /// Returns the entrants for all backends of `bench`.
    pub(crate) fn candidates(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        let extra = if self.is_durable() && self.prepared.is_none() { bench.durable_backends() } else { &[] };
        self.candidates_for(bench, &[bench.backends(), extra].concat())
    }

    /// Returns an entrant for each of `backends`. Each bare loop comes before the first backend that it serves.
    pub(crate) fn candidates_for(
        &self,
        bench: &Bench,
        backends: &[Arc<dyn Backend>],
    ) -> Result<Vec<Entrant>, BenchError> {
        let shared = self.shared(bench)?;
        let mut entrants = Vec::new();
        let mut references: Vec<(BackendSpec, usize)> = Vec::new();
        for backend in backends {
            let (name, medium) = (backend.name().to_owned(), Medium::of(backend, bench.dir())?);
            if medium == Medium::Memory && self.unit() != Unit::Bytes {
                continue;
            }
            let backend =
                self.prepared.map_or(Ok(backend.clone()), |prepared| prepared.apply(&**backend, bench))?;
            let spec = match medium {
                Medium::Memory => BackendSpec::new(Engine::Memory, Cache::Buffered),
                Medium::File => self.reference_spec(backend.name().parse().unwrap_or_default(), &shared),
            };
            let reference = match references.iter().find(|(known, _)| *known == spec) {
                Some(&(_, index)) => index,
                None => {
                    references.push((spec, entrants.len()));
                    entrants.push(self.bare_loop(spec, &shared)?);
                    entrants.len() - 1
                }
            };
            // Streaming targets are not set for blocking direct writes, whose bare loop keeps several in flight.
            let goal = self
                .goal
                .filter(|_| medium == Medium::File && (self.is_durable() || !name.starts_with("std+")));
            entrants.push(Entrant {
                name,
                reference: Some(reference),
                goal,
                work: self.log(backend, &shared),
            });
        }
        if entrants.is_empty() {
            return Err(BenchError::Unsuited("none of the backends stores its data in files".to_owned()));
        }
        Ok(entrants)
    }

    /// Returns each backend with readers, paired with the same backend without them.
    pub(crate) fn candidates_without_readers(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        let (shared, alone) = (self.shared(bench)?, Job { readers: 0, ..self.clone() });
        let mut entrants = Vec::new();
        for backend in bench.backends() {
            let (name, reference) = (backend.name().to_owned(), Some(entrants.len()));
            let goal = if Medium::of(backend, bench.dir())? == Medium::File { self.goal } else { None };
            let work = alone.log(backend.clone(), &shared);
            entrants.push(Entrant { name: format!("{name} alone"), reference: None, goal: None, work });
            entrants.push(Entrant { name, reference, goal, work: self.log(backend.clone(), &shared) });
        }
        Ok(entrants)
    }

    fn shared(&self, bench: &Bench) -> Result<Rc<Shared>, BenchError> {
        let source = match &self.replay {
            Some(sample) => sample.source.clone(),
            None => Source::generate(&self.workload)?,
        };
        let (dir, pass_bytes) = (bench.dir().to_owned(), self.pass_bytes(bench.scale()));
        Ok(Rc::new(Shared { source, dir, pass_bytes, calibration: OnceCell::new() }))
    }

    fn log(&self, backend: Arc<dyn Backend>, shared: &Rc<Shared>) -> Box<Driver> {
        let threads = if self.tasks { 1 } else { self.workload.producers };
        let open = log::opener(backend.clone(), self);
        Box::new(Driver::new(self.clone(), shared.clone(), backend, open, threads))
    }

    fn reference_producers(&self) -> usize {
        if self.single_writer_reference { 1 } else { self.workload.producers }
    }

    /// Returns the I/O mode of the bare loop for a backend: the system calls that kseg would use, or faster ones.
    fn reference_spec(&self, spec: BackendSpec, shared: &Shared) -> BackendSpec {
        let batch = shared.source.mean_bytes();
        let per_sync = batch * self.reference_producers().div_ceil(self.workload.partitions);
        let small_syncs = self.is_durable() && per_sync < SMALL_WRITE;
        let inline = spec.options.inline.map_or(SMALL_WRITE, |bytes| bytes as usize);
        let mut preferred = spec;
        match spec.cache {
            Cache::Direct if small_syncs && spec.options.zeroed.is_none() => {
                (preferred.engine, preferred.cache) = (Engine::Std, Cache::Buffered);
            }
            // A ring only helps with several writes in flight.
            Cache::Direct => preferred.engine = if small_syncs { Engine::Std } else { Engine::Uring },
            Cache::Buffered if batch < inline => preferred.engine = Engine::Std,
            _ => {}
        }
        // The preferred mode may be unavailable, or may not take the backend's options.
        if preferred.open_in(&shared.dir).is_ok() { preferred } else { spec }
    }

    fn bare_loop(&self, spec: BackendSpec, shared: &Rc<Shared>) -> Result<Entrant, BenchError> {
        let mut job = Job { tasks: false, ..self.clone() };
        let producers = self.reference_producers();
        job.workload.producers = producers;
        // One thread per partition writes the batches of all its producers and syncs once: an ideal group commit.
        let threads = if job.is_durable() { producers.min(job.workload.partitions) } else { producers };
        let plain =
            (spec.engine, spec.cache) == (Engine::Std, Cache::Buffered) && spec.options.dsync != Some(true);
        let name = match spec.engine {
            Engine::Memory => "memory copy + CRC".to_owned(),
            _ if !plain || (spec != BackendSpec::default() && job.prepared.is_none()) => {
                format!("bare {spec}")
            }
            _ if !job.is_durable() => "pwrite + CRC".to_owned(),
            _ if threads == 1 && producers > 1 => format!("{producers} pwrite + fdatasync"),
            _ => "pwrite + fdatasync".to_owned(),
        };
        let backend = spec.open_in(&shared.dir).map_err(unsuited)?.backend;
        let open = bare::opener(backend.clone(), plain, job.is_durable());
        let open = open.map_err(BenchError::io("start a thread for", &shared.dir))?;
        let work = Box::new(Driver::new(job, shared.clone(), backend, open, threads));
        Ok(Entrant { name, reference: None, goal: None, work })
    }
}
