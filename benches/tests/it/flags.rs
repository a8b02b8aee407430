//! The effect of the flags for rates and durations.

use serde_json::{Value, json};

use crate::program::Finished;

fn rows(flags: &str) -> Vec<Value> {
    let json = Finished::run(&format!("--backends std {flags}"), &[]).json();
    json["scenarios"].as_array().unwrap().clone()
}

#[test]
fn every_scenario_runs_the_requested_rounds() {
    for row in rows("--tiny --rounds 13 --scenarios durable-1,append-16k") {
        assert_eq!(row["plan"]["rounds"], 13);
        assert_eq!(row["measured"]["entrants"][0]["slices"].as_array().unwrap().len(), 13);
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
