//! Tests that run scenarios on backends or at scales that no flag selects.

mod scenarios;
mod soaks;
mod workloads;

use tempfile::TempDir;

use crate::bench::Bench;
use crate::contest::{Deadline, Plan};
use crate::program::model::{self, Candidate};
use crate::program::trial::Trial;
use crate::scenario::Scenario;

/// Runs all planned rounds of `scenario`, and returns its row.
fn run_row(bench: &mut Bench, scenario: &Scenario, plan: Plan) -> model::Scenario {
    let plan = scenario.plan(bench, plan);
    let mut trial = Trial::start(bench, scenario, plan, None);
    trial.measure(bench, plan.rounds, Deadline::default(), &|| {});
    trial.end();
    trial.row()
}

/// Returns the candidates of a row that must have figures.
fn measured(row: &model::Scenario) -> &[Candidate] {
    assert_eq!((&row.failed, &row.skipped), (&None, &None), "{}: {}", row.name, row.about);
    row.candidates()
}

fn assert_says(reason: Option<&str>, phrase: &str) {
    assert!(reason.is_some_and(|reason| reason.contains(phrase)), "{phrase:?} in {reason:?}");
}

/// Creates a directory on the disk of the build, because the usual temporary one may be in memory.
fn on_disk() -> TempDir {
    let program = std::env::current_exe().unwrap();
    tempfile::tempdir_in(program.parent().unwrap()).unwrap()
}
