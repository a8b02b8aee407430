//! Loom models of partition states: rounds, pauses, truncation, reconfiguration and shutdown. Run with `cargo
//! xtask loom kseg-cleaner`.
//!
//! The models call a round's steps directly, and loom detects deadlocks. `kseg-log` models the segment swap.
#![cfg(loom)]

use std::path::Path;
use std::sync::Arc;

use kseg_cleaner::diagnostics::PartitionState;
use kseg_cleaner::internal::ModelThreads;
use kseg_cleaner::{Cleaner, CleanerOptions, Manager, ManagerOptions, Unhindered};
use kseg_format::Offset;
use kseg_io_backends::Backend;
use kseg_log::cleanup::Compaction;
use kseg_log::{BatchWriter, Isolation, Log, LogConfig, OpenOptions, TopicPartition, model};
use loom::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use loom::thread;

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

/// A manager with one log.
fn manager() -> Arc<Manager> {
    let backend: Arc<dyn Backend> =
        kseg_io_backends::open("memory").expect("the memory backend is always available");
    let options = OpenOptions {
        config: LogConfig::from_pairs([("cleanup.policy", "compact"), ("segment.index.bytes", "48")])
            .expect("valid"),
        ..model::open_options(backend.clone())
    };
    let clock = options.clock.clone();
    let log = Arc::new(Log::open_replica(Path::new("/d/t-0"), options).expect("a log"));
    // The end of a backoff would hide a lost wake-up.
    let mut options = ManagerOptions::default();
    options.backoff_ms = u64::MAX;
    let manager = Manager::new(options, backend, clock).expect("a manager");
    manager.add(Path::new("/d"), log).expect("a checkpoint");
    manager
}

/// The number of rounds running on the log.
type Running = Arc<AtomicUsize>;

/// Tries to run a round and checks that no other runs concurrently. Returns whether it completed.
fn round(manager: &Manager, running: &Running, end: i64) -> bool {
    let p = partition();
    if !manager.model_begin(&p) {
        return false;
    }
    assert_eq!(running.fetch_add(1, Relaxed), 0, "two rounds on one log");
    let goes_on = manager.model_goes_on(&p);
    assert_eq!(running.fetch_sub(1, Relaxed), 1);
    manager.model_done(&p, goes_on.then(|| Offset::new(end))).expect("the round was started")
}

/// A thread that tries one [`round`].
fn spawn_round(manager: &Arc<Manager>, running: &Running, end: i64) -> thread::JoinHandle<bool> {
    let (manager, running) = (manager.clone(), running.clone());
    model::spawn(move || round(&manager, &running, end))
}

fn model(body: impl Fn() + Send + Sync + 'static) {
    let runs = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = runs.clone();
    model::check(move || {
        counted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        body();
    });
    assert!(runs.load(std::sync::atomic::Ordering::Relaxed) > 2, "nothing was explored");
}

#[test]
fn there_are_never_two_rounds_on_one_log() {
    model(|| {
        let (manager, running) = (manager(), Running::default());
        let other = spawn_round(&manager, &running, 1);
        let mine = round(&manager, &running, 1);
        let theirs = other.join().expect("no panic");
        assert!(mine || theirs);
        assert_eq!(manager.state(&partition()), None);
    });
}

#[test]
fn a_pause_completes_and_excludes_rounds() {
    model(|| {
        let (manager, running) = (manager(), Running::default());
        let cleaner = model::spawn({
            let (manager, running) = (manager.clone(), running.clone());
            move || {
                round(&manager, &running, 1);
                round(&manager, &running, 1);
            }
        });
        manager.pause(&partition());
        assert_eq!(running.load(Relaxed), 0, "a round in a pause");
        assert!(!manager.model_begin(&partition()));
        Manager::resume(&manager, &partition()).expect("it is paused");
        cleaner.join().expect("no panic");
        assert_eq!(manager.state(&partition()), None);
    });
}

#[test]
fn two_pauses_during_a_round_both_complete() {
    model(|| {
        let (manager, running) = (manager(), Running::default());
        let cleaner = spawn_round(&manager, &running, 1);
        let other = model::spawn({
            let manager = manager.clone();
            move || {
                manager.pause(&partition());
                assert!(matches!(manager.state(&partition()), Some(PartitionState::Paused(_))));
                Manager::resume(&manager, &partition()).expect("it is paused");
            }
        });
        manager.pause(&partition());
        assert!(matches!(manager.state(&partition()), Some(PartitionState::Paused(_))));
        Manager::resume(&manager, &partition()).expect("it is paused");
        cleaner.join().expect("no panic");
        other.join().expect("no panic");
        assert_eq!(manager.state(&partition()), None);
    });
}

/// Truncated offsets never count as cleaned, even if a round finishes during the truncation.
#[test]
fn a_checkpoint_never_exceeds_a_concurrent_truncation() {
    model(|| {
        let (manager, running) = (manager(), Running::default());
        let cleaner = spawn_round(&manager, &running, 8);
        let compaction: &dyn Compaction = &*manager;
        compaction.pause(&partition());
        compaction.cut(&partition(), Offset::new(4)).expect("written");
        let before = manager.checkpoint(&partition()).expect("read");
        assert!(before.is_none_or(|offset| offset <= Offset::new(4)), "{before:?}");
        compaction.resume(&partition()).expect("it is paused");
        let late = cleaner.join().expect("no panic");
        let after = manager.checkpoint(&partition()).expect("read");
        // A round that started after the truncation may have a higher checkpoint.
        assert!(late || after.is_none_or(|offset| offset <= Offset::new(4)), "{after:?}");
    });
}

#[test]
fn disabling_compaction_aborts_a_round_without_deadlock() {
    model(|| {
        let (manager, running) = (manager(), Running::default());
        let cleaner = spawn_round(&manager, &running, 1);
        let compaction: &dyn Compaction = &*manager;
        compaction.configured(&partition(), true).expect("reconfiguration succeeds");
        cleaner.join().expect("no panic");
        assert_eq!((manager.state(&partition()), running.load(Relaxed)), (None, 0));
    });
}

#[test]
fn removing_a_partition_during_a_round_clears_its_state() {
    model(|| {
        let (manager, running) = (manager(), Running::default());
        let cleaner = spawn_round(&manager, &running, 8);
        let compaction: &dyn Compaction = &*manager;
        compaction.leaves(&partition(), Path::new("/d")).expect("written");
        cleaner.join().expect("no panic");
        assert_eq!(manager.partitions(), []);
        assert_eq!(manager.checkpoint(&partition()).expect("read"), None);
        assert_eq!(manager.state(&partition()), None);
    });
}

#[test]
fn stop_wakes_a_thread_in_backoff() {
    model(|| {
        let (manager, threads) = (manager(), Arc::new(ModelThreads::new()));
        let waiting = model::spawn({
            let (manager, threads) = (manager.clone(), threads.clone());
            move || manager.model_back_off(&threads)
        });
        manager.model_stop(&threads);
        waiting.join().expect("no panic");
    });
}

#[test]
fn a_reader_finds_the_latest_value_during_a_default_round() {
    model(|| {
        let mut options = model::open_options(kseg_io_backends::open("memory").expect("a backend"));
        options.config.cleanup_policy.compact = true;
        let log = Arc::new(Log::open_replica(Path::new("/d/t-0"), options).expect("a log"));
        let mut writer = BatchWriter::new(log.clone(), Default::default());
        for value in [b"old", b"new"] {
            writer.append(None, Some(b"key"), Some(value), &[]).expect("a record");
            writer.flush().expect("an append");
        }
        log.advance_high_watermark(log.roll(None).expect("a roll"));

        let read = |log: &Log| {
            let records = log.records(Offset::ZERO, Isolation::Committed).expect("a reader");
            Vec::from_iter(records.map(|record| record.expect("a record").offset.get()))
        };
        let reader = model::spawn({
            let log = log.clone();
            move || read(&log)
        });
        Cleaner::new(CleanerOptions::default())
            .expect("a cleaner")
            .compact(&log, None, &Unhindered)
            .expect("a round");

        assert_eq!(reader.join().expect("no panic").last(), Some(&1));
        assert_eq!(read(&log), [1]);
    });
}
