//! Zeros ahead of the frames.

use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, Moment, PowerLoss, Watched};
use kseg_journal::internal::FILE_NAMES;
use kseg_journal::{Error, Journal};

use super::{BLOCK, entry, nothing_to_sync, read, root};

/// Returns the length of each file in blocks.
fn blocks(disk: &dyn Backend) -> [usize; 2] {
    FILE_NAMES.map(|name| disk.names().stat(&root().join(name)).unwrap().unwrap().len as usize / BLOCK)
}

/// Returns a journal that has just asked for its first step.
fn running_out(disk: Arc<dyn Backend>) -> Journal {
    let journal = Journal::create(disk, root(), 8 << 20).unwrap();
    for _ in 0..6 {
        assert!(!journal.needs_zeros(), "a short-lived process takes no step");
        journal.commit(&entry(0)).unwrap();
    }
    assert!(journal.needs_zeros());
    journal
}

#[test]
fn commits_write_no_zeros_while_steps_keep_ahead() {
    let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
    let journal = running_out(disk.clone());
    let syncs = || {
        disk.tallies()
            .iter()
            .filter(|((call, _), _)| *call == Call::Flush)
            .map(|(_, one)| one.calls)
            .sum::<u64>()
    };

    disk.reset();
    let mut steps = 0;
    for frames in 7..=136 {
        if journal.needs_zeros() {
            journal.write_zeros().unwrap();
            steps += 1;
            assert_eq!(blocks(&*disk)[0], frames + 16);
        }

        let before = blocks(&*disk);
        journal.commit(&entry(0)).unwrap();
        assert_eq!(blocks(&*disk), before);
    }

    assert_eq!((steps, syncs(), journal.syncs().0), (10, 130, 136));
    assert_eq!(read(&*disk), (vec![0; 136], vec![]));
}

#[test]
fn without_steps_small_frames_extend_the_file_themselves() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 2 * 200 * BLOCK as u64).unwrap();
    let mut lengths = Vec::new();
    for _ in 1..200 {
        journal.commit(&entry(0)).unwrap();
        lengths.push(blocks(&*disk)[0]);
    }

    lengths.dedup();
    assert_eq!(lengths, [2, 3, 8, 18, 38, 78, 143, 200]);
}

#[test]
fn large_frames_get_no_zeros() {
    let disk = Arc::new(PowerLoss::new());
    let journal = Journal::create(disk.clone(), root(), 64 << 20).unwrap();
    for frames in 1..=10 {
        journal.commit(&[1; 16 * BLOCK]).unwrap();
        assert!(!journal.needs_zeros());
        assert_eq!(blocks(&*disk)[0], 1 + 17 * frames);
    }
}

#[test]
fn steps_end_at_the_size_at_which_a_file_is_sealed() {
    let disk = Arc::new(PowerLoss::new());
    let journal = running_out(disk.clone());
    journal.recycle_after(12 * BLOCK as u64 + 1);

    while !journal.needs_checkpoint() {
        journal.write_zeros().unwrap();
        journal.commit(&entry(0)).unwrap();
    }
    assert_eq!(blocks(&*disk), [12, 2]);

    journal.checkpoint(nothing_to_sync).unwrap();
    assert!(!journal.needs_zeros(), "the file is empty");
}

#[test]
fn steps_give_way_to_commits_and_then_stop() {
    let slot = Arc::new(std::sync::OnceLock::<std::sync::Weak<Journal>>::new());
    let watcher = slot.clone();
    let disk = Arc::new(Watched::new(Arc::new(PowerLoss::new()), move |moment, call, _| {
        if let (Call::Flush, Moment::Before, Some(journal)) = (call, moment, watcher.get()) {
            journal.upgrade().unwrap().write_zeros().unwrap();
        }
    }));
    let journal = Arc::new(running_out(disk.clone()));
    slot.set(Arc::downgrade(&journal)).unwrap();

    journal.commit(&entry(0)).unwrap();
    assert!(journal.needs_zeros());
    journal.commit(&entry(0)).unwrap();

    // That frame has taken a large step itself.
    assert_eq!(blocks(&*disk)[0], 18);
    while !journal.needs_zeros() {
        journal.commit(&entry(0)).unwrap();
    }
    for needs_zeros in [true, false] {
        journal.commit(&entry(0)).unwrap();
        assert_eq!((journal.needs_zeros(), blocks(&*disk)[0]), (needs_zeros, 18));
    }
}

#[test]
fn a_full_disk_skips_a_step_and_a_device_error_stops_the_journal() {
    let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let journal = running_out(disk.clone());

    disk.inject(Fault::on(Call::Write).error(Fault::ENOSPC));
    journal.write_zeros().unwrap();
    journal.commit(&entry(0)).unwrap();

    disk.inject(Fault::on(Call::Write));
    assert!(matches!(journal.write_zeros(), Err(Error::Io(_))));
    assert!(matches!(journal.commit(&entry(0)), Err(Error::Io(_))));
    assert_eq!(read(&*disk), (vec![0; 7], vec![]));
}

#[test]
fn power_loss_around_a_step_keeps_the_entries_and_shows_no_damage() {
    for call in 0.. {
        let disk = Arc::new(PowerLoss::new());
        let journal = running_out(disk.clone());

        disk.cut_at(disk.calls() + call);
        let step = |_: &usize| journal.write_zeros().and_then(|()| journal.commit(&entry(0))).is_ok();
        let committed = 6 + (0..16).take_while(step).count();

        for loss in
            [Loss::Everything, Loss::Bytes].into_iter().chain((0..8).map(|n| Loss::Random(8 * call + n)))
        {
            let (numbers, damage) = read(&disk.after(loss));
            assert!(damage.is_empty() && numbers.len() >= committed, "{loss:?} at call {call}");
        }
        if !disk.is_off() {
            return assert!(call > 32, "only {call} calls");
        }
    }
}

#[test]
fn a_step_gives_way_to_a_checkpoint_that_holds_back_commits() {
    let disk = Arc::new(PowerLoss::new());
    let journal = running_out(disk.clone());
    let before = blocks(&*disk);

    journal.retain(|| journal.write_zeros().map(|()| Vec::new())).unwrap();

    assert_eq!(blocks(&*disk), before);
}
