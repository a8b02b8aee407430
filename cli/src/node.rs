//! The node that a command's directories and options describe.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::{Backend, IoError, StdBackend};
use kseg_log::config::ConfigSources;

use crate::config::ConfigOption;
use crate::error::{Error, Result};
use crate::node_dirs::{self, NodeDirs};

pub(crate) const METADATA_FOLDER: &str = "__cluster_metadata-0";

/// A node, as far as `--server-properties` describes it.
pub(crate) struct Node {
    pub(crate) properties: BTreeMap<String, String>,
    /// The configured directories. `None` unless they include all that the command was given, which may be copies.
    pub(crate) dirs: Option<NodeDirs>,
}

impl Node {
    pub(crate) fn new(sources: &ConfigSources, given: &[PathBuf]) -> Result<Node> {
        let Some(path) = &sources.server_properties else {
            return Ok(Node { properties: BTreeMap::new(), dirs: None });
        };
        let dirs = match node_dirs::of(path) {
            Err(error) if given.is_empty() || !path.is_file() => return Err(error),
            dirs => dirs.ok().filter(|dirs| given.iter().all(|dir| contains(&dirs.all(), dir))),
        };
        Ok(Node { properties: node_dirs::read_properties(path)?, dirs })
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.properties.get(key).map(|value| node_dirs::trim(value)).filter(|value| !value.is_empty())
    }

    pub(crate) fn id(&self) -> Option<i32> {
        self.get("node.id").or(self.get("broker.id"))?.parse().ok().filter(|&id| id >= 0)
    }

    /// Returns whether `process.roles` has `role`, or `None` if it is not set.
    pub(crate) fn has_role(&self, role: &str) -> Option<bool> {
        Some(node_dirs::entries(self.get("process.roles")?).any(|listed| listed == role))
    }

    /// Returns whether a broker loads partitions from `dir`. Kafka ignores the other folders of a metadata directory.
    pub(crate) fn loads(&self, dir: &Path) -> bool {
        self.has_role("broker") != Some(false)
            && self.dirs.as_ref().is_none_or(|dirs| contains(&dirs.log_dirs, dir))
    }

    /// Returns the configuration sources for `dir`, including the node's metadata log.
    ///
    /// A source that does not fit `dir` is a usage error. It is left out instead if the fault is in the node's own files.
    pub(crate) fn sources(&self, given: &ConfigSources, dir: &Path) -> Result<ConfigSources> {
        let mut sources = given.clone();
        if let Some(path) = &given.server_properties
            && let Some(error) = ConfigOption::ServerProperties.mistake(path, dir)
        {
            let id_in = |dir: &Path| identity(dir).and_then(|meta| meta.node_id);
            let is_own_file = self.dirs.iter().flat_map(NodeDirs::all).any(|dir| id_in(&dir) == self.id());
            if !is_own_file || id_in(dir) == self.id() && self.has_role("broker") != Some(false) {
                return Err(Error::Usage(error));
            }
            sources.server_properties = None;
        }
        let own = self.dirs.as_ref().map(|dirs| &dirs.metadata_dir);
        if let Some(path) = given.metadata_dir.as_ref().or(own.filter(|own| !is_same(own, dir))) {
            sources.metadata_dir = match ConfigOption::MetadataDir.mistake(path, dir) {
                None => Some(path.clone()),
                Some(_) if own.is_some_and(|own| own == path || is_same(own, path)) => None,
                Some(error) => return Err(Error::Usage(error)),
            };
        }
        Ok(sources)
    }
}

/// Reads a text file of limited size. Returns `None` if it does not exist.
pub(crate) fn read_small(path: &Path) -> Result<Option<Vec<u8>>, IoError> {
    StdBackend::new().names().read(path, 4 << 20)
}

/// Returns the `meta.properties` of a directory, if it is valid.
pub(crate) fn identity(dir: &Path) -> Option<MetaProperties> {
    MetaProperties::parse(&read_small(&dir.join(MetaProperties::FILE_NAME)).ok()??).ok()
}

pub(crate) fn is_same(a: &Path, b: &Path) -> bool {
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

pub(crate) fn contains(dirs: &[PathBuf], dir: &Path) -> bool {
    dirs.iter().any(|listed| is_same(listed, dir))
}
