//! Whoever compacts the logs of data directories, as far as a directory has to tell of what it does to them.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use tracing::warn;

use super::{DirInner, LogDir};
use crate::error::Result;
use crate::partition::Log;

/// Is told of what a data directory does to the logs that somebody compacts: before, so that nothing is compacted
/// meanwhile, and after, so that what is known of a log goes by what it is now.
///
/// A directory calls it without holding any of its locks but a partition's turn; it may read from the log, and must not call
/// the directory.
///
/// Source: Kafka `LogManager`, the calls to its `LogCleaner`.
pub trait Compaction: Debug + Send + Sync {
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

    /// Returns whether the cleaner is running and has the partition. If not, the directory warns and applies
    /// retention itself.
    fn serves(&self, _partition: &TopicPartition) -> bool {
        true
    }

    /// Holds compaction of a partition off, and waits until none is under way. Counts.
    fn pause(&self, partition: &TopicPartition);

    /// Takes one pause back.
    ///
    /// # Errors
    /// Where there is none.
    fn resume(&self, partition: &TopicPartition) -> Result<()>;

    /// A log has lost its end, while compaction was held off: its active segment begins at `active` now, and what comes to lie
    /// behind it was not compacted.
    ///
    /// # Errors
    /// Where it cannot be noted durably.
    fn cut(&self, partition: &TopicPartition, active: Offset) -> Result<()>;

    /// The configuration of a log has changed, and is in force. `ended`: it was to be compacted before, and is not now.
    ///
    /// # Errors
    /// Where what is under way cannot be stopped.
    fn configured(&self, partition: &TopicPartition, ended: bool) -> Result<()>;

    /// A partition leaves the data directory `dir`: nothing is compacted there from now on, and what is known of it is forgotten,
    /// how far it was compacted with it: one that is made anew under its name is another. It is still open, if it ever was, and may
    /// be one that was never told of.
    ///
    /// # Errors
    /// Where that cannot be noted durably.
    fn leaves(&self, partition: &TopicPartition, dir: &Path) -> Result<()>;

    /// A partition moves: its log is `log` now, in the data directory `dir`. Compaction is held off.
    ///
    /// # Errors
    /// Where that cannot be noted durably.
    fn moved(&self, partition: &TopicPartition, dir: &Path, log: &Arc<Log>) -> Result<()>;
}

impl LogDir {
    /// Attaches a cleaner, replacing the previous one. The cleaner receives every log that is open or is opened later, and
    /// is notified of truncations, deletions, moves and configuration changes.
    ///
    /// Errors are reported by [`last_trouble`](Self::last_trouble).
    pub fn set_compaction(&self, compaction: Option<Arc<dyn Compaction>>) {
        let dir = &self.inner;
        let previous = std::mem::replace(&mut *dir.compaction.lock(), compaction.clone());
        if let Some(previous) = previous {
            previous.detached(&dir.path);
        }
        let Some(compaction) = compaction else { return };
        let attached = self.partitions().and_then(|partitions| {
            compaction.attached(&dir.path, &partitions);
            partitions.iter().try_for_each(|partition| {
                dir.with_partition_lock(partition, || {
                    let log = dir.logs.lock().get(partition).cloned();
                    log.map_or(Ok(()), |log| compaction.opened(&dir.path, &log))
                })
            })
        });
        dir.background_errors.note("attach-cleaner", attached);
    }
}

impl DirInner {
    pub(crate) fn compaction(&self) -> Option<Arc<dyn Compaction>> {
        self.compaction.lock().clone()
    }
}

/// Runs `f` while a partition is not compacted.
pub(crate) fn paused<T>(
    compaction: &dyn Compaction,
    partition: &TopicPartition,
    f: impl FnOnce() -> Result<T>,
) -> Result<T> {
    compaction.pause(partition);
    let guard = PauseGuard { compaction, partition, resumed: false };
    let done = f();
    guard.resume()?;
    done
}

/// A pause, which ends with this even where what is done in it panics.
struct PauseGuard<'c> {
    compaction: &'c dyn Compaction,
    partition: &'c TopicPartition,
    resumed: bool,
}

impl PauseGuard<'_> {
    fn resume(mut self) -> Result<()> {
        self.resumed = true;
        self.compaction.resume(self.partition)
    }
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        if !self.resumed
            && let Err(error) = self.compaction.resume(self.partition)
        {
            warn!(partition = %self.partition, %error, "compaction not resumed after a panic");
        }
    }
}
