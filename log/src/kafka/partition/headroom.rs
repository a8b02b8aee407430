//! The disk space that writers leave for compaction.
//!
//! A step of compaction frees a segment only after it has copied the records that it keeps. The appends of clients therefore
//! fail before the free space is smaller than the largest segment of a compacted log. That does not depend on the cleaner, so
//! it also holds after a failed round. On a small disk, such a log rolls early, which keeps that space small.
//!
//! The other logs of a data directory leave that space too, from an append to the compacted log until its next complete round.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_io_backends::IoError;

use crate::error::Result;
use crate::kafka::partition::Log;
use crate::own_files::POSITIONS_TOPIC;
use crate::sync::{AtomicBool, AtomicI64, AtomicU64, Mutex, Ordering};

/// A compacted segment is rolled or merged up to one part in this many of the free space.
pub const SEGMENTS_PER_FREE_SPACE: u64 = 8;
/// The smallest segment that is rolled for that reason.
const ROLL_BYTES_MIN: u64 = 1 << 20;
/// The space for the new files of a step. XFS needs about 200 KiB to create one.
const FILES_BYTES: u64 = 256 << 10;
/// The most bytes that one log, and all logs together, append between two queries of the free space.
const OWN_CREDIT_MAX: u64 = 1 << 20;
const SHARED_CREDIT_MAX: u64 = 4 << 20;

/// The space that the logs of one directory leave. The atomics are Relaxed, because a stale value only moves a query.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    /// The space for each compacted log that has new records, and the largest of those values.
    needs: Mutex<BTreeMap<TopicPartition, u64>>,
    kept: AtomicU64,
    credit: AtomicI64,
    /// Whether the last query has refused an append.
    is_exhausted: AtomicBool,
}

/// A log's use of the headroom.
#[derive(Debug)]
pub(crate) struct Share {
    all: Arc<Headroom>,
    /// The bytes that the log may append before its next check. Concurrent appends can each take the same ones.
    credit: AtomicU64,
}

impl Share {
    pub(crate) fn new(of_dir: Option<&Arc<Headroom>>) -> Share {
        Share { all: of_dir.cloned().unwrap_or_default(), credit: AtomicU64::new(0) }
    }

    /// Makes the other logs stop leaving space for `partition`, until its next append.
    pub(crate) fn release(&self, partition: &TopicPartition) {
        // The headroom would only add steps to a loom model.
        if !cfg!(loom) {
            self.credit.store(0, Ordering::Relaxed);
            self.all.set_need(partition, 0);
        }
    }
}

impl Headroom {
    fn set_need(&self, partition: &TopicPartition, bytes: u64) {
        let mut needs = self.needs.lock();
        let earlier = match (needs.get_mut(partition), bytes) {
            (_, 0) => needs.remove(partition),
            (Some(need), _) => Some(std::mem::replace(need, bytes)),
            (None, _) => needs.insert(partition.clone(), bytes),
        };

        let kept = self.kept.load(Ordering::Relaxed);
        let has_shrunk = earlier == Some(kept) && bytes < kept;
        let largest = if has_shrunk { needs.values().copied().max().unwrap_or(0) } else { kept.max(bytes) };
        self.kept.store(largest, Ordering::Relaxed);
    }

    #[inline]
    fn take_credit(&self, bytes: u64) -> bool {
        let bytes = bytes.cast_signed();
        self.kept.load(Ordering::Relaxed) == 0 || self.credit.fetch_sub(bytes, Ordering::Relaxed) >= bytes
    }
}

impl Log {
    /// Fails like a full disk if new records of `bytes` would take the space that compaction needs. May roll the log.
    #[inline(always)]
    pub(crate) fn claim_space(&self, bytes: usize) -> Result<()> {
        if cfg!(loom) {
            return Ok(());
        }

        let (share, bytes) = (&self.inner.headroom, bytes as u64);
        match share.credit.load(Ordering::Relaxed).checked_sub(bytes) {
            Some(rest) if share.all.take_credit(bytes) => {
                share.credit.store(rest, Ordering::Relaxed);
                Ok(())
            }
            _ => self.check_headroom(bytes),
        }
    }

    #[cold]
    fn check_headroom(&self, bytes: u64) -> Result<()> {
        let Share { all, credit } = &self.inner.headroom;
        // A saved position lets a program delete records.
        if bytes == 0 || self.partition().topic == POSITIONS_TOPIC {
            return Ok(());
        }

        let is_compacted = self.config().cleanup_policy.compact;
        let is_guarded = is_compacted || all.kept.load(Ordering::Relaxed) > 0;
        let Some(free) = is_guarded.then(|| self.free_space()).flatten() else {
            credit.store(OWN_CREDIT_MAX, Ordering::Relaxed);
            all.credit.store(SHARED_CREDIT_MAX.cast_signed(), Ordering::Relaxed);
            return Ok(());
        };
        self.inner.check_usable()?;

        if is_compacted && self.active_size()? + bytes > ROLL_BYTES_MIN.max(free / SEGMENTS_PER_FREE_SPACE) {
            self.roll_if_possible()?;
        }
        let own = if is_compacted { self.space_to_compact(self.active_size()? + bytes) } else { 0 };
        let kept = own.max(all.kept.load(Ordering::Relaxed));
        let spare = self.find_spare_space(free, kept + bytes, is_compacted)?;

        // Each appended byte can also enlarge the largest segment, and a store writes it twice.
        let granted = spare.unwrap_or(0) / 4;
        credit.store(granted.min(OWN_CREDIT_MAX), Ordering::Relaxed);
        all.credit.store(granted.min(SHARED_CREDIT_MAX).cast_signed(), Ordering::Relaxed);
        all.is_exhausted.store(spare.is_none(), Ordering::Relaxed);

        if spare.is_none() {
            let cause =
                format!("the disk is too full, because compaction needs the last {kept} bytes to make room");
            return Err(
                IoError::new("write", self.dir(), io::Error::new(ErrorKind::StorageFull, cause)).into()
            );
        }
        if is_compacted {
            all.set_need(self.partition(), own);
        }
        Ok(())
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

    fn free_space(&self) -> Option<u64> {
        self.inner.backend.names().available_space(self.dir())
    }

    /// Returns the most space that a step of compaction takes, if the active segment has `active_size` bytes.
    fn space_to_compact(&self, active_size: u64) -> u64 {
        let segments = self.inner.segments();
        let largest = segments.as_slice().iter().map(|segment| segment.size()).fold(active_size, u64::max);
        // The copy also has indexes.
        largest + largest / 16 + FILES_BYTES
    }

    /// Returns the free disk space that compaction of this log needs for one step.
    #[doc(hidden)]
    pub fn compaction_space(&self) -> u64 {
        self.space_to_compact(0)
    }

    /// Returns whether the last append to this log or its directory was refused to leave that space.
    #[doc(hidden)]
    pub fn awaits_compaction(&self) -> bool {
        !cfg!(loom) && self.inner.headroom.all.is_exhausted.load(Ordering::Relaxed)
    }
}
