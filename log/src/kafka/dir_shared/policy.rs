//! The mode of a recovery, and the analyses that it needs from higher layers.

use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Backend;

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
}

impl RecoveryMode {
    /// The mode for a log that has the only copy of its records.
    pub(crate) const PROTECTING: RecoveryMode = RecoveryMode {
        role: Mode::Unreplicated,
        protect_durable: true,
        sync_before_roll: true,
        on_gap: OnGap::Wait,
        surveyor: None,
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
