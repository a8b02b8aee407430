//! The `uring` engine: asynchronous writes through io_uring. All other operations are those of the `std`
//! engine.
//!
//! Reads, syncs, resizing and small writes run on the calling thread. The ring would hand most of them to a
//! kernel worker, which costs more than it saves.
//!
//! One [`ring`] serves all files of a backend. Any thread can submit, and waiting threads take turns reaping
//! completions, so there is no dedicated I/O thread.

#[allow(unsafe_code, reason = "shares buffers and queues with the kernel")]
mod ring;

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::align::Align;
use crate::backend::{Backend, FileCaps, Namespace, OpenHow, RawFile};
use crate::engine::std_file::{FileModes, StdFile};
use crate::engine::std_namespace::StdNames;
use crate::engine::uring::ring::{FixedFile, Ring, Write};
use crate::error::IoError;
use crate::op::{Done, Op, Through};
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
    pub(crate) inline: u64,
    /// Whether to register files, and the buffers of direct I/O, with the ring, if the kernel allows it.
    pub(crate) registered: bool,
}

/// The size below which direct writes run on the calling thread.
const DIRECT_INLINE: u32 = 16 << 10;

/// A backend that writes files asynchronously through io_uring.
#[derive(Debug)]
pub struct UringBackend {
    name: String,
    names: StdNames,
    ring: Arc<Ring>,
    modes: FileModes,
    inline: u64,
    direct_inline: u64,
}

impl UringBackend {
    pub(crate) fn with(name: String, modes: FileModes, setup: Setup) -> Result<Self, Unavailable> {
        let ring = Arc::new(
            Ring::new(setup.entries, setup.registered)?.with_buffers(setup.registered && modes.direct),
        );
        let inline = match modes {
            // `RWF_DONTCACHE` starts writeback immediately, which can block for long.
            FileModes { dont_cache: true, .. } => 0,
            FileModes { .. } => setup.inline,
        };
        // Less than a chunk is only written when a caller is waiting for it.
        let direct_inline = u64::from(modes.plan.chunk.min(DIRECT_INLINE));
        Ok(Self { name, names: modes.names(), ring, modes, inline, direct_inline })
    }
}

impl Backend for UringBackend {
    fn name(&self) -> &str {
        &self.name
    }

    fn names(&self) -> &dyn Namespace {
        &self.names
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let file = StdFile::open(path, how, self.modes)?.counted_by(&self.names);
        let fixed = if how == OpenHow::Read { None } else { self.ring.register(file.usual_target()) };
        let ring = Arc::clone(&self.ring);
        Ok(Arc::new(UringFile { file, ring, fixed, inline: self.inline, direct_inline: self.direct_inline }))
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.ring.drive(max_wait).map_err(|error| IoError::new("drive", "", error))
    }
}

#[derive(Debug)]
struct UringFile {
    file: StdFile,
    ring: Arc<Ring>,
    /// The ring's registration of the usual write descriptor.
    fixed: Option<Arc<FixedFile>>,
    inline: u64,
    direct_inline: u64,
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
        let Op::Write { at, data, through } = op else { return self.file.submit(op) };
        let size = data.len();
        let target = self.file.target(at, &data);
        let is_usual = Arc::ptr_eq(target, self.file.usual_target());
        let past_cache = self.file.modes().direct && is_usual;
        let inline = if past_cache { self.direct_inline } else { self.inline };
        if (size < inline && through == Through::No) || !self.file.is_writable() {
            return self.file.submit(Op::Write { at, data, through });
        }
        let path = self.file.shared_path();
        let refused = |error| IoError::new("write", &**path, error).with_range(at, size);
        if at.checked_add(size).is_none_or(|end| end > i64::MAX as u64) {
            let error = std::io::Error::new(
                std::io::ErrorKind::InvalidInput,
                "the file would exceed the maximum length of 2^63 - 1 bytes",
            );
            return Ticket::ready(Done::written(Err(refused(error)), data));
        }
        match Inode::writing(Arc::clone(self.file.inode()), at) {
            // The write overlaps a live view. `StdFile` writes the remainder or rejects it.
            Err(_) => self.file.submit(Op::Write { at, data, through }),
            Ok(_) if size == 0 => Ticket::ready(Done::written(Ok(0), data)),
            Ok(writing) => {
                let target = Arc::clone(target);
                let fixed = self.fixed.clone().filter(|_| is_usual);
                let dont_cache = self.file.modes().dont_cache;
                let block = u64::from(self.file.align().offset.get());
                let path = Arc::clone(path);
                let ticket = self.ring.write(Write {
                    target,
                    fixed,
                    path,
                    writing,
                    at,
                    data,
                    size,
                    through,
                    dont_cache,
                    block,
                });
                // The write may still be in flight when its writeback starts. The job's next sync then covers it.
                self.file.count_write(at..at + size);
                ticket
            }
        }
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

    fn map_bytes(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        // In-flight writes only finish when a thread reaps their completions.
        self.file.map_bytes_pausing(range, || self.ring.pause())
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.as_fd()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.file.may_be_cached(range)
    }
}
