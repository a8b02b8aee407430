//! openraft's storage suite, on real files and on a disk that loses power inside and after each change.

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::PowerLoss;
use kseg_raft_example::{LogStore, open_dir};
use openraft::storage::{LogFlushed, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{Entry, LogId, LogState, RaftLogReader, Vote};
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::machine::Machine;
use crate::{Result, Types, after_power_loss, open};

/// The number of changes that a power loss has interrupted.
static INTERRUPTED: AtomicU64 = AtomicU64::new(0);

struct OnFiles;

impl StoreBuilder<Types, LogStore<Types>, Machine, TempDir> for OnFiles {
    async fn build(&self) -> Result<(TempDir, LogStore<Types>, Machine)> {
        let root = tempfile::tempdir().unwrap();
        let dir = open_dir(root.path(), kseg_io_backends::open("std").unwrap()).unwrap();
        Ok((root, LogStore::open(dir, "raft").await?, Machine::default()))
    }
}

#[test]
fn the_suite_passes_on_files() {
    Suite::test_all(OnFiles).unwrap();
}

#[test]
fn the_suite_passes_with_power_loss_inside_calls() {
    for seed in 0..2 {
        Suite::test_all(Seed(AtomicU64::new(seed << 32))).unwrap();
    }
    assert!(INTERRUPTED.load(Ordering::Relaxed) > 100);
}

struct Seed(AtomicU64);

impl StoreBuilder<Types, Crashing, Machine> for Seed {
    async fn build(&self) -> Result<((), Crashing, Machine)> {
        let disk = Arc::new(PowerLoss::new());
        let random = fastrand::Rng::with_seed(self.0.fetch_add(1, Ordering::Relaxed));
        let node = Node { store: open(&disk).await, disk, random };
        Ok(((), Crashing(Arc::new(Mutex::new(node))), Machine::default()))
    }
}

struct Node {
    disk: Arc<PowerLoss>,
    store: LogStore<Types>,
    random: fastrand::Rng,
}

enum Change {
    Vote(Vote<u64>),
    Append(Vec<Entry<Types>>),
    Truncate(LogId<u64>),
    Purge(LogId<u64>),
}

impl Node {
    /// Repeats `change` until it succeeds. The power fails during or after each attempt.
    async fn change(&mut self, change: Change) -> Result {
        for attempt in 0..30 {
            self.disk.cut_at(self.disk.calls() + self.random.u64(..8 << attempt));
            let result = self.attempt(&change, attempt > 0).await;
            let was_cut = self.disk.is_off();

            self.disk = after_power_loss(&self.disk, &mut self.random);
            self.store = open(&self.disk).await;
            if result.is_ok() || !was_cut {
                return result;
            }
            INTERRUPTED.fetch_add(1, Ordering::Relaxed);
        }
        panic!("the change never finishes");
    }

    async fn attempt(&mut self, change: &Change, is_repeated: bool) -> Result {
        match change {
            Change::Vote(vote) => self.store.save_vote(vote).await,
            Change::Truncate(first) => self.store.truncate(*first).await,
            Change::Purge(last) => self.store.purge(*last).await,
            Change::Append(entries) => {
                // Like a leader, send only the entries that the node lacks.
                let last = self.store.get_log_state().await?.last_log_id.filter(|_| is_repeated);
                let missing =
                    entries.iter().filter(|entry| last.is_none_or(|last| entry.log_id.index > last.index));
                self.store.blocking_append(Vec::from_iter(missing.cloned())).await
            }
        }
    }
}

#[derive(Clone)]
struct Crashing(Arc<Mutex<Node>>);

impl RaftLogReader<Types> for Crashing {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<Entry<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.0.lock().await.store.try_get_log_entries(range).await
    }
}

impl RaftLogStorage<Types> for Crashing {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        self.0.lock().await.store.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result {
        self.0.lock().await.change(Change::Vote(*vote)).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>> {
        self.0.lock().await.store.read_vote().await
    }

    async fn save_committed(&mut self, committed: Option<LogId<u64>>) -> Result {
        self.0.lock().await.store.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>> {
        self.0.lock().await.store.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
    {
        let change = Change::Append(Vec::from_iter(entries));
        self.0.lock().await.change(change).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId<u64>) -> Result {
        self.0.lock().await.change(Change::Truncate(first)).await
    }

    async fn purge(&mut self, last: LogId<u64>) -> Result {
        self.0.lock().await.change(Change::Purge(last)).await
    }
}
