//! Opens a data directory for a repair, only to replay its journal and pending files.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_format::metadata_files::CleanShutdown;
use kseg_io_backends::Backend;

use super::manifest::begin_manifest;
use super::replay::{Losses, OnDamage};
use crate::OpenOptions;
use crate::error::Result;
use crate::files::dir_lock::HeldByCaller;
use crate::files::manifest::Change;
use crate::files::rows::Rows;
use crate::kafka::config::ConfigSources;
use crate::kafka::dir::open::Opening;
use crate::kafka::dir::{DirInner, LockedDir, LogDir, LogDirOptions};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::{OnGap, RecoveryMode};
use crate::kafka::dir_shared::settings::Phase;
use crate::kafka::partition::Log;

/// A data directory that the caller has locked. Unlike a [`LogDir`], it renames and deletes no folder and keeps `.lock`.
pub struct OfflineReplay(DirInner);

impl OfflineReplay {
    /// Reads the directory at `path`, removes the record of its clean shutdown, and calls `replay`.
    ///
    /// Then it closes the logs that were opened, and returns them.
    pub fn run(
        backend: Arc<dyn Backend>,
        path: &Path,
        sources: &ConfigSources,
        on_gap: OnGap,
        replay: impl FnOnce(&OfflineReplay) -> Result<()>,
    ) -> Result<Vec<Arc<Log>>> {
        let mut options = LogDirOptions { sources: sources.clone(), ..LogDirOptions::new(backend) };
        let mut opening = Opening::new(Mode::Replica, &mut options);
        opening.recovery.on_gap = on_gap;
        opening.starts_watermarks = false;
        opening.visits_standalone_logs = true;
        let LockedDir(mut dir, _) =
            LogDir::prepare_with(path, options, opening, |_, _| Ok(Box::new(HeldByCaller)))?;
        let is_broker_dir = dir.config.lock().is_broker_dir();
        dir.is_broker_dir = is_broker_dir;
        begin_manifest(&dir)?;
        dir.shared.store.manifest.sync_reopening()?;
        // A repair may have moved batches, and checks all of them.
        dir.shared.store.manifest.record_later([Change::ResumePoints(Rows::new())]);
        if dir.options.backend.names().remove(&path.join(CleanShutdown::FILE_NAME))? {
            dir.options.backend.names().sync_dir(path)?;
        }
        dir.shared.settings.advance_to(Phase::Replaying { is_broker_dir });

        let dir = OfflineReplay(dir);
        replay(&dir)?;

        let close = |(_, log): (_, Arc<Log>)| log.flush(true).and(log.close()).map(|()| log);
        dir.0.open_logs().into_iter().map(close).collect()
    }

    /// Replays the journal and removes it. The `deferred` partitions get a pending file instead.
    pub fn journal(&self, deferred: &BTreeSet<TopicPartition>) -> Result<Losses> {
        self.0.apply_journal(OnDamage::Skip { deferred }, self.0.shared.settings.recovery_mode())
    }

    /// Opens a log, which applies its pending file.
    pub fn pending(&self, partition: &TopicPartition) -> Result<()> {
        self.0.get(partition).map(drop)
    }

    /// Applies the pending file of the standalone log in `folder`, which the caller has locked. Returns the closed log.
    pub fn pending_of_lone_log(backend: Arc<dyn Backend>, folder: &Path, on_gap: OnGap) -> Result<Log> {
        let mode = RecoveryMode { on_gap, ..RecoveryMode::default() };
        let log = Log::open_locked(folder, OpenOptions::new(backend), mode)?;

        log.flush(true)?;
        log.close()?;
        Ok(log)
    }
}

impl std::fmt::Debug for OfflineReplay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OfflineReplay").field(&self.0.path).finish()
    }
}
