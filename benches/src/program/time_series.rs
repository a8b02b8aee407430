//! SVG charts of continuous runs: one panel per candidate, all with the same axes.

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::program::Result;
use crate::program::charts::{Area, INK, font, shorten, svg};
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::units::{self, Unit};
use crate::scenario::Category;
use crate::series::{Point, Series};

const PANEL_HEIGHT: u32 = 104;
const HEADING_HEIGHT: u32 = 26;
const HEADING_CHARS: usize = 42;
const AXIS_WIDTH: u32 = 70;
const LINE_HEIGHT: u32 = 24;
/// Longer series are reduced to the worst value of each group of points.
const MAX_POINTS: usize = 600;
const BLUE: RGBColor = RGBColor(0x2F, 0x86, 0xE8);
const ORANGE: RGBColor = RGBColor(0xE8, 0x8B, 0x1A);
const GREEN: RGBColor = RGBColor(0x2A, 0xA8, 0x80);
const ROLL: RGBColor = RGBColor(0xB0, 0x6C, 0xD8);

type Line = (&'static str, RGBColor, fn(&Point) -> Option<f64>);

/// The contents of one chart.
pub(crate) struct Metric {
    pub(crate) caption: &'static str,
    lines: &'static [Line],
    logarithmic: bool,
    worst: fn(f64, f64) -> f64,
    format: fn(f64) -> String,
}

pub(crate) const METRICS: [Metric; 4] = [
    Metric {
        caption: "Append latency over time, log scale",
        lines: &[("max", ORANGE, |p| p.max_us), ("p99", BLUE, |p| p.p99_us), ("p50", GREEN, |p| p.p50_us)],
        logarithmic: true,
        worst: f64::max,
        format: |us| whole(&Unit::Arrivals.format(us)),
    },
    Metric {
        caption: "Throughput of all writers over time",
        lines: &[("throughput", BLUE, |p| Some(p.bytes_per_second + p.neighbour_bytes_per_second))],
        logarithmic: false,
        worst: f64::min,
        format: |rate| whole(&Unit::Bytes.format(rate)),
    },
    Metric {
        caption: "Dirty page cache of the machine over time",
        lines: &[("dirty", BLUE, |p| p.dirty_bytes.map(|bytes| bytes as f64))],
        logarithmic: false,
        worst: f64::max,
        format: |bytes| whole(&Unit::Bytes.format(bytes)).replace("/s", ""),
    },
    Metric {
        caption: "CPU cores used by the process over time",
        lines: &[("cores", BLUE, |p| Some(p.cpu_cores))],
        logarithmic: false,
        worst: f64::max,
        format: units::digits,
    },
];

/// Removes a fraction of zeros from a number with a unit.
fn whole(text: &str) -> String {
    text.replace(".00 ", " ").replace(".0 ", " ")
}

/// Draws the latency of the mixed workload, or else of the first continuous one, as a standalone image.
pub(crate) fn latency(run: &Run) -> Result<Option<String>> {
    let mut scenarios = run.in_category(Category::Mixed).chain(run.measured());
    let Some(scenario) = scenarios.find(|scenario| scenario.is_continuous()) else { return Ok(None) };
    let title = format!("{}: append latency over time, log scale", scenario.title());
    draw(scenario, &METRICS[0], 848, Some(&title))
}

/// Draws one metric of a scenario. Returns `None` if it has no time series.
pub(crate) fn draw(
    scenario: &Scenario,
    metric: &Metric,
    width: u32,
    title: Option<&str>,
) -> Result<Option<String>> {
    let candidates: Vec<_> = scenario.candidates().iter().filter(|c| !c.details.series.is_empty()).collect();
    let points = candidates.iter().flat_map(|c| &c.details.series).flat_map(|series| &series.points);
    let values = points.flat_map(|point| metric.lines.iter().filter_map(|line| line.2(point)));
    let Some((low, high)) = values.map(|value| (value, value)).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    else {
        return Ok(None);
    };
    let duration =
        candidates.iter().map(|c| c.details.series.iter().map(length).sum::<f64>()).fold(1e-3, f64::max);
    let axes = Axes { metric, duration: duration.min(1e9), ticks: ticks(metric, low, high) };
    let top = LINE_HEIGHT * (1 + u32::from(title.is_some()));
    let bottom = top + PANEL_HEIGHT * candidates.len() as u32;
    let image = svg((width, bottom + LINE_HEIGHT), |area| {
        if let Some(title) = title {
            area.draw_text(title, &("sans-serif", 17, FontStyle::Bold).into_font().color(&INK), (2, 4))?;
        }
        legend(area, metric, top as i32 - 12, &candidates[0].details.series)?;
        for (index, candidate) in (0..).zip(&candidates) {
            let panel = area.clone().shrink((0, top + index * PANEL_HEIGHT), (width, PANEL_HEIGHT));
            axes.panel(&panel, candidate)?;
        }
        let step = round_up(axes.duration / 7.0);
        for seconds in
            (0..).map(|n| f64::from(n) * step).take_while(|&seconds| seconds <= axes.duration * 1.001)
        {
            let x = AXIS_WIDTH as i32 + (seconds / axes.duration * f64::from(width - AXIS_WIDTH - 16)) as i32;
            let label = format!("{} s", (seconds * 1e3).round() / 1e3);
            area.draw_text(&label, &font(HPos::Center), (x, bottom as i32 + 10))?;
        }
        Ok(())
    });
    image.map(Some)
}

fn length(series: &Series) -> f64 {
    series.points.last().map_or(0.0, |point| point.seconds.max(0.0))
}

/// Returns the next number of the sequence 1, 2, 5, 10 at any scale.
fn round_up(value: f64) -> f64 {
    let scale = 10_f64.powf(value.log10().floor());
    scale * [1.0, 2.0, 5.0].into_iter().find(|factor| factor * scale >= value).unwrap_or(10.0)
}

/// Returns at most four values that span the data, as they are plotted.
fn ticks(metric: &Metric, low: f64, high: f64) -> Vec<f64> {
    let (first, last, step) = if metric.logarithmic {
        let first = low.clamp(1.0, 1e12).log10().floor();
        let last = high.clamp(1.0, 1e12).log10().ceil().max(first + 1.0);
        (first, last, ((last - first) / 3.0).ceil())
    } else {
        let last = high.clamp(0.01, 1e15);
        (0.0, last, round_up(last / 3.0))
    };
    (0..=((last - first) / step).ceil() as u32).map(|n| first + f64::from(n) * step).collect()
}

fn legend(area: &Area<'_>, metric: &Metric, y: i32, series: &[Series]) -> Result<()> {
    let lines = metric.lines.iter().map(|line| (line.0, line.1.mix(1.0), (14, 1)));
    let ramp = series.iter().any(|series| series.ramp_seconds > 0.0).then(|| ("ramp", INK.mix(0.2), (14, 6)));
    let mut x = 2;
    for (name, colour, (width, half)) in lines.chain([("roll", ROLL.mix(1.0), (2, 6))]).chain(ramp) {
        area.draw(&Rectangle::new([(x, y - half), (x + width, y + half)], colour.filled()))?;
        area.draw_text(name, &font(HPos::Left), (x + width + 5, y))?;
        x += width + 22 + 6 * name.len() as i32;
    }
    Ok(())
}

struct Axes<'a> {
    metric: &'a Metric,
    duration: f64,
    ticks: Vec<f64>,
}

impl Axes<'_> {
    /// Draws the rounds of a candidate end to end.
    fn panel(&self, area: &Area<'_>, candidate: &Candidate) -> Result<()> {
        let Metric { lines, logarithmic, worst, format, .. } = *self.metric;
        let (low, high) = (self.ticks[0], self.ticks[self.ticks.len() - 1]);
        let bold = ("sans-serif", 15, FontStyle::Bold)
            .into_font()
            .color(&INK)
            .pos(Pos::new(HPos::Left, VPos::Center));
        area.draw_text(&shorten(&candidate.column, HEADING_CHARS), &bold, (AXIS_WIDTH as i32, 15))?;
        let mut chart = ChartBuilder::on(area)
            .margin_left(AXIS_WIDTH)
            .margin_right(16)
            .margin_top(HEADING_HEIGHT)
            .margin_bottom(4)
            .build_cartesian_2d(0.0..self.duration, low..high)?;
        for &tick in &self.ticks {
            let y = chart.backend_coord(&(0.0, tick)).1 - area.get_base_pixel().1;
            let label = format(if logarithmic { 10_f64.powf(tick) } else { tick });
            area.draw_text(&label, &font(HPos::Right), (AXIS_WIDTH as i32 - 6, y))?;
            chart.draw_series([PathElement::new([(0.0, tick), (self.duration, tick)], INK.mix(0.15))])?;
        }
        let height = |value: f64| (if logarithmic { value.max(1.0).log10() } else { value }).clamp(low, high);
        let mut start = 0.0;
        for series in &candidate.details.series {
            let x = |seconds: f64| (start + seconds).clamp(0.0, self.duration);
            let ramp = [(x(0.0), high), (x(series.ramp_seconds), low)];
            chart.draw_series(
                (series.ramp_seconds > 0.0).then(|| Rectangle::new(ramp, INK.mix(0.12).filled())),
            )?;
            let roll = |&at: &f64| {
                PathElement::new([(x(at), low), (x(at), low + (high - low) / 7.0)], ROLL.stroke_width(2))
            };
            chart.draw_series(
                series.rolls.iter().step_by(series.rolls.len().div_ceil(MAX_POINTS).max(1)).map(roll),
            )?;
            let step = length(series) / series.points.len().max(1) as f64;
            for (_, colour, value) in lines {
                let groups = series.points.chunks(series.points.len().div_ceil(MAX_POINTS).max(1));
                let points = groups.filter_map(|group| {
                    Some((
                        x(group[0].seconds - step / 2.0),
                        height(group.iter().filter_map(value).reduce(worst)?),
                    ))
                });
                chart.draw_series(LineSeries::new(points, colour.stroke_width(2)))?;
            }
            start += length(series);
        }
        Ok(())
    }
}
