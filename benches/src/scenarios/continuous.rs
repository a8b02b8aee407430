//! The built-in workloads that run on a store with rolls and retention.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::Backend;
use kseg_store::StoreBuilder;

use crate::bench::Bench;
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::scenario::{Category, Scenario};
use crate::workload::{Job, Lane, Load, Subject, SyncPolicy, Workload};

/// The factors by which slices are longer than those of the plan: 1.2 s and 0.5 s by default.
const MIXED_STRETCH: u32 = 24;
const STREAM_STRETCH: u32 = 10;

/// Returns 500 durable records of 256 bytes per second.
fn durable_writer() -> Load {
    let (sync, rate) = (SyncPolicy::EveryAppend, Some(500.0));
    let workload = Workload { record_bytes: 256, batch_bytes: 256, sync, rate, ..Workload::default() };
    let mut lane = Lane::of(Job::new(workload));
    lane.default_segments = true;
    Load::new(Subject::Store, lane)
}

/// Returns a stream of 1 KiB records at a fixed rate.
fn stream(mib_per_second: f64, sync: SyncPolicy, partitions: usize) -> Lane {
    let rate = Some(4.0 * mib_per_second);
    Lane::of(Job::new(Workload { batch_bytes: 256 << 10, sync, rate, partitions, ..Workload::default() }))
}

fn mixed() -> Load {
    durable_writer().next_to(stream(200.0, SyncPolicy::AtEnd, 1))
}

fn rolling_stream() -> Load {
    Load::new(Subject::Store, Lane::of(Job::new(Workload { batch_bytes: 64 << 10, ..Workload::default() })))
}

/// Returns the scenarios of the default run.
pub(super) fn defaults() -> Vec<Scenario> {
    let table = [
        ("mixed", "durable + stream", mixed(), Category::Mixed, MIXED_STRETCH),
        ("stream-rolling", "rolling stream", rolling_stream(), Category::Sustained, STREAM_STRETCH),
    ];
    let scenario = |(name, title, load, category, stretch): (_, _, Load, _, _)| {
        load.scenario(name, Load::on_each_backend).titled(title).in_category(category).stretched(stretch)
    };
    table.map(scenario).into()
}

/// Returns the scenarios that measure the store's defaults against its development targets.
pub(super) fn store_targets() -> Vec<Scenario> {
    let interval = stream(200.0, SyncPolicy::Interval(Duration::from_secs(1)), 1);
    let (mut compacted, mut spread) =
        (stream(50.0, SyncPolicy::AtEnd, 1), stream(200.0, SyncPolicy::AtEnd, 100));
    (compacted.compacted, spread.default_segments) = (true, true);
    let maintained = mixed().next_to(compacted);
    let scenarios = [
        mixed().scenario("store-buffered", against_alone),
        durable_writer().next_to(interval).scenario("store-interval", against_alone),
        maintained.clone().scenario("store-maintenance", against_alone),
        durable_writer().next_to(spread).scenario("store-partitions", against_alone),
        rolling_stream().scenario("store-stream", against_std),
        maintained.cycling_within(0.1).scenario("store-resources", |load, bench| {
            Ok(subjects(bench)?.iter().map(|backend| load.entrant(backend.name(), backend, bench)).collect())
        }),
    ];
    scenarios.map(|scenario| scenario.stretched(MIXED_STRETCH)).into()
}

/// Returns the store's default backend if `bench` has it, and otherwise all its file backends.
fn subjects(bench: &Bench) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
    let (backends, default) = (bench.file_backends()?, open(StoreBuilder::DEFAULT_BACKEND)?);
    let found = backends.iter().find(|backend| backend.name() == default.name()).cloned();
    Ok(found.map_or(backends, |backend| vec![backend]))
}

fn open(spec: &str) -> Result<Arc<dyn Backend>, BenchError> {
    kseg_io_backends::open(spec).map_err(|error| BenchError::Unsuited(error.to_string()))
}

/// Pairs each subject with the durable writer alone on the same backend.
fn against_alone(load: &Load, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
    let mut entrants = Vec::new();
    for backend in &subjects(bench)? {
        let reference = Some(entrants.len());
        entrants.push(load.alone().entrant(&format!("{} alone", backend.name()), backend, bench));
        entrants.push(Entrant { reference, ..load.entrant(backend.name(), backend, bench) });
    }
    Ok(entrants)
}

/// Compares the subjects with plain `std` and with `std` that starts writeback early.
fn against_std(load: &Load, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
    let mut entrants = Vec::new();
    for spec in ["std", "std,writebehind=8m"] {
        entrants.push(load.entrant(spec, &open(spec)?, bench));
    }
    for backend in &subjects(bench)? {
        entrants.push(Entrant { reference: Some(1), ..load.entrant(backend.name(), backend, bench) });
    }
    Ok(entrants)
}
