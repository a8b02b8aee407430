//! Topics of a standalone data directory.

use kseg_log::internal::own_files::deletion_marker;
use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::Fixture;
use crate::run::{all, bad, folder, good, kseg_in};

fn text(out: Vec<u8>) -> String {
    String::from_utf8(out).expect("text")
}

#[test]
fn a_topic_is_created_described_altered_and_deleted() {
    let dir = folder();
    let run = |args: &[&str]| text(good(dir.path(), args, b""));
    assert_eq!(
        run(&[
            "topics",
            "create",
            "data",
            "orders",
            "--partitions",
            "3",
            "--config",
            "cleanup.policy=compact"
        ]),
        ""
    );
    run(&["topics", "create", "data", "events"]);
    assert_eq!(run(&["topics", "list", "data"]), "events\norders\n");
    for n in 0..3 {
        assert!(dir.path().join(format!("data/orders-{n}/partition.metadata")).is_file());
    }
    let described = run(&["topics", "describe", "data", "orders"]);
    assert!(described.starts_with("orders\tpartitions=3\tid="), "{described}");
    assert!(described.ends_with("\tcleanup.policy=compact\n"), "{described}");
    let all = run(&["topics", "describe", "data", "orders", "--all"]);
    assert!(
        all.contains("\tsegment.bytes=1073741824 ") && all.contains("file.delete.delay.ms=60000"),
        "{all}"
    );
    run(&[
        "topics",
        "alter",
        "data",
        "orders",
        "--config",
        "retention.ms=5",
        "--delete-config",
        "cleanup.policy",
    ]);
    run(&["topics", "alter", "data", "orders", "--partitions", "4"]);
    let json = run(&["topics", "describe", "data", "--json"]);
    let lines: Vec<&str> = json.lines().collect();
    assert!(lines[0].starts_with(r#"{"type":"topic","v":1,"topic":"events","id":""#), "{json}");
    assert!(lines[1].ends_with(r#""partitions":4,"config.retention.ms":"5"}"#), "{json}");
    run(&["topics", "delete", "data", "orders"]);
    assert_eq!(run(&["topics", "list", "data"]), "events\n");
    assert!(!dir.path().join("data/orders-0").exists());
}

#[test]
fn append_uses_the_topic_configuration() {
    let dir = folder();
    good(dir.path(), &["topics", "create", "data", "t", "--config", "internal.segment.bytes=2000"], b"");
    let input = "a line of some length\n".repeat(500);
    good(dir.path(), &["append", "data/t-0", "--batch-size", "1000"], input.as_bytes());
    let logs = || {
        let files = std::fs::read_dir(dir.path().join("data/t-0")).expect("list");
        files.filter(|f| f.as_ref().expect("a file").path().extension().is_some_and(|e| e == "log")).count()
    };
    assert!(logs() > 3, "{}", logs());
    // The command line overrides it.
    good(dir.path(), &["append", "data/u-0", "--batch-size", "1000"], input.as_bytes());
    let before = logs();
    let args = ["append", "data/t-0", "--batch-size", "1000", "--set", "internal.segment.bytes=1000000"];
    good(dir.path(), &args, input.as_bytes());
    assert!(logs() <= before + 1, "{before} {}", logs());
    assert_eq!(text(good(dir.path(), &["topics", "list", "data"], b"")), "t\nu\n");
}

#[test]
fn invalid_topic_commands_change_nothing() {
    let dir = folder();
    good(dir.path(), &["topics", "create", "data", "a.b"], b"");
    for (args, code, expected) in [
        (&["topics", "create", "data", "a.b"][..], 1, "already exists"),
        (&["topics", "create", "data", "a_b"], 1, "collides with topic a.b"),
        (&["topics", "create", "data", "x/y"], 1, "x/y"),
        (&["topics", "create", "data", "t", "--partitions", "0"], 1, "0 partitions"),
        (&["topics", "create", "data", "t", "--config", "segment.bytes=13"], 1, "segment.bytes"),
        (&["topics", "create", "data", "t", "--config", "segment.bytes"], 2, "missing '='"),
        (&["topics", "alter", "data", "t", "--config", "segment.ms=5"], 1, "there is no such topic"),
        (&["topics", "alter", "data", "a.b"], 2, "alter requires --config"),
        (&["topics", "alter", "data", "a.b", "--partitions", "1"], 1, "expected at least 2"),
        (
            &["topics", "alter", "data", "a.b", "--config", "retention.ms=5", "--partitions", "1"],
            1,
            "expected at least 2",
        ),
        (
            &["topics", "alter", "data", "a.b", "--delete-config", "segment.ms"],
            1,
            "cannot remove segment.ms because it is not set",
        ),
        (&["topics", "describe", "data", "t"], 1, "topic t does not exist"),
        (&["topics", "delete", "data", "t"], 1, "there is no such topic"),
        (&["topics", "list", "nowhere"], 1, "nowhere"),
    ] {
        let error = bad(dir.path(), args, code);
        assert!(error.contains(expected), "{args:?}: {error}");
    }
    assert_eq!(text(good(dir.path(), &["topics", "list", "data"], b"")), "a.b\n");
    let described = text(good(dir.path(), &["topics", "describe", "data"], b""));
    assert!(
        described.contains("partitions=1") && described.contains("configuration: defaults"),
        "{described}"
    );
    std::fs::write(dir.path().join("data/kseg-topics.json"), "{\"version\":1,\n\"topics\":7}")
        .expect("damaged");
    let output = kseg_in(dir.path(), &["topics", "list", "data"], b"");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("kseg-topics.json") && error.contains("line 2"),
        "{error}"
    );
}

/// Changes that bypass a broker's metadata log must be requested explicitly.
#[test]
fn changing_a_brokers_topics_requires_write() {
    let dir = folder();
    good(dir.path(), &["append", "data/t-0"], b"one\n");
    let properties = "version=1\ncluster.id=MkU3OEVBNTcwNTJENDM2Qg\nnode.id=1\n";
    std::fs::write(dir.path().join("data/meta.properties"), properties).expect("a file");
    let before = all(dir.path());
    for args in [
        &["topics", "create", "data", "u"][..],
        &["topics", "alter", "data", "t", "--partitions", "2"],
        &["topics", "delete", "data", "t"],
    ] {
        let stderr = bad(dir.path(), args, 2);
        assert!(stderr.contains("data) without updating its metadata log; pass --write"), "{stderr}");
        assert!(all(dir.path()) == before, "{args:?}");
    }
    for args in [
        &["topics", "create", "data", "u", "--write"][..],
        &["topics", "alter", "data", "t", "--partitions", "2", "--write"],
        &["topics", "delete", "data", "t", "--write"],
    ] {
        good(dir.path(), args, b"");
    }
    assert_eq!(text(good(dir.path(), &["topics", "list", "data"], b"")), "u\n");
}

#[test]
fn an_interrupted_creation_leaves_empty_partitions() {
    let f = Fixture::new();
    f.ok("topics create d t --partitions 3");
    f.run("append d/t-0", "first\n", 0);
    f.remove("d/t-1/partition.metadata");
    f.write("d/t-1/partition.metadata.tmp", "");
    std::fs::remove_dir_all(f.path("d/t-2")).unwrap();
    assert_eq!(f.ok("cat d").out, "t-0\tfirst\n");

    // A folder that had records is not new.
    std::fs::remove_dir_all(f.path("d/t-0")).unwrap();
    std::fs::create_dir(f.path("d/t-0")).unwrap();
    f.run("cat d", "", 1);
}

#[test]
fn an_interrupted_deletion_can_be_repeated() {
    let f = Fixture::new();
    f.ok("topics create d t --partitions 2");
    let id = f.read("d/t-0/partition.metadata").split_whitespace().last().unwrap().parse().unwrap();
    let marker = format!("d/{}", deletion_marker::name("t", id));
    f.write(&marker, "");
    assert_eq!(f.ok("topics list d").out, "");

    f.ok("topics delete d t");
    assert!(!f.path(&marker).exists() && !f.path("d/t-1").exists());
    f.run("topics delete d t", "", 1);
}

#[test]
fn topics_are_listed_while_a_store_changes_them() {
    let dir = folder();
    let store = Store::open(dir.path().join("data")).unwrap();
    store.topic("stays").unwrap();

    std::thread::scope(|threads| {
        let reader = threads.spawn(|| {
            for action in ["list", "describe"].repeat(crate::sample::size(10, 40)) {
                let output = kseg_in(dir.path(), &["topics", action, "data"], b"");
                let (printed, errors) = (text(output.stdout), text(output.stderr));
                assert!(output.status.success() && errors.is_empty(), "{action}: {errors}");
                assert!(printed.contains("stays") && !printed.contains("unknown"), "{printed}");
            }
        });

        for round in (0..).take_while(|_| !reader.is_finished()) {
            let name = format!("t{round}");
            store.topic_with(&name, TopicConfig::new().partitions(2)).unwrap();
            store.topic_with(&name, TopicConfig::new().partitions(2).retention_bytes(1 << 20)).unwrap();
            if round > 1 {
                store.delete_topic(&format!("t{}", round - 2)).unwrap();
            }
        }
    });
}

#[test]
fn a_topic_that_only_the_journal_has_is_not_called_absent() {
    let dir = folder();
    let [data, crashed] = ["data", "crashed"].map(|name| dir.path().join(name));
    let store = Store::open(&data).unwrap();
    store.topic("old").unwrap();
    store.close().unwrap();

    let store = Store::open(&data).unwrap();
    let append = |topic| store.topic(topic).unwrap().append(Record::new("value")).unwrap().wait().unwrap();
    append("old");
    let manifest = std::fs::read(data.join("kseg-manifest")).unwrap();
    append("new");

    // A power loss takes the folder and the last frames of the manifest.
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &crashed]).status().unwrap().success());
    std::fs::write(crashed.join("kseg-manifest"), manifest).unwrap();
    std::fs::remove_dir_all(crashed.join("new-0")).unwrap();

    for args in [&["list", "crashed"][..], &["describe", "crashed"], &["describe", "crashed", "new"]] {
        let output = kseg_in(dir.path(), &[&["topics"], args].concat(), b"");
        let errors = text(output.stderr);
        assert!(!output.status.success() && errors.contains("only in the journal"), "{args:?}: {errors}");
    }
    assert!(kseg_in(dir.path(), &["topics", "describe", "crashed", "old"], b"").status.success());
}
