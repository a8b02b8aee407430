//! Sequential readers for the batch headers or the complete batches in a file.
//!
//! Both use buffered positional reads and never read past the given end. They follow the framing rules of
//! Kafka's `FileLogInputStream`: an incomplete batch ends the scan without an error, and a size field below
//! 14 or an unknown magic byte is corruption, unless the batch has a [newer format](NewerFormat).

use std::path::PathBuf;

use kseg_format::framing::{Framed, frame};
use kseg_format::{Batch, BatchHeader, DecodeError, HEADER_UP_TO_MAGIC, Magic, NewerFormat};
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

/// The read size of a header scan over small batches: about one index interval.
const CHUNK: usize = 4096;
/// The batch size above which a wrong guess costs much more than a separate read of the header.
const GUESSED_SIZE_MAX: usize = 32 << 10;

/// A sequential reader of the batch headers in a file.
///
/// It reads 4 KiB at a time while batches are smaller than that, and otherwise reads only the headers. Its
/// buffer is no larger than one read.
pub struct Headers<'f, F: ReadAt + ?Sized> {
    reader: BatchReader<'f, F>,
    /// The minimum size of the next read.
    ahead: usize,
}

impl<'f, F: ReadAt + ?Sized> Headers<'f, F> {
    /// Creates a reader for the bytes `position..end` of `file`. `position` must be the start of a batch.
    pub fn new(file: &'f F, position: u64, end: u64) -> Self {
        Headers::reading_ahead(file, position, end, 0)
    }

    /// Creates a reader for the batches after the last index entry. If they are small, one read fetches all of them.
    pub(crate) fn of_tail(file: &'f F, position: u64, end: u64) -> Self {
        let len = end.saturating_sub(position);
        Headers::reading_ahead(file, position, end, if len <= CHUNK as u64 { len as usize } else { 0 })
    }

    /// Creates a reader whose first read fetches `ahead` bytes, such as the range between two index entries.
    pub(crate) fn reading_ahead(file: &'f F, position: u64, end: u64, ahead: usize) -> Self {
        Headers { reader: BatchReader::new(file, position, end), ahead }
    }

    /// Creates a reader that has just returned the batch with `header` at `position`.
    ///
    /// The caller probably needs all of the next batch, so the first read covers one of a similar size. Among small
    /// batches, the reads grow with the distance from `position`.
    pub(crate) fn after(file: &'f F, position: u64, header: &BatchHeader, end: u64) -> Self {
        let mut headers = Headers { reader: BatchReader::searching(file, position, end), ahead: 0 };
        headers.pass(header);
        if header.size() <= GUESSED_SIZE_MAX {
            headers.ahead = headers.ahead.max(header.size() + header.size() / 8);
        }
        headers
    }

    /// Returns the position of the next batch. After the scan, this is the end of the last complete batch.
    pub fn position(&self) -> u64 {
        self.reader.position
    }

    /// Returns the file position at which the scan stops.
    pub fn end(&self) -> u64 {
        self.reader.end
    }

    /// Returns the position and header of the next batch, or `None` if no complete batch remains.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the header is malformed, or [`Error::Io`] if the read fails. The reader does not
    /// advance.
    #[inline]
    #[allow(clippy::should_implement_trait, reason = "an error does not end the iteration")]
    pub fn next(&mut self) -> Result<Option<(u64, BatchHeader)>> {
        let (at, reader, mut head) = (self.reader.position, &mut self.reader, [0; BatchHeader::MAX_LEN]);
        let Some(remaining) = reader.remaining() else { return Ok(None) };
        let need = remaining.min(head.len() as u64) as usize;
        let prefix = if self.ahead <= need && reader.filled().len() < need {
            // A lookup among large batches reads single headers, and must not allocate.
            let read = reader.file.read_at(&mut head[..need], at)?;
            &head[..read]
        } else {
            reader.fill(need, self.ahead)?;
            reader.filled()
        };
        let Some(size) = reader.frame(prefix, remaining)? else { return Ok(None) };
        let header = BatchHeader::read(prefix).map_err(|e| Error::corrupt(&reader.file.path(), at, e))?;
        debug_assert_eq!(size, header.size());
        self.pass(&header);
        Ok(Some((at, header)))
    }

    #[inline]
    fn pass(&mut self, header: &BatchHeader) {
        self.reader.position += header.size() as u64;
        self.ahead = match self.reader.search_start {
            _ if header.size() >= CHUNK => 0,
            None => CHUNK,
            Some(start) => (self.reader.position - start).clamp(CHUNK as u64, READ_SIZE as u64) as usize,
        };
    }

    /// Reads the whole batch whose `header` was returned last. Returns `None` if a truncation has removed it.
    pub(crate) fn batch(&mut self, header: &BatchHeader) -> Result<Option<Batch<'_>>> {
        self.reader.position -= header.size() as u64;
        let found = self.reader.next_reading(header.size())?;
        Ok(found.map(|(_, batch)| batch))
    }

    /// Skips a batch that [`next`](Self::next) rejected. Returns `false` if its size field is invalid too.
    pub(crate) fn skip(&mut self) -> Result<bool> {
        self.reader.skip()
    }
}

impl<F: ReadAt + ?Sized> std::fmt::Debug for Headers<'_, F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Headers")
            .field("position", &self.position())
            .field("end", &self.end())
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
    /// The position at which a search has started. Its reads grow with the distance from there.
    search_start: Option<u64>,
}

/// A [`BatchReader`] without its file. A truncation makes it invalid.
pub(crate) struct Paused {
    position: u64,
    buffer: Vec<u8>,
    buffer_at: u64,
    buffer_len: usize,
    search_start: Option<u64>,
}

impl Paused {
    /// Creates the state of a reader that starts at `position` with small reads.
    pub(crate) fn at(position: u64) -> Paused {
        Paused {
            position,
            buffer: Vec::new(),
            buffer_at: position,
            buffer_len: 0,
            search_start: Some(position),
        }
    }
}

impl<'f, F: ReadAt + ?Sized> BatchReader<'f, F> {
    /// Creates a reader for the bytes `position..end` of `file`. `position` must be the start of a batch.
    pub fn new(file: &'f F, position: u64, end: u64) -> Self {
        BatchReader {
            file,
            position,
            end,
            buffer: Vec::new(),
            buffer_at: position,
            buffer_len: 0,
            search_start: None,
        }
    }

    /// Creates a reader for a search that usually ends within an index interval.
    pub(crate) fn searching(file: &'f F, position: u64, end: u64) -> Self {
        BatchReader { search_start: Some(position), ..BatchReader::new(file, position, end) }
    }

    pub(crate) fn pause(self) -> Paused {
        let BatchReader { position, buffer, buffer_at, buffer_len, search_start, .. } = self;
        Paused { position, buffer, buffer_at, buffer_len, search_start }
    }

    pub(crate) fn resume(file: &'f F, paused: Paused, end: u64) -> Self {
        let Paused { position, buffer, buffer_at, buffer_len, search_start } = paused;
        BatchReader { file, position, end, buffer, buffer_at, buffer_len, search_start }
    }

    fn read_size(&self) -> usize {
        let passed = self.search_start.map_or(u64::MAX, |start| self.position - start);
        passed.clamp(2 * CHUNK as u64, READ_SIZE as u64) as usize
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
        self.next_reading(self.read_size())
    }

    /// Works like [`next`](Self::next). A read fills the buffer to at least `ahead` bytes.
    #[inline]
    fn next_reading(&mut self, ahead: usize) -> Result<Option<(u64, Batch<'_>)>> {
        let at = self.position;
        let Some(remaining) = self.remaining() else { return Ok(None) };
        self.fill(HEADER_UP_TO_MAGIC, ahead)?;
        let Some(size) = self.frame(self.filled(), remaining)? else { return Ok(None) };
        self.fill(size, ahead)?;
        if self.filled().len() < size {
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
    #[doc(hidden)]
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
            if !self.skip()? {
                return Ok(None);
            }
        }
    }

    /// Passes all batches to which the size fields lead, whether they are valid or not.
    pub(crate) fn skip_to_end(&mut self) -> Result<()> {
        while self.next_readable(&mut |_, _| {})?.is_some() {}
        Ok(())
    }

    /// Returns the number of bytes left in the scanned range, unless they are too few for a batch.
    #[inline]
    fn remaining(&self) -> Option<u64> {
        Some(self.end.saturating_sub(self.position)).filter(|&left| left > HEADER_UP_TO_MAGIC as u64)
    }

    /// Returns the size of the next batch, which starts with `prefix`, or `None` if it is incomplete.
    #[inline]
    fn frame(&self, prefix: &[u8], remaining: u64) -> Result<Option<usize>> {
        match frame(prefix, remaining) {
            Ok(Framed::Whole { size, .. }) => Ok(Some(size)),
            Ok(Framed::Torn { .. } | Framed::End) => Ok(None),
            Err(e) => Err(self.framing_error(prefix, remaining, e)),
        }
    }

    #[cold]
    fn framing_error(&self, prefix: &[u8], remaining: u64, error: DecodeError) -> Error {
        let newer = NewerFormat::of_magic(prefix, remaining, |bytes| self.file.read_at(bytes, self.position));
        match newer {
            Ok(Some(source)) if !source.is_ambiguous => Error::Newer { path: self.file.path(), source },
            Ok(_) => Error::corrupt(&self.file.path(), self.position, error),
            Err(error) => error.into(),
        }
    }

    /// Skips a rejected batch by its size field. Returns `false` if the size is invalid or extends past the end.
    fn skip(&mut self) -> Result<bool> {
        let mut prefix = [0; HEADER_UP_TO_MAGIC];
        let read = self.file.read_at(&mut prefix, self.position)?;
        // Ignore the magic byte, as Kafka does.
        prefix[HEADER_UP_TO_MAGIC - 1] = Magic::V2.get() as u8;
        let Ok(Framed::Whole { size, .. }) = frame(&prefix[..read], self.end.saturating_sub(self.position))
        else {
            return Ok(false);
        };
        self.position += size as u64;
        Ok(true)
    }

    /// Returns the buffered bytes from the current position on.
    #[inline]
    fn filled(&self) -> &[u8] {
        self.buffer.get((self.position - self.buffer_at) as usize..self.buffer_len).unwrap_or_default()
    }

    /// Buffers `need` bytes of the scanned range, or fewer if the file ends. A read fills the buffer to at least `ahead` bytes.
    #[inline]
    fn fill(&mut self, need: usize, ahead: usize) -> Result<()> {
        let (at, kept) = (self.position, self.filled().len());
        if kept >= need {
            return Ok(());
        }
        self.buffer.copy_within(self.buffer_len - kept..self.buffer_len, 0);
        (self.buffer_at, self.buffer_len) = (at, kept);
        let want = (self.end - at).min(need.max(ahead) as u64) as usize;
        if self.buffer.len() < want {
            self.buffer.resize(want, 0);
        }
        self.buffer_len += self.file.read_at(&mut self.buffer[kept..want], at + kept as u64)?;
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

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_format::testing;
    use kseg_io_backends::OpenHow;

    use super::*;

    #[test]
    fn header_scan_of_large_batches_allocates_no_buffer() {
        let log = [0, 1].map(|base| testing::padded(testing::stored(base, 0), &[1], CHUNK)).concat();
        let backend = kseg_io_backends::open("memory").unwrap();
        backend.names().write("/0.log".as_ref(), &log, false).unwrap();
        let file = backend.open("/0.log".as_ref(), OpenHow::Read).unwrap();
        let mut headers = Headers::new(&*file, 0, log.len() as u64);
        assert_eq!(std::iter::from_fn(|| headers.next().unwrap()).count(), 2);
        assert_eq!(headers.reader.buffer.capacity(), 0);
    }
}
