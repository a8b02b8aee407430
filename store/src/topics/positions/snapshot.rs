//! A second copy of the positions, outside the internal topic.
//!
//! The file starts with all positions at an offset of the topic. Before a later save adds, lowers or deletes a position, it
//! appends a [`Notice`]. Any other lost save has only raised a position, so an older value skips no record.
//! Concurrent notices share one more sync.
//!
//! A maintenance check appends an *update* with the changed positions, which supersedes the earlier notices. It then commits
//! the update by writing the file's length to the *length field*. Otherwise a shortened file would pass as an older, complete one.
//!
//! The keys of updates and of the length field belong to no topic.

use std::collections::BTreeSet;
use std::path::Path;

use kseg_log::Isolation;
use kseg_log::internal::own_files::POSITIONS_SNAPSHOT;

use super::encoding::{FILE_LIMIT, parse, print};
use crate::write::queue::Queue;
use crate::write::save::Table;
use crate::{Backend, Error, Result};

/// The start of the length field's key. As a key of the first table, it means that a length field follows.
const LENGTH: &str = "#";

// The marks before the keys of an update.
const SAVED: char = '=';
const IN_DOUBT: char = '?';
const DELETED: char = '!';

/// The number of a table that has [doubts](Doubts::positions). It is no valid offset.
const DOUBTS: u64 = u64::MAX;

/// The valid contents of the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// The offset of the internal topic below which `table` includes all saves.
    pub(crate) end: u64,
    pub(crate) table: Table,
    pub(crate) notices: Vec<Notice>,
    pub(crate) doubts: Table,
    pub(super) len: u64,
    /// The position of the length field. Release 0.1.2 writes none.
    pub(super) length_at: Option<u64>,
    pub(super) has_updates: bool,
}

/// Saves that were about to be queued. They may have failed.
#[derive(Clone, Debug)]
pub(crate) struct Notice {
    /// A lower bound for their offsets in the internal topic.
    pub(crate) from: u64,
    /// A deletion has the position 0.
    pub(crate) table: Table,
}

impl Snapshot {
    /// Reads the file in `dir`. Returns `None` if it is missing or its positions are damaged.
    pub(crate) fn read(backend: &dyn Backend, dir: &Path) -> Result<Option<Snapshot>> {
        let bytes =
            FILE_LIMIT.read(backend.names(), &dir.join(POSITIONS_SNAPSHOT)).map_err(Error::storage)?;
        Ok(bytes.and_then(|bytes| Snapshot::decode(&bytes)))
    }

    fn decode(bytes: &[u8]) -> Option<Snapshot> {
        let position_of = |rest: &[u8]| (bytes.len() - rest.len()) as u64;
        let (end, table, mut rest) = parse(bytes)?;
        let mut snapshot = Snapshot { end, table, ..Snapshot::default() };

        let mut valid_len = Some(0);
        if snapshot.table.remove(LENGTH).is_some() {
            snapshot.length_at = Some(position_of(rest));
            valid_len = parse_length(rest);
            rest = rest.get(print_length(0).len()..)?;
        }

        while let Some((number, table, after)) = parse(rest) {
            let is_update = table.keys().all(|key| key.starts_with([SAVED, IN_DOUBT, DELETED]));
            if number == DOUBTS {
                snapshot.doubts = table;
            } else if !is_update {
                snapshot.notices.push(Notice { from: number, table });
            } else if valid_len.is_none_or(|len| position_of(after) <= len) {
                snapshot.apply(number, table);
            } else {
                break;
            }
            rest = after;
        }
        snapshot.len = position_of(rest);

        // A crash can tear the length field only after its update is durable.
        let is_complete = valid_len.map_or(snapshot.has_updates, |len| snapshot.len >= len);
        is_complete.then_some(snapshot)
    }

    fn apply(&mut self, end: u64, update: Table) {
        self.end = end;
        self.notices.clear();
        self.has_updates = true;

        for (mut key, position) in update {
            let mark = key.remove(0);
            match mark {
                IN_DOUBT => self.doubts.insert(key.clone(), position),
                _ => self.doubts.remove(&key),
            };
            match mark {
                DELETED => self.table.remove(&key),
                _ => self.table.insert(key, position),
            };
        }
    }

    /// Returns the part that applies to a copy of the topic up to `end`, or `None` if the table is newer.
    pub(crate) fn until(mut self, end: u64) -> Option<Snapshot> {
        self.notices.retain(|notice| notice.from < end);
        (self.end <= end).then_some(self)
    }

    /// Returns the name and contents of the file.
    pub(crate) fn into_file(self) -> (&'static str, Vec<u8>) {
        let (start, _) = print_start(self.end, self.table);
        let mut text = start + &print_doubts(&self.doubts);
        text.extend(self.notices.iter().map(|notice| print(notice.from, &notice.table)));
        (POSITIONS_SNAPSHOT, text.into_bytes())
    }
}

/// Returns the first table with its length field, and the position of that length field.
pub(super) fn print_start(end: u64, mut table: Table) -> (String, u64) {
    table.insert(LENGTH.to_owned(), 0);
    let text = print(end, &table);
    let length_at = text.len() as u64;
    (text + &print_length(0), length_at)
}

/// Returns the length field for the first `len` bytes. All such fields have the same size.
pub(super) fn print_length(len: u64) -> String {
    print(0, &Table::from([(format!("{LENGTH}{len:020}"), 0)]))
}

fn parse_length(bytes: &[u8]) -> Option<u64> {
    let (_, table, _) = parse(bytes)?;
    table.keys().next()?.strip_prefix(LENGTH)?.parse().ok()
}

/// Returns an update with the state of the `changed` keys.
pub(super) fn print_update(end: u64, changed: &BTreeSet<String>, table: &Table, doubts: &Table) -> String {
    let entry = |key: &String| match table.get(key) {
        Some(&position) if doubts.contains_key(key) => (format!("{IN_DOUBT}{key}"), position),
        Some(&position) => (format!("{SAVED}{key}"), position),
        None => (format!("{DELETED}{key}"), 0),
    };
    print(end, &changed.iter().map(entry).collect())
}

pub(super) fn print_doubts(doubts: &Table) -> String {
    if doubts.is_empty() { String::new() } else { print(DOUBTS, doubts) }
}

/// Returns the offset after the committed saves, including those that only the journal has.
pub(crate) fn end_offset(queue: &Queue) -> u64 {
    queue.log().readable_end(Isolation::Committed).get().unsigned_abs()
}
