//! The choices of a data directory that change how its logs recover, roll and validate.

use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::IoError;

/// The deviations from Kafka's behaviour. A standalone log has the default, which has none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Policy {
    /// Whether the directory is a store's.
    pub(crate) is_embedded: bool,
    /// Whether segments are [lean](kseg_segment::Segment::lean).
    pub(crate) lean_segments: bool,
    /// Whether recovery fails instead of truncating below the recovery point.
    pub(crate) protect_durable: bool,
    /// Whether a segment is synced before its successor is created.
    pub(crate) sync_before_roll: bool,
    pub(crate) on_gap: OnGap,
    /// The largest decompressed size of a batch in a leader's append, for logs without a limit of their own.
    pub(crate) decompressed_limit: Option<usize>,
}

/// The action to take if a log lacks records before a journalled batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OnGap {
    /// The batches wait in the partition's pending file, and the log fails to open.
    #[default]
    Wait,
    /// The loss is accepted. Empty batches cover the gap, so the journalled ones keep their offsets.
    Fill,
    /// The batches are saved to a `.cut` file, and their offsets are reused.
    Truncate,
}

/// The part of a segment from its first invalid batch on.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Remains {
    /// The offset after the last intact batch.
    pub(crate) end: Offset,
    /// Whether a truncation would remove records that may be acknowledged, and that a replay does not restore.
    pub(crate) is_durable: bool,
}

/// A search for intact batches after damage. The data directory provides it, because it also reads the journal.
pub(crate) trait InspectDamage: Send + Sync {
    /// Examines `segment` from the invalid batch at `position`, which should start at `offset`.
    fn inspect(&self, segment: &Path, position: u64, offset: Offset) -> Result<Remains, IoError>;

    /// Returns the offset of the latest deletion in `folder`, which may not have been replayed yet.
    fn deleted_before(&self, folder: &Path) -> crate::Result<Offset>;
}
