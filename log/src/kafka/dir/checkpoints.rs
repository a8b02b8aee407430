//! The recovery point, log start offset and high watermark checkpoints of a data directory.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use kseg_format::checkpoint::CheckpointError;
use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::{Offset, TopicPartition};

use super::{DirInner, LogDir};
use crate::embedded::hooks;
use crate::error::Result;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::files::rows::Rows;
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::dir_shared::DirCheckpoints;
use crate::kafka::partition::Log;
use crate::kafka::partition::cleaner_checkpoint::with_cleaner_checkpoint;

pub(crate) type Offsets = Rows<TopicPartition, Offset>;

#[derive(Clone, Debug, Default)]
pub(crate) struct CheckpointedOffsets {
    pub(crate) recovery_points: Offsets,
    pub(crate) log_starts: Offsets,
    pub(crate) high_watermarks: Offsets,
}

impl CheckpointedOffsets {
    /// Returns the offsets of the checkpoint file `name`.
    fn of(&self, name: &str) -> &Offsets {
        match name {
            RECOVERY_POINTS => &self.recovery_points,
            LOG_STARTS => &self.log_starts,
            _ => &self.high_watermarks,
        }
    }

    /// Returns the partitions whose offsets in the file `name` would be wrong for a new partition of the same name.
    fn advanced(&self, name: &str) -> Offsets {
        self.of(name).derive(|_, &offset| (offset > Offset::ZERO).then_some(offset))
    }

    /// Keeps only the partitions that `keep` accepts.
    pub(super) fn retain(&mut self, keep: impl Fn(&TopicPartition) -> bool) {
        for offsets in [&mut self.recovery_points, &mut self.log_starts, &mut self.high_watermarks] {
            offsets.retain(|partition, _| keep(partition));
        }
    }

    /// Removes the partitions of `topic`.
    pub(super) fn remove_topic(&mut self, topic: &str) {
        let range = TopicPartition::new(topic, i32::MIN)..=TopicPartition::new(topic, i32::MAX);
        for offsets in [&mut self.recovery_points, &mut self.log_starts, &mut self.high_watermarks] {
            while let Some(partition) = offsets.range(range.clone()).next().map(|(key, _)| key.clone()) {
                offsets.remove(&partition);
            }
        }
    }

    /// Takes over the current offsets of `log`.
    fn update(&mut self, partition: TopicPartition, log: &Log) {
        let marks = log.inner.marks();
        let ceiling = marks.ceiling.unwrap_or(Offset::new(i64::MAX));
        // The recovery point also rises with the log start, over records that were never synced.
        self.recovery_points.insert(partition.clone(), log.inner.synced_end(&marks).min(ceiling));
        self.high_watermarks.insert(partition.clone(), marks.high_watermark.offset.min(ceiling));
        // The stored start of a tiered log is in remote storage, and stays as the broker wrote it.
        if log.inner.is_tiered() {
            return;
        }
        match log.inner.log_start_to_store(marks.log_start) {
            Some(start) if start <= ceiling => self.log_starts.insert(partition, start),
            _ => self.log_starts.remove(&partition),
        };
    }
}

/// The checkpoint files owned by the directory.
#[derive(Debug)]
pub(super) struct Checkpoints([CheckpointFile; 3]);

#[derive(Debug)]
struct CheckpointFile {
    name: &'static str,
    file: OffsetCheckpoint,
    /// The partitions that may have an offset above 0 in the file, with the highest one that it may have.
    stored: Offsets,
    /// Whether the current file is known to be durable.
    is_durable: bool,
}

impl Checkpoints {
    /// Reads the files. They are durable if the last shutdown `was_clean`.
    pub(super) fn of(snapshot: &DirSnapshot) -> Result<(Checkpoints, CheckpointedOffsets)> {
        let mut files = [RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS].map(|name| CheckpointFile {
            name,
            file: OffsetCheckpoint::new(snapshot.root().join(name)),
            stored: Offsets::new(),
            is_durable: snapshot.is_closed(),
        });
        let offsets = CheckpointedOffsets {
            recovery_points: files[0].file.parse(snapshot.checkpoint_bytes(RECOVERY_POINTS)?)?.into(),
            log_starts: files[1].file.parse(snapshot.checkpoint_bytes(LOG_STARTS)?)?.into(),
            high_watermarks: files[2].file.parse(snapshot.checkpoint_bytes(HIGH_WATERMARKS)?)?.into(),
        };
        let mut checkpoints = Checkpoints(files);
        checkpoints.assume(&offsets);
        Ok((checkpoints, offsets))
    }

    /// Notes that the files have at most these `offsets`.
    pub(super) fn assume(&mut self, offsets: &CheckpointedOffsets) {
        for one in &mut self.0 {
            one.stored = offsets.advanced(one.name);
        }
    }

    pub(super) fn damaged(&self) -> Vec<CheckpointError> {
        self.0.iter().filter_map(|one| one.file.damage()).cloned().collect()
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
        let _call = self.inner.serve()?;
        self.inner.write_checkpoints(&[RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS])
    }
}

impl DirInner {
    /// Returns whether the stored checkpoints of the open logs are right, except for recovery points that are too low.
    pub(super) fn checkpoints_only_lag(&self) -> bool {
        let logs = self.open_logs();
        let mut now = CheckpointedOffsets::default();
        for (partition, log) in &logs {
            now.update(partition.clone(), log);
        }
        let starts = now.advanced(LOG_STARTS);

        let [points, stored_starts, _] = &self.checkpoints.lock().0;
        logs.iter().all(|(partition, log)| {
            let start = stored_starts.stored.get(partition);
            points.stored.get(partition) <= now.recovery_points.get(partition)
                && (start == starts.get(partition) || start == Some(&log.log_start_offset()))
        })
    }

    /// Writes the named checkpoints. A store omits that of the high watermarks, unless a replica has opened it.
    pub(crate) fn write_checkpoints(&self, which: &[&str]) -> Result<()> {
        let mut which = which.to_vec();
        which.retain(|&name| name != HIGH_WATERMARKS || hooks::stores_watermarks(self));
        if which.is_empty() {
            return Ok(());
        }

        self.shared.health.check()?;
        let mut files = self.checkpoints.lock();
        let mut now = self.marks.lock().clone();
        for (partition, log) in self.open_logs() {
            // A standalone log has its own offsets, and an entry would make it a partition.
            if self.standalone.contains(&partition.to_string()) {
                continue;
            }
            // Kafka stores the base of the first segment only for a tiered log. After a failure, it is stored all the same.
            if !self.is_only_copy() && which.contains(&LOG_STARTS) {
                self.background_errors.note("sync-removed-segments", log.inner.sync_removal());
            }
            if which.contains(&RECOVERY_POINTS) {
                self.background_errors.note("sync-indexes", log.inner.sync_sealed_indexes());
            }
            now.update(partition, &log);
        }
        // The manifest confirms these offsets, so it goes first.
        hooks::checkpoint(self)?;
        let names = self.options.backend.names();
        for CheckpointFile { name, file, stored, is_durable } in
            files.0.iter_mut().filter(|one| which.contains(&one.name))
        {
            let (offsets, advanced) = (now.of(name), now.advanced(name));
            // A failed write may have replaced the file.
            for (partition, &offset) in &advanced {
                let highest = stored.entry(partition.clone()).or_default();
                *highest = offset.max(*highest);
            }
            let is_current = match self.is_broker_dir {
                true => self.track_health(file.holds(names, offsets))?,
                false => {
                    self.is_only_copy()
                        && *is_durable
                        && self.track_health(file.has_exactly(names, offsets))?
                }
            };
            if !is_current {
                *is_durable = false;
                self.track_health(file.write(names, offsets.iter().map(|(p, &o)| (p, o))))?;
                *is_durable = true;
            }
            *stored = advanced;
        }
        Ok(())
    }

    /// Discards the offsets of an earlier partition, also from the files, before a new one takes its name.
    pub(super) fn drop_stale_offsets(&self, partition: &TopicPartition) -> Result<()> {
        self.forget(partition);
        let stale: Vec<_> = {
            let files = self.checkpoints.lock();
            files.0.iter().filter(|one| one.stored.contains_key(partition)).map(|one| one.name).collect()
        };
        if self.is_broker_dir || stale.is_empty() {
            return Ok(());
        }
        // The folder may have been removed by another program.
        self.notify_removal(partition)?;
        self.write_checkpoints(&stale)
    }

    /// Calls [`drop_stale_offsets`](Self::drop_stale_offsets) for partitions that are about to be registered. Readers take
    /// a registered partition with offsets and no folder for a lost one. Fails if a standalone log has one of their paths.
    pub(super) fn drop_stale_offsets_of(&self, topic: &str, partitions: Range<i32>) -> Result<()> {
        if partitions.is_empty() {
            return Ok(());
        }
        self.standalone.check_free(&self.path, topic, partitions.start.into()..partitions.end.into())?;

        let range = TopicPartition::new(topic, partitions.start)..TopicPartition::new(topic, partitions.end);
        let stale: BTreeSet<_> = self
            .checkpoints
            .lock()
            .0
            .iter()
            .flat_map(|one| one.stored.range(range.clone()).map(|(partition, _)| partition.clone()))
            .collect();
        stale.iter().try_for_each(|partition| {
            self.with_partition_lock(partition, || {
                if self.exists(partition)? { Ok(()) } else { self.drop_stale_offsets(partition) }
            })
        })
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
        let mut file = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS));
        with_cleaner_checkpoint(&self.path, || file.set(self.options.backend.names(), partition, offset))
    }

    /// Removes the entries of a topic from the cleaner checkpoint.
    pub(super) fn remove_cleaner_offsets(&self, topic: &str) -> Result<()> {
        let names = self.options.backend.names();
        let mut file = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS));
        with_cleaner_checkpoint(&self.path, || {
            let offsets = file.read(names)?;
            if offsets.keys().all(|partition| partition.topic != topic) {
                return Ok(());
            }
            let others = offsets.iter().filter(|(partition, _)| partition.topic != topic);
            file.write(names, others.map(|(partition, &offset)| (partition, offset)))
        })
    }

    /// Removes the in-memory state of a partition, so that later checkpoints omit it.
    pub(crate) fn forget(&self, partition: &TopicPartition) {
        self.config.lock().remove_folder(partition);
        self.duplicates.lock().remove(partition);
        hooks::forget_partition(self, partition);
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

impl DirCheckpoints for DirInner {
    fn while_serving(&self, work: &mut dyn FnMut()) -> Result<()> {
        let _call = self.serve()?;
        work();
        Ok(())
    }

    fn has_log(&self, partition: &TopicPartition, folder: &Path) -> bool {
        self.logs.lock().get(partition).is_some_and(|log| log.dir() == folder)
    }

    fn may_exceed(&self, name: &str, partition: &TopicPartition, offset: Offset) -> bool {
        let files = self.checkpoints.lock();
        files.0.iter().any(|one| one.name == name && one.stored.get(partition) > Some(&offset))
    }

    fn lower_checkpoints(&self, partition: &TopicPartition, end: Offset) -> Result<()> {
        let mut stale = vec![RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS];
        stale.retain(|name| self.may_exceed(name, partition, end));
        if stale.is_empty() { Ok(()) } else { self.write_checkpoints(&stale) }
    }

    fn after_lowering_start(&self) -> Result<()> {
        self.track_health(hooks::after_lowering_start(self))
    }

    fn before_freeing_journal(&self) -> Result<()> {
        hooks::list_journalled_topics(self)
    }
}
