//! Terminal output.

use std::cell::Cell;
use std::io::{self, Write as _};

use crate::Category;
use textwrap::core::display_width;

use crate::program::baseline::Changes;
use crate::program::brief::OpenRows;
use crate::program::model::Run;
use crate::program::recommendation::{self, Recommendation};
use crate::program::table::{Row, Table};
use crate::program::{brief, capacity, consumers, design, deviations, interfaces, store_targets, summary};

/// The width of the output, unless the terminal is narrower.
const WIDTH: usize = 100;
const WIDTH_MIN: usize = 50;
/// The most columns that are two spaces apart. With more, the figures would wrap.
const SPACED_COLUMNS_MAX: usize = 8;
/// The width below which the first column does not wrap. It fits the titles of the default rows.
const LABEL_WIDTH: usize = 16;
/// The width of a column of figures, and that of the labels, the bare loop and the verdict together.
const FIGURE_WIDTH: usize = 10;
const FIXED_WIDTH: usize = 40;
/// The most lines of the results without `--verbose`, and the most workloads for which they have every figure.
const SCREEN_LINES: usize = 35;
const DETAILED_WORKLOADS_MAX: usize = 2;

const EXCEPTIONS: &str = "Exceptions, if a program does only this:";

thread_local! {
    /// Whether the command on this thread writes JSON to standard output.
    static IS_STDOUT_RESERVED: Cell<bool> = const { Cell::new(false) };
}

/// Sets whether [`print()`] writes to standard error instead.
pub(crate) fn reserve_stdout(is_reserved: bool) {
    IS_STDOUT_RESERVED.set(is_reserved);
}

/// Writes text for the user, to standard output unless that is reserved.
pub(crate) fn print(text: &str) -> io::Result<()> {
    let text = printable(text);
    if IS_STDOUT_RESERVED.get() { io::stderr().write_all(text.as_bytes()) } else { write_stdout(&text) }
}

/// Writes to standard output and flushes it.
pub(crate) fn write_stdout(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Writes a line to standard error.
pub(crate) fn log(line: &str) {
    // There is nowhere left to report a failure.
    let _ = writeln!(io::stderr(), "{}", printable(line));
}

fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', "\u{fffd}")
}

/// Returns the results, ending with the advice.
pub(crate) fn results(run: &Run, changes: Option<&Changes>) -> String {
    let mut sections = Vec::new();
    for scenario in run.measured().filter(|scenario| scenario.sweep.is_none() && !design::includes(scenario))
    {
        let is_other = scenario.category() == Category::Other;
        let table = match summary::continuous(run, scenario) {
            Some(table) => Some(table).filter(|_| is_other || run.soak),
            None => {
                is_other.then(|| consumers::table(scenario).unwrap_or_else(|| summary::details(scenario)))
            }
        };
        sections.extend(table.map(|table| line(&scenario.name) + &layout(&table)));
        if scenario.is_continuous() && !scenario.uses_store() {
            let tables = consumers::table(scenario).map(|table| table.split(SPACED_COLUMNS_MAX - 1));
            sections.extend(tables.iter().flatten().map(layout));
        }
    }
    if run.shows_targets {
        sections.push(line("Development targets") + &layout(&summary::targets(run)));
    }
    sections.extend(store_targets::table(run).map(|table| line("Targets for the store") + &layout(&table)));
    sections.extend(changes.map(|changes| line("Changes since the baseline") + &layout(&changes.table(run))));

    let is_detailed = run.is_verbose || brief::workloads(run).len() <= DETAILED_WORKLOADS_MAX;
    let comparison = if is_detailed { all_figures(run) } else { screen(run) };
    let design = design::table(run).map(|table| line(design::TITLE) + &layout(&table));
    let capacity = capacity::table(run).map(|table| line(capacity::TITLE) + &layout(&table));
    let questions = join(&Vec::from_iter(design.into_iter().chain(capacity)));

    if recommendation::overall(run).is_some() {
        join(&sections) + &questions + &comparison
    } else {
        join(&sections) + &comparison + &questions
    }
}

fn join(sections: &[String]) -> String {
    sections.iter().filter(|section| !section.is_empty()).flat_map(|section| ["\n", section]).collect()
}

fn all_figures(run: &Run) -> String {
    let mut sections = Vec::new();
    for table in summary::overview(run, (page_width() - FIXED_WIDTH) / FIGURE_WIDTH) {
        sections.push(layout(&Table { notes: Vec::new(), ..table }));
    }

    let notes = [summary::main_notes(run), deviations::skipped(run)].concat();
    if run.measured().next().is_none() {
        sections.push(notes.iter().map(|note| line(note)).collect());
    } else {
        sections.push(list("Notes (report.html also has the intervals and what each backend did):", &notes));
    }
    sections.push(list("Interfaces:", &interfaces::lines(run)));

    if let Some(recommendation) = recommendation::overall(run) {
        sections.push(list(EXCEPTIONS, &recommendation.exceptions));
        sections.push(advice(&recommendation, &recommendation.advice.evidence));
    }
    join(&sections)
}

/// Returns the answer in [`SCREEN_LINES`], for which it leaves out more and more details.
fn screen(run: &Run) -> String {
    let recommendation = recommendation::overall(run);
    let full = recommendation.as_ref().map(|one| advice(one, &one.advice.evidence)).unwrap_or_default();
    let short = recommendation.as_ref().map(|one| advice(one, &one.brief_evidence)).unwrap_or_default();
    let exceptions = recommendation.map(|one| list(EXCEPTIONS, &one.brief_exceptions)).unwrap_or_default();
    let warnings = [summary::result_warnings(run), deviations::skipped(run)].concat();
    let warnings = String::from_iter(warnings.iter().map(|warning| line(warning)));

    let attempts = [
        (OpenRows::WithRange, 3, &*exceptions, &*full),
        (OpenRows::WithRange, 1, &*exceptions, &*full),
        (OpenRows::WithRange, 1, "", &*full),
        (OpenRows::WithoutRange, 1, &*exceptions, &*full),
        (OpenRows::WithoutRange, 1, "", &*full),
        (OpenRows::WithoutRange, 1, "", &*short),
    ];
    let mut text = String::new();
    for (open_rows, names_max, exceptions, advice) in attempts {
        let workloads = brief::table(run, open_rows).map(|table| layout_unruled(&table)).unwrap_or_default();
        let gains = interfaces::gains(run, names_max).map(|table| layout_unruled(&table)).unwrap_or_default();
        let ending = [&*warnings, exceptions, advice].concat();
        text = join(&[workloads, gains, ending]);

        if text.lines().count() <= SCREEN_LINES {
            break;
        }
    }
    text
}

fn advice(Recommendation { advice, answer, code, .. }: &Recommendation<'_>, evidence: &[String]) -> String {
    let mut text = line(&format!("Recommendation for {}: {answer}.", advice.workload));
    text.extend(evidence.iter().map(|evidence| item(evidence)));
    text + &item(code)
}

fn list(heading: &str, items: &[String]) -> String {
    if items.is_empty() {
        return String::new();
    }
    line(heading) + &String::from_iter(items.iter().map(|text| item(text)))
}

fn page_width() -> usize {
    let terminal = if IS_STDOUT_RESERVED.get() { console::Term::stderr() } else { console::Term::stdout() };
    terminal.size_checked().map_or(WIDTH, |(_, columns)| usize::from(columns).clamp(WIDTH_MIN, WIDTH))
}

fn line(text: &str) -> String {
    textwrap::fill(text, page_width()) + "\n"
}

fn item(text: &str) -> String {
    // A flag must not break at its hyphens.
    let options = textwrap::Options::new(page_width()).word_splitter(textwrap::WordSplitter::NoHyphenation);
    let options = options.word_separator(textwrap::WordSeparator::AsciiSpace);
    textwrap::fill(text, options.initial_indent("  ").subsequent_indent("    ")) + "\n"
}

/// Lays out a table, wrapping the widest columns until it fits.
fn layout(table: &Table) -> String {
    layout_within(table, page_width())
}

/// Lays out a table that has no notes, without its closing rule.
fn layout_unruled(table: &Table) -> String {
    debug_assert!(table.notes.is_empty());
    let text = layout(table);
    let lines = Vec::from_iter(text.lines());
    lines[..lines.len() - 1].join("\n") + "\n"
}

fn layout_within(table: &Table, page_width: usize) -> String {
    let mut widths: Vec<usize> = table.header.iter().map(|name| display_width(name)).collect();
    for row in &table.rows {
        let Row::Cells(cells) = row else { continue };
        for (width, cell) in widths.iter_mut().zip(cells) {
            *width = display_width(cell).max(*width).min(page_width);
        }
    }
    let gaps = gap(widths.len()).len() * widths.len().saturating_sub(1);
    while widths.iter().sum::<usize>() + gaps > page_width {
        let can_shrink =
            |&(index, &mut width): &(_, &mut usize)| width > if index == 0 { LABEL_WIDTH } else { 1 };
        let Some(widest) = widths.iter_mut().enumerate().filter(can_shrink).map(|(_, width)| width).max()
        else {
            break;
        };
        *widest -= 1;
    }
    let rule = "-".repeat(widths.iter().sum::<usize>() + gaps) + "\n";
    let mut text = layout_row(&table.header, &widths) + &rule;
    for row in &table.rows {
        text += &match row {
            Row::Group(title) => line(&format!("{title}:")),
            Row::Cells(cells) => layout_row(cells, &widths),
        };
    }
    text += &rule;
    text.extend(table.notes.iter().map(|note| line(note)));
    text
}

fn gap(columns: usize) -> &'static str {
    if columns <= SPACED_COLUMNS_MAX { "  " } else { " " }
}

/// Wraps a cell. The name of a backend breaks before its cache mode.
fn wrap(cell: &str, width: usize) -> Vec<String> {
    let is_long_name = display_width(cell) > width && !cell.contains([' ', ',']);
    let text = if is_long_name { cell.replace('+', "\n+") } else { cell.to_owned() };
    textwrap::wrap(&text, width).into_iter().map(String::from).collect()
}

fn layout_row(cells: &[String], widths: &[usize]) -> String {
    let wrapped: Vec<_> = cells.iter().zip(widths).map(|(cell, &width)| wrap(cell, width)).collect();
    let mut text = String::new();
    for index in 0..wrapped.iter().map(Vec::len).max().unwrap_or(0) {
        let parts = wrapped.iter().map(|lines| lines.get(index).map_or("", |part| part));
        let padded: Vec<_> = parts.zip(widths).map(|(part, &width)| format!("{part:width$}")).collect();
        text.extend([padded.join(gap(widths.len())).trim_end(), "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_wraps_before_its_cache_mode() {
        assert_eq!(wrap("uring+direct", 12), ["uring+direct"]);
        assert_eq!(wrap("uring+direct", 11), ["uring", "+direct"]);
    }

    #[test]
    fn a_wide_table_wraps_its_verdicts_and_not_its_labels() {
        let mut table = Table::new([
            "workload",
            "std",
            "default",
            "uring",
            "std+direct",
            "uring+direct",
            "bare loop",
            "best",
        ]);
        let cells = ["durable + stream"].into_iter().chain(["2.29 GB/s"; 6]).chain(["tie: std, uring"]);
        table.row(cells.map(String::from));
        let text = layout_within(&table, WIDTH);
        let lines: Vec<_> = text.lines().collect();
        assert!(lines[2].starts_with("durable + stream  ") && lines[2].ends_with("tie: std,"), "{text}");
        assert_eq!((lines[1].len(), lines[3].trim()), (WIDTH, "uring"));
    }
}
