//! Deletions that only the journal has.

use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_repair::Repair;
use kseg_store::{Durability, Error, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use super::{ROOT, SMALL, has_frames, losses};
use crate::disk_full::keep_in_journal;
use crate::sweep::{simulated_disk, sweep, sweep_copies};
use crate::topics::{builder, eventually, first, memory, offsets, open, simulated, with_fixed_schedule};

const EACCES: i32 = 13;

fn partition(store: &Store, name: &str) -> Partition {
    first(store, name, TopicConfig::new())
}

fn append(partition: &Partition, records: usize) {
    partition.append_all(vec![Record::new("job"); records]).unwrap().wait().unwrap();
}

fn has_start_file(disk: &dyn Backend, topic: &str) -> bool {
    disk.names().stat(&Path::new(ROOT).join(format!("{topic}-0/kseg-log-start"))).unwrap().is_some()
}

/// Moves the jobs below `end` from one topic to the other.
fn process(store: &Store, end: u64) -> Result<()> {
    let jobs = store.topic("jobs")?.partition(0)?;
    let done = store.topic("done")?.partition(0)?;

    let mut transaction = store.transaction();
    for _ in jobs.start_offset()..end {
        transaction.append(&done, Record::new("done"))?;
    }
    transaction.delete_before(&jobs, end)?;
    transaction.commit()?.wait().map(drop)
}

#[test]
fn a_deletion_takes_one_sync_of_the_journal_and_no_other_file() {
    with_fixed_schedule(|| {
        for durability in [Durability::Sync, Durability::Buffered] {
            let disk = Arc::new(Metered::new(memory()));
            let store = open(disk.clone());
            let jobs = first(&store, "jobs", TopicConfig::new().durability(durability));
            append(&jobs, 21);
            jobs.delete_before(1).unwrap();

            let before = store.stats();
            disk.reset();
            (2..=21).for_each(|offset| jobs.delete_before(offset).unwrap());

            let after = store.stats();
            assert_eq!((after.journal_syncs - before.journal_syncs, after.syncs - before.syncs), (20, 20));
            assert!(!has_start_file(&*disk, "jobs"), "{:?}", disk.tallies());
        }
    });
}

#[test]
fn every_reader_and_backup_sees_a_deletion_in_the_tail_at_once() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        let jobs = partition(&store, "jobs");
        append(&jobs, 4);
        jobs.flush_to_segments().unwrap();
        append(&jobs, 3);
        append(&jobs, 3);
        let mut overtaken = jobs.tail_from(0).unwrap();

        jobs.delete_before(8).unwrap();

        assert!(!has_start_file(&*disk, "jobs"));
        assert_eq!((jobs.start_offset(), offsets(&jobs), jobs.get(7).unwrap()), (8, vec![8, 9], None));
        assert_eq!(jobs.read_since(UNIX_EPOCH).unwrap().next().unwrap().unwrap().offset(), 8);
        assert!(jobs.read_backward(10).unwrap().map(|record| record.unwrap().offset()).eq([9, 8]));
        assert!(matches!(overtaken.next(), Some(Err(Error::OffsetOutOfRange { resume_from: 8, .. }))));

        let crashed = Arc::new(disk.after(Loss::Everything));
        for disk in [&disk, &crashed] {
            let other = builder(disk.clone()).open_read_only(ROOT).unwrap();
            let jobs = other.topic("jobs").unwrap().partition(0).unwrap();
            assert_eq!((jobs.start_offset().unwrap(), jobs.get(7).unwrap()), (8, None));
            assert!(jobs.read_all().unwrap().map(|record| record.unwrap().offset()).eq(8..10));
            assert_eq!(jobs.read_since(UNIX_EPOCH).unwrap().next().unwrap().unwrap().offset(), 8);
            other.backup("/scan", |_, _| {}).unwrap();
        }

        store.backup("/backup").unwrap();
        for (disk, path) in [(&disk, "/scan"), (&disk, "/backup"), (&crashed, "/scan"), (&crashed, ROOT)] {
            let copy = builder(disk.clone()).open(path).unwrap();
            assert_eq!(
                (offsets(&partition(&copy, "jobs")), copy.recovery().to_string()),
                (vec![8, 9], String::new())
            );
        }
    });
}

#[test]
fn power_loss_between_the_steps_of_a_deletion_keeps_the_later_records() {
    with_fixed_schedule(|| {
        interrupt_deletion_after_restart(true);
    });
}

#[test]
fn power_loss_while_a_replayed_journal_takes_a_deletion_loses_nothing() {
    with_fixed_schedule(|| {
        interrupt_deletion_after_restart(false);
    });
}

fn interrupt_deletion_after_restart(is_journal_full: bool) {
    sweep(0.., if is_journal_full { 7 } else { 1 }, |call| {
        let disk = Arc::new(simulated_disk());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = builder(faulty.clone()).journal_size(1 << 20).open(ROOT).unwrap();
        let jobs = first(&store, "jobs", TopicConfig::new().set("segment.index.bytes", 1200));
        let mut transaction = store.transaction();
        (0..20).for_each(|_| transaction.append(&jobs, Record::new([7; 10_000])).unwrap());
        keep_in_journal(&faulty);
        transaction.commit().unwrap().wait().unwrap();
        faulty.report_space(Some(0));
        store.close().unwrap();
        faulty.clear();
        let store = open(faulty.clone());
        let jobs = partition(&store, "jobs");
        if is_journal_full {
            faulty.inject(Fault::on(Call::Write).under("/data/kseg-journal.0").error(Fault::ENOSPC));
        }

        disk.cut_at(disk.calls() + call);
        let starts = if jobs.delete_before(17).is_ok() { 17..=17 } else { 0..=17 };
        let was_cut = disk.is_off();

        for loss in losses(call).into_iter().chain([Loss::Nothing]) {
            let case = format!("{loss:?} at call {call}");
            let recovered = open(Arc::new(disk.after(loss)));
            let jobs = partition(&recovered, "jobs");
            assert!(starts.contains(&jobs.start_offset()), "{case}");
            assert_eq!(offsets(&jobs), Vec::from_iter(jobs.start_offset()..20), "{case}");
            assert!(recovered.losses().is_empty(), "{case}");
        }
        if !was_cut {
            // The first two steps take a batch of six records each, and end with a roll.
            let files = disk.after(Loss::Nothing);
            let last = files.names().stat("/data/jobs-0/00000000000000000012.log".as_ref()).unwrap();
            assert_eq!((jobs.start_offset(), last.is_some()), (17, is_journal_full));
        }
        was_cut
    });
}

#[test]
fn a_small_deletion_frees_its_space_at_once_on_a_small_disk() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = Store::builder().custom_backend(disk.clone()).journal_size(0).open(ROOT).unwrap();
        let jobs = partition(&store, "jobs");
        let put = || jobs.append(Record::new([7; 45_000]))?.wait();
        disk.set_capacity(Some(disk.used_space() + 900_000));

        // The next record would keep the segment, and with it the deleted ones.
        for _ in 0..5 {
            (0..15).for_each(|_| _ = put().unwrap());
            jobs.delete_before(jobs.end_offset()).unwrap();
        }
    });
}

#[test]
fn a_closed_store_has_its_deletions_in_the_files_of_kafka() {
    let disk = memory();
    let store = open(disk.clone());
    append(&partition(&store, "jobs"), 5);
    partition(&store, "jobs").delete_before(3).unwrap();
    store.close().unwrap();

    let starts = disk.names().read("/data/log-start-offset-checkpoint".as_ref(), 100).unwrap().unwrap();
    assert_eq!((&starts[..], has_frames(&*disk)), (&b"0\n1\njobs 0 3\n"[..], false));
}

#[test]
fn a_deletion_shares_the_fate_of_its_transaction() {
    let store = open(memory());
    let jobs = partition(&store, "jobs");
    append(&jobs, 5);

    let mut conflicting = store.transaction();
    conflicting.delete_before(&jobs, 2).unwrap();
    conflicting.expect_offset(&jobs, 4).unwrap();
    assert_eq!(conflicting.commit().unwrap().wait().unwrap_err().kind(), ErrorKind::UnexpectedOffset);

    let mut invalid = store.transaction();
    invalid.append(&jobs, Record::new("job")).unwrap();
    assert_eq!(invalid.delete_before(&jobs, 6).unwrap_err().kind(), ErrorKind::OffsetOutOfRange);
    assert!(invalid.commit().is_err());

    let mut outdated = store.transaction();
    outdated.delete_before(&jobs, 2).unwrap();
    store.topic_with("jobs", TopicConfig::new().compacted(true)).unwrap();
    assert_eq!(outdated.commit().unwrap_err().kind(), ErrorKind::InvalidInput);

    assert_eq!(offsets(&jobs), [0, 1, 2, 3, 4]);
}

#[test]
fn transactions_free_the_space_of_their_deletions() {
    simulated(|| {
        let store = open(memory());
        let jobs = partition(&store, "jobs");
        partition(&store, "done");
        for _ in 0..20 {
            jobs.append(Record::new(vec![7; 900_000])).unwrap().wait().unwrap();
        }

        process(&store, 20).unwrap();
        process(&store, 20).unwrap();

        eventually(|| store.stats().partitions.iter().any(|one| one.topic == "jobs" && one.bytes == 0));
    });
}

/// Returns a crashed store whose journal has six jobs and the deletion of four.
fn crashed() -> PowerLoss {
    let disk = Arc::new(simulated_disk());
    let store = open(disk.clone());
    let jobs = partition(&store, "jobs");
    append(&jobs, 2);
    jobs.flush_to_segments().unwrap();
    append(&jobs, 4);
    process(&store, 4).unwrap();
    append(&partition(&store, "later"), 1);
    disk.after(Loss::Everything)
}

#[test]
fn the_replay_of_a_deletion_can_be_interrupted_at_any_call() {
    with_fixed_schedule(|| {
        sweep_copies(&crashed(), 2, |disk, call| {
            disk.cut_at(disk.calls() + call);
            drop(builder(disk.clone()).open(ROOT));

            for loss in losses(call) {
                let store = open(Arc::new(disk.after(loss)));
                assert_eq!(offsets(&partition(&store, "jobs")), [4, 5], "{loss:?} at call {call}");
            }
            disk.is_off()
        });
    });
}

#[test]
fn a_deletion_waits_with_the_records_of_a_lost_segment() {
    with_fixed_schedule(|| {
        let disk = Arc::new(crashed());
        let segment = Path::new("/data/jobs-0/00000000000000000000.log");
        let bytes = disk.names().read(segment, 1 << 20).unwrap().unwrap();
        disk.names().remove_dir_all("/data/jobs-0".as_ref()).unwrap();

        let store = open(disk.clone());
        assert_eq!(store.topic("jobs").unwrap_err().kind(), ErrorKind::Corrupt);
        store.close().unwrap();
        assert!(!has_frames(&*disk));

        disk.names().create_dir_all(segment.parent().unwrap()).unwrap();
        disk.names().write(segment, &bytes, true).unwrap();
        assert_eq!(offsets(&partition(&open(disk), "jobs")), [4, 5]);
    });
}

#[test]
fn a_repair_applies_a_deletion_and_reports_a_damaged_one() {
    with_fixed_schedule(|| {
        for is_damaged in [false, true] {
            let disk = Arc::new(crashed());
            let journal = Path::new("/data/kseg-journal.0");
            let mut bytes = disk.names().read(journal, 1 << 30).unwrap().unwrap();
            let deletion = [&4_i64.to_be_bytes()[..], &4_i64.to_be_bytes(), &[0xff; 4]].concat();
            let at = bytes.windows(deletion.len()).position(|window| window == deletion).unwrap();

            if is_damaged {
                // The offset becomes 5 in both places.
                bytes[at + 7] ^= 1;
                bytes[at + 15] ^= 1;
                disk.names().write(journal, &bytes, true).unwrap();
                assert_eq!(builder(disk.clone()).open(ROOT).unwrap_err().kind(), ErrorKind::Corrupt);
            }
            Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

            let expected = if is_damaged { 0..6 } else { 4..6 };
            assert!(offsets(&partition(&open(disk), "jobs")).into_iter().eq(expected));
        }
    });
}

#[test]
fn a_checkpoint_keeps_a_deletion_that_it_cannot_store() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = builder(faulty.clone()).journal_size(SMALL).open(ROOT).unwrap();
        let jobs = partition(&store, "jobs");
        append(&jobs, 5);
        faulty.inject(Fault::on(Call::WriteFile).under("/data/jobs-0/kseg-log-start").always().error(EACCES));

        jobs.delete_before(3).unwrap();
        (0..20).for_each(|_| append(&partition(&store, "other"), 1));

        assert!(faulty.fired() > 0 && !has_start_file(&*disk, "jobs"));
        assert_eq!(offsets(&partition(&open(Arc::new(disk.after(Loss::Everything))), "jobs")), [3, 4]);
        assert!(store.close().is_err() && has_frames(&*disk));
        assert_eq!(offsets(&partition(&open(disk), "jobs")), [3, 4]);
    });
}

#[test]
fn a_reader_finds_the_deletion_of_a_journal_that_has_replaced_another() {
    with_fixed_schedule(|| {
        // Readers share the index of a journal by its path, so this test has its own.
        const PATH: &str = "/replaced";
        let closed = Arc::new(PowerLoss::new());
        let store = builder(closed.clone()).open(PATH).unwrap();
        append(&partition(&store, "jobs"), 10);
        store.close().unwrap();

        // Both copies have the same topic id, and different journals.
        for offset in [8, 3] {
            let disk = Arc::new(closed.after(Loss::Nothing));
            let store = builder(disk.clone()).open(PATH).unwrap();
            let jobs = partition(&store, "jobs");
            append(&jobs, 1);
            jobs.delete_before(offset).unwrap();

            let view = builder(disk).open_read_only(PATH).unwrap();
            assert_eq!(view.topic("jobs").unwrap().partition(0).unwrap().start_offset().unwrap(), offset);
        }
    });
}
