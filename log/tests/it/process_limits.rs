//! Running out of descriptors or memory fails one call, and open segments are bounded.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::{Call, Fault, Faulty, open};
use kseg_log::directory::LoadOptions;
use kseg_log::{Isolation, Log, LogDir, LogDirOptions, OpenOptions, Result, TopicPartition};

use crate::own_process::with_descriptors;
use crate::real_files;
use crate::sample::{is_full, points, size};
use crate::scratch::scratch;
use crate::support::*;
use crate::sweep::sweep;

const CONFIG: &[(&str, &str)] = &[("index.interval.bytes", "1"), ("retention.ms", "-1")];

fn open_dir(bench: &Bench, path: &Path) -> (LogDir, Arc<Log>) {
    let dir = LogDir::open_replica(path, options(bench)).expect("a directory");
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).expect("a log");
    (dir, log)
}

fn append(log: &Log) -> Result<()> {
    let bytes = batch(1, log.log_end_offset().get(), 100);
    log.append_as_leader(bytes, LeaderEpoch::new(0), Origin::Client).map(drop)
}

fn abort(log: &Log) -> Result<()> {
    log.append_as_leader(marker_bytes(0, (7, 0), false, 0), LeaderEpoch::new(0), Origin::Coordinator)
        .map(drop)
}

fn singles(offsets: std::ops::Range<i64>) -> Vec<(i64, i64)> {
    offsets.map(|offset| (offset, offset)).collect()
}

/// Runs a workload with one fault, retrying a failed call once. Returns whether the fault was reached.
fn survives(spec: &str, fault: Fault) -> bool {
    let temp = scratch();
    let faulty = Arc::new(Faulty::new(open(spec).expect(spec)));
    let bench = Bench::on(faulty.clone(), CONFIG);
    let (dir, log) = open_dir(&bench, temp.path());
    let context = format!("{spec}, {fault:?}");
    let retry = |call: &dyn Fn() -> Result<()>| {
        let fired = faulty.fired();
        if let Err(error) = call() {
            assert!(faulty.fired() > fired, "{context}: a later call failed: {error}");
            call().unwrap_or_else(|again| panic!("{context}: {error}, then {again}"));
        }
    };
    faulty.inject(fault);
    for _ in 0..2 {
        (0..3).for_each(|_| retry(&|| append(&log)));
        retry(&|| log.roll(None).map(drop));
    }
    // Replaces the empty active segment. Not retried: appends must be safe either way.
    let _ = log.roll(None);
    retry(&|| Draft::new(1).of(7, 0, 0).transactional().lead(&log).map(drop));
    retry(&|| abort(&log));
    retry(&|| log.aborted_transactions(Offset::ZERO, Offset::new(8)).map(|all| assert_eq!(all.len(), 1)));
    retry(&|| log.roll(None).map(drop));
    retry(&|| append(&log));
    retry(&|| log.flush(false));
    (0..2).for_each(|_| retry(&|| log.release_idle_segments().map(drop)));
    retry(&|| {
        let region = log.read(Offset::new(4), 1000, Isolation::LogEnd, true)?.region.expect("batches");
        assert_eq!(region.to_bytes()?.len(), 200, "{context}");
        Ok(())
    });
    log.update_high_watermark(Offset::new(9));
    retry(&|| log.delete_records_before(Some(Offset::new(3))).map(drop));
    retry(&|| log.delete_old_segments().map(drop));
    bench.scheduler.advance(120_000);
    retry(&|| dir.checkpoint());
    retry(&|| dir.topics().map(drop));
    faulty.clear();

    assert_eq!(dir.offline(), None, "{context}");
    append(&log).expect(&context);
    assert!(dir.shutdown().expect(&context).clean, "{context}");
    drop((dir, log));
    let (_dir, log) = open_dir(&bench, temp.path());
    assert!(log.load_report().cuts.is_empty(), "{context}");
    assert_eq!((log.log_start_offset().get(), spans(&log, 3)), (3, singles(3..10)), "{context}");
    assert_eq!(aborted(&log), [(7, 6, 7, 8)], "{context}");
    faulty.fired() > 0
}

/// Fails each backend call of the workload in turn, except for the syncs themselves.
fn fail_each_call(spec: &str, errno: i32) {
    use Call::*;
    let mut calls = vec![
        Write, SetLen, Reserve, Advise, Read, Len, Map, MapView, Open, CreateDir, List, Stat, Rename, Remove,
        ReadFile, WriteFile, Replace,
    ];
    if errno != Fault::ENOMEM {
        calls.extend([SyncDir, SyncFile]);
    }
    for call in calls {
        let fails = |n| survives(spec, Fault::on(call).nth(n).error(errno));
        let is_optional = matches!(call, Advise | Reserve | Map | MapView | CreateDir | List);

        assert!(fails(1) || is_optional, "the workload made no {call:?} call");
        sweep(2.., 6, fails);
    }
}

#[test]
fn a_limit_at_any_backend_call_fails_one_call() {
    fail_each_call("memory", Fault::ENOMEM);
    for n in points(0..2, 2) {
        fail_each_call("memory", [Fault::EMFILE, Fault::ENFILE][n as usize]);
    }
}

#[test]
fn a_limit_at_any_call_on_real_files_fails_one_call() {
    fail_each_call(&real_files::spec_or("std"), Fault::EMFILE);
}

#[test]
fn a_limit_while_an_index_is_mapped_fails_at_most_one_call() {
    for call in [Call::Reserve, Call::Map] {
        let fails = |n| survives("std,index=mmap", Fault::on(call).nth(n).error(Fault::ENOMEM));
        assert!(fails(1), "the workload made no {call:?} call");
        sweep(2.., 6, fails);
    }
}

#[test]
fn a_limit_while_padding_is_removed_fails_one_call() {
    sweep(1.., 1, |n| survives("mmap", Fault::on(Call::Len).nth(n).error(Fault::EMFILE)));
}

#[test]
fn a_sync_that_runs_out_of_memory_still_fences() {
    for call in [Call::Flush, Call::SyncDir] {
        let faulty = Arc::new(Faulty::new(open("memory").expect("memory")));
        let (dir, log) = open_dir(&Bench::on(faulty.clone(), CONFIG), Path::new("/data"));
        append(&log).expect("an append");
        faulty.inject(Fault::on(call).error(Fault::ENOMEM));
        log.flush(false).expect_err("a failed sync");
        assert!(dir.offline().is_some() && append(&log).is_err() && log.flush(false).is_err());
    }
}

#[test]
fn a_real_shortage_leaves_the_log_usable() {
    with_descriptors(1024, |path| {
        let (dir, log) = open_dir(&Bench::on(real_files::backend(), CONFIG), path);
        Draft::new(1).of(7, 0, 0).transactional().lead(&log).expect("an append");
        let held: Vec<_> = std::iter::from_fn(|| File::open(path).ok()).collect();
        abort(&log).expect("the index entry waits in memory");
        // These fill more than a block of the offset index, which waits in memory too.
        let appended = (0..20_000).take_while(|_| append(&log).is_ok()).count() as i64;
        assert!(appended == 20_000 && log.roll(None).is_err() && log.truncate_to(Offset::ZERO).is_err());
        assert!(log.flush(false).is_err() && dir.checkpoint().is_err());
        drop(held);
        append(&log).expect("an append");
        assert_eq!((spans(&log, 0), aborted(&log)), (singles(0..appended + 3), vec![(7, 0, 1, 2)]));
        assert!(dir.shutdown().expect("a shutdown").clean);
    });
}

#[test]
fn eviction_does_not_hide_a_failed_sync() {
    with_descriptors(1024, |path| {
        let faulty = Arc::new(Faulty::new(real_files::backend()));
        faulty.inject(Fault::on(Call::Flush).under(path.join(name(0, "log"))));
        let sealed = |base| {
            let offset = Offset::new(base);
            let config = kseg_segment::SegmentConfig::default();
            let segment =
                kseg_segment::Segment::create(faulty.clone(), path, offset, config, 0).expect("a segment");
            segment.append(offset, batch_at(base, 1, 1, 100).freeze()).expect("an append");
            segment.seal().expect("sealed");
            segment
        };
        let segments: Vec<_> = (0..300).map(sealed).collect();
        assert_eq!((faulty.fired(), segments.iter().filter(|s| s.is_open()).count()), (1, 120));
        assert!(segments[0].flush(true).is_err() && segments[1].flush(true).is_ok());
    });
}

#[test]
fn few_descriptors_limit_the_threads_that_load_logs() {
    with_descriptors(96, |path| {
        for index in 0..16 {
            std::fs::create_dir(path.join(format!("t-{index}"))).expect("a folder");
        }
        let dir = LogDir::open_replica(path, LogDirOptions::new(real_files::backend())).expect("a directory");

        let threads = Mutex::new(HashSet::new());
        let options = LoadOptions {
            threads: 16,
            progress: &|_| {
                threads.lock().expect("no panic").insert(std::thread::current().id());
                // A slow load leaves work for every thread.
                std::thread::sleep(Duration::from_millis(10));
            },
            ..LoadOptions::default()
        };
        dir.load_all(options).expect("the logs");

        let used = threads.into_inner().expect("no panic").len();
        assert!((1..=3).contains(&used), "{used} threads");
    });
}

#[test]
fn segments_can_outnumber_the_descriptors_tenfold() {
    let (count, limit) = if is_full() { (10_000, 1024) } else { size((400, 40), (1000, 104)) };
    with_descriptors(limit, |path| {
        let per_file = real_files::descriptors_per_file();
        // Syncs are skipped for speed: the test loses no power.
        let faulty = Arc::new(Faulty::new(real_files::backend()));
        for call in [Call::Flush, Call::SyncFile, Call::SyncDir] {
            faulty.inject(Fault::on(call).always().lost());
        }
        let bench = Bench::below(path, faulty, CONFIG);
        let scan = |log: &Log| {
            std::thread::scope(|scope| {
                for from in [0, count] {
                    scope.spawn(move || assert!(spans(log, from) == singles(from..2 * count)));
                }
            });
            let maps = std::fs::read_to_string("/proc/self/maps").expect("the maps");
            assert!(maps.lines().filter(|line| line.ends_with("index")).count() <= 2 * (16_384 + 1));
            assert!(
                std::fs::read_dir("/proc/self/fd").expect("the descriptors").count()
                    < per_file * limit / 8 + 16
            );
        };
        let log = bench.open();
        for _ in 0..count {
            append(&log).and_then(|()| append(&log)).and_then(|()| log.roll(None)).expect("a segment");
        }
        log.abandon();
        let from_zero = kseg_log::OpenOptions { clean: false, ..bench.options() };
        let log = Log::open_replica(&bench.dir, OpenOptions { caller_stores_offsets: true, ..from_zero })
            .expect("a log");
        assert_eq!(
            (log.load_report().recovered.len(), log.load_report().cuts.len()),
            (count as usize + 1, 0)
        );
        scan(&log);
        log.close().expect("closed");
        scan(&bench.open());
    });
}
