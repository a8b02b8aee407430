//! The manager: selection, states, checkpoints, uncleanable partitions, retention and threads.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kseg_cleaner::diagnostics::{Next, PartitionState};
use kseg_cleaner::{Cleaner, CleanerOptions, Manager, ManagerOptions, NullKey};
use kseg_format::{BatchOptions, Codec, LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Backend, Call, Fault, Faulty, MemoryBackend, Moment, OpenHow, Watched, write_all};
use kseg_log::cleanup::Compaction;
use kseg_log::runtime::{Clock, ManualClock, ManualScheduler};
use kseg_log::{Log, LogConfig, LogDir, LogDirOptions, LogManager, OpenOptions, TopicPartition};

use crate::fixture::{Entry, NOW, batch, kv, tombstone, wait_until};

const HOUR: i64 = 3_600_000;

fn cleaner_options() -> CleanerOptions {
    let mut options = CleanerOptions::default();
    options.map_bytes = 24 * 1000;
    options.null_key = NullKey::Discard;
    options
}

/// Data directories `/d0`, `/d1` with logs `t-0`, `t-1`, ..., and a manager of them.
struct Pool {
    backend: Arc<dyn Backend>,
    clock: Arc<ManualClock>,
    scheduler: Arc<ManualScheduler>,
    manager: Arc<Manager>,
    cleaner: Cleaner,
}

impl Pool {
    fn new() -> Pool {
        Pool::with(ManagerOptions::default())
    }

    fn with(options: ManagerOptions) -> Pool {
        Pool::on(Arc::new(MemoryBackend::new()), options)
    }

    fn on(backend: Arc<dyn Backend>, mut options: ManagerOptions) -> Pool {
        let clock = Arc::new(ManualClock::new(NOW));
        let scheduler = ManualScheduler::new(clock.clone());
        options.cleaner = cleaner_options();
        let manager = Manager::new(options, backend.clone(), clock.clone()).unwrap();
        let cleaner = Cleaner::new(cleaner_options()).unwrap();
        Pool { backend, clock, scheduler, manager, cleaner }
    }

    fn log(&self, dir: &str, partition: i32, pairs: &[(&str, &str)]) -> Arc<Log> {
        self.log_in(dir, &format!("t-{partition}"), pairs)
    }

    fn log_in(&self, dir: &str, folder: &str, pairs: &[(&str, &str)]) -> Arc<Log> {
        let mut all = vec![
            ("cleanup.policy", "compact"),
            ("segment.index.bytes", "2400"),
            ("min.cleanable.dirty.ratio", "0.0"),
        ];
        all.extend_from_slice(pairs);
        let options = OpenOptions {
            config: LogConfig::from_pairs(all).unwrap(),
            clock: self.clock.clone(),
            scheduler: self.scheduler.clone(),
            ..OpenOptions::new(self.backend.clone())
        };
        // This file makes `dir` a data directory.
        self.backend.names().create_dir_all(Path::new(dir)).unwrap();
        self.backend.open(&Path::new(dir).join("replication-offset-checkpoint"), OpenHow::Create).unwrap();

        let log = Arc::new(Log::open_replica(PathBuf::from(dir).join(folder), options).unwrap());
        self.manager.add(Path::new(dir), log.clone()).unwrap();
        log
    }

    fn pass(&mut self) -> kseg_cleaner::diagnostics::Pass {
        self.manager.pass(&mut self.cleaner)
    }

    /// The partition that a pass cleans.
    fn cleaned(&mut self) -> Option<i32> {
        self.pass().cleaned.map(|(partition, ..)| partition.partition)
    }

    fn write(&self, dir: &str, text: &str) {
        self.backend.names().create_dir_all(Path::new(dir)).unwrap();
        let path = Path::new(dir).join("cleaner-offset-checkpoint");
        self.backend.names().replace(&path, text.as_bytes()).unwrap();
    }

    /// Returns the saved copy of a corrupt checkpoint after it was rewritten.
    fn saved_copy(&self, dir: &str) -> Option<String> {
        let path = Path::new(dir).join("cleaner-offset-checkpoint.damaged");
        self.backend.names().read(&path, 1 << 20).unwrap().map(|bytes| String::from_utf8(bytes).unwrap())
    }

    fn text(&self, dir: &str) -> String {
        let path = Path::new(dir).join("cleaner-offset-checkpoint");
        String::from_utf8(self.backend.names().read(&path, 1 << 20).unwrap().unwrap()).unwrap()
    }

    fn next(&self, partition: i32) -> Next {
        self.manager.status().into_iter().find(|s| s.partition == p(partition)).unwrap().next
    }
}

fn p(partition: i32) -> TopicPartition {
    TopicPartition::new("t", partition)
}

fn put(log: &Log, time: i64, entries: &[Entry<'_>]) {
    let times = vec![time; entries.len()];
    let bytes = batch(BatchOptions::default(), &times, entries);
    log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client).unwrap();
    log.update_high_watermark(log.log_end_offset());
}

/// Appends one key `count` times in its own segment.
fn fill(log: &Log, count: usize) {
    for n in 0..count {
        put(log, NOW, &[kv("k", &n.to_string())]);
    }
    log.roll(None).unwrap();
    log.update_high_watermark(log.log_end_offset());
}

fn damage(pool: &Pool, dir: &str, partition: i32, at: u64, bytes: &'static [u8]) {
    let path = PathBuf::from(format!("{dir}/t-{partition}/00000000000000000000.log"));
    let file = pool.backend.open(&path, OpenHow::Write).unwrap();
    write_all(&*file, at, Bytes::from_static(bytes).into()).unwrap();
}

#[test]
fn corrupt_partitions_are_skipped_and_the_others_are_cleaned() {
    let mut pool = Pool::new();
    let logs: Vec<_> = (0..3).map(|n| pool.log("/d0", n, &[])).collect();
    logs.iter().for_each(|log| fill(log, 4));
    damage(&pool, "/d0", 0, 8, &[0x7f]);
    damage(&pool, "/d0", 1, 16, &[0xff]);
    let mut seen = Vec::new();
    for _ in 0..4 {
        let pass = pool.pass();
        seen.extend(pass.cleaned.map(|(partition, ..)| (partition.partition, "cleaned")));
        seen.extend(
            pass.failed.into_iter().map(|(partition, error)| (partition.partition, error.kafka_name())),
        );
    }
    seen.sort_unstable();
    assert_eq!(seen, [(0, "CorruptRecordException"), (1, "CorruptRecordException"), (2, "cleaned")]);
    let marks = pool.manager.uncleanable();
    assert_eq!(marks.iter().map(|(p, _)| p.partition).collect::<Vec<_>>(), [0, 1]);
    assert!(marks[0].1.reason.contains("00000000000000000000.log"), "{}", marks[0].1.reason);
    let sealed = |n: usize| logs[n].sealed_segments().unwrap().0[0].size();
    assert_eq!(pool.manager.uncleanable_bytes(), sealed(0) + sealed(1));
    assert!(matches!(pool.next(0), Next::Uncleanable(_)));
    pool.manager.remove(&p(0)).unwrap();
    assert_eq!(pool.manager.uncleanable().len(), 1);
    // Repair the log and notify the manager.
    damage(&pool, "/d0", 1, 16, &[2]);
    assert!(pool.manager.clear_uncleanable(&p(1)) && !pool.manager.clear_uncleanable(&p(1)));
    assert_eq!(pool.cleaned(), Some(1));
}

#[test]
fn a_failed_partition_is_retried_with_backoff() {
    let mut pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);
    fill(&log, 4);
    damage(&pool, "/d0", 0, 16, &[0xff]);
    assert!(!pool.pass().failed.is_empty());
    for _ in 0..3 {
        let pass = pool.pass();
        assert!(!pass.did_something() && pass.failed.is_empty());
    }
    pool.clock.set(NOW + 600_000);
    assert!(!pool.pass().failed.is_empty());
    assert_eq!(pool.manager.uncleanable()[0].1.failures, 2);
    damage(&pool, "/d0", 0, 16, &[2]);
    pool.clock.set(NOW + 1_200_000);
    assert_eq!(pool.cleaned(), None);
    pool.clock.set(NOW + 1_800_000);
    assert_eq!(pool.cleaned(), Some(0));
    assert_eq!(pool.manager.uncleanable().len(), 0);
    assert_eq!((pool.manager.totals().rounds, pool.manager.totals().failed), (1, 2));
}

#[test]
fn setting_the_clock_back_does_not_delay_a_retry() {
    let mut pool = Pool::new();
    fill(&pool.log("/d0", 0, &[]), 4);
    damage(&pool, "/d0", 0, 16, &[0xff]);
    assert!(!pool.pass().failed.is_empty());
    damage(&pool, "/d0", 0, 16, &[2]);
    for (now_ms, cleaned) in [
        (NOW + 500_000, None),
        (NOW - HOUR, None),
        (NOW - HOUR + 99_999, None),
        (NOW - HOUR + 100_000, Some(0)),
    ] {
        pool.clock.set(now_ms);
        assert_eq!(pool.cleaned(), cleaned, "{}", now_ms - NOW);
        assert_eq!(pool.manager.since_last_run_ms(), 0);
    }
}

#[test]
fn an_out_of_range_checkpoint_is_rewritten_without_a_round() {
    for (checkpoint, file) in [("t 0 5\n", true), ("t 0 500\n", true), ("", false)] {
        let mut pool = Pool::new();
        let log = pool.log("/d0", 0, &[("min.cleanable.dirty.ratio", "1.0")]);
        fill(&log, 20);
        log.increment_log_start_offset(Offset::new(10)).unwrap();
        pool.write("/d0", &format!("0\n{}\n{checkpoint}", usize::from(file)));
        assert_eq!(pool.cleaned(), None);
        assert_eq!(pool.text("/d0"), if file { "0\n1\nt 0 10\n" } else { "0\n0\n" });
        let sections = pool.manager.status()[0].sections.unwrap();
        assert_eq!(sections.first_dirty.offset.get(), 10);
    }
}

#[test]
fn managers_of_one_folder_keep_the_entries_of_each_other() {
    let mut first = Pool::new();
    let mut second = Pool::on(first.backend.clone(), ManagerOptions::default());
    fill(&first.log("/d0", 0, &[]), 4);
    fill(&second.log("/d0", 1, &[]), 3);

    assert_eq!((first.cleaned(), second.cleaned()), (Some(0), Some(1)));
    assert_eq!(first.text("/d0"), "0\n2\nt 0 4\nt 1 3\n");
}

#[test]
fn a_standalone_log_has_its_entry_in_its_own_folder() {
    let mut first = Pool::new();
    let mut second = Pool::on(first.backend.clone(), ManagerOptions::default());
    fill(&first.log_in("/d0", "users", &[]), 4);
    fill(&second.log_in("/d0", "orders", &[]), 3);

    assert_eq!((first.cleaned(), second.cleaned()), (Some(0), Some(0)));
    assert_eq!((first.cleaned(), second.cleaned()), (None, None));
    assert!(first.text("/d0/users").ends_with(" 4\n"));
    assert!(first.text("/d0/orders").ends_with(" 3\n"));
    assert_eq!(first.backend.names().stat(Path::new("/d0/cleaner-offset-checkpoint")).unwrap(), None);
}

#[test]
fn a_log_is_added_only_with_the_parent_of_its_folder() {
    let pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);

    for dir in [log.dir(), Path::new("/")] {
        let refused = pool.manager.add(dir, log.clone()).unwrap_err();
        assert_eq!(
            refused.to_string(),
            format!("dir: expected the parent folder of /d0/t-0, found {}", dir.display())
        );
        assert_eq!(pool.backend.names().stat(&dir.join("cleaner-offset-checkpoint")).unwrap(), None);
    }
}

#[test]
fn a_round_writes_its_checkpoint_and_drops_stray_entries() {
    let mut pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);
    fill(&log, 4);
    pool.write("/d0", "0\n2\nt 0 0\nstray 7 9\n");
    assert_eq!(pool.cleaned(), Some(0));
    assert_eq!(pool.text("/d0"), "0\n1\nt 0 4\n");
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(4)));
    assert_eq!(pool.cleaned(), None);
    assert_eq!(pool.manager.state(&p(0)), None);
}

#[test]
fn passes_can_share_a_write_of_their_checkpoints_for_a_second() {
    let mut pool = Pool::new();
    let manager = pool.manager.clone();
    let clean = |pool: &mut Pool, partition| {
        fill(&pool.log("/d0", partition, &[]), 4);
        assert_eq!((pool.cleaned(), pool.cleaned()), (Some(partition), None));
        pool.text("/d0")
    };

    let ((), failed) = manager.sharing_writes(|| {
        assert_eq!(clean(&mut pool, 0), "0\n0\n");
        assert_eq!(clean(&mut pool, 1), "0\n0\n");
        pool.clock.set(NOW + 1000);
        assert_eq!(clean(&mut pool, 2), "0\n2\nt 0 4\nt 1 4\n");
    });

    assert!(failed.is_empty());
    assert_eq!(pool.text("/d0"), "0\n3\nt 0 4\nt 1 4\nt 2 4\n");
    assert!(clean(&mut pool, 3).ends_with("t 3 4\n"));
}

#[test]
fn checkpoints_are_lowered_moved_and_removed() {
    let mut pool = Pool::new();
    let logs: Vec<_> = (0..2).map(|n| pool.log("/d0", n, &[])).collect();
    logs.iter().for_each(|log| fill(log, 4));
    while pool.cleaned().is_some() {}
    assert_eq!(pool.text("/d0"), "0\n2\nt 0 4\nt 1 4\n");
    pool.manager.cut(&p(0), Offset::new(9)).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(4)));
    pool.manager.cut(&p(0), Offset::new(2)).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(2)));
    // The checkpoint of a log that is not compacted is not lowered.
    logs[0].update_config(LogConfig::default()).unwrap();
    pool.manager.cut(&p(0), Offset::new(1)).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(2)));

    assert!(pool.manager.moved(&p(1), Path::new("/d1"), &logs[1]).is_err());
    pool.backend.names().create_dir_all(Path::new("/d1")).unwrap();
    pool.manager.pause(&p(1));
    pool.manager.moved(&p(1), Path::new("/d1"), &logs[1]).unwrap();
    pool.manager.resume(&p(1)).unwrap();
    assert_eq!((pool.text("/d0"), pool.text("/d1")), ("0\n1\nt 0 2\n".into(), "0\n1\nt 1 4\n".into()));
    assert_eq!(pool.manager.checkpoint(&p(1)).unwrap(), Some(Offset::new(4)));
    pool.manager.remove(&p(0)).unwrap();
    assert_eq!(pool.text("/d0"), "0\n0\n");
}

#[test]
fn a_corrupt_checkpoint_file_is_saved_and_replaced() {
    for text in ["0\n1\nt 0 x\n", "0\n1\nt x 1\n", "0\n1\nt 0\n", "0\n2\nt 0 1\n", "1\n0\n", "\n0\n"] {
        let mut pool = Pool::new();
        for (dir, n) in [("/d0", 0), ("/d1", 1)] {
            fill(&pool.log(dir, n, &[]), 4);
        }
        pool.write("/d0", text);
        let mut cleaned = vec![pool.cleaned(), pool.cleaned()];
        cleaned.sort_unstable();
        assert_eq!(cleaned, [Some(0), Some(1)], "{text:?}");
        assert_eq!(pool.text("/d0"), "0\n1\nt 0 4\n");
        assert_eq!(pool.saved_copy("/d0").as_deref(), Some(text), "{text:?}");
        assert_eq!(pool.manager.damaged_checkpoints(), []);
    }
}

#[test]
fn an_empty_checkpoint_file_is_not_corrupt() {
    for text in ["0\n", ""] {
        let mut pool = Pool::new();
        fill(&pool.log("/d0", 0, &[]), 4);
        pool.write("/d0", text);
        assert_eq!(pool.cleaned(), Some(0));
        assert_eq!(pool.manager.damaged_checkpoints(), []);
        assert_eq!(pool.saved_copy("/d0"), None);
    }
}

#[test]
fn a_checkpoint_is_read_from_the_directory_of_its_log() {
    // Both directories list the partition.
    let pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);
    pool.log("/d1", 1, &[]);
    fill(&log, 4);
    pool.write("/d0", "0\n1\nt 0 2\n");
    pool.write("/d1", "0\n1\nt 0 4\n");
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(2)));
}

#[test]
fn a_corrupt_checkpoint_is_reported_with_file_and_line() {
    let damaged = Pool::new();
    damaged.log("/d0", 0, &[]);
    damaged.write("/d0", "nonsense");
    damaged.manager.status();
    let message = damaged.manager.damaged_checkpoints()[0].to_string();
    assert!(message.contains("cleaner-offset-checkpoint") && message.contains("line 1"), "{message}");
}

/// Corruption is detected before the first lookup, and entries of absent logs are preserved.
#[test]
fn a_checkpoint_is_validated_when_its_directory_is_added() {
    let mut pool = Pool::new();
    pool.write("/d0", "0\n1\nt 7 1x1\n");
    fill(&pool.log("/d0", 0, &[]), 4);
    assert_eq!(pool.manager.damaged_checkpoints().len(), 1);
    pool.write("/d0", "0\n3\nt 7 1\nt 8 2\nt 9 3\n");
    pool.manager.attached(Path::new("/d0"), &[p(8)]);
    pool.manager.attached(Path::new("/d1"), &[p(9)]);
    assert_eq!(pool.cleaned(), Some(0));
    assert_eq!(pool.text("/d0"), "0\n2\nt 0 4\nt 8 2\n");
}

#[test]
fn a_pass_applies_retention_only_to_healthy_compact_delete_logs() {
    for (policy, marked, deleted) in [
        ("delete", false, 0),
        ("compact,delete", false, 1),
        ("compact", false, 0),
        ("compact,delete", true, 0),
    ] {
        let mut pool = Pool::with({
            let mut options = ManagerOptions::default();
            options.retry_ms = None;
            options
        });
        let pairs =
            [("cleanup.policy", policy), ("retention.bytes", "100"), ("min.cleanable.dirty.ratio", "1.0")];
        let log = pool.log("/d0", 0, &pairs);
        fill(&log, 4);
        fill(&log, 4);
        if marked {
            damage(&pool, "/d0", 0, 16, &[0xff]);
            let config = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.0")];
            log.update_config(LogConfig::from_pairs(config).unwrap()).unwrap();
            assert!(!pool.pass().failed.is_empty());
            log.update_config(LogConfig::from_pairs(pairs).unwrap()).unwrap();
        }
        assert_eq!(pool.pass().deleted, deleted, "{policy} {marked}");
    }
}

#[test]
fn an_empty_policy_deletes_only_below_the_log_start() {
    let mut pool = Pool::new();
    let log = pool.log("/d0", 0, &[("cleanup.policy", ""), ("retention.bytes", "1"), ("retention.ms", "1")]);
    fill(&log, 4);
    fill(&log, 4);
    assert_eq!(pool.pass().deleted + log.delete_old_segments().unwrap().deleted, 0);
    log.increment_log_start_offset(Offset::new(4)).unwrap();
    assert_eq!(log.delete_old_segments().unwrap().deleted, 1);
}

#[test]
fn a_checkpoint_does_not_follow_the_log_start_over_unsynced_records() {
    let mut pool = Pool::new();
    let log = pool.log("/d0", 0, &[("cleanup.policy", "compact,delete"), ("retention.ms", "-1")]);
    fill(&log, 4);
    assert_eq!(pool.cleaned(), Some(0));

    (0..4).for_each(|_| put(&log, NOW, &[kv("k", "unsynced")]));
    log.increment_log_start_offset(Offset::new(6)).unwrap();
    pool.pass();
    assert_eq!(pool.text("/d0"), "0\n1\nt 0 4\n");

    // The scheduler syncs the sealed segment at once.
    log.roll(None).unwrap();
    log.increment_log_start_offset(Offset::new(8)).unwrap();
    pool.pass();
    assert_eq!(pool.text("/d0"), "0\n1\nt 0 8\n");
}

#[test]
fn a_compact_delete_log_is_cleaned_and_then_expires() {
    for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let mut pool = Pool::new();
        let pairs = [
            ("cleanup.policy", "compact,delete"),
            ("retention.ms", "3600000"),
            ("min.compaction.lag.ms", "1000"),
        ];
        let log = pool.log("/d0", 0, &pairs);
        let large = "large".repeat(4000);
        for round in 0..3 {
            for key in 0..100 {
                let (key, value) = (format!("{key}"), format!("{round}"));
                let bytes =
                    batch(BatchOptions { codec, ..BatchOptions::default() }, &[NOW], &[kv(&key, &value)]);
                log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client).unwrap();
            }
            if round == 0 {
                put(&log, NOW, &[kv("large", &large)]);
            }
        }
        log.update_high_watermark(log.log_end_offset());
        log.roll(None).unwrap();
        log.update_high_watermark(log.log_end_offset());
        let before = log.size();
        assert_eq!(pool.cleaned(), None);
        assert!(matches!(pool.next(0), Next::TooYoung { min_compaction_lag_ms: 1000 }));
        pool.clock.set(NOW + 1001);
        assert_eq!(pool.cleaned(), Some(0));
        assert!(log.size() < before);
        let status = &pool.manager.status()[0];
        let (end, stats) = status.last_round.unwrap();
        assert_eq!((end.get(), stats.records_read, stats.records_written), (301, 301, 101));
        pool.clock.set(NOW + HOUR + 1);
        assert_eq!(pool.pass().deleted, 1);
        assert_eq!((log.log_start_offset(), log.size()), (log.log_end_offset(), 0));
    }
}

#[test]
fn an_open_transaction_blocks_cleaning() {
    let mut pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);
    let open = crate::fixture::producer(1, 0, 0, true);
    log.append_as_leader(batch(open, &[NOW], &[kv("k", "1")]), LeaderEpoch::new(0), Origin::Client).unwrap();
    fill(&log, 4);
    assert_eq!(pool.cleaned(), None);
    assert_eq!(pool.next(0), Next::Undecided { last_stable: Offset::ZERO });
    assert!(pool.next(0).to_string().contains("open transaction"));
}

#[test]
fn an_idle_manager_reports_zero_totals_and_its_idle_time() {
    let pool = Pool::new();
    let totals = pool.manager.totals();
    assert_eq!((totals.rounds, totals.dead_threads, totals.time_max.as_secs()), (0, 0, 0));
    pool.clock.set(NOW + 7);
    assert_eq!(pool.manager.since_last_run_ms(), 7);
}

#[test]
fn segment_size_and_cleanup_policy_are_validated() {
    for (key, value, good) in [
        ("segment.bytes", "1048575", false),
        ("cleanup.policy", "COMPACT", false),
        ("cleanup.policy", "compact,delete", true),
        ("cleanup.policy", "", true),
    ] {
        assert_eq!(LogConfig::from_pairs([(key, value)]).is_ok(), good, "{key}={value}");
    }
}

#[test]
fn a_zero_rate_and_zero_threads_are_rejected() {
    let mut options = ManagerOptions::default();
    options.max_bytes_per_second = Some(0.0);
    assert!(options.validate().is_err());
    assert!(Pool::new().manager.start(0).is_err());
}

#[test]
fn a_failed_round_defers_retention_to_the_next_pass() {
    let mut pool = Pool::new();
    let bad = pool.log("/d0", 0, &[]);
    fill(&bad, 8);
    damage(&pool, "/d0", 0, 16, &[0xff]);
    let pairs = [
        ("cleanup.policy", "compact,delete"),
        ("retention.bytes", "10"),
        ("min.cleanable.dirty.ratio", "1.0"),
    ];
    let expiring = pool.log("/d0", 1, &pairs);
    fill(&expiring, 4);
    fill(&expiring, 4);
    let pass = pool.pass();
    assert!(!pass.failed.is_empty() && pass.deleted == 0);
    assert_eq!(pool.pass().deleted, 1);
}

/// Blocks a file path with a non-empty directory.
fn block_path(pool: &Pool, path: &str) {
    pool.backend.names().create_dir_all(&Path::new(path).join("x")).unwrap();
}

fn partitions(failed: &[(TopicPartition, kseg_cleaner::Error)]) -> Vec<i32> {
    failed.iter().map(|(partition, _)| partition.partition).collect()
}

#[test]
fn selection_errors_are_reported_per_log_and_block_no_others() {
    let mut pool = Pool::new();
    for (dir, n) in [("/d0", 0), ("/d0", 1), ("/d1", 2)] {
        fill(&pool.log(dir, n, &[]), 4);
    }
    pool.backend.names().remove(Path::new("/d0/cleaner-offset-checkpoint")).unwrap();
    block_path(&pool, "/d0/cleaner-offset-checkpoint");
    let pass = pool.pass();
    assert_eq!(partitions(&pass.failed), [0, 1]);
    for (_, error) in &pass.failed {
        assert!(error.to_string().contains("/d0/cleaner-offset-checkpoint"), "{error}");
    }
    assert_eq!(pass.cleaned.unwrap().0, p(2));
    assert_eq!(pool.manager.totals().troubles, 2);
    let (partition, trouble) = pool.manager.last_failure().unwrap();
    assert_eq!((partition, trouble.failures, trouble.since_ms), (p(1), 1, NOW));
    // They are skipped and reported only once.
    assert!(pool.pass().failed.is_empty());
}

/// Three logs in `/d0` that are too large, and not dirty enough to be cleaned.
fn add_three_oversized_logs(pool: &mut Pool) {
    let pairs = [
        ("cleanup.policy", "compact,delete"),
        ("retention.bytes", "1"),
        ("min.cleanable.dirty.ratio", "1.0"),
    ];
    for n in 0..3 {
        let log = pool.log("/d0", n, &pairs);
        fill(&log, 4);
        fill(&log, 4);
    }
}

#[test]
fn retention_errors_are_reported_per_log() {
    let mut pool = Pool::new();
    add_three_oversized_logs(&mut pool);
    for n in [0, 2] {
        block_path(&pool, &format!("/d0/t-{n}/00000000000000000000.log.deleted"));
    }
    let pass = pool.pass();
    assert_eq!((partitions(&pass.failed), pass.deleted), (vec![0, 2], 1));
    assert_eq!(pool.manager.totals().troubles, 2);
    assert_eq!(pool.manager.uncleanable().iter().map(|(p, _)| p.partition).collect::<Vec<_>>(), [0, 2]);
}

#[test]
fn a_failed_checkpoint_write_is_retried_with_backoff() {
    let mut pool = Pool::new();
    fill(&pool.log("/d0", 0, &[]), 4);
    block_path(&pool, "/d0/cleaner-offset-checkpoint.tmp");
    let pass = pool.pass();
    assert!(pass.cleaned.is_some());
    assert_eq!(partitions(&pass.failed), [0]);
    assert!(pass.failed[0].1.to_string().contains("cleaner-offset-checkpoint"), "{}", pass.failed[0].1);
    // The same bytes are retried with increasing backoff.
    for (after_ms, rounds) in [(0, 1), (600_000, 2), (1_200_000, 2), (1_800_000, 3)] {
        pool.clock.set(NOW + after_ms);
        pool.pass();
        let totals = pool.manager.totals();
        assert_eq!((totals.rounds, totals.troubles), (rounds, rounds), "after {after_ms} ms");
    }
    assert!(matches!(pool.next(0), Next::Uncleanable(mark) if mark.failures == 3));
}

#[test]
fn threads_report_a_failed_checkpoint_write() {
    let threaded = Pool::new();
    fill(&threaded.log("/d0", 0, &[]), 4);
    block_path(&threaded, "/d0/cleaner-offset-checkpoint.tmp");
    let threads = threaded.manager.start(1).unwrap();
    wait_until(|| threaded.manager.last_failure().is_some());
    threads.stop();
    assert_eq!(threaded.manager.totals().rounds, 1);
    assert_eq!(threaded.manager.last_failure().unwrap().0, p(0));
    assert_eq!(threaded.manager.uncleanable().len(), 1);
}

#[test]
fn stopping_one_thread_pool_leaves_another_running() {
    for _ in 0..20 {
        let mut options = ManagerOptions::default();
        options.backoff_ms = 1;
        let pool = Pool::with(options);
        let others = pool.manager.start(8).unwrap();
        let threads = pool.manager.start(2).unwrap();
        drop(others);
        fill(&pool.log("/d0", 0, &[]), 4);
        wait_until(|| pool.manager.totals().rounds == 1);
        assert_eq!(threads.count(), 2);
    }
}

/// A pool whose backend panics at one call on a file of this role, once it is armed.
fn panics(call: Call, role: &'static str) -> (Pool, Arc<AtomicBool>) {
    let armed = Arc::new(AtomicBool::new(false));
    let trigger = armed.clone();
    let backend = Watched::new(Arc::new(MemoryBackend::new()), move |moment, seen, path| {
        let there = path.extension().is_some_and(|extension| extension == role);
        if moment == Moment::Before && seen == call && there && trigger.swap(false, Ordering::Relaxed) {
            panic!("a fault below the cleaner");
        }
    });
    (Pool::on(Arc::new(backend), ManagerOptions::default()), armed)
}

#[test]
fn a_panic_in_a_round_releases_the_partition() {
    let (mut pool, armed) = panics(Call::Open, "cleaned");
    let log = pool.log("/d0", 0, &[]);
    fill(&log, 4);
    armed.store(true, Ordering::Relaxed);
    let threads = pool.manager.start(1).unwrap();
    wait_until(|| pool.manager.totals().dead_threads == 1);
    threads.stop();
    assert_eq!(pool.manager.state(&p(0)), None);
    pool.manager.configured(&p(0), true).unwrap();
    let (_, trouble) = pool.manager.last_failure().unwrap();
    assert!(trouble.reason.contains("t-0") && trouble.reason.contains("panic"), "{}", trouble.reason);
    let totals = pool.manager.totals();
    assert_eq!((totals.failed, totals.troubles, totals.rounds), (1, 1, 0));
    // It is retried after the backoff.
    assert_eq!(pool.cleaned(), None);
    pool.clock.set(NOW + 600_000);
    assert_eq!(pool.cleaned(), Some(0));
}

#[test]
fn a_panic_in_retention_or_while_paused_releases_the_partition() {
    let (mut pool, armed) = panics(Call::Rename, "log");
    add_three_oversized_logs(&mut pool);
    armed.store(true, Ordering::Relaxed);
    let panicked = catch_unwind(AssertUnwindSafe(|| drop(pool.pass())));
    assert!(panicked.is_err());
    for n in 0..3 {
        assert_eq!(pool.manager.state(&p(n)), None);
    }
    let held = catch_unwind(AssertUnwindSafe(|| {
        pool.manager.while_paused(&p(0), || -> kseg_cleaner::Result<()> { panic!("while it is paused") })
    }));
    assert!(held.is_err());
    assert_eq!(pool.manager.state(&p(0)), None);
}

#[test]
fn status_says_why_a_log_is_not_compacted() {
    let mut pool = Pool::new();
    let active = pool.log("/d0", 0, &[]);
    put(&active, NOW, &[kv("k", "1"), kv("k", "2"), tombstone("k")]);
    assert_eq!(pool.cleaned(), None);
    assert!(matches!(pool.next(0), Next::AllActive { .. }), "{:?}", pool.next(0));
    let ratio = pool.log("/d0", 1, &[("min.cleanable.dirty.ratio", "1.0")]);
    fill(&ratio, 4);
    assert!(matches!(pool.next(1), Next::BelowRatio { .. }));
    let worth = pool.log("/d0", 2, &[]);
    fill(&worth, 4);
    assert!(matches!(pool.next(2), Next::Waiting { .. }));
    assert_eq!(pool.cleaned(), Some(2));
    assert_eq!(pool.next(2), Next::AllClean);
    for status in pool.manager.status() {
        assert!(status.next.to_string().len() > 10);
    }
}

#[test]
fn each_pause_takes_effect_and_needs_its_own_resume() {
    let pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);
    fill(&log, 4);
    let threads = pool.manager.start(2).unwrap();
    assert_eq!(threads.count(), 2);
    for n in 0..30 {
        fill(&log, 2);
        pool.manager.pause(&p(0));
        assert_eq!(pool.manager.state(&p(0)), Some(PartitionState::Paused(1)));
        pool.manager.pause(&p(0));
        pool.manager.resume(&p(0)).unwrap();
        assert_eq!(pool.manager.state(&p(0)), Some(PartitionState::Paused(1)), "{n}");
        pool.manager.resume(&p(0)).unwrap();
    }
    threads.stop();
    assert_eq!(pool.manager.state(&p(0)), None);
    assert!(pool.manager.resume(&p(0)).is_err());
    // Two threads pause concurrently.
    let threads = pool.manager.start(1).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                for _ in 0..50 {
                    pool.manager.pause(&p(0));
                    pool.manager.resume(&p(0)).unwrap();
                }
            });
        }
    });
    drop(threads);
    assert_eq!(pool.manager.state(&p(0)), None);
}

#[test]
fn disabling_compaction_aborts_running_rounds() {
    let pool = Pool::new();
    let logs: Vec<_> = (0..2).map(|n| pool.log("/d0", n, &[])).collect();
    let threads = pool.manager.start(2).unwrap();
    for log in &logs {
        fill(log, 50);
    }
    for n in 0..2 {
        logs[n as usize].update_config(LogConfig::default()).unwrap();
        pool.manager.configured(&p(n), true).unwrap();
        assert_eq!(pool.manager.state(&p(n)), None);
        assert!(!logs[n as usize].config().cleanup_policy.compact);
    }
    threads.stop();
    assert_eq!(pool.manager.totals().dead_threads, 0);
}

#[test]
fn truncation_lowers_the_checkpoint() {
    let mut pool = Pool::new();
    let log = pool.log("/d0", 0, &[]);
    fill(&log, 4);
    fill(&log, 4);
    assert_eq!(pool.cleaned(), Some(0));
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(8)));
    put(&log, NOW, &[kv("k", "v"), kv("l", "v")]);
    log.truncate_to(Offset::new(8)).unwrap();
    pool.manager.cut(&p(0), log.active_base_offset().unwrap()).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(8)));
    log.truncate_to(Offset::new(3)).unwrap();
    pool.manager.cut(&p(0), log.active_base_offset().unwrap()).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::ZERO));
    fill(&log, 4);
    assert_eq!(pool.cleaned(), Some(0));
    log.truncate_fully_and_start_at(Offset::new(2), None).unwrap();
    pool.manager.cut(&p(0), log.active_base_offset().unwrap()).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(2)));
    assert_eq!(pool.manager.state(&p(0)), None);
}

/// Directory operations on logs notify the manager and do not overlap with cleaning.
#[test]
fn directory_operations_update_the_manager() {
    let mut pool = Pool::new();
    let options = LogDirOptions {
        config: LogConfig::from_pairs([
            ("cleanup.policy", "compact"),
            ("min.cleanable.dirty.ratio", "0.0"),
            ("segment.index.bytes", "2400"),
        ])
        .unwrap(),
        clock: pool.clock.clone(),
        scheduler: pool.scheduler.clone(),
        ..LogDirOptions::new(pool.backend.clone())
    };
    let dirs = [PathBuf::from("/d0"), PathBuf::from("/d1")];
    let logs = LogManager::open_replica(&dirs, &options).unwrap();
    let compaction: Arc<dyn Compaction> = pool.manager.clone();
    logs.set_compaction(Some(&compaction));
    let source: &LogDir = logs.live().next().unwrap();
    for n in 0..3 {
        let log = source.get_or_create(&p(n), None).unwrap();
        pool.manager.add(Path::new("/d0"), log.clone()).unwrap();
        fill(&log, 4);
        fill(&log, 4);
    }
    while pool.cleaned().is_some() {}
    assert_eq!(pool.text("/d0"), "0\n3\nt 0 8\nt 1 8\nt 2 8\n");
    // Truncating below the active segment lowers the checkpoint to the new active segment's base.
    let log = source.get(&p(0)).unwrap().unwrap();
    put(&log, NOW, &[kv("k", "v"), kv("l", "v")]);
    source.truncate_to(&p(0), Offset::new(8)).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::new(8)));
    source.truncate_to(&p(0), Offset::new(3)).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(0)).unwrap(), Some(Offset::ZERO));
    source.truncate_fully_and_start_at(&p(1), Offset::new(2), None).unwrap();
    assert_eq!(pool.manager.checkpoint(&p(1)).unwrap(), Some(Offset::new(2)));
    assert_eq!((pool.manager.state(&p(0)), pool.manager.state(&p(1))), (None, None));
    // The checkpoint moves with its log.
    while logs.move_step(&p(2), Path::new("/d1"), 1 << 20).unwrap() > 0 {}
    assert_eq!((pool.text("/d0"), pool.text("/d1")), ("0\n2\nt 0 0\nt 1 2\n".into(), "0\n1\nt 2 8\n".into()));
    let moved = logs.get(&p(2)).unwrap().unwrap();
    fill(&moved, 4);
    assert_eq!(pool.cleaned(), Some(2));
    assert_eq!(pool.manager.checkpoint(&p(2)).unwrap(), Some(Offset::new(12)));
    // Deleting a log removes its checkpoint.
    assert!(logs.delete(&p(0)).unwrap());
    assert_eq!(pool.manager.partitions(), [p(1), p(2)]);
    assert_eq!(pool.text("/d0"), "0\n1\nt 1 2\n");
    assert_eq!(pool.manager.state(&p(2)), None);
    // The same holds for a log that is not open or not registered. Other entries remain.
    source.get_or_create(&p(3), None).unwrap();
    pool.backend.names().create_dir_all(Path::new("/d0/t-4")).unwrap();
    pool.write("/d0", "0\n3\nt 1 2\nt 3 5\nt 4 6\n");
    assert!(source.delete(&p(3)).unwrap() && source.delete(&p(4)).unwrap());
    assert_eq!(pool.text("/d0"), "0\n1\nt 1 2\n");
    // Disabling compaction aborts the running round, if any.
    logs.alter_topic("t", &[("cleanup.policy", "delete")], &[]).unwrap();
    assert!(matches!(pool.next(2), Next::NotCompacted));
    assert_eq!(pool.manager.state(&p(2)), None);
    for (_, report) in logs.shutdown() {
        assert!(report.unwrap().failed.is_empty());
    }
}

#[test]
fn a_process_limit_fails_one_pass_only() {
    let faulty = Arc::new(Faulty::new(Arc::new(MemoryBackend::new())));
    let mut pool = Pool::on(faulty.clone(), ManagerOptions::default());
    fill(&pool.log("/d0", 0, &[]), 4);
    faulty.inject(Fault::on_any().error(Fault::ENOMEM));
    assert_eq!(pool.pass().failed.len(), 1);
    assert_eq!(pool.cleaned(), Some(0));
}

fn open_dir(pool: &Pool) -> LogDir {
    let options = LogDirOptions {
        clock: pool.clock.clone(),
        scheduler: pool.scheduler.clone(),
        ..LogDirOptions::new(pool.backend.clone())
    };
    LogDir::open_replica(Path::new("/d0"), options).unwrap()
}

#[test]
fn a_directory_registers_and_unregisters_its_logs() {
    let mut pool = Pool::new();
    let dir = open_dir(&pool);
    dir.create_topic("t", 3, []).unwrap();
    pool.write("/d0", "0\n1\nt 2 9\n");
    fill(&dir.get_or_create(&p(0), None).unwrap(), 4);
    dir.set_compaction(Some(pool.manager.clone()));
    fill(&dir.get_or_create(&p(1), None).unwrap(), 5);
    assert_eq!(pool.cleaned(), None);
    dir.alter_topic("t", [("cleanup.policy", "compact")], []).unwrap();
    while pool.cleaned().is_some() {}
    drop(dir);
    assert_eq!(pool.text("/d0"), "0\n3\nt 0 4\nt 1 5\nt 2 9\n");
    assert_eq!(pool.manager.partitions(), []);

    // The stored policy no longer counts once a broker owns the directory.
    pool.backend.names().replace(Path::new("/d0/bootstrap.checkpoint"), b"").unwrap();
    let dir = open_dir(&pool);
    dir.set_compaction(Some(pool.manager.clone()));
    fill(&dir.get_or_create(&p(0), None).unwrap(), 20);
    assert_eq!((pool.cleaned(), pool.manager.partitions()), (None, vec![p(0)]));
}

#[test]
fn the_directory_applies_retention_after_the_threads_stop() {
    let pool = Pool::new();
    let dir = open_dir(&pool);
    dir.set_compaction(Some(pool.manager.clone()));
    dir.create_topic("t", 1, [("cleanup.policy", "compact,delete"), ("retention.ms", "1")]).unwrap();
    let log = dir.get_or_create(&p(0), None).unwrap();
    let threads = pool.manager.start(1).unwrap();
    assert!(pool.manager.serves(&p(0)));
    drop(threads);
    fill(&log, 4);
    dir.start_background(&kseg_log::config::BrokerConfig::default());
    pool.scheduler.advance(30_000);
    assert_eq!(log.log_start_offset(), Offset::new(4));
    assert!(dir.warnings()[0].contains("needs a running cleaner"));
}

/// Simulates writes that take `write_ms` on a manual clock, with a manager that yields above 20 ms.
fn yielded(write_ms: i64, limit: Option<f64>) -> u64 {
    let clock = Arc::new(ManualClock::new(NOW));
    let scheduler = ManualScheduler::new(clock.clone());
    let shared_clock = clock.clone();
    let slow = Watched::new(Arc::new(MemoryBackend::new()), move |moment, call, path| {
        let appends = path.extension().is_some_and(|role| role == "log");
        if moment == Moment::Before && call == Call::Write && appends {
            shared_clock.set(shared_clock.now_ms() + write_ms);
        }
    });
    let backend: Arc<dyn Backend> = Arc::new(slow);
    let mut options = ManagerOptions::default();
    options.cleaner = cleaner_options();
    options.cleaner.io_buffer_bytes = 512;
    options.yield_above_ms = limit;
    let manager = Manager::new(options.clone(), backend.clone(), clock.clone()).unwrap();
    let config = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0.0")];
    let open = OpenOptions {
        config: LogConfig::from_pairs(config).unwrap(),
        clock: clock.clone(),
        scheduler,
        ..OpenOptions::new(backend)
    };
    let log = Arc::new(Log::open_replica(Path::new("/d0/t-0"), open).unwrap());
    manager.add(Path::new("/d0"), log.clone()).unwrap();
    fill(&log, 60);
    let mut cleaner = Cleaner::new(options.cleaner).unwrap();
    for _ in 0..3 {
        // One append in sixteen is timed.
        for n in 0..16 {
            put(&log, NOW, &[kv("other", &n.to_string())]);
        }
        log.roll(None).unwrap();
        clock.set(clock.now_ms() + 20);
        assert!(manager.pass(&mut cleaner).cleaned.is_some());
    }
    u64::try_from(manager.totals().yielded.as_millis()).unwrap()
}

#[test]
fn cleaning_yields_while_appends_are_slow() {
    assert!(yielded(50, Some(20.0)) >= 5);
    assert_eq!(yielded(0, Some(20.0)), 0);
    assert_eq!(yielded(50, None), 0);
}

#[test]
fn sealed_segments_are_flushed_before_they_are_compacted() {
    #[derive(Debug)]
    struct Stalled;
    impl kseg_log::runtime::Scheduler for Stalled {
        fn schedule(&self, _: &'static str, _: u64, _: kseg_log::runtime::Task) {}
    }
    let mut pool = Pool::new();
    let options = OpenOptions {
        config: LogConfig::from_pairs([("cleanup.policy", "compact")]).unwrap(),
        scheduler: Arc::new(Stalled),
        ..OpenOptions::new(pool.backend.clone())
    };
    let log = Arc::new(Log::open_replica(Path::new("/d0/t-0"), options).unwrap());
    pool.manager.add(Path::new("/d0"), log.clone()).unwrap();
    let bytes = batch(BatchOptions::default(), &[NOW], &[kv("k", "v")]);
    log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client).unwrap();
    log.advance_high_watermark(log.roll(None).unwrap());
    assert_eq!(log.recovery_point(), Offset::ZERO);
    assert_eq!(pool.cleaned(), Some(0));
    assert_eq!(log.recovery_point(), Offset::new(1));
}
