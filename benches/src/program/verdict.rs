//! Decides which backend wins a scenario.

use crate::{Category, Summary};
use serde::Serialize;

use crate::mapped::is_mmap;
use crate::program::model::{Candidate, Run, Scenario};

/// The fewest rounds that give a 95 % interval.
pub(crate) const MIN_ROUNDS: usize = 6;

/// The share of a stream that a candidate must write for its latency to count.
pub(crate) const KEPT_UP: f64 = 0.95;

/// The largest ratio to the best backend that still counts as a tie. Percentiles are noisy.
const TIE_RATIO: f64 = 1.5;

/// Student's t for 95 % at [`MIN_ROUNDS`]. It is conservative for more rounds.
const T_95: f64 = 2.571;

/// The categories whose candidates are equally durable, with their display names.
pub(crate) const RANKED: [(Category, &str); 7] = [
    (Category::Mixed, "Mixed load"),
    (Category::Sustained, "Sustained appends"),
    (Category::Durable, "Durable appends"),
    (Category::Latency, "Tail latency"),
    (Category::Concurrent, "Concurrent syncs and reads"),
    (Category::Small, "Small appends and lookups"),
    (Category::Broker, "Appends with consumers"),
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

/// Returns whether a backend leads a row: it is unbeaten and close to the best. One lucky round can leave a slow one unbeaten.
///
/// The tables mark these backends, and all advice names one of them. The store's default loses the lead only on a conclusive
/// result, because the advice is then to change a program. `mmap` takes the lead only on such a result, because it adds a risk.
pub(crate) fn contends(run: &Run, scenario: &Scenario, candidate: &Candidate) -> bool {
    let displaces = |other: &Candidate| {
        if run.is_store_default(&candidate.name) || is_mmap(&other.name) {
            is_clearly_better(other, candidate)
        } else {
            is_far_better(other, candidate)
        }
    };
    is_unbeaten(run, scenario, &candidate.label) && !scenario.file_backends().any(displaces)
}

fn is_far_better(a: &Candidate, b: &Candidate) -> bool {
    keeps_up(a, b) && ratio(a, b) > TIE_RATIO
}

/// Returns whether `a` beats `b`, or is so far ahead that the rounds which it lost are no reason for doubt.
pub(crate) fn is_clearly_better(a: &Candidate, b: &Candidate) -> bool {
    beats(a, b) || (is_far_better(a, b) && has_higher_mean(a, b))
}

/// Applies a paired t-test to the logarithms of the speeds. Unlike the median's interval, it weighs each round's margin.
fn has_higher_mean(a: &Candidate, b: &Candidate) -> bool {
    let margins: Vec<f64> = a.speeds().zip(b.speeds()).map(|(a, b)| (a / b).ln()).collect();
    let count = margins.len() as f64;

    let mean = margins.iter().sum::<f64>() / count;
    let variance = margins.iter().map(|margin| (margin - mean).powi(2)).sum::<f64>() / (count - 1.0);
    mean > T_95 * (variance / count).sqrt()
}

pub(crate) fn ratio(a: &Candidate, b: &Candidate) -> f64 {
    paired(a, b).map_or(1.0, |ratio| ratio.median)
}

/// Returns the backends that share the lead in a tie.
pub(crate) fn tied<'s>(run: &Run, scenario: &'s Scenario) -> Vec<&'s str> {
    let is_tie = matches!(Verdict::of(run, scenario), Verdict::Tie);
    scenario
        .file_backends()
        .filter(|one| is_tie && contends(run, scenario, one))
        .map(|one| &*one.label)
        .collect()
}

/// Returns the mark after a figure: `*` for a leader of a tie, or `?` if its median is worse than that of a backend that lost.
///
/// Such a leader is unbeaten only because its rounds varied.
pub(crate) fn mark(run: &Run, scenario: &Scenario, candidate: &Candidate) -> &'static str {
    let tied = tied(run, scenario);
    let is_tied = |one: &Candidate| tied.contains(&&*one.label);
    if !is_tied(candidate) {
        return "";
    }

    let mut losers = scenario.file_backends().filter(|other| !is_tied(other) && keeps_up(other, candidate));
    if losers.any(|loser| loser.median_speed() > candidate.median_speed()) { "?" } else { "*" }
}

/// Names the winner or the tied backends.
pub(crate) fn best(run: &Run, scenario: &Scenario) -> String {
    let (tied, all) = (tied(run, scenario), scenario.file_backends().map(|backend| &*backend.label));
    let rest: Vec<_> = all.filter(|label| !tied.contains(label)).collect();
    let list = |labels: &[&str]| labels.iter().map(|label| run.short(label)).collect::<Vec<_>>().join(", ");
    match (tied.len(), rest.len()) {
        (0, _) => run.short(Verdict::of(run, scenario).text()).to_owned(),
        (1, _) => format!("likely {}", list(&tied)),
        (_, 0) => "tie: all".to_owned(),
        (3.., 1) => format!("tie: all but {}", list(&rest)),
        _ => format!("tie: {}", list(&tied)),
    }
}
