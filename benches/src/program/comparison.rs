//! The table that has a row for each workload and a column for each backend, with its legend.

use crate::program::figures::{self, Figure};
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::preflight::ZEROED;
use crate::program::rule::LARGE;
use crate::program::summary::GROUPS;
use crate::program::table::{Table, Tone};
use crate::program::units::Unit;
use crate::program::verdict;
use crate::scenario::Category;

/// A kind of program. The table and the advice group the workloads by it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Program {
    Queue,
    Stream,
    Cache,
    Unsynced,
}

impl Program {
    pub(crate) const ALL: [Program; 4] = [Program::Queue, Program::Stream, Program::Cache, Program::Unsynced];

    pub(crate) fn of(scenario: &Scenario) -> Program {
        match scenario.category() {
            Category::Mixed | Category::Latency | Category::Durable => Program::Queue,
            Category::Burst => Program::Unsynced,
            _ if scenario.unit == Unit::Lookups => Program::Cache,
            _ => Program::Stream,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Program::Queue => "a queue",
            Program::Stream => "a stream",
            Program::Cache => "a cache of lookups",
            Program::Unsynced => "appends without a timed sync",
        }
    }

    fn heading(self) -> &'static str {
        match self {
            Program::Queue => "A queue of durable appends (a time is the p99 latency, so lower is better)",
            Program::Stream => "A stream of buffered appends, with the final sync",
            Program::Cache => "A cache of lookups by offset",
            Program::Unsynced => "Appends without a timed sync (a time is the p99 latency)",
        }
    }
}

/// The lines that a workload has in the table. Each variant adds to the previous one.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Lines {
    Speed,
    /// Its share of the bare loop, its other latencies and its CPU time.
    Details,
    /// What each backend did.
    Activity,
}

/// Returns the workloads that compare backends.
pub(crate) fn workloads(run: &Run) -> impl Iterator<Item = &Scenario> {
    GROUPS.iter().flat_map(|(category, _)| run.in_category(*category))
}

/// Returns the column of a backend. Its variant with [`ZEROED`] shares it.
fn column_of(label: &str) -> String {
    label.replace(&format!(",{ZEROED}"), "")
}

/// Returns the backends that have a column. The store's default is the first.
pub(crate) fn columns(run: &Run) -> Vec<String> {
    let mut columns = Vec::new();
    for column in workloads(run).flat_map(Scenario::backends).map(|backend| column_of(&backend.label)) {
        if !columns.contains(&column) {
            columns.push(column);
        }
    }
    columns.sort_by_key(|column| !run.is_store_default(column));
    columns
}

/// Returns the table in parts of at most `backends_max` backends. The last part has the legend.
pub(crate) fn tables(run: &Run, lines: Lines, backends_max: usize) -> Vec<Table> {
    let columns = columns(run);
    let per_table = columns.len().div_ceil(columns.len().div_ceil(backends_max).max(1)).max(1);

    let mut tables = Vec::from_iter(columns.chunks(per_table).map(|columns| table(run, lines, columns)));
    if let Some(last) = tables.last_mut() {
        last.notes = legend(run);
    }
    tables
}

fn has_bare_loop(run: &Run) -> bool {
    workloads(run).any(|scenario| scenario.bare_loop().is_some())
}

/// Explains the marks and the columns that the table has.
fn legend(run: &Run) -> Vec<String> {
    let mut legend = Vec::new();
    let incumbent =
        workloads(run).flat_map(Scenario::file_backends).min_by_key(|one| verdict::preference(run, one));
    let has_sign = |row: &Scenario| row.backends().any(|one| verdict::tone(run, row, one).is_some());
    let has_legend = !verdict::Ranking::all(run).is_empty() || workloads(run).any(has_sign);
    if let Some(incumbent) = incumbent.filter(|_| has_legend) {
        let [gain, loss, open] = [Tone::Gain, Tone::Loss, Tone::Open].map(Tone::sign);
        legend.push(format!(
            "Against {}: {loss} slower, {gain} faster, {open} at least {LARGE}x apart but not decided, no sign: close or equal",
            incumbent.column
        ));
    }

    let mut sentences = Vec::new();
    for scenario in workloads(run).filter(|scenario| !legend.is_empty() && scenario.planned_rounds == Some(1))
    {
        sentences
            .push(format!("In {}, only stalls that recur in a second run are marked.", scenario.title()));
    }
    if columns(run).first().is_some_and(|first| run.is_store_default(first)) {
        sentences.push("The default is std (plain system calls) with bounded writeback.".to_owned());
    }
    if has_bare_loop(run) {
        sentences.push("The bare loop does the same I/O without a log.".to_owned());
    }
    if workloads(run).flat_map(Scenario::backends).any(Candidate::falls_behind) {
        sentences.push("A backend that writes less of the planned stream loses.".to_owned());
    }
    legend.extend((!sentences.is_empty()).then(|| sentences.join(" ")));
    legend
}

fn table(run: &Run, lines: Lines, columns: &[String]) -> Table {
    let names = columns.iter().map(|column| run.short(column));
    let mut table = Table::new(["workload"].into_iter().chain(names));
    table.header.extend(has_bare_loop(run).then(|| "bare loop".to_owned()));

    for program in Program::ALL {
        let mut scenarios = Vec::from_iter(workloads(run).filter(|one| Program::of(one) == program));
        scenarios.sort_by_key(|scenario| scenario.unit != Unit::Arrivals);
        if !scenarios.is_empty() {
            table.group(program.heading());
        }

        for scenario in scenarios {
            for (title, is_zeroed) in [(scenario.title(), false), (&format!("  with {ZEROED}"), true)] {
                let backends = || scenario.backends().filter(|one| one.label.contains(ZEROED) == is_zeroed);
                let own =
                    columns.iter().map(|column| backends().find(|one| column_of(&one.label) == *column));
                let bare = if is_zeroed { None } else { scenario.bare_loop() };

                let candidates = Vec::from_iter(own.chain([bare]).take(table.header.len() - 1));
                if candidates.iter().any(Option::is_some) {
                    add_speeds(&mut table, run, scenario, title, &candidates);
                    add_figures(&mut table, scenario, &further_figures(run, scenario, lines), &candidates);
                }
            }
        }
    }
    table
}

fn add_speeds(
    table: &mut Table,
    run: &Run,
    scenario: &Scenario,
    title: &str,
    candidates: &[Option<&Candidate>],
) {
    let speeds = candidates.iter().map(|one| scenario.unit.median(one.and_then(Candidate::figure)));
    table.row([title.to_owned()].into_iter().chain(speeds));

    for (column, candidate) in (1..).zip(candidates) {
        table.mark(column, candidate.and_then(|one| verdict::tone(run, scenario, one)));
    }
}

/// Adds a line for each of `figures` that one of the candidates has.
fn add_figures(
    table: &mut Table,
    scenario: &Scenario,
    figures: &[Figure],
    candidates: &[Option<&Candidate>],
) {
    for (title, cell) in figures {
        let cells = Vec::from_iter(candidates.iter().map(|one| cell(scenario, (*one)?)));
        if cells.iter().any(Option::is_some) {
            table.row(
                [format!("  {title}")]
                    .into_iter()
                    .chain(cells.into_iter().map(|cell| cell.unwrap_or("-".into()))),
            );
        }
    }
}

fn further_figures(run: &Run, scenario: &Scenario, lines: Lines) -> Vec<Figure> {
    let (category, candidates) = (scenario.category(), scenario.candidates());
    let stream = Vec::from_iter(scenario.backends().any(Candidate::falls_behind).then_some(figures::STREAM));
    let details: [(bool, &[Figure]); 7] = [
        (true, &[figures::OF_BARE_LOOP]),
        (category == Category::Durable && scenario.is_custom(), &figures::SYNCS),
        (candidates.iter().any(|one| one.speeds().len() != candidates[0].speeds().len()), &[figures::ROUNDS]),
        (true, &figures::READS),
        (category == Category::Mixed, &[figures::LONGEST]),
        // A lone writer at a fixed rate spends its time waiting for the next arrival, so only a tie shows it.
        (category != Category::Latency || verdict::tied(run, scenario).len() > 1, &figures::CPU),
        (lines == Lines::Activity, &figures::ACTIVITY),
    ];

    let shown = details.into_iter().filter(|&(applies, _)| applies && lines != Lines::Speed);
    stream.into_iter().chain(shown.flat_map(|(_, figures)| figures).copied()).collect()
}
