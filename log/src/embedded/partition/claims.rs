//! Keeps the claim about a store's log in the [manifest](crate::files::manifest) up to date.
//!
//! Lock order: the writer lock, the log's [`Claim`], the manifest.

use std::ops::Range;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::Finished;

use crate::error::Result;
use crate::files::manifest::{ALL_SEGMENTS, Change, ManifestWriter, PartitionClaim, SegmentClaim};
use crate::kafka::dir_shared::DirShared;
use crate::kafka::partition::Inner;
use crate::kafka::partition::marks::Marks;
use crate::sync::Mutex;

/// The part of a log's recorder that updates the manifest.
pub(crate) struct Claim {
    manifest: Arc<ManifestWriter>,
    /// `None` while the log is being opened, and once its deletion has begun.
    claimed: Mutex<Option<Claimed>>,
}

struct Claimed {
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

    /// Returns the claim, with only the segments whose base offsets are in `bases`.
    fn describe(&self, log: &Inner, bases: &Range<Offset>) -> PartitionClaim {
        let start = log.marks().log_start.min(self.truncating.unwrap_or(ALL_SEGMENTS.end));
        let segments = log.segments();
        let list = segments.as_slice();

        let mut claims = Vec::new();
        for (index, segment) in list.iter().enumerate().skip(segments.floor_index(bases.start).unwrap_or(0)) {
            let base = segment.base_offset();
            if base >= bases.end.min(self.end) {
                break;
            }
            let end = list.get(index + 1).map_or(self.end, |next| next.base_offset().min(self.end));
            if base >= bases.start
                && let Some(offsets) = self.lasting_part(base..end)
                && offsets.end > start
            {
                claims.push(SegmentClaim { offsets, size: segment.size() });
            }
        }
        PartitionClaim { offsets: start..self.end, segments: Some(claims) }
    }
}

impl Claim {
    /// Returns the claim of a log in `dir`, if its manifest has claims.
    pub(crate) fn new(dir: &DirShared) -> Option<Claim> {
        let manifest = &dir.store.manifest;
        manifest.is_store().then(|| Claim { manifest: manifest.clone(), claimed: Mutex::new(None) })
    }

    /// Claims the durable records of a log that has just been opened.
    pub(crate) fn start(&self, log: &Inner) {
        let mut state = self.claimed.lock();
        let claimed = Claimed {
            end: log.marks().durable,
            replacing: Range::default(),
            replacements: Vec::new(),
            truncating: None,
        };
        if claimed.end == Offset::ZERO && self.manifest.read(|manifest| !manifest.topic_lines.text.is_empty())
        {
            // The first commit writes the claim to a new topic's partition.
            self.manifest.record_later([Change::Partition(
                log.partition.clone(),
                claimed.describe(log, &ALL_SEGMENTS),
            )]);
        } else {
            self.replace(log, &claimed);
        }
        *state = Some(claimed);
    }

    /// Stops updating the manifest, because another log may take the partition's name.
    pub(crate) fn stop(&self) {
        *self.claimed.lock() = None;
    }

    /// Durably marks the partition as unresolved if recovery truncates claimed records at `end`.
    ///
    /// The claim is then the only evidence of the loss, and a full disk can otherwise void it.
    pub(crate) fn keep_beyond(&self, log: &Inner, end: Offset) -> Result<()> {
        let claimed =
            self.manifest.read(|manifest| Some(manifest.partitions.get(&log.partition)?.offsets.end));
        if claimed <= Some(end) {
            return Ok(());
        }

        self.manifest.record([Change::Unresolved(log.partition.clone(), Offset::ZERO)]);
        self.manifest.sync()
    }

    /// Records the loss of `offsets`, unless the deletion of the log has begun.
    pub(crate) fn accept_loss(&self, log: &Inner, offsets: Range<Offset>) {
        let claimed = self.claimed.lock();
        if claimed.is_some() {
            self.manifest.record([Change::Accept(log.partition.clone(), offsets)]);
        }
    }

    /// Claims the records below `end` after a sync. `begun` holds the marks from before that sync.
    pub(crate) fn flushed(&self, log: &Inner, end: Offset, begun: &Marks) {
        let mut has_grown = false;
        self.update(log, |claimed| {
            let from = base_before(log, claimed.end);
            if claimed.truncating.is_none() && log.marks().truncations == begun.truncations {
                has_grown = end > claimed.end;
                claimed.end = claimed.end.max(end);
            }
            from..ALL_SEGMENTS.end
        });

        if has_grown {
            self.manifest.catch_up();
        }
    }

    /// Withdraws the claim to the segments below the log start offset.
    pub(crate) fn withdraw_deleted(&self, log: &Inner, needs_sync: bool) -> Result<()> {
        let is_claimed = self.update(log, |_| Range::default());
        if is_claimed && needs_sync { self.manifest.sync_before_removal() } else { Ok(()) }
    }

    /// Durably reduces the claim to the segments with these `bases` to the offsets that the `new` ones reach, until
    /// [`renew`](Self::renew).
    pub(crate) fn withdraw_segments(
        &self,
        log: &Inner,
        bases: Range<Offset>,
        new: &[Finished],
    ) -> Result<()> {
        let is_claimed = self.update(log, |claimed| {
            claimed.replacing = bases.clone();
            claimed.replacements = new.iter().map(|segment| segment.base..segment.next_offset).collect();
            bases
        });
        if is_claimed { self.manifest.sync_before_removal() } else { Ok(()) }
    }

    /// Claims the segments that have taken the place of the withdrawn ones.
    pub(crate) fn renew(&self, log: &Inner) {
        self.update(log, |claimed| std::mem::take(&mut claimed.replacing));
    }

    /// Runs `truncate`, which removes the records from `offset` on, without a claim to the segments that it changes.
    pub(crate) fn around_truncation<T>(
        &self,
        log: &Inner,
        offset: Offset,
        truncate: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let kept_end = log.end_kept_below(offset);
        let mut state = self.claimed.lock();
        if let Some(claimed) = &mut *state {
            claimed.truncating = Some(offset);
            claimed.end = claimed.end.min(kept_end);
            self.replace(log, claimed);
        }
        let is_claimed = state.is_some();
        drop(state);
        if is_claimed {
            self.manifest.sync_before_removal()?;
        }

        let value = truncate()?;

        if let Some(claimed) = &mut *self.claimed.lock() {
            claimed.truncating = None;
            self.replace(log, claimed);
        }
        Ok(value)
    }

    /// Records the whole claim.
    fn replace(&self, log: &Inner, claimed: &Claimed) {
        let mut claim = claimed.describe(log, &ALL_SEGMENTS);
        if claimed.truncating.is_some() && claim.offsets.is_empty() {
            // The log may restart at another offset, so even its start is unknown.
            claim = PartitionClaim::default();
        }
        self.manifest.record([Change::Partition(log.partition.clone(), claim)]);
    }

    /// Calls `change`, and records the offsets and the segments whose base offsets it returns. Returns whether the log has a claim.
    fn update(&self, log: &Inner, change: impl FnOnce(&mut Claimed) -> Range<Offset>) -> bool {
        let mut state = self.claimed.lock();
        let Some(claimed) = &mut *state else { return false };

        let bases = change(claimed);
        let claim = claimed.describe(log, &bases);
        self.manifest.record([Change::Splice(log.partition.clone(), bases, claim)]);
        true
    }
}

/// Returns the base offset of the last segment that starts at or before `offset`, or 0.
fn base_before(log: &Inner, offset: Offset) -> Offset {
    let segments = log.segments();
    segments.floor_index(offset).map_or(Offset::ZERO, |index| segments.as_slice()[index].base_offset())
}
