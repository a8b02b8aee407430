//! Keeps a new backup or restore from opening as an empty store before it has written its notice.
//!
//! The marker is an empty file, which fits on a full disk. No open accepts a directory that has it and no `kseg-topics.json`.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind};
use std::path::Path;

use kseg_io_backends::IoError;
use kseg_io_backends::internal::Readers;
use kseg_log::LogDir;
use kseg_log::internal::own_files::UNFINISHED_COPY;

use crate::Backend;

/// Creates the missing directory `path` together with its marker, so that only `readers` can enter it.
pub fn create_marked(backend: &dyn Backend, path: &Path, readers: &Readers) -> Result<(), IoError> {
    let names = backend.names();

    // The next attempt reuses a folder that a crash has left.
    let mut hasher = DefaultHasher::new();
    path.file_name().hash(&mut hasher);
    let temporary = path.with_file_name(format!(".{UNFINISHED_COPY}.{:016x}", hasher.finish()));

    let created = mark_new(backend, &temporary, readers).and_then(|()| names.rename(&temporary, path));
    let Err(error) = created else { return Ok(()) };

    // The first error matters more.
    let _ = names.remove_dir_all(&temporary);
    if error.kind() == ErrorKind::CrossesDevices {
        return mark_new(backend, path, readers);
    }
    // The lock decides between two concurrent copies.
    if names.stat(path)?.is_some() { Ok(()) } else { Err(naming(path, error)) }
}

/// Names `path` in place of its temporary folder, if `error` refuses the access to that.
fn naming(path: &Path, error: IoError) -> IoError {
    if error.kind() != ErrorKind::PermissionDenied {
        return error;
    }
    IoError::new(error.op(), path, io::Error::new(error.kind(), error.io_error().to_string()))
}

fn mark_new(backend: &dyn Backend, folder: &Path, readers: &Readers) -> Result<(), IoError> {
    readers.create(backend, folder)?;
    mark(backend, folder)
}

fn mark(backend: &dyn Backend, folder: &Path) -> Result<(), IoError> {
    backend.names().write(&folder.join(UNFINISHED_COPY), &[], false)?;
    backend.names().sync_dir(folder)
}

/// Durably writes the `notice` in place of `kseg-topics.json`. The caller has locked the directory, which has no data.
pub fn write_notice(backend: &dyn Backend, path: &Path, notice: &[u8]) -> Result<(), IoError> {
    let names = backend.names();
    let marker = path.join(UNFINISHED_COPY);
    if names.stat(&marker)?.is_none() {
        mark(backend, path)?;
    }

    names.replace(&path.join(LogDir::TOPICS_FILE), notice)?;
    names.remove(&marker).map(drop)
}
