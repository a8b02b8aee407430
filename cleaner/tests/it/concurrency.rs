//! Truncation, retention, close, appends and reconfiguration at every step of a round.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use kseg_cleaner::{Cleaner, Dirty, Pace, Result};
use kseg_format::{BatchOptions, LeaderEpoch, Offset, Origin, Timestamp};
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Backend, MemoryBackend, Moment, Watched};
use kseg_log::{Log, LogConfig};

use crate::fixture::*;
use crate::sample::random_seed;
use crate::sweep::sweep;

/// An operation concurrent with a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Truncate,
    TruncateFully,
    Retain,
    Close,
    Append,
    Configure,
}

const ALL: [Operation; 6] = [
    Operation::Truncate,
    Operation::TruncateFully,
    Operation::Retain,
    Operation::Close,
    Operation::Append,
    Operation::Configure,
];

/// An offset in the middle of the second of four segments.
const TRUNCATED_END: i64 = 7;
/// The log start offset after a full truncation.
const NEW_START: i64 = 3;
/// The base of the third segment.
const START: i64 = 10;

fn one(key: &str, value: &str) -> BytesMut {
    batch(BatchOptions::default(), &[NOW], &[kv(key, value)])
}

fn append(log: &Log, key: &str) {
    log.append_as_leader(one(key, "late"), LeaderEpoch::new(0), Origin::Client).unwrap();
    log.update_high_watermark(log.log_end_offset());
}

impl Operation {
    fn apply(self, log: &Log) {
        match self {
            Operation::Truncate => assert!(log.truncate_to(Offset::new(TRUNCATED_END)).unwrap()),
            Operation::TruncateFully => {
                log.truncate_fully_and_start_at(Offset::new(NEW_START), None).unwrap()
            }
            Operation::Retain => {
                log.increment_log_start_offset(Offset::new(START)).unwrap();
                log.delete_old_segments().unwrap();
            }
            Operation::Close => log.close().unwrap(),
            Operation::Append => {
                append(log, "1");
                log.roll(None).unwrap();
                append(log, "late");
            }
            Operation::Configure => {
                let config = [("cleanup.policy", "delete"), ("segment.index.bytes", "240")];
                log.update_config(LogConfig::from_pairs(config).unwrap()).unwrap();
            }
        }
    }
}

/// Three sealed segments of five records with three keys, and an active one of one record. Each segment is a group.
fn filled(backend: Arc<dyn Backend>, parallel: bool) -> Fixture {
    let pairs =
        [("internal.segment.bytes", "400"), ("segment.index.bytes", "240"), ("file.delete.delay.ms", "0")];
    let mut fixture = Fixture::on(backend, &pairs);
    (fixture.options.io_buffer_bytes, fixture.options.parallel) = (512, parallel);
    for n in 0..3 {
        fixture.keys([1, 2, 3, 1, 10 + n]);
        fixture.roll();
    }
    fixture.keys([99]);
    fixture.log.flush(true).unwrap();
    fixture
}

type Data = Vec<(i64, String, Option<String>)>;

fn latest(data: &Data) -> BTreeMap<String, i64> {
    data.iter().map(|(offset, key, _)| (key.clone(), *offset)).collect()
}

/// Checks the log after `operation` ran during a round. `before` is the initial data.
fn check(fixture: &Fixture, before: &Data, operation: Operation, stopped: bool, at: &str) {
    let after = fixture.data();
    let (start, end) = (fixture.log.log_start_offset().get(), fixture.log.log_end_offset().get());
    let (from, to) = match operation {
        Operation::Truncate => (0, TRUNCATED_END),
        Operation::TruncateFully => (NEW_START, NEW_START),
        Operation::Retain => (START, 16),
        Operation::Append => (0, 18),
        Operation::Close | Operation::Configure => (0, 16),
    };
    // A trailing gap left by truncating compacted data does not survive a restart.
    let gap = operation == Operation::Truncate && stopped && end < to;
    assert_eq!((start, if gap { to } else { end }), (from, to), "{at}");
    assert!(after.is_sorted_by(|a, b| a.0 < b.0), "{at}: {after:?}");
    for seen in after.iter().filter(|seen| seen.2.as_deref() != Some("late")) {
        assert!(before.contains(seen) && seen.0 < to, "{at}: {seen:?}");
    }
    // The latest value of each key survives if it is still in the log's range.
    let kept = latest(&after);
    for (key, offset) in latest(before).into_iter().filter(|(_, offset)| (from..to).contains(offset)) {
        let found = kept.get(&key);
        assert!(found.is_some_and(|found| *found >= offset), "{at}: {key} at {offset}: {found:?}");
    }
    let late = after.iter().filter(|seen| seen.2.as_deref() == Some("late")).count();
    assert_eq!(late, if operation == Operation::Append { 2 } else { 0 }, "{at}");
}

/// Checks the log now, after a restart, and after another round.
fn check_all(fixture: Fixture, before: &Data, operation: Operation, at: &str) {
    if operation != Operation::Close {
        check(&fixture, before, operation, false, at);
    }
    let fixture = fixture.reopened_unchecked(true, true);
    check(&fixture, before, operation, true, at);
    let leftover = |name: &str| [".cleaned", ".swap", ".sources"].iter().any(|part| name.contains(part));
    assert!(fixture.files().iter().all(|(name, _)| !leftover(name)), "{at}: {:?}", fixture.files());
    fixture.clean_at(fixture.log.log_start_offset().get(), NOW);
    if operation != Operation::Append {
        check(&fixture, before, operation, true, at);
    }
}

fn dirty(fixture: &Fixture) -> Dirty {
    let first_uncleanable = Offset::new(fixture.active());
    Dirty { first: Offset::ZERO, first_uncleanable, now: Timestamp::new(NOW) }
}

/// A hook that runs an operation at one of the round's periodic checks.
struct At<'a> {
    left: Cell<u64>,
    operation: Operation,
    log: &'a Log,
}

impl At<'_> {
    fn step(&self) {
        self.left.set(self.left.get().wrapping_sub(1));
        if self.left.get() == 0 {
            self.operation.apply(self.log);
        }
    }
}

impl Pace for At<'_> {
    fn check(&self) -> Result<()> {
        self.step();
        Ok(())
    }

    fn moved(&self, _: u64) {
        self.step();
    }
}

#[test]
fn log_operations_between_reads_of_a_round_lose_nothing() {
    for (parallel, operation) in [false, true].into_iter().flat_map(|p| ALL.map(|operation| (p, operation))) {
        sweep(1.., 1, |step| {
            let fixture = filled(Arc::new(MemoryBackend::new()), parallel);
            let before = fixture.data();
            let at = At { left: Cell::new(step), operation, log: &fixture.log };
            let round =
                Cleaner::new(fixture.options.clone()).unwrap().clean(&fixture.log, dirty(&fixture), &at);
            if (1..=step).contains(&at.left.get()) {
                round.unwrap();
                assert!(step > 10, "{step}");
                return false;
            }
            check_all(
                fixture,
                &before,
                operation,
                &format!("{operation:?} at step {step}, parallel {parallel}: {round:?}"),
            );
            true
        });
    }
}

/// The operation runs while a call of the round is blocked on another thread. The call resumes when the
/// operation has finished or waits for the swap, because simulated time passes only then.
#[test]
fn log_operations_during_any_call_of_a_round_lose_nothing() {
    simulation::run(random_seed(), run_operations_during_each_call);
}

fn run_operations_during_each_call() {
    for (parallel, operation) in [false, true].into_iter().flat_map(|p| ALL.map(|operation| (p, operation))) {
        sweep(1.., 12, |call| {
            let left = Arc::new(AtomicU64::new(0));
            let count = left.clone();
            let watched = Watched::new(Arc::new(MemoryBackend::new()), move |moment, _, _| {
                if moment != Moment::Before {
                    return;
                }
                let counted =
                    count.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
                if counted == Ok(1) {
                    env::sleep(Duration::from_secs(1));
                }
            });
            let fixture = filled(Arc::new(watched), parallel);
            let (before, dirty) = (fixture.data(), dirty(&fixture));
            let (log, options) = (fixture.log.clone(), fixture.options.clone());
            left.store(call, Ordering::SeqCst);
            let clean = move || Cleaner::new(options).unwrap().clean(&log, dirty, &kseg_cleaner::Unhindered);
            let cleaning = env::spawn("cleaner", clean).unwrap();
            while left.load(Ordering::SeqCst) > 0 && !cleaning.is_finished() {
                env::sleep(Duration::from_millis(1));
            }
            let reached = left.swap(0, Ordering::SeqCst) == 0;
            if reached {
                operation.apply(&fixture.log);
            }
            let round = cleaning.join().unwrap();
            if !reached {
                round.unwrap();
                assert!(call > 60, "{call}");
                return false;
            }
            check_all(
                fixture,
                &before,
                operation,
                &format!("{operation:?} at call {call}, parallel {parallel}: {round:?}"),
            );
            true
        });
    }
}
