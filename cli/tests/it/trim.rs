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
        ("d --older-than 7", 2, "such as 7d"),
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
