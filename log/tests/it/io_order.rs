//! Ordering and blocking of I/O, observed through a backend that reports every call.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use kseg_format::{LeaderEpoch, Offset, Timestamp};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Moment, Watched};
use kseg_log::read::TimestampQuery;
use kseg_log::{LogDir, LogDirOptions, TopicPartition};

use crate::support::*;

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").expect("the memory backend")
}

/// A gate that, once armed, blocks the first matching call until released.
struct Gate {
    armed: Arc<AtomicBool>,
    reached: mpsc::Receiver<()>,
    open: mpsc::Sender<()>,
}

impl Gate {
    fn on(call: Call, end: &'static str) -> (Arc<dyn Backend>, Gate) {
        let armed = Arc::new(AtomicBool::new(false));
        let (sender, reached) = mpsc::channel();
        let (open, wait) = mpsc::channel();
        let (flag, ends) = (armed.clone(), Mutex::new((sender, wait)));
        let backend = Watched::new(memory(), move |moment, made, path| {
            let meant = moment == Moment::Before && made == call && path.to_string_lossy().ends_with(end);
            if meant && flag.swap(false, Ordering::SeqCst) {
                let ends = ends.lock().expect("a gate");
                ends.0.send(()).expect("the receiver is alive");
                ends.1.recv().expect("the gate is opened");
            }
        });
        (Arc::new(backend), Gate { armed, reached, open })
    }

    fn arm(&self) {
        self.armed.store(true, Ordering::SeqCst);
    }

    /// Runs `free` while the gate blocks `held`. Returns the result of `free`, or `None` if it blocked too.
    fn while_blocked<T: Send>(
        &self,
        held: impl FnOnce() + Send,
        free: impl FnOnce() -> T + Send,
    ) -> Option<T> {
        /// The timeout for detecting that `free` is blocked.
        const TIMEOUT: Duration = Duration::from_secs(120);
        self.arm();
        std::thread::scope(|scope| {
            scope.spawn(held);
            self.reached.recv().expect("the call is made");
            let (sender, receiver) = mpsc::channel();
            scope.spawn(move || sender.send(free()));
            let answer = receiver.recv_timeout(TIMEOUT).ok();
            self.open.send(()).expect("a call is blocked");
            answer
        })
    }
}

#[test]
fn readers_do_not_wait_for_the_write_of_an_append() {
    let (backend, gate) = Gate::on(Call::Write, ".log");
    let log = Bench::on(backend, &[]).open();
    lead(&log, 2, 5, 200);
    let answer = gate.while_blocked(
        || {
            lead(&log, 1, 9, 100);
        },
        || {
            let by_time = log.offset_for_timestamp(TimestampQuery::At(Timestamp::new(5))).expect("a lookup");
            (read(&log, 0), by_time.is_some(), log.log_end_offset().get(), log.size())
        },
    );
    assert_eq!(answer, Some(((0, 200), true, 2, 200)));
    assert_eq!(offsets(&log).2, 3);
}

#[test]
fn appends_do_not_wait_for_a_flush() {
    let (backend, gate) = Gate::on(Call::Flush, ".log");
    let log = Bench::on(backend, &[]).open();
    lead(&log, 2, 5, 200);
    let first =
        gate.while_blocked(|| log.flush(false).expect("flushed"), || lead(&log, 1, 9, 100).first_offset);
    assert_eq!(first, Some(Some(Offset::new(2))));
    // The concurrent append is not covered.
    assert_eq!(log.recovery_point().get(), 2);
}

#[test]
fn a_log_is_opened_while_another_one_recovers() {
    let (backend, gate) = Gate::on(Call::Read, "t-0/00000000000000000000.log");
    let bench = Bench::on(backend, &[]);
    let options =
        || LogDirOptions { scheduler: bench.scheduler.clone(), ..LogDirOptions::new(bench.backend.clone()) };
    let [slow, other] = [0, 1].map(|n| TopicPartition::new("t", n));
    let dir = LogDir::open_replica(Path::new("/data"), options()).expect("open");
    lead(&dir.get_or_create(&slow, None).expect("a log"), 3, 1, 200);
    lead(&dir.get_or_create(&other, None).expect("a log"), 4, 1, 200);
    drop(dir);
    let dir = LogDir::open_replica(Path::new("/data"), options()).expect("open");
    let opened = Mutex::new(Vec::new());
    let recover = || opened.lock().expect("logs").push(dir.get(&slow).expect("open").expect("a log"));
    let end = gate.while_blocked(
        || std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(recover)))),
        || {
            dir.checkpoint().expect("written");
            dir.get(&other).expect("open").expect("a log").log_end_offset().get()
        },
    );
    assert_eq!(end, Some(4));
    // Every caller that requested the recovering partition got the same log.
    let opened = opened.into_inner().expect("logs");
    assert_eq!((opened.len(), opened[0].log_end_offset().get()), (4, 3));
    assert!(opened.iter().all(|log| Arc::ptr_eq(log, &opened[0])));
}

#[test]
fn the_epoch_file_has_one_writer_at_a_time() {
    let (inside, overlaps) = (AtomicU64::new(0), Arc::new(AtomicU64::new(0)));
    let seen = overlaps.clone();
    let backend = Arc::new(Watched::new(memory(), move |moment, call, path| {
        if call != Call::Replace || !path.ends_with("leader-epoch-checkpoint") {
            return;
        }
        if moment != Moment::Before {
            inside.fetch_sub(1, Ordering::SeqCst);
            return;
        }
        seen.fetch_add(inside.fetch_add(1, Ordering::SeqCst), Ordering::SeqCst);
        // Let other threads run.
        (0..10).for_each(|_| std::thread::yield_now());
    }));
    let bench = Bench::on(backend, &[]);
    let log = bench.open();
    const EPOCHS: i32 = 30;
    for epoch in 0..EPOCHS {
        let bytes = batch(1, 1, 100);
        log.append_as_leader(bytes, LeaderEpoch::new(epoch), kseg_format::Origin::Client).expect("an append");
    }
    log.update_high_watermark(Offset::new(EPOCHS.into()));
    std::thread::scope(|scope| {
        // The log's mutex is held while writing a new epoch, but not during a deferred write.
        scope.spawn(|| {
            for epoch in EPOCHS..2 * EPOCHS {
                log.assign_epoch(LeaderEpoch::new(epoch), Offset::new(epoch.into())).expect("noted");
            }
        });
        scope.spawn(|| {
            for start in 1..i64::from(EPOCHS) {
                log.increment_log_start_offset(Offset::new(start)).expect("moved");
            }
        });
    });
    assert_eq!(overlaps.load(Ordering::SeqCst), 0);
    let path = Path::new(DIR).join("leader-epoch-checkpoint");
    let text = bench.backend.names().read(&path, 10_000).expect("read").expect("a file");
    assert_eq!(String::from_utf8_lossy(&text).lines().nth(1), Some((EPOCHS + 1).to_string().as_str()));
}

/// A log of 25 batches in three segments, the fifth batch damaged, as a crash left it.
fn damaged(bench: &Bench) {
    let log = bench.open();
    for n in 0..25 {
        lead(&log, 1, n, 100);
    }
    log.abandon();
    let path = Path::new(DIR).join("00000000000000000000.log");
    let mut bytes = bench.backend.names().read(&path, 10_000).expect("read").expect("a file");
    bytes[450] ^= 1;
    bench.backend.names().write(&path, &bytes, false).expect("written");
}

#[test]
fn interrupted_recovery_leaves_no_gap() {
    let calls =
        [Call::Open, Call::Write, Call::Flush, Call::SetLen, Call::Remove, Call::SyncDir, Call::Replace];
    let mut stopped = 0;
    for call in calls {
        for nth in 1.. {
            let faulty = Arc::new(Faulty::new(memory()));
            let bench = Bench::on(
                faulty.clone(),
                &[("internal.segment.bytes", "1000"), ("segment.index.bytes", "1000")],
            );
            damaged(&bench);
            let before = faulty.fired();
            faulty.inject(Fault::on(call).nth(nth).always());
            let options = kseg_log::OpenOptions { clean: false, ..bench.options() };
            if let Ok(log) = kseg_log::Log::open_replica(Path::new(DIR), options) {
                log.abandon();
            }
            faulty.clear();
            if faulty.fired() == before {
                break;
            }
            stopped += 1;
            let log = bench.open_unclean(0);
            assert_eq!((offsets(&log).2, bases(&log)), (4, vec![0]), "{call:?} {nth}");
            // Every byte that left the log is kept.
            let kept = |name: &str, len| bench.files().iter().any(|(n, l)| n.starts_with(name) && *l == len);
            for (name, len) in [
                ("00000000000000000000.log.cut", 600),
                ("00000000000000000010.log.cut", 1000),
                ("00000000000000000020.log.cut", 500),
            ] {
                assert!(kept(name, len), "{call:?} {nth}: {name} in {:?}", bench.files());
            }
        }
    }
    assert!(stopped > 20, "{stopped}");
}

#[test]
fn directory_is_synced_when_its_entries_must_be_durable() {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let notes = calls.clone();
    let backend = Arc::new(Watched::new(memory(), move |moment, call, path| {
        let names = [Call::Remove, Call::WriteFile, Call::Replace, Call::CreateDir, Call::SyncDir];
        if moment == Moment::Done && names.contains(&call) {
            notes.lock().expect("notes").push(format!("{call:?} {}", path.display()));
        }
    }));
    let bench = Bench::on(backend, &[]);
    let since = || std::mem::take(&mut *calls.lock().expect("notes"));
    let options =
        || LogDirOptions { scheduler: bench.scheduler.clone(), ..LogDirOptions::new(bench.backend.clone()) };
    let open = || LogDir::open_replica(Path::new("/data"), options()).expect("open");
    let partition = TopicPartition::new("t", 0);

    let dir = open();
    assert_eq!(since()[..2], ["CreateDir /data", "SyncDir /"]);
    let log = dir.get_or_create(&partition, None).expect("a log");
    assert_eq!(since(), ["CreateDir /data/t-0"]);
    lead(&log, 10, 1, 200);
    log.roll(None).expect("a roll");
    // The flush scheduled by a roll makes the names of the folder and the new segment durable. Later flushes need no
    // directory sync.
    let syncs = Vec::from_iter(since().into_iter().filter(|c| c.starts_with("SyncDir")));
    assert_eq!(syncs, ["SyncDir /data", "SyncDir /data/t-0"]);
    lead(&log, 10, 1, 200);
    log.flush(false).expect("flushed");
    lead(&log, 10, 1, 200);
    log.flush(false).expect("flushed");
    assert!(!since().iter().any(|c| c == "SyncDir /data/t-0"));

    log.update_high_watermark(Offset::new(20));
    log.increment_log_start_offset(Offset::new(5)).expect("moved");
    dir.checkpoint().expect("written");
    // Each of these is atomic and durable, its name included.
    let checkpoints = [
        "Replace /data/recovery-point-offset-checkpoint",
        "Replace /data/log-start-offset-checkpoint",
        "Replace /data/replication-offset-checkpoint",
    ];
    assert_eq!(since().into_iter().filter(|c| c.contains("-offset-")).collect::<Vec<_>>(), checkpoints);

    drop(log);
    assert!(dir.shutdown().expect("stopped").clean);
    let calls = since();
    let end = [&checkpoints[..], &["WriteFile /data/.kafka_cleanshutdown", "SyncDir /data"]];
    assert_eq!(calls[calls.len() - 5..], end.concat());
    drop(open());
    assert_eq!(since()[..2], ["Remove /data/.kafka_cleanshutdown", "SyncDir /data"]);
}

#[test]
fn flush_racing_with_truncation_covers_no_new_records() {
    let (backend, gate) = Gate::on(Call::SyncDir, "t-0");
    let bench = Bench::on(backend, &[]);
    let log = bench.open();
    for n in 0..10 {
        lead(&log, 1, n, 100);
    }
    let ended = gate.while_blocked(
        || log.flush(true).expect("flushed"),
        || {
            log.truncate_to(Offset::new(5)).expect("truncated");
            for n in 0..10 {
                lead(&log, 1, n, 100);
            }
            log.log_end_offset().get()
        },
    );
    assert_eq!(ended, Some(15));
    assert!(log.recovery_point() <= Offset::new(5), "{}", log.recovery_point());
    log.flush(false).expect("flushed");
    assert_eq!(log.recovery_point(), Offset::new(15));
}
