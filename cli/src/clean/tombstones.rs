//! Purges and reports the tombstones of a log. Compaction removes them only when new records make the log dirty.

use std::time::Duration;

use kseg_cleaner::internal::Sections;
use kseg_cleaner::{Cleaner, Dirty, Manager, Pace, Throttle};
use kseg_format::{Batches, Offset, Timestamp};
use kseg_log::runtime::{Clock, SystemClock};
use kseg_log::{Isolation, Log};

use super::CleanCommand;
use super::output::Output;
use crate::changes::{Change, Kind};
use crate::error::{Error, Result};
use crate::read::DECOMPRESSED_MAX;
use crate::signal::StopSignal;
use crate::time;

#[derive(Default)]
struct Tombstones {
    expired: u64,
    waiting: u64,
    /// The number that a consumer of the store has yet to read.
    unread: u64,
    /// The time at which all of them have expired.
    last_expiry_ms: i64,
    /// The number that compaction has not reached. The older values of their keys are still stored.
    uncompacted: u64,
    last_uncompacted: Offset,
}

/// Removes the expired tombstones of a log that has just been cleaned, if `work` asks for it, and reports the rest.
pub(super) fn purge(
    work: &CleanCommand<'_>,
    manager: &Manager,
    cleaner: &mut Cleaner,
    log: &Log,
    stop: &StopSignal,
    out: &mut Output,
) -> Result<()> {
    if !work.purges() && !work.all() {
        return Ok(());
    }
    let clean_end = manager.checkpoint(log.partition())?.unwrap_or(log.log_start_offset());
    let end = if work.purges() { log.log_end_offset() } else { clean_end };
    let now = Timestamp::new(log.now_ms());
    let mut found = count(log, clean_end, end, now)?;
    if work.purges() && found.expired > 0 {
        // The checkpoint can be inside a segment, and a round handles whole ones.
        let first_uncleanable = Sections::of_log(log, Some(clean_end), now)?.first_uncleanable_offset;
        let (mut first, pace) =
            (log.log_start_offset(), Throttled(Throttle::new(work.rate, now.get()), stop));
        while first < clean_end.min(first_uncleanable) {
            let round = cleaner.clean(log, Dirty { first, first_uncleanable, now }, &pace)?;
            let Some(end) = round.end else { break };
            out.round(log.partition(), first, &round, end < clean_end);
            first = end;
        }
        let before = std::mem::replace(&mut found, count(log, clean_end, end, now)?).expired;
        let message = format!("purged {} expired tombstones", before.saturating_sub(found.expired));
        out.change(Change::new(Kind::Maintenance, log.dir(), message));
    }
    if found.unread > 0
        && let Some(slowest) = work.slowest_consumer(log.partition())?
    {
        let message = format!(
            "{} tombstones stay, because the consumer {:?} has only read up to offset {}",
            found.unread, slowest.consumer, slowest.position
        );
        if work.erases() {
            out.error(log.partition(), message);
        } else {
            out.change(Change::new(Kind::Warning, log.dir(), message));
        }
    }
    let mut warn = |message| out.change(Change::new(Kind::Warning, log.dir(), message));
    if found.expired > 0 {
        let reason =
            if work.purges() { "they are not cleanable now" } else { "--purge-tombstones removes them" };
        warn(format!("{} expired tombstones stay; {reason}", found.expired));
    }
    if found.waiting > 0 && work.purges() {
        warn(format!(
            "{} tombstones stay; the last expires at {}",
            found.waiting,
            time::format(found.last_expiry_ms)
        ));
    }
    if found.uncompacted > 0 {
        let (count, last) = (found.uncompacted, found.last_uncompacted);
        let obstacle = obstacle(log, &Sections::of_log(log, Some(clean_end), now)?, last)?;
        let message = format!(
            "{count} tombstones up to offset {last} are not purged, and the older values of their keys stay: {obstacle}"
        );
        if work.erases() { out.error(log.partition(), message) } else { warn(message) }
    }
    Ok(())
}

/// Returns why compaction has not reached `offset`, and what to do.
fn obstacle(log: &Log, sections: &Sections, offset: Offset) -> Result<String> {
    let (committed, stable) = (log.high_watermark(), log.last_stable_offset());
    let is_unstable =
        stable <= offset.max(sections.first_uncleanable_dirty_offset) && stable < log.log_end_offset();
    Ok(if offset < sections.first_uncleanable_offset {
        "the log does not exceed min.cleanable.dirty.ratio; add --all".to_owned()
    } else if is_unstable && stable < committed {
        format!("a transaction is open at offset {stable}; run this again after it has ended")
    } else if is_unstable {
        format!(
            "compaction stops at the high watermark {committed}, which only the broker raises; start the broker, stop it once the records are replicated, and run this again"
        )
    } else if offset >= log.sealed_segments()?.1 {
        "the active segment is not compacted; add --roll".to_owned()
    } else {
        "their segments are newer than min.compaction.lag.ms; add --set min.compaction.lag.ms=0".to_owned()
    })
}

/// Counts the tombstones below `end`. Those below `clean_end` count only if compaction has given them an expiry time.
fn count(log: &Log, clean_end: Offset, end: Offset, now: Timestamp) -> Result<Tombstones> {
    let (mut found, mut next, mut scratch) = (Tombstones::default(), log.log_start_offset(), Vec::new());
    while next < end.min(log.log_end_offset()) {
        let Some(region) = log.read(next, 1 << 20, Isolation::LogEnd, true)?.region else { break };
        let (bytes, from) = (region.to_bytes().map_err(kseg_log::Error::from)?, next);
        let corrupt =
            |error| Error::invalid(log.dir(), format!("cannot read a batch after offset {from}: {error}"));
        for batch in Batches::partial(&bytes) {
            let batch = batch.map_err(corrupt)?;
            let header = batch.header();
            next = header.next_offset();
            if header.is_control() || header.delete_horizon().is_none() && next <= clean_end {
                continue;
            }
            let mut records = batch.scan_records(&mut scratch, DECOMPRESSED_MAX).map_err(corrupt)?;
            while let Some(record) = records.next() {
                let record = record.map_err(corrupt)?;
                match header.delete_horizon() {
                    _ if record.value().is_some() => {}
                    _ if record.offset() >= clean_end => {
                        found.uncompacted += 1;
                        found.last_uncompacted = record.offset();
                    }
                    _ if log.tombstones_kept_from().is_some_and(|from| record.offset() >= from) => {
                        found.unread += 1;
                    }
                    None => {}
                    Some(expiry) if expiry <= now => found.expired += 1,
                    Some(expiry) => {
                        found.waiting += 1;
                        found.last_expiry_ms = found.last_expiry_ms.max(expiry.get());
                    }
                }
            }
        }
        if next <= from {
            break;
        }
    }
    Ok(found)
}

/// A pace that applies `--rate` and stops at a signal.
struct Throttled<'a>(Throttle, &'a StopSignal);

impl Pace for Throttled<'_> {
    fn check(&self) -> kseg_cleaner::Result<()> {
        self.1.check()
    }

    fn moved(&self, bytes: u64) {
        std::thread::sleep(Duration::from_millis(self.0.moved(bytes, SystemClock.now_ms())));
    }
}
