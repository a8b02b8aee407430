//! Compares the records of two replicas.
//!
//! A removed record is accepted without a newer value, and counted as `unchecked`, if it is transactional, if the newer
//! value may be outside the shared range, or if 400,000 keys are already waiting for one. A missing latest value is
//! reported only if there is no other difference.

use std::collections::HashMap;
use std::fmt::Display;
use std::hash::BuildHasher;
use std::ops::Range;

use indicatif::ProgressBar;
use kseg_format::Offset;

use super::pages::Entry;
use super::replica::Replica;
use crate::error::Result;
use crate::ui;

/// The maximum number of removed records that wait for a newer record with the same key.
const PENDING_MAX: usize = 400_000;

#[derive(Default)]
pub(super) struct Comparison {
    pub(super) ranges: [Range<Offset>; 2],
    /// The offsets that both logs cover.
    pub(super) shared: Range<Offset>,
    pub(super) equal: u64,
    /// The number of records that one side lacks because of compaction.
    pub(super) compacted: u64,
    /// The part of `compacted` for which no newer record could be required.
    pub(super) unchecked: u64,
    pub(super) difference: Option<Difference>,
}

pub(super) struct Difference {
    pub(super) offset: Offset,
    pub(super) field: &'static str,
    pub(super) values: [String; 2],
}

impl Difference {
    fn missing(offset: Offset, lacking: usize) -> Difference {
        let values = [0, 1].map(|side| if side == lacking { "missing" } else { "present" }.to_owned());
        Difference { offset, field: "record", values }
    }
}

/// Finds the first difference. `cleaned` has the cleaner's offset for each side that may be compacted.
pub(super) fn compare(
    mut sides: [Replica<'_>; 2],
    cleaned: [Option<Offset>; 2],
    bar: &ProgressBar,
) -> Result<Comparison> {
    let ranges = sides.each_ref().map(|side| side.range.clone());
    let (start, end) = (ranges[0].start.max(ranges[1].start), ranges[0].end.min(ranges[1].end));
    let mut result = Comparison { ranges, shared: start..end, ..Comparison::default() };
    if start > end {
        return Ok(result);
    }
    sides.iter_mut().try_for_each(|side| side.seek(start))?;
    bar.set_length(end.get().abs_diff(start.get()));
    // Removed records by key hash. Compaction explains one only if a newer record has the same key.
    let mut pending = HashMap::<u64, (Offset, usize)>::new();
    while let Some(offset) = sides[0].peek()?.into_iter().chain(sides[1].peek()?).min().filter(|at| *at < end)
    {
        if (result.equal + result.compacted).is_multiple_of(1024) {
            bar.set_position(offset.get().abs_diff(start.get()));
        }
        let entries = sides.each_mut().map(|side| side.take(offset));
        let Some(entry) = entries.iter().flatten().next() else { break };
        let key = entry.record.key.as_ref().filter(|_| !entry.batch.is_control() && cleaned != [None; 2]);
        let key = key.map(|key| pending.hasher().hash_one(key));
        if let Some(key) = &key {
            pending.remove(key);
        }
        if let [Some(a), Some(b)] = &entries {
            result.difference =
                first_field([a, b]).map(|(field, values)| Difference { offset, field, values });
            if result.difference.is_some() {
                return Ok(result);
            }
            result.equal += 1;
            continue;
        }
        let lacking = usize::from(entries[0].is_some());
        let Some(cleaned) = cleaned[lacking] else {
            return Ok(Comparison { difference: Some(Difference::missing(offset, lacking)), ..result });
        };
        result.compacted += 1;
        // Tombstones, markers and records without a key are removed without a successor.
        let Some(key) = key.filter(|_| entry.record.value.is_some()) else { continue };
        let successor_before = if offset < cleaned { cleaned } else { sides[lacking].range.end };
        // The record may be aborted, or its successor may be outside the shared range.
        if entry.batch.is_transactional() || successor_before > end || pending.len() == PENDING_MAX {
            result.unchecked += 1;
        } else {
            pending.insert(key, (offset, lacking));
        }
    }
    result.compacted -= pending.len() as u64;
    result.difference =
        pending.into_values().min().map(|(offset, lacking)| Difference::missing(offset, lacking));
    Ok(result)
}

type Field = (&'static str, [String; 2]);

/// Returns the first field in which two records differ.
fn first_field(pair: [&Entry; 2]) -> Option<Field> {
    let (records, batches) = (pair.map(|entry| &entry.record), pair.map(|entry| &entry.batch));
    field("key", records.map(|r| r.key.as_deref()), ui::preview)
        .or_else(|| field("value", records.map(|r| r.value.as_deref()), ui::preview))
        .or_else(|| {
            field("headers", records.map(|r| &r.headers), |headers| {
                let pairs =
                    headers.iter().map(|h| [Some(&*h.key), h.value.as_deref()].map(ui::preview).join("="));
                pairs.collect::<Vec<_>>().join(",")
            })
        })
        .or_else(|| field("timestamp", records.map(|r| r.timestamp), optional))
        .or_else(|| field("leader_epoch", batches.map(|b| b.leader_epoch()), optional))
        .or_else(|| field("producer_id", batches.map(|b| b.producer_id()), optional))
        .or_else(|| field("producer_epoch", batches.map(|b| b.producer_epoch()), optional))
        .or_else(|| field("sequence", records.map(|r| r.sequence), optional))
        .or_else(|| field("transactional", batches.map(|b| Some(b.is_transactional())), optional))
        .or_else(|| field("control", batches.map(|b| Some(b.is_control())), optional))
}

fn field<T: PartialEq>(name: &'static str, values: [T; 2], show: impl Fn(T) -> String) -> Option<Field> {
    (values[0] != values[1]).then(|| (name, values.map(show)))
}

fn optional(value: Option<impl Display>) -> String {
    value.map_or_else(|| "none".to_owned(), |value| value.to_string())
}
