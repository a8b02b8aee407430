//! The default scheduler, and deleted files on a disk that lacks space.

use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use kseg_format::{LeaderEpoch, Offset, Origin, Timestamp};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Moment, PowerLoss, Watched};
use kseg_log::append::WriterOptions;
use kseg_log::config::BrokerConfig;
use kseg_log::runtime::{Scheduler, Task};
use kseg_log::{BatchWriter, Isolation, Log, LogDir, LogDirOptions, OpenOptions, TopicPartition};

use crate::support::*;

const ENOSPC: i32 = 28;
const PATIENCE: Duration = Duration::from_secs(60);
const SMALL_LOG: [(&str, &str); 3] =
    [("segment.bytes", "1048576"), ("retention.bytes", "1048576"), ("retention.ms", "-1")];

#[track_caller]
fn until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "the condition never held");
        thread::sleep(Duration::from_millis(1));
    }
}

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

fn open(backend: &Arc<dyn Backend>, dir: &str, pairs: &[(&str, &str)]) -> Log {
    let options = OpenOptions { config: config(pairs), ..OpenOptions::new(backend.clone()) };
    Log::open_unreplicated(Path::new(dir), options).unwrap()
}

fn deleted_files(backend: &dyn Backend, dir: impl AsRef<Path>) -> usize {
    let entries = backend.names().list(dir.as_ref()).unwrap();
    entries.iter().filter(|entry| entry.name.to_string_lossy().contains("delete")).count()
}

/// Appends a segment of `size` bytes and deletes it.
fn delete_segment(log: &Log, size: usize) {
    lead(log, 1, 1, size);
    log.roll(None).unwrap();
    log.advance_high_watermark(log.log_end_offset());
    log.delete_records_before(None).unwrap();
    assert_eq!(log.delete_old_segments().unwrap().deleted, 1);
}

/// Blocks the calls that it selects until it is opened.
#[derive(Default)]
struct Stall {
    is_open: AtomicBool,
    arrived: AtomicUsize,
}

impl Stall {
    fn on(select: impl Fn(Call, &str) -> bool + Send + Sync + 'static) -> (Arc<Stall>, Arc<dyn Backend>) {
        let stall = Arc::new(Stall::default());
        let own = stall.clone();
        let backend = Watched::new(memory(), move |moment, call, path| {
            if moment == Moment::Before && select(call, &path.to_string_lossy()) {
                own.arrived.fetch_add(1, SeqCst);
                until(|| own.is_open.load(SeqCst));
            }
        });
        (stall, Arc::new(backend))
    }

    fn await_arrival(&self) {
        until(|| self.arrived.load(SeqCst) > 0);
    }

    fn open(&self) {
        self.is_open.store(true, SeqCst);
    }
}

#[test]
fn an_idle_log_removes_flushes_and_expires() {
    let backend = memory();
    let options = OpenOptions {
        config: config(&[("file.delete.delay.ms", "5")]),
        producer_expiration_ms: 1,
        producer_expiration_check_ms: 5,
        ..OpenOptions::new(backend.clone())
    };
    let log = Log::open_replica(Path::new("/t-0"), options).unwrap();

    delete_segment(&log, 100);
    until(|| deleted_files(&*backend, "/t-0") == 0);

    Draft::new(1).of(7, 0, 0).times(&[1]).lead(&log).unwrap();
    until(|| producers(&log).is_empty());

    assert!(log.durable_offset() < log.log_end_offset());
    log.update_config(config(&[("flush.ms", "5")])).unwrap();
    until(|| log.durable_offset() == log.log_end_offset());
}

#[test]
fn flush_ms_applies_to_an_idle_lone_log() {
    let bench = Bench::new(&[("flush.ms", "1000")]);
    let log = bench.open();
    for end in 1..4 {
        lead(&log, 1, 1, 100);
        bench.scheduler.advance(999);
        assert_eq!(log.recovery_point().get(), end - 1);
        bench.scheduler.advance(1);
        assert_eq!(log.recovery_point().get(), end);
    }

    log.update_config(config(&[])).unwrap();
    lead(&log, 1, 1, 100);
    bench.scheduler.advance(5000);
    assert_eq!((log.recovery_point().get(), bench.scheduler.waiting()), (3, 1));
}

/// Calls `check` with a standalone log, and with a log in each kind of data directory.
fn in_each_owner(options: impl Fn() -> OpenOptions, check: impl Fn(&Log)) {
    check(&Log::open_unreplicated("/t-0", options()).unwrap());

    for (path, open) in [("/a", LogDir::open_replica as fn(_, _) -> _), ("/b", LogDir::open_unreplicated)] {
        let OpenOptions { backend, config, clock, scheduler, .. } = options();
        let dir =
            open(path, LogDirOptions { config, clock, scheduler, ..LogDirOptions::new(backend) }).unwrap();
        check(&dir.get_or_create(&p(0), None).unwrap());
    }
}

#[test]
fn flush_ms_applies_after_the_clock_is_set_back() {
    let (timers, wall) = (Bench::new(&[("flush.ms", "100")]), Bench::new(&[]).clock);
    let options = || OpenOptions { clock: wall.clone(), ..timers.options() };

    in_each_owner(options, |log| {
        for (end, now_ms) in [(1, 10_000_000), (2, 6_400_000), (3, 0)] {
            lead(log, 1, 1, 100);
            wall.set(now_ms);

            timers.scheduler.advance(99);
            assert_eq!(log.durable_offset().get(), end - 1);
            timers.scheduler.advance(1);
            assert_eq!(log.durable_offset().get(), end);
        }
    });
}

#[test]
fn only_a_log_with_unflushed_records_has_a_flush_timer() {
    let bench = Bench::new(&[]);

    in_each_owner(
        || bench.options(),
        |log| {
            let others = bench.scheduler.waiting();
            log.update_config(config(&[("flush.ms", "10")])).unwrap();
            assert_eq!(bench.scheduler.waiting(), others);

            lead(log, 1, 1, 100);
            lead(log, 1, 1, 100);
            assert_eq!(bench.scheduler.waiting(), others + 1);

            bench.scheduler.advance(10);
            assert_eq!(log.durable_offset().get(), 2);

            // A standalone log syncs its checkpoint a second after the flush.
            bench.scheduler.advance(1000);
            assert_eq!(bench.scheduler.waiting(), others);
        },
    );
}

#[test]
fn an_append_flushes_if_the_flush_timer_gets_no_thread() {
    #[derive(Debug)]
    struct NoThreads;

    impl Scheduler for NoThreads {
        fn schedule(&self, _: &'static str, _: u64, _: Task) {}

        fn try_schedule(&self, _: &'static str, _: u64, _: Task) -> std::io::Result<()> {
            Err(std::io::ErrorKind::WouldBlock.into())
        }
    }

    let bench = Bench::new(&[("flush.ms", "1000")]);
    let options = || OpenOptions { scheduler: Arc::new(NoThreads), ..bench.options() };

    in_each_owner(options, |log| {
        for end in 1..3 {
            lead(log, 1, 1, 100);
            assert_eq!(log.durable_offset().get(), end);
        }
    });
}

#[test]
fn the_flush_timer_outlasts_a_lack_of_descriptors() {
    let faulty = Arc::new(Faulty::new(memory()));
    let bench = Bench::on(faulty.clone(), &[("flush.ms", "1000")]);
    let log = bench.open();
    lead(&log, 1, 1, 100);

    faulty.inject(Fault::on(Call::SyncDir).always().error(Fault::EMFILE));
    bench.scheduler.advance(1000);
    assert_eq!(
        (log.durable_offset().get(), log.last_background_error().unwrap().task),
        (0, "flush-interval")
    );

    faulty.clear();
    bench.scheduler.advance(1000);
    assert_eq!(log.durable_offset().get(), 1);
}

#[test]
fn a_batch_does_not_linger_after_the_clock_is_set_back() {
    let bench = Bench::new(&[]);
    let log = Arc::new(bench.open());
    let mut writer =
        BatchWriter::new(log.clone(), WriterOptions { linger_ms: 100, ..WriterOptions::default() });
    writer.append(Some(Timestamp::new(1)), None, Some(b"value"), &[]).unwrap();
    assert!(writer.poll().unwrap().is_none());

    bench.clock.set(6_400_000);
    writer.poll().unwrap();
    assert_eq!(log.log_end_offset().get(), 1);
}

#[test]
fn many_lone_logs_share_a_few_threads() {
    if crate::own_process::passed_in_own_process() {
        return;
    }
    let backend = memory();
    let logs =
        Vec::from_iter((0..300).map(|index| open(&backend, &format!("/t-{index}"), &[("flush.ms", "50")])));
    for log in &logs {
        lead(log, 1, 1, 100);
    }

    until(|| logs.iter().all(|log| log.durable_offset().get() == 1));
    let threads = std::fs::read_dir("/proc/self/task").unwrap().count();
    assert!(threads < 150, "{threads} threads");
}

#[test]
fn a_stalled_removal_takes_one_thread_and_delays_no_other_log() {
    let (stall, backend) = Stall::on(|call, path| {
        call == Call::Remove && path.starts_with("/slow") && path.ends_with(".deleted")
    });
    let [slow, other] =
        ["/slow-0", "/other-0"].map(|dir| open(&backend, dir, &[("file.delete.delay.ms", "1")]));
    (0..70).for_each(|_| delete_segment(&slow, 100));
    stall.await_arrival();

    delete_segment(&other, 100);
    until(|| deleted_files(&*backend, "/other-0") == 0);
    assert_eq!(stall.arrived.load(SeqCst), 1);

    stall.open();
    until(|| deleted_files(&*backend, "/slow-0") == 0);
}

#[test]
fn a_drop_waits_for_a_running_removal_and_frees_the_folder() {
    let (stall, backend) = Stall::on(|call, path| call == Call::Remove && path.ends_with(".deleted"));
    let log = open(&backend, "/t-0", &[("file.delete.delay.ms", "1")]);
    delete_segment(&log, 100);
    stall.await_arrival();

    thread::scope(|threads| {
        let (sender, dropping) = mpsc::channel();
        let backend = &backend;
        threads.spawn(move || {
            sender.send(()).unwrap();
            drop(log);
            assert_eq!(open(backend, "/t-0", &[]).log_end_offset().get(), 1);
        });
        dropping.recv().unwrap();
        stall.open();
    });
}

#[test]
fn no_task_touches_the_folder_of_a_dropped_log() {
    let bench = Bench::new(&[("flush.ms", "1000")]);
    let log = bench.open();
    delete_segment(&log, 100);
    lead(&log, 1, 1, 100);
    let (_reader, files) = (log.readable(log.log_end_offset(), Isolation::LogEnd), bench.files());

    drop(log);
    bench.scheduler.advance(3_600_000);
    assert_eq!((bench.files(), bench.scheduler.waiting()), (files, 0));
}

#[test]
fn periodic_tasks_do_not_wait_for_the_removal_of_a_partition() {
    let (stall, backend) = Stall::on(|call, path| call == Call::RemoveDir && path.contains("/old-0"));
    let broker = BrokerConfig {
        topic_defaults: config(&[("file.delete.delay.ms", "1")]),
        log_initial_task_delay_ms: 1,
        log_retention_check_interval_ms: 5,
        log_flush_offset_checkpoint_interval_ms: 5,
        ..BrokerConfig::default()
    };
    let dir = LogDir::open_unreplicated(
        Path::new("/data"),
        LogDirOptions::new(backend.clone()).for_broker(&broker),
    )
    .unwrap();
    dir.create_topic("old", 1, []).unwrap();
    dir.create_topic("t", 1, [("flush.ms", "5"), ("retention.ms", "604800000")]).unwrap();
    dir.delete_topic("old").unwrap();
    stall.await_arrival();

    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
    lead(&log, 1, 1, 100);
    until(|| log.recovery_point().get() == 1);
    let points = || backend.names().read(Path::new("/data/recovery-point-offset-checkpoint"), 1000).unwrap();
    until(|| points().is_some_and(|text| text.ends_with(b"t 0 1\n")));
    log.advance_high_watermark(log.log_end_offset());
    until(|| log.log_start_offset().get() == 1);
    until(|| backend.names().stat(&log.dir().join(name(0, "log"))).unwrap().is_none());
    until(|| deleted_files(&*backend, log.dir()) == 0);
    stall.open();
}

#[test]
fn an_awaited_flush_does_not_queue_behind_deferred_work() {
    if crate::own_process::passed_in_own_process() {
        return;
    }
    let is_armed = Arc::new(AtomicBool::new(false));
    let armed = is_armed.clone();
    let (stall, backend) =
        Stall::on(move |call, path| armed.load(SeqCst) && call == Call::Replace && path.contains("/t-"));
    let dir = LogDir::open_replica(Path::new("/data"), LogDirOptions::new(backend)).unwrap();
    let open = |topic, index| dir.get_or_create(&TopicPartition::new(topic, index), None).unwrap();
    let (own, logs) = (open("own", 0), Vec::from_iter((0..100).map(|index| open("t", index))));
    for log in logs.iter().chain([&own]) {
        lead(log, 1, 1, 100);
        log.flush(false).unwrap();
    }

    is_armed.store(true, SeqCst);
    for log in &logs {
        log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(1), Origin::Client).unwrap();
    }
    stall.await_arrival();
    lead(&own, 1, 1, 100);
    block_on(own.durability().unwrap()).unwrap();
    assert!(stall.arrived.load(SeqCst) < logs.len());

    stall.open();
    until(|| stall.arrived.load(SeqCst) >= logs.len());
}

#[test]
fn a_steady_writer_never_finds_the_disk_full_of_deleted_files() {
    let specs = ["std", "uring", "std+direct", "uring+direct", "mmap"];
    for spec in crate::sample::some(3, specs) {
        let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1));
        disk.set_capacity(Some(5 << 20));
        // The scheduler never advances, so only a failed call ends the delay.
        let bench = Bench::on(disk, &SMALL_LOG);
        let log = Log::open_unreplicated(&bench.dir, bench.options()).unwrap();

        for _ in 0..60 {
            let appended = log.append_as_leader(batch(1, 1, 200_000), LeaderEpoch::new(0), Origin::Client);
            appended.unwrap_or_else(|error| panic!("{spec}: {error}"));
            log.flush(false).unwrap();
            log.delete_old_segments().unwrap();
        }
        assert!(log.last_background_error().is_none(), "{spec}: {:?}", log.last_background_error());
        log.close().unwrap();
    }
}

#[test]
fn a_write_that_fails_late_gets_the_space_of_deleted_files() {
    for spec in ["std", "uring", "uring+direct"] {
        let disk = Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1));
        let faulty = Arc::new(Faulty::new(disk));
        let bench = Bench::on(faulty.clone(), &[]);
        let log = bench.open();
        delete_segment(&log, 100);

        faulty.inject(Fault::on(Call::Write).error(ENOSPC));
        lead(&log, 1, 1, 500_000);
        log.flush(false).unwrap();
        assert_eq!((faulty.fired(), deleted_files(&*faulty, &bench.dir)), (1, 0), "{spec}");
        assert_eq!(read(&log, 1).1, 500_000);
    }
}

#[test]
fn low_space_ends_the_delay_and_regions_stay_readable() {
    let faulty = Arc::new(Faulty::new(memory()));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open();
    faulty.report_space(Some(1 << 30));
    lead(&log, 1, 1, 100);
    let (region, bytes) = (log.read(Offset::ZERO, 1000, Isolation::LogEnd, true).unwrap(), bytes_of(&log, 0));
    delete_segment(&log, 100);
    bench.scheduler.advance(1000);
    assert_eq!(deleted_files(&*faulty, &bench.dir), 3);

    faulty.report_space(Some(1 << 20));
    lead(&log, 1, 1, 100);
    log.roll(None).unwrap();
    bench.scheduler.advance(1);
    assert_eq!(deleted_files(&*faulty, &bench.dir), 0);
    assert_eq!(region.region.map(|region| region.to_bytes().unwrap()), bytes);
}

#[test]
fn a_log_gets_the_space_of_other_logs_and_of_deleted_partitions() {
    let disk = Arc::new(PowerLoss::new());
    let bench = Bench::on(disk.clone(), &[]);
    let dir = LogDir::open_replica(Path::new("/dir"), options(&bench)).unwrap();
    let [writer, idle, gone] = [0, 1, 2].map(|index| dir.get_or_create(&p(index), None).unwrap());
    delete_segment(&idle, 500_000);
    delete_segment(&gone, 500_000);
    lead(&gone, 1, 1, 500_000);
    dir.delete(&p(2)).unwrap();

    disk.set_capacity(Some(disk.used_space()));
    lead(&writer, 1, 1, 700_000);
    lead(&writer, 1, 1, 700_000);
    assert_eq!((deleted_files(&*disk, "/dir"), deleted_files(&*disk, idle.dir())), (0, 0));

    disk.set_capacity(None);
    delete_segment(&idle, 100_000);
    disk.set_capacity(Some(disk.used_space()));
    dir.checkpoint().unwrap();
    assert_eq!(deleted_files(&*disk, idle.dir()), 0);
}

#[test]
fn a_lone_log_gets_the_space_of_another_on_its_disk() {
    if crate::own_process::passed_in_own_process() {
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let faulty = Arc::new(Faulty::new(crate::real_files::backend()));
    let backend: Arc<dyn Backend> = faulty.clone();
    let [writer, idle] =
        ["w-0", "i-0"].map(|name| open(&backend, data.path().join(name).to_str().unwrap(), &[]));
    faulty.report_space(Some(1 << 30));
    lead(&writer, 1, 1, 100);
    writer.flush(false).unwrap();
    delete_segment(&idle, 100);

    faulty.report_space(Some(0));
    faulty.inject(Fault::on(Call::Write).under(writer.dir()).error(ENOSPC));
    lead(&writer, 1, 1, 100);
    writer.flush(false).unwrap();
    assert_eq!((faulty.fired(), deleted_files(&*faulty, idle.dir())), (1, 0));
}
