//! The lock of a data directory.
//!
//! A broker locks only the file `.lock`. A removal of that file would admit a second writer, so kseg locks the directory too.

use std::path::Path;

use kseg_io_backends::{Held, IoError, Namespace};

/// The name of the lock file.
pub const LOCK: &str = ".lock";

#[derive(Debug)]
struct DirLock {
    _file: Box<dyn Held>,
    _dir: Box<dyn Held>,
}

impl Held for DirLock {}

/// A placeholder for a lock that the caller holds.
#[derive(Debug)]
pub(crate) struct HeldByCaller;

impl Held for HeldByCaller {}

/// Excludes every other writer from the data directory `root` until the result is dropped. Does not wait.
///
/// # Errors
/// Kind [`WouldBlock`](std::io::ErrorKind::WouldBlock) if there is a writer, with the contended path.
pub fn lock(names: &dyn Namespace, root: &Path) -> Result<Box<dyn Held>, IoError> {
    let file = names.lock(&root.join(LOCK))?;
    let dir = names.lock_dir(root)?;
    Ok(Box::new(DirLock { _file: file, _dir: dir }))
}

/// Returns whether the data directory `root` is known to have a writer.
pub fn is_locked(names: &dyn Namespace, root: &Path) -> bool {
    names.is_locked(&root.join(LOCK)) || names.is_locked(root)
}
