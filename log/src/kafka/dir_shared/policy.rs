//! The mode of a recovery, and the analyses that it needs from higher layers.

use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::{Backend, IoError};

use super::mode::Mode;
use crate::embedded::hooks::SegmentClaim;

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
    /// Set if recovery passes damage on a full disk, and resolves overlapping segments.
    pub(crate) surveyor: Option<&'static dyn SurveySegments>,
    /// Set if a log without a data directory searches for intact batches after damage.
    pub(crate) inspector: Option<NewInspector>,
}

/// A function that returns the search for the logs in a directory.
pub(crate) type NewInspector = fn(std::sync::Arc<dyn Backend>, &Path) -> Box<dyn InspectDamage>;

impl RecoveryMode {
    /// The mode for a log that has the only copy of its records.
    pub(crate) const PROTECTING: RecoveryMode = RecoveryMode {
        role: Mode::Unreplicated,
        protect_durable: true,
        sync_before_roll: true,
        on_gap: OnGap::Wait,
        surveyor: None,
        inspector: None,
    };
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
    /// Whether the journal's records start after the invalid batch. A batch is journalled only if all earlier ones are
    /// journalled or durable.
    pub(crate) precedes_journal: bool,
    /// The pattern of the invalid bytes, if intact batches that the journal lacks follow them.
    pub(crate) pattern: Option<Pattern>,
    /// Whether a replay restores the invalid batch and all later ones.
    pub(crate) is_journalled: bool,
    /// The size without preallocated space.
    pub(crate) len: u64,
}

/// The causes that can explain invalid bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pattern {
    /// A sector ends in zeros, as after a lost write.
    LostSector,
    /// So does one here, but one changed bit also explains the checksum. A torn batch of 1 MB has that chance in 540.
    LostSectorOrBit,
    /// No write is missing.
    Changed,
}

/// Invalid bytes in a segment, and the offsets that they had.
#[derive(Clone, Debug)]
pub(crate) struct DamagedRange {
    pub(crate) bytes: Range<u64>,
    pub(crate) offsets: Range<Offset>,
}

/// The offset at which a segment should end.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SegmentEnd {
    NextBase(Offset),
    /// The segment is the last one, and its log has reached this offset.
    AtLeast(Offset),
}

/// Returns the free space with which a disk stays usable while a repair copies a segment of `size` bytes.
pub(crate) fn space_for_repair(size: u64) -> u64 {
    size + size / 4 + (256 << 10)
}

/// The analyses that recovery shares with repair, which is a higher layer.
pub(crate) trait SurveySegments: std::fmt::Debug + Sync + std::panic::RefUnwindSafe {
    /// Returns the damage in the segment at `base`, or nothing if only `kseg repair` may decide about it.
    fn locate(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        base: Offset,
        end: SegmentEnd,
        is_compacted: bool,
    ) -> crate::Result<Vec<DamagedRange>>;

    /// Returns those of the `segments` in `folder` that an earlier one has replaced. Each is a base offset and a size.
    fn superseded(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        segments: &[(Offset, u64)],
        claims: &[SegmentClaim],
        is_compacted: bool,
    ) -> crate::Result<Vec<Offset>>;
}

/// A search for intact batches after damage. The data directory provides it, because it also reads the journal.
pub(crate) trait InspectDamage: Send + Sync {
    /// Examines `segment` from the invalid batch at `position`, which should start at `offset`.
    fn inspect(&self, segment: &Path, position: u64, offset: Offset) -> Result<Remains, IoError>;

    /// Returns whether an intact batch follows the seemingly incomplete one at `position`. Does not read the journal.
    fn hides_batch(&self, segment: &Path, position: u64, offset: Offset) -> Result<bool, IoError>;

    /// Returns the offset from which the journal has all records of `folder`, or 0 if it has none.
    fn replay_start(&self, folder: &Path) -> Result<Offset, IoError>;

    /// Returns the offset of the latest deletion in `folder`, which may not have been replayed yet.
    fn deleted_before(&self, folder: &Path) -> crate::Result<Offset>;
}
