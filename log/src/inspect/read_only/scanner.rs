//! A scanner over the batches of one `.log` file, which may be damaged or incomplete.
//!
//! It has the only search for the next batch after damage, and serves `LogReader`, the verifier, repair and the tool. An
//! open log uses `BatchReader` of `kseg-segment`, which stops at damage as Kafka does. Prefer these two to a new reader.
//!
//! | Separate reader | Why its job differs |
//! |---|---|
//! | `log/src/kafka/record_reader/buffer.rs` | Decodes records in place from a region that the log has already located |
//! | `segment/src/point_read.rs`, `log/src/kafka/record_reader/point.rs` | Read the batch of one record with one system call |
//! | `log/src/inspect/read_only/runs.rs` | Returns large runs of verified batches and the gaps between them, for backups and archives. Uses `Scanner` after damage. |
//! | `archive/src/read.rs` | Reads objects in verified blocks, with read-ahead |
//! | `log/src/kafka/config/cluster/files.rs` | Limits the size of a metadata batch before reading it, and rejects any damage |
//! | `cleaner/src/reader.rs` | Passes buffers of whole batches between threads |
//! | `cli/src/compat/log_file.rs` | Reproduces the output and errors of Kafka's tool |

pub(crate) mod resync;

use kseg_format::framing::{Framed, frame};
use kseg_format::{Batch, BatchChecksum, BatchHeader, CheckedBatch, DecodeError, NewerFormat, Offset};
use kseg_io_backends::IoError;

use super::event::ReadError;
use super::file::BufferedFile;

/// The number of bytes that are searched for zeros at a time.
const WINDOW: usize = 64 * 1024;

/// The smallest unit that a device writes atomically. Direct I/O writes multiples of it.
const BLOCK: u64 = 512;

/// Larger batches are checksummed before they are buffered, so a corrupt size field cannot cause a large allocation.
const UNVERIFIED_MAX: usize = 4 * 1024 * 1024;

/// The contents of the file at a scanner's position.
#[derive(Debug, Clone, Copy)]
pub enum Step {
    /// A complete batch whose checksum has not been verified.
    Batch(BatchHeader),
    /// An incomplete batch.
    Torn {
        /// The bytes left in the file.
        have: u64,
        /// The size of the batch, if its size field is present.
        needed: Option<u64>,
    },
    /// Zeros instead of a header, as in preallocated space.
    Zeros {
        /// The bytes left in the file.
        have: u64,
    },
    /// The end of the file.
    End,
}

/// A failure to read the batch at a scanner's position.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub enum ScanError {
    /// The file could not be read.
    Io(#[from] IoError),
    /// The bytes are not a valid batch.
    Decode(#[from] DecodeError),
}

/// A position in a `.log` file.
#[derive(Debug)]
pub struct Scanner {
    pub file: BufferedFile,
    pub position: u64,
    /// The position of the batch that the scanner has just moved past.
    previous: Option<u64>,
    /// The offset after the last valid batch. The search after damage ignores batches below it.
    pub floor: i64,
    pub next_base: Option<i64>,
    search: resync::Search,
}

impl Scanner {
    /// Creates a scanner at the start of `file`.
    pub fn new(file: BufferedFile) -> Self {
        Self {
            file,
            position: 0,
            previous: None,
            floor: 0,
            next_base: None,
            search: resync::Search::default(),
        }
    }

    /// Returns the size of the file when it was opened.
    pub(super) fn end(&self) -> u64 {
        self.file.size
    }

    /// Moves to the batch that starts at `position`.
    pub fn seek(&mut self, position: u64) {
        if position < self.position {
            self.search = resync::Search::default();
        }
        (self.position, self.previous) = (position, None);
    }

    /// Moves past the current batch.
    pub fn advance(&mut self, header: &BatchHeader) {
        self.previous = Some(self.position);
        self.position += header.size() as u64;
    }

    /// Reduces the read-ahead for a scan that needs only headers.
    pub fn headers_only(&mut self, headers_only: bool) {
        self.file.set_scattered(headers_only);
    }

    /// Classifies the bytes at the current position.
    pub fn peek(&mut self) -> Result<Step, ScanError> {
        let remaining = self.end().saturating_sub(self.position);
        let prefix = self.file.bytes(self.position, BatchHeader::MAX_LEN)?;
        // The file may have been truncated since it was opened.
        let have = if prefix.len() < BatchHeader::MAX_LEN { prefix.len() as u64 } else { remaining };
        if have > 0 && prefix.iter().all(|byte| *byte == 0) {
            return Ok(Step::Zeros { have });
        }
        let framed = match frame(prefix, have) {
            Ok(framed) => framed,
            Err(error) => {
                let newer = self.newer_magic()?.and_then(NewerFormat::unambiguous);
                return Err(newer.map_or(error, DecodeError::Newer).into());
            }
        };
        Ok(match framed {
            Framed::Whole { .. } => Step::Batch(BatchHeader::read(prefix)?),
            Framed::Torn { needed } => Step::Torn { have, needed },
            Framed::End => Step::End,
        })
    }

    /// Returns the unknown magic of an intact batch at the current position.
    #[cold]
    pub fn newer_magic(&mut self) -> Result<Option<NewerFormat>, IoError> {
        let prefix = self.file.bytes(self.position, BatchHeader::MAX_LEN)?.to_vec();
        NewerFormat::of_magic(&prefix, self.end().saturating_sub(self.position), |into| {
            let bytes = self.file.bytes(self.position, into.len())?;
            into[..bytes.len()].copy_from_slice(bytes);
            Ok(bytes.len())
        })
    }

    /// Returns the current header, or `None` if there is no complete batch.
    pub(super) fn header(&mut self) -> Result<Option<BatchHeader>, IoError> {
        match self.peek() {
            Ok(Step::Batch(header)) => Ok(Some(header)),
            Ok(_) | Err(ScanError::Decode(_)) => Ok(None),
            Err(ScanError::Io(error)) => Err(error),
        }
    }

    /// Returns the current batch after verifying its checksum.
    pub(super) fn batch(&mut self, header: &BatchHeader) -> Result<CheckedBatch<'_>, ScanError> {
        if header.size() > UNVERIFIED_MAX {
            self.verify_in_pieces(self.position, header)?;
        }
        Ok(Batch::parse(self.file.bytes(self.position, header.size())?)?.verify()?)
    }

    /// Verifies the checksum of the batch at `at` without buffering all of it.
    fn verify_in_pieces(&mut self, at: u64, header: &BatchHeader) -> Result<(), ScanError> {
        let start = self.file.bytes(at, BatchHeader::MAX_LEN)?;
        let mut checksum = BatchChecksum::begin(start)?;
        let rest = at + start.len() as u64..at + header.size() as u64;
        self.file.stream(rest, |piece| checksum.add(piece))?;
        Ok(checksum.verify()?)
    }

    /// Returns whether the offsets of the current batch reach into the next one.
    pub(super) fn overlaps_next(&mut self, header: &BatchHeader) -> Result<bool, IoError> {
        // Keep the current batch in the buffer, unless its size needs to be verified first.
        let kept = if header.size() > UNVERIFIED_MAX { 0 } else { header.size() };
        let bytes =
            self.file.bytes(self.position + (header.size() - kept) as u64, kept + BatchHeader::MAX_LEN)?;
        Ok(header.overlaps_next(bytes.get(kept..).unwrap_or_default()))
    }

    /// Returns whether a batch with a valid checksum starts at the current position.
    pub(super) fn is_valid(&mut self) -> Result<bool, IoError> {
        let Some(header) = self.header()? else { return Ok(false) };
        match self.batch(&header) {
            Ok(_) => Ok(true),
            Err(ScanError::Decode(_)) => Ok(false),
            Err(ScanError::Io(error)) => Err(error),
        }
    }

    /// Returns the position at which the zeros start if the current batch is only partly written.
    ///
    /// A writer that fills preallocated space block by block leaves an invalid batch with only zeros after a block boundary.
    /// A copy into the page cache can pause at any byte. That is recognized only if the zeros continue after the batch.
    pub(crate) fn unwritten_from(&mut self) -> Result<Option<u64>, IoError> {
        let size = match self.peek() {
            Ok(Step::Batch(header)) if !self.is_valid()? => header.size(),
            Ok(_) => return Ok(None),
            // The header itself is incomplete.
            Err(ScanError::Decode(_)) => BatchHeader::MAX_LEN,
            Err(ScanError::Io(error)) => return Err(error),
        };
        let batch_end = (self.position + size as u64).min(self.end());
        let limit = batch_end + WINDOW as u64;
        let mut written = self.position;
        for at in (self.position..limit).step_by(WINDOW) {
            let bytes = self.file.bytes(at, (limit - at).min(WINDOW as u64) as usize)?;
            if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                written = at + last as u64 + 1;
            }
        }
        // One zero is no evidence, because a complete batch usually ends with a header count of zero.
        let paused = (written + 1 < batch_end && batch_end < self.end()).then_some(written);
        Ok(Some(written.next_multiple_of(BLOCK)).filter(|zeros| *zeros < batch_end).or(paused))
    }

    /// Moves past the valid batches with ascending offsets that start below `limit`. Returns the offset after them, or `end`.
    pub(super) fn skip_valid(&mut self, mut end: Offset, limit: Offset) -> Result<Offset, IoError> {
        while end < limit
            && let Some(header) = self.header()?
            && header.next_offset() > end
            && self.is_valid()?
        {
            end = header.next_offset();
            self.advance(&header);
        }
        Ok(end)
    }

    /// Adds the current location to `error`.
    pub(super) fn error(&self, error: ScanError, offset: Offset) -> ReadError {
        match error {
            ScanError::Io(error) => error.into(),
            ScanError::Decode(source) => ReadError::InvalidBatch {
                path: self.file.path.to_path_buf(),
                position: self.position,
                offset,
                source,
            },
        }
    }
}
