//! Without replicas, compaction leaves no gaps, so no damage can renumber or hide a record.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_cleaner::{Cleaner, CleanerOptions, Unhindered};
use kseg_format::{
    BatchOptions, Batches, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    RecordBatchBuilder, Sequence, Timestamp,
};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::read::ReadEvent;
use kseg_log::{
    Error, Isolation, Log, LogConfig, LogDir, LogDirOptions, OpenOptions, Result, TopicPartition,
};
use kseg_repair::{Repair, Verifier};

const DIR: &str = "/data/t-0";
const SEGMENT: &str = "/data/t-0/00000000000000000000.log";
const KEPT: [i64; 6] = [2, 3, 9, 17, 20, 27];

fn open(disk: &Arc<PowerLoss>) -> Result<Log> {
    let config =
        LogConfig::from_pairs([("cleanup.policy", "compact,delete"), ("index.interval.bytes", "150")])?;
    Log::open_unreplicated(DIR, OpenOptions { config, ..OpenOptions::new(disk.clone()) })
}

fn compact(log: &Log) -> kseg_cleaner::Result<()> {
    let mut options = CleanerOptions::default();
    options.map_bytes = 4096;
    Cleaner::new(options)?.compact(log, None, &Unhindered).map(drop)
}

/// Appends a record whose value is its offset. A new epoch starts at every seventh, and offset 9 has a producer.
fn put(log: &Log, key: &str) {
    let offset = log.log_end_offset().get();
    let producer = Producer {
        id: ProducerId::new(7),
        epoch: ProducerEpoch::new(0),
        base_sequence: Some(Sequence::new(0)),
    };
    let options = BatchOptions { producer: (offset == 9).then_some(producer), ..BatchOptions::default() };

    let (mut builder, mut batch) = (RecordBatchBuilder::new(options), BytesMut::new());
    let time = Some(Timestamp::new(log.now_ms()));
    builder.append(time, Some(key.as_bytes()), Some(&offset.to_be_bytes()), &[]).unwrap();
    builder.finish(&mut batch).unwrap();
    log.append_as_leader(batch, LeaderEpoch::new(offset as i32 / 7), Origin::Client).unwrap();
}

/// Returns a disk with a closed log. Its first segment has only [`KEPT`] of 30 offsets, and two more segments follow.
fn compacted() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let log = open(&disk).unwrap();
    for offset in 0..30 {
        put(&log, &if KEPT.contains(&offset) { offset.to_string() } else { "replaced".to_owned() });
    }
    log.roll(None).unwrap();
    put(&log, "replaced");
    log.roll(None).unwrap();
    log.sync().unwrap();

    compact(&log).unwrap();
    put(&log, "last");
    log.close().unwrap();
    disk
}

/// Returns the offsets from `start` up to the first error, after checking each against its value.
fn offsets(log: &Log, start: i64) -> Vec<i64> {
    let records =
        log.records(Offset::new(start), Isolation::Committed).into_iter().flatten().map_while(Result::ok);
    let checked = records.map(|record| {
        assert_eq!(record.value.unwrap()[..], record.offset.get().to_be_bytes(), "a read from {start}");
        record.offset.get()
    });
    checked.collect()
}

#[test]
fn each_batch_starts_where_the_previous_one_ends() {
    let disk = compacted();
    let bytes = disk.names().read(Path::new(SEGMENT), u64::MAX).unwrap().unwrap();

    let batches = Batches::new(&bytes).map(|batch| *batch.unwrap().verify().unwrap().header());
    let spans =
        Vec::from_iter(batches.map(|one| (one.base_offset().unwrap().get(), one.records_count().unwrap())));

    // A batch grows up to the next leader epoch, unless it has a producer.
    let expected = [
        (0, 0),
        (2, 1),
        (3, 1),
        (7, 0),
        (9, 1),
        (10, 0),
        (14, 0),
        (17, 1),
        (20, 1),
        (21, 0),
        (27, 1),
        (28, 0),
        (30, 1),
    ];
    assert_eq!(spans, expected);
    assert_eq!(offsets(&open(&disk).unwrap(), 0), [&KEPT[..], &[30, 31]].concat());

    let report = Verifier::new(&*disk).partition(Path::new(DIR)).unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
}

#[test]
fn a_damaged_base_offset_renumbers_no_record() {
    let intact = compacted();
    let bytes = intact.names().read(Path::new(SEGMENT), u64::MAX).unwrap().unwrap();

    let mut position = 0;
    for batch in Batches::new(&bytes) {
        for bit in 0..6 {
            let disk = Arc::new(intact.after(Loss::Nothing));
            let mut damaged = bytes.clone();
            damaged[position + 7] ^= 1 << bit;
            disk.names().write(Path::new(SEGMENT), &damaged, true).unwrap();
            println!("bit {bit} at {position}");

            let Ok(log) = open(&disk) else { continue };
            (0..31).for_each(|start| drop(offsets(&log, start)));
            let all: Result<Vec<_>> = log.records(Offset::ZERO, Isolation::Committed).unwrap().collect();
            assert!(all.is_err());

            log.roll(None).unwrap();
            assert!(compact(&log).is_err(), "a compaction would make the wrong offset look right");
        }
        position += batch.unwrap().size();
    }
}

#[test]
fn a_compacted_segment_cannot_lose_its_last_batch_unnoticed() {
    let disk = compacted();
    let bytes = disk.names().read(Path::new(SEGMENT), u64::MAX).unwrap().unwrap();
    let last = Batches::new(&bytes).last().unwrap().unwrap().size();

    for ending in ["log", "index", "timeindex"] {
        disk.names().remove(&Path::new(SEGMENT).with_extension(ending)).unwrap();
    }
    disk.names().write(Path::new(SEGMENT), &bytes[..bytes.len() - last], true).unwrap();

    assert!(matches!(open(&disk), Err(Error::Lost { .. })));
}

/// Opens a log whose segments are too large to be merged by their size.
fn open_with_full_segments(disk: &Arc<PowerLoss>) -> Log {
    let config = LogConfig::from_pairs([("cleanup.policy", "compact"), ("internal.segment.bytes", "120")]);
    let options = OpenOptions { config: config.unwrap(), ..OpenOptions::new(disk.clone()) };
    Log::open_unreplicated(DIR, options).unwrap()
}

/// Compacts `log`, and returns the base offsets of its sealed segments.
fn bases_after_compaction(log: &Log) -> Vec<i64> {
    log.roll(None).unwrap();
    log.sync().unwrap();
    compact(log).unwrap();

    log.sealed_segments().unwrap().0.iter().map(|sealed| sealed.base_offset().get()).collect()
}

#[test]
fn compaction_leaves_no_segment_without_records() {
    let disk = Arc::new(PowerLoss::new());
    let log = open_with_full_segments(&disk);
    for offset in 0..30 {
        put(&log, &if KEPT.contains(&offset) { offset.to_string() } else { "replaced".to_owned() });
    }
    assert_eq!(log.sealed_segments().unwrap().0.len(), 29);

    // Each segment ends with its record.
    assert_eq!(bases_after_compaction(&log), [0, 3, 4, 10, 18, 21, 28]);

    put(&log, "3");
    put(&log, "17");
    assert_eq!(bases_after_compaction(&log), [0, 3, 10, 21, 28, 30, 31]);

    log.close().unwrap();
    assert_eq!(offsets(&open(&disk).unwrap(), 0), [2, 9, 20, 27, 29, 30, 31]);
    let report = Verifier::new(&*disk).partition(Path::new(DIR)).unwrap();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
}

#[test]
fn existing_segments_without_records_join_the_next_one() {
    let disk = Arc::new(PowerLoss::new());
    let log = open_with_full_segments(&disk);
    (0..5).for_each(|_| put(&log, "replaced"));
    log.sync().unwrap();

    for sealed in log.sealed_segments().unwrap().0 {
        let base_offset = sealed.base_offset();
        let leader_epoch = Some(LeaderEpoch::new(0));
        let mut batch = BytesMut::new();
        RecordBatchBuilder::new(BatchOptions { base_offset, leader_epoch, ..BatchOptions::default() })
            .finish_empty(&mut batch, base_offset, None)
            .unwrap();

        let empty = log.begin_rewrite().unwrap().begin_replacement(base_offset).unwrap();
        empty.append(base_offset, batch.freeze()).unwrap();
        log.begin_rewrite().unwrap().replace_segments(&[sealed], &[empty.finish(None).unwrap()]).unwrap();
    }

    assert_eq!(bases_after_compaction(&log), [0]);
    assert_eq!(offsets(&log, 0), [4]);
}

#[test]
fn a_reader_of_the_files_takes_no_widened_batch_for_a_truncation() {
    // The last batch that the reader has seen is removed, or is the one that grows.
    for seen in [2, 1] {
        let disk = Arc::new(PowerLoss::new());
        let log = open(&disk).unwrap();
        let keys = ["kept", "replaced", "replaced"];
        keys[..seen].iter().for_each(|key| put(&log, key));
        log.sync().unwrap();
        let mut reader = Log::open_read_only(Path::new(DIR), disk.clone()).unwrap();
        while reader.next_event().unwrap().is_some() {}

        keys[seen..].iter().for_each(|key| put(&log, key));
        log.roll(None).unwrap();
        compact(&log).unwrap();

        while let Some(event) = reader.next_event().unwrap() {
            assert!(matches!(event, ReadEvent::Batch { .. }), "after {seen} records: {event:?}");
        }
        assert_eq!(reader.position().get(), 3);
    }
}

fn open_in_dir(disk: &Arc<PowerLoss>) -> Result<(LogDir, Arc<Log>)> {
    let dir = LogDir::open_unreplicated("/data", LogDirOptions::new(disk.clone()))?;
    if dir.topics()?.is_empty() {
        dir.create_topic("t", 1, [("cleanup.policy", "compact,delete"), ("segment.index.bytes", "1024")])?;
    }
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None)?;
    Ok((dir, log))
}

/// Returns the offset of each record with the one that it was written at.
fn numbering(disk: &Arc<PowerLoss>) -> Result<Vec<(i64, i64)>> {
    let (_dir, log) = open_in_dir(disk)?;
    let records = log.records(log.log_start_offset(), Isolation::LogEnd)?.collect::<Result<Vec<_>>>()?;

    let written_at = |value: &[u8]| i64::from_be_bytes(value.try_into().unwrap());
    Ok(records.iter().map(|one| (one.offset.get(), written_at(one.value.as_ref().unwrap()))).collect())
}

#[test]
fn a_failed_truncation_lets_no_raised_base_offset_pass_as_a_gap() {
    const LAST: i64 = 5;
    let mut refusals = 0;

    for calls in 0.. {
        let disk = Arc::new(PowerLoss::new());
        let (_dir, log) = open_in_dir(&disk).unwrap();
        (0..LAST).for_each(|_| put(&log, "key"));
        log.sync().unwrap();
        log.delete_records_before_durable(Offset::new(3)).unwrap();
        put(&log, "key");
        let last_batch_end = log.size() as usize;

        disk.cut_at(disk.calls() + calls);
        assert!(log.truncate_to(Offset::new(1)).is_err(), "a complete truncation leaves no last batch");
        let disk = Arc::new(disk.after(Loss::Nothing));
        let mut bytes = disk.names().read(Path::new(SEGMENT), u64::MAX).unwrap().unwrap_or_default();
        if bytes.len() < last_batch_end {
            break;
        }

        let last_batch_start = last_batch_end / (LAST as usize + 1) * LAST as usize;
        bytes[last_batch_start + 7] ^= 8;
        disk.names().write(Path::new(SEGMENT), &bytes, true).unwrap();

        let found = numbering(&disk).unwrap_or_else(|_| {
            refusals += 1;
            Repair::new(disk.clone()).plan(Path::new("/data")).unwrap().apply().unwrap();
            numbering(&disk).expect("a repair is the remedy")
        });
        assert!(found.iter().all(|(offset, written_at)| offset == written_at), "{calls} calls: {found:?}");
    }
    assert!(refusals > 1, "only {refusals} truncations have left the last batch");
}

/// Appends one batch of `count` records, whose values are their offsets.
fn put_batch(log: &Log, count: i64) {
    let start = log.log_end_offset().get();
    let (mut builder, mut batch) = (RecordBatchBuilder::new(BatchOptions::default()), BytesMut::new());
    for offset in start..start + count {
        let (time, bytes) = (Some(Timestamp::new(log.now_ms())), offset.to_be_bytes());
        builder.append(time, Some(&bytes), Some(&bytes), &[]).unwrap();
    }

    builder.finish(&mut batch).unwrap();
    log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).unwrap();
}

#[test]
fn a_base_offset_that_is_raised_to_the_log_start_renumbers_no_record() {
    for (has_dir, is_closed) in [(false, true), (false, false), (true, true), (true, false)] {
        let disk = Arc::new(PowerLoss::new());
        let open = |disk: &Arc<PowerLoss>| match has_dir {
            true => open_in_dir(disk).map(|(dir, log)| (Some(dir), log)),
            false => open(disk).map(|log| (None, Arc::new(log))),
        };

        let (dir, log) = open(&disk).unwrap();
        put_batch(&log, 2);
        let last_batch_start = log.size() as usize;
        put_batch(&log, 2);
        log.sync().unwrap();
        log.delete_records_before_durable(Offset::new(3)).unwrap();
        match (is_closed, &dir) {
            (true, Some(dir)) => assert!(dir.shutdown().unwrap().clean),
            (true, None) => log.close().unwrap(),
            (false, _) => {}
        }

        let disk = Arc::new(disk.after(Loss::Nothing));
        let mut bytes = disk.names().read(Path::new(SEGMENT), u64::MAX).unwrap().unwrap();
        bytes[last_batch_start + 7] = 3;
        disk.names().write(Path::new(SEGMENT), &bytes, true).unwrap();

        assert!(open(&disk).is_err(), "directory: {has_dir}, closed: {is_closed}");
        let path = if has_dir { "/data" } else { DIR };
        Repair::new(disk.clone()).plan(Path::new(path)).unwrap().apply().unwrap();

        let (_dir, log) = open(&disk).expect("a repair is the remedy");
        assert_eq!(offsets(&log, 3), [3], "directory: {has_dir}, closed: {is_closed}");
    }
}

#[test]
fn a_segment_that_is_lost_after_an_interrupted_truncation_is_detected() {
    let segment = Path::new("/data/t-0/00000000000000000001.log");

    for start in [0, 2] {
        let mut refusals = 0;
        for calls in 0.. {
            let disk = Arc::new(PowerLoss::new());
            let (_dir, log) = open_in_dir(&disk).unwrap();
            for count in [1, 3, 1] {
                log.roll(None).unwrap();
                put_batch(&log, count);
            }
            log.sync().unwrap();
            log.delete_records_before_durable(Offset::new(start)).unwrap();
            log.delete_old_segments().unwrap();

            disk.cut_at(disk.calls() + calls);
            if log.truncate_to(Offset::new(3)).is_ok() {
                break;
            }
            let disk = Arc::new(disk.after(Loss::Nothing));
            if disk.names().remove(segment).unwrap() && start == 0 {
                disk.names().write(segment, &[], true).unwrap();
            }

            match numbering(&disk) {
                Ok(found) => assert_eq!(found, Vec::from_iter((start..3).zip(start..)), "{calls} calls"),
                Err(_) => {
                    refusals += 1;
                    Repair::new(disk.clone()).plan(Path::new("/data")).unwrap().apply().unwrap();
                    numbering(&disk).expect("a repair is the remedy");
                }
            }
        }
        assert!(refusals > 5, "only {refusals} opens have reported the loss");
    }
}

#[test]
fn a_damaged_manifest_does_not_bring_back_a_truncated_log_start() {
    let manifest = Path::new("/data/kseg-manifest");
    let disk = Arc::new(PowerLoss::new());
    let (dir, log) = open_in_dir(&disk).unwrap();
    (0..4).for_each(|_| put_batch(&log, 1));
    log.sync().unwrap();
    log.delete_records_before_durable(Offset::new(2)).unwrap();
    assert!(dir.shutdown().unwrap().clean);
    drop((dir, log));

    let (_dir, log) = open_in_dir(&disk).unwrap();
    let old_len = disk.names().stat(manifest).unwrap().unwrap().len as usize;
    log.truncate_to(Offset::ZERO).unwrap();
    (0..4).for_each(|_| put_batch(&log, 1));
    log.sync().unwrap();

    let disk = Arc::new(disk.after(Loss::Nothing));
    let bytes = disk.names().read(manifest, u64::MAX).unwrap().unwrap();
    disk.names().write(manifest, &bytes[..old_len], true).unwrap();

    let found = numbering(&disk).unwrap_or_else(|_| {
        Repair::new(disk.clone()).plan(Path::new("/data")).unwrap().apply().unwrap();
        numbering(&disk).expect("a repair is the remedy")
    });
    assert_eq!(found, [(0, 0), (1, 1), (2, 2), (3, 3)]);
}

#[test]
fn a_shutdown_marker_that_has_lost_its_bytes_does_not_void_the_claims() {
    let disk = Arc::new(PowerLoss::new());
    let (dir, log) = open_in_dir(&disk).unwrap();
    (0..2).for_each(|_| put_batch(&log, 1));
    let kept_len = log.size() as usize / 2;
    log.roll(None).unwrap();
    put_batch(&log, 1);
    log.sync().unwrap();
    dir.checkpoint().unwrap();

    let disk = Arc::new(disk.after(Loss::Nothing));
    let bytes = disk.names().read(Path::new(SEGMENT), u64::MAX).unwrap().unwrap();
    disk.names().write(Path::new(SEGMENT), &bytes[..kept_len], true).unwrap();
    disk.names().write(Path::new("/data/.kafka_cleanshutdown"), &[0; 64], true).unwrap();

    assert!(matches!(numbering(&disk), Err(Error::Lost { .. })), "{:?}", numbering(&disk));
}

#[test]
fn an_index_from_before_a_merge_is_no_lost_segment() {
    let disk = compacted();
    let index = Path::new(DIR).join("00000000000000000007.timeindex");
    disk.names().write(&index, &[], true).unwrap();

    let log = open(&disk).unwrap();
    assert_eq!(offsets(&log, 0)[..KEPT.len()], KEPT);
    assert_eq!(disk.names().stat(&index).unwrap(), None);
}
