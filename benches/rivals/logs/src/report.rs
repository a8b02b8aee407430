//! Markdown output.

use std::path::Path;
use std::{fs, io};

use crate::Args;
use crate::candidates::{Entry, kafka};
use crate::environment::Environment;
use crate::measure::{Measured, Sample};
use crate::rows::Row;
use crate::stats::Summary;

/// The start of a section marker. `kseg-bench --render` keeps marked sections.
const SECTION: &str = "\n<!-- section: ";

/// Describes the machine and the build, which all sections share.
pub(crate) fn machine(args: &Args, environment: &Environment) -> String {
    let Environment { cores, kernel, profile, mount, .. } = environment;
    let [cpu, rustc] =
        [&environment.cpu, &environment.rustc].map(|text| text.as_deref().unwrap_or("unknown"));
    format!(
        "Measured by `kseg-bench-logs` on {cpu}, {cores} cores, `{kernel}` and {}. Built with {rustc}, {profile}. \
         Backend: `{}`. Figures are medians, with 95 % intervals in brackets. Ratios are paired by round.\n",
        mount.kind,
        args.backend.as_deref().unwrap_or("default"),
    )
}

pub(crate) fn header(args: &Args, environment: &Environment, title: &str, rounds: u16) -> String {
    let commit = environment.commit.as_deref().unwrap_or("unknown");
    let rounds = match rounds {
        1 => format!("One round at {commit}"),
        2..6 => format!("{rounds} rounds at {commit}, too few for an interval"),
        _ => format!("{rounds} rounds at {commit}"),
    };
    let sync_us = cell(environment.sync_us);
    let mut text = format!("## {title}\n\n{rounds}. A sync after a 4 KiB append took {sync_us} us.\n");
    for (applies, warning) in [
        (
            args.tiny || cfg!(debug_assertions),
            "This is a tiny or debug run. The figures are not representative.",
        ),
        (environment.sync_is_noop(), "Sync does nothing on this file system."),
        (environment.cpu_usage.is_some_and(|usage| usage > 0.2), "The machine was busy before the run."),
    ] {
        text.extend(applies.then(|| format!("\n> {warning}\n")));
    }
    text
}

pub(crate) fn table(args: &Args, measured: &Measured) -> String {
    let Measured { row, entries, samples } = measured;
    let Row { name, about, subject, .. } = row;
    let mut text = format!(
        "\n### {name}\n\n{about}. Each candidate runs for at least {:?} per round.\n\n\
         | Candidate | Method | k records/s | CPU ns/record | p99 ms | {subject} / candidate |\n\
         |---|---|---|---|---|---|\n",
        args.seconds.unwrap_or(row.time),
    );
    for (Entry { name, about, .. }, own) in entries.iter().zip(samples) {
        let figures = [
            summary(own.iter().map(|sample| sample.records_per_second / 1e3)),
            summary(own.iter().map(|sample| sample.cpu_ns_per_record)).filter(|_| *name != kafka::NAME),
            summary(own.iter().filter_map(|sample| sample.p99_ms)),
            ratio(measured.of(subject), own, |sample| sample.records_per_second).filter(|_| name != subject),
        ];
        text += &format!("| {name} | {about} | {} |\n", figures.map(cell).join(" | "));
    }
    text
}

/// Returns the ratio of two candidates' figures, paired by round.
pub(crate) fn ratio(a: &[Sample], b: &[Sample], figure: fn(&Sample) -> f64) -> Option<Summary> {
    summary(a.iter().zip(b).map(|(a, b)| figure(a) / figure(b)))
}

pub(crate) fn summary(values: impl Iterator<Item = f64>) -> Option<Summary> {
    Summary::of(&values.collect::<Vec<_>>())
}

pub(crate) fn cell(summary: Option<Summary>) -> String {
    let Some(summary) = summary else { return "-".into() };
    let decimals = usize::from(summary.median < 100.0) + usize::from(summary.median < 10.0);
    format!("{summary:.decimals$}")
}

/// Returns the median of `values` without its interval.
pub(crate) fn median_cell(values: impl Iterator<Item = f64>) -> String {
    cell(summary(values).map(|one| Summary { interval: None, ..one }))
}

/// Replaces the section `name` of a page, or appends it. A section ends at the next marker.
pub(crate) fn update(path: &Path, name: &str, section: &str) -> io::Result<()> {
    let (page, marker) = (fs::read_to_string(path)?, format!("{SECTION}{name} -->"));
    let (before, rest) = page.split_once(&marker).unwrap_or((&page, ""));
    let after = rest.find(SECTION).map_or("", |start| &rest[start..]);
    fs::write(path, format!("{before}{marker}\n\n{section}{after}"))
}
