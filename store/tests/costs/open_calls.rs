//! The calls of a short program on a store with many partitions: open, first use, a new topic and close.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Metered, PowerLoss};
use kseg_log::{Log, OpenOptions};
use kseg_store::{Record, Store, StoreBuilder, TopicConfig};

use crate::cost::Cost;
use crate::cost::Count::{Allocations, Calls, Syncs};

/// The backend calls and the syncs of each step.
type Counts = Vec<(&'static str, u64, u64)>;

fn open(disk: &Arc<Metered>) -> Store {
    let builder = Store::builder().custom_backend(disk.clone());
    builder.maintenance_interval(Duration::from_secs(86_400)).open("/data").unwrap()
}

fn append(store: &Store, topic: &str, index: u32) {
    let partition = store.topic(topic).unwrap().partition(index).unwrap();
    partition.append(Record::new("value")).unwrap().wait().unwrap();
}

/// Counts the steps on a closed store with this many topics, and partitions in each.
fn count(topics: u32, partitions: u32) -> Counts {
    simulation::run(0, move || {
        let spec = StoreBuilder::DEFAULT_BACKEND.parse().unwrap();
        let disk = Arc::new(Metered::new(Arc::new(PowerLoss::imitating(spec, 0))));
        let store = open(&disk);
        for topic in 0..topics {
            store.topic_with(&format!("t{topic}"), TopicConfig::new().partitions(partitions)).unwrap();
        }
        append(&store, "t0", 0);
        store.close().unwrap();

        let mut counts = Counts::new();
        let mut step = |name, work: &mut dyn FnMut()| {
            let cost = Cost::measure(&disk, work);
            // A disk in memory reports no allocated blocks, so each open restores those of the reserve.
            let of_reserve =
                disk.tallies().into_iter().filter(|((_, file), _)| file.starts_with("kseg-reserve"));
            let calls = cost.get(Calls) - of_reserve.map(|(_, tally)| tally.calls).sum::<u64>();
            counts.push((name, calls, cost.get(Syncs)));
        };
        let mut store = None;
        let mut start = || store = Some(open(&disk));
        step("open", &mut start);
        let store = store.unwrap();
        step("first append", &mut || append(&store, "t0", 0));
        step("close", &mut || store.close().unwrap());

        let store = open(&disk);
        step("first read", &mut || drop(store.topic("t0").unwrap().partition(0).unwrap().get(0).unwrap()));
        step("close without a change", &mut || store.close().unwrap());

        let store = open(&disk);
        step("new topic", &mut || drop(store.topic("new").unwrap()));
        store.close().unwrap();
        counts
    })
}

#[test]
fn the_calls_of_a_short_program_do_not_grow_with_the_topics() {
    let expected = [
        ("open", 22, 0),
        ("first append", 15, 1),
        ("close", 17, 1),
        ("first read", 11, 0),
        ("close without a change", 5, 0),
        // Two of these are small files that are written without a sync.
        ("new topic", 16, 3),
    ];

    assert_eq!(count(70, 1), expected);
    assert_eq!(count(300, 1), expected);
}

#[test]
fn the_calls_of_a_short_program_do_not_grow_with_the_partitions() {
    assert_eq!(count(1, 300), count(1, 70));
}

#[test]
fn a_short_program_reads_only_the_names_of_unused_topics() {
    let allocations = |topics: u32| {
        simulation::run(0, move || {
            let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
            let store = open(&disk);
            for topic in 0..topics {
                store.topic(&format!("t{topic}")).unwrap();
            }
            store.close().unwrap();

            let run = || {
                let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
                append(&store, "t0", 0);
                store.close().unwrap();
            };
            run();
            Cost::measure(&disk, run).get(Allocations)
        })
    };

    // The listing, both tables of the manifest and the cleaner each copy a name. Parsing a topic takes more than all of them.
    let per_topic = (allocations(120) - allocations(20)) as f64 / 100.0;
    assert!(per_topic < 8.0, "{per_topic}");
}

#[test]
fn an_unused_topic_of_a_small_store_costs_no_sync() {
    let syncs = |topics| Vec::from_iter(count(topics, 1).into_iter().map(|(.., syncs)| syncs));

    assert_eq!([syncs(10), syncs(60)], [[0, 1, 1, 0, 0, 3]; 2]);
}

#[test]
fn an_open_does_not_read_the_records_of_earlier_short_runs() {
    simulation::run(0, || {
        let spec = StoreBuilder::DEFAULT_BACKEND.parse().unwrap();
        let disk = Arc::new(Metered::new(Arc::new(PowerLoss::imitating(spec, 0))));
        let calls_after = |runs| {
            for _ in 0..runs {
                let store = open(&disk);
                store.topic("t0").unwrap().append(Record::new([0; 2500])).unwrap().wait().unwrap();
                store.close().unwrap();
            }
            Cost::measure(&disk, || open(&disk).close().unwrap()).get(Calls)
        };

        assert_eq!(calls_after(10), calls_after(10));
    });
}

#[test]
fn a_short_run_of_a_log_takes_32_calls_of_the_backend() {
    simulation::run(0, || {
        let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
        let run = || {
            let log = Log::open_unreplicated("/events-0", OpenOptions::new(disk.clone())).unwrap();
            log.append_record(None, Some(&[7; 256])).unwrap();
            log.sync().unwrap();
            log.close().unwrap();
        };
        run();
        // A record with a later time also extends the time index.
        simulation::advance(Duration::from_millis(10));

        let cost = Cost::measure(&disk, run);
        assert_eq!((cost.get(Calls), cost.get(Syncs)), (32, 2), "{:?}", disk.tallies());
    });
}

#[test]
fn an_empty_or_drained_partition_needs_no_further_sync() {
    for (partitions, is_drained) in [(1, false), (1, true), (20, false), (20, true)] {
        simulation::run(0, move || {
            let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
            let store = open(&disk);
            let topic = store.topic_with("t", TopicConfig::new().partitions(partitions)).unwrap();
            if is_drained {
                append(&store, "t", 0);
                topic.partition(0).unwrap().delete_before(1).unwrap();
                store.run_maintenance().unwrap();
            }
            store.close().unwrap();

            let read = Cost::measure(&disk, || {
                let store = open(&disk);
                for partition in store.topic("t").unwrap().partitions() {
                    assert_eq!(partition.read_all().unwrap().count(), 0);
                }
                store.close().unwrap();
            });
            let appended = Cost::measure(&disk, || {
                let store = open(&disk);
                append(&store, "t", 0);
                store.close().unwrap();
            });

            let syncs = [read.get(Syncs), appended.get(Syncs)];
            // One of the three is the time index, which is written without a sync.
            assert_eq!(syncs, [0, 3], "{partitions} partitions, drained: {is_drained}");
        });
    }
}
