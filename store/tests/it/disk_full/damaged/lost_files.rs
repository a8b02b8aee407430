//! Lost files and a damaged journal, with more journalled records than the reserve can take.

use super::*;

const JOURNAL_FILES: [&str; 2] = ["kseg-journal.0", "kseg-journal.1"];

/// A function that damages a store with 300 jobs in its segment and 120 in the journal. It returns the lost offsets.
type Harm = fn(&Disk) -> Vec<u64>;

fn shorten(path: &Path, len: usize) {
    File::options().write(true).open(path).unwrap().set_len(len as u64).unwrap();
}

impl Disk {
    /// Returns the journal file and a position in the frame whose jobs consist of `byte`.
    fn frame(&self, byte: u8) -> (PathBuf, usize) {
        let find = |name| {
            let path = self.path("store").join(name);
            let chunk = fs::read(&path).unwrap().chunks(1000).position(|chunk| chunk == [byte; 1000])?;
            Some((path, chunk * 1000))
        };
        JOURNAL_FILES.into_iter().find_map(find).unwrap()
    }

    fn damage_frame(&self, byte: u8) {
        let (path, position) = self.frame(byte);
        File::options().write(true).open(path).unwrap().write_all_at(&[99], position as u64).unwrap();
    }

    /// Truncates the first segment in the middle of a batch, and returns the offset after the remaining ones.
    fn shorten_segment(&self) -> u64 {
        let path = &self.segments()[0];
        shorten(path, 2_500_000);

        let bytes = fs::read(path).unwrap();
        kseg_format::Batches::new(&bytes).flatten().last().unwrap().next_offset().get() as u64
    }

    /// Checks that exactly the `expected` offsets are lost, also after a restart, and that the others can be deleted.
    fn assert_drains(&self, expected: &[u64], end: u64) {
        for _ in 0..2 {
            let store = self.open_full(true);
            assert_eq!(drain(&store), Vec::from_iter((0..end).filter(|offset| !expected.contains(offset))));
            assert_eq!((&*lost(&store), jobs(&store).end_offset()), (expected, end));
            store.close().unwrap();
        }
        assert_deletion_ends_the_outage(&self.open_full(true), end);
    }
}

fn check(harms: &[Harm]) {
    for (turn, disk) in Disk::each_in_place().enumerate() {
        for (index, harm) in sample(harms.iter().enumerate(), harms.len() as u64, turn) {
            println!("case {index}");
            disk.killed(|store, faulty| {
                add_jobs(store);
                // A tail that cannot be written refuses further commits, so the large one comes last.
                keep_in_journal(faulty);
                for (count, byte) in [(5, 1), (5, 2), (110, 3)] {
                    commit_jobs(store, count, byte);
                }
            });
            disk.assert_drains(&harm(&disk), 420);
        }
    }
}

#[test]
fn a_damaged_journal_needs_no_space() {
    check(&[
        |disk| {
            disk.damage_frame(2);
            (305..310).collect()
        },
        |disk| {
            disk.damage_frame(3);
            (310..420).collect()
        },
        |disk| {
            let (path, position) = disk.frame(3);
            shorten(&path, position);
            (310..420).collect()
        },
        |disk| {
            for name in JOURNAL_FILES {
                fs::remove_file(disk.path("store").join(name)).unwrap();
            }
            (300..420).collect()
        },
    ]);
}

#[test]
fn a_lost_file_with_journalled_records_needs_no_space() {
    check(&[
        |disk| {
            fs::remove_file(&disk.segments()[0]).unwrap();
            (0..300).collect()
        },
        |disk| {
            fs::remove_dir_all(disk.path("store/jobs-0")).unwrap();
            (0..300).collect()
        },
        |disk| (disk.shorten_segment()..300).collect(),
        |disk| {
            let end = disk.shorten_segment();
            disk.damage_frame(2);
            disk.damage(10, VALUE).chain(end..300).chain(305..310).collect()
        },
    ]);
}

#[test]
fn a_segment_that_is_shortened_across_restarts_needs_no_copy() {
    for disk in Disk::each_in_place() {
        // Each close leaves a producer snapshot, at which a repair starts another empty batch.
        for _ in 0..2 {
            let store = disk.open(real_backend());
            add_jobs(&store);
            store.close().unwrap();
        }
        disk.assert_drains(&Vec::from_iter(disk.shorten_segment()..600), 600);
    }
}

#[test]
fn journalled_records_of_a_lost_sealed_segment_are_given_up() {
    for disk in Disk::each_in_place() {
        disk.killed(|store, _| {
            let jobs = first(store, "jobs", TopicConfig::new().segment_bytes(1 << 20));
            commit_jobs(store, 90, 1);
            (0..3).for_each(|_| _ = put(&jobs, 900_000).unwrap());
        });
        fs::remove_file(&disk.segments()[0]).unwrap();
        disk.assert_drains(&Vec::from_iter(0..90), 93);
    }
}
