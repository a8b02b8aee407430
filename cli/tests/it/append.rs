//! Commits, input forms and input limits of `kseg append`.

use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use kseg_format::Offset;
use kseg_io_backends::StdBackend;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::runtime::{Clock, SystemClock};
use kseg_log::{LogDir, LogDirOptions, TopicPartition};

use crate::fixture::{Fixture, assert_has};
use crate::run::{good, kseg_in, writing};
use crate::sample::some;

/// Returns the high watermark that a replica finds in a copy of the directory.
fn high_watermark(f: &Fixture) -> i64 {
    crate::node::shell(f, "rm -rf copy; cp -a d copy");
    let dir = LogDir::open_replica(f.path("copy"), LogDirOptions::default()).expect("a directory");
    dir.get(&TopicPartition::new("t", 0)).expect("a log").expect("a folder").high_watermark().get()
}

#[test]
fn records_are_committed_in_a_standalone_directory() {
    let f = Fixture::new();
    f.run("append d/t-0", "a\nb\n", 0);
    assert_eq!(high_watermark(&f), 2);
    f.run("append d/t-0 --format key-value", "k\tv\nno tab\n", 1);
    assert_eq!(high_watermark(&f), 3);
}

#[test]
fn records_are_committed_while_the_input_stays_open() {
    let f = Fixture::new();
    f.run("append d/t-0", "a\n", 0);
    let (mut child, mut stdin) = writing(&f.path(""), &["append", "d/t-0"]);
    stdin.write_all(b"b\n").expect("write");
    let timeout = Instant::now() + Duration::from_secs(120);
    let claimed = || {
        DirSnapshot::read(&StdBackend::new(), &f.path("d"))
            .expect("a manifest")
            .durable_end(&TopicPartition::new("t", 0))
    };
    while claimed() != Some(Offset::new(2)) && Instant::now() < timeout {
        std::thread::sleep(Duration::from_millis(50));
    }
    child.kill().expect("kill");
    child.wait().expect("wait");
    assert_eq!(high_watermark(&f), 2);
}

#[test]
fn the_line_limit_is_exact_and_earlier_lines_are_kept() {
    for (format, line) in [("lines", "abc"), ("key-value", "k\tv"), ("json", r#"{"value":"v"}"#)] {
        for end in ["", "\n"] {
            let (f, limit) = (Fixture::new(), line.len());
            let args = format!("append d/t-0 --format {format} --max-line-bytes {limit}");
            let refused = f.run(&args, &format!("{line}\n{line} {end}"), 1);
            assert_has(&refused.err, &format!("at line 2: line exceeds {limit} bytes"));
            assert_eq!(f.count("t-0"), 1);
        }
    }
}

#[test]
fn huge_lines_are_refused_within_a_memory_limit() {
    let f = Fixture::new();
    f.write("values", &format!("[{}0]", "0,".repeat(15_000_000)));
    f.write("timestamp", &format!("{}\tv", "\x01".repeat(1_000_000)));
    for (options, expected) in some(
        1,
        [
            ("--format lines < /dev/zero", "line exceeds 67108864 bytes"),
            ("--format key-value < /dev/zero", "line exceeds 67108864 bytes"),
            ("--format json --input /dev/zero", "line exceeds 67108864 bytes"),
            ("--format json < values", "at most 500000 JSON values"),
            ("--timestamps field < timestamp", "expected a timestamp"),
        ],
    ) {
        let script = format!("ulimit -v 1000000 && exec \"$0\" append d/t-0 {options}");
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-c", &script, env!("CARGO_BIN_EXE_kseg")])
            .current_dir(f.path(""))
            .output()
            .expect("sh");
        assert_eq!(output.status.code(), Some(1), "{options}");
        assert!(output.stderr.len() < 1000, "{options}");
        assert_has(&String::from_utf8_lossy(&output.stderr), expected);
    }
}

#[test]
fn json_is_accepted_as_people_and_kcat_write_it() {
    let cases: [(&[u8], &[u8]); 8] = [
        (br#"{"value":{"enc":"A256GCM","data":"a","iv":1},"ts":null,"timestamp":8}"#, b"8\t\t\t{\"enc\":\"A256GCM\",\"data\":\"a\",\"iv\":1}"),
        (b"\xef\xbb\xbf{\"value\":\"a\",\"timestamp\":1700000000000}\r\n\n \t\r", b"1700000000000\t\t\ta"),
        (br#"{"key":1.50,"value": {"b": 1e400,"a":"\u00e9"} ,"ts":"5"}"#, b"5\t\t1.50\t{\"b\": 1e400,\"a\":\"\\u00e9\"}"),
        (br#"{"key":true,"value":[123456789012345678901],"ts":7.0}"#, b"7\t\ttrue\t[123456789012345678901]"),
        (br#"{"value":"v","timestamp":"2023-11-14T23:13:20+0100"}"#, b"1700000000000\t\t\tv"),
        (br#"{"topic":"t","partition":0,"offset":3,"tstype":"create","ts":9,"broker":1,"headers":["a","b","a",null],"key":"k","payload":"p"}"#, b"9\ta=b,a=\tk\tp"),
        (b"{\"topic\":\"t\",\"offset\":4,\"ts\":9,\"key\":\"\xc3\xa9\",\"payload\":\"\\u0000\xff\"}", b"9\t\t\xc3\xa9\t\0\xff"),
        (br#"{"value":"","headers":{"z":1,"a":"x"},"ts":null}"#, b"-1\tz=1,a=x\t\t"),
    ];
    let f = Fixture::new();
    let args = ["append", "t-0", "-q", "--format", "json", "--timestamps", "field", "--codec", "ZSTD"];
    let output = kseg_in(&f.path(""), &args, &cases.map(|case| case.0).join(&b'\n'));
    assert_eq!((output.status.code(), &*String::from_utf8_lossy(&output.stderr)), (Some(0), ""));
    let stored = good(&f.path(""), &["cat", "t-0", "--timestamps", "--headers", "--key"], b"");
    assert_eq!(stored, cases.map(|case| [case.1, b"\n"].concat()).concat());
}

#[test]
fn json_errors_name_the_line_and_cause() {
    let f = Fixture::new();
    for (input, cause) in [
        (&b"[{\"value\":1}]"[..], "not an object: [{\"value\":1}]; write one object on each line"),
        (b"# note", "expected value at column 1: # note;"),
        (b"{\"value\":NaN}", "expected value at column 10"),
        (b"{\"value\":1}\r{\"value\":2}\r", r#"trailing characters at column 13: {"value":1}\r{"#),
        (b"{\"key\":1,\n\"value\":1}", "EOF while parsing"),
        (b"{", "the input ends inside an object"),
        (br#"{"value":1,"headers":[{"key":"a","value":"b","n":1}]}"#, "expected headers"),
        (br#"{"topic":"t","value_size":3,"timestamp":5,"partition":0}"#, r#"unknown field "value_size""#),
        (b"{\"value\":\"http://a\",}", "trailing comma"),
        (br#"{"value":"12","currency":"EUR"}"#, r#"unknown field "currency""#),
        (br#"{"value":1,"offset":2}"#, r#"unknown field "offset""#),
        (br#"{"topic":"t","offset":0,"payload":1,"\u001b":1}"#, r#"unknown field "\x1b""#),
        (br#"{"type":"record","v":1,"offset":0,"value":1,"note":1}"#, r#"unknown field "note""#),
        (br#"{"value":null,"payload":2}"#, "value or payload is given twice"),
        (br#"{"key":1,"Key":2,"value":3}"#, "key is given twice"),
        (br#"{"value":1,"ts":1,"timestamp":2}"#, "ts or timestamp is given twice"),
        (br#"{"value":{"enc":"hex","data":"61","n":1}}"#, "value has members other than"),
        (br#"{"value":1,"ts":"yesterday"}"#, "expected a timestamp"),
        (br#"{"value":1,"ts":1700000000}"#, "looks like seconds; write 1700000000000"),
        (b"{\"value\":\"\xe9\"}", "invalid UTF-8 at column 11"),
        (b"{\"payload\":null,\"payload_error\":\"\"}", "kcat could not decode"),
        (b"{\"payload\":null,\"headers\":[\"a\"]}", "expected headers"),
    ] {
        let output =
            kseg_in(&f.path(""), &["append", "d/t-0", "--format", "json"], &[b"\n \n", input].concat());
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{cause}");
        assert_has(&message, "at line 3: ");
        assert_has(&message, cause);
    }
    assert_eq!(f.count("t-0"), 0);
}

#[test]
fn suspicious_input_is_reported_once() {
    for (args, line, stored, warning) in [
        ("", "a\r\n", "a\r\n", "--strip-cr"),
        ("", "a\rb\n", "a\rb\n", "does not end a line"),
        ("", "\u{feff}a\n", "\u{feff}a\n", "--strip-bom"),
        ("--strip-cr --strip-bom --format key-value", "\u{feff}k\ta\r\n\r\n", "a\n", ""),
        ("--timestamps field --format key-value", "5\tk\ta\n\t\t\n", "a\n", ""),
        ("--timestamps field", "1700000000\ta\n", "a\n", "another unit"),
        ("--format json --timestamps field", "{\"value\":1}\n", "1\n", "without a timestamp"),
        ("--timestamps field", "\"5\"\t\"a\"\n", "\"a\"\n", "quotes around keys and values are stored"),
        ("--timestamps field", "1.72809E+12\ta\n", "a\n", "if a spreadsheet rounded it"),
        ("--timestamps field", "1.728093601e9\ta\n", "a\n", "another unit"),
        ("--format json --timestamps field", "{\"value\":1,\"ts\":1.728093601e+12}\n", "1\n", ""),
    ] {
        let f = Fixture::new();
        let messages = f.run(&format!("append d/t-0 -q {args}"), &line.repeat(2), 0).err;
        assert_eq!(messages.lines().count(), usize::from(!warning.is_empty()), "{messages}");
        assert_has(&messages, warning);
        assert_eq!(f.ok("cat d/t-0").out, stored.repeat(2));
    }
}

#[test]
fn records_printed_by_the_tool_load_without_a_warning() {
    let f = Fixture::new();
    f.run("append d/t-0", "a\n", 0);
    for command in ["cat d/t-0", "cat d", "find d -o 0", "dump d/t-0 --records"] {
        let printed = f.ok(&format!("{command} --json")).out;
        let line = printed.lines().find(|line| line.contains("\"value\"")).expect("a record");
        assert_eq!(f.run("append e/t-0 -q --format json", line, 0).err, "", "{command}");
    }
    assert_eq!(f.ok("cat e/t-0").out, "a\n".repeat(4));
}

#[test]
fn json_keeps_its_timestamp_unless_an_option_replaces_it() {
    let f = Fixture::new();
    let lines = r#"{"value":"a","ts":1700000000000}
        {"Value":"b","Timestamp":"2023-11-14T22:13:21Z"}
        {"topic":"t","offset":0,"ts":1700000000,"payload":"c"}
        {"value":"d","ts":null}
        {"value":"e"}"#;
    let times = |partition: &str, options: &str| {
        f.run(&format!("append {partition} --format json {options}"), lines, 0);
        Vec::from_iter(
            f.ok(&format!("cat {partition} --json")).json().iter().map(|record| record["ts"].as_i64()),
        )
    };
    let start = Some(SystemClock.now_ms());

    let kept = times("d/kept-0", "");
    assert_eq!(kept[..4], [Some(1_700_000_000_000), Some(1_700_000_001_000), Some(1_700_000_000), None]);
    assert!(kept[4] >= start);
    assert!(times("d/now-0", "--timestamps now").iter().all(|time| *time >= start));
    assert_eq!(times("d/none-0", "--timestamps none"), [None; 5]);
}

#[test]
fn a_small_json_timestamp_needs_an_option_a_unit_or_an_export() {
    let f = Fixture::new();
    for number in ["45292", "2024", "\"2024\"", "45292.0", "0"] {
        let line = format!(r#"{{"value":"a","ts":{number}}}"#);
        let refused = f.run("append d/t-0 --format json", &line, 1).err;
        assert_has(&refused, r#"write a date such as "2024-01-01", or pass --timestamps field"#);
    }

    f.run("append d/t-0 --format json --timestamps field", r#"{"value":"a","ts":45292}"#, 0);
    let lines = r#"{"value":"b","ts":"2024ms"}
        {"value":"c","ts":"1970-01-01T00:00:05Z"}
        {"topic":"t","offset":0,"ts":7,"payload":"d"}"#;
    f.run("append d/t-0 --format json", lines, 0);
    f.run("append copy/t-0 --format json", &f.ok("cat d/t-0 --json").out, 0);
    assert_eq!(f.ok("cat copy/t-0 --timestamps").out, "45292\ta\n2024\tb\n5000\tc\n7\td\n");
}

#[test]
fn a_byte_order_mark_selects_the_encoding_of_text() {
    for (options, line, stored) in [
        ("--format json", r#"{"key":"k","value":"é上"}"#, "k\té上\n"),
        ("--format key-value", "k\té上", "k\té上\n"),
        ("--timestamps field", "5\té上", "\té上\n"),
        ("--strip-bom", "é上", "\té上\n"),
    ] {
        let f = Fixture::new();
        let text = format!("\u{feff}{line}\r\n{line}\r\n");
        let big_endian = Vec::from_iter(text.encode_utf16().flat_map(u16::to_be_bytes));
        let little_endian = Vec::from_iter(big_endian.chunks(2).flat_map(|unit| [unit[1], unit[0]]));

        for bytes in [text.into_bytes(), big_endian, little_endian] {
            std::fs::write(f.path("input"), bytes).expect("write");
            assert_eq!(f.ok(&format!("append d/t-0 -q --input input --strip-cr {options}")).err, "");
        }
        assert_eq!(f.ok("cat d/t-0 --key").out, stored.repeat(6), "{options}");
    }
}

#[test]
fn utf16_without_a_byte_order_mark_is_named_as_the_cause() {
    for (format, text, code) in
        [("lines", "one\ntwo\n", 0), ("lines", "one\r\ntwo\r\n", 0), ("json", "{\"value\":1}\n", 1)]
    {
        for encode in [u16::to_le_bytes, u16::to_be_bytes] {
            let (f, input) = (Fixture::new(), Vec::from_iter(text.encode_utf16().flat_map(encode)));
            let output = kseg_in(&f.path(""), &["append", "d/t-0", "-q", "--format", format], &input);

            let message = String::from_utf8_lossy(&output.stderr);
            assert_eq!((output.status.code(), message.lines().count()), (Some(code), 1), "{message}");
            assert_has(&message, "NUL byte; if the input is UTF-16");
        }
    }
}

#[test]
fn plain_lines_keep_bytes_that_look_like_a_byte_order_mark() {
    let (f, input) = (Fixture::new(), b"\xff\xfe\0\xd8\n");
    let output = kseg_in(&f.path(""), &["append", "d/t-0"], input);
    assert_has(&String::from_utf8_lossy(&output.stderr), "pass --strip-bom");
    assert_eq!(good(&f.path(""), &["cat", "d/t-0"], b""), input);
}

#[test]
fn a_partition_that_the_topic_lacks_is_refused() {
    let f = Fixture::new();
    f.ok("topics create d orders --partitions 4");
    f.run("append d/orders-3", "a\n", 0);

    let refused = f.run("append d/orders-4", "a\n", 1).err;
    assert_has(
        &refused,
        "has 4 partitions, numbered from 0; to add this one, run `kseg topics alter d orders --partitions 5`",
    );
    assert!(!f.path("d/orders-4").exists());

    f.ok("topics alter d orders --partitions 5");
    f.run("append d/orders-4", "b\n", 0);
    f.ok("backup d copy");
    assert_eq!(f.ok("cat copy --topic orders").out, "orders-3\ta\norders-4\tb\n");
}

#[test]
fn a_partition_that_the_cluster_lacks_is_refused() {
    let f = Fixture::from_kafka();
    let topics = f.ok("topics list d --json").json();
    let name = topics.iter().filter_map(|topic| topic["topic"].as_str()).find(|name| !name.starts_with("__"));
    let folder = format!("d/{}-99", name.expect("a topic"));

    assert_has(
        &f.run(&format!("append {folder} --metadata-dir meta"), "a\n", 1).err,
        "kafka-topics.sh --alter",
    );
    assert!(!f.path(&folder).exists());
}

#[test]
fn no_command_exceeds_the_stores_limit_on_partitions() {
    let f = Fixture::new();
    f.ok("topics create d t");
    f.run("append d/folders-9999", "a\n", 0);

    assert_has(&f.run("topics create d u --partitions 10001", "", 2).err, "10000");
    assert_has(&f.run("topics alter d t --partitions 2000000000", "", 2).err, "10000");
    assert_has(&f.run("append d/folders-10000", "a\n", 1).err, "at most 10000 partitions");

    let counts =
        Vec::from_iter(f.ok("topics list d --json").json().iter().map(|topic| topic["partitions"].clone()));
    assert_eq!(counts, [10_000, 1]);
}

#[test]
fn a_topic_name_suggests_its_first_partition() {
    let f = Fixture::new();
    assert_has(&f.run("append d/orders", "", 1).err, "did you mean d/orders-0?");
    f.ok("append d/orders-0");
    assert_has(&f.run("cat d/orders", "", 1).err, "did you mean d/orders-0?");
}

#[test]
fn the_keys_of_kafka_4_4_are_checked_shown_and_applied() {
    let f = Fixture::new();
    f.ok("topics create d t");
    for (key, valid, invalid) in [
        ("max.decompressed.message.bytes", "10", "2147483640"),
        ("remote.copy.lag.ms", "-1", "-2"),
        ("remote.copy.lag.bytes", "5", "-2"),
        ("errors.deadletterqueue.group.enable", "true", "1"),
    ] {
        assert_has(&f.run(&format!("append d/t-0 --set {key}={invalid}"), "", 2).err, key);
        f.ok(&format!("topics alter d t --config {key}={valid}"));
        assert_has(&f.ok("topics describe d t").out, &format!("{key}={valid}"));
    }

    let refused = f.run("append d/t-0 --codec lz4", "1234\n1234\n12345\n", 1);
    assert_has(&refused.err, "a record of 11 bytes exceeds max.decompressed.message.bytes = 10");
    assert_eq!(f.count("t-0"), 2);
}
