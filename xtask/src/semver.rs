//! API compatibility with every release, checked by `cargo-semver-checks`.
//!
//! The tool would document the current crates again for each baseline, one at a time, and compile their dependencies
//! itself. This module gives it rustdoc JSON instead, built once per revision with the dependencies of the other CI
//! steps. The JSON does not list features, so they are compared here.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::workspace::{self, Package, Workspace};
use crate::{Outcome, shell};

/// The commit of each release.
pub(crate) const BASELINES: &[&str] = &[
    "c5a4a6de6e6c07fb07346d1fd8ba10e5fcbf2ee6",
    "7cae65826556bec04f0d6457ac123b9a3abc8234",
    "5750bfbb941ea8c7906b4c074fdbcf78e4d27b72",
    "f5199a03bc8f0ee566bc7c1d90c07a115413c461",
    "5ada60c483869f8046d2f844ef6f040dd0da6eab",
    "2129409deee1aad3ecc35ee539793eb6d33a97aa",
    "57a32dcab514527ee57048ba647726026328f6ca",
    "f6e94fd45ebd7841427cd7fbe05b6a0583a0b5aa",
    "ba0932a02199848c95ae8fac89ff509b972ff88c",
];

/// The latest release, which has the API of all earlier ones.
pub(crate) const LATEST: &[&str] = &[BASELINES[BASELINES.len() - 1]];

/// The flags with which `cargo-semver-checks` runs rustdoc.
const RUSTDOC_FLAGS: &str = "-Z unstable-options --output-format=json --document-private-items \
                             --document-hidden-items --cap-lints=allow";

type Features = BTreeMap<String, Vec<String>>;

/// Checks every released library crate as a minor release, whatever its version number says.
///
/// # Errors
/// An API change breaks existing callers, or the tool or a baseline is missing.
pub(crate) fn check(workspace: &Workspace, baselines: &[&str]) -> Outcome {
    shell::output(&mut shell::cargo(["semver-checks", "--version"]))
        .map_err(|_| "cargo-semver-checks is missing; run `cargo install --locked cargo-semver-checks`")?;
    let scratch = workspace.target.join("semver");
    let current = document(&mut shell::cargo(["doc"]), &scratch.join("current"), workspace)?;
    let mut problems = Vec::new();
    for commit in baselines {
        let dir = scratch.join(commit);
        let source = export(commit, &dir)?;
        // Cargo would otherwise give a baseline's crates and the current ones the same file names. It includes the path
        // of this wrapper in the names of workspace members only.
        let wrapper = script(&dir.join("rustc-wrapper"), "exec \"$@\"")?;
        let mut cargo = shell::cargo(["doc"]);
        let released =
            document(cargo.current_dir(&source).env("RUSTC_WORKSPACE_WRAPPER", wrapper), &dir, workspace)?;
        for old in &workspace::load_from(&source)?.packages {
            let Some(file) = json_name(old) else { continue };
            let mut report = |problem| problems.push(format!("{} of {commit:.7}: {problem}", old.name));
            let Some(new) = workspace.packages.iter().find(|new| new.name == old.name) else {
                report("the crate was removed".to_owned());
                continue;
            };
            feature_breaks(&old.features, &new.features).into_iter().for_each(&mut report);
            let mut tool = shell::cargo(["semver-checks", "--release-type", "minor", "-p", &old.name]);
            tool.arg("--baseline-rustdoc").arg(released.join(&file));
            tool.arg("--current-rustdoc").arg(current.join(&file));
            shell::run(&mut tool).unwrap_or_else(report);
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
}

/// Returns the name of a package's rustdoc JSON file, if it is a published library.
fn json_name(package: &Package) -> Option<String> {
    let library = package.targets.iter().find(|target| target.is_lib())?;
    workspace::is_published(package).then(|| format!("{}.json", library.name.replace('-', "_")))
}

/// Extracts the files of `commit` under `dir`, and returns their directory.
pub(crate) fn export(commit: &str, dir: &Path) -> Result<PathBuf, String> {
    shell::output(shell::command("git").args(["cat-file", "-e", commit]))
        .map_err(|_| format!("commit {commit} is not in this clone; run `git fetch --unshallow`"))?;
    let (tar, source) = (dir.join("source.tar"), dir.join("source"));
    fs::create_dir_all(&source).map_err(|e| format!("{}: {e}", source.display()))?;
    shell::output(shell::command("git").args(["archive", commit, "-o"]).arg(&tar))?;
    shell::output(shell::command("tar").arg("-xf").arg(&tar).arg("-C").arg(&source))?;
    // With the same versions of the dependencies, both sides share their builds and inherit the same auto traits.
    shell::output(shell::command("cp").arg("Cargo.lock").arg(&source))?;
    let (path, current) = (source.join("Cargo.toml"), shell::text(&workspace::root().join("Cargo.toml"))?);
    fs::write(&path, with_profiles(&shell::text(&path)?, &current))
        .map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(source)
}

/// Returns `manifest` with the profiles of `other`, so that both share builds. Each manifest ends with its profiles.
fn with_profiles(manifest: &str, other: &str) -> String {
    let start = |text: &str| text.find("\n[profile.").unwrap_or(text.len());
    [&manifest[..start(manifest)], &other[start(other)..]].concat()
}

/// Runs `cargo_doc` so that it writes the rustdoc JSON of every library under `dir`. Returns the directory of the files.
fn document(cargo_doc: &mut Command, dir: &Path, workspace: &Workspace) -> Result<PathBuf, String> {
    // Files from an earlier run must not stand in for a library that no longer exists.
    let output = dir.join("doc");
    shell::output(shell::command("rm").arg("-rf").arg(&output))?;
    // JSON output is unstable. Setting the variable for Cargo would rerun build scripts and rebuild their dependents.
    let rustdoc = script(&dir.join("rustdoc"), "RUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"")?;
    cargo_doc.args(["--workspace", "--lib", "--all-features", "--no-deps", "--target-dir"]).arg(dir);
    cargo_doc.env("CARGO_BUILD_BUILD_DIR", &workspace.target);
    shell::run(cargo_doc.env("RUSTDOC", rustdoc).env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;
    Ok(output)
}

/// Writes an executable shell script and returns its path.
fn script(path: &Path, command: &str) -> Result<PathBuf, String> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(path, format!("#!/bin/sh\n{command}\n")))
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o755)))
        .map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(path.to_owned())
}

/// Describes each feature that was removed, or that no longer enables another feature of its crate.
fn feature_breaks(old: &Features, new: &Features) -> Vec<String> {
    let mut breaks = Vec::new();
    for name in old.keys() {
        if !new.contains_key(name) {
            breaks.push(format!("feature {name} was removed"));
            continue;
        }
        for lost in enabled_by(name, old).difference(&enabled_by(name, new)) {
            breaks.push(format!("feature {name} no longer enables {lost}"));
        }
    }
    breaks
}

/// Returns `name` and the features of the same crate that it enables, directly or not.
fn enabled_by<'a>(name: &'a str, features: &'a Features) -> BTreeSet<&'a str> {
    let (mut enabled, mut pending) = (BTreeSet::new(), vec![name]);
    while let Some(name) = pending.pop() {
        if let Some(next) = features.get(name)
            && enabled.insert(name)
        {
            pending.extend(next.iter().map(String::as_str));
        }
    }
    enabled
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_removed_or_no_longer_enabled_feature_is_a_break() {
        let old = from_value(json!({"default": ["a", "b"], "a": ["dep:x"], "b": [], "c": []})).unwrap();
        let rerouted = json!({"default": ["all"], "all": ["a", "b"], "a": ["dep:y"], "b": [], "c": []});
        assert_eq!(feature_breaks(&old, &from_value(rerouted).unwrap()), [""; 0]);
        let reduced = from_value(json!({"default": ["a"], "a": [], "b": []})).unwrap();
        let expected = ["feature c was removed", "feature default no longer enables b"];
        assert_eq!(feature_breaks(&old, &reduced), expected);
    }
}
