//! The answer of `--rates`: the highest rate that each backend sustains.
//!
//! A slice lasts until its appends are complete. If it ends on time, there was no backlog. If it ends late, the cause is
//! either a backlog or slow syncs. If each append waits for a sync, only a backlog makes the delay grow. Otherwise the page
//! cache can hide a backlog, which then prolongs the final sync.

mod report;

use serde::Serialize;

pub(crate) use self::report::{TITLE, chart, section, table};
use crate::program::Result;
use crate::program::charts;
use crate::program::model::{Axis, Candidate, Run, Scenario, Sweep};
use crate::stats::Summary;
use crate::workload::{SyncPolicy, Workload};

/// The growth of the delay that counts as a backlog, as a share of the time.
const GROWTH_MAX: f64 = 0.02;
/// The share of the offered rate below which a slice ends so late that it has too few syncs to show a trend.
const COMPLETED_MIN: f64 = 0.75;
/// The fewest syncs for which a slice has time. The last append takes up to two, which is half of [`GROWTH_MAX`].
const SYNCS_PER_SLICE: u32 = 200;

const RULE: &str = "A backend sustains a rate if no backlog builds up: at that rate and at every lower one, the delay of an \
    append grows by at most 20 ms per second in the median round.";

/// The entry `capacity` of `report.json`.
#[derive(Serialize)]
pub(crate) struct Capacity<'a> {
    rule: &'static str,
    pub(crate) backends: Vec<Curve<'a>>,
}

/// The results of one backend, or of the bare loop, at all rates.
#[derive(Serialize)]
pub(crate) struct Curve<'a> {
    pub(crate) backend: &'a str,
    /// The name in tables and charts.
    #[serde(skip)]
    column: &'a str,
    /// The highest sustained rate, or `None` if the lowest one was not sustained.
    pub(crate) sustained_rate: Option<usize>,
    /// The next rate, if the backlog grew there. Without one, the limit was not reached.
    pub(crate) overloaded_rate: Option<usize>,
    /// One point for each rate, in ascending order.
    pub(crate) points: Vec<Point>,
}

/// The results at one rate. The figures are `None` if the rate was not measured.
#[derive(Serialize)]
pub(crate) struct Point {
    pub(crate) rate: usize,
    /// The completed appends per second as a share of the rate, in the median round.
    pub(crate) completed_share: Option<f64>,
    /// The seconds by which the delay grew per second, in the median round.
    delay_growth: Option<f64>,
    /// The offered rate in stored bytes.
    bytes_per_second: Option<f64>,
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    #[serde(skip)]
    keeps_up: bool,
}

/// Returns a scenario for each distinct rate, in ascending order.
pub(crate) fn scenarios(
    workload: &Workload,
    mut rates: Vec<usize>,
) -> Result<Vec<(crate::scenario::Scenario, Option<Sweep>)>> {
    if matches!(workload.sync, SyncPolicy::Never | SyncPolicy::AtEnd) {
        let remedy = "use --sync always, a batch count (100) or an interval (10ms)";
        let sync = workload.sync;
        return Err(
            format!("with --sync {sync}, the page cache hides the backlog from --rates; {remedy}").into()
        );
    }

    rates.sort_unstable();
    rates.dedup();

    let mut scenarios = Vec::new();
    for rate in rates {
        let paced = Workload { rate: Some(rate as f64), ..workload.clone() };
        let mut scenario = paced.scenario(&format!("load-{rate}"))?;
        scenario.syncs_per_slice = Some(SYNCS_PER_SLICE);
        scenarios.push((scenario, Some(Sweep { axis: Axis::Rate, value: rate })));
    }
    Ok(scenarios)
}

/// Returns the scenarios of the sweep with their rates, in ascending order. It includes those without figures.
fn steps(run: &Run) -> Vec<(usize, &Scenario)> {
    let rate = |scenario: &Scenario| Some(scenario.sweep.filter(|sweep| sweep.axis == Axis::Rate)?.value);

    let mut steps = Vec::from_iter(run.scenarios.iter().filter_map(|one| Some((rate(one)?, one))));
    steps.sort_by_key(|&(rate, _)| rate);
    steps
}

impl<'a> Capacity<'a> {
    /// Returns `None` if the run has measured no rate.
    pub(crate) fn of(run: &'a Run) -> Option<Capacity<'a>> {
        let steps = steps(run);
        let (_, first) = steps.iter().find(|(_, scenario)| !run.tiny && !scenario.candidates().is_empty())?;

        let curve = |(column, candidate): (&'a str, &'a Candidate)| {
            let backend = if candidate.reference.is_some() { candidate.label.as_str() } else { column };
            let points = steps.iter().map(|&(rate, scenario)| Point::of(run, rate, scenario, column));
            Curve::new(backend, column, points.collect())
        };
        Some(Capacity { rule: RULE, backends: charts::plotted(first).into_iter().map(curve).collect() })
    }
}

impl<'a> Curve<'a> {
    fn new(backend: &'a str, column: &'a str, points: Vec<Point>) -> Curve<'a> {
        debug_assert!(points.is_sorted_by_key(|point| point.rate));

        let (sustained, others) = points.split_at(points.iter().take_while(|point| point.keeps_up).count());

        let sustained_rate = sustained.last().map(|point| point.rate);
        let overloaded = others.first().filter(|point| point.completed_share.is_some());
        let overloaded_rate = overloaded.map(|point| point.rate);
        Curve { backend, column, sustained_rate, overloaded_rate, points }
    }

    fn point(&self, rate: Option<usize>) -> Option<&Point> {
        self.points.iter().find(|point| Some(point.rate) == rate)
    }
}

impl Point {
    fn of(run: &Run, rate: usize, scenario: &Scenario, column: &str) -> Point {
        let plotted = charts::plotted(scenario);
        let candidate = plotted.iter().find(|(name, _)| *name == column).map(|&(_, candidate)| candidate);

        let completed = candidate.and_then(|one| Summary::of(&Vec::from_iter(one.rates())));
        let completed_share =
            completed.map(|completed| completed.median / rate as f64).filter(|share| share.is_finite());

        let delay_growth = candidate.and_then(|one| Some(one.details.delay_growth?.median));
        let slice = scenario.plan.unwrap_or(run.plan).slice.as_secs_f64();
        let two_syncs = run.environment.sync_us.map_or(0.0, |us| 2.0 * us.median / 1e6);
        let needed = match delay_growth {
            Some(growth) if growth > GROWTH_MAX => 1.0 - GROWTH_MAX,
            Some(_) if run.shares_syncs => COMPLETED_MIN,
            _ => (slice / (slice + two_syncs)).clamp(COMPLETED_MIN, 1.0 - GROWTH_MAX),
        };

        let percentiles = candidate.map_or(&[][..], |one| &one.details.latency_percentiles_us);
        let latency = |percentile| percentiles.iter().find(|(p, _)| *p == percentile).map(|&(_, us)| us);
        Point {
            rate,
            completed_share,
            delay_growth,
            bytes_per_second: candidate.and_then(Candidate::bytes_per_unit).map(|bytes| bytes * rate as f64),
            p50_us: latency(50.0),
            p99_us: latency(99.0),
            keeps_up: completed_share.is_some_and(|share| share >= needed),
        }
    }
}
