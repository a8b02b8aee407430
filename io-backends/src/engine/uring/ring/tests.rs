//! The ring with errors injected into its system calls and completions.

use std::fs::File;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use bytes::Bytes;
use rustix::io::Errno;

use super::*;
use crate::op::{Gather, Through};
use crate::os::inode::Inode;

/// Errors to inject into system calls and completions.
#[derive(Default)]
pub(super) struct InjectedErrors {
    calls: u64,
    completions: u64,
    refusal: Option<fn(u64) -> Option<Errno>>,
    again: Option<fn(u64) -> Option<Errno>>,
    max_in_flight: usize,
}

impl InjectedErrors {
    pub(super) fn refused(&mut self, in_flight: usize) -> Option<Errno> {
        self.calls += 1;
        self.max_in_flight = self.max_in_flight.max(in_flight);
        self.refusal.and_then(|refusal| refusal(self.calls))
    }

    /// Optionally replaces a result with an error, which makes the ring repeat the write.
    pub(super) fn of_completion(&mut self, result: i32) -> i32 {
        self.completions += 1;
        self.again.and_then(|again| again(self.completions)).map_or(result, |errno| -errno.raw_os_error())
    }
}

fn write(file: &Arc<File>, at: u64, data: Bytes) -> Operation {
    let inode = Inode::of(&file.metadata().unwrap());
    let (size, data) = (data.len() as u64, Gather::One(data));
    let writing = Inode::writing(inode, at).unwrap();
    let (target, path, through) = (Arc::clone(file), Path::new("0.log").into(), Through::No);
    Operation::write(Write { target, path, writing, at, data, size, through, dont_cache: false, block: 1 })
}

fn wait_until_idle(ring: &Ring) {
    let mut state = ring.mailbox.state.lock();
    ring.mailbox.progress.wait_while(&mut state, |state| state.unfinished > 0);
}

/// Runs `work` on a new thread and panics if it hangs.
fn with_timeout(work: impl FnOnce() + Send + 'static) {
    let (done, ended) = mpsc::channel();
    let worker = thread::spawn(move || {
        work();
        done.send(()).unwrap();
    });
    if ended.recv_timeout(Duration::from_secs(60)) == Err(mpsc::RecvTimeoutError::Timeout) {
        panic!("timed out");
    }
    worker.join().unwrap();
}

#[test]
fn writes_complete_once_despite_transient_kernel_errors() {
    const WRITES: usize = 2500;
    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    with_timeout(move || {
        let ring = Arc::new(ring);
        *ring.mailbox.injected.lock() = InjectedErrors {
            refusal: Some(|call| match call % 21 {
                0 | 3 => Some(Errno::BUSY),
                7 | 8 => Some(Errno::AGAIN),
                13 => Some(Errno::INTR),
                _ => None,
            }),
            again: Some(|completion| match completion % 10 {
                0 => Some(Errno::AGAIN),
                5 => Some(Errno::INTR),
                _ => None,
            }),
            ..InjectedErrors::default()
        };
        thread::scope(|scope| {
            for writer in 0..4_u8 {
                let ring = &ring;
                scope.spawn(move || {
                    let file = Arc::new(tempfile::tempfile().unwrap());
                    let bytes = |index: usize| vec![writer ^ index as u8; 100];
                    let begin =
                        |index: usize| ring.queue(write(&file, index as u64 * 100, bytes(index).into()));
                    let tickets: Vec<Ticket> = (0..WRITES).map(begin).collect();
                    for ticket in tickets {
                        assert_eq!(ticket.wait().result.unwrap(), 100);
                    }
                    let mut seen = vec![0; WRITES * 100 + 1];
                    let count = std::os::unix::fs::FileExt::read_at(&*file, &mut seen, 0).unwrap();
                    assert_eq!(count, WRITES * 100);
                    assert_eq!(seen[..count], (0..WRITES).flat_map(bytes).collect::<Vec<u8>>());
                });
            }
        });
        wait_until_idle(&ring);
        assert_eq!(ring.capacity, 32, "four times the submissions");
        assert!(ring.mailbox.injected.lock().max_in_flight <= 32, "the completion queue can overflow");
    });
}

#[test]
fn a_refused_write_is_submitted_again() {
    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    with_timeout(move || {
        let ring = Arc::new(ring);
        ring.mailbox.injected.lock().refusal = Some(|call| (call <= 3).then_some(Errno::AGAIN));
        let file = Arc::new(tempfile::tempfile().unwrap());
        let mut ticket = ring.queue(write(&file, 0, Bytes::from_static(&[7; 1000])));
        let done = loop {
            match ticket.try_take() {
                Some(done) => break done,
                None => thread::yield_now(),
            }
        };
        assert_eq!(done.result.unwrap(), 1000);
    });
}

#[test]
fn a_dropped_read_keeps_its_buffer_until_completion() {
    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    with_timeout(move || {
        const LEN: usize = 3 << 20;
        let (ring, file) = (Arc::new(ring), Arc::new(tempfile::tempfile().unwrap()));
        std::os::unix::fs::FileExt::write_all_at(&*file, &[0xaa; 1000], 0).unwrap();
        drop(ring.queue(Operation::read(FileRead::new(file, Path::new("0.log").into(), 0, LEN, 1))));

        // The pool would hand out the read's buffer again if it had been released.
        let other = crate::custom::aligned_bytes(LEN, |buffer| buffer.fill(0x55));
        wait_until_idle(&ring);

        assert_eq!(other[..1000], [0x55; 1000]);
    });
}

#[test]
fn a_broken_ring_fails_each_operation() {
    // A broken ring leaks the files that the kernel may still use. LeakSanitizer accepts one that stays reachable.
    static FILE: std::sync::OnceLock<Arc<File>> = std::sync::OnceLock::new();

    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    with_timeout(move || {
        let ring = Arc::new(ring);
        let file = FILE.get_or_init(|| Arc::new(tempfile::tempfile().unwrap()));
        ring.mailbox.injected.lock().refusal = Some(|_| Some(Errno::PERM));

        for _ in 0..20 {
            let (file, path) = (Arc::clone(file), Path::new("0.log").into());
            let sync = FileSync { file, path, op: "fsync", metadata: true, account: None };
            let error = ring.queue(Operation::sync(sync)).wait().result.unwrap_err();
            assert_eq!((error.op(), error.verdict()), ("fsync", crate::Verdict::Damaged));
        }
    });
}

#[test]
fn a_dropped_ticket_keeps_its_buffer_alive_until_completion() {
    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    with_timeout(move || {
        let ring = Arc::new(ring);
        let file = tempfile::tempfile().unwrap();
        let other = file.try_clone().unwrap();
        // Every submission is refused, so the write stays queued.
        ring.mailbox.injected.lock().refusal = Some(|_| Some(Errno::AGAIN));
        let file = Arc::new(file);
        drop(ring.queue(write(&file, 0, Bytes::from(vec![0xaa; 1000]))));
        drop(file);
        assert_eq!((ring.mailbox.state.lock().unfinished, other.metadata().unwrap().len()), (1, 0));
        let filled: Vec<Vec<u8>> = (0..10_000).map(|_| vec![0x55; 1000]).collect();
        std::hint::black_box(&filled);
        ring.mailbox.injected.lock().refusal = None;
        wait_until_idle(&ring);
        let mut seen = vec![0; 2000];
        let count = std::os::unix::fs::FileExt::read_at(&other, &mut seen, 0).unwrap();
        assert_eq!(seen[..count], [0xaa; 1000]);
    });
}

#[test]
fn an_operation_without_a_kernel_worker_runs_as_a_system_call() {
    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    ring.mailbox.injected.lock().again = Some(|_| Some(Errno::CANCELED));
    let (file, path) = (Arc::new(tempfile::tempfile().unwrap()), Arc::<Path>::from(Path::new("0.log")));

    assert_eq!(ring.queue(write(&file, 0, Bytes::from_static(b"bytes"))).wait().result.unwrap(), 5);
    let read = FileRead::new(Arc::clone(&file), Arc::clone(&path), 0, 100, 1);
    assert_eq!(ring.start_read(read).wait().into_bytes().unwrap(), &b"bytes"[..]);
    let sync = FileSync { file, path, op: "fsync", metadata: true, account: None };
    ring.queue(Operation::sync(sync)).wait().result.unwrap();

    assert_eq!(ring.mailbox.injected.lock().completions, 1, "the ring pauses after a cancellation");
}

#[test]
fn a_blocked_destructor_delays_no_other_operation() {
    struct Buffer(mpsc::Sender<()>, mpsc::Receiver<()>);

    impl AsRef<[u8]> for Buffer {
        fn as_ref(&self) -> &[u8] {
            b"first"
        }
    }

    impl Drop for Buffer {
        fn drop(&mut self) {
            self.0.send(()).unwrap();
            self.1.recv().unwrap();
        }
    }

    let Ok(ring) = Ring::new(8, false) else {
        return crate::skip::skip("io_uring", "cannot create a ring");
    };
    with_timeout(move || {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let (entered, in_destructor) = mpsc::channel();
        let (release, released) = mpsc::channel();

        // The write cannot complete before its ticket is dropped.
        let paused = ring.mailbox.injected.lock();
        drop(ring.queue(write(&file, 0, Bytes::from_owner(Buffer(entered, released)))));
        drop(paused);
        in_destructor.recv().unwrap();

        let second = futures::executor::block_on(ring.queue(write(&file, 5, Bytes::from_static(b"second"))));
        assert_eq!(second.result.unwrap(), 6);
        release.send(()).unwrap();
    });
}
