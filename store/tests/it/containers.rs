//! A store that came with a container's image. Mounting overlayfs needs root.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Call, Fault, Faulty, Loss};
use kseg_store::{Durability, Partition, Record, Store, StoreBuilder, TopicConfig};

use crate::image::as_image;
use crate::real_files;
use crate::skip::skip;
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{append, builder, first, offsets, open};

/// The number of records of each topic, which fill more than three segments.
const RECORDS: u64 = 35;

/// Returns the selected backend or `default`, without the uncached I/O that overlayfs lacks.
fn backend_or(default: &str) -> String {
    real_files::spec_or(default).replace("+dontcache", "")
}

/// An overlay with the topics `old` and `kept` in its lower layer, and a small ext4 as its upper one.
struct Container(tempfile::TempDir);

impl Container {
    fn start() -> Option<Container> {
        let container = Container(tempfile::tempdir().unwrap());
        let store = Store::open(container.path("lower/store")).unwrap();
        for name in ["old", "kept"] {
            let config = TopicConfig::new().durability(Durability::Buffered).segment_bytes(1 << 20);
            let partition = first(&store, name, config);
            for _ in 0..RECORDS {
                partition.append(Record::new(vec![7; 100_000]).key("key")).unwrap().wait().unwrap();
            }
        }
        store.close().unwrap();

        let output = container.shell(
            "mkdir disk merged && truncate -s 24M image && mkfs.ext4 -q -b 4096 -m 0 image && mount -o loop image disk && \
             mkdir disk/upper disk/work && \
             mount -t overlay -o lowerdir=lower,upperdir=disk/upper,workdir=disk/work,redirect_dir=off overlay merged",
        );
        if !output.status.success() {
            skip("overlayfs", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        Some(container)
    }

    fn shell(&self, script: &str) -> Output {
        Command::new("sh").args(["-c", script]).current_dir(&self.0).output().unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn open(&self) -> Store {
        let builder = Store::builder().backend(&backend_or(StoreBuilder::DEFAULT_BACKEND));
        builder.maintenance_interval(Duration::MAX).open(self.path("merged/store")).unwrap()
    }

    /// Returns the number of segments with records in the upper layer.
    fn copied_segments(&self) -> usize {
        let entries = |dir| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap());
        let files = entries(self.path("disk/upper/store")).flat_map(|folder| entries(folder.path()));
        let segments = files.filter(|file| file.file_name().to_string_lossy().contains(".log"));
        segments.filter(|file| file.metadata().unwrap().len() > 90 << 10).count()
    }

    /// Takes all free space of the upper layer but `spare` bytes.
    fn fill(&self, spare: u64) {
        let mut ballast = File::create(self.path("disk/ballast")).unwrap();
        for _ in 0..2 {
            while ballast.write_all(&[1; 4096]).is_ok() {}
            ballast.sync_all().unwrap();
        }
        ballast.set_len(ballast.metadata().unwrap().len() - spare).unwrap();
        ballast.sync_all().unwrap();
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.shell("umount --lazy merged; umount --lazy disk");
    }
}

fn partition(store: &Store, topic: &str) -> Partition {
    store.topic(topic).unwrap().partition(0).unwrap()
}

#[test]
fn only_a_segment_that_gets_an_append_is_copied_from_an_image() {
    let Some(container) = Container::start() else { return };
    let store = container.open();
    assert_eq!(offsets(&partition(&store, "old")), Vec::from_iter(0..RECORDS));
    store.run_maintenance().unwrap();
    store.close().unwrap();
    assert_eq!(container.copied_segments(), 0);

    // The next open runs recovery.
    crate::shutdown::forget_close(&kseg_io_backends::StdBackend::new(), container.path("merged/store"));
    let store = container.open();
    append(&partition(&store, "old"), 0);
    store.close().unwrap();
    assert_eq!(container.copied_segments(), 1);
    assert_eq!(offsets(&partition(&container.open(), "old")), Vec::from_iter(0..=RECORDS));
}

#[test]
fn a_topic_and_records_of_an_image_are_deleted_on_a_full_disk() {
    let Some(container) = Container::start() else { return };
    let store = container.open();
    container.fill(0);

    store.delete_topic("old").unwrap();
    partition(&store, "kept").delete_before(RECORDS - 1).unwrap();
    store.run_maintenance().unwrap();
    store.close().unwrap();
    assert!(!container.path("merged/store/old-0").exists());
    assert!(!container.path("merged/store/kept-0/00000000000000000020.log").exists());

    fs::remove_file(container.path("disk/ballast")).unwrap();
    let store = container.open();
    assert_eq!(store.topics(), ["kept"]);
    assert_eq!(offsets(&partition(&store, "kept")), [RECORDS - 1]);

    let recreated = first(&store, "old", TopicConfig::new());
    append(&recreated, 0);
    assert_eq!(offsets(&recreated), [0]);
}

#[test]
fn compaction_needs_no_space_for_the_old_segments_of_an_image() {
    let Some(container) = Container::start() else { return };
    let store = container.open();
    container.fill(300 << 10);

    let table = first(&store, "old", TopicConfig::new().compacted(true));
    store.run_maintenance().unwrap();

    fs::remove_file(container.path("disk/ballast")).unwrap();
    assert!(offsets(&table)[0] >= 29, "{:?}", offsets(&table));
    store.close().unwrap();
}

#[test]
fn an_open_finishes_a_deletion_that_ended_at_its_rename() {
    let Some(container) = Container::start() else { return };
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open(&backend_or("std")).unwrap()));
    let store = builder(faulty.clone()).open(container.path("merged/store")).unwrap();
    faulty.inject(Fault::on(Call::Rename).under(container.path("merged/store/old-0")).always());
    store.delete_topic("old").unwrap_err();
    drop(store);

    assert_eq!(container.open().topics(), ["kept"]);
    assert!(!container.path("merged/store/old-0").exists());
}

#[test]
fn power_loss_leaves_a_topic_of_an_image_whole_or_gone() {
    let name = "t".repeat(249);
    sweep(0.., 1, |call| {
        let disk = Arc::new(simulated_disk());
        let store = open(as_image(disk.clone()));
        let topic = store.topic_with(&name, TopicConfig::new().partitions(2)).unwrap();
        topic.partitions().iter().for_each(|partition| append(partition, 0));

        disk.cut_at(disk.calls() + call);
        let is_deleted = store.delete_topic(&name).is_ok();
        assert!(is_deleted || disk.is_off());

        for loss in [Loss::Everything, Loss::Nothing, Loss::Random(call)] {
            let store = open(as_image(Arc::new(disk.after(loss))));
            assert!(store.recovery().warnings.is_empty(), "call {call}");
            if !store.topics().is_empty() {
                let records: Vec<_> = store.topic(&name).unwrap().partitions().iter().map(offsets).collect();
                assert_eq!((is_deleted, records), (false, vec![vec![0]; 2]), "call {call}");
            }
        }
        disk.is_off()
    });
}

#[test]
fn a_backup_is_applied_although_its_folders_cannot_be_renamed() {
    let disk = as_image(Arc::new(simulated_disk()));
    let store = open(disk.clone());
    append(&first(&store, "first", TopicConfig::new()), 0);
    store.backup("/backup").unwrap();
    append(&first(&store, "second", TopicConfig::new()), 0);
    store.backup("/backup").unwrap();

    let backup = builder(disk).open("/backup").unwrap();
    assert_eq!(["first", "second"].map(|name| offsets(&partition(&backup, name))), [[0], [0]]);
}
