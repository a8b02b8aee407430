//! A log store for openraft on `kseg-log`. Copy this crate's two modules into your application.
//!
//! `docs/replication.md` in the repository lists the calls and the rules for using them.
//!
//! You add the state machine and the network. `cargo xtask ci --only raft` runs openraft's storage suite, also with power loss inside
//! calls, and three nodes whose leaders lose power.
//!
//! # Design
//!
//! Each Raft group is a topic with unlimited retention. An entry's offset is its index, and a second partition holds the vote and the
//! purged id. The topic is created with `LogDir::create_topic`, because only a log with a topic id uses the journal.
//!
//! With a journal, one sync commits any number of groups. A truncation syncs only its own group and the journal. If the journal is full,
//! it syncs all groups instead, and fails while one of them is unwritable.
//!
//! # Limits
//!
//! - `purge_before` frees whole segments, so choose a `segment.bytes` well below the size of the entries between two snapshots.
//! - A purge and a truncation write small files, so they can fail on a full disk. A `LogDir` keeps no reserve for them.
//! - Call `shutdown` before you open the directory again, because a running `commit_async` keeps it locked.
//!
//! # Lost files
//!
//! Like a broker, `LogDir::open_replica` succeeds with files missing. A Raft node must not continue then, so this example checks:
//!
//! - If a folder is lost, `LogDir::get` returns `None`, and the example refuses to open the group. If both folders are lost, the group
//!   looks new.
//! - If the last segments are lost and a `checkpoint` covered them, the next open sets `LoadReport::missing_up_to`, and the example fails
//!   that open. Later opens do not set it.
//! - If an earlier segment is lost, the log starts later or has a gap, which `Log::records` skips. The example refuses to start without its
//!   first entries, and a read of a gap fails.

mod group;
mod log_store;

pub use group::open_dir;
pub use log_store::{LogReader, LogStore};
