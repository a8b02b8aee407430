//! Append-only files over interchangeable I/O backends.
//!
//! ```no_run
#![doc = include_str!("../doctest/first_example.rs")]
//! ```
//!
//! An [`Appender`]'s [`Marks`] report how many bytes are *accepted* (readable through the appender), *stable* (written to the file)
//! and *durable* (safe from power loss). After a failed sync the appender is *fenced*: it rejects all further writes and flushes.
//! [`open_appender`] describes how to continue after a failure or a crash.
//!
//! # Backends
//!
//! | Name for [`open`] | Use it |
//! |---|---|
//! | `default` | For durable appends next to streams. It paces writeback, and writes zeros ahead of small syncs. |
//! | `std` | For plain system calls, as in Kafka |
//! | `uring` | To compare io_uring with system calls on cached files |
//! | `std+direct`, `uring+direct` | To bypass the page cache |
//! | `std+dontcache`, `uring+dontcache` | To spare the page cache without alignment |
//! | `mmap` | For many small appends without a sync. It can raise `SIGBUS`. |
//! | `memory` | For tests |
//! | `auto` | To get the first available of `uring+direct`, `std+direct` and `std` |
//!
//! # Items by task
//!
//! | Task | Items |
//! |---|---|
//! | Select a backend | [`open`], [`BackendSpec`], [`Options`], [`SpecError`] |
//! | Append and read | [`open_appender`], [`Appender`], [`Gather`], [`Marks`], [`SyncHandle`], [`send`] |
//! | Read or write at any position | [`Backend::open`], [`OpenHow`], [`RawFile`], [`write_all`] |
//! | List, rename, remove and lock | [`Namespace`], [`Entry`], [`Stat`], [`Held`] |
//! | Handle errors | [`IoError`], [`Verdict`] |
//! | Work on many files at once | [`flush_all`], [`wait_all`], [`RawFile::start`], [`RawFile::start_read`], [`Ticket`] |
//! | Write an engine or a wrapper | [`custom`], and the [guide](guides::custom_backends) |
//! | Test | [`MemoryBackend`], [`Overlay`], and the `testing` feature |
//!
//! # Features
//! - `testing` adds the `conformance` suite for backends and the test doubles `Metered` (counts calls),
//!   `Faulty` (injects faults), `Watched` (reports calls to a callback) and `PowerLoss` (simulates power
//!   loss).
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(uring), allow(dead_code, reason = "some shared code is used only by the io_uring engine"))]

/// Runs the README's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

mod align;
mod append;
mod append_plan;
mod backend;
pub mod custom;
mod engine;
mod error;
mod escape;
mod file_limit;
mod file_name;
mod group;
#[cfg(any(doc, doctest))]
pub mod guides;
#[doc(hidden)]
pub mod internal;
mod op;
mod os;
mod persist;
#[cfg(all(test, not(loom)))]
#[path = "../tests/support/skip.rs"]
mod skip;
mod slot_file;
mod spec;
mod sync;
#[cfg(feature = "testing")]
mod testing;
mod ticket;
mod units;
mod wrapper;

pub use crate::{
    append::group_commit::SyncHandle,
    append::marks::Marks,
    append::sendfile::send,
    append::{Appender, appender, open_appender},
    backend::{Backend, Entry, Kind, Namespace, OpenHow, RawFile, Stat, write_all},
    engine::memory::MemoryBackend,
    engine::overlay::Overlay,
    engine::std_file::StdBackend,
    error::{IoError, Verdict},
    group::{flush_all, wait_all},
    op::{Advice, Done, Gather, Op, Reserve, Through},
    os::activity::Activity,
    os::lock::Held,
    os::probe::Unavailable,
    spec::options::Options,
    spec::{BackendSpec, Cache, Engine, Opened, SpecError, open},
    sync::spawn_blocking,
    ticket::Ticket,
    wrapper::request::Call,
};

// The user guides also show these five at the root.
#[doc(no_inline)]
pub use crate::custom::{Align, FileCaps, MapAccess, MappedRegion, MappedWords};

#[cfg(uring)]
pub use crate::engine::uring::UringBackend;

#[cfg(feature = "testing")]
pub use crate::{
    testing::conformance,
    testing::faulty::{Fault, Faulty},
    testing::metered::{Metered, Tally},
    testing::power_loss::{Loss, PowerLoss},
    testing::watched::{Moment, Watched},
};

// The crates whose types appear in this crate's signatures.
pub use bytes;
