//! The write path: from a record to its acknowledgement.

pub(crate) mod ack;
pub(crate) mod queue;
pub(crate) mod record;
pub(crate) mod save;
