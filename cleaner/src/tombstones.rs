//! Keeps a stale checkpoint from costing a tombstone.
//!
//! A round removes expired tombstones below its checkpoint, because an earlier round has removed the values that they delete. A
//! truncation, a restored file or a wrong argument can make that untrue. So unless the log has seen that earlier round since it was
//! opened, these tombstones are mapped again. With a correct checkpoint, this changes nothing in the result.

use std::ops::Range;

use kseg_format::Offset;
use kseg_log::cleanup::SealedSegment;

use crate::build_map::{Keys, MapRequest, build_map};
use crate::error::Result;
use crate::offset_map::OffsetMap;
use crate::options::CleanerOptions;
use crate::round::RoundContext;
use crate::stats::RoundStats;

/// The map of the tombstones takes at most this part of `map_bytes`, in addition to the main one.
const MAP_PARTS: usize = 8;
const MAP_BYTES_MIN: usize = 64 << 10;

/// The tombstones below a round's checkpoint that may not have had their effect.
pub(crate) struct EarlierTombstones {
    pub(crate) map: OffsetMap,
    /// The offsets that did not fit, or are not committed. Their tombstones stay for a later round.
    pub(crate) unmapped: Range<Offset>,
}

impl EarlierTombstones {
    /// Maps the tombstones in `offsets` that are below the last `stable` offset.
    pub(crate) fn read(
        work: &RoundContext<'_>,
        options: &CleanerOptions,
        sealed: &[SealedSegment],
        offsets: Range<Offset>,
        stable: Offset,
    ) -> Result<EarlierTombstones> {
        let mut map = OffsetMap::new(MAP_BYTES_MIN.max(options.map_bytes / MAP_PARTS));
        let committed = offsets.start..stable.clamp(offsets.start, offsets.end);
        let request =
            MapRequest { offsets: committed.clone(), keys: Keys::OfTombstones, usable: map.slots() / 10 * 9 };
        build_map(work, options, sealed, &request, &mut map, &mut Vec::new(), &mut RoundStats::default())?;

        let is_full = map.len() >= request.usable;
        let reached = map.latest_offset().map_or(committed.start, Offset::next).min(committed.end);
        let mapped_end = if is_full { reached } else { committed.end };
        Ok(EarlierTombstones { map, unmapped: mapped_end..offsets.end })
    }

    pub(crate) fn first_unmapped(&self) -> Option<Offset> {
        (!self.unmapped.is_empty()).then_some(self.unmapped.start)
    }
}
