//! Opening and creating partition logs on demand.

use std::path::Path;
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::Entry;
use kseg_io_backends::Verdict;
use kseg_io_backends::internal::persist::finish_evictions;
use tracing::warn;

use super::checkpoints::Offsets;
use super::folders::check_partition;
use super::{DirInner, LogDir};
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::files::segment_names::list_folder;
use crate::kafka::config::LogConfig;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::Log;
use crate::kafka::partition::open::{OpenOptions, check_end_of_rolling_log};
use crate::sync::Mutex;

impl LogDir {
    /// Returns a partition's log, opening it if necessary, or `None` if the partition does not exist.
    ///
    /// Blocks while another thread is opening the same log.
    ///
    /// # Errors
    /// Those of [`Log::open_replica`], or [`Error::Offline`].
    pub fn get(&self, partition: &TopicPartition) -> Result<Option<Arc<Log>>> {
        if partition.partition < 0 {
            return Ok(None);
        }
        self.inner.get(partition)
    }

    /// Returns a partition's log, creating it with `config` if it does not exist.
    ///
    /// A `config` is applied even if the log is already open. It is saved, so it also applies after a restart, until it is
    /// replaced, the same keys are altered for the topic, or [`clear_saved_config`](Self::clear_saved_config) is called.
    /// A cleanup setting left at Kafka's default is ignored for a broker's topic, and if the topic keeps data longer.
    /// `None` changes nothing. Waits as
    /// [`get`](Self::get) does.
    ///
    /// The folder's name is durable on return, with one exception. As in Kafka, the new partition of a replica is durable after its
    /// first flush, if it has no topic id and no `config`.
    ///
    /// # Errors
    /// [`Error::TopicName`] for an invalid topic name, [`Error::Offline`], or an error from [`Log::open_replica`].
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let dir = fixture::dir()?;
    /// use kseg_log::directory::TopicPartition;
    ///
    /// let partition = TopicPartition::new("orders", 0);
    /// assert!(dir.get(&partition)?.is_none());
    /// let log = dir.get_or_create(&partition, None)?;
    /// assert!(log.dir().ends_with("orders-0"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_or_create(&self, partition: &TopicPartition, config: Option<LogConfig>) -> Result<Arc<Log>> {
        self.inner.get_or_create(partition, config)
    }

    /// Returns a partition's log, and creates it with the `topic_id` of a cluster's controller if it does not exist.
    ///
    /// Unlike [`create_topic`](Self::create_topic), it creates no other partition, and does not list the topic. A folder without
    /// an id gets this one. `config` is applied as by [`get_or_create`](Self::get_or_create). The folder and its id are
    /// durable on return.
    ///
    /// Without `config`, the log has the directory's defaults. In a directory with a Kafka broker's files, it has the
    /// cluster's configuration instead: see [`ConfigResolver`](crate::config::ConfigResolver).
    ///
    /// # Errors
    /// Those of `get_or_create`. These change nothing:
    /// - [`Error::TopicId`] if the topic has another id in this directory. Delete its stale partitions first.
    /// - [`Error::SharedTopicId`] if another topic has this id.
    /// - [`Error::InvalidArgument`] for [`Uuid::ZERO`].
    ///
    /// Source: Kafka `LogManager.getOrCreateLog`.
    pub fn create_partition(
        &self,
        partition: &TopicPartition,
        topic_id: Uuid,
        config: Option<LogConfig>,
    ) -> Result<Arc<Log>> {
        let dir = &self.inner;
        check_partition(partition)?;
        if topic_id == Uuid::ZERO {
            return Err(Error::InvalidArgument {
                what: format!("partition {partition}: the topic id must not be zero"),
            });
        }
        if let Some(config) = &config {
            dir.validate_config(partition, config)?;
        }

        let _call = dir.serve()?;
        dir.check_unblocked(&partition.topic)?;
        dir.with_partition_lock(partition, || {
            dir.track_health(dir.make_folder_with_id(partition, topic_id))
        })?;
        dir.get_or_create(partition, config)
    }
}

impl DirInner {
    pub(crate) fn open_logs(&self) -> Vec<(TopicPartition, Arc<Log>)> {
        self.logs.lock().iter().map(|(p, log)| (p.clone(), log.clone())).collect()
    }

    pub(super) fn open_logs_of(&self, topic: &str) -> Vec<(TopicPartition, Arc<Log>)> {
        let range = TopicPartition::new(topic, 0)..=TopicPartition::new(topic, i32::MAX);
        self.logs.lock().range(range).map(|(p, log)| (p.clone(), log.clone())).collect()
    }

    pub(crate) fn get(&self, partition: &TopicPartition) -> Result<Option<Arc<Log>>> {
        check_partition(partition)?;
        if self.is_blocked(&partition.topic) {
            return Ok(None);
        }

        let folder = self.folder(partition);
        self.opened_once(partition, || {
            hooks::take_new_folder(self, partition);
            let listed = self.list_if_clean(&folder);
            if listed.is_none() && self.options.backend.names().stat(&folder)?.is_none() {
                return hooks::check_partition(self, partition, &mut None).map(|_| None);
            }
            self.sync_folder_names()?;
            self.load_log(partition, None, self.shared.settings.recovery_mode(), listed).map(Some)
        })
    }

    /// Lists a `folder` unless its log may need a recovery. The steps that need the entries report an error.
    fn list_if_clean(&self, folder: &Path) -> Option<Vec<Entry>> {
        if self.clean { list_folder(&*self.options.backend, folder).ok() } else { None }
    }

    pub(crate) fn get_or_create(
        &self,
        partition: &TopicPartition,
        config: Option<LogConfig>,
    ) -> Result<Arc<Log>> {
        check_partition(partition)?;
        self.check_unblocked(&partition.topic)?;
        let folder = self.folder(partition);
        if let Some(config) = &config {
            self.validate_config(partition, config)?;
        }
        let mut was_open = true;
        let opened = self.opened_once(partition, || {
            was_open = false;
            let mode = self.shared.settings.recovery_mode();
            let names = self.options.backend.names();
            if let listed @ Some(_) = hooks::take_new_folder(self, partition) {
                let id = self.config.lock().required_id(&partition.topic);
                self.config.lock().set_folder_id(partition, id);
                return self.load_checked(partition, None, config.as_ref(), mode, listed).map(Some);
            }
            if names.stat(&folder)?.is_none() {
                let id = self.config.lock().entry(&partition.topic).map(|topic| topic.id);
                // A leader can fill the log again, and nothing else is stored about it.
                if mode.role == Mode::Replica && id.is_none() && config.is_none() {
                    self.make_unsynced_folder(partition)?;
                    return self.load_log(partition, None, mode, None).map(Some);
                }
                self.make_folder(partition, id)?;
            }
            self.open_log(partition, config.as_ref(), mode).map(Some)
        })?;
        // The closure above never returns `None`.
        let log = opened.ok_or(Error::Closed { dir: folder })?;
        if was_open && config.is_some() {
            self.save_partition_config(partition, config.as_ref())?;
            self.reconfigure_log(partition, &log)?;
        }
        Ok(log)
    }

    fn validate_config(&self, partition: &TopicPartition, config: &LogConfig) -> Result<()> {
        let is_tiered = || self.config.lock().partition(partition).effective().remote_storage_enable;
        Ok(config.validate_if_tiered(config.remote_storage_enable && is_tiered())?)
    }

    /// Creates the partition's folder with `id`, or adds the id to a folder that has none. The caller holds the partition's lock.
    fn make_folder_with_id(&self, partition: &TopicPartition, id: Uuid) -> Result<()> {
        let folder = self.folder(partition);
        let exists = self.options.backend.names().stat(&folder)?.is_some();
        let stored = if exists { self.topic_id(partition)? } else { None };
        match stored {
            Some(found) if found == id => return Ok(()),
            Some(found) => return Err(Error::TopicId { dir: folder, expected: id, found }),
            None => self.config.lock().check_new_id(&self.path, partition, id)?,
        }

        if self.config.lock().is_new_topic(&partition.topic) {
            self.save_config(|config| config.save_replicated_topic(&partition.topic, id))?;
        }
        if exists {
            self.add_id(&folder, id)?
        } else {
            self.make_folder(partition, Some(id))?
        }
        self.config.lock().set_folder_id(partition, Some(id));
        Ok(())
    }

    /// Returns the log if it is open. Otherwise calls `open` under the partition lock and registers the
    /// result.
    fn opened_once(
        &self,
        partition: &TopicPartition,
        open: impl FnOnce() -> Result<Option<Arc<Log>>>,
    ) -> Result<Option<Arc<Log>>> {
        self.shared.health.check()?;
        if let Some(other) = self.duplicates.lock().get(partition) {
            let dirs = [self.path.clone(), other.clone()];
            return Err(Error::Duplicate { partition: partition.clone(), dirs });
        }
        let known = || self.logs.lock().get(partition).cloned();
        if let Some(log) = known() {
            return Ok(Some(log));
        }
        let _call = self.enter()?;
        self.with_partition_lock(partition, || {
            if let Some(log) = known() {
                return Ok(Some(log));
            }
            let opened = self.track_health(open());
            if let Ok(Some(log)) = &opened {
                hooks::before_serving_log(self, log)?;
                {
                    // A configuration change during recovery did not find this log in the table.
                    let resolver = self.config.lock();
                    self.configure(&resolver, partition, log)?;
                    self.logs.lock().insert(partition.clone(), log.clone());
                }
                if let Some(compaction) = self.compaction() {
                    self.background_errors.note("attach-cleaner", compaction.opened(&self.path, log));
                }
            }
            opened
        })
    }

    /// Runs `f` under the lock that serializes opening and removing a partition.
    pub(crate) fn with_partition_lock<T>(
        &self,
        partition: &TopicPartition,
        f: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let index = i64::from(partition.partition);
        self.standalone.check_free(&self.path, &partition.topic, index..index + 1)?;

        loop {
            let turn = self.partition_lock(partition);
            let _held = turn.lock();
            // The previous holder may have removed this lock from the map while we waited.
            if !Arc::ptr_eq(&turn, &self.partition_lock(partition)) {
                continue;
            }
            let done = self.track_health(self.settle_removal(partition)).and_then(|()| f());
            self.opening.lock().remove(partition);
            return done;
        }
    }

    /// Runs `f` under the locks of all `partitions`, which must be in ascending order.
    pub(super) fn with_partition_locks(
        &self,
        partitions: &[TopicPartition],
        f: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        debug_assert!(partitions.is_sorted(), "two callers could wait for each other");
        match partitions {
            [] => f(),
            [first, later @ ..] => self.with_partition_lock(first, || self.with_partition_locks(later, f)),
        }
    }

    /// Returns the partition's lock, creating it if necessary.
    fn partition_lock(&self, partition: &TopicPartition) -> Arc<Mutex<()>> {
        let mut opening = self.opening.lock();
        opening.entry(partition.clone()).or_insert_with(|| Arc::new(Mutex::new(()))).clone()
    }

    pub(crate) fn open_log(
        &self,
        partition: &TopicPartition,
        config: Option<&LogConfig>,
        mode: RecoveryMode,
    ) -> Result<Arc<Log>> {
        self.sync_folder_names()?;
        self.load_log(partition, config, mode, self.list_if_clean(&self.folder(partition)))
    }

    /// Opens a log whose folder may not have a durable name yet.
    fn load_log(
        &self,
        partition: &TopicPartition,
        config: Option<&LogConfig>,
        mode: RecoveryMode,
        mut listed: Option<Vec<Entry>>,
    ) -> Result<Arc<Log>> {
        if !self.clean {
            finish_evictions(&*self.options.backend, &self.folder(partition))?;
        }
        let claim = hooks::check_partition(self, partition, &mut listed)?;
        if self.check_id(partition)? {
            listed = None;
        }
        self.load_checked(partition, claim.as_ref(), config, mode, listed)
    }

    /// Opens a log whose folder has the right id, and meets its `claim`.
    fn load_checked(
        &self,
        partition: &TopicPartition,
        claim: Option<&hooks::PartitionClaim>,
        config: Option<&LogConfig>,
        mode: RecoveryMode,
        listed: Option<Vec<Entry>>,
    ) -> Result<Arc<Log>> {
        if config.is_some() {
            self.save_partition_config(partition, config)?;
        }
        let config = self.config.lock().partition(partition).effective().clone();
        let (recovery_point, log_start_offset, high_watermark) = {
            let marks = self.marks.lock();
            let at = |offsets: &Offsets| offsets.get(partition).copied();
            (at(&marks.recovery_points), at(&marks.log_starts), at(&marks.high_watermarks))
        };
        let options = OpenOptions {
            config,
            clean: self.clean,
            recovery_point: recovery_point.unwrap_or(Offset::ZERO),
            log_start_offset: log_start_offset.unwrap_or(Offset::ZERO),
            ..self.log_options()
        };
        let log = hooks::open_log(self, partition, claim, options, mode, listed)?;
        if let Some(high_watermark) = high_watermark {
            log.advance_high_watermark(high_watermark);
        }
        if log.load_report().missing_up_to.is_some() {
            // The stored recovery point would cover the next appends before they are durable.
            self.remember(partition, &log);
            match self.write_checkpoints(&[RECOVERY_POINTS]) {
                Err(Error::Io(error)) if error.verdict() == Verdict::NoSpace => {}
                written => written?,
            }
        }
        Ok(log)
    }

    /// Checks the id in `partition.metadata` against the topic's id, and restores the file if it is missing. Returns whether it did.
    ///
    /// # Errors
    /// [`Error::TopicId`] on a mismatch. [`Error::SmallFile`] if the file is malformed, because the records'
    /// topic is then unknown.
    ///
    /// Source: Kafka `UnifiedLog.initializeTopicId`.
    fn check_id(&self, partition: &TopicPartition) -> Result<bool> {
        let found = self.topic_id(partition)?;
        let expected = {
            let mut config = self.config.lock();
            config.check_new_folder(&self.path, partition, found)?;
            config.required_id(&partition.topic)
        };
        match (expected, found) {
            (Some(expected), Some(found)) if expected != found => {
                Err(Error::TopicId { dir: self.folder(partition), expected, found })
            }
            (Some(expected), None) => {
                let folder = self.folder(partition);
                warn!(dir = %folder.display(), id = %expected, "partition.metadata was missing and is being restored");
                self.add_id(&folder, expected).map(|()| true)
            }
            _ => Ok(false),
        }
    }

    /// Writes the topic id to an existing folder that has none.
    fn add_id(&self, folder: &Path, id: Uuid) -> Result<()> {
        self.sync_folder_names()?;
        check_end_of_rolling_log(&*self.options.backend, folder)?;
        self.write_id(folder, id)
    }

    /// Returns the options for a new or cleanly closed log.
    pub(crate) fn log_options(&self) -> OpenOptions {
        OpenOptions {
            config: self.options.config.clone(),
            clock: self.options.clock.clone(),
            scheduler: self.options.scheduler.clone(),
            producer_expiration_ms: self.options.producer_expiration_ms,
            producer_expiration_check_ms: self.options.producer_expiration_check_ms,
            verify_transactions: self.options.verify_transactions,
            decompressed_bytes_max: self.options.decompressed_bytes_max,
            ..OpenOptions::new(self.options.backend.clone())
        }
    }

    pub(crate) fn open_at(
        &self,
        folder: &Path,
        options: OpenOptions,
        mode: RecoveryMode,
        listed: Option<Vec<Entry>>,
    ) -> Result<Log> {
        let lock = self.lock.lock().clone();
        Log::open_under(folder, options, mode, lock, Some(self.shared.clone()), listed)
    }

    /// Blocks access to a partition that also exists in the data directory `other`.
    pub(crate) fn mark_duplicate(&self, partition: &TopicPartition, other: &Path) {
        self.duplicates.lock().insert(partition.clone(), other.to_path_buf());
    }
}
