//! Continuous workloads: their time series, and the verdicts drawn from them.

use serde_json::{Value, json};

use crate::program::{Finished, recorded};

#[test]
fn a_soak_reports_its_series_in_every_format() {
    let done = Finished::run("--soak 300ms --backends std --batch-size 4k --sync always --rate 200", &[]);
    let entrant = &done.json()["scenarios"][0]["measured"]["entrants"][0];
    assert_eq!(entrant["slices"].as_array().unwrap().len(), 6);
    assert_eq!(entrant["details"]["series"][0]["points"].as_array().unwrap().len(), 15);
    assert_eq!(
        done.file("report.csv").matches(",series_cpu_cores,").count(),
        60,
        "on both layers, with their bare loops"
    );
    assert!(done.file("report.html").contains("Append latency over time"));
    assert!(done.printed.contains("steady"), "{}", done.printed);
}

#[test]
fn the_store_targets_have_one_line_each() {
    let printed = Finished::run("--scenarios store-* --rounds 1 --seconds 0.0001 --check", &[]).printed;
    let (_, table) = printed.split_once("Targets for the store").unwrap();
    assert_eq!(table.matches("<= ").count() + table.matches(">= ").count(), 8, "{table}");
}

/// A backend in a recorded soak: its name, its usual p99 in microseconds, whether it stalls, and its stream's share.
type Soaked = (&'static str, f64, bool, f64);

/// Builds six rounds of a soak of 60 s. A stall of 200 ms occurs in every fifth second, and so in every window.
fn recorded_soak(backends: &[Soaked]) -> Value {
    let mut run = recorded(&backends.iter().map(|backend| (backend.0, 1.0)).collect::<Vec<_>>());
    (run["soak"], run["store_default"]) = (json!(true), json!("std,dirty=16m"));
    run["plan"]["rounds"] = json!(6);
    let scenario = &mut run["scenarios"][0];
    (scenario["category"], scenario["unit"]) = (json!("mixed"), json!("arrivals"));
    let entrants = scenario["measured"]["entrants"].as_array_mut().unwrap();
    entrants.retain(|entrant| !entrant["reference"].is_null());
    for (index, (entrant, &(_, usual, stalls, share))) in entrants.iter_mut().zip(backends).enumerate() {
        let us = |stalled: bool| if stalls && stalled { 2e5 } else { usual };
        let point = |second: u32| {
            let us = us(second.is_multiple_of(5));
            json!({ "seconds": second, "bytes_per_second": 1e5, "p50_us": 100, "p99_us": us, "max_us": us })
        };
        // The noise makes equal backends take turns at being better.
        let window = |n: usize| json!({ "units": 4000, "seconds": 8, "latency": { "p99_us": us(true) + ((n + index) % 2) as f64 } });
        entrant["slices"] = (0..6).map(window).collect();
        entrant["details"] = json!({ "latency_percentiles_us": [], "series": [{
            "ramp_seconds": 12, "points": (1..=60).map(point).collect::<Value>(), "rolls": [20.5],
            "p99_us": us(true), "max_us": us(true), "neighbour_share": share,
        }] });
        // Only the first round has points to draw.
        let later = json!({ "points": [], "p99_us": us(true), "max_us": us(true), "neighbour_share": share });
        entrant["details"]["series"].as_array_mut().unwrap().resize(6, later);
    }
    run
}

#[test]
fn a_periodic_stall_is_visible_in_the_chart_and_loses_the_verdict() {
    let done =
        Finished::render(&recorded_soak(&[("std", 300.0, true, 1.0), ("uring", 900.0, false, 1.0)]), "");
    assert_eq!(done.json()["verdicts"]["append-durable-4k"]["backend"], "uring");
    assert!(done.printed.contains("Store::builder().backend(\"uring\")"), "{}", done.printed);
    assert!(done.printed.contains("200 ms"), "{}", done.printed);

    let chart = done.file("latency.svg");
    let peaks = |line: &str| {
        let points = line.split("points=\"").nth(1)?.split('"').next()?.split_whitespace();
        let heights: Vec<i32> =
            points.map(|point| point.split_once(',').unwrap().1.parse().unwrap()).collect();
        let floor = *heights.iter().max()?;
        (heights.len() == 60).then(|| heights.iter().filter(|&&y| y < floor - 30).count())
    };
    // The maximum, p99 and p50 of each backend.
    assert_eq!(chart.lines().filter_map(peaks).collect::<Vec<_>>(), [12, 12, 0, 0, 0, 0]);
}

#[test]
fn throttling_the_stream_does_not_win_the_mixed_workload() {
    let done =
        Finished::render(&recorded_soak(&[("std", 300.0, false, 0.5), ("uring", 900.0, false, 1.0)]), "");
    let recommendation = &done.json()["recommendation"];
    assert_eq!(recommendation["backend"], "uring");
    assert_eq!(recommendation["evidence"][1], "The latency was lower with std, but the stream fell behind.");
    assert!(done.printed.contains("stream written") && done.printed.contains("50 %"), "{}", done.printed);
    assert!(done.printed.contains("default backend was not measured"), "{}", done.printed);
}

#[test]
fn a_tie_in_the_mixed_workload_keeps_the_default_and_claims_no_gain() {
    let run = recorded_soak(&[("std", 300.0, false, 1.0), ("std,dirty=16m", 300.0, false, 1.0)]);
    let done = Finished::render(&run, "");
    assert_eq!(done.json()["recommendation"]["backend"], "std,dirty=16m");
    assert!(
        done.printed.contains("no backend is 10 % faster than default.")
            && !done.printed.contains("times the"),
        "{}",
        done.printed
    );
}

#[test]
fn the_windows_of_one_soak_do_not_replace_the_default() {
    for share in [1.0, 0.5] {
        let mut run = recorded_soak(&[("std", 100.0, false, 1.0), ("std,dirty=16m", 300.0, false, share)]);
        run["plan"]["rounds"] = json!(1);

        let recommendation = &Finished::render(&run, "").json()["recommendation"];

        assert_eq!(recommendation["backend"], "std,dirty=16m");
        assert!(recommendation["evidence"].to_string().contains("--rounds 6"), "{recommendation}");
    }
}

#[test]
fn the_mixed_workload_decides_and_other_winners_are_exceptions() {
    let mut run = recorded_soak(&[("std", 300.0, true, 1.0), ("uring", 900.0, false, 1.0)]);
    for name in ["first", "second"] {
        let mut other = recorded(&[("std", 2.0), ("uring", 1.0)])["scenarios"][0].take();
        other["scenario"] = json!(name);
        run["scenarios"].as_array_mut().unwrap().push(other);
    }
    let recommendation = &Finished::render(&run, "").json()["recommendation"];
    assert_eq!(recommendation["backend"], "uring");
    let exceptions = recommendation["exceptions"].as_array().unwrap();
    assert!(
        exceptions.len() == 2 && exceptions[0].as_str().unwrap().starts_with("first: \"std\" has "),
        "{exceptions:?}"
    );
}
