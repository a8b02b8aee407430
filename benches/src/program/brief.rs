//! The table with one line for each workload, which answers at a glance.

use crate::program::field::Decision;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::rule::Standing;
use crate::program::summary::GROUPS;
use crate::program::table::{Table, Tone};
use crate::program::units::{self, Unit};
use crate::program::verdict::{self, Ranking, complexity};

const VERDICT_COLUMN: usize = 4;

/// The text of a row that is not decided.
#[derive(Clone, Copy)]
pub(crate) enum OpenRows {
    WithRange,
    WithoutRange,
}

/// Returns the workloads that compare backends.
pub(crate) fn workloads(run: &Run) -> Vec<&Scenario> {
    GROUPS.iter().flat_map(|(category, _)| run.in_category(*category)).collect()
}

/// Returns the figures of the incumbent, its closest rival and the bare loop, with the verdict.
pub(crate) fn table(run: &Run, open_rows: OpenRows) -> Option<Table> {
    let workloads = workloads(run);
    let preference = |one: &&Candidate| (!run.is_store_default(&one.name), complexity(&one.name));
    let incumbent = workloads.iter().flat_map(|scenario| scenario.file_backends()).min_by_key(preference)?;
    let mut table = Table::new(["workload", &incumbent.column, "closest rival", "bare loop", "verdict"]);

    let (latencies, rates): (Vec<_>, Vec<_>) = workloads.iter().partition(|one| one.unit == Unit::Arrivals);
    for (heading, scenarios) in [("p99 latency (lower is better)", latencies), ("Per second", rates)] {
        if !scenarios.is_empty() {
            table.group(heading);
        }
        for scenario in scenarios {
            add_row(&mut table, run, scenario, &incumbent.label, open_rows);
        }
    }
    Some(table)
}

fn add_row(table: &mut Table, run: &Run, scenario: &Scenario, incumbent: &str, open_rows: OpenRows) {
    let ranking = Ranking::of(run, scenario);
    let speed = |one: &Candidate| one.rounds.shown_speed.unwrap_or(0.0);
    let others = scenario.file_backends().filter(|one| one.label != incumbent);
    let fastest = others.max_by(|a, b| speed(a).total_cmp(&speed(b)));
    let rival = ranking.as_ref().map(Ranking::rival).or(fastest);

    let figure = |one: Option<&Candidate>| scenario.unit.median(one.and_then(Candidate::figure));
    let (verdict, tone) = match &ranking {
        Some(ranking) => judge(ranking, open_rows),
        None if scenario.planned_rounds == Some(1) => ("not ranked: 1 run".to_owned(), None),
        None => (verdict::word(run, scenario).to_owned(), None),
    };
    table.row([
        scenario.title().to_owned(),
        figure(scenario.candidate(incumbent)),
        rival.map_or("-".into(), |one| format!("{} {}", figure(rival), one.column)),
        figure(scenario.bare_loop()),
        verdict,
    ]);
    table.colour(VERDICT_COLUMN, tone);
}

/// Describes the rival's result.
fn judge(ranking: &Ranking<'_>, open_rows: OpenRows) -> (String, Option<Tone>) {
    let (rival, incumbent) = (ranking.rival(), ranking.incumbent());
    let standing = rival.rounds.standing(&incumbent.rounds);
    let gain = rival.rounds.estimate(&incumbent.rounds).ratio();

    match ranking.field.decision() {
        Decision::Faster if standing != Standing::Faster => (format!("faster: {}", incumbent.column), None),
        // The rival has won because the incumbent's stream fell behind.
        Decision::Faster if gain < 1.0 => (format!("faster: {}", rival.column), Some(Tone::Gain)),
        Decision::Faster => (format!("faster: {}x", units::digits(gain)), Some(Tone::Gain)),
        Decision::Same => ("same: no gain".to_owned(), None),
        Decision::Undecided => match open_rows {
            OpenRows::WithRange => (format!("not decided: {}", ranking.open_range()), None),
            OpenRows::WithoutRange => ("not decided".to_owned(), None),
        },
    }
}
