//! The submission and completion queues of a shared io_uring.
//!
//! # Soundness
//! - The slot table owns everything the kernel may use (buffers, `iovec` array, file) from before submission
//!   until the completion is reaped. A dropped ticket or a failed system call does not free it. Dropping the
//!   ring waits, and leaks on timeout.
//! - A write's buffers are [`Bytes`](bytes::Bytes), which are immutable and have a stable address. A read's buffer has
//!   no other owner until the read has completed.
//! - The submission queue is only used under its lock, and the completion queue only by the reaper.
//! - The number of in-flight operations never exceeds the size of the completion queue.
//!
//! # Reaping
//! One waiting thread at a time is the reaper and sleeps in the kernel. It gives up the role after each batch
//! and wakes the other waiters, which check their own operations. A non-blocking caller reaps only if the
//! role is free, because it could otherwise consume the completion that the reaper is waiting for. One
//! background job reaps for all tickets that are awaited, and wakes their tasks.

mod fixed_file;
mod operation;
mod request;
mod setup;
#[cfg(all(test, not(loom)))]
#[path = "../../../tests/support/skip.rs"]
mod skip;

use std::fmt;
use std::io;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{IoUring, squeue};
use rustix::io::Errno;

pub(super) use self::fixed_file::FixedFile;
pub(super) use self::operation::Operation;
pub(super) use self::request::Write;
use self::request::{Request, Step};
use crate::engine::slot_table::SlotTable;
use crate::engine::std_namespace::SyncQueue;
use crate::op::Through;
use crate::os::activity::{count_ring_call, count_ring_operation};
use crate::os::file_sync::FileSync;
use crate::sync::{
    AtomicBool, AtomicU32, AtomicU64, Condvar, Mutex, Ordering, repeat_in_background, unlocked, yield_now,
};
use crate::ticket::{Awaited, Completer, Driver, Ticket};

/// How long dropping a ring waits for in-flight operations.
const SHUTDOWN_MAX: Duration = Duration::from_secs(30);

/// The number of queued entries at which they are submitted, so that the device starts while the caller adds more.
const QUEUED_MAX: u32 = 16;

/// An operation in the slot table.
struct Pending {
    operation: Operation,
    completer: Completer,
}

/// An io_uring that any thread may use.
pub(super) struct Ring {
    uring: IoUring,
    in_flight: SlotTable<Box<Pending>>,
    /// Held while the submission queue is used.
    submission: Mutex<()>,
    /// Whether a thread holds the reaper role.
    reaping: Mutex<bool>,
    reaped: Condvar,
    /// Whether to use `RWF_DSYNC`. Cleared when any file system rejects it.
    dsync: AtomicBool,
    /// At least 1 if the kernel may lack an entry of the submission queue. Raised after the entry is pushed.
    queued: AtomicU32,
    /// The number of completions that have been processed. Raised after their results are delivered.
    completions: AtomicU64,
    /// Whether a system call has failed for good. Later operations fail without one.
    is_broken: AtomicBool,
    /// The awaited tickets. `None` unless a background job reaps for them.
    awaited: Mutex<Option<Vec<Awaited>>>,
    /// Whether the aligned buffers are registered, which avoids pinning pages for each write.
    buffers: bool,
    /// Free slots in the registered file table. Empty if there is no table.
    files: Mutex<Vec<u32>>,
    /// Kernel errors injected by tests.
    #[cfg(all(test, not(loom)))]
    injected: Mutex<tests::InjectedErrors>,
}

impl Ring {
    /// Queues a write like [`queue`](Self::queue).
    pub(super) fn queue_write(self: &Arc<Self>, write: Write) -> Ticket {
        // Only a hint, shared by all files of the ring.
        let dsync = write.through == Through::Data && self.dsync.load(Ordering::Relaxed);
        self.queue(Operation::Write(Request::new(write, dsync)))
    }

    /// Queues an operation. The kernel gets it when a ticket is waited for or polled, or when enough are queued.
    pub(super) fn queue(self: &Arc<Self>, operation: Operation) -> Ticket {
        count_ring_operation();
        let (completer, ticket) = Ticket::driven(Arc::clone(self) as Arc<dyn Driver>);

        let mut pending = Box::new(Pending { operation, completer });
        while let Err(back) = self.launch(pending) {
            // The table is full, so wait for a completion.
            pending = back;
            self.drive_until(&|| self.in_flight.len() < self.capacity());
        }

        if self.queued.load(Ordering::Acquire) >= QUEUED_MAX {
            self.enter();
        }
        ticket
    }

    /// Passes the queued operations to the kernel, if there are any.
    pub(super) fn submit_queued(&self) {
        if self.has_queued() {
            self.enter();
        }
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.in_flight.len() >= self.capacity() / 2
    }

    fn capacity(&self) -> usize {
        self.uring.params().cq_entries() as usize
    }

    /// Queues an operation, or returns it if the table is full.
    fn launch(&self, mut pending: Box<Pending>) -> Result<(), Box<Pending>> {
        let entry = pending.operation.entry(self.buffers);
        let key = self.in_flight.insert(pending)?;
        self.push(&entry.user_data(key));
        Ok(())
    }

    /// Queues an entry. The slot named by its user data must own all memory that it points to.
    fn push(&self, entry: &squeue::Entry) {
        let _queue = self.submission.lock();
        while !self.is_broken.load(Ordering::Acquire) {
            // SAFETY: submission queue handles are only created under the lock held here, so this is the only
            // one.
            let mut queue = unsafe { self.uring.submission_shared() };
            // SAFETY: the entry points into memory that a pending operation owns. The operation stays in its slot
            // until its completion is reaped, or that memory is leaked.
            let pushed = unsafe { queue.push(entry) };
            drop(queue);
            if pushed.is_ok() {
                self.queued.fetch_add(1, Ordering::AcqRel);
                return;
            }
            self.enter();
        }
        self.break_down(&io::Error::other("an earlier call has failed"));
    }

    /// Submits the queued entries to the kernel.
    fn enter(&self) {
        loop {
            match self.call(Wait::No) {
                Ok(_) => return,
                Err(error) => match error.raw_os_error().map(Errno::from_raw_os_error) {
                    Some(Errno::INTR) => {}
                    // The kernel is busy. The next wait or poll submits the remaining entries.
                    Some(Errno::AGAIN | Errno::BUSY | Errno::NOMEM) => return yield_now(),
                    _ => return self.break_down(&error),
                },
            }
        }
    }

    /// Calls `io_uring_enter` to submit queued entries and optionally wait for a completion.
    fn call(&self, wait: Wait) -> io::Result<usize> {
        count_ring_call();
        let queued = self.queued.swap(0, Ordering::AcqRel);
        let submitted = self.call_kernel(wait);

        if queued > 0 && submitted.is_err() {
            self.queued.fetch_add(1, Ordering::AcqRel);
        }
        submitted
    }

    fn call_kernel(&self, wait: Wait) -> io::Result<usize> {
        #[cfg(all(test, not(loom)))]
        if let Some(refusal) = self.injected.lock().refused(self.in_flight.len()) {
            return Err(refusal.into());
        }
        match wait {
            Wait::No => self.uring.submit(),
            Wait::For(max_wait) => {
                let timespec = Timespec::from(max_wait);
                self.uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&timespec))
            }
            Wait::ForOne => self.uring.submit_and_wait(1),
        }
    }

    /// Waits up to `max_wait` for a completion and processes all available ones. Requires the reaper role.
    fn reap(&self, max_wait: Option<Duration>) -> usize {
        let landed = self.fetch();
        if landed > 0 {
            return landed;
        }
        let wait = match max_wait {
            Some(Duration::ZERO) => Wait::No,
            Some(max_wait) => Wait::For(max_wait),
            None => Wait::ForOne,
        };
        if let Err(error) = self.call(wait) {
            match error.raw_os_error().map(Errno::from_raw_os_error) {
                Some(Errno::INTR | Errno::TIME | Errno::AGAIN | Errno::BUSY | Errno::NOMEM) => {}
                _ => self.break_down(&error),
            }
        }
        self.fetch()
    }

    /// Processes the available completions. Requires the reaper role.
    fn fetch(&self) -> usize {
        let mut landed = Vec::new();
        {
            // SAFETY: only the reaper creates a completion queue handle, and drops it before giving up the
            // role.
            let mut queue = unsafe { self.uring.completion_shared() };
            queue.sync();
            landed.extend((&mut queue).map(|entry| (entry.user_data(), entry.result())));
        }
        for (key, result) in &landed {
            if let Some(pending) = self.in_flight.land(*key) {
                self.landed(*key, pending, *result);
            }
        }
        self.completions.fetch_add(landed.len() as u64, Ordering::AcqRel);
        landed.len()
    }

    /// Handles a completion by finishing the operation or submitting its next step.
    fn landed(&self, key: u64, mut pending: Box<Pending>, result: i32) {
        #[cfg(all(test, not(loom)))]
        let result = self.injected.lock().of_completion(result);
        match pending.operation.step(result) {
            Step::End(result) => {
                self.in_flight.release(key);
                return pending.completer.complete(pending.operation.end(result));
            }
            Step::Again => {}
            Step::WithoutDsync => self.dsync.store(false, Ordering::Relaxed),
        }

        let entry = pending.operation.entry(self.buffers);
        let key = self.in_flight.again(key, pending);
        self.push(&entry.user_data(key));
        self.enter();
    }

    /// Fails all operations after a fatal ring error, and leaks the memory that the kernel may still use.
    #[cold]
    fn break_down(&self, error: &io::Error) {
        self.is_broken.store(true, Ordering::Release);
        for pending in self.in_flight.drain() {
            let cause =
                io::Error::new(error.kind(), format!("io_uring failed and is no longer usable: {error}"));
            pending.completer.complete(pending.operation.abandon(cause));
        }
        self.completions.fetch_add(1, Ordering::AcqRel);
    }

    /// Wakes the tasks of the tickets that are done, or else waits for completions. Returns `false` if no ticket is awaited.
    fn reap_for_awaited(&self) -> bool {
        // Read first, so that the wait ends if a ticket gets its result after the check.
        let completions = self.completions.load(Ordering::Acquire);

        let mut awaited = self.awaited.lock();
        let tickets = awaited.as_mut().expect("the job is running");
        if tickets.is_empty() {
            *awaited = None;
            return false;
        }
        let done: Vec<_> = tickets.extract_if(.., |ticket| ticket.is_done()).collect();
        drop(awaited);

        if done.is_empty() {
            self.drive_until(&|| self.completions.load(Ordering::Acquire) != completions);
        }
        done.into_iter().for_each(Awaited::wake);
        true
    }

    /// Reaps completions, then gives up the reaper role that the caller took.
    fn reap_in_role(&self, max_wait: Option<Duration>) -> usize {
        let landed = self.reap(max_wait);
        *self.reaping.lock() = false;
        self.reaped.notify_all();
        landed
    }

    /// Processes completions, waiting up to `max_wait` for the first. Returns 0 immediately if nothing is in
    /// flight.
    pub(super) fn drive(&self, max_wait: Duration) -> io::Result<usize> {
        if self.in_flight.is_empty() || mem::replace(&mut *self.reaping.lock(), true) {
            return Ok(0);
        }
        Ok(self.reap_in_role(Some(max_wait)))
    }

    /// Reaps available completions and yields. For use in polling loops.
    pub(super) fn pause(&self) {
        self.poke();
        yield_now();
    }
}

impl Driver for Ring {
    fn drive_until(&self, done: &dyn Fn() -> bool) {
        let mut reaping = self.reaping.lock();
        // Check under the lock: the reaper delivers results before it takes the lock to give up the role.
        while !done() {
            if *reaping {
                if self.has_queued() {
                    // The reaper may have entered the kernel before this thread's operation was queued.
                    unlocked(&self.reaping, &mut reaping, || self.enter());
                } else {
                    self.reaped.wait(&mut reaping);
                }
                continue;
            }
            *reaping = true;
            drop(reaping);
            self.reap_in_role(None);
            reaping = self.reaping.lock();
        }
    }

    fn has_queued(&self) -> bool {
        self.queued.load(Ordering::Acquire) > 0
    }

    fn poke(&self) {
        // A caller that only polls must make progress too.
        self.submit_queued();
        if mem::replace(&mut *self.reaping.lock(), true) {
            return;
        }

        self.fetch();
        *self.reaping.lock() = false;
        self.reaped.notify_all();
    }

    fn attend(self: Arc<Self>, ticket: Awaited) {
        self.submit_queued();

        let mut awaited = self.awaited.lock();
        if ticket.is_done() {
            // The job may already be waiting for a later completion. This is the task's own thread.
            drop(awaited);
            return ticket.wake();
        }
        let has_job = awaited.is_some();
        awaited.get_or_insert_default().push(ticket);
        drop(awaited);

        if !has_job {
            repeat_in_background(move || self.reap_for_awaited());
        }
    }
}

impl SyncQueue for Ring {
    fn start_sync(self: Arc<Self>, sync: FileSync) -> Ticket {
        // Kernel workers would otherwise start one after another, each when the previous one blocks.
        sync.start_writeback();
        self.queue(Operation::sync(sync))
    }
}

// The only caller code that the ring runs is a waker, whose panic is caught.
impl std::panic::RefUnwindSafe for Ring {}

impl Drop for Ring {
    fn drop(&mut self) {
        let deadline = Instant::now() + SHUTDOWN_MAX;
        while !self.in_flight.is_empty() {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                // Leak the requests: the kernel may use their buffers even after the ring is closed.
                mem::forget(self.in_flight.drain());
                return;
            }
            self.reap(Some(left));
        }
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring").field("in_flight", &self.in_flight).finish_non_exhaustive()
    }
}

/// How long a call waits for a completion.
#[derive(Debug, Clone, Copy)]
enum Wait {
    No,
    For(Duration),
    ForOne,
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::fs::File;
    use std::path::Path;
    use std::sync::mpsc;
    use std::thread;

    use bytes::Bytes;

    use super::*;
    use crate::op::Gather;
    use crate::os::file_read::FileRead;
    use crate::os::inode::Inode;

    /// Errors to inject into system calls and completions.
    #[derive(Default)]
    pub(super) struct InjectedErrors {
        calls: u64,
        completions: u64,
        refusal: Option<fn(u64) -> Option<Errno>>,
        again: Option<fn(u64) -> Option<Errno>>,
        max_in_flight: usize,
    }

    impl InjectedErrors {
        pub(super) fn refused(&mut self, in_flight: usize) -> Option<Errno> {
            self.calls += 1;
            self.max_in_flight = self.max_in_flight.max(in_flight);
            self.refusal.and_then(|refusal| refusal(self.calls))
        }

        /// Optionally replaces a result with an error, which makes the ring repeat the write.
        pub(super) fn of_completion(&mut self, result: i32) -> i32 {
            self.completions += 1;
            self.again.and_then(|again| again(self.completions)).map_or(result, |errno| -errno.raw_os_error())
        }
    }

    fn write(file: &Arc<File>, at: u64, data: Bytes) -> Write {
        let inode = Inode::of(&file.metadata().unwrap());
        let (size, data) = (data.len() as u64, Gather::One(data));
        let writing = Inode::writing(inode, at).unwrap();
        let (target, path, through) = (Arc::clone(file), Path::new("0.log").into(), Through::No);
        Write { target, fixed: None, path, writing, at, data, size, through, dont_cache: false, block: 1 }
    }

    /// Runs `work` on a new thread and panics if it hangs.
    fn with_timeout(work: impl FnOnce() + Send + 'static) {
        let (done, ended) = mpsc::channel();
        let worker = thread::spawn(move || {
            work();
            done.send(()).unwrap();
        });
        if ended.recv_timeout(Duration::from_secs(60)) == Err(mpsc::RecvTimeoutError::Timeout) {
            panic!("timed out");
        }
        worker.join().unwrap();
    }

    #[test]
    fn writes_complete_once_despite_transient_kernel_errors() {
        const WRITES: usize = 2500;
        let Ok(ring) = Ring::new(8, true) else {
            return super::skip::skip("io_uring", "cannot create a ring");
        };
        with_timeout(move || {
            let ring = Arc::new(ring);
            *ring.injected.lock() = InjectedErrors {
                refusal: Some(|call| match call % 21 {
                    0 | 3 => Some(Errno::BUSY),
                    7 | 8 => Some(Errno::AGAIN),
                    13 => Some(Errno::INTR),
                    _ => None,
                }),
                again: Some(|completion| match completion % 10 {
                    0 => Some(Errno::AGAIN),
                    5 => Some(Errno::INTR),
                    _ => None,
                }),
                ..InjectedErrors::default()
            };
            thread::scope(|scope| {
                for writer in 0..4_u8 {
                    let ring = &ring;
                    scope.spawn(move || {
                        let file = Arc::new(tempfile::tempfile().unwrap());
                        let bytes = |index: usize| vec![writer ^ index as u8; 100];
                        let begin = |index: usize| {
                            ring.queue_write(write(&file, index as u64 * 100, bytes(index).into()))
                        };
                        let tickets: Vec<Ticket> = (0..WRITES).map(begin).collect();
                        for ticket in tickets {
                            assert_eq!(ticket.wait().result.unwrap(), 100);
                        }
                        let mut seen = vec![0; WRITES * 100 + 1];
                        let count = std::os::unix::fs::FileExt::read_at(&*file, &mut seen, 0).unwrap();
                        assert_eq!(count, WRITES * 100);
                        assert_eq!(seen[..count], (0..WRITES).flat_map(bytes).collect::<Vec<u8>>());
                    });
                }
            });
            assert!(ring.in_flight.is_empty());
            assert_eq!(ring.capacity(), 32, "four times the submissions");
            assert!(ring.injected.lock().max_in_flight <= 32, "the completion queue can overflow");
        });
    }

    #[test]
    fn polling_a_ticket_resubmits_a_refused_write() {
        let Ok(ring) = Ring::new(8, true) else {
            return super::skip::skip("io_uring", "cannot create a ring");
        };
        with_timeout(move || {
            let ring = Arc::new(ring);
            ring.injected.lock().refusal = Some(|call| (call <= 2).then_some(Errno::AGAIN));
            let file = Arc::new(tempfile::tempfile().unwrap());
            let mut ticket = ring.queue_write(write(&file, 0, Bytes::from_static(&[7; 1000])));
            let done = loop {
                match ticket.try_take() {
                    Some(done) => break done,
                    None => thread::yield_now(),
                }
            };
            assert_eq!(done.result.unwrap(), 1000);
        });
    }

    #[test]
    fn a_dropped_read_keeps_its_buffer_until_completion() {
        let Ok(ring) = Ring::new(8, true) else {
            return super::skip::skip("io_uring", "cannot create a ring");
        };
        with_timeout(move || {
            const LEN: usize = 3 << 20;
            let (ring, file) = (Arc::new(ring), Arc::new(tempfile::tempfile().unwrap()));
            std::os::unix::fs::FileExt::write_all_at(&*file, &[0xaa; 1000], 0).unwrap();
            drop(ring.queue(Operation::read(FileRead::new(file, Path::new("0.log").into(), 0, LEN, 1))));

            // The pool would hand out the read's buffer again if it had been released.
            let other = crate::aligned_bytes(LEN, |buffer| buffer.fill(0x55));
            while !ring.in_flight.is_empty() {
                ring.drive(Duration::from_millis(100)).unwrap();
            }

            assert_eq!(other[..1000], [0x55; 1000]);
        });
    }

    #[test]
    fn a_broken_ring_fails_each_operation() {
        let Ok(ring) = Ring::new(8, true) else {
            return super::skip::skip("io_uring", "cannot create a ring");
        };
        with_timeout(move || {
            let (ring, file) = (Arc::new(ring), Arc::new(tempfile::tempfile().unwrap()));
            ring.injected.lock().refusal = Some(|_| Some(Errno::PERM));

            for _ in 0..20 {
                let (file, path) = (Arc::clone(&file), Path::new("0.log").into());
                let sync = FileSync { file, path, op: "fsync", metadata: true, account: None };
                let error = ring.queue(Operation::sync(sync)).wait().result.unwrap_err();
                assert_eq!((error.op(), error.verdict()), ("fsync", crate::Verdict::Damaged));
            }
        });
    }

    #[test]
    fn a_dropped_ticket_keeps_its_buffer_alive_until_completion() {
        let Ok(ring) = Ring::new(8, true) else {
            return super::skip::skip("io_uring", "cannot create a ring");
        };
        with_timeout(move || {
            let ring = Arc::new(ring);
            let file = tempfile::tempfile().unwrap();
            let other = file.try_clone().unwrap();
            // Every submission is refused, so the write stays queued.
            ring.injected.lock().refusal = Some(|_| Some(Errno::AGAIN));
            let file = Arc::new(file);
            drop(ring.queue_write(write(&file, 0, Bytes::from(vec![0xaa; 1000]))));
            drop(file);
            assert_eq!((ring.in_flight.len(), other.metadata().unwrap().len()), (1, 0));
            let filled: Vec<Vec<u8>> = (0..10_000).map(|_| vec![0x55; 1000]).collect();
            std::hint::black_box(&filled);
            ring.injected.lock().refusal = None;
            while ring.drive(Duration::from_millis(100)).unwrap() == 0 {}
            let mut seen = vec![0; 2000];
            let count = std::os::unix::fs::FileExt::read_at(&other, &mut seen, 0).unwrap();
            assert_eq!(seen[..count], [0xaa; 1000]);
            assert!(ring.in_flight.is_empty());
        });
    }
}
