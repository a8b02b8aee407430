//! The figures of consumers that receive batches through a socket.

use crate::program::model::{Candidate, Scenario};
use crate::program::table::Table;
use crate::program::units;

/// Returns the rate, the delay and the disk reads of each candidate, or `None` if the scenario has no such consumers.
pub(crate) fn table(scenario: &Scenario) -> Option<Table> {
    let mut table = Table::new([
        &*scenario.name,
        scenario.unit.name(),
        "speed / reference",
        "delay p50",
        "delay p99",
        "read from disk",
    ]);

    for candidate in scenario.candidates().iter().filter(|one| !one.delivery_percentiles().is_empty()) {
        table.row([
            candidate.column.clone(),
            scenario.unit.interval(candidate.figure()),
            units::interval(candidate.ratio),
            delay(candidate, 50.0),
            delay(candidate, 99.0),
            read_from_disk(candidate),
        ]);
    }
    (!table.rows.is_empty()).then_some(table)
}

pub(crate) fn delay(candidate: &Candidate, percentile: f64) -> String {
    units::latency(candidate.delivery_percentiles(), percentile)
}

/// Returns the bytes that were read from the disk, as a share of the delivered bytes.
pub(crate) fn read_from_disk(candidate: &Candidate) -> String {
    candidate.device_reads_per_byte().map_or("-".into(), |share| format!("{:.0} %", 100.0 * share.median))
}
