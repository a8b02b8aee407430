//! Commands on batches that expand beyond the available memory, or exceed another limit.

use std::fs;
use std::process::{Command, Stdio};

use bytes::BytesMut;
use kseg_format::internal::header_positions::{ATTRIBUTES, CRC};
use kseg_format::legacy::{self, LegacyOptions, LegacyRecord};
use kseg_format::{
    BATCH_OVERHEAD, BatchOptions, Codec, Magic, Offset, RecordBatchBuilder, Timestamp, crc32c_append,
};

use crate::fixture::{Fixture, Printed, assert_has};

const LOG: &str = "d/t-0/00000000000000000000.log";
const MIB: usize = 1 << 20;
const TIME: Option<Timestamp> = Some(Timestamp::new(1_700_000_000_000));
const COMPACT: &str = "d t-0 --all --roll --map-bytes 1048576 --set cleanup.policy=compact";

/// Returns a batch of `count` values of `size` bytes. Only the first two have the same key.
fn batch(magic: Magic, codec: Codec, count: u8, size: usize) -> BytesMut {
    let value = vec![b'a'; size];
    let keys: Vec<_> = (0..count).map(|n| format!("k{}", n.max(1))).collect();
    let mut bytes = BytesMut::new();

    if magic == Magic::V2 {
        let mut builder = RecordBatchBuilder::new(BatchOptions { codec, ..BatchOptions::default() });
        for key in &keys {
            builder.append(TIME, Some(key.as_bytes()), Some(&value), &[]).expect("a record");
        }
        builder.finish(&mut bytes).expect("a batch");
    } else {
        let records: Vec<_> = keys
            .iter()
            .zip(0..)
            .map(|(key, n)| LegacyRecord {
                offset: Offset::new(n),
                timestamp: TIME,
                key: Some(key.as_bytes()),
                value: Some(&value),
            })
            .collect();
        legacy::encode(&LegacyOptions { magic, codec, ..LegacyOptions::default() }, &records, &mut bytes)
            .expect("a batch");
    }
    bytes
}

fn set_checksum(batch: &mut [u8]) {
    let checksum = crc32c_append(0, &batch[ATTRIBUTES..]);
    batch[CRC..ATTRIBUTES].copy_from_slice(&checksum.to_be_bytes());
}

fn log_of(batch: &[u8]) -> Fixture {
    let f = Fixture::new();
    fs::create_dir_all(f.path("d/t-0")).expect("a folder");
    fs::write(f.path(LOG), batch).expect("a segment");
    f.ok("repair d --write");
    f
}

/// Runs `kseg` with 100 MB of memory and checks its exit code.
#[track_caller]
fn limited(f: &Fixture, args: &str, code: i32) -> Printed {
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        &format!("ulimit -c 0; ulimit -d 100000; exec \"$0\" {args}"),
        env!("CARGO_BIN_EXE_kseg"),
    ]);
    let output = shell.current_dir(f.path("")).stdin(Stdio::null()).output().expect("kseg ends");

    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    assert_eq!(output.status.code(), Some(code), "kseg {args}: {out}{err}");
    Printed { out, err }
}

#[test]
fn readers_stream_a_batch_that_exceeds_the_memory() {
    let f = log_of(&batch(Magic::V2, Codec::Zstd, 110, MIB));

    assert_eq!(limited(&f, "cat d/t-0 | wc -c", 0).out.trim(), (110 * (MIB + 1)).to_string());
    assert_has(&limited(&f, "stats d --json", 0).out, "\"records\":110");
    assert_has(&limited(&f, "find d/t-0 --offset 109", 0).out, "k109");
    assert_has(&limited(&f, "find d/t-0 --time 2023-01-01", 0).out, "k1");
    assert_has(&limited(&f, "diff d d", 0).out, "110");
    assert_has(
        &limited(&f, &format!("compat dump-log --deep-iteration --files {LOG}"), 0).out,
        "| offset: 109 ",
    );
}

#[test]
fn compaction_rebuilds_a_batch_that_exceeds_the_memory() {
    let f = log_of(&batch(Magic::V2, Codec::Zstd, 110, MIB));

    limited(&f, &format!("clean plan {COMPACT}"), 0);
    limited(&f, &format!("clean run {COMPACT} --write"), 0);
    assert_has(&f.ok("stats d --json").out, "\"records\":109");
}

fn check_streamed_rebuild(magic: Magic, codec: Codec) {
    let f = log_of(&batch(magic, codec, 17, MIB));
    if magic.is_legacy() {
        let dump = f.ok(&format!("compat dump-log --deep-iteration --files {LOG}")).out;
        assert_eq!(dump.matches("isValid: true").count(), 17);
    }

    f.ok(&format!("clean run {COMPACT} --write"));
    let expected: String = (1..17).map(|n| format!("{n}\tk{n}\t{}\n", "a".repeat(MIB))).collect();
    assert!(f.ok("cat d/t-0 --offsets --key").out == expected, "other records");
}

#[test]
fn a_streamed_gzip_batch_keeps_its_records() {
    check_streamed_rebuild(Magic::V2, Codec::Gzip);
}

#[test]
fn a_streamed_snappy_message_of_magic_1_keeps_its_records() {
    check_streamed_rebuild(Magic::V1, Codec::Snappy);
}

#[test]
fn a_streamed_lz4_message_of_magic_0_keeps_its_records() {
    check_streamed_rebuild(Magic::V0, Codec::Lz4);
}

/// Checks that no command reads the batch, calls it damaged or removes it.
fn check_unchecked(batch: &[u8], cause: &str) {
    let f = log_of(batch);
    for args in ["cat d/t-0", "stats d", "find d/t-0 --offset 0", "diff d d", "dump d/t-0 --records"] {
        let Printed { out, err } = limited(&f, args, 1);
        let all = out + &err;
        assert_has(&all, cause);
        assert_has(&all, "not checked");
    }
    assert_has(&limited(&f, "verify --deep d", 0).out, "warning K095 limit");

    f.remove("d/t-0/00000000000000000000.index");
    assert_has(&limited(&f, "repair d --deep --write", 0).out, "not checked");
    assert_has(&limited(&f, &format!("clean run {COMPACT} --write"), 1).err, "cannot read");
    limited(&f, "trim d --before 2020-01-01 --write", 0);
    assert_eq!(fs::read(f.path(LOG)).expect("the segment"), batch);
}

#[test]
fn a_record_that_exceeds_the_memory_is_not_damage() {
    check_unchecked(&batch(Magic::V2, Codec::Zstd, 1, 100 * MIB), "out of memory");
}

#[test]
fn a_large_zstd_window_is_not_damage() {
    // The descriptors request 128 and 256 MiB.
    for (descriptor, cause) in [(0x88, "out of memory"), (0x90, "window size")] {
        let mut bytes = batch(Magic::V2, Codec::Zstd, 1, MIB);
        bytes[BATCH_OVERHEAD + 5] = descriptor;
        set_checksum(&mut bytes);
        check_unchecked(&bytes, cause);
    }
}

#[test]
fn a_record_that_cannot_be_formatted_is_reported() {
    let f = log_of(&batch(Magic::V2, Codec::Zstd, 1, 20 * MIB));

    for args in ["cat d/t-0 --json", "find d/t-0 --offset 0 --json", "dump d/t-0 --records --full"] {
        assert_has(&limited(&f, args, 1).err, "at position 0 (offset 0): out of memory for a record");
    }
    assert_eq!(limited(&f, "cat d/t-0", 0).out.len(), 20 * MIB + 1);
}

#[test]
fn an_oversized_metadata_batch_is_not_damage() {
    let f = Fixture::from_kafka();
    let segments = crate::run::segments(&f.path("meta/__cluster_metadata-0"));
    let last = segments.last().expect("a segment");
    let mut bytes = fs::read(last).expect("the segment");
    let previous = kseg_format::Batches::new(&bytes).flatten().last().expect("a batch");

    let options = BatchOptions {
        base_offset: previous.next_offset(),
        leader_epoch: previous.leader_epoch(),
        ..BatchOptions::default()
    };
    bytes.extend_from_slice(&kseg_format::testing::padded(options, &[0], 17 * MIB));
    fs::write(last, bytes).expect("the segment");

    assert_has(&f.ok("doctor meta d").out, "metadata batch size");
}

#[test]
fn append_refuses_a_record_just_above_its_limit() {
    // Without compression, the headers of the batch and the record take 72 bytes. The record alone has 9.
    let f = Fixture::new();
    for (size, options, cause) in
        [(1_048_588 - 71, "", "1048588"), (32 * MIB - 8, "--codec zstd", "33554432")]
    {
        f.write("line", &"a".repeat(size));
        assert_has(&limited(&f, &format!("append d/t-0 {options} --input line"), 1).err, cause);
    }
    assert_eq!(f.ok("cat d/t-0").out, "");
}

#[test]
fn topics_refuses_a_setting_just_above_its_limit() {
    let f = Fixture::new();
    f.run("append d/t-0", "value\n", 0);

    let args = format!("topics create d u --config retention.ms={}1", "0".repeat(32_767));
    assert_has(&limited(&f, &args, 1).err, "32768 bytes");
    assert!(!f.path("d/u-0").exists());
}

#[test]
fn a_file_near_its_read_limit_is_reported() {
    let names = ["log-start-offset-checkpoint", "kseg-topics.json", "t-0/leader-epoch-checkpoint"];
    for name in crate::sample::some(1, names) {
        for (size, cause) in [(64 << 20, "out of memory"), ((64 << 20) + 1, "read limit of 67108864")] {
            let f = Fixture::new();
            f.run("append d/t-0", "value\n", 0);
            fs::File::create(f.path("d").join(name)).expect("a file").set_len(size).expect("its size");

            assert_has(&limited(&f, "append d/t-0", 1).err, cause);
        }
    }
}

#[test]
fn backup_takes_no_memory_for_a_huge_saved_partition_count() {
    let f = Fixture::new();
    fs::create_dir(f.path("d")).expect("a folder");
    f.ok("topics create d t --partitions 1");
    f.run("append d/t-0", "value\n", 0);

    // Release 0.1.5 of the tool kept no manifest.
    f.remove_manifest();
    let topics = f.read("d/kseg-topics.json").replace(r#""partitions": 1"#, r#""partitions": 2000000000"#);
    f.write("d/kseg-topics.json", topics.trim_end());

    limited(&f, "backup d copy", 0);
    assert_eq!(f.ok("cat copy/t-0").out, "value\n");
}
