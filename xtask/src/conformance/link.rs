//! A slow network link between two ports of 127.0.0.1. All of its connections share its rate.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use crate::ports;

/// The time for which one connection can occupy the link.
const SLICE: Duration = Duration::from_millis(10);

pub(super) struct Link {
    /// The address for clients, and the one at which the server must listen.
    pub(super) address: SocketAddr,
    pub(super) target: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Traffic {
    pub(super) uploaded: u64,
    pub(super) downloaded: u64,
}

struct State {
    bytes_per_second: f64,
    round_trip: Duration,
    /// The time until which each direction is occupied.
    busy_until: [Instant; 2],
    traffic: Traffic,
    sockets: Vec<Weak<TcpStream>>,
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("no thread of a link panics")
}

impl Link {
    /// Opens a link of 1 Gbit/s without a delay. It serves until the process ends.
    pub(super) fn open() -> Result<Link, String> {
        let open = || {
            let listener = TcpListener::bind(("127.0.0.1", 0))?;
            let target = SocketAddr::from(([127, 0, 0, 1], ports::reserve(1)?));
            Ok::<_, io::Error>((listener.local_addr()?, listener, target))
        };
        let (address, listener, target) = open().map_err(|error| format!("cannot open a link: {error}"))?;

        let state = Arc::new(Mutex::new(State {
            bytes_per_second: 125e6,
            round_trip: Duration::ZERO,
            busy_until: [Instant::now(); 2],
            traffic: Traffic::default(),
            sockets: Vec::new(),
        }));
        let own = state.clone();
        // A client whose server is down sees its connection close.
        spawn(move || listener.incoming().flatten().for_each(|client| drop(connect(&own, client, target))));
        Ok(Link { address, target, state })
    }

    /// Sets the rate of each direction, and the round trip.
    pub(super) fn shape(&self, kilobits: u32, round_trip_ms: u64) {
        let mut state = lock(&self.state);
        state.bytes_per_second = f64::from(kilobits) * 125.0;
        state.round_trip = Duration::from_millis(round_trip_ms);
    }

    /// Breaks all current connections.
    pub(super) fn cut(&self) {
        for socket in lock(&self.state).sockets.drain(..).filter_map(|socket| socket.upgrade()) {
            // The peer may have closed it already.
            socket.shutdown(Shutdown::Both).ok();
        }
    }

    /// Returns the traffic since the last call.
    pub(super) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut lock(&self.state).traffic)
    }
}

fn connect(state: &Arc<Mutex<State>>, client: TcpStream, target: SocketAddr) -> io::Result<()> {
    let sockets = [client, TcpStream::connect(target)?].map(Arc::new);
    sockets.iter().try_for_each(|socket| socket.set_nodelay(true))?;

    let handshake = {
        let mut state = lock(state);
        state.sockets.retain(|socket| socket.strong_count() > 0);
        state.sockets.extend(sockets.iter().map(Arc::downgrade));
        state.round_trip
    };

    for (direction, from, to) in [(Direction::Up, 0, 1), (Direction::Down, 1, 0)] {
        let (state, from, to) = (state.clone(), sockets[from].clone(), sockets[to].clone());
        let (sender, receiver) = channel();
        spawn(move || {
            sleep(handshake);
            receive(&state, direction, &from, &sender);
        });
        spawn(move || deliver(&receiver, &to));
    }
    Ok(())
}

/// Reads at the link's rate, and passes on each part with the time of its arrival.
fn receive(
    state: &Mutex<State>,
    direction: Direction,
    mut from: &TcpStream,
    parts: &Sender<(Instant, Vec<u8>)>,
) {
    loop {
        let size = (lock(state).bytes_per_second * SLICE.as_secs_f64()) as usize;
        let mut part = vec![0; size.clamp(1500, 64 << 10)];
        let Ok(len @ 1..) = from.read(&mut part) else { return };
        part.truncate(len);

        let mut shared = lock(state);
        let time = Duration::from_secs_f64(len as f64 / shared.bytes_per_second);
        let sent = shared.busy_until[direction as usize].max(Instant::now()) + time;
        shared.busy_until[direction as usize] = sent;
        match direction {
            Direction::Up => shared.traffic.uploaded += len as u64,
            Direction::Down => shared.traffic.downloaded += len as u64,
        }
        let arrival = sent + shared.round_trip / 2;
        drop(shared);

        if parts.send((arrival, part)).is_err() {
            return;
        }
        // Reading ahead keeps the link busy if this thread wakes late.
        sleep(sent.saturating_duration_since(Instant::now() + SLICE * 3));
    }
}

fn deliver(parts: &Receiver<(Instant, Vec<u8>)>, mut to: &TcpStream) {
    for (arrival, part) in parts {
        sleep(arrival.saturating_duration_since(Instant::now()));
        if to.write_all(&part).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both).ok();
}
