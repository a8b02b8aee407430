//! When a store uses the journal, and how a group fails.

use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};
use kseg_store::{Ack, Partition, Record, Result, Store, TopicConfig};

use super::{ROOT, has_frames, has_journal};
use crate::topics::{builder, open, settle, with_fixed_schedule};

fn partitions(store: &Store) -> Vec<Partition> {
    let config = TopicConfig::new().partitions(3).set("segment.index.bytes", 120);
    store.topic_with("t", config).unwrap().partitions()
}

/// Appends to each partition, and then waits for all.
fn append_together(partitions: &[Partition]) -> Vec<Result<u64>> {
    let acks: Vec<_> = partitions.iter().map(|partition| partition.append(Record::new("value"))).collect();
    acks.into_iter().map(|ack| ack.and_then(Ack::wait)).collect()
}

/// Commits a record to each partition, which creates the journal.
fn start_journal(disk: &dyn Backend, partitions: &[Partition]) {
    assert!(append_together(partitions).iter().all(Result::is_ok));
    assert!(has_journal(disk));
    settle();
}

fn ends(disk: &PowerLoss) -> Vec<u64> {
    partitions(&open(Arc::new(disk.after(Loss::Everything)))).iter().map(Partition::end_offset).collect()
}

#[test]
fn appends_to_several_partitions_share_one_sync() {
    with_fixed_schedule(|| {
        let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
        let partitions = partitions(&open(disk.clone()));
        start_journal(&*disk, &partitions);
        disk.reset();
        assert!(append_together(&partitions).iter().all(Result::is_ok));
        let syncs = disk.tallies().into_iter().filter(|((call, _), _)| *call == Call::Flush);
        assert_eq!(syncs.map(|(_, tally)| tally.calls).sum::<u64>(), 1);
    });
}

#[test]
fn the_close_of_a_first_run_empties_the_journal() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        let partitions = partitions(&store);
        start_journal(&*disk, &partitions);
        store.close().unwrap();
        assert!(!has_frames(&*disk));
        assert_eq!(ends(&disk), [partitions[0].end_offset(); 3]);
    });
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
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let backend = Arc::new(Faulty::new(disk.clone()));
        let partitions = partitions(&open(backend.clone()));
        start_journal(&*disk, &partitions);
        let end = partitions[0].end_offset();
        backend.inject(Fault::on(Call::Write).under("/data/t-1").always().error(Fault::ENOSPC));
        // The records are durable, although they cannot reach their segment.
        partitions[1].flush_to_segments().unwrap_err();
        partitions[1].flush().unwrap();
        let results = append_together(&partitions);
        assert!(matches!(&results[..], [Ok(_), Err(_), Ok(_)]), "{results:?}");
        assert_eq!(ends(&disk), [end + 1, end, end + 1]);
        backend.clear();
        assert!(append_together(&partitions).iter().all(Result::is_ok));
        assert_eq!(ends(&disk), [end + 2, end + 1, end + 2]);
    });
}

#[test]
fn a_failed_journal_sync_acknowledges_nothing() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let partitions = partitions(&open(disk.clone()));
        start_journal(&*disk, &partitions);
        let end = partitions[0].end_offset();
        disk.fail_sync(1);
        assert!(append_together(&partitions).iter().all(Result::is_err));
        assert!(partitions.iter().all(|partition| partition.end_offset() == end));
        assert_eq!(ends(&disk), [end; 3]);
    });
}
