//! Clean shutdown of a data directory.

use kseg_format::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{CleanShutdown, TopicPartition};
use tracing::warn;

use super::{DirInner, LOCK, LogDir};
use crate::error::{Error, Result};
use crate::manifest::seal::marker_bytes;
use crate::sync::{Mutex, for_each};

/// The outcome of [`LogDir::shutdown`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The logs that failed to close, with their errors. Any failure prevents the clean shutdown marker.
    pub failed: Vec<(TopicPartition, Error)>,
    /// Whether the clean shutdown marker was written.
    pub clean: bool,
}

impl LogDir {
    /// Shuts the directory down cleanly.
    ///
    /// 1. Waits for calls in progress on other threads.
    /// 2. Flushes and closes all open logs, using
    ///    [`shutdown_threads`](crate::LogDirOptions::shutdown_threads) threads.
    /// 3. Removes the journal, writes the checkpoints and then the clean shutdown marker.
    /// 4. Releases the lock.
    ///
    /// If the previous shutdown was unclean, the marker is written only if every partition has since been
    /// opened and recovered. An offline directory releases its logs without writing anything.
    ///
    /// Later calls fail with [`Error::ShutDown`], even if the shutdown failed. A second shutdown does
    /// nothing. Do not call this from one of the directory's callbacks, such as a
    /// [`Compaction`](crate::Compaction) method.
    ///
    /// # Errors
    /// [`Error::Io`] if a checkpoint or the marker cannot be written. Logs that fail to close are listed in
    /// the report.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let dir = fixture::dir()?;
    /// let report = dir.shutdown()?;
    /// assert!(report.clean); // the next open needs no recovery
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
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
        dir.shared.manifest.close();
        *dir.lock.lock() = None;
        done
    }
}

impl DirInner {
    /// Closes the logs and writes the checkpoints and marker. No other call may be active.
    fn stop(&self) -> Result<ShutdownReport> {
        let mut report = ShutdownReport::default();
        self.journal.close();
        let logs = self.open_logs();
        let futures: Vec<_> = self.futures.lock().iter().map(|(p, log)| (p.clone(), log.clone())).collect();
        if self.shared.health.check().is_err() {
            logs.iter().chain(&futures).for_each(|(_, log)| log.abandon());
            return Ok(report);
        }
        let all: Vec<_> = logs.iter().chain(&futures).collect();
        let (failed, unwritten) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
        let points = Mutex::new(Vec::new());
        // Continue with the other logs after a failure.
        for_each(self.options.shutdown_threads, &all, |(partition, log)| {
            // Close even if the flush fails, so that the log releases the directory lock.
            let written = log.inner.write_tail();
            let point = self.point_before_close(log).map(|point| points.lock().extend(point));
            let flushed = point.and(log.inner.flush_to(log.log_end_offset(), true));
            log.inner.settle_durable();
            match (flushed.and(log.close()), written) {
                (Ok(()), written) => unwritten.lock().extend(written.err().map(|e| (partition.clone(), e))),
                (Err(e), written) => failed.lock().push((partition.clone(), written.err().unwrap_or(e))),
            }
        });
        report.failed = std::mem::take(&mut *failed.lock());
        report.failed.sort_by(|a, b| a.0.cmp(&b.0));
        if !report.failed.is_empty() {
            for (partition, error) in &report.failed {
                warn!(dir = %self.path.display(), %partition, %error, "failed to close log; skipping the clean shutdown marker");
            }
            return Ok(report);
        }
        // The segments are clean even if the journal must stay, so the next open needs no space for a recovery.
        report.failed = std::mem::take(&mut *unwritten.lock());
        report.failed.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some((_, error)) = report.failed.first() {
            warn!(dir = %self.path.display(), %error, "some records stay in the journal until the next open");
        } else if self.journal.is_enabled() || self.journal.has_replayed() {
            self.journal.remove_files()?;
        }
        self.shared.manifest.compact();
        self.write_checkpoints(&[RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS])?;
        self.merge_topic_changes()?;
        self.save_closed(std::mem::take(&mut *points.lock()), &logs)?;
        let is_open = |partition: &TopicPartition| {
            logs.binary_search_by(|(open, _)| open.cmp(partition)).is_ok()
                || self.untouched.lock().contains(partition)
        };
        let all_opened = || Ok::<_, Error>(self.partitions()?.iter().all(is_open));
        let names = self.options.backend.names();
        if self.clean || all_opened()? {
            let marker = marker_bytes(&self.marker, self.shared.manifest.seal());
            names.write(&self.path.join(CleanShutdown::FILE_NAME), &marker, true)?;
            self.config.lock().change_log.remove_seal(&*self.options.backend, &self.path)?;
            names.sync_dir(&self.path)?;
            report.clean = true;
        }
        // Like Kafka, remove the file before releasing its lock.
        names.remove(&self.path.join(LOCK))?;
        Ok(report)
    }
}
