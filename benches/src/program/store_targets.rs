//! The development targets for the store's default options, from the `store-*` scenarios.

use crate::program::field::KEPT_UP;
use crate::program::figures;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::table::Table;
use crate::program::units::{self, Unit};
use crate::program::verdict::paired;
use crate::series::{Point, Series};
use crate::stats::Summary;

const NEIGHBOURS: [(&str, &str); 4] = [
    ("store-buffered", "p99 next to a Buffered topic"),
    ("store-interval", "p99 next to an Interval topic"),
    ("store-maintenance", "p99 next to compaction"),
    ("store-partitions", "p99 next to 100 partitions"),
];

#[derive(Clone, Copy)]
enum Limit {
    AtMost(f64),
    AtLeast(f64),
}

/// A measured value and its reference, both over whole runs.
struct Comparison {
    name: &'static str,
    values: Option<(f64, f64)>,
    format: fn(f64) -> String,
    /// The ratio, paired by round or window, if there is one.
    paired: Option<Summary>,
    limit: Limit,
    /// Whether the neighbours wrote at their specified rate.
    valid: bool,
}

/// Returns the table, or `None` without `--check` or a `store-*` scenario.
pub(crate) fn table(run: &Run) -> Option<Table> {
    let mut rows: Vec<_> = run.measured().flat_map(comparisons).collect();
    rows.sort_by_key(|(backend, _)| *backend);
    let mut table =
        Table::new(["target", "measured", "reference", "ratio", "paired [95 %]", "limit", "result"]);
    for group in rows.chunk_by(|a, b| a.0 == b.0) {
        table.group(group[0].0);
        group.iter().filter_map(|(_, comparison)| comparison.cells()).for_each(|cells| table.row(cells));
    }
    table.notes.push(
        "References: the bare loop for p99; std,writebehind=8m for the stall; the faster of it and std for \
         throughput; the first tenth of the run for memory and files. A target is met only if the ratio of the \
         whole runs and the paired interval meet it, and the neighbours wrote 95 % of their data."
            .into(),
    );
    (run.shows_targets && !rows.is_empty()).then_some(table)
}

fn comparisons(scenario: &Scenario) -> Vec<(&str, Comparison)> {
    let mut all = Vec::new();
    for subject in scenario.candidates() {
        let reference = subject.reference.as_ref().and_then(|name| scenario.candidate(name));
        let neighbour = NEIGHBOURS.iter().find(|(name, _)| *name == scenario.name);
        let found = match (scenario.name.as_str(), reference, neighbour) {
            (_, Some(bare), Some((_, name))) => vec![Comparison {
                name,
                values: subject.p99().zip(bare.p99()),
                format: |us| Unit::Arrivals.format(us),
                paired: paired(bare, subject),
                limit: Limit::AtMost(3.0),
                valid: subject.neighbour_share().is_some_and(|share| share >= KEPT_UP),
            }],
            ("store-stream", Some(write_behind), _) => stream(scenario, subject, write_behind),
            ("store-resources", ..) => vec![
                growth(subject, "memory in the last tenth", |p| p.memory_bytes, figures::bytes),
                growth(subject, "open files in the last tenth", |p| p.open_files, |n| format!("{n:.0}")),
            ],
            _ => Vec::new(),
        };
        all.extend(found.into_iter().map(|comparison| (subject.name.as_str(), comparison)));
    }
    all
}

fn stream(scenario: &Scenario, subject: &Candidate, write_behind: &Candidate) -> Vec<Comparison> {
    let rate = |c: &Candidate| c.median(|series| Some(series.bytes_per_second));
    let references = scenario.candidates().iter().filter(|c| c.reference.is_none());
    let fastest = references.max_by(|a, b| rate(a).unwrap_or(0.0).total_cmp(&rate(b).unwrap_or(0.0)));
    vec![
        Comparison {
            name: "longest stall of a stream",
            values: subject.longest_stall().zip(write_behind.longest_stall()),
            format: |us| Unit::Arrivals.format(us),
            paired: Summary::of_ratios(subject.stalls(), write_behind.stalls()),
            limit: Limit::AtMost(3.0),
            valid: true,
        },
        Comparison {
            name: "throughput of a stream",
            values: rate(subject).zip(fastest.and_then(rate)),
            format: |rate| Unit::Bytes.format(rate),
            paired: fastest.and_then(|fastest| paired(subject, fastest)),
            limit: Limit::AtLeast(0.95),
            valid: true,
        },
    ]
}

/// Compares the medians of a resource in the last and the first tenth of a run.
fn growth(
    subject: &Candidate,
    name: &'static str,
    of: fn(&Point) -> Option<u64>,
    format: fn(f64) -> String,
) -> Comparison {
    let tenth = |series: &Series| series.points.len().div_ceil(10).max(1);
    let median = |points: Option<&[Point]>| {
        Some(Summary::of(&points?.iter().filter_map(of).map(|n| n as f64).collect::<Vec<_>>())?.median)
    };
    let early = subject.median(|series| median(series.points.chunks(tenth(series)).next()));
    let late = subject.median(|series| median(series.points.rchunks(tenth(series)).next()));
    let valid = subject.neighbour_share().is_some_and(|share| share >= KEPT_UP);
    Comparison { name, values: late.zip(early), format, paired: None, limit: Limit::AtMost(1.1), valid }
}

impl Comparison {
    fn cells(&self) -> Option<[String; 7]> {
        let (value, reference) = self.values?;
        let meets = |ratio: f64| match self.limit {
            Limit::AtMost(limit) => ratio <= limit,
            Limit::AtLeast(limit) => ratio >= limit,
        };
        let is_certain = |paired: Summary| paired.interval.is_some_and(|i| meets(i.low) && meets(i.high));
        let result = match meets(value / reference) {
            false => "MISSED",
            true if !self.valid => "throttled",
            true if self.paired.is_none_or(is_certain) => "met",
            true => "undecided",
        };
        let limit = match self.limit {
            Limit::AtMost(limit) => format!("<= {limit}"),
            Limit::AtLeast(limit) => format!(">= {limit}"),
        };
        let (ratio, paired) = (units::digits(value / reference), units::interval(self.paired));
        Some([
            self.name.into(),
            (self.format)(value),
            (self.format)(reference),
            ratio,
            paired,
            limit,
            result.into(),
        ])
    }
}
