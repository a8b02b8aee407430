//! Moving a partition between data directories by copying it in steps and then switching to the copy.
//!
//! - A move closes the copy, renames it and reopens it. An open log never changes its path.
//! - An interrupted move restarts after a crash, where Kafka resumes it. Verifying the partial copy would read as much as
//!   copying it again.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use kseg_format::{LeaderEpoch, Offset, TopicPartition};
use tracing::warn;

use super::LogManager;
use crate::error::{Error, Result};
use crate::kafka::dir::{LogDir, paused};
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;

/// The moves in progress, at most one per partition.
pub(super) type Moves = BTreeMap<TopicPartition, Move>;

/// The source and destination logs of a move.
pub(super) struct Move {
    from: Weak<Log>,
    copy: Weak<Log>,
}

impl Move {
    fn is_of(&self, from: &Arc<Log>, copy: &Arc<Log>) -> bool {
        // A weak pointer keeps its allocation alive, so the address cannot be reused.
        self.from.as_ptr() == Arc::as_ptr(from) && self.copy.as_ptr() == Arc::as_ptr(copy)
    }
}

impl LogManager {
    /// Performs one step of moving a partition to the data directory `to`. Returns the bytes left to copy, or
    /// 0 when the move is complete.
    ///
    /// A step copies up to about `max_bytes`, and at least one batch. Appends may continue between steps. The
    /// last step blocks appends, switches to the copy and deletes the original. Callers must then get the new
    /// log from the manager.
    ///
    /// Only the manager that started a move can continue it. A copy left by another process or an earlier
    /// move may be stale, so it is deleted and the move restarts.
    ///
    /// # Errors
    /// - [`Error::InvalidArgument`] if the partition does not exist or is already in `to`.
    /// - [`Error::Policy`] if the topic is tiered, because the copy would lack its remote history.
    /// - [`Error::Duplicate`] if two directories contain the partition.
    /// - [`Error::Io`] on an I/O failure. The partition stays in its original directory unless the switch had
    ///   already happened.
    ///
    /// Source: Kafka `LogManager.replaceCurrentWithFutureLog`, KIP-113.
    pub fn move_step(&self, partition: &TopicPartition, to: &Path, max_bytes: usize) -> Result<u64> {
        let target = match &self.place(to)?.dir {
            Ok(dir) => dir,
            Err(cause) => return Err(Error::Offline { dir: to.to_path_buf(), cause: cause.clone() }),
        };
        let _call = self.enter()?;
        let mut moves = self.placing.lock();
        let refuse = |what| Err(Error::InvalidArgument { what: format!("{partition}: {what}") });
        let Some(source) = self.dir_of(partition)? else { return refuse("cannot move: partition not found") };
        if source.path() == target.path() {
            return refuse("cannot move: already in the target data directory");
        }
        let Some(log) = source.get(partition)? else { return refuse("cannot move: partition not found") };
        log.inner.check_not_tiered()?;
        let future = self.copy_of(&mut moves, partition, (source, &log), target)?;
        let start = first_offset(&log)?;
        if future.log_end_offset() < start {
            // Retention has deleted everything copied so far.
            future.truncate_fully_and_start_at(start, None)?;
        }
        agree(&log, &future)?;
        copy(&log, &future, max_bytes)?;
        let left = log.log_end_offset().get().saturating_sub(future.log_end_offset().get());
        if left > 0 {
            return Ok(log.size().saturating_sub(future.size()).max(1));
        }
        moves.remove(partition);
        let saved = source.inner.config.lock().saved_for_move(partition);
        target.inner.save_config(|config| config.save_moved_partition(partition, &saved))?;
        let mut promoted = None;
        // Appends to the source block during the switch and fail after it.
        let mut take_its_place = || {
            log.close_after(|| {
                agree(&log, &future)?;
                copy(&log, &future, usize::MAX)?;
                future.update_high_watermark(log.high_watermark());
                future.increment_log_start_offset(log.log_start_offset())?;
                // The configuration may have changed since the copy began.
                future.update_config((*log.config()).clone())?;
                future.keep_markers_from(log.markers_kept_from())?;

                let moved = promoted.insert(target.inner.promote(partition)?);
                // The move has succeeded. After a failure here, the next append writes the epochs.
                moved
                    .inner
                    .background_errors
                    .note("move-leader-epochs", moved.inner.take_epochs_of(&log.inner));
                Ok(())
            })?;
            Ok(promoted.clone())
        };
        let moved = match source.inner.compaction() {
            Some(compaction) => paused(&*compaction, partition, || match take_its_place()? {
                Some(log) => compaction.moved(partition, target.path(), &log),
                None => Ok(()),
            }),
            None => take_its_place().and_then(|_| {
                target.inner.set_cleaner_offset(partition, source.inner.compacted(partition)?)?;
                source.inner.set_cleaner_offset(partition, None)
            }),
        };
        if promoted.is_none() {
            // The switch failed. The source stays current, so remove any copy that was already renamed.
            if target.offline().is_none()
                && let Err(error) = target.inner.delete(partition, false)
            {
                warn!(dir = %target.path().display(), %partition, %error, "failed to clean up after a failed move");
            }
            return moved.map(|()| 0);
        }
        // The copy is now current, even if the cleaner checkpoint could not be updated.
        let deleted = source.inner.delete(partition, false);
        if deleted.is_err() {
            source.inner.mark_duplicate(partition, target.path());
        }
        moved.and(deleted)?;
        target.checkpoint()?;
        Ok(0)
    }

    /// Returns this manager's future log for `log` in `target`. If there is none, discards stale copies and
    /// creates one.
    fn copy_of(
        &self,
        moves: &mut Moves,
        partition: &TopicPartition,
        (source, log): (&LogDir, &Arc<Log>),
        target: &LogDir,
    ) -> Result<Arc<Log>> {
        let future = target.inner.futures.lock().get(partition).cloned();
        if let Some(copy) = future
            && moves.get(partition).is_some_and(|begun| begun.is_of(log, &copy))
            && copy.inner.check_writable().is_ok()
        {
            return Ok(copy);
        }
        self.discard_future_logs(moves, partition)?;
        // Earlier truncations do not affect an empty copy.
        log.take_dropped();
        let (config, id) = ((*log.config()).clone(), source.topic_id(partition)?);
        let copy = target.inner.begin_future(partition, config, first_offset(log)?, id)?;
        moves.insert(partition.clone(), Move { from: Arc::downgrade(log), copy: Arc::downgrade(&copy) });
        Ok(copy)
    }

    /// Deletes a partition's future logs in all online directories. Those in offline directories are never
    /// reused.
    pub(super) fn discard_future_logs(&self, moves: &mut Moves, partition: &TopicPartition) -> Result<()> {
        moves.remove(partition);
        self.live().try_for_each(|dir| dir.inner.delete_future(partition))
    }
}

/// Returns the offset at which a copy starts. Batches are copied whole, so it may be below the log start
/// offset.
fn first_offset(log: &Log) -> Result<Offset> {
    let first = log.read(log.log_start_offset(), 1, Isolation::LogEnd, true)?.offset;
    Ok(first.min(log.log_start_offset()))
}

/// Applies to `copy` any truncation of `from` since the last step.
///
/// Source: Kafka `ReplicaAlterLogDirsThread`.
fn agree(from: &Log, copy: &Log) -> Result<()> {
    let mut end = from.log_end_offset();
    if let Some(dropped) = from.take_dropped() {
        end = end.min(dropped);
    }
    if copy.log_end_offset() > end {
        copy.truncate_to(end)?;
    }
    Ok(())
}

/// Copies the next batches from `from` to `to`: up to about `max_bytes`, and at least one batch.
fn copy(from: &Log, to: &Log, max_bytes: usize) -> Result<()> {
    /// The maximum size of one read.
    const STEP: usize = 1 << 20;
    let mut left = max_bytes;
    loop {
        let next = to.log_end_offset();
        if next >= from.log_end_offset() || left == 0 {
            return Ok(());
        }
        let fetch = from.read(next.max(from.log_start_offset()), left.min(STEP), Isolation::LogEnd, true)?;
        let Some(region) = fetch.region else {
            // The remaining offsets contain no batches.
            return to.end_at(from.log_end_offset());
        };
        let bytes = region.to_bytes().map_err(Error::Io)?;
        left = left.saturating_sub(bytes.len());
        // Accept every epoch, including any missing from the source's epoch checkpoint.
        to.append_as_follower(bytes, LeaderEpoch::new(i32::MAX))?;
    }
}
