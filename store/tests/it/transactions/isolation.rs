//! The failure of a transaction does not spread to other calls.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Op, OpenHow, PowerLoss};
use kseg_store::{Ack, Durability, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use super::{memory, open, to_all, values};
use crate::own_process::with_descriptors;
use crate::real_store;
use crate::sweep::simulated_disk;
use crate::topics::{DAY, builder, first, simulated, with_fixed_schedule};

#[test]
fn a_transaction_that_has_become_invalid_fails_alone() {
    let changes = [
        (TopicConfig::new().set("message.timestamp.before.max.ms", 60_000), ErrorKind::InvalidInput),
        (TopicConfig::new().compacted(true), ErrorKind::InvalidInput),
        (TopicConfig::new().set("max.message.bytes", 500), ErrorKind::RecordTooLarge),
    ];
    for (change, kind) in changes {
        let (store, other) = open(memory(), 1);
        let strict = first(&store, "strict", TopicConfig::new());
        let [mut early, mut late] = [(); 2].map(|()| store.transaction());
        for transaction in [&mut early, &mut late] {
            let record = Record::new(vec![b'x'; 1000]).timestamp(SystemTime::now() - DAY);
            transaction.append(&strict, record).unwrap();
        }
        let (early, before) = (early.commit().unwrap(), to_all(&store, &other, "before").unwrap());
        store.topic_with("strict", change).unwrap();
        assert_eq!(late.commit().unwrap_err().kind(), kind);
        let after = to_all(&store, &other, "after").unwrap();
        assert_eq!([early, before, after].map(|ack| ack.wait().unwrap()), [0, 0, 1]);
        assert_eq!((strict.end_offset(), values(&other[0])), (1, vec!["before".into(), "after".into()]));
    }
}

#[test]
fn a_transaction_that_has_become_too_old_fails_alone() {
    simulated(|| {
        let (store, other) = open(memory(), 1);
        let fresh = first(&store, "fresh", TopicConfig::new().set("message.timestamp.before.max.ms", 500));
        let mut slow = store.transaction();
        slow.append(&fresh, Record::new("value")).unwrap();
        env::sleep(Duration::from_millis(510));
        let valid = to_all(&store, &other, "valid").unwrap();
        assert_eq!(slow.commit().unwrap_err().kind(), ErrorKind::InvalidInput);
        assert_eq!((valid.wait().unwrap(), fresh.end_offset()), (0, 0));
    });
}

#[test]
fn a_transaction_without_descriptors_leaves_the_store_online() {
    with_descriptors(256, commit_with_few_descriptors);
}

fn commit_with_few_descriptors(dir: &std::path::Path) {
    let store = real_store::builder().maintenance_interval(Duration::MAX).open(dir).unwrap();
    let other = first(&store, "other", TopicConfig::new());
    for count in [3, 24] {
        let idle = store
            .topic_with(&format!("idle{count}"), TopicConfig::new().partitions(count))
            .unwrap()
            .partitions();
        let mut committed = 0;
        for free in [0, 1, 2, 3, 5, 8, 17, 18, 20, 23, 40] {
            (0..3).for_each(|_| store.run_maintenance().unwrap());
            let mut taken: Vec<_> = std::iter::from_fn(|| std::fs::File::open(dir).ok()).collect();
            taken.truncate(taken.len() - free);
            match to_all(&store, &idle, "v").and_then(|ack| ack.wait()) {
                Ok(_) => committed += 1,
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::ProcessLimit, "{free} free: {error}");
                }
            }
            drop(taken);
            other.append(Record::new("online")).unwrap().wait().unwrap();
            to_all(&store, &idle, "v").unwrap().wait().unwrap();
            committed += 1;
            assert!(idle.iter().all(|partition| partition.end_offset() == committed), "{free} free");
        }
        assert!(committed > 11);
    }

    // An idle checkpoint can have started while the descriptors were taken.
    store.flush_to_segments().unwrap();
    for error in store.take_background_errors() {
        assert_eq!(error.kind(), ErrorKind::ProcessLimit, "{error}");
    }
    store.close().unwrap();
}

#[test]
fn a_transaction_opens_no_segment() {
    with_fixed_schedule(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let (store, partitions) = open(faulty.clone(), 3);
        to_all(&store, &partitions, "first").unwrap().wait().unwrap();
        partitions.iter().for_each(|partition| partition.flush_to_segments().unwrap());
        (0..3).for_each(|_| store.run_maintenance().unwrap());
        faulty.inject(Fault::on(Call::Open).always().error(Fault::EMFILE));
        assert_eq!(to_all(&store, &partitions, "second").unwrap().wait().unwrap(), 1);
        assert_eq!(partitions[2].get(1).unwrap().unwrap().value(), Some(&b"second"[..]));
        faulty.clear();
        store.close().unwrap();
    });
}

/// Commits one transaction to a partition that has lost its closed segment, and then one to another topic.
///
/// `before` and `between` get the store and the damaged partition. Returns the result of the first transaction.
fn commit_next_to_a_lost_segment(
    before: fn(&Store, &Partition),
    between: fn(&Store, &Partition),
) -> Result<u64> {
    let disk = memory();
    let (store, healthy) = open(disk.clone(), 1);
    let damaged = [first(&store, "damaged", TopicConfig::new())];
    to_all(&store, &damaged, "first").unwrap().wait().unwrap();
    damaged[0].flush_to_segments().unwrap();
    (0..3).for_each(|_| store.run_maintenance().unwrap());
    to_all(&store, &damaged, "journalled").unwrap().wait().unwrap();
    disk.names().remove("/data/damaged-0/00000000000000000000.log".as_ref()).unwrap();

    before(&store, &damaged[0]);
    let endangered = to_all(&store, &damaged, "second");
    let other = to_all(&store, &healthy, "other").unwrap();
    between(&store, &damaged[0]);

    assert_eq!(other.wait().unwrap(), 0);
    endangered.and_then(Ack::wait)
}

#[test]
fn a_transaction_after_a_write_to_a_lost_segment_fails_alone() {
    with_fixed_schedule(|| {
        let append_large =
            |_: &Store, damaged: &Partition| drop(damaged.append(Record::new(vec![0; 100_000])));

        let error = commit_next_to_a_lost_segment(append_large, |_, _| {}).unwrap_err();

        assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    });
}

#[test]
fn a_partition_that_stalls_fails_no_queued_transaction() {
    with_fixed_schedule(|| {
        let stall = |store: &Store, _: &Partition| drop(store.run_maintenance().unwrap_err());

        assert_eq!(commit_next_to_a_lost_segment(|_, _| {}, stall).unwrap(), 2);
        assert_eq!(commit_next_to_a_lost_segment(stall, |_, _| {}).unwrap_err().kind(), ErrorKind::Corrupt);
    });
}

#[test]
fn a_shortened_segment_fails_no_transaction_of_another_topic() {
    with_fixed_schedule(|| {
        let disk = memory();
        let (store, healthy) = open(disk.clone(), 1);
        let damaged = [first(&store, "damaged", TopicConfig::new().durability(Durability::Buffered))];
        damaged[0].append(Record::new(vec![7; 1000])).unwrap().wait().unwrap();
        let segment = disk.open("/data/damaged-0/00000000000000000000.log".as_ref(), OpenHow::Write).unwrap();
        segment.submit(Op::SetLen { len: 500 }).wait().result.unwrap();

        let endangered = to_all(&store, &damaged, "second").unwrap();
        let other = to_all(&store, &healthy, "other").unwrap();

        assert_eq!(other.wait().unwrap(), 0);
        assert_eq!(endangered.wait().unwrap(), 1);
        assert_eq!(damaged[0].get(0).unwrap_err().kind(), ErrorKind::Corrupt);
    });
}

#[test]
fn a_transaction_that_the_journal_has_no_space_for_is_never_replayed() {
    with_fixed_schedule(|| {
        for space in [0, 50, 200, 4000] {
            let disk = Arc::new(simulated_disk());
            let faulty = Arc::new(Faulty::new(disk.clone()));
            let (store, partitions) = open(faulty.clone(), 2);
            to_all(&store, &partitions, "first").unwrap().wait().unwrap();
            faulty.set_space(Some(space));
            let mut expected = vec!["first"];
            match to_all(&store, &partitions, "second").unwrap().wait() {
                Ok(_) => expected.push("second"),
                Err(error) => assert_eq!(error.kind(), ErrorKind::DiskFull, "{error}"),
            }
            let check = |expected: &[&str]| {
                let (recovered, partitions) = open(Arc::new(disk.after(Loss::Nothing)), 2);
                assert_eq!(recovered.recovery().to_string(), "");
                assert!(partitions.iter().all(|partition| values(partition) == expected), "{space}");
            };
            check(&expected);
            faulty.set_space(None);
            to_all(&store, &partitions, "last").unwrap().wait().unwrap();
            expected.push("last");
            check(&expected);
        }
    });
}

#[test]
fn a_journal_that_was_cut_short_is_refused() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let (store, partitions) = open(disk.clone(), 2);
        for _ in 0..30 {
            to_all(&store, &partitions, "value").unwrap().wait().unwrap();
        }
        let (found, path) = (Arc::new(disk.after(Loss::Everything)), "/data/kseg-journal.0".as_ref());
        let bytes = found.names().read(path, 1 << 30).unwrap().unwrap();
        found.names().write(path, &bytes[..11 * 4096 + 1000], true).unwrap();
        let error = builder(found).open("/data").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert!(
            error.to_string().starts_with("/data/kseg-journal.0: the journal is damaged at position 45056"),
            "{error}"
        );
    });
}
