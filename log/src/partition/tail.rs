//! The records of a log that are durable in the journal and not yet in a segment.
//!
//! A log is its segments plus this tail. The tail holds the small batches of the commits, as the journal does, and
//! [`write_tail`](Inner::write_tail) combines them into larger ones. A batch leaves the tail only after the high watermark
//! has passed it, so a reader that misses it here finds it in a segment.
//!
//! Lock order: `writing`, the log's writer lock, `blocks`, the log's marks.

mod merge;
pub(crate) mod recut;

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Batch, Batches, Offset};
use kseg_io_backends::IoError;

use crate::error::Result;
use crate::partition::dir_health::offline_on_panic;
use crate::partition::marks::LogPosition;
use crate::partition::{Inner, Log};
use crate::sync::{AtomicBool, AtomicUsize, Mutex, Ordering};

/// The range of [`Budget::block_bytes`]. A read searches one block.
pub(crate) const BLOCK_BYTES: Range<usize> = 512..16 << 10;

#[derive(Debug)]
pub(crate) struct Tail {
    blocks: Mutex<Blocks>,
    /// The size of the batches. It becomes 0 with Release after they are in the segments.
    size: AtomicUsize,
    /// Whether the last write failed. Relaxed: it only makes the next commit repeat that write.
    failed: AtomicBool,
    /// Held while the batches are written.
    writing: Mutex<()>,
}

/// The settings and the memory that the tails of a directory share.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The bytes that are allocated. Relaxed: it publishes no other data.
    pub(crate) used: AtomicUsize,
    /// The size of a new block, unless one batch is larger. Relaxed: only commits use it.
    pub(crate) block_bytes: AtomicUsize,
    /// The size limit of a combined batch. Relaxed: it is set before the first commit.
    pub(crate) batch_bytes: AtomicUsize,
}

impl Budget {
    pub(crate) fn new() -> Budget {
        Budget {
            used: AtomicUsize::new(0),
            block_bytes: AtomicUsize::new(BLOCK_BYTES.start),
            batch_bytes: AtomicUsize::new(64 << 10),
        }
    }
}

#[derive(Debug, Default)]
struct Blocks {
    closed: VecDeque<Block>,
    open: Vec<u8>,
    open_offsets: Range<Offset>,
    /// The end of the segments before the running write. Later bytes are copies of those in the blocks.
    written_from: Option<LogPosition>,
    /// Set while the directory has this tail in its list.
    budget: Option<Arc<Budget>>,
}

/// Consecutive batches.
#[derive(Clone, Debug)]
pub(crate) struct Block {
    offsets: Range<Offset>,
    bytes: Bytes,
    allocated: usize,
    combine: Combine,
}

/// The batches with which those of a block may be combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Combine {
    Freely,
    /// No batch of a segment may span the end of the block.
    NotWithLater,
    /// The batches were in a segment before a power loss, and must return unchanged.
    Never,
}

impl Block {
    pub(crate) fn new(offsets: Range<Offset>, bytes: Bytes, combine: Combine) -> Block {
        Block { offsets, allocated: bytes.len(), bytes, combine }
    }
}

/// Returns the batches in `bytes`, which this process has built or verified.
fn batches(bytes: &[u8]) -> impl Iterator<Item = Batch<'_>> {
    Batches::new(bytes).map_while(Result::ok)
}

impl Blocks {
    fn close_open(&mut self) {
        if !self.open.is_empty() {
            let (offsets, allocated) = (self.open_offsets.clone(), self.open.capacity());
            let bytes = Bytes::from(std::mem::take(&mut self.open));
            self.closed.push_back(Block { offsets, bytes, allocated, combine: Combine::Freely });
        }
    }

    /// Returns the contents of the blocks from the one with `offset` on, or `None` if no block has that offset.
    fn from(&self, offset: Offset) -> Option<impl Iterator<Item = &[u8]>> {
        let first = self.closed.partition_point(|block| block.offsets.end <= offset);
        let open = (!self.open.is_empty()).then_some(&self.open_offsets);
        self.closed
            .get(first)
            .map(|block| &block.offsets)
            .or(open)
            .filter(|range| range.contains(&offset))?;
        Some(self.closed.range(first..).map(|block| &block.bytes[..]).chain([&self.open[..]]))
    }

    fn free(&self, bytes: usize) {
        self.budget.iter().for_each(|budget| _ = budget.used.fetch_sub(bytes, Ordering::Relaxed));
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        let allocated = self.open.capacity() + self.closed.iter().map(|block| block.allocated).sum::<usize>();
        if allocated > 0 {
            self.free(allocated);
        }
    }
}

impl Tail {
    pub(crate) fn new() -> Tail {
        let (blocks, writing) = Default::default();
        Tail { blocks, size: AtomicUsize::new(0), failed: AtomicBool::new(false), writing }
    }

    /// Returns the size of the batches in bytes.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        self.size.load(Ordering::Acquire)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed) && self.size() > 0
    }

    /// Returns whether the tail must stay in its directory's list. Otherwise, the next push asks for a new entry.
    pub(crate) fn stays_listed(&self) -> bool {
        let mut blocks = self.blocks.lock();
        blocks.budget.take_if(|_| self.size() == 0);
        blocks.budget.is_some()
    }

    /// Adds the batch with `offset` to `out`, and later ones until it has about `size` bytes. Returns the offset after
    /// them, or `None` if the tail does not have `offset`.
    pub(crate) fn copy(&self, offset: Offset, size: usize, out: &mut Vec<u8>) -> Option<Offset> {
        let (blocks, mut end) = (self.blocks.lock(), offset);
        for batch in blocks.from(offset)?.flat_map(batches).skip_while(|batch| batch.last_offset() < offset) {
            out.extend_from_slice(batch.as_bytes());
            end = batch.next_offset();
            if out.len() >= size {
                break;
            }
        }
        Some(end)
    }

    /// Returns the current batches. With `is_boundary`, no batch of a segment will span their end.
    pub(crate) fn freeze(&self, is_boundary: bool) -> Frozen {
        let mut blocks = self.blocks.lock();
        blocks.close_open();
        let last = blocks.closed.back_mut().filter(|last| is_boundary && last.combine == Combine::Freely);
        last.into_iter().for_each(|last| last.combine = Combine::NotWithLater);
        Frozen(blocks.closed.iter().cloned().collect())
    }
}

/// The batches of a tail at one moment. Not part of the stable API.
#[derive(Debug, Default)]
pub struct Frozen(Vec<Block>);

impl Frozen {
    /// Returns the offset after the batches, if there are any.
    pub fn end(&self) -> Option<Offset> {
        self.0.last().map(|last| last.offsets.end)
    }

    /// Returns the batches that end at or after `offset`.
    pub fn batches_from(&self, offset: Offset) -> impl Iterator<Item = Batch<'_>> {
        self.0
            .iter()
            .flat_map(|block| batches(&block.bytes))
            .filter(move |batch| batch.last_offset() >= offset)
    }
}

impl Inner {
    /// Adds durable batches and makes them visible. Returns whether the caller must add the log to the directory's list.
    #[inline]
    pub(crate) fn push_tail(
        &self,
        budget: &Arc<Budget>,
        offsets: Range<Offset>,
        bytes: &[u8],
        combine: Combine,
    ) -> bool {
        let mut blocks = self.tail.blocks.lock();
        let (size, is_new) = (self.tail.size(), blocks.budget.is_none());
        if is_new {
            blocks.budget = Some(Arc::clone(budget));
        }
        if combine != Combine::Freely {
            blocks.close_open();
            blocks.closed.push_back(Block::new(offsets.clone(), Bytes::copy_from_slice(bytes), combine));
            budget.used.fetch_add(bytes.len(), Ordering::Relaxed);
        } else {
            if blocks.open.capacity() - blocks.open.len() < bytes.len() {
                blocks.close_open();
                let capacity = budget.block_bytes.load(Ordering::Relaxed);
                // Later batches are likely to have this size too.
                blocks.open = Vec::with_capacity((capacity - capacity % bytes.len()).max(bytes.len()));
                blocks.open_offsets.start = offsets.start;
                budget.used.fetch_add(blocks.open.capacity(), Ordering::Relaxed);
            }
            blocks.open.extend_from_slice(bytes);
            blocks.open_offsets.end = offsets.end;
        }
        self.tail.size.store(size + bytes.len(), Ordering::Release);
        self.marks.write().tail_end = offsets.end;
        is_new
    }

    /// Writes the tail to the segments, without a sync. After an error, the rest stays in the tail.
    #[inline]
    pub(crate) fn write_tail(self: &Arc<Self>) -> Result<()> {
        match self.tail.size() {
            0 => Ok(()),
            size => {
                self.check_space(size)
                    .inspect_err(|error| self.track_stall(&self.tail.failed, Some(error)))?;
                self.force_tail()
            }
        }
    }

    /// Fails if the disk is too full for `size` bytes. A write that is bound to fail could use up a store's reserve.
    pub(crate) fn check_space(&self, size: usize) -> Result<()> {
        match self.backend.names().available_space(&self.dir) {
            Some(free) if free < size as u64 => {
                Err(IoError::new("write", &self.dir, ErrorKind::StorageFull.into()).into())
            }
            _ => Ok(()),
        }
    }

    /// Works like [`write_tail`](Self::write_tail), but also tries on a full disk.
    pub(crate) fn force_tail(self: &Arc<Self>) -> Result<()> {
        let _writing = self.tail.writing.lock();
        let (frozen, mut blocks) = (self.tail.freeze(false), self.tail.blocks.lock());
        let (Some(end), Some(budget)) = (frozen.end(), blocks.budget.clone()) else { return Ok(()) };
        blocks.written_from = self.marks().log_end.place;
        drop(blocks);
        let written = offline_on_panic(self.health.as_deref(), || self.append_combined(&frozen.0, &budget));
        self.track_stall(&self.tail.failed, written.as_ref().err());
        let stored = self.advance_high_watermark(end);
        let mut blocks = self.tail.blocks.lock();
        let mut size = self.tail.size();
        let (count, mut allocated) = (blocks.closed.partition_point(|block| block.offsets.end <= stored), 0);
        for block in blocks.closed.drain(..count) {
            (size, allocated) = (size - block.bytes.len(), allocated + block.allocated);
        }
        blocks.free(allocated);
        blocks.written_from = None;
        if size == 0 {
            blocks.closed = VecDeque::new();
            self.marks.write().tail_end = Offset::ZERO;
        }
        self.tail.size.store(size, Ordering::Release);
        written
    }
}

/// The size of a log with its tail at one moment. Not part of the stable API.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Sizes {
    /// The offset after the batches that were counted.
    pub end: Offset,
    /// The size in bytes.
    pub total: u64,
    /// The size without deleted records, even if they were combined with later ones.
    pub readable: u64,
}

/// Calls for `kseg-store`, whose logs have tails. Not part of the stable API.
#[doc(hidden)]
impl Log {
    /// Returns the offset after the last record in the segments or the tail.
    pub fn appended_end(&self) -> Offset {
        self.inner.marks.read().appended_end()
    }

    /// Returns the offset at which a record reader with `isolation` stops.
    pub fn readable_end(&self, isolation: crate::partition::read::Isolation) -> Offset {
        self.inner.marks.read().readable_end(isolation)
    }

    /// Returns a number that changes with the configuration.
    #[inline]
    pub fn config_version(&self) -> u64 {
        self.inner.config.version()
    }

    /// Returns the size of the batches that wait for their segment.
    pub fn tail_size(&self) -> u64 {
        self.inner.tail.size() as u64
    }

    /// Returns the sizes of the segments and the tail together. A batch counts once, even while it is being written.
    pub fn sizes(&self) -> Sizes {
        let blocks = self.inner.tail.blocks.lock();
        let (marks, segments) = (self.inner.marks(), self.inner.segments());
        let end = blocks.written_from.or(marks.log_end.place);
        let total = end.map_or_else(|| segments.size(), |end| segments.size_before(end)) + self.tail_size();
        let (batches, records) = self.inner.deleted_size(&segments);
        let readable = total.saturating_sub(batches + records);
        Sizes { end: marks.appended_end(), total, readable }
    }

    /// Writes those batches, without a sync.
    pub fn write_tail(&self) -> Result<()> {
        self.inner.write_tail()
    }

    /// Returns those batches, and makes their end a batch boundary in the segments. Does no I/O.
    pub fn cut_tail(&self) -> Frozen {
        if self.inner.tail.size() == 0 { Frozen::default() } else { self.inner.tail.freeze(true) }
    }

    /// Works like [`flush`](Self::flush), but succeeds if a tail that cannot be written leaves the log usable.
    pub fn ensure_durable(&self) -> Result<()> {
        let written = self.inner.write_tail();
        self.inner.flush_for(self.log_end_offset())?;
        written.or_else(|_| self.check_usable())
    }
}
