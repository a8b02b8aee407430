//! The operations on their way from callers to the thread that owns the ring.

#[cfg(loom)]
pub(crate) mod model;

use std::io;
use std::mem;
use std::os::fd::OwnedFd;

use rustix::event::{EventfdFlags, eventfd};

use super::Operation;
use crate::op::Done;
use crate::os::activity::{count_ring_operation, count_ring_wake};
use crate::sync::DiskId;
use crate::sync::real::OnceLock;
use crate::sync::unsimulated::{Condvar, Mutex, MutexGuard, Thread, current, park};
use crate::ticket::{Completer, FollowUp};

/// An operation and the sender of its result.
pub(super) struct Queued {
    pub(super) operation: Operation,
    pub(super) completer: Completer,
}

pub(super) struct Mailbox<T = Queued> {
    pub(super) state: Mutex<State<T>>,
    /// Notified when operations finish.
    pub(super) progress: Condvar,
    /// An eventfd that the ring reads. It wakes an issuer that waits for completions.
    pub(super) event: OwnedFd,
    pub(super) disk: OnceLock<DiskId>,
    /// Kernel errors injected by tests.
    #[cfg(all(test, not(loom)))]
    pub(super) injected: Mutex<super::tests::InjectedErrors>,
}

pub(super) struct State<T> {
    queue: Vec<T>,
    /// The number of posted operations that have no result yet.
    pub(super) unfinished: usize,
    issuer: Waiting,
    is_closed: bool,
}

/// The way in which the issuer may wait before it checks the queue again.
#[derive(Default)]
enum Waiting {
    #[default]
    No,
    /// It waits for a completion.
    InKernel,
    /// Its ring is empty. The program can fork meanwhile, so this wait avoids parking_lot, as those of the pools do.
    Parked(Thread),
}

impl<T> Mailbox<T> {
    pub(super) fn new() -> io::Result<Self> {
        let state = State { queue: Vec::new(), unfinished: 0, issuer: Waiting::No, is_closed: false };
        Ok(Mailbox {
            state: Mutex::new(state),
            progress: Condvar::default(),
            event: eventfd(0, EventfdFlags::CLOEXEC)?,
            disk: OnceLock::new(),
            #[cfg(all(test, not(loom)))]
            injected: Mutex::default(),
        })
    }

    pub(super) fn disk(&self) -> DiskId {
        self.disk.get().copied().unwrap_or(DiskId::UNKNOWN)
    }

    /// Adds an operation once fewer than `capacity` are unfinished.
    pub(super) fn post_within(&self, capacity: usize, queued: T) {
        let mut state = self.state.lock();
        self.progress.wait_while(&mut state, |state| state.unfinished >= capacity);
        self.post(state, queued);
    }

    /// Adds an operation, releases the lock and wakes the issuer.
    pub(super) fn post(&self, mut state: MutexGuard<'_, State<T>>, queued: T) {
        count_ring_operation();
        state.queue.push(queued);
        state.unfinished += 1;
        self.wake_issuer(state);
    }

    /// Lets the issuer exit once all operations have finished.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        self.wake_issuer(state);
    }

    fn wake_issuer(&self, mut state: MutexGuard<'_, State<T>>) {
        let waiting = mem::take(&mut state.issuer);
        drop(state);

        match waiting {
            Waiting::No => {}
            Waiting::Parked(issuer) => issuer.unpark(),
            Waiting::InKernel => {
                #[expect(clippy::host_endian_bytes, reason = "an eventfd has a native counter")]
                let one = 1_u64.to_ne_bytes();
                count_ring_wake();
                // If this fails, the next completion wakes the issuer.
                let _ = rustix::io::write(&self.event, &one);
            }
        }
    }

    /// Moves the posted operations into the empty `batch`. If the ring `is_idle`, waits for one or for the close.
    ///
    /// The next post signals the eventfd, unless [`note_awake`](Self::note_awake) is called first.
    pub(super) fn take(&self, batch: &mut Vec<T>, is_idle: bool) {
        debug_assert!(batch.is_empty(), "the previous batch was submitted");
        let mut state = self.state.lock();
        while is_idle && state.queue.is_empty() && !state.is_closed {
            state.issuer = Waiting::Parked(current());
            MutexGuard::unlocked(&mut state, park);
        }

        mem::swap(&mut state.queue, batch);
        state.issuer = Waiting::InKernel;
    }

    /// Notes that the issuer will check the queue before it waits again.
    pub(super) fn note_awake(&self) {
        self.state.lock().issuer = Waiting::No;
    }

    /// Delivers the result of a posted operation.
    pub(super) fn finish(&self, completer: Completer, done: Done) -> FollowUp {
        let follow_up = completer.deliver(done);
        self.state.lock().unfinished -= 1;

        self.progress.notify_all();
        follow_up
    }
}
