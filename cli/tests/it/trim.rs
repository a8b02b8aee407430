//! `kseg trim`.

use crate::fixture::{Fixture, assert_has};

#[test]
fn each_limit_deletes_whole_segments() {
    for (limit, left) in [
        ("--before-offset 19", 20),
        ("--before 1600000000010", 20),
        ("--older-than 7d", 10),
        ("--max-size 450B", 20),
    ] {
        let fixture = Fixture::new();
        fixture.fill("t-0", 30);
        assert_has(&fixture.ok(&format!("trim d {limit}")).out, &format!("offsets 0 to {}:", 29 - left));
        assert_eq!(fixture.count("t-0"), 30);
        fixture.ok(&format!("trim d {limit} --write"));
        assert_eq!(fixture.count("t-0"), left, "{limit}");
        fixture.ok("verify d");
    }
}

#[test]
fn unsafe_requests_are_refused() {
    let fixture = Fixture::new();
    fixture.ok("topics create d table --config cleanup.policy=compact");
    ["table-0", "__internal-0"].iter().for_each(|partition| fixture.fill(partition, 30));
    for (args, code, message) in [
        ("d --max-size 0", 0, "internal"),
        ("d/table-0 --max-size 0", 1, "compacted"),
        ("d --max-size 0 --force", 1, "requires a topic"),
        ("d --max-size 0 --topic typo", 1, "no partition"),
        ("d --before-offset 20", 1, "one partition"),
        ("d --older-than 7", 2, "the unit is missing"),
        ("d", 2, "required"),
    ] {
        let printed = fixture.run(&format!("trim {args} --write"), "", code);
        assert_has(&(printed.out + &printed.err), message);
    }
    assert_eq!([fixture.count("table-0"), fixture.count("__internal-0")], [30; 2]);
    fixture.fill("t-0", 30);
    fixture.mark_as_broker();
    assert_has(&fixture.run("trim d/t-0 --max-size 0 --write", "", 1).out, "may be compacted");
    assert_has(&fixture.run("trim d/t-0 --max-size 0", "", 1).out, "Nothing was deleted: see");
    fixture.write("d/replication-offset-checkpoint", "junk\n");
    assert_has(&fixture.run("trim d/t-0 --max-size 0", "", 1).err, "replication-offset-checkpoint");
    fixture.ok("trim d --topic table --max-size 0 --force --write");
    assert_eq!([fixture.count("table-0"), fixture.count("t-0")], [10, 30]);
}

#[test]
fn a_number_in_another_unit_deletes_nothing_without_force() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    for (number, unit) in [
        ("20240101120000", "a compact date"),
        ("1704110400000000", "microseconds"),
        ("1704110400", "seconds"),
    ] {
        let advice = format!("looks like {unit}; if so, write 2024-01-01T12:00:00.000Z");
        assert_has(&fixture.run(&format!("trim d --before {number} --write"), "", 2).err, &advice);
        assert_has(&fixture.ok(&format!("trim d --before {number}")).err, &advice);
        assert_has(&fixture.run(&format!("cat d/t-0 --end-time {number}"), "", 2).err, &advice);
    }
    assert_eq!(fixture.count("t-0"), 30);
    let forced = fixture.ok("trim d/t-0 --before 20240101120000 --force --write");
    assert_has(&forced.out, "The time limit is 2611-05-21T10:18:40.000Z");
    assert_has(&forced.out, "which is in the future");
    assert_eq!(fixture.count("t-0"), 10);
}

#[test]
fn no_spelling_of_a_number_bypasses_the_guards() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    for (option, value, cause) in [
        ("--before", "1728093600000000ms", "more than a day in the future"),
        ("--before", "@17280936000", "more than a day in the future"),
        ("--older-than", "1 5d", "space"),
        ("--max-size", "1 5kB", "space"),
        ("--max-size", "5e0", "write 5B, 5MB or 5GiB"),
    ] {
        let output = crate::run::kseg_in(&fixture.path(""), &["trim", "d", option, value, "--write"], b"");
        assert_eq!(output.status.code(), Some(2), "{value}");
        assert_has(&String::from_utf8_lossy(&output.stderr), cause);
    }
    assert_eq!(fixture.count("t-0"), 30);
}

#[test]
fn plans_show_the_time_limit_in_utc() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    let plan = fixture.ok("trim d --before 2020-01-01T02:00+02:00");
    assert!(plan.out.starts_with("The time limit is 2020-01-01T00:00:00.000Z.\n") && plan.err.is_empty());
    let summary = fixture.ok("trim d --before 2020-01-01 --json").json().pop().unwrap();
    assert_eq!(summary["before"], "2020-01-01T00:00:00.000Z");
}

#[test]
fn retention_applies_the_limits_of_each_topic() {
    let fixture = Fixture::new();
    let topics = [
        ("aged", "retention.ms=1000", 10),
        ("young", "retention.ms=9000000000000", 30),
        ("sized", "retention.bytes=300", 20),
        ("unset", "cleanup.policy=delete", 30),
        ("table", "cleanup.policy=compact --config retention.ms=1000", 30),
    ];
    for (topic, config, _) in topics {
        fixture.ok(&format!("topics create d {topic} --config {config}"));
        fixture.fill(&format!("{topic}-0"), 30);
    }

    let advice = "3 partitions with cleanup.policy=delete; use `kseg trim d --retention`";
    assert_has(&fixture.ok("clean run d --write").err, advice);
    assert_has(&fixture.ok("trim d --retention").out, "aged-0: offsets 0 to 19");
    assert_eq!(fixture.count("aged-0"), 30);

    fixture.ok("trim d --retention --write");
    fixture.ok("trim d --topic table --retention --force --write");
    for (topic, _, left) in topics {
        assert_eq!(fixture.count(&format!("{topic}-0")), left, "{topic}");
    }
}

#[test]
fn an_unknown_retention_deletes_nothing_even_with_force() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);
    fixture.mark_as_broker();

    fixture.run("trim d --retention --write", "", 1);
    assert_has(&fixture.run("trim d/t-0 --retention --force --write", "", 1).out, "retention.ms is unknown");
    assert_eq!(fixture.count("t-0"), 30);
}

#[test]
fn all_commands_agree_on_whether_records_expire() {
    for (setting, age, left) in [("retention.bytes=1000000000", "-1", 30), ("retention.ms=1000", "1000", 0)] {
        let fixture = Fixture::new();
        fixture.ok(&format!("topics create d t --config cleanup.policy=compact,delete --config {setting}"));
        fixture.fill("t-0", 30);
        let expires = left == 0;

        let described = fixture.ok("topics describe d t --all --json").json();
        assert_eq!(described[0]["config.retention.ms"], age);
        let trimmed = fixture.ok("trim d/t-0 --retention --force").out;
        assert_eq!(trimmed.contains("no record is deleted for its age"), !expires, "{trimmed}");
        assert_eq!(fixture.ok("clean plan d").out.contains("retention deleted"), expires);

        let cleaned = fixture.ok("clean run d --write").err;
        assert_eq!(cleaned.contains("retention deleted offsets 0.."), expires, "{cleaned}");
        assert_eq!(fixture.count("t-0"), left);
    }
}

#[test]
fn only_a_topic_whose_broker_settings_are_read_has_seven_days() {
    let fixture = Fixture::from_kafka();
    fixture.ok("topics create d local --write");

    let described = fixture.ok("topics describe d local --all --json").json();
    assert_eq!(described[0]["config.retention.ms"], "-1");

    fixture.write("empty.properties", "log.dirs=d\n");
    let describe = "topics describe d --all --json --metadata-dir meta --server-properties empty.properties";
    let described = fixture.ok(describe).json();
    assert!(described.iter().any(|topic| topic["config.retention.ms"] == "604800000"), "{described:?}");
}

#[test]
fn the_size_that_was_understood_is_printed() {
    let fixture = Fixture::new();
    fixture.fill("t-0", 30);

    assert_has(&fixture.run("trim d --max-size 4x", "", 2).err, "500MB or 1.5GiB");
    for (size, bytes, shown) in
        [("4kB", 4000, "3.91 KiB"), ("4k", 4096, "4.00 KiB"), ("4KiB", 4096, "4.00 KiB")]
    {
        let text = fixture.ok(&format!("trim d --max-size {size}")).out;
        let lines = fixture.ok(&format!("trim d --max-size {size} --json")).json();

        assert_has(&text, &format!("The size limit is {bytes} bytes ({shown})"));
        assert_eq!(lines.last().expect("a summary")["max_bytes"], bytes);
    }
}
