//! Compares a partition with its stored progress, to find out whether it is the one that was sent.
//!
//! The evidence is the checksums of the first and the last sent record. If compaction has removed the last one, its key and the
//! newest timestamp are compared instead.

use crate::progress::{self, Progress, Sent};
use crate::source::{Fault, Feed, first_record, offset_of};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lineage {
    /// Nothing contradicts the progress, and no evidence is missing.
    Same,
    /// The partition ends before the progress. Its records may all have been sent.
    Behind,
    /// It has another record at an offset that was sent.
    Diverged,
    /// It is empty or has another first record, so it shares no record with the one that was sent.
    Disjoint,
    /// The last sent record is unreadable, or is gone although no later record has its key.
    Unverified,
}

/// Compares `feed` with `progress`. Fails if the source cannot be read at the moment.
pub(crate) fn compare(feed: &mut dyn Feed, progress: &Progress) -> Result<Lineage, Fault> {
    let (start, end) = feed.bounds()?;
    let short_end = end.filter(|&end| end < progress.next);
    let Some(last) = progress.last else {
        return Ok(if short_end.is_some() { Lineage::Behind } else { Lineage::Same });
    };

    let lineage = match short_end {
        Some(end) if has_newer_record(feed, progress, start, end)? => Lineage::Diverged,
        Some(_) => Lineage::Behind,
        None if last.offset < start => Lineage::Same,
        None => compare_last(feed, progress, last, start)?,
    };

    if lineage != Lineage::Same && start == 0 && (end == Some(0) || has_other_origin(feed, progress)?) {
        return Ok(Lineage::Disjoint);
    }
    Ok(lineage)
}

fn compare_last(feed: &mut dyn Feed, progress: &Progress, last: Sent, start: u64) -> Result<Lineage, Fault> {
    match first_record(feed, last.offset, |record| (offset_of(record), progress::checksum_of(record))) {
        Ok(Some(found)) if found == (last.offset, last.checksum) => return Ok(Lineage::Same),
        Ok(Some((offset, _))) if offset == last.offset => return Ok(Lineage::Diverged),
        // Retention has just removed it.
        Err(Fault::Deleted { .. }) => return Ok(Lineage::Same),
        Err(Fault::Damaged { .. }) => return Ok(Lineage::Unverified),
        Ok(_) | Err(Fault::Undecided { .. }) => {}
        Err(fault) => return Err(fault),
    }

    // Either compaction has removed the record, or this partition never had it.
    if has_newer_record(feed, progress, start, last.offset)? {
        return Ok(Lineage::Diverged);
    }
    match last.key {
        Some(key) if !has_key(feed, last.offset, key)? => Ok(Lineage::Unverified),
        _ => Ok(Lineage::Same),
    }
}

fn has_other_origin(feed: &mut dyn Feed, progress: &Progress) -> Result<bool, Fault> {
    let Some(origin) = progress.origin else { return Ok(false) };
    let first = readable(first_record(feed, 0, |record| (offset_of(record), progress::checksum_of(record))))?;
    Ok(first.is_some_and(|(offset, checksum)| offset == 0 && checksum != origin))
}

/// Returns whether the last records below `end` include one that is newer than all that were sent.
fn has_newer_record(feed: &mut dyn Feed, progress: &Progress, start: u64, end: u64) -> Result<bool, Fault> {
    let Some(newest) = progress.newest else { return Ok(false) };
    let start = start.max(newest.since);

    // Compaction can leave a long gap, so the search goes backward in growing steps.
    let mut until = end;
    let mut step = 1_u64;
    while until > start {
        let from = until.saturating_sub(step).max(start);
        let mut found = None;
        let mut next = Some(from);
        while let Some(offset) = next.filter(|&offset| offset < until) {
            next = readable(feed.read(offset, &mut |record| {
                if offset_of(record) < until {
                    found = found.max(Some(progress::timestamp(record)));
                }
            }))?;
        }

        if let Some(time_ms) = found {
            return Ok(time_ms > newest.time_ms);
        }
        until = from;
        step = step.saturating_mul(8);
    }
    Ok(false)
}

/// Returns whether a record from offset `from` on has a key with this checksum.
fn has_key(feed: &mut dyn Feed, from: u64, key: u32) -> Result<bool, Fault> {
    let mut is_found = false;
    let mut next = Some(from);
    while let Some(offset) = next.filter(|_| !is_found) {
        next = readable(
            feed.read(offset, &mut |record| is_found |= progress::key_checksum(record) == Some(key)),
        )?;
    }
    Ok(is_found)
}

/// Treats records that can never be read as the end of the partition.
fn readable<T>(read: Result<Option<T>, Fault>) -> Result<Option<T>, Fault> {
    match read {
        Err(Fault::Deleted { .. } | Fault::Damaged { .. } | Fault::Undecided { .. }) => Ok(None),
        read => read,
    }
}
