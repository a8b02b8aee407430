//! `doctor` on what Kafka checks before it reads a record: settings, access, locks, versions and file names.

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::fixture::{Fixture, assert_has};
use crate::node::{NODE, UNIQUE, assert_healthy, changed, doctor, findings, not_checked, shell};
use crate::sample::some;

const WHOLE: &str = "\
process.roles=broker,controller
node.id=1
log.dirs=disk-a,disk-b
controller.quorum.voters=1@127.0.0.1:9093
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9093
";

/// Writes a whole `server.properties`. A line `-KEY` removes a key, and other lines override it.
fn configure(f: &Fixture, change: &str) {
    let kept = WHOLE.lines().filter(|line| change.strip_prefix('-').is_none_or(|key| !line.starts_with(key)));
    f.write("server.properties", &format!("{}\n{change}\n", kept.collect::<Vec<_>>().join("\n")));
}

#[test]
fn a_setting_that_kafka_rejects_is_one_error() {
    let f = changed("ln -s disk-b link");
    for (change, evidence) in some(
        4,
        [
            ("node.id=1 # first", "node.id=1 # first is invalid"),
            ("node.id=-1", "node.id=-1 is invalid"),
            ("-node.id", "node.id is missing"),
            ("broker.id=0", "node.id=1 and broker.id=0 differ"),
            ("-process.roles", "process.roles is missing"),
            ("process.roles=broker,Controller", "process.roles=broker,Controller is invalid"),
            ("process.roles=broker", "node 1 is only a broker"),
            ("controller.quorum.voters=2@h:1", "node 1 is a controller"),
            ("controller.quorum.voters=1@h", "ID@HOST:PORT"),
            ("-controller.quorum.voters", "neither controller.quorum.voters nor"),
            ("log.dirs=disk-a,disk-b,", "trailing comma"),
            ("controller.quorum.voters=1@${HOST}:1", "ID@HOST:PORT"),
            ("cordoned.log.dirs=disk-c", "entries of log.dirs"),
            ("log.dir=", "log.dir= is invalid"),
            ("log.dirs=disk-a,disk-b,disk-b/", "disk-b and disk-b/ are the same directory"),
            ("log.dirs=disk-a,disk-b,link", "disk-b and link are the same directory"),
            ("metadata.log.dir=./disk-a", "./disk-a and disk-a are the same directory"),
            ("log.segment.bytes=1024", "log.segment.bytes=1024 is invalid"),
            ("log.retention.hours=0", "log.retention.hours=0 is invalid"),
            ("log.retention.hours=7d", "log.retention.hours=7d is invalid"),
            ("log.retention.ms=1\nlog.retention.minutes=3000000000", "a 32-bit integer"),
            ("log.cleaner.min.compaction.lag.ms=2\nlog.cleaner.max.compaction.lag.ms=1", "must not exceed"),
            ("ssl.key.password=C:\\users", "\"ssl.key.password has a"),
        ],
    ) {
        configure(&f, change);
        let lines = doctor(&f, NODE, 1);
        assert_eq!(
            [&lines[0]["name"], &lines[0]["path"]],
            ["server-properties", "server.properties"],
            "{change}"
        );
        assert_has(&lines[0]["evidence"].to_string(), evidence);
        assert_ne!(lines[1]["type"], "finding", "{change}");
    }
}

#[test]
fn settings_that_kafka_accepts_have_no_finding() {
    let f = changed("");
    for change in some(
        3,
        [
            "",
            "broker.id = 1 \r",
            "log.dirs=disk-a , disk-b,disk-a",
            "log.retention.ms=-5\nlog.retention.hours=0",
            "controller.quorum.voters=1@[::1]:9093, 2@h:1",
            "controller.quorum.voters=\ncontroller.quorum.bootstrap.servers=h:1",
            "config.providers=env\ncontroller.quorum.voters=${env:VOTERS}",
        ],
    ) {
        configure(&f, change);
        assert_healthy(&f, NODE);
    }
}

#[test]
fn the_summary_states_the_limits_of_the_diagnosis() {
    let f = changed("");
    assert_has(&f.ok(&format!("doctor {NODE}")).out, "missing settings are not reported");
    configure(&f, "");
    let scope = "storage only, by the rules of Kafka 4.4.0; networking, security and other settings can still stop a broker";
    assert_eq!(doctor(&f, NODE, 0).pop().expect("a summary")["scope"], scope);
}

#[test]
fn a_wrong_node_id_is_one_finding_with_the_right_id() {
    let f = changed("sed -i s/node.id=1/node.id=2/ server.properties");
    for path in ["", "disk-b", "disk-b/users-0"] {
        assert_eq!(findings(&f, &format!("{path} {NODE}"), 1), ["error node-identity server.properties"]);
    }
    assert_has(&doctor(&f, NODE, 1)[0]["next"].to_string(), "set node.id=1");
}

#[test]
fn server_properties_is_read_as_latin_1() {
    let f = changed("");
    fs::rename(f.path("disk-b"), f.path("voil\u{e0}")).expect("rename");
    configure(&f, "log.dirs=disk-a,voil\\u00e0");
    assert_healthy(&f, NODE);
    configure(&f, "log.dirs=disk-a,voil\u{e0}");
    assert_has(&f.run(&format!("doctor {NODE}"), "", 2).err, "so voil\u{e0} becomes voil\u{c3}");
    fs::rename(f.path("voil\u{e0}"), f.path("voil\u{c3}\u{a0}")).expect("rename");
    assert_healthy(&f, NODE);
    f.write("server.properties", &format!("\u{feff}log.retention.ms=1\n{}", f.read("server.properties")));
    assert_eq!(findings(&f, NODE, 0), ["warning server-properties server.properties"]);
}

#[test]
fn every_file_that_the_broker_opens_needs_access() {
    let f = changed("touch disk-a/.lock disk-a/orders-0/notes disk-a/replication-offset-checkpoint.tmp");
    let is_root = f.path("disk-a").metadata().expect("stat").uid() == 0;
    if is_root {
        shell(&f, "chown -R 54321:54321 disk-?");
    }
    assert_healthy(&f, NODE);
    for (file, mode) in some(
        2,
        [
            ("__cluster_metadata-0/quorum-state", "200"),
            ("__cluster_metadata-0/*.checkpoint", "000"),
            ("bootstrap.checkpoint", "200"),
            ("meta.properties", "200"),
            (".lock", "444"),
            ("replication-offset-checkpoint.tmp", "444"),
            ("orders-0/notes", "200"),
            ("orders-0/*15.index", "444"),
            ("orders-0", "555"),
        ],
    ) {
        shell(&f, &format!("chmod {mode} disk-a/{file}"));
        assert!(findings(&f, NODE, 1).contains(&"error file-owner disk-a".to_owned()), "{file}");
        shell(&f, "chmod -R u+rwX disk-a");
    }
    if is_root {
        shell(&f, "chown -R 0:54321 disk-b; chmod -R g+w disk-b");
        assert_healthy(&f, NODE);
        shell(&f, "chgrp -R 0 disk-b");
        assert_eq!(findings(&f, NODE, 1), ["error file-owner disk-b"]);
    } else {
        crate::skip::skip("root", "only root can give a file to another user");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn the_holder_of_the_lock_is_named() {
    let f = changed("");
    let lock = fs::File::create(f.path("disk-b/.lock")).expect("create");
    rustix::fs::fcntl_lock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).expect("lock");
    let pid = std::process::id();
    assert_eq!(findings(&f, NODE, 0), ["warning directory-locked disk-b/.lock"]);
    assert_eq!(doctor(&f, NODE, 0)[0]["next"][0]["command"], format!("ps -fp {pid}"));
    let lines = doctor(&f, &format!("{NODE} --pid {pid}"), 0);
    assert_eq!([&lines[0]["type"], &lines[0]["name"]], ["note", "lock-holder"]);
    assert_has(&lines[0]["message"].to_string(), &format!("process {pid} holds disk-b/.lock"));
}

#[test]
fn a_name_without_an_offset_is_an_error_in_every_loaded_folder() {
    for suffix in some(1, ["delete", "stray", "future"]) {
        let folder = format!("disk-b/orders-0.{UNIQUE}-{suffix}");
        let f = changed(&format!(
            "cp -a disk-a/orders-0 {folder}; touch {folder}/abc.log.deleted {folder}/abc.txt"
        ));
        findings(&f, NODE, 0);
        for name in ["abc.log", "abc.timeindex", "abc.snapshot", "abc.log.swap", "abc.cleaned"] {
            f.write(&format!("{folder}/{name}"), "");
            let errors: Vec<_> =
                findings(&f, NODE, 1).into_iter().filter(|found| found.starts_with("error")).collect();
            assert!(matches!(&errors[..], [one] if one.ends_with(&folder)), "{name}: {errors:?}");
            f.remove(&format!("{folder}/{name}"));
        }
    }
}

#[test]
fn the_end_of_a_stray_log_must_be_readable_after_a_clean_shutdown() {
    let folder = format!("disk-b/orders-0.{UNIQUE}-stray");
    let f = changed(&format!("cp -a disk-a/orders-0 {folder}; truncate -s +100 {folder}/*45.log"));
    assert_eq!(findings(&f, NODE, 1)[0], format!("error corrupt-metadata {folder}"));
    f.remove("disk-b/.kafka_cleanshutdown");
    assert_eq!(findings(&f, NODE, 0), [format!("advice unused-folder {folder}")]);
}

/// Returns a node with the partitions `t-0` and `t-1`, whose metadata log has `level`, the topic and then `records`.
fn node_with(level: u16, records: &[String]) -> Fixture {
    let f = Fixture::new();
    let first = [format!("010c00116d657461646174612e76657273696f6e{level:04x}00")];
    let lines: String = (first.iter().chain(&topic("11")).chain(records))
        .map(|hex| format!("{{\"value\":{{\"enc\":\"hex\",\"data\":\"{hex}\"}}}}\n"))
        .collect();
    f.run("append m/x-0 --format json", &lines, 0);
    f.run("append d/t-0", "a\nb\n", 0);
    f.run("append d/t-1", "a\nb\n", 0);
    f.remove_manifest();
    shell(&f, "mv m/x-0 d/__cluster_metadata-0; rm -f d/kseg-* d/*/kseg-*");
    for partition in ["t-0", "t-1"] {
        f.write(&format!("d/{partition}/partition.metadata"), "version: 0\ntopic_id: EREREREREREREREREREREQ");
    }
    f.write("d/meta.properties", "version=1\nnode.id=1\ncluster.id=c\ndirectory.id=JlGGpV7XXt8P1w9Bl7JP8Q\n");
    f.write(
        "d/__cluster_metadata-0/quorum-state",
        &changed("").read("disk-a/__cluster_metadata-0/quorum-state"),
    );
    configure(&f, "log.dirs=d");
    f
}

/// Returns the records that create topic `t` with two partitions on node 1. Its id is 16 times `byte`.
fn topic(byte: &str) -> Vec<String> {
    let id = byte.repeat(16);
    let partition = |n: u32| format!("010300{n:08x}{id}02000000010200000001010100000001000000000000000000");
    vec![format!("0102000274{id}00"), partition(0), partition(1)]
}

#[test]
fn an_unsupported_metadata_version_is_an_error() {
    for level in [7, 33] {
        assert_healthy(&node_with(level, &[]), NODE);
    }
    assert_eq!(findings(&node_with(6, &[]), NODE, 1), ["error metadata-version d/__cluster_metadata-0"]);
}

#[test]
fn a_topic_that_is_being_recreated_is_no_error() {
    let f = node_with(20, &[vec![format!("010900{}00", "11".repeat(16))], topic("22")].concat());
    shell(&f, &format!("mv d/.kafka_cleanshutdown .; mv d/t-0 d/t-0.{UNIQUE}-delete"));
    assert_eq!(findings(&f, NODE, 0), [""; 0]);
    assert_eq!(not_checked(&f, NODE)[0], "new-partitions");
    shell(&f, "rm -r d/*-delete");
    assert_eq!(findings(&f, NODE, 0), [""; 0]);
    // One partition has the new id and no records, and the other still has the old id.
    shell(
        &f,
        "mkdir d/t-0; cd d/t-0; for kind in log index timeindex; do touch 00000000000000000000.$kind; done",
    );
    f.write("d/t-0/partition.metadata", "version: 0\ntopic_id: IiIiIiIiIiIiIiIiIiIiIg");
    assert_eq!(findings(&f, NODE, 0), [""; 0]);
    assert_eq!(not_checked(&f, NODE)[0], "changing-topics");
    shell(
        &f,
        "cp d/t-0/partition.metadata d/t-1; printf X | dd of=$(ls d/t-1/*.log) bs=1 seek=65 conv=notrunc status=none",
    );
    shell(&f, "cp d/t-1/*.log d/t-1/00000000000000000009.log");
    assert_eq!(findings(&f, NODE, 1)[0], "error corrupt-log d/t-1");
    // A broker that has shut down cleanly has created its folders.
    shell(&f, "mv .kafka_cleanshutdown d; rm -r d/t-?");
    assert_eq!(findings(&f, NODE, 1)[0], "error missing-partition d");
}

#[test]
fn advice_does_not_name_an_option_that_was_given() {
    let f = changed(
        "rm -r disk-a/__cluster_metadata-0 disk-b/meta.properties; : > disk-b/users-0/partition.metadata; cp -a disk-a copy",
    );
    for command in [
        "doctor",
        "doctor copy",
        "doctor disk-a/orders-0 --set retention.ms=1",
        "repair disk-b",
        "trim disk-a --max-size 1",
    ] {
        let args = format!("{command} {NODE}");
        let output = crate::run::kseg_in(&f.path(""), &args.split(' ').collect::<Vec<_>>(), b"");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        assert!(output.status.code() < Some(2) && text.lines().count() > 1, "{args}: {text}");
        let advice: String = text.lines().filter(|line| !line.trim_start().starts_with("$ ")).collect();
        for option in args.split(' ').filter(|word| word.starts_with("--")) {
            assert!(!advice.contains(option), "{args}: {text}");
        }
    }
}
