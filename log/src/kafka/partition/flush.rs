//! Flushing: syncing segments and their directory, then advancing the recovery point.
//!
//! - A flush that overlaps a truncation does not advance the durable offset.
//! - The durable offset does not advance with the log start offset, because recovery may still scan deleted records.
//! - No stored recovery point or clean shutdown marker passes a sealed segment whose indexes or producer snapshot are not synced.
//! - Neither passes a batch whose leader epoch is not in its file.
//! - The count of file names that need a directory sync increases before a segment enters the list. A flush reads the list
//!   first and the count second.
//! - A flush neither writes nor syncs the active segment's indexes. Recovery rebuilds them after the last resume point. Only a
//!   resume point and a clean close sync them.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::Verdict;
use kseg_segment::Segment;

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::sync::env::Instant;
use crate::sync::{Ordering, unless_panics};

/// # Flushing
impl Log {
    /// Makes all records appended so far durable, and advances the recovery point past them. Without replicas, this also commits them.
    ///
    /// With `force_active`, the active segment is synced even if it is empty, as on a clean shutdown. Appends
    /// continue during the flush but are not guaranteed to be covered. Concurrent flushes and durability
    /// handles share syncs.
    ///
    /// # Errors
    /// [`Error::Segment`] if a sync fails. The recovery point is unchanged, and the log rejects appends until
    /// it is reopened. [`Error::Io`] if the file of a new leader epoch cannot be written. The next flush tries again.
    /// [`Error::Unflushed`], until the log is reopened, once the drop of a [`BatchWriter`](crate::BatchWriter) has lost records.
    ///
    /// Source: Kafka `UnifiedLog.flush`.
    ///
    /// # Examples
    /// ```
    /// # mod fixture { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doctest/fixture.rs")); }
    /// # let log = fixture::log(&["a", "b", "c"])?;
    /// log.flush(false)?;
    /// assert_eq!(log.durable_offset(), log.log_end_offset());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn flush(&self, force_active: bool) -> Result<()> {
        hooks::write_tail(&self.inner)?;
        let log_end = self.log_end_offset();
        if force_active {
            let flushed = self.inner.flush_to(log_end, true);
            self.inner.settle_durable();
            flushed?;
        } else {
            self.inner.flush_for(log_end)?;
        }
        self.inner.check_no_dropped_records()
    }

    /// Writes the newest index entries to their files, for other programs that read them.
    ///
    /// The files of the active segment can otherwise lack a few hundred entries. Entries that cannot be written stay in
    /// memory, and the next roll or close reports an error that lasts.
    #[doc(hidden)]
    pub fn write_indexes(&self) {
        if let (Ok(()), Some(active)) = (self.inner.check_writable(), self.inner.segments().active())
            && let Err(error) = active.write_indexes()
        {
            tracing::debug!(%error, "cannot write the newest index entries; they stay in memory");
        }
    }
}

impl Inner {
    /// Syncs the records below `end` and advances the recovery point. With `inclusive`, also syncs a segment
    /// that starts at `end`. Holds no lock across I/O and does not wake waiters.
    pub(crate) fn flush_to(&self, end: Offset, inclusive: bool) -> Result<()> {
        self.check_health()?;
        if self.closed.load(Ordering::Acquire) {
            // Wait for a close in progress, which makes the log durable.
            drop(self.writer.lock());
        }
        let flushed = self.flush_or_fence(None, end, inclusive);
        // Pairs with the store in `close`. A concurrent close may have released the files during the flush.
        if flushed.is_err() && self.closed.load(Ordering::Acquire) {
            drop(self.writer.lock());
            return if self.marks.read().durable >= end { Ok(()) } else { flushed };
        }
        flushed
    }

    /// Works like [`flush_to`](Self::flush_to) for a caller that holds the writer lock of the open log.
    pub(crate) fn flush_locked(&self, writer: &mut Writer, end: Offset) -> Result<()> {
        self.check_health()?;
        self.flush_or_fence(Some(writer), end, false)
    }

    fn flush_or_fence(&self, writer: Option<&mut Writer>, end: Offset, inclusive: bool) -> Result<()> {
        let flushed = unless_panics(|| self.flush_once(writer, end, inclusive));
        self.track_health(flushed.unwrap_or_else(|| Err(self.fence_after_panic())))
    }

    /// Treats a backend's panic as a failed sync. Unwinding would leave the waiters of a group commit without a leader.
    #[cold]
    fn fence_after_panic(&self) -> Error {
        self.fence.set(&"a flush panicked");
        self.fenced()
    }

    /// Runs one round of syncs. The marks do not advance if a truncation happened meanwhile.
    fn flush_once(&self, writer: Option<&mut Writer>, end: Offset, inclusive: bool) -> Result<()> {
        // Copy the marks first, so that any later truncation is detected after the sync.
        let begun = self.marks();
        let flush_end = if inclusive { end.next() } else { end };
        if flush_end <= begun.durable {
            return Ok(());
        }
        if self.fence.is_set() {
            return Err(self.fenced());
        }
        if self.closed.load(Ordering::Acquire) && !self.abandoned.load(Ordering::Acquire) {
            // The partition has moved to another data directory.
            return Ok(());
        }
        let segments = self.segments();
        let active = segments.active().map_or(Offset::ZERO, |s| s.base_offset());
        // A truncation may have gone below `end`; a roll may have gone above the log end.
        let reached = end.min(begun.log_end.offset.max(active));
        self.sync_segments(&segments, begun.durable, flush_end)?;
        self.sync_snapshots(&segments, begun.durable, flush_end)?;
        self.sync_dir_changes()?;
        self.flush_new_epochs()?;
        self.check_files_from(writer.as_deref(), begun.durable)?;

        self.recorder.flushed(self, reached, &begun)?;
        if self.mode == Mode::Unreplicated {
            // This precedes the durable offset, so that an acknowledged record is readable.
            self.commit_flushed(writer, reached, &begun);
        }
        self.marks.write().flushed(reached, &begun);
        Ok(())
    }

    /// Syncs only the active segment's batches, after a flush of a store's log has failed with `error`. Its name must be durable.
    ///
    /// Indexes and snapshots need descriptors and space, but recovery rebuilds them. Any error but a full disk leaves
    /// the log unusable.
    #[cold]
    pub(crate) fn flush_batches_after(&self, error: Error) -> Result<()> {
        if self.check_usable().is_err() || !self.syncs_before_roll() {
            return Err(error);
        }

        let active = self.active()?;
        let Some(Err(error)) = Segment::flush_batches(&[&*active]).pop() else { return Ok(()) };
        if matches!(&error, kseg_segment::Error::Io(cause) if cause.is_resource_limit()) && !active.is_open()
        {
            // A file is closed only once its batches are synced.
            return Ok(());
        }
        if matches!(&error, kseg_segment::Error::Io(cause) if cause.verdict() == Verdict::NoSpace) {
            // Queued bytes can lack space on a copy-on-write file system. They stay in memory until they fit.
            return Err(self.wrap(error));
        }

        self.fence.set(&error);
        self.track_health(Err(self.wrap(error))).map_err(|_| self.fenced())
    }

    /// Flushes the segments that overlap `[from, to)`.
    pub(super) fn sync_segments(&self, segments: &Segments, from: Offset, to: Offset) -> Result<()> {
        let active = segments.active().map(|s| s.base_offset());
        for segment in segments.range(from, to)? {
            let sealed = active != Some(segment.base_offset());
            let truncations = sealed.then(|| segment.truncations());
            let begin = Instant::now();
            let flushed = match sealed && self.lets_indexes_wait(segment) {
                true => Segment::flush_batches(&[segment]).remove(0),
                false => segment.flush(sealed),
            };
            self.unless_removed(segment, flushed)?;
            let took = begin.elapsed();
            if let Some(truncations) = truncations {
                self.note_roll_synced(segment.base_offset(), truncations)?;
            }
            self.pressure.flushed(took);
            if let Some(shared) = &self.shared {
                shared.counters.flushed(took);
            }
        }
        Ok(())
    }

    /// Takes the result of a sync of `segment`. One that was removed meanwhile need not be durable, and its files may be gone.
    pub(super) fn unless_removed(
        &self,
        segment: &Arc<Segment>,
        synced: kseg_segment::Result<()>,
    ) -> Result<()> {
        let synced = self.fence_on(synced.map_err(|error| self.wrap(error)));
        if synced.is_err() && !self.fence.is_set() && !self.segments().contains(segment) {
            return Ok(());
        }
        synced
    }

    /// Syncs the producer snapshots of the rolls in `[from, to)`. Recovery starts from such a snapshot.
    pub(super) fn sync_snapshots(&self, segments: &Segments, from: Offset, to: Offset) -> Result<()> {
        let bases = segments.range(from, to)?.iter().map(|segment| segment.base_offset());
        bases
            .filter(|&base| base >= from && base > Offset::ZERO)
            .try_for_each(|base| self.sync_snapshot(base))
    }
}
