//! Turns a workload into a scenario: one candidate per backend, each paired with the matching bare loop.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Backend, BackendSpec, Cache, Engine};
use kseg_store::StoreBuilder;

use super::continuous::{BrokerLoad, Lane, Load, Subject};
use super::driver::{Driver, Shared};
use super::job::{Job, spec_of, unsuited};
use super::spec::{SyncPolicy, Workload};
use super::writeback::WRITEBACK_INTERVAL;
use super::{bare, log, replay};
use crate::bench::Bench;
use crate::contest::{Entrant, Unit, Work};
use crate::error::BenchError;
use crate::mapped::{COPIED_BELOW, is_mmap};
use crate::medium::Medium;
use crate::reference::{Syncs, available};
use crate::scenario::Scenario;

/// The limit on one batch for each producer or partition, which bounds the memory and disk use of a slice.
const MAX_OUTSTANDING_BYTES: usize = 1 << 30;
/// Below this size kseg writes with a blocking call through the page cache, so the bare loop does too.
const SMALL_WRITE: usize = 64 << 10;
/// The largest step of `zeroed=auto`.
pub(super) const AUTO_ZEROED: u32 = 256 << 10;
/// The factor by which slices with consumers are longer than those of the plan: 0.25 s by default.
const CONSUMER_STRETCH: u32 = 5;
/// The time of a sync from which syncing many partitions in turn would take most of a slice.
const SLOW_SYNC: Duration = Duration::from_millis(1);

/// The name of the row that measures the user's workload on a store, next to the same one on logs.
pub(crate) const ON_A_STORE: &str = "on-a-store";

/// Skips a broker's load if `bench` writes to stores.
pub(super) fn require_logs(bench: &Bench) -> Result<(), BenchError> {
    if bench.uses_store {
        return Err(BenchError::Unsuited("its consumers fetch from kseg-log, not from a store".to_owned()));
    }
    Ok(())
}

impl Workload {
    /// Returns a scenario that runs this workload on every backend.
    ///
    /// # Errors
    /// Fails if a field is out of range, or if the partition to replay is unreadable, damaged or empty.
    pub(crate) fn scenario(&self, name: &str) -> Result<Scenario, BenchError> {
        let job = self.job()?;
        let largest = job.largest_batch();
        let count = self.producers.max(self.partitions);
        if largest.saturating_mul(count) > MAX_OUTSTANDING_BYTES {
            return Err(BenchError::Asked(format!(
                "{count} batches of {largest} bytes exceed the limit of 1 GiB in flight; \
                 use smaller batches, or fewer producers and partitions"
            )));
        }
        Ok(job.comparison(name))
    }

    /// Returns a scenario that runs this workload on a store with the default backend.
    pub(crate) fn on_default_store(&self) -> Result<Scenario, BenchError> {
        let job = Workload { wants_store: true, ..self.clone() }.job()?;
        let mut scenario = job.scenario(ON_A_STORE, |job, bench| {
            let load = job.load(bench).expect("a store runs continuously").in_steady_state(bench);
            let backend = kseg_io_backends::open(StoreBuilder::DEFAULT_BACKEND).map_err(unsuited)?;
            load.with_bare_loop(&[backend], bench)
        });
        scenario.can_soak = true;
        Ok(scenario.titled("on a store"))
    }

    /// Returns the mean size of a stored batch.
    pub(crate) fn mean_batch_bytes(&self) -> Result<usize, BenchError> {
        Ok(self.job()?.source()?.mean_bytes())
    }

    fn job(&self) -> Result<Job, BenchError> {
        self.validate()?;
        let mut job = Job::new(self.clone());
        job.replay = self.replay.as_deref().map(replay::load).transpose()?;
        Ok(job)
    }
}

impl Job {
    /// Returns a scenario that compares all backends, in passes over new files or continuously.
    pub(crate) fn comparison(self, name: &str) -> Scenario {
        let mut scenario = self.clone().scenario(name, |job, bench| match job.load(bench) {
            Some(load) => load.on_each_backend(bench),
            None if job.has_consumers() => match job.broker_load(bench) {
                Some(load) => load.against_bare_loop(bench),
                None => job.candidates_with_sendfile(bench),
            },
            None => job.candidates(bench),
        });
        scenario.can_soak = self.readers == 0 && !self.tasks;
        scenario
    }

    /// Returns the continuous form of the job, if `bench` runs workloads continuously.
    fn load(&self, bench: &Bench) -> Option<Load> {
        let measured = Lane::of(self.clone());
        if self.workload.uses_store() {
            let load = Load::new(Subject::Store, measured);
            return Some(if self.workload.has_catch_up { load.next_to(Lane::catching_up()) } else { load });
        }
        (bench.is_continuous() && !self.has_consumers()).then(|| Load::new(Subject::Log, measured))
    }

    /// Returns the steady state of a job with consumers, if `bench` runs soaks.
    fn broker_load(&self, bench: &Bench) -> Option<BrokerLoad> {
        let duration = bench.soak.filter(|_| self.has_consumers() && !self.workload.uses_store())?;
        Some(BrokerLoad::soak(self, bench, duration))
    }

    /// Describes the job as `bench` runs it.
    fn describe_on(&self, bench: &Bench) -> String {
        if let Some(load) = self.broker_load(bench) {
            return load.describe();
        }
        match self.load(bench) {
            Some(load) => load.describe(bench),
            None if self.needs_writeback() => {
                format!(
                    "{}; new logs without rolls, written back every {WRITEBACK_INTERVAL:?}",
                    self.describe()
                )
            }
            None => self.describe(),
        }
    }

    /// Returns a scenario whose candidates come from `make`, usually [`Job::candidates`].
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
            .described_by(move |bench| described.at_rate_of(bench).describe_on(bench))
            .in_category(self.category())
            .stretched(if self.has_consumers() || self.workload.has_catch_up { CONSUMER_STRETCH } else { 1 })
            .with_disk_bytes(move |bench, plan| {
                let job = self.at_rate_of(bench);
                if let Some(load) = job.broker_load(bench) {
                    return load.disk_bytes();
                }
                job.load(bench)
                    .map_or_else(|| job.disk_bytes(bench, plan.slice), |load| load.disk_bytes(plan.slice))
            })
    }

    pub(super) fn at_rate_of(&self, bench: &Bench) -> Job {
        let mut job = self.clone();
        job.workload.rate = job.workload.rate.map(|rate| bench.rate.unwrap_or(rate));
        job.workload.wants_store |= bench.uses_store && !job.has_lagging_consumer;

        let is_broker_load = job.has_consumers() && !job.workload.uses_store();
        job.overlaps_syncs =
            is_broker_load && job.workload.sync == SyncPolicy::AtEnd && bench.sync_time >= SLOW_SYNC;
        job
    }

    /// Returns the candidates for all backends of `bench`.
    pub(crate) fn candidates(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        let extra =
            if self.is_durable() && self.prepared.is_none() { &bench.durable_backends[..] } else { &[] };
        self.candidates_for(bench, &[bench.backends(), extra].concat())
    }

    /// Returns a candidate for each of `backends`. Each bare loop comes before the first backend that it serves.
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
            // `mmap` cannot zero a given size ahead.
            if is_mmap(&name) && self.prepared.is_some_and(|prepared| prepared.zeroed) {
                continue;
            }
            let backend =
                self.prepared.map_or(Ok(backend.clone()), |prepared| prepared.apply(backend, bench))?;
            let spec = match medium {
                Medium::Memory => BackendSpec::new(Engine::Memory, Cache::Buffered),
                Medium::File => self.reference_spec(self.modelled_on(&*backend, bench)?, &shared),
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
            return Err(BenchError::Unsuited(
                "none of the backends stores its data in files in the way that it needs".to_owned(),
            ));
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

    /// Returns the backends on whose files the bare loop with consumers is tried.
    pub(super) fn sendfile_interfaces(&self) -> &'static [&'static str] {
        if self.is_durable() {
            &["std", "std,zeroed=256k"]
        } else {
            &["std", "default", "std,writebehind=256k"]
        }
    }

    /// Returns a candidate for each file backend, and the fastest bare loop with `write` and `sendfile`.
    fn candidates_with_sendfile(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        require_logs(bench)?;
        let shared = self.shared(bench)?;

        let mut variants: Vec<(String, Box<dyn Work>)> = Vec::new();
        for backend in available(self.sendfile_interfaces(), bench.dir())? {
            let spec = self.modelled_on(&*backend, bench)?;
            variants.push((backend.name().to_owned(), self.bare_loop(spec, &shared)?.work));
        }
        self.candidates_before(bench.fastest(variants), bench, &shared)
    }

    /// Returns a candidate for each file backend, followed by their common reference.
    fn candidates_before(
        &self,
        reference: Entrant,
        bench: &Bench,
        shared: &Rc<Shared>,
    ) -> Result<Vec<Entrant>, BenchError> {
        let backends = bench.file_backends()?;
        let entrant = |backend: &Arc<dyn Backend>| Entrant {
            name: backend.name().to_owned(),
            reference: Some(backends.len()),
            goal: self.goal,
            work: self.log(Arc::clone(backend), shared),
        };
        Ok(backends.iter().map(entrant).chain([reference]).collect())
    }

    fn shared(&self, bench: &Bench) -> Result<Rc<Shared>, BenchError> {
        Ok(Rc::new(Shared {
            source: self.source()?,
            dir: bench.dir().to_owned(),
            pass_bytes: self.pass_bytes(bench.scale()),
            min_volume: self.min_volume(bench),
            calibration: OnceCell::new(),
        }))
    }

    fn log(&self, backend: Arc<dyn Backend>, shared: &Rc<Shared>) -> Box<Driver> {
        let threads = if self.tasks { 1 } else { self.workload.producers };
        let open = log::opener(backend.clone(), self);
        Box::new(Driver::new(self.clone(), shared.clone(), backend, open, threads))
    }

    fn reference_producers(&self) -> usize {
        if self.single_writer_reference { 1 } else { self.workload.producers }
    }

    /// Returns the options of `backend`. The reference for a custom one is `std`, with the same prepared space.
    fn modelled_on(&self, backend: &dyn Backend, bench: &Bench) -> Result<BackendSpec, BenchError> {
        if let Some(spec) = spec_of(backend) {
            return Ok(spec);
        }

        let std = kseg_io_backends::open("std").map_err(unsuited)?;
        let std = self.prepared.map_or(Ok(Arc::clone(&std)), |prepared| prepared.apply(&std, bench))?;
        Ok(spec_of(&*std).unwrap_or_default())
    }

    /// Returns the I/O mode of the bare loop for a backend: the system calls that kseg would use, or faster ones.
    fn reference_spec(&self, spec: BackendSpec, shared: &Shared) -> BackendSpec {
        let batch = shared.source.mean_bytes();
        let per_sync = batch * self.reference_producers().div_ceil(self.workload.partitions);
        let small_syncs = self.is_durable() && per_sync < SMALL_WRITE;
        let inline = spec.options.inline.map_or(SMALL_WRITE, |bytes| bytes as usize);
        let mut preferred = spec;
        // The bare loop has no automatic mode, so it zeroes ahead from the start wherever kseg would come to.
        if self.is_durable() && std::mem::take(&mut preferred.options.zeroed_auto) && small_syncs {
            preferred.options.zeroed = preferred.options.zeroed.or(Some(AUTO_ZEROED));
        }
        match spec.cache {
            Cache::Direct if small_syncs && spec.options.zeroed.is_none() => {
                (preferred.engine, preferred.cache) = (Engine::Std, Cache::Buffered);
            }
            // A ring only helps with several writes in flight.
            Cache::Direct => preferred.engine = if small_syncs { Engine::Std } else { Engine::Uring },
            Cache::Buffered
                if spec.engine == Engine::Mmap
                    && !self.is_durable()
                    && shared.source.smallest() < COPIED_BELOW => {}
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
        // The backend's own files implement `dsync` and `dirty`.
        let plain = (spec.engine, spec.cache) == (Engine::Std, Cache::Buffered)
            && spec.options.dsync != Some(true)
            && spec.options.dirty.is_none();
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
        let syncs = if job.is_durable() { Syncs::Frequent } else { Syncs::Rare };
        let open = bare::opener(backend.clone(), plain, syncs);
        let work = Box::new(Driver::new(job, shared.clone(), backend, open, threads));
        Ok(Entrant { name, reference: None, goal: None, work })
    }
}
