//! A log that is opened and written with default options loses and hides nothing.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{Batches, LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::broker::TransactionVersion;
use kseg_log::{BatchWriter, Error, Log, LogDir, LogDirOptions, OpenOptions, TopicPartition, WriterOptions};

use crate::real_files;
use crate::sample::some;
use crate::support::*;

fn open(bench: &Bench) -> Log {
    Log::open_replica(&bench.dir, bench.options()).unwrap()
}

fn on(backend: Arc<dyn Backend>) -> Bench {
    Bench::on(backend, &[("segment.index.bytes", "4096")])
}

/// Reads the whole log and verifies every checksum.
fn assert_readable(log: &Log) {
    let mut next = log.log_start_offset();
    while next < log.log_end_offset() {
        let bytes = bytes_of(log, next.get()).unwrap();
        next = Batches::partial(&bytes)
            .map(|batch| batch.unwrap().verify().unwrap().next_offset())
            .last()
            .unwrap();
    }
}

#[test]
fn power_loss_never_leaves_a_log_unreadable() {
    for seed in some(25, 0..200) {
        let disk = Arc::new(PowerLoss::new());
        let bench = on(disk.clone());
        let mut log = open(&bench);
        lead(&log, 1, 1, 100);
        log.flush(false).unwrap();
        if seed % 2 == 0 {
            // Leaves a checkpoint above the records that follow.
            (0..5).for_each(|_| _ = lead(&log, 1, 1, 9000));
            log.roll(None).unwrap();
            log.close().unwrap();
            log = open(&bench);
            log.truncate_to(Offset::new(1)).unwrap();
        }
        (0..5).for_each(|_| _ = lead(&log, 1, 1, 9000));
        let bench = on(Arc::new(disk.after(Loss::Random(seed))));
        let log = open(&bench);
        assert_eq!(log.load_report().missing_up_to, None, "seed {seed}");
        let acknowledged = lead(&log, 1, 1, 100).last_offset.unwrap();
        assert!(acknowledged > Offset::ZERO, "seed {seed}");
        assert_readable(&log);
        log.close().unwrap();
        let log = Log::open_replica(&bench.dir, OpenOptions { clean: false, ..bench.options() }).unwrap();
        assert_eq!(log.log_end_offset(), acknowledged.next(), "seed {seed}");
    }
}

#[test]
fn recovery_only_reads_what_a_crash_may_have_damaged() {
    let bench = Bench::new(&[]);
    let recovered = || open(&bench).load_report().recovered.iter().map(|base| base.get()).collect::<Vec<_>>();
    let log = open(&bench);
    for _ in 0..3 {
        lead(&log, 1, 1, 100);
        log.roll(None).unwrap();
    }
    log.abandon();
    assert_eq!(recovered(), [3]);
    open(&bench).close().unwrap();
    assert_eq!(recovered(), [0; 0]);

    // Another program appends and crashes without updating the checkpoint.
    open(&bench).close().unwrap();
    lead(
        &Log::open_replica(&bench.dir, OpenOptions { caller_stores_offsets: true, ..bench.options() })
            .unwrap(),
        1,
        1,
        100,
    );
    assert_eq!(recovered(), [3]);

    open(&bench).close().unwrap();
    remove(&bench, "kseg-state");
    assert_eq!(recovered(), [3]);
}

#[test]
fn the_log_start_offset_survives_power_loss_and_a_change_of_owner() {
    let disk = Arc::new(PowerLoss::new());
    let log = open(&on(disk.clone()).in_data_dir());
    (0..10).for_each(|_| _ = lead(&log, 1, 1, 100));
    log.flush(false).unwrap();
    log.advance_high_watermark(Offset::new(10));
    log.delete_records_before(Some(Offset::new(5))).unwrap();
    let bench = on(Arc::new(disk.after(Loss::Random(1))));
    let log = open(&bench);
    assert_eq!(log.log_start_offset().get(), 5);
    log.advance_high_watermark(Offset::new(10));
    assert_eq!(log.advance_high_watermark(Offset::new(7)).get(), 10);
    log.close().unwrap();
    assert_eq!(open(&bench).high_watermark().get(), 10);

    let parent: &Path = bench.dir.parent().unwrap();
    let dir = LogDir::open_replica(parent, options(&bench)).unwrap();
    let adopted = dir.get_or_create(log.partition(), None).unwrap();
    assert_eq!(adopted.log_start_offset().get(), 5);
    adopted.truncate_fully_and_start_at(Offset::new(2), None).unwrap();
    lead(&adopted, 1, 1, 100);
    assert!(dir.shutdown().unwrap().clean);
    assert_eq!(spans(&open(&bench), 2), [(2, 2)]);
    assert!(
        !LogDir::open_replica(parent, options(&bench)).unwrap().was_clean(),
        "a standalone log has written since"
    );
}

#[test]
fn a_dropped_writer_appends_its_buffer_or_reports_why_not() {
    let log = Arc::new(open(&Bench::new(&[])));
    let write = || {
        let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
        writer.append(None, None, Some(b"v"), &[]).unwrap();
        writer
    };
    drop(write());
    assert_eq!(log.log_end_offset().get(), 1);

    let late = write();
    log.close().unwrap_err();
    drop(late);
    assert!(log.last_background_error().is_some());
}

#[test]
fn a_keyless_record_fails_alone_after_a_topic_becomes_compacted() {
    let log = Arc::new(open(&Bench::new(&[])));
    let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    for index in 0..100 {
        if index == 10 {
            log.update_config(config(&[("cleanup.policy", "compact")])).unwrap();
        }
        let result = writer.append(None, (index % 50 != 0).then_some(b"k"), Some(b"v"), &[]);
        assert_eq!(result.is_err(), index == 50);
    }
    writer.flush().unwrap();
    assert_eq!(log.log_end_offset().get(), 99);
}

#[test]
fn flush_durable_covers_batches_that_were_already_appended() {
    let log = Arc::new(open(&Bench::new(&[])));
    let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    writer.append(None, None, Some(b"v"), &[]).unwrap();
    writer.poll().unwrap().unwrap();
    writer.flush_durable().unwrap().unwrap().1.wait().unwrap();
    assert_eq!(log.recovery_point().get(), 1);
    assert!(writer.flush_durable().unwrap().is_none());
}

#[test]
fn bytes_that_are_not_a_batch_are_never_acknowledged() {
    let (log, epoch) = (open(&Bench::new(&[])), LeaderEpoch::new(0));
    let durable = |bytes: &[u8]| {
        log.append_as_leader_durable(bytes.into(), epoch, Origin::Client, TransactionVersion::V0)
    };
    let whole = batch(1, 1, 100);
    for bytes in [b"hello", &whole[..99]] {
        assert!(matches!(durable(bytes), Err(Error::InvalidRecord { .. })));
        assert!(durable(&[&whole, bytes].concat()).is_err());
    }
    assert!(log.append_as_leader("hello".into(), epoch, Origin::Client).is_err());
    assert_eq!(log.size(), 0);
}

#[test]
fn flush_ms_applies_to_a_lone_log() {
    let bench = Bench::new(&[("flush.ms", "10")]);
    let log = open(&bench);
    lead(&log, 1, 1, 100);
    assert_eq!(log.recovery_point().get(), 0);
    bench.scheduler.advance(10);
    assert_eq!(log.recovery_point().get(), 1);

    log.update_config(config(&[("flush.ms", "0")])).unwrap();
    lead(&log, 1, 1, 100);
    assert_eq!(log.recovery_point().get(), 2);
}

#[test]
fn a_second_process_cannot_open_the_log() {
    const CHILD: &str = "KSEG_TEST_LOCKED_LOG";
    let backend = real_files::backend();
    if let Some(path) = std::env::var_os(CHILD) {
        let bench = Bench::below(path.as_ref(), backend, &[]);
        assert!(matches!(Log::open_replica(&bench.dir, bench.options()), Err(Error::Locked { .. })));
        assert!(matches!(LogDir::open_replica(path, options(&bench)), Err(Error::Locked { .. })));
        return;
    }
    let data = tempfile::tempdir().unwrap();
    let assert_excluded = || {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output =
            child.arg("a_second_process_cannot_open_the_log").env(CHILD, data.path()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    };
    let bench = Bench::below(data.path(), backend, &[]).in_data_dir();
    let log = open(&bench);
    Log::open_replica(data.path().join("sibling-0"), bench.options()).unwrap().close().unwrap();
    assert_excluded();
    log.close().unwrap();
    let _dir = LogDir::open_replica(data.path(), options(&bench)).unwrap();
    std::fs::read(data.path().join(".lock")).unwrap();
    assert_excluded();
}

#[test]
fn a_brokers_directory_ends_the_saved_retention_of_a_lone_log() {
    for (is_broker, deleted) in [(false, 1), (true, 0)] {
        let mut bench = Bench::new(&[("retention.ms", "604800000")]);
        lead(&open(&bench), 1, 1, 100);
        bench.config = config(&[]);
        if is_broker {
            let path = bench.dir.with_file_name("meta.properties");
            bench.backend.names().write(&path, b"version=0\nbroker.id=1\n", true).unwrap();
        }
        bench.clock.set(30 * 86_400_000);
        let log = open(&bench);
        log.advance_high_watermark(log.log_end_offset());
        assert_eq!(log.delete_old_segments().unwrap().deleted, deleted);
    }
}

#[test]
fn the_default_scheduler_frees_the_space_of_deleted_segments() {
    let bench = Bench::new(&[("file.delete.delay.ms", "1"), ("retention.ms", "604800000")]);
    let options = OpenOptions { config: bench.config.clone(), ..OpenOptions::new(bench.backend.clone()) };
    let log = Log::open_replica(&bench.dir, options).unwrap();
    lead(&log, 1, 1, 100);
    log.advance_high_watermark(log.log_end_offset());
    assert_eq!(log.delete_old_segments().unwrap().deleted, 1);

    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    let has_deleted_file = || {
        let entries = bench.backend.names().list_names(&bench.dir).unwrap();
        entries.iter().any(|entry| entry.name.to_string_lossy().ends_with(".deleted"))
    };
    while has_deleted_file() {
        assert!(std::time::Instant::now() < deadline, "the deleted files stay");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

#[test]
fn a_directory_keeps_what_a_lone_log_committed() {
    let (bench, partition) = (Bench::new(&[]), TopicPartition::new("t", 0));
    let open_dir = || LogDir::open_replica(bench.dir.parent().unwrap(), options(&bench)).unwrap();
    let dir = open_dir();
    lead(&dir.get_or_create(&partition, None).unwrap(), 2, 1, 100);
    dir.shutdown().unwrap();
    let log = open(&bench);
    log.advance_high_watermark(log.log_end_offset());
    log.close().unwrap();
    assert_eq!(open_dir().get_or_create(&partition, None).unwrap().high_watermark().get(), 2);
}

#[test]
fn configuration_for_one_purpose_does_not_enable_cleanup_elsewhere() {
    let bench = Bench::new(&[]);
    let open_dir = |pairs: &[(&str, &str)]| {
        LogDir::open_replica(
            bench.dir.parent().unwrap(),
            LogDirOptions { config: config(pairs), ..options(&bench) },
        )
        .unwrap()
    };
    open_dir(&[("cleanup.policy", "compact")]).shutdown().unwrap();
    let dir = open_dir(&[]);
    dir.create_topic("t", 1, [("retention.ms", "-1")]).unwrap();
    let log = dir.get_or_create(&TopicPartition::new("t", 0), Some(config(&[("segment.ms", "5")]))).unwrap();
    let config = log.config();
    assert_eq!((config.segment_ms, config.retention_ms, config.cleanup_policy.compact), (5, -1, false));
}
