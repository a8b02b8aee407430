//! Following a segment while another process appends to it. Each call reads only the new bytes.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Backend, IoError, RawFile};

use super::file::BufferedFile;
use super::hints::seek_offset;
use super::layout::SegmentFile;
use super::scanner::Scanner;

/// A place in a segment that follows a valid batch, or the start of the segment.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidEnd {
    position: u64,
    offset: Offset,
}

impl ValidEnd {
    /// Finds the end of the leading valid batches of `file`, which is `segment`. Trusts the records below `intact`.
    pub fn find(
        backend: &dyn Backend,
        file: Arc<dyn RawFile>,
        segment: &SegmentFile,
        intact: Offset,
    ) -> Result<ValidEnd, IoError> {
        let mut scanner = Scanner::new(BufferedFile::new(file)?);
        seek_offset(backend, &mut scanner, segment, intact)?;
        ValidEnd::scan(scanner, segment.base)
    }

    /// Moves past the valid batches that were appended to `file`.
    pub fn advance(&mut self, file: Arc<dyn RawFile>) -> Result<(), IoError> {
        let mut file = BufferedFile::new(file)?;
        file.set_scattered(true);
        let mut scanner = Scanner::new(file);
        scanner.seek(self.position);

        *self = ValidEnd::scan(scanner, self.offset)?;
        Ok(())
    }

    /// Returns the offset after the batch.
    pub fn offset(self) -> Offset {
        self.offset
    }

    fn scan(mut scanner: Scanner, from: Offset) -> Result<ValidEnd, IoError> {
        let offset = scanner.skip_valid(from, Offset::new(i64::MAX))?;
        Ok(ValidEnd { position: scanner.position(), offset })
    }
}
