//! Workloads that keep many operations in flight, which is where asynchronous I/O can differ from threads.

mod flush;
mod reads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_io_backends::Backend;
use kseg_store::StoreBuilder;

use crate::bench::{Bench, Scale};
use crate::contest::{Entrant, Slice, Unit, Watch, Work};
use crate::details::{Details, Recorder};
use crate::environment::require_device_reads;
use crate::error::BenchError;
use crate::scenario::{Category, Scenario};
use crate::usage::Meter;

/// The size of a record's value.
const VALUE_BYTES: usize = 4096;
/// The factor by which slices are longer than those of the plan: 0.2 s by default.
const STRETCH: u32 = 4;

pub(super) fn scenarios() -> Vec<Scenario> {
    let flush = Scenario::new(
        "flush-partitions",
        "Appends 4 KiB to each of 200 buffered partitions, and flushes the store. Reference: the same writes and concurrent \
         syncs on bare files.",
        Unit::Appends,
        |bench| {
            if bench.deadline.is_set() {
                bench.clean_up_time = flush::clean_up_time(bench)?;
                bench.deadline.require(bench.clean_up_time)?;
            }
            entrants(bench, flush::on_store, flush::bare)
        },
    );
    let reads = Scenario::new(
        "uncached-reads",
        "One task keeps 32 reads of random 4 KiB records in flight, none of which is in the page cache. Reference: the same \
         reads of a bare file.",
        Unit::Lookups,
        |bench| entrants(bench, reads::on_store, reads::bare),
    );

    let candidates = |bench: &Bench| bench.backends().len() as u64 + 1;
    let flush = flush
        .with_disk_bytes(move |bench, plan| flush::disk_bytes(bench, plan).saturating_mul(candidates(bench)));
    let reads = reads.with_disk_bytes(move |bench, _| reads::disk_bytes(bench) * candidates(bench));

    let complete = |(scenario, title): (Scenario, _)| {
        scenario.titled(title).in_category(Category::Concurrent).stretched(STRETCH)
    };
    [(flush, "flush 200 logs"), (reads, "32 cold reads")].map(complete).into()
}

/// The files of one candidate, and a step that is repeated on them.
trait Passes {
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

    /// Checks the results of the passes since the last call, unless they have done so themselves.
    fn verify(&mut self) -> Result<(), BenchError> {
        Ok(())
    }
}

type Create = fn(&Arc<dyn Backend>, &Bench) -> Result<Box<dyn Passes>, BenchError>;

/// Returns a candidate for each file backend, followed by their reference: a bare loop on the store's default backend.
fn entrants(bench: &Bench, on_store: Create, bare: Create) -> Result<Vec<Entrant>, BenchError> {
    let entrant = |name: &str, reference, passes| Entrant {
        name: name.to_owned(),
        reference,
        goal: None,
        work: Box::new(Repeated {
            passes,
            only_verifies: bench.scale() == Scale::TINY,
            recorder: Recorder::default(),
        }),
    };

    let backends = bench.file_backends()?;
    let mut entrants = Vec::new();
    let start = Instant::now();
    for backend in &backends {
        entrants.push(entrant(backend.name(), Some(backends.len()), on_store(backend, bench)?));

        // On a slow disk, creating and removing the files of all candidates can take minutes.
        let spent = start.elapsed();
        let set_up = spent * (backends.len() as u32 + 1) / entrants.len() as u32;
        bench.deadline.require(set_up - spent + set_up.max(bench.clean_up_time))?;
    }

    let default = kseg_io_backends::open(StoreBuilder::DEFAULT_BACKEND);
    let default = default.map_err(|error| BenchError::Unsuited(error.to_string()))?;
    entrants.push(entrant("bare loop", None, bare(&default, bench)?));
    Ok(entrants)
}

struct Repeated {
    passes: Box<dyn Passes>,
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
        let meter = Meter::start();
        let mut watch = Watch::new(at_least);

        watch.time(|| self.passes.pass())?;
        while watch.runs() {
            self.passes.prepare()?;
            watch.time(|| self.passes.pass())?;
        }
        let usage = meter.stop();
        let slice = watch.stop();

        self.passes.verify()?;
        let bytes = slice.units * VALUE_BYTES as u64;
        if let Some(from_devices) = usage.device_reads
            && self.passes.is_cold()
            && !self.only_verifies
        {
            require_device_reads(from_devices, bytes)?;
        }

        let cpu_seconds_per_gib = slice.cpu_seconds * f64::from(1 << 30) / bytes as f64;
        self.recorder.record_usage(slice.units, bytes, &[cpu_seconds_per_gib], usage);
        Ok(slice)
    }

    fn take_details(&mut self) -> Option<Details> {
        Some(std::mem::take(&mut self.recorder).finish())
    }
}

/// Incompressible values that each start with their number.
struct Values(Vec<u8>);

impl Values {
    fn new() -> Values {
        Values(crate::payload::Random::new(1).noise(VALUE_BYTES))
    }

    fn get(&mut self, number: u64) -> &[u8] {
        self.0[..8].copy_from_slice(&number.to_be_bytes());
        &self.0
    }

    /// Fails unless `found` is the value with that number.
    fn check(&mut self, number: u64, found: Option<&[u8]>) -> Result<(), BenchError> {
        if found == Some(self.get(number)) {
            return Ok(());
        }
        Err(BenchError::Wrong {
            what: format!("whether record {number} has its value"),
            expected: 1,
            found: 0,
        })
    }
}
