//! The `std` engine: blocking system calls on the calling thread, or on a pool for operations that are started together.
//!
//! Each write is one `pwrite` or `pwritev` call of at most [`PARTS_MAX`] buffers and [`BYTES_MAX`] bytes. The
//! caller resubmits the rest.

use std::fs::File;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::align::Align;
use crate::append::LEN_MAX;
use crate::append_plan::{AppendPlan, Space};
use crate::backend::Incidental;
use crate::backend::{Backend, BackendId, FileCaps, Namespace, OpenHow, RawFile, check_read};
use crate::engine::mapped::MappedFile;
use crate::engine::probe_dir;
use crate::engine::std_namespace::StdNames;
use crate::error::{IoError, Verdict};
use crate::op::{Advice, Done, Gather, Op, Reserve, Through};
use crate::os::activity::count_other_calls;
use crate::os::anchor::{file_system_at, file_system_of, resolve};
use crate::os::copy_up::{CopyUp, open_uncopied};
use crate::os::create::{self, Opened};
use crate::os::direct_io::Direct;
use crate::os::file_read::FileRead;
use crate::os::file_sync::FileSync;
use crate::os::file_system::{FileSystem, LazyFileSystem};
use crate::os::inode::Inode;
use crate::os::located::Located;
use crate::os::mmap::{MapAccess, MappedRegion, MappingCache, page_size};
use crate::os::platform::{self, write_slices};
use crate::os::writeback::{DirtyLimit, NO_LIMIT, Route, TrackedFile, pace};
use crate::sync::{DiskId, JobKind, Priority, priority, urgency};
use crate::ticket::Ticket;

/// The maximum number of buffers per call: Linux's `IOV_MAX`.
pub(crate) const PARTS_MAX: usize = 1024;
/// The maximum number of bytes per call: Linux's `MAX_RW_COUNT`, 2 GiB minus one page.
pub(crate) const BYTES_MAX: usize = 2_147_479_552;
/// The number of zero buffers per call.
const ZERO_PARTS: usize = 16;
/// Up to this many buffers, the `iovec` array is on the stack.
const PARTS_FEW: usize = 16;
/// The smallest blocking read of a read-only file that uses direct I/O. Smaller ones are lookups, which gain from the cache.
const DIRECT_READ_MIN: usize = 32 << 10;
/// The largest buffer that such a read allocates.
const DIRECT_READ_PIECE: usize = 4 << 20;

/// A backend that uses blocking system calls, with buffered or direct I/O.
#[derive(Debug, Clone)]
pub struct StdBackend {
    name: String,
    names: StdNames,
    modes: FileModes,
}

/// The settings with which an engine opens files.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FileModes {
    /// Whether aligned writes use direct I/O.
    pub(crate) direct: bool,
    /// Written pages do not stay in the page cache.
    pub(crate) dont_cache: bool,
    /// Whether writable files use the `mmap` engine.
    pub(crate) mapped: bool,
    pub(crate) mapped_indexes: bool,
    /// The limit on the unwritten bytes of all files on one disk.
    pub(crate) dirty: Option<u32>,
    pub(crate) plan: AppendPlan,
    /// Set if the appenders of the backend have buffers.
    pub(crate) backend: Option<BackendId>,
}

impl FileModes {
    /// Returns the namespace of a new backend, which holds the account of its unwritten bytes.
    pub(crate) fn names(&self) -> StdNames {
        // Direct writes leave no writeback to the kernel, so their background work is paced even without a limit.
        let limit = self.dirty.map(u64::from).or(self.direct.then_some(NO_LIMIT));
        StdNames { writeback: limit.map(DirtyLimit::new), queue: None }
    }
}

impl StdBackend {
    pub(crate) fn with(name: String, modes: FileModes) -> Self {
        Self { name, names: modes.names(), modes }
    }
}

impl Backend for StdBackend {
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
        // The writer of a file that is only read here may truncate it at any time.
        Ok(if self.modes.mapped && file.writable { Arc::new(MappedFile::new(file)) } else { Arc::new(file) })
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        probe_dir::refuse_unsupported(dir, &self.modes)
    }
}

#[derive(Debug)]
pub(crate) struct StdFile {
    file: Arc<File>,
    /// A second descriptor for direct I/O.
    direct: Option<Direct>,
    path: Arc<Path>,
    inode: Arc<Inode>,
    /// The device and inode number at the open.
    key: (u64, u64),
    /// The length and the modification time at the open.
    opened: (u64, SystemTime),
    disk: DiskId,
    file_system: LazyFileSystem,
    mapping_cache: MappingCache,
    writable: bool,
    /// Set if the file is writable, and its descriptors were opened read-only.
    copy_up: Option<CopyUp>,
    tracked: Option<Arc<TrackedFile>>,
    modes: FileModes,
}

impl StdFile {
    pub(crate) fn open(path: &Path, how: OpenHow, modes: FileModes) -> Result<Self, IoError> {
        let access = if how == OpenHow::Read { OFlags::RDONLY } else { OFlags::RDWR };
        let real = &resolve(path);
        if matches!(how, OpenHow::Write | OpenHow::Create)
            && file_system_at(path).copies_on_change()
            && let Some(file) = StdFile::uncopied(path, real, modes)
        {
            return Ok(file);
        }

        let opened = || {
            let opened = match how {
                OpenHow::Read | OpenHow::Write => Opened::existing(real.open(access)?)?,
                OpenHow::Create => create::open_or_create(real, access)?,
                OpenHow::CreateNew => create::new_file(real)?,
            };
            let created = opened.is_new;
            StdFile::of(opened, path, real, how, modes).inspect_err(|_| {
                if created {
                    // A failed open should not leave a new file. At worst, an empty one remains.
                    let _ = real.remove_file();
                }
            })
        };
        opened().map_err(|error| IoError::new("open", path, error))
    }

    /// Opens a file that gets write access at its first change. Returns `None` if it needs that access now.
    fn uncopied(path: &Path, real: &Located<'_>, modes: FileModes) -> Option<Self> {
        let file = StdFile::of(open_uncopied(real)?, path, real, OpenHow::Read, modes).ok()?;
        // The lower layer may lack a cache mode that the upper one has.
        if modes.direct != file.direct.is_some()
            || (modes.dont_cache && platform::dont_cache(&file.file).is_err())
        {
            return None;
        }

        let direct = file.direct.map(Direct::with_whole_blocks);
        Some(StdFile { direct, writable: true, copy_up: Some(CopyUp::default()), ..file })
    }

    /// Gives the descriptors of a writable file their write access, if they still lack it.
    #[inline]
    pub(crate) fn prepare_change(&self) -> io::Result<()> {
        match &self.copy_up {
            Some(copy_up) if !copy_up.is_done() => copy_up.run(|| self.reopen_writable()),
            _ => Ok(()),
        }
    }

    fn reopen_writable(&self) -> io::Result<()> {
        platform::reopen_writable(&self.file)?;
        if let Some(direct) = &self.direct {
            platform::reopen_writable(direct.file())?;
        }
        if self.modes.mapped {
            platform::check_mapped_writes(&self.file)?;
        }

        // A map of the lower file would never show a change.
        self.inode.detach_copied()
    }

    /// Wraps a file that was opened at `path`, which resolves to `real`.
    fn of(
        opened: Opened,
        path: &Path,
        real: &Located<'_>,
        how: OpenHow,
        modes: FileModes,
    ) -> io::Result<Self> {
        let writable = how != OpenHow::Read;
        let Opened { file, metadata, .. } = opened;
        if metadata.is_dir() {
            return Err(Errno::ISDIR.into());
        }
        let inode = Inode::of(&metadata);
        let direct = match modes.direct.then(|| Direct::of(&file, real, writable)) {
            // A file can be read anywhere, such as a backup on tmpfs.
            Some(Err(_)) if !writable => None,
            direct => direct.transpose()?,
        };
        if modes.dont_cache && writable {
            platform::dont_cache(&file)?;
        }
        if modes.mapped && writable {
            platform::check_mapped_writes(&file)?;
        }
        let file = Arc::new(file);
        Ok(StdFile {
            file,
            direct,
            path: path.into(),
            inode,
            key: (metadata.dev(), metadata.ino()),
            opened: (metadata.len(), metadata.modified()?),
            disk: DiskId::of(&metadata),
            file_system: LazyFileSystem::new(file_system_of(metadata.dev())),
            mapping_cache: MappingCache::default(),
            writable,
            copy_up: None,
            tracked: None,
            modes,
        })
    }

    /// Makes the file's writes count towards the limit of `names`, if there is one.
    pub(crate) fn counted_by(self, names: &StdNames) -> Self {
        let tracked =
            names.writeback.as_ref().map(|writeback| writeback.of(self.disk).track(Arc::clone(&self.file)));
        Self { tracked, ..self }
    }

    /// Counts a write towards the backend's limit. Blocks while the backend is over it.
    pub(crate) fn count_write(&self, range: Range<u64>, route: Route, through: Through) {
        match (&self.tracked, through) {
            (Some(tracked), Through::No) if self.modes.plan.pads_streams => {
                tracked.wrote_padded(range, route)
            }
            (Some(tracked), Through::No) => tracked.wrote(range, route),
            (Some(tracked), Through::Data) => tracked.note_durable(range.end - range.start),
            (None, _) => {}
        }
    }

    /// Returns the file's account if the calling thread's I/O must give way to a durable writer.
    #[inline]
    fn paced(&self) -> Option<&TrackedFile> {
        self.tracked.as_deref().filter(|tracked| tracked.is_paced())
    }

    /// Returns whether a write must run on the calling thread, so that it is the only one that this thread has in flight.
    pub(crate) fn writes_in_steps(&self) -> bool {
        self.paced().is_some()
    }

    /// Returns the descriptor to use for writing `data` at `at`.
    pub(crate) fn target(&self, at: u64, data: &Gather) -> &Arc<File> {
        self.direct_for(at, data).map_or(&self.file, Direct::file)
    }

    /// Returns the descriptor for direct I/O, unless a write of `data` at `at` goes through the page cache.
    ///
    /// Background work with an urgency uses the cache, which combines its writes into larger steps. Such a write has whole pages, because the
    /// cache would read the rest of a page while a direct write can be changing it.
    #[inline]
    fn direct_for(&self, at: u64, data: &Gather) -> Option<&Direct> {
        let direct = self.direct.as_ref().filter(|direct| direct.takes(at, data))?;
        let is_urgent = priority() == Priority::Background && urgency().is_some();
        let is_cached = is_urgent && at.is_multiple_of(page_size()) && data.len().is_multiple_of(page_size());
        (!is_cached).then_some(direct)
    }

    /// Returns how a write of `data` at `at` reaches the device.
    pub(crate) fn route(&self, at: u64, data: &Gather) -> Route {
        // Other file systems may cache a direct write.
        let is_direct = self.direct_for(at, data).is_some();
        if is_direct && self.file_system().overwrites_in_place() { Route::Direct } else { Route::Cached }
    }

    /// Returns the descriptor that most writes use.
    pub(crate) fn usual_target(&self) -> &Arc<File> {
        self.direct.as_ref().map_or(&self.file, Direct::file)
    }

    pub(crate) fn inode(&self) -> &Arc<Inode> {
        &self.inode
    }

    #[cfg(uring)]
    pub(crate) fn disk(&self) -> DiskId {
        self.disk
    }

    pub(crate) fn shared_path(&self) -> &Arc<Path> {
        &self.path
    }

    /// Returns whether the descriptors have write access now.
    pub(crate) fn is_writable(&self) -> bool {
        self.writable && self.copy_up.as_ref().is_none_or(CopyUp::is_done)
    }

    pub(crate) fn modes(&self) -> &FileModes {
        &self.modes
    }

    #[inline(always)]
    fn write_once(&self, at: u64, data: &Gather, through: Through) -> io::Result<u64> {
        if at.checked_add(data.len()).is_none_or(|end| end > LEN_MAX) {
            // `pwritev2` would treat `u64::MAX` as the current file offset.
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the file would exceed the maximum length of 2^63 - 1 bytes",
            ));
        }
        self.prepare_change()?;
        let _writing = match Inode::writing(&*self.inode, at) {
            Err(error) => return self.write_behind_views(at, data, through, error),
            writing => writing,
        };
        let file = &**self.target(at, data);
        let count = match (data, through, self.modes.dont_cache) {
            // Not through libc, whose cancellation point adds two atomic operations and several calls.
            (Gather::One(part), Through::No, false) => retried(|| Ok(rustix::io::pwrite(file, part, at)?))?,
            _ => with_slices(data.parts(), PARTS_MAX, BYTES_MAX, |slices| {
                retried(|| write_slices(file, slices, at, through, self.modes.dont_cache))
            })?,
        };
        Ok(count as u64)
    }

    /// Handles a direct write that was `refused` because it overlaps a live view. If it only rewrites a
    /// partial block with identical bytes, the new bytes are written through the page cache.
    #[cold]
    fn write_behind_views(
        &self,
        at: u64,
        data: &Gather,
        through: Through,
        refused: io::Error,
    ) -> io::Result<u64> {
        let (block, size) = (u64::from(self.align().block.get()), data.len());
        let shown = self.inode.frozen().saturating_sub(at);
        if self.direct.is_none() || shown >= block.min(size) {
            return Err(refused);
        }
        // Fails if a view created in the meantime covers the new bytes.
        let _writing = Inode::writing(&*self.inode, at + shown)?;
        let (mut existing, mut given) = (vec![0; shown as usize], Vec::with_capacity(shown as usize));
        for part in data.parts() {
            given.extend_from_slice(&part[..part.len().min(existing.len() - given.len())]);
        }
        let count = read_full(&mut existing, at, |into, at| self.file.read_at(into, at))?;
        if existing[..count] != given {
            return Err(refused);
        }
        let mut rest = data.clone();
        rest.advance(shown);
        let written = with_slices(rest.parts(), PARTS_MAX, BYTES_MAX, |slices| {
            retried(|| write_slices(&self.file, slices, at + shown, through, self.modes.dont_cache))
        })?;
        Ok(shown + written as u64)
    }

    /// Prepares a sync that covers the completed writes.
    pub(crate) fn begin_sync(&self, metadata: bool) -> FileSync {
        FileSync {
            file: Arc::clone(&self.file),
            path: Arc::clone(&self.path),
            op: if metadata { "fsync" } else { "fdatasync" },
            metadata,
            account: self.tracked.as_ref().map(TrackedFile::begin_sync),
        }
    }

    /// Implements [`RawFile::start_read`]. `start` gets the read if it has to wait for the device.
    pub(crate) fn start_read_by(
        &self,
        at: u64,
        len: usize,
        start: impl FnOnce(FileRead) -> Ticket,
    ) -> Ticket {
        if let Err(error) = check_read(self, at, len) {
            return Ticket::ready(Done::new(Err(error)));
        }
        let path = Arc::clone(&self.path);

        if let Some(direct) = &self.direct
            && (direct.takes_read(at, len) || self.is_mostly_uncached(at, len))
        {
            return start(FileRead::direct(Arc::clone(direct.file()), path, at, len, direct.align()));
        }

        let mut read = FileRead::new(Arc::clone(&self.file), path, at, len, 1);
        if read.read_cached(self.file_system()) { Ticket::ready(read.finish(Ok(()))) } else { start(read) }
    }

    fn file_system(&self) -> FileSystem {
        self.file_system.of(&self.file)
    }

    /// Returns whether less than half of the `len` bytes at `at` are known to be in the page cache.
    fn is_mostly_uncached(&self, at: u64, len: usize) -> bool {
        if len == 0 {
            return false;
        }

        let pages = platform::cached_pages(&self.file, self.file_system(), &(at..at + len as u64));
        2 * pages.unwrap_or(0) * page_size() < len as u64
    }

    #[inline]
    fn read_once(&self, into: &mut [u8], at: u64) -> io::Result<usize> {
        match self.read_directly(into, at) {
            Some(count) => Ok(count),
            None => Ok(rustix::io::pread(&*self.file, into, at)?),
        }
    }

    /// Reads the leading bytes of `into` for background work next to a durable writer.
    #[cold]
    fn read_step(&self, tracked: &TrackedFile, into: &mut [u8], at: u64) -> io::Result<usize> {
        let len = into.len().min(pace::READ_STEP as usize);
        let route = if self.direct.is_some() && !self.writable { Route::Direct } else { Route::Cached };

        let _turn = tracked.pace_read(at..at.saturating_add(len as u64), route);
        self.read_once(&mut into[..len], at)
    }

    /// Reads the leading bytes of a large range of a read-only file with direct I/O. Returns `None` to use the page cache.
    ///
    /// A writable file leaves this to its appender, because recovery must read what the cache holds after a failed sync.
    fn read_directly(&self, into: &mut [u8], at: u64) -> Option<usize> {
        let direct = self.direct.as_ref().filter(|_| !self.writable && into.len() >= DIRECT_READ_MIN)?;
        let len = into.len().min(DIRECT_READ_PIECE);
        if check_read(self, at, len).is_err() || !self.is_mostly_uncached(at, len) {
            return None;
        }

        let read =
            FileRead::direct(Arc::clone(direct.file()), Arc::clone(&self.path), at, len, direct.align());
        // The read through the cache reports an error.
        let bytes = read.run().into_bytes().ok()?;
        into[..bytes.len()].copy_from_slice(&bytes);
        Some(bytes.len())
    }

    fn advise(&self, range: &Range<u64>, advice: Advice) -> io::Result<()> {
        let advice = if advice == Advice::WriteBack { self.file_system().writeback_advice() } else { advice };
        platform::advise(&self.file, range, advice)
    }

    fn query_len(&self) -> io::Result<u64> {
        count_other_calls(1);
        platform::file_len(&self.file)
    }

    fn set_len(&self, len: u64) -> io::Result<u64> {
        // Check before `resize` detaches any map.
        if !self.writable {
            return Err(Errno::BADF.into());
        }
        // This rolls back an append that found no space for the copy.
        if !self.is_writable() && self.query_len()? == len {
            return Ok(len);
        }

        self.prepare_change()?;
        count_other_calls(1);
        self.inode.resize(len, || self.file.set_len(len))?;
        Ok(len)
    }

    fn reserve(&self, range: &Range<u64>, how: Reserve) -> io::Result<u64> {
        let size = range.end.saturating_sub(range.start);
        // `KEEP_SIZE` ignores `RLIMIT_FSIZE`, but writes beyond that limit would fail.
        if how == Reserve::Blocks && beyond_limit(range.end) {
            return Err(Errno::FBIG.into());
        }
        self.prepare_change()?;
        if size > 0 {
            if !self.writable {
                return Err(Errno::BADF.into());
            }
            match retried(|| platform::allocate(&self.file, range.start, size, how)) {
                // Writing the zeros allocates the space anyway.
                Err(error) if how == Reserve::Zeroed && error.kind() == io::ErrorKind::Unsupported => {}
                result => result?,
            }
            if how == Reserve::Zeroed {
                self.zero(range)?;
            }
        }
        self.query_len()
    }

    fn zero(&self, range: &Range<u64>) -> io::Result<()> {
        #[repr(align(4096))]
        struct Zeros([u8; 64 << 10]);
        static ZEROS: Zeros = Zeros([0; 64 << 10]);
        let _writing = Inode::writing(&*self.inode, range.start)?;
        let slices = [IoSlice::new(&ZEROS.0); ZERO_PARTS];
        let mut at = range.start;
        while at < range.end {
            let left = usize::try_from(range.end - at).unwrap_or(usize::MAX);
            let first = left.min(ZEROS.0.len());
            let zeros = Gather::One(Bytes::from_static(&ZEROS.0[..first]));
            let file = self.target(at, &zeros);
            // Write whole buffers in one call and the remainder in another.
            let parts = (left / ZEROS.0.len()).min(ZERO_PARTS);
            let written = match parts {
                0 => retried(|| file.write_at(&ZEROS.0[..first], at))?,
                parts => retried(|| Ok(rustix::io::pwritev(&**file, &slices[..parts], at)?))?,
            };
            match written {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => at += written as u64,
            }
        }
        // Only a hint: the next sync covers anything it misses.
        let _ = platform::advise(&self.file, range, Advice::WriteBack);
        Ok(())
    }

    #[cold]
    fn error(&self, op: &'static str, source: io::Error) -> IoError {
        if !self.writable && source.raw_os_error() == Some(Errno::BADF.raw_os_error()) {
            return IoError::because(
                op,
                &*self.path,
                io::ErrorKind::InvalidInput,
                "the file was opened read-only",
            );
        }
        IoError::new(op, &*self.path, source)
    }

    #[cold]
    fn write_error(&self, source: io::Error, at: u64, size: u64, through: Through) -> IoError {
        let error = self.error("write", limited(source, at.saturating_add(size))).with_range(at, size);
        // The implied sync may have failed, which can also lose other writes.
        match (through, error.verdict()) {
            (Through::Data, Verdict::Other) => error.with_verdict(Verdict::Damaged),
            _ => error,
        }
    }
}

impl RawFile for StdFile {
    fn path(&self) -> PathBuf {
        self.path.to_path_buf()
    }

    fn align(&self) -> Align {
        self.direct.as_ref().map_or(Align::NONE, Direct::align)
    }

    fn caps(&self) -> FileCaps {
        let mut plan = self.modes.plan;
        // Probe here instead of on open, because most files are never appended to.
        if matches!(plan.space, Space::Grown(_)) && !self.file_system().benefits_from_preallocation() {
            plan.space = Space::Queued(1 << 20);
        }
        plan.zeroed_auto = plan.zeroed_auto && self.file_system().overwrites_in_place();
        plan.pads_streams = plan.pads_streams && self.file_system().benefits_from_padding();
        FileCaps {
            write_through: cfg!(not(portable)),
            descriptor: true,
            plan,
            mapped_indexes: self.modes.mapped_indexes,
            backend: self.modes.backend,
            disk: self.disk,
            // A copy to the upper layer can change it.
            inode: self.copy_up.is_none().then_some(self.key),
            opened: Incidental(Some(self.opened)),
            ..FileCaps::NONE
        }
    }

    fn submit(&self, op: Op) -> Ticket {
        let done = match op {
            Op::Write { at, data, through } => self.write(at, data, through),
            Op::Flush { metadata } => self.begin_sync(metadata).run(),
            Op::SetLen { len } => Done::new(
                self.set_len(len).map_err(|source| self.error("set length", source).with_range(len, 0)),
            ),
            Op::Reserve { range, how } => Done::new(self.reserve(&range, how).map_err(|source| {
                self.error("reserve", source).with_range(range.start, range.end.saturating_sub(range.start))
            })),
            Op::Advise { how: Advice::Background, .. } => {
                self.tracked.iter().for_each(|tracked| tracked.set_background());
                Done::new(Ok(0))
            }
            Op::Advise { range, how } => {
                Done::new(self.advise(&range, how).map(|()| 0).map_err(|source| self.error("advise", source)))
            }
        };
        Ticket::ready(done)
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        let waits_for_device = match &op {
            Op::Flush { .. } | Op::Write { through: Through::Data, .. } => true,
            Op::Write { at, data, .. } => self.direct_for(*at, data).is_some() && !self.writes_in_steps(),
            _ => false,
        };
        if waits_for_device {
            Ticket::spawn(self.disk, move || self.submit(op).wait())
        } else {
            self.submit(op)
        }
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        self.start_read_by(at, len, |read| Ticket::spawn_as(JobKind::Read, self.disk, move || read.run()))
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        let route = self.route(at, &data);
        let is_step = route == Route::Direct && through == Through::No;
        let turn = is_step.then(|| self.paced().map(TrackedFile::take_turn));
        let result = self.write_once(at, &data, through);
        drop(turn);

        if let Ok(written) = result {
            self.count_write(at..at + written, route, through);
        }
        let result = result.map_err(|source| self.write_error(source, at, data.len(), through));
        Done::written(result, data)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let size = into.len() as u64;
        let read = |into: &mut [u8], at| match self.paced() {
            Some(tracked) => self.read_step(tracked, into, at),
            None => self.read_once(into, at),
        };
        read_full(into, at, read).map_err(|source| self.error("read", source).with_range(at, size))
    }

    fn len(&self) -> Result<u64, IoError> {
        self.query_len().map_err(|source| self.error("length", source))
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        // Even a read-only map must show later writes.
        self.prepare_change().map_err(|source| self.error("map", source))?;
        self.inode
            .map(&self.file, &self.path, len, access)
            .map_err(|source| self.error("map", source).with_range(0, len as u64))
    }

    #[allow(unsafe_code, reason = "the view relies on the caller's contract")]
    unsafe fn map_view(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        self.prepare_change().map_err(|source| self.error("map", source))?;
        self.inode.view(&self.file, &self.mapping_cache, range.clone()).map_err(|source| {
            self.error("map", source).with_range(range.start, range.end.saturating_sub(range.start))
        })
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        !range.is_empty() && !matches!(platform::cached_pages(&self.file, self.file_system(), &range), Ok(0))
    }
}

/// Maps `EINVAL` to `EFBIG` if a write ending at `end` crosses `RLIMIT_FSIZE`. The kernel shortens such a
/// direct write and then rejects it as unaligned.
#[cold]
pub(crate) fn limited(error: io::Error, end: u64) -> io::Error {
    if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) && beyond_limit(end) {
        Errno::FBIG.into()
    } else {
        error
    }
}

/// Returns whether `end` exceeds the process's file size limit.
fn beyond_limit(end: u64) -> bool {
    getrlimit(Resource::Fsize).current.is_some_and(|limit| end > limit)
}

/// Reads until `into` is full or the file ends, resuming after short reads and interruptions.
#[inline(always)]
pub(crate) fn read_full(
    into: &mut [u8],
    at: u64,
    mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>,
) -> io::Result<usize> {
    let mut done = 0;
    while done < into.len() {
        match retried(|| read(&mut into[done..], at + done as u64))? {
            0 => break,
            count => done += count,
        }
    }
    Ok(done)
}

/// Retries `call` on `EINTR`.
#[inline(always)]
pub(crate) fn retried<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Calls `write` with the leading non-empty buffers, limited to `parts_max` buffers and `bytes_max` bytes.
/// The last may be shortened.
pub(crate) fn with_slices<T>(
    parts: &[Bytes],
    parts_max: usize,
    bytes_max: usize,
    write: impl FnOnce(&[IoSlice<'_>]) -> T,
) -> T {
    let mut left = bytes_max;
    let slices = parts.iter().filter(|part| !part.is_empty()).take(parts_max).map_while(|part| {
        let taken = part.len().min(left);
        left -= taken;
        (taken > 0).then(|| IoSlice::new(&part[..taken]))
    });
    if parts.len() <= PARTS_FEW {
        let mut few = [IoSlice::new(&[]); PARTS_FEW];
        let mut count = 0;
        for slice in slices {
            few[count] = slice;
            count += 1;
        }
        write(&few[..count])
    } else {
        write(&slices.collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_work_is_paced_with_a_limit_or_with_direct_io() {
        let is_paced =
            |direct, dirty| FileModes { direct, dirty, ..FileModes::default() }.names().writeback.is_some();

        assert!(is_paced(true, None) && is_paced(false, Some(1 << 20)));
        assert!(!is_paced(false, None));
    }

    #[test]
    fn short_and_interrupted_reads_are_continued() {
        let file: Vec<u8> = (0..12_000_u32).map(|index| (index % 251) as u8).collect();
        let mut calls = 0_u32;
        let mut read = |into: &mut [u8], at: u64| {
            calls += 1;
            if calls.is_multiple_of(3) {
                return Err(io::ErrorKind::Interrupted.into());
            }
            let rest = &file[(at as usize).min(file.len())..];
            let count = rest.len().min(into.len()).min(7);
            into[..count].copy_from_slice(&rest[..count]);
            Ok(count)
        };
        let mut into = vec![0; 1000];
        assert_eq!(read_full(&mut into, 5000, &mut read).unwrap(), 1000);
        assert_eq!(into, file[5000..6000]);
        // The end of the file causes a short read, not zero fill.
        assert_eq!(read_full(&mut into, 11_500, &mut read).unwrap(), 500);
        assert_eq!(read_full(&mut into, 20_000, &mut read).unwrap(), 0);
    }

    #[test]
    fn vectored_writes_respect_the_kernel_limits() {
        let split = |parts: &[Bytes], parts_max, bytes_max| {
            let mut calls = Vec::new();
            let mut gather = Gather::from(parts.to_vec());
            while !gather.is_empty() {
                let taken: Vec<u8> = with_slices(gather.parts(), parts_max, bytes_max, |slices| {
                    assert!(!slices.is_empty() && slices.len() <= parts_max);
                    slices.iter().flat_map(|slice| slice.iter().copied()).collect()
                });
                assert!(!taken.is_empty() && taken.len() <= bytes_max);
                gather.advance(taken.len() as u64);
                calls.push(taken);
            }
            assert_eq!(calls.concat(), parts.concat());
            calls.len()
        };
        for (count, calls) in [(1, 1), (16, 1), (17, 1), (1024, 1), (1025, 2), (2048, 2), (3000, 3)] {
            let parts: Vec<Bytes> = (0..count).map(|index| Bytes::from(vec![index as u8; 78])).collect();
            assert_eq!(split(&parts, PARTS_MAX, BYTES_MAX), calls);
        }
        // The parts share one allocation and together exceed the byte limit of a call.
        let parts = vec![Bytes::from(vec![7; 8 << 20]); 300];
        let mut gather = Gather::from(parts);
        let mut calls = Vec::new();
        while !gather.is_empty() {
            let taken = with_slices(gather.parts(), PARTS_MAX, BYTES_MAX, |slices| {
                slices.iter().map(|slice| slice.len()).sum::<usize>()
            });
            gather.advance(taken as u64);
            calls.push(taken);
        }
        assert_eq!(calls, [BYTES_MAX, 300 * (8 << 20) - BYTES_MAX]);
        // Small byte limits fall inside a part, between parts and next to empty parts.
        let parts: Vec<Bytes> = [3, 0, 4, 0, 0, 10, 1].iter().map(|len| Bytes::from(vec![1; *len])).collect();
        for bytes_max in 1..20 {
            assert_eq!(
                split(&parts, 2, bytes_max).max(18_usize.div_ceil(bytes_max)),
                split(&parts, 2, bytes_max)
            );
        }
    }
}
