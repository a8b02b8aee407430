//! Injects an I/O error or a power loss at each call of a sequential or parallel round. The log must stay
//! valid.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, MemoryBackend, Moment, Watched};
use kseg_log::{Log, LogConfig, OpenOptions};

use crate::fixture::*;
use crate::sample::{points, share, size};
use crate::sweep::simulated_disk;

/// Returns three sealed segments, each its own group, with superseded keys and an aborted transaction.
fn filled(backend: Arc<dyn Backend>, parallel: bool) -> Fixture {
    let pairs =
        [("internal.segment.bytes", "400"), ("segment.index.bytes", "240"), ("file.delete.delay.ms", "0")];
    let mut fixture = Fixture::on(backend, &pairs);
    fixture.options.parallel = parallel;
    for _ in 0..3 {
        fixture.keys([1, 2, 3]);
        fixture.txn(1, &[4]);
        fixture.abort(1);
        fixture.roll();
    }
    fixture.log.flush(true).unwrap();
    fixture
}

/// Returns the last committed value of each key.
fn last_values(fixture: &Fixture) -> Vec<(i64, String, Option<String>)> {
    let aborted = [3, 8, 13];
    let mut last = std::collections::BTreeMap::new();
    for (offset, key, value) in fixture.data() {
        if !aborted.contains(&offset) {
            last.insert(key.clone(), (offset, key, value));
        }
    }
    last.into_values().collect()
}

#[test]
fn a_fault_at_any_call_of_a_round_loses_nothing() {
    fault_at_any_call(false);
}

#[test]
fn a_fault_at_any_call_of_a_parallel_round_loses_nothing() {
    fault_at_any_call(true);
}

fn fault_at_any_call(parallel: bool) {
    let expected = last_values(&filled(Arc::new(MemoryBackend::new()), parallel));
    let calls = [
        Call::Write,
        Call::Flush,
        Call::SetLen,
        Call::Read,
        Call::Len,
        Call::Map,
        Call::Open,
        Call::List,
        Call::Stat,
        Call::Rename,
        Call::Remove,
        Call::SyncDir,
        Call::SyncFile,
        Call::ReadFile,
        Call::WriteFile,
        Call::SetModified,
    ];
    let (mut failed, mut fenced) = (0, 0);
    for call in calls {
        for nth in points(1.., 1).take_while(|&nth| nth < 200) {
            let faulty = Arc::new(Faulty::new(Arc::new(MemoryBackend::new())));
            let fixture = filled(faulty.clone(), parallel);
            faulty.inject(Fault::on(call).nth(nth));
            let round = fixture.round(0, NOW);
            let fired = faulty.fired();
            faulty.clear();
            assert_eq!(last_values(&fixture), expected, "{call:?} {nth}");
            if fired == 0 {
                break;
            }
            if let Err(error) = round {
                failed += 1;
                assert!(!error.is_abort() && error.io().is_some(), "{call:?} {nth}: {error}");
            }
            // If the log is writable, the next round completes. Otherwise reopening recovers it.
            if fixture.log.begin_rewrite().unwrap().begin_replacement(kseg_format::Offset::ZERO).is_ok() {
                fixture.log.begin_rewrite().unwrap().remove_unfinished_replacements().unwrap();
                fixture.round(0, NOW).unwrap_or_else(|e| panic!("{call:?} {nth}: {e}"));
            } else {
                fenced += 1;
            }
            let fixture = fixture.reopened(true, true);
            assert_eq!(last_values(&fixture), expected, "{call:?} {nth}");
            let leftover =
                |name: &str| [".cleaned", ".swap", ".sources"].iter().any(|part| name.contains(part));
            assert!(
                fixture.files().iter().all(|(name, _)| !leftover(name)),
                "{call:?} {nth}: {:?}",
                fixture.files()
            );
        }
    }
    assert!(failed > size(5, 50) && fenced > size(0, 5), "{failed} {fenced}");
}

#[test]
fn power_loss_at_any_call_of_a_round_loses_nothing() {
    power_loss_at_any_call(false);
}

#[test]
fn power_loss_at_any_call_of_a_parallel_round_loses_nothing() {
    power_loss_at_any_call(true);
}

fn power_loss_at_any_call(parallel: bool) {
    let disk = || {
        let disk = Arc::new(simulated_disk());
        disk.names().create_dir_all(std::path::Path::new(DIR)).unwrap();
        for dir in ["/data", "/"] {
            disk.names().sync_dir(std::path::Path::new(dir)).unwrap();
        }
        disk
    };
    let whole = disk();
    let fixture = filled(whole.clone(), parallel);
    let expected = last_values(&fixture);
    let end = fixture.log.log_end_offset();
    let begun = whole.calls();
    fixture.round(0, NOW).unwrap();
    let calls = whole.calls() - begun;
    assert!(calls > 60, "{calls}");
    let mut stopped = 0;
    for n in points(0..=calls, 4) {
        let disk = disk();
        let fixture = filled(disk.clone(), parallel);
        disk.cut_at(begun + n);
        let round = fixture.round(0, NOW);
        stopped += u64::from(round.is_err());
        let losses = [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes];
        for loss in losses.into_iter().chain((0..3).map(|seed| Loss::Random(n << 16 | seed))) {
            let found: Arc<dyn Backend> = Arc::new(disk.after(loss));
            let pairs = [("cleanup.policy", "compact"), ("segment.index.bytes", "240")];
            let open = OpenOptions {
                config: LogConfig::from_pairs(pairs).unwrap(),
                clean: false,
                recovery_point: end,
                ..OpenOptions::new(found.clone())
            };
            let log = Log::open_replica(std::path::Path::new(DIR), open)
                .unwrap_or_else(|e| panic!("{n} {loss:?}: {e}"));
            assert_eq!(log.log_end_offset(), end, "{n} {loss:?}");
            drop(log);
            let fixture = Fixture::on(found, &[("segment.index.bytes", "240")]);
            assert_eq!(last_values(&fixture), expected, "cut at call {n}, {loss:?}");
            fixture.log.update_high_watermark(end);
            fixture.round(0, NOW).unwrap_or_else(|e| panic!("{n} {loss:?}: {e}"));
            assert_eq!(last_values(&fixture), expected, "cut at call {n}, {loss:?}, cleaned");
        }
    }
    assert!(stopped >= share(60, 4), "{stopped}");
}

#[test]
fn a_panic_in_a_thread_of_a_round_loses_nothing() {
    for (thread, call) in [("kseg-cleaner-read", Call::Read), ("kseg-cleaner-write", Call::Write)] {
        let mut reached = 0;
        for nth in 1.. {
            let left = Arc::new(AtomicU64::new(0));
            let count = left.clone();
            let watched = Watched::new(Arc::new(MemoryBackend::new()), move |moment, at, _| {
                let there = moment == Moment::Before
                    && at == call
                    && std::thread::current().name() == Some(thread)
                    && count.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
                        == Ok(1);
                assert!(!there, "a fault below the cleaner");
            });
            let mut fixture = filled(Arc::new(watched), true);
            fixture.options.io_buffer_bytes = 512;
            let expected = last_values(&fixture);
            left.store(nth, Ordering::SeqCst);
            let round = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fixture.round(0, NOW)));
            assert_eq!(last_values(&fixture), expected, "{thread}, call {nth}");
            if left.swap(0, Ordering::SeqCst) > 0 {
                round.expect("nothing panicked").unwrap();
                break;
            }
            assert!(round.is_err(), "the panic must reach the caller");
            reached = nth;
            fixture.round(0, NOW).unwrap();
            assert_eq!(last_values(&fixture), expected, "{thread}, call {nth}, and the round after it");
        }
        assert!(reached > 5, "{thread}: {reached} calls");
    }
}
