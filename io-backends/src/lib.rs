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
//! # Availability
//!
//! Support is detected by trying a feature, never from the kernel version. `BackendSpec::open_in` and `Backend::check_dir` probe a
//! directory, and a store or `LogDir` calls the latter when it opens. Without a probe, an unsupported cache mode fails on the first file.
//!
//! # Many operations at once
//!
//! `RawFile::start`, `RawFile::start_read` and `Namespace::start_sync` each return a `Ticket` that can be waited for, awaited or dropped.
//! `wait_all` keeps up to 64 in flight. Each operation has its own result, and a failed sync fences only its own file. Without `+direct`,
//! starting an uncached read can wait for room in the device's queue.
//!
//! # Reads with direct I/O
//!
//! | Read | Source |
//! |---|---|
//! | Any read of recently written bytes through an appender, including `send_to` | The backend's cache |
//! | A scan through an appender, blocking or async | Direct reads that run ahead of the scan |
//! | Any other async read, or a blocking read of 32 KiB or more from a read-only file | One direct read, unless at least half is cached |
//! | Any other blocking read, the last 64 KiB of a scan, and `sendfile` | The page cache |
//!
//! All files of a backend share one cache of written bytes, whose size is the option `cache`.
//!
//! - A consumer reads from memory while it is less than the cache's size behind, summed over all partitions.
//! - The cache starts to fill once a reader asks for bytes that the process has written, so a consumer's first fetch can come from the
//!   disk.
//! - Bytes stay until they are evicted or their file is closed. A store keeps one active partition open for every four descriptors of
//!   `ulimit -n`, so 1,000 busy partitions need a limit of 4,000 to use the cache.
//! - Other processes do not see the cache. If one damages a file, cached reads still return the correct bytes.
//!
//! Compaction uses the page cache even with `+direct`, because it reads its input twice, and its output again in the next round. It must
//! read every new record from the disk first, so a compacted topic under heavy load can need more space than with the default backend.
//!
//! # Memory
//!
//! | Buffers | Limit | At the limit |
//! |---|---|---|
//! | Unwritten bytes of `uring`, `+direct` | The larger of 16 MiB and twice `(depth + 1) * chunk`, per backend | Appends wait for writes |
//! | Written bytes of `+direct` | `cache` for the backend | The oldest are evicted |
//! | Read-ahead | 32 MiB for the backend | Scans lose their buffers in turn, and start again with small reads |
//! | Unused aligned buffers | 8 MiB for the process, and five empty huge pages | The rest is freed |
//!
//! Each running call can exceed a limit by its own size, and a blocked `send_to` by about 1 MiB. An open file with direct I/O also keeps
//! its partial last block. Buffers count with their whole capacity, and fragmentation can add to the resident memory. The speed of direct
//! scans depends on transparent huge pages.
//!
//! # Threads
//!
//! Threads start on demand, sleep while they are idle, and exit after 10 idle seconds. A forked child starts with empty pools.
//!
//! | Work | Threads for each disk |
//! |---|---|
//! | The blocking I/O of async calls | Up to 64 |
//! | Background work for appends, and scheduled tasks | Up to 64 each, and 32 for their writes and syncs |
//! | Syncs that are only awaited | Up to 4 |
//! | Syncs of many files, async reads, and passing read-ahead to tasks | Up to 32 each |
//! | Writeback, and delayed writes of buffered bytes | Up to 16 each |
//! | A ring | One that owns the ring, others that wake async tasks, and up to 96 kernel workers |
//!
//! With `uring`, up to 16 threads that wait for writes or syncs get a ring of their own. Each keeps a descriptor and a kernel worker until
//! it exits. This needs Linux 6.1 and a `ulimit -n` of 512.
//!
//! A stalled disk does not stop the files of another one, because each disk has its own threads, ring and `dirty` limit. A disk is a file
//! system with its own device number.
//!
//! # Failures
//!
//! | Failure | Effect |
//! |---|---|
//! | Full disk or quota | `Verdict::NoSpace`. Retry after freeing space. |
//! | File size limit (`ulimit -f`) | The same, but `SIGXFSZ` kills the process unless it is ignored (`trap '' XFSZ`) |
//! | `EMFILE`, `ENFILE`, `ENOMEM` | One call fails. See `IoError::is_resource_limit`. |
//! | Any failed sync, or any other failed write | The file is fenced, and every waiter gets the error |
//!
//! An appender preallocates space, so a full disk rejects an append before it is accepted. After a kill, unused space stays allocated until
//! the file is appended to and closed again. On a copy-on-write file system, accepted bytes can still run out of space. They stay readable
//! in memory, and new appends fail until those bytes are written.
//!
//! # Other processes
//!
//! Locks are advisory. They exclude a Kafka broker, other kseg processes and other holders in this process.
//!
//! | Platform | Lock | Limit |
//! |---|---|---|
//! | Linux | Open-file-description lock | |
//! | macOS, the BSDs, illumos | `flock`, which conflicts with a broker's fcntl lock there | Not tested on these systems |
//! | Other Unix systems | `flock` and an fcntl lock | A broker is not excluded after other code in the process has closed the lock file |
//!
//! - With `uring` and `+direct`, the end of a file that is being written can have holes. Readers use the writer's locks to distinguish an
//!   unfinished batch from damage, which works only on Linux.
//! - Another program can rename or delete a locked directory and create a new one. On Linux, kseg keeps using the original.
//!   Elsewhere, calls fail instead, but can miss a change just before them.
//! - Truncating a mapped file without this crate raises `SIGBUS`, and overwriting the bytes of a `map_view` is undefined behavior.
//! - A new file takes its owner, group and mode from the file that it replaces, from similar files in its directory, or else from the
//!   directory. Only a privileged process can set the owner. ACLs are not copied.
//! - On overlayfs, a file from the image is copied at its first change. Without `/proc`, or with `+direct` on a lower layer that lacks
//!   direct I/O, it is copied when it is opened for writing.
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

mod access;
mod align;
mod append;
mod append_plan;
mod at_open;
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
