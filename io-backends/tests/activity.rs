//! The calls that each backend makes. This is a separate program with one test, because they are counted per process.
#![cfg(all(uring, not(loom)))]

#[path = "support/skip.rs"]
mod skip;

use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Activity, Appender, BackendSpec, OpenHow, appender, flush_all};

/// Returns the numbers of ring operations, ring calls and sync calls that `work` causes.
fn count(work: impl FnOnce()) -> [u64; 3] {
    let before = Activity::now();
    work();
    let after = Activity::now();
    [
        after.ring_operations - before.ring_operations,
        after.ring_calls - before.ring_calls,
        after.sync_calls - before.sync_calls,
    ]
}

fn append(log: &Arc<dyn Appender>) {
    log.append(Bytes::from_static(&[7; 1000]).into()).unwrap();
}

#[test]
fn each_backend_commits_and_flushes_groups_in_its_own_way() {
    // The ring operations and sync calls of one commit. Without either, it is a write-through call.
    let expected = [
        ("std", [0, 1]),
        ("std+direct,zeroed=1m", [0, 0]),
        ("uring", [1, 0]),
        ("uring+direct,zeroed=1m", [1, 0]),
        ("uring,inline=64k", [0, 1]),
        ("uring+direct,zeroed=1m,inline=16k", [0, 1]),
    ];
    for (spec, [in_ring, syncs]) in expected {
        let dir = tempfile::tempdir().unwrap();
        let backend = match spec.parse::<BackendSpec>().unwrap().open_in(dir.path()) {
            Ok(opened) => opened.backend,
            Err(error) => {
                skip::skip(error.unavailable().unwrap().what, &error);
                continue;
            }
        };
        let create =
            |index: u32| backend.open(&dir.path().join(index.to_string()), OpenHow::CreateNew).unwrap();
        let logs: Vec<_> = (0..10).map(|index| appender(create(index), 0).unwrap()).collect();

        logs.iter().for_each(append);
        let [operations, _, sync_calls] = count(|| assert!(flush_all(&logs).iter().all(Result::is_ok)));
        assert_eq!([operations, sync_calls], if in_ring == 1 { [10, 0] } else { [0, 10] }, "{spec}");

        append(&logs[0]);
        let [operations, _, sync_calls] = count(|| assert_eq!(logs[0].flush().unwrap(), 2000));
        assert_eq!([operations, sync_calls], [in_ring, syncs], "{spec}");

        let file = Arc::clone(logs[0].file());
        file.read_at(&mut [0; 2000], 0).unwrap();
        let cached = count(|| assert!(file.start_read(1, 1000).is_ready(), "{spec}"));
        assert_eq!(cached, [0; 3], "{spec}");
    }
}
