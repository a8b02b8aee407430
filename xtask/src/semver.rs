//! API compatibility with the last release, checked by `cargo-semver-checks`.

use crate::workspace::{LIBRARIES, Workspace};
use crate::{Outcome, shell};

/// The commit of the last release.
const BASELINE: &str = "c5a4a6de6e6c07fb07346d1fd8ba10e5fcbf2ee6";

/// The libraries that do not exist in [`BASELINE`].
const UNRELEASED: &[&str] = &["kseg-store"];

/// Checks every released library crate as a minor release, whatever its version number says.
///
/// # Errors
/// An API change breaks existing callers, or the tool or the baseline is missing.
pub(crate) fn check(workspace: &Workspace) -> Outcome {
    shell::output(&mut shell::cargo(["semver-checks", "--version"]))
        .map_err(|_| "cargo-semver-checks is missing; run `cargo install --locked cargo-semver-checks`")?;
    shell::output(shell::command("git").args(["cat-file", "-e", BASELINE]))
        .map_err(|_| format!("commit {BASELINE} is not in this clone; run `git fetch --unshallow`"))?;
    let mut cargo = shell::cargo([
        "semver-checks",
        "--baseline-rev",
        BASELINE,
        "--release-type",
        "minor",
        "--all-features",
    ]);
    for package in LIBRARIES.iter().filter(|name| !UNRELEASED.contains(name)).chain(&["kseg-bench"]) {
        cargo.args(["-p", package]);
    }
    // Without a shared build directory, the tool compiles the dependencies twice for each crate.
    shell::run(cargo.env("CARGO_BUILD_BUILD_DIR", workspace.target.join("semver-build")))
}
