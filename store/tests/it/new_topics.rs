//! Topics whose creation only the journal has.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Overlay, PowerLoss};
use kseg_log::LogDirOptions;
use kseg_log::internal::store::open_preview;
use kseg_repair::{Problem, Repair, Severity, StepKind, Verifier};
use kseg_store::{ErrorKind, Record, Result, Store, TopicConfig};

use crate::topics::{append, builder, first, offsets};

fn open(disk: &Arc<PowerLoss>) -> Store {
    builder(disk.clone()).open("/data").unwrap()
}

/// Returns an open store that has just created `empty`, and `new` with two partitions and a record in the first.
fn with_new_topics() -> (Arc<PowerLoss>, Store) {
    let disk = Arc::new(PowerLoss::new());
    let store = open(&disk);
    store.topic("old").unwrap();
    store.close().unwrap();

    let store = open(&disk);
    let partition = first(&store, "new", TopicConfig::new().partitions(2).set("retention.bytes", 1 << 30));
    partition.append(Record::new("value")).unwrap().wait().unwrap();
    store.topic("empty").unwrap();
    (disk, store)
}

fn crashes(disk: &PowerLoss) -> impl Iterator<Item = (Loss, Arc<PowerLoss>)> {
    let losses = [Loss::Nothing, Loss::Everything].into_iter().chain((0..40).map(Loss::Random));
    losses.map(|loss| (loss, Arc::new(disk.after(loss))))
}

fn assert_whole(store: &Store, loss: Loss) {
    assert_eq!(store.topics(), ["empty", "new", "old"], "{loss:?}");
    let topic = store.topic("new").unwrap();
    assert_eq!(topic.kafka_config()["retention.bytes"], (1 << 30).to_string(), "{loss:?}");
    assert_eq!(Vec::from_iter(topic.partitions().iter().map(offsets)), [vec![0], vec![]], "{loss:?}");
}

#[test]
fn a_new_topic_survives_the_loss_of_its_folders() {
    let (disk, _store) = with_new_topics();
    assert!(disk.after(Loss::Everything).names().stat("/data/new-0".as_ref()).unwrap().is_none());

    for (loss, disk) in crashes(&disk) {
        let store = open(&disk);
        assert_whole(&store, loss);
        assert_eq!(store.recovery().warnings, [""; 0], "{loss:?}");
        assert_whole(&open(&Arc::new(disk.after(Loss::Everything))), loss);
    }
}

#[test]
fn a_reader_finds_the_records_of_a_new_topic_or_asks_for_a_replay() {
    let (disk, _store) = with_new_topics();
    for (loss, disk) in crashes(&disk) {
        let store = builder(disk).open_read_only("/data").unwrap();
        let mut topics = store.topics().unwrap();
        let has_empty = topics.extract_if(.., |topic| topic == "empty").count() > 0;
        assert_eq!(topics, ["new", "old"], "{loss:?}");
        assert!(has_empty || loss != Loss::Nothing);

        for (topic, index, expected) in
            [("new", 0, 1), ("new", 1, 0), ("empty", 0, 0)].into_iter().take(2 + usize::from(has_empty))
        {
            let partition = store.topic(topic).unwrap().partition(index).unwrap();
            match partition.read_all().and_then(|records| records.collect::<Result<Vec<_>>>()) {
                Ok(records) => assert_eq!(records.len(), expected, "{loss:?}"),
                Err(error) => {
                    assert!(
                        loss != Loss::Nothing && error.to_string().contains("only in the journal"),
                        "{loss:?}: {error}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_backup_has_the_records_of_a_topic_without_a_folder() {
    let (disk, _store) = with_new_topics();
    for (loss, disk) in crashes(&disk) {
        builder(disk.clone()).open_read_only("/data").unwrap().backup("/backup", |_, _| {}).unwrap();
        assert_whole(&builder(disk).open("/backup").unwrap(), loss);
    }
}

#[test]
fn the_tools_take_a_missing_new_folder_for_no_damage() {
    let (disk, _store) = with_new_topics();
    for (loss, disk) in crashes(&disk) {
        let mut findings = Verifier::new(&*disk).directory(Path::new("/data")).unwrap().findings;
        findings.retain(|finding| {
            finding.severity == Severity::Error && finding.problem != Problem::ReplayNeeded
        });
        assert_eq!(findings, [], "{loss:?}");

        let mut plan = Repair::new(disk.clone()).plan("/data".as_ref()).unwrap();
        assert!(plan.steps().iter().all(|step| step.kind != StepKind::Lost), "{loss:?}: {:?}", plan.steps());
        plan.apply().unwrap();
        drop(plan);
        assert!(Verifier::new(&*disk).directory(Path::new("/data")).unwrap().is_healthy(), "{loss:?}");

        let store = open(&disk);
        assert_whole(&store, loss);
        assert_eq!(store.recovery().warnings, [""; 0], "{loss:?}");
    }
}

#[test]
fn a_checkpoint_makes_the_folders_durable_before_it_frees_the_frames() {
    let (disk, store) = with_new_topics();
    store.flush_to_segments().unwrap();

    for (loss, disk) in crashes(&disk) {
        for path in ["/data/new-0", "/data/new-1", "/data/empty-0"] {
            let id = disk.names().read(&Path::new(path).join("partition.metadata"), 100).unwrap();
            assert_eq!(id.map(|id| id.len()), Some(43), "{path} after {loss:?}");
        }
        assert_whole(&open(&disk), loss);
    }
}

#[test]
fn a_new_topic_leaves_whatever_has_the_name_of_a_partition() {
    let (disk, store) = with_new_topics();
    let names = disk.names();
    names.create_dir_all("/data/copied-1".as_ref()).unwrap();
    names.write("/data/copied-1/00000000000000000000.log".as_ref(), b"records", true).unwrap();
    names.write("/data/file-0".as_ref(), b"text", true).unwrap();

    for (topic, path) in [("copied", "/data/copied-1"), ("file", "/data/file-0")] {
        let error = store.topic_with(topic, TopicConfig::new().partitions(2)).unwrap_err().to_string();
        assert!(error.contains(path), "{error}");
    }
    let kept = names.read("/data/copied-1/00000000000000000000.log".as_ref(), 100).unwrap();
    assert_eq!(kept.unwrap(), b"records");

    names.remove_dir_all("/data/copied-1".as_ref()).unwrap();
    store.close().unwrap();
    assert_whole(&open(&disk), Loss::Nothing);
}

#[test]
fn a_creation_succeeds_after_one_that_could_not_be_undone() {
    let faulty = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let store = builder(faulty.clone()).open("/data").unwrap();
    store.topic("old").unwrap();
    let config = || TopicConfig::new().partitions(2);

    faulty.inject(Fault::on(Call::WriteFile).nth(3).always().error(Fault::EMFILE));
    faulty.inject(Fault::on(Call::SyncDir).always().error(Fault::EMFILE));
    assert_eq!(store.topic_with("new", config()).unwrap_err().kind(), ErrorKind::ProcessLimit);
    faulty.clear();

    let partition = first(&store, "new", config());
    partition.append(Record::new("value")).unwrap().wait().unwrap();
    assert_eq!(offsets(&partition), [0]);
}

#[test]
fn a_repair_gives_an_id_to_a_new_topic_that_has_lost_its_entry() {
    let (disk, store) = with_new_topics();
    let partition = first(&store, "large", TopicConfig::new());
    partition.append(Record::new(vec![7; 100_000])).unwrap().wait().unwrap();

    let disk = Arc::new(disk.after(Loss::Nothing));
    disk.names().write("/data/large-0/partition.metadata".as_ref(), b"", true).unwrap();
    for name in ["kseg-journal.0", "kseg-journal.1", "kseg-manifest"] {
        assert!(disk.names().remove(&Path::new("/data").join(name)).unwrap());
    }

    // A transaction needs the id.
    let store = builder(disk).self_repair(true).open("/data").unwrap();
    assert_eq!(store.recovery().lost_settings, ["empty", "large", "new"]);
    let partition = first(&store, "large", TopicConfig::new());
    let mut transaction = store.transaction();
    transaction.append(&partition, Record::new("value")).unwrap();
    transaction.commit().unwrap().wait().unwrap();
    assert_eq!(offsets(&partition), [0, 1]);
}

#[test]
fn an_interrupted_repair_still_reports_the_lost_settings() {
    let (disk, _store) = with_new_topics();
    let damaged = disk.after(Loss::Nothing);
    for name in ["kseg-journal.0", "kseg-journal.1", "kseg-manifest"] {
        assert!(damaged.names().remove(&Path::new("/data").join(name)).unwrap());
    }

    let disk = Arc::new(damaged);
    let states = Arc::new(Mutex::new(Vec::new()));
    let (watched, seen) = (disk.clone(), states.clone());
    let faulty = Faulty::with_rule(disk, move |call, _, _| {
        if matches!(call, Call::Replace | Call::Rename) {
            seen.lock().unwrap().push(watched.after(Loss::Nothing));
        }
        None
    });
    drop(builder(Arc::new(faulty)).self_repair(true).open("/data").unwrap());

    let states = std::mem::take(&mut *states.lock().unwrap());
    assert!(states.len() > 1);
    for (index, killed) in states.into_iter().enumerate() {
        let store = builder(Arc::new(killed)).self_repair(true).open("/data").unwrap();
        assert_eq!(store.recovery().lost_settings, ["empty", "new"], "kill {index}");
    }
}

#[test]
fn a_topic_id_that_did_not_fit_on_the_disk_is_written_later() {
    let (disk, _store) = with_new_topics();
    let disk = Arc::new(disk.after(Loss::Nothing));
    let id_file = Path::new("/data/empty-0/partition.metadata");
    disk.names().write(id_file, b"", true).unwrap();

    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::WriteFile).under(id_file).always().error(Fault::ENOSPC));
    builder(faulty.clone()).open("/data").unwrap().close().unwrap();
    assert!(faulty.fired() > 0);

    assert_whole(&open(&disk), Loss::Nothing);
    assert_eq!(offsets(&first(&open(&disk), "empty", TopicConfig::new())), [0; 0]);
}

#[test]
fn a_repair_of_a_lost_journal_succeeds_or_reports_the_full_disk() {
    repair_on_a_full_disk(|disk, path| assert!(disk.names().remove(path).unwrap()));
}

#[test]
fn a_repair_of_a_damaged_last_frame_reports_the_full_disk() {
    repair_on_a_full_disk(|disk, path| {
        let mut bytes = disk.names().read(path, u64::MAX).unwrap().unwrap();
        if let Some(at) = bytes.windows(7).rposition(|text| text == b"\"empty\"") {
            bytes[at] ^= 1;
            disk.names().write(path, &bytes, true).unwrap();
        }
    });
}

/// Applies `damage` to both files of the journal, and opens the store while `kseg-topics.json` cannot be written.
fn repair_on_a_full_disk(damage: fn(&dyn Backend, &Path)) {
    let (disk, _store) = with_new_topics();
    let faulty = Arc::new(Faulty::new(Arc::new(disk.after(Loss::Nothing))));
    for name in ["kseg-journal.0", "kseg-journal.1"] {
        damage(&*faulty, &Path::new("/data").join(name));
    }
    let open = || builder(faulty.clone()).self_repair(true).open("/data");

    for (call, name) in [(Call::Replace, "kseg-topics.json"), (Call::WriteFile, "kseg-topics.json.tmp")] {
        faulty.inject(Fault::on(call).under(format!("/data/{name}")).always().error(Fault::ENOSPC));
    }
    let error = open().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::DiskFull, "{error}");

    faulty.clear();
    assert_eq!(open().unwrap().topics(), ["empty", "new", "old"]);
}

/// Returns a backend that runs `event` before its `nth` call, and the number of its calls.
fn interrupted(
    disk: &Arc<PowerLoss>,
    nth: u64,
    event: impl Fn() + Send + Sync + 'static,
) -> (Arc<Faulty>, Arc<AtomicU64>) {
    let calls = Arc::new(AtomicU64::new(0));
    let counted = calls.clone();
    let faulty = Faulty::with_rule(disk.clone(), move |_, _, _| {
        if counted.fetch_add(1, Relaxed) == nth {
            event();
        }
        None
    });
    (Arc::new(faulty), calls)
}

#[test]
fn a_close_replaces_a_manifest_that_is_removed_before_it_is_opened() {
    for nth in 0.. {
        let disk = Arc::new(PowerLoss::new());
        let (damaged, opens) = (disk.clone(), Arc::new(AtomicU64::new(u64::MAX / 2)));
        let counted = opens.clone();
        let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
            if call == Call::Open && path.ends_with("kseg-manifest") && counted.fetch_add(1, Relaxed) == nth {
                damaged.names().remove(path).unwrap();
            }
            None
        });
        let store = builder(Arc::new(faulty)).open("/data").unwrap();
        opens.store(0, Relaxed);

        store.close().unwrap();

        assert_eq!(open(&disk).recovery().warnings, [""; 0]);
        if opens.load(Relaxed) <= nth {
            assert!(nth > 0, "the close opens the manifest");
            break;
        }
    }
}

#[test]
fn a_preview_takes_no_changing_topic_for_that_of_a_broker() {
    let changes: [fn(&Store); 4] = [
        |store| drop(store.topic("later").unwrap()),
        |store| drop(store.topic_with("new", TopicConfig::new().retention_bytes(1 << 20)).unwrap()),
        |store| store.delete_topic("new").unwrap(),
        |store| store.delete_topic("old").unwrap(),
    ];

    let mut failures = Vec::new();
    for (number, change) in changes.into_iter().enumerate() {
        for nth in 0.. {
            let (disk, store) = with_new_topics();
            let (faulty, calls) = interrupted(&disk, nth, move || change(&store));

            let options = LogDirOptions::new(Arc::new(Overlay::new(faulty)));
            let foreign = open_preview("/data".as_ref(), options).and_then(|dir| {
                dir.survey()?;
                Ok(["later", "new", "old"].into_iter().find(|name| dir.is_broker_topic(name)))
            });

            if !matches!(foreign, Ok(None)) {
                failures.push(format!("change {number} at call {nth}: {foreign:?}"));
            }
            if calls.load(Relaxed) <= nth {
                break;
            }
        }
    }
    assert_eq!(failures, [""; 0]);
}

#[test]
fn a_preview_reports_no_damage_while_a_killed_store_restarts() {
    let (disk, _store) = with_new_topics();
    let preview =
        |backend| open_preview("/data".as_ref(), LogDirOptions::new(Arc::new(Overlay::new(backend))));

    // The whole restart happens between two calls of the preview.
    for nth in 0.. {
        let killed = Arc::new(disk.after(Loss::Nothing));
        let (restarting, writer) = (killed.clone(), OnceLock::new());
        let (faulty, calls) = interrupted(&killed, nth, move || {
            let store = writer.get_or_init(|| open(&restarting));
            append(&first(store, "old", TopicConfig::new()), 0);
        });

        preview(faulty).unwrap_or_else(|error| panic!("call {nth} of the preview: {error}"));
        if calls.load(Relaxed) <= nth {
            break;
        }
    }

    // The whole preview happens between two calls of the restart.
    let killed = Arc::new(disk.after(Loss::Nothing));
    let (previewed, errors) = (killed.clone(), Arc::new(Mutex::new(Vec::new())));
    let found = errors.clone();
    let faulty = Faulty::with_rule(killed, move |call, path, _| {
        if let Err(error) = preview(Arc::new(Faulty::new(previewed.clone()))) {
            found.lock().unwrap().push(format!("before {call:?} of {}: {error}", path.display()));
        }
        None
    });
    let _restarted = builder(Arc::new(faulty)).open("/data").unwrap();
    assert_eq!(*errors.lock().unwrap(), [""; 0]);
}

#[test]
fn a_folder_of_positions_without_an_id_does_not_block_transactions() {
    let (disk, _store) = with_new_topics();
    let disk = Arc::new(disk.after(Loss::Nothing));
    disk.names().create_dir_all(Path::new("/data/__kseg_positions-0")).unwrap();

    let store = open(&disk);
    let partition = store.topic("new").unwrap().partition(0).unwrap();
    let mut transaction = store.transaction();
    transaction.append(&partition, Record::new("value")).unwrap();
    transaction.save_position(&partition, "reader", 1).unwrap();
    transaction.commit().unwrap().wait().unwrap();

    let store = open(&Arc::new(disk.after(Loss::Everything)));
    assert_eq!(store.topic("new").unwrap().partition(0).unwrap().position("reader").unwrap(), Some(1));
}

#[test]
fn a_new_topic_that_has_lost_its_only_segment_does_not_start_again() {
    let (disk, _store) = with_new_topics();
    let disk = Arc::new(disk.after(Loss::Nothing));
    let (names, folder) = (disk.names(), Path::new("/data/new-1"));
    // The log had expired up to offset 7 while a full disk had voided the manifest.
    names.write("/data/kseg-manifest".as_ref(), b"", true).unwrap();
    names.remove(&folder.join("00000000000000000000.log")).unwrap();
    names.write(&folder.join("00000000000000000007.index"), b"", true).unwrap();
    names.write(&folder.join("leader-epoch-checkpoint"), b"0\n1\n0 7\n", true).unwrap();

    let store = builder(disk).self_repair(true).open("/data").unwrap();

    assert_eq!(store.topic("new").unwrap().partition(1).unwrap().end_offset(), 7);
}

#[test]
fn a_torn_end_of_the_manifest_does_not_hide_a_lost_journal() {
    let (disk, _store) = with_new_topics();
    let disk = Arc::new(disk.after(Loss::Nothing));
    let (names, path) = (disk.names(), Path::new("/data/kseg-manifest"));
    let mut manifest = names.read(path, u64::MAX).unwrap().unwrap();
    manifest.pop();
    names.write(path, &manifest, true).unwrap();
    for name in ["/data/kseg-journal.0", "/data/kseg-journal.1"] {
        assert!(names.remove(name.as_ref()).unwrap());
    }

    let error = builder(disk).open("/data").unwrap_err();

    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("kseg-journal"), "{error}");
}
