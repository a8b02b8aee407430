//! `figures.md`: every figure of a run once, without the machine's paths.

use crate::args::PATH_FLAGS;
use crate::model::Run;
use crate::recommendation::{self, Recommendation};
use crate::table::{Row, Table};
use crate::verdict::Verdict;
use crate::{store_targets, summary};

pub(crate) fn render(run: &Run) -> String {
    let mut arguments = run.arguments.clone();
    let paths = arguments.as_deref_mut().map(take_paths).unwrap_or_default();
    let mut text = String::from(
        "# Benchmark figures\n\nGenerated from one run by `kseg-bench --render report.json`.\n\n",
    );
    for (name, value) in summary::setup(run, arguments.as_deref()) {
        text += &format!("- **{name}:** {}\n", escape(&value));
    }
    for warning in summary::warnings(run) {
        text += &format!("\n> {warning}\n");
    }
    if let Some(Recommendation { advice, exceptions, .. }) = recommendation::overall(run) {
        text += &format!(
            "\n## Recommendation\n\nFor {}, use **{}**.\n\n",
            advice.workload,
            escape(advice.backend)
        );
        text.extend(advice.evidence.iter().map(|line| format!("- {}\n", escape(line))));
        text.extend(exceptions.iter().map(|line| format!("- Exception for {}\n", escape(line))));
    }
    if let Some(targets) = store_targets::table(run) {
        text += &format!("\n## Targets for the store\n\n{}", table(&targets));
    }
    for scenario in run.measured() {
        let about = paths.iter().fold(scenario.description(run), |about, path| about.replace(path, "PATH"));
        text += &format!("\n## {}\n\n{}\n\n", escape(&scenario.name), escape(&about));
        text += &table(&summary::details(scenario));
        text.extend(summary::continuous(run, scenario).map(|figures| format!("\n{}", table(&figures))));
        match Verdict::of(run, scenario) {
            Verdict::Winner(name) => text += &format!("\nWinner: **{}**.\n", escape(name)),
            Verdict::Tie => text += "\nTie: no backend beats all others.\n",
            Verdict::Unranked => {}
        }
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
