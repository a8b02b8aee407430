//! The consumers of a continuous run.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use super::load::BACKLOG_BYTES;
use super::session::Session;
use super::timeline::{Schedule, Tally};
use super::writer::{Writer, Written};
use crate::error::{BenchError, expect};

/// The backlog for each second of a short run.
const BACKLOG_RATE: f64 = 256e6;
/// The time after the end of a run in which a tailing consumer may still receive records.
const GRACE: Duration = Duration::from_millis(100);

/// Writes the backlog of a consumer that catches up, unless an earlier slice has, and evicts it.
pub(super) fn prepare_backlog(session: &mut Session, duration: Duration) -> Result<(), BenchError> {
    let Some(lane) = session.layout.iter().position(|topic| topic.lane.catches_up()) else { return Ok(()) };
    let topic = &session.layout[lane];
    let (_, batches) = &mut session.appended[lane][0][0];

    if batches.end == 0 {
        let bytes = BACKLOG_BYTES.min((BACKLOG_RATE * duration.as_secs_f64()) as u64);
        batches.end = (bytes as usize).div_ceil(topic.source.largest()).max(1);
        session.topics.append(lane, 0, batches.clone(), false)?;
        session.topics.sync(lane, 0)?;
    }
    evict(&topic.dirs[0])
}

/// Reads the backlog from the disk until the run ends. The evictions between the passes are timed.
pub(super) fn catch_up(run: &Writer<'_>) -> Result<Written, BenchError> {
    let batches = run.earlier[0].1.len();
    let (mut last, mut is_running) = (run.start.elapsed(), true);
    while is_running {
        let mut count = 0;
        run.topics.consume(run.lane, 0, false, &mut |_| {
            let now = run.start.elapsed();
            run.timeline.lock().record(now, now - last, run.topic.source.get(count).len() as u64);
            (count, last, is_running) = (count + 1, now, now < run.duration && !(run.stopped)());
            is_running
        })?;
        if is_running {
            expect("the batches in the backlog", batches as u64, count as u64)?;
            evict(&run.topic.dirs[0])?;
        }
    }
    Ok(Written { batches: vec![(0, 0..batches)], elapsed: last, read_ns: None })
}

/// Follows the producer `run`. Returns the times from a batch's due time to its delivery.
///
/// A batch that is still missing at the end, or that retention has deleted, counts with the time that it has waited.
pub(super) fn tail(run: &Writer<'_>, schedule: Schedule) -> Result<Tally, BenchError> {
    let (mut tally, mut next, ramp) = (Tally::new(), 0, schedule.after(schedule.ramp_steps));
    let due = |number| run.due(number).filter(|due| *due < run.duration);
    let first = run.earlier[0].1.end as u64;
    run.topics.consume(run.lane, first, true, &mut |delivered| {
        let now = run.start.elapsed();
        let is_over = now >= run.duration + GRACE || (run.stopped)();
        let end =
            if is_over { u64::MAX } else { delivered.map_or(next, |last| (last + 1).saturating_sub(first)) };
        for due in (next..end).map_while(due).take_while(|due| *due <= now) {
            next += 1;
            if due >= ramp {
                tally.record(now - due, 0);
            }
        }
        !is_over && due(next).is_some()
    })?;
    Ok(tally)
}

/// Removes the clean pages of a partition's files from the page cache.
fn evict(dir: &Path) -> Result<(), BenchError> {
    let evict = || {
        for entry in fs::read_dir(dir)? {
            let file = File::open(entry?.path())?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
        Ok(())
    };
    evict().map_err(BenchError::io("evict the files in", dir))
}
