//! Reads and edits the files that show how a data directory was left.
#![allow(dead_code, reason = "each crate's tests use some of these")]

use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, RECOVERY_POINTS};
use kseg_format::checkpoint::print_offsets;
use kseg_format::metadata_files::CleanShutdown;
use kseg_io_backends::{Backend, Op, OpenHow};
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::internal::own_files::{MANIFEST, TOPIC_CHANGES, TOPICS};

pub(crate) fn is_closed(disk: &dyn Backend, root: impl AsRef<Path>) -> bool {
    DirSnapshot::read(disk, root.as_ref()).is_ok_and(|snapshot| snapshot.is_closed())
}

/// Returns the position of the manifest's progress frame, which repeats the number of the frame before it.
pub(crate) fn progress_frame(manifest: &[u8]) -> usize {
    let (mut at, mut last) = (16, None);
    while last != Some(&manifest[at..at + 8]) {
        last = Some(&manifest[at..at + 8]);
        at += 16 + u32::from_be_bytes(manifest[at + 8..at + 12].try_into().unwrap()) as usize;
    }
    at
}

/// Removes the record of a clean shutdown, so that the next open recovers the directory.
#[track_caller]
pub(crate) fn forget_close(disk: &dyn Backend, root: impl AsRef<Path>) {
    let root = root.as_ref();
    assert!(is_closed(disk, root), "{} is not closed", root.display());
    if disk.names().remove(&root.join(CleanShutdown::FILE_NAME)).unwrap() {
        return;
    }

    let manifest = disk.names().read(&root.join(MANIFEST), u64::MAX).unwrap().unwrap();
    let file = disk.open(&root.join(MANIFEST), OpenHow::Write).unwrap();
    file.submit(Op::SetLen { len: progress_frame(&manifest) as u64 }).wait().result.unwrap();
    disk.names().sync_file(&root.join(MANIFEST)).unwrap();
}

/// Leaves the sign of a broker that has run in a store, and was killed.
pub(crate) fn visit(disk: &dyn Backend, root: impl AsRef<Path>) {
    disk.names().replace(&root.as_ref().join(HIGH_WATERMARKS), b"0\n0\n").unwrap();
}

/// Leaves the other files of a store as a writer would that knows nothing of the manifest. A closed store stays closed.
pub(crate) fn ignore_manifest(disk: &dyn Backend, root: impl AsRef<Path>) {
    let (names, root) = (disk.names(), root.as_ref());
    let snapshot = DirSnapshot::read(disk, root).unwrap();
    let ends = snapshot
        .stored
        .manifest
        .partitions
        .keys()
        .map(|partition| (partition, snapshot.claim(partition).unwrap().offsets.end));
    let ends = print_offsets(Vec::from_iter(ends));

    if names.stat(&root.join(HIGH_WATERMARKS)).unwrap().is_none() {
        names.replace(&root.join(HIGH_WATERMARKS), &ends).unwrap();
    }
    if snapshot.has_spent_journal {
        names.replace(&root.join(RECOVERY_POINTS), &ends).unwrap();
    }
    if snapshot.is_closed() {
        names.replace(&root.join(CleanShutdown::FILE_NAME), &CleanShutdown::parse(&[]).to_bytes()).unwrap();
    }

    if names.stat(&root.join(TOPICS)).unwrap().is_some() {
        let topics = snapshot.valid_topics().unwrap().to_bytes(root, None).unwrap();
        names.replace(&root.join(TOPICS), &topics).unwrap();
        names.remove(&root.join(TOPIC_CHANGES)).unwrap();
    }
}

/// Leaves only Kafka's files and the list of topics to describe a store, and any journal that it needs.
pub(crate) fn remove_manifest(disk: &dyn Backend, root: impl AsRef<Path>) {
    let root = root.as_ref();
    if disk.names().stat(&root.join(MANIFEST)).unwrap().is_none() {
        return;
    }

    let has_spent_journal = DirSnapshot::read(disk, root).unwrap().has_spent_journal;
    ignore_manifest(disk, root);
    disk.names().remove(&root.join(MANIFEST)).unwrap();
    if has_spent_journal {
        for name in ["kseg-journal.0", "kseg-journal.1"] {
            disk.names().remove(&root.join(name)).unwrap();
        }
    }
}
