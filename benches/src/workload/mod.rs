//! Append workloads. One driver runs the log and the bare loops, so both are timed and verified in the same way.

mod bare;
mod broker;
mod candidates;
mod continuous;
mod driver;
mod folder;
mod job;
mod log;
mod partition;
mod producer;
mod readers;
mod replay;
mod source;
mod spec;
mod threads;
mod verify;
mod with_space;
mod writeback;

pub(crate) use self::candidates::ON_A_STORE;
pub(crate) use self::continuous::{BrokerLoad, Lane, Load, Reader, Subject};
pub(crate) use self::job::{Job, Prepared};
pub(crate) use self::spec::parse_count;
pub(crate) use self::spec::{SyncPolicy, Workload};
