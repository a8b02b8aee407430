//! Custom workloads, replay, and the detection of lost or corrupt appends.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kseg_format::Codec;
use kseg_io_backends::{Backend, BackendSpec, Call, Fault, Faulty, Moment, Watched, open};

use super::{assert_says, measured, on_disk, run_row};
use crate::bench::{Bench, Scale};
use crate::contest::Plan;
use crate::program::model::Scenario as Row;
use crate::scenario::Category;
use crate::test_sample::{points, some, some_available};
use crate::test_skip::skip;
use crate::workload::Workload;

/// The index of the first timed write. It follows 33 writes of the check and one of the warm-up.
const TIMED_WRITE: usize = 34;

fn run(backends: Vec<Arc<dyn Backend>>, workload: &Workload) -> Row {
    let dir = on_disk();
    let mut bench = Bench::new(backends, dir.path(), Scale::TINY, u64::MAX).unwrap();
    let row = run_row(
        &mut bench,
        &workload.scenario("custom").unwrap(),
        Plan { rounds: 1, slice: Duration::from_millis(2) },
    );
    assert_eq!(std::fs::read_dir(bench.dir()).unwrap().count(), 0, "a workload removes its files");
    row
}

/// Runs `workload` on the available backends of `specs`. The driver fails if the files differ from what it appended.
fn assert_runs(specs: &str, workload: &Workload) {
    let open = |spec: BackendSpec| {
        let opened = spec.open_in(on_disk().path());
        opened
            .inspect_err(|error| skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, error))
            .ok()
            .map(|opened| opened.backend)
    };
    let backends: Vec<_> = some_available(2, BackendSpec::parse_list(specs).unwrap(), open).collect();
    let count = backends.len();
    let row = run(backends, workload);
    assert_eq!(measured(&row).iter().filter(|one| one.median_ratio.is_some()).count(), count);
}

/// Returns a backend that calls `action` with the segment file after the first timed write.
fn after_timed_write(action: fn(&Path)) -> Arc<dyn Backend> {
    let writes = AtomicUsize::new(0);
    Arc::new(Watched::new(open("std").unwrap(), move |moment, call, path: &Path| {
        let is_append = (moment, call, path.extension()) == (Moment::Done, Call::Write, Some("log".as_ref()));
        if is_append && writes.fetch_add(1, Ordering::Relaxed) == TIMED_WRITE {
            action(path);
        }
    }))
}

fn corrupt(path: &Path) {
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(b"oops", 20_000).unwrap();
}

fn with_consumers() -> Workload {
    Workload { consumers: 2, ..Workload::default() }
}

#[test]
fn every_sync_policy_stores_all_batches_for_any_number_of_producers() {
    let shapes =
        [(5, 2, 100, Codec::None, None), (2, 5, 4, Codec::Zstd, None), (3, 2, 4, Codec::None, Some(5e3))];
    for case in points(0..15, 3).map(|case| case as usize) {
        let sync = ["never", "end", "always", "3", "1ms"][case / 3];
        let (producers, partitions, batch_kib, codec, rate) = shapes[case % 3];
        let sync = sync.parse().unwrap();
        let workload = Workload {
            producers,
            partitions,
            rate,
            batch_bytes: batch_kib << 10,
            codec,
            sync,
            ..Workload::default()
        };
        assert_runs("std,uring,std+direct,uring+direct,zeroed=64k", &workload);
    }
}

#[test]
fn only_workloads_with_equal_durability_can_be_ranked() {
    for (sync, rate, category) in [
        ("never", None, Category::Burst),
        ("end", Some(1.0), Category::Burst),
        ("end", None, Category::Sustained),
        ("always", None, Category::Durable),
        ("always", Some(1.0), Category::Latency),
    ] {
        let workload = Workload { sync: sync.parse().unwrap(), rate, ..Workload::default() };
        assert_eq!(workload.scenario("custom").unwrap().category(), category);
    }
}

#[test]
fn a_lost_append_fails_the_scenario() {
    let faulty = Faulty::new(open("std").unwrap());
    faulty.inject(Fault::on(Call::Write).role("log").nth(TIMED_WRITE as u64 + 1).lost());
    let row = run(vec![Arc::new(faulty)], &Workload::default());
    assert_says(row.failed.as_deref(), "number of batches");
}

#[test]
fn a_corrupt_append_fails_the_scenario() {
    let row = run(vec![after_timed_write(corrupt)], &Workload::default());
    assert_says(row.failed.as_deref(), "invalid batch");
}

#[test]
fn wrong_bytes_in_a_fetch_fail_the_scenario() {
    let row = run(vec![after_timed_write(corrupt)], &with_consumers());

    let message = "batch received for offset 16 of partition 0";
    assert_says(row.failed.as_deref(), message);
}

#[test]
fn consumers_stop_after_a_producer_panics() {
    let row = run(vec![after_timed_write(|_| panic!("broken backend"))], &with_consumers());
    assert_says(row.failed.as_deref(), "broken backend");
}

#[test]
fn every_partition_of_a_killed_broker_replays() {
    let dir = tempfile::tempdir().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../xtask/kafka/golden-broker/killed.tar.gz");
    let tar = std::process::Command::new("tar").args(["-xvzf", archive]).current_dir(&dir).output().unwrap();
    let listing = String::from_utf8(tar.stdout).unwrap();
    let segments = listing.lines().filter(|name| name.ends_with(".log")).map(|name| dir.path().join(name));
    let partitions: std::collections::BTreeSet<_> = segments
        .filter(|path| path.metadata().unwrap().len() > 0)
        .map(|path| path.parent().unwrap().to_owned())
        .collect();
    assert!(partitions.len() >= 5, "{listing}");
    for partition in some(1, partitions) {
        let mut workload = Workload { replay: Some(partition), producers: 2, ..Workload::default() };
        assert_runs("std", &workload);

        workload.consumers = 1;
        assert_runs("std", &workload);
    }
}
