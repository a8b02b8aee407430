//! Backups from outside a writer that keeps freeing its journal, its segments and its topics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use kseg_io_backends::{Backend, Call, MemoryBackend, Moment, Watched};
use kseg_store::{Record, Store};

use super::concurrent::under_load;
use super::{CONSUMER, Contents, back_up_directory, builder, contents, fill, open_clean, partition, small};
use crate::sample::size;
use crate::scratch::scratch;
use crate::sweep::sweep;
use crate::{real_files, real_store};

struct Writer {
    store: Store,
    /// Held while the topic `brief` is replaced or written.
    brief: Mutex<()>,
}

impl Writer {
    fn new(store: Store, partitions: u32) -> Writer {
        for name in ["debits", "credits"] {
            store.topic_with(name, small().partitions(partitions)).unwrap();
        }
        partition(&store, "queue", small());
        partition(&store, "brief", small());
        let table = small().compacted(true).set("max.compaction.lag.ms", 1);
        fill(&partition(&store, "table", table), 5, 80);

        let writer = Writer { store, brief: Mutex::new(()) };
        writer.transfer(0);
        writer.consume(80);
        writer
    }

    /// Appends to both sides of an account in one transaction, and for account 0 also to `brief`.
    fn transfer(&self, account: u32) {
        let brief = (account == 0).then(|| self.brief.lock().unwrap());
        let get = |name| self.store.topic(name).unwrap().partition(account).unwrap();
        let number = get("debits").end_offset().to_string();

        let mut transaction = self.store.transaction();
        for name in ["debits", "credits"].into_iter().chain(brief.is_some().then_some("brief")) {
            transaction.append(&get(name), Record::new(number.clone())).unwrap();
        }
        transaction.commit().unwrap().wait().unwrap();
    }

    fn consume(&self, size: usize) {
        let queue = partition(&self.store, "queue", small());
        fill(&queue, 2, size);
        let position = queue.end_offset() - 1;
        queue.save_position(CONSUMER, position).unwrap();
        queue.delete_before(position).unwrap();
    }

    fn compact(&self) {
        fill(&partition(&self.store, "table", small()), 5, 80);
        self.store.run_maintenance().unwrap();
    }

    fn recreate(&self) {
        let _brief = self.brief.lock().unwrap();
        self.store.delete_topic("brief").unwrap();
        partition(&self.store, "brief", small());
    }

    fn change_everything(&self) {
        self.transfer(0);
        self.consume(600_000);
        self.compact();
        self.transfer(1);
        self.recreate();
        self.transfer(0);
    }
}

/// Checks that a backup shows a state that the writer had. Returns the number of transfers of account 0.
fn check(found: &Contents) -> u64 {
    assert!(found["debits"].1 == found["credits"].1, "a transaction is divided");
    for (start, end, _, records) in found["debits"].1.iter().chain(&found["queue"].1) {
        assert!(records.iter().map(|record| record.0).eq(*start..*end));
    }

    let transfers = found["debits"].1[0].1;
    if let Some((_, last)) = found.get("brief").and_then(|brief| brief.1[0].3.last()) {
        assert_eq!(*last, (transfers - 1).to_string().into_bytes());
    }

    let (start, end, position, _) = &found["queue"].1[0];
    assert!((*start..=*end).contains(&position.unwrap()));
    let (_, end, _, records) = &found["table"].1[0];
    assert!(records.iter().rev().take(5).map(|record| record.0).eq((end - 5..*end).rev()));
    transfers
}

fn memory_writer() -> (Arc<dyn Backend>, Arc<Writer>) {
    let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let store = builder(disk.clone()).open("/store").unwrap();
    (disk, Arc::new(Writer::new(store, 2)))
}

#[test]
fn backup_finishes_if_the_writer_removes_the_files_of_every_cut() {
    let (disk, writer) = memory_writer();
    let cuts = AtomicU64::new(0);
    // A cut ends with a sync of the journal.
    let watched: Arc<dyn Backend> = Arc::new(Watched::new(disk.clone(), move |moment, call, path| {
        if (moment, call) == (Moment::Before, Call::SyncFile) && path.ends_with("kseg-journal.0") {
            assert!(cuts.fetch_add(1, Ordering::Relaxed) < 5, "the backup makes no progress");
            writer.change_everything();
        }
    }));

    back_up_directory(&watched).unwrap();
    assert!(check(&contents(&open_clean(&disk, "/backup"))) > 1);
}

#[test]
fn changes_at_any_call_of_a_backup_leave_transactions_whole() {
    sweep(0.., 20, |at: u64| {
        let (disk, writer) = memory_writer();
        let calls = Arc::new(AtomicU64::new(0));
        let counter = calls.clone();
        let watched: Arc<dyn Backend> = Arc::new(Watched::new(disk.clone(), move |moment, _, path| {
            let is_read = moment == Moment::Before && path.starts_with("/store");
            if is_read && counter.fetch_add(1, Ordering::Relaxed) == at {
                writer.change_everything();
            }
        }));

        back_up_directory(&watched).unwrap();
        assert!(check(&contents(&open_clean(&disk, "/backup"))) > 0);
        calls.load(Ordering::Relaxed) > at
    });
}

#[test]
fn backup_finishes_next_to_a_busy_writer_with_80_partitions() {
    let dir = scratch();
    let (backend, target) = (real_files::backend(), dir.path().join("backup"));
    let store = real_store::builder().journal_size(2 << 20).open(dir.path().join("store")).unwrap();
    let writer = Writer::new(store.clone(), 40);
    let transfer = || (0..40).for_each(|account| writer.transfer(account));
    let recreate = || {
        writer.recreate();
        std::thread::sleep(std::time::Duration::from_millis(100));
    };

    for _ in 0..size(1, 3) {
        let acknowledged = store.topic("debits").unwrap().partition(0).unwrap().end_offset();
        under_load(&[&transfer, &recreate, &|| writer.consume(40_000), &|| writer.compact()], || {
            real_store::open_read_only(store.path()).unwrap().backup(&target, |_, _| {}).unwrap();
        });
        assert!(check(&contents(&open_clean(&backend, &target))) >= acknowledged);
    }
}
