//! The two journal files: creating, writing and removing them.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Backend, IoError, Op, OpenHow, RawFile, Verdict, aligned_bytes, write_all};

use crate::frame::FileHeader;

/// The names of the journal's files in its directory.
pub const FILE_NAMES: [&str; 2] = ["kseg-journal.0", "kseg-journal.1"];

/// Returns whether `dir` contains a journal file.
///
/// # Errors
/// Fails if the directory cannot be searched.
pub fn exists(backend: &dyn Backend, dir: &Path) -> Result<bool, IoError> {
    FILE_NAMES
        .iter()
        .try_fold(false, |found, name| Ok(found || backend.names().stat(&dir.join(name))?.is_some()))
}

/// Durably removes the journal in `dir`, if there is one. Its entries must be durable elsewhere.
///
/// # Errors
/// Fails if a file cannot be removed or the directory cannot be synced.
pub fn remove(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
    let mut removed = false;
    for name in FILE_NAMES {
        removed |= backend.names().remove(&dir.join(name))?;
    }
    if removed { backend.names().sync_dir(dir) } else { Ok(()) }
}

#[derive(Clone, Debug)]
pub(crate) struct JournalFile(Arc<dyn RawFile>);

impl JournalFile {
    pub(crate) fn create(backend: &dyn Backend, path: &Path) -> Result<JournalFile, IoError> {
        backend.open(path, OpenHow::CreateNew).map(JournalFile)
    }

    /// Durably starts a generation, which discards the file's frames.
    pub(crate) fn start(&self, generation: u64) -> Result<FileHeader, IoError> {
        let header = FileHeader { generation, salt: RandomState::new().hash_one(generation) };
        self.write(0, header.encode().freeze())?;
        self.sync().map(|()| header)
    }

    pub(crate) fn write(&self, position: u64, blocks: Bytes) -> Result<(), IoError> {
        let blocks = match self.0.align().is_none() {
            true => blocks,
            false => aligned_bytes(blocks.len(), |buffer| buffer.copy_from_slice(&blocks)),
        };
        write_all(&*self.0, position, blocks.into()).map(drop)
    }

    pub(crate) fn sync(&self) -> Result<(), IoError> {
        // A sync that fails for lack of space has lost its writes like any other.
        let synced = self.0.submit(Op::Flush { metadata: false }).wait().result;
        synced.map(drop).map_err(|error| error.with_verdict(Verdict::Damaged))
    }
}
