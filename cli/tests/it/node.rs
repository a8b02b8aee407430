//! `doctor` and `repair` on whole nodes that Kafka 4.3.1 wrote.

use std::fs;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::fixture::{Fixture, assert_has};
use crate::run::all;
use crate::sample::some;

pub(crate) const NODE: &str = "--server-properties server.properties";
const OTHER_ID: &str = "version: 0\ntopic_id: jF8s79t9SrG_PNqlwv7bAA";
pub(crate) const UNIQUE: &str = "0123456789abcdef0123456789abcdef";

/// Returns a stopped broker and controller. `disk-a` has the metadata log and `orders-0`, and `disk-b` has `users-0`.
fn node() -> Fixture {
    let f = Fixture::unpack("two-disks");
    // The records have a fixed date, so the default of seven days would make the findings depend on today's.
    f.write("server.properties", &(f.read("server.properties") + "log.retention.hours=876000\n"));
    f
}

/// Returns a node after the shell commands in `script`.
pub(crate) fn changed(script: &str) -> Fixture {
    let f = node();
    shell(&f, script);
    f
}

pub(crate) fn shell(f: &Fixture, script: &str) {
    // With a terminal as its input, `rm` would ask before it removes a read-only file.
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(f.path("")).stdin(Stdio::null());
    assert!(shell.status().expect("sh").success(), "{script}");
}

#[track_caller]
pub(crate) fn doctor(f: &Fixture, args: &str, code: i32) -> Vec<Value> {
    f.run(&format!("doctor --json --disk-threshold 100 {args}"), "", code).json()
}

/// Returns each finding as `SEVERITY NAME PATH`.
#[track_caller]
pub(crate) fn findings(f: &Fixture, args: &str, code: i32) -> Vec<String> {
    let describe = |line: &Value| {
        ["severity", "name", "path"].map(|key| line[key].as_str().unwrap().to_owned()).join(" ")
    };
    doctor(f, args, code).iter().filter(|line| line["type"] == "finding").map(describe).collect()
}

#[track_caller]
pub(crate) fn not_checked(f: &Fixture, args: &str) -> Vec<String> {
    let summary = doctor(f, args, 0).pop().expect("a summary");
    summary["not_checked"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["name"].as_str().unwrap().to_owned())
        .collect()
}

#[track_caller]
pub(crate) fn assert_healthy(f: &Fixture, args: &str) {
    assert_eq!(findings(f, args, 0), [""; 0]);
    assert_eq!(not_checked(f, args), [""; 0]);
}

#[test]
fn a_healthy_node_has_no_finding_and_nothing_to_repair() {
    for f in [node(), changed("rm disk-?/.kafka_cleanshutdown")] {
        let before = all(&f.path(""));
        assert_healthy(&f, NODE);
        assert_eq!(doctor(&f, NODE, 0).pop().expect("a summary")["warnings"], 0);
        assert_eq!(findings(&f, "disk-a disk-b", 0), [""; 0]);
        for dir in ["disk-a", "disk-b"] {
            assert_eq!(f.ok(&format!("repair {dir} {NODE}")).out, "Nothing to repair.\n");
        }
        assert!(all(&f.path("")) == before);
    }
}

#[test]
fn the_summary_says_what_was_not_checked() {
    let f = node();
    assert_eq!(not_checked(&f, "disk-a"), ["other-directories", "config-unknown"]);
    assert_eq!(not_checked(&f, "disk-b")[..3], ["metadata-log", "assignment", "other-directories"]);
    assert_eq!(not_checked(&f, &format!("disk-b {NODE}")), ["other-files"]);
    assert_eq!(not_checked(&f, &format!("disk-b/users-0 {NODE}")), ["other-partitions"]);
    let text = f.ok("doctor disk-b --disk-threshold 100").out;
    assert_has(
        &text,
        "but the check is incomplete\nnot checked: the metadata log and the quorum state, because",
    );
}

#[test]
fn a_wrong_topic_id_is_an_error_that_repair_does_not_overwrite() {
    let f = node();
    f.write("disk-b/users-0/partition.metadata", OTHER_ID);
    for args in [NODE, "disk-a disk-b", "disk-b --metadata-dir disk-a"] {
        assert_eq!(findings(&f, args, 1), ["error topic-id disk-b/users-0"]);
    }
    assert_has(&f.run(&format!("repair disk-b --write {NODE}"), "", 1).out, "has another id for this topic");
    assert_eq!(f.read("disk-b/users-0/partition.metadata"), OTHER_ID);
}

#[test]
fn a_lost_metadata_log_or_segment_is_an_error() {
    for lost in ["", "/*", "/*.log", "/*68.*"] {
        let f = changed(&format!("rm -r disk-a/__cluster_metadata-0{lost}"));
        assert_eq!(findings(&f, NODE, 1)[0], "error metadata-log disk-a/__cluster_metadata-0", "{lost}");
    }
}

#[test]
fn conflicts_between_directories_are_errors() {
    for (script, expected) in some(
        1,
        [
            ("cp -a disk-a/orders-0 disk-b", "error duplicate-partition disk-b/orders-0"),
            ("cp disk-a/meta.properties disk-b", "error node-identity disk-b/meta.properties"),
            ("rm disk-b/meta.properties", "error node-identity disk-b/meta.properties"),
            ("cp -a disk-a/__cluster_metadata-0 disk-b", "error metadata-log disk-b/__cluster_metadata-0"),
        ],
    ) {
        for args in [NODE, "disk-a disk-b"] {
            assert_eq!(findings(&changed(script), args, 1)[0], expected, "{script}");
        }
    }
}

#[test]
fn a_folder_of_an_earlier_topic_is_not_a_duplicate() {
    let f = changed("cp -a disk-b/users-0 disk-a");
    f.write("disk-a/users-0/partition.metadata", OTHER_ID);
    assert_eq!(findings(&f, NODE, 1), ["error topic-id disk-a/users-0"]);
    let next = doctor(&f, NODE, 1)[0]["next"].to_string();
    assert!(next.contains("from disk-b/users-0") && !next.contains("repair"), "{next}");
}

#[test]
fn a_log_that_contradicts_its_checkpoints_gets_a_warning() {
    // The batches of `orders-0` have five records each, and the log ends at 50.
    for (file, offset, name, evidence) in [
        ("replication", 55, "lost-records", "offsets 50 to 54"),
        ("recovery-point", 47, "checkpoint-mismatch", "47, is inside a batch"),
    ] {
        let f = changed("rm disk-?/.kafka_cleanshutdown");
        f.write(&format!("disk-a/{file}-offset-checkpoint"), &format!("0\n1\norders 0 {offset}\n"));
        let found = doctor(&f, NODE, 0).into_iter().find(|line| line["name"] == name).expect("a finding");
        assert_eq!([&found["severity"], &found["path"]], ["warning", "disk-a/orders-0"]);
        assert_has(&found["evidence"].to_string(), evidence);
    }
    let f = node();
    f.write("disk-a/recovery-point-offset-checkpoint", "0\n1\norders 0 40\n");
    assert!(findings(&f, NODE, 0).iter().all(|finding| !finding.contains("checkpoint")));
}

#[test]
fn repair_restores_a_lost_topic_id() {
    let file = "disk-b/users-0/partition.metadata";
    for script in [format!("rm {file}"), format!(": > {file}")] {
        let f = changed(&script);
        assert_has(&findings(&f, NODE, 1)[0], "disk-b/users-0");
        f.ok(&format!("repair disk-b --write {NODE}"));
        assert_eq!(f.read(file), node().read(file));
        assert_healthy(&f, NODE);
    }
}

#[test]
fn repair_restores_a_lost_directory_id() {
    let identity = |f: &Fixture| {
        kseg_format::metadata_files::MetaProperties::parse(f.read("disk-b/meta.properties").as_bytes())
            .unwrap()
    };
    for (script, code) in
        [("sed -i /directory.id/d disk-b/meta.properties", 0), ("rm disk-b/meta.properties", 1)]
    {
        let f = changed(script);
        assert_has(&findings(&f, NODE, code)[0], "node-identity disk-b/meta.properties");
        assert_has(&f.ok(&format!("repair disk-b --write {NODE}")).out, "from the metadata log");
        assert_eq!(identity(&f), identity(&node()));
        assert_healthy(&f, NODE);
    }
}

#[test]
fn repair_refuses_an_id_that_nothing_proves() {
    let (identity, topic_id) = ("disk-b/meta.properties", "disk-b/users-0/partition.metadata");
    for (file, script, reason) in [
        (identity, "rm -r disk-a/__cluster_metadata-0", "cannot be rebuilt"),
        (identity, "mv disk-a/orders-0 disk-b", "cannot be rebuilt"),
        (identity, "cp disk-a/meta.properties disk-b", "disk-a has the same directory.id"),
        (topic_id, "rm -r disk-a/__cluster_metadata-0", "the topic id is unknown"),
    ] {
        let f = changed(&format!(": > {file}; {script}"));
        let before = f.read(file);
        assert_has(&f.run(&format!("repair disk-b --write {NODE}"), "", 1).out, reason);
        assert_eq!(f.read(file), before, "{script}");
    }
}

#[test]
fn future_folders_are_judged_by_their_assigned_directory() {
    let future = format!("orders-0.{UNIQUE}-future");
    // Kafka promotes a future folder in the assigned directory, and otherwise continues the move.
    assert_healthy(&changed(&format!("mv disk-a/orders-0 disk-a/{future}")), NODE);
    assert_healthy(&changed(&format!("cp -a disk-a/orders-0 disk-b/{future}")), NODE);
    let f = changed(&format!("mv disk-a/orders-0 disk-b/{future}"));
    assert_eq!(findings(&f, NODE, 1)[0], "error missing-partition disk-a");
    let f = changed(&format!("cp -a disk-a/orders-0 disk-a/{future}; cp -a disk-a/orders-0 disk-b/{future}"));
    assert_eq!(findings(&f, NODE, 1), [format!("error duplicate-partition disk-b/{future}")]);
    let f = changed(&format!(
        "cp -a disk-a/orders-0 disk-b; mv disk-a/orders-0 disk-a/{future}; rm disk-a/{future}/*45.*"
    ));
    assert!(findings(&f, NODE, 1).contains(&format!("warning misplaced-partition disk-a/{future}")));
}

#[test]
fn records_that_a_broker_set_aside_for_a_missing_id_are_an_error() {
    let stray = format!("disk-a/orders-0.{UNIQUE}-stray");
    let f = changed(&format!("cp -a disk-a/orders-0 {stray}; rm {stray}/partition.metadata"));
    assert_eq!(findings(&f, NODE, 1)[0], format!("error topic-id {stray}"));
    shell(&f, &format!("mv disk-a/orders-0 .; mv {stray} disk-a/orders-0"));
    f.ok(&format!("repair disk-a --write {NODE}"));
    assert_healthy(&f, NODE);
}

#[test]
fn delete_and_stray_folders_are_loaded_but_not_served() {
    for suffix in ["delete", "stray"] {
        let unused = format!("disk-b/orders-0.{UNIQUE}-{suffix}");
        let f = changed(&format!("cp -a disk-a/orders-0 {unused}"));
        assert!(findings(&f, NODE, 0).iter().all(|finding| finding.starts_with("advice unused-folder")));
        f.write(&format!("{unused}/partition.metadata"), "bad");
        assert_eq!(findings(&f, NODE, 1)[0], format!("error corrupt-metadata {unused}"));
        let f = changed(&format!("mv disk-a/orders-0 {unused}"));
        assert_eq!(findings(&f, NODE, 1)[0], "error missing-partition disk-a");
    }
}

#[test]
fn a_broker_only_node_can_fetch_its_metadata_log_again() {
    let (f, broker) = (Fixture::unpack("separate-roles"), "--server-properties broker.properties");
    // The broker stopped with a `-future` and a `-delete` folder. Kafka does not list its metadata directory.
    shell(&f, "mkdir broker/meta/lost+found; rm broker/meta/*/quorum-state");
    assert_healthy(&f, broker);
    fs::remove_dir_all(f.path("broker/meta/__cluster_metadata-0")).expect("remove");
    assert_eq!(findings(&f, broker, 0), ["warning metadata-log broker/meta/__cluster_metadata-0"]);
    shell(&f, "mkdir broker/a/lost+found");
    assert_eq!(findings(&f, broker, 1)[0], "error stray-folder broker/a/lost+found");
}

#[test]
fn a_controller_only_node_needs_only_its_metadata_log() {
    let (f, controller) = (Fixture::unpack("separate-roles"), "--server-properties controller.properties");
    shell(&f, "mkdir controller/lost+found");
    assert_healthy(&f, controller);
    // Without its log, a stopped controller looks like a newly formatted one. A killed one has a lock file.
    fs::remove_dir_all(f.path("controller/__cluster_metadata-0")).expect("remove");
    assert_eq!(not_checked(&f, controller), ["metadata-log", "assignment"]);
    f.write("controller/.lock", "");
    assert_eq!(findings(&f, controller, 1), ["error metadata-log controller/__cluster_metadata-0"]);
}

#[test]
fn advice_about_unknown_configuration_fits_the_broker() {
    let f = Fixture::new();
    f.fill("t-0", 3);
    for (identity, is_zookeeper) in
        [("version=0\nbroker.id=1\n", true), ("version=1\nnode.id=1\ncluster.id=c\n", false)]
    {
        f.write("d/meta.properties", identity);
        for (command, code) in [
            ("doctor d", 0),
            ("clean status d", 0),
            ("clean plan d --set cleanup.policy=compact", 0),
            ("clean run d --write", 0),
            ("topics describe d", 0),
            ("trim d --max-size 1", 1),
            ("append d/t-0", 0),
        ] {
            let printed = f.run(command, "", code);
            let text = printed.out + &printed.err;
            let advice = (text.contains("kafka-configs.sh"), text.contains("--metadata-dir"));
            assert_eq!(advice, (is_zookeeper, !is_zookeeper), "{command}: {text}");
        }
    }
    let text = node().ok("topics describe disk-a").err;
    assert!(text.contains("--server-properties") && !text.contains("--metadata-dir"), "{text}");
}

#[test]
fn a_wrong_option_is_named_and_never_reported_as_damage() {
    let f = changed("echo node.id=2 > other.properties");
    let before = all(&f.path(""));
    for (command, code) in [
        ("doctor disk-b", 2),
        ("doctor disk-b/users-0", 2),
        ("repair disk-b --write", 2),
        ("trim disk-b --max-size 1 --write", 1),
        ("clean run disk-b --write", 1),
        ("topics describe disk-b", 1),
        ("append disk-b/users-0", 1),
    ] {
        for option in [
            "--metadata-dir nowhere",
            "--metadata-dir server.properties",
            "--metadata-dir disk-b",
            "--server-properties nowhere",
            "--server-properties disk-a",
            "--server-properties disk-a/meta.properties",
            "--server-properties other.properties",
        ] {
            let printed = f.run(&format!("{command} {option}"), "", code);
            assert!(
                printed.out.is_empty() && printed.err.starts_with(&format!("kseg: {option}: ")),
                "{}",
                printed.err
            );
        }
    }
    f.run("append new/t-0 --metadata-dir disk-b", "", 1);
    assert!(all(&f.path("")) == before);
}

#[test]
fn a_damaged_metadata_log_is_not_a_wrong_option() {
    let log = "disk-a/__cluster_metadata-0";
    let f = changed(&format!("touch {log}/00000000000099999999.snapshot"));

    let printed = f.run(&format!("topics describe disk-b --metadata-dir {log}"), "", 1);
    assert_has(&printed.err, &format!("kseg: {log}: the metadata log ends at offset "));
}

#[test]
fn a_tombstone_above_the_high_watermark_fails_the_purge() {
    let f = node();
    f.run(&format!("append disk-b/users-0 --format json {NODE}"), "{\"key\":\"31\",\"value\":null}\n", 0);
    let erase = format!(
        "clean run disk-b users-0 --all --roll --purge-tombstones --set delete.retention.ms=0 --write {NODE}"
    );
    let printed = f.run(&erase, "", 1).err;
    assert_has(&printed, "1 tombstones up to offset 50 are not purged");
    assert_has(&printed, "the high watermark 50, which only the broker raises; start the broker");
    shell(&f, "sed -i 's/users 0 50/users 0 51/' disk-b/replication-offset-checkpoint");
    assert_has(&f.ok(&erase).err, "purged 1 expired tombstones");
}

#[test]
fn commands_that_write_find_the_other_directories() {
    let f = node();
    for command in ["trim disk-b --max-size 1", "clean plan disk-b", "topics describe disk-b"] {
        let found = f.ok(&format!("{command} {NODE}"));
        assert_eq!(found.out, f.ok(&format!("{command} {NODE} --metadata-dir disk-a")).out);
        assert!(!(found.out + &found.err).contains("--metadata-dir"), "{command}");
    }
    assert_has(&f.run(&format!("append disk-b/orders-0 {NODE}"), "v\n", 1).err, "append to disk-a/orders-0");
    assert!(!f.path("disk-b/orders-0").exists());
}

#[test]
fn a_distant_number_deletes_nothing_without_force() {
    let f = node();
    let before = all(&f.path(""));
    let printed = f.run(&format!("trim disk-a/orders-0 --before 17982520000000 --write {NODE}"), "", 2);
    assert_has(&printed.err, "is more than a day in the future");
    assert!(all(&f.path("")) == before);
    // A date has no unit to mistake, and scripts use a distant one to trim everything.
    let printed = f.run(&format!("trim disk-a/orders-0 --before 2539-01-01 --write {NODE}"), "", 0);
    assert_has(&printed.out, "in the future");
    assert!(all(&f.path("")) != before);
}

#[test]
fn repair_refuses_a_conflicting_identity_and_rebuilds_a_removed_one() {
    for key in ["node.id", "cluster.id"] {
        let f = changed(&format!("sed -i 's/^{key}=.*/{key}=2/' disk-b/meta.properties"));
        let repair = format!("repair disk-b --write {NODE}");
        assert_has(&f.run(&repair, "", 1).out, "move the file away and repair again");
        shell(&f, "rm disk-b/meta.properties");
        f.ok(&repair);
        assert_healthy(&f, NODE);
    }
}

#[test]
fn repair_does_not_take_a_topic_id_from_a_contradicted_partition() {
    for (script, options) in [("", NODE), ("", ""), ("rm -r disk-b/orders-1", NODE)] {
        let f = changed(&format!(
            "rm -r disk-a/__cluster_metadata-0 disk-a/orders-0/partition.metadata
             cp disk-b/users-0/partition.metadata disk-a/orders-2; {script}"
        ));
        let printed = f.run(format!("repair disk-a --write {options}").trim(), "", 1);
        assert_has(&printed.out, "the topic id is unknown");
        assert!(!f.path("disk-a/orders-0/partition.metadata").exists());
    }
}

#[test]
fn repair_refuses_a_metadata_log_without_its_start() {
    let f = changed("cd disk-a/__cluster_metadata-0; rm *.checkpoint 00000000000000000000.*");
    let before = all(&f.path("disk-a/__cluster_metadata-0"));
    assert_has(&f.run(&format!("repair disk-a --write {NODE}"), "", 1).out, "cannot be replayed");
    assert_has(&f.run("verify disk-a", "", 1).out, "offsets 0 to 53");
    assert!(all(&f.path("disk-a/__cluster_metadata-0")) == before);
}

#[test]
fn a_lost_first_segment_is_not_mistaken_for_tiered_storage() {
    let f = changed("rm disk-a/orders-2/*15.*");
    assert_eq!(
        findings(&f, NODE, 1),
        ["error corrupt-log disk-a/orders-2", "error lost-records disk-a/orders-2"]
    );
    assert_has(&f.run("verify disk-a", "", 1).out, "offsets 20 to 29");
    f.run("cat disk-a/orders-2", "", 1);
    assert_has(&f.ok(&format!("repair disk-a --write {NODE}")).out, "10 offsets lost");
    assert_healthy(&f, NODE);
    let killed = changed("rm disk-a/orders-2/*15.* disk-?/.kafka_cleanshutdown");
    assert_eq!(findings(&killed, NODE, 0), ["warning offset-gap disk-a/orders-2"]);
}

#[test]
fn an_empty_metadata_snapshot_is_damage_and_can_be_moved_away() {
    // Kafka makes its snapshots read-only.
    let f = changed("cd disk-a/__cluster_metadata-0; chmod u+w *.checkpoint; truncate -s 0 *.checkpoint");
    for command in [&format!("verify {NODE}"), "dump disk-a/__cluster_metadata-0"] {
        assert_has(&f.run(command, "", 1).out, "the footer is missing");
    }
    assert_has(&doctor(&f, NODE, 1)[0]["next"].to_string(), "move the damaged snapshot away");
    shell(&f, "rm disk-a/__cluster_metadata-0/*.checkpoint");
    assert_healthy(&f, NODE);
}

#[test]
fn cat_dump_and_verify_agree_about_a_lost_segment() {
    for (script, folder) in [
        ("truncate -s 0 disk-b/users-0/*15.log", "disk-b/users-0"),
        ("rm disk-a/orders-0/*15.*", "disk-a/orders-0"),
    ] {
        let f = changed(script);
        assert_has(&f.run(&format!("verify {folder}"), "", 1).out, "offsets 15 to 29");
        assert_has(&f.run(&format!("dump {folder}"), "", 1).err, "offsets 15 to 29");
        assert_has(&f.run(&format!("cat {folder}"), "", 1).err, "15");
    }
}

#[test]
fn the_last_time_index_of_the_metadata_log_may_be_unfinished() {
    let unfinished = |base: u8| {
        let index = format!("disk-a/__cluster_metadata-0/{base:020}.timeindex");
        changed(&format!("head -c 1200 /dev/zero > {index}"))
    };
    assert_has(&unfinished(68).ok("verify disk-a").out, "0 errors");
    assert_has(&unfinished(63).run("verify disk-a", "", 1).out, "63.timeindex");
}

#[test]
fn the_directories_of_several_nodes_are_one_finding() {
    let f = changed("cp -a disk-a other && sed -i s/node.id=1/node.id=2/ other/meta.properties");

    assert_eq!(findings(&f, "disk-a disk-b other", 1), ["error node-identity other/meta.properties"]);
    let text = f.run("doctor disk-a disk-b other", "", 1).out;
    assert_has(&text, "2 different nodes");
    assert_has(&text, "`kseg doctor disk-a disk-b`");
    assert_has(&text, "`kseg doctor other`");
}
