//! A group that has lost files does not open, and one whose creation was interrupted does.

use std::sync::Arc;

use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::Offset;
use kseg_log::directory::TopicPartition;
use kseg_raft_example::{LogStore, open_dir};
use openraft::Vote;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::blank_ent;

use crate::{Types, open};

#[tokio::test]
async fn a_lost_folder_or_last_segment_is_an_error() {
    let segments = ["raft-0/00000000000000000000.log", "raft-1/00000000000000000000.log"];
    for lost in ["raft-0", "raft-1"].into_iter().chain(segments) {
        let disk = Arc::new(PowerLoss::new());
        let dir = open_dir("/data".as_ref(), disk.clone()).unwrap();
        let mut store = LogStore::<Types>::open(dir.clone(), "raft").await.unwrap();
        store.save_vote(&Vote::new(1, 1)).await.unwrap();
        store.blocking_append([blank_ent::<Types>(1, 1, 0)]).await.unwrap();
        dir.shutdown().unwrap();

        let disk = Arc::new(disk.after(Loss::Nothing));
        let path = format!("/data/{lost}");
        if lost.ends_with(".log") {
            assert!(disk.names().remove(path.as_ref()).unwrap());
        } else {
            disk.names().remove_dir_all(path.as_ref()).unwrap();
        }

        let dir = open_dir("/data".as_ref(), disk).unwrap();
        let error = LogStore::<Types>::open(dir, "raft").await.err().expect(lost);
        assert!(error.to_string().contains("has lost files"), "{lost}: {error}");
    }
}

#[tokio::test]
async fn missing_entries_after_the_purged_id_are_an_error() {
    let dir = open_dir("/data".as_ref(), Arc::new(PowerLoss::new())).unwrap();
    let mut store = LogStore::<Types>::open(dir.clone(), "raft").await.unwrap();
    store.blocking_append((0..5).map(|index| blank_ent::<Types>(1, 1, index))).await.unwrap();
    store.purge(blank_ent::<Types>(1, 1, 0).log_id).await.unwrap();

    // A lost first segment has the same effect.
    dir.purge_before(&TopicPartition::new("raft", 0), Offset::new(3)).unwrap();

    let error = LogStore::<Types>::open(dir, "raft").await.err().unwrap();
    assert!(error.to_string().contains("has lost files with the entries 1..3"), "{error}");
}

#[tokio::test]
async fn an_interrupted_creation_is_not_a_loss() {
    for call in 0.. {
        let disk = Arc::new(PowerLoss::new());
        let dir = open_dir("/data".as_ref(), disk.clone()).unwrap();
        disk.cut_at(disk.calls() + call);
        let is_created = LogStore::<Types>::open(dir, "raft").await.is_ok();

        for loss in [Loss::Everything, Loss::Nothing, Loss::Names, Loss::Bytes, Loss::Random(call)] {
            let mut store = open(&Arc::new(disk.after(loss))).await;
            assert_eq!(store.read_vote().await.unwrap(), None);
        }
        if is_created {
            return assert!(call > 5);
        }
    }
}
