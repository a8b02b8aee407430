//! Checks the metadata directory of a KRaft node, and reads the node's assignment from it.
//!
//! Source: Kafka `BootstrapMetadata`, `FileQuorumStateStore`, `KafkaRaftLog.createLog`, `MetadataVersion`.
//!
//! A missing metadata log is only a warning on a broker without the controller role. On a stopped node that is only a controller it is
//! not checked, because the node may be new. A ZooKeeper broker has none, so its topic ids and assignments are not checked.
//!
//! A controller exits at a record that contradicts earlier ones. These checks stop at the first sign of a newer Kafka:
//!
//! | Subject | Contradiction |
//! |---|---|
//! | Broker, controller | It is not registered, or a broker has another epoch. A directory id is registered twice. |
//! | Topic, partition | It does not exist, or a topic is created twice. The numbers of replicas and directories differ. |
//! | ACL, SCRAM credential | It is removed but does not exist. |
//! | Producer ids | The next id does not increase. |
//! | Metadata transaction | It is nested, is in a snapshot, or ends without having begun. |

use std::path::Path;

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{NewerFormat, Uuid};
use kseg_io_backends::StdBackend;
use kseg_log::Error;
use kseg_log::directory::parse_dir_name;
use kseg_log::internal::cluster::NodeAssignment;
use serde_json::Value;

use super::assignment::{has_segment, topic_id};
use super::identity::{BOOTSTRAP, Dir, Ensemble};
use super::report::{KAFKA, Kind, Report, Severity};
use super::survey::subfolders;
use crate::node::{METADATA_FOLDER, read_small};

const QUORUM_STATE: &str = "quorum-state";
/// The lowest `metadata.version` level that [`KAFKA`] supports.
const FIRST_VERSION: i16 = 7;
const FIRST_JBOD_VERSION: i16 = 17;
const METADATA_TOPIC_ID: Uuid = Uuid::from_bytes(1_u128.to_be_bytes());

/// Returns the node's assignment, and whether it is from the node's own log. Notes the reason if there is none.
pub(super) fn check(ensemble: &Ensemble<'_>, report: &mut Report) -> Option<(NodeAssignment, bool)> {
    let read = |dir: &Path| NodeAssignment::read(&StdBackend::new(), dir, ensemble.node_id.unwrap_or(-1));
    let own = ensemble.metadata.map(|index| &ensemble.dirs[index]);
    if ensemble.is_zookeeper {
        // A broker keeps its old meta.properties after a migration to KRaft.
        let migrated =
            own.and_then(|dir| read(&dir.path).ok()?).filter(|log| log.replicas().next().is_some());
        if migrated.is_none() {
            report.unchecked(
                "assignment",
                "topic ids and replica assignments, which this broker keeps in ZooKeeper",
            );
        }
        return migrated.map(|log| (log, true));
    }
    let mut assignment = None;
    if let Some(dir) = own.filter(|dir| dir.path.is_dir()) {
        match read(&dir.path) {
            Ok(log) => assignment = log,
            Err(Error::Newer { source, .. }) => note_newer("the replay of the metadata log", source, report),
            Err(error) => {
                lost_log(ensemble, dir, "the metadata log cannot be replayed", error.to_string(), report)
            }
        }
        if let Some(log) = &assignment {
            check_newer(log, report);
        }
        check_files(ensemble, dir, assignment.as_ref(), report);
    } else if own.is_none() {
        let advice =
            if ensemble.node.dirs.is_some() { "set process.roles" } else { ensemble.whole_node_advice() };
        report.unchecked("metadata-log", format!("the metadata log and the quorum state, because no given directory has __cluster_metadata-0; {advice}"));
    }
    for dir in ensemble.dirs.iter().filter(|dir| dir.has(METADATA_FOLDER)) {
        if let Some(own) = own.filter(|own| own.path != dir.path) {
            report
                .add(Severity::Error, Kind::MetadataLog, &dir.path.join(METADATA_FOLDER), "a broker does not start with a metadata log in this directory")
                .evidence(format!("the metadata directory is {}", own.path.display()))
                .action("keep the node's current log in its metadata directory, and move any other out of log.dirs");
        }
    }
    let usable = |log: &NodeAssignment| has_records(log) && ensemble.node_id.is_some();
    let other = || read(ensemble.sources.metadata_dir.as_ref()?).ok()?.filter(usable);
    let found = assignment.filter(usable).map(|log| (log, true)).or_else(|| Some((other()?, false)));
    if let Some((log, false)) = &found
        && let Some(path) = &ensemble.sources.metadata_dir
    {
        check_newer(log, report);
        check_version(ensemble, path, log.metadata_version, report);
    }
    if found.is_none() {
        report.unchecked("assignment", "topic ids and replica assignments, which need the node's id and a readable metadata log with records");
    }
    found
}

/// Returns whether the log has a `metadata.version` or topics, as it does after a node's first start.
fn has_records(log: &NodeAssignment) -> bool {
    log.metadata_version.is_some() || log.newer.is_some() || !log.topic_ids.is_empty()
}

fn check_newer(log: &NodeAssignment, report: &mut Report) {
    if let Some(newer) = log.newer {
        note_newer(&format!("the rules of releases after {KAFKA}"), newer, report);
    }
    if let Some(skipped) = log.skipped {
        note_newer("metadata records that may change replica assignments", skipped, report);
    }
}

fn note_newer(subject: &str, newer: NewerFormat, report: &mut Report) {
    report.is_newer_node = true;
    report.newer(format!("{subject}: {newer}"));
}

fn check_files(ensemble: &Ensemble<'_>, dir: &Dir, log: Option<&NodeAssignment>, report: &mut Report) {
    let folder = dir.path.join(METADATA_FOLDER);
    let has_partitions = |dir: &Dir| {
        let mut names = subfolders(&dir.path).into_iter();
        names.any(|name| name != METADATA_FOLDER && parse_dir_name(&name.to_string_lossy()).is_ok())
    };
    // A node that has only been formatted has no records yet, and possibly no folder.
    let has_run = ensemble.dirs.iter().any(has_partitions)
        || folder.join(QUORUM_STATE).exists() && !has_segment(&folder)
        || dir.has(".lock") && !folder.exists();
    let is_empty = log.map_or(!folder.exists(), |log| !has_records(log));
    let is_observer = ensemble.node.has_role("controller") == Some(false);
    if is_empty && !has_run {
        report.unchecked(
            "metadata-log",
            "the metadata log, which is missing or empty; if this node has run before, the log is lost",
        );
    } else if is_observer && !folder.exists() {
        report
            .add(Severity::Warning, Kind::MetadataLog, &folder, "the broker's copy of the metadata log is lost")
            .evidence("the folder is missing, although the node has run before")
            .action("check that the controllers are healthy; the broker fetches the log from them at its next start");
    } else if is_empty {
        let evidence = if folder.exists() {
            "it has no topics and no metadata.version"
        } else {
            "the folder is missing"
        };
        lost_log(
            ensemble,
            dir,
            "the metadata log is lost",
            format!("{evidence}, although the node has run before"),
            report,
        );
    }
    let invalid = |report: &mut Report, path: &Path, evidence: String, action: &str| {
        report
            .add(Severity::Error, Kind::MetadataLog, path, "the node does not start with this file")
            .evidence(evidence)
            .action(action);
    };
    if let Err(cause) = check_quorum_state(&folder.join(QUORUM_STATE), report) {
        invalid(
            report,
            &folder.join(QUORUM_STATE),
            cause,
            "move the file away, and Kafka writes a new one; a controller forgets its vote, so start it only while the quorum has a leader or it is the only voter",
        );
    }
    // Logs without a metadata.version are older than bootstrap.checkpoint.
    if log.is_some_and(|log| has_records(log) && log.metadata_version.is_none()) {
        return report.unchecked("bootstrap", "bootstrap.checkpoint and the metadata log's topic id, because the log is not from Kafka 3.3 or later");
    }
    let level = log.and_then(|log| log.metadata_version);
    check_version(ensemble, &folder, level, report);
    let log_dirs = ensemble.node.dirs.as_ref().map_or(0, |dirs| dirs.log_dirs.len());
    if let Some(level) = level.filter(|&level| level < FIRST_JBOD_VERSION)
        && log_dirs > 1
        && ensemble.node.has_role("broker") == Some(true)
        && !ensemble.is_running()
    {
        report
            .add(
                Severity::Error,
                Kind::MetadataVersion,
                &folder,
                format!("{KAFKA} does not support several log directories at this metadata.version"),
            )
            .evidence(format!(
                "the level is {level}, and several directories need {FIRST_JBOD_VERSION} (3.7-IV2)"
            ))
            .action(
                "start the broker as it last ran, and raise the version with `kafka-features.sh upgrade`",
            );
    }
    let bootstrap = dir.path.join(BOOTSTRAP);
    if bootstrap.exists() {
        let version = NodeAssignment::bootstrap_version(&StdBackend::new(), &bootstrap);
        if let Ok(level @ Some(_)) = version {
            check_version(ensemble, &bootstrap, level, report);
        } else if let Err(Error::Newer { source, .. }) = version {
            note_newer(BOOTSTRAP, source, report);
        } else {
            let cause =
                version.map_or_else(|error| error.to_string(), |_| "it has no metadata.version".to_owned());
            invalid(
                report,
                &bootstrap,
                cause,
                "copy it from another of the node's directories, or move it away if the cluster has started before",
            );
        }
    }
    if let Ok(Some(found)) = topic_id(&folder)
        && found != METADATA_TOPIC_ID
    {
        let cause = format!("expected topic id {METADATA_TOPIC_ID}, found {found}");
        invalid(
            report,
            &folder.join(PartitionMetadata::FILE_NAME),
            cause,
            "if the folder contains the metadata log, move this file away, and Kafka writes a new one",
        );
    }
    if let Some(expected) =
        log.and_then(|log| log.voter_directory).filter(|&id| dir.meta.is_some() && dir.id() != Some(id))
    {
        report
            .add(
                Severity::Error,
                Kind::NodeIdentity,
                &dir.identity_file(),
                "the quorum does not accept this node as its voter",
            )
            .evidence(format!(
                "expected directory.id {expected}, found {}",
                dir.id().map_or("none".to_owned(), |id| id.to_string())
            ))
            .command("preview the repair, which restores a missing id", ensemble.repair(&dir.path))
            .action("after a disk replacement, remove and add the controller with kafka-metadata-quorum.sh");
    }
    if !is_observer && log.is_some_and(has_records) && !folder.join(QUORUM_STATE).exists() {
        report
            .add(
                Severity::Advice,
                Kind::MetadataLog,
                &folder.join(QUORUM_STATE),
                "the node has forgotten its last vote",
            )
            .evidence("the file is missing; Kafka starts and writes a new one")
            .action("start a controller only while the quorum has a leader, unless it is the only voter");
    }
}

fn check_version(ensemble: &Ensemble<'_>, path: &Path, level: Option<i16>, report: &mut Report) {
    let Some(level) = level.filter(|level| *level < FIRST_VERSION) else { return };
    // A running node shows that its own release supports the level.
    let severity = if ensemble.is_running() { Severity::Warning } else { Severity::Error };
    report
        .add(
            severity,
            Kind::MetadataVersion,
            path,
            format!("{KAFKA} does not start with this metadata.version"),
        )
        .evidence(format!("expected a level of at least {FIRST_VERSION} (3.3-IV3), found {level}"))
        .action(if path.ends_with(BOOTSTRAP) {
            "move the file away if the cluster has started before; otherwise format the node again"
        } else {
            "start the cluster with Kafka 3.9, and raise the version with `kafka-features.sh upgrade` first"
        });
}

/// Reads the metadata log again if the node is running.
pub(super) fn reread(ensemble: &Ensemble<'_>) -> Option<NodeAssignment> {
    let own = ensemble.metadata.map(|index| &ensemble.dirs[index].path);
    let dir = own.or(ensemble.sources.metadata_dir.as_ref()).filter(|_| ensemble.is_running())?;
    NodeAssignment::read(&StdBackend::new(), dir, ensemble.node_id?).ok()?
}

fn lost_log(ensemble: &Ensemble<'_>, dir: &Dir, message: &str, evidence: String, report: &mut Report) {
    // The snapshot at offset 0 has the first voters, which the log does not replace.
    let names_snapshot = evidence.contains(".checkpoint") && !evidence.contains("00000000000000000000-");
    let finding = report
        .add(Severity::Error, Kind::MetadataLog, &dir.path.join(METADATA_FOLDER), message)
        .evidence(evidence);
    if names_snapshot && dir.path.join(METADATA_FOLDER).join("00000000000000000000.log").exists() {
        finding.action("move the damaged snapshot away; the log still starts at offset 0, so the node can replay it instead");
    }
    if ensemble.node.has_role("controller") != Some(false) {
        finding.action("if this is the only controller, restore the folder from a backup before starting it: a broker renames every partition that the log does not list to -stray");
    }
    finding.action("if other controllers have a healthy quorum, move any remains away, and the node fetches the log at its next start");
}

/// Parses the file as Kafka does. A missing file is valid.
fn check_quorum_state(path: &Path, report: &mut Report) -> Result<(), String> {
    let Some(bytes) = read_small(path).map_err(|error| error.to_string())? else { return Ok(()) };
    let line = bytes.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    let first = serde_json::Deserializer::from_slice(line).into_iter::<Value>().next();
    let state = first.ok_or("the file is empty")?.map_err(|error| format!("invalid JSON: {error}"))?;
    let is_id = |id: &str| id.parse::<Uuid>().is_ok();
    let rest = match state["data_version"].as_i64() {
        Some(0) => vec![
            ("clusterId", state["clusterId"].is_string()),
            ("appliedOffset", state["appliedOffset"].is_i64()),
            (
                "currentVoters",
                state.get("currentVoters").is_some_and(|voters| {
                    voters.is_null()
                        || voters
                            .as_array()
                            .is_some_and(|all| all.iter().all(|voter| voter["voterId"].is_i64()))
                }),
            ),
        ],
        Some(1) => vec![("votedDirectoryId", state["votedDirectoryId"].as_str().is_some_and(is_id))],
        Some(version @ 2..) => {
            report.newer(format!("{}: {}", path.display(), NewerFormat::new("data_version", version)));
            return Ok(());
        }
        _ => vec![("data_version", false)],
    };
    let numbers = ["leaderId", "leaderEpoch", "votedId"]
        .map(|key| (key, state[key].as_i64().is_some_and(|n| i32::try_from(n).is_ok())));
    rest.into_iter()
        .chain(numbers)
        .find(|(_, valid)| !valid)
        .map_or(Ok(()), |(key, _)| Err(format!("{key} is missing or invalid")))
}
