//! Admits one rewrite of a log's sealed segments at a time, and refuses stale replacements.
//!
//! Replacements with one base offset have the same file names. Each therefore reaches its files through a lease of its own, and
//! has a ticket, which a swap checks. `segment_swap.rs` has the steps of the swap.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_segment::{Finished, Replacement, Suffix};

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::partition::Log;
use crate::kafka::partition::lease::Lease;
use crate::kafka::partition::segment_swap::SealedSegment;
use crate::runtime::random::random;
use crate::sync::Ordering;

/// The state of a log's rewrites. Its lock is taken last.
#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    is_running: bool,
    /// The replacement that owns the `.cleaned` files of each base offset.
    replacements: BTreeMap<Offset, Begun>,
    compacted: Compacted,
    /// The highest end of a swap of the running rewrite.
    replaced_end: Option<Offset>,
    /// See [`Log::keep_markers_from`].
    pub(super) markers_kept_from: Option<Offset>,
    /// See [`Log::keep_tombstones_from`].
    pub(super) tombstones_kept_from: Option<Offset>,
}

#[derive(Debug)]
struct Begun {
    ticket: u64,
    /// The number of truncations of sealed segments before it.
    cuts: u64,
    _lease: Lease,
}

/// The end of the part that is known to be compacted, until the next truncation of a sealed segment.
#[derive(Clone, Copy, Debug, Default)]
struct Compacted {
    end: Offset,
    cuts: u64,
}

impl Rewrites {
    /// Takes the file names away from the replacement at `base`, if there is one.
    pub(super) fn void(&mut self, base: Offset) {
        self.replacements.remove(&base);
    }

    pub(super) fn void_all(&mut self) {
        self.replacements.clear();
    }
}

/// The exclusive right to replace the sealed segments of a log, as a round of compaction needs it.
///
/// Appends, reads, retention and truncations continue meanwhile.
#[derive(Debug)]
#[must_use = "the rewrite ends when this is dropped"]
pub struct Rewrite<'l> {
    /// The log whose segments are replaced.
    pub log: &'l Log,
    /// The number of truncations of sealed segments before it.
    cuts: u64,
}

/// # Compaction: one round at a time
#[doc(hidden)]
impl Log {
    /// Starts a rewrite. Until it is dropped, segments can be replaced only through it.
    ///
    /// # Errors
    /// [`Error::Busy`] during another rewrite.
    pub fn begin_rewrite(&self) -> Result<Rewrite<'_>> {
        let cuts = self.inner.writer.lock().cuts;
        if std::mem::replace(&mut self.inner.rewrites.lock().is_running, true) {
            return Err(Error::Busy { dir: self.dir().to_owned(), work: "another compaction" });
        }
        Ok(Rewrite { log: self, cuts })
    }
}

impl Rewrite<'_> {
    /// Returns the last value of [`set_compacted_end`](Self::set_compacted_end), or 0 if the log was reopened or a sealed segment
    /// was truncated since. Unlike a stored checkpoint, it is never stale.
    pub fn compacted_end(&self) -> Offset {
        let known = self.log.inner.rewrites.lock().compacted;
        if known.cuts == self.cuts { known.end } else { Offset::ZERO }
    }

    /// Notes in memory that no record remains that a tombstone below `end` has deleted. The round is then complete.
    pub fn set_compacted_end(&self, end: Offset) {
        self.log.inner.rewrites.lock().compacted = Compacted { end, cuts: self.cuts };
        self.log.inner.headroom.release(self.log.partition());
    }

    /// Returns the highest end offset of the segments that this rewrite has replaced.
    pub fn replaced_end(&self) -> Option<Offset> {
        self.log.inner.rewrites.lock().replaced_end
    }

    /// Raises the log's entry in its `cleaner-offset-checkpoint`, so that readers do not take the gaps below
    /// `end` for a loss.
    ///
    /// # Errors
    /// [`Error::Io`] if the file cannot be read or written.
    pub fn checkpoint(&self, end: Offset) -> Result<()> {
        let log = &self.log.inner;
        let _sealed = log.sealed.lock();
        if log.writer.lock().cuts != self.cuts {
            return Ok(());
        }
        log.change_parent_checkpoint(CLEANER_OFFSETS, |stored| stored.max(Some(end)))
    }

    /// Makes the sealed records below `end` durable. The recovery point stays, as it does when Kafka compacts.
    ///
    /// # Errors
    /// Those of [`Log::flush`].
    pub fn sync_below(&self, end: Offset) -> Result<()> {
        let log = &self.log.inner;
        let start = self.log.recovery_point();
        // Once the batches are compacted, only this snapshot has the state of their producers.
        if start <= end && !log.writer.lock().producers.is_empty() {
            log.track_health(log.sync_snapshot(end))?;
        }
        if start >= end {
            return Ok(());
        }

        log.check_writable()?;
        log.track_health(log.sync_segments(&log.segments(), start, end))?;
        log.track_health(log.sync_dir_changes())
    }

    /// Creates a temporary `.cleaned` segment with base offset `base`, for use with
    /// `replace_segments`. It voids an earlier replacement with that base offset.
    ///
    /// # Errors
    /// [`Error::Closed`] or [`Error::Fenced`] if the log is not writable. [`Error::Segment`] if the files
    /// cannot be created. [`Error::Policy`] for a tiered topic.
    pub fn begin_replacement(&self, base: Offset) -> Result<Replacement> {
        let log = &self.log.inner;
        let _sealed = log.sealed.lock();
        log.check_writable()?;
        log.check_not_tiered()?;
        log.track_health(log.settle_swap())?;

        let lease = Lease::new(log.backend.clone(), &log.dir);
        let backend = lease.backend();
        let ticket = random();
        log.rewrites.lock().replacements.insert(base, Begun { ticket, cuts: self.cuts, _lease: lease });

        let created = Replacement::create(backend, &log.dir, base, log.segment_config(), log.clock.now_ms());
        Ok(created.map_err(|e| log.wrap(e))?.with_ticket(ticket))
    }

    /// Voids all replacements that are not swapped in, deletes their files and returns the number of files.
    ///
    /// After a crash, a leftover file could make a committed swap look incomplete.
    ///
    /// # Errors
    /// [`Error::Closed`] or [`Error::Fenced`] if the log is not writable. [`Error::Io`] if a deletion fails,
    /// which is also recorded in [`last_background_error`](Log::last_background_error).
    pub fn remove_unfinished_replacements(&self) -> Result<usize> {
        let log = &self.log.inner;
        log.locked_with_sealed(|_| {
            log.check_writable()?;
            log.settle_swap()?;
            log.rewrites.lock().void_all();

            let removed = log.remove_with(Suffix::Cleaned);
            let removed = removed.and_then(|removed| Ok(removed + log.remove_lists()?));
            // Record the error, because a caller that is handling another error may discard it.
            log.background_errors.note("remove-unfinished-replacements", removed.as_ref());
            removed
        })
    }

    /// Fails if a sealed segment was truncated since the rewrite began, which explains other errors of its reads and writes.
    ///
    /// # Errors
    /// [`Error::Replaced`] in that case.
    pub fn check_untruncated(&self) -> Result<()> {
        if self.log.inner.writer.lock().cuts == self.cuts {
            return Ok(());
        }
        Err(self.replaced(self.log.active_base_offset()?))
    }

    /// Replaces the `old` segments with `new`, atomically and durably.
    ///
    /// Both must be in ascending order. `new` must be non-empty and within the offset range of `old`. Old
    /// segments that retention has already deleted are skipped.
    ///
    /// Appends and reads continue during the swap, and regions from earlier reads stay readable. Truncation,
    /// retention and close wait for it.
    ///
    /// # Errors
    /// - [`Error::InvalidArgument`] if the segments are out of order, or a new one is outside the range of `old`. No file is touched.
    /// - [`Error::Replaced`] if an old segment was truncated or replaced after it was listed, or a new one is void.
    /// - [`Error::Closed`] or [`Error::Fenced`] if the log is not writable.
    /// - [`Error::Io`] or [`Error::Segment`] if a file operation fails.
    ///
    /// A swap that fails before it commits leaves the log unchanged and deletes the files of `new`. If it
    /// fails during or after the commit, the log becomes read-only. Reopening it finishes or rolls back the
    /// swap. A lack of descriptors never has that effect.
    ///
    /// Source: Kafka `LocalLog.replaceSegments`.
    pub fn replace_segments(&self, old: &[SealedSegment], new: &[Finished]) -> Result<()> {
        let log = &self.log.inner;
        let range = replaced_range(old, new)
            .map_err(|cause| Error::InvalidArgument { what: format!("{}: {cause}", log.dir.display()) })?;

        // A replay could not tell the compacted batches from another program's. Only the active segment gets new chunks.
        let left = hooks::leave_journal(log);
        let _sealed = log.sealed.lock();
        log.track_health(log.settle_swap())?;

        // Recovery could not find an epoch whose first batch is gone.
        let left = left.and_then(|()| log.flush_new_epochs());
        let prepared = left.and(self.redeem(new)).and_then(|()| log.recorder.before_swap(log, range, new));
        let replaced = log.replace(old, new, prepared);
        if replaced.is_ok() {
            let mut rewrites = log.rewrites.lock();
            rewrites.replaced_end = rewrites.replaced_end.max(old.last().map(SealedSegment::end_offset));
        }
        // Only the next open knows the segments of a fenced log.
        if !log.fence.is_set() && !log.has_unsettled_swap.load(Ordering::Relaxed) {
            log.recorder.swapped(log);
        }
        log.track_health(replaced)
    }

    /// Fails unless each of `new` still owns its files, and was begun after the last truncation. A ticket is valid once.
    fn redeem(&self, new: &[Finished]) -> Result<()> {
        let cuts = self.log.inner.writer.lock().cuts;
        let mut rewrites = self.log.inner.rewrites.lock();
        for finished in new {
            let is_current = match rewrites.replacements.remove(&finished.base) {
                Some(begun) => finished.ticket == Some(begun.ticket) && begun.cuts == cuts,
                // The caller has created it with `kseg-segment`.
                None => finished.ticket.is_none(),
            };
            if !is_current {
                return Err(self.replaced(finished.base));
            }
        }
        Ok(())
    }

    fn replaced(&self, base: Offset) -> Error {
        Error::Replaced { dir: self.log.dir().to_owned(), base }
    }
}

impl Drop for Rewrite<'_> {
    fn drop(&mut self) {
        let mut rewrites = self.log.inner.rewrites.lock();
        rewrites.is_running = false;
        rewrites.replaced_end = None;
    }
}

/// Returns the offsets of `old`, or the reason why `new` cannot take their place.
fn replaced_range(old: &[SealedSegment], new: &[Finished]) -> Result<Range<Offset>, String> {
    let is_ascending = old.is_sorted_by(|a, b| a.end_offset() <= b.base_offset())
        && new.is_sorted_by(|a, b| a.base < b.base && a.next_offset <= b.base);
    if !is_ascending {
        return Err("the segments of a swap overlap or are out of order".to_owned());
    }

    let offsets = |run: &[SealedSegment]| Some(run.first()?.base_offset()..run.last()?.end_offset());
    let runs = Vec::from_iter(old.chunk_by(|a, b| a.end_offset() == b.base_offset()).filter_map(offsets));
    let fits = |one: &Finished| runs.iter().any(|run| run.contains(&one.base) && one.next_offset <= run.end);
    let Some(outside) = new.iter().find(|one| !fits(one)) else {
        return Ok(offsets(old).unwrap_or_default());
    };

    let range =
        offsets(old).map_or_else(|| "empty".to_owned(), |range| format!("{}..{}", range.start, range.end));
    Err(format!(
        "replacement segment {} is outside the offset range of the segments it replaces ({range})",
        outside.base
    ))
}
