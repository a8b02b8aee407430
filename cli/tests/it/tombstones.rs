//! `kseg clean --purge-tombstones`.

use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::{Fixture, assert_has};

fn with_tombstone(retention_ms: u64) -> Fixture {
    let fixture = Fixture::new();
    fixture.ok(&format!(
        "topics create d t --config cleanup.policy=compact --config delete.retention.ms={retention_ms}"
    ));
    let records = r#"{"key":"erased","value":"secret"}
{"key":"kept","value":"v"}
{"key":"erased","value":null}"#;
    fixture.run("append d/t-0 --format json", records, 0);
    fixture
}

fn is_on_disk(fixture: &Fixture, text: &str) -> bool {
    let files = std::fs::read_dir(fixture.path("d/t-0")).unwrap();
    files
        .map(|file| std::fs::read(file.unwrap().path()).unwrap())
        .any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[test]
fn an_expired_tombstone_of_a_clean_log_is_purged() {
    let fixture = with_tombstone(0);
    fixture.ok("clean run d --all --roll --write");
    let again = fixture.ok("clean run d --all --roll --write").err;
    assert_has(&again, "nothing to compact");
    assert_has(&again, "1 expired tombstones stay; --purge-tombstones removes them");
    assert_has(&fixture.ok("clean plan d --purge-tombstones").out, "purged 1 expired tombstones");
    assert!(is_on_disk(&fixture, "erased"));
    assert_has(&fixture.ok("clean run d --purge-tombstones --write").err, "purged 1 expired tombstones");
    assert!(!is_on_disk(&fixture, "erased"));
    assert_eq!(fixture.ok("cat d/t-0").out, "v\n");
    fixture.ok("verify d");
}

#[test]
fn a_purged_batch_before_the_active_segment_is_no_loss_to_a_store() {
    let fixture = Fixture::new();
    let config = TopicConfig::new().compacted(true).set("delete.retention.ms", 0);
    let append = |record| {
        let store = Store::open(fixture.path("d")).unwrap();
        store.topic_with("t", config.clone()).unwrap().append(record).unwrap().wait().unwrap();
        store.close().unwrap();
    };
    let url = format!("file://{}", fixture.path("bucket").display());
    let copy = || [fixture.ok("backup d copy"), fixture.ok(&format!("archive push d {url}"))];

    append(Record::new("v").key("a"));
    append(Record::tombstone("erased"));
    fixture.ok("clean run d --all --roll --write");
    append(Record::new("w").key("b"));
    copy();

    fixture.ok("clean run d --purge-tombstones --write");
    let first = fixture.path("d/t-0/00000000000000000000.log");
    assert_eq!(first.metadata().unwrap().len(), 70 + 61, "one batch remains, and an empty one");
    copy();
    fixture.ok(&format!("archive restore {url} restored"));

    for dir in ["d", "copy", "restored"] {
        assert!(!fixture.ok(&format!("verify {dir}")).out.contains("K019"), "{dir}");
        let printed = fixture.ok(&format!("cat {dir}/t-0"));
        assert_eq!((&*printed.out, &*printed.err), ("v\nw\n", ""), "{dir}");

        let store = Store::open(fixture.path(dir)).unwrap();
        let records = store.topic("t").unwrap().partition(0).unwrap().read_all().unwrap();
        assert_eq!(Vec::from_iter(records.map(|record| record.unwrap().offset())), [0, 2], "{dir}");
    }
}

#[test]
fn a_tombstone_stays_until_it_expires() {
    let fixture = with_tombstone(86_400_000);
    let run = fixture.ok("clean run d --all --roll --purge-tombstones --write");
    assert_has(&run.err, "1 tombstones stay; the last expires at 2");
    assert!(is_on_disk(&fixture, "erased") && !is_on_disk(&fixture, "secret"));
}

#[test]
fn one_command_erases_a_key() {
    let fixture = with_tombstone(86_400_000);
    fixture.ok("clean run d t-0 --all --roll --purge-tombstones --set delete.retention.ms=0 --write");
    assert!(!is_on_disk(&fixture, "erased") && is_on_disk(&fixture, "kept"));
}

#[test]
fn erasing_fails_for_a_log_that_is_not_compacted() {
    let (plain, broker) = (with_tombstone(0), Fixture::unpack("two-disks"));
    plain.ok("topics create d kept");
    plain.ok("clean plan d --all --roll --purge-tombstones");
    for (fixture, target) in [(&plain, "d kept-0"), (&broker, "disk-b users-0"), (&broker, "disk-b")] {
        for action in ["plan", "run --write"] {
            let output =
                fixture.run(&format!("clean {action} {target} --all --roll --purge-tombstones"), "", 1);
            assert_has(&output.err, "-0: no key is erased: ");
        }
    }
}

#[test]
fn the_tool_keeps_a_tombstone_that_a_consumer_has_yet_to_read() {
    let f = Fixture::new();
    let store = Store::open(f.path("d")).unwrap();
    let config = TopicConfig::new().compacted(true).set("delete.retention.ms", 0);
    let users = store.topic_with("users", config).unwrap().partition(0).unwrap();
    users.append(Record::new("profile").key("ann")).unwrap().wait().unwrap();
    users.append(Record::tombstone("ann")).unwrap().wait().unwrap();
    users.append(Record::new("profile").key("bob")).unwrap().wait().unwrap();
    users.save_position("cache", 1).unwrap();
    store.close().unwrap();
    let purge = "clean run d users-0 --all --roll --purge-tombstones --write";

    for _ in 0..2 {
        assert_has(&f.run(purge, "", 1).err, "the consumer \"cache\" has only read up to offset 1");
    }
    assert_has(&f.ok("stats d --json").out, r#""consumer":"cache","unread_tombstones":1"#);
    assert_eq!(f.count("users-0"), 2);

    let store = Store::open(f.path("d")).unwrap();
    store.topic("users").unwrap().partition(0).unwrap().save_position("cache", 2).unwrap();
    store.close().unwrap();
    f.ok(purge);
    assert_eq!(f.count("users-0"), 1);
}
