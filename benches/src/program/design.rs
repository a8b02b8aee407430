//! The answer of `--design`: each of Kafka's choices next to its alternative, as a table and as charts.

use indicatif::HumanBytes;
use maud::{Markup, html};

use crate::program::model::{Candidate, Run, Scenario};
use crate::program::table::Table;
use crate::program::units::{self, Unit};
use crate::program::{Result, charts, html as page};
use crate::stats::{Interval, Summary};

pub(crate) const TITLE: &str = "Why is Kafka's design fast here?";

const LEGEND: &str = "Ratios are medians of paired rounds. Brackets are 95 % intervals, which need six rounds. The CPU time \
    includes the receiver. Sizes are per GiB of the log.";
const COLUMNS: u32 = 3;

/// One figure of a scenario. It has a chart, and a row for each candidate but the reference.
struct Metric {
    scenario: &'static str,
    label: &'static str,
    caption: &'static str,
    value: fn(&Candidate) -> Option<Summary>,
    format: fn(f64) -> String,
    /// Returns how many times better a candidate is than the reference, which is the second argument.
    gain: fn(&Candidate, &Candidate) -> Option<Summary>,
    /// The words for a gain and for a loss.
    words: [&'static str; 2],
}

const fn throughput(scenario: &'static str, label: &'static str, caption: &'static str) -> Metric {
    Metric {
        scenario,
        label,
        caption,
        value: Candidate::figure,
        format: |rate| Unit::Bytes.format(rate),
        gain: |candidate, _| candidate.ratio,
        words: ["faster", "slower"],
    }
}

const METRICS: [Metric; 6] = [
    throughput("design-writes", "Synced writes", "Synced writes (higher is better)"),
    throughput("design-cache", "Reads", "Reads (higher is better)"),
    throughput("design-sendfile", "Sending", "Sending (higher is better)"),
    Metric {
        scenario: "design-sendfile",
        label: "CPU per GiB sent",
        caption: "CPU per GiB sent (lower is better)",
        value: |candidate| {
            candidate.details.cpu_seconds_per_gib.map(|seconds| convert(seconds, |seconds| seconds * 1e6))
        },
        format: |us| Unit::Arrivals.format(us),
        gain: |candidate, _| candidate.cpu_ratio,
        words: ["cheaper", "costlier"],
    },
    Metric {
        scenario: "design-index",
        label: "Index size",
        caption: "Index per GiB (lower is better)",
        value: |candidate| Summary::of(&[candidate.details.index_bytes_per_gib?]),
        format: |bytes| HumanBytes(bytes as u64).to_string(),
        gain: |sparse, dense| {
            Summary::of_ratios(dense.details.index_bytes_per_gib, sparse.details.index_bytes_per_gib)
        },
        words: ["smaller", "larger"],
    },
    Metric {
        scenario: "design-index",
        label: "Lookup time",
        caption: "Lookup time (lower is better)",
        value: |candidate| candidate.figure().map(|rate| convert(rate, |rate| 1e9 / rate)),
        format: |ns| Unit::Arrivals.format(ns / 1e3),
        gain: |candidate, _| candidate.ratio,
        words: ["faster", "slower"],
    },
];

/// Returns whether [`table`] shows the scenario.
pub(crate) fn includes(scenario: &Scenario) -> bool {
    METRICS.iter().any(|metric| metric.scenario == scenario.name)
}

/// Returns the comparisons, or `None` if the run has none. A note gives the reason for each one that is missing.
pub(crate) fn table(run: &Run) -> Option<Table> {
    let mut table = Table::new(["", "Kafka's way", "the alternative", "Kafka's way is"]);

    for (metric, scenario) in selected(run) {
        let Some(reference) = scenario.bare_loop() else {
            table.row([metric.label, "-", "-", "not measured"].map(String::from));
            continue;
        };

        for candidate in scenario.backends() {
            let result = metric.result(candidate, reference);
            table.row([metric.label.to_owned(), metric.cell(candidate), metric.cell(reference), result]);
        }
    }

    if table.rows.is_empty() {
        return None;
    }
    if run.measured().any(includes) {
        table.notes.push(LEGEND.to_owned());
    }
    for scenario in run.scenarios.iter().filter(|scenario| includes(scenario)) {
        let name = &scenario.name;
        table.notes.extend(scenario.skipped.as_ref().map(|why| format!("{name} cannot be measured: {why}.")));
        // The reason can contain a path, which `figures.md` must not have.
        table.notes.extend(scenario.failed.as_ref().map(|_| format!("{name} did not finish.")));
    }
    Some(table)
}

/// Returns the section of the HTML report, which is empty without a table.
pub(crate) fn section(run: &Run) -> Result<Markup> {
    let Some(table) = table(run) else { return Ok(html! {}) };

    Ok(html! {
        h2 { (TITLE) }
        section.card {
            (page::table(&table))
            div.grid { @for (metric, scenario) in selected(run) {
                (page::figure(metric.caption, charts::bars(scenario, metric.value, &metric.format)?))
            } }
        }
    })
}

/// Draws all comparisons as one image. Returns `None` if none was measured.
pub(crate) fn chart(run: &Run) -> Result<Option<String>> {
    let panels = Vec::from_iter(selected(run).filter(|(_, scenario)| !scenario.candidates().is_empty()));
    let Some(height) = panels.iter().map(|(_, scenario)| charts::height(scenario)).max() else {
        return Ok(None);
    };

    let titles = Vec::from_iter(panels.iter().map(|(metric, _)| metric.caption.to_owned()));
    let caption = "Kafka's way is purple, and the alternative is grey. Medians with 95 % intervals. Each panel has its own scale.";
    let image = charts::panels(&titles, COLUMNS, (charts::PANEL_WIDTH, height), caption, |index, area| {
        let (metric, scenario) = panels[index];
        charts::draw_bars(area, scenario, metric.value, &metric.format)
    });
    image.map(Some)
}

/// Returns the metrics whose scenario is part of the run, even if it was skipped.
fn selected(run: &Run) -> impl Iterator<Item = (&'static Metric, &Scenario)> {
    METRICS.iter().filter(|_| !run.tiny).filter_map(|metric| {
        let scenario = run.scenarios.iter().find(|scenario| scenario.name == metric.scenario)?;
        Some((metric, scenario))
    })
}

impl Metric {
    fn cell(&self, candidate: &Candidate) -> String {
        let value = (self.value)(candidate).map_or("-".into(), |value| (self.format)(value.median));
        format!("{}: {value}", candidate.label)
    }

    fn result(&self, candidate: &Candidate, reference: &Candidate) -> String {
        let Some(gain) = (self.gain)(candidate, reference) else { return "-".into() };
        let [better, worse] = self.words;

        if gain.interval.is_some_and(|Interval { low, high, .. }| (low..=high).contains(&1.0)) {
            return format!("not decided: {}", units::interval(Some(gain)));
        }

        let (factor, word) =
            if gain.median < 1.0 { (convert(gain, f64::recip), worse) } else { (gain, better) };
        format!("{} times {word}", units::interval(Some(factor)))
    }
}

/// Converts a summary to another unit with a function that rises or falls throughout.
fn convert(summary: Summary, to: fn(f64) -> f64) -> Summary {
    let interval = summary.interval.map(|interval| {
        let (a, b) = (to(interval.low), to(interval.high));
        Interval { low: a.min(b), high: a.max(b), ..interval }
    });
    Summary { median: to(summary.median), interval, ..summary }
}
