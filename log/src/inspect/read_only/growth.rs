//! Following a segment while another process appends to it. Each call reads only the new bytes.

use std::io;
use std::sync::Arc;

use kseg_format::{BatchHeader, NewerFormat, Offset};
use kseg_io_backends::{Backend, IoError, RawFile};

use super::file::BufferedFile;
use super::hints::seek_offset;
use super::journal::Coverage;
use super::layout::SegmentFile;
use super::remains::examine;
use super::scanner::Scanner;
use super::unfinished::{Progress, pending_writer, progress};

/// A place in a segment that follows a valid batch, or the start of the segment.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidEnd {
    position: u64,
    /// The offset after the batch.
    pub offset: Offset,
    /// Whether invalid bytes followed, rather than zeros or the end of the file.
    pub precedes_data: bool,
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

    /// Returns an offset that `file` has reached, if it is damaged here. A running or interrupted write is not damage.
    pub fn end_after_damage(
        self,
        backend: &dyn Backend,
        file: Arc<dyn RawFile>,
    ) -> Result<Option<Offset>, IoError> {
        let ValidEnd { position, offset, .. } = self;
        let mut scanner = Scanner::new(BufferedFile::new(file.clone())?);
        scanner.seek(position);
        let remains = examine(&mut scanner, offset, &Coverage::default())?;

        let has_writer = || pending_writer(backend, &scanner.file, position, offset).is_some();
        let is_damaged = remains.may_be_damage()
            || (has_writer() && progress(backend, &scanner.file, position, offset)? == Progress::Unexplained);

        // The writer may have completed or removed the batch meanwhile.
        let mut now = self;
        now.advance(file)?;
        let is_unchanged = now.position == position && now.precedes_data;
        Ok((is_damaged && is_unchanged).then(|| remains.end.max(offset.next())))
    }

    fn scan(mut scanner: Scanner, from: Offset) -> Result<ValidEnd, IoError> {
        let offset = scanner.skip_valid(from, Offset::new(i64::MAX))?;
        let position = scanner.position;
        let precedes_data = position < scanner.end()
            && scanner.file.bytes(position, BatchHeader::MAX_LEN)?.iter().any(|&byte| byte != 0);

        // A caller would leave such batches out, as it does an interrupted write.
        if precedes_data && let Some(newer) = scanner.newer_magic()?.and_then(NewerFormat::unambiguous) {
            return Err(IoError::new(
                "read",
                &*scanner.file.path,
                io::Error::new(io::ErrorKind::InvalidData, newer),
            ));
        }
        Ok(ValidEnd { position, offset, precedes_data })
    }
}
