//! Keeps a copy from being more readable than its source.
//!
//! Only the mode of the copy's root is changed, because nobody reaches its files without that folder. The backend
//! [locates](crate::Namespace::real_path) both. Modes and POSIX ACLs count. Other kinds of ACL are not read.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::backend::Backend;
use crate::backend::real_path::locate;
use crate::error::IoError;
use crate::os::acl::{Acl, Principal, READ, SEARCH};

const GROUP_BITS: u32 = 0o070;
const OTHER_BITS: u32 = 0o007;

const REMEDY: &str = "use a new subfolder. If the disk stores no modes, as with FAT, exFAT or NTFS, mount it with umask=077 \
                      or use another disk";

/// The users besides its owner who may read a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readers {
    /// `None` stands for all users.
    only: Option<BTreeSet<Principal>>,
}

impl Readers {
    /// No other user.
    pub const NOBODY: Readers = Readers { only: Some(BTreeSet::new()) };
    /// All users.
    pub const EVERYONE: Readers = Readers { only: None };

    /// Returns the users who can reach `root`, and read the files and folders in it whose names `has_data` accepts.
    pub fn of(backend: &dyn Backend, root: &Path, has_data: &dyn Fn(&str) -> bool) -> Readers {
        // A source that cannot be examined may be private.
        let Ok(Some(root)) = locate(backend, root) else { return Readers::NOBODY };

        let mut readers = Readers::EVERYONE;
        readers.narrow_to_folder(&root, has_data).map_or(Readers::NOBODY, |()| readers)
    }

    fn narrow_to_folder(&mut self, folder: &Path, has_data: &dyn Fn(&str) -> bool) -> io::Result<()> {
        for step in folder.ancestors() {
            self.narrow(&Acl::of(step)?, SEARCH);
        }
        self.narrow_to_entries(folder, has_data)
    }

    fn narrow_to_entries(&mut self, folder: &Path, has_data: &dyn Fn(&str) -> bool) -> io::Result<()> {
        for entry in fs::read_dir(folder)? {
            if *self == Readers::NOBODY {
                break;
            }

            let entry = entry?;
            if !has_data(&entry.file_name().to_string_lossy()) {
                continue;
            }
            match self.narrow_to_entry(&entry, has_data) {
                // A running writer has removed it.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                narrowed => narrowed?,
            }
        }
        Ok(())
    }

    fn narrow_to_entry(&mut self, entry: &fs::DirEntry, has_data: &dyn Fn(&str) -> bool) -> io::Result<()> {
        let mut path = entry.path();
        if entry.file_type()?.is_symlink() {
            path = path.canonicalize()?;
            for step in path.ancestors().skip(1) {
                self.narrow(&Acl::of(step)?, SEARCH);
            }
        }

        let acl = Acl::of(&path)?;
        if !acl.is_dir {
            self.narrow(&acl, READ);
            return Ok(());
        }

        self.narrow(&acl, SEARCH);
        // The kernel ends a loop of links only in the unresolved path.
        self.narrow_to_entries(&entry.path(), has_data)
    }

    /// Removes the users who may lack the `access` to a file or folder.
    fn narrow(&mut self, acl: &Acl, access: u32) {
        let Some(granted) = acl.only_granted(access) else { return };

        match &mut self.only {
            Some(only) => only.retain(|principal| granted.contains(principal)),
            None => self.only = Some(granted),
        }
    }

    /// Takes the access to `folder` from all other users, and never adds any. Fails if one of them can still enter it.
    pub fn restrict(&self, backend: &dyn Backend, folder: &Path) -> Result<(), IoError> {
        let Some(allowed) = &self.only else { return Ok(()) };
        let Some(real) = locate(backend, folder)? else { return Ok(()) };
        let read_acl = |path: &Path| Acl::of(path).map_err(|error| IoError::new("stat", folder, error));

        let before = read_acl(&real)?;
        let excess = excess_bits(&before, allowed);
        if excess == 0 {
            return Ok(());
        }

        // A file system without modes can report a success and change nothing.
        let changed = fs::set_permissions(&real, Permissions::from_mode(before.mode & !excess));
        let after = read_acl(&real)?;
        if excess_bits(&after, allowed) == 0 {
            return backend.names().sync_dir(folder);
        }

        let user = rustix::process::geteuid().as_raw();
        for above in real.ancestors().skip(1) {
            let acl = read_acl(above)?;
            if [0, user].contains(&acl.owner) && excess_bits(&acl, allowed) == 0 {
                return Ok(());
            }
        }

        let ignored = || io::Error::new(ErrorKind::PermissionDenied, "the disk ignores the change");
        let error = changed.err().unwrap_or_else(ignored);
        let mode = after.mode & 0o777;
        let cause = format!("the copy must be private, but its mode stays {mode:o}: {error}; {REMEDY}");
        Err(IoError::because("chmod", folder, error.kind(), cause))
    }

    /// Creates `folder` and its parents without a sync, unless they exist, and restricts it. An error leaves none of the
    /// new folders.
    pub fn create(&self, backend: &dyn Backend, folder: &Path) -> Result<(), IoError> {
        let names = backend.names();
        let is_missing = |path: &&Path| matches!(names.stat(path), Ok(None));
        let missing = Vec::from_iter(folder.ancestors().take_while(is_missing));

        let created = names.create_dir_all(folder).and_then(|()| self.restrict(backend, folder));
        if created.is_err() {
            for real in missing.into_iter().filter_map(|path| names.real_path(path).ok()?) {
                // A concurrent copy may be using a parent, which is then not empty.
                let _ = fs::remove_dir(real);
            }
        }
        created
    }
}

/// Returns the bits of a mode that give access to others than the `allowed` users and this process.
///
/// With an ACL, the group's bits are the mask for all of its entries.
fn excess_bits(acl: &Acl, allowed: &BTreeSet<Principal>) -> u32 {
    let own = Principal::User(rustix::process::geteuid().as_raw());
    let is_allowed = |principal: Principal| principal == own || allowed.contains(&principal);

    let denied = if acl.principals().all(is_allowed) { OTHER_BITS } else { GROUP_BITS | OTHER_BITS };
    acl.mode & denied
}
