//! Waiting on, checking and awaiting durability handles across rolls, truncations, fences and closes.

use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, Moment, PowerLoss, Watched};
use kseg_log::append::FlushHandle;
use kseg_log::broker::TransactionVersion;
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{BatchWriter, Error, Log, LogDir, LogDirOptions, OpenOptions, TopicPartition, WriterOptions};

use crate::backends;
use crate::support::*;
use crate::sweep::simulated_disk;

/// The timeout for detecting a hang.
const TIMEOUT: Duration = Duration::from_secs(120);

fn append_durable(log: &Log, size: usize) -> FlushHandle {
    let version = TransactionVersion::V0;
    let (_, durability) = log
        .append_as_leader_durable(batch(1, 1, size), LeaderEpoch::new(0), Origin::Client, version)
        .expect("an append");
    durability
}

fn cause(result: kseg_log::Result<()>) -> String {
    match result.expect_err("not durable") {
        Error::NotDurable { cause, .. } => cause,
        other => other.to_string(),
    }
}

#[test]
fn one_flush_completes_all_earlier_handles() {
    backends::with_each(|spec, backend, dir| {
        let metered = Arc::new(Metered::new(backend));
        let bench = Bench::below(dir, metered.clone(), &[]);
        let log = bench.open();
        log.flush(true).expect("flushed");
        metered.reset();
        let handles: Vec<_> = (0..20).map(|_| append_durable(&log, 300)).collect();
        assert!(
            handles.iter().all(|handle| handle.check().is_none()),
            "{spec}: no handle completes before a flush"
        );
        assert_eq!((handles[3].end_offset().get(), log.recovery_point().get()), (4, 0));
        for handle in handles {
            handle.wait().expect(spec);
        }
        let syncs = metered.calls(Call::Flush, "log").calls;
        // Where writes are durable by themselves nothing is left to sync.
        assert!(syncs <= 1, "{spec}: {syncs} syncs");
        assert_eq!(log.recovery_point().get(), 20, "{spec}");
        assert_eq!(metered.calls(Call::SyncDir, "").calls, 0, "{spec}: the names were durable");
    });
}

#[test]
fn handle_syncs_rolled_segments_and_their_directory() {
    let watched = Arc::new(Metered::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(watched.clone(), &[("file.delete.delay.ms", "1")]);
    // A scheduler that never runs the flush after a roll.
    struct Never;
    impl std::fmt::Debug for Never {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("Never")
        }
    }
    impl kseg_log::runtime::Scheduler for Never {
        fn schedule(&self, _: &'static str, _: u64, _: kseg_log::runtime::Task) {}
    }
    let options = OpenOptions { scheduler: Arc::new(Never), ..bench.options() };
    let log = Log::open_replica(Path::new(DIR), options).expect("a log");
    log.flush(true).expect("flushed");
    let first = append_durable(&log, 100);
    log.roll(None).expect("a roll");
    let second = append_durable(&log, 100);
    log.roll(None).expect("a roll");
    watched.reset();
    second.wait().expect("durable");
    assert_eq!(watched.calls(Call::Flush, "log").calls, 2, "both segments");
    assert_eq!(watched.calls(Call::SyncDir, "").calls, 1, "and their names");
    assert!(matches!(first.check(), Some(Ok(()))), "earlier records are durable too");
}

/// Returns settings with which the simulated disk does not copy 20 MiB of unused index space.
fn small_indexes() -> kseg_log::LogConfig {
    kseg_log::LogConfig { segment_index_bytes: 240, ..Default::default() }
}

#[test]
fn acknowledged_append_survives_power_loss_across_rolls() {
    // Roll before the append, between the append and the wait, or never.
    for roll in 0..3 {
        for await_it in [false, true] {
            let disk = Arc::new(simulated_disk());
            let options = LogDirOptions { config: small_indexes(), ..LogDirOptions::new(disk.clone()) };
            let dir = LogDir::open_replica(Path::new("/mnt/data"), options).expect("a directory");
            let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
            lead(&log, 1, 1, 100);
            if roll == 0 {
                log.roll(None).expect("a roll");
            }
            let handle = append_durable(&log, 100);
            if roll == 1 {
                log.roll(None).expect("a roll");
                lead(&log, 1, 1, 100);
            }
            if await_it { block_on(handle) } else { handle.wait() }.expect("durable");
            for loss in [Loss::Everything, Loss::Names, Loss::Bytes] {
                let options = LogDirOptions {
                    config: small_indexes(),
                    ..LogDirOptions::new(Arc::new(disk.after(loss)))
                };
                let dir = LogDir::open_replica(Path::new("/mnt/data"), options).expect("a directory");
                let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
                assert!(log.log_end_offset().get() >= 2, "{roll} {loss:?}");
                assert_eq!(spans(&log, 0)[..2], [(0, 0), (1, 1)], "{roll} {loss:?}");
            }
        }
    }
}

#[test]
fn acknowledged_append_survives_power_loss_in_a_new_folder() {
    for dir in ["/new/data", "/data", "data", "new/data"].map(Path::new) {
        let folder = dir.join("t-0");
        let disk = Arc::new(simulated_disk());
        let lone = Log::open_replica(
            &folder,
            OpenOptions { config: small_indexes(), ..OpenOptions::new(disk.clone()) },
        )
        .expect("a log");
        append_durable(&lone, 100).wait().expect("durable");
        let whole = Arc::new(simulated_disk());
        let options = LogDirOptions { config: small_indexes(), ..LogDirOptions::new(whole.clone()) };
        let in_dir = LogDir::open_replica(dir, options).expect("a directory");
        let log = in_dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
        append_durable(&log, 100).wait().expect("durable");
        for disk in [disk, whole] {
            for loss in [Loss::Everything, Loss::Names, Loss::Bytes] {
                let found = Arc::new(disk.after(loss)) as Arc<dyn Backend>;
                let log = Log::open_replica(
                    &folder,
                    OpenOptions { config: small_indexes(), ..OpenOptions::new(found) },
                )
                .expect("a log");
                assert_eq!(log.log_end_offset().get(), 1, "{folder:?} {loss:?}");
            }
        }
    }
}

#[test]
fn unflushed_deleted_records_do_not_lose_later_ones() {
    let disk = Arc::new(simulated_disk());
    let open = |disk: Arc<PowerLoss>| {
        let dir = LogDir::open_replica(Path::new("/mnt/data"), LogDirOptions::new(disk as Arc<dyn Backend>));
        let dir = dir.expect("a directory");
        let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
        (dir, log)
    };
    let (_dir, log) = open(disk.clone());
    lead(&log, 5, 1, 100);
    log.update_high_watermark(Offset::new(5));
    assert!(log.increment_log_start_offset(Offset::new(5)).expect("raised"));
    assert_eq!(log.recovery_point().get(), 5, "as in Kafka");
    log.roll(None).expect("a roll");
    append_durable(&log, 100).wait().expect("durable");
    // The log start is not checkpointed, so recovery also scans the deleted segments.
    let (_dir, log) = open(Arc::new(disk.after(Loss::Everything)));
    assert_eq!(log.log_end_offset().get(), 6);
}

#[test]
fn failed_sync_fails_every_handle_with_the_first_error() {
    backends::with_each(|spec, backend, dir| {
        let faulty = Arc::new(Faulty::new(backend));
        let bench = Bench::below(dir, faulty.clone(), &[]);
        let log = bench.open();
        let early = append_durable(&log, 100);
        log.flush(false).expect("flushed");
        faulty.inject(Fault::on(Call::Flush).role("log").always());
        faulty.inject(Fault::on(Call::Write).role("log").always());
        let version = TransactionVersion::V0;
        let append = || {
            let bytes = batch(1, 1, 100);
            log.append_as_leader_durable(bytes, LeaderEpoch::new(0), Origin::Client, version)
        };
        faulty.clear();
        faulty.inject(Fault::on(Call::Flush).role("log"));
        let handles: Vec<_> = (0..5).map(|_| append().expect("accepted").1).collect();
        let mut handles = handles.into_iter();
        let first = handles.next().expect("one").wait();
        if faulty.fired() == 0 {
            // Its writes are durable by themselves.
            assert!(first.is_ok(), "{spec}");
            return;
        }
        let text = first.expect_err("a failed sync").to_string();
        assert!(text.contains(".log"), "{spec}: {text}");
        let second = handles.next().expect("one");
        assert!(cause(second.wait()).contains(".log"), "{spec}");
        assert!(cause(block_on(handles.next().expect("one"))).contains(".log"), "{spec}");
        assert!(matches!(handles.next().expect("one").check(), Some(Err(_))), "{spec}");
        early.wait().expect("durable records stay durable");
        assert!(append().is_err() && log.flush(false).is_err() && log.durability().is_err(), "{spec}");
        assert!(
            log.flush(false).expect_err("fenced").to_string().contains(".log"),
            "{spec}: the first error"
        );
        assert_eq!(log.recovery_point().get(), 1, "{spec}");
    });
}

#[test]
fn truncation_fails_only_handles_of_removed_records() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    let handles: Vec<_> = (0..4).map(|_| append_durable(&log, 100)).collect();
    log.truncate_to(Offset::new(2)).expect("truncated");
    // The old handle does not cover new records at the same offsets.
    append_durable(&log, 100).wait().expect("durable");
    append_durable(&log, 100).wait().expect("durable");
    let results: Vec<_> = handles.into_iter().map(|handle| block_on(handle).is_ok()).collect();
    assert_eq!(results, [true, true, false, false]);
    let all = [append_durable(&log, 100), log.durability().expect("a handle")];
    log.truncate_fully_and_start_at(Offset::new(100), None).expect("truncated");
    for handle in all {
        assert!(cause(handle.wait()).contains("truncated"));
    }
    let mut polled = append_durable(&log, 100);
    let unpolled = append_durable(&log, 100);
    log.flush(false).expect("durable");
    assert_eq!(log.recovery_point().get(), 102);
    block_on(&mut polled).expect("durable");
    // A handle that succeeded keeps reporting success.
    log.truncate_to(Offset::new(100)).expect("truncated");
    for _ in 0..2 {
        assert!(matches!((polled.check(), unpolled.check()), (Some(Ok(())), Some(Ok(())))));
        block_on(&mut polled).expect("durable");
    }
    drop(polled);
    unpolled.wait().expect("durable");
}

#[test]
fn close_completes_handles_and_abandon_fails_them() {
    backends::with_each(|spec, backend, dir| {
        let bench = Bench::below(dir, backend, &[]);
        let log = bench.open();
        let (waited, awaited) = (append_durable(&log, 100), append_durable(&log, 100));
        log.close().expect("closed");
        assert!(matches!(waited.check(), Some(Ok(()))), "{spec}");
        block_on(awaited).expect(spec);
        waited.wait().expect(spec);
        assert_eq!(log.recovery_point().get(), 2, "{spec}");
        log.flush(false).expect("nothing is left to do");
        assert!(matches!(log.durability(), Err(Error::Closed { .. })));

        let log = bench.open();
        let (waited, awaited) = (append_durable(&log, 100), append_durable(&log, 100));
        log.abandon();
        assert!(cause(waited.wait()).contains("abandoned"), "{spec}");
        assert!(cause(block_on(awaited)).contains("abandoned"), "{spec}");
    });
}

#[test]
fn sync_overtaken_by_truncation_covers_no_new_records() {
    // Block a sync until the log has been truncated and has grown again.
    let (begun, at_sync) = mpsc::channel();
    let (resume, cut) = mpsc::channel();
    let cut = std::sync::Mutex::new(cut);
    let armed = Arc::new(AtomicBool::new(false));
    let arm = armed.clone();
    let power = Arc::new(PowerLoss::new());
    let watched = Watched::new(power.clone(), move |moment, call, path| {
        let of_log = path.extension().is_some_and(|e| e == "log");
        if (moment, call, of_log) == (Moment::Done, Call::Flush, true) && arm.swap(false, Ordering::SeqCst) {
            begun.send(()).expect("the receiver is alive");
            cut.lock().expect("one").recv_timeout(TIMEOUT).expect("the log is truncated");
        }
    });
    let bench = Bench::on(Arc::new(watched), &[]);
    let log = Arc::new(bench.open());
    // Segments 0 and 3: the sync of the first one, which the truncation leaves alone, is the one that is held.
    for _ in 0..3 {
        lead(&log, 1, 1, 100);
    }
    armed.store(true, Ordering::SeqCst);
    let flush = thread::spawn({
        let log = log.clone();
        move || log.roll(None)
    });
    at_sync.recv_timeout(TIMEOUT).expect("a sync");
    for _ in 0..3 {
        lead(&log, 1, 1, 100);
    }
    log.truncate_to(Offset::new(3)).expect("truncated");
    let late = append_durable(&log, 100);
    resume.send(()).expect("the receiver is alive");
    flush.join().expect("no panic").expect("rolled");
    assert!(late.check().is_none() && log.recovery_point().get() <= 3);
    late.wait().expect("durable");
    assert_eq!(log.recovery_point().get(), 4);
}

#[test]
fn scheduler_flushes_for_awaited_handles() {
    let bench = Bench::new(&[]);
    let options = OpenOptions { scheduler: ThreadScheduler::start().expect("a thread"), ..bench.options() };
    let log = Arc::new(Log::open_replica(Path::new(DIR), options).expect("a log"));
    let answered = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..20 {
                    block_on(append_durable(&log, 100)).expect("durable");
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert_eq!((answered.into_inner(), log.recovery_point().get()), (80, 80));
}

#[test]
fn polling_does_not_sync_and_partitions_sync_concurrently() {
    const LOGS: usize = 20;
    for scheduler in [None, Some(ThreadScheduler::start().unwrap())] {
        let gate = Arc::new(std::sync::RwLock::new(()));
        let (started, syncs) = mpsc::channel();
        let (poller, waiting) = (thread::current().id(), gate.clone());
        let backend =
            Arc::new(Watched::new(kseg_io_backends::open("memory").unwrap(), move |moment, call, _| {
                if (moment, call) == (Moment::Before, Call::Flush) && thread::current().id() != poller {
                    started.send(()).unwrap();
                    drop(waiting.read());
                }
            }));
        let open = |n| {
            let mut options = OpenOptions::new(backend.clone());
            if let Some(scheduler) = &scheduler {
                options.scheduler = scheduler.clone();
            }
            Log::open_replica(Path::new(&format!("/data/t-{n}")), options).unwrap()
        };
        let logs: Vec<_> = (0..LOGS).map(open).collect();
        let mut handles: Vec<_> =
            logs.iter().flat_map(|log| [(); 5].map(|()| append_durable(log, 100))).collect();
        let closed = gate.write().unwrap();
        for handle in &mut handles {
            assert!(pin!(handle).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        (0..LOGS).for_each(|_| syncs.recv_timeout(TIMEOUT).expect("all syncs start before one ends"));
        drop(closed);
        handles.into_iter().for_each(|handle| block_on(handle).unwrap());
        assert_eq!(syncs.try_iter().count(), 0, "one sync per log");
        drop(logs);
        (0..LOGS).for_each(|n| assert_eq!(open(n).log_end_offset().get(), 5));
    }
}

#[test]
fn concurrent_producers_are_never_acknowledged_early() {
    backends::with_each(|spec, backend, dir| {
        let metered = Arc::new(Metered::new(backend));
        let bench = Bench::below(dir, metered.clone(), &[("internal.segment.bytes", "20000")]);
        let log = bench.open();
        thread::scope(|scope| {
            for number in 0..8 {
                let log = &log;
                scope.spawn(move || {
                    for round in 0..12 {
                        let handle = append_durable(log, 700);
                        let end = handle.end_offset();
                        let result = if (number + round) % 3 == 0 { block_on(handle) } else { handle.wait() };
                        result.expect(spec);
                        assert!(log.recovery_point() >= end, "{spec}");
                    }
                });
            }
        });
        assert_eq!(log.recovery_point().get(), 96, "{spec}");
        assert!(bases(&log).len() > 2, "{spec}: it rolled meanwhile");
        log.close().expect(spec);
        let log = bench.open();
        assert_eq!(spans(&log, 0).len(), 96, "{spec}");
    });
}

#[test]
fn flush_messages_syncs_are_shared_and_block_no_append() {
    // Appends made while the first sync is blocked share one sync.
    let (begun, at_sync) = mpsc::channel();
    let (resume, held) = mpsc::channel();
    let held = std::sync::Mutex::new(held);
    let syncs = Arc::new(AtomicUsize::new(0));
    let count = syncs.clone();
    let watched =
        Watched::new(kseg_io_backends::open("memory").expect("memory"), move |moment, call, path| {
            let sync = (moment, call) == (Moment::Before, Call::Flush)
                && path.extension().is_some_and(|e| e == "log");
            if sync && count.fetch_add(1, Ordering::SeqCst) == 0 {
                begun.send(()).expect("the receiver is alive");
                held.lock().expect("one").recv_timeout(TIMEOUT).expect("released");
            }
        });
    let bench = Bench::on(Arc::new(watched), &[("flush.messages", "1")]);
    let log = bench.open();
    thread::scope(|scope| {
        scope.spawn(|| lead(&log, 1, 1, 100));
        at_sync.recv_timeout(TIMEOUT).expect("a sync");
        for _ in 0..6 {
            scope.spawn(|| lead(&log, 1, 1, 100));
        }
        while log.log_end_offset().get() < 7 {
            thread::yield_now();
        }
        resume.send(()).expect("the receiver is alive");
    });
    assert_eq!(log.recovery_point().get(), 7);
    // A waiter may have become the next flush leader before the last request arrived.
    assert!(syncs.load(Ordering::SeqCst) <= 3, "{syncs:?}");
}

#[test]
fn flush_durable_covers_all_batches_of_a_writer() {
    let bench = Bench::new(&[]);
    let log = Arc::new(bench.open());
    let mut writer =
        BatchWriter::new(log.clone(), WriterOptions { batch_size: 200, ..WriterOptions::default() });
    assert!(writer.flush_durable().expect("nothing to send").is_none());
    for _ in 0..30 {
        writer.append(None, None, Some(b"a record of some bytes"), &[]).expect("taken");
    }
    assert!(log.log_end_offset().get() > 0);
    let (info, durability) = writer.flush_durable().expect("sent").expect("something");
    assert_eq!((info.last_offset, log.recovery_point()), (Some(Offset::new(29)), Offset::ZERO));
    durability.wait().expect("durable");
    assert_eq!(log.recovery_point().get(), 30);
}

#[test]
fn empty_append_is_durable_at_once() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    let (info, durability) = log
        .append_as_leader_durable(
            bytes::BytesMut::new(),
            LeaderEpoch::new(0),
            kseg_format::Origin::Client,
            kseg_log::broker::TransactionRequest::default(),
        )
        .expect("nothing");
    assert_eq!(info.last_offset, None);
    assert!(matches!(durability.check(), Some(Ok(()))));
}

#[test]
fn duplicate_append_waits_for_the_original_to_be_durable() {
    let log = Bench::new(&[]).open();
    let sent = Draft::new(1).of(7, 0, 0);
    sent.lead(&log).expect("appended");
    let again = log.append_as_leader_durable(
        sent.bytes(),
        LeaderEpoch::new(0),
        Origin::Client,
        TransactionVersion::V0,
    );
    let (info, durability) = again.expect("a duplicate");
    assert_eq!(info.first_offset, Some(Offset::ZERO));
    // It was acknowledged once, and is durable only now.
    assert!(durability.check().is_none());
    durability.wait().expect("durable");
    assert_eq!(log.recovery_point().get(), 1);
}

#[test]
fn a_panic_in_a_sync_fails_every_waiter_and_fences_the_log() {
    for is_leader_awaited in [false, true] {
        let is_armed = Arc::new(AtomicBool::new(false));
        let armed = Arc::clone(&is_armed);
        let backend = Watched::new(Arc::new(PowerLoss::new()), move |moment, call, _| {
            if (moment, call) == (Moment::Before, Call::Flush) && armed.swap(false, Ordering::SeqCst) {
                std::panic::resume_unwind(Box::new("a bug in the backend"));
            }
        });
        let log = Bench::on(Arc::new(backend), &[]).open();
        let (first, second) = (append_durable(&log, 300), append_durable(&log, 300));
        is_armed.store(true, Ordering::SeqCst);

        let (sender, results) = mpsc::channel();
        thread::spawn(move || {
            let first = if is_leader_awaited { block_on(first) } else { first.wait() };
            sender.send([first, second.wait()]).expect("the test waits");
        });

        for result in results.recv_timeout(TIMEOUT).expect("no waiter hangs") {
            assert!(cause(result).contains("a flush panicked"));
        }
        assert!(matches!(log.durability(), Err(Error::Fenced { .. })));
    }
}
