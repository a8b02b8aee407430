//! A topic whose deletion is interrupted is whole or gone.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, MemoryBackend, PowerLoss};
use kseg_log::internal::inspect::{DirSnapshot, FolderState};
use kseg_log::internal::own_files::deletion_marker;
use kseg_log::{Error, LogDir, LogDirOptions, LogManager, Result, TopicPartition};

use crate::sweep::{simulated_disk, sweep_copies};

const PARTITIONS: i32 = 4;
/// `EMFILE`, which does not take a directory offline.
const NO_DESCRIPTORS: i32 = 24;

#[derive(Clone, Copy, Debug)]
struct Node {
    dirs: usize,
    is_replica: bool,
    /// Whether the topic has an entry and an id, or only folders.
    is_listed: bool,
}

impl Node {
    fn paths(self) -> Vec<PathBuf> {
        (0..self.dirs).map(|number| format!("/disk{number}").into()).collect()
    }

    fn open(self, disk: &Arc<PowerLoss>) -> Result<LogManager> {
        let options = LogDirOptions::new(disk.clone());
        match self.is_replica {
            true => LogManager::open_replica(&self.paths(), &options),
            false => LogManager::open_unreplicated(&self.paths(), &options),
        }
    }

    /// Returns a closed node with one record in each partition of `t`, and in `other-0`.
    fn filled(self) -> Arc<PowerLoss> {
        let disk = Arc::new(simulated_disk());
        let node = self.open(&disk).unwrap();
        if self.is_listed {
            node.create_topic("t", PARTITIONS, []).unwrap();
        }
        for partition in (0..PARTITIONS).map(of_t).chain([TopicPartition::new("other", 0)]) {
            node.get_or_create(&partition).unwrap().append_record(None, Some(b"value")).unwrap();
        }

        assert!(node.shutdown().into_iter().all(|(_, report)| report.unwrap().clean));
        disk
    }
}

fn of_t(index: i32) -> TopicPartition {
    TopicPartition::new("t", index)
}

/// Returns the number of folders of `t` that a reader finds in `root`.
fn visible_folders(disk: &dyn Backend, root: &Path) -> usize {
    let folders = DirSnapshot::load(disk, root).unwrap().folders().unwrap();
    assert!(folders.iter().all(|folder| folder.state != FolderState::Lost));

    let current = folders.iter().filter(|folder| folder.path.ends_with(folder.partition.to_string()));
    current.filter(|folder| folder.partition.topic == "t" && folder.state == FolderState::Present).count()
}

fn has_marker(disk: &dyn Backend, root: &Path) -> bool {
    let entries = disk.names().list_names(root).unwrap();
    entries.iter().any(|entry| deletion_marker::is_marker(entry.name.to_str().unwrap()))
}

fn check_power_loss_at_every_call(node: Node) {
    sweep_copies(&node.filled(), 1, |disk, call| {
        let running = node.open(&disk).unwrap();
        disk.cut_at(disk.calls() + call);
        let is_deleted = running.delete_topic("t").is_ok();

        for loss in [Loss::Nothing, Loss::Random(call)] {
            let after = Arc::new(disk.after(loss));
            let visible = visible_folders(&*after, Path::new("/disk0"));
            let reopened = node.open(&after).unwrap();
            let end = |partition| Some(reopened.get(&partition).unwrap()?.log_end_offset().get());

            let ends = Vec::from_iter((0..PARTITIONS).map(of_t).filter_map(end));
            let is_whole = !ends.is_empty();
            assert!(!is_whole || (ends == [1; 4] && !is_deleted), "{node:?} has {ends:?} after call {call}");
            assert_eq!(visible, ends.len() / node.dirs, "{node:?} after call {call}");
            assert_eq!(end(TopicPartition::new("other", 0)), Some(1));

            for dir in reopened.live() {
                assert_eq!(dir.topics().unwrap().contains_key("t"), is_whole);
                assert!(!has_marker(&*after, dir.path()));
            }
        }
        disk.is_off()
    });
}

#[test]
fn a_power_loss_leaves_an_unreplicated_topic_whole_or_gone() {
    for (dirs, is_listed) in [(1, true), (1, false), (2, true), (2, false)] {
        check_power_loss_at_every_call(Node { dirs, is_replica: false, is_listed });
    }
}

#[test]
fn a_power_loss_leaves_the_topic_of_a_replica_whole_or_gone() {
    for (dirs, is_listed) in [(1, true), (1, false), (2, true), (2, false)] {
        check_power_loss_at_every_call(Node { dirs, is_replica: true, is_listed });
    }
}

#[test]
fn a_failed_deletion_takes_no_records_until_it_is_repeated() {
    let disk = Arc::new(Faulty::new(Arc::new(MemoryBackend::new())));
    let open = || LogDir::open_unreplicated("/data", LogDirOptions::new(disk.clone())).unwrap();
    let is_refused = |dir: &LogDir| matches!(dir.get_or_create(&of_t(3), None), Err(Error::Topic { .. }));
    let dir = open();
    dir.create_topic("t", PARTITIONS, []).unwrap();
    let last = dir.get_or_create(&of_t(3), None).unwrap();

    disk.inject(Fault::on(Call::Rename).under("/data/t-1").always().error(NO_DESCRIPTORS));
    dir.delete_topic("t").unwrap_err();
    last.append_record(None, Some(b"lost")).unwrap_err();
    assert!(is_refused(&dir) && dir.get(&of_t(3)).unwrap().is_none() && dir.topics().unwrap().is_empty());

    // The open cannot finish it either.
    drop((last, dir));
    let dir = open();
    assert!(is_refused(&dir) && dir.topics().unwrap().is_empty());
    dir.create_topic("t", 1, []).unwrap_err();

    disk.clear();
    dir.delete_topic("t").unwrap();
    dir.get_or_create(&of_t(3), None).unwrap().append_record(None, Some(b"new")).unwrap();
    dir.shutdown().unwrap();

    let dir = open();
    assert_eq!(dir.partitions().unwrap(), [of_t(3)]);
    assert_eq!(dir.get(&of_t(3)).unwrap().unwrap().log_end_offset().get(), 1);
}

#[test]
fn the_marker_of_an_earlier_topic_deletes_nothing() {
    let disk = Arc::new(MemoryBackend::new());
    let open = || LogDir::open_unreplicated("/data", LogDirOptions::new(disk.clone())).unwrap();
    let dir = open();
    let earlier = dir.create_topic("t", 1, []).unwrap().id;
    dir.delete_topic("t").unwrap();
    dir.create_topic("t", 1, []).unwrap();
    dir.shutdown().unwrap();
    disk.names().write(&Path::new("/data").join(deletion_marker::name("t", earlier)), &[], true).unwrap();

    assert_eq!(open().partitions().unwrap(), [of_t(0)]);
    assert!(!has_marker(&*disk, Path::new("/data")));
}
