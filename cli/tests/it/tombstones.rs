//! `kseg clean --purge-tombstones`.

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
