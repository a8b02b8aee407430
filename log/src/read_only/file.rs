//! Buffered positional reads.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use kseg_io_backends::{Backend, IoError, OpenHow, RawFile};

/// The read-ahead for sequential reads, in bytes.
const SEQUENTIAL: usize = 256 * 1024;
/// The read-ahead for scattered reads, in bytes.
const SCATTERED: usize = 4096;

/// A read-only file with one read buffer.
pub struct BufferedFile {
    file: Arc<dyn RawFile>,
    path: Arc<Path>,
    size: u64,
    buffer: Vec<u8>,
    buffer_at: u64,
    read_ahead: usize,
    refilled: bool,
}

impl BufferedFile {
    /// Opens a file for reading.
    pub fn open(backend: &dyn Backend, path: &Path) -> Result<Self, IoError> {
        let file = backend.open(path, OpenHow::Read)?;
        let size = file.len()?;
        Ok(Self {
            file,
            path: path.into(),
            size,
            buffer: Vec::new(),
            buffer_at: 0,
            read_ahead: SEQUENTIAL,
            refilled: false,
        })
    }

    /// Returns the size of the file when it was opened. Reads stop there.
    pub fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn path(&self) -> &Arc<Path> {
        &self.path
    }

    /// Selects a small read-ahead for scattered reads, or a large one for sequential reads.
    pub(super) fn set_scattered(&mut self, scattered: bool) {
        self.read_ahead = if scattered { SCATTERED } else { SEQUENTIAL };
    }

    /// Returns whether the buffer was refilled since the previous call.
    pub(super) fn take_refilled(&mut self) -> bool {
        std::mem::take(&mut self.refilled)
    }

    /// Returns `len` bytes at position `at`, or fewer at the end of the file.
    pub fn bytes(&mut self, at: u64, len: usize) -> Result<&[u8], IoError> {
        let available = usize::try_from(self.size.saturating_sub(at)).unwrap_or(usize::MAX);
        let len = len.min(available);
        if at < self.buffer_at || at - self.buffer_at + len as u64 > self.buffer.len() as u64 {
            self.fill(at, len.max(self.read_ahead).min(available)).inspect_err(|_| self.buffer.clear())?;
        }
        let rest = &self.buffer[(at - self.buffer_at) as usize..];
        Ok(&rest[..len.min(rest.len())])
    }

    fn fill(&mut self, at: u64, len: usize) -> Result<(), IoError> {
        self.buffer
            .try_reserve_exact(len.saturating_sub(self.buffer.len()))
            .map_err(|_| IoError::new("read", &*self.path, io::ErrorKind::OutOfMemory.into()))?;
        self.buffer.resize(len, 0);
        self.buffer_at = at;
        self.refilled = true;
        let read = self.file.read_at(&mut self.buffer, at)?;
        self.buffer.truncate(read);
        Ok(())
    }
}

impl fmt::Debug for BufferedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferedFile")
            .field("path", &self.path)
            .field("size", &self.size)
            .finish_non_exhaustive()
    }
}
