//! Terminal output.

use std::cell::Cell;
use std::io::{self, Write as _};

use clap::error::ContextValue;
use console::Style;
use kseg_io_backends::internal::escape::escape;
use textwrap::core::display_width;

use crate::program::baseline::Changes;
use crate::program::comparison::{self, Lines};
use crate::program::layer::LayerAdvice;
use crate::program::model::Run;
use crate::program::recommendation::Recommendation;
use crate::program::table::{Row, Table, Tone};
use crate::program::{capacity, design, deviations, figures, interfaces, store_targets, summary};
use crate::scenario::Category;

/// The width of the output, unless the terminal is narrower.
const WIDTH: usize = 100;
const WIDTH_MIN: usize = 50;
/// The width below which the first column does not wrap. It fits the titles of the default rows.
const LABEL_WIDTH: usize = 16;
/// The width of a column of figures, and that of the labels and the bare loop together.
const FIGURE_WIDTH: usize = 9;
const FIXED_WIDTH: usize = 26;
/// The most lines of the results without `--verbose`, and the most workloads for which they have every figure.
const SCREEN_LINES: usize = 35;
const DETAILED_WORKLOADS_MAX: usize = 2;
/// The reasons for the advice that every screen has: the deciding result, and what the backend gives up.
const REASONS_MIN: usize = 2;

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
    print_raw(&printable(text))
}

fn print_raw(text: &str) -> io::Result<()> {
    if IS_STDOUT_RESERVED.get() { io::stderr().write_all(text.as_bytes()) } else { write_stdout(text) }
}

/// Writes to standard output and flushes it.
pub(crate) fn write_stdout(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Writes one line to standard error, with control characters escaped.
pub(crate) fn log(line: &str) {
    // There is nowhere left to report a failure.
    let _ = writeln!(io::stderr(), "{}", escape(line));
}

/// Writes a usage error to standard error.
pub(crate) fn log_usage(mut error: clap::Error) {
    // Rendering would drop the escape sequences in a quoted argument, and keep its newlines.
    let context: Vec<_> = error.context().map(|(kind, value)| (kind, value.clone())).collect();
    for (kind, value) in context {
        if let ContextValue::String(text) = value {
            error.insert(kind, ContextValue::String(escape(text)));
        }
    }

    error.render().to_string().lines().for_each(log);
}

/// Escapes each line of `text`.
fn printable(text: &str) -> String {
    Vec::from_iter(text.split('\n').map(escape)).join("\n")
}

/// Prints the results, ending with the advice. The functions for lines and cells escape control characters.
pub(crate) fn print_results(run: &Run, changes: Option<&Changes>) -> io::Result<()> {
    let mut sections = Vec::new();
    for scenario in run.measured().filter(|scenario| scenario.sweep.is_none() && !design::includes(scenario))
    {
        let is_other = scenario.category() == Category::Other;
        let whole_runs = figures::continuous(run, scenario).filter(|_| is_other || run.soak);
        sections.extend(whole_runs.map(|table| line(&scenario.name) + &layout(&table)));
        sections.extend(is_other.then(|| layout(&figures::details(scenario))));
    }
    if run.shows_targets {
        sections.push(line("Development targets") + &layout(&summary::targets(run)));
    }
    sections.extend(store_targets::table(run).map(|table| line("Targets for the store") + &layout(&table)));
    sections.extend(changes.map(|changes| line("Changes since the baseline") + &layout(&changes.table(run))));

    let recommendation = Recommendation::of(run);
    let is_detailed = run.is_verbose || comparison::workloads(run).count() <= DETAILED_WORKLOADS_MAX;
    let comparison = if is_detailed { all_figures } else { screen }(run, recommendation.as_ref());
    let design = design::table(run).map(|table| line(design::TITLE) + &layout(&table));
    let capacity = capacity::table(run).map(|table| line(capacity::TITLE) + &layout(&table));
    let questions = join(&Vec::from_iter(design.into_iter().chain(capacity)));

    let ending = if recommendation.is_some() { questions + &comparison } else { comparison + &questions };
    print_raw(&(join(&sections) + &ending))
}

fn join(sections: &[String]) -> String {
    sections.iter().filter(|section| !section.is_empty()).flat_map(|section| ["\n", section]).collect()
}

fn all_figures(run: &Run, recommendation: Option<&Recommendation<'_>>) -> String {
    let mut sections = vec![workloads(run, Lines::Details)];

    let notes = [summary::main_notes(run), deviations::skipped(run)].concat();
    if run.measured().next().is_none() {
        sections.push(notes.iter().map(|note| line(note)).collect());
    } else {
        sections.push(list("Notes (report.html also has the intervals and what each backend did):", &notes));
    }
    sections.push(list("Interfaces:", &interfaces::lines(run)));
    sections.extend(recommendation.map(|one| advice(one, usize::MAX)));
    sections.extend(LayerAdvice::of(run).map(|layer| line(&layer.text)));
    join(&sections)
}

/// Returns the answer in [`SCREEN_LINES`]. For that, it names fewer gains, drops its blank lines, and then its last reasons.
fn screen(run: &Run, recommendation: Option<&Recommendation<'_>>) -> String {
    let warnings = [summary::result_warnings(run), deviations::skipped(run)].concat();
    let sections = |names_max, reasons_max| {
        let effects = interfaces::effects(run, names_max).into_iter().map(|effect| effect.text);
        let sentences = effects.chain(warnings.iter().cloned()).map(|text| line(&text)).collect();
        [
            workloads(run, Lines::Speed),
            sentences,
            recommendation.map(|one| advice(one, reasons_max)).unwrap_or_default(),
        ]
    };

    let reasons = recommendation.map_or(0, |one| one.advice.evidence.len());
    let spaced = [2, 1].into_iter().map(|names_max| join(&sections(names_max, reasons)));
    let dense = (REASONS_MIN..=reasons).rev().map(|reasons_max| sections(1, reasons_max).concat());
    let fitting = spaced.chain(dense).find(|text| text.lines().count() <= SCREEN_LINES);
    fitting.unwrap_or_else(|| sections(1, REASONS_MIN).concat())
}

/// Lays out the table of workloads. If it is too wide, its figures lose the space before their unit.
fn workloads(run: &Run, lines: Lines) -> String {
    let mut parts = Vec::new();
    for mut table in comparison::tables(run, lines, (page_width() - FIXED_WIDTH) / FIGURE_WIDTH) {
        if total_width(&natural_widths(&table)) > page_width() {
            for row in &mut table.rows {
                let Row::Cells(cells) = row else { continue };
                cells[1..].iter_mut().for_each(|cell| cell.retain(|c| c != ' '));
            }
        }
        parts.push(layout(&table));
    }
    parts.join("\n")
}

fn advice(recommendation: &Recommendation<'_>, reasons_max: usize) -> String {
    let Recommendation { advice, answer, code, by_program, .. } = recommendation;
    let mut text = String::from_iter(by_program.iter().map(|sentence| indented(sentence, "", "  ")));

    text += &line(&format!("Recommendation for {}: {answer}.", advice.workload));
    text.extend(advice.evidence.iter().take(reasons_max).map(|evidence| item(evidence)));
    text.extend(code.as_deref().map(item));
    text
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
    indented(text, "", "")
}

fn item(text: &str) -> String {
    indented(text, "  ", "    ")
}

fn indented(text: &str, first: &str, later: &str) -> String {
    // A flag must not break at its hyphens.
    let options = textwrap::Options::new(page_width()).word_splitter(textwrap::WordSplitter::NoHyphenation);
    let options = options.word_separator(textwrap::WordSeparator::AsciiSpace);
    textwrap::fill(&printable(text), options.initial_indent(first).subsequent_indent(later)) + "\n"
}

fn natural_widths(table: &Table) -> Vec<usize> {
    let mut widths: Vec<usize> = table.header.iter().map(|name| display_width(name)).collect();
    for row in &table.rows {
        let Row::Cells(cells) = row else { continue };
        for (width, cell) in widths.iter_mut().zip(cells) {
            *width = display_width(cell).max(*width).min(WIDTH);
        }
    }
    widths
}

/// Returns the width of columns that are one space apart.
fn total_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + widths.len().saturating_sub(1)
}

/// Lays out a table, wrapping the widest columns until it fits.
fn layout(table: &Table) -> String {
    let (mut widths, page_width) = (natural_widths(table), page_width());
    let gap = if total_width(&widths) + widths.len() - 1 <= page_width { "  " } else { " " };
    while total_width(&widths) > page_width {
        let can_shrink =
            |&(index, &mut width): &(_, &mut usize)| width > if index == 0 { LABEL_WIDTH } else { 1 };
        let Some(widest) = widths.iter_mut().enumerate().filter(can_shrink).map(|(_, width)| width).max()
        else {
            break;
        };
        *widest -= 1;
    }

    let rule = "-".repeat(widths.iter().sum::<usize>() + gap.len() * (widths.len() - 1)) + "\n";
    let mut text = layout_row(&table.header, &widths, gap, |_| None) + &rule;
    for (index, row) in table.rows.iter().enumerate() {
        text += &match row {
            Row::Group(title) => line(&format!("{title}:")),
            Row::Cells(cells) => layout_row(cells, &widths, gap, |column| table.tones.get(&(index, column))),
        };
    }
    text += &rule;
    text.extend(table.notes.iter().map(|note| line(note)));
    text
}

/// Wraps a cell. The name of a backend breaks before its cache mode.
fn wrap(cell: &str, width: usize) -> Vec<String> {
    let is_long_name = display_width(cell) > width && !cell.contains([' ', ',']);
    let text = if is_long_name { cell.replace('+', "\n+") } else { cell.to_owned() };
    textwrap::wrap(&text, width).into_iter().map(String::from).collect()
}

fn layout_row<'t>(
    cells: &[String],
    widths: &[usize],
    gap: &str,
    tone: impl Fn(usize) -> Option<&'t Tone>,
) -> String {
    let wrapped: Vec<_> =
        cells.iter().zip(widths).map(|(cell, &width)| wrap(&printable(cell), width)).collect();
    let mut text = String::new();
    for index in 0..wrapped.iter().map(Vec::len).max().unwrap_or(0) {
        let pad = |(column, (lines, &width)): (usize, (&Vec<String>, &usize))| {
            let part = lines.get(index).map_or("", String::as_str);
            coloured(part, tone(column)) + &" ".repeat(width.saturating_sub(display_width(part)))
        };
        let padded = Vec::from_iter(wrapped.iter().zip(widths).enumerate().map(pad));
        text.extend([padded.join(gap).trim_end(), "\n"]);
    }
    text
}

/// Colours `text` if it goes to a terminal, unless `NO_COLOR` is set.
fn coloured(text: &str, tone: Option<&Tone>) -> String {
    let style = if IS_STDOUT_RESERVED.get() { Style::new().for_stderr() } else { Style::new() };
    match tone {
        Some(Tone::Gain) => style.green().bold().apply_to(text).to_string(),
        Some(Tone::Loss) => style.red().apply_to(text).to_string(),
        Some(Tone::Open) => style.yellow().apply_to(text).to_string(),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_wraps_before_its_cache_mode() {
        assert_eq!(wrap("uring+direct", 12), ["uring+direct"]);
        assert_eq!(wrap("uring+direct", 11), ["uring", "+direct"]);
    }
}
