//! The records of a log that are durable in the journal and not yet in a segment.
//!
//! A log is its segments plus this tail. The tail holds the records of each commit as a small batch, which usually [has no
//! checksum](crate::files::chunk::bare). [`write_tail`](Inner::write_tail) builds larger ones from them. A batch leaves the tail only after the high watermark
//! has passed it, so a reader that misses it here finds it in a segment.
//!
//! The offsets of the tail follow those of the segments without a gap. If its write fails, it stays, and the log refuses
//! appends.
//!
//! | A tail is written | By |
//! |---|---|
//! | At 256 KiB, or when all tails use half of their memory limit | Background tasks |
//! | At the limit, if it is among the largest, or when the disk is almost full | The leader, before its entry |
//! | Before any other write to the segment, and by `flush_to_segments`, a backup, retention, compaction or shutdown | That call |
//! | At a checkpoint, which then syncs the logs and frees the entries | A background task |
//!
//! Lock order: `writing`, the log's writer lock, `blocks`, the log's marks.

mod merge;
#[cfg(test)]
#[cfg(not(loom))]
mod tests;

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::files::chunk::bare::seal;
use bytes::Bytes;
use kseg_format::{Batch, Batches, Offset};

use crate::error::Result;
use crate::kafka::dir_shared::health::offline_on_panic;
use crate::kafka::partition::Inner;
use crate::kafka::partition::deletion::deleted_part;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::read::Isolation;
use crate::sync::{AtomicBool, AtomicUsize, Mutex, MutexGuard, Ordering};

/// The range of [`Budget::block_bytes`]. A read searches one block.
pub(crate) const BLOCK_BYTES: Range<usize> = 512..16 << 10;

#[derive(Debug)]
pub(crate) struct Tail {
    blocks: Mutex<Blocks>,
    /// The size of the batches. It becomes 0 with Release after they are in the segments.
    size: AtomicUsize,
    /// Whether the last write failed. Relaxed: it only makes the next commit repeat that write.
    failed: AtomicBool,
    /// Whether the batches fill a loss that the manifest's file lacks. Relaxed: it is set before they are added.
    pub(crate) has_unstored_loss: AtomicBool,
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
    /// The size of the deleted records in the blocks.
    deleted: u64,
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

    /// Keeps the batches that have records below `offset`, and returns the others, if there are any.
    fn split_off(&mut self, offset: Offset) -> Option<Block> {
        debug_assert!(self.offsets.start < offset, "a tail has no empty blocks");
        if offset >= self.offsets.end {
            return None;
        }

        let mut walk = Batches::new(&self.bytes);
        let end = walk.by_ref().flatten().map(|batch| batch.next_offset()).find(|&end| end >= offset)?;
        let position = walk.position();
        if end == self.offsets.end {
            return None;
        }

        // Both parts share one allocation, which is freed with the later part.
        let allocated = std::mem::take(&mut self.allocated);
        let offsets = end..self.offsets.end;
        self.offsets.end = end;
        Some(Block { offsets, bytes: self.bytes.split_off(position), allocated, combine: self.combine })
    }
}

/// Returns the batches in `bytes`, which this process has built or verified.
fn batches(bytes: &[u8]) -> impl Iterator<Item = Batch<'_>> {
    Batches::new(bytes).map_while(Result::ok)
}

impl Blocks {
    /// Adds batches, and returns the number of bytes that it has allocated for them.
    #[inline]
    fn push(
        &mut self,
        offsets: Range<Offset>,
        parts: [&[u8]; 2],
        combine: Combine,
        budget: &Budget,
    ) -> usize {
        let len = parts[0].len() + parts[1].len();
        if combine != Combine::Freely {
            self.close_open();
            self.closed.push_back(Block::new(offsets, parts.concat().into(), combine));
            return len;
        }

        let mut allocated = 0;
        if self.open.capacity() - self.open.len() < len {
            self.close_open();
            // Later batches are likely to have this size too.
            let count = budget.block_bytes.load(Ordering::Relaxed) / len;
            self.open = Vec::with_capacity(count.max(1) * len);
            self.open_offsets.start = offsets.start;
            allocated = self.open.capacity();
        }

        parts.iter().for_each(|part| self.open.extend_from_slice(part));
        self.open_offsets.end = offsets.end;
        allocated
    }

    fn close_open(&mut self) {
        if self.open.is_empty() {
            return;
        }

        let allocated = self.open.capacity();
        let bytes = Bytes::from(std::mem::take(&mut self.open));
        let offsets = self.open_offsets.clone();
        self.closed.push_back(Block { offsets, bytes, allocated, combine: Combine::Freely });
    }

    /// Returns all batches. Later ones go into a new block.
    fn freeze(&mut self) -> Frozen {
        self.close_open();
        Frozen(self.closed.iter().map(|block| (block.clone(), OnceCell::new())).collect())
    }

    /// Returns the batches that have records below `offset`, and makes their end that of a block.
    fn freeze_before(&mut self, offset: Offset) -> Vec<Block> {
        self.close_open();
        let count = self.closed.partition_point(|block| block.offsets.start < offset);
        if let Some(last) = count.checked_sub(1)
            && let Some(rest) = self.closed[last].split_off(offset)
        {
            self.closed.insert(count, rest);
        }
        self.closed.range(..count).cloned().collect()
    }

    /// Returns the contents of the blocks from the one with `offset` on, or `None` if no block has that offset.
    fn from(&self, offset: Offset) -> Option<impl Iterator<Item = &[u8]>> {
        let first = self.closed.partition_point(|block| block.offsets.end <= offset);
        let has_offset = match self.closed.get(first) {
            Some(block) => block.offsets.contains(&offset),
            None => !self.open.is_empty() && self.open_offsets.contains(&offset),
        };

        let closed = self.closed.range(first..).map(|block| &block.bytes[..]);
        has_offset.then(|| closed.chain([&self.open[..]]))
    }

    /// Sets the size of the records below `start`.
    fn measure_deleted(&mut self, start: Offset) {
        let first = self.closed.partition_point(|block| block.offsets.end <= start);
        let mut deleted: u64 = self.closed.range(..first).map(|block| block.bytes.len() as u64).sum();

        let spanning = self.closed.get(first).map_or(&self.open[..], |block| &block.bytes);
        for batch in batches(spanning).take_while(|batch| batch.base_offset() < Some(start)) {
            if batch.last_offset() >= start {
                let mut sealed = batch.as_bytes().to_vec();
                seal(&mut sealed);
                deleted += batches(&sealed).find_map(|batch| deleted_part(&batch, start)).unwrap_or(0);
                break;
            }
            deleted += batch.size() as u64;
        }
        self.deleted = deleted;
    }

    /// Removes the closed blocks that end at or before `end`, and returns the size of their batches.
    fn remove_before(&mut self, end: Offset) -> usize {
        let count = self.closed.partition_point(|block| block.offsets.end <= end);
        let mut size = 0;
        let mut allocated = 0;
        for block in self.closed.drain(..count) {
            size += block.bytes.len();
            allocated += block.allocated;
        }

        self.free(allocated);
        size
    }

    fn free(&self, bytes: usize) {
        if let Some(budget) = &self.budget {
            let used = budget.used.fetch_sub(bytes, Ordering::Relaxed);
            debug_assert!(used >= bytes, "freed more than was allocated");
        }
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        let closed: usize = self.closed.iter().map(|block| block.allocated).sum();
        let allocated = closed + self.open.capacity();
        if allocated > 0 {
            self.free(allocated);
        }
    }
}

impl Tail {
    pub(crate) fn new() -> Tail {
        Tail {
            blocks: Mutex::default(),
            size: AtomicUsize::new(0),
            failed: AtomicBool::new(false),
            has_unstored_loss: AtomicBool::new(false),
            writing: Mutex::default(),
        }
    }

    /// Returns the size of the batches in bytes.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        self.size.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed) && self.size() > 0
    }

    /// Returns whether the tail must stay in its directory's list. Otherwise, the next push asks for a new entry.
    pub(crate) fn stays_listed(&self) -> bool {
        let mut blocks = self.blocks.lock();
        if self.size() == 0 {
            blocks.budget = None;
        }
        blocks.budget.is_some()
    }

    /// Adds the batch with `offset` to `out`, and later ones until it has about `size` bytes. Returns the offset after
    /// them, or `None` if the tail does not have `offset`.
    pub(crate) fn copy(&self, offset: Offset, size: usize, out: &mut Vec<u8>) -> Option<Offset> {
        let blocks = self.blocks.lock();
        let (mut end, start) = (offset, out.len());
        for batch in blocks.from(offset)?.flat_map(batches).skip_while(|batch| batch.last_offset() < offset) {
            out.extend_from_slice(batch.as_bytes());
            end = batch.next_offset();
            if out.len() >= size {
                break;
            }
        }
        drop(blocks);

        seal(&mut out[start..]);
        Some(end)
    }

    /// Notes that the records below `start` are deleted.
    pub(crate) fn measure_deleted(&self, start: Offset) {
        self.blocks.lock().measure_deleted(start);
    }

    /// Returns the current batches.
    pub(crate) fn freeze(&self) -> Frozen {
        self.blocks.lock().freeze()
    }

    /// Returns the current batches. No batch of a segment will span their end.
    pub(crate) fn cut(&self) -> Frozen {
        let mut blocks = self.blocks.lock();
        blocks.close_open();
        if let Some(last) = blocks.closed.back_mut()
            && last.combine == Combine::Freely
        {
            last.combine = Combine::NotWithLater;
        }
        blocks.freeze()
    }
}

/// The blocks of a tail at one moment. Each gets a copy with checksums when it is first read.
#[derive(Debug, Default)]
pub struct Frozen(Vec<(Block, OnceCell<Vec<u8>>)>);

impl Frozen {
    /// Returns the offset after the batches, if there are any.
    pub fn end(&self) -> Option<Offset> {
        self.0.last().map(|(last, _)| last.offsets.end)
    }

    /// Returns the batches that end at or after `offset`.
    pub fn batches_from(&self, offset: Offset) -> impl Iterator<Item = Batch<'_>> {
        let blocks = self.0.iter().filter(move |(block, _)| block.offsets.end > offset);
        let sealed = blocks.map(|(block, copy)| {
            copy.get_or_init(|| {
                let mut bytes = block.bytes.to_vec();
                seal(&mut bytes);
                bytes
            })
        });
        sealed.flat_map(|bytes| batches(bytes)).filter(move |batch| batch.last_offset() >= offset)
    }
}

impl Inner {
    /// Adds durable batches and makes them visible. Returns whether the caller must add the log to the directory's list.
    #[inline]
    pub(crate) fn push_tail(
        &self,
        budget: &Arc<Budget>,
        offsets: Range<Offset>,
        parts: [&[u8]; 2],
        combine: Combine,
    ) -> bool {
        let len = parts[0].len() + parts[1].len();
        assert!(len > 0, "a tail has no empty blocks");
        debug_assert_eq!(batches(&parts.concat()).last().map(|last| last.next_offset()), Some(offsets.end));

        let mut blocks = self.store.tail.blocks.lock();
        let is_new = blocks.budget.is_none();
        if is_new {
            blocks.budget = Some(Arc::clone(budget));
        }

        let allocated = blocks.push(offsets.clone(), parts, combine, budget);
        if allocated > 0 {
            budget.used.fetch_add(allocated, Ordering::Relaxed);
        }
        self.store.tail.size.store(self.store.tail.size() + len, Ordering::Release);

        let mut marks = self.marks.write();
        assert_eq!(offsets.start, marks.appended_end(), "the offsets of a tail are consecutive");
        debug_assert_eq!(
            offsets.start,
            marks.readable_end(Isolation::HighWatermark),
            "no record below a tail is hidden"
        );
        marks.tail_end = offsets.end;
        is_new
    }

    /// Writes the tail to the segments, without a sync. After an error, the rest stays in the tail.
    #[inline]
    pub(crate) fn write_tail(self: &Arc<Self>) -> Result<()> {
        let size = self.store.tail.size();
        if size == 0 {
            return Ok(());
        }

        self.check_space(size).inspect_err(|error| self.track_stall(&self.store.tail.failed, Some(error)))?;
        self.force_tail(Offset::new(i64::MAX))
    }

    /// Works like [`write_tail`](Self::write_tail), unless another thread is writing the tail. The log records an error.
    pub(crate) fn write_idle_tail(self: &Arc<Self>) {
        let size = self.store.tail.size();
        if size == 0 {
            return;
        }
        let Some(writing) = self.store.tail.writing.try_lock() else { return };

        match self.check_space(size) {
            Ok(()) => drop(self.write_locked_tail(&writing, Offset::new(i64::MAX))),
            Err(error) => self.track_stall(&self.store.tail.failed, Some(&error)),
        }
    }

    /// Works like [`write_tail`](Self::write_tail), but also tries on a full disk, and writes only the batches that have
    /// records below `offset`.
    pub(crate) fn force_tail(self: &Arc<Self>, offset: Offset) -> Result<()> {
        self.write_locked_tail(&self.store.tail.writing.lock(), offset)
    }

    fn write_locked_tail(self: &Arc<Self>, _writing: &MutexGuard<'_, ()>, offset: Offset) -> Result<()> {
        let mut blocks = self.store.tail.blocks.lock();
        let frozen = blocks.freeze_before(offset);
        let is_whole = frozen.len() == blocks.closed.len();
        let Some(end) = frozen.last().map(|last| last.offsets.end) else { return Ok(()) };
        let start = frozen[0].offsets.start;
        let budget = blocks.budget.clone().expect("a tail with batches is listed");
        blocks.written_from = self.marks().log_end.place;
        drop(blocks);

        let health = self.shared.as_ref().map(|shared| &shared.health);
        let written = self.store_losses();
        let written =
            written.and_then(|()| offline_on_panic(health, || self.append_combined(&frozen, &budget)));
        debug_assert!(written.is_err() || self.log_end() >= end, "the segments have all of the batches");
        if is_whole || written.is_err() {
            self.track_stall(&self.store.tail.failed, written.as_ref().err());
        }

        // A batch leaves the tail only after the high watermark has passed it.
        let visible_end = self.advance_high_watermark(end);
        if self.marks().deleted_before > start {
            self.locate_start_or_report();
        }

        let mut blocks = self.store.tail.blocks.lock();
        let size = self.store.tail.size() - blocks.remove_before(visible_end);
        blocks.measure_deleted(self.marks().deleted_before);
        blocks.written_from = None;
        if size == 0 {
            blocks.closed = VecDeque::new();
            self.marks.write().tail_end = Offset::ZERO;
        }
        self.store.tail.size.store(size, Ordering::Release);
        written
    }

    /// Syncs the manifest if it lacks a loss of the tail. A replay does not find a loss whose empty batches are in a segment.
    fn store_losses(&self) -> Result<()> {
        let is_due = &self.store.tail.has_unstored_loss;
        if is_due.load(Ordering::Relaxed)
            && let Some(dir) = &self.shared
        {
            dir.store.manifest.sync()?;
            is_due.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns the sizes of the segments and the tail together. A batch counts once, even while it is being written.
    pub(crate) fn sizes(&self) -> Sizes {
        let blocks = self.store.tail.blocks.lock();
        let marks = self.marks();
        let segments = self.segments();

        let segments_end = blocks.written_from.or(marks.log_end.place);
        let in_segments = segments_end.map_or_else(|| segments.size(), |end| segments.size_before(end));
        let total = in_segments + self.store.tail.size() as u64;

        let (deleted_batches, deleted_records) = self.deleted_size(&segments);
        let in_tail = if blocks.deleted > 0 { in_segments + blocks.deleted } else { 0 };
        let readable =
            total.saturating_sub(in_tail.max((deleted_batches + deleted_records).min(in_segments)));
        Sizes { end: marks.appended_end(), total, readable }
    }
}

/// The size of a log with its tail at one moment.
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
