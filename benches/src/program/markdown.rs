//! `figures.md`: a summary of a run, without the machine's paths.

use crate::program::args::PATH_FLAGS;
use crate::program::comparison::{self, Lines};
use crate::program::layer::LayerAdvice;
use crate::program::model::Run;
use crate::program::recommendation::Recommendation;
use crate::program::table::{Row, Table};
use crate::program::{capacity, design, figures, interfaces, store_targets, summary, verdict};

pub(crate) fn render(run: &Run) -> String {
    let mut arguments = run.arguments.clone();
    let paths = arguments.as_deref_mut().map(take_paths).unwrap_or_default();
    let mut text = String::from(
        "# Benchmark figures\n\nA ratio above 1 means that kseg is faster. Brackets are 95 % intervals, or 99 % in the advice. The sections come from \
         separate runs, so compare figures only within a section.\n\n## Backends\n",
    );
    for warning in summary::warnings(run) {
        text += &format!("\n> {}\n", escape(&warning));
    }
    if let Some(Recommendation { advice, answer, by_program, .. }) = Recommendation::of(run) {
        text += &format!("\nFor {}, **{}**.\n\n", advice.workload, escape(&answer));
        text.extend(advice.evidence.iter().chain(&by_program).map(|line| format!("- {}\n", escape(line))));
    }
    text.extend(LayerAdvice::of(run).map(|layer| format!("\n{}\n", escape(&layer.text))));
    for figures in comparison::tables(run, Lines::Speed, usize::MAX) {
        text += &format!("\n{}", table(&figures));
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
    for scenario in run.measured() {
        text += &format!("\n{}", table(&figures::speeds(scenario, &[&figures::CPU, &figures::READS])));
    }
    text += &format!("\n### Workloads and machine\n\n{}\n", table(&workloads));
    for (name, value) in summary::setup(run, arguments.as_deref()) {
        text += &format!("- **{name}:** {}\n", escape(&value));
    }
    text.extend(interfaces::lines(run).iter().map(|line| format!("\n{}\n", escape(line))));
    for figures in comparison::tables(run, Lines::Activity, usize::MAX) {
        let figures = Table { notes: summary::table_notes(run), ..figures };
        text += &format!("\n### What each backend did\n\n{}", table(&figures));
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
        Row::Group(title) => format!("| **{}** |\n", escape(title)),
        Row::Cells(cells) => row(cells),
    }));
    text.extend(table.notes.iter().map(|note| format!("\n{}\n", escape(note))));
    text
}

fn row(cells: &[String]) -> String {
    format!("| {} |\n", cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join(" | "))
}

fn escape(text: &str) -> String {
    let text = text.replace(char::is_control, " ");
    let escaped = text.chars().flat_map(|c| "\\`*_|".contains(c).then_some('\\').into_iter().chain([c]));
    escaped.collect::<String>().replace('&', "&amp;").replace('<', "&lt;").replace("](", "]\\(")
}
