//! The state of a store that a backup reproduces, and the interface to its sources.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, OpenHow, RawFile};
use kseg_log::internal::files::{OffsetCheckpoint, dir_lock};
use kseg_log::internal::inspect::Offloaded;
use kseg_log::internal::own_files::STORE_ID;

use super::manifest::Topics;
use super::{Failure, read_file};
use crate::{Backend, Result};

/// The state of a store at one moment.
#[derive(Debug, Default, PartialEq)]
pub struct Cut {
    /// The topics by name.
    pub topics: Topics,
    /// Their partitions.
    pub partitions: BTreeMap<TopicPartition, Span>,
    /// The positions in the overflow table.
    pub overflow: BTreeMap<String, u64>,
    /// A description of damage that cannot be attributed to a partition.
    pub damage: Option<String>,
    /// Descriptions of the records that the store's manifest lists and its partitions lack.
    pub losses: Vec<String>,
    /// Descriptions of damage that has cost no known record.
    pub warnings: Vec<String>,
    /// The partitions that exist and are left out, each with the cause. `topics` lacks a topic if only they have its id.
    pub unreadable: BTreeMap<TopicPartition, String>,
}

/// The records of one partition in a [`Cut`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Span {
    /// The first offset on disk that is not deleted. It can be among the journalled batches.
    pub start: Offset,
    /// The end of the records in the segments.
    pub stored_end: Offset,
    /// The batches from `stored_end` to `end`, which only the journal has.
    pub journalled: Bytes,
    /// The offset after the last record.
    pub end: Offset,
    /// An offset that the log is known to have reached, if that is above `end`.
    pub expected_end: Offset,
    /// The checkpointed high watermark of a stopped broker.
    pub high_watermark: Option<Offset>,
    /// Set if the records before `start` are in an archive.
    pub offloaded: Option<Offloaded>,
}

impl Span {
    /// Applies a deletion of the records below `offset`.
    pub(super) fn delete_before(&mut self, offset: Offset) {
        let offset = offset.min(self.end);
        self.start = self.start.max(offset);
        if let Some(offloaded) = &mut self.offloaded {
            offloaded.start = offloaded.start.max(offset);
        }
    }
}

/// The current state of a partition's files.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The first offset on disk.
    pub start: Offset,
    /// The base offset and path of each segment, in order.
    pub segments: Vec<(Offset, PathBuf)>,
}

/// A store to back up.
pub trait Source {
    /// Returns the backend for reading the files.
    fn shared_backend(&self) -> &Arc<dyn Backend>;

    /// Borrows that backend.
    fn backend(&self) -> &dyn Backend {
        &**self.shared_backend()
    }

    /// Returns the data directory.
    fn path(&self) -> &Path;

    /// Returns whether a store or a broker has the directory open.
    fn is_locked(&self) -> bool {
        dir_lock::is_locked(self.backend().names(), self.path())
    }

    /// Returns a cut with all acknowledged records, no partial transaction and no position beyond its data.
    fn cut(&mut self) -> Result<Cut, Failure>;

    /// Examines each partition after a failed cut, and leaves those that fail twice out of all later cuts. Returns whether
    /// it has found one. A partition that only keeps changing counts if `includes_changing` is set.
    fn leave_out_unreadable(&mut self, _includes_changing: bool) -> Result<bool> {
        Ok(false)
    }

    /// Returns the offsets up to which partitions have been compacted. Call it before opening their segments.
    fn compacted(&self) -> Result<BTreeMap<TopicPartition, Offset>> {
        Ok(OffsetCheckpoint::new(self.path().join(CLEANER_OFFSETS)).read(self.backend().names())?)
    }

    /// Lists a partition. Fails with [`Failure::Changed`] unless its topic still has the id `id`.
    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure>;

    /// Opens a listed segment or its transaction index.
    fn open(&self, segment: &Path) -> Result<Arc<dyn RawFile>, IoError> {
        self.backend().open(segment, OpenHow::Read)
    }

    /// Makes the records of the cut in `segment` durable, so that the store cannot reuse their offsets after a crash.
    fn sync(&self, partition: &TopicPartition, segment: &Path) -> Result<(), Failure>;

    /// Returns the result of [`sync`](Self::sync) for each of `segments`. The syncs may run concurrently.
    fn sync_all(&self, segments: &[(&TopicPartition, &Path)]) -> Vec<Result<(), Failure>> {
        segments.iter().map(|(partition, segment)| self.sync(partition, segment)).collect()
    }

    /// Returns the first of `partitions` whose listed segments compaction can replace.
    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>>;

    /// Returns the store's id, if it has one.
    fn id(&self) -> Result<Option<String>> {
        let bytes = read_file(self.backend(), &self.path().join(STORE_ID))?;
        let id = bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned());
        // All stores with an emptied or erased file would have the same id.
        Ok(id.filter(|id| id.bytes().any(|byte| byte.is_ascii_alphanumeric())))
    }

    /// Returns the store's id, and assigns one first if the source is writable.
    fn ensure_id(&self) -> Result<Option<String>> {
        self.id()
    }
}

/// Returns a number that differs between the directory of `source` and its copies, if the backend has one.
pub(super) fn directory_identity(source: &dyn Source) -> Result<Option<u64>> {
    let stat = source.backend().names().stat(source.path()).map_err(crate::Error::storage)?;
    Ok(stat.and_then(|stat| stat.identity))
}
