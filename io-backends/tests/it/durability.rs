//! Durability handles and group commit.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use kseg_io_backends::custom::{Completer, Wrapper};
use kseg_io_backends::internal::WrappedFile;
use kseg_io_backends::{
    Appender, Backend, Call, Fault, Faulty, FileCaps, MemoryBackend, Metered, Moment, Op, OpenHow, RawFile,
    SyncHandle, Ticket, Verdict, Watched, appender,
};

use crate::fixtures;

fn on(backend: &dyn Backend, dir: &Path) -> Arc<dyn Appender> {
    backend.names().create_dir_all(dir).unwrap();
    appender(backend.open(&dir.join("0.log"), OpenHow::CreateNew).unwrap(), 0).unwrap()
}

fn append_durable(log: &Arc<dyn Appender>) -> SyncHandle {
    log.append_durable(Bytes::from_static(b"some bytes").into()).unwrap().1
}

/// Runs `work` on its own thread, with a timeout to detect hangs.
fn with_timeout(work: impl FnOnce() + Send + 'static) {
    let (done, ended) = mpsc::channel();
    let worker = thread::spawn(move || {
        work();
        done.send(()).unwrap();
    });
    assert_ne!(
        ended.recv_timeout(Duration::from_secs(60)),
        Err(mpsc::RecvTimeoutError::Timeout),
        "timed out"
    );
    worker.join().unwrap();
}

#[test]
fn one_sync_completes_all_earlier_handles() {
    let metered = Metered::new(Arc::new(MemoryBackend::new()));
    let log = on(&metered, Path::new("d"));
    let handles: Vec<SyncHandle> = (0..5).map(|_| append_durable(&log)).collect();
    assert!(handles.iter().all(|handle| handle.check().is_none()), "no caller has waited yet");
    assert_eq!(metered.calls(Call::Flush, "log").calls, 0);
    let last = append_durable(&log);
    assert_eq!(last.wait().unwrap(), 60);
    for handle in handles {
        assert_eq!(handle.check().unwrap().unwrap(), 60);
        assert_eq!(handle.wait().unwrap(), 60);
    }
    assert_eq!(metered.calls(Call::Flush, "log").calls, 1);
}

#[test]
fn handles_support_wait_check_and_await_on_every_backend() {
    fixtures::with_each(|spec, backend, dir| {
        let log = on(&*backend, dir);
        assert_eq!(append_durable(&log).wait().unwrap(), 10, "{spec}");
        assert_eq!(block_on(append_durable(&log)).unwrap(), 20, "{spec}");
        let pending = append_durable(&log);
        drop(append_durable(&log));
        assert_eq!(log.flush().unwrap(), 40);
        assert_eq!(pending.check().unwrap().unwrap(), 40);
        assert_eq!(log.marks().durable(), 40);
        // Bytes that are already durable need no flush.
        assert_eq!(Arc::clone(&log).durability(5).check().unwrap().unwrap(), 40);
    });
}

#[test]
fn concurrent_handles_complete_only_after_their_sync() {
    fixtures::with_each(|spec, backend, dir| {
        let log = on(&*backend, dir);
        let completed = AtomicUsize::new(0);
        thread::scope(|scope| {
            for number in 0..8 {
                let (log, completed) = (&log, &completed);
                scope.spawn(move || {
                    for round in 0..6 {
                        let (range, handle) =
                            log.append_durable(Bytes::from(vec![number; 777]).into()).unwrap();
                        let durable = if (u32::from(number) + round) % 3 == 0 {
                            block_on(handle).unwrap()
                        } else {
                            handle.wait().unwrap()
                        };
                        assert!(range.end <= durable && durable <= log.marks().stable(), "{spec}");
                        completed.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        assert_eq!(completed.into_inner(), 48);
        assert_eq!(log.flush().unwrap(), 48 * 777);
    });
}

#[test]
fn a_failed_sync_fails_every_handle_and_is_not_retried() {
    fixtures::with_each(|spec, backend, dir| {
        let reached = Arc::new(Metered::new(backend));
        let faulty = Faulty::new(Arc::clone(&reached) as Arc<dyn Backend>);
        let log = on(&faulty, dir);
        let before = append_durable(&log);
        log.flush().unwrap();
        faulty.inject(Fault::on(Call::Flush).error(Fault::EIO));
        faulty.inject(Fault::on(Call::Write).error(Fault::EIO));
        // With asynchronous or synchronously durable writes, the write fails instead of the sync.
        let Ok((_, first)) = log.append_durable(Bytes::from_static(b"some bytes").into()) else {
            assert!(log.marks().fenced(), "{spec}");
            assert_eq!(before.wait().unwrap(), 10);
            return;
        };
        let second = Arc::clone(&log).durability(log.marks().accepted());
        let error = block_on(first).unwrap_err();
        assert!(matches!(error.verdict(), Verdict::Damaged | Verdict::Fenced), "{spec}: {error}");
        assert_eq!(second.wait().unwrap_err().verdict(), Verdict::Fenced);
        assert_eq!(before.wait().unwrap(), 10, "durable bytes stay durable");
        reached.reset();
        assert_eq!(log.flush().unwrap_err().verdict(), Verdict::Fenced);
        assert_eq!(reached.calls(Call::Flush, "log").calls, 0);
        assert_eq!(log.marks().durable(), 10);
    });
}

#[test]
fn a_truncation_interrupts_pending_handles() {
    let log = on(&MemoryBackend::new(), Path::new("d"));
    let early = append_durable(&log);
    log.flush().unwrap();
    assert_eq!(early.check().unwrap().unwrap(), 10);
    let cut = append_durable(&log);
    log.truncate(15).unwrap();
    // The old handle does not cover new bytes at the same positions.
    let again = append_durable(&log);
    assert_eq!(again.wait().unwrap(), 25);
    assert_eq!(cut.wait().unwrap_err().kind(), std::io::ErrorKind::Interrupted);
}

#[test]
fn a_full_disk_fails_waiters_without_fencing() {
    fixtures::with_each(|spec, backend, dir| {
        // With synchronous writes, the append itself reports a full disk.
        let later = spec.contains("direct") || spec.contains("uring");
        let faulty = Arc::new(Faulty::new(backend));
        let log = on(&*faulty, &dir.join("d"));
        log.append(Bytes::from(vec![1; 5000]).into()).unwrap();
        assert_eq!(log.flush().unwrap(), 5000, "{spec}");
        faulty.inject(Fault::on(Call::Write).error(Fault::ENOSPC).always());
        let pending = log.append_durable(Bytes::from(vec![2; 5000]).into());
        if !later {
            assert_eq!(pending.unwrap_err().verdict(), Verdict::NoSpace, "{spec}");
        } else if let Ok((range, handle)) = pending {
            assert_eq!(range, 5000..10_000, "{spec}");
            // One blocking waiter and one async waiter.
            let other = Arc::clone(&log).durability(10_000);
            assert_eq!(handle.wait().unwrap_err().verdict(), Verdict::NoSpace, "{spec}");
            assert_eq!(block_on(other).unwrap_err().verdict(), Verdict::NoSpace, "{spec}");
            // New appends are rejected. Accepted bytes remain readable.
            let refused = log.append(Bytes::from(vec![3; 5000]).into()).unwrap_err();
            assert_eq!(refused.verdict(), Verdict::NoSpace, "{spec}: {refused}");
            let mut seen = vec![0; 20_000];
            assert_eq!(log.read_at(&mut seen, 0).unwrap(), 10_000, "{spec}");
            assert!(seen[..5000] == [1; 5000] && seen[5000..10_000] == [2; 5000], "{spec}");
        }
        assert!(!log.marks().fenced(), "{spec}");
        assert_eq!(log.marks().durable(), 5000, "{spec}");
        faulty.clear();
        let (range, handle) = log.append_durable(Bytes::from(vec![4; 5000]).into()).unwrap();
        assert_eq!(block_on(handle).unwrap(), range.end, "{spec}");
        log.seal().unwrap();
        let seen = std::fs::read(dir.join("d/0.log")).unwrap();
        assert_eq!(seen.len() as u64, range.end, "{spec}");
        assert!(seen[..5000] == [1; 5000] && seen[range.start as usize..] == [4; 5000], "{spec}");
    });
}

#[test]
fn a_handle_beyond_the_accepted_bytes_is_rejected() {
    fixtures::with_each(|_, backend, dir| {
        let log = on(&*backend, dir);
        drop(append_durable(&log));
        with_timeout(move || {
            let beyond = || Arc::clone(&log).durability(11);
            assert_eq!(beyond().check().unwrap().unwrap_err().verdict(), Verdict::Misuse);
            assert_eq!(block_on(beyond()).unwrap_err().verdict(), Verdict::Misuse);
            let error = beyond().wait().unwrap_err();
            assert_eq!((error.verdict(), error.size()), (Verdict::Misuse, Some(11)), "{error}");
            assert_eq!(Arc::clone(&log).durability(10).wait().unwrap(), 10);
        });
    });
}

/// A waker that immediately requests the next bytes, so its log always has a waiter.
struct Chain {
    log: Arc<dyn Appender>,
    next: Mutex<Option<SyncHandle>>,
    ended: Arc<AtomicBool>,
}

impl Chain {
    fn begin(log: Arc<dyn Appender>, ended: &Arc<AtomicBool>) -> Arc<Self> {
        let chain = Arc::new(Chain { log, next: Mutex::new(None), ended: Arc::clone(ended) });
        Arc::clone(&chain).wake();
        chain
    }
}

impl Wake for Chain {
    fn wake(self: Arc<Self>) {
        if !self.ended.load(Ordering::SeqCst) {
            let mut next = append_durable(&self.log);
            let waker = Waker::from(Arc::clone(&self));
            assert!(Pin::new(&mut next).poll(&mut Context::from_waker(&waker)).is_pending());
            *self.next.lock().unwrap() = Some(next);
        }
    }
}

#[test]
fn busy_files_do_not_starve_an_awaited_handle() {
    with_timeout(|| {
        let backend = MemoryBackend::new();
        let ended = Arc::new(AtomicBool::new(false));
        let on = |number: usize| on(&backend, Path::new(&format!("d{number}")));
        let chains: Vec<Arc<Chain>> = (0..8).map(|number| Chain::begin(on(number), &ended)).collect();
        let log = on(8);
        for round in 1..=20 {
            assert_eq!(block_on(append_durable(&log)).unwrap(), 10 * round);
        }
        ended.store(true, Ordering::SeqCst);
        drop(chains);
    });
}

#[test]
fn preallocation_proceeds_while_background_threads_are_busy() {
    let zeroes = |spec: &str| spec.contains("zeroed");
    fixtures::with_each_of(zeroes, |spec, backend, dir| {
        // More syncs than threads, all blocked until the end of the test.
        let gate = Arc::new(Barrier::new(2));
        let held = Arc::new(Mutex::new(()));
        let stuck = {
            let held = Arc::clone(&held);
            Watched::new(Arc::new(MemoryBackend::new()), move |moment, call, _| {
                if (moment, call) == (Moment::Before, Call::Flush) {
                    drop(held.lock().unwrap());
                }
            })
        };
        let holder = {
            let (gate, held) = (Arc::clone(&gate), Arc::clone(&held));
            thread::spawn(move || {
                let _held = held.lock().unwrap();
                gate.wait();
                gate.wait();
            })
        };
        gate.wait();
        let mut waiting: Vec<SyncHandle> =
            (0..6).map(|number| append_durable(&on(&stuck, Path::new(&format!("d{number}"))))).collect();
        for handle in &mut waiting {
            assert!(Pin::new(handle).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        let dir = dir.to_path_buf();
        let (done, ended) = mpsc::channel();
        let worker = thread::spawn(move || {
            let log = on(&*backend, &dir);
            for _ in 0..200 {
                log.append(Bytes::from(vec![1; 10_000]).into()).unwrap();
            }
            log.seal().unwrap();
            done.send(()).unwrap();
        });
        let finished = ended.recv_timeout(Duration::from_secs(60));
        gate.wait();
        holder.join().unwrap();
        assert_eq!(finished, Ok(()), "{spec} hangs");
        worker.join().unwrap();
    });
}

/// A file that completes writes in reverse order once `DEPTH` of them are in flight.
#[derive(Debug)]
struct Batching {
    in_flight: Mutex<Vec<(Op, Completer)>>,
}

const DEPTH: u32 = 4;
const CHUNK: u32 = 4096;

impl Wrapper for Batching {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        let mut caps = file.caps();
        (caps.parallel_append, caps.plan.depth, caps.plan.chunk) = (true, DEPTH, CHUNK);
        caps
    }

    fn submit(&self, file: &dyn RawFile, op: Op, _: impl Fn(Op) -> Ticket) -> Ticket {
        if !matches!(op, Op::Write { .. }) {
            return file.submit(op);
        }
        let (completer, ticket) = Ticket::pending();
        let mut in_flight = self.in_flight.lock().unwrap();
        in_flight.push((op, completer));
        assert!(in_flight.len() <= DEPTH as usize);
        if in_flight.len() == DEPTH as usize {
            for (op, completer) in in_flight.drain(..).rev() {
                completer.complete(file.submit(op).wait());
            }
        }
        ticket
    }
}

#[test]
fn writes_fill_the_queue_depth_and_complete_in_any_order() {
    with_timeout(|| {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        let log =
            appender(Arc::new(WrappedFile::new(file, Batching { in_flight: Mutex::default() })), 0).unwrap();
        let all: Vec<u8> = (0..3 * DEPTH * CHUNK).map(|place| (place * 31 % 251) as u8).collect();
        for part in all.chunks(CHUNK as usize) {
            log.append(Bytes::copy_from_slice(part).into()).unwrap();
        }
        assert_eq!(log.flush().unwrap(), all.len() as u64);
        let mut read = vec![0; all.len()];
        assert_eq!(log.file().read_at(&mut read, 0).unwrap(), all.len());
        assert_eq!(read, all);
    });
}
