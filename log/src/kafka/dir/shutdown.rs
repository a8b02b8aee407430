//! Clean shutdown of a data directory.
//!
//! Shutdown takes `&self`. Other threads may hold handles. It rejects new calls, waits for active ones, closes the logs,
//! then writes the checkpoints and marker.

use std::path::PathBuf;
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::metadata_files::CleanShutdown;
use kseg_io_backends::{Kind, wait_all};
use tracing::warn;

use super::{DirInner, LogDir};
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::files::dir_lock::LOCK;
use crate::kafka::config::claim_broker_epoch;
use crate::kafka::partition::Log;
use crate::kafka::partition::flush_together::{Include, flush_together};
use crate::kafka::partition::producer_tracking::discard_unsaved;
use crate::sync::{Mutex, for_each};

/// The outcome of [`LogDir::shutdown`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// The logs that failed to close, with their errors. Any failure prevents the clean shutdown marker.
    pub failed: Vec<(TopicPartition, Error)>,
    /// Whether the clean shutdown was recorded: in Kafka's marker, or in the manifest of a directory without replicas.
    pub clean: bool,
}

impl LogDir {
    /// Shuts the directory down cleanly.
    ///
    /// 1. Waits for calls in progress on other threads.
    /// 2. Flushes all open logs with concurrent syncs, and closes them on
    ///    [`shutdown_threads`](crate::LogDirOptions::shutdown_threads) threads.
    /// 3. Empties the journal, writes the checkpoints and then records the clean shutdown. Without replicas, a short run that has
    ///    only appended skips the first two steps.
    /// 4. Releases the lock.
    ///
    /// If the previous shutdown was unclean, the marker is written only if every partition has since been
    /// opened and recovered. An offline directory releases its logs without writing anything.
    ///
    /// Later calls fail with [`Error::ShutDown`], even if the shutdown failed. A second shutdown does
    /// nothing. Do not call this from one of the directory's callbacks, such as a
    /// [`Compaction`](crate::cleanup::Compaction) method.
    ///
    /// # Errors
    /// [`Error::Io`] if a checkpoint or the marker cannot be written. Logs that fail to close are listed in
    /// the report. [`Error::Unflushed`] after the shutdown, if a [`BatchWriter`](crate::BatchWriter) still had records.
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
        self.shutdown_with(self.broker_epoch())
    }

    /// Works like [`shutdown`](Self::shutdown), and stores `broker_epoch` in the clean shutdown marker.
    ///
    /// After the next open, [`broker_epoch`](Self::broker_epoch) returns it. A broker passes it to its controller, which then
    /// knows that the shutdown has synced every record. [`LoadReport::missing_up_to`](crate::diagnostics::LoadReport::missing_up_to)
    /// shows if the end of a log was lost since.
    ///
    /// # Errors
    /// Those of `shutdown`.
    ///
    /// Source: Kafka `LogManager.shutdown`.
    pub fn shutdown_with_broker_epoch(&self, broker_epoch: i64) -> Result<ShutdownReport> {
        self.shutdown_with(Some(broker_epoch))
    }

    fn shutdown_with(&self, broker_epoch: Option<i64>) -> Result<ShutdownReport> {
        let dir = &self.inner;
        let mut stopped = dir.stopped.lock();
        if let Some(clean) = *stopped {
            return Ok(ShutdownReport { failed: Vec::new(), clean });
        }
        dir.calls.end();
        self.set_compaction(None);
        let done = dir.stop(broker_epoch);
        *stopped = Some(done.as_ref().is_ok_and(|report| report.clean));
        let flushed = dir.open_logs().iter().map(|(_, log)| log.close_writers()).fold(Ok(()), Result::and);
        dir.logs.lock().clear();
        dir.futures.lock().clear();
        hooks::after_shutdown(dir);
        *dir.lock.lock() = None;
        done.and_then(|report| flushed.map(|()| report))
    }
}

/// The outcome of closing the logs of a directory.
#[derive(Default)]
struct Closed {
    failed: Vec<(TopicPartition, Error)>,
    /// The logs that are closed cleanly, but whose tails or deletions could not be written.
    unwritten: Vec<(TopicPartition, Error)>,
    points: Vec<hooks::ClosingPoint>,
    /// The indexes and snapshots that still need a sync.
    unsynced: Vec<(TopicPartition, PathBuf)>,
}

impl DirInner {
    /// Flushes and closes `logs`. Continues with the others after a failure.
    fn close_logs(&self, logs: &[&(TopicPartition, Arc<Log>)]) -> Closed {
        let inners: Vec<_> = logs.iter().map(|(_, log)| &log.inner).collect();
        let flushed = flush_together(&inners, Include::NewSegments);

        let closed = Mutex::new(Closed::default());
        let jobs: Vec<_> =
            logs.iter().zip(flushed.into_iter().map(|flushed| Mutex::new(flushed.err()))).collect();
        for_each(self.options.shutdown_threads, &jobs, |((partition, log), flush_error)| {
            let flushed = flush_error.lock().take().map_or(Ok(()), Err);
            self.close_log(partition, log, flushed, &closed);
        });

        let mut closed = std::mem::take(&mut *closed.lock());
        self.sync_closed(&mut closed);
        closed
    }

    fn close_log(&self, partition: &TopicPartition, log: &Log, flushed: Result<()>, closed: &Mutex<Closed>) {
        let written = hooks::before_close(&log.inner);
        let point = hooks::closing_point(self, log).map(|point| closed.lock().points.extend(point));
        let flushed = flushed.and(point).and(log.inner.flush_for_close());
        log.inner.settle_durable();

        // Close even if the flush fails, so that the log releases the directory lock.
        let mut unsynced = Vec::new();
        let result = flushed.and(log.close_with(Some(&mut unsynced)));

        let mut closed = closed.lock();
        match result {
            Ok(()) => {
                closed.unwritten.extend(written.err().map(|error| (partition.clone(), error)));
                closed.unsynced.extend(unsynced.into_iter().map(|path| (partition.clone(), path)));
            }
            Err(error) => closed.failed.push((partition.clone(), written.err().unwrap_or(error))),
        }
    }

    /// Syncs the files of the closed logs together, and notes each log that fails once.
    fn sync_closed(&self, closed: &mut Closed) {
        if closed.unsynced.is_empty() {
            return;
        }
        let names = self.options.backend.names();
        let synced = wait_all(closed.unsynced.iter().map(|(_, path)| names.start_sync(path, Kind::File)));

        for ((partition, path), done) in closed.unsynced.drain(..).zip(synced) {
            let result =
                done.result.inspect_err(|error| discard_unsaved(&*self.options.backend, &path, error));
            if let Err(error) = self.track_health(result.map_err(Error::from))
                && closed.failed.last().is_none_or(|(last, _)| *last != partition)
            {
                closed.failed.push((partition, error));
            }
        }
    }

    /// Closes the logs and writes the checkpoints and marker. No other call may be active.
    fn stop(&self, broker_epoch: Option<i64>) -> Result<ShutdownReport> {
        let mut report = ShutdownReport::default();
        hooks::close_journal(self);
        let logs = self.open_logs();
        let futures: Vec<_> = self.futures.lock().iter().map(|(p, log)| (p.clone(), log.clone())).collect();
        if self.shared.health.check().is_err() {
            logs.iter().chain(&futures).for_each(|(_, log)| log.abandon());
            return Ok(report);
        }
        let all: Vec<_> = logs.iter().chain(&futures).collect();
        let Closed { failed, unwritten, points, .. } = self.close_logs(&all);
        report.failed = failed;
        report.failed.sort_by(|a, b| a.0.cmp(&b.0));
        if !report.failed.is_empty() {
            for (partition, error) in &report.failed {
                warn!(dir = %self.path.display(), %partition, %error, "failed to close log; skipping the clean shutdown marker");
            }
            return Ok(report);
        }
        // The segments are clean even if the journal must stay, so the next open needs no space for a recovery.
        report.failed = unwritten;
        report.failed.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some((_, error)) = report.failed.first() {
            warn!(dir = %self.path.display(), %error, "some records stay in the journal until the next open");
        }
        let is_written = report.failed.is_empty();
        let is_short =
            hooks::after_closing_logs(self, points, &logs)? && is_written && self.checkpoints_only_lag();
        if !is_short {
            self.write_shared_files(is_written)?;
        }

        let is_open = |partition: &TopicPartition| {
            logs.binary_search_by(|(open, _)| open.cmp(partition)).is_ok()
                || hooks::needs_no_recovery(self, partition)
        };
        let all_opened = || Ok::<_, Error>(self.partitions()?.iter().all(is_open));
        if self.clean || all_opened()? {
            report.clean = match hooks::is_store(self) {
                true => hooks::record_close(self, is_written, broker_epoch)?,
                false => self.write_marker(broker_epoch).map(|()| true)?,
            };
        }

        // Like Kafka, remove a broker's file before releasing its lock. The others keep it, so that they open on a full disk.
        if self.is_broker_dir && !self.is_only_copy() {
            self.options.backend.names().remove(&self.path.join(LOCK))?;
        }
        Ok(report)
    }

    /// Brings the files that the closed logs share up to date. The journal is emptied if all of its records `are_written`.
    fn write_shared_files(&self, are_written: bool) -> Result<()> {
        hooks::list_journalled_topics(self)?;
        if are_written {
            hooks::empty_journal(self)?;
        }
        self.ensure_topics_file()?;
        self.merge_topic_changes()?;

        hooks::before_last_checkpoint(self)?;
        self.write_checkpoints(&[RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS])
    }

    fn write_marker(&self, broker_epoch: Option<i64>) -> Result<()> {
        let mut marker = CleanShutdown { broker_epoch }.to_bytes();
        // The next open would take the epoch for a sign of Kafka, and stop all cleanup.
        if broker_epoch.is_some_and(|epoch| epoch >= 0) && !self.is_broker_dir {
            claim_broker_epoch(&mut marker);
        }

        let names = self.options.backend.names();
        names.write(&self.path.join(CleanShutdown::FILE_NAME), &marker, true)?;
        Ok(names.sync_dir(&self.path)?)
    }
}
