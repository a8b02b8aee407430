//! The output of `kseg groups`, as a table or JSON.

use std::ops::Range;

use crate::error::Result;
use crate::json::Line;
use crate::stderr::errln;
use crate::time;
use crate::ui::{self, Table, Tone};

/// The state of one group in one partition.
#[derive(Default)]
pub(super) struct Row<'a> {
    pub(super) group: &'a str,
    pub(super) topic: &'a str,
    pub(super) partition: i32,
    pub(super) committed: Option<i64>,
    pub(super) end: Option<i64>,
    pub(super) lag: Option<i64>,
    pub(super) timestamp: Option<i64>,
    pub(super) pending: Option<i64>,
    pub(super) metadata: Option<&'a str>,
    pub(super) note: Option<&'static str>,
}

/// Returns the lag of a committed offset, and a note if the offset is outside the log.
pub(super) fn lag_of(offset: i64, log: &Range<i64>) -> (Option<i64>, Option<&'static str>) {
    if offset > log.end {
        return (None, Some("after log end"));
    }
    (Some(log.end - offset), (offset < log.start).then_some("before log start"))
}

pub(super) fn print(rows: &[Row<'_>], json: bool) -> Result<()> {
    if rows.is_empty() {
        errln!("kseg: no committed offsets found");
        return Ok(());
    }
    if json {
        return rows.iter().try_for_each(Row::print_json);
    }

    let mut table =
        Table::new(&["GROUP", "TOPIC", ">PARTITION", ">COMMITTED", ">END", ">LAG", "COMMIT TIME", "NOTE"]);
    for row in rows {
        row.add_to(&mut table);
    }
    table.print()
}

impl Row<'_> {
    fn print_json(&self) -> Result<()> {
        let mut line = Vec::new();
        Line::new(&mut line, "group_offset")
            .text("group", self.group)
            .text("topic", self.topic)
            .number("partition", self.partition)
            .maybe("committed", self.committed)
            .maybe("end", self.end)
            .maybe("lag", self.lag)
            .maybe("ts", self.timestamp)
            .maybe("pending", self.pending)
            .maybe_text("metadata", self.metadata)
            .maybe_text("note", self.note)
            .end();
        ui::print(line)
    }

    fn add_to(&self, table: &mut Table) {
        let tone = if self.note.is_some() && self.end.is_some() { Tone::Warning } else { Tone::Plain };
        let mut notes = Vec::from_iter(self.note.map(str::to_owned));
        notes.extend(self.pending.map(|offset| format!("{offset} pending")));

        let number = self.partition.to_string();
        let [offset, end] = [self.committed, self.end].map(|n| n.map_or("-".to_owned(), |n| n.to_string()));
        let lag = self.lag.map_or("unknown".to_owned(), |lag| lag.to_string());
        let time = self.timestamp.map_or("-".to_owned(), time::format);
        table.toned_row(
            tone,
            [self.group, self.topic, &number, &offset, &end, &lag, &time, &notes.join(", ")],
        );
    }
}
