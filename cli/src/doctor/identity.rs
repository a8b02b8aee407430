//! Checks that a node's directories exist and agree on whose they are.
//!
//! Source: Kafka `MetaPropertiesEnsemble.verify`, `KafkaRaftServer.initializeLogDirs`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::{CleanShutdown, MetaProperties};
use kseg_format::{NewerFormat, Uuid};
use kseg_log::config::ConfigSources;

use super::process::is_locked;
use super::report::{Kind, Report, Severity, quote};
use crate::node::{self, METADATA_FOLDER, Node, is_same};
use crate::target::parent;
use crate::ui;

pub(super) const BOOTSTRAP: &str = "bootstrap.checkpoint";

/// Returns the action for a lost or wrong `meta.properties`.
pub(super) fn restore_identity(has_server_properties: bool) -> String {
    let options = if has_server_properties { "the same options" } else { "--server-properties" };
    format!(
        "restore meta.properties from a backup. On a KRaft node, `kseg repair` with {options} rebuilds it if the other directories and the metadata log prove its contents"
    )
}

pub(super) struct Dir {
    pub(super) path: PathBuf,
    /// `None` if the file is missing or invalid.
    pub(super) meta: Option<MetaProperties>,
    /// Whether the broker loads partitions from it.
    pub(super) is_log_dir: bool,
}

impl Dir {
    fn read(path: &Path, is_log_dir: bool) -> Dir {
        Dir { path: path.to_owned(), meta: node::identity(path), is_log_dir }
    }

    pub(super) fn id(&self) -> Option<Uuid> {
        self.meta.as_ref()?.directory_id
    }

    fn node_id(&self) -> Option<i32> {
        self.meta.as_ref()?.node_id
    }

    fn cluster_id(&self) -> Option<&str> {
        self.meta.as_ref()?.cluster_id.as_deref()
    }

    pub(super) fn identity_file(&self) -> PathBuf {
        self.path.join(MetaProperties::FILE_NAME)
    }

    /// Returns whether a KRaft node has used the directory. Since Kafka 4.4, only its broker epoch may show that.
    fn has_kraft_files(&self) -> bool {
        let marker = node::read_small(&self.path.join(CleanShutdown::FILE_NAME)).ok().flatten();
        let epoch = marker.and_then(|bytes| CleanShutdown::parse(&bytes).broker_epoch);
        self.has(BOOTSTRAP) || self.has(METADATA_FOLDER) || epoch >= Some(0)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.path.join(name).exists()
    }
}

/// The known directories of a Kafka node.
pub(super) struct Ensemble<'a> {
    pub(super) node: &'a Node,
    pub(super) sources: &'a ConfigSources,
    pub(super) dirs: Vec<Dir>,
    /// The position of the metadata directory in `dirs`.
    pub(super) metadata: Option<usize>,
    pub(super) node_id: Option<i32>,
    pub(super) is_zookeeper: bool,
}

impl<'a> Ensemble<'a> {
    /// Returns `None` if nothing shows that Kafka uses the directories.
    pub(super) fn read(node: &'a Node, sources: &'a ConfigSources, given: &[PathBuf]) -> Option<Self> {
        let (paths, log_dirs) = match &node.dirs {
            Some(dirs) => (dirs.all(), &dirs.log_dirs[..]),
            None => (given.to_vec(), given),
        };
        let mut dirs: Vec<_> = paths.iter().map(|path| Dir::read(path, log_dirs.contains(path))).collect();
        let has_roles = node.get("process.roles").is_some();
        let configured = node.dirs.as_ref().filter(|_| has_roles);
        let is_kafkas = |dir: &Dir| dir.has(MetaProperties::FILE_NAME) || dir.has_kraft_files();
        if configured.is_none() && !dirs.iter().any(is_kafkas) {
            return None;
        }
        // If the directories agree with each other, the configuration has the wrong id.
        let stored = dirs.iter().find_map(Dir::node_id);
        let is_agreed = dirs.iter().filter_map(Dir::node_id).all(|id| Some(id) == stored);
        let node_id = stored.filter(|_| is_agreed).or(node.id()).or(stored);
        let found = dirs.iter().position(|dir| dir.has(METADATA_FOLDER));
        let mut metadata =
            configured.and_then(|own| paths.iter().position(|path| *path == own.metadata_dir)).or(found);
        // --metadata-dir can name one of the log directories, a copy, or the log of another node.
        if let Some(path) = sources.metadata_dir.as_deref().filter(|_| found.is_none()) {
            let dir = Dir::read(if path.ends_with(METADATA_FOLDER) { parent(path) } else { path }, true);
            let is_copy = dirs
                .iter()
                .any(|other| is_same(&other.path, &dir.path) || dir.id().is_some() && other.id() == dir.id());
            if dir.node_id() == node_id && node_id.is_some() && !is_copy {
                metadata = Some(dirs.len());
                dirs.push(dir);
            }
        }
        let is_old =
            |dir: &Dir| dir.meta.as_ref().is_none_or(|meta| meta.version == 0) && !dir.has(BOOTSTRAP);
        let is_zookeeper = !has_roles
            && (node.get("zookeeper.connect").is_some()
                || dirs.iter().all(is_old) && dirs.iter().any(|dir| dir.node_id().is_some()));
        Some(Ensemble { node, sources, dirs, metadata, node_id, is_zookeeper })
    }

    /// Returns the directories of each node id.
    fn dirs_by_node(&self) -> BTreeMap<i32, Vec<&Path>> {
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        for dir in &self.dirs {
            if let Some(id) = dir.node_id() {
                nodes.entry(id).or_default().push(dir.path.as_path());
            }
        }
        nodes
    }

    /// Returns whether the directories have different node ids, and no configuration assigns them to one node.
    pub(super) fn spans_several_nodes(&self) -> bool {
        self.node.dirs.is_none() && self.dirs_by_node().len() > 1
    }

    /// Replaces the checks of one node, which would take each replica for a duplicate.
    pub(super) fn report_several_nodes(&self, report: &mut Report) {
        let nodes = self.dirs_by_node();
        let is_other = |dir: &&Dir| dir.node_id().is_some() && dir.node_id() != self.node_id;
        let other = self.dirs.iter().find(is_other).expect("the node ids differ");

        let message = format!("the directories belong to {} different nodes", nodes.len());
        let finding = report.add(Severity::Error, Kind::NodeIdentity, &other.identity_file(), message);
        for (id, dirs) in &nodes {
            let paths = Vec::from_iter(dirs.iter().map(|dir| quote(dir))).join(" ");
            finding.action(format!("to check node {id}, run `kseg doctor {paths}`"));
        }
        let ids = Vec::from_iter(nodes.keys().map(i32::to_string)).join(", ");
        finding.evidence(format!(
            "their meta.properties have the node ids {ids}, and a broker starts only with its own"
        ));
        finding.action(
            "if one broker has them all in log.dirs, pass its --server-properties to find the wrong one",
        );

        report.unchecked("several-nodes", "the checks at the start of a broker; check each node separately");
    }

    /// Returns how to check the whole node, without naming an option that was given.
    pub(super) fn whole_node_advice(&self) -> &'static str {
        match self.sources.server_properties {
            None => "pass --server-properties alone",
            Some(_) => "omit PATH to check the directories that server.properties configures",
        }
    }

    /// Returns whether a process has locked one of the directories.
    pub(super) fn is_running(&self) -> bool {
        self.dirs.iter().any(|dir| is_locked(&dir.path))
    }

    /// Returns whether the node has shut down cleanly, so that it has applied all of its own metadata log.
    pub(super) fn is_settled(&self) -> bool {
        !self.is_running() && self.dirs.iter().any(|dir| dir.has(CleanShutdown::FILE_NAME))
    }

    /// Returns the command that previews the repair of `path` with the options of this run.
    pub(super) fn repair(&self, path: &Path) -> String {
        let mut sources = self.sources.clone();
        if self.node.dirs.is_none() && sources.metadata_dir.is_none() {
            sources.metadata_dir = self.metadata.map(|index| self.dirs[index].path.clone());
        }
        super::survey::with_sources(&sources, format!("kseg repair {}", quote(path)))
    }

    /// Reports the faults of identity. The damage check reports a malformed file in the `verified` directories.
    pub(super) fn check(&self, verified: &[PathBuf], report: &mut Report) {
        let is_kraft = self.node.get("process.roles").is_some()
            || self.dirs.iter().any(|dir| dir.meta.as_ref().is_some_and(|meta| meta.version > 0));
        let restore = restore_identity(self.sources.server_properties.is_some());
        if let Some(path) = &self.sources.server_properties
            && let Some((found, stored)) = self.node.id().zip(self.node_id).filter(|(a, b)| a != b)
        {
            let key = if self.node.get("node.id").is_some() { "node.id" } else { "broker.id" };
            report
                .add(Severity::Error, Kind::NodeIdentity, path, "a broker does not start with this node id")
                .evidence(format!("the file has {key}={found}, but meta.properties in its directories has {stored}"))
                .action(format!("if the directories belong to this node, set {key}={stored}"))
                .action(format!("otherwise correct log.dirs or mount the disks of node {found}; a changed id in meta.properties would make the broker set its partitions aside"));
        }
        for (index, dir) in self.dirs.iter().enumerate() {
            let file = dir.identity_file();
            if let Err(error) = dir.path.read_dir() {
                let severity = if self.is_zookeeper { Severity::Warning } else { Severity::Error };
                report
                    .add(severity, Kind::LogDirectory, &dir.path, "a configured directory is missing or unreadable")
                    .evidence(error.to_string())
                    .action("mount the disk or correct its permissions; if it is lost, remove it from log.dirs or format a new one");
            } else if let Some(meta) = &dir.meta {
                if let Some(conflict) = self.conflict(meta, &self.dirs[..index]) {
                    report
                        .add(
                            Severity::Error,
                            Kind::NodeIdentity,
                            &file,
                            "a broker does not start with this identity",
                        )
                        .evidence(conflict)
                        .action(
                            "check that the directory belongs to this node and is not a copy of another one",
                        )
                        .action(&restore);
                }
            } else if file.exists() && !node::contains(verified, &dir.path) {
                let bytes = node::read_small(&file).ok().flatten().unwrap_or_default();
                if let Some(newer) = NewerFormat::of_file(&file, &bytes).and_then(NewerFormat::unambiguous) {
                    report.newer(format!("{}: {newer}", file.display()));
                    continue;
                }
                report
                    .add(Severity::Error, Kind::NodeIdentity, &file, "a broker cannot use this directory")
                    .evidence("the file is malformed or unreadable")
                    .action(&restore);
            } else if !file.exists() && (is_kraft || dir.has_kraft_files()) {
                let finding = report
                    .add(
                        Severity::Error,
                        Kind::NodeIdentity,
                        &file,
                        "a broker does not start without this file",
                    )
                    .evidence("the file is missing, and a KRaft node requires it in every directory");
                finding.action(&restore);
                finding.action("for a new, empty disk, run `kafka-storage.sh format --ignore-formatted` with this cluster's id");
            }
        }
    }

    /// Describes why Kafka rejects `meta` after it has accepted the `earlier` directories.
    fn conflict(&self, meta: &MetaProperties, earlier: &[Dir]) -> Option<String> {
        let Some(found) = meta.node_id else { return Some("it has no node id".to_owned()) };
        if let Some(expected) = self.node_id.filter(|&expected| expected != found) {
            return Some(format!("expected node id {expected}, found {found}"));
        }
        match (meta.cluster_id.as_deref(), earlier.iter().find_map(|dir| Some((dir, dir.cluster_id()?)))) {
            (None, _) if !self.is_zookeeper => return Some("it has no cluster.id".to_owned()),
            (Some(found), Some((dir, other))) if found != other => {
                return Some(format!(
                    "its cluster.id is {found}, but that of {} is {other}",
                    ui::path(&dir.path)
                ));
            }
            _ => {}
        }
        let id = meta.directory_id?;
        match earlier.iter().find(|dir| dir.id() == Some(id)) {
            Some(dir) => Some(format!("{} has the same directory.id, {id}", ui::path(&dir.path))),
            None => id.is_reserved().then(|| format!("directory.id {id} is reserved")),
        }
    }
}
