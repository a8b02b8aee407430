//! Partition placement and failure handling across several data directories.

mod duplicates;
mod lost_dir;
mod move_partition;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{TopicPartition, Uuid};
use tracing::warn;

use self::move_partition::Moves;
use crate::embedded::hooks;
use crate::error::copy::copy_of;
use crate::error::{Error, Result, TopicProblem};
use crate::files::config::topics_file::{TOPICS, Topic, problem};
use crate::kafka::config::{BrokerConfig, LogConfig};
use crate::kafka::dir::{
    CallGuard, Compaction, DirMetrics, LoadOptions, LoadSummary, LockedDir, LogDir, LogDirOptions, Metrics,
    ShutdownReport, topic_deletion,
};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::Log;
use crate::sync::{Mutex, for_each};

/// The data directories of one node.
///
/// Each partition is stored in one directory, and new partitions go to the directory with the fewest. Every
/// directory lists all topics. If the lists disagree, the first directory takes precedence.
///
/// A directory that cannot be opened or fails later goes offline while the others keep working. No partition
/// is created while a directory is offline, because it might already exist there.
///
/// Source: Kafka `LogManager`.
pub struct LogManager {
    dirs: Vec<ManagedDir>,
    /// Held while a partition is placed, moved or deleted.
    placing: Mutex<Moves>,
}

struct ManagedDir {
    path: PathBuf,
    /// The open directory, or the reason it could not be opened.
    dir: Result<LogDir, String>,
    /// Whether the directory is closed to new partitions.
    cordoned: Mutex<bool>,
}

impl ManagedDir {
    /// Returns the directory, unless it is offline.
    fn live(&self) -> Option<&LogDir> {
        self.dir.as_ref().ok().filter(|dir| dir.offline().is_none())
    }

    /// Returns the reason the directory is offline, or `None` if it is online.
    fn offline(&self) -> Option<String> {
        self.dir.as_ref().map_or_else(|cause| Some(cause.clone()), LogDir::offline)
    }
}

/// The status of one data directory of a [`LogManager`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirStatus {
    /// The path of the directory.
    pub path: PathBuf,
    /// The reason the directory is offline, or `None` if it is online.
    pub offline: Option<String>,
    /// The number of partitions, including those being moved in. 0 if the directory is offline.
    pub partitions: usize,
    /// Whether the directory is closed to new partitions.
    pub cordoned: bool,
}

impl From<DirStatus> for DirMetrics {
    fn from(status: DirStatus) -> Self {
        DirMetrics {
            path: status.path,
            offline: status.offline.is_some(),
            cordoned: status.cordoned,
            partitions: status.partitions,
        }
    }
}

impl LogManager {
    /// Opens data directories that have the only copy of their records, with the default options.
    ///
    /// # Errors
    /// Those of [`open_unreplicated`](Self::open_unreplicated).
    pub fn open(paths: &[impl AsRef<Path>]) -> Result<LogManager> {
        LogManager::open_unreplicated(paths, &LogDirOptions::default())
    }

    /// Opens data directories that have the only copy of their records. Each is opened as by [`LogDir::open_unreplicated`].
    ///
    /// # Errors
    /// Those of that call for any directory, and those of [`open_replica`](Self::open_replica). [`Error::Lost`] if a directory is
    /// empty, as when its disk is not mounted, and the others have a topic that lacks a partition.
    pub fn open_unreplicated(paths: &[impl AsRef<Path>], options: &LogDirOptions) -> Result<LogManager> {
        let paths = Vec::from_iter(paths.iter().map(|path| path.as_ref().to_owned()));
        let manager = LogManager::open_in(Mode::Unreplicated, &paths, options)?;

        manager.live().try_for_each(hooks::start_serving)?;
        Ok(manager)
    }

    /// Opens the data directories of a replica at `paths`, creating them if necessary. Each is opened as by
    /// [`LogDir::open_replica`]. A metadata log in one directory is used for all directories of the same cluster.
    ///
    /// A directory that fails with a file system error starts offline. See [`dirs`](Self::dirs).
    ///
    /// A crash at the end of a move can leave a partition in two directories. If one copy contains all the
    /// data of the other, the redundant copy is deleted. Otherwise access to that partition fails with
    /// [`Error::Duplicate`].
    ///
    /// # Errors
    /// These errors leave all directories unchanged, including their clean shutdown markers:
    /// - [`Error::InvalidArgument`] if `paths` is empty or lists a directory twice.
    /// - [`Error::Locked`] if a directory is in use.
    /// - [`Error::PartitionFolder`] if a path is a partition directory.
    /// - [`Error::Topics`] if a topics file is malformed, or two directories disagree on a topic id.
    ///
    /// If no directory can be opened, returns the first error.
    pub fn open_replica(paths: &[PathBuf], options: &LogDirOptions) -> Result<LogManager> {
        LogManager::open_in(Mode::Replica, paths, options)
    }

    fn open_in(mode: Mode, paths: &[PathBuf], options: &LogDirOptions) -> Result<LogManager> {
        let mut found: Vec<(PathBuf, Result<LockedDir, String>)> = Vec::new();
        let mut first = None;
        let mut cause_of = |error: Error| {
            let cause = error.to_string();
            first.get_or_insert(error);
            cause
        };
        // Lock and read all directories before changing any, so that a failure leaves them untouched.
        for path in paths {
            let path = plain(path);
            if found.iter().any(|(other, _)| *other == path) {
                let what = format!("{}: the data directory is given twice", path.display());
                return Err(Error::InvalidArgument { what });
            }
            let prepared = match LogDir::prepare(&path, options.clone(), mode) {
                Ok(prepared) => Ok(prepared),
                // Its partitions would start again in another directory.
                Err(error) if mode.is_only_copy() => return Err(error),
                Err(Error::Io(error)) if error.is_resource_limit() => return Err(error.into()),
                Err(error @ (Error::Io(_) | Error::NotADirectory { .. })) => Err(cause_of(error)),
                Err(error) => return Err(error),
            };
            found.push((path, prepared));
        }
        let locked = Vec::from_iter(found.iter().filter_map(|(_, dir)| dir.as_ref().ok()));
        one_id_for_each(&locked)?;
        if mode.is_only_copy() {
            lost_dir::check(&locked)?;
        }
        for source in &locked {
            let source = source.config().lock().clone();
            locked.iter().for_each(|dir| dir.config().lock().share_from(&source));
        }
        let mut dirs = Vec::new();
        for (path, prepared) in found {
            let dir = match prepared.map(|dir| dir.begin_with(None)) {
                Ok(Err(error)) if mode.is_only_copy() => return Err(error),
                Ok(Err(Error::Io(error))) if error.is_resource_limit() => return Err(error.into()),
                begun => begun.and_then(|dir| dir.map_err(&mut cause_of)),
            };
            dirs.push(ManagedDir { path, dir, cordoned: Mutex::new(false) });
        }
        if dirs.iter().all(|place| place.dir.is_err()) {
            let none =
                || Error::InvalidArgument { what: "at least one data directory is required".to_owned() };
            return Err(first.unwrap_or_else(none));
        }
        let manager = LogManager { dirs, placing: Mutex::default() };
        topic_deletion::resume(&Vec::from_iter(manager.live().map(|dir| &dir.inner)))?;
        manager.share_topics();
        manager.resolve_duplicates()?;
        Ok(manager)
    }

    /// Gives every directory the same topic list.
    ///
    /// A crash during an update can leave later directories stale, so the first one wins. The largest
    /// partition count is kept, because those partitions may already exist.
    fn share_topics(&self) {
        let mut all: BTreeMap<String, (Topic, &LogDir)> = BTreeMap::new();
        for dir in self.live() {
            for (name, topic) in &dir.inner.config.lock().topics.0 {
                let (known, first) = all.entry(name.clone()).or_insert_with(|| (topic.clone(), dir));
                if known == topic {
                    continue;
                }
                let (file, other) = (first.path().join(TOPICS), dir.path().join(TOPICS));
                let (file, other) = (file.display(), other.display());
                warn!(topic = name, %file, has = ?known, %other, found = ?topic, "data directories disagree about a topic; using the first");
                known.partitions = known.partitions.max(topic.partitions);
            }
        }
        let all = all.into_iter().map(|(name, (topic, _))| (name, topic)).collect::<BTreeMap<_, _>>();
        self.live().for_each(|dir| dir.inner.adopt_topics(&all));
    }

    /// Looks up a topic's entry, falling back to its partition directories.
    fn topic(&self, name: &str) -> Result<Option<Topic>> {
        let entry = self.live().find_map(|dir| dir.inner.config.lock().entry(name));
        if entry.is_some() {
            return Ok(entry);
        }
        let (mut id, mut partitions) = (None, 0);
        for dir in self.live() {
            for partition in &dir.inner.partitions_of(name)? {
                id = id.or(dir.topic_id(partition)?);
                partitions = partitions.max(partition.partition.saturating_add(1));
            }
        }
        let id = id.unwrap_or(Uuid::ZERO);
        Ok((partitions > 0).then_some(Topic { id, partitions, config: BTreeMap::new() }))
    }

    /// Returns the online directories, in the order passed to [`open`](Self::open).
    pub fn live(&self) -> impl Iterator<Item = &LogDir> {
        self.dirs.iter().filter_map(ManagedDir::live)
    }

    /// Returns the status of every directory, in the order passed to [`open`](Self::open).
    ///
    /// # Errors
    /// [`Error::Io`] if an online directory cannot be listed.
    pub fn dirs(&self) -> Result<Vec<DirStatus>> {
        self.dirs
            .iter()
            .map(|place| {
                let offline = place.offline();
                let partitions = match &place.dir {
                    Ok(dir) if offline.is_none() => dir.load()?,
                    _ => 0,
                };
                let cordoned = *place.cordoned.lock();
                Ok(DirStatus { path: place.path.clone(), offline, partitions, cordoned })
            })
            .collect()
    }

    /// Registers a call on all online directories, so that a shutdown cannot interrupt it halfway.
    fn enter(&self) -> Result<Vec<CallGuard<'_>>> {
        self.live().map(|dir| dir.inner.enter()).collect()
    }

    /// Fails if any directory is offline.
    fn check_online(&self) -> Result<()> {
        let offline =
            |place: &ManagedDir| Some(Error::Offline { cause: place.offline()?, dir: place.path.clone() });
        self.dirs.iter().find_map(offline).map_or(Ok(()), Err)
    }

    /// Sets whether a directory is cordoned, that is, closed to new partitions.
    ///
    /// If all online directories are cordoned, the first one still receives new partitions.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `path` is not one of the manager's directories.
    pub fn set_cordoned(&self, path: &Path, cordoned: bool) -> Result<()> {
        *self.place(path)?.cordoned.lock() = cordoned;
        Ok(())
    }

    /// Closes the directories in `list` to new partitions, and opens all others to them.
    ///
    /// `list` has the format of `cordoned.log.dirs`: comma-separated paths, `*` for all, or empty for none.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for an unknown path, or `*` combined with a path. Nothing is changed.
    pub fn set_cordoned_list(&self, list: &str) -> Result<()> {
        let items: Vec<&str> = list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect();
        if items.contains(&"*") && items.len() > 1 {
            let what = format!("cordoned.log.dirs={list}: * cannot be combined with directory paths");
            return Err(Error::InvalidArgument { what });
        }
        let all = items == ["*"];
        let mut named = Vec::new();
        for item in items.into_iter().filter(|&item| item != "*") {
            named.push(&self.place(Path::new(item))?.path);
        }
        for place in &self.dirs {
            *place.cordoned.lock() = all || named.contains(&&place.path);
        }
        Ok(())
    }

    /// Returns the broker epoch recorded by the last clean shutdown. Returns `None` unless all directories
    /// are online and recorded the same epoch.
    pub fn broker_epoch(&self) -> Option<i64> {
        let mut epochs = self.dirs.iter().map(|place| place.live()?.broker_epoch());
        let first = epochs.next()??;
        epochs.all(|epoch| epoch == Some(first)).then_some(first)
    }

    fn place(&self, path: &Path) -> Result<&ManagedDir> {
        let path = plain(path);
        self.dirs.iter().find(|place| place.path == path).ok_or_else(|| Error::InvalidArgument {
            what: format!("{}: not one of the configured data directories", path.display()),
        })
    }

    /// Opens all logs of all online directories in parallel, with `options.threads` threads per directory.
    ///
    /// Logs that cannot be opened are listed in the summary. A directory that fails goes offline.
    pub fn load_all(&self, options: LoadOptions<'_>) -> LoadSummary {
        let dirs: Vec<_> = self.live().collect();
        let all = Mutex::new(LoadSummary::default());
        for_each(dirs.len(), &dirs, |dir| match dir.load_all(options) {
            Ok(summary) => {
                let mut all = all.lock();
                all.opened += summary.opened;
                all.stray.extend(summary.stray);
                all.failed.extend(summary.failed);
            }
            // A concurrent shutdown is not a failure.
            Err(Error::ShutDown { .. }) => {}
            Err(Error::Io(error)) if error.is_resource_limit() => {
                let partitions = dir.inner.config.lock().partitions();
                let failed = partitions.into_iter().map(|partition| (partition, Error::Io(copy_of(&error))));
                all.lock().failed.extend(failed);
            }
            Err(error) => dir.inner.shared.health.fail(error.to_string()),
        });
        let mut all = std::mem::take(&mut *all.lock());
        all.sort();
        all
    }

    /// Starts the periodic tasks of every online directory. See [`LogDir::start_background`].
    pub fn start_background(&self, config: &BrokerConfig) {
        self.live().for_each(|dir| dir.start_background(config));
    }

    /// Returns the online directory that contains the partition, if any.
    ///
    /// # Errors
    /// [`Error::Io`] if a lookup fails.
    pub fn dir_of(&self, partition: &TopicPartition) -> Result<Option<&LogDir>> {
        for dir in self.live() {
            if dir.has(partition)? {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }

    /// Returns a partition's log, or `None` if no online directory contains it.
    ///
    /// # Errors
    /// Those of [`LogDir::get`].
    pub fn get(&self, partition: &TopicPartition) -> Result<Option<Arc<Log>>> {
        match self.dir_of(partition)? {
            Some(dir) => dir.get(partition),
            None => Ok(None),
        }
    }

    /// Returns a partition's log, creating it in the directory with the fewest partitions if necessary. If
    /// that directory goes offline, the next one is tried.
    ///
    /// # Errors
    /// [`Error::Offline`] if the partition is not found and any directory is offline. Otherwise those of
    /// [`LogDir::get_or_create`].
    pub fn get_or_create(&self, partition: &TopicPartition) -> Result<Arc<Log>> {
        self.get_or_place(partition, &mut Vec::new())
    }

    /// Calls [`LogDir::create_partition`] in the data directory `dir`, or in the one that already has the partition.
    ///
    /// The caller has chosen `dir`, so it may be cordoned, and other directories may be offline.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if `dir` is not one of the data directories, and [`Error::Offline`] if it is offline.
    /// Otherwise those of [`LogDir::create_partition`].
    pub fn create_partition(
        &self,
        partition: &TopicPartition,
        topic_id: Uuid,
        dir: &Path,
        config: Option<LogConfig>,
    ) -> Result<Arc<Log>> {
        let _call = self.enter()?;
        let place = self.place(dir)?;
        let _placing = self.placing.lock();
        if let Some(current) = self.dir_of(partition)? {
            return current.create_partition(partition, topic_id, config);
        }

        let offline = |cause: &String| Error::Offline { dir: place.path.clone(), cause: cause.clone() };
        let chosen = place.dir.as_ref().map_err(offline)?;
        for dir in self.live() {
            dir.inner.config.lock().check_new_id(dir.path(), partition, topic_id)?;
        }
        chosen.create_partition(partition, topic_id, config)
    }

    /// Implements `get_or_create`. `candidates` starts empty and caches the partition counts across calls.
    fn get_or_place<'a>(
        &'a self,
        partition: &TopicPartition,
        candidates: &mut Vec<(usize, &'a LogDir)>,
    ) -> Result<Arc<Log>> {
        let _call = self.enter()?;
        if let Some(log) = self.get(partition)? {
            return Ok(log);
        }
        let _placing = self.placing.lock();
        if let Some(log) = self.get(partition)? {
            return Ok(log);
        }
        self.check_online()?;
        if candidates.is_empty() {
            *candidates = self.candidates()?;
        }
        // The sort is stable, so ties keep their order.
        candidates.sort_by_key(|(partitions, _)| *partitions);
        let mut last = None;
        for (partitions, dir) in candidates {
            match dir.get_or_create(partition, None) {
                Err(error) if dir.offline().is_some() => last = Some(error),
                made => {
                    *partitions += 1;
                    return made;
                }
            }
        }
        let gone = || self.check_online().err().unwrap_or(Error::Closed { dir: PathBuf::new() });
        Err(last.unwrap_or_else(gone))
    }

    /// Returns the directories that accept new partitions, with their partition counts.
    fn candidates(&self) -> Result<Vec<(usize, &LogDir)>> {
        let mut open = Vec::new();
        for place in &self.dirs {
            if let Some(dir) = place.live()
                && !*place.cordoned.lock()
            {
                open.push((dir.inner.tracked_load().map_or_else(|| dir.load(), Ok)?, dir));
            }
        }
        if open.is_empty() {
            open.extend(self.live().take(1).map(|dir| (0, dir)));
        }
        Ok(open)
    }

    /// Deletes a partition and cancels any move of it. Returns whether the partition existed.
    ///
    /// # Errors
    /// [`Error::Offline`] if the partition is not found and any directory is offline. Otherwise those of
    /// [`LogDir::delete`].
    pub fn delete(&self, partition: &TopicPartition) -> Result<bool> {
        let _call = self.enter()?;
        let mut moves = self.placing.lock();
        self.discard_future_logs(&mut moves, partition)?;
        let mut deleted = false;
        for dir in self.live() {
            if dir.has(partition)? {
                deleted |= dir.delete(partition)?;
            }
        }
        if deleted { Ok(true) } else { self.check_online().map(|()| false) }
    }

    /// Attaches a cleaner to every online directory. See [`LogDir::set_compaction`].
    pub fn set_compaction(&self, compaction: Option<&Arc<dyn Compaction>>) {
        self.live().for_each(|dir| dir.set_compaction(compaction.cloned()));
    }

    /// Returns the partitions of all online directories, sorted.
    ///
    /// # Errors
    /// [`Error::Io`] if a directory cannot be listed.
    pub fn partitions(&self) -> Result<Vec<TopicPartition>> {
        // An interrupted move can leave a partition in two directories.
        let mut all = BTreeSet::new();
        for dir in self.live() {
            all.extend(dir.partitions()?);
        }
        Ok(Vec::from_iter(all))
    }

    /// Creates a topic and distributes its partitions across the directories. Every directory lists the
    /// topic, so each can also be opened alone.
    ///
    /// # Errors
    /// [`Error::Offline`] if any directory is offline. Otherwise those of [`LogDir::create_topic`].
    pub fn create_topic<'a>(
        &self,
        name: &str,
        partitions: i32,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Topic> {
        let _call = self.enter()?;
        self.check_online()?;
        let topic = Topic::new(name, partitions, config)?;
        let mut folders = BTreeSet::new();
        for dir in self.live() {
            folders.extend(dir.inner.folder_topics_like(name)?);
        }
        for dir in self.live() {
            dir.inner.note_topic(name, &topic, &folders)?;
        }
        let mut candidates = Vec::new();
        for partition in 0..partitions {
            self.get_or_place(&TopicPartition::new(name, partition), &mut candidates)?;
        }
        Ok(topic)
    }

    /// Changes a topic's configuration in every directory.
    ///
    /// # Errors
    /// [`Error::Offline`] if any directory is offline. Otherwise those of [`LogDir::alter_topic`].
    pub fn alter_topic(&self, name: &str, set: &[(&str, &str)], unset: &[&str]) -> Result<()> {
        let _call = self.enter()?;
        self.check_online()?;
        let topic = self.topic(name)?.ok_or_else(|| problem(name, TopicProblem::Unknown))?;
        let one = BTreeMap::from([(name.to_owned(), topic.clone())]);
        for dir in self.live() {
            // Validate before changing anything.
            let (set, unset) = (set.iter().copied(), unset.iter().copied());
            topic.clone().changed(name, set, unset, &dir.inner.options.config)?;
        }
        if self.live().any(|dir| dir.inner.config.lock().is_broker_topic(name)) {
            self.live().try_for_each(|dir| dir.inner.save_config(|config| config.mark_broker_topic(name)))?;
        }
        for dir in self.live() {
            dir.inner.adopt_topics(&one);
            dir.alter_topic(name, set.iter().copied(), unset.iter().copied())?;
        }
        Ok(())
    }

    /// Deletes a topic from every directory, as atomically as [`LogDir::delete_topic`] does.
    ///
    /// # Errors
    /// [`Error::Offline`] if any directory is offline. Otherwise those of [`LogDir::delete_topic`].
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        let _call = self.enter()?;
        self.check_online()?;
        let mut moves = self.placing.lock();
        let mut known = false;
        for dir in self.live() {
            known |= dir.inner.knows(name)?;
        }
        if !known {
            return Err(problem(name, TopicProblem::Unknown));
        }
        moves.retain(|partition, _| partition.topic != name);
        // Include directories that only have a future log of the topic.
        topic_deletion::delete(&Vec::from_iter(self.live().map(|dir| &dir.inner)), name)
    }

    /// Returns the metrics of all directories and open logs.
    ///
    /// # Errors
    /// [`Error::Io`] if an online directory cannot be listed.
    pub fn metrics(&self) -> Result<Metrics> {
        let mut metrics = Metrics::default();
        for status in self.dirs()? {
            metrics.dirs.push(status.into());
        }
        for dir in self.live() {
            let own = dir.metrics();
            metrics.logs.extend(own.logs);
            metrics.counts.add(&own.counts);
        }
        Ok(metrics)
    }

    /// Shuts down all directories in parallel with [`LogDir::shutdown`]. A failure in one does not stop the
    /// others.
    ///
    /// Returns one result per opened directory, in the order passed to [`open`](Self::open).
    pub fn shutdown(&self) -> Vec<(PathBuf, Result<ShutdownReport>)> {
        self.shut_down_each(&LogDir::shutdown)
    }

    /// Works like [`shutdown`](Self::shutdown), with [`LogDir::shutdown_with_broker_epoch`].
    pub fn shutdown_with_broker_epoch(&self, broker_epoch: i64) -> Vec<(PathBuf, Result<ShutdownReport>)> {
        self.shut_down_each(&|dir| dir.shutdown_with_broker_epoch(broker_epoch))
    }

    fn shut_down_each(
        &self,
        shutdown: &(dyn Fn(&LogDir) -> Result<ShutdownReport> + Sync),
    ) -> Vec<(PathBuf, Result<ShutdownReport>)> {
        let opened: Vec<_> =
            self.dirs.iter().filter_map(|place| place.dir.as_ref().ok()).enumerate().collect();
        let reports = Mutex::new(BTreeMap::new());
        for_each(opened.len(), &opened, |&(n, dir)| {
            let report = shutdown(dir);
            reports.lock().insert(n, (dir.path().to_path_buf(), report));
        });
        std::mem::take(&mut *reports.lock()).into_values().collect()
    }
}

impl fmt::Debug for LogManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.dirs.iter().map(|place| &place.path)).finish()
    }
}

/// Checks that each topic has the same id in all directories.
fn one_id_for_each(dirs: &[&LockedDir]) -> Result<()> {
    let mut ids = BTreeMap::new();
    for dir in dirs {
        let path = &dir.0.path;
        for (name, topic) in &dir.config().lock().topics.0 {
            let (id, other) = ids.entry(name.clone()).or_insert((topic.id, path));
            if *id != topic.id {
                let other = other.join(TOPICS);
                let what =
                    format!("topic {name}: id {} differs from id {id} in {}", topic.id, other.display());
                return Err(Error::Topics { path: path.join(TOPICS), what });
            }
        }
    }
    Ok(())
}

/// Normalizes a path by removing `.` components and trailing slashes. Symlinks are not resolved.
fn plain(path: &Path) -> PathBuf {
    path.components().filter(|part| !matches!(part, std::path::Component::CurDir)).collect()
}
