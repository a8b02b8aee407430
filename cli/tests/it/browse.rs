//! `ls`, `du`, `stats`, `find`, `completions` and `man`.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use serde_json::{Value, json};

use crate::fixture::{Fixture, Printed, assert_has};
use crate::run::all;

const T: i64 = 1_600_000_000_000;
const FIRST: &str = "d/t-0/00000000000000000000";

/// Returns the named fields of every JSON line of one type.
pub(crate) fn fields(printed: &Printed, kind: &str, names: &str) -> Value {
    let lines = printed.json().into_iter().filter(|line| line["type"] == kind);
    lines
        .map(|line| names.split(' ').map(|name| line.get(name).expect(name).clone()).collect::<Value>())
        .collect()
}

fn filled() -> Fixture {
    let f = Fixture::new();
    f.fill("t-0", 4);
    f
}

/// Writes 50 batches of 5,070 bytes with one record each, in segments 0, 20 and 40. Record 5 is from a later time.
fn indexed() -> Fixture {
    let f = Fixture::new();
    for base in [0_i32, 20, 40] {
        for n in [base..base + 1, base + 1..50.min(base + 20)] {
            let roll = if n.len() == 1 { "--set segment.ms=1" } else { "--set segment.ms=999999" };
            let lines: String =
                n.map(|n| format!("{}\t{n:05000}\n", T + if n == 5 { 25 } else { n.into() })).collect();
            f.run(&format!("append d/t-0 -q --timestamps field --batch-size 5100 {roll}"), &lines, 0);
        }
    }
    f
}

fn open(f: &Fixture, name: &str) -> fs::File {
    fs::OpenOptions::new().write(true).open(f.path(name)).expect("open")
}

#[test]
fn ls_reports_ranges_with_preallocated_or_missing_indexes() {
    let f = indexed();
    let expected = json!([[0, 20, T, T + 25], [20, 40, T + 20, T + 39], [40, 50, T + 40, T + 49]]);
    let check =
        || assert_eq!(fields(&f.ok("ls d/t-0 --json"), "segment", "base end first_ts max_ts"), expected);
    check();
    assert_eq!(
        fields(&f.ok("ls d --by topic --json"), "topic", "topic partitions size"),
        json!([["t", 1, 253_500]])
    );
    assert_eq!(fields(&f.ok(&format!("ls {FIRST}.index --json")), "segment", "end"), json!([[20]]));
    for extension in ["log", "index", "timeindex"] {
        open(&f, &format!("d/t-0/{:020}.{extension}", 40)).set_len(240_000).expect("extend");
    }
    f.remove(&format!("{FIRST}.timeindex"));
    check();
    f.remove_manifest();
    f.write("d/log-start-offset-checkpoint", "0\n1\nt 0 7\n");
    assert_eq!(
        fields(&f.ok("ls d --json"), "partition", "segments start end last_ts"),
        json!([[3, 7, 50, T + 49]])
    );
}

#[test]
fn ls_needs_few_descriptors() {
    let f = Fixture::new();
    for partition in 0..20 {
        fs::create_dir_all(f.path(&format!("d/t-{partition}"))).expect("create");
        (0..20).for_each(|base| f.write(&format!("d/t-{partition}/{base:020}.log"), ""));
    }
    let script = ["-c", "ulimit -n 16 && exec \"$0\" ls d --by segment", env!("CARGO_BIN_EXE_kseg")];
    let output = Command::new("sh").args(script).current_dir(f.path("")).output().expect("sh");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 401);
}

#[test]
fn commands_agree_with_kafka_and_change_nothing() {
    let f = Fixture::from_kafka();
    let before = all(&f.path("d"));
    let (listed, checkpoint) = (f.ok("ls d --json").json(), f.read("d/recovery-point-offset-checkpoint"));
    assert_eq!(listed.len(), 22);
    for line in listed {
        let (topic, number) =
            line["partition"].as_str().and_then(|name| name.rsplit_once('-')).expect("name");
        assert_has(&checkpoint, &format!("\n{topic} {number} {}\n", line["end"]));
    }
    let stored = f.ok("cat d/txn-0 --json --isolation read_uncommitted").json().len();
    assert_eq!(fields(&f.ok("stats d/txn-0 --json"), "total", "records"), json!([[stored]]));
    assert_eq!(fields(&f.ok("stats d -t codec.zstd --json"), "codec", "codec"), json!([["zstd"]]));
    let bytes: usize = before.values().filter_map(|(bytes, _)| bytes.as_ref()).map(Vec::len).sum();
    assert_eq!(fields(&f.ok("du d --json"), "total", "apparent"), json!([[bytes]]));
    f.ok("find d --time 0");
    f.ok("diff d d --strict");
    assert!(before == all(&f.path("d")));
}

#[test]
fn du_ranks_by_allocated_space() {
    let f = filled();
    open(&f, &format!("{FIRST}.index")).set_len(1 << 30).expect("extend");
    let deleted = format!("d/old-0.{:032}-delete", 1);
    fs::create_dir(f.path(&deleted)).expect("create");
    f.write(&format!("{deleted}/0.log"), &"x".repeat(1 << 20));
    let lines = f.ok("du d --by topic --json").json();
    assert_eq!([&lines[0]["name"], &lines[1]["name"]], ["old", "t"]);
    assert_eq!(lines[0]["deleted"], lines[0]["allocated"]);
    assert!(lines[1]["apparent"].as_u64() > Some(1 << 30));
}

#[test]
fn top_keys_are_exact_or_bounded_and_escaped() {
    let f = Fixture::new();
    let lines: String =
        (0..200).map(|n| format!("k{n}\tv\n{}", if n < 100 { "" } else { "\x1b[2J\tv\n" })).collect();
    f.run("append d/t-0 -q --format key-value", &lines, 0);
    assert_eq!(
        fields(&f.ok("stats d --top 1 --json"), "key", "records at_most approximate"),
        json!([[100, 100, false]])
    );
    let bounded = f.ok("stats d --top 1 --max-keys 9 --json");
    assert_eq!(fields(&bounded, "key", "records at_most approximate"), json!([[100, 110, true]]));
    assert_has(&bounded.err, "approximate");
    for command in ["stats d", "find d -o 101"] {
        assert_has(&f.ok(command).out, "\\x1b[2J");
    }
}

#[test]
fn stats_show_the_sizes_and_codecs_of_each_topic() {
    let f = Fixture::new();
    f.run("append d/a-0", "one\n", 0);
    f.run("append d/a-1 --codec zstd", "three\n", 0);
    f.run("append d/b-0", "xy\n", 0);

    let stats = f.ok("stats d --json");
    assert_eq!(fields(&stats, "topic", "topic records payload"), json!([["a", 2, 8], ["b", 1, 2]]));
    assert_eq!(fields(&stats, "topic", "size mean_batch max_batch")[1], json!([70, 70, 70]));
    assert_eq!(
        fields(&stats, "topic_codec", "topic codec payload"),
        json!([["a", "none", 3], ["a", "zstd", 5], ["b", "none", 2]])
    );
    assert_eq!(fields(&stats, "codec", "codec payload"), json!([["none", 5], ["zstd", 5]]));
    assert_has(&f.ok("stats d").out, "TOPIC");
}

#[test]
fn stats_decode_the_keys_of_committed_offsets() {
    let f = Fixture::new();
    let lines = "\0\x01\0\x03g\u{9b}\0\x01t\0\0\0\x03\tv\nunknown\tv\n";
    f.run("append d/__consumer_offsets-0 --format key-value --force", lines, 0);
    f.run("append e/t-0 --format key-value", lines, 0);

    let keys = |dir| {
        let lines = f.ok(&format!("stats {dir} --json")).json();
        let keys = lines.iter().filter(|line| line["type"] == "key");
        Value::from_iter(keys.map(|line| json!([line["record_type"], line["decoded_key"]])))
    };
    let key = json!({"group": "g\u{9b}", "topic": "t", "partition": 3});
    assert_eq!(keys("d"), json!([["OffsetCommit", key], [null, null]]));
    assert_eq!(keys("e"), json!([[null, null], [null, null]]));
    assert_has(&f.ok("stats d").out, r#"OffsetCommit {"group":"g\u{9b}","topic":"t","partition":3}"#);
}

#[test]
fn scans_report_damage_and_continue() {
    let f = filled();
    open(&f, "d/t-0/00000000000000000010.log").write_all_at(b"??", 70).expect("write");
    let stats = f.run("stats d --json", "", 1);
    assert_eq!(fields(&stats, "total", "batches records"), json!([[2, 20]]));
    assert_eq!(stats.err.matches("10.log: at position 0").count(), 1);
    assert_eq!(
        fields(&f.run("find d -k k3 --json", "", 1), "match", "offset"),
        json!([[3], [7], [23], [27]])
    );
    open(&f, &format!("{FIRST}.log")).set_len(30).expect("truncate");
    assert_eq!(fields(&f.run("ls d --json", "", 1), "partition", "end first_ts"), json!([[30, null]]));
}

#[test]
fn find_explains_the_lookup() {
    let f = indexed();
    let names = "index_offset index_rejected scan_pos bytes_scanned";
    let found = f.ok("find d -o 19 --explain --json");
    assert_eq!(fields(&found, "lookup", names), json!([[19, false, 19 * 5070, 5070]]));
    assert_eq!(fields(&found, "match", "offset pos"), json!([[19, 19 * 5070]]));
    let by_time = f.ok(&format!("find d --time {} --explain --json", T + 30));
    assert_eq!(
        fields(&by_time, "lookup", "time_index_offset bytes_scanned"),
        // The stamp of the first time index leaves only the end of its segment to read.
        json!([[null, 5070], [29, 2 * 5070]])
    );
    assert_eq!(fields(&by_time, "match", "offset"), json!([[30]]));
    f.write(&format!("{FIRST}.index"), "\0\0\0\x02\0\0\0\x09");
    assert_eq!(
        fields(&f.ok("find d -o 19 --explain --json"), "lookup", names),
        json!([[2, true, 0, 20 * 5070]])
    );
    assert_has(&f.run("find d -o 50", "", 1).err, "starts at offset 0 and ends before 50");
}

#[test]
fn wrong_paths_get_a_suggestion() {
    let f = filled();
    for command in ["ls d/t", "cat d/t"] {
        assert_has(&f.run(command, "", 1).err, "did you mean d/t-0?");
    }
    assert_has(&f.run("du .", "", 1).err, "did you mean ./d?");
    assert_has(&f.run("ls d -t u", "", 1).err, "no topic \"u\"");
}

#[test]
fn completions_and_manual_cover_the_commands() {
    let f = Fixture::new();
    assert_has(&f.ok("completions bash").out, "--explain");
    assert_has(&f.ok("man find").out, ".TH kseg-find");
    f.ok("man --out pages");
    assert_has(&f.read("pages/kseg.1"), "kseg doctor DIR");
    assert_has(&f.read("pages/kseg-diff.1"), "strict");
    f.run("man nothing", "", 2);
}

#[test]
fn leftover_files_and_folders_do_not_change_what_is_read() {
    let f = Fixture::new();
    ["t-0", "t-1"].iter().for_each(|partition| f.fill(partition, 30));
    f.remove_manifest();
    fs::rename(f.path("d/t-1"), f.path(&format!("d/t-1.{:032}-delete", 0))).unwrap();
    fs::copy(f.path("d/t-0/00000000000000000010.log"), f.path("d/00000000000000000010.log")).unwrap();
    assert_eq!(f.ok("cat d").out.lines().count(), 30);
    assert_eq!(f.ok("find d -o 3 --json").json().len(), 1);
    fs::create_dir(f.path("backup-2024")).unwrap();
    assert_has(&f.run("doctor .", "", 1).err, "did you mean ./d?");
}

#[test]
fn a_parent_of_several_data_directories_names_them_all() {
    let f = Fixture::new();
    for dir in ["flat/a", "flat/b", "deep/a/data", "deep/b/data"] {
        f.run(&format!("append {dir}/t-0"), "one\n", 0);
    }

    assert_has(&f.run("doctor flat", "", 1).err, "2 data directories in it: flat/a, flat/b");
    assert_has(&f.run("doctor deep", "", 1).err, "2 data directories in it: deep/a/data, deep/b/data");
}

#[test]
fn a_sealed_segment_that_ends_inside_a_batch_is_incomplete() {
    let (f, file) = (Fixture::new(), "d/t-0/00000000000000000010.log");
    f.fill("t-0", 30);
    let bytes = fs::read(f.path(file)).unwrap();
    fs::write(f.path(file), [&bytes, &bytes[..70]].concat()).unwrap();
    for command in ["cat", "stats"] {
        assert_has(&f.run(&format!("{command} {file}"), "", 1).err, "70 bytes to the end of the file");
    }
    fs::write(f.path(file), &bytes[..70]).unwrap();
    assert_has(&f.run("stats d", "", 1).err, "offsets 10 to 19 were not read");
}

#[test]
fn cat_selects_topics() {
    let f = Fixture::new();
    for partition in ["a-0", "a-1", "b-0", "c-0"] {
        f.run(&format!("append d/{partition}"), "x\n", 0);
    }

    assert_eq!(f.ok("cat d --topic a --topic c").out, "a-0\tx\na-1\tx\nc-0\tx\n");
    assert_has(&f.run("cat d --topic a --topic typo", "", 1).err, "no topic \"typo\"");
    assert_has(&f.run("cat d/b-0 --topic a", "", 1).err, "no topic \"a\"");
}
