//! The `mmap` engine: the `std` engine, with small writes and lookups through memory maps.
//!
//! | Call | Uses a map if |
//! |---|---|
//! | A write | It is within the range of the last [`Advice::WillWrite`], and the file has not been synced since |
//! | A blocking read | It is small and cached, and the file has had several such reads |
//!
//! Everything else is a system call, and so is any call for which no map is available. A read that is only started never uses a
//! map, because a page fault waits for the device.
//!
//! | | Appends | Lookups |
//! |---|---|---|
//! | Uses a map | Below 2 KiB, after 32 such appends without a sync | Blocking reads of cached pages up to 20 KiB, after 32 of them, unless the file is read-only |
//! | The map covers | Written and populated zeros after the data, which grow with it up to 260 KiB | The file up to its first hole |
//! | It ends with | The next step, a sync or a truncation | A truncation or the close |
//! | Limit for the process | 256 files | 1,024 files, or none with a limited address space |
//!
//! A copied append is in the page cache, so it survives a kill. Its bytes are stored in ascending order, so other processes see an
//! unfinished batch as after any interrupted write. Sealing or closing a file removes the zeros.
//!
//! The engine writes zeros before it maps a range, which reports a full disk. An overwrite must then need no space, so
//! the engine accepts only ext4, XFS, tmpfs and overlayfs on ext4.

use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use crate::align::Align;
use crate::backend::{FileCaps, RawFile};
use crate::engine::std_file::StdFile;
use crate::error::IoError;
use crate::op::{Advice, Done, Gather, Op, Through};
use crate::os::copy_map::{ReadMap, WriteMap};
use crate::os::inode::Inode;
use crate::os::limits::{Slot, Slots, is_address_space_limited};
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::os::writeback::Route;
use crate::sync::{Ordering, real};
use crate::ticket::Ticket;

/// The largest read through a map. Larger ones are parts of a scan, which needs the kernel's readahead.
const LOOKUP_MAX: usize = 20 << 10;
/// The number of lookups without a map after which the file gets one. Opening a log takes fewer.
const LOOKUPS_PER_MAP: u32 = 32;
const READ_MAP_MIN: u64 = 1 << 20;

/// Linux allows a process 65,530 maps by default, and the indexes can take half of them.
static READ_MAPS: Slots = Slots::new(1024);

/// A writable file of the `mmap` engine.
#[derive(Debug)]
pub(crate) struct MappedFile {
    writes: real::Mutex<Option<WriteMap>>,
    lookups: real::RwLock<Option<(ReadMap, Slot)>>,
    /// Relaxed, because it publishes no other data.
    unmapped_lookups: real::AtomicU32,
    file: Arc<StdFile>,
}

impl MappedFile {
    pub(crate) fn new(file: StdFile) -> MappedFile {
        MappedFile {
            writes: real::Mutex::default(),
            lookups: real::RwLock::default(),
            unmapped_lookups: real::AtomicU32::new(0),
            file: Arc::new(file),
        }
    }

    /// Updates the map for writes before `op` runs.
    fn prepare_for(&self, op: &Op) {
        let next = match op {
            // Without a map, the write itself reports a full disk.
            Op::Advise { range, how: Advice::WillWrite } if self.file.prepare_change().is_ok() => {
                WriteMap::new(self.file.usual_target(), self.file.inode(), range.clone()).ok()
            }
            // After a sync, each store would fault, and could make a whole large folio dirty again.
            Op::Flush { .. } | Op::SetLen { .. } => None,
            _ => return,
        };

        let previous = std::mem::replace(&mut *self.writes.lock(), next);
        if let (Some(range), Op::Advise { .. }) = (previous.map(|map| map.range()), op) {
            self.file.count_write(range, Route::Cached, Through::No);
        }
    }

    #[inline]
    fn write_to_map(&self, at: u64, bytes: &[u8]) -> bool {
        let Some(map) = &mut *self.writes.lock() else { return false };
        let Ok(_writing) = Inode::writing(&**self.file.inode(), at) else { return false };
        map.write(at, bytes)
    }

    #[inline]
    fn read_from_map(&self, into: &mut [u8], at: u64) -> bool {
        let end = at.saturating_add(into.len() as u64);
        if let Some((map, _)) = &*self.lookups.read()
            && map.covers(end)
        {
            return map.read(self.file.usual_target(), into, at);
        }

        if self.unmapped_lookups.fetch_add(1, Ordering::Relaxed) >= LOOKUPS_PER_MAP {
            self.map_for_lookups();
        }
        false
    }

    #[cold]
    fn map_for_lookups(&self) {
        let map = || {
            let slot = READ_MAPS.take().filter(|_| !is_address_space_limited())?;
            let len = self.file.len().ok()?;
            let map = ReadMap::new(self.file.usual_target(), self.file.inode(), READ_MAP_MIN + len + len / 2);
            Some((map.ok()?, slot))
        };

        self.unmapped_lookups.store(0, Ordering::Relaxed);
        let mut lookups = self.lookups.write();
        // The new map may need the slot of the old one.
        *lookups = None;
        *lookups = map();
    }
}

impl RawFile for MappedFile {
    fn path(&self) -> PathBuf {
        self.file.path()
    }

    fn align(&self) -> Align {
        Align::NONE
    }

    fn caps(&self) -> FileCaps {
        self.file.caps()
    }

    fn submit(&self, op: Op) -> Ticket {
        self.prepare_for(&op);
        match op {
            Op::Write { at, data, through } => Ticket::ready(self.write(at, data, through)),
            op => self.file.submit(op),
        }
    }

    fn write(&self, at: u64, data: Gather, through: Through) -> Done {
        match (&data, through) {
            (Gather::One(bytes), Through::No) if self.write_to_map(at, bytes) => {
                Done::written(Ok(bytes.len() as u64), data)
            }
            _ => self.file.write(at, data, through),
        }
    }

    fn start(self: Arc<Self>, op: Op) -> Ticket {
        self.prepare_for(&op);
        Arc::clone(&self.file).start(op)
    }

    fn start_read(self: Arc<Self>, at: u64, len: usize) -> Ticket {
        Arc::clone(&self.file).start_read(at, len)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        if into.len() <= LOOKUP_MAX && self.read_from_map(into, at) {
            return Ok(into.len());
        }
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
