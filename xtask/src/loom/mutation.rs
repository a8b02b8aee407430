//! Checks that the models catch the [`FAULTS`].
//!
//! A fault is caught if its model, which is in the same crate, passes without it and panics with it.

use std::path::Path;
use std::process::Command;

use super::PREEMPTIONS;
use super::faults::FAULTS;
use crate::planted::{self, Fault, SWITCH};
use crate::{Outcome, shell};

/// Builds a faulty copy of the tree under `scratch` with the `cargo test` command, and tries each fault.
pub(super) fn check(cargo: Command, scratch: &Path) -> Outcome {
    let artifacts = planted::build(FAULTS, cargo, scratch)?;

    let mut failures = Vec::new();
    for fault in FAULTS {
        let binary = planted::executable(&artifacts, &model_file(fault))?;
        match verdict(run(binary, fault.model, "")?, run(binary, fault.model, fault.name)?) {
            Ok(panic) => println!("caught {}: {panic:.100}", fault.name),
            Err(reason) => failures.push(format!("{} (model {}): {reason}", fault.name, fault.model)),
        }
    }
    println!("{} of {} faults caught", FAULTS.len() - failures.len(), FAULTS.len());
    if failures.is_empty() { Ok(()) } else { Err(format!("faults not caught:\n  {}", failures.join("\n  "))) }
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
    use crate::planted::apply;
    use crate::workspace;

    #[test]
    fn every_fault_applies_once_and_names_a_model() {
        let read = |file: &str| shell::text(&workspace::root().join(file)).unwrap();
        for fault in FAULTS {
            assert!(apply(fault, &read(fault.file)).unwrap().contains(SWITCH), "{}", fault.name);

            let (file, model) = match fault.model.split_once("::") {
                Some((module, model)) => (model_file(fault).replace(".rs", &format!("/{module}.rs")), model),
                None => (model_file(fault), fault.model),
            };
            assert!(read(&file).contains(&format!("fn {model}()")), "{}", fault.name);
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
