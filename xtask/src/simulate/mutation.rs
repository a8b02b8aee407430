//! Checks that the simulation catches the [`FAULTS`].
//!
//! A fault is caught if a seed passes without it, and breaks a rule of the oracle with it.

use std::ops::Range;
use std::path::Path;

use super::faults::{FAULTS, REPLICAS};
use crate::planted::{self, Fault, SWITCH};
use crate::{Outcome, shell};

/// The seeds with repeated damage come first, because most faults need damage.
const SEEDS: [Range<u64>; 2] = [1_000_000_000..1_000_001_000, 0..1000];

/// Builds a faulty copy of the tree under `target`, and tries each fault.
pub(crate) fn check(target: &Path) -> Outcome {
    let mut cargo = super::test_command();
    cargo.args(["-p", "kseg-cleaner", "--test", "it"]);
    let artifacts = planted::build(FAULTS, cargo, &target.join("simulation-mutants"))?;
    let store = planted::executable(&artifacts, "store/tests/simulation/main.rs")?;
    let replicas = planted::executable(&artifacts, "cleaner/tests/it/main.rs")?;

    let mut failures = Vec::new();
    for fault in FAULTS {
        let binary = if fault.model == REPLICAS { replicas } else { store };
        match catch(binary, fault) {
            Ok(violation) => println!("caught {}: {violation:.150}", fault.name),
            Err(reason) => failures.push(format!("{}: {reason}", fault.name)),
        }
    }
    println!("{} of {} faults caught", FAULTS.len() - failures.len(), FAULTS.len());
    if failures.is_empty() { Ok(()) } else { Err(format!("faults not caught:\n  {}", failures.join("\n  "))) }
}

/// Returns the first violation that `fault` causes.
fn catch(binary: &str, fault: &Fault) -> Result<String, String> {
    for seeds in SEEDS {
        let output = run(binary, fault.model, seeds, fault.name)?;
        let Some((seed, line)) = output.lines().find_map(violation) else { continue };

        if !run(binary, fault.model, seed..seed + 1, "")?.contains("ok. 1 passed") {
            return Err(format!("seed {seed} also fails without the fault"));
        }
        return Ok(line.to_owned());
    }
    Err("no seed breaks a rule; strengthen the oracle".to_owned())
}

fn run(binary: &str, test: &str, seeds: Range<u64>, fault: &str) -> Result<String, String> {
    let mut command = shell::command(binary);
    command.args(["--exact", test, "--nocapture", "--quiet"]).env(SWITCH, fault);
    command.env("KSEG_SEEDS", format!("{seeds:?}")).env("KSEG_FAIL_FAST", "1");

    let done = command.output().map_err(|error| format!("{binary}: {error}"))?;
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// Returns the seed of a line that reports a violation, and the line. A panic says nothing about the oracle.
fn violation(line: &str) -> Option<(u64, &str)> {
    let (seed, rule) = line.strip_prefix("seed ")?.split_once(" violates ")?;
    (!rule.starts_with("NoPanicOrHang")).then_some((seed.parse().ok()?, line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace;

    #[test]
    fn every_fault_of_the_simulation_applies_once() {
        for fault in FAULTS {
            let source = shell::text(&workspace::root().join(fault.file)).unwrap();
            assert!(planted::apply(fault, &source).unwrap().contains(SWITCH), "{}", fault.name);
        }
    }

    #[test]
    fn only_a_broken_rule_is_a_catch() {
        assert_eq!(violation("seed 7 violates Losses with damage []: x").unwrap().0, 7);
        assert_eq!(violation("seed 7 violates NoPanicOrHang with damage []: x"), None);
        assert_eq!(violation("seed 7, with 3 of 31 steps"), None);
    }
}
