//! A read buffer that reads each byte of a sequential scan once, whatever the batch size.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::BatchHeader;
use kseg_io_backends::{Backend, IoError, OpenHow, RawFile};

/// The read size. The buffer stays in the CPU cache between the read and the checksum.
const READ: usize = 128 * 1024;

pub(super) type Result<T> = std::result::Result<T, IoError>;

/// A read-only file and the part of it that is buffered.
pub(super) struct Window {
    file: Arc<dyn RawFile>,
    /// The size of the file when it was opened.
    pub(super) size: u64,
    buffer: Vec<u8>,
    held: Range<u64>,
    data_end: Option<u64>,
}

impl Window {
    pub(super) fn open(backend: &dyn Backend, path: &Path) -> Result<Self> {
        let file = backend.open(path, OpenHow::Read)?;
        Ok(Self { size: file.len()?, file, buffer: Vec::new(), held: 0..0, data_end: None })
    }

    /// Discards the buffer and reads the file size again.
    pub(super) fn refresh(&mut self) -> Result<()> {
        (self.size, self.held) = (self.file.len()?, 0..0);
        Ok(())
    }

    /// Returns the buffered bytes from `at`: at least `len`, unless the file ends first.
    #[inline]
    pub(super) fn at_least(&mut self, at: u64, len: usize) -> Result<&[u8]> {
        if at < self.held.start || (at + len as u64).min(self.size).max(at) > self.held.end {
            self.fill(at, len)?;
        }
        Ok(&self.buffer[(at - self.held.start) as usize..(self.held.end - self.held.start) as usize])
    }

    /// Returns `len` bytes at `at`, or fewer at the end of the file.
    #[inline]
    pub(super) fn bytes(&mut self, at: u64, len: usize) -> Result<&[u8]> {
        self.at_least(at, len).map(|bytes| &bytes[..len.min(bytes.len())])
    }

    fn fill(&mut self, at: u64, len: usize) -> Result<()> {
        let len = self.size.saturating_sub(at).min(len.max(READ) as u64) as usize;
        if len > self.buffer.len() {
            (self.buffer.try_reserve_exact(len - self.buffer.len()))
                .map_err(|_| IoError::new("read", self.file.path(), ErrorKind::OutOfMemory.into()))?;
            self.buffer.resize(len, 0);
        }
        self.held = at..at;
        self.held.end += self.file.read_at(&mut self.buffer[..len], at)? as u64;
        Ok(())
    }

    /// Passes the bytes of `range` to `visit` in pieces.
    pub(super) fn stream(&mut self, mut range: Range<u64>, mut visit: impl FnMut(&[u8])) -> Result<()> {
        while !range.is_empty() {
            let bytes = self.at_least(range.start, 1)?;
            let len = (range.end - range.start).min(bytes.len() as u64);
            if len == 0 {
                break;
            }
            visit(&bytes[..len as usize]);
            range.start += len;
        }
        Ok(())
    }

    /// Reads a few bytes without moving the buffer.
    pub(super) fn peek(&self, at: u64, into: &mut [u8]) -> Result<usize> {
        self.file.read_at(into, at)
    }

    /// Parses the header at `at` without moving the buffer.
    pub(super) fn header(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        let mut bytes = [0; BatchHeader::MAX_LEN];
        if at >= self.size {
            return Ok(None);
        }
        if at >= self.held.start && at + bytes.len() as u64 <= self.held.end {
            return Ok(BatchHeader::read(self.at_least(at, bytes.len())?).ok());
        }
        let len = self.peek(at, &mut bytes)?;
        Ok(BatchHeader::read(&bytes[..len]).ok())
    }

    /// Returns the position after the last byte that is not zero.
    pub(super) fn data_end(&mut self) -> Result<u64> {
        static ZEROS: [u8; READ] = [0; READ];
        let mut end = self.size;
        while self.data_end.is_none() && end > 0 {
            let start = end.saturating_sub(READ as u64);
            let bytes = self.bytes(start, (end - start) as usize)?;
            if *bytes != ZEROS[..bytes.len()] {
                self.data_end = bytes.iter().rposition(|byte| *byte != 0).map(|last| start + last as u64 + 1);
            }
            end = start;
        }
        Ok(*self.data_end.get_or_insert(0))
    }
}

/// Returns the `N` bytes at `at`, or zeros if `bytes` is too short.
#[inline]
pub(super) fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
}
