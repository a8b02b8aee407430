//! Writes that complete late and out of order, as on a device with a queue.

use std::sync::Arc;
use std::time::Duration;

use crate::op::Done;
use crate::sync::{Mutex, env};
use crate::testing::power_loss::disk::SplitMix64;
use crate::ticket::{Completer, Driver, Ticket};

/// One in this many polls completes a write.
const POLLS_PER_COMPLETION: u64 = 4;
/// The longest time for which a write usually stays in flight in a simulation.
const LATENCY_MAX_MICROS: u64 = 2000;
/// One in this many writes stalls, and takes this many times as long.
const STALL: u64 = 100;

type Write = Box<dyn FnOnce() -> Done + Send>;

/// The writes in flight on one handle. Their order depends only on the seed and on the calls of that handle.
///
/// A write runs under the lock, so a waiter that finds the queue empty has its result.
pub(super) struct WriteQueue(Mutex<InFlight>);

struct InFlight {
    writes: Vec<(Write, Completer)>,
    numbers: SplitMix64,
}

impl WriteQueue {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(InFlight { writes: Vec::new(), numbers: SplitMix64(seed) })))
    }

    /// Queues `write`, which has no effect until it completes.
    pub(super) fn push(self: &Arc<Self>, write: impl FnOnce() -> Done + Send + 'static) -> Ticket {
        let (completer, ticket) = Ticket::driven(Arc::clone(self) as Arc<dyn Driver>);
        self.0.lock().writes.push((Box::new(write), completer));

        if env::is_simulated() {
            Arc::clone(self).complete_later();
        }
        ticket
    }

    /// Completes one write after a delay, as a device does without being polled.
    fn complete_later(self: Arc<Self>) {
        let device = move || {
            let factor = if env::random().is_multiple_of(STALL) { STALL } else { 1 };
            env::sleep(Duration::from_micros(env::random() % LATENCY_MAX_MICROS * factor));
            self.0.lock().complete_one();
        };
        env::spawn("device", device).expect("a simulated thread always starts");
    }
}

impl InFlight {
    /// Completes a random write. Returns `false` if there is none.
    fn complete_one(&mut self) -> bool {
        if self.writes.is_empty() {
            return false;
        }

        let index = self.numbers.next() % self.writes.len() as u64;
        let (write, completer) = self.writes.swap_remove(index as usize);
        completer.complete(write());
        true
    }
}

impl Drop for InFlight {
    /// Completes the rest, because dropping a ticket does not cancel its write.
    fn drop(&mut self) {
        while self.complete_one() {}
    }
}

impl Driver for WriteQueue {
    fn drive_until(&self, done: &dyn Fn() -> bool) {
        let mut in_flight = self.0.lock();
        while !done() && in_flight.complete_one() {}
    }

    fn poke(&self) {
        let mut in_flight = self.0.lock();
        if in_flight.numbers.one_in(POLLS_PER_COMPLETION) {
            in_flight.complete_one();
        }
    }
}
