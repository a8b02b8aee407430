//! Rolling: seal the active segment, start the next.
//!
//! A store bounds its unwritten data with `dirty`, and a roll syncs before it continues. The sync is then short, and a power
//! loss leaves no gap. Plain `std` keeps Kafka's behaviour.
//!
//! Only the batches must be durable before the next segment exists, and the folder before the roll returns. The snapshot follows in the
//! background, and so do the indexes unless they [wait](super::sealed_indexes). Until then a recovery rebuilds them, after a kill too.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::internal::clear_name;
use kseg_segment::{FileKind, Segment, Suffix, file_name};
use tracing::info;

use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::sync::Ordering;

/// The future of the segment that a roll seals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sealed {
    Kept,
    /// Its records are deleted or have expired. The roll then needs no new file, so that a full disk cannot prevent the deletion.
    Obsolete,
}

/// # Rolling segments
impl Log {
    /// Seals the active segment, starts a new one and returns its base offset.
    ///
    /// The base offset is the log end offset or `expected`, whichever is higher. An empty active segment with
    /// the same base offset stays, and a replica replaces it. The flush of the sealed segment is submitted to the log's scheduler.
    ///
    /// # Errors
    /// [`Error::Roll`] if a non-empty segment already has the new base offset, or the active segment starts
    /// above it.
    ///
    /// Source: Kafka `UnifiedLog.roll`, `LocalLog.roll`.
    pub fn roll(&self, expected: Option<Offset>) -> Result<Offset> {
        self.inner.write_waiting_records()?;
        self.inner.locked(|writer| {
            self.inner.check_changeable(writer)?;
            writer.rolled_for_append = None;
            self.inner.roll(writer, expected)
        })
    }

    /// Rolls if the active segment has at least `size_min` bytes and is larger than the free disk space.
    ///
    /// Segments then get smaller as the disk fills, so a lowered retention limit can free space by deleting some.
    ///
    /// # Errors
    /// The same as [`roll`](Self::roll).
    #[doc(hidden)]
    pub fn roll_if_space_is_low(&self, size_min: u64) -> Result<()> {
        let size = self.active_size()?;
        if size >= size_min && self.inner.has_less_space_than(size) {
            self.roll(None)?;
        }
        Ok(())
    }

    /// Raises the log end to `offset` by rolling there, which preserves a trailing gap in the offsets.
    pub(crate) fn end_at(&self, offset: Offset) -> Result<()> {
        self.inner.locked(|writer| {
            self.inner.check_writable()?;
            if self.inner.log_end() < offset {
                let base = self.inner.roll(writer, Some(offset))?;
                self.inner.marks.write().set_log_end(base, LogPosition { segment: base, position: 0 });
            }
            Ok(())
        })
    }
}

impl Inner {
    /// Rolls for an append, which does not wait for the flush.
    pub(crate) fn roll_for_append(
        self: &Arc<Self>,
        writer: &mut Writer,
        expected: Option<Offset>,
    ) -> Result<Offset> {
        writer.rolled_for_append = expected;
        let base = writer.for_append(|writer| self.roll(writer, expected))?;

        if let Some(dir) = &self.shared
            && !self.syncs_before_roll()
        {
            dir.rolls.note();
        }
        Ok(base)
    }

    pub(crate) fn roll(self: &Arc<Self>, writer: &mut Writer, expected: Option<Offset>) -> Result<Offset> {
        let marks = self.marks();
        let sealed = if marks.log_start >= marks.log_end.offset { Sealed::Obsolete } else { Sealed::Kept };
        self.roll_as(writer, expected, sealed)
    }

    pub(super) fn roll_as(
        self: &Arc<Self>,
        writer: &mut Writer,
        expected: Option<Offset>,
        sealed: Sealed,
    ) -> Result<Offset> {
        let log_end = self.marks().log_end.offset;
        let base = expected.map_or(log_end, |e| e.max(log_end));
        if self.mode == Mode::Unreplicated && base > log_end {
            let what = format!(
                "{}: a segment at offset {base} would leave a gap after offset {log_end}",
                self.dir.display()
            );
            return Err(Error::InvalidArgument { what });
        }

        let active = self.active()?;
        // A power loss during the replacement would leave the snapshot of the producers without its segment.
        if self.mode == Mode::Unreplicated && active.base_offset() == base && active.size() == 0 {
            return Ok(base);
        }

        self.recorder.before_roll(self)?;
        let segments = self.segments();
        let sealed_size = active.size();
        let (sealed_base, truncations) = (active.base_offset(), active.truncations());
        if base < sealed_base || (base == sealed_base && sealed_size > 0) {
            return Err(Error::Roll { dir: self.dir.clone(), base, active: sealed_base });
        }

        let segment = if base == sealed_base {
            // An empty segment can have a full index, so replace it (KAFKA-6388). Kafka opens both indexes to
            // log a warning, so create both files here too.
            active.open_indexes().map_err(|e| self.wrap(e))?;

            // Without its only segment, the log would reopen at offset 0.
            let is_only = segments.as_slice().len() == 1 && base > Offset::ZERO;
            if is_only {
                self.begin_replacement(base)?;
            }
            let replaced = self.replace_empty(active, &mut writer.deferred);
            if is_only && !self.fence.is_set() {
                let synced = self.backend.names().sync_dir(&self.dir).map_err(Error::Io);
                self.finish_or_fence(synced.and_then(|()| self.end_restart(base)))?;
            }
            replaced?
        } else {
            // Later checks see only the new segment.
            if let Err(error) = active.check_name() {
                self.fence.set(&error);
                return Err(self.fenced());
            }

            // The first append of a standalone log meets the files in the place of the other two indexes.
            let kinds = if self.recorder.is_standalone() {
                &[FileKind::Log, FileKind::TxnIndex][..]
            } else {
                &FileKind::OF_SEGMENT
            };
            for &kind in kinds {
                let path = self.dir.join(file_name(base, kind, Suffix::None));
                if clear_name(&*self.backend, &path, kind)? {
                    let why = "removed a stale file that had the new segment's name";
                    self.background_errors.note("roll", Err::<(), _>(format!("{}: {why}", path.display())));
                }
            }
            self.fence_on(active.seal().map_err(|e| self.wrap(e)))?;
            // A store takes the new files from its reserve.
            let avoids_new_files = sealed == Sealed::Obsolete && !self.mode.has_reserve();
            if self.syncs_before_roll() {
                let flushed = Segment::flush_batches(&[&*active]).remove(0);
                self.fence_on(flushed.map_err(|e| self.wrap(e)))?;
                // The file may lag behind a sealed segment only while that is marked as unsynced.
                self.write_new_epochs()?;
                // A power loss must not leave the second segment without the first, which would look lost.
                if segments.as_slice().len() == 1 {
                    self.sync_dir_changes()?;
                }
            } else {
                match self.note_unsynced_roll(&active) {
                    // A durable segment needs no such file.
                    Err(error) if error.is_disk_full() && avoids_new_files => {
                        self.fence_on(active.flush(false).map_err(|e| self.wrap(e)))?;
                        self.write_or_clear_new_epochs()?;
                    }
                    noted => noted?,
                }
            }
            if avoids_new_files { self.successor_of(&active, base)? } else { self.new_segment(base)? }
        };
        drop(segments);
        writer.spare_list.publish(&self.segments, segment);
        {
            let mut marks = self.marks.write();
            marks.log_end.place = Some(LogPosition { segment: base, position: 0 });
            marks.refresh_high_watermark();
        }
        writer.active_created_ms = Some(self.clock.now_ms());
        writer.producers.set_map_end(base);
        // Once the earlier segments are deleted, the lack of a snapshot shows the same, and takes no block of the reserve.
        let is_needless =
            sealed == Sealed::Obsolete && self.mode == Mode::Store && writer.producers.is_empty();
        let taken = if is_needless { Ok(None) } else { self.take_snapshot(writer, false) };
        match taken {
            // A concurrent flush may have synced the directory since the segment was created.
            Ok(Some(_)) => self.note_dir_change(),
            Ok(None) => {}
            // The earlier segments have the same state, and their deletion saves it.
            Err(error) if error.is_disk_full() && !self.mode.has_reserve() => {}
            Err(error) => return Err(error),
        }
        self.high_watermark_moved(writer);
        info!(dir = %self.dir.display(), base = base.get(), "segment rolled");
        let log = Arc::downgrade(self);
        writer.deferred.push("flush-log", 0, move || {
            let Some(log) = log.upgrade() else { return };
            // A closed log is already flushed or deleted.
            let closed = || log.closed.load(Ordering::Acquire);
            if closed() {
                return;
            }
            // The next segment will probably be as large.
            log.removals.check_space(sealed_size);
            // The snapshot must be durable before the recovery point advances.
            let synced = log.sync_snapshot(base);
            // A failed flush fences the log, so the next append or flush reports it.
            let flushed = synced.and_then(|()| log.flush_to(base, false));
            log.settle_durable();
            // A concurrent flush may have synced the segment while it was still active.
            let flushed = flushed.and_then(|()| log.note_roll_synced(sealed_base, truncations));
            let flushed = flushed.and_then(|()| log.limit_waiting_indexes());
            let flushed = flushed.and_then(|()| log.release_left_behind());
            if !matches!(flushed, Err(Error::Closed { .. })) {
                log.background_errors.note("flush-log", flushed);
            }
        });
        self.recorder.rolled(self, &mut writer.deferred);
        if self.mode.is_only_copy() {
            // A lack of descriptors must refuse the append that has caused the roll before it is written.
            self.sync_dir_changes()?;
        }
        Ok(base)
    }

    /// Records that the log's only segment, which is empty, is being replaced. A full disk leaves the log writable.
    fn begin_replacement(&self, base: Offset) -> Result<()> {
        match self.begin_restart(&[], base) {
            Err(error) if !error.fences() => {
                self.finish_or_fence(self.cancel_restart(base))?;
                Err(error)
            }
            begun => self.finish_or_fence(begun),
        }
    }

    /// Replaces the empty active segment. On failure, restores the old segment's file names so that appends
    /// can continue.
    fn replace_empty(
        self: &Arc<Self>,
        active: Arc<Segment>,
        deferred: &mut Deferred,
    ) -> Result<Arc<Segment>> {
        let rename = |suffix| active.rename(suffix).map_err(|e| self.wrap(e));
        let created = rename(Suffix::Deleted).and_then(|()| self.new_segment(active.base_offset()));
        if created.is_ok() {
            self.finish_or_fence(self.delete_later(vec![active], deferred))?;
        } else {
            self.finish_or_fence(rename(Suffix::None))?;
            // The next flush syncs the directory.
            self.note_dir_change();
        }
        created
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::partition::open::OpenOptions;

    #[test]
    fn roll_never_replaces_a_segment_with_data() {
        let backend = kseg_io_backends::open("memory").expect("memory is always there");
        let log =
            Log::open_replica(std::path::Path::new("/data/t-0"), OpenOptions::new(backend)).expect("a log");
        log.append_record(None, Some(b"v")).expect("an append");
        // Force a state that the API cannot produce: data beyond the log end offset.
        log.inner.marks.write().log_end.offset = Offset::ZERO;
        let refused = log.roll(None).expect_err("the base is taken");
        assert_eq!((refused.kafka_name(), log.size()), ("KafkaException", 69));
        assert_eq!(log.inner.segments().as_slice().len(), 1);
    }
}
