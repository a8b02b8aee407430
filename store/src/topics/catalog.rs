//! The open topics of a store: loading, creating, altering, deleting and closing them.
//!
//! A store's deletion of a topic commits when its marker file is durable. The next open finishes it.
//!
//! Lock order in a store: maintenance, each queue's `rewriting`, the catalog, a topic's `is_ended`, each queue's `reclaiming`, the journal's `publishing`, the queues in
//! partition order. A call that removes a live segment holds one of the first three, so a backup can take its cut.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use kseg_cleaner::internal::Waiting;
use kseg_format::Uuid;
use kseg_io_backends::Entry;
use kseg_io_backends::internal::{as_background, filling_new_dirs};
use kseg_log::directory::{LoadOptions, Topic as TopicEntry};
use kseg_log::internal::files::Rows;
use kseg_log::internal::own_files::deletion_marker;
use kseg_log::internal::store::{StoreDir, Upkeep};
use kseg_log::runtime::Scheduler;
use kseg_log::{Log, LogConfig, TopicPartition};

use crate::space::alarm::SpaceAlarm;
use crate::space::remote::{DELETED_TOPIC_PREFIX, Remote};
use crate::space::removals::{self, Removing};
use crate::space::reserve::{Permit, Reserve};
use crate::sync::{Mutex, MutexGuard, OnceLock};
use crate::tasks::background_errors::BackgroundErrors;
use crate::tasks::worker::Worker;
use crate::topics::config::{Settings, pairs};
use crate::topics::dormant::{Dormant, Untouched};
use crate::topics::partitioner::Partitioner;
use crate::topics::retention::segment_size_for_retention;
use crate::topics::slot::PartitionSlot;
use crate::write::queue::{Committer, Limits, Queue};
use crate::{Backend, Durability, Error, Result, TopicConfig};

/// The problem with a folder such as `orders-20250101`, after the place.
pub(crate) const EXTRA_FOLDER: &str = "the topic has fewer partitions, so the store does not read this folder, and \
                                       deletes it with the topic; if it is a copy, move it out of the store";

/// The size below which a topic with one partition and one segment is tiny. It expires without a block of the reserve.
const TINY_BYTES: u64 = 64 << 10;
/// The number of tiny topics that add to the reserve.
const TINY_TOPICS_MAX: usize = 8;
/// The number of threads that open logs. They mostly wait for the device.
pub(crate) const LOAD_THREADS: usize = 8;

pub(crate) struct Catalog {
    pub(crate) dir: Arc<StoreDir>,
    pub(crate) committer: Option<Arc<Committer>>,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) reserve: Arc<Reserve>,
    /// The deleted topics whose folders a caller is removing.
    pub(crate) removing: Arc<Mutex<Vec<String>>>,
    /// The logs that wait for compaction. Set before the first topic is opened.
    pub(crate) compaction: OnceLock<Arc<Waiting>>,
    pub(crate) alarm: Arc<SpaceAlarm>,
    pub(crate) errors: BackgroundErrors,
    pub(crate) timer: Arc<dyn Scheduler>,
    pub(crate) worker: Worker,
    pub(crate) archive: Option<Arc<dyn Remote>>,
    pub(crate) limits: Limits,
    /// Whether the catalog is closed. Held while a topic is created, altered or deleted.
    pub(crate) closed: Mutex<bool>,
    /// The marker of each topic whose deletion is not finished. Changed only while `closed` is held.
    deleted: Mutex<BTreeMap<String, PathBuf>>,
    /// Never held across I/O.
    pub(crate) topics: Mutex<Topics>,
}

/// The topics by name. Each is either open or dormant.
#[derive(Clone, Default)]
pub(crate) struct Topics {
    pub(crate) open: BTreeMap<String, Arc<TopicState>>,
    pub(crate) dormant: Rows<String, Dormant>,
    /// The last error of each dormant topic that could not be opened.
    pub(crate) failed: BTreeMap<String, String>,
    /// The topics whose repair has failed for lack of space, with the free bytes at that time.
    pub(crate) awaiting_space: BTreeMap<String, u64>,
    /// A copy of [`Catalog::closed`] for callers that must not wait for I/O.
    pub(crate) is_closed: bool,
}

pub(crate) struct TopicState {
    pub(crate) name: String,
    pub(crate) id: Uuid,
    /// The partitions by index. The first one is open. A topic that was not created by a store may have gaps.
    pub(crate) slots: BTreeMap<u32, PartitionSlot>,
    /// Whether the topic [was tiny](Self::is_tiny) when it was opened.
    pub(crate) was_tiny: bool,
    pub(crate) partitioner: Partitioner,
    pub(crate) settings: Mutex<Settings>,
    /// Whether a change of the settings has failed, so that the files or the queues may have other ones.
    is_in_doubt: Mutex<bool>,
    /// Whether the topic has been deleted or closed. Held while its partitions are opened.
    pub(super) is_ended: Mutex<bool>,
}

/// Returns whether a topic with these `slots` is [tiny](TINY_BYTES).
fn is_tiny(slots: &BTreeMap<u32, PartitionSlot>) -> bool {
    let first = slots.values().next().and_then(PartitionSlot::queue).map(|queue| queue.log());
    slots.len() == 1
        && first.is_some_and(|log| log.size() + log.tail_size() < TINY_BYTES && log.segment_count() <= 1)
}

impl TopicState {
    pub(crate) fn is_tiny(&self) -> bool {
        is_tiny(&self.slots)
    }

    fn apply_settings(&self) -> Result<()> {
        self.queues().try_for_each(|queue| self.apply_settings_to(queue))?;
        // Records that were acknowledged under a weaker setting are already visible.
        Ok(self.logs().try_for_each(|log| log.ensure_durable())?)
    }

    pub(super) fn apply_settings_to(&self, queue: &Arc<Queue>) -> Result<()> {
        let config = queue.log().config();
        if let size @ Some(_) = segment_size_for_retention(&config, queue.offload.is_some()) {
            queue
                .log()
                .update_config(LogConfig { internal_segment_bytes: size, ..LogConfig::clone(&config) })?;
        }

        let cap = crate::topics::config::cap(&self.settings.lock());
        let durability = Durability::of(&self.settings.lock());
        queue.set_cap(cap);
        queue.set_durable(durability == Durability::Sync);
        Ok(())
    }
}

impl Catalog {
    pub(crate) fn new(
        dir: StoreDir,
        backend: Arc<dyn Backend>,
        reserve: Arc<Reserve>,
        timer: Arc<dyn Scheduler>,
        limits: Limits,
        archive: Option<Arc<dyn Remote>>,
    ) -> Self {
        let dir = Arc::new(dir);
        dir.limit_tails(limits.tail_bytes, limits.batch_bytes);
        let committer = (limits.journal_bytes > 0).then(|| Committer::new(dir.clone(), timer.clone()));
        Catalog {
            dir,
            committer,
            backend,
            reserve,
            removing: Arc::default(),
            compaction: OnceLock::new(),
            alarm: Arc::default(),
            errors: BackgroundErrors::default(),
            timer,
            worker: Worker::default(),
            archive,
            limits,
            closed: Mutex::new(false),
            deleted: Mutex::new(BTreeMap::new()),
            topics: Mutex::default(),
        }
    }

    /// Returns a topic if it is open.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<TopicState>> {
        self.topics.lock().open.get(name).cloned()
    }

    /// Returns the open topics.
    pub(crate) fn topics(&self) -> Vec<Arc<TopicState>> {
        self.topics.lock().open.values().cloned().collect()
    }

    /// Returns the queues of the open partitions.
    pub(crate) fn queues(&self) -> Vec<Arc<Queue>> {
        self.topics().iter().flat_map(|topic| topic.queues().cloned()).collect()
    }

    /// Returns whether the store has more than one partition, open or not.
    pub(crate) fn has_several_partitions(&self) -> bool {
        let topics = self.topics.lock();
        let open = topics.open.values().flat_map(|topic| topic.slots.values().map(|slot| &slot.closed));
        let dormant = topics.dormant.values().flat_map(|topic| &topic.logs);
        open.chain(dormant).nth(1).is_some()
    }

    /// Returns the topic of `log`, or `None` if that topic has been deleted.
    pub(crate) fn topic_of(&self, log: &Arc<Log>) -> Option<Arc<TopicState>> {
        let TopicPartition { topic, partition, .. } = log.partition();
        let topic = self.get(topic)?;
        Arc::ptr_eq(topic.queue(partition.unsigned_abs())?.log(), log).then_some(topic)
    }

    pub(crate) fn closed_error(&self) -> Error {
        Error::Closed { path: self.dir.path().to_owned() }
    }

    /// Takes the lock [`closed`](Self::closed), or fails if the catalog is closed.
    pub(crate) fn lock_open(&self) -> Result<MutexGuard<'_, bool>> {
        let closed = self.closed.lock();
        if *closed { Err(self.closed_error()) } else { Ok(closed) }
    }

    /// Opens a topic that exists in the directory. The partitions for which `untouched` has a state stay closed.
    pub(crate) fn load(
        &self,
        name: &str,
        entry: &TopicEntry,
        untouched: &Untouched,
    ) -> Result<Arc<TopicState>> {
        Ok(self.publish(self.open_topic(name, entry, untouched)?))
    }

    /// Opens a topic that is dormant, or whose creation has failed halfway.
    pub(super) fn load_dormant(&self, name: &str, entry: &TopicEntry) -> Result<Arc<TopicState>> {
        let topics = self.topics.lock();
        let intact = topics.dormant.get(name).filter(|topic| !topic.failed_in_recovery);
        let later_logs = intact.into_iter().flat_map(|topic| (0..).zip(&topic.logs).skip(1));
        let untouched = later_logs.map(|(index, log)| (index, *log)).collect();
        drop(topics);

        self.load(name, entry, &untouched)
    }

    fn open_topic(&self, name: &str, entry: &TopicEntry, untouched: &Untouched) -> Result<Arc<TopicState>> {
        // Only a topic created in this directory is known to own all of its partitions.
        let indexes: Box<dyn Iterator<Item = _>> = if !TopicConfig::owns_all_partitions(entry)
            || self.dir.is_broker_topic(name)
        {
            let partitions = self.dir.partitions()?.into_iter();
            Box::new(
                partitions.filter(|partition| partition.topic == name).map(|partition| partition.partition),
            )
        } else {
            Box::new(0..entry.partitions)
        };
        let was_dormant = self.topics.lock().dormant.get(name).is_some();
        let is_plausible = (2..=TopicConfig::MAX_PARTITIONS).contains(&entry.partitions.unsigned_abs());
        if was_dormant && untouched.is_empty() && is_plausible {
            let all: Vec<_> = (0..entry.partitions).map(|index| TopicPartition::new(name, index)).collect();
            // The loop below reports a partition that fails.
            self.dir
                .load_partitions(&all, LoadOptions { threads: LOAD_THREADS, ..LoadOptions::default() })?;
        }

        let slot = |index: i32| {
            let partition = || TopicPartition::new(name, index);
            let log = match untouched.get(&index) {
                Some(closed) => return Ok(PartitionSlot::unopened(*closed)),
                None if was_dormant => self.get_dormant(&partition())?,
                None => self.dir.get_or_create(&partition())?,
            };
            self.new_queue(log, entry.id).map(PartitionSlot::opened)
        };
        let slots = indexes.map(|index| Ok((index.unsigned_abs(), slot(index)?)));
        let slots = slots.collect::<Result<BTreeMap<_, _>>>()?;

        let end =
            |slot: &PartitionSlot| slot.queue().map_or(slot.closed.end, |queue| queue.log().appended_end());
        let records = slots.values().map(|slot| end(slot).get() as usize).fold(0, usize::wrapping_add);
        let topic = Arc::new(TopicState {
            name: name.to_owned(),
            id: entry.id,
            was_tiny: is_tiny(&slots),
            slots,
            partitioner: Partitioner::new(entry.partitions.unsigned_abs(), records),
            settings: Mutex::new(entry.config.clone()),
            is_in_doubt: Mutex::new(false),
            is_ended: Mutex::new(false),
        });
        topic.apply_settings()?;
        Ok(topic)
    }

    /// Makes a topic available to other calls. Its creation cannot be undone afterwards.
    fn publish(&self, topic: Arc<TopicState>) -> Arc<TopicState> {
        let name = &topic.name;
        let mut topics = self.topics.lock();
        topics.open.insert(name.to_owned(), topic.clone());
        topics.failed.remove(name);
        topics.dormant.remove(name);
        topic
    }

    /// Creates a topic, or applies `config` to an existing one.
    pub(crate) fn configure(&self, name: &str, config: &TopicConfig) -> Result<Arc<TopicState>> {
        as_background(|| self.create_or_alter(name, config))
    }

    fn create_or_alter(&self, name: &str, config: &TopicConfig) -> Result<Arc<TopicState>> {
        let _closed = self.lock_open()?;
        self.finish_deletion(name)?;
        let topic = match self.get(name) {
            Some(topic) => topic,
            None => match self.dir.topic(name)? {
                Some(entry) => self.load_dormant(name, &entry)?,
                None => return filling_new_dirs(|| self.create(name, config)),
            },
        };
        config.partition_count(name, Some(topic.partitioner.count()))?;
        let old = topic.settings.lock().clone();
        let new = config.merge(name, old.clone(), || self.compacts(name))?;
        if new != old {
            // Maintenance applies the new limits only to open partitions.
            self.open_partitions(&topic)?;
        }
        if new != old
            && new.get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
            && topic.queues().any(|queue| queue.has_offloaded_records())
        {
            return Err(Error::invalid(format!(
                "topic {name}: cannot enable compaction, because older records are only in the archive"
            )));
        }
        if new != old || *topic.is_in_doubt.lock() {
            *topic.is_in_doubt.lock() = true;
            let _permit = Permit::new();
            let set = pairs(&new).filter(|&(key, value)| old.get(key).is_none_or(|old| old != value));
            let unset = old.keys().map(String::as_str).filter(|&key| !new.contains_key(key));
            *topic.settings.lock() = self.dir.alter_topic(name, set, unset)?.config;
            topic.apply_settings()?;
            *topic.is_in_doubt.lock() = false;
        }
        Ok(topic)
    }

    fn create(&self, name: &str, config: &TopicConfig) -> Result<Arc<TopicState>> {
        let keep_forever = Settings::from([("retention.ms".to_owned(), "-1".to_owned())]);
        let settings = config.merge(name, keep_forever, || self.compacts(name))?;
        let count = config.partition_count(name, None)?;
        let grown = match count {
            1 if self.topics.lock().open.len() >= TINY_TOPICS_MAX => self.reserve.refill(),
            _ => self.reserve.resize(self.partitions_with_spares() + count.unsigned_abs() as usize),
        };
        let created = grown.map_err(Error::storage).and_then(|()| {
            let entry = self.dir.create_absent_topic(name, count, pairs(&settings))?;
            let topic = self.open_topic(name, &entry, &Untouched::new())?;
            // Without a segment, read-only readers would miss journalled records.
            self.dir.sync_new_folders(name, topic.logs())?;
            Ok(self.publish(topic))
        });
        // A topic that exceeds the disk or the file descriptor limit would also make every later open fail.
        created.inspect_err(|error| {
            if !matches!(error, Error::InvalidInput { .. })
                && let Err(error) = self.undo_creation(name, count, error)
            {
                self.errors.push(error);
            }
            self.fit_reserve();
        })
    }

    fn undo_creation(&self, name: &str, count: i32, cause: &Error) -> Result<()> {
        let _permit = Permit::new();
        if !cause.is_disk_full() {
            // Deleting a partition frees its descriptors, which the other steps need.
            (0..count).for_each(|index| drop(self.dir.delete(&TopicPartition::new(name, index))));
        }
        let Some(entry) = self.dir.topic(name)? else { return Ok(()) };
        self.mark_deleted(name, entry.id)?;
        removals::of_topic(&self.dir, name);
        self.unless_disk_full(self.finish_deletion(name))
    }

    /// Removes the deleted files of `log`, and gives their space to the reserve first.
    pub(crate) fn free_space(&self, log: &Log) {
        removals::of_log(log);
        self.refill_reserve();
    }

    /// Removes the folders of deleted topics that no caller is removing.
    pub(crate) fn remove_left_folders(&self) {
        removals::of_left_folders(&self.dir, &self.removing);
        self.refill_reserve();
    }

    /// Returns the free space on the store's disk, if it is known.
    pub(crate) fn available_space(&self) -> Option<u64> {
        self.backend.names().available_space(self.dir.path())
    }

    fn refill_reserve(&self) {
        // An append reports it if the reserve stays short.
        let _ = self.reserve.refill();
    }

    /// Waits until the records that are queued now are visible or have failed.
    pub(crate) fn commit_queued(&self) {
        self.topics().iter().flat_map(|topic| topic.queues()).for_each(|queue| queue.commit_queued());
    }

    /// Adapts the reserve to the partitions. An append reports it if the reserve stays short.
    pub(crate) fn fit_reserve(&self) {
        let _ = self.reserve.resize(self.partitions_with_spares());
    }

    /// Returns the number of partitions that have their own spares.
    pub(crate) fn partitions_with_spares(&self) -> usize {
        let topics = self.topics.lock();
        let open = topics.open.values().map(|topic| (topic.slots.len(), topic.is_tiny()));
        let dormant = topics.dormant.values().map(|topic| {
            (topic.logs.len(), matches!(topic.logs[..], [log] if log.size < TINY_BYTES && log.segments <= 1))
        });

        let (mut tiny, mut others) = (0, 0);
        for (partitions, is_tiny) in open.chain(dormant) {
            if is_tiny { tiny += 1 } else { others += partitions }
        }
        others + TINY_TOPICS_MAX.min(tiny)
    }

    /// Ignores a full disk, for work that can be done later or left out.
    pub(crate) fn unless_disk_full(&self, result: Result<()>) -> Result<()> {
        match result {
            // A sync that fails for lack of space takes the directory offline.
            Err(error) if error.is_disk_full() && self.dir.offline().is_none() => {
                tracing::warn!(%error, "skipped work that does not fit on the disk");
                Ok(())
            }
            result => result,
        }
    }

    /// Returns whether the topic's current settings, inherited ones included, enable compaction.
    pub(crate) fn compacts(&self, name: &str) -> bool {
        // With a damaged id in its folder, only the topic's own entry has its settings.
        if (self.dir.is_broker_topic(name) || self.is_unavailable(name))
            && let Ok(Some(topic)) = self.dir.topic(name)
            && let Some(policy) = topic.config.get("cleanup.policy")
        {
            return policy.contains("compact");
        }
        self.dir.config_of(name).is_ok_and(|config| config.cleanup_policy.compact)
    }

    /// Deletes a topic. Its folders keep their space until [`remove_folders`](Self::remove_folders) gets the first result.
    ///
    /// That step takes longest, and excludes no other call.
    pub(crate) fn delete(&self, name: &str) -> (Removing, Result<()>) {
        let removing = Removing::new(&self.removing, name);
        (removing, as_background(|| self.delete_topic(name)))
    }

    /// Removes the folders of a deleted topic.
    pub(crate) fn remove_folders(&self, removing: Removing) {
        as_background(|| removals::of_topic(&self.dir, removing.topic()));
        self.refill_reserve();
    }

    fn delete_topic(&self, name: &str) -> Result<()> {
        let _closed = self.lock_open()?;
        let dormant = self.topics.lock().dormant.get(name).map(|topic| topic.id);
        let open = self.get(name);
        match dormant.or(open.as_ref().map(|topic| topic.id)) {
            Some(id) => {
                if open.iter().flat_map(|topic| topic.queues()).any(|queue| queue.offload.is_some()) {
                    // The archive keeps a topic that is merely missing. It ignores this file while the topic exists.
                    let request = self.dir.path().join(format!("{DELETED_TOPIC_PREFIX}{id}"));
                    let _permit = Permit::new();
                    self.backend.names().write(&request, &[], true).map_err(Error::storage)?;
                }
                let marked = self.mark_deleted(name, id);
                if self.is_deleted(name) {
                    open.iter().for_each(|topic| topic.end());
                    let mut topics = self.topics.lock();
                    topics.open.remove(name);
                    topics.dormant.remove(name);
                    topics.failed.remove(name);
                    drop(topics);
                    // Errors concern only the records being deleted.
                    drop(Queue::close_all(open.iter().flat_map(|topic| topic.queues())));
                }
                marked?;
            }
            None if self.is_deleted(name) => {}
            // Either the topic does not exist, or its creation failed halfway.
            None => return Ok(self.dir.delete_topic(name)?),
        }
        self.unless_disk_full(self.release_name(name))
    }

    pub(crate) fn is_deleted(&self, name: &str) -> bool {
        self.deleted.lock().contains_key(name)
    }

    /// Commits the deletion of a topic. If this fails, [`is_deleted`](Self::is_deleted) shows the outcome.
    fn mark_deleted(&self, name: &str, id: Uuid) -> Result<()> {
        if let Some(cause) = self.dir.offline() {
            return Err(kseg_log::Error::Offline { dir: self.dir.path().to_owned(), cause }.into());
        }
        let (marker, _permit) = (self.dir.path().join(deletion_marker::name(name, id)), Permit::new());
        let written = self.backend.names().write(&marker, &[], true);
        // A failed write may have created the file, which the next open would act on.
        if written.is_ok() || !matches!(self.backend.names().stat(&marker), Ok(None)) {
            self.deleted.lock().insert(name.to_owned(), marker);
        }
        written.map_err(Error::storage)
    }

    /// Removes the files and the marker of a deleted topic. Does nothing for another topic.
    fn finish_deletion(&self, name: &str) -> Result<()> {
        if !self.is_deleted(name) {
            return Ok(());
        }

        let released = self.release_name(name);
        removals::of_topic(&self.dir, name);
        self.refill_reserve();
        released
    }

    /// Renames the folders of a deleted topic for their removal, and then removes its marker.
    fn release_name(&self, name: &str) -> Result<()> {
        let Some(marker) = self.deleted.lock().get(name).cloned() else { return Ok(()) };
        let (names, _permit) = (self.backend.names(), Permit::new());
        names.sync_dir(self.dir.path()).map_err(Error::storage)?;
        let release = || -> Result<()> {
            match self.dir.delete_topic(name) {
                Ok(()) | Err(kseg_log::Error::Topic { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            names.remove(&marker).and_then(|_| names.sync_dir(self.dir.path())).map_err(Error::storage)
        };
        while let Err(error) = release() {
            // The removed partitions may make room for the remaining steps.
            if !removals::of_topic(&self.dir, name) {
                return Err(error);
            }
        }

        self.deleted.lock().remove(name);
        self.fit_reserve();
        Ok(())
    }

    /// Finishes the deletions that a crash has interrupted. `entries` are those of the store's directory.
    pub(crate) fn resume_deletions(&self, entries: &[Entry]) -> Result<()> {
        let names = self.backend.names();
        for entry in entries {
            let Some(file) = entry.name.to_str().filter(|file| deletion_marker::is_marker(file)) else {
                continue;
            };
            let marker = self.dir.path().join(file);
            let mut topics = self.dir.survey()?.topics.into_iter();
            match topics.find(|(name, topic)| deletion_marker::name(name, topic.id) == file) {
                Some((name, _)) => drop(self.deleted.lock().insert(name, marker)),
                None => drop(names.remove(&marker).map_err(Error::storage)?),
            }
        }
        self.finish_deletions()
    }

    /// Finishes the deletions that have failed so far.
    pub(crate) fn finish_deletions(&self) -> Result<()> {
        let topics: Vec<_> = self.deleted.lock().keys().cloned().collect();
        let errors = topics.iter().filter_map(|name| {
            let _closed = self.closed.lock();
            self.unless_disk_full(self.finish_deletion(name)).err()
        });
        Error::combine(errors.collect())
    }

    /// Collects the errors of tasks that the directory and its logs scheduled themselves.
    pub(crate) fn poll_errors(&self) {
        self.errors.push_if_new(self.dir.path(), self.dir.last_background_error());
        for topic in self.topics() {
            topic.logs().for_each(|log| self.errors.push_if_new(log.dir(), log.last_background_error()));
        }
    }

    /// Closes the directory, which stores the result of `upkeep` for the closed topics.
    pub(crate) fn close(&self, upkeep: fn(&Catalog) -> Upkeep) -> Result<()> {
        // In a copy, a marker next to the claim to its topic looks left over. The caller of the deletion has had its error.
        drop(self.finish_deletions());

        *self.closed.lock() = true;
        self.topics.lock().is_closed = true;
        self.topics().iter().for_each(|topic| topic.end());
        removals::all(&self.dir);
        let mut errors = Queue::close_all(self.topics().iter().flat_map(|topic| topic.queues()));
        self.reserve.stop();
        // The records are durable now. If the rest does not fit on the disk, the next open runs recovery.
        let failure = |error: kseg_log::Error| self.unless_disk_full(Err(error.into())).err();
        // An offline directory shuts down without flushing and without an error.
        match (self.dir.shutdown_with_upkeep(upkeep(self)), self.dir.offline()) {
            (Ok(report), Some(cause)) if report.failed.is_empty() => {
                errors.push(kseg_log::Error::Offline { dir: self.dir.path().to_owned(), cause }.into());
            }
            (Ok(report), _) => {
                errors.extend(report.failed.into_iter().filter_map(|(_, error)| failure(error)))
            }
            (Err(error), _) => errors.extend(failure(error)),
        }
        self.poll_errors();
        let background = self.errors.take();
        // Background work that did not fit on the disk is no reason for a shutdown to fail.
        if !errors.is_empty() || !background.iter().all(Error::is_disk_full) {
            errors.extend(background);
        }
        Error::combine(errors)
    }
}
