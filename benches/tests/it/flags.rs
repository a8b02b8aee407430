//! The effect of the flags for rates and durations.

use serde_json::{Value, json};

use crate::program::Finished;
use crate::sample::size;

fn rows(flags: &str) -> Vec<Value> {
    let json = Finished::run(&format!("--backends std {flags}"), &[]).json();
    json["scenarios"].as_array().unwrap().clone()
}

#[test]
fn every_scenario_runs_the_requested_rounds() {
    let rounds = size(3, 13);
    for row in rows(&format!("--tiny --rounds {rounds} --scenarios durable-1,append-16k")) {
        assert_eq!(row["plan"]["rounds"], rounds);
        assert_eq!(row["measured"]["entrants"][0]["slices"].as_array().unwrap().len(), rounds);
    }
}

#[test]
fn a_rate_is_a_workload_unless_scenarios_are_named() {
    let titles = |flags| rows(flags).iter().map(|row| row["title"].clone()).collect::<Value>();
    assert_eq!(titles("--tiny --rate 50"), json!(["custom"]));
    assert_eq!(
        titles("--tiny --rate 50 --scenarios durable-latency,durable-1"),
        json!(["50 per second", "1 writer"])
    );
}

#[test]
fn the_stream_has_the_rate_of_the_flag_the_baseline_or_the_disk() {
    let run = |flags: &str, baseline: &str| {
        let flags = format!("--scenarios mixed --backends std --rounds 1 --seconds 0.001 {flags}");
        let done = Finished::run(&flags, &[("old.json", baseline)]);
        let rate = done.json()["stream_mib_per_second"].as_f64().unwrap();
        assert!(done.json()["scenarios"][0]["about"].to_string().contains(&format!("({rate} MiB/s)")));
        done
    };

    let first = run("--stream-rate 37MiB/s", "");
    let second = run("--baseline old.json", &first.file("report.json"));

    assert!(first.printed.contains("37 MiB/s, from --stream-rate"), "{}", first.printed);
    assert!(second.printed.contains("37 MiB/s, as in the baseline"), "{}", second.printed);
    assert!(!second.printed.contains("not compared"), "{}", second.printed);
    assert!(run("", "").printed.contains("for a disk on which a store writes"));
}

#[test]
fn scenarios_beyond_the_time_limit_are_skipped() {
    let report =
        Finished::skip_all(&["--backends=std", "--time-limit=1ms", "--tiny", "--json=report.json"]).json();

    let rows = report["scenarios"].as_array().unwrap();
    assert_eq!(rows.len(), 9);
    assert!(rows.iter().all(|row| row["skipped"].to_string().contains("raise --time-limit")), "{rows:?}");
}

#[test]
fn a_backend_gets_more_rounds_only_while_it_is_undecided() {
    let flags = "--scenarios durable-1 --backends std,std,std --seconds 0.001 --time-limit 1h";
    let run = Finished::run(flags, &[]).json();
    let entrants = run["scenarios"][0]["measured"]["entrants"].as_array().unwrap();
    let rounds = Vec::from_iter(entrants.iter().map(|entrant| entrant["slices"].as_array().unwrap().len()));
    let [incumbent, second, third, bare_loop] = rounds[..] else { panic!("{rounds:?}") };

    assert_eq!((incumbent, bare_loop), (second.max(third), 6));

    let mut first = run.clone();
    for entrant in first["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap() {
        entrant["slices"].as_array_mut().unwrap().truncate(6);
    }
    let first = Finished::render(&first, "").json();
    if first["decisions"]["durable-1"]["result"] == "undecided" {
        assert!(incumbent > 6, "{rounds:?}");
    }
}
