//! Read, write and sync failures. Every available backend must give the same results and leak nothing.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Backend, BackendSpec, Call, Fault, Faulty, Metered};
use kseg_log::read::TimestampQuery;
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, OpenOptions, TopicPartition};

use crate::backends;
use crate::own_process::passed_in_own_process;
use crate::sample::{points, some};
use crate::skip::skip;
use crate::support::*;

/// Counts this process's open descriptors under `dir`.
fn descriptors(dir: &Path) -> usize {
    let open = std::fs::read_dir("/proc/self/fd").expect("the process's descriptors");
    open.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok())
        .filter(|to| to.starts_with(dir))
        .count()
}

fn append(log: &Log, size: usize) -> kseg_log::Result<kseg_log::append::AppendInfo> {
    log.append_as_leader(batch(1, 1, size), LeaderEpoch::new(0), Origin::Client)
}

fn singles(n: i64) -> Vec<(i64, i64)> {
    (0..n).map(|at| (at, at)).collect()
}

#[test]
fn short_reads_do_not_affect_recovery() {
    backends::with_each(|spec, backend, dir| {
        let faulty = Arc::new(Faulty::new(backend));
        let bench = Bench::below(dir, faulty.clone(), &[]);
        let log = bench.open();
        for _ in 0..12 {
            append(&log, 1000).expect(spec);
        }
        log.close().expect(spec);
        faulty.inject(Fault::on(Call::Read).short(7).always());
        let log = bench.open_unclean(0);
        assert_eq!(spans(&log, 0), singles(12), "{spec}");
        assert_eq!((log.size(), faulty.fired() > 100), (12_000, true), "{spec}");
    });
}

#[test]
fn short_writes_are_continued_and_empty_writes_fail() {
    backends::with_each(|spec, backend, dir| {
        let mut whole: Option<Vec<u8>> = None;
        for short in [None, Some(1), Some(511), Some(512), Some(999)] {
            let faulty = Arc::new(Faulty::new(backend.clone()));
            let above = dir.join(format!("{short:?}"));
            let bench = Bench::below(&above, faulty.clone(), &[]);
            let log = bench.open();
            for _ in 0..20 {
                if let Some(bytes) = short {
                    faulty.inject(Fault::on(Call::Write).role("log").short(bytes));
                }
                append(&log, 1000).expect(spec);
                log.flush(false).expect(spec);
            }
            log.close().expect(spec);
            let bytes = contents(&bench, &name(0, "log"));
            assert_eq!(bytes.len(), 20_000, "{spec} {short:?}");
            assert!(whole.get_or_insert_with(|| bytes.clone()) == &bytes, "{spec} {short:?}");
        }
        let faulty = Arc::new(Faulty::new(backend));
        let log = Bench::below(&dir.join("none"), faulty.clone(), &[]).open();
        faulty.inject(Fault::on(Call::Write).role("log").short(0).always());
        assert!(append(&log, 1000).map(drop).and_then(|()| log.flush(false)).is_err(), "{spec}");
        assert!(append(&log, 1000).is_err(), "{spec}: the written length is unknown");
    });
}

#[test]
fn thousands_of_tiny_batches_are_stored_in_order() {
    backends::with_each(|spec, backend, dir| {
        for count in some(2, [1024, 1025, 2048, 3000]) {
            let bench = Bench::below(&dir.join(count.to_string()), backend.clone(), &[]);
            let log = bench.open();
            for _ in 0..count {
                append(&log, 78).expect(spec);
            }
            log.flush(false).expect(spec);
            assert_eq!(spans(&log, 0), singles(count), "{spec}");
            log.close().expect(spec);
            assert_eq!(bench.size_of(&name(0, "log")), Some(count as u64 * 78), "{spec}");
            assert_eq!(spans(&bench.open_unclean(0), 0), singles(count), "{spec}");
        }
    });
}

#[test]
fn abandoned_log_keeps_a_prefix_of_its_appends() {
    backends::with_each(|spec, backend, dir| {
        for round in 0..20 {
            let bench = Bench::below(&dir.join(round.to_string()), backend.clone(), &[]);
            let log = bench.open();
            let sent = batch(1, round, 1000);
            log.append_as_leader(sent, LeaderEpoch::new(0), Origin::Client).expect(spec);
            log.abandon();
            drop(log);
            // These allocations would reuse a write buffer that was freed too early.
            std::hint::black_box((0..200).map(|_| vec![0x55_u8; 1000]).collect::<Vec<_>>());
            let log = bench.open_unclean(0);
            assert!(log.load_report().is_quiet(), "{spec}: {}", log.load_report());
            assert!([0, 1].contains(&log.log_end_offset().get()), "{spec}");
            if log.log_end_offset().get() == 1 {
                let found = log.offset_for_timestamp(TimestampQuery::Max).expect(spec).expect("a record");
                assert_eq!(found.timestamp.map(|t| t.get()), Some(round), "{spec}");
            }
        }
    });
}

#[test]
fn unsupported_direct_io_is_reported_at_open() {
    let Ok(tmpfs) = tempfile::tempdir_in("/dev/shm") else {
        return skip("tmpfs", "cannot write to /dev/shm");
    };
    for spec in ["std+direct", "uring+direct"] {
        // Detected up front or when the first file is opened.
        let requested: BackendSpec = spec.parse().expect("a specification");
        let refused = requested.open_in(tmpfs.path()).expect_err("no direct writes");
        assert!(refused.unavailable().is_some(), "{spec}: {refused}");
        let backend = match kseg_io_backends::open(spec) {
            Ok(backend) => backend,
            Err(error) => {
                skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, &error);
                continue;
            }
        };
        let error =
            Log::open_replica(tmpfs.path().join("t-0"), OpenOptions::new(backend)).expect_err("no log");
        for part in ["direct", "STATX_DIOALIGN", "/dev/shm", "t-0/"] {
            assert!(error.to_string().contains(part), "{spec}: {part:?} is missing in {error}");
        }
    }
    let requested: BackendSpec = "auto".parse().expect("a specification");
    let opened = requested.open_in(tmpfs.path()).expect("the next best");
    assert_eq!(opened.got.to_string(), "std");
    let log = Bench::below(&tmpfs.path().join("auto"), opened.backend, &[]).open();
    for _ in 0..10 {
        append(&log, 1000).map(drop).and_then(|()| log.flush(false)).expect("an append");
    }
}

#[test]
fn failed_sync_fails_all_writes_until_reopen() {
    backends::with(&["memory", "std", "std+direct", "uring", "uring+direct"], |spec, backend, dir| {
        let faulty = Arc::new(Faulty::new(backend));
        let options = || LogDirOptions::new(faulty.clone() as Arc<dyn Backend>);
        let path = dir.join("data");
        let data = LogDir::open_replica(&path, options()).expect(spec);
        let log = data.get_or_create(&TopicPartition::new("t", 0), None).expect(spec);
        faulty.inject(Fault::on(Call::Flush).role("log").nth(3).error(Fault::EIO));
        let mut first = None;
        for n in 1..=5 {
            let flushed = append(&log, 1000).map(drop).and_then(|()| log.flush(false));
            assert_eq!(flushed.is_ok(), n < 3, "{spec}: flush {n}");
            if let Err(error) = flushed {
                let text = first.get_or_insert_with(|| error.to_string());
                // A device failure takes the directory offline. That error also includes the original cause.
                let cause = text.rsplit(": ").next().unwrap_or_default();
                assert!(error.to_string().contains(cause), "{spec}: {error}: expected {cause}");
            }
        }
        assert_eq!((faulty.fired(), log.recovery_point().get()), (1, 2), "{spec}");
        drop(log);
        assert!(!data.shutdown().is_ok_and(|report| report.clean), "{spec}");
        let data = LogDir::open_replica(&path, options()).expect(spec);
        assert!(!data.was_clean(), "{spec}: no marker was written");
        let log = data.get_or_create(&TopicPartition::new("t", 0), None).expect(spec);
        assert!(log.log_end_offset().get() >= 2, "{spec}");
        append(&log, 1000).map(drop).and_then(|()| log.flush(false)).expect(spec);
    });
}

#[test]
fn appends_are_rejected_after_a_partial_write() {
    backends::with(&["memory", "std", "std+direct", "uring", "uring+direct"], |spec, backend, dir| {
        let reached = Arc::new(Metered::new(backend));
        let faulty = Arc::new(Faulty::new(reached.clone() as Arc<dyn Backend>));
        let bench = Bench::below(dir, faulty.clone(), &[]);
        let log = bench.open();
        for _ in 0..5 {
            append(&log, 1000).expect(spec);
            log.flush(false).expect(spec);
        }
        faulty.inject(Fault::on(Call::Write).role("log").error_after(400, Fault::EIO));
        assert!(append(&log, 1000).map(drop).and_then(|()| log.flush(false)).is_err(), "{spec}");
        reached.reset();
        for _ in 0..2 {
            assert!(append(&log, 1000).is_err(), "{spec}");
        }
        assert_eq!(reached.calls(Call::Write, "log").calls, 0, "{spec}: not even tried");
        assert_eq!(spans(&log, 0)[..5], singles(5), "{spec}");
        assert!(log.close().is_err(), "{spec}");
        let log = bench.open_unclean(0);
        assert_eq!((log.size(), log.log_end_offset().get()), (5000, 5), "{spec}");
        append(&log, 1000).map(drop).and_then(|()| log.flush(false)).expect(spec);
    });
}

#[test]
fn batches_are_contiguous_on_every_backend() {
    backends::with_each(|spec, backend, dir| {
        let bench = Bench::below(dir, backend, &[]);
        let log = bench.open();
        for n in 1..=5 {
            append(&log, 1000).expect(spec);
            log.flush(false).expect(spec);
            assert_eq!(log.size(), n * 1000, "{spec}");
        }
        log.close().expect(spec);
        assert_eq!(bench.size_of(&name(0, "log")), Some(5000), "{spec}");
        if spec != "memory" {
            let plain = kseg_io_backends::open("std").expect("std");
            assert_eq!(spans(&Bench::below(dir, plain, &[]).open(), 0), singles(5), "{spec}");
        }
    });
}

/// Returns the faults to inject.
fn faults() -> Vec<(&'static str, Fault)> {
    vec![
        ("EIO", Fault::on_any().error(Fault::EIO)),
        ("ENOSPC", Fault::on_any().error(Fault::ENOSPC)),
        ("EINTR", Fault::on_any().error(4)),
        ("EFBIG", Fault::on_any().error(27)),
        ("ENOENT", Fault::on_any().error(2)),
        ("EIO after 100 bytes", Fault::on_any().error_after(100, Fault::EIO)),
        ("ENOSPC after 100 bytes", Fault::on_any().error_after(100, Fault::ENOSPC)),
        ("ENOSPC from there on", Fault::on_any().error(Fault::ENOSPC).always()),
        ("a short call", Fault::on_any().short(100)),
        ("a failed sync", Fault::on(Call::Flush).error(Fault::EIO)),
        ("a failed sync of a directory", Fault::on(Call::SyncDir).error(Fault::EIO)),
        ("a failed rename", Fault::on(Call::Rename).error(Fault::EIO)),
        ("a write of nothing", Fault::on(Call::Write).short(0)),
    ]
}

/// The appended batches and the acknowledged end offset.
#[derive(Default)]
struct Workload {
    kept: Vec<Bytes>,
    durable: i64,
}

impl Workload {
    /// Opens a log, appends over rolls, waits now and then until all is durable, truncates, closes.
    fn run(&mut self, bench: &Bench) -> kseg_log::Result<()> {
        let log = Log::open_replica(&bench.dir, bench.options())?;
        for base in 0..6 {
            self.append(&log, base, base % 2 == 1)?;
        }
        self.durable = self.durable.min(4);
        log.truncate_to(Offset::new(4))?;
        for base in 4..8 {
            self.append(&log, base, base == 6)?;
        }
        log.close()
    }

    fn append(&mut self, log: &Log, base: i64, durable: bool) -> kseg_log::Result<()> {
        let bytes = batch_at(base, 1, 1, 400).freeze();
        self.kept.push(bytes.clone());
        log.append_as_follower(bytes, LeaderEpoch::new(0))?;
        let handle = log.durability()?;
        if durable {
            handle.wait()?;
            self.durable = base + 1;
        }
        Ok(())
    }
}

#[test]
fn io_errors_lose_no_acknowledged_data_and_leak_nothing() {
    backends::with(&["std", "std+direct", "uring", "uring+direct"], |spec, backend, dir| {
        for (name, fault) in some(2, faults()) {
            for n in points(1.., 90) {
                let what = format!("{spec}: {name} at call {n}");
                let above = dir.join(n.to_string());
                let faulty = Arc::new(Faulty::new(backend.clone()));
                faulty.inject(fault.clone().nth(n));
                let bench = Bench::below(&above, faulty.clone(), &[("internal.segment.bytes", "1500")]);
                let mut workload = Workload::default();
                let ended = workload.run(&bench);
                let fired = faulty.fired();
                drop((bench, faulty));
                assert_eq!(descriptors(&above), 0, "{what}: descriptors are left");
                assert!(workload.kept.iter().all(Bytes::is_unique), "{what}: a buffer is held");
                let bench = Bench::below(&above, backend.clone(), &[]);
                if let Err(error) = &ended {
                    let text = error.to_string();
                    // Creating a log also syncs the directories above it.
                    let synced =
                        |path: &Path| text.starts_with(&format!("sync directory of {}:", path.display()));
                    let is_named = text.contains(&*dir.to_string_lossy()) || dir.ancestors().any(synced);
                    assert!(is_named, "{what}: no file is named in {text}");
                }
                let log = bench.open_unclean(0);
                let (end, durable) = (log.log_end_offset(), workload.durable);
                assert!(end >= Offset::new(durable), "{what}: {durable} were acknowledged, it ends at {end}");
                let read = spans(&log, 0);
                assert_eq!(read, singles(read.len() as i64), "{what}");
                drop((log, bench));
                std::fs::remove_dir_all(&above).expect("removed");
                if fired == 0 {
                    ended.expect(&what);
                    break;
                }
            }
        }
    });
}

/// Appends and makes durable.
fn acknowledged(log: &Log) -> kseg_log::Result<()> {
    append(log, 1000)?;
    log.flush(false)
}

#[test]
fn full_disk_is_reported_and_the_log_stays_readable() {
    backends::with_each(|spec, backend, dir| {
        let faulty = Arc::new(Faulty::new(backend));
        let bench = Bench::below(dir, faulty.clone(), &[]);
        let log = bench.open();
        let acknowledged = || acknowledged(&log);
        acknowledged().expect(spec);
        // The epoch file is already written, and an index entry takes a few bytes. Direct I/O needs extra space for whole blocks.
        faulty.set_space(Some(if spec.contains("direct") { 60_000 } else { 9_100 }));
        let mut count = 1;
        while acknowledged().is_ok() {
            count += 1;
            assert!(count < 100, "{spec}: it is not full");
        }
        assert!(if spec.contains("direct") { count > 5 } else { count == 10 }, "{spec}: {count}");
        for _ in 0..5 {
            let error = acknowledged().expect_err("full").to_string();
            assert!(error.contains("No space left") && error.contains(".log"), "{spec}: {error}");
        }
        assert_eq!(spans(&log, 0)[..count], singles(count as i64), "{spec}");
        assert!(log.read(Offset::new(count as i64 - 1), 1 << 20, Isolation::LogEnd, true).is_ok());
        log.update_high_watermark(Offset::new(count as i64));
        log.increment_log_start_offset(Offset::new(2)).expect(spec);
        log.delete_old_segments().expect(spec);
        // Appends resume without a reopen once space is free.
        faulty.set_space(None);
        let next = log.log_end_offset();
        assert!(next >= Offset::new(count as i64), "{spec}");
        let info = append(&log, 1000).expect(spec);
        assert_eq!(info.first_offset, Some(next), "{spec}");
        log.flush(false).expect(spec);
        log.close().expect(spec);
        let log = bench.open_at(true, next.get() + 1, 2);
        assert_eq!(log.log_end_offset(), next.next(), "{spec}");
        assert_eq!(append(&log, 1000).expect(spec).first_offset, Some(next.next()), "{spec}");
        assert_eq!(spans(&log, 2), singles(next.get() + 2)[2..], "{spec}");
    });
}

#[test]
fn file_size_limit_is_reported_and_loses_nothing() {
    backends::with_each(|spec, backend, dir| {
        let faulty = Arc::new(Faulty::new(backend));
        let bench = Bench::below(dir, faulty.clone(), &[]);
        let log = bench.open();
        let acknowledged = || acknowledged(&log);
        acknowledged().expect(spec);
        let fault = || Fault::on(Call::Write).role("log").error(27).always();
        // The second fault occurs partway through a write.
        for fault in [fault(), Fault::on(Call::Write).role("log").error_after(100, 27).always()] {
            let before = log.recovery_point();
            faulty.inject(fault);
            for _ in 0..3 {
                let error = acknowledged().expect_err("it may not grow").to_string();
                assert!(error.contains("File too large") && error.contains(".log"), "{spec}: {error}");
            }
            assert_eq!(log.recovery_point(), before, "{spec}");
            assert_eq!(spans(&log, 0), singles(log.log_end_offset().get()), "{spec}");
            faulty.clear();
            acknowledged().expect(spec);
            assert_eq!(log.recovery_point(), log.log_end_offset(), "{spec}");
        }
        let end = log.log_end_offset().get();
        log.close().expect(spec);
        assert_eq!(spans(&bench.open_at(true, end, 0), 0), singles(end), "{spec}");
    });
}

/// Checks that the result of `end` cannot harm the records of the next open when it is dropped.
fn check_late_drop(end: impl Fn(Log, &Faulty) -> Box<dyn Any>) {
    let check = |spec: &str, backend, dir: &Path| {
        let faulty = Arc::new(Faulty::new(backend));
        let bench = Bench::below(dir, faulty.clone(), &[]);
        let log = bench.open();
        acknowledged(&log).expect(spec);
        log.roll(None).expect(spec);
        // Repeated syncs make most backends preallocate, and the last append stays in the buffer of some.
        (0..20).try_for_each(|_| acknowledged(&log)).expect(spec);
        append(&log, 1000).expect(spec);

        let held = end(log, &faulty);
        faulty.clear();

        let log = bench.open_unclean(0);
        (0..3).try_for_each(|_| acknowledged(&log)).expect(spec);
        let end = log.log_end_offset().get();
        log.close().expect(spec);
        drop(held);

        assert!(end >= 24, "{spec}: the log ends at {end}");
        assert_eq!(spans(&bench.open_unclean(0), 0), singles(end), "{spec}");
    };

    backends::with_each(check);
    // The drop of these appenders always has work, so a sample must not leave them out.
    for spec in ["std,zeroed=64k", "std+direct,chunk=16k,zeroed=64k,tail=8k"] {
        backends::with(&["memory", spec], check);
    }
}

#[test]
fn the_late_drop_of_a_read_or_a_listing_truncates_nothing() {
    type Hold = fn(&Log) -> Box<dyn Any>;
    let holders: [Hold; 2] = [
        |log| Box::new(log.read(Offset::new(1), 1 << 20, Isolation::LogEnd, true).expect("a read")),
        |log| Box::new(log.sealed_segments().expect("the segments")),
    ];
    let endings: [fn(&Log); 3] = [|_| {}, Log::abandon, |log| log.close().expect("closed")];

    for hold in holders {
        for end in endings {
            check_late_drop(|log, _| {
                let held = hold(&log);
                end(&log);
                held
            });
        }
    }
}

#[test]
fn the_late_drop_of_a_log_whose_close_failed_truncates_nothing() {
    let faults = [(Call::Write, Fault::ENOSPC), (Call::SetLen, Fault::ENOMEM)];
    for (call, error) in faults {
        check_late_drop(|log, faulty| {
            let read = log.read(Offset::new(1), 1 << 20, Isolation::LogEnd, true).expect("a read");
            faulty.inject(Fault::on(call).role("log").error(error).always());

            // Only some backends make that call.
            assert_eq!(log.close().is_err(), faulty.fired() > 0);
            Box::new((log, read))
        });
    }
}

#[test]
fn the_late_drop_of_a_segment_whose_rename_failed_truncates_nothing() {
    check_late_drop(|log, faulty| {
        let listed = log.sealed_segments().expect("the segments");
        faulty.inject(Fault::on(Call::SetLen).role("log").error(Fault::ENOMEM).always());
        faulty.inject(Fault::on(Call::Rename).role("log").always());

        log.truncate_to(Offset::ZERO).expect_err("a failed rename");
        Box::new(listed)
    });
}

#[test]
fn rolls_do_not_accumulate_descriptors() {
    if passed_in_own_process() {
        return;
    }

    backends::with_each(|spec, backend, dir| {
        let bench = Bench::below(dir, backend, &[("internal.segment.bytes", "1000")]);
        let log = bench.open();
        for n in 0..40 {
            append(&log, 1000).expect(spec);
            if n > 0 {
                // A consumer that stays with the first segment keeps it open.
                assert_eq!(read(&log, 0), (0, 1000), "{spec}");
            }
        }
        assert_eq!(bases(&log).len(), 40, "{spec}");
        let before = descriptors(dir);
        for _ in 0..20 {
            append(&log, 1000).expect(spec);
        }
        assert_eq!((bases(&log).len(), descriptors(dir)), (60, before), "{spec}");
        assert_eq!(spans(&log, 0).len(), 60, "{spec}");
    });
}
