//! The cache of written bytes that the files of a backend with direct I/O share.

use std::io::{ErrorKind, Read};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, Call, Fault, Faulty, Metered, OpenHow, PowerLoss, appender};

use crate::fixtures::{self, pattern};

const CACHE: usize = 1 << 20;
const BATCH: usize = 16_200;
const SPECS: [&str; 2] = ["std+direct,cache=1m", "uring+direct,cache=1m"];

/// Returns a simulated disk. Its files have no descriptor, so `send_to` makes reads that can be counted.
fn disk(spec: &str) -> Metered {
    Metered::new(Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1)))
}

fn create(backend: &dyn Backend, name: impl AsRef<Path>) -> Arc<dyn Appender> {
    let path = name.as_ref().with_extension("log");
    appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap()
}

/// Appends batches of the pattern, writes them to the file and returns their range.
fn produce(log: &dyn Appender, batches: usize) -> Range<usize> {
    let start = log.marks().accepted() as usize;
    for batch in 0..batches {
        log.append(Bytes::from(pattern(start + batch * BATCH, BATCH)).into()).unwrap();
    }
    log.write_out().unwrap();
    start..start + batches * BATCH
}

/// Sends `range` through a non-blocking socket, and returns the received bytes.
pub(crate) fn sent(log: &Arc<dyn Appender>, range: Range<usize>) -> Vec<u8> {
    let (sender, mut receiver) = UnixStream::pair().unwrap();
    sender.set_nonblocking(true).unwrap();
    receiver.set_nonblocking(true).unwrap();

    let mut received = Vec::new();
    while received.len() < range.len() {
        let before = received.len();
        let count = log.send_to(sender.as_fd(), (range.start + before) as u64..range.end as u64).unwrap();
        assert_eq!(receiver.read_to_end(&mut received).unwrap_err().kind(), ErrorKind::WouldBlock);
        assert!(count > 0 && received.len() == before + count as usize);
    }
    received
}

/// Checks `range` with each kind of read.
fn consume(log: &Arc<dyn Appender>, range: Range<usize>) {
    let expected = pattern(range.start, range.len());

    let mut read = vec![0; range.len()];
    log.read_at(&mut read, range.start as u64).unwrap();
    assert!(read == expected, "read {range:?}");

    let started = log.start_stable_read(range.start as u64, range.len());
    assert!(started.wait().into_bytes().unwrap() == expected, "started {range:?}");
    assert!(sent(log, range.clone()) == expected, "sent {range:?}");
}

/// Returns the number of bytes that `log` has in memory. This counts as a read.
fn cached(log: &dyn Appender) -> usize {
    let end = log.marks().accepted();
    log.buffered(0..end).map_or(0, |(start, _)| (end - start) as usize)
}

#[test]
fn tailing_consumers_read_nothing_from_the_disk() {
    for spec in SPECS {
        let disk = disk(spec);
        let logs = Vec::from_iter((0..10).map(|number| create(&disk, number.to_string())));
        consume(&logs[0], produce(&*logs[0], 1));
        disk.reset();

        for _ in 0..5 {
            let ranges = Vec::from_iter(logs.iter().map(|log| produce(&**log, 3)));
            for (log, range) in logs.iter().zip(ranges) {
                consume(log, range);
            }
        }

        assert_eq!(disk.calls(Call::Read, "log").calls, 0, "{spec}");
        let total: usize = logs.iter().map(|log| cached(&**log)).sum();
        assert!((CACHE / 2..=CACHE).contains(&total), "{spec}: {total} bytes");
    }
}

#[test]
fn a_consumer_that_is_far_behind_displaces_nothing() {
    for spec in SPECS {
        let disk = disk(spec);
        let log = create(&disk, "0");
        let history = produce(&*log, 130);
        consume(&log, produce(&*log, 1));
        let recent = produce(&*log, 30);

        consume(&log, history);
        assert!(cached(&*log) >= recent.len(), "{spec}");
        consume(&log, recent);
    }
}

#[test]
fn the_cache_fills_only_while_the_backend_has_readers() {
    for spec in SPECS {
        let log = create(&disk(spec), "0");
        // A log reads a few of its own headers.
        produce(&*log, 1);
        log.read_at(&mut [0; 61], 0).unwrap();
        produce(&*log, 20);
        assert_eq!(cached(&*log), 0, "{spec}");

        let range = produce(&*log, 20);
        assert_eq!(cached(&*log), range.len(), "{spec}");

        produce(&*log, 4 * CACHE / BATCH);
        assert_eq!(cached(&*log), 0, "{spec}");
    }
}

#[test]
fn a_small_read_keeps_a_burst_on_both_sides_of_a_roll() {
    for spec in SPECS {
        let disk = disk(spec);
        let old = create(&disk, "0");
        let end = produce(&*old, 1).end;
        consume(&old, end - 10..end);
        let before_roll = produce(&*old, 10);
        old.seal().unwrap();
        let new = create(&disk, "1");
        let after_roll = produce(&*new, 10);

        disk.reset();
        consume(&old, before_roll);
        consume(&new, after_roll);
        assert_eq!(disk.calls(Call::Read, "log").calls, 0, "{spec}");
    }
}

#[test]
fn the_options_turn_the_cache_off_or_keep_a_tail_without_readers() {
    for spec in ["std+direct,cache=0", "std+direct,tail=0"] {
        let log = create(&disk(spec), "0");
        consume(&log, produce(&*log, 1));
        produce(&*log, 1);
        assert_eq!(cached(&*log), 0, "{spec}");
    }

    let log = create(&disk("std+direct,tail=256k"), "0");
    produce(&*log, 60);
    assert!((256 << 10..=512 << 10).contains(&cached(&*log)));
}

#[test]
fn a_send_continues_from_the_file_into_the_cache() {
    for spec in ["std+direct,cache=2m", "uring+direct,cache=2m"] {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let log = create(&*backend, dir.path().join("0"));
        consume(&log, produce(&*log, 1));

        let range = produce(&*log, 200);
        assert!((1 << 20..=2 << 20).contains(&cached(&*log)), "{spec}");
        consume(&log, range);
    }
}

#[test]
fn a_file_that_is_reopened_after_a_failed_write_has_no_stale_bytes() {
    for spec in SPECS {
        let disk = Faulty::new(Arc::new(disk(spec)));
        let failed = create(&disk, "0");
        consume(&failed, produce(&*failed, 1));
        let written = produce(&*failed, 1);

        disk.inject(Fault::on(Call::Write));
        failed.append(Bytes::from(vec![0xee; BATCH]).into()).unwrap();
        failed.write_out().unwrap_err();

        // The failed appender still exists, as it does while a fetch holds one of its regions.
        let file = disk.open(Path::new("0.log"), OpenHow::Write).unwrap();
        let reopened = appender(file, written.end as u64).unwrap();
        consume(&reopened, 0..produce(&*reopened, 2).end);
    }
}

#[test]
fn a_send_from_the_cache_stops_at_a_truncation() {
    let log = create(&disk("std+direct"), "0");
    consume(&log, produce(&*log, 1));
    let range = produce(&*log, 200);

    let (sender, mut receiver) = UnixStream::pair().unwrap();
    let sending = std::thread::spawn({
        let log = Arc::clone(&log);
        move || log.send_to(sender.as_fd(), range.start as u64..range.end as u64).unwrap()
    });
    let mut received = vec![0];
    receiver.read_exact(&mut received).unwrap();

    log.truncate(0).unwrap();
    log.append(Bytes::from(vec![0xee; range.end]).into()).unwrap();
    receiver.read_to_end(&mut received).unwrap();

    assert_eq!(sending.join().unwrap(), received.len() as u64);
    assert!(received == pattern(range.start, received.len()));
}
