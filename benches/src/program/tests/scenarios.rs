//! Runs the scenarios at a tiny scale and checks their results and clean-up.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::Backend;

use super::{assert_says, measured, on_disk, run_row};
use crate::bench::{Bench, Scale};
use crate::contest::Plan;
use crate::filled::tests::file_backends;
use crate::program::model::Scenario as Row;
use crate::scenarios::named;
use crate::test_sample::{size, some};
use crate::test_scratch::scratch;
use crate::test_skip::skip;

const PLAN: Plan = Plan { rounds: 1, slice: Duration::from_millis(1) };

fn run(backends: &[&str], scenarios: &str) -> Vec<Row> {
    let backends = backends.iter().map(|name| kseg_io_backends::open(name).unwrap()).collect();
    let dir = scratch();
    let rows = run_in(backends, scenarios, dir.path(), u64::MAX);
    assert!(std::fs::read_dir(dir.path()).unwrap().next().is_none(), "a run removes its files");
    rows
}

fn run_in(backends: Vec<Arc<dyn Backend>>, scenarios: &str, dir: &std::path::Path, memory: u64) -> Vec<Row> {
    let mut scale = Scale::TINY;
    scale.log_bytes = size(4 << 20, scale.log_bytes);
    let mut bench = Bench::new(backends, dir, scale, memory).unwrap();
    named(scenarios).unwrap().iter().map(|scenario| run_row(&mut bench, scenario, PLAN)).collect()
}

fn names(row: &Row) -> Vec<&str> {
    measured(row).iter().map(|candidate| candidate.name.as_str()).collect()
}

#[test]
fn every_scenario_gives_equal_results_on_std_and_memory() {
    let scenarios = "default,append-128k-readers,append-durable-4k-64-tasks,batch-writer-100b,read-sequential,read-zero-copy,scan-crc,\
         lookup,clean,encode-100x100b,encode-codecs-100x1k,decode-100x100b,decode-codecs-100x1k";
    let selected = some(3, scenarios.split(','));
    for row in run(&["std", "memory"], &Vec::from_iter(selected).join(",")) {
        // Continuous workloads have no bare loop and need files.
        let least = if matches!(row.name.as_str(), "mixed" | "stream-rolling") { 1 } else { 2 };
        assert!(names(&row).len() >= least, "{}", row.name);
    }
}

#[test]
fn a_backend_is_compared_with_the_loop_for_its_medium() {
    let rows = run(&["std", "memory"], "append-16k");
    assert_eq!(names(&rows[0]), ["pwrite + CRC", "std", "memory copy + CRC", "memory"]);
    let candidates = measured(&rows[0]);
    assert_eq!(candidates[3].reference.as_deref(), Some("memory copy + CRC"));
    assert_eq!(
        Vec::from_iter(candidates.iter().map(|one| one.to_first.is_some())),
        [false, false, false, true]
    );
}

#[test]
fn fixed_rate_scenarios_are_compared_by_latency() {
    for row in run(&["std", "memory"], "arrivals*") {
        let candidates = measured(&row);
        assert_eq!(candidates.len(), 2, "a bare loop and std");
        for entrant in candidates {
            let latency = entrant.latency.expect("latencies");
            assert!(
                latency.p50_us.median <= latency.p99_us.median && latency.p99_us.median <= latency.max_us
            );
        }
    }
}

#[test]
fn a_cold_read_is_skipped_unless_it_reaches_the_device() {
    let rows = run(&["std", "memory"], "read-cold");
    match &rows[0].skipped {
        None => assert_eq!(names(&rows[0]), ["pread", "std"]),
        Some(why) => assert!(why.contains("came from a device"), "{why}"),
    }
}

#[test]
fn direct_writes_are_compared_with_fio_or_a_bare_ring() {
    let dir = on_disk();
    let spec: kseg_io_backends::BackendSpec = "uring+direct".parse().unwrap();
    let opened = spec.open_in(dir.path());
    let (backend, is_direct) = match &opened {
        Ok(opened) => (Arc::clone(&opened.backend), true),
        // Without direct I/O, the scenario reports why it is skipped.
        Err(error) => {
            skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, error.to_string());
            (kseg_io_backends::open("std").unwrap(), false)
        }
    };
    let rows = run_in(vec![backend], "append-128k-direct,append-128k-tailed", dir.path(), u64::MAX);
    if !is_direct {
        assert_says(rows[0].skipped.as_deref(), "uring+direct");
        return;
    }
    let names = names(&rows[0]);
    if Command::new("fio").arg("--version").output().is_ok_and(|output| output.status.success()) {
        assert_eq!(names, ["fio", "(bare ring)", "uring+direct"]);
    } else {
        skip("fio", "it is not installed");
        assert_eq!(names, ["bare ring (no fio here)", "uring+direct"]);
    }
    assert_eq!(self::names(&rows[1]), ["uring+direct alone", "uring+direct"]);
    let candidates = measured(&rows[1]);
    assert_eq!(candidates[1].reference.as_deref(), Some("uring+direct alone"));
}

#[test]
fn durable_append_variants_have_their_references_and_goals() {
    let rows =
        run(&["std"], "append-durable-4k-unwritten,append-durable-4k-zeroed,append-durable-4k-64-to-1");
    for row in &rows[..2] {
        let candidates = measured(row);
        assert_eq!(candidates[1].goal, Some(0.95));
    }
    let candidates = measured(&rows[2]);
    assert_eq!((names(&rows[2])[0], candidates[1].goal), ("pwrite + fdatasync", Some(10.0)));
}

#[test]
fn a_repeated_backend_shares_one_reference() {
    let dir = scratch();
    let backends = vec![kseg_io_backends::open("memory").unwrap(), kseg_io_backends::open("memory").unwrap()];
    let rows = run_in(backends, "lookup", dir.path(), u64::MAX);
    assert_eq!(names(&rows[0]), ["search + memory copy", "memory", "memory"]);
}

#[test]
fn file_scenarios_are_skipped_on_the_memory_backend() {
    let rows = run(&["memory"], "append-durable-4k,append-16k");
    assert_says(rows[0].skipped.as_deref(), "in files");
    assert!(rows[1].measured.is_some());
}

#[test]
fn a_hot_read_is_skipped_if_the_log_exceeds_memory() {
    let dir = scratch();
    let rows =
        run_in(vec![kseg_io_backends::open("std").unwrap()], "lookup", dir.path(), size(6 << 20, 100 << 20));
    assert_says(rows[0].skipped.as_deref(), "memory");
}

#[test]
fn scenarios_run_on_all_file_backends_and_remove_their_files() {
    let dir = tempfile::tempdir().unwrap();
    let scale = Scale { log_bytes: 4 << 20, many: 5, ..Scale::TINY };
    let mut bench = Bench::new(file_backends(dir.path()), dir.path(), scale, u64::MAX).unwrap();
    for scenario in some(1, named("clean,recover,many-partitions*,many-segments*,batch-writer-100b").unwrap())
    {
        let row = run_row(&mut bench, &scenario, Plan { rounds: 2, slice: Duration::from_millis(1) });
        assert!(!measured(&row).is_empty());
        assert_eq!(std::fs::read_dir(bench.dir()).unwrap().count(), 0, "{}", scenario.name);
    }
}
