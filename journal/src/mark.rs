//! Evidence of a journal's progress that its owner stores elsewhere.

use std::path::Path;

use bytes::{Buf, BufMut};
use kseg_io_backends::{Backend, IoError};

use crate::file::FILE_NAMES;
use crate::frame::FileHeader;
use crate::invalid::InvalidFrame;
use crate::replay::{Opened, Reader};

/// A state that a journal has durably reached, returned by [`Journal::mark`](crate::Journal::mark).
///
/// A replay cannot notice that both files are lost, or that one was replaced with an older copy. A stored mark can.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The header of the active file.
    pub(crate) header: FileHeader,
    /// The position of its last frame, or 0 if it has none.
    pub(crate) frame: u64,
    /// The header of the other file.
    pub(crate) other: FileHeader,
}

impl Mark {
    /// The size of an encoded mark in bytes.
    pub const LEN: usize = 40;

    /// Encodes the mark.
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        let mut fields = &mut bytes[..];
        fields.put_u64(self.header.generation);
        fields.put_u64(self.header.salt);
        fields.put_u64(self.other.generation);
        fields.put_u64(self.other.salt);
        fields.put_u64(self.frame);
        bytes
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8; Self::LEN]) -> Mark {
        let mut fields = &bytes[..];
        let header = FileHeader { generation: fields.get_u64(), salt: fields.get_u64() };
        let other = FileHeader { generation: fields.get_u64(), salt: fields.get_u64() };
        Mark { header, other, frame: fields.get_u64() }
    }

    /// Returns the header and the last frame of the file `index`. The files are used in turn, so a generation has the parity of its file.
    pub(crate) fn of_file(self, index: usize) -> (FileHeader, u64) {
        if self.header.generation % 2 == index as u64 { (self.header, self.frame) } else { (self.other, 0) }
    }

    /// Returns the number of bytes that were committed since `earlier`, or `None` if the journal has changed files.
    #[doc(hidden)]
    pub fn bytes_since(self, earlier: Mark) -> Option<u64> {
        (self.header == earlier.header).then(|| self.frame.saturating_sub(earlier.frame))
    }

    /// Returns whether the frame at `position` of the journal file at `path` is known to have been committed.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    #[doc(hidden)]
    pub fn covers(self, backend: &dyn Backend, path: &Path, position: u64) -> Result<bool, IoError> {
        let Opened::Valid(reader) = Opened::at(backend, path)? else { return Ok(false) };
        Ok(reader.header == self.header && position <= self.frame)
    }

    /// Returns the name of a journal file in `dir` that is missing, invalid or older than the mark.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn find_lost_file(self, backend: &dyn Backend, dir: &Path) -> Result<Option<&'static str>, IoError> {
        // A replay reports an invalid frame.
        let is_there = |reader: &Reader, frame| Ok(InvalidFrame::read(reader, frame)?.is_some());
        Ok(self.find_loss(backend, dir, is_there)?.map(|(name, _)| name))
    }

    /// Returns the file and the position at which the journal in `dir` falls short of the mark.
    ///
    /// `accepts` decides about the marked frame if that is not valid.
    pub(crate) fn find_loss(
        self,
        backend: &dyn Backend,
        dir: &Path,
        accepts: impl Fn(&Reader, u64) -> Result<bool, IoError>,
    ) -> Result<Option<(&'static str, u64)>, IoError> {
        for (header, frame) in [(self.header, self.frame), (self.other, 0)] {
            // The files are used in turn, so a generation has the parity of its file.
            let name = FILE_NAMES[(header.generation % 2) as usize];
            let Opened::Valid(mut reader) = Opened::at(backend, &dir.join(name))? else {
                return Ok(Some((name, 0)));
            };

            let has_reached = match reader.header == header {
                true if frame == 0 => true,
                true => reader.read_frame(frame)?.is_some() || accepts(&reader, frame)?,
                false => reader.header.generation > header.generation,
            };
            if !has_reached {
                return Ok(Some((name, frame)));
            }
        }
        Ok(None)
    }
}
