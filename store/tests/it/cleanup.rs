//! Cleanup keeps up with the writers, and one piece of it delays neither another one nor a caller.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::executor::block_on;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Instant;
use kseg_io_backends::{Call, Faulty, Loss, PowerLoss};
use kseg_store::{Ack, Backend, ErrorKind, Health, Partition, Record, Store, TopicConfig};

use crate::topics::{builder, eventually, first, memory, offsets, open, simulated};

const INTERVAL: Duration = Duration::from_millis(50);
const MIB: u64 = 1 << 20;

/// Holds the first matching call of a backend until it is dropped.
struct Hold {
    is_reached: Arc<AtomicBool>,
    is_released: Arc<AtomicBool>,
}

impl Hold {
    fn new(matches: impl Fn(Call, &str) -> bool + Send + Sync + 'static) -> (Hold, Arc<Faulty>) {
        let hold = Hold { is_reached: Arc::default(), is_released: Arc::default() };
        let is_reached = Arc::clone(&hold.is_reached);
        let is_released = Arc::clone(&hold.is_released);

        let rule = move |call, path: &Path, _| {
            if matches(call, &path.to_string_lossy()) && !is_reached.swap(true, Ordering::SeqCst) {
                let deadline = Instant::now() + Duration::from_secs(300);
                while !is_released.load(Ordering::SeqCst) {
                    assert!(Instant::now() < deadline, "a call waits for the held one");
                    env::sleep(Duration::from_millis(5));
                }
            }
            None
        };
        (hold, Arc::new(Faulty::with_rule(memory(), rule)))
    }

    fn wait(&self) {
        eventually(|| self.is_reached.load(Ordering::SeqCst));
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.is_released.store(true, Ordering::SeqCst);
    }
}

/// Commits `count` records of 64 KiB, whose keys repeat after `keys`.
fn put(partition: &Partition, count: u64, keys: u64) {
    let value = vec![7; 64 << 10];
    for _ in 0..count {
        let key = (partition.end_offset() % keys).to_string();
        partition.append(Record::new(&value).key(&key)).unwrap().wait().unwrap();
    }
}

/// Returns the size of the segment files of a topic's first partition, deleted ones included.
fn bytes_on_disk(backend: &dyn Backend, topic: &str) -> u64 {
    let entries = backend.names().list(Path::new(&format!("/data/{topic}-0"))).unwrap();
    entries.iter().filter(|entry| entry.name.to_string_lossy().contains(".log")).map(|entry| entry.len).sum()
}

fn compacted() -> TopicConfig {
    TopicConfig::new().compacted(true).segment_bytes(MIB as _)
}

fn is_copy(call: Call, path: &str) -> bool {
    call == Call::Write && path.ends_with(".log.cleaned")
}

#[test]
fn retention_continues_at_each_stage_of_a_compaction() {
    simulated(|| {
        let stages: [fn(Call, &str) -> bool; 3] = [
            is_copy,
            |call, path| call == Call::Rename && path.contains("table-0") && path.contains(".log"),
            |call, path| call == Call::Remove && path.contains("table-0") && path.ends_with(".log.deleted"),
        ];
        for stage in stages {
            let (hold, backend) = Hold::new(stage);
            let store = builder(backend.clone()).maintenance_interval(INTERVAL).open("/data").unwrap();
            let events = first(&store, "events", TopicConfig::new().retention_bytes(2 * MIB));
            let table = first(&store, "table", compacted());
            put(&table, 20, 4);
            hold.wait();

            put(&events, 160, 1);

            eventually(|| bytes_on_disk(&*backend, "events") <= 4 * MIB);
            drop(hold);
            store.close().unwrap();
        }
    });
}

#[test]
fn retention_overtakes_the_round_of_its_own_partition() {
    simulated(|| {
        let (hold, backend) = Hold::new(is_copy);
        let store = builder(backend.clone()).maintenance_interval(10 * INTERVAL).open("/data").unwrap();
        let config = compacted().set("cleanup.policy", "compact,delete").retention_bytes(4 * MIB);
        let table = first(&store, "table", config);
        put(&table, 60, u64::MAX);
        hold.wait();

        put(&table, 160, u64::MAX);
        eventually(|| table.start_offset() > 140 && bytes_on_disk(&*backend, "table") <= 8 * MIB);
        drop(hold);

        store.run_maintenance().unwrap();
        assert_eq!(offsets(&table), Vec::from_iter(table.start_offset()..220));
        assert_eq!(store.stats().state, Health::Healthy);
        store.close().unwrap();
    });
}

#[test]
fn a_round_that_swaps_after_retention_has_overtaken_it_does_not_fail() {
    simulated(|| {
        // The second copy fills a swap, which brings the first segment back.
        let first_copy = "00000000000000000000.log.cleaned";
        let (hold, backend) = Hold::new(move |call, path| is_copy(call, path) && !path.ends_with(first_copy));
        let store = builder(backend.clone()).maintenance_interval(10 * INTERVAL).open("/data").unwrap();
        let config = compacted().set("cleanup.policy", "compact,delete").retention_bytes(4 * MIB);
        let table = first(&store, "table", config);
        put(&table, 60, u64::MAX);
        hold.wait();

        put(&table, 160, u64::MAX);
        eventually(|| table.start_offset() > 140 && bytes_on_disk(&*backend, "table") <= 8 * MIB);
        drop(hold);

        store.run_maintenance().unwrap();
        let errors = store.take_background_errors();
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(offsets(&table), Vec::from_iter(table.start_offset()..220));
        store.close().unwrap();
    });
}

#[test]
fn nothing_waits_for_the_removal_of_another_topic() {
    let (hold, backend) = Hold::new(|call, path| call == Call::RemoveDir && path.contains("/old-0"));
    let store = open(backend.clone());
    let [old, jobs, events] = ["old", "jobs", "events"].map(|name| first(&store, name, TopicConfig::new()));
    [&old, &jobs, &events].into_iter().for_each(|partition| put(partition, 20, 1));

    std::thread::scope(|threads| {
        let deletion = threads.spawn(|| block_on(store.delete_topic_async("old")));
        hold.wait();

        block_on(jobs.delete_before_async(20)).unwrap();
        assert_eq!(bytes_on_disk(&*backend, "jobs"), 0);
        block_on(events.save_position_async("reader", 1)).unwrap();
        block_on(store.topic_with_async("old", TopicConfig::new())).unwrap();
        block_on(store.delete_topic_async("events")).unwrap();
        store.run_maintenance().unwrap();

        assert!(!deletion.is_finished(), "its space is not free yet");
        drop(hold);
    });
    assert_eq!(store.topics(), ["jobs", "old"]);
}

#[test]
fn no_async_call_waits_for_the_removal_of_another_partitions_segments() {
    let is_held =
        |call, path: &str| call == Call::Remove && path.contains("/slow-0") && path.ends_with(".log.deleted");
    let (hold, backend) = Hold::new(is_held);
    let store = open(backend.clone());
    let [slow, jobs] = ["slow", "jobs"].map(|name| first(&store, name, TopicConfig::new()));
    [&slow, &jobs].into_iter().for_each(|partition| put(partition, 20, 1));

    std::thread::scope(|threads| {
        let deletion = threads.spawn(|| block_on(slow.delete_before_async(20)));
        hold.wait();

        block_on(jobs.save_position_async("reader", 1)).unwrap();
        block_on(jobs.delete_before_async(20)).unwrap();
        assert_eq!(bytes_on_disk(&*backend, "jobs"), 0);

        assert!(!deletion.is_finished(), "its space is not free yet");
        drop(hold);
    });
}

#[test]
fn writers_slow_down_while_compaction_is_late_and_the_health_says_why() {
    simulated(|| {
        let (hold, backend) = Hold::new(is_copy);
        let store = builder(backend.clone()).maintenance_interval(INTERVAL).open("/data").unwrap();
        let events = first(&store, "events", TopicConfig::new());
        let table = first(&store, "table", compacted());
        put(&table, 20, 4);
        hold.wait();
        let time_of = |partition: &Partition| {
            let started = Instant::now();
            put(partition, 64, 4);
            started.elapsed()
        };

        let usual = time_of(&table);
        assert_eq!(store.stats().state, Health::Healthy);
        let times = [2048, 512, 128].map(|free_kib| {
            // Compaction needs the rest for a segment.
            backend.report_space(Some((1438 + free_kib) << 10));
            env::sleep(2 * INTERVAL);
            time_of(&table)
        });

        assert!(
            usual < times[0] && 2 * times[0] < times[1] && 2 * times[1] < times[2],
            "{usual:?} {times:?}"
        );
        let stats = store.stats();
        assert_eq!(stats.state, Health::Degraded);
        assert!(stats.last_error.unwrap().contains("table-0: appends are slowed down, because compaction"));
        assert!(time_of(&events) < times[0]);

        backend.report_space(None);
        drop(hold);
        eventually(|| store.stats().state == Health::Healthy);
        store.close().unwrap();
    });
}

#[test]
fn a_slowed_append_waits_at_most_a_second_next_to_other_writers() {
    simulated(|| {
        let (hold, backend) = Hold::new(is_copy);
        let store = builder(backend.clone()).maintenance_interval(INTERVAL).open("/data").unwrap();
        let table = first(&store, "table", compacted());
        put(&table, 20, 4);
        hold.wait();
        put(&table, 200, 4);
        // Without any space for appends, each pause has its longest time.
        backend.report_space(Some(MIB));

        let write = |table: Partition| {
            let time_of_append = |_| {
                let started = Instant::now();
                table.append(Record::new([7; 10_000]).key("key")).and_then(Ack::wait).ok();
                env::sleep(Duration::from_millis(1));
                started.elapsed()
            };
            (0..40).map(time_of_append).max().unwrap()
        };
        let spawn = |table| env::spawn("writer", move || write(table)).unwrap();
        let writers = Vec::from_iter((0..32).map(|_| spawn(table.clone())));
        let slowest = writers.into_iter().map(|writer| writer.join().unwrap()).max().unwrap();
        assert!((900..=1020).contains(&slowest.as_millis()), "{slowest:?}");

        backend.report_space(None);
        drop(hold);
        store.close().unwrap();
    });
}

#[test]
fn all_writers_leave_the_space_that_compaction_needs() {
    for topic in ["table", "events"] {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        let table = first(&store, "table", TopicConfig::new().compacted(true));
        let filler = first(&store, topic, TopicConfig::new());
        disk.set_capacity(Some(disk.used_space() + 24 * MIB));

        // Each segment keeps some records, so none can go without a copy.
        let value = vec![7; 64 << 10];
        let append = |partition: &Partition| {
            let offset = partition.end_offset();
            let key = if offset.is_multiple_of(4) { offset } else { 0 };
            partition.append(Record::new(&value).key(key.to_string())).and_then(Ack::wait)
        };
        (0..100).for_each(|_| _ = append(&table).unwrap());
        let refusal = std::iter::repeat_with(|| append(&filler)).find_map(Result::err).unwrap();
        assert_eq!(refusal.kind(), ErrorKind::DiskFull);
        assert!(refusal.to_string().contains("compaction needs the last"), "{refusal}");
        filler.save_position("reader", 1).unwrap();

        store.run_maintenance().unwrap();
        assert!(store.take_background_errors().is_empty());
        (0..16).for_each(|_| _ = append(&filler).unwrap());
    }
}

/// Appends records with new keys until the disk refuses even a small one.
fn fill_with_keys(partition: &Partition) {
    for size in [64 << 10, 1 << 10, 10] {
        let append = || {
            let key = partition.end_offset().to_string();
            partition.append(Record::new(vec![7; size]).key(key)).and_then(Ack::wait)
        };
        let refusal = std::iter::repeat_with(append).find_map(Result::err).unwrap();
        assert_eq!(refusal.kind(), ErrorKind::DiskFull);
    }
}

#[test]
fn tombstones_free_a_disk_that_is_full_of_live_keys() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let table = first(&store, "table", TopicConfig::new().compacted(true));
    disk.set_capacity(Some(disk.used_space() + 16 * MIB));
    fill_with_keys(&table);

    for key in 0..32 {
        table.append(Record::tombstone(key.to_string())).unwrap().wait().unwrap();
    }
    store.run_maintenance().unwrap();
    put(&table, 16, u64::MAX);
}

#[test]
fn a_refused_append_frees_the_active_segments_of_other_topics() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let compacted = || TopicConfig::new().compacted(true);
    let idle = Vec::from_iter((0..8).map(|number| first(&store, &format!("idle-{number}"), compacted())));
    idle.iter().for_each(|table| put(table, 9, 1));
    let table = first(&store, "table", compacted());
    disk.set_capacity(Some(disk.used_space() + 8 * MIB));
    fill_with_keys(&table);

    store.run_maintenance().unwrap();
    assert!(idle.iter().all(|table| offsets(table) == [8]));
    put(&table, 16, u64::MAX);
}

#[test]
fn writers_leave_the_space_for_compaction_after_a_restart() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    put(&first(&store, "table", TopicConfig::new().compacted(true)), 15, 4);
    store.close().unwrap();

    disk.set_capacity(Some(disk.used_space() + 16 * MIB));
    let store = open(disk.clone());
    let events = first(&store, "events", TopicConfig::new());
    let append = || events.append(Record::new(vec![7; 64 << 10])).and_then(Ack::wait);
    let refusal = std::iter::repeat_with(append).find_map(Result::err).unwrap();
    assert!(refusal.to_string().contains("compaction needs the last"), "{refusal}");
}

#[test]
fn a_segment_that_never_had_room_for_a_copy_stops_no_append() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    put(&first(&store, "table", TopicConfig::new()), 160, u64::MAX);
    store.flush().unwrap();
    disk.set_capacity(Some(disk.used_space() + 8 * MIB));

    let table = first(&store, "table", TopicConfig::new().compacted(true));
    put(&table, 32, u64::MAX);
}

#[test]
fn a_refused_append_starts_compaction_at_any_dirty_ratio() {
    let backend = Arc::new(Faulty::new(memory()));
    let store = open(backend.clone());
    let table = first(&store, "table", compacted());
    put(&table, 256, 256);
    store.run_maintenance().unwrap();
    put(&table, 2, 256);

    backend.report_space(Some(1400 << 10));
    let refusal = table.append(Record::new(vec![7; 1_000_000]).key("large")).unwrap().wait().unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::DiskFull);
    store.run_maintenance().unwrap();
    assert_eq!(offsets(&table).len(), 256);
}

/// Opens a store whose table has 8 MiB of live records, which are compacted, and 4 MiB of obsolete ones.
fn dirty_table(backend: Arc<dyn Backend>) -> (Store, Partition) {
    let store = open(backend);
    let table = first(&store, "table", compacted());
    put(&table, 128, 128);
    store.run_maintenance().unwrap();
    put(&table, 64, 128);
    (store, table)
}

#[test]
fn a_lack_of_space_starts_compaction_below_the_dirty_ratio() {
    let backend = Arc::new(Faulty::new(memory()));
    let (store, table) = dirty_table(backend.clone());

    backend.report_space(Some(8 * MIB));
    store.run_maintenance().unwrap();
    assert_eq!(offsets(&table).len(), 192);

    backend.report_space(Some(3 * MIB));
    store.run_maintenance().unwrap();
    assert!(offsets(&table).len() < 128 + 16, "only the active segment has obsolete records");
}

#[test]
fn compaction_frees_a_full_disk_with_the_space_of_its_first_swaps() {
    let disk = Arc::new(PowerLoss::new());
    let (store, table) = dirty_table(disk.clone());
    disk.set_capacity(Some(disk.used_space()));
    let record = || Record::new([7; 64 << 10].as_slice()).key("0");
    assert!((0..100).any(|_| table.append(record()).and_then(|ack| ack.wait()).is_err()));

    store.run_maintenance().unwrap();

    assert!(offsets(&table).len() < 128 + 16);
    put(&table, 16, 128);
    let end = table.end_offset();
    let crashed = open(Arc::new(disk.after(Loss::Everything)));
    assert_eq!(first(&crashed, "table", compacted()).end_offset(), end);
}

#[test]
fn compaction_merges_no_more_segments_than_the_disk_can_take() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let table = first(&store, "table", TopicConfig::new().compacted(true));
    put(&table, 128, 128);
    store.run_maintenance().unwrap();
    put(&table, 256, 128);

    // The live records fit only after the first segment, which is obsolete, has been freed.
    disk.set_capacity(Some(disk.used_space() + 2 * MIB));
    store.run_maintenance().unwrap();

    assert_eq!(offsets(&table), Vec::from_iter(256..384));
}

#[test]
fn obsolete_segments_free_a_full_disk_for_an_earlier_copy() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let table = first(&store, "table", compacted());
    put(&table, 48, u64::MAX);
    put(&table, 96, 2);
    store.flush_to_segments().unwrap();
    disk.set_capacity(Some(disk.used_space()));

    store.run_maintenance().unwrap();

    let kept = offsets(&table);
    assert_eq!(kept[..46], Vec::from_iter(2..48));
    assert!(kept.len() < 48 + 16 && kept.ends_with(&[142, 143]), "{kept:?}");
    put(&table, 16, 2);
}

#[test]
fn a_fast_writer_starts_maintenance_before_the_disk_is_full() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        disk.set_capacity(Some(24 * MIB));
        let store = Store::builder().custom_backend(disk).open("/data").unwrap();
        let events = first(&store, "events", TopicConfig::new().retention_bytes(2 * MIB));
        let table = first(&store, "table", TopicConfig::new().compacted(true));

        // The usual interval would let three times the disk's size pass.
        for _ in 0..600 {
            put(&events, 1, 1);
            put(&table, 1, 16);
            env::sleep(Duration::from_millis(10));
        }

        assert_eq!(offsets(&table).last(), Some(&599));
        store.close().unwrap();
    });
}

#[test]
fn a_topic_that_becomes_dirty_during_the_round_of_another_slows_down() {
    simulated(|| {
        let (hold, backend) = Hold::new(is_copy);
        let store = builder(backend.clone()).maintenance_interval(INTERVAL).open("/data").unwrap();
        let [table, hot] = ["table", "hot"].map(|name| first(&store, name, compacted()));
        put(&table, 20, 4);
        hold.wait();

        backend.report_space(Some(2 * MIB));
        eventually(|| {
            put(&hot, 16, 1);
            store.stats().last_error.is_some_and(|error| error.contains("hot-0: appends are slowed down"))
        });

        backend.report_space(None);
        drop(hold);
        store.close().unwrap();
    });
}

#[test]
fn a_tombstone_stays_until_every_saved_position_has_passed_it() {
    let store = open(memory());
    let config = TopicConfig::new().compacted(true).segment_bytes(MIB).set("delete.retention.ms", 0);
    let users = store.topic_with("users", config).unwrap().partition(0).unwrap();
    let has_tombstone_after_rounds = || {
        for _ in 0..3 {
            for _ in 0..12 {
                users.append(Record::new(vec![1; 100_000]).key("bob")).unwrap().wait().unwrap();
            }
            store.run_maintenance().unwrap();
        }
        offsets(&users).contains(&1)
    };
    let holder = || store.stats().partitions[0].tombstones_kept_for.clone();

    users.append(Record::new("profile").key("ann")).unwrap().wait().unwrap();
    users.append(Record::tombstone("ann")).unwrap().wait().unwrap();
    users.save_position("cache", 1).unwrap();
    users.save_position("mailer", 2).unwrap();
    assert!(has_tombstone_after_rounds());
    assert_eq!(holder().as_deref(), Some("cache"));

    users.delete_position("cache").unwrap();
    assert!(!has_tombstone_after_rounds());
    assert_eq!(holder().as_deref(), Some("mailer"));
}
