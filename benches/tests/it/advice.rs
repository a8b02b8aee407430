//! The recommendation, and its agreement with the table.

use serde_json::{Value, json};

use crate::program::{Finished, recorded};
use crate::sample::size;

pub(crate) const DEFAULT: &str = "std,dirty=16m";
const ROW: &str = "append-durable-4k";

/// Builds a run in which each backend has the given rates in its rounds.
pub(crate) fn with_rates(category: &str, backends: &[(&str, [u64; 6])]) -> Value {
    let mut run = recorded(&[]);
    run["store_default"] = json!(DEFAULT);
    run["scenarios"][0]["category"] = json!(category);

    let entrant = |(name, rates): &(&str, [u64; 6])| {
        let slices = rates.map(|units| json!({ "units": units, "seconds": 1 }));
        json!({ "name": name, "reference": "bare loop", "slices": slices })
    };
    run["scenarios"][0]["measured"]["entrants"] = backends.iter().map(entrant).collect();
    run
}

/// Adds the row of `other` to `run`, under the given name.
pub(crate) fn add_row(run: &mut Value, name: &str, mut other: Value) {
    other["scenarios"][0]["scenario"] = json!(name);
    run["scenarios"].as_array_mut().unwrap().push(other["scenarios"][0].take());
}

#[test]
fn only_a_clear_gain_of_a_tenth_replaces_the_default() {
    let cases = [
        ([150, 160, 140, 155, 145, 150], "faster", "change from the default to std"),
        ([105; 6], "same", "keep the default"),
        ([204, 180, 90, 150, 149, 130], "undecided", "not decided between default and std"),
    ];
    for category in ["mixed", "durable", "sustained", "concurrent"] {
        for (rates, result, answer) in cases {
            let run = with_rates(category, &[(DEFAULT, [100; 6]), ("std", rates)]);

            let done = Finished::render(&run, "");

            assert_eq!(done.json()["decisions"][ROW]["result"], result, "{category}");
            assert_eq!(done.json()["recommendation"]["answer"], answer);
            let ending = done.printed.rsplit("\n\n").next().unwrap();
            assert!(ending.lines().next().unwrap().contains(answer), "{}", done.printed);
            assert_eq!(done.file("report.html").contains("choice decided"), result != "undecided");
            assert!(done.file("report.csv").contains(answer));
            assert_eq!(done.printed.contains("not decided in 6 rounds"), result == "undecided");
        }
    }
}

#[test]
fn a_large_difference_that_is_not_decided_has_its_own_sign() {
    let noisy = [("std", [20, 400, 30, 50, 60, 40]), ("uring", [60, 400, 30, 130, 90, 150])];
    let run = with_rates("durable", &[(DEFAULT, [100; 6]), noisy[0], noisy[1]]);

    let done = Finished::render(&run, "");

    assert!(done.printed.contains("45.0/s?") && !done.printed.contains("110/s?"), "{}", done.printed);
    assert_eq!(
        done.file("report.html").matches("class=\"open\"").count(),
        2,
        "in the summary and the details"
    );
}

#[test]
fn no_backend_is_advised_if_none_has_kept_up() {
    let mut run = with_rates("latency", &[(DEFAULT, [100; 6]), ("std", [100; 6])]);
    run["scenarios"][0]["unit"] = json!("arrivals");
    for entrant in run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap() {
        entrant["details"] = json!({ "latency_percentiles_us": [[50, 9e6], [99, 9e6]] });
    }

    let done = Finished::render(&run, "");

    assert_eq!(done.json()["recommendation"]["status"], "overloaded");
    assert!(done.printed.ends_with("find the highest one with --rates.\n"), "{}", done.printed);
    assert!(!done.printed.contains("keep the default"), "{}", done.printed);
}

#[test]
fn a_clear_loss_with_many_partitions_keeps_the_default() {
    for (rate, backend) in [(80, DEFAULT), (95, "std+direct")] {
        let mut run = with_rates("mixed", &[(DEFAULT, [100; 6]), ("std+direct", [200; 6])]);
        add_row(&mut run, "broker", with_rates("broker", &[(DEFAULT, [100; 6]), ("std+direct", [rate; 6])]));

        let done = Finished::render(&run, "");

        assert_eq!(done.json()["recommendation"]["backend"], backend);
        assert_eq!(done.printed.contains("because it is slower in broker"), backend == DEFAULT);
    }
}

#[test]
fn advice_says_whether_a_kill_loses_records() {
    for (name, loses) in [("std+direct", true), ("uring", true), ("mine", true), ("std", false)] {
        let mut run = with_rates("small", &[(DEFAULT, [100; 6]), (name, [200; 6])]);
        run["properties"] = json!({ "mine": { "queues_appends": true, "bypasses_page_cache": false } });

        assert_eq!(Finished::render(&run, "").printed.contains("a kill can lose"), loses, "{name}");
    }
}

#[test]
fn an_interface_is_compared_with_the_backend_that_lacks_only_it() {
    let backends = [
        ("std", [50; 6]),
        (DEFAULT, [100; 6]),
        ("uring,dirty=16m", [100; 6]),
        ("std+direct,dirty=16m", [200; 6]),
        ("mmap,dirty=1m", [99; 6]),
    ];
    let mut run = with_rates("small", &backends);
    run["scenarios"][0]["measured"]["entrants"][2]["details"] =
        json!({ "ring_share": { "count": 1, "median": 0.1 }, "latency_percentiles_us": [] });

    let printed = Finished::render(&run, "").printed;

    for line in [
        "io_uring made no clear difference.",
        "Direct I/O gained in append-durable-4k (2.00x), and had no clear loss.",
        "mmap was not compared",
        "uring,dirty=16m did under a quarter of its I/O through io_uring in append-durable-4k.",
    ] {
        assert!(printed.contains(line), "{line} in {printed}");
    }
}

#[test]
fn a_row_of_operations_shows_the_cpu_time_of_each() {
    let mut run = with_rates("small", &[("std", [100; 6])]);
    run["scenarios"][0]["measured"]["entrants"][0]["details"] = json!({
        "cpu_seconds_per_gib": { "count": 1, "median": 4.096 }, "bytes_per_unit": 1 << 20, "latency_percentiles_us": [],
    });

    let printed = Finished::render(&run, "").printed;

    let line = printed.lines().find_map(|line| line.strip_prefix("  CPU each"));
    assert_eq!(line.map(str::trim), Some("4.00 ms"), "{printed}");
}

#[test]
fn all_advice_names_a_leader_of_the_table() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..size(8, 60) {
        let backends = ["std", DEFAULT, "uring", "uring+direct"].map(|name| {
            let highest = random.u64(100..500);
            (name, [(); 6].map(|()| random.u64(50..highest)))
        });

        let json = Finished::render(&with_rates("durable", &backends), "").json();

        let advice = &json["recommendation"]["backend"];
        let is_tied = json["ties"][ROW].as_array().unwrap().contains(advice);
        assert!(is_tied || json["verdicts"][ROW]["backend"] == *advice, "{backends:?}");
        assert_eq!(json["recommendations"][0]["backend"], *advice);
    }
}

#[test]
fn the_advice_is_for_the_layer_that_was_measured() {
    for (flags, code) in [
        ("--sync always", "kseg_log::OpenOptions::new("),
        ("--sync always --store", "Store::builder().backend("),
    ] {
        let mut run = with_rates("durable", &[(DEFAULT, [100; 6]), ("std", [200; 6])]);
        let real = Finished::run(&format!("--tiny --backends std {flags}"), &[]).json();
        run["scenarios"][0]["about"] = real["scenarios"][0]["about"].clone();

        let printed = Finished::render(&run, "").printed;

        assert!(printed.contains(code), "{printed}");
        assert_eq!(printed.contains("Add --store"), !flags.contains("--store"));
    }
}

#[test]
fn every_tied_leader_has_a_cpu_time() {
    for category in ["durable", "latency"] {
        let mut run = with_rates(category, &[("std", [100; 6]), ("std,zeroed=1m", [100; 6])]);
        for (index, median) in [1.23, 4.56].into_iter().enumerate() {
            let cpu = json!({ "count": 1, "median": median });
            run["scenarios"][0]["measured"]["entrants"][index]["details"] =
                json!({ "cpu_seconds_per_gib": cpu, "latency_percentiles_us": [] });
        }

        let printed = Finished::render(&run, "").printed;

        assert!(printed.contains("1.23") && printed.contains("4.56"), "{printed}");
    }
}

#[test]
fn the_concurrent_rows_say_how_their_columns_differ() {
    let backends = [("std", [100; 6]), ("std+direct", [200; 6]), ("uring+direct", [600; 6])];
    for (row, note) in [
        ("flush-partitions", "+direct writes no record directly"),
        ("uncached-reads", "(uring+direct against std+direct) gained in uncached-reads (3.00x)"),
    ] {
        let mut run = with_rates("concurrent", &backends);
        run["scenarios"][0]["scenario"] = json!(row);

        let done = Finished::render(&run, "");

        for report in [done.file("report.html"), done.file("figures.md")] {
            assert!(report.contains(note), "{report}");
        }
    }
}

#[test]
fn a_tie_never_selects_mmap() {
    for rates in [[100; 6], [120, 120, 120, 120, 120, 99], [200, 180, 30, 220, 60, 170]] {
        let run = with_rates("small", &[("mmap", rates), (DEFAULT, [10; 6]), ("uring+direct", [100; 6])]);

        let json = Finished::render(&run, "").json();

        assert_eq!(json["recommendation"]["backend"], "uring+direct");
        assert_eq!(json["recommendations"][0]["backend"], "uring+direct");
        assert_eq!(json["recommendation"]["exceptions"], json!([]));
    }
}

#[test]
fn all_advice_to_use_mmap_warns_of_sigbus() {
    let won = with_rates("small", &[(DEFAULT, [100; 6]), ("mmap", [200; 6])]);
    let mut excepted = with_rates("mixed", &[(DEFAULT, [100; 6]), ("mmap", [100; 6])]);
    excepted["scenarios"].as_array_mut().unwrap().push(won["scenarios"][0].clone());

    for (run, backend, field) in [(won, "mmap", "evidence"), (excepted, DEFAULT, "exceptions")] {
        let done = Finished::render(&run, "");

        let json = done.json();
        assert_eq!(json["recommendation"]["backend"], backend);
        assert!(json["recommendation"][field].to_string().contains("SIGBUS"));
        for advice in json["recommendations"].as_array().unwrap() {
            assert_eq!(advice.to_string().contains("SIGBUS"), advice["backend"] == "mmap");
        }
        assert_eq!(done.printed.matches("SIGBUS").count(), 1);
        for report in [done.file("report.html"), done.file("figures.md")] {
            assert_eq!(report.matches("SIGBUS").count(), 2, "below the table and in the advice: {report}");
        }
    }
}

#[test]
fn each_backend_of_a_winning_group_has_a_star() {
    let run =
        with_rates("durable", &[(DEFAULT, [300; 6]), ("std+direct", [588; 6]), ("uring+direct", [600; 6])]);

    let printed = Finished::render(&run, "").printed;

    for phrase in ["300/s ", "588/s*", "600/s*", "* faster,", "change from the default to std+direct"] {
        assert!(printed.contains(phrase), "{phrase} in {printed}");
    }
}

#[test]
fn the_full_table_has_shares_and_full_names() {
    let mut run = with_rates(
        "durable",
        &[(DEFAULT, [100; 6]), ("uring+direct,dirty=32m", [50; 6]), ("bare loop", [200; 6])],
    );
    run["scenarios"][0]["measured"]["entrants"][2]["reference"] = Value::Null;

    let printed = Finished::render(&run, "").printed;

    let (table, notes) = printed.split_once("\nNotes").unwrap();
    let shares = table.lines().find_map(|line| line.strip_prefix("  of bare loop")).unwrap();
    assert_eq!(shares.replace(' ', ""), "50%25%-");
    assert!(notes.contains("\"uring+direct,dirty=32m\""), "{notes}");
}
