//! Notes on the rows whose columns do not differ as their names suggest.

use kseg_io_backends::{BackendSpec, Cache};

use crate::mapped::maps_files;
use crate::program::model::{Candidate, Run, Scenario};
use crate::scenario::Category;

pub(crate) const SHARED_SYNCS: &str =
    "The batches that queue during a sync share one sync, as in a group commit.";
const SIGBUS: &str =
    "With mmap, a device error or a truncation by another program raises SIGBUS, which ends the process.";

/// Returns the notes that apply to the rows and columns of `run`.
pub(crate) fn notes(run: &Run) -> Vec<String> {
    let mut notes = Vec::from_iter(read_cache(run));
    notes.extend(run.shares_syncs.then(|| SHARED_SYNCS.to_owned()));
    if run.measured().any(has_direct) {
        notes
            .push("+direct: a segment's flush of less than 64 KiB is written through the page cache.".into());
    }
    if run.measured().flat_map(Scenario::backends).any(|backend| maps_files(&backend.name)) {
        notes.push(SIGBUS.into());
    }

    for scenario in run.measured() {
        let sentences = match scenario.name.as_str() {
            "flush-partitions" => flush(scenario),
            "uncached-reads" => vec![
                "a cache in the device or its host can serve them.".into(),
                "Without +direct, the kernel may start a read on the calling thread.".into(),
            ],
            "small-appends" if has_direct(scenario) => {
                vec!["+direct can combine appends in the memory of the process before it writes them.".into()]
            }
            "cached-lookups" if has_direct(scenario) => {
                vec!["the files are loaded into the page cache first, also for +direct.".into()]
            }
            _ => continue,
        };
        notes.push(format!("{}: {}", scenario.title(), sentences.join(" ")));
    }

    notes.extend(interfaces(run));
    notes
}

/// Returns whether the reads of a custom workload were cached, or `None` without such reads.
pub(crate) fn read_cache(run: &Run) -> Option<String> {
    let custom = run.measured().filter(|scenario| scenario.category() != Category::Concurrent);
    let has_reads =
        custom.flat_map(Scenario::backends).any(|one| !one.details.read_latency_percentiles_us.is_empty());
    let note = if run.evicts {
        "The reads were of evicted records, but the latest appends stay in memory: see \"disk per read\". mmap is left out."
    } else {
        "The reads usually came from the page cache, except with +direct: see \"disk per read\". Add --evict for cold reads."
    };
    has_reads.then(|| note.to_owned())
}

/// Names the interface that the bare loop of each row chose.
fn interfaces(run: &Run) -> Option<String> {
    let of_row = |scenario: &Scenario| {
        let names = &scenario.bare_loop()?.details.interfaces;
        (!names.is_empty()).then(|| format!("{}: {}", scenario.title(), names.join(", then ")))
    };

    let rows: Vec<_> = run.measured().filter_map(of_row).collect();
    (!rows.is_empty()).then(|| format!("The bare loop's fastest interface in each row. {}.", rows.join("; ")))
}

fn flush(scenario: &Scenario) -> Vec<String> {
    let mut sentences =
        vec!["only backends with the zeroed option, such as the default, write zeros ahead.".into()];
    if has_direct(scenario) {
        sentences.push("The flushes have 4 KiB, so +direct writes no record directly.".into());
    }
    sentences
}

fn has_direct(scenario: &Scenario) -> bool {
    specs(scenario).any(|(_, spec)| spec.cache == Cache::Direct)
}

fn specs(scenario: &Scenario) -> impl Iterator<Item = (&Candidate, BackendSpec)> {
    scenario.backends().filter_map(|backend| Some((backend, backend.name.parse().ok()?)))
}
