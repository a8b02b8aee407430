//! Backups of an open store that removes the segments of the cut before they are copied.

use std::sync::{Arc, Mutex};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, MemoryBackend, Moment, PowerLoss, Watched};
use kseg_store::{BackupReport, Result, Store, TopicConfig};

use super::{Contents, builder, contents, files, fill, open_clean, partition, small};
use crate::sample::some;

type Change = Box<dyn FnOnce() + Send>;

/// A store whose backup can be stopped after its cut, before it opens any segment.
struct Paused {
    store: Store,
    change: Arc<Mutex<Option<Change>>>,
    /// The contents at the cut.
    expected: Contents,
}

impl Paused {
    fn new(disk: Arc<dyn Backend>) -> Paused {
        let change = Arc::new(Mutex::new(None::<Change>));
        let pending = change.clone();
        let watched = Watched::new(disk, move |moment, call, path| {
            if (moment, call) == (Moment::Before, Call::Open) && path.starts_with("/store/a-0") {
                let change = pending.lock().unwrap().take();
                change.into_iter().for_each(|change| std::thread::spawn(change).join().unwrap());
            }
        });
        let store = builder(Arc::new(watched)).open("/store").unwrap();
        fill(&partition(&store, "a", small()), 1, 80_000);
        fill(&partition(&store, "queue", small()), 15, 100_000);
        fill(&partition(&store, "table", small().compacted(true)), 15, 100_000);
        Paused { expected: contents(&store), store, change }
    }

    fn back_up(&self, change: impl FnOnce(&Store) + Send + 'static) -> Result<BackupReport> {
        let store = self.store.clone();
        *self.change.lock().unwrap() = Some(Box::new(move || change(&store)));
        let report = self.store.backup("/backup");
        assert!(self.change.lock().unwrap().is_none(), "the change did not run");
        report
    }
}

/// Returns the size of the deleted files that the store still has.
fn held_bytes(disk: &dyn Backend) -> usize {
    let mut files = files(disk, "/store");
    files.retain(|path, _| ["held", "delete"].iter().any(|word| path.to_string_lossy().contains(word)));
    files.values().map(Vec::len).sum()
}

fn consume(store: &Store) {
    let queue = partition(store, "queue", TopicConfig::new());
    fill(&queue, 15, 100_000);
    queue.delete_before(queue.end_offset()).unwrap();
}

fn grow(store: &Store, name: &str, config: TopicConfig) {
    fill(&partition(store, name, config), 30, 100_000);
    store.run_maintenance().unwrap();
}

#[test]
fn backup_copies_its_cut_whatever_the_store_removes() {
    type Step = fn(&Store);
    let changes: [(&str, Step); 6] = [
        ("deletion", consume),
        ("retention", |store| grow(store, "queue", small().retention_bytes(1 << 20))),
        ("compaction", |store| (0..2).for_each(|_| grow(store, "table", small()))),
        ("deleted topic", |store| store.delete_topic("queue").unwrap()),
        ("recreated topic", |store| {
            for name in ["a", "queue"] {
                store.delete_topic(name).unwrap();
                fill(&partition(store, name, small()), 20, 160);
            }
        }),
        ("second backup", |store| {
            store.backup("/second").unwrap();
            consume(store);
        }),
    ];
    for (name, change) in some(1, changes) {
        let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let (paused, inside) = (Paused::new(disk.clone()), disk.clone());
        let report = paused.back_up(move |store| {
            change(store);
            assert!(held_bytes(&*inside) > 0, "{name} removed nothing");
        });
        assert_eq!(report.map(|report| report.total_bytes - report.copied_bytes).unwrap(), 0, "{name}");
        assert!(contents(&open_clean(&disk, "/backup")) == paused.expected, "{name}");
        assert_eq!(held_bytes(&*disk), 0, "{name}");
        super::back_up(&disk, &paused.store);
    }
}

#[test]
fn slow_backup_holds_only_the_segments_of_its_cut() {
    let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let report = Paused::new(disk.clone()).back_up(move |store| {
        consume(store);
        // The segment that was active at the cut has grown to its limit of 10 records.
        let held = held_bytes(&*disk);
        assert_eq!(held / 100_000, 20);
        (0..3).for_each(|_| consume(store));
        assert_eq!(held_bytes(&*disk), held);
    });
    report.unwrap();
}

#[test]
fn held_segments_are_removed_after_a_failure_or_a_crash() {
    let disk = Arc::new(PowerLoss::new());
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let (paused, inside) = (Paused::new(faulty.clone()), disk.clone());
    let report = paused.back_up(move |store| {
        consume(store);
        for loss in [Loss::Nothing, Loss::Everything, Loss::Random(1)] {
            let crashed = Arc::new(inside.after(loss));
            let reopened = builder(crashed.clone()).open("/store").unwrap();
            assert!(contents(&reopened) == contents(store), "{loss:?}");
            reopened.run_maintenance().unwrap();
            assert_eq!(held_bytes(&*crashed), 0, "{loss:?}");
        }
        faulty.inject(Fault::on(Call::Write).under("/backup").error(Fault::ENOSPC));
    });
    assert_eq!(report.unwrap_err().kind(), kseg_store::ErrorKind::DiskFull);
    assert_eq!(held_bytes(&*disk), 0);
}

#[test]
fn deletion_succeeds_and_backup_fails_if_a_segment_cannot_be_held() {
    let faulty = Arc::new(Faulty::new(Arc::new(MemoryBackend::new())));
    let paused = Paused::new(faulty.clone());
    let report = paused.back_up(move |store| {
        let segment = "/store/queue-0/00000000000000000000.log.deleted";
        faulty.inject(Fault::on(Call::Rename).under(segment).always().error(Fault::ENOSPC));
        consume(store);
    });
    let error = report.unwrap_err().to_string();
    assert!(error.contains("queue-0") && error.contains("records to back up are missing"), "{error}");
    paused.store.close().unwrap();
}
