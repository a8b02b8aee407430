//! Appending the output of other Kafka tools.

use serde_json::{Value, json};

use crate::fixture::{Fixture, assert_has};

const TIME: i64 = 1_728_093_600_123;

/// Returns the timestamp, key, value and headers of each record of `d/t-0`.
fn stored(f: &Fixture) -> Vec<Value> {
    let summary = |record: Value| {
        let headers = record["headers"].as_array().unwrap().iter();
        let headers = Vec::from_iter(headers.map(|header| json!([header[0], header[1]["data"]])));
        json!([record["ts"], record["key"]["data"], record["value"]["data"], headers])
    };
    f.ok("cat d/t-0 --json").json().into_iter().map(summary).collect()
}

fn last_value(f: &Fixture) -> Value {
    stored(f).pop().unwrap()[2].take()
}

#[test]
fn json_exports_keep_their_headers_and_timestamps() {
    let exports = [
        // rpk, with and without pretty-printing
        r#"{"topic":"u","key":"ann","value":"{a}","headers":[{"key":"by","value":"web"}],"timestamp":1728093600123,"partition":0,"offset":7}"#,
        "{\r\n  \"topic\": \"u\",\n  \"key\": \"ann\",\n  \"value\": \"{a}\",\n  \"headers\": [\n    {\n      \"key\": \"by\",\n      \
         \"value\": \"web\"\n    }\n  ],\n  \"timestamp\": 1728093600123,\n  \"partition\": 0,\n  \"offset\": 7\n}",
        // Both formats of kaf
        r#"{"topic":"u","partition":0,"offset":7,"timestamp":"2024-10-05T04:00:00.123+02:00","headers":[{"key":"by","value":"web"}],"key":"ann","payload":"{a}"}"#,
        r#"{"headers":[{"Key":"Ynk=","Value":"d2Vi"}],"key":"ann","offset":7,"partition":0,"payload":"{a}","timestamp":"2024-10-05T02:00:00.123Z"}"#,
        // kcat and kseg without offsets
        r#"{"topic":"u","partition":0,"tstype":"create","ts":1728093600123,"broker":1,"headers":["by","web"],"key":"ann","payload":"{a}"}"#,
        r#"{"type":"record","v":1,"ts":1728093600123,"key":"ann","value":"{a}","headers":[["by","web"]],"seq":null,"batch":0}"#,
        // A serialized record of a client library
        r#"{"Partition":0,"Offset":7,"TimestampType":"CreateTime","Timestamp":1728093600123,"Key":"ann","Value":"{a}","Headers":[{"Key":"by","Value":"web"}]}"#,
    ];
    let f = Fixture::new();
    assert_eq!(f.run("append d/t-0 -q --format json", &exports.join("\n"), 0).err, "");

    assert_eq!(stored(&f), vec![json!([TIME, "ann", "{a}", [["by", "web"]]]); exports.len()]);
}

#[test]
fn fields_that_an_export_leaves_out_are_null() {
    let rpk = r#"{"topic":"u","timestamp":-1,"partition":0,"offset":7}"#;
    let kaf = r#"{"key":"","offset":7,"partition":0,"payload":{"n":1},"timestamp":"0001-01-01T00:00:00Z"}"#;
    let f = Fixture::new();
    f.run("append d/t-0 -q --format json", &[rpk, kaf].join("\n"), 0);

    assert_eq!(stored(&f), [json!([null, null, null, []]), json!([null, null, r#"{"n":1}"#, []])]);
}

#[test]
fn binary_data_that_an_export_has_replaced_is_reported() {
    let f = Fixture::new();
    let append = |value: &str| {
        let line = format!(r#"{{"topic":"u","value":"{value}","timestamp":{TIME},"partition":0}}"#);
        f.run("append d/t-0 -q --format json", &line, 0).err
    };

    assert_has(&append(r"a\ufffd"), "export binary data with kcat -J");
    assert_eq!(append(r"a\\ufffd"), "");
}

#[test]
fn a_possible_tombstone_needs_a_decision_in_a_compacted_topic() {
    let rpk = r#"{"topic":"u","key":"ann","timestamp":1728093600123,"partition":0,"offset":7}"#;
    let kaf = r#"{"key":"ann","offset":7,"partition":0,"payload":"","timestamp":"2024-10-05T02:00:00Z"}"#;
    let f = Fixture::new();
    f.ok("topics create d t --config cleanup.policy=compact");

    for (format, line, marker, data) in [
        ("key-value", "ann\tnull\n", "null", "null"),
        ("key-value", "ann\tnull\r\n", "null", "null\r"),
        ("key-value", "ann\tNULL\n", "NULL", "NULL"),
        ("key-value", "ann\t\n", "", ""),
        ("json", rpk, "", ""),
        ("json", kaf, "", ""),
    ] {
        let append = format!("append d/t-0 --format {format}");
        let refused = f.run(&append, line, 1).err;
        assert_has(&refused, "at line 1: the value can be a tombstone");
        assert_has(&refused, &format!("--null-marker '{marker}'"));

        f.run(&format!("{append} --null-marker={marker}"), line, 0);
        assert_eq!(last_value(&f), Value::Null, "{line}");
        f.run(&format!("{append} --no-null-marker"), line, 0);
        assert_eq!(last_value(&f), data, "{line}");
    }
    assert_eq!(stored(&f).len(), 12);
}

#[test]
fn the_console_consumer_keeps_its_timestamps_and_nulls() {
    let lines =
        format!("CreateTime:{TIME}\tann\tnull\nLogAppendTime:{TIME}\tnull\t\nNO_TIMESTAMP\tbob\tNULL\n");
    let append = "append d/t-0 -q --format key-value --timestamps field";
    let f = Fixture::new();
    assert_has(&f.run("append d/t-0 --format key-value", &lines, 1).err, "pass --timestamps field");
    f.run(&format!("{append} --null-marker null"), &lines, 0);

    let expected =
        [json!([TIME, "ann", null, []]), json!([TIME, null, "", []]), json!([null, "bob", "NULL", []])];
    assert_eq!(stored(&f), expected);

    assert_has(&f.run(append, &lines, 0).err, "at line 1: the value is stored as text");
    assert_eq!(stored(&f)[3], json!([TIME, "ann", "null", []]));
}
