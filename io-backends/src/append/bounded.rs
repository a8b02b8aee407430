//! The appender of `uring` and `+direct`: a queued appender and its read-ahead, within the memory limits of their backend.
//!
//! **Accepted bytes reach the file within 100 ms.** An append that leaves bytes in memory starts the file's timer, unless it is
//! running. If those bytes are unwritten 30 ms later, a background job writes them. The timer then starts
//! again for any later ones. A write therefore starts within two periods, and a fast stream gets no extra write.
//!
//! At the limit on unwritten bytes, an append frees the buffers of other files' completed writes. If that is not enough, it writes out the
//! buffers of its own file.

use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::append::Appender;
use crate::append::budget::{Account, Buffers, Purpose};
use crate::append::fsync::Meanwhile;
use crate::append::group_commit::{GroupCommit, SyncHandle, SyncTarget};
use crate::append::marks::Marks;
use crate::append::queued::QueuedAppender;
use crate::append::read_ahead::{BACKLOG_MIN, Immutable, ReadAhead, Windows};
use crate::append::state::FileState;
use crate::backend::{BackendId, FileCaps, RawFile};
use crate::error::IoError;
use crate::op::{Done, Gather};
use crate::os::aligned_buf::shared_buffer;
use crate::sync::env::is_simulated;
use crate::sync::{AtomicBool, DiskId, Mutex, Ordering, Priority, priority, spawn_delayed};
use crate::ticket::Ticket;

/// The limit on the write buffers of a backend, unless its options need more for two files.
const WRITE_MEMORY: u64 = 16 << 20;
/// The most files in which one append looks for written bytes to free. Those of a stalled disk have none.
const FREED_FILES_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct BoundedAppender {
    queued: Arc<QueuedAppender>,
    buffers: Arc<WriteBuffers>,
    /// Set with direct I/O.
    read_ahead: Option<Arc<ReadAhead>>,
}

/// The access that the timer and the writers of other files have to an appender's memory.
#[derive(Debug)]
struct WriteBuffers {
    /// Locked during its use, and `None` after the drop. Another thread must never hold the last reference, because a late
    /// drop would trim a file that has a new appender.
    queued: Mutex<Option<Arc<QueuedAppender>>>,
    account: Account,
    disk: DiskId,
    /// Whether the timer or its job is running. The appender's writer lock orders it, so it is Relaxed.
    is_timed: AtomicBool,
}

impl WriteBuffers {
    /// Starts the timer if it is not running and `queued` has unwritten bytes.
    fn start_timer(self: &Arc<Self>, queued: &QueuedAppender) {
        let due = queued.marks().accepted();
        if self.is_timed.load(Ordering::Relaxed) || queued.marks().stable() >= due {
            return;
        }
        // The calls to a simulated disk must not depend on the real clock.
        if self.disk == DiskId::UNKNOWN && !is_simulated() {
            return;
        }
        if self.is_timed.swap(true, Ordering::Relaxed) {
            return;
        }

        let this = Arc::clone(self);
        if !spawn_delayed(self.disk, move || this.expire(due)) {
            self.is_timed.store(false, Ordering::Relaxed);
            // The owner's next call retries the write or reports the fence.
            drop(queued.write_out());
        }
    }

    /// Ends a period of the timer, at whose start `due` bytes were accepted.
    fn expire(self: &Arc<Self>, due: u64) {
        let Some(queued) = &*self.queued.lock() else { return };
        let written = queued.write_until(due);
        self.account.update(|| queued.buffer_memory());

        // An append either sees the cleared flag, or has published its bytes before the lock is free.
        self.is_timed.store(false, Ordering::Relaxed);
        queued.await_append();

        // After an error, the owner's next call retries the write or reports the fence.
        if written.is_ok() {
            self.start_timer(queued);
        }
    }
}

impl Buffers for WriteBuffers {
    fn free(&self) {
        if let Some(Some(queued)) = self.queued.try_lock().as_deref() {
            queued.free_written();
            self.account.update(|| queued.buffer_memory());
        }
    }
}

impl BoundedAppender {
    pub(super) fn new(queued: Arc<QueuedAppender>, backend: BackendId, caps: &FileCaps) -> Self {
        let plan = &caps.plan;
        let per_file = (u64::from(plan.depth) + 1) * u64::from(plan.chunk);
        let limit = WRITE_MEMORY.max(per_file.saturating_mul(2));
        let buffers = Arc::new_cyclic(|buffers: &Weak<WriteBuffers>| WriteBuffers {
            queued: Mutex::new(Some(Arc::clone(&queued))),
            account: Account::new(backend, Purpose::Writes, limit, buffers.clone()),
            disk: caps.disk,
            is_timed: AtomicBool::new(false),
        });

        let align = queued.file().align();
        let read_ahead = (!align.is_none()).then(|| ReadAhead::new(backend, align.block.get().into()));
        Self { queued, buffers, read_ahead }
    }

    /// Runs a call that can change the buffers, and records their memory.
    fn accounted<T>(&self, call: impl FnOnce(&QueuedAppender) -> T) -> T {
        let result = call(&self.queued);
        self.buffers.account.update(|| self.queued.buffer_memory());
        result
    }

    /// Frees memory if an append has exceeded the backend's limit. Waits only for the writes of this file.
    fn keep_limit(&self) {
        let account = &self.buffers.account;
        account.make_room(FREED_FILES_MAX);
        if account.is_over() {
            self.accounted(QueuedAppender::free_written);
        }

        // The first step can leave a partial block in memory, which would take a write of its own.
        for due in [self.marks().stable() + 1, self.marks().accepted()] {
            if account.is_over() {
                // After an error the bytes stay, and the owner's next call retries the write or reports the fence.
                drop(self.accounted(|queued| queued.write_until(due)));
            }
        }
    }

    fn note_read(&self, at: u64, len: usize) {
        let end = at.saturating_add(len as u64).min(self.marks().accepted());
        self.queued.tail().note_read(at..end);
    }

    /// Returns a copy of the `len` bytes at `at`, if all are in memory. A slice would keep its piece outside the cache's limit.
    fn copy_buffered(&self, at: u64, len: usize) -> Option<Bytes> {
        let tail = self.queued.tail().read();
        if at < tail.start() || at.checked_add(len as u64)? > tail.end() {
            return None;
        }

        let mut buffer = shared_buffer(len);
        let copied = tail.read(&mut buffer, at);
        assert_eq!(copied, len, "the tail has the whole range");
        Some(Bytes::from_owner(buffer))
    }

    /// Returns the windows with the leading bytes of a read, if it is part of a scan. `cutting` is from [`Marks::cutting`].
    fn windows(&self, at: u64, len: usize, cutting: u64) -> Option<Windows> {
        let read_ahead = self.read_ahead.as_ref()?;
        // After a failed sync, the page cache can have bytes that the device lacks.
        if !cutting.is_multiple_of(2) || self.marks().fenced() {
            return None;
        }

        // Compaction reads its bytes twice, and the second read should find them in the page cache.
        if priority() == Priority::Background {
            return None;
        }

        // A window needs a minimum size, so it can overlap the bytes in memory by that much.
        let needed = self.queued.tail().read().start() + 2 * BACKLOG_MIN;
        let immutable = Immutable { end: self.marks().stable().min(needed), cutting };
        read_ahead.windows(self.file(), at..at.checked_add(len as u64)?, immutable)
    }
}

#[deny(clippy::missing_trait_methods)]
impl Appender for BoundedAppender {
    fn append(&self, data: Gather) -> Result<Range<u64>, IoError> {
        let range = self.accounted(|queued| queued.append(data))?;
        self.keep_limit();
        self.buffers.start_timer(&self.queued);
        Ok(range)
    }

    fn marks(&self) -> &Marks {
        self.queued.marks()
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.note_read(at, into.len());

        let cutting = self.marks().cutting();
        let buffer_start = self.queued.tail().read().start();
        if at < buffer_start
            && let Some(windows) = self.windows(at, into.len(), cutting)
        {
            let copied = windows.copy_to(into);
            let rest = self.queued.read_at(&mut into[copied..], at + copied as u64)?;
            if self.marks().cutting() == cutting {
                return Ok(copied + rest);
            }
        }
        self.queued.read_at(into, at)
    }

    fn start_stable_read(&self, at: u64, len: usize) -> Ticket {
        self.note_read(at, len);
        if let Some(bytes) = self.copy_buffered(at, len) {
            return Ticket::ready(Done::read(Ok(bytes)));
        }

        let file = Arc::clone(self.file());
        match self.windows(at, len, self.marks().cutting()) {
            Some(windows) if windows.len() == len => windows.into_ticket(file),
            _ => file.start_read(at, len),
        }
    }

    fn buffered(&self, range: Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        self.queued.tail().note_read(range.clone());
        self.queued.buffered(range)
    }

    fn flush(&self) -> Result<u64, IoError> {
        self.accounted(QueuedAppender::flush)
    }

    fn allow_padding(&self) {
        self.queued.allow_padding();
    }

    fn try_flush_during(&self, meanwhile: &mut dyn FnMut()) -> Option<Result<u64, IoError>> {
        GroupCommit::try_flush_during(self, meanwhile)
    }

    fn write_out(&self) -> Result<(), IoError> {
        self.accounted(QueuedAppender::write_out)
    }

    fn durability(self: Arc<Self>, upto: u64) -> SyncHandle {
        SyncHandle::new(self, upto)
    }

    fn truncate(&self, len: u64) -> Result<(), IoError> {
        self.accounted(|queued| queued.truncate(len))
    }

    fn seal(&self) -> Result<u64, IoError> {
        self.accounted(QueuedAppender::seal)
    }

    fn file(&self) -> &Arc<dyn RawFile> {
        self.queued.file()
    }
}

impl SyncTarget for BoundedAppender {
    fn state(&self) -> &FileState {
        self.queued.state()
    }

    fn sync(&self, meanwhile: Meanwhile<'_>) -> Result<u64, IoError> {
        self.accounted(|queued| queued.sync(meanwhile))
    }
}

impl Drop for BoundedAppender {
    fn drop(&mut self) {
        *self.buffers.queued.lock() = None;
    }
}
