//! Tests on synthetic metadata logs. The conformance suite in `xtask` covers logs written by Kafka.

use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::kraft::Message;
use kseg_format::{Offset, Timestamp, testing};

use super::*;

const DIR: &str = "/meta/__cluster_metadata-0";
const SNAPSHOT: &str = "-0000000001.checkpoint";
const BEGIN: &[u8] = &[1, 23, 0, 0];
const END: &[u8] = &[1, 24, 0, 0];
const ABORT: &[u8] = &[1, 25, 0, 0];

fn string(text: &str) -> Vec<u8> {
    [&[text.len() as u8 + 1], text.as_bytes()].concat()
}

fn create(id: u8) -> Vec<u8> {
    [vec![1, 2, 0], string("t"), vec![id; 16], vec![0]].concat()
}

fn remove(id: u8) -> Vec<u8> {
    [vec![1, 9, 0], vec![id; 16], vec![0]].concat()
}

fn config(resource: u8, name: &str, key: &str, value: Option<&str>) -> Vec<u8> {
    [vec![1, 4, 0, resource], string(name), string(key), value.map_or(vec![0], string), vec![0]].concat()
}

fn set(key: &str, value: &str) -> Vec<u8> {
    config(2, "t", key, Some(value))
}

fn batch(base: i64, values: &[&[u8]]) -> Vec<u8> {
    testing::batch(testing::stored(base, 1), -1, None, values).to_vec()
}

fn snapshot(values: &[&[u8]]) -> Vec<u8> {
    let (mut bytes, time) = (BytesMut::new(), Timestamp::new(0));
    let header = Message::SnapshotHeader { version: 0, last_contained_log_timestamp: time };
    header.encode_batch(Offset::ZERO, time, None, &mut bytes).unwrap();
    bytes.extend(batch(1, values));
    let end = Offset::new(values.len() as i64 + 1);
    Message::SnapshotFooter { version: 0 }.encode_batch(end, time, None, &mut bytes).unwrap();
    bytes.to_vec()
}

/// Files as offset, name suffix and contents.
type Files<'a> = &'a [(i64, &'a str, &'a [u8])];

fn backend_with(files: Files<'_>) -> Arc<dyn Backend> {
    let backend = kseg_io_backends::open("memory").unwrap();
    backend.names().create_dir_all(Path::new(DIR)).unwrap();
    for (offset, suffix, bytes) in files {
        backend.names().write(Path::new(&format!("{DIR}/{offset:020}{suffix}")), bytes, false).unwrap();
    }
    backend
}

fn read(files: Files<'_>) -> Result<ClusterMetadata> {
    ClusterMetadata::read(&*backend_with(files), Path::new("/meta")).map(Option::unwrap)
}

fn replay(values: &[&[u8]]) -> ClusterMetadata {
    read(&[(0, ".log", &batch(0, values))]).unwrap()
}

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

#[track_caller]
fn assert_rejected(files: Files<'_>, message: &str) {
    let error = read(files).unwrap_err();
    assert!(matches!(&error, Error::Metadata { cause, .. } if cause.contains(message)), "{error}");
}

#[test]
fn keys_are_altered_and_deleted() {
    let metadata =
        replay(&[&create(1), &set("a", "1"), &set("b", "1"), &set("a", "2"), &config(2, "t", "b", None)]);
    assert_eq!(metadata.topic_config("t"), Some(&map(&[("a", "2")])));
    assert_eq!(replay(&[&set("a", "1")]).topic_config("t"), None);
}

#[test]
fn a_recreated_topic_does_not_inherit_configuration() {
    let deleted = replay(&[&create(1), &set("a", "1"), &remove(1)]);
    assert_eq!((deleted.topic_id("t"), deleted.topic_config("t")), (None, None));
    let recreated = replay(&[&create(1), &set("a", "1"), &remove(1), &create(2)]);
    assert_eq!(recreated.topic_id("t"), Some(Uuid::from_bytes([2; 16])));
    assert_eq!(recreated.topic_config("t"), Some(&map(&[])));
}

#[test]
fn only_committed_transactions_take_effect() {
    let first = batch(0, &[BEGIN, &create(1), &set("committed", "1"), END, BEGIN, &remove(1)]);
    let second = batch(6, &[ABORT, &set("plain", "1"), BEGIN, &set("open", "1")]);
    let metadata = read(&[(0, ".log", &first), (6, ".log", &second)]).unwrap();
    assert_eq!(metadata.topic_config("t"), Some(&map(&[("committed", "1"), ("plain", "1")])));
}

#[test]
fn broker_configuration_overrides_cluster_defaults() {
    let metadata = replay(&[
        &config(4, "7", "a", Some("secret")),
        &config(4, "", "a", Some("1")),
        &config(4, "", "b", Some("2")),
    ]);
    assert_eq!(metadata.broker_config(Some(7)), map(&[("a", "secret"), ("b", "2")]));
    for other in [Some(8), None] {
        assert_eq!(metadata.broker_config(other), map(&[("a", "1"), ("b", "2")]));
    }
    assert!(!format!("{metadata:?}").contains("secret"));
}

#[test]
fn a_node_checks_records_against_its_snapshot() {
    let producer_ids = |next: u8| [vec![1, 15], vec![0; 20], vec![next, 0]].concat();
    let error = |in_snapshot: &[&[u8]], next| {
        let log = batch(9, &[&producer_ids(5), BEGIN, &producer_ids(next), END]);
        let backend = backend_with(&[(9, ".log", &log), (10, SNAPSHOT, &snapshot(in_snapshot))]);
        NodeAssignment::read(&*backend, Path::new(DIR), 1).err().map(|error| error.to_string())
    };

    assert_eq!(error(&[&producer_ids(5)], 6), None);
    assert!(error(&[&producer_ids(5)], 5).unwrap().contains("offset 11: ProducerIdsRecord"));
    assert!(error(&[BEGIN, END], 6).unwrap().contains("transaction in a snapshot"));
}

#[test]
fn replay_starts_at_the_latest_finished_snapshot() {
    let metadata = read(&[
        (3, ".log", b"superseded"),
        (5, SNAPSHOT, b"superseded"),
        (8, ".log", &batch(8, &[&create(1), &set("a", "1"), &set("b", "2")])),
        (10, SNAPSHOT, &snapshot(&[&create(1), &set("a", "1")])),
        (11, "-0000000001.checkpoint.part", b"unfinished"),
    ]);
    assert_eq!(metadata.unwrap().topic_config("t"), Some(&map(&[("a", "1"), ("b", "2")])));
}

#[test]
fn missing_records_are_an_error() {
    let (first, third) = (batch(0, &[&create(1)]), batch(2, &[&set("a", "1")]));
    let image = snapshot(&[&create(1)]);
    assert_rejected(&[(2, ".log", &third)], "expected offset 0, found 2");
    assert_rejected(&[(0, ".log", &first), (2, ".log", &third)], "expected offset 1, found 2");
    assert_rejected(&[(0, ".log", &[&first[..], &third].concat())], "expected offset 1, found 2");
    assert_rejected(&[(1, SNAPSHOT, &image), (2, ".log", &third)], "expected offset 1, found 2");
    assert_rejected(&[(1, SNAPSHOT, &image)], "segments are missing");
    assert_rejected(&[(0, ".log", &first), (2, SNAPSHOT, &image)], "ends at offset 1");
    assert_rejected(&[(0, ".log", &first), (2, ".snapshot", b"")], "ends at offset 1");
    assert_rejected(&[(2, "-0000000002.checkpoint", &image), (2, ".log", &third)], "diverged");
    assert_rejected(&[(2, SNAPSHOT, &first), (2, ".log", &third)], "footer is missing");
}

#[test]
fn malformed_and_contradictory_records_are_an_error() {
    let cases: [(&[&[u8]], _); 6] = [
        (&[&create(1), &[1, 4, 0, 2]], "offset 1: resource name"),
        (&[&create(1), &create(2)], "already exists"),
        (&[&remove(1)], "unknown topic id"),
        (&[BEGIN, BEGIN], "nested"),
        (&[END], "commit without"),
        (&[ABORT], "abort without"),
    ];
    for (values, message) in cases {
        assert_rejected(&[(0, ".log", &batch(0, values))], message);
    }
}

#[test]
fn an_oversized_batch_is_not_loaded() {
    let mut bytes = batch(0, &[&create(1)]);
    bytes[8] = 1; // Adds 16 MiB to the length field.
    bytes.extend(vec![0; 16 << 20]);
    assert_rejected(&[(0, ".log", &bytes)], "exceed the limit");
}

#[test]
fn no_flipped_bit_changes_the_result() {
    let log = [batch(2, &[&set("a", "2")]), batch(3, &[&set("a", "3")])].concat();
    let files = [snapshot(&[&create(1), &set("a", "1")]), log];
    let image = |files: &[Vec<u8>; 2]| {
        let backend = backend_with(&[(2, SNAPSHOT, &files[0]), (2, ".log", &files[1])]);
        Listing::read(&*backend, Path::new(DIR), None)?.replay(&*backend, Path::new(DIR))
    };
    let intact = image(&files).unwrap();
    for (file, bytes) in files.iter().enumerate() {
        for bit in 0..bytes.len() * 8 {
            let mut damaged = files.clone();
            damaged[file][bit / 8] ^= 1 << (bit % 8);
            // The checksum does not cover the leader epoch, so some flips are harmless.
            assert!(image(&damaged).ok().is_none_or(|image| image == intact), "file {file}, bit {bit}");
        }
    }
}

#[test]
fn a_read_that_races_with_the_broker_is_retried() {
    let log = batch(0, &[&create(1), &set("a", "1")]);
    let torn: Files<'_> = &[(0, ".log", &log[..40])];
    assert_rejected(torn, "incomplete batch");

    let finished = backend_with(&[(0, ".log", &log)]);
    let trimmed = backend_with(&[(2, SNAPSHOT, &snapshot(&[&create(1), &set("a", "1")])), (2, ".log", b"")]);
    for backend in [finished, trimmed] {
        let outdated = Listing::read(&*backend_with(torn), Path::new(DIR), None).unwrap();
        let image = replay_with_retries(&*backend, Path::new(DIR), outdated).unwrap();
        assert_eq!(image.topic_configs["t"], map(&[("a", "1")]));
    }
}
