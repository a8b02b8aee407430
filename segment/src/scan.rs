//! Sequential readers for the batch headers or the complete batches in a file.
//!
//! Both use buffered positional reads and never read past the given end. They follow the framing rules of
//! Kafka's `FileLogInputStream`: an incomplete batch ends the scan without an error, and a size field below
//! 14 or an unknown magic byte is corruption.

use std::path::PathBuf;

use kseg_format::{Batch, BatchHeader, Framed, HEADER_UP_TO_MAGIC, Magic, frame};
use kseg_io_backends::{Appender, IoError, RawFile};

use crate::error::{Error, Result};

/// A file that can be read at a position.
pub trait ReadAt {
    /// Fills `into` from file position `at`. Returns the number of bytes read, which is short only at the end
    /// of the file.
    ///
    /// # Errors
    /// Returns the I/O error with the path and position.
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError>;

    /// Returns the file's path, for error messages.
    fn path(&self) -> PathBuf;
}

impl ReadAt for dyn RawFile + '_ {
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        RawFile::read_at(self, into, at)
    }

    fn path(&self) -> PathBuf {
        RawFile::path(self)
    }
}

impl ReadAt for dyn Appender + '_ {
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        Appender::read_at(self, into, at)
    }

    fn path(&self) -> PathBuf {
        self.file().path()
    }
}

/// Returns the end of the batch at `at` using only its size field, or `None` if the size is invalid or
/// extends past `end`.
fn batch_end<F: ReadAt + ?Sized>(file: &F, at: u64, end: u64) -> Result<Option<u64>> {
    let mut prefix = [0; HEADER_UP_TO_MAGIC];
    if file.read_at(&mut prefix, at)? < prefix.len() {
        return Ok(None);
    }
    // Ignore the magic byte, as Kafka does.
    prefix[HEADER_UP_TO_MAGIC - 1] = Magic::V2.get() as u8;
    Ok(match frame(&prefix, end.saturating_sub(at)) {
        Ok(Framed::Whole { size, .. }) => Some(at + size as u64),
        Ok(Framed::Torn { .. } | Framed::End) | Err(_) => None,
    })
}

/// The read size of a header scan over small batches: about one index interval.
const CHUNK: usize = 4096;

/// A sequential reader of the batch headers in a file.
///
/// It reads 4 KiB at a time while batches are smaller than that, and otherwise reads only the headers. Its
/// buffer is no larger than one read.
pub struct Headers<'f, F: ReadAt + ?Sized> {
    file: &'f F,
    position: u64,
    end: u64,
    head: [u8; BatchHeader::MAX_LEN],
    /// The read-ahead buffer, allocated on first use.
    chunk: Vec<u8>,
    chunk_at: u64,
    chunk_len: usize,
    /// The minimum size of the next read.
    ahead: usize,
}

impl<'f, F: ReadAt + ?Sized> Headers<'f, F> {
    /// Creates a reader for the bytes `position..end` of `file`. `position` must be the start of a batch.
    pub fn new(file: &'f F, position: u64, end: u64) -> Self {
        Headers::reading_ahead(file, position, end, 0)
    }

    /// Creates a reader whose first read fetches `ahead` bytes, such as the range between two index entries.
    pub(crate) fn reading_ahead(file: &'f F, position: u64, end: u64, ahead: usize) -> Self {
        Headers {
            file,
            position,
            end,
            head: [0; BatchHeader::MAX_LEN],
            chunk: Vec::new(),
            chunk_at: 0,
            chunk_len: 0,
            ahead,
        }
    }

    /// Returns the position of the next batch. After the scan, this is the end of the last complete batch.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the file position at which the scan stops.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the position and header of the next batch, or `None` if no complete batch remains.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the header is malformed, or [`Error::Io`] if the read fails. The reader does not
    /// advance.
    #[inline]
    #[allow(clippy::should_implement_trait, reason = "an error does not end the iteration")]
    pub fn next(&mut self) -> Result<Option<(u64, BatchHeader)>> {
        let at = self.position;
        let remaining = self.end.saturating_sub(at);
        if remaining < HEADER_UP_TO_MAGIC as u64 + 1 {
            return Ok(None);
        }
        let header = {
            let prefix = self.bytes_at(at, remaining)?;
            match frame(prefix, remaining) {
                Ok(Framed::Whole { .. }) => BatchHeader::read(prefix),
                Ok(Framed::Torn { .. } | Framed::End) => return Ok(None),
                Err(e) => Err(e),
            }
        };
        let header = header.map_err(|e| Error::corrupt(&self.file.path(), at, e))?;
        self.position = at + header.size() as u64;
        self.ahead = if header.size() < CHUNK { CHUNK } else { 0 };
        Ok(Some((at, header)))
    }

    /// Skips a batch that [`next`](Self::next) rejected. Returns `false` if its size field is invalid too.
    pub(crate) fn skip(&mut self) -> Result<bool> {
        let behind = batch_end(self.file, self.position, self.end)?;
        self.position = behind.unwrap_or(self.position);
        Ok(behind.is_some())
    }

    /// Returns the bytes starting at `at`: at least a header, or all that remain.
    #[inline]
    fn bytes_at(&mut self, at: u64, remaining: u64) -> Result<&[u8]> {
        let need = remaining.min(BatchHeader::MAX_LEN as u64) as usize;
        let within =
            at.checked_sub(self.chunk_at).filter(|&skip| skip + need as u64 <= self.chunk_len as u64);
        if let Some(skip) = within {
            return Ok(&self.chunk[skip as usize..self.chunk_len]);
        }
        if self.ahead <= need {
            let got = self.file.read_at(&mut self.head[..need], at)?;
            return Ok(&self.head[..got]);
        }
        if self.chunk.len() < self.ahead {
            self.chunk.resize(self.ahead, 0);
        }
        let want = remaining.min(self.ahead as u64) as usize;
        self.chunk_len = self.file.read_at(&mut self.chunk[..want], at)?;
        self.chunk_at = at;
        Ok(&self.chunk[..self.chunk_len])
    }
}

impl<F: ReadAt + ?Sized> std::fmt::Debug for Headers<'_, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Headers")
            .field("position", &self.position)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

/// The read size of a [`BatchReader`].
const READ_SIZE: usize = 256 * 1024;

/// A sequential reader of the complete batches in a file. Its buffer grows to fit the largest batch, but
/// never exceeds the size of the scanned range.
pub struct BatchReader<'f, F: ReadAt + ?Sized> {
    file: &'f F,
    position: u64,
    end: u64,
    buffer: Vec<u8>,
    buffer_at: u64,
    buffer_len: usize,
}

impl<'f, F: ReadAt + ?Sized> BatchReader<'f, F> {
    /// Creates a reader for the bytes `position..end` of `file`. `position` must be the start of a batch.
    pub fn new(file: &'f F, position: u64, end: u64) -> Self {
        BatchReader { file, position, end, buffer: Vec::new(), buffer_at: position, buffer_len: 0 }
    }

    /// Returns the position of the next batch. After the scan, this is the end of the last complete batch.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the next batch and its position, or `None` if no complete batch remains.
    ///
    /// The checksum is not verified. Use [`Batch::verify`] for that.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the batch is malformed, or [`Error::Io`] if a read fails. The reader does not
    /// advance.
    #[allow(clippy::should_implement_trait, reason = "the item borrows from the buffer")]
    pub fn next(&mut self) -> Result<Option<(u64, Batch<'_>)>> {
        let at = self.position;
        let remaining = self.end.saturating_sub(at);
        if remaining < HEADER_UP_TO_MAGIC as u64 + 1 {
            return Ok(None);
        }
        self.fill(at, HEADER_UP_TO_MAGIC)?;
        let size = match frame(self.filled(at), remaining) {
            Ok(Framed::Whole { size, .. }) => size,
            Ok(Framed::Torn { .. } | Framed::End) => return Ok(None),
            Err(e) => return Err(Error::corrupt(&self.file.path(), at, e)),
        };
        self.fill(at, size)?;
        if self.filled(at).len() < size {
            // The file was truncated during the scan.
            return Ok(None);
        }
        let skip = (at - self.buffer_at) as usize;
        match Batch::parse(&self.buffer[skip..skip + size]) {
            Ok(batch) => {
                self.position = at + size as u64;
                Ok(Some((at, batch)))
            }
            Err(e) => Err(Error::corrupt(&self.file.path(), at, e)),
        }
    }

    /// Returns the next well-formed batch, skipping malformed batches by their size field.
    ///
    /// Calls `passed` with the position and error of each malformed batch. Returns `None` at the end, or if a
    /// size field is invalid.
    ///
    /// # Errors
    /// [`Error::Io`] if a read fails.
    pub fn next_readable(&mut self, passed: &mut dyn FnMut(u64, Error)) -> Result<Option<(u64, Batch<'_>)>> {
        loop {
            let at = self.position;
            let Err(refused) = self.next().map(drop) else {
                // The batch is buffered, so parsing it again needs no I/O.
                self.position = at;
                return self.next();
            };
            if !matches!(refused, Error::Corrupt { .. }) {
                return Err(refused);
            }
            passed(at, refused);
            match batch_end(self.file, at, self.end)? {
                Some(behind) => self.position = behind,
                None => return Ok(None),
            }
        }
    }

    /// Returns the buffered bytes starting at file position `at`.
    fn filled(&self, at: u64) -> &[u8] {
        let skip = (at - self.buffer_at) as usize;
        self.buffer.get(skip..self.buffer_len).unwrap_or_default()
    }

    /// Buffers `need` bytes starting at `at`, or fewer if the file ends. They must be within the scanned
    /// range.
    fn fill(&mut self, at: u64, need: usize) -> Result<()> {
        if self.filled(at).len() >= need {
            return Ok(());
        }
        let skip = ((at - self.buffer_at) as usize).min(self.buffer_len);
        self.buffer.copy_within(skip..self.buffer_len, 0);
        self.buffer_len -= skip;
        self.buffer_at = at;
        let want = (self.end - at).min(need.max(READ_SIZE) as u64) as usize;
        if self.buffer.len() < want {
            self.buffer.resize(want, 0);
        }
        let got = self.file.read_at(&mut self.buffer[self.buffer_len..want], at + self.buffer_len as u64)?;
        self.buffer_len += got;
        Ok(())
    }
}

impl<F: ReadAt + ?Sized> std::fmt::Debug for BatchReader<'_, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BatchReader")
            .field("position", &self.position)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}
