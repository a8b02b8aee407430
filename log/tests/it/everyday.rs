//! Atomic appends, clones of a log, readers across a close, and the messages of errors.

use std::path::Path;
use std::sync::Arc;
use std::thread;

use kseg_format::{Offset, Origin, Timestamp};
use kseg_io_backends::{Backend, Loss, PowerLoss};
use kseg_log::{
    BatchWriter, Error, Isolation, Log, LogConfig, LogDir, LogDirOptions, NewRecord, OpenOptions,
    RecordReader, TopicPartition,
};

use crate::backends;
use crate::support::{Draft, marker_bytes};

const DIR: &str = "/data/t-0";

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

fn open_at(dir: &Path, backend: Arc<dyn Backend>, pairs: &[(&str, &str)]) -> kseg_log::Result<Log> {
    let config = LogConfig::from_pairs(pairs.iter().copied()).unwrap();
    Log::open_unreplicated(dir, OpenOptions { config, ..OpenOptions::new(backend) })
}

fn open(backend: Arc<dyn Backend>, pairs: &[(&str, &str)]) -> Log {
    open_at(DIR.as_ref(), backend, pairs).unwrap()
}

/// Follows the log as the guide does, and returns the offsets up to its close.
fn follow(mut reader: RecordReader) -> Vec<i64> {
    let mut offsets = Vec::new();
    loop {
        offsets.extend(reader.by_ref().map(|record| record.unwrap().offset.get()));
        match reader.readable().wait() {
            Ok(()) => {}
            Err(Error::Closed { .. }) => return offsets,
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn append_all_stores_timestamps_headers_and_tombstones() {
    let log = open(memory(), &[("compression.type", "zstd")]);
    let debit = NewRecord::new("-20").key("ann").header("id", "7").timestamp(Timestamp::new(5));
    let before = log.now_ms();

    assert_eq!(log.append_all([debit, NewRecord::tombstone("bob")]).unwrap(), Offset::ZERO..Offset::new(2));
    assert_eq!(log.append_all([]).unwrap(), Offset::new(2)..Offset::new(2));

    let records: Vec<_> = log.records(Offset::ZERO, Isolation::LogEnd).unwrap().map(Result::unwrap).collect();
    let [debit, tombstone] = &records[..] else { panic!("{records:?}") };
    assert_eq!((debit.value.as_deref(), debit.timestamp), (Some(&b"-20"[..]), Some(Timestamp::new(5))));
    assert_eq!((debit.headers.len(), debit.headers[0].value.as_deref()), (1, Some(&b"7"[..])));
    assert_eq!((tombstone.key.as_deref(), &tombstone.value), (Some(&b"bob"[..]), &None));
    assert!(tombstone.timestamp >= Some(Timestamp::new(before)));
}

#[test]
fn append_all_stores_nothing_if_it_refuses_a_record() {
    let log = open(memory(), &[("cleanup.policy", "compact")]);
    let valid = NewRecord::new("value").key("key");

    let without_key = log.append_all([valid.clone(), NewRecord::new("value")]);
    assert!(matches!(without_key, Err(Error::Validation { .. })), "{without_key:?}");
    let endless = log.append_all(std::iter::repeat(valid));
    assert!(matches!(endless, Err(Error::RecordTooLarge { .. })), "{endless:?}");

    assert_eq!(log.log_end_offset(), Offset::ZERO);
}

#[test]
fn a_power_loss_keeps_all_records_of_an_append_or_none() {
    let value = [7; 9000];
    let disk = Arc::new(PowerLoss::new());
    let log = open(disk.clone(), &[]);
    log.append_all(vec![NewRecord::new(&value); 5]).unwrap();
    log.sync().unwrap();
    log.append_all(vec![NewRecord::new(&value); 5]).unwrap();

    let mut ends = std::collections::BTreeSet::new();
    for loss in (0..40).map(Loss::Random).chain([Loss::Nothing, Loss::Everything]) {
        ends.insert(open(Arc::new(disk.after(loss)), &[]).log_end_offset().get());
    }
    assert_eq!(Vec::from_iter(ends), [5, 10]);
}

#[test]
fn clones_share_one_log_and_the_last_drop_releases_it() {
    let backend = memory();
    let log = open(backend.clone(), &[]);

    let mut writer = BatchWriter::new(log.clone(), Default::default());
    writer.append(None, None, Some(b"first"), &[]).unwrap();
    writer.sync().unwrap();
    let clone = log.clone();
    thread::spawn(move || clone.append_record(None, Some(b"second")).unwrap()).join().unwrap();
    assert_eq!(log.log_end_offset(), Offset::new(2));

    drop(log);
    assert!(matches!(open_at(DIR.as_ref(), backend.clone(), &[]), Err(Error::AlreadyOpen { .. })));
    drop(writer);
    assert_eq!(open(backend, &[]).log_end_offset(), Offset::new(2));
}

#[test]
fn a_reader_gets_all_committed_records_after_a_close() {
    backends::with_each(|_, backend, root| {
        let dir = root.join("t-0");
        let pairs = [("internal.segment.bytes", "400000")];
        let log = open_at(&dir, backend.clone(), &pairs).unwrap();
        let [unread, mut started] =
            [(); 2].map(|()| log.records(Offset::ZERO, Isolation::Committed).unwrap());
        let waiting = log.records(Offset::ZERO, Isolation::Committed).unwrap();
        let waiting = thread::spawn(move || follow(waiting));

        for _ in 0..30 {
            log.append_all(vec![NewRecord::new(&[7; 3000]); 10]).unwrap();
        }
        log.sync().unwrap();
        assert_eq!(started.next().unwrap().unwrap().offset, Offset::ZERO);
        log.append_record(None, Some(b"the close commits this record")).unwrap();
        log.close().unwrap();
        assert_eq!(waiting.join().unwrap(), Vec::from_iter(0..301));

        // The records of the next writer are not those of the closed log.
        let next = open_at(&dir, backend, &pairs).unwrap();
        next.append_record(None, Some(b"later")).unwrap();
        next.sync().unwrap();
        assert_eq!(follow(unread), Vec::from_iter(0..301));
        assert_eq!(follow(started), Vec::from_iter(1..301));
    });
}

#[test]
fn a_reader_gets_the_committed_records_after_a_shutdown() {
    let dir = LogDir::open_unreplicated("/data", LogDirOptions::new(memory())).unwrap();
    dir.create_topic("t", 1, []).unwrap();
    let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
    let reader = log.records(Offset::ZERO, Isolation::Committed).unwrap();

    log.append_record(None, Some(b"value")).unwrap();
    dir.commit(&[&log]).remove(0).unwrap();
    dir.shutdown().unwrap();
    assert_eq!(follow(reader), [0]);
}

#[test]
fn a_reader_of_a_closed_log_skips_aborted_and_open_transactions() {
    let backend = memory();
    let log = open(backend.clone(), &[]);
    let append =
        |bytes, origin| log.append_as_leader(bytes, kseg_format::LeaderEpoch::new(0), origin).unwrap();
    let data = |id, sequence| Draft::new(1).of(id, 0, sequence).transactional().bytes();

    append(data(1, 0), Origin::Client);
    append(data(2, 0), Origin::Client);
    append(marker_bytes(0, (1, 0), false, 0), Origin::Coordinator);
    append(data(1, 1), Origin::Client);
    append(marker_bytes(0, (2, 0), true, 0), Origin::Coordinator);
    append(marker_bytes(0, (1, 0), true, 0), Origin::Coordinator);
    append(data(2, 1), Origin::Client);
    log.append_record(None, Some(b"after an open transaction")).unwrap();

    let readers = [Isolation::Committed, Isolation::HighWatermark]
        .map(|isolation| log.records(Offset::ZERO, isolation).unwrap());
    log.close().unwrap();
    assert!(backend.names().remove(&Path::new(DIR).join("00000000000000000000.txnindex")).unwrap());

    assert_eq!(readers.map(follow), [vec![1, 3], vec![0, 1, 3, 6, 7]]);
}

#[test]
fn a_reader_of_a_closed_log_reads_no_other_log_at_its_path() {
    backends::with_each(|_, backend, root| {
        let dir = root.join("t-0");
        let log = open_at(&dir, backend.clone(), &[]).unwrap();
        log.append_record(None, Some(b"old")).unwrap();
        let mut reader = log.records(Offset::ZERO, Isolation::Committed).unwrap();
        log.close().unwrap();

        backend.names().remove_dir_all(&dir).unwrap();
        let other = open_at(&dir, backend, &[]).unwrap();
        other.append_record(None, Some(b"new")).unwrap();
        other.close().unwrap();

        let read = reader.next_ref();
        let message = read.unwrap_err().to_string();
        assert!(message.contains("removed or replaced since"), "{message}");
    });
}

#[test]
fn an_overtaken_reader_of_a_closed_log_resumes_at_the_start() {
    for start in [3, 5] {
        let log = open(memory(), &[]);
        (0..5).for_each(|_| _ = log.append_record(None, Some(b"value")).unwrap());
        let mut reader = log.records(Offset::ZERO, Isolation::Committed).unwrap();
        log.flush(false).unwrap();
        log.delete_records_before(Some(Offset::new(start))).unwrap();
        log.close().unwrap();

        let Err(Error::Overtaken { resume_from, .. }) = reader.next_ref() else { panic!("not overtaken") };
        assert_eq!(resume_from.get(), start);
        reader.seek(resume_from).unwrap();

        let offsets: Vec<_> = reader.map_while(Result::ok).map(|record| record.offset.get()).collect();
        assert_eq!(offsets, Vec::from_iter(start..5));
    }
}

#[test]
fn an_error_that_main_returns_prints_its_message() {
    let log = open(memory(), &[("cleanup.policy", "compact")]);
    let errors: [Box<dyn std::error::Error>; 5] = [
        log.append_record(None, None).unwrap_err().into(),
        LogConfig::from_pairs([("retention", "1")]).unwrap_err().into(),
        Log::open_read_only("/missing-0".as_ref(), memory()).unwrap_err().into(),
        kseg_format::Batch::parse(b"short").unwrap_err().into(),
        kseg_index::OffsetIndex::from_bytes(Offset::ZERO, b"odd").unwrap_err().into(),
    ];

    for error in errors {
        assert_eq!(format!("{error:?}"), error.to_string());
    }
}
