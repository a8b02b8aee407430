//! `kseg diff`.

use std::fs;

use kseg_format::{BatchOptions, Codec, testing};
use serde_json::{Value, json};

use crate::browse::fields;
use crate::fixture::{Fixture, assert_has};

/// Writes `DIR/t-0`. Each character is one offset: a key, or `.` for a gap. An upper-case key has a different value.
/// A comma ends a batch and a space ends a segment.
fn replica(f: &Fixture, dir: &str, start: i64, layout: &str) {
    fs::create_dir_all(f.path(&format!("{dir}/t-0"))).expect("create");
    let codec = if dir == "a" { Codec::Zstd } else { Codec::None };
    let mut offset = start;
    for segment in layout.split(' ') {
        let (path, mut file) = (f.path(&format!("{dir}/t-0/{offset:020}.log")), Vec::new());
        for keys in segment.split(',') {
            if !keys.starts_with('.') {
                let options = BatchOptions { codec, ..BatchOptions::default() };
                let records = keys.bytes().map(|key| (1, Some([key.to_ascii_lowercase()]), Some([key])));
                let bytes = testing::records(options, records);
                file.extend(offset.to_be_bytes().iter().chain(&bytes[8..]));
            }
            offset += keys.len() as i64;
        }
        fs::write(path, file).expect("write");
    }
}

/// Checks the result in both directions.
#[track_caller]
fn check(start: i64, layout: &str, flags: &str, expected: Value) -> Fixture {
    let f = Fixture::new();
    replica(&f, "a", 0, "xyz xy,w");
    replica(&f, "b", start, layout);
    for paths in ["a b", "b/t-0 a/t-0"] {
        let printed = f.run(&format!("diff {paths} --json {flags}"), "", i32::from(expected[0] != "match"));
        assert_eq!(fields(&printed, "diff", "status offset field equal")[0], expected);
    }
    f
}

#[test]
fn records_are_compared_regardless_of_layout_and_codec() {
    check(0, "x yzxy w", "--strict", json!(["match", null, null, 6]));
    check(0, "x yzxY W", "", json!(["different", 4, "value", 4]));
}

#[test]
fn only_the_shared_range_is_compared() {
    let out = check(1, "yzx", "", json!(["match", null, null, 3])).ok("diff a b").out;
    assert_has(&out, "b/t-0 lags by 2 offsets");
    assert_has(&out, "b/t-0 starts later, at offset 1");
    check(0, "xyzx", "--strict", json!(["different", 4, "log_end", 4]));
    check(9, "x", "", json!(["no_overlap", null, null, 0]));
}

#[test]
fn compaction_explains_only_superseded_records() {
    let f = check(0, "..,z xyw", "", json!(["different", 0, "record", 0]));
    f.write("b/cleaner-offset-checkpoint", "0\n1\nt 0 5\n");
    assert_eq!(fields(&f.ok("diff a b --json"), "diff", "equal compacted unchecked"), json!([[4, 2, 0]]));
    check(0, "...,xyw", "--compacted", json!(["different", 2, "record", 3]));
}

#[test]
fn a_lost_tail_is_not_lag() {
    let f = check(0, "xyz", "", json!(["match", null, null, 3]));
    f.write("b/recovery-point-offset-checkpoint", "0\n1\nt 0 6\n");
    assert_has(&f.run("diff a b", "", 1).err, "offsets 3 to 5 are missing");
}
