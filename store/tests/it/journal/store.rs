//! When a store uses the journal, and how a group fails.

use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_store::{Ack, Partition, Record, Result, Store, TopicConfig};

use super::{ROOT, has_journal};
use crate::topics::{builder, open};

fn partitions(store: &Store) -> Vec<Partition> {
    let config = TopicConfig::new().partitions(3).set("segment.index.bytes", 120);
    store.topic_with("t", config).unwrap().partitions()
}

/// Appends to each partition, and then waits for all.
fn append_together(partitions: &[Partition]) -> Vec<Result<u64>> {
    let acks: Vec<_> = partitions.iter().map(|partition| partition.append(Record::new("value"))).collect();
    acks.into_iter().map(|ack| ack.and_then(Ack::wait)).collect()
}

/// Appends until `done` returns true. The store's timer can split a group, so one round may not be enough.
fn append_until(partitions: &[Partition], mut done: impl FnMut() -> bool) {
    assert!((0..100).any(|_| append_together(partitions).iter().all(Result::is_ok) && done()));
}

fn ends(disk: &PowerLoss) -> Vec<u64> {
    partitions(&open(Arc::new(disk.after(Loss::Everything)))).iter().map(Partition::end_offset).collect()
}

#[test]
fn appends_to_several_partitions_share_one_sync() {
    let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
    append_until(&partitions(&open(disk.clone())), || {
        let syncs = disk.tallies().into_iter().filter(|((call, _), _)| *call == Call::Flush);
        disk.reset();
        syncs.map(|(_, tally)| tally.calls).sum::<u64>() == 1
    });
}

#[test]
fn a_clean_close_leaves_no_journal() {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    let partitions = partitions(&store);
    append_until(&partitions, || has_journal(&*disk));
    store.close().unwrap();
    assert!(!has_journal(&disk.after(Loss::Everything)));
    assert_eq!(ends(&disk), [partitions[0].end_offset(); 3]);
}

#[test]
fn large_commits_create_no_journal() {
    let disk = Arc::new(PowerLoss::new());
    for partition in partitions(&open(disk.clone())) {
        partition.append(Record::new(vec![7; 64 << 10])).unwrap().wait().unwrap();
        assert!(!has_journal(&*disk));
    }
}

#[test]
fn a_journal_size_of_zero_disables_the_journal() {
    let disk = Arc::new(PowerLoss::new());
    let store = builder(disk.clone()).journal_size(0).open(ROOT).unwrap();
    assert!(append_together(&partitions(&store)).iter().all(Result::is_ok));
    assert!(!has_journal(&*disk));
    assert_eq!(ends(&disk), [1; 3]);
}

#[test]
fn a_partition_that_fails_in_a_group_fails_alone() {
    let disk = Arc::new(PowerLoss::new());
    let backend = Arc::new(Faulty::new(disk.clone()));
    let partitions = partitions(&open(backend.clone()));
    append_until(&partitions, || has_journal(&*disk));
    let end = partitions[0].end_offset();
    backend.inject(Fault::on(Call::Write).under("/data/t-1").always().error(Fault::ENOSPC));
    // The records are durable, although they cannot reach their segment.
    partitions[1].flush_to_segments().unwrap_err();
    partitions[1].flush().unwrap();
    let results = append_together(&partitions);
    assert!(matches!(&results[..], [Ok(_), Err(_), Ok(_)]), "{results:?}");
    assert_eq!(ends(&disk), [end + 1, end, end + 1]);
    backend.clear();
    append_until(&partitions, || true);
    assert_eq!(ends(&disk), [end + 2, end + 1, end + 2]);
}

#[test]
fn a_failed_journal_sync_acknowledges_nothing() {
    let disk = Arc::new(PowerLoss::new());
    let partitions = partitions(&open(disk.clone()));
    append_until(&partitions, || has_journal(&*disk));
    let end = partitions[0].end_offset();
    disk.fail_sync(1);
    assert!(append_together(&partitions).iter().all(Result::is_err));
    assert!(partitions.iter().all(|partition| partition.end_offset() == end));
    assert_eq!(ends(&disk), [end; 3]);
}
