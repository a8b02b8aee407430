//! Data directories: ids, epochs, cordons, stray and deleted folders, and directories that fail at the start.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_format::{LeaderEpoch, Offset, Origin, Uuid};
use kseg_io_backends::{Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::config::BrokerConfig;
use kseg_log::directory::LoadOptions;
use kseg_log::{LogDir, LogManager, TopicPartition};

use crate::support::*;

fn disk0(bench: &Bench) -> LogDir {
    LogDir::open_replica(Path::new("/disk0"), options(bench)).expect("a data directory")
}

fn faulty() -> (Arc<Faulty>, Bench) {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    (faulty.clone(), Bench::on(faulty, &[]))
}

fn write(bench: &Bench, path: &str, bytes: &[u8]) {
    let path = Path::new(path);
    bench.backend.names().create_dir_all(path.parent().expect("a folder")).expect("made");
    bench.backend.names().write(path, bytes, true).expect("written");
}

fn placed(manager: &LogManager, partition: i32) -> PathBuf {
    manager.get_or_create(&p(partition)).expect("a log");
    manager.dir_of(&p(partition)).expect("found").expect("a directory").path().to_path_buf()
}

#[test]
fn a_replicas_new_folder_is_durable_after_its_first_flush() {
    type Step = fn(&LogDir);
    let steps: [(Step, bool); 6] = [
        (|_| (), false),
        (|dir| dir.get_or_create(&p(0), None).expect("a log").flush(false).expect("flushed"), true),
        (|dir| dir.get_or_create(&p(0), None).expect("a log").close().expect("closed"), true),
        (|dir| drop(dir.create_partition(&p(0), Uuid::from_bytes([7; 16]), None).expect("a log")), true),
        (|dir| dir.checkpoint().expect("written"), true),
        (|dir| drop(dir.shutdown().expect("shut down")), true),
    ];

    for (number, (step, is_durable)) in steps.into_iter().enumerate() {
        let disk = Arc::new(PowerLoss::new());
        let dir = disk0(&Bench::on(disk.clone(), &[]));
        for partition in 0..3 {
            lead(&dir.get_or_create(&p(partition), None).expect("a log"), 3, 1, 200);
        }
        step(&dir);

        // One sync covers the names of all new folders.
        let found =
            disk0(&Bench::on(Arc::new(disk.after(Loss::Everything)), &[])).partitions().expect("listed");
        assert_eq!(found.len(), if is_durable { 3 } else { 0 }, "step {number}");
    }
}

#[test]
fn deleted_log_rejects_appends_and_is_removed_later() {
    for closed in [false, true] {
        let bench = Bench::new(&[("retention.ms", "1")]);
        let dir = disk0(&bench);
        dir.start_background(&BrokerConfig::default());
        let log = dir.get_or_create(&p(0), None).expect("a log");
        lead(&log, 3, 1, 200);
        log.update_high_watermark(Offset::new(3));
        if closed {
            log.close().expect("closed");
        }
        assert!(dir.delete(&p(0)).expect("deleted"));
        let folder =
            list_dir(&bench, "/disk0").into_iter().find(|n| n.ends_with("-delete")).expect("renamed");
        let append = log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(9), Origin::Client);
        assert_eq!((kafka_name(append), log.log_end_offset().get()), ("KafkaStorageException", 3));
        // Retention and the flusher keep running and skip it.
        bench.scheduler.advance(400_000);
        assert!(!list_dir(&bench, "/disk0").contains(&folder));
        assert!(
            dir.last_background_error().is_none()
                && dir.offline().is_none()
                && log.last_background_error().is_none()
        );
        assert!(dir.get(&p(0)).expect("no error").is_none());
    }
}

#[test]
fn topic_id_follows_the_folder_and_a_mismatch_is_rejected() {
    let bench = Bench::new(&[]);
    let dir = disk0(&bench);
    let topic = dir.create_topic("t", 2, []).expect("a topic");
    let id_in = |folder: &str| {
        let path = Path::new("/disk0").join(folder).join(PartitionMetadata::FILE_NAME);
        let bytes = bench.backend.names().read(&path, 1000).expect("read").expect("a file");
        PartitionMetadata::parse(&bytes).expect("an id").topic_id
    };
    assert_eq!(id_in("t-0"), topic.id, "before the first append");
    dir.delete(&p(0)).expect("deleted");
    let folder = list_dir(&bench, "/disk0").into_iter().find(|n| n.ends_with("-delete")).expect("renamed");
    assert_eq!(id_in(&folder), topic.id);
    let other = PartitionMetadata::new(Uuid::from_bytes([5; 16]));
    assert!(dir.shutdown().expect("stopped").clean);
    write(&bench, "/disk0/t-1/partition.metadata", &other.to_bytes());
    let dir = disk0(&bench);
    let refused = dir.get(&p(1)).expect_err("the folder of another topic");
    assert_eq!(refused.kafka_name(), "InconsistentTopicIdException", "{refused}");
    assert!(refused.to_string().contains("/disk0/t-1"), "{refused}");
}

#[test]
fn file_in_place_of_a_partition_folder_is_not_deleted() {
    let bench = Bench::new(&[]);
    let dir = disk0(&bench);
    drop(dir.get_or_create(&p(0), None).expect("a log"));
    bench.backend.names().remove_dir_all(Path::new("/disk0/t-0")).expect("removed");
    write(&bench, "/disk0/t-0", b"a file");
    let refused = dir.delete(&p(0)).expect_err("a file");
    assert!(refused.to_string().contains("/disk0/t-0"), "{refused}");
    // Kafka takes the whole directory offline. Here a stray file does not.
    lead(&dir.get_or_create(&p(1), None).expect("others are served"), 1, 1, 100);
    let left = bench.backend.names().read(Path::new("/disk0/t-0"), 100).expect("read");
    assert_eq!(left.as_deref(), Some(&b"a file"[..]));
}

#[test]
fn load_fails_one_log_on_corruption_and_its_disk_on_eio() {
    let (faulty, bench) = faulty();
    let both = manager(&bench, 2);
    for n in 0..4 {
        lead(&both.get_or_create(&p(n)).expect("a log"), 1, 1, 100);
    }
    let of_0: Vec<_> = both.live().next().expect("a directory").partitions().expect("list");
    drop(both);
    // A corrupt log fails alone. Its directory stays online.
    let damaged = format!("/disk0/{}/leader-epoch-checkpoint", of_0[0]);
    let good = bench.backend.names().read(Path::new(&damaged), 1000).expect("read").expect("a file");
    write(&bench, &damaged, b"damaged");
    let both = manager(&bench, 2);
    let summary = both.load_all(LoadOptions::default());
    assert_eq!((summary.opened, summary.failed.len()), (3, 1));
    assert_eq!(both.live().count(), 2);
    drop(both);
    // An I/O error takes this directory offline. The other stays online.
    write(&bench, &damaged, &good);
    let both = manager(&bench, 2);
    faulty.inject(Fault::on(Call::ReadFile).under("/disk0").error(5));
    let summary = both.load_all(LoadOptions::default());
    faulty.clear();
    assert!(summary.opened >= 2 && !summary.failed.is_empty(), "{summary:?}");
    let live: Vec<_> = both.live().map(|dir| dir.path().to_path_buf()).collect();
    assert_eq!(live, [PathBuf::from("/disk1")]);
}

#[test]
fn broker_epoch_requires_all_directories_to_agree() {
    let marker = |epoch: i64| format!("{{\"version\":0,\"brokerEpoch\":{epoch}}}");
    for (markers, expected) in [
        ([Some(3), Some(3)], Some(3)),
        ([Some(3), Some(4)], None),
        ([Some(3), None], None),
        ([None, Some(3)], None),
    ] {
        let bench = Bench::new(&[]);
        for (n, epoch) in markers.iter().enumerate() {
            if let Some(epoch) = epoch {
                write(&bench, &format!("/disk{n}/.kafka_cleanshutdown"), marker(*epoch).as_bytes());
            }
        }
        let both = manager(&bench, 2);
        assert_eq!(both.broker_epoch(), expected, "{markers:?}");
        assert!(both.shutdown().into_iter().all(|(_, report)| report.expect("stopped").clean));
        assert_eq!(manager(&bench, 2).broker_epoch(), expected, "the next start finds the same");
    }
}

#[test]
fn cordoned_list_is_validated_and_controls_placement() {
    let bench = Bench::new(&[]);
    let three = manager(&bench, 3);
    three.set_cordoned_list("/disk0, /disk1/").expect("two of the three");
    assert_eq!((placed(&three, 0), placed(&three, 1)), ("/disk2".into(), "/disk2".into()));
    three.set_cordoned_list("*").expect("all");
    assert!(three.dirs().expect("dirs").iter().all(|dir| dir.cordoned));
    assert_eq!(placed(&three, 2), PathBuf::from("/disk0"));
    for wrong in ["*,/disk0", "/disk9", "/disk0,/disk9"] {
        assert!(three.set_cordoned_list(wrong).is_err(), "{wrong}");
        assert!(three.dirs().expect("dirs").iter().all(|dir| dir.cordoned), "{wrong}");
    }
    three.set_cordoned_list("").expect("none");
    assert_eq!(placed(&three, 3), PathBuf::from("/disk1"));
}

#[test]
fn only_directory_is_used_even_if_cordoned() {
    let bench = Bench::new(&[]);
    let one = manager(&bench, 1);
    one.set_cordoned(Path::new("/disk0"), true).expect("its own");
    assert_eq!(placed(&one, 0), PathBuf::from("/disk0"));
}

#[test]
fn moved_partition_keeps_its_epoch_file_and_topic_id() {
    let bench = Bench::new(&[]);
    let both = manager(&bench, 2);
    let topic = both.create_topic("t", 1, []).expect("a topic");
    let log = both.get(&p(0)).expect("open").expect("a log");
    lead(&log, 3, 1, 200);
    let (from, to) = match log.dir() == Path::new("/disk0/t-0") {
        true => ("/disk0", "/disk1"),
        false => ("/disk1", "/disk0"),
    };
    while both.move_step(&p(0), Path::new(to), 1000).expect("a step") > 0 {}
    let moved = both.get(&p(0)).expect("open").expect("a log");
    let append = moved.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(10), Origin::Client);
    append.expect("an append");
    assert_eq!(moved.latest_epoch(), Some(LeaderEpoch::new(10)));
    let files = list_dir(&bench, &format!("{to}/t-0"));
    for file in ["leader-epoch-checkpoint", "partition.metadata"] {
        assert!(files.iter().any(|f| f == file), "{files:?}");
    }
    assert_eq!(
        list_dir(&bench, to).iter().filter(|n| n.starts_with("t-0")).count(),
        1,
        "and no other folder"
    );
    assert!(!list_dir(&bench, from).iter().any(|n| n == "t-0"));
    let dir = both.dir_of(&p(0)).expect("found").expect("a directory");
    assert_eq!(dir.topic_id(&p(0)).expect("read"), Some(topic.id));
}

#[test]
fn directory_ids_identify_directories() {
    let bench = Bench::new(&[]);
    let id = |n: u8| Uuid::from_bytes([n; 16]);
    let text = |n: Option<u8>| {
        let id = n.map(|n| format!("directory.id={}\n", id(n))).unwrap_or_default();
        format!("version=1\ncluster.id=c\nnode.id=1\n{id}")
    };
    for (n, of) in [(0, None), (1, None), (3, Some(3)), (4, Some(4))] {
        write(&bench, &format!("/disk{n}/{}", MetaProperties::FILE_NAME), text(of).as_bytes());
    }
    let five = manager(&bench, 5);
    let id_of = |dir: &LogDir| {
        let file =
            bench.backend.names().read(&dir.path().join(MetaProperties::FILE_NAME), 1000).expect("read")?;
        MetaProperties::parse(&file).expect("valid").directory_id
    };
    let ids: Vec<_> = five.live().map(id_of).collect();
    assert_eq!(ids, [None, None, None, Some(id(3)), Some(id(4))]);
    let with = |id: Uuid| five.live().find(|dir| id_of(dir) == Some(id));
    with(id(4)).expect("it is known").get_or_create(&p(0), None).expect("a log");
    assert_eq!(placed(&five, 0), PathBuf::from("/disk4"));
    // With an unknown id or no id, any directory may be chosen.
    assert!(with(id(9)).is_none());
    assert_eq!(placed(&five, 1), PathBuf::from("/disk0"));
}

#[test]
fn get_does_not_create_a_partition() {
    let bench = Bench::new(&[]);
    let one = manager(&bench, 1);
    assert!(one.get(&p(0)).expect("no error").is_none());
    assert!(!list_dir(&bench, "/disk0").iter().any(|n| n.starts_with("t-")));
}

#[test]
fn stray_partition_is_checked_once_and_renamed() {
    let bench = Bench::new(&[]);
    let dir = disk0(&bench);
    lead(&dir.get_or_create(&p(0), None).expect("a log"), 1, 1, 100);
    assert!(dir.shutdown().expect("stopped").clean);
    let dir = disk0(&bench);
    let calls = AtomicUsize::new(0);
    let is_stray = |_: &TopicPartition, _| calls.fetch_add(1, Ordering::SeqCst) == 0;
    dir.load_all(LoadOptions { is_stray: &is_stray, ..LoadOptions::default() }).expect("loaded");
    assert_eq!(calls.load(Ordering::SeqCst), 1);
    let folder = list_dir(&bench, "/disk0").into_iter().find(|n| n.starts_with("t-0")).expect("a folder");
    let unique = folder.strip_prefix("t-0.").and_then(|n| n.strip_suffix("-stray")).expect("set aside");
    assert!(unique.len() == 32 && unique.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b)));
    assert!(dir.get(&p(0)).expect("no error").is_none());
}

#[test]
fn checkpoint_has_the_recovery_point_of_every_log() {
    let bench = Bench::new(&[]);
    let dir = disk0(&bench);
    for n in 0..5 {
        let log = dir.get_or_create(&p(n), None).expect("a log");
        for _ in 0..50 {
            lead(&log, 1, 1, 100);
        }
        log.flush(false).expect("flushed");
        assert_eq!(log.recovery_point().get(), 50);
    }
    dir.checkpoint().expect("written");
    let path = Path::new("/disk0/recovery-point-offset-checkpoint");
    let text = bench.backend.names().read(path, 1000).expect("read").expect("a file");
    assert_eq!(String::from_utf8_lossy(&text), "0\n5\nt 0 50\nt 1 50\nt 2 50\nt 3 50\nt 4 50\n");
}

#[test]
fn recreated_log_uses_the_current_topic_config() {
    let (faulty, bench) = faulty();
    let dir = disk0(&bench);
    dir.create_topic("a", 1, []).expect("a topic");
    dir.create_topic("b", 1, []).expect("a topic");
    let (a, b) = (TopicPartition::new("a", 0), TopicPartition::new("b", 0));
    dir.delete(&a).expect("deleted");
    dir.delete(&b).expect("deleted");
    // Make the first attempt to create the log fail.
    faulty.inject(Fault::on(Call::CreateDir).always().error(28));
    dir.get_or_create(&a, None).expect_err("no space");
    faulty.clear();
    dir.alter_topic("a", [("segment.ms", "5000")], []).expect("changed");
    dir.alter_topic("b", [("segment.ms", "6000")], []).expect("changed");
    let made = |partition| dir.get_or_create(partition, None).expect("a log").config().segment_ms;
    assert_eq!((made(&a), made(&b)), (5000, 6000));
}

#[test]
fn flushing_a_moved_log_is_not_an_error() {
    let bench = Bench::new(&[]);
    let both = manager(&bench, 2);
    let log = both.get_or_create(&p(0)).expect("a log");
    lead(&log, 3, 1, 200);
    let to = if log.dir().starts_with("/disk0") { "/disk1" } else { "/disk0" };
    while both.move_step(&p(0), Path::new(to), 1000).expect("a step") > 0 {}
    log.flush(true).expect("the log has moved");
    bench.scheduler.advance(1_000_000);
    log.flush(true).expect("its files are deleted");
    assert_eq!(both.live().count(), 2);
}

#[test]
fn unwritable_directory_is_offline_from_the_start() {
    const EACCES: i32 = 13;
    let (faulty, bench) = faulty();
    write(&bench, "/disk0/notes", b"");
    faulty.inject(Fault::on(Call::Lock).under("/disk0").error(EACCES));
    let both = manager(&bench, 2);
    let status = both.dirs().expect("dirs");
    assert!(status[0].offline.as_ref().is_some_and(|cause| cause.contains("/disk0")), "{status:?}");
    assert!(status[1].offline.is_none());
    faulty.clear();
    // It holds no lock there.
    disk0(&bench);
}

#[test]
fn noncanonical_partition_folder_is_renamed() {
    let bench = Bench::new(&[]);
    let dir = disk0(&bench);
    for n in [1, 7] {
        lead(&dir.get_or_create(&p(n), None).expect("a log"), n as usize, 1, 200);
    }
    assert!(dir.shutdown().expect("stopped").clean);
    let rename = |from: &str, to: &str| {
        bench
            .backend
            .names()
            .rename(&Path::new("/disk0").join(from), &Path::new("/disk0").join(to))
            .expect("renamed");
    };
    rename("t-7", "t-007");
    rename("t-1", "t-+1");
    // The canonical name already exists.
    write(&bench, "/disk0/t-01/00000000000000000000.log", b"");
    write(&bench, "/disk0/t-1/00000000000000000000.log", b"");
    let dir = disk0(&bench);
    assert_eq!(dir.partitions().expect("list"), [p(1), p(7)]);
    assert_eq!(dir.unknown(), ["t-+1", "t-01"]);
    let summary = dir.load_all(LoadOptions::default()).expect("loaded");
    assert_eq!((summary.opened, summary.stray.len()), (2, 0));
    assert_eq!(dir.get(&p(7)).expect("open").expect("a log").log_end_offset().get(), 7);
    assert!(dir.shutdown().expect("stopped").clean);
    let left =
        list_dir(&bench, "/disk0").into_iter().filter(|name| name.starts_with("t-")).collect::<Vec<_>>();
    assert_eq!(left, ["t-+1", "t-01", "t-1", "t-7"]);
}

#[test]
fn failed_open_keeps_all_clean_shutdown_markers() {
    let bench = Bench::new(&[]);
    let two = manager(&bench, 2);
    two.create_topic("t", 2, []).expect("a topic");
    assert!(two.shutdown().into_iter().all(|(_, report)| report.expect("stopped").clean));
    let marked =
        || ["/disk0", "/disk1"].map(|dir| list_dir(&bench, dir).contains(&".kafka_cleanshutdown".to_owned()));
    let refused = |expected: &str| {
        let error = LogManager::open_replica(&paths(2), &options(&bench)).map(drop).expect_err("refused");
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(marked(), [true, true], "{error}");
    };
    let held = bench.backend.names().lock(Path::new("/disk1/.lock")).expect("locked by the test");
    refused("in use");
    drop(held);
    let topics = Path::new("/disk1/kseg-topics.json");
    let good = bench.backend.names().read(topics, 1 << 20).expect("read").expect("a file");
    bench.backend.names().replace(topics, b"{").expect("damaged");
    refused("kseg-topics.json");
    bench.backend.names().replace(topics, &good).expect("restored");
    assert!(manager(&bench, 2).live().all(LogDir::was_clean));
}

#[test]
fn cluster_metadata_folder_is_not_a_partition() {
    let bench = Bench::new(&[]);
    write(&bench, "/disk0/__cluster_metadata-0/00000000000000000000.log", b"not ours to read");
    let dir = disk0(&bench);
    let quorum = TopicPartition::new("__cluster_metadata", 0);
    assert!(dir.was_clean(), "a new directory");
    assert_eq!((dir.partitions().expect("list"), dir.unknown()), (Vec::new(), [].as_slice()));
    assert_eq!(dir.load_all(LoadOptions::default()).expect("loaded").opened, 0);
    let refusals = [
        dir.get(&quorum).map(drop),
        dir.get_or_create(&quorum, None).map(drop),
        dir.create_topic(&quorum.topic, 1, []).map(drop),
        dir.delete(&quorum).map(drop),
        dir.mark_stray(&quorum).map(drop),
    ];
    for refused in refusals {
        assert_eq!(refused.expect_err("refused").kafka_name(), "InvalidRequestException");
    }
    assert!(dir.delete_topic(&quorum.topic).is_err());
    assert!(dir.shutdown().expect("stopped").clean);
    assert_eq!(list_dir(&bench, "/disk0/__cluster_metadata-0"), ["00000000000000000000.log"]);
    // The manager does not count it for placement either.
    assert_eq!(manager(&bench, 1).dirs().expect("dirs")[0].partitions, 0);
}

#[test]
fn corrupt_partition_metadata_fails_only_its_partition() {
    for topic_known in [true, false] {
        let damages: [&[u8]; 5] = [
            b"",
            b"garbage",
            b"version: 0",
            b"version: 0\ntopic_id: short",
            b"version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAA",
        ];
        for damage in damages {
            let bench = Bench::new(&[]);
            let dir = disk0(&bench);
            if topic_known {
                dir.create_topic("t", 2, []).expect("a topic");
            }
            for n in 0..2 {
                lead(&dir.get_or_create(&p(n), None).expect("a log"), 1, 1, 100);
            }
            assert!(dir.shutdown().expect("stopped").clean);
            let path = Path::new("/disk0/t-0").join(PartitionMetadata::FILE_NAME);
            bench.backend.names().remove(&path).expect("removed");
            write(&bench, "/disk0/t-0/partition.metadata", damage);
            let dir = disk0(&bench);
            let summary = dir.load_all(LoadOptions::default()).expect("loaded");
            assert_eq!((summary.opened, summary.failed.len()), (1, 1));
            let error = dir.get(&p(0)).map(drop).expect_err("damaged");
            assert_eq!(error.kafka_name(), "KafkaStorageException", "{error}");
            let text = error.to_string();
            assert!(
                ["/disk0/t-0/partition.metadata", "expected", "found"].iter().all(|part| text.contains(part)),
                "{text}"
            );
            assert!(dir.get_or_create(&p(0), None).is_err());
            assert_eq!(dir.offline(), None);
            let left = bench.backend.names().read(&path, 1000).expect("read").expect("a file");
            assert_eq!(left, damage);
            // It can be deleted all the same.
            assert!(dir.delete(&p(0)).expect("deleted"));
        }
    }
}

#[test]
fn missing_partition_metadata_is_rewritten() {
    let bench = Bench::new(&[]);
    let dir = disk0(&bench);
    let topic = dir.create_topic("t", 1, []).expect("a topic");
    lead(&dir.get(&p(0)).expect("open").expect("a log"), 1, 1, 100);
    assert!(dir.shutdown().expect("stopped").clean);
    let path = Path::new("/disk0/t-0").join(PartitionMetadata::FILE_NAME);
    bench.backend.names().remove(&path).expect("removed");
    let dir = disk0(&bench);
    assert_eq!(dir.get(&p(0)).expect("open").expect("a log").log_end_offset().get(), 1);
    assert_eq!(dir.topic_id(&p(0)).expect("read"), Some(topic.id));
}
