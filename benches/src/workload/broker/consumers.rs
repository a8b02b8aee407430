//! The sockets and threads of the consumers of one pass.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::Duration;

use super::feed::Feed;
use super::frame::ns_after;
use super::receiver::{confirm, receive};
use super::sender::serve;
use crate::error::BenchError;
use crate::recorder::Delivery;
use crate::workload::partition::Partition;
use crate::workload::threads::{join, spawn};
use crate::workload::verify::Totals;

/// Running consumers. Dropping them ends the feed, so that their threads also stop after a producer has failed.
pub(in crate::workload) struct Consumers<'scope> {
    feed: &'scope Feed,
    connections: Vec<Connection<'scope>>,
}

struct Connection<'scope> {
    sender: ScopedJoinHandle<'scope, Result<(), BenchError>>,
    receiver: ScopedJoinHandle<'scope, Result<Delivery, BenchError>>,
}

impl<'scope> Consumers<'scope> {
    /// Starts `count` consumers at the current end of every partition. Batches of the `ramp` have no recorded delay.
    pub(in crate::workload) fn start(
        scope: &'scope Scope<'scope, '_>,
        feed: &'scope Feed,
        partitions: &'scope [Box<dyn Partition>],
        count: usize,
        ramp: Duration,
    ) -> Result<Consumers<'scope>, BenchError> {
        let mut consumers = Consumers { feed, connections: Vec::new() };
        let counted_from_ns = ns_after(ramp);

        for _ in 0..count {
            let (server, client) = socket_pair().map_err(connect_error)?;
            let subscription = feed.subscribe();
            let cursors = feed.ends();
            let offsets = cursors.iter().map(|cursor| cursor.offset).collect();

            let sender = spawn(scope, move || serve(&subscription, partitions, cursors, server))?;
            let receiver = spawn(scope, move || receive(client, offsets, counted_from_ns))?;
            consumers.connections.push(Connection { sender, receiver });
        }
        Ok(consumers)
    }

    /// Waits until each consumer has the `appended` batches, and returns the sum of their deliveries.
    pub(in crate::workload) fn finish(mut self, appended: Totals) -> Result<Delivery, BenchError> {
        self.feed.tail.finish();

        let mut all = Delivery::default();
        for Connection { sender, receiver } in self.connections.drain(..) {
            let ((), delivery) = confirm(join(sender), join(receiver), appended)?;
            all.merge(delivery);
        }
        Ok(all)
    }
}

impl Drop for Consumers<'_> {
    fn drop(&mut self) {
        self.feed.tail.finish();
    }
}

/// Returns the broker's end and the consumer's end of a new connection.
pub(super) fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;

    server.set_nodelay(true)?;
    Ok((server, client))
}

/// Converts an error of a new connection. A machine without a network skips the scenario.
pub(in crate::workload) fn connect_error(error: io::Error) -> BenchError {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable
        | io::ErrorKind::NetworkUnreachable
        | io::ErrorKind::PermissionDenied => {
            BenchError::Unsuited(format!("its consumers need TCP on 127.0.0.1: {error}"))
        }
        _ => BenchError::socket("connect")(error),
    }
}
