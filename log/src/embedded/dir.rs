//! The store's part of a data directory: commits, the replay of the journal, the manifest's checks and resume points.

pub(super) mod close;
mod journal;
pub(crate) mod left_over;
pub(super) mod logs;
pub(super) mod manifest;
pub(crate) mod new_topics;
pub(crate) mod offline_replay;
pub(super) mod open;
mod overview;
pub(crate) mod repairer;
pub(crate) mod replay;
pub(super) mod resume;
pub(crate) mod takeover;
pub(super) mod unreplicated;

use std::collections::BTreeSet;
use std::sync::Arc;

use kseg_format::TopicPartition;

use crate::embedded::journal::SharedJournal;
use crate::files::manifest::{Overview, Upkeep};
use crate::sync::Mutex;

/// The store's state of a data directory.
pub(crate) struct DirStore {
    /// Whether the manifest of a store was missing, invalid or too old.
    had_damaged_manifest: bool,
    /// Whether a full disk had made the last writer give up its claims.
    had_cleared_manifest: bool,
    /// Whether a store's list of topics failed its checksum.
    had_altered_topics: bool,
    /// Whether all claims in the stored manifest still applied.
    was_current: bool,
    /// Whether the store was closed, and its segments have all records of its journal.
    has_spent_journal: bool,
    /// Whether its files are also as that close has left them, so that the open need not sync any.
    was_undisturbed: bool,
    /// Whether the open leaves a checkpoint of high watermarks to its logs.
    wants_watermarks: bool,
    pub(super) identity: Option<u64>,
    /// Whether the directory is a plain copy of a store that was open.
    pub(super) was_live_copy: bool,
    /// Whether the directory had a file of the journal.
    had_journal: bool,
    /// Whether the store was not closed, and had lost the manifest that would claim its journal.
    may_have_had_journal: bool,
    /// Whether the directory may have a pending file that waits for its folder.
    may_have_parked: bool,
    /// The modification times of the manifest and of `kseg-topics.json` at the open.
    modified: [u64; 2],
    /// Whether the manifest stands for the folders of partitions until they are opened.
    pub(super) trusts_folders: bool,
    /// The overview of the last close, if it applied at the open.
    pub(super) overview: Option<Overview>,
    /// The store's part of the next overview.
    pub(super) upkeep: Mutex<Option<Upkeep>>,
    /// Disabled unless the options give it a size.
    pub(crate) journal: Arc<SharedJournal>,
    /// The limit on the work of a recovery, or else 0. Held while the points are saved.
    resume_size: Mutex<u64>,
    /// The partitions whose folders were created without a sync, and have not been opened.
    pub(super) new_folders: Mutex<BTreeSet<TopicPartition>>,
    /// The partitions that need no recovery, and have not been opened.
    pub(super) untouched: Mutex<BTreeSet<TopicPartition>>,
    /// The partitions whose folders have been compared with their final claims. A later claim can lag.
    compared: Mutex<BTreeSet<TopicPartition>>,
    /// The warnings about the files of another moment that were set aside.
    pub(super) left_over: Mutex<Vec<String>>,
    /// The partitions that a full disk has kept closed since the open of a directory without replicas.
    postponed: Mutex<BTreeSet<TopicPartition>>,
    /// The warnings about parts of the journal that the replay dropped.
    journal_losses: Vec<String>,
}
