//! Handles for the results of submitted operations.

use std::fmt;
use std::future::Future;
use std::io;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::error::IoError;
use crate::op::{Done, Gather};
use crate::sync::{Condvar, DiskId, JobKind, Mutex, spawn_job};

/// Calls `waker`. If it panics, this thread must still serve other tickets.
pub(crate) fn wake(waker: Waker) {
    let _ = catch_unwind(AssertUnwindSafe(|| waker.wake()));
}

/// A simulated engine, whose operations run on the threads that wait for their tickets.
pub(crate) trait Driver: Send + Sync + 'static {
    /// Processes completions of any operation until `done` returns `true`.
    fn drive_until(&self, done: &dyn Fn() -> bool);

    /// Lets some operations complete, or none.
    fn poke(&self);
}

/// A handle for the result of a submitted operation. It can be waited on, polled or awaited.
///
/// A blocking engine returns a ready ticket without allocating. An asynchronous engine delivers the result
/// through a [`Completer`]. Dropping a ticket discards the result but does not cancel the operation, which
/// frees its buffers on completion.
#[must_use = "the operation may have failed: check the result, or drop the ticket explicitly"]
pub struct Ticket(State);

enum State {
    Ready(Done),
    Pending(Arc<Slot>, Option<Arc<dyn Driver>>),
    Taken,
}

impl Ticket {
    /// Creates a ticket for an operation that has already completed.
    #[inline]
    pub fn ready(done: Done) -> Self {
        Self(State::Ready(done))
    }

    /// Creates a pending ticket and the [`Completer`] that delivers its result.
    pub fn pending() -> (Completer, Ticket) {
        let slot = Slot::new();
        (Completer(Some(Arc::clone(&slot))), Ticket(State::Pending(slot, None)))
    }

    /// Creates a ticket whose waiter drives the engine. The completer does not hold the driver, so in-flight
    /// operations do not keep the engine alive.
    #[cfg(feature = "testing")]
    pub(crate) fn driven(driver: Arc<dyn Driver>) -> (Completer, Ticket) {
        let slot = Slot::new();
        (Completer(Some(Arc::clone(&slot))), Ticket(State::Pending(slot, Some(driver))))
    }

    /// Runs a blocking write or sync on a background thread.
    pub(crate) fn spawn(disk: DiskId, operation: impl FnOnce() -> Done + Send + 'static) -> Ticket {
        Ticket::spawn_as(JobKind::Write, disk, operation)
    }

    /// Runs a blocking operation on a background thread for its `kind`.
    pub(crate) fn spawn_as(
        kind: JobKind,
        disk: DiskId,
        operation: impl FnOnce() -> Done + Send + 'static,
    ) -> Ticket {
        let (completer, ticket) = Ticket::pending();
        spawn_job(kind, disk, move || completer.complete(operation()));
        ticket
    }

    /// Blocks until the operation completes and returns its result.
    ///
    /// # Panics
    /// Panics if the result was already taken by awaiting the ticket.
    pub fn wait(self) -> Done {
        match self.0 {
            State::Ready(done) => done,
            State::Pending(slot, None) => slot.wait(),
            State::Pending(slot, Some(driver)) => {
                driver.drive_until(&|| slot.is_given());
                slot.wait()
            }
            State::Taken => panic!("the ticket's result was already taken"),
        }
    }

    /// Returns whether the result has arrived and has not been taken. Unlike [`try_take`](Self::try_take), it does not
    /// advance an operation of a simulated disk.
    #[doc(hidden)]
    pub fn is_ready(&self) -> bool {
        match &self.0 {
            State::Ready(_) => true,
            State::Pending(slot, _) => slot.is_given(),
            State::Taken => false,
        }
    }

    /// Returns the result of a ticket that was created [`ready`](Self::ready).
    #[inline]
    pub(crate) fn peek(&self) -> Option<&Done> {
        if let State::Ready(done) = &self.0 { Some(done) } else { None }
    }

    /// Takes the result without blocking. Returns `None` if the operation is pending or the result was
    /// already taken.
    #[doc(hidden)]
    pub fn try_take(&mut self) -> Option<Done> {
        match mem::replace(&mut self.0, State::Taken) {
            State::Ready(done) => Some(done),
            State::Pending(slot, driver) => {
                let mut done = slot.try_take();
                if let (None, Some(driver)) = (&done, &driver) {
                    driver.poke();
                    done = slot.try_take();
                }
                if done.is_none() {
                    self.0 = State::Pending(slot, driver);
                }
                done
            }
            State::Taken => None,
        }
    }
}

impl Future for Ticket {
    type Output = Done;

    /// # Panics
    /// Panics if the result was already taken.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Done> {
        match mem::replace(&mut self.0, State::Taken) {
            State::Ready(done) => Poll::Ready(done),
            State::Pending(slot, Some(driver)) if !slot.is_given() => {
                // The task is pending once, as it would be with a device.
                driver.drive_until(&|| slot.is_given());
                self.0 = State::Pending(slot, Some(driver));
                context.waker().wake_by_ref();
                Poll::Pending
            }
            State::Pending(slot, driver) => match slot.poll(context.waker()) {
                Some(done) => Poll::Ready(done),
                None => {
                    self.0 = State::Pending(slot, driver);
                    Poll::Pending
                }
            },
            State::Taken => panic!("the ticket's result was already taken"),
        }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state: &dyn fmt::Debug = match &self.0 {
            State::Ready(done) => done,
            State::Pending(..) => &"pending",
            State::Taken => &"taken",
        };
        f.debug_tuple("Ticket").field(state).finish()
    }
}

/// The sending half of a pending [`Ticket`], held by the engine. Dropping it fails the operation, so that the
/// waiter does not hang.
#[must_use = "dropping it fails the operation"]
pub struct Completer(Option<Arc<Slot>>);

impl Completer {
    /// Delivers the result to the ticket and wakes its waiter.
    pub fn complete(self, done: Done) {
        self.deliver(done).waker.into_iter().for_each(wake);
    }

    /// Delivers the result and wakes a waiting thread. Runs no code of the application.
    pub(crate) fn deliver(mut self, done: Done) -> FollowUp {
        let slot = self.0.take().expect("a completer is used once");
        let waker = slot.answer(done);
        let unclaimed = Arc::into_inner(slot).and_then(|slot| slot.answer.into_inner().take()?.data);
        FollowUp { waker, unclaimed }
    }
}

/// The steps after a delivery that can run any code.
#[must_use]
pub(crate) struct FollowUp {
    /// The waiting task.
    pub(crate) waker: Option<Waker>,
    /// The buffers of a dropped ticket.
    pub(crate) unclaimed: Option<Gather>,
}

impl FollowUp {
    pub(crate) fn is_empty(&self) -> bool {
        self.waker.is_none() && self.unclaimed.is_none()
    }

    /// Wakes the task. The buffers are dropped in the background, so that their destructors delay no other task.
    pub(crate) fn run(self) {
        self.waker.into_iter().for_each(wake);
        if let Some(buffers) = self.unclaimed {
            let free = move || drop(catch_unwind(AssertUnwindSafe(|| drop(buffers))));
            spawn_job(JobKind::Destructor, DiskId::UNKNOWN, free);
        }
    }
}

impl Drop for Completer {
    fn drop(&mut self) {
        if let Some(slot) = self.0.take() {
            let source = io::Error::new(io::ErrorKind::BrokenPipe, "the engine dropped the operation");
            let waker = slot.answer(Done::new(Err(IoError::new("completion", "", source))));
            waker.into_iter().for_each(wake);
        }
    }
}

impl fmt::Debug for Completer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Completer").finish_non_exhaustive()
    }
}

struct Slot {
    answer: Mutex<Answer>,
    changed: Condvar,
}

enum Answer {
    Awaited(Option<Waker>),
    Given(Done),
    Gone,
}

impl Slot {
    fn new() -> Arc<Self> {
        Arc::new(Self { answer: Mutex::new(Answer::Awaited(None)), changed: Condvar::default() })
    }

    /// Returns whether the operation has completed, even if its result was taken.
    fn is_given(&self) -> bool {
        !matches!(*self.answer.lock(), Answer::Awaited(_))
    }

    /// Stores the result, and returns the waker to call. It runs outside the lock, because it may poll at once.
    fn answer(&self, done: Done) -> Option<Waker> {
        let mut answer = self.answer.lock();
        let waker = match mem::replace(&mut *answer, Answer::Given(done)) {
            Answer::Awaited(waker) => waker,
            Answer::Given(_) | Answer::Gone => None,
        };
        drop(answer);

        self.changed.notify_all();
        waker
    }

    fn wait(&self) -> Done {
        let mut answer = self.answer.lock();
        loop {
            if let Some(done) = answer.take() {
                return done;
            }
            self.changed.wait(&mut answer);
        }
    }

    fn try_take(&self) -> Option<Done> {
        self.answer.lock().take()
    }

    fn poll(&self, waker: &Waker) -> Option<Done> {
        let mut answer = self.answer.lock();
        let done = answer.take();
        if done.is_none() {
            *answer = Answer::Awaited(Some(waker.clone()));
        }
        done
    }
}

impl Answer {
    fn take(&mut self) -> Option<Done> {
        match mem::replace(self, Answer::Gone) {
            Answer::Given(done) => Some(done),
            awaited => {
                *self = awaited;
                None
            }
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;
    use std::thread;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn a_ready_ticket_supports_wait_try_take_and_poll() {
        let ready = || Ticket::ready(Done::new(Ok(7)));
        assert_eq!(ready().wait().result.unwrap(), 7);
        let mut taken = ready();
        assert_eq!(taken.try_take().unwrap().result.unwrap(), 7);
        assert!(taken.try_take().is_none());
        let waker = Arc::new(Count::default()).into();
        let Poll::Ready(done) = Pin::new(&mut ready()).poll(&mut Context::from_waker(&waker)) else {
            panic!("a ready ticket was pending")
        };
        assert_eq!(done.result.unwrap(), 7);
    }

    #[test]
    fn a_pending_ticket_wakes_a_thread_and_a_task() {
        let (completer, ticket) = Ticket::pending();
        let waiter = thread::spawn(move || ticket.wait().result.unwrap());
        completer.complete(Done::new(Ok(1)));
        assert_eq!(waiter.join().unwrap(), 1);

        let (completer, mut ticket) = Ticket::pending();
        let count = Arc::new(Count::default());
        let waker = Arc::clone(&count).into();
        assert!(ticket.try_take().is_none());
        assert!(Pin::new(&mut ticket).poll(&mut Context::from_waker(&waker)).is_pending());
        completer.complete(Done::new(Ok(2)));
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert_eq!(ticket.try_take().unwrap().result.unwrap(), 2);
    }

    #[test]
    fn dropping_the_completer_fails_the_ticket_but_not_vice_versa() {
        let (completer, ticket) = Ticket::pending();
        drop(completer);
        assert_eq!(ticket.wait().result.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        let (completer, ticket) = Ticket::pending();
        drop(ticket);
        completer.complete(Done::new(Ok(0)));
    }
}
