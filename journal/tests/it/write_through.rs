//! Commits on a backend that prefers one write-through call to a write and a sync.

use std::sync::Arc;

use kseg_io_backends::custom::AppendPlan;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_journal::{Error, Journal};

use super::{BLOCK, entry, nothing_to_sync, read, root};

fn disk() -> Arc<PowerLoss> {
    let mut plan = AppendPlan::PLAIN;
    plan.through_commits = true;
    Arc::new(PowerLoss::with_plan(plan))
}

/// Returns a journal after `count` commits. After 100, it has zeros for more than 32 further ones.
fn steady(backend: Arc<dyn Backend>, count: usize) -> Journal {
    let journal = Journal::create(backend, root(), 8 << 20).unwrap();
    (0..count).for_each(|_| journal.commit(&entry(0)).unwrap());
    journal
}

#[test]
fn only_a_commit_with_zeros_or_an_extent_takes_a_sync() {
    let metered = Arc::new(Metered::new(disk()));
    let journal = steady(metered.clone(), 100);
    metered.reset();

    (0..32).for_each(|_| journal.commit(&entry(0)).unwrap());

    let [writes, syncs] = [Call::Write, Call::Flush].map(|call| metered.calls(call, "0").calls);
    assert_eq!((writes, syncs), (32 + 2, 2));
}

#[test]
fn power_loss_after_any_commit_leaves_no_damage() {
    let disk = disk();
    let journal = Journal::create(disk.clone(), root(), 200 * BLOCK as u64).unwrap();
    let mut first = 0;

    for number in 0..250 {
        // The steps leave zeros that no write-through call covers.
        if number % 40 < 30 {
            journal.write_zeros().unwrap();
        }
        journal.commit(&entry(number)).unwrap();

        for loss in [Loss::Everything, Loss::Bytes, Loss::Random(number.into())] {
            let (numbers, damage) = read(&disk.after(loss));
            assert!(
                damage.is_empty() && numbers.ends_with(&Vec::from_iter(first..=number)),
                "{loss:?} at {number}"
            );
        }
        if journal.needs_checkpoint() {
            journal.recycle(nothing_to_sync).unwrap();
            first = number;
        }
    }
    assert!(first > 150, "the files were not recycled");
}

#[test]
fn a_failed_write_through_call_is_repeated_only_if_it_left_no_frame() {
    let cases = [(Fault::ENOSPC, 0, true), (Fault::ENOSPC, BLOCK as u64, false), (Fault::EIO, 0, false)];
    for (errno, written, succeeds) in cases {
        let disk = disk();
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let journal = steady(faulty.clone(), 100);
        faulty.inject(Fault::on(Call::Write).error_after(written, errno));

        let result = journal.commit(&entry(2));

        if succeeds {
            result.unwrap();
            assert_eq!(read(&disk.after(Loss::Everything)).0.last(), Some(&2));
        } else {
            assert!(matches!([result, journal.commit(&entry(2))], [Err(Error::Io(_)), Err(Error::Io(_))]));
        }
    }
}
