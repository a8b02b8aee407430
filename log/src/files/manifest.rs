//! `kseg-manifest`: the record of the topics, segments and journal that a store must have.
//!
//! The manifest may lag behind the files, but it never claims more than they durably hold:
//!
//! - New data is recorded after its own sync, without another one. The journal's progress overwrites the same frame.
//! - A removal is recorded and synced before any file changes.
//!
//! A store is closed if the manifest ends with a [`Close`], and the journal has no frame after the manifest's mark. `DirSnapshot`
//! compares the claims with the files, and `docs/on-disk-format.md` describes the format.
//!
//! A broker and a standalone log do not maintain the manifest. After their *visit*, the claims are replaced by those that Kafka's
//! checkpoints support. The log records its visit. A broker leaves its high watermarks or its clean shutdown marker.
//!
//! After a visit, Kafka's files reveal a missing folder, a log that ends below its recovery point, and an index whose segment is
//! missing or empty. A reported loss stays reported, and a lost journal is still found.
//!
//! # Losses that can go unnoticed
//!
//! A loss can be missed, or its offsets can be reused, in these cases:
//!
//! - After a power loss or a failed sync of the manifest, it may know only the records, deletions and commits up to the last checkpoint.
//!   The later ones can be lost to damage that looks like a torn write.
//! - After a kill, the manifest can lack about the last 10 ms of commits, if one of the last two seconds had more than 1,000 commits.
//! - `Log::open` on one partition fails if any partition has a loss, and otherwise records its visit. The other partitions then rely on
//!   Kafka's files until the directory is opened again.
//! - The manifest has the journalled offsets of only 128 partitions at a time. The others can reuse the offsets of a lost journal after
//!   a repair.
//! - If the manifest is lost, only Kafka's files and the journal reveal a further loss. They do not reveal an older copy of the journal.
//!   The recovery points lag by up to 63 short runs.
//! - If the disk and the reserve are both full, the store can mark the manifest as outdated or empty it, as
//!   `manifest/writer.rs` describes. After a crash in that state, a lost journal can be missed, and a lost first segment can be mistaken
//!   for an expired one. If a copy-on-write disk refuses to store losses that are all below the log start offsets, the store forgets them.
//! - While the manifest is lost, outdated, emptied or visited, a compacted segment that has lost its end can look as if
//!   compaction had shortened it. A backup then misses the loss too.
//! - If a partition loses its only segment before the manifest or a checkpoint covers its records, it continues at the base offset of
//!   that segment, with a warning. If the indexes are lost too, it can restart at 0.
//! - A segment does not name its topic. One that is replaced by a valid segment with the same offsets and size is not detected.
//! - The manifest has the ids of the last 4,096 deleted topics. After more deletions between two backups, or a rebuild of the manifest,
//!   any missing topic counts as deleted.
//!
//! # Reports that can be wrong
//!
//! - A store that has lost its journal needs a repair even if it was closed, or the journal was empty. So does one that had no journal
//!   and has lost its manifest.
//! - A full copy-on-write disk can keep a loss in the manifest although the topic was deleted or the segment was put back since the last
//!   checkpoint.
//! - If the manifest is replaced by an older copy from the last runs, the store can report a false loss after a crash. A repair clears it.
//! - If a segment is lost before the manifest has it, and the log starts inside a journalled batch, the store reports that batch as lost
//!   and saves it to a `.cut` file. `kseg repair` restores it if it runs before the open.
//! - Without the manifest or after a visit, a backup during a compaction can mistake compacted records for lost ones, and fail. A later one
//!   succeeds.
//! - If the manifest is damaged while the store runs, a segment that expires just before a crash, or on a full disk, can be reported as
//!   lost.

mod codec;
mod copy;
mod cursor;
mod read;
mod visit;
mod writer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::Stat;
use kseg_journal::Mark;

pub use self::copy::CopyManifest;
pub(crate) use self::cursor::ManifestCursor;
pub use self::read::{Condition, Stored, check_version};
pub(crate) use self::visit::record_visit;
pub use self::writer::ManifestWriter;
use crate::files::config::topic_lines::TopicLines;
use crate::files::config::topics_file::{Topic, Topics};
use crate::files::rows::Rows;
use crate::runtime::random::random;

/// The number of deleted topics whose ids are kept.
const DELETED_MAX: usize = 4096;
/// A difference between two counts of deletions that only a restart of the count explains.
const DELETIONS_RESTARTED: u64 = 1 << 32;
/// The number of partitions whose journalled end is kept. It bounds the size of the progress frame.
const JOURNALLED_MAX: usize = 128;
/// The number of losses below a partition's log start that are kept for the application.
const PASSED_LOSSES_MAX: usize = 100;
/// Every base offset.
pub(crate) const ALL_SEGMENTS: Range<Offset> = Offset::ZERO..Offset::new(i64::MAX);

/// The accepted losses of each partition that has any.
type Accepted = BTreeMap<TopicPartition, Vec<Range<Offset>>>;

/// The encoded resume point of each partition that has one, by its topic id and its index.
pub(crate) type ResumeRows = Rows<(Uuid, i32), Bytes>;

/// A writer that does not maintain the manifest, and may have changed the files since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Visitor {
    /// A standalone log, which leaves its `kseg-state` in each folder that it opens.
    Log = 1,
    Other = 2,
}

/// The record of a clean shutdown. It is valid only as the last change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Close {
    /// Whether the segments have all records of the journal up to the manifest's mark.
    pub(crate) is_journal_spent: bool,
    pub(crate) broker_epoch: Option<i64>,
    /// The [time](modified_ns) of `kseg-topics.json`, which a copy changes. A backup has none.
    pub(crate) topics_modified: Option<u64>,
    pub(crate) overview: Option<Overview>,
}

/// The facts about all topics of a closed store that its next open would otherwise get by parsing every row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Overview {
    pub(crate) checksum: u64,
    pub(crate) upkeep: Upkeep,
}

impl Overview {
    /// Combines the checksum of `kseg-topics.json` with the names of the partitions' `folders`, in any order.
    pub(crate) fn checksum_of<'n>(topics_file: u32, folders: impl Iterator<Item = &'n [u8]>) -> u64 {
        folders.map(crc32c::crc32c).chain([topics_file]).map(u64::from).sum()
    }
}

/// The maintenance that the topics of a store need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upkeep {
    /// The number of partitions that add to the reserve.
    pub partitions_with_spares: u32,
    /// The shortest time between two checks of a topic's limits, if any topic has limits.
    pub period_ms: Option<i64>,
}

/// Returns the modification time of a file in nanoseconds since 1970, or 0 if there is no such file.
pub(crate) fn modified_ns(file: Option<Stat>) -> u64 {
    let since_epoch = file.and_then(|file| file.modified.duration_since(UNIX_EPOCH).ok());
    since_epoch.unwrap_or_default().as_nanos() as u64
}

/// The contents of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// Whether the directory is a store. Other directories keep only their resume points here.
    pub is_store: bool,
    pub topics: Rows<String, TopicClaim>,
    /// The checksum of `kseg-topics.json`, while it lacks changes that only `kseg-topics.changes` has.
    pub(crate) outdated_topics: Option<u32>,
    pub(crate) topic_lines: TopicLines,
    pub partitions: Rows<TopicPartition, PartitionClaim>,
    /// The partitions that failed to open, with the end of the journalled records that wait for them, or 0. Their claims
    /// outlast other writers.
    pub(crate) unresolved: BTreeMap<TopicPartition, Offset>,
    /// A frame that the journal has reached, while there is a journal.
    pub(crate) journal: Option<Mark>,
    /// The end of the journalled records of partitions whose claim ends earlier.
    journalled: BTreeMap<TopicPartition, Offset>,
    /// The offsets whose loss a repair or a replay has accepted, by their ends. A backup that still has them must keep them.
    pub(crate) accepted: Accepted,
    /// The ids of the latest deleted topics, oldest first.
    pub deleted: VecDeque<Uuid>,
    /// A counter of deleted topics.
    pub deletions: u64,
    pub resume_points: ResumeRows,
    /// The identity of the directory, which a copy does not have.
    pub(crate) identity: Option<u64>,
    pub(crate) visitor: Option<Visitor>,
    /// Whether kseg writes the checkpoint of high watermarks, as it does for a replica. Otherwise that file shows a broker's visit.
    pub(crate) has_watermarks: bool,
    pub(crate) close: Option<Close>,
}

/// The claim about a topic's entry in `kseg-topics.json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TopicClaim {
    Exact(Topic),
    /// The topic with this id existed, and may have been changed or deleted since.
    Unknown(Uuid),
}

impl TopicClaim {
    /// Returns the entry, if it is known.
    pub(crate) fn exact(&self) -> Option<&Topic> {
        match self {
            TopicClaim::Exact(topic) => Some(topic),
            TopicClaim::Unknown(_) => None,
        }
    }

    pub fn id(&self) -> Uuid {
        match self {
            TopicClaim::Exact(topic) => topic.id,
            TopicClaim::Unknown(id) => *id,
        }
    }
}

/// The claim about a partition's folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionClaim {
    /// The log start offset and the end of the durable records in the segments.
    pub offsets: Range<Offset>,
    /// The segments with such records, in order. `None` if the claim comes from Kafka's checkpoints.
    pub segments: Option<Vec<SegmentClaim>>,
}

impl PartitionClaim {
    /// Claims `offsets` in the segments with these base offsets and sizes.
    pub fn of_files(offsets: Range<Offset>, files: &[(Offset, u64)]) -> PartitionClaim {
        let mut segments = Vec::new();
        for (index, &(base, size)) in files.iter().enumerate() {
            let end = files.get(index + 1).map_or(offsets.end, |next| next.0.min(offsets.end));
            if end > base.max(offsets.start) {
                segments.push(SegmentClaim { offsets: base..end, size });
            }
        }
        PartitionClaim { offsets, segments: Some(segments) }
    }
}

/// The claim about a `.log` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentClaim {
    /// The base offset, and the next one or the durable end.
    pub offsets: Range<Offset>,
    /// The size of the batches, including any after the durable end. A file of this size need not be read.
    pub size: u64,
}

/// A change of the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    MarkStore,
    /// Sets the claims about all topics and partitions.
    Claims(Rows<String, TopicClaim>, Rows<TopicPartition, PartitionClaim>),
    Topic(String, TopicClaim),
    /// Removes a topic with its partitions, and remembers its id.
    DeleteTopic(String),
    OutdatedTopics(Option<u32>),
    /// Adds lines, or removes all of them if it has none.
    TopicLines(TopicLines),
    Partition(TopicPartition, PartitionClaim),
    /// Sets the offsets of a partition, and replaces its segments whose base offsets are in the range.
    Splice(TopicPartition, Range<Offset>, PartitionClaim),
    DeletePartition(TopicPartition),
    Unresolved(TopicPartition, Offset),
    Journal(Option<Mark>),
    Journalled(BTreeMap<TopicPartition, Offset>),
    Accept(TopicPartition, Range<Offset>),
    Deleted(u64, Vec<Uuid>),
    ResumePoints(ResumeRows),
    /// Sets one row, or removes it if it is empty.
    ResumePoint((Uuid, i32), Bytes),
    Identity(Option<u64>),
    Visitor(Option<Visitor>),
    Watermarks(bool),
    Close(Close),
}

impl Manifest {
    /// Applies `change`, and returns whether it had an effect.
    fn apply(&mut self, change: Change) -> bool {
        match change {
            Change::MarkStore => set(&mut self.is_store, true),
            Change::Claims(topics, partitions) => {
                (self.topics, self.partitions) = (topics, partitions);
                true
            }
            Change::Topic(name, claim) => self.topics.insert(name, claim.clone()) != Some(claim),
            Change::DeleteTopic(name) => self.delete_topic(&name),
            Change::OutdatedTopics(checksum) => set(&mut self.outdated_topics, checksum),
            Change::TopicLines(lines) => {
                let has_effect = !(lines.text.is_empty() && self.topic_lines.text.is_empty());
                self.topic_lines.extend(lines);
                has_effect
            }
            Change::Partition(partition, claim) => self.set_partition(partition, claim),
            Change::Unresolved(partition, end) => {
                let end = self.unresolved.get(&partition).map_or(end, |&known| known.max(end));
                self.unresolved.insert(partition, end) != Some(end)
            }
            Change::Splice(partition, bases, claim) => self.splice(&partition, bases, claim),
            Change::DeletePartition(partition) => self.delete_partition(&partition),
            Change::Journal(Some(mark)) => {
                // An equal mark may be only in the progress frame.
                self.journal = Some(mark);
                true
            }
            Change::Journal(None) => {
                let had_ends = set(&mut self.journalled, BTreeMap::new());
                self.journal.take().is_some() || had_ends
            }
            Change::Journalled(ends) => set(&mut self.journalled, ends),
            Change::Accept(partition, offsets) => self.accept(partition, offsets),
            Change::Deleted(count, ids) => {
                self.deletions = count;
                self.deleted = ids.into();
                true
            }
            Change::ResumePoints(rows) => set(&mut self.resume_points, rows),
            Change::ResumePoint(key, row) if row.is_empty() => self.resume_points.remove(&key).is_some(),
            Change::ResumePoint(key, row) => self.resume_points.insert(key, row.clone()) != Some(row),
            Change::Identity(identity) => set(&mut self.identity, identity),
            Change::Visitor(visitor) => set(&mut self.visitor, visitor),
            Change::Watermarks(has_watermarks) => set(&mut self.has_watermarks, has_watermarks),
            Change::Close(close) => set(&mut self.close, Some(close)),
        }
    }

    /// Returns whether `change` only follows appends to known partitions. A manifest that lacks it is then still true.
    fn is_extended_by(&self, change: &Change) -> bool {
        match change {
            Change::Partition(partition, new) | Change::Splice(partition, _, new) => {
                let old = self.partitions.get(partition).map(|old| &old.offsets);
                old.is_some_and(|old| old.start == new.offsets.start && old.end <= new.offsets.end)
            }
            _ => matches!(change, Change::Journal(Some(_)) | Change::Journalled(_) | Change::ResumePoint(..)),
        }
    }

    /// Returns the claimed partitions of a topic.
    pub(crate) fn partitions_of(&self, topic: &str) -> Vec<TopicPartition> {
        let all = TopicPartition::new(topic, 0)..=TopicPartition::new(topic, i32::MAX);
        self.partitions.range(all).map(|(partition, _)| partition.clone()).collect()
    }

    /// Returns whether the `claim` about a partition comes from its log, whose appends and compaction leave no gaps.
    ///
    /// A truncation that may restart the log leaves a claim without offsets or segments. Otherwise, only a partition that has failed
    /// to open has one.
    pub(crate) fn is_gapless(&self, partition: &TopicPartition, claim: &PartitionClaim) -> bool {
        let is_withdrawn = *claim == PartitionClaim::default() && !self.unresolved.contains_key(partition);
        claim.segments.is_some() || is_withdrawn
    }

    /// Returns the topic id that the folder of a claimed partition must have.
    pub(crate) fn claimed_id(&self, partition: &TopicPartition) -> Option<Uuid> {
        self.topics.get(&partition.topic)?.exact().and(self.id_of_open(partition))
    }

    /// Returns the topic id of a partition whose log is open. A running or failed change of settings does not affect it.
    pub(crate) fn id_of_open(&self, partition: &TopicPartition) -> Option<Uuid> {
        let id = self.topics.get(&partition.topic)?.id();
        let is_claimed = self.partitions.contains_key(partition) && !self.unresolved.contains_key(partition);
        (is_claimed && id != Uuid::ZERO).then_some(id)
    }

    fn delete_topic(&mut self, name: &str) -> bool {
        // The journal's claim outlasts those of the partitions.
        self.journalled.retain(|partition, _| partition.topic != name);

        let partitions = self.partitions_of(name);
        for partition in &partitions {
            self.delete_partition(partition);
        }

        let Some(topic) = self.topics.remove(name) else { return !partitions.is_empty() };
        // An emptied manifest has losses without claims.
        self.accepted.retain(|partition, _| partition.topic != name);
        self.deleted.push_back(topic.id());
        self.deletions = self.deletions.saturating_add(1);
        if self.deleted.len() > DELETED_MAX {
            self.deleted.pop_front();
        }
        true
    }

    fn set_partition(&mut self, partition: TopicPartition, claim: PartitionClaim) -> bool {
        // The start moves back only if lost segments have returned.
        if let Some(old) = self.partitions.get(&partition)
            && let Some(accepted) = self.accepted.get_mut(&partition)
        {
            accepted.retain(|lost| lost.start < claim.offsets.start || lost.end > old.offsets.start);
            if accepted.is_empty() {
                self.accepted.remove(&partition);
            }
        }

        self.forget_journalled(&partition, claim.offsets.end);
        let was_unresolved = self.unresolved.remove(&partition).is_some();
        self.partitions.insert(partition, claim.clone()) != Some(claim) || was_unresolved
    }

    fn accept(&mut self, partition: TopicPartition, offsets: Range<Offset>) -> bool {
        let accepted = self.accepted.entry(partition).or_default();
        let is_new = !accepted.iter().any(|known| known.start <= offsets.start && offsets.end <= known.end);
        if is_new {
            accepted.insert(accepted.partition_point(|known| known.end <= offsets.end), offsets);
        }
        is_new
    }

    /// Returns the accepted losses of a partition that no deletion has passed.
    pub(crate) fn current_losses(&self, partition: &TopicPartition) -> &[Range<Offset>] {
        let accepted = self.accepted.get(partition).map_or(&[][..], Vec::as_slice);
        let start = self.partitions.get(partition).map_or(Offset::ZERO, |claim| claim.offsets.start);

        // A loss of the first records moves the start to their end. Only a deletion moves it further.
        &accepted[accepted.partition_point(|lost| lost.end < start)..]
    }

    /// Returns whether any loss is unresolved, or is accepted and not below its log start offset.
    fn has_current_losses(&self) -> bool {
        let has_accepted = self.accepted.keys().any(|partition| !self.current_losses(partition).is_empty());
        has_accepted || !self.unresolved.is_empty()
    }

    /// Returns the offset that a partition must reach once its pending records are restored.
    pub(crate) fn known_end(&self, partition: &TopicPartition) -> Option<Offset> {
        let durable = self.partitions.get(partition).map(|claim| claim.offsets.end);
        durable.max(self.unresolved.get(partition).copied())
    }

    /// Returns the offsets of a partition that only the journal is known to have had.
    pub fn journalled_offsets(&self, partition: &TopicPartition) -> Option<Range<Offset>> {
        let durable = self.partitions.get(partition).map_or(Offset::ZERO, |claim| claim.offsets.end);
        Some(durable..*self.journalled.get(partition)?)
    }

    /// Notes that the journal has the records of a partition up to `end`, unless the table is full.
    fn note_journalled(&mut self, partition: &TopicPartition, end: Offset) {
        if let Some(known) = self.journalled.get_mut(partition) {
            *known = end;
        } else if self.journalled.len() < JOURNALLED_MAX
            && self.partitions.get(partition).is_some_and(|claim| claim.offsets.end < end)
        {
            self.journalled.insert(partition.clone(), end);
        }
    }

    /// Removes the journalled end of a partition if its segments, which end at `durable`, have reached it.
    fn forget_journalled(&mut self, partition: &TopicPartition, durable: Offset) {
        if self.journalled.get(partition).is_some_and(|&end| end <= durable) {
            self.journalled.remove(partition);
        }
    }

    fn delete_partition(&mut self, partition: &TopicPartition) -> bool {
        self.unresolved.remove(partition);
        self.journalled.remove(partition);
        let had_losses = self.accepted.remove(partition).is_some();
        self.partitions.remove(partition).is_some() || had_losses
    }

    fn splice(&mut self, partition: &TopicPartition, bases: Range<Offset>, new: PartitionClaim) -> bool {
        self.forget_journalled(partition, new.offsets.end);

        // The log of a partition that is being deleted can still flush.
        let Some(PartitionClaim { offsets, segments: Some(segments) }) = self.partitions.get_mut(partition)
        else {
            return false;
        };

        let from = segments.partition_point(|segment| segment.offsets.start < bases.start);
        let to = segments.partition_point(|segment| segment.offsets.start < bases.end).max(from);
        let replacement = new.segments.unwrap_or_default();
        if *offsets == new.offsets && segments[from..to] == replacement {
            return false;
        }

        *offsets = new.offsets;
        segments.splice(from..to, replacement);
        let deleted = segments.partition_point(|segment| segment.offsets.end <= offsets.start);
        segments.drain(..deleted);

        if let Some(accepted) = self.accepted.get_mut(partition) {
            let passed = accepted.partition_point(|lost| lost.end < offsets.start);
            accepted.drain(..passed.saturating_sub(PASSED_LOSSES_MAX));
        }
        true
    }

    /// Returns the changes that turn an empty manifest into this one.
    fn snapshot(&self) -> Vec<Change> {
        let mut changes = vec![
            Change::Journal(self.journal),
            Change::Journalled(self.journalled.clone()),
            Change::Deleted(self.deletions, self.deleted.iter().copied().collect()),
            Change::Claims(self.topics.clone(), self.partitions.clone()),
            Change::ResumePoints(self.resume_points.clone()),
            Change::Identity(self.identity),
            Change::Visitor(self.visitor),
            Change::Watermarks(self.has_watermarks),
        ];
        if self.is_store {
            changes.push(Change::MarkStore);
        }
        if self.outdated_topics.is_some() {
            changes.push(Change::OutdatedTopics(self.outdated_topics));
        }
        if !self.topic_lines.text.is_empty() {
            changes.push(Change::TopicLines(self.topic_lines.clone()));
        }
        for (partition, end) in &self.unresolved {
            changes.push(Change::Unresolved(partition.clone(), *end));
        }
        for (partition, losses) in &self.accepted {
            changes.extend(losses.iter().map(|offsets| Change::Accept(partition.clone(), offsets.clone())));
        }
        changes
    }

    /// Returns the changes that keep only the accepted losses, which come first, and the ids of their topics.
    fn accepted_losses(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (partition, losses) in &self.accepted {
            changes.extend(losses.iter().map(|offsets| Change::Accept(partition.clone(), offsets.clone())));
        }

        let names = BTreeSet::from_iter(self.accepted.keys().map(|partition| &partition.topic));
        for name in names {
            let claim = self.topics.get(name).map(|claim| TopicClaim::Unknown(claim.id()));
            changes.extend(claim.map(|claim| Change::Topic(name.clone(), claim)));
        }
        changes.extend(self.is_store.then_some(Change::MarkStore));
        changes
    }

    /// Moves the count of deletions far from any earlier one, because ids of deleted topics may have been lost.
    pub(crate) fn restart_deletions(&mut self) {
        self.deletions = (random() >> 2) + 2 * DELETIONS_RESTARTED;
    }

    /// Returns whether this store can have deleted the topic `id` since it had counted `deletions`.
    pub(crate) fn may_have_deleted(&self, id: Uuid, deletions: u64) -> bool {
        let is_known = self.deleted.contains(&id) || self.topics.values().any(|claim| claim.id() == id);
        let has_forgotten = self.deletions.saturating_sub(deletions) > self.deleted.len() as u64
            || self.deletions.abs_diff(deletions) >= DELETIONS_RESTARTED;
        is_known || has_forgotten
    }

    /// Returns a manifest with only the evidence of losses, or `None` if there is none.
    fn only_losses(&self) -> Option<Manifest> {
        if self.unresolved.is_empty() && self.accepted.is_empty() {
            return None;
        }

        let mut kept = Manifest {
            is_store: true,
            unresolved: self.unresolved.clone(),
            accepted: self.accepted.clone(),
            ..Manifest::default()
        };
        for partition in self.unresolved.keys().chain(self.accepted.keys()) {
            let id = self.topics.get(&partition.topic).map(TopicClaim::id);
            kept.topics.extend(id.map(|id| (partition.topic.clone(), TopicClaim::Unknown(id))));
        }
        for (partition, claim) in self.partitions.iter().filter(|(key, _)| self.unresolved.contains_key(key))
        {
            kept.partitions.insert(partition.clone(), claim.clone());
        }
        kept.restart_deletions();
        Some(kept)
    }

    /// Returns whether this is a result of [`only_losses`](Self::only_losses).
    fn has_only_losses(&self) -> bool {
        let has_claims = self.journal.is_some()
            || !self.resume_points.is_empty()
            || self.topics.iter().any(|(_, claim)| matches!(claim, TopicClaim::Exact(_)))
            || self.partitions.iter().any(|(partition, _)| !self.unresolved.contains_key(partition));
        let has_losses = !self.unresolved.is_empty() || !self.accepted.is_empty();
        has_losses && !has_claims
    }

    /// Returns whether the losses and the durable ends of an `earlier` manifest are still true.
    fn continues(&self, earlier: &Manifest) -> bool {
        let has_reached = |(partition, claim): (&TopicPartition, &PartitionClaim)| {
            let id = earlier.topics.get(&partition.topic).map(TopicClaim::id);
            let is_deleted = id.is_some_and(|id| id != Uuid::ZERO && self.deleted.contains(&id));
            let end = self.partitions.get(partition).map_or(Offset::ZERO, |own| own.offsets.end);
            is_deleted || end >= claim.offsets.end
        };

        self.accepted == earlier.accepted
            && self.unresolved == earlier.unresolved
            && earlier.partitions.iter().all(has_reached)
    }

    /// Drops the claim to the journal.
    pub(crate) fn drop_journal(&mut self) {
        self.apply(Change::Journal(None));
    }

    /// Drops the claims that another writer may have made false. Its `topics` keep their unresolved losses.
    ///
    /// The claim to the journal stays, because a broker does not remove those files.
    pub(crate) fn drop_claims(&mut self, topics: Option<&Topics>) {
        self.outdated_topics = None;
        self.close = None;
        self.unresolved.retain(|partition, _| {
            let claimed_id = self.topics.get(&partition.topic).map(TopicClaim::id);
            topics.is_some_and(|topics| topics.0.get(&partition.topic).map(|topic| topic.id) == claimed_id)
        });
        self.partitions.retain(|partition, _| self.unresolved.contains_key(partition));

        for claim in self.topics.values_mut() {
            *claim = TopicClaim::Unknown(claim.id());
        }
    }
}

/// Assigns `value`, and returns whether it differs from the old one.
fn set<T: PartialEq>(field: &mut T, value: T) -> bool {
    let differs = *field != value;
    *field = value;
    differs
}
