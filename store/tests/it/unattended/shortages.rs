//! A lack of space or descriptors neither looks like damage nor hides it.

use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::{Call, Fault, Faulty};
use kseg_store::{Durability, ErrorKind, Health, Result};

use super::*;
use crate::sweep::sweep_copies;
use crate::topics::{DAY, simulated};

const SEAL_FILE: &str = "/data/kseg-topics.changes";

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

/// This is the expected failure of `docs/simulation.md`.
#[test]
#[should_panic(expected = "torn writes were kept")]
fn torn_writes_on_a_full_disk_do_not_become_damage() {
    simulated(|| {
        for torn in [2, 5] {
            let crashed = with_unsynced_jobs();
            edit(&*crashed, FIRST_SEGMENT, torn, |batch| batch[4000..6000].fill(0));

            let store = open(&nearly_full(&killed(&crashed)));
            let report = store.recovery().to_string();
            assert!(report.contains("truncated"), "torn writes were kept: {report}");

            sweep_copies(&crashed, 9, |disk, point| {
                disk.cut_at(disk.calls() + point);
                drop(builder(nearly_full(&disk)).open(ROOT));

                let store = open(&killed(&disk));
                assert_eq!(offsets(&first(&store, "jobs")), Vec::from_iter(0..torn as u64), "point {point}");
                assert_eq!(store.stats().state, Health::Healthy, "point {point}");
                disk.is_off()
            });
        }
    });
}

#[test]
fn a_changed_bit_on_a_full_disk_is_not_dropped_as_a_torn_write() {
    simulated(|| {
        for damaged in [2, 5] {
            let disk = with_unsynced_jobs();
            flip(&disk, damaged, VALUE);

            let store = open(&nearly_full(&disk));
            assert!(files(&*disk, "/data/jobs-0", ".log")[0].1 > 750_000, "{}", store.recovery());
        }
    });
}

/// Runs a store whose seal does not fit. Its manifest fits only after the open if it `starts_full`.
fn run_without_seal(disk: &Arc<PowerLoss>, starts_full: bool) -> Result<()> {
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let refuse = |path: &str| {
        for call in [Call::Write, Call::Replace] {
            faulty.inject(Fault::on(call).under(path).always().error_after(5, Fault::ENOSPC));
        }
    };

    refuse(SEAL_FILE);
    if starts_full {
        refuse("/data/kseg-manifest");
    }
    let store = builder(faulty.clone()).open(ROOT)?;

    faulty.clear();
    refuse(SEAL_FILE);
    store.topic_with("jobs", TopicConfig::new().retention(2 * DAY))?;
    store.close()
}

#[test]
fn a_first_segment_that_is_lost_without_a_seal_is_not_expired() {
    simulated(|| {
        for starts_full in [false, true] {
            let closed = closed_store(rolling().retention(DAY), |_| {});
            if starts_full {
                // A shutdown without space for the manifest leaves no seal.
                closed.names().write("/data/.kafka_cleanshutdown".as_ref(), &[], true).unwrap();
            }

            sweep_copies(&closed, 2, |disk, point| {
                disk.cut_at(disk.calls() + point);
                let result = run_without_seal(&disk, starts_full);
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
