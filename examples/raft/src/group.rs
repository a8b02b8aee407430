//! The files of one Raft group: a topic whose partition 0 has the entries, and whose partition 1 has the state.
//!
//! An entry's offset is its index. The last record of the state is the current one. The first is empty, and
//! shows that the group was created completely. All calls block.

use std::error::Error;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use kseg_log::directory::TopicPartition;
use kseg_log::kseg_io_backends::Backend;
use kseg_log::record::{BatchOptions, BytesMut, LeaderEpoch, RecordBatchBuilder};
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, Offset};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Raft has its own terms, so all batches have this epoch.
const EPOCH: LeaderEpoch = LeaderEpoch::new(0);
/// The size at which a batch ends. Reading one entry reads its whole batch.
const BATCH_BYTES: usize = 16 << 10;
/// The number of old states after which they are purged.
const OLD_STATES_MAX: i64 = 10_000;

const CONFIG: [(&str, &str); 4] = [
    ("retention.ms", "-1"),
    ("segment.bytes", "67108864"),
    ("segment.index.bytes", "262144"),
    ("file.delete.delay.ms", "0"),
];

/// Opens a directory for any number of groups. Their concurrent syncs share one sync.
pub fn open_dir(path: &Path, backend: Arc<dyn Backend>) -> kseg_log::Result<Arc<LogDir>> {
    let options = LogDirOptions {
        // Otherwise, a replica's recovery truncates at a damaged batch, even if it was acknowledged.
        protect_durable_records: true,
        journal_bytes: Some(64 << 20),
        ..LogDirOptions::new(backend)
    };
    Ok(Arc::new(LogDir::open_replica(path, options)?))
}

pub(crate) struct Group {
    dir: Arc<LogDir>,
    entries: Arc<Log>,
    states: Arc<Log>,
    /// Keeps readers away while entries are removed.
    removal: RwLock<()>,
}

impl Group {
    pub(crate) fn open(dir: Arc<LogDir>, name: &str) -> Result<Group> {
        if dir.topic(name)?.is_none() {
            dir.create_topic(name, 2, CONFIG)?;
        }
        let (entries, states) = (TopicPartition::new(name, 0), TopicPartition::new(name, 1));
        check_complete(name, dir.get(&entries)?.as_deref(), dir.get(&states)?.as_deref())?;

        let entries = dir.get_or_create(&entries, None)?;
        let states = dir.get_or_create(&states, None)?;
        if states.log_end_offset() == Offset::ZERO {
            append(&states, &[Vec::new()])?;
        }

        // A killed process can leave entries that are readable and not durable. Raft takes them for durable.
        let group = Group { dir, entries, states, removal: RwLock::new(()) };
        group.sync()?;
        Ok(group)
    }

    /// Returns the indexes of the stored entries.
    pub(crate) fn indexes(&self) -> Range<u64> {
        index(self.entries.log_start_offset())..index(self.entries.log_end_offset())
    }

    /// Returns the stored entries among `wanted`.
    pub(crate) fn read(&self, wanted: Range<u64>) -> Result<Vec<Vec<u8>>> {
        let _no_removal = self.removal.read().unwrap_or_else(PoisonError::into_inner);
        let stored = self.indexes();
        read(&self.entries, wanted.start.max(stored.start)..wanted.end.min(stored.end))
    }

    /// Appends entries, the first of which has the index `first`. They are durable after the next sync.
    pub(crate) fn append(&self, first: u64, entries: &[Vec<u8>]) -> Result<()> {
        let stored = self.indexes();
        if first != stored.end && !stored.is_empty() {
            return Err(format!("cannot append entry {first} to the entries {stored:?}").into());
        }
        if first != stored.end {
            let _exclusive = self.removal.write().unwrap_or_else(PoisonError::into_inner);
            self.dir.truncate_fully_and_start_at(self.entries.partition(), offset(first)?, None)?;
        }

        append(&self.entries, entries)
    }

    /// Durably removes the entries from index `first` on.
    pub(crate) fn truncate(&self, first: u64) -> Result<()> {
        let _exclusive = self.removal.write().unwrap_or_else(PoisonError::into_inner);
        let end = offset(first)?.max(self.entries.log_start_offset());
        self.dir.truncate_exactly_to(self.entries.partition(), end)?;
        Ok(())
    }

    /// Durably removes the entries below index `end`.
    pub(crate) fn purge(&self, end: u64) -> Result<()> {
        let _exclusive = self.removal.write().unwrap_or_else(PoisonError::into_inner);
        Ok(self.dir.purge_before(self.entries.partition(), offset(end)?)?)
    }

    pub(crate) fn state(&self) -> Result<Option<Vec<u8>>> {
        let end = index(self.states.log_end_offset());
        Ok(read(&self.states, end.saturating_sub(1)..end)?.pop().filter(|state| !state.is_empty()))
    }

    /// Replaces the state. It is durable after the next sync.
    pub(crate) fn set_state(&self, state: Vec<u8>) -> Result<()> {
        let durable = self.states.durable_offset().get();
        if durable - self.states.log_start_offset().get() > OLD_STATES_MAX {
            self.dir.purge_before(self.states.partition(), Offset::new(durable - 1))?;
        }

        append(&self.states, &[state])
    }

    /// Makes the entries and the state durable.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(self.dir.commit(&[&self.entries, &self.states]).into_iter().collect::<kseg_log::Result<()>>()?)
    }

    /// Starts a [`sync`](Self::sync) without blocking.
    pub(crate) fn start_sync(&self) -> impl Future<Output = kseg_log::Result<()>> + Send + use<> {
        let results = self.dir.commit_async(&[Arc::clone(&self.entries), Arc::clone(&self.states)]);
        async move { results.await.into_iter().collect() }
    }
}

/// Fails if a group has lost files. A node that forgets its vote or its entries can undo a commit.
fn check_complete(name: &str, entries: Option<&Log>, states: Option<&Log>) -> Result<()> {
    let is_used = |log: Option<&Log>| log.is_some_and(|log| log.log_end_offset() > Offset::ZERO);
    let is_complete = if is_used(states) { entries.is_some() } else { !is_used(entries) };
    let is_shortened = entries.iter().chain(&states).any(|log| log.load_report().missing_up_to.is_some());

    if !is_complete || is_shortened {
        return Err(format!("group {name} has lost files; replace this node with a new member").into());
    }
    Ok(())
}

fn append(log: &Log, values: &[Vec<u8>]) -> Result<()> {
    let mut builder =
        RecordBatchBuilder::new(BatchOptions { leader_epoch: Some(EPOCH), ..Default::default() });
    let mut values = values.iter().peekable();

    while values.peek().is_some() {
        builder.options_mut().base_offset = log.log_end_offset();
        while let Some(value) = values.next_if(|_| builder.uncompressed_size() < BATCH_BYTES) {
            builder.append(None, None, Some(value), &[])?;
        }

        let mut batch = BytesMut::new();
        builder.finish(&mut batch)?;
        log.append_as_follower(batch.freeze(), EPOCH)?;
    }
    Ok(())
}

/// Returns the values at `indexes`, and fails if one is missing.
fn read(log: &Log, indexes: Range<u64>) -> Result<Vec<Vec<u8>>> {
    let mut values = Vec::new();
    if indexes.is_empty() {
        return Ok(values);
    }

    let mut records = log.records(offset(indexes.start)?, Isolation::LogEnd)?;
    for expected in indexes {
        let record = records.next_ref()?.filter(|record| index(record.offset()) == expected);
        let record =
            record.ok_or_else(|| format!("{}: record {expected} is missing", log.dir().display()))?;
        values.push(record.value().unwrap_or_default().to_vec());
    }
    Ok(values)
}

fn offset(index: u64) -> Result<Offset> {
    Ok(Offset::new(index.try_into()?))
}

fn index(offset: Offset) -> u64 {
    offset.get().unsigned_abs()
}
