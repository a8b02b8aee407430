//! Folders that cannot be renamed and files that a rename would copy, as in a container's image.

use std::path::Path;
use std::sync::Arc;

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, Uuid};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::LogDir;

use crate::image::as_image;
use crate::support::*;
use crate::sweep::{simulated_disk, sweep_copies};

fn open(disk: Arc<dyn Backend>) -> kseg_log::Result<LogDir> {
    let bench = Bench::on(as_image(disk), &[("file.delete.delay.ms", "0")]);
    LogDir::open_replica(Path::new("/data"), options(&bench))
}

/// Returns a closed directory with a partition of three segments in `folder`.
fn image_with(folder: &str) -> Arc<PowerLoss> {
    let disk = Arc::new(simulated_disk());
    let dir = open(disk.clone()).unwrap();
    dir.create_topic("t", 1, []).unwrap();
    let log = dir.get(&p(0)).unwrap().unwrap();
    for offset in 0..3 {
        if offset > 0 {
            log.roll(None).unwrap();
        }
        lead(&log, 1, 1000, 100);
    }
    dir.shutdown().unwrap();

    disk.names().rename(Path::new("/data/t-0"), &Path::new("/data").join(folder)).unwrap();
    Arc::new(disk.after(Loss::Nothing))
}

fn entries_with(disk: &dyn Backend, part: &str) -> Vec<String> {
    let entries = disk.names().list(Path::new("/data")).unwrap();
    let names = entries.into_iter().map(|entry| entry.name.into_string().unwrap());
    names.filter(|name| name.contains(part)).collect()
}

fn segments(disk: &dyn Backend, folder: &str) -> Vec<Option<Vec<u8>>> {
    let read =
        |base| disk.names().read(&Path::new("/data").join(folder).join(format!("{base:020}.log")), 1000);
    (0..3).map(|base| read(base).unwrap()).collect()
}

/// Cuts the power at each call of an open and of `change`. After the next open, each folder of the partition must be whole.
/// `check` gets their names, and whether `change` has succeeded.
fn sweep_change(folder: &str, change: fn(&LogDir) -> kseg_log::Result<bool>, check: fn(&[String], bool)) {
    let image = image_with(folder);
    let whole = segments(&*image, folder);
    assert!(whole.iter().all(Option::is_some));

    sweep_copies(&image, 1, |disk, call| {
        disk.cut_at(disk.calls() + call);
        let dir = open(disk.clone());
        let is_done = dir.as_ref().is_ok_and(|dir| change(dir).is_ok());
        assert!(is_done || disk.is_off());

        for loss in [Loss::Everything, Loss::Nothing, Loss::Bytes, Loss::Random(call), Loss::Random(!call)] {
            let after = Arc::new(disk.after(loss));
            let _dir = open(after.clone()).unwrap();
            let folders = entries_with(&*after, "-0");
            for folder in &folders {
                assert_eq!(segments(&*after, folder), whole, "call {call}, {loss:?}: {folder}");
            }
            check(&folders, is_done);
        }
        disk.is_off()
    });
}

#[test]
fn a_partition_that_is_removed_in_place_is_whole_or_gone() {
    for folder in ["t-0", "t-0.0123456789abcdef0123456789abcdef-future"] {
        sweep_change(
            folder,
            |dir| dir.delete(&p(0)),
            |folders, is_done| assert!(!is_done || folders.is_empty()),
        );
    }
}

#[test]
fn a_stray_partition_that_is_copied_keeps_its_records() {
    let check = |folders: &[String], is_done: bool| {
        assert!(!folders.is_empty());
        assert!(!is_done || matches!(folders, [only] if only.ends_with("-stray")), "{folders:?}");
    };
    sweep_change("t-0", |dir| dir.mark_stray(&p(0)), check);
}

#[test]
fn a_folder_is_copied_to_its_canonical_name() {
    let check = |folders: &[String], is_done: bool| {
        assert_eq!(folders[0], "t-0");
        assert!(!is_done || folders.len() == 1);
    };
    sweep_change("t-00", |dir| dir.has(&p(0)), check);
}

#[test]
fn a_failed_removal_never_takes_later_records() {
    sweep_copies(&image_with("t-0"), 1, |disk, call| {
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let dir = open(faulty.clone()).unwrap();
        faulty.inject(Fault::on_any().nth(call + 1).error(Fault::EMFILE));
        let is_deleted = dir.delete(&p(0)).is_ok();
        faulty.clear();

        let log = dir.get_or_create(&p(0), None).unwrap();
        let end = log.log_end_offset().get();
        assert!(end == 0 || (!is_deleted && bases(&log) == [0, 1, 2]), "call {call}");
        lead(&log, 1, 1000, 100);
        log.flush(true).unwrap();

        let after = open(Arc::new(disk.after(Loss::Everything))).unwrap();
        assert_eq!(after.get(&p(0)).unwrap().unwrap().log_end_offset().get(), end + 1, "call {call}");
        faulty.fired() > 0
    });
}

#[test]
fn a_topic_id_that_is_damaged_during_a_removal_does_not_stop_it() {
    let disk = image_with("t-0");
    let inner = disk.clone();
    let damaging = Faulty::with_rule(disk.clone(), move |call, path, _| {
        if call == Call::WriteFile && path.to_string_lossy().contains("kseg-removing-") {
            let other = PartitionMetadata::new(Uuid::from_bytes([7; 16])).to_bytes();
            inner.names().replace(Path::new("/data/t-0/partition.metadata"), &other).unwrap();
        }
        None
    });
    let dir = open(Arc::new(damaging)).unwrap();

    assert!(dir.delete(&p(0)).unwrap());

    assert_eq!(entries_with(&*disk, "t-0"), [""; 0]);
}

/// Returns a closed directory with a committed removal, and a backend that has no space to finish it.
fn with_unfinished_removal() -> Arc<Faulty> {
    let full = Arc::new(Faulty::new(image_with("t-0")));
    full.inject(Fault::on(Call::Remove).under("/data/t-0").error(Fault::ENOSPC).always());
    open(full.clone()).unwrap().delete(&p(0)).unwrap_err();
    assert_eq!(entries_with(&*full, "kseg-removing-").len(), 1);
    full
}

#[test]
fn a_directory_opens_without_space_to_finish_a_removal() {
    let disk = with_unfinished_removal();
    let dir = open(disk.clone()).unwrap();
    assert!(dir.get(&p(0)).is_err());

    disk.clear();
    assert!(dir.get(&p(0)).unwrap().is_none());
    assert_eq!(entries_with(&*disk, "t-0"), [""; 0]);
}

#[test]
fn a_marker_spares_a_partition_with_another_topic_id() {
    let disk = with_unfinished_removal();
    disk.clear();
    let metadata = PartitionMetadata::new(Uuid::from_bytes([7; 16])).to_bytes();
    disk.names().replace(Path::new("/data/t-0/partition.metadata"), &metadata).unwrap();

    let _dir = open(disk.clone()).unwrap();
    assert_eq!(entries_with(&*disk, "t-0"), ["t-0"]);
}

#[test]
fn truncation_renames_no_segment_of_an_image() {
    let disk = Arc::new(Faulty::new(image_with("t-0")));
    disk.inject(Fault::on(Call::Rename).role("log").always());
    let dir = open(disk.clone()).unwrap();
    let log = dir.get(&p(0)).unwrap().unwrap();

    log.truncate_fully_and_start_at(Offset::new(10), None).unwrap();
    assert_eq!(segments(&*disk, "t-0"), [None, None, None]);
}
