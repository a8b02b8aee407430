//! SVG charts. The background is transparent, and the colours suit light and dark pages.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::program::Result;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::units::Unit;
use crate::scenario::Category;
use crate::stats::Summary;

pub(crate) type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

pub(crate) const WIDTH: u32 = 400;
pub(crate) const PANEL_WIDTH: u32 = 300;
const PLOT_HEIGHT: u32 = 220;
const ROW_HEIGHT: u32 = 22;
const TITLE_HEIGHT: u32 = 30;
/// A bar has its label above it, where even the longest name of a backend fits.
const BAR_HEIGHT: u32 = 38;
const VALUE_WIDTH: u32 = 80;
const LABEL_CHARS: usize = 42;
const BARE_LOOP: &str = "bare loop";
/// The colour of text and whiskers. `report.css` overrides it by value.
pub(crate) const INK: RGBColor = RGBColor(0x73, 0x7C, 0x88);

/// A named line with an optional value at each tick.
pub(crate) type Series<'a> = (&'a str, Vec<Option<Summary>>);

/// Returns the candidates to plot with their labels: the backends and the fastest bare loop.
pub(crate) fn plotted(scenario: &Scenario) -> Vec<(&str, &Candidate)> {
    if scenario.category() == Category::Other {
        return scenario.candidates().iter().map(|c| (c.column.as_str(), c)).collect();
    }
    scenario
        .backends()
        .map(|c| (c.column.as_str(), c))
        .chain(scenario.bare_loop().map(|c| (BARE_LOOP, c)))
        .collect()
}

/// Draws one metric of a scenario as bars with intervals. Returns `None` if it was not measured.
pub(crate) fn bars(
    scenario: &Scenario,
    metric: fn(&Candidate) -> Option<Summary>,
    format: &dyn Fn(f64) -> String,
) -> Result<Option<String>> {
    let measured = scenario.candidates().iter().any(|candidate| metric(candidate).is_some());
    measured
        .then(|| svg((WIDTH, height(scenario)), |area| draw_bars(area, scenario, metric, format)))
        .transpose()
}

/// Draws the workloads in which the backends differ most as one standalone image, or all if the run lacks one of those.
pub(crate) fn overview(run: &Run) -> Result<String> {
    const HEADLINES: [&str; 3] = ["mixed", "uncached-reads", "cached-lookups"];

    let find = |name| run.measured().find(|scenario| scenario.name == name);
    let headlines: Option<Vec<_>> = HEADLINES.into_iter().map(find).collect();
    let scenarios = headlines.unwrap_or_else(|| run.measured().collect());

    let titles = Vec::from_iter(scenarios.iter().map(|one| format!("{} ({})", one.title(), one.unit.name())));
    let size = (PANEL_WIDTH, scenarios.iter().map(|scenario| height(scenario)).max().unwrap_or(0));
    let caption = "Rates are medians with 95 % intervals. A latency is the p99 of all appends. Each panel has its own scale.";
    panels(&titles, HEADLINES.len() as u32, size, caption, |index, area| {
        let scenario = scenarios[index];
        draw_bars(area, scenario, Candidate::figure, &|value| scenario.unit.format(value))
    })
}

/// Returns a standalone image with a panel for each title. `draw` gets the index of a panel and an area of the given size.
pub(crate) fn panels(
    titles: &[String],
    columns: u32,
    (width, height): (u32, u32),
    caption: &str,
    draw: impl Fn(usize, &Area<'_>) -> Result<()>,
) -> Result<String> {
    const GAP: u32 = 24;

    let height = height + TITLE_HEIGHT;
    let corner = |index: u32| (index % columns * (width + GAP), index / columns * (height + GAP));
    let bottom = (titles.len() as u32).div_ceil(columns) * (height + GAP);

    svg((columns * (width + GAP), bottom + ROW_HEIGHT), |area| {
        let bold = ("sans-serif", 17, FontStyle::Bold).into_font().color(&INK);
        for (index, title) in titles.iter().enumerate() {
            let panel = area.clone().shrink(corner(index as u32), (width, height));
            let (head, body) = panel.split_vertically(TITLE_HEIGHT);
            head.draw_text(title, &bold, (2, 8))?;
            draw(index, &body)?;
        }

        Ok(area.draw_text(caption, &font(HPos::Left), (2, bottom as i32))?)
    })
}

/// Draws lines over evenly spaced ticks, on a logarithmic value axis.
pub(crate) fn lines(ticks: &[String], series: &[Series<'_>], unit: Unit) -> Result<Option<String>> {
    let image = |_| svg((WIDTH, lines_height(series)), |area| draw_lines(area, ticks, series, unit));
    value_range(ticks, series).map(image).transpose()
}

pub(crate) fn lines_height(series: &[Series<'_>]) -> u32 {
    PLOT_HEIGHT + ROW_HEIGHT * series.len() as u32
}

/// Returns the lowest and the highest value, or `None` if there is no line to draw.
pub(crate) fn value_range(ticks: &[String], series: &[Series<'_>]) -> Option<(f64, f64)> {
    let ranges = series.iter().flat_map(|(_, values)| values).flatten().map(bounds);
    let range = ranges.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
    range.filter(|(low, high)| ticks.len() > 1 && low <= high)
}

pub(crate) fn draw_lines(area: &Area<'_>, ticks: &[String], series: &[Series<'_>], unit: Unit) -> Result<()> {
    let Some((low, high)) = value_range(ticks, series) else { return Ok(()) };
    let log = |value: f64| value.clamp(1e-3, 1e15).log10();

    let (plot, legend) = area.split_vertically(PLOT_HEIGHT);
    let mut chart = ChartBuilder::on(&plot)
        .margin_top(8)
        .margin_right(24)
        .x_label_area_size(30)
        .y_label_area_size(VALUE_WIDTH + 4)
        .build_cartesian_2d(0..ticks.len() - 1, log(low) - 0.05..log(high) + 0.05)?;
    chart
        .configure_mesh()
        .light_line_style(TRANSPARENT)
        .bold_line_style(INK.mix(0.15))
        .axis_style(INK.mix(0.4))
        .label_style(font(HPos::Left))
        .y_labels(6)
        .x_label_formatter(&|&x| ticks.get(x).cloned().unwrap_or_default())
        .y_label_formatter(&|&y| unit.format(10_f64.powf(y)))
        .draw()?;
    for (index, (name, values)) in (0..).zip(series) {
        let style = colour(name).stroke_width(2);
        let points = || values.iter().enumerate().filter_map(|(x, value)| Some((x, (*value)?)));
        chart.draw_series(LineSeries::new(points().map(|(x, value)| (x, log(value.median))), style))?;
        let whiskers = points().map(|(x, value)| (x, bounds(&value)));
        chart.draw_series(
            whiskers.map(|(x, (low, high))| PathElement::new([(x, log(low)), (x, log(high))], style)),
        )?;
        let (x, y) = (4, index * ROW_HEIGHT as i32 + 10);
        legend.draw(&Rectangle::new([(x, y - 3), (x + 16, y + 3)], style.filled()))?;
        legend.draw_text(&shorten(name, LABEL_CHARS), &font(HPos::Left), (x + 22, y))?;
    }
    Ok(())
}

pub(crate) fn draw_bars(
    area: &Area<'_>,
    scenario: &Scenario,
    metric: fn(&Candidate) -> Option<Summary>,
    format: &dyn Fn(f64) -> String,
) -> Result<()> {
    let rows = plotted(scenario);
    let right = area.dim_in_pixel().0 as i32 - 1;
    let max = rows.iter().filter_map(|(_, c)| metric(c)).map(|value| bounds(&value).1).fold(1.0, f64::max);
    let mut chart = ChartBuilder::on(area)
        .margin_left(2)
        .margin_right(VALUE_WIDTH)
        .build_cartesian_2d(0.0..max, -(rows.len() as f64)..0.0)?;
    for (index, (label, candidate)) in rows.iter().enumerate() {
        let y = -(index as f64) - 0.72;
        let middle = chart.backend_coord(&(0.0, y)).1 - area.get_base_pixel().1;
        area.draw_text(&shorten(label, LABEL_CHARS), &font(HPos::Left), (2, middle - 17))?;
        let Some(value) = metric(candidate) else { continue };
        area.draw_text(&format(value.median), &font(HPos::Right), (right, middle))?;
        let fill = colour(if candidate.reference.is_some() { label } else { BARE_LOOP }).filled();
        chart.draw_series([Rectangle::new(
            [(0.0, y + 0.18), (value.median.clamp(0.0, max), y - 0.18)],
            fill,
        )])?;
        if let Some(interval) = value.interval {
            let [low, high] = [interval.low, interval.high].map(|x| x.clamp(0.0, max));
            let cap = |x| [(x, y - 0.1), (x, y + 0.1)];
            chart.draw_series(
                [cap(low), [(low, y), (high, y)], cap(high)].map(|path| PathElement::new(path, INK)),
            )?;
        }
    }
    Ok(())
}

pub(crate) fn svg(size: (u32, u32), draw: impl FnOnce(&Area<'_>) -> Result<()>) -> Result<String> {
    let mut text = String::new();
    let area = SVGBackend::with_string(&mut text, size).into_drawing_area();
    draw(&area)?;
    area.present()?;
    drop(area);
    Ok(text)
}

pub(crate) fn height(scenario: &Scenario) -> u32 {
    plotted(scenario).len() as u32 * BAR_HEIGHT
}

fn bounds(value: &Summary) -> (f64, f64) {
    value.interval.map_or((value.median, value.median), |interval| (interval.low, interval.high))
}

pub(crate) fn font(align: HPos) -> TextStyle<'static> {
    ("sans-serif", 15).into_font().color(&INK).pos(Pos::new(align, VPos::Center))
}

/// Elides the middle of a long label, because backends tend to differ at either end.
pub(crate) fn shorten(label: &str, max_chars: usize) -> String {
    let chars: Vec<char> = label.chars().collect();
    if chars.len() <= max_chars {
        return label.into();
    }
    let keep = max_chars / 2 - 1;
    chars[..keep].iter().chain(&['…']).chain(&chars[chars.len() - keep..]).collect()
}

/// Gives a backend the same hue in every chart, and a fainter shade for plain `std` and for other options.
fn colour(label: &str) -> RGBAColor {
    let hue = match label.split(',').next().unwrap_or(label) {
        "std" | "default" => RGBColor(0x5B, 0xA3, 0xF5),
        "uring" => RGBColor(0xF0, 0xA5, 0x3A),
        "std+direct" => RGBColor(0x3F, 0xC2, 0x9A),
        "uring+direct" => RGBColor(0xE5, 0x86, 0xB8),
        "mmap" => RGBColor(0xE0, 0x6C, 0x5A),
        BARE_LOOP => RGBColor(0xAA, 0xB2, 0xBD),
        _ => RGBColor(0xA3, 0x93, 0xF0),
    };
    hue.mix(if label == "std" || label.contains(',') { 0.55 } else { 1.0 })
}
