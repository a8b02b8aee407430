//! The ways in which a run differs from what was requested.

use std::collections::BTreeMap;

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::units::Unit;
use crate::scenario::Category;
use crate::workload::ON_A_STORE;

/// The share of a slice for which the median append must wait before its backend counts as overloaded.
const OVERLOAD_SHARE: f64 = 0.2;

/// Returns the scenarios that were skipped, with the reasons. Those can contain paths.
pub(crate) fn skipped(run: &Run) -> Vec<String> {
    let mut skipped: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for scenario in &run.scenarios {
        if let Some(reason) = &scenario.skipped {
            skipped.entry(reason).or_default().push(scenario.title());
        }
    }
    skipped.iter().map(|(reason, titles)| format!("Skipped {}: {reason}", titles.join(", "))).collect()
}

/// Returns one sentence for each other kind of difference.
pub(crate) fn of(run: &Run) -> Vec<String> {
    let mut sentences = Vec::new();

    let rows = || run.measured().filter(|scenario| scenario.sweep.is_none());
    for name in run.selected_backends() {
        let lacks_it = |scenario: &&Scenario| {
            scenario.category() != Category::Other
                && scenario.name != ON_A_STORE
                && scenario.backends().all(|one| one.name != name)
        };
        let titles = Vec::from_iter(rows().filter(lacks_it).map(Scenario::title));
        if !titles.is_empty() {
            sentences.push(format!("{} cannot run in: {}.", run.short(name), titles.join(", ")));
        }
    }

    for scenario in rows().filter(|scenario| scenario.unit == Unit::Arrivals) {
        let overloaded = scenario.candidates().iter().filter(|one| is_overloaded(run, scenario, one));
        let names = Vec::from_iter(overloaded.map(|one| &*one.column));
        if !names.is_empty() {
            sentences.push(format!(
                "{}: {} did not keep up with the rate, so a longer run has a higher latency.",
                scenario.title(),
                names.join(", ")
            ));
        }
    }
    sentences
}

/// Returns whether `candidate` has not kept up with the fixed rate of `scenario`.
pub(crate) fn is_overloaded(run: &Run, scenario: &Scenario, candidate: &Candidate) -> bool {
    let slice_seconds = scenario.plan.unwrap_or(run.plan).slice.as_secs_f64();
    let median = candidate.details.latency_percentiles_us.iter().find(|(percentile, _)| *percentile == 50.0);
    scenario.unit == Unit::Arrivals
        && median.is_some_and(|&(_, us)| us / 1e6 > OVERLOAD_SHARE * slice_seconds)
}
