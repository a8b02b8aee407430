//! The size of an entry, the extent, failed writes, and the end of a journal.

use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_journal::internal::FILE_NAMES;
use kseg_journal::{Error, Journal};

use super::{BLOCK, entry, nothing_to_sync, read, root};

fn file(disk: &dyn Backend, index: usize) -> Vec<u8> {
    disk.names().read(&root().join(FILE_NAMES[index]), 1 << 30).unwrap().unwrap()
}

fn faulty(blocks: usize) -> (Arc<PowerLoss>, Arc<Faulty>, Journal) {
    let disk = Arc::new(PowerLoss::new());
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let journal = Journal::create(faulty.clone(), root(), (blocks * BLOCK) as u64).unwrap();
    (disk, faulty, journal)
}

#[test]
fn the_largest_entry_fits_even_in_a_small_journal() {
    let journal = Journal::create(kseg_io_backends::open("memory").unwrap(), root(), 1 << 20).unwrap();
    let largest = vec![0; Journal::ENTRY_MAX];
    let too_large = vec![0; Journal::ENTRY_MAX + 1];

    assert!(matches!(journal.commit(&too_large), Err(Error::Full)));
    journal.commit(&largest).unwrap();
    assert!(!journal.needs_checkpoint(), "an empty file takes a frame of any size");

    assert!(matches!(journal.retain(|| Ok(vec![too_large])), Err(Error::Full)));
    journal.retain(|| Ok::<_, Error>(vec![largest])).unwrap();
    assert_eq!(journal.used_bytes(), (16 << 20) + BLOCK as u64);
}

#[test]
fn the_extent_follows_the_frames_at_a_distance_of_64_kib() {
    let (disk, _, journal) = faulty(200);
    let fill = |count| (0..count).for_each(|_| journal.commit(&entry(0)).unwrap());
    fill(60);
    journal.checkpoint(nothing_to_sync).unwrap();
    fill(1);
    journal.checkpoint(nothing_to_sync).unwrap();

    for frames in 0..50 {
        fill(1);
        let end = u64::from_be_bytes(file(&*disk, 0)[1032..1040].try_into().unwrap());
        assert_eq!(end as usize / BLOCK, 1 + frames / 16 * 16, "{frames}");
    }
}

#[test]
fn a_frame_that_lacks_only_padding_is_committed() {
    for (written, is_committed) in [(136, true), (135, false)] {
        let (disk, faulty, journal) = faulty(200);
        // The block then has bytes of an earlier generation where the padding belongs.
        for stale in [entry(1), entry(1)] {
            journal.commit(&stale).unwrap();
            journal.checkpoint(nothing_to_sync).unwrap();
        }

        faulty.inject(Fault::on(Call::Write).error_after(written, Fault::ENOSPC));
        assert_eq!(journal.commit(&entry(2)).is_ok(), is_committed);

        assert_eq!(read(&disk.after(Loss::Everything)).0.contains(&2), is_committed);
    }
}

#[test]
fn a_commit_succeeds_without_space_for_its_zeros() {
    let (_, faulty, journal) = faulty(200);
    (0..2).for_each(|_| journal.commit(&entry(0)).unwrap());

    faulty.inject(Fault::on(Call::Write).nth(2).always().error(Fault::ENOSPC));
    journal.commit(&entry(0)).unwrap();

    assert_eq!(read(&*faulty), (vec![0; 3], vec![]));
}

#[test]
fn retained_entries_do_not_count_towards_the_size() {
    // Each file holds three frames. The second round starts with frames in both.
    let (disk, _, journal) = faulty(8);
    journal.commit(&entry(0)).unwrap();

    for _ in 0..2 {
        journal.retain(|| Ok::<_, Error>(vec![entry(2), entry(4)])).unwrap();
        assert_eq!(read(&disk.after(Loss::Everything)), (vec![2, 4], vec![]));

        (0..3).for_each(|_| journal.commit(&entry(6)).unwrap());
        assert!(!journal.needs_checkpoint());
        journal.commit(&entry(8)).unwrap();
        assert!(journal.needs_checkpoint());
    }
}

#[test]
fn power_loss_during_a_retain_keeps_the_retained_entry_first() {
    for call in 0.. {
        let (disk, _, journal) = faulty(4);
        [2, 4].into_iter().for_each(|number| journal.commit(&entry(number)).unwrap());

        disk.cut_at(disk.calls() + call);
        let result = journal.retain(|| Ok::<_, Error>(vec![entry(2), entry(4)]));

        let (numbers, damage) = read(&disk.after(Loss::Everything));
        assert!(damage.is_empty() && numbers[0] == 2 && numbers.contains(&4), "{numbers:?} at call {call}");
        if result.is_ok() {
            return assert_eq!(numbers, [2, 4]);
        }
    }
}

#[test]
fn a_checkpoint_of_an_empty_journal_writes_nothing() {
    let (disk, _, journal) = faulty(8);
    let calls = disk.calls();

    journal.checkpoint(|| Err(Error::Closed)).unwrap();
    journal.commit(&entry(0)).unwrap();

    assert!(disk.calls() > calls && file(&*disk, 0).len() > BLOCK);
}

#[test]
fn a_closed_journal_takes_no_commit_and_is_removed_durably() {
    let (disk, faulty, journal) = faulty(8);
    journal.commit(&entry(0)).unwrap();
    journal.close();
    assert!(matches!(journal.commit(&entry(0)), Err(Error::Closed)));

    faulty.inject(Fault::on(Call::Write));
    kseg_journal::remove(&*faulty, root()).unwrap_err();
    assert!(kseg_journal::exists(&*disk, root()).unwrap());

    kseg_journal::remove(&*faulty, root()).unwrap();
    assert!(!kseg_journal::exists(&disk.after(Loss::Everything), root()).unwrap());
}

#[test]
fn a_step_starts_the_writeback_of_its_zeros() {
    let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
    let journal = Journal::create(disk.clone(), root(), 1 << 20).unwrap();
    (0..6).for_each(|_| journal.commit(&entry(0)).unwrap());

    disk.reset();
    journal.write_zeros().unwrap();

    let calls: Vec<_> = disk.tallies().into_keys().map(|(call, _)| call).collect();
    assert!(calls.len() == 2 && calls.contains(&Call::Write) && calls.contains(&Call::Advise), "{calls:?}");
}

#[test]
fn a_mark_finds_its_files_in_every_generation() {
    let (disk, _, journal) = faulty(8);
    for _ in 0..6 {
        journal.commit(&entry(0)).unwrap();
        journal.checkpoint(nothing_to_sync).unwrap();
        assert_eq!(journal.mark().find_lost_file(&*disk, root()).unwrap(), None);
    }
}

#[test]
fn a_retain_that_leaves_the_older_file_active_stops_the_journal() {
    let (_, faulty, journal) = faulty(4);
    [2, 4].into_iter().for_each(|number| journal.commit(&entry(number)).unwrap());
    faulty.inject(Fault::on(Call::Write).under(root().join(FILE_NAMES[1])).error(Fault::ENOSPC));

    assert!(matches!(journal.retain(|| Ok(vec![entry(2)])), Err(Error::Io(_))));
    assert!(matches!(journal.commit(&entry(0)), Err(Error::Io(_))));
}
