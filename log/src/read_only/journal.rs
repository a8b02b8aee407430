//! Checks the journal of a data directory that has no writer, without changing any file.
//!
//! It finds damage, and the records that a replay must restore. [`tail`](super::tail) reads those records.
//!
//! | State of the directory | Cost of a check |
//! |---|---|
//! | No journal, or a writer holds the lock | A few `stat` calls and a query of the lock |
//! | A journal without a writer | One scan of the journal and of the partition's journalled batches, which is cached |

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kseg_format::{Batches, Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, Entry, IoError, OpenHow};
use kseg_journal::Event;
use kseg_segment::{FileKind, Suffix, parse_file_name};

use super::event::ReadError;
use super::file::BufferedFile;
use super::hints::seek_offset;
use super::layout::SegmentFile;
use super::scanner::Scanner;
use super::tail::JournalView;
use crate::config::LogConfig;
use crate::config::topics_file::{TOPICS, Topics};
use crate::partition::journal::chunk::Chunk;
use crate::partition::journal::read_topic_id;
use crate::partition::journal::restore::{PENDING_FILE, PENDING_SIZE_MAX};
use crate::sync::StaticMutex;
use crate::topic_name::{DirKind, parse_dir_name};

/// The number of journals whose summaries are cached.
const CACHED: usize = 4;

static SUMMARIES: StaticMutex<VecDeque<Arc<Summary>>> = StaticMutex::new(VecDeque::new());

/// The path, length, modification time and first bytes of a file. A journal file starts with a random salt.
type Version = (PathBuf, u64, SystemTime, [u8; 32]);

/// Removes the first chunk from `entry`, unless it is malformed or has an invalid batch.
pub(crate) fn take_valid_chunk<'e>(entry: &mut &'e [u8]) -> Option<Chunk<'e>> {
    let mut rest = *entry;
    let chunk = Chunk::take(&mut rest)?;
    let mut walk = Batches::new(chunk.batches);
    let valid = walk.all(|batch| batch.is_ok_and(|batch| batch.verify().is_ok()));
    (valid && walk.position() == chunk.batches.len()).then(|| {
        *entry = rest;
        chunk
    })
}

/// The contents of a journal, without the batches.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    files: Vec<Version>,
    offsets: BTreeMap<(Uuid, i32), Range<Offset>>,
    /// The offsets between chunks, which were either synced in their segment or lost to damage.
    gaps: Vec<((Uuid, i32), Range<Offset>)>,
    /// The damaged files with the position of the damage, or the data directory for an entry with invalid contents.
    pub(crate) damage: Vec<(PathBuf, Option<u64>)>,
    /// The active segments that were found to be complete, by partition.
    complete: StaticMutex<BTreeMap<(Uuid, i32), Version>>,
}

impl Summary {
    /// Summarizes the journal in `root`. Returns `None` if there is none, or if a writer has the directory open.
    pub(crate) fn of_idle(backend: &dyn Backend, root: &Path) -> Result<Option<Arc<Summary>>, IoError> {
        if !kseg_journal::exists(backend, root)? || backend.names().is_locked(&root.join(".lock")) {
            return Ok(None);
        }
        Summary::of(backend, root)
    }

    /// Summarizes the journal in `root`, if there is one.
    pub(crate) fn of(backend: &dyn Backend, root: &Path) -> Result<Option<Arc<Summary>>, IoError> {
        let mut summary = Summary::default();
        for name in kseg_journal::FILE_NAMES {
            summary.files.extend(version(backend, &root.join(name))?);
        }
        if summary.files.is_empty() {
            return Ok(None);
        }
        if let Some(cached) = SUMMARIES.lock().iter().find(|cached| cached.files == summary.files) {
            return Ok(Some(Arc::clone(cached)));
        }
        kseg_journal::replay(backend, root, |event| {
            match event {
                Event::Entry(entry) if summary.add(entry) < entry.len() => {
                    summary.damage.push((root.to_owned(), None));
                    summary.damage.dedup();
                }
                Event::Damage { path, position, .. } => {
                    summary.damage.push((path.to_owned(), Some(position)))
                }
                _ => {}
            }
            Ok::<_, IoError>(())
        })?;
        let (summary, mut cache) = (Arc::new(summary), SUMMARIES.lock());
        cache.truncate(CACHED - 1);
        cache.push_front(Arc::clone(&summary));
        Ok(Some(summary))
    }

    /// Adds the leading valid chunks of `entry` and returns their length.
    fn add(&mut self, entry: &[u8]) -> usize {
        let mut rest = entry;
        while let Some(Chunk { topic_id, partition, offsets, .. }) = take_valid_chunk(&mut rest) {
            let all = self.offsets.entry((topic_id, partition)).or_insert(offsets.clone());
            self.gaps
                .extend((all.end < offsets.start).then_some(((topic_id, partition), all.end..offsets.start)));
            *all = all.start.min(offsets.start)..all.end.max(offsets.end);
        }
        entry.len() - rest.len()
    }

    /// Returns whether the journal has records of the partition in `folder`.
    pub(crate) fn covers(&self, backend: &dyn Backend, folder: &Path) -> bool {
        key(backend, folder).is_some_and(|key| self.offsets.contains_key(&key))
    }

    /// Returns the missing folders of registered topics that the journal has records for, with the offsets of those.
    pub(crate) fn lost_folders(&self, backend: &dyn Backend, root: &Path) -> Vec<(PathBuf, Range<Offset>)> {
        let Ok(topics) = Topics::read(backend, root, &LogConfig::default()) else { return Vec::new() };
        let names: BTreeMap<_, _> = topics.0.iter().map(|(name, topic)| (topic.id, name)).collect();
        let folders = self.offsets.iter().filter_map(|(&(id, index), offsets)| {
            let folder = root.join(TopicPartition::new(*names.get(&id)?, index).to_string());
            is_lost(backend, &folder, id).then(|| (folder, offsets.clone()))
        });
        folders.collect()
    }

    /// Returns the offset up to which a replay can restore the `missing` records of the partition in `folder`.
    pub(crate) fn restorable_end(&self, backend: &dyn Backend, folder: &Path, missing: &Missing) -> Offset {
        let (key, Range { start, end }) = (key(backend, folder), missing.offsets.clone());
        let gap = self.gaps.iter().find(|(owner, gap)| Some(*owner) == key && gap.end > start);
        if missing.position.is_none() { start } else { gap.map_or(end, |(_, gap)| gap.start.max(start)) }
    }

    /// Returns the journalled records that the partition in `folder` lacks.
    pub(crate) fn missing(&self, backend: &dyn Backend, folder: &Path) -> Result<Option<Missing>, IoError> {
        let Some((key, offsets)) = key(backend, folder).and_then(|key| self.offsets.get_key_value(&key))
        else {
            return Ok(None);
        };
        let active = active_segment(backend, folder)?;
        let seen = active.as_ref().map(|active| version(backend, &active.path)).transpose()?.flatten();
        if seen.is_some() && self.complete.lock().get(key) == seen.as_ref() {
            return Ok(None);
        }
        let missing = match Missing::find(backend, active.as_ref(), offsets) {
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

/// Returns whether a folder of the registered topic `id` is missing, although no store has begun to delete that topic.
pub(crate) fn is_lost(backend: &dyn Backend, folder: &Path, id: Uuid) -> bool {
    let (names, marker) = (backend.names(), format!("kseg-deleting-{id}"));
    let is_marker = |entry: &Entry| entry.name.as_encoded_bytes().starts_with(marker.as_bytes());
    matches!(names.stat(folder), Ok(None))
        && folder.parent().is_some_and(|root| names.list(root).is_ok_and(|all| !all.iter().any(is_marker)))
}

/// Journalled records that are not readable in their log.
#[derive(Clone, Debug)]
pub(crate) struct Missing {
    pub(crate) offsets: Range<Offset>,
    /// The base offset of the active segment.
    pub(crate) segment: Offset,
    /// The position of the first missing record in that segment, or `None` if there is damage before it.
    pub(crate) position: Option<u64>,
}

impl Missing {
    /// Checks only the active segment, because a log that uses the journal syncs a segment before it rolls.
    fn find(
        backend: &dyn Backend,
        active: Option<&SegmentFile>,
        journalled: &Range<Offset>,
    ) -> Result<Option<Missing>, IoError> {
        let segment = active.map_or(Offset::ZERO, |active| active.base);
        let (mut reached, mut position) = (segment, 0);
        if let Some(active) = active.filter(|_| segment < journalled.end) {
            let mut scanner = Scanner::new(BufferedFile::open(backend, &active.path)?);
            seek_offset(backend, &mut scanner, active, journalled.start)?;
            reached = scanner.skip_valid(segment, journalled.end)?;
            position = scanner.position();
        }
        let offsets = reached.max(journalled.start)..journalled.end;
        let position = (reached >= journalled.start).then_some(position);
        Ok((!offsets.is_empty()).then_some(Missing { offsets, segment, position }))
    }
}

/// The file that holds a partition's journalled records until its log can be opened.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) path: PathBuf,
    pub(crate) offsets: Range<Offset>,
    /// The valid start of the file, if the rest is damaged.
    pub(crate) salvaged: Option<Vec<u8>>,
}

impl Pending {
    pub(crate) fn read(backend: &dyn Backend, folder: &Path) -> Result<Option<Pending>, IoError> {
        let (path, mut summary) = (folder.join(PENDING_FILE), Summary::default());
        let Some(bytes) = backend.names().read(&path, PENDING_SIZE_MAX)? else { return Ok(None) };
        let len = summary.add(&bytes);
        let offsets = summary.offsets.into_values().next().unwrap_or_default();
        Ok(Some(Pending { path, offsets, salvaged: (len < bytes.len()).then(|| bytes[..len].to_vec()) }))
    }

    /// Returns the records in the file that the partition in `folder` lacks.
    pub(crate) fn missing(&self, backend: &dyn Backend, folder: &Path) -> Result<Option<Missing>, IoError> {
        Missing::find(backend, active_segment(backend, folder)?.as_ref(), &self.offsets)
    }
}

/// Returns the offsets that the journal has and the segments in `folder` lack, if there are any. A writer may be running.
pub fn only_in_journal(backend: &dyn Backend, folder: &Path) -> Result<Option<Range<Offset>>, IoError> {
    let Some(journalled) =
        JournalView::of_folder(folder).map(|view| view.poll(backend, folder)).transpose()?.flatten()
    else {
        return Ok(None);
    };
    match Missing::find(backend, active_segment(backend, folder)?.as_ref(), &journalled.offsets) {
        // A writer has deleted the segment.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        missing => Ok(missing?.map(|missing| missing.offsets)),
    }
}

/// Fails if a reader of the partition in `folder` would miss acknowledged records.
pub(super) fn check(backend: &dyn Backend, folder: &Path) -> Result<(), ReadError> {
    let Some((root, _)) = locate(folder) else { return Ok(()) };
    // Listing the folder reports a path that is not one.
    let pending = matches!(backend.names().stat(&folder.join(PENDING_FILE)), Ok(Some(_)));
    let reason = match Summary::of_idle(backend, &root)? {
        _ if pending => format!("acknowledged records are waiting in {PENDING_FILE}"),
        Some(summary) if !summary.damage.is_empty() => {
            "the journal is damaged, so acknowledged records may be missing".to_owned()
        }
        Some(summary) => match summary.missing(backend, folder)? {
            Some(missing) if summary.restorable_end(backend, folder, &missing) < missing.offsets.end => {
                let (first, last) = (missing.offsets.start, missing.offsets.end.get() - 1);
                format!("offsets {first} to {last} are only in the journal, and earlier ones are missing")
            }
            _ => return Ok(()),
        },
        None => return Ok(()),
    };
    Err(ReadError::ReplayNeeded { dir: folder.to_owned(), data_dir: root, reason })
}

/// Returns the data directory and the partition of `folder`, unless it is a deleted, stray or future copy.
pub(crate) fn locate(folder: &Path) -> Option<(PathBuf, TopicPartition)> {
    let split = |folder: &Path| {
        let name = parse_dir_name(folder.file_name()?.to_str()?).ok()?;
        let root = folder.parent().filter(|root| !root.as_os_str().is_empty()).unwrap_or(Path::new("."));
        Some((root.to_owned(), name))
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
pub(super) fn key(backend: &dyn Backend, folder: &Path) -> Option<(Uuid, i32)> {
    let (root, partition) = locate(folder)?;
    let stored = read_topic_id(backend, folder).ok().flatten();
    let listed =
        || Some(Topics::read(backend, &root, &LogConfig::default()).ok()?.0.get(&partition.topic)?.id);
    let id = stored.or_else(listed)?;
    Some((id, partition.partition))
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
    let mut start = [0; 32];
    match backend.open(path, OpenHow::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?.read_at(&mut start, 0)?,
    };
    Ok(Some((path.to_owned(), stat.len, stat.modified, start)))
}
