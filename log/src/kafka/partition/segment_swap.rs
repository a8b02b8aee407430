//! The log's interface for compaction: listing sealed segments and producers, and swapping segments
//! atomically.
//!
//! | Step | Action | After a crash |
//! |---|---|---|
//! | 1 | Write the new segments as `.cleaned` | Rolled back |
//! | 2 | Write the manifest, `.sources.cleaned`, and sync the directory | Rolled back |
//! | 3 | Rename `.cleaned` to `.swap` in descending order, the manifest last | Rolled back while the manifest is `.cleaned` |
//! | 4 | Sync the directory. **The swap is now committed** | Finished |
//! | 5 | Rename the old segments to `.deleted` | Finished |
//! | 6 | Remove the `.swap` suffixes in ascending order, `.log` first | Finished |
//! | 7 | Sync the directory and delete the manifest | Finished |
//!
//! The manifest ([`SwapList`]) makes recovery independent of the new segments' contents and of the order in
//! which renames reach the disk. Without it, an old segment with no surviving records would remain, and a
//! `.txnindex` could belong to either segment.
//!
//! Kafka has no manifest. It uses the offsets in the `.swap` files, which is correct if renames reach the
//! disk in order. It treats kseg's manifest like any other swap file: it deletes it on rollback, or else
//! renames it to `.sources` and ignores it.
//!
//! Compaction reads only sealed segments. A swap fails if they were truncated, and holds the log's mutex only to replace the
//! list.
//!
//! Source: Kafka `LocalLog.replaceSegments`, `LogLoader`.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Offset, ProducerEpoch, ProducerId};
use kseg_segment::{FileKind, Finished, Segment, Suffix, file_name};

use crate::error::{Error, Result};
use crate::files::segment_names::parse_padded_name;
use crate::files::swap_list::{SwapList, list_name, parse_list_name};
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::sync::Ordering;

/// A reference to a sealed (no longer active) segment. `Rewrite::replace_segments` rejects it if the segment
/// has changed since it was listed.
#[derive(Clone)]
pub struct SealedSegment {
    segment: Arc<Segment>,
    /// The segments of the log when it was listed.
    listed: Arc<Segments>,
    end: Offset,
    size: u64,
    cuts: u64,
}

impl SealedSegment {
    /// Returns the segment. Use it only to read, because a write can harm the records of a later open of the log.
    pub fn segment(&self) -> &Arc<Segment> {
        &self.segment
    }

    /// Returns the segment's base offset.
    pub fn base_offset(&self) -> Offset {
        self.segment.base_offset()
    }

    /// Returns the segment's exclusive end offset, which is the next segment's base offset.
    pub fn end_offset(&self) -> Offset {
        self.end
    }

    /// Returns the size of the segment's `.log` file in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the aborted transactions that start below `end`, and whose markers are in this segment or a later one.
    ///
    /// It searches the segments that were listed with this one, so the result matches their batches even if retention has
    /// deleted them since.
    ///
    /// # Errors
    /// Those of [`Segment::collect_aborted`].
    pub fn aborted_before(&self, end: Offset) -> kseg_segment::Result<Vec<AbortedTransaction>> {
        self.listed.aborted(self.base_offset(), Offset::ZERO..end)
    }
}

impl fmt::Debug for SealedSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealedSegment")
            .field("offsets", &(self.base_offset()..self.end))
            .field("size", &self.size)
            .finish_non_exhaustive()
    }
}

/// A producer's last data offset and epoch, which compaction uses to preserve its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "compaction needs exactly these two fields")]
pub struct LastRecord {
    /// The last offset of the producer's latest data batch. `None` if unknown, for example after a
    /// transaction marker bumped the epoch.
    pub data: Option<Offset>,
    /// The producer's current epoch.
    pub epoch: Option<ProducerEpoch>,
}

/// # The clock, the active segment and transaction markers
impl Log {
    /// Returns the sealed segments, oldest first, and the active segment's base offset.
    ///
    /// # Errors
    /// [`Error::Closed`] if the log has no active segment.
    #[doc(hidden)]
    pub fn sealed_segments(&self) -> Result<(Vec<SealedSegment>, Offset)> {
        let writer = self.inner.writer.lock();
        let segments = self.inner.segments();
        let active = self.inner.active()?.base_offset();
        let list = segments.as_slice();
        let sealed = list.windows(2).map(|pair| SealedSegment {
            segment: pair[0].clone(),
            listed: segments.clone(),
            end: pair[1].base_offset(),
            size: pair[0].size(),
            cuts: writer.cuts,
        });
        Ok((sealed.collect(), active))
    }

    /// Releases a sealed segment's file descriptor, and returns `true` if one was released.
    ///
    /// Call this while scanning many segments to stay within the descriptor limit. A segment that is not yet
    /// durable stays open.
    #[doc(hidden)]
    pub fn release_file(&self, sealed: &SealedSegment) -> bool {
        let log = &self.inner;
        if sealed.end > log.marks().recovery_point {
            return false;
        }
        // Take the writer lock, because a truncation could make the segment active.
        let _writer = log.writer.lock();
        log.check_writable().is_ok() && sealed.segment.release_file()
    }

    /// Returns the current time of the log's clock in Unix milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.inner.clock.now_ms()
    }

    /// Returns the active segment's base offset.
    ///
    /// # Errors
    /// [`Error::Closed`] if the log has no active segment.
    pub fn active_base_offset(&self) -> Result<Offset> {
        Ok(self.inner.active()?.base_offset())
    }

    /// Returns the active segment's size in bytes.
    ///
    /// # Errors
    /// [`Error::Closed`] if the log has no active segment.
    #[doc(hidden)]
    pub fn active_size(&self) -> Result<u64> {
        Ok(self.inner.active()?.size())
    }

    /// Returns the last data offset and epoch of every tracked producer.
    ///
    /// Source: Kafka `UnifiedLog.lastRecordsOfActiveProducers`.
    #[doc(hidden)]
    pub fn last_records_of_producers(&self) -> HashMap<ProducerId, LastRecord> {
        let writer = self.inner.writer.lock();
        let known = writer.producers.producers().into_iter();
        known
            .map(|p| {
                (p.id, LastRecord { data: p.batches().last().map(|b| b.last_offset()), epoch: p.epoch() })
            })
            .collect()
    }

    /// Makes compaction keep the tombstones from `offset` on, however old they are, until the log is closed. `None` lifts that.
    #[doc(hidden)]
    pub fn keep_tombstones_from(&self, offset: Option<Offset>) {
        self.inner.rewrites.lock().tombstones_kept_from = offset;
    }

    /// Returns the offset of [`keep_tombstones_from`](Self::keep_tombstones_from).
    #[doc(hidden)]
    pub fn tombstones_kept_from(&self) -> Option<Offset> {
        self.inner.rewrites.lock().tombstones_kept_from
    }

    /// Returns the leader epochs, oldest first, if compaction must leave no gaps between batches. A damaged base offset then has no
    /// place to move to.
    #[doc(hidden)]
    pub fn epochs_if_gapless(&self) -> Option<Vec<kseg_format::checkpoint::EpochEntry>> {
        self.inner.recorder.knows_contents().then(|| self.inner.epochs.read().entries().to_vec())
    }

    /// Returns the offset of [`keep_markers_from`](Self::keep_markers_from).
    #[doc(hidden)]
    pub fn markers_kept_from(&self) -> Option<Offset> {
        self.inner.rewrites.lock().markers_kept_from
    }

    /// Returns the same as [`aborted_transactions`](Log::aborted_transactions), plus transactions that end
    /// below the log start offset. Compaction needs them to remove aborted data together with its marker.
    ///
    /// # Errors
    /// [`Error::Segment`] if a transaction index cannot be read.
    #[doc(hidden)]
    pub fn aborted_for_cleaning(&self, from: Offset, to: Offset) -> Result<Vec<AbortedTransaction>> {
        self.inner.aborted_from_segment_of(&self.inner.segments(), from, Offset::ZERO..to)
    }
}

/// A failure to commit a swap.
enum SwapFailure {
    /// The swap was not committed.
    Before(Error),
    /// The outcome is unknown until the log is reopened.
    Unknown(Error),
}

impl From<Error> for SwapFailure {
    fn from(error: Error) -> Self {
        SwapFailure::Before(error)
    }
}

impl Inner {
    fn list_path(&self, base: Offset, suffix: Suffix) -> PathBuf {
        self.dir.join(list_name(base, suffix))
    }

    /// Performs a swap. The caller holds the `sealed` lock, so no old segment can be removed meanwhile. The
    /// writer lock is taken only to validate `old` and to publish the new list.
    pub(super) fn replace(
        self: &Arc<Self>,
        old: &[SealedSegment],
        new: &[Finished],
        prepared: Result<()>,
    ) -> Result<()> {
        let there = self.locked(|writer| {
            self.check_writable()?;
            Ok(self.unchanged_segments(writer, old))
        })?;
        if let Err(error) = self.check_descriptors() {
            // By name, because listing the directory takes a descriptor.
            for segment in new {
                for &kind in &segment.kinds {
                    let path = self.dir.join(file_name(segment.base, kind, Suffix::Cleaned));
                    self.finish_or_fence(self.backend.names().remove(&path).map_err(Error::Io))?;
                }
            }
            return Err(error);
        }
        let swapped = prepared.and(there).map_err(SwapFailure::Before).and_then(|going| {
            self.begin_swap(&going, new)?;
            Ok(going)
        });
        let going = match swapped {
            Ok(going) => going,
            Err(SwapFailure::Before(error)) => {
                self.has_unsettled_swap.store(true, Ordering::Relaxed);
                // A failure fences the log, or leaves the work to the next change.
                let _ = self.settle_swap();
                return Err(error);
            }
            Err(SwapFailure::Unknown(error)) => {
                self.fence.set(&error);
                return Err(error);
            }
        };
        // Submit deletions only on success, because a half-swapped log still reads the old files.
        let mut later = Deferred::default();
        self.finish_or_fence(self.finish_swap(&mut later, going, new))?;
        self.submit_deferred(later);
        Ok(())
    }

    /// Runs the swap up to and including its commit.
    fn begin_swap(&self, going: &[Arc<Segment>], new: &[Finished]) -> Result<(), SwapFailure> {
        let Some(first) = new.first() else {
            return Err(Error::InvalidArgument {
                what: "a segment swap requires at least one new segment".to_owned(),
            }
            .into());
        };
        // Retention has deleted the first of the old segments, so the swap brings records from before the log start back.
        if self.segments().floor_index(first.base).is_none() {
            self.recorder.store_deletion(self, self.marks().log_start)?;
        }
        for old in going {
            self.forget_unsynced_rolls(old.base_offset()..=old.base_offset())?;
        }

        let list = SwapList {
            old: going.iter().map(|s| s.base_offset()).collect(),
            new: new.iter().map(|n| (n.base, n.kinds.clone())).collect(),
            start: None,
        };
        self.commit_swap(first.base, &list)
    }

    /// Commits a swap of the `old` segments for an empty one at `offset`. Until [`end_restart`](Self::end_restart), an open
    /// finishes it.
    pub(super) fn begin_restart(&self, old: &[Arc<Segment>], offset: Offset) -> Result<()> {
        let names = self.backend.names();
        let empty = self.dir.join(file_name(offset, FileKind::Log, Suffix::Cleaned));
        // The cleaner may be writing a file of that name.
        self.rewrites.lock().void(offset);
        names.remove(&empty)?;
        names.write(&empty, &[], false)?;

        let list = SwapList {
            old: old.iter().map(|segment| segment.base_offset()).collect(),
            new: BTreeMap::from([(offset, vec![FileKind::Log])]),
            start: Some(offset).filter(|_| offset < self.marks().log_start),
        };
        self.commit_swap(offset, &list)
            .map_err(|(SwapFailure::Before(error) | SwapFailure::Unknown(error))| error)
    }

    /// Removes the files of a restart whose segment and offsets are durable.
    pub(super) fn end_restart(&self, offset: Offset) -> Result<()> {
        let names = self.backend.names();
        names.remove(&self.dir.join(file_name(offset, FileKind::Log, Suffix::Swap)))?;
        names.remove(&self.list_path(offset, Suffix::Swap))?;
        Ok(names.sync_dir(&self.dir)?)
    }

    /// Writes the manifest, which is named after `base`, and commits it with its `.cleaned` files.
    fn commit_swap(&self, base: Offset, list: &SwapList) -> Result<(), SwapFailure> {
        let names = self.backend.names();
        let io = |e| Error::Io(e);
        let path = self.list_path(base, Suffix::Cleaned);
        names.write(&path, list.print().as_bytes(), true).map_err(io)?;
        names.sync_dir(&self.dir).map_err(io)?;
        for (&base, kinds) in list.new.iter().rev() {
            for &kind in kinds {
                let name = |suffix| self.dir.join(file_name(base, kind, suffix));
                names.rename(&name(Suffix::Cleaned), &name(Suffix::Swap)).map_err(io)?;
            }
        }
        names.rename(&path, &self.list_path(base, Suffix::Swap)).map_err(io)?;
        let Err(error) = names.sync_dir(&self.dir) else { return Ok(()) };

        // A sync that never started leaves the directory usable, and a rename needs no descriptor.
        let is_revoked =
            error.is_resource_limit() && names.rename(&self.list_path(base, Suffix::Swap), &path).is_ok();
        Err(if is_revoked { SwapFailure::Before(io(error)) } else { SwapFailure::Unknown(io(error)) })
    }

    /// Durably removes the files of a [`begin_restart`](Self::begin_restart) that failed and listed no old segments.
    pub(super) fn cancel_restart(&self, offset: Offset) -> Result<()> {
        self.end_restart(offset)?;

        let names = self.backend.names();
        names.remove(&self.dir.join(file_name(offset, FileKind::Log, Suffix::Cleaned)))?;
        names.remove(&self.list_path(offset, Suffix::Cleaned))?;
        Ok(())
    }

    /// Returns the segments of `old` that are still in the log. Fails if one has changed, or is missing but
    /// not below the log start.
    fn unchanged_segments(&self, writer: &Writer, old: &[SealedSegment]) -> Result<Vec<Arc<Segment>>> {
        let (segments, log_start) = (self.segments(), self.marks().log_start);
        let mut there = Vec::new();
        for sealed in old {
            let base = sealed.base_offset();
            let same = segments.contains(&sealed.segment);
            // An exact truncation relies on the batch that it has read.
            let uncut = sealed.cuts == writer.cuts
                && writer.exclusive.is_none_or(|owner| owner == crate::sync::current().id())
                && sealed.segment.size() == sealed.size;
            if same && uncut {
                there.push(sealed.segment.clone());
            } else if same || !uncut || segments.get(base).is_some() || sealed.end > log_start {
                return Err(Error::Replaced { dir: self.dir.clone(), base });
            }
        }
        Ok(there)
    }

    /// Removes the files of a swap that has failed, or lacked a descriptor for its last step. This must succeed before other
    /// sealed segments change, because a crash could still reveal that swap. The caller holds the `sealed` lock.
    pub(crate) fn settle_swap(&self) -> Result<()> {
        if !self.has_unsettled_swap.load(Ordering::Relaxed) {
            return Ok(());
        }

        match self.remove_swap_files() {
            Ok(()) => {}
            Err(Error::Io(error)) if error.is_resource_limit() => return Err(error.into()),
            Err(error) => {
                self.fence.set(&error);
                return Err(error);
            }
        }

        self.has_unsettled_swap.store(false, Ordering::Relaxed);
        self.note_dir_change();
        self.recorder.swapped(self);
        Ok(())
    }

    fn remove_swap_files(&self) -> Result<()> {
        self.backend.names().sync_dir(&self.dir)?;
        self.rewrites.lock().void_all();
        self.remove_with(Suffix::Swap)?;
        self.remove_with(Suffix::Cleaned)?;
        // Delete the manifest last, because its `.cleaned` suffix marks the swap as uncommitted.
        self.backend.names().sync_dir(&self.dir)?;
        self.remove_lists()?;
        Ok(())
    }

    /// Removes the files of segments that have this suffix.
    pub(super) fn remove_with(&self, suffix: Suffix) -> Result<usize> {
        self.remove_named(|name| parse_padded_name(name).is_some_and(|p| p.suffix == suffix))
    }

    pub(crate) fn remove_lists(&self) -> Result<usize> {
        self.remove_named(|name| parse_list_name(name).is_some())
    }

    fn remove_named(&self, named: impl Fn(&str) -> bool) -> Result<usize> {
        let names = self.backend.names();
        let mut removed = 0;
        for entry in names.list(&self.dir)? {
            if entry.name.to_str().is_some_and(&named) {
                removed += usize::from(names.remove(&self.dir.join(&entry.name))?);
            }
        }
        Ok(removed)
    }

    /// Runs the steps after the commit.
    fn finish_swap(
        self: &Arc<Self>,
        later: &mut Deferred,
        old: Vec<Arc<Segment>>,
        new: &[Finished],
    ) -> Result<()> {
        let gone: Vec<Offset> = old.iter().map(|s| s.base_offset()).collect();
        self.delete_later(old.clone(), later)?;
        let names = self.backend.names();
        let mut segments = Vec::new();
        for finished in new {
            for &kind in &finished.kinds {
                let name = |suffix| self.dir.join(file_name(finished.base, kind, suffix));
                names.rename(&name(Suffix::Swap), &name(Suffix::None))?;
            }
            let segment = self.open_segment(finished.base, finished.size, self.segment_config())?;
            let has_txn_index = finished.kinds.contains(&FileKind::TxnIndex);
            segments.push(Arc::new(segment.with_txn_index(has_txn_index, finished.aborted)));
        }
        let is_synced = match names.sync_dir(&self.dir) {
            Err(error) if error.is_resource_limit() => false,
            synced => synced.map(|()| true)?,
        };
        self.has_unsettled_swap.store(!is_synced, Ordering::Relaxed);

        self.locked(|writer| {
            // Update the list, then the marks. A reader that sees different swap counts retries.
            let list = Arc::new(self.segments().swapped(&old, segments));
            let swaps = list.swaps();
            *self.segments.write() = list;
            self.marks.write().forget_places(&gone, swaps);
            writer.producers.forget_positions(&gone);
            let lost: Vec<Offset> =
                gone.iter().copied().filter(|base| new.iter().all(|n| n.base != *base)).collect();
            // A failure here only leaves unused files.
            let deleted = self.delete_snapshots_later(&mut writer.producers, &lost, later);
            self.background_errors.note("delete-producer-snapshot", deleted);
            Ok(())
        })?;
        // A leftover manifest would make the next open delete any new segment at an old base offset, so a
        // failure here fences the log. No such segment can be created while the `sealed` lock is held.
        if let Some(first) = new.first().filter(|_| is_synced) {
            names.remove(&self.list_path(first.base, Suffix::Swap))?;
        }
        // The next flush syncs the manifest's deletion before acknowledging data that replaying it could
        // delete.
        self.note_dir_change();
        Ok(())
    }
}
