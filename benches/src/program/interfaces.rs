//! What io_uring, direct I/O and `mmap` are worth, from pairs of backends that differ in nothing else.
//!
//! Each is compared with the incumbent if possible, so that a gain here has the same verdict as in the table of workloads.

use kseg_io_backends::{BackendSpec, Cache, Engine};
use serde::Serialize;

use crate::Summary;
use crate::program::model::{Candidate, Run};
use crate::program::preflight::is_custom;
use crate::program::rule::Standing;
use crate::program::summary::GROUPS;
use crate::program::table::{Table, Tone};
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
    IoUringAndDirectIo,
    Mmap,
}

impl Interface {
    fn name(self) -> &'static str {
        match self {
            Interface::IoUring => "io_uring",
            Interface::DirectIo => "direct I/O",
            Interface::IoUringAndDirectIo => "both",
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
    /// The name of its line in the table of gains.
    #[serde(skip)]
    label: String,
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
    let interfaces =
        [Interface::IoUring, Interface::DirectIo, Interface::IoUringAndDirectIo, Interface::Mmap];
    interfaces.into_iter().filter_map(|interface| effect(interface, &rows)).collect()
}

fn effect<'a>(interface: Interface, rows: &[Ranking<'a>]) -> Option<Effect<'a>> {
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
        let text = format!(
            "{}: not compared, because {} needs {plain} in --backends next to it.",
            interface.name(),
            with.name
        );
        let label = interface.name().to_owned();
        return Some(Effect { interface, with: &with.name, without: None, rows: Vec::new(), label, text });
    };

    let rows = compare(rows, with, without);
    let pair = format!("{} ({} against {})", interface.name(), with.column, without.column);
    let text = format!("{pair}: {}.", describe(&rows));
    let label = match interface {
        _ if without.label != incumbent.label => pair,
        Interface::IoUringAndDirectIo => "io_uring + direct".to_owned(),
        _ => interface.name().to_owned(),
    };
    Some(Effect { interface, with: &with.name, without: Some(&without.name), rows, label, text })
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

/// Returns the clear gains and losses of each interface and each custom backend. A cell names at most `names_max` rows.
pub(crate) fn gains(run: &Run, names_max: usize) -> Option<Table> {
    let rows = Ranking::all(run);
    let incumbent = rows.first()?.incumbent();
    let compared = effects(run).into_iter().filter(|effect| effect.without.is_some());
    let mut lines = Vec::from_iter(compared.map(|effect| (effect.label, effect.rows)));
    for custom in rows[0].backends.iter().filter(|one| is_custom(&one.name) && one.label != incumbent.label) {
        lines.push((custom.column.clone(), compare(&rows, custom, incumbent)));
    }

    let mut table =
        Table::new([&format!("against {}", incumbent.column), "clearly faster in", "clearly slower in"]);
    for (label, mut effects) in lines {
        let distance = |effect: &RowEffect<'_>| effect.speed_ratio.median.ln().abs();
        effects.sort_by(|a, b| distance(b).total_cmp(&distance(a)));
        let gains = largest(&effects, Standing::Faster, names_max);
        let losses = largest(&effects, Standing::Slower, names_max);
        let tones = [gains.as_ref().map(|_| Tone::Gain), losses.as_ref().map(|_| Tone::Loss)];

        table.row([Some(label), gains, losses].map(|cell| cell.unwrap_or("-".into())));
        table.colour(1, tones[0]);
        table.colour(2, tones[1]);
    }
    (!table.rows.is_empty()).then_some(table)
}

/// Names the first rows that have this `standing`, and counts the others.
fn largest(rows: &[RowEffect<'_>], standing: Standing, names_max: usize) -> Option<String> {
    let name = |row: &RowEffect<'_>| format!("{} {}x", row.title, units::digits(row.speed_ratio.median));
    let mut names = Vec::from_iter(rows.iter().filter(|row| row.result == standing).map(name));

    let more = names.len().saturating_sub(names_max);
    if more > 0 {
        names.truncate(names_max);
        names.push(format!("{more} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// Names the rows that differ or could gain, and counts the others.
fn describe(rows: &[RowEffect<'_>]) -> String {
    let has_no_gain = |row: &&RowEffect<'_>| {
        row.excludes_gain && matches!(row.result, Standing::Same | Standing::Undecided)
    };
    let (counted, named): (Vec<_>, Vec<_>) = rows.iter().partition(has_no_gain);

    let mut parts = Vec::new();
    for standing in [Standing::Faster, Standing::Slower, Standing::Undecided] {
        let name = |row: &&RowEffect<'_>| match standing {
            Standing::Undecided => format!("{} ({})", row.title, units::range_in_words(row.speed_ratio)),
            _ => format!("{} ({}x)", row.title, units::digits(row.speed_ratio.median)),
        };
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
