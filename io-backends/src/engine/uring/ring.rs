//! An io_uring that one thread owns, and the handle through which all other threads use it.
//!
//! The kernel ties an operation to the thread that submits it. A completion interrupts that thread's system calls as a signal
//! would, each such thread gets its own kernel workers, and its exit cancels its operations. No thread of the application
//! therefore enters this ring. Callers put their operations into a [`Mailbox`], and the [`issuer`] submits and completes them.
//! A caller that waits for its operation can use its [`own`] ring instead.
//!
//! - `COOP_TASKRUN` does not prevent those interruptions. From Linux 6.1, the ring has `SINGLE_ISSUER` and `DEFER_TASKRUN`.
//! - The issuer submits all waiting operations with one call. It submits reads in fours, so that the device starts early.
//! - Files are not registered, because the ring would keep them open after a deletion or a kill. `SQPOLL` and `IOPOLL` are not used.

mod issuer;
pub(crate) mod mailbox;
mod operation;
mod own;
mod pause;
mod request;
mod setup;
#[cfg(all(test, not(loom)))]
mod tests;

use std::fmt;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use self::issuer::Issuer;
use self::mailbox::{Mailbox, Queued};
pub(super) use self::operation::Operation;
pub(super) use self::request::Write;
use self::setup::unavailable;
use crate::op::Done;
use crate::os::file_read::FileRead;
use crate::os::file_sync::FileSync;
use crate::os::probe::Unavailable;
use crate::sync::fork::fork_depth;
use crate::sync::real::{mpsc, thread};
use crate::sync::{DiskId, JobKind};
use crate::ticket::Ticket;

/// How long dropping a ring waits for its operations. After that, the issuer finishes them in the background.
const SHUTDOWN_MAX: Duration = Duration::from_secs(30);

/// A handle for an io_uring that any thread may use.
pub(super) struct Ring {
    mailbox: Arc<Mailbox>,
    /// The most unfinished operations: half the size of the completion queue.
    capacity: usize,
    /// `None` only during the drop.
    issuer: Option<thread::JoinHandle<()>>,
    fork_depth: u32,
}

impl Ring {
    /// Creates a ring that submits `entries` operations at once and runs four times as many, and starts its thread.
    ///
    /// `with_buffers` registers the aligned buffers, if enough locked memory is available.
    pub(super) fn new(entries: u32, with_buffers: bool) -> Result<Ring, Unavailable> {
        let mailbox = Mailbox::new().map_err(|error| unavailable("eventfd(2)", Some(error)))?;
        let mailbox = Arc::new(mailbox);

        // The thread that creates the ring becomes its owner. The receiver outlives both sends.
        let (sender, started) = mpsc::channel();
        let shared = Arc::clone(&mailbox);
        let run = move || match Issuer::new(shared, entries, with_buffers) {
            Ok(issuer) => {
                let _ = sender.send(Ok(issuer.capacity()));
                issuer.run();
            }
            Err(error) => drop(sender.send(Err(error))),
        };
        let issuer = thread::Builder::new().name("kseg-ring".into()).spawn(run);
        let issuer = issuer.map_err(|error| unavailable("pthread_create(3)", Some(error)))?;

        let capacity = started.recv().expect("the issuer reports its start")?;
        Ok(Ring { mailbox, capacity, issuer: Some(issuer), fork_depth: fork_depth() })
    }

    /// Sets the disk whose threads run the operations that the ring cannot.
    pub(super) fn assign(&self, disk: DiskId) {
        self.mailbox.disk.set(disk).expect("a ring is assigned once");
    }

    /// Returns whether this is a forked child, which has neither the ring nor its thread.
    fn is_inherited(&self) -> bool {
        self.fork_depth != fork_depth()
    }

    /// Starts an operation. Waits while the ring is full.
    pub(super) fn queue(&self, operation: Operation) -> Ticket {
        if self.is_inherited() {
            return Ticket::spawn(self.mailbox.disk(), move || operation.run());
        }
        let (completer, ticket) = Ticket::pending();
        self.mailbox.post_within(self.capacity, Queued { operation, completer });
        ticket
    }

    /// Runs an operation and waits for it.
    pub(super) fn run(&self, operation: Operation) -> Done {
        own::run(operation).unwrap_or_else(|operation| self.queue(operation).wait())
    }

    /// Starts a read without waiting. Reads leave half of the ring to commits, and otherwise run on threads.
    pub(super) fn start_read(&self, read: FileRead) -> Ticket {
        if !self.is_inherited() {
            let (completer, ticket) = Ticket::pending();
            let state = self.mailbox.state.lock();
            if state.unfinished < self.capacity / 2 {
                self.mailbox.post(state, Queued { operation: Operation::read(read), completer });
                return ticket;
            }
        }
        Ticket::spawn_as(JobKind::Read, self.mailbox.disk(), move || read.run())
    }

    /// Starts a sync as one of several.
    pub(super) fn start_sync(&self, sync: FileSync) -> Ticket {
        // Kernel workers would otherwise start one after another, each when the previous one blocks.
        sync.start_writeback();
        self.queue(Operation::sync(sync))
    }
}

// The only caller code that the ring runs is a waker or a destructor, whose panic is caught.
impl std::panic::RefUnwindSafe for Ring {}

impl Drop for Ring {
    fn drop(&mut self) {
        let issuer = self.issuer.take().expect("a ring is dropped once");
        if self.is_inherited() {
            // The handle may name another thread by now.
            return mem::forget(issuer);
        }

        self.mailbox.close();
        let mut state = self.mailbox.state.lock();
        self.mailbox.progress.wait_while_for(&mut state, |state| state.unfinished > 0, SHUTDOWN_MAX);
        let is_finished = state.unfinished == 0;
        drop(state);
        if is_finished {
            // The issuer reports its failures through the tickets.
            let _ = issuer.join();
        }
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring").field("capacity", &self.capacity).finish_non_exhaustive()
    }
}
