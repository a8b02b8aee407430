//! Detects an open file that another program has removed, renamed or replaced.
//!
//! Writers check after every sync, so the usual case is one lookup that reads no timestamps.

use std::io;
use std::path::Path;

use crate::os::platform::{inode_at, inode_of};
use crate::{IoError, Namespace, RawFile};

/// The device and inode number of an open file, if it has a descriptor.
#[derive(Clone, Copy, Debug)]
pub struct FileIdentity(Option<(u64, u64)>);

impl FileIdentity {
    /// Returns the identity of `file`, which is valid while that is open.
    pub fn of(file: &dyn RawFile) -> FileIdentity {
        FileIdentity(
            file.as_fd().and_then(|descriptor| file.caps().inode.or_else(|| inode_of(descriptor).ok())),
        )
    }

    /// Fails if `path` is known not to lead to the file any more. Without a descriptor, only a missing name is noticed.
    pub fn check_name(self, names: &dyn Namespace, path: &Path) -> Result<(), IoError> {
        if self.0.is_some() && inode_at(path).ok() == self.0 {
            return Ok(());
        }

        // The backend can resolve the path in another way, as after a rename of its locked directory.
        let is_other = |named: Option<u64>| named.zip(self.0).is_some_and(|(named, (_, open))| named != open);
        let change = match names.stat(path) {
            Ok(None) => "removed or renamed",
            Ok(Some(named)) if is_other(named.inode) => "replaced",
            // A failed lookup, as without a permission, is no evidence.
            _ => return Ok(()),
        };

        let cause = format!(
            "another program has {change} this file while it was being written; stop that program, and reopen"
        );
        Err(IoError::new("check", path, io::Error::new(io::ErrorKind::NotFound, cause)))
    }
}
