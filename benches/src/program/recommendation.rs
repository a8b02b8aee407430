//! Recommends one backend for a program, and names the workloads in which another one is better.
//!
//! 1. `mixed` decides. Without it, the rows that ran through a store do. If there are none, all rows do, and the advice is for `kseg-log`.
//! 2. The leaders of a row are the backends that no other beats, and whose median is within a factor of 1.5 of the best. The table marks them
//!    with `*`, or with `?` if a backend that lost has a better median.
//! 3. The store's default remains a leader unless another backend is clearly better. That backend must beat it, or be ahead by that factor
//!    and pass a paired t-test on the logarithms of the speeds, at 95 %.
//! 4. The backend that leads the most deciding rows is chosen. Among equals, the order is the default, a backend that is clearly better than
//!    the default, the leader of the most other rows, and the one closest to plain `std`.
//! 5. An exception is a row in which a leader is clearly better than the chosen backend, by over 10 %.
//! 6. `mmap` takes the lead from another backend only if it is clearly better. It is chosen, or is an exception, only for a row that no other
//!    engine leads. That advice says that a device error or a truncation by another program raises `SIGBUS`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::Category;
use serde::Serialize;

use crate::mapped::is_mmap;
use crate::program::caveats::SIGBUS;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::preflight::is_custom;
use crate::program::units::{self, Unit};
use crate::program::verdict::{
    RANKED, Verdict, contends, is_clearly_better, is_ranked, is_unbeaten, keeps_up, paired, ratio,
};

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

/// Recommends a leader of the [`deciding`] rows.
pub(crate) fn overall(run: &Run) -> Option<Recommendation<'_>> {
    let deciding = deciding(run);
    let choice = choose(run, &deciding)?;
    let uses_store = deciding[0].uses_store();
    let workload = match deciding[0].category() {
        Category::Mixed => "a mixed load",
        _ if uses_store => "the measured workloads",
        _ => "the measured workloads on kseg-log",
    };

    let mut evidence = evidence(run, "", &deciding, choice);
    if let [scenario] = deciding[..] {
        let others = scenario.file_backends().filter(|c| c.label != choice.label);
        let unbeaten = others.filter(|c| is_unbeaten(run, scenario, &c.label));
        let (tied, slow): (Vec<_>, Vec<_>) = unbeaten.partition(|c| contends(run, scenario, c));
        evidence.extend(labels(tied.into_iter()).map(|tied| format!("Tied with {tied}.")));
        evidence.extend(labels(slow.into_iter()).map(|slow| {
            format!("It is probably better than {slow}, with which most rounds were far slower.")
        }));
    }
    if !uses_store {
        evidence.push("Add --store to get advice for a store, whose journal changes the result.".into());
    } else if run.is_store_default(&choice.name) {
        evidence.push("This is the store's default, so Store::open already uses it.".into());
    }

    let exception = |scenario: &Scenario| {
        let chosen = scenario.candidate(&choice.label)?;
        let leaders =
            scenario.file_backends().filter(|c| contends(run, scenario, c) && is_eligible(run, scenario, c));
        let better = leaders.filter(|c| is_clearly_better(c, chosen) && ratio(c, chosen) > LARGE_RATIO);
        let better = better.min_by_key(|c| complexity(&c.name))?;
        let layer = if uses_store && !scenario.uses_store() { " (on kseg-log)" } else { "" };
        let warning = if is_mmap(&better.name) { format!(". {SIGBUS}") } else { String::new() };
        Some(format!(
            "{}: \"{}\" has {}{layer}{warning}",
            scenario.title(),
            better.name,
            gain(scenario, better, chosen)?
        ))
    };
    Some(Recommendation {
        advice: Advice { workload, backend: &choice.name, evidence },
        code: code(&choice.name, uses_store),
        exceptions: all_ranked(run).into_iter().filter_map(exception).collect(),
    })
}

/// Returns the rows that decide the recommendation: the mixed workload, or else those through a store, or else all.
fn deciding(run: &Run) -> Vec<&Scenario> {
    let priority = |scenario: &&Scenario| (scenario.category() == Category::Mixed, scenario.uses_store());
    let mut rows = all_ranked(run);
    let highest = rows.iter().map(priority).max();
    rows.retain(|scenario| Some(priority(scenario)) == highest);
    rows
}

/// Returns the names of the deciding rows that have no winner.
pub(crate) fn close_rows(run: &Run) -> Vec<String> {
    let close =
        deciding(run).into_iter().filter(|scenario| matches!(Verdict::of(run, scenario), Verdict::Tie));
    close.map(|scenario| scenario.name.clone()).collect()
}

/// Returns the backend that leads most of `rows`. Among equals it prefers the default, and then one that is clearly better.
fn choose<'a>(run: &Run, rows: &[&'a Scenario]) -> Option<&'a Candidate> {
    let all = all_ranked(run);
    let backends = rows.iter().flat_map(|&scenario| {
        scenario.file_backends().filter(move |backend| is_eligible(run, scenario, backend))
    });

    backends.min_by_key(|&backend| {
        let improves = |scenario: &&Scenario| {
            let pair = scenario.candidate(&backend.label).zip(store_default(run, scenario));
            pair.is_some_and(|(own, default)| is_clearly_better(own, default))
        };
        let is_default = run.is_store_default(&backend.name);
        let merit = (
            leads(run, rows, backend),
            is_default,
            !is_mmap(&backend.name),
            rows.iter().any(improves),
            leads(run, &all, backend),
        );
        (Reverse(merit), complexity(&backend.name))
    })
}

/// Returns whether a row can select `backend`. It selects `mmap` only if no other engine is a leader.
fn is_eligible(run: &Run, row: &Scenario, backend: &Candidate) -> bool {
    let mut other_engines = row.file_backends().filter(|other| !is_mmap(&other.name));
    !is_mmap(&backend.name) || !other_engines.any(|other| contends(run, row, other))
}

/// Returns the number of `rows` in which `backend` is a leader.
fn leads(run: &Run, rows: &[&Scenario], backend: &Candidate) -> usize {
    rows.iter().filter(|row| row.candidate(&backend.label).is_some_and(|own| contends(run, row, own))).count()
}

fn store_default<'a>(run: &Run, scenario: &'a Scenario) -> Option<&'a Candidate> {
    scenario.file_backends().find(|backend| run.is_store_default(&backend.name))
}

/// Returns the expression that selects a backend in the layer that was measured.
fn code(name: &str, uses_store: bool) -> String {
    match (uses_store, is_custom(name)) {
        (true, true) => format!("Store::builder().custom_backend(/* {name} */)"),
        (true, false) => format!("Store::builder().backend({name:?})"),
        (false, true) => format!("kseg_log::OpenOptions::new(/* {name} */)"),
        (false, false) => format!("kseg_log::OpenOptions::new(kseg_io_backends::open({name:?})?)"),
    }
}

/// Returns the backend for each category, or for each scenario if no backend suits the whole category.
pub(crate) fn by_workload(run: &Run) -> Vec<Advice<'_>> {
    let mut all = Vec::new();
    for (category, name) in RANKED {
        let scenarios = ranked(run, category);
        let advice = match overall(run).filter(|_| category == Category::Mixed && !scenarios.is_empty()) {
            Some(overall) => Some(Advice { workload: name, ..overall.advice }),
            None => common_leader(run, name, &scenarios),
        };
        match advice {
            Some(advice) => all.push(advice),
            None => all.extend(scenarios.iter().filter_map(|one| common_leader(run, one.title(), &[one]))),
        }
    }
    all
}

fn ranked(run: &Run, category: Category) -> Vec<&Scenario> {
    run.in_category(category).filter(|scenario| is_ranked(run, scenario)).collect()
}

fn all_ranked(run: &Run) -> Vec<&Scenario> {
    RANKED.iter().flat_map(|(category, _)| ranked(run, *category)).collect()
}

fn common_leader<'a>(run: &Run, workload: &'a str, scenarios: &[&'a Scenario]) -> Option<Advice<'a>> {
    let choice = choose(run, scenarios).filter(|choice| leads(run, scenarios, choice) == scenarios.len())?;
    Some(Advice { workload, backend: &choice.name, evidence: evidence(run, workload, scenarios, choice) })
}

/// Returns the gains of `choice` over the backend that it replaces, and whether the rounds were too noisy.
fn evidence<'a>(run: &Run, workload: &str, scenarios: &[&'a Scenario], choice: &Candidate) -> Vec<String> {
    let replaced_default =
        |scenario| store_default(run, scenario).filter(|default| default.name != choice.name);
    let over_replaced = |scenario: &'a Scenario| {
        // This is `std` whenever it ran.
        let simplest = scenario.file_backends().min_by_key(|backend| complexity(&backend.name))?;
        let replaced = replaced_default(scenario).unwrap_or(simplest);
        let gain = gain(scenario, scenario.candidate(&choice.label)?, replaced)?;
        Some(if scenario.title() == workload { gain } else { format!("{}: {gain}", scenario.title()) })
    };
    let mut evidence: Vec<_> = scenarios.iter().copied().filter_map(over_replaced).collect();
    let throttling = scenarios.iter().flat_map(|scenario| {
        rivals(scenario, choice, |other, chosen| !keeps_up(other, chosen) && ratio(other, chosen) > 1.0)
    });
    evidence.extend(
        labels(throttling)
            .map(|names| format!("The latency was lower with {names}, but the stream fell behind.")),
    );
    if evidence.is_empty() {
        let reason = if leads(run, scenarios, choice) == scenarios.len() {
            "No other backend was measurably faster for this load."
        } else {
            "It is a leader in the most workloads."
        };
        evidence.push(reason.into());
    }
    // A backend can be unbeaten only because the rounds were too noisy to show a large difference.
    let led = scenarios.iter().filter(|scenario| leads(run, &[scenario], choice) == 1);
    let better = led.flat_map(|scenario| {
        rivals(scenario, choice, |other, chosen| {
            keeps_up(other, chosen) && ratio(other, chosen) > LARGE_RATIO
        })
    });
    let replaces_default = scenarios.iter().any(|scenario| replaced_default(scenario).is_some());
    let status = if replaces_default { "A close alternative" } else { "Inconclusive" };
    let plans = scenarios.iter().map(|scenario| scenario.plan.as_ref().unwrap_or(&run.plan));
    let rounds = plans.map(|plan| plan.rounds).max().unwrap_or(0);
    evidence.extend(labels(better).map(|better| {
        format!("{status}: most rounds were over 10 % better with {better}. Raise --rounds above {rounds}.")
    }));
    if is_mmap(&choice.name) {
        evidence.push(SIGBUS.into());
    }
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

/// Describes the advantage of `a` over `b`, or returns `None` unless it is conclusive.
fn gain(scenario: &Scenario, a: &Candidate, b: &Candidate) -> Option<String> {
    if !is_clearly_better(a, b) || ratio(a, b) <= 1.0 {
        return None;
    }

    let (ratio, quantity) = match scenario.unit {
        Unit::Arrivals => (paired(b, a), "p99 latency"),
        _ => (paired(a, b), "throughput"),
    };
    Some(format!("{} times the {quantity} of {}", units::interval(ratio), b.name))
}

/// Orders backends by their number of departures from `std`, then by what they require of the system. Custom ones follow,
/// and `mmap` is last.
fn complexity(name: &str) -> (bool, bool, usize, bool, bool) {
    let uring = name.starts_with("uring");
    (
        is_mmap(name),
        is_custom(name),
        usize::from(uring) + name.matches(['+', ',']).count(),
        uring,
        name.contains('+'),
    )
}
