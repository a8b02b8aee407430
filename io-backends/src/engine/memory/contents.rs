//! The contents of an in-memory file, as fixed-size chunks. Missing chunks are holes.
//!
//! Mapping converts a chunk from plain bytes to atomic words shared with the map. Bytes after the file length
//! are zero, unless a truncated map stored to them. Growing the file zeroes those too.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use crate::os::mmap::Block;

/// The largest `off_t`.
const LEN_MAX: u64 = i64::MAX as u64;
const CHUNK: u64 = Block::LEN as u64;

#[derive(Debug)]
pub(super) struct Contents {
    chunks: BTreeMap<u64, Extent>,
    len: u64,
    pub(super) times: Times,
    pub(super) version: u64,
}

/// The times of a file or a directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub(super) modified: SystemTime,
    pub(super) changed: SystemTime,
}

impl Times {
    /// Returns the times after a write at `now`.
    pub(super) fn at(now: SystemTime) -> Times {
        Times { modified: now, changed: now }
    }
}

enum Extent {
    Bytes(Box<[u8]>),
    Words(Arc<Block>),
}

/// Returns a number that no other file or directory in memory has.
pub(super) fn new_version() -> u64 {
    use crate::sync::{Ordering, real::AtomicU64};

    // Relaxed: the counter only hands out distinct numbers.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Contents {
    pub(super) fn new(now: SystemTime) -> Self {
        Self { chunks: BTreeMap::new(), len: 0, times: Times::at(now), version: new_version() }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Writes `parts` consecutively at `at` and returns their total size.
    pub(super) fn write(&mut self, at: u64, parts: &[Bytes]) -> io::Result<u64> {
        let size = parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let end = at.checked_add(size).filter(|end| *end <= LEN_MAX).ok_or(io::ErrorKind::FileTooLarge)?;
        if size == 0 {
            return Ok(0);
        }
        self.grow(end)?;
        let mut at = at;
        for part in parts {
            let mut left = &part[..];
            while !left.is_empty() {
                let (index, within) = place(at);
                let (now, rest) = left.split_at(left.len().min(Block::LEN - within));
                self.chunks.entry(index).or_insert_with(Extent::zeroed).write(within, now);
                left = rest;
                at += now.len() as u64;
            }
        }
        Ok(size)
    }

    /// Reads from `at` on until `into` is full or the file ends.
    pub(super) fn read(&self, at: u64, into: &mut [u8]) -> usize {
        let left = usize::try_from(self.len.saturating_sub(at)).unwrap_or(usize::MAX);
        let size = into.len().min(left);
        let mut at = at;
        let mut into = &mut into[..size];
        while !into.is_empty() {
            let (index, within) = place(at);
            let count = into.len().min(Block::LEN - within);
            let (now, rest) = into.split_at_mut(count);
            match self.chunks.get(&index) {
                Some(chunk) => chunk.read(within, now),
                None => now.fill(0),
            }
            into = rest;
            at += count as u64;
        }
        size
    }

    /// Copies `size` bytes at `at`. The range must be within the file.
    pub(super) fn copy(&self, at: u64, size: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let size = usize::try_from(size).map_err(|_| io::ErrorKind::OutOfMemory)?;
        bytes.try_reserve_exact(size).map_err(|_| io::ErrorKind::OutOfMemory)?;
        bytes.resize(size, 0);
        self.read(at, &mut bytes);
        Ok(bytes)
    }

    pub(super) fn set_len(&mut self, len: u64) -> io::Result<u64> {
        if len >= self.len {
            return self.grow(len);
        }
        drop(self.chunks.split_off(&len.div_ceil(CHUNK)));
        let end = self.len.min(len.next_multiple_of(CHUNK));
        self.len = len;
        self.zero(len..end);
        Ok(len)
    }

    /// Grows the file to `len` with zeros, if it is shorter, and returns its length.
    pub(super) fn grow(&mut self, len: u64) -> io::Result<u64> {
        if len > LEN_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        if len > self.len {
            let old = self.len;
            self.len = len;
            if let Some(Extent::Words(_)) = self.chunks.get(&(old / CHUNK)) {
                self.zero(old..len.min(old.next_multiple_of(CHUNK)));
            }
        }
        Ok(self.len)
    }

    /// Makes the bytes of `range` zero.
    pub(super) fn zero(&mut self, range: Range<u64>) {
        static ZEROS: [u8; Block::LEN] = [0; Block::LEN];
        if range.is_empty() {
            return;
        }
        for (index, chunk) in self.chunks.range_mut(range.start / CHUNK..range.end.div_ceil(CHUNK)) {
            let begin = index * CHUNK;
            let from = range.start.max(begin) - begin;
            let to = range.end.min(begin + CHUNK) - begin;
            chunk.write(from as usize, &ZEROS[..(to - from) as usize]);
        }
    }

    /// Converts the first `len` bytes to shared words and returns their blocks.
    pub(super) fn blocks(&mut self, len: usize) -> Box<[Arc<Block>]> {
        (0..len.div_ceil(Block::LEN) as u64)
            .map(|index| {
                let chunk =
                    self.chunks.entry(index).or_insert_with(|| Extent::Words(Arc::new(Block::zeroed())));
                chunk.words()
            })
            .collect()
    }
}

impl Extent {
    fn zeroed() -> Self {
        Extent::Bytes(vec![0; Block::LEN].into_boxed_slice())
    }

    fn words(&mut self) -> Arc<Block> {
        match self {
            Extent::Words(block) => Arc::clone(block),
            Extent::Bytes(bytes) => {
                let block = Arc::new(Block::zeroed());
                block.write(0, bytes);
                *self = Extent::Words(Arc::clone(&block));
                block
            }
        }
    }

    fn write(&mut self, at: usize, from: &[u8]) {
        match self {
            Extent::Bytes(bytes) => bytes[at..at + from.len()].copy_from_slice(from),
            Extent::Words(block) => block.write(at, from),
        }
    }

    fn read(&self, at: usize, into: &mut [u8]) {
        match self {
            Extent::Bytes(bytes) => into.copy_from_slice(&bytes[at..at + into.len()]),
            Extent::Words(block) => block.read(at, into),
        }
    }
}

impl std::fmt::Debug for Extent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Extent::Bytes(_) => "Bytes",
            Extent::Words(_) => "Words",
        })
    }
}

/// Returns the chunk index of a position and the offset within that chunk.
fn place(at: u64) -> (u64, usize) {
    (at / CHUNK, (at % CHUNK) as usize)
}
