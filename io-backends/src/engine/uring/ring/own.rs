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
//! A thread gets its ring with its ninth such operation, if fewer than 16 threads of the process have one. At a limit of the
//! process, the thread uses the issuer for a [`Pause`] and then tries again. The ring has no registered buffers.

use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;

use io_uring::{IoUring, opcode, squeue};
use rustix::io::Errno;

use super::Operation;
use super::issuer::check_enter;
use super::pause::Pause;
use super::request::Step;
use crate::op::Done;
use crate::os::activity::{count_ring_call, count_ring_operation};
use crate::os::limits::{Slot, Slots, descriptor_limit};
use crate::sync::fork::{PerProcess, fork_depth};

/// The threads that have a ring. Each keeps a descriptor and a kernel worker.
static RINGS: PerProcess<Slots> = PerProcess::new(|| Slots::new(16));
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
    /// The process lacked the descriptors or the memory for a ring.
    Paused(Pause),
    /// The kernel does not support the ring, or the ring is in use further up the stack.
    Unavailable,
}

struct OwnRing {
    uring: ManuallyDrop<IoUring>,
    fork_depth: u32,
    /// Starts when the kernel cannot start a worker.
    pause: Pause,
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
        State::Paused(pause) if pause.is_running() => {
            state.set(State::Paused(pause));
            return None;
        }
        State::Paused(_) => SHARED_OPERATIONS,
        State::Unavailable => return None,
    };

    if operations >= SHARED_OPERATIONS
        && let Some(slot) = RINGS.get().take()
    {
        return match OwnRing::new(slot) {
            Ok(ring) => Some(Box::new(ring)),
            Err(error) => {
                state.set(State::after_refusal(&error));
                None
            }
        };
    }
    state.set(State::Shared { operations: operations.saturating_add(1) });
    None
}

impl State {
    fn after_refusal(error: &io::Error) -> State {
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => State::Paused(Pause::start()),
            _ => State::Unavailable,
        }
    }
}

/// Returns the size of the submission queue: four entries for each CPU.
///
/// A smaller first ring of a thread would lower the limit on kernel workers for its later rings, which may belong to the
/// application. Source: `io_init_wq_offload` in Linux.
fn queue_size() -> u32 {
    // SAFETY: the call takes no pointers.
    let cpus = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    u32::try_from(cpus).unwrap_or(1).saturating_mul(4)
}

impl OwnRing {
    /// Creates a ring for the calling thread. This needs Linux 6.1.
    fn new(slot: Slot) -> io::Result<OwnRing> {
        if descriptor_limit().is_some_and(|limit| limit < DESCRIPTORS_MIN) {
            return Err(Errno::MFILE.into());
        }

        let mut builder = IoUring::builder();
        builder.dontfork().setup_clamp().setup_single_issuer().setup_defer_taskrun();
        let uring: IoUring = builder.build(queue_size())?;

        // This only keeps the ring open: calls use the plain descriptor. If the thread has no free entry, the ring closes a
        // little earlier, with the other thread-local values.
        let _ = uring.submitter().register_ring_fd();
        Ok(OwnRing {
            uring: ManuallyDrop::new(uring),
            fork_depth: fork_depth(),
            pause: Pause::default(),
            _slot: slot,
        })
    }

    /// Implements [`run`], and returns whether the ring is empty afterwards.
    fn run(&mut self, mut operation: Operation) -> (Result<Done, Operation>, bool) {
        if self.pause.is_running() {
            return (Err(operation), true);
        }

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
                self.pause = Pause::start();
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
            check_enter(entered)?;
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

#[cfg(all(test, not(loom)))]
mod tests {
    use std::thread;

    use super::*;
    use crate::skip::skip;

    /// Returns the limit on kernel workers for a new ring of this thread.
    fn worker_limit() -> io::Result<u32> {
        let mut limits = [0; 2];
        IoUring::new(4096)?.submitter().register_iowq_max_workers(&mut limits)?;
        Ok(limits[0])
    }

    #[test]
    fn an_own_ring_leaves_later_rings_their_workers() {
        static SLOTS: Slots = Slots::new(1);
        let after_own_ring = || {
            let _ring = OwnRing::new(SLOTS.take().unwrap())?;
            worker_limit()
        };

        match thread::spawn(after_own_ring).join().unwrap() {
            Ok(limit) => assert_eq!(limit, thread::spawn(worker_limit).join().unwrap().unwrap()),
            Err(error) => skip("io_uring", error),
        }
    }

    #[test]
    fn a_ring_that_was_refused_at_a_limit_is_created_after_the_pause() {
        assert!(matches!(State::after_refusal(&Errno::INVAL.into()), State::Unavailable));

        let state = Cell::new(State::after_refusal(&Errno::MFILE.into()));
        assert!(take_ring(&state).is_none());
        assert!(matches!(state.replace(State::Paused(Pause::default())), State::Paused(_)));

        if take_ring(&state).is_none() {
            skip("io_uring", "cannot create a ring for one thread");
        }
    }
}
