//! Loom models of the backends. Run with `RUSTFLAGS="--cfg loom"`.
//!
//! Each model lists its expected outcomes, so that it cannot pass without its threads interleaving.
#![cfg(loom)]

#[path = "loom/cache.rs"]
mod cache;
#[path = "loom/environment.rs"]
mod environment;
#[path = "loom/hand_offs.rs"]
mod hand_offs;
#[path = "loom/jobs.rs"]
mod jobs;
#[path = "loom/pool.rs"]
mod pool;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kseg_io_backends::custom::{SlotTable, Space, Wrapper};
use kseg_io_backends::internal::WrappedFile;
use kseg_io_backends::{
    Align, Appender, Backend, Done, FileCaps, IoError, MapAccess, MappedRegion, MemoryBackend, Op, OpenHow,
    Overlay, RawFile, Through, Ticket, appender, flush_all,
};
use loom::future::block_on;
use loom::thread;

use self::cache::{contents, is_cached, replace_end, two_logs};

fn log() -> Arc<dyn Appender> {
    let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
    appender(file, 0).unwrap()
}

fn append(log: &dyn Appender, bytes: &'static [u8]) {
    log.append(Bytes::from_static(bytes).into()).unwrap();
}

/// Runs a model and checks that its interleavings produce exactly these outcomes.
fn model<T: Ord + Debug + Send + 'static>(outcomes: impl IntoIterator<Item = T>, run: fn() -> T) {
    let met = Arc::new(Mutex::new(BTreeSet::new()));
    let all = Arc::clone(&met);
    loom::model(move || {
        let outcome = run();
        all.lock().unwrap().insert(outcome);
    });
    assert_eq!(*met.lock().unwrap(), outcomes.into_iter().collect());
}

/// Reads concurrently with two appends. Returns the accepted mark before the read and the number of bytes
/// read. The mark may advance in between, but each append becomes visible atomically.
fn read_during_appends(log: &Arc<dyn Appender>) -> (u64, usize) {
    let writer = {
        let log = Arc::clone(log);
        thread::spawn(move || {
            append(&*log, b"abc");
            append(&*log, b"defgh");
        })
    };
    let accepted = log.marks().accepted();
    let mut bytes = [0; 16];
    let count = log.read_at(&mut bytes, 0).unwrap();
    assert_eq!(bytes[..count], b"abcdefgh"[..count]);
    writer.join().unwrap();
    assert_eq!(log.marks().accepted(), 8);
    (accepted, count)
}

/// The possible results of [`read_during_appends`].
const READ_OUTCOMES: [(u64, usize); 6] = [(0, 0), (0, 3), (0, 8), (3, 3), (3, 8), (8, 8)];

/// Reads return every byte below the accepted mark and none after it.
#[test]
fn reader_never_sees_past_accepted() {
    model(READ_OUTCOMES, || read_during_appends(&log()));
}

/// A file that records its length at the start of each sync and can inject sync failures.
#[derive(Debug)]
struct Watched {
    synced: Mutex<u64>,
    syncs: Mutex<usize>,
    fails: bool,
}

impl Watched {
    fn new(fails: bool) -> Arc<WrappedFile<Self>> {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        Arc::new(WrappedFile::new(file, Watched { synced: Mutex::new(0), syncs: Mutex::new(0), fails }))
    }

    fn syncs(&self) -> usize {
        *self.syncs.lock().unwrap()
    }

    fn synced(&self) -> u64 {
        *self.synced.lock().unwrap()
    }
}

impl Wrapper for Watched {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn submit(&self, file: &dyn RawFile, op: Op, _: impl Fn(Op) -> Ticket) -> Ticket {
        if let Op::Flush { .. } = op {
            *self.syncs.lock().unwrap() += 1;
            if self.fails {
                let error = std::io::Error::from_raw_os_error(5);
                return Ticket::ready(Done::new(Err(IoError::new("fdatasync", file.path(), error))));
            }
            let len = file.len().unwrap();
            thread::yield_now();
            *self.synced.lock().unwrap() = len;
        }
        file.submit(op)
    }
}

/// A sync covers the bytes that were stable when it started, and no concurrent appends.
#[test]
fn a_sync_covers_only_bytes_that_were_stable_at_its_start() {
    // Outcome: (initial stable mark, file length at the start of the sync, reported durable mark).
    model([(3, 3, 3), (3, 5, 3), (3, 5, 5), (5, 5, 5)], || {
        let file = Watched::new(false);
        let log = appender(Arc::clone(&file) as Arc<dyn RawFile>, 0).unwrap();
        append(&*log, b"abc");
        let writer = {
            let log = Arc::clone(&log);
            thread::spawn(move || append(&*log, b"de"))
        };
        let stable = log.marks().stable();
        let durable = log.flush().unwrap();
        assert_eq!(log.marks().durable(), durable);
        let synced = file.wrapper().synced();
        assert!(stable <= durable && durable <= synced);
        writer.join().unwrap();
        assert_eq!(log.flush().unwrap(), 5);
        (stable, synced, durable)
    });
}

/// A flush covers all stable bytes, including those the writer has only just published.
#[test]
fn a_flush_covers_all_stable_bytes() {
    model([(1, 1), (1, 2), (2, 2)], || {
        let log = log();
        append(&*log, b"a");
        assert_eq!(log.flush().unwrap(), 1);
        let writer = thread::spawn({
            let log = Arc::clone(&log);
            move || append(&*log, b"b")
        });
        let stable = log.marks().stable();
        let durable = log.flush().unwrap();
        assert!(durable >= stable, "{stable} was stable, {durable} is flushed");
        writer.join().unwrap();
        (stable, durable)
    });
}

/// Each of two writers is acknowledged by a sync that started after its write. They may share one sync.
#[test]
fn group_commit_acknowledges_nothing_before_its_sync() {
    // How many syncs it took.
    model([1, 2], || {
        let file = Watched::new(false);
        let log = appender(Arc::clone(&file) as Arc<dyn RawFile>, 0).unwrap();
        let write = |log: &Arc<dyn Appender>, file: &WrappedFile<Watched>| {
            let (range, durability) = log.append_durable(Bytes::from_static(b"abc").into()).unwrap();
            let durable = durability.wait().unwrap();
            assert!(range.end <= durable && durable <= file.wrapper().synced());
        };
        let other = {
            let (log, file) = (Arc::clone(&log), Arc::clone(&file));
            thread::spawn(move || write(&log, &file))
        };
        write(&log, &file);
        other.join().unwrap();
        assert_eq!(log.marks().durable(), 6);
        file.wrapper().syncs()
    });
}

/// Two threads flush the same files in opposite orders. Neither waits while it leads a sync, and both see them durable.
#[test]
fn groups_in_opposite_orders_do_not_wait_for_each_other() {
    model([[1, 1]], || {
        let files = [Watched::new(false), Watched::new(false)];
        let logs = files.clone().map(|file| appender(file, 0).unwrap());
        logs.iter().for_each(|log| append(&**log, b"abc"));
        let flush = |logs: &[Arc<dyn Appender>], files: &[Arc<WrappedFile<Watched>>]| {
            assert!(flush_all(logs).into_iter().all(|durable| durable.unwrap() == 3));
            assert!(files.iter().all(|file| file.wrapper().synced() == 3));
        };

        let (reversed, same_files) = ([Arc::clone(&logs[1]), Arc::clone(&logs[0])], files.clone());
        let other =
            thread::Builder::new().stack_size(1 << 17).spawn(move || flush(&reversed, &same_files)).unwrap();
        flush(&logs, &files);
        other.join().unwrap();
        files.map(|file| file.wrapper().syncs())
    });
}

/// A failed sync in a group reaches another thread that waits for that file, and leaves the other file durable.
#[test]
fn a_failed_sync_in_a_group_reaches_its_other_waiter() {
    model([[1, 1]], || {
        let files = [Watched::new(true), Watched::new(false)];
        let logs = files.clone().map(|file| appender(file, 0).unwrap());
        logs.iter().for_each(|log| append(&**log, b"abc"));

        let handle = Arc::clone(&logs[0]).durability(3);
        let other = thread::spawn(move || assert!(handle.wait().is_err()));
        let results: Vec<_> = flush_all(&logs).into_iter().map(Result::ok).collect();
        assert_eq!(results, [None, Some(3)]);
        other.join().unwrap();
        files.map(|file| file.wrapper().syncs())
    });
}

/// A blocked thread and an awaiting task are both woken, regardless of which thread syncs.
#[test]
fn group_commit_wakes_blocking_and_async_waiters() {
    model([1, 2], || {
        let file = Watched::new(false);
        let log = appender(Arc::clone(&file) as Arc<dyn RawFile>, 0).unwrap();
        let (_, awaited) = log.append_durable(Bytes::from_static(b"abc").into()).unwrap();
        let other = {
            let log = Arc::clone(&log);
            thread::spawn(move || {
                let (_, durability) = log.append_durable(Bytes::from_static(b"de").into()).unwrap();
                assert_eq!(durability.wait().unwrap(), 5);
            })
        };
        assert!(block_on(awaited).unwrap() >= 3);
        other.join().unwrap();
        file.wrapper().syncs()
    });
}

/// A background thread flushes for a handle that is only awaited.
#[test]
fn a_handle_that_is_only_awaited_is_served() {
    model([1], || {
        let file = Watched::new(false);
        let log = appender(Arc::clone(&file) as Arc<dyn RawFile>, 0).unwrap();
        let (_, durability) = log.append_durable(Bytes::from_static(b"abc").into()).unwrap();
        assert_eq!(block_on(durability).unwrap(), 3);
        file.wrapper().syncs()
    });
}

/// A failed sync is not retried, and every waiter receives the error.
#[test]
fn a_failed_sync_fails_every_waiter() {
    // Whether the other one could still append.
    model([false, true], || {
        let file = Watched::new(true);
        let log = appender(Arc::clone(&file) as Arc<dyn RawFile>, 0).unwrap();
        let (_, awaited) = log.append_durable(Bytes::from_static(b"abc").into()).unwrap();
        let other = {
            let log = Arc::clone(&log);
            thread::spawn(move || match log.append_durable(Bytes::from_static(b"de").into()) {
                Ok((_, durability)) => {
                    durability.wait().unwrap_err();
                    true
                }
                Err(_) => false,
            })
        };
        block_on(awaited).unwrap_err();
        let appended = other.join().unwrap();
        assert!(log.marks().fenced() && log.flush().is_err());
        assert_eq!((log.marks().durable(), file.wrapper().syncs()), (0, 1));
        appended
    });
}

/// A file with aligned writes that complete in any order on separate threads. With `unaligned`, flushes may
/// issue an unaligned write if no other write is in flight.
#[derive(Debug)]
struct Late {
    file: Arc<dyn RawFile>,
    unaligned: bool,
    /// The number of writes in flight, and whether one is unaligned. Deliberately not tracked by loom.
    in_flight: Arc<std::sync::Mutex<(u32, bool)>>,
}

/// The write alignment.
const BLOCK: u32 = 4;

impl Late {
    fn appender() -> (Arc<dyn RawFile>, Arc<dyn Appender>) {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        Self::of(file, false)
    }

    fn unaligned() -> (Arc<dyn RawFile>, Arc<dyn Appender>) {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        Self::of(file, true)
    }

    fn of(file: Arc<dyn RawFile>, unaligned: bool) -> (Arc<dyn RawFile>, Arc<dyn Appender>) {
        let late = Late { file: Arc::clone(&file), unaligned, in_flight: Arc::default() };
        let late = WrappedFile::new(Arc::clone(&file), late);
        (file, appender(Arc::new(late), 0).unwrap())
    }
}

impl Wrapper for Late {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn align(&self, _: &dyn RawFile) -> Align {
        let block = BLOCK.try_into().unwrap();
        Align::new(block, block, block)
    }

    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        let mut caps = file.caps();
        caps.parallel_append = true;
        caps.plan.depth = 2;
        caps.plan.chunk = BLOCK;
        caps.plan.unaligned = if self.unaligned { BLOCK } else { 0 };
        caps
    }

    fn submit(&self, file: &dyn RawFile, op: Op, _: impl Fn(Op) -> Ticket) -> Ticket {
        match &op {
            Op::Write { at, data, .. } => {
                let unit = u64::from(BLOCK);
                let aligned = at.is_multiple_of(unit) && data.len().is_multiple_of(unit);
                assert!(aligned || self.unaligned);
                {
                    let mut in_flight = self.in_flight.lock().unwrap();
                    assert!(
                        in_flight.0 == 0 || aligned && !in_flight.1,
                        "an unaligned write overlaps another write"
                    );
                    *in_flight = (in_flight.0 + 1, !aligned);
                }
                let (completer, ticket) = Ticket::pending();
                let (file, in_flight) = (Arc::clone(&self.file), Arc::clone(&self.in_flight));
                thread::spawn(move || {
                    let done = file.submit(op).wait();
                    in_flight.lock().unwrap().0 -= 1;
                    completer.complete(done);
                });
                ticket
            }
            _ => file.submit(op),
        }
    }
}

/// Accepted bytes are always readable, from the tail, an in-flight write or the file. Stable bytes are in the
/// file regardless of completion order.
#[test]
fn accepted_bytes_are_readable_while_writes_are_reordered() {
    // Outcome: (accepted mark before the read, bytes read).
    model([(0, 0), (0, 5), (0, 9), (5, 5), (5, 9), (9, 9)], || {
        let (file, log) = Late::appender();
        let writer = {
            let log = Arc::clone(&log);
            thread::spawn(move || {
                append(&*log, b"abcde");
                append(&*log, b"fghi");
            })
        };
        let (stable, accepted) = (log.marks().stable(), log.marks().accepted());
        assert!(stable <= accepted);
        let mut bytes = [0; 16];
        assert!(file.read_at(&mut bytes, 0).unwrap() as u64 >= stable);
        assert_eq!(bytes[..stable as usize], b"abcdefghi"[..stable as usize]);
        let count = log.read_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes[..count], b"abcdefghi"[..count]);
        writer.join().unwrap();
        assert_eq!(log.flush().unwrap(), 9);
        (accepted, count)
    });
}

/// A flush concurrent with an append waits for the writes it covers. Only stable bytes become durable.
#[test]
fn a_flush_waits_for_the_writes_it_covers() {
    model([5, 7], || {
        let (file, log) = Late::appender();
        append(&*log, b"abcde");
        let writer = {
            let log = Arc::clone(&log);
            thread::spawn(move || append(&*log, b"fg"))
        };
        let durable = log.flush().unwrap();
        let mut bytes = [0; 16];
        assert!(file.read_at(&mut bytes, 0).unwrap() as u64 >= durable);
        assert_eq!(bytes[..durable as usize], b"abcdefg"[..durable as usize]);
        assert!(log.marks().stable() >= durable);
        writer.join().unwrap();
        durable
    });
}

/// An unpadded write of the final partial block runs exclusively. Concurrent appends are written after it.
#[test]
fn an_unaligned_write_runs_exclusively() {
    model([3, 5], || {
        let (file, log) = Late::unaligned();
        append(&*log, b"abc");
        let writer = {
            let log = Arc::clone(&log);
            thread::spawn(move || append(&*log, b"de"))
        };
        let durable = log.flush().unwrap();
        assert!(log.marks().stable() >= durable);
        writer.join().unwrap();
        let mut bytes = [0; 16];
        let count = file.read_at(&mut bytes, 0).unwrap();
        assert!(count as u64 >= durable && bytes[..count] == b"abcde"[..count]);
        durable
    });
}

/// A file that allows concurrent writes and completes them immediately.
#[derive(Debug)]
struct AtOnce;

impl Wrapper for AtOnce {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        let mut caps = file.caps();
        caps.parallel_append = true;
        caps.plan.at_once = 16;
        caps
    }
}

/// A write that completes immediately bypasses the tail and is readable as soon as it is accepted.
#[test]
fn a_write_that_bypasses_the_tail_is_readable() {
    model(READ_OUTCOMES, || {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        let log = appender(Arc::new(WrappedFile::new(file, AtOnce)), 0).unwrap();
        let found = read_during_appends(&log);
        assert_eq!((log.marks().stable(), log.flush().unwrap()), (8, 8));
        found
    });
}

/// Appends buffered between flushes are readable, and the flush that covers them writes them.
#[test]
fn buffered_appends_are_readable_and_written_by_the_flush() {
    // Outcome: (durable mark, bytes read earlier).
    model([(2, 2), (4, 2), (4, 4)], || {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        let log = appender(Arc::new(WrappedFile::new(Arc::clone(&file), AtOnce)), 0).unwrap();
        append(&*log, b"a");
        append(&*log, b"b");
        log.flush().unwrap();
        let writer = {
            let log = Arc::clone(&log);
            thread::spawn(move || append(&*log, b"cd"))
        };
        let mut bytes = [0; 16];
        let read = log.read_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes[..read], b"abcd"[..read]);
        let durable = log.flush().unwrap();
        let count = file.read_at(&mut bytes, 0).unwrap();
        assert!(count as u64 >= durable && bytes[..count] == b"abcd"[..count]);
        writer.join().unwrap();
        (durable, read)
    });
}

/// An operation's resources are freed only by its own completion. A duplicate completion does not affect the
/// next operation in the same slot.
#[test]
fn a_slot_is_freed_only_by_its_own_completion() {
    struct Buffer(Arc<loom::sync::atomic::AtomicBool>);

    impl Drop for Buffer {
        fn drop(&mut self) {
            self.0.store(true, loom::sync::atomic::Ordering::Relaxed);
        }
    }

    // Whether there was room for the second operation at once.
    model([false, true], || {
        let freed = || Arc::new(loom::sync::atomic::AtomicBool::new(false));
        let is = |freed: &loom::sync::atomic::AtomicBool| freed.load(loom::sync::atomic::Ordering::Relaxed);
        let (first_freed, second_freed) = (freed(), freed());
        let table = Arc::new(SlotTable::new(1));
        let first = table.insert(Buffer(Arc::clone(&first_freed))).ok().unwrap();
        let kernel = {
            let (table, first_freed) = (Arc::clone(&table), Arc::clone(&first_freed));
            thread::spawn(move || {
                assert!(!is(&first_freed), "freed while the kernel uses it");
                drop(table.complete(first).unwrap());
                assert!(table.complete(first).is_none(), "it completes once");
            })
        };
        let room = table.insert(Buffer(Arc::clone(&second_freed)));
        let at_once = room.is_ok();
        kernel.join().unwrap();
        assert!(is(&first_freed));
        if let Ok(second) = room {
            assert!(!is(&second_freed) && table.complete(first).is_none());
            drop(table.complete(second).unwrap());
            assert!(is(&second_freed));
        }
        assert!(table.drain().is_empty());
        at_once
    });
}

/// A read concurrent with a truncation returns a prefix of the old bytes and never fails.
#[test]
fn a_truncation_does_not_fail_a_reader() {
    model([3, 8], || {
        let log = log();
        append(&*log, b"abcdefgh");
        let truncator = {
            let log = Arc::clone(&log);
            thread::spawn(move || log.truncate(3).unwrap())
        };
        let mut bytes = [0; 16];
        let count = log.read_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes[..count], b"abcdefgh"[..count]);
        truncator.join().unwrap();
        assert_eq!(log.marks().accepted(), 3);
        count
    });
}

/// An append's handle reports a later truncation, never the durability of replacement bytes.
#[test]
fn a_handle_is_not_completed_by_replacement_bytes() {
    // Outcome: (truncated after the append, truncation reported). An earlier truncation may be reported too.
    model([(false, false), (false, true), (true, true)], || {
        let log = log();
        append(&*log, b"abc");
        let truncator = {
            let log = Arc::clone(&log);
            thread::spawn(move || log.truncate(0).unwrap())
        };
        let (range, handle) = log.append_durable(Bytes::from_static(b"de").into()).unwrap();
        truncator.join().unwrap();
        append(&*log, b"fghij");
        log.flush().unwrap();
        let interrupted = handle.wait().is_err_and(|error| error.kind() == std::io::ErrorKind::Interrupted);
        (range.start == 3, interrupted)
    });
}

/// A file that uses zero-filled preallocation and records the requested ranges.
#[derive(Debug)]
struct ZerosAhead(Mutex<Vec<std::ops::Range<u64>>>);

impl Wrapper for ZerosAhead {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        let mut caps = file.caps();
        caps.plan.space = Space::Zeroed(8);
        caps
    }

    fn submit(&self, file: &dyn RawFile, op: Op, _: impl Fn(Op) -> Ticket) -> Ticket {
        if let Op::Reserve { range, .. } = &op {
            self.0.lock().unwrap().push(range.clone());
        }
        file.submit(op)
    }
}

/// Preallocation runs once, in the background or in the append that needs the space first. It never
/// overwrites appended data.
#[test]
fn preallocation_runs_once_and_never_overwrites_data() {
    // Outcome: the zeroed ranges, excluding those of the first append.
    model([vec![14..22], vec![14..26]].map(|ranges| format!("{ranges:?}")), || {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        let zeros = Arc::new(WrappedFile::new(file, ZerosAhead(Mutex::default())));
        let log = appender(Arc::clone(&zeros) as Arc<dyn RawFile>, 0).unwrap();
        for bytes in [b"abcdef", b"ghijkl", b"mnopqr"] {
            append(&*log, bytes);
        }
        let mut bytes = [0; 32];
        assert_eq!(log.read_at(&mut bytes, 0).unwrap(), 18);
        assert_eq!(bytes[..18], *b"abcdefghijklmnopqr");
        assert_eq!((log.seal().unwrap(), log.file().len().unwrap()), (18, 18));
        let ranges = zeros.wrapper().0.lock().unwrap();
        assert_eq!(ranges[0], 0..14);
        format!("{:?}", &ranges[1..2])
    });
}

/// A read concurrent with a truncation and an append returns old or new data, never preallocated zeros.
#[test]
fn a_read_during_truncate_and_append_sees_old_or_new_data() {
    model(["abcdefgh", "abc", "abcx"].map(String::from), || {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        let log = appender(Arc::new(WrappedFile::new(file, ZerosAhead(Mutex::default()))), 0).unwrap();
        append(&*log, b"abcdefgh");
        let writer = {
            let log = Arc::clone(&log);
            thread::spawn(move || {
                log.truncate(3).unwrap();
                append(&*log, b"x");
            })
        };
        let mut bytes = [0; 16];
        let count = log.read_at(&mut bytes, 0).unwrap();
        writer.join().unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    });
}

/// A file whose truncation zeroes bytes before removing them, as the kernel does within a page.
#[derive(Debug)]
struct ZeroedFirst;

impl Wrapper for ZeroedFirst {
    const CHANGES_BYTES: bool = false;
    const IS_REPEATABLE: bool = true;

    fn submit(&self, file: &dyn RawFile, op: Op, _: impl Fn(Op) -> Ticket) -> Ticket {
        if let Op::SetLen { len } = op {
            let data = Bytes::from_static(&[0; 2]).into();
            file.submit(Op::Write { at: len, data, through: Through::No }).wait().result.unwrap();
        }
        file.submit(op)
    }
}

/// A read never returns the transient zeros of a concurrent truncation.
#[test]
fn a_read_during_a_truncation_returns_no_zeros() {
    model(["abcde", "abc"].map(String::from), || {
        let file = MemoryBackend::new().open(Path::new("0.log"), OpenHow::Create).unwrap();
        let log = appender(Arc::new(WrappedFile::new(file, ZeroedFirst)), 0).unwrap();
        append(&*log, b"abcde");
        let truncator = {
            let log = Arc::clone(&log);
            thread::spawn(move || log.truncate(3).unwrap())
        };
        let mut bytes = [0; 8];
        let count = log.read_at(&mut bytes, 0).unwrap();
        truncator.join().unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    });
}

/// A truncation in an overlay survives a concurrent copy-on-write through another handle.
#[test]
fn an_overlay_truncation_survives_a_concurrent_copy() {
    model([()], || {
        let below: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        below.names().write(Path::new("/0.log"), b"abcdefgh", true).unwrap();
        let overlay = Overlay::new(below);
        let open = || overlay.open(Path::new("/0.log"), OpenHow::Write).unwrap();
        let (cut, written) = (open(), open());
        let writer = thread::spawn(move || {
            let data = Bytes::from_static(b"x").into();
            written.submit(Op::Write { at: 0, data, through: Through::No }).wait().result.unwrap();
        });
        cut.submit(Op::SetLen { len: 3 }).wait().result.unwrap();
        writer.join().unwrap();
        let mut bytes = [0; 16];
        let count = cut.read_at(&mut bytes, 0).unwrap();
        assert_eq!(bytes[..count], *b"xbc");
    });
}

/// Words in a mapped file are never torn, and file reads see stores to the region.
#[test]
fn file_reads_never_see_torn_words_of_a_mapped_region() {
    let words = ["abcdefgh", "abcd\0\0\0\0", "\0\0\0\0efgh", "\0\0\0\0\0\0\0\0"];
    model(words.map(|words| words.as_bytes().to_vec()), || {
        let backend = MemoryBackend::new();
        let file = backend.open(Path::new("0.index"), OpenHow::Create).unwrap();
        kseg_io_backends::write_all(&*file, 0, Bytes::from_static(&[0; 8]).into()).unwrap();
        let region: Arc<MappedRegion> = Arc::new(file.map(8, MapAccess::Write).unwrap());
        let writer = {
            let region = Arc::clone(&region);
            thread::spawn(move || region.store(0, *b"abcdefgh"))
        };
        let mut bytes = [0; 8];
        assert_eq!(file.read_at(&mut bytes, 0).unwrap(), 8);
        writer.join().unwrap();
        assert_eq!(region.load::<8>(0), *b"abcdefgh");
        bytes.to_vec()
    });
}

/// Waiting for a ticket returns whether it completes before or during the wait.
#[test]
fn a_ticket_loses_no_wake_up() {
    // Outcome: whether the ticket completed before the wait.
    model([false, true], || {
        let (completer, mut ticket) = Ticket::pending();
        let engine = thread::spawn(move || completer.complete(Done::new(Ok(7))));
        let early = ticket.try_take();
        let there = early.is_some();
        assert_eq!(early.unwrap_or_else(|| ticket.wait()).result.unwrap(), 7);
        engine.join().unwrap();
        there
    });
}

#[test]
fn a_truncation_leaves_no_stale_bytes_in_the_cache() {
    model(["abcdefgh", "abcdef", "abcdefXY"].map(String::from), || {
        let [log, _other] = two_logs();
        let writer = replace_end(&log);
        let seen = contents(&*log);

        writer.join().unwrap();
        assert_eq!(contents(&*log), "abcdefXY");
        seen
    });
}

/// The outcome is the file whose block stays cached.
#[test]
fn an_eviction_during_a_truncation_keeps_the_bytes_and_the_limit() {
    let allowed = [[true, false], [false, true], [false, false]];
    model(allowed, || {
        let logs = two_logs();
        let writer = replace_end(&logs[0]);
        append(&*logs[1], b"1234");

        writer.join().unwrap();
        assert_eq!(logs.each_ref().map(|log| contents(&**log)), ["abcdefXY", "1234"]);
        logs.each_ref().map(|log| is_cached(&**log))
    });
}

#[test]
fn a_reader_gets_evicted_bytes_from_the_file() {
    model([false, true], || {
        let [log, other] = two_logs();
        let writer = thread::spawn(move || append(&*other, b"1234"));
        let was_cached = is_cached(&*log);
        assert_eq!(contents(&*log), "abcdefgh");

        writer.join().unwrap();
        assert!(!is_cached(&*log));
        was_cached
    });
}
