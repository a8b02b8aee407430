//! Detects an open file that another program has removed, renamed or replaced.

use std::io;
use std::path::Path;

use crate::{IoError, Namespace, RawFile};

/// Fails if `path` is known not to lead to `file` any more. A file in memory has no other users, and is not checked.
pub fn check_name(names: &dyn Namespace, file: &dyn RawFile, path: &Path) -> Result<(), IoError> {
    let Some(descriptor) = file.as_fd() else { return Ok(()) };

    let change = match (names.stat(path), rustix::fs::fstat(descriptor)) {
        (Ok(None), _) => "removed or renamed",
        (Ok(Some(named)), Ok(open)) if named.inode.is_some_and(|inode| inode != open.st_ino) => "replaced",
        // A failed lookup, as without a permission, is no evidence.
        _ => return Ok(()),
    };
    let cause = format!("another program has {change} this file while it was being written");
    Err(IoError::new("check", path, io::Error::new(io::ErrorKind::NotFound, cause)))
}
