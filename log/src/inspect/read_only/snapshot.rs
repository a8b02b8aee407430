//! One view of a data directory, for every reader and tool.
//!
//! [`files`] gathers the files that the partitions share, and [`rules`] turns them into a [`DirSnapshot`]. A partition's
//! folder is listed when a caller needs it, and [`losses`](super::losses) compares it with the snapshot.
//!
//! **The rule for change.** A writer can change the files at any time, so a finding counts only if its files had the same
//! [`Stamp`] before and after the check. Otherwise the partition is loaded again, and finally reported as unchecked.

pub(crate) mod copied;
mod files;
mod rules;
mod stamp;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{LOG_STARTS, RECOVERY_POINTS};
use kseg_format::checkpoint::parse_offsets;
use kseg_format::metadata_files::CleanShutdown;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, Entry, IoError};
use kseg_journal::internal::Ending;
use kseg_segment::{FileKind, Suffix, parse_file_name};

use self::files::Files;
pub(crate) use self::files::KeptFiles;
pub(crate) use self::rules::log_start;
pub use self::stamp::Stamp;
use crate::error::copy::copy_of;
use crate::error::{Error, Result};
use crate::files::config::topic_changes::ChangeLog;
use crate::files::config::topics_file::{Topic, Topics};
use crate::files::dir_lock;
use crate::files::manifest::modified_ns;
use crate::files::manifest::{Condition, CopyManifest, Overview, PartitionClaim, Stored, Visitor};
use crate::files::partition_metadata::read_topic_id;
use crate::kafka::config::{ConfigFiles, is_broker_dir};
use crate::kafka::topic_name::DirKind;
use crate::own_files::OLD_RESUME_POINTS;
use crate::own_files::{STATE, TOPICS};
use crate::sync::Mutex;
use crate::sync::env::ProcessLocal;

/// The number of times that a partition is checked while its files keep changing.
pub const LOADS: usize = 3;
/// The number of directories whose latest snapshot is kept.
const CACHED: usize = 4;

/// Each reader of a partition loads a snapshot, which starts from the previous one of its directory.
static LATEST: ProcessLocal<Mutex<VecDeque<DirSnapshot>>> = ProcessLocal::new(Mutex::default);

/// The topics, offsets and required data of a data directory. It never changes, and clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct DirSnapshot {
    files: Arc<Files>,
    /// The manifest, without the claims that another writer may have made false.
    pub stored: Stored,
    /// The state in which the last writer has left the directory.
    pub state: DirState,
    /// Whether Kafka's marker shows a clean shutdown.
    has_marker: bool,
    /// Whether the store was closed, and its segments have all records of its journal.
    pub has_spent_journal: bool,
    /// Whether a store that was not closed has lost the only evidence of whether it had a journal.
    pub(crate) may_have_had_journal: bool,
    /// Whether claims come from Kafka's checkpoints if the manifest's do not apply.
    infers: bool,
    /// The names of the folders that are [left over](copied).
    left_over_folders: Arc<BTreeSet<String>>,
    /// The overview of a closed store, if it applies. The entries then lack the folders of the partitions.
    pub(crate) overview: Option<Overview>,
}

/// The state in which the last writer has left a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DirState {
    /// It is open, has crashed, or is new.
    #[default]
    Open,
    /// It was shut down cleanly.
    Closed,
    /// It is a copy of a store that was open, so its files may be from different moments.
    CopyOfOpen,
    /// A closed store was copied over such a copy, or over a store with unfinished work, which has left files behind.
    CopyOverOpen,
}

/// The folder of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder {
    /// The path, which starts with that of the data directory.
    pub path: PathBuf,
    /// The partition that its name gives.
    pub partition: TopicPartition,
    /// The meaning of its name's suffix.
    pub kind: DirKind,
    /// Whether it exists and counts.
    pub state: FolderState,
}

/// The state of a [`Folder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderState {
    /// It exists.
    Present,
    /// The manifest lists it, or the journal of a crashed store has records of its new topic, and it is missing.
    Lost,
    /// Its topic has been deleted or is from another moment, and the next open removes or renames what remains.
    Deleted,
}

pub(crate) fn has_segment(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| entry.name.as_encoded_bytes().ends_with(b".log"))
}

impl DirSnapshot {
    /// Returns the current state of `root`. Reads only the files that have changed since the process last did so.
    ///
    /// # Errors
    /// Fails if the manifest is unreadable, or if a later release has written the directory.
    pub fn load(backend: &dyn Backend, root: &Path) -> Result<DirSnapshot> {
        let root = if root.as_os_str().is_empty() { Path::new(".") } else { root };
        let snapshot = match DirSnapshot::latest(root) {
            Some(previous) => previous.refreshed(backend)?,
            None => DirSnapshot::read(backend, root)?,
        };

        let latest = LATEST.get();
        let mut latest = latest.lock();
        latest.retain(|snapshot| snapshot.root().as_os_str() != root.as_os_str());
        latest.truncate(CACHED - 1);
        latest.push_front(snapshot.clone());
        Ok(snapshot)
    }

    fn latest(root: &Path) -> Option<DirSnapshot> {
        LATEST.get().lock().iter().find(|snapshot| snapshot.root().as_os_str() == root.as_os_str()).cloned()
    }

    /// Returns a partition's current entry in a checkpoint. While that file is unchanged, this skips the manifest, which a
    /// busy store changes with each commit.
    pub(crate) fn load_entry(
        backend: &dyn Backend,
        root: &Path,
        name: &str,
        partition: &TopicPartition,
    ) -> Result<Option<Offset>> {
        let snapshot = match DirSnapshot::latest(root) {
            Some(latest) if !latest.files.has_checkpoint_changed(backend, name)? => latest,
            _ => DirSnapshot::load(backend, root)?,
        };
        Ok(snapshot.checkpoint(name)?.get(partition).copied())
    }

    /// Works like [`load`](Self::load), but reads all files and keeps nothing. This suits a writer.
    pub fn read(backend: &dyn Backend, root: &Path) -> Result<DirSnapshot> {
        let mut files = Files { root: root.to_owned(), ..Files::default() };
        files.refresh(backend)?;
        rules::reconcile(files)?.with_left_over(backend)
    }

    /// Works like [`read`](Self::read) for a locked store that [is undisturbed](Self::is_undisturbed), and returns `None` for any other.
    ///
    /// The snapshot has no checkpoints, because the claims imply them. The store's journal gets the limit `journal_bytes`.
    pub(crate) fn read_closed(
        backend: &Arc<dyn Backend>,
        root: &Path,
        journal_bytes: u64,
    ) -> Option<(DirSnapshot, KeptFiles)> {
        let (files, kept, overview) = Files::of_closed(backend, root, journal_bytes)?;
        let snapshot = DirSnapshot { overview, ..rules::reconcile(files).ok()? };

        let manifest = &snapshot.stored.manifest;
        let has_all_claims = || {
            manifest.unresolved.is_empty()
                && manifest.partitions.values().all(|claim| claim.segments.is_some())
        };
        ((overview.is_some() || has_all_claims()) && snapshot.is_undisturbed()).then_some((snapshot, kept))
    }

    /// Returns the current state of the same directory, with the same kind of claims.
    pub fn refreshed(&self, backend: &dyn Backend) -> Result<DirSnapshot> {
        let mut files = Files::clone(&self.files);
        let has_changed = files.refresh(backend)?;
        if !has_changed && files.listing.stamp.identity() == self.files.listing.stamp.identity() {
            return Ok(DirSnapshot { files: Arc::new(files), ..self.clone() });
        }

        let snapshot = rules::reconcile(files)?.with_left_over(backend)?;
        if self.infers { snapshot.assume_store(backend) } else { Ok(snapshot) }
    }

    /// Treats the directory as a store. Unless the manifest's claims apply, they come from Kafka's checkpoints.
    pub fn assume_store(mut self, backend: &dyn Backend) -> Result<DirSnapshot> {
        self.infers = true;
        if self.stored.condition == Condition::Current {
            return Ok(self);
        }

        let was_full = self.stored.condition == Condition::Cleared;
        let recorded = self.recorded_offsets(backend)?;
        let claims = self.infer_claims(&recorded, |partition| {
            list_bases(backend, &self.root().join(partition.to_string()), self.is_closed(), was_full)
        })?;
        let manifest = Arc::make_mut(&mut self.stored.manifest);
        manifest.is_store = true;
        for (partition, claim) in claims {
            manifest.partitions.entry(partition).or_insert(claim);
        }
        self.stored.len = None;
        Ok(self)
    }

    /// Returns the offsets that each partition had when a full disk, or the visit of a log to another one, took the claims.
    ///
    /// Like Kafka's checkpoints, they show which records were durable, but not which ones were deleted since.
    pub(crate) fn recorded_offsets(
        &self,
        backend: &dyn Backend,
    ) -> Result<BTreeMap<TopicPartition, Range<Offset>>> {
        let is_visited = self.stored.manifest.visitor == Some(Visitor::Log);
        if self.is_closed() || !(is_visited || self.stored.condition == Condition::Cleared) {
            return Ok(BTreeMap::new());
        }

        let mut offsets = self.outdated_offsets()?;
        if is_visited {
            let state = |partition: &TopicPartition| self.root().join(partition.to_string()).join(STATE);
            offsets.retain(|partition, _| matches!(backend.names().stat(&state(partition)), Ok(None)));
        }
        Ok(offsets)
    }

    /// Calls [`assume_store`](Self::assume_store) if the directory is known to be a store.
    pub fn infer_if_store(self, backend: &dyn Backend) -> Result<DirSnapshot> {
        if self.stored.manifest.is_store { self.assume_store(backend) } else { Ok(self) }
    }

    /// Returns a snapshot without claims, for a caller that reports why [`load`](Self::load) has failed and continues.
    pub fn without_claims(backend: &dyn Backend, root: &Path) -> DirSnapshot {
        let mut files = Files { root: root.to_owned(), ..Files::default() };
        drop(files.refresh(backend));

        let has_marker = files.marker.stamp.exists();
        let state = if has_marker || files.ending == Some(Ending::AtMark) {
            DirState::Closed
        } else {
            DirState::Open
        };
        DirSnapshot { files: Arc::new(files), state, has_marker, ..DirSnapshot::default() }
    }

    /// Returns the manifest, which is then not shared with the files.
    pub(crate) fn into_stored(self) -> Stored {
        self.stored
    }

    pub fn root(&self) -> &Path {
        &self.files.root
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.state, DirState::Closed | DirState::CopyOverOpen)
    }

    /// Returns the entries of the directory, sorted by name.
    pub fn entries(&self) -> Result<&[Entry], IoError> {
        self.files.entries()
    }

    pub(crate) fn config_files(&self) -> Result<ConfigFiles<'_>> {
        let Files { changes, topics, marker, lines_error, .. } = &*self.files;
        if let Some(error) = lines_error {
            return Err(copy_of(error).into());
        }

        let has_broker_files = is_broker_dir(|name| Ok(self.files.has(name)), marker.get()?)?;
        let manifest = &self.stored.manifest;
        let claimed = || Topics(manifest.topics.derive(|_, claim| claim.exact().cloned()));
        Ok(ConfigFiles {
            known: self.overview.map(|_| (claimed(), manifest.partitions.len_max())),
            lines: &self.files.lines,
            changes: changes.get()?,
            topics: topics.get()?,
            has_broker_files,
            entries: Some(self.entries()?),
        })
    }

    pub(crate) fn has_unreadable_journal(&self) -> bool {
        self.files.lines_error.is_some()
    }

    /// Returns whether this is a closed store whose shared files are as that close has left them.
    pub(crate) fn is_undisturbed(&self) -> bool {
        let has_usual_files = [TOPICS, RECOVERY_POINTS, LOG_STARTS].iter().all(|name| self.files.has(name));
        self.stored.condition == Condition::Current
            && self.has_spent_journal
            && has_usual_files
            && !self.files.has(CleanShutdown::FILE_NAME)
            && !self.files.has(OLD_RESUME_POINTS)
            && !self.may_be_copied()
    }

    /// Returns the broker epoch of the last clean shutdown.
    pub(crate) fn broker_epoch(&self) -> Option<i64> {
        match self.files.marker.get().unwrap_or_default() {
            Some(marker) if self.has_marker => CleanShutdown::parse(marker).broker_epoch,
            _ => self.stored.manifest.close?.broker_epoch,
        }
    }

    /// Returns the identity of the directory.
    pub(crate) fn identity(&self) -> Option<u64> {
        self.files.listing.stamp.identity()
    }

    /// Returns the modification times of the manifest and of `kseg-topics.json`.
    pub(crate) fn modified_ns(&self) -> [u64; 2] {
        [self.files.manifest.stamp, self.files.topics.stamp].map(|stamp| modified_ns(stamp.stat()))
    }

    /// Returns whether no writer has opened or closed the directory between this snapshot and a `later` one.
    pub fn has_same_close(&self, later: &DirSnapshot) -> bool {
        let stamps = |snapshot: &DirSnapshot| {
            let Files { marker, manifest, .. } = &*snapshot.files;
            (marker.stamp, snapshot.stored.manifest.close.map(|_| manifest.stamp))
        };
        stamps(self) == stamps(later)
    }

    /// Returns whether no writer has claimed or logged a change of the topic `name` before a `later` snapshot.
    ///
    /// Equal claims alone do not show that, because the settings can have changed back.
    pub(crate) fn has_same_topic(&self, later: &DirSnapshot, name: &str) -> bool {
        let [logged, logged_later] = [self, later].map(|snapshot| {
            let file = &snapshot.files.changes;
            (
                file.stamp.identity(),
                ChangeLog::count_changes(file.get().unwrap_or_default().unwrap_or_default(), name),
            )
        });
        logged == logged_later
            && self.stored.manifest.topics.get(name) == later.stored.manifest.topics.get(name)
    }

    /// Returns the registered topics, including those that are being deleted.
    pub fn topics(&self) -> Result<&BTreeMap<String, Topic>> {
        Ok(&self.files.topics()?.0.0)
    }

    /// Works like [`topics`](Self::topics), but a malformed file has none.
    pub fn valid_topics(&self) -> Result<&Topics> {
        rules::valid_topics(&self.files)
    }

    /// Returns whether `kseg-topics.json` lacks changes that `kseg-topics.changes` has.
    pub(crate) fn has_topic_changes(&self) -> Result<bool> {
        Ok(self.files.topics()?.1.has_lines())
    }

    /// Returns the partitions whose creation only the journal has, with their topics' ids. Their folders may not be durable.
    pub(crate) fn new_partitions(&self) -> Vec<(TopicPartition, Uuid)> {
        let parsed = if self.files.lines.text.is_empty() { None } else { self.files.topics().ok() };
        let Some((topics, log)) = parsed else { return Vec::new() };

        let mut partitions = Vec::new();
        for (name, topic) in log.created.iter().filter_map(|name| topics.0.get_key_value(name)) {
            if !self.is_being_deleted(name) {
                partitions
                    .extend((0..topic.partitions).map(|index| (TopicPartition::new(name, index), topic.id)));
            }
        }
        partitions
    }

    /// Returns whether the next open completes the folder of `partition` from the journal. A running writer may be creating it.
    pub(crate) fn awaits_folder(&self, backend: &dyn Backend, partition: &TopicPartition) -> bool {
        let parsed = if self.files.lines.text.is_empty() { None } else { self.files.topics().ok() };
        let is_new = parsed.is_some_and(|(topics, log)| {
            let has_index = |topic: &Topic| partition.partition < topic.partitions;
            log.created.contains(&partition.topic) && topics.0.get(&partition.topic).is_some_and(has_index)
        });
        if !is_new
            || self.is_being_deleted(&partition.topic)
            || self.durable_end(partition) > Some(Offset::ZERO)
        {
            return false;
        }

        let folder = self.root().join(partition.to_string());
        match backend.names().list_names(&folder) {
            Ok(entries) => !has_segment(&entries) || matches!(read_topic_id(backend, &folder), Ok(None)),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
    }

    /// Returns the partitions that [await their folders](Self::awaits_folder).
    pub fn awaited_folders(&self, backend: &dyn Backend) -> Vec<TopicPartition> {
        let partitions = self.new_partitions().into_iter().map(|(partition, _)| partition);
        partitions.filter(|partition| self.awaits_folder(backend, partition)).collect()
    }

    /// Returns whether the creation of a new topic has got so far that `partition` may have records.
    pub(crate) fn is_used(&self, partition: &TopicPartition) -> bool {
        let topic = self.topics().ok().and_then(|topics| topics.get(&partition.topic));
        self.claim(partition).is_some() || topic.is_some_and(|topic| self.files.used_ids.contains(&topic.id))
    }

    /// Returns the new topics that the journal has, for a store whose `kseg-topics.json` is unusable.
    pub fn journalled_topics(&self) -> Topics {
        ChangeLog::topics_in(&self.files.lines)
    }

    /// Returns the entries of one of Kafka's checkpoints of offsets. A missing file has none.
    pub fn checkpoint(&self, name: &str) -> Result<&BTreeMap<TopicPartition, Offset>> {
        self.files.checkpoint_file(name).parse(|bytes| {
            parse_offsets(bytes.unwrap_or_default())
                .map_err(|error| Error::Checkpoint(error.in_file(self.root().join(name))))
        })
    }

    /// Returns a partition's entry in such a checkpoint, unless the file is invalid.
    pub fn checkpointed(&self, name: &str, partition: &TopicPartition) -> Option<Offset> {
        self.checkpoint(name).ok()?.get(partition).copied()
    }

    pub fn checkpoint_bytes(&self, name: &str) -> Result<&[u8], IoError> {
        Ok(self.files.checkpoint_file(name).get()?.unwrap_or_default())
    }

    pub(crate) fn manifest_bytes(&self) -> Option<&[u8]> {
        self.files.manifest.get().unwrap_or_default()
    }

    /// Describes the manifest of a store if it is missing, invalid or too old.
    pub fn manifest_damage(&self) -> Option<&'static str> {
        (self.stored.condition.is_damaged() && self.stored.manifest.is_store).then_some(
            "the file is missing, damaged or an older copy, so other losses may go unnoticed; the next open or \
             `kseg repair` rebuilds it",
        )
    }

    pub fn claim(&self, partition: &TopicPartition) -> Option<&PartitionClaim> {
        self.stored.manifest.partitions.get(partition)
    }

    /// Returns the offset that `partition` has durably reached.
    pub fn durable_end(&self, partition: &TopicPartition) -> Option<Offset> {
        self.stored.manifest.known_end(partition)
    }

    /// Returns the log start offset of `partition` according to the manifest alone, or 0.
    pub fn claimed_start(&self, partition: &TopicPartition) -> Result<Offset> {
        log_start(self.claim(partition), self.accepted_losses(partition), Offset::ZERO, || Ok(None))
    }

    /// Returns the offsets of `partition` whose loss a repair has accepted.
    pub fn accepted_losses(&self, partition: &TopicPartition) -> &[Range<Offset>] {
        self.stored.manifest.current_losses(partition)
    }

    /// Starts the manifest of a copy of this store.
    pub fn for_copy(&self) -> CopyManifest {
        CopyManifest::new(&self.stored.manifest)
    }

    /// Returns whether this store can have deleted the topic `id` since it had counted `deletions`.
    pub fn may_have_deleted(&self, id: Uuid, deletions: u64) -> bool {
        self.stored.manifest.may_have_deleted(id, deletions)
    }
}

/// Returns whether the directory `root` was shut down cleanly. Reads the manifest only if no writer changes it.
pub fn is_closed_dir(backend: &dyn Backend, root: &Path) -> Result<bool> {
    if backend.names().stat(&root.join(CleanShutdown::FILE_NAME))?.is_some() {
        return Ok(true);
    }

    // Every reader loads the snapshot too, and reports its errors.
    Ok(!dir_lock::is_locked(backend.names(), root)
        && DirSnapshot::load(backend, root).is_ok_and(|snapshot| snapshot.is_closed()))
}

/// The base offsets that the file names of a partition reveal. A lost segment leaves its indexes.
#[derive(Clone, Copy, Debug, Default)]
struct Bases {
    /// The first segment that the folder must have, or 0. Retention explains the missing ones before it.
    first: Offset,
    /// The last segment if all of them are lost, or 0.
    last_lost: Offset,
}

/// Lists the files in `folder`.
///
/// If the disk `was_full`, the store itself has dropped its claims.
fn list_bases(backend: &dyn Backend, folder: &Path, is_closed: bool, was_full: bool) -> Result<Bases> {
    let entries = match backend.names().list_names(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Vec::new(),
        entries => entries?,
    };
    let files = entries.iter().filter_map(|entry| parse_file_name(entry.name.to_str()?));
    let files = files.filter(|file| file.kind != FileKind::Snapshot);
    let deleted = files.clone().filter(|file| file.suffix == Suffix::Deleted).map(|file| file.offset);
    let files = files.filter(|file| file.suffix != Suffix::Deleted);

    let first_log = files.clone().filter(|file| file.kind == FileKind::Log).map(|file| file.offset).min();
    let last_lost = match first_log {
        Some(_) => None,
        None => files.clone().map(|file| file.offset).max(),
    };

    let first = match first_log {
        Some(_) if is_closed => Offset::ZERO,
        // Retention renames a segment before its indexes, and a store's recovery removes them in the opposite order.
        Some(base) if was_full => {
            let last_deleted = deleted.filter(|&offset| offset < base).max();
            let indexed = files.filter(|file| file.suffix == Suffix::None).map(|file| file.offset);
            indexed.filter(|&offset| Some(offset) > last_deleted).fold(base, Offset::min)
        }
        // Another writer can leave the indexes of deleted segments after a crash.
        Some(base) => base,
        None => files.map(|file| file.offset).min().unwrap_or_default(),
    };
    Ok(Bases { first, last_lost: last_lost.unwrap_or_default() })
}
