//! The recovery point, log start offset and high watermark checkpoints of a data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kseg_format::checkpoint_files::{CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{CheckpointError, Offset, TopicPartition};

use super::{DirInner, LogDir};
use crate::error::Result;
use crate::partition::Log;
use crate::partition::offset_checkpoint::OffsetCheckpoint;

pub(super) type Offsets = BTreeMap<TopicPartition, Offset>;

#[derive(Clone, Debug, Default)]
pub(super) struct CheckpointedOffsets {
    pub(super) recovery_points: Offsets,
    pub(super) log_starts: Offsets,
    pub(super) high_watermarks: Offsets,
}

impl CheckpointedOffsets {
    /// Returns the partitions whose offsets would be wrong for a new partition of the same name.
    pub(super) fn advanced(&self) -> BTreeSet<TopicPartition> {
        let offsets = self.recovery_points.iter().chain(&self.log_starts);
        offsets
            .filter(|(_, offset)| **offset > Offset::ZERO)
            .map(|(partition, _)| partition.clone())
            .collect()
    }

    /// Keeps only the partitions that `keep` accepts.
    pub(super) fn retain(&mut self, keep: impl Fn(&TopicPartition) -> bool) {
        for offsets in [&mut self.recovery_points, &mut self.log_starts, &mut self.high_watermarks] {
            offsets.retain(|partition, _| keep(partition));
        }
    }

    /// Takes over the current offsets of `log`.
    fn update(&mut self, partition: TopicPartition, log: &Log) {
        let marks = log.inner.marks();
        self.recovery_points.insert(partition.clone(), marks.recovery_point);
        self.high_watermarks.insert(partition.clone(), marks.high_watermark.offset);
        // The stored start of a tiered log is in remote storage, and stays as the broker wrote it.
        if log.inner.is_tiered() {
            return;
        }
        if log.inner.segments().as_slice().first().is_some_and(|first| marks.log_start > first.base_offset())
        {
            self.log_starts.insert(partition, marks.log_start);
        } else {
            self.log_starts.remove(&partition);
        }
    }
}

/// The checkpoint files owned by the directory.
#[derive(Debug)]
pub(super) struct Checkpoints {
    pub(super) recovery_points: OffsetCheckpoint,
    pub(super) log_starts: OffsetCheckpoint,
    pub(super) high_watermarks: OffsetCheckpoint,
    /// The partitions that may have a recovery point or log start above 0 in the files.
    pub(super) stored: BTreeSet<TopicPartition>,
}

impl Checkpoints {
    pub(super) fn of(dir: &Path) -> Checkpoints {
        let at = |name| OffsetCheckpoint::new(dir.join(name));
        Checkpoints {
            recovery_points: at(RECOVERY_POINTS),
            log_starts: at(LOG_STARTS),
            high_watermarks: at(HIGH_WATERMARKS),
            stored: BTreeSet::new(),
        }
    }

    pub(super) fn damaged(&self) -> Vec<CheckpointError> {
        let all = [&self.recovery_points, &self.log_starts, &self.high_watermarks];
        all.into_iter().filter_map(OffsetCheckpoint::damage).cloned().collect()
    }
}

impl LogDir {
    /// Writes the recovery point, log start offset and high watermark checkpoints, each atomically and
    /// durably.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if a write fails, in which case that file keeps its old contents.
    /// [`Error::Offline`](crate::Error::Offline) if the directory is offline.
    pub fn checkpoint(&self) -> Result<()> {
        self.inner.checkpoint(&[RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS])
    }
}

impl DirInner {
    /// Registers a call and writes the named checkpoints.
    pub(crate) fn checkpoint(&self, which: &[&str]) -> Result<()> {
        let _call = self.serve()?;
        self.write_checkpoints(which)
    }

    /// Writes the named checkpoints.
    pub(crate) fn write_checkpoints(&self, which: &[&str]) -> Result<()> {
        self.health.check()?;
        let mut files = self.checkpoints.lock();
        let mut now = self.marks.lock().clone();
        for (partition, log) in self.open_logs() {
            now.update(partition, &log);
        }
        let advanced = now.advanced();
        files.stored.extend(advanced.iter().cloned());
        for name in which {
            let (file, offsets) = match *name {
                RECOVERY_POINTS => (&mut files.recovery_points, &now.recovery_points),
                LOG_STARTS => (&mut files.log_starts, &now.log_starts),
                _ => (&mut files.high_watermarks, &now.high_watermarks),
            };
            if self.is_broker_dir && self.track_health(file.holds(self.options.backend.names(), offsets))? {
                continue;
            }
            self.track_health(
                file.write(self.options.backend.names(), offsets.iter().map(|(p, &o)| (p, o))),
            )?;
        }
        if which.contains(&RECOVERY_POINTS) && which.contains(&LOG_STARTS) {
            files.stored = advanced;
        }
        Ok(())
    }

    /// Removes the offsets of a deleted partition from the files, before a new partition takes its name.
    pub(super) fn drop_stale_checkpoints(&self, partition: &TopicPartition) -> Result<()> {
        if self.is_broker_dir || !self.checkpoints.lock().stored.contains(partition) {
            return Ok(());
        }
        self.write_checkpoints(&[RECOVERY_POINTS, LOG_STARTS])
    }

    /// Reads the offset up to which a partition was compacted from the cleaner checkpoint.
    pub(crate) fn compacted(&self, partition: &TopicPartition) -> Result<Option<Offset>> {
        let mut file = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS));
        Ok(file.read(self.options.backend.names())?.get(partition).copied())
    }

    /// Sets or removes a partition's cleaner checkpoint entry. Used only when no cleaner is attached.
    pub(crate) fn set_cleaner_offset(
        &self,
        partition: &TopicPartition,
        offset: Option<Offset>,
    ) -> Result<()> {
        let _one_at_a_time = self.checkpoints.lock();
        let mut file = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS));
        file.set(self.options.backend.names(), partition, offset)
    }

    /// Removes the in-memory state of a partition, so that later checkpoints omit it.
    pub(crate) fn forget(&self, partition: &TopicPartition) {
        self.config.lock().remove_folder(partition);
        self.duplicates.lock().remove(partition);
        let mut marks = self.marks.lock();
        marks.recovery_points.remove(partition);
        marks.log_starts.remove(partition);
        marks.high_watermarks.remove(partition);
    }

    /// Records a log's offsets, so that checkpoints include them while the log is closed.
    pub(crate) fn remember(&self, partition: &TopicPartition, log: &Log) {
        self.marks.lock().update(partition.clone(), log);
    }
}
