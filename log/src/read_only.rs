//! Read-only access to a partition, safe next to a live writer.
//!
//! Files are read with positional reads and never mapped, so a concurrent truncation causes a short read instead of a signal.

mod cursor;
mod event;
mod file;
mod gaps;
mod hints;
mod history;
mod layout;
mod partition;
mod reader;
mod scanner;
mod search;

pub use event::{ReadError, ReadEvent, ReadWarning};
pub use reader::LogReader;

/// Single-file scanning, shared with `kseg dump`. Not part of the stable API.
#[doc(hidden)]
pub mod file_scan {
    pub use super::file::BufferedFile;
    pub use super::scanner::{DECOMPRESSED_MAX, ScanError, Scanner, Step};
}
