//! The backends, directory and settings that scenarios run with.

mod work_dir;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kseg_io_backends::Backend;

pub(crate) use self::work_dir::WorkDir;
use crate::contest::{self, Deadline, Entrant};
use crate::error::BenchError;
use crate::filled::Filled;
use crate::mapped::is_mmap;
use crate::medium::Medium;
use crate::reference::Fastest;

/// In bytes per second.
const SLOW_WRITE_RATE: f64 = 200e6;
/// The MiB per second of the stream in `mixed`, unless it is scaled to the disk.
pub(crate) const STREAM_RATE: f64 = 200.0;

/// The data sizes of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Scale {
    /// The number of bytes after which an append workload starts again with empty files.
    pub(crate) file_cap: u64,
    /// The size of the log in read scenarios.
    pub(crate) log_bytes: u64,
    /// The number of partitions or segments in the `many-*` scenarios.
    pub(crate) many: usize,
}

impl Scale {
    /// For figures: files up to 512 MiB, a log of 1 GiB, 10 000 partitions or segments.
    pub(crate) const FULL: Scale = Scale { file_cap: 512 << 20, log_bytes: 1 << 30, many: 10_000 };
    /// For checking results: files up to 4 MiB, a log of 64 MiB, 50 partitions or segments.
    pub(crate) const TINY: Scale = Scale { file_cap: 4 << 20, log_bytes: 64 << 20, many: 50 };
}

/// A scenario runner. Its files are in one working directory, which is removed on drop.
#[derive(Debug)]
pub(crate) struct Bench {
    backends: Vec<Arc<dyn Backend>>,
    /// The backends that only run in workloads that sync every append, such as those with the `zeroed` option.
    pub(crate) durable_backends: Vec<Arc<dyn Backend>>,
    scale: Scale,
    pub(crate) memory_available: u64,
    /// The batches per second of all scenarios with a fixed arrival rate.
    pub(crate) rate: Option<f64>,
    /// The MiB per second of the stream in `mixed`.
    pub(crate) stream_rate: f64,
    /// The time of a small append and its sync on this disk, or zero if the workloads are not sized from it.
    pub(crate) sync_time: Duration,
    /// The bytes per second that a store writes to this disk, if they were measured.
    pub(crate) write_rate: Option<f64>,
    /// The length of a slice in the scenario that is being set up.
    pub(crate) slice: Duration,
    /// The time for which each candidate of an append workload runs continuously in a round, with rolls and retention.
    pub(crate) soak: Option<Duration>,
    /// Whether append workloads write records to a store instead of batches to a log.
    pub(crate) uses_store: bool,
    pub(crate) deadline: Deadline,
    /// The time that the scenario which is being set up expects to need for removing its files.
    pub(crate) clean_up_time: Duration,
    /// The flag that stops the runner before its next slice.
    pub(crate) stop: Arc<AtomicBool>,
    filled: Vec<Arc<Filled>>,
    /// Dropped after the logs that it holds.
    dir: WorkDir,
}

impl Bench {
    /// Creates the working directory in `parent`. Scenarios that need more than `memory_available` bytes are skipped.
    pub(crate) fn new(
        backends: Vec<Arc<dyn Backend>>,
        parent: &Path,
        scale: Scale,
        memory_available: u64,
    ) -> Result<Bench, BenchError> {
        let dir = WorkDir::create(parent).map_err(BenchError::io("create a directory in", parent))?;
        Ok(Bench {
            backends,
            durable_backends: Vec::new(),
            dir,
            scale,
            memory_available,
            rate: None,
            stream_rate: STREAM_RATE,
            sync_time: Duration::ZERO,
            write_rate: None,
            slice: Duration::ZERO,
            soak: None,
            uses_store: false,
            deadline: Deadline::default(),
            clean_up_time: Duration::ZERO,
            stop: Arc::default(),
            filled: Vec::new(),
        })
    }

    /// Returns whether append workloads run continuously instead of in passes over new files.
    pub(crate) fn is_continuous(&self) -> bool {
        self.uses_store || self.soak.is_some()
    }

    /// Returns the working directory.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the data sizes.
    pub(crate) fn scale(&self) -> Scale {
        self.scale
    }

    /// Returns a candidate for each backend, and its reference.
    ///
    /// Each file backend gets a reference that reads the same file, because two cached files can differ in speed.
    pub(crate) fn entrants(
        &mut self,
        goal: Option<f64>,
        media: &[Medium],
        mut reference: impl FnMut(&mut Bench, Medium, &Arc<dyn Backend>) -> Result<Entrant, BenchError>,
        mut work: impl FnMut(&mut Bench, &Arc<dyn Backend>) -> Result<Box<dyn contest::Work>, BenchError>,
    ) -> Result<Vec<Entrant>, BenchError> {
        let mut entrants = Vec::new();
        let mut references: Vec<(Medium, usize)> = Vec::new();
        for backend in self.backends.clone() {
            let medium = Medium::of(&backend, self.dir())?;
            if !media.contains(&medium) {
                continue;
            }
            let known = references.iter().find(|(m, _)| *m == medium).map(|(_, at)| *at);
            let at = match known {
                Some(at) if medium == Medium::Memory => at,
                _ => {
                    let at = entrants.len();
                    let mut reference = reference(self, medium, &backend)?;
                    if known.is_some() {
                        reference.name = format!("{} ({})", reference.name, backend.name());
                    }
                    entrants.push(reference);
                    references.push((medium, at));
                    at
                }
            };
            // Targets only apply to files.
            let goal = goal.filter(|_| medium == Medium::File);
            let work = work(self, &backend)?;
            entrants.push(Entrant { name: backend.name().to_owned(), reference: Some(at), goal, work });
        }
        if entrants.is_empty() {
            let places: Vec<&str> = media.iter().map(|medium| medium.place()).collect();
            let places = places.join(" or in ");
            return Err(BenchError::Unsuited(format!("none of the backends stores its data in {places}")));
        }
        Ok(entrants)
    }

    /// Returns a reference that uses the fastest of `variants`, which are named after their interfaces.
    pub(crate) fn fastest(&self, variants: Vec<(String, Box<dyn contest::Work>)>) -> Entrant {
        let stop = Arc::clone(&self.stop);
        let deadline = self.deadline.with_grace();

        Fastest::entrant(variants, self.scale == Scale::TINY, move || {
            // Relaxed: the flag publishes no other data.
            if stop.load(Ordering::Relaxed) {
                Err(BenchError::Stopped)
            } else {
                deadline.require(Duration::ZERO)
            }
        })
    }

    /// Returns whether the disk is known to be so slow that the usual volumes would not fit in a default run.
    pub(crate) fn writes_slowly(&self) -> bool {
        self.write_rate.is_some_and(|rate| rate < SLOW_WRITE_RATE)
    }

    /// Returns the most bytes that a candidate may keep between its slices. All together take a quarter of the room.
    pub(crate) fn kept_bytes_max(&self) -> u64 {
        let disk =
            rustix::fs::statvfs(self.dir()).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let candidates = self.backends.len() as u64 + 1;
        (disk.min(self.memory_available) / 4 / candidates).min(self.scale.file_cap)
    }

    /// Returns the backends under test.
    pub(crate) fn backends(&self) -> &[Arc<dyn Backend>] {
        &self.backends
    }

    /// Returns the backends that store data in files, or [`BenchError::Unsuited`] if there are none.
    pub(crate) fn file_backends(&self) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
        let mut backends = Vec::new();
        for backend in self.backends() {
            if Medium::of(backend, self.dir())? == Medium::File {
                backends.push(backend.clone());
            }
        }
        if backends.is_empty() {
            return Err(BenchError::Unsuited("none of the backends stores data in files".to_owned()));
        }
        Ok(backends)
    }

    /// Returns the file backends except `mmap`, for a scenario that evicts pages or whose reference has no maps.
    pub(crate) fn unmapped_backends(&self) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
        let mut backends = self.file_backends()?;
        backends.retain(|backend| !is_mmap(backend.name()));
        if backends.is_empty() {
            return Err(BenchError::Unsuited("it has no fair reference for mmap".to_owned()));
        }
        Ok(backends)
    }

    /// Returns the log for read scenarios on `backend`, filling it on first use.
    pub(crate) fn filled(&mut self, backend: &Arc<dyn Backend>) -> Result<Arc<Filled>, BenchError> {
        if let Some(filled) = self.filled.iter().find(|filled| Arc::ptr_eq(filled.backend(), backend)) {
            return Ok(filled.clone());
        }
        let medium = Medium::of(backend, self.dir())?;
        self.require_memory(self.scale.log_bytes)?;
        self.memory_available -= self.scale.log_bytes;
        let dir = self.dir().join(backend.name()).join("filled-0");
        let filled = Arc::new(Filled::new(backend.clone(), medium, &dir, self.scale.log_bytes)?);
        self.filled.push(filled.clone());
        Ok(filled)
    }

    /// Checks that a log fits in memory twice, so that it stays cached.
    pub(crate) fn require_memory(&self, log_bytes: u64) -> Result<(), BenchError> {
        if self.memory_available < log_bytes.saturating_mul(2) {
            return Err(BenchError::Unsuited(format!(
                "a log of {} MiB does not fit in memory: {} MiB available",
                log_bytes >> 20,
                self.memory_available >> 20
            )));
        }
        Ok(())
    }
}

pub(crate) fn check_rate(rate: f64) -> Result<(), BenchError> {
    if (1.0..=1e6).contains(&rate) {
        return Ok(());
    }
    Err(BenchError::Asked(format!("the rate must be between 1 and 1000000 batches per second, not {rate}")))
}
