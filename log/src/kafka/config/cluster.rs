//! Topic and broker configuration read from a KRaft metadata log.

mod files;
mod image;
mod node;
mod registry;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kseg_format::metadata_files::{MetaProperties, parse_properties};
use kseg_format::{NewerFormat, Uuid};
use kseg_io_backends::Backend;

use crate::error::{Error, Result};
use crate::kafka::topic_name::CLUSTER_METADATA_TOPIC;
use crate::sync;
use files::Listing;
use image::Image;
pub use node::{AssignedReplica, NodeAssignment};

/// The number of times a failed read is repeated while a broker keeps changing the files.
const RETRIES: usize = 4;
/// The time a broker is given to finish a write before the files are listed again.
const RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_META_PROPERTIES_BYTES: u64 = 1 << 20;

/// The topics and dynamic configuration of a Kafka cluster, as recorded in one node's KRaft metadata log.
///
/// The log of a stopped node lacks any changes made since it stopped. Kafka does not store the quorum's high watermark
/// on disk, so the newest records count even if the quorum has not committed them yet.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterMetadata {
    /// The cluster id from the `meta.properties` file next to the metadata log, if there is one.
    pub cluster_id: Option<String>,
    /// The first unknown record type. Such records may override settings, so delete nothing on their basis.
    pub skipped: Option<NewerFormat>,
    image: Image,
}

impl ClusterMetadata {
    /// Reads the latest snapshot and the records after it. Returns `None` if `dir` has no metadata log.
    ///
    /// `dir` is the `__cluster_metadata-0` directory or its parent. Aborted and unfinished metadata transactions are
    /// ignored. This function takes no lock and writes nothing, so a broker may be running. It holds one batch in memory
    /// at a time.
    ///
    /// # Errors
    /// - [`Error::Metadata`] if records are missing or damaged. That includes an
    ///   incomplete last batch that no broker is still writing. There is no fallback to an older state.
    /// - [`Error::Newer`] if a batch, or a record about topics or configuration, has a newer format. Records of an unknown
    ///   type are [skipped](Self::skipped).
    /// - [`Error::SmallFile`] if `meta.properties` is malformed.
    /// - [`Error::Io`] if a file cannot be read.
    pub fn read(backend: &dyn Backend, dir: &Path) -> Result<Option<ClusterMetadata>> {
        let log_dir = log_folder(dir);
        let parent = log_dir.parent().unwrap_or(dir);
        let Some(image) = read_image(backend, &log_dir, None)? else { return Ok(None) };
        Ok(Some(ClusterMetadata {
            cluster_id: read_cluster_id(backend, parent)?,
            skipped: image.skipped,
            image,
        }))
    }

    /// Returns the first sign that a newer Kafka wrote the log.
    pub(super) fn newer(&self) -> Option<NewerFormat> {
        self.image.newer
    }

    /// Returns the id of a topic, or `None` if the topic does not exist.
    pub fn topic_id(&self, topic: &str) -> Option<Uuid> {
        self.image.topic_ids.get(topic).copied()
    }

    /// Returns the keys set on a topic, without broker defaults, or `None` if the topic does not exist.
    pub fn topic_config(&self, topic: &str) -> Option<&BTreeMap<String, String>> {
        self.topic_id(topic).and(self.image.topic_configs.get(topic))
    }

    /// Returns the dynamic cluster-wide broker defaults, overridden by the dynamic configuration of broker `node_id`.
    ///
    /// The keys are broker keys such as `log.retention.ms`. The values can include passwords.
    pub fn broker_config(&self, node_id: Option<i32>) -> BTreeMap<String, String> {
        let configs = &self.image.broker_configs;
        let mut config = configs.get("").cloned().unwrap_or_default();
        if let Some(overrides) = node_id.and_then(|id| configs.get(&id.to_string())) {
            config.extend(overrides.clone());
        }
        config
    }
}

/// Omits configuration values, because they can include passwords.
impl fmt::Debug for ClusterMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterMetadata")
            .field("cluster_id", &self.cluster_id)
            .field("topics", &self.image.topic_ids.len())
            .finish_non_exhaustive()
    }
}

/// Returns the `__cluster_metadata-0` folder, given that folder or its parent.
fn log_folder(dir: &Path) -> PathBuf {
    let name = format!("{CLUSTER_METADATA_TOPIC}-0");
    if dir.ends_with(&name) { dir.to_owned() } else { dir.join(name) }
}

/// Replays the metadata log in `folder`, if that exists. With a `node_id`, reads it as that node does at start-up.
fn read_image(backend: &dyn Backend, folder: &Path, node_id: Option<i32>) -> Result<Option<Image>> {
    if backend.names().stat(folder)?.is_none() {
        return Ok(None);
    }
    replay_with_retries(backend, folder, Listing::read(backend, folder, node_id)?).map(Some)
}

/// Replays the listed files. A running broker may be appending a batch or deleting old files, so a failed replay is
/// repeated if the listing has changed.
fn replay_with_retries(backend: &dyn Backend, dir: &Path, mut listing: Listing) -> Result<Image> {
    for _ in 0..RETRIES {
        let error = match listing.replay(backend, dir) {
            Ok(image) => return Ok(image),
            Err(error) => error,
        };
        sync::park_timeout(RETRY_DELAY);
        let current = Listing::read(backend, dir, listing.node_id)?;
        if current == listing {
            return Err(error);
        }
        listing = current;
    }
    listing.replay(backend, dir)
}

fn read_cluster_id(backend: &dyn Backend, dir: &Path) -> Result<Option<String>> {
    let path = dir.join(MetaProperties::FILE_NAME);
    let Some(bytes) = backend.names().read(&path, MAX_META_PROPERTIES_BYTES)? else { return Ok(None) };
    if NewerFormat::of_file(&path, &bytes).is_some() {
        return Ok(parse_properties(&bytes).remove("cluster.id"));
    }
    Ok(MetaProperties::parse(&bytes).map_err(|source| Error::SmallFile { path, source })?.cluster_id)
}
