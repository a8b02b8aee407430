//! Recovery that starts at a resume point inside a segment.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_io_backends::{Backend, Call, Loss, Metered, PowerLoss};
use kseg_log::{LogDir, LogDirOptions, Offset, TopicPartition};
use kseg_repair::Verifier;
use kseg_store::{Durability, ErrorKind, Partition, Record, Result, Store, TopicConfig};

use crate::journal::losses;
use crate::sample::points;
use crate::sweep::{simulated_disk, sweep_copies};
use crate::topics::{builder, eventually, with_fixed_schedule};

const POINTS: &str = "/data/kseg-manifest";
const SEGMENT: &str = "/data/t-0/00000000000000000000";

/// Opens a store that takes a point after 1 KiB of a partition, and by itself only after 1 MiB.
fn open(disk: Arc<dyn Backend>) -> Result<(Store, Partition)> {
    let store = builder(disk).recovery_size(4 << 20).open("/data")?;
    let partition = store.topic("t")?.partition(0)?;
    Ok((store, partition))
}

/// Returns a timestamp that rises with the offset, except that record 3 is the newest of all.
fn time(offset: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(if offset == 3 { 1 << 18 } else { 1 + offset })
}

fn value(offset: u64) -> String {
    format!("{offset:-<700}")
}

fn append(partition: &Partition, count: u64) -> Result<()> {
    (partition.end_offset()..).take(count as usize).try_for_each(|offset| {
        partition.append(Record::new(value(offset)).timestamp(time(offset)))?.wait().map(drop)
    })
}

/// Returns a crashed store with `before` records below its resume point, and `after` above it.
fn crashed(before: u64, after: u64, loss: Loss) -> Arc<PowerLoss> {
    let disk = Arc::new(simulated_disk());
    let (store, partition) = open(disk.clone()).unwrap();
    append(&partition, before).unwrap();
    partition.flush_to_segments().and_then(|()| store.run_maintenance()).unwrap();
    append(&partition, after).and_then(|()| partition.flush_to_segments()).unwrap();
    Arc::new(disk.after(loss))
}

/// Checks that scans, point reads and lookups by time find exactly the first `count` records.
#[track_caller]
fn check(partition: &Partition, count: u64, case: &str) {
    let values = partition.read_all().unwrap().map(|record| record.unwrap().value().unwrap().to_vec());
    assert!(values.eq((0..count).map(|offset| value(offset).into_bytes())), "{case}");
    for offset in 0..count {
        assert_eq!(
            partition.get(offset).unwrap().map(|found| found.timestamp()),
            Some(time(offset)),
            "{case}"
        );
        let found = partition.read_since(time(offset)).unwrap().next().map(|first| first.unwrap().offset());
        assert_eq!(found, Some(offset.min(3)), "{case}");
    }
}

fn edit(disk: &dyn Backend, path: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = disk.names().read(path.as_ref(), 1 << 30).unwrap().unwrap();
    change(&mut bytes);
    disk.names().write(path.as_ref(), &bytes, true).unwrap();
}

/// Returns the bytes of `.log` files that opening the store reads.
fn bytes_read(disk: Arc<PowerLoss>, count: u64) -> u64 {
    let disk = Arc::new(Metered::new(disk));
    let (_store, partition) = open(disk.clone()).unwrap();
    let read = disk.calls(Call::Read, "log").bytes;
    assert_eq!(partition.end_offset(), count);
    read
}

#[test]
fn a_restart_reads_as_much_for_ten_times_the_records() {
    with_fixed_schedule(|| {
        for loss in [Loss::Nothing, Loss::Everything] {
            let [small, large] = [100, 1000].map(|count| {
                let disk = Arc::new(PowerLoss::new());
                let store =
                    builder(disk.clone()).journal_size(0).recovery_size(4 << 20).open("/data").unwrap();
                let partition = store.topic("t").unwrap().partition(0).unwrap();
                append(&partition, count).and_then(|()| store.run_maintenance()).unwrap();
                append(&partition, 5).unwrap();
                bytes_read(Arc::new(disk.after(loss)), count + 5)
            });
            assert!(small == large && large < 20_000, "{small} and {large} bytes");
        }
    });
}

#[test]
fn a_stream_gets_points_without_any_call() {
    let disk = Arc::new(PowerLoss::new());
    let (store, partition) = open(disk.clone()).unwrap();
    store.topic_with("t", TopicConfig::new().durability(Durability::Buffered)).unwrap();
    append(&partition, 10_000).unwrap();
    // A quarter of the limit may follow the last point, and recovery reads it up to three times.
    eventually(|| bytes_read(Arc::new(disk.after(Loss::Nothing)), 10_000) < 4 << 20);
}

#[test]
fn a_clean_shutdown_leaves_a_point_for_a_later_crash() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let (store, partition) = open(disk.clone()).unwrap();
        append(&partition, 300).and_then(|()| store.close()).unwrap();
        let (_store, partition) = open(disk.clone()).unwrap();
        append(&partition, 2).unwrap();
        assert!(bytes_read(Arc::new(disk.after(Loss::Everything)), 302) < 20_000);
    });
}

#[test]
fn power_loss_at_any_call_of_a_checkpoint_loses_nothing() {
    sweep_copies(&crashed(12, 6, Loss::Nothing), 1, |disk, call| {
        let (store, partition) = open(disk.clone()).unwrap();
        append(&partition, 6).and_then(|()| partition.flush_to_segments()).unwrap();
        disk.cut_at(disk.calls() + call);
        let saved = store.run_maintenance();
        for loss in losses(call).into_iter().chain([Loss::Nothing]) {
            let (store, partition) = open(Arc::new(disk.after(loss))).unwrap();
            check(&partition, 24, &format!("{loss:?} at call {call}"));
            assert_eq!(store.recovery().to_string(), "");
        }
        assert!(disk.is_off() || saved.is_ok());
        disk.is_off()
    });
}

#[test]
fn a_second_crash_at_any_call_of_a_recovery_loses_nothing() {
    sweep_copies(&crashed(12, 6, Loss::Random(1)), 2, |disk, call| {
        disk.cut_at(disk.calls() + call);
        let opened = open(disk.clone());
        for loss in losses(call).into_iter().chain([Loss::Nothing]) {
            let (disk, case) = (Arc::new(disk.after(loss)), format!("{loss:?} at call {call}"));
            let (store, partition) = open(disk.clone()).unwrap();
            append(&partition, 3).unwrap();
            check(&partition, 21, &case);
            store.close().unwrap();
            assert_eq!(Verifier::new(&*disk).directory("/data".as_ref()).unwrap().findings, [], "{case}");
        }
        assert!(disk.is_off() || opened.is_ok());
        disk.is_off()
    });
}

#[test]
fn damage_before_the_point_is_reported_and_truncates_nothing() {
    let disk = crashed(20, 5, Loss::Nothing);
    let path = format!("{SEGMENT}.log");
    edit(&*disk, &path, |bytes| bytes[3500] ^= 1);
    let (store, partition) = open(disk.clone()).unwrap();
    assert_eq!((partition.end_offset(), store.recovery().to_string()), (25, String::new()));
    let error = partition.read_all().unwrap().find_map(Result::err).unwrap();
    assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains(&path), "{error}");
    assert_eq!(partition.read_from(10).unwrap().map(Result::unwrap).count(), 15);
    store.close().unwrap();
    let findings = Verifier::new(&*disk).directory("/data".as_ref()).unwrap().findings;
    assert!(findings.iter().any(|finding| finding.path == Path::new(&path)), "{findings:?}");
}

#[test]
fn no_damage_to_the_points_or_the_indexes_hides_a_record() {
    let template = crashed(20, 5, Loss::Nothing);
    for path in [POINTS.to_owned(), format!("{SEGMENT}.index"), format!("{SEGMENT}.timeindex")] {
        let len = template.names().stat(path.as_ref()).unwrap().unwrap().len.min(160);
        let changes: [fn(&mut Vec<u8>, usize); 3] =
            [|bytes, at| bytes[at] ^= 0x10, Vec::truncate, |bytes, at| bytes[..at].fill(0)];
        for (at, (kind, change)) in
            points(0..len, 10).flat_map(|at| changes.iter().enumerate().map(move |one| (at, one)))
        {
            let disk = Arc::new(template.after(Loss::Nothing));
            edit(&*disk, &path, |bytes| change(bytes, at as usize));
            let (store, partition) = open(disk).unwrap();
            // Only the largest timestamp keeps the segment from expiring.
            let age = UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(1 << 17);
            store.topic_with("t", TopicConfig::new().retention(age)).unwrap();
            store.run_maintenance().unwrap();
            check(&partition, 25, &format!("change {kind} at {at} of {path}"));
        }
        let disk = Arc::new(template.after(Loss::Nothing));
        disk.names().remove(path.as_ref()).unwrap();
        check(&open(disk).unwrap().1, 25, &format!("without {path}"));
    }
}

#[test]
fn a_point_is_ignored_after_another_program_has_replaced_its_batches() {
    let disk = crashed(20, 0, Loss::Nothing);
    let stale = disk.names().read(POINTS.as_ref(), 1 << 20).unwrap().unwrap();
    let dir = LogDir::open_replica("/data", LogDirOptions::new(disk.clone())).unwrap();
    let log = dir.get(&TopicPartition::new("t", 0)).unwrap().unwrap();
    log.truncate_to(Offset::new(10)).unwrap();
    assert_ne!(disk.names().read(POINTS.as_ref(), 1 << 20).unwrap().unwrap(), stale);
    dir.shutdown().unwrap();
    // Records of the same size put a batch boundary at the old point.
    let store = builder(disk.clone()).recovery_size(0).open("/data").unwrap();
    let partition = store.topic("t").unwrap().partition(0).unwrap();
    let late = |offset| UNIX_EPOCH + Duration::from_secs((1 << 19) + offset);
    for offset in 10..30 {
        partition.append(Record::new(value(offset)).timestamp(late(offset))).unwrap().wait().unwrap();
    }
    partition.flush_to_segments().and_then(|()| store.run_maintenance()).unwrap();
    disk.names().write(POINTS.as_ref(), &stale, true).unwrap();
    let (_store, partition) = open(Arc::new(disk.after(Loss::Everything))).unwrap();
    for offset in 10..30 {
        assert_eq!(partition.read_since(late(offset)).unwrap().next().unwrap().unwrap().offset(), offset);
    }
}

#[test]
fn a_damaged_header_before_the_point_does_not_stop_the_replay() {
    with_fixed_schedule(|| {
        let template = Arc::new(PowerLoss::new());
        let (store, partition) = open(template.clone()).unwrap();
        append(&partition, 20)
            .and_then(|()| partition.flush_to_segments())
            .and_then(|()| store.run_maintenance())
            .unwrap();
        append(&partition, 5).unwrap();
        for at in [0, 7, 8, 11, 16] {
            let disk = Arc::new(template.after(Loss::Nothing));
            edit(&*disk, &format!("{SEGMENT}.log"), |bytes| bytes[at] ^= 0x41);
            let (_store, partition) = open(disk).unwrap();
            assert_eq!(partition.read_from(10).unwrap().map(Result::unwrap).count(), 15, "byte {at}");
            assert!(
                partition.read_all().and_then(|all| all.collect::<Result<Vec<_>>>()).is_err(),
                "byte {at}"
            );
        }
    });
}
