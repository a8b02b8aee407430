//! Decides which backend wins a scenario.

use kseg_bench::{Category, Summary};
use serde::Serialize;

use crate::model::{Candidate, Run, Scenario};

/// The fewest rounds that give a 95 % interval.
pub(crate) const MIN_ROUNDS: usize = 6;

/// The share of a stream that a candidate must write for its latency to count.
pub(crate) const KEPT_UP: f64 = 0.95;

/// The categories whose candidates are equally durable, with their display names.
pub(crate) const RANKED: [(Category, &str); 4] = [
    (Category::Mixed, "Mixed load"),
    (Category::Sustained, "Sustained appends"),
    (Category::Durable, "Durable appends"),
    (Category::Latency, "Tail latency"),
];

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase", tag = "result", content = "backend")]
pub(crate) enum Verdict<'a> {
    Winner(&'a str),
    Tie,
    Unranked,
}

impl<'a> Verdict<'a> {
    pub(crate) fn of(run: &Run, scenario: &'a Scenario) -> Self {
        if !is_ranked(run, scenario) {
            return Verdict::Unranked;
        }
        let wins = |a: &&Candidate| scenario.file_backends().all(|b| a.label == b.label || beats(a, b));
        scenario.file_backends().find(wins).map_or(Verdict::Tie, |winner| Verdict::Winner(&winner.label))
    }

    pub(crate) fn text(self) -> &'a str {
        match self {
            Verdict::Winner(label) => label,
            Verdict::Tie => "tie",
            Verdict::Unranked => "not ranked",
        }
    }
}

pub(crate) fn is_ranked(run: &Run, scenario: &Scenario) -> bool {
    !run.tiny
        && !run.sync_is_noop
        && RANKED.iter().any(|(category, _)| *category == scenario.category())
        && scenario.file_backends().count() > 1
        && scenario.file_backends().all(|backend| backend.speeds().len() >= MIN_ROUNDS)
}

/// Returns the speed of `a` relative to `b`, paired by round.
pub(crate) fn paired(a: &Candidate, b: &Candidate) -> Option<Summary> {
    Summary::of_ratios(a.speeds(), b.speeds())
}

/// Returns whether the neighbours of `a` wrote about as much as those of `b`. Throttling them would buy low latency.
pub(crate) fn keeps_up(a: &Candidate, b: &Candidate) -> bool {
    a.neighbour_share().zip(b.neighbour_share()).is_none_or(|(a, b)| a >= KEPT_UP * b)
}

pub(crate) fn beats(a: &Candidate, b: &Candidate) -> bool {
    let is_faster = paired(a, b).and_then(|ratio| ratio.interval).is_some_and(|interval| interval.low > 1.0);
    keeps_up(a, b) && (is_faster || !keeps_up(b, a))
}

/// Returns whether the backend is ranked in the scenario and no other one beats it.
pub(crate) fn is_unbeaten(run: &Run, scenario: &Scenario, label: &str) -> bool {
    is_ranked(run, scenario)
        && scenario
            .file_backends()
            .any(|a| a.label == label && !scenario.file_backends().any(|b| beats(b, a)))
}
