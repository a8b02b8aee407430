//! The blocks of an index file that are in memory.
//!
//! A block is added through a shared reference and removed through an exclusive one. A lookup under the shared index lock
//! therefore needs no other synchronization.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::sync::real::{AtomicU32, AtomicUsize, OnceLock};
use crate::sync::{Ordering, ProcessLocal};

/// The size of a block in bytes. It is a multiple of both entry sizes, so no entry spans two blocks.
pub(crate) const BLOCK_LEN: usize = 3072;
pub(super) const WORD_LEN: usize = 4;

/// The number of blocks in the process, except one for each index. Relaxed: it publishes no other data.
static CACHED: ProcessLocal<Arc<AtomicUsize>> = ProcessLocal::new(Arc::default);

/// Returns the memory that counts against the limit of the cache.
pub(crate) fn cached_bytes() -> usize {
    CACHED.get().load(Ordering::Relaxed) * BLOCK_LEN
}

/// A part of an index file. Its words are Relaxed, because the entry count publishes them.
pub(super) struct Block(Box<[AtomicU32]>);

impl Block {
    /// Drops words or adds zeros, so that the block has `len` bytes.
    fn resize(&mut self, len: usize) {
        let mut words = std::mem::take(&mut self.0).into_vec();
        words.resize_with(len / WORD_LEN, AtomicU32::default);
        self.0 = words.into_boxed_slice();
    }

    /// Loads the bytes at position `at` of the file.
    #[inline(always)]
    pub(super) fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        for (chunk, word) in bytes.as_chunks_mut().0.iter_mut().zip(self.words(at, N)) {
            *chunk = word.load(Ordering::Relaxed).to_be_bytes();
        }
        bytes
    }

    /// Stores whole words at position `at` of the file.
    #[inline]
    fn store(&self, at: usize, bytes: &[u8]) {
        for (chunk, word) in bytes.as_chunks().0.iter().zip(self.words(at, bytes.len())) {
            word.store(u32::from_be_bytes(*chunk), Ordering::Relaxed);
        }
    }

    #[inline(always)]
    fn words(&self, at: usize, len: usize) -> &[AtomicU32] {
        &self.0[at % BLOCK_LEN / WORD_LEN..][..len / WORD_LEN]
    }
}

/// A table with a slot for each block of an index.
pub(super) struct Blocks {
    slots: Vec<OnceLock<Block>>,
    /// The bytes that the blocks cover. The last block can be short, so that a small index takes little memory.
    len: usize,
    /// The number of filled slots. Relaxed: it publishes no other data.
    filled: AtomicUsize,
    /// The value of [`CACHED`] for the process that created the table.
    cached: Arc<AtomicUsize>,
}

impl Blocks {
    /// Creates a table of empty slots for `len` bytes.
    pub(super) fn new(len: usize) -> Blocks {
        let cached = Arc::clone(&CACHED.get());
        let mut blocks = Blocks { slots: Vec::new(), len: 0, filled: AtomicUsize::new(0), cached };
        blocks.resize(len);
        blocks
    }

    /// Adds or removes slots, so that they cover `len` bytes.
    pub(super) fn resize(&mut self, len: usize) {
        let count = len.div_ceil(BLOCK_LEN);
        self.remove(count..self.slots.len());
        self.slots.truncate(count);

        self.len = len;
        let last_len = self.block_len(self.slots.len().saturating_sub(1));
        if let Some(last) = self.slots.last_mut().and_then(OnceLock::get_mut) {
            last.resize(last_len);
        }

        self.slots.reserve_exact(count - self.slots.len());
        self.slots.resize_with(count, OnceLock::new);
        self.slots.shrink_to_fit();
    }

    fn block_len(&self, slot: usize) -> usize {
        BLOCK_LEN.min(self.len - slot * BLOCK_LEN)
    }

    /// Returns the block that contains position `at`, if it is in memory.
    #[inline(always)]
    pub(super) fn get(&self, at: usize) -> Option<&Block> {
        self.slots[at / BLOCK_LEN].get()
    }

    /// Adds the block that contains position `at` and starts with `bytes`, unless another thread has added it.
    #[cold]
    pub(super) fn insert(&self, at: usize, bytes: &[u8]) -> &Block {
        self.slots[at / BLOCK_LEN].get_or_init(|| {
            if self.filled.fetch_add(1, Ordering::Relaxed) > 0 {
                self.cached.fetch_add(1, Ordering::Relaxed);
            }

            let mut block = Block(Box::default());
            block.resize(self.block_len(at / BLOCK_LEN));
            block.store(0, bytes);
            block
        })
    }

    /// Stores one entry. Its block must be in memory, unless the entry starts it.
    #[inline]
    pub(super) fn store(&self, at: usize, entry: &[u8]) {
        if let Some(block) = self.get(at) {
            return block.store(at, entry);
        }

        assert!(at.is_multiple_of(BLOCK_LEN), "the last block of an index stays in memory");
        self.insert(at, entry);
    }

    /// Frees the blocks before the one that contains position `at`.
    pub(super) fn evict_before(&mut self, at: usize) {
        self.remove(0..at / BLOCK_LEN);
    }

    fn remove(&mut self, slots: Range<usize>) {
        let removed = slots.filter_map(|slot| self.slots[slot].take()).count();

        let before = self.filled.fetch_sub(removed, Ordering::Relaxed);
        self.cached.fetch_sub(removed.min(before.saturating_sub(1)), Ordering::Relaxed);
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        self.remove(0..self.slots.len());
    }
}

impl fmt::Debug for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blocks").field("slots", &self.slots.len()).field("filled", &self.filled).finish()
    }
}
