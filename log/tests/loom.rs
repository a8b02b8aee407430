//! Loom models of a log with a writer and concurrent readers. Run with `cargo xtask loom kseg-log`.
#![cfg(loom)]

#[path = "loom/defaults.rs"]
mod defaults;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use kseg_format::{
    BatchOptions, Batches, EndTransactionMarker, LeaderEpoch, Offset, Producer, ProducerEpoch, ProducerId,
    Sequence, Timestamp, testing,
};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Moment, Watched};
use kseg_log::append::{FlushHandle, WriterOptions};
use kseg_log::internal::store::{Commit, Deletions, StoreDir, StoreLog};
use kseg_log::kseg_segment::internal::ResumePoint;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{BatchWriter, Error, Isolation, Log, LogDir, LogDirOptions, TopicPartition, model};
use loom::future::block_on;

fn log() -> Arc<Log> {
    log_on(memory())
}

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").expect("the memory backend")
}

fn log_on(backend: Arc<dyn Backend>) -> Arc<Log> {
    let mut options = model::open_options(backend);
    options.config.index_interval_bytes = 0;
    Arc::new(
        Log::open_replica(
            Path::new("/t-0"),
            kseg_log::OpenOptions { caller_stores_offsets: true, ..options },
        )
        .expect("a log"),
    )
}

fn batch(base: i64) -> Bytes {
    testing::batch(testing::stored(base, 0), base, None, ["v"]).freeze()
}

fn append(log: &Log, base: i64) {
    log.append_as_follower(batch(base), LeaderEpoch::new(0)).expect("an append");
}

fn append_durable(log: &Log, base: i64) -> FlushHandle {
    append(log, base);
    log.durability().expect("an open log")
}

/// Base offsets of the batches of a read.
fn bases(log: &Log, from: i64) -> Vec<i64> {
    let fetch = log.read(Offset::new(from), 1 << 20, Isolation::LogEnd, true).expect("a read");
    let Some(region) = fetch.region else { return Vec::new() };
    let bytes = region.to_bytes().expect("bytes");
    let mut walk = Batches::partial(&bytes);
    let bases = walk
        .by_ref()
        .map(|b| {
            b.expect("framing").verify().expect("a checksum").header().base_offset().expect("known").get()
        })
        .collect();
    assert!(walk.rest().is_empty(), "a read ends with a whole batch");
    bases
}

/// Runs `body` in every interleaving and fails if too few were explored.
///
/// The reader must be the spawned thread. Loom checks a store for races against only the last load of the
/// atomic, so it would forget a reader that ran first.
fn model(body: impl Fn() + Send + Sync + 'static) {
    let runs = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = runs.clone();
    model::check(move || {
        counted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        body();
    });
    assert!(runs.load(std::sync::atomic::Ordering::Relaxed) > 10, "nothing was explored");
}

#[test]
fn concurrent_commits_never_hide_a_record() {
    model(|| {
        let log = log();
        (0..2).for_each(|base| append(&log, base));
        let commit = |log: &Log, end| {
            assert!(log.advance_high_watermark(Offset::new(end)).get() >= end);
            assert!(log.high_watermark().get() >= end);
        };
        let other = model::spawn({
            let log = log.clone();
            move || commit(&log, 1)
        });
        commit(&log, 2);
        other.join().expect("no panic");
        assert_eq!(log.high_watermark().get(), 2);
    });
}

#[test]
fn reader_never_sees_past_log_end_offset() {
    model(|| {
        let log = log();
        append(&log, 0);
        let reader = model::spawn({
            let log = log.clone();
            move || {
                let before = log.log_end_offset().get();
                let seen = bases(&log, 0);
                let after = log.log_end_offset().get();
                assert!((before..=after).contains(&(seen.len() as i64)), "{before} {seen:?} {after}");
                assert_eq!(seen, (0..seen.len() as i64).collect::<Vec<_>>());
            }
        });
        append(&log, 1);
        reader.join().expect("no panic");
        assert_eq!(bases(&log, 0), [0, 1]);
    });
}

#[test]
fn roll_does_not_hide_a_batch() {
    model(|| {
        let log = log();
        append(&log, 0);
        let reader = model::spawn({
            let log = log.clone();
            move || {
                let end = log.log_end_offset().get();
                assert_eq!(bases(&log, 0).first(), Some(&0), "of {end}");
                if end == 2 {
                    assert_eq!(bases(&log, 1), [1]);
                }
            }
        });
        log.roll(None).expect("a roll");
        append(&log, 1);
        reader.join().expect("no panic");
        assert_eq!((bases(&log, 0), bases(&log, 1)), (vec![0], vec![1]));
    });
}

#[test]
fn high_watermark_is_published_after_its_records() {
    model(|| {
        let log = log();
        let reader = model::spawn({
            let log = log.clone();
            move || {
                let high_watermark = log.high_watermark().get();
                let fetch = log.read(Offset::ZERO, 1 << 20, Isolation::HighWatermark, true).expect("a read");
                if high_watermark == 1 {
                    assert_eq!(fetch.len(), batch(0).len());
                }
            }
        });
        append(&log, 0);
        log.update_high_watermark(Offset::new(1));
        reader.join().expect("no panic");
    });
}

/// A record of which `.log` writes are covered by a completed sync.
#[derive(Default)]
struct Syncs {
    written: AtomicU64,
    covered: AtomicU64,
    synced: AtomicU64,
}

/// Returns a log and its sync counters. The counters follow call order and are not part of the model.
fn counting() -> (Arc<Log>, Arc<Syncs>) {
    let syncs = Arc::new(Syncs::default());
    let count = syncs.clone();
    let watched = Watched::new(memory(), move |moment, call, path| {
        if path.extension().is_none_or(|role| role != "log") {
            return;
        }
        match (moment, call) {
            (Moment::Done, Call::Write) => drop(count.written.fetch_add(1, Relaxed)),
            (Moment::Before, Call::Flush) => count.covered.store(count.written.load(Relaxed), Relaxed),
            (Moment::Done, Call::Flush) => drop(count.synced.fetch_max(count.covered.load(Relaxed), Relaxed)),
            _ => (),
        }
    });
    (log_on(Arc::new(watched)), syncs)
}

#[test]
fn nothing_is_acknowledged_before_its_sync() {
    model(|| {
        let (log, syncs) = counting();
        let first = append_durable(&log, 0);
        let other = model::spawn({
            let (log, syncs) = (log.clone(), syncs.clone());
            move || {
                first.wait().expect("durable");
                assert!(syncs.synced.load(Relaxed) >= 1);
                assert!(log.recovery_point().get() >= 1);
            }
        });
        append_durable(&log, 1).wait().expect("durable");
        assert_eq!(syncs.synced.load(Relaxed), 2);
        other.join().expect("no panic");
        assert_eq!(log.recovery_point().get(), 2);
    });
}

#[test]
fn blocking_and_async_waiters_are_woken() {
    model(|| {
        let log = log();
        let (awaited, waited) = (append_durable(&log, 0), append_durable(&log, 1));
        let other = model::spawn(move || block_on(awaited).expect("durable"));
        waited.wait().expect("durable");
        other.join().expect("no panic");
    });
}

#[test]
fn fence_fails_every_waiter() {
    model(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let log = log_on(faulty.clone());
        let handles = [append_durable(&log, 0), append_durable(&log, 1)];
        faulty.inject(Fault::on(Call::Flush).role("log"));
        let [awaited, waited] = handles;
        let other = model::spawn(move || block_on(awaited).expect_err("it is not durable"));
        waited.wait().expect_err("it is not durable");
        other.join().expect("no panic");
        assert_eq!((faulty.fired(), log.recovery_point().get()), (1, 0));
        assert!(log.flush(false).is_err());
    });
}

#[test]
fn truncation_wakes_waiters_for_removed_records() {
    model(|| {
        let log = log();
        append(&log, 0);
        let cut = append_durable(&log, 1);
        let other = model::spawn(move || cut.wait());
        log.truncate_to(Offset::new(1)).expect("truncated");
        let again = append_durable(&log, 1);
        // Either result is valid, but it must not refer to the replacement batch, which has no flush request
        // yet.
        let result = other.join().expect("no panic");
        if result.is_err() {
            again.wait().expect("durable");
            assert_eq!(log.recovery_point().get(), 2);
        }
    });
}

/// A sealed segment of two batches, and an active one of one.
fn sealed() -> Arc<Log> {
    let log = log();
    append(&log, 0);
    append(&log, 1);
    log.roll(None).expect("a roll");
    append(&log, 2);
    log
}

/// Removes the first batch from the initially sealed segment. Returns `false` if it is no longer sealed.
fn swap(log: &Log) -> kseg_log::Result<bool> {
    let (mut old, _) = log.sealed_segments()?;
    old.truncate(1);
    if old.is_empty() {
        return Ok(false);
    }
    let into = log.begin_rewrite()?.begin_replacement(Offset::ZERO)?;
    into.append(Offset::new(1), batch(1)).expect("an append");
    log.begin_rewrite()?.replace_segments(&old, &[into.finish(None).expect("finished")]).map(|()| true)
}

#[test]
fn swap_hides_no_batch_from_a_concurrent_reader() {
    model(|| {
        let log = sealed();
        let reader = model::spawn({
            let log = log.clone();
            move || {
                let seen = bases(&log, 0);
                assert!(seen == [0, 1] || seen == [1], "{seen:?}");
            }
        });
        assert!(swap(&log).expect("a swap"));
        reader.join().expect("no panic");
        assert_eq!(bases(&log, 0), [1]);
    });
}

/// A sealed segment with an aborted record at offset 0, its marker and a plain record.
fn sealed_abort() -> Arc<Log> {
    let log = log();
    let (id, epoch) = (ProducerId::new(1), ProducerEpoch::new(0));
    let producer = Some(Producer { id, epoch, base_sequence: Some(Sequence::new(0)) });
    let options = BatchOptions { producer, transactional: true, ..testing::stored(0, 0) };
    let mut batches = testing::batch(options, 0, None, ["aborted"]);

    let abort = EndTransactionMarker { committed: false, coordinator_epoch: 0 };
    let leader = LeaderEpoch::new(0);
    abort
        .encode_batch(Offset::new(1), Timestamp::new(0), Some(leader), (id, epoch), &mut batches)
        .expect("a marker");
    log.append_as_follower(batches.freeze(), leader).expect("an append");
    append(&log, 2);

    log.roll(None).expect("a roll");
    log.advance_high_watermark(Offset::new(3));
    log
}

/// Runs a committed read of [`sealed_abort`] while `remove` takes its segment away.
fn committed_read_model(remove: fn(&Log)) {
    model(move || {
        let log = sealed_abort();
        let reader = model::spawn({
            let log = log.clone();
            move || match log.read(Offset::ZERO, 1 << 20, Isolation::Committed, true) {
                Ok(fetch) => {
                    let has_record = fetch.offset == Offset::ZERO && !fetch.is_empty();
                    assert_eq!(fetch.aborted.unwrap_or_default().len(), usize::from(has_record));
                }
                Err(error) => assert!(matches!(error, Error::OffsetOutOfRange { .. }), "{error}"),
            }
        });
        remove(&log);
        reader.join().expect("no panic");
    });
}

#[test]
fn a_committed_read_keeps_its_aborts_during_a_swap() {
    committed_read_model(|log| {
        let (old, _) = log.sealed_segments().expect("a list");
        let into = log.begin_rewrite().unwrap().begin_replacement(Offset::ZERO).expect("a replacement");
        into.append(Offset::new(2), batch(2)).expect("an append");
        log.begin_rewrite()
            .unwrap()
            .replace_segments(&old, &[into.finish(None).expect("finished")])
            .expect("a swap");
    });
}

#[test]
fn a_committed_read_keeps_its_aborts_during_a_deletion() {
    committed_read_model(|log| {
        log.delete_records_before(None).expect("a deletion");
        log.delete_old_segments().expect("retention");
    });
}

#[test]
fn append_concurrent_with_a_swap_is_kept() {
    // One preemption can interrupt the swap, because it runs on the first thread.
    let mut limits = model::builder();
    limits.preemption_bound = Some(1);
    model::check_with(&limits, || {
        let log = sealed();
        let writer = model::spawn({
            let log = log.clone();
            move || {
                append(&log, 3);
                log.roll(None).expect("a roll");
            }
        });
        assert!(swap(&log).expect("a swap"));
        writer.join().expect("no panic");
        assert_eq!((bases(&log, 0), bases(&log, 2)), (vec![1], vec![2, 3]));
        assert_eq!(log.active_base_offset().expect("a segment").get(), 4);
        assert_eq!(log.log_end_offset().get(), 4);
    });
}

#[test]
fn shutdown_closes_a_concurrently_opened_log() {
    model(|| {
        let options = model::dir_options(memory());
        let dir = Arc::new(LogDir::open_replica(Path::new("/data"), options).expect("a directory"));
        let opener = model::spawn({
            let dir = dir.clone();
            move || dir.get_or_create(&TopicPartition::new("t", 0), None)
        });
        assert!(dir.shutdown().expect("a clean shutdown").clean);
        match opener.join().expect("no panic") {
            Ok(log) => {
                let append = log.append_as_follower(batch(0), LeaderEpoch::new(0));
                assert!(matches!(append, Err(Error::Closed { .. })), "{append:?}");
            }
            Err(error) => assert!(matches!(error, Error::ShutDown { .. }), "{error}"),
        }
    });
}

#[test]
fn shutdown_waits_for_admitted_calls() {
    model(|| {
        let backend = memory();
        let options = model::dir_options(backend.clone());
        let dir = Arc::new(LogDir::open_replica(Path::new("/data"), options).expect("a directory"));
        // Listing the directory, writing the topic entry and creating its folder are separate calls.
        let maker = model::spawn({
            let dir = dir.clone();
            move || dir.create_topic("t", 1, [])
        });
        assert!(dir.shutdown().expect("a clean shutdown").clean);
        let there = |name| backend.names().stat(Path::new(name)).expect("a stat").is_some();
        let found = (there("/data/kseg-topics.json"), there("/data/t-0"));
        match maker.join().expect("no panic") {
            Ok(_) => assert_eq!(found, (true, true)),
            Err(Error::ShutDown { .. }) => assert_eq!(found, (false, false)),
            Err(error) => panic!("{error}"),
        }
    });
}

#[test]
fn truncation_and_swap_are_serialized() {
    model(|| {
        let log = sealed();
        let cutter = model::spawn({
            let log = log.clone();
            move || assert!(log.truncate_to(Offset::new(1)).expect("a truncation"))
        });
        let swapped = swap(&log);
        cutter.join().expect("no panic");
        // If the truncation runs first, the swap is rejected. Otherwise the swap removes the first batch and
        // the truncation removes the rest.
        let left = bases(&log, 0);
        match swapped {
            Ok(true) => assert!(left.is_empty(), "{left:?}"),
            Ok(false) => assert_eq!(left, [0]),
            Err(error) => {
                assert!(matches!(error, kseg_log::Error::Replaced { .. }), "{error}");
                assert_eq!(left, [0]);
            }
        }
        assert_eq!(log.log_end_offset().get(), 1);
    });
}

#[test]
fn a_commit_wakes_a_waiting_reader() {
    model(|| {
        let log = log();
        append(&log, 0);
        append(&log, 1);
        let readable = log.readable(Offset::new(1), Isolation::HighWatermark);
        let reader = model::spawn(move || block_on(readable));
        log.advance_high_watermark(Offset::new(1));
        log.advance_high_watermark(Offset::new(2));
        reader.join().expect("no panic").expect("readable");
    });
}

#[test]
fn a_close_wakes_waiting_readers_and_hides_no_commit() {
    model(|| {
        let log = log();
        append(&log, 0);
        let [first, second] =
            [0, 1].map(|offset| log.readable(Offset::new(offset), Isolation::HighWatermark));
        let reader = model::spawn(move || (block_on(first), block_on(second)));
        log.advance_high_watermark(Offset::new(1));
        log.close().expect("closed");
        assert!(matches!(reader.join().expect("no panic"), (Ok(()), Err(Error::Closed { .. }))));
    });
}

/// Returns a directory with a journal, and a log with one journalled record.
fn journalled() -> (Arc<LogDir>, Arc<Log>) {
    let options = LogDirOptions { journal_bytes: Some(1 << 20), ..model::dir_options(memory()) };
    let dir = LogDir::open_replica("/d", options).expect("a directory");
    dir.create_topic("t", 1, []).expect("a topic");
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
    append(&log, 0);
    dir.commit(&[&log]).remove(0).expect("a commit");
    (Arc::new(dir), log)
}

fn journal_model(body: fn(Arc<LogDir>, Arc<Log>)) {
    model(move || {
        let (dir, log) = journalled();
        body(dir, log);
    });
}

#[test]
fn a_checkpoint_misses_no_concurrent_commit() {
    journal_model(|dir, log| {
        let commit = model::spawn({
            let (dir, log) = (dir.clone(), log.clone());
            move || {
                append(&log, 1);
                dir.commit(&[&log]).remove(0).expect("a commit");
            }
        });
        dir.checkpoint_journal().expect("a checkpoint");
        commit.join().expect("no panic");
        assert!(log.recovery_point().get() == 2 || dir.journal_bytes() > 0, "an unsynced record was freed");
        dir.checkpoint_journal().expect("a checkpoint");
        assert_eq!((log.recovery_point().get(), dir.journal_bytes()), (2, 0));
    });
}

#[test]
fn a_truncation_leaves_no_concurrent_commit_in_the_journal() {
    journal_model(|dir, log| {
        append(&log, 1);
        let commit = model::spawn({
            let (dir, log) = (dir.clone(), log.clone());
            move || {
                append(&log, 2);
                dir.commit(&[&log]).remove(0)
            }
        });
        log.truncate_to(Offset::new(1)).expect("a truncation");
        // The commit may fail, because its record is gone.
        let _ = commit.join().expect("no panic");
        if log.log_end_offset().get() == 1 {
            // A chunk after the release would count as durable.
            assert_eq!(log.durable_offset().get(), 1);
        }
    });
}

#[test]
fn a_deleted_log_never_writes_to_its_successor() {
    model(|| {
        let backend = memory();
        let dir =
            LogDir::open_replica(Path::new("/d"), model::dir_options(backend.clone())).expect("a directory");
        let partition = TopicPartition::new("t", 0);
        let old = dir.get_or_create(&partition, None).expect("a log");
        append_durable(&old, 0).wait().expect("durable");
        old.advance_high_watermark(Offset::new(1));
        // This thread runs first, so one preemption can stop it between its checks and its write.
        let replacer = model::spawn(move || {
            assert!(dir.delete(&partition).expect("a deletion"));
            dir.get_or_create(&partition, None).expect("a new log");
            dir
        });
        let deleted = old.delete_records_before_durable(Offset::new(1));
        let _dir = replacer.join().expect("no panic");
        assert!(matches!(deleted, Ok(_) | Err(Error::Closed { .. })), "{deleted:?}");
        let start_file = backend.names().stat(Path::new("/d/t-0/kseg-log-start")).expect("a stat");
        assert!(start_file.is_none(), "the new log has the start offset of the old one");
    });
}

/// Commits one record as a store does. It stays in the log's tail.
fn commit_to_tail(dir: &StoreDir, log: &StoreLog) -> kseg_log::Result<()> {
    let mut writer = BatchWriter::new(Arc::clone(log), WriterOptions::default());
    writer.try_buffer(None, None, Some(b"value"), &[])?;

    let mut commits = [Commit::new(log, log.appended_end(), vec![&mut writer], None, Deletions::default())];
    dir.commit_through_journal(&mut commits).map_err(|abort| abort.error)?;

    let [error] = commits.map(|mut commit| commit.take_outcome().error);
    writer.clear();
    error.map_or(Ok(()), |error| Err(*error))
}

/// Runs `body` on a log with offset 0 in its segment and offset 1 in its tail.
fn tail_model(body: fn(Arc<StoreDir>, StoreLog)) {
    model(move || {
        let options = LogDirOptions { journal_bytes: Some(1 << 20), ..model::dir_options(memory()) };
        let dir = Arc::new(StoreDir::open(Path::new("/d"), options, None, None).expect("a directory"));
        dir.create_topic("t", 1, []).expect("a topic");
        let log = dir.get_or_create(&TopicPartition::new("t", 0)).expect("a log");
        append(&log, 0);
        dir.commit(&[&log]).remove(0).expect("a commit");

        dir.limit_tails(1 << 20, 1 << 20);
        log.advance_high_watermark(Offset::new(1));
        commit_to_tail(&dir, &log).expect("a commit");
        assert!(log.tail_size() > 0);
        body(dir, log);
    });
}

fn visible(log: &Log) -> Vec<i64> {
    let records = log.records(Offset::ZERO, Isolation::HighWatermark).expect("a reader");
    records.map(|record| record.expect("a record").offset.get()).collect()
}

#[test]
fn a_record_stays_readable_while_it_moves_to_its_segment() {
    tail_model(|_dir, log| {
        let reader = model::spawn({
            let log = log.clone();
            move || visible(&log)
        });
        log.write_tail().expect("a write");
        assert_eq!(reader.join().expect("no panic"), [0, 1]);
    });
}

#[test]
fn a_commit_during_the_write_of_a_tail_is_kept() {
    tail_model(|dir, log| {
        let writer = model::spawn({
            let log = log.clone();
            move || log.write_tail()
        });
        commit_to_tail(&dir, &log).expect("a commit");
        writer.join().expect("no panic").expect("a write");
        assert_eq!(visible(&log), [0, 1, 2]);
    });
}

#[test]
fn a_checkpoint_frees_no_record_of_a_concurrent_tail() {
    tail_model(|dir, log| {
        let commit = model::spawn({
            let (dir, log) = (dir.clone(), log.clone());
            move || commit_to_tail(&dir, &log).expect("a commit")
        });
        dir.checkpoint_journal().expect("a checkpoint");
        commit.join().expect("no panic");
        assert!(log.recovery_point().get() == 3 || dir.journal_bytes() > 0, "an unwritten record was freed");
    });
}

#[test]
fn shutdown_during_the_write_of_a_tail_stores_it_once() {
    tail_model(|dir, log| {
        let shutdown = model::spawn(move || dir.shutdown());
        log.write_tail().expect("a write");
        let report = shutdown.join().expect("no panic").expect("a shutdown");
        assert!(report.failed.is_empty() && log.recovery_point().get() == 2, "{report:?}");
    });
}

#[test]
fn a_waiting_reader_gets_the_records_that_a_close_commits() {
    model(|| {
        let log = Log::open_unreplicated("/t-0", model::open_options(memory())).expect("a log");
        log.append_record(None, Some(b"value")).expect("an append");
        let mut reader = log.records(Offset::ZERO, Isolation::Committed).expect("a reader");

        let closer = model::spawn(move || log.close());
        reader.readable().wait().expect("the close commits the record");
        assert_eq!(reader.next().expect("a record").expect("a read").offset, Offset::ZERO);

        closer.join().expect("no panic").expect("a close");
        assert!(matches!(reader.readable().wait(), Err(Error::Closed { .. })));
    });
}

#[test]
fn concurrent_commits_of_one_log_are_both_durable() {
    journal_model(|dir, log| {
        append(&log, 1);
        let commit = |dir: &LogDir, log: &Log| {
            dir.commit(&[log]).remove(0).expect("a commit");
            assert_eq!(log.durable_offset().get(), 2);
        };
        let other = model::spawn({
            let (dir, log) = (dir.clone(), log.clone());
            move || commit(&dir, &log)
        });
        commit(&dir, &log);
        other.join().expect("no panic");
    });
}

/// A directory with resume points, and a log with two records.
struct Resuming {
    backend: Arc<dyn Backend>,
    scheduler: Arc<ManualScheduler>,
    dir: Arc<LogDir>,
    log: Arc<Log>,
}

impl Resuming {
    fn new() -> Resuming {
        let backend = memory();
        let clock = Arc::new(ManualClock::new(1));
        let scheduler = ManualScheduler::new(clock.clone());
        let options =
            LogDirOptions { clock, scheduler: scheduler.clone(), ..model::dir_options(backend.clone()) };

        let dir = LogDir::open_replica("/d", LogDirOptions { recovery_bytes: 4096, ..options })
            .expect("a directory");
        dir.create_topic("t", 1, []).expect("a topic");
        let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
        (0..2).for_each(|base| append(&log, base));
        Resuming { backend, scheduler, dir: Arc::new(dir), log }
    }

    /// Returns the offset of the only point in the manifest.
    fn stored_point(&self) -> Option<i64> {
        let bytes = self.backend.names().read(Path::new("/d/kseg-manifest"), 1 << 20).expect("a read");
        let stored =
            kseg_log::internal::files::Stored::decode(Path::new("/d"), bytes.as_deref()).expect("a manifest");

        // The point follows the flags.
        let point = stored.manifest.resume_points.values().next()?[1..].first_chunk()?;
        Some(ResumePoint::from_bytes(point).next_offset.get())
    }
}

#[test]
fn a_truncation_leaves_no_resume_point_above_it() {
    model(|| {
        let world = Resuming::new();
        let saver = model::spawn({
            let dir = world.dir.clone();
            move || dir.save_resume_points().expect("a checkpoint")
        });

        world.log.truncate_to(Offset::new(1)).expect("a truncation");
        saver.join().expect("no panic");

        assert!(matches!(world.stored_point(), None | Some(1)), "{:?}", world.stored_point());
    });
}

#[test]
fn an_append_during_a_checkpoint_gets_a_resume_point_in_time() {
    model(|| {
        let world = Resuming::new();
        world.dir.save_resume_points().expect("a checkpoint");
        let writer = model::spawn({
            let log = world.log.clone();
            move || append(&log, 2)
        });

        world.dir.save_resume_points().expect("a checkpoint");
        writer.join().expect("no panic");
        world.scheduler.advance(30_000);

        assert_eq!(world.stored_point(), Some(3));
    });
}
