//! A broker's load in a steady state: open logs with rolls, retention, the kernel's writeback, and consumers on sockets.
//!
//! A turn fills new logs to their steady size, and continues without a pause into a ramp and the measured windows. It has no final sync.

mod kafka;
mod load;
mod local;
mod run;
mod served;
mod sizes;

pub(crate) use self::load::BrokerLoad;
