//! Runs a test in its own process, with or without a limit. Other crates share this file through a symbolic link.
//!
//! All segments of a process share its limits, so any test can close the files and maps of another one.
#![allow(dead_code, reason = "each crate uses a part")]

use std::cell::Cell;
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, thread};

use crate::scratch::scratch;

/// The test's directory. Setting it makes a test run as the child process.
const CHILD: &str = "KSEG_LIMITED_DIR";

/// The program that runs the tests of another architecture, which the kernel cannot execute.
const EMULATOR: &str = "KSEG_EMULATOR";

/// Runs the current test again with `ulimit -n limit`, where it calls `body` with an empty directory.
pub(crate) fn with_descriptors(limit: usize, body: impl FnOnce(&Path)) {
    if let Some(dir) = env::var_os(CHILD) {
        return body(dir.as_ref());
    }
    run_again(&format!("ulimit -n {limit}"), |_| {});
}

/// Calls `prepare` with an empty directory. Then runs the current test again with `megabytes` of memory, where it calls `body`.
pub(crate) fn with_memory(megabytes: usize, prepare: impl FnOnce(&Path), body: impl FnOnce(&Path)) {
    if let Some(dir) = env::var_os(CHILD) {
        return body(dir.as_ref());
    }
    run_again(&format!("ulimit -c 0 && ulimit -d {}", megabytes * 1000), prepare);
}

/// Runs the current test in a child process on the first call, and returns `true`. In that child, returns `false`.
pub(crate) fn passed_in_own_process() -> bool {
    thread_local! {
        static HAS_RUN: Cell<bool> = const { Cell::new(false) };
    }

    let is_parent = env::var_os(CHILD).is_none();
    if is_parent && !HAS_RUN.replace(true) {
        run_again("true", |_| {});
    }
    is_parent
}

/// Runs the current test in a child process after the shell command `setup`, and checks that it passes.
fn run_again(setup: &str, prepare: impl FnOnce(&Path)) {
    let dir = scratch();
    prepare(dir.path());

    let output = Command::new("sh")
        .args(["-c", &format!("{setup} && exec \"$@\""), "sh"])
        .args(env::var_os(EMULATOR))
        .arg(env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap()])
        .env(CHILD, dir.path())
        // A skip is reported there.
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
}
