//! The tail of a log as another process sees it: the records that the journal has and the segments may lack.
//!
//! A reader checks the journal first and the segments second, because a checkpoint frees an entry only after its records
//! are in the segments. The readers of a process share one index for each path, which follows the journal incrementally.
//! Several backends can have a journal at that path, so a reader relies only on what it has polled under the same lock.

use std::collections::{HashMap, VecDeque};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Batch, BatchHeader, Offset, Uuid};
use kseg_io_backends::{Backend, IoError};
use kseg_journal::{Event, Follower, Location, Mark};

use super::event::{ReadError, Result};
use super::journal::{DamagedFrames, Hidden, PendingFile, PlacedCoverage, key, locate};
use super::snapshot::copied::has_left_over_journal;
use crate::files::chunk::bare::BareRecords;
use crate::files::chunk::{Chunk, ChunkKind};
use crate::sync::Mutex;
use crate::sync::env::ProcessLocal;

/// The number of journals whose index is kept while they have no reader.
const CACHED: usize = 4;
/// The size from which a read takes no further chunk.
const READ_BYTES: usize = 256 << 10;

type Shared = Arc<Mutex<JournalIndex>>;
/// A topic id and a partition number.
type Key = (Uuid, i32);
type Chunks = HashMap<Key, PlacedCoverage<Place>>;

static INDEXES: ProcessLocal<Mutex<VecDeque<(PathBuf, Shared)>>> = ProcessLocal::new(Mutex::default);

/// The places of a journal's chunks, in about 50 bytes each.
#[derive(Debug, Default)]
pub struct JournalIndex {
    follower: Follower,
    partitions: Chunks,
    damage: DamagedFrames,
}

/// The contents of a chunk in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    location: Location,
    /// For bare records, the checksum of their batch when their frame was verified. They are read again without that frame.
    checksum: Option<u32>,
}

/// Adds the chunks of `entry`, and passes the partition of each one with records to `each`.
fn add_entry(partitions: &mut Chunks, entry: &[u8], location: Location, each: &mut dyn FnMut(Key)) {
    let mut rest = entry;
    while let Some(chunk) = Chunk::take(&mut rest) {
        let len = chunk.batches.len();
        let checksum = (chunk.kind == ChunkKind::Bare)
            .then(|| BareRecords::parse(&chunk.batches).checksum(&chunk.offsets));
        let place = Place { location: location.slice(entry.len() - rest.len() - len, len), checksum };
        let key = (chunk.topic_id, chunk.partition);
        partitions.entry(key).or_default().apply(&chunk, place);
        if len > 0 {
            each(key);
        }
    }
}

impl JournalIndex {
    /// Reads the new entries and forgets the freed ones. Passes the partition of each new chunk with records to `each`.
    ///
    /// It stops at a damaged frame, so that the index shows one moment.
    pub fn poll(
        &mut self,
        backend: &dyn Backend,
        root: &Path,
        mut each: impl FnMut(Key),
    ) -> Result<(), IoError> {
        if has_left_over_journal(backend, root)? {
            return Ok(());
        }

        let discards = self.follower.discards();
        let polled = self.follower.poll_until_damage(backend, root, |entry, location| {
            add_entry(&mut self.partitions, entry, location, &mut each);
        });

        self.forget_freed(discards);
        polled
    }

    /// Works like [`poll`](Self::poll), but notes damaged frames and continues after them.
    fn poll_with_losses(
        &mut self,
        backend: &dyn Backend,
        root: &Path,
        reached: Option<Mark>,
    ) -> Result<(), IoError> {
        let discards = self.follower.discards();
        let polled = self.follower.poll(backend, root, reached, |event, location| match event {
            Event::Entry(entry) => add_entry(&mut self.partitions, entry, location, &mut drop),
            Event::Damage { .. } => self.damage.add_frame(location),
            Event::LostEntry(entry) => self.damage.add_entry(entry),
            _ => {}
        });

        self.forget_freed(discards);
        polled
    }

    /// Forgets the frames that were freed since the follower had counted `discards`.
    fn forget_freed(&mut self, discards: u64) {
        if self.follower.discards() != discards {
            self.partitions
                .retain(|_, coverage| coverage.retain(|place| self.follower.holds(place.location)));
            self.damage.retain(|place| self.follower.holds(place));
        }
    }

    /// Returns the range from a partition's first journalled offset to its last.
    pub fn offsets(&self, key: Key) -> Option<Range<Offset>> {
        Some(self.partitions.get(&key)?.offsets()).filter(|offsets| !offsets.is_empty())
    }

    /// Returns the offset of a partition's latest deletion.
    pub fn deleted_before(&self, key: Key) -> Option<Offset> {
        self.partitions.get(&key)?.deleted_before()
    }

    /// Returns the chunks that end after `offset`.
    pub fn after(&self, key: Key, offset: Offset) -> &[(Range<Offset>, Place)] {
        self.partitions.get(&key).map_or(&[], |coverage| coverage.after(offset))
    }
}

/// The journal of a data directory that another process may write. Not part of the stable API.
#[derive(Clone, Debug)]
pub struct JournalView {
    pub(super) root: PathBuf,
    index: Shared,
}

/// The state of a partition in the journal at one moment.
#[derive(Debug, Default)]
pub(super) struct Polled {
    pub(super) journalled: Option<Journalled>,
    /// The offset of its latest deletion, or 0.
    pub(super) deleted_before: Offset,
    pub(super) hidden: Hidden,
}

/// The offsets that the journal had for a partition at one moment.
#[derive(Clone, Debug)]
pub(super) struct Journalled {
    /// `None` if the records are in the partition's pending file instead.
    pub(super) key: Option<Key>,
    pub(super) offsets: Range<Offset>,
    discards: u64,
}

/// Batches that were read from the journal or from a pending file.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    bytes: Vec<u8>,
    /// The start of the next batch in `bytes`.
    next: usize,
    /// The place of that batch and the size of the rest of its chunk in `bytes`, followed by those of the later chunks.
    /// The batches of a pending file have no place.
    places: VecDeque<(Option<Location>, usize)>,
    path: PathBuf,
}

impl Polled {
    pub(super) fn of_pending(pending: &PendingFile) -> Polled {
        let offsets = Some(pending.coverage.offsets()).filter(|offsets| !offsets.is_empty());
        Polled {
            journalled: offsets.map(|offsets| Journalled { key: None, offsets, discards: 0 }),
            deleted_before: pending.coverage.deleted_before().unwrap_or_default(),
            hidden: Hidden::default(),
        }
    }
}

impl JournalView {
    /// Returns the view of the journal in `root`. Does no I/O.
    pub fn new(root: &Path) -> JournalView {
        let indexes = INDEXES.get();
        let mut cache = indexes.lock();
        let found = cache.iter().position(|(path, _)| path == root).and_then(|at| cache.remove(at));
        let (root, index) = found.unwrap_or_else(|| (root.to_owned(), Shared::default()));
        cache.truncate(CACHED - 1);
        cache.push_front((root.clone(), Arc::clone(&index)));
        JournalView { root, index }
    }

    /// Makes the entries durable that have been read, so that a power loss cannot remove records that a reader has seen.
    pub fn sync(&self, backend: &dyn Backend) -> Result<(), IoError> {
        use ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem};
        kseg_journal::internal::FILE_NAMES.iter().try_for_each(|name| {
            match backend.names().sync_file(&self.root.join(name)) {
                // The records are in the segments, or on a medium without writers.
                Err(error) if matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem) => Ok(()),
                synced => synced,
            }
        })
    }

    /// Reads the new entries, and returns the state of the partition in `folder`. The journal has `reached` a mark.
    pub(super) fn poll(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        reached: Option<Mark>,
    ) -> Result<Polled, IoError> {
        let mut index = self.index.lock();
        index.poll_with_losses(backend, &self.root, reached)?;
        let is_empty = index.partitions.is_empty() && index.damage.is_empty();
        if is_empty || has_left_over_journal(backend, &self.root)? {
            return Ok(Polled::default());
        }
        let Some(key) = key(backend, folder)? else { return Ok(Polled::default()) };

        let discards = index.follower.discards();
        Ok(Polled {
            journalled: index.offsets(key).map(|offsets| Journalled { key: Some(key), offsets, discards }),
            deleted_before: index.deleted_before(key).unwrap_or_default(),
            hidden: index.damage.hidden(key),
        })
    }

    /// Works like [`poll`](Self::poll) for a folder that need not be in a data directory.
    pub(super) fn poll_folder(backend: &dyn Backend, folder: &Path) -> Result<Polled, IoError> {
        let Some((root, _)) = locate(folder) else { return Ok(Polled::default()) };
        JournalView::new(&root).poll(backend, folder, None)
    }

    /// Reads consecutive chunks from the one with `offset` on. The result is empty if the journal did not have that one.
    ///
    /// Fails with [`ReadError::Changed`] if the records may have moved to the segments since `seen`.
    pub(super) fn load(&self, backend: &dyn Backend, seen: &Journalled, offset: Offset) -> Result<Loaded> {
        let changed = || ReadError::Changed { path: self.root.clone() };
        let Some(key) = seen.key else { return Ok(Loaded::default()) };
        let mut index = self.index.lock();
        if index.follower.discards() != seen.discards {
            // The index may now describe the journal of another backend.
            index.poll_with_losses(backend, &self.root, None)?;
        }

        let (mut chunks, mut end, mut size) = (Vec::new(), offset, 0);
        for (offsets, place) in index.after(key, offset) {
            // A longer copy of the journal in another backend extends the index without a discard.
            if offsets.start > end || offsets.start >= seen.offsets.end || size >= READ_BYTES {
                break;
            }
            chunks.push((offsets, place));
            (end, size) = (offsets.end, size + place.location.size());
        }
        if chunks.is_empty() && index.follower.discards() != seen.discards {
            return Err(changed());
        }

        let locations = Vec::from_iter(chunks.iter().map(|(_, place)| place.location));
        let stored = index.follower.read(backend, &self.root, &locations)?.ok_or_else(changed)?;
        let mut rest = &stored[..];
        let mut loaded =
            Loaded { path: self.root.join(kseg_journal::internal::FILE_NAMES[0]), ..Loaded::default() };
        for (offsets, place) in chunks {
            let body = rest.split_off(..place.location.size()).expect("each location was read");
            loaded.push(offsets, place, body);
        }
        Ok(loaded)
    }
}

impl Loaded {
    /// Adds the batches of a chunk that has this `body`.
    fn push(&mut self, offsets: &Range<Offset>, place: &Place, mut body: &[u8]) {
        let start = self.bytes.len();
        if let Some(checksum) = place.checksum {
            let records = BareRecords::parse(body);
            self.bytes.extend_from_slice(&records.header(offsets, checksum));
            body = records.bytes;
        }

        self.bytes.extend_from_slice(body);
        self.places.push_back((Some(place.location), self.bytes.len() - start));
    }

    /// Returns the batches of `pending` that end after `offset`. Each has the start of that file as its position.
    pub(super) fn of_pending(pending: &PendingFile, offset: Offset) -> Loaded {
        let mut loaded = Loaded { path: pending.path.clone(), ..Loaded::default() };
        for batch in pending.batches_from(offset) {
            loaded.bytes.extend_from_slice(batch);
        }
        loaded.places.push_back((None, loaded.bytes.len()));
        loaded
    }

    /// Moves to the first batch that ends at or after `offset`, and verifies it.
    pub(super) fn find(&mut self, offset: Offset) -> Result<Option<BatchHeader>> {
        while let Some(&(place, size)) = self.places.front() {
            if size == 0 {
                self.places.pop_front();
                continue;
            }
            if let Some(place) = place
                && !self.path.ends_with(place.file_name())
            {
                self.path.set_file_name(place.file_name());
            }
            let batch = Batch::parse(&self.bytes[self.next..][..size]).and_then(Batch::verify);
            let header = *batch
                .map_err(|source| {
                    let (path, position) = (self.path.clone(), place.map_or(0, Location::position));
                    ReadError::InvalidBatch { path, position, offset, source }
                })?
                .header();
            if header.last_offset() >= offset {
                return Ok(Some(header));
            }
            self.take();
        }
        Ok(None)
    }

    /// Consumes the batch that [`find`](Self::find) has returned. Returns it with its file and position.
    pub(super) fn take(&mut self) -> Option<(Batch<'_>, &Path, u64)> {
        let (place, size) = self.places.front_mut()?;
        let batch = Batch::parse(&self.bytes[self.next..][..*size]).ok()?;
        let position = place.map_or(0, Location::position);
        *place = place.map(|place| place.slice(batch.size(), usize::MAX));
        *size -= batch.size();
        self.next += batch.size();
        Some((batch.skip_checksum().into(), &self.path, position))
    }
}
