//! Scans with direct I/O.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use kseg_io_backends::{Advice, Appender, Backend, Op, OpenHow, RawFile, appender};

use crate::fixtures;

const LEN: usize = (6 << 20) + 123;

/// Runs `test` on each direct backend, with a file that is not cached and its contents.
fn with_cold_file(test: impl Fn(&dyn Backend, &Path, &[u8])) {
    let contents = Vec::from_iter(1..=251).repeat(LEN / 251 + 1);
    for spec in ["std+direct", "uring+direct"] {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let path = dir.path().join("0.log");

        backend.names().write(&path, &contents[..LEN], true).unwrap();
        let evict = Op::Advise { range: 0..LEN as u64, how: Advice::DontNeed };
        backend.open(&path, OpenHow::Read).unwrap().submit(evict).wait().result.unwrap();
        test(&*backend, &path, &contents[..LEN]);
    }
}

fn open_log(backend: &dyn Backend, path: &Path) -> Arc<dyn Appender> {
    appender(backend.open(path, OpenHow::Write).unwrap(), LEN as u64).unwrap()
}

fn read(log: &dyn Appender, at: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let count = log.read_at(&mut bytes, at as u64).unwrap();
    bytes.truncate(count);
    bytes
}

/// Checks a scan in which each read of `step` bytes overlaps the next, and that it leaves all but the end uncached.
fn check_scan(file: &dyn RawFile, contents: &[u8], step: usize, read: impl Fn(usize, usize) -> Vec<u8>) {
    for at in (0..LEN).step_by(step) {
        let end = (at + step + 61).min(LEN);
        assert!(read(at, end - at) == contents[at..end], "{step} bytes at {at}");
    }
    assert!(!file.may_be_cached(0..5 << 20), "steps of {step} bytes");
}

#[test]
fn a_scan_leaves_the_page_cache_alone() {
    with_cold_file(|backend, path, contents| {
        for step in [1000, 65_000, 2_500_000] {
            let log = open_log(backend, path);
            check_scan(&**log.file(), contents, step, |at, len| read(&*log, at, len));

            let awaited =
                |at, len| block_on(log.start_stable_read(at as u64, len)).into_bytes().unwrap().to_vec();
            check_scan(&**log.file(), contents, step, awaited);
        }
    });
}

#[test]
fn a_scan_that_checks_each_next_header_first_stays_direct() {
    with_cold_file(|backend, path, contents| {
        let log = open_log(backend, path);
        for at in (0..4 << 20).step_by(60_000) {
            for (at, len) in [(at + 60_000, 61), (at, 61), (at, 60_061)] {
                assert!(read(&*log, at, len) == contents[at..at + len], "{len} bytes at {at}");
            }
        }

        // Only the first headers are lookups.
        assert!(!log.file().may_be_cached(0..50_000) && !log.file().may_be_cached(500_000..5 << 20));
    });
}

#[test]
fn a_scan_of_a_read_only_file_leaves_the_page_cache_alone() {
    with_cold_file(|backend, path, contents| {
        let file = backend.open(path, OpenHow::Read).unwrap();
        check_scan(&*file, contents, 250_000, |at, len| {
            let mut bytes = vec![0; len];
            assert_eq!(file.read_at(&mut bytes, at as u64).unwrap(), len);
            bytes
        });

        let started =
            |at, len| Arc::clone(&file).start_read(at as u64, len).wait().into_bytes().unwrap().to_vec();
        check_scan(&*file, contents, 250_000, started);
    });
}

#[test]
fn scans_beyond_the_memory_limit_stay_direct() {
    with_cold_file(|backend, path, contents| {
        // These appenders only read, so they can share the file.
        let logs: Vec<_> = (0..20).map(|_| open_log(backend, path)).collect();
        check_scan(&**logs[0].file(), contents, 250_000, |at, len| {
            let mut results: Vec<_> = logs.iter().map(|log| read(&**log, at, len)).collect();
            results.dedup();
            results.concat()
        });
    });
}

#[test]
fn a_truncation_discards_what_was_read_ahead() {
    with_cold_file(|backend, path, contents| {
        let log = open_log(backend, path);
        assert!(read(&*log, 0, 1 << 20) == contents[..1 << 20]);

        log.truncate((1 << 20) + 10).unwrap();
        assert_eq!(read(&*log, 1 << 20, 100), contents[1 << 20..][..10]);
        log.append(Bytes::from(vec![0; 1 << 20]).into()).unwrap();
        log.seal().unwrap();

        assert!(read(&*log, (1 << 20) - 10, 100_020)[20..] == [0; 100_000]);
    });
}
