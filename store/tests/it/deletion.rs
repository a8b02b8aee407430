//! Deleting topics and freeing the space of deleted records.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Cache, Engine, Loss, PowerLoss};
use kseg_log::{LogDir, LogDirOptions};
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use crate::disk_full::used;
use crate::real_files;
use crate::sample::some;
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{DAY, append, builder, first, memory, offsets, open};

const MIB: u64 = 1 << 20;

fn burst(partition: &Partition, records: u64) {
    (0..records).for_each(|_| drop(partition.append(Record::new(&[7; 10_000][..])).unwrap()));
    partition.flush_to_segments().unwrap();
}

/// Returns the total length of the `.log` files in `folder`.
fn segment_bytes(folder: &Path) -> u64 {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let segments = paths.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    segments.map(|path| path.metadata().unwrap().len()).sum()
}

fn on_disk(dir: &tempfile::TempDir) -> Store {
    builder(real_files::backend()).open(dir).unwrap()
}

#[test]
fn an_interrupted_deletion_leaves_the_topic_whole_or_gone() {
    let name = "t".repeat(249);
    sweep(0.., 1, |call| {
        let disk = Arc::new(simulated_disk());
        let store = open(disk.clone());
        let config = TopicConfig::new().partitions(3).set("segment.index.bytes", 120);
        store.topic_with(&name, config).unwrap().partitions().iter().for_each(|p| append(p, 0));
        disk.cut_at(disk.calls() + call);
        let (deleted, finished) = (store.delete_topic(&name).is_ok(), !disk.is_off());
        let losses = [Loss::Everything, Loss::Nothing, Loss::Random(call)];
        for after in losses.map(|loss| Arc::new(disk.after(loss))) {
            let listed = builder(after.clone()).open_read_only("/data").unwrap().topics().unwrap();
            let store = open(after);
            assert_eq!((&store.topics(), store.recovery().warnings.len()), (&listed, 0), "call {call}");
            if !listed.is_empty() {
                let records: Vec<_> = store.topic(&name).unwrap().partitions().iter().map(offsets).collect();
                assert_eq!((deleted, records), (false, vec![vec![0]; 3]), "call {call}");
            }
        }
        if finished {
            assert!(deleted);
            return false;
        }
        true
    });
}

/// Calls `check` with the disk after a kill at each call of the deletion of a topic whose log starts at 1.
fn after_each_kill_of_a_deletion(check: fn(Arc<PowerLoss>, u64)) {
    let closed = Arc::new(PowerLoss::new());
    let store = open(closed.clone());
    let partition = first(&store, "t", TopicConfig::new());
    (0..3).for_each(|_| append(&partition, 0));
    partition.delete_before(1).unwrap();
    store.close().unwrap();

    for call in 1.. {
        let disk = Arc::new(closed.after(Loss::Nothing));
        let store = open(disk.clone());
        disk.cut_at(disk.calls() + call);
        drop(store.delete_topic("t"));
        if !disk.is_off() {
            break;
        }
        check(Arc::new(disk.after(Loss::Nothing)), call);
    }
}

#[test]
fn a_resumed_deletion_leaves_no_offsets_to_a_topic_of_its_name() {
    after_each_kill_of_a_deletion(|disk, call| {
        let store = open(disk.clone());
        let is_deleted = store.topics().is_empty();
        store.close().unwrap();

        let store = open(disk.clone());
        append(&first(&store, "t", TopicConfig::new()), 0);
        store.flush().unwrap();
        let store = open(Arc::new(disk.after(Loss::Everything)));

        let expected = if is_deleted { vec![0] } else { vec![1, 2, 3] };
        assert_eq!(offsets(&first(&store, "t", TopicConfig::new())), expected, "call {call}");
        assert_eq!(store.recovery().warnings, [""; 0], "call {call}");
    });
}

#[test]
fn a_store_repairs_its_lost_topics_file_during_a_deletion() {
    after_each_kill_of_a_deletion(|disk, call| {
        let expected = open(Arc::new(disk.after(Loss::Nothing))).topics();
        assert!(disk.names().remove("/data/kseg-topics.json".as_ref()).unwrap());

        let store = builder(disk).self_repair(true).open("/data");

        assert_eq!(store.unwrap_or_else(|error| panic!("call {call}: {error}")).topics(), expected);
    });
}

#[test]
fn space_is_free_when_the_call_returns() {
    let dir = tempfile::tempdir().unwrap();
    let store = on_disk(&dir);
    burst(&first(&store, "gone", TopicConfig::new()), 200);
    let expired = first(&store, "expired", TopicConfig::new().retention(DAY));
    expired
        .append(Record::new(vec![7; 1_000_000]).timestamp(std::time::UNIX_EPOCH + DAY))
        .unwrap()
        .wait()
        .unwrap();
    store.delete_topic("gone").unwrap();
    assert_eq!(used(dir.path()) / MIB, 1);
    store.run_maintenance().unwrap();
    assert_eq!(used(dir.path()) / MIB, 0);
}

fn is_xfs(path: &std::path::Path) -> bool {
    let stat = std::process::Command::new("stat").args(["-f", "-c", "%T"]).arg(path).output().unwrap();
    stat.stdout == b"xfs\n"
}

#[test]
fn retention_reduces_a_burst_to_the_size_limit() {
    for (limit, set_first) in
        some(1, [(4 * MIB, true), (MIB / 10, true), (4 * MIB, false), (MIB / 10, false)])
    {
        let dir = tempfile::tempdir().unwrap();
        let store = on_disk(&dir);
        let config = TopicConfig::new().durability(Durability::Buffered);
        let limited = || config.clone().retention_bytes(limit);
        let partition = first(&store, "t", if set_first { limited() } else { config.clone() });
        burst(&partition, 1500);
        let topic = store.topic_with("t", limited()).unwrap();
        store.run_maintenance().unwrap();

        // The limit counts batches, as in Kafka. The disk also holds indexes and small files, in whole blocks.
        let folder = dir.path().join("t-0");
        let (size, allocated) = (segment_bytes(&folder), used(&folder));
        assert!(size <= (2 * limit).max(limit + MIB), "{size} bytes with a limit of {limit}");

        let kept = offsets(&partition);
        assert!(kept.len() as u64 * 10_100 >= limit, "{} records", kept.len());
        assert_eq!(kept, (partition.start_offset()..1500).collect::<Vec<_>>());
        assert_eq!(
            topic.kafka_config().keys().collect::<Vec<_>>(),
            ["flush.ms", "retention.bytes", "retention.ms"]
        );
        store.close().unwrap();

        // XFS preallocates blocks after the end of a growing file by itself, and frees them when it is closed.
        // `uring+dontcache` also preallocates for small files, because it queues its writes.
        let spec = real_files::selected();
        let preallocates = is_xfs(&folder) || (spec.engine, spec.cache) == (Engine::Uring, Cache::DontCache);
        let allocated = if preallocates { used(&folder) } else { allocated };
        assert!(allocated <= size + MIB / 8, "{allocated} bytes on disk for {size} in segments");
        assert_eq!(offsets(&first(&on_disk(&dir), "t", TopicConfig::new())), kept);
    }
}

#[test]
fn a_closed_store_has_only_partitions_and_known_files() {
    let backend = memory();
    append(&first(&open(backend.clone()), "t", TopicConfig::new()), 0);
    let entries = backend.names().list("/data".as_ref()).unwrap();
    let folders: Vec<_> = entries.iter().filter(|entry| entry.kind == kseg_io_backends::Kind::Dir).collect();
    assert_eq!(folders.iter().map(|entry| &entry.name).collect::<Vec<_>>(), ["t-0"]);
    assert_eq!(LogDir::open_replica("/data", LogDirOptions::new(backend)).unwrap().unknown(), [""; 0]);
}
