//! The access of `kseg-repair` to an open log. The order of the log's locks stays in this crate.

use std::ops::Range;
use std::sync::Arc;

use kseg_format::{Offset, Uuid};
use kseg_io_backends::{IoError, Op, OpenHow};
use kseg_segment::Segment;

use crate::error::{Error, Result};
use crate::kafka::partition::{Inner, Log};
use crate::sync::MutexGuard;

/// An open log, for the repair of its segments.
#[derive(Clone, Copy, Debug)]
pub struct RepairLog<'a>(pub &'a Log);

/// A guard during which no sealed segment is removed, truncated or replaced. Appends and rolls continue.
pub struct RepairLock<'a> {
    log: &'a Inner,
    _sealed: MutexGuard<'a, ()>,
}

impl<'a> RepairLog<'a> {
    /// Waits for the running change of sealed segments, and excludes later ones.
    pub fn lock(self) -> RepairLock<'a> {
        RepairLock { log: &self.0.inner, _sealed: self.0.inner.sealed.lock() }
    }

    /// Returns whether `segment` still belongs to the log.
    pub fn has(self, segment: &Arc<Segment>) -> bool {
        let segments = self.0.inner.segments();
        segments.get(segment.base_offset()).is_some_and(|listed| Arc::ptr_eq(listed, segment))
    }

    /// Prepares for a change of the folder. Fails if the log is closed, or takes no appends until it is reopened.
    pub fn begin_change(self) -> Result<()> {
        self.0.inner.check_usable()?;
        self.0.inner.note_dir_change();
        self.0.inner.shared.as_ref().map_or(Ok(()), |dir| dir.begin_changes())
    }

    /// Durably records the loss of those `offsets` that are not deleted. On a full disk, a later checkpoint stores it.
    pub fn accept_loss(self, offsets: Range<Offset>) -> Result<()> {
        let log = &self.0.inner;
        let offsets = offsets.start.max(self.0.readable_start())..offsets.end;
        let Some(shared) = log.shared.as_ref().filter(|_| !offsets.is_empty()) else { return Ok(()) };

        if let Some(claim) = log.recorder.claim() {
            claim.accept_loss(log, offsets);
        }
        log.track_health(shared.store.manifest.sync_if_space())
    }

    /// Makes the accepted losses durable. Fails on a full disk.
    pub fn sync_losses(self) -> Result<()> {
        self.0.inner.shared.as_ref().map_or(Ok(()), |shared| shared.store.manifest.sync())
    }

    /// Gives a missing or shortened file its former length, so that `segment` can be sealed and flushed.
    ///
    /// If the log's folder is missing, `restore_folder` gets the topic id and creates it.
    pub fn restore_length(
        self,
        segment: &Segment,
        restore_folder: impl FnOnce(Option<Uuid>) -> Result<()>,
    ) -> Result<()> {
        let log = &self.0.inner;
        let names = log.backend.names();

        log.locked(|_| {
            log.check_writable()?;
            if names.stat(&log.dir)?.is_none() {
                let dir = log.shared.as_ref();
                restore_folder(
                    dir.and_then(|dir| dir.store.manifest.read(|all| all.id_of_open(&log.partition))),
                )?;
                log.write_epochs()?;
            }
            write_out(log, segment)?;

            let path = segment.path();
            let len = segment.size();
            if names.stat(&path)?.is_none_or(|stat| stat.len < len) {
                let file = log.backend.open(&path, OpenHow::Create)?;
                file.submit(Op::SetLen { len }).wait().result?;
                file.submit(Op::Flush { metadata: true }).wait().result?;
                names.sync_dir(&log.dir)?;
            }
            Ok(())
        })
    }

    /// Finds the position of the log start again, after its segment may have been replaced.
    pub fn locate_start(self) {
        self.0.inner.locate_start_or_report();
    }

    /// Converts the error of a segment of this log.
    pub fn segment_error(self, error: kseg_segment::Error) -> Error {
        self.0.inner.wrap(error)
    }

    /// Converts the error of a sync, and takes the data directory offline if the device has failed.
    pub fn check_sync(self, synced: Result<(), IoError>) -> Result<()> {
        self.0.inner.track_health(synced.map_err(Error::from))
    }
}

impl RepairLock<'_> {
    /// Returns the segment that has `offset`, or else the first one, and all later ones.
    pub fn segments_from(&self, offset: Offset) -> Vec<Arc<Segment>> {
        let segments = self.log.segments();
        segments.as_slice()[segments.floor_index(offset).unwrap_or(0)..].to_vec()
    }

    /// Completes the queued writes of `segment`. Returns its size, and the offset at which it should end.
    pub fn write_out(&self, segment: &Segment) -> Result<(u64, Offset)> {
        let log = self.log;
        log.locked(|_| {
            log.check_writable()?;
            write_out(log, segment)?;

            let next = log.segments().above(segment.base_offset()).first().map(|next| next.base_offset());
            Ok((segment.size(), next.unwrap_or(log.log_end())))
        })
    }
}

fn write_out(log: &Inner, segment: &Segment) -> Result<()> {
    if !segment.is_open() {
        return Ok(());
    }
    log.fence_on(segment.write_out().map_err(|error| log.wrap(error)))
}

impl std::fmt::Debug for RepairLock<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RepairLock").field(&self.log.dir).finish()
    }
}
