//! Calls from a thread that unwinds from a panic of the application.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kseg_io_backends::{Call, Moment, Watched};
use kseg_store::{Ack, ErrorKind, Record, TopicConfig};

use crate::topics::{append, builder, eventually, first, memory, offsets, open};

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Runs `work` in a destructor during a panic.
fn while_unwinding(work: impl Fn()) {
    let mut passed = false;
    let _panic = catch_unwind(AssertUnwindSafe(|| {
        let _guard = OnDrop(|| passed = catch_unwind(AssertUnwindSafe(&work)).is_ok());
        resume_unwind(Box::new("a bug in the application"));
    }));
    assert!(passed);
}

#[test]
fn every_call_works_while_the_caller_unwinds() {
    for closes in [false, true] {
        let disk = memory();
        while_unwinding(|| {
            let store = open(disk.clone());
            let events = first(&store, "events", TopicConfig::new());
            let table = first(&store, "table", TopicConfig::new().compacted(true));
            let calls: [&dyn Fn() -> kseg_store::Result<()>; 8] = [
                &|| events.flush(),
                &|| store.flush(),
                &|| store.flush_to_segments(),
                &|| events.delete_before(2),
                &|| events.save_position("reader", 3),
                &|| store.backup("/backup").map(drop),
                &|| store.run_maintenance(),
                &|| store.delete_topic("table"),
            ];
            for call in calls {
                append(&table, 1);
                let mut transaction = store.transaction();
                transaction.append(&events, Record::new("value")).unwrap();
                transaction.commit().and_then(Ack::wait).unwrap();
                call().unwrap();
            }

            append(&events, 0);
            if closes {
                store.close().unwrap();
            }
        });

        let store = open(disk.clone());
        assert!(store.recovery().clean_shutdown);
        assert_eq!(offsets(&first(&store, "events", TopicConfig::new())), [2, 3, 4, 5, 6, 7, 8]);
        let backup = builder(disk).open("/backup").unwrap();
        assert_eq!(offsets(&first(&backup, "events", TopicConfig::new())), [2, 3, 4, 5]);
    }
}

#[test]
fn a_backend_panic_takes_the_store_offline_while_the_caller_unwinds() {
    let disk = memory();
    while_unwinding(|| {
        let armed = AtomicBool::new(true);
        let backend = Watched::new(disk.clone(), move |moment, call, path| {
            let is_segment = path.extension().is_some_and(|extension| extension == "log");
            if (moment, call) == (Moment::Before, Call::Write) && is_segment {
                assert!(!armed.swap(false, Ordering::SeqCst));
            }
        });
        let store = open(Arc::new(backend));
        let [events, other] = ["events", "other"].map(|name| first(&store, name, TopicConfig::new()));
        append(&events, 0);

        assert_eq!(events.flush_to_segments().unwrap_err().kind(), ErrorKind::ReopenRequired);
        let refused = other.append(Record::new("value")).and_then(Ack::wait);
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ReopenRequired);
    });
    assert_eq!(offsets(&first(&open(disk), "events", TopicConfig::new())), [0]);
}

#[test]
fn a_backend_that_keeps_panicking_in_syncs_does_not_abort_the_process() {
    for good_syncs in 0.. {
        let disk = memory();
        let syncs = Arc::new(AtomicU64::new(0));
        let counter = syncs.clone();
        let backend = Watched::new(disk.clone(), move |moment, call, _| {
            let is_sync = (moment, call) == (Moment::Before, Call::Flush);
            if is_sync && counter.fetch_add(1, Ordering::SeqCst) >= good_syncs {
                resume_unwind(Box::new("a bug in the backend"));
            }
        });

        let mut acknowledged = Vec::new();
        let _panic = catch_unwind(AssertUnwindSafe(|| -> kseg_store::Result<()> {
            let store = builder(Arc::new(backend)).open("/data")?;
            let events = store.topic("events")?.partition(0)?;
            for size in [10, 10, 100_000] {
                acknowledged.push(events.append(Record::new(vec![7; size]))?.wait()?);
            }
            store.close()
        }));

        // Background threads can hold the lock of the failed store a little longer.
        let mut store = None;
        eventually(|| {
            store = builder(disk.clone()).open("/data").ok();
            store.is_some()
        });
        let stored = offsets(&first(&store.unwrap(), "events", TopicConfig::new()));
        assert!(stored.starts_with(&acknowledged), "after {good_syncs} syncs: {stored:?}");
        if syncs.load(Ordering::SeqCst) <= good_syncs {
            assert_eq!(acknowledged, [0, 1, 2]);
            break;
        }
    }
}
