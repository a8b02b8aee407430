//! Checks the journal of a data directory that has no writer, without changing any file.
//!
//! It finds damage, and the records that a replay must restore. [`tail`](super::tail) reads those records.
//!
//! | State of the directory | Cost of a check |
//! |---|---|
//! | No journal, or a writer holds the lock | A few `stat` calls and a query of the lock |
//! | A journal without a writer | One scan of the journal and of the partition's journalled batches, which is cached |

mod backlog;
mod coverage;
mod damaged;
mod pending;

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kseg_format::{Batches, Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, IoError, OpenHow};
use kseg_journal::Event;
use kseg_segment::{FileKind, Suffix, parse_file_name};

pub use self::backlog::Backlog;
pub use self::coverage::Coverage;
pub(crate) use self::coverage::PlacedCoverage;
pub(super) use self::damaged::{DamagedFrames, Hidden};
pub use self::pending::PendingFile;
use super::event::ReadError;
use super::file::BufferedFile;
use super::hints::seek_offset;
use super::layout::SegmentFile;
use super::remains::examine;
use super::scanner::Scanner;
use super::snapshot::DirSnapshot;
use super::tail::JournalView;
use crate::error::Error;
use crate::files::chunk::{Chunk, ChunkKind};
use crate::files::config::topics_file::TOPICS;
use crate::files::dir_lock;
use crate::files::parked;
use crate::files::partition_metadata::read_topic_id;
use crate::inspect::read_only::remains::Remains;
use crate::kafka::topic_name::{DirKind, parse_dir_name};
use crate::own_files::{PENDING, parent_of};
use crate::sync::Mutex;
use crate::sync::env::ProcessLocal;

/// The number of journals whose summaries are cached.
const CACHED: usize = 4;

static SUMMARIES: ProcessLocal<Mutex<VecDeque<Arc<Summary>>>> = ProcessLocal::new(Mutex::default);

/// The path, length, modification time and first bytes of a file. A journal file starts with a random salt.
type Version = (PathBuf, u64, SystemTime, [u8; 32]);

/// Removes the first chunk from `entry`, unless it is malformed or has an invalid batch. Bare records become a batch.
pub(crate) fn take_valid_chunk<'e>(entry: &mut &'e [u8]) -> Option<Chunk<'e>> {
    let mut rest = *entry;
    let chunk = Chunk::take(&mut rest)?;
    if chunk.kind != ChunkKind::Bare {
        let mut walk = Batches::new(&chunk.batches);
        let is_valid = walk.all(|batch| batch.is_ok_and(|batch| batch.verify().is_ok()));
        if !is_valid || walk.position() != chunk.batches.len() {
            return None;
        }
    }

    chunk.with_batches().inspect(|_| *entry = rest)
}

/// Returns the partitions and offsets in an [`Event::LostEntry`], as far as its batches confirm them.
pub(crate) fn lost_chunks(mut entry: &[u8]) -> impl Iterator<Item = ((Uuid, i32), Range<Offset>)> {
    std::iter::from_fn(move || take_valid_chunk(&mut entry)).filter_map(|chunk| {
        let last = Batches::new(&chunk.batches).flatten().last()?;
        (last.next_offset() == chunk.offsets.end)
            .then_some(((chunk.topic_id, chunk.partition), chunk.offsets))
    })
}

/// An unreadable part of a journal.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Damage {
    /// The journal file, or the data directory for an entry with invalid contents.
    pub path: PathBuf,
    pub position: Option<u64>,
    /// Whether it is the last frame.
    pub is_last_frame: bool,
    /// Whether it is a last frame that a crash may have interrupted. An open drops it with a warning.
    pub may_be_torn: bool,
    /// Whether it may only be unwritten in a copy that was made while the file grew.
    pub(crate) may_be_unwritten: bool,
    /// Whether it is one completely written frame whose offsets are known.
    pub is_measured: bool,
}

impl Damage {
    /// Returns the damage that `event` reports, as far as the journal itself explains it.
    fn of(event: &Event<'_>) -> Option<Damage> {
        let at = |path: &Path, position| Damage {
            path: path.to_owned(),
            position: Some(position),
            ..Damage::default()
        };
        match *event {
            Event::Damage { path, position, ends_early, is_last_frame: false, .. } => {
                Some(Damage { may_be_unwritten: ends_early, ..at(path, position) })
            }
            Event::InvalidLastFrame { path, position, was_complete, may_be_torn, .. } => Some(Damage {
                is_last_frame: true,
                may_be_torn,
                may_be_unwritten: !was_complete,
                ..at(path, position)
            }),
            _ => None,
        }
    }

    /// Rules out a torn write if the manifest in `root` shows that the frame was committed.
    fn check_claim(&mut self, backend: &dyn Backend, root: &Path) -> Result<(), IoError> {
        let Some(position) = self.position.filter(|_| self.may_be_torn) else { return Ok(()) };
        let mark = match DirSnapshot::load(backend, root) {
            Ok(snapshot) => snapshot.stored.manifest.journal,
            Err(Error::Io(error)) => return Err(error),
            // Every caller loads the snapshot too, and reports this.
            Err(_) => None,
        };

        if let Some(mark) = mark {
            self.may_be_torn = !mark.covers(backend, &self.path, position)?;
        }
        Ok(())
    }

    /// Returns the frame that `event` reports about the journal in `root`, if it was committed and is unreadable.
    pub(crate) fn lost_frame(
        backend: &dyn Backend,
        root: &Path,
        event: &Event<'_>,
    ) -> Result<Option<Damage>, IoError> {
        let Some(mut damage) = Damage::of(event) else { return Ok(None) };
        damage.check_claim(backend, root)?;
        Ok((!damage.may_be_torn).then_some(damage))
    }
}

/// The contents of a journal, without the batches.
#[derive(Debug, Default)]
pub struct Summary {
    files: Vec<Version>,
    partitions: BTreeMap<(Uuid, i32), Coverage>,
    pub damage: Vec<Damage>,
    /// The active segments that were found to be complete, by partition.
    complete: Mutex<BTreeMap<(Uuid, i32), Version>>,
}

impl Summary {
    /// Summarizes the journal in `root`. Returns `None` if there is none, or if a writer has the directory open.
    pub fn of_idle(backend: &dyn Backend, root: &Path) -> Result<Option<Arc<Summary>>, IoError> {
        if !kseg_journal::exists(backend, root)? || dir_lock::is_locked(backend.names(), root) {
            return Ok(None);
        }
        Summary::of(backend, root)
    }

    /// Summarizes the journal in `root`, if there is one.
    pub fn of(backend: &dyn Backend, root: &Path) -> Result<Option<Arc<Summary>>, IoError> {
        let mut files = Vec::new();
        for name in kseg_journal::internal::FILE_NAMES {
            files.extend(version(backend, &root.join(name))?);
        }
        if files.is_empty() {
            return Ok(None);
        }
        if DirSnapshot::load(backend, root).is_ok_and(|snapshot| snapshot.ignores_journal()) {
            return Ok(None);
        }

        let summaries = SUMMARIES.get();
        if let Some(cached) = summaries.lock().iter().find(|cached| cached.files == files) {
            return Ok(Some(Arc::clone(cached)));
        }
        let summary = Summary { files, ..Summary::scan(backend, root)? };
        let summary = Arc::new(summary);

        let mut cache = summaries.lock();
        cache.truncate(CACHED - 1);
        cache.push_front(Arc::clone(&summary));
        Ok(Some(summary))
    }

    /// Summarizes the journal in `root` without the cache.
    pub(crate) fn scan(backend: &dyn Backend, root: &Path) -> Result<Summary, IoError> {
        let mut summary = Summary::default();
        kseg_journal::replay(backend, root, |event| {
            summary.add(root, event);
            Ok::<_, IoError>(())
        })?;

        summary.partitions.retain(|_, coverage| !coverage.is_empty());
        summary.damage.dedup();
        for damage in &mut summary.damage {
            damage.check_claim(backend, root)?;
        }
        Ok(summary)
    }

    fn add(&mut self, root: &Path, event: Event<'_>) {
        match event {
            Event::Entry(mut entry) => {
                while let Some(chunk) = take_valid_chunk(&mut entry) {
                    self.partitions.entry((chunk.topic_id, chunk.partition)).or_default().apply(&chunk, ());
                }
                if !entry.is_empty() {
                    self.damage.push(Damage { path: root.to_owned(), ..Damage::default() });
                }
            }
            Event::LostEntry(entry) => {
                let Some(damage) = self.damage.last_mut() else { return };
                for (key, offsets) in lost_chunks(entry) {
                    self.partitions.entry(key).or_default().add_lost(offsets);
                    damage.is_measured = true;
                }
            }
            other => self.damage.extend(Damage::of(&other)),
        }
    }

    /// Returns whether the journal has damage that makes an open fail.
    pub(crate) fn needs_repair(&self) -> bool {
        self.damage.iter().any(|damage| !damage.may_be_torn)
    }

    /// Returns the offsets that the journal has for the partition in `folder`.
    pub fn coverage(&self, backend: &dyn Backend, folder: &Path) -> Result<Option<&Coverage>, IoError> {
        Ok(key(backend, folder)?.and_then(|key| self.partitions.get(&key)))
    }

    /// Returns the missing folders of registered topics that the journal has records for, with the offsets of those.
    pub fn lost_folders(&self, backend: &dyn Backend, root: &Path) -> Vec<(PathBuf, &Coverage)> {
        let Ok(snapshot) = DirSnapshot::load(backend, root) else { return Vec::new() };
        let topics =
            snapshot.topics().into_iter().flatten().filter(|(name, _)| !snapshot.is_being_deleted(name));
        let names: BTreeMap<_, _> = topics.map(|(name, topic)| (topic.id, name)).collect();
        let folders = self.partitions.iter().filter_map(|(&(id, index), coverage)| {
            let folder = root.join(TopicPartition::new(*names.get(&id)?, index).to_string());
            matches!(backend.names().stat(&folder), Ok(None)).then_some((folder, coverage))
        });
        folders.collect()
    }

    /// Returns the journalled records that the partition in `folder` lacks.
    pub fn missing(&self, backend: &dyn Backend, folder: &Path) -> Result<Option<Missing>, IoError> {
        let Some((key, coverage)) = key(backend, folder)?.and_then(|key| self.partitions.get_key_value(&key))
        else {
            return Ok(None);
        };
        let active = active_segment(backend, folder)?;
        let seen = active.as_ref().map(|active| version(backend, &active.path)).transpose()?.flatten();
        if seen.is_some() && self.complete.lock().get(key) == seen.as_ref() {
            return Ok(None);
        }
        let missing = match Missing::find(backend, active.as_ref(), coverage) {
            // A writer has deleted the segment.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            missing => missing?,
        };
        if missing.is_none() {
            self.complete.lock().extend(seen.map(|seen| (*key, seen)));
            return Ok(None);
        }
        // If the backend cannot query locks, a writer may have truncated the log. It rewrites the journal first.
        for file in &self.files {
            if version(backend, &file.0)?.as_ref() != Some(file) {
                return Ok(None);
            }
        }
        Ok(missing)
    }
}

/// Journalled records that are not readable in their log.
#[derive(Clone, Debug)]
pub struct Missing {
    pub offsets: Range<Offset>,
    /// The base offset of the active segment.
    pub segment: Offset,
    /// The position of the first missing record in that segment, if the journal has all records from there on.
    pub position: Option<u64>,
    /// Whether the log also has or had durable records after its valid batches that the journal lacks.
    needs_repair: bool,
}

impl Missing {
    /// Checks only the active segment, because a log that uses the journal syncs a segment before it rolls.
    fn find(
        backend: &dyn Backend,
        active: Option<&SegmentFile>,
        coverage: &Coverage,
    ) -> Result<Option<Missing>, IoError> {
        let journalled = coverage.offsets();
        let segment = active.map_or(Offset::ZERO, |active| active.base);
        let (mut reached, mut position) = (segment, 0);
        let mut remains = Remains::default();
        if let Some(active) = active.filter(|_| segment < journalled.end) {
            let mut scanner = Scanner::new(BufferedFile::open(backend, &active.path)?);
            seek_offset(backend, &mut scanner, active, journalled.start)?;
            reached = scanner.skip_valid(segment, journalled.end)?;
            position = scanner.position;
            if reached < journalled.end {
                remains = examine(&mut scanner, reached, coverage)?;
            }
        }

        let offsets = reached.max(journalled.start)..journalled.end;
        let needs_repair = remains.is_durable() || reached < coverage.last_run().start;
        let is_replaced = remains.end <= reached || (!needs_repair && remains.end <= journalled.end);
        let position = (reached >= journalled.start && is_replaced).then_some(position);
        Ok((!offsets.is_empty()).then_some(Missing { offsets, segment, position, needs_repair }))
    }
}

/// Returns the offset after the valid batches at the start of the active segment in `folder`, if there is one.
pub fn valid_end(backend: &dyn Backend, folder: &Path) -> Result<Option<Offset>, IoError> {
    let Some(active) = active_segment(backend, folder)? else { return Ok(None) };
    let mut scanner = Scanner::new(BufferedFile::open(backend, &active.path)?);
    scanner.skip_valid(active.base, Offset::new(i64::MAX)).map(Some)
}

/// Returns the offsets that the journal has and the segments in `folder` lack, if there are any. A writer may be running.
pub fn only_in_journal(backend: &dyn Backend, folder: &Path) -> Result<Option<Range<Offset>>, IoError> {
    let Some(journalled) = JournalView::poll_folder(backend, folder)?.journalled else {
        let Some(pending) = PendingFile::read(backend, folder)? else { return Ok(None) };
        return Ok(pending.missing(backend, folder)?.map(|missing| missing.offsets));
    };
    let mut coverage = Coverage::default();
    coverage.add(journalled.offsets, ());
    match Missing::find(backend, active_segment(backend, folder)?.as_ref(), &coverage) {
        // A writer has deleted the segment.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        missing => Ok(missing?.map(|missing| missing.offsets)),
    }
}

/// Fails if a reader of the partition in `folder` would miss acknowledged records.
pub(super) fn check(backend: &dyn Backend, folder: &Path) -> Result<(), ReadError> {
    let Some((root, _)) = locate(folder) else { return Ok(()) };
    // Listing the folder reports a path that is not one.
    if matches!(backend.names().stat(&folder.join(PENDING)), Ok(Some(_))) {
        return Err(waiting_records(folder, &root, PENDING.as_ref()));
    }
    check_frames(backend, folder)
}

/// Works like [`check`] for a reader that has the partition's pending file.
pub(super) fn check_frames(backend: &dyn Backend, folder: &Path) -> Result<(), ReadError> {
    let Some((root, partition)) = locate(folder) else { return Ok(()) };
    let awaits_folder = || {
        DirSnapshot::load(backend, &root)
            .is_ok_and(|dir| dir.is_used(&partition) && dir.awaits_folder(backend, &partition))
    };
    let reason = match Summary::of_idle(backend, &root)? {
        Some(_) if awaits_folder() => {
            "the topic is new, and a crash has left it only in the journal".to_owned()
        }
        Some(summary) if summary.needs_repair() => {
            "the journal is damaged, so acknowledged records may be missing".to_owned()
        }
        Some(summary) => match summary.missing(backend, folder)? {
            Some(missing) if missing.needs_repair => {
                let (first, last) = (missing.offsets.start, missing.offsets.end.get() - 1);
                format!(
                    "offsets {first} to {last} are only in the journal, and other ones are missing or damaged"
                )
            }
            _ => return Ok(()),
        },
        None => return Ok(()),
    };
    Err(ReadError::ReplayNeeded { dir: folder.to_owned(), data_dir: root, reason, has_writer: false })
}

/// Reports that a reader at `offset` in `folder` needs a `hidden` change. Without a writer, [`check`] decides.
pub(super) fn check_needed_frame(
    backend: &dyn Backend,
    folder: &Path,
    hidden: Hidden,
    offset: Offset,
) -> Result<(), ReadError> {
    let Some(((root, _), frame)) = locate(folder).zip(hidden.frame) else { return Ok(()) };
    if dir_lock::is_locked(backend.names(), &root) {
        let reason = format!(
            "cannot read offset {offset}, because {} is damaged at position {}",
            frame.file_name(),
            frame.position()
        );
        return Err(ReadError::ReplayNeeded {
            dir: folder.to_owned(),
            data_dir: root,
            reason,
            has_writer: true,
        });
    }

    check(backend, folder)?;
    // A clean shutdown since the poll has moved the change to the folder.
    if !matches!(Summary::of(backend, &root), Ok(Some(_))) {
        return Err(ReadError::Changed { path: root });
    }
    Ok(())
}

/// Fails if records of the partition in `folder` wait in the data directory, because it has lost a file.
pub(super) fn check_parked(backend: &dyn Backend, folder: &Path) -> Result<(), ReadError> {
    let Some(((root, _), (id, index))) = locate(folder).zip(key(backend, folder)?) else { return Ok(()) };
    let path = parked::path(&root, id, index);
    backend.names().stat(&path)?.map_or(Ok(()), |_| Err(waiting_records(folder, &root, &path)))
}

/// Returns the error for the partition in `folder`, whose journalled records a replay has moved to `file`.
pub(super) fn waiting_records(folder: &Path, root: &Path, file: &Path) -> ReadError {
    let reason = format!("acknowledged records are waiting in {}", file.display());
    ReadError::ReplayNeeded { dir: folder.to_owned(), data_dir: root.to_owned(), reason, has_writer: false }
}

/// Returns the data directory and the partition of `folder`, unless it is a deleted, stray or future copy.
pub fn locate(folder: &Path) -> Option<(PathBuf, TopicPartition)> {
    let split = |folder: &Path| {
        let name = parse_dir_name(folder.file_name()?.to_str()?).ok()?;
        Some((parent_of(folder).to_owned(), name))
    };
    // A path such as `.` or a symbolic link can hide the partition or its store. A store can also link to a folder elsewhere.
    let is_in_store = |(root, _): &(PathBuf, _)| root.join(TOPICS).exists();
    let (given, resolved) = (split(folder), || split(&folder.canonicalize().ok()?));
    let (root, (partition, kind)) = match given {
        Some(given) if folder.is_symlink() && !is_in_store(&given) => {
            resolved().filter(is_in_store).unwrap_or(given)
        }
        Some(given) => given,
        None => resolved()?,
    };
    (kind == DirKind::Current).then_some((root, partition))
}

/// Returns the topic id and partition number under which the journal stores the records of `folder`.
///
/// The list of topics replaces an unreadable id file. A lack of descriptors or memory is an error, because the journal
/// would seem to have no records for the folder.
pub(super) fn key(backend: &dyn Backend, folder: &Path) -> Result<Option<(Uuid, i32)>, IoError> {
    let Some((root, partition)) = locate(folder) else { return Ok(None) };

    let mut id = none_if_unreadable(read_topic_id(backend, folder))?;
    if id.is_none() {
        id = none_if_unreadable(listed_id(backend, &root, &partition.topic))?;
    }
    Ok(id.map(|id| (id, partition.partition)))
}

fn listed_id(backend: &dyn Backend, root: &Path, topic: &str) -> Result<Option<Uuid>, Error> {
    Ok(DirSnapshot::load(backend, root)?.topics()?.get(topic).map(|topic| topic.id))
}

fn none_if_unreadable(id: Result<Option<Uuid>, Error>) -> Result<Option<Uuid>, IoError> {
    match id {
        Err(Error::Io(error)) if error.is_resource_limit() => Err(error),
        id => Ok(id.ok().flatten()),
    }
}

fn active_segment(backend: &dyn Backend, folder: &Path) -> Result<Option<SegmentFile>, IoError> {
    let segments = backend.names().list(folder)?.into_iter().filter_map(|entry| {
        let name = parse_file_name(entry.name.to_str()?)?;
        let path = folder.join(entry.name);
        let segment = SegmentFile { base: name.offset, next_base: None, path, size: entry.len };
        (name.kind == FileKind::Log && name.suffix == Suffix::None).then_some(segment)
    });
    Ok(segments.max_by_key(|segment| segment.base))
}

fn version(backend: &dyn Backend, path: &Path) -> Result<Option<Version>, IoError> {
    let Some(stat) = backend.names().stat(path)? else { return Ok(None) };
    Ok(first_bytes(backend, path)?.map(|start| (path.to_owned(), stat.len, stat.modified, start)))
}

/// Returns the start of the file at `path`, if it exists.
pub(super) fn first_bytes(backend: &dyn Backend, path: &Path) -> Result<Option<[u8; 32]>, IoError> {
    let mut start = [0; 32];
    match backend.open(path, OpenHow::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?.read_at(&mut start, 0)?,
    };
    Ok(Some(start))
}
