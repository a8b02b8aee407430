//! Determines the configuration of each topic in a data directory, and whether it is known.
//!
//! A directory belongs to a broker if it has `meta.properties`, `bootstrap.checkpoint`, a metadata log, a clean shutdown marker with a
//! broker epoch, or an internal topic written by a broker. The metadata log counts only if its cluster and topic ids match.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{TopicPartition, Uuid};
use kseg_io_backends::{Backend, Kind};

use super::folder_ids::{FolderIds, IdOwners};
use super::folders::{folder_id, new_topics};
use super::resolved::{BROKER_DEFAULTS, DEFAULTS, POLICY, Settings, TIERED, pairs};
use super::sources::{BrokerSources, has_broker_files};
use super::tiering::{Evidence, log_starts};
use super::{ConfigOrigin, ConfigSources, LogConfig, ResolvedConfig};
use crate::embedded::hooks;
use crate::error::{ConfigError, Error, Result};
use crate::file_limits;
use crate::files::config::folder_settings;
use crate::files::config::folder_settings::FolderSettings;
use crate::files::config::saved::{BrokerState, CONFIG_FILE, Entry, SavedConfig};
use crate::files::config::saved_change::SavedChange;
use crate::files::config::set_entry;
use crate::files::config::topic_changes::{ChangeLog, REWRITE_MAX};
use crate::files::config::topic_lines::TopicLines;
use crate::files::config::topics_file::{TOPICS, Topic, Topics};
use crate::kafka::topic_name::{
    CLUSTER_METADATA_TOPIC, DirKind, check_topic_name, is_canonical, parse_dir_name, standalone_partition,
};
use crate::own_files::{STATE, STORE_ID, TOPIC_CHANGES, parent_of};

/// The topic configuration of a data directory, merged from the sources listed in [`ConfigOrigin`].
///
/// The configuration of a topic that this crate created is always known. For a broker's topic, a value is known only if
/// every source that could override it has been read:
///
/// | available | known keys |
/// |---|---|
/// | nothing, or only `server.properties` | those that the caller set for the topic or partition |
/// | the metadata log, with a matching topic id | also the topic's settings and the dynamic broker defaults |
/// | the metadata log and `server.properties` | all |
///
/// Unknown values disable retention and compaction, see [`ResolvedConfig::effective`].
///
/// A broker's topic is tiered if the metadata log says so. Without the metadata log, it is treated as tiered if a partition has
/// a leader epoch below its first segment, or a checkpointed log start that is not above that segment. The override
/// `remote.storage.enable=false` rejects this evidence.
#[derive(Clone, Debug)]
pub struct ConfigResolver {
    /// Change it only through `replace_topic`.
    #[doc(hidden)]
    pub topics: Topics,
    /// The ids in `topics`.
    listed_ids: IdOwners,
    pub(crate) change_log: ChangeLog,
    /// The previous entries of the topics that the current change has touched, oldest first.
    pub(crate) undo: Vec<(String, Option<Topic>)>,
    pub(crate) saved: SavedConfig,
    /// The previous entries of `saved` that the current change has touched.
    pub(crate) undo_saved: SavedChange,
    /// Whether `saved` has values from another directory that the files lack.
    pub(crate) has_shared_values: bool,
    broker: BrokerSources,
    /// Whether the listing has shown a store's id next to `kseg-topics.json`. Folders without entries then do not indicate a broker.
    has_store_files: bool,
    /// Defaults passed by the caller since the directory was opened.
    defaults: Settings,
    overrides: Settings,
    /// The settings that logs have saved in their own folders.
    folder_settings: BTreeMap<TopicPartition, Settings>,
    folder_ids: FolderIds,
    /// The topics that may have folders which `folder_ids` lacks: future logs, or those of a failed creation.
    pub(crate) untracked_topics: BTreeSet<String>,
    /// The topics with unknown settings whose files show tiered storage.
    seemingly_tiered: BTreeSet<String>,
    /// The layers and the result of the latest [`effective_of`](Self::effective_of).
    latest: Option<([Settings; 5], LogConfig)>,
}

/// The contents of a data directory that its configuration depends on.
pub(crate) struct ConfigFiles<'f> {
    pub(crate) lines: &'f TopicLines,
    pub(crate) changes: Option<&'f [u8]>,
    pub(crate) topics: Option<&'f [u8]>,
    pub(crate) has_broker_files: bool,
    /// `None` if the directory has not been listed.
    pub(crate) entries: Option<&'f [kseg_io_backends::Entry]>,
    /// The topics and their number of partitions, if `topics` is known to have exactly these. `entries` then lacks their folders.
    pub(crate) known: Option<(Topics, usize)>,
}

/// The configuration of a log without a data directory.
pub(crate) struct SingleLog {
    pub(crate) config: LogConfig,
    /// The settings to save in its folder, unless that is a broker's.
    pub(crate) settings: Option<FolderSettings>,
}

impl ConfigResolver {
    /// Reads the configuration of the data directory `dir` without locking or modifying it.
    ///
    /// # Errors
    /// [`Error::Metadata`](crate::Error::Metadata) if a file in `sources` is missing, invalid, or from another cluster or
    /// node. [`Error::Config`](crate::Error::Config) for an invalid override. [`Error::Topics`](crate::Error::Topics) for
    /// a malformed `kseg-topics.json` or `kseg-config.json`. [`Error::Io`](crate::Error::Io).
    pub fn read(backend: &dyn Backend, dir: &Path, sources: &ConfigSources) -> Result<Self> {
        let names = backend.names();
        // A writer replaces the file before it removes the log, so this order misses no change.
        let lines = &hooks::read_topic_lines(backend, dir)?;
        let changes = file_limits::TOPICS.read(names, &dir.join(TOPIC_CHANGES))?;
        let topics = file_limits::TOPICS.read(names, &dir.join(TOPICS))?;
        let has_broker_files = has_broker_files(backend, dir)?;

        let (changes, topics) = (changes.as_deref(), topics.as_deref());
        let files = ConfigFiles { lines, changes, topics, has_broker_files, entries: None, known: None };
        let mut resolver = Self::of_files(backend, dir, &files, sources, &LogConfig::default(), |_| None)?;
        resolver.omit_new_topics(backend, dir, |_| false)?;
        Ok(resolver)
    }

    /// Leaves out the topics that a running store created after its entries were read. Their folders look like a broker's.
    ///
    /// `is_later` names those whose entries `backend` cannot show.
    pub(crate) fn omit_new_topics(
        &mut self,
        backend: &dyn Backend,
        dir: &Path,
        is_later: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let unlisted = self.folder_ids.topics().filter(|topic| !self.topics.0.contains_key(*topic));
        let (later, others): (Vec<_>, Vec<_>) =
            unlisted.map(str::to_owned).partition(|topic| is_later(topic));
        let identified = others.iter().filter_map(|topic| {
            let (index, id) = self.folder_ids.first_id(topic)?;
            Some((TopicPartition::new(topic, index), id))
        });

        for topic in new_topics(backend, dir, identified.collect())?.into_iter().chain(later) {
            self.folder_ids.remove_topic(&topic);
            self.seemingly_tiered.remove(&topic);
        }
        Ok(())
    }

    /// Reads the configuration of a directory that has these `files`. Does not read a folder's id if `known_id` returns it.
    pub(crate) fn of_files(
        backend: &dyn Backend,
        dir: &Path,
        files: &ConfigFiles<'_>,
        sources: &ConfigSources,
        defaults: &LogConfig,
        known_id: impl Fn(&TopicPartition) -> Option<Uuid>,
    ) -> Result<Self> {
        LogConfig::from_pairs(pairs(&sources.overrides))?;
        let (topics, change_log, logged) = match files.known.clone() {
            Some((mut topics, _)) => {
                let (log, logged) =
                    ChangeLog::apply(None, files.lines, files.topics, &mut topics, dir, defaults)?;
                (topics, log, logged)
            }
            None => Topics::parse_with_saved(files.topics, files.changes, files.lines, dir, defaults)?,
        };
        let mut saved = SavedConfig::read(backend, dir)?;
        logged.apply_to(&mut saved);

        let mut resolver = ConfigResolver {
            topics,
            listed_ids: IdOwners::default(),
            change_log,
            undo: Vec::new(),
            saved,
            undo_saved: SavedChange::default(),
            has_shared_values: false,
            broker: BrokerSources::read(backend, dir, files.has_broker_files, sources)?,
            has_store_files: false,
            defaults: defaults.explicit_settings(),
            overrides: sources.overrides.clone(),
            folder_settings: BTreeMap::new(),
            folder_ids: FolderIds::default(),
            untracked_topics: BTreeSet::new(),
            seemingly_tiered: BTreeSet::new(),
            latest: None,
        };
        if let Some((topics, partitions)) = &files.known {
            resolver.folder_ids = FolderIds::of_topics(topics, *partitions);
            resolver.listed_ids = IdOwners::deferred();
            return Ok(resolver);
        }
        for (name, topic) in &resolver.topics.0 {
            resolver.listed_ids.insert(topic.id, name);
        }

        let entries = match files.entries {
            Some(entries) => Cow::Borrowed(entries),
            None => Cow::Owned(backend.names().list_names(dir)?),
        };
        resolver.has_store_files =
            files.topics.is_some() && entries.iter().any(|entry| entry.name == STORE_ID);
        if entries.iter().any(|entry| entry.name == STATE) {
            // The tool treats the folder of a standalone log as the directory of that log alone.
            let name = dir.file_name().unwrap_or_default();
            let named = parse_dir_name(&name.to_string_lossy()).map(|(partition, _)| partition);
            let partition = named.unwrap_or_else(|_| standalone_partition(name));
            resolver.read_folder_settings(backend, dir, &partition)?;
            resolver.set_folder_id(&partition, None);
        }

        for entry in entries.iter().filter(|entry| entry.kind == Kind::Dir) {
            let Some(name) = entry.name.to_str() else { continue };
            let Ok((partition, DirKind::Current)) = parse_dir_name(name) else { continue };
            if check_topic_name(&partition.topic).is_err() {
                continue;
            }

            // A standalone log such as `shard-01` is not the partition `shard-1`.
            let folder = dir.join(&entry.name);
            if !is_canonical(name) && matches!(backend.names().stat(&folder.join(STATE)), Ok(Some(_))) {
                continue;
            }

            let known = known_id(&partition).filter(|&id| resolver.listed_id(&partition.topic) == Some(id));
            if known.is_none() || resolver.saved.has_folder_settings {
                resolver.read_folder_settings(backend, &folder, &partition)?;
            }
            if known.is_some() {
                resolver.set_folder_id(&partition, known);
                continue;
            }

            let id = folder_id(backend, &folder)?;
            let is_own = resolver.listed_id(&partition.topic).is_some()
                || resolver.saved.replicated_topics.contains_key(&partition.topic);
            resolver.broker.present |= partition.is_internal() && id.is_some() && !is_own;
            resolver.set_folder_id(&partition, id);
        }
        resolver.find_tiered(backend, dir);
        Ok(resolver)
    }

    /// Reads the settings that a log has saved in `folder`. If they are unreadable, nothing removes its records.
    ///
    /// Fails at a limit of the process, which says nothing about the file.
    fn read_folder_settings(
        &mut self,
        backend: &dyn Backend,
        folder: &Path,
        partition: &TopicPartition,
    ) -> Result<()> {
        // A broker's settings replace those from before it adopted the directory.
        if self.broker.present {
            return Ok(());
        }

        let settings = match folder_settings::read(backend, folder) {
            Ok(settings) => settings,
            Err(Error::Io(error)) if error.is_resource_limit() => return Err(error.into()),
            Err(error) => {
                self.broker.warnings.push(format!("the settings of {partition} are unknown: {error}"));
                Settings::from([(POLICY.to_owned(), String::new())])
            }
        };
        if !settings.is_empty() {
            self.folder_settings.insert(partition.clone(), settings);
        }
        Ok(())
    }

    fn find_tiered(&mut self, backend: &dyn Backend, dir: &Path) {
        let starts = std::cell::LazyCell::new(|| log_starts(backend, dir));
        for partition in self.partitions() {
            // Kafka never tiers its internal topics.
            if partition.is_internal()
                || partition.topic == CLUSTER_METADATA_TOPIC
                || self.seemingly_tiered.contains(&partition.topic)
                || self.partition_state(&partition).is_none_or(|state| state.config.is_some())
            {
                continue;
            }
            let found =
                Evidence::of(backend, &dir.join(partition.to_string()), starts.get(&partition).copied());
            if found.earlier_epoch || found.checkpointed_start {
                self.seemingly_tiered.insert(partition.topic);
            }
        }
    }

    /// Returns whether `folder` is a tiered partition of a broker, for a caller that stores its own checkpoints.
    ///
    /// Such a caller also supplies the configuration, so only both kinds of evidence together overrule it.
    pub(crate) fn is_tiered_folder(
        backend: &dyn Backend,
        folder: &Path,
        partition: &TopicPartition,
    ) -> Result<bool> {
        let dir = parent_of(folder);
        if !has_broker_files(backend, dir)? {
            return Ok(false);
        }
        let found = Evidence::of(backend, folder, log_starts(backend, dir).remove(partition));
        Ok(found.earlier_epoch
            && found.checkpointed_start
            && Self::read(backend, dir, &ConfigSources::default())?
                .partition(partition)
                .effective()
                .remote_storage_enable)
    }

    /// Returns the configuration of a log that is opened by itself. `root` is its data directory, if it has one.
    ///
    /// The keys that `config` sets take precedence over those of the directory and of the log's folder.
    pub(crate) fn for_single_log(
        backend: &dyn Backend,
        folder: &Path,
        entries: &[kseg_io_backends::Entry],
        root: Option<&Path>,
        partition: &TopicPartition,
        config: &LogConfig,
    ) -> Result<SingleLog> {
        let dir = parent_of(folder);
        let is_brokers = root.is_some() && has_broker_files(backend, dir)?;
        let settings = if is_brokers { None } else { Some(FolderSettings::load(backend, folder, config)?) };
        let own = settings.as_ref().map(FolderSettings::current).cloned().unwrap_or_default();

        // A broker's folder has unknown settings, also after it was copied out of its directory.
        let has = |path: PathBuf| backend.names().stat(&path).map(|stat| stat.is_some());
        let has_id = folder.ends_with(partition.to_string())
            && entries.iter().any(|entry| entry.name == PartitionMetadata::FILE_NAME);
        let is_managed = is_brokers
            || has_id
            || (root.is_some() && (has(dir.join(TOPICS))? || has(dir.join(CONFIG_FILE))?));
        if !is_managed {
            let config = config.clone().with_pairs(pairs(&own))?;
            return Ok(SingleLog { config, settings });
        }

        let sources = ConfigSources { overrides: config.explicit_settings(), ..ConfigSources::default() };
        let mut resolver = Self::read(backend, dir, &sources)?;
        resolver.folder_settings.insert(partition.clone(), own);

        let resolved = resolver.partition(partition);
        for warning in resolved.warnings() {
            tracing::warn!(dir = %folder.display(), "{warning}");
        }
        let config = resolved.effective().clone();
        Ok(SingleLog { config, settings })
    }

    /// Returns whether the directory has a broker's files, or holds only a broker's topics.
    pub fn is_broker_dir(&self) -> bool {
        let identified = || self.folder_ids.iter().any(|(.., id)| id.is_some_and(|id| id != Uuid::ZERO));
        let has_only_foreign = || self.folder_ids.topics().all(|topic| self.is_broker_topic(topic));
        self.broker.present || (!self.has_store_files && has_only_foreign() && identified())
    }

    /// Returns whether the directory belongs to a broker that keeps its metadata in ZooKeeper, and so has no metadata log.
    ///
    /// A broker that has migrated to KRaft is recognized only by its metadata log or its `server.properties`.
    #[doc(hidden)]
    pub fn is_zookeeper_dir(&self) -> bool {
        self.broker.is_zookeeper && self.broker.metadata.is_none()
    }

    /// Returns whether a Kafka cluster manages the topic's configuration.
    ///
    /// Outside a broker's directory, this is true for internal topics and folders with a topic id that this crate did
    /// not create.
    #[doc(hidden)]
    pub fn is_broker_topic(&self, topic: &str) -> bool {
        let ids = || self.folder_ids.ids_of(topic);
        if let Some(local) = self.saved.local_topics.get(topic) {
            return ids().any(|id| id.to_string() != *local);
        }
        if self.broker.present || self.saved.broker_topics.contains_key(topic) {
            return true;
        }
        if let Some(replicated) = self.saved.replicated_topics.get(topic) {
            return self.listed_id(topic).is_none() && ids().any(|id| id.to_string() != *replicated);
        }
        self.listed_id(topic).is_none()
            && (ids().next().is_some() || TopicPartition::new(topic, 0).is_internal())
    }

    /// Returns the problems found while reading the sources, such as a damaged metadata log.
    pub fn warnings(&self) -> &[String] {
        &self.broker.warnings
    }

    /// Returns the configuration of a topic, without the settings in which its partitions differ.
    pub fn topic(&self, topic: &str) -> ResolvedConfig {
        self.resolve(topic, self.topic_state(topic).as_ref(), self.shared_folder_settings(topic), None)
    }

    /// Returns the effective configuration of `topic`. Consecutive topics with equal settings share the work.
    pub(crate) fn effective_of(&mut self, topic: &str) -> LogConfig {
        if self.broker.present || self.broker.static_defaults.is_some() || self.topic_state(topic).is_some() {
            return self.topic(topic).effective().clone();
        }

        let none = Settings::new();
        let layers = [
            &self.saved.defaults,
            &self.defaults,
            self.shared_folder_settings(topic).unwrap_or(&none),
            self.topics.0.get(topic).map_or(&none, |topic| &topic.config),
            &self.overrides,
        ];
        if let Some((known, config)) = &self.latest
            && known.each_ref() == layers
        {
            return config.clone();
        }

        let config = self.topic(topic).effective().clone();
        self.latest = Some((layers.map(Settings::clone), config.clone()));
        config
    }

    /// Returns the settings that every folder of `topic` has saved, if they are the same.
    fn shared_folder_settings(&self, topic: &str) -> Option<&Settings> {
        if self.folder_settings.is_empty() {
            return None;
        }
        let of_folder = |index| self.folder_settings.get(&TopicPartition::new(topic, index));
        let mut all = self.folder_ids.indexes_of(topic).map(of_folder);

        let first = all.next()??;
        all.all(|settings| settings == Some(first)).then_some(first)
    }

    /// Returns the configuration of a partition.
    pub fn partition(&self, partition: &TopicPartition) -> ResolvedConfig {
        let entry = self.saved.partitions.get(&partition.to_string());
        let folder = self.folder_settings.get(partition);
        self.resolve(&partition.topic, self.partition_state(partition).as_ref(), folder, entry)
    }

    fn resolve(
        &self,
        topic: &str,
        broker: Option<&BrokerState>,
        folder: Option<&Settings>,
        partition: Option<&Entry>,
    ) -> ResolvedConfig {
        let local = broker.is_none();
        let cluster_topic = broker.and_then(|state| state.config.as_ref());
        let cluster_broker = self.broker.dynamic_defaults.as_ref().filter(|_| !local);
        let defaults_known = local || (cluster_topic.is_some() && cluster_broker.is_some());
        let server = self.broker.static_defaults.as_ref();
        let built_in = if !local && self.is_broker_dir() { &*BROKER_DEFAULTS } else { &*DEFAULTS };
        let folder = folder.filter(|_| !self.broker.present && cluster_topic.is_none());
        let own = self.topic_settings(topic, broker);
        let partition = partition.map(|entry| {
            let local_topic = local.then(|| self.resolve(topic, None, folder, None));
            entry.partition_settings(local_topic.as_ref().map(ResolvedConfig::effective), broker)
        });
        let layers = [
            (Some(built_in), ConfigOrigin::Default, local || (defaults_known && server.is_some())),
            (server, ConfigOrigin::ServerProperties, defaults_known),
            (local.then_some(&self.saved.defaults), ConfigOrigin::Directory, true),
            (Some(&self.defaults), ConfigOrigin::Directory, defaults_known),
            (cluster_broker, ConfigOrigin::ClusterBroker, defaults_known),
            (cluster_topic, ConfigOrigin::ClusterTopic, true),
            (folder, ConfigOrigin::Log, true),
            (Some(&own), ConfigOrigin::Topic, true),
            (partition.as_ref(), ConfigOrigin::Partition, true),
            (Some(&self.overrides), ConfigOrigin::Override, true),
        ];
        let mut resolved = ResolvedConfig::merge(&layers);
        if let Some(cause) = cluster_topic.and_then(|config| self.unknown_rule(topic, config)) {
            resolved.withhold_cleanup(cause);
        }
        // Only the cluster knows whether segments are in remote storage, so no other layer can overrule it.
        match cluster_topic {
            Some(config) if config.get(TIERED).is_some_and(|on| on.trim().eq_ignore_ascii_case("true")) => {
                resolved.set_tiered(Some(ConfigOrigin::ClusterTopic));
            }
            None if !local
                && self.seemingly_tiered.contains(topic)
                && !self.overrides.contains_key(TIERED) =>
            {
                resolved.set_tiered(None);
            }
            _ => {}
        }
        resolved
    }

    /// Describes a record or key of a newer Kafka that may protect the records of a topic with the settings `config`.
    fn unknown_rule(&self, topic: &str, config: &Settings) -> Option<String> {
        if let Some(skipped) = self.broker.metadata.as_ref()?.skipped {
            return Some(format!("the metadata log has the {skipped}"));
        }

        // On a node of a known release, an unknown key is usually a vendor's.
        let may_govern_cleanup = |key: &str| {
            let names_cleanup =
                ["retention", "clean", "compact", "delet"].iter().any(|word| key.contains(word));
            names_cleanup || (self.is_newer_node() && !LogConfig::REMOVED_KEYS.contains(&key))
        };
        let unknown =
            pairs(config).find_map(|(key, value)| match LogConfig::from_pairs([(key, value)]).err()? {
                ConfigError::UnknownKey { .. } if may_govern_cleanup(key) => Some(format!("key {key:?}")),
                _ => (key == POLICY).then(|| format!("value {value:?} of {key}")),
            })?;
        Some(format!("topic {topic} has the unknown {unknown}, probably from a newer Kafka"))
    }

    /// Returns whether the metadata log shows that a newer Kafka owns the directory.
    #[doc(hidden)]
    pub fn is_newer_node(&self) -> bool {
        self.broker.newer.is_some()
    }

    /// Returns the settings made through this crate. Those from before a broker adopted the topic no longer apply.
    fn topic_settings(&self, topic: &str, broker: Option<&BrokerState>) -> Settings {
        match broker {
            None => self.topics.0.get(topic).map(|topic| topic.config.clone()),
            Some(_) => {
                self.saved.broker_topics.get(topic).map(|entry| entry.settings(Settings::new(), broker))
            }
        }
        .unwrap_or_default()
    }

    fn listed_id(&self, topic: &str) -> Option<Uuid> {
        self.topics.0.get(topic).map(|topic| topic.id).filter(|&id| id != Uuid::ZERO)
    }

    fn cluster_topic_id(&self, topic: &str) -> Option<Uuid> {
        self.broker.metadata.as_ref()?.topic_id(topic)
    }

    fn topic_state(&self, topic: &str) -> Option<BrokerState> {
        let mut ids = self.folder_ids.ids_of(topic);
        let id = match ids.next() {
            Some(first) => ids.all(|id| id == first).then_some(first),
            None if self.folder_ids.has_topic(topic) => None,
            None => self.cluster_topic_id(topic).or_else(|| self.listed_id(topic)),
        };
        self.broker_state(topic, id)
    }

    fn partition_state(&self, partition: &TopicPartition) -> Option<BrokerState> {
        match self.folder_ids.get(partition) {
            Some(id) => self.broker_state(&partition.topic, id),
            None => self.topic_state(&partition.topic),
        }
    }

    /// Returns `None` for a topic that does not belong to a broker.
    fn broker_state(&self, topic: &str, id: Option<Uuid>) -> Option<BrokerState> {
        let metadata =
            self.broker.metadata.as_ref().filter(|_| id.is_some() && id == self.cluster_topic_id(topic));
        // An entry in `kseg-topics.json` does not describe folders with another id.
        let other_id = id.zip(self.listed_id(topic)).is_some_and(|(found, listed)| found != listed);
        (other_id || self.is_broker_topic(topic)).then(|| BrokerState {
            topic_id: id.map(|id| id.to_string()),
            config: metadata.and_then(|metadata| metadata.topic_config(topic)).cloned(),
        })
    }

    /// Returns a topic's entry in `kseg-topics.json`, corrected if a broker has adopted the topic.
    pub(crate) fn entry(&self, name: &str) -> Option<Topic> {
        let mut topic = self.topics.0.get(name)?.clone();
        // A folder with another id than the required one is damaged, and does not open.
        let is_damaged =
            || self.required_id(name).is_some_and(|id| self.folder_ids.ids_of(name).any(|found| found != id));
        if let Some(state) = self.topic_state(name)
            && !is_damaged()
        {
            topic.id = self.folder_ids.first_id(name).map_or(topic.id, |(_, id)| id);
            topic.config = self.topic_settings(name, Some(&state));
        }
        Some(topic)
    }

    /// Checks that no two topics in the data directory `dir`, which this resolver has read, have the same id.
    ///
    /// A directory with a broker's files passes, because a broker finds its partitions by name.
    ///
    /// # Errors
    /// [`Error::SharedTopicId`](crate::Error::SharedTopicId) with a folder of each.
    #[doc(hidden)]
    pub fn check_unique_ids(&self, dir: &Path) -> Result<()> {
        if self.broker.present { Ok(()) } else { self.require_unique_ids(dir) }
    }

    /// Works like [`check_unique_ids`](Self::check_unique_ids), also in a broker's directory.
    pub(crate) fn require_unique_ids(&self, dir: &Path) -> Result<()> {
        super::unique_ids::check(dir, self.identified_folders())
    }

    /// Returns the topic, partition index and id of each folder that has an id.
    fn identified_folders(&self) -> impl Iterator<Item = (&str, i32, Uuid)> {
        // A missing folder is created with the listed id.
        let listed =
            self.topics.0.keys().filter_map(|topic| Some((topic.as_str(), 0, self.required_id(topic)?)));
        let found = self.folder_ids.iter().filter_map(|(topic, partition, id)| Some((topic, partition, id?)));
        found.chain(listed)
    }

    /// Returns one of the [`identified_folders`](Self::identified_folders) for each topic that has `id`.
    fn folders_with(&self, id: Uuid) -> impl Iterator<Item = (&str, i32, Uuid)> {
        let all = self.topics.0.iter().map(|(name, topic)| (topic.id, name.as_str()));
        let listed = self.listed_ids.of(id, all).filter(move |topic| self.required_id(topic) == Some(id));
        let folders = self.folder_ids.with_id(id).chain(listed.map(|topic| (topic, 0)));
        folders.map(move |(topic, partition)| (topic, partition, id))
    }

    /// Works like [`check_unique_ids`](Self::check_unique_ids) with one more folder.
    pub(crate) fn check_new_folder(
        &mut self,
        dir: &Path,
        partition: &TopicPartition,
        id: Option<Uuid>,
    ) -> Result<()> {
        let is_known = id == self.listed_id(&partition.topic)
            || self.folder_ids.ids_of(&partition.topic).any(|known| Some(known) == id);
        self.set_folder_id(partition, id);
        let Some(id) = id else { return Ok(()) };
        if is_known || self.broker.present {
            return Ok(());
        }

        let checked = super::unique_ids::check(dir, self.folders_with(id));
        checked.inspect_err(|_| self.remove_folder(partition))
    }

    /// Checks that a folder of `partition` may get `id`: its topic has no other id, and no other topic has this one.
    pub(crate) fn check_new_id(&self, dir: &Path, partition: &TopicPartition, id: Uuid) -> Result<()> {
        let topic = partition.topic.as_str();
        let known = self.required_id(topic).or_else(|| self.folder_ids.first_id(topic).map(|(_, id)| id));
        match known {
            Some(found) if found == id => Ok(()),
            Some(found) => Err(Error::TopicId { dir: dir.join(partition.to_string()), expected: id, found }),
            None => {
                let same = self.folders_with(id);
                super::unique_ids::check(dir, same.chain([(topic, partition.partition, id)]))
            }
        }
    }

    /// Returns the id that a topic's folders must have. A broker's folders are never checked or rewritten.
    #[doc(hidden)]
    pub fn required_id(&self, topic: &str) -> Option<Uuid> {
        self.listed_id(topic).filter(|_| !self.is_broker_topic(topic))
    }

    /// Returns the partitions that were present at startup or have been opened since.
    #[doc(hidden)]
    pub fn partitions(&self) -> Vec<TopicPartition> {
        self.folder_ids.iter().map(|(topic, index, _)| TopicPartition::new(topic, index)).collect()
    }

    /// Returns the number of those partitions.
    pub(crate) fn partition_count(&self) -> usize {
        self.folder_ids.len()
    }

    /// Returns whether the directory has too many partitions or topics to visit them all for each change.
    pub(crate) fn is_large(&self) -> bool {
        self.folder_ids.len().max(self.topics.0.len_max()) > REWRITE_MAX
    }

    /// Returns the topic id in the folder of one of those partitions.
    pub(crate) fn folder_id(&self, partition: &TopicPartition) -> Option<Uuid> {
        self.folder_ids.get(partition)?
    }

    /// Returns the indexes of the topic's partitions among [`partitions`](Self::partitions).
    pub(crate) fn partitions_of(&self, topic: &str) -> impl Iterator<Item = i32> {
        self.folder_ids.indexes_of(topic)
    }

    /// Returns the topics among [`partitions`](Self::partitions) that equal `name` or collide with it.
    pub(crate) fn folder_topics_like(&self, name: &str) -> BTreeSet<String> {
        self.folder_ids.topics_like(name).into_iter().map(str::to_owned).collect()
    }

    pub(crate) fn set_folder_id(&mut self, partition: &TopicPartition, id: Option<Uuid>) {
        self.folder_ids.insert(partition, id);
    }

    pub(crate) fn remove_folder(&mut self, partition: &TopicPartition) {
        let had_folders = self.folder_ids.has_topic(&partition.topic);
        self.folder_ids.remove(partition);
        self.folder_settings.remove(partition);
        if had_folders && !self.folder_ids.has_topic(&partition.topic) {
            self.seemingly_tiered.remove(&partition.topic);
        }
    }

    /// Sets or removes a topic's entry in memory, and returns the previous one.
    pub(crate) fn replace_topic(&mut self, name: &str, topic: Option<Topic>) -> Option<Topic> {
        if let Some(previous) = self.topics.0.get(name) {
            self.listed_ids.remove(previous.id, name);
        }
        if let Some(topic) = &topic {
            self.listed_ids.insert(topic.id, name);
        }
        set_entry(&mut self.topics.0, name.to_owned(), topic)
    }

    /// Adds what another data directory of the same node knows.
    pub(crate) fn share_from(&mut self, other: &Self) {
        self.broker.present |= other.broker.present;
        if self.broker.metadata.is_none()
            && self.broker.cluster_id == other.broker.cluster_id
            && let Some(metadata) = &other.broker.metadata
        {
            self.broker.set_metadata(metadata.clone());
        }
        self.seemingly_tiered.extend(other.seemingly_tiered.iter().cloned());

        let before = self.saved.len() + self.saved.defaults.len();
        add_missing(&mut self.saved.defaults, &other.saved.defaults);
        add_missing(&mut self.saved.local_topics, &other.saved.local_topics);
        add_missing(&mut self.saved.replicated_topics, &other.saved.replicated_topics);
        add_missing(&mut self.saved.broker_topics, &other.saved.broker_topics);
        self.has_shared_values |= self.saved.len() + self.saved.defaults.len() > before;
    }

    /// Applies the keys that `config` sets as directory defaults.
    pub(crate) fn add_defaults(&mut self, config: &LogConfig) -> Result<()> {
        let added = config.explicit_settings();
        LogConfig::from_pairs(pairs(&self.defaults).chain(pairs(&added)))?;
        self.defaults.extend(added);
        Ok(())
    }
}

/// Changes to the saved configuration. The directory writes them to disk.
impl ConfigResolver {
    pub(crate) fn save_defaults(&mut self) {
        if !self.is_broker_dir() {
            self.saved.update_defaults(&self.defaults);
            self.saved.has_folder_settings = !self.folder_settings.is_empty();
        }
    }

    pub(crate) fn clear_saved(&mut self) {
        let folders: Vec<_> = self.saved.partitions.keys().cloned().collect();
        for folder in folders {
            self.undo_saved.set_partition(&mut self.saved, &folder, None);
        }
        self.saved.defaults.clear();
        self.save_defaults();
    }

    /// Returns whether [`save_partition`](Self::save_partition) would change nothing.
    pub(crate) fn is_saved(&self, partition: &TopicPartition, config: Option<&LogConfig>) -> bool {
        let entry = config.map(|config| Entry::for_partition(config, self.partition_state(partition)));
        self.saved.partitions.get(&partition.to_string()) == entry.as_ref()
    }

    pub(crate) fn save_partition(&mut self, partition: &TopicPartition, config: Option<&LogConfig>) {
        let entry = config.map(|config| Entry::for_partition(config, self.partition_state(partition)));
        self.undo_saved.set_partition(&mut self.saved, &partition.to_string(), entry);
    }

    /// Returns the saved entries that follow a partition to another directory.
    pub(crate) fn saved_for_move(&self, partition: &TopicPartition) -> SavedConfig {
        let mut moved = SavedConfig::default();
        let entry = self.saved.partitions.get(&partition.to_string()).cloned().or_else(|| {
            // The new folder does not get the file, so its settings become the partition's.
            let mut settings = self.folder_settings.get(partition)?.clone();
            let topic = self.topic_settings(&partition.topic, None);
            settings.retain(|key, _| !topic.contains_key(key));
            Some(Entry::with_only(settings))
        });
        moved.partitions.extend(entry.map(|entry| (partition.to_string(), entry)));

        let id = self.saved.replicated_topics.get(&partition.topic);
        moved.replicated_topics.extend(id.map(|id| (partition.topic.clone(), id.clone())));
        moved
    }

    /// Takes over the settings of a partition that moves here from the directory of `source`.
    pub(crate) fn save_moved_partition(&mut self, partition: &TopicPartition, source: &SavedConfig) {
        let folder = partition.to_string();
        self.undo_saved.set_partition(&mut self.saved, &folder, source.partitions.get(&folder).cloned());
        if let Some(id) = source.replicated_topics.get(&partition.topic) {
            self.undo_saved.set_replicated_topic(&mut self.saved, &partition.topic, Some(id.clone()));
        }
    }

    pub(crate) fn save_new_topic(&mut self, name: &str, topic: &Topic) {
        self.remove_topic(name);
        if self.broker.present {
            self.undo_saved.set_local_topic(&mut self.saved, name, Some(topic.id.to_string()));
        }
        self.set_topic(name, Some(topic.clone()));
    }

    /// Returns whether the first id of `topic` needs [`save_replicated_topic`](Self::save_replicated_topic).
    pub(crate) fn is_new_topic(&self, topic: &str) -> bool {
        let has_id = self.folder_ids.ids_of(topic).next().is_some();
        let has_broker_folder = self.folder_ids.has_topic(topic) && self.is_broker_topic(topic);
        !self.broker.present && !has_id && !has_broker_folder && !self.topics.0.contains_key(topic)
    }

    /// Records that the caller assigns the topic's id, so that its folders do not look like a broker's.
    pub(crate) fn save_replicated_topic(&mut self, name: &str, id: Uuid) {
        self.undo_saved.set_replicated_topic(&mut self.saved, name, Some(id.to_string()));
    }

    fn set_topic(&mut self, name: &str, topic: Option<Topic>) {
        if self.topics.0.get(name) != topic.as_ref() {
            let previous = self.replace_topic(name, topic);
            self.undo.push((name.to_owned(), previous));
        }
    }

    /// Records that a topic belongs to a broker, which its entry in `kseg-topics.json` would otherwise hide.
    pub(crate) fn mark_broker_topic(&mut self, name: &str) {
        if !self.saved.broker_topics.contains_key(name) {
            self.undo_saved.set_broker_topic(&mut self.saved, name, Some(Entry::default()));
        }
    }

    /// Stores an altered topic. The altered `keys` also replace the values saved for its partitions.
    pub(crate) fn save_altered_topic(&mut self, name: &str, topic: &Topic, keys: &[&str]) {
        if let broker @ Some(_) = self.topic_state(name) {
            let entry = Entry { config: topic.config.clone(), broker, ..Entry::default() };
            self.undo_saved.set_broker_topic(&mut self.saved, name, Some(entry));
        }
        self.set_topic(name, Some(topic.clone()));
        if keys.is_empty() {
            return;
        }

        for (folder, mut entry) in self.saved.partitions_of(name) {
            entry.inherited.extend(keys.iter().map(|&key| key.to_owned()));
            self.undo_saved.set_partition(&mut self.saved, &folder, Some(entry));
        }
    }

    pub(crate) fn remove_topic(&mut self, name: &str) {
        self.set_topic(name, None);
        self.undo_saved.set_local_topic(&mut self.saved, name, None);
        self.undo_saved.set_replicated_topic(&mut self.saved, name, None);
        self.undo_saved.set_broker_topic(&mut self.saved, name, None);
    }
}

fn add_missing<T: Clone>(to: &mut BTreeMap<String, T>, from: &BTreeMap<String, T>) {
    for (key, value) in from {
        to.entry(key.clone()).or_insert_with(|| value.clone());
    }
}
