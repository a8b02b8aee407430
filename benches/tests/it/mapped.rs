//! The `mmap` column and its references.

use serde_json::Value;

use crate::program::Finished;
use crate::skip::skip;

const MMAP: &str = "mmap,zeroed=auto,dirty=32m";

/// Returns the rows of a run on the default backends, or none if `mmap` is unavailable.
fn rows(flags: &str) -> Vec<Value> {
    let json = Finished::run(&format!("--tiny --rounds 1 {flags}"), &[]).json();
    if json["unavailable"].to_string().contains("\"mmap: ") {
        skip("mmap", &json["unavailable"]);
        return Vec::new();
    }
    json["scenarios"].as_array().unwrap().clone()
}

fn entrant<'a>(row: &'a Value, name: &str) -> Option<&'a Value> {
    row["measured"]["entrants"].as_array().unwrap().iter().find(|entrant| entrant["name"] == name)
}

#[test]
fn mmap_and_the_bare_loop_save_the_system_call_of_a_small_operation() {
    for row in rows("--scenarios small-appends,cached-lookups") {
        let calls = ["std", MMAP, "bare loop"].map(|name| {
            let details = &entrant(&row, name).unwrap()["details"];
            let per_gib = details["io_calls_per_gib"]["median"].as_f64().unwrap();
            per_gib * details["bytes_per_unit"].as_f64().unwrap() / f64::from(1 << 30)
        });

        assert!(calls[0] > 0.9 && calls[1] < 0.5 && calls[2] < 0.5, "{}: {calls:?}", row["scenario"]);
    }
}

#[test]
fn small_batches_on_a_log_have_a_mapped_reference() {
    for row in rows("--batch-size 100 --sync 100") {
        assert_eq!(entrant(&row, MMAP).unwrap()["reference"], format!("bare {MMAP}"));
    }
}

#[test]
fn a_row_on_zeroed_files_runs_without_mmap() {
    for row in rows("--scenarios append-durable-4k-zeroed") {
        let entrants = row["measured"]["entrants"].to_string();
        assert!(entrants.contains("std") && !entrants.contains("mmap"), "{row}");
    }
}
