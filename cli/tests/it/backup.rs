//! `kseg backup`.

use std::fs;
use std::process::{Command, Stdio};

use kseg_store::{Codec, Record, Store, TopicConfig};
use serde_json::Value;

use crate::fixture::{Fixture, assert_has};
use crate::run::{Unprivileged, all, bad, command, folder, good};

#[test]
fn backup_copies_a_store_that_another_process_has_open() {
    let dir = folder();
    let store = Store::open(dir.path().join("store")).unwrap();
    let events = store.topic("events").unwrap().partition(0).unwrap();
    events.append(Record::new("first")).unwrap().wait().unwrap();
    events.save_position("reader", 1).unwrap();
    let text = String::from_utf8(good(dir.path(), &["backup", "store", "co\x1bpy"], b"")).unwrap();
    assert!(text.starts_with("backed up 1 topic (1 partition, ") && text.contains("co\\x1bpy"), "{text}");

    let backup = || {
        serde_json::from_slice::<Value>(&good(dir.path(), &["backup", "store", "copy", "--json"], b""))
            .unwrap()
    };
    let first = backup();
    events.append(Record::new("second")).unwrap().wait().unwrap();
    store.close().unwrap();
    let before = all(store.path());
    let second = backup();
    assert!(all(store.path()) == before, "the source changed");
    let size = |line: &Value, field: &str| line[field].as_u64().unwrap();
    assert_eq!((&second["type"], size(&second, "topics")), (&"backup".into(), 1));
    // The first record now shares a batch with the second. The position is not copied again.
    let events_size = fs::metadata(store.path().join("events-0/00000000000000000000.log")).unwrap().len();
    assert!(size(&second, "copied_bytes") <= events_size && size(&first, "total_bytes") > events_size);
    assert!(
        good(dir.path(), &["verify", "copy", "--deep"], b"").starts_with(b"healthy: 0 errors, 0 warnings")
    );
    assert_eq!(good(dir.path(), &["cat", "copy/events-0"], b""), b"first\nsecond\n");

    let copy = Store::open(dir.path().join("copy")).unwrap();
    assert_eq!(copy.topic("events").unwrap().partition(0).unwrap().position("reader").unwrap(), Some(1));
    assert!(bad(dir.path(), &["backup", "store", "copy"], 1).contains("the target is open"));
}

#[test]
fn unsuitable_sources_and_targets_are_refused() {
    let dir = folder();
    good(dir.path(), &["topics", "create", "store", "events"], b"");
    fs::create_dir_all(dir.path().join("broker/events-0")).unwrap();
    fs::write(dir.path().join("broker/meta.properties"), "version=1\nnode.id=1\ncluster.id=c\n").unwrap();
    let before = all(dir.path());
    for (source, target, reason) in [
        ("missing", "copy", "does not exist"),
        ("store/events-0", "copy", "not a store"),
        ("broker", "copy", "Kafka broker"),
        ("store", "store/copy", "overlaps"),
        ("store", "broker", "is not a backup"),
        ("store", "broker/meta.properties", "not a directory"),
    ] {
        let message = bad(dir.path(), &["backup", source, target], 1);
        assert!(message.contains(reason), "{message}");
    }
    assert!(all(dir.path()) == before);
}

#[test]
fn killed_first_backup_is_reported_as_unfinished_and_can_be_repeated() {
    let dir = folder();
    let store = Store::open(dir.path().join("store")).unwrap();
    store.topic_with("events", TopicConfig::new().partitions(100)).unwrap();
    let (copy, args) = (dir.path().join("copy"), ["backup", "store", "copy"]);
    // Repeat until the kill comes before the commit.
    loop {
        let mut child = command().args(args).current_dir(dir.path()).stdout(Stdio::null()).spawn().unwrap();
        while !copy.join("kseg-backup.tmp").exists() && child.try_wait().unwrap().is_none() {}
        child.kill().unwrap();
        assert_ne!(child.wait().unwrap().code(), Some(1));
        if !copy.join("kseg-backup.json").exists() && !copy.join("kseg-backup.tmp/kseg-backup.json").exists()
        {
            break;
        }
        fs::remove_dir_all(&copy).unwrap();
    }
    for args in [&["verify", "copy"][..], &["ls", "copy"], &["repair", "copy"], &["append", "copy/events-0"]]
    {
        assert!(bad(dir.path(), args, 1).contains("unfinished"), "{args:?}");
    }
    assert!(Store::open(&copy).unwrap_err().to_string().contains("unfinished"));
    good(dir.path(), &args, b"");
    assert_eq!(Store::open(&copy).unwrap().topic("events").unwrap().partitions().len(), 100);
}

#[test]
fn backup_needs_fewer_descriptors_than_there_are_partitions() {
    let dir = folder();
    let store = Store::open(dir.path().join("store")).unwrap();
    for partition in store.topic_with("events", TopicConfig::new().partitions(150)).unwrap().partitions() {
        drop(partition.append(Record::new("value")).unwrap());
    }
    store.close().unwrap();
    let script = ["-c", "ulimit -n 64 && exec \"$0\" backup store copy", env!("CARGO_BIN_EXE_kseg")];
    let output = Command::new("sh").args(script).current_dir(dir.path()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(good(dir.path(), &["cat", "copy"], b"").split(|&byte| byte == b'\n').count(), 151);
}

#[test]
fn store_without_an_id_keeps_its_backup_after_a_topic_is_restored() {
    let f = crate::fixture::Fixture::new();
    f.ok("topics create d users");
    f.run("append d/users-0", "one\n", 0);
    f.ok("backup d b");
    f.ok("topics delete d users");
    f.ok("topics restore d users --from b");
    f.run("append d/users-0", "two\n", 0);
    f.ok("backup d b");
    assert_eq!(f.ok("cat b/users-0").out, "one\ntwo\n");

    f.run("append other/users-0", "three\n", 0);
    assert!(f.run("backup other b", "", 1).err.contains("another store"));
}

#[test]
fn a_store_and_its_backup_reject_a_record_above_the_limit_alone() {
    const KEY: &str = "max.decompressed.message.bytes";
    let dir = folder();
    let store = Store::open(dir.path().join("store")).unwrap();
    let topic = store.topic_with("t", TopicConfig::new().codec(Codec::Lz4)).unwrap();
    topic.append(Record::new([0; 200])).unwrap().wait().unwrap();
    store.topic_with("t", TopicConfig::new().set(KEY, 100)).unwrap();
    good(dir.path(), &["backup", "store", "copy"], b"");

    for store in [store, Store::open(dir.path().join("copy")).unwrap()] {
        let topic = store.topic("t").unwrap();
        let accepted = topic.append(Record::new([0; 90])).unwrap();
        let error = topic.append(Record::new([0; 200])).unwrap_err();
        assert!(error.to_string().contains(KEY), "{error}");
        accepted.wait().unwrap();
        assert_eq!(topic.partition(0).unwrap().read_all().unwrap().count(), 2);
        assert_eq!(topic.kafka_config()[KEY], "100");
        store.close().unwrap();
    }
}

#[test]
fn copies_have_the_logged_configuration_of_a_running_directory() {
    let fixture = Fixture::new();
    let options = kseg_log::LogDirOptions::new(kseg_io_backends::open("std").unwrap());
    let dir = kseg_log::LogDir::open_replica(fixture.path("d"), options).unwrap();
    dir.create_topic("t", 66, []).unwrap();

    let configure = |index, bytes| {
        let config = kseg_log::LogConfig { retention_bytes: bytes, ..kseg_log::LogConfig::default() };
        dir.get_or_create(&kseg_log::TopicPartition::new("t", index), Some(config)).unwrap();
    };
    (0..66).for_each(|index| configure(index, 1000));
    configure(0, 987_654_321);
    assert!(!fixture.read("d/kseg-config.json").contains("987654321"));

    fixture.ok("verify d");
    fixture.ok("backup d copy");
    assert_has(&fixture.read("copy/kseg-config.json"), "987654321");

    let url = format!("file://{}", fixture.path("bucket").display());
    fixture.ok(&format!("archive push d {url}"));
    fixture.ok(&format!("archive restore {url} restored"));
    assert_has(&fixture.read("restored/kseg-config.json"), "987654321");
}

#[test]
fn backup_and_push_fail_for_a_standalone_log_in_the_source() {
    let dir = folder();
    good(dir.path(), &["append", "data/events-0"], b"one\n");
    let log = kseg_log::Log::open(dir.path().join("elsewhere/wal")).unwrap();
    log.append_record(None, Some(b"entry")).unwrap();
    log.close().unwrap();
    fs::rename(dir.path().join("elsewhere/wal"), dir.path().join("data/wal")).unwrap();
    let archive = format!("file://{}/archive", dir.path().display());

    assert_has(&bad(dir.path(), &["backup", "data", "copy"], 1), "data/wal; move them out");
    assert!(!dir.path().join("copy").exists());
    assert_has(&bad(dir.path(), &["archive", "push", "data", &archive], 1), "data/wal; move them out");

    good(dir.path(), &["archive", "restore", &archive, "restored"], b"");
    assert_eq!(good(dir.path(), &["cat", "restored/events-0"], b""), b"one\n");
}

#[test]
fn a_copy_that_cannot_be_made_private_leaves_nothing_behind() {
    if !rustix::process::geteuid().is_root() {
        return crate::skip::skip("root", "only root can create another user's folder");
    }
    let dir = folder();
    good(dir.path(), &["append", "data/events-0"], b"one\n");
    let user = Unprivileged::new(dir.path());
    user.permit(&dir.path().join("data"), 0o700);
    let url = |name: &str| format!("file://{}/{name}", dir.path().display());
    assert!(user.run(&["archive", "push", "data", &url("archive")]).status.success());

    let volume = dir.path().join("volume");
    let commands = |target: &str| {
        [
            vec!["backup".to_owned(), "data".to_owned(), target.to_owned()],
            vec!["archive".to_owned(), "push".to_owned(), "data".to_owned(), url(target)],
            vec!["archive".to_owned(), "restore".to_owned(), url("archive"), target.to_owned()],
        ]
    };
    let run = |args: Vec<String>| user.run(&Vec::from_iter(args.iter().map(String::as_str)));

    for (into_volume, into_subfolder) in commands("volume").into_iter().zip(commands("volume/copy")) {
        fs::create_dir(&volume).unwrap();
        std::os::unix::fs::chown(&volume, Some(0), Some(0)).unwrap();
        user.permit(&volume, 0o777);

        let refused = run(into_volume);
        assert_has(&String::from_utf8_lossy(&refused.stderr), "use a new subfolder");
        assert!(!refused.status.success());
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 0);

        assert!(run(into_subfolder).status.success());
        fs::remove_dir_all(&volume).unwrap();
    }
}
