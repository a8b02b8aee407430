//! A lack of space or descriptors neither looks like damage nor hides it.

use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::{Call, Fault, Faulty, Loss};
use kseg_store::{Durability, ErrorKind, Health, Result};

use super::*;
use crate::sweep::sweep_copies;
use crate::topics::{DAY, simulated};

/// Wraps `disk`, so that the calls that need a descriptor fail while their `count` is in `failing`.
fn short_of_descriptors(disk: Arc<PowerLoss>, count: Arc<AtomicU64>, failing: Range<u64>) -> Arc<Faulty> {
    use Call::{List, Open, ReadFile, Replace, SyncDir, SyncFile, WriteFile};

    Arc::new(Faulty::with_rule(disk, move |call, _, _| {
        if !matches!(call, List | Open | ReadFile | Replace | SyncDir | SyncFile | WriteFile) {
            return None;
        }
        let number = count.fetch_add(1, Ordering::Relaxed);
        failing.contains(&number).then(|| Fault::on_any().error(Fault::EMFILE))
    }))
}

#[test]
fn a_transaction_after_a_roll_reports_a_lack_of_descriptors() {
    simulated(|| {
        for point in 0.. {
            let count = Arc::new(AtomicU64::new(1000));
            let disk = short_of_descriptors(Arc::new(PowerLoss::new()), count.clone(), point..1000);
            let store = builder(disk.clone()).open(ROOT).unwrap();
            store.topic_with("jobs", TopicConfig::new().segment_bytes(1 << 20)).unwrap();
            let jobs = first(&store, "jobs");
            jobs.append(Record::new(vec![1; 750_000])).unwrap().wait().unwrap();
            let commit = || {
                let mut transaction = store.transaction();
                transaction.append(&jobs, Record::new("atomic"))?;
                transaction.commit()?.wait()
            };

            count.store(0, Ordering::Relaxed);
            let plain = jobs.append(Record::new(vec![1; 300_000])).unwrap();
            let results = [commit().map(drop), plain.wait().map(drop)];
            count.store(1000, Ordering::Relaxed);

            let stored = results.iter().flatten().count();
            for error in results.into_iter().filter_map(Result::err) {
                assert_eq!(error.kind(), ErrorKind::ProcessLimit, "point {point}: {error}");
            }
            commit().unwrap();
            assert_eq!(offsets(&jobs).len(), 2 + stored, "point {point}");
            if disk.fired() == 0 {
                break;
            }
        }
    });
}

#[test]
fn a_lack_of_descriptors_during_an_open_does_not_end_retention() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        store.topic_with("jobs", TopicConfig::new().retention(DAY)).unwrap();
        let expired = Record::new("job").timestamp(std::time::UNIX_EPOCH);
        first(&store, "jobs").append(expired).unwrap().wait().unwrap();
        store.flush_to_segments().unwrap();

        for point in 0.. {
            let count = Arc::new(AtomicU64::new(0));
            let faulty = short_of_descriptors(killed(&disk), count.clone(), point..point + 1);
            let opened = builder(faulty.clone()).open(ROOT);
            count.store(point + 1, Ordering::Relaxed);

            match opened {
                Ok(store) => {
                    store.run_maintenance().unwrap();
                    assert_eq!(first(&store, "jobs").start_offset(), 1, "point {point}");
                }
                Err(error) => assert_eq!(error.kind(), ErrorKind::ProcessLimit, "point {point}: {error}"),
            }
            if faulty.fired() == 0 {
                break;
            }
        }
    });
}

#[test]
fn a_lack_of_descriptors_hides_no_journalled_record_from_a_reader() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        append(&first(&store, "jobs"), 3);
        let disk = killed(&disk);

        for call in [Call::ReadFile, Call::Open, Call::List] {
            for point in 1.. {
                let faulty = Arc::new(Faulty::new(killed(&disk)));
                let reader = kseg_log::Log::open_read_only("/data/jobs-0".as_ref(), faulty.clone()).unwrap();
                // The reader must read the list of topics again.
                let topics = Path::new("/data/kseg-topics.json");
                let contents = faulty.names().read(topics, u64::MAX).unwrap().unwrap();
                faulty.names().replace(topics, &contents).unwrap();

                faulty.inject(Fault::on(call).nth(point).always().error(Fault::EMFILE));
                match reader.log_end_offset() {
                    Ok(end) => assert_eq!(end.get(), 3, "{call:?} {point}"),
                    Err(error) => assert!(error.to_string().contains("os error 24"), "{error}"),
                }
                if faulty.fired() == 0 {
                    break;
                }
            }
        }
    });
}

/// Returns a crashed store with one durable job and five large ones that were not synced.
fn with_unsynced_jobs() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    store.topic_with("jobs", TopicConfig::new().durability(Durability::Buffered)).unwrap();
    let jobs = first(&store, "jobs");
    append(&jobs, 1);
    store.flush_to_segments().unwrap();

    for _ in 0..5 {
        jobs.append(Record::new(vec![1; 150_000])).unwrap().wait().unwrap();
    }
    killed(&disk)
}

/// Returns `disk` with too little space for a `.cut` file or a repair.
fn nearly_full(disk: &Arc<PowerLoss>) -> Arc<PowerLoss> {
    disk.set_capacity(Some(disk.used_space() + 16_000));
    disk.clone()
}

fn contents(disk: &PowerLoss, path: &str) -> Option<Vec<u8>> {
    disk.names().read(path.as_ref(), u64::MAX).unwrap()
}

/// Returns the bytes of the first segment and of its `.cut` files, without the zeros at the end.
fn preserved_bytes(disk: &PowerLoss) -> Vec<u8> {
    let mut bytes = contents(disk, FIRST_SEGMENT).unwrap();
    let start = bytes.len();

    for suffix in ["cut", "cut.1"] {
        let saved = contents(disk, &format!("{FIRST_SEGMENT}.{suffix}")).unwrap_or_default();
        bytes.resize(bytes.len().max(start + saved.len()), 0);
        bytes[start..].iter_mut().zip(saved).for_each(|(byte, saved)| *byte |= saved);
    }

    bytes.truncate(bytes.iter().rposition(|&byte| byte != 0).unwrap() + 1);
    bytes
}

fn with_torn_job(offset: usize) -> Arc<PowerLoss> {
    let crashed = with_unsynced_jobs();
    edit(&*crashed, FIRST_SEGMENT, offset, |batch| batch[4000..6000].fill(0));
    crashed.names().sync_file(FIRST_SEGMENT.as_ref()).unwrap();
    crashed
}

#[test]
fn torn_writes_on_a_full_disk_do_not_become_damage() {
    simulated(|| {
        for torn in [2, 5] {
            let crashed = with_torn_job(torn);
            let expected = preserved_bytes(&crashed);

            let store = open(&nearly_full(&killed(&crashed)));
            let report = store.recovery().to_string();
            assert!(report.contains("truncated") && report.contains(".log.cut"), "{report}");

            sweep_copies(&crashed, 9, |disk, point| {
                disk.cut_at(disk.calls() + point);
                drop(builder(nearly_full(&disk)).open(ROOT));

                for restarted in [killed(&disk), Arc::new(disk.after(Loss::Random(point)))] {
                    let store = open(&restarted);
                    let jobs = offsets(&first(&store, "jobs"));
                    assert_eq!(jobs, Vec::from_iter(0..torn as u64), "point {point}");
                    assert_eq!(store.stats().state, Health::Healthy, "point {point}");
                    assert!(preserved_bytes(&restarted) == expected, "point {point}");
                }
                disk.is_off()
            });
        }
    });
}

#[test]
fn a_stopped_move_of_torn_writes_keeps_every_byte() {
    simulated(|| {
        let crashed = with_torn_job(2);
        let expected = preserved_bytes(&crashed);
        let cut_file = format!("{FIRST_SEGMENT}.cut");

        for (pieces, has_rolled) in
            [0, 1, 3, 6, 8].into_iter().flat_map(|count| [(count, false), (count, true)])
        {
            let disk = killed(&crashed);
            if has_rolled {
                disk.names().write(FIRST_SEGMENT.replace("0.log", "6.log").as_ref(), &[], true).unwrap();
            }
            let written = AtomicU64::new(0);
            let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
                let is_piece = call == Call::Write && path.to_string_lossy().contains(".log.cut");
                let is_refused = is_piece && written.fetch_add(1, Ordering::Relaxed) >= pieces;
                is_refused.then(|| Fault::on_any().error(Fault::ENOSPC))
            });
            disk.set_capacity(Some(disk.used_space() + 100_000));

            let store = builder(Arc::new(faulty)).open(ROOT).unwrap();
            let report = store.recovery().to_string();
            assert!(report.contains("kept the invalid data"), "{pieces}: {report}");
            assert_eq!(report.contains(&cut_file), pieces > 0, "{pieces}: {report}");

            let mut bytes = contents(&disk, FIRST_SEGMENT).unwrap();
            bytes.extend(
                contents(&disk, &cut_file).unwrap_or_default().into_iter().skip_while(|&byte| byte == 0),
            );
            assert!(bytes.starts_with(&expected), "{pieces}: {report}");

            let jobs = first(&store, "jobs");
            assert!(jobs.get(1).unwrap().is_some());
            jobs.delete_before(jobs.end_offset()).unwrap();
        }
    });
}

#[test]
fn many_torn_partitions_share_the_last_free_space() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        let config = TopicConfig::new().durability(Durability::Buffered).partitions(12);
        let jobs = store.topic_with("jobs", config).unwrap();
        for index in (0..12).flat_map(|index| [index; 2]) {
            jobs.partition(index).unwrap().append(Record::new(vec![1; 150_000])).unwrap().wait().unwrap();
        }

        let disk = killed(&disk);
        for index in 0..12 {
            let segment = FIRST_SEGMENT.replace("jobs-0", &format!("jobs-{index}"));
            edit(&*disk, &segment, 0, |batch| batch[4000..6000].fill(0));
        }
        disk.set_capacity(Some(disk.used_space() + 400_000));

        let store = open(&disk);
        assert_eq!(store.stats().state, Health::Healthy);
        assert_eq!(store.recovery().to_string().matches("; saved to").count(), 12);
    });
}

#[test]
fn a_changed_bit_on_a_full_disk_is_not_dropped_as_a_torn_write() {
    simulated(|| {
        // Intact batches show that the first is damage. The last batch is truncated and saved, as on a disk with room.
        for (damaged, cut_files) in [(2, 0), (5, 1)] {
            let disk = with_unsynced_jobs();
            flip(&disk, damaged, VALUE);
            let expected = preserved_bytes(&disk);

            let store = open(&nearly_full(&disk));
            assert_eq!(files(&*disk, "/data/jobs-0", ".cut").len(), cut_files, "{}", store.recovery());
            assert!(preserved_bytes(&disk) == expected);
        }
    });
}

/// Changes a setting of a store. Its manifest fits only after the open if it `starts_full`.
fn run_with_change(disk: &Arc<PowerLoss>, starts_full: bool) -> Result<()> {
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let refuse = |path: &str| {
        for call in [Call::Write, Call::Replace] {
            faulty.inject(Fault::on(call).under(path).always().error_after(5, Fault::ENOSPC));
        }
    };

    if starts_full {
        refuse("/data/kseg-manifest");
    }
    let store = builder(faulty.clone()).open(ROOT)?;

    faulty.clear();
    store.topic_with("jobs", TopicConfig::new().retention(2 * DAY))?;
    store.close()
}

#[test]
fn a_first_segment_that_is_lost_after_a_full_disk_is_not_expired() {
    simulated(|| {
        for starts_full in [false, true] {
            let closed = closed_store(rolling().retention(DAY), |_| {});
            if starts_full {
                // The open must then void the claims.
                crate::shutdown::ignore_manifest(&*closed, ROOT);
            }

            sweep_copies(&closed, 2, |disk, point| {
                disk.cut_at(disk.calls() + point);
                let result = run_with_change(&disk, starts_full);
                assert!(result.is_ok() || disk.is_off(), "{result:?}");

                for loss in [Loss::Nothing, Loss::Everything] {
                    let crashed = Arc::new(disk.after(loss));
                    remove_segment(&crashed, 0);
                    let error = open(&crashed).topic("jobs").err();
                    assert_eq!(
                        error.map(|error| error.kind()),
                        Some(ErrorKind::Corrupt),
                        "point {point}, {loss:?}"
                    );
                }
                disk.is_off()
            });
        }
    });
}

#[test]
fn a_torn_tail_that_the_journal_has_is_not_moved_in_pieces() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        store.topic_with("jobs", TopicConfig::new().retention(DAY)).unwrap();
        // A tail of 256 KiB is written to its segment without a sync.
        for _ in 0..30 {
            first(&store, "jobs").append(Record::new(vec![1; 10_000])).unwrap().wait().unwrap();
        }
        kseg_io_backends::internal::env::sleep(Duration::from_millis(10));
        let disk = killed(&disk);
        edit(&*disk, FIRST_SEGMENT, 0, |batch| batch[4000..6000].fill(0));

        let size = files(&*disk, "/data/jobs-0", ".log")[0].1;
        let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
            if call == Call::Write && path.to_string_lossy().contains(".log.cut") {
                assert_eq!(files(&*disk, "/data/jobs-0", ".log")[0].1, size, "a piece was moved");
            }
            None
        });
        faulty.report_space(Some(400_000));

        let store = builder(Arc::new(faulty)).open(ROOT).unwrap();
        assert_eq!(offsets(&first(&store, "jobs")), Vec::from_iter(0..30));
        assert_eq!(store.recovery().to_string(), "");
    });
}

#[test]
fn a_journal_that_cannot_be_freed_does_not_stop_a_new_topic() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        for topic in ["jobs", "old"] {
            append(&first(&store, topic), 3);
        }

        let faulty = Arc::new(Faulty::new(killed(&disk)));
        for segment in [FIRST_SEGMENT.to_owned(), FIRST_SEGMENT.replace("jobs", "old")] {
            faulty.inject(Fault::on(Call::Write).under(segment).always().error(Fault::ENOSPC));
        }
        let store = builder(faulty).open(ROOT).unwrap();
        store.delete_topic("old").unwrap();

        assert_eq!(first(&store, "new").end_offset(), 0);
        assert_eq!(offsets(&first(&store, "jobs")), [0, 1, 2]);
    });
}

#[test]
fn a_repaired_store_opens_although_its_journal_does_not_fit() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        let jobs = first(&store, "jobs");
        append(&jobs, 5);
        jobs.flush_to_segments().unwrap();
        let flushed = disk.names().read(FIRST_SEGMENT.as_ref(), u64::MAX).unwrap().unwrap();
        append(&jobs, 35);

        let disk = killed(&disk);
        disk.names().write(FIRST_SEGMENT.as_ref(), &flushed, true).unwrap();
        disk.names().write("/data/kseg-config.json".as_ref(), b"damaged", true).unwrap();
        let full = Faulty::with_rule(disk, |call, path, _| {
            let is_append = call == Call::Write && path == Path::new(FIRST_SEGMENT);
            is_append.then(|| Fault::on_any().error(Fault::ENOSPC))
        });

        let store = builder(Arc::new(full)).self_repair(true).open(ROOT).unwrap();
        assert_eq!(offsets(&first(&store, "jobs")), all_but(0..0));
        assert_eq!(store.losses(), []);

        let warnings = &store.recovery().warnings;
        assert!(warnings.iter().any(|warning| warning.starts_with("/data/jobs-0: restore")), "{warnings:?}");
        assert!(warnings.iter().any(|warning| warning.starts_with("the repair stopped")), "{warnings:?}");
    });
}

#[test]
fn a_repair_that_does_not_fit_hides_no_unrelated_error_of_the_open() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        append(&first(&store, "jobs"), 40);
        store.close().unwrap();

        disk.names().write("/data/kseg-config.json".as_ref(), b"damaged", true).unwrap();

        for (read_error, expected) in
            [(None, ErrorKind::DiskFull), (Some(Fault::EMFILE), ErrorKind::ProcessLimit)]
        {
            let refusals = AtomicU64::new(0);
            let full = Faulty::with_rule(disk.clone(), move |call, path, _| {
                let is_change = matches!(call, Call::Write | Call::WriteFile | Call::Replace | Call::Rename);
                if is_change && path.to_string_lossy().contains("kseg-config.json") {
                    refusals.fetch_add(1, Ordering::Relaxed);
                    return Some(Fault::on_any().error(Fault::ENOSPC));
                }

                let is_second_open = refusals.load(Ordering::Relaxed) > 0 && path.ends_with("kseg-manifest");
                read_error.filter(|_| is_second_open).map(|number| Fault::on_any().error(number))
            });

            let error = builder(Arc::new(full)).self_repair(true).open(ROOT).unwrap_err();
            assert_eq!(error.kind(), expected, "{error}");
        }

        let store = builder(disk).self_repair(true).open(ROOT).unwrap();
        assert_eq!(offsets(&first(&store, "jobs")), all_but(0..0));
    });
}
