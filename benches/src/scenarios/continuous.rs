//! The built-in workloads that run on a store with rolls and retention.
//!
//! Each candidate keeps one store for all slices, after a warm-up that grows the journal to its usual size. The store is replaced when it
//! exceeds 512 MiB, or the candidate's share of a quarter of the free space or memory. Soaks, `store-*`, `catch-up` and workloads with
//! reads or without syncs start each slice with new files. On a `Log`, the warm-up lets `zeroed=auto` reach its largest step.
//!
//! A default slice fills two segments, and a long one 6.5 segments of at most 1 GiB. Each partition retains four segments, and retention
//! and compaction run after each roll. The durable writers keep the default segment size. Other sizes depend on the disk:
//!
//! | Size | Rule |
//! |---|---|
//! | A slice of appends | At least about 20 syncs, or 40 in `mixed`, unless `--seconds` is given |
//! | The time between two rolls | At least 40 syncs |
//! | The volumes, if a store writes under 200 MB/s | 40 MiB in `broker`, and a file of 16 MiB for cold reads, instead of 48 and 64 MiB |
//! | A pass of cold reads | From 64 to 2,048 reads, until it takes 0.1 s |
//! | The final flush of `broker` | Concurrent if a sync takes 1 ms or more, also for the bare loop |
//!
//! In `mixed`, the consumer's latency runs from the due time of a batch until its last record arrives. In `catch-up`, a consumer reads 48
//! MiB repeatedly next to a stream at half the rate, and evicting the files between passes is timed.
//!
//! # The store next to a busy topic
//!
//! `kseg-bench --scenarios 'store-*' --soak 10s --rounds 6 --check` compares these scenarios with the project's targets, in about 20
//! minutes.
//!
//! | Scenario | Workload | Reference |
//! |---|---|---|
//! | `store-buffered` | `mixed` without the consumer, always at 200 MiB/s | The bare loop |
//! | `store-interval` | The stream has `Durability::Interval` of 1 s | The bare loop |
//! | `store-maintenance` | Adds a compacted topic at 50 MiB/s with 100,000 keys | The bare loop |
//! | `store-partitions` | The stream is spread over 100 partitions with 1 GiB segments | The bare loop |
//! | `store-stream` | `stream-rolling` | The store on `std` and on `std,writebehind=8m` |
//! | `store-resources` | Memory and open files in the last tenth of `store-maintenance`. Run it alone. | The first tenth |

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::Backend;
use kseg_store::StoreBuilder;

use crate::bench::{Bench, STREAM_RATE};
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::scenario::{Category, Scenario};
use crate::workload::{Job, Lane, Load, Reader, Subject, SyncPolicy, Workload};

/// The factors by which slices are longer than those of the plan: 1 s, 0.3 s, 0.15 s and 0.2 s by default.
const TARGET_STRETCH: u32 = 20;
const MIXED_STRETCH: u32 = 6;
const STREAM_STRETCH: u32 = 3;
const SHORT_STRETCH: u32 = 4;

/// Returns producers that each wait for one durable record of 256 bytes at a time.
fn durable(producers: usize, partitions: usize, rate: Option<f64>) -> Load {
    let (sync, record_bytes, batch_bytes) = (SyncPolicy::EveryAppend, 256, 256);
    let workload =
        Workload { record_bytes, batch_bytes, producers, partitions, sync, rate, ..Workload::default() };
    let mut lane = Lane::of(Job::new(workload));
    lane.default_segments = true;
    Load::new(Subject::Store, lane)
}

fn durable_writer() -> Load {
    durable(1, 1, Some(500.0))
}

/// Returns a stream of 1 KiB records at a fixed rate.
fn stream(mib_per_second: f64, sync: SyncPolicy, partitions: usize) -> Lane {
    let rate = Some(4.0 * mib_per_second);
    Lane::of(Job::new(Workload { batch_bytes: 256 << 10, sync, rate, partitions, ..Workload::default() }))
}

fn mixed() -> Load {
    durable_writer().next_to(stream(200.0, SyncPolicy::AtEnd, 1))
}

pub(crate) fn rolling_stream() -> Load {
    Load::new(Subject::Store, Lane::of(Job::new(Workload { batch_bytes: 64 << 10, ..Workload::default() })))
}

fn tailed_mixed() -> Load {
    let mut tailed = stream(STREAM_RATE, SyncPolicy::AtEnd, 1).scaled();
    tailed.reader = Some(Reader::Tailing);
    durable_writer().next_to(tailed)
}

fn catch_up() -> Load {
    Load::new(Subject::Store, Lane::catching_up())
        .next_to(stream(STREAM_RATE / 2.0, SyncPolicy::AtEnd, 1).scaled())
}

/// Returns a durable producer of 25 MB/s on 100 partitions. A default turn has several checkpoints, and each partition rolls.
fn steady_writer() -> Scenario {
    let workload = Workload {
        record_bytes: 16 << 10,
        partitions: 100,
        sync: SyncPolicy::EveryAppend,
        rate: Some(1500.0),
        ..Workload::default()
    };
    let load = Load::new(Subject::Store, Lane::of(Job::new(workload))).against_a_journal();

    let mut scenario = load.scenario("steady-writer", Load::on_each_backend);
    scenario.has_single_turn = true;
    scenario.titled("steady writer").in_category(Category::Latency)
}

/// Returns the scenarios that compare backends. Those that rarely tell them apart run only on request.
pub(super) fn on_each_backend() -> Vec<Scenario> {
    let table = [
        ("mixed", "durable + stream", tailed_mixed(), Category::Mixed, MIXED_STRETCH),
        ("stream-rolling", "rolling stream", rolling_stream(), Category::Sustained, STREAM_STRETCH),
        ("catch-up", "reader + stream", catch_up(), Category::Sustained, SHORT_STRETCH),
        ("durable-1", "1 writer", durable(1, 1, None), Category::Durable, 1),
        ("durable-64", "64 writers", durable(64, 1, None), Category::Durable, 1),
        (
            "durable-64-partitions",
            "on 50 partitions",
            durable(64, 50, None),
            Category::Durable,
            SHORT_STRETCH,
        ),
        (
            "durable-latency",
            "2,000 per second",
            durable(1, 1, Some(2000.0)),
            Category::Latency,
            SHORT_STRETCH,
        ),
    ];
    let scenario = |(name, title, load, category, stretch): (_, _, Load, _, _)| {
        let mut scenario =
            load.scenario(name, Load::on_each_backend).titled(title).in_category(category).stretched(stretch);
        scenario.is_titled_by_rate = category == Category::Latency;
        if matches!(name, "catch-up" | "durable-64-partitions" | "durable-latency") {
            scenario.on_request()
        } else {
            scenario
        }
    };
    let mut scenarios = Vec::from(table.map(scenario));
    scenarios.insert(1, steady_writer());
    scenarios
}

/// Returns the scenarios that measure the store's defaults against its development targets.
pub(super) fn store_targets() -> Vec<Scenario> {
    let interval = stream(200.0, SyncPolicy::Interval(Duration::from_secs(1)), 1);
    let (mut compacted, mut spread) =
        (stream(50.0, SyncPolicy::AtEnd, 1), stream(200.0, SyncPolicy::AtEnd, 100));
    (compacted.compacted, spread.default_segments) = (true, true);
    let maintained = mixed().next_to(compacted);
    let scenarios = [
        mixed().scenario("store-buffered", against_bare),
        durable_writer().next_to(interval).scenario("store-interval", against_bare),
        maintained.clone().scenario("store-maintenance", against_bare),
        durable_writer().next_to(spread).scenario("store-partitions", against_bare),
        rolling_stream().scenario("store-stream", against_std),
        maintained.cycling_within(0.1).scenario("store-resources", |load, bench| {
            Ok(subjects(bench)?.iter().map(|backend| load.entrant(backend.name(), backend, bench)).collect())
        }),
    ];
    scenarios.map(|scenario| scenario.stretched(TARGET_STRETCH)).into()
}

/// Returns the custom backends and the store's default if `bench` has that, and otherwise all its file backends.
fn subjects(bench: &Bench) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
    let default = open(StoreBuilder::DEFAULT_BACKEND)?;
    let is_default = |backend: &Arc<dyn Backend>| backend.is_built_in() && backend.name() == default.name();

    let mut backends = bench.file_backends()?;
    if backends.iter().any(is_default) {
        backends.retain(|backend| is_default(backend) || !backend.is_built_in());
    }
    Ok(backends)
}

fn open(spec: &str) -> Result<Arc<dyn Backend>, BenchError> {
    kseg_io_backends::open(spec).map_err(|error| BenchError::Unsuited(error.to_string()))
}

fn against_bare(load: &Load, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
    load.with_bare_loop(&subjects(bench)?, bench)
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
