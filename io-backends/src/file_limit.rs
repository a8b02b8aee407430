//! The size limit of a file that is read and written whole.

use std::hint::black_box;
use std::io::ErrorKind;
use std::path::Path;

use crate::at_open::len_at_open;
use crate::backend::Namespace;
use crate::backend::RawFile;
use crate::error::IoError;

/// The size up to which a file is parsed without a check of the available memory.
const UNCHECKED_MAX: usize = 1 << 20;

/// The limit of one kind of file. Its readers and writers share it, so that no file is written that would be refused.
#[derive(Clone, Copy, Debug)]
pub struct FileLimit {
    /// The largest size in bytes.
    pub size_max: u64,
    /// The memory that the parsed contents can take, per byte of the file.
    expansion: usize,
}

impl FileLimit {
    /// Creates the limit for files of up to `size_max` bytes, whose parsed contents take up to `expansion` times their size.
    pub const fn new(size_max: u64, expansion: usize) -> FileLimit {
        FileLimit { size_max, expansion }
    }

    /// Reads a file for parsing, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Those of [`Namespace::read`], and [`ErrorKind::OutOfMemory`] if the process cannot allocate the parsed contents. A
    /// parser would abort the process instead.
    pub fn read(self, names: &dyn Namespace, path: &Path) -> Result<Option<Vec<u8>>, IoError> {
        let contents = names.read(path, self.size_max)?;
        self.check_memory(path, contents.as_ref().map_or(0, Vec::len))?;
        Ok(contents)
    }

    /// Works like [`read`](Self::read) for a file that has just been opened.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn read_opened(self, file: &dyn RawFile) -> Result<Vec<u8>, IoError> {
        let (path, len) = (file.path(), len_at_open(file)?);
        self.check(&path, len)?;
        self.check_memory(&path, len as usize)?;

        let mut contents = vec![0; len as usize];
        let mut count = 0;
        while count < contents.len()
            && let read @ 1.. = file.read_at(&mut contents[count..], count as u64)?
        {
            count += read;
        }
        contents.truncate(count);
        Ok(contents)
    }

    fn check_memory(self, path: &Path, len: usize) -> Result<(), IoError> {
        let needed = len.saturating_mul(self.expansion);
        if len > UNCHECKED_MAX && !can_allocate(needed) {
            let why = format!("out of memory: the file has {len} bytes, and parsing it can take {needed}");
            return Err(IoError::because("read", path, ErrorKind::OutOfMemory, why));
        }
        Ok(())
    }

    /// Checks the size that the file at `path` is about to get.
    ///
    /// # Errors
    /// [`ErrorKind::FileTooLarge`] if [`read`](Self::read) would refuse a file of `len` bytes.
    pub fn check(self, path: &Path, len: u64) -> Result<(), IoError> {
        if len > self.size_max {
            let why =
                format!("the file would have {len} bytes, which exceeds its limit of {}", self.size_max);
            return Err(IoError::because("write", path, ErrorKind::FileTooLarge, why));
        }
        Ok(())
    }

    /// Replaces a file atomically and durably.
    ///
    /// # Errors
    /// Those of [`check`](Self::check), after which the file is unchanged, and of [`Namespace::replace`].
    pub fn replace(self, names: &dyn Namespace, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        self.check(path, contents.len() as u64)?;
        names.replace(path, contents)
    }
}

/// Allocates and frees `size` bytes without touching them.
fn can_allocate(size: usize) -> bool {
    let mut space = Vec::<u8>::new();
    let reserved = space.try_reserve_exact(size);
    // The optimizer may remove an unused allocation.
    black_box(space);
    reserved.is_ok()
}
