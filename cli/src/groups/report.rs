//! The output of `kseg groups`, as a table or JSON.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use serde_json::json;

use super::roster::GroupType;
use crate::error::Result;
use crate::json::write_line;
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

/// Prints the committed offsets in `rows`, and names the `others`, which are the groups without any.
pub(super) fn print(rows: &[Row<'_>], others: &BTreeMap<String, GroupType>, json: bool) -> Result<()> {
    if rows.is_empty() && others.is_empty() {
        errln!("kseg: no committed offsets found");
        return Ok(());
    }
    if json {
        rows.iter().try_for_each(Row::print_json)?;
        return others.iter().try_for_each(|(group, &group_type)| print_group_json(group, group_type));
    }

    let mut table =
        Table::new(&["GROUP", "TOPIC", ">PARTITION", ">COMMITTED", ">END", ">LAG", "COMMIT TIME", "NOTE"]);
    for row in rows {
        row.add_to(&mut table);
    }
    for (group, &group_type) in others {
        let note = format!("{} group, {}", group_type.name(), group_note(group_type));
        table.toned_row(Tone::Plain, [group.as_str(), "-", "-", "-", "-", "unknown", "-", &note]);
    }
    table.print()
}

/// Returns the reason why a group has no offsets in the output.
fn group_note(group_type: GroupType) -> &'static str {
    if group_type.commits_offsets() { "no committed offsets" } else { "progress not read" }
}

fn print_group_json(group: &str, group_type: GroupType) -> Result<()> {
    let mut line = Vec::new();
    let fields = json!({"group": group, "group_type": group_type.name(), "note": group_note(group_type)});
    write_line(&mut line, "group", fields);
    ui::print(line)
}

/// Prints the JSON line for a folder that has records of an unknown type, the first at offset `from`.
pub(super) fn print_skipped_json(folder: &Path, from: Offset) -> Result<()> {
    let mut line = Vec::new();
    write_line(&mut line, "skipped_records", json!({"path": folder.to_string_lossy(), "from": from.get()}));
    ui::print(line)
}

impl Row<'_> {
    fn print_json(&self) -> Result<()> {
        let mut line = Vec::new();
        let fields = json!({
            "group": self.group,
            "topic": self.topic,
            "partition": self.partition,
            "committed": self.committed,
            "end": self.end,
            "lag": self.lag,
            "ts": self.timestamp,
            "pending": self.pending,
            "metadata": self.metadata,
            "note": self.note,
        });
        write_line(&mut line, "group_offset", fields);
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
