//! The built-in append workloads.
//!
//! Each slice starts with new files, and its clock runs from the first append until all writes have completed. It includes copying each
//! batch and zeroing, but not creating files and threads. The `*-sustained` scenarios write a fixed volume and sync it, but a default slice
//! ends before any roll. Bursts have no sync, so they are not ranked.

use kseg_io_backends::{BackendSpec, Cache};

use crate::bench::Bench;
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::fio::Fio;
use crate::scenario::{Category, Scenario};
use crate::workload::SyncPolicy::{self, AtEnd, EveryAppend, Never};
use crate::workload::{Job, Prepared, Workload};

fn job(batch_kib: usize, sync: SyncPolicy) -> Job {
    let mut job = Job::new(Workload { batch_bytes: batch_kib << 10, sync, ..Workload::default() });
    job.goal = Some(0.95);
    job
}

fn with(mut job: Job, change: impl FnOnce(&mut Job)) -> Job {
    change(&mut job);
    job
}

fn many_producers(partitions: usize) -> Job {
    with(job(4, EveryAppend), |job| {
        (job.workload.producers, job.workload.partitions, job.goal) = (64, partitions, Some(0.8));
    })
}

fn paced(job: Job, rate: f64) -> Job {
    with(job, |job| (job.workload.rate, job.goal) = (Some(rate), None))
}

fn with_readers(goal: Option<f64>) -> Job {
    with(job(128, AtEnd), |job| (job.readers, job.goal) = (2, goal))
}

fn prepared(job: Job, zeroed: bool, mib: u32) -> Job {
    with(job, |job| job.prepared = Some(Prepared { zeroed, max_bytes: mib << 20 }))
}

fn scenario((name, title, job): (&str, &'static str, Job)) -> Scenario {
    job.comparison(name).titled(title)
}

/// Returns the scenarios that compare the backends on a log, without a store.
pub(super) fn on_a_log() -> Vec<Scenario> {
    let table = [
        ("append-16k-sustained", "new file 16 KiB", job(16, AtEnd)),
        ("append-128k-sustained", "new file 128 KiB", job(128, AtEnd)),
        ("append-durable-4k", "1 durable writer", job(4, EveryAppend)),
        ("append-durable-4k-64", "64 producers", many_producers(1)),
        ("append-durable-4k-64-partitions", "50 partitions", many_producers(50)),
        ("arrivals-durable-4k", "durable latency", paced(job(4, EveryAppend), 2_000.0)),
    ];
    // Setting up many partitions takes longer than measuring them, so they get fewer and longer rounds.
    let stretch = |job: &Job| if job.workload.partitions > 1 { 2 } else { 1 };
    table.map(|row| scenario(row.clone()).stretched(stretch(&row.2))).into()
}

/// Returns the scenarios that run on request.
pub(super) fn others() -> Vec<Scenario> {
    let tasks = || with(many_producers(1), |job| job.tasks = true);
    let to_one = |job| with(job, |job| (job.single_writer_reference, job.goal) = (true, Some(10.0)));
    let titled = [
        ("append-128k-readers", "with 2 readers", with_readers(None)),
        ("append-16k", "burst 16 KiB", job(16, Never)),
        ("append-128k", "burst 128 KiB", job(128, Never)),
        ("append-durable-4k-64-tasks", "64 durable tasks", tasks()),
        ("arrivals-16k", "unsynced latency", paced(job(16, Never), 5_000.0)),
    ];
    // These change the backend's options or the reference, so they do not say which backend to use.
    let unranked = [
        to_one(many_producers(1)).scenario("append-durable-4k-64-to-1", Job::candidates),
        to_one(tasks()).scenario("append-durable-4k-64-tasks-to-1", Job::candidates),
        prepared(job(4, EveryAppend), false, 64).scenario("append-durable-4k-unwritten", Job::candidates),
        prepared(job(4, EveryAppend), true, 64).scenario("append-durable-4k-zeroed", Job::candidates),
        prepared(job(128, AtEnd), true, 128).scenario("append-128k-direct", against_fio),
        with_readers(Some(0.9)).scenario("append-128k-tailed", Job::candidates_without_readers),
    ];
    titled
        .map(scenario)
        .into_iter()
        .chain(unranked.map(|scenario| scenario.in_category(Category::Other)))
        .collect()
}

/// Compares the direct backends and their bare loop with fio, or only with each other if fio is not installed.
fn against_fio(job: &Job, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
    let mut backends = bench.backends().to_vec();
    backends.retain(|backend| {
        // A custom backend may use direct I/O under any name.
        !backend.is_built_in()
            || backend.name().parse::<BackendSpec>().is_ok_and(|spec| spec.cache == Cache::Direct)
    });
    if backends.is_empty() {
        return Err(BenchError::Unsuited(
            "no backend uses direct I/O; add --backends uring+direct".to_owned(),
        ));
    }
    kseg_io_backends::open("uring").map_err(|error| BenchError::Unsuited(error.to_string()))?;
    let mut entrants = job.candidates_for(bench, &backends)?;
    match Fio::new(bench.dir().join("fio"), job.workload.batch_bytes, job.pass_bytes(bench.scale())) {
        Some(fio) => {
            entrants[0].name = "(bare ring)".to_owned();
            entrants.iter_mut().for_each(|entrant| entrant.reference = Some(0));
            entrants.insert(
                0,
                Entrant { name: "fio".to_owned(), reference: None, goal: None, work: Box::new(fio) },
            );
        }
        None => entrants[0].name = "bare ring (no fio here)".to_owned(),
    }
    Ok(entrants)
}
