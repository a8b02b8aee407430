//! Custom workloads, replay, and the detection of lost or corrupt appends.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kseg_bench::{Bench, Category, Plan, RowResult, Scale, Workload};
use kseg_format::Codec;
use kseg_io_backends::{Backend, BackendSpec, Call, Fault, Faulty, Moment, Watched, open};

use crate::sample::{points, some, some_available};
use crate::skip::skip;

/// The index of the first timed write. It follows 32 writes of the check and one of the warm-up.
const TIMED_WRITE: usize = 33;

fn run(backends: Vec<Arc<dyn Backend>>, workload: &Workload) -> RowResult {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut bench = Bench::new(backends, dir.path(), Scale::TINY, u64::MAX).unwrap();
    let row =
        bench.run(&workload.scenario("custom").unwrap(), Plan { rounds: 1, slice: Duration::from_millis(2) });
    assert_eq!(std::fs::read_dir(bench.dir()).unwrap().count(), 0, "a workload removes its files");
    row.result
}

/// Runs `workload` on the available backends of `specs`. The driver fails if the files differ from what it appended.
fn assert_runs(specs: &str, workload: &Workload) {
    let open = |spec: BackendSpec| {
        let opened = spec.open_in(env!("CARGO_TARGET_TMPDIR").as_ref());
        opened
            .inspect_err(|error| skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, error))
            .ok()
            .map(|opened| opened.backend)
    };
    let backends: Vec<_> = some_available(2, BackendSpec::parse_list(specs).unwrap(), open).collect();
    let count = backends.len();
    let result = run(backends, workload);
    let RowResult::Measured(outcome) = result else { panic!("{workload:?}: {result:?}") };
    assert_eq!(outcome.entrants.iter().filter(|entrant| entrant.ratio.is_some()).count(), count);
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
    let mut workload = Workload::default();
    workload.consumers = 2;
    workload
}

#[test]
fn every_sync_policy_stores_all_batches_for_any_number_of_producers() {
    let shapes =
        [(5, 2, 100, Codec::None, None), (2, 5, 4, Codec::Zstd, None), (3, 2, 4, Codec::None, Some(5e3))];
    for case in points(0..15, 3).map(|case| case as usize) {
        let sync = ["never", "end", "always", "3", "1ms"][case / 3];
        let (producers, partitions, batch_kib, codec, rate) = shapes[case % 3];
        let mut workload = Workload::default();
        (workload.producers, workload.partitions, workload.rate) = (producers, partitions, rate);
        (workload.batch_bytes, workload.codec, workload.sync) =
            (batch_kib << 10, codec, sync.parse().unwrap());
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
        let mut workload = Workload::default();
        (workload.sync, workload.rate) = (sync.parse().unwrap(), rate);
        assert_eq!(workload.scenario("custom").unwrap().category(), category);
    }
}

#[test]
fn a_lost_append_fails_the_scenario() {
    let faulty = Faulty::new(open("std").unwrap());
    faulty.inject(Fault::on(Call::Write).role("log").nth(TIMED_WRITE as u64 + 1).lost());
    let result = run(vec![Arc::new(faulty)], &Workload::default());
    assert!(matches!(&result, RowResult::Failed(why) if why.contains("number of batches")), "{result:?}");
}

#[test]
fn a_corrupt_append_fails_the_scenario() {
    let result = run(vec![after_timed_write(corrupt)], &Workload::default());
    assert!(matches!(&result, RowResult::Failed(why) if why.contains("invalid batch")), "{result:?}");
}

#[test]
fn wrong_bytes_in_a_fetch_fail_the_scenario() {
    let result = run(vec![after_timed_write(corrupt)], &with_consumers());

    let message = "batch received for offset 16 of partition 0";
    assert!(matches!(&result, RowResult::Failed(why) if why.contains(message)), "{result:?}");
}

#[test]
fn consumers_stop_after_a_producer_panics() {
    let result = run(vec![after_timed_write(|_| panic!("broken backend"))], &with_consumers());
    assert!(matches!(&result, RowResult::Failed(why) if why.contains("broken backend")), "{result:?}");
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
        let mut workload = Workload::default();
        (workload.replay, workload.producers) = (Some(partition), 2);
        assert_runs("std", &workload);

        workload.consumers = 1;
        assert_runs("std", &workload);
    }
}
