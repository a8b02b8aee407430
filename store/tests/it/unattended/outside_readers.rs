//! Readers in another process, next to a writer that does not know about the damage.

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

/// Returns a store whose journal has `count` jobs and then three other records. Changes `bits` in the frame of job 4.
fn with_damaged_frame(count: u64, byte: usize, bits: u8) -> (Arc<PowerLoss>, Store) {
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    let [jobs, other] = ["jobs", "other"].map(|topic| first(&store, topic));
    for number in 0..count {
        jobs.append(Record::new(format!("job {number}"))).unwrap().wait().unwrap();
    }
    append(&other, 3);

    change(&disk, JOURNAL, |bytes| {
        let value = bytes.windows(5).position(|text| text == b"job 4").unwrap();
        bytes[value / BLOCK * BLOCK + byte] ^= bits;
    });
    (disk, store)
}

#[test]
fn a_changed_bit_in_the_journal_stops_only_readers_of_that_frame() {
    simulated(|| {
        // The salt, the position, two bytes of the length, and the payload.
        for (count, byte) in [(8, 3), (8, 14), (8, 24), (8, 26), (8, 100), (5, 100)] {
            let (disk, store) = with_damaged_frame(count, byte, 0x40);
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
        let (disk, store) = with_damaged_frame(8, 100, 0xff);
        let other = outside(&disk, "other");
        assert_eq!(read(&other), (vec![0, 1, 2], Some(ErrorKind::ReopenRequired)));

        store.close().unwrap();
        assert_eq!(read(&other), (vec![0, 1, 2], None));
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
        }
    });
}
