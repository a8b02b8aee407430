//! A partition is its id, not its name: nothing passes to another partition through a name or a copied folder.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Call, Loss, Moment, PowerLoss, Watched};
use kseg_log::{BatchWriter, LogDir, LogDirOptions, Offset, TopicPartition};
use kseg_repair::{Problem, Repair, StepKind, Verifier};
use kseg_store::{Error, ErrorKind, Partition, Record, Store, TopicConfig};

use crate::sample::size;
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{builder, eventually, first, memory, offsets, open, with_fixed_schedule};

fn filled(store: &Store, topic: &str, count: usize) -> Partition {
    let partition = first(store, topic, TopicConfig::new());
    partition.append_all((0..count).map(|_| Record::new("value"))).unwrap().wait().unwrap();
    partition
}

fn copy_folder(backend: &dyn Backend, from: &str, to: &str) {
    let (names, from, to) = (backend.names(), Path::new(from), Path::new(to));
    names.create_dir_all(to).unwrap();
    for entry in names.list(from).unwrap() {
        let bytes = names.read(&from.join(&entry.name), 1 << 30).unwrap().unwrap();
        names.write(&to.join(&entry.name), &bytes, true).unwrap();
    }
}

#[track_caller]
fn assert_names_both_folders(error: &Error) {
    let text = error.to_string();
    assert!(text.contains("/data/orders-0") && text.contains("/data/old-0"), "{text}");
    assert_eq!(error.kind(), ErrorKind::Corrupt);
}

#[test]
fn a_delayed_delete_before_never_reaches_a_new_topic_of_that_name() {
    with_fixed_schedule(|| {
        let (inner, has_started) = (memory(), Arc::new(AtomicBool::new(false)));
        let started = has_started.clone();
        let store = open(Arc::new(Watched::new(inner.clone(), move |moment, call, path| {
            if (moment, call) == (Moment::Before, Call::WriteFile) && path.ends_with("kseg-log-start") {
                started.store(true, Ordering::SeqCst);
                // The test's thread continues until it has to wait for this write.
                env::sleep(Duration::from_secs(1));
            }
        })));
        let count = size(100, 1000);
        let (old, other) = (filled(&store, "queue", count), filled(&store, "other", 1));
        let deleting = env::spawn("deleter", move || old.delete_before(count as u64)).unwrap();
        eventually(|| has_started.load(Ordering::SeqCst));
        store.delete_topic("queue").unwrap();
        filled(&store, "queue", count / 2);
        assert!(matches!(deleting.join().unwrap(), Ok(()) | Err(Error::Closed { .. })));
        other.append(Record::new("still online")).unwrap().wait().unwrap();
        store.close().unwrap();
        assert_eq!(
            offsets(&first(&open(inner), "queue", TopicConfig::new())),
            Vec::from_iter(0..count as u64 / 2)
        );
    });
}

#[test]
fn a_deleted_log_cannot_access_the_folder_of_its_successor() {
    let (backend, id) = (memory(), TopicPartition::new("t", 0));
    let dir = LogDir::open_replica("/data", LogDirOptions::new(backend.clone())).unwrap();
    let old = dir.get_or_create(&id, None).unwrap();
    dir.delete(&id).unwrap();
    let file = dir.get_or_create(&id, None).unwrap().dir().join("leader-epoch-checkpoint");
    let names = old.backend().names();
    for result in
        [names.write(&file, b"x", true), names.remove(&file).map(drop), names.read(&file, 99).map(drop)]
    {
        assert!(matches!(result.unwrap_err().into(), kseg_log::Error::Closed { .. }));
    }
    assert_eq!((backend.names().read(&file, 99).unwrap(), dir.offline()), (Some(Vec::new()), None));
}

#[test]
fn a_new_partition_does_not_inherit_a_high_watermark() {
    let (disk, id) = (Arc::new(PowerLoss::new()), TopicPartition::new("t", 0));
    let dir = LogDir::open_replica("/data", LogDirOptions::new(disk.clone())).unwrap();
    let write = || {
        let log = dir.get_or_create(&id, None).unwrap();
        BatchWriter::new(log.clone(), Default::default()).append(None, None, Some(b"v"), &[]).unwrap();
        log.flush(false).unwrap();
        log
    };
    write().advance_high_watermark(Offset::new(1));
    dir.checkpoint().unwrap();
    dir.delete(&id).unwrap();
    write();
    let dir = LogDir::open_replica("/data", LogDirOptions::new(Arc::new(disk.after(Loss::Nothing)))).unwrap();
    let log = dir.get(&id).unwrap().unwrap();
    assert_eq!((log.log_end_offset().get(), log.high_watermark().get()), (1, 0));
}

#[test]
fn a_kill_while_a_topic_is_created_again_leaves_no_old_offsets() {
    sweep(0.., 1, |calls| {
        let disk = Arc::new(simulated_disk());
        let store = open(disk.clone());
        filled(&store, "t", 100).delete_before(60).unwrap();
        store.run_maintenance().unwrap();
        store.delete_topic("t").unwrap();
        disk.cut_at(disk.calls() + calls);
        if store.topic("t").is_ok() {
            assert!(calls > 5);
            return false;
        }
        let killed = builder(Arc::new(disk.after(Loss::Nothing)));
        killed.clone().open_read_only("/data").unwrap().backup("/backup", |_, _| {}).unwrap();
        assert_eq!(
            first(&killed.open("/data").unwrap(), "t", TopicConfig::new()).end_offset(),
            0,
            "call {calls}"
        );
        true
    });
}

#[test]
fn a_copied_or_renamed_folder_is_refused_until_that_is_undone() {
    for renamed in [false, true] {
        let backend = memory();
        drop(filled(&open(backend.clone()), "orders", 10));
        copy_folder(&*backend, "/data/orders-0", "/data/old-0");
        if renamed {
            backend.names().remove_dir_all("/data/orders-0".as_ref()).unwrap();
        }
        assert_names_both_folders(&builder(backend.clone()).open("/data").unwrap_err());
        let source = builder(backend.clone()).open_read_only("/data").unwrap();
        assert_names_both_folders(&source.backup("/backup", |_, _| {}).unwrap_err());
        let findings = Verifier::new(&*backend).directory("/data".as_ref()).unwrap().findings;
        assert!(findings.iter().any(|finding| finding.problem == Problem::TopicId));
        let plan = Repair::new(backend.clone()).plan("/data".as_ref()).unwrap();
        assert!(plan.steps().iter().any(|step| step.kind == StepKind::Refused));
        drop(plan);
        let to = if renamed { "/data/orders-0" } else { "/old-0" };
        backend.names().rename("/data/old-0".as_ref(), to.as_ref()).unwrap();
        let store = open(backend);
        assert!(store.recovery().clean_shutdown && store.recovery().warnings.is_empty());
        assert_eq!(offsets(&first(&store, "orders", TopicConfig::new())), Vec::from_iter(0..10));
    }
}

#[test]
fn a_folder_copied_while_the_store_is_open_takes_no_journalled_records() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        let orders = filled(&store, "orders", 10);
        copy_folder(&*disk, "/data/orders-0", "/data/old-0");
        ["/data", "/data/old-0"].iter().for_each(|dir| disk.names().sync_dir(dir.as_ref()).unwrap());
        assert_names_both_folders(&store.topic("old").unwrap_err());
        for _ in 0..50 {
            let mut transaction = store.transaction();
            transaction.append(&orders, Record::new("value")).unwrap();
            transaction.commit().unwrap().wait().unwrap();
        }
        let found = Arc::new(disk.after(Loss::Everything));
        assert_names_both_folders(&builder(found.clone()).open("/data").unwrap_err());
        found.names().rename("/data/old-0".as_ref(), "/old-0".as_ref()).unwrap();
        assert_eq!(offsets(&first(&open(found), "orders", TopicConfig::new())), Vec::from_iter(0..60));
    });
}

#[test]
fn a_folder_beyond_the_partition_count_is_reported() {
    let backend = memory();
    drop(filled(&open(backend.clone()), "orders", 10));
    copy_folder(&*backend, "/data/orders-0", "/data/orders-20250101");
    let error =
        builder(backend.clone()).open_read_only("/data").unwrap().backup("/backup", |_, _| {}).unwrap_err();
    assert!(
        error.to_string().starts_with("/data/orders-20250101: the topic has fewer partitions"),
        "{error}"
    );
    assert!(
        open(backend).recovery().to_string().starts_with("orders-20250101: the topic has fewer partitions")
    );
}

#[test]
fn journalled_records_of_a_missing_folder_are_never_dropped_silently() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        let mut transaction = store.transaction();
        for topic in ["x", "y"] {
            transaction.append(&first(&store, topic, TopicConfig::new()), Record::new("value")).unwrap();
        }
        transaction.commit().unwrap().wait().unwrap();
        let (found, root) = (Arc::new(disk.after(Loss::Everything)), Path::new("/data"));
        found.names().rename(&root.join("x-0"), "/x-0".as_ref()).unwrap();
        let error = open(Arc::new(found.after(Loss::Nothing))).topic("x").unwrap_err();
        assert!(error.to_string().starts_with("/data/x-0: the folder is missing"), "{error}");
        let findings = Verifier::new(&*found).directory(root).unwrap().findings;
        assert!(
            findings.iter().any(|one| (one.problem, &one.offsets)
                == (Problem::MissingLog, &Some(Offset::ZERO..Offset::new(1))))
        );

        let repaired = Arc::new(found.after(Loss::Nothing));
        let mut plan = Repair::new(repaired.clone()).plan(root).unwrap();
        assert!(plan.steps().iter().any(|step| step.kind == StepKind::Lost && step.path.ends_with("x-0")));
        plan.apply().unwrap();
        drop(plan);
        found.names().rename("/x-0".as_ref(), &root.join("x-0")).unwrap();
        for disk in [repaired, found] {
            let store = open(disk);
            assert_eq!(["x", "y"].map(|topic| first(&store, topic, TopicConfig::new()).end_offset()), [1, 1]);
        }
    });
}

#[test]
fn old_handles_do_not_follow_the_name_to_a_new_topic() {
    let backend = memory();
    let store = open(backend.clone());
    let (input, output, mut transaction) =
        (filled(&store, "in", 3), filled(&store, "out", 1), store.transaction());
    let view = builder(backend).open_read_only("/data").unwrap().topic("in").unwrap().partition(0).unwrap();
    transaction.append(&output, Record::new("result")).unwrap();
    transaction.save_position(&input, "consumer", 3).unwrap();
    store.delete_topic("in").unwrap();
    filled(&store, "in", 5);
    for result in [transaction.commit().map(drop), view.read_from(3).map(drop)] {
        assert!(matches!(&result, Err(Error::Closed { path }) if path.ends_with("in-0")), "{result:?}");
    }
    assert_eq!(output.end_offset(), 1);
}
