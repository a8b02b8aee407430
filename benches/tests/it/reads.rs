//! Reads in a custom workload.

use serde_json::json;

use crate::program::Finished;

#[test]
fn reads_have_their_share_at_any_depth() {
    for flags in [
        "--backends std",
        "--backends default --batch-size 2k --read-depth 7 --producers 3 --partitions 2 --codec lz4",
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
fn every_report_has_the_latency_of_reads() {
    let mut json = Finished::run("--tiny --rounds 1 --batch-size 100 --reads 50", &[]).json();
    json["tiny"] = json!(false);

    let done = Finished::render(&json, "");

    for report in [done.printed.clone(), done.file("report.html"), done.file("figures.md")] {
        assert!(report.contains("read p99"), "{report}");
    }
    assert!(done.file("report.csv").contains("read_p99_us"));
}
