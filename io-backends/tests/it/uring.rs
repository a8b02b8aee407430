//! The io_uring engine under overload, at shutdown and next to the application.

use std::io::{ErrorKind, Read};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake};
use std::time::Duration;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, Op, OpenHow, RawFile, Through, Ticket, appender};

use crate::fixtures;

fn with_uring(spec: &str, test: impl Fn(Arc<dyn Backend>, &Path)) {
    let dir = fixtures::on_disk();
    if let Some(backend) = fixtures::backend(spec, dir.path()) {
        test(backend, dir.path());
    }
}

#[test]
fn more_writes_than_the_completion_queue_holds_complete_once() {
    const WRITES: usize = 2500;
    with_uring("uring,entries=2,inline=0", |backend, dir| {
        std::thread::scope(|scope| {
            for thread in 0..4_u8 {
                let backend = &backend;
                let path = dir.join(thread.to_string());
                scope.spawn(move || {
                    let file = backend.open(&path, OpenHow::CreateNew).unwrap();
                    let write = |index: usize| {
                        let data = Bytes::from(vec![thread ^ index as u8; 100]).into();
                        file.submit(Op::Write { at: index as u64 * 100, data, through: Through::No })
                    };
                    let tickets: Vec<_> = (0..WRITES).map(write).collect();
                    for ticket in tickets {
                        assert_eq!(ticket.wait().result.unwrap(), 100);
                    }
                });
            }
        });
        for thread in 0..4_u8 {
            let seen = std::fs::read(dir.join(thread.to_string())).unwrap();
            let expected: Vec<u8> = (0..WRITES).flat_map(|index| [thread ^ index as u8; 100]).collect();
            assert_eq!(seen, expected);
        }
    });
}

#[test]
fn in_flight_writes_complete_after_the_backend_is_dropped() {
    with_uring("uring,inline=0", |backend, dir| {
        let path = dir.join("0.log");
        let file = backend.open(&path, OpenHow::CreateNew).unwrap();
        for index in 0..200_u64 {
            let data = Bytes::from(vec![0xaa; 1000]).into();
            drop(file.submit(Op::Write { at: index * 1000, data, through: Through::No }));
            // This allocation would reuse a write buffer that was freed too early.
            std::hint::black_box(vec![0x55_u8; 1000]);
        }
        drop(file);
        drop(backend);
        assert_eq!(std::fs::read(&path).unwrap(), vec![0xaa; 200_000]);
    });
}

#[test]
fn tickets_are_waited_for_in_any_order_from_any_thread() {
    with_uring("uring,entries=4,inline=0", |backend, dir| {
        let file = backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap();
        for round in 0..50_u64 {
            let mut tickets: Vec<_> = (0..8_u64)
                .map(|index| {
                    let data = vec![Bytes::from(vec![index as u8; 50]), Bytes::from(vec![0xff; 50])].into();
                    let through = if index % 3 == 0 { Through::Data } else { Through::No };
                    file.submit(Op::Write { at: round * 800 + index * 100, data, through })
                })
                .collect();
            tickets.rotate_left((round % 8) as usize);
            std::thread::scope(|scope| {
                for ticket in tickets {
                    scope.spawn(|| assert_eq!(ticket.wait().result.unwrap(), 100));
                }
            });
        }
        assert_eq!(file.len().unwrap(), 40_000);
    });
}

#[test]
fn a_view_waits_for_writes_with_dropped_tickets() {
    with_uring("uring,inline=0", |backend, dir| {
        let file = backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap();
        let write = |at| {
            let data = Bytes::from(vec![7; 100_000]).into();
            file.submit(Op::Write { at, data, through: Through::No })
        };
        write(0).wait().result.unwrap();
        drop((1..10).map(|index| write(index * 100_000)).collect::<Vec<_>>());
        let view = fixtures::view(&file, 0..100_000).unwrap();
        assert_eq!(view, vec![7; 100_000]);
        assert!(write(50_000).wait().result.is_err(), "the view shows these bytes");
    });
}

#[test]
fn many_logs_share_a_ring() {
    with_uring("uring,entries=2,inline=0,depth=4", |backend, dir| {
        std::thread::scope(|scope| {
            for thread in 0..6_u8 {
                let backend = &backend;
                let path = dir.join(format!("{thread}.log"));
                scope.spawn(move || {
                    let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
                    let log: Arc<dyn Appender> = log;
                    for round in 0..60_u8 {
                        log.append(Bytes::from(vec![round; 999]).into()).unwrap();
                        if round % 20 == thread {
                            assert_eq!(log.flush().unwrap(), (u64::from(round) + 1) * 999);
                        }
                    }
                    drop(log);
                    let expected: Vec<u8> = (0..60).flat_map(|round| [round; 999]).collect();
                    assert_eq!(std::fs::read(&path).unwrap(), expected);
                });
            }
        });
    });
}

#[test]
fn a_completion_does_not_interrupt_the_submitting_thread() {
    // The exit of another test's child process can interrupt the read too.
    if crate::own_process::passed_in_own_process() {
        return;
    }

    with_uring("uring,inline=0", |backend, dir| {
        let file = backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap();
        // The kernel does not restart a read with a timeout.
        let (mut socket, _peer) = UnixStream::pair().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();

        for _ in 0..20 {
            let data = Bytes::from(vec![7; 200_000]).into();
            let write = file.submit(Op::Write { at: 0, data, through: Through::Data });
            assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
            assert_eq!(write.wait().result.unwrap(), 200_000);
        }
    });
}

#[test]
fn neither_a_new_worker_nor_a_closed_ring_interrupts_a_committer() {
    /// Waits on a socket, also while its thread exits.
    struct Listener(UnixStream, mpsc::Sender<ErrorKind>);

    impl Listener {
        fn wait(&self, ms: u64) {
            self.0.set_read_timeout(Some(Duration::from_millis(ms))).unwrap();
            self.1.send((&self.0).read(&mut [0]).unwrap_err().kind()).unwrap();
        }
    }

    impl Drop for Listener {
        fn drop(&mut self) {
            self.wait(200);
        }
    }

    thread_local! {
        static LISTENER: std::cell::OnceCell<Listener> = const { std::cell::OnceCell::new() };
    }

    // The exit of another test's child process can interrupt the read too.
    if crate::own_process::passed_in_own_process() {
        return;
    }

    if fixtures::backend("uring", fixtures::on_disk().path()).is_none() {
        return;
    }
    let commit_and_close = |listener: &Listener| {
        with_uring("uring", |backend, dir| {
            let file = backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap();
            for _ in 0..10 {
                let written = file.write(0, Bytes::from(vec![7; 4096]).into(), Through::Data);
                assert_eq!(written.result.unwrap(), 4096);
                file.submit(Op::Flush { metadata: true }).wait().result.unwrap();
                listener.wait(2);
            }
        });
        listener.wait(200);
    };

    // More threads than can have a ring of their own.
    let mut peers = Vec::new();
    let (sender, waits) = mpsc::channel();
    let spawn = |_| {
        let (socket, peer) = UnixStream::pair().unwrap();
        peers.push(peer);
        let listener = Listener(socket, sender.clone());
        std::thread::spawn(move || LISTENER.with(|slot| commit_and_close(slot.get_or_init(|| listener))))
    };
    for thread in Vec::from_iter((0..18).map(spawn)) {
        thread.join().unwrap();
    }

    let waits = Vec::from_iter(waits.try_iter());
    assert!(waits.len() >= 36 && waits.iter().all(|&kind| kind == ErrorKind::WouldBlock), "{waits:?}");
}

#[test]
fn a_waker_can_wait_for_the_ring() {
    struct Syncing(Arc<dyn RawFile>, mpsc::Sender<bool>);

    impl Wake for Syncing {
        fn wake(self: Arc<Self>) {
            let synced = self.0.submit(Op::Flush { metadata: false }).wait();
            self.1.send(synced.result.is_ok()).unwrap();
        }
    }

    with_uring("uring", |backend, dir| {
        let file = backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap();
        let (sender, woken) = mpsc::channel();
        let waker = Arc::new(Syncing(Arc::clone(&file), sender)).into();

        let start = || Arc::clone(&file).start(Op::Flush { metadata: true });
        while pin!(start()).poll(&mut Context::from_waker(&waker)).is_ready() {}
        assert_eq!(woken.recv_timeout(Duration::from_secs(60)), Ok(true));
    });
}

/// Checks that the kernel releases a file after `sync`, although each of the `threads` then leaves the ring idle.
fn check_release(threads: usize, sync: fn(Arc<dyn RawFile>) -> Ticket) {
    use rustix::fs::{FlockOperation, flock};

    const ROUNDS: usize = 500;

    let sync_and_close = move |backend: &dyn Backend, path: &Path| {
        let file = backend.open(path, OpenHow::Create).unwrap();
        // The lock lasts until the kernel releases the file.
        flock(file.as_fd().unwrap(), FlockOperation::LockExclusive).unwrap();
        file.write(0, Bytes::from_static(b"x").into(), Through::No).result.unwrap();
        sync(file).wait().result.unwrap();
    };

    with_uring("uring", |backend, dir| {
        let (sender, finished) = mpsc::channel();
        for thread in 0..threads {
            let (backend, path, sender) = (backend.clone(), dir.join(thread.to_string()), sender.clone());
            std::thread::spawn(move || {
                for _ in 0..ROUNDS {
                    sync_and_close(&*backend, &path);
                    sender.send(()).unwrap();
                }
            });
        }

        for _ in 0..threads * ROUNDS {
            finished.recv_timeout(Duration::from_secs(120)).expect("a closed file is still locked");
        }
    });
}

#[test]
fn an_idle_ring_keeps_no_synced_file_open() {
    check_release(6, |file| file.submit(Op::Flush { metadata: true }));
}

#[test]
fn an_idle_shared_ring_keeps_no_synced_file_open() {
    // A started operation always goes to the shared ring.
    check_release(2, |file| file.start(Op::Flush { metadata: true }));
}
