//! Measures how far compaction is behind the writers.
//!
//! A log *waits* from the moment when the cleaner finds it eligible until its round ends. The bytes that are appended to it
//! meanwhile are the backlog. Its *room* is three quarters of the size at which the logs began to wait, plus [`ROOM_MIN`], and at
//! most half of the free disk space. A round leaves the live records and the backlog, so logs that stay within the room level off.
//!
//! | Used part of the room | Effect |
//! |---|---|
//! | Up to [`LATE`] | The cleaner's share of the disk grows from its minimum to its maximum. |
//! | Above it | The disk cannot carry both. A store slows the writers of its compacted topics, and more so as the room runs out. |
//!
//! While any log waits, the other compacted logs join the backlog as soon as they become eligible. The share also grows
//! if the waiting logs are large compared with the free space.
//!
//! For example, a log of 768 MiB has a room of 960 MiB. Once 640 MiB have been appended during its round, the cleaner has its largest
//! share. At 800 MiB, a store takes at most 100 MB/s for each compacted partition, and at 940 MiB about 7 MB/s. No setting controls this.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kseg_format::Offset;
use kseg_io_backends::internal::set_urgency;
use kseg_log::{Log, TopicPartition};

use crate::dirty::Rules;
use crate::error::Result;
use crate::round::Pace;
use crate::space::free_space_for_writers;
use crate::sync::{Instant, Mutex};

const ROOM_MIN: u64 = 384 << 20;
const LATE: f64 = 2.0 / 3.0;
/// The bytes per second that a writer may append halfway between [`LATE`] and the end of the room.
const HALFWAY_RATE: f64 = 100e6;
/// The longest delay of one commit. A writer continues even if the cleaner does not.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The time between two measurements. Shorter work measures nothing.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// A measurement of the backlog, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The size of the logs when they began to wait.
    size: u64,
    appended: u64,
    /// The free disk space that writers may use, if it is known.
    free: Option<u64>,
}

impl Backlog {
    /// Returns the used part of the room, from 0 to 1.
    fn used(&self) -> f64 {
        let room = self.size / 4 * 3 + ROOM_MIN;
        let room = self.free.map_or(room, |free| room.min(self.appended.saturating_add(free / 2)));
        (self.appended as f64 / room.max(1) as f64).min(1.0)
    }

    /// Returns the cleaner's share of the disk, from 0 for the minimum to 1 for the maximum.
    fn urgency(&self) -> f64 {
        let lack_of_space = self.free.map_or(0.0, |free| self.size as f64 / free.max(1) as f64);
        (self.used() / LATE).max(lack_of_space / 2.0).min(1.0)
    }

    /// Returns whether the writers must slow down.
    pub fn is_late(&self) -> bool {
        self.used() > LATE
    }

    /// Returns the least time that a writer should take for `bytes`.
    pub fn write_time(&self, bytes: usize) -> Duration {
        if bytes == 0 || !self.is_late() {
            return Duration::ZERO;
        }

        let used = self.used();
        let rate = HALFWAY_RATE * (1.0 - used) / (used - LATE);
        Duration::from_secs_f64((bytes as f64 / rate).min(DELAY_MAX.as_secs_f64()))
    }
}

impl fmt::Display for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes were appended while {} bytes waited for compaction", self.appended, self.size)?;
        self.free.map_or(Ok(()), |free| write!(f, ", and the disk has {free} bytes free for appends"))
    }
}

/// The state of a log when it began to wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    size: u64,
    active: Offset,
    active_size: u64,
}

impl Mark {
    pub(crate) fn of(log: &Log) -> Mark {
        let active = log.active_base_offset().unwrap_or_else(|_| log.log_end_offset());
        Mark { size: log.size(), active, active_size: log.size_from(active) }
    }

    /// Returns the backlog of `log` alone.
    pub(crate) fn measure(&self, log: &Log) -> Backlog {
        Backlog { size: self.size, appended: self.appended(log), free: free_space_for_writers(log) }
    }

    fn appended(&self, log: &Log) -> u64 {
        log.size_from(self.active).saturating_sub(self.active_size)
    }
}

/// The latest measurement, which is repeated after [`SAMPLE_INTERVAL`].
#[derive(Debug)]
pub(crate) struct Sample(Mutex<(Instant, Backlog)>);

impl Sample {
    pub(crate) fn new() -> Sample {
        Sample(Mutex::new((Instant::now(), Backlog::default())))
    }

    pub(crate) fn get(&self, measure: impl FnOnce() -> Backlog) -> Backlog {
        let mut latest = self.0.lock();
        if latest.0.elapsed() < SAMPLE_INTERVAL {
            return latest.1;
        }
        latest.0 = Instant::now();
        drop(latest);

        let backlog = measure();
        self.0.lock().1 = backlog;
        backlog
    }
}

/// The logs that wait for the rounds of one manager. No lock is held across I/O, so writers can query it.
#[derive(Debug)]
pub struct Waiting {
    state: Mutex<State>,
    sample: Sample,
}

#[derive(Debug, Default)]
struct State {
    eligible: BTreeMap<TopicPartition, Entry>,
    /// The other compacted logs. It is empty unless a log is eligible.
    others: BTreeMap<TopicPartition, Entry>,
}

#[derive(Clone, Debug)]
struct Entry {
    log: Weak<Log>,
    mark: Mark,
    /// The bytes that the log can take after its mark before it is eligible.
    headroom: u64,
}

impl Entry {
    fn eligible(log: &Arc<Log>) -> Entry {
        Entry { log: Arc::downgrade(log), mark: Mark::of(log), headroom: 0 }
    }

    /// Returns the entry of a log that has `clean_bytes`, unless its size does not make it eligible.
    fn other(log: &Arc<Log>, clean_bytes: u64) -> Option<Entry> {
        let rules = Rules::of(&log.config());
        if rules.min_cleanable_dirty_ratio >= 1.0 || rules.min_compaction_lag_ms > 0 {
            return None;
        }

        let mark = Mark::of(log);
        let eligible_size = clean_bytes as f64 / (1.0 - rules.min_cleanable_dirty_ratio);
        let headroom = (eligible_size as u64).saturating_sub(mark.size).max(1);
        Some(Entry { log: Arc::downgrade(log), mark, headroom })
    }
}

impl Waiting {
    pub(crate) fn new() -> Arc<Waiting> {
        Arc::new(Waiting { state: Mutex::default(), sample: Sample::new() })
    }

    /// Starts a pass over the `eligible` logs. The `others` come with their clean bytes. A log keeps an earlier mark.
    ///
    /// Any further log stops waiting, unless another thread is compacting it.
    pub(crate) fn begin_pass(
        &self,
        eligible: &[&Arc<Log>],
        others: &[(&Arc<Log>, u64)],
        is_running: impl Fn(&TopicPartition) -> bool,
    ) {
        let mut state = self.state.lock();
        let mut earlier = mem::take(&mut *state);

        for log in eligible {
            let entry = earlier.eligible.remove(log.partition()).unwrap_or_else(|| Entry::eligible(log));
            state.eligible.insert(log.partition().clone(), entry);
        }
        state.eligible.extend(earlier.eligible.into_iter().filter(|(partition, _)| is_running(partition)));
        if state.eligible.is_empty() {
            return;
        }

        for &(log, clean_bytes) in others {
            if let Some(entry) =
                earlier.others.remove(log.partition()).or_else(|| Entry::other(log, clean_bytes))
            {
                state.others.insert(log.partition().clone(), entry);
            }
        }
    }

    /// Ends the wait of a log without a successful round.
    pub(crate) fn remove(&self, partition: &TopicPartition) {
        self.end_wait(partition, None);
    }

    /// Ends the wait of a log whose round has left `clean_bytes`.
    pub(crate) fn cleaned(&self, log: &Arc<Log>, clean_bytes: u64) {
        self.end_wait(log.partition(), Entry::other(log, clean_bytes));
    }

    fn end_wait(&self, partition: &TopicPartition, next: Option<Entry>) {
        let mut state = self.state.lock();
        state.eligible.remove(partition);
        if state.eligible.is_empty() {
            state.others.clear();
        } else if let Some(next) = next {
            state.others.insert(partition.clone(), next);
        }
    }

    /// Returns a recent measurement. It may query the free disk space.
    pub fn backlog(&self) -> Backlog {
        if self.state.lock().eligible.is_empty() {
            return Backlog::default();
        }
        self.sample.get(|| self.measure())
    }

    /// Works like [`backlog`](Self::backlog), but never measures.
    pub fn last_backlog(&self) -> Backlog {
        if self.state.lock().eligible.is_empty() {
            return Backlog::default();
        }
        self.sample.0.lock().1
    }

    fn measure(&self) -> Backlog {
        let state = self.state.lock();
        let entries = Vec::from_iter(state.eligible.values().chain(state.others.values()).cloned());
        drop(state);

        let mut backlog = Backlog::default();
        let mut dirs = BTreeSet::new();
        for Entry { log, mark, headroom } in entries {
            let Some(log) = log.upgrade() else { continue };
            let Some(appended) = mark.appended(&log).checked_sub(headroom) else { continue };
            backlog.size += mark.size + headroom;
            backlog.appended += appended;

            // The fullest of the data directories counts.
            if dirs.insert(log.dir().parent().map(Path::to_owned)) {
                backlog.free = [backlog.free, free_space_for_writers(&log)].into_iter().flatten().min();
            }
        }
        backlog
    }
}

/// A pace that also adapts the urgency of its thread to the backlog.
pub(crate) struct Urgent<'p> {
    pub(crate) pace: &'p dyn Pace,
    pub(crate) backlog: &'p dyn Fn() -> Backlog,
}

impl Pace for Urgent<'_> {
    fn check(&self) -> Result<()> {
        set_urgency(Some((self.backlog)().urgency()));
        self.pace.check()
    }

    fn moved(&self, bytes: u64) {
        self.pace.moved(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns a backlog with a room of 960 MiB, unless the disk has less.
    fn backlog(appended_mib: u64, free_mib: Option<u64>) -> Backlog {
        Backlog { size: 768 * MIB, appended: appended_mib * MIB, free: free_mib.map(|free| free * MIB) }
    }

    #[test]
    fn the_share_grows_with_the_backlog() {
        assert_eq!(
            [0, 160, 320, 640, 900].map(|mib| backlog(mib, None).urgency()),
            [0.0, 0.25, 0.5, 1.0, 1.0]
        );
    }

    #[test]
    fn the_share_grows_with_the_lack_of_space() {
        let urgency = |free_mib| backlog(0, Some(free_mib)).urgency();

        assert_eq!([6144, 1536, 768, 384, 0].map(urgency), [0.0625, 0.25, 0.5, 1.0, 1.0]);
    }

    #[test]
    fn writers_slow_down_gradually_and_never_stop() {
        let time_ms = |mib| backlog(mib, None).write_time(1_000_000).as_secs_f64() * 1e3;

        let times = [0, 640, 720, 800, 880, 940, 960, 2000].map(|mib| time_ms(mib).round());
        assert_eq!(times, [0.0, 0.0, 3.0, 10.0, 30.0, 150.0, 1000.0, 1000.0]);
    }

    #[test]
    fn writers_slow_down_once_the_backlog_exceeds_the_free_space() {
        let is_late = |free_mib| backlog(100, Some(free_mib)).is_late();

        assert_eq!([102, 98, 0].map(is_late), [false, true, true]);
    }
}
