//! Loopback ports for servers that bind them later, or again after a restart.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

/// Linux chooses ports from 32768 on for connections and for listeners on port 0.
const CANDIDATES: Range<u16> = 20_000..32_000;

/// Returns the first of `count` consecutive free TCP ports. No other call gets them until this process ends.
pub(crate) fn reserve(count: u16) -> io::Result<u16> {
    for first in CANDIDATES.step_by(count.into()) {
        let locks: io::Result<Vec<_>> = (first..first + count).map(lock).collect();
        if let Ok(locks) = locks {
            std::mem::forget(locks);
            return Ok(first);
        }
    }
    Err(io::Error::other(format!("cannot bind {count} consecutive loopback ports in {CANDIDATES:?}")))
}

/// Returns the UDP socket with the number of a free TCP port. It serves as a lock among all processes.
fn lock(port: u16) -> io::Result<UdpSocket> {
    let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    Ok(lock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_is_not_returned_again() {
        let pair = reserve(2).unwrap();
        let single = reserve(1).unwrap();

        assert!(!(pair..pair + 2).contains(&single), "{pair} and {single}");
    }
}
