//! Failures within a group of operations, and reads that wait for the device.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use kseg_io_backends::{
    Advice, Appender, Backend, Call, Loss, Op, OpenHow, PowerLoss, RawFile, Ticket, Verdict, Watched,
    appender, flush_all, write_all,
};

use crate::fixtures;

/// Returns appenders with durable names and three unsynced bytes each.
fn written(backend: &dyn Backend, count: usize) -> Vec<Arc<dyn Appender>> {
    let create = |index: usize| {
        let log = appender(backend.open(Path::new(&format!("/{index}.log")), OpenHow::CreateNew).unwrap(), 0)
            .unwrap();
        log.append(Bytes::from_static(b"abc").into()).unwrap();
        log
    };
    let logs = (0..count).map(create).collect();
    backend.names().sync_dir(Path::new("/")).unwrap();
    logs
}

#[test]
fn a_failed_sync_in_a_group_fences_only_its_own_file() {
    for nth in 1..=5 {
        let disk = PowerLoss::new();
        let logs = written(&disk, 5);
        disk.fail_sync(nth);

        let results = flush_all(&logs);

        let after = disk.after(Loss::Everything);
        assert_eq!(results.iter().filter(|result| result.is_err()).count(), 1);
        for (log, result) in logs.iter().zip(results) {
            let stored = after.names().read(&log.file().path(), 10).unwrap().unwrap();
            match result {
                Ok(durable) => assert_eq!((durable, &stored[..]), (3, &b"abc"[..])),
                Err(error) => {
                    assert_eq!((error.verdict(), error.path()), (Verdict::Damaged, &*log.file().path()));
                    assert_eq!(
                        (log.flush().unwrap_err().verdict(), log.marks().durable()),
                        (Verdict::Fenced, 0)
                    );
                }
            }
        }
    }
}

#[test]
fn a_panic_in_one_file_ends_the_syncs_of_the_earlier_ones() {
    let backend = Watched::new(Arc::new(PowerLoss::new()), |_, call, path| {
        assert!(call != Call::Flush || !path.ends_with("2.log"), "a broken backend");
    });
    let logs = written(&backend, 4);

    assert!(catch_unwind(AssertUnwindSafe(|| flush_all(&logs))).is_err());

    assert_eq!([0, 1].map(|index| logs[index].marks().durable()), [3, 3]);
    assert_eq!([0, 1, 3].map(|index| logs[index].flush().unwrap()), [3, 3, 3]);
    assert_eq!(logs[2].flush().unwrap_err().verdict(), Verdict::Fenced);
}

const BLOCKS: usize = 512;

/// Calls `test` with a file on each kind of engine. Each block is filled with its number, and none is cached.
fn with_uncached_file(test: impl Fn(&Arc<dyn RawFile>)) {
    for spec in ["std", "std+direct", "uring", "uring,entries=2", "uring+direct", "uring,inline=64k"] {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let file = backend.open(&dir.path().join("0.log"), OpenHow::CreateNew).unwrap();

        let contents: Vec<u8> = (0..BLOCKS).flat_map(|block| [block as u8; 4096]).collect();
        write_all(&*file, 0, Bytes::from(contents).into()).unwrap();
        for op in [Op::Flush { metadata: false }, Op::Advise { range: 0..1 << 30, how: Advice::DontNeed }] {
            file.submit(op).wait().result.unwrap();
        }
        test(&file);
    }
}

/// Starts reads of scattered blocks.
fn start_reads(file: &Arc<dyn RawFile>) -> Vec<(usize, Ticket)> {
    let blocks = (0..40).map(|index| index * 173 % BLOCKS);
    blocks.map(|block| (block, Arc::clone(file).start_read(block as u64 * 4096, 4096))).collect()
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

struct Broken;

impl Wake for Broken {
    fn wake(self: Arc<Self>) {
        panic!("a broken waker");
    }
}

#[test]
fn awaited_reads_complete_next_to_a_waker_that_panics() {
    with_uncached_file(|file| {
        let mut abandoned = Arc::clone(file).start_read(511 * 4096, 4096);
        // The first poll may only yield.
        if Pin::new(&mut abandoned).poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            drop(Pin::new(&mut abandoned).poll(&mut Context::from_waker(&Arc::new(Broken).into())));
        }

        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut reads = start_reads(file);
        while !reads.is_empty() {
            reads.retain_mut(|(block, ticket)| {
                match Pin::new(ticket).poll(&mut Context::from_waker(&waker)) {
                    Poll::Ready(done) => {
                        assert!(done.into_bytes().unwrap() == [*block as u8; 4096][..], "block {block}");
                        false
                    }
                    Poll::Pending => true,
                }
            });
            if !reads.is_empty() {
                thread::park();
            }
        }
    });
}

/// A waker that syncs a file, like one that drops the last handle of a store. It then reports its thread.
struct Syncs(Arc<dyn RawFile>, mpsc::Sender<ThreadId>);

impl Wake for Syncs {
    fn wake(self: Arc<Self>) {
        self.0.submit(Op::Flush { metadata: false }).wait().result.unwrap();
        self.1.send(thread::current().id()).unwrap();
    }
}

#[test]
fn a_waker_can_use_the_backend_and_runs_on_no_other_caller() {
    with_uncached_file(|file| {
        let (sender, woken) = mpsc::channel();
        let waker = Waker::from(Arc::new(Syncs(Arc::clone(file), sender)));
        let mut reads = start_reads(file);
        reads.retain_mut(|(_, read)| {
            Pin::new(read).poll(&mut Context::from_waker(Waker::noop())).is_pending()
        });
        reads.retain_mut(|(_, read)| Pin::new(read).poll(&mut Context::from_waker(&waker)).is_pending());

        // This thread stands for the leader of a commit. It may reap the reads while it waits for its sync.
        let other = thread::scope(|scope| {
            let syncs = scope.spawn(|| file.submit(Op::Flush { metadata: true }).wait().result.unwrap());
            syncs.thread().id()
        });

        for _ in &reads {
            assert_ne!(woken.recv_timeout(Duration::from_secs(60)).unwrap(), other);
        }
    });
}

#[test]
fn small_uncached_reads_are_exact_and_direct_ones_cache_nothing() {
    with_uncached_file(|file| {
        let end = BLOCKS * 4096;
        for (at, len) in [(4095, 2), (100 * 4096 + 1, 20_000), (end - 5, 100), (end + 5, 100)] {
            let read = Arc::clone(file).start_read(at as u64, len).wait().into_bytes().unwrap();

            let expected: Vec<_> = (at..end.min(at + len)).map(|position| (position / 4096) as u8).collect();
            assert!(read == expected, "{len} bytes at {at}");
        }

        assert_eq!(file.may_be_cached(0..end as u64), file.align().is_none());
    });
}

#[test]
fn reads_outlive_the_thread_that_started_them() {
    with_uncached_file(|file| {
        let reads = thread::scope(|scope| scope.spawn(|| start_reads(file)).join().unwrap());

        for (block, ticket) in reads {
            assert!(ticket.wait().into_bytes().unwrap() == [block as u8; 4096][..], "block {block}");
        }
    });
}
