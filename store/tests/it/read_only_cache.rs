//! A read-only handle reuses its work, and notices each kind of change between two calls.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::{Backend, Call, Metered};
use kseg_store::{Durability, Error, Partition, ReadOnlyPartition, Reader, Result, Store, TopicConfig};

use crate::read::{append, memory, offsets};
use crate::topics::{builder, with_fixed_schedule};

/// A store with two records in each segment, and a read-only handle of its partition.
struct Fixture {
    backend: Arc<Metered>,
    store: Store,
    writer: Partition,
    view: ReadOnlyPartition,
}

fn rolling() -> TopicConfig {
    TopicConfig::new().set("segment.ms", 1500)
}

fn view(backend: &Arc<Metered>, root: &Path) -> ReadOnlyPartition {
    let store = builder(backend.clone()).open_read_only(root).unwrap();
    store.topic("t").unwrap().partition(0).unwrap()
}

/// Returns the results of every kind of call.
fn observe(view: &ReadOnlyPartition) -> Vec<String> {
    let drain = |reader: Result<Reader>| {
        let items =
            reader.map(|reader| Vec::from_iter(reader.map(|item| item.map(|record| record.offset()))));
        format!("{items:?}")
    };

    let mut seen = vec![drain(view.read_all()), format!("{:?} {:?}", view.start_offset(), view.end_offset())];
    for n in 0..10 {
        seen.push(format!("{:?}", view.get(n)));
        seen.push(drain(view.read_since(UNIX_EPOCH + Duration::from_secs(n))));
    }
    seen
}

impl Fixture {
    /// A process shares some state by path, so each test has its own `root`.
    fn new(root: &str, config: TopicConfig, records: u64) -> Fixture {
        Fixture::on(memory(), Path::new(root), config, records)
    }

    fn on(backend: Arc<dyn Backend>, root: &Path, config: TopicConfig, records: u64) -> Fixture {
        let store = builder(backend.clone()).batch_size(1).open(root).unwrap();
        let writer = store.topic_with("t", config).unwrap().partition(0).unwrap();
        for n in 0..records {
            append(&writer, n..n + 1, 1);
        }
        store.flush_to_segments().unwrap();

        let backend = Arc::new(Metered::new(backend));
        let view = view(&backend, root);
        Fixture { backend, store, writer, view }
    }

    fn segment(&self, base: u64) -> PathBuf {
        self.store.path().join(format!("t-0/{base:020}.log"))
    }

    fn read(&self, path: &Path) -> Vec<u8> {
        self.backend.names().read(path, 1 << 30).unwrap().unwrap()
    }

    fn write(&self, path: &Path, bytes: &[u8]) {
        self.backend.names().write(path, bytes, false).unwrap();
    }

    /// Checks that `change` has an effect, and that the used handle then agrees with a new one.
    #[track_caller]
    fn notices<T>(&self, change: impl FnOnce() -> T) {
        let before = observe(&self.view);
        change();

        let after = observe(&self.view);
        assert_eq!(after, observe(&view(&self.backend, self.store.path())));
        assert_ne!(after, before);
    }
}

#[test]
fn repeated_calls_list_nothing_and_cost_the_same_in_a_longer_log() {
    with_fixed_schedule(|| {
        for is_closed in [false, true] {
            let cost = |records| {
                let f = Fixture::new("/cache-cost", rolling(), records);
                if is_closed {
                    f.store.close().unwrap();
                }
                let mut tail = f.view.tail_from(records).unwrap();
                let mut calls = || {
                    assert!(f.view.get(records - 1).unwrap().is_some());
                    assert_eq!(f.view.start_offset().unwrap(), 0);
                    assert_eq!(f.view.end_offset().unwrap(), records);
                    assert_eq!(offsets(f.view.read_from(records - 1).unwrap()), [records - 1]);
                    assert_eq!(tail.next_timeout(Duration::ZERO).unwrap(), None);
                };

                calls();
                f.backend.reset();
                calls();
                assert_eq!(f.backend.calls(Call::List, "").calls, 0);
                f.backend.total()
            };
            assert_eq!(cost(7), cost(71), "closed: {is_closed}");
        }
    });
}

#[test]
fn appends_and_flushes_cause_no_listing() {
    with_fixed_schedule(|| {
        for (durability, size) in
            [(Durability::default(), 1), (Durability::default(), 300_000), (Durability::Buffered, 1)]
        {
            let f = Fixture::new("/cache-appends", TopicConfig::new().durability(durability), 1);
            append(&f.writer, 1..2, size);
            f.writer.flush().unwrap();
            let mut tail = f.view.tail_from(2).unwrap();

            f.backend.reset();
            for n in 2..6 {
                append(&f.writer, n..n + 1, size);
                if n % 2 == 0 || durability == Durability::Buffered {
                    f.writer.flush_to_segments().unwrap();
                }
                assert_eq!(tail.next_timeout(Duration::ZERO).unwrap().unwrap().offset(), n);
                assert!(f.view.get(n).unwrap().is_some());
            }
            assert_eq!(f.backend.calls(Call::List, "").calls, 0, "{durability:?}, {size} bytes");
        }
    });
}

#[test]
fn a_handle_notices_appends_rolls_deletions_and_restarts() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["memory", "std"] {
        let f = Fixture::on(kseg_io_backends::open(name).unwrap(), &dir.path().join(name), rolling(), 7);
        f.notices(|| append(&f.writer, 7..8, 1));
        f.notices(|| append(&f.writer, 8..9, 1));
        f.notices(|| f.writer.delete_before(1).unwrap());
        f.notices(|| {
            f.writer.delete_before(4).unwrap();
            f.store.run_maintenance().unwrap();
        });

        f.store.close().unwrap();
        f.notices(|| {
            let store = builder(f.backend.clone()).open(f.store.path()).unwrap();
            store.topic("t").unwrap().partition(0).unwrap().delete_before(5).unwrap();
            store.close().unwrap();
        });
    }
}

#[test]
fn a_handle_notices_retention_and_compaction() {
    for config in [rolling().retention_bytes(200), rolling().compacted(true)] {
        let f = Fixture::new("/cache-cleanup", config, 7);
        f.notices(|| f.store.run_maintenance().unwrap());
    }
}

#[test]
fn a_handle_notices_that_its_topic_was_recreated() {
    let f = Fixture::new("/cache-recreated", rolling(), 1);
    observe(&f.view);

    f.store.delete_topic("t").unwrap();
    append(&f.store.topic("t").unwrap().partition(0).unwrap(), 0..1, 1);
    assert!(matches!(f.view.get(0), Err(Error::Closed { .. })));
}

/// Compaction would explain a gap, so only the manifest reveals these losses.
#[test]
fn a_handle_notices_lost_shortened_and_restored_segments() {
    with_fixed_schedule(|| {
        for is_closed in [false, true] {
            let f =
                Fixture::new("/cache-lost", rolling().compacted(true).durability(Durability::Buffered), 6);
            if is_closed {
                f.store.close().unwrap();
            }

            for path in [0, 2, 4].map(|base| f.segment(base)) {
                let bytes = f.read(&path);
                f.notices(|| f.write(&path, &bytes[..bytes.len() / 2]));
                f.notices(|| f.write(&path, &bytes));
                f.notices(|| f.backend.names().remove(&path).unwrap());
                f.notices(|| f.write(&path, &bytes));
            }
        }
    });
}

#[test]
fn a_handle_notices_the_loss_of_records_that_it_has_not_seen() {
    with_fixed_schedule(|| {
        let f = Fixture::new("/cache-unseen", rolling().durability(Durability::Buffered), 1);

        // These commits leave space at the end of the manifest, so the next claim does not change its size.
        let other = f.store.topic(&"o".repeat(200)).unwrap().partition(0).unwrap();
        append(&other, 0..1, 1);
        f.store.delete_topic(&"o".repeat(200)).unwrap();
        f.store.flush_to_segments().unwrap();

        let older = f.read(&f.segment(0));
        f.notices(|| {
            append(&f.writer, 1..2, 1);
            f.writer.flush_to_segments().unwrap();
            f.write(&f.segment(0), &older);
        });
    });
}

#[test]
fn a_handle_notices_a_lost_or_older_journal() {
    with_fixed_schedule(|| {
        let f = Fixture::new("/cache-journal", TopicConfig::new(), 1);
        let paths = ["kseg-journal.0", "kseg-journal.1"].map(|name| f.store.path().join(name));
        let copy = || paths.each_ref().map(|path| f.read(path));
        let restore =
            |files: &[Vec<u8>; 2]| paths.iter().zip(files).for_each(|(path, bytes)| f.write(path, bytes));

        let older = copy();
        append(&f.writer, 1..2, 1);
        let newer = copy();

        f.notices(|| restore(&older));
        f.notices(|| restore(&newer));
        f.notices(|| f.backend.names().remove(&paths[0]).unwrap());
    });
}
