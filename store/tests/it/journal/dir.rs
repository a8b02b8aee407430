//! The invariants of the journal, through a `LogDir` whose background tasks run on the calling thread.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_cleaner::{Cleaner, Manager, ManagerOptions};
use kseg_format::{Batches, LeaderEpoch, Origin, testing};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_log::internal::store::StoreDir;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, Offset, Result, TopicPartition};

use super::{ROOT, SMALL, cut_files, has_journal};
use crate::sweep::{simulated_disk, sweep_copies};

pub(super) fn open(disk: Arc<dyn Backend>) -> Result<LogDir> {
    open_with_timer(disk).map(|(dir, _)| dir)
}

fn open_with_timer(disk: Arc<dyn Backend>) -> Result<(LogDir, Arc<ManualScheduler>)> {
    open_sized(disk, SMALL)
}

fn open_sized(disk: Arc<dyn Backend>, journal_size: u64) -> Result<(LogDir, Arc<ManualScheduler>)> {
    let clock = Arc::new(ManualClock::new(1));
    let scheduler = ManualScheduler::new(clock.clone());
    let options = LogDirOptions {
        config: LogConfig { segment_index_bytes: 120, ..LogConfig::default() },
        clock,
        scheduler: scheduler.clone(),
        shutdown_threads: 1,
        journal_bytes: Some(journal_size),
        ..LogDirOptions::new(disk)
    };
    let dir = LogDir::open_replica(ROOT, options)?;
    Ok((dir, scheduler))
}

pub(super) fn partition(index: usize) -> TopicPartition {
    TopicPartition::new("t", index as i32)
}

pub(super) fn log(dir: &LogDir, index: usize) -> Result<Arc<Log>> {
    dir.get_or_create(&partition(index), None)
}

pub(super) fn create(dir: &LogDir) -> [Arc<Log>; 2] {
    dir.create_topic("t", 2, [("retention.ms", "-1"), ("cleanup.policy", "compact,delete")]).unwrap();
    [0, 1].map(|index| log(dir, index).unwrap())
}

/// Appends a batch with a record for each tag. All have one key. A value spans sectors, so its write can be torn.
pub(super) fn append(log: &Log, tags: Range<u8>) -> Result<()> {
    let bytes = testing::batch(Default::default(), 1, Some(b"key"), tags.map(|tag| [tag; 600]));
    log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client).map(drop)
}

/// Returns the offset and tag of each record from the log start on.
pub(super) fn records(log: &Log) -> Vec<(i64, u8)> {
    let (mut found, mut next) = (Vec::new(), log.log_start_offset());
    while let Some(region) = log.read(next, 1 << 20, Isolation::LogEnd, true).unwrap().region {
        let bytes = region.to_bytes().unwrap();
        if bytes.is_empty() {
            break;
        }
        for batch in Batches::partial(&bytes).map(Result::unwrap) {
            // An uncompressed batch ends with its last value and an empty list of headers.
            let (header, last_tag) = (batch.header(), batch.as_bytes()[batch.as_bytes().len() - 2]);
            let last = header.last_offset().get();
            let offsets = last + 1 - i64::from(header.records_count().unwrap())..=last;
            found.extend(offsets.map(|offset| (offset, last_tag - (last - offset) as u8)));
            next = header.next_offset();
        }
    }
    found.retain(|&(offset, _)| offset >= log.log_start_offset().get());
    found
}

pub(super) fn tags(log: &Log) -> Vec<u8> {
    records(log).into_iter().map(|(_, tag)| tag).collect()
}

fn commit(dir: &LogDir, logs: &[Arc<Log>; 2], tags: Range<u8>) {
    logs.iter().for_each(|log| append(log, tags.clone()).unwrap());
    dir.commit(&[&logs[0], &logs[1]]).into_iter().for_each(Result::unwrap);
    logs.iter().for_each(|log| _ = log.advance_high_watermark(log.log_end_offset()));
}

/// Returns a directory whose logs have the record 1 in their segments, and 2 and 3 only in the journal.
fn journalled(disk: Arc<dyn Backend>) -> (LogDir, [Arc<Log>; 2]) {
    let dir = open(disk).unwrap();
    let logs = create(&dir);
    commit(&dir, &logs, 1..2);
    dir.checkpoint_journal().unwrap();
    commit(&dir, &logs, 2..3);
    commit(&dir, &logs, 3..4);
    dir.checkpoint().unwrap();
    (dir, logs)
}

fn crashed(loss: Loss) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let _open = journalled(disk.clone());
    Arc::new(disk.after(loss))
}

fn restart(disk: &PowerLoss) -> (LogDir, [Arc<Log>; 2]) {
    let dir = open(Arc::new(disk.after(Loss::Everything))).unwrap();
    let logs = [0, 1].map(|index| log(&dir, index).unwrap());
    (dir, logs)
}

fn path(name: &str) -> PathBuf {
    Path::new(ROOT).join(name)
}

fn read(disk: &PowerLoss, name: &str) -> Vec<u8> {
    disk.names().read(&path(name), 1 << 20).unwrap().unwrap()
}

fn write(disk: &PowerLoss, name: &str, bytes: &[u8]) {
    disk.names().write(&path(name), bytes, true).unwrap();
    disk.names().sync_dir(path(name).parent().unwrap()).unwrap();
}

const SEGMENT: &str = "t-0/00000000000000000000.log";
const JOURNAL: [&str; 2] = ["kseg-journal.0", "kseg-journal.1"];

#[test]
fn a_group_takes_one_sync() {
    let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
    let (dir, logs) = journalled(disk.clone());
    disk.reset();
    commit(&dir, &logs, 4..5);
    let syncs =
        disk.tallies().into_iter().filter(|((call, _), _)| matches!(call, Call::Flush | Call::SyncDir));
    assert_eq!(syncs.map(|(_, tally)| tally.calls).sum::<u64>(), 1);
}

#[test]
fn the_recovery_point_never_counts_journalled_records() {
    let disk = Arc::new(PowerLoss::new());
    let (dir, logs) = journalled(disk.clone());
    assert_eq!((logs[0].recovery_point().get(), logs[0].durable_offset().get()), (1, 3));
    assert_eq!(read(&disk, "recovery-point-offset-checkpoint"), b"0\n2\nt 0 1\nt 1 1\n");
    let (_dir, restored) = restart(&disk);
    assert_eq!((tags(&restored[0]), restored[0].load_report().restored_records), (vec![1, 2, 3], 2));
    dir.checkpoint_journal().unwrap();
    assert_eq!((logs[0].recovery_point().get(), dir.journal_bytes()), (3, 0));
}

#[test]
fn an_idle_journal_is_checkpointed() {
    let (dir, timer) = open_with_timer(Arc::new(PowerLoss::new())).unwrap();
    let logs = create(&dir);
    commit(&dir, &logs, 1..2);
    timer.advance(1000);
    assert!(dir.journal_bytes() > 0);
    timer.advance(1000);
    assert_eq!((logs[1].recovery_point().get(), dir.journal_bytes()), (1, 0));
}

#[test]
fn steady_commits_reach_their_segments_within_a_minute() {
    let clock = Arc::new(ManualClock::new(1));
    let scheduler = ManualScheduler::new(clock.clone());
    let options =
        LogDirOptions { clock, scheduler: scheduler.clone(), ..LogDirOptions::new(crate::topics::memory()) };
    let dir = LogDir::open_replica(ROOT, LogDirOptions { journal_bytes: Some(64 << 20), ..options }).unwrap();
    let logs = create(&dir);

    for count in 1..=250 {
        commit(&dir, &logs, 0..1);
        scheduler.advance(500);
        assert_eq!(logs[0].recovery_point().get(), count / 100 * 100);
    }
}

#[test]
fn a_restored_torn_tail_leaves_no_warning_or_cut_file() {
    for loss in (0..24).map(Loss::Random).chain([Loss::Bytes]) {
        let disk = crashed(loss);
        let dir = open(disk.clone()).unwrap();
        for log in [0, 1].map(|index| log(&dir, index).unwrap()) {
            assert_eq!(
                (tags(&log), log.load_report().to_string()),
                (vec![1, 2, 3], String::new()),
                "{loss:?}"
            );
        }
        assert_eq!(cut_files(&disk.after(Loss::Everything), ROOT.as_ref()), [""; 0], "{loss:?}");
    }
}

#[test]
fn a_conflict_is_saved_and_reported() {
    let journalled = read(&crashed(Loss::Nothing), SEGMENT);
    let disk = crashed(Loss::Everything);
    // A program that does not know the journal appends first.
    let files = JOURNAL.map(|name| (name, read(&disk, name)));
    JOURNAL.iter().for_each(|name| assert!(disk.names().remove(&path(name)).unwrap()));
    let dir = open(disk.clone()).unwrap();
    append(&log(&dir, 0).unwrap(), 9..10).unwrap();
    dir.shutdown().unwrap();
    files.iter().for_each(|(name, bytes)| write(&disk, name, bytes));

    let dir = open(disk.clone()).unwrap();
    let logs = [0, 1].map(|index| log(&dir, index).unwrap());
    assert_eq!((tags(&logs[0]), tags(&logs[1])), (vec![1, 9], vec![1, 2, 3]));
    let report = logs[0].load_report();
    let [saved] = &report.journal_conflicts[..] else { panic!("{report:?}") };
    assert!(!report.is_quiet() && report.to_string().contains(saved.to_str().unwrap()));
    assert_eq!(
        read(&disk.after(Loss::Everything), saved.to_str().unwrap()),
        journalled[journalled.len() / 3..]
    );
}

#[test]
fn a_log_that_cannot_open_keeps_its_records_in_the_pending_file() {
    // The records are in both journal files, so that removing only one of them changes what a replay reads.
    let first = Arc::new(simulated_disk());
    let backend = Arc::new(Faulty::new(first.clone()));
    let (dir, logs) = journalled(backend.clone());
    backend.inject(Fault::on(Call::Flush).role("log").always().lost());
    let older = read(&first, JOURNAL[1]);
    (4..6).for_each(|tag| commit(&dir, &logs, tag..tag + 1));
    assert_ne!(older, read(&first, JOURNAL[1]));
    let crashed = first.after(Loss::Everything);
    // Undo the checkpoint that the full file has started.
    let mut sealed = read(&crashed, JOURNAL[1]);
    sealed[..4096].copy_from_slice(&older[..4096]);
    write(&crashed, JOURNAL[1], &sealed);
    let sound = read(&crashed, SEGMENT);
    let mut damaged = sound.clone();
    damaged[100] ^= 1;
    write(&crashed, SEGMENT, &damaged);

    sweep_copies(&crashed, 1, |disk, call| {
        disk.cut_at(call);
        let is_complete = open(disk.clone()).is_ok();
        for (loss, replay_again) in [(Loss::Nothing, true), (Loss::Bytes, false), (Loss::Random(call), true)]
        {
            let disk = Arc::new(disk.after(loss));
            if replay_again {
                let options =
                    LogDirOptions { protect_durable_records: true, ..LogDirOptions::new(disk.clone()) };
                let dir = LogDir::open_replica(ROOT, options).unwrap();
                assert!(matches!(log(&dir, 0), Err(kseg_log::Error::DurableRecordsCorrupt { .. })));
                assert_eq!(tags(&log(&dir, 1).unwrap()), [1, 2, 3, 4, 5]);
                assert!(!has_journal(&*disk));
            }
            write(&disk, SEGMENT, &sound);
            let (_dir, logs) = restart(&disk);
            assert_eq!(tags(&logs[0]), [1, 2, 3, 4, 5], "{loss:?} at call {call}");
            assert_eq!(logs[0].load_report().to_string(), "", "{loss:?} at call {call}");
        }
        if is_complete {
            assert!(!read(&disk.after(Loss::Everything), "t-0/kseg-journal-pending").is_empty());
            return false;
        }
        true
    });
}

#[test]
fn a_damaged_journal_is_refused_and_kept() {
    let disk = crashed(Loss::Everything);
    let sound = read(&disk, JOURNAL[1]);
    let mut damaged = sound.clone();
    damaged[4096 + 100] ^= 1;
    write(&disk, JOURNAL[1], &damaged);
    let error = open(disk.clone()).unwrap_err().to_string();
    assert!(error.contains("kseg-journal.1") && error.contains("damaged at position 4096"), "{error}");
    assert_eq!(read(&disk, JOURNAL[1]), damaged);
    write(&disk, JOURNAL[1], &sound);
    assert_eq!(tags(&restart(&disk).1[0]), [1, 2, 3]);
}

#[test]
fn a_partition_is_not_opened_alone_before_the_replay() {
    let error =
        Log::open_replica(path("t-0"), kseg_log::OpenOptions::new(crashed(Loss::Everything))).unwrap_err();
    assert!(error.to_string().contains("journal"), "{error}");
}

#[test]
fn compacted_batches_are_neither_restored_nor_a_conflict() {
    let disk = Arc::new(PowerLoss::new());
    let backend = Arc::new(Faulty::new(disk.clone()));
    let (dir, logs) = journalled(backend.clone());
    logs[0].roll(None).unwrap();
    commit(&dir, &logs, 4..5);
    // The power fails before the cleaner has saved its progress.
    backend.inject(Fault::on(Call::Replace).under(path("cleaner-offset-checkpoint")).always().lost());
    let manager = Manager::new(ManagerOptions::default(), backend, Arc::new(ManualClock::new(1))).unwrap();
    dir.set_compaction(Some(manager.clone()));
    let mut cleaner = Cleaner::new(manager.options().cleaner.clone()).unwrap();
    assert!(manager.pass(&mut cleaner).failed.is_empty());
    assert_eq!(tags(&logs[0]), [3, 4]);
    let (_dir, logs) = restart(&disk);
    assert_eq!((tags(&logs[0]), logs[0].load_report().to_string()), (vec![3, 4], String::new()));
}

#[test]
fn the_log_start_may_move_into_a_journalled_batch() {
    let disk = Arc::new(PowerLoss::new());
    let (dir, logs) = journalled(disk.clone());
    commit(&dir, &logs, 4..7);
    logs[0].delete_records_before(Some(Offset::new(4))).unwrap();
    dir.checkpoint().unwrap();
    let (_dir, logs) = restart(&disk);
    assert_eq!((tags(&logs[0]), logs[0].load_report().to_string()), (vec![5, 6], String::new()));
}

#[test]
fn a_partition_deleted_on_a_full_disk_does_not_come_back() {
    let disk = Arc::new(PowerLoss::new());
    let backend = Arc::new(Faulty::new(disk.clone()));
    let (dir, _logs) = journalled(backend.clone());
    JOURNAL.iter().for_each(|name| {
        backend.inject(Fault::on(Call::Write).under(path(name)).always().error(Fault::ENOSPC));
    });
    assert!(dir.delete(&partition(0)).unwrap() && dir.journal_bytes() > 0);
    log(&dir, 0).unwrap_err();
    backend.clear();
    for recreate in [false, true] {
        if recreate {
            log(&dir, 0).unwrap();
        }
        let (_dir, logs) = restart(&disk);
        assert_eq!((tags(&logs[0]), tags(&logs[1])), (vec![], vec![1, 2, 3]));
        assert_eq!(logs[0].load_report().to_string(), "");
    }
}

#[test]
fn a_successor_gets_no_records_from_a_journal_that_was_kept() {
    let backend = Arc::new(Faulty::new(crashed(Loss::Everything)));
    for index in 0..2 {
        let segments = Fault::on(Call::Write).under(path(&partition(index).to_string())).role("log");
        backend.inject(segments.always().error(Fault::ENOSPC));
    }
    let dir = StoreDir::open(ROOT.as_ref(), LogDirOptions::new(backend.clone()), None, None).unwrap();

    assert!(dir.delete(&partition(0)).unwrap() && has_journal(&*backend));
    log(&dir, 0).unwrap_err();

    backend.clear();
    assert_eq!(tags(&log(&dir, 0).unwrap()), [0; 0]);
    assert!(!has_journal(&*backend));
}

#[test]
fn commits_sync_their_segments_while_the_journal_is_full() {
    let disk = Arc::new(PowerLoss::new());
    let backend = Arc::new(Faulty::new(disk.clone()));
    let (dir, logs) = journalled(backend.clone());
    // After the next frame, the file can be neither extended nor freed.
    backend.inject(Fault::on(Call::Write).under(path(JOURNAL[1])).nth(2).always().error(Fault::ENOSPC));
    for tag in 4..14 {
        commit(&dir, &logs, tag..tag + 1);
        assert_eq!(tags(&restart(&disk).1[1]), Vec::from_iter(1..=tag));
    }
    assert!(JOURNAL.iter().map(|name| read(&disk, name).len() as u64).sum::<u64>() <= SMALL);
    assert_eq!((logs[1].recovery_point().get(), dir.offline()), (13, None));
    backend.clear();
    dir.checkpoint_journal().unwrap();
    commit(&dir, &logs, 14..15);
    assert_eq!((logs[1].recovery_point().get(), logs[1].durable_offset().get()), (13, 14));
}

#[test]
fn frequent_commits_enter_the_manifest_soon_afterwards() {
    let disk = Arc::new(PowerLoss::new());
    crate::topics::builder(disk.clone()).open(ROOT).unwrap().close().unwrap();
    let (dir, timer) = open_sized(disk.clone(), 64 << 20).unwrap();
    dir.create_topic("t", 1, [("segment.index.bytes", "1048576")]).unwrap();
    let log = log(&dir, 0).unwrap();
    let commit = || {
        append(&log, 0..1).unwrap();
        dir.commit(&[&log]).into_iter().for_each(Result::unwrap);
    };
    let changes_manifest = |action: &dyn Fn()| {
        let before = read(&disk, "kseg-manifest");
        action();
        read(&disk, "kseg-manifest") != before
    };

    for _ in 0..1000 {
        assert!(changes_manifest(&commit));
    }
    for _ in 0..3 {
        assert!(!changes_manifest(&commit));
        assert!(!changes_manifest(&commit));
        assert!(changes_manifest(&|| timer.advance(10)));
    }

    timer.advance(1000);
    assert!(!changes_manifest(&commit), "the previous second was busy");
    assert!(changes_manifest(&|| timer.advance(10)));

    timer.advance(1000);
    assert!(changes_manifest(&commit));
}
