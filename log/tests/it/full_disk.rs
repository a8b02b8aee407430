//! The way out of a full disk: open, read, delete and append again.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use kseg_format::{LeaderEpoch, Offset, Origin, Uuid};
use kseg_io_backends::{Backend, BackendSpec, Call, Fault, Faulty, Loss, PowerLoss, Verdict};
use kseg_log::config::BrokerConfig;
use kseg_log::internal::store::ErrorClass;
use kseg_log::read::TimestampQuery;
use kseg_log::{
    BatchWriter, Error, Isolation, Log, LogDir, LogDirOptions, OpenOptions, Result, TopicPartition,
};
use kseg_segment::{Replacement, RollingLog, SegmentConfig};

use crate::own_process::passed_in_own_process;
use crate::sample::some;
use crate::skip::skip;
use crate::support::*;

const BACKENDS: [&str; 6] = ["std", "default", "mmap", "uring", "std+direct", "uring+direct"];
const CONFIG: [(&str, &str); 3] =
    [("segment.index.bytes", "4096"), ("file.delete.delay.ms", "0"), ("retention.ms", "-1")];
const SIMULATED_BYTES: u64 = 600_000;
/// The free space without which XFS creates no file.
const XFS_CREATION_SPACE: u64 = 190 << 10;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Opener {
    Log,
    UnreplicatedLog,
    Dir,
    UnreplicatedDir,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Close,
    /// The disk has space for the close.
    EarlyClose,
    Drop,
    Kill,
    PowerLoss,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Deletion {
    Half,
    DurableHalf,
    All,
    DurableAll,
    /// The log has only one segment.
    OnlySegment,
}

fn cases() -> Vec<(Opener, End, Deletion)> {
    use Deletion::*;
    let mut cases = Vec::new();
    for opener in [Opener::Log, Opener::UnreplicatedLog, Opener::Dir, Opener::UnreplicatedDir] {
        for end in [End::Close, End::EarlyClose, End::Drop, End::Kill, End::PowerLoss] {
            cases.extend([Half, DurableHalf, All, DurableAll, OnlySegment].map(|one| (opener, end, one)));
        }
    }
    cases
}

trait Disk {
    fn backend(&self) -> Arc<dyn Backend>;
    fn root(&self) -> PathBuf;
    /// Lets another program take all space, also what is freed later.
    fn fill(&self);
    /// Stops that program. It keeps the space that it had at first.
    fn release(&self);
    fn lose_power(&mut self) {}
}

struct Simulated {
    disk: Arc<PowerLoss>,
    is_contended: Arc<Mutex<bool>>,
}

impl Simulated {
    fn new(spec: &str, seed: u64) -> Self {
        let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), seed));
        disk.set_capacity(Some(SIMULATED_BYTES));
        Simulated { disk, is_contended: Arc::default() }
    }
}

impl Disk for Simulated {
    fn backend(&self) -> Arc<dyn Backend> {
        let (disk, is_contended) = (self.disk.clone(), self.is_contended.clone());
        Arc::new(Faulty::with_rule(self.disk.clone(), move |_, _, _| {
            if *is_contended.lock().unwrap() {
                disk.set_capacity(Some(disk.used_space()));
            }
            None
        }))
    }

    fn root(&self) -> PathBuf {
        "/data".into()
    }

    fn fill(&self) {
        *self.is_contended.lock().unwrap() = true;
        self.disk.set_capacity(Some(self.disk.used_space()));
    }

    fn release(&self) {
        *self.is_contended.lock().unwrap() = false;
        self.disk.set_capacity(Some(SIMULATED_BYTES));
    }

    fn lose_power(&mut self) {
        self.disk.cut_at(0);
        self.disk = Arc::new(self.disk.after(Loss::Random(self.disk.calls())));
    }
}

/// A simulated disk that creates no file once it is full.
struct SimulatedXfs(Simulated);

impl Disk for SimulatedXfs {
    fn backend(&self) -> Arc<dyn Backend> {
        self.0.backend()
    }

    fn root(&self) -> PathBuf {
        self.0.root()
    }

    fn fill(&self) {
        self.0.fill();
        self.0.disk.set_creation_space(XFS_CREATION_SPACE);
    }

    fn release(&self) {
        self.0.release();
    }

    fn lose_power(&mut self) {
        // XFS logs all changes in order, so the sync of a record covers the names that were created before it.
        self.0.disk.cut_at(0);
        self.0.disk = Arc::new(self.0.disk.after(Loss::Bytes));
    }
}

/// A small ext4 file system. Mounting it needs root.
struct Mounted {
    dir: tempfile::TempDir,
    spec: BackendSpec,
    takes_inodes: bool,
    ballast: Arc<Mutex<Option<File>>>,
}

impl Mounted {
    fn new() -> Option<Self> {
        // A child of another test would hold deleted files open.
        if passed_in_own_process() {
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let script = "mkdir disk && truncate -s 2M image && mkfs.ext4 -q -b 4096 -m 0 -N 128 -O ^has_journal image && \
                      mount -o loop image disk";
        let output = Command::new("sh").args(["-c", script]).current_dir(&dir).output().unwrap();
        if !output.status.success() {
            skip("ext4", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        Some(Mounted { dir, spec: "std".parse().unwrap(), takes_inodes: false, ballast: Arc::default() })
    }

    fn other(&self) -> PathBuf {
        self.dir.path().join("disk/other")
    }

    fn clear(&self) {
        fs::remove_dir_all(self.root()).unwrap();
    }
}

impl Disk for Mounted {
    fn backend(&self) -> Arc<dyn Backend> {
        let (ballast, other, takes_inodes) = (self.ballast.clone(), self.other(), self.takes_inodes);
        let inner = self.spec.open_in(self.dir.path()).unwrap().backend;
        Arc::new(Faulty::with_rule(inner, move |call, _, _| {
            if let Some(ballast) = &mut *ballast.lock().unwrap()
                && call != Call::Read
            {
                if takes_inodes {
                    let mut number = fs::read_dir(&other).unwrap().count();
                    while File::create(other.join(number.to_string())).is_ok() {
                        number += 1;
                    }
                }
                while ballast.write_all(&[1; 4096]).is_ok() {}
            }
            None
        }))
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("disk/data")
    }

    fn fill(&self) {
        fs::create_dir_all(self.other()).unwrap();
        self.ballast
            .lock()
            .unwrap()
            .get_or_insert_with(|| File::create(self.other().join("ballast")).unwrap());
    }

    fn release(&self) {
        *self.ballast.lock().unwrap() = None;
        let ballast = File::create(self.other().join("ballast")).unwrap();
        ballast.set_len(0).unwrap();
        for entry in fs::read_dir(self.other()).unwrap().map(Result::unwrap) {
            if entry.file_name() != "ballast" {
                fs::remove_file(entry.path()).unwrap();
            }
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.dir.path().join("disk")).status();
    }
}

struct Opened {
    log: Arc<Log>,
    dir: Option<LogDir>,
    bench: Bench,
}

impl Opened {
    fn new(disk: &dyn Disk, opener: Opener) -> Opened {
        let (root, bench) = (disk.root(), Bench::below(&disk.root(), disk.backend(), &CONFIG));
        let dir = match opener {
            Opener::Log | Opener::UnreplicatedLog => {
                let open = if opener == Opener::Log { Log::open_replica } else { Log::open_unreplicated };
                return Opened {
                    log: Arc::new(open(&bench.dir, bench.options()).unwrap()),
                    dir: None,
                    bench,
                };
            }
            Opener::Dir => LogDir::open_replica(&root, options(&bench)).unwrap(),
            Opener::UnreplicatedDir => {
                let config = BrokerConfig { topic_defaults: bench.config.clone(), ..BrokerConfig::default() };
                LogDir::open_unreplicated(
                    &root,
                    LogDirOptions {
                        verify_transactions: false,
                        ..LogDirOptions::new(bench.backend.clone()).for_broker(&config)
                    },
                )
                .unwrap()
            }
        };

        let id = Uuid::from_bytes([7; 16]);
        Opened { log: dir.create_partition(&p(0), id, None).unwrap(), dir: Some(dir), bench }
    }

    /// Makes the records durable. A directory with a journal uses it, because another log takes part.
    fn commit(&self) -> Result<()> {
        let Some(dir) = &self.dir else { return self.log.flush(false) };
        let other = dir.create_partition(&p(1), Uuid::from_bytes([7; 16]), None)?;
        other.append_as_leader(batch(1, 1000, 100), LeaderEpoch::new(0), Origin::Client)?;
        dir.commit(&[&self.log, &other]).into_iter().collect()
    }

    fn close(&self) -> Result<()> {
        self.dir.as_ref().map_or_else(|| self.log.close(), |dir| dir.shutdown().map(drop))
    }

    fn end(self, end: End) {
        match end {
            End::Close | End::EarlyClose => drop(self.close()),
            // The thread of a directory could outlive a drop.
            End::Drop if self.dir.is_none() => {}
            End::Drop | End::Kill | End::PowerLoss => self.log.abandon(),
        }
    }
}

fn append(log: &Log, epoch: i32) -> Result<()> {
    log.append_as_leader(batch(1, 1000, 5000), LeaderEpoch::new(epoch), Origin::Client).map(drop)
}

fn assert_records(log: &Log, offsets: std::ops::Range<i64>) {
    assert_eq!(log.log_start_offset().get(), offsets.start);
    assert_eq!(log.log_end_offset().get(), offsets.end);
    assert_eq!(spans(log, offsets.start), Vec::from_iter(offsets.map(|offset| (offset, offset))));
}

fn check_way_out(disk: &mut dyn Disk, (opener, end, deletion): (Opener, End, Deletion)) {
    let first = Opened::new(disk, opener);
    for offset in 0..30 {
        if offset % 8 == 7 && deletion != Deletion::OnlySegment {
            first.log.roll(None).unwrap();
        }
        append(&first.log, 0).unwrap();
    }
    first.log.flush(false).unwrap();
    if end != End::EarlyClose {
        disk.fill();
        while append(&first.log, 0).is_ok() {}
    }
    let durable = first.log.durable_offset().get();
    first.end(end);
    if end == End::PowerLoss {
        disk.lose_power();
    }
    disk.fill();

    let second = Opened::new(disk, opener);
    let (log, log_end) = (&second.log, second.log.log_end_offset().get());
    assert!(log_end >= durable);
    assert_records(log, 0..log_end);

    log.advance_high_watermark(Offset::new(log_end));
    let start = if matches!(deletion, Deletion::Half | Deletion::DurableHalf) { 17 } else { log_end };
    let is_durable = !matches!(deletion, Deletion::Half | Deletion::All);
    if is_durable {
        log.delete_records_before_durable(Offset::new(start)).unwrap();
    } else {
        log.delete_records_before(Some(Offset::new(start))).unwrap();
    }
    let size = log.size();
    log.delete_old_segments().unwrap();
    assert!(log.size() <= size);
    assert_eq!(bases(log)[0], if start == 17 { 15 } else { log_end });

    // A data directory stores any other start with its next checkpoint.
    // So does a manifest that has had space at the last close.
    let has_manifest = (opener, end) == (Opener::UnreplicatedDir, End::EarlyClose);
    let stored_start = if is_durable || second.dir.is_none() || has_manifest { start } else { bases(log)[0] };
    log.flush(true).unwrap();
    second.end(End::Kill);
    if end == End::PowerLoss && is_durable {
        disk.lose_power();
        disk.fill();
    }

    let third = Opened::new(disk, opener);
    assert_records(&third.log, stored_start..log_end);
    disk.release();
    append(&third.log, 1).unwrap();
    third.close().unwrap();
    drop(third);

    let last = Opened::new(disk, opener);
    assert_records(&last.log, stored_start..log_end + 1);
    assert_eq!(epochs(&last.log).last(), Some(&(1, log_end)));
    assert_eq!(last.log.load_report().lost_offsets, []);
    last.close().unwrap();
}

#[test]
fn a_full_simulated_disk_is_never_final() {
    for (seed, spec) in (0..).zip(BACKENDS) {
        for case in some(10, cases()) {
            println!("{spec} {case:?}");
            check_way_out(&mut Simulated::new(spec, seed), case);
        }
    }
}

#[test]
fn a_disk_that_creates_no_file_is_never_final() {
    for (seed, spec) in (0..).zip(BACKENDS) {
        for case in some(10, cases()) {
            println!("{spec} {case:?}");
            check_way_out(&mut SimulatedXfs(Simulated::new(spec, seed)), case);
        }
    }
}

#[test]
fn a_power_loss_while_an_index_becomes_a_segment_reuses_no_offset() {
    let openers = [Opener::Log, Opener::UnreplicatedLog, Opener::Dir, Opener::UnreplicatedDir];
    for (opener, spec) in openers.into_iter().zip(BACKENDS) {
        let disk = Simulated::new(spec, 0);
        let first = Opened::new(&disk, opener);
        (0..12).try_for_each(|_| append(&first.log, 0)).unwrap();
        first.close().unwrap();

        for calls in 0.. {
            let copy =
                Simulated { disk: Arc::new(disk.disk.after(Loss::Nothing)), is_contended: Arc::default() };
            let copy = SimulatedXfs(copy);
            let second = Opened::new(&copy, opener);
            second.log.advance_high_watermark(Offset::new(12));
            copy.fill();
            copy.0.disk.cut_at(copy.0.disk.calls() + calls);
            let stored = second.log.delete_records_before_durable(Offset::new(12));
            let is_freed = stored.is_ok() && second.log.delete_old_segments().is_ok();

            for loss in [Loss::Nothing, Loss::Everything, Loss::Bytes, Loss::Random(calls)] {
                println!("{opener:?} {calls} {loss:?}");
                let found =
                    Simulated { disk: Arc::new(copy.0.disk.after(loss)), is_contended: Arc::default() };
                let last = Opened::new(&found, opener);
                let start = if stored.is_ok() || last.log.log_start_offset() > Offset::ZERO { 12 } else { 0 };
                append(&last.log, 0).unwrap();
                assert_records(&last.log, start..13);
            }
            if is_freed {
                assert_eq!(second.log.size(), 0);
                break;
            }
        }
    }
}

#[test]
fn a_full_segment_is_replaced_without_a_free_inode() {
    let disk = Arc::new(PowerLoss::new());
    let bench =
        Bench::on(disk.clone(), &[("internal.segment.bytes", "20000"), ("file.delete.delay.ms", "60000")]);
    let log = Log::open_unreplicated(&bench.dir, bench.options()).unwrap();
    append(&log, 0).unwrap();
    log.flush(false).unwrap();

    disk.set_inode_limit(Some(disk.used_inodes()));
    for end in [4, 8, 12] {
        while append(&log, 0).is_ok() {}
        log.flush(false).unwrap();
        log.delete_records_before(Some(Offset::new(end))).unwrap();

        // The append rolls. Its index needs an inode, which only the deletion of the old segment frees.
        append(&log, 0).unwrap_err();
        assert_eq!(log.delete_old_segments().unwrap().deleted, 1);
        append(&log, 0).unwrap();
        assert_records(&log, end..end + 1);
    }
}

#[test]
fn a_partition_that_lacks_space_keeps_no_other_closed() {
    for lost_file in [None, Some("partition.metadata")] {
        let disk = SimulatedXfs(Simulated::new("std", 0));
        let first = Opened::new(&disk, Opener::UnreplicatedDir);
        append(&first.log, 0).unwrap();
        first.log.flush(false).unwrap();
        first.dir.as_ref().unwrap().create_topic("unused", 1, []).unwrap();
        first.end(End::Kill);
        if let Some(name) = lost_file {
            disk.backend().names().remove(&disk.root().join("unused-0").join(name)).unwrap();
        }
        disk.fill();

        let second = Opened::new(&disk, Opener::UnreplicatedDir);
        let (dir, unused) = (second.dir.as_ref().unwrap(), TopicPartition::new("unused", 0));
        assert_records(&second.log, 0..1);
        assert_eq!(dir.warnings().iter().filter(|warning| warning.starts_with("unused-0")).count(), 1);
        dir.get(&unused).unwrap_err();

        disk.release();
        let log = dir.get(&unused).unwrap().unwrap();
        append(&log, 0).unwrap();
        assert_records(&log, 0..1);
        assert!(dir.shutdown().unwrap().clean);
    }
}

#[test]
fn a_partition_that_opens_late_commits_its_records() {
    let disk = Simulated::new("std", 0);
    let first = Opened::new(&disk, Opener::UnreplicatedDir);
    let dir = first.dir.as_ref().unwrap();
    dir.create_topic("late", 1, []).unwrap();
    let late = TopicPartition::new("late", 0);
    let log = dir.get_or_create(&late, None).unwrap();
    append(&log, 0).unwrap();
    log.abandon();
    drop(log);
    first.end(End::Kill);

    let faulty = Arc::new(Faulty::new(disk.backend()));
    faulty.inject(Fault::on(Call::Open).under("/data/late-0").always().error(Fault::ENOSPC));
    let bench = Bench::on(faulty.clone(), &CONFIG);
    let dir = LogDir::open_unreplicated(disk.root(), options(&bench)).unwrap();
    dir.get(&late).unwrap_err();

    faulty.clear();
    let log = dir.get(&late).unwrap().unwrap();
    assert_eq!((log.durable_offset().get(), log.high_watermark().get()), (1, 1));
}

#[test]
fn an_atomic_commit_gets_the_space_of_a_deleted_topic() {
    let disk = Arc::new(PowerLoss::new());
    let bench = Bench::on(disk.clone(), &[]);
    let dir = LogDir::open_unreplicated("/data", options(&bench)).unwrap();
    let [old, new] = ["old", "new"].map(|name| {
        dir.create_topic(name, 1, []).unwrap();
        dir.get_or_create(&TopicPartition::new(name, 0), None).unwrap()
    });
    (0..100).try_for_each(|_| append(&old, 0)).unwrap();
    dir.delete_topic("old").unwrap();
    disk.set_capacity(Some(disk.used_space()));

    let mut writer = BatchWriter::new(new.clone(), Default::default());
    writer.try_buffer(None, None, Some(&[7; 10_000]), &[]).unwrap();
    dir.commit_atomically(&[], &mut [&mut writer]).unwrap();
    assert_eq!(new.high_watermark().get(), 1);
}

#[test]
fn an_atomic_commit_on_a_full_disk_keeps_the_directory_online() {
    for free in (0..400_000).step_by(10_000) {
        let disk = Arc::new(PowerLoss::new());
        let bench = Bench::on(disk.clone(), &[]);
        let dir = LogDir::open_unreplicated("/data", options(&bench)).unwrap();
        dir.create_topic("t", 1, []).unwrap();
        let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
        let commit = || {
            let mut writer = BatchWriter::new(log.clone(), Default::default());
            writer.try_buffer(None, None, Some(&[7; 30_000]), &[]).unwrap();
            dir.commit_atomically(&[], &mut [&mut writer]).map(drop)
        };
        commit().unwrap();

        disk.set_capacity(Some(disk.used_space() + free));
        let refusal = std::iter::repeat_with(commit).find_map(Result::err).unwrap();
        assert_eq!(ErrorClass::of(&refusal), ErrorClass::DiskFull, "{free}: {refusal}");
        disk.set_capacity(None);
        commit().unwrap();
    }
}

#[test]
fn a_replacement_reports_a_lack_of_inodes_as_a_full_disk() {
    for free_inodes in 0..4 {
        let disk = Arc::new(PowerLoss::new());
        disk.set_inode_limit(Some(disk.used_inodes() + free_inodes));

        let finished = Replacement::create(disk, Path::new("/"), Offset::ZERO, SegmentConfig::default(), 0)
            .and_then(|empty| empty.finish(None));
        match finished {
            Ok(_) => assert_eq!(free_inodes, 3),
            Err(kseg_segment::Error::Io(error)) => assert_eq!(error.verdict(), Verdict::NoSpace, "{error}"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn every_writer_gets_the_inodes_of_another_logs_deleted_files() {
    // Other tests have waiting files on the same disk.
    if passed_in_own_process() {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let faulty = Arc::new(Faulty::new(crate::real_files::backend()));
    faulty.report_space(Some(1 << 30));
    let open =
        |name| Log::open_unreplicated(data.path().join(name), OpenOptions::new(faulty.clone())).unwrap();
    let (idle, lone) = (open("idle-0"), open("lone-0"));
    let mut rolling =
        RollingLog::open(faulty.clone(), &data.path().join("wal"), SegmentConfig::default(), 1).unwrap();
    rolling.append(batch(1, 1000, 100)).unwrap();
    append(&lone, 0).unwrap();

    let waiting = || {
        let paths = fs::read_dir(idle.dir()).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.to_string_lossy().ends_with(".log.deleted")).count()
    };
    let check = |call: Call, path: &str, work: &mut dyn FnMut()| {
        append(&idle, 0).unwrap();
        idle.roll(None).unwrap();
        idle.flush(false).unwrap();
        idle.delete_records_before(None).unwrap();
        idle.delete_old_segments().unwrap();
        assert_eq!(waiting(), 1, "{path}");

        faulty.inject(Fault::on(call).under(data.path().join(path)).error(Fault::ENOSPC));
        work();
        assert_eq!(waiting(), 0, "{path}");
    };

    check(Call::Open, "lone-0/00000000000000000001.log", &mut || _ = lone.roll(None).unwrap());
    check(Call::Open, "wal/00000000000000000001.log", &mut || {
        _ = rolling.append(batch(1, 1000, 100)).unwrap()
    });
    check(Call::CreateDir, "new-0", &mut || open("new-0").close().unwrap());
    check(Call::CreateDir, "dir", &mut || {
        let dir =
            LogDir::open_unreplicated(data.path().join("dir"), LogDirOptions::new(faulty.clone())).unwrap();
        assert!(dir.shutdown().unwrap().clean);
    });
}

#[test]
fn a_log_that_fills_its_disk_at_any_step_frees_it() {
    let sizes = (0..40).map(|step| 100_000 + 512 * step);
    let points = sizes.flat_map(|size| cases().into_iter().step_by(5).map(move |case| (size, case)));
    for (seed, (size, (opener, end, _))) in (0..).zip(some(40, points)) {
        let spec = BACKENDS[seed as usize % BACKENDS.len()];
        println!("{spec} {size} {opener:?} {end:?}");
        let mut disk = Simulated::new(spec, seed);
        let first = Opened::new(&disk, opener);
        disk.disk.set_capacity(Some(size));

        let mut acknowledged = Offset::ZERO;
        let _ = (0..).try_for_each(|number| {
            append(&first.log, number / 5)?;
            first.commit()?;
            acknowledged = first.log.log_end_offset();
            if number % 2 == 1 { first.log.roll(None).map(drop) } else { Ok(()) }
        });
        first.end(end);
        if end == End::PowerLoss {
            disk.lose_power();
            disk.disk.set_capacity(Some(size));
        }

        let second = Opened::new(&disk, opener);
        let (log, log_end) = (&second.log, second.log.log_end_offset());
        assert!(log_end >= acknowledged);
        assert_records(log, 0..log_end.get());
        log.advance_high_watermark(log_end);
        log.delete_records_before_durable(log_end).unwrap();
        log.delete_old_segments().unwrap();

        // A data directory removes the files in the background, and at the latest in its shutdown.
        drop(second.close());
        drop(second);
        let last = Opened::new(&disk, opener);
        append(&last.log, 100).unwrap();
        assert_records(&last.log, log_end.get()..log_end.get() + 1);
        last.close().unwrap();
    }
}

/// Returns a full disk after a power loss. Its log has `synced` records in two segments, and three more in the journal.
fn disk_with_journalled_records(synced: usize, append_last: fn(&Log)) -> Simulated {
    let mut disk = Simulated::new("std", 0);
    let first = Opened::new(&disk, Opener::UnreplicatedDir);
    for count in 1..=synced {
        if count == synced {
            first.log.roll(None).unwrap();
        }
        append(&first.log, 0).unwrap();
    }
    first.log.flush(false).unwrap();

    (0..2).try_for_each(|_| append(&first.log, 0)).unwrap();
    append_last(&first.log);
    first.commit().unwrap();

    disk.disk = Arc::new(disk.disk.after(Loss::Everything));
    first.end(End::Kill);
    disk.fill();
    disk
}

fn is_disk_full(error: &Error) -> bool {
    ErrorClass::of(error) == ErrorClass::DiskFull
}

fn append_plain(log: &Log) {
    append(log, 0).unwrap();
}

#[test]
fn journalled_records_wait_until_a_deletion_has_made_room() {
    let disk = disk_with_journalled_records(9, append_plain);

    let second = Opened::new(&disk, Opener::UnreplicatedDir);
    second.log.delete_records_before_durable(Offset::new(8)).unwrap();
    second.log.delete_old_segments().unwrap();
    assert_eq!(bases(&second.log), [8]);

    disk.release();
    append(&second.log, 0).unwrap();
    assert_records(&second.log, 8..13);
    second.close().unwrap();
}

#[test]
fn records_that_wait_for_space_are_part_of_their_log() {
    for synced in [0, 9] {
        let disk = disk_with_journalled_records(synced, append_plain);
        let opened = Opened::new(&disk, Opener::UnreplicatedDir);
        let (log, end) = (&opened.log, Offset::new(synced as i64 + 3));

        let ends = [
            log.log_end_offset(),
            log.high_watermark(),
            log.last_stable_offset(),
            log.durable_offset(),
            log.advance_high_watermark(end),
            log.update_high_watermark(end),
            log.state(false).unwrap().log_end,
            log.offset_for_timestamp(TimestampQuery::Latest).unwrap().unwrap().offset,
            log.read(end, 1, Isolation::LogEnd, true).unwrap().high_watermark,
        ];
        assert_eq!(ends, [end; 9]);
        assert_eq!(log.records(Offset::ZERO, Isolation::Committed).unwrap().count(), synced + 3);

        let last = Offset::new(end.get() - 1);
        let refusals = [
            log.read(last, 1, Isolation::LogEnd, true).map(drop),
            log.offset_for_timestamp(TimestampQuery::Max).map(drop),
            log.increment_log_start_offset(last).map(drop),
            log.roll(None).map(drop),
            log.truncate_to(last).map(drop),
        ];
        assert!(refusals.iter().all(|it| it.as_ref().is_err_and(is_disk_full)), "{refusals:?}");

        disk.release();
        assert_records(log, 0..end.get());
        assert_eq!(log.append_record(None, Some(b"next")).unwrap(), end);
    }
}

#[test]
fn a_disk_that_fills_during_a_replay_hides_no_committed_record() {
    let open = |disk: &Arc<PowerLoss>| -> Result<_> {
        let dir = LogDir::open_unreplicated("/data", LogDirOptions::new(disk.clone()))?;
        if dir.topic("orders")?.is_none() {
            dir.create_topic("orders", 1, [])?;
        }
        let log = dir.get_or_create(&TopicPartition::new("orders", 0), None)?;
        Ok((dir, log))
    };

    for spec in ["default", "uring"] {
        let before = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1));
        let (dir, log) = open(&before).unwrap();
        for _ in 0..20 {
            log.append_record(None, Some(&[7; 1000])).unwrap();
            dir.commit(&[&log]).remove(0).unwrap();
        }

        let mut opens = 0;
        for (loss, calls) in
            [Loss::Everything, Loss::Bytes].into_iter().flat_map(|loss| (0..40).map(move |n| (loss, n)))
        {
            let disk = Arc::new(before.after(loss));
            disk.fill_at(disk.calls() + calls);
            let (_dir, log) = match open(&disk) {
                Err(error) if is_disk_full(&error) => continue,
                opened => opened.unwrap(),
            };

            let count = log.records(Offset::ZERO, Isolation::Committed).unwrap().map(Result::unwrap).count();
            assert_eq!((log.log_end_offset().get(), count), (20, 20), "{spec}, {loss:?}, {calls} calls");
            opens += 1;
        }
        assert!(opens > 40, "{spec}: only {opens} of 80 opens have succeeded");
    }
}

#[test]
fn a_deletion_of_waiting_records_gives_them_the_earlier_space() {
    let deletions: [fn(&Log) -> Result<Offset>; 2] = [
        |log| log.delete_records_before(None),
        |log| log.delete_records_before_durable(log.log_end_offset()),
    ];

    for delete in deletions {
        let disk = disk_with_journalled_records(40, append_plain);
        let opened = Opened::new(&disk, Opener::UnreplicatedDir);
        assert!(is_disk_full(&opened.log.flush(false).unwrap_err()));
        *disk.is_contended.lock().unwrap() = false;

        assert_eq!(delete(&opened.log).unwrap().get(), 43);
        append(&opened.log, 0).unwrap();
        assert_records(&opened.log, 43..44);
    }
}

#[test]
fn a_full_disk_does_not_commit_a_journalled_transaction() {
    let disk = disk_with_journalled_records(9, |log| {
        Draft::new(1).of(5, 0, 0).transactional().lead(log).unwrap();
    });

    let refusal = LogDir::open_unreplicated(disk.root(), LogDirOptions::new(disk.backend())).unwrap_err();
    assert!(is_disk_full(&refusal), "{refusal}");

    disk.release();
    let opened = Opened::new(&disk, Opener::UnreplicatedDir);
    assert_eq!((opened.log.last_stable_offset().get(), opened.log.log_end_offset().get()), (11, 12));
}

#[test]
fn a_full_file_system_is_never_final() {
    let Some(mut disk) = Mounted::new() else { return };
    for spec in some(2, BACKENDS) {
        disk.spec = spec.parse().unwrap();
        for case in some(6, cases().into_iter().filter(|case| case.1 != End::PowerLoss)) {
            println!("{spec} {case:?}");
            check_way_out(&mut disk, case);
            disk.clear();
        }
    }
}

#[test]
fn a_log_opens_and_deletes_without_a_free_inode() {
    let Some(mut disk) = Mounted::new() else { return };
    disk.takes_inodes = true;
    for case @ (_, end, deletion) in cases() {
        let is_durable = matches!(deletion, Deletion::DurableHalf | Deletion::OnlySegment);
        if is_durable && matches!(end, End::EarlyClose | End::Kill) {
            println!("{case:?}");
            check_way_out(&mut disk, case);
            disk.clear();
        }
    }
}

#[test]
fn a_full_disk_keeps_producers_aborts_and_epochs() {
    for opener in [Opener::Log, Opener::Dir] {
        let disk = Simulated::new("std", 0);
        let first = Opened::new(&disk, opener);
        Draft::new(1).of(7, 0, 0).transactional().lead(&first.log).unwrap();
        let abort = marker_bytes(0, (7, 0), false, 0);
        first.log.append_as_leader(abort, LeaderEpoch::new(0), Origin::Coordinator).unwrap();

        // The batch fits in the last block, and the file of its epoch does not.
        disk.fill();
        first.log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(1), Origin::Client).unwrap();
        first.log.flush(false).unwrap_err();
        let expected = (producers(&first.log), aborted(&first.log), vec![(0, 0), (1, 2)]);
        first.end(End::Kill);

        let second = Opened::new(&disk, opener);
        let log = &second.log;
        assert_eq!((producers(log), aborted(log), epochs(log)), expected);
        log.advance_high_watermark(Offset::new(3));
        log.delete_records_before_durable(Offset::new(3)).unwrap();
        log.delete_old_segments().unwrap();
        assert_eq!((bases(log), snapshots(&second.bench)), (vec![3], vec![3]));
        second.end(End::Kill);

        assert_eq!(producers(&Opened::new(&disk, opener).log), expected.0, "{opener:?}");
    }
}

#[test]
fn an_unwritten_epoch_does_not_stop_a_deletion() {
    for opener in [Opener::Log, Opener::Dir] {
        let disk = Simulated::new("std", 0);
        let first = Opened::new(&disk, opener);
        lead(&first.log, 1, 1, 100);
        first.log.roll(None).unwrap();
        lead(&first.log, 1, 1, 100);
        disk.fill();
        first.log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(1), Origin::Client).unwrap();

        first.log.advance_high_watermark(Offset::new(3));
        first.log.delete_records_before_durable(Offset::new(2)).unwrap();
        first.end(End::Kill);

        let second = Opened::new(&disk, opener);
        assert_records(&second.log, 2..3);
        assert_eq!(epochs(&second.log), [(1, 2)], "{opener:?}");
    }
}

#[test]
fn a_directory_opens_with_a_lower_retention_on_a_full_disk() {
    let disk = Simulated::new("std", 0);
    let first = Opened::new(&disk, Opener::Dir);
    lead(&first.log, 1, 1, 5000);
    first.end(End::Close);
    disk.fill();

    let bench = Bench::on(disk.backend(), &[("retention.ms", "1")]);
    let dir = LogDir::open_replica(disk.root(), options(&bench)).unwrap();
    let log = dir.get(&p(0)).unwrap().unwrap();
    log.advance_high_watermark(Offset::new(1));

    assert_eq!(log.delete_old_segments().unwrap().deleted, 1);
    assert_records(&log, 1..1);
}

#[test]
fn a_full_disk_drops_only_an_interrupted_write_without_a_copy() {
    for (damage, opens) in [(0, true), (0xff, false)] {
        let disk = Simulated::new("std", 0);
        let first = Opened::new(&disk, Opener::Log);
        for _ in 0..3 {
            Draft::new(1).value(2000).lead(&first.log).unwrap();
        }
        let bench = Bench::on(disk.backend(), &CONFIG);
        first.end(End::Kill);

        let mut bytes = contents(&bench, &name(0, "log"));
        bytes[2560..3072].fill(damage);
        overwrite(&bench, &name(0, "log"), &bytes);
        disk.fill();

        let opened = Log::open_replica(&bench.dir, bench.options());
        if opens {
            let log = opened.unwrap();
            assert_records(&log, 0..1);
            assert!(matches!(&log.load_report().cuts[..], [cut] if cut.kept.is_none()));
        } else {
            opened.unwrap_err();
            assert_eq!(contents(&bench, &name(0, "log")), bytes);
        }
    }
}

#[test]
fn a_power_loss_never_tears_the_checkpoint_of_a_full_disk() {
    let disk = Simulated::new("std", 0);
    let first = Opened::new(&disk, Opener::UnreplicatedLog);
    (0..12).try_for_each(|_| append(&first.log, 0)).unwrap();
    first.close().unwrap();

    for calls in 0.. {
        let copy = Simulated { disk: Arc::new(disk.disk.after(Loss::Nothing)), is_contended: Arc::default() };
        copy.fill();
        copy.disk.cut_at(copy.disk.calls() + calls);
        let bench = Bench::on(copy.backend(), &CONFIG);
        let deleted = Log::open_unreplicated(&bench.dir, bench.options())
            .and_then(|log| log.delete_records_before_durable(Offset::new(11)).and_then(|_| log.close()));

        for seed in 0..4 {
            let bench = Bench::on(Arc::new(copy.disk.after(Loss::Random(seed))), &CONFIG);
            let log = Log::open_unreplicated(&bench.dir, bench.options()).unwrap();
            let start = if deleted.is_ok() || log.log_start_offset() > Offset::ZERO { 11 } else { 0 };
            assert_records(&log, start..12);
        }
        if deleted.is_ok() {
            break;
        }
    }
}

fn check_rolling_log(disk: &mut dyn Disk, end: End, segment_bytes: u64) {
    let open = |disk: &dyn Disk| {
        let dir = disk.root().join("wal");
        RollingLog::open(disk.backend(), Path::new(&dir), SegmentConfig::default(), segment_bytes).unwrap()
    };
    let mut log = open(disk);
    (0..30).for_each(|_| _ = log.append(batch(1, 1000, 5000)).unwrap());
    log.flush().unwrap();
    (0..5).for_each(|_| _ = log.append(batch(1, 1000, 5000)).unwrap());
    disk.fill();
    while log.append(batch(1, 1000, 5000)).is_ok() {}
    if end == End::PowerLoss {
        disk.lose_power();
        disk.fill();
    }
    if end == End::Close {
        drop(log.close())
    } else {
        drop(log)
    }

    let mut log = open(disk);
    let log_end = log.offsets().end;
    assert!(log_end.get() >= 30);
    (0..log_end.get()).for_each(|offset| assert!(log.read(Offset::new(offset)).unwrap().is_some()));
    assert_eq!(log.delete_before(log_end).unwrap(), log_end);
    drop(log);

    let mut log = open(disk);
    disk.release();
    assert_eq!(log.append(batch(1, 1000, 5000)).unwrap(), log_end);
    log.close().unwrap();
    assert_eq!(open(disk).offsets(), log_end..log_end.next());
}

#[test]
fn a_rolling_log_frees_a_full_disk() {
    for (seed, spec) in (0..).zip(BACKENDS) {
        for end in [End::Close, End::Drop, End::PowerLoss] {
            for segment_bytes in [40_000, 1 << 30] {
                println!("{spec} {end:?} {segment_bytes}");
                check_rolling_log(&mut Simulated::new(spec, seed), end, segment_bytes);
                check_rolling_log(&mut SimulatedXfs(Simulated::new(spec, seed)), end, segment_bytes);
            }
        }
    }
}

#[test]
fn a_rolling_log_replaces_a_full_segment_without_a_free_inode() {
    let disk = Arc::new(PowerLoss::new());
    let mut log =
        RollingLog::open(disk.clone(), Path::new("/wal"), SegmentConfig::default(), 20_000).unwrap();
    log.append(batch(1, 1000, 5000)).unwrap();

    disk.set_inode_limit(Some(disk.used_inodes()));
    for end in [4, 8, 12].map(Offset::new) {
        while log.append(batch(1, 1000, 5000)).is_ok() {}
        assert_eq!(log.delete_before(end).unwrap(), end);
        assert_eq!(log.append(batch(1, 1000, 5000)).unwrap(), end);
    }
}

#[test]
fn a_rolling_log_frees_a_full_file_system() {
    let Some(mut disk) = Mounted::new() else { return };
    for spec in some(2, BACKENDS) {
        disk.spec = spec.parse().unwrap();
        for end in [End::Close, End::Drop] {
            println!("{spec} {end:?}");
            check_rolling_log(&mut disk, end, 40_000);
            disk.clear();
        }
    }
}
