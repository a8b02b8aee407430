//! Recommends one backend for a program, and names the workloads in which another one is better.
//!
//! 1. `mixed` decides. Without it, the rows that ran through a store do. If there are none, all rows do, and the advice is for `kseg-log`.
//! 2. The incumbent is the store's default, or the simplest backend if that did not run.
//! 3. A backend replaces it only if it is [faster](super::rule) in a deciding row, and slower neither in another one nor in `broker`.
//!    It must not have recurring stalls in those rows or in `steady-writer`.
//! 4. Among several such backends, the one that leads the most deciding rows is chosen, and then the one closest to plain `std`.
//! 5. An exception is a row in which a leader is faster than the chosen backend.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::Category;
use serde::Serialize;

use crate::program::field::Decision;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::preflight::is_custom;
use crate::program::rule::{MIN_ROUNDS, Standing};
use crate::program::trade_offs;
use crate::program::units::{self, Unit};
use crate::program::verdict::{RANKED, Ranking, complexity};

/// The factor by which the stalls of the recommended backend must exceed another's for a warning.
const WARNED_STALL_FACTOR: f64 = 4.0;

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
    /// The advice in a few words, such as `keep the default`.
    pub(crate) answer: String,
    /// The Rust expression that selects the backend.
    pub(crate) code: String,
    pub(crate) exceptions: Vec<String>,
    /// The same exceptions, with one line for each backend.
    #[serde(skip)]
    pub(crate) brief_exceptions: Vec<String>,
    /// The evidence without the reasons against other backends.
    #[serde(skip)]
    pub(crate) brief_evidence: Vec<String>,
}

pub(crate) fn overall(run: &Run) -> Option<Recommendation<'_>> {
    let deciding = deciding(run);
    let first = deciding.first()?;
    let uses_store = first.scenario.uses_store();
    let workload = match first.scenario.category() {
        Category::Mixed => "a mixed load",
        _ if uses_store => "the measured workloads",
        _ => "the measured workloads on kseg-log",
    };

    let mut guards = Ranking::all(run);
    guards.retain(|row| row.scenario.category() == Category::Broker);
    let choice = choose(run, &deciding, &guards);
    let is_default = run.is_store_default(&choice.name);
    let replaces_default = !is_default && run.is_store_default(&first.incumbent().name);

    let mut evidence = evidence(run, &deciding, &guards, choice);
    evidence.extend(own_stalls(run, choice));
    if replaces_default && first.scenario.category() != Category::Mixed && !first.scenario.is_custom() {
        evidence.push(
            "The mixed load, which usually decides, has no verdict. Check it in a separate run with --scenarios mixed".into(),
        );
    }
    if replaces_default && guards.is_empty() {
        evidence.push(
            "Many partitions with a consumer were not measured. Check them in a separate run with --scenarios broker".into(),
        );
    }
    if !uses_store && deciding.iter().all(|row| can_use_store(row.scenario)) {
        evidence.push("Add --store to get advice for a store, whose journal changes the result.".into());
    }

    let objections = objections(run, &deciding, &guards);
    let brief_evidence = Vec::from_iter(evidence.iter().filter(|text| !objections.contains(text)).cloned());

    let answer = match (is_default, replaces_default) {
        (true, _) => "keep the default".to_owned(),
        (_, true) => format!("change from the default to {}", choice.column),
        _ => format!("use {}", choice.column),
    };
    Some(Recommendation {
        advice: Advice { workload, backend: &choice.name, evidence },
        answer,
        code: code(&choice.name, uses_store),
        exceptions: exceptions(run, choice, uses_store),
        brief_exceptions: brief_exceptions(run, choice),
        brief_evidence,
    })
}

fn can_use_store(scenario: &Scenario) -> bool {
    let has_consumers = scenario.backends().any(|backend| !backend.delivery_percentiles().is_empty());
    scenario.can_soak != Some(false) && !has_consumers
}

/// Returns the rows that decide the recommendation: the mixed workload, or else those through a store, or else all.
fn deciding(run: &Run) -> Vec<Ranking<'_>> {
    let priority =
        |row: &Ranking<'_>| (row.scenario.category() == Category::Mixed, row.scenario.uses_store());
    let mut rows = Ranking::all(run);
    let highest = rows.iter().map(priority).max();
    rows.retain(|row| Some(priority(row)) == highest);
    rows
}

/// Returns the result of `backend` against the incumbent of `row`, if it ran there.
fn standing(row: &Ranking<'_>, backend: &Candidate) -> Option<Standing> {
    Some(row.scenario.candidate(&backend.label)?.rounds.standing(&row.incumbent().rounds))
}

/// Returns the backends that are faster than the incumbent in one of `rows`.
pub(crate) fn challengers<'a>(rows: &[Ranking<'a>]) -> Vec<&'a Candidate> {
    let mut found = Vec::new();
    for row in rows {
        found.extend(row.backends.iter().filter(|backend| standing(row, backend) == Some(Standing::Faster)));
    }
    found.sort_by_key(|backend: &&Candidate| (complexity(&backend.name), &backend.label));
    found.dedup_by_key(|backend| &backend.label);
    found
}

/// Returns a row in which `backend` is slower than the incumbent.
fn lost_row<'r, 'a>(
    rows: &'r [Ranking<'a>],
    guards: &'r [Ranking<'a>],
    backend: &Candidate,
) -> Option<&'r Ranking<'a>> {
    rows.iter().chain(guards).find(|row| standing(row, backend) == Some(Standing::Slower))
}

/// Describes the recurring stalls that `backend` has and the incumbent does not, in `rows` or in another row of latencies.
fn stalls(run: &Run, rows: &[Ranking<'_>], backend: &Candidate) -> Option<String> {
    let incumbent = &rows[0].incumbent().label;
    rows.iter().map(|row| row.scenario).chain(latency_rows(run)).find_map(|scenario| {
        let own = &scenario.candidate(&backend.label)?.rounds;
        let stall = Unit::Arrivals.format(own.recurring_stall_us?);
        let text = format!(
            "{}: {} is ruled out, because it has recurring stalls of {stall}.",
            scenario.title(),
            backend.column
        );
        own.stalls_more(&scenario.candidate(incumbent)?.rounds).then_some(text)
    })
}

/// Describes the first row of latencies in which `choice` has recurring stalls and another backend has far shorter ones.
fn own_stalls(run: &Run, choice: &Candidate) -> Option<String> {
    latency_rows(run).find_map(|scenario| {
        let own = &scenario.candidate(&choice.label)?.rounds;
        let stall = |one: &Candidate| one.rounds.recurring_stall_us.unwrap_or(f64::INFINITY);
        let calmest = scenario.file_backends().min_by(|a, b| stall(a).total_cmp(&stall(b)))?;
        let [own_us, calmest_us] = [own.recurring_stall_us?, stall(calmest)];

        (own.stalls_more(&calmest.rounds) && own_us >= WARNED_STALL_FACTOR * calmest_us).then(|| {
            let [own, other] = [own_us, calmest_us].map(|us| Unit::Arrivals.format(us));
            format!(
                "{}: {} has recurring stalls of {own}, and {} of {other}.",
                scenario.title(),
                choice.column,
                calmest.column
            )
        })
    })
}

fn latency_rows(run: &Run) -> impl Iterator<Item = &Scenario> {
    run.in_category(Category::Mixed).chain(run.in_category(Category::Latency))
}

fn choose<'a>(run: &Run, rows: &[Ranking<'a>], guards: &[Ranking<'a>]) -> &'a Candidate {
    let leads = |backend: &Candidate| rows.iter().filter(|row| row.is_led_by(backend)).count();
    let mut eligible = challengers(rows);
    eligible
        .retain(|backend| lost_row(rows, guards, backend).is_none() && stalls(run, rows, backend).is_none());
    eligible.into_iter().min_by_key(|backend| Reverse(leads(backend))).unwrap_or(rows[0].incumbent())
}

/// Describes the rows in which a leader is faster than `choice`. The first one for each backend says what that gives up.
fn exceptions(run: &Run, choice: &Candidate, uses_store: bool) -> Vec<String> {
    let mut lines = Vec::new();
    let mut described = BTreeSet::new();
    for row in Ranking::all(run) {
        let scenario = row.scenario;
        let Some(chosen) = scenario.candidate(&choice.label) else { continue };
        let Some(better) = exception(run, &row, chosen) else { continue };

        let layer = if uses_store && !scenario.uses_store() { " (on kseg-log)" } else { "" };
        let mut text = format!(
            "{}: \"{}\" has {}{layer}.",
            scenario.title(),
            better.name,
            ratio(scenario, better, chosen)
        );
        if described.insert(&better.name) {
            text.extend(trade_offs::of(better).into_iter().flat_map(|sentence| [" ", sentence]));
        }
        lines.push(text);
    }
    lines
}

/// Returns the backend that a program with only the workload of `row` should use instead of `chosen`.
fn exception<'a>(run: &Run, row: &Ranking<'a>, chosen: &Candidate) -> Option<&'a Candidate> {
    let better = row.alternative_to(chosen)?;
    let is_deciding = row.scenario.category() == Category::Mixed;
    let is_ruled_out = is_deciding && stalls(run, std::slice::from_ref(row), better).is_some();
    (!is_ruled_out).then_some(better)
}

/// Names each backend that is an exception, with its rows and what it gives up.
fn brief_exceptions(run: &Run, choice: &Candidate) -> Vec<String> {
    let mut found: Vec<(&Candidate, Vec<&str>)> = Vec::new();
    for row in Ranking::all(run) {
        let Some(chosen) = row.scenario.candidate(&choice.label) else { continue };
        let Some(better) = exception(run, &row, chosen) else { continue };

        match found.iter_mut().find(|(known, _)| known.name == better.name) {
            Some((_, titles)) => titles.push(row.scenario.title()),
            None => found.push((better, vec![row.scenario.title()])),
        }
    }

    let line = |(backend, titles): (&Candidate, Vec<&str>)| {
        let costs = trade_offs::briefly(backend).join("; ");
        let costs = if costs.is_empty() { costs } else { format!(" ({costs})") };
        format!("{}: \"{}\"{costs}", titles.join(", "), backend.name)
    };
    found.into_iter().map(line).collect()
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
        let rows = Vec::from_iter(run.in_category(category).filter_map(|row| Ranking::of(run, row)));
        if rows.is_empty() {
            continue;
        }

        let choice = choose(run, &rows, &[]);
        if category == Category::Mixed {
            all.extend(overall(run).map(|overall| Advice { workload: name, ..overall.advice }));
        } else if rows.iter().all(|row| row.is_led_by(choice)) {
            all.push(advise(run, name, &rows));
        } else {
            all.extend(rows.chunks(1).map(|row| advise(run, row[0].scenario.title(), row)));
        }
    }
    all
}

fn advise<'a>(run: &Run, workload: &'a str, rows: &[Ranking<'a>]) -> Advice<'a> {
    let choice = choose(run, rows, &[]);
    Advice { workload, backend: &choice.name, evidence: evidence(run, rows, &[], choice) }
}

/// Returns the result of each of `rows`, the reasons against faster backends, and what `choice` gives up.
fn evidence<'a>(run: &Run, rows: &[Ranking<'a>], guards: &[Ranking<'a>], choice: &Candidate) -> Vec<String> {
    let mut evidence: Vec<String> = Vec::new();
    let mut has_suggestion = false;
    for row in rows {
        let Some(chosen) = row.scenario.candidate(&choice.label) else { continue };
        evidence.extend(result(run, row, chosen).map(|text| format!("{}: {text}", row.scenario.title())));
        if row.field.decision() == Decision::Undecided && !has_suggestion {
            has_suggestion = true;
            evidence.push(format!("To narrow that, add {}", flags_to_narrow(run, row)));
        }

        for other in &row.backends {
            if other.rounds.falls_behind(&chosen.rounds)
                && other.rounds.estimate(&chosen.rounds).ratio() > 1.0
            {
                evidence.push(format!(
                    "The latency was lower with {}, but the stream fell behind.",
                    other.column
                ));
            }
        }
    }

    for guard in guards.iter().filter(|guard| guard.scenario.category() != rows[0].scenario.category()) {
        if choice.label != guard.incumbent().label
            && let Some(own) = guard.scenario.candidate(&choice.label)
        {
            let figure = ratio(guard.scenario, own, guard.incumbent());
            evidence.push(format!("{}: it has {figure}, which is no clear loss.", guard.scenario.title()));
        }
    }

    evidence.extend(objections(run, rows, guards));
    evidence.extend(trade_offs::of(choice).into_iter().map(String::from));
    evidence
}

/// Returns the reasons against the backends that are faster in one of `rows`.
fn objections<'a>(run: &Run, rows: &[Ranking<'a>], guards: &[Ranking<'a>]) -> Vec<String> {
    let mut objections = Vec::new();
    for challenger in challengers(rows) {
        if let Some(row) = lost_row(rows, guards, challenger)
            && let Some(own) = row.scenario.candidate(&challenger.label)
        {
            let loss = ratio(row.scenario, own, row.incumbent());
            objections.push(format!(
                "{}: {} is ruled out, because it has {loss}.",
                row.scenario.title(),
                own.column
            ));
        } else {
            objections.extend(stalls(run, rows, challenger));
        }
    }
    objections
}

/// Describes the result of a row, or returns `None` if another backend than `chosen` has won it.
fn result(run: &Run, row: &Ranking<'_>, chosen: &Candidate) -> Option<String> {
    let incumbent = row.incumbent();
    if standing(row, chosen) == Some(Standing::Faster) {
        return Some(format!("{} has {}.", chosen.column, ratio(row.scenario, chosen, incumbent)));
    }

    let rival = row.rival();
    let rounds = incumbent.rounds.speeds.len();
    match row.field.decision() {
        Decision::Faster if row.is_led_by(chosen) => Some(format!(
            "{} is the fastest. The best other backend, {}, has {}.",
            chosen.column,
            rival.column,
            ratio(row.scenario, rival, incumbent)
        )),
        Decision::Faster => None,
        Decision::Same => Some(format!("no backend is 10 % faster than {}.", incumbent.column)),
        Decision::Undecided if run.soak && rounds < MIN_ROUNDS => Some(format!(
            "not decided, because the machine can change between two soaks. {} was {}.",
            rival.column,
            row.open_range()
        )),
        Decision::Undecided => {
            Some(format!("not decided in {rounds} rounds: {} is {}.", rival.column, row.open_range()))
        }
    }
}

/// Returns the flags that measure the open question of `row` for longer. They override those of the run.
fn flags_to_narrow(run: &Run, row: &Ranking<'_>) -> String {
    let mut flags = Vec::new();
    if !row.scenario.is_custom() {
        flags.push(format!("--scenarios {}", row.scenario.name));
    }

    // A custom backend runs without being named.
    let built_in = [row.incumbent(), row.rival()].into_iter().filter(|one| !is_custom(&one.name));
    let names = Vec::from_iter(
        built_in.map(|one| if run.is_store_default(&one.name) { "default" } else { &one.name }),
    );
    if !names.is_empty() {
        flags.push(format!("--backends {}", names.join(",")));
    }

    let rounds = row.incumbent().rounds.speeds.len();
    flags.push(format!("--rounds {}", if rounds < MIN_ROUNDS { MIN_ROUNDS } else { 4 * rounds }));
    flags.join(" ")
}

/// Describes the figure of `a` relative to that of `b`.
fn ratio(scenario: &Scenario, a: &Candidate, b: &Candidate) -> String {
    let estimate = a.rounds.estimate(&b.rounds);
    let (estimate, quantity) = match scenario.unit {
        Unit::Arrivals => (estimate.inverse(), "p99 latency"),
        _ => (estimate, "throughput"),
    };
    let stream = if b.rounds.falls_behind(&a.rounds) { ", whose stream fell behind" } else { "" };
    format!("{} times the {quantity} of {}{stream}", units::interval(Some(estimate.summary())), b.column)
}
