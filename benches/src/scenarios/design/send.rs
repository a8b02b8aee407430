//! `sendfile` against `read` and `write`. Both candidates send the same cached file to the same kind of receiver.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kseg_io_backends::Appender;

use super::{alternative, cached_log, choice};
use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Watch, Work};
use crate::error::{BenchError, expect};
use crate::filled::{Filled, last_appender};
use crate::recorder::Recorder;
use crate::reference::{ReadLoop, Store, Use, repeat};

/// The bytes of one call. The buffer of the copying sender fits in a processor's cache.
const CHUNK_BYTES: usize = 256 << 10;

pub(super) fn entrants(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    let filled = cached_log(bench)?;
    let Some(segment) = last_appender(filled.log())? else {
        return Err(BenchError::Unsuited("the log is too small for one batch".to_owned()));
    };

    let copy = Method::Copy { file: filled.store()?, buffer: vec![0; CHUNK_BYTES] };
    let sender = |method| Sender { method, filled: Arc::clone(&filled), recorder: Recorder::default() };
    Ok(vec![alternative("read + write", sender(copy)), choice("sendfile", sender(Method::Sendfile(segment)))])
}

enum Method {
    Copy { file: Store, buffer: Vec<u8> },
    Sendfile(Arc<dyn Appender>),
}

struct Sender {
    method: Method,
    filled: Arc<Filled>,
    recorder: Recorder,
}

impl Sender {
    /// Sends the whole segment and returns its size.
    fn send_segment(&mut self, mut socket: &TcpStream) -> Result<u64, BenchError> {
        let len = self.filled.len();

        for start in (0..len).step_by(CHUNK_BYTES) {
            let end = len.min(start + CHUNK_BYTES as u64);
            match &mut self.method {
                Method::Copy { file, buffer } => {
                    let chunk = &mut buffer[..(end - start) as usize];
                    file.read(chunk, start)?;
                    socket.write_all(chunk).map_err(BenchError::socket("write to"))?;
                }
                Method::Sendfile(segment) => {
                    // A signal can end a call early.
                    let mut at = start;
                    while at < end {
                        let sent = segment.send_to(socket.as_fd(), at..end)?;
                        expect("the progress of sendfile", 1, sent.min(1))?;
                        at += sent;
                    }
                }
            }
        }
        Ok(len)
    }

    /// Sends the segment repeatedly for `at_least`. The clock stops when `inspect` has seen every byte on another thread.
    fn transfer(
        &mut self,
        at_least: Duration,
        inspect: impl FnMut(&[u8]) + Send,
    ) -> Result<Slice, BenchError> {
        let no_network = |error| BenchError::Unsuited(format!("cannot connect a loopback socket: {error}"));
        let (server, client) = socket_pair().map_err(no_network)?;
        let mut watch = Watch::new(at_least);

        thread::scope(|scope| {
            let receiver = thread::Builder::new().spawn_scoped(scope, move || receive(client, inspect));
            let receiver = receiver.map_err(BenchError::Thread)?;

            watch.time(move || {
                let sent = repeat(at_least, || self.send_segment(&server));
                drop(server);
                let received = receiver.join().unwrap_or_else(|panic| resume_unwind(panic));

                let received = received.map_err(BenchError::socket("read from"))?;
                expect("the bytes received", sent?.units, received)?;
                Ok(received)
            })
        })?;
        Ok(watch.stop())
    }
}

impl Work for Sender {
    fn check(&mut self) -> Result<u64, BenchError> {
        let expected = ReadLoop::new(self.filled.store()?, self.filled.len(), Use::Copy).check()?;

        let mut hash = 0;
        self.transfer(Duration::ZERO, |bytes| hash = crc32c::crc32c_append(hash, bytes))?;

        expect("the checksum of the received bytes", expected, hash.into())?;
        Ok(expected)
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let slice = self.transfer(at_least, |_| {})?;
        self.recorder.record(slice.units, slice.cpu_seconds, slice.units, None, &[]);
        Ok(slice)
    }

    fn take_samples(&mut self) -> Recorder {
        std::mem::take(&mut self.recorder)
    }
}

fn socket_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;

    server.set_nodelay(true)?;
    Ok((server, client))
}

/// Reads until the sender closes the socket, and returns the number of bytes.
fn receive(mut socket: TcpStream, mut inspect: impl FnMut(&[u8])) -> io::Result<u64> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut total = 0;

    loop {
        match socket.read(&mut buffer) {
            Ok(0) => return Ok(total),
            Ok(count) => {
                inspect(&buffer[..count]);
                total += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
