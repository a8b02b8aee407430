//! The state that a data directory shares with its logs.

pub(crate) mod counters;
mod folder_names;
pub(crate) mod health;
pub(crate) mod mode;
pub(crate) mod policy;
pub(crate) mod pressure;
mod rolls;
pub(crate) mod settings;

use std::path::Path;
use std::sync::{Arc, Weak};

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::internal::DirAnchor;

use self::counters::Counters;
use self::folder_names::FolderNames;
use self::health::DirHealth;
use self::pressure::PressureGauge;
use self::rolls::RecentRolls;
use self::settings::DirSettings;
use crate::embedded::hooks;
use crate::error::Result;
use crate::inspect::read_only::remains::Inspector;
use crate::kafka::space_needs::SpaceNeeds;
use crate::runtime::removals::Removals;
use crate::sync::{AtomicI64, Mutex};

/// The checkpoint files of a data directory, which a log must lower before a truncation.
pub(crate) trait DirCheckpoints: Send + Sync {
    /// Runs `work` as a call that a shutdown waits for.
    fn while_serving(&self, work: &mut dyn FnMut()) -> Result<()>;

    /// Returns whether the checkpoints of `partition` follow the open log in `folder`.
    fn has_log(&self, partition: &TopicPartition, folder: &Path) -> bool;

    /// Returns whether the checkpoint `name` may have an offset above `offset` for `partition`.
    fn may_exceed(&self, name: &str, partition: &TopicPartition, offset: Offset) -> bool;

    /// Writes the checkpoints that may have an offset above `end` for `partition`.
    fn lower_checkpoints(&self, partition: &TopicPartition, end: Offset) -> Result<()>;

    /// Keeps damage from bringing back a higher log start that the directory has stored before a truncation.
    fn after_lowering_start(&self) -> Result<()>;

    /// Moves the new topics out of the journal.
    fn before_freeing_journal(&self) -> Result<()>;
}

/// The parts of a data directory that its logs use. It holds no log.
pub(crate) struct DirShared {
    /// The identity of the directory that was locked.
    pub(crate) anchor: DirAnchor,
    /// The deleted files of the directory and of all its logs.
    pub(crate) removals: Arc<Removals>,
    /// The disk space that the logs leave for compaction.
    pub(crate) space_needs: Arc<SpaceNeeds>,
    pub(crate) health: DirHealth,
    pub(crate) settings: DirSettings,
    /// Set once the directory is open.
    pub(crate) checkpoints: Mutex<Option<Weak<dyn DirCheckpoints>>>,
    pub(crate) inspector: Inspector,
    /// Held by the recovery that saves a `.cut` file on a nearly full disk, so that no other one counts on the same space.
    pub(crate) saving_cut: Mutex<()>,
    pub(crate) rolls: RecentRolls,
    pub(crate) folder_names: FolderNames,
    /// Append and flush latency.
    pub(crate) pressure: Arc<PressureGauge>,
    /// Rejection and flush counters.
    pub(crate) counters: Counters,
    /// The store's state that the logs update. Only [`hooks`] may look inside.
    pub(crate) store: hooks::SharedStore,
    /// The latest timestamp that a store's readers have seen. Relaxed: the caller orders a read and the append of its copy.
    pub(crate) newest_read_ms: AtomicI64,
}

impl DirShared {
    pub(crate) fn new(
        dir: &Path,
        anchor: DirAnchor,
        removals: Arc<Removals>,
        inspector: Inspector,
        settings: DirSettings,
        is_store: bool,
        store: hooks::SharedStore,
    ) -> Self {
        DirShared {
            anchor,
            removals,
            space_needs: Arc::default(),
            folder_names: FolderNames::default(),
            health: DirHealth::new(dir, is_store),
            settings,
            checkpoints: Mutex::new(None),
            inspector,
            saving_cut: Mutex::new(()),
            rolls: RecentRolls::default(),
            pressure: Arc::default(),
            counters: Counters::default(),
            store,
            newest_read_ms: AtomicI64::new(i64::MIN),
        }
    }
}
