//! Keeps a background checkpoint and the commits in step.
//!
//! The checkpoint of a full half of the journal must end before the other half is full.
//!
//! | Part of the room | Effect |
//! |---|---|
//! | The first half | The checkpoint flushes its logs at the rate at which commits use it. It does not wait if they pause, or if another call needs a checkpoint. |
//! | The second half | The checkpoint is late. Commits slow down, so that the rest of the room lasts until it ends. |
//!
//! A checkpoint flushes several logs at a time if it has hundreds of them, or once it has fallen behind this plan.

use std::time::Duration;

use kseg_journal::Journal;

use super::SharedJournal;
use crate::sync::env::{Instant, sleep};
use crate::sync::{MutexGuard, Ordering};

/// The time between two checks of a waiting checkpoint. If no commit arrives in it, the checkpoint continues.
const PAUSE: Duration = Duration::from_millis(3);
/// The longest time over which a checkpoint is spread, and the longest delay of a commit.
const SPREAD_MAX: Duration = Duration::from_secs(10);
const DELAY_MAX: Duration = Duration::from_millis(20);
/// The factor by which a checkpoint that is behind flushes more logs together.
const CATCH_UP_FACTOR: usize = 4;
/// The number of logs for which a checkpoint takes another thread, and the most threads. Each of many logs has few new bytes, so its
/// sync mostly waits for a commit of the file system, which concurrent syncs share.
const LOGS_PER_THREAD: usize = 128;
const THREADS_MAX: usize = 32;

/// The progress of a background checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spread {
    started: Instant,
    /// The journal's room at the start, and when the latest log was started.
    first_room: u64,
    last_room: u64,
    /// The bytes of commits over which the logs are spread.
    span: u64,
    logs: u64,
    logs_started: u64,
    /// The time at which the latest commit could start.
    last_commit: Instant,
}

impl Spread {
    /// Returns the room at which the next log is due.
    fn due_room(&self) -> u64 {
        self.first_room - self.span * self.logs_started / self.logs
    }

    /// Returns whether the next log is overdue by more than an eighth of the first room.
    fn is_behind(&self, room: u64) -> bool {
        room + self.first_room / 8 < self.due_room()
    }

    /// Returns the time that a commit of `bytes` takes, if the journal's `room` is to last for the remaining logs.
    fn commit_time(&self, bytes: u64, room: u64, elapsed: Duration) -> Duration {
        if room >= self.first_room / 2 {
            return Duration::ZERO;
        }

        let remaining_logs = (self.logs - self.logs_started).max(1) as f64;
        let remaining_seconds = elapsed.as_secs_f64() * remaining_logs / self.logs_started.max(1) as f64;
        let seconds = remaining_seconds * bytes as f64 / room.max(1) as f64;
        Duration::from_secs_f64(seconds.min(DELAY_MAX.as_secs_f64()))
    }
}

/// Returns how many of its `logs` a checkpoint flushes together.
fn threads_for(logs: usize, is_behind: bool) -> usize {
    let usual = (logs / LOGS_PER_THREAD).max(1);
    let factor = if is_behind { CATCH_UP_FACTOR } else { 1 };
    THREADS_MAX.min(usual * factor)
}

impl SharedJournal {
    /// Locks `freeing`. A checkpoint that holds it stops waiting for commits.
    pub(super) fn lock_freeing(&self) -> MutexGuard<'_, ()> {
        self.freeing_waiters.fetch_add(1, Ordering::Relaxed);
        let freeing = self.freeing.lock();
        self.freeing_waiters.fetch_sub(1, Ordering::Relaxed);
        freeing
    }

    /// Waits for the running checkpoint. Returns `false` if there is none.
    pub(super) fn await_checkpoint(&self) -> bool {
        let is_running = self.freeing.try_lock().is_none();
        if is_running {
            drop(self.lock_freeing());
        }
        is_running
    }

    /// Starts to spread the flush of `logs`.
    pub(super) fn start_spread(&self, journal: &Journal, logs: usize) {
        if logs < 2 {
            return;
        }

        let room = journal.room();
        let now = Instant::now();
        let mut schedule = self.schedule.lock();
        schedule.spread = Some(Spread {
            started: now,
            first_room: room,
            last_room: room,
            span: room.min(schedule.checkpoint_bytes) / 2,
            logs: logs as u64,
            logs_started: 0,
            last_commit: now,
        });
    }

    pub(super) fn end_spread(&self) {
        self.schedule.lock().spread = None;
    }

    /// Returns how many of its `logs` a checkpoint should flush together now.
    pub(super) fn checkpoint_threads(&self, spread_over: Option<&Journal>, logs: usize) -> usize {
        let is_behind = |room| self.schedule.lock().spread.is_some_and(|spread| spread.is_behind(room));
        threads_for(logs, spread_over.map(Journal::room).is_some_and(is_behind))
    }

    /// Waits until the next log of a spread checkpoint is due.
    pub(super) fn await_next_log(&self, journal: &Journal) {
        let mut room = journal.room();
        let mut schedule = self.schedule.lock();
        let Some(shared) = &mut schedule.spread else { return };
        let spread = *shared;
        shared.logs_started += 1;
        shared.last_room = room;
        drop(schedule);

        let mut last_room = spread.last_room;
        while room < last_room
            && room > spread.due_room()
            && self.freeing_waiters.load(Ordering::Relaxed) == 0
            && spread.started.elapsed() < SPREAD_MAX
        {
            sleep(PAUSE);
            last_room = std::mem::replace(&mut room, journal.room());
        }
    }

    /// Delays a commit of `bytes` if the checkpoint is late.
    #[inline]
    pub(super) fn slow_down(&self, journal: &Journal, bytes: usize) {
        let Some(spread) = self.schedule.lock().spread else { return };
        let time = spread.commit_time(bytes as u64, journal.room(), spread.started.elapsed());

        let delay = time.saturating_sub(spread.last_commit.elapsed());
        if !delay.is_zero() {
            sleep(delay);
        }
        if let Some(spread) = &mut self.schedule.lock().spread {
            spread.last_commit = Instant::now();
        }
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;

    fn after_logs(logs_started: u64) -> Spread {
        let now = Instant::now();
        let room = 64 << 20;
        Spread {
            started: now,
            first_room: room,
            last_room: room,
            span: room / 2,
            logs: 128,
            logs_started,
            last_commit: now,
        }
    }

    #[test]
    fn the_logs_are_due_evenly_over_half_of_the_room() {
        assert_eq!([0, 32, 64, 128].map(|logs| after_logs(logs).due_room() >> 20), [64, 56, 48, 32]);
    }

    #[test]
    fn a_checkpoint_is_behind_an_eighth_of_the_room_after_its_plan() {
        assert_eq!(
            [48, 40, 39].map(|room_mib| after_logs(64).is_behind(room_mib << 20)),
            [false, false, true]
        );
    }

    #[test]
    fn a_checkpoint_of_more_logs_takes_more_threads() {
        let sizes = [1, 255, 256, 1000, 10_000];

        assert_eq!(sizes.map(|logs| threads_for(logs, false)), [1, 1, 2, 7, 32]);
        assert_eq!(sizes.map(|logs| threads_for(logs, true)), [4, 4, 8, 28, 32]);
    }

    #[test]
    fn commits_slow_down_gradually_while_the_checkpoint_is_late() {
        let time_us = |room_mib: u64| {
            after_logs(64).commit_time(16 << 10, room_mib << 20, Duration::from_millis(1024)).as_micros()
        };

        assert_eq!([32, 16, 8, 2, 0].map(time_us), [0, 1000, 2000, 8000, 20_000]);
    }
}
