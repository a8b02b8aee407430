//! The programs of the READMEs behind one interface. Each keeps its default scheduler.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use kseg_cleaner::{Cleaner, CleanerOptions, Manager, ManagerOptions, Threads, Unhindered};
use kseg_io_backends::Backend;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_log::append::WriterOptions;
use kseg_log::config::BrokerConfig;
use kseg_log::directory::{LoadOptions, TopicPartition};
use kseg_log::internal::store::ErrorClass;
use kseg_log::record::Timestamp;
use kseg_log::runtime::SystemClock;
use kseg_log::{BatchWriter, Isolation, Log, LogConfig, LogDir, LogDirOptions, Offset, OpenOptions};
use kseg_store::{ErrorKind, Partition, Record, Store, TopicConfig};
use parking_lot::Mutex;

use super::plan::{Api, Plan, Topic};
use crate::run::ROOT;

pub(super) type Failure = Box<dyn Error + Send + Sync>;
type Result<T> = std::result::Result<T, Failure>;

/// The handles of one process.
pub(super) struct Subject {
    owner: Owner,
    is_async: bool,
    /// The partitions of a store, and the logs of the others.
    partitions: BTreeMap<&'static str, Partition>,
    logs: BTreeMap<&'static str, Arc<Log>>,
}

enum Owner {
    Store(Store),
    Dir { dir: LogDir, cleaner: Mutex<Option<Threads>> },
    Program,
}

/// The rules by which a data directory is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DirMode {
    Replica,
    Unreplicated,
}

pub(super) fn is_disk_full(error: &Failure) -> bool {
    if let Some(io) = error.downcast_ref::<kseg_cleaner::Error>().and_then(kseg_cleaner::Error::io) {
        return ErrorClass::of(io) == ErrorClass::DiskFull;
    }
    match error.downcast_ref::<kseg_store::Error>() {
        Some(error) => error.kind() == ErrorKind::DiskFull,
        None => ErrorClass::of(&**error) == ErrorClass::DiskFull,
    }
}

fn pairs<'a>(settings: &'a [(&'static str, String)]) -> impl Iterator<Item = (&'a str, &'a str)> {
    settings.iter().map(|(key, value)| (*key, value.as_str()))
}

fn open_dir(plan: &Plan, backend: Arc<dyn Backend>, mode: DirMode) -> Result<Owner> {
    let mut options = LogDirOptions::new(backend.clone());
    options.config.file_delete_delay_ms = plan.delete_delay.as_millis() as i64;
    let dir = match mode {
        DirMode::Replica => LogDir::open_replica(Path::new(ROOT), options)?,
        DirMode::Unreplicated => LogDir::open_unreplicated(Path::new(ROOT), options)?,
    };
    if mode == DirMode::Replica
        && let Some((_, error)) = dir.load_all(LoadOptions::default())?.failed.pop()
    {
        return Err(error.into());
    }

    dir.start_background(&BrokerConfig {
        log_initial_task_delay_ms: 0,
        log_retention_check_interval_ms: plan.interval.as_millis() as i64,
        log_flush_offset_checkpoint_interval_ms: plan.checkpoint_interval.as_millis() as i32,
        ..BrokerConfig::default()
    });

    let mut options = ManagerOptions::default();
    options.backoff_ms = plan.interval.as_millis() as u64;
    let manager = Manager::new(options, backend, Arc::new(SystemClock))?;
    dir.set_compaction(Some(manager.clone()));
    Ok(Owner::Dir { dir, cleaner: Mutex::new(Some(manager.start(1)?)) })
}

impl Subject {
    /// Opens the subject, and creates those of `topics` that do not exist.
    pub(super) fn open(plan: &Plan, backend: Arc<dyn Backend>, topics: &[Topic]) -> Result<Arc<Subject>> {
        Subject::open_as(plan, backend, topics, DirMode::Replica)
    }

    /// Works like [`open`](Self::open), with `mode` for a data directory.
    pub(super) fn open_as(
        plan: &Plan,
        backend: Arc<dyn Backend>,
        topics: &[Topic],
        mode: DirMode,
    ) -> Result<Arc<Subject>> {
        let owner = match plan.api {
            Api::Store => {
                let builder = Store::builder().custom_backend(backend.clone());
                Owner::Store(
                    builder
                        .maintenance_interval(plan.interval)
                        .journal_size(plan.journal_bytes)
                        .open(ROOT)?,
                )
            }
            Api::Dir => open_dir(plan, backend.clone(), mode)?,
            Api::Log => Owner::Program,
        };

        let mut subject =
            Subject { owner, is_async: plan.is_async, partitions: BTreeMap::new(), logs: BTreeMap::new() };
        for topic in topics {
            subject.open_topic(topic, &topic.settings(plan), &backend)?;
        }
        Ok(Arc::new(subject))
    }

    fn open_topic(
        &mut self,
        topic: &Topic,
        settings: &[(&'static str, String)],
        backend: &Arc<dyn Backend>,
    ) -> Result<()> {
        let log = match &self.owner {
            Owner::Store(store) => {
                let config =
                    pairs(settings).fold(TopicConfig::new(), |config, (key, value)| config.set(key, value));
                let config = topic.max_bytes.into_iter().fold(config, TopicConfig::max_bytes);
                self.partitions.insert(topic.name, store.topic_with(topic.name, config)?.partition(0)?);
                return Ok(());
            }
            Owner::Dir { dir, .. } => {
                if !dir.topics()?.contains_key(topic.name) {
                    dir.create_topic(topic.name, 1, pairs(settings))?;
                }
                let log = dir.get_or_create(&TopicPartition::new(topic.name, 0), None)?;
                log.advance_high_watermark(log.log_end_offset());
                log
            }
            Owner::Program => {
                let mut options = OpenOptions::new(backend.clone());
                options.config = LogConfig::from_pairs(pairs(settings))?;
                Arc::new(Log::open_unreplicated(topic.dir(), options)?)
            }
        };

        self.logs.insert(topic.name, log);
        Ok(())
    }

    /// Appends a burst of records, whose keys follow from `first`. Returns the end offset once they are acknowledged.
    pub(super) fn append(&self, topic: &Topic, first: u64, value: &[u8]) -> Result<u64> {
        let keys =
            (first..first + topic.burst).map(|number| (number % topic.keys.unwrap_or(1)).to_be_bytes());

        if let Some(partition) = self.partitions.get(topic.name) {
            let keys = Vec::from_iter(keys);
            let ack = partition.append_all(keys.iter().map(|key| Record::new(value).key(&key[..])))?;
            if self.is_async {
                block_on(ack)?
            } else {
                ack.wait()?
            };
            return Ok(partition.end_offset());
        }

        let log = &self.logs[topic.name];
        let is_synced = topic.flush_interval.is_none();
        if topic.burst == 1 && !self.is_async {
            for key in keys {
                log.append_record(Some(&key), Some(value))?;
            }
            if is_synced {
                log.sync()?;
            }
        } else {
            let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
            for key in keys {
                writer.append(Some(Timestamp::new(log.now_ms())), Some(&key), Some(value), &[])?;
            }
            match (is_synced, self.is_async) {
                (false, _) => drop(writer.flush()?),
                (true, false) => writer.sync()?,
                (true, true) => block_on(writer.sync_async()).inspect_err(|_| writer.clear())?,
            }
        }

        if matches!(self.owner, Owner::Dir { .. }) {
            log.advance_high_watermark(log.log_end_offset());
        }
        Ok(log.log_end_offset().get().unsigned_abs())
    }

    /// Appends one record in an atomic commit of a data directory. Returns the end offset.
    pub(super) fn append_atomically(&self, topic: &Topic, value: &[u8]) -> Result<u64> {
        let Owner::Dir { dir, .. } = &self.owner else {
            unreachable!("the call is that of a data directory")
        };
        let log = &self.logs[topic.name];

        let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
        writer.try_buffer(None, None, Some(value), &[])?;
        dir.commit_atomically(&[], &mut [&mut writer]).inspect_err(|_| writer.clear())?;
        Ok(log.log_end_offset().get().unsigned_abs())
    }

    /// Creates a topic with several partitions, and uses none of them.
    pub(super) fn create_unused(&self, name: &str, partitions: u16) -> Result<()> {
        match &self.owner {
            Owner::Store(store) => {
                drop(store.topic_with(name, TopicConfig::new().partitions(partitions.into()))?)
            }
            Owner::Dir { dir, .. } => drop(dir.create_topic(name, partitions.into(), [])?),
            Owner::Program => unreachable!("a standalone log has no topics"),
        }
        Ok(())
    }

    /// Deletes the records below `offset`. In a store, a consumer saves that position first.
    pub(super) fn delete_before(&self, topic: &Topic, offset: u64) -> Result<()> {
        let log_offset = Offset::new(offset.cast_signed());

        match &self.owner {
            Owner::Store(_) if self.is_async => {
                block_on(self.partitions[topic.name].save_position_async("reader", offset))?;
                block_on(self.partitions[topic.name].delete_before_async(offset))?;
            }
            Owner::Store(_) => {
                self.partitions[topic.name].save_position("reader", offset)?;
                self.partitions[topic.name].delete_before(offset)?;
            }
            Owner::Dir { dir, .. } => dir.purge_before(&TopicPartition::new(topic.name, 0), log_offset)?,
            Owner::Program => {
                let log = &self.logs[topic.name];
                if log.high_watermark() < log_offset {
                    log.flush(false)?;
                }
                log.delete_records_before_durable(log_offset)?;
            }
        }
        Ok(())
    }

    pub(super) fn delete_topic(&self, topic: &Topic) -> Result<()> {
        match &self.owner {
            Owner::Store(store) => Ok(store.delete_topic(topic.name)?),
            Owner::Dir { dir, .. } => Ok(dir.delete_topic(topic.name)?),
            Owner::Program => unreachable!("a standalone log has no topics"),
        }
    }

    /// Returns the number of readable records.
    pub(super) fn count(&self, topic: &Topic) -> Result<u64> {
        if let Some(partition) = self.partitions.get(topic.name) {
            return Ok(partition.read_all()?.try_fold(0, |count, record| record.map(|_| count + 1))?);
        }

        let log = &self.logs[topic.name];
        let mut records = log.records(log.log_start_offset(), Isolation::Committed)?;
        Ok(records.try_fold(0, |count, record| record.map(|_| count + 1))?)
    }

    /// Makes the periodic call of a standalone log's program. The other subjects need none.
    pub(super) fn apply_retention(&self, topic: &Topic) -> Result<()> {
        if matches!(self.owner, Owner::Program) {
            self.logs[topic.name].delete_old_segments()?;
        }
        Ok(())
    }

    /// Compacts a standalone log, and returns the end of its compacted part.
    pub(super) fn compact(&self, topic: &Topic, checkpoint: Option<Offset>) -> Result<Option<Offset>> {
        let log = &self.logs[topic.name];
        if checkpoint == Some(log.log_end_offset()) {
            return Ok(checkpoint);
        }

        log.flush(false)?;
        log.roll(None)?;
        Ok(Cleaner::new(CleanerOptions::default())?.compact(log, checkpoint, &Unhindered)?.end)
    }

    pub(super) fn close(&self) -> Result<()> {
        match &self.owner {
            Owner::Store(store) => store.close()?,
            Owner::Dir { dir, cleaner } => {
                let threads = cleaner.lock().take();
                drop(threads);
                dir.shutdown()?;
            }
            Owner::Program => self.logs.values().try_for_each(|log| log.close())?,
        }
        Ok(())
    }
}
