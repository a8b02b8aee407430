//! The memory that backends pin. This is a separate program, because the kernel counts it per process.
#![cfg(all(uring, not(loom)))]

#[path = "support/skip.rs"]
mod skip;

#[test]
fn buffered_rings_pin_no_memory() {
    let rings = ["uring", "uring,registered=on", "uring+dontcache"].map(kseg_io_backends::open);
    for error in rings.iter().filter_map(|ring| ring.as_ref().err()) {
        skip::skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, error);
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let pinned = status.lines().find_map(|line| line.strip_prefix("VmPin:")).unwrap();
    assert_eq!(pinned.trim(), "0 kB");
}
