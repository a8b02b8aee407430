//! Clean shutdown of a data directory.

use kseg_format::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{CleanShutdown, TopicPartition};
use tracing::warn;

use super::{DirInner, LOCK, LogDir};
use crate::error::{Error, Result};
use crate::sync::{Mutex, for_each};

/// What an orderly stop left undone.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Logs that did not close, with the error. The directory then has no marker of a clean stop.
    pub failed: Vec<(TopicPartition, Error)>,
    /// Whether the marker of a clean stop was written.
    pub clean: bool,
}

impl LogDir {
    /// Stops in an orderly way: waits for the calls of other threads that are under way, flushes and closes every log that is
    /// open, on [`shutdown_threads`](LogDirOptions::shutdown_threads) threads, then writes the checkpoints, then the marker of a
    /// clean stop, and lets go of the lock.
    ///
    /// Where the directory had not been stopped in an orderly way before, the marker is written only if every partition
    /// in it has been opened, and so recovered. A directory that is out of service gets neither checkpoints nor marker;
    /// its logs are let go of as they are.
    ///
    /// Whatever becomes of it, the directory is not to be used any more: calls are refused with [`Error::ShutDown`], and a second
    /// stop does nothing. Not to be called by what a call of the directory calls, as a [`Compaction`].
    ///
    /// # Errors
    /// [`Error::Io`] where a checkpoint or the marker cannot be written. A log that does not close is in the report.
    pub fn shutdown(&self) -> Result<ShutdownReport> {
        let dir = &self.inner;
        let mut stopped = dir.stopped.lock();
        if let Some(clean) = *stopped {
            return Ok(ShutdownReport { failed: Vec::new(), clean });
        }
        dir.calls.end();
        self.set_compaction(None);
        let done = dir.stop();
        *stopped = Some(done.as_ref().is_ok_and(|report| report.clean));
        dir.logs.lock().clear();
        dir.futures.lock().clear();
        *dir.lock.lock() = None;
        done
    }
}

impl DirInner {
    /// Closes the logs and leaves the directory in order. No call is under way.
    fn stop(&self) -> Result<ShutdownReport> {
        let mut report = ShutdownReport::default();
        let logs = self.open_logs();
        let futures: Vec<_> = self.futures.lock().iter().map(|(p, log)| (p.clone(), log.clone())).collect();
        if self.health.check().is_err() {
            logs.iter().chain(&futures).for_each(|(_, log)| log.abandon());
            return Ok(report);
        }
        let all: Vec<_> = logs.iter().chain(&futures).collect();
        let failed = Mutex::new(Vec::new());
        // All of them, also behind one that fails.
        for_each(self.options.shutdown_threads, &all, |(partition, log)| {
            // One that cannot be flushed is let go of all the same, and of the lock with it.
            let flushed = log.flush(true);
            if let Err(e) = flushed.and(log.close()) {
                failed.lock().push((partition.clone(), e));
            }
        });
        report.failed = std::mem::take(&mut *failed.lock());
        report.failed.sort_by(|a, b| a.0.cmp(&b.0));
        if !report.failed.is_empty() {
            for (partition, error) in &report.failed {
                warn!(dir = %self.path.display(), %partition, %error, "log not closed: no marker of a clean stop");
            }
            return Ok(report);
        }
        self.write_checkpoints(&[RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS])?;
        let all_opened =
            || Ok::<_, Error>(self.partitions()?.iter().all(|p| logs.iter().any(|(q, _)| p == q)));
        let names = self.options.backend.names();
        if self.clean || all_opened()? {
            names.write(&self.path.join(CleanShutdown::FILE_NAME), &self.marker.to_bytes(), true)?;
            names.sync_dir(&self.path)?;
            report.clean = true;
        }
        // As Kafka does: the file goes, then the lock on it.
        names.remove(&self.path.join(LOCK))?;
        Ok(report)
    }
}
