//! Restores the parts of `meta.properties` that the metadata log and the node's other directories prove.
//!
//! A `directory.id` is proven if the directory has exactly the partitions that the metadata log assigns to one id.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kseg_format::Uuid;
use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_io_backends::Backend;
use kseg_log::Result;
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, DirKind};
use kseg_log::internal::cluster::NodeAssignment;
use kseg_log::internal::files::has_broker_files;

use super::directory::Repair;
use super::files::{SIDE_FILE_MAX, Scope};
use super::plan::{Draft, StepKind};

const UNPROVEN: &str = "the node's identity cannot be rebuilt; restore the file, or write it again with this broker's cluster.id and node id";

pub(super) fn plan(backend: &dyn Backend, repair: &Repair, scope: &Scope) -> Result<Draft> {
    let (names, root, mut draft) = (backend.names(), &scope.root, Draft::default());
    let path = root.join(MetaProperties::FILE_NAME);
    let stored = names.read(&path, SIDE_FILE_MAX)?.map(|bytes| MetaProperties::parse(&bytes).ok());
    // An empty file parses as version 0.
    let own = stored.clone().flatten().filter(|meta| meta.node_id.is_some());
    let was_formatted = has_broker_files(backend, root)?;
    let read = |dir: &Path| {
        MetaProperties::parse(&names.read(&dir.join(MetaProperties::FILE_NAME), SIDE_FILE_MAX).ok()??).ok()
    };
    if scope.single && !matches!(stored, Some(None)) {
        return Ok(draft);
    }
    let conflict = own.as_ref().and_then(|own| {
        let mut others = repair.other_dirs.iter().filter_map(|dir| Some((dir, read(dir)?)));
        let reserved = own.directory_id.filter(|id| id.is_reserved());
        reserved.map(|id| format!("directory.id {id} is reserved")).or_else(|| {
            others.find_map(|(dir, other)| {
                // A server.properties that fits this directory shows that the other node id is the wrong one.
                let ids =
                    own.node_id.zip(other.node_id).filter(|_| repair.sources.server_properties.is_none());
                let is_expected = own.cluster_id.is_some() || own.version > 0;
                let key = match (ids, other.cluster_id) {
                    (Some((own, other)), _) if own != other => format!("node id {other}"),
                    (_, Some(id)) if is_expected && own.cluster_id.as_ref() != Some(&id) => {
                        format!("cluster.id {id}")
                    }
                    _ => return None,
                };
                Some(format!("{} has {key} and this file does not", dir.display()))
            })
        })
    });
    if let Some(conflict) = conflict {
        draft.note(StepKind::Refused, &path, format!("{conflict}, so a broker does not start; if this file is wrong and the directory belongs to this node, move the file away and repair again"));
        return Ok(draft);
    }
    if let Some(id) = own.as_ref().and_then(|meta| meta.directory_id) {
        let has_id = |dir: &&PathBuf| read(dir).is_some_and(|meta| meta.directory_id == Some(id));
        if let Some(other) = repair.other_dirs.iter().find(has_id) {
            draft.note(StepKind::Refused, &path, format!("{} has the same directory.id, so a broker does not start; remove that line from the copied file and repair its directory", other.display()));
        }
        return Ok(draft);
    }
    let others: Vec<_> =
        repair.other_dirs.iter().filter_map(|dir| read(dir)).filter(|meta| meta.node_id.is_some()).collect();
    let agreed = others.first().filter(|first| {
        first.version == 1
            && others
                .iter()
                .all(|meta| (meta.node_id, &meta.cluster_id) == (first.node_id, &first.cluster_id))
    });
    let log_dir = repair.sources.metadata_dir.as_ref().unwrap_or(root);
    let proven = own.as_ref().or(agreed).filter(|_| !scope.single).and_then(|meta| {
        let log = NodeAssignment::read(backend, log_dir, meta.node_id?)
            .ok()?
            .filter(|log| log.skipped.is_none())?;
        let directory_id = directory_id(backend, scope, &log)?;
        let is_taken = others
            .iter()
            .cloned()
            .chain(read(log_dir))
            .any(|other| directory_id.is_some() && other.directory_id == directory_id);
        // An empty directory may be a new disk or an empty mount point.
        (!is_taken && (was_formatted || directory_id.is_some()))
            .then(|| MetaProperties { directory_id, ..meta.clone() })
    });
    match (proven, own) {
        (Some(meta), own) if own.as_ref() != Some(&meta) => {
            let id = meta.directory_id.map(|id| format!("directory.id {id}"));
            let message = match (own, id) {
                (Some(_), Some(id)) => format!("restore {id} from the metadata log"),
                (_, Some(id)) => format!("restore the node's identity from its other directories, and {id} from the metadata log"),
                (_, None) => "restore the node's identity from its other directories; a broker generates the directory.id".to_owned(),
            };
            draft.replace(path, meta.to_bytes("Restored by kseg repair"), message);
        }
        (None, None) if was_formatted || agreed.is_some() => {
            let advice = match repair.sources.server_properties {
                None => ". On a KRaft node with several directories, --server-properties may prove it",
                Some(_) => "",
            };
            draft.note(StepKind::Refused, &path, format!("{UNPROVEN}{advice}"));
        }
        (None, Some(_)) if NodeAssignment::read(backend, log_dir, -1).is_ok_and(|log| log.is_some()) => {
            draft.note(StepKind::Advice, &path, "directory.id is missing, and the folders do not match one directory in the metadata log; a broker generates a new id");
        }
        _ => {}
    }
    Ok(draft)
}

/// Returns the directory's id, `Some(None)` if the log records none for its contents, or `None` if it is not proven.
///
/// A log directory is proven if it has exactly the replicas that the log assigns to one id.
fn directory_id(backend: &dyn Backend, scope: &Scope, log: &NodeAssignment) -> Option<Option<Uuid>> {
    let mut here = BTreeSet::new();
    for (dir, partition, _) in scope.partitions.iter().filter(|(_, _, kind)| *kind == DirKind::Current) {
        if partition.topic == CLUSTER_METADATA_TOPIC {
            if log.voter_directory.is_some() {
                return Some(log.voter_directory);
            }
            continue;
        }
        let file = backend.names().read(&dir.join(PartitionMetadata::FILE_NAME), SIDE_FILE_MAX).ok()?;
        let found = file.and_then(|bytes| PartitionMetadata::parse(&bytes).ok());
        if found.is_some_and(|found| Some(found.topic_id) != log.topic_ids.get(&partition.topic).copied()) {
            return None;
        }
        here.insert(partition);
    }
    let replicas: Vec<_> = log.replicas().collect();
    let local: Vec<_> = replicas.iter().filter(|replica| here.contains(&replica.partition)).collect();
    let id = local.iter().map(|replica| replica.directory).find(|id| !id.is_reserved());
    let is_exact = replicas
        .iter()
        .filter(|replica| !replica.directory.is_reserved())
        .all(|replica| (Some(replica.directory) == id) == here.contains(&replica.partition));
    (is_exact && local.len() == here.len()).then_some(id)
}
