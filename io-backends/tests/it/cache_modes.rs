//! The system calls and effects of each option and cache mode.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, OpenHow, appender};

use crate::fixtures;

const SIZE: usize = 70_000;

/// The calls each backend is expected to make on its file.
const EXPECTED_CALLS: [(&str, &[&str]); 7] = [
    ("std,dsync=on", &["pwritev2(", "RWF_DSYNC"]),
    ("std,writebehind=64k", &["sync_file_range(", "SYNC_FILE_RANGE_WRITE"]),
    ("std,preallocate=1m", &["fallocate(", "FALLOC_FL_KEEP_SIZE"]),
    ("std,zeroed=64k", &["pwrite64(", "\\0\\0\\0"]),
    ("std+direct", &["openat(", "O_DIRECT"]),
    ("uring,preallocate=1m", &["fallocate(", "FALLOC_FL_KEEP_SIZE"]),
    ("uring+direct", &["openat(", "O_DIRECT"]),
];

/// Runs a fixed append and flush workload.
fn run_workload(backend: &dyn Backend, dir: &Path) -> Arc<dyn Appender> {
    std::fs::create_dir_all(dir).unwrap();
    let log = appender(backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap(), 0).unwrap();
    for _ in 0..3 {
        log.append(Bytes::from(vec![7; SIZE]).into()).unwrap();
    }
    assert_eq!(log.flush().unwrap(), 3 * SIZE as u64);
    log
}

#[test]
fn every_mode_appends_and_flushes() {
    let dir = fixtures::on_disk();
    for (index, (spec, _)) in EXPECTED_CALLS.iter().enumerate() {
        if let Some(backend) = fixtures::backend(spec, dir.path()) {
            run_workload(&*backend, &dir.path().join(format!("mode-{index}")));
        }
    }
}

#[test]
fn every_mode_makes_its_expected_system_calls() {
    let dir = fixtures::on_disk();
    let calls = "trace=openat,pwrite64,pwritev2,fallocate,sync_file_range,/fadvise,io_uring_register";
    let Some(trace) = fixtures::traced("cache_modes::every_mode_appends_and_flushes", calls, dir.path())
    else {
        return;
    };
    for (index, (spec, expected)) in EXPECTED_CALLS.iter().enumerate() {
        if fixtures::backend(spec, dir.path()).is_none() {
            continue;
        }
        let is_overlay = rustix::fs::statfs(dir.path()).unwrap().f_type == 0x794c_7630;
        let expected =
            if is_overlay && spec.contains("writebehind") { &["POSIX_FADV_DONTNEED"] } else { *expected };
        let file = format!("/mode-{index}/0.log");
        let of_file: Vec<&str> = trace.lines().filter(|line| line.contains(&file)).collect();
        let is_expected = |line: &&&str| expected.iter().all(|part| line.contains(part));
        assert!(of_file.iter().any(|line| is_expected(&line)), "{spec}: no {expected:?} in {of_file:#?}");
        if *spec == "uring+direct" {
            assert!(trace.contains("IORING_REGISTER_BUFFERS"), "{trace}");
        }
    }
}

#[test]
fn dsync_writes_flush_the_device() {
    let Some(ext4) = fixtures::on_loop("ext4", 512, 100 << 20) else { return };
    let specs = ["std,dsync=on", "std+direct,dsync=on", "uring,inline=0,dsync=on", "uring+direct,dsync=on"];
    for (index, spec) in specs.into_iter().enumerate() {
        let Some(backend) = fixtures::backend(spec, ext4.path()) else { continue };
        let log = run_workload(&*backend, &ext4.path().join(index.to_string()));
        let before = ext4.flushes();
        for _ in 0..8 {
            log.append(Bytes::from(vec![8; SIZE]).into()).unwrap();
            log.flush().unwrap();
        }
        let flushes = ext4.flushes() - before;
        assert!(flushes >= 8, "{spec}: the device received {flushes} flushes");
    }
}

/// Checks without reading. Even a read with `RWF_NOWAIT` starts readahead, which loads the page.
#[allow(unsafe_code, reason = "mincore has no safe wrapper")]
fn is_first_page_cached(file: &std::fs::File) -> bool {
    let (map, mut state) = (memmap2::MmapOptions::new().len(1).map_raw_read_only(file).unwrap(), 0);
    // SAFETY: the address starts a live mapping, and one page needs one byte of output.
    let result = unsafe { libc::mincore(map.as_mut_ptr().cast(), 1, &mut state) };
    assert_eq!(result, 0, "mincore: {}", std::io::Error::last_os_error());
    state & 1 == 1
}

#[test]
fn uncached_modes_evict_written_pages() {
    let dir = fixtures::on_disk();
    for (spec, evicts) in
        [("std", false), ("std+dontcache", true), ("uring+dontcache", true), ("std+direct", true)]
    {
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let dir = dir.path().join(spec);
        let log = run_workload(&*backend, &dir);
        log.seal().unwrap();
        let file = std::fs::File::open(dir.join("0.log")).unwrap();
        // The kernel evicts pages asynchronously.
        let waits = if evicts { 120_000 } else { 50 };
        let evicted = (0..waits).any(|_| {
            !is_first_page_cached(&file) || {
                std::thread::sleep(Duration::from_millis(1));
                false
            }
        });
        assert_eq!(evicted, evicts, "{spec}");
    }
}
