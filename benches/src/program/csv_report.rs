//! The CSV report: one record per scenario, candidate and metric, and one per metric and point of a time series.

use serde::Serialize;

use crate::program::Result;
use crate::program::baseline::Changes;
use crate::program::capacity::Capacity;
use crate::program::layer::LayerAdvice;
use crate::program::model::Run;
use crate::program::recommendation::Recommendation;
use crate::program::units::Unit;
use crate::program::verdict::{self, RowResult};
use crate::scenario::Category;
use crate::series::Series;
use crate::stats::Summary;

#[derive(Clone, Default, Serialize)]
struct Record {
    scenario: String,
    category: Option<Category>,
    candidate: String,
    reference: Option<String>,
    metric: String,
    value: Option<f64>,
    low: Option<f64>,
    high: Option<f64>,
    winner: String,
    status: String,
    round: Option<usize>,
    seconds: Option<f64>,
    /// The verdict as the other reports give it. `winner` names only one of several winners.
    verdict: String,
}

pub(crate) fn render(run: &Run, changes: Option<&Changes>) -> Result<String> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    for scenario in &run.scenarios {
        let common = Record {
            scenario: text(&scenario.name),
            category: Some(scenario.category()),
            winner: text(RowResult::of(run, scenario).text()),
            verdict: text(&verdict::best(run, scenario)),
            status: match (&scenario.failed, &scenario.skipped) {
                (Some(reason), _) => format!("failed: {reason}"),
                (_, Some(reason)) => format!("skipped: {reason}"),
                _ if run.tiny => "verified".into(),
                _ => "measured".into(),
            },
            ..Record::default()
        };
        if run.tiny || scenario.candidates().is_empty() {
            writer.serialize(common)?;
            continue;
        }
        let figure = match scenario.unit {
            Unit::Arrivals => "p99_us".into(),
            unit => unit.name().replace("/s", "_per_second"),
        };
        for candidate in scenario.candidates() {
            let mut changes = changes.iter().flat_map(|all| &all.changes);
            let change =
                changes.find(|one| one.scenario == scenario.name && one.candidate == candidate.label);
            let metrics = [
                (figure.clone(), candidate.figure()),
                ("speed_to_reference".into(), candidate.ratio),
                ("cpu_seconds_per_gib".into(), candidate.details.cpu_seconds_per_gib),
                ("speed_to_baseline".into(), change.and_then(|change| change.speed_ratio)),
                ("cpu_us_per_operation".into(), scenario.cpu_each(candidate)),
                ("page_cache_growth".into(), candidate.details.page_cache_growth),
                ("page_cache_bytes".into(), candidate.details.page_cache_bytes),
                ("reads_per_second".into(), candidate.details.reads_per_second),
                ("device_bytes_per_read".into(), candidate.details.device_bytes_per_read),
                ("device_reads_per_byte".into(), candidate.details.device_reads_per_byte),
                (
                    "index_bytes_per_gib".into(),
                    candidate.details.index_bytes_per_gib.and_then(|bytes| Summary::of(&[bytes])),
                ),
                (
                    "catch_up_bytes_per_second".into(),
                    candidate.catch_up_rate().and_then(|rate| Summary::of(&[rate])),
                ),
                ("ring_share".into(), candidate.details.ring_share),
                ("io_calls_per_gib".into(), candidate.details.io_calls_per_gib),
                ("device_bytes_per_byte".into(), candidate.details.device_bytes_per_byte),
                ("device_flushes_per_gib".into(), candidate.details.device_flushes_per_gib),
                ("longest_stall_us".into(), candidate.longest_stall().and_then(|us| Summary::of(&[us]))),
                (
                    "neighbour_share".into(),
                    candidate.neighbour_share().and_then(|share| Summary::of(&[share])),
                ),
            ];
            let pooled = candidate
                .details
                .latency_percentiles_us
                .iter()
                .map(|&(p, us)| (format!("pooled_p{p}_us"), Summary::of(&[us])));
            let reads = candidate
                .details
                .read_latency_percentiles_us
                .iter()
                .map(|&(p, us)| (format!("read_p{p}_us"), Summary::of(&[us])));
            let delays = candidate
                .details
                .delivery_percentiles_us
                .iter()
                .map(|&(p, us)| (format!("delivery_p{p}_us"), Summary::of(&[us])));
            for (metric, summary) in metrics.into_iter().chain(pooled).chain(reads).chain(delays) {
                let Some(Summary { median, interval, .. }) = summary else { continue };
                writer.serialize(Record {
                    candidate: text(&candidate.label),
                    reference: candidate.reference.as_deref().map(text),
                    metric,
                    value: Some(median),
                    low: interval.map(|interval| interval.low),
                    high: interval.map(|interval| interval.high),
                    ..common.clone()
                })?;
            }
            for (round, series) in (1..).zip(&candidate.details.series) {
                for (metric, seconds, value) in samples(series) {
                    writer.serialize(Record {
                        candidate: text(&candidate.label),
                        metric: format!("series_{metric}"),
                        value: Some(value),
                        round: Some(round),
                        seconds: Some(seconds),
                        ..common.clone()
                    })?;
                }
            }
        }
    }

    for record in capacity(run).into_iter().chain(advice(run)) {
        writer.serialize(record)?;
    }
    for line in &run.unavailable {
        let (backend, reason) = line.split_once(": ").unwrap_or((line, ""));
        let status = format!("unavailable: {reason}");
        writer.serialize(Record { candidate: text(backend), status, ..Record::default() })?;
    }
    Ok(String::from_utf8(writer.into_inner()?)?)
}

/// Returns the advice of the other reports, with one sentence in the `verdict` of each record.
fn advice(run: &Run) -> Vec<Record> {
    let record = |metric: &str, backend: &str, sentence: &str| Record {
        scenario: "recommendation".into(),
        candidate: text(backend),
        metric: metric.into(),
        verdict: text(sentence),
        ..Record::default()
    };

    let mut records = Vec::new();
    if let Some(Recommendation { advice, answer, code, by_program, .. }) = Recommendation::of(run) {
        records.push(record("answer", code.map_or("", |_| advice.backend), &answer));
        records.extend(advice.evidence.iter().map(|sentence| record("evidence", "", sentence)));
        records.extend(by_program.iter().map(|sentence| record("by_program", "", sentence)));
    }
    records.extend(LayerAdvice::of(run).map(|layer| record("layer", "", &layer.text)));
    records
}

/// Returns the limits of each backend in a sweep of rates, and its share of each rate. An unknown value is empty.
fn capacity(run: &Run) -> Vec<Record> {
    let mut records = Vec::new();

    for curve in Capacity::of(run).iter().flat_map(|capacity| &capacity.backends) {
        let record = |scenario: &str, metric: &str, value| Record {
            scenario: scenario.into(),
            candidate: text(curve.backend),
            metric: metric.into(),
            value,
            status: "measured".into(),
            ..Record::default()
        };

        records.push(record("load", "sustained_rate", curve.sustained_rate.map(|rate| rate as f64)));
        records.push(record("load", "overloaded_rate", curve.overloaded_rate.map(|rate| rate as f64)));
        for point in curve.points.iter().filter(|point| point.completed_share.is_some()) {
            records.push(record(&format!("load-{}", point.rate), "completed_share", point.completed_share));
        }
    }
    records
}

/// Returns the metric, time and value of each measurement and event.
fn samples(series: &Series) -> impl Iterator<Item = (&'static str, f64, f64)> {
    let points = series.points.iter().flat_map(|point| {
        let count = |value: Option<u64>| value.map(|value| value as f64);
        let metrics = [
            ("bytes_per_second", Some(point.bytes_per_second)),
            ("neighbour_bytes_per_second", series.neighbour_share.map(|_| point.neighbour_bytes_per_second)),
            ("p50_us", point.p50_us),
            ("p99_us", point.p99_us),
            ("max_us", point.max_us),
            ("cpu_cores", Some(point.cpu_cores)),
            ("dirty_bytes", count(point.dirty_bytes)),
            ("memory_bytes", count(point.memory_bytes)),
            ("open_files", count(point.open_files)),
        ];
        metrics.into_iter().filter_map(|(name, value)| Some((name, point.seconds, value?)))
    });
    let ramp = (series.ramp_seconds > 0.0).then_some(("ramp_end", series.ramp_seconds, 1.0));
    let rolls = series.rolls.iter().map(|&seconds| ("roll", seconds, 1.0));
    points.chain(ramp).chain(rolls).chain(series.deletions.iter().map(|&seconds| ("deletion", seconds, 1.0)))
}

/// Prevents a spreadsheet from evaluating the cell as a formula.
fn text(cell: &str) -> String {
    if cell.trim_start().starts_with(['=', '+', '-', '@']) { format!("'{cell}") } else { cell.into() }
}
