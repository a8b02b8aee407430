//! The source for a store that is closed, has crashed, or is open in another process.
//!
//! The cut is the state at the moment when the journal is read:
//!
//! 1. Read the start offsets, and then the ends of the segments, with that of the positions first.
//! 2. Read the journal. A transaction reaches it before any segment, so it completes each one that those ends divide.
//! 3. Read the ends again. Records that bypass the journal may precede journalled records and positions.
//! 4. Leave out whatever these ends include of later journal entries, which could be part of a transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use kseg_format::checkpoint_files::RECOVERY_POINTS;
use kseg_format::{Batches, Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, Kind, OpenHow, RawFile};
use kseg_log::file_scan::SegmentFile;
use kseg_log::file_scan::image::{self, BatchRuns, Chunk, JournalView, Offloaded, Run};
use kseg_log::{
    ConfigResolver, ConfigSources, DirKind, OffsetCheckpoint, ReadError, check_topic_name, parse_dir_name,
};

use super::cut::{Cut, Listing, Source, Span};
use super::manifest::TopicEntry;
use super::pins::Pins;
use super::{Failure, commit};
use crate::sync::sleep;
use crate::topics::catalog::EXTRA_FOLDER;
use crate::topics::deletion_marker;
use crate::topics::positions::{self, Overflow};
use crate::{Backend, Error, Result};

/// The pause before a scan is repeated, in which a writer can finish its commit.
const PAUSE: Duration = Duration::from_millis(10);
/// The time for which a writer must change nothing for its missing records to count as lost.
const STALL: Duration = Duration::from_secs(1);

const DAMAGED_JOURNAL: &str = "the journal is damaged, so acknowledged records may be missing";

/// A topic id and a partition number.
type Key = (Uuid, i32);

/// A data directory that is read without a lock.
pub struct Directory {
    backend: Arc<dyn Backend>,
    path: PathBuf,
    /// The previous scan, with the journal, and the time when it first had that result.
    previous: Option<(Cut, Instant)>,
    /// The offsets up to which earlier scans have checked the segments, so that the next one is short.
    checked: BTreeMap<Key, Offset>,
    /// The start offsets in the latest scan. A partition whose start has moved gets pinned.
    starts: BTreeMap<TopicPartition, Offset>,
    pins: Pins,
    accepts_damage: bool,
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Directory").field(&self.path).finish()
    }
}

impl Directory {
    /// Fails unless the directory is a store.
    pub fn open(backend: Arc<dyn Backend>, path: &Path) -> Result<Directory> {
        let refuse = |reason| Err(Error::invalid(format!("{}: {reason}", path.display())));
        if commit::is_unfinished(&*backend, path)? {
            return refuse("the directory is an unfinished backup");
        }
        let resolver = ConfigResolver::read(&*backend, path, &ConfigSources::default())?;
        resolver.check_unique_ids(path)?;
        if resolver.is_broker_dir() {
            return refuse("the directory belongs to a Kafka broker; only a store can be backed up");
        }
        Ok(Directory::new(backend, path))
    }

    /// Works like [`open`](Self::open) without its checks.
    pub fn new(backend: Arc<dyn Backend>, path: &Path) -> Directory {
        Directory {
            backend,
            path: path.to_owned(),
            previous: None,
            checked: BTreeMap::new(),
            starts: BTreeMap::new(),
            pins: Pins::default(),
            accepts_damage: false,
        }
    }

    /// Makes a cut include the offsets that are known to be lost, instead of failing.
    #[must_use]
    pub fn accept_damage(self) -> Directory {
        Directory { accepts_damage: true, ..self }
    }

    fn changed(&self) -> Failure {
        Failure::Changed(self.path.clone())
    }

    /// Returns the topics that are not being deleted, with empty partitions.
    pub fn topics(&self) -> Result<Cut> {
        let registered = image::topics(&*self.backend, &self.path)?;
        let entries = self.backend.names().list(&self.path).map_err(Error::storage)?;
        let names = |kind| {
            entries.iter().filter(move |entry| entry.kind == kind).filter_map(|entry| entry.name.to_str())
        };
        let mut cut = Cut::default();
        for (name, topic) in registered {
            let indexes = 0..if topic.id == Uuid::ZERO { 0 } else { topic.partitions };
            cut.partitions.extend(indexes.map(|index| (TopicPartition::new(&*name, index), Span::default())));
            let (id, partitions, config) = (topic.id, topic.partitions.unsigned_abs(), topic.config);
            cut.topics.insert(name, TopicEntry { id, partitions, config, registered: true });
        }
        for folder in names(Kind::Dir) {
            let Ok((partition, DirKind::Current)) = parse_dir_name(folder) else { continue };
            if check_topic_name(&partition.topic).is_err() || cut.partitions.contains_key(&partition) {
                continue;
            }
            let id = image::topic_id(&*self.backend, &self.path.join(folder))?.unwrap_or(Uuid::ZERO);
            let unregistered = TopicEntry { id, partitions: 0, config: BTreeMap::new(), registered: false };
            let topic = cut.topics.entry(partition.topic.clone()).or_insert(unregistered);
            topic.partitions = topic.partitions.max(partition.partition.unsigned_abs() + 1);
            cut.partitions.insert(partition, Span::default());
        }
        let markers: BTreeSet<_> =
            names(Kind::File).filter(|file| deletion_marker::is_marker(file)).collect();
        cut.topics.retain(|name, topic| !markers.contains(&*deletion_marker::name(name, topic.id)));
        cut.partitions.retain(|partition, _| cut.topics.contains_key(&partition.topic));
        Ok(cut)
    }

    /// Fails if a folder is beyond its topic's partition count. A higher count in a copy would move keys to other partitions.
    fn check_counts(&self, cut: &Cut) -> Result<(), Failure> {
        let registered = image::topics(&*self.backend, &self.path).map_err(Error::from)?;
        let is_extra = |partition: &&TopicPartition| {
            let found = cut.topics[&partition.topic].id;
            let topic =
                registered.get(&partition.topic).filter(|topic| topic.id == found && found != Uuid::ZERO);
            topic.is_some_and(|topic| partition.partition >= topic.partitions)
        };
        let Some(extra) = cut.partitions.keys().find(is_extra) else { return Ok(()) };
        Err(Error::invalid(format!("{}: {EXTRA_FOLDER}", self.path.join(extra.to_string()).display())).into())
    }

    /// Returns the start offset and segments of a partition. One that is not completely created has no segments.
    fn layout(&self, partition: &TopicPartition) -> Result<(Offset, Vec<SegmentFile>), Failure> {
        match image::layout(&self.backend, &self.path.join(partition.to_string())) {
            Ok(layout) => Ok(layout),
            Err(ReadError::Log(kseg_log::Error::NotADirectory { .. })) => Ok((Offset::ZERO, Vec::new())),
            Err(error) => Err(Failure::of_reader(error)),
        }
    }

    /// Returns the offset after the last valid record of a partition, and whether it has a segment.
    pub fn end(&self, partition: &TopicPartition, intact: Offset) -> Result<(Offset, bool), Failure> {
        let (start, segments) = self.layout(partition)?;
        let Some(active) = segments.last() else { return Ok((start, false)) };
        let end = image::valid_end(&*self.backend, active, intact).map_err(Failure::of_source)?;
        Ok((end.max(start), true))
    }

    /// Returns the offset after the valid batches that follow damage at `end` in the active segment, or else `end`.
    pub fn end_after_damage(&self, partition: &TopicPartition, end: Offset) -> Result<Offset, Failure> {
        let Some(active) = self.layout(partition)?.1.pop() else { return Ok(end) };
        image::end_after_damage(&*self.backend, &active, end).map_err(Failure::of_source)
    }

    /// Returns a value that changes if the journal loses an entry.
    fn journal_version(&self) -> Result<(Vec<[u8; 32]>, Option<SystemTime>)> {
        let headers = image::journal_version(&*self.backend, &self.path).map_err(Error::storage)?;
        // A journal can also come and go.
        let root = self.backend.names().stat(&self.path).map_err(Error::storage)?;
        let modified = root.filter(|_| headers.is_empty()).map(|root| root.modified);
        Ok((headers, modified))
    }

    /// Reads the topics and what their segments hold. Also returns the offsets that were durable before.
    fn scan_segments(&mut self) -> Result<(Cut, BTreeMap<TopicPartition, Offset>), Failure> {
        let mut cut = self.topics()?;
        self.check_counts(&cut)?;
        let mut durable = OffsetCheckpoint::new(self.path.join(RECOVERY_POINTS))
            .read(self.backend.names())
            .map_err(Error::from)?;
        durable.retain(|partition, _| cut.partitions.contains_key(partition));
        self.pins = Pins::default();
        let mut moving = BTreeSet::new();
        for (partition, span) in &mut cut.partitions {
            let (start, segments) = self.layout(partition)?;
            span.start = start;
            let folder = self.path.join(partition.to_string());
            span.offloaded = Offloaded::read(&*self.backend, &folder).map_err(Error::from)?;
            if self.starts.insert(partition.clone(), start).is_some_and(|before| before != start) {
                self.pins.add(&*self.backend, partition, &segments);
                moving.insert(partition.clone());
            }
        }
        cut.overflow = Overflow::read(self.backend.clone(), &self.path)?;
        let (internal, others): (Vec<_>, Vec<_>) =
            cut.partitions.iter_mut().partition(|(partition, _)| partition.topic == positions::TOPIC);
        let mut absent = BTreeSet::new();
        for (partition, span) in internal.into_iter().chain(others) {
            let key = (cut.topics[&partition.topic].id, partition.partition);
            let intact = self.checked.get(&key).max(durable.get(partition)).copied().unwrap_or_default();
            let (end, exists) = self.end(partition, intact)?;
            self.checked.extend((key.0 != Uuid::ZERO).then_some((key, end)));
            (span.stored_end, span.end) = (end, end);
            if moving.contains(partition) {
                let (_, segments) = self.layout(partition)?;
                self.pins.add(&*self.backend, partition, &segments);
            }
            absent.extend((!exists).then_some(&partition.topic));
        }
        // A position that has left the table would hide a newer one, and a deleted topic would look empty.
        let overflow = Overflow::read(self.backend.clone(), &self.path)?;
        let now = if absent.is_empty() { None } else { Some(self.topics()?.topics) };
        if !cut.overflow.keys().all(|key| overflow.contains_key(key))
            || now.is_some_and(|now| absent.iter().any(|&name| now.get(name) != cut.topics.get(name)))
        {
            return Err(self.changed());
        }
        Ok((cut, durable))
    }

    fn scan(&mut self) -> Result<Cut, Failure> {
        let version = self.journal_version()?;
        let (mut cut, durable) = self.scan_segments()?;
        let key = |partition: &TopicPartition| (cut.topics[&partition.topic].id, partition.partition);
        let (mut replay, mut intact) = (Replay::default(), true);
        for (partition, span) in cut.partitions.iter().filter(|(partition, _)| key(partition).0 != Uuid::ZERO)
        {
            replay.tails.insert(key(partition), Tail { end: span.end, batches: Vec::new() });
            let folder = self.path.join(partition.to_string());
            intact &= image::read_pending(&*self.backend, &folder, |entry| replay.add(entry))
                .map_err(Failure::of_source)?;
        }
        intact &= image::read_journal(&*self.backend, &self.path, |entry| replay.add(entry))
            .map_err(Failure::of_source)?;
        let mut gaps = BTreeSet::new();
        if !version.0.is_empty() || replay.tails.values().any(|tail| !tail.batches.is_empty()) {
            gaps = self.add_journal(&mut cut, replay)?;
        }
        if self.journal_version()? != version {
            return Err(self.changed());
        }
        let is_short = |(partition, span): &(&TopicPartition, &Span)| {
            span.end < span.start
                || durable.get(partition).is_some_and(|&point| span.end < point)
                || gaps.contains(*partition)
        };
        if intact && !cut.partitions.iter().any(|entry| is_short(&entry)) {
            return Ok(cut);
        }
        let Some((_, since)) = self.previous.as_ref().filter(|previous| previous.0 == cut) else {
            self.previous = Some((cut, Instant::now()));
            return Err(self.changed());
        };
        if since.elapsed() < STALL && self.is_locked() {
            return Err(self.changed());
        }
        if self.accepts_damage {
            for (partition, span) in &mut cut.partitions {
                span.expected_end = durable.get(partition).copied().unwrap_or_default();
                if span.journalled.is_empty() {
                    // Intact batches may follow the damage.
                    span.end = span.end.max(span.expected_end);
                    span.stored_end = span.end;
                }
            }
            let damage = (!intact).then(|| format!("{}: {DAMAGED_JOURNAL}", self.path.display()));
            return Ok(Cut { damage, ..cut });
        }
        let problem = match cut.partitions.iter().find(is_short).filter(|_| intact) {
            Some((partition, span)) => format!("{partition} lacks durable records from offset {}", span.end),
            None => DAMAGED_JOURNAL.to_owned(),
        };
        Err(Error::with_kind(
            crate::ErrorKind::Corrupt,
            format!("{}: {problem}; run `kseg repair`", self.path.display()),
        )
        .into())
    }

    /// Extends the partitions of `cut` with the journal. Returns those that lack records before a journalled batch.
    fn add_journal(
        &mut self,
        cut: &mut Cut,
        mut replay: Replay,
    ) -> Result<BTreeSet<TopicPartition>, Failure> {
        self.add_new_partitions(cut, &replay)?;
        let mut parts = Vec::new();
        for (partition, span) in &mut cut.partitions {
            let key = (cut.topics[&partition.topic].id, partition.partition);
            let tail = replay.tails.remove(&key).unwrap_or(Tail { end: span.end, batches: Vec::new() });
            span.stored_end = self.end(partition, span.stored_end)?.0.max(span.stored_end);
            if self.pins.has(partition) {
                let (_, segments) = self.layout(partition)?;
                self.pins.add(&*self.backend, partition, &segments);
            }
            parts.push((key, tail));
        }
        let journal = JournalView::new(&self.path);
        let ends: Vec<_> = parts.iter().map(|(key, tail)| (*key, tail.end)).collect();
        let later = journal.first_starts(&*self.backend, &ends).map_err(Failure::of_source)?;
        let mut gaps = BTreeSet::new();
        for (((partition, span), (_, tail)), later) in cut.partitions.iter_mut().zip(parts).zip(later) {
            // A newer position could be ahead of its records.
            let limit = if partition.topic == positions::TOPIC { Some(tail.end) } else { later };
            if let Some(limit) = limit.filter(|&limit| limit < span.stored_end) {
                self.end_at(partition, span, limit)?;
                continue;
            }
            let (mut journalled, mut end) = (Vec::new(), span.stored_end);
            for batch in
                Batches::new(&tail.batches).flatten().filter(|batch| batch.next_offset() > span.stored_end)
            {
                if batch.base_offset().is_some_and(|base| base != end) {
                    gaps.insert(partition.clone());
                }
                journalled.extend_from_slice(batch.as_bytes());
                end = batch.next_offset();
            }
            (span.end, span.journalled) = (end, journalled.into());
        }
        if cut.partitions.values().any(|span| !span.journalled.is_empty()) {
            // The store must not reuse these offsets after a power loss.
            journal.sync(&*self.backend).map_err(Error::storage)?;
        }
        Ok(gaps)
    }

    /// Adds the journalled topics and partitions that were created after the listing, which a transaction may include.
    fn add_new_partitions(&self, cut: &mut Cut, replay: &Replay) -> Result<(), Failure> {
        if replay.unknown.is_empty() {
            return Ok(());
        }
        let now = self.topics()?;
        for partition in now.partitions.into_keys() {
            let topic = &now.topics[&partition.topic];
            if !replay.unknown.contains(&topic.id)
                || cut.partitions.contains_key(&partition) && cut.topics[&partition.topic].id == topic.id
            {
                continue;
            }
            if cut.topics.insert(partition.topic.clone(), topic.clone()).is_some_and(|old| old.id != topic.id)
            {
                return Err(self.changed());
            }
            let (start, _) = self.layout(&partition)?;
            cut.partitions
                .insert(partition, Span { start, stored_end: start, end: start, ..Span::default() });
        }
        Ok(())
    }

    /// Lowers the end of `span` to `end`, which may be inside a batch of the segments.
    fn end_at(&self, partition: &TopicPartition, span: &mut Span, end: Offset) -> Result<(), Failure> {
        let (_, segments) = self.layout(partition)?;
        let file = segments.into_iter().rfind(|file| file.base <= end).ok_or_else(|| self.changed())?;
        let segment = (file.base, file.path);
        let found = image::find_batch(&*self.backend, &segment, end).map_err(Failure::of_source)?;
        let base = found.and_then(|(_, header)| header.base_offset()).ok_or_else(|| self.changed())?.min(end);
        (span.stored_end, span.end) = (base, end);
        if base < end {
            let file = self.backend.open(&segment.1, OpenHow::Read).map_err(Failure::of_source)?;
            let runs = BatchRuns::seek(&*self.backend, file, &segment, base..end);
            let run = runs.and_then(|mut runs| runs.next(&mut Vec::new())).map_err(Failure::of_source)?;
            let Some(Run::Batches(batches)) = run else { return Err(self.changed()) };
            span.journalled = batches;
        }
        Ok(())
    }
}

/// The records that the journal has beyond the scanned ends.
#[derive(Default)]
struct Replay {
    tails: BTreeMap<Key, Tail>,
    /// The topic ids of the partitions that it has records of, but that were not listed.
    unknown: BTreeSet<Uuid>,
}

struct Tail {
    end: Offset,
    batches: Vec<u8>,
}

impl Replay {
    fn add(&mut self, entry: &[Chunk<'_>]) {
        for chunk in entry {
            let tail = self.tails.entry(chunk.key).or_insert_with(|| {
                self.unknown.insert(chunk.key.0);
                Tail { end: Offset::ZERO, batches: Vec::new() }
            });
            for batch in Batches::new(chunk.batches).flatten() {
                if batch.next_offset() > tail.end {
                    tail.batches.extend_from_slice(batch.as_bytes());
                    tail.end = batch.next_offset();
                }
            }
        }
    }
}

impl Source for Directory {
    fn shared_backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    fn path(&self) -> &Path {
        &self.path
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        let mut cut = self.scan().inspect_err(|_| sleep(PAUSE))?;
        if self.accepts_damage && !self.is_locked() {
            for (partition, span) in &mut cut.partitions {
                span.expected_end = span.expected_end.max(self.end_after_damage(partition, span.stored_end)?);
            }
        }
        Ok(cut)
    }

    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure> {
        let (start, segments) = self.layout(partition)?;
        let folder = self.path.join(partition.to_string());
        let found = image::topic_id(&*self.backend, &folder).map_err(Error::from)?;
        if id != Uuid::ZERO && found.is_some_and(|found| found != id) {
            return Err(Failure::Changed(folder));
        }
        // The pinned segments reach the end of the cut.
        let mut listed = self.pins.segments(partition);
        let last = listed.last().map(|last| last.0);
        listed.extend(
            segments.into_iter().filter(|file| Some(file.base) > last).map(|file| (file.base, file.path)),
        );
        Ok(Listing { start, segments: listed })
    }

    fn open(&self, segment: &Path) -> Result<Arc<dyn RawFile>, IoError> {
        self.pins.file(segment).map_or_else(|| self.backend.open(segment, OpenHow::Read), Ok)
    }

    fn sync(&self, _: &TopicPartition, segment: &Path) -> Result<(), Failure> {
        use std::io::ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem};
        match self.backend.names().sync_file(segment) {
            // The segment has been deleted, or is on a medium without writers.
            Err(error) if matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem) => Ok(()),
            synced => Ok(synced.map_err(Error::storage)?),
        }
    }

    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>> {
        let resolver = ConfigResolver::read(&*self.backend, &self.path, &ConfigSources::default())?;
        Ok(partitions
            .iter()
            .copied()
            .find(|partition| resolver.partition(partition).effective().cleanup_policy.compact))
    }
}
