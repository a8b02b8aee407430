//! Terminal output: escaping, colour, sizes, tables and progress bars.

use std::io::Write as _;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use console::{Style, measure_text_width};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
pub(crate) use kseg_io_backends::internal::escape::{escape, is_unprintable};

use crate::error::{Error, Result};

/// Writes to standard output.
pub(crate) fn print(bytes: impl AsRef<[u8]>) -> Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes.as_ref()).and_then(|()| out.flush()).map_err(Error::output)
}

/// Prints like [`print()`], but ignores a closed pipe, which must not turn a failed check or unfinished work into success.
pub(crate) fn print_verdict(bytes: impl AsRef<[u8]>) -> Result<()> {
    match print(bytes) {
        Err(Error::OutputClosed) => Ok(()),
        printed => printed,
    }
}

/// Returns a path as escaped text.
pub(crate) fn path(path: &Path) -> String {
    escape(path.as_os_str().as_encoded_bytes())
}

/// Returns a path as one shell word, for a command that the user will copy.
pub(crate) fn shell_word(path: &Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes();
    let text = escape(bytes);
    if text.as_bytes() != bytes {
        format!("$'{}'", bytes.escape_ascii())
    } else if text.chars().all(|c| c.is_alphanumeric() || "/._-+:@".contains(c)) {
        text
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns the start of a key or value as escaped text.
pub(crate) fn preview(bytes: Option<&[u8]>) -> String {
    const CHARS: usize = 60;
    let Some(bytes) = bytes else { return "(null)".to_owned() };
    let text = escape(&bytes[..bytes.len().min(4 * (CHARS + 1))]);
    match text.char_indices().nth(CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// Formats a size, such as `512 B` or `1.50 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}

/// Formats a count, such as `1 segment` or `2 batches`.
pub(crate) fn count(n: u64, noun: &str) -> String {
    let plural = if noun.ends_with("ch") || noun.ends_with('x') { "es" } else { "s" };
    format!("{n} {noun}{}", if n == 1 { "" } else { plural })
}

/// The meaning of a piece of text, which selects its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Bold,
    Good,
    Warning,
    Bad,
}

/// Escapes `text` and colours it if standard output is a terminal. Honours `NO_COLOR` and `CLICOLOR_FORCE`.
pub(crate) fn paint(tone: Tone, text: impl AsRef<[u8]>) -> String {
    let style = match tone {
        Tone::Plain => return escape(text),
        Tone::Bold => Style::new().bold(),
        Tone::Good => Style::new().green(),
        Tone::Warning => Style::new().yellow(),
        Tone::Bad => Style::new().red().bold(),
    };
    style.apply_to(escape(text)).to_string()
}

/// A table with aligned columns. Cells are escaped.
#[derive(Debug)]
pub(crate) struct Table {
    /// The width of each column, and whether it is right-aligned.
    columns: Vec<(usize, bool)>,
    /// The cells of each row, separated by tabs.
    rows: Vec<(Tone, String)>,
}

impl Table {
    /// Creates a table. A heading that starts with `>` makes its column right-aligned.
    pub(crate) fn new(headings: &[&str]) -> Table {
        let columns = headings.iter().map(|heading| (0, heading.starts_with('>'))).collect();
        let mut table = Table { columns, rows: Vec::new() };
        table.toned_row(Tone::Bold, headings.iter().map(|heading| heading.trim_start_matches('>')));
        table
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        self.toned_row(Tone::Plain, cells);
    }

    pub(crate) fn toned_row(&mut self, tone: Tone, cells: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let mut row = String::new();
        for (cell, (column_width, _)) in cells.into_iter().zip(&mut self.columns) {
            let cell = escape(cell);
            *column_width = width(&cell).max(*column_width);
            row.extend([&cell, "\t"]);
        }
        self.rows.push((tone, row));
    }

    /// Writes the table to standard output.
    pub(crate) fn print(&self) -> Result<()> {
        let mut out = std::io::BufWriter::new(std::io::stdout().lock());
        for (tone, row) in &self.rows {
            let mut line = String::new();
            for (cell, &(column_width, right)) in row.split('\t').zip(&self.columns) {
                let padding = " ".repeat(column_width - width(cell));
                line.extend(if right { [&padding, cell, "  "] } else { [cell, &padding, "  "] });
            }
            writeln!(out, "{}", paint(*tone, line.trim_end())).map_err(Error::output)?;
        }
        out.flush().map_err(Error::output)
    }
}

fn width(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { measure_text_width(text) }
}

/// Returns a progress bar that counts bytes. It is drawn only if standard error is a terminal, and cleared on drop.
pub(crate) fn progress_bytes(label: &'static str, total: u64) -> ProgressBar {
    bar(label, total, "{msg} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}")
}

/// Returns a progress bar like [`progress_bytes`] that counts items.
pub(crate) fn progress(label: &'static str, total: u64) -> ProgressBar {
    bar(label, total, "{msg} {wide_bar} {human_pos}/{human_len} {eta}")
}

fn bar(label: &'static str, total: u64, template: &str) -> ProgressBar {
    // The other end of a pipe may write to the terminal too, which would garble the progress line.
    if std::fs::metadata("/dev/stdout").is_ok_and(|out| out.file_type().is_fifo()) {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(total).with_style(style).with_message(label).with_finish(ProgressFinish::AndClear)
}
