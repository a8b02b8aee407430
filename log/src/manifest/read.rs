//! Reading a manifest, and deciding which of its claims still apply.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use kseg_format::checkpoint_files::{LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{CleanShutdown, Offset, TopicPartition, parse_offsets};
use kseg_io_backends::{Backend, OpenHow};
use kseg_segment::{FileKind, Suffix, parse_file_name};

use super::codec::{self, FORMAT_VERSION, HEADER_LEN};
use super::{Manifest, PartitionClaim};
use crate::config::topic_changes::ChangeLog;
use crate::config::topics_file::{Topic, Topics};
use crate::config::{LogConfig, has_broker_files, seal};
use crate::error::{Error, Result};
use crate::own_files::{DELETING_PREFIX, MANIFEST, STORE_ID};
use crate::sync::StaticMutex;
use crate::sync::env::ProcessLocal;
use crate::topic_name::check_topic_name;

/// The size limit for reading a manifest or a checkpoint. It has room for ten million segments.
const SIZE_MAX: u64 = 512 << 20;

/// The bytes of a manifest, and their meaning.
type DecodedFile = (Vec<u8>, Stored);

/// The file that was decoded last. Readers and repairs read the manifest once for each partition.
static LAST_READ: ProcessLocal<StaticMutex<Option<DecodedFile>>> = ProcessLocal::new(StaticMutex::default);

/// The manifest of a data directory, without the claims that another writer may have made false.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) manifest: Arc<Manifest>,
    /// Whether only writers that maintain the manifest have opened the store since it was written.
    pub(crate) is_sealed: bool,
    /// Whether the file is missing, invalid or older than the store.
    pub(crate) is_damaged: bool,
    /// The highest sequence number in the file and the seal.
    pub(super) sequence: u64,
    /// The length of the file, if it holds exactly `manifest`.
    pub(super) len: Option<u64>,
}

impl Stored {
    /// Returns the contents of a `kseg-topics.changes` that only seals this manifest.
    pub(crate) fn seal_line(&self) -> Vec<u8> {
        ChangeLog::seal_line(self.sequence)
    }

    /// Reads the manifest in `root`. A directory without one has an empty manifest.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a later release has written the directory.
    pub(crate) fn read(backend: &dyn Backend, root: &Path) -> Result<Stored> {
        // A writer syncs the manifest before it changes the seal.
        let seal = seal::read(backend, root)?;
        let file = backend.names().read(&root.join(MANIFEST), SIZE_MAX)?;
        let bytes = file.as_deref().unwrap_or_default();
        refuse_newer(root, bytes)?;

        let decoded = decode_cached(bytes);
        let is_current = decoded.as_ref().is_some_and(|decoded| Some(decoded.sequence) >= seal);
        let is_cleared = bytes == codec::header(FORMAT_VERSION);
        let mut stored = decoded.unwrap_or_default();
        stored.is_damaged = (file.is_some() || seal.is_some()) && !is_current && !is_cleared;
        stored.sequence = stored.sequence.max(seal.unwrap_or(0));

        let was_store = stored.manifest.is_store
            || seal.is_some()
            || backend.names().stat(&root.join(STORE_ID))?.is_some();
        let is_store = was_store && !has_broker_files(backend, root)?;
        stored.is_sealed =
            is_store && is_current && (seal.is_some() || has_lost_seal(backend, root, &stored.manifest)?);
        if was_store && !stored.is_sealed {
            let manifest = Arc::make_mut(&mut stored.manifest);
            let keeps_losses = is_store && is_current && !manifest.unresolved.is_empty();
            let topics = if keeps_losses { Topics::read_or_empty(backend, root)? } else { Topics::default() };
            manifest.drop_claims(&topics);
            manifest.is_store = is_store;
            if stored.is_damaged || is_cleared {
                manifest.restart_deletions();
            }
            stored.len = None;
        }
        Ok(stored)
    }

    /// Works like [`read`](Self::read), and calls [`assume_store`](Self::assume_store) if the directory is a store.
    pub(crate) fn read_or_infer(backend: &dyn Backend, root: &Path) -> Result<Stored> {
        let stored = Stored::read(backend, root)?;
        if stored.manifest.is_store { stored.assume_store(backend, root) } else { Ok(stored) }
    }

    /// Treats the directory as a store. Without a seal, the claims come from Kafka's checkpoints.
    pub(crate) fn assume_store(mut self, backend: &dyn Backend, root: &Path) -> Result<Stored> {
        if !self.is_sealed {
            let manifest = Arc::make_mut(&mut self.manifest);
            manifest.is_store = true;
            for (partition, claim) in infer_partitions(backend, root)? {
                manifest.partitions.entry(partition).or_insert(claim);
            }
            self.len = None;
        }
        Ok(self)
    }
}

/// Returns whether `kseg-topics.changes` is lost, with the seal and with changes of topics.
///
/// Another writer would have moved those changes to `kseg-topics.json` before removing the file.
fn has_lost_seal(backend: &dyn Backend, root: &Path, manifest: &Manifest) -> Result<bool> {
    let Some(outdated) = manifest.outdated_topics else { return Ok(false) };
    if backend.names().stat(&root.join(CleanShutdown::FILE_NAME))?.is_some() {
        return Ok(false);
    }

    match Topics::read_with_log(backend, root, &LogConfig::default()) {
        Ok((_, change_log)) => Ok(change_log.is_lost(outdated)),
        // Other checks report a malformed file.
        Err(Error::Topics { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn decode_cached(bytes: &[u8]) -> Option<Stored> {
    if let Some((last, stored)) = &*LAST_READ.get().lock()
        && last == bytes
    {
        return Some(stored.clone());
    }

    let decoded = codec::decode(bytes)?;
    let stored = Stored {
        manifest: Arc::new(decoded.manifest),
        sequence: decoded.sequence,
        len: (decoded.len == bytes.len()).then_some(decoded.len as u64),
        ..Stored::default()
    };
    *LAST_READ.get().lock() = Some((bytes.to_vec(), stored.clone()));
    Some(stored)
}

/// Returns a claim for each partition that has a recovery point and has not been deleted.
fn infer_partitions(backend: &dyn Backend, root: &Path) -> Result<BTreeMap<TopicPartition, PartitionClaim>> {
    // Other checks report these files if they are malformed.
    let checkpoint = |name| -> Result<BTreeMap<TopicPartition, Offset>> {
        let bytes = backend.names().read(&root.join(name), SIZE_MAX)?;
        Ok(parse_offsets(&bytes.unwrap_or_default()).unwrap_or_default())
    };
    let ends = checkpoint(RECOVERY_POINTS)?;
    if ends.is_empty() {
        return Ok(BTreeMap::new());
    }
    let starts = checkpoint(LOG_STARTS)?;
    let topics = Topics::read_or_empty(backend, root)?;

    let entries = backend.names().list_names(root)?;
    let names: BTreeSet<_> = entries.iter().filter_map(|entry| entry.name.to_str()).collect();
    let deleting: Vec<_> = names.iter().filter_map(|name| name.strip_prefix(DELETING_PREFIX)).collect();
    let is_registered = |partition: &TopicPartition| {
        topics.0.get(&partition.topic).is_some_and(|topic| {
            partition.partition < topic.partitions
                && !deleting.iter().any(|marker| marker.starts_with(&topic.id.to_string()))
        })
    };

    let mut claims = BTreeMap::new();
    for (partition, end) in ends {
        let is_valid =
            end > Offset::ZERO && partition.partition >= 0 && check_topic_name(&partition.topic).is_ok();
        if is_valid && (is_registered(&partition) || names.contains(&*partition.to_string())) {
            let mut start = starts.get(&partition).copied().unwrap_or_default();
            // A power loss during retention can leave the indexes of deleted segments.
            if !names.contains(CleanShutdown::FILE_NAME)
                && topics.0.get(&partition.topic).is_none_or(may_expire)
            {
                start = start.max(first_base(backend, &root.join(partition.to_string()))?);
            }
            let start = start.clamp(Offset::ZERO, end);
            claims.insert(partition, PartitionClaim { offsets: start..end, segments: None });
        }
    }
    Ok(claims)
}

fn may_expire(topic: &Topic) -> bool {
    let has_limit = topic.config.iter().any(|(key, value)| key.contains("retention.") && value != "-1");
    has_limit || !topic.config.contains_key("retention.ms")
}

/// Returns the base offset of the first segment in `folder`, even if it is being replaced, or else 0.
fn first_base(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    let entries = match backend.names().list_names(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        entries => entries?,
    };
    let files = entries.iter().filter_map(|entry| parse_file_name(entry.name.to_str()?));
    let logs = files.filter(|file| file.kind == FileKind::Log && file.suffix != Suffix::Deleted);
    Ok(logs.map(|file| file.offset).min().unwrap_or_default())
}

/// Fails if a later release has written the data directory `root`. Reads only the manifest's header.
pub fn check_version(backend: &dyn Backend, root: &Path) -> Result<()> {
    let file = match backend.open(&root.join(MANIFEST), OpenHow::Read) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(()),
        file => file?,
    };
    let mut header = [0; HEADER_LEN];
    file.read_at(&mut header, 0)?;
    refuse_newer(root, &header)
}

fn refuse_newer(root: &Path, file: &[u8]) -> Result<()> {
    let Some(version) = codec::version(file).filter(|&version| version > FORMAT_VERSION) else {
        return Ok(());
    };
    let what = format!(
        "{}: the store has format version {version}, and this release supports up to {FORMAT_VERSION}; use a newer \
         release of kseg",
        root.display()
    );
    Err(Error::InvalidArgument { what })
}
