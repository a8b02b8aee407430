//! Zeroed space after the end of the active segment.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kseg_io_backends::custom::AppendPlan;
use kseg_io_backends::{Call, Fault, Faulty, Loss, OpenHow, PowerLoss};
use kseg_store::{Partition, Record, Result, Store, TopicConfig};

use crate::own_process::passed_in_own_process;
use crate::topics::{settle, with_fixed_schedule};

pub(crate) const SEGMENT: &str = "events-0/00000000000000000000.log";

/// Returns whether the default backend writes zeros on the file system of `dir`.
pub(crate) fn is_supported(dir: &Path) -> bool {
    let file = tempfile::NamedTempFile::new_in(dir).unwrap();
    let backend = kseg_io_backends::open("std,zeroed=auto").unwrap();
    backend.open(file.path(), OpenHow::Write).unwrap().caps().plan.zeroed_auto
}

fn events(store: &Store) -> Partition {
    let config = TopicConfig::new().segment_bytes(1 << 20).set("segment.index.bytes", 4096);
    store.topic_with("events", config).unwrap().partition(0).unwrap()
}

fn append(partition: &Partition, count: usize, size: usize) -> Result<()> {
    (0..count).try_for_each(|_| partition.append(Record::new(vec![7; size]))?.wait().map(drop))
}

#[test]
fn only_repeated_small_syncs_get_zeros_and_close_removes_them() {
    if passed_in_own_process() {
        return;
    }

    for (count, size, expected) in
        [(8, 10, 0..=0), (20, 10, 1..=4096), (200, 4096, 1..=260 << 10), (20, 20_000, 0..=0)]
    {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::builder().journal_size(0).open(dir.path()).unwrap();
        append(&events(&store), count, size).unwrap();
        let before = fs::read(dir.path().join(SEGMENT)).unwrap();
        store.close().unwrap();
        let after = fs::read(dir.path().join(SEGMENT)).unwrap();
        assert!(before.starts_with(&after) && after.ends_with(&[7, 0]));
        let expected = if is_supported(dir.path()) { expected } else { 0..=0 };
        assert!(expected.contains(&(before.len() - after.len())), "{count} x {size}: {}", before.len());
    }
    #[cfg(target_os = "linux")]
    match tempfile::tempdir_in("/dev/shm") {
        Ok(dir) => assert!(!is_supported(dir.path())),
        Err(error) => crate::skip::skip("tmpfs", error),
    }
}

#[test]
fn a_full_disk_rejects_only_appends_that_do_not_fit() {
    with_fixed_schedule(|| {
        let mut plan = AppendPlan::PLAIN;
        plan.zeroed_auto = true;
        let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::with_plan(plan))));
        let store = crate::topics::builder(disk.clone()).journal_size(0).open("/store").unwrap();
        let partition = events(&store);
        append(&partition, 8, 100).unwrap();
        settle();
        // The next write is the first step of zeros.
        disk.inject(Fault::on(Call::Write).error(Fault::ENOSPC));
        append(&partition, 8, 100).unwrap();
        assert_eq!(disk.fired(), 1);
        disk.set_space(Some(50));
        append(&partition, 1, 100).unwrap_err();
        disk.set_space(None);
        append(&partition, 20, 100).unwrap();
        assert_eq!(partition.read_all().unwrap().map(Result::unwrap).count(), 36);
        store.close().unwrap();
    });
}

#[test]
fn a_lone_writer_skips_the_journal_until_another_commit_uses_it() {
    with_fixed_schedule(|| {
        // A simulation recognizes such a writer after two commits.
        for (spec, size, shared) in [("default", 4096, 2), ("default", 100, 20), ("std", 4096, 20)] {
            let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1));
            let store = crate::topics::builder(disk.clone()).open("/store").unwrap();
            let partition = events(&store);
            let other = store.topic("other").unwrap().partition(0).unwrap();
            append(&partition, 1, 10).unwrap();

            for _ in 0..2 {
                append(&other, 1, 10).unwrap();
                let before = store.stats().journal_syncs;
                append(&partition, 20, size).unwrap();
                assert_eq!(store.stats().journal_syncs - before, shared, "{spec}, {size} bytes");
            }

            let recovered =
                crate::topics::builder(Arc::new(disk.after(Loss::Everything))).open("/store").unwrap();
            assert_eq!(events(&recovered).read_all().unwrap().map(Result::unwrap).count(), 41);
        }
    });
}

#[test]
fn a_read_only_tail_follows_overwrites_and_rolls() {
    let dir = tempfile::tempdir().unwrap();
    let partition = events(&Store::builder().journal_size(0).open(dir.path()).unwrap());
    let follower = Store::open_read_only(dir.path()).unwrap().topic("events").unwrap().partition(0).unwrap();
    let mut tail = follower.tail_from(0).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| append(&partition, 600, 4096).unwrap());
        for offset in 0..600 {
            let record = tail.next_timeout(Duration::from_secs(60)).unwrap().unwrap();
            assert_eq!((record.offset(), record.value()), (offset, Some(&[7; 4096][..])));
        }
    });
}

#[test]
fn a_write_paused_at_any_byte_is_not_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    append(&events(&store), 1, 20).unwrap();
    store.close().unwrap();
    let mut batch = fs::read(dir.path().join(SEGMENT)).unwrap();
    batch[..8].copy_from_slice(&1_u64.to_be_bytes());
    let (file, at) =
        (File::options().write(true).open(dir.path().join(SEGMENT)).unwrap(), batch.len() as u64);
    file.set_len(4096).unwrap();
    let follower = Store::open_read_only(dir.path()).unwrap().topic("events").unwrap().partition(0).unwrap();
    let count = || follower.read_all()?.try_fold(0, |count, record| record.map(|_| count + 1));
    for written in 0..=batch.len() {
        file.write_all_at(&batch[..written], at).unwrap();
        // The last byte of the batch is zero.
        let expected = if written + 1 < batch.len() { 1 } else { 2 };
        assert_eq!((count().unwrap(), follower.end_offset().unwrap()), (expected, expected), "{written}");
    }
    file.write_all_at(&[8], 2 * at - 5).unwrap();
    count().expect_err("a complete batch with a wrong checksum is corrupt");
}
