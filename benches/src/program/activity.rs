//! The table of what each backend did: its use of io_uring, its system calls and the page cache that it left behind.

use indicatif::HumanBytes;

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::summary::{GROUPS, columns};
use crate::program::table::Table;
use crate::program::units::{self, Unit};

pub(crate) const TITLE: &str = "What each backend did";

const LEGEND: &str = "System calls: reads, writes (also to wake the ring), syncs, io_uring_enter, fallocate, ftruncate, \
    fadvise, sync_file_range, cachestat, mmap, mincore, munmap and fstat. Opening, closing and removing files, futex calls \
    and the benchmark's own monitor do not count. For a custom engine, only reads and writes count.";

type Cell = fn(&Scenario, &Candidate) -> Option<String>;

const MEASUREMENTS: [(&str, Cell); 3] = [
    ("Reads, writes and syncs in io_uring", |_, one| {
        Some(format!("{:.0} %", 100.0 * one.ring_share()?.median))
    }),
    ("System calls for I/O", calls),
    ("Page cache left behind", |_, one| Some(HumanBytes(one.page_cache_bytes()?.median as u64).to_string())),
];

/// Returns tables of at most `max_backends` backends, or none if no scenario has these measurements.
pub(crate) fn tables(run: &Run, max_backends: usize) -> Vec<Table> {
    let is_measured =
        |scenario: &&Scenario| scenario.backends().any(|backend| backend.ring_share().is_some());
    let all = GROUPS.iter().flat_map(|(category, _)| run.in_category(*category));
    let scenarios: Vec<_> = all.filter(is_measured).collect();
    if scenarios.is_empty() {
        return Vec::new();
    }

    let mut tables: Vec<_> =
        columns(run).chunks(max_backends).map(|columns| table(run, &scenarios, columns)).collect();
    if let Some(last) = tables.last_mut() {
        last.notes.push(LEGEND.into());
    }
    tables
}

fn table(run: &Run, scenarios: &[&Scenario], columns: &[String]) -> Table {
    let mut table =
        Table::new(["workload"].into_iter().chain(columns.iter().map(|column| run.short(column))));
    for (heading, cell) in MEASUREMENTS {
        table.group(heading);
        for scenario in scenarios {
            let text = |column: &String| scenario.candidate(column).and_then(|one| cell(scenario, one));
            let cells = columns.iter().map(|column| text(column).unwrap_or("-".into()));
            table.row([scenario.title().to_owned()].into_iter().chain(cells));
        }
    }
    table
}

/// Returns the calls per record, or per MiB if the workload has a stream.
fn calls(scenario: &Scenario, candidate: &Candidate) -> Option<String> {
    let per_byte = candidate.io_calls_per_gib()?.median / f64::from(1 << 30);

    Some(if scenario.unit == Unit::Bytes || candidate.neighbour_share().is_some() {
        format!("{}/MiB", units::digits(per_byte * f64::from(1 << 20)))
    } else {
        format!("{} each", units::digits(per_byte * candidate.bytes_per_unit()?))
    })
}
