//! The tool and the libraries on the files of a made-up future Kafka.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use kseg_format::internal::header_positions::{ATTRIBUTES, CRC, MAGIC, RECORDS};
use kseg_format::{BatchOptions, TopicPartition, crc32c_append, testing};
use kseg_io_backends::StdBackend;
use kseg_log::config::{ConfigResolver, ConfigSources};

use crate::fixture::{Fixture, assert_has};
use crate::kafka_4_4::{SOURCES, node};
use crate::node::{NODE, assert_healthy, doctor, findings, not_checked, shell};
use crate::run::all;

const NEWER: &str = "probably from a newer Kafka";
const METADATA: &str = "meta/__cluster_metadata-0/00000000000000000000.log";
/// A segment with a plain batch of 117 bytes, a transactional one, and a marker of 78 bytes.
const TRANSACTION: &str = "data/orders-1/00000000000000000000.log";
const LEVEL_99: &[u8] = b"\x01\x0c\x00\x11metadata.version\x00\x63\x00";
const TYPE_99: &[u8] = b"\x01\x63\x00new\x00";
const CRASH: &str = "rm -f data/.kafka_cleanshutdown data/recovery-point-offset-checkpoint";

type Change = fn(&mut [u8]);

const CODEC: Change = |batch| batch[ATTRIBUTES + 1] |= 7;
const ATTRIBUTE: Change = |batch| batch[ATTRIBUTES] |= 1;
const MAGIC_3: Change = |batch| {
    batch[MAGIC] = 3;
    batch[RECORDS..].fill(0xff);
};

fn edit(f: &Fixture, path: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(f.path(path)).unwrap();
    change(&mut bytes);
    fs::write(f.path(path), bytes).unwrap();
}

/// Changes a batch and gives it a valid checksum.
fn rewrite(batch: &mut [u8], change: Change) {
    change(batch);
    let checksum = crc32c_append(0, &batch[ATTRIBUTES..]);
    batch[CRC..ATTRIBUTES].copy_from_slice(&checksum.to_be_bytes());
}

/// A tar archive of the node without its preallocated space, which would take long to unpack and to compare.
static SMALL_NODE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let f = node("plain");
    shell(&f, "truncate -s 120 meta/*/*index && tar cf node.tar *");
    fs::read(f.path("node.tar")).unwrap()
});

fn with_batch(batch: &[u8]) -> Fixture {
    let f = Fixture::new();
    fs::write(f.path("node.tar"), &*SMALL_NODE).unwrap();
    shell(&f, "tar xf node.tar && rm node.tar");

    edit(&f, METADATA, |log| log.extend(batch));
    f
}

fn with_records(values: &[&[u8]]) -> Fixture {
    with_batch(&testing::batch(testing::stored(94, 1), -1, None, values))
}

fn contents(f: &Fixture) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let files = all(&f.path("")).into_iter().filter(|(path, _)| !path.ends_with(".lock"));
    files.map(|(path, (bytes, _))| (path, bytes)).collect()
}

/// Checks that `doctor` names the `unknown` value without a finding, and that no repair changes a file.
#[track_caller]
fn assert_undamaged(f: &Fixture, unknown: &str) {
    let lines = doctor(f, NODE, 0);
    assert!(lines.iter().all(|line| line["type"] != "finding"), "{lines:?}");
    assert_has(&lines.last().unwrap()["not_checked"].to_string(), &format!("{unknown}, {NEWER}"));

    let before = contents(f);
    for dir in ["data", "meta"] {
        assert_has(&f.ok(&format!("repair {dir} {NODE} --write --deep --truncate")).out, "Nothing to repair");
    }
    assert!(contents(f) == before, "{unknown}");
}

/// Returns the retention time that a log of `orders` applies, and whether one of `state` is compacted.
fn cleanup(f: &Fixture, overrides: &[(&str, &str)]) -> (i64, bool) {
    let mut sources = ConfigSources::default();
    sources.metadata_dir = Some(f.path("meta"));
    sources.server_properties = Some(f.path("server.properties"));
    sources.overrides.extend(overrides.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())));

    let resolver = ConfigResolver::read(&StdBackend::new(), &f.path("data"), &sources).unwrap();
    (resolver.topic("orders").effective().retention_ms, resolver.topic("state").compacts())
}

/// Opens a partition for writing, and returns the error.
fn open_error(f: &Fixture, dir: &str, topic: &str, partition: i32) -> Option<String> {
    let options = kseg_log::LogDirOptions::new(Arc::new(StdBackend::new()));
    let opened = kseg_log::LogDir::open_replica(f.path(dir), options)
        .and_then(|dir| dir.get(&TopicPartition::new(topic, partition)).map(|log| assert!(log.is_some())));
    opened.err().map(|error| error.to_string())
}

#[test]
fn metadata_records_disable_only_the_cleanup_that_they_may_govern() {
    let cases: [(&[u8], _, _); 7] = [
        (LEVEL_99, "metadata.version 99", (86_400_000, true)),
        // A quota, a partition and a setting.
        (b"\x01\x0e\x07new", "record version 7", (86_400_000, true)),
        (b"\x01\x03\x07new", "record version 7", (86_400_000, true)),
        (b"\x01\x04\x07new", "record version 7", (-1, false)),
        (b"\x02new", "frame version 2", (-1, false)),
        (TYPE_99, "record type 99", (-1, false)),
        (b"\x01\x04\x00\x02\x07orders\x0fretention.hold\x021\x00", r#"key \"retention.hold\""#, (-1, true)),
    ];
    for (record, unknown, expected) in cases {
        let f = with_records(&[record]);
        assert_undamaged(&f, unknown);
        assert_eq!(cleanup(&f, &[]), expected, "{unknown}");
    }
}

#[test]
fn any_unknown_key_disables_cleanup_on_a_newer_node() {
    let key = b"\x01\x04\x00\x02\x07orders\x05hold\x021\x00";
    assert_eq!(cleanup(&with_records(&[key]), &[]), (86_400_000, true));
    assert_eq!(cleanup(&with_records(&[LEVEL_99, key]), &[]), (-1, true));
}

#[test]
fn known_records_are_used_next_to_an_unknown_one() {
    let f = with_records(&[TYPE_99, b"\x01\x04\x00\x02\x07orders\x0dretention.ms\x0377\x00"]);
    assert_has(&f.ok(&format!("topics describe data orders {SOURCES}")).out, "retention.ms=77");
    assert_has(&f.ok(&format!("dump {METADATA} --records")).out, NEWER);
    assert_has(&f.run(&format!("trim data --retention {SOURCES}"), "", 1).out, NEWER);
    assert_has(&f.ok(&format!("clean run data --write {SOURCES}")).err, NEWER);
    assert_eq!(cleanup(&f, &[("retention.ms", "5")]).0, 5);

    shell(&f, "cp -a data/orders-0 data/orders-7");
    assert_eq!(findings(&f, NODE, 0), ["warning unassigned-partition data/orders-7"]);
    let next = doctor(&f, NODE, 0)[0]["next"].to_string();
    assert!(next.contains("newer kseg") && !next.contains("move"), "{next}");
}

#[test]
fn unknown_tags_features_and_values_are_no_damage() {
    let tagged = b"\x01\x04\x00\x02\x07orders\x0dretention.ms\x0377\x01\x63\x01x";
    let f = with_records(&[tagged, b"\x01\x0c\x00\x04new\x00\x63\x00"]);
    assert_healthy(&f, NODE);
    assert_eq!(cleanup(&f, &[]), (77, true));

    let f = with_records(&[b"\x01\x04\x00\x02\x06state\x0fcleanup.policy\x0ccompact,new\x00"]);
    assert_undamaged(&f, r#"value \"compact,new\" of cleanup.policy"#);
    assert_eq!(cleanup(&f, &[]), (86_400_000, false));
}

#[test]
fn newer_batches_in_the_metadata_log_are_no_damage() {
    for (change, unknown) in [(CODEC, "codec 7"), (ATTRIBUTE, "attribute bit 8"), (MAGIC_3, "batch magic 3")]
    {
        let mut batch = testing::batch(testing::stored(94, 1), -1, None, [TYPE_99]);
        rewrite(&mut batch, change);
        let f = with_batch(&batch);
        assert_undamaged(&f, unknown);
        assert_eq!(cleanup(&f, &[]), (-1, false));
    }

    for (kind, unknown) in [(99, "control record type 99"), (6, "voters record version 1")] {
        let options = BatchOptions { control: true, ..testing::stored(94, 1) };
        let f = with_batch(&testing::batch(options, -1, Some(&[0, 0, 0, kind]), [[0, 1]]));
        assert_undamaged(&f, unknown);
        assert_eq!(cleanup(&f, &[]), (86_400_000, true));
    }
}

#[test]
fn newer_batches_are_neither_repaired_nor_compacted_nor_truncated() {
    let segment = "d/t-0/00000000000000000010.log";
    for (change, unknown, cat) in
        [(CODEC, "codec 7", 1), (ATTRIBUTE, "attribute bit 8", 0), (MAGIC_3, "batch magic 3", 1)]
    {
        let f = Fixture::new();
        f.fill("t-0", 2);
        edit(&f, segment, |batch| rewrite(batch, change));
        let before = fs::read(f.path(segment)).unwrap();
        let message = format!("{unknown}, {NEWER}");

        for command in
            ["verify d", "verify d --deep", "doctor d", "dump d/t-0 --records", "repair d --write --deep"]
        {
            assert_has(&f.ok(command).out, &message);
        }
        for command in ["cat d/t-0", "stats d/t-0"] {
            assert_eq!(f.run(command, "", cat).err.contains(&message), cat == 1, "{command}: {unknown}");
        }
        assert_eq!(f.ok("cat d/t-0 --offset 20").out.lines().count(), 10);
        assert_has(&f.run("clean run d t-0 --write --set cleanup.policy=compact", "", 1).err, &message);

        crate::run::forget_syncs(&f.path("d"));
        let error = open_error(&f, "d", "t", 0);
        assert_eq!(error.map(|error| error.contains(&message)), unknown.contains("magic").then_some(true));

        edit(&f, "d/t-0/00000000000000000000.log", |batch| batch[RECORDS] ^= 1);
        assert_has(&f.run("verify d", "", 1).out, "K010");
        assert_has(&f.run("repair d --write --truncate", "", 1).out, "Use a newer kseg");
        assert_eq!(fs::read(f.path(segment)).unwrap(), before, "{unknown}");
    }
}

#[test]
fn a_marker_of_an_unknown_type_leaves_the_outcome_unknown() {
    let with_marker = |change| {
        let f = with_records(&[]);
        edit(&f, TRANSACTION, |log| rewrite(log.last_chunk_mut::<78>().unwrap(), change));
        f
    };
    let cat = "cat data/orders-1 --isolation read_committed";

    let f = with_marker(|marker| marker[RECORDS + 8] = 99);
    assert_undamaged(&f, "control record type 99");
    assert_has(&f.run(cat, "", 1).err, NEWER);

    // Like Kafka, read later versions of the key and the value as version 0.
    let f = with_marker(|marker| (marker[RECORDS + 6], marker[RECORDS + 11]) = (1, 1));
    assert_healthy(&f, NODE);
    assert_eq!(f.ok(cat).out.lines().count(), 10);
}

#[test]
fn a_repeated_magic_is_newer_and_a_single_one_is_damage() {
    let f = with_records(&[]);
    edit(&f, TRANSACTION, |log| log[MAGIC] = 3);
    assert_eq!(findings(&f, NODE, 1), ["error corrupt-log data/orders-1"]);

    edit(&f, TRANSACTION, |log| log[117 + MAGIC] = 3);
    assert_undamaged(&f, "batch magic 3");
    assert_has(&open_error(&f, "data", "orders", 1).unwrap(), NEWER);
    assert_eq!(f.path(TRANSACTION).metadata().unwrap().len(), 280);
}

#[test]
fn side_files_with_a_newer_layout_are_kept() {
    type Upgrade = fn(&mut Vec<u8>);
    let cases: [(_, Upgrade, _, _); 6] = [
        ("orders-1/00000000000000000011.snapshot", |file| file[1] = 2, "snapshot version 2", false),
        (
            "orders-1/00000000000000000000.txnindex",
            |file| *file = [0, 1].repeat(18),
            "index version 1",
            false,
        ),
        (
            "orders-1/leader-epoch-checkpoint",
            |file| *file = b"1\n1\n0 0 new\n".into(),
            "checkpoint version 1",
            false,
        ),
        (
            "log-start-offset-checkpoint",
            |file| *file = b"1\n1\norders id 1 5\n".into(),
            "checkpoint version 1",
            false,
        ),
        (
            "orders-1/partition.metadata",
            |file| *file = [b"version: 1", &file[10..], b"\nnew: 1"].concat(),
            "metadata version 1",
            true,
        ),
        ("meta.properties", |file| file.extend(b"version=2\n"), "properties version 2", true),
    ];
    for (name, upgrade, unknown, opens) in cases {
        let f = with_records(&[]);
        let path = format!("data/{name}");
        shell(&f, &format!("touch {path}"));
        edit(&f, &path, upgrade);
        let before = fs::read(f.path(&path)).unwrap();

        assert_undamaged(&f, unknown);
        for command in ["verify", "dump"] {
            assert_has(&f.ok(&format!("{command} {path}")).out, "K094");
        }
        let error = open_error(&f, "data", "orders", 1);
        assert_eq!(error.map(|error| error.contains(NEWER)), (!opens).then_some(true), "{name}");
        assert_eq!(fs::read(f.path(&path)).unwrap(), before, "{name}");
    }
}

#[test]
fn names_and_bare_versions_are_newer_only_on_a_newer_node() {
    let upgrade = |f: &Fixture| {
        shell(
            f,
            "sed -i 1s/0/1/ data/*-offset-checkpoint data/orders-0/leader-epoch-checkpoint data/state-0/partition.metadata",
        );
        shell(
            f,
            "echo new | tee data/__consumer_offsets-0/keys.index > meta/__cluster_metadata-0/new.checkpoint",
        );
        edit(f, TRANSACTION, |log| log[MAGIC] = 3);
    };
    let f = with_records(&[]);
    upgrade(&f);
    assert_eq!(findings(&f, NODE, 1).len(), 7);

    let f = with_records(&[LEVEL_99]);
    upgrade(&f);
    assert_undamaged(&f, "unknown name");
    f.ok(&format!("verify {NODE}"));

    shell(&f, "mkdir data/cache; echo compression.type=new >> server.properties");
    assert_eq!(
        findings(&f, NODE, 0),
        ["warning server-properties server.properties", "warning stray-folder data/cache"]
    );
    assert!(!f.ok(&format!("doctor {NODE}")).out.contains("mv "));
}

#[test]
fn a_newer_quorum_state_is_not_checked() {
    let f = with_records(&[]);
    f.write("meta/__cluster_metadata-0/quorum-state", r#"{"data_version":2}"#);
    assert_undamaged(&f, "data_version 2");
    assert_eq!(not_checked(&f, NODE), ["newer-format"]);
}

#[test]
fn newer_batches_after_damage_are_neither_repaired_nor_truncated() {
    let f = with_records(&[]);
    edit(&f, TRANSACTION, |log| {
        rewrite(log.last_chunk_mut::<78>().unwrap(), MAGIC_3);
        log[117 + RECORDS] ^= 1;
    });
    let before = fs::read(f.path(TRANSACTION)).unwrap();

    assert_has(&f.run(&format!("repair data {NODE} --write"), "", 1).out, "Use a newer kseg");
    assert_has(&doctor(&f, NODE, 1)[0]["next"].to_string(), "a newer kseg");

    shell(&f, CRASH);
    assert_has(&open_error(&f, "data", "orders", 1).unwrap(), NEWER);
    assert_eq!(fs::read(f.path(TRANSACTION)).unwrap(), before);
}

#[test]
fn recovery_keeps_the_abort_of_an_unknown_marker() {
    let f = with_records(&[]);
    edit(&f, TRANSACTION, |log| {
        rewrite(log.last_chunk_mut::<78>().unwrap(), |marker| marker[RECORDS + 8] = 99)
    });
    let index = f.path(TRANSACTION).with_extension("txnindex");
    let entry = [&[0, 0], [0, 7, 10, 11].map(i64::to_be_bytes).as_flattened()].concat();
    fs::write(&index, &entry).unwrap();
    shell(&f, CRASH);

    assert_has(&open_error(&f, "data", "orders", 1).unwrap(), NEWER);
    assert_eq!(fs::read(index).unwrap(), entry);
}

#[test]
fn a_backup_does_not_leave_out_newer_batches() {
    let f = Fixture::new();
    f.ok("topics create s t");
    f.run("append s/t-0", "one\n", 0);
    let mut batch = testing::batch(testing::stored(1, 0), -1, None, ["two"]);
    rewrite(&mut batch, MAGIC_3);
    edit(&f, "s/t-0/00000000000000000000.log", |log| log.extend(&batch));

    assert_has(&f.run("backup s b", "", 1).err, NEWER);
}

#[test]
fn a_bare_magic_after_a_newer_level_is_no_damage() {
    let f = with_records(&[LEVEL_99]);
    let mut batch = testing::batch(testing::stored(95, 1), -1, None, [TYPE_99]);
    batch[MAGIC] = 3;
    edit(&f, METADATA, |log| log.extend(&batch));

    assert_undamaged(&f, "batch magic 3");
}

#[test]
fn data_under_an_unknown_name_is_not_lost_on_a_newer_node() {
    let f = with_records(&[LEVEL_99]);
    shell(&f, "mv data/orders-1 data/orders-1.v2");
    assert!(!f.ok(&format!("doctor {NODE}")).out.contains("restore"));
    assert_has(&f.run("cat data -t orders", "", 1).err, "orders-1.v2: skipped");

    let f = with_records(&[LEVEL_99]);
    shell(&f, &format!("mv {TRANSACTION} {TRANSACTION}2"));
    assert!(!f.ok(&format!("doctor {NODE}")).out.contains("restore"));
    assert_has(&f.ok(&format!("repair data {NODE} --write")).out, NEWER);
    assert!(!f.path(TRANSACTION).exists());
}

#[test]
fn groups_reports_records_of_an_unknown_type() {
    let f = Fixture::new();
    f.run("append d/__consumer_offsets-0 --format json", r#"{"key":"\u0000c","value":"new"}"#, 0);

    assert_has(&f.ok("groups d").err, NEWER);
}
