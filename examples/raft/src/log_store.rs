//! openraft's storage traits for a [`Group`]. Entries and the state are stored as JSON.

use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use kseg_log::LogDir;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    AnyError, ErrorSubject, ErrorVerb, LogId, LogState, NodeId, RaftLogId, RaftLogReader, RaftTypeConfig,
    StorageError, StorageIOError, Vote,
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use crate::group::{self, Group};

type Result<T, C> = std::result::Result<T, StorageError<<C as RaftTypeConfig>::NodeId>>;

/// The durable values of a node other than its entries.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct State<N: NodeId> {
    vote: Option<Vote<N>>,
    committed: Option<LogId<N>>,
    purged: Option<LogId<N>>,
}

/// The log store of one Raft group.
pub struct LogStore<C: RaftTypeConfig> {
    reader: LogReader<C>,
    state: State<C::NodeId>,
    /// The task that reports the latest sync. openraft requires that writes complete in their order.
    syncing: Option<JoinHandle<()>>,
}

/// A reader of a group's entries, for replication.
pub struct LogReader<C> {
    group: Arc<Group>,
    config: PhantomData<C>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// Opens or creates the group `name` in a directory from [`open_dir`](crate::open_dir).
    pub async fn open(dir: Arc<LogDir>, name: &str) -> Result<Self, C> {
        let name = name.to_owned();
        let (group, state) = blocking::<C, _>(ErrorVerb::Read, move || {
            let group = Group::open(dir, &name)?;
            let stored = group.state()?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?;
            let state: State<C::NodeId> = stored.unwrap_or_default();

            // Without a purged id, openraft itself requires the entry 0.
            if let Some(purged) = &state.purged {
                let (expected, found) = (purged.index + 1, group.indexes().start);
                if found > expected {
                    return Err(
                        format!("group {name} has lost files with the entries {expected}..{found}").into()
                    );
                }
                if found < expected {
                    // A crash has interrupted the purge.
                    group.purge(expected)?;
                }
            }
            Ok((group, state))
        })
        .await?;

        let reader = LogReader { group: Arc::new(group), config: PhantomData };
        Ok(LogStore { reader, state, syncing: None })
    }

    /// Runs `change` after the earlier syncs.
    async fn write(
        &mut self,
        change: impl FnOnce(&Group) -> group::Result<()> + Send + 'static,
    ) -> Result<(), C> {
        if let Some(syncing) = self.syncing.take() {
            syncing.await.map_err(|error| failure::<C>(ErrorVerb::Write, &error))?;
        }

        let group = Arc::clone(&self.reader.group);
        blocking::<C, _>(ErrorVerb::Write, move || change(&group)).await
    }

    /// Appends the state, and then calls `next`.
    async fn write_state(
        &mut self,
        next: impl FnOnce(&Group) -> group::Result<()> + Send + 'static,
    ) -> Result<(), C> {
        let state = self.state.clone();
        self.write(move |group| {
            group.set_state(serde_json::to_vec(&state)?)?;
            next(group)
        })
        .await
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = LogReader<C>;

    async fn get_log_state(&mut self) -> Result<LogState<C>, C> {
        let end = self.reader.group.indexes().end;
        let last = self.try_get_log_entries(end.saturating_sub(1)..).await?.pop();

        let last_purged_log_id = self.state.purged.clone();
        let last_log_id = last.map(|entry| entry.get_log_id().clone()).or(last_purged_log_id.clone());
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> LogReader<C> {
        LogReader { group: Arc::clone(&self.reader.group), config: PhantomData }
    }

    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> Result<(), C> {
        self.state.vote = Some(vote.clone());
        self.write_state(Group::sync).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<C::NodeId>>, C> {
        Ok(self.state.vote.clone())
    }

    /// Shares the sync of the next append. After a power loss, the node learns the later commits from the leader.
    async fn save_committed(&mut self, committed: Option<LogId<C::NodeId>>) -> Result<(), C> {
        self.state.committed = committed;
        self.write_state(|_| Ok(())).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<C::NodeId>>, C> {
        Ok(self.state.committed.clone())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> Result<(), C>
    where
        I: IntoIterator<Item = C::Entry> + Send,
        I::IntoIter: Send,
    {
        let entries = Vec::from_iter(entries);
        let group = Arc::clone(&self.reader.group);
        blocking::<C, _>(ErrorVerb::Write, move || {
            let Some(first) = entries.first() else { return Ok(()) };
            let encoded = entries.iter().map(serde_json::to_vec).collect::<serde_json::Result<Vec<_>>>()?;
            group.append(first.get_log_id().index, &encoded)
        })
        .await?;

        let sync = self.reader.group.start_sync();
        let earlier = self.syncing.take();
        self.syncing = Some(tokio::spawn(async move {
            if let Some(earlier) = earlier {
                // Its own callback has its result.
                let _ = earlier.await;
            }
            callback.log_io_completed(sync.await.map_err(io::Error::other));
        }));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId<C::NodeId>) -> Result<(), C> {
        self.write(move |group| group.truncate(first.index)).await
    }

    async fn purge(&mut self, last: LogId<C::NodeId>) -> Result<(), C> {
        let end = last.index + 1;
        self.state.purged = Some(last);

        // The id must be durable first, because the log may then have no entry to take it from.
        self.write_state(move |group| group.sync().and_then(|()| group.purge(end))).await
    }
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogStore<C> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<C::Entry>, C>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.reader.try_get_log_entries(range).await
    }
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogReader<C> {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Result<Vec<C::Entry>, C>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let start = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        };

        let group = Arc::clone(&self.group);
        blocking::<C, _>(ErrorVerb::Read, move || {
            group.read(start..end)?.iter().map(|bytes| Ok(serde_json::from_slice(bytes)?)).collect()
        })
        .await
    }
}

/// Runs `call` on tokio's blocking pool.
async fn blocking<C: RaftTypeConfig, T: Send + 'static>(
    verb: ErrorVerb,
    call: impl FnOnce() -> group::Result<T> + Send + 'static,
) -> Result<T, C> {
    let result = tokio::task::spawn_blocking(call).await.map_err(|error| failure::<C>(verb, &error))?;
    result.map_err(|error| failure::<C>(verb, &error))
}

fn failure<C: RaftTypeConfig>(verb: ErrorVerb, error: &dyn std::fmt::Display) -> StorageError<C::NodeId> {
    StorageIOError::new(ErrorSubject::Logs, verb, AnyError::error(error)).into()
}
