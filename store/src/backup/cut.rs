//! The state of a store that a backup reproduces, and the interface to its sources.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, OpenHow, RawFile};

use super::manifest::Topics;
use super::{Failure, read_file};
use crate::{Backend, Result};

/// The file that identifies a store to its backups, even after all its topics were replaced.
pub(super) const ID_FILE: &str = "kseg-store-id";

/// The state of a store at one moment.
#[derive(Default, PartialEq)]
pub(super) struct Cut {
    pub(super) topics: Topics,
    pub(super) partitions: BTreeMap<TopicPartition, Span>,
    /// The positions in the overflow table.
    pub(super) overflow: BTreeMap<String, u64>,
}

/// The records of one partition in a [`Cut`].
#[derive(Clone, Default, PartialEq)]
pub(super) struct Span {
    pub(super) start: Offset,
    /// The end of the records in the segments.
    pub(super) stored_end: Offset,
    /// The batches from `stored_end` to `end`, which only the journal has.
    pub(super) journalled: Bytes,
    pub(super) end: Offset,
}

/// The current state of a partition's files.
pub(super) struct Listing {
    pub(super) start: Offset,
    /// The base offset and path of each segment, in order.
    pub(super) segments: Vec<(Offset, PathBuf)>,
}

/// A store to back up.
pub(super) trait Source {
    fn backend(&self) -> &dyn Backend;

    fn path(&self) -> &Path;

    /// Returns a cut with all acknowledged records, no partial transaction and no position beyond its data.
    fn cut(&mut self) -> Result<Cut, Failure>;

    /// Lists a partition. Fails with [`Failure::Changed`] unless its topic still has the id `id`.
    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure>;

    /// Opens a listed segment.
    fn open(&self, segment: &Path) -> Result<Arc<dyn RawFile>, IoError> {
        self.backend().open(segment, OpenHow::Read)
    }

    /// Makes the records of the cut in `segment` durable, so that the store cannot reuse their offsets after a crash.
    fn sync(&self, partition: &TopicPartition, segment: &Path) -> Result<(), Failure>;

    /// Returns the first of `partitions` whose current settings enable compaction.
    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>>;

    /// Returns the store's id, if it has one.
    fn id(&self) -> Result<Option<String>> {
        let bytes = read_file(self.backend(), &self.path().join(ID_FILE))?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
    }

    /// Returns the store's id, and assigns one first if the source is writable.
    fn ensure_id(&self) -> Result<Option<String>> {
        self.id()
    }
}
