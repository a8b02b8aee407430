//! `StoreBuilder::self_repair`.

use futures::StreamExt;
use futures::executor::block_on;
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_repair::{Repair, StepKind, Verifier};
use kseg_store::Health;

use super::*;
use crate::sample::points;
use crate::sweep::sweep_copies;
use crate::topics::simulated;
use crate::topics::with_fixed_schedule;

fn assert_healthy(disk: &PowerLoss) {
    let report = Verifier::new(disk).directory(ROOT.as_ref()).unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
}

#[test]
fn a_queue_loses_only_the_damaged_batch_and_keeps_the_report() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 5, VALUE);
    let store = open_repairing(&disk);
    let jobs = first(&store, "jobs");

    let streamed = jobs.stream_from(0).unwrap().take(39).map(|job| job.unwrap().offset());
    assert_eq!(block_on(streamed.collect::<Vec<_>>()), all_but(5..6));
    assert_eq!(lost_offsets(&open_repairing(&Arc::new(disk.after(Loss::Everything)))), [5]);

    store.run_maintenance().unwrap();
    assert_eq!(store.stats().state, Health::Healthy);
    assert_eq!(offsets(&jobs), all_but(5..6));
    assert_eq!(files(&*disk, ROOT, ".cut"), [(format!("{FIRST_SEGMENT}.cut").into(), 271)]);

    jobs.delete_before(append(&jobs, 1)).unwrap();
    store.close().unwrap();
    assert_healthy(&disk);
    assert_eq!(
        Vec::from_iter(open(&disk).losses().iter().map(ToString::to_string)),
        ["jobs-0: lost offsets 5 to 5"]
    );
}

#[test]
fn a_backup_keeps_the_list_of_accepted_losses() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 5, VALUE);
    let store = open_repairing(&disk);
    assert_eq!(offsets(&first(&store, "jobs")), all_but(5..6));
    store.run_maintenance().unwrap();

    store.backup("/backup").unwrap();

    let copy = builder(disk.clone()).open("/backup").unwrap();
    assert_eq!(lost_offsets(&copy), [5]);
    assert_eq!(offsets(&first(&copy, "jobs")), all_but(5..6));
}

#[test]
fn a_backup_that_was_made_without_the_manifest_can_be_updated() {
    with_fixed_schedule(|| {
        let disk = closed_store(TopicConfig::new(), |_| {});
        flip(&disk, 5, VALUE);
        let store = open_repairing(&disk);
        assert_eq!(offsets(&first(&store, "jobs")), all_but(5..6));
        store.run_maintenance().unwrap();

        disk.names().remove(format!("{ROOT}/kseg-manifest").as_ref()).unwrap();
        assert_eq!(store.backup("/backup").unwrap().warnings.len(), 1);
        // New records make the store write its manifest again.
        append(&first(&store, "jobs"), 1);
        store.close().unwrap();
        open(&disk).backup("/backup").unwrap();

        assert_eq!(lost_offsets(&builder(disk.clone()).open("/backup").unwrap()), [5]);
    });
}

#[test]
fn a_batch_with_a_valid_checksum_is_restored() {
    for position in [0, 7, 8, MAGIC] {
        let disk = closed_store(TopicConfig::new(), |_| {});
        flip(&disk, 5, position);

        let store = open_repairing(&disk);
        assert_eq!(offsets(&first(&store, "jobs")), all_but(0..0));
        assert_eq!(store.losses(), []);
        store.close().unwrap();
        assert_healthy(&disk);
    }
}

#[test]
fn compaction_continues_and_the_report_warns_about_keys() {
    let disk = closed_store(rolling().compacted(true), |_| {});
    flip(&disk, 2, VALUE);

    let store = open_repairing(&disk);
    store.run_maintenance().unwrap();
    assert_eq!(lost_offsets(&store), [2]);
    assert!(store.losses()[0].keys_may_be_stale);
    assert!(offsets(&first(&store, "jobs"))[0] > 20);
}

#[test]
fn the_report_warns_about_keys_while_the_topic_id_is_unreadable() {
    let disk = closed_store(rolling().compacted(true), |_| {});
    flip(&disk, 2, VALUE);
    let store = open_repairing(&disk);
    store.run_maintenance().unwrap();
    let disk = killed(&disk);
    disk.names().write("/data/jobs-0/partition.metadata".as_ref(), &[0; 43], true).unwrap();
    let full = Faulty::with_rule(disk, |call, path, _| {
        let is_manifest = path.file_stem().is_some_and(|stem| stem == "kseg-manifest");
        let is_new_file = matches!(call, Call::Replace | Call::WriteFile);
        (is_manifest && is_new_file).then(|| Fault::on_any().error(Fault::ENOSPC))
    });

    let store = builder(Arc::new(full)).self_repair(true).open(ROOT).unwrap();

    assert!(store.topic("jobs").is_err());
    assert!(store.losses()[0].keys_may_be_stale);
}

#[test]
fn a_lost_save_never_moves_a_position_forward() {
    let base = closed_store(TopicConfig::new(), |store| {
        for (name, offset) in [("rewound", 30), ("rewound", 10), ("later", 20)] {
            first(store, "jobs").save_position(name, offset).unwrap();
        }
    });

    // Without the second copy, only one changed bit is corrected.
    for (mask, expected) in [(1, 10), (3, 0)] {
        let disk = killed(&base);
        disk.names().remove(POSITIONS_COPY.as_ref()).unwrap();
        edit(&*disk, POSITIONS_SEGMENT, 1, |bytes| bytes[VALUE] ^= mask);
        for _ in 0..2 {
            let positions = first(&open_repairing(&disk), "jobs").positions().unwrap();
            assert_eq!((positions["rewound"], positions["later"]), (expected, 20));
        }
        assert_healthy(&disk);
    }
}

#[test]
fn after_a_manual_repair_the_next_open_names_the_positions_in_doubt() {
    let disk = closed_store(TopicConfig::new(), |store| {
        for (name, offset) in [("rewound", 30), ("rewound", 10), ("later", 20)] {
            first(store, "jobs").save_position(name, offset).unwrap();
        }
    });
    edit(&*disk, POSITIONS_SEGMENT, 1, |bytes| bytes[VALUE] ^= 3);
    disk.names().remove(POSITIONS_COPY.as_ref()).unwrap();
    Repair::new(disk.clone()).plan(ROOT.as_ref()).unwrap().apply().unwrap();

    let store = open(&disk);
    let [warning] = &store.recovery().warnings[..] else { panic!("{}", store.recovery()) };
    assert!(
        warning.starts_with(r#"jobs-0: position "rewound" is 0, but later saves may be lost"#),
        "{warning}"
    );
    store.close().unwrap();

    assert_eq!(open(&disk).recovery().warnings, [""; 0]);
}

#[test]
fn the_store_works_after_any_file_is_emptied_zeroed_or_removed() {
    with_fixed_schedule(|| {
        let running = closed_store(TopicConfig::new(), |_| {});
        let store = open(&running);
        first(&store, "jobs").delete_before(10).unwrap();
        first(&store, "jobs").save_position("reader", 20).unwrap();
        store.run_maintenance().unwrap();
        append(&first(&store, "jobs"), 3);

        let base = killed(&running);
        let mut all = files(&*base, ROOT, "");
        all.retain(|(path, _)| !path.to_str().unwrap().contains("reserve"));

        for point in points(0..3 * all.len() as u64, 3) {
            let (disk, (path, len)) = (killed(&base), &all[point as usize / 3]);
            println!("{point}: {}", path.display());
            match point % 3 {
                0 => drop(disk.names().remove(path).unwrap()),
                how => disk.names().replace(path, &vec![0; (len * (how - 1)) as usize]).unwrap(),
            }

            let store = open_repairing(&disk);
            let jobs = first(&store, "jobs");
            let mut accounted = [
                offsets(&jobs),
                Vec::from_iter(
                    store
                        .losses()
                        .into_iter()
                        .filter(|loss| loss.topic == "jobs")
                        .flat_map(|loss| loss.offsets),
                ),
            ]
            .concat();
            accounted.sort_unstable();
            assert_eq!(accounted, Vec::from_iter(10..43));
            assert_eq!(append(&jobs, 1), 43);
            assert!(jobs.position("reader").unwrap() <= Some(20));
            jobs.save_position("reader", 44).unwrap();
            store.close().unwrap();
        }
    });
}

#[test]
fn an_open_finishes_a_repair_that_a_power_loss_has_interrupted() {
    let base = closed_store(rolling(), |_| {});
    let lost = remove_segment(&base, 1);

    let open = |disk| builder(disk).self_repair(true).open(ROOT);
    sweep_copies(&base, 10, |disk, call| {
        disk.cut_at(disk.calls() + call);
        drop(open(disk.clone()));

        let store = open(Arc::new(disk.after(Loss::Random(call)))).unwrap();
        assert_eq!(offsets(&first(&store, "jobs")), all_but(lost.clone()));
        assert_eq!(lost_offsets(&store), Vec::from_iter(lost.clone()));
        disk.is_off()
    });
}

#[test]
fn a_removed_folder_is_rebuilt_while_the_store_runs() {
    let disk = closed_store(rolling(), |_| {});
    let store = open_repairing(&disk);
    let jobs = first(&store, "jobs");
    let files = disk.names().list_names("/data/jobs-0".as_ref()).unwrap();
    let active: u64 =
        files.iter().filter_map(|file| file.name.to_str()?.strip_suffix(".log")?.parse().ok()).max().unwrap();
    disk.names().remove_dir_all("/data/jobs-0".as_ref()).unwrap();

    store.run_maintenance().unwrap();
    assert_eq!(append(&jobs, 1), 40);
    // The open file of the active segment still has its records.
    assert_eq!(offsets(&jobs), Vec::from_iter(active..=40));
    assert_eq!(lost_offsets(&store), all_but(active..40));
    store.close().unwrap();
    assert_eq!(offsets(&first(&open(&disk), "jobs")), Vec::from_iter(active..=40));
}

#[test]
fn readers_pass_damage_while_the_disk_has_no_room_for_its_repair() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 5, VALUE);
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let store = builder(faulty.clone()).self_repair(true).open(ROOT).unwrap();

    faulty.report_space(Some(100_000));
    assert_eq!(offsets(&first(&store, "jobs")), all_but(5..6));
    store.run_maintenance().unwrap();
    assert_eq!((store.stats().state, files(&*disk, ROOT, ".cut")), (Health::Degraded, Vec::new()));

    // An older file exceeds an eighth of the space.
    faulty.report_space(Some(1 << 20));
    disk.names().write("/data/kseg-journal.0.cut".as_ref(), &vec![1; 200_000], false).unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(store.stats().state, Health::Healthy);
    assert_eq!(files(&*disk, ROOT, ".cut"), [(format!("{FIRST_SEGMENT}.cut").into(), 271)]);
}

#[test]
fn an_io_error_removes_no_record() {
    let base = closed_store(TopicConfig::new(), |_| {});
    flip(&base, 5, VALUE);

    sweep_copies(&base, 2, |disk, read| {
        let faulty = Arc::new(Faulty::new(disk.clone()));
        faulty.inject(Fault::on(Call::Read).nth(read + 1));
        let opened = builder(faulty.clone()).self_repair(true).open(ROOT);
        let _ = opened.and_then(|store| Ok(store.topic("jobs")?.partition(0)?.read_all()?.count()));

        let store = open_repairing(&disk);
        assert_eq!(offsets(&first(&store, "jobs")), all_but(5..6));
        assert_eq!(lost_offsets(&store), [5]);
        faulty.fired() > 0
    });
}

#[test]
fn a_valid_batch_with_an_unknown_codec_is_kept() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    edit(&*disk, FIRST_SEGMENT, 5, |bytes| {
        bytes[22] |= 7;
        let checksum = kseg_format::crc32c_append(0, &bytes[21..]);
        bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    });
    let contents = || disk.names().read(FIRST_SEGMENT.as_ref(), u64::MAX).unwrap();
    let before = contents();

    let store = open_repairing(&disk);
    assert_eq!(first(&store, "jobs").get(5).unwrap_err().resume_offset(), Some(6));
    store.run_maintenance().unwrap();
    store.close().unwrap();
    assert_eq!((contents(), store.losses()), (before, Vec::new()));
}

#[test]
fn a_backup_keeps_its_copy_of_a_lost_record() {
    let disk = closed_store(TopicConfig::new(), |store| drop(store.backup("/old").unwrap()));
    flip(&disk, 5, VALUE);

    let store = open_repairing(&disk);
    store.backup("/new").unwrap();
    assert!(store.backup("/old").unwrap_err().to_string().contains("other records than the store's"));

    for (path, lost) in [("/old", 0..0), ("/new", 5..6)] {
        assert_eq!(offsets(&first(&builder(disk.clone()).open(path).unwrap(), "jobs")), all_but(lost));
    }
}

#[test]
fn topics_survive_the_loss_of_both_their_list_and_the_manifest() {
    let disk =
        closed_store(TopicConfig::new(), |store| first(store, "jobs").save_position("reader", 7).unwrap());
    for path in ["/data/kseg-topics.json", "/data/kseg-manifest"] {
        disk.names().replace(path.as_ref(), &[]).unwrap();
    }

    let store = open_repairing(&disk);
    assert!(store.recovery().to_string().contains("jobs without retention limits"), "{}", store.recovery());
    assert_eq!(offsets(&first(&store, "jobs")), all_but(0..0));
    assert_eq!(first(&store, "jobs").position("reader").unwrap(), Some(7));
}

#[test]
fn a_missing_list_of_topics_starts_a_repair_without_a_manifest() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    for path in ["/data/kseg-topics.json", "/data/kseg-manifest"] {
        disk.names().remove(path.as_ref()).unwrap();
    }
    let findings = kseg_repair::Verifier::new(&*disk).directory(ROOT.as_ref()).unwrap().findings;
    assert!(findings.iter().any(|finding| finding.path.ends_with("kseg-topics.json")), "{findings:?}");

    let store = open_repairing(&disk);
    let report = store.recovery().to_string();
    assert!(report.contains("kseg-topics.json is missing; restore it"), "{report}");
    assert_eq!(offsets(&first(&store, "jobs")), all_but(0..0));
}

#[test]
fn a_damaged_end_is_repaired_without_room_for_a_copy() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    let bytes = disk.names().read(FIRST_SEGMENT.as_ref(), u64::MAX).unwrap().unwrap();
    disk.names().replace(FIRST_SEGMENT.as_ref(), &bytes[..bytes.len() - 10]).unwrap();
    let faulty = Arc::new(Faulty::new(disk));
    faulty.report_space(Some(100_000));

    let store = builder(faulty).self_repair(true).open(ROOT).unwrap();
    assert_eq!(offsets(&first(&store, "jobs")), all_but(39..40));
    assert_eq!(lost_offsets(&store), [39]);
}

#[test]
fn a_changed_topic_id_is_restored_without_the_manifest() {
    let disk = closed_store(TopicConfig::new().partitions(2), |_| {});
    let path = Path::new(ROOT).join("jobs-0/partition.metadata");
    let original = disk.names().read(&path, u64::MAX).unwrap().unwrap();

    let mut changed = original.clone();
    changed[27] = if changed[27] == b'a' { b'c' } else { b'a' };
    disk.names().write(&path, &changed, true).unwrap();
    disk.names().remove(&Path::new(ROOT).join("kseg-manifest")).unwrap();

    assert_eq!(offsets(&first(&open_repairing(&disk), "jobs")), all_but(0..0));
    assert_eq!(disk.names().read(&path, u64::MAX).unwrap(), Some(original));
}

#[test]
fn a_changed_last_base_offset_is_found_without_the_manifest() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    flip(&disk, 39, 6);
    disk.names().remove("/data/kseg-manifest".as_ref()).unwrap();

    let jobs = first(&open_repairing(&disk), "jobs");
    assert_eq!(append(&jobs, 1), 40);
}

#[test]
fn a_segment_that_starts_with_lost_records_is_compacted() {
    let disk = closed_store(TopicConfig::new().compacted(true), |_| {});
    disk.names().remove(FIRST_SEGMENT.as_ref()).unwrap();
    let store = open_repairing(&disk);
    let jobs = first(&store, "jobs");
    append(&jobs, 20);

    store.run_maintenance().unwrap();
    assert_eq!(offsets(&jobs), [55, 56, 57, 58, 59]);
}

#[test]
fn an_older_manifest_does_not_bring_a_deleted_topic_back() {
    let disk = closed_store(TopicConfig::new(), |store| drop(first(store, "other")));
    let store = open(&disk);
    let path = Path::new("/data/kseg-manifest");
    let older = disk.names().read(path, u64::MAX).unwrap().unwrap();
    store.delete_topic("jobs").unwrap();

    let disk = killed(&disk);
    disk.names().write(path, &older, true).unwrap();
    assert_eq!(open_repairing(&disk).topics(), ["other"]);
}

#[test]
fn a_consumer_passes_a_lost_last_batch() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    edit(&*disk, FIRST_SEGMENT, 39, |bytes| bytes[VALUE..VALUE + 20].fill(0xff));
    let store = open_repairing(&disk);
    let mut consumer = store.consumer("worker", "jobs").open().unwrap();

    let batch = consumer.next_batch(100).unwrap();
    assert_eq!(batch.len(), 39);
    batch.commit_with(store.transaction()).unwrap();
    assert_eq!((consumer.lag(), first(&store, "jobs").position("worker").unwrap()), (0, Some(40)));
}

#[test]
fn a_batch_with_a_torn_base_offset_is_not_renumbered() {
    let disk = Arc::new(crate::sweep::simulated_disk());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    let jobs = first(&store, "jobs");
    jobs.append(Record::new([7; 433])).unwrap().wait().unwrap();
    append(&jobs, 2);
    store.close().unwrap();

    edit(&*disk, FIRST_SEGMENT, 1, |bytes| bytes[..9].fill(0));
    edit(&*disk, FIRST_SEGMENT, 0, |bytes| bytes.copy_from_slice(&[0; 512 - 9]));
    assert_eq!(offsets(&first(&open_repairing(&disk), "jobs")), [2]);
}

/// Returns a killed store whose log has the offsets from `start` to 7, and one batch for 3 to 6.
///
/// Unless the segment `is_claimed`, the manifest is from before the records.
fn killed_with_start(start: u64, is_claimed: bool) -> Arc<PowerLoss> {
    let manifest = Path::new("/data/kseg-manifest");
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    let jobs = first(&store, "jobs");
    append(&jobs, 1);
    let earlier = disk.names().read(manifest, u64::MAX).unwrap().unwrap();

    append(&jobs, 2);
    jobs.append_all(["a", "b", "c", "d"].map(Record::new)).unwrap().wait().unwrap();
    append(&jobs, 1);
    jobs.delete_before(start).unwrap();
    jobs.flush_to_segments().unwrap();
    store.run_maintenance().unwrap();

    let disk = killed(&disk);
    if !is_claimed {
        disk.names().write(manifest, &earlier, true).unwrap();
    }
    disk
}

#[test]
fn the_tool_restores_the_journalled_batch_that_has_the_log_start() {
    simulated(|| {
        for (is_claimed, truncate) in [(true, false), (true, true), (false, false), (false, true)] {
            for is_removed in [true, false] {
                let disk = killed_with_start(5, is_claimed);
                disk.names().write(FIRST_SEGMENT.as_ref(), &[], true).unwrap();
                if is_removed {
                    disk.names().remove(FIRST_SEGMENT.as_ref()).unwrap();
                }

                let mut repair = Repair::new(disk.clone());
                repair.truncate = truncate;
                for _ in 0..2 {
                    repair.plan(ROOT.as_ref()).unwrap().apply().unwrap();
                }

                let case = format!("claimed: {is_claimed}, truncate: {truncate}, removed: {is_removed}");
                let store = open(&disk);
                let jobs = first(&store, "jobs");
                assert_eq!(offsets(&jobs), [5, 6, 7], "{case}");
                assert_eq!(append(&jobs, 1), 8, "{case}");
            }
        }
    });
}

#[test]
fn a_lost_segment_gets_back_the_journalled_batch_that_has_the_log_start() {
    simulated(|| {
        for start in 3..=7 {
            let disk = killed_with_start(start, true);
            disk.names().remove(FIRST_SEGMENT.as_ref()).unwrap();

            let store = open_repairing(&disk);
            let jobs = first(&store, "jobs");
            assert_eq!(offsets(&jobs), Vec::from_iter(start..8), "start {start}");
            assert_eq!(append(&jobs, 1), 8, "start {start}");
        }
    });
}

#[test]
fn an_open_reports_the_first_batch_of_an_unclaimed_lost_segment() {
    simulated(|| {
        let disk = killed_with_start(5, false);
        disk.names().remove(FIRST_SEGMENT.as_ref()).unwrap();

        let store = open_repairing(&disk);
        let jobs = first(&store, "jobs");

        assert_eq!(offsets(&jobs), [7]);
        assert!(lost_offsets(&store).ends_with(&[5, 6]), "{:?}", store.losses());
        assert_eq!(append(&jobs, 1), 8);
    });
}

#[test]
fn a_store_opens_after_any_changed_bit_of_the_record_of_its_close() {
    let path = Path::new("/data/kseg-manifest");
    let closed = closed_store(TopicConfig::new(), |_| {});
    let manifest = closed.names().read(path, u64::MAX).unwrap().unwrap();
    let record = crate::shutdown::progress_frame(&manifest)..manifest.len();

    for position in crate::sample::size(record.end - 9..record.end - 8, record) {
        for bit in 0..8 {
            let disk = killed(&closed);
            let mut changed = manifest.clone();
            changed[position] ^= 1 << bit;
            disk.names().write(path, &changed, true).unwrap();

            assert_eq!(offsets(&first(&open_repairing(&disk), "jobs")), all_but(0..0), "{position}, {bit}");
        }
    }
}

#[test]
fn repairing_a_rolling_log_in_a_store_leaves_the_manifest_alone() {
    let disk = closed_store(TopicConfig::new(), |_| {});
    let names = disk.names();
    let mut segment = names.read(FIRST_SEGMENT.as_ref(), u64::MAX).unwrap().unwrap();
    segment[VALUE] ^= 1;
    names.create_dir_all("/data/app".as_ref()).unwrap();
    names.write("/data/app/00000000000000000000.log".as_ref(), &segment, true).unwrap();
    names.write("/data/app/kseg-rolling-checkpoint".as_ref(), &[], true).unwrap();
    let manifest = || names.read("/data/kseg-manifest".as_ref(), u64::MAX).unwrap();
    let before = manifest();

    let mut plan = Repair::new(disk.clone()).plan("/data/app".as_ref()).unwrap();
    plan.apply().unwrap();

    assert!(plan.steps().iter().any(|step| step.kind == StepKind::Lost), "{:?}", plan.steps());
    assert_eq!(manifest(), before);
}
