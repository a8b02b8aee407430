//! The `uring` engine: io_uring for the operations that wait for the device. All others are those of the `std` engine.
//!
//! | Operation | Runs in |
//! |---|---|
//! | A sync, a write-through write, a large write, or a started read that is not cached | The ring |
//! | A small write, a blocking read, resizing and hints | A system call, because a kernel worker would cost more |
//!
//! One [`ring`] serves all files of a backend on one disk. It has its own thread, so that the kernel never interrupts a thread of the
//! application. A thread that waits for a commit has a ring of its own.
//!
//! `uring+direct` registers 4 MiB of buffers with the shared ring, of which small reads use 1 MiB. A commit is one write-through call
//! (`RWF_DSYNC`) if no other write needs the sync, because a drive with FUA completes that without a cache flush.

#[allow(unsafe_code, reason = "shares buffers and queues with the kernel")]
pub(crate) mod ring;
mod rings;

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::align::Align;
use crate::append::LEN_MAX;
use crate::backend::{Backend, FileCaps, Namespace, OpenHow, RawFile};
use crate::engine::probe_dir;
use crate::engine::std_file::{FileModes, StdFile};
use crate::engine::std_namespace::{StdNames, SyncQueue};
use crate::engine::uring::ring::{Operation, Ring, Write};
use crate::engine::uring::rings::Rings;
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::os::inode::Inode;
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::os::probe::Unavailable;
use crate::ticket::Ticket;

/// The engine's settings.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Setup {
    /// The size of the submission queue.
    pub(crate) entries: u32,
    /// The size below which buffered writes run on the calling thread.
    pub(crate) inline: u32,
    /// Whether syncs and reads use the ring too.
    pub(crate) all_in_ring: bool,
    /// Whether to register the buffers of direct I/O with the ring, if the kernel allows it.
    pub(crate) registered: bool,
}

/// The size below which direct writes run on the calling thread.
const DIRECT_INLINE: u32 = 16 << 10;

/// The operations that bypass the ring.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// The sizes below which buffered and direct writes run on the calling thread.
    inline: u64,
    direct_inline: u64,
    /// Whether syncs and reads use the ring too.
    all_in_ring: bool,
}

/// A backend that writes, syncs and reads files asynchronously through io_uring.
#[derive(Debug)]
pub struct UringBackend {
    name: String,
    names: StdNames,
    rings: Arc<Rings>,
    modes: FileModes,
    limits: Limits,
}

impl UringBackend {
    pub(crate) fn with(name: String, modes: FileModes, setup: Setup) -> Result<Self, Unavailable> {
        let rings = Arc::new(Rings::new(setup.entries, setup.registered && modes.direct)?);
        let limits = Limits {
            // `RWF_DONTCACHE` starts writeback immediately, which can block for long.
            inline: if modes.dont_cache { 0 } else { setup.inline.into() },
            // Less than a chunk is only written when a caller is waiting for it.
            direct_inline: modes.plan.chunk.min(DIRECT_INLINE).min(setup.inline).into(),
            all_in_ring: setup.all_in_ring,
        };

        let queue = setup.all_in_ring.then(|| Arc::clone(&rings) as Arc<dyn SyncQueue>);
        Ok(Self { name, names: StdNames { queue, ..modes.names() }, rings, modes, limits })
    }
}

impl Backend for UringBackend {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_built_in(&self) -> bool {
        true
    }

    fn names(&self) -> &dyn Namespace {
        &self.names
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let file = StdFile::open(path, how, self.modes)?.counted_by(&self.names);
        let ring = self.rings.of(file.disk());
        Ok(Arc::new(UringFile { file: Arc::new(file), ring, limits: self.limits }))
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        probe_dir::refuse_unsupported(dir, &self.modes)
    }
}

#[derive(Debug)]
struct UringFile {
    file: Arc<StdFile>,
    ring: Arc<Ring>,
    limits: Limits,
}

impl UringFile {
    fn begin_write(&self, at: u64, data: Gather, through: Through) -> Ticket {
        self.write_by(at, data, through, |write| self.ring.queue(write))
    }

    /// Runs a small or paced write as a system call, and passes any other to `in_ring`.
    fn write_by(
        &self,
        at: u64,
        data: Gather,
        through: Through,
        in_ring: impl FnOnce(Operation) -> Ticket,
    ) -> Ticket {
        let size = data.len();
        let target = self.file.target(at, &data);
        let is_usual = Arc::ptr_eq(target, self.file.usual_target());
        let is_direct = self.file.modes().direct && is_usual;

        let inline = if is_direct { self.limits.direct_inline } else { self.limits.inline };
        let is_inline =
            size == 0 || (through == Through::No && (size < inline || self.file.writes_in_steps()));
        let is_valid = self.file.is_writable() && at.checked_add(size).is_some_and(|end| end <= LEN_MAX);
        // `StdFile` reports an invalid write. If one overlaps a live view, it writes the remainder or rejects it.
        let writing = (is_valid && !is_inline).then(|| Inode::writing(Arc::clone(self.file.inode()), at));
        let Some(Ok(writing)) = writing else { return Ticket::ready(self.file.write(at, data, through)) };

        let route = self.file.route(at, &data);
        let ticket = in_ring(Operation::write(Write {
            target: Arc::clone(target),
            path: Arc::clone(self.file.shared_path()),
            writing,
            at,
            data,
            size,
            through,
            dont_cache: self.file.modes().dont_cache,
            block: u64::from(self.file.align().offset.get()),
        }));

        // The write may still be in flight when its writeback starts. The job's next sync then covers it.
        self.file.count_write(at..at + size, route, through);
        ticket
    }
}

impl RawFile for UringFile {
    fn path(&self) -> PathBuf {
        self.file.path()
    }

    fn align(&self) -> Align {
        self.file.align()
    }

    fn caps(&self) -> FileCaps {
        FileCaps { parallel_append: true, ..self.file.caps() }
    }

    fn submit(&self, op: Op) -> Ticket {
        match op {
            // The ticket is ready, as with the other engines. `start` is the form that does not wait.
            Op::Flush { metadata } if self.limits.all_in_ring => {
                let sync = Operation::sync(self.file.begin_sync(metadata));
                Ticket::ready(self.ring.run(sync))
            }
            Op::Write { at, data, through } => self.begin_write(at, data, through),
            op => self.file.submit(op),
        }
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        match op {
            Op::Flush { metadata } if self.limits.all_in_ring => {
                self.ring.start_sync(self.file.begin_sync(metadata))
            }
            Op::Write { at, data, through } => self.begin_write(at, data, through),
            op => Arc::clone(&self.file).start(op),
        }
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        if !self.limits.all_in_ring {
            return Arc::clone(&self.file).start_read(at, len);
        }

        self.file.start_read_by(at, len, |read| self.ring.start_read(read))
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        self.write_by(at, data, through, |write| Ticket::ready(self.ring.run(write))).wait()
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.file.read_at(into, at)
    }

    fn len(&self) -> Result<u64, IoError> {
        self.file.len()
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        self.file.map(len, access)
    }

    #[allow(unsafe_code, reason = "forwards the call")]
    unsafe fn map_view(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        // SAFETY: the caller meets the same contract for the same file.
        unsafe { self.file.map_view(range) }
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.as_fd()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.file.may_be_cached(range)
    }
}
