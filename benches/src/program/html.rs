//! The HTML report: one offline file without scripts. `maud` escapes the text, and `plotters` the chart labels.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use crate::program::baseline::Changes;
use crate::program::comparison::{self, Lines};
use crate::program::field::Decision;
use crate::program::layer::LayerAdvice;
use crate::program::model::{Axis, Candidate, Run, Scenario};
use crate::program::recommendation::{Recommendation, Status};
use crate::program::table::{Row, Table, Tone};
use crate::program::units::{self, Unit};
use crate::program::verdict::{self, Ranking};
use crate::program::{
    Result, capacity, charts, design, figures, interfaces, store_targets, summary, time_series,
};
use crate::scenario::Category;
use crate::stats::Summary;

pub(crate) fn render(run: &Run, changes: Option<&Changes>) -> Result<String> {
    let machine = &run.environment;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "kseg-bench: I/O backend comparison" }
                style { (PreEscaped(include_str!("report.css"))) }
            }
            body { main {
                h1 { "I/O backend comparison" }
                p.muted { "kseg-bench · " (machine.cores) " cores · " (machine.kernel) " · " (machine.mount.name()) }
                @for warning in summary::warnings(run) { p.warning { (warning) } }
                @for scenario in &run.scenarios {
                    @if let Some(reason) = &scenario.failed { p.warning { (scenario.name) " failed: " (reason) } }
                    @if let Some(reason) = &scenario.skipped { p.muted { (scenario.name) " was skipped: " (reason) } }
                }
                (answer(run)?)
                @if let Some(layer) = LayerAdvice::of(run) { p.card { (layer.text) } }
                @for figures in comparison::tables(run, Lines::Speed, usize::MAX) {
                    h2 { "All backends" }
                    div.card.comparison {
                        (table(&figures))
                        ul { @for line in interfaces::lines(run) { li { (line) } } }
                    }
                }
                (design::section(run)?)
                (capacity::section(run)?)
                @if let Some(targets) = store_targets::table(run) { h2 { "Targets for the store" } div.card { (table(&targets)) } }
                @for figures in comparison::tables(run, Lines::Activity, usize::MAX) {
                    details.card.comparison {
                        summary { "What each backend did: CPU time, delays, system calls and the device" }
                        (table(&Table { notes: summary::table_notes(run), ..figures }))
                    }
                }
                @if let Some(loops) = interfaces::bare_loops(run) { h2 { (interfaces::BARE_TITLE) } div.card { (table(&loops)) } }
                @if let Some(changes) = changes { h2 { "Changes since the baseline" } div.card { (table(&changes.table(run))) } }
                @for (category, heading) in summary::GROUPS.into_iter().chain([(Category::Other, "Other scenarios")]) {
                    @if run.in_category(category).next().is_some() { h2 { (heading) } }
                    @for scenario in run.in_category(category) { (section(run, scenario)?) }
                }
                (sweep(run, Axis::BatchKib, "Sustained throughput by batch size (KiB)")?)
                (sweep(run, Axis::Producers, "Durable appends by number of producers")?)
                (sweep(run, Axis::Partitions, "Appends with a consumer by number of partitions")?)
                (sweep(run, Axis::ReadsInFlight, "Cold reads by number of reads in flight")?)
                h2 { "Environment" }
                dl.card {
                    dt { "Directory" } dd { (machine.dir.display()) }
                    @for (name, value) in summary::setup(run, run.arguments.as_deref()) { dt { (name) } dd { (value) } }
                }
            } }
        }
    };
    Ok(page.into_string())
}

/// Returns the recommendation next to the chart of the first ranked row.
fn answer(run: &Run) -> Result<Markup> {
    let Some(Recommendation { advice, answer, status, code, by_program, .. }) = Recommendation::of(run)
    else {
        return Ok(html! {});
    };
    let first = Ranking::all(run)[0].scenario;

    Ok(html! {
        div.card.answer {
            div {
                h3 { "Recommendation for " (advice.workload) }
                p.choice.decided[status == Status::Decided] { (answer) }
                @for line in &advice.evidence { p { (line) } }
                @if let Some(code) = code { pre { code { (code) } } }
            }
            div.chart { h3 { (first.title()) } (main_chart(first)?) }
            div {
                ul { @for line in &by_program { li { (line) } } }
                p.muted { "The ratios here have 99 % intervals that allow for the repeated tests. Charts show the medians of rates with 95 % intervals, and the p99 of all appends." }
            }
        }
    })
}

fn main_chart(scenario: &Scenario) -> Result<Markup> {
    let unit = scenario.unit;
    let caption = match unit {
        Unit::Arrivals => "p99 latency, lower is better".into(),
        _ => format!("Throughput in {}, higher is better", unit.name()),
    };
    Ok(figure(&caption, charts::bars(scenario, Candidate::figure, &|value| unit.format(value))?))
}

fn cpu_chart(scenario: &Scenario) -> Result<Markup> {
    Ok(if scenario.counts_operations() {
        let bars = charts::bars(scenario, Candidate::cpu_per_operation, &|us| Unit::Arrivals.format(us))?;
        figure("CPU time per operation, lower is better", bars)
    } else {
        figure(
            "CPU seconds per GiB, lower is better",
            charts::bars(scenario, |one| one.details.cpu_seconds_per_gib, &units::digits)?,
        )
    })
}

fn section(run: &Run, scenario: &Scenario) -> Result<Markup> {
    let pooled =
        |c: &Candidate| c.details.latency_percentiles_us.iter().map(|&(_, us)| Summary::of(&[us])).collect();
    let latencies: Vec<_> =
        charts::plotted(scenario).into_iter().map(|(label, c)| (label, pooled(c))).collect();
    let percentiles = charts::lines(&summary::percentile_names(scenario), &latencies, Unit::Arrivals)?;
    Ok(html! { section.card {
        h3 {
            (scenario.title()) " "
            span.badge.best[verdict::decision(run, scenario) == Some(Decision::Faster)] { (verdict::best(run, scenario)) }
        }
        p.muted { code { (scenario.name) } " · " (scenario.description(run)) }
        div.grid {
            (main_chart(scenario)?)
            (figure("Latency percentiles over all rounds, log scale", percentiles))
            (cpu_chart(scenario)?)
            (figure("Page-cache growth per byte", charts::bars(scenario, |one| one.details.page_cache_growth, &units::digits)?))
        }
        @if let Some(figures) = figures::continuous(run, scenario) {
            (table(&figures))
            @if scenario.candidates().iter().any(|candidate| candidate.details.series.len() > 1) {
                p.muted { "The charts show the rounds end to end." }
            }
            div.grid.series { @for metric in &time_series::METRICS {
                (figure(metric.caption, time_series::draw(scenario, metric, charts::WIDTH, None)?))
            } }
        }
        details { summary { "All figures" } (table(&figures::details(scenario))) }
    } })
}

fn sweep(run: &Run, axis: Axis, title: &str) -> Result<Markup> {
    let (ticks, points): (Vec<_>, Vec<_>) = run
        .measured()
        .filter_map(|point| Some((point.sweep.filter(|sweep| sweep.axis == axis)?.value.to_string(), point)))
        .unzip();
    let Some(first) = points.first() else { return Ok(html! {}) };
    let value = |point, label| charts::plotted(point).iter().find(|(name, _)| *name == label)?.1.figure();
    let series: Vec<_> = charts::plotted(first)
        .into_iter()
        .map(|(label, _)| (label, points.iter().map(|point| value(point, label)).collect()))
        .collect();
    Ok(html! {
        h2 { (title) }
        section.card {
            (figure(&format!("Throughput in {}, log scale", first.unit.name()), charts::lines(&ticks, &series, first.unit)?))
            details {
                summary { "All figures" }
                @for point in &points { p { (point.about) } (table(&figures::details(point))) }
            }
        }
    })
}

pub(crate) fn figure(caption: &str, svg: Option<String>) -> Markup {
    html! { @if let Some(svg) = svg { figure { figcaption { (caption) } (PreEscaped(svg)) } } }
}

pub(crate) fn table(table: &Table) -> Markup {
    let class = |row, column| {
        table.tones.get(&(row, column)).map(|tone| match tone {
            Tone::Gain => "gain",
            Tone::Loss => "loss",
            Tone::Open => "open",
        })
    };
    html! {
        div.scroll tabindex="0" { table {
            thead { tr { @for name in &table.header { th scope="col" { (name) } } } }
            tbody { @for (index, row) in table.rows.iter().enumerate() { tr {
                @match row {
                    Row::Group(title) => th colspan=(table.header.len()) { (title) },
                    Row::Cells(cells) => { @for (column, cell) in cells.iter().enumerate() { td class=[class(index, column)] { (cell) } } },
                }
            } } }
        } }
        @for note in &table.notes { p.muted { (note) } }
    }
}
