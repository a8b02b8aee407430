//! The mailbox without a ring, for the models in `tests/loom/hand_offs.rs`.

use std::fmt;

use super::Mailbox;
use crate::op::Done;
use crate::ticket::{Completer, Ticket};

/// A mailbox whose operations do nothing.
pub struct BareMailbox {
    mailbox: Mailbox<Completer>,
    capacity: usize,
}

impl BareMailbox {
    /// Creates a mailbox for `capacity` unfinished operations.
    pub fn new(capacity: usize) -> BareMailbox {
        let mailbox = Mailbox::new().expect("an eventfd");
        rustix::io::ioctl_fionbio(&mailbox.event, true).expect("an eventfd can be nonblocking");
        BareMailbox { mailbox, capacity }
    }

    /// Starts an operation, once there is room.
    pub fn post(&self) -> Ticket {
        let (completer, ticket) = Ticket::pending();
        self.mailbox.post_within(self.capacity, completer);
        ticket
    }

    /// Finishes the posted operations as the issuer does, and returns their number. If it `is_idle`, waits for one or the close.
    pub fn serve(&self, is_idle: bool) -> usize {
        let mut batch = Vec::new();
        self.mailbox.take(&mut batch, is_idle);

        let count = batch.len();
        for completer in batch {
            self.mailbox.finish(completer, Done::new(Ok(0))).run();
        }
        count
    }

    /// Returns whether an issuer that waits in the kernel would have been woken.
    pub fn take_signal(&self) -> bool {
        rustix::io::read(&self.mailbox.event, &mut [0; 8]).is_ok()
    }

    /// Lets the issuer exit.
    pub fn close(&self) {
        self.mailbox.close();
    }
}

impl fmt::Debug for BareMailbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BareMailbox").finish_non_exhaustive()
    }
}
