//! The stalls that count against a backend, and those that need a second run first.
//!
//! A disk can stall by itself for several seconds, which may be all of a candidate's only run in a row.

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::units::Unit;
use crate::program::verdict::preference;
use crate::scenario::Category;

/// The factor by which the incumbent's stalls must exceed the shortest ones to count too.
const INCUMBENT_FACTOR: f64 = 4.0;

/// Stalls that a backend has, and the incumbent of the row does not. If that stalls itself, the calmest backend takes its place.
pub(crate) struct Stall<'a> {
    pub(crate) row: &'a str,
    pub(crate) length: String,
    /// Whether they occurred in more than one run, which rules out any backend but the incumbent.
    pub(crate) is_repeated: bool,
}

fn latency_rows(run: &Run) -> impl Iterator<Item = &Scenario> {
    run.in_category(Category::Mixed).chain(run.in_category(Category::Latency))
}

pub(crate) fn in_row<'a>(run: &Run, scenario: &'a Scenario, backend: &Candidate) -> Option<Stall<'a>> {
    let incumbent = scenario.file_backends().min_by_key(|one| preference(run, one))?;
    let (calmest, usual) = (&calmest(scenario)?.rounds, &incumbent.rounds);
    let is_far_longer = usual.recurring_stall_us? >= INCUMBENT_FACTOR * calmest.recurring_stall_us?;
    let is_stalling = is_far_longer && usual.stalls_more(calmest);

    let own = &scenario.file_backends().find(|one| one.label == backend.label)?.rounds;

    let length = Unit::Arrivals.format(own.recurring_stall_us?);
    let stall = Stall { row: scenario.title(), length, is_repeated: own.speeds.len() > 1 };
    own.stalls_more(if is_stalling { calmest } else { usual }).then_some(stall)
}

/// Returns the stalls of `backend` in any row of latencies. Repeated ones take precedence.
pub(crate) fn of<'a>(run: &'a Run, backend: &Candidate) -> Option<Stall<'a>> {
    latency_rows(run).filter_map(|row| in_row(run, row, backend)).min_by_key(|stall| !stall.is_repeated)
}

/// Returns whether `backend` has stalled in more than one run.
pub(crate) fn recur(run: &Run, backend: &Candidate) -> bool {
    of(run, backend).is_some_and(|stall| stall.is_repeated)
}

/// Returns the backend of a row that has the shortest recurring stalls.
pub(crate) fn calmest(scenario: &Scenario) -> Option<&Candidate> {
    let stall = |one: &Candidate| one.rounds.recurring_stall_us.unwrap_or(f64::INFINITY);
    scenario.file_backends().min_by(|a, b| stall(a).total_cmp(&stall(b)))
}
