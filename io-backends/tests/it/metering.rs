//! The number of backend calls per operation.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, Call, Gather, Metered, Op, OpenHow, StdBackend, appender};

use crate::fixtures;

fn metered(dir: &Path) -> (Arc<Metered>, Arc<dyn Appender>) {
    let metered = Arc::new(Metered::new(Arc::new(StdBackend::new())));
    let log = appender(metered.open(&dir.join("0.log"), OpenHow::Create).unwrap(), 0).unwrap();
    metered.reset();
    (metered, log)
}

#[test]
fn an_append_is_one_write_call_and_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let (metered, log) = metered(dir.path());
    for _ in 0..100 {
        log.append(Bytes::from(vec![1; 16 << 10]).into()).unwrap();
    }
    let tally = metered.calls(Call::Write, "log");
    assert_eq!((tally.calls, tally.bytes, tally.failed), (100, 100 * (16 << 10), 0));
    assert_eq!(metered.total(), 100);
    let parts: Vec<Bytes> = (0..1024).map(|_| Bytes::from_static(b"part")).collect();
    log.append(parts.into()).unwrap();
    assert_eq!(metered.total(), 101);
}

#[test]
fn only_grouped_appends_preallocate_and_share_writes() {
    let dir = fixtures::on_disk();
    let Some(uring) = fixtures::backend("uring", dir.path()) else { return };
    let metered = Arc::new(Metered::new(uring));
    let log = appender(metered.open(&dir.path().join("0.log"), OpenHow::Create).unwrap(), 0).unwrap();
    let mut expected = Vec::new();
    // Returns the number of reservations.
    let mut round = |count: u64, writes: RangeInclusive<u64>| {
        metered.reset();
        let start = Instant::now();
        for index in 0..count {
            let batch = vec![(index ^ count) as u8; 4100];
            log.append(Bytes::from(batch.clone()).into()).unwrap();
            expected.extend(batch);
            let mut seen = vec![0; expected.len() + 1];
            assert_eq!(log.read_at(&mut seen, 0).unwrap(), expected.len());
            assert!(seen[..expected.len()] == expected[..]);
        }
        assert_eq!(log.flush().unwrap(), expected.len() as u64);

        // The appender's timer writes bytes that have waited for 30 ms, as they can on a busy machine.
        let timed_writes = start.elapsed().as_millis() as u64 / 30;
        let allowed = *writes.start()..=count.min(writes.end() + timed_writes);
        let calls = |call| metered.calls(call, "log").calls;
        assert!(allowed.contains(&calls(Call::Write)), "{} is outside {allowed:?}", calls(Call::Write));
        assert_eq!(calls(Call::Flush), 1);
        assert!(std::fs::read(log.file().path()).unwrap() == expected);
        calls(Call::Reserve)
    };
    for _ in 0..20 {
        assert_eq!(round(1, 1..=1), 0);
    }
    // The first group is not buffered.
    assert_eq!(round(64, 64..=64), 0);
    // 64 times 4100 bytes, in calls of less than 64 KiB.
    assert_eq!(round(64, 5..=5), 1);
    assert_eq!(round(63, 4..=4), 1);
    // A single append turns buffering off.
    assert_eq!(round(1, 1..=1), 0);
    assert_eq!(round(64, 64..=64), 0);
    // After this much data without a flush, appends are written immediately.
    assert_eq!(round(2, 1..=1), 1);
    round(300, 2..=46);
    round(3, 3..=3);
    // Buffering is bounded even if no flush comes.
    round(64, 1..=64);
    let begin = log.marks().accepted();
    for _ in 0..600 {
        log.append(Bytes::from(vec![1; 4100]).into()).unwrap();
        let kept = log.marks().accepted() - log.marks().stable();
        // Allow for a few writes in flight.
        assert!(kept <= (1 << 20) + (64 << 10), "{kept}");
    }
    assert!(log.marks().stable() > begin);
}

#[test]
fn a_vectored_append_takes_one_call_per_iov_max_parts() {
    let dir = tempfile::tempdir().unwrap();
    for (count, calls) in [(1, 1), (1024, 1), (1025, 2), (2048, 2), (3000, 3)] {
        let dir = dir.path().join(count.to_string());
        std::fs::create_dir(&dir).unwrap();
        let (metered, log) = metered(&dir);
        log.append(Gather::from(batches(count))).unwrap();
        assert_eq!(metered.calls(Call::Write, "log").calls, calls);
        assert_eq!(metered.total(), calls);
        assert_eq!(std::fs::read(dir.join("0.log")).unwrap(), batches(count).concat());
    }
}

#[test]
fn large_vectored_appends_keep_their_order_on_every_backend() {
    fixtures::with_each(|spec, backend, dir| {
        for count in [1024, 1025, 2048, 3000] {
            let path = dir.join(format!("{count}.log"));
            let log = appender(backend.open(&path, OpenHow::Create).unwrap(), 0).unwrap();
            log.append(Gather::from(batches(count))).unwrap();
            let expected = batches(count).concat();
            assert_eq!(log.flush().unwrap(), expected.len() as u64, "{spec}");
            assert_eq!(log.seal().unwrap(), expected.len() as u64, "{spec}");
            assert!(std::fs::read(&path).unwrap() == expected, "{spec}: {count}");
        }
    });
}

fn batches(count: usize) -> Vec<Bytes> {
    (0..count).map(|index| Bytes::from(vec![(index % 251) as u8; 78])).collect()
}

#[test]
fn a_flush_without_changes_makes_no_call() {
    let dir = tempfile::tempdir().unwrap();
    let (metered, log) = metered(dir.path());
    // The first flush syncs data that an earlier writer may have left in the page cache.
    log.flush().unwrap();
    log.flush().unwrap();
    assert_eq!(metered.calls(Call::Flush, "log").calls, 1);
    log.append(Bytes::from_static(b"new").into()).unwrap();
    log.flush().unwrap();
    log.flush().unwrap();
    assert_eq!(metered.calls(Call::Flush, "log").calls, 2);
    // A truncation also needs a sync.
    log.truncate(1).unwrap();
    log.flush().unwrap();
    log.flush().unwrap();
    assert_eq!(metered.calls(Call::Flush, "log").calls, 3);
}

#[test]
fn the_length_is_set_only_if_the_file_is_too_long() {
    let dir = tempfile::tempdir().unwrap();
    let (metered, log) = metered(dir.path());
    log.append(Bytes::from_static(b"contents").into()).unwrap();
    log.truncate(8).unwrap();
    log.seal().unwrap();
    assert_eq!(metered.calls(Call::SetLen, "log").calls, 0);
    log.file().submit(Op::SetLen { len: 100 }).wait().result.unwrap();
    log.seal().unwrap();
    log.truncate(4).unwrap();
    assert_eq!(metered.calls(Call::SetLen, "log").calls, 3);
}

#[test]
fn calls_are_counted_by_kind_and_role() {
    let dir = tempfile::tempdir().unwrap();
    let metered = Metered::new(Arc::new(StdBackend::new()));
    let names = metered.names();
    names.replace(&dir.path().join("checkpoint"), b"0\n0\n").unwrap();
    assert!(names.remove(&dir.path().join("0.index")).is_ok());
    assert!(names.list(&dir.path().join("absent")).is_err());
    assert_eq!(metered.calls(Call::Replace, "").bytes, 4);
    assert_eq!(metered.calls(Call::Remove, "index").calls, 1);
    assert_eq!(metered.calls(Call::List, "").failed, 1);
    assert_eq!(metered.tallies().len(), 3);
}
