//! The tombstones in the compacted part of a log. Compaction removes them only when new records make the log dirty.

use std::time::Duration;

use kseg_cleaner::{Cleaner, Dirty, Manager, Pace, Sections, Throttle};
use kseg_format::{Batches, Offset, Timestamp};
use kseg_log::{Clock, Isolation, Log, SystemClock};

use super::CleanCommand;
use super::output::Output;
use crate::changes::{Change, Kind};
use crate::error::{Error, Result};
use crate::signal::StopSignal;
use crate::time;

/// The size limit for the decompressed records of one batch.
const BATCH_BYTES_MAX: usize = 1 << 30;

#[derive(Default)]
struct Tombstones {
    expired: u64,
    waiting: u64,
    /// The time at which all of them have expired.
    last_expiry_ms: i64,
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
    let checkpoint = manager.checkpoint(log.partition())?;
    let Some(clean_end) = checkpoint.filter(|_| work.purges() || work.all()) else { return Ok(()) };
    let now = Timestamp::new(log.now_ms());
    let mut found = count(log, clean_end, now)?;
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
        let before = std::mem::replace(&mut found, count(log, clean_end, now)?).expired;
        let message = format!("purged {} expired tombstones", before.saturating_sub(found.expired));
        out.change(Change::new(Kind::Maintenance, log.dir(), message));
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
    Ok(())
}

/// Counts the tombstones below `end` to which compaction has given an expiry time.
fn count(log: &Log, end: Offset, now: Timestamp) -> Result<Tombstones> {
    let (mut found, mut next, mut scratch) = (Tombstones::default(), log.log_start_offset(), Vec::new());
    while next < end.min(log.log_end_offset()) {
        let Some(region) = log.read(next, 1 << 20, Isolation::LogEnd, true)?.region else { break };
        let (bytes, from) = (region.to_bytes().map_err(kseg_log::Error::from)?, next);
        let corrupt =
            |error| Error::invalid(log.dir(), format!("invalid batch after offset {from}: {error}"));
        for batch in Batches::new(&bytes) {
            let batch = batch.map_err(corrupt)?;
            let header = batch.header();
            next = header.next_offset();
            let Some(expiry) = header.delete_horizon().filter(|_| !header.is_control()) else { continue };
            for record in batch.records(&mut scratch, BATCH_BYTES_MAX).map_err(corrupt)? {
                match record.map_err(corrupt)?.value() {
                    Some(_) => {}
                    None if expiry <= now => found.expired += 1,
                    None => {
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
