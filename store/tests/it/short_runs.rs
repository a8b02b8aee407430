//! The limits of unused topics in a large store, whose program ends before the first maintenance run.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env::simulation::advance;
use kseg_io_backends::{Call, Metered};
use kseg_store::{Backend, Record, Store, TopicConfig};

use crate::topics::{DAY, append, builder, first, memory, open, with_fixed_schedule};

const HOUR: Duration = Duration::from_secs(60 * 60);

/// Returns a closed store of more than 64 partitions, after `write` has run without maintenance.
fn large_store(write: impl FnOnce(&Store)) -> Arc<Metered> {
    let disk = Arc::new(Metered::new(memory()));
    let store = open(disk.clone());
    store.topic_with("wide", TopicConfig::new().partitions(64)).unwrap();
    write(&store);
    store.close().unwrap();
    disk
}

/// Opens and closes the store with default settings. Returns the numbers of segments and time indexes that this has opened.
fn short_run(disk: &Arc<Metered>) -> [u64; 2] {
    let opened = || ["log", "timeindex"].map(|kind| disk.calls(Call::Open, kind).calls);
    let before = opened();
    Store::builder().custom_backend(disk.clone()).open("/data").unwrap().close().unwrap();
    let after = opened();
    [after[0] - before[0], after[1] - before[1]]
}

fn records(disk: Arc<dyn Backend>, topic: &str) -> usize {
    let store = builder(disk).open_read_only("/data").unwrap();
    store.topic(topic).unwrap().partition(0).unwrap().read_all().unwrap().count()
}

#[test]
fn a_short_run_opens_only_the_topics_that_have_expired() {
    with_fixed_schedule(|| {
        let disk = large_store(|store| {
            append(&first(store, "brief", TopicConfig::new().retention(Duration::from_secs(60))), 0);
            for name in ["a", "b", "c"] {
                append(&first(store, name, TopicConfig::new().retention(DAY)), 0);
            }
        });
        assert_eq!(short_run(&disk), [0, 0]);

        advance(Duration::from_secs(61));
        short_run(&disk);
        assert_eq!([records(disk.clone(), "brief"), records(disk.clone(), "a")], [0, 1]);

        advance(2 * HOUR);
        assert_eq!(short_run(&disk), [0, 3]);
        assert_eq!(short_run(&disk), [0, 0]);

        advance(DAY);
        short_run(&disk);
        assert_eq!(["a", "b", "c"].map(|name| records(disk.clone(), name)), [0; 3]);
    });
}

#[test]
fn a_short_run_compacts_an_unused_topic_once() {
    with_fixed_schedule(|| {
        let disk = large_store(|store| {
            let state = first(store, "state", TopicConfig::new().compacted(true));
            (0..10).for_each(|_| append(&state, 0));
        });

        advance(2 * HOUR);
        short_run(&disk);
        assert_eq!(records(disk.clone(), "state"), 1);

        advance(2 * HOUR);
        assert_eq!(short_run(&disk), [0, 0]);
    });
}

#[test]
fn a_wrong_time_index_or_checkpoint_does_not_stop_the_limits() {
    with_fixed_schedule(|| {
        let disk = large_store(|store| {
            append(&first(store, "brief", TopicConfig::new().retention(HOUR)), 0);
            let state = first(store, "state", TopicConfig::new().compacted(true));
            (0..10).for_each(|_| append(&state, 0));
        });
        let names = disk.names();
        let time_index = "/data/brief-0/00000000000000000000.timeindex".as_ref();
        let mut entry = names.read(time_index, 12).unwrap().unwrap();
        entry[1] ^= 1;
        names.replace(time_index, &entry).unwrap();
        names.replace("/data/cleaner-offset-checkpoint".as_ref(), b"0\n1\nstate 0 50\n").unwrap();

        advance(2 * HOUR);
        short_run(&disk);

        assert_eq!(["brief", "state"].map(|name| records(disk.clone(), name)), [0, 1]);
    });
}

#[test]
fn a_short_run_does_the_work_that_the_previous_run_has_left() {
    with_fixed_schedule(|| {
        let config = TopicConfig::new;
        let cases = [
            (config().retention(DAY), 5, 0..=0),
            (config().retention_bytes(1 << 20), 0, 11..=20),
            (config().compacted(true), 0, 1..=1),
        ];

        for (config, age_days, expected) in cases {
            let disk = large_store(|store| {
                let partition = first(store, "unused", config);
                let time = kseg_io_backends::internal::env::now() - DAY * age_days;
                for _ in 0..40 {
                    let record = Record::new(vec![7; 100_000]).key("key").timestamp(time);
                    partition.append(record).unwrap().wait().unwrap();
                }
            });

            short_run(&disk);

            let count = records(disk, "unused");
            assert!(expected.contains(&count), "{count} records, expected {expected:?}");
        }
    });
}
