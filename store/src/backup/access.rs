//! Keeps a copy from being more readable than its source.
//!
//! Only the mode of the copy's root is changed, because nobody reaches its files without that folder. A [`Backend`] has no
//! modes, so this module uses the file system, and does nothing on a disk in memory.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use kseg_io_backends::IoError;

use crate::Backend;

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
/// The bits of `OTHERS` for reading a file, and for passing through a folder.
const READ: u32 = 0o004;
const SEARCH: u32 = 0o001;

/// The users besides its owner who may read a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// No other user.
    Nobody,
    /// The members of this group.
    Group(u32),
    /// All users.
    Everyone,
}

impl Readers {
    /// Returns the users who can read all records of the data directory `root`.
    pub fn of(backend: &dyn Backend, root: &Path) -> Readers {
        if backend.name() == "memory" {
            return Readers::Nobody;
        }
        // A source that cannot be examined may be private.
        Readers::find(root).unwrap_or(Readers::Nobody)
    }

    fn find(root: &Path) -> io::Result<Readers> {
        let mut readers = Readers::Everyone;
        for folder in root.canonicalize()?.ancestors() {
            readers.narrow(&fs::metadata(folder)?, SEARCH);
        }

        for entry in fs::read_dir(root)? {
            if readers == Readers::Nobody {
                break;
            }
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if kseg_log::directory::parse_dir_name(&name).is_ok() {
                unless_removed(readers.narrow_to_partition(&entry.path()))?;
            } else if name.starts_with(kseg_log::internal::own_files::JOURNAL_PREFIX) {
                unless_removed(fs::metadata(entry.path()).map(|file| readers.narrow(&file, READ)))?;
            }
        }
        Ok(readers)
    }

    fn narrow_to_partition(&mut self, folder: &Path) -> io::Result<()> {
        self.narrow(&fs::metadata(folder)?, SEARCH);

        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                unless_removed(fs::metadata(path).map(|file| self.narrow(&file, READ)))?;
            }
        }
        Ok(())
    }

    /// Removes the users who lack the `access` to a file or folder.
    fn narrow(&mut self, entry: &Metadata, access: u32) {
        let allows_group = entry.mode() & (access << 3) != 0;
        let allows_others = entry.mode() & access != 0;

        *self = match *self {
            unchanged if allows_group && allows_others => unchanged,
            Readers::Everyone if allows_group => Readers::Group(entry.gid()),
            Readers::Group(group) if allows_group && group == entry.gid() => Readers::Group(group),
            _ => Readers::Nobody,
        };
    }

    /// Takes the access to `folder` from all other users. Never adds any.
    pub fn restrict(self, backend: &dyn Backend, folder: &Path) -> Result<(), IoError> {
        if self == Readers::Everyone || backend.name() == "memory" {
            return Ok(());
        }

        let found = fs::metadata(folder).map_err(|error| IoError::new("stat", folder, error))?;
        let denied = if self == Readers::Group(found.gid()) { OTHERS } else { GROUP | OTHERS };
        if found.mode() & denied == 0 {
            return Ok(());
        }

        fs::set_permissions(folder, Permissions::from_mode(found.mode() & !denied)).map_err(|error| {
            let cause = format!("{error}; the copy must be private, so use a folder that this user owns");
            IoError::new("chmod", folder, io::Error::new(error.kind(), cause))
        })?;
        backend.names().sync_dir(folder)
    }
}

/// Ignores the absence of a file that a running store has removed.
fn unless_removed(examined: io::Result<()>) -> io::Result<()> {
    match examined {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
        examined => examined,
    }
}
