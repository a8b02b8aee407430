//! Read-only access to a partition, safe next to a live writer.
//!
//! Files are read with positional reads and never mapped, so a concurrent truncation causes a short read instead of a signal.

pub(crate) mod cache;
mod cursor;
pub(crate) mod event;
pub(crate) mod evidence;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod file;
mod gaps;
pub(crate) mod growth;
pub(crate) mod hints;
mod history;
pub(crate) mod image;
mod intact;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod journal;
pub(crate) mod layout;
pub(crate) mod left_over;
pub(crate) mod lone;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod losses;
pub(crate) mod new_topics;
pub(crate) mod newest;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod offloaded;
pub(crate) mod partition;
pub(crate) mod reader;
pub(crate) mod recut;
pub(crate) mod remains;
pub(crate) mod runs;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod scanner;
pub(crate) mod search;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod snapshot;
pub(crate) mod survey;
pub(crate) mod tail;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod unfinished;

pub use event::{ReadError, ReadEvent, ReadWarning};
pub use reader::LogReader;
