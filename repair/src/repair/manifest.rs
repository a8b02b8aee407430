//! The parts of a repair or trim that use or update a store's manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, Entry};
use kseg_journal::internal::{Ending, ending};
use kseg_log::directory::{DirKind, Topic};
use kseg_log::internal::files::{
    Change, Manifest, ManifestWriter, PartitionClaim, STORE_DEFAULTS, SavedConfig, Stored, TopicClaim,
    Topics, file_limits, new_id, read_topic_id,
};
use kseg_log::internal::inspect::journal::Summary;
use kseg_log::internal::inspect::{DirSnapshot, FolderState, LEFT_OVER, LossKind, left_over_in};
use kseg_log::internal::own_files;
use kseg_log::internal::own_files::{
    CONFIG, MANIFEST, POSITIONS_TOPIC, Place, TOPIC_CHANGES, TOPICS, removal_marker,
};
use kseg_log::internal::repair::left_over_in_dir;
use kseg_log::internal::store::{LOST_SETTINGS, forget_journal};
use kseg_log::{Error, Result};

use super::action::Action;
use super::files::Scope;
use super::partition::Repaired;
use super::plan::{Draft, StepKind};

/// A change of the manifest.
#[derive(Clone, Debug)]
pub(super) enum Update {
    /// These records are about to be given up. A repeated repair would not find them missing.
    Lost { partition: TopicPartition, offsets: Vec<Range<Offset>> },
    /// The partition's files have been repaired.
    Repaired { partition: TopicPartition, result: Repaired },
    /// The segments below `start` are about to be deleted.
    Trimmed { partition: TopicPartition, start: Offset },
}

/// Plans the changes that the rest of a repair depends on, and adds the partitions with lost folders to `scope`.
pub(super) fn plan_directory(
    backend: &dyn Backend,
    snapshot: &DirSnapshot,
    scope: &mut Scope,
) -> Result<Draft> {
    let root = scope.root.clone();
    let mut draft = Draft::default();

    let awaited = snapshot.awaited_folders(backend);
    for partition in &awaited {
        draft.note(
            StepKind::Rebuild,
            &root.join(partition.to_string()),
            "complete the folder of this new topic",
        );
    }
    draft.actions.extend((!awaited.is_empty()).then(|| Action::RestoreNewFolders(root.clone())));

    let mut left_over = left_over_in_dir(backend, snapshot)?;
    for (folder, partition, _) in scope.partitions.iter().filter(|(.., kind)| *kind == DirKind::Current) {
        if snapshot.final_claim(partition).is_none() {
            // The plan of the partition reports an unreadable folder.
            left_over.extend(left_over_in(backend, folder, None).unwrap_or_default());
        }
    }
    for path in &left_over {
        draft.note(StepKind::SetAside, path, format!("rename: {LEFT_OVER}"));
    }
    if !left_over.is_empty() {
        draft.actions.push(Action::SetAsideLeftOver(left_over));
    }

    if snapshot.stored.manifest.is_store
        && matches!(SavedConfig::read(backend, &root), Err(Error::Topics { .. }))
    {
        let message = "reset the damaged defaults to those of a new store, which keep all records";
        draft.replace(root.join(CONFIG), STORE_DEFAULTS.into(), message);
    }
    let topics = plan_topics(backend, snapshot, &mut draft)?;

    // After an interruption, a rebuilt manifest would no longer show that entries of topics are lost.
    if snapshot.manifest_damage().is_some() {
        draft.note(StepKind::Rebuild, &root.join(MANIFEST), "rebuild from the checkpoints");
        draft.actions.push(Action::UpdateManifest(root.clone(), Vec::new()));
    }
    plan_folders(backend, snapshot, &topics, scope, draft)
}

/// Adds the lost folders, pending files and topic ids of the partitions in `scope` to `draft`.
pub(super) fn plan_folders(
    backend: &dyn Backend,
    snapshot: &DirSnapshot,
    topics: &Topics,
    scope: &mut Scope,
    mut draft: Draft,
) -> Result<Draft> {
    let root = scope.root.clone();

    let awaited = snapshot.awaited_folders(backend);

    for partition in
        snapshot.stored.manifest.partitions.keys().filter(|partition| !awaited.contains(partition))
    {
        if scope.single && scope.partitions.iter().all(|(_, selected, _)| selected != partition) {
            continue;
        }
        let losses = snapshot.partition_losses(backend, partition)?;
        let id = topics.0.get(&partition.topic).map(|topic| topic.id);
        let restore = Action::RestoreFolder { root: root.clone(), partition: partition.clone(), id };
        for loss in losses {
            match (&loss.kind, id) {
                (LossKind::Folder, _) => {
                    draft.note(
                        StepKind::Rebuild,
                        &loss.path,
                        "create the missing folder; put it back first if you have it",
                    );
                    draft.actions.push(restore.clone());
                    scope.partitions.push((loss.path, partition.clone(), DirKind::Current));
                }
                (LossKind::Pending, _) => draft.actions.push(restore.clone()),
                (LossKind::TopicId(found), Some(id)) if is_damaged_copy(*found, id) => {
                    draft.replace(
                        loss.path,
                        PartitionMetadata::new(id).to_bytes(),
                        format!("restore the topic id {id}"),
                    );
                }
                (LossKind::TopicId(_), _) => {
                    let message = format!(
                        "{}; if the folder belongs to it, empty this file and repair again",
                        loss.cause()
                    );
                    draft.note(StepKind::Refused, &loss.path, message);
                }
                _ => {}
            }
        }
    }
    Ok(draft)
}

/// Returns whether two ids differ, but have more in common than those of two topics can have by chance.
pub(super) fn is_damaged_copy(found: Uuid, id: Uuid) -> bool {
    found != id && found.to_bytes().into_iter().zip(id.to_bytes()).filter(|(a, b)| a == b).count() >= 12
}

/// Plans to restore the entries of topics from the manifest, and returns the resulting topics.
fn plan_topics(backend: &dyn Backend, snapshot: &DirSnapshot, draft: &mut Draft) -> Result<Topics> {
    let root = snapshot.root();
    let manifest = &snapshot.stored.manifest;
    let mut topics = snapshot.valid_topics()?.clone();
    let losses = snapshot.topic_losses(backend)?;
    let is_altered = snapshot.has_altered_topics() && (!losses.is_empty() || snapshot.topics().is_err());
    let unlisted = if is_altered || (manifest.is_store && Topics::is_unusable(backend, root)?) {
        Some(topics_of_folders(backend, snapshot)?)
    } else if manifest.is_store && has_lost_frames(backend, snapshot)? {
        // Those frames can have been all that knew a new topic.
        let mut found = topics_of_folders(backend, snapshot)?;
        found.0.retain(|name, topic| !topics.0.contains_key(name) && !manifest.deleted.contains(&topic.id));
        Some(found)
    } else {
        None
    };
    // A store without topics needs no such file.
    let is_needed = |unlisted: &Topics| !unlisted.0.is_empty() || snapshot.topics().is_err();
    if losses.is_empty() && !unlisted.as_ref().is_some_and(is_needed) {
        return Ok(topics);
    }

    // An older copy can list deleted topics, and a changed name leaves its id.
    let mut stale: BTreeSet<_> = manifest.deleted.iter().copied().collect();
    let mut restored = Vec::new();
    for loss in losses {
        let LossKind::Topic(name) = loss.kind else { continue };
        topics.0.remove(&name);
        if let Some(TopicClaim::Exact(topic)) = manifest.topics.get(&name) {
            stale.insert(topic.id);
            restored.push((name, topic.clone()));
        }
    }
    let names: Vec<_> = restored.iter().map(|(name, _)| name.as_str()).collect();
    let message =
        format!("restore the ids and settings of these topics from the manifest: {}", names.join(", "));
    topics.0.retain(|_, topic| topic.id.is_reserved() || !stale.contains(&topic.id));
    topics.0.extend(restored);
    for (name, topic) in snapshot.journalled_topics().0 {
        if !manifest.topics.contains_key(&name) && !stale.contains(&topic.id) {
            topics.0.entry(name).or_insert(topic);
        }
    }
    for (name, topic) in unlisted.into_iter().flat_map(|unlisted| unlisted.0) {
        if snapshot.is_being_deleted(&name) {
            // The next open finishes the deletion. Without an entry, it would take the folders for those of a broker.
            topics.0.entry(name).or_insert(topic);
        } else if !topics.0.contains_key(&name) && !stale.contains(&topic.id) {
            let message = format!(
                "restore topic {name} without retention limits, because its settings are lost; set them again"
            );
            draft.note(StepKind::Rewrite, &root.join(TOPICS), message);
            topics.0.insert(name, topic);
        }
    }

    // The next open stores the sequence number that the manifest has then.
    draft.replace(root.join(TOPICS), topics.to_bytes(root, manifest.is_store.then_some(0))?, message);

    // Damaged or older lines would override the restored file.
    let changes = root.join(TOPIC_CHANGES);
    if backend.names().stat(&changes)?.is_some() {
        draft.actions.push(Action::Replace(changes, Vec::new()));
    }
    Ok(topics)
}

fn has_lost_frames(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<bool> {
    let is_damaged = Summary::of(backend, snapshot.root())
        .is_ok_and(|found| found.is_some_and(|it| !it.damage.is_empty()));
    // The lock of the repair would pass for that of a running store.
    let is_missing =
        snapshot.journal_loss_without_manifest(backend)?.or(snapshot.journal_loss(backend)?).is_some();
    Ok(!snapshot.is_closed() && (is_damaged || is_missing))
}

/// Returns the ids of the topics that have folders.
///
/// A crash can leave new folders without their id, or with an empty file for it. If they are all that a topic has, it gets an id again.
fn ids_of_folders(
    backend: &dyn Backend,
    snapshot: &DirSnapshot,
    outdated: &Manifest,
) -> Result<BTreeMap<String, Uuid>> {
    let names = backend.names();
    let entries = names.list_names(snapshot.root())?;
    let is_being_removed = |folder: &str| {
        entries.iter().any(|entry| removal_marker::marks(&entry.name.to_string_lossy(), folder))
    };

    let mut ids = BTreeMap::new();
    let mut is_new = BTreeMap::new();
    for folder in snapshot.folders()?.into_iter().filter(|folder| folder.kind == DirKind::Current) {
        if folder.state == FolderState::Lost {
            continue;
        }
        if let Some(id) = read_topic_id(backend, &folder.path)? {
            ids.entry(folder.partition.topic).or_insert(id);
            continue;
        }
        let files = names.list(&folder.path)?;
        let had_id = folder.partition.topic == POSITIONS_TOPIC
            || files.iter().any(|file| file.name == PartitionMetadata::FILE_NAME);
        let is_used = is_being_removed(&folder.partition.to_string())
            || !(had_id || files.iter().all(fits_new_partition));
        *is_new.entry(folder.partition.topic).or_insert(true) &= !is_used;
    }

    for (name, _) in is_new.into_iter().filter(|&(_, is_new)| is_new) {
        let claimed = outdated.topics.get(&name).map(TopicClaim::id);
        ids.entry(name).or_insert_with(|| claimed.unwrap_or_else(new_id));
    }
    Ok(ids)
}

/// Returns whether a partition without records can have `file`. The deletion of a topic would remove another program's files.
fn fits_new_partition(file: &Entry) -> bool {
    let name = file.name.to_string_lossy();
    if name.ends_with(".log") {
        return file.len == 0;
    }

    let stem = name.split('.').next().unwrap_or_default();
    let is_of_segment = stem.len() == 20 && stem.bytes().all(|byte| byte.is_ascii_digit());
    is_of_segment
        || [LEADER_EPOCHS, PartitionMetadata::FILE_NAME].iter().any(|own| name.starts_with(own))
        || own_files::contains(Place::Partition, &name)
}

/// Returns the topics whose folders have an id, with their last known settings. An outdated limit could delete records.
fn topics_of_folders(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<Topics> {
    let file = file_limits::MANIFEST.read(backend.names(), &snapshot.root().join(MANIFEST))?;
    let outdated = Stored::decode(snapshot.root(), file.as_deref())?.manifest;
    let ids = ids_of_folders(backend, snapshot, &outdated)?;
    let mut topics = Topics::default();

    for folder in snapshot.folders()?.into_iter().filter(|folder| folder.kind == DirKind::Current) {
        let name = folder.partition.topic;
        let Some(&id) = ids.get(&name) else { continue };
        let claimed = match outdated.topics.get(&name) {
            Some(TopicClaim::Exact(topic)) if topic.id == id => Some(topic),
            _ => None,
        };
        // A topic never loses partitions, but a crash can interrupt the creation of their folders.
        let partitions = claimed.map_or(0, |topic| topic.partitions);
        let mut config = match claimed {
            Some(topic) => topic.config.clone(),
            _ if name == POSITIONS_TOPIC => [("cleanup.policy".to_owned(), "compact".to_owned())].into(),
            _ => [].into(),
        };
        config.retain(|key, _| !key.contains("retention."));
        config.insert("retention.ms".to_owned(), "-1".to_owned());
        if name != POSITIONS_TOPIC {
            config.insert(LOST_SETTINGS.0.to_owned(), LOST_SETTINGS.1.to_owned());
        }

        let topic = topics.0.entry(name).or_insert(Topic::from_parts(id, partitions, config));
        // A folder like `orders-20250101` is a copy.
        topic.partitions += i32::from(folder.partition.partition == topic.partitions);
    }

    topics.0.retain(|_, topic| topic.partitions > 0);
    Ok(topics)
}

/// Applies `updates` durably to the manifest in `root`, if the directory is a store.
pub(super) fn apply(backend: &Arc<dyn Backend>, root: &Path, updates: Vec<Update>) -> Result<()> {
    let mut snapshot = DirSnapshot::read(&**backend, root)?;

    // After a crash, the frames that a closed store keeps would undo a repair. A replay skips trimmed records.
    let is_trim = matches!(updates.first(), Some(Update::Trimmed { .. }));
    if snapshot.has_spent_journal && !is_trim && ending(&**backend, root, None)? != Ending::AtMark {
        forget_journal(backend, root)?;
        snapshot = DirSnapshot::read(&**backend, root)?;
    }

    let stored = snapshot.infer_if_store(&**backend)?.stored;
    if !stored.manifest.is_store {
        return Ok(());
    }
    record(&ManifestWriter::new(backend.clone(), root, stored, false), updates)
}

/// Applies `updates` durably through `writer`.
pub(super) fn record(writer: &ManifestWriter, updates: Vec<Update>) -> Result<()> {
    let claimed = |partition: &TopicPartition| {
        writer.read(|manifest| Some(manifest.partitions.get(partition)?.offsets.clone()))
    };

    // A trim repeats its update once it has freed space.
    let is_trim = matches!(updates.first(), Some(Update::Trimmed { .. }));
    let mut changes = Vec::new();
    for update in updates {
        match update {
            Update::Lost { partition, offsets } => {
                changes.extend(offsets.into_iter().map(|offsets| Change::Accept(partition.clone(), offsets)));
            }
            Update::Repaired { partition, result } => {
                let Some(offsets) = claimed(&partition) else { continue };
                changes.push(Change::Partition(partition, claim_repaired(offsets, &result)));
            }
            Update::Trimmed { partition, start } => {
                let Some(claim) = claimed(&partition) else { continue };
                let offsets = claim.start.max(start)..claim.end;
                changes.push(Change::Splice(
                    partition,
                    Range::default(),
                    PartitionClaim { offsets, segments: None },
                ));
            }
        }
    }

    writer.record(changes);
    if is_trim { writer.sync_if_space() } else { writer.sync() }
}

/// Returns a claim to the part of the `claimed` offsets that a repair keeps.
///
/// It follows from the plan. A new listing would hide the loss of a file during the repair.
fn claim_repaired(claimed: Range<Offset>, Repaired { end, segments }: &Repaired) -> PartitionClaim {
    let end = claimed.end.min(*end);
    let start = segments.first().map_or(claimed.start, |&(first, _)| claimed.start.min(end).max(first));
    PartitionClaim::of_files(start..end, segments)
}
