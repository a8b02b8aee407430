//! `kseg-needs`: the data that a log must keep for its producers and followers, also after a restart.
//!
//! The file is a [`SlotFile`] that exists only once there is such a need. `docs/on-disk-format.md` describes the format.

use std::path::Path;

use bytes::{Buf, BufMut};
use kseg_format::Offset;
use kseg_format::producer_snapshot::decode_snapshot;
use kseg_io_backends::Backend;
use kseg_io_backends::internal::{SlotFile, Slots};

use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::partition::snapshot_files::Snapshots;
use crate::kafka::partition::{Inner, Log, Writer};
use crate::kafka::producer::SnapshotStore;
use crate::own_files::NEEDS;

/// The contents of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The offset of the snapshot that is the only record of the producers in deleted segments.
    pub snapshot: Option<Offset>,
    /// See [`Log::keep_markers_from`].
    pub markers_from: Option<Offset>,
}

impl Needs {
    /// Reads the file in `dir`. If it is damaged, compaction keeps all markers until the caller sets their offset again.
    pub fn read(backend: &dyn Backend, dir: &Path) -> Result<Needs> {
        let damaged = Needs { snapshot: None, markers_from: Some(Offset::ZERO) };
        Ok(match SlotFile::read(backend.names(), &dir.join(NEEDS))? {
            Slots::Missing => Needs::default(),
            Slots::Record(record) => Needs::decode(&record).unwrap_or(damaged),
            Slots::Other(_) => damaged,
        })
    }

    fn decode(mut record: &[u8]) -> Option<Needs> {
        let mut offset = || Some(Some(record.try_get_i64().ok()?).filter(|&raw| raw >= 0).map(Offset::new));
        Some(Needs { snapshot: offset()?, markers_from: offset()? })
    }

    /// Returns the record of the file.
    pub fn encode(self) -> Vec<u8> {
        let mut record = Vec::new();
        for offset in [self.snapshot, self.markers_from] {
            record.put_i64(offset.map_or(-1, Offset::get));
        }
        record
    }

    /// Returns the offset of the needed snapshot, if neither it nor a later one up to `last_usable` is intact.
    ///
    /// `first` is the base offset of the segment that has the log start. An earlier snapshot is obsolete.
    pub fn lost_snapshot(
        self,
        backend: &dyn Backend,
        dir: &Path,
        first: Offset,
        last_usable: Offset,
    ) -> Result<Option<Offset>> {
        if self.snapshot != Some(first) {
            return Ok(None);
        }

        let mut snapshots = Snapshots::new(backend, dir);
        for offset in snapshots.list()? {
            if (first..=last_usable).contains(&offset) && decode_snapshot(&snapshots.read(offset)?).is_ok() {
                return Ok(None);
            }
        }
        Ok(Some(first))
    }
}

/// # Keeping records for followers
impl Log {
    /// Makes compaction keep the transaction markers and tombstones from `offset` on, however old they are. `None` lifts that.
    ///
    /// The first batch of each leader epoch keeps its header too.
    ///
    /// Every replica passes the lowest offset up to which any replica has committed records on disk, because each can become the
    /// leader. Otherwise, a follower that was away misses a marker, a tombstone or the start of an epoch. It then serves aborted,
    /// deleted or diverged records.
    ///
    /// The offset is stored. Setting or lowering it takes a sync. A power loss can take back a raise, which only keeps more records.
    ///
    /// # Errors
    /// [`Error::Io`] if the offset cannot be stored. It then applies until the log is closed, and the next call tries again.
    pub fn keep_markers_from(&self, offset: Option<Offset>) -> Result<()> {
        let log = &self.inner;
        let mut stored = log.needs.lock();
        log.rewrites.lock().markers_kept_from = offset;
        if stored.markers_from == offset {
            return Ok(());
        }

        let keeps_more = offset.is_some_and(|new| stored.markers_from.is_none_or(|old| new < old));
        let next = Needs { markers_from: offset, ..*stored };
        log.write_needs(&mut stored, next, keeps_more)
    }
}

impl Inner {
    /// Reads the file of a log that is being opened.
    pub(super) fn load_needs(&self) -> Result<Needs> {
        let needs = Needs::read(&*self.backend, &self.dir)?;
        *self.needs.lock() = needs;
        self.rewrites.lock().markers_kept_from = needs.markers_from;
        Ok(needs)
    }

    /// Returns whether the loss of the needed snapshot fails the open. A store has no idempotent producers.
    pub(super) fn guards_snapshot(&self) -> bool {
        self.recorder.knows_contents() && self.mode != Mode::Store
    }

    /// Records whether the producers need the snapshot at `first`, the base offset of the segment with the log start.
    ///
    /// Call it before the earlier segments are deleted. A full disk only leaves the log without that evidence.
    pub(super) fn need_snapshot_at(&self, writer: &Writer, first: Offset) -> Result<()> {
        let is_needed =
            self.guards_snapshot() && !writer.producers.is_empty() && self.has_producers_at(writer, first)?;
        if is_needed && self.needs.lock().snapshot != Some(first) {
            self.sync_snapshot(first)?;
            self.sync_dir_changes()?;
        }

        match self.set_needed_snapshot(is_needed.then_some(first)) {
            Err(error) if error.is_disk_full() => Ok(()),
            stored => stored,
        }
    }

    fn has_producers_at(&self, writer: &Writer, offset: Offset) -> Result<bool> {
        if !writer.producers.snapshots().any(|listed| listed == offset) {
            return Ok(false);
        }
        Ok(decode_snapshot(&self.snapshots().read(offset)?).is_ok_and(|producers| !producers.is_empty()))
    }

    /// Durably records which snapshot the producers need.
    pub(super) fn set_needed_snapshot(&self, snapshot: Option<Offset>) -> Result<()> {
        let mut stored = self.needs.lock();
        if stored.snapshot == snapshot {
            return Ok(());
        }
        // A concurrent sync of the snapshot may have failed.
        if self.fence.is_set() {
            return Err(self.fenced());
        }

        let next = Needs { snapshot, ..*stored };
        self.write_needs(&mut stored, next, true)
    }

    fn write_needs(&self, stored: &mut Needs, next: Needs, is_durable: bool) -> Result<()> {
        let mut file = SlotFile::new(self.backend.clone(), self.dir.join(NEEDS));
        if is_durable {
            file.store(&next.encode())?;
        } else {
            file.write(&next.encode())?;
        }

        *stored = next;
        Ok(())
    }

    /// Returns the error for the lost snapshot at `offset`.
    pub(super) fn snapshot_loss(&self, offset: Offset) -> Error {
        let cause = format!(
            "the producer snapshot at offset {offset} is lost or damaged, so a producer's retry could be stored twice; restore \
             it, or run `kseg repair` on this folder"
        );
        Error::Lost { path: self.dir.clone(), cause }
    }
}
