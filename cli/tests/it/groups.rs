//! `kseg groups`, and `kseg dump` on internal topics and directories.

use std::fs;

use bytes::BytesMut;
use kseg_format::{
    BatchOptions, EndTransactionMarker, Offset, Producer, ProducerEpoch, ProducerId, RecordBatchBuilder,
    Sequence, Timestamp,
};
use serde_json::{Value, json};

use crate::fixture::{Fixture, assert_has};
use crate::run::all;

const SEGMENT: &str = "d/__consumer_offsets-0/00000000000000000000.log";

/// A segment of `__consumer_offsets` with commits for partition `t-0`.
#[derive(Default)]
struct OffsetsLog {
    bytes: BytesMut,
    next: i64,
}

impl OffsetsLog {
    fn record(&mut self, group: &str, value: Option<&[u8]>, producer: Option<i64>) -> &mut Self {
        let mut builder = RecordBatchBuilder::new(BatchOptions {
            base_offset: Offset::new(self.next),
            producer: producer.map(|id| Producer {
                id: ProducerId::new(id),
                epoch: ProducerEpoch::new(0),
                base_sequence: Sequence::from_raw(0),
            }),
            transactional: producer.is_some(),
            ..BatchOptions::default()
        });
        let key = [&[0, 1, 0, group.len() as u8], group.as_bytes(), b"\0\x01t\0\0\0\0"].concat();
        builder.append(Some(Timestamp::new(1)), Some(&key), value, &[]).expect("append");
        builder.finish(&mut self.bytes).expect("finish");
        self.next += 1;
        self
    }

    fn commit(&mut self, group: &str, offset: i64, producer: Option<i64>) -> &mut Self {
        self.record(group, Some(&[&[0; 2][..], &offset.to_be_bytes(), &[0; 10]].concat()), producer)
    }

    fn end(&mut self, producer: i64, committed: bool) -> &mut Self {
        let producer = (ProducerId::new(producer), ProducerEpoch::new(0));
        EndTransactionMarker { committed, coordinator_epoch: 0 }
            .encode_batch(Offset::new(self.next), Timestamp::new(1), None, producer, &mut self.bytes)
            .expect("marker");
        self.next += 1;
        self
    }

    /// Writes the segment next to a partition `t-0` that ends at offset 30.
    fn fixture(&self) -> Fixture {
        let f = Fixture::new();
        f.run("append d/t-0 -q", &"x\n".repeat(30), 0);
        fs::create_dir(f.path("d/__consumer_offsets-0")).expect("create");
        fs::write(f.path(SEGMENT), &self.bytes).expect("write");
        f
    }
}

fn rows(f: &Fixture, args: &str, code: i32) -> Value {
    let lines = f.run(&format!("groups {args} --json"), "", code).json();
    lines.iter().map(|row| json!([row["group"], row["committed"], row["lag"], row["pending"]])).collect()
}

#[test]
fn tombstones_and_transactions_follow_the_coordinators_rules() {
    let mut log = OffsetsLog::default();
    log.commit("aborted", 1, None).commit("aborted", 2, Some(1)).commit("never", 2, Some(1)).end(1, false);
    log.commit("committed", 3, None).commit("committed", 4, Some(1)).end(1, true);
    log.commit("deleted", 5, None).commit("deleted", 6, Some(2)).record("deleted", None, None).end(2, true);
    log.commit("open", 7, None).commit("open", 8, Some(3));
    log.commit("overtaken", 20, Some(4)).commit("overtaken", 9, None).end(4, true);
    let f = log.fixture();
    let before = all(&f.path("d"));
    let expected = json!([
        ["aborted", 1, 29, null],
        ["committed", 4, 26, null],
        ["open", 7, 23, 8],
        ["overtaken", 9, 21, null]
    ]);
    for path in ["d", "d/__consumer_offsets-0", SEGMENT] {
        assert_eq!(rows(&f, path, 0), expected, "{path}");
    }
    assert_eq!(rows(&f, "d --group open --topic t", 0), json!([["open", 7, 23, 8]]));
    assert_eq!(rows(&f, "d --topic other", 0), json!([]));
    assert!(all(&f.path("d")) == before);
}

#[test]
fn lag_is_unknown_without_a_matching_replica() {
    let with_topic_id = [&[0, 4][..], &[0; 12], &[1], &[0; 8], &[1, 0, 16], &[7; 16]].concat();
    let f = OffsetsLog::default()
        .commit("a", 31, None)
        .record("b", Some(&with_topic_id), None)
        .commit("c", 5, None)
        .fixture();
    f.write("d/t-0/partition.metadata", "version: 0\ntopic_id: Uj5wn_FqTXirEASvVZRY1w");
    f.remove_manifest();
    fs::create_dir(f.path("e")).expect("create");
    fs::rename(f.path("d/t-0"), f.path("e/t-0")).expect("rename");
    assert_eq!(rows(&f, "d e", 0), json!([["a", 31, null, null], ["b", 0, null, null], ["c", 5, 25, null]]));
    assert_eq!(rows(&f, "d -g c", 0), json!([["c", 5, null, null]]));
    assert_has(&f.run("groups e", "", 1).err, "no __consumer_offsets partitions");
}

#[test]
fn an_incomplete_tail_is_accepted_and_damage_is_reported() {
    let mut log = OffsetsLog::default();
    let f = log.commit("g", 1, None).commit("g", 2, None).commit("g", 3, None).fixture();
    let len = log.bytes.len();
    fs::write(f.path(SEGMENT), &log.bytes[..len - 5]).expect("write");
    assert_eq!(rows(&f, "d", 0), json!([["g", 2, 28, null]]));
    // A record, then the length of the first batch.
    for at in [len / 2, 9] {
        log.bytes[at] ^= 1;
        fs::write(f.path(SEGMENT), &log.bytes).expect("write");
        assert_has(&f.run("groups d", "", 1).err, "offsets may be missing or outdated");
    }
}

#[test]
fn unknown_versions_are_shown_raw_and_names_are_escaped() {
    let f =
        OffsetsLog::default().commit("\x1b\u{9b}", 1, None).record("new", Some(b"\0\x09"), None).fixture();
    let (dump, groups) = (f.ok("dump d/__consumer_offsets-0 -r").out, f.run("groups d", "", 1));
    assert_has(&dump, r#"OffsetCommit v0 key={"group":"\u001B\u{9b}","topic":"t","partition":0}"#);
    assert_has(
        &dump,
        "value=0x0009 (not decoded: unknown version 9 of record type 1, probably from a newer Kafka)",
    );
    assert_has(&groups.out, r"\x1b\u{9b}");
    assert_has(&groups.err, "at offset 1: unknown version 9");
    fs::copy(f.path(SEGMENT), f.path("00000000000000000000.log")).expect("copy");
    let lines = f.ok("dump 00000000000000000000.log --decoder offsets --json").json();
    assert_eq!(lines[1]["decoded_value"], json!({"offset": 1, "metadata": "", "commitTimestamp": 0}));
    assert_eq!(lines[3]["decode_error"], "unknown version 9 of record type 1");
}

#[test]
fn dump_decodes_a_brokers_directories() {
    let f = Fixture::from_kafka();
    f.write("d/txn-0/00000000000000000000.log.deleted", "not a segment");
    let lines = f.ok("dump d meta --records --json").json();
    assert!(lines.iter().all(|line| line.get("decode_error").is_none()));
    for name in ["OffsetCommit", "TransactionLog", "RegisterBroker", "FeatureLevel"] {
        assert!(lines.iter().any(|line| line["record_type"] == name), "{name}");
    }
    for kind in ["meta_properties", "leader_epoch", "aborted", "producer"] {
        assert!(lines.iter().any(|line| line["type"] == kind), "{kind}");
    }
    assert_has(&f.run("dump d/txn", "", 1).err, "did you mean d/txn-0?");
}

#[test]
fn trim_warns_about_unread_records() {
    let f = OffsetsLog::default().commit("slow", 5, None).commit("fast", 30, None).fixture();
    f.run(
        "append d/t-0 -q --timestamps field --set segment.ms=1",
        &format!("{}\tx\n", kseg_log::runtime::Clock::now_ms(&kseg_log::runtime::SystemClock) + 1000),
        0,
    );
    for path in ["d", "d/t-0"] {
        let warnings = f.ok(&format!("trim {path} --max-size 0")).err;
        assert_has(&warnings, "group slow has not read offsets 5 to 29");
        assert!(!warnings.contains("fast"), "{warnings}");
    }
}
