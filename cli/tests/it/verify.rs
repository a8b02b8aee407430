//! `kseg verify`: healthy directories, the attribution of damage, and the output.
#![allow(clippy::single_range_in_vec_init, reason = "the tests compare lists of byte ranges")]

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use kseg_format::{Offset, testing};
use kseg_io_backends::StdBackend;
use kseg_repair::{Problem, Report, Verifier};

use crate::fixture::{Fixture, assert_has};
use crate::sample::some;

const LOG: &str = "d/t-0/00000000000000000000.log";

/// Builds a batch of two records in leader epoch 3.
fn batch(base: i64, value: &[u8]) -> Vec<u8> {
    testing::batch(testing::stored(base, 3), 1000 + base, None, [b"first", value]).to_vec()
}

/// Creates a cleanly closed partition whose first segment is `log` and is followed by one at `next_base`.
fn partition(log: &[u8], next_base: Option<i64>) -> Fixture {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.path("d/t-0")).expect("create");
    fs::write(fixture.path(LOG), log).expect("write");
    fixture.write("d/.kafka_cleanshutdown", "");
    fixture.write("d/t-0/leader-epoch-checkpoint", "0\n1\n3 0\n");
    if let Some(base) = next_base {
        fixture.write(&format!("d/t-0/{base:020}.log"), "");
    }
    fixture
}

fn verify(fixture: &Fixture) -> Report {
    Verifier::new(&StdBackend::new()).file(&fixture.path(LOG)).expect("verify")
}

fn damaged(report: &Report) -> Vec<Range<usize>> {
    report
        .findings
        .iter()
        .flat_map(|finding| &finding.bytes)
        .map(|bytes| bytes.start as usize..bytes.end as usize)
        .collect()
}

#[test]
fn directories_of_a_real_broker_have_no_findings() {
    for name in ["clean", "killed"] {
        let fixture = Fixture::new();
        let archive =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../xtask/kafka/golden-broker/{name}.tar.gz"));
        let tar = Command::new("tar")
            .arg("xzf")
            .arg(archive)
            .arg("--strip-components=1")
            .current_dir(fixture.path(""))
            .status();
        assert!(tar.expect("tar").success());
        for dir in ["data", "meta"] {
            assert_has(&fixture.ok(&format!("verify {dir} --deep")).out, "healthy: 0 errors, 0 warnings");
        }
    }
}

#[test]
fn every_flipped_bit_is_attributed_to_its_batch() {
    // With batches of 128 bytes, a flipped length can point exactly to a later batch.
    let log: Vec<u8> = (0..6).flat_map(|n| batch(2 * n, &[7; 48])).collect();
    assert_eq!(log.len(), 6 * 128);
    let fixture = partition(&log, Some(12));
    let file = fs::File::options().write(true).open(fixture.path(LOG)).expect("open");
    for (at, byte) in some(32, log.iter().enumerate().filter(|(at, _)| at % 128 < 64)) {
        let (start, first) = (at / 128 * 128, at as i64 / 128 * 2);
        for bit in 0..8 {
            file.write_all_at(&[byte ^ (1 << bit)], at as u64).expect("write");
            let report = verify(&fixture);
            assert_eq!(damaged(&report), vec![start..start + 128], "byte {at}, bit {bit}: {report:?}");
            assert_eq!(
                report.findings[0].offsets,
                Some(Offset::new(first)..Offset::new(first + 2)),
                "byte {at}, bit {bit}"
            );
        }
        file.write_all_at(&[*byte], at as u64).expect("write");
    }
}

#[test]
fn batches_inside_a_value_are_not_real() {
    for inner in [&[0][..], &[2], &[4], &[6], &[4, 6], &[4, 6, 8, 10], &[9000, 9002]] {
        let value: Vec<u8> = inner.iter().flat_map(|base| batch(*base, b"inner")).collect();
        let batches = [batch(0, b"a"), batch(2, &value), batch(4, b"b"), batch(6, b"c")];
        let outer = batches[0].len()..batches[0].len() + batches[1].len();
        // The length, the magic, the checksum and the whole header.
        for field in [9..10, 16..17, 17..21, 0..61] {
            let mut log = batches.concat();
            log[outer.start..][field.clone()].fill(0x55);
            let report = verify(&partition(&log, None));
            assert_eq!((damaged(&report), report.batches), (vec![outer.clone()], 3), "{inner:?} {field:?}");
        }
    }
}

#[test]
fn good_batches_between_damaged_ranges_are_kept() {
    for broken in 1..128_usize {
        let mut log: Vec<u8> = (0..7).flat_map(|n| batch(2 * n, &[7; 48])).collect();
        let is_broken = |at: &usize| broken & (1 << (at / 128)) != 0;
        for at in (0..log.len()).step_by(128).filter(is_broken) {
            log[at..][[0..70, 9..10, 90..95][(at / 128 + broken) % 3].clone()].fill(0x55);
        }
        let found = damaged(&verify(&partition(&log, None)));
        assert!(
            found.iter().cloned().flatten().eq((0..log.len()).filter(is_broken)),
            "{broken:b}: {found:?}"
        );
    }
}

#[test]
fn a_file_of_false_headers_does_not_hide_the_batches_after_it() {
    let mut header = batch(0, b"")[..61].to_vec();
    header[8..12].copy_from_slice(&500_000_i32.to_be_bytes());
    let garbage = header.repeat(20_000);
    let report =
        verify(&partition(&[garbage.clone(), batch(2, &vec![7; 300_000]), batch(4, b"")].concat(), None));
    assert_eq!((damaged(&report), report.batches), (vec![0..garbage.len()], 2));
}

#[test]
fn findings_are_limited_but_all_counted() {
    let mut log: Vec<u8> = (0..300).flat_map(|n| batch(2 * n, &[7; 48])).collect();
    log.chunks_mut(128).for_each(|batch| batch[100] ^= 1);
    let report = verify(&partition(&log, None));
    assert_eq!((report.findings.len(), report.omitted, report.errors), (100, 200, 300));
}

#[test]
fn a_zero_tail_is_healthy_and_a_torn_tail_is_not() {
    let log = [batch(0, b"a"), batch(2, b"value")].concat();
    assert_eq!(verify(&partition(&[&log[..], &[0; 5000]].concat(), None)).findings, []);
    for zeros in [0, 5000] {
        let report = verify(&partition(&[&log[..log.len() - 4], &vec![0; zeros]].concat(), None));
        assert_eq!((report.errors, report.findings[0].problem), (1, Problem::TornTail));
    }
}

#[test]
fn only_deep_finds_invalid_records_under_a_valid_checksum() {
    let mut log = batch(0, b"a");
    log[60] = 3;
    let Err(kseg_format::DecodeError::Checksum { computed, .. }) =
        kseg_format::Batch::parse(&log).expect("parse").verify()
    else {
        panic!("the count is checksummed")
    };
    log[17..21].copy_from_slice(&computed.to_be_bytes());
    let fixture = partition(&log, None);
    fixture.ok(&format!("verify {LOG}"));
    assert_has(&fixture.run(&format!("verify {LOG} --deep"), "", 1).out, "error K020 record");
}

#[test]
fn the_output_locates_damage_and_names_the_next_command() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 3);
    assert_has(&fixture.ok("verify d").out, "healthy: 0 errors, 0 warnings (1 partition, 3 segments");
    let mut log = fs::read(fixture.path(LOG)).expect("read");
    log[70] ^= 1;
    fs::write(fixture.path(LOG), &log).expect("write");
    let out = fixture.run("verify d", "", 1).out;
    assert_has(&out, &format!("error K010 checksum: {LOG}, bytes 0 to {}, offsets 0 to 9", log.len() - 1));
    assert_has(&out, "kseg repair d\n");
    let lines = fixture.run("verify d/t-0 --json", "", 1).json();
    assert_eq!(
        (&lines[0]["path"], &lines[0]["end"], &lines[0]["last_offset"]),
        (&LOG.into(), &log.len().into(), &9.into())
    );
    assert_eq!((&lines[1]["healthy"], &lines[1]["records"]), (&false.into(), &20.into()));
}

#[test]
fn a_foreign_log_is_not_called_damaged() {
    let f = Fixture::new();
    f.write(
        "server.log",
        "[2024-01-01 00:00:00,000] INFO the broker has started and is waiting for clients\n",
    );
    f.write("0-1-v1.log", &format!("\x01\x02\x03\x04\x64{}", "\0".repeat(95)));

    for (name, reason) in
        [("server.log", "it has no record batches"), ("0-1-v1.log", "it is named like one of Redpanda")]
    {
        for command in ["verify", "doctor"] {
            let printed = f.run(&format!("{command} {name}"), "", 1);
            assert_has(&printed.err, &format!("not a Kafka segment: {reason}"));
            assert_eq!(printed.out, "");
        }
    }
}

#[test]
fn a_refusal_of_redpandas_files_names_it() {
    let f = Fixture::new();
    std::fs::create_dir_all(f.path("data/kafka/orders/0_14")).expect("the folders");
    f.write("data/kafka/orders/0_14/0-1-v1.log", &format!("\x01\x02\x03\x04\x64{}", "\0".repeat(95)));

    for command in ["doctor", "verify", "cat", "ls"] {
        for path in ["data", "data/kafka/orders/0_14"] {
            assert_has(
                &f.run(&format!("{command} {path}"), "", 1).err,
                "0-1-v1.log is named like a segment of Redpanda",
            );
        }
    }
    assert_has(&f.run("cat data/kafka/orders/0_14/0-1-v1.log", "", 1).err, "Redpanda");
}

#[test]
fn a_missing_epoch_file_has_one_finding_without_a_line() {
    let f = Fixture::new();
    f.fill("t-0", 1);
    // The first epoch needs no entry. The checksum does not cover the epoch.
    let segment = f.path("d/t-0/00000000000000000020.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[15] = 1;
    std::fs::write(&segment, bytes).unwrap();
    f.remove("d/t-0/leader-epoch-checkpoint");

    let lines = f.ok("verify d --json").json();
    assert_eq!((lines.len(), lines[0]["code"].as_str(), lines[0]["line"].as_u64()), (2, Some("K071"), None));
}
