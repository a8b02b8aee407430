//! The open topics of a store: loading, creating, altering, deleting and closing them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kseg_format::Uuid;
use kseg_log::{Log, LogDir, Observer, Scheduler, TopicPartition};

use crate::background_errors::BackgroundErrors;
use crate::config::{Settings, millis, pairs};
use crate::partitioner::Partitioner;
use crate::queue::{Limits, Queue};
use crate::sync::Mutex;
use crate::{Durability, Error, Result, TopicConfig};

pub(crate) struct Catalog {
    pub(crate) dir: LogDir,
    pub(crate) errors: Arc<BackgroundErrors>,
    pub(crate) timer: Arc<dyn Scheduler>,
    limits: Limits,
    /// Whether the catalog is closed. Held while a topic is created, altered or deleted.
    closed: Mutex<bool>,
    /// The topics whose deletion failed halfway. Changed only while `closed` is held.
    half_deleted: Mutex<BTreeSet<String>>,
    /// Never held across I/O.
    topics: Mutex<BTreeMap<String, Arc<TopicState>>>,
}

pub(crate) struct TopicState {
    pub(crate) name: String,
    pub(crate) id: Uuid,
    /// The queues by partition index. A topic that was not created by a store may have gaps.
    pub(crate) queues: BTreeMap<u32, Arc<Queue>>,
    pub(crate) partitioner: Partitioner,
    pub(crate) settings: Mutex<Settings>,
}

impl TopicState {
    pub(crate) fn logs(&self) -> impl Iterator<Item = &Arc<Log>> {
        self.queues.values().map(|queue| queue.log())
    }

    fn close(&self) -> Vec<Error> {
        self.queues.values().filter_map(|queue| queue.close().err()).collect()
    }
}

impl Catalog {
    pub(crate) fn new(dir: LogDir, timer: Arc<dyn Scheduler>, limits: Limits) -> Self {
        let errors = Arc::new(BackgroundErrors::new());
        Catalog {
            dir,
            errors,
            timer,
            limits,
            closed: Mutex::new(false),
            half_deleted: Mutex::new(BTreeSet::new()),
            topics: Mutex::new(BTreeMap::new()),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<Arc<TopicState>> {
        self.topics.lock().get(name).cloned()
    }

    pub(crate) fn topics(&self) -> Vec<Arc<TopicState>> {
        self.topics.lock().values().cloned().collect()
    }

    /// Returns the topic of `log`, or `None` if that topic has been deleted.
    pub(crate) fn topic_of(&self, log: &Arc<Log>) -> Option<Arc<TopicState>> {
        let TopicPartition { topic, partition, .. } = log.partition();
        let topic = self.get(topic)?;
        Arc::ptr_eq(topic.queues.get(&partition.unsigned_abs())?.log(), log).then_some(topic)
    }

    pub(crate) fn closed_error(&self) -> Error {
        Error::Closed { path: self.dir.path().to_owned() }
    }

    /// Opens the partitions of a topic that exists in the directory.
    pub(crate) fn load(&self, name: &str, entry: &kseg_log::Topic) -> Result<Arc<TopicState>> {
        // Only a topic created in this directory is known to own all of its partitions.
        let partitions: Box<dyn Iterator<Item = _>> =
            if entry.id == Uuid::ZERO || self.dir.resolver().is_broker_topic(name) {
                Box::new(self.dir.partitions()?.into_iter().filter(|partition| partition.topic == name))
            } else {
                Box::new((0..entry.partitions).map(|index| TopicPartition::new(name, index)))
            };
        let mut queues = BTreeMap::new();
        let mut records = 0_usize;
        for partition in partitions {
            let log = self.dir.get_or_create(&partition, None)?;
            // After a crash the high watermark is stale, and records may be only in the page cache.
            log.flush(false)?;
            let end = log.advance_high_watermark(log.log_end_offset());
            records = records.wrapping_add(end.get() as usize);
            queues.insert(
                partition.partition.unsigned_abs(),
                Queue::new(log, self.timer.clone(), self.limits, true),
            );
        }
        let topic = Arc::new(TopicState {
            name: name.to_owned(),
            id: entry.id,
            queues,
            partitioner: Partitioner::new(entry.partitions.unsigned_abs(), records),
            settings: Mutex::new(entry.config.clone()),
        });
        self.apply_durability(&topic)?;
        self.topics.lock().insert(name.to_owned(), topic.clone());
        Ok(topic)
    }

    /// Creates a topic, or applies `config` to an existing one.
    pub(crate) fn configure(&self, name: &str, config: &TopicConfig) -> Result<Arc<TopicState>> {
        let closed = self.closed.lock();
        if *closed {
            return Err(self.closed_error());
        }
        let topic = match self.get(name) {
            Some(topic) => topic,
            None => match self.dir.topics()?.get(name) {
                // Reusing the topic id would apply old consumer positions to emptied partitions.
                Some(_) if self.half_deleted.lock().contains(name) => {
                    self.dir.delete_topic(name)?;
                    return self.create(name, config);
                }
                // An earlier creation failed halfway.
                Some(entry) => self.load(name, entry)?,
                None => return self.create(name, config),
            },
        };
        config.partition_count(name, Some(topic.partitioner.count()))?;
        let old = topic.settings.lock().clone();
        let new = config.merge(name, old.clone(), || self.compacts(name))?;
        if new != old {
            let set = pairs(&new).filter(|&(key, value)| old.get(key).is_none_or(|old| old != value));
            let unset = old.keys().map(String::as_str).filter(|&key| !new.contains_key(key));
            *topic.settings.lock() = self.dir.alter_topic(name, set, unset)?.config;
            self.apply_durability(&topic)?;
        }
        Ok(topic)
    }

    fn create(&self, name: &str, config: &TopicConfig) -> Result<Arc<TopicState>> {
        self.half_deleted.lock().remove(name);
        let keep_forever = Settings::from([("retention.ms".to_owned(), "-1".to_owned())]);
        let settings = config.merge(name, keep_forever, || self.compacts(name))?;
        let entry = self.dir.create_topic(name, config.partition_count(name, None)?, pairs(&settings))?;
        // A topic that exceeds the file descriptor limit would also make every later open fail.
        self.load(name, &entry).inspect_err(|_| {
            for index in 0..entry.partitions {
                // Deleting a partition frees its descriptors, which `delete_topic` needs.
                let _ = self.dir.delete(&TopicPartition::new(name, index));
            }
            if let Err(error) = self.dir.delete_topic(name) {
                self.errors.push(error.into());
            }
        })
    }

    /// Returns whether the topic's current settings, inherited ones included, enable compaction.
    fn compacts(&self, name: &str) -> bool {
        self.dir.resolver().topic(name).effective().cleanup_policy.compact
    }

    fn apply_durability(&self, topic: &TopicState) -> Result<()> {
        let durability = Durability::of(&topic.settings.lock());
        for queue in topic.queues.values() {
            queue.log().observe(match durability {
                Durability::Interval(interval) => {
                    Some(self.flusher(queue.log(), millis(interval).unsigned_abs()))
                }
                Durability::Sync | Durability::Buffered => None,
            });
            queue.set_durable(durability == Durability::Sync);
        }
        // Records that were acknowledged under a weaker setting are already visible.
        Ok(topic.logs().try_for_each(|log| log.flush(false))?)
    }

    /// Returns an observer that flushes `log` `delay_ms` after it grows, so that an idle log needs no timer.
    fn flusher(&self, log: &Arc<Log>, delay_ms: u64) -> Observer {
        let (log, timer, errors) = (Arc::downgrade(log), self.timer.clone(), self.errors.clone());
        let scheduled = Arc::new(Mutex::new(false));
        Observer::new(move |_| {
            if std::mem::replace(&mut *scheduled.lock(), true) {
                return;
            }
            let (log, errors, scheduled, pool) =
                (log.clone(), errors.clone(), scheduled.clone(), Arc::downgrade(&timer));
            let flush = move || {
                *scheduled.lock() = false;
                match log.upgrade().map(|log| log.flush(false)) {
                    None | Some(Ok(()) | Err(kseg_log::Error::Closed { .. })) => {}
                    Some(Err(error)) => errors.push(error.into()),
                }
            };
            let spawn = move || {
                if let Some(pool) = pool.upgrade() {
                    pool.spawn_blocking("interval-flush", Box::new(flush));
                }
            };
            timer.schedule("interval-flush", delay_ms, Box::new(spawn));
        })
    }

    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        let closed = self.closed.lock();
        if *closed {
            return Err(Error::Closed { path: self.dir.path().to_owned() });
        }
        let topic = self.topics.lock().remove(name);
        if let Some(topic) = topic {
            // Errors concern only the records being deleted.
            topic.close();
            self.half_deleted.lock().insert(name.to_owned());
        }
        self.dir.delete_topic(name)?;
        self.half_deleted.lock().remove(name);
        Ok(())
    }

    /// Collects the errors of tasks that the directory and its logs scheduled themselves.
    pub(crate) fn poll_errors(&self) {
        self.errors.push_if_new(self.dir.path(), self.dir.last_trouble());
        for topic in self.topics() {
            topic.logs().for_each(|log| self.errors.push_if_new(log.dir(), log.last_trouble()));
        }
    }

    pub(crate) fn close(&self) -> Result<()> {
        *self.closed.lock() = true;
        let mut errors: Vec<_> = self.topics().iter().flat_map(|topic| topic.close()).collect();
        // An offline directory shuts down without flushing and without an error.
        match (self.dir.shutdown(), self.dir.offline()) {
            (Ok(report), Some(cause)) if report.failed.is_empty() => {
                errors.push(kseg_log::Error::Offline { dir: self.dir.path().to_owned(), cause }.into());
            }
            (Ok(report), _) => errors.extend(report.failed.into_iter().map(|(_, error)| error.into())),
            (Err(error), _) => errors.push(error.into()),
        }
        self.poll_errors();
        errors.extend(self.errors.take());
        Error::combine(errors)
    }
}
