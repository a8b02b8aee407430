//! Consumers that follow every partition through a loopback socket, as those of a broker do.
//!
//! Producers publish each append in a [`Feed`]. A consumer has two threads: its [`sender`] is the broker's end of the socket,
//! and its [`receiver`] verifies the batches. [`frame`] defines the bytes between them.

mod consumers;
mod feed;
mod frame;
mod kafka;
mod receiver;
mod sender;

pub(super) use self::consumers::Consumers;
pub(super) use self::feed::Feed;
pub(super) use self::kafka::Kafka;
