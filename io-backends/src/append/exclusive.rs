//! The appender of [`open_appender`](crate::open_appender), which is the only writer of its file.
//!
//! A new one replaces an open one of this process instead of failing, because `file = open_appender(..)?` drops the old value last.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::append::{Built, build};
use crate::os::lock::{held, mark};
use crate::persist::persist_cached;
use crate::sync::{AtomicU64, Mutex, Ordering, real};
use crate::{Appender, Gather, IoError, Marks, RawFile, SyncHandle, Ticket};

/// The slot of each file that has an appender. An open file keeps its identity from being reused.
static SLOTS: real::Mutex<BTreeMap<FileId, Weak<Slot>>> = real::Mutex::new(BTreeMap::new());

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FileId {
    Inode { device: i128, number: i128 },
    Memory(usize),
}

impl FileId {
    fn of(file: &dyn RawFile) -> io::Result<Option<FileId>> {
        let Some(descriptor) = file.as_fd() else { return Ok(file.caps().address.0.map(FileId::Memory)) };
        let stat = rustix::fs::fstat(descriptor)?;
        Ok(Some(FileId::Inode { device: stat.st_dev.into(), number: stat.st_ino.into() }))
    }
}

#[derive(Debug)]
struct Slot {
    id: Option<FileId>,
    /// Locked during each open and drop.
    owner: Mutex<Option<Arc<Owner>>>,
}

impl Slot {
    fn of(id: Option<FileId>) -> Arc<Slot> {
        let mut slots = SLOTS.lock();
        if let Some(slot) = id.and_then(|id| slots.get(&id)?.upgrade()) {
            return slot;
        }

        let slot = Arc::new(Slot { id, owner: Mutex::new(None) });
        slots.extend(id.map(|id| (id, Arc::downgrade(&slot))));
        slot
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut slots = SLOTS.lock();
        if slots.get(&id).is_some_and(|slot| slot.strong_count() == 0) {
            slots.remove(&id);
        }
    }
}

#[derive(Debug)]
struct Owner {
    built: Built,
    /// The highest position of a [`SyncHandle`]. Relaxed: a handle that a retirement misses fails.
    requested: AtomicU64,
    /// The length at the last seal, unless a truncation has followed. Relaxed: it publishes no other data.
    sealed_at: AtomicU64,
}

impl Owner {
    fn retire(&self) -> Result<(), IoError> {
        let appender = &self.built.appender;
        if self.requested.load(Ordering::Relaxed) > appender.marks().durable() {
            // Handles can outlive the appender. They report a failure.
            drop(appender.flush());
        }
        self.built.writer.retire(self.sealed_at.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
pub(super) struct ExclusiveAppender {
    slot: Arc<Slot>,
    owner: Arc<Owner>,
}

impl ExclusiveAppender {
    pub(super) fn open(file: Arc<dyn RawFile>) -> Result<Self, IoError> {
        let failed = |cause| IoError::new("lock", file.path(), cause);
        let slot = Slot::of(FileId::of(&*file).map_err(failed)?);
        let mut current = slot.owner.lock();

        if let Some(previous) = &*current {
            previous.retire()?;
            unlock(&**previous.built.appender.file());
        }
        *current = None;
        if !file.as_fd().is_none_or(mark::claim_writer) {
            return Err(failed(held()));
        }

        let built = continue_at_end(&file).inspect_err(|_| unlock(&*file))?;
        let owner =
            Arc::new(Owner { built, requested: AtomicU64::new(0), sealed_at: AtomicU64::new(u64::MAX) });
        *current = Some(Arc::clone(&owner));
        drop(current);
        Ok(Self { slot, owner })
    }
}

fn continue_at_end(file: &Arc<dyn RawFile>) -> Result<Built, IoError> {
    let len = file.len()?;
    persist_cached(&**file, 0..len)?;
    build(Arc::clone(file), len, file.caps().plan.with_exact_len())
}

fn unlock(file: &dyn RawFile) {
    if let Some(descriptor) = file.as_fd() {
        mark::release_writer(descriptor);
    }
}

impl Drop for ExclusiveAppender {
    fn drop(&mut self) {
        let mut current = self.slot.owner.lock();
        if let Some(owner) = current.take_if(|owner| Arc::ptr_eq(owner, &self.owner)) {
            // The error cannot be reported. The file is then as after a kill.
            drop(owner.retire());
            unlock(&**self.file());
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl Appender for ExclusiveAppender {
    fn durability(self: Arc<Self>, upto: u64) -> SyncHandle {
        self.owner.requested.fetch_max(upto, Ordering::Relaxed);
        Arc::clone(&self.owner.built.appender).durability(upto)
    }

    fn append(&self, data: Gather) -> Result<Range<u64>, IoError> {
        self.owner.built.appender.append(data)
    }

    fn marks(&self) -> &Marks {
        self.owner.built.appender.marks()
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.owner.built.appender.read_at(into, at)
    }

    fn start_stable_read(&self, at: u64, len: usize) -> Ticket {
        self.owner.built.appender.start_stable_read(at, len)
    }

    fn buffered(&self, range: Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        self.owner.built.appender.buffered(range)
    }

    fn flush(&self) -> Result<u64, IoError> {
        self.owner.built.appender.flush()
    }

    fn allow_padding(&self) {
        self.owner.built.appender.allow_padding();
    }

    fn try_flush_during(&self, meanwhile: &mut dyn FnMut()) -> Option<Result<u64, IoError>> {
        self.owner.built.appender.try_flush_during(meanwhile)
    }

    fn write_out(&self) -> Result<(), IoError> {
        self.owner.built.appender.write_out()
    }

    fn truncate(&self, len: u64) -> Result<(), IoError> {
        self.owner.sealed_at.store(u64::MAX, Ordering::Relaxed);
        self.owner.built.appender.truncate(len)
    }

    fn seal(&self) -> Result<u64, IoError> {
        let len = self.owner.built.appender.seal()?;
        self.owner.sealed_at.store(len, Ordering::Relaxed);
        Ok(len)
    }

    fn file(&self) -> &Arc<dyn RawFile> {
        self.owner.built.appender.file()
    }
}
