//! Deleting records on a full disk, for a log that has no store's reserve.
//!
//! A deletion needs up to two new files: the start file, and the producer snapshot at the new first segment. Another program can
//! take each freed block, so they are written over the time index of a deleted segment, which has an inode and a block.
//! The deletion of the active segment also needs a new `.log` file, for which that segment gives up its offset index.
//!
//! # Files that do not fit
//!
//! A `Log`, a `LogDir` and a `RollingLog` open, read and delete without a free block or inode. XFS counts as full with less than about
//! 190 KiB, because it then creates no file. They do without these files:
//!
//! - **The next segment**, if all records of the active one are deleted or have expired. An index of the active segment is emptied, and
//!   renamed to the new `.log` file.
//! - **The files that a partition's open needs.** `LogDir::open` warns, and opens the other partitions. Each use and each retention
//!   check tries that one again.
//! - **An index.** It stays in memory, and a later open rebuilds it. Recovery overwrites the old indexes in place.
//! - **A producer snapshot.** It is left out, and the next open replays more batches. A close fails if the log has producers.
//! - **`leader-epoch-checkpoint`.** A flush fails. Recovery or a deletion empties the file instead.
//! - **`kseg-state`.** It is overwritten in place. If a copy-on-write disk refuses that, a deletion empties it until the next write.
//! - **`kseg-needs`.** A deletion continues without it. The first `keep_markers_from` fails, but applies until the log is closed.
//! - **`kseg-log-start`.** A standalone log uses `kseg-state`. In a `LogDir`, `delete_records_before_durable` deletes the earlier
//!   segments itself, and writes the file over one of their indexes.
//! - **New default settings of a `LogDir`.** They apply without being saved, with a warning.
//! - **A `.cut` file.** The data moves in pieces. If none fits, a torn write is truncated without a copy, and reported. Other damage
//!   fails the open.
//! - **Journalled records that a power loss took from their segment.** `LogDir::open` keeps the journal, and the first append or flush
//!   with space writes them. They [count as part of the log](super::waiting_records) meanwhile.
//!
//! If all records are deleted and the active segment is larger than the free space, `delete_old_segments` and
//! `RollingLog::delete_before` roll and delete that segment too.
//!
//! # Cases that need space
//!
//! - The deletion of an active segment that has lost both index files needs a new file. The inactive segments are deleted first.
//! - A broker's directory needs a new `.lock` file after a shutdown, because kseg removes that file there as Kafka does.
//! - A roll needs a block for an aborted transaction that is not in its index yet. A compacted or tiered log needs one for an unwritten
//!   leader epoch.
//! - The first durable deletion in a partition of a `LogDir` needs a block if it frees no segment.
//! - The deletion of records that wait in the journal needs their space, after it has freed the earlier segments.
//! - The replay of a transactional producer's batches needs their space.
//! - Compaction, and a change of a topic in an open `LogDir`, need free blocks and inodes.
//! - A copy-on-write file system needs space even to overwrite.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Offset;
use kseg_format::producer_snapshot::{SnapshotEntry, encode_snapshot};
use kseg_segment::{FileKind, Segment, Suffix, file_name};

use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::partition::replay_warnings::ReplayWarnings;
use crate::kafka::partition::retention::RetentionReport;
use crate::kafka::partition::roll::Sealed;
use crate::kafka::partition::{Inner, Writer};
use crate::kafka::producer::SnapshotStore;

impl Inner {
    /// Makes a deletion durable after [`store_deletion`](Self::store_deletion) has failed with `full`.
    #[cold]
    pub(super) fn store_deletion_without_space(self: &Arc<Self>, offset: Offset, full: Error) -> Result<()> {
        if self.mode.has_reserve() {
            return Err(full);
        }
        if self.has_waiting_records_before(offset) {
            self.delete_all_segments()?;
            hooks::write_tail_before(self, offset)?;
            return self.delete_checked(offset);
        }
        // Recovery empties a log that ends below its start.
        if offset > self.marks().durable {
            self.locked(|_| self.check_writable().and_then(|()| self.write_or_clear_new_epochs()))?;
            self.flush_for(self.log_end())?;
        }

        self.locked_with_sealed(|writer| {
            self.check_changeable(writer)?;
            let segments = self.segments();
            let frees_segment = segments.floor_index(offset) > Some(0) || offset == self.log_end();
            if !self.recorder.has_state() && !frees_segment {
                return Err(full);
            }

            self.increment_log_start(writer, offset)?;
            if self.recorder.has_state() {
                match self.recorder.start_raised(self) {
                    Err(error) if error.is_disk_full() => {}
                    stored => return stored,
                }
            }

            self.settle_swap()?;
            self.delete_below_start(writer, &mut RetentionReport::default())?;
            self.sync_removal()?;
            if self.log_start_to_store(offset).is_none() {
                return Ok(());
            }

            match self.find_spare(segments.as_slice())? {
                Some(spare) => self.recorder.store_deletion_in(self, &spare, offset),
                None => self.recorder.store_deletion(self, offset),
            }
        })?;

        self.recorder.catch_up(self);
        self.locate_start()
    }

    /// Deletes the records of the segments, so that the waiting records can take their space.
    fn delete_all_segments(self: &Arc<Self>) -> Result<()> {
        self.delete_checked(self.log_end())?;

        self.locked_with_sealed(|writer| {
            self.check_changeable(writer)?;
            self.settle_swap()?;
            self.delete_below_start(writer, &mut RetentionReport::default())
        })
    }

    /// Returns whether the active segment has only deleted records, and is larger than the free disk space.
    pub(super) fn needs_space_of_active(&self) -> bool {
        let size = self.segments().active().map_or(0, |active| active.size());
        let is_deleted = size > 0 && self.marks().log_start == self.log_end();
        is_deleted && !self.mode.has_reserve() && self.has_less_space_than(size)
    }

    /// Rolls, so that the active segment can be deleted. Returns `false` if the deletion of the others must free space first.
    pub(super) fn roll_for_deletion(self: &Arc<Self>, writer: &mut Writer) -> Result<bool> {
        let can_wait = !self.mode.has_reserve() && self.segments().as_slice().len() > 1;
        let prepared = if self.syncs_before_roll() { self.write_or_clear_new_epochs() } else { Ok(()) };
        match prepared.and_then(|()| self.roll_as(writer, None, Sealed::Obsolete)) {
            Err(error) if error.is_disk_full() && can_wait => {
                self.background_errors.note("roll", Err::<(), _>(error));
                Ok(false)
            }
            rolled => rolled.map(|_| true),
        }
    }

    /// Works like [`new_segment`](Self::new_segment) after the sealed segment `obsolete`, even if the disk creates no file.
    pub(super) fn successor_of(&self, obsolete: &Segment, base: Offset) -> Result<Arc<Segment>> {
        self.adopt_new_segment(obsolete.create_successor(
            base,
            self.writable_segment_config(),
            self.clock.now_ms(),
        ))
    }

    /// Writes the snapshot at the segment `base` if its roll has left it out. Returns its bytes if the disk is still full.
    pub(super) fn restore_snapshot(&self, writer: &mut Writer, base: Offset) -> Result<Option<Vec<u8>>> {
        if writer.producers.is_empty() || writer.producers.snapshots().any(|offset| offset == base) {
            return Ok(None);
        }

        let first = self.segments().first_base().unwrap_or(base);
        let state = self.replay_producers(first, base..base, &mut ReplayWarnings::default())?;
        if state.is_empty() {
            return Ok(None);
        }

        let bytes = encode_snapshot(state.producers().into_iter().map(SnapshotEntry::from)).to_vec();
        match self.snapshots().write(base, &bytes, true) {
            Err(error) if error.is_disk_full() => return Ok(Some(bytes)),
            written => written?,
        }
        self.note_dir_change();
        self.sync_dir_changes()?;
        writer.producers.adopt_snapshot(&mut self.snapshots(), base)?;
        Ok(None)
    }

    /// Writes the snapshot at `offset` with the disk space of the `deleted` segments.
    pub(super) fn save_snapshot_in(
        &self,
        writer: &mut Writer,
        deleted: &[Arc<Segment>],
        offset: Offset,
        bytes: &[u8],
    ) -> Result<()> {
        let path = self.snapshots().path(offset, Suffix::None);
        match self.find_spare(deleted)? {
            Some(spare) => self.recycle(&spare, &path, bytes)?,
            None => self.backend.names().replace(&path, bytes)?,
        }
        writer.producers.adopt_snapshot(&mut self.snapshots(), offset).map(drop)
    }

    /// Returns an index file with a block, if one of `segments` awaits its removal and has one. Closes that segment.
    fn find_spare(&self, segments: &[Arc<Segment>]) -> Result<Option<PathBuf>> {
        for kind in [FileKind::TimeIndex, FileKind::OffsetIndex] {
            for segment in segments {
                let deleted = |kind| self.dir.join(file_name(segment.base_offset(), kind, Suffix::Deleted));
                let path = deleted(kind);
                if segment.path() == deleted(FileKind::Log)
                    && self.backend.names().stat(&path)?.is_some_and(|stat| stat.len > 0)
                {
                    // A reader must not use the new contents. It retries, because the segment has left the list.
                    segment.abandon();
                    return Ok(Some(path));
                }
            }
        }
        Ok(None)
    }

    /// Replaces the file at `path` atomically and durably, with the inode and the first block of the obsolete file `spare`.
    pub(super) fn recycle(&self, spare: &Path, path: &Path, contents: &[u8]) -> Result<()> {
        let names = self.backend.names();
        names.write(spare, contents, true)?;
        names.rename(spare, path)?;
        Ok(names.sync_dir(&self.dir)?)
    }
}
