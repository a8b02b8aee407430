//! Keeps the most recently appended bytes in memory for concurrent readers.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::os::aligned_buf::{AlignedBuf, direct_buffer};

/// The capacity that an empty buffer keeps.
const PIECES_KEPT: usize = 64;

/// The bytes `[start, end)` of a file. The pieces are shared with in-flight writes, not copied.
#[derive(Debug)]
pub(crate) struct TailBuffer {
    start: u64,
    end: u64,
    pieces: VecDeque<(u64, Bytes)>,
    /// The bytes after the pieces, if they are being collected for a direct write.
    open: Option<WriteBuffer>,
}

/// A buffer for an aligned range of the file. It becomes a piece when it is full.
#[derive(Debug)]
struct WriteBuffer {
    buffer: AlignedBuf,
    /// The file position of the buffer's first byte, and that of its first valid byte.
    at: u64,
    start: u64,
}

impl WriteBuffer {
    /// Returns the valid bytes in `[from, to)`. The chunk must be filled up to `to`.
    fn get(&self, from: u64, to: u64) -> &[u8] {
        let from = from.min(to).max(self.start);
        &self.buffer[(from - self.at) as usize..(to - self.at) as usize]
    }
}

impl TailBuffer {
    /// Creates an empty buffer at position `end`.
    pub(crate) fn new(end: u64) -> Self {
        Self { start: end, end, pieces: VecDeque::new(), open: None }
    }

    /// Returns the first buffered position. Earlier bytes are in the file.
    pub(crate) fn start(&self) -> u64 {
        self.start
    }

    /// Returns the end of the buffered bytes.
    #[cfg(test)]
    fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of buffered bytes, and the unused ones of an open chunk.
    pub(crate) fn memory(&self) -> u64 {
        let unused = self.open.as_ref().map_or(0, |open| open.buffer.len() as u64 - (self.end - open.start));
        self.end - self.start + unused
    }

    /// Adds a piece at the end.
    pub(crate) fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.close_chunk();
            let at = self.end;
            self.end += piece.len() as u64;
            self.pieces.push_back((at, piece));
        }
    }

    /// Copies `bytes` to the end, into aligned buffers of `chunk` bytes. Each ends at a multiple of that size.
    pub(crate) fn push_aligned(&mut self, mut bytes: &[u8], chunk: u64) {
        while !bytes.is_empty() {
            let start = self.end;
            let new =
                || WriteBuffer { buffer: direct_buffer(chunk as usize), at: start - start % chunk, start };
            let open = self.open.get_or_insert_with(new);

            let room = &mut open.buffer[(start - open.at) as usize..];
            let (now, later) = bytes.split_at(room.len().min(bytes.len()));
            room[..now.len()].copy_from_slice(now);
            self.end += now.len() as u64;
            bytes = later;

            if now.len() == room.len() {
                self.close_chunk();
            }
        }
    }

    /// Returns whether the last bytes are in an aligned buffer that has room for more.
    pub(crate) fn has_open_chunk(&self) -> bool {
        self.open.is_some()
    }

    fn close_chunk(&mut self) {
        if let Some(WriteBuffer { buffer, at, start }) = self.open.take() {
            let valid = (start - at) as usize..(self.end - at) as usize;
            self.pieces.push_back((start, Bytes::from_owner(buffer).slice(valid)));
        }
    }

    /// Returns `[from, to)` without a copy, if one piece has all of it.
    pub(crate) fn shared(&self, from: u64, to: u64) -> Option<Bytes> {
        let (bytes, skip) = (from >= self.start).then(|| self.from(from).next())??;
        let end = skip + (to - from) as usize;
        (end <= bytes.len()).then(|| bytes.slice(skip..end))
    }

    /// Empties the buffer and moves it to `to`. All earlier bytes must be in the file.
    pub(crate) fn skip(&mut self, to: u64) {
        self.pieces.clear();
        self.open = None;
        (self.start, self.end) = (to, to);
    }

    /// Copies bytes from `at`, which must not precede the start, and returns the number copied.
    pub(crate) fn read(&self, into: &mut [u8], at: u64) -> usize {
        let mut done = 0;
        let open = self.open.as_ref().map(|open| open.get(at, self.end));
        for bytes in self.from(at).map(|(bytes, skip)| &bytes[skip..]).chain(open) {
            let count = bytes.len().min(into.len() - done);
            into[done..done + count].copy_from_slice(&bytes[..count]);
            done += count;
            if done == into.len() {
                break;
            }
        }
        done
    }

    /// Returns the pieces for `[from, to)`, which must be buffered.
    pub(crate) fn slices(&self, from: u64, to: u64) -> Vec<Bytes> {
        let mut left = (to - from) as usize;
        let mut slices = Vec::new();
        for (bytes, skip) in self.from(from) {
            let count = (bytes.len() - skip).min(left);
            if count == 0 {
                break;
            }
            slices.push(bytes.slice(skip..skip + count));
            left -= count;
        }

        if let Some(open) = self.open.as_ref().filter(|_| left > 0) {
            slices.push(Bytes::copy_from_slice(open.get(from, to)));
        }
        slices
    }

    /// Drops the pieces that end at or before `to`.
    pub(crate) fn forget_below(&mut self, to: u64) {
        if to >= self.end {
            self.close_chunk();
        }
        while let Some((at, bytes)) = self.pieces.front() {
            let end = at + bytes.len() as u64;
            if end > to {
                break;
            }
            self.start = end;
            self.pieces.pop_front();
        }
        if self.pieces.is_empty() {
            self.pieces.shrink_to(PIECES_KEPT);
        }
    }

    /// Drops the bytes at and after `len`.
    pub(crate) fn cut(&mut self, len: u64) {
        self.close_chunk();
        while let Some((at, bytes)) = self.pieces.back_mut() {
            if *at < len {
                bytes.truncate((len - *at) as usize);
                break;
            }
            self.pieces.pop_back();
        }
        self.end = self.end.min(len);
        self.start = self.start.min(self.end);
    }

    fn from(&self, at: u64) -> impl Iterator<Item = (&Bytes, usize)> {
        debug_assert!(at >= self.start);
        let first = self.pieces.partition_point(|(start, bytes)| start + bytes.len() as u64 <= at);
        self.pieces.range(first..).map(move |(start, bytes)| (bytes, at.saturating_sub(*start) as usize))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_full_chunk_is_shared_at_an_aligned_address() {
        let mut tail = TailBuffer::new(100);
        tail.push_aligned(&[7; 20_000], 8192);

        let chunk = tail.shared(8192, 16_384).unwrap();
        assert_eq!((chunk.as_ptr().addr() % 4096, &chunk[..]), (0, &[7; 8192][..]));
        assert_eq!(tail.shared(4096, 8192).unwrap().as_ptr().addr() % 4096, 0);
        for (from, to) in [(0, 8192), (4096, 12_288), (16_384, 20_000)] {
            assert_eq!(tail.shared(from, to), None);
        }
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
                _ => tail.push_aligned(&all[piece], 16),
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
