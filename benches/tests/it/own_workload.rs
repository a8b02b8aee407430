//! A user's own workload: its consumers and readers on a store, its layer, and the combinations of its flags.

use serde_json::{Value, json};

use crate::advice::{DEFAULT, add_row, with_rates};
use crate::program::{Finished, bench, text};
use crate::sample::some;

#[test]
fn a_store_has_consumers_and_a_reader_that_catches_up() {
    let flags = "--store --record-size 1k --rate 2000 --sync always --partitions 24 --consumers 2 --catch-up";

    let done = Finished::run(&format!("{flags} --backends default --rounds 2 --seconds 0.01"), &[]);

    let report = done.json();
    let [row] = &report["scenarios"].as_array().unwrap()[..] else { panic!("{}", done.printed) };
    assert!(row["about"].as_str().unwrap().contains("1 KiB batches of 1 KiB records"), "{}", row["about"]);
    for line in ["  delay p50 ", "  delay p99 ", "  catch-up reader "] {
        assert!(done.printed.contains(line), "{line} in {}", done.printed);
    }
}

#[test]
fn reads_find_their_values_in_every_durable_partition() {
    let report =
        Finished::run("--tiny --backends default --reads 50 --sync always --partitions 3", &[]).json();

    assert!(report["scenarios"][0]["measured"].is_object(), "{report}");
}

#[test]
fn a_durable_workload_on_logs_also_runs_on_a_store() {
    let names = |flags: &str| {
        let report = Finished::run(&format!("--tiny --rounds 1 --backends std {flags}"), &[]).json();
        report["scenarios"].as_array().unwrap().iter().map(|row| row["scenario"].clone()).collect::<Value>()
    };

    assert_eq!(names("--sync always"), json!(["custom", "on-a-store"]));
    assert_eq!(names("--sync always --store"), json!(["custom"]));
    assert_eq!(names("--sync end"), json!(["custom"]));
}

#[test]
fn every_format_names_the_faster_layer() {
    let cases = [
        ([900; 6], "store", "Layer: use a store"),
        ([100; 6], "log", "Layer: use kseg-log"),
        ([200; 6], "either", "Layer: use either one"),
        ([90, 400, 100, 500, 210, 200], "undecided", "Layer: not decided"),
    ];
    for (rates, result, sentence) in cases {
        let mut run = with_rates("durable", &[(DEFAULT, [100; 6]), ("std", [200; 6])]);
        run["scenarios"][0]["scenario"] = json!("custom");
        add_row(&mut run, "on-a-store", with_rates("durable", &[(DEFAULT, rates)]));

        let done = Finished::render(&run, "");

        assert_eq!(done.json()["layer"]["result"], result);
        assert!(done.printed.contains(sentence), "{}", done.printed);
        for file in ["report.html", "report.csv", "figures.md"] {
            assert!(done.file(file).contains(sentence), "{sentence} in {file}");
        }
    }
}

#[test]
fn each_pair_of_workload_flags_works_or_is_refused() {
    const FLAGS: [&str; 14] = [
        "--store",
        "--consumers 2",
        "--catch-up",
        "--reads 50",
        "--reads 50 --read-depth 4 --evict",
        "--sync always",
        "--sync never",
        "--sync 5ms",
        "--rate 500",
        "--rates 500",
        "--soak 100ms",
        "--codec lz4",
        "--producers 3 --partitions 2",
        "--partitions 3 --record-size 100",
    ];
    let pairs =
        (0..FLAGS.len()).flat_map(|first| (0..first).map(move |second| [FLAGS[first], FLAGS[second]]));

    for pair in some(4, pairs) {
        let dir = tempfile::tempdir().unwrap();
        let duration = if pair.contains(&"--soak 100ms") { "" } else { "--tiny" };
        let flags = format!("--backends default --rounds 1 {duration} {}", pair.join(" "));

        let output = bench(&Vec::from_iter(flags.split_whitespace()), dir.path());

        let printed = text(&output.stdout);
        let is_refused = output.status.code() == Some(2) && printed.is_empty();
        let works = output.status.success() && !printed.contains("skipped");
        assert!(is_refused || works, "{flags}: {printed}{}", text(&output.stderr));
    }
}
