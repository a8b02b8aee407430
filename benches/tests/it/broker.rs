//! A broker's load, and consumers in a custom workload.

use std::process::Command;

use serde_json::{Value, json};

use crate::program::{Finished, bench, text};
use crate::sample::{size, some};
use crate::scratch::scratch;

fn entrants(report: &Value) -> &[Value] {
    report["scenarios"][0]["measured"]["entrants"].as_array().unwrap()
}

#[test]
fn the_broker_scenario_runs_with_1024_open_files() {
    let dir = scratch();
    let script =
        "ulimit -n 1024 && exec \"$0\" --tiny --rounds 1 --scenarios broker --backends default --json -";

    let mut shell = Command::new("sh");
    let output =
        shell.args(["-c", script, env!("CARGO_BIN_EXE_kseg-bench")]).current_dir(&dir).output().unwrap();

    assert!(output.status.success(), "{}", text(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["scenarios"][0]["unit"], "records");
    assert!(report["scenarios"][0]["about"].as_str().unwrap().contains("written back every"));

    let [log, bare] = entrants(&report) else { panic!("{report}") };
    assert_eq!(log["reference"], "bare loop");
    assert_eq!(log["slices"][0]["units"], bare["slices"][0]["units"]);
    assert_eq!(log["slices"][0]["units"], log["details"]["delivered_records"]);
    assert_eq!(log["details"]["bytes_per_unit"], 1033.0 + 61.0 / 16.0);
}

#[test]
fn the_default_run_has_the_broker_scenario_unless_it_is_quick() {
    for (flags, is_included) in
        [("--tiny", true), ("--quick --stream-rate 1", false), ("--quick --scenarios broker", true)]
    {
        let flags = format!("--backends std --time-limit 1ms --json report.json {flags}");
        let report = Finished::skip_all(&Vec::from_iter(flags.split(' '))).json();

        let rows = report["scenarios"].as_array().unwrap();
        assert_eq!(rows.iter().any(|row| row["scenario"] == "broker"), is_included, "{flags}");
    }
}

#[test]
fn each_consumer_receives_every_record() {
    // The unit is a record, or a batch if appends are durable or have a fixed rate.
    let cases = [
        ("--producers 5 --partitions 2 --codec lz4", 1),
        ("--producers 3 --partitions 2 --sync always", 16),
        ("--partitions 3 --rate 2000 --batch-size 16k", 16),
        ("--batch-size 2m --record-size 512k --sync never", 1),
        ("--batch-size 1 --producers 2 --partitions 3 --sync 7", 1),
    ];

    for (flags, records_per_unit) in some(1, cases) {
        let report = Finished::run(&format!("--tiny --rounds 1 --consumers 3 {flags}"), &[]).json();

        for entrant in entrants(&report) {
            let records = entrant["slices"][0]["units"].as_u64().unwrap() * records_per_unit;
            assert!(records > 0);
            assert_eq!(entrant["details"]["delivered_records"], 3 * records, "{flags}: {}", entrant["name"]);
        }
    }
}

#[test]
fn every_report_has_the_rate_the_delay_and_the_disk_reads() {
    let mut report = Finished::run("--tiny --rounds 1 --backends std --consumers 1", &[]).json();
    report["tiny"] = json!(false);
    let log = &mut report["scenarios"][0]["measured"]["entrants"][0];
    log["slices"][0] = json!({ "units": 642_000, "seconds": 2.0 });
    log["details"]["delivery_percentiles_us"][0][1] = json!(123.0);
    log["details"]["delivery_percentiles_us"][4][1] = json!(45_600.0);
    log["details"]["device_reads_per_byte"] = log["rate"].clone();
    log["details"]["device_reads_per_byte"]["median"] = json!(0.87);

    let done = Finished::render(&report, "");

    let figures = [
        ("custom", "321 k/s"),
        ("delay p50", "123 us"),
        ("delay p99", "45.6 ms"),
        ("read from disk", "87 %"),
    ];
    for (label, figure) in figures {
        assert!(
            done.printed.lines().any(|line| line.contains(label) && line.contains(figure)),
            "{}",
            done.printed
        );
        assert!(done.file("report.html").contains(&format!("<td>{figure}</td>")), "{label}");
        assert!(done.file("figures.md").contains(&format!("| {figure} |")), "{label}");
    }
    for cells in ["records_per_second,321000", "delivery_p99_us,45600", "device_reads_per_byte,0.87"] {
        assert!(done.file("report.csv").contains(cells), "{cells}");
    }
}

#[test]
fn the_soak_of_broker_has_a_lagging_consumer_and_no_final_sync() {
    let mut report = Finished::run("--scenarios broker --backends std --soak 100ms", &[]).json();

    let about = report["scenarios"][0]["about"].as_str().unwrap();
    assert!(about.contains("no sync, 1 lagging consumer"), "{about}");
    for entrant in entrants(&report) {
        let series = &entrant["details"]["series"][0];
        assert_eq!(entrant["slices"].as_array().unwrap().len(), 6);
        assert!(series["ramp_seconds"].as_f64().unwrap() > 0.0);
        assert!(series["lagging_consumer"]["skipped_records"].is_u64(), "{series}");
    }

    let details = &mut report["scenarios"][0]["measured"]["entrants"][0]["details"];
    details["delivery_percentiles_us"] = json!([[50.0, 1.0], [99.0, 2.0]]);
    details["series"][0]["lagging_consumer"] = json!({
        "records_per_second": 321_000.0, "lag_bytes": 3_u64 << 30, "device_reads_per_byte": 0.87, "skipped_records": 4321,
    });
    let done = Finished::render(&report, "");

    assert!(done.file("figures.md").contains("| 321 k/s | 3.00 GiB | 87 % | 4321 |"));
    assert!(done.printed.contains("4321"), "{}", done.printed);
}

#[test]
fn each_consumer_of_a_soak_receives_every_record() {
    let cases = [
        // Unoptimized, the verification of compressed logs takes long.
        size("--producers 5 --partitions 2", "--producers 5 --partitions 2 --codec lz4"),
        "--producers 2 --partitions 3 --sync always",
        "--partitions 3 --rate 2000 --batch-size 16k",
        "--batch-size 2m --record-size 512k --sync never",
        "--batch-size 4k --producers 2 --partitions 3 --sync 7",
    ];

    for flags in some(1, cases) {
        let flags = format!("--backends std,default --soak 100ms --consumers 2 {flags}");
        let report = Finished::run(&flags, &[]).json();

        // A missing or wrong batch would have failed the run.
        assert_eq!(entrants(&report).len(), 3, "{flags}");
        for entrant in entrants(&report) {
            assert!(entrant["details"]["delivered_records"].as_u64().unwrap() > 0, "{flags}");
            assert!(entrant["details"]["series"][0]["lagging_consumer"].is_null());
        }
    }
}

#[test]
fn a_consumers_delay_counts_from_the_planned_time() {
    // No producer reaches this rate, so nearly all of the latency is the time in its queue.
    let flags = "--tiny --rounds 1 --seconds 0.0001 --backends std --consumers 1 --batch-size 256 --sync 2 --rate 1000000";
    let report = Finished::run(flags, &[]).json();

    let details = &entrants(&report)[0]["details"];
    let p99 = |key: &str| details[key][4][1].as_f64().unwrap();
    let p50 = |key: &str| details[key][0][1].as_f64().unwrap();
    assert!(p99("delivery_percentiles_us") > p50("latency_percentiles_us") / 2.0, "{details}");
}

#[test]
fn invalid_consumers_are_a_usage_error() {
    let dir = scratch();
    for (flags, message) in [
        ("--consumers 65", "between 0 and 64, not 65"),
        ("--consumers -1", "invalid value '-1' for '--consumers"),
        ("--consumers 1 --scenarios broker", "cannot be used with"),
    ] {
        let output = bench(&Vec::from_iter(flags.split(' ')), dir.path());

        assert_eq!(output.status.code(), Some(2), "{flags}");
        assert!(text(&output.stderr).contains(message), "{}", text(&output.stderr));
    }
}
