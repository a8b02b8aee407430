//! What io_uring, direct I/O and `mmap` are worth, from pairs of backends that differ in nothing else.

use kseg_io_backends::{BackendSpec, Cache, Engine};
use serde::Serialize;

use crate::Summary;
use crate::program::model::{Candidate, Run};
use crate::program::rule::Standing;
use crate::program::summary::GROUPS;
use crate::program::table::Table;
use crate::program::units;
use crate::program::verdict::Ranking;

pub(crate) const BARE_TITLE: &str = "The bare loop on each interface";

/// The share of the I/O below which a backend has hardly used its ring.
const LOW_RING_SHARE: f64 = 0.25;

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Interface {
    IoUring,
    DirectIo,
    Mmap,
}

impl Interface {
    fn name(self) -> &'static str {
        match self {
            Interface::IoUring => "io_uring",
            Interface::DirectIo => "direct I/O",
            Interface::Mmap => "mmap",
        }
    }

    /// Returns `backend` without this interface, or `None` if it does not use it.
    fn remove_from(self, backend: &Candidate) -> Option<BackendSpec> {
        let mut spec: BackendSpec = backend.name.parse().ok()?;
        match (self, spec.engine, spec.cache) {
            (Interface::IoUring, Engine::Uring, _) | (Interface::Mmap, Engine::Mmap, _) => {
                spec.engine = Engine::Std
            }
            (Interface::DirectIo, _, Cache::Direct) => spec.cache = Cache::Buffered,
            _ => return None,
        }
        Some(spec)
    }
}

/// The effect of one interface.
#[derive(Serialize)]
pub(crate) struct Effect<'a> {
    interface: Interface,
    with: &'a str,
    /// The backend that differs only in the interface, if it ran.
    without: Option<&'a str>,
    rows: Vec<RowEffect<'a>>,
    pub(crate) text: String,
}

#[derive(Serialize)]
struct RowEffect<'a> {
    scenario: &'a str,
    #[serde(skip)]
    title: &'a str,
    result: Standing,
    /// Whether a gain of 10 % is ruled out.
    excludes_gain: bool,
    speed_ratio: Summary,
}

/// Returns the effect of each interface that a ranked backend uses.
pub(crate) fn effects(run: &Run) -> Vec<Effect<'_>> {
    let rows = Ranking::all(run);
    let interfaces = [Interface::IoUring, Interface::DirectIo, Interface::Mmap];
    interfaces.into_iter().filter_map(|interface| effect(interface, &rows)).collect()
}

fn effect<'a>(interface: Interface, rows: &[Ranking<'a>]) -> Option<Effect<'a>> {
    let backends = || rows.iter().flat_map(|row| row.backends.iter().copied());
    let users = || backends().filter_map(|with| Some((with, interface.remove_from(with)?)));
    let find = |spec| backends().find(|other| other.name.parse().ok() == Some(spec));

    let Some((with, without)) = users().find_map(|(with, plain)| Some((with, find(plain)?))) else {
        let (with, plain) = users().next()?;
        let text = format!(
            "{}: not compared, because {} needs {plain} in --backends next to it.",
            interface.name(),
            with.name
        );
        return Some(Effect { interface, with: &with.name, without: None, rows: Vec::new(), text });
    };

    let compare = |row: &Ranking<'a>| {
        let own = &row.scenario.candidate(&with.label)?.rounds;
        let other = &row.scenario.candidate(&without.label)?.rounds;
        let estimate = own.estimate(other);
        Some(RowEffect {
            scenario: &row.scenario.name,
            title: row.scenario.title(),
            result: own.standing(other),
            excludes_gain: estimate.excludes_gain(),
            speed_ratio: estimate.summary(),
        })
    };
    let rows = Vec::from_iter(rows.iter().filter_map(compare));
    let text =
        format!("{} ({} against {}): {}.", interface.name(), with.column, without.column, describe(&rows));
    Some(Effect { interface, with: &with.name, without: Some(&without.name), rows, text })
}

/// Names the rows that differ or could gain, and counts the others.
fn describe(rows: &[RowEffect<'_>]) -> String {
    let has_no_gain = |row: &&RowEffect<'_>| {
        row.excludes_gain && matches!(row.result, Standing::Same | Standing::Undecided)
    };
    let (counted, named): (Vec<_>, Vec<_>) = rows.iter().partition(has_no_gain);

    let mut parts = Vec::new();
    for standing in [Standing::Faster, Standing::Slower, Standing::Undecided] {
        let name =
            |row: &&RowEffect<'_>| format!("{} ({}x)", row.title, units::digits(row.speed_ratio.median));
        let names = Vec::from_iter(named.iter().filter(|row| row.result == standing).map(name));
        if !names.is_empty() {
            parts.push(format!("{} in {}", standing.text(), names.join(", ")));
        }
    }

    let is_same = counted.iter().all(|row| row.result == Standing::Same);
    let text = if is_same { Standing::Same.text() } else { "no gain of 10 %" };
    match counted.len() {
        0 => {}
        1 => parts.push(format!("{text} in 1 row")),
        count => parts.push(format!("{text} in {count} rows")),
    }
    parts.join("; ")
}

/// Returns the line of each interface, and the rows in which the name of a `uring` column is misleading.
pub(crate) fn lines(run: &Run) -> Vec<String> {
    let mut unused: Vec<(&str, Vec<&str>)> = Vec::new();
    for scenario in run.measured().filter(|scenario| scenario.sweep.is_none()) {
        for backend in scenario.backends().filter(|one| Interface::IoUring.remove_from(one).is_some()) {
            if backend.ring_share().is_none_or(|share| share.median >= LOW_RING_SHARE) {
                continue;
            }
            match unused.iter_mut().find(|(column, _)| *column == backend.column) {
                Some((_, titles)) => titles.push(scenario.title()),
                None => unused.push((&backend.column, vec![scenario.title()])),
            }
        }
    }

    let mut lines = Vec::from_iter(effects(run).into_iter().map(|effect| effect.text));
    for (column, titles) in unused {
        lines.push(format!(
            "{column} did under a quarter of its I/O through io_uring in {}.",
            titles.join(", ")
        ));
    }
    lines
}

/// Returns the trials from which each bare loop chose its interface.
pub(crate) fn bare_loops(run: &Run) -> Option<Table> {
    let mut table = Table::new(["workload", "interface", "rate or p99 latency"]);
    for scenario in GROUPS.iter().flat_map(|(category, _)| run.in_category(*category)) {
        let mut title = scenario.title();
        for (name, figure) in scenario.bare_loop().map_or(&[][..], Candidate::interface_trials) {
            let figure = scenario.unit.median(Some(*figure));
            table.row([std::mem::take(&mut title).to_owned(), run.short(name).to_owned(), figure]);
        }
    }

    table.notes.push(
        "Each figure is the median of up to three short trials, so only large differences count.".into(),
    );
    (!table.rows.is_empty()).then_some(table)
}
