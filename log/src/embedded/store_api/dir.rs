//! The handle of a store's data directory.

use super::{Abort, Buffered, ClosedLog, Commit, StoreLog};
use crate::embedded::commit::{Delivery, through_journal};
use crate::embedded::dir::repairer::Repairer;
use crate::embedded::dir::resume::CHECKED_PARTITIONS;
use crate::error::Result;
use crate::files::config::topics_file::Topic;
use crate::files::manifest::{Change, Upkeep};
use crate::files::rows::{Field, Rows};
use crate::kafka::dir::{LogDir, LogDirOptions, ShutdownReport, TopicSurvey};
use crate::kafka::partition::flush_together::sync_folders_together;
use crate::own_files::POSITIONS_TOPIC;
use crate::runtime::removals::Owner;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, Entry, IoError};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A data directory that was opened for a store. It also has the methods of [`LogDir`].
#[derive(Debug)]
#[non_exhaustive]
pub struct StoreDir(pub LogDir);

/// The topics and partitions of a store at its open.
#[derive(Debug)]
pub struct Contents<T: Field> {
    /// The topics that the other fields leave out. None has changed since a clean shutdown.
    pub unparsed: Rows<String, T>,
    /// The topics.
    pub survey: TopicSurvey,
    /// The partitions that have a folder.
    pub present: Vec<TopicPartition>,
    /// The partitions that must exist.
    pub claimed: Vec<TopicPartition>,
    /// The partitions that are not open, and whose folders are as the last clean shutdown left them. They need no recovery, even
    /// after a crash.
    pub untouched: BTreeMap<TopicPartition, ClosedLog>,
}

impl std::ops::Deref for StoreDir {
    type Target = LogDir;

    #[inline]
    fn deref(&self) -> &LogDir {
        &self.0
    }
}

impl StoreDir {
    /// Opens a store's directory, whose logs are opened on demand and whose commits make records visible.
    ///
    /// Recovery uses the analyses of `repairer`. If there is also a `repair_backend`, which uses buffered I/O, a replay on a full disk
    /// makes the repairs.
    pub fn open(
        path: &Path,
        options: LogDirOptions,
        repairer: Option<&'static dyn Repairer>,
        repair_backend: Option<&Arc<dyn Backend>>,
    ) -> Result<StoreDir> {
        LogDir::open_for_store(path, options, repairer, repair_backend).map(StoreDir)
    }

    /// Works like [`open`](Self::open) for a closed store whose shared files are as it has left them.
    ///
    /// Returns `None` for any other directory, which needs more checks first. Calls `on_lock` with the entries before any change.
    pub fn open_closed(
        path: &Path,
        options: LogDirOptions,
        repairer: &'static dyn Repairer,
        on_lock: impl FnOnce(&[Entry]),
    ) -> Option<Result<StoreDir>> {
        Some(LogDir::open_closed_store(path, options, repairer, on_lock)?.map(StoreDir))
    }

    /// Works like [`LogDirOptions::recovery_bytes`] from now on. Call it after the logs are loaded.
    pub fn start_resume_points(&self, bytes: u64) {
        self.inner.start_resume_points(bytes);
    }

    /// Removes the deleted files that a scheduler [holds](crate::runtime::Scheduler::holds_removals). Returns whether any were removed.
    pub fn remove_deleted_files(&self) -> bool {
        self.inner.shared.removals.run_all()
    }

    /// Works like [`remove_deleted_files`](Self::remove_deleted_files) for the folders whose names `select` accepts.
    pub fn remove_deleted_folders(&self, select: &dyn Fn(&str) -> bool) -> bool {
        self.inner.shared.removals.run_of(Owner::Dir, select)
    }

    /// Returns the offsets that repairs and replays have given up.
    pub fn accepted_losses(&self) -> BTreeMap<TopicPartition, Vec<Range<Offset>>> {
        self.inner.shared.store.manifest.read(|manifest| manifest.accepted.clone())
    }

    /// Records that this directory is no longer a copy whose files may be from different moments.
    pub fn note_identity(&self) -> Result<()> {
        if !self.inner.store.was_live_copy {
            return Ok(());
        }

        let manifest = &self.inner.shared.store.manifest;
        manifest.record([Change::Identity(self.inner.store.identity)]);
        manifest.sync_if_space()
    }

    /// Returns whether the store was closed, and its shared files were as that close had left them.
    pub fn trusts_folders(&self) -> bool {
        self.inner.store.trusts_folders
    }

    /// Works like [`LogDir::create_topic`], after [`LogDir::topic`] has just found no folder of the topic.
    pub fn create_absent_topic<'a>(
        &self,
        name: &str,
        partitions: i32,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Topic> {
        if self.inner.needs_listing(name) {
            return self.create_topic(name, partitions, config);
        }

        let topic = Topic::new(name, partitions, config)?;
        let similar = self.inner.config.lock().folder_topics_like(name);
        self.inner.create_topic(name, &topic, &similar)?;
        Ok(topic)
    }

    /// Makes the folders of the `logs` of a new topic durable, unless the journal can restore them.
    pub fn sync_new_folders<'l>(
        &self,
        topic: &str,
        logs: impl IntoIterator<Item = &'l StoreLog>,
    ) -> Result<()> {
        if self.inner.config.lock().change_log.created.contains(topic) {
            return Ok(());
        }
        sync_folders_together(&Vec::from_iter(logs.into_iter().map(|log| &log.inner)))
    }

    /// Sets the memory limit of all tails, and the size limit of their combined batches. Call it before the first commit.
    pub fn limit_tails(&self, memory_bytes: usize, batch_bytes: usize) {
        self.inner.store.journal.tails.set_limits(memory_bytes, batch_bytes);
    }

    /// Returns the memory that the tails use.
    pub fn tail_bytes(&self) -> u64 {
        self.inner.store.journal.tails.used() as u64
    }

    /// Makes the batches of `commits` durable and visible with one sync, and returns the result of their transaction.
    ///
    /// The journal must be enabled, and only one thread at a time may call this.
    pub fn commit_through_journal<B: Buffered>(&self, commits: &mut [Commit<'_, B>]) -> Result<(), Abort> {
        through_journal::commit(&self.inner.store.journal, commits, Delivery::Tail)
    }

    /// Calls `read` while no such commit is visible in only some of its logs. `read` must do no I/O.
    pub fn between_commits<T>(&self, read: impl FnOnce() -> T) -> T {
        self.inner.store.journal.between_commits(read)
    }

    /// Returns the topics and partitions of a directory that has just been opened.
    ///
    /// Without `finds_untouched`, the caller opens all of them. Directly after a clean shutdown, the folders are not inspected.
    /// `describe` gets an unparsed topic and its partitions when it is first needed.
    pub fn contents_at_open<T: Field>(
        &self,
        finds_untouched: bool,
        describe: fn(&Topic, Vec<ClosedLog>) -> T,
    ) -> Result<Contents<T>> {
        let dir = &self.inner;
        let is_large = dir.config.lock().partition_count() > CHECKED_PARTITIONS;
        if finds_untouched && is_large && dir.overview().is_some() && dir.found_deletions.is_empty() {
            let mut unparsed = dir.closed_topics(describe);
            unparsed.remove(POSITIONS_TOPIC);

            let positions = dir.config.lock().entry(POSITIONS_TOPIC);
            let indexes = positions.iter().flat_map(|topic| 0..topic.partitions);
            let present = indexes.map(|index| TopicPartition::new(POSITIONS_TOPIC, index)).collect();
            let topics = positions.into_iter().map(|topic| (POSITIONS_TOPIC.to_owned(), topic)).collect();
            let survey = TopicSurvey { topics, failed: Vec::new() };
            return Ok(Contents {
                unparsed,
                survey,
                present,
                claimed: Vec::new(),
                untouched: BTreeMap::new(),
            });
        }

        let present = dir.known_partitions()?;
        Ok(Contents {
            survey: self.survey_of(&present)?,
            present,
            claimed: dir.shared.store.manifest.read(|manifest| manifest.partitions.all_keys()),
            untouched: if finds_untouched { dir.find_untouched()? } else { BTreeMap::new() },
            unparsed: Rows::new(),
        })
    }

    /// Returns the value that the last close was given, unless this run has done more than append.
    pub fn upkeep(&self) -> Option<Upkeep> {
        Some(self.inner.overview()?.upkeep)
    }

    /// Works like [`LogDir::shutdown`], and stores `upkeep` for the next run.
    pub fn shutdown_with_upkeep(&self, upkeep: Upkeep) -> Result<ShutdownReport> {
        *self.inner.store.upkeep.lock() = Some(upkeep);
        self.shutdown()
    }

    /// Returns the logs that are open.
    pub fn loaded_logs(&self) -> Vec<StoreLog> {
        self.inner.open_logs().into_iter().map(|(_, log)| StoreLog(log)).collect()
    }

    /// Returns the warnings about an unusable manifest, topics without an entry, and files of another moment that were set aside.
    pub fn file_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.inner.manifest_warning());
        warnings.extend(self.inner.entry_warnings());
        warnings.extend_from_slice(&self.inner.store.left_over.lock());
        warnings
    }

    /// Returns the partitions that must exist, with their last durable state.
    pub fn claimed_logs(&self) -> Vec<(TopicPartition, ClosedLog)> {
        self.inner.claimed_logs()
    }

    /// Creates a topic with a new id, and moves closed logs from the same file system into its place.
    ///
    /// `logs` has the folder, the start offset and the cleaner's checkpoint of each partition. The call is not atomic.
    /// `begin` gets the id before anything is changed, so that the caller can arrange for a rollback. No cleaner may be
    /// attached.
    pub fn import_topic<'a>(
        &self,
        name: &str,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
        logs: &[(PathBuf, Offset, Option<Offset>)],
        begin: impl FnOnce(Uuid) -> Result<(), IoError>,
    ) -> Result<Topic> {
        self.import(name, config, logs, begin)
    }

    /// Works like [`LogDir::get`].
    pub fn get(&self, partition: &TopicPartition) -> Result<Option<StoreLog>> {
        Ok(self.0.get(partition)?.map(StoreLog))
    }

    /// Works like [`LogDir::get_or_create`], with the topic's configuration.
    pub fn get_or_create(&self, partition: &TopicPartition) -> Result<StoreLog> {
        self.0.get_or_create(partition, None).map(StoreLog)
    }
}
