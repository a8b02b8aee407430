//! A store notices lost files, and raises no alarm after other writers. The archive's tests sweep over all files.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use kseg_format::{Batches, crc32c_append};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::store::open_for_tool;
use kseg_log::{Log, LogDir, LogDirOptions, Offset, TopicPartition};
use kseg_repair::{Problem, Repair, Trim, Verifier};
use kseg_store::{Durability, ErrorKind, Health, Partition, Record, Store, TopicConfig};

use crate::read::{append, append_segments, open, small_segments};
use crate::sample::some;
use crate::shutdown::{ignore_manifest, remove_manifest, visit};
use crate::topics::{builder, settle, with_fixed_schedule};

const FIRST: &str = "/data/t-0/00000000000000000000.log";
const MANIFEST: &str = "/data/kseg-manifest";

/// Leaves the store at `root` as an earlier release would, whose open has removed the indexes of lost segments.
pub(crate) fn remove_evidence(disk: &dyn Backend, root: &str) {
    let (names, root) = (disk.names(), Path::new(root));
    remove_manifest(disk, root);

    for entry in names.list(&root.join("t-0")).unwrap_or_default() {
        let path = root.join("t-0").join(entry.name);
        if path.to_str().unwrap().ends_with("index")
            && names.stat(&path.with_extension("log")).unwrap().is_none_or(|segment| segment.len == 0)
        {
            names.remove(&path).unwrap();
        }
    }
}

/// Returns a killed store whose topic `t` has three segments with a record each, and a fourth record in the journal.
fn killed() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let (store, partition) = open(disk.clone(), small_segments());
    store.topic("other").unwrap();
    append_segments(&partition, 3);
    store.backup("/backup").unwrap();
    append(&partition, 3..4, 1);
    partition.save_position("consumer", 4).unwrap();

    let killed = Arc::new(disk.after(Loss::Nothing));
    assert!(kseg_log::internal::inspect::only_in_journal(&*killed, "/data/t-0".as_ref()).unwrap().is_some());
    killed
}

fn closed() -> Arc<PowerLoss> {
    let disk = killed();
    reopen(&disk).close().unwrap();
    disk
}

fn reopen(disk: &Arc<PowerLoss>) -> Store {
    builder(disk.clone()).open("/data").unwrap()
}

fn offsets(store: &Store) -> Vec<u64> {
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    partition.read_all().unwrap().map(|record| record.unwrap().offset()).collect()
}

fn read(disk: &PowerLoss, path: &str) -> Vec<u8> {
    disk.names().read(path.as_ref(), 1 << 20).unwrap().unwrap()
}

fn is_healthy(disk: &PowerLoss) -> bool {
    Verifier::new(disk).directory("/data".as_ref()).unwrap().is_healthy()
}

#[test]
fn a_loss_stays_reported_until_the_file_is_back() {
    with_fixed_schedule(|| {
        for lost in some(1, [FIRST, "/data/t-0/00000000000000000002.log", "/data/t-0"]) {
            for disk in [closed(), killed()] {
                disk.names().rename(lost.as_ref(), "/aside".as_ref()).unwrap();
                for offset in 0..2 {
                    let store = reopen(&disk);
                    assert!(store.recovery().to_string().contains(lost), "{}", store.recovery());
                    assert_eq!(store.topic("t").unwrap_err().kind(), ErrorKind::Corrupt);
                    assert_eq!(store.stats().partitions[1].state, Health::Unavailable);
                    assert_eq!(store.backup("/backup").unwrap_err().kind(), ErrorKind::Corrupt);

                    let other = store.topic("other").unwrap().partition(0).unwrap();
                    assert_eq!(other.append(Record::new("")).unwrap().wait().unwrap(), offset);
                    store.run_maintenance().and_then(|()| store.close()).unwrap();
                    assert!(!is_healthy(&disk));
                }

                let store = reopen(&disk);
                disk.names().rename("/aside".as_ref(), lost.as_ref()).unwrap();
                assert_eq!(offsets(&store), [0, 1, 2, 3]);
                assert_eq!(
                    store.topic("t").unwrap().partition(0).unwrap().position("consumer").unwrap(),
                    Some(4)
                );
                assert_eq!(store.stats().state, Health::Healthy);
            }
        }
    });
}

#[test]
fn an_accepted_loss_reuses_no_offset_and_spares_the_backup() {
    with_fixed_schedule(|| {
        for (lost, kept) in [(FIRST, &[1, 2, 3][..]), ("/data/t-0", &[])] {
            let disk = closed();
            disk.names().rename(lost.as_ref(), "/aside".as_ref()).unwrap();

            let store = builder(disk.clone()).self_repair(true).open("/data").unwrap();
            assert!(store.recovery().to_string().contains("lost offsets 0 to"), "{}", store.recovery());
            assert_eq!(offsets(&store), kept);
            append(&store.topic("t").unwrap().partition(0).unwrap(), 4..5, 1);

            assert_eq!(store.backup("/backup").unwrap_err().kind(), ErrorKind::InvalidInput);
            assert_eq!(offsets(&builder(disk.clone()).open("/backup").unwrap()), [0, 1, 2]);
            store.backup("/new").and_then(|_| store.backup("/new")).unwrap();
            store.close().unwrap();
            assert!(is_healthy(&disk));
        }
    });
}

#[test]
fn a_backup_does_not_take_a_shortened_segment_for_a_compacted_one() {
    for (is_zeroed, has_manifest) in [(false, true), (true, true), (false, false)] {
        let disk = Arc::new(PowerLoss::new());
        let (store, partition) = open(disk.clone(), small_segments().compacted(true));
        for key in 0..20 {
            partition.append(Record::new(vec![1; 300_000]).key(key.to_string())).unwrap().wait().unwrap();
        }
        store.run_maintenance().unwrap();
        assert!(read(&disk, "/data/cleaner-offset-checkpoint").windows(4).any(|text| text == b"\nt 0"));
        store.backup("/backup").unwrap();

        let len = if is_zeroed { read(&disk, FIRST).len() } else { 0 };
        disk.names().write(FIRST.as_ref(), &vec![0; len], true).unwrap();
        if !has_manifest {
            disk.names().remove(MANIFEST.as_ref()).unwrap();
        }

        assert_eq!(store.backup("/backup").unwrap_err().kind(), ErrorKind::Corrupt);
        assert_eq!(offsets(&builder(disk.clone()).open("/backup").unwrap()), Vec::from_iter(0..20));
    }
}

#[test]
fn an_old_recovery_point_does_not_make_compacted_records_look_lost() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let (store, partition) = open(disk.clone(), small_segments().compacted(true));
        for key in ["kept", "old", "old", "a", "b", "old", "c"] {
            partition.append(Record::new(vec![1; 300_000]).key(key)).unwrap().wait().unwrap();
        }
        store.run_maintenance().unwrap();
        assert_eq!(offsets(&store), [0, 3, 4, 5, 6]);

        disk.names()
            .write("/data/recovery-point-offset-checkpoint".as_ref(), b"0\n1\nt 0 2\n", true)
            .unwrap();
        disk.names().remove(MANIFEST.as_ref()).unwrap();
        let killed = Arc::new(disk.after(Loss::Nothing));

        store.backup("/backup").unwrap();
        let reopened = builder(killed).self_repair(true).open("/data").unwrap();
        assert_eq!((offsets(&reopened), reopened.losses().len()), (vec![0, 3, 4, 5, 6], 0));
    });
}

#[test]
fn a_topic_with_a_lost_folder_can_be_deleted() {
    with_fixed_schedule(|| {
        let disk = killed();
        disk.names().remove_dir_all("/data/t-0".as_ref()).unwrap();
        let store = reopen(&disk);
        store.delete_topic("t").and_then(|()| store.close()).unwrap();

        let store = reopen(&disk);
        assert_eq!((store.topics(), store.recovery().to_string()), (vec!["other".to_owned()], String::new()));
        assert!(!format!("{:?}", disk.names().list("/data".as_ref())).contains("pending"));
    });
}

#[test]
fn a_topic_without_an_entry_can_be_deleted_after_its_folders_are_back() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        reopen(&disk).close().unwrap();

        let dir = open_for_tool("/data".as_ref(), LogDirOptions::new(disk.clone())).unwrap();
        for index in 0..3 {
            let log = dir.get_or_create(&TopicPartition::new("t", index), None).unwrap();
            log.append_record(None, Some(b"value")).unwrap();
            log.flush(true).unwrap();
        }
        dir.shutdown().unwrap();
        drop(dir);
        reopen(&disk).close().unwrap();

        let move_folders = |from: &str, to: &str| {
            for index in 0..3 {
                let (from, to) = (format!("{from}-{index}"), format!("{to}-{index}"));
                disk.names().rename(from.as_ref(), to.as_ref()).unwrap();
            }
        };
        move_folders("/data/t", "/aside");
        let store = reopen(&disk);
        assert_eq!(store.topics(), ["t"], "{}", store.recovery());

        move_folders("/aside", "/data/t");
        assert_eq!(store.topic("t").unwrap().partitions().len(), 3);
        store.delete_topic("t").unwrap();
        assert!(store.topics().is_empty());
        store.close().unwrap();
    });
}

#[test]
fn a_lost_journal_is_reported_until_it_is_accepted() {
    with_fixed_schedule(|| {
        let disk = killed();
        for file in ["/data/kseg-journal.0", "/data/kseg-journal.1"] {
            disk.names().remove(file.as_ref()).unwrap();
        }
        for _ in 0..2 {
            let error = builder(disk.clone()).open("/data").unwrap_err();
            assert!(error.to_string().contains("the journal is missing"), "{error}");
            assert!(!is_healthy(&disk));
        }

        builder(disk.clone()).self_repair(true).open("/data").unwrap().close().unwrap();
        let store = reopen(&disk);
        assert_eq!(offsets(&store), [0, 1, 2]);
        append(&store.topic("t").unwrap().partition(0).unwrap(), 4..5, 1);
    });
}

#[test]
fn a_journal_that_is_removed_during_its_replay_is_reported_as_lost() {
    let disk = killed();
    let mut refusals = 0;
    for nth in 0.. {
        let disk = Arc::new(disk.after(Loss::Nothing));
        let (damaged, opens) = (disk.clone(), Arc::new(AtomicU64::new(0)));
        let counted = opens.clone();
        let faulty = Faulty::with_rule(disk, move |call, path, _| {
            if call == Call::Open && path.ends_with("kseg-journal.0") && counted.fetch_add(1, Relaxed) == nth
            {
                damaged.names().remove(path).unwrap();
            }
            None
        });

        if let Err(error) = builder(Arc::new(faulty)).open("/data") {
            assert_eq!(error.kind(), ErrorKind::Corrupt, "open {nth}: {error}");
            refusals += 1;
        }
        if opens.load(Relaxed) <= nth {
            break;
        }
    }
    assert!(refusals > 0);
}

#[test]
fn a_commit_is_claimed_while_other_partitions_are_flushed() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let durable = Arc::new(Mutex::new(None::<Partition>));
        let killed = Arc::new(Mutex::new(Vec::new()));
        let (watched, armed, states) = (disk.clone(), durable.clone(), killed.clone());
        let faulty = Faulty::with_rule(disk, move |call, path, _| {
            let partition = armed.lock().unwrap().clone();
            if let Some(partition) = partition
                && call == Call::Stat
                && path.starts_with("/data/buffered-1")
            {
                let offset = partition.append(Record::new("value")).unwrap().wait().unwrap();
                states.lock().unwrap().push((offset, watched.after(Loss::Nothing)));
            }
            None
        });
        let store = builder(Arc::new(faulty)).journal_size(0).open("/data").unwrap();
        let config = TopicConfig::new().partitions(2).durability(Durability::Buffered);
        for partition in store.topic_with("buffered", config).unwrap().partitions() {
            partition.append(Record::new("value")).unwrap().wait().unwrap();
        }

        *durable.lock().unwrap() = Some(store.topic("t").unwrap().partition(0).unwrap());
        store.flush().unwrap();
        durable.lock().unwrap().take();

        let (offset, disk) = killed.lock().unwrap().pop().expect("the flush checks the name of its segment");
        assert!(disk.names().remove(FIRST.as_ref()).unwrap());
        let error = reopen(&Arc::new(disk)).topic("t").unwrap_err().to_string();
        assert!(error.contains(&format!("offsets 0 to {offset} are lost")), "{error}");
    });
}

#[test]
fn a_topic_whose_entry_is_lost_with_the_manifest_is_named() {
    let disk = closed();
    let older = read(&disk, "/data/kseg-topics.json");
    let store = reopen(&disk);
    store.topic_with("later", TopicConfig::new().compacted(true)).unwrap();
    store.close().unwrap();
    disk.names().write("/data/kseg-topics.json".as_ref(), &older, true).unwrap();
    assert!(disk.names().remove(MANIFEST.as_ref()).unwrap());

    let warnings = reopen(&disk).recovery().warnings.clone();

    let named = Vec::from_iter(warnings.iter().filter(|warning| warning.starts_with("topic ")));
    assert!(matches!(named[..], [only] if only.starts_with("topic later has no entry")), "{warnings:?}");
}

#[test]
fn a_store_whose_only_entry_is_lost_is_not_taken_for_a_broker_s() {
    let disk = closed();
    let store = reopen(&disk);
    store.topics().iter().for_each(|name| store.delete_topic(name).unwrap());
    store.close().unwrap();
    let empty = read(&disk, "/data/kseg-topics.json");

    let store = reopen(&disk);
    store.topic("later").unwrap().append(Record::new("kept")).unwrap().wait().unwrap();
    store.close().unwrap();
    disk.names().write("/data/kseg-topics.json".as_ref(), &empty, true).unwrap();
    assert!(disk.names().remove(MANIFEST.as_ref()).unwrap());

    let store = reopen(&disk);

    let warnings = &store.recovery().warnings;
    assert!(warnings.iter().any(|warning| warning.starts_with("topic later has no entry")), "{warnings:?}");
    assert_eq!(store.topic("later").unwrap().partition(0).unwrap().end_offset(), 1);
}

#[test]
fn a_lost_segment_that_the_manifest_lacks_is_not_taken_for_compacted() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let (store, partition) = open(disk.clone(), small_segments().compacted(true));
        let append =
            |key: u8| partition.append(Record::new(vec![0; 600_000]).key([key])).unwrap().wait().unwrap();
        append(0);
        store.flush_to_segments().unwrap();
        let earlier = read(&disk, MANIFEST);
        assert_eq!([append(1), append(2)], [1, 2]);

        let disk = Arc::new(disk.after(Loss::Nothing));
        disk.names().write(MANIFEST.as_ref(), &earlier, true).unwrap();
        assert!(disk.names().remove("/data/t-0/00000000000000000001.log".as_ref()).unwrap());

        let error = reopen(&disk).topic("t").unwrap_err().to_string();
        assert!(error.contains("offsets 1 to 1 are lost"), "{error}");

        let store = builder(disk).self_repair(true).open("/data").unwrap();
        assert_eq!(offsets(&store), [0, 2]);
        assert_eq!(
            Vec::from_iter(store.losses().into_iter().map(|loss| (loss.offsets.start, loss.offsets.end))),
            [(1, 2)]
        );
    });
}

#[test]
fn a_backup_keeps_the_records_of_a_lost_journal() {
    with_fixed_schedule(|| {
        let disk = killed();
        builder(disk.clone()).open_read_only("/data").unwrap().backup("/backup", |_, _| {}).unwrap();
        for file in ["/data/kseg-journal.0", "/data/kseg-journal.1"] {
            disk.names().remove(file.as_ref()).unwrap();
        }

        let store = builder(disk.clone()).self_repair(true).open("/data").unwrap();
        append(&store.topic("t").unwrap().partition(0).unwrap(), 4..5, 1);

        assert_eq!(store.backup("/backup").unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!(offsets(&builder(disk).open("/backup").unwrap()), [0, 1, 2, 3]);
    });
}

#[test]
fn commits_neither_sync_the_manifest_nor_grow_it() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let metered = Arc::new(Metered::new(disk.clone()));
        let (_store, partition) = open(metered.clone(), TopicConfig::new());
        // The first commit creates and claims the journal.
        partition.append(Record::new("")).unwrap().wait().unwrap();
        settle();
        // The manifest has no extension.
        let syncs = || [Call::Flush, Call::SyncFile, Call::Replace].map(|call| metered.calls(call, "").calls);
        let (syncs_before, len_before) = (syncs(), read(&disk, MANIFEST).len());

        for _ in 0..200 {
            partition.append(Record::new("")).unwrap().wait().unwrap();
        }

        assert_eq!(syncs(), syncs_before);
        assert!(read(&disk, MANIFEST).len() < len_before + 1000);
    });
}

#[test]
fn a_changed_checkpoint_or_retention_limit_deletes_nothing() {
    with_fixed_schedule(|| {
        let disk = closed();
        disk.names().write("/data/log-start-offset-checkpoint".as_ref(), b"0\n1\nt 0 3\n", true).unwrap();
        let topics =
            String::from_utf8(read(&disk, "/data/kseg-topics.json")).unwrap().replace("\"-1\"", "\"11\"");
        disk.names().write("/data/kseg-topics.json".as_ref(), topics.as_bytes(), true).unwrap();
        assert_eq!(builder(disk.clone()).open("/data").unwrap_err().kind(), ErrorKind::Corrupt);

        Repair::new(disk.clone()).plan("/data".as_ref()).unwrap().apply().unwrap();
        let store = reopen(&disk);
        store.run_maintenance().unwrap();
        assert_eq!(offsets(&store), [0, 1, 2, 3]);
    });
}

#[test]
fn an_older_copy_of_a_store_removes_no_topic_from_the_backup() {
    with_fixed_schedule(|| {
        let disk = closed();
        let store = reopen(&disk);
        store.backup("/older").unwrap();
        store.topic("new").and_then(|_| store.backup("/backup")).unwrap();

        let error = builder(disk.clone()).open("/older").unwrap().backup("/backup").unwrap_err();
        assert!(error.to_string().contains("it has a topic new that the store lacks"), "{error}");

        store.delete_topic("new").unwrap();
        assert_eq!(store.backup("/backup").unwrap().removed_topics, ["new"]);
    });
}

#[test]
fn a_writer_that_ignores_the_manifest_causes_no_alarm() {
    with_fixed_schedule(|| {
        for closes in [true, false] {
            let mut disk = closed();
            let stale = [MANIFEST, "/data/kseg-journal.0", "/data/kseg-journal.1"]
                .map(|path| (path, read(&disk, path)));
            let store = reopen(&disk);
            store.topic_with("t", small_segments().compacted(true)).unwrap();
            store.delete_topic("other").and_then(|()| store.run_maintenance()).unwrap();
            let kept = offsets(&store);
            assert!(kept.len() < 4);
            if closes {
                store.close().unwrap();
            }
            disk = Arc::new(disk.after(Loss::Nothing));
            ignore_manifest(&*disk, "/data");
            for (path, bytes) in &stale {
                disk.names().write(path.as_ref(), bytes, true).unwrap();
            }

            let store = reopen(&disk);
            assert_eq!((offsets(&store), store.recovery().to_string()), (kept, String::new()));
            assert_eq!(store.backup("/backup").unwrap().removed_topics, ["other"]);
        }
    });
}

#[test]
fn trimming_and_truncating_cause_no_alarm() {
    with_fixed_schedule(|| {
        for updates_manifest in [true, false] {
            let disk = closed();
            let stale = read(&disk, MANIFEST);
            let mut trim = Trim::new(disk.clone());
            trim.before_offset = Some(Offset::new(1));
            trim.plan("/data/t-0".as_ref()).unwrap().apply().unwrap();
            if !updates_manifest {
                // An earlier release left only the leader epochs as evidence.
                disk.names()
                    .write("/data/t-0/leader-epoch-checkpoint".as_ref(), b"0\n1\n0 1\n", true)
                    .unwrap();
                disk.names().write(MANIFEST.as_ref(), &stale, true).unwrap();
            }
            assert!(is_healthy(&disk));

            let dir = LogDir::open_replica("/data", LogDirOptions::new(disk.clone())).unwrap();
            dir.truncate_to(&TopicPartition::new("t", 0), Offset::new(2)).unwrap();
            assert_eq!(offsets(&reopen(&Arc::new(disk.after(Loss::Everything)))), [1]);
        }
    });
}

#[test]
fn a_newer_format_version_is_refused_without_a_change() {
    with_fixed_schedule(|| {
        let disk = killed();
        let mut header = b"ksegmnfs\0\0\0\x06".to_vec();
        header.extend(crc32c_append(0, &header).to_be_bytes());
        disk.names().write(MANIFEST.as_ref(), &header, true).unwrap();
        let listing = || format!("{:?}", disk.names().list("/data".as_ref()));
        let before = listing();

        for error in [
            builder(disk.clone()).self_repair(true).open("/data").unwrap_err().to_string(),
            builder(disk.clone()).open_read_only("/data").unwrap_err().to_string(),
            LogDir::open_replica("/data", LogDirOptions::new(disk.clone())).unwrap_err().to_string(),
            Repair::new(disk.clone()).plan("/data".as_ref()).unwrap_err().to_string(),
        ] {
            assert!(error.contains("format version 6"), "{error}");
        }
        assert_eq!(listing(), before);
    });
}

#[test]
fn journalled_records_survive_the_replacement_of_their_folder() {
    with_fixed_schedule(|| {
        let disk = killed();
        disk.names().remove(FIRST.as_ref()).unwrap();
        reopen(&disk).close().unwrap();
        disk.names().remove_dir_all("/data/t-0".as_ref()).unwrap();
        disk.names().rename("/backup/t-0".as_ref(), "/data/t-0".as_ref()).unwrap();
        assert_eq!(offsets(&reopen(&Arc::new(disk.after(Loss::Nothing)))), [0, 1, 2, 3]);

        for entry in disk.names().list("/data".as_ref()).unwrap() {
            if entry.name.to_str().unwrap().contains("pending") {
                disk.names().remove(&Path::new("/data").join(entry.name)).unwrap();
            }
        }
        let error = reopen(&disk).topic("t").unwrap_err();
        assert!(error.to_string().contains("offsets 3 to 3 are lost"), "{error}");

        let store = builder(disk).self_repair(true).open("/data").unwrap();
        append(&store.topic("t").unwrap().partition(0).unwrap(), 4..5, 1);
    });
}

fn remove_first_segment(disk: &PowerLoss, root: &str) {
    for extension in ["log", "index", "timeindex"] {
        disk.names().remove(format!("{root}/t-0/{:020}.{extension}", 0).as_ref()).unwrap();
    }
}

#[test]
fn an_accepted_loss_explains_the_offsets_after_the_first_epoch() {
    with_fixed_schedule(|| {
        let disk = closed();
        remove_first_segment(&disk, "/data");
        let store = builder(disk.clone()).self_repair(true).open("/data").unwrap();
        assert_eq!(offsets(&store), [1, 2, 3]);
        store.close().unwrap();

        // The replay of a deletion inside the loss can leave the epochs there.
        disk.names().write("/data/t-0/leader-epoch-checkpoint".as_ref(), b"0\n1\n0 0\n", true).unwrap();
        let report = Verifier::new(&*disk).directory("/data".as_ref()).unwrap();
        assert!(report.findings.iter().all(|finding| finding.problem != Problem::OffsetGap), "{report:?}");
    });
}

#[test]
fn a_reported_loss_outlasts_another_writer() {
    with_fixed_schedule(|| {
        let disk = closed();
        remove_first_segment(&disk, "/data");
        reopen(&disk).close().unwrap();
        ignore_manifest(&*disk, "/data");

        assert!(!is_healthy(&disk));
        assert_eq!(reopen(&disk).topic("t").unwrap_err().kind(), ErrorKind::Corrupt);
    });
}

#[test]
fn a_backup_notices_its_own_lost_segment() {
    with_fixed_schedule(|| {
        let disk = closed();
        remove_first_segment(&disk, "/backup");
        let open_topic = || builder(disk.clone()).open("/backup").unwrap().topic("t").map(drop);
        assert_eq!(open_topic().unwrap_err().kind(), ErrorKind::Corrupt);

        reopen(&disk).backup("/backup").unwrap();
        open_topic().unwrap();
    });
}

#[test]
fn a_backup_continues_once_an_accepted_loss_is_undone() {
    with_fixed_schedule(|| {
        let disk = closed();
        disk.names().rename(FIRST.as_ref(), "/aside".as_ref()).unwrap();
        builder(disk.clone()).self_repair(true).open("/data").unwrap().close().unwrap();
        disk.names().rename("/aside".as_ref(), FIRST.as_ref()).unwrap();

        reopen(&disk).backup("/backup").unwrap();
        assert_eq!(offsets(&builder(disk).open("/backup").unwrap()), [0, 1, 2, 3]);
    });
}

#[test]
fn an_interrupted_retention_of_another_writer_is_not_a_loss() {
    with_fixed_schedule(|| {
        let disk = closed();
        let store = reopen(&disk);
        store.topic_with("t", small_segments().retention_bytes(1 << 30)).unwrap();
        let disk = Arc::new(disk.after(Loss::Nothing));
        visit(&*disk, "/data");
        disk.names().remove(FIRST.as_ref()).unwrap();

        assert_eq!(offsets(&reopen(&disk)), [1, 2, 3]);
    });
}

#[test]
fn retention_without_space_for_the_manifest_causes_no_alarm() {
    with_fixed_schedule(|| {
        let disk = closed();
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let (store, _) = open(faulty.clone(), small_segments().retention_bytes(1_100_000));
        for call in [Call::Write, Call::WriteFile, Call::Replace] {
            faulty.inject(Fault::on(call).always().error(Fault::ENOSPC));
        }
        store.run_maintenance().unwrap();
        assert!(disk.names().stat("/data/kseg-manifest.outdated".as_ref()).unwrap().is_some());

        assert_eq!(offsets(&reopen(&Arc::new(disk.after(Loss::Everything)))), [1, 2, 3]);
    });
}

/// Returns a killed store with enough topics to log their changes. Only that log has the long retention of `t`.
fn killed_with_logged_changes() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let (store, partition) = open(disk.clone(), TopicConfig::new());
    append(&partition, 0..3, 1);
    for index in 0..70 {
        store.topic(&format!("idle{index}")).unwrap();
    }
    store.topic_with("t", TopicConfig::new().set("retention.ms", 1000)).unwrap();
    store.close().unwrap();

    let store = reopen(&disk);
    store.topic_with("t", TopicConfig::new().set("retention.ms", -1)).unwrap();
    Arc::new(disk.after(Loss::Nothing))
}

#[test]
fn lost_changes_of_topics_are_reported_and_restored() {
    let disk = killed_with_logged_changes();
    assert!(disk.names().remove("/data/kseg-topics.changes".as_ref()).unwrap());

    let opened = builder(disk.clone()).open("/data").map(drop);
    let copied =
        builder(disk.clone()).open_read_only("/data").unwrap().backup("/backup", |_, _| {}).map(drop);
    for error in [opened, copied].map(Result::unwrap_err) {
        assert!(error.to_string().contains("the entry of topic t is missing"), "{error}");
    }
    assert!(!is_healthy(&disk));

    Repair::new(disk.clone()).plan("/data".as_ref()).unwrap().apply().unwrap();
    let store = reopen(&disk);
    store.run_maintenance().unwrap();
    assert_eq!(offsets(&store), [0, 1, 2]);
}

#[test]
fn a_store_without_its_saved_defaults_keeps_records_forever() {
    with_fixed_schedule(|| {
        let disk = closed();
        let saved = read(&disk, "/data/kseg-config.json");
        disk.names().remove("/data/kseg-config.json".as_ref()).unwrap();
        builder(disk.clone()).open_read_only("/data").unwrap().backup("/copy", |_, _| {}).unwrap();

        for root in ["/data", "/copy"] {
            let resolver = ConfigResolver::read(&*disk, root.as_ref(), &ConfigSources::default()).unwrap();
            assert_eq!(resolver.topic("from-a-tool").effective().retention_ms, -1, "{root}");
        }

        reopen(&disk).close().unwrap();
        assert_eq!(read(&disk, "/data/kseg-config.json"), saved);
    });
}

#[test]
fn a_log_reader_fails_at_a_lost_end() {
    with_fixed_schedule(|| {
        let disk = closed();
        let active = "/data/t-0/00000000000000000002.log";
        let bytes = read(&disk, active);
        let first_batch = Batches::new(&bytes).next().unwrap().unwrap();
        disk.names().write(active.as_ref(), first_batch.as_bytes(), true).unwrap();

        let mut reader = Log::open_read_only("/data/t-0".as_ref(), disk).unwrap();
        while reader.next_event().unwrap().is_some() {}
        let error = reader.check_tail().unwrap_err();
        assert!(error.to_string().contains("offsets 3 to 3 are lost"), "{error}");
    });
}
