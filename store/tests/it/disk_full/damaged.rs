//! A crash, damage and a full disk together.

mod lost_files;

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use kseg_store::Health;

use super::*;
use crate::sample::points;

/// Positions in a batch.
const BASE_OFFSET: u64 = 5;
const LENGTH: u64 = 9;
const MAGIC: u64 = 16;
const VALUE: u64 = 90;

impl Disk {
    /// Creates a store on the emptied disk, and stops it after `work` as a kill would.
    fn killed(&self, work: impl FnOnce(&Store, &Faulty)) {
        self.clear();
        let _ = fs::remove_dir_all(self.path("store"));
        let faulty = Arc::new(Faulty::new(real_backend()));
        let store = self.open(faulty.clone());

        work(&store, &faulty);
        faulty.inject(Fault::on_any().always());
        store.close().unwrap_err();
    }

    fn open_full(&self, self_repair: bool) -> Store {
        self.fill();
        builder(real_backend()).self_repair(self_repair).open(self.path("store")).unwrap()
    }

    fn segments(&self) -> Vec<PathBuf> {
        let mut paths = Vec::from_iter(
            fs::read_dir(self.path("store/jobs-0")).unwrap().map(|entry| entry.unwrap().path()),
        );
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        paths.sort();
        paths
    }

    /// Changes a byte of the batch with `offset`, and returns the offsets of that batch.
    fn damage(&self, offset: u64, position: u64) -> Range<u64> {
        for path in self.segments() {
            let bytes = fs::read(&path).unwrap();
            let mut at = position;
            for batch in kseg_format::Batches::new(&bytes).map_while(|batch| batch.ok()) {
                let offsets = batch.base_offset().unwrap().get() as u64..batch.next_offset().get() as u64;
                if offsets.contains(&offset) {
                    let file = File::options().write(true).open(path).unwrap();
                    file.write_all_at(&[bytes[at as usize] ^ 4], at).unwrap();
                    return offsets;
                }
                at += batch.size() as u64;
            }
        }
        panic!("no segment has offset {offset}");
    }
}

/// Returns one in `stride` of the `cases`, or all of them in a full run. Each `turn` gets other ones.
fn sample<T: Copy>(cases: impl Iterator<Item = T>, stride: u64, turn: usize) -> impl Iterator<Item = T> {
    let cases = Vec::from_iter(cases);
    points(0..cases.len() as u64, stride).map(move |point| cases[(point as usize + turn) % cases.len()])
}

fn jobs(store: &Store) -> Partition {
    first(store, "jobs", TopicConfig::new())
}

fn add_jobs(store: &Store) {
    let jobs = jobs(store);
    (0..300).for_each(|_| drop(jobs.append(Record::new([7; 10_000])).unwrap()));
    store.flush_to_segments().unwrap();
}

/// Commits `count` jobs that consist of `byte` in one frame of the journal.
fn commit_jobs(store: &Store, count: u64, byte: u8) {
    let mut transaction = store.transaction();
    (0..count).for_each(|_| transaction.append(&jobs(store), Record::new([byte; 10_000])).unwrap());
    transaction.commit().unwrap().wait().unwrap();
}

/// Reads all jobs around any damage, saves a position after them and returns their offsets.
fn drain(store: &Store) -> Vec<u64> {
    let jobs = jobs(store);
    let mut seen = Vec::new();
    let mut reader = jobs.read_all().unwrap();
    while let Some(job) = reader.next() {
        match job {
            Ok(job) => seen.push(job.offset()),
            Err(error) => reader = jobs.read_from(error.resume_offset().ok_or(error).unwrap()).unwrap(),
        }
    }

    jobs.save_position("c", jobs.end_offset()).unwrap();
    seen
}

fn lost(store: &Store) -> Vec<u64> {
    store.losses().into_iter().flat_map(|loss| loss.offsets).collect()
}

fn assert_deletion_ends_the_outage(store: &Store, end: u64) {
    jobs(store).delete_before(end).unwrap();
    store.run_maintenance().unwrap();

    assert_eq!(put(&jobs(store), 500_000).unwrap(), end);
    assert_eq!(store.stats().state, Health::Healthy);
    store.close().unwrap();
}

#[test]
fn a_damaged_queue_that_filled_its_disk_is_drained() {
    for disk in Disk::each_in_place() {
        let mut end = 0;
        disk.killed(|store, _| {
            let jobs = first(store, "jobs", TopicConfig::new().retention(DAY));
            (0..110).for_each(|_| drop(put(&jobs, 200_000)));
            while put(&jobs, 2000).is_ok() {}
            end = jobs.end_offset();
        });
        let damaged = disk.damage(end - 20, VALUE);

        let store = disk.open_full(true);
        let mut consumer = store.consumer("c", "jobs").open().unwrap();
        let mut count = 0;
        while consumer.lag() > 0 {
            let batch = consumer.next_batch_timeout(1000, Duration::ZERO).unwrap();
            count += batch.len();
            batch.commit().unwrap();
        }

        assert!(lost(&store).iter().all(|offset| damaged.contains(offset)));
        assert_eq!(count + lost(&store).len(), end as usize);
        assert_deletion_ends_the_outage(&store, end);
    }
}

#[test]
fn damage_anywhere_is_passed_on_a_full_disk() {
    for (turn, disk) in Disk::each_in_place().enumerate() {
        let places = [0, 150, 298, 299]
            .into_iter()
            .flat_map(|offset| [BASE_OFFSET, LENGTH, MAGIC, VALUE].map(|at| (offset, at)));
        let cases = places.flat_map(|place| [(place, false), (place, true)]);
        for ((offset, position), self_repair) in sample(cases, 11, turn) {
            println!("offset {offset}, position {position}, self_repair {self_repair}");
            disk.killed(|store, faulty| {
                add_jobs(store);
                keep_in_journal(faulty);
                commit_jobs(store, 80, 7);
            });
            let mut damaged = disk.damage(offset, position);
            // The checksum shows that the records are intact.
            if self_repair && position != VALUE {
                damaged = 0..0;
            }

            for _ in 0..2 {
                let store = disk.open_full(self_repair);
                assert_eq!(store.stats().partitions[0].damaged.len(), 1);
                assert_eq!(drain(&store), Vec::from_iter((0..damaged.start).chain(damaged.end..380)));
                assert_eq!(lost(&store), Vec::from_iter(damaged.clone().filter(|_| self_repair)));
                store.close().unwrap();
            }
            assert_deletion_ends_the_outage(&disk.open_full(self_repair), 380);
        }
    }
}

#[test]
fn a_damaged_last_batch_before_zeros_is_passed_on_a_full_disk() {
    for disk in Disk::each_in_place().take(1) {
        disk.killed(|store, faulty| {
            add_jobs(store);
            keep_in_journal(faulty);
            commit_jobs(store, 80, 7);
        });
        let damaged = disk.damage(299, MAGIC);
        let file = File::options().write(true).open(disk.segments().pop().unwrap()).unwrap();
        file.set_len(file.metadata().unwrap().len() + 10_000).unwrap();
        drop(file);

        let store = disk.open_full(false);
        assert_eq!(drain(&store), Vec::from_iter((0..damaged.start).chain(damaged.end..380)));
        assert_deletion_ends_the_outage(&store, 380);
    }
}

#[test]
fn deleted_damage_needs_no_space() {
    for disk in Disk::each_in_place() {
        for self_repair in [false, true] {
            disk.killed(|store, _| {
                add_jobs(store);
                jobs(store).delete_before(50).unwrap();
            });
            disk.damage(10, VALUE);

            let store = disk.open_full(self_repair);
            assert_eq!((offsets(&jobs(&store)), lost(&store)), (Vec::from_iter(50..300), Vec::new()));
            assert_deletion_ends_the_outage(&store, 300);
        }
    }
}

#[test]
fn damage_that_recovery_has_passed_is_repaired_once_there_is_space() {
    for disk in Disk::each_in_place() {
        disk.killed(|store, _| add_jobs(store));
        let damaged = disk.damage(10, VALUE);
        let store = disk.open_full(true);
        store.run_maintenance().unwrap();
        assert_eq!(store.stats().state, Health::Degraded);

        disk.clear();
        store.run_maintenance().unwrap();
        assert_eq!((store.stats().state, lost(&store)), (Health::Healthy, Vec::from_iter(damaged)));
        store.close().unwrap();

        let backend = kseg_io_backends::StdBackend::new();
        let report = kseg_repair::Verifier::new(&backend).directory(&disk.path("store")).unwrap();
        assert!(report.findings.is_empty(), "{:?}", report.findings);
    }
}

#[test]
fn a_shortened_segment_is_repaired_from_the_reserve() {
    for disk in Disk::each_in_place() {
        disk.killed(|store, _| add_jobs(store));
        File::options().write(true).open(&disk.segments()[0]).unwrap().set_len(2_500_000).unwrap();

        let store = disk.open_full(true);
        assert_eq!([drain(&store), lost(&store)].concat(), Vec::from_iter(0..300));
        assert_deletion_ends_the_outage(&store, 300);
    }
}

#[test]
fn a_damaged_end_that_the_journal_restores_needs_no_cut_file() {
    for disk in Disk::each_in_place() {
        disk.killed(|store, faulty| {
            let mut transaction = store.transaction();
            (0..100).for_each(|_| transaction.append(&jobs(store), Record::new([7; 10_000])).unwrap());
            keep_in_journal(faulty);
            transaction.commit().unwrap().wait().unwrap();
        });
        fs::write(&disk.segments()[0], vec![9; 900_000]).unwrap();

        assert_eq!(offsets(&jobs(&disk.open_full(false))), Vec::from_iter(0..100));
    }
}

#[test]
fn a_journalled_record_of_any_size_is_deleted_after_a_restart() {
    for disk in Disk::each_in_place() {
        for kib in [100, 350, 900] {
            disk.killed(|store, faulty| {
                let mut transaction = store.transaction();
                transaction.append(&jobs(store), Record::new(vec![7; kib << 10])).unwrap();
                keep_in_journal(faulty);
                transaction.commit().unwrap().wait().unwrap();
            });

            let store = disk.open_full(false);
            assert_eq!(offsets(&jobs(&store)), [0]);
            jobs(&store).delete_before(1).unwrap();
            let outside = Store::open_read_only(disk.path("store")).unwrap().topic("jobs").unwrap();
            assert_eq!(outside.partition(0).unwrap().read_all().unwrap().count(), 0);
            store.close().unwrap();

            let store = disk.open_full(false);
            assert_eq!((jobs(&store).start_offset(), store.recovery().warnings.len()), (1, 0));
            disk.clear();
            assert_deletion_ends_the_outage(&store, 1);
        }
    }
}
