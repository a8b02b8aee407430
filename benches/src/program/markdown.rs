//! `figures.md`: a summary of a run, without the machine's paths.

use std::collections::BTreeSet;

use crate::program::args::PATH_FLAGS;
use crate::program::model::{Candidate, Run, Scenario};
use crate::program::recommendation::{self, Recommendation};
use crate::program::table::{Row, Table};
use crate::program::units::{self, Unit};
use crate::program::{
    activity, brief, capacity, caveats, consumers, design, interfaces, store_targets, summary, verdict,
};

pub(crate) fn render(run: &Run) -> String {
    let mut arguments = run.arguments.clone();
    let paths = arguments.as_deref_mut().map(take_paths).unwrap_or_default();
    let mut text = String::from(
        "# Benchmark figures\n\nA ratio above 1 means that kseg is faster. Brackets are 95 % intervals, or 99 % in the advice. The sections come from \
         separate runs, so compare figures only within a section.\n\n## Backends\n",
    );
    for warning in summary::warnings(run) {
        text += &format!("\n> {warning}\n");
    }
    if let Some(Recommendation { advice, answer, exceptions, .. }) = recommendation::overall(run) {
        text += &format!("\nFor {}, **{}**.\n\n", advice.workload, escape(&answer));
        text.extend(advice.evidence.iter().map(|line| format!("- {}\n", escape(line))));
        text.extend(exceptions.iter().map(|line| format!("- Exception for {}\n", escape(line))));
    }
    for figures in
        brief::table(run, brief::OpenRows::WithRange).iter().chain(&interfaces::gains(run, usize::MAX))
    {
        text += &format!("\n{}", table(figures));
    }
    if let Some(targets) = store_targets::table(run) {
        text += &format!("\n## Targets for the store\n\n{}", table(&targets));
    }
    for (title, answer) in [(design::TITLE, design::table(run)), (capacity::TITLE, capacity::table(run))] {
        text.extend(answer.map(|answer| format!("\n**{title}**\n\n{}", table(&answer))));
    }
    let mut workloads = Table::new(["workload", "scenario", "description", "verdict"]);
    for scenario in run.measured() {
        let about = paths.iter().fold(scenario.description(run), |about, path| about.replace(path, "PATH"));
        workloads.row([
            scenario.title().to_owned(),
            scenario.name.clone(),
            about,
            verdict::best(run, scenario),
        ]);
    }
    let figure = |scenario: &Scenario, backend: &Candidate| scenario.unit.interval(backend.figure());
    if fits_a_matrix(run) {
        text += &matrix(run, "rate or p99 latency", figure);
        text += &matrix(run, "speed / reference", |_, backend| relative_speed(backend));
    } else {
        let mut list = Table::new([
            "scenario",
            "candidate",
            "rate or p99 latency",
            "speed / reference",
            "longest append",
        ]);
        list.header.truncate(if run.soak { 5 } else { 4 });
        for (scenario, one) in run.measured().flat_map(|s| s.candidates().iter().map(move |one| (s, one))) {
            let stall = one.longest_stall().map_or("-".into(), |us| Unit::Arrivals.format(us));
            let cells =
                [scenario.name.clone(), one.label.clone(), figure(scenario, one), relative_speed(one), stall];
            list.row(cells.into_iter().take(list.header.len()));
        }
        text += &format!("\n{}", table(&list));
    }
    text.extend(run.measured().filter_map(read_latencies));
    for figures in run.measured().filter(|scenario| !scenario.uses_store()).filter_map(consumers::table) {
        text += &format!("\n{}", table(&figures));
    }
    text += &format!("\n### Workloads and machine\n\n{}\n", table(&workloads));
    for (name, value) in summary::setup(run, arguments.as_deref()) {
        text += &format!("- **{name}:** {}\n", escape(&value));
    }
    text.extend(interfaces::lines(run).iter().map(|line| format!("\n{}\n", escape(line))));
    text.extend(caveats::notes(run).iter().map(|note| format!("\n{}\n", escape(note))));
    for activity in activity::tables(run, usize::MAX) {
        text += &format!("\n### {}\n\n{}", activity::TITLE, table(&activity));
    }
    if let Some(loops) = interfaces::bare_loops(run) {
        text += &format!("\n### {}\n\n{}", interfaces::BARE_TITLE, table(&loops));
    }
    // The reasons are omitted because they contain paths.
    for scenario in run.scenarios.iter().filter(|scenario| scenario.candidates().is_empty()) {
        let status = if scenario.failed.is_some() { "Failed" } else { "Skipped" };
        text += &format!("\n## {}\n\n{status} in this run.\n", escape(&scenario.name));
    }
    text
}

/// Returns a table of the latencies of reads, or `None` if the scenario has none.
fn read_latencies(scenario: &Scenario) -> Option<String> {
    let mut latencies = Table::new([scenario.title(), "reads", "disk per read", "read p50", "read p99"]);
    for one in scenario.candidates().iter().filter(|one| !one.read_percentiles().is_empty()) {
        latencies.row([
            one.column.clone(),
            summary::read_rate(one),
            summary::disk_per_read(one),
            summary::read_latency(one, 50.0),
            summary::read_latency(one, 99.0),
        ]);
    }
    (!latencies.rows.is_empty()).then(|| format!("\n{}", table(&latencies)))
}

/// Returns whether there are several scenarios, all with the same candidates.
fn fits_a_matrix(run: &Run) -> bool {
    let labels =
        |scenario: &Scenario| Vec::from_iter(scenario.candidates().iter().map(|one| one.label.clone()));
    run.measured().count() > 1 && run.measured().map(labels).collect::<BTreeSet<_>>().len() == 1
}

fn relative_speed(backend: &Candidate) -> String {
    match &backend.reference {
        Some(reference) if reference == "bare loop" => units::interval(backend.ratio),
        Some(reference) => format!("{} of {reference}", units::interval(backend.ratio)),
        None => "-".to_owned(),
    }
}

/// Returns a table with a row for each backend and a column for each scenario.
fn matrix(run: &Run, title: &str, cell: impl Fn(&Scenario, &Candidate) -> String) -> String {
    let mut matrix = Table::new([title].into_iter().chain(run.measured().map(Scenario::title)));
    for Candidate { label, column, .. } in run.measured().take(1).flat_map(Scenario::candidates) {
        let cells = run.measured().filter_map(|one| Some(cell(one, one.candidate(label)?)));
        matrix.row([column.clone()].into_iter().chain(cells));
    }
    format!("\n{}", table(&matrix))
}

/// Returns the sections that other programs added to the end of a page. Each starts with `<!-- section: NAME -->`.
pub(crate) fn other_sections(page: &str) -> &str {
    page.find("\n<!-- section: ").map_or("", |start| &page[start..])
}

/// Replaces the paths in a command line with `PATH`. Returns those that name a directory, longest first.
fn take_paths(arguments: &mut [String]) -> Vec<String> {
    let mut paths = Vec::new();
    let mut is_path = false;
    for word in arguments {
        if is_path {
            paths.push(std::mem::replace(word, "PATH".into()));
        } else if let Some((flag, path)) = word.split_once('=').filter(|(flag, _)| PATH_FLAGS.contains(flag))
        {
            paths.push(path.into());
            *word = format!("{flag}=PATH");
        }
        is_path = PATH_FLAGS.contains(&word.as_str());
    }
    paths.retain(|path| path.len() > 1 && path.contains('/'));
    paths.sort_by_key(|path| std::cmp::Reverse(path.len()));
    paths
}

fn table(table: &Table) -> String {
    let mut text = format!("{}{}|\n", row(&table.header), "|---".repeat(table.header.len()));
    text.extend(table.rows.iter().map(|line| match line {
        Row::Group(title) => row(std::slice::from_ref(title)),
        Row::Cells(cells) => row(cells),
    }));
    text.extend(table.notes.iter().map(|note| format!("\n{}\n", escape(note))));
    text
}

fn row(cells: &[String]) -> String {
    format!("| {} |\n", cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join(" | "))
}

fn escape(text: &str) -> String {
    let escaped = text.chars().flat_map(|c| "\\`*_|".contains(c).then_some('\\').into_iter().chain([c]));
    escaped.collect::<String>().replace('&', "&amp;").replace('<', "&lt;").replace("](", "]\\(")
}
