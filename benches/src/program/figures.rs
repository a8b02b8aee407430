//! The figures of a candidate other than its speed, and the tables that have a row for each candidate.

use indicatif::HumanBytes;

use crate::contest::Unit;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::table::Table;
use crate::program::units::{self, latency};
use crate::series::Series;
use crate::stats::Summary;

/// A title, and the function that formats the figure if the candidate has it.
pub(crate) type Figure = (&'static str, fn(&Scenario, &Candidate) -> Option<String>);

const SOAK: &str = "The column `throughput` covers the whole run. In the table of workloads, a rate is the median of the windows.";

/// The speed as a share of the fastest bare loop's, from the figures next to it.
pub(crate) const OF_BARE_LOOP: Figure = ("of bare loop", |scenario, one| {
    let bare = scenario.bare_loop().filter(|_| one.reference.is_some() && !one.is_in_memory)?;
    Some(percent(one.rounds.shown_speed? / bare.rounds.shown_speed?))
});
pub(crate) const STREAM: Figure = ("stream written", |_, one| one.neighbour_share().map(percent));
pub(crate) const ROUNDS: Figure = ("rounds", |_, one| Some(one.rounds.speeds.len().to_string()));
pub(crate) const LONGEST: Figure =
    ("longest stall", |_, one| Some(Unit::Arrivals.format(one.longest_stall()?)));
const RATIO: Figure = ("speed / reference", |_, one| Some(units::interval(Some(one.ratio?))));

pub(crate) const SYNCS: [Figure; 3] = [
    ("sync p50", |_, one| latency(&one.details.latency_percentiles_us, 50.0)),
    ("sync p99", |_, one| latency(&one.details.latency_percentiles_us, 99.0)),
    ("sync p99.9", |_, one| latency(&one.details.latency_percentiles_us, 99.9)),
];

pub(crate) const CPU: [Figure; 2] = [
    ("CPU each", |scenario, one| Some(Unit::Arrivals.format(scenario.cpu_each(one)?.median))),
    ("CPU s/GiB", |scenario, one| {
        let cpu = one.details.cpu_seconds_per_gib.filter(|_| !scenario.counts_operations())?;
        Some(units::digits(cpu.median))
    }),
];

/// The figures of consumers and other reads.
pub(crate) const READS: [Figure; 12] = [
    ("delay p50", |_, one| latency(&one.details.delivery_percentiles_us, 50.0)),
    ("delay p99", |_, one| latency(&one.details.delivery_percentiles_us, 99.0)),
    ("catch-up reader", |_, one| Some(Unit::Bytes.format(one.catch_up_rate()?))),
    ("read from disk", |_, one| Some(percent(one.details.device_reads_per_byte?.median))),
    ("lagging consumer", |_, one| {
        Some(Unit::Records.format(one.median(|s| Some(s.lagging_consumer?.records_per_second))?))
    }),
    ("its lag", |_, one| one.median(|series| Some(series.lagging_consumer?.lag_bytes)).map(bytes)),
    ("its share from disk", |_, one| {
        one.median(|series| series.lagging_consumer?.device_reads_per_byte).map(percent)
    }),
    ("records missed", |_, one| total(one, |series| Some(series.lagging_consumer?.skipped_records))),
    ("reads", |_, one| Some(Unit::Lookups.format(one.details.reads_per_second?.median))),
    ("disk per read", |_, one| {
        let read = one.details.device_bytes_per_read?.median;
        Some(if read < 1.0 { "cached".into() } else { bytes(read) })
    }),
    ("read p50", |_, one| latency(&one.details.read_latency_percentiles_us, 50.0)),
    ("read p99", |_, one| latency(&one.details.read_latency_percentiles_us, 99.0)),
];

/// What a backend did: its use of io_uring, its system calls, its page cache and the work of the device.
pub(crate) const ACTIVITY: [Figure; 5] = [
    ("I/O in io_uring", |_, one| Some(percent(one.details.ring_share?.median))),
    ("system calls", |scenario, one| per_unit(scenario, one, one.details.io_calls_per_gib)),
    ("page cache left", |_, one| Some(bytes(one.details.page_cache_bytes?.median))),
    ("device bytes per byte", |_, one| Some(units::digits(one.details.device_bytes_per_byte?.median))),
    ("device flushes", |scenario, one| per_unit(scenario, one, one.details.device_flushes_per_gib)),
];

fn percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share)
}

pub(crate) fn bytes(count: f64) -> String {
    HumanBytes(count as u64).to_string()
}

/// Returns the sum over the rounds that have the count.
fn total(candidate: &Candidate, count: fn(&Series) -> Option<u64>) -> Option<String> {
    Some(candidate.details.series.iter().filter_map(count).reduce(u64::saturating_add)?.to_string())
}

/// Formats a count per record, or per MiB if the workload has a stream.
fn per_unit(scenario: &Scenario, candidate: &Candidate, per_gib: Option<Summary>) -> Option<String> {
    let per_byte = per_gib?.median / f64::from(1 << 30);

    Some(if matches!(scenario.unit, Unit::Bytes | Unit::Records) || candidate.neighbour_share().is_some() {
        format!("{}/MiB", units::digits(per_byte * f64::from(1 << 20)))
    } else {
        format!("{} each", units::digits(per_byte * candidate.bytes_per_unit()?))
    })
}

/// Returns a table with a row for each candidate, and a column for each of `figures` that one of them has.
fn by_candidate(scenario: &Scenario, title: &str, figures: &[Figure]) -> Table {
    let is_measured =
        |(_, cell): &&Figure| scenario.candidates().iter().any(|one| cell(scenario, one).is_some());
    let figures = Vec::from_iter(figures.iter().filter(is_measured));

    let mut table = Table::new([title].into_iter().chain(figures.iter().map(|(title, _)| *title)));
    for one in scenario.candidates() {
        let cells = figures.iter().map(|(_, cell)| cell(scenario, one).unwrap_or("-".into()));
        table.row([one.column.clone()].into_iter().chain(cells));
    }
    table
}

/// Returns the speed with its interval, the ratio to the reference, and `more` figures.
pub(crate) fn speeds(scenario: &Scenario, more: &[&[Figure]]) -> Table {
    let speed: Figure = (scenario.unit.name(), |scenario, one| Some(scenario.unit.interval(one.figure())));
    by_candidate(scenario, &scenario.name, &[&[speed, RATIO], &more.concat()[..]].concat())
}

/// Returns the speeds with the figures that qualify them.
pub(crate) fn details(scenario: &Scenario) -> Table {
    let others: [Figure; 4] = [
        ("reference", |_, one| one.reference.clone()),
        ("cached / written", |_, one| Some(units::interval(Some(one.details.page_cache_growth?)))),
        ("p50", SYNCS[0].1),
        ("p99", SYNCS[1].1),
    ];
    speeds(scenario, &[&[ROUNDS], &CPU, &others, &[LONGEST], &READS[..2]])
}

/// Returns the figures of whole runs, or `None` if the scenario is not continuous.
pub(crate) fn continuous(run: &Run, scenario: &Scenario) -> Option<Table> {
    let mut figures: Vec<Figure> = vec![
        ("throughput", |_, one| {
            Some(Unit::Bytes.format(one.median(|series| Some(series.bytes_per_second))?))
        }),
        ("p99", SYNCS[1].1),
        LONGEST,
        STREAM,
        ("rolls", |_, one| total(one, |series| Some(series.rolls.len() as u64))),
        ("deletions", |_, one| total(one, |series| Some(series.deletions.len() as u64))),
        ("compacted", |_, one| {
            total(one, |series| Some(series.compacted_records).filter(|&count| count > 0))
        }),
    ];
    figures.extend(run.soak.then_some::<Figure>(("steady", |_, one| steadiness(one))));

    let mut table = by_candidate(scenario, "candidate", &figures);
    table.notes.extend(run.soak.then(|| SOAK.to_owned()));
    scenario.is_continuous().then_some(table)
}

fn steadiness(candidate: &Candidate) -> Option<String> {
    let rounds: Option<Vec<_>> = candidate.details.series.iter().map(Series::drifting).collect();
    let Some(rounds) = rounds else { return Some("too short".into()) };

    let drifting = rounds.iter().find(|drifting| !drifting.is_empty());
    (!rounds.is_empty()).then(|| drifting.map_or("yes".into(), |names| format!("no: {}", names.join(", "))))
}
