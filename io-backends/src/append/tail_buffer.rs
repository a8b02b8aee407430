//! The last bytes of a file in memory: those that wait for a write, and before them those that are cached.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::os::aligned_buf::append_buf::AppendBuf;
use crate::os::aligned_buf::direct_buffer;
use crate::sync::{Ordering, real};

/// The capacity that an empty buffer keeps.
const PIECES_KEPT: usize = 16;
/// The size up to which new pieces grow with the buffered bytes. Larger ones need a large append or a backlog of writes.
const SMALL_PIECE: u64 = 16 << 10;

/// The bytes `[start, end)` of a file. The pieces are shared with in-flight writes and with readers, not copied.
#[derive(Debug)]
pub(super) struct TailBuffer {
    start: u64,
    /// The end of the bytes that are known to be in the file. Only those can be dropped.
    written: u64,
    end: u64,
    pieces: VecDeque<Piece>,
    /// A running total of the memory of all pieces, including those that were dropped from the front.
    memory: u64,
}

/// The order in which the pieces of all files were created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sequence(u64);

#[derive(Debug)]
struct Piece {
    /// The positions of its bytes in the file.
    range: Range<u64>,
    data: Data,
    /// The running total of memory before this piece.
    memory_before: u64,
}

#[derive(Debug)]
enum Data {
    /// The buffer of an append. The size of its allocation is unknown, so it is never cached.
    Shared(Bytes),
    /// A copy in a buffer that starts at the block boundary `at` of the file.
    Aligned { buffer: AppendBuf, at: u64, sequence: Sequence },
}

impl Sequence {
    fn next() -> Sequence {
        /// Relaxed, because it publishes no other data.
        static NEXT: real::AtomicU64 = real::AtomicU64::new(0);
        Sequence(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

impl Piece {
    /// Returns the indexes into the data for the part of `range` that this piece has.
    fn indexes(&self, range: &Range<u64>) -> Range<usize> {
        let origin = match self.data {
            Data::Shared(_) => self.range.start,
            Data::Aligned { at, .. } => at,
        };
        (range.start.max(self.range.start) - origin) as usize
            ..(range.end.min(self.range.end) - origin) as usize
    }

    fn get(&self, range: &Range<u64>) -> &[u8] {
        match &self.data {
            Data::Shared(bytes) => &bytes[self.indexes(range)],
            Data::Aligned { buffer, .. } => &buffer.filled()[self.indexes(range)],
        }
    }

    fn share(&self, range: &Range<u64>) -> Bytes {
        match &self.data {
            Data::Shared(bytes) => bytes.slice(self.indexes(range)),
            Data::Aligned { buffer, .. } => buffer.share().slice(self.indexes(range)),
        }
    }

    /// Appends as many of `bytes` as fit, and returns their number. A piece that was truncated takes none.
    fn extend(&mut self, bytes: &[u8]) -> usize {
        let Data::Aligned { buffer, at, .. } = &mut self.data else { return 0 };
        if *at + buffer.filled().len() as u64 != self.range.end {
            return 0;
        }

        let count = buffer.extend(bytes);
        self.range.end += count as u64;
        count
    }
}

impl TailBuffer {
    /// Creates an empty buffer at position `end`.
    pub(super) fn new(end: u64) -> Self {
        Self { start: end, written: end, end, pieces: VecDeque::new(), memory: 0 }
    }

    /// Returns the first buffered position. Earlier bytes are in the file.
    pub(super) fn start(&self) -> u64 {
        self.start
    }

    /// Returns the end of the bytes that are known to be in the file.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Returns the end of the buffered bytes.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the memory of the pieces that have unwritten bytes.
    pub(super) fn unwritten_memory(&self) -> u64 {
        self.memory_from(self.index_of(self.written))
    }

    /// Returns the memory of the other pieces.
    pub(super) fn cached_memory(&self) -> u64 {
        self.memory_from(0) - self.unwritten_memory()
    }

    fn memory_from(&self, index: usize) -> u64 {
        self.pieces.get(index).map_or(0, |piece| self.memory - piece.memory_before)
    }

    /// Returns the age of the first piece, if it is cached.
    pub(super) fn oldest_cached(&self) -> Option<Sequence> {
        match self.pieces.front()? {
            Piece { range, data: Data::Aligned { sequence, .. }, .. } if range.end <= self.written => {
                Some(*sequence)
            }
            _ => None,
        }
    }

    /// Adds `bytes` at the end, without a copy.
    pub(super) fn push(&mut self, bytes: Bytes) {
        let len = bytes.len() as u64;
        if len > 0 {
            self.add_piece(Data::Shared(bytes), len, len);
        }
    }

    /// Copies `bytes` to the end, into buffers that are aligned like the `block`s of the file. None crosses a multiple of `chunk`.
    pub(super) fn push_aligned(&mut self, mut bytes: &[u8], block: u64, chunk: u64) {
        loop {
            let count = self.pieces.back_mut().map_or(0, |last| last.extend(bytes));
            self.end += count as u64;
            bytes = &bytes[count..];
            if bytes.is_empty() {
                return;
            }

            // The size follows the rate of appends, so that a thousand slow files do not take a chunk each.
            let at = self.end - self.end % block;
            let needed = self.end - at + bytes.len() as u64;
            let backlog = self.end - self.written;
            let wanted = needed.max(backlog / 4).max(SMALL_PIECE.min(self.end - self.start));
            let len = wanted.next_power_of_two().next_multiple_of(block).min(chunk - at % chunk);

            let buffer = AppendBuf::new(direct_buffer(len as usize), (self.end - at) as usize);
            let memory = buffer.memory() as u64;
            self.add_piece(Data::Aligned { buffer, at, sequence: Sequence::next() }, 0, memory);
        }
    }

    fn add_piece(&mut self, data: Data, len: u64, memory: u64) {
        self.pieces.push_back(Piece { range: self.end..self.end + len, data, memory_before: self.memory });
        self.end += len;
        self.memory += memory;
    }

    /// Returns the whole `block`s at the start of `range` that one aligned piece has, without a copy.
    pub(super) fn blocks(&self, range: Range<u64>, block: u64) -> Option<Bytes> {
        debug_assert!(range.start.is_multiple_of(block));
        let piece = self.pieces.get(self.index_of(range.start))?;
        let end = range.end.min(piece.range.end);
        let blocks = range.start..end - end % block;

        let is_aligned = matches!(piece.data, Data::Aligned { .. });
        (is_aligned && piece.range.start <= blocks.start && !blocks.is_empty()).then(|| piece.share(&blocks))
    }

    /// Empties the buffer and moves it to `to`. All earlier bytes must be in the file.
    pub(super) fn skip(&mut self, to: u64) {
        self.pieces.clear();
        self.start = to;
        self.written = to;
        self.end = to;
    }

    /// Copies bytes from `at`, which must not precede the start, and returns the number copied.
    pub(super) fn read(&self, into: &mut [u8], at: u64) -> usize {
        let range = at..at.saturating_add(into.len() as u64);
        let mut done = 0;
        for piece in self.pieces_in(&range) {
            let bytes = piece.get(&range);
            into[done..done + bytes.len()].copy_from_slice(bytes);
            done += bytes.len();
        }
        done
    }

    /// Returns the pieces for `[from, to)`, which must be buffered.
    pub(super) fn slices(&self, from: u64, to: u64) -> Vec<Bytes> {
        let range = from..to;
        self.pieces_in(&range).map(|piece| piece.share(&range)).collect()
    }

    /// Notes that the bytes before `to` are in the file, and returns how many of them are new.
    pub(super) fn note_written(&mut self, to: u64) -> u64 {
        let new = to.min(self.end).saturating_sub(self.written);
        self.written += new;
        new
    }

    /// Drops the written pieces that end at or before `to`.
    pub(super) fn forget_below(&mut self, to: u64) {
        let count = self.index_of(to.min(self.written));
        self.pieces.drain(..count);
        self.start = self.pieces.front().map_or(self.end, |first| first.range.start);

        if self.pieces.len() < self.pieces.capacity() / 4 {
            self.pieces.shrink_to(PIECES_KEPT.max(2 * self.pieces.len()));
        }
    }

    /// Drops the first piece, if it is written.
    pub(super) fn forget_oldest(&mut self) {
        if let Some(first) = self.pieces.front() {
            self.forget_below(first.range.end);
        }
    }

    /// Drops the bytes at and after `len`.
    pub(super) fn cut(&mut self, len: u64) {
        while let Some(last) = self.pieces.back_mut() {
            if last.range.start < len {
                last.range.end = last.range.end.min(len);
                break;
            }
            self.memory = last.memory_before;
            self.pieces.pop_back();
        }

        self.end = self.end.min(len);
        self.written = self.written.min(len);
        self.start = self.start.min(len);
    }

    /// Returns the index of the first piece that ends after `position`.
    fn index_of(&self, position: u64) -> usize {
        self.pieces.partition_point(|piece| piece.range.end <= position)
    }

    fn pieces_in(&self, range: &Range<u64>) -> impl Iterator<Item = &Piece> {
        debug_assert!(range.start >= self.start);
        self.pieces.range(self.index_of(range.start)..).take_while(|piece| piece.range.start < range.end)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn whole_blocks_are_shared_at_an_aligned_address() {
        let mut tail = TailBuffer::new(100);
        tail.push_aligned(&[7; 21_000], 4096, 8192);

        for (range, len) in [(8192..21_100, 8192), (4096..12_288, 4096), (16_384..21_100, 4096)] {
            let blocks = tail.blocks(range, 4096).unwrap();
            assert_eq!(blocks.as_ptr().addr() % 4096, 0);
            assert_eq!(blocks, vec![7; len]);
        }
        assert_eq!(tail.blocks(0..8192, 4096), None);
        assert_eq!(tail.blocks(20_480..21_100, 4096), None);
    }

    #[test]
    fn an_append_after_a_truncation_leaves_shared_bytes_alone() {
        let mut tail = TailBuffer::new(0);
        tail.push_aligned(b"abcdef", 512, 4096);
        let shared = tail.slices(0, 6);

        tail.cut(2);
        tail.push_aligned(b"XY", 512, 4096);
        assert_eq!(shared.concat(), b"abcdef");
        assert_eq!(tail.slices(0, 4).concat(), b"abXY");
    }

    #[test]
    fn memory_counts_whole_allocations_and_unwritten_pieces_stay() {
        const CHUNK: u64 = 64 << 10;
        let mut tail = TailBuffer::new(0);
        tail.push_aligned(&vec![7; 3 * CHUNK as usize - 100], 4096, CHUNK);
        tail.note_written(CHUNK + 1);
        assert_eq!([tail.cached_memory(), tail.unwritten_memory()], [CHUNK, 2 * CHUNK]);

        tail.forget_below(u64::MAX);
        assert_eq!([tail.start(), tail.cached_memory()], [CHUNK, 0]);

        tail.cut(CHUNK + 1);
        assert_eq!([tail.cached_memory(), tail.unwritten_memory()], [CHUNK, 0]);
    }

    #[test]
    fn every_range_reads_as_it_was_pushed() {
        (0..32).for_each(check_every_range);
    }

    /// Each bit of `copied` says whether a piece goes into aligned buffers.
    fn check_every_range(copied: u32) {
        let all: Vec<u8> = (0..40).collect();
        let mut tail = TailBuffer::new(100);
        for (bit, piece) in [0..5, 5..5, 5..6, 6..20, 20..40].into_iter().enumerate() {
            match copied >> bit & 1 {
                0 => tail.push(Bytes::copy_from_slice(&all[piece])),
                _ => tail.push_aligned(&all[piece], 4, 16),
            }
        }
        assert_eq!((tail.start(), tail.end()), (100, 140));
        for from in 0..=40_u64 {
            for to in from..=40 {
                let expected = &all[from as usize..to as usize];
                let mut into = vec![0xee; expected.len()];
                assert_eq!(tail.read(&mut into, 100 + from), expected.len());
                assert_eq!(into, expected);
                assert_eq!(tail.slices(100 + from, 100 + to).concat(), expected);
            }
        }
        assert_eq!(tail.read(&mut [0; 50], 110), 30);
        assert_eq!(tail.read(&mut [0; 50], 140), 0);
    }

    #[test]
    fn discarding_a_prefix_or_suffix_keeps_the_rest() {
        let mut tail = TailBuffer::new(0);
        for piece in [&b"abc"[..], b"defg", b"hi"] {
            tail.push(Bytes::copy_from_slice(piece));
        }
        tail.note_written(9);
        tail.forget_below(6);
        assert_eq!((tail.start(), tail.end()), (3, 9));
        tail.cut(8);
        assert_eq!(tail.slices(3, 8).concat(), b"defgh");
        tail.cut(5);
        tail.push(Bytes::from_static(b"xy"));
        assert_eq!(tail.slices(3, 7).concat(), b"dexy");
        tail.cut(2);
        assert_eq!((tail.start(), tail.end()), (2, 2));
        tail.push(Bytes::from_static(b"z"));
        assert_eq!(tail.slices(2, 3).concat(), b"z");
        tail.skip(7);
        assert_eq!((tail.start(), tail.end()), (7, 7));
        tail.push(Bytes::from_static(b"y"));
        assert_eq!(tail.slices(7, 8).concat(), b"y");
    }
}
