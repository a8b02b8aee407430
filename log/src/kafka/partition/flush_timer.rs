//! The timer for `flush.ms`, of a standalone log, a data directory and a store.
//!
//! An append starts it, and it ends once the log is durable, so an idle log has none. It uses only the scheduler's delay, which
//! a step of the wall clock does not change. The flush runs as a blocking task, so that it delays no other log.

use std::sync::Arc;

use kseg_io_backends::internal::JobClass;

use crate::error::Error;
use crate::kafka::config::LogConfig;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::{Inner, Writer};
use crate::sync::{Instant, MutexGuard};

const TASK: &str = "flush-interval";
/// The shortest time between a failed flush and the next one.
const AFTER_FAILURE_MS: u64 = 100;

/// The effect of `flush.ms` on an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushPolicy {
    Never,
    /// The append waits for a flush.
    EachAppend,
    /// The timer flushes after this many milliseconds.
    After(u64),
}

/// The state of a log's timer, under the writer lock.
#[derive(Debug, Default)]
pub(crate) struct FlushTimer {
    /// Counts the changes of `flush.ms`, each of which ends the earlier timer.
    generation: u64,
    /// Set from the start of the timer to the end of its flush, so a stalled log takes only one thread.
    is_running: bool,
}

/// A timer that the scheduler gets once the writer lock is released.
pub(super) struct PendingFlush {
    log: Arc<Inner>,
    generation: u64,
    delay_ms: u64,
}

impl PendingFlush {
    /// Passes the timer to the scheduler. If that has no thread for it, the caller flushes now.
    pub(super) fn schedule(self) {
        let PendingFlush { log, generation, delay_ms } = self;
        let expire = log.timed_task(move |log| {
            let flush = log.timed_task(move |log| log.flush_for_timer(generation));
            JobClass::Due.scope(|| log.scheduler.spawn_blocking(TASK, Box::new(move || _ = flush())));
        });

        if log.scheduler.try_schedule(TASK, delay_ms, Box::new(move || _ = expire())).is_err() {
            // The flush covers the appends that have relied on this timer.
            log.writer.lock().flush_timer.end(generation);
            log.flush_and_report();
        }
    }
}

impl FlushTimer {
    /// Starts the timer of `log` unless it is running.
    #[inline]
    pub(super) fn start(&mut self, log: &Arc<Inner>, delay_ms: u64, deferred: &mut Deferred) {
        if self.is_running {
            return;
        }

        self.is_running = true;
        // A scheduler may run a task without a delay inline.
        let delay_ms = delay_ms.max(1);
        deferred.push_flush(PendingFlush { log: Arc::clone(log), generation: self.generation, delay_ms });
    }

    /// Ends the timer of `generation`. Returns `false` if another one has replaced it.
    fn end(&mut self, generation: u64) -> bool {
        let is_current = self.generation == generation;
        if is_current {
            self.is_running = false;
        }
        is_current
    }
}

impl Inner {
    pub(super) fn flush_policy(&self, config: &LogConfig) -> FlushPolicy {
        match config.flush_ms {
            i64::MAX => FlushPolicy::Never,
            // A store's commits sync such a topic.
            0 if self.mode == Mode::Store => FlushPolicy::Never,
            0 if self.shared.is_none() => FlushPolicy::EachAppend,
            ms => FlushPolicy::After(ms.unsigned_abs()),
        }
    }

    /// Ends any earlier timer, and starts one for the current `flush.ms` if the log is not durable.
    pub(super) fn restart_flush_timer(self: &Arc<Self>) {
        let mut writer = self.writer.lock();
        writer.flush_timer = FlushTimer { generation: writer.flush_timer.generation + 1, is_running: false };
        self.start_flush_timer(writer, |interval_ms| interval_ms);
    }

    /// Starts the timer if the log needs a flush, and unlocks `writer`. `delay_ms` computes the delay from `flush.ms`.
    fn start_flush_timer(
        self: &Arc<Self>,
        mut writer: MutexGuard<'_, Writer>,
        delay_ms: impl FnOnce(u64) -> u64,
    ) {
        let FlushPolicy::After(interval_ms) = self.flush_policy(&self.config()) else { return };

        let mut deferred = Deferred::default();
        let marks = self.marks();
        if marks.durable < marks.log_end.offset && self.check_usable().is_ok() {
            writer.flush_timer.start(self, delay_ms(interval_ms), &mut deferred);
        }
        drop(writer);

        self.submit_deferred(deferred);
    }

    fn flush_for_timer(self: &Arc<Self>, generation: u64) {
        if self.writer.lock().flush_timer.generation != generation {
            return;
        }

        let started = Instant::now();
        let is_flushed = self.flush_and_report();
        let passed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);

        // A record that the flush has missed may be as old as its start.
        let delay_ms = |interval_ms: u64| {
            if is_flushed { interval_ms.saturating_sub(passed_ms) } else { interval_ms.max(AFTER_FAILURE_MS) }
        };
        let mut writer = self.writer.lock();
        if writer.flush_timer.end(generation) {
            self.start_flush_timer(writer, delay_ms);
        }
    }

    /// Flushes the segments, and returns whether that has succeeded. The records of a tail are durable in the journal.
    fn flush_and_report(self: &Arc<Self>) -> bool {
        match self.flush_for(self.log_end()) {
            Ok(()) => true,
            Err(Error::Closed { .. }) => false,
            failed => {
                self.background_errors.note(TASK, failed);
                false
            }
        }
    }
}
