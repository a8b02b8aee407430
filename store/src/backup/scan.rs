//! The source for a store that is closed, has crashed, or is open in another process.
//!
//! A scan first finds the offsets of one [`moment`]. It then looks for their records in the journal and, if the writer has
//! freed them there, in the segments.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

mod moment;
mod track;
mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, RECOVERY_POINTS};
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, Kind, OpenHow, RawFile, wait_all};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::{DirKind, check_topic_name, parse_dir_name};
use kseg_log::internal::files::{Condition, OffsetCheckpoint, read_topic_id};
use kseg_log::internal::inspect;
use kseg_log::internal::inspect::{
    Backlog, DirSnapshot, Folder, FolderState, JournalView, SegmentFile, ValidEnd,
};
use kseg_log::read::ReadError;
use kseg_repair::internal::FolderStamps;

use self::moment::Durable;
use self::track::Track;
use super::cut::{Cut, Listing, Source, Span};
use super::evidence::check_no_loss;
use super::manifest::TopicEntry;
use super::{Failure, commit, read_file};
use crate::space::remote::Key;
use crate::sync::sleep;
use crate::topics::catalog::EXTRA_FOLDER;
use crate::topics::positions;
use crate::{Backend, Error, Result, TopicConfig};

/// The pause before a scan is repeated, in which a writer can finish its commit.
const PAUSE: Duration = Duration::from_millis(10);
/// The number of times that a folder is listed in a row, if it changes before its files are open.
const LISTINGS: u32 = 4;

/// A data directory that is read without a lock.
pub struct Directory {
    backend: Arc<dyn Backend>,
    path: PathBuf,
    /// The stamps of the files after a scan that lacked records.
    suspected: Option<Vec<FolderStamps>>,
    /// The partitions of the latest scan. They make the next one short.
    tracks: BTreeMap<TopicPartition, Track>,
    accepts_damage: bool,
    /// The one topic to include, with the positions.
    only: Option<String>,
    /// The partitions that cuts leave out, each with the cause.
    unreadable: BTreeMap<TopicPartition, String>,
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Directory").field(&self.path).finish()
    }
}

impl Directory {
    /// Fails unless the directory is a store.
    pub fn open(backend: Arc<dyn Backend>, path: &Path) -> Result<Directory> {
        let refuse = |reason| Err(Error::invalid_at(path, reason));
        if commit::is_unfinished(&*backend, path)? {
            return refuse("the directory is an unfinished backup");
        }
        let resolver = ConfigResolver::read(&*backend, path, &ConfigSources::default())?;
        resolver.check_unique_ids(path)?;

        let directory = Directory::new(backend, path);
        if resolver.is_broker_dir() {
            directory.check_topics()?;
            return refuse("the directory belongs to a Kafka broker; only a store can be backed up");
        }
        Ok(directory)
    }

    /// Fails if a store has lost the entry of a topic. Its settings would be wrong, and the store can look like a broker.
    pub fn check_topics(&self) -> Result<()> {
        check_no_loss(self.snapshot()?.topic_losses(&*self.backend)?)
    }

    /// Works like [`open`](Self::open) without its checks.
    pub fn new(backend: Arc<dyn Backend>, path: &Path) -> Directory {
        Directory {
            backend,
            path: path.to_owned(),
            suspected: None,
            tracks: BTreeMap::new(),
            accepts_damage: false,
            only: None,
            unreadable: BTreeMap::new(),
        }
    }

    /// Makes a cut include the offsets that are known to be lost, instead of failing.
    #[must_use]
    pub fn accept_damage(self) -> Directory {
        Directory { accepts_damage: true, ..self }
    }

    /// Leaves out all topics except `topic` and the positions. The store must have no writer.
    pub(crate) fn only(self, topic: &str) -> Directory {
        Directory { only: Some(topic.to_owned()), ..self }
    }

    fn snapshot(&self) -> Result<DirSnapshot> {
        Ok(DirSnapshot::load(&*self.backend, &self.path)?)
    }

    fn changed(&self) -> Failure {
        Failure::Changed(self.path.clone())
    }

    /// Returns the topics that are not being deleted, with empty partitions.
    pub fn topics(&self) -> Result<Cut> {
        let snapshot = self.snapshot()?;
        let mut cut = Cut::default();
        for (name, topic) in snapshot.topics()?.clone() {
            let indexes = 0..if TopicConfig::owns_all_partitions(&topic) { topic.partitions } else { 0 };
            cut.partitions.extend(indexes.map(|index| (TopicPartition::new(&*name, index), Span::default())));
            let (id, partitions, config) = (topic.id, topic.partitions.unsigned_abs(), topic.config);
            cut.topics.insert(name, TopicEntry { id, partitions, config, registered: true });
        }

        let mut unlisted = Vec::new();
        for folder in snapshot.folders().map_err(Error::storage)? {
            let Folder { path, partition, kind: DirKind::Current, state: FolderState::Present } = folder
            else {
                continue;
            };
            let is_known = cut.partitions.contains_key(&partition) || self.is_left_out(&partition);
            if is_known || check_topic_name(&partition.topic).is_err() {
                continue;
            }
            let id = self.folder_id(&path)?;
            if !cut.topics.contains_key(&partition.topic) {
                unlisted.push((partition.clone(), id));
            }
            let unregistered = TopicEntry { id, partitions: 0, config: BTreeMap::new(), registered: false };
            let topic = cut.topics.entry(partition.topic.clone()).or_insert(unregistered);
            topic.partitions = topic.partitions.max(partition.partition.unsigned_abs() + 1);
            cut.partitions.insert(partition, Span::default());
        }

        // The settings of a topic that is newer than the entries are unknown.
        for name in inspect::new_topics(&*self.backend, &self.path, unlisted)? {
            cut.topics.remove(&name);
        }
        cut.topics.retain(|name, _| self.includes(name) && !snapshot.is_being_deleted(name));
        cut.partitions.retain(|partition, _| cut.topics.contains_key(&partition.topic));

        for (partition, cause) in &self.unreadable {
            cut.partitions.remove(partition);
            cut.unreadable.insert(partition.clone(), cause.clone());
            if let Some(topic) = cut.topics.get_mut(&partition.topic)
                && (!topic.registered || topic.id == Uuid::ZERO)
            {
                topic.partitions = topic.partitions.max(partition.partition.unsigned_abs() + 1);
            }
        }
        Ok(cut)
    }

    /// Returns the topic id in `folder`, or zero if it has none.
    fn folder_id(&self, folder: &Path) -> Result<Uuid> {
        if !self.accepts_damage {
            return Ok(read_topic_id(&*self.backend, folder)?.unwrap_or(Uuid::ZERO));
        }

        // An archive would take a topic with a damaged id for a new one, and the archived one for missing.
        let path = folder.join(PartitionMetadata::FILE_NAME);
        let Some(bytes) = read_file(&*self.backend, &path)? else { return Ok(Uuid::ZERO) };
        match PartitionMetadata::parse(&bytes) {
            Ok(metadata) => Ok(metadata.topic_id),
            Err(source) => Err(kseg_log::Error::SmallFile { path, source }.into()),
        }
    }

    /// Fails if a folder is beyond its topic's partition count.
    fn check_counts(&self, cut: &Cut) -> Result<(), Failure> {
        let snapshot = self.snapshot()?;
        let registered = snapshot.topics().map_err(Error::from)?;
        for partition in cut.partitions.keys() {
            let found = cut.topics[&partition.topic].id;
            let topic =
                registered.get(&partition.topic).filter(|topic| topic.id == found && found != Uuid::ZERO);
            if let Some(topic) = topic {
                check_count(&self.path, partition, topic.partitions)?;
            }
        }
        Ok(())
    }

    fn layout(&self, partition: &TopicPartition) -> Result<(Offset, Vec<SegmentFile>), Failure> {
        layout(&self.backend, &self.path.join(partition.to_string()))
    }

    /// Returns the offset after the last valid record of a partition.
    pub fn end(&self, partition: &TopicPartition, intact: Offset) -> Result<Offset, Failure> {
        let (start, segments) = self.layout(partition)?;
        let Some(active) = segments.last() else { return Ok(start) };
        let file = self.backend.open(&active.path, OpenHow::Read).map_err(Failure::of_source)?;
        let end = ValidEnd::find(&*self.backend, file, active, intact).map_err(Failure::of_source)?;
        Ok(end.offset.max(start))
    }

    /// Returns the offset after the valid batches that follow damage at `end` in the active segment, or else `end`.
    pub fn end_after_damage(&self, partition: &TopicPartition, end: Offset) -> Result<Offset, Failure> {
        let Some(active) = self.layout(partition)?.1.pop() else { return Ok(end) };
        inspect::end_after_damage(&*self.backend, &active, end).map_err(Failure::of_source)
    }

    /// Returns the recovery points of the partitions in `listed`.
    fn read_durable(&self, listed: &Cut) -> Result<Durable> {
        let mut points = OffsetCheckpoint::new(self.path.join(RECOVERY_POINTS)).read(self.backend.names())?;
        points.retain(|partition, _| listed.partitions.contains_key(partition));

        // The checkpoint of a running store can still describe a deleted topic. Its manifest has what it has flushed.
        let snapshot = self.snapshot()?;
        if self.is_locked() && snapshot.stored.condition == Condition::Current {
            for (partition, point) in &mut points {
                *point = snapshot.durable_end(partition).unwrap_or_default().min(*point);
            }
        }

        let with_id = |(partition, point): (TopicPartition, Offset)| {
            let id = listed.topics[&partition.topic].id;
            (partition, (id, point))
        };
        Ok(points.into_iter().map(with_id).collect())
    }

    /// Returns the durable ends that only the manifest has. Damage before them is not a torn write.
    fn read_claimed(&self, listed: &Cut, checkpointed: &Durable) -> Result<Durable> {
        let mut claimed = Durable::new();
        // An upload continues from the same offset the next time, but a backup would be short without a sign.
        if self.accepts_damage && self.is_locked() {
            return Ok(claimed);
        }

        let snapshot = self.snapshot()?;
        for partition in listed.partitions.keys() {
            let point = checkpointed.get(partition).map_or(Offset::ZERO, |&(_, point)| point);
            if let Some(end) = snapshot.durable_end(partition).filter(|&end| end > point) {
                claimed.insert(partition.clone(), (listed.topics[&partition.topic].id, end));
            }
        }
        Ok(claimed)
    }

    /// Describes a lost journal and the losses of the partitions. Fails for either unless the cut accepts damage.
    fn find_losses(&self) -> Result<(Option<String>, Vec<String>)> {
        let backend = &*self.backend;
        let snapshot = match self.snapshot()?.assume_store(backend) {
            // After a visit, that call lists every folder. An upload still finds the losses among its new records.
            Err(_) if !self.unreadable.is_empty() => self.snapshot()?,
            assumed => assumed?,
        };
        let journal = snapshot.journal_loss(backend)?;
        let is_idle = !self.is_locked();
        let mut losses = Vec::new();
        for partition in snapshot
            .stored
            .manifest
            .partitions
            .keys()
            .filter(|one| self.includes(&one.topic) && !self.is_left_out(one))
        {
            losses.extend(snapshot.partition_losses(backend, partition)?);
            if is_idle {
                snapshot.check_last_batch(backend, partition)?;
            }
        }

        // Wrong settings could delete records from any copy.
        let mut fatal = snapshot.topic_losses(backend)?;
        if !self.accepts_damage {
            fatal.extend(journal.iter().chain(&losses).cloned());
        }
        check_no_loss(fatal)?;

        Ok((journal.map(|loss| loss.to_string()), losses.iter().map(ToString::to_string).collect()))
    }

    fn includes(&self, topic: &str) -> bool {
        self.only.as_ref().is_none_or(|only| topic == only || topic == positions::TOPIC)
    }

    fn scan(&mut self) -> Result<Cut, Failure> {
        let listed = self.topics()?;
        self.check_counts(&listed)?;
        let mut durable = self.read_durable(&listed)?;
        let claimed = self.read_claimed(&listed, &durable)?;

        let mut cut = self.find_moment(&listed, &durable)?;
        durable.extend(claimed);
        durable.retain(|partition, (id, _)| self.tracks.get(partition).is_some_and(|track| track.id == *id));
        let backlog = self.read_journal(&mut cut)?;
        let intact = backlog.is_intact;
        let mut gaps = self.locate_records(&mut cut, &backlog)?;

        // The manifest lacks unsynced records, so only the segment shows that damage hides some.
        for (span, (partition, track)) in cut.partitions.values().zip(&self.tracks) {
            if !self.accepts_damage && track.end_after_damage()? > Some(span.end) {
                gaps.insert(partition.clone());
            }
        }

        let is_short = |(partition, span): &(&TopicPartition, &Span)| {
            span.end < span.start
                || durable.get(partition).is_some_and(|&(_, point)| span.end < point)
                || gaps.contains(*partition)
        };
        if intact && !cut.partitions.iter().any(|entry| is_short(&entry)) {
            return Ok(cut);
        }

        // The rule for change: the finding counts only if its files had the same stamps before this scan.
        let folders =
            cut.partitions.iter().filter(is_short).map(|(short, _)| self.path.join(short.to_string()));
        let stamps =
            folders.chain([self.path.clone()]).map(|dir| FolderStamps::of(&*self.backend, &dir)).collect();
        if self.suspected.as_ref() != Some(&stamps) {
            self.suspected = Some(stamps);
            return Err(self.changed());
        }
        if self.accepts_damage {
            for (partition, span) in &mut cut.partitions {
                span.expected_end = durable.get(partition).map_or(Offset::ZERO, |&(_, point)| point);
                if span.journalled.is_empty() {
                    // Intact batches may follow the damage.
                    span.end = span.end.max(span.expected_end);
                    span.stored_end = span.end;
                }
            }
            let damage = (!intact).then(|| self.describe_damaged_journal());
            return Ok(Cut { damage, ..cut });
        }
        let message = match cut.partitions.iter().find(is_short) {
            Some((partition, span)) if intact => format!(
                "{}: {partition} lacks durable records from offset {}; run `kseg repair`",
                self.path.display(),
                span.end
            ),
            _ => self.describe_damaged_journal(),
        };
        Err(Error::with_kind(crate::ErrorKind::Corrupt, message).into())
    }

    fn describe_damaged_journal(&self) -> String {
        // A running writer still has the records, and a repair after a kill does not.
        let remedy = if self.is_locked() {
            "try again after the writer's next checkpoint or clean shutdown, and do not kill it"
        } else {
            "run `kseg repair`"
        };
        format!(
            "{}: the journal is damaged, so acknowledged records may be missing; {remedy}",
            self.path.display()
        )
    }

    /// Returns the journalled records that follow the segments.
    ///
    /// Extends `cut` with the records that a crash has left in a partition's folder, or after damage in the journal.
    fn read_journal(&self, cut: &mut Cut) -> Result<Backlog, Failure> {
        let keys =
            Vec::from_iter(self.tracks.iter().map(|(partition, track)| (track.id, partition.partition)));
        let ends = keys.iter().copied().zip(self.tracks.values().map(Track::end));
        let mut backlog = Backlog::of(ends.filter(|((id, _), _)| *id != Uuid::ZERO));

        for ((partition, span), &key) in cut.partitions.iter_mut().zip(&keys) {
            let folder = self.path.join(partition.to_string());
            backlog.read_pending(&*self.backend, key, &folder).map_err(Failure::of_source)?;
            include(&backlog, key, span);
        }

        backlog.read_journal(&*self.backend, &self.path).map_err(Failure::of_source)?;
        if !backlog.is_intact {
            cut.partitions.values_mut().zip(keys).for_each(|(span, key)| include(&backlog, key, span));
        }
        Ok(backlog)
    }

    /// Divides each partition of `cut` between its segments and the journal. Returns those that lack records.
    fn locate_records(
        &mut self,
        cut: &mut Cut,
        backlog: &Backlog,
    ) -> Result<BTreeSet<TopicPartition>, Failure> {
        let mut gaps = BTreeSet::new();
        for (span, (partition, track)) in cut.partitions.values_mut().zip(&mut self.tracks) {
            let (key, end) = ((track.id, partition.partition), span.end);
            track.cut_end = end;
            if track.end() <= end && fill(backlog, key, track.end()..end, span) {
                continue;
            }

            span.journalled.clear();
            track.advance_to(end)?;
            if track.end() > end {
                track.end_at(span, end)?;
            } else if !fill(backlog, key, track.end()..end, span) {
                gaps.insert(partition.clone());
            }
        }

        if cut.partitions.values().any(|span| !span.journalled.is_empty()) {
            // The store must not reuse these offsets after a power loss.
            JournalView::new(&self.path).sync(&*self.backend).map_err(Error::storage)?;
        }
        Ok(gaps)
    }
}

/// Returns the start offset and segments of a partition. One that is not completely created has no segments.
fn layout(backend: &Arc<dyn Backend>, folder: &Path) -> Result<(Offset, Vec<SegmentFile>), Failure> {
    match inspect::layout(backend, folder) {
        Ok(layout) => Ok(layout),
        Err(ReadError::Log(kseg_log::Error::NotADirectory { .. })) => Ok((Offset::ZERO, Vec::new())),
        Err(error) => Err(Failure::of_reader(error)),
    }
}

/// Fails if `partition` is beyond the `count` of its topic. A higher count in a copy would move keys to other partitions.
fn check_count(root: &Path, partition: &TopicPartition, count: i32) -> Result<()> {
    if partition.partition < count {
        return Ok(());
    }
    Err(Error::invalid_at(&root.join(partition.to_string()), EXTRA_FOLDER))
}

/// Calls `step` up to `tries` times, while it fails because the source has changed.
pub(super) fn repeat<T>(tries: u32, mut step: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    for _ in 1..tries {
        match step() {
            Err(Failure::Changed(_)) => {}
            result => return result,
        }
    }
    step()
}

/// Fails if `folder` belongs to another topic than `id`.
pub(super) fn check_id(backend: &dyn Backend, folder: &Path, id: Uuid) -> Result<(), Failure> {
    let found = read_topic_id(backend, folder).map_err(Error::from)?;
    if id != Uuid::ZERO && found.is_some_and(|found| found != id) {
        return Err(Failure::Changed(folder.to_owned()));
    }
    Ok(())
}

/// Raises the end of `span` to that of the partition's batches, and applies its deletion.
fn include(backlog: &Backlog, key: Key, span: &mut Span) {
    if let Some(last) = backlog.batches(key).next_back() {
        span.end = span.end.max(last.next_offset());
    }
    if let Some(offset) = backlog.deleted_before(key) {
        span.delete_before(offset);
    }
}

/// Gives `span` the batches with `offsets`, which follow its segments. Returns whether none is missing.
fn fill(backlog: &Backlog, key: Key, offsets: Range<Offset>, span: &mut Span) -> bool {
    let (mut journalled, mut end, mut is_dense) = (Vec::new(), offsets.start, true);
    for batch in backlog.batches(key) {
        if offsets.contains(&batch.header().last_offset()) {
            is_dense &= batch.base_offset().is_none_or(|base| base == end);
            journalled.extend_from_slice(batch.as_bytes());
            end = batch.next_offset();
        }
    }

    span.stored_end = offsets.start;
    span.journalled = journalled.into();
    span.end = end;
    is_dense && end == offsets.end
}

impl Source for Directory {
    fn shared_backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    fn path(&self) -> &Path {
        &self.path
    }

    fn cut(&mut self) -> Result<Cut, Failure> {
        let (journal_before, mut losses) = self.find_losses()?;
        let mut cut = self.scan().inspect_err(|_| sleep(PAUSE))?;

        // A file can disappear during the scan, or be put back.
        let (journal_after, mut losses_after) = self.find_losses()?;
        losses_after.retain(|loss| !losses.contains(loss));
        losses.extend(losses_after);
        cut.damage = cut.damage.or(journal_before).or(journal_after);
        cut.losses = losses;
        cut.warnings = super::warnings(&self.snapshot()?, &self.path);

        if self.accepts_damage && !self.is_locked() {
            for (partition, span) in &mut cut.partitions {
                let hidden_end = self.end_after_damage(partition, span.stored_end)?;
                // A writer can have appended those batches since the scan, and has then left no damage before them.
                if hidden_end > span.stored_end && self.end(partition, span.stored_end)? <= span.stored_end {
                    span.expected_end = span.expected_end.max(hidden_end);
                }
            }
        }
        Ok(cut)
    }

    fn leave_out_unreadable(&mut self, includes_changing: bool) -> Result<bool> {
        let intact = OffsetCheckpoint::new(self.path.join(RECOVERY_POINTS)).read(self.backend.names())?;
        self.leave_out_unreadable_from(&intact, includes_changing)
    }

    fn compacted(&self) -> Result<BTreeMap<TopicPartition, Offset>> {
        let mut offsets =
            OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS)).read(self.backend.names())?;
        // A later compaction does not apply to pinned segments.
        for (partition, track) in self.tracks.iter().filter(|(_, track)| track.pins() > 0) {
            match track.compacted {
                Some(offset) => offsets.insert(partition.clone(), offset),
                None => offsets.remove(partition),
            };
        }
        Ok(offsets)
    }

    fn list(&self, partition: &TopicPartition, id: Uuid) -> Result<Listing, Failure> {
        let track = self.tracks.get(partition).filter(|track| track.id == id && track.pins() > 0);
        if let Some(listing) = track.and_then(Track::pinned_listing) {
            return Ok(listing);
        }

        let (start, segments) = self.layout(partition)?;
        check_id(&*self.backend, &self.path.join(partition.to_string()), id)?;
        // The tracked segments reach the end of the cut.
        let mut listed = Vec::from_iter(track.into_iter().flat_map(Track::places));
        let last = listed.last().map(|last| last.0);
        listed.extend(
            segments.into_iter().filter(|file| Some(file.base) > last).map(|file| (file.base, file.path)),
        );
        Ok(Listing { start, segments: listed })
    }

    fn open(&self, segment: &Path) -> Result<Arc<dyn RawFile>, IoError> {
        let pinned = || {
            let (partition, _) = parse_dir_name(segment.parent()?.file_name()?.to_str()?).ok()?;
            self.tracks.get(&partition)?.pinned_file(segment)
        };
        pinned().map_or_else(|| self.backend.open(segment, OpenHow::Read), Ok)
    }

    fn sync(&self, _: &TopicPartition, segment: &Path) -> Result<(), Failure> {
        check_sync(self.backend.names().sync_file(segment))
    }

    fn sync_all(&self, segments: &[(&TopicPartition, &Path)]) -> Vec<Result<(), Failure>> {
        let tickets =
            segments.iter().map(|(_, segment)| self.backend.names().start_sync(segment, Kind::File));
        wait_all(tickets).into_iter().map(|done| check_sync(done.result.map(drop))).collect()
    }

    fn find_compacted<'p>(&self, partitions: &[&'p TopicPartition]) -> Result<Option<&'p TopicPartition>> {
        let resolver = ConfigResolver::read(&*self.backend, &self.path, &ConfigSources::default())?;
        Ok(partitions
            .iter()
            .copied()
            .find(|partition| resolver.partition(partition).effective().cleanup_policy.compact))
    }
}

/// Accepts the failed sync of a segment that has been deleted, or is on a medium without writers.
fn check_sync(synced: Result<(), IoError>) -> Result<(), Failure> {
    use std::io::ErrorKind::{InvalidInput, NotFound, ReadOnlyFilesystem};
    match synced {
        Err(error) if matches!(error.kind(), NotFound | InvalidInput | ReadOnlyFilesystem) => Ok(()),
        synced => Ok(synced.map_err(Error::storage)?),
    }
}
