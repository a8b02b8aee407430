use std::sync::Arc;

use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Call, Fault, Faulty, Metered, PowerLoss};

use crate::support::*;

#[test]
fn an_append_is_one_write_and_no_other_call() {
    let metered = Arc::new(Metered::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(metered.clone(), &[]);
    let log = bench.open();
    lead(&log, 1, 1, 1000); // opens what is opened lazily, writes the epoch
    let before = metered.total();
    for n in 0..20 {
        lead(&log, 1, n, 1000);
    }
    assert_eq!(metered.total() - before, 20);
}

#[test]
fn failed_flush_makes_the_log_read_only_until_reopen() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    faulty.inject(Fault::on(Call::Flush).role("log"));
    let failed = log.flush(false).expect_err("a failed sync");
    assert_eq!(failed.kafka_name(), "IOException");
    assert!(failed.to_string().contains("00000000000000000000.log"), "{failed}");
    assert_eq!(log.recovery_point().get(), 0);
    let refused =
        log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(0), Origin::Client).expect_err("fenced");
    assert_eq!(refused.kafka_name(), "KafkaStorageException");
    assert!(log.flush(false).is_err() && log.roll(None).is_err());
    assert_eq!(read(&log, 0), (0, 100));
    log.abandon();
    let log = bench.open_unclean(0);
    assert_eq!(lead(&log, 1, 1, 100).first_offset, Some(Offset::new(1)));
}

#[test]
fn a_failed_write_uses_no_offset() {
    for short in [false, true] {
        let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
        let bench = Bench::on(faulty.clone(), &[]);
        let log = bench.open();
        lead(&log, 1, 1, 100);
        if short {
            faulty.inject(Fault::on(Call::Write).role("log").short(40));
        } else {
            faulty.inject(Fault::on(Call::Write).role("log"));
        }
        let result = log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(0), Origin::Client);
        if short {
            // A short write is continued.
            assert_eq!(result.expect("an append").first_offset, Some(Offset::new(1)));
        } else {
            result.expect_err("a failed write");
            assert_eq!((log.log_end_offset().get(), read(&log, 0)), (1, (0, 100)));
            log.abandon();
            let log = bench.open_unclean(0);
            assert_eq!(log.log_end_offset().get(), 1);
        }
    }
}

#[test]
fn a_segment_that_could_not_be_renamed_is_not_removed_later() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open();
    for n in 0..15 {
        if n == 10 {
            log.roll(None).expect("a roll");
        }
        lead(&log, 1, n, 100);
    }
    faulty.inject(Fault::on(Call::Rename).role("log"));
    log.truncate_to(Offset::new(8)).expect_err("a failed rename");
    // After a partial failure, the log rejects appends and no files are removed.
    assert!(log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(0), Origin::Client).is_err());
    bench.scheduler.advance(3_600_000);
    assert!(bench.size_of("00000000000000000010.log").is_some());
}

#[test]
fn failed_epoch_write_is_retried_by_the_next_append() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    faulty.inject(Fault::on(Call::Replace));
    // After such a jump, the append writes the file first.
    let epoch = LeaderEpoch::new(70_000);
    let append = || log.append_as_leader(batch(1, 1, 100), epoch, Origin::Client);
    append().expect_err("the epoch file");
    assert_eq!((log.log_end_offset().get(), log.latest_epoch()), (1, Some(LeaderEpoch::new(0))));
    append().expect("an append");
    log.close().expect("closed");
    assert_eq!(bench.open().latest_epoch(), Some(epoch));
}

#[test]
fn background_errors_are_recorded() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = bench.open_as_broker();
    let last = || log.state(false).expect("state").last_background_error.map(|t| (t.task, t.error));
    for n in 0..10 {
        lead(&log, 1, n, 100);
        if n == 4 {
            log.roll(None).expect("a roll");
        }
    }
    assert_eq!(last(), None);

    log.update_high_watermark(Offset::new(10));
    log.increment_log_start_offset(Offset::new(5)).expect("moved");
    log.delete_old_segments().expect("retention");
    faulty.inject(Fault::on(Call::Remove).role("deleted"));
    bench.scheduler.advance(3_600_000);
    let (task, error) = last().expect("a failed removal");
    assert_eq!(task, "delete-file");
    assert!(error.contains("00000000000000000000.log.deleted"), "{error}");

    faulty.inject(Fault::on(Call::Replace));
    log.increment_log_start_offset(Offset::new(7)).expect("moved all the same");
    let (task, error) = last().expect("a failed write");
    assert_eq!(task, "leader-epoch-cache-flush");
    assert!(error.contains("leader-epoch-checkpoint"), "{error}");

    faulty.inject(Fault::on(Call::Flush).role("log"));
    log.roll(None).expect("the flush is deferred");
    let (task, error) = last().expect("a failed flush");
    assert_eq!((task, log.recovery_point().get()), ("flush-log", 7));
    assert!(error.contains(".log"), "{error}");
    assert_eq!(log.last_background_error().map(|t| t.at_ms), Some(13_600_000));
    assert!(log.append_as_leader(batch(1, 1, 100), LeaderEpoch::new(0), Origin::Client).is_err());
}

/// A log with an index entry for each batch: 384 of them fill a block of the offset index.
fn densely_indexed(faulty: &Arc<Faulty>) -> Bench {
    Bench::on(faulty.clone(), &[("index.interval.bytes", "1")])
}

#[test]
fn first_append_is_rejected_without_space_for_a_time_index_entry() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let log = densely_indexed(&faulty).open();

    faulty.inject(Fault::on(Call::WriteFile).role("timeindex").always().error(Fault::ENOSPC));
    let full = log.append_as_leader(batch(1, 0, 100), LeaderEpoch::new(0), Origin::Client).expect_err("full");
    assert!(full.to_string().contains("timeindex: No space"), "{full}");
    assert_eq!((full.kafka_name(), log.log_end_offset().get(), log.size()), ("IOException", 0, 0));

    faulty.clear();
    assert_eq!(lead(&log, 1, 0, 100).first_offset, Some(Offset::ZERO));
}

#[test]
fn write_indexes_writes_the_entries_that_a_close_would() {
    let bench = densely_indexed(&Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory"))));
    let log = bench.open();
    (0..500).for_each(|n| _ = lead(&log, 1, n, 100));
    let files = || ["index", "timeindex"].map(|kind| contents(&bench, &name(0, kind)));

    log.write_indexes();
    let written = files();
    log.close().expect("closed");

    let closed = files();
    assert_eq!([closed[0].len(), closed[1].len()], [499 * 8, 499 * 12]);
    assert!(written[0].starts_with(&closed[0]) && written[1].starts_with(&closed[1]));
}

#[test]
fn log_opens_without_space_for_its_lost_indexes() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = densely_indexed(&faulty);
    let log = bench.open();
    (0..20).for_each(|n| _ = lead(&log, 1, n, 100));
    log.close().expect("closed");

    for clean in [true, false] {
        for kind in ["index", "timeindex"] {
            remove(&bench, &name(0, kind));
            faulty.inject(Fault::on(Call::Write).role(kind).always().error(Fault::ENOSPC));
        }
        let log = bench.open_at(clean, 20, 0);
        assert_eq!((spans(&log, 0).len(), read(&log, 19)), (20, (19, 100)));
        log.close().expect("closed");
    }
}

#[test]
fn mapped_indexes_grow_without_fallocate_support() {
    let disk = PowerLoss::imitating("std,index=mmap".parse().expect("a backend"), 0);
    let faulty = Arc::new(Faulty::new(Arc::new(disk)));
    let bench = densely_indexed(&faulty);
    let log = bench.open();
    lead(&log, 1, 0, 100);
    let path = bench.dir.join(name(0, "index"));
    for n in 1..600 {
        // `EOPNOTSUPP` forces the fallback that writes zeros.
        faulty.inject(Fault::on(Call::Reserve).error(95));
        lead(&log, 1, n, 100);
        faulty.clear();
    }
    assert!(bench.backend.names().stat(&path).expect("stat").is_some());
    log.close().expect("closed");
    let log = bench.open_at(true, 600, 0);
    assert_eq!((spans(&log, 0).len(), log.load_report().is_quiet()), (600, true));
}
