//! The disk space that writers leave for compaction.
//!
//! A step of compaction frees a segment only after it has copied the records that it keeps. The appends of clients therefore
//! fail before the free space is smaller than the largest segment of a compacted log. That does not depend on the cleaner, so
//! it also holds after a failed round. On a small disk, such a log rolls early, which keeps that space small.
//!
//! The other logs of a data directory leave that space too, from the open of the compacted log or an append to it, until its
//! next complete round.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use kseg_format::{Batches, TopicPartition};
use kseg_io_backends::IoError;

use crate::error::Result;
use crate::kafka::partition::Log;
use crate::kafka::space_needs::{SpaceNeeds, TOMBSTONE_BYTES};
use crate::own_files::POSITIONS_TOPIC;
use crate::sync::{AtomicU64, Ordering};

/// A compacted segment is rolled or merged up to one part in this many of the free space.
pub const SEGMENTS_PER_FREE_SPACE: u64 = 8;
/// The smallest segment that is rolled for that reason.
const ROLL_BYTES_MIN: u64 = 1 << 20;
/// The smallest log that is rolled because another log lacks space. A roll takes some blocks too.
const FREEABLE_BYTES_MIN: u64 = 64 << 10;
/// The space for the new files of a step. XFS needs about 200 KiB to create one.
const FILES_BYTES: u64 = 256 << 10;
/// The most bytes that one log appends between two queries of the free space.
const CREDIT_MAX: u64 = 1 << 20;

/// A log's use of the space of its directory. The atomics are Relaxed, because a stale value only moves a query.
#[derive(Debug)]
pub(crate) struct Share {
    all: Arc<SpaceNeeds>,
    /// The bytes that the log may append before its next check. Concurrent appends can each take the same ones.
    credit: AtomicU64,
    /// The most space that writers leave for this log. It is limited while the log has a segment that never had room for a copy.
    need_max: AtomicU64,
}

impl Share {
    pub(crate) fn new(of_dir: Option<&Arc<SpaceNeeds>>) -> Share {
        let all = of_dir.cloned().unwrap_or_default();
        Share { all, credit: AtomicU64::new(0), need_max: AtomicU64::new(u64::MAX) }
    }

    /// Makes the other logs stop leaving space for `partition`, until its next append.
    pub(crate) fn release(&self, partition: &TopicPartition) {
        // The headroom would only add steps to a loom model.
        if !cfg!(loom) {
            self.credit.store(0, Ordering::Relaxed);
            self.all.set(partition, 0);
        }
    }

    fn grant(&self, credit: Option<u64>) {
        self.credit.store(credit.unwrap_or(0).min(CREDIT_MAX), Ordering::Relaxed);
        self.all.grant(credit);
    }
}

/// Returns whether all records of `batches` are tombstones, and fit into the space for those.
pub(crate) fn are_tombstones(batches: &[u8]) -> bool {
    let mut scratch = Vec::new();
    Batches::new(batches).all(|batch| {
        let records = batch.and_then(|batch| batch.records(&mut scratch, TOMBSTONE_BYTES as usize));
        records.is_ok_and(|mut records| records.all(|record| record.is_ok_and(|it| it.value().is_none())))
    })
}

impl Log {
    /// Makes writers leave space for the records that a compacted log has at its open, or at a change of its policy.
    pub(crate) fn reserve_for_compaction(&self) {
        if cfg!(loom) || !self.is_guarded() || self.size() == 0 {
            return;
        }
        let Some(free) = self.free_space() else { return };

        // No refusal of appends can make room for such a copy. Half of the space may do, if many records are obsolete.
        let share = &self.inner.headroom;
        if self.largest_segment() > free {
            share.need_max.store(ROLL_BYTES_MIN.max(free / 2), Ordering::Relaxed);
        }

        share.credit.store(0, Ordering::Relaxed);
        share.all.set(self.partition(), self.compaction_space());
    }

    /// Fails like a full disk if new records of `bytes` would take the space that compaction needs. May roll the log.
    ///
    /// `deletes_only` returns whether those records are tombstones. It is called only if space is short.
    #[inline(always)]
    pub(crate) fn claim_space(&self, bytes: usize, mut deletes_only: impl FnMut() -> bool) -> Result<()> {
        if cfg!(loom) {
            return Ok(());
        }

        let share = &self.inner.headroom;
        let bytes = bytes as u64;
        match share.credit.load(Ordering::Relaxed).checked_sub(bytes) {
            Some(rest) if share.all.take_credit(bytes) => {
                share.credit.store(rest, Ordering::Relaxed);
                Ok(())
            }
            _ => self.check_headroom(bytes, &mut deletes_only),
        }
    }

    #[cold]
    fn check_headroom(&self, bytes: u64, deletes_only: &mut dyn FnMut() -> bool) -> Result<()> {
        // A saved position lets a program delete records.
        if bytes == 0 || self.partition().topic == POSITIONS_TOPIC {
            return Ok(());
        }

        let share = &self.inner.headroom;
        let is_compacted = self.is_guarded();
        let is_limited = is_compacted || share.all.largest() > 0;
        let Some(free) = is_limited.then(|| self.free_space()).flatten() else {
            share.grant(Some(u64::MAX));
            return Ok(());
        };
        self.inner.check_usable()?;

        let own = if is_compacted { self.prepare_segment(bytes, free)? } else { 0 };
        let kept = own.max(share.all.largest());
        let needed = kept + bytes;
        if is_compacted && free < needed && deletes_only() && share.all.take_for_tombstones(bytes) {
            share.grant(None);
            share.all.set(self.partition(), own);
            return Ok(());
        }

        // Each appended byte can also enlarge the largest segment, and a store writes it twice.
        let spare = self.find_spare_space(free, needed, is_compacted)?;
        share.grant(spare.map(|spare| spare / 4));

        if spare.is_none() {
            let cause = format!(
                "the disk is too full, because compaction needs the last {kept} bytes to make room; \
                 if that frees too little, delete keys or other topics, or enlarge the disk"
            );
            let error = io::Error::new(ErrorKind::StorageFull, cause);
            return Err(IoError::new("write", self.dir(), error).into());
        }
        if is_compacted {
            share.all.set(self.partition(), own);
        }
        Ok(())
    }

    /// Rolls the active segment if `bytes` would make it too large for the disk. Returns the need of the log with those bytes.
    fn prepare_segment(&self, bytes: u64, free: u64) -> Result<u64> {
        if self.active_size()? + bytes > ROLL_BYTES_MIN.max(free / SEGMENTS_PER_FREE_SPACE) {
            self.roll_if_possible()?;
        }

        let need = space_to_copy(self.largest_segment().max(self.active_size()? + bytes));
        let need_max = &self.inner.headroom.need_max;
        if free / 2 >= need {
            need_max.store(u64::MAX, Ordering::Relaxed);
        }
        Ok(need.min(need_max.load(Ordering::Relaxed)))
    }

    /// Returns the free space beyond `needed`, after freeing what can be freed at once.
    fn find_spare_space(&self, free: u64, needed: u64, is_compacted: bool) -> Result<Option<u64>> {
        if free >= needed {
            return Ok(Some(free - needed));
        }

        // The roll returns preallocated space, and lets compaction reach the newest records.
        if is_compacted {
            self.roll_if_possible()?;
        }
        let free = self.inner.free_space_for(needed).unwrap_or(u64::MAX);
        Ok(free.checked_sub(needed))
    }

    fn roll_if_possible(&self) -> Result<()> {
        if self.active_size()? == 0 {
            return Ok(());
        }
        match self.roll(None) {
            Err(error) if !error.is_disk_full() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether writers leave space for the compaction of this log.
    fn is_guarded(&self) -> bool {
        self.config().cleanup_policy.compact && self.partition().topic != POSITIONS_TOPIC
    }

    fn free_space(&self) -> Option<u64> {
        self.inner.backend.names().available_space(self.dir())
    }

    fn largest_segment(&self) -> u64 {
        let segments = self.inner.segments();
        segments.as_slice().iter().map(|segment| segment.size()).max().unwrap_or(0)
    }

    /// Returns the free disk space that writers leave for one step of this log's compaction.
    #[doc(hidden)]
    pub fn compaction_space(&self) -> u64 {
        let need_max =
            if cfg!(loom) { u64::MAX } else { self.inner.headroom.need_max.load(Ordering::Relaxed) };
        space_to_copy(self.largest_segment()).min(need_max)
    }

    /// Returns whether the last append to this log or its directory has found too little space.
    #[doc(hidden)]
    pub fn awaits_compaction(&self) -> bool {
        !cfg!(loom) && self.inner.headroom.all.is_exhausted()
    }

    /// Rolls a compacted log while appends await compaction, so that a round reaches all of its records.
    ///
    /// # Errors
    /// Those of [`roll`](Self::roll), except for a full disk.
    #[doc(hidden)]
    pub fn roll_for_space(&self) -> Result<()> {
        if self.awaits_compaction() && self.is_guarded() && self.size() >= FREEABLE_BYTES_MIN {
            self.roll_if_possible()?;
        }
        Ok(())
    }
}

/// Returns the space to leave for the copy of a segment of `size` bytes, with its indexes, and for tombstones.
fn space_to_copy(size: u64) -> u64 {
    size + size / 16 + FILES_BYTES + TOMBSTONE_BYTES
}
