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
fn all_rows_verify_and_update_only_their_section() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("page.md");
    let page =
        |own: &str| format!("# A\n\n<!-- section: kseg-bench-logs -->\n\n{own}\n<!-- section: b -->\nB\n");
    fs::write(&path, page("old\n")).unwrap();
    let printed = run(dir.path(), "--update page.md").unwrap();
    let (header, _) = printed.split_once("\n### ").unwrap();
    let (_, summary) = printed.split_once("### Summary\n").unwrap();
    // Two table heads, ten rows with peers and four without.
    assert_eq!(summary.lines().filter(|line| line.starts_with("| ")).count(), 16, "{summary}");
    assert_eq!(
        summary.contains("| commitlog | okaywal | raft-engine | seglog | wal-db |"),
        cfg!(feature = "peers")
    );
    assert_eq!(fs::read_to_string(path).unwrap(), page(&format!("{header}{summary}")));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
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
