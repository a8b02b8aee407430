//! API compatibility with every release, checked by `cargo-semver-checks`.

use crate::workspace::{LIBRARIES, Workspace};
use crate::{Outcome, shell};

/// The commit of each release, and the libraries that do not exist in it.
const BASELINES: &[(&str, &[&str])] = &[
    ("c5a4a6de6e6c07fb07346d1fd8ba10e5fcbf2ee6", &["kseg-archive", "kseg-journal", "kseg-store"]),
    ("7cae65826556bec04f0d6457ac123b9a3abc8234", &["kseg-archive", "kseg-journal"]),
];

/// Checks every released library crate as a minor release, whatever its version number says.
///
/// # Errors
/// An API change breaks existing callers, or the tool or a baseline is missing.
pub(crate) fn check(workspace: &Workspace) -> Outcome {
    shell::output(&mut shell::cargo(["semver-checks", "--version"]))
        .map_err(|_| "cargo-semver-checks is missing; run `cargo install --locked cargo-semver-checks`")?;
    for &(baseline, missing) in BASELINES {
        shell::output(shell::command("git").args(["cat-file", "-e", baseline]))
            .map_err(|_| format!("commit {baseline} is not in this clone; run `git fetch --unshallow`"))?;
        let mut cargo = shell::cargo([
            "semver-checks",
            "--baseline-rev",
            baseline,
            "--release-type",
            "minor",
            "--all-features",
        ]);
        for package in LIBRARIES.iter().filter(|name| !missing.contains(name)).chain(&["kseg-bench"]) {
            cargo.args(["-p", package]);
        }
        // With a shared build directory, the dependencies are compiled once for all crates and baselines.
        shell::run(cargo.env("CARGO_BUILD_BUILD_DIR", workspace.target.join("semver-build")))?;
    }
    Ok(())
}
