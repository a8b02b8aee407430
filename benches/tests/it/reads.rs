//! Reads in a custom workload.

use serde_json::json;

use crate::program::Finished;
use crate::skip::skip;

#[test]
fn reads_have_their_share_at_any_depth() {
    for flags in [
        "--backends std",
        "--backends default --batch-size 2k --read-depth 7 --producers 3 --partitions 2 --codec lz4",
        "--backends std --evict --producers 2 --partitions 3",
    ] {
        let json = Finished::run(&format!("--tiny --rounds 1 --sync always --reads 75% {flags}"), &[]).json();

        for entrant in json["scenarios"][0]["measured"]["entrants"].as_array().unwrap() {
            let appends = entrant["slices"][0]["units"].as_u64().unwrap();
            assert!(appends > 0);
            assert_eq!(entrant["details"]["reads"], 3 * appends, "{flags}: {}", entrant["name"]);
        }
    }
}

#[test]
fn every_report_has_the_rate_and_the_latency_of_reads() {
    let mut json = Finished::run("--tiny --rounds 1 --batch-size 100 --reads 50", &[]).json();
    json["tiny"] = json!(false);

    let done = Finished::render(&json, "");

    for report in [done.printed.clone(), done.file("report.html"), done.file("figures.md")] {
        for phrase in ["read p99", "disk per read", "came from the page cache"] {
            assert!(report.contains(phrase), "{phrase} in {report}");
        }
    }
    assert!(done.printed.lines().any(|line| line.starts_with("  reads ") && line.contains("/s")));
    assert!(done.file("report.csv").contains("reads_per_second"));
    assert!(done.file("report.csv").contains("read_p99_us"));
}

#[test]
fn evicted_reads_come_from_the_device() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    if rustix::fs::major(rustix::fs::stat(dir.path()).unwrap().st_dev) == 0 {
        return skip("block-device", "the build directory has none");
    }
    let flags = "--tiny --rounds 1 --seconds 0.01 --backends std --reads 99 --evict";

    let json = Finished::run_on(dir.path(), flags).json();

    for entrant in json["scenarios"][0]["measured"]["entrants"].as_array().unwrap() {
        let bytes = entrant["details"]["device_bytes_per_read"]["median"].as_f64().unwrap();
        assert!(bytes >= 1024.0, "{}: {bytes}", entrant["name"]);
    }
}
