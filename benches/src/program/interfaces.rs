//! What io_uring, direct I/O and `mmap` are worth, from pairs of backends that differ in nothing else.
//!
//! Each is compared with the incumbent if possible, so that a gain here has the same verdict as in the table of workloads.

use kseg_io_backends::{BackendSpec, Cache, Engine};
use serde::Serialize;

use crate::program::model::{Candidate, Run};
use crate::program::rule::Standing;
use crate::program::table::Table;
use crate::program::verdict::Ranking;
use crate::program::{comparison, units};
use crate::stats::Summary;

pub(crate) const BARE_TITLE: &str = "The bare loop on each interface";

/// The share of the I/O below which a backend has hardly used its ring.
const LOW_RING_SHARE: f64 = 0.25;

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Interface {
    IoUring,
    DirectIo,
    IoUringAndDirectIo,
    Mmap,
}

impl Interface {
    fn name(self) -> &'static str {
        match self {
            Interface::IoUring => "io_uring",
            Interface::DirectIo => "Direct I/O",
            Interface::IoUringAndDirectIo => "io_uring with direct I/O",
            Interface::Mmap => "mmap",
        }
    }

    /// Returns `backend` without this interface, or `None` if it does not use it.
    fn remove_from(self, backend: &Candidate) -> Option<BackendSpec> {
        let mut spec = comparable(backend)?;
        match (self, spec.engine, spec.cache) {
            (Interface::IoUring, Engine::Uring, _) | (Interface::Mmap, Engine::Mmap, _) => {
                spec.engine = Engine::Std
            }
            (Interface::DirectIo, _, Cache::Direct) => spec.cache = Cache::Buffered,
            (Interface::IoUringAndDirectIo, Engine::Uring, Cache::Direct) => {
                (spec.engine, spec.cache) = (Engine::Std, Cache::Buffered);
            }
            _ => return None,
        }
        Some(spec)
    }
}

/// Returns the options of a built-in backend without `zeroed=auto`, which only some interfaces have and a store's journal does not need.
fn comparable(backend: &Candidate) -> Option<BackendSpec> {
    let mut spec: BackendSpec = backend.name.parse().ok()?;
    spec.options.zeroed_auto = false;
    Some(spec)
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

/// Returns the effect of each interface that a ranked backend uses. A text names at most `names_max` gains and as many losses.
pub(crate) fn effects(run: &Run, names_max: usize) -> Vec<Effect<'_>> {
    let rows = Ranking::all(run);
    let interfaces =
        [Interface::IoUring, Interface::DirectIo, Interface::IoUringAndDirectIo, Interface::Mmap];
    interfaces.into_iter().filter_map(|interface| effect(interface, &rows, names_max)).collect()
}

fn effect<'a>(interface: Interface, rows: &[Ranking<'a>], names_max: usize) -> Option<Effect<'a>> {
    let backends = || rows.iter().flat_map(|row| row.backends.iter().copied());
    let users = || backends().filter_map(|with| Some((with, interface.remove_from(with)?)));
    let incumbent = rows.first()?.incumbent();
    let find = |spec| [incumbent].into_iter().chain(backends()).find(|other| comparable(other) == Some(spec));
    let pairs = users().filter_map(|(with, plain)| Some((with, find(plain)?)));

    let Some((with, without)) = pairs.min_by_key(|(_, without)| without.label != incumbent.label) else {
        if interface == Interface::IoUringAndDirectIo {
            return None;
        }
        let (with, plain) = users().next()?;
        let text = format!("{} was not compared, because {plain} is not in --backends.", interface.name());
        return Some(Effect { interface, with: &with.name, without: None, rows: Vec::new(), text });
    };

    let mut text = interface.name().to_owned();
    if without.label != incumbent.label {
        text += &format!(" ({} against {})", with.column, without.column);
    }
    let rows = compare(rows, with, without);
    text += &match [Standing::Faster, Standing::Slower].map(|standing| largest(&rows, standing, names_max)) {
        [None, None] => " made no clear difference.".to_owned(),
        [Some(gains), None] => format!(" gained {gains}, and had no clear loss."),
        [None, Some(losses)] => format!(" had no clear gain, and lost {losses}."),
        [Some(gains), Some(losses)] => format!(" gained {gains}, and lost {losses}."),
    };
    Some(Effect { interface, with: &with.name, without: Some(&without.name), rows, text })
}

fn compare<'a>(rows: &[Ranking<'a>], with: &Candidate, without: &Candidate) -> Vec<RowEffect<'a>> {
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
    rows.iter().filter_map(compare).collect()
}

/// Names the rows with this `standing` that differ most.
fn largest(rows: &[RowEffect<'_>], standing: Standing, names_max: usize) -> Option<String> {
    let distance = |row: &RowEffect<'_>| row.speed_ratio.median.ln().abs();
    let mut rows = Vec::from_iter(rows.iter().filter(|row| row.result == standing));
    rows.sort_by(|a, b| distance(b).total_cmp(&distance(a)));

    let name = |row: &&RowEffect<'_>| format!("{} ({}x)", row.title, units::digits(row.speed_ratio.median));
    let names = Vec::from_iter(rows.iter().take(names_max).map(name));
    let most = if rows.len() > names_max { "most " } else { "" };
    (!names.is_empty()).then(|| format!("{most}in {}", names.join(" and ")))
}

/// Returns the sentence of each interface, and the rows in which the name of a `uring` column is misleading.
pub(crate) fn lines(run: &Run) -> Vec<String> {
    let mut unused: Vec<(&str, Vec<&str>)> = Vec::new();
    for scenario in run.measured().filter(|scenario| scenario.sweep.is_none()) {
        for backend in scenario.backends().filter(|one| Interface::IoUring.remove_from(one).is_some()) {
            if backend.details.ring_share.is_none_or(|share| share.median >= LOW_RING_SHARE) {
                continue;
            }
            match unused.iter_mut().find(|(column, _)| *column == backend.column) {
                Some((_, titles)) => titles.push(scenario.title()),
                None => unused.push((&backend.column, vec![scenario.title()])),
            }
        }
    }

    let mut lines = Vec::from_iter(effects(run, usize::MAX).into_iter().map(|effect| effect.text));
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
    for scenario in comparison::workloads(run) {
        let mut title = scenario.title();
        for (name, figure) in scenario.bare_loop().map_or(&[][..], |bare| &bare.details.interface_trials) {
            let figure = scenario.unit.median(Some(*figure));
            table.row([std::mem::take(&mut title).to_owned(), run.short(name).to_owned(), figure]);
        }
    }

    table.notes.push(
        "Each figure is the median of up to three short trials, so only large differences count.".into(),
    );
    (!table.rows.is_empty()).then_some(table)
}
