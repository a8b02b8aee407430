//! The folders and shared files that are [left over](crate::inspect::read_only::left_over) in a closed data directory.
//!
//! | Entry | Is left over if |
//! |---|---|
//! | The journal, `kseg-topics.changes`, and the files of unfinished deletions and replays | They are from another run than the one that the close has ended |
//! | A partition's folder | The closed state does not list it, and it was there when a copy replaced that state |
//! | The folder of a registered partition | The closed state has never opened it, and it has had records |
//!
//! A user can also copy a folder into a closed directory, so the times of the files show which came first. They also spare a
//! large store a visit to each folder at each open. No record depends on them: a log is checked again at its first use, and a
//! folder that they do not expose stays as it is.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use kseg_format::checkpoint::checkpoint_files::{LOG_STARTS, RECOVERY_POINTS};
use kseg_format::metadata_files::CleanShutdown;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, IoError, Stat};
use kseg_journal::internal::{CLAIM_NAME, Ending, FILE_NAMES};

use super::files::Files;
use super::rules::valid_topics;
use super::{DirSnapshot, DirState, Folder, FolderState, Stamp};
use crate::error::{Error, Result};
use crate::files::legacy::Sealed;
use crate::files::manifest::{Condition, Manifest, PartitionClaim, Stored, TopicClaim, modified_ns};
use crate::files::partition_metadata::read_topic_id;
use crate::inspect::read_only::lone::has_own_checkpoint;
use crate::inspect::read_only::losses::list;
use crate::kafka::config::is_broker_dir;
use crate::kafka::topic_name::DirKind;
use crate::own_files::{BACKUP_MANIFEST, PENDING_PREFIX, TOPIC_CHANGES, deletion_marker, removal_marker};
use crate::sync::env;

/// Returns whether a closed store has the `kseg-topics.changes` of another run. Its own would not contradict the manifest.
pub(super) fn has_other_run(files: &Files, stored: &Stored) -> Result<bool> {
    let sealed = Sealed { marker: files.marker.get()?, changes: files.changes.get()? };
    if sealed.changes.is_none() {
        return Ok(false);
    }

    let manifest = &stored.manifest;
    let has_other_topics = files.topics().is_ok_and(|(topics, log)| {
        let is_claimed =
            |(name, topic)| matches!(manifest.topics.get(name), Some(TopicClaim::Exact(own)) if own == topic);
        let is_same = topics.0.len() == manifest.topics.len() && topics.0.iter().all(is_claimed);
        !is_same && manifest.outdated_topics.is_none() && log.has_lines()
    });
    Ok(has_other_topics
        || sealed.has_other_run(files.listing.stamp.identity())
        || has_unclaimed_frames(files, manifest)
        || files.names("").any(|name| is_deletion_in(manifest, name)))
}

/// Returns whether a closed store has a journal that may have frames, although `manifest` has no mark of it.
fn has_unclaimed_frames(files: &Files, manifest: &Manifest) -> bool {
    manifest.journal.is_none()
        && files.ending != Some(Ending::AtMark)
        && FILE_NAMES.iter().any(|name| files.has(name))
}

/// Returns whether the file `name` marks the deletion of a topic or a partition that `manifest` has.
fn is_deletion_in(manifest: &Manifest, name: &str) -> bool {
    if name.starts_with(removal_marker::PREFIX) {
        return manifest.partitions.keys().any(|one| removal_marker::marks(name, &one.to_string()));
    }

    let mut topics = manifest.topics.keys().chain(manifest.partitions.keys().map(|one| &one.topic));
    deletion_marker::is_marker(name) && topics.any(|topic| deletion_marker::marks(name, topic))
}

/// Returns whether the journal in `root` belongs to another moment than the clean shutdown marker there, or precedes a visit.
///
/// The copy of a closed store has no marker, but it replaces the journal.
pub(crate) fn has_left_over_journal(backend: &dyn Backend, root: &Path) -> Result<bool, IoError> {
    let is_closed = backend.names().stat(&root.join(CleanShutdown::FILE_NAME))?.is_some();
    let is_visited = DirSnapshot::latest(root)
        .is_some_and(|latest| latest.has_spent_journal && latest.stored.condition == Condition::Visited);
    if !(is_closed || is_visited) || !kseg_journal::exists(backend, root)? {
        return Ok(false);
    }

    // Every reader loads the snapshot too, and reports its errors.
    Ok(DirSnapshot::load(backend, root).is_ok_and(|snapshot| snapshot.ignores_journal()))
}

/// Returns `claim` if it lists the segments of a closed log, and the log's checkpointed `start` and `end` are not ahead of it.
///
/// A claim can lag after a shutdown on a full disk, but that shutdown has also written the checkpoints.
pub(crate) fn if_final(claim: &PartitionClaim, start: Offset, end: Offset) -> Option<&PartitionClaim> {
    let is_current = start <= claim.offsets.start && end <= claim.offsets.end;
    (claim.segments.is_some() && is_current).then_some(claim)
}

impl DirSnapshot {
    /// Returns the contents of a partition as its directory's clean shutdown has recorded them.
    ///
    /// A claim from Kafka's checkpoints lists no segments.
    pub fn final_claim(&self, partition: &TopicPartition) -> Option<PartitionClaim> {
        let is_brokers = || is_broker_dir(|name| Ok(self.files.has(name)), self.files.marker.get()?);
        if !self.is_closed()
            || is_brokers().unwrap_or(true)
            || self.stored.manifest.unresolved.contains_key(partition)
        {
            return None;
        }

        let start = self.checkpointed(LOG_STARTS, partition).unwrap_or_default();
        let end = self.checkpointed(RECOVERY_POINTS, partition);
        let claim = self.closed_manifest().and_then(|manifest| manifest.partitions.get(partition));
        if let Some(claim) = claim.and_then(|claim| if_final(claim, start, end.unwrap_or_default()))
            && (self.stored.condition == Condition::Current || end == Some(claim.offsets.end))
        {
            return Some(claim.clone());
        }

        let has_starts = self.files.has(LOG_STARTS) && self.checkpoint(LOG_STARTS).is_ok();
        let start = start.max(claim.map_or(Offset::ZERO, |claim| claim.offsets.start));
        has_starts.then_some(PartitionClaim { offsets: start..end?, segments: None })
    }

    /// Returns the manifest of a closed store. One of format 4 counts as older after a copy that has left out the hidden marker.
    fn closed_manifest(&self) -> Option<&Manifest> {
        let Stored { manifest, condition, .. } = &self.stored;
        if !self.is_closed() || !manifest.is_store {
            return None;
        }
        if *condition == Condition::Older {
            return self.files.manifest().ok().map(|stored| &*stored.manifest);
        }
        (*condition == Condition::Current).then_some(manifest)
    }

    /// Returns whether the directory is closed, and shows signs that its files were copied to where they are.
    pub(crate) fn may_be_copied(&self) -> bool {
        let (Some(root), true) = (self.files.listing.stamp.stat(), self.is_closed()) else { return false };
        if self.state == DirState::CopyOverOpen || self.stored.condition.is_damaged() {
            return true;
        }

        let Stored { manifest, sequence, .. } = &self.stored;
        let (own, topics) = (self.files.manifest.stamp.stat(), self.files.topics.stamp.stat());
        let Some(marker) = self.marker_stat() else {
            let is_rewritten =
                manifest.close.and_then(|close| close.topics_modified) != Some(modified_ns(topics));
            return is_rewritten
                || manifest.identity != root.identity
                || own.is_some_and(has_preserved_time)
                || topics.is_some_and(|topics| topics.created > Some(topics.modified));
        };

        // A shutdown writes any manifest, then creates the marker, and then changes the directory.
        let closed_at = marker.created.unwrap_or(root.modified);
        let is_overwritten = manifest.is_store && own.is_some_and(|own| own.modified > closed_at);
        let is_unopened_backup = self.files.has(BACKUP_MANIFEST) && *sequence == 1;
        has_preserved_time(marker) || is_overwritten || is_unopened_backup
    }

    fn marker_stat(&self) -> Option<Stat> {
        if self.has_marker { self.files.marker.stamp.stat() } else { None }
    }

    /// Returns whether a closed store that may be a copy has the unfinished work of another run.
    fn has_unfinished_work(&self, backend: &dyn Backend) -> Result<bool> {
        let Stored { manifest, condition, .. } = &self.stored;
        if self.state != DirState::Closed || *condition != Condition::Current || !self.may_be_copied() {
            return Ok(false);
        }
        if self.unfinished_names().next().is_some() {
            return Ok(true);
        }
        if !has_unclaimed_frames(&self.files, manifest) {
            return Ok(false);
        }

        // A shutdown on a full disk could keep a journal that it had failed to claim. It wrote the manifest before, and the marker after.
        let (Some(marker), Some(own)) = (self.files.marker.stamp.stat(), self.files.manifest.stamp.stat())
        else {
            return Ok(true);
        };
        let [first, second] = FILE_NAMES.map(|name| Stamp::of(backend, &self.root().join(name)));
        let written = [first?, second?].iter().filter_map(|stamp| Some(stamp.stat()?.modified)).max();
        Ok(if has_preserved_time(marker) {
            written > Some(marker.modified)
        } else {
            written < Some(own.modified)
        })
    }

    /// Returns the names of the files of deletions and replays that the manifest of a closed store rules out.
    fn unfinished_names(&self) -> impl Iterator<Item = &str> {
        let manifest = &self.stored.manifest;
        self.files.names("").filter(|name| {
            let is_pending = name.starts_with(PENDING_PREFIX) && manifest.unresolved.is_empty();
            (is_pending && !name.contains(".cut")) || is_deletion_in(manifest, name)
        })
    }

    /// Returns whether `name` marks a deletion of another moment.
    pub(crate) fn is_left_over_marker(&self, name: &str) -> bool {
        self.state == DirState::CopyOverOpen && is_deletion_in(&self.stored.manifest, name)
    }

    /// Finds the left-over files and folders that only their times reveal.
    pub(super) fn with_left_over(mut self, backend: &dyn Backend) -> Result<DirSnapshot> {
        if self.has_unfinished_work(backend)? {
            self.state = DirState::CopyOverOpen;
        }
        let (Some(manifest), true) = (self.closed_manifest(), self.may_be_copied()) else { return Ok(self) };

        let mut names = BTreeSet::new();
        // A reader of one partition needs no permission to list the directory.
        for folder in self.folders().unwrap_or_default() {
            let name = folder.partition.to_string();
            let is_partition = folder.kind == DirKind::Current && folder.path.ends_with(&name);
            if is_partition
                && folder.state != FolderState::Lost
                && self.is_left_over(backend, manifest, &folder)?
            {
                names.insert(name);
            }
        }
        self.left_over_folders = Arc::new(names);
        Ok(self)
    }

    fn is_left_over(&self, backend: &dyn Backend, manifest: &Manifest, folder: &Folder) -> Result<bool> {
        let partition = &folder.partition;
        let is_checkpointed = self.checkpointed(RECOVERY_POINTS, partition).is_some();
        let is_registered = match manifest.topics.get(&partition.topic) {
            _ if self.stored.condition != Condition::Current => {
                valid_topics(&self.files)?.0.contains_key(&partition.topic)
            }
            Some(TopicClaim::Exact(topic)) => partition.partition < topic.partitions,
            claim => claim.is_some(),
        };
        if manifest.partitions.contains_key(partition)
            || (is_checkpointed && self.stored.condition != Condition::Current)
        {
            return Ok(false);
        }
        if is_registered {
            // The creation of such a partition has failed in the closed state, so its records are from another moment.
            let is_unfinished = self.stored.condition == Condition::Current && !is_checkpointed;
            return Ok(is_unfinished && has_had_records(backend, &folder.path)?);
        }

        // Besides the manifest, a copy replaces this file, which only a shutdown or a change of topics writes.
        let other = self.marker_stat().or(self.files.topics.stamp.stat());
        let stats = [Stamp::of(backend, &folder.path)?.stat(), self.files.manifest.stamp.stat(), other];
        let [Some(own), Some(copied), Some(other)] = stats else { return Ok(false) };

        // A folder from the future was changed before the clock was set back, and so before the copy.
        let (copied_at, now) = (changed(copied).min(changed(other)), env::now());
        let is_newer = changed(own) > copied_at && !(copied_at <= now && now < changed(own));

        let id = match read_topic_id(backend, &folder.path) {
            Err(Error::Io(error)) if error.is_resource_limit() => return Err(error.into()),
            Err(_) => return Ok(false),
            Ok(id) => id,
        };
        // The checkpoint can still have the entry of a deleted topic, so it speaks only for a folder without an id.
        let Some(id) = id else {
            return Ok(!is_newer && !is_checkpointed && !has_own_checkpoint(backend, &folder.path));
        };

        // A marker names the id of its topic, so the next open removes only a folder that has one.
        if folder.state == FolderState::Deleted {
            return Ok(false);
        }

        // The tool lists only the partitions that it opens, so the closed state can have a foreign folder of its own.
        let was_copied = has_preserved_time(other) && changed(own) != own.modified;
        let is_of_closed_state = was_copied && own.modified <= copied.modified;
        Ok(manifest.deleted.contains(&id) || !(is_newer || is_of_closed_state))
    }

    /// Returns the names of the shared files and the folders that are left over. The file that reveals the former comes last.
    pub fn left_over_names(&self) -> Vec<&str> {
        let mut names = Vec::from_iter(self.left_over_folders.iter().map(String::as_str));
        if self.state != DirState::CopyOverOpen {
            return names;
        }

        let manifest = &self.stored.manifest;
        names.extend(self.unfinished_names());
        if has_unclaimed_frames(&self.files, manifest) {
            names.extend(FILE_NAMES.into_iter().filter(|name| self.files.has(name)));
        }
        if manifest.outdated_topics.is_none() && self.files.has(TOPIC_CHANGES) {
            names.push(TOPIC_CHANGES);
        }
        names
    }

    pub(crate) fn has_file(&self, name: &str) -> bool {
        self.files.has(name)
    }

    /// Returns whether no reader needs the directory's journal: it is spent, from another moment, or that of a `Journaled`.
    pub(crate) fn ignores_journal(&self) -> bool {
        self.has_spent_journal
            || self.left_over_names().contains(&FILE_NAMES[0])
            || self.check_not_journaled().is_err()
    }

    /// Fails if a `Journaled` has its journal here. A replay or a repair would discard the entries.
    pub fn check_not_journaled(&self) -> Result<()> {
        let has_journal = self.files.has(CLAIM_NAME) && FILE_NAMES.iter().any(|name| self.files.has(name));
        if !has_journal || self.stored.manifest.is_store {
            return Ok(());
        }

        let cause = "this is the directory of a `Journaled`, and not a data directory; use a directory of its own for each";
        Err(Error::InvalidArgument { what: format!("{}: {cause}", self.root().display()) })
    }
}

/// Returns whether `folder` has any segment besides an empty one at offset 0.
fn has_had_records(backend: &dyn Backend, folder: &Path) -> Result<bool> {
    let Some(layout) = list(backend, folder, None)? else { return Ok(false) };
    Ok(layout.segments.iter().any(|segment| segment.base > Offset::ZERO || segment.size > 0))
}

/// Returns whether a copy has set the modification time of a file that its writer never changes.
fn has_preserved_time(file: Stat) -> bool {
    // A change of the owner or the mode affects only the change time.
    file.created.map_or(changed(file) != file.modified, |created| created > file.modified)
}

fn changed(file: Stat) -> SystemTime {
    file.changed.unwrap_or(file.modified)
}
