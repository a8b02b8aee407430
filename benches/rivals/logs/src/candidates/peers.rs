//! The other Rust logs. `docs/benchmark-method.md` explains their settings and the rows they do not run.

mod commitlog;
mod okaywal;
mod raft_engine;
mod raft_spread;
mod seglog;
mod wal_db;

pub(crate) use self::raft_engine::{Groups, restart};
use super::Entry;
use super::driver::entry;
use crate::rows::{Ack, Workload};

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    let (synced, recover) = (workload.ack() == Ack::Synced, workload == Workload::Recover);
    let get = matches!(workload, Workload::Get { .. });
    let all = [
        (!synced && !recover, entry::<commitlog::Log>("commitlog", "reused `MessageBuf`")),
        (synced || recover || get, entry::<okaywal::Log>("okaywal", "one chunk per record")),
        (!recover, entry::<raft_engine::Log>("raft-engine", "reused `LogBatch`, no compression")),
        (true, entry::<seglog::Log>("seglog", "one preallocated segment")),
        (true, entry::<wal_db::Log>("wal-db", "one file")),
    ];
    let entries = all.into_iter().filter(|(runs, _)| *runs && workload.has_peers()).map(|(_, entry)| entry);
    entries.chain(raft_spread::entries(workload)).collect()
}

/// Returns the flush calls that the durable rows avoid because they do not sync.
pub(crate) fn unsynced() -> [Entry; 2] {
    [
        entry::<commitlog::Log>("commitlog-flush", "`CommitLog::flush`"),
        entry::<raft_engine::Log<true>>("raft-engine-sync", "`Engine::sync`"),
    ]
}
