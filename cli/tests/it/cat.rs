//! Record selection in `kseg cat`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Command;
use std::process::Stdio;

use kseg_format::producer_snapshot::{SnapshotEntry, encode_snapshot};
use kseg_format::{
    BatchOptions, EndTransactionMarker, Offset, Producer, ProducerEpoch, ProducerId, RecordBatchBuilder,
    Sequence, Timestamp,
};

use crate::fixture::{Fixture, assert_has};

const FIRST: &str = "d/t-0/00000000000000000000.log";
const COMMITTED: &str = "--isolation read_committed";

/// Appends one batch per word to a segment of `t-0`. Each record's value is its offset.
///
/// `5` is a record at offset 5, `5t1` is a transactional record of producer 1, and `5c1` and `5a1` are its markers.
fn write(f: &Fixture, base: u64, script: &str) {
    let mut bytes = Vec::new();
    for word in script.split_whitespace() {
        let (offset, producer) = word.split_once(['t', 'c', 'a']).unwrap_or((word, ""));
        let control = word.contains(['c', 'a']);
        let producer = producer.parse().ok().map(|id| Producer {
            id: ProducerId::new(id),
            epoch: ProducerEpoch::new(0),
            base_sequence: (!control).then_some(Sequence::new(0)),
        });
        let mut builder = RecordBatchBuilder::new(BatchOptions {
            base_offset: Offset::new(offset.parse().expect("offset")),
            transactional: producer.is_some(),
            producer,
            control,
            ..BatchOptions::default()
        });
        let time = Some(Timestamp::new(1));
        if control {
            let marker = EndTransactionMarker { committed: word.contains('c'), coordinator_epoch: 0 };
            builder.append_marker(time, &marker).expect("marker");
        } else {
            builder.append(time, None, Some(offset.as_bytes()), &[]).expect("record");
        }
        bytes.extend_from_slice(builder.build().expect("build").expect("batch"));
    }
    fs::create_dir_all(f.path("d/t-0")).expect("folder");
    let file =
        fs::OpenOptions::new().create(true).append(true).open(f.path(&format!("d/t-0/{base:020}.log")));
    file.expect("open").write_all(&bytes).expect("write");
}

#[track_caller]
fn check(f: &Fixture, prefix: &str, cases: &[(&str, &str)]) {
    for (args, expected) in cases {
        let out = f.ok(&format!("cat {prefix} {args}")).out;
        assert_eq!(out.lines().collect::<Vec<_>>().join(" "), *expected, "{prefix} {args}");
    }
}

#[test]
fn bounds_and_filters_combine() {
    let f = Fixture::new();
    f.fill("t-0", 7);
    check(
        &f,
        "d/t-0",
        &[
            ("-o -3", "v27 v28 v29"),
            ("-o -9223372036854775808 -c 2", "v0 v1"),
            ("-o 9 --end-offset 12", "v9 v10 v11"),
            ("-o 29 --end-offset 30 --follow", "v29"),
            ("-o -2 --end-offset 11", "v9 v10"),
            ("--time 1600000000001 --end-time 1600000000020", "v10 v11 v12 v13 v14 v15 v16 v17 v18 v19"),
            ("-o -2 --end-time 1600000000020", "v18 v19"),
            ("-o -3 --key-equals k3", "v10 v17 v24"),
            ("--key-equals k", ""),
            ("--key-regex [01]$ --value-regex ^v2. -c 3", "v21 v22 v28"),
            ("--value-contains 9", "v9 v19 v29"),
            ("--value-contains .", ""),
        ],
    );
    for args in ["-o 5 --end-offset 4", "--time 5 --end-time 4", "--key-regex ("] {
        f.run(&format!("cat d/t-0 {args}"), "", 2);
    }
}

#[test]
fn reads_files_and_data_directories() {
    let f = Fixture::new();
    f.fill("t-0", 7);
    f.run("append d/u-1", "x\n", 0);
    fs::copy(f.path("d/t-0/00000000000000000010.log"), f.path("copy.log")).expect("copy");
    check(
        &f,
        "copy.log",
        &[
            ("-c 1", "v10"),
            ("-o -2", "v18 v19"),
            ("-o 19", "v19"),
            ("--time 1600000000010 -c 1", "v10"),
            ("--time 1600000000011", ""),
        ],
    );
    check(&f, "d", &[("-o -1", "t-0\tv29 u-1\tx"), ("-o 29", "t-0\tv29"), ("-c 1", "t-0\tv0")]);
    assert_has(&f.ok("cat d -o -1 --json").out, r#""topic":"u","partition":1,"offset":0"#);
    for path in ["d", "copy.log"] {
        assert_has(&f.run(&format!("cat {path} -f"), "", 1).err, "--follow requires a partition folder");
    }
    let mut bytes = fs::read(f.path(FIRST)).expect("read");
    bytes[70] ^= 1;
    fs::write(f.path(FIRST), bytes).expect("write");
    assert_has(&f.run(&format!("cat {FIRST}"), "", 1).err, "at position 0 (offset 0): expected checksum");
    assert_eq!(f.run("cat d", "", 1).out, "u-1\tx\n");
}

#[test]
fn zeros_are_damage_only_if_a_batch_follows_them() {
    let f = Fixture::new();
    for value in ["a\n", "b\n", "c\n"] {
        f.run("append d/t-0", value, 0);
    }
    let mut bytes = fs::read(f.path(FIRST)).expect("read");
    let batch = bytes.len() / 3;
    bytes.resize(1 << 20, 0);
    for (zeroed, code, records) in [(0, 0, "a\nb\nc\n"), (61, 1, "a\n")] {
        bytes[batch..][..zeroed].fill(0);
        fs::write(f.path(FIRST), &bytes).expect("write");
        for path in ["d/t-0", FIRST] {
            assert_eq!(f.run(&format!("cat {path}"), "", code).out, records);
            f.run(&format!("verify {path}"), "", code);
        }
    }
}

#[test]
fn a_file_is_read_despite_its_name_or_later_damage() {
    let f = Fixture::new();
    f.fill("t-0", 7);
    let mut bytes = fs::read(f.path("d/t-0/00000000000000000010.log")).expect("read");
    for name in ["0.log", "00000000000000000010.log.deleted", "00000000000000000500.log"] {
        fs::write(f.path(name), &bytes).expect("write");
        check(&f, name, &[("-o 0 -c 1", "v10"), ("-o -1", "v19"), ("-o 99", "")]);
    }
    bytes.extend([0xff; 100]);
    fs::write(f.path("damaged.log"), &bytes).expect("write");
    assert_eq!(f.run("cat damaged.log -o 19", "", 1).out, "v19\n");
}

#[test]
fn last_records_skip_gaps_and_markers() {
    let f = Fixture::new();
    write(&f, 0, "0 7 5000t1 900000t1 900001c1 900009a2");
    for path in ["d/t-0", FIRST] {
        check(&f, path, &[("-o -1", "900000"), ("-o -3", "7 5000 900000"), ("-o -5", "0 7 5000 900000")]);
    }
}

#[test]
fn read_committed_stops_at_the_last_stable_offset() {
    let f = Fixture::new();
    write(&f, 0, "0t1 1t2 2 3a1 4t1 5t3");
    write(&f, 6, "6c2 7c1 8a3 9 10t4 11 12t1 13c1 14");
    let partition = format!("d/t-0 {COMMITTED}");
    check(
        &f,
        &partition,
        &[
            ("", "1 2 4 9"),
            ("-o -2", "4 9"),
            ("-o 2", "2 4 9"),
            ("-o 11", ""),
            ("-o -2 --end-offset 3", "1 2"),
        ],
    );
    check(&f, &format!("{FIRST} {COMMITTED}"), &[("", "1 2 4"), ("-o -1", "4")]);
    assert_has(&f.ok(&format!("cat {partition}")).err, "open transaction of producer 4 at offset 10");
    write(&f, 6, "15a4");
    check(&f, &partition, &[("-o -4", "9 11 12 14"), ("-o 11", "11 12 14")]);
}

#[test]
fn the_default_skips_aborted_records_and_stops_at_open_ones() {
    let f = Fixture::new();
    write(&f, 0, "0t1 1t2 2 3a1 4t1 5t3");
    write(&f, 6, "6c2 7c1 8a3 9 10t4 11 12t1 13c1 14");
    check(
        &f,
        "d/t-0",
        &[
            ("", "1 2 4 9"),
            ("-o 11", "11 12 14"),
            ("-o -2", "12 14"),
            ("-o -4", "1 2 4 9"),
            ("--isolation read_uncommitted", "0 1 2 4 5 9 10 11 12 14"),
        ],
    );
    for args in ["d/t-0", "d --json", "d/t-0 -o -4"] {
        let message =
            "stopped at the open transaction of producer 4 at offset 10; --isolation read_uncommitted";
        assert_has(&f.ok(&format!("cat {args}")).err, message);
    }
}

#[test]
fn text_output_warns_once_about_what_it_cannot_represent() {
    for (record, options, warning) in [
        (r#"{"key":"k","value":null}"#, "", "a tombstone is printed as an empty value"),
        (r#"{"value":"a\nb"}"#, "", "a newline splits the record into several lines"),
        (r#"{"key":"a\nb","value":""}"#, "--key", "a newline splits the record into several lines"),
        (r#"{"key":"a\tb","value":""}"#, "--key", "a tab splits the key into several fields"),
        (r#"{"value":""}"#, "--key", "a null key is printed as an empty key"),
        (r#"{"value":"","headers":{"h":"a,b"}}"#, "--headers", "a header is null or contains a separator"),
    ] {
        let f = Fixture::new();
        let exact = r#"{"key":"","value":"a\tb","headers":{"h":"a=b"}}"#;
        f.run("append d/t-0 --format json", &[exact, record, record].join("\n"), 0);

        let expected =
            format!("kseg: warning: d/t-0: at offset 1: {warning}; use --json for exact records\n");
        assert_eq!(f.ok(&format!("cat d/t-0 {options}")).err, expected);
        assert_eq!(f.ok("cat d/t-0 --json").err, "");
        assert_eq!(f.ok("cat d/t-0").err.is_empty(), !options.is_empty(), "{record}");
    }
}

#[test]
fn a_lost_marker_does_not_commit_a_transaction() {
    let f = Fixture::new();
    write(&f, 0, "0 1t1");
    write(&f, 3, "3t1 4c1");
    f.mark_as_broker();
    // The lost segment leaves no trace in the first run, and an index in the second.
    for _ in 0..2 {
        let printed = f.run(&format!("cat d/t-0 {COMMITTED}"), "", 1);
        assert_eq!(printed.out, "0\n");
        assert_has(&printed.err, "transaction at offset 1 is unknown");
        f.write("d/t-0/00000000000000000002.index", "");
    }
}

#[test]
fn a_snapshot_shows_which_transactions_span_a_gap() {
    let f = Fixture::new();
    write(&f, 0, "0t1 1t2");
    write(&f, 3, "3t2 4c2 5c1");
    f.mark_as_broker();
    let open = SnapshotEntry {
        producer_id: ProducerId::new(1),
        producer_epoch: Some(ProducerEpoch::new(0)),
        last_batch: None,
        timestamp: None,
        coordinator_epoch: None,
        transaction_start: Some(Offset::ZERO),
    };
    fs::write(f.path("d/t-0/00000000000000000003.snapshot"), encode_snapshot(vec![open])).unwrap();
    let printed = f.run(&format!("cat d/t-0 {COMMITTED}"), "", 1);
    assert_eq!(printed.out, "0\n");
    assert_has(&printed.err, "producer 2's transaction at offset 1 is unknown");
}

#[test]
fn a_transaction_may_span_more_markers_than_are_cached() {
    let f = Fixture::new();
    let markers: String = (2..66_000).map(|offset| format!("{offset}c3 ")).collect();
    write(&f, 0, &format!("0t1 1t2 {markers} 66000a2 66001c1 66002t2 66003c2"));
    check(&f, "d/t-0", &[(COMMITTED, "0 66002")]);
}

#[test]
fn a_follower_waits_for_markers_across_rolls_and_truncation() {
    let f = Fixture::new();
    write(&f, 0, "0 1t1 2 3t2");
    let mut child = Command::new("timeout")
        .args(["60", env!("CARGO_BIN_EXE_kseg")])
        .args(format!("cat d/t-0 -f -c 5 {COMMITTED}").split(' '))
        .current_dir(f.path(""))
        .stdout(Stdio::piped())
        .spawn()
        .expect("spawn");
    let mut lines = BufReader::new(child.stdout.take().expect("stdout")).lines();
    let mut next = || lines.next().expect("line").expect("text");
    assert_eq!(next(), "0");
    write(&f, 0, "4a1");
    assert_eq!(next(), "2");
    write(&f, 5, "5c2");
    assert_eq!(next(), "3");
    let active =
        fs::OpenOptions::new().write(true).open(f.path("d/t-0/00000000000000000005.log")).expect("open");
    let before = active.metadata().expect("size").len();
    write(&f, 5, "6 7t1");
    assert_eq!(next(), "6");
    // Both batches have the same size. Replace the second one.
    active.set_len(before.midpoint(active.metadata().expect("size").len())).expect("truncate");
    write(&f, 5, "7t2 8t1 9c1 10a2");
    assert_eq!(next(), "8");
    assert!(child.wait().expect("exit").success());
}

#[test]
fn last_records_match_a_full_read_of_a_brokers_logs() {
    let f = Fixture::from_kafka();
    for log in
        ["compacted-0", "trimmed-0", "txn-0", &format!("txn-0 {COMMITTED}"), &format!("txn-1 {COMMITTED}")]
    {
        let all = f.ok(&format!("cat d/{log} --json")).json();
        for count in [1, all.len() / 2, all.len()] {
            assert_eq!(
                f.ok(&format!("cat d/{log} --json -o -{count}")).json(),
                all[all.len() - count..],
                "{log}"
            );
        }
    }
}
