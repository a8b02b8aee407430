//! The I/O of a short run and of a new topic.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{Backend, Call, Metered};
use kseg_store::TopicConfig;

use crate::topics::{append, first, memory, open, wait_for_clock, with_fixed_schedule};

/// Opens the store, appends one record to `topic` and closes it.
fn run(disk: &Arc<Metered>, topic: &str) {
    disk.reset();
    let store = open(disk.clone());
    append(&first(&store, topic, TopicConfig::new()), 0);
    store.close().unwrap();
}

#[test]
fn a_run_with_one_append_takes_two_syncs() {
    with_fixed_schedule(|| {
        let disk = Arc::new(Metered::new(memory()));
        run(&disk, "t");
        // A later timestamp adds an entry to the time index, which needs no sync.
        wait_for_clock(Duration::from_millis(1));
        run(&disk, "t");

        let syncs_of = |call| match call {
            Call::Replace => 2,
            Call::Flush | Call::SyncDir | Call::SyncFile | Call::WriteFile => 1,
            _ => 0,
        };
        let tallies = disk.tallies();
        let syncs: u64 = tallies.iter().map(|((call, _), tally)| syncs_of(*call) * tally.calls).sum();
        assert_eq!(syncs, 2, "{tallies:?}");
    });
}

#[test]
fn short_runs_keep_the_manifest_small() {
    let disk = Arc::new(Metered::new(memory()));
    for _ in 0..140 {
        run(&disk, "t");
        let manifest = disk.names().stat("/data/kseg-manifest".as_ref()).unwrap().unwrap();
        // Each run adds a claim, until the 63rd replaces the file.
        assert!(manifest.len < 500 + 63 * 110, "{manifest:?}");
    }
}

#[test]
fn a_topic_with_one_record_only_creates_its_offset_index() {
    with_fixed_schedule(|| {
        let disk = Arc::new(Metered::new(memory()));
        run(&disk, "t");

        let calls = [Call::Open, Call::SetLen, Call::Reserve, Call::Map, Call::Flush, Call::SyncFile];
        assert_eq!(calls.map(|call| disk.calls(call, "index").calls), [1, 0, 0, 0, 0, 0]);
    });
}
