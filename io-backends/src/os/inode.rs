//! Tracks a file's memory maps across all of its handles in this process.
//!
//! Handles share one [`Inode`], identified by device and inode number. It maintains two invariants:
//! - The bytes of a view never change. [`Inode::writing`], [`Inode::resize`] and [`Inode::map`] reject
//!   conflicts.
//! - No region maps pages past the end of the file. [`Inode::resize`] detaches them first.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::ops::{Deref, Range};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::os::copy_map::Detachable;
use crate::os::mmap::{MapAccess, MappedRegion, Mapping, MappingCache, View};
use crate::sync::{Ordering, real};

/// The maximum time that a new view waits for in-flight writes.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Device and inode number.
type Key = (u64, u64);

static INODES: LazyLock<real::Mutex<HashMap<Key, Weak<Inode>>>> = LazyLock::new(Default::default);

/// One file's live maps.
#[derive(Debug)]
pub(crate) struct Inode {
    key: Key,
    /// The number of in-flight writes across all handles.
    writers: real::AtomicU64,
    /// The highest end position of any view, or 0. Bytes before it must not change.
    frozen: real::AtomicU64,
    maps: real::Mutex<Maps>,
}

#[derive(Debug, Default)]
struct Maps {
    regions: Vec<Weak<Mapping>>,
    /// The maps of the `mmap` engine, whose writes register like any other.
    copied: Vec<Weak<Detachable>>,
    views: Vec<(u64, Range<u64>)>,
    last_id: u64,
}

/// A guard that blocks new views while a write is in flight. It borrows the inode, or owns a reference if the
/// write outlives the call.
#[derive(Debug)]
pub(crate) struct WriteGuard<I: Deref<Target = Inode>>(I);

impl<I: Deref<Target = Inode>> Drop for WriteGuard<I> {
    fn drop(&mut self) {
        // Pairs with the load in `view`, making the completed write visible.
        self.0.writers.fetch_sub(1, Ordering::Release);
    }
}

impl Inode {
    /// Returns the entry shared by all handles of an open file.
    pub(crate) fn of(metadata: &Metadata) -> Arc<Inode> {
        let key = (metadata.dev(), metadata.ino());
        let mut inodes = INODES.lock();
        if let Some(inode) = inodes.get(&key).and_then(Weak::upgrade) {
            return inode;
        }
        let inode = Arc::new(Inode {
            key,
            writers: real::AtomicU64::new(0),
            frozen: real::AtomicU64::new(0),
            maps: real::Mutex::default(),
        });
        inodes.insert(key, Arc::downgrade(&inode));
        inode
    }

    /// Registers a write that starts at `at`, until the guard is dropped. Takes no lock.
    pub(crate) fn writing<I: Deref<Target = Inode>>(this: I, at: u64) -> io::Result<WriteGuard<I>> {
        // This function and `view` both store before they load, with SeqCst, so at least one sees the
        // other.
        this.writers.fetch_add(1, Ordering::SeqCst);
        let writing = WriteGuard(this);
        if at < writing.0.frozen.load(Ordering::SeqCst) {
            return Err(busy("cannot overwrite bytes while a memory-mapped view of them exists"));
        }
        Ok(writing)
    }

    /// Returns the highest end position of any view.
    pub(crate) fn frozen(&self) -> u64 {
        self.frozen.load(Ordering::SeqCst)
    }

    /// Detaches the pages past `len` from all regions, then calls `set_len`.
    pub(crate) fn resize(&self, len: u64, set_len: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // Hold the lock across the call, so that no map of the old length can be created.
        let mut maps = self.maps.lock();
        if len < self.frozen.load(Ordering::Relaxed) {
            return Err(busy("cannot truncate bytes while a memory-mapped view of them exists"));
        }
        for mapping in maps.live() {
            mapping.cut(len)?;
        }
        maps.detach_copied()?;
        set_len()
    }

    /// Detaches the maps of the `mmap` engine, which then maps the file again.
    pub(crate) fn detach_copied(&self) -> io::Result<()> {
        self.maps.lock().detach_copied()
    }

    /// Creates a map that the next [`resize`](Self::resize) detaches. Fails if `file` is shorter than `len_min`.
    pub(crate) fn register(
        &self,
        file: &File,
        len_min: u64,
        map: impl FnOnce() -> io::Result<Detachable>,
    ) -> io::Result<Arc<Detachable>> {
        let mut maps = self.maps.lock();
        inside(len_min, file)?;

        let pages = Arc::new(map()?);
        maps.copied.retain(|pages| pages.strong_count() > 0);
        maps.copied.push(Arc::downgrade(&pages));
        Ok(pages)
    }

    /// Maps the first `len` bytes of `file`, whose inode this is.
    pub(crate) fn map(
        self: &Arc<Self>,
        file: &File,
        path: &Arc<Path>,
        len: usize,
        access: MapAccess,
    ) -> io::Result<MappedRegion> {
        let mut maps = self.maps.lock();
        if access == MapAccess::Write && maps.views.iter().any(|(_, range)| range.start < len as u64) {
            return Err(busy("cannot map bytes for writing while a read-only view of them exists"));
        }
        inside(len as u64, file)?;
        if len == 0 {
            return Ok(MappedRegion::blocks(Box::default(), 0, access));
        }
        let mapping = Arc::new(Mapping::new(file, len, access, Arc::clone(path), Arc::clone(self))?);
        maps.live().for_each(drop);
        maps.regions.push(Arc::downgrade(&mapping));
        Ok(MappedRegion::file(mapping, len, access))
    }

    /// Returns a view of `range`. `file` must refer to this inode, and `kept` must be that handle's cache.
    ///
    /// Waits up to [`WAIT_MAX`] for in-flight writes.
    pub(crate) fn view(
        self: &Arc<Self>,
        file: &File,
        kept: &MappingCache,
        range: Range<u64>,
    ) -> io::Result<Bytes> {
        let mut maps = self.maps.lock();
        if range.start > range.end {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the range ends before it begins"));
        }
        inside(range.end, file)?;
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let writable = |mapping: &Mapping| mapping.access() == MapAccess::Write;
        if maps.live().any(|mapping| writable(&mapping) && range.start < mapping.len() as u64) {
            return Err(busy("cannot create a read-only view of bytes that are mapped for writing"));
        }
        maps.last_id += 1;
        let id = maps.last_id;
        maps.views.push((id, range.clone()));
        // Pairs with `writing`.
        self.frozen.store(maps.frozen(), Ordering::SeqCst);
        // Unlock first, because dropping a view takes this lock.
        drop(maps);
        let begin = Instant::now();
        while self.writers.load(Ordering::SeqCst) != 0 {
            real::yield_now();
            if begin.elapsed() > WAIT_MAX {
                self.thaw(id);
                return Err(busy("timed out waiting for in-flight writes to the file"));
            }
        }
        match View::new(file, kept, range, Arc::clone(self), id) {
            Ok(view) => Ok(Bytes::from_owner(view)),
            Err(error) => {
                self.thaw(id);
                Err(error)
            }
        }
    }

    /// Unregisters the view `id`.
    pub(crate) fn thaw(&self, id: u64) {
        let mut maps = self.maps.lock();
        maps.views.retain(|(view, _)| *view != id);
        // Every store to `frozen` holds the lock. A stale, higher value only rejects more writes.
        self.frozen.store(maps.frozen(), Ordering::SeqCst);
    }
}

impl Drop for Inode {
    fn drop(&mut self) {
        let mut inodes = INODES.lock();
        // Another handle may have inserted a new entry in the meantime.
        if inodes.get(&self.key).is_some_and(|inode| inode.strong_count() == 0) {
            inodes.remove(&self.key);
        }
    }
}

impl Maps {
    fn detach_copied(&mut self) -> io::Result<()> {
        self.copied.iter().filter_map(Weak::upgrade).try_for_each(|pages| pages.detach())?;
        self.copied.clear();
        Ok(())
    }

    /// Returns the live mappings and removes the entries of dropped ones.
    fn live(&mut self) -> impl Iterator<Item = Arc<Mapping>> {
        self.regions.retain(|mapping| mapping.strong_count() > 0);
        self.regions.iter().filter_map(Weak::upgrade)
    }

    fn frozen(&self) -> u64 {
        self.views.iter().map(|(_, range)| range.end).max().unwrap_or(0)
    }
}

fn inside(end: u64, file: &File) -> io::Result<()> {
    let len = file.metadata()?.len();
    if end > len {
        let why = format!("cannot map up to position {end}: the file has {len} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(())
}

fn busy(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, why)
}
