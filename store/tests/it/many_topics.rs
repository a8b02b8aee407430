//! Stores with many topics: their descriptors, index files and metadata.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::{LogDir, LogDirOptions};
use kseg_store::{Backend, Durability, Partition, Record, Result, Store, TopicConfig};

use crate::real_store;
use crate::sample::size;
use crate::sweep::{simulated_disk, sweep_copies};
use crate::topics::{DAY, append, builder, first, memory, offsets, open, settle, with_fixed_schedule};

const CHANGES: &str = "/data/kseg-topics.changes";
/// Enough topics for their changes to be logged.
const MANY: usize = 70;

fn name(index: usize) -> String {
    format!("tenant-{index:05}")
}

fn with_topics(backend: Arc<dyn Backend>, count: usize) -> Store {
    let store = open(backend);
    (0..count).for_each(|index| drop(store.topic(&name(index)).unwrap()));
    store
}

/// Returns a store without a journal, which logs the changes of its topics in a file of their own.
fn with_logged_topics(backend: Arc<dyn Backend>) -> Store {
    let store = builder(backend).journal_size(0).open("/data").unwrap();
    (0..MANY).for_each(|index| drop(store.topic(&name(index)).unwrap()));
    store
}

fn read_file(backend: &dyn Backend, path: &str) -> Option<Vec<u8>> {
    backend.names().read(path.as_ref(), 1 << 30).unwrap()
}

/// Runs maintenance until the partitions count as idle.
fn idle(store: &Store) {
    (0..3).for_each(|_| store.run_maintenance().unwrap());
}

#[cfg(target_os = "linux")]
mod descriptors {
    use std::process::Command;
    use std::{env, fs};

    use super::*;
    use crate::own_process::passed_in_own_process;
    use crate::scratch::scratch;

    /// The store's path. Setting it makes a test run as the child process.
    const CHILD: &str = "KSEG_MANY_TOPICS_STORE";
    const CRASHED: i32 = 42;

    /// Returns the descriptors and maps of this process for files in the partitions of a store.
    fn held(path: &Path) -> Vec<String> {
        let links =
            fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        let all = links.map(|link| link.display().to_string()).chain(maps.lines().map(str::to_owned));
        let prefix = format!("{}/tenant-", path.canonicalize().unwrap().display());
        all.filter(|file| file.contains(&prefix)).collect()
    }

    fn partitions(store: &Store, count: usize) -> Vec<Partition> {
        (0..count).map(|index| first(store, &name(index), TopicConfig::new())).collect()
    }

    /// Appends to all partitions in turn. Groups of them commit together, through the journal.
    fn write(partitions: &[Partition]) {
        for group in partitions.chunks(200) {
            let record = |partition: &Partition| Record::new(format!("{:2000}", partition.end_offset()));
            let acks: Vec<_> =
                group.iter().map(|partition| partition.append(record(partition)).unwrap()).collect();
            acks.into_iter().try_for_each(|ack| ack.wait().map(drop)).unwrap();
        }
    }

    fn check(partitions: &[Partition], records: u64) {
        let expected: Vec<_> = (0..records).map(|offset| format!("{offset:2000}").into_bytes()).collect();
        for partition in partitions {
            let values =
                partition.read_all().unwrap().map(|record| record.unwrap().value().unwrap().to_vec());
            assert!(values.eq(expected.iter().cloned()), "{partition:?}");
        }
    }

    /// Fills a new store, reopens it and exits without a shutdown. Recovers an existing store.
    fn child(path: &Path, count: usize) {
        if !path.exists() {
            let store = real_store::open(path).unwrap();
            let all = partitions(&store, count);
            (0..2).for_each(|_| write(&all));
            check(&all, 2);
            store.close().unwrap();
            let store = real_store::open(path).unwrap();
            assert!(store.recovery().clean_shutdown);
            assert_eq!(held(path), [""; 0]);
            write(&partitions(&store, count));
            std::process::exit(CRASHED);
        }
        assert!(path.join("kseg-journal.0").exists());
        let store = real_store::open(path).unwrap();
        assert!(!store.recovery().clean_shutdown);
        let all = partitions(&store, count);
        write(&all);
        check(&all, 4);

        // Each of these partitions commits on its own.
        let config = TopicConfig::new().partitions(150).durability(Durability::Buffered);
        write(&store.topic_with("buffered", config).unwrap().partitions());
        store.flush().unwrap();
        store.delete_topic("buffered").unwrap();
        store.close().unwrap();
    }

    fn run_limited(test: &str, count: usize, limit: u32) {
        if let Some(path) = env::var_os(CHILD) {
            return child(path.as_ref(), count);
        }
        let dir = scratch();
        for code in [CRASHED, 0] {
            let output = Command::new("sh")
                .args(["-c", &format!("ulimit -n {limit} && exec \"$@\""), "sh"])
                .arg(env::current_exe().unwrap())
                .args(["--exact", &format!("many_topics::descriptors::{test}")])
                .env(CHILD, dir.path().join("store"))
                .output()
                .unwrap();
            assert_eq!(output.status.code(), Some(code), "{}", String::from_utf8_lossy(&output.stdout));
        }
        assert_eq!(
            real_store::open_read_only(dir.path().join("store")).unwrap().topics().unwrap().len(),
            count
        );
    }

    #[test]
    fn topics_can_outnumber_the_descriptors() {
        // `cargo xtask nightly` uses the usual limit.
        let (count, limit) = if env::var_os("KSEG_MANY_TOPICS").is_some() {
            (10_000, 1024)
        } else {
            size((100, 64), (300, 128))
        };
        run_limited("topics_can_outnumber_the_descriptors", count, limit);
    }

    #[test]
    fn idle_partitions_hold_no_descriptor_or_map() {
        // Other tests could evict the files from the cache of the process.
        if passed_in_own_process() {
            return;
        }
        let dir = scratch();
        let store = real_store::builder().maintenance_interval(Duration::MAX).open(dir.path()).unwrap();
        let configs = [
            TopicConfig::new(),
            TopicConfig::new().set("retention.ms", DAY.as_millis()),
            TopicConfig::new().compacted(true),
            TopicConfig::new().durability(Durability::Buffered),
        ];
        let all: Vec<_> =
            configs.into_iter().enumerate().map(|(n, config)| first(&store, &name(n), config)).collect();
        for round in 1..=2 {
            all.iter().for_each(|partition| append(partition, 0));
            all.iter().for_each(|partition| partition.flush_to_segments().unwrap());
            all.iter().for_each(|partition| assert_eq!(offsets(partition).len(), round));
            assert!(held(dir.path()).len() >= all.len());
            idle(&store);
            assert_eq!(held(dir.path()), [""; 0]);
        }
    }
}

#[test]
fn a_failed_sync_of_an_idle_partition_is_reported() {
    with_fixed_schedule(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let store = open(faulty.clone());
        let partition = first(&store, "events", TopicConfig::new().durability(Durability::Buffered));
        append(&partition, 0);
        faulty.inject(Fault::on(Call::Flush).role("log"));
        idle(&store);
        assert_eq!(faulty.fired(), 1);
        // The fault does not fire again, so a new descriptor would report success.
        let error = partition.flush().unwrap_err().to_string();
        assert!(error.contains("events-0"), "{error}");
    });
}

#[test]
fn records_of_a_reopened_partition_survive_power_loss() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let partition = first(&store, "events", TopicConfig::new().durability(Durability::Buffered));
    // The third record rolls the segment.
    for (count, age_days) in [(1, 20), (2, 20), (3, 0), (4, 0)] {
        append(&partition, age_days);
        idle(&store);
        partition.flush().unwrap();
        let recovered = open(Arc::new(disk.after(Loss::Everything)));
        assert_eq!(offsets(&first(&recovered, "events", TopicConfig::new())), Vec::from_iter(0..count));
    }
}

fn index_lengths(backend: &dyn Backend) -> [usize; 2] {
    ["index", "timeindex"]
        .map(|kind| read_file(backend, &format!("/data/events-0/{:020}.{kind}", 0)).unwrap().len())
}

/// Appends a batch that gets an entry in each index, unless it is the first since the log was opened.
fn append_indexed(partition: &Partition) -> Result<u64> {
    let time = UNIX_EPOCH + Duration::from_secs(partition.end_offset() + 1);
    partition.append(Record::new(vec![7; 1100]).timestamp(time))?.wait()
}

#[test]
fn indexes_grow_with_their_entries() {
    let backend = memory();
    let store = crate::topics::builder(backend.clone()).journal_size(0).open("/data").unwrap();
    let partition = first(&store, "events", TopicConfig::new());
    for count in 1..=3000 {
        append_indexed(&partition).unwrap();
        if count % 500 == 1 {
            let [offsets, times] = index_lengths(&*backend);
            assert!(
                offsets <= 4096 + 2 * 8 * count && times <= 4096 + 2 * 12 * count,
                "{count}: {offsets} {times}"
            );
            idle(&store);
        }
    }
    idle(&store);
    store.close().unwrap();
    assert_eq!(index_lengths(&*backend), [8 * 2999, 12 * 2999]);
    let partition = first(&open(backend.clone()), "events", TopicConfig::new());
    assert_eq!(index_lengths(&*backend), [8 * 2999, 12 * 2999]);
    append_indexed(&partition).unwrap();
    for offset in (0..=3000).step_by(250) {
        assert_eq!(partition.read_from(offset).unwrap().next().unwrap().unwrap().offset(), offset);
    }
}

#[test]
fn an_index_that_cannot_grow_fails_no_append() {
    let faulty = Arc::new(Faulty::new(memory()));
    let store = builder(faulty.clone()).open("/data").unwrap();
    let partition = first(&store, "events", TopicConfig::new());
    for role in ["index", "timeindex"] {
        faulty.inject(Fault::on(Call::Write).role(role).always().error(Fault::ENOSPC));
    }

    (0..1000).for_each(|offset| assert_eq!(append_indexed(&partition).unwrap(), offset));
    store.close().unwrap();
    assert!(faulty.fired() > 0);

    let store = open(faulty);
    assert!(store.recovery().clean_shutdown);
    assert_eq!(offsets(&first(&store, "events", TopicConfig::new())), Vec::from_iter(0..1000));
}

#[test]
fn changing_a_topic_costs_the_same_in_a_larger_store() {
    with_fixed_schedule(|| {
        let [small, large] = [MANY, 10 * MANY].map(|count| {
            let metered = Arc::new(Metered::new(memory()));
            with_topics(metered.clone(), count).close().unwrap();
            let store = open(metered.clone());
            settle();
            metered.reset();
            append(&first(&store, "new", TopicConfig::new().partitions(3)), 0);
            store.topic_with("new", TopicConfig::new().compacted(true)).unwrap();
            store.delete_topic(&name(0)).unwrap();
            settle();
            let mut tallies = metered.tallies();
            // The role of a spare is its index.
            tallies.retain(|(_, role), _| !role.starts_with("kseg-reserve"));
            let calls = tallies.values().map(|tally| tally.calls).sum::<u64>();
            (calls, tallies.values().map(|tally| tally.bytes).sum::<u64>())
        });
        // The sequence numbers of two changes can have one more digit, in the manifest and in the journal.
        assert_eq!(small.0, large.0);
        assert!((small.1..=small.1 + 4).contains(&large.1), "{small:?} {large:?}");
    });
}

#[test]
fn every_reader_sees_logged_changes_and_a_close_merges_them() {
    check_readers_of_changes(true);
    check_readers_of_changes(false);
}

fn check_readers_of_changes(has_journal: bool) {
    let disk = Arc::new(PowerLoss::new());
    let store = if has_journal { with_topics(disk.clone(), MANY) } else { with_logged_topics(disk.clone()) };
    store.topic_with(&name(MANY - 1), TopicConfig::new().compacted(true)).unwrap();
    store.delete_topic(&name(0)).unwrap();
    assert!(read_file(&*disk, CHANGES).is_some());
    let check = |backend: Arc<dyn Backend>| {
        let resolver = ConfigResolver::read(&*backend, "/data".as_ref(), &ConfigSources::default()).unwrap();
        assert!(resolver.topic(&name(MANY - 1)).effective().cleanup_policy.compact);
        assert_eq!(builder(backend).open_read_only("/data").unwrap().topics().unwrap(), store.topics());
    };
    check(disk.clone());
    let crashed: Arc<dyn Backend> = Arc::new(disk.after(Loss::Everything));
    check(crashed.clone());
    let dir = LogDir::open_replica("/data", LogDirOptions::new(crashed.clone())).unwrap();
    assert!(dir.unknown().is_empty() && dir.topics().unwrap().into_keys().eq(store.topics()));
    dir.load_all(Default::default()).and_then(|_| dir.shutdown()).unwrap();
    store.close().unwrap();
    for backend in [crashed, disk] {
        assert_eq!(read_file(&*backend, CHANGES), None);
        check(backend);
    }
}

#[test]
fn topic_changes_survive_power_loss_at_every_call() {
    let base = Arc::new(simulated_disk());
    with_topics(base.clone(), MANY).close().unwrap();
    sweep_copies(&base, 4, |disk, call| {
        let store = open(disk.clone());
        disk.cut_at(disk.calls() + call);
        let steps: [&dyn Fn() -> Result<()>; 4] = [
            &|| store.topic("new").map(drop),
            &|| store.topic_with("new", TopicConfig::new().compacted(true)).map(drop),
            &|| store.delete_topic(&name(0)),
            &|| store.topic("last").map(drop),
        ];
        let done = steps.iter().take_while(|step| step().is_ok()).count();
        let after: Arc<dyn Backend> = Arc::new(disk.after(Loss::Random(call)));
        let dir = LogDir::open_replica("/data", LogDirOptions::new(after)).unwrap();
        let topics = dir.topics().unwrap();
        let applied = [
            topics.contains_key("new"),
            topics.get("new").is_some_and(|topic| topic.config.contains_key("cleanup.policy")),
            !topics.contains_key(&name(0)),
            topics.contains_key("last"),
        ];
        for (step, applied) in applied.into_iter().enumerate().filter(|&(step, _)| step != done) {
            assert_eq!(applied, step < done, "step {step} at call {call}");
        }
        assert!((1..MANY).all(|index| topics.contains_key(&name(index))));
        assert!(topics.keys().all(|topic| !dir.is_broker_topic(topic)), "call {call}");
        if !disk.is_off() {
            assert_eq!(done, steps.len());
            return false;
        }
        true
    });
}

#[test]
fn an_interrupted_merge_loses_no_change() {
    let base = Arc::new(simulated_disk());
    let store = with_logged_topics(base.clone());
    store.delete_topic(&name(0)).unwrap();
    let open_dir = |disk| LogDir::open_replica("/data", LogDirOptions::new(disk));
    sweep_copies(&base.after(Loss::Everything), 1, |disk, call| {
        assert!(read_file(&*disk, CHANGES).is_some());
        disk.cut_at(disk.calls() + call);
        drop(open_dir(disk.clone()));
        for loss in crate::journal::losses(call) {
            let dir = open_dir(Arc::new(disk.after(loss))).unwrap();
            assert!(dir.topics().unwrap().into_keys().eq(store.topics()));
            assert!(!dir.is_broker_topic(&name(MANY - 1)), "{loss:?} at call {call}");
        }
        if !disk.is_off() {
            return false;
        }
        true
    });
}

#[test]
fn a_torn_change_is_ignored_and_a_damaged_one_is_refused() {
    let disk = Arc::new(PowerLoss::new());
    let store = with_logged_topics(disk.clone());
    let reopen = |change: fn(&mut Vec<u8>)| {
        let (after, mut bytes) =
            (Arc::new(disk.after(Loss::Everything)), read_file(&*disk, CHANGES).unwrap());
        change(&mut bytes);
        after.names().write(CHANGES.as_ref(), &bytes, true).unwrap();
        builder(after).open("/data")
    };
    assert_eq!(reopen(|bytes| bytes.extend(b"0badc0de [\"ten\0\0")).unwrap().topics(), store.topics());
    let error = reopen(|bytes| bytes[15] ^= 1).unwrap_err().to_string();
    assert!(error.contains(CHANGES) && error.contains("line 1"), "{error}");
}

#[test]
fn changes_stay_logged_while_the_topics_file_does_not_fit() {
    let disk = Arc::new(PowerLoss::new());
    let _crashed = with_logged_topics(disk.clone());
    let faulty = Arc::new(Faulty::new(Arc::new(disk.after(Loss::Everything))));
    for path in ["/data/kseg-topics.json", "/data/kseg-topics.json.tmp"] {
        faulty.inject(Fault::on(Call::WriteFile).under(path).always().error(Fault::ENOSPC));
        faulty.inject(Fault::on(Call::Replace).under(path).always().error(Fault::ENOSPC));
    }
    let store = builder(faulty.clone()).journal_size(0).open("/data").unwrap();
    store.delete_topic(&name(0)).unwrap();
    store.close().unwrap();
    assert!(faulty.fired() > 0 && read_file(&*faulty, CHANGES).is_some());
    faulty.clear();
    assert_eq!(open(faulty).topics(), Vec::from_iter((1..MANY).map(name)));
}

#[test]
fn a_recreated_topic_does_not_inherit_checkpointed_offsets() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let old = first(&store, "events", TopicConfig::new());
    (0..5).for_each(|_| append(&old, 0));
    store.run_maintenance().unwrap();
    store.delete_topic("events").unwrap();
    let crashed = Arc::new(disk.after(Loss::Everything));
    for (store, disk) in [(open(crashed.clone()), crashed), (store, disk)] {
        append(&first(&store, "events", TopicConfig::new()), 0);
        let recovered = open(Arc::new(disk.after(Loss::Everything)));
        assert_eq!(recovered.recovery().warnings, [""; 0]);
        assert_eq!(offsets(&first(&recovered, "events", TopicConfig::new())), [0]);
    }
}

#[test]
fn names_collide_regardless_of_dots_and_underscores() {
    let store = open(memory());
    let names = BTreeSet::from(["a.b_c", "a.b.d", "a_b", "_."].map(str::to_owned));
    names.iter().for_each(|name| drop(store.topic(name).unwrap()));
    for name in ["a_b.c", "a.b.c", "a_b_d", "a.b", "._"] {
        assert!(store.topic(name).unwrap_err().to_string().contains("collid"), "{name}");
    }
    assert_eq!(store.topics(), Vec::from_iter(names));
}
