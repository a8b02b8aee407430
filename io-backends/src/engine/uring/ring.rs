//! The submission and completion queues of a shared io_uring.
//!
//! # Soundness
//! - The slot table owns everything the kernel may use (buffers, `iovec` array, file) from before submission
//!   until the completion is reaped. A dropped ticket or a failed system call does not free it. Dropping the
//!   ring waits, and leaks on timeout.
//! - Buffers are [`Bytes`](bytes::Bytes), which are immutable and have a stable address.
//! - The submission queue is only used under its lock, and the completion queue only by the reaper.
//! - The number of in-flight operations never exceeds the size of the completion queue.
//!
//! # Reaping
//! One waiting thread at a time is the reaper and sleeps in the kernel. It gives up the role after each batch
//! and wakes the other waiters, which check their own operations. A non-blocking caller reaps only if the
//! role is free, because it could otherwise consume the completion that the reaper is waiting for.

mod fixed_file;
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
pub(super) use self::request::Write;
use self::request::{Phase, Request, Step};
use crate::engine::slot_table::SlotTable;
use crate::error::{IoError, Verdict};
use crate::op::{Done, Through};
use crate::sync::{AtomicBool, Condvar, Mutex, Ordering, yield_now};
use crate::ticket::{Driver, Ticket};

/// How long dropping a ring waits for in-flight operations.
const SHUTDOWN_MAX: Duration = Duration::from_secs(30);

/// An io_uring that any thread may use.
pub(super) struct Ring {
    uring: IoUring,
    in_flight: SlotTable<Box<Request>>,
    /// Held while the submission queue is used.
    submission: Mutex<()>,
    /// Whether a thread holds the reaper role.
    reaping: Mutex<bool>,
    reaped: Condvar,
    /// Whether to use `RWF_DSYNC`. Cleared when any file system rejects it.
    dsync: AtomicBool,
    /// Whether the kernel refused the last submission.
    refused: AtomicBool,
    /// Whether the aligned buffers are registered, which avoids pinning pages for each write.
    buffers: bool,
    /// Free slots in the registered file table. Empty if there is no table.
    files: Mutex<Vec<u32>>,
    /// Kernel errors injected by tests.
    #[cfg(all(test, not(loom)))]
    injected: Mutex<tests::InjectedErrors>,
}

impl Ring {
    /// Submits a write.
    pub(super) fn write(self: &Arc<Self>, write: Write) -> Ticket {
        let (completer, ticket) = Ticket::driven(Arc::clone(self) as Arc<dyn Driver>);
        // Only a hint, shared by all files of the ring.
        let dsync = write.through == Through::Data && self.dsync.load(Ordering::Relaxed);
        let mut request = Box::new(Request {
            write,
            done: 0,
            slices: Vec::new(),
            phase: Phase::Write { dsync },
            blocking: false,
            tries: 0,
            completer,
        });
        while let Err(back) = self.launch(request) {
            // The table is full, so wait for a completion.
            request = back;
            self.drive_until(&|| self.in_flight.len() < self.capacity());
        }
        ticket
    }

    fn capacity(&self) -> usize {
        self.uring.params().cq_entries() as usize
    }

    /// Submits a request, or returns it if the table is full.
    fn launch(&self, mut request: Box<Request>) -> Result<(), Box<Request>> {
        let entry = request.entry(self.buffers);
        let key = self.in_flight.insert(request)?;
        self.push(&entry.user_data(key));
        Ok(())
    }

    /// Queues and submits an entry. The slot named by its user data must own all memory that it points to.
    fn push(&self, entry: &squeue::Entry) {
        let _queue = self.submission.lock();
        loop {
            // SAFETY: submission queue handles are only created under the lock held here, so this is the only
            // one.
            let mut queue = unsafe { self.uring.submission_shared() };
            // SAFETY: the entry points into a boxed request, which stays in its slot until its completion is
            // reaped.
            let pushed = unsafe { queue.push(entry) };
            drop(queue);
            if pushed.is_ok() {
                break;
            }
            self.enter();
        }
        self.enter();
    }

    /// Submits the queued entries to the kernel.
    fn enter(&self) {
        loop {
            match self.call(Wait::No) {
                Ok(_) => return,
                Err(error) => match error.raw_os_error().map(Errno::from_raw_os_error) {
                    Some(Errno::INTR) => {}
                    // The kernel is busy. The next wait or poll submits the remaining entries.
                    Some(Errno::AGAIN | Errno::BUSY | Errno::NOMEM) => {
                        // Only a hint: a poller that misses it polls again.
                        self.refused.store(true, Ordering::Relaxed);
                        yield_now();
                        return;
                    }
                    _ => return self.break_down(&error),
                },
            }
        }
    }

    /// Calls `io_uring_enter` to submit queued entries and optionally wait for a completion.
    fn call(&self, wait: Wait) -> io::Result<usize> {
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
        // Release the queue first: a woken task may submit again.
        for (key, result) in &landed {
            if let Some(request) = self.in_flight.land(*key) {
                self.landed(*key, request, *result);
            }
        }
        landed.len()
    }

    /// Handles a completion by finishing the request or submitting its next step.
    fn landed(&self, key: u64, mut request: Box<Request>, result: i32) {
        #[cfg(all(test, not(loom)))]
        let result = self.injected.lock().of_completion(result);
        match request.step(result) {
            Step::End(result) => {
                self.in_flight.release(key);
                return request.end(result);
            }
            Step::Again => {}
            Step::WithoutDsync => {
                self.dsync.store(false, Ordering::Relaxed);
                request.phase = Phase::Write { dsync: false };
            }
        }
        let entry = request.entry(self.buffers);
        let key = self.in_flight.again(key, request);
        self.push(&entry.user_data(key));
    }

    /// Fails all requests after a fatal ring error, and leaks the memory that the kernel may still use.
    #[cold]
    fn break_down(&self, error: &io::Error) {
        for request in self.in_flight.drain() {
            let Request { write, slices, completer, .. } = *request;
            let why =
                io::Error::new(error.kind(), format!("io_uring failed and is no longer usable: {error}"));
            let failed = IoError::new("write", &*write.path, why).with_range(write.at, write.size);
            mem::forget((write.target, write.data, slices));
            completer.complete(Done::new(Err(failed.with_verdict(Verdict::Damaged))));
        }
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
                self.reaped.wait(&mut reaping);
                continue;
            }
            *reaping = true;
            drop(reaping);
            self.reap_in_role(None);
            reaping = self.reaping.lock();
        }
    }

    fn poke(&self) {
        if mem::replace(&mut *self.reaping.lock(), true) {
            return;
        }
        // Resubmit refused entries, so that a caller that only polls still makes progress.
        if self.fetch() == 0 && self.refused.load(Ordering::Relaxed) {
            self.refused.store(false, Ordering::Relaxed);
            self.enter();
        }
        *self.reaping.lock() = false;
        self.reaped.notify_all();
    }
}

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
                        let begin =
                            |index: usize| ring.write(write(&file, index as u64 * 100, bytes(index).into()));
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
            let mut ticket = ring.write(write(&file, 0, Bytes::from_static(&[7; 1000])));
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
            drop(ring.write(write(&file, 0, Bytes::from(vec![0xaa; 1000]))));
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
