//! The screen that ends a run, and its agreement with the other reports.

use std::process::Command;

use serde_json::{Value, json};

use crate::advice::{DEFAULT, add_row, with_rates};
use crate::program::{Finished, text};
use crate::sample::size;
use crate::skip::skip;

const BACKENDS: [&str; 7] = [
    "std",
    "std,zeroed=auto,dirty=32m",
    "uring,dirty=32m",
    "std+direct,dirty=32m",
    "uring+direct,dirty=32m",
    "mmap,zeroed=auto,dirty=32m",
    "bare loop",
];

/// Builds a run with the rows of a default one, and random gains, losses and noise.
fn default_run(seed: u64) -> Value {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut row = |category| {
        let noise = [1, 20, 300][random.usize(..3)];
        let backends = BACKENDS.map(|name| {
            let usual = [100, 200, 200, 400][random.usize(..4)];
            (name, [(); 6].map(|()| usual + random.u64(..noise)))
        });
        let mut run = with_rates(category, &backends);
        run["scenarios"][0]["measured"]["entrants"][6]["reference"] = Value::Null;
        run
    };

    let mut run = row("mixed");
    run["store_default"] = json!(BACKENDS[1]);
    run["environment"]["profile"] = json!("release");
    let categories = ["latency", "sustained", "durable", "durable", "concurrent", "small", "small", "broker"];
    for (index, category) in categories.into_iter().enumerate() {
        add_row(&mut run, &format!("the workload {index}"), row(category));
    }
    run
}

fn after_the_paths(printed: &str) -> Vec<&str> {
    printed.lines().skip_while(|line| line.starts_with("Wrote ")).collect()
}

#[test]
fn a_default_run_ends_with_35_lines_and_the_advice_last() {
    for seed in 0..size(6, 100) {
        let printed = Finished::render(&default_run(seed), "").printed;

        let lines = after_the_paths(&printed);
        assert!(lines.len() <= 35, "{printed}");
        assert_eq!(lines.iter().filter(|line| line.starts_with("the workload ")).count(), 8, "{printed}");
        for interface in ["io_uring ", "direct I/O ", "mmap "] {
            assert!(lines.iter().any(|line| line.starts_with(interface)), "{printed}");
        }
        assert!(lines.last().unwrap().contains("Store::builder()"), "{printed}");
    }
}

#[test]
fn the_screen_also_has_35_lines_in_80_columns() {
    for seed in 0..size(6, 100) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("run.json"), default_run(seed).to_string()).unwrap();
        let mut terminal = Command::new("script");
        terminal.args(["-qec", "stty cols 80 rows 24; \"$BENCH\" --render run.json", "/dev/null"]);
        terminal.env("BENCH", env!("CARGO_BIN_EXE_kseg-bench")).current_dir(&dir);

        let Ok(output) = terminal.output() else { return skip("script", "it is not installed") };

        let printed = text(&output.stdout);
        let lines = after_the_paths(&printed);
        assert!(lines.len() <= 35 && lines.iter().all(|line| line.len() <= 80), "{printed}");
    }
}

#[test]
fn verbose_prints_the_figure_of_every_backend() {
    let printed = Finished::render(&default_run(0), "--verbose").printed;

    let line = printed.lines().find(|line| line.starts_with("the workload 2")).unwrap();
    assert_eq!(line.matches("/s").count(), BACKENDS.len(), "{printed}");
}

#[test]
fn every_format_gives_the_same_verdict() {
    for seed in 0..size(3, 30) {
        let done = Finished::render(&default_run(seed), "");

        for (name, decision) in done.json()["decisions"].as_object().unwrap() {
            let verdict = decision["text"].as_str().unwrap();
            let (word, _) = verdict.split_once(':').unwrap();
            let line = done.printed.lines().find(|line| line.starts_with(name)).unwrap();
            assert!(line.contains(&format!("  {word}")), "{verdict}: {line}");

            for format in ["report.html", "report.csv", "figures.md"] {
                assert!(done.file(format).contains(verdict), "{verdict} in {format}");
            }
        }
    }
}

#[test]
fn a_ratio_is_the_quotient_of_the_figures_next_to_it() {
    // The median of the paired ratios is a half, but that of the two figures is a sixth.
    let backends =
        [(DEFAULT, [100, 100, 150, 150, 900, 900]), ("bare loop", [200, 200, 900, 900, 1800, 1800])];
    let mut run = with_rates("durable", &backends);
    run["scenarios"][0]["measured"]["entrants"][1]["reference"] = Value::Null;

    let printed = Finished::render(&run, "").printed;

    assert!(printed.contains("150/s") && printed.contains("900/s") && printed.contains("17 %"), "{printed}");
}

#[test]
fn the_report_colours_only_clear_gains_and_losses() {
    let backends = [(DEFAULT, [100; 6]), ("std", [50; 6]), ("uring", [104; 6]), ("std+direct", [200; 6])];

    let html = Finished::render(&with_rates("durable", &backends), "").file("report.html");

    for cell in ["<td class=\"loss\">50.0/s<", "<td>104/s<", "<td class=\"gain\">200/s*<"] {
        assert!(html.contains(cell), "{cell}");
    }
}

#[test]
fn the_suggested_flags_run_after_those_of_the_run() {
    let noisy = [204, 180, 90, 150, 149, 130];
    for (name, flags) in [("durable-1", "--scenarios=durable-64"), ("custom", "--sync=always")] {
        for rival in ["std", "my-backend"] {
            let mut run = with_rates("durable", &[(DEFAULT, [100; 6]), (rival, noisy)]);
            run["scenarios"][0]["scenario"] = json!(name);

            let printed = Finished::render(&run, "").printed;

            let advice =
                printed.lines().find_map(|line| line.strip_prefix("  To narrow that, add ")).unwrap();
            Finished::run(&format!("--tiny --rounds 2 --backends std {flags} {advice} --rounds 1"), &[]);
        }
    }
}
