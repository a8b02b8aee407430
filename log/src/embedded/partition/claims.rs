//! Keeps the claim about a store's log in the [manifest](crate::files::manifest) up to date.
//!
//! Lock order: the writer lock, the log's [`Claims`], the manifest.

use std::ops::Range;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::Finished;

use crate::error::Result;
use crate::files::manifest::{ALL_SEGMENTS, Change, ManifestWriter, PartitionClaim, SegmentClaim};
use crate::kafka::partition::Inner;
use crate::kafka::partition::marks::Marks;
use crate::sync::Mutex;

/// The state of a log's claim. It is `None` while the log is being opened, and once its deletion has begun.
pub(crate) type Claims = Mutex<Option<Claimed>>;

#[derive(Debug)]
pub(crate) struct Claimed {
    manifest: Arc<ManifestWriter>,
    /// The end of the claimed records.
    end: Offset,
    /// The base offsets of the segments that are being replaced.
    replacing: Range<Offset>,
    /// The offsets of each replacement, up to its last batch.
    replacements: Vec<Range<Offset>>,
    /// The offset from which records are being removed.
    truncating: Option<Offset>,
}

impl Claimed {
    /// Returns the part of a segment's `offsets` that can be claimed whether or not a running swap commits.
    ///
    /// The old file meets such a claim with its size, and the new one by reaching its end.
    fn lasting_part(&self, offsets: Range<Offset>) -> Option<Range<Offset>> {
        if !self.replacing.contains(&offsets.start) {
            return Some(offsets);
        }

        let replacement = self.replacements.iter().find(|new| new.contains(&offsets.start))?;
        Some(offsets.start..offsets.end.min(replacement.end))
    }
}

impl Inner {
    /// Claims the durable records of a log that has just been opened.
    pub(crate) fn start_claims(&self, manifest: Arc<ManifestWriter>) {
        let Some(claims) = &self.store.claims else { return };
        let mut claims = claims.lock();

        let claimed = Claimed {
            manifest,
            end: self.marks().durable,
            replacing: Range::default(),
            replacements: Vec::new(),
            truncating: None,
        };
        self.replace_claim(&claimed);
        *claims = Some(claimed);
    }

    /// Stops updating the manifest, because another log may take the partition's name.
    pub(crate) fn stop_claims(&self) {
        if let Some(claims) = &self.store.claims {
            *claims.lock() = None;
        }
    }

    /// Durably marks a store's partition as unresolved if a truncation at `end` removes claimed records.
    ///
    /// The claim is then the only evidence of the loss, and a full disk can otherwise void it.
    pub(crate) fn keep_claim_beyond(&self, end: Offset) -> Result<()> {
        let Some(dir) = &self.shared else { return Ok(()) };
        let partition = &self.partition;
        let claimed =
            dir.store.manifest.read(|manifest| Some(manifest.partitions.get(partition)?.offsets.end));
        if claimed <= Some(end) {
            return Ok(());
        }

        dir.store.manifest.record([Change::Unresolved(partition.clone(), Offset::ZERO)]);
        dir.store.manifest.sync()
    }

    /// Records `change`, unless the deletion of the log has begun.
    pub(crate) fn record_while_claimed(&self, change: Change) {
        let Some(claims) = &self.store.claims else { return };
        if let Some(claimed) = &*claims.lock() {
            claimed.manifest.record([change]);
        }
    }

    /// Claims the records below `end` after a sync. `begun` holds the marks from before that sync.
    pub(crate) fn claim_flushed(&self, end: Offset, begun: &Marks) {
        let mut has_grown = false;
        let manifest = self.update_claim(|claimed| {
            let from = self.base_before(claimed.end);
            if claimed.truncating.is_none() && self.marks().truncations == begun.truncations {
                has_grown = end > claimed.end;
                claimed.end = claimed.end.max(end);
            }
            from..ALL_SEGMENTS.end
        });

        if let Some(manifest) = manifest.filter(|_| has_grown) {
            manifest.catch_up();
        }
    }

    /// Records the current log start offset and durable end.
    pub(crate) fn claim_current(&self) {
        if self.store.claims.is_some() {
            let marks = self.marks();
            self.claim_flushed(marks.durable, &marks);
        }
    }

    /// Durably withdraws the claim to the segments below the log start offset.
    pub(crate) fn withdraw_deleted(&self) -> Result<()> {
        let Some(manifest) = self.update_claim(|_| Range::default()) else { return Ok(()) };
        // The start file is evidence too, so a queue needs no further sync.
        if self.start_file.offset() >= Some(self.marks().log_start) {
            return Ok(());
        }
        manifest.sync_before_removal()
    }

    /// Durably reduces the claim to the segments with these `bases` to the offsets that the `new` ones reach, until
    /// [`renew_claim`](Self::renew_claim).
    pub(crate) fn withdraw_segments(&self, bases: Range<Offset>, new: &[Finished]) -> Result<()> {
        let manifest = self.update_claim(|claimed| {
            claimed.replacing = bases.clone();
            claimed.replacements = new.iter().map(|segment| segment.base..segment.next_offset).collect();
            bases
        });
        manifest.map_or(Ok(()), |manifest| manifest.sync_before_removal())
    }

    /// Claims the segments that have taken the place of the withdrawn ones.
    pub(crate) fn renew_claim(&self) {
        self.update_claim(|claimed| std::mem::take(&mut claimed.replacing));
    }

    /// Runs `truncate`, which removes the records from `offset` on, without a claim to the segments that it changes.
    pub(crate) fn truncate_unclaimed<T>(
        &self,
        offset: Offset,
        truncate: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let Some(claims) = &self.store.claims else { return truncate() };
        let kept_end = self.end_kept_below(offset);
        let manifest = claims.lock().as_mut().map(|claimed| {
            claimed.truncating = Some(offset);
            claimed.end = claimed.end.min(kept_end);
            self.replace_claim(claimed);
            claimed.manifest.clone()
        });
        manifest.map_or(Ok(()), |manifest| manifest.sync_before_removal())?;

        let value = truncate()?;

        if let Some(claimed) = &mut *claims.lock() {
            claimed.truncating = None;
            self.replace_claim(claimed);
        }
        Ok(value)
    }

    /// Records the whole claim.
    fn replace_claim(&self, claimed: &Claimed) {
        let mut claim = self.describe(claimed, &ALL_SEGMENTS);
        if claimed.truncating.is_some() && claim.offsets.is_empty() {
            // The log may restart at another offset, so even its start is unknown.
            claim = PartitionClaim::default();
        }
        claimed.manifest.record([Change::Partition(self.partition.clone(), claim)]);
    }

    /// Calls `change`, and records the offsets and the segments whose base offsets it returns. Returns the manifest if
    /// the log has a claim.
    fn update_claim(
        &self,
        change: impl FnOnce(&mut Claimed) -> Range<Offset>,
    ) -> Option<Arc<ManifestWriter>> {
        let mut claims = self.store.claims.as_ref()?.lock();
        let claimed = claims.as_mut()?;

        let bases = change(claimed);
        let claim = self.describe(claimed, &bases);
        claimed.manifest.record([Change::Splice(self.partition.clone(), bases, claim)]);
        Some(claimed.manifest.clone())
    }

    /// Returns the base offset of the last segment that starts at or before `offset`, or 0.
    fn base_before(&self, offset: Offset) -> Offset {
        let segments = self.segments();
        segments.floor_index(offset).map_or(Offset::ZERO, |index| segments.as_slice()[index].base_offset())
    }

    /// Returns the claim, with only the segments whose base offsets are in `bases`.
    fn describe(&self, claimed: &Claimed, bases: &Range<Offset>) -> PartitionClaim {
        let start = self.marks().log_start.min(claimed.truncating.unwrap_or(ALL_SEGMENTS.end));
        let segments = self.segments();
        let list = segments.as_slice();

        let mut claims = Vec::new();
        for (index, segment) in list.iter().enumerate().skip(segments.floor_index(bases.start).unwrap_or(0)) {
            let base = segment.base_offset();
            if base >= bases.end.min(claimed.end) {
                break;
            }
            let end = list.get(index + 1).map_or(claimed.end, |next| next.base_offset().min(claimed.end));
            if base >= bases.start
                && let Some(offsets) = claimed.lasting_part(base..end)
                && offsets.end > start
            {
                claims.push(SegmentClaim { offsets, size: segment.size() });
            }
        }
        PartitionClaim { offsets: start..claimed.end, segments: Some(claims) }
    }
}
