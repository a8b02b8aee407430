//! Deleting a segment whose rename to `.deleted` would copy it, as overlayfs does with a file of a container's image.

use std::path::PathBuf;

use crate::error::Result;
use crate::file_names::{FileKind, Suffix, file_name};
use crate::segment::Segment;

#[doc(hidden)]
impl Segment {
    /// Returns whether a [`rename`](Self::rename) to [`Suffix::Deleted`] may copy the `.log` file.
    pub fn rename_may_copy(&self) -> bool {
        self.path() != self.deleted_path() && self.log.may_be_copied()
    }

    /// Works like a [`rename`](Self::rename) to [`Suffix::Deleted`], but closes the segment, and removes its `.log` file and
    /// its offset and time indexes. [`remove`](Self::remove) deletes the rest.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if a step fails. The segment stays usable if its [`path`](Self::path) is unchanged.
    pub fn unlink(&self) -> Result<()> {
        // The indexes go first, because an index without its `.log` file is evidence of a loss.
        let mut indexes = self.indexes_mut();
        self.backend.names().remove(indexes.offset.path())?;
        self.backend.names().remove(indexes.time.path())?;
        self.log.unlink(&self.deleted_path(), None)?;
        indexes.release();
        indexes.closed = true;
        drop(indexes);

        self.rename_indexes(Suffix::Deleted)
    }

    /// Works like a [`rename`](Self::rename) to [`Suffix::Deleted`], but removes the `.log` file and keeps its descriptor
    /// until [`remove`](Self::remove). A file that cannot be opened is renamed.
    ///
    /// # Errors
    /// The same as [`rename`](Self::rename).
    pub fn unlink_keeping_open(&self) -> Result<()> {
        let Ok(open) = self.log.open() else { return self.rename(Suffix::Deleted) };

        self.log.unlink(&self.deleted_path(), Some(open))?;
        self.rename_indexes(Suffix::Deleted)
    }

    fn deleted_path(&self) -> PathBuf {
        self.dir().join(file_name(self.base, FileKind::Log, Suffix::Deleted))
    }
}
