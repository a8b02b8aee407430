//! Reading a broker's configuration sources: `meta.properties`, `server.properties` and the metadata log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::NewerFormat;
use kseg_format::metadata_files::{CleanShutdown, MetaProperties, parse_properties};
use kseg_io_backends::Backend;

use super::resolved::Settings;
use super::{BrokerConfig, ClusterMetadata};
use crate::error::{Error, Result, refuse_newer};
use crate::file_limits;
use crate::files::legacy;
use crate::kafka::topic_name::CLUSTER_METADATA_TOPIC;

/// A field of the clean shutdown marker. Kafka ignores unknown fields.
const OWN_EPOCH_FIELD: &str = "ksegEpoch";

/// Configuration sources outside a data directory.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ConfigSources {
    /// The directory with the KRaft metadata log (`metadata.log.dir`). Default: the data directory.
    pub metadata_dir: Option<PathBuf>,
    /// The broker's `server.properties`. Without it, the broker's static defaults are unknown.
    pub server_properties: Option<PathBuf>,
    /// Topic settings that apply to every topic, take precedence over all other sources and are never saved.
    pub overrides: BTreeMap<String, String>,
}

impl ConfigSources {
    /// Returns advice on how to learn a broker's topic configuration. It names only the options that are not set.
    #[doc(hidden)]
    pub fn advice(&self) -> &'static str {
        match (&self.metadata_dir, &self.server_properties) {
            (None, None) => "pass --server-properties and --metadata-dir",
            (None, Some(_)) => "pass --metadata-dir with a readable metadata log that lists the topic",
            (Some(_), None) => "also pass --server-properties",
            (Some(_), Some(_)) => {
                "check that the metadata log is readable and lists the topic with the same id"
            }
        }
    }
}

/// The available information about the broker that owns a directory.
#[derive(Clone, Debug, Default)]
pub(super) struct BrokerSources {
    /// Whether a broker owns the directory.
    pub(super) present: bool,
    /// Whether the broker uses ZooKeeper.
    pub(super) is_zookeeper: bool,
    pub(super) cluster_id: Option<String>,
    pub(super) metadata: Option<Arc<ClusterMetadata>>,
    /// Topic defaults from `server.properties`.
    pub(super) static_defaults: Option<Settings>,
    /// Topic defaults from the metadata log.
    pub(super) dynamic_defaults: Option<Settings>,
    /// The first sign in the metadata log that a newer Kafka owns the directory.
    pub(super) newer: Option<NewerFormat>,
    pub(super) warnings: Vec<String>,
    node_id: Option<i32>,
}

/// Returns whether `dir` contains a file that only a broker writes.
pub fn has_broker_files(backend: &dyn Backend, dir: &Path) -> Result<bool> {
    let marker = file_limits::PROPERTIES.read(backend.names(), &dir.join(CleanShutdown::FILE_NAME))?;
    is_broker_dir(|name| Ok(backend.names().stat(&dir.join(name))?.is_some()), marker.as_deref())
}

/// Works like [`has_broker_files`], given a test for the directory's entries and its clean shutdown marker.
pub(crate) fn is_broker_dir(has: impl Fn(&str) -> Result<bool>, marker: Option<&[u8]>) -> Result<bool> {
    for name in [MetaProperties::FILE_NAME, "bootstrap.checkpoint", &format!("{CLUSTER_METADATA_TOPIC}-0")] {
        if has(name)? {
            return Ok(true);
        }
    }
    let marker = marker.unwrap_or_default();
    let has_epoch = CleanShutdown::parse(marker).broker_epoch.is_some_and(|epoch| epoch >= 0);
    let is_own = || {
        serde_json::from_slice::<serde_json::Value>(marker).is_ok_and(|json| json[OWN_EPOCH_FIELD] == true)
    };
    // One changed bit can remove the sign from a store's epoch of -1.
    Ok(has_epoch && !is_own() && !legacy::is_sealed_marker(marker))
}

/// Adds the field which shows that the broker epoch in a `marker` is from a program other than Kafka.
pub(crate) fn claim_broker_epoch(marker: &mut Vec<u8>) {
    let last = marker.pop();
    debug_assert_eq!(last, Some(b'}'), "the marker is a JSON object");
    marker.extend(format!(",\"{OWN_EPOCH_FIELD}\":true}}").into_bytes());
}

impl BrokerSources {
    /// Reads the sources. A problem with one that the caller named is an error. Other problems are warnings.
    pub(super) fn read(
        backend: &dyn Backend,
        dir: &Path,
        present: bool,
        sources: &ConfigSources,
    ) -> Result<Self> {
        let mut broker = BrokerSources { present, ..Self::default() };
        let path = dir.join(MetaProperties::FILE_NAME);
        let parse = |bytes: Vec<u8>| {
            refuse_newer(&path, &bytes)?;
            MetaProperties::parse(&bytes).map_err(|source| Error::SmallFile { path: path.clone(), source })
        };
        let meta = if present { file_limits::PROPERTIES.read(backend.names(), &path)? } else { None };
        match meta.map(parse) {
            Some(Ok(meta)) => {
                broker.is_zookeeper = meta.version == 0 && meta.node_id.is_some();
                (broker.cluster_id, broker.node_id) = (meta.cluster_id, meta.node_id);
            }
            Some(Err(error)) => broker.warnings.push(error.to_string()),
            None => {}
        }
        if let Some(path) = &sources.server_properties {
            broker.read_server_properties(backend, path)?;
        }
        if let Some(path) = &sources.metadata_dir {
            broker.read_metadata(backend, path)?;
            if broker.metadata.is_none() && broker.newer.is_none() {
                return Err(invalid(path, "no KRaft metadata log found"));
            }
        } else if broker.present
            && let Err(error) = broker.read_metadata(backend, dir)
        {
            broker.warnings.push(format!("topic configuration is unknown: {error}"));
        }
        Ok(broker)
    }

    fn read_server_properties(&mut self, backend: &dyn Backend, path: &Path) -> Result<()> {
        let bytes = file_limits::PROPERTIES
            .read(backend.names(), path)?
            .ok_or_else(|| invalid(path, "no such file"))?;
        let properties = parse_properties(&bytes);
        // Any text parses as Java properties, and the wrong file would make Kafka's defaults look confirmed.
        let is_broker_key = |key: &String| {
            key.starts_with("log.") || matches!(key.as_str(), "node.id" | "broker.id" | "process.roles")
        };
        if !properties.keys().any(is_broker_key) || properties.contains_key("directory.id") {
            return Err(invalid(path, "not a broker's server.properties"));
        }
        if properties.get("process.roles").is_some_and(|roles| roles.trim() == "controller") {
            return Err(invalid(
                path,
                "this file configures a controller; use the broker's server.properties",
            ));
        }
        let node_id = properties.get("node.id").or_else(|| properties.get("broker.id"));
        let node_id = node_id.and_then(|id| id.trim().parse::<i32>().ok()).filter(|&id| id >= 0);
        if let Some((found, expected)) = node_id.zip(self.node_id)
            && found != expected
        {
            return Err(invalid(
                path,
                format!("configures node {found}, but the data directory belongs to node {expected}"),
            ));
        }
        self.node_id = self.node_id.or(node_id);
        self.is_zookeeper &= properties.get("process.roles").is_none_or(|roles| roles.trim().is_empty());
        self.static_defaults =
            Some(BrokerConfig::topic_settings(&properties).map_err(|error| invalid(path, error))?);
        Ok(())
    }

    fn read_metadata(&mut self, backend: &dyn Backend, path: &Path) -> Result<()> {
        let metadata = match ClusterMetadata::read(backend, path) {
            Err(error @ Error::Newer { source, .. }) => {
                self.newer = Some(source);
                self.warnings.push(format!("topic configuration is unknown: {error}"));
                None
            }
            read => read?,
        };
        let Some(metadata) = metadata else { return Ok(()) };
        if let Some((found, expected)) = metadata.cluster_id.as_deref().zip(self.cluster_id.as_deref())
            && found != expected
        {
            return Err(invalid(
                path,
                format!(
                    "belongs to cluster {found:?}, but the data directory belongs to cluster {expected:?}"
                ),
            ));
        }
        self.set_metadata(Arc::new(metadata));
        Ok(())
    }

    pub(super) fn set_metadata(&mut self, metadata: Arc<ClusterMetadata>) {
        match self.node_id.map(|id| BrokerConfig::topic_settings(&metadata.broker_config(Some(id)))) {
            Some(Ok(settings)) => self.dynamic_defaults = Some(settings),
            Some(Err(error)) => {
                self.warnings.push(format!("broker defaults are unknown: metadata log: {error}"))
            }
            None => self.warnings.push(
                "broker defaults are unknown: no node.id in meta.properties or server.properties".to_owned(),
            ),
        }
        self.newer = metadata.newer();
        self.metadata = Some(metadata);
    }
}

pub(super) fn invalid(path: &Path, cause: impl ToString) -> Error {
    Error::Metadata { path: path.to_path_buf(), cause: cause.to_string() }
}
