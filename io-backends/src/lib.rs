//! Append-only files over interchangeable I/O backends.
//!
//! A [`Backend`] is selected at run time with [`open`] or a [`BackendSpec`]: `"std"` uses blocking system
//! calls, `"uring+direct"` uses io_uring with direct I/O, and `"memory"` is an in-memory file system. A
//! backend opens [`RawFile`]s for positional I/O and has a [`Namespace`] for directories and small files.
//!
//! An [`Appender`] appends to one file. Its [`Marks`] report how many bytes are *accepted* (readable through
//! the appender), *stable* (written to the file) and *durable* (safe from power loss). After a failed sync
//! the appender is *fenced*: it rejects all further writes and flushes.
//!
//! ```
//! use std::path::Path;
//!
//! use kseg_io_backends::{open, open_appender};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let backend = open("memory")?;
//! backend.names().create_dir_all(Path::new("topic-0"))?;
//!
//! let log = open_appender(&*backend, Path::new("topic-0/00000000000000000000.log"))?;
//! let range = log.append("a batch".as_bytes().into())?;
//! assert_eq!(range, 0..7);
//! assert_eq!((log.marks().accepted(), log.marks().durable()), (7, 0));
//!
//! let mut bytes = [0; 16];
//! let count = log.read_at(&mut bytes, 2)?;
//! assert_eq!(&bytes[..count], b"batch");
//!
//! assert_eq!(log.flush()?, 7);
//! # Ok(())
//! # }
//! ```
//!
//! To work on many files at once, use [`flush_all`], or pass the tickets of [`RawFile::start`], [`RawFile::start_read`] and
//! [`Namespace::start_sync`] to [`wait_all`]. io_uring submits them together, and `std` overlaps them on threads.
//!
//! # Features
//! - `testing` adds the `conformance` suite for backends and the test doubles `Metered` (counts calls),
//!   `Faulty` (injects faults), `Watched` (reports calls to a callback) and `PowerLoss` (simulates power
//!   loss).

#![cfg_attr(not(uring), allow(dead_code, reason = "some shared code is used only by the io_uring engine"))]

/// Runs the README's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod align;
mod append;
mod append_plan;
mod backend;
mod engine;
mod error;
mod group;
#[cfg(any(doc, doctest))]
pub mod guides;
mod op;
mod os;
mod spec;
mod sync;
#[cfg(feature = "testing")]
mod testing;
mod ticket;

#[doc(hidden)]
pub use crate::append::flush_mark::unflushed_from;
#[doc(hidden)]
pub use crate::os::bare_ring::{BareReads, bare_ring};
pub use crate::sync::spawn_blocking;
#[doc(hidden)]
pub use crate::sync::{DiskId, env};
pub use crate::{
    align::Align,
    append::group_commit::SyncHandle,
    append::marks::Marks,
    append::sendfile::send,
    append::{Appender, appender, open_appender},
    append_plan::{AppendPlan, Space},
    backend::{Backend, Entry, FileCaps, Kind, Namespace, OpenHow, RawFile, Stat, write_all},
    engine::anchored::DirAnchor,
    engine::memory::MemoryBackend,
    engine::overlay::Overlay,
    engine::slot_table::SlotTable,
    engine::std_file::StdBackend,
    error::{IoError, Verdict},
    group::{flush_all, group_size, wait_all},
    op::{Advice, Done, Gather, Op, Reserve, Through},
    os::activity::Activity,
    os::aligned_buf::aligned_bytes,
    os::limits::descriptor_limit,
    os::lock::Held,
    os::mmap::{MapAccess, MappedRegion, MappedWords, page_size},
    os::probe::Unavailable,
    spec::options::Options,
    spec::{BackendSpec, Cache, Engine, Opened, SpecError, open},
    ticket::{Completer, Ticket},
};

#[expect(deprecated)]
pub use crate::append::group_commit::Durability;

#[cfg(uring)]
pub use crate::engine::uring::UringBackend;

#[cfg(feature = "testing")]
pub use crate::{
    testing::conformance,
    testing::faulty::{Fault, Faulty},
    testing::hook::Call,
    testing::metered::{Metered, Tally},
    testing::power_loss::{Loss, PowerLoss},
    testing::watched::{Moment, Watched},
};

// The crates whose types appear in this crate's signatures.
pub use bytes;
