//! Reads the consumer positions of a store, which may be open in another process.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::metadata_files::MetaProperties;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::StdBackend;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_store::internal::{Directory, POSITIONS_TOPIC, Source as _};
use kseg_store::{ReadOnlyPartition, Store};

use super::replay::Key;
use super::report::{self, Row, lag_of};
use super::{GroupsArgs, OFFSETS_TOPIC};
use crate::error::{Error, Result};
use crate::stderr::errln;
use crate::target::Target;

/// Returns whether `dir` is a store that no broker has adopted.
pub(super) fn is_store(dir: &Path) -> bool {
    let Ok(target @ Target::DataDir { .. }) = Target::resolve(dir) else { return false };
    if target.has_topic(OFFSETS_TOPIC) || dir.join(MetaProperties::FILE_NAME).exists() {
        return false;
    }

    let has_id = matches!(Directory::new(Arc::new(StdBackend::new()), dir).id(), Ok(Some(_)));
    // A restored store has its positions in a file until it is first opened.
    has_id || target.has_topic(POSITIONS_TOPIC) || positions(dir).is_ok_and(|saved| !saved.is_empty())
}

/// Returns all saved positions.
pub(super) fn positions(dir: &Path) -> Result<BTreeMap<Key, i64>> {
    let store = Store::open_read_only(dir).map_err(Error::Store)?;

    let mut positions = BTreeMap::new();
    for ((topic, index), consumers) in store.saved_positions().map_err(Error::Store)? {
        let id = TopicPartition::new(topic, index.cast_signed());
        for (name, offset) in consumers {
            positions.insert((name, id.clone()), i64::try_from(offset).unwrap_or(i64::MAX));
        }
    }
    Ok(positions)
}

/// The consumer of a partition with the lowest saved position. Compaction keeps the tombstones that it has yet to read.
#[derive(Debug)]
pub(crate) struct Slowest {
    pub(crate) consumer: String,
    pub(crate) position: Offset,
}

/// Returns the slowest consumer of each partition that has one. Only a store has any.
pub(crate) fn slowest_consumers(dir: &Path) -> Result<BTreeMap<TopicPartition, Slowest>> {
    let mut slowest = BTreeMap::<TopicPartition, Slowest>::new();
    if !is_store(dir) {
        return Ok(slowest);
    }

    for ((consumer, partition), position) in positions(dir)? {
        let position = Offset::new(position);
        if slowest.get(&partition).is_none_or(|other| position < other.position) {
            slowest.insert(partition, Slowest { consumer, position });
        }
    }
    Ok(slowest)
}

/// Returns the offsets of a partition, including those that are only in its archive. Fails if it has lost records.
pub(super) fn offsets(dir: &Path, topic: &str, partition: &ReadOnlyPartition) -> Result<Range<i64>> {
    let backend = StdBackend::new();
    let id = TopicPartition::new(topic, partition.index().cast_signed());
    if let Some(loss) = DirSnapshot::load(&backend, dir)?.partition_losses(&backend, &id)?.pop() {
        return Err(kseg_log::Error::from(loss).into());
    }

    let start = partition.start_offset().map_err(Error::Store)?;
    let end = partition.end_offset().map_err(Error::Store)?;
    Ok(start.cast_signed()..end.cast_signed())
}

/// Prints every partition of each topic in which a consumer has a position. Returns whether all data was readable.
pub(super) fn show(args: &GroupsArgs, dir: &Path) -> Result<bool> {
    let store = Store::open_read_only(dir).map_err(Error::Store)?;

    // The positions are read before the end offsets, so that a running consumer cannot appear to be after the end.
    let saved = positions(dir)?;
    let mut subscriptions =
        BTreeSet::from_iter(saved.keys().map(|(group, id)| (group.as_str(), id.topic.as_str())));
    subscriptions.retain(|(group, topic)| args.selects(group, topic));

    let mut complete = true;
    let mut logs = BTreeMap::new();
    for topic in BTreeSet::from_iter(subscriptions.iter().map(|&(_, topic)| topic)) {
        let mut of_topic = Vec::new();
        for partition in store.topic(topic).map_err(Error::Store)?.partitions() {
            let log = offsets(dir, topic, &partition).inspect_err(|error| errln!("kseg: {error}"));
            complete &= log.is_ok();
            of_topic.push((partition.index().cast_signed(), log.ok()));
        }
        logs.insert(topic, of_topic);
    }

    let mut rows = Vec::new();
    for (group, topic) in subscriptions {
        for &(partition, ref log) in &logs[topic] {
            let committed = saved.get(&(group.to_owned(), TopicPartition::new(topic, partition))).copied();
            let (lag, note) = match (committed, log) {
                (_, None) => (None, Some("partition unreadable")),
                (None, Some(log)) => (Some(log.end - log.start), Some("no position")),
                (Some(offset), Some(log)) => lag_of(offset, log),
            };
            let end = log.as_ref().map(|log| log.end);
            rows.push(Row { group, topic, partition, committed, end, lag, note, ..Row::default() });
        }
    }

    report::print(&rows, &BTreeMap::new(), args.json)?;
    Ok(complete)
}
