//! Starting a segment on a disk that creates no files, so that the previous one can be deleted.
//!
//! A disk can lack inodes, and XFS needs about 190 KiB to create even an empty file. Shortening and renaming a file need neither.
//! Source: Linux `xfs_create` and `xfs_rename`.
//!
//! An index of the previous segment therefore becomes the new `.log` file. A crash leaves that segment with an empty or a missing
//! index, which is rebuilt, and possibly an empty successor, as after any roll.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Namespace, OpenHow, Verdict};

use crate::config::SegmentConfig;
use crate::error::Result;
use crate::file_names::{FileKind, Suffix, file_name};
use crate::indexes::file::LazyIndex;
use crate::indexes::file::view::Kind;
use crate::log_file::LogFile;
use crate::segment::Segment;

#[doc(hidden)]
impl Segment {
    /// Works like [`create`](Self::create) for the successor of this sealed segment, which is about to be deleted.
    ///
    /// If the disk refuses a new file, this segment gives up the file of an index. It stays readable.
    ///
    /// # Errors
    /// Those of `create`.
    pub fn create_successor(&self, base: Offset, config: SegmentConfig, now_ms: i64) -> Result<Segment> {
        let (backend, dir) = (Arc::clone(&self.backend), self.dir());
        let path = dir.join(file_name(base, FileKind::Log, Suffix::None));
        let create = |how| LogFile::create(Arc::clone(&backend), path.clone(), how, config.preallocate);

        let log = match create(OpenHow::CreateNew) {
            Err(full) if full.has_verdict(Verdict::NoSpace) => {
                self.give_up_index(&path)?;
                create(OpenHow::Write).inspect_err(|_| drop(backend.names().remove(&path)))?
            }
            created => created?,
        };
        Ok(Segment::from_parts(backend, &dir, base, Suffix::None, config, now_ms, log, true))
    }

    /// Turns an index into the empty file `path`. The time index comes last, because a deletion can reuse its block.
    fn give_up_index(&self, path: &Path) -> Result<()> {
        let names = self.backend.names();
        let mut indexes = self.indexes_mut();

        match move_emptied(names, &mut indexes.offset, path) {
            Err(full) if full.has_verdict(Verdict::NoSpace) => {
                // The index has no file, or the folder needs the room of its name for the new one.
                names.remove(indexes.offset.path())?;
                move_emptied(names, &mut indexes.time, path)
            }
            moved => moved,
        }
    }
}

fn move_emptied<K: Kind>(names: &dyn Namespace, index: &mut LazyIndex<K>, to: &Path) -> Result<()> {
    index.release();
    // Without the sync, a power loss could leave index entries under the name of a segment.
    names.write(index.path(), &[], true)?;
    Ok(names.rename(index.path(), to)?)
}
