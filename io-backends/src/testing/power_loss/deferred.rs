//! Tickets whose operations run as late as the contract allows, which exposes a caller that does not wait for them.

use std::sync::Arc;

use crate::op::Done;
use crate::sync::Mutex;
use crate::ticket::{Completer, Driver, Ticket};

type Operation = Box<dyn FnOnce() -> Done + Send>;

struct Deferred(Mutex<Option<(Operation, Completer)>>);

/// Returns a ticket that runs `operation` when it is first waited for or polled.
pub(super) fn deferred(operation: impl FnOnce() -> Done + Send + 'static) -> Ticket {
    let driver = Arc::new(Deferred(Mutex::new(None)));
    let (completer, ticket) = Ticket::driven(Arc::clone(&driver) as Arc<dyn Driver>);

    *driver.0.lock() = Some((Box::new(operation), completer));
    ticket
}

impl Driver for Deferred {
    fn drive_until(&self, _done: &dyn Fn() -> bool) {
        self.poke();
    }

    fn poke(&self) {
        let pending = self.0.lock().take();
        if let Some((operation, completer)) = pending {
            completer.complete(operation());
        }
    }
}
