//! The access that a file's mode and POSIX ACL grant. `acl(5)` describes the rules.
#![allow(clippy::little_endian_bytes, reason = "the kernel stores an ACL in this order")]

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use crate::os::platform;

/// The permissions to read a file, and to pass through a folder.
pub(crate) const READ: u32 = 0o4;
pub(crate) const SEARCH: u32 = 0o1;

// Source: Linux, `include/uapi/linux/posix_acl.h` and `posix_acl_xattr.h`.
const VERSION: [u8; 4] = 2_u32.to_le_bytes();
const NAMED_USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;

/// A user or a group, by its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Principal {
    User(u32),
    Group(u32),
}

/// The permissions of one file or folder.
#[derive(Debug)]
pub(crate) struct Acl {
    pub(crate) is_dir: bool,
    pub(crate) owner: u32,
    pub(crate) mode: u32,
    /// The effective permissions of the owning group, and of the named users and groups.
    entries: Vec<(Principal, u32)>,
}

impl Acl {
    /// Reads the permissions of `path`. Follows symbolic links.
    pub(crate) fn of(path: &Path) -> io::Result<Acl> {
        let metadata = fs::metadata(path)?;
        let group = Principal::Group(metadata.gid());
        let mode = metadata.mode() & 0o7777;
        let mask = (mode >> 3) & 0o7;

        let entries = match platform::access_acl(path)? {
            Some(bytes) => parse(&bytes, group, mask).ok_or(io::ErrorKind::InvalidData)?,
            None => vec![(group, mask)],
        };
        Ok(Acl { is_dir: metadata.is_dir(), owner: metadata.uid(), mode, entries })
    }

    /// Returns the users and groups whose entries give them any access.
    pub(crate) fn principals(&self) -> impl Iterator<Item = Principal> {
        self.entries.iter().filter(|(_, permissions)| *permissions != 0).map(|(principal, _)| *principal)
    }

    /// Returns the users and whole groups that have `access`, or `None` if everyone has it.
    pub(crate) fn only_granted(&self, access: u32) -> Option<BTreeSet<Principal>> {
        let (granted, denied): (Vec<_>, Vec<_>) =
            self.entries.iter().copied().partition(|(_, permissions)| permissions & access != 0);
        if denied.is_empty() && self.mode & access != 0 {
            return None;
        }

        // A user's own entry takes precedence over those of the groups, and the user may be in any of them.
        let is_user = |principal: &Principal| matches!(principal, Principal::User(_));
        let denies_user = denied.iter().any(|(principal, _)| is_user(principal));
        let granted = granted.into_iter().map(|(principal, _)| principal);
        Some(granted.filter(|principal| is_user(principal) || !denies_user).collect())
    }
}

/// Returns the entries that `mask` limits, or `None` if the format is unknown.
fn parse(bytes: &[u8], owning_group: Principal, mask: u32) -> Option<Vec<(Principal, u32)>> {
    let (stored, []) = bytes.strip_prefix(&VERSION)?.as_chunks::<8>() else { return None };

    let mut entries = Vec::new();
    for &[tag_low, tag_high, permissions, _, id @ ..] in stored {
        let principal = match u16::from_le_bytes([tag_low, tag_high]) {
            NAMED_USER => Principal::User(u32::from_le_bytes(id)),
            NAMED_GROUP => Principal::Group(u32::from_le_bytes(id)),
            OWNING_GROUP => owning_group,
            // The mode has the others.
            _ => continue,
        };
        entries.push((principal, u32::from(permissions) & mask));
    }
    Some(entries)
}
