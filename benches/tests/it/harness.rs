//! Runs the scenarios at a tiny scale and checks their results and clean-up.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kseg_bench::{Bench, Plan, Row, RowResult, Scale, named};
use kseg_io_backends::Backend;

use crate::sample::{size, some};
use crate::scratch::scratch;
use crate::skip::skip;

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
    named(scenarios).unwrap().iter().map(|scenario| bench.run(scenario, PLAN)).collect()
}

fn names(row: &Row) -> Vec<&str> {
    match &row.result {
        RowResult::Measured(outcome) => {
            outcome.entrants.iter().map(|entrant| entrant.name.as_str()).collect()
        }
        other => panic!("{}: {other:?}", row.scenario),
    }
}

#[test]
fn every_scenario_gives_equal_results_on_std_and_memory() {
    let scenarios = "default,append-128k-readers,append-durable-4k-64-tasks,batch-writer-100b,read-sequential,read-zero-copy,scan-crc,\
         lookup,clean,encode-100x100b,encode-codecs-100x1k,decode-100x100b,decode-codecs-100x1k";
    let selected = some(3, scenarios.split(','));
    for row in run(&["std", "memory"], &Vec::from_iter(selected).join(",")) {
        // Continuous workloads have no bare loop and need files.
        let least = if matches!(row.scenario.as_str(), "mixed" | "stream-rolling") { 1 } else { 2 };
        assert!(names(&row).len() >= least, "{}", row.scenario);
    }
}

#[test]
fn a_backend_is_compared_with_the_loop_for_its_medium() {
    let rows = run(&["std", "memory"], "append-16k");
    assert_eq!(names(&rows[0]), ["pwrite + CRC", "std", "memory copy + CRC", "memory"]);
    let RowResult::Measured(outcome) = &rows[0].result else { panic!("measured") };
    assert_eq!(outcome.entrants[3].reference.as_deref(), Some("memory copy + CRC"));
    assert!(outcome.entrants[3].to_first.is_some());
}

#[test]
fn fixed_rate_scenarios_are_compared_by_latency() {
    for row in run(&["std", "memory"], "arrivals*") {
        let RowResult::Measured(outcome) = &row.result else { panic!("{}: {:?}", row.scenario, row.result) };
        assert_eq!(outcome.entrants.len(), 2, "a bare loop and std");
        for entrant in &outcome.entrants {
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
    match &rows[0].result {
        RowResult::Measured(_) => assert_eq!(names(&rows[0]), ["pread", "std"]),
        RowResult::Skipped(why) => assert!(why.contains("came from a device"), "{why}"),
        failed @ RowResult::Failed(_) => panic!("{failed:?}"),
    }
}

#[test]
fn direct_writes_are_compared_with_fio_or_a_bare_ring() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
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
        assert!(matches!(&rows[0].result, RowResult::Skipped(why) if why.contains("uring+direct")));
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
    let RowResult::Measured(outcome) = &rows[1].result else { panic!("measured") };
    assert_eq!(outcome.entrants[1].reference.as_deref(), Some("uring+direct alone"));
}

#[test]
fn durable_append_variants_have_their_references_and_goals() {
    let rows =
        run(&["std"], "append-durable-4k-unwritten,append-durable-4k-zeroed,append-durable-4k-64-to-1");
    for row in &rows[..2] {
        let RowResult::Measured(outcome) = &row.result else { panic!("{}: {:?}", row.scenario, row.result) };
        assert_eq!(outcome.entrants[1].goal, Some(0.95));
    }
    let RowResult::Measured(outcome) = &rows[2].result else { panic!("{:?}", rows[2].result) };
    assert_eq!((names(&rows[2])[0], outcome.entrants[1].goal), ("pwrite + fdatasync", Some(10.0)));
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
    assert!(
        matches!(&rows[0].result, RowResult::Skipped(why) if why.contains("in files")),
        "{:?}",
        rows[0].result
    );
    assert!(matches!(&rows[1].result, RowResult::Measured(_)));
}

#[test]
fn a_hot_read_is_skipped_if_the_log_exceeds_memory() {
    let dir = scratch();
    let rows =
        run_in(vec![kseg_io_backends::open("std").unwrap()], "lookup", dir.path(), size(6 << 20, 100 << 20));
    assert!(
        matches!(&rows[0].result, RowResult::Skipped(why) if why.contains("memory")),
        "{:?}",
        rows[0].result
    );
}
