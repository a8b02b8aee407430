//! The background tasks of the shared journal, and when they start.
//!
//! | A checkpoint starts | After |
//! |---|---|
//! | By size | 4 MiB of entries plus up to 1 MiB per partition, or half of the journal if that is less |
//! | When the store is idle | One to two seconds without a commit, or 30 seconds if a tail is still too small to compress well. At most once in 50 seconds, which spares the device of a light writer. |
//! | By age | 50 seconds |
//!
//! Zeros for the journal are written in small steps without a sync. A sync of them takes longer than the pause between two
//! commits of a light writer.

use std::mem;
use std::sync::Arc;

use kseg_io_backends::internal::JobClass;
use kseg_journal::Journal;

use super::SharedJournal;
use super::checkpoint::Scope;
use super::claim::Pace;
use super::spread::Spread;
use crate::embedded::dir_shared::resume::Due;

/// The bytes between checkpoints, and the additional ones for each log that a checkpoint must sync.
const CHECKPOINT_BYTES: u64 = 4 << 20;
const CHECKPOINT_BYTES_PER_LOG: u64 = 1 << 20;
/// The least additional bytes for each open log. A backup in another process must list all of them between two checkpoints.
const CHECKPOINT_BYTES_PER_OPEN_LOG: u64 = 256 << 10;
/// The time without a commit after which the journal is checkpointed.
const IDLE_MS: u64 = 1000;
/// The time after such a checkpoint during which a pause starts no other. A light writer pauses after every commit.
const HOLD_OFF_MS: u64 = AGE_PERIODS_MAX as u64 * IDLE_MS;
/// The number of times that this period repeats while records wait for others to be compressed with.
const IDLE_PERIODS_MAX: u32 = 30;
/// The number of periods after which a checkpoint starts in any case, so that it ends within about a minute.
const AGE_PERIODS_MAX: u32 = 50;

#[derive(Default)]
pub(super) struct Schedule {
    /// The state of the checkpoint timer, while it is armed.
    timer: Option<Timer>,
    /// Whether a tail may hold records that wait for others to be compressed with.
    compresses_later: bool,
    /// The number of checkpoints that the timer has started in the last [`HOLD_OFF_MS`].
    recent_checkpoints: u32,
    /// Whether each [`Task`] is waiting or running.
    is_pending: [bool; Task::COUNT],
    pub(super) pace: Pace,
    /// The bytes between two checkpoints.
    pub(super) checkpoint_bytes: u64,
    /// The running checkpoint, if it is spread.
    pub(super) spread: Option<Spread>,
}

#[derive(Default)]
struct Timer {
    /// Whether there was a commit in the current period.
    saw_commit: bool,
    /// The number of periods without a commit.
    idle_periods: u32,
    /// The number of periods for which the oldest record has waited for a checkpoint.
    age_periods: u32,
}

/// A background task of which at most one is pending.
#[derive(Clone, Copy)]
pub(super) enum Task {
    /// Frees the full half of the journal.
    Recycle,
    WriteZeros,
    /// Flushes the stalled logs.
    Retry,
}

impl Task {
    const COUNT: usize = Task::Retry as usize + 1;
}

impl SharedJournal {
    /// Marks `task` as pending. Returns `false` if it already is.
    pub(super) fn begin(&self, task: Task) -> bool {
        !mem::replace(&mut self.schedule.lock().is_pending[task as usize], true)
    }

    pub(super) fn end(&self, task: Task) {
        self.schedule.lock().is_pending[task as usize] = false;
    }

    /// Runs `work` in the background, unless the directory is dropped first.
    pub(super) fn spawn(self: &Arc<Self>, name: &'static str, work: fn(&Arc<Self>)) {
        let this = Arc::downgrade(self);
        let task = move || {
            if let Some(this) = this.upgrade() {
                work(&this);
            }
        };
        JobClass::Due.scope(|| self.scheduler.spawn_blocking(name, Box::new(task)));
    }

    /// Calls `expire` on the scheduler after `delay_ms`, unless the directory is dropped first.
    pub(super) fn after(self: &Arc<Self>, name: &'static str, delay_ms: u64, expire: fn(&Arc<Self>)) {
        let this = Arc::downgrade(self);
        let task = move || {
            if let Some(this) = this.upgrade() {
                expire(&this);
            }
        };
        self.scheduler.schedule(name, delay_ms, Box::new(task));
    }

    /// Delays the checkpoint of an idle journal, so that more records can be compressed together.
    pub(crate) fn expect_compression(&self) {
        self.schedule.lock().compresses_later = true;
    }

    /// Records a commit and starts the tasks that it has made necessary. A scheduler may run them on this thread.
    pub(super) fn schedule_tasks(self: &Arc<Self>, journal: &Journal) {
        let timing = self.schedule.lock().pace.admit();
        self.claim_commit(timing);
        self.schedule_checkpoints(journal);
    }

    pub(super) fn schedule_checkpoints(self: &Arc<Self>, journal: &Journal) {
        let for_syncs = self.touched.lock().len() as u64 * CHECKPOINT_BYTES_PER_LOG;
        let for_backups = self.shared.health.log_count() as u64 * CHECKPOINT_BYTES_PER_OPEN_LOG;
        let checkpoint_bytes = CHECKPOINT_BYTES + for_syncs.max(for_backups);
        journal.recycle_after(checkpoint_bytes);
        let recycles = journal.needs_checkpoint() && self.begin(Task::Recycle);

        let mut schedule = self.schedule.lock();
        schedule.checkpoint_bytes = checkpoint_bytes;
        let arms = schedule.timer.is_none();
        let timer = schedule.timer.get_or_insert_default();
        timer.saw_commit = true;
        if recycles {
            timer.age_periods = 0;
        }
        drop(schedule);

        if recycles {
            self.spawn("journal-checkpoint", Self::recycle);
        }
        if arms {
            self.after("journal-idle", IDLE_MS, Self::end_period);
        }
        if journal.needs_zeros() && self.begin(Task::WriteZeros) {
            self.spawn("journal-zeros", Self::write_zeros);
        }
    }

    fn recycle(self: &Arc<Self>) {
        // A device error takes the directory offline. After another error, the next commit tries again.
        self.free_in_background(Scope::SealedGradually);
        self.end(Task::Recycle);
        self.shared.store.resume.task(Due::Flushed)();
    }

    fn write_zeros(self: &Arc<Self>) {
        if let Some(Err(error)) = self.created().map(|journal| journal.write_zeros()) {
            // This takes the directory offline after a device error. No other error affects a record.
            self.convert(&error);
        }
        self.end(Task::WriteZeros);
    }

    /// Starts a checkpoint if the journal is idle or old, and otherwise the next period.
    fn end_period(self: &Arc<Self>) {
        let mut schedule = self.schedule.lock();
        schedule.pace.start_period();
        let waits = schedule.compresses_later && self.tails.used() > 0;
        let idle_periods_max = if waits { IDLE_PERIODS_MAX } else { 1 };

        let mut timer = schedule.timer.take().expect("only its own expiry disarms the timer");
        timer.idle_periods = if mem::take(&mut timer.saw_commit) { 0 } else { timer.idle_periods + 1 };
        timer.age_periods += 1;

        let is_idle = timer.idle_periods >= idle_periods_max && schedule.recent_checkpoints == 0;
        let continues = !is_idle && timer.age_periods < AGE_PERIODS_MAX;
        schedule.timer = continues.then_some(timer);
        schedule.compresses_later = waits && continues;
        schedule.recent_checkpoints += u32::from(!continues);
        if !continues {
            // The next commit can come at any later time.
            schedule.pace.start_period();
        }
        drop(schedule);

        if continues {
            self.after("journal-idle", IDLE_MS, Self::end_period);
        } else {
            self.after("journal-hold-off", HOLD_OFF_MS, |this| this.schedule.lock().recent_checkpoints -= 1);
            self.spawn("journal-checkpoint", |this| this.free_in_background(Scope::All));
        }
    }
}
