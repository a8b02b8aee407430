//! Read-only access to a partition, safe next to a live writer.
//!
//! Files are read with positional reads and never mapped, so a concurrent truncation causes a short read instead of a signal.

pub(crate) mod cache;
mod cursor;
pub(crate) mod event;
pub(crate) mod evidence;
pub(crate) mod file;
mod gaps;
pub(crate) mod growth;
pub(crate) mod hints;
mod history;
pub(crate) mod image;
mod intact;
pub(crate) mod journal;
pub(crate) mod layout;
pub(crate) mod lone;
pub(crate) mod losses;
pub(crate) mod newest;
pub(crate) mod offloaded;
pub(crate) mod partition;
pub(crate) mod reader;
pub(crate) mod recut;
pub(crate) mod remains;
pub(crate) mod runs;
pub(crate) mod scanner;
pub(crate) mod search;
pub(crate) mod snapshot;
pub(crate) mod survey;
pub(crate) mod tail;
pub(crate) mod unfinished;

pub use event::{ReadError, ReadEvent, ReadWarning};
pub use reader::LogReader;
