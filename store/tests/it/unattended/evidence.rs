//! A second fault must not hide a loss, invent one, or change the outcome of a call.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::executor::block_on;
use kseg_format::{LeaderEpoch, Origin, testing};
use kseg_io_backends::{Call, Fault, Faulty, Moment, Watched};
use kseg_log::{Log, LogDir, LogDirOptions, TopicPartition};
use kseg_repair::{Repair, Verifier};
use kseg_store::ErrorKind;

use super::*;
use crate::shutdown::visit;
use crate::topics::{settle, with_fixed_schedule};

const TOPICS: &str = "/data/kseg-topics.json";
const MANIFEST: &str = "/data/kseg-manifest";
const DAY: Duration = Duration::from_secs(86_400);

/// Returns a copy of the closed store in which a broker was killed, so that the claims of its manifest do not apply.
fn visited(disk: &PowerLoss) -> Arc<PowerLoss> {
    let disk = killed(disk);
    visit(&*disk, ROOT);
    disk
}

#[test]
fn a_recovery_that_fails_on_a_full_disk_hides_no_loss() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
        append(&first(&store, "jobs"), 40);
        let crashed = killed(&disk);
        flip(&crashed, 30, VALUE);

        for replacements in 0..4 {
            let disk = killed(&crashed);
            let count = AtomicU64::new(0);
            let full = Faulty::with_rule(disk.clone(), move |call, path, _| {
                let is_manifest = path.file_stem().is_some_and(|stem| stem == "kseg-manifest");
                let is_new_file = is_manifest && matches!(call, Call::Replace | Call::WriteFile);
                (is_new_file && count.fetch_add(1, Ordering::Relaxed) >= replacements)
                    .then(|| Fault::on_any().error(Fault::ENOSPC))
            });
            let full = Arc::new(full);

            // The second open finds a visit, and empties the manifest.
            for _ in 0..2 {
                drop(builder(full.clone()).self_repair(true).open(ROOT));
                visit(&*disk, ROOT);
            }

            let store = open_repairing(&killed(&disk));
            let mut known = [offsets(&first(&store, "jobs")), lost_offsets(&store)].concat();
            known.sort_unstable();
            assert_eq!(known, all_but(0..0), "after {replacements} replacements");
        }
    });
}

/// Returns a disk that refuses every write to the manifest, like a copy-on-write one that is almost full.
fn without_space_for_the_manifest(disk: &Arc<PowerLoss>) -> Arc<Faulty> {
    Arc::new(Faulty::with_rule(disk.clone(), |call, path, _| {
        let is_manifest = path.file_stem().is_some_and(|stem| stem == "kseg-manifest");
        let is_write = matches!(call, Call::Replace | Call::WriteFile | Call::Write);
        (is_manifest && is_write).then(|| Fault::on_any().error(Fault::ENOSPC))
    }))
}

#[test]
fn a_disk_that_refuses_overwrites_erases_no_accepted_loss() {
    let disk = closed_store(rolling(), |store| drop(first(store, "other")));
    let lost = remove_segment(&disk, 1);
    open_repairing(&disk).close().unwrap();
    let disk = visited(&disk);

    let store = builder(without_space_for_the_manifest(&disk)).open(ROOT).unwrap();
    store.delete_topic("other").unwrap();
    let disk = killed(&disk);

    assert_eq!(lost_offsets(&open(&disk)), Vec::from_iter(lost));
}

#[test]
fn a_full_disk_erases_no_loss_since_the_last_checkpoint() {
    with_fixed_schedule(|| {
        let disk = closed_store(rolling(), |_| {});
        let lost = remove_segment(&disk, 1);
        let _store = open_repairing(&disk);
        let disk = killed(&disk);
        visit(&*disk, ROOT);

        let without_renames = without_space_for_the_manifest(&disk);
        without_renames.inject(Fault::on(Call::Rename).always().error(Fault::ENOSPC));
        assert_eq!(builder(without_renames).open(ROOT).unwrap_err().kind(), ErrorKind::DiskFull);

        let _store = builder(without_space_for_the_manifest(&disk)).open(ROOT).unwrap();
        assert_eq!(lost_offsets(&open(&killed(&disk))), Vec::from_iter(lost));
    });
}

#[test]
fn a_gap_of_the_journal_is_not_filled_before_its_loss_is_stored() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        let jobs = first(&store, "jobs");
        for value in [b"first", b"other", b"third"] {
            jobs.append(Record::new(value.repeat(20))).unwrap().wait().unwrap();
        }
        let crashed = killed(&disk);

        let path = Path::new("/data/kseg-journal.0");
        let mut bytes = crashed.names().read(path, u64::MAX).unwrap().unwrap();
        let position = bytes.windows(5).position(|window| window == b"other").unwrap();
        bytes[position] ^= 4;
        crashed.names().write(path, &bytes, true).unwrap();

        for free in [None, Some(0)] {
            let disk = killed(&crashed);
            let full = without_space_for_the_manifest(&disk);
            full.set_space(free);
            let interrupted = builder(full.clone()).self_repair(true).open(ROOT);

            // The segments have space again, and the manifest still has none.
            full.set_space(None);
            if let Ok(store) = &interrupted {
                assert_eq!(store.flush_to_segments().unwrap_err().kind(), ErrorKind::DiskFull);
            }
            let disk = killed(&disk);
            drop(interrupted);

            let store = open_repairing(&disk);
            assert_eq!(offsets(&first(&store, "jobs")), [0, 2], "{free:?}");
            assert_eq!(lost_offsets(&store), [1], "{free:?}");
        }
    });
}

#[test]
fn a_lost_only_segment_is_reported_without_any_checkpoint() {
    let disk = closed_store(rolling().retention(DAY), |store| {
        first(store, "jobs").delete_before(39).unwrap();
        store.run_maintenance().unwrap();
    });
    let disk = killed(&disk);
    let [(segment, _)] = &files(&*disk, "/data/jobs-0", ".log")[..] else { panic!("several segments") };
    let base: u64 = segment.file_stem().unwrap().to_str().unwrap().parse().unwrap();

    let checkpoints = files(&*disk, ROOT, "-offset-checkpoint").into_iter().map(|(path, _)| path);
    for path in checkpoints.chain([segment.clone(), "/data/jobs-0/kseg-log-start".into()]) {
        disk.names().remove(&path).unwrap();
    }
    visit(&*disk, ROOT);
    let store = open_repairing(&disk);

    assert!(base > 0 && first(&store, "jobs").end_offset() >= base, "the log restarted below {base}");
    assert!(store.recovery().to_string().contains("its records may be lost"), "{}", store.recovery());
}

#[test]
fn a_repair_does_not_make_an_expired_segment_look_lost() {
    let disk = closed_store(rolling(), |_| {});
    let epochs = Path::new("/data/jobs-0/leader-epoch-checkpoint");
    let earlier = disk.names().read(epochs, u64::MAX).unwrap().unwrap();
    let store = open(&disk);
    store.topic_with("jobs", rolling().retention_bytes(4000)).unwrap();
    append(&first(&store, "jobs"), 1);
    store.run_maintenance().unwrap();
    assert!(first(&store, "jobs").start_offset() > 0);
    store.close().unwrap();

    let (segment, _) = files(&*disk, "/data/jobs-0", ".log").remove(0);
    edit(&*disk, segment.to_str().unwrap(), 1, |bytes| bytes[VALUE] ^= 4);
    Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();
    // A crash or a full disk can keep retention from updating this file.
    disk.names().write(epochs, &earlier, true).unwrap();

    let findings = Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap().findings;
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn a_repair_after_retention_on_a_full_disk_leaves_no_finding() {
    with_fixed_schedule(|| {
        let disk = closed_store(rolling(), |store| {
            append(&first(store, "other"), 40);
        });
        let epochs = Path::new("/data/jobs-0/leader-epoch-checkpoint");
        let earlier = disk.names().read(epochs, u64::MAX).unwrap().unwrap();
        let store = open(&disk);
        store.topic_with("jobs", rolling().retention_bytes(4000)).unwrap();
        append(&first(&store, "jobs"), 1);
        store.run_maintenance().unwrap();
        assert!(first(&store, "jobs").start_offset() > 0);
        store.close().unwrap();

        // The deletion has emptied the manifest, and could not update the epochs.
        let disk = visited(&disk);
        let manifest = disk.names().read(MANIFEST.as_ref(), u64::MAX).unwrap().unwrap();
        disk.names().write(MANIFEST.as_ref(), &manifest[..16], true).unwrap();
        disk.names().write(epochs, &earlier, true).unwrap();
        edit(&*disk, "/data/other-0/00000000000000000000.log", 1, |bytes| bytes[VALUE] ^= 4);
        Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

        let findings = Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap().findings;
        assert!(findings.iter().all(|finding| !finding.path.starts_with("/data/jobs-0")), "{findings:?}");
    });
}

#[test]
fn a_changed_limit_is_reported_without_the_claims_of_the_manifest() {
    let disk = visited(&closed_store(TopicConfig::new().retention(DAY), |_| {}));
    let text = String::from_utf8(disk.names().read(TOPICS.as_ref(), u64::MAX).unwrap().unwrap()).unwrap();
    disk.names().write(TOPICS.as_ref(), text.replace("86400000", "06400000").as_bytes(), true).unwrap();

    assert!(!Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap().is_healthy());
    assert_eq!(builder(disk.clone()).open(ROOT).unwrap_err().kind(), ErrorKind::Corrupt);
    for _ in 0..2 {
        let store = open_repairing(&disk);
        assert_eq!(store.recovery().lost_settings, ["jobs"]);
        store.topic_with("jobs", TopicConfig::new().partitions(1)).unwrap();
        assert_eq!(store.topic("jobs").unwrap().kafka_config()["retention.ms"], "-1");
        assert_eq!(offsets(&first(&store, "jobs")), all_but(0..0));
    }

    open(&disk).topic_with("jobs", TopicConfig::new().retention(DAY)).unwrap();
    assert_eq!(open(&disk).recovery().lost_settings, [""; 0]);
}

#[test]
fn an_interrupted_recovery_from_a_failed_sync_needs_no_remount() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
        append(&first(&store, "jobs"), 3);
        settle();
        disk.fail_sync(1);
        first(&store, "jobs").append(Record::new([1; 10_000])).unwrap().wait().unwrap_err();
        drop(store);

        let faulty = Arc::new(Faulty::new(disk.clone()));
        faulty.inject(Fault::on(Call::Write).under(FIRST_SEGMENT).always().error(Fault::ENOSPC));
        let store = builder(faulty).open(ROOT).unwrap();
        assert_eq!(store.topic("jobs").unwrap_err().kind(), ErrorKind::DiskFull);
        drop(store);
        let markers = files(&*disk, ROOT, "kseg-evicting");
        assert_eq!(markers, [("/data/jobs-0/kseg-evicting.00000000000000000000.log.813".into(), 0)]);

        let store = open(&disk);
        assert_eq!(append(&first(&store, "jobs"), 1), 3);
        assert_eq!(files(&*disk, ROOT, "kseg-evicting"), []);
        assert_eq!(offsets(&first(&open(&Arc::new(disk.after(Loss::Everything))), "jobs")), [0, 1, 2, 3]);
    });
}

#[test]
fn a_repair_does_not_report_expired_records_as_lost() {
    let disk = visited(&closed_store(rolling().retention(DAY), |_| {}));
    let (last, _) = files(&*disk, "/data/jobs-0", ".log").pop().unwrap();
    let base = last.file_stem().unwrap().to_str().unwrap().parse().unwrap();

    // Retention on a full disk removes the older segments, and updates no other file.
    for (path, _) in files(&*disk, "/data/jobs-0", "0000") {
        if path.file_stem() < last.file_stem() || path == last {
            disk.names().remove(&path).unwrap();
        }
    }

    let store = open_repairing(&disk);
    assert_eq!(lost_offsets(&store), Vec::from_iter(base..40));
    assert_eq!(first(&store, "jobs").start_offset(), base);
}

#[test]
fn an_append_that_lacks_a_descriptor_is_stored_only_if_it_succeeds() {
    with_fixed_schedule(|| {
        for call in [Call::SyncDir, Call::SyncFile, Call::Open] {
            let disk = closed_store(rolling(), |_| {});
            let faulty = Arc::new(Faulty::new(disk.clone()));
            let store = builder(faulty.clone()).journal_size(0).open(ROOT).unwrap();
            let jobs = first(&store, "jobs");
            let mut last = append(&jobs, 1);

            faulty.inject(Fault::on(call).always().error(Fault::EMFILE));
            for _ in 0..20 {
                match jobs.append(Record::new([0; 600])).and_then(|ack| ack.wait()) {
                    Ok(offset) => last = offset,
                    Err(error) => assert_eq!(error.kind(), ErrorKind::ProcessLimit, "{error}"),
                }
            }
            assert!(faulty.fired() > 0, "{call:?}");

            let restarted = open(&Arc::new(disk.after(Loss::Everything)));
            assert_eq!(offsets(&first(&restarted, "jobs")), Vec::from_iter(0..=last), "{call:?}");
            faulty.clear();
            assert_eq!(append(&jobs, 1), last + 1, "{call:?}");
        }
    });
}

#[test]
fn verify_accepts_the_unwritten_snapshot_of_a_store_on_a_full_disk() {
    let disk = closed_store(rolling(), |_| {});
    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::Write).under("/data/kseg-manifest").always().error(Fault::ENOSPC));
    let _store = builder(faulty).open(ROOT).unwrap();

    disk.names().write("/data/jobs-0/00000000000000000040.snapshot".as_ref(), &[], false).unwrap();

    let report = Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap();
    assert!(report.is_healthy(), "{:?}", report.findings);
}

#[test]
fn a_backup_of_a_running_store_does_not_end_at_damage() {
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    append(&first(&store, "jobs"), 40);
    flip(&disk, 30, VALUE);

    let outside = builder(disk.clone()).open_read_only(ROOT).unwrap();
    assert_eq!(outside.backup("/backup", |_, _| {}).unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn a_failed_open_keeps_the_positions() {
    let disk = closed_store(TopicConfig::new(), |store| {
        first(store, "jobs").save_position("reader", 7).unwrap();
        first(store, "new");
    });
    let disk = visited(&disk);
    disk.names().remove_dir_all("/data/new-0".as_ref()).unwrap();

    // A full disk fails only the topic.
    for (error, opens) in [(Fault::EMFILE, false), (Fault::ENOSPC, true)] {
        let disk = Arc::new(disk.after(Loss::Nothing));
        let faulty = Arc::new(Faulty::new(disk.clone()));
        faulty.inject(Fault::on(Call::CreateDir).always().error(error));
        assert_eq!(builder(faulty).open(ROOT).is_ok(), opens);

        assert_eq!(first(&open(&disk), "jobs").position("reader").unwrap(), Some(7));
    }
}

#[test]
fn indexes_reveal_a_lost_first_segment_without_the_manifest() {
    let closed = visited(&closed_store(rolling().retention(DAY), |_| {}));
    // A full disk leaves only the header.
    let manifest = closed.names().read(MANIFEST.as_ref(), u64::MAX).unwrap().unwrap();
    let clear = |disk: &PowerLoss| disk.names().write(MANIFEST.as_ref(), &manifest[..16], true).unwrap();
    clear(&closed);

    let disk = killed(&closed);
    let lost = remove_segment(&disk, 0);
    assert_eq!(lost_offsets(&open_repairing(&disk)), Vec::from_iter(lost.clone()));

    // An interrupted retention is no loss, even if its recovery is interrupted too.
    for ending in ["index", "timeindex", "log.deleted"] {
        let disk = killed(&closed);
        let segment = Path::new(FIRST_SEGMENT);
        disk.names().rename(segment, &segment.with_extension("log.deleted")).unwrap();
        let faulty = Arc::new(Faulty::new(disk.clone()));
        faulty.inject(Fault::on(Call::Remove).under(segment.with_extension(ending)).always());
        builder(faulty).open(ROOT).unwrap_err();
        clear(&disk);

        assert_eq!(offsets(&first(&open(&disk), "jobs")), all_but(lost.clone()));
    }
}

#[test]
fn indexes_reveal_an_emptied_compacted_segment_without_the_manifest() {
    let disk = visited(&closed_store(rolling().compacted(true), |_| {}));
    let lost = remove_segment(&disk, 0);
    disk.names().write(FIRST_SEGMENT.as_ref(), &[], true).unwrap();

    assert_eq!(lost_offsets(&open_repairing(&disk)), Vec::from_iter(lost));
}

#[test]
fn a_lost_first_segment_is_found_after_an_open_on_a_full_disk() {
    let disk = closed_store(rolling().retention(DAY), |_| {});
    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::Write).under("/data/kseg-manifest").always().error(Fault::ENOSPC));
    let _store = builder(faulty).open(ROOT).unwrap();

    for loss in [Loss::Nothing, Loss::Everything] {
        let disk = Arc::new(disk.after(loss));
        let lost = remove_segment(&disk, 0);
        assert_eq!(lost_offsets(&open_repairing(&disk)), Vec::from_iter(lost));
    }
}

/// Returns a closed store with three segments, of which only the second has expired.
fn store_with_an_old_second_segment() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    store.topic_with("jobs", TopicConfig::new().segment_bytes(1 << 20).retention(DAY)).unwrap();
    for age in [Duration::ZERO, 2 * DAY, Duration::ZERO] {
        let record = Record::new(vec![1; 600_000]).timestamp(std::time::SystemTime::now() - age);
        first(&store, "jobs").append(record).unwrap().wait().unwrap();
    }
    store.close().unwrap();
    disk
}

#[test]
fn a_damaged_segment_does_not_expire_with_older_records_after_it() {
    let disk = store_with_an_old_second_segment();
    edit(&*disk, FIRST_SEGMENT, 0, |batch| batch[..100].fill(0));
    disk.names().remove(&Path::new(FIRST_SEGMENT).with_extension("timeindex")).unwrap();

    let store = open(&disk);
    store.run_maintenance().unwrap();
    assert_eq!(first(&store, "jobs").start_offset(), 0);
}

#[test]
fn a_segment_that_is_shortened_in_use_does_not_expire_early() {
    let disk = store_with_an_old_second_segment();
    let store = open(&disk);
    disk.names().write(FIRST_SEGMENT.as_ref(), &[], true).unwrap();

    store.run_maintenance().unwrap();
    assert_eq!(first(&store, "jobs").start_offset(), 0);
}

#[test]
fn a_repair_keeps_a_last_batch_that_was_appended_during_a_flush() {
    with_fixed_schedule(|| {
        fn append_batch(log: &Log) {
            let batch = testing::batch(Default::default(), 1, None::<&[u8]>, [[b'.'; 200]]);
            log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).unwrap();
        }

        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        append(&first(&store, "jobs"), 1);
        store.close().unwrap();

        let appending = Arc::new(Mutex::new(None::<Arc<Log>>));
        let watched = Watched::new(disk.clone(), {
            let appending = Arc::clone(&appending);
            move |moment, call, path| {
                if (moment, call) == (Moment::Before, Call::Flush) && path == Path::new(FIRST_SEGMENT) {
                    let log = appending.lock().unwrap().take();
                    if let Some(log) = log {
                        append_batch(&log);
                    }
                }
            }
        });
        let dir = LogDir::open_replica(ROOT, LogDirOptions::new(Arc::new(watched))).unwrap();
        let log = dir.get_or_create(&TopicPartition::new("jobs", 0), None).unwrap();

        // The manifest gets the end offset of two batches, and the size of three.
        append_batch(&log);
        *appending.lock().unwrap() = Some(Arc::clone(&log));
        log.flush(false).unwrap();
        assert_eq!([log.durable_offset().get(), log.log_end_offset().get()], [2, 3]);

        let crashed = killed(&disk);
        flip(&crashed, 1, VALUE);
        Repair::new(crashed.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

        let store = open(&crashed);
        assert_eq!(offsets(&first(&store, "jobs")), [0, 2]);
        assert_eq!(lost_offsets(&store), [1]);
    });
}

#[test]
fn a_lookup_reports_lost_records_before_an_empty_last_segment() {
    let disk = visited(&closed_store(TopicConfig::new(), |_| ()));
    for (path, _) in files(&*disk, "/data/jobs-0", "index") {
        disk.names().remove(&path).unwrap();
    }
    disk.names().remove(MANIFEST.as_ref()).unwrap();
    for segment in [FIRST_SEGMENT, "/data/jobs-0/00000000000000000040.log"] {
        disk.names().write(segment.as_ref(), &[], true).unwrap();
    }

    let reader = builder(killed(&disk)).open_read_only(ROOT).unwrap();
    let outside = reader.topic("jobs").unwrap().partition(0).unwrap();
    let jobs = first(&open(&disk), "jobs");
    let lookups = |offset| {
        let results = [jobs.get(offset), block_on(jobs.get_async(offset)), outside.get(offset)];
        results.map(|result| result.map(|record| record.is_some()).map_err(|error| error.kind()))
    };

    assert_eq!(lookups(7), [Err(ErrorKind::Corrupt); 3]);
    assert_eq!(lookups(40), [Ok(false); 3]);
}

#[test]
fn a_close_on_a_full_disk_leaves_no_empty_snapshot_after_a_power_loss() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = builder(faulty.clone()).journal_size(0).open(ROOT).unwrap();
        append(&store.topic_with("jobs", rolling()).unwrap().partition(0).unwrap(), 40);
        store.flush().unwrap();

        // A write without space leaves an empty file, whose name can become durable at any time.
        let snapshot = Path::new("/data/jobs-0/00000000000000000040.snapshot");
        disk.names().write(snapshot, &[], true).unwrap();
        disk.names().sync_dir("/data/jobs-0".as_ref()).unwrap();
        faulty.inject(Fault::on(Call::WriteFile).under(snapshot).error(Fault::ENOSPC));
        store.close().unwrap();
        assert_eq!(faulty.fired(), 1);

        assert_eq!(
            files(&disk.after(Loss::Everything), "/data/jobs-0", "40.snapshot"),
            [(snapshot.into(), 10)]
        );
    });
}

#[test]
fn a_failed_call_does_not_let_a_damaged_segment_expire_early() {
    use kseg_io_backends::{Fault, Faulty};

    let disk = store_with_an_old_second_segment();
    edit(&*disk, FIRST_SEGMENT, 0, |batch| batch[..100].fill(0));
    disk.names().remove(&Path::new(FIRST_SEGMENT).with_extension("timeindex")).unwrap();

    for point in 1.. {
        let faulty = Arc::new(Faulty::new(killed(&disk)));
        let store = builder(faulty.clone()).open(ROOT).unwrap();
        faulty.inject(Fault::on_any().under(FIRST_SEGMENT).nth(point).error(Fault::EMFILE));

        let maintained = store.run_maintenance();

        assert_eq!(first(&store, "jobs").start_offset(), 0, "point {point}: {maintained:?}");
        if faulty.fired() == 0 {
            break;
        }
    }
}

/// Returns a killed store with 40 jobs after `more` has used it. Its manifest ends before the first job.
fn with_unclaimed_jobs(config: TopicConfig, more: impl FnOnce(&Store)) -> Arc<PowerLoss> {
    let disk = Arc::new(crate::sweep::simulated_disk());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    store.topic_with("jobs", config).unwrap();
    let unclaimed = disk.names().read(MANIFEST.as_ref(), u64::MAX).unwrap().unwrap();
    append(&first(&store, "jobs"), 40);
    more(&store);

    let disk = killed(&disk);
    disk.names().write(MANIFEST.as_ref(), &unclaimed, true).unwrap();
    disk
}

#[test]
fn a_lost_unclaimed_segment_is_refused_and_then_reported_by_any_repair() {
    with_fixed_schedule(|| {
        let disk = with_unclaimed_jobs(rolling(), |_| {});
        let lost = remove_segment(&disk, 0);
        assert_eq!(open(&killed(&disk)).topic("jobs").unwrap_err().kind(), ErrorKind::Corrupt);

        let states = Arc::new(Mutex::new(vec![killed(&disk)]));
        let watched = Watched::new(disk.clone(), {
            let states = Arc::clone(&states);
            move |moment, call, path| {
                let is_change = matches!(call, Call::Replace | Call::Remove | Call::Rename);
                if moment == Moment::Done && is_change && path.starts_with("/data/jobs-0") {
                    let losses = [Loss::Nothing, Loss::Bytes, Loss::Everything];
                    states.lock().unwrap().extend(losses.map(|loss| Arc::new(disk.after(loss))));
                }
            }
        });
        builder(Arc::new(watched)).self_repair(true).open(ROOT).unwrap().close().unwrap();

        let states = std::mem::take(&mut *states.lock().unwrap());
        assert!(states.len() > 3, "the open must remove the indexes of the lost segment");
        for (index, disk) in states.iter().enumerate() {
            let store = open_repairing(disk);
            assert_eq!(lost_offsets(&store), Vec::from_iter(lost.clone()), "state {index}");
            assert_eq!(offsets(&first(&store, "jobs")), all_but(lost.clone()), "state {index}");
        }
    });
}

#[test]
fn an_unclaimed_segment_that_has_expired_is_not_reported_as_lost() {
    with_fixed_schedule(|| {
        let mut kept = Vec::new();
        let disk = with_unclaimed_jobs(rolling().set("retention.bytes", 4000), |store| {
            store.run_maintenance().unwrap();
            settle();
            kept = offsets(&first(store, "jobs"));
        });
        assert!(kept[0] > 0, "a segment must have expired");

        let store = open(&disk);
        assert_eq!(store.losses(), []);
        assert_eq!(offsets(&first(&store, "jobs")), kept);
    });
}

#[test]
fn a_log_that_ends_with_an_emptied_segment_is_repaired() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        store.topic_with("jobs", TopicConfig::new().compacted(true)).unwrap();
        store.close().unwrap();

        // An empty segment is no damage in a compacted log.
        let second = Path::new("/data/jobs-0/00000000000000000002.log");
        disk.names().write(second, &[], true).unwrap();
        disk.names().remove(MANIFEST.as_ref()).unwrap();
        open(&disk).close().unwrap();
        disk.names().remove(second).unwrap();

        let store = open_repairing(&disk);
        assert_eq!(append(&first(&store, "jobs"), 1), 2);
        assert_eq!(lost_offsets(&store), [0, 1]);
    });
}
