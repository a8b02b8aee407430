//! Recommends one backend for a program, and names the workloads in which another one is better.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::Category;
use serde::Serialize;

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::preflight::is_custom;
use crate::program::units::{self, Unit};
use crate::program::verdict::{RANKED, beats, contends, is_ranked, is_unbeaten, keeps_up, paired, ratio};

/// The smallest difference that is worth an exception or a warning.
const LARGE_RATIO: f64 = 1.1;

/// The backend to use for a kind of workload.
#[derive(Serialize)]
pub(crate) struct Advice<'a> {
    pub(crate) workload: &'a str,
    pub(crate) backend: &'a str,
    pub(crate) evidence: Vec<String>,
}

/// The one backend to use.
#[derive(Serialize)]
pub(crate) struct Recommendation<'a> {
    #[serde(flatten)]
    pub(crate) advice: Advice<'a>,
    /// The Rust expression that selects the backend.
    pub(crate) code: String,
    pub(crate) exceptions: Vec<String>,
}

/// Recommends the best backend for the mixed workload or, if none ran, the one that is beaten least often.
pub(crate) fn overall(run: &Run) -> Option<Recommendation<'_>> {
    let all: Vec<_> = RANKED.iter().flat_map(|(category, _)| ranked(run, *category)).collect();
    let mixed = ranked(run, Category::Mixed);
    let (workload, deciding) =
        if mixed.is_empty() { ("the measured workloads", &all) } else { ("a mixed load", &mixed) };
    let wins =
        |among: &[&Scenario], c: &Candidate| among.iter().filter(|s| is_unbeaten(run, s, &c.label)).count();
    let backends = deciding.iter().flat_map(|scenario| scenario.file_backends());
    let choice = backends.min_by_key(|&c| {
        let contends = mixed.iter().all(|scenario| contends(run, scenario, c));
        let is_default = run.is_store_default(&c.name);
        Reverse((contends, wins(deciding, c), is_default, wins(&all, c), Reverse(complexity(&c.name))))
    })?;
    let mut evidence = evidence(run, "", deciding, choice);
    for scenario in &mixed {
        let tied = scenario.file_backends().filter(|c| c.label != choice.label && contends(run, scenario, c));
        let is_doubtful =
            |c: &&Candidate| is_unbeaten(run, scenario, &c.label) && !contends(run, scenario, c);
        evidence.extend(labels(scenario.file_backends().filter(is_doubtful)).map(|slow| {
            format!("Inconclusive: most rounds, but not all, were far slower with {slow}. Run longer.")
        }));
        evidence.extend(labels(tied).map(|tied| format!("Tied with {tied}.")));
    }
    if run.is_store_default(&choice.name) {
        evidence.push("This is the store's default, so Store::open already uses it.".into());
    }
    let exception = |scenario: &&Scenario| {
        let chosen = scenario.candidate(&choice.label)?;
        let is_better = |c: &&Candidate| beats(c, chosen) && ratio(c, chosen) > LARGE_RATIO;
        let better = scenario.file_backends().filter(is_better);
        let better = better.min_by_key(|c| (!is_unbeaten(run, scenario, &c.label), complexity(&c.name)))?;
        Some(format!("{}: \"{}\" has {}", scenario.title(), better.name, gain(scenario, better, chosen)?))
    };
    Some(Recommendation {
        advice: Advice { workload, backend: &choice.name, evidence },
        code: match is_custom(&choice.name) {
            true => format!("Store::builder().custom_backend(/* {} */)", choice.name),
            false => format!("Store::builder().backend({:?})", choice.name),
        },
        exceptions: all.iter().filter_map(exception).collect(),
    })
}

/// Returns the backend for each category, or for each scenario if no backend suits the whole category.
pub(crate) fn by_workload(run: &Run) -> Vec<Advice<'_>> {
    let mut all = Vec::new();
    for (category, name) in RANKED {
        let scenarios = ranked(run, category);
        let advice = match overall(run).filter(|_| category == Category::Mixed && !scenarios.is_empty()) {
            Some(overall) => Some(Advice { workload: name, ..overall.advice }),
            None => simplest_unbeaten(run, name, &scenarios),
        };
        match advice {
            Some(advice) => all.push(advice),
            None => {
                all.extend(scenarios.iter().filter_map(|one| simplest_unbeaten(run, one.title(), &[one])))
            }
        }
    }
    all
}

fn ranked(run: &Run, category: Category) -> Vec<&Scenario> {
    run.in_category(category).filter(|scenario| is_ranked(run, scenario)).collect()
}

fn simplest_unbeaten<'a>(run: &Run, workload: &'a str, scenarios: &[&'a Scenario]) -> Option<Advice<'a>> {
    let backends = scenarios.first()?.file_backends();
    let unbeaten = backends.filter(|backend| scenarios.iter().all(|s| is_unbeaten(run, s, &backend.label)));
    let choice = unbeaten.min_by_key(|backend| complexity(&backend.name))?;
    Some(Advice { workload, backend: &choice.name, evidence: evidence(run, workload, scenarios, choice) })
}

/// Returns the gains of `choice` over the simplest backend, and whether the rounds were too noisy.
fn evidence(run: &Run, workload: &str, scenarios: &[&Scenario], choice: &Candidate) -> Vec<String> {
    let over_simplest = |scenario: &&Scenario| {
        // This is `std` whenever it ran.
        let simplest = scenario.file_backends().min_by_key(|backend| complexity(&backend.name))?;
        let gain = gain(scenario, scenario.candidate(&choice.label)?, simplest)?;
        Some(if scenario.title() == workload { gain } else { format!("{}: {gain}", scenario.title()) })
    };
    let mut evidence: Vec<_> = scenarios.iter().filter_map(over_simplest).collect();
    let throttling = scenarios.iter().flat_map(|scenario| {
        rivals(scenario, choice, |other, chosen| !keeps_up(other, chosen) && ratio(other, chosen) > 1.0)
    });
    evidence.extend(
        labels(throttling)
            .map(|names| format!("The latency was lower with {names}, but the stream fell behind.")),
    );
    if evidence.is_empty() {
        let unbeaten = scenarios.iter().all(|scenario| is_unbeaten(run, scenario, &choice.label));
        let reason = if unbeaten {
            "No other backend was measurably faster for this load."
        } else {
            "It was beaten least often."
        };
        evidence.push(reason.into());
    }
    // A backend can be unbeaten only because the rounds were too noisy to show a large difference.
    let unbeaten = scenarios.iter().filter(|scenario| is_unbeaten(run, scenario, &choice.label));
    let better = unbeaten.flat_map(|scenario| {
        rivals(scenario, choice, |other, chosen| {
            keeps_up(other, chosen) && ratio(other, chosen) > LARGE_RATIO
        })
    });
    evidence.extend(labels(better).map(|better| {
        format!("Inconclusive: most rounds were over 10 % better with {better}. Raise --rounds.")
    }));
    evidence
}

/// Returns the backends for which `matches(backend, choice)` holds in `scenario`.
fn rivals<'a>(
    scenario: &'a Scenario,
    choice: &Candidate,
    matches: fn(&Candidate, &Candidate) -> bool,
) -> Vec<&'a Candidate> {
    let chosen = scenario.candidate(&choice.label);
    scenario.file_backends().filter(|other| chosen.is_some_and(|chosen| matches(other, chosen))).collect()
}

/// Lists each candidate's label once, or returns `None` if there are no candidates.
fn labels<'a>(candidates: impl Iterator<Item = &'a Candidate>) -> Option<String> {
    let labels: BTreeSet<&str> = candidates.map(|candidate| candidate.label.as_str()).collect();
    (!labels.is_empty()).then(|| Vec::from_iter(labels).join(" and "))
}

/// Describes the advantage of `a` over `b`, or returns `None` unless its whole interval is a gain.
fn gain(scenario: &Scenario, a: &Candidate, b: &Candidate) -> Option<String> {
    paired(a, b)?.interval.filter(|interval| interval.low > 1.0)?;
    let (ratio, quantity) = match scenario.unit {
        Unit::Arrivals => (paired(b, a), "p99 latency"),
        _ => (paired(a, b), "throughput"),
    };
    Some(format!("{} times the {quantity} of {}", units::interval(ratio), b.name))
}

/// Orders backends by their number of departures from `std`, then by what they require of the system. Custom ones are last.
fn complexity(name: &str) -> (bool, usize, bool, bool) {
    let uring = name.starts_with("uring");
    (is_custom(name), usize::from(uring) + name.matches(['+', ',']).count(), uring, name.contains('+'))
}
