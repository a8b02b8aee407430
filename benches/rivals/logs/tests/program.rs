//! End-to-end tests of the program.

use std::fs;
use std::path::Path;
use std::process::Command;

fn run(dir: &Path, flags: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kseg-bench-logs"));
    let output = command.arg("--tiny").args(flags.split(' ')).current_dir(dir).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[test]
fn short_rows_verify_and_update_only_their_section() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("page.md");
    let page = |machine: &str, own: &str| {
        format!(
            "# A\n\n<!-- section: kseg-bench-logs-machine -->\n\n{machine}\n\n\
             <!-- section: kseg-bench-logs -->\n\n{own}\n<!-- section: b -->\nB\n"
        )
    };
    fs::write(&path, page("old", "old\n")).unwrap();
    let printed = run(dir.path(), "--rows short --update page.md").unwrap();
    let (header, _) = printed.split_once("\n### ").unwrap();
    let (machine, header) = header.split_once("\n\n").unwrap();
    let (_, summary) = printed.split_once("### Summary\n").unwrap();
    let summary = summary.strip_suffix('\n').unwrap();
    // Two table heads, ten rows with peers and four without.
    assert_eq!(summary.lines().filter(|line| line.starts_with("| ")).count(), 16, "{summary}");
    assert_eq!(summary.contains("| okaywal | raft-engine | seglog | wal-db |"), cfg!(feature = "peers"));
    assert_eq!(summary.contains("| commonware |"), cfg!(feature = "commonware"));
    assert_eq!(fs::read_to_string(path).unwrap(), page(machine, &format!("{header}{summary}")));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn long_rows_verify_and_keep_the_section_of_the_short_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (path, old) = (dir.path().join("page.md"), "# A\n\n<!-- section: kseg-bench-logs -->\n\nold\n");
    fs::write(&path, old).unwrap();
    run(dir.path(), "--rows fan-out-*,threads-*,tasks-500,steady-500,power-loss --update page.md").unwrap();
    let page = fs::read_to_string(path).unwrap();
    let sections = page.strip_prefix(old).unwrap().split("<!-- section: ").skip(1);
    let lines = sections.map(|section| section.lines().filter(|line| line.starts_with("| ")).count());
    // The first section describes the machine. Each table has a head.
    assert_eq!(lines.collect::<Vec<_>>(), [0, 10, 3, 3], "{page}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn the_store_without_a_journal_runs_only_if_named() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, runs) in [("", false), (" --candidates store,store-no-journal", true)] {
        let printed = run(dir.path(), &format!("--rows durable-1,threads-50{flags}")).unwrap();
        assert_eq!(printed.matches("\n| store-no-journal |").count(), if runs { 2 } else { 0 }, "{printed}");
    }
}

#[test]
fn flags_select_candidates_and_reject_bad_values() {
    let dir = tempfile::tempdir().unwrap();
    let printed = run(dir.path(), "--candidates loop-1m").unwrap();
    assert!(printed.contains("| loop-1m |") && !printed.contains("| store |"), "{printed}");
    for flag in ["rows", "candidates", "rounds", "seconds", "dir", "backend"] {
        let error = run(dir.path(), &format!("--{flag} bogus")).unwrap_err();
        assert!(error.contains("bogus"), "{error}");
    }
}

#[test]
fn applications_verify_their_work_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let printed = run(dir.path(), "--rows app-*").unwrap();

    // Each of the two tables has a head.
    let lines = printed.lines().filter(|line| line.starts_with("| ")).count();
    assert_eq!(lines, if cfg!(feature = "peers") { 21 } else { 8 }, "{printed}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
#[cfg(feature = "peers")]
fn lookups_light_writers_and_cold_reads_verify_their_work() {
    let dir = tempfile::tempdir().unwrap();
    let small = if cfg!(feature = "commonware") { 13 } else { 9 };
    for (row, lines) in [("small", small), ("lz4", 7), ("light", 3), ("life", 6)] {
        let printed = run(dir.path(), &format!("--rows {row}")).unwrap();
        assert_eq!(printed.lines().filter(|line| line.starts_with("| ")).count(), lines, "{printed}");
    }
}
