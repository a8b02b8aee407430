//! Storage for index entries, shared between one writer and many readers.
//!
//! Readers cannot hold a `&[u8]` while the writer holds a `&mut [u8]`. A region is therefore accessed through
//! `&self`, in atomic 4-byte words. Every field of an index entry consists of whole words.

use std::convert::Infallible;
use std::fmt;

use crate::sync::{AtomicU32, Ordering};

/// The word size in bytes: the unit of alignment and atomicity.
const WORD_LEN: usize = 4;

/// A fixed-size byte buffer shared between one writer and any number of readers.
///
/// `at` and `N` must be multiples of 4. Each 4-byte word is accessed atomically, but a call that covers
/// several words is not atomic. Relaxed ordering is sufficient, because the indexes synchronize through their
/// entry count.
///
/// This crate provides [`MemoryRegion`]. `kseg-segment` has a region for memory-mapped files.
pub trait Region {
    /// The error returned by [`flush`](Region::flush).
    type Error;

    /// Returns the size in bytes. The size is constant and need not be a multiple of the word or entry size.
    fn len(&self) -> usize;

    /// Returns `true` if the size is zero. An index over such a region is valid, and is both empty and full.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reads `N` bytes at position `at`.
    ///
    /// # Panics
    /// Panics if `at + N` exceeds [`len`](Region::len). May panic if `at` or `N` is not a multiple of 4.
    fn load<const N: usize>(&self, at: usize) -> [u8; N];

    /// Writes `N` bytes at position `at`.
    ///
    /// # Panics
    /// Panics under the same conditions as [`load`](Region::load).
    fn store<const N: usize>(&self, at: usize, bytes: [u8; N]);

    /// Makes all earlier stores durable. Does nothing if the region has no backing storage.
    ///
    /// # Errors
    /// Defined by the implementation. After an error, any of the stores may or may not be durable.
    fn flush(&self) -> Result<(), Self::Error>;
}

impl<T: Region + ?Sized> Region for &T {
    type Error = T::Error;

    fn len(&self) -> usize {
        T::len(self)
    }

    #[inline(always)]
    fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        T::load(self, at)
    }

    fn store<const N: usize>(&self, at: usize, bytes: [u8; N]) {
        T::store(self, at, bytes);
    }

    fn flush(&self) -> Result<(), Self::Error> {
        T::flush(self)
    }
}

/// A heap-allocated [`Region`], for tests and for indexes without a file.
///
/// With `--cfg loom` it uses loom's atomics, so that a model observes every access.
pub struct MemoryRegion {
    // Big-endian like the index fields, so the two byte swaps of a load cancel out.
    words: Box<[AtomicU32]>,
    // Trailing bytes after the last whole word. `load` and `store` cannot reach them.
    stray: Box<[u8]>,
}

impl MemoryRegion {
    /// Creates a zero-filled region of `len` bytes. To count in entries, use [`OffsetIndex::with_capacity`](crate::OffsetIndex::with_capacity).
    pub fn new(len: usize) -> MemoryRegion {
        let words = (0..len / WORD_LEN).map(|_| AtomicU32::new(0)).collect();
        MemoryRegion { words, stray: vec![0; len % WORD_LEN].into() }
    }

    /// Creates a region containing a copy of `bytes`.
    pub fn from_bytes(bytes: &[u8]) -> MemoryRegion {
        let (words, stray) = bytes.split_at(bytes.len() / WORD_LEN * WORD_LEN);
        let words = words.chunks_exact(WORD_LEN).map(|word| AtomicU32::new(word_from(word))).collect();
        MemoryRegion { words, stray: stray.into() }
    }

    /// Returns a copy of the region's contents.
    pub fn to_bytes(&self) -> Vec<u8> {
        // Relaxed: the caller synchronizes with any append it needs to observe.
        let words = self.words.iter().flat_map(|word| word.load(Ordering::Relaxed).to_be_bytes());
        words.chain(self.stray.iter().copied()).collect()
    }

    /// Returns the words covering `at..at + N`.
    #[inline]
    fn words_of<const N: usize>(&self, at: usize) -> &[AtomicU32] {
        const { assert!(N.is_multiple_of(WORD_LEN), "loads and stores are of whole words") };
        debug_assert!(at.is_multiple_of(WORD_LEN), "{at} is not word-aligned");
        let first = at / WORD_LEN;
        &self.words[first..first + N / WORD_LEN]
    }
}

#[inline]
fn word_from(bytes: &[u8]) -> u32 {
    u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

impl Region for MemoryRegion {
    type Error = Infallible;

    fn len(&self) -> usize {
        self.words.len() * WORD_LEN + self.stray.len()
    }

    #[inline]
    fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        for (chunk, word) in bytes.chunks_exact_mut(WORD_LEN).zip(self.words_of::<N>(at)) {
            // Relaxed: made visible by the Acquire load of the entry count in `Table::len`.
            chunk.copy_from_slice(&word.load(Ordering::Relaxed).to_be_bytes());
        }
        bytes
    }

    #[inline]
    fn store<const N: usize>(&self, at: usize, bytes: [u8; N]) {
        for (chunk, word) in bytes.chunks_exact(WORD_LEN).zip(self.words_of::<N>(at)) {
            // Relaxed: published by the Release store of the entry count in `Table::push`.
            word.store(word_from(chunk), Ordering::Relaxed);
        }
    }

    fn flush(&self) -> Result<(), Infallible> {
        Ok(())
    }
}

impl fmt::Debug for MemoryRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryRegion").field("len", &self.len()).finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn loads_and_stores_use_file_byte_order() {
        let region = MemoryRegion::from_bytes(&[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
        assert_eq!(
            (region.len(), region.load::<8>(0), region.load::<4>(4)),
            (10, [1, 2, 3, 4, 5, 6, 7, 8], [5, 6, 7, 8])
        );
        region.store(4, [0xff, 0, 0, 1]);
        assert_eq!(region.to_bytes(), [1, 2, 3, 4, 0xff, 0, 0, 1, 9, 10]);
    }

    #[test]
    #[should_panic]
    fn load_past_the_end_panics() {
        MemoryRegion::new(12).load::<8>(8);
    }

    #[test]
    #[should_panic]
    fn store_to_a_partial_word_panics() {
        MemoryRegion::new(11).store(8, [0; 4]);
    }
}
