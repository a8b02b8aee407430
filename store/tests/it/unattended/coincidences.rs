//! Damage and shortages that strike during other work, or next to other damage.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use kseg_io_backends::internal::env;
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::read::ReadError;
use kseg_log::{Log, Offset};
use kseg_repair::{Problem, Repair, Verifier};
use kseg_store::{Durability, ErrorKind};
use parking_lot::Mutex;

use super::*;
use crate::topics::{simulated, with_fixed_schedule};

/// The positions of the last bytes of two fields in a batch.
const BASE_OFFSET: usize = 7;
const LEADER_EPOCH: usize = 15;

fn shorten(disk: &PowerLoss, new_len: impl FnOnce(usize) -> usize) {
    let bytes = disk.names().read(FIRST_SEGMENT.as_ref(), u64::MAX).unwrap().unwrap();
    disk.names().write(FIRST_SEGMENT.as_ref(), &bytes[..new_len(bytes.len())], true).unwrap();
}

#[test]
fn a_segment_that_is_emptied_after_a_crash_in_its_swap_is_reported() {
    let disk = closed_store(TopicConfig::new().compacted(true), |_| {});
    let crashes = Arc::new(Mutex::new(Vec::new()));
    let (watched, found) = (disk.clone(), crashes.clone());
    let faulty = Faulty::with_rule(disk, move |call, path, _| {
        // These calls come before the commit, and after the last rename.
        if matches!(call, Call::WriteFile | Call::Remove) && path.to_str().unwrap().contains(".sources") {
            found.lock().push(killed(&watched));
        }
        None
    });
    let store = builder(Arc::new(faulty)).open(ROOT).unwrap();
    store.topic_with("jobs", TopicConfig::new().compacted(true).set("max.compaction.lag.ms", 1)).unwrap();
    crate::topics::eventually(|| store.run_maintenance().is_ok() && crashes.lock().len() >= 2);
    store.close().unwrap();

    for crashed in crashes.lock().iter() {
        assert!(offsets(&first(&open(&killed(crashed)), "jobs")).ends_with(&[35, 36, 37, 38, 39]));

        shorten(crashed, |_| 0);
        assert_eq!(lost_offsets(&open_repairing(crashed)), all_but(0..0));
    }
}

#[test]
fn a_segment_that_is_removed_while_a_repair_makes_its_plan_is_reported() {
    with_fixed_schedule(|| {
        let damaged = closed_store(rolling(), |_| {});
        remove_segment(&damaged, 2);

        for moment in 0.. {
            let disk = killed(&damaged);
            let calls = Arc::new(AtomicU64::new(0));
            let (counted, removing) = (calls.clone(), disk.clone());
            let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
                let is_listing = call == Call::List && path.ends_with("jobs-0");
                if is_listing && counted.fetch_add(1, Ordering::Relaxed) == moment {
                    remove_segment(&removing, 0);
                }
                None
            });
            let store = builder(Arc::new(faulty)).self_repair(true).open(ROOT);
            drop(store.map(|store| (store.topic("jobs").map(drop), store.close())));
            if calls.load(Ordering::Relaxed) <= moment {
                assert!(moment > 3, "the repair has not run");
                break;
            }

            let store = open_repairing(&killed(&disk));
            let mut accounted = [offsets(&first(&store, "jobs")), lost_offsets(&store)].concat();
            accounted.sort_unstable();
            assert_eq!(accounted, all_but(0..0), "listing {moment}");
        }
    });
}

#[test]
fn a_power_loss_after_a_swap_leaves_no_unexplained_gap() {
    with_fixed_schedule(|| {
        for config in [TopicConfig::new(), rolling()] {
            let disk = closed_store(config.compacted(true), |_| {});
            let crashes = Arc::new(Mutex::new(Vec::new()));
            let (watched, found) = (disk.clone(), crashes.clone());
            let faulty = Faulty::with_rule(disk, move |call, path, _| {
                if call == Call::Replace && path.ends_with("cleaner-offset-checkpoint") {
                    found.lock().push(watched.after(Loss::Everything));
                }
                None
            });
            let store = builder(Arc::new(faulty)).open(ROOT).unwrap();
            let eager = TopicConfig::new().set("max.compaction.lag.ms", 1).set("segment.index.bytes", 4096);
            store.topic_with("jobs", eager).unwrap();
            env::sleep(Duration::from_secs(1));
            store.run_maintenance().unwrap();
            store.close().unwrap();

            assert!(!crashes.lock().is_empty());
            for crashed in crashes.lock().iter() {
                // On a full disk, the replaced files are removed although the checkpoint cannot be written.
                for (path, _) in files(crashed, "/data/jobs-0", ".deleted") {
                    crashed.names().remove(&path).unwrap();
                }

                let report = Verifier::new(crashed).directory(ROOT.as_ref()).unwrap();
                assert!(
                    report.findings.iter().all(|found| found.problem != Problem::OffsetGap),
                    "{report:?}"
                );
            }
        }
    });
}

#[test]
fn a_batch_with_a_wrong_epoch_survives_adjacent_damage() {
    for neighbour in [19, 21] {
        let disk = closed_store(TopicConfig::new(), |_| {});
        flip(&disk, 20, LEADER_EPOCH - 3);
        flip(&disk, neighbour, VALUE);
        shorten(&disk, |len| len - 10);

        let store = open_repairing(&disk);
        assert!(offsets(&first(&store, "jobs")).contains(&20));
        assert_eq!(lost_offsets(&store), [neighbour as u64, 39]);
    }
}

#[test]
fn a_wrong_first_epoch_costs_no_batch_of_a_shortened_segment() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 0, LEADER_EPOCH);
    shorten(&disk, |len| len / 40 * 2 + 10);
    // A recovery copies the epoch.
    disk.names().write("/data/jobs-0/leader-epoch-checkpoint".as_ref(), b"0\n1\n4 0\n", true).unwrap();

    let store = open_repairing(&disk);
    assert_eq!(offsets(&first(&store, "jobs")), [0, 1]);
    assert_eq!(lost_offsets(&store), all_but(0..2));
}

#[test]
fn a_segment_that_is_lost_during_its_repair_is_repaired_again() {
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    append(&first(&store, "jobs"), 3);
    let disk = killed(&disk);
    disk.names().remove(FIRST_SEGMENT.as_ref()).unwrap();

    let damaged = disk.clone();
    let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
        if call == Call::Remove && path.ends_with("kseg-repair-unfinished") {
            damaged.names().remove(FIRST_SEGMENT.as_ref()).unwrap();
        }
        None
    });
    drop(builder(Arc::new(faulty)).self_repair(true).open(ROOT).unwrap());

    let store = open_repairing(&disk);
    assert_eq!(append(&first(&store, "jobs"), 1), 3);
    assert_eq!(lost_offsets(&store), [0, 1, 2]);
}

#[test]
fn a_backup_does_not_end_at_damage_among_unsynced_records() {
    for (batch, position) in [(4, VALUE), (4, MAGIC), (4, BASE_OFFSET), (7, VALUE)] {
        let disk = Arc::new(PowerLoss::new());
        let store = builder(disk.clone()).open(ROOT).unwrap();
        store.topic_with("jobs", TopicConfig::new().durability(Durability::Buffered)).unwrap();
        append(&first(&store, "jobs"), 8);
        flip(&disk, batch, position);

        let outside = builder(disk.clone()).open_read_only(ROOT).unwrap();
        assert_eq!(outside.backup("/backup", |_, _| {}).unwrap_err().kind(), ErrorKind::Corrupt);
    }
}

#[test]
fn a_search_by_time_does_not_follow_a_raised_base_offset() {
    let time = |offset: usize| UNIX_EPOCH + Duration::from_secs(1000 + offset as u64);

    for (batch, position) in [(1, BASE_OFFSET), (1, BASE_OFFSET - 4), (7, BASE_OFFSET - 4)] {
        let disk = Arc::new(PowerLoss::new());
        let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
        let jobs = first(&store, "jobs");
        for offset in 0..8 {
            jobs.append(Record::new("job").timestamp(time(offset))).unwrap().wait().unwrap();
        }
        flip(&disk, batch, position);

        assert_eq!(jobs.read_since(time(batch)).unwrap_err().kind(), ErrorKind::Corrupt);
    }
}

#[test]
fn a_consumer_starts_at_a_time_while_an_append_waits_for_its_sync() {
    simulated(|| {
        let is_slow = Arc::new(AtomicBool::new(false));
        let slow = is_slow.clone();
        let disk = Faulty::with_rule(Arc::new(PowerLoss::new()), move |call, _, _| {
            if call == Call::Flush && slow.swap(false, Ordering::Relaxed) {
                env::sleep(Duration::from_secs(5));
            }
            None
        });
        let store = builder(Arc::new(disk)).journal_size(0).open(ROOT).unwrap();
        let jobs = first(&store, "jobs");
        append(&jobs, 1);

        is_slow.store(true, Ordering::Relaxed);
        let writer = env::spawn("writer", move || append(&jobs, 1)).unwrap();
        env::sleep(Duration::from_secs(1));

        let consumer =
            store.topic("jobs").unwrap().consumer("reader").start_at_time(env::now()).open().unwrap();
        assert_eq!(consumer.next_offsets()[&0], 1);
        writer.join().unwrap();
    });
}

#[test]
fn a_lack_of_descriptors_after_a_roll_leaves_the_log_writable() {
    simulated(|| {
        for opens in 0..16 {
            let remaining = Arc::new(AtomicU64::new(u64::MAX));
            let counted = remaining.clone();
            let disk = Faulty::with_rule(Arc::new(PowerLoss::new()), move |call, _, _| {
                let take =
                    || counted.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
                (call == Call::Open && take().is_err()).then(|| Fault::on_any().error(Fault::EMFILE))
            });
            let store = builder(Arc::new(disk)).journal_size(0).batch_size(1000).open(ROOT).unwrap();
            let jobs = store.topic_with("jobs", rolling()).unwrap().partition(0).unwrap();
            append(&jobs, 1);

            remaining.store(opens, Ordering::Relaxed);
            let acks = Vec::from_iter((0..12).map(|_| jobs.append(Record::new([1; 900]))));
            for error in acks.into_iter().filter_map(|ack| ack.and_then(|ack| ack.wait()).err()) {
                assert_eq!(error.kind(), ErrorKind::ProcessLimit, "after {opens} opens: {error}");
            }

            remaining.store(u64::MAX, Ordering::Relaxed);
            assert_eq!(jobs.end_offset(), append(&jobs, 1));
        }
    });
}

#[test]
fn a_transaction_needs_no_id_file_after_a_failed_change_of_settings() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let store = builder(faulty.clone()).open(ROOT).unwrap();
    let jobs = first(&store, "jobs");

    faulty.inject(Fault::on(Call::Replace).under("/data/kseg-topics.json").always().error(Fault::EMFILE));
    store.topic_with("jobs", rolling()).unwrap_err();
    faulty.clear();
    disk.names().remove("/data/jobs-0/partition.metadata".as_ref()).unwrap();

    let mut transaction = store.transaction();
    transaction.append(&jobs, Record::new("job")).unwrap();
    transaction.commit().unwrap().wait().unwrap();
    assert_eq!(jobs.end_offset(), 41);
}

#[test]
fn the_swap_of_an_earlier_copy_is_no_loss_in_a_closed_store() {
    let disk = closed_store(rolling().compacted(true), |_| {});
    let segment = Path::new(FIRST_SEGMENT);
    disk.names().write(&segment.with_extension("log.swap"), &[], true).unwrap();
    disk.names().write(&segment.with_extension("sources.swap"), b"0\nold 0\nnew 0 log\nend\n", true).unwrap();

    let outside = builder(disk.clone()).open_read_only(ROOT).unwrap();
    outside.backup("/backup", |_, _| {}).unwrap();
    assert_eq!(offsets(&first(&open(&disk), "jobs")), all_but(0..0));
}

/// Returns a store with three jobs after a power loss, which its manifest knows nothing of.
fn unclaimed_jobs(journal_size: u64) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).journal_size(journal_size).open(ROOT).unwrap();
    append(&first(&store, "jobs"), 3);

    let disk = Arc::new(disk.after(Loss::Everything));
    crate::shutdown::remove_manifest(&*disk, ROOT);
    disk
}

#[test]
fn a_changed_id_of_an_unclaimed_folder_drops_no_journalled_record() {
    with_fixed_schedule(|| {
        let disk = unclaimed_jobs(1 << 20);
        let path = Path::new("/data/jobs-0/partition.metadata");
        let mut bytes = disk.names().read(path, u64::MAX).unwrap().unwrap();
        bytes[30] = if bytes[30] == b'a' { b'b' } else { b'a' };
        disk.names().write(path, &bytes, true).unwrap();

        assert_eq!(offsets(&first(&open_repairing(&disk), "jobs")), [0, 1, 2]);
    });
}

#[test]
fn a_batch_with_a_wrong_length_and_checksum_is_no_torn_write() {
    let disk = unclaimed_jobs(0);
    edit(&*disk, FIRST_SEGMENT, 1, |batch| {
        batch[9] ^= 4;
        batch[VALUE] ^= 4;
    });

    let store = open_repairing(&disk);
    assert_eq!(offsets(&first(&store, "jobs")), [0, 2]);
    assert_eq!(lost_offsets(&store), [1]);
}

#[test]
fn a_repair_corrects_an_adopted_epoch_of_a_segment_with_one_batch() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    store.topic_with("jobs", TopicConfig::new().segment_bytes(1 << 20)).unwrap();
    for _ in 0..3 {
        first(&store, "jobs").append(Record::new(vec![1; 600_000])).unwrap().wait().unwrap();
    }
    store.close().unwrap();

    flip(&disk, 0, LEADER_EPOCH);
    disk.names().write("/data/jobs-0/leader-epoch-checkpoint".as_ref(), b"0\n1\n4 0\n", true).unwrap();
    append(&first(&open(&disk), "jobs"), 1);

    Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

    let report = Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap();
    assert!(report.is_healthy(), "{:?}", report.findings);
    assert_eq!(offsets(&first(&open(&disk), "jobs")), [0, 1, 2, 3]);
}

#[test]
fn a_repair_corrects_a_first_epoch_that_a_recovery_has_adopted() {
    let disk = unclaimed_jobs(0);
    flip(&disk, 0, LEADER_EPOCH);
    append(&first(&open(&disk), "jobs"), 1);

    Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

    let report = Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap();
    assert!(report.is_healthy(), "{:?}", report.findings);
    assert_eq!(offsets(&first(&open(&disk), "jobs")), [0, 1, 2, 3]);
}

#[test]
fn a_save_rebuilds_the_copy_of_the_positions_that_it_cannot_find() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    let damaged = disk.clone();
    let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
        if call == Call::Open && path == Path::new(POSITIONS_COPY) {
            damaged.names().remove(path).unwrap();
        }
        None
    });
    let store = builder(Arc::new(faulty)).open(ROOT).unwrap();

    for name in ["a", "b", "c"] {
        first(&store, "jobs").save_position(name, 7).unwrap();
        assert_eq!(files(&*disk, ROOT, "positions.copy").len(), 1);
    }
}

#[test]
fn a_reader_does_not_end_before_records_that_move_to_a_pending_file() {
    with_fixed_schedule(|| {
        for (is_early, is_in_folder) in [(false, false), (true, false), (false, true)] {
            let disk = closed_store(rolling(), |_| {});
            let store = open(&disk);
            append(&first(&store, "jobs"), 3);
            let disk = killed(&disk);
            if is_early {
                remove_segment(&disk, 1);
            }

            let mut reader = Log::open_read_only("/data/jobs-0".as_ref(), disk.clone()).unwrap();
            reader.seek(Offset::new(40)).unwrap();
            if !is_early {
                remove_segment(&disk, 1);
            }
            drop(open(&disk));

            let (parked, _) = files(&*disk, ROOT, "pending.").pop().unwrap();
            if is_in_folder {
                disk.names().rename(&parked, "/data/jobs-0/kseg-journal-pending".as_ref()).unwrap();
            }

            assert!(matches!(reader.log_end_offset(), Err(ReadError::ReplayNeeded { .. })));
            let last = std::iter::repeat_with(|| reader.next_event().map(|event| event.is_some()))
                .find(|read| !matches!(read, Ok(true)));
            assert!(matches!(last, Some(Err(ReadError::ReplayNeeded { .. }))), "{last:?}");
        }
    });
}

#[test]
fn a_reader_does_not_end_before_newer_records_that_a_repair_moves() {
    simulated(|| {
        for point in 0.. {
            let disk = closed_store(rolling(), |_| {});
            let calls = Arc::new(AtomicU64::new(u64::MAX / 2));
            let counted = calls.clone();
            let repaired = disk.clone();
            let watched = Faulty::with_rule(disk.clone(), move |_, _, _| {
                if counted.fetch_add(1, Ordering::Relaxed) == point {
                    let (parked, _) = files(&*repaired, ROOT, "pending.").pop().unwrap();
                    repaired.names().rename(&parked, "/data/jobs-0/kseg-journal-pending".as_ref()).unwrap();
                }
                None
            });
            let mut reader = Log::open_read_only("/data/jobs-0".as_ref(), Arc::new(watched)).unwrap();
            reader.seek(Offset::new(40)).unwrap();

            let dying = Arc::new(Faulty::new(disk.clone()));
            let store = builder(dying.clone()).open(ROOT).unwrap();
            append(&first(&store, "jobs"), 3);
            dying.inject(Fault::on_any().always());
            store.close().unwrap_err();
            remove_segment(&disk, 1);
            drop(open(&disk));

            calls.store(0, Ordering::Relaxed);
            let last = std::iter::repeat_with(|| reader.next_event().map(|event| event.is_some()))
                .find(|read| !matches!(read, Ok(true)));
            assert!(matches!(last, Some(Err(ReadError::ReplayNeeded { .. }))), "point {point}: {last:?}");
            if calls.load(Ordering::Relaxed) <= point {
                break;
            }
        }
    });
}
