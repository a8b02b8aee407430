//! Backups: their contents, incremental updates, refused targets, concurrent changes and interruptions.

mod access;
mod busy;
mod checked;
mod concurrent;
mod costs;
mod custom;
mod descriptors;
mod held;
mod interrupted;
mod other_logs;
mod refused;
mod restored;
mod transactions;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Faulty, Loss, MemoryBackend, Overlay, PowerLoss};
use kseg_repair::Verifier;
use kseg_store::{BackupReport, Durability, Partition, Record, Result, Store, StoreBuilder, TopicConfig};

use crate::real_files;
use crate::sample::some;
use crate::scratch::scratch;
use crate::topics::{wait_for_clock, with_fixed_schedule};

const CONSUMER: &str = "consumer";

/// The start offset, end offset, position and records of a partition.
type PartitionContents = (u64, u64, Option<u64>, Vec<(u64, Vec<u8>)>);
/// The settings and partitions of each topic.
type Contents = BTreeMap<String, (BTreeMap<String, String>, Vec<PartitionContents>)>;

fn builder(backend: Arc<dyn Backend>) -> StoreBuilder {
    Store::builder().custom_backend(backend).maintenance_interval(std::time::Duration::from_secs(86_400))
}

fn memory_store() -> (Arc<dyn Backend>, Store) {
    let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    (backend.clone(), builder(backend).open("/store").unwrap())
}

/// Returns settings with small index files, because the simulated disk copies their unused space.
fn small() -> TopicConfig {
    TopicConfig::new().set("segment.index.bytes", 1200).segment_bytes(1 << 20)
}

fn partition(store: &Store, topic: &str, config: TopicConfig) -> Partition {
    store.topic_with(topic, config).unwrap().partition(0).unwrap()
}

/// Appends `count` batches of one record of `size` bytes. Their keys repeat after five records.
fn fill(partition: &Partition, count: u64, size: usize) {
    for offset in (partition.end_offset()..).take(count as usize) {
        let record = Record::new(format!("{offset:08}").repeat(size / 8)).key((offset % 5).to_string());
        partition.append(record).unwrap().wait().unwrap();
    }
}

fn contents(store: &Store) -> Contents {
    let of_partition = |partition: &Partition| {
        let records = partition.read_all().unwrap().map(Result::unwrap);
        let records = records.map(|record| (record.offset(), record.value().unwrap().to_vec())).collect();
        (partition.start_offset(), partition.end_offset(), partition.position(CONSUMER).unwrap(), records)
    };
    let of_topic = |name: String| {
        let topic = store.topic(&name).unwrap();
        (name, (topic.kafka_config(), topic.partitions().iter().map(of_partition).collect()))
    };
    store.topics().into_iter().map(of_topic).collect()
}

/// Opens a backup without changing it, and checks that neither that nor a verification finds anything.
fn open_clean(backend: &Arc<dyn Backend>, path: impl AsRef<Path>) -> Store {
    let report = Verifier::new(&**backend).deep(true).directory(path.as_ref()).unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    let store = builder(Arc::new(Overlay::new(backend.clone()))).open(path).unwrap();
    assert!(
        store.recovery().clean_shutdown && store.recovery().warnings.is_empty(),
        "{:?}",
        store.recovery()
    );
    store
}

/// Backs up `store` to `/backup` and compares the two.
fn back_up(backend: &Arc<dyn Backend>, store: &Store) -> BackupReport {
    let report = store.backup("/backup").unwrap();
    assert!(contents(&open_clean(backend, "/backup")) == contents(store), "the backup differs");
    report
}

/// Backs up `/store` to `/backup` as another process would.
fn back_up_directory(backend: &Arc<dyn Backend>) -> Result<BackupReport> {
    builder(backend.clone()).open_read_only("/store")?.backup("/backup", |_, _| {})
}

/// Returns the contents of all files below `dir`, except for a lock file.
fn files(backend: &dyn Backend, dir: impl AsRef<Path>) -> BTreeMap<std::path::PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in backend.names().list(dir.as_ref()).unwrap().into_iter().filter(|entry| entry.name != ".lock")
    {
        let path = dir.as_ref().join(entry.name);
        match entry.kind {
            kseg_io_backends::Kind::Dir => found.extend(files(backend, path)),
            _ => drop(found.insert(path.clone(), backend.names().read(&path, 1 << 30).unwrap().unwrap())),
        }
    }
    found
}

#[test]
fn backup_holds_records_settings_and_positions_with_every_backend() {
    for spec in some(1, [&real_files::spec_or(StoreBuilder::DEFAULT_BACKEND), "std", "auto"]) {
        let dir = scratch();
        let store = Store::builder().backend(spec).open(dir.path().join("store")).unwrap();
        let interval = Durability::Interval(std::time::Duration::from_secs(3600));
        for (name, durability) in [("a", Durability::Sync), ("b", Durability::Buffered), ("c", interval)] {
            let partition = partition(&store, name, small().partitions(2).durability(durability));
            fill(&partition, 9, 300_000);
            partition.save_position(CONSUMER, 7).unwrap();
            fill(&partition, 3, 80);
        }
        let target = dir.path().join("new/backup");
        let report = futures::executor::block_on(store.backup_async(&target)).unwrap();
        assert_eq!((report.topics, report.partitions, report.copied_bytes), (3, 6, report.total_bytes));

        let backend = real_files::backend();
        assert!(contents(&open_clean(&backend, &target)) == contents(&store), "{spec}");
        let mut files = files(&*backend, &target);
        let journal =
            ["kseg-journal.0", "kseg-journal.1"].map(|name| files.remove(&target.join(name)).unwrap());
        assert_eq!(journal.map(|file| file.len()), [4096; 2], "the journal has only its headers");
        let size: usize = files.values().map(Vec::len).sum();
        assert!((size as u64) < report.total_bytes + 16_000, "{size} bytes for {report:?}");
        for path in files.keys() {
            use std::os::unix::fs::MetadataExt;
            assert_eq!(path.metadata().unwrap().nlink(), 1);
            assert!(
                !["reserve", "journal"].iter().any(|name| path.to_string_lossy().contains(name)),
                "{path:?}"
            );
        }
    }
}

#[test]
fn repeated_backup_copies_only_what_changed() {
    let (backend, store) = memory_store();
    let events = partition(&store, "events", small());
    fill(&events, 25, 100_000);
    let first = back_up(&backend, &store);
    assert_eq!(back_up(&backend, &store).copied_bytes, 0);
    let mut total = first.total_bytes;
    for (count, size) in [(1, 80), (30, 800), (1, 80), (12, 100_000)] {
        fill(&events, count, size);
        let report = back_up(&backend, &store);
        assert_eq!(report.copied_bytes, report.total_bytes - total);
        total = report.total_bytes;
    }
    store.close().unwrap();
    assert_eq!(back_up_directory(&backend).unwrap().copied_bytes, 0);
}

#[test]
fn backup_follows_retention_compaction_and_replaced_topics() {
    let (backend, store) = memory_store();
    let topics = [
        ("kept", small().retention_bytes(2 << 20)),
        ("table", small().compacted(true)),
        ("replaced", small()),
    ];
    for round in 0..3 {
        for (name, config) in topics.clone() {
            let partition = partition(&store, name, config);
            fill(&partition, 25 - round, 100_000);
            partition.save_position(CONSUMER, 3 + round).unwrap();
        }
        let before = back_up(&backend, &store);
        store.run_maintenance().unwrap();
        store.delete_topic("replaced").unwrap();
        if round == 1 {
            fill(&partition(&store, "replaced", small().partitions(2)), 1, 80);
            back_up(&backend, &store);
            store.delete_topic("replaced").unwrap();
        }
        assert!(back_up(&backend, &store).total_bytes < before.total_bytes);
    }
    let expired = partition(&store, "kept", small().set("retention.ms", 0));
    wait_for_clock(std::time::Duration::from_millis(5));
    store.run_maintenance().unwrap();
    assert_eq!((expired.start_offset(), expired.end_offset()), (72, 72));
    back_up(&backend, &store);
}

#[test]
fn backup_keeps_the_offsets_of_a_partition_with_deleted_records() {
    with_fixed_schedule(|| {
        let (backend, store) = memory_store();
        let queue = partition(&store, "queue", small());
        // Each round ends with a batch of three records. The start moves into that batch, and finally to the end.
        for deleted in [0, 14, 32, 60] {
            fill(&queue, 12, 100_000);
            queue.append_all(["a", "b", "c"].map(Record::new)).unwrap().wait().unwrap();
            queue.delete_before(deleted).unwrap();
            back_up_directory(&backend).unwrap();
            assert!(contents(&open_clean(&backend, "/backup")) == contents(&store), "{deleted}");
            // A last batch that was only in the journal is copied again from its segment.
            assert_eq!(back_up(&backend, &store).copied_bytes, if deleted < 60 { 85 } else { 0 });
        }
        fill(&queue, 1, 80);
        back_up(&backend, &store);
    });
}

#[test]
fn store_is_recognized_after_all_its_topics_were_replaced() {
    let (backend, store) = memory_store();
    back_up(&backend, &store);
    for count in [3, 1] {
        fill(&partition(&store, "events", small()), count, 80);
        back_up(&backend, &store);
        store.delete_topic("events").unwrap();
    }
}

#[test]
fn backup_holds_positions_that_were_saved_on_a_full_disk() {
    with_fixed_schedule(|| {
        let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = builder(faulty.clone()).open("/store").unwrap();
        let events = partition(&store, "events", small());
        fill(&events, 5, 80);
        events.save_position(CONSUMER, 1).unwrap();
        for path in ["/store/__kseg_positions-0", "/store/kseg-journal.0", "/store/kseg-journal.1"] {
            let full = kseg_io_backends::Fault::on(kseg_io_backends::Call::Write).under(path);
            faulty.inject(full.always().error(kseg_io_backends::Fault::ENOSPC));
        }
        events.save_position(CONSUMER, 4).unwrap();
        assert!(files(&*disk, "/store").contains_key(Path::new("/store/kseg-positions.1")));
        back_up(&disk, &store);
        // Opening moves the position to the internal topic, which does not count as a write.
        builder(disk.clone()).open("/backup").unwrap().close().unwrap();
        back_up_directory(&disk).unwrap();
        assert_eq!(contents(&open_clean(&disk, "/backup"))["events"].1[0].2, Some(4));
    });
}

#[test]
fn crashed_store_is_backed_up_with_its_journal_and_left_unchanged() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = builder(disk.clone()).open("/store").unwrap();
        let partitions = store.topic_with("events", small().partitions(3)).unwrap().partitions();
        for round in 0..20 {
            let acks: Vec<_> = partitions
                .iter()
                .map(|one| one.append(Record::new(format!("{round:0700}"))).unwrap())
                .collect();
            acks.into_iter().for_each(|ack| _ = ack.wait().unwrap());
            partitions[0].save_position(CONSUMER, round).unwrap();
        }
        let mut replays = 0;
        for loss in crate::journal::losses(1).into_iter().chain([Loss::Everything]) {
            let crashed: Arc<dyn Backend> = Arc::new(disk.after(loss));
            let journalled =
                kseg_log::internal::inspect::only_in_journal(&*crashed, "/store/events-1".as_ref());
            replays += usize::from(journalled.unwrap().is_some());
            let before = files(&*crashed, "/store");
            back_up_directory(&crashed).unwrap();
            assert!(files(&*crashed, "/store") == before, "{loss:?}: the source changed");
            assert!(contents(&open_clean(&crashed, "/backup")) == contents(&store), "{loss:?}");
            assert_eq!(back_up_directory(&crashed).unwrap().copied_bytes, 0);
            back_up(&crashed, &builder(crashed.clone()).open("/store").unwrap());
        }
        assert!(replays > 0, "no records were only in the journal");
    });
}

#[test]
fn corrupt_source_fails_and_keeps_the_previous_backup() {
    let (backend, store) = memory_store();
    let events = partition(&store, "events", small());
    fill(&events, 2, 800);
    back_up(&backend, &store);
    fill(&events, 3, 800);
    store.close().unwrap();
    let path = Path::new("/store/events-0/00000000000000000000.log");
    let (intact, before) = (files(&*backend, "/store")[path].clone(), files(&*backend, "/backup"));
    for position in [2000, intact.len() - 9] {
        let mut bytes = intact.clone();
        bytes[position] ^= 1;
        backend.names().write(path, &bytes, true).unwrap();
        let error = back_up_directory(&backend).unwrap_err().to_string();
        assert!(error.contains("events-0") && error.contains("run `kseg"), "{error}");
        assert!(files(&*backend, "/backup") == before);
    }
}

#[test]
fn batch_larger_than_the_copy_buffer_is_copied() {
    let (backend, store) = memory_store();
    let events = partition(&store, "events", TopicConfig::new().set("max.message.bytes", 8 << 20));
    [80, 3 << 20, 80].into_iter().for_each(|size| fill(&events, 1, size));
    back_up(&backend, &store);
}
