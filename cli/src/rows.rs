//! Rows that are printed either as tables or as JSON lines.

use std::path::Path;

use indicatif::ProgressBar;
use kseg_format::{Offset, Timestamp};
use serde::{Serialize, Serializer};

use crate::error::Result;
use crate::json::{Bytes, Object, Raw, escape_unprintable, write_line};
use crate::time;
use crate::ui::{self, Table};

/// The buffer limits. A longer table is printed in pages.
const PAGE_ROWS: usize = 10_000;
const JSON_BYTES: usize = 64 * 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Cell<'a> {
    Text(&'a str),
    /// A value that is already compact JSON.
    Json(&'a str),
    /// A path, of which a table shows only the last component.
    File(&'a Path),
    Bytes(Option<&'a [u8]>),
    Count(u64),
    Size(u64),
    Offset(Option<Offset>),
    Time(Option<Timestamp>),
    Flag(bool),
}

impl Serialize for Cell<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        match *self {
            Cell::Text(text) => text.serialize(serializer),
            Cell::Json(json) => Raw(escape_unprintable(json)).serialize(serializer),
            Cell::File(path) => path.to_string_lossy().serialize(serializer),
            Cell::Bytes(bytes) => bytes.map(Bytes::new).serialize(serializer),
            Cell::Count(n) | Cell::Size(n) => n.serialize(serializer),
            Cell::Offset(offset) => offset.map(Offset::get).serialize(serializer),
            Cell::Time(time) => time.map(Timestamp::get).serialize(serializer),
            Cell::Flag(flag) => flag.serialize(serializer),
        }
    }
}

/// A buffered writer of rows.
#[derive(Debug)]
pub(crate) struct Rows {
    json: Option<Vec<u8>>,
    /// The current table and its number of rows.
    table: Option<(Table, usize)>,
    kind: Option<&'static str>,
    bar: ProgressBar,
}

impl Rows {
    /// Creates a writer that hides `bar` while it prints.
    pub(crate) fn new(json: bool, bar: &ProgressBar) -> Rows {
        Rows { json: json.then(Vec::new), table: None, kind: None, bar: bar.clone() }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json.is_some()
    }

    /// Adds a row that starts with a `dir` cell, unless `dir` is `None`.
    pub(crate) fn push_in(
        &mut self,
        dir: Option<&str>,
        kind: &'static str,
        cells: &[(&str, Cell<'_>)],
    ) -> Result<()> {
        match dir {
            Some(dir) => self.push(kind, &[&[("dir", Cell::Text(dir))], cells].concat()),
            None => self.push(kind, cells),
        }
    }

    /// Adds a row. The names are JSON fields and, in upper case, headings. A new `kind` starts a new table.
    pub(crate) fn push(&mut self, kind: &'static str, cells: &[(&str, Cell<'_>)]) -> Result<()> {
        if let Some(out) = &mut self.json {
            write_line(out, kind, Object(cells.iter().copied()));
            return if out.len() < JSON_BYTES { Ok(()) } else { self.flush() };
        }
        if self.kind.replace(kind).is_some_and(|previous| previous != kind) {
            self.flush()?;
            self.bar.suspend(|| ui::print("\n"))?;
        }
        let (table, rows) = self.table.get_or_insert_with(|| (table_for(cells), 0));
        table.row(cells.iter().map(|&(_, cell)| match cell {
            Cell::Text(text) | Cell::Json(text) => text.to_owned(),
            Cell::File(path) => ui::path(path.file_name().map_or(path, Path::new)),
            Cell::Bytes(bytes) => ui::preview(bytes),
            Cell::Count(n) => n.to_string(),
            Cell::Size(n) => ui::size(n),
            Cell::Offset(Some(offset)) => offset.to_string(),
            Cell::Time(Some(time)) => time::format(time.get()),
            Cell::Offset(None) | Cell::Time(None) => "-".to_owned(),
            Cell::Flag(flag) => if flag { "yes" } else { "no" }.to_owned(),
        }));
        *rows += 1;
        if *rows < PAGE_ROWS { Ok(()) } else { self.flush() }
    }

    /// Prints the buffered rows.
    pub(crate) fn flush(&mut self) -> Result<()> {
        self.bar.suspend(|| match (&mut self.json, self.table.take()) {
            (Some(out), _) => ui::print(out.drain(..)),
            (None, Some((table, _))) => table.print(),
            (None, None) => Ok(()),
        })
    }
}

fn table_for(cells: &[(&str, Cell<'_>)]) -> Table {
    let heading = |(name, cell): &(&str, Cell<'_>)| {
        let align = if matches!(cell, Cell::Count(_) | Cell::Size(_) | Cell::Offset(_)) { ">" } else { "" };
        format!("{align}{}", name.to_uppercase())
    };
    let headings: Vec<_> = cells.iter().map(heading).collect();
    Table::new(&headings.iter().map(String::as_str).collect::<Vec<_>>())
}
