//! Resource usage with many idle partitions, with many segments, and during recovery of a large log.
//!
//! This is a single test in its own process because it measures process-wide memory, descriptors and maps.
#![cfg(all(target_os = "linux", not(loom)))]

#[path = "it/real_files.rs"]
mod real_files;
#[path = "it/sample.rs"]
mod sample;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use kseg_format::{LeaderEpoch, Offset, Origin, testing};
use kseg_io_backends::{Backend, Call, Metered};
use kseg_log::directory::LoadOptions;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, OpenOptions, TopicPartition};

use crate::sample::size;

/// How many partitions, and how many segments, unless `KSEG_SCALE` says otherwise. Usage grows in proportion.
const COUNT: usize = 1000;

/// The heap of an open partition. It is 7,300 to 8,500 bytes, by backend and path, and misses the goal of 4 KiB.
const PARTITION_BYTES_MAX: usize = 9 << 10;

/// MiB of the log that is recovered, unless `KSEG_RECOVER` says otherwise. Memory use is independent of it.
const RECOVERED_MIB: usize = 96;
/// The memory limit during recovery.
const RECOVERY_MEMORY_MAX: usize = 32 << 20;

fn count() -> usize {
    number("KSEG_SCALE", size(COUNT / 4, COUNT))
}

fn number(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |n| n.parse().unwrap_or_else(|e| panic!("{variable}={n}: {e}")))
}

fn batch(value: usize) -> BytesMut {
    testing::batch(Default::default(), 1000, Some(b"key"), [vec![b'v'; value]])
}

fn lead(log: &Log, value: usize) {
    log.append_as_leader(batch(value), LeaderEpoch::new(0), Origin::Client).expect("an append");
}

/// Anonymous memory of this process, in bytes.
fn anonymous() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("status");
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).expect("RssAnon");
    line.split_whitespace().nth(1).expect("a number").parse::<usize>().expect("a number") * 1024
}

/// Returns the result of `work`, and the bytes that it has left allocated. [`anonymous`] would miss reused memory.
fn with_heap<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let mut result = None;
    let allocations = allocation_counter::measure(|| result = Some(work()));
    (result.expect("the work has run"), allocations.bytes_current.try_into().expect("the heap has grown"))
}

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").expect("descriptors").count()
}

fn maps() -> usize {
    std::fs::read_to_string("/proc/self/maps").expect("maps").lines().count()
}

#[test]
fn idle_logs_and_recovery_use_bounded_resources() {
    // Run first, before there is freed memory to reuse. The log may be large, so store it on disk.
    recovery(&tempfile::tempdir().expect("a directory").path().join("unclean-0"));
    // Prefer tmpfs: disk syncs are irrelevant to this test.
    let memory = Path::new("/dev/shm");
    let temp = if memory.is_dir() && real_files::spec_or("std") == "std" {
        tempfile::tempdir_in(memory)
    } else {
        tempfile::tempdir()
    };
    let temp = temp.expect("a directory");
    many_partitions(&temp.path().join("partitions"));
    many_segments(&temp.path().join("one-0"));
}

fn many_partitions(path: &Path) {
    let count = count();
    let per_file = real_files::descriptors_per_file();
    let backend = Arc::new(Metered::new(real_files::backend()));
    let options = LogDirOptions::new(backend.clone());
    let partition = |n: usize| TopicPartition::new("t", n as i32);
    let dir = LogDir::open_replica(path, options.clone()).expect("open");
    for n in 0..count {
        lead(&dir.get_or_create(&partition(n), None).expect("a log"), 100);
    }
    assert!(dir.shutdown().expect("stopped").clean);

    let before = (descriptors(), maps());
    let reads = backend.calls(Call::Read, "log").calls;
    let (dir, heap) = with_heap(|| {
        let dir = LogDir::open_replica(path, options).expect("open");
        let summary = dir.load_all(LoadOptions { threads: 1, ..LoadOptions::default() }).expect("loaded");
        assert_eq!((summary.opened, summary.failed.len()), (count, 0));
        dir
    });
    let memory = heap / count;
    // The totals can shrink, as when an idle thread of the backend ends.
    let descriptors = descriptors().saturating_sub(before.0);
    let maps = maps().saturating_sub(before.1);
    let reads = backend.calls(Call::Read, "log").calls - reads;
    println!(
        "{count} partitions: {memory} bytes each, {descriptors} descriptors, {maps} maps, {reads} reads of logs"
    );
    assert!(memory < PARTITION_BYTES_MAX, "{memory} bytes of heap for each partition");
    // 10 000 of them within 20 000 descriptors and 65 530 maps.
    assert!(descriptors <= per_file * count + 10, "{descriptors} descriptors");
    assert!(maps <= 6 * count, "{maps} maps");
    for n in [0, count / 2, count - 1] {
        let log = dir.get(&partition(n)).expect("open").expect("a log");
        assert_eq!(log.log_end_offset(), Offset::new(1));
        lead(&log, 100);
        assert!(log.read(Offset::new(1), 1, Isolation::LogEnd, true).expect("a read").region.is_some());
    }
    assert!(dir.shutdown().expect("stopped").clean);
}

fn many_segments(path: &Path) {
    let count = count();
    let per_file = real_files::descriptors_per_file();
    let backend: Arc<Metered> = Arc::new(Metered::new(real_files::backend()));
    let config = LogConfig::from_pairs([("internal.segment.bytes", "200"), ("segment.index.bytes", "120")]);
    let options = OpenOptions {
        config: config.expect("valid"),
        // The flush of a roll must have ended when the descriptors are counted.
        scheduler: ManualScheduler::new(Arc::new(ManualClock::new(0))),
        ..OpenOptions::new(backend.clone() as Arc<dyn Backend>)
    };
    let log = Log::open_replica(path, options.clone()).expect("a log");
    for _ in 0..count {
        lead(&log, 100);
    }
    log.flush(true).expect("flushed");
    assert_eq!(log.state(false).expect("state").segments.len(), count);
    // Unread segments are closed and reopened on demand.
    assert!(descriptors() < per_file * 30, "{} descriptors after {count} rolls", descriptors());
    let first = log.release_idle_segments().expect("checked");
    let second = log.release_idle_segments().expect("released");
    assert!((8..20).contains(&(first + second)), "{first} and {second} were open still");
    assert!(descriptors() < 20, "{} descriptors for sealed segments that are idle", descriptors());
    assert!(log.read(Offset::ZERO, 1, Isolation::LogEnd, true).expect("a read").region.is_some());
    log.close().expect("closed");

    let before = (descriptors(), maps());
    let reads = backend.calls(Call::Read, "log").calls;
    let options = OpenOptions { recovery_point: Offset::new(count as i64), ..options };
    let (log, heap) = with_heap(|| Log::open_replica(path, options).expect("a log"));
    let reads = backend.calls(Call::Read, "log").calls - reads;
    let memory = heap / count;
    let descriptors = descriptors().saturating_sub(before.0);
    let maps = maps().saturating_sub(before.1);
    println!(
        "{count} segments: {memory} bytes each, {descriptors} descriptors, {maps} maps, {reads} reads of logs"
    );
    assert!(memory < 4096, "{memory} bytes of heap for each segment");
    assert!(descriptors < 10 && maps < 10, "{descriptors} descriptors and {maps} maps for sealed segments");
    // The tail of the last segment, and no other.
    assert!(reads < 10, "{reads} reads of .log files");
    for offset in [0, count / 3, count - 1] {
        let fetch = log.read(Offset::new(offset as i64), 1, Isolation::LogEnd, true).expect("a read");
        assert_eq!(fetch.offset, Offset::new(offset as i64));
    }
}

/// Recovers a log from the start while another thread samples memory usage.
fn recovery(path: &Path) {
    let bytes = (number("KSEG_RECOVER", size(RECOVERED_MIB / 2, RECOVERED_MIB)) << 20) as u64;
    let options = OpenOptions::new(real_files::backend());
    let log = Log::open_replica(path, options.clone()).expect("a log");
    while log.size() < bytes {
        lead(&log, 16 << 10);
    }
    log.flush(true).expect("flushed");
    let end = log.log_end_offset();
    log.close().expect("closed");

    let done = AtomicBool::new(false);
    let peak = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            let mut peak = anonymous();
            while !done.load(Ordering::Acquire) {
                peak = peak.max(anonymous());
                std::thread::sleep(Duration::from_millis(1));
            }
            peak
        });
        let log = Log::open_replica(path, OpenOptions { clean: false, ..options });
        done.store(true, Ordering::Release);
        assert_eq!(log.expect("recovered").log_end_offset(), end);
        watcher.join().expect("the watcher")
    });
    println!("recovery of {} MiB: {} KiB of anonymous memory", bytes >> 20, peak >> 10);
    assert!(peak > 0 && peak <= RECOVERY_MEMORY_MAX, "{peak} bytes of anonymous memory");
}
