//! The access to a copy, with POSIX ACLs on its source or its own folder.
#![cfg(target_os = "linux")]
#![allow(clippy::little_endian_bytes, reason = "the kernel stores an ACL in this order")]

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use kseg_io_backends::StdBackend;
use kseg_io_backends::internal::Readers;
use rustix::fs::{XattrFlags, setxattr};

/// The permissions of the owning group and of others, and the named users and groups with theirs.
type Access = (u16, u16, &'static [(u32, u16)], &'static [(u32, u16)]);

/// Creates a folder. Returns `false` if its file system has no ACLs.
fn create(folder: &Path, (group, others, users, groups): Access) -> bool {
    const NO_ID: u32 = u32::MAX;
    let mut entries = vec![(0x01_u16, NO_ID, 7)];
    entries.extend(users.iter().map(|&(id, permissions)| (0x02, id, permissions)));
    entries.push((0x04, NO_ID, group));
    entries.extend(groups.iter().map(|&(id, permissions)| (0x08, id, permissions)));
    entries.extend([(0x10, NO_ID, 5), (0x20, NO_ID, others)]);

    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, id, permissions) in entries {
        bytes.extend([tag.to_le_bytes(), u16::to_le_bytes(permissions)].concat());
        bytes.extend(id.to_le_bytes());
    }

    fs::create_dir(folder).unwrap();
    let set = setxattr(folder, "system.posix_acl_access", &bytes, XattrFlags::empty());
    set.inspect_err(|error| crate::skip::skip("acl", error)).is_ok()
}

#[test]
fn an_acl_never_opens_a_copy_to_more_users() {
    const PUBLIC: Access = (5, 5, &[], &[]);
    let cases: [(Access, Access, u32); 7] = [
        // The mode shows the mask, and not the access of the owning group.
        ((0, 0, &[(60002, 5)], &[]), PUBLIC, 0o700),
        ((5, 0, &[(60002, 5)], &[]), PUBLIC, 0o750),
        // One user or group is excluded from a public source.
        ((5, 5, &[(60002, 0)], &[]), PUBLIC, 0o700),
        ((5, 5, &[], &[(60100, 0)]), PUBLIC, 0o750),
        // The copy has a named entry.
        ((5, 0, &[], &[]), (5, 0, &[(60002, 5)], &[]), 0o700),
        ((5, 0, &[], &[]), (5, 0, &[], &[(60100, 5)]), 0o700),
        ((0, 0, &[(60002, 5)], &[]), (0, 5, &[(60002, 5)], &[]), 0o750),
    ];

    for (of_source, of_copy, expected) in cases {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        let [source, copy] = ["source", "copy"].map(|name| dir.path().join(name));
        if !create(&source, of_source) || !create(&copy, of_copy) {
            return;
        }

        let backend = StdBackend::new();
        Readers::of(&backend, &source, &|_| true).restrict(&backend, &copy).unwrap();

        // A folder above the temporary one may exclude further users.
        let is_reachable = Readers::of(&backend, dir.path(), &|_| false) == Readers::EVERYONE;
        let mode = fs::metadata(&copy).unwrap().mode() & 0o777;
        assert!(
            mode == expected || (!is_reachable && mode == 0o700),
            "{mode:o}: {of_source:?} to {of_copy:?}"
        );
    }
}
