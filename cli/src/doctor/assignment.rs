//! Compares a node's partition folders with each other and with the metadata log.
//!
//! Source: Kafka `LogManager.loadLog`, `isStrayReplica` and `recoverAbandonedFutureLogs`.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, RECOVERY_POINTS};
use kseg_format::checkpoint::parse_offsets;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{TopicPartition, Uuid};
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, DirKind, parse_dir_name};
use kseg_log::internal::cluster::{AssignedReplica, NodeAssignment};

use super::identity::{Dir, Ensemble};
use super::quorum;
use super::report::{Kind, Report, Severity, some_of};
use super::survey::{entries, subfolders};
use super::unused;
use crate::node::read_small;

const STRAY: &str = "a broker renames this folder to -stray and does not serve its records";

/// A current or future folder.
struct Folder<'a> {
    dir: &'a Dir,
    path: PathBuf,
    is_future: bool,
}

#[derive(Default)]
struct Listing<'a> {
    /// The folders that a broker can serve.
    folders: BTreeMap<TopicPartition, Vec<Folder<'a>>>,
    /// The topic ids of the `-delete` and `-stray` folders.
    former: Vec<(TopicPartition, Uuid)>,
    /// The `-stray` folders that have records and no topic id.
    without_id: Vec<(TopicPartition, PathBuf)>,
}

pub(super) fn check(ensemble: &Ensemble<'_>, log: Option<&(NodeAssignment, bool)>, report: &mut Report) {
    if ensemble.node.has_role("broker") == Some(false) {
        return;
    }
    let Listing { folders, former, without_id } = list(ensemble, report);
    let is_running = ensemble.is_running();
    for (partition, copies) in &folders {
        // Kafka sets aside the folder of an earlier topic before it looks for duplicates.
        let expected = log.and_then(|(log, _)| log.topic_ids.get(&partition.topic).copied());
        let is_stray = |folder: &Folder<'_>| {
            topic_id(&folder.path).ok().flatten().zip(expected).is_some_and(|(a, b)| a != b)
        };
        for (index, folder) in copies.iter().enumerate() {
            // A running broker may have finished a move between the two listings.
            let is_twin = |other: &&Folder<'_>| {
                other.is_future == folder.is_future
                    && other.path.exists()
                    && !is_stray(other)
                    && !is_stray(folder)
            };
            if let Some(other) = copies[..index].iter().find(is_twin) {
                report
                    .add(
                        Severity::Error,
                        Kind::DuplicatePartition,
                        &folder.path,
                        "a broker does not start with two folders for one partition",
                    )
                    .evidence(format!("the other one is {}", other.path.display()))
                    .action("compare them with `kseg diff`, and move the outdated one out of log.dirs");
            }
        }
    }
    let is_given = |id: &Uuid| ensemble.dirs.iter().any(|dir| dir.id() == Some(*id));
    let registered = log.map_or(&[][..], |(log, _)| &log.log_dirs);
    let has_all_dirs =
        ensemble.node.dirs.is_some() || !registered.is_empty() && registered.iter().all(is_given);
    if !has_all_dirs {
        report.unchecked(
            "other-directories",
            format!(
                "any other directories of the node, and the partitions in them; {}",
                ensemble.whole_node_advice()
            ),
        );
    }
    let Some((log, is_own_log)) = log else { return };
    let replicas: BTreeMap<_, _> =
        log.replicas().map(|replica| (replica.partition.clone(), replica)).collect();
    let is_settled = ensemble.is_settled();
    let check = Check { ensemble, log, is_running, is_settled };
    for (partition, copies) in &folders {
        for folder in copies {
            if check.topic_id(partition, folder, copies, replicas.get(partition), report) {
                check.placement(folder, copies, &replicas[partition], report);
            }
        }
    }
    for (partition, path) in &without_id {
        let Some(replica) = replicas.get(partition) else { continue };
        let severity = if replica.is_only_copy { Severity::Error } else { Severity::Warning };
        report
            .add(severity, Kind::TopicId, path, "the broker set these records aside, and started the partition empty")
            .evidence(format!("partition.metadata is missing, and {partition} is still assigned to this node"))
            .action(format!(
                "unless another replica has these records, stop the broker, move {partition} out of log.dirs, give this folder that name, and run `kseg repair`"
            ));
    }
    for dir in ensemble.dirs.iter().filter(|dir| dir.meta.is_some() && dir.id().is_none()) {
        if dir.is_log_dir && !registered.iter().all(is_given) {
            report
                .add(
                    Severity::Warning,
                    Kind::NodeIdentity,
                    &dir.identity_file(),
                    "directory.id is missing, so a broker generates a new one",
                )
                .evidence("the metadata log assigns partitions to directories by their ids")
                .command(
                    "preview the repair, then stop the broker and add --write",
                    ensemble.repair(&dir.path),
                );
        }
    }

    let checkpoints = ensemble
        .dirs
        .iter()
        .flat_map(|dir| [RECOVERY_POINTS, HIGH_WATERMARKS].map(|name| dir.path.join(name)));
    let checkpointed: BTreeSet<_> = checkpoints
        .filter_map(|path| parse_offsets(&read_small(&path).ok()??).ok())
        .flat_map(BTreeMap::into_keys)
        .collect();
    let latest = LazyCell::new(|| quorum::reread(ensemble));
    let (mut missing, mut pending) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for replica in replicas.values().filter(|replica| has_all_dirs || is_given(&replica.directory)) {
        let is_served = |folder: &Folder<'_>| {
            (!folder.is_future || folder.dir.id() == Some(replica.directory))
                && (has_segment(&folder.path) || !folder.path.exists())
        };
        if folders.get(&replica.partition).is_some_and(|copies| copies.iter().any(is_served)) {
            continue;
        }
        // Checkpoints have no topic ids, so their entry may be that of an earlier topic of this name.
        let (name, id) = (&replica.partition.topic, log.topic_ids.get(&replica.partition.topic).copied());
        let has_predecessor = replica.has_predecessor
            || former.iter().any(|(partition, old)| *partition == replica.partition && Some(*old) != id);
        let has_existed =
            checkpointed.contains(&replica.partition) && !(has_predecessor && replica.is_recent);
        let is_new = (!is_own_log || replica.is_recent && !is_settled) && !has_existed;
        if is_new || latest.as_ref().is_some_and(|latest| latest.has_changed_since(log, name)) {
            pending.push(replica.partition.to_string());
        } else {
            missing.entry(replica.directory).or_default().push(replica);
        }
    }
    if !pending.is_empty() {
        let names = some_of(pending.iter().map(String::as_str));
        report.unchecked("new-partitions", format!("{names}, which the broker may not have created yet"));
    }
    for (id, replicas) in missing {
        let dir = ensemble.dirs.iter().find(|dir| dir.id() == Some(id));
        let only_copies = replicas.iter().any(|replica| replica.is_only_copy);
        let severity = if only_copies { Severity::Error } else { Severity::Warning };
        let path = &dir.unwrap_or(&ensemble.dirs[0]).path;
        let finding = report
            .add(severity, Kind::MissingPartition, path, "assigned partitions have no folder or no segments, so a broker starts them empty or leaves them offline")
            .examples(replicas.iter().map(|replica| {
                let copies = if replica.is_only_copy { "has no other replica" } else { "has replicas on other brokers" };
                format!("{} {copies}", replica.partition)
            }));
        if dir.is_none() && !id.is_reserved() {
            finding.evidence(format!(
                "they are assigned to directory {id}, which is not among the node's directories"
            ));
        }
        finding.action("before starting the broker, mount the disk or restore the folders; look for -stray and -delete folders of the same name");
        finding
            .action("a partition with an in-sync replica on another broker is copied again after the start");
    }
}

/// Lists the partition folders, and reports the unused ones that a broker fails to load.
fn list<'a>(ensemble: &'a Ensemble<'_>, report: &mut Report) -> Listing<'a> {
    let mut listing = Listing::default();
    for dir in ensemble.dirs.iter().filter(|dir| dir.is_log_dir) {
        for name in subfolders(&dir.path) {
            let path = dir.path.join(&name);
            match parse_dir_name(&name.to_string_lossy()) {
                Ok((partition, _)) if partition.topic == CLUSTER_METADATA_TOPIC => {}
                Ok((partition, kind @ (DirKind::Current | DirKind::Future))) => {
                    listing.folders.entry(partition).or_default().push(Folder {
                        dir,
                        path,
                        is_future: kind == DirKind::Future,
                    });
                }
                Ok((partition, kind)) => {
                    unused::check(&path, kind, report);
                    match topic_id(&path) {
                        Ok(Some(id)) => listing.former.push((partition, id)),
                        Ok(None) if kind == DirKind::Stray && log_bytes(&path) > 0 => {
                            listing.without_id.push((partition, path))
                        }
                        _ => {}
                    }
                }
                Err(_) => {}
            }
        }
    }
    listing
}

struct Check<'a> {
    ensemble: &'a Ensemble<'a>,
    log: &'a NodeAssignment,
    is_running: bool,
    is_settled: bool,
}

impl Check<'_> {
    /// Reports a folder that a broker sets aside. Returns whether the folder is the assigned replica.
    fn topic_id(
        &self,
        partition: &TopicPartition,
        folder: &Folder<'_>,
        copies: &[Folder<'_>],
        replica: Option<&AssignedReplica>,
        report: &mut Report,
    ) -> bool {
        // The damage check reports a malformed file.
        let Ok(found) = topic_id(&folder.path) else { return false };
        let expected = self.log.topic_ids.get(&partition.topic).copied();
        if found == expected && replica.is_some() {
            return true;
        }
        let is_being_removed = found.is_some_and(|id| self.log.is_recently_removed(id, partition.partition))
            && replica.is_none_or(|replica| replica.is_recent)
            && !self.is_settled;
        // A broker can delay writing the id until the first append.
        if is_being_removed || found.is_none() && log_bytes(&folder.path) == 0 || !folder.path.exists() {
            return false;
        }
        let (severity, kind, evidence) = match (found, expected) {
            (_, None) => (
                Severity::Warning,
                Kind::UnassignedPartition,
                "the metadata log has no topic of this name".to_owned(),
            ),
            _ if replica.is_none() => (
                Severity::Warning,
                Kind::UnassignedPartition,
                "the metadata log does not assign the partition to this node".to_owned(),
            ),
            (None, Some(id)) => (
                Severity::Error,
                Kind::TopicId,
                format!("partition.metadata is missing; the topic's id is {id}"),
            ),
            (Some(found), Some(id)) => (
                Severity::Error,
                Kind::TopicId,
                format!("its topic id is {found}, but the metadata log has {id}"),
            ),
        };
        let finding = report.add(severity, kind, &folder.path, STRAY).evidence(evidence);
        if kind == Kind::UnassignedPartition {
            finding.action("if the topic was deleted or the replica was moved, move the folder out of log.dirs; otherwise the metadata log is outdated, so restore it first");
            return false;
        }
        if let Some(served) =
            copies.iter().find(|other| !other.is_future && topic_id(&other.path) == Ok(expected))
        {
            finding.action(format!(
                "move it out of log.dirs; the broker serves the partition from {}",
                served.path.display()
            ));
            return false;
        }
        if found.is_some() {
            finding.action("the folder may be from an earlier topic of this name; to serve its records anyway, remove its partition.metadata");
        }
        finding.command(
            "preview the repair, then stop the broker and add --write",
            self.ensemble.repair(&folder.path),
        );
        false
    }

    /// Reports a replica that is not in its assigned directory, and a future folder that replaces a longer log.
    fn placement(
        &self,
        folder: &Folder<'_>,
        copies: &[Folder<'_>],
        replica: &AssignedReplica,
        report: &mut Report,
    ) {
        let Some(id) = folder.dir.id().filter(|_| !self.is_running) else { return };
        let current = copies.iter().find(|other| !other.is_future);
        if folder.is_future {
            if let Some(current) = current.filter(|current| {
                id == replica.directory && log_bytes(&current.path) > log_bytes(&folder.path)
            }) {
                report
                    .add(
                        Severity::Warning,
                        Kind::MisplacedPartition,
                        &folder.path,
                        "a broker replaces the partition with this smaller copy",
                    )
                    .evidence(format!(
                        "the partition is assigned to this directory, so {} is deleted",
                        current.path.display()
                    ))
                    .action(
                        "compare them with `kseg diff`; if this copy lacks records, move it out of log.dirs",
                    );
            }
        } else if copies.len() == 1 && id != replica.directory && !replica.directory.is_reserved() {
            report
                .add(Severity::Warning, Kind::MisplacedPartition, &folder.path, "the partition is not in its assigned directory")
                .evidence(format!("it is assigned to directory {}, and this one is {id}", replica.directory))
                .action("if the folder was moved on purpose, move its checkpoint entries too, and the broker updates the assignment; otherwise check the mounts and meta.properties");
        }
    }
}

/// Reads a folder's `partition.metadata`. Returns `None` if it does not exist.
pub(super) fn topic_id(folder: &Path) -> Result<Option<Uuid>, String> {
    let bytes = read_small(&folder.join(PartitionMetadata::FILE_NAME)).map_err(|error| error.to_string())?;
    let file = bytes.map(|bytes| PartitionMetadata::parse(&bytes)).transpose();
    Ok(file.map_err(|error| error.to_string())?.map(|file| file.topic_id))
}

fn segment_sizes(folder: &Path) -> impl Iterator<Item = u64> {
    let segments = entries(folder).filter(|(name, ..)| name.ends_with(".log") || name.ends_with(".log.swap"));
    segments.map(|(.., metadata)| metadata.len())
}

pub(super) fn has_segment(folder: &Path) -> bool {
    segment_sizes(folder).next().is_some()
}

fn log_bytes(folder: &Path) -> u64 {
    segment_sizes(folder).fold(0, u64::saturating_add)
}
