//! Readers in another process, next to a writer that does not know about the damage.

use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::{Call, Faulty};
use kseg_log::internal::inspect::Survey;
use kseg_store::{ErrorKind, ReadOnlyPartition};

use super::*;
use crate::topics::simulated;

const JOURNAL: &str = "/data/kseg-journal.0";
const START_FILE: &str = "/data/jobs-0/kseg-log-start";
const BLOCK: usize = 4096;

fn outside(disk: &Arc<PowerLoss>, topic: &str) -> ReadOnlyPartition {
    builder(disk.clone()).open_read_only(ROOT).unwrap().topic(topic).unwrap().partition(0).unwrap()
}

/// Returns the offsets before the first error, and the kind of that error.
fn read(partition: &ReadOnlyPartition) -> (Vec<u64>, Option<ErrorKind>) {
    let mut offsets = Vec::new();
    for record in partition.read_all().unwrap() {
        match record {
            Ok(record) => offsets.push(record.offset()),
            Err(error) => return (offsets, Some(error.kind())),
        }
    }
    (offsets, None)
}

fn change(disk: &PowerLoss, path: &str, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = disk.names().read(path.as_ref(), u64::MAX).unwrap().unwrap();
    edit(&mut bytes);
    disk.names().write(path.as_ref(), &bytes, true).unwrap();
}

fn frame_with(journal: &[u8], value: &[u8]) -> usize {
    journal.windows(value.len()).position(|bytes| bytes == value).unwrap() / BLOCK * BLOCK
}

/// Returns a store whose journal has `count` jobs and then three other records. Edits the frame of job 4.
fn with_damaged_frame(count: u64, edit: impl FnOnce(&mut [u8])) -> (Arc<PowerLoss>, Store) {
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    let [jobs, other] = ["jobs", "other"].map(|topic| first(&store, topic));
    for number in 0..count {
        jobs.append(Record::new(format!("job {number}"))).unwrap().wait().unwrap();
    }
    append(&other, 3);

    change(&disk, JOURNAL, |bytes| {
        let start = frame_with(bytes, b"job 4");
        edit(&mut bytes[start..][..BLOCK]);
    });
    (disk, store)
}

#[test]
fn a_changed_bit_in_the_journal_stops_only_readers_of_that_frame() {
    simulated(|| {
        // The salt, the position, two bytes of the length, and the payload.
        for (count, byte) in [(8, 3), (8, 14), (8, 24), (8, 26), (8, 100), (5, 100)] {
            let (disk, store) = with_damaged_frame(count, |frame| frame[byte] ^= 0x40);
            let jobs = outside(&disk, "jobs");

            assert_eq!(read(&jobs), (vec![0, 1, 2, 3], Some(ErrorKind::ReopenRequired)), "byte {byte}");
            assert_eq!(read(&outside(&disk, "other")), (vec![0, 1, 2], None), "byte {byte}");

            first(&store, "jobs").flush_to_segments().unwrap();
            assert_eq!(read(&jobs), (Vec::from_iter(0..count), None), "byte {byte}");
        }
    });
}

#[test]
fn an_unknown_journal_frame_is_reported_at_the_end_of_each_log() {
    simulated(|| {
        let (disk, store) = with_damaged_frame(8, |frame| frame.fill(0));
        let other = outside(&disk, "other");
        assert_eq!(read(&outside(&disk, "jobs")), (vec![0, 1, 2, 3], Some(ErrorKind::ReopenRequired)));
        assert_eq!(read(&other), (vec![0, 1, 2], Some(ErrorKind::ReopenRequired)));

        store.close().unwrap();
        assert_eq!(read(&other), (vec![0, 1, 2], None));
    });
}

#[test]
fn a_damaged_deletion_in_the_journal_revives_no_record() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        let jobs = first(&store, "jobs");
        append(&jobs, 6);
        jobs.delete_before(4).unwrap();
        jobs.append(Record::new("later")).unwrap().wait().unwrap();
        change(&disk, JOURNAL, |bytes| {
            let start = frame_with(bytes, b"later") - BLOCK;
            bytes[start + 40] ^= 1;
        });

        let error = outside(&disk, "jobs").start_offset().unwrap_err();
        assert!(
            error.to_string().contains("offset 0, because kseg-journal.0 is damaged at position"),
            "{error}"
        );
        assert!(error.to_string().contains("do not kill it"), "{error}");
        let error =
            builder(disk.clone()).open_read_only(ROOT).unwrap().backup("/copy", |_, _| {}).unwrap_err();
        assert!(error.to_string().contains("do not kill it"), "{error}");

        store.close().unwrap();
        assert_eq!(read(&outside(&disk, "jobs")), (vec![4, 5, 6], None));
    });
}

#[test]
fn deleted_records_stay_deleted_without_a_valid_start_file() {
    const HARMS: [fn(&PowerLoss); 4] = [
        |disk| change(disk, START_FILE, |bytes| bytes[53] ^= 4),
        |disk| change(disk, START_FILE, |bytes| bytes.fill(0)),
        |disk| change(disk, START_FILE, |bytes| bytes.truncate(30)),
        |disk| _ = disk.names().remove(START_FILE.as_ref()).unwrap(),
    ];
    simulated(|| {
        for (case, harm) in HARMS.iter().enumerate() {
            let disk = Arc::new(PowerLoss::new());
            let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
            let jobs = first(&store, "jobs");
            append(&jobs, 6);
            jobs.delete_before(2).unwrap();
            let earlier = outside(&disk, "jobs");
            assert_eq!(read(&earlier), (vec![2, 3, 4, 5], None));

            jobs.delete_before(4).unwrap();
            harm(&disk);

            assert_eq!(read(&earlier), (vec![4, 5], None), "case {case}");
            assert_eq!(read(&outside(&disk, "jobs")), (vec![4, 5], None), "case {case}");

            builder(disk.clone()).open_read_only(ROOT).unwrap().backup("/copy", |_, _| {}).unwrap();
            let copy = builder(disk.clone()).open("/copy").unwrap();
            assert_eq!(offsets(&first(&copy, "jobs")), [4, 5], "case {case}");
        }
    });
}

#[test]
fn a_raised_last_offset_does_not_move_the_end() {
    const LAST_OFFSET_DELTA: usize = 23;
    let disk = closed_store(TopicConfig::new(), |_| {});
    edit(&*disk, FIRST_SEGMENT, 39, |bytes| bytes[LAST_OFFSET_DELTA + 2] ^= 16);

    let jobs = outside(&disk, "jobs");

    assert_eq!(jobs.end_offset().unwrap(), 40);
    assert_eq!(read(&jobs), (Vec::from_iter(0..39), Some(ErrorKind::Corrupt)));
}

#[test]
fn a_lowered_number_of_records_does_not_move_the_end() {
    const RECORDS_COUNT: usize = 57;
    let disk = closed_store(TopicConfig::new(), |_| {});
    let store = open(&disk);
    let jobs = first(&store, "jobs");
    let mut transaction = store.transaction();
    (0..5).for_each(|_| transaction.append(&jobs, Record::new("value")).unwrap());
    transaction.commit().unwrap().wait().unwrap();
    store.close().unwrap();
    edit(&*disk, FIRST_SEGMENT, 40, |bytes| bytes[RECORDS_COUNT + 3] ^= 4);

    assert_eq!(outside(&disk, "jobs").end_offset().unwrap(), 45);
}

#[test]
fn a_writer_that_closes_during_a_poll_hides_no_record() {
    simulated(|| {
        for point in 0.. {
            let (disk, store) = with_damaged_frame(5, |frame| frame[100] ^= 0x40);
            let calls = Arc::new(AtomicU64::new(1 << 32));
            let counted = Arc::clone(&calls);
            let closing = Faulty::with_rule(disk, move |_, _, _| {
                if counted.fetch_add(1, Ordering::Relaxed) == point {
                    store.close().unwrap();
                }
                None
            });
            let reader = builder(Arc::new(closing)).open_read_only(ROOT).unwrap();
            let jobs = reader.topic("jobs").unwrap().partition(0).unwrap();

            calls.store(0, Ordering::Relaxed);
            let (offsets, error) = read(&jobs);

            assert!(offsets.len() == 5 || error.is_some(), "point {point}: {offsets:?}");
            if calls.load(Ordering::Relaxed) <= point {
                break;
            }
        }
    });
}

#[test]
fn a_get_next_to_a_writer_does_not_read_the_unindexed_batches() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(&disk);
        for _ in 0..100 {
            first(&store, "jobs").append(Record::new(vec![1; 70_000])).unwrap().wait().unwrap();
        }

        let bytes = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&bytes);
        let counting = Faulty::with_rule(disk, move |call, _, size| {
            counted.fetch_add(if call == Call::Read { size } else { 0 }, Ordering::Relaxed);
            None
        });
        let reader = builder(Arc::new(counting)).open_read_only(ROOT).unwrap();
        let jobs = reader.topic("jobs").unwrap().partition(0).unwrap();
        jobs.get(0).unwrap();

        for offset in [1, 50, 99] {
            bytes.store(0, Ordering::Relaxed);
            assert_eq!(jobs.get(offset).unwrap().unwrap().offset(), offset);
            assert!((70_000..1 << 20).contains(&bytes.load(Ordering::Relaxed)), "{offset}: {bytes:?}");
        }
    });
}

#[test]
fn a_listing_does_not_leave_out_a_damaged_last_frame() {
    simulated(|| {
        let (disk, _store) = with_damaged_frame(5, |frame| frame[100] ^= 0x40);
        let folder = Path::new("/data/jobs-0");
        let survey = Survey::new(folder, disk.clone(), disk.names().list(folder).unwrap()).unwrap();

        let error = survey.summary(&survey.segments()[0]).unwrap_err();
        assert!(error.to_string().contains("cannot read offset 4"), "{error}");
    });
}
