//! The table and the charts of latency against offered load.

use maud::{Markup, html};

use super::{Capacity, Curve, Point, RULE, steps};
use crate::program::caveats::SHARED_SYNCS;
use crate::program::charts::{self, Series};
use crate::program::model::Run;
use crate::program::table::Table;
use crate::program::units::Unit;
use crate::program::{Result, html as page};
use crate::stats::Summary;

pub(crate) const TITLE: &str = "How much load can this disk take?";

const LATENCIES: &str = "p50 and p99: of all appends at the sustained rate, counted from their planned time.";
const FINAL_SYNC: &str =
    "A final sync that is longer than two idle ones is backlog too. To avoid it, use --sync always.";
const AXES: &str =
    "Latency from the planned time (log scale) against offered appends per second, over all rounds.";

type Percentile = fn(&Point) -> Option<f64>;

const CHARTS: [(&str, Percentile); 2] = [
    ("p50 latency by appends per second", |point| point.p50_us),
    ("p99 latency by appends per second", |point| point.p99_us),
];

/// Returns the sustained rate of each backend, or `None` if the run has measured no rate.
pub(crate) fn table(run: &Run) -> Option<Table> {
    let capacity = Capacity::of(run)?;
    let mut table = Table::new(["backend", "sustains", "bytes", "p50 there", "p99 there", "limit"]);

    for curve in &capacity.backends {
        let sustained = curve.point(curve.sustained_rate);
        table.row([
            curve.column.to_owned(),
            sustained_rate(curve),
            sustained.and_then(|point| point.bytes_per_second).map_or("-".into(), |n| Unit::Bytes.format(n)),
            latency(sustained.and_then(|point| point.p50_us)),
            latency(sustained.and_then(|point| point.p99_us)),
            limit(curve),
        ]);
    }

    let syncs = if run.shares_syncs { SHARED_SYNCS } else { FINAL_SYNC };
    table.notes.extend([RULE, LATENCIES, syncs].map(String::from));
    Some(table)
}

fn sustained_rate(curve: &Curve<'_>) -> String {
    match (curve.sustained_rate, curve.overloaded_rate) {
        (Some(rate), Some(_)) => format!("{rate}/s"),
        (Some(rate), None) => format!("at least {rate}/s"),
        (None, Some(_)) => "none".to_owned(),
        (None, None) => "unknown".to_owned(),
    }
}

fn limit(curve: &Curve<'_>) -> String {
    if let Some(point) = curve.point(curve.overloaded_rate) {
        let remedy = if curve.sustained_rate.is_none() { "; try lower rates" } else { "" };
        return format!("completes {} of {}/s{remedy}", share(point), point.rate);
    }

    match curve.points.iter().find(|point| point.completed_share.is_none()) {
        Some(point) => format!("{}/s was not measured", point.rate),
        None => "not reached; try higher rates".to_owned(),
    }
}

/// Rounds down, so that a share below the rule's does not read as equal to it.
fn share(point: &Point) -> String {
    point.completed_share.map_or("-".into(), |share| format!("{:.1} %", (1000.0 * share).floor() / 10.0))
}

fn latency(us: Option<f64>) -> String {
    us.map_or("-".into(), |us| Unit::Arrivals.format(us))
}

/// Returns the section of the HTML report, which is empty without a table.
pub(crate) fn section(run: &Run) -> Result<Markup> {
    let Some((capacity, answer)) = Capacity::of(run).zip(table(run)) else { return Ok(html! {}) };

    Ok(html! {
        h2 { (TITLE) }
        section.card {
            (page::table(&answer))
            div.grid { @for (title, percentile) in CHARTS {
                @let lines = charts::lines(&ticks(run), &series(&capacity, percentile), Unit::Arrivals)?;
                (page::figure(&format!("{title}, log scale"), lines))
            } }
            details {
                summary { "All figures" }
                (page::table(&all_points(run, &capacity)))
            }
        }
    })
}

fn all_points(run: &Run, capacity: &Capacity<'_>) -> Table {
    let mut table = Table::new(["backend", "completed", "p50", "p99"]);

    for (index, (_, scenario)) in steps(run).into_iter().enumerate() {
        table.group(&scenario.description(run));
        for curve in &capacity.backends {
            let point = &curve.points[index];
            table.row([curve.column.to_owned(), share(point), latency(point.p50_us), latency(point.p99_us)]);
        }
    }
    table
}

/// Draws both percentiles as one image. Returns `None` without latencies, or with a single rate.
pub(crate) fn chart(run: &Run) -> Result<Option<String>> {
    let Some(capacity) = Capacity::of(run) else { return Ok(None) };
    let ticks = ticks(run);
    let lines = CHARTS.map(|(_, percentile)| series(&capacity, percentile));
    if lines.iter().any(|lines| charts::value_range(&ticks, lines).is_none()) {
        return Ok(None);
    }

    let titles = CHARTS.map(|(title, _)| title.to_owned());
    let size = (charts::WIDTH, charts::lines_height(&lines[0]));
    let image = charts::panels(&titles, CHARTS.len() as u32, size, AXES, |index, area| {
        charts::draw_lines(area, &ticks, &lines[index], Unit::Arrivals)
    });
    image.map(Some)
}

fn ticks(run: &Run) -> Vec<String> {
    steps(run).iter().map(|(rate, _)| rate.to_string()).collect()
}

fn series<'a>(capacity: &Capacity<'a>, percentile: Percentile) -> Vec<Series<'a>> {
    let value = |point: &Point| Summary::of(&[percentile(point)?]);
    capacity.backends.iter().map(|curve| (curve.column, curve.points.iter().map(value).collect())).collect()
}
