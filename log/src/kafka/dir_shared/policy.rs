//! The mode of a recovery.
//!
//! | Recovery by | Protects durable records | Rolls are synced | Gap before journalled records |
//! |---|---|---|---|
//! | `open`, `open_unreplicated`, a store or the tool | Yes | Yes | The records wait |
//! | `Log::open_replica` | No | No | The records wait |
//! | `LogDir::open_replica` | With `protect_durable_records` | With `sync_before_roll` or `journal_bytes` | The records wait |
//! | A store with `self_repair` | Yes | Yes | The partition fails to open, and the store's repair then fills the gap |
//! | The replay of a journal | Yes | Yes | Follows the directory's mode. With `self_repair` on a full disk, the gap is filled |
//! | The replay in `kseg repair` | Yes | Yes | Filled. With `--truncate`, the records go to a `.cut` file |
//!
//! For the last column, suppose that the segments end with offset 79 and the journal starts at 100. Either the journal's records wait in
//! the pending file, or 80 to 99 are filled with empty batches, which accepts their loss.

use kseg_format::Offset;

use super::mode::Mode;
use crate::embedded::hooks::Repairer;

/// The choices for one recovery of a log, including the replay into it. The default is Kafka's behaviour.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecoveryMode {
    /// The mode of the open.
    pub(crate) role: Mode,
    /// Whether recovery fails instead of truncating below the recovery point.
    pub(crate) protect_durable: bool,
    /// Whether a segment is synced before its successor is created. A crash can then damage only the last one.
    pub(crate) sync_before_roll: bool,
    pub(crate) on_gap: OnGap,
    /// The offset from which the indexes of sealed segments may lack a sync, if that is below the recovery point.
    pub(crate) indexed_end: Option<Offset>,
    /// Whether a store's close has synced the folder, and no log has been opened in it since.
    pub(crate) has_closed_folder: bool,
    /// Set if recovery passes damage on a full disk, and resolves overlapping segments.
    pub(crate) repairer: Option<&'static dyn Repairer>,
}

impl RecoveryMode {
    /// The mode for a log that has the only copy of its records.
    pub(crate) const PROTECTING: RecoveryMode = RecoveryMode {
        role: Mode::Unreplicated,
        protect_durable: true,
        sync_before_roll: true,
        on_gap: OnGap::Wait,
        indexed_end: None,
        has_closed_folder: false,
        repairer: None,
    };
}

/// The action to take if a log lacks records before a journalled batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnGap {
    /// The batches wait in the partition's pending file, and the log fails to open.
    #[default]
    Wait,
    /// The loss is accepted. Empty batches cover the gap, so the journalled ones keep their offsets.
    Fill,
    /// The batches are saved to a `.cut` file, and their offsets are reused.
    Truncate,
}

/// Returns the free space with which a disk stays usable while a repair copies a segment of `size` bytes.
pub fn space_for_repair(size: u64) -> u64 {
    size + size / 4 + (256 << 10)
}
