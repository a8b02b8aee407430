//! Decides which backend wins a scenario and which to recommend.

use kseg_bench::{Category, Summary};
use serde::Serialize;

use crate::model::{Candidate, Run, Scenario};
use crate::units::{self, Unit};

/// The fewest rounds that give a 95 % interval.
pub(crate) const MIN_ROUNDS: usize = 6;

const LARGE_RATIO: f64 = 1.1;

/// The categories whose candidates are equally durable, with their display names.
pub(crate) const RANKED: [(Category, &str); 3] = [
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

fn is_ranked(run: &Run, scenario: &Scenario) -> bool {
    !run.tiny
        && !run.sync_is_noop
        && RANKED.iter().any(|(category, _)| *category == scenario.category())
        && scenario.file_backends().count() > 1
        && scenario.file_backends().all(|backend| backend.speeds().len() >= MIN_ROUNDS)
}

/// Returns the speed of `a` relative to `b`, paired by round.
pub(crate) fn paired(a: &Candidate, b: &Candidate) -> Option<Summary> {
    Summary::of(&a.speeds().zip(b.speeds()).map(|(a, b)| a / b).collect::<Vec<_>>())
}

fn beats(a: &Candidate, b: &Candidate) -> bool {
    paired(a, b).and_then(|ratio| ratio.interval).is_some_and(|interval| interval.low > 1.0)
}

/// Returns whether the backend is ranked in the scenario and no other one beats it.
pub(crate) fn is_unbeaten(run: &Run, scenario: &Scenario, label: &str) -> bool {
    is_ranked(run, scenario)
        && scenario
            .file_backends()
            .any(|a| a.label == label && !scenario.file_backends().any(|b| beats(b, a)))
}

#[derive(Serialize)]
pub(crate) struct Recommendation<'a> {
    pub(crate) workload: &'a str,
    pub(crate) backend: &'a str,
    pub(crate) evidence: Vec<String>,
}

/// Recommends one backend per category, or one per scenario if no backend suits the whole category.
pub(crate) fn recommendations(run: &Run) -> Vec<Recommendation<'_>> {
    let mut all = Vec::new();
    for (category, name) in RANKED {
        let scenarios: Vec<_> =
            run.in_category(category).filter(|scenario| is_ranked(run, scenario)).collect();
        match recommend(run, name, &scenarios) {
            Some(recommendation) => all.push(recommendation),
            None => all.extend(scenarios.iter().filter_map(|one| recommend(run, one.title(), &[one]))),
        }
    }
    all
}

/// Picks the simplest backend that is unbeaten in all `scenarios`.
fn recommend<'a>(run: &Run, workload: &'a str, scenarios: &[&'a Scenario]) -> Option<Recommendation<'a>> {
    let backends = scenarios.first()?.file_backends();
    let unbeaten = backends.filter(|backend| scenarios.iter().all(|s| is_unbeaten(run, s, &backend.label)));
    let choice = unbeaten.min_by_key(|backend| complexity(&backend.name))?;
    let compare = |scenario: &&Scenario| {
        // This is `std` whenever it ran.
        let simplest = scenario.file_backends().min_by_key(|backend| complexity(&backend.name))?;
        let chosen = scenario.candidate(&choice.label).filter(|chosen| chosen.name != simplest.name)?;
        let (ratio, quantity) = match scenario.unit {
            Unit::Arrivals => (paired(simplest, chosen), "p99 latency"),
            _ => (paired(chosen, simplest), "throughput"),
        };
        let prefix =
            if scenario.title() == workload { String::new() } else { format!("{}: ", scenario.title()) };
        Some(format!("{prefix}{} times the {quantity} of {}", units::interval(ratio), simplest.name))
    };
    let mut evidence: Vec<_> = scenarios.iter().filter_map(compare).collect();
    if evidence.is_empty() {
        evidence.push("No other backend was measurably faster.".into());
    }
    // A backend can be unbeaten only because the rounds were too noisy to show a large difference.
    let is_noisy = |scenario: &&Scenario| {
        let ratio = |other| paired(other, scenario.candidate(&choice.label)?);
        scenario.file_backends().filter_map(ratio).any(|ratio| ratio.median > LARGE_RATIO)
    };
    if scenarios.iter().any(is_noisy) {
        evidence.push(
            "Inconclusive: another backend was over 10 % faster in most rounds. Raise --rounds.".into(),
        );
    }
    Some(Recommendation { workload, backend: &choice.name, evidence })
}

/// Orders backends by their number of departures from `std`, then by what they require of the system.
fn complexity(name: &str) -> (usize, bool, bool) {
    let uring = name.starts_with("uring");
    (usize::from(uring) + name.matches(['+', ',']).count(), uring, name.contains('+'))
}
