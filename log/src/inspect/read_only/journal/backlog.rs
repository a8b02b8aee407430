//! The journalled batches of selected partitions, in memory.

use std::collections::BTreeMap;
use std::path::Path;

use crate::inspect::read_only::snapshot::DirSnapshot;
use kseg_format::{Batch, Offset, Uuid};
use kseg_io_backends::{Backend, IoError};
use kseg_journal::Event;

use super::{PendingFile, take_valid_chunk};

/// A topic id and a partition number.
type Key = (Uuid, i32);

/// The records and deletions that a replay would apply.
#[derive(Debug)]
pub struct Backlog {
    pub(super) partitions: BTreeMap<Key, PendingFile>,
    /// Whether all that was read is undamaged.
    pub is_intact: bool,
}

impl Backlog {
    /// Selects partitions, each with the offset from which its records are wanted.
    pub fn of(partitions: impl IntoIterator<Item = (Key, Offset)>) -> Backlog {
        let empty = |(key, floor)| (key, PendingFile { floor, ..PendingFile::default() });
        Backlog { partitions: partitions.into_iter().map(empty).collect(), is_intact: true }
    }

    /// Starts a partition with the records that an earlier replay left in its `folder`. Call it before reading the journal.
    pub fn read_pending(&mut self, backend: &dyn Backend, key: Key, folder: &Path) -> Result<(), IoError> {
        if let Some((known, file)) = self.partitions.get_mut(&key).zip(PendingFile::read(backend, folder)?) {
            self.is_intact &= file.salvaged.is_none();
            *known = PendingFile { floor: known.floor, ..file };
        }
        Ok(())
    }

    /// Adds the entries of the journal in `root`.
    pub fn read_journal(&mut self, backend: &dyn Backend, root: &Path) -> Result<(), IoError> {
        // Every reader loads the snapshot too, and reports its errors.
        if DirSnapshot::load(backend, root).is_ok_and(|snapshot| snapshot.ignores_journal()) {
            return Ok(());
        }

        let replayed = kseg_journal::replay(backend, root, |event| {
            self.is_intact &= !matches!(event, Event::Damage { .. });
            let Event::Entry(mut entry) = event else { return Ok(()) };

            while let Some(chunk) = take_valid_chunk(&mut entry) {
                self.partitions
                    .entry((chunk.topic_id, chunk.partition))
                    .and_modify(|known| known.add(&chunk));
            }
            self.is_intact &= entry.is_empty();
            Ok(())
        });
        replayed.map(drop)
    }

    /// Returns the wanted batches of a partition in order.
    pub fn batches(&self, key: Key) -> impl DoubleEndedIterator<Item = Batch<'_>> {
        let all = self.partitions.get(&key).into_iter();
        let wanted = all.flat_map(|known| known.batches_from(known.floor));
        wanted.filter_map(|bytes| Batch::parse(bytes).ok())
    }

    /// Returns the offset of a partition's latest deletion.
    pub fn deleted_before(&self, key: Key) -> Option<Offset> {
        self.partitions.get(&key)?.coverage.deleted_before()
    }
}
