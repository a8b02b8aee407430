//! Reports tests that cannot run on this machine. Other crates share this file through a symbolic link.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::Write;

/// The names that `KSEG_REQUIRE` accepts. `tmpfs-modes` is direct or uncached I/O on tmpfs.
/// `root` is a privilege other than mounting, such as changing the owner of a file.
const FACILITIES: &[&str] = &[
    "io_uring",
    "direct",
    "mmap",
    "dontcache",
    "creation-times",
    "tmpfs",
    "tmpfs-modes",
    "ext3",
    "ext4",
    "xfs",
    "btrfs",
    "overlayfs",
    "block-device",
    "fio",
    "strace",
    "valgrind",
    "script",
    "seccomp",
    "rlimit",
    "root",
    "acl",
    "user-namespaces",
];

thread_local! {
    static REPORTED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Reports, once per test, that the test skips the part that needs `facility`.
///
/// # Panics
/// Panics if the comma-separated list in `KSEG_REQUIRE` contains `facility` or an unknown name, or if `facility` is unknown.
#[track_caller]
pub(crate) fn skip(facility: &str, reason: impl Display) {
    assert!(FACILITIES.contains(&facility), "a test cannot skip {facility:?}: {reason}");

    let required = std::env::var_os("KSEG_REQUIRE").unwrap_or_default();
    for name in required.to_string_lossy().split(',').map(str::trim).filter(|name| !name.is_empty()) {
        assert!(FACILITIES.contains(&name), "unknown name {name:?} in KSEG_REQUIRE; use {FACILITIES:?}");
        assert!(name != facility, "KSEG_REQUIRE lists {facility}, which is unavailable: {reason}");
    }
    if REPORTED.with_borrow_mut(|reported| reported.insert(facility.to_owned())) {
        let thread = std::thread::current();
        let line = format!("SKIPPED {facility} in {}: {reason}\n", thread.name().unwrap_or("a test"));
        // libtest captures `eprintln!`, but not writes to the handle.
        std::io::stderr().write_all(line.as_bytes()).expect("standard error is writable");
    }
}
