//! The periodic tasks of a data directory: retention, checkpoints and producer expiration.

use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};

use super::{DirInner, LogDir};
use crate::embedded::hooks;
use crate::error::Result;
use crate::kafka::config::BrokerConfig;
use crate::runtime::background_error::BackgroundError;
use crate::sync::Ordering;

/// One run of a task. Its error is reported under the name of the task.
type Work = fn(&DirInner) -> Result<()>;

/// A periodic task.
#[derive(Clone, Copy)]
struct Periodic {
    name: &'static str,
    every_ms: u64,
    work: Work,
    /// The value of `background_run` for which it repeats.
    run: u64,
}

impl LogDir {
    /// Starts the periodic tasks on the directory's scheduler. They first run after
    /// `log.initial.task.delay.ms`, and repeat until the directory is shut down, dropped or offline.
    ///
    /// A directory without replicas has started them in its open. Each call replaces the earlier tasks. Each log applies
    /// its `flush.ms` without this call.
    ///
    /// | Task | Interval |
    /// |---|---|
    /// | Apply retention, also during a compaction | `log.retention.check.interval.ms` |
    /// | Checkpoint recovery points | `log.flush.offset.checkpoint.interval.ms` |
    /// | Checkpoint log start offsets | `log.flush.start.offset.checkpoint.interval.ms` |
    /// | Checkpoint high watermarks | `replica.high.watermark.checkpoint.interval.ms` |
    /// | Close sealed segments not read since the previous run | `log.retention.check.interval.ms` |
    /// | Expire idle producers | `producer.id.expiration.check.interval.ms` |
    ///
    /// Topic defaults in `config` that differ from Kafka's are applied first, like
    /// [`LogDirOptions::config`](crate::LogDirOptions::config). If that fails, retention is not started. Settings without
    /// effect are listed in [`warnings`](Self::warnings).
    ///
    /// An error does not stop a task. The most recent one is available from
    /// [`last_background_error`](Self::last_background_error).
    ///
    /// Source: Kafka `LogManager.startupWithConfigOverrides`.
    pub fn start_background(&self, config: &BrokerConfig) {
        let run = self.inner.background_run.fetch_add(1, Ordering::Relaxed) + 1;
        self.inner.warn_of_unused_settings(config);
        let configured = self.inner.add_defaults(&config.topic_defaults);
        let retain: Work = if configured.is_ok() { DirInner::retain } else { |_| Ok(()) };
        self.inner
            .background_errors
            .note("kafka-log-retention", configured.map_err(|error| format!("not started: {error}")));
        let ms = |value: i64| u64::try_from(value).unwrap_or(0);
        let all: [(_, _, Work); 6] = [
            ("kafka-log-retention", config.log_retention_check_interval_ms, retain),
            ("idle-segments", config.log_retention_check_interval_ms, DirInner::release_idle_segments),
            (
                "kafka-recovery-point-checkpoint",
                i64::from(config.log_flush_offset_checkpoint_interval_ms),
                |dir| dir.write_checkpoints(&[RECOVERY_POINTS]),
            ),
            (
                "kafka-log-start-offset-checkpoint",
                i64::from(config.log_flush_start_offset_checkpoint_interval_ms),
                |dir| dir.write_checkpoints(&[LOG_STARTS]),
            ),
            ("highwatermark-checkpoint", config.replica_high_watermark_checkpoint_interval_ms, |dir| {
                dir.write_checkpoints(&[HIGH_WATERMARKS])
            }),
            (
                "producer-id-expiration",
                i64::from(config.producer_id_expiration_check_interval_ms),
                DirInner::expire_producers,
            ),
        ];
        for (name, every_ms, work) in all {
            // An interval of 0 would starve other tasks.
            let periodic = Periodic { name, every_ms: ms(every_ms).max(1), work, run };
            self.inner.again(periodic, ms(config.log_initial_task_delay_ms).max(1));
        }
    }

    /// Returns the most recent error from the directory's background tasks.
    pub fn last_background_error(&self) -> Option<BackgroundError> {
        self.inner.background_errors.last()
    }
}

impl DirInner {
    fn again(self: &Arc<Self>, periodic: Periodic, delay_ms: u64) {
        let dir = Arc::downgrade(self);
        let task = move || {
            if let Some(dir) = dir.upgrade()
                && dir.background_run.load(Ordering::Relaxed) == periodic.run
                && let Ok(inside) = dir.serve()
            {
                dir.note(periodic.name, (periodic.work)(&dir));
                drop(inside);
                dir.again(periodic, periodic.every_ms);
            }
        };
        self.options.scheduler.schedule(periodic.name, delay_ms, Box::new(task));
    }

    fn note(&self, task: &'static str, result: Result<()>) {
        self.background_errors.note(task, self.track_health(result));
    }

    fn warn_of_unused_settings(&self, config: &BrokerConfig) {
        let default = BrokerConfig::default();
        let applied = self.options.clone().for_broker(config);
        let at_open = "pass it to LogDirOptions::for_broker";
        let settings = [
            (
                "background.threads",
                config.background_threads != default.background_threads,
                "the scheduler chooses its own threads",
            ),
            (
                "transaction.max.timeout.ms",
                config.transaction_max_timeout_ms != default.transaction_max_timeout_ms,
                "kseg has no transaction coordinator",
            ),
            (
                "producer.id.expiration.ms",
                config.producer_id_expiration_ms != default.producer_id_expiration_ms
                    && applied.producer_expiration_ms != self.options.producer_expiration_ms,
                at_open,
            ),
            (
                "transaction.partition.verification.enable",
                !applied.verify_transactions && self.options.verify_transactions,
                at_open,
            ),
            (
                "num.recovery.threads.per.data.dir",
                config.num_recovery_threads_per_data_dir != default.num_recovery_threads_per_data_dir
                    && applied.shutdown_threads != self.options.shutdown_threads,
                "set LoadOptions::threads and LogDirOptions::shutdown_threads",
            ),
        ];
        for (key, _, advice) in settings.into_iter().filter(|&(_, unused, _)| unused) {
            self.warn(format!("{key} has no effect in start_background: {advice}"));
        }
    }

    fn retain(&self) -> Result<()> {
        hooks::before_retention(self);

        let cleaner = self.compaction();
        for (partition, log) in self.open_logs() {
            let policy = log.config().cleanup_policy;
            if policy.compact {
                if !cleaner.as_ref().is_some_and(|cleaner| cleaner.serves(&partition)) {
                    self.warn(format!(
                        "topic {}: compaction needs a running cleaner attached with LogDir::set_compaction",
                        partition.topic
                    ));
                }
                // Waiting for a swap would hold back the other logs. The cleaner applies retention after its pass.
                if log.inner.sealed.try_lock().is_none() {
                    continue;
                }
            }
            if policy.delete || !policy.compact {
                self.note("kafka-log-retention", log.delete_old_segments().map(drop));
            }
        }
        Ok(())
    }

    fn release_idle_segments(&self) -> Result<()> {
        for (_, log) in self.open_logs() {
            self.note("idle-segments", log.release_idle_segments().map(drop));
        }
        Ok(())
    }

    fn expire_producers(&self) -> Result<()> {
        for (_, log) in self.open_logs() {
            log.expire_producers();
        }
        Ok(())
    }
}
