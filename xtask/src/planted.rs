//! Deliberate faults, which prove that a test can fail.
//!
//! All faults are compiled into one copy of the tree, and an environment variable enables one per run.

use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, io};

use serde_json::Value;

use crate::{Outcome, shell, workspace};

pub(crate) const SWITCH: &str = "KSEG_MUTANT";

/// An edit to one source file, and the test that must fail because of it.
pub(crate) struct Fault {
    pub(crate) name: &'static str,
    pub(crate) file: &'static str,
    /// Text that occurs exactly once in the file.
    pub(crate) find: &'static str,
    /// The new text. `$ON` is true while the fault is enabled, and `$OLD` stands for `find`.
    pub(crate) replace: &'static str,
    pub(crate) model: &'static str,
}

/// Builds a faulty copy of the tree under `scratch` with the `cargo test` command. Returns Cargo's messages.
pub(crate) fn build(faults: &[Fault], mut cargo: Command, scratch: &Path) -> Result<Vec<Value>, String> {
    let tree = scratch.join("tree");
    copy_tree(&tree)?;
    for fault in faults {
        let file = tree.join(fault.file);
        fs::write(&file, apply(fault, &shell::text(&file)?)?)
            .map_err(|e| format!("{}: {e}", file.display()))?;
    }
    // In a shared target directory, Cargo would mistake the copy's artifacts for the checkout's.
    cargo.current_dir(&tree).env("CARGO_TARGET_DIR", scratch.join("target"));
    cargo.args(["--no-run", "--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    let built = shell::output(&mut cargo).map_err(|e| format!("the faults do not compile: {e}"))?;
    Ok(built.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}

/// Returns the test program whose main file is `source`.
pub(crate) fn executable<'a>(artifacts: &'a [Value], source: &str) -> Result<&'a str, String> {
    artifacts
        .iter()
        .find(|a| a["target"]["src_path"].as_str().is_some_and(|path| Path::new(path).ends_with(source)))
        .and_then(|artifact| artifact["executable"].as_str())
        .ok_or_else(|| format!("{source} was not built"))
}

/// Replaces `tree` with a copy of the working tree, without the files that Git ignores.
fn copy_tree(tree: &Path) -> Outcome {
    let names = shell::output(shell::command("git").args(["ls-files", "-zco", "--exclude-standard"]))?;
    let copy = || -> io::Result<()> {
        if tree.exists() {
            fs::remove_dir_all(tree)?;
        }
        for name in names.split('\0') {
            let (from, to) = (workspace::root().join(name), tree.join(name));
            if from.is_file() {
                fs::create_dir_all(to.parent().unwrap_or(tree))?;
                fs::copy(from, to)?;
            }
        }
        Ok(())
    };
    copy().map_err(|e| format!("copying the sources to {}: {e}", tree.display()))
}

pub(crate) fn apply(fault: &Fault, source: &str) -> Result<String, String> {
    let Fault { name, file, find, replace, .. } = fault;
    let on = format!("std::env::var_os({SWITCH:?}).is_some_and(|name| name == {name:?})");
    match source.matches(find).count() {
        1 => Ok(source.replace(find, &replace.replace("$ON", &on).replace("$OLD", find))),
        n => Err(format!(
            "fault {name} no longer applies: `{find}` occurs {n} times in {file}; update it in xtask/src"
        )),
    }
}
