//! Opening, recovery, background errors, idle cost and shutdown.

mod cost;
mod pool;
mod replaced;
mod unwinding;
mod unwritable;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_store::{Durability, Error, Record, Store, TopicConfig};

use crate::examples::in_child;
use crate::topics::{
    append, eventually, first, memory, offsets, open, settle, simulated, with_fixed_schedule,
};
use crate::{real_files, real_store};

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

#[test]
fn open_refuses_a_directory_without_direct_io_and_leaves_nothing() {
    let Ok(dir) = tempfile::tempdir_in("/dev/shm") else {
        return crate::skip::skip("tmpfs", "/dev/shm is missing");
    };
    let wrapped = Arc::new(Metered::new(kseg_io_backends::open("std+direct").unwrap()));

    for builder in [Store::builder().backend("std+direct"), Store::builder().custom_backend(wrapped)] {
        let message = builder.open(dir.path().join("data")).unwrap_err().to_string();
        assert!(message.contains("/data") && message.contains("without +direct"), "{message}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}

#[test]
fn the_last_handle_shuts_down_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let partition = first(&real_store::open(&dir).unwrap(), "t", TopicConfig::new());
    assert!(matches!(real_store::open(&dir), Err(Error::Locked { .. })));
    let _ack = partition.append(Record::new("queued")).unwrap();
    drop(partition);

    let store = real_store::open(&dir).unwrap();
    assert!(store.recovery().clean_shutdown && store.recovery().warnings.is_empty());
    let partition = first(&store, "t", TopicConfig::new());
    assert_eq!(offsets(&partition), [0]);
    store.close().unwrap();
    for result in [
        partition.append(Record::new("")).map(drop),
        partition.save_position("c", 0),
        store.topic("t").map(drop),
        store.delete_topic("t"),
        store.run_maintenance(),
    ] {
        assert!(matches!(result, Err(Error::Closed { .. })), "{result:?}");
    }
    real_store::open(&dir).unwrap();
}

#[test]
fn recovered_records_are_synced_before_they_are_visible() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = open(faulty.clone());
        append(&first(&store, "t", TopicConfig::new().durability(Durability::Buffered)), 0);
        // The process ends without a sync, but the page cache survives.
        faulty.inject(Fault::on_any().always().error(EIO));
        store.close().unwrap_err();
        let survivors =
            || offsets(&first(&open(Arc::new(disk.after(Loss::Everything))), "t", TopicConfig::new()));
        assert_eq!(survivors(), [0; 0]);

        let store = open(disk.clone());
        assert!(!store.recovery().clean_shutdown);
        assert_eq!(offsets(&first(&store, "t", TopicConfig::new())), [0]);
        assert_eq!(survivors(), [0]);
    });
}

#[test]
fn interval_topics_are_synced_without_further_appends() {
    simulated(|| {
        let disk = Arc::new(PowerLoss::new());
        let config = TopicConfig::new().durability(Durability::Interval(Duration::from_millis(50)));
        let partition = first(&open(disk.clone()), "t", config);
        for end in [2, 4] {
            (0..2).for_each(|_| append(&partition, 0));
            env::sleep(Duration::from_millis(150));

            let restarted = open(Arc::new(disk.after(Loss::Everything)));
            assert_eq!(first(&restarted, "t", TopicConfig::new()).end_offset(), end);
        }
    });
}

#[test]
fn foreign_directories_and_invalid_options_are_rejected_without_changes() {
    let dir = tempfile::tempdir().unwrap();
    for builder in [Store::builder().backend("floppy"), Store::builder().maintenance_interval(Duration::ZERO)]
    {
        assert!(matches!(builder.open(&dir), Err(Error::InvalidInput { .. })));
    }
    fs::create_dir(dir.path().join("photos-2024")).unwrap();
    assert!(real_store::open(&dir).unwrap_err().to_string().contains("photos-2024"));
    fs::write(dir.path().join("meta.properties"), "version=1\nnode.id=1\ncluster.id=c\n").unwrap();
    assert!(real_store::open(&dir).unwrap_err().to_string().contains("Kafka broker"));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
    assert_eq!(fs::read_dir(dir.path().join("photos-2024")).unwrap().count(), 0);
}

#[test]
fn background_errors_reach_the_caller() {
    simulated(|| {
        let expiring = TopicConfig::new().retention_bytes(0).set("file.delete.delay.ms", 0);
        for (fault, config, expected) in [
            (
                Fault::on_any().under("/data/recovery-point-offset-checkpoint"),
                TopicConfig::new(),
                "checkpoint",
            ),
            (Fault::on(Call::Write).role("cleaned"), TopicConfig::new().compacted(true), ".cleaned"),
            (Fault::on(Call::Remove).role("deleted"), expiring, ".deleted"),
        ] {
            let faulty = Arc::new(Faulty::new(memory()));
            let builder = Store::builder().custom_backend(faulty.clone());
            let store = builder.maintenance_interval(Duration::from_millis(2)).open("/data").unwrap();
            faulty.inject(fault.always().error(ENOSPC));
            append(&first(&store, "t", config), 1);
            eventually(|| {
                store.take_background_errors().iter().any(|error| error.to_string().contains(expected))
            });
        }
    });
}

#[test]
fn close_returns_background_and_shutdown_errors() {
    simulated(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let builder = Store::builder().custom_backend(faulty.clone());
        let store = builder.maintenance_interval(Duration::from_millis(2)).open("/data").unwrap();
        faulty.inject(Fault::on_any().under("/data/recovery-point-offset-checkpoint").error(ENOSPC));
        let partition = first(&store, "t", TopicConfig::new().durability(Durability::Buffered));
        append(&partition, 0);
        eventually(|| faulty.fired() == 1);
        faulty.inject(Fault::on(Call::Flush).role("log").always().error(EIO));
        // Maintenance may have synced the first record.
        drop(partition.append(kseg_store::Record::new("unsynced")));
        let message = store.close().unwrap_err().to_string();
        assert!(
            message.contains("recovery-point-offset-checkpoint") && message.contains("0.log"),
            "{message}"
        );
        assert_eq!(store.close().unwrap_err().to_string(), message);
    });
}

#[test]
fn idle_maintenance_only_checks_that_the_copy_of_positions_exists() {
    with_fixed_schedule(|| {
        let metered = Arc::new(Metered::new(memory()));
        let store = open(metered.clone());
        let partition = first(&store, "t", TopicConfig::new().compacted(true));
        append(&partition, 0);
        partition.save_position("c", 1).unwrap();
        // The second run finds the partitions idle and closes their files.
        (0..2).for_each(|_| store.run_maintenance().unwrap());
        settle();
        metered.reset();
        store.run_maintenance().unwrap();
        assert_eq!(
            (metered.total(), metered.calls(Call::Stat, "copy").calls),
            (1, 1),
            "{:?}",
            metered.tallies()
        );
    });
}

#[test]
fn compaction_releases_its_memory() {
    in_child("lifecycle::compaction_releases_its_memory", tempfile::tempdir().unwrap().path(), || {
        let store = real_store::builder().maintenance_interval(Duration::MAX).open("data").unwrap();
        // This many keys need a 24 MiB map. glibc tends to keep such a block the second time it is freed.
        for name in ["a", "b"] {
            let partition = first(&store, name, TopicConfig::new().compacted(true));
            for key in (0..200_000_u32).chain([0]) {
                drop(partition.append(Record::new("").key(key.to_be_bytes())).unwrap());
            }
            partition.flush().unwrap();
            store.run_maintenance().unwrap();
            assert!(partition.get(0).unwrap().is_none());
        }
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let kib: u64 =
            status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
        let buffers = if real_files::queues_writes() { 8 << 10 } else { 0 };
        assert!(kib < (10 << 10) + buffers, "{kib} KiB");
    });
}

/// Writes three records and a position, then flips a bit in byte `at` of `partition`.
fn corrupt_store(partition: &str, at: usize) -> (tempfile::TempDir, std::path::PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let records = first(&real_store::builder().batch_size(1).open(&dir).unwrap(), "t", TopicConfig::new());
    (0..3).for_each(|_| append(&records, 0));
    records.save_position("c", 1).unwrap();
    drop(records);
    let file = dir.path().join(partition).join("00000000000000000000.log");
    let mut bytes = fs::read(&file).unwrap();
    bytes[at] ^= 1;
    fs::write(&file, bytes).unwrap();
    (dir, file)
}

#[test]
fn old_damage_does_not_truncate_later_records_after_a_crash() {
    // The first record, and the base offset of its batch.
    for at in [65, 5] {
        let (dir, file) = corrupt_store("t-0", at);
        crate::shutdown::forget_close(&kseg_io_backends::StdBackend::new(), &dir);
        let before = fs::read(&file).unwrap();
        for _ in 0..2 {
            let error = format!("{:?}", real_store::open(&dir).unwrap_err());
            assert!(error.contains("durable records are corrupt at position 0 (offset 0)"), "{error}");
            assert_eq!(fs::read(&file).unwrap(), before);
        }
    }
}

#[test]
fn corrupt_positions_leave_the_topics_usable() {
    let (dir, _) = corrupt_store("__kseg_positions-0", 65);
    fs::remove_file(dir.path().join("kseg-positions.copy")).unwrap();
    let store = real_store::open(&dir).unwrap();
    assert!(store.recovery().to_string().contains("cannot read the consumer positions"));
    let partition = first(&store, "t", TopicConfig::new());
    assert_eq!(offsets(&partition), [0, 1, 2]);
    assert!(partition.position("c").is_err());
}

#[test]
fn paths_are_absolute_and_stores_do_not_nest() {
    let builder = Store::builder().custom_backend(memory());
    let store = builder.clone().open("data").unwrap();
    assert_eq!(store.path(), std::env::current_dir().unwrap().join("data"));
    store.topic("t").unwrap();
    assert!(builder.open("data/sub-1").unwrap_err().to_string().contains("inside another store"));
}

#[test]
fn auto_probes_only_the_directory_that_it_writes_to() {
    let name = "lifecycle::auto_probes_only_the_directory_that_it_writes_to";
    in_child(name, tempfile::tempdir().unwrap().path(), || {
        let (cwd, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::env::set_current_dir(&cwd).unwrap();
        let is_probed = |dir: &std::path::Path, call: &dyn Fn()| {
            fs::File::open(dir).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            call();
            dir.metadata().unwrap().modified().unwrap() != std::time::UNIX_EPOCH
        };
        let auto = || Store::builder().backend("auto");
        let read = || drop(auto().open_read_only(&data).unwrap());
        assert!(!is_probed(cwd.path(), &|| drop(auto().open(&data).unwrap().topic("t").unwrap())));
        assert!(!is_probed(cwd.path(), &read) && !is_probed(data.path(), &read));
        assert!(!is_probed(data.path(), &|| drop(auto().open(data.path().join("nested")).unwrap_err())));
    });
}
