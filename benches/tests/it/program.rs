//! End-to-end tests of the kseg-bench program.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use kseg_io_backends::BackendSpec;
use serde_json::{Value, json};

use crate::sample::size;

pub(crate) fn bench(arguments: &[&str], dir: &Path) -> Output {
    Command::new(env!("CARGO_BIN_EXE_kseg-bench")).args(arguments).current_dir(dir).output().unwrap()
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn a_tiny_run_prints_its_environment_and_writes_json() {
    let dir = tempfile::tempdir().unwrap();
    let output =
        bench(&["--tiny", "--scenarios", "append-16k,encode-100x100b", "--json", "out.json"], dir.path());
    let printed = text(&output.stdout);
    assert!(output.status.success(), "{printed}{}", text(&output.stderr));
    for word in
        ["machine", "kernel", "file system", "fdatasync", "extending", "build", "append-16k", "results equal"]
    {
        assert!(printed.contains(word), "{word} in {printed}");
    }
    let json: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("out.json")).unwrap()).unwrap();
    assert_eq!(json["tiny"], true);
    assert_eq!(json["scenarios"][0]["scenario"], "append-16k");
    assert_eq!(json["scenarios"][0]["measured"]["entrants"][0]["slices"].as_array().unwrap().len(), 2);
    assert_eq!(files(dir.path()), ["out.json", "report.csv", "report.html", "report.json"]);
}

#[test]
fn two_runs_have_the_same_hashes() {
    let dir = tempfile::tempdir().unwrap();
    // Both lists have a scenario that needs a direct backend, and is skipped.
    let scenarios = size("append-16k,append-durable-4k,append-128k-direct", "append*,lookup");
    let hashes = || {
        let printed = text(
            &bench(
                &["--tiny", "--rounds=1", "--scenarios", scenarios, "--backends", "std,memory"],
                dir.path(),
            )
            .stdout,
        );
        let lines: Vec<String> = printed
            .lines()
            .filter(|line| line.contains("hash"))
            .map(|line| line.split(" (").next().unwrap().to_owned())
            .collect();
        // append-128k-direct is skipped, because neither backend uses direct I/O.
        let report: Value =
            serde_json::from_slice(&std::fs::read(dir.path().join("report.json")).unwrap()).unwrap();
        assert_eq!(lines.len(), report["scenarios"].as_array().unwrap().len() - 1, "{printed}");
        lines
    };
    assert_eq!(hashes(), hashes());
}

#[test]
fn scenarios_of_one_run_are_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let output = bench(
        &[
            "--tiny",
            "--rounds=1",
            "--scenarios",
            size("many-partitions,many-segments,append-16k", "many*,append-16k"),
            "--backends",
            "std,memory",
        ],
        dir.path(),
    );
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
fn the_help_names_every_backend() {
    let dir = tempfile::tempdir().unwrap();
    let printed = text(&bench(&["--help"], dir.path()).stdout);
    let words: Vec<&str> = printed.split([' ', '\n', ',', '.', ':', '`']).collect();
    for spec in BackendSpec::all() {
        assert!(words.contains(&spec.to_string().as_str()), "{spec} in {printed}");
    }
}

#[test]
fn the_list_marks_scenarios_that_run_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let printed = text(&bench(&["--list"], dir.path()).stdout);
    assert!(printed.lines().any(|line| line == "durable-1"), "{printed}");
    assert!(printed.lines().any(|line| line == "encode-codecs-1000x1k (on request)"), "{printed}");
}

#[test]
fn a_signal_removes_scratch_files_and_writes_the_report() {
    let dir = tempfile::tempdir().unwrap();
    // No round can finish before the signal arrives.
    let arguments = [
        "--seconds",
        "5",
        "--rounds",
        "1000000",
        "--scenarios",
        "encode-100x100b,lookup",
        "--json",
        "out.json",
    ];
    let mut program = Command::new(env!("CARGO_BIN_EXE_kseg-bench"));
    let mut child = program.args(arguments).current_dir(dir.path()).stdout(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(printed.any(|line| line.starts_with("scenario")), "the last line before measuring");
    // The child has not been reaped, so its process ID is still valid.
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let rest: Vec<String> = printed.filter(|line| !line.is_empty()).collect();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert!(rest[0].starts_with("encode-100x100b") && rest[0].contains("stopped"), "{rest:?}");
    assert!(rest[2].starts_with("The run was interrupted"), "no other scenario started: {rest:?}");
    let names: Vec<_> =
        std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["out.json"]);
    let json: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.path().join("out.json")).unwrap()).unwrap();
    assert_eq!(json["scenarios"][0]["failed"], "stopped");
}

#[test]
fn a_file_size_limit_fails_only_the_scenario_that_reaches_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -f 200 && exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_kseg-bench")]);
    shell.args([
        "--tiny",
        "--seconds",
        "0.05",
        "--scenarios",
        "append-16k,encode-100x100b",
        "--backends",
        "std",
    ]);
    let output = shell.current_dir(dir.path()).output().unwrap();
    let printed = text(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{printed}{}", text(&output.stderr));
    assert!(printed.contains("File too large") && printed.contains("results equal"), "{printed}");
    assert_eq!(files(dir.path()), ["report.csv", "report.html", "report.json"]);
}

#[test]
fn an_unwritable_report_fails_before_measuring() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("file"), "").unwrap();
    let output = bench(&["--tiny", "--json", "file/out.json"], dir.path());
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("cannot write to file"), "{}", text(&output.stderr));
    assert!(!text(&output.stdout).contains("results equal"));
}

#[test]
fn a_closed_pipe_ends_the_run_quietly() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in [&["--list"][..], &["--tiny", "--scenarios", "append-16k"]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut run = Command::new(env!("CARGO_BIN_EXE_kseg-bench"));
        let child = run.args(arguments).current_dir(dir.path()).stdout(writer).stderr(Stdio::piped()).spawn();
        let output = child.unwrap().wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""), "{arguments:?}");
    }
}

#[test]
fn bad_flags_fail_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let cases: [(&[&str], &str); 30] = [
        (&["--stream-rate", "0"], "MiB per second"),
        (&["--stream-rate", "5", "--sync", "always"], "mixed"),
        (&["--soak", "60"], "the unit is missing"),
        (&["--batch-size", "4.096"], "thousands"),
        (&["--batch-size", "x\x1b[31m\ny"], r"'x\x1b[31m\ny'"),
        (&["--sync", "x\x1b[31m\ny"], r"'x\x1b[31m\ny'"),
        (&["--render", "x\x1b[31m\ny"], r"x\x1b[31m\ny"),
        (&["--soak", "0"], "100ms"),
        (&["--soak", "1s", "--quick"], "--quick"),
        (&["--quick", "--full"], "--full"),
        (&["--producers", "2", "--scenarios", "lookup"], "--scenarios"),
        (&["--replay", ".", "--codec", "lz4"], "--codec"),
        (&["--replay", "not/there"], "not/there"),
        (&["--record-size", "8k", "--batch-size", "4k"], "record"),
        (&["--batch-size", "big"], "4KiB"),
        (&["--sync", "sometimes"], "sometimes"),
        (&["--baseline", "missing.json"], "missing.json"),
        (&["--out", "/dev/null/reports"], "/dev/null/reports"),
        (&["--scenarios", "no-such"], "no-such"),
        (&["--backends", "floppy"], "floppy"),
        (&["--backends", "std,depth=4"], "depth"),
        (&["--backends", "auto"], "name that one"),
        (&["--rounds", "0"], "round"),
        (&["--seconds", "0"], "length"),
        (&["--rate", "0"], "batches per second"),
        (&["--rate", "1MB/s", "--scenarios", "mixed"], "counts batches"),
        (&["--rate", "10B/s"], "in batches of 1094"),
        (&["--partitions", "1,000"], "such as 100"),
        (&["--dir", "not/there"], "not/there"),
        (&["--dir", "x\x1b[31m\ny"], r"x\x1b[31m\ny"),
    ];
    for (arguments, word) in cases {
        let output = bench(arguments, dir.path());
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(text(&output.stderr).contains(word), "{arguments:?}: {}", text(&output.stderr));
    }
    assert!(std::fs::read_dir(dir.path()).unwrap().next().is_none());
}

/// A run of `--backends std,std --scenarios append-durable-4k`, recorded by version 0.1.0.
const RECORDED: &str = include_str!("../data/report-0.1.0.json");

pub(crate) fn files(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Builds a run whose backends alternate between the two recorded series, each scaled by its speed.
pub(crate) fn recorded(backends: &[(&str, f64)]) -> Value {
    let mut run: Value = serde_json::from_str(RECORDED).unwrap();
    run["scenarios"][0]["category"] = json!("durable");
    let entrants = run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap();
    let series: Vec<_> = entrants.extract_if(.., |entrant| entrant["name"] == "std").collect();
    for (&(name, speed), mut entrant) in backends.iter().zip(series.into_iter().cycle()) {
        entrant["name"] = json!(name);
        for slice in entrant["slices"].as_array_mut().unwrap() {
            slice["seconds"] = json!(slice["seconds"].as_f64().unwrap() / speed);
        }
        entrants.push(entrant);
    }
    run
}

/// The output of a successful run in its own directory.
pub(crate) struct Finished {
    dir: tempfile::TempDir,
    pub(crate) printed: String,
}

impl Finished {
    pub(crate) fn run(arguments: &str, inputs: &[(&str, &str)]) -> Finished {
        let dir = tempfile::tempdir().unwrap();
        for (name, content) in inputs {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        Finished::run_in(dir, &Vec::from_iter(arguments.split_whitespace()))
    }

    /// Measures the file system of `data`, whose path may contain spaces.
    pub(crate) fn run_on(data: &Path, arguments: &str) -> Finished {
        let mut arguments = Vec::from_iter(arguments.split_whitespace());
        arguments.extend(["--dir", data.to_str().unwrap()]);
        Finished::run_in(tempfile::tempdir().unwrap(), &arguments)
    }

    /// Runs with flags that leave no scenario to measure.
    pub(crate) fn skip_all(arguments: &[&str]) -> Finished {
        Finished::exit_with(1, tempfile::tempdir().unwrap(), arguments)
    }

    fn run_in(dir: tempfile::TempDir, arguments: &[&str]) -> Finished {
        Finished::exit_with(0, dir, arguments)
    }

    fn exit_with(code: i32, dir: tempfile::TempDir, arguments: &[&str]) -> Finished {
        let output = bench(arguments, dir.path());
        let printed = text(&output.stdout);
        assert_eq!(output.status.code(), Some(code), "{printed}{}", text(&output.stderr));
        Finished { dir, printed }
    }

    pub(crate) fn render(run: &Value, flags: &str) -> Finished {
        let inputs = [("run.json", &*run.to_string()), ("old.json", RECORDED)];
        Finished::run(&format!("--render run.json --json report.json {flags}"), &inputs)
    }

    pub(crate) fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.file("report.json")).unwrap()
    }
}

/// Returns the winner (or `tie` or `unranked`), followed by the recommended backends.
fn decision(run: &Value) -> Vec<String> {
    let json = Finished::render(run, "").json();
    let verdict = &json["verdicts"]["append-durable-4k"];
    let advice = json["recommendations"].as_array().unwrap().iter().map(|advice| &advice["backend"]);
    let all = [verdict.get("backend").unwrap_or(&verdict["result"])].into_iter().chain(advice);
    all.map(|name| name.as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_backend_slowed_by_a_fifth_loses() {
    assert_eq!(decision(&recorded(&[("std", 0.8), ("uring", 1.0)])), ["uring", "uring"]);
    assert_eq!(decision(&recorded(&[("std", 1.0), ("uring", 0.8)])), ["std", "std"]);
}

#[test]
fn a_backend_ties_with_itself() {
    assert_eq!(decision(&recorded(&[("std", 1.0), ("std", 1.0)])), ["tie", "std"]);
}

#[test]
fn lucky_rounds_of_a_slow_backend_leave_the_row_undecided() {
    let mut run = recorded(&[("std", 1.0), ("uring", 2.0)]);
    let entrants = run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap();
    let slow = entrants.iter_mut().find(|entrant| entrant["name"] == "std").unwrap();
    for slice in slow["slices"].as_array_mut().unwrap().iter_mut().step_by(3) {
        slice["seconds"] = json!(1e-6);
    }

    let done = Finished::render(&run, "");

    assert_eq!(done.json()["verdicts"]["append-durable-4k"]["result"], "tie");
    assert!(done.printed.contains("not decided"), "{}", done.printed);
    assert!(done.file("report.html").contains("not decided"));
}

#[test]
fn the_simplest_of_several_winners_is_named_and_recommended() {
    let run = recorded(&[("uring,zeroed=1m", 2.0), ("std,zeroed=1m", 2.0), ("std", 1.0), ("memory", 50.0)]);
    assert_eq!(decision(&run), ["std,zeroed=1m", "std,zeroed=1m"]);
    let done = Finished::render(&run, "");
    assert_eq!(done.json()["ties"]["append-durable-4k"], json!(["uring,zeroed=1m", "std,zeroed=1m"]));
    assert!(done.file("report.html").contains("faster: uring,zeroed=1m, std,zeroed=1m"));
}

#[test]
fn workloads_with_opposite_winners_get_separate_recommendations() {
    let mut run = recorded(&[("std", 2.0), ("uring", 1.0)]);
    let mut other = recorded(&[("std", 1.0), ("uring", 2.0)])["scenarios"][0].take();
    other["scenario"] = json!("other");
    run["scenarios"].as_array_mut().unwrap().push(other);
    assert_eq!(decision(&run), ["std", "std", "uring"]);
    let printed = Finished::render(&run, "").printed;
    assert_eq!(printed.matches("Recommendation").count(), 1, "{printed}");
    assert!(printed.contains("use std.") && printed.contains("use \"uring\" for other (1.99x)"), "{printed}");
}

#[test]
fn the_lowest_p99_wins_at_a_fixed_rate() {
    let mut run = recorded(&[("std", 2.0), ("uring", 1.0)]);
    run["scenarios"][0]["category"] = json!("latency");
    run["scenarios"][0]["unit"] = json!("arrivals");
    for entrant in run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap() {
        let latency = json!({ "p99_us": if entrant["name"] == "uring" { 100 } else { 400 } });
        entrant["slices"]
            .as_array_mut()
            .unwrap()
            .iter_mut()
            .for_each(|slice| slice["latency"] = latency.clone());
    }
    assert_eq!(decision(&run), ["uring", "uring"]);
    assert!(Finished::render(&run, "").printed.contains("0.25 [0.25, 0.25] times the p99 latency of std"));
}

#[test]
fn nothing_is_ranked_without_evidence() {
    let edits: [fn(&mut Value); 4] = [
        |run| run["tiny"] = json!(true),
        |run| run["sync_is_noop"] = json!(true),
        |run| run["scenarios"][0]["category"] = json!("burst"),
        |run| {
            for entrant in run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap() {
                entrant["slices"].as_array_mut().unwrap().truncate(5);
            }
        },
    ];
    for edit in edits {
        let mut run = recorded(&[("std", 1.0), ("uring", 9.0)]);
        edit(&mut run);
        assert_eq!(decision(&run), ["unranked"]);
    }
}

#[test]
fn tables_fit_in_100_columns() {
    let names: Vec<_> =
        (1..12).map(|n| format!("uring+direct,depth={n},chunk=128k,registered=off,entries=256")).collect();
    let run = recorded(&names.iter().map(|name| (name.as_str(), 1.0)).collect::<Vec<_>>());
    let printed = Finished::render(&run, "--check --baseline old.json").printed;
    assert_eq!(printed.lines().map(|line| line.chars().count()).max(), Some(100), "{printed}");
}

#[test]
fn targets_appear_only_with_check() {
    let mut run = recorded(&[("std", 1.0)]);
    run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap().last_mut().unwrap()["goal"] =
        json!(99);
    assert!(!Finished::render(&run, "").printed.contains("MISSED"));
    assert!(Finished::render(&run, "--check").printed.contains("MISSED"));
}

#[test]
fn render_keeps_the_sections_of_other_programs() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("figures.md");
    std::fs::write(dir.path().join("run.json"), recorded(&[("std", 1.0)]).to_string()).unwrap();
    let render = || {
        assert!(bench(&["--render", "run.json"], dir.path()).status.success());
        std::fs::read_to_string(&path).unwrap()
    };
    let (own, sections) = (render(), "\n<!-- section: a -->\nA\n\n<!-- section: b -->\nB\n");
    std::fs::write(&path, format!("# Old figures\n{sections}")).unwrap();
    assert_eq!(render(), own + sections);
}

#[test]
fn names_stay_text_and_figures_omit_paths() {
    let mut run = recorded(&[("=1<script>\u{1b}|", 1.0), ("std", 1.0)]);
    run["environment"]["dir"] = json!("/private/<script>");
    run["arguments"] = json!(["--dir=/private/a", "--replay", "/private/b"]);
    run["scenarios"][0]["about"] = json!("Batches from /private/b");
    let done = Finished::render(&run, "");
    for name in ["report.html", "throughput.svg", "figures.md"] {
        assert!(done.file(name).contains("&lt;script") && !done.file(name).contains("<script"), "{name}");
    }
    assert!(done.file("report.csv").contains(",'=1<script>"));
    assert!(!done.printed.contains('\u{1b}'));
    assert!(!done.file("figures.md").contains("private"));
}

#[test]
fn a_baseline_shows_the_direction_of_a_change() {
    for (speed, change) in [(0.5, "slower"), (1.0, "same within 10 %"), (2.0, "faster")] {
        let done = Finished::render(&recorded(&[("std", speed)]), "--baseline old.json");

        let json = done.json();
        let exported = json["baseline"]["changes"].as_array().unwrap().last().unwrap();
        assert_eq!(exported["result"].as_str(), change.split(' ').next());
        assert_eq!(done.file("report.csv").matches(",speed_to_baseline,").count(), 2);

        let line = done.printed.lines().find(|line| line.starts_with("std ")).unwrap();
        assert!(line.contains(&format!("{speed:.2} [")) && line.ends_with(change), "{line}");
    }
}

#[test]
fn a_run_does_not_replace_its_baseline() {
    let flags =
        "--scenarios append-durable-4k --backends std --rounds 1 --seconds 0.002 --baseline report.json";
    let done = Finished::run(flags, &[("report.json", &format!("\u{feff}{RECORDED}"))]);
    assert!(done.printed.contains("different measuring method") && done.printed.contains("too few rounds"));
    assert_eq!(done.file("report.json"), format!("\u{feff}{RECORDED}"));
    assert_eq!(serde_json::from_str::<Value>(&done.file("report.new.json")).unwrap()["plan"]["rounds"], 1);

    let output = bench(&["--quick", "--baseline", "report.json", "--json", "./report.json"], done.dir.path());
    assert!(text(&output.stderr).contains("would overwrite its baseline"), "{}", text(&output.stderr));
}

#[test]
fn the_folder_of_the_json_copy_is_created() {
    let done =
        Finished::run("--tiny --scenarios durable-1 --backends std --out new --json new/run.json", &[]);

    assert_eq!(done.file("new/run.json"), done.file("new/report.json"));
}

/// A run of one round with a store, a fixed rate and a skipped row, recorded by version 0.1.5.
const RELEASED: &str = include_str!("../data/report-0.1.5.json");

#[test]
fn a_released_report_is_a_baseline() {
    let flags = "--scenarios durable-1 --backends std --rounds 1 --seconds 0.002 --baseline old.json";

    let json = Finished::run(flags, &[("old.json", RELEASED)]).json();

    let changes = json["baseline"]["changes"].as_array().unwrap();
    assert_eq!(changes.len(), 2, "std and the bare loop");
    assert!(changes.iter().all(|change| change["before"]["median"].as_f64() > Some(0.0)), "{changes:?}");
}

#[test]
fn rendering_a_released_report_keeps_every_field() {
    let released: Value = serde_json::from_str(RELEASED).unwrap();

    assert_same(&Finished::render(&released, "").json(), &released, "report");
}

/// Compares two documents. Parsing a number can change its last digit.
fn assert_same(found: &Value, expected: &Value, path: &str) {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => {
            assert_eq!(BTreeSet::from_iter(found.keys()), BTreeSet::from_iter(expected.keys()), "{path}");
            for (key, value) in expected {
                assert_same(&found[key], value, &format!("{path}.{key}"));
            }
        }
        (Value::Array(found), Value::Array(expected)) if found.len() == expected.len() => {
            for (found, expected) in found.iter().zip(expected) {
                assert_same(found, expected, path);
            }
        }
        _ => match found.as_f64().zip(expected.as_f64()) {
            Some((found, expected)) => assert!((found - expected).abs() <= 1e-12 * expected.abs(), "{path}"),
            None => assert_eq!(found, expected, "{path}"),
        },
    }
}

#[test]
fn a_failed_preflight_leaves_existing_files_alone() {
    let done = Finished::run("--list", &[("report.json", "mine"), ("sync-probe", "mine")]);
    let output = bench(&["--backends", "auto", "--json", "report.json"], done.dir.path());
    assert_eq!(output.status.code(), Some(2));
    assert_eq!([done.file("report.json"), done.file("sync-probe")], ["mine", "mine"]);
    assert_eq!(files(done.dir.path()).len(), 2);
}

#[test]
fn a_custom_workload_runs_on_every_usable_backend() {
    let json = Finished::run("--tiny --batch-size 4k --producers 3 --sync always", &[]).json();
    assert_eq!(json["scenarios"][0]["category"], "durable");
    let entrants = json["scenarios"][0]["measured"]["entrants"].as_array().unwrap();
    let ran = |name: &str| entrants.iter().any(|entrant| entrant["name"] == name);
    for name in ["std", "uring", "std+direct", "uring+direct"] {
        let usable = !json["unavailable"].to_string().contains(&format!("\"{name}: "));
        let tuning = if name == "std" { "" } else { ",dirty=32m" };
        assert_eq!(
            ["", ",zeroed=1m"].map(|zeroed| ran(&format!("{name}{zeroed}{tuning}"))),
            [usable; 2],
            "{name}"
        );
    }
}

#[test]
fn the_reports_show_which_backend_used_the_ring() {
    let rounds = size("--rounds 1", "");
    let run = |flags: &str| {
        Finished::run(&format!("--tiny --scenarios flush-partitions {rounds} {flags}"), &[]).json()
    };
    let share = |json: &Value, name: &str| {
        let entrants = json["scenarios"][0]["measured"]["entrants"].as_array().unwrap();
        let entrant = entrants.iter().find(|entrant| entrant["name"] == name)?;
        entrant["details"]["ring_share"]["median"].as_f64()
    };

    // The counters belong to the process, so the background work of a `uring` store would count for `std` too.
    assert_eq!(share(&run("--backends std"), "std"), Some(0.0));

    let mut json = run("");
    let has_ring = !json["unavailable"].to_string().contains("\"uring: ");
    assert_eq!(share(&json, "uring,dirty=32m").is_some_and(|share| share > 0.1), has_ring);

    json["tiny"] = json!(false);
    assert!(Finished::render(&json, "").file("report.html").contains("What each backend did"));
}

#[test]
fn the_html_charts_every_metric_and_sweep() {
    let mut run = recorded(&[("std", 1.0)]);
    let zero = json!({ "count": 1, "median": 0 });
    for entrant in run["scenarios"][0]["measured"]["entrants"].as_array_mut().unwrap() {
        entrant["details"] = json!({
            "cpu_seconds_per_gib": zero,
            "page_cache_growth": zero,
            "latency_percentiles_us": [[50, 80], [99.9, 80]],
        });
    }
    for value in [1, 4] {
        let mut point = run["scenarios"][0].clone();
        point["sweep"] = json!({ "axis": "producers", "value": value });
        run["scenarios"].as_array_mut().unwrap().push(point);
    }
    let html = Finished::render(&run, "").file("report.html");
    assert_eq!(html.matches("<svg").count(), 5);
    assert!(html.contains("p99.9") && html.contains("by number of producers"));
}

#[test]
fn two_signals_at_once_still_report_the_finished_scenarios() {
    use rustix::process::{Pid, Signal, kill_process};
    let dir = tempfile::tempdir().unwrap();
    let mut program = Command::new(env!("CARGO_BIN_EXE_kseg-bench"));
    program.args(["--tiny", "--seconds", "0.05", "--backends", "std", "--scenarios", "append-16k,all"]);
    let mut child = program.current_dir(dir.path()).stdout(Stdio::piped()).spawn().unwrap();
    let mut printed = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(printed.any(|line| line.contains("results equal")));
    // Different signals, because the kernel merges pending signals of one kind.
    for signal in [Signal::STOP, Signal::INT, Signal::TERM, Signal::CONT] {
        kill_process(Pid::from_child(&child), signal).unwrap();
    }
    assert!(matches!(child.wait().unwrap().code(), Some(130 | 143)));
    assert_eq!(files(dir.path()), ["report.csv", "report.html", "report.json"]);
    let done = Finished { dir, printed: printed.collect() };
    assert_eq!(done.json()["interrupted"], true);
    assert!(done.json()["scenarios"][0]["measured"].is_object());
}

#[test]
fn other_mount_options_and_memory_limits_are_reported() {
    let mut old = recorded(&[("std", 1.0)]);
    old["environment"]["mount"]["options"] = json!("rw");
    old["environment"]["mount"]["file_system_options"] = json!("");
    let mut new = old.clone();
    new["environment"]["mount"]["file_system_options"] = json!("nobarrier");
    new["environment"]["memory"]["limit"] = json!(1 << 30);

    let done =
        Finished::run("--render new --baseline old", &[("old", &old.to_string()), ("new", &new.to_string())]);

    for phrase in ["different set of mount options", "different memory limit", "does not flush the device"] {
        assert!(done.printed.contains(phrase), "{phrase} in {}", done.printed);
    }
    assert!(done.file("figures.md").contains("rw,nobarrier\n- **Memory limit:** 1.00 GiB"));
}

#[test]
fn json_on_standard_output_is_not_mixed_with_the_tables() {
    for name in ["-", "/dev/stdout", "/dev/fd/1"] {
        let dir = tempfile::tempdir().unwrap();

        let output = bench(&["--tiny", "--scenarios=encode-100x100b", "--json", name], dir.path());

        assert_eq!(output.stdout, std::fs::read(dir.path().join("report.json")).unwrap(), "{name}");
        assert!(text(&output.stderr).contains("results equal"));
        assert_eq!(files(dir.path()), ["report.csv", "report.html", "report.json"]);
    }
}

#[test]
fn a_report_is_read_from_standard_input() {
    let done = Finished::run("--list", &[("old.json", RECORDED)]);
    let mut program = Command::new(env!("CARGO_BIN_EXE_kseg-bench"));
    program.stdin(std::fs::File::open(done.dir.path().join("old.json")).unwrap());

    program.args(["--render", "-"]).current_dir(done.dir.path()).output().unwrap();

    assert!(done.file("report.csv").contains("append-durable-4k"));
}

#[test]
fn the_csv_lists_unavailable_backends() {
    let mut run = recorded(&[("std", 1.0)]);
    run["unavailable"] = json!(["uring: it is disabled"]);
    let csv = Finished::render(&run, "").file("report.csv");
    assert_eq!(csv.lines().last(), Some(",,uring,,,,,,,unavailable: it is disabled,,,"));
}

#[test]
fn syncs_have_percentiles_without_a_fixed_rate() {
    for layer in ["", "--store"] {
        let done =
            Finished::run(&format!("--sync always --backends std --rounds 1 --seconds 0.001 {layer}"), &[]);

        assert!(done.printed.contains("sync p50") && done.printed.contains("sync p99.9"), "{}", done.printed);
        let slice = &done.json()["scenarios"][0]["measured"]["entrants"][0]["slices"][0];
        assert_eq!(slice.get("latency"), Some(&Value::Null), "the row is still ranked by its rate");
    }
}
