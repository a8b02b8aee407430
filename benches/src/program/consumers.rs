//! The figures of consumers that receive batches through a socket.

use indicatif::HumanBytes;

use crate::LaggingConsumer;
use crate::program::model::{Candidate, Scenario};
use crate::program::table::Table;
use crate::program::units::{self, Unit};

const LAGGING_COLUMNS: [&str; 4] = ["lagging consumer", "its lag", "its share from disk", "records missed"];

/// Returns the rate, the CPU time and the consumers' figures of each candidate, or `None` if the scenario has no such consumers.
pub(crate) fn table(scenario: &Scenario) -> Option<Table> {
    let has_lagging = scenario.candidates().iter().any(|one| lagging_rounds(one).next().is_some());
    let mut header = vec![
        &*scenario.name,
        scenario.unit.name(),
        "speed / reference",
        if scenario.unit == Unit::Records { "CPU per record" } else { "CPU per append" },
        "delay p50",
        "delay p99",
        "read from disk",
    ];
    if has_lagging {
        header.extend(LAGGING_COLUMNS);
    }

    let mut table = Table::new(header);
    for candidate in scenario.candidates().iter().filter(|one| !one.delivery_percentiles().is_empty()) {
        let mut cells = vec![
            candidate.column.clone(),
            scenario.unit.interval(candidate.figure()),
            units::interval(candidate.ratio),
            Unit::Arrivals.median(candidate.cpu_per_operation()),
            delay(candidate, 50.0),
            delay(candidate, 99.0),
            read_from_disk(candidate),
        ];
        if has_lagging {
            cells.extend(lagging_cells(candidate));
        }
        table.row(cells);
    }
    (!table.rows.is_empty()).then_some(table)
}

fn lagging_rounds(candidate: &Candidate) -> impl Iterator<Item = LaggingConsumer> {
    candidate.series().iter().filter_map(|series| series.lagging_consumer)
}

/// Returns the cells of [`LAGGING_COLUMNS`]: three medians over the rounds, and the sum of the skipped records.
fn lagging_cells(candidate: &Candidate) -> [String; 4] {
    let rate = candidate.median(|series| Some(series.lagging_consumer?.records_per_second));
    let lag = candidate.median(|series| Some(series.lagging_consumer?.lag_bytes));
    let from_disk = candidate.median(|series| series.lagging_consumer?.device_reads_per_byte);
    let skipped = lagging_rounds(candidate).map(|round| round.skipped_records).reduce(u64::saturating_add);

    [
        rate.map_or("-".into(), |rate| Unit::Records.format(rate)),
        lag.map_or("-".into(), |bytes| HumanBytes(bytes as u64).to_string()),
        from_disk.map_or("-".into(), percent),
        skipped.map_or("-".into(), |records| records.to_string()),
    ]
}

fn percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share)
}

pub(crate) fn delay(candidate: &Candidate, percentile: f64) -> String {
    units::latency(candidate.delivery_percentiles(), percentile)
}

/// Returns the bytes that were read from the disk, as a share of the delivered bytes.
pub(crate) fn read_from_disk(candidate: &Candidate) -> String {
    candidate.device_reads_per_byte().map_or("-".into(), |share| percent(share.median))
}
