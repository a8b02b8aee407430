//! Future logs: copies of partitions being moved in from another data directory.

use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{Offset, TopicPartition, Uuid};
use tracing::info;

use super::DirInner;
use super::move_folder::try_rename;
use super::remove_in_place::remove_in_place;
use crate::error::{Error, Result};
use crate::kafka::config::LogConfig;
use crate::kafka::partition::Log;
use crate::kafka::partition::open::OpenOptions;
use crate::kafka::topic_name::{DirKind, dir_name};
use crate::runtime::random::unique;

impl DirInner {
    /// Creates an empty future log starting at `start`. The partition must not already have one.
    ///
    /// The caller fills it with [`Log::append_as_follower`] and then calls [`promote`](Self::promote).
    ///
    /// # Errors
    /// Those of [`Log::open_replica`]. With a long topic name, the directory name may exceed the file system's limit.
    ///
    /// Source: Kafka `LogManager.getOrCreateLog` with `isFuture`.
    pub(crate) fn begin_future(
        &self,
        partition: &TopicPartition,
        config: LogConfig,
        start: Offset,
        id: Option<Uuid>,
    ) -> Result<Arc<Log>> {
        let _call = self.serve()?;
        self.with_partition_lock(partition, || {
            let folder = self.path.join(dir_name(partition, DirKind::Future, unique()));
            self.config.lock().untracked_topics.insert(partition.topic.clone());
            // Write the topic id first: a broker refuses to start if a future log has none.
            self.track_health(self.make_folder_at(&folder, id))?;
            let options = OpenOptions { config, ..self.log_options() };
            let mode = self.shared.settings.recovery_mode();
            let log = Arc::new(self.track_health(self.open_at(&folder, options, mode, None))?);
            if start > Offset::ZERO {
                self.track_health(log.truncate_fully_and_start_at(start, None))?;
            }
            self.futures.lock().insert(partition.clone(), log.clone());
            Ok(log)
        })
    }

    /// Deletes all future logs of a partition, including those left by other processes.
    pub(crate) fn delete_future(self: &Arc<Self>, partition: &TopicPartition) -> Result<()> {
        let _call = self.serve()?;
        if !self.needs_listing(&partition.topic) {
            return Ok(());
        }
        for (folder, of, kind) in self.track_health(self.folders())? {
            if of == *partition && kind == DirKind::Future {
                self.discard_future_log(partition, &folder)?;
            }
        }
        Ok(())
    }

    /// Deletes the future log in `folder`.
    pub(super) fn discard_future_log(
        self: &Arc<Self>,
        partition: &TopicPartition,
        folder: &str,
    ) -> Result<()> {
        let to = dir_name(partition, DirKind::Deleted, unique());
        self.with_partition_lock(partition, || {
            if let Some(log) = self.futures.lock().remove(partition) {
                log.abandon();
            }
            let names = self.options.backend.names();
            let from = self.path.join(folder);
            let discarded = try_rename(names, &from, &self.path.join(&to)).and_then(|is_renamed| {
                if is_renamed { names.sync_dir(&self.path) } else { remove_in_place(names, &from) }
            });
            self.track_health(discarded.map_err(Error::from))
        })?;
        info!(dir = %self.path.display(), folder, to, "copy of a partition renamed for deletion");
        self.remove_later(to);
        Ok(())
    }

    /// Makes the future log the current log by closing, durably renaming and reopening it.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if there is no future log or the partition already exists here.
    /// [`Error::Io`] on an I/O failure.
    ///
    /// Source: Kafka `LogManager.replaceCurrentWithFutureLog`.
    pub(crate) fn promote(&self, partition: &TopicPartition) -> Result<Arc<Log>> {
        let _call = self.serve()?;
        self.with_partition_lock(partition, || self.track_health(self.take_place(partition)))
    }

    fn take_place(&self, partition: &TopicPartition) -> Result<Arc<Log>> {
        let names = self.options.backend.names();
        let folder = self.folder(partition);
        let refuse =
            |what: &str| Err(Error::InvalidArgument { what: format!("{}: {what}", folder.display()) });
        if names.stat(&folder)?.is_some() {
            return refuse("cannot finish the move: the partition already exists here");
        }
        let Some(future) = self.futures.lock().remove(partition) else {
            return refuse("no copy of the partition is being moved in");
        };
        future.flush(true)?;
        self.remember(partition, &future);
        future.close()?;
        // Checkpoint before the rename, so that a crash cannot pair this log with stale offsets.
        self.write_checkpoints(&[RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS])?;
        // This process has created the folder, so it is not in a lower layer of overlayfs.
        names.rename(future.dir(), &folder)?;
        names.sync_dir(&self.path)?;
        let options = OpenOptions {
            config: (*future.config()).clone(),
            recovery_point: future.recovery_point(),
            log_start_offset: future.log_start_offset(),
            ..self.log_options()
        };
        let id = self.topic_id(partition)?;
        self.config.lock().set_folder_id(partition, id);
        let log = Arc::new(self.open_at(&folder, options, self.shared.settings.recovery_mode(), None)?);
        log.update_high_watermark(future.high_watermark());
        self.logs.lock().insert(partition.clone(), log.clone());
        Ok(log)
    }
}
