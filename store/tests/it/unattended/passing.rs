//! Conditions that must leave no lasting failure.

use std::time::UNIX_EPOCH;

use futures::FutureExt;
use kseg_io_backends::internal::env;
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_store::testing::simulate;
use kseg_store::{ErrorKind, Health};

use super::*;
use crate::sweep::sweep_copies;
use crate::topics::simulated;

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn a_lack_of_descriptors_at_any_step_of_a_swap_passes() {
    let base = closed_store(rolling().compacted(true), |_| {});

    sweep_copies(&base, 1, |disk, sync| {
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = builder(faulty.clone()).open(ROOT).unwrap();
        faulty.inject(
            Fault::on(Call::SyncDir).under("/data/jobs-0").nth(sync + 1).always().error(Fault::EMFILE),
        );
        let has_failed = store.run_maintenance().is_err() || faulty.fired() > 0;
        faulty.clear();

        let crashed = open(&Arc::new(disk.after(Loss::Random(sync))));
        assert!(offsets(&first(&crashed, "jobs")).ends_with(&[35, 36, 37, 38, 39]));

        assert_eq!(append(&first(&store, "jobs"), 1), 40);
        store.run_maintenance().unwrap();
        assert_eq!(store.stats().state, Health::Healthy);
        assert!(offsets(&first(&store, "jobs"))[0] > 20);
        assert_eq!([files(&*disk, ROOT, ".swap"), files(&*disk, ROOT, ".cleaned")].concat(), []);
        has_failed
    });
}

#[test]
fn stored_records_can_be_copied_after_the_clock_is_set_back() {
    simulate(0..1, |machine| {
        let store = machine.open()?;
        let (orders, audit) = (first(&store, "orders"), first(&store, "audit"));
        let order = orders.get(append(&orders, 1))?.unwrap();
        machine.set_clock(UNIX_EPOCH + Duration::from_secs(30));

        let refused = audit
            .append(Record::new("new").timestamp(order.timestamp() + Duration::from_secs(1)))
            .unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);

        let mut transaction = store.transaction();
        transaction.append(&audit, Record::from(&order))?;
        transaction.commit()?.wait()?;
        assert_eq!(audit.get(0)?.unwrap().timestamp(), order.timestamp());
        Ok(store.close()?)
    });
}

/// Returns topics whose checks roll the active segment after an hour.
fn rolled_hourly() -> [TopicConfig; 3] {
    let retained = || TopicConfig::new().retention(HOUR * 24 * 365).set("segment.ms", 3_600_000);
    [retained(), TopicConfig::new().compacted(true), retained().set("cleanup.policy", "compact,delete")]
}

#[test]
fn late_records_roll_by_the_time_of_their_arrival() {
    simulated(|| {
        for (config, reopens) in
            rolled_hourly().into_iter().flat_map(|config| [(config.clone(), false), (config, true)])
        {
            let disk = Arc::new(PowerLoss::new());
            let mut store = open(&disk);
            store.topic_with("t", config).unwrap();
            let late = env::now() - HOUR * 24 * 8;

            let mut rolls = Vec::new();
            for step in 0..10 {
                let partition = first(&store, "t");
                partition.append(Record::new("late").key("key").timestamp(late)).unwrap().wait().unwrap();
                store.run_maintenance().unwrap();

                let next = PathBuf::from(format!("{ROOT}/t-0/{:020}.log", step + 1));
                rolls.extend(disk.names().stat(&next).unwrap().map(|_| step));
                if reopens {
                    store.close().unwrap();
                    store = open(&disk);
                }
                env::sleep(HOUR / 4);
            }
            assert_eq!(rolls, [0, 4, 8]);
            store.close().unwrap();
        }
    });
}

#[test]
fn a_segment_rolls_by_age_after_the_clock_is_set_back() {
    simulated(|| {
        for config in rolled_hourly() {
            let disk = Arc::new(PowerLoss::new());
            let store = open(&disk);
            store.topic_with("t", config).unwrap();
            first(&store, "t").append(Record::new("early").key("key")).unwrap().wait().unwrap();
            let has_rolled = || {
                store.run_maintenance().unwrap();
                disk.names().stat(Path::new("/data/t-0/00000000000000000001.log")).unwrap().is_some()
            };
            assert!(!has_rolled());

            env::simulation::set_wall_clock(env::now() - HOUR * 24 * 30);
            assert!(!has_rolled());
            env::sleep(HOUR);
            assert!(has_rolled());
            store.close().unwrap();
        }
    });
}

#[test]
fn short_runs_apply_retention_whether_or_not_they_close_the_store() {
    simulate(0..2, |machine| {
        for _ in 0..12 {
            let store = machine.open()?;
            let events = store.topic_with("events", TopicConfig::new().retention_bytes(1 << 20))?;
            assert!(store.stats().partitions[0].bytes <= 2 << 20);

            events.append(Record::new(vec![0; 300_000]))?.wait()?;
            if machine.seed() == 0 { store.close()? } else { machine.cut_power() }
        }
        Ok(())
    });
}

#[test]
fn a_cancelled_call_takes_effect_before_the_next_one() {
    simulate(0..5, |machine| {
        let store = machine.open()?;
        let jobs = first(&store, "jobs");
        jobs.save_position("reader", append(&jobs, 2))?;

        drop(jobs.delete_position_async("reader").now_or_never());
        jobs.save_position("reader", 2)?;
        drop(jobs.save_position_async("gone", 1).now_or_never());
        jobs.delete_position("gone")?;
        drop(store.delete_topic_async("other").now_or_never());
        append(&first(&store, "other"), 1);

        machine.advance(Duration::from_secs(5));
        assert_eq!(jobs.positions()?, [("reader".to_owned(), 2)].into());
        assert_eq!(offsets(&first(&store, "other")), [0]);
        Ok(store.close()?)
    });
}

#[test]
fn a_topic_whose_creation_failed_at_first_survives_a_power_loss() {
    for nth in 1..=2 {
        let disk = Arc::new(crate::sweep::simulated_disk());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = builder(faulty.clone()).journal_size(0).open(ROOT).unwrap();
        first(&store, "other");

        faulty.inject(Fault::on(Call::SyncDir).nth(nth).error(24));
        let topic = store.topic("jobs").or_else(|_| store.topic("jobs")).unwrap();
        assert_eq!(faulty.fired(), 1);
        append(&topic.partition(0).unwrap(), 1);

        assert_eq!(offsets(&first(&open(&Arc::new(disk.after(Loss::Everything))), "jobs")), [0]);
    }
}

#[test]
fn a_store_that_was_opened_on_a_full_disk_detects_losses_again() {
    let disk = closed_store(rolling(), |_| {});
    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::Write).under("/data/kseg-manifest").always().error(Fault::ENOSPC));
    let store = builder(faulty.clone()).open(ROOT).unwrap();
    assert!(faulty.fired() > 0);
    faulty.clear();

    append(&first(&store, "jobs"), 1);
    store.run_maintenance().unwrap();
    append(&first(&store, "jobs"), 1);

    // Only a current manifest reveals a lost journal.
    let crashed = killed(&disk);
    for (path, _) in files(&*crashed, ROOT, "kseg-journal.") {
        crashed.names().remove(&path).unwrap();
    }
    let error = builder(crashed).open(ROOT).unwrap_err();
    assert!(error.to_string().contains("the journal is missing"), "{error}");
}
