//! Checks that the models catch the [`FAULTS`].
//!
//! All faults are compiled into one copy of the tree, and an environment variable enables one per run. A fault is
//! caught if its model passes without it and panics with it.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::PREEMPTIONS;
use super::faults::{FAULTS, Fault};
use crate::{Outcome, shell, workspace};

const SWITCH: &str = "KSEG_MUTANT";

/// Builds a faulty copy of the tree under `scratch` with the `cargo test` command, and tries each fault.
pub(super) fn check(mut cargo: Command, scratch: &Path) -> Outcome {
    let tree = scratch.join("tree");
    copy_tree(&tree)?;
    for fault in FAULTS {
        let file = tree.join(fault.file);
        fs::write(&file, apply(fault, &shell::text(&file)?)?)
            .map_err(|e| format!("{}: {e}", file.display()))?;
    }
    // In a shared target directory, Cargo would mistake the copy's artifacts for the checkout's.
    cargo.current_dir(&tree).env("CARGO_TARGET_DIR", scratch.join("target"));
    cargo.args(["--no-run", "--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    let built = shell::output(&mut cargo).map_err(|e| format!("the faults do not compile: {e}"))?;
    let artifacts: Vec<Value> = built.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();

    let mut failures = Vec::new();
    for fault in FAULTS {
        let source = model_file(fault);
        let binary = artifacts
            .iter()
            .find(|a| a["target"]["src_path"].as_str().is_some_and(|path| Path::new(path).ends_with(&source)))
            .and_then(|artifact| artifact["executable"].as_str())
            .ok_or_else(|| format!("{}: {source} was not built", fault.name))?;
        match verdict(run(binary, fault.model, "")?, run(binary, fault.model, fault.name)?) {
            Ok(panic) => println!("caught {}: {panic:.100}", fault.name),
            Err(reason) => failures.push(format!("{} (model {}): {reason}", fault.name, fault.model)),
        }
    }
    println!("{} of {} faults caught", FAULTS.len() - failures.len(), FAULTS.len());
    if failures.is_empty() { Ok(()) } else { Err(format!("faults not caught:\n  {}", failures.join("\n  "))) }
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

fn apply(fault: &Fault, source: &str) -> Result<String, String> {
    let Fault { name, file, find, replace, .. } = fault;
    let on = format!("std::env::var_os({SWITCH:?}).is_some_and(|name| name == {name:?})");
    match source.matches(find).count() {
        1 => Ok(source.replace(find, &replace.replace("$ON", &on).replace("$OLD", find))),
        n => Err(format!(
            "fault {name} no longer applies: `{find}` occurs {n} times in {file}; update xtask/src/loom/faults.rs"
        )),
    }
}

fn model_file(fault: &Fault) -> String {
    format!("{}/tests/loom.rs", fault.file.split('/').next().unwrap_or_default())
}

/// Whether a test process succeeded, and its output.
type Run = (bool, String);

fn run(binary: &str, model: &str, fault: &str) -> Result<Run, String> {
    let mut test = shell::command(binary);
    // A deadlock can abort the process, which would lose captured output.
    test.args(["--exact", model, "--nocapture"]).env(SWITCH, fault);
    test.env("LOOM_MAX_PREEMPTIONS", PREEMPTIONS.to_string()).env("RUST_BACKTRACE", "0");
    let done = test.output().map_err(|e| format!("{binary}: {e}"))?;
    Ok((done.status.success(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned()))
}

/// Returns the message of the panic that caught a fault, given the runs without and with it.
fn verdict((passed, baseline): Run, (survived, output): Run) -> Result<String, String> {
    const LIMITS: [&str; 3] =
        ["exceeded maximum number of branches", "nothing was explored", "overflowed its stack"];
    if !passed || !baseline.contains("ok. 1 passed") {
        return Err(format!("the model is missing or fails without the fault\n{baseline}"));
    }
    if survived {
        return Err("the model passes with the fault; strengthen it".into());
    }
    match output.lines().skip_while(|line| !line.contains("panicked at")).nth(1) {
        Some(panic) if !LIMITS.iter().any(|limit| output.contains(limit)) => Ok(panic.into()),
        _ => Err(format!("the model crashed or reached a limit\n{output}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_applies_once_and_names_a_model() {
        let read = |file: &str| shell::text(&workspace::root().join(file)).unwrap();
        for fault in FAULTS {
            assert!(apply(fault, &read(fault.file)).unwrap().contains(SWITCH), "{}", fault.name);
            assert!(read(&model_file(fault)).contains(&format!("fn {}()", fault.model)), "{}", fault.name);
            assert!(apply(fault, "").is_err() && apply(fault, &fault.find.repeat(2)).is_err());
        }
    }

    #[test]
    fn only_a_panic_caused_by_the_fault_is_a_catch() {
        let pass = |count: u8| (true, format!("test result: ok. {count} passed"));
        let panic = |message: &str| (false, format!("thread 'm' panicked at a.rs:1:1:\n{message}\n"));
        assert_eq!(verdict(pass(1), panic("deadlock")).unwrap(), "deadlock");
        for (without, with) in [
            (pass(1), pass(1)),
            (pass(0), panic("deadlock")),
            (panic("deadlock"), panic("deadlock")),
            (pass(1), (false, String::new())),
            (pass(1), panic("Model exceeded maximum number of branches.")),
        ] {
            assert!(verdict(without, with).is_err());
        }
    }
}
