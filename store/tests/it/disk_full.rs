//! File systems that are really full. Mounting them needs root.

mod damaged;
mod positions;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use futures::executor::block_on;
use kseg_io_backends::{Backend, Cache, Call, Fault, Faulty, Loss, Moment, PowerLoss, Watched};
use kseg_store::{ErrorKind, Partition, Record, Result, Store, TopicConfig};

use crate::own_process::passed_in_own_process;
use crate::real_files;
use crate::real_store::available_backend;
use crate::sample::{some, some_available};
use crate::signals::densely_indexed;
use crate::skip::skip;
use crate::sweep::sweep;
use crate::topics::{DAY, append, builder, first, offsets};

const MIB: u64 = 1 << 20;

/// A small file system, and a file in it that stands for another process.
struct Disk {
    dir: tempfile::TempDir,
    /// Whether a roll needs a free block, which a [contended](Self::contended) backend never finds. XFS stores about eight
    /// names in a folder's inode, where ext4 starts with a whole block.
    rolls_need_space: bool,
    ballast: Mutex<Option<File>>,
}

impl Disk {
    /// Returns a new disk in the test's own process. In the shared process, runs that one and returns `None`.
    ///
    /// A child that another test starts holds all open files until its `exec`, so a deletion would free no space yet.
    fn mount(kind: &str, mib: u64) -> Option<Arc<Disk>> {
        if passed_in_own_process() {
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let script = match kind {
            "ext4" => format!(
                "truncate -s {mib}M image && mkfs.ext4 -q -b 4096 -m 0 -N 1024 image && mount -o loop image disk"
            ),
            // XFS and btrfs have a minimum size, so a file takes the excess.
            "xfs" => format!(
                "truncate -s 320M image && mkfs.xfs -q -i maxpct=1 image && mount -o loop image disk && \
                 fallocate -l $(($(stat -f -c '%a * %S' disk) - {mib} * {MIB})) disk/excess"
            ),
            "btrfs" => format!(
                "truncate -s 256M image && mkfs.btrfs -q image && mount -o loop image disk && \
                 fallocate -l $(($(stat -f -c '%a * %S' disk) - {mib} * {MIB})) disk/excess"
            ),
            _ => format!("mount -t tmpfs -o size={mib}m,nr_inodes=1024 tmpfs disk"),
        };
        fs::create_dir(dir.path().join("disk")).unwrap();
        let output = Command::new("sh").args(["-c", &script]).current_dir(&dir).output().unwrap();
        if !output.status.success() {
            skip(kind, String::from_utf8_lossy(&output.stderr));
            return None;
        }
        println!("mounted {kind}");
        let disk = Disk { dir, rolls_need_space: matches!(kind, "xfs" | "btrfs"), ballast: Mutex::new(None) };
        disk.clear();
        Some(Arc::new(disk))
    }

    fn each() -> impl Iterator<Item = Arc<Disk>> {
        Disk::each_of(&["ext4", "xfs", "btrfs", "tmpfs"])
    }

    /// Leaves out btrfs, which needs free space to overwrite a block, and has no fixed number of inodes.
    fn each_in_place() -> impl Iterator<Item = Arc<Disk>> {
        Disk::each_of(&["ext4", "xfs", "tmpfs"])
    }

    fn each_of(kinds: &'static [&str]) -> impl Iterator<Item = Arc<Disk>> {
        let kinds = kinds.iter().filter(|&&kind| kind != "tmpfs" || works_on_tmpfs());
        let kinds = kinds.filter(|&&kind| kind != "btrfs" || works_on_full_btrfs());
        some_available(1, kinds, |kind| Disk::mount(kind, 32))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("disk").join(name)
    }

    /// Takes every free block.
    fn fill(&self) {
        let mut ballast = self.ballast.lock().unwrap();
        // A refused write is slow on XFS.
        if ballast.as_mut().unwrap().write_all(&[1; 4096]).is_err() {
            return;
        }
        for size in [64 << 10, 4096] {
            while ballast.as_mut().unwrap().write_all(&[1; 64 << 10][..size]).is_ok() {}
        }
    }

    /// Commits the file system's transaction. btrfs reports new blocks as free until then, for up to 30 seconds.
    fn update_free_space(&self) {
        assert!(Command::new("sync").arg("-f").arg(self.path("")).status().unwrap().success());
    }

    /// Takes every free inode.
    fn exhaust_inodes(&self) {
        let taken = fs::read_dir(self.path("other")).unwrap().count();
        assert!((taken..10_000).any(|n| File::create(self.path(&format!("other/{n}"))).is_err()));
    }

    /// Gives back everything that the other process has taken.
    fn clear(&self) {
        let mut ballast = self.ballast.lock().unwrap();
        // XFS frees the blocks of a removed file in the background.
        if let Some(file) = ballast.take() {
            file.set_len(0).unwrap();
        }
        let _ = fs::remove_dir_all(self.path("other"));
        fs::create_dir(self.path("other")).unwrap();
        *ballast = Some(File::create(self.path("other/ballast")).unwrap());
        self.update_free_space();
    }

    fn open(&self, backend: Arc<dyn Backend>) -> Store {
        builder(backend).open(self.path("store")).unwrap()
    }

    /// Returns a backend that fills the disk before each call, once it has made the number of calls in the counter.
    fn contended(self: &Arc<Self>, calls: u64) -> (Arc<dyn Backend>, Arc<AtomicU64>) {
        let (disk, left) = (self.clone(), Arc::new(AtomicU64::new(calls)));
        let counter = left.clone();
        let watched = Watched::new(real_backend(), move |moment, _, _| {
            if moment == Moment::Before
                && left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_err()
            {
                disk.fill();
            }
        });
        (Arc::new(watched), counter)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.path("")).status();
    }
}

fn real_backend() -> Arc<dyn Backend> {
    real_files::backend_or("std,zeroed=auto")
}

/// Returns whether the selected backend uses the page cache, as tmpfs requires.
fn works_on_tmpfs() -> bool {
    real_files::selected().cache == Cache::Buffered
}

/// Returns whether the selected backend writes an append before it accepts it, with ordinary calls.
///
/// `mmap` refuses btrfs. `uring` and `+direct` are expected to fail there, because btrfs keeps no space for their queued bytes.
fn works_on_full_btrfs() -> bool {
    let selected = real_files::selected();
    let works = selected.engine == kseg_io_backends::Engine::Std && selected.cache == Cache::Buffered;
    if !works {
        println!("left out btrfs, on which this backend cannot handle a full disk");
    }
    works
}

/// Returns the allocated bytes of the files under `path`.
pub(crate) fn used(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| used(&entry.unwrap().path())).sum(),
        Err(_) => path.metadata().unwrap().blocks() * 512,
    }
}

fn put(partition: &Partition, bytes: usize) -> Result<u64> {
    partition.append(Record::new(vec![b'x'; bytes]))?.wait()
}

/// Keeps records out of their segments, so that no checkpoint can come before the disk is full.
pub(crate) fn keep_in_journal(faulty: &Faulty) {
    for call in [Call::Write, Call::Reserve] {
        faulty.inject(Fault::on(call).role("log").always().error(Fault::ENOSPC));
    }
}

/// Appends until even a small record is refused.
fn fill_with_records(partition: &Partition) {
    for size in [256 << 10, 4096, 500] {
        while put(partition, size).is_ok() {}
    }
}

#[test]
fn a_consumer_drains_and_deletes_the_topic_that_filled_the_disk() {
    for disk in Disk::each() {
        let store = disk.open(real_backend());
        let keep = first(&store, "keep", TopicConfig::new());
        append(&keep, 0);
        let big = first(&store, "big", TopicConfig::new().partitions(4));
        fill_with_records(&big);
        store.topic("new").unwrap_err();
        for record in big.read_all().unwrap() {
            big.save_position("c", record.unwrap().offset() + 1).unwrap();
        }
        let end = big.end_offset();
        store.close().unwrap();

        let store = disk.open(real_backend());
        assert!(store.recovery().clean_shutdown);
        assert_eq!(store.topics(), ["big", "keep"]);
        assert_eq!(first(&store, "big", TopicConfig::new()).position("c").unwrap(), Some(end));
        store.delete_topic("big").unwrap();
        assert_eq!(used(store.path()) / MIB, 0);
        assert_eq!(put(&first(&store, "keep", TopicConfig::new()), 500_000).unwrap(), 1);
        store.close().unwrap();
    }
}

#[test]
fn a_store_is_drained_after_another_file_has_filled_the_disk() {
    // Other tools and earlier releases remove the lock file.
    let endings = ["closed", "closed without a lock file", "killed"];
    for (disk, ending) in some(1, Disk::each().flat_map(|disk| endings.map(|ending| (disk.clone(), ending))))
    {
        disk.clear();
        let faulty = Arc::new(Faulty::new(real_backend()));
        let store = disk.open(faulty.clone());
        let jobs = first(&store, "jobs", TopicConfig::new());
        (0..20).for_each(|_| _ = put(&jobs, 100_000).unwrap());
        disk.fill();
        fill_with_records(&jobs);
        let end = jobs.end_offset();

        if ending == "killed" {
            faulty.inject(Fault::on_any().always());
        }
        assert_eq!(store.close().is_err(), ending == "killed");
        drop((jobs, store));
        if ending == "closed without a lock file" {
            fs::remove_file(disk.path("store/.lock")).unwrap();
        }

        // Restarts must not use up the reserve.
        for _ in 0..5 {
            disk.fill();
            disk.open(real_backend()).close().expect(ending);
        }

        disk.fill();
        let store = disk.open(real_backend());
        let jobs = first(&store, "jobs", TopicConfig::new());
        assert_eq!(offsets(&jobs), Vec::from_iter(0..end), "{ending}");
        disk.fill();
        jobs.save_position("c", end).expect(ending);
        disk.fill();
        jobs.delete_before(end).expect(ending);
        assert_eq!(put(&jobs, 100_000).expect(ending), end);
        disk.fill();
        store.delete_topic("jobs").expect(ending);
        disk.fill();
        store.close().expect(ending);
    }
}

#[test]
fn a_closed_store_restores_the_blocks_that_its_spares_have_lost() {
    let dir = tempfile::tempdir().unwrap();
    let run = || builder(real_backend()).open(dir.path()).unwrap().close().unwrap();
    run();
    let spare = dir.path().join(".kseg-reserve-0");
    let blocks = || fs::metadata(&spare).unwrap().blocks();
    let complete = blocks();

    // A power loss can keep the name without the blocks.
    fs::File::create(&spare).unwrap();
    assert!(blocks() < complete);
    run();

    assert_eq!(blocks(), complete);
}

#[test]
fn many_restarts_leave_enough_of_the_reserve_for_a_deletion() {
    for (disk, crashes) in
        some(1, [false, true].into_iter().flat_map(|crashes| Disk::each().map(move |disk| (disk, crashes))))
    {
        let store = disk.open(real_backend());
        let jobs = first(&store, "jobs", TopicConfig::new());
        (0..20).for_each(|_| _ = put(&jobs, 100_000).unwrap());
        append(&first(&store, "lost", TopicConfig::new()), 0);
        store.close().unwrap();
        drop((jobs, store));

        // More restarts than the reserve has files.
        for restart in 0..48 {
            disk.fill();
            let faulty = Arc::new(Faulty::new(real_backend()));
            let store = disk.open(faulty.clone());
            let jobs = first(&store, "jobs", TopicConfig::new());
            jobs.save_position("c", restart % 20).unwrap();
            // Too little to free space.
            jobs.delete_before(restart / 6).unwrap();
            store.run_maintenance().unwrap();
            if crashes {
                faulty.inject(Fault::on_any().always());
            }
            assert_eq!(store.close().is_err(), crashes);
        }

        fs::remove_dir_all(disk.path("store/lost-0")).unwrap();
        disk.fill();
        let store = disk.open(real_backend());
        assert_eq!(store.topic("lost").unwrap_err().kind(), ErrorKind::Corrupt);
        let jobs = first(&store, "jobs", TopicConfig::new());
        assert_eq!((offsets(&jobs), jobs.position("c").unwrap()), (Vec::from_iter(7..20), Some(7)));
        jobs.delete_before(20).unwrap();
        assert_eq!(put(&jobs, 100_000).unwrap(), 20);
    }
}

#[test]
fn a_deletion_passes_more_journalled_records_than_the_reserve_holds() {
    for (disk, restarts) in
        [false, true].into_iter().flat_map(|restarts| Disk::each().map(move |disk| (disk, restarts)))
    {
        let faulty = Arc::new(Faulty::new(real_backend()));
        let mut store = disk.open(faulty.clone());
        let mut jobs = first(&store, "jobs", TopicConfig::new());
        let mut transaction = store.transaction();
        (0..150).for_each(|_| transaction.append(&jobs, Record::new([7; 10_000])).unwrap());
        keep_in_journal(&faulty);
        transaction.commit().unwrap().wait().unwrap();
        disk.fill();
        faulty.clear();
        if restarts {
            store.close().unwrap();
            disk.fill();
            store = disk.open(real_backend());
            jobs = first(&store, "jobs", TopicConfig::new());
        }
        assert!(store.stats().write_buffer_bytes > MIB);

        jobs.delete_before(140).unwrap();
        jobs.save_position("c", 140).unwrap();
        store.close().unwrap();

        disk.fill();
        let store = disk.open(real_backend());
        assert_eq!(offsets(&first(&store, "jobs", TopicConfig::new())), Vec::from_iter(140..150));
        store.delete_topic("jobs").unwrap();
        store.close().unwrap();
    }
}

#[test]
fn journalled_records_of_many_partitions_are_deleted_without_the_reserve() {
    for disk in Disk::each() {
        let faulty = Arc::new(Faulty::new(real_backend()));
        let store = disk.open(faulty.clone());
        let partitions = store.topic_with("t", TopicConfig::new().partitions(30)).unwrap().partitions();
        // The journal keeps the blocks that these commits have used.
        (0..100).for_each(|_| _ = put(&first(&store, "earlier", TopicConfig::new()), 40_000).unwrap());
        store.flush_to_segments().unwrap();
        keep_in_journal(&faulty);
        let mut transaction = store.transaction();
        for partition in &partitions {
            (0..30).for_each(|_| transaction.append(partition, Record::new([7; 1000])).unwrap());
        }
        transaction.commit().unwrap().wait().unwrap();
        disk.fill();
        faulty.clear();

        partitions.iter().for_each(|partition| partition.delete_before(28).unwrap());
        store.close().unwrap();

        disk.fill();
        let store = disk.open(real_backend());
        let partitions = store.topic("t").unwrap().partitions();
        assert_eq!(Vec::from_iter(partitions.iter().map(offsets)), [[28, 29]; 30]);
        store.delete_topic("earlier").unwrap();
        assert_eq!(put(&partitions[0], 10).unwrap(), 30);
    }
}

#[test]
fn a_deletion_that_cannot_free_space_leaves_enough_for_one_that_can() {
    for disk in Disk::each() {
        let faulty = Arc::new(Faulty::new(real_backend()));
        let store = disk.open(faulty.clone());
        let big = first(&store, "big", TopicConfig::new());
        (0..8).for_each(|_| _ = put(&big, 500_000).unwrap());
        let table = first(&store, "table", TopicConfig::new().compacted(true).retention(DAY));
        keep_in_journal(&faulty);
        let mut transaction = store.transaction();
        (0..150).for_each(|_| transaction.append(&table, Record::new([7; 10_000]).key("key")).unwrap());
        transaction.commit().unwrap().wait().unwrap();
        store.close().unwrap();

        disk.fill();
        let store = disk.open(real_backend());
        first(&store, "table", TopicConfig::new()).delete_before(149).unwrap();
        store.close().unwrap();

        disk.fill();
        let store = disk.open(real_backend());
        first(&store, "big", TopicConfig::new()).delete_before(8).unwrap();
        let table = first(&store, "table", TopicConfig::new());
        assert_eq!(offsets(&table), [149]);
    }
}

#[test]
fn positions_are_saved_while_another_process_takes_all_space() {
    for disk in Disk::each_in_place() {
        let (backend, calls) = disk.contended(u64::MAX);
        let store = disk.open(backend.clone());
        let partition = first(&store, "t", TopicConfig::new());
        (0..3).for_each(|_| append(&partition, 0));
        calls.store(0, Ordering::SeqCst);
        for n in 0..2000 {
            let name = format!("consumer {}", n % 200);
            match n % 7 {
                0 => block_on(partition.save_position_async(&name, n / 600)).unwrap(),
                _ => partition.save_position(&name, n / 600).unwrap(),
            }
            assert_eq!(partition.position(&name).unwrap(), Some(n / 600));
        }
        store.close().unwrap();

        for has_space in [false, true, true] {
            if has_space {
                disk.clear();
            }
            let store = disk.open(if has_space { real_backend() } else { backend.clone() });
            assert_eq!(first(&store, "t", TopicConfig::new()).position("consumer 9").unwrap(), Some(3));
            assert_eq!(disk.path("store/kseg-positions.1").metadata().unwrap().len() == 0, has_space);
            store.close().unwrap();
        }
    }
}

#[test]
fn many_partitions_expire_while_another_process_takes_all_space() {
    for disk in Disk::each() {
        let (backend, calls) = disk.contended(u64::MAX);
        let store = disk.open(backend.clone());
        let topic = store.topic_with("t", TopicConfig::new().partitions(60)).unwrap();
        topic.partitions().iter().for_each(|partition| append(partition, 2));
        topic.partitions().iter().for_each(|partition| partition.flush_to_segments().unwrap());
        // Otherwise, the other process takes the space only between the steps.
        if !disk.rolls_need_space {
            calls.store(0, Ordering::SeqCst);
        }

        disk.fill();
        store.topic_with("t", TopicConfig::new().retention(DAY)).unwrap();
        store.run_maintenance().unwrap();
        assert!(topic.partitions().iter().all(|partition| partition.start_offset() == 1));
        disk.fill();
        store.close().unwrap();

        disk.fill();
        let store = disk.open(backend);
        // On XFS, each new file needs far more space than it keeps, so the shutdown may leave its work to recovery.
        assert!(store.recovery().clean_shutdown || disk.rolls_need_space);
        disk.fill();
        store.delete_topic("t").unwrap();
        assert!(!disk.path("store/t-59").exists());
        store.close().unwrap();
    }
}

#[test]
fn records_that_wait_in_the_journal_are_read_and_deleted_on_a_full_disk() {
    for (disk, crashes) in
        some(1, [false, true].into_iter().flat_map(|crashes| Disk::each().map(move |disk| (disk, crashes))))
    {
        let faulty = Arc::new(Faulty::new(real_backend()));
        let store = disk.open(faulty.clone());
        let partitions = store.topic_with("t", TopicConfig::new().partitions(3)).unwrap().partitions();
        (0..4).for_each(|_| _ = put(&partitions[0], 500_000).unwrap());
        // The first run uses the segment. The third closes it, which releases its preallocated space.
        (0..3).for_each(|_| store.run_maintenance().unwrap());
        keep_in_journal(&faulty);
        let acks =
            partitions.iter().flat_map(|one| (0..4).map(|_| one.append(Record::new([7; 9000])).unwrap()));
        Vec::from_iter(acks).into_iter().for_each(|ack| _ = ack.wait().unwrap());
        disk.fill();
        // The faults stay, because the shutdown can release enough preallocated space for a checkpoint.
        if crashes {
            faulty.clear();
            faulty.inject(Fault::on_any().always());
        }
        assert_eq!(store.close().is_err(), crashes);
        drop((partitions, store));

        disk.fill();
        let store = disk.open(real_backend());
        let partitions = store.topic("t").unwrap().partitions();
        assert_eq!(Vec::from_iter(partitions.iter().map(|one| offsets(one).len())), [8, 4, 4]);
        let journal_len = || {
            ["0", "1"].map(|file| disk.path(&format!("store/kseg-journal.{file}")).metadata().unwrap().len())
        };
        assert!(journal_len() != [4096; 2] && put(&partitions[1], 10).is_err());
        partitions[1].save_position("c", 4).unwrap();
        partitions[0].delete_before(7).unwrap();
        assert_eq!(offsets(&partitions[0]), [7]);
        store.run_maintenance().unwrap();
        assert_eq!(put(&partitions[1], 10).unwrap(), 4);
        store.close().unwrap();
        assert_eq!(journal_len(), [4096; 2]);
    }
}

#[test]
fn an_unfinished_topic_keeps_no_other_closed() {
    let disk = Arc::new(PowerLoss::new());
    let cutting = Arc::clone(&disk);
    let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
        if call == Call::CreateDir && path.ends_with("new-2") {
            cutting.cut_at(0);
        }
        None
    });
    let store = Store::builder().custom_backend(Arc::new(faulty)).open("/data").unwrap();
    put(&store.topic("orders").unwrap().partition(0).unwrap(), 100).unwrap();
    store.topic_with("new", TopicConfig::new().partitions(60)).unwrap_err();

    let disk = Arc::new(disk.after(Loss::Nothing));
    disk.set_inode_limit(Some(disk.used_inodes()));
    let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
    let orders = store.topic("orders").unwrap().partition(0).unwrap();
    assert_eq!(orders.read_all().unwrap().count(), 1);
    orders.save_position("reader", 1).unwrap();
    orders.delete_before(1).unwrap();
    assert_eq!(store.topic("new").unwrap_err().kind(), ErrorKind::DiskFull);

    disk.set_inode_limit(None);
    assert_eq!(put(&store.topic("new").unwrap().partition(59).unwrap(), 100).unwrap(), 0);
}

#[test]
fn a_store_gets_the_space_of_a_logs_deleted_files() {
    // Other tests have waiting files on the same disk.
    if passed_in_own_process() {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let faulty = Arc::new(Faulty::new(real_backend()));
    faulty.report_space(Some(1 << 30));
    let store = Store::builder().custom_backend(faulty.clone()).open(data.path().join("store")).unwrap();
    let orders = store.topic("orders").unwrap().partition(0).unwrap();

    let options = kseg_log::OpenOptions::new(faulty.clone());
    let log = kseg_log::Log::open_unreplicated(data.path().join("idle-0"), options).unwrap();
    log.append_record(None, Some(b"value")).unwrap();
    log.roll(None).unwrap();
    log.sync().unwrap();
    log.delete_records_before(None).unwrap();
    log.delete_old_segments().unwrap();
    let waiting = log.dir().join("00000000000000000000.log.deleted");
    assert!(waiting.exists());

    faulty.inject(Fault::on(Call::Write).role("log").error(Fault::ENOSPC));
    assert_eq!(put(&orders, 100_000).unwrap(), 0);
    assert_eq!((faulty.fired(), waiting.exists()), (1, false));
}

#[test]
fn a_crashed_store_opens_without_free_blocks_or_inodes() {
    let without_blocks = Disk::each().map(|disk| (disk, Disk::fill as fn(&Disk)));
    let without_inodes = Disk::each_in_place().map(|disk| (disk, Disk::exhaust_inodes as fn(&Disk)));
    for (disk, exhaust) in without_blocks.chain(without_inodes) {
        let faulty = Arc::new(Faulty::new(real_backend()));
        let store = disk.open(faulty.clone());
        let partitions = store.topic_with("t", TopicConfig::new().partitions(40)).unwrap().partitions();
        partitions[1..].iter().for_each(|partition| append(partition, 2));
        partitions.iter().for_each(|partition| partition.flush_to_segments().unwrap());
        (1..=20).for_each(|offset| assert_eq!(put(&partitions[1], 100_000).unwrap(), offset));
        first(&store, "gone", TopicConfig::new());
        exhaust(&disk);
        partitions[2].save_position("c", 1).unwrap();
        faulty.inject(Fault::on_any().always());
        store.close().unwrap_err();
        drop((partitions, store));

        // A torn write, which recovery saves to a new file. On btrfs, even these bytes need a free block.
        disk.clear();
        let segment = disk.path("store/t-2/00000000000000000000.log");
        File::options().append(true).open(segment).unwrap().write_all(&[7; 100]).unwrap();

        exhaust(&disk);
        let store = disk.open(real_backend());
        assert!(store.recovery().to_string().contains(".cut"), "{}", store.recovery());
        let partitions = store.topic_with("t", TopicConfig::new().retention(DAY)).unwrap().partitions();
        assert_eq!((offsets(&partitions[1]).len(), partitions[2].position("c").unwrap()), (21, Some(1)));
        exhaust(&disk);
        store.run_maintenance().unwrap();
        assert_eq!(partitions[39].start_offset(), 1);
        exhaust(&disk);
        store.delete_topic("gone").unwrap();
        exhaust(&disk);
        store.close().unwrap();
        exhaust(&disk);
        assert!(disk.open(real_backend()).recovery().clean_shutdown);
    }
}

#[test]
fn only_appends_and_creation_fail_whenever_the_disk_fills_up() {
    let (kind, mib) = if works_on_tmpfs() { ("tmpfs", 1) } else { ("ext4", 8) };
    if let Some(disk) = Disk::mount(kind, mib) {
        fill_at_each_call(&disk, 16);
    }
}

#[test]
fn only_appends_and_creation_fail_whenever_xfs_fills_up() {
    if let Some(disk) = Disk::mount("xfs", 2) {
        fill_at_each_call(&disk, 64);
    }
}

fn fill_at_each_call(disk: &Arc<Disk>, stride: u64) {
    let small = || TopicConfig::new().set("segment.index.bytes", 120);
    sweep(0.., stride, |call| {
        disk.clear();
        let _ = fs::remove_dir_all(disk.path("store"));
        let store = disk.open(real_backend());
        for name in ["gone", "old", "t"] {
            append(&first(&store, name, small()), 2);
        }
        store.close().unwrap();

        let (backend, calls) = disk.contended(call);
        let case = format!("full from call {call}");
        let store = builder(backend.clone()).open(disk.path("store")).expect(&case);
        let partition = first(&store, "t", small());
        let end = put(&partition, 5000).map_or(1, |offset| offset + 1);
        let created = store.topic_with("new", small()).is_ok();
        partition.save_position("c", end).expect(&case);
        store.topic_with("old", small().retention(DAY)).expect(&case);
        store.run_maintenance().expect(&case);
        store.delete_topic("gone").expect(&case);
        store.close().expect(&case);
        let was_full = calls.load(Ordering::SeqCst) == 0;

        let store = builder(backend).open(disk.path("store")).expect(&case);
        assert_eq!(store.recovery().to_string(), "", "{case}");
        assert_eq!(store.topics(), ["new", "old", "t"][usize::from(!created)..], "{case}");
        let partition = first(&store, "t", small());
        assert_eq!((partition.end_offset(), partition.position("c").unwrap()), (end, Some(end)), "{case}");
        if disk.rolls_need_space {
            calls.store(u64::MAX, Ordering::SeqCst);
            store.run_maintenance().expect(&case);
        }
        assert_eq!(first(&store, "old", small()).start_offset(), 1, "{case}");
        store.close().expect(&case);
        if !was_full {
            assert!(created && end == 2);
            return false;
        }
        true
    });
}

#[test]
fn every_backend_recovers_from_a_disk_that_its_buffered_appends_filled() {
    let Some(disk) = Disk::mount("ext4", 32) else { return };
    let specs = ["std", "mmap", "std+direct", "uring", "uring+direct"];
    let open = |spec| Some((spec, available_backend(spec, &disk.path(""))?));

    for (spec, backend) in some_available(1, specs, open) {
        let faulty = Arc::new(Faulty::new(backend.clone()));
        let store = disk.open(faulty.clone());
        let partition = first(&store, "t", TopicConfig::new().durability(kseg_store::Durability::Buffered));
        fill_with_records(&partition);
        let end = partition.end_offset();
        partition.save_position("c", end).expect(spec);
        faulty.inject(Fault::on_any().always());
        store.close().unwrap_err();
        drop((partition, store));

        disk.fill();
        let store = disk.open(backend);
        let partition = first(&store, "t", TopicConfig::new().retention_bytes(100_000));
        assert_eq!(
            (offsets(&partition).len() as u64, partition.position("c").unwrap()),
            (end, Some(end)),
            "{spec}"
        );
        first(&store, "t", TopicConfig::new().retention_bytes(0));
        store.run_maintenance().expect(spec);
        assert_eq!((used(store.path()) / MIB, put(&partition, 500_000).unwrap()), (0, end), "{spec}");
        store.delete_topic("t").expect(spec);
        store.close().expect(spec);
        disk.clear();
    }
}

#[test]
fn lowering_the_size_limit_frees_a_full_disk() {
    for (disk, limit) in Disk::each().zip([MIB, 2 * MIB, 2 * MIB, 4 * MIB]) {
        let store = disk.open(real_backend());
        let partition = first(&store, "t", TopicConfig::new());
        while (0..4).all(|_| put(&partition, 256 << 10).is_ok()) {
            disk.update_free_space();
        }
        fill_with_records(&partition);

        first(&store, "t", TopicConfig::new().retention_bytes(limit));
        store.run_maintenance().unwrap();
        let size = used(&disk.path("store/t-0"));
        assert!((limit..=2 * limit).contains(&size), "{size} bytes with a limit of {limit}");
        put(&partition, 500_000).unwrap();
    }
}

#[test]
fn a_replay_uses_the_reserve() {
    for disk in Disk::each() {
        let store = disk.open(real_backend());
        let partitions = store.topic_with("t", TopicConfig::new().partitions(2)).unwrap().partitions();
        for _ in 0..50 {
            let acks: Vec<_> =
                partitions.iter().map(|p| p.append(Record::new([7; 1000].as_slice())).unwrap()).collect();
            acks.into_iter().for_each(|ack| _ = ack.wait().unwrap());
        }
        // An idle checkpoint would soon empty it.
        let journal = fs::read(disk.path("store/kseg-journal.0")).unwrap();
        assert!(
            Command::new("cp")
                .args(["-a", "store", "copy"])
                .current_dir(disk.path(""))
                .status()
                .unwrap()
                .success()
        );
        fs::write(disk.path("copy/kseg-journal.0"), journal).unwrap();
        store.close().unwrap();
        // Give the copy's reserve its blocks, as the original has.
        for spare in fs::read_dir(disk.path("store")).unwrap().map(|entry| entry.unwrap()) {
            if spare.file_name().to_string_lossy().starts_with(".kseg-reserve-") {
                fs::rename(spare.path(), disk.path("copy").join(spare.file_name())).unwrap();
            }
        }
        let segment =
            File::options().write(true).open(disk.path(&format!("copy/t-0/{:020}.log", 0))).unwrap();
        segment.set_len(20 * 1070).unwrap();
        disk.fill();
        let copy = builder(real_backend()).open(disk.path("copy")).unwrap();
        assert_eq!(first(&copy, "t", TopicConfig::new()).read_all().unwrap().count(), 50);
    }
}

#[test]
fn a_full_queue_refuses_transactions_until_records_are_deleted() {
    for disk in Disk::each() {
        let store = disk.open(real_backend());
        let queue = store.topic("queue").unwrap().partition(0).unwrap();
        let enqueue = || {
            let mut transaction = store.transaction();
            transaction.append(&queue, Record::new(vec![1; 200_000]))?;
            transaction.save_position(&queue, "reader", queue.end_offset())?;
            transaction.commit()?.wait()
        };
        (0..20).for_each(|_| _ = enqueue().unwrap());
        // Deleting records that are only in the journal would free no space.
        queue.flush_to_segments().unwrap();
        disk.fill();
        // The segment may have preallocated space.
        let error = (0..20).find_map(|_| enqueue().err()).unwrap();
        assert!(error.to_string().to_lowercase().contains("space"), "{error}");
        let end = queue.end_offset();
        assert_eq!(queue.position("reader").unwrap(), Some(end - 1));
        queue.save_position("reader", 1).unwrap();
        queue.delete_before(end).unwrap();
        assert_eq!((enqueue().unwrap(), queue.position("reader").unwrap()), (end, Some(end)));
        store.close().unwrap();
    }
}

#[test]
fn an_almost_full_disk_raises_no_signal_after_a_copy_of_the_store() {
    // The segments of that engine are mapped.
    let is_mapped = real_files::selected().engine == kseg_io_backends::Engine::Mmap;
    let backend = || if is_mapped { kseg_io_backends::open("std").unwrap() } else { real_backend() };

    for disk in Disk::each() {
        let store = disk.open(backend());
        let partition = densely_indexed(&store);
        (0..1500).for_each(|_| _ = put(&partition, 1000).unwrap());
        partition.flush_to_segments().unwrap();
        // The copy shares the blocks on XFS and btrfs, and reads the indexes elsewhere.
        let mut copy = Command::new("cp");
        copy.args(["-r", "--reflink=auto", "store", "copy"]).current_dir(disk.path(""));
        assert!(copy.status().unwrap().success());

        disk.fill();
        for _ in 0..8 {
            let ballast = File::options().write(true).open(disk.path("other/ballast")).unwrap();
            ballast.set_len(ballast.metadata().unwrap().len() - (60 << 10)).unwrap();
            let error = std::iter::repeat_with(|| put(&partition, 1000)).find_map(Result::err).unwrap();
            assert_eq!(error.kind(), ErrorKind::DiskFull, "{error}");
        }

        let end = partition.end_offset();
        store.close().unwrap();
        assert_eq!(offsets(&densely_indexed(&disk.open(backend()))), Vec::from_iter(0..end));
    }
}
