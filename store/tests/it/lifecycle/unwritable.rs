//! A topic whose folder cannot be written, next to topics that work.

use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_store::{Ack, Health, Partition, Record, Result, Store, TopicConfig};

use crate::journal::losses;
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{
    DAY, append, builder, eventually, first, memory, offsets, open, settle, simulated, with_fixed_schedule,
};

const EACCES: i32 = 13;

struct Fixture {
    faulty: Arc<Faulty>,
    store: Store,
    stuck: Partition,
    other: Partition,
}

impl Fixture {
    /// Opens a store whose journal holds six commits. `stuck` has one record, and cannot start the segment for the next.
    fn new(disk: Arc<dyn Backend>) -> Fixture {
        let faulty = Arc::new(Faulty::new(disk));
        let store = builder(faulty.clone()).journal_size(32 << 10).open("/data").unwrap();
        let [stuck, other] = ["stuck", "other"].map(|name| first(&store, name, TopicConfig::new()));
        append(&stuck, 8);
        stuck.flush_to_segments().unwrap();
        deny(&faulty, "/data/stuck-0");
        Fixture { faulty, store, stuck, other }
    }

    fn submit(&self, partitions: &[&Partition]) -> Result<Ack> {
        let mut transaction = self.store.transaction();
        for partition in partitions {
            transaction.append(partition, Record::new("value"))?;
        }
        transaction.commit()
    }

    fn commit(&self, partitions: &[&Partition], count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.submit(partitions)?.wait().map(drop))
    }

    /// Returns the states of the store, `other` and `stuck`.
    fn states(&self) -> [Health; 3] {
        let stats = self.store.stats();
        [stats.state, stats.partitions[0].state, stats.partitions[1].state]
    }
}

fn deny(faulty: &Faulty, folder: &str) {
    for call in [Call::Open, Call::Remove, Call::Rename, Call::WriteFile, Call::Replace] {
        faulty.inject(Fault::on(call).under(folder).always().error(EACCES));
    }
}

/// Returns the number of records in `stuck` and `other` after a restart.
fn counts(disk: Arc<dyn Backend>) -> [u64; 2] {
    let view = builder(disk.clone()).open_read_only("/data").unwrap();
    let reader = view.topic("stuck").unwrap().partition(0).unwrap().read_all().unwrap();
    let seen = Vec::from_iter(reader.map(|record| record.unwrap().offset()));

    let store = open(disk);
    let found = ["stuck", "other"].map(|name| offsets(&first(&store, name, TopicConfig::new())));
    assert_eq!(seen, found[0]);
    assert!(!store.recovery().to_string().contains("journalled records are saved"), "{}", store.recovery());
    found.map(|offsets| offsets.len() as u64)
}

#[test]
fn other_topics_keep_committing_compacting_and_expiring() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let fixture = Fixture::new(disk.clone());
        let Fixture { store, stuck, other, .. } = &fixture;
        // This record alone is larger than the journal.
        stuck.append(Record::new(vec![7; 40_000])).and_then(Ack::wait).unwrap();
        fixture.commit(&[other], 50).unwrap();

        let table = first(store, "table", TopicConfig::new().compacted(true));
        let expiring = first(store, "expiring", TopicConfig::new().retention(DAY));
        for partition in [&table, &expiring].repeat(5) {
            append(partition, 2);
        }
        store.run_maintenance().unwrap();
        assert_eq!((offsets(&table), offsets(&expiring)), (vec![4], vec![]));

        store.delete_topic("expiring").unwrap();
        append(&first(store, "expiring", TopicConfig::new()), 0);
        other.delete_before(10).unwrap();
        assert!(store.stats().journal_bytes < 200_000);

        assert_eq!(offsets(stuck), [0, 1]);
        assert_eq!(counts(Arc::new(disk.after(Loss::Everything))), [2, 40]);
        assert!(store.close().unwrap_err().to_string().contains("stuck-0"));
        assert_eq!(counts(disk), [2, 40]);
    });
}

#[test]
fn an_unwritable_topic_is_reported_and_recovers_on_its_own() {
    simulated(|| {
        let fixture = Fixture::new(memory());
        let Fixture { store, stuck, other, faulty } = &fixture;
        append(stuck, 0);
        fixture.commit(&[other], 10).unwrap();

        let errors = store.take_background_errors();
        assert!(matches!(&errors[..], [error] if error.to_string().contains("stuck-0")), "{errors:?}");
        assert_eq!(fixture.states(), [Health::Degraded, Health::Healthy, Health::Degraded]);
        assert_eq!(store.stats().last_error, Some(errors[0].to_string()));

        faulty.clear();
        eventually(|| store.stats().journal_bytes == 0);
        assert_eq!(fixture.states(), [Health::Healthy; 3]);
        assert_eq!(store.stats().partitions[1].last_error, Some(errors[0].to_string()));
        store.close().unwrap();
        assert_eq!(fixture.states(), [Health::Closed; 3]);
    });
}

#[test]
fn a_store_opens_without_its_unwritable_topic() {
    with_fixed_schedule(|| {
        // A read-only folder still lets its files be written.
        let read_only_folder = |faulty: &Faulty, folder: &str| {
            let next_segment = format!("{folder}/{:020}.log", 1);
            faulty.inject(Fault::on(Call::Open).under(next_segment).always().error(EACCES));
        };
        let all_files: fn(&Faulty, &str) = deny;

        for (closes, deny) in [(true, all_files), (false, all_files), (false, read_only_folder)] {
            let disk = Arc::new(PowerLoss::new());
            let fixture = Fixture::new(disk.clone());
            fixture.commit(&[&fixture.stuck, &fixture.other], 1).unwrap();
            if closes {
                fixture.faulty.clear();
                fixture.store.close().unwrap();
            }
            let disk = Arc::new(disk.after(Loss::Everything));
            let faulty = Arc::new(Faulty::new(disk.clone()));
            deny(&faulty, "/data/stuck-0");

            for offset in 1..3 {
                let store = open(faulty.clone());
                let report = store.recovery().to_string();
                // After a close, the first use finds it.
                assert_eq!(
                    report.contains("topic stuck is unavailable"),
                    !store.recovery().clean_shutdown,
                    "{report}"
                );
                assert!(store.topic("stuck").unwrap_err().to_string().contains("os error 13"));
                assert_eq!(store.stats().partitions[1].state, Health::Unavailable);

                let other = first(&store, "other", TopicConfig::new());
                assert_eq!(other.append(Record::new("")).and_then(Ack::wait).unwrap(), offset);
                store.run_maintenance().and_then(|()| store.close()).unwrap();
            }

            let store = open(faulty.clone());
            faulty.clear();
            assert_eq!(offsets(&first(&store, "stuck", TopicConfig::new())), [0, 1]);
            assert_eq!(counts(Arc::new(disk.after(Loss::Everything))), [2, 3]);
        }
    });
}

#[test]
fn records_that_are_written_and_not_synced_stay_in_the_journal() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let fixture = Fixture::new(disk.clone());
        fixture.faulty.clear();
        fixture.faulty.inject(Fault::on(Call::SyncDir).under("/data/stuck-0").always().error(EACCES));
        append(&fixture.stuck, 0);

        fixture.commit(&[&fixture.other], 20).unwrap();
        fixture.commit(&[&fixture.stuck], 1).unwrap_err();
        assert_eq!(counts(Arc::new(disk.after(Loss::Everything))), [2, 20]);
    });
}

#[test]
fn a_transaction_with_an_unwritable_topic_fails_alone() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new(memory());
        let Fixture { store, stuck, other, faulty } = &fixture;
        let third = first(store, "third", TopicConfig::new());
        append(stuck, 0);
        stuck.flush_to_segments().unwrap_err();

        let acks = [&[&third][..], &[stuck, other], &[&third]].map(|parts| fixture.submit(parts).unwrap());
        assert_eq!(acks.map(|ack| ack.wait().ok()), [Some(0), None, Some(1)]);
        assert_eq!(fixture.states(), [Health::Degraded, Health::Healthy, Health::Degraded]);

        faulty.clear();
        fixture.commit(&[stuck, other], 1).unwrap();
        assert_eq!((offsets(stuck), offsets(other)), (vec![0, 1, 2], vec![0]));
        assert_eq!(fixture.states(), [Health::Healthy; 3]);
    });
}

#[test]
fn compaction_resumes_when_its_folder_is_writable_again() {
    with_fixed_schedule(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let store = open(faulty.clone());
        let table = first(&store, "table", TopicConfig::new().compacted(true));
        (0..3).for_each(|_| append(&table, 2));

        faulty.inject(Fault::on(Call::Open).role("cleaned").always().error(EACCES));
        let error = store.run_maintenance().unwrap_err();
        let stats = store.stats();
        assert_eq!((stats.state, stats.last_error), (Health::Degraded, Some(error.to_string())));

        faulty.clear();
        store.run_maintenance().unwrap();
        assert_eq!((store.stats().state, offsets(&table)), (Health::Healthy, vec![2]));
    });
}

#[test]
fn a_failed_sync_shows_in_the_state_of_the_store_and_its_partitions() {
    with_fixed_schedule(|| {
        let fixture = Fixture::new(memory());
        assert_eq!((fixture.states(), fixture.store.stats().last_error), ([Health::Healthy; 3], None));

        settle();
        fixture.faulty.inject(Fault::on(Call::Flush).error(Fault::EIO));
        fixture.commit(&[&fixture.other], 1).unwrap_err();
        assert_eq!(fixture.states(), [Health::Offline; 3]);
        assert!(fixture.store.stats().last_error.unwrap().contains("os error 5"));
    });
}

#[test]
fn power_loss_next_to_an_unwritable_topic_keeps_whole_transactions() {
    with_fixed_schedule(|| {
        sweep(0.., 4, |call| {
            let disk = Arc::new(simulated_disk());
            let fixture = Fixture::new(disk.clone());
            let Fixture { store, stuck, other, .. } = &fixture;
            let third = first(store, "third", TopicConfig::new());
            // The frame of the new topic would take the place of a commit.
            store.flush_to_segments().unwrap();
            disk.cut_at(disk.calls() + call);

            // The records reach both files of the journal before the first checkpoint fails.
            fixture.commit(&[stuck, other], 10).unwrap_err();
            let committed = fixture.commit(&[&third], 7);
            let is_off = disk.is_off();
            assert!(is_off || (committed.is_ok() && other.end_offset() >= 3));

            for loss in losses(call).into_iter().chain([Loss::Nothing]) {
                let [in_stuck, in_other] = counts(Arc::new(disk.after(loss)));
                assert!(
                    in_other >= other.end_offset() && in_stuck == in_other + 1,
                    "{loss:?} at call {call}"
                );
            }
            is_off
        });
    });
}
