//! A truncation that a kill or a backend's panic interrupts, followed by new commits and a power loss.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Fault, Faulty, Loss, Moment, PowerLoss, Watched};
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{LogDirOptions, Result};

use super::{Groups, entries, values};
use crate::support::Draft;
use crate::sweep::{simulated_disk, sweep};

/// Offsets at the log start, inside a batch and between batches.
const ENDS: [i64; 3] = [0, 3, 5];

/// Returns a log with the offsets 0 to 9 in two batches, and no background work.
fn filled(backend: Arc<dyn Backend>) -> Groups {
    let mut options = LogDirOptions::new(backend);
    options.scheduler = ManualScheduler::new(Arc::new(ManualClock::new(0)));
    let groups = Groups::open_with(options, 1);
    groups.write(b"old");
    groups.write(b"old");
    groups
}

/// Replaces the entries from `end` on with a new one, and commits it.
fn overwrite(groups: &Groups, end: i64) -> Result<()> {
    groups.dir.truncate_exactly_to(groups.first(), Offset::new(end))?;
    Draft::new(1).base(end).epoch(0).follow(&groups.logs[0])?;
    groups.dir.commit(&[&groups.logs[0]]).remove(0)
}

/// Checks the log after a power loss. It must have the old entries below `end`, and the new one if that was committed.
fn check(disk: &PowerLoss, end: i64, is_committed: bool, call: u64) {
    let reopened = Groups::open(Arc::new(disk.after(Loss::Everything)), 1);
    let found = entries(&reopened.logs[0]);

    assert!(found.starts_with(&values(0..end, "old")), "end {end}, call {call}: {found:?}");
    if is_committed {
        let [(offset, value)] = &found[end as usize..] else { panic!("end {end}, call {call}: {found:?}") };
        assert_eq!((*offset, value == "old"), (end, false), "call {call}");
    }
}

#[test]
fn a_truncation_that_a_kill_left_unsynced_is_not_undone_later() {
    for end in ENDS {
        sweep(0.., 1, |call| {
            let disk = Arc::new(simulated_disk());
            let process = Arc::new(Faulty::new(disk.clone()));
            let killed = filled(process.clone());
            process.inject(Fault::on_any().nth(call + 1).always().error(Fault::EIO));
            let is_done = killed.dir.truncate_exactly_to(killed.first(), Offset::new(end)).is_ok();
            drop(killed);

            let restarted = Groups::open(disk.clone(), 1);
            restarted.dir.commit(&[&restarted.logs[0]]).remove(0).unwrap();
            overwrite(&restarted, end).unwrap();

            check(&disk, end, true, call);
            !is_done
        });
    }
}

#[test]
fn a_panic_at_any_call_causes_no_hang_and_no_false_acknowledgement() {
    for end in ENDS {
        sweep(0.., 1, |call| {
            let disk = Arc::new(simulated_disk());
            let calls_left = Arc::new(AtomicI64::new(-1));
            let counter = Arc::clone(&calls_left);
            let groups = filled(Arc::new(Watched::new(disk.clone(), move |moment, _, _| {
                if moment == Moment::Before && counter.fetch_sub(1, Ordering::SeqCst) == 0 {
                    resume_unwind(Box::new("a bug in the backend"));
                }
            })));

            calls_left.store(call.cast_signed(), Ordering::SeqCst);
            let _first_attempt = catch_unwind(AssertUnwindSafe(|| overwrite(&groups, end)));
            let has_panicked = calls_left.swap(-1, Ordering::SeqCst) < 0;

            let (sender, done) = mpsc::channel();
            thread::spawn(move || {
                let is_committed = overwrite(&groups, end).is_ok();
                check(&disk, end, is_committed, call);
                drop(groups.dir.shutdown());
                sender.send(()).unwrap();
            });
            done.recv_timeout(Duration::from_secs(120)).expect("the second attempt ends");
            has_panicked
        });
    }
}
