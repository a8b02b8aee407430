//! The CSV report: one record per scenario, candidate and metric.

use kseg_bench::{Category, Summary};
use serde::Serialize;

use crate::Result;
use crate::model::Run;
use crate::units::Unit;
use crate::verdict::Verdict;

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
}

pub(crate) fn render(run: &Run) -> Result<String> {
    let mut writer = csv::Writer::from_writer(Vec::new());
    for scenario in &run.scenarios {
        let common = Record {
            scenario: text(&scenario.name),
            category: Some(scenario.category()),
            winner: text(Verdict::of(run, scenario).text()),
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
            let metrics = [
                (figure.clone(), candidate.figure()),
                ("speed_to_reference".into(), candidate.ratio),
                ("cpu_seconds_per_gib".into(), candidate.cpu()),
                ("page_cache_growth".into(), candidate.page_cache()),
            ];
            let pooled = candidate
                .percentiles()
                .iter()
                .map(|&(p, us)| (format!("pooled_p{p}_us"), Summary::of(&[us])));
            for (metric, summary) in metrics.into_iter().chain(pooled) {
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
        }
    }
    Ok(String::from_utf8(writer.into_inner()?)?)
}

/// Prevents a spreadsheet from evaluating the cell as a formula.
fn text(cell: &str) -> String {
    if cell.trim_start().starts_with(['=', '+', '-', '@']) { format!("'{cell}") } else { cell.into() }
}
