//! The rules that a log enforces for a program that uses it without a store.

use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};

use kseg_format::{BatchOptions, LeaderEpoch, Origin, testing};
use kseg_io_backends::{Backend, Call, Fault, Faulty};
use kseg_log::{
    BatchWriter, Error, Isolation, Log, LogDir, LogDirOptions, Offset, OpenOptions, TopicPartition,
};

const DIR: &str = "/data/t-0";

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

fn open(disk: &Arc<dyn Backend>) -> Arc<Log> {
    Arc::new(Log::open_replica(Path::new(DIR), OpenOptions::new(disk.clone())).unwrap())
}

fn open_in_dir(disk: &Arc<dyn Backend>) -> (LogDir, Arc<Log>) {
    let dir = LogDir::open_replica(Path::new("/data"), LogDirOptions::new(disk.clone())).unwrap();
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
    (dir, log)
}

/// Appends a batch of three records.
fn append(log: &Log) -> kseg_log::Result<()> {
    let batch = testing::batch(BatchOptions::default(), 1, Some(b"key"), ["a", "b", "c"]);
    log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).map(drop)
}

fn offsets(log: &Log) -> Vec<i64> {
    let records = log.records(log.log_start_offset(), Isolation::LogEnd).unwrap();
    records.map(|record| record.unwrap().offset.get()).collect()
}

fn buffer(log: &Arc<Log>) -> kseg_log::Result<BatchWriter> {
    let mut writer = BatchWriter::new(log.clone(), Default::default());
    writer.append(None, None, Some(b"value"), &[])?;
    Ok(writer)
}

#[test]
fn a_close_reports_the_buffered_records_of_a_writer() {
    let log = open(&memory());
    let _writer = buffer(&log).unwrap();
    assert!(matches!(log.close(), Err(Error::Unflushed { .. })));
    assert!(matches!(buffer(&log), Err(Error::Closed { .. })));

    let (dir, log) = open_in_dir(&memory());
    let _writer = buffer(&log).unwrap();
    assert!(matches!(dir.shutdown(), Err(Error::Unflushed { .. })));

    let log = open(&memory());
    drop(buffer(&log).unwrap());
    log.close().unwrap();
}

#[test]
fn files_with_a_date_as_their_name_are_left_alone() {
    let disk = memory();
    open_in_dir(&disk).0.shutdown().unwrap();
    append(&open(&disk)).unwrap();
    let text = "12:00:00 the nightly job has started\n".repeat(10);
    let paths =
        ["index", "log", "log.deleted", "snapshot"].map(|end| Path::new(DIR).join(format!("20270101.{end}")));
    paths.iter().for_each(|path| disk.names().write(path, text.as_bytes(), true).unwrap());

    let log = open(&disk);
    assert_eq!(log.log_end_offset().get(), 3);
    assert_eq!(log.load_report().unknown, paths);
    log.close().unwrap();

    let reader = Log::open_read_only(Path::new(DIR), disk.clone()).unwrap();
    assert_eq!(reader.log_end_offset().unwrap().get(), 3);
    assert_eq!(open_in_dir(&disk).1.load_report().unknown, paths);
}

#[test]
fn an_unreadable_segment_without_padding_is_an_error() {
    const EIO: i32 = 5;
    let disk = memory();
    append(&open(&disk)).unwrap();
    let dir = Path::new(DIR);
    let path = dir.join("0.log");
    disk.names().rename(&dir.join("00000000000000000000.log"), &path).unwrap();
    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::Open).under(&path).always().error(EIO));

    let error = Log::open_replica(dir, OpenOptions::new(faulty.clone())).unwrap_err();
    assert!(matches!(error, Error::Io(cause) if cause.path() == path));
    assert!(Log::open_read_only(dir, faulty).is_err());
    assert_eq!(offsets(&open(&disk)), [0, 1, 2]);
}

#[test]
fn a_segment_without_the_padding_in_its_name_is_used() {
    let disk = memory();
    append(&open(&disk)).unwrap();
    let dir = Path::new(DIR);
    disk.names().rename(&dir.join("00000000000000000000.log"), &dir.join("0.log")).unwrap();
    assert_eq!(offsets(&open(&disk)), [0, 1, 2]);
}

#[test]
fn a_replacement_whose_files_another_has_taken_is_refused() {
    let log = open(&memory());
    append(&log).unwrap();
    log.roll(None).unwrap();
    let (old, _) = log.sealed_segments().unwrap();

    let unfinished = log.begin_rewrite().unwrap().begin_replacement(Offset::ZERO).unwrap();
    let finished =
        log.begin_rewrite().unwrap().begin_replacement(Offset::ZERO).unwrap().finish(None).unwrap();
    log.begin_rewrite().unwrap().begin_replacement(Offset::ZERO).unwrap().finish(None).unwrap();

    assert!(unfinished.finish(None).is_err());
    assert!(matches!(
        log.begin_rewrite().unwrap().replace_segments(&old, &[finished]),
        Err(Error::Replaced { .. })
    ));
    assert_eq!(offsets(&log), [0, 1, 2]);
}

#[test]
fn a_truncation_of_a_log_lowers_the_checkpoints_of_its_directory() {
    let disk = memory();
    let (dir, log) = open_in_dir(&disk);
    append(&log).unwrap();
    log.advance_high_watermark(Offset::new(3));
    log.delete_records_before(Some(Offset::new(2))).unwrap();
    dir.checkpoint().unwrap();

    log.truncate_fully_and_start_at(Offset::ZERO, None).unwrap();
    append(&log).unwrap();
    log.flush(true).unwrap();
    drop((log, dir));
    assert_eq!(offsets(&open_in_dir(&disk).1), [0, 1, 2]);
}

#[test]
fn an_append_during_an_exact_truncation_is_refused() {
    static LOG: OnceLock<Weak<Log>> = OnceLock::new();
    static RACED: OnceLock<kseg_log::Result<()>> = OnceLock::new();
    let disk: Arc<dyn Backend> = Arc::new(Faulty::with_rule(memory(), |call, path, _| {
        if call == Call::Replace && path.ends_with(kseg_log::internal::own_files::PENDING) {
            let log = LOG.get()?.upgrade()?;
            RACED.get_or_init(|| std::thread::spawn(move || append(&log)).join().unwrap());
        }
        None
    }));
    let log = open(&disk);
    LOG.set(Arc::downgrade(&log)).unwrap();
    append(&log).unwrap();

    log.truncate_exactly_to(Offset::new(2)).unwrap();
    assert!(matches!(RACED.get(), Some(Err(Error::Busy { .. }))));
    assert_eq!(offsets(&log), [0, 1]);
}

#[test]
fn a_failed_sync_wakes_a_waiting_reader_with_an_error() {
    struct Signal(crossbeam_channel::Sender<()>);
    impl Wake for Signal {
        fn wake(self: Arc<Self>) {
            self.0.send(()).unwrap();
        }
    }

    let faulty = Arc::new(Faulty::new(memory()));
    let log = Log::open_unreplicated(DIR, OpenOptions::new(faulty.clone())).unwrap();
    let (sender, woken) = crossbeam_channel::unbounded();
    let waker = Waker::from(Arc::new(Signal(sender)));
    let mut waiting = pin!(log.records(Offset::ZERO, Isolation::Committed).unwrap().readable());
    assert!(waiting.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

    log.append_record(None, Some(b"value")).unwrap();
    faulty.inject(Fault::on(Call::Flush).always());
    log.sync().unwrap_err();

    woken.recv().unwrap();
    let result = waiting.poll(&mut Context::from_waker(&waker));
    assert!(matches!(result, Poll::Ready(Err(Error::Fenced { .. }))), "{result:?}");
}
