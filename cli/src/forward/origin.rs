//! The topics, settings and positions of a data directory or an archive.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use kseg_archive::{Archive, ArchivedTopic, Contents};
use kseg_format::checkpoint::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::metadata_files::MetaProperties;
use kseg_format::{TopicPartition, Uuid};
use kseg_forward::internal::{Feed, Positions, Source, Topic};
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::LogConfig;
use kseg_log::config::{ConfigOrigin, ConfigResolver, ConfigSources};
use kseg_log::internal::cluster::NodeAssignment;
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::internal::inspect::{DirSnapshot, is_closed_dir};
use kseg_store::internal::{Cut, Directory, POSITIONS_TOPIC, Source as _};
use kseg_store::{ReadOnlyStore, Store, TopicConfig};

use super::changes::JournalChanges;
use super::feed::{Files, has_no_segment};
use crate::error::{Error, Result};

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn is_internal(name: &str, is_broker: bool) -> bool {
    name == POSITIONS_TOPIC || (is_broker && name.starts_with("__"))
}

pub(super) struct Local {
    path: PathBuf,
    store: ReadOnlyStore,
    directory: Directory,
    sources: ConfigSources,
    /// The configuration at the last listing, once a topic has needed it.
    resolver: Option<ConfigResolver>,
    listing: Cut,
    id: Option<String>,
    is_broker: bool,
    node: Option<NodeAssignment>,
    follow: bool,
    /// The other directories of a broker's cluster whose group offsets count.
    groups_dirs: Vec<PathBuf>,
    journal: Rc<RefCell<JournalChanges>>,
}

impl Local {
    pub(super) fn open(path: &Path, sources: ConfigSources, follow: bool) -> Result<Local> {
        let (store, backend) =
            (Store::open_read_only(path).map_err(Error::Store)?, Arc::new(StdBackend::new()));
        let resolver = ConfigResolver::read(&*backend, path, &sources)?;
        resolver.check_unique_ids(path)?;
        let (directory, is_broker) = (Directory::new(backend.clone(), path), resolver.is_broker_dir());
        directory.check_topics().map_err(Error::Store)?;
        if is_broker && directory.is_locked() {
            return Err(Error::invalid(path, "a running broker can still discard records; stop it first"));
        }
        let (mut id, mut node) = (directory.id().map_err(Error::Store)?, None);
        let file = path.join(MetaProperties::FILE_NAME);
        if let Some(bytes) = backend.names().read(&file, 1 << 20)?.filter(|_| is_broker) {
            let meta =
                MetaProperties::parse(&bytes).map_err(|error| Error::invalid(&file, error.to_string()))?;
            // The replicas of a partition have the same offsets, so all brokers share the progress.
            id = meta.cluster_id;
            let metadata = sources.metadata_dir.as_deref().unwrap_or(path);
            node = NodeAssignment::read(&*backend, metadata, meta.node_id.unwrap_or(-1)).ok().flatten();
        }
        let (path, listing) = (path.to_owned(), directory.topics().map_err(Error::Store)?);
        if !follow && listing.topics.keys().all(|name| is_internal(name, is_broker)) {
            return Err(Error::invalid(&path, "the directory has no topics"));
        }
        Ok(Local {
            path,
            store,
            directory,
            sources,
            resolver: Some(resolver),
            listing,
            id,
            is_broker,
            node,
            follow,
            groups_dirs: Vec::new(),
            journal: Rc::default(),
        })
    }

    pub(super) fn with_groups_dirs(mut self, dirs: Vec<PathBuf>) -> Result<Local> {
        for dir in &dirs {
            let file = dir.join(MetaProperties::FILE_NAME);
            let bytes = self.directory.backend().names().read(&file, 1 << 20)?;
            let cluster = bytes.and_then(|bytes| MetaProperties::parse(&bytes).ok()?.cluster_id);
            if !self.is_broker || cluster.is_none() || cluster != self.id {
                return Err(Error::invalid(
                    dir,
                    "--groups-dir needs a broker's directory of the source's cluster",
                ));
            }
        }

        self.groups_dirs = dirs;
        Ok(self)
    }

    /// Returns whether a store has no evidence that a partition without a segment ever had one.
    fn is_unwritten(&self, partition: &TopicPartition) -> bool {
        let backend = self.directory.backend();
        DirSnapshot::load(backend, &self.path).and_then(|snapshot| snapshot.assume_store(backend)).is_ok_and(
            |snapshot| {
                let has_no_loss =
                    snapshot.partition_losses(backend, partition).is_ok_and(|losses| losses.is_empty());
                has_no_loss && snapshot.durable_end(partition).is_none_or(|end| end.get() == 0)
            },
        )
    }

    /// Returns the [`Topic::config`] and the [`Topic::default_retention_ms`].
    fn config(&mut self, name: &str) -> Result<(BTreeMap<String, String>, Option<u64>)> {
        let resolver = match &self.resolver {
            Some(resolver) => resolver,
            None => self.resolver.insert(ConfigResolver::read(
                self.directory.backend(),
                &self.path,
                &self.sources,
            )?),
        };
        let resolved = resolver.topic(name);
        let known = LogConfig::default()
            .to_pairs()
            .into_iter()
            .filter_map(|(key, _)| Some((key, resolved.get(key)?)));
        // The cluster would delete after seven days what this directory keeps without a limit.
        let own = known.filter(|&(key, (value, origin))| {
            origin != ConfigOrigin::Default || (key == "retention.ms" && value == "-1")
        });
        let config = own.map(|(key, (value, _))| (key.to_owned(), value.to_owned())).collect();

        let default = resolved.get("retention.ms").filter(|&(_, origin)| origin == ConfigOrigin::Default);
        Ok((config, default.and_then(|(ms, _)| ms.parse().ok())))
    }
}

impl Source for Local {
    fn id(&self) -> Option<String> {
        self.id.clone()
    }

    fn topics(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Result<BTreeMap<String, String>, String> {
        let listing = self.directory.topics().map_err(text)?;
        if listing != self.listing {
            self.directory.check_topics().map_err(text)?;
            self.resolver.take_if(|_| self.follow);
        }
        self.listing = listing;
        if self.follow {
            self.journal.borrow_mut().poll(&self.path);
        }

        let topics = self
            .listing
            .topics
            .iter()
            .filter(|(name, _)| is_wanted(name) && !is_internal(name, self.is_broker));
        Ok(topics.map(|(name, topic)| (name.clone(), topic.id.to_string())).collect())
    }

    fn open(&mut self, name: &str, _: &str) -> Result<Option<Topic>, String> {
        let entry = self.listing.topics[name].clone();
        let (config, default_retention_ms) = self.config(name).map_err(text)?;
        let in_cluster = self.node.as_ref().and_then(|node| node.partition_counts.get(&entry.id).copied());
        let (partitions, mut warnings) = (in_cluster.unwrap_or(0).max(entry.partitions), Vec::new());
        if partitions > TopicConfig::MAX_PARTITIONS {
            return Err(format!(
                "{}: the topic {name} has {partitions} partitions, but the limit is {}; check the names of its folders",
                self.path.display(),
                TopicConfig::MAX_PARTITIONS
            ));
        }
        let is_clean = is_closed_dir(self.directory.backend(), &self.path).unwrap_or(false);
        let (needs_sync, id) =
            (!self.is_broker && (self.follow || !is_clean), Some(entry.id).filter(|&id| id != Uuid::ZERO));
        let mut checkpoint = OffsetCheckpoint::new(self.path.join(HIGH_WATERMARKS));
        let watermarks =
            self.is_broker.then(|| checkpoint.read(self.directory.backend().names()).ok()).flatten();
        let mut feeds = BTreeMap::new();
        for index in 0..partitions {
            let partition = TopicPartition::new(name, index.cast_signed());
            let folder = self.path.join(partition.to_string());
            if self.is_broker && !folder.exists() {
                continue;
            }

            // A store's lost partition fails when it is read.
            let is_unwritten = !self.is_broker && has_no_segment(&folder) && self.is_unwritten(&partition);
            let mut feed = Box::new(Files::new(folder, id, self.follow, needs_sync));
            feed.watch(self.journal.clone(), partition.partition);
            if is_unwritten {
                feed.expect_no_segment();
            }
            if let Some(watermark) = watermarks.as_ref().and_then(|all| all.get(&partition))
                && feed.bounds().is_ok_and(|(_, end)| end > Some(watermark.get().unsigned_abs()))
            {
                warnings.push(format!(
                    "{partition}: the records from offset {watermark} on may not have been acknowledged"
                ));
            }
            feeds.insert(index, feed as Box<dyn Feed>);
        }
        warnings.extend(partial(name, feeds.len(), partitions));
        if self.is_broker && in_cluster.is_none() {
            warnings.push(format!("{name}: its partition count and settings are unknown; pass --server-properties or --metadata-dir"));
        }
        Ok(Some(Topic { partitions, config, default_retention_ms, feeds, warnings }))
    }

    fn positions(&mut self) -> Result<Positions, String> {
        if !self.is_broker {
            return self.store.saved_positions().map_err(text);
        }

        let others = self.groups_dirs.iter().flat_map(|dir| crate::groups::positions(dir));
        let others = others.filter(|(id, _)| self.path.join(id.to_string()).exists());

        // The run for that directory translates these.
        let is_elsewhere = |id: &TopicPartition| {
            !self.path.join(id.to_string()).exists()
                && self.groups_dirs.iter().any(|dir| dir.join(id.to_string()).exists())
        };
        let own = crate::groups::positions(&self.path).into_iter().filter(|(id, _)| !is_elsewhere(id));

        let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (id, groups) in own.chain(others) {
            let known = all.entry((id.topic, id.partition.unsigned_abs())).or_default();
            for (name, offset) in groups {
                // Of several replicas, the lowest offset repeats records and misses none.
                let lowest = known.entry(name).or_insert(u64::MAX);
                *lowest = offset.unsigned_abs().min(*lowest);
            }
        }
        Ok(all.into_iter().map(|(partition, groups)| (partition, groups.into_iter().collect())).collect())
    }

    fn partition_count(&self, name: &str) -> u32 {
        self.listing.topics.get(name).map_or(0, |topic| topic.partitions)
    }

    fn is_replica(&self) -> bool {
        self.is_broker
    }

    fn ledger(&self) -> Result<Option<Vec<u8>>, String> {
        self.store.read_forwarded().map_err(text)
    }
}

fn partial(name: &str, found: usize, partitions: u32) -> Option<String> {
    (found < partitions as usize)
        .then(|| format!("{name}: the source has only {found} of {partitions} partitions; forward the other directories too"))
}

pub(super) struct Remote {
    url: String,
    archive: Archive,
    contents: Contents,
    follow: bool,
}

impl Remote {
    pub(super) fn open(url: &str, follow: bool) -> Result<Remote> {
        let archive = crate::archive::open(url)?;
        let contents = archive.contents()?;
        if contents.is_outdated {
            let cause = crate::ui::escape(contents.warnings.join("; "));
            return Err(Error::Source(format!(
                "{cause}; upload again, or restore with --partial and forward that"
            )));
        }
        Ok(Remote { url: url.trim_end_matches('/').to_owned(), contents, archive, follow })
    }

    /// Returns the newest topic of each name.
    fn newest(&self) -> BTreeMap<&str, &ArchivedTopic> {
        let topics =
            self.contents.topics.iter().filter(|topic| !is_internal(&topic.name, self.contents.is_broker));
        topics.map(|topic| (topic.name.as_str(), topic)).collect()
    }
}

impl Source for Remote {
    fn id(&self) -> Option<String> {
        // A broker's id starts with that of its cluster.
        Some(self.contents.source_id.as_ref()?.split('/').next()?.to_owned())
    }

    fn topics(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Result<BTreeMap<String, String>, String> {
        // An outage of the archive shows in the reads.
        if let Some(Ok(contents)) = self.follow.then(|| self.archive.contents()) {
            self.contents = contents;
        }
        let topics = self.newest().into_iter().filter(|(name, _)| is_wanted(name));
        // A topic without an id has a folder with a longer name.
        let id = |topic: &ArchivedTopic| topic.id.parse().unwrap_or(Uuid::ZERO).to_string();
        Ok(topics.map(|(name, topic)| (name.to_owned(), id(topic))).collect())
    }

    fn open(&mut self, name: &str, _: &str) -> Result<Option<Topic>, String> {
        let topic = self.newest()[name];
        let feed = |index: u32| {
            Files::new(format!("{}/{}-{index}", self.url, topic.id).into(), None, self.follow, false)
        };
        let feeds: BTreeMap<_, _> =
            topic.partitions.iter().map(|one| (one.index, Box::new(feed(one.index)) as _)).collect();
        let partitions = feeds.last_key_value().map_or(1, |(last, _)| last + 1);
        let mut warnings = self.contents.warnings.clone();
        warnings.extend(partial(name, feeds.len(), partitions));
        warnings.extend(
            (!topic.in_source).then(|| format!("{name}: the archived directory no longer had this topic")),
        );
        if self.contents.topics.iter().filter(|other| other.name == name).count() > 1 {
            warnings.push(format!("{name}: earlier topics of this name are not sent; see `kseg archive ls`"));
        }
        Ok(Some(Topic {
            partitions,
            config: topic.config.clone(),
            default_retention_ms: None,
            feeds,
            warnings,
        }))
    }

    fn partition_count(&self, name: &str) -> u32 {
        self.newest().get(name).map_or(0, |topic| topic.partitions.len().try_into().unwrap_or(u32::MAX))
    }

    fn is_replica(&self) -> bool {
        true
    }

    fn positions(&mut self) -> Result<Positions, String> {
        if self.contents.is_broker {
            return Err(
                "the groups of an archived broker cannot be translated; restore it and forward the directory"
                    .into(),
            );
        }
        let partitions = self
            .newest()
            .into_values()
            .flat_map(|topic| topic.partitions.iter().map(move |one| (topic, one)));
        Ok(partitions
            .map(|(topic, one)| {
                ((topic.name.clone(), one.index), one.positions.clone().into_iter().collect())
            })
            .collect())
    }
}
