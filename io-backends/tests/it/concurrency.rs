//! Reads, flushes and truncations concurrent with appends, on every available backend.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;

use bytes::Bytes;
use kseg_io_backends::{Appender, OpenHow, appender};

use crate::fixtures;

/// The expected file contents, independent of the writer and of truncations.
static ALL: LazyLock<Bytes> = LazyLock::new(|| Vec::from_iter(0..251_u8).repeat(150_000).into());

fn bytes(at: u64, len: usize) -> Bytes {
    ALL.slice(at as usize..at as usize + len)
}

/// A pseudorandom number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// Appends while holding the lock on the file's end.
fn append(log: &Arc<dyn Appender>, end: &Mutex<()>, len: usize, waits: bool) {
    let handle = {
        let _held = end.lock().unwrap();
        let at = log.marks().accepted();
        let (range, handle) = log.append_durable(bytes(at, len).into()).unwrap();
        assert_eq!(range, at..at + len as u64);
        handle
    };
    if waits && let Err(error) = handle.wait() {
        assert_eq!(error.kind(), std::io::ErrorKind::Interrupted, "{error}");
    }
}

#[test]
fn reads_are_correct_during_appends_flushes_and_truncations() {
    const SIZES: [usize; 8] = [0, 1, 4095, 4096, 20_000, 65_535, 65_536, 300_000];
    fixtures::with_each(|spec, backend, dir| {
        let path = dir.join("0.log");
        let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
        let (end, done) = (Mutex::new(()), AtomicBool::new(false));
        let running = || !done.load(Ordering::Relaxed);
        thread::scope(|scope| {
            for reader in 0..2 {
                let (log, running) = (&log, &running);
                scope.spawn(move || {
                    let mut rng = Rng(99 + reader);
                    let mut into = vec![0; 200_000];
                    while running() {
                        let at = rng.below(log.marks().accepted() + 1);
                        let count = log.read_at(&mut into, at).unwrap();
                        assert!(into[..count] == bytes(at, count), "{spec}: {count} bytes at {at}");
                    }
                });
            }
            scope.spawn(|| {
                while running() {
                    log.flush().unwrap();
                    thread::yield_now();
                }
            });
            scope.spawn(|| {
                let mut rng = Rng(5);
                while running() {
                    let held = end.lock().unwrap();
                    let at = log.marks().accepted();
                    if rng.below(5) == 0 {
                        assert_eq!(log.seal().unwrap(), at);
                        assert_eq!(std::fs::metadata(&path).unwrap().len(), at, "{spec}");
                    } else {
                        log.truncate(at - rng.below(at.min(50_000) + 1)).unwrap();
                    }
                    let durable = log.flush().unwrap();
                    let seen = std::fs::read(&path).unwrap();
                    assert!(seen[..durable as usize] == bytes(0, durable as usize), "{spec}");
                    assert!(
                        spec.contains("zeroed") || seen.len() as u64 == durable,
                        "{spec}: wrong file length"
                    );
                    drop(held);
                    thread::yield_now();
                }
            });
            let writers: Vec<_> = (0..3)
                .map(|writer| {
                    let (log, end) = (&log, &end);
                    scope.spawn(move || {
                        let mut rng = Rng(77 + writer);
                        for _ in 0..25 {
                            let size = SIZES[rng.below(SIZES.len() as u64) as usize];
                            let len = if rng.below(3) == 0 { size } else { rng.below(6000) as usize };
                            append(log, end, len, rng.below(3) == 0);
                        }
                    })
                })
                .collect();
            let ended: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
            done.store(true, Ordering::Relaxed);
            ended.into_iter().for_each(|ended| ended.unwrap());
        });
        let len = log.marks().accepted();
        drop(log);
        assert!(std::fs::read(&path).unwrap() == bytes(0, len as usize), "{spec}");
    });
}

#[test]
fn appends_survive_the_exit_of_their_thread() {
    fixtures::with_each(|spec, backend, dir| {
        let path = dir.join("0.log");
        let log = appender(backend.open(&path, OpenHow::CreateNew).unwrap(), 0).unwrap();
        for round in 0..40 {
            thread::scope(|scope| {
                scope.spawn(|| {
                    for len in [300_000, 5000, 70_000] {
                        log.append(bytes(log.marks().accepted(), len).into()).unwrap();
                    }
                });
            });
            if round % 8 == 7 {
                log.flush().unwrap();
            }
        }
        let len = log.marks().accepted();
        drop(log);
        assert!(std::fs::read(&path).unwrap() == bytes(0, len as usize), "{spec}");
    });
}
