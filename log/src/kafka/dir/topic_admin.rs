//! Listing, creating, altering and deleting the topics of a data directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::internal::group_size;
use tracing::warn;

use super::{DirInner, LogDir, topic_deletion};
use crate::embedded::hooks;
use crate::error::{Error, Result, TopicProblem};
use crate::files::config::topics_file::{TOPICS, Topic, check_partition_count, problem};
use crate::kafka::dir_shared::mode::Mode;

use crate::kafka::config::LogConfig;
use crate::kafka::dir_shared::DirCheckpoints;

use crate::kafka::topic_name::{DirKind, check_topic_name};

/// The topics found by [`LogDir::survey`], with any errors from reading their ids.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct TopicSurvey {
    /// The topics by name. An unknown id is [`Uuid::ZERO`].
    pub topics: BTreeMap<String, Topic>,
    /// The partitions whose topic id could not be read, with their errors.
    pub failed: Vec<(TopicPartition, Error)>,
}

impl LogDir {
    /// The name of the file that stores a standalone directory's topics and their configuration.
    pub const TOPICS_FILE: &str = TOPICS;

    /// Returns the topics by name: those in `kseg-topics.json`, and those that only have partition
    /// directories, such as a broker's. An unknown id is [`Uuid::ZERO`].
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::SmallFile`] for a malformed `partition.metadata`. Use
    /// [`survey`](Self::survey) to list topics despite such files.
    pub fn topics(&self) -> Result<BTreeMap<String, Topic>> {
        let TopicSurvey { topics, failed } = self.survey()?;
        failed.into_iter().next().map_or(Ok(topics), |(_, error)| Err(error))
    }

    /// Lists topics like [`topics`](Self::topics), but collects per-partition errors instead of failing.
    ///
    /// # Errors
    /// [`Error::Io`] if the directory cannot be listed.
    #[doc(hidden)]
    pub fn survey(&self) -> Result<TopicSurvey> {
        self.survey_of(&self.partitions()?)
    }

    /// Works like [`survey`](Self::survey) for a directory that has these `partitions`.
    pub(crate) fn survey_of(&self, partitions: &[TopicPartition]) -> Result<TopicSurvey> {
        let _call = self.inner.enter()?;
        let entries: BTreeMap<_, _> = {
            let config = self.inner.config.lock();
            config.topics.0.keys().filter_map(|name| Some((name.clone(), config.entry(name)?))).collect()
        };
        let mut found = self.inner.topics_of_folders(partitions, |topic| !entries.contains_key(topic));
        found.topics.extend(entries);
        found.topics.retain(|name, _| !self.inner.is_blocked(name));
        Ok(found)
    }

    /// Returns one of the [`topics`](Self::topics), or `None` if it does not exist.
    ///
    /// # Errors
    /// Those of [`topics`](Self::topics).
    pub fn topic(&self, name: &str) -> Result<Option<Topic>> {
        let _call = self.inner.enter()?;
        self.inner.find_topic(name)
    }

    /// Returns [`ConfigResolver::is_broker_topic`](crate::config::ConfigResolver::is_broker_topic) without copying the [`resolver`](Self::resolver).
    #[doc(hidden)]
    pub fn is_broker_topic(&self, name: &str) -> bool {
        self.inner.config.lock().is_broker_topic(name)
    }

    /// Returns the [effective configuration](crate::config::ResolvedConfig::effective) of a topic.
    /// [`resolver`](Self::resolver) shows which values are known.
    ///
    /// # Errors
    /// [`Error::ShutDown`].
    pub fn config_of(&self, topic: &str) -> Result<LogConfig> {
        let _call = self.inner.enter()?;
        Ok(self.inner.config.lock().effective_of(topic))
    }

    /// Durably creates a topic and its partition directories.
    ///
    /// # Errors
    /// These errors change nothing:
    /// - [`Error::TopicName`] or [`Error::Config`] for an invalid name or configuration.
    /// - [`Error::Topic`] if the topic exists, its name collides with another, or `partitions` is below 1.
    ///
    /// After [`Error::Io`], or [`Error::NotADirectory`] for a file at a partition's path, the topic may
    /// already be registered. [`get_or_create`](Self::get_or_create) then creates the missing partitions.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let dir = fixture::dir()?;
    /// use kseg_log::directory::TopicPartition;
    ///
    /// dir.create_topic("orders", 3, [("retention.ms", "86400000")])?;
    /// let log = dir.get(&TopicPartition::new("orders", 2))?.expect("the partition exists");
    /// assert_eq!(log.config().retention_ms, 86_400_000);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn create_topic<'a>(
        &self,
        name: &str,
        partitions: i32,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Topic> {
        let topic = Topic::new(name, partitions, config)?;
        self.inner.create_topic(name, &topic, &self.inner.folder_topics_like(name)?)?;
        Ok(topic)
    }

    /// Changes a topic's configuration by applying `set` and then removing the keys in `unset`. Open logs are
    /// updated immediately, as by [`Log::update_config`](crate::Log::update_config).
    ///
    /// A topic that has only folders gets an entry and keeps its id, or lack of one. A broker does not see the change,
    /// and a later change of the same key in the metadata log takes precedence.
    ///
    /// # Errors
    /// [`Error::Topic`] if the topic does not exist or a key in `unset` is not set, and [`Error::Config`] for
    /// an invalid configuration. Neither changes anything. [`Error::Io`] if a write fails.
    ///
    /// Source: Kafka `kafka-configs --alter`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let dir = fixture::dir()?;
    /// dir.create_topic("orders", 1, [("retention.ms", "86400000")])?;
    /// let topic = dir.alter_topic("orders", [("cleanup.policy", "compact")], ["retention.ms"])?;
    /// assert_eq!(Vec::from_iter(topic.config.keys()), ["cleanup.policy"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn alter_topic<'a>(
        &self,
        name: &str,
        set: impl IntoIterator<Item = (&'a str, &'a str)>,
        unset: impl IntoIterator<Item = &'a str>,
    ) -> Result<Topic> {
        self.change_topic(name, set, unset, None)
    }

    /// Changes a topic's configuration and, optionally, its partition count in one atomic update.
    ///
    /// # Errors
    /// Those of [`alter_topic`](Self::alter_topic) and [`add_partitions`](Self::add_partitions).
    #[doc(hidden)]
    pub fn change_topic<'a>(
        &self,
        name: &str,
        set: impl IntoIterator<Item = (&'a str, &'a str)>,
        unset: impl IntoIterator<Item = &'a str>,
        partitions: Option<i32>,
    ) -> Result<Topic> {
        let _call = self.inner.enter()?;
        let known = self.inner.find_topic(name)?.ok_or_else(|| problem(name, TopicProblem::Unknown))?;
        self.inner.drop_stale_offsets_of(name, known.partitions..partitions.unwrap_or(0))?;
        let defaults = &self.inner.options.config;
        let (set, unset): (Vec<_>, Vec<_>) = (set.into_iter().collect(), unset.into_iter().collect());
        let keys: Vec<_> = set.iter().map(|&(key, _)| key).chain(unset.iter().copied()).collect();
        let (before, topic) = self.inner.try_save_config(|config| {
            let mut topic = config.entry(name).unwrap_or(known).changed(name, set, unset, defaults)?;
            let before = topic.partitions;
            if let Some(asked) = partitions {
                if asked <= before {
                    let at_least = before.saturating_add(1);
                    return Err(problem(name, TopicProblem::Partitions { asked, at_least }));
                }
                check_partition_count(name, asked)?;
                topic.partitions = asked;
            }
            config.save_altered_topic(name, &topic, &keys);
            Ok((before, topic))
        })?;
        self.inner.make_folders(name, before..topic.partitions, topic.id, false)?;
        self.inner.reconfigure(&self.inner.open_logs_of(name))?;
        Ok(topic)
    }

    /// Increases a topic's partition count to `partitions` and creates the new partition directories.
    ///
    /// # Errors
    /// [`Error::Topic`] if the topic does not exist or already has at least that many partitions.
    /// [`Error::Io`] if a write fails.
    ///
    /// Source: Kafka `kafka-topics --alter --partitions`.
    pub fn add_partitions(&self, name: &str, partitions: i32) -> Result<Topic> {
        self.change_topic(name, [], [], Some(partitions))
    }

    /// Deletes a topic and all its partitions. See [`delete`](Self::delete).
    ///
    /// After a crash, the topic is whole or gone. That does not hold in a broker's directory, or on a disk that has no room for an
    /// empty file.
    ///
    /// # Errors
    /// [`Error::Topic`] if the topic does not exist. After [`Error::Io`], call again to finish the deletion. Until then, using the
    /// name can fail with [`TopicProblem::Deleting`].
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        let _call = self.inner.enter()?;
        if !self.inner.knows(name)? {
            return Err(problem(name, TopicProblem::Unknown));
        }
        topic_deletion::delete(&[&self.inner], name)
    }
}

impl DirInner {
    /// Returns whether the topic is registered or has a partition directory.
    pub(crate) fn knows(&self, topic: &str) -> Result<bool> {
        let _call = self.enter()?;
        Ok(self.config.lock().topics.0.contains_key(topic)
            || self.is_blocked(topic)
            || hooks::claims_topic(self, topic)
            || !self.partitions_of(topic)?.is_empty())
    }

    /// Returns whether changes rely on the tables in memory. A small directory is listed, which also finds copied folders.
    fn tracks_folders(&self) -> bool {
        self.is_only_copy() || self.config.lock().is_large()
    }

    /// Returns whether a topic may have future logs or other folders that only a listing shows.
    pub(crate) fn needs_listing(&self, topic: &str) -> bool {
        self.found_futures || !self.tracks_folders() || self.config.lock().untracked_topics.contains(topic)
    }

    /// Returns the number of partitions, including those being moved in, if it is known without a listing.
    pub(crate) fn tracked_load(&self) -> Option<usize> {
        if self.found_futures || !self.tracks_folders() {
            return None;
        }
        let current = self.config.lock().partition_count();
        Some(current + self.futures.lock().len())
    }

    /// Returns topics that have folders, among them all that equal `name` or collide with it.
    pub(crate) fn folder_topics_like(&self, name: &str) -> Result<BTreeSet<String>> {
        let _call = self.enter()?;
        Ok(match self.is_tracked(name)? {
            true => self.config.lock().folder_topics_like(name),
            false => self.partitions()?.into_iter().map(|p| p.topic).collect(),
        })
    }

    /// Returns the partitions of a topic without an entry, sorted.
    pub(crate) fn partitions_of(&self, topic: &str) -> Result<Vec<TopicPartition>> {
        let _call = self.enter()?;
        if self.is_tracked(topic)? {
            let indexes: Vec<_> = self.config.lock().partitions_of(topic).collect();
            let mut partitions = Vec::new();
            for partition in indexes.into_iter().map(|index| TopicPartition::new(topic, index)) {
                // Another program may have removed the folder.
                if self.exists(&partition)? {
                    partitions.push(partition);
                }
            }
            return Ok(partitions);
        }

        let mut partitions = self.partitions()?;
        partitions.retain(|partition| partition.topic == topic);
        Ok(partitions)
    }

    /// Removes deleted `partitions` from the checkpoint files. A large directory leaves offsets of 0, which are never wrong,
    /// to its next checkpoint.
    pub(super) fn checkpoint_deletion(&self, partitions: &[TopicPartition]) -> Result<()> {
        let files = [RECOVERY_POINTS, LOG_STARTS];
        let is_stale = |partition| files.iter().any(|name| self.may_exceed(name, partition, Offset::ZERO));
        let is_large = self.config.lock().is_large();
        if is_large && !self.is_only_copy() && !partitions.iter().any(is_stale) {
            return Ok(());
        }
        self.write_checkpoints(&files)
    }

    /// Returns whether the tables in memory show all folders of a topic, so that no listing is needed.
    fn is_tracked(&self, topic: &str) -> Result<bool> {
        if self.needs_listing(topic) || check_topic_name(topic).is_err() {
            return Ok(false);
        }
        let is_known = {
            let config = self.config.lock();
            config.topics.0.contains_key(topic)
                || (!self.is_only_copy() && config.partitions_of(topic).next().is_some())
        };
        // A topic may have been copied into the open directory.
        Ok(is_known || !self.exists(&TopicPartition::new(topic, 0))?)
    }

    /// Returns the folders that a topic may have.
    fn folders_of(&self, name: &str) -> Result<Vec<(String, TopicPartition, DirKind)>> {
        if !self.is_tracked(name)? {
            return Ok(self.folders()?.into_iter().filter(|(_, p, _)| p.topic == name).collect());
        }
        let config = self.config.lock();
        let (mut indexes, count): (BTreeSet<_>, _) = (
            config.partitions_of(name).collect(),
            config.topics.0.get(name).map_or(0, |topic| topic.partitions),
        );
        drop(config);

        // A store's tables lack the folders that have not been opened since their creation.
        let count = if self.is_only_copy() { count } else { 0 };
        for index in 0..count {
            if indexes.insert(index) && !self.exists(&TopicPartition::new(name, index))? {
                // A failed creation or a deletion has left this gap. Only a listing shows what follows it.
                let listed = self.partitions()?.into_iter().filter(|partition| partition.topic == name);
                indexes.extend(listed.map(|partition| partition.partition));
                break;
            }
        }
        let partitions = indexes.into_iter().map(|index| TopicPartition::new(name, index));
        Ok(partitions.map(|partition| (partition.to_string(), partition, DirKind::Current)).collect())
    }

    /// Deletes a topic's partitions, future logs and entry, if any.
    pub(super) fn delete_topic(self: &Arc<Self>, name: &str) -> Result<()> {
        let _call = self.serve()?;
        self.track_health(hooks::on_deleting_topic(self, name))?;
        let folders = self.folders_of(name)?;
        if folders.len() > 1 {
            // This saves a write for each partition. If it fails, each one still removes its own entry.
            let _ = self.track_health(self.remove_cleaner_offsets(name));
        }

        let partitions: Vec<_> = folders.iter().map(|(_, partition, _)| partition.clone()).collect();
        let mut moved = Vec::new();
        let renamed = folders.into_iter().try_for_each(|(folder, partition, kind)| {
            match kind {
                DirKind::Current => moved.extend(self.rename_folder(
                    &partition,
                    DirKind::Deleted,
                    true,
                    !self.is_only_copy(),
                )?),
                DirKind::Future => self.discard_future_log(&partition, &folder)?,
                DirKind::Deleted | DirKind::Stray => {}
            }
            Ok(())
        });
        if renamed.is_ok() {
            // An earlier process may have removed some of the folders.
            self.marks.lock().remove_topic(name);
        }
        let finished = match self.is_only_copy() {
            // One sync covers all renames. The checkpoints are corrected before a partition's name is used again.
            true => self.track_health(self.options.backend.names().sync_dir(&self.path).map_err(Error::from)),
            false => Ok(()),
        };
        if finished.is_ok() {
            moved.into_iter().for_each(|folder| self.remove_later(folder));
        } else {
            moved.into_iter().for_each(|folder| self.retry_removal(folder));
        }
        // Write these once and last, because they need space that only the removals may provide.
        renamed.and(if self.is_only_copy() { finished } else { self.checkpoint_deletion(&partitions) })?;
        self.config.lock().untracked_topics.remove(name);
        self.save_config(|config| config.remove_topic(name))
    }

    /// Registers a new topic, as [`note_topic`](Self::note_topic) does, and creates its folders.
    pub(crate) fn create_topic(&self, name: &str, topic: &Topic, folders: &BTreeSet<String>) -> Result<()> {
        let _call = self.enter()?;
        hooks::before_creating_topic(self, name)?;
        self.check_unblocked(name)?;
        self.config.lock().topics.check_new(name, folders.iter().map(String::as_str))?;
        self.check_folders_are_absent(name, topic.partitions)?;

        hooks::around_new_topic(self, || self.note_topic(name, topic, folders))?;
        hooks::before_creating_folders(self, name, topic.partitions)?;
        // Only its creation gives a store's topic a folder.
        self.make_folders(name, 0..topic.partitions, topic.id, self.shared.settings.mode == Mode::Store)
    }

    /// Fails if anything has the name of a partition of a new topic. Undoing the creation would remove it.
    fn check_folders_are_absent(&self, name: &str, partitions: i32) -> Result<()> {
        for partition in (0..partitions).map(|index| TopicPartition::new(name, index)) {
            if self.has_folder(&partition)? {
                let path = self.folder(&partition);
                let what =
                    format!("cannot create topic {name}, because {} exists; move it away", path.display());
                return Err(Error::InvalidArgument { what });
            }
        }
        Ok(())
    }

    /// Registers a new topic. `folders` names the topics that have partition directories.
    pub(crate) fn note_topic(&self, name: &str, topic: &Topic, folders: &BTreeSet<String>) -> Result<()> {
        self.check_unblocked(name)?;
        topic.log_config(&self.options.config)?;
        if !self.config.lock().topics.0.contains_key(name) {
            self.drop_stale_offsets_of(name, 0..topic.partitions)?;
        }
        self.try_save_config(|config| {
            config.topics.check_new(name, folders.iter().map(String::as_str))?;
            config.save_new_topic(name, topic);
            Ok(())
        })
    }

    /// Overwrites local topic entries with the node's, because their partitions may be placed here. If the
    /// write fails they still apply, and the next open adopts them again.
    pub(crate) fn adopt_topics(&self, all: &BTreeMap<String, Topic>) {
        let mut config = self.config.lock();
        let mut names = Vec::new();
        for (name, topic) in all {
            if config.topics.0.get(name) != Some(topic) {
                self.background_errors
                    .note("manifest", hooks::before_changing_topic(self, &mut config, name));
                config.replace_topic(name, Some(topic.clone()));
                names.push(name.clone());
            }
        }

        if !names.is_empty()
            && !self.is_broker_dir
            && let Err(error) = self.write_entries(&mut config, &names)
        {
            warn!(dir = %self.path.display(), %error, "failed to save topics from the other data directories");
        }
    }

    fn make_folders(
        &self,
        topic: &str,
        partitions: std::ops::Range<i32>,
        id: Uuid,
        are_absent: bool,
    ) -> Result<()> {
        let _call = self.serve()?;
        let group_size = group_size(partitions.len());
        for first in partitions.clone().step_by(group_size) {
            let indexes = (first..partitions.end).take(group_size);
            let group: Vec<_> = indexes.map(|index| TopicPartition::new(topic, index)).collect();
            let make = || match are_absent {
                true => self.track_health(self.make_folders_together(&Vec::from_iter(&group), id)),
                false => self.make_missing_folders(&group, id),
            };
            self.with_partition_locks(&group, &make)?;
        }
        Ok(())
    }

    /// The caller holds the locks of `partitions`.
    fn make_missing_folders(&self, partitions: &[TopicPartition], id: Uuid) -> Result<()> {
        let mut missing = Vec::new();
        for partition in partitions {
            if !self.has_folder(partition)? {
                missing.push(partition);
            }
        }
        self.track_health(self.make_folders_together(&missing, id))
    }

    /// Looks up a topic's entry, falling back to its partition directories.
    fn find_topic(&self, name: &str) -> Result<Option<Topic>> {
        if self.is_blocked(name) {
            return Ok(None);
        }

        let entry = self.config.lock().entry(name);
        if entry.is_some() {
            return Ok(entry);
        }
        let TopicSurvey { mut topics, failed } = self.topics_of_folders(&self.partitions_of(name)?, |_| true);
        if let Some((_, error)) = failed.into_iter().next() {
            return Err(error);
        }
        Ok(topics.remove(name))
    }

    /// Returns a topic's id as [`LogDir::survey`] lists it, even if some of its folders are damaged.
    pub(super) fn id_of(&self, name: &str) -> Result<Uuid> {
        let entry = self.config.lock().entry(name);
        if let Some(entry) = entry {
            return Ok(entry.id);
        }

        let found = self.topics_of_folders(&self.partitions_of(name)?, |_| true);
        Ok(found.topics.get(name).map_or(Uuid::ZERO, |topic| topic.id))
    }

    /// Derives the topics selected by `asked` from their partition directories.
    fn topics_of_folders(&self, partitions: &[TopicPartition], asked: impl Fn(&str) -> bool) -> TopicSurvey {
        let mut found = TopicSurvey::default();
        for partition in partitions.iter().filter(|partition| asked(&partition.topic)) {
            let unknown = || Topic { id: Uuid::ZERO, partitions: 1, config: BTreeMap::new() };
            let topic = found.topics.entry(partition.topic.clone()).or_insert_with(unknown);
            topic.partitions = topic.partitions.max(partition.partition.saturating_add(1));
            if topic.id != Uuid::ZERO {
                continue;
            }
            match self.topic_id(partition) {
                Ok(id) => topic.id = id.unwrap_or(Uuid::ZERO),
                Err(error) => found.failed.push((partition.clone(), error)),
            }
        }
        found
    }
}
