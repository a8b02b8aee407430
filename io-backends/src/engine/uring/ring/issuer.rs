//! The thread that owns a ring: it submits all operations and processes all completions.
//!
//! Every commit waits for this thread, so it waits only for the kernel. Other threads run the wakers and the destructors of
//! buffers, which can run any code, and the steps of an operation that can block.
//!
//! As on an [own](super::own) ring, each write and sync is linked to a no-op. Its result does not wait for that no-op, but the
//! thread does before it parks, because only a call of this thread lets the kernel release the file.
//!
//! # Soundness
//! - The slot table owns everything the kernel may use (buffers, `iovec` array, file) from before submission until the
//!   completion is processed. A dropped ticket does not free it, and a ring that fails leaks it.
//! - A write's buffers are [`Bytes`](bytes::Bytes), which are immutable and have a stable address. A read's buffer has
//!   no other owner until the read has completed.

use std::io;
use std::mem;
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use io_uring::types::Fd;
use io_uring::{IoUring, opcode, squeue};
use rustix::io::Errno;

use super::mailbox::{Mailbox, Queued};
use super::pause::Pause;
use super::request::Step;
use super::{Operation, setup};
use crate::engine::slot_table::SlotTable;
use crate::op::Done;
use crate::os::activity::count_ring_call;
use crate::os::probe::Unavailable;
use crate::sync::real::{AtomicU64, mpsc, thread, yield_now};
use crate::sync::spawn_job;
use crate::ticket::{Completer, FollowUp};

/// The user data of the read of the mailbox's eventfd. A ring has too few slots for this key.
const EVENT_KEY: u64 = u64::MAX;

/// The user data of the no-ops.
const RELEASE_KEY: u64 = u64::MAX - 1;

/// The buffer of the eventfd's read, which can outlive its ring. Only the kernel accesses it.
static EVENT_COUNT: AtomicU64 = AtomicU64::new(0);

/// The kernel holds back the requests of a call until it has prepared all of them, so a long batch leaves the device idle.
const READS_PER_CALL: usize = 4;

pub(super) struct Issuer {
    uring: IoUring,
    mailbox: Arc<Mailbox>,
    in_flight: SlotTable<Queued>,
    /// The number of no-ops that have not completed.
    unreleased: usize,
    /// Whether the aligned buffers are registered, which avoids pinning pages for each write.
    has_buffers: bool,
    /// Whether the ring has a read of the eventfd.
    reads_event: bool,
    /// While it runs, operations are system calls.
    pause: Pause,
    /// The remaining steps of the results that have been delivered.
    follow_ups: Vec<FollowUp>,
    /// The channel to the thread that runs them.
    to_wake: mpsc::Sender<Vec<FollowUp>>,
}

impl Issuer {
    /// Creates a ring that only the calling thread can use.
    pub(super) fn new(
        mailbox: Arc<Mailbox>,
        entries: u32,
        with_buffers: bool,
    ) -> Result<Issuer, Unavailable> {
        let uring = setup::create(entries)?;
        let has_buffers = with_buffers && setup::register_buffers(&uring);
        let in_flight = SlotTable::new(capacity(&uring));

        // This thread starts now, because a pool would run the wakers on the issuer at a limit on threads.
        let (to_wake, due) = mpsc::channel::<Vec<FollowUp>>();
        let waking = thread::Builder::new().name("kseg-ring-wake".into());
        let waking = waking.spawn(move || due.into_iter().flatten().for_each(FollowUp::run));
        waking.map_err(|error| setup::unavailable("pthread_create(3)", Some(error)))?;

        Ok(Issuer {
            uring,
            mailbox,
            in_flight,
            unreleased: 0,
            has_buffers,
            reads_event: false,
            pause: Pause::default(),
            follow_ups: Vec::new(),
            to_wake,
        })
    }

    /// Returns the most operations in flight.
    pub(super) fn capacity(&self) -> usize {
        capacity(&self.uring)
    }

    /// Serves the mailbox until it is closed.
    pub(super) fn run(mut self) {
        let mut batch = Vec::new();
        let error = match catch_unwind(AssertUnwindSafe(|| self.serve(&mut batch))) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => io::Error::other("its thread panicked"),
        };
        let cause =
            || io::Error::new(error.kind(), format!("io_uring failed and is no longer usable: {error}"));

        for queued in self.in_flight.drain() {
            self.deliver(queued.completer, queued.operation.abandon(cause()));
        }
        loop {
            // The kernel has not seen these.
            for queued in batch.drain(..) {
                self.deliver(queued.completer, queued.operation.end(Err(cause())));
            }
            self.wake_tasks();

            self.mailbox.take(&mut batch, true);
            if batch.is_empty() {
                return;
            }
        }
    }

    /// Submits and completes operations until the mailbox is closed or the ring fails.
    fn serve(&mut self, batch: &mut Vec<Queued>) -> io::Result<()> {
        loop {
            let is_idle = self.in_flight.is_empty() && self.unreleased == 0;
            self.mailbox.take(batch, is_idle);
            if is_idle && batch.is_empty() {
                return Ok(());
            }

            if self.pause.is_running() {
                for queued in batch.drain(..) {
                    self.finish_on_thread(queued, Operation::run);
                }
                if is_idle {
                    continue;
                }
            }

            // An error leaves the rest in the batch.
            batch.reverse();
            while let Some(queued) = batch.pop() {
                let is_read = matches!(queued.operation, Operation::Read { .. });
                self.submit(queued)?;
                if is_read && !batch.is_empty() && self.uring.submission().len() >= READS_PER_CALL {
                    self.enter(0)?;
                }
            }
            self.read_event()?;

            self.enter(1)?;
            self.mailbox.note_awake();
            self.process_completions()?;
            self.wake_tasks();
        }
    }

    /// Puts the next step of an operation into the submission queue.
    fn submit(&mut self, mut queued: Queued) -> io::Result<()> {
        let entry = queued.operation.entry(self.has_buffers);
        let is_linked = !matches!(queued.operation, Operation::Read { .. });
        let key = self.in_flight.insert(queued).ok().expect("callers wait while the ring is full");

        let flags = if is_linked { squeue::Flags::IO_HARDLINK } else { squeue::Flags::empty() };
        let entries = [entry.flags(flags).user_data(key), opcode::Nop::new().build().user_data(RELEASE_KEY)];
        self.unreleased += usize::from(is_linked);
        // SAFETY: the request points into heap memory that the operation owns. The operation stays in its slot until its
        // completion is processed, or that memory is leaked.
        unsafe { self.push(&entries[..=usize::from(is_linked)]) }
    }

    /// Makes sure that a signal of the eventfd ends the next wait.
    fn read_event(&mut self) -> io::Result<()> {
        if mem::replace(&mut self.reads_event, true) {
            return Ok(());
        }

        let read = opcode::Read::new(Fd(self.mailbox.event.as_raw_fd()), EVENT_COUNT.as_ptr().cast(), 8);
        // SAFETY: the buffer is a static of eight bytes, which no Rust code accesses.
        unsafe { self.push(&[read.build().user_data(EVENT_KEY)]) }
    }

    /// Puts `entries` into the submission queue, after submitting the earlier ones if they do not all fit.
    ///
    /// # Safety
    /// The memory that an entry points to must stay valid until its completion is processed.
    unsafe fn push(&mut self, entries: &[squeue::Entry]) -> io::Result<()> {
        // SAFETY: the caller keeps the memory valid.
        while unsafe { self.uring.submission().push_multiple(entries) }.is_err() {
            self.enter(0)?;
        }
        Ok(())
    }

    /// Submits the queued entries and waits for that many `completions`.
    ///
    /// The kernel does not wait if it leaves an entry in the queue, so the next call submits that entry in time.
    fn enter(&mut self, completions: usize) -> io::Result<()> {
        count_ring_call();
        check_enter(self.call_kernel(completions))
    }

    fn call_kernel(&self, completions: usize) -> io::Result<usize> {
        #[cfg(all(test, not(loom)))]
        if let Some(refusal) = self.mailbox.injected.lock().refused(self.in_flight.len()) {
            return Err(refusal.into());
        }
        self.uring.submit_and_wait(completions)
    }

    fn process_completions(&mut self) -> io::Result<()> {
        loop {
            let Some(completion) = self.uring.completion().next() else { return Ok(()) };
            if completion.user_data() == RELEASE_KEY {
                self.unreleased -= 1;
                continue;
            }

            match self.in_flight.complete(completion.user_data()) {
                Some(queued) => self.advance(queued, completion.result())?,
                None => {
                    debug_assert_eq!(completion.user_data(), EVENT_KEY);
                    self.reads_event = false;
                }
            }
        }
    }

    /// Handles a completion by finishing the operation or submitting its next step.
    fn advance(&mut self, mut queued: Queued, result: i32) -> io::Result<()> {
        #[cfg(all(test, not(loom)))]
        let result = self.mailbox.injected.lock().of_completion(result);

        // The kernel could not start a worker, for example at a limit on threads. The operation has not run.
        if result == -Errno::CANCELED.raw_os_error() {
            self.pause = Pause::start();
            self.finish_on_thread(queued, Operation::run);
            return Ok(());
        }

        match queued.operation.step(result) {
            Step::Again => return self.submit(queued),
            Step::End(result) if queued.operation.can_end_now() => {
                self.deliver(queued.completer, queued.operation.end(result));
            }
            Step::End(result) => self.finish_on_thread(queued, |operation| operation.end(result)),
        }
        Ok(())
    }

    fn deliver(&mut self, completer: Completer, done: Done) {
        let follow_up = self.mailbox.finish(completer, done);
        if !follow_up.is_empty() {
            self.follow_ups.push(follow_up);
        }
    }

    /// Finishes an operation with a step that can block.
    fn finish_on_thread(&self, queued: Queued, step: impl FnOnce(Operation) -> Done + Send + 'static) {
        let mailbox = Arc::clone(&self.mailbox);
        let to_wake = self.to_wake.clone();
        spawn_job(queued.operation.job_kind(), mailbox.disk(), move || {
            let follow_up = mailbox.finish(queued.completer, step(queued.operation));
            to_wake.send(vec![follow_up]).expect("the receiver outlives its senders");
        });
    }

    fn wake_tasks(&mut self) {
        let follow_ups = mem::take(&mut self.follow_ups);
        if !follow_ups.is_empty() {
            self.to_wake.send(follow_ups).expect("the receiver outlives its senders");
        }
    }
}

/// Returns the number of operations whose completions and no-ops fit. The kernel keeps any further completion for later.
fn capacity(uring: &IoUring) -> usize {
    uring.params().cq_entries() as usize / 2
}

/// Returns the error of `io_uring_enter`, unless its manual says to repeat the call.
pub(super) fn check_enter(result: io::Result<usize>) -> io::Result<()> {
    let Err(error) = result else { return Ok(()) };

    match Errno::from_io_error(&error) {
        Some(Errno::INTR) => {}
        Some(Errno::AGAIN | Errno::BUSY | Errno::NOMEM) => yield_now(),
        _ => return Err(error),
    }
    Ok(())
}
