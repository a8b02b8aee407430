//! Consumers that follow every partition through a loopback socket, as those of a broker do.
//!
//! Producers publish each append in a [`Feed`]. A consumer has two threads: its [`sender`] is the broker's end of the socket,
//! and its [`receiver`] verifies the batches. [`frame`] defines the bytes between them.
//! A soak adds a [`lagging`] consumer, which needs no feed.

mod consumers;
mod feed;
mod frame;
mod lagging;
mod receiver;
mod rolling;
mod sender;

pub(super) use self::consumers::{Consumers, connect_error};
pub(super) use self::feed::Feed;
pub(super) use self::frame::ns_after;
pub(super) use self::lagging::Lagging;
pub(super) use self::receiver::{confirm, receive};
pub(super) use self::rolling::RollingFiles;
