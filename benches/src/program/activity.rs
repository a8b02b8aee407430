//! The table of what each backend did: its use of io_uring, its system calls, its page cache and the work of the device.

use indicatif::HumanBytes;

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::summary::{GROUPS, columns};
use crate::program::table::Table;
use crate::program::units::{self, Unit};

pub(crate) const TITLE: &str = "What each backend did";

const LEGEND: &str = "System calls: reads, writes (also to wake the ring), syncs, io_uring_enter, fallocate, ftruncate, \
    fadvise, sync_file_range, cachestat, mmap, mincore, munmap and fstat. Opening, closing and removing files, futex calls \
    and the benchmark's own monitor do not count. For a custom engine, only reads and writes count.";

const DEVICE_LEGEND: &str = "Device: the counts include metadata and all other programs. Writeback after the end of a \
    slice is missing, so compare only workloads that sync.";

type Cell = fn(&Scenario, &Candidate) -> Option<String>;

const MEASUREMENTS: [(&str, Cell); 5] = [
    ("Reads, writes and syncs in io_uring", |_, one| {
        Some(format!("{:.0} %", 100.0 * one.ring_share()?.median))
    }),
    ("System calls for I/O", |scenario, one| per_unit(scenario, one, one.io_calls_per_gib()?.median)),
    ("Page cache left behind", |_, one| Some(HumanBytes(one.page_cache_bytes()?.median as u64).to_string())),
    ("Device bytes written per byte", |_, one| Some(units::digits(one.device_bytes_per_byte()?.median))),
    ("Device flushes", |scenario, one| per_unit(scenario, one, one.device_flushes_per_gib()?.median)),
];

/// Returns tables of at most `max_backends` backends, or none if no scenario has these measurements.
pub(crate) fn tables(run: &Run, max_backends: usize) -> Vec<Table> {
    let has_calls = |scenario: &&Scenario| scenario.backends().any(|one| one.ring_share().is_some());
    let has_device =
        |scenario: &&Scenario| scenario.backends().any(|one| one.device_bytes_per_byte().is_some());
    let all = GROUPS.iter().flat_map(|(category, _)| run.in_category(*category));
    let scenarios: Vec<_> = all.filter(|scenario| has_calls(scenario) || has_device(scenario)).collect();
    if scenarios.is_empty() {
        return Vec::new();
    }

    let mut tables: Vec<_> =
        columns(run).chunks(max_backends).map(|columns| table(run, &scenarios, columns)).collect();
    if let Some(last) = tables.last_mut() {
        if scenarios.iter().any(has_calls) {
            last.notes.push(LEGEND.into());
        }
        if scenarios.iter().any(has_device) {
            last.notes.push(DEVICE_LEGEND.into());
        }
    }
    tables
}

fn table(run: &Run, scenarios: &[&Scenario], columns: &[String]) -> Table {
    let mut table =
        Table::new(["workload"].into_iter().chain(columns.iter().map(|column| run.short(column))));
    for (heading, cell) in MEASUREMENTS {
        let is_measured = |scenario: &&Scenario| scenario.backends().any(|one| cell(scenario, one).is_some());
        if !scenarios.iter().any(is_measured) {
            continue;
        }

        table.group(heading);
        for scenario in scenarios {
            let text = |column: &String| scenario.candidate(column).and_then(|one| cell(scenario, one));
            let cells = columns.iter().map(|column| text(column).unwrap_or("-".into()));
            table.row([scenario.title().to_owned()].into_iter().chain(cells));
        }
    }
    table
}

/// Formats a count per record, or per MiB if the workload has a stream.
fn per_unit(scenario: &Scenario, candidate: &Candidate, per_gib: f64) -> Option<String> {
    let per_byte = per_gib / f64::from(1 << 30);

    Some(if matches!(scenario.unit, Unit::Bytes | Unit::Records) || candidate.neighbour_share().is_some() {
        format!("{}/MiB", units::digits(per_byte * f64::from(1 << 20)))
    } else {
        format!("{} each", units::digits(per_byte * candidate.bytes_per_unit()?))
    })
}
