//! The ring of a thread that waits for its operation anyway. It saves the two wake-ups of the [issuer](super::issuer).
//!
//! The kernel must not interrupt the thread after the operation, as a signal would:
//!
//! | The kernel would interrupt it to | Prevention |
//! |---|---|
//! | Complete an operation | The ring defers completions, and is empty whenever the thread leaves this module |
//! | Start a worker | A worker is started only for a queued operation, for which the thread still waits |
//! | Close the ring | The ring serves all backends, and is registered with the thread, so it stays open until the thread has exited |
//!
//! A worker can release a request after its completion. An idle ring would then keep the file open, and with it the space of a
//! deleted one. Each request is therefore linked to a no-op, which completes only after that release.
//!
//! Sources: `io_req_local_work_add`, `io_wq_dec_running`, `io_wq_free_work` and `io_ring_exit_work` in Linux.
//!
//! A thread gets its ring with its ninth such operation, if fewer than 16 threads of the process have one.

use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;

use io_uring::{IoUring, opcode, squeue};
use rustix::io::Errno;

use super::Operation;
use super::request::Step;
use crate::op::Done;
use crate::os::activity::{count_ring_call, count_ring_operation};
use crate::os::limits::{Slot, Slots, descriptor_limit};
use crate::sync::fork::fork_depth;

/// The threads that have a ring. Each keeps a descriptor and a kernel worker.
static RINGS: Slots = Slots::new(16);
/// The lowest `ulimit -n` that leaves room for those descriptors.
const DESCRIPTORS_MIN: u64 = 512;
/// The number of operations that a thread leaves to the issuer, because a ring costs more than it saves for so few.
const SHARED_OPERATIONS: u8 = 8;
/// The number of entries for one step of an operation: its request and the no-op.
const ENTRIES: usize = 2;
/// The user data that distinguishes the request from the no-op.
const REQUEST: u64 = 1;

thread_local! {
    static STATE: Cell<State> = const { Cell::new(State::Shared { operations: 0 }) };
}

enum State {
    Shared {
        operations: u8,
    },
    Own(Box<OwnRing>),
    /// The kernel has refused a ring, or the ring is in use further up the stack.
    Unavailable,
}

struct OwnRing {
    uring: ManuallyDrop<IoUring>,
    fork_depth: u32,
    _slot: Slot,
}

/// Runs `operation` on the ring of this thread. Returns it if the issuer must do the remaining work.
pub(super) fn run(operation: Operation) -> Result<Done, Operation> {
    let Some(mut ring) = STATE.try_with(take_ring).ok().flatten() else { return Err(operation) };

    let (result, is_usable) = ring.run(operation);
    if is_usable {
        STATE.set(State::Own(ring));
    }
    result
}

fn take_ring(state: &Cell<State>) -> Option<Box<OwnRing>> {
    let operations = match state.replace(State::Unavailable) {
        State::Own(ring) if ring.fork_depth == fork_depth() => return Some(ring),
        State::Own(_inherited) => 0,
        State::Shared { operations } => operations,
        State::Unavailable => return None,
    };

    if operations >= SHARED_OPERATIONS
        && let Some(slot) = RINGS.take()
    {
        return OwnRing::new(slot).map(Box::new);
    }
    state.set(State::Shared { operations: operations.saturating_add(1) });
    None
}

impl OwnRing {
    /// Creates a ring for the calling thread. This needs Linux 6.1.
    fn new(slot: Slot) -> Option<OwnRing> {
        if descriptor_limit().is_some_and(|limit| limit < DESCRIPTORS_MIN) {
            return None;
        }

        let built =
            IoUring::builder().dontfork().setup_single_issuer().setup_defer_taskrun().build(ENTRIES as u32);
        let uring: IoUring = built.ok()?;
        // If the thread has no free entry, the ring closes a little earlier: with the other thread-local values.
        let _ = uring.submitter().register_ring_fd();
        Some(OwnRing { uring: ManuallyDrop::new(uring), fork_depth: fork_depth(), _slot: slot })
    }

    /// Implements [`run`], and returns whether the ring is empty afterwards.
    fn run(&mut self, mut operation: Operation) -> (Result<Done, Operation>, bool) {
        loop {
            let request = operation.entry(false).flags(squeue::Flags::IO_HARDLINK);
            let entries: [_; ENTRIES] = [request.user_data(REQUEST), opcode::Nop::new().build()];
            // SAFETY: the request points into heap memory that the operation owns. The operation is released only after its
            // completion, or if the kernel has not taken the request and the ring is never entered again. Otherwise it is leaked.
            unsafe { self.uring.submission().push_multiple(&entries) }.expect("the ring is empty");

            let result = match self.complete() {
                Ok(result) => result,
                Err(_) if self.uring.submission().len() == ENTRIES => return (Err(operation), false),
                Err(error) => return (Ok(operation.abandon(error)), false),
            };
            // The kernel could not start a worker. The operation has not run.
            if result == -Errno::CANCELED.raw_os_error() {
                return (Err(operation), true);
            }

            if let Step::End(result) = operation.step(result) {
                count_ring_operation();
                return (Ok(operation.end(result)), true);
            }
        }
    }

    /// Submits both entries, and returns the result of the request.
    fn complete(&mut self) -> io::Result<i32> {
        loop {
            count_ring_call();
            let entered = self.uring.submit_and_wait(ENTRIES);
            let mut completions = self.uring.completion();
            if completions.len() == ENTRIES {
                let both = [completions.next(), completions.next()];
                let request = both.into_iter().flatten().find(|one| one.user_data() == REQUEST);
                return Ok(request.expect("the request has completed").result());
            }
            if let Err(error) = entered
                && error.kind() != io::ErrorKind::Interrupted
            {
                return Err(error);
            }
        }
    }
}

impl Drop for OwnRing {
    fn drop(&mut self) {
        // A forked child lacks the ring's maps, and may have reused their addresses.
        if self.fork_depth == fork_depth() {
            // SAFETY: the field is not used again.
            unsafe { ManuallyDrop::drop(&mut self.uring) }
        }
    }
}
