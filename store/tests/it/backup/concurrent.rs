//! Backups of a store that changes meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kseg_store::{Durability, Store};

use super::{CONSUMER, builder, contents, fill, open_clean, partition, small};
use crate::sample::size;
use crate::{real_files, real_store};

/// Calls each of `workers` in a loop on its own thread while `test` runs.
pub(super) fn under_load(workers: &[&(dyn Fn() + Sync)], test: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for worker in workers {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    worker();
                }
            });
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(test));
        stop.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
fn backup_is_consistent_during_writes_cleanup_and_topic_changes() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, target) = (real_files::backend(), dir.path().join("backup"));
    let store = real_store::open(dir.path().join("store")).unwrap();
    let queue = partition(&store, "queue", small().retention_bytes(2 << 20).durability(Durability::Buffered));
    let table = partition(&store, "table", small().compacted(true));
    fill(&table, 5, 80);
    let produce = || {
        fill(&queue, 2, 40_000);
        fill(&table, 1, 80_000);
        queue.save_position(CONSUMER, queue.end_offset()).unwrap();
    };
    let churn = || {
        fill(&partition(&store, "brief", small()), 1, 80);
        store.delete_topic("brief").unwrap();
    };
    under_load(&[&produce, &churn, &|| store.run_maintenance().unwrap()], || {
        let mut round = 0;
        while round < size(2, crate::sample::share(12, 2)) || queue.start_offset() == 0 {
            round += 1;
            let acknowledged = [queue.end_offset(), table.end_offset()];
            match round % 2 {
                0 => store.backup(&target),
                _ => real_store::open_read_only(store.path()).unwrap().backup(&target, |_, _| {}),
            }
            .unwrap();
            let found = contents(&open_clean(&backend, &target));
            let ((start, end, position, records), table) = (&found["queue"].1[0], &found["table"].1[0]);
            assert!(*end >= acknowledged[0] && table.1 >= acknowledged[1] && *position <= Some(*end));
            assert!(records.iter().map(|record| record.0).eq(*start..*end));
            let offsets: BTreeSet<_> = table.3.iter().map(|record| record.0).collect();
            assert!((table.1 - 5..table.1).all(|offset| offsets.contains(&offset)), "a key lost its value");
        }
    });
}

/// Runs `change` after the cut and before the backup opens any segment.
fn change_after_the_cut(change: fn(&Store)) {
    use kseg_io_backends::{Backend, MemoryBackend, Watched};
    let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let store = builder(disk.clone()).open("/store").unwrap();
    fill(&partition(&store, "a", small()), 1, 80_000);
    fill(&partition(&store, "queue", small().retention_bytes(2 << 20)), 15, 100_000);
    fill(&partition(&store, "table", small().compacted(true)), 15, 100_000);
    let (writer, changed) = (store.clone(), Arc::new(AtomicBool::new(false)));
    let flag = changed.clone();
    let watched = Watched::new(disk.clone(), move |_, _, path| {
        if path.starts_with("/store/cleaner-offset-checkpoint") && !flag.swap(true, Ordering::Relaxed) {
            change(&writer);
        }
    });
    builder(Arc::new(watched)).open_read_only("/store").unwrap().backup("/backup", |_, _| {}).unwrap();
    assert!(changed.load(Ordering::Relaxed));
    assert!(contents(&open_clean(&disk, "/backup")) == contents(&store), "the backup mixes two states");
}

#[test]
fn backup_takes_a_new_cut_if_records_of_its_cut_disappear() {
    fn grow(store: &Store, name: &str) {
        fill(&store.topic(name).unwrap().partition(0).unwrap(), 30, 100_000);
        store.run_maintenance().unwrap();
    }
    change_after_the_cut(|store| grow(store, "queue"));
    change_after_the_cut(|store| grow(store, "table"));
    change_after_the_cut(|store| store.delete_topic("queue").unwrap());
    change_after_the_cut(|store| {
        store.delete_topic("a").unwrap();
        fill(&partition(store, "a", small()), 2, 160);
    });
}
