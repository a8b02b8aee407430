//! The interface between a data directory and a log cleaner.
//!
//! It is a trait, so that this crate does not depend on `kseg-cleaner`.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, Timestamp, TopicPartition};
use kseg_io_backends::internal::DirAnchor;
use tracing::warn;

use super::{DirInner, LogDir};
use crate::error::Result;
use crate::kafka::partition::Log;

/// Callbacks through which a data directory coordinates with a log cleaner.
///
/// The directory pauses compaction before it truncates or moves a log, and reports the change afterwards.
///
/// The directory may hold the partition's lock during a callback. An implementation may read the log, but
/// must not call back into the directory.
///
/// Source: Kafka `LogManager`, the calls to its `LogCleaner`.
pub trait Compaction: Debug + Send + Sync {
    /// Passes the identity of the data directory `dir`, before any other callback for it. A cleaner that keeps files there
    /// should [wrap](DirAnchor::wrap) its backend.
    fn anchored(&self, _dir: &Path, _anchor: &DirAnchor) {}

    /// Announces the partitions of the data directory `dir`, open or not, when the cleaner is attached to it.
    fn attached(&self, _dir: &Path, _partitions: &[TopicPartition]) {}

    /// Hands over an open log of `dir`, whatever its cleanup policy. May be called more than once for a log.
    ///
    /// # Errors
    /// Fails if the cleaner cannot take the log. The log stays usable and the directory reports the error.
    fn opened(&self, _dir: &Path, _log: &Arc<Log>) -> Result<()> {
        Ok(())
    }

    /// Releases the logs passed to [`opened`](Self::opened), because `dir` is closing or has another cleaner.
    fn detached(&self, _dir: &Path) {}

    /// Returns whether the cleaner is running and has the partition. If not, the directory warns.
    fn serves(&self, _partition: &TopicPartition) -> bool {
        true
    }

    /// Pauses compaction of a partition and waits for any running pass to stop. Each call needs a matching
    /// [`resume`](Self::resume).
    fn pause(&self, partition: &TopicPartition);

    /// Undoes one call to [`pause`](Self::pause).
    ///
    /// # Errors
    /// Fails if the partition is not paused.
    fn resume(&self, partition: &TopicPartition) -> Result<()>;

    /// Reports that a paused log was truncated. Its active segment now starts at `active`, and offsets from
    /// there on must be treated as not compacted.
    ///
    /// # Errors
    /// Fails if the change cannot be persisted.
    fn cut(&self, partition: &TopicPartition, active: Offset) -> Result<()>;

    /// Reports that a log's configuration changed. `ended` is true if the change disabled compaction.
    ///
    /// # Errors
    /// Fails if a running compaction cannot be stopped.
    fn configured(&self, partition: &TopicPartition, ended: bool) -> Result<()>;

    /// Reports that a partition is being removed from the data directory `dir`.
    ///
    /// The cleaner must stop compacting it and discard its progress, so that a new partition with the same
    /// name starts afresh. This is called before the log is closed, and also for partitions that the cleaner
    /// has never seen.
    ///
    /// # Errors
    /// Fails if the change cannot be persisted.
    fn leaves(&self, partition: &TopicPartition, dir: &Path) -> Result<()>;

    /// Reports that a paused partition has moved to the data directory `dir`, where its log is `log`.
    ///
    /// # Errors
    /// Fails if the change cannot be persisted.
    fn moved(&self, partition: &TopicPartition, dir: &Path, log: &Arc<Log>) -> Result<()>;
}

impl LogDir {
    /// Attaches a cleaner, replacing the previous one. The cleaner receives every log that is open or is opened later, and
    /// is notified of truncations, deletions, moves and configuration changes.
    ///
    /// Errors are reported by [`last_background_error`](Self::last_background_error).
    pub fn set_compaction(&self, compaction: Option<Arc<dyn Compaction>>) {
        let dir = &self.inner;
        if let Some(compaction) = &compaction {
            compaction.anchored(&dir.path, &dir.shared.anchor);
        }
        let previous = std::mem::replace(&mut *dir.compaction.lock(), compaction.clone());
        if let Some(previous) = previous {
            previous.detached(&dir.path);
        }
        let Some(compaction) = compaction else { return };
        let attached = dir.known_partitions().and_then(|partitions| {
            compaction.attached(&dir.path, &partitions);

            // An open that starts later finds the cleaner, and a running one leaves `opening` only after it has entered `logs`.
            let mut opened = BTreeSet::from_iter(dir.opening.lock().keys().cloned());
            opened.extend(dir.logs.lock().keys().cloned());
            opened.iter().try_for_each(|partition| {
                dir.with_partition_lock(partition, || {
                    let log = dir.logs.lock().get(partition).cloned();
                    log.map_or(Ok(()), |log| compaction.opened(&dir.path, &log))
                })
            })
        });
        dir.background_errors.note("attach-cleaner", attached);
    }
}

/// # Compaction: directory and timestamps
#[doc(hidden)]
impl Log {
    /// Returns the identity of the log's data directory, or `None` if the log was not opened by a [`LogDir`].
    pub fn dir_anchor(&self) -> Option<&DirAnchor> {
        self.inner.shared.as_ref().map(|shared| &shared.anchor)
    }

    /// Returns the directory of the log's `cleaner-offset-checkpoint`: its data directory, or else its own folder.
    pub fn checkpoint_dir(&self) -> &Path {
        self.inner.checkpoint_dir()
    }

    /// Returns the timestamp of the first batch in the active segment, which compaction cannot reach until the
    /// log rolls. Returns `None` if the segment is empty.
    ///
    /// # Errors
    /// [`Error::Segment`](crate::Error::Segment) if the batch cannot be read.
    pub fn active_first_timestamp(&self) -> Result<Option<Timestamp>> {
        self.inner.active()?.first_batch_timestamp().map_err(|error| self.inner.wrap(error))
    }
}

impl DirInner {
    pub(crate) fn compaction(&self) -> Option<Arc<dyn Compaction>> {
        self.compaction.lock().clone()
    }
}

/// Runs `f` with compaction of the partition paused.
pub(crate) fn paused<T>(
    compaction: &dyn Compaction,
    partition: &TopicPartition,
    f: impl FnOnce() -> Result<T>,
) -> Result<T> {
    compaction.pause(partition);
    let guard = PauseGuard { compaction, partition };
    let done = f();
    std::mem::forget(guard);

    compaction.resume(partition)?;
    done
}

/// A guard that resumes compaction after a panic.
struct PauseGuard<'c> {
    compaction: &'c dyn Compaction,
    partition: &'c TopicPartition,
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.compaction.resume(self.partition) {
            warn!(partition = %self.partition, %error, "failed to resume compaction after a panic");
        }
    }
}
