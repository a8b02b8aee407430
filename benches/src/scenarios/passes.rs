//! Candidates that repeat one step on a store or on bare files.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use kseg_io_backends::Backend;

use crate::bench::{Bench, Scale};
use crate::contest::{Entrant, Slice, Watch, Work};
use crate::device::DeviceMeter;
use crate::environment::require_device_reads;
use crate::error::BenchError;
use crate::payload::{INCOMPRESSIBLE_BYTES, Random};
use crate::recorder::{Recorder, per_gib};
use crate::reference::available;
use crate::usage::Meter;

/// The properties of a workload that all candidates share.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) value_bytes: usize,
    /// The backends on whose files the bare loop is tried.
    pub(super) interfaces: &'static [&'static str],
}

/// The files of one candidate, and a step that is repeated on them.
pub(super) trait Passes {
    /// Returns whether a pass must read its records from the device.
    fn is_cold(&self) -> bool {
        false
    }

    /// Does the untimed work before a pass.
    fn prepare(&mut self) -> Result<(), BenchError> {
        Ok(())
    }

    /// Runs the timed step, and returns the number of records.
    fn pass(&mut self) -> Result<u64, BenchError>;

    /// Does the timed work after the last pass of a slice.
    fn finish(&mut self) -> Result<(), BenchError> {
        Ok(())
    }

    /// Returns the nanoseconds of each read since the last call, if they are timed.
    fn take_read_latencies(&mut self) -> Option<Histogram<u64>> {
        None
    }

    /// Checks the results of the passes since the last call, unless they have done so themselves.
    fn verify(&mut self) -> Result<(), BenchError> {
        Ok(())
    }
}

type Create = fn(&Arc<dyn Backend>, &Bench) -> Result<Box<dyn Passes>, BenchError>;

/// The variants of a bare loop, each with the name of its interface.
pub(super) type Variants = Vec<(String, Box<dyn Passes>)>;

/// Returns a candidate for each file backend, followed by their bare loop.
pub(super) fn entrants(
    bench: &Bench,
    shape: Shape,
    on_store: Create,
    bare: Create,
) -> Result<Vec<Entrant>, BenchError> {
    entrants_with(bench, shape, on_store, |backend| {
        Ok(vec![(backend.name().to_owned(), bare(backend, bench)?)])
    })
}

/// Like [`entrants`], for a bare loop that has several variants on the files of one backend.
pub(super) fn entrants_with(
    bench: &Bench,
    shape: Shape,
    on_store: impl Fn(&Arc<dyn Backend>, &Bench) -> Result<Box<dyn Passes>, BenchError>,
    bare: impl Fn(&Arc<dyn Backend>) -> Result<Variants, BenchError>,
) -> Result<Vec<Entrant>, BenchError> {
    let repeated = |passes| -> Box<dyn Work> {
        Box::new(Repeated {
            passes,
            value_bytes: shape.value_bytes as u64,
            dir: bench.dir().to_owned(),
            only_verifies: bench.scale() == Scale::TINY,
            recorder: Recorder::default(),
        })
    };

    let backends = bench.file_backends()?;
    let mut entrants = Vec::new();
    let start = Instant::now();
    for backend in &backends {
        let work = repeated(on_store(backend, bench)?);
        entrants.push(Entrant {
            name: backend.name().to_owned(),
            reference: Some(backends.len()),
            goal: None,
            work,
        });

        // On a slow disk, creating and removing the files of all candidates can take minutes.
        let spent = start.elapsed();
        let set_up = spent * (backends.len() as u32 + 1) / entrants.len() as u32;
        bench.deadline.require(set_up - spent + set_up.max(bench.clean_up_time))?;
    }

    let mut variants = Vec::new();
    for backend in available(shape.interfaces, bench.dir())? {
        variants.extend(bare(&backend)?.into_iter().map(|(name, passes)| (name, repeated(passes))));
    }
    entrants.push(bench.fastest(variants));
    Ok(entrants)
}

struct Repeated {
    passes: Box<dyn Passes>,
    value_bytes: u64,
    dir: PathBuf,
    /// Whether the figures are unused, so that any file system will do.
    only_verifies: bool,
    recorder: Recorder,
}

impl Work for Repeated {
    /// Returns the number of records in a pass. Each pass is verified against the expected values.
    fn check(&mut self) -> Result<u64, BenchError> {
        Ok(self.slice(Duration::ZERO)?.units)
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        self.passes.prepare()?;
        let device = DeviceMeter::start(&self.dir);
        let meter = Meter::start();
        let mut watch = Watch::new(at_least);

        watch.time(|| self.passes.pass())?;
        while watch.runs() {
            self.passes.prepare()?;
            watch.time(|| self.passes.pass())?;
        }
        watch.time(|| self.passes.finish().map(|()| 0))?;
        let usage = meter.stop();
        let device = device.stop();
        let slice = watch.stop();

        self.passes.verify()?;
        let bytes = slice.units * self.value_bytes;
        if let Some(from_devices) = usage.device_reads
            && self.passes.is_cold()
            && !self.only_verifies
        {
            require_device_reads(from_devices, bytes)?;
        }

        let cpu_seconds_per_gib = per_gib(slice.cpu_seconds, bytes as f64);
        self.recorder.record_usage(slice.units, bytes, &[cpu_seconds_per_gib], usage);
        self.recorder.record_device(bytes, device);
        Ok(slice)
    }

    fn take_samples(&mut self) -> Recorder {
        self.recorder.record_reads(self.passes.take_read_latencies());
        std::mem::take(&mut self.recorder)
    }
}

/// Incompressible values: consecutive parts of a pool of noise. Two numbers have the same value only if they differ by its size.
pub(super) struct Values {
    pool: Vec<u8>,
    len: usize,
}

impl Values {
    pub(super) fn new(len: usize) -> Values {
        Values { pool: Random::new(1).noise(INCOMPRESSIBLE_BYTES + len), len }
    }

    pub(super) fn get(&self, number: u64) -> &[u8] {
        let start = number * self.len as u64 % INCOMPRESSIBLE_BYTES as u64;
        &self.pool[start as usize..][..self.len]
    }

    /// Returns whether `found` is the value with that number.
    pub(super) fn matches(&self, number: u64, found: &[u8]) -> bool {
        found == self.get(number)
    }

    /// Fails unless `found` is the value with that number.
    pub(super) fn check(&self, number: u64, found: Option<&[u8]>) -> Result<(), BenchError> {
        if found.is_some_and(|found| self.matches(number, found)) {
            return Ok(());
        }
        Err(BenchError::Wrong {
            what: format!("whether record {number} has its value"),
            expected: 1,
            found: 0,
        })
    }
}
