//! The data files of runs that end early.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::program::{bench, files};

/// Starts a run that only a signal ends. `signals` is a flag of `env`.
fn start(dir: &Path, signals: &str) -> Child {
    let mut command = Command::new("env");
    command.args([signals, env!("CARGO_BIN_EXE_kseg-bench")]);
    command.args(["--scenarios=encode-100x100b", "--backends=std", "--rounds=1000000"]);
    let mut child = command.current_dir(dir).stdout(Stdio::piped()).spawn().unwrap();

    let mut printed = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    assert!(printed.any(|line| line.unwrap().is_empty()), "the last line before measuring");
    child
}

#[test]
fn a_closed_terminal_leaves_no_data() {
    for (signal, code) in [(Signal::HUP, 129), (Signal::QUIT, 131)] {
        let dir = tempfile::tempdir().unwrap();
        let mut child = start(dir.path(), "--default-signal");

        drop(child.stdout.take());
        kill_process(Pid::from_child(&child), signal).unwrap();

        assert_eq!(child.wait().unwrap().code(), Some(code));
        assert_eq!(files(dir.path()), [""; 0]);
    }
}

#[test]
fn a_run_under_nohup_keeps_ignoring_a_hangup() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = start(dir.path(), "--ignore-signal=HUP");

    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();

    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).unwrap() & 1, 1);
}

#[test]
fn a_run_removes_the_data_of_killed_runs_and_no_other_folder() {
    let dir = tempfile::tempdir().unwrap();
    let next_run = || bench(&["--tiny", "--scenarios=encode-100x100b", "--out=kseg-bench-out"], dir.path());
    std::fs::create_dir(dir.path().join("kseg-bench-1")).unwrap();
    assert!(next_run().status.success());
    let kept = files(dir.path());

    let mut child = start(dir.path(), "--default-signal");
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!((kept.len(), files(dir.path()).len()), (2, 3));

    assert!(next_run().status.success());
    assert_eq!(files(dir.path()), kept);
}
