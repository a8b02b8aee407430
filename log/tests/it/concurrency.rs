//! Reads, flushes and deletions concurrent with a writer, on every available backend.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kseg_format::{LeaderEpoch, Offset, Origin, Timestamp};
use kseg_io_backends::{Backend, Call, Moment, Watched};
use kseg_log::read::TimestampQuery;
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, TopicPartition};

use crate::backends;
use crate::own_process::passed_in_own_process;
use crate::sample::size;
use crate::support::*;

/// The timeout for detecting a hang.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_search_by_time_that_a_truncation_overtakes_does_not_fail() {
    let armed = Arc::new(Mutex::new(None::<Arc<Log>>));
    let trigger = armed.clone();
    let watched = Watched::new(kseg_io_backends::open("memory").unwrap(), move |moment, call, path| {
        if (moment, call, path.extension()) == (Moment::Before, Call::Read, Some("log".as_ref())) {
            let Some(log) = trigger.lock().unwrap().take() else { return };
            thread::spawn(move || log.truncate_to(Offset::new(1)).unwrap()).join().unwrap();
        }
    });
    let log = Arc::new(Bench::on(Arc::new(watched), &[]).open());
    (0..10).for_each(|time| _ = lead(&log, 1, time, 100));
    let search = || log.offset_for_timestamp(TimestampQuery::At(Timestamp::new(9))).unwrap();
    assert_eq!(search().map(|found| found.offset), Some(Offset::new(9)));

    *armed.lock().unwrap() = Some(log.clone());

    assert_eq!(search(), None);
}

#[test]
fn readers_see_exactly_the_published_batches_in_order() {
    backends::with_each(|spec, backend, dir| {
        let bench = Bench::below(dir, backend, &[("internal.segment.bytes", "30000")]);
        let log = bench.open();
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let mut last = false;
                    while !last {
                        last = done.load(Ordering::Acquire);
                        let mark = log.high_watermark();
                        let end = log.log_end_offset();
                        if end > Offset::ZERO {
                            let before = Offset::new(end.get() - 1);
                            let fetch = log.read(before, 1, Isolation::LogEnd, true).expect(spec);
                            assert_eq!(fetch.offset, before, "{spec}");
                        }
                        assert!(spans(&log, 0).len() as i64 >= end.get(), "{spec}");
                        let bounded =
                            log.read(Offset::ZERO, 1 << 20, Isolation::HighWatermark, true).expect(spec);
                        let now = log.high_watermark();
                        assert!(mark <= now && bounded.len() as i64 <= now.get() * 1000, "{spec}");
                    }
                });
            }
            for n in 0..100 {
                lead(&log, 1, n, 1000);
                if n % 10 == 9 {
                    log.update_high_watermark(Offset::new(n - 5));
                    log.flush(false).expect(spec);
                }
            }
            done.store(true, Ordering::Release);
        });
        assert_eq!(spans(&log, 0), (0..100).map(|n| (n, n)).collect::<Vec<_>>(), "{spec}");
    });
}

#[test]
fn max_timestamp_and_its_offset_are_read_atomically() {
    backends::with_each(|spec, backend, dir| {
        let log = Bench::below(dir, backend, &[]).open();
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Acquire) {
                    if let Some(found) = log.offset_for_timestamp(TimestampQuery::Max).expect(spec) {
                        let time = found.timestamp.map_or(-1, Timestamp::get);
                        assert_eq!(time, 10 * (found.offset.get() + 1), "{spec}");
                    }
                }
            });
            for n in 0..100 {
                lead(&log, 1, 10 * (n + 1), 100);
            }
            done.store(true, Ordering::Release);
        });
    });
}

/// A backend that, once armed, blocks the next `.log` sync until released.
struct HeldSync {
    watched: Watched,
    armed: Arc<AtomicBool>,
    /// Signals that the sync is about to start.
    at_sync: mpsc::Receiver<()>,
    resume: mpsc::Sender<()>,
}

/// `otherwise` is the failure message if the sync is never released.
fn held_sync(backend: Arc<dyn Backend>, otherwise: &'static str) -> HeldSync {
    let (begun, at_sync) = mpsc::channel();
    let (resume, held) = mpsc::channel();
    let held = Mutex::new(held);
    let armed = Arc::new(AtomicBool::new(false));
    let arm = armed.clone();
    let watched = Watched::new(backend, move |moment, call, path| {
        let of_log = path.extension().is_some_and(|role| role == "log");
        if of_log && (moment, call) == (Moment::Before, Call::Flush) && arm.swap(false, Ordering::SeqCst) {
            begun.send(()).expect("the receiver is alive");
            held.lock().expect("one").recv_timeout(TIMEOUT).expect(otherwise);
        }
    });
    HeldSync { watched, armed, at_sync, resume }
}

#[test]
fn no_lock_is_held_across_a_sync() {
    backends::with(
        &["memory", "std", "mmap", "std+direct", "uring", "uring+direct"],
        |spec, backend, dir| {
            let HeldSync { watched, armed, at_sync, resume } =
                held_sync(backend, "a lock is held across the sync");
            let log = Bench::below(dir, Arc::new(watched), &[]).open();
            lead(&log, 1, 1, 100);
            armed.store(true, Ordering::SeqCst);
            thread::scope(|scope| {
                let flush = scope.spawn(|| log.flush(false));
                at_sync.recv_timeout(TIMEOUT).expect(spec);
                // Operations that need no sync proceed while the sync is blocked.
                lead(&log, 1, 1, 100);
                assert_eq!(spans(&log, 0).len(), 2, "{spec}");
                log.update_high_watermark(Offset::new(2));
                assert!(log.increment_log_start_offset(Offset::new(1)).expect(spec), "{spec}");
                assert!(
                    log.state(false).is_ok() && log.offset_for_timestamp(TimestampQuery::Max).is_ok(),
                    "{spec}"
                );
                resume.send(()).expect("the receiver is alive");
                flush.join().expect("no panic").expect(spec);
            });
        },
    );
}

#[test]
fn deleting_a_partition_during_a_flush_is_not_an_error() {
    backends::with(
        &["memory", "std", "mmap", "std+direct", "uring", "uring+direct"],
        |spec, backend, dir| {
            let HeldSync { watched, armed, at_sync, resume } =
                held_sync(backend, "the deletion waits for the flush");
            let scheduler = ThreadScheduler::start().expect("a thread");
            let options = LogDirOptions { scheduler, ..LogDirOptions::new(Arc::new(watched)) };
            let data = LogDir::open_replica(dir.join("data"), options).expect(spec);
            let (going, staying) = (TopicPartition::new("t", 0), TopicPartition::new("t", 1));
            let log = data.get_or_create(&going, None).expect(spec);
            lead(&log, 1, 1, 100);
            armed.store(true, Ordering::SeqCst);
            log.roll(None).expect(spec);
            at_sync.recv_timeout(TIMEOUT).expect(spec);
            assert!(data.delete(&going).expect(spec), "{spec}");
            resume.send(()).expect("the receiver is alive");
            // Once this request completes, the scheduler has finished the flush.
            let other = data.get_or_create(&staying, None).expect(spec);
            lead(&other, 1, 1, 100);
            other.roll(None).expect(spec);
            other.flush(false).expect(spec);
            let report = data.shutdown().expect(spec);
            assert!(report.clean && report.failed.is_empty(), "{spec}");
            assert_eq!(log.last_background_error().map(|t| t.to_string()), None, "{spec}");
        },
    );
}

/// A record of the files that a backend opened.
struct Opens {
    watched: Arc<Watched>,
    of: Arc<Mutex<Vec<PathBuf>>>,
}

impl Opens {
    fn over(backend: Arc<dyn Backend>) -> Opens {
        let of = Arc::new(Mutex::new(Vec::new()));
        let opened = of.clone();
        let watched = Watched::new(backend, move |moment, call, path| {
            if (moment, call) == (Moment::Before, Call::Open) {
                opened.lock().expect("one").push(path.to_path_buf());
            }
        });
        Opens { watched: Arc::new(watched), of }
    }

    fn forget(&self) {
        self.of.lock().expect("one").clear();
    }

    fn ending(&self, name: &str) -> usize {
        self.of.lock().expect("one").iter().filter(|path| path.ends_with(name)).count()
    }
}

#[test]
fn racing_readers_open_a_sealed_index_at_most_once() {
    if passed_in_own_process() {
        return;
    }

    backends::with(
        &["memory", "std", "mmap", "std+direct", "uring", "uring+direct"],
        |spec, backend, dir| {
            let opens = Opens::over(backend);
            let options = || {
                let config = config(&[
                    ("index.interval.bytes", "100"),
                    ("file.delete.delay.ms", "0"),
                    ("retention.ms", "-1"),
                ]);
                LogDirOptions { config, ..LogDirOptions::new(opens.watched.clone()) }
            };
            let partition = TopicPartition::new("t", 0);
            for round in 0..size(3, 9) {
                let above = dir.join(round.to_string());
                let data = LogDir::open_replica(&above, options()).expect(spec);
                let log = data.get_or_create(&partition, None).expect(spec);
                for n in 0..20 {
                    if n == 10 {
                        log.roll(None).expect(spec);
                    }
                    lead(&log, 1, 10 + n, 300);
                }
                drop(log);
                assert!(data.shutdown().expect(spec).clean, "{spec}");
                let data = LogDir::open_replica(&above, options()).expect(spec);
                let log = data.get(&partition).expect(spec).expect("there");
                log.update_high_watermark(log.log_end_offset());
                opens.forget();
                let start = Barrier::new(4);
                thread::scope(|scope| {
                    for reader in 0..2 {
                        let (log, start) = (&log, &start);
                        scope.spawn(move || {
                            start.wait();
                            let looked_up = |offset: i64| -> kseg_log::Result<()> {
                                let fetch = log.read(Offset::new(offset), 1, Isolation::LogEnd, true)?;
                                assert_eq!(fetch.offset.get(), offset, "{spec}: a wrong position");
                                let time = TimestampQuery::At(Timestamp::new(10 + offset));
                                match log.offset_for_timestamp(time)? {
                                    // If the segment was deleted meanwhile, the first remaining one is used.
                                    Some(found) => {
                                        assert!(
                                            [offset, 10].contains(&found.offset.get()),
                                            "{spec}: {found:?}"
                                        );
                                    }
                                    // One segment is searched, and all of it may be below the log start by now.
                                    None => assert_eq!(log.log_start_offset().get(), 10, "{spec}"),
                                }
                                Ok(())
                            };
                            for offset in [7, 3 + reader, 9] {
                                if let Err(error) = looked_up(offset) {
                                    let name = error.kafka_name();
                                    let clean = ["OffsetOutOfRangeException", "KafkaStorageException"];
                                    assert!(clean.contains(&name), "{spec}, round {round}: {name}: {error}");
                                }
                            }
                        });
                    }
                    scope.spawn(|| {
                        start.wait();
                        // Renames the partition's folder and closes the log.
                        if round % 3 == 0 {
                            assert!(data.delete(&partition).expect(spec));
                        }
                    });
                    scope.spawn(|| {
                        start.wait();
                        if round % 3 == 1 {
                            log.increment_log_start_offset(Offset::new(10)).expect(spec);
                            assert_eq!(log.delete_old_segments().expect(spec).deleted, 1, "{spec}");
                        }
                    });
                });
                for kind in ["index", "timeindex"] {
                    let opened = opens.ending(&name(0, kind));
                    // An index is mapped after its validation.
                    let expected = 1 + usize::from(spec.contains("mmap"));
                    assert!(
                        opened <= expected,
                        "{spec}, round {round}: the {kind} was opened {opened} times"
                    );
                    assert!(opened == expected || round % 3 != 2, "{spec}: the index was never opened");
                }
                assert_eq!(data.offline(), None, "{spec}");
                if round % 3 != 0 {
                    assert_eq!(lead(&log, 1, 99, 300).first_offset, Some(Offset::new(20)), "{spec}");
                    assert_eq!(log.read(Offset::new(20), 1, Isolation::LogEnd, true).expect(spec).len(), 300);
                }
                drop(log);
                data.shutdown().expect(spec);
            }
        },
    );
}

#[test]
fn concurrent_operations_do_not_deadlock() {
    // Ten seconds in the nightly run, which sets `KSEG_LIVES`.
    let long = std::env::var_os("KSEG_LIVES").is_some();
    let within = Duration::from_millis(if long { 10_000 } else { 400 });
    backends::with(
        &["memory", "std", "mmap", "std+direct", "uring", "uring+direct"],
        |spec, backend, dir| {
            let config = config(&[
                ("internal.segment.bytes", "20000"),
                ("index.interval.bytes", "500"),
                ("retention.bytes", "60000"),
                ("retention.ms", "-1"),
                ("file.delete.delay.ms", "1"),
            ]);
            let options = LogDirOptions {
                config,
                scheduler: ThreadScheduler::start().expect("a thread"),
                ..LogDirOptions::new(backend)
            };
            let (path, spec) = (dir.join("data"), spec.to_owned());
            let (done, ended) = mpsc::channel();
            let stress = thread::spawn(move || {
                let data = LogDir::open_replica(&path, options).expect(&spec);
                let log = data.get_or_create(&TopicPartition::new("t", 0), None).expect(&spec);
                let until = Instant::now() + within;
                let tally = [const { AtomicU64::new(0) }; 8];
                // All threads continue until the slowest has completed its work once.
                let is_running = || {
                    let one_lags = tally.iter().any(|count| count.load(Ordering::Relaxed) == 0);
                    Instant::now() < if one_lags { until + TIMEOUT } else { until }
                };
                thread::scope(|scope| {
                    let run = |which: usize, work: &'static (dyn Fn(&LogDir, &Log) + Sync)| {
                        let (data, log, tally) = (&data, &log, &tally);
                        scope.spawn(move || {
                            while is_running() {
                                work(data, log);
                                tally[which].fetch_add(1, Ordering::Relaxed);
                            }
                        });
                    };
                    run(0, &|_, log| {
                        lead(log, 1, 1, 500);
                    });
                    // Only this thread moves the high watermark, so it never decreases.
                    run(1, &|_, log| {
                        let last = lead(log, 1, 1, 500).last_offset.expect("one");
                        log.update_high_watermark(last.next());
                    });
                    run(2, &|_, log| {
                        log.roll(None).expect("a roll");
                    });
                    run(3, &|data, _| data.checkpoint().expect("a checkpoint"));
                    run(4, &|_, log| {
                        let start = log.log_start_offset().get() + 1;
                        log.increment_log_start_offset(Offset::new(start).min(log.high_watermark()))
                            .expect("moved");
                        log.delete_old_segments().expect("retention");
                    });
                    run(5, &|_, log| log.flush(false).expect("a flush"));
                    run(6, &|_, log| {
                        let version = kseg_log::broker::TransactionVersion::V0;
                        let (_, handle) = log
                            .append_as_leader_durable(
                                batch(1, 1, 300),
                                LeaderEpoch::new(0),
                                Origin::Client,
                                version,
                            )
                            .expect("an append");
                        handle.wait().expect("durable");
                    });
                    run(7, &|_, log| {
                        let start = log.log_start_offset();
                        match log.read(start, 1 << 16, Isolation::HighWatermark, true) {
                            Ok(fetch) => drop(fetch.region.map(|region| region.to_bytes().expect("bytes"))),
                            Err(error) => {
                                assert_eq!(error.kafka_name(), "OffsetOutOfRangeException", "{error}")
                            }
                        }
                        log.offset_for_timestamp(TimestampQuery::Max).expect("a time");
                    });
                });
                let tally = tally.map(AtomicU64::into_inner);
                assert!(tally.iter().all(|count| *count > 0), "{spec}: a thread made no progress: {tally:?}");
                assert_eq!(data.offline(), None, "{spec}");
                drop(log);
                assert!(data.shutdown().expect(&spec).clean, "{spec}");
                done.send(()).expect("the receiver is alive");
            });
            if ended.recv_timeout(within + 2 * TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                panic!("deadlock");
            }
            stress.join().expect("no panic");
        },
    );
}
