//! The rules that say which file wins. They do no I/O.

#[cfg(test)]
#[cfg(not(loom))]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Entry, IoError, Kind};
use kseg_journal::internal::Ending;

use super::copied::has_other_run;
use super::files::Files;
use super::{Bases, DirSnapshot, DirState, Folder, FolderState};
use crate::error::{Error, Result};
use crate::files::config::topic_changes::ChangeLog;
use crate::files::config::topics_file::{Topic, Topics, is_altered};
use crate::files::legacy::{self, Sealed};
use crate::files::manifest::Condition::{Absent, Cleared, Current, Lost, Older, Visited};
use crate::files::manifest::{Close, Manifest, PartitionClaim, Stored, TopicClaim, Visitor};
use crate::files::rows::Rows;
use crate::kafka::config::is_broker_dir;
use crate::kafka::topic_name::{DirKind, check_topic_name, parse_dir_name};
use crate::own_files::{
    OUTDATED_MANIFEST, STORE_ID, TOPICS, UNFINISHED_COPY, deletion_marker, removal_marker,
};

/// Decides the state of a directory, and which claims of its manifest still apply.
pub(super) fn reconcile(files: Files) -> Result<DirSnapshot> {
    if files.has(UNFINISHED_COPY) && !files.has(TOPICS) {
        let what = format!("{}: this backup or restore is unfinished; run it again", files.root.display());
        return Err(Error::InvalidArgument { what });
    }

    let mut stored = match files.outdated_manifest()? {
        Some(outdated) => outdated.to_outdated(),
        None => files.manifest()?.clone(),
    };
    stored.has_outdated_file = files.has(OUTDATED_MANIFEST);

    let Signs { has_marker, reached, is_visited } = Signs::of(&files, &mut stored)?;
    let was_store = stored.manifest.is_store || reached.is_some() || files.has(STORE_ID);
    let is_store = was_store && !is_broker_dir(|name| Ok(files.has(name)), files.marker.get()?)?;
    let is_older = Some(stored.sequence) < reached || files.ending == Some(Ending::Freed);
    let visitor = if is_visited || !is_store { Some(Visitor::Other) } else { stored.manifest.visitor };

    stored.condition = match stored.condition {
        Absent if files.manifest.get()?.is_some() || reached.is_some() => Lost,
        Visited if is_older => Older,
        Visited if visitor.is_none() => Current,
        decoded => decoded,
    };
    stored.sequence = stored.sequence.max(reached.unwrap_or(0));

    if was_store && stored.condition != Current {
        let is_current = matches!(stored.condition, Visited | Cleared) && !is_older;
        let manifest = Arc::make_mut(&mut stored.manifest);
        let keeps_losses = is_store && is_current && !manifest.unresolved.is_empty();
        manifest.drop_claims(if keeps_losses { Some(valid_topics(&files)?) } else { None });
        manifest.is_store = is_store;
        manifest.visitor = if stored.condition == Visited { visitor } else { None };

        if !is_store || !is_current {
            manifest.drop_journal();
        }
        if matches!(stored.condition, Lost | Older | Cleared) {
            manifest.restart_deletions();
        }
        (stored.len, stored.close_bytes) = (None, None);
    }

    let identities = stored.manifest.identity.zip(files.listing.stamp.identity());
    let is_copy = is_store && identities.is_some_and(|(original, own)| original != own);
    // The manifest of a copy can be older than its other files.
    let is_lost = stored.condition == Lost || (stored.condition == Older && !is_copy);

    let state = match has_marker || stored.manifest.close.is_some() {
        false if is_copy => DirState::CopyOfOpen,
        false => DirState::Open,
        true if stored.condition == Current && has_other_run(&files, &stored)? => DirState::CopyOverOpen,
        true => DirState::Closed,
    };
    Ok(DirSnapshot {
        has_spent_journal: files.ending == Some(Ending::AtMark),
        has_marker,
        files: Arc::new(files),
        stored,
        state,
        may_have_had_journal: is_store && is_lost && !has_marker,
        infers: false,
        left_over_folders: Arc::default(),
        overview: None,
    })
}

/// The evidence that other files give about a manifest.
struct Signs {
    /// Whether Kafka's marker shows a clean shutdown.
    has_marker: bool,
    /// A sequence number that the manifest has durably reached.
    reached: Option<u64>,
    /// Whether a file shows a writer that does not maintain the manifest.
    is_visited: bool,
}

impl Signs {
    /// Also converts a manifest of format 4, and removes the record of a close that a later run has outdated.
    fn of(files: &Files, stored: &mut Stored) -> Result<Signs> {
        let sealed = Sealed { marker: files.marker.get()?, changes: files.changes.get()? };
        let listed = files.listed_sequence();

        if !stored.is_converted && (stored.condition != Absent || listed.is_none()) {
            let reached = sealed.sequence().max(listed);
            if stored.manifest.is_store || reached.is_some() {
                convert(files, sealed, Arc::make_mut(&mut stored.manifest));
            }
            return Ok(Signs { has_marker: sealed.marker.is_some(), reached, is_visited: false });
        }

        let is_spent = stored.manifest.close.is_some_and(|close| close.is_journal_spent);
        if is_spent && files.ending != Some(Ending::AtMark) {
            Arc::make_mut(&mut stored.manifest).close = None;
        }

        // A conversion removes the files of format 4 last. A broker would have replaced that marker.
        let has_old_marker = sealed.marker.is_some_and(legacy::is_sealed_marker);
        let has_watermarks = files.has(HIGH_WATERMARKS) && !stored.manifest.has_watermarks && !has_old_marker;

        // A marker without contents can be that of an interrupted shutdown in format 4.
        let is_written = |marker: &[u8]| has_watermarks || marker.iter().any(|&byte| byte != 0);
        let has_marker = sealed.marker.is_some_and(is_written) && !has_old_marker;

        // The changes next to a closed store are from another moment.
        let changes = if stored.manifest.close.is_none() { sealed.changes } else { None };
        let reached = listed.max(changes.and_then(ChangeLog::parse_sequence));
        Ok(Signs { has_marker, reached, is_visited: has_marker || has_watermarks })
    }
}

/// Adds the facts that format 4 kept in other files to `manifest`.
fn convert(files: &Files, sealed: Sealed<'_>, manifest: &mut Manifest) {
    let has_same_topics = || Some(manifest.outdated_topics == Some(files.topics().ok()?.1.checksum()));
    if sealed.is_visited(manifest.journal.is_some(), has_same_topics) {
        manifest.visitor = Some(Visitor::Other);
    }

    manifest.has_watermarks = true;
    manifest.identity = sealed.identity();
    manifest.close =
        sealed.close().map(|marker| Close { broker_epoch: marker.broker_epoch, ..Close::default() });
}

static NO_TOPICS: Topics = Topics(Rows::new());

/// Returns the registered topics, or none if a file is malformed. Other checks report that.
pub(super) fn valid_topics(files: &Files) -> Result<&Topics> {
    match files.topics() {
        Err(Error::Topics { .. }) => Ok(&NO_TOPICS),
        topics => Ok(&topics?.0),
    }
}

impl DirSnapshot {
    /// Returns whether a store's list of topics fails its checksum. The user accepts an edit by deleting the manifest.
    pub fn has_altered_topics(&self) -> bool {
        let stored = &self.stored;
        stored.manifest.is_store
            && !matches!(stored.condition, Absent | Lost)
            && self.files.topics.get().is_ok_and(|file| file.is_some_and(is_altered))
    }

    /// Returns whether a store has committed the deletion of the topic `name`, and has not finished it.
    pub fn is_being_deleted(&self, name: &str) -> bool {
        // A marker does not apply to a topic that another tool has created since.
        let id = || Some(valid_topics(&self.files).ok()?.0.get(name)?.id).filter(|&id| id != Uuid::ZERO);
        self.files.names(deletion_marker::PREFIX).any(|file| {
            deletion_marker::marks(file, name)
                && id().is_none_or(|id| deletion_marker::name(name, id) == file)
                && !self.is_left_over_marker(file)
        })
    }

    /// Returns whether a writer has committed the removal of a `folder` that it could not rename.
    fn is_being_removed(&self, folder: &str) -> bool {
        let mut markers = self.files.names(removal_marker::PREFIX);
        markers.any(|file| removal_marker::marks(file, folder) && !self.is_left_over_marker(file))
    }

    /// Returns the folders with a partition's name, and those that a store has lost, sorted by partition.
    pub fn folders(&self) -> Result<Vec<Folder>, IoError> {
        self.folders_with_prefix("")
    }

    /// Returns those of the [`folders`](Self::folders) whose topics start with `prefix`, and perhaps some others.
    pub fn folders_with_prefix(&self, prefix: &str) -> Result<Vec<Folder>, IoError> {
        let claims = self.stored.manifest.partitions.range(TopicPartition::new(prefix, i32::MIN)..);
        let claims = claims
            .map(|(partition, _)| partition)
            .take_while(|partition| partition.topic.starts_with(prefix));
        let listed = with_prefix(self.files.entries()?, prefix).filter(|entry| entry.kind == Kind::Dir);
        let listed = listed.filter_map(|entry| Some((entry.name.to_str()?.to_owned(), FolderState::Present)));
        let new = if self.files.has_idle_lines { self.new_partitions() } else { Vec::new() };
        let used = new.iter().filter(|(_, id)| self.files.used_ids.contains(id));
        let unclaimed = used.map(|(partition, _)| partition).filter(|new| self.claim(new).is_none());
        let lost = claims.chain(unclaimed).map(ToString::to_string).filter(|name| !self.files.has(name));

        let mut folders = Vec::new();
        for (name, mut state) in listed.chain(lost.map(|name| (name, FolderState::Lost))) {
            let Ok((partition, kind)) = parse_dir_name(&name) else { continue };
            if kind == DirKind::Current
                && (self.is_being_deleted(&partition.topic) || self.left_over_folders.contains(&name))
            {
                state = FolderState::Deleted;
            }
            if self.is_being_removed(&name) {
                state = FolderState::Deleted;
            }
            folders.push(Folder { path: self.root().join(name), partition, kind, state });
        }
        folders.sort_by(|a, b| (&a.partition, &a.path).cmp(&(&b.partition, &b.path)));
        Ok(folders)
    }

    /// Returns the recovery points of the partitions that have none of the sorted `folders`.
    ///
    /// A store has no such points. Its manifest decides which partitions must exist, and its checkpoints can list deleted ones.
    pub fn checkpointed_without_folder(&self, folders: &[Folder]) -> Vec<(TopicPartition, Offset)> {
        let has_folder =
            |key: &TopicPartition| folders.binary_search_by(|folder| folder.partition.cmp(key)).is_ok();
        let points = self.checkpoint(RECOVERY_POINTS).ok().filter(|_| !self.stored.manifest.is_store);
        let missing =
            points.into_iter().flatten().filter(|(key, point)| **point > Offset::ZERO && !has_folder(key));
        missing.map(|(key, &point)| (key.clone(), point)).collect()
    }

    /// Returns the latest claim about a partition, even if it no longer applies.
    ///
    /// Such a claim can explain a gap. It cannot prove a loss, because a visitor may have removed the records.
    pub fn recorded_claim(&self, partition: &TopicPartition) -> Option<&PartitionClaim> {
        let stored = &self.stored;
        if matches!(stored.condition, Current | Lost | Older) || !stored.manifest.is_store || self.is_closed()
        {
            return self.claim(partition);
        }

        self.files.manifest().ok()?.manifest.partitions.get(partition)
    }

    /// Returns the offsets in the file of a manifest whose claims do not apply, for the topics that still exist.
    pub(super) fn outdated_offsets(&self) -> Result<BTreeMap<TopicPartition, Range<Offset>>> {
        let recorded = &self.files.outdated_manifest()?.unwrap_or(self.files.manifest()?).manifest;
        let topics = valid_topics(&self.files)?;

        let mut offsets = BTreeMap::new();
        for (partition, claim) in &recorded.partitions {
            let id = topics.0.get(&partition.topic).map(|topic| topic.id);
            if id.is_some() && id == recorded.topics.get(&partition.topic).map(TopicClaim::id) {
                offsets.insert(partition.clone(), claim.offsets.clone());
            }
        }
        Ok(offsets)
    }

    /// Returns a claim for each partition that is known to have had records, and has not been deleted.
    ///
    /// `recorded` are offsets that may be newer than the checkpoints. `bases` lists a partition's folder.
    pub(super) fn infer_claims(
        &self,
        recorded: &BTreeMap<TopicPartition, Range<Offset>>,
        bases: impl Fn(&TopicPartition) -> Result<Bases>,
    ) -> Result<Vec<(TopicPartition, PartitionClaim)>> {
        let mut claims = Vec::new();
        // Other checks report these files if they are malformed.
        let valid = |name| self.files.checkpoint_file(name).get().map(|_| self.checkpoint(name).ok());

        let mut points: BTreeMap<TopicPartition, Offset> = BTreeMap::new();
        if !self.is_closed() {
            // The checkpoint can be older than any folder.
            let folders = self.folders()?.into_iter().filter(|folder| folder.state == FolderState::Present);
            let current = folders.filter(|folder| folder.kind == DirKind::Current);
            points.extend(current.map(|folder| (folder.partition, Offset::ZERO)));
        }
        points
            .extend(valid(RECOVERY_POINTS)?.into_iter().flatten().map(|(key, &point)| (key.clone(), point)));
        for (partition, offsets) in recorded {
            let point = points.entry(partition.clone()).or_default();
            *point = offsets.end.max(*point);
        }

        for (partition, point) in points {
            let topic = valid_topics(&self.files)?.0.get(&partition.topic);
            let is_valid = partition.partition >= 0 && check_topic_name(&partition.topic).is_ok();
            let is_registered = topic.is_some_and(|topic| partition.partition < topic.partitions)
                && !self.is_being_deleted(&partition.topic);
            if !is_valid || !(is_registered || self.files.has(&partition.to_string())) {
                continue;
            }

            let expires = topic.is_none_or(may_expire);
            let needs_listing = !self.is_closed() || (expires && point > Offset::ZERO);
            let bases = if needs_listing { bases(&partition)? } else { Bases::default() };
            let end = point.max(bases.last_lost);
            if end <= Offset::ZERO {
                continue;
            }

            let mut start =
                valid(LOG_STARTS)?.and_then(|starts| starts.get(&partition).copied()).unwrap_or_default();
            if let Some(offsets) = recorded.get(&partition) {
                start = start.max(offsets.start);
            }
            // The checkpoint has no log start that is the base offset of a segment.
            if expires {
                start = start.max(bases.first);
            }
            let offsets = start.clamp(Offset::ZERO, end)..end;
            claims.push((partition, PartitionClaim { offsets, segments: None }));
        }
        Ok(claims)
    }
}

/// Returns those of the sorted `entries` whose names start with `prefix`.
pub(super) fn with_prefix<'e>(entries: &'e [Entry], prefix: &str) -> impl Iterator<Item = &'e Entry> {
    let first = entries.partition_point(|entry| *entry.name < *prefix);
    entries[first..]
        .iter()
        .take_while(move |entry| entry.name.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

fn may_expire(topic: &Topic) -> bool {
    let has_limit = topic.config.iter().any(|(key, value)| key.contains("retention.") && value != "-1");
    has_limit || !topic.config.contains_key("retention.ms")
}

/// Returns the log start offset to use in place of the `checkpointed` one, which has no checksum.
///
/// A start that an accepted loss has moved to the base offset of the first segment is 0, so that lost segments can be put back.
pub(crate) fn log_start(
    claim: Option<&PartitionClaim>,
    accepted_losses: &[Range<Offset>],
    checkpointed: Offset,
    first_epoch_start: impl FnOnce() -> Result<Option<Offset>>,
) -> Result<Offset> {
    let Some(PartitionClaim { offsets, segments }) = claim else { return Ok(checkpointed) };
    let Some(segments) = segments else { return Ok(checkpointed.max(offsets.start)) };
    if checkpointed > offsets.start && first_epoch_start()? >= Some(checkpointed) {
        return Ok(checkpointed);
    }

    let is_base = segments.first().is_some_and(|first| first.offsets.start == offsets.start);
    let is_after_loss = accepted_losses.iter().any(|lost| lost.start < offsets.start);
    Ok(if is_base && is_after_loss { checkpointed.min(offsets.start) } else { offsets.start })
}
