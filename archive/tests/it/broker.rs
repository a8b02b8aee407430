//! Uploading a broker's directory. `cargo xtask conformance --part archive` does the same with a real broker.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use kseg_archive::{Error, PushReport};
use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS};
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{BatchOptions, LeaderEpoch, Offset, RecordBatchBuilder, Timestamp};
use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, StdBackend};
use kseg_repair::Verifier;

use crate::fixture::{Fixture, files};
use crate::scratch::scratch;
use crate::server::Client;
use crate::simulation::simulate;

const TOPIC_ID: &str = "b3JkZXJzLXRvcGljLWlkAQ";

/// A log directory with the partition `orders-0`, and its archive.
struct Node {
    fixture: Fixture,
    dir: PathBuf,
}

/// Returns one batch for each offset.
pub(crate) fn batches(offsets: Range<i64>, epoch: i32) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    for offset in offsets {
        let (base_offset, leader_epoch) = (Offset::new(offset), Some(LeaderEpoch::new(epoch)));
        let mut builder =
            RecordBatchBuilder::new(BatchOptions { base_offset, leader_epoch, ..Default::default() });
        let value = format!("{offset} in epoch {epoch}");
        builder
            .append(Some(Timestamp::new(1000 + offset)), Some(b"key"), Some(value.as_bytes()), &[])
            .unwrap();
        builder.finish(&mut bytes).unwrap();
    }
    bytes.to_vec()
}

/// Returns a batch with a `NoOpRecord`: frame version 1, type 20, version 0 and no tagged fields.
fn metadata_batch(offset: i64) -> Vec<u8> {
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        base_offset: Offset::new(offset),
        leader_epoch: Some(LeaderEpoch::new(1)),
        ..Default::default()
    });
    builder.append(Some(Timestamp::new(1)), None, Some(&[1, 20, 0, 0]), &[]).unwrap();
    builder.build().unwrap().unwrap().to_vec()
}

pub(crate) fn write_identity(dir: &Path, node: u8) {
    let text =
        format!("version=1\ncluster.id=cluster\nnode.id={node}\ndirectory.id=ZGlyZWN0b3J5LWlkLTAw{node}Q\n");
    fs::write(dir.join("meta.properties"), text).unwrap();
}

/// Returns the batches in a partition's folder.
fn stored(folder: &Path) -> Vec<u8> {
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    files(folder).into_iter().filter(is_log).flat_map(|path| fs::read(path).unwrap()).collect()
}

impl Node {
    /// Creates the offsets 0 to 29 in three segments, with the given high watermark.
    fn new(high_watermark: i64) -> Node {
        let fixture = Fixture::new();
        let node = Node { dir: fixture.path("data"), fixture };
        fs::create_dir_all(node.dir.join("orders-0")).unwrap();
        write_identity(&node.dir, 1);
        let id = PartitionMetadata::new(TOPIC_ID.parse().unwrap()).to_bytes();
        fs::write(node.dir.join("orders-0/partition.metadata"), id).unwrap();
        for base in [0, 10, 20] {
            fs::write(node.segment(base), batches(base..base + 10, 0)).unwrap();
        }
        node.checkpoint(HIGH_WATERMARKS, high_watermark);
        node
    }

    fn segment(&self, base: i64) -> PathBuf {
        self.dir.join(format!("orders-0/{base:020}.log"))
    }

    fn checkpoint(&self, name: &str, offset: i64) {
        let contents = format!("0\n1\norders 0 {offset}\n");
        StdBackend::new().names().replace(&self.dir.join(name), contents.as_bytes()).unwrap();
    }

    fn push(&self) -> PushReport {
        self.fixture.archive.push(&self.dir).unwrap()
    }

    fn archived_offsets(&self) -> Range<u64> {
        let partition = &self.fixture.archive.contents().unwrap().topics[0].partitions[0];
        partition.start_offset..partition.end_offset
    }

    /// Returns the batches that a restore produces in `folder`.
    fn restored(&self, folder: &str) -> Vec<u8> {
        let dir = scratch();
        self.fixture.archive.restore(dir.path()).unwrap();
        let identity = |dir: &Path| fs::read(dir.join("meta.properties")).unwrap();
        assert!(String::from_utf8(identity(dir.path())).unwrap().contains("node.id=1"));
        let report = Verifier::new(&StdBackend::new()).partition(&dir.path().join(folder)).unwrap();
        assert!(report.findings.is_empty(), "{:?}", report.findings);
        stored(&dir.path().join(folder))
    }
}

#[test]
fn a_stopped_broker_is_uploaded_whole_and_keeps_its_high_watermark() {
    for checkpoint in ["0\n1\norders 0 14\n", "0\n0\n", "\0\0\0\0"] {
        let node = Node::new(0);
        fs::write(node.dir.join(HIGH_WATERMARKS), checkpoint).unwrap();
        assert_eq!(node.push().warnings, [""; 0]);
        assert!(node.restored("orders-0") == batches(0..30, 0));
        node.fixture.archive.restore(node.fixture.path("restored")).unwrap();
        let restored = fs::read_to_string(node.fixture.path("restored").join(HIGH_WATERMARKS)).unwrap();
        assert_eq!(restored, format!("0\n1\norders 0 {}\n", if checkpoint.contains("14") { 14 } else { 0 }));
    }
}

#[test]
fn a_stopped_broker_that_ends_below_its_checkpoint_has_a_gap() {
    type Damage = fn(&mut Vec<u8>);
    let cases: [(Damage, Range<u64>); 4] = [
        (|bytes| *bytes.last_mut().unwrap() ^= 1, 29..30),
        (|bytes| bytes.truncate(bytes.len() / 2), 25..30),
        (|bytes| bytes[..100].fill(0), 20..22),
        (Vec::clear, 20..30),
    ];
    for (damage, lost) in cases {
        let (node, mut bytes) = (Node::new(30), batches(20..30, 0));
        damage(&mut bytes);
        fs::write(node.segment(20), bytes).unwrap();
        let error = node.fixture.archive.push(&node.dir).unwrap_err().to_string();
        assert!(
            error.contains(&format!("orders-0: offsets {} to {} were", lost.start, lost.end - 1)),
            "{error}"
        );
        assert_eq!(node.fixture.archive.verify(|_| {}).unwrap().gaps[0].offsets, lost);
        fs::write(node.segment(20), batches(20..30, 0)).unwrap();
        assert_eq!(node.push().warnings, [""; 0]);
        assert!(node.restored("orders-0") == batches(0..30, 0));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn records_above_the_high_watermark_are_not_uploaded() {
    let node = Node::new(0);
    let _running = StdBackend::new().names().lock(&node.dir.join(".lock")).unwrap();
    for high_watermark in [0, 14, 20, 27] {
        node.checkpoint(HIGH_WATERMARKS, high_watermark);
        node.push();
        let uploaded = node.fixture.objects("log").into_iter().flat_map(|path| fs::read(path).unwrap());
        assert!(uploaded.eq(batches(0..high_watermark, 0)), "{high_watermark}");
        assert!(node.restored("orders-0") == batches(0..high_watermark, 0), "{high_watermark}");
    }
    assert!(node.fixture.archive.contents().unwrap().is_broker);
}

#[test]
fn a_truncation_is_followed_and_its_objects_are_removed() {
    let node = Node::new(30);
    node.push();
    let before = node.fixture.objects("log");
    fs::remove_file(node.segment(20)).unwrap();
    fs::write(node.segment(10), batches(10..15, 0)).unwrap();
    node.checkpoint(HIGH_WATERMARKS, 15);
    assert!(node.push().warnings[0].contains("orders-0 ends at offset 15"));
    assert_eq!(node.fixture.objects("log"), before);

    fs::write(node.segment(10), [batches(10..15, 0), batches(15..33, 1)].concat()).unwrap();
    node.checkpoint(HIGH_WATERMARKS, 33);
    assert_eq!(node.push().warnings, [""; 0]);
    assert!(node.restored("orders-0") == [batches(0..15, 0), batches(15..33, 1)].concat());
    assert_eq!(Vec::from_iter(before.iter().map(|object| object.exists())), [true, false, false]);
    assert_eq!(node.fixture.objects("log").len(), 2);
}

#[test]
fn an_emptied_partition_deletes_nothing() {
    let node = Node::new(30);
    node.push();
    let assert_kept = |state: &str| {
        node.push();
        assert_eq!(node.archived_offsets(), 0..30, "{state}");
        assert!(node.restored("orders-0") == batches(0..30, 0), "{state}");
    };
    fs::remove_file(node.segment(0)).unwrap();
    assert_kept("without the first segment");
    [10, 20].into_iter().for_each(|base| fs::remove_file(node.segment(base)).unwrap());
    assert_kept("without segments");
    fs::write(node.segment(0), "").unwrap();
    node.checkpoint(HIGH_WATERMARKS, 0);
    assert_kept("after a restart");
    fs::write(node.segment(0), batches(0..40, 1)).unwrap();
    node.checkpoint(HIGH_WATERMARKS, 40);
    assert_kept("with other records");
    assert!(node.push().warnings[0].contains("orders-0 has other records"));
    fs::remove_dir_all(node.dir.join("orders-0")).unwrap();
    assert_kept("without the folder");
}

#[test]
fn a_checkpointed_start_offset_is_followed() {
    let node = Node::new(30);
    node.push();
    fs::remove_file(node.segment(0)).unwrap();
    node.checkpoint(LOG_STARTS, 13);
    node.push();
    assert_eq!(node.archived_offsets(), 13..30);
    assert_eq!(node.fixture.objects("log").len(), 2);
}

#[test]
fn another_broker_of_the_cluster_is_refused() {
    let node = Node::new(20);
    node.push();
    let before = files(&node.fixture.path("bucket"));
    write_identity(&node.dir, 2);
    node.checkpoint(HIGH_WATERMARKS, 30);
    let error = node.fixture.archive.push(&node.dir).unwrap_err();
    assert!(matches!(error, Error::Refused { .. }), "{error}");
    assert_eq!(files(&node.fixture.path("bucket")), before);
    node.fixture.archive.pusher(&node.dir).unwrap().force(true).push(|_| {}).unwrap();
    assert_eq!(node.archived_offsets(), 0..30);
}

#[test]
fn the_metadata_log_is_uploaded_and_restored() {
    let node = Node::new(30);
    let folder = node.dir.join("__cluster_metadata-0");
    fs::create_dir(&folder).unwrap();
    let batch = &metadata_batch(0)[..];
    fs::write(folder.join("00000000000000000000.log"), [batch, &batch[..40]].concat()).unwrap();
    node.push();
    assert_eq!(node.restored("__cluster_metadata-0"), batch);

    // Kafka would never remove the marker of a clean shutdown from a controller's directory.
    fs::remove_dir_all(node.dir.join("orders-0")).unwrap();
    let controller = Fixture::new();
    controller.archive.push(&node.dir).unwrap();
    controller.archive.restore(controller.path("restored")).unwrap();
    assert!(!controller.path("restored/.kafka_cleanshutdown").exists());
}

#[test]
fn a_metadata_snapshot_that_is_taken_during_a_push_waits_for_the_next_one() {
    let node = Node::new(30);
    let folder = node.dir.join("__cluster_metadata-0");
    let snapshot = |end: i64| format!("{end:020}-0000000001.checkpoint");
    let advance_to = |end: i64| {
        let log = Vec::from_iter((0..end).flat_map(metadata_batch));
        StdBackend::new().names().replace(&folder.join("00000000000000000000.log"), &log).unwrap();
        fs::write(folder.join(snapshot(end)), metadata_batch(0)).unwrap();
    };
    let assert_restores_to = |end: i64| {
        let dir = scratch();
        node.fixture.archive.restore(dir.path()).unwrap();

        let restored = dir.path().join("__cluster_metadata-0");
        assert_eq!(stored(&restored), Vec::from_iter((0..end).flat_map(metadata_batch)));
        let snapshots = (1..=2).filter(|&end| restored.join(snapshot(end)).exists());
        assert_eq!(Vec::from_iter(snapshots), [end]);
    };
    fs::create_dir(&folder).unwrap();
    advance_to(1);

    node.fixture.archive.pusher(&node.dir).unwrap().push(|_| advance_to(2)).unwrap();
    assert_restores_to(1);

    node.push();
    assert_restores_to(2);
}

#[test]
fn a_key_that_was_compacted_after_the_checkpoint_is_uploaded() {
    let node = Node::new(5);
    fs::write(node.segment(0), batches(19..20, 0)).unwrap();
    fs::remove_file(node.segment(10)).unwrap();
    node.checkpoint(CLEANER_OFFSETS, 20);
    fs::write(node.segment(20), "").unwrap();
    node.push();
    assert!(node.restored("orders-0") == batches(19..20, 0));
    node.fixture.archive.restore(node.fixture.path("restored")).unwrap();
    assert_eq!(
        fs::read_to_string(node.fixture.path("restored").join(HIGH_WATERMARKS)).unwrap(),
        "0\n1\norders 0 20\n"
    );
}

#[test]
#[cfg(target_os = "linux")]
fn a_push_waits_for_the_checkpoint_of_cleanable_records() {
    simulate(0, || {
        let mut node = Node::new(5);
        node.fixture.archive = Client::default().archive();
        node.checkpoint(CLEANER_OFFSETS, 0);
        let _running = StdBackend::new().names().lock(&node.dir.join(".lock")).unwrap();
        let node = Arc::new(node);
        let broker = node.clone();
        let checkpoint = move || {
            env::sleep(Duration::from_secs(3));
            broker.checkpoint(HIGH_WATERMARKS, 25);
        };
        env::spawn("broker", checkpoint).unwrap();
        node.push();
        assert_eq!(node.archived_offsets(), 0..25);
    });
}
