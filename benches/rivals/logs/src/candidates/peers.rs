//! The other Rust logs. `docs/benchmark-method.md` explains their settings and the rows they do not run.
//!
//! To add a log, implement `Adapter` in a new module. okaywal, seglog and wal-db have no index, so the benchmark gives them each record's
//! position. kseg, Kafka and raft-engine have one checksum per batch, so they read a whole batch for one record. The store and `kseg-log`
//! share their read and recovery code, so those rows run only one of the two.

#[cfg(feature = "commonware")]
mod commonware;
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
    let recover = workload.recovers();
    let synced = workload.ack() == Ack::Synced;
    let get = matches!(workload, Workload::Get { .. });

    let all = [
        #[cfg(feature = "commonware")]
        (commonware::runs(workload), entry::<commonware::Log>("commonware", "contiguous variable journal")),
        (synced || recover || get, entry::<okaywal::Log>("okaywal", "one chunk per record")),
        (!recover, entry::<raft_engine::Log>("raft-engine", "reused `LogBatch`, no compression")),
        (true, entry::<seglog::Log>("seglog", "one preallocated segment")),
        (true, entry::<wal_db::Log>("wal-db", "one file")),
    ];
    let entries = all.into_iter().filter(|(runs, _)| *runs && workload.has_peers()).map(|(_, entry)| entry);
    entries.chain(raft_spread::entries(workload)).collect()
}

/// Returns the flush call that the durable rows avoid because it does not sync.
pub(crate) fn unsynced() -> Entry {
    entry::<raft_engine::Log<true>>("raft-engine-sync", "`Engine::sync`")
}
