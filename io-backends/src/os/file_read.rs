//! One read into a buffer of its own, which system calls or io_uring can perform.
//!
//! Recent kernels send an uncached `RWF_NOWAIT` read to the device before they return, so the caller can sleep if the device's queue is full.
//! Asking the cache first would add a system call to every cached read. `+direct` does ask first.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::align::Align;
use crate::error::IoError;
use crate::op::Done;
use crate::os::aligned_buf::{AlignedBuf, read_buffer, shared_buffer};
use crate::os::file_system::FileSystem;
use crate::os::platform;

#[derive(Debug)]
pub(crate) struct FileRead {
    pub(crate) file: Arc<File>,
    path: Arc<Path>,
    at: u64,
    /// The alignment that a read of the remaining bytes requires.
    block: usize,
    buffer: AlignedBuf,
    /// The number of bytes at the start of `buffer` that have been read.
    filled: usize,
    /// The part of `buffer` that the caller gets.
    wanted: Range<usize>,
}

impl FileRead {
    pub(crate) fn new(file: Arc<File>, path: Arc<Path>, at: u64, len: usize, block: usize) -> FileRead {
        let buffer = if block > 1 { read_buffer(len) } else { shared_buffer(len) };
        FileRead { file, path, at, block, buffer, filled: 0, wanted: 0..len }
    }

    /// Creates a direct read of the whole blocks that hold `len` bytes at `at`.
    pub(crate) fn direct(file: Arc<File>, path: Arc<Path>, at: u64, len: usize, align: Align) -> FileRead {
        let block = align.block.get() as usize;
        let before = (at % block as u64) as usize;
        let size = (before + len).next_multiple_of(block);

        let blocks = FileRead::new(file, path, at - before as u64, size, align.offset.get() as usize);
        FileRead { wanted: before..before + len, ..blocks }
    }

    /// Returns the position and the buffer of the bytes that remain to be read.
    pub(crate) fn remaining(&mut self) -> (u64, &mut [u8]) {
        (self.at + self.filled as u64, &mut self.buffer[self.filled..])
    }

    /// Notes that `count` more bytes were read. Returns whether the buffer is full or the file has ended.
    pub(crate) fn advance(&mut self, count: usize) -> bool {
        assert!(count <= self.buffer.len() - self.filled, "a read stays within its buffer");
        self.filled += count;

        // A direct read ends within a block only at the end of the file.
        count == 0 || self.filled == self.buffer.len() || !self.filled.is_multiple_of(self.block)
    }

    /// Reads the bytes that are in the page cache. Returns whether the buffer is then full.
    pub(crate) fn read_cached(&mut self, file_system: FileSystem) -> bool {
        debug_assert_eq!(self.block, 1, "a direct read has no cache");
        // The read that waits reports an error. Linux 5.9 and 5.10 can also return 0 before the end of the file.
        let count = platform::read_cached(&self.file, file_system, &mut self.buffer, self.at).unwrap_or(0);

        self.filled = count;
        self.filled == self.buffer.len()
    }

    /// Reads the remaining bytes on this thread.
    pub(crate) fn run(mut self) -> Done {
        loop {
            let at = self.at + self.filled as u64;
            match self.file.read_at(&mut self.buffer[self.filled..], at) {
                Ok(count) if self.advance(count) => return self.finish(Ok(())),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return self.finish(Err(error)),
                _ => {}
            }
        }
    }

    /// Returns the bytes that were read, or the error.
    pub(crate) fn finish(self, result: io::Result<()>) -> Done {
        let result = result.map_err(|source| self.error(source));
        let found = self.wanted.start.min(self.filled)..self.wanted.end.min(self.filled);
        Done::read(result.map(|()| Bytes::from_owner(self.buffer).slice(found)))
    }

    pub(crate) fn error(&self, source: io::Error) -> IoError {
        IoError::new("read", &*self.path, source).with_range(self.at, self.buffer.len() as u64)
    }
}
