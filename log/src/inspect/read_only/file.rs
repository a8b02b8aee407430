//! Buffered positional reads.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use kseg_format::BatchHeader;
use kseg_io_backends::{Backend, IoError, OpenHow, RawFile};

/// The read-ahead for sequential reads, in bytes.
const SEQUENTIAL: usize = 256 * 1024;
/// The read-ahead for verification, in bytes. The buffer stays in the CPU cache between the read and the checksum.
const CACHED: usize = 128 * 1024;
/// The read-ahead for scattered reads, in bytes.
const SCATTERED: usize = 4096;

pub type Result<T> = std::result::Result<T, IoError>;

/// A read-only file with one read buffer.
pub struct BufferedFile {
    file: Arc<dyn RawFile>,
    pub path: Arc<Path>,
    /// The size of the file when it was opened. Reads stop there.
    pub size: u64,
    buffer: Vec<u8>,
    buffer_at: u64,
    read_ahead: usize,
    /// The size to which `read_ahead` grows with the reads.
    read_ahead_max: usize,
    refilled: bool,
    data_end: Option<u64>,
}

impl BufferedFile {
    /// Opens a file for reading.
    pub fn open(backend: &dyn Backend, path: &Path) -> Result<Self> {
        Self::at_path(backend.open(path, OpenHow::Read)?, path.into())
    }

    pub(super) fn new(file: Arc<dyn RawFile>) -> Result<Self> {
        let path = Arc::from(&*file.path());
        Self::at_path(file, path)
    }

    fn at_path(file: Arc<dyn RawFile>, path: Arc<Path>) -> Result<Self> {
        Ok(Self {
            size: file.len()?,
            file,
            path,
            buffer: Vec::new(),
            buffer_at: 0,
            read_ahead: SEQUENTIAL,
            read_ahead_max: SEQUENTIAL,
            refilled: false,
            data_end: None,
        })
    }

    /// Opens a file whose bytes are all checksummed.
    pub fn open_to_verify(backend: &dyn Backend, path: &Path) -> Result<Self> {
        Ok(Self { read_ahead: CACHED, read_ahead_max: CACHED, ..Self::open(backend, path)? })
    }

    /// Discards the buffer and reads the file size again.
    pub fn refresh(&mut self) -> Result<()> {
        self.buffer.clear();
        self.size = self.file.len()?;
        Ok(())
    }

    pub(super) fn raw(&self) -> &Arc<dyn RawFile> {
        &self.file
    }

    /// Selects a small read-ahead for scattered reads, or a large one for sequential reads.
    pub(super) fn set_scattered(&mut self, scattered: bool) {
        self.read_ahead = if scattered { SCATTERED } else { SEQUENTIAL };
        self.read_ahead_max = self.read_ahead;
    }

    /// Lets a small read-ahead grow with each read, for a reader that may stop after its first batch.
    pub(super) fn grow_read_ahead(&mut self) {
        self.read_ahead_max = SEQUENTIAL;
    }

    /// Returns whether the buffer was refilled since the previous call.
    pub(super) fn take_refilled(&mut self) -> bool {
        std::mem::take(&mut self.refilled)
    }

    /// Returns `len` bytes at position `at`, or fewer at the end of the file.
    #[inline]
    pub fn bytes(&mut self, at: u64, len: usize) -> Result<&[u8]> {
        self.at_least(at, len).map(|bytes| &bytes[..len.min(bytes.len())])
    }

    /// Returns the buffered bytes from `at`: at least `len`, unless the file ends first.
    #[inline]
    pub fn at_least(&mut self, at: u64, len: usize) -> Result<&[u8]> {
        let available = usize::try_from(self.size.saturating_sub(at)).unwrap_or(usize::MAX);
        if !self.holds(at, len.min(available)) {
            self.fill(at, self.read_size(len).min(available)).inspect_err(|_| self.buffer.clear())?;
        }
        Ok(&self.buffer[(at - self.buffer_at) as usize..])
    }

    /// Returns the number of bytes to read if the buffer lacks the next `len`.
    fn read_size(&self, len: usize) -> usize {
        if self.file.align().is_none() {
            return len.max(self.read_ahead);
        }

        // A partial batch would be read from the device twice, so expect more of this size and end after a header.
        let whole = self.read_ahead - self.read_ahead % len.max(1);
        whole.max(len).saturating_add(BatchHeader::MAX_LEN)
    }

    #[inline]
    fn holds(&self, at: u64, len: usize) -> bool {
        at >= self.buffer_at && at - self.buffer_at + len as u64 <= self.buffer.len() as u64
    }

    fn fill(&mut self, at: u64, len: usize) -> Result<()> {
        self.buffer
            .try_reserve_exact(len.saturating_sub(self.buffer.len()))
            .map_err(|_| IoError::new("read", &*self.path, io::ErrorKind::OutOfMemory.into()))?;
        self.buffer.resize(len, 0);
        self.buffer_at = at;
        self.refilled = true;
        self.read_ahead = self.read_ahead_max.min(self.read_ahead * 8);
        let read = self.file.read_at(&mut self.buffer, at)?;
        self.buffer.truncate(read);
        Ok(())
    }

    /// Passes the bytes of `range` to `visit` in pieces.
    pub fn stream(&mut self, mut range: Range<u64>, mut visit: impl FnMut(&[u8])) -> Result<()> {
        while !range.is_empty() {
            let wanted =
                if self.holds(range.start, 1) { 1 } else { (range.end - range.start).min(CACHED as u64) };
            let bytes = self.at_least(range.start, wanted as usize)?;
            let len = (range.end - range.start).min(bytes.len() as u64);
            if len == 0 {
                break;
            }
            visit(&bytes[..len as usize]);
            range.start += len;
        }
        Ok(())
    }

    /// Reads without moving the buffer.
    pub(crate) fn peek(&self, at: u64, into: &mut [u8]) -> Result<usize> {
        self.file.read_at(into, at)
    }

    /// Parses the header at `at` without moving the buffer.
    pub fn header(&mut self, at: u64) -> Result<Option<BatchHeader>> {
        let mut bytes = [0; BatchHeader::MAX_LEN];
        if at >= self.size {
            return Ok(None);
        }
        if self.holds(at, bytes.len()) {
            return Ok(BatchHeader::read(self.at_least(at, bytes.len())?).ok());
        }
        let len = self.peek(at, &mut bytes)?;
        Ok(BatchHeader::read(&bytes[..len]).ok())
    }

    /// Returns the position after the last byte that is not zero.
    pub fn data_end(&mut self) -> Result<u64> {
        static ZEROS: [u8; CACHED] = [0; CACHED];
        let mut end = self.size;
        while self.data_end.is_none() && end > 0 {
            let start = end.saturating_sub(CACHED as u64);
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
pub fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
}

impl fmt::Debug for BufferedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferedFile")
            .field("path", &self.path)
            .field("size", &self.size)
            .finish_non_exhaustive()
    }
}
