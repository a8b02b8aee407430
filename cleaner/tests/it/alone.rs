//! The rules that a log enforces for a program that uses the cleaner without a store.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_cleaner::{Cleaner, CleanerOptions, Error, Manager, ManagerOptions, Pace, Unhindered};
use kseg_format::{
    BatchOptions, EndTransactionMarker, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    RecordBatchBuilder, Sequence, Timestamp, testing,
};
use kseg_io_backends::Backend;
use kseg_log::{Isolation, Log, LogConfig, OpenOptions};

use crate::fixture::wait_until;

const DIR: &str = "/data/t-0";

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

fn open(disk: &Arc<dyn Backend>) -> Log {
    let pairs = [("cleanup.policy", "compact"), ("delete.retention.ms", "0"), ("segment.bytes", "1048576")];
    let config = LogConfig::from_pairs(pairs).unwrap();
    Log::open_replica(Path::new(DIR), OpenOptions { config, ..OpenOptions::new(disk.clone()) }).unwrap()
}

fn commit(log: &Log, batch: BytesMut, origin: Origin) {
    log.append_as_leader(batch, LeaderEpoch::new(0), origin).unwrap();
    log.advance_high_watermark(log.log_end_offset());
}

fn put(log: &Log, key: &str, value: Option<&str>) {
    let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    builder.append(Some(Timestamp::new(1)), Some(key.as_bytes()), value.map(str::as_bytes), &[]).unwrap();
    let mut batch = BytesMut::new();
    builder.finish(&mut batch).unwrap();
    commit(log, batch, Origin::Client);
}

fn cleaner() -> Cleaner {
    let mut options = CleanerOptions::default();
    options.map_bytes = 4096;
    Cleaner::new(options).unwrap()
}

fn keys(log: &Log) -> Vec<String> {
    let records = log.records(log.log_start_offset(), Isolation::Committed).unwrap();
    records.map(|record| String::from_utf8(record.unwrap().key.unwrap().into()).unwrap()).collect()
}

fn checkpoint(disk: &Arc<dyn Backend>) -> String {
    let bytes = disk.names().read(&Path::new(DIR).join("cleaner-offset-checkpoint"), 100).unwrap();
    String::from_utf8(bytes.unwrap()).unwrap()
}

#[test]
fn a_second_round_is_refused() {
    struct Intruder<'l>(&'l Log);
    impl Pace for Intruder<'_> {
        fn check(&self) -> kseg_cleaner::Result<()> {
            let second = cleaner().compact(self.0, None, &Unhindered);
            assert!(matches!(second, Err(Error::Log(kseg_log::Error::Busy { .. }))), "{second:?}");
            assert!(matches!(self.0.begin_rewrite(), Err(kseg_log::Error::Busy { .. })));
            Ok(())
        }

        fn moved(&self, _bytes: u64) {}
    }

    let log = open(&memory());
    ["a", "b", "a"].into_iter().for_each(|key| put(&log, key, Some("x")));
    log.roll(None).unwrap();

    cleaner().compact(&log, None, &Intruder(&log)).unwrap();
    assert_eq!(keys(&log), ["b", "a"]);
}

#[test]
fn a_stale_checkpoint_costs_no_tombstone() {
    // The second number of tombstones does not fit in their map.
    for count in [1, 3000] {
        let log = open(&memory());
        for value in [Some("x"), None] {
            (0..count).for_each(|key| put(&log, &key.to_string(), value));
        }

        for _ in 0..3 {
            let stale = log.log_end_offset();
            put(&log, "other", Some("x"));
            log.roll(None).unwrap();
            cleaner().compact(&log, Some(stale), &Unhindered).unwrap();
        }
        assert_eq!(keys(&log), ["other"]);
    }
}

#[test]
fn a_closed_log_has_no_replaced_values_and_no_unexplained_gap() {
    let disk = memory();
    let log = open(&disk);
    (0..4).for_each(|_| put(&log, "key", Some(&"x".repeat(600_000))));
    log.roll(None).unwrap();
    cleaner().compact(&log, None, &Unhindered).unwrap();
    log.close().unwrap();

    let size: u64 = disk.names().list(Path::new(DIR)).unwrap().iter().map(|entry| entry.len).sum();
    assert!(size < 602_000, "{size}");
    assert_eq!(Log::open_read_only(Path::new(DIR), disk.clone()).unwrap().gaps().count(), 0);

    assert_eq!(checkpoint(&disk), "0\n1\nt 0 4\n");
    open(&disk).truncate_to(Offset::new(3)).unwrap();
    assert_eq!(checkpoint(&disk), "0\n1\nt 0 3\n");
}

#[test]
fn a_round_stops_at_damage_that_could_hide_an_abort() {
    let disk = memory();
    let log = open(&disk);
    put(&log, "price", Some("committed"));

    let base_sequence = Some(Sequence::new(0));
    let producer = Producer { id: ProducerId::new(7), epoch: ProducerEpoch::new(0), base_sequence };
    let options = BatchOptions { producer: Some(producer), transactional: true, ..BatchOptions::default() };
    commit(&log, testing::batch(options, 1, Some(b"price"), ["aborted"]), Origin::Client);
    log.roll(None).unwrap();
    put(&log, "other", Some("x"));

    let mut batch = BytesMut::new();
    let marker = EndTransactionMarker { committed: false, coordinator_epoch: 0 };
    marker
        .encode_batch(Offset::ZERO, Timestamp::new(1), None, (producer.id, producer.epoch), &mut batch)
        .unwrap();
    commit(&log, batch, Origin::Coordinator);

    let path = Path::new(DIR).join("00000000000000000002.log");
    disk.names().remove(&path.with_extension("txnindex")).unwrap();
    let intact = disk.names().read(&path, 4096).unwrap().unwrap();
    for at in 0..intact.len() {
        let mut damaged = intact.clone();
        damaged[at] ^= 1;
        disk.names().write(&path, &damaged, false).unwrap();
        assert!(cleaner().compact(&log, None, &Unhindered).is_err(), "byte {at}");
    }
}

/// Returns a log with three sealed segments, each of which has the same key, and its background thread.
fn started(pairs: &[(&str, &str)]) -> (Log, kseg_cleaner::Threads) {
    let config = LogConfig::from_pairs(pairs.iter().copied()).unwrap();
    let log = Log::open_unreplicated("prices", OpenOptions { config, ..OpenOptions::new(memory()) }).unwrap();
    let mut options = ManagerOptions::default();
    options.backoff_ms = 1;
    let threads = Manager::start_for(&log, options).unwrap();

    for _ in 0..3 {
        log.append_record(Some(b"coffee"), Some(b"3.20")).unwrap();
        log.sync().unwrap();
        log.roll(None).unwrap();
    }
    (log, threads)
}

#[test]
fn one_call_compacts_a_log_in_the_background() {
    let (log, threads) = started(&[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0")]);
    wait_until(|| threads.manager().checkpoint(log.partition()).unwrap() == Some(Offset::new(3)));

    let records = log.records(Offset::ZERO, Isolation::Committed).unwrap();
    assert_eq!(Vec::from_iter(records.map(|record| record.unwrap().offset.get())), [2]);

    log.close().unwrap();
    let manager = threads.manager().clone();
    threads.stop();
    assert!(manager.pass(&mut Cleaner::new(Default::default()).unwrap()).failed.is_empty());
    assert_eq!(manager.totals().troubles, 0);
}

#[test]
fn a_reader_of_a_closed_log_passes_a_segment_that_compaction_has_emptied() {
    let config = LogConfig::from_pairs([("cleanup.policy", "compact")]).unwrap();
    let options = OpenOptions { config, ..OpenOptions::new(memory()) };
    let log = Log::open_unreplicated("prices", options.clone()).unwrap();
    for _ in 0..200 {
        log.append_record(Some(b"coffee"), Some(&[7; 20_000])).unwrap();
    }
    let mut reader = log.records(Offset::ZERO, Isolation::Committed).unwrap();
    log.close().unwrap();
    reader.next_ref().unwrap();

    let log = Log::open_unreplicated("prices", options).unwrap();
    for _ in 0..2 {
        log.roll(None).unwrap();
        log.append_record(Some(b"coffee"), Some(b"3.20")).unwrap();
        log.sync().unwrap();
    }
    let options = ManagerOptions::default().cleaner;
    Cleaner::new(options).unwrap().compact(&log, None, &kseg_cleaner::Unhindered).unwrap();

    // The reader has buffered some records, and compaction has removed the others.
    let offsets = Vec::from_iter(reader.map(|record| record.unwrap().offset.get()));
    assert!(offsets.len() < 199);
    assert_eq!(offsets, Vec::from_iter(1..=offsets.len() as i64));
}

#[test]
fn the_thread_of_one_call_ends_with_its_log() {
    let (log, threads) = started(&[("cleanup.policy", "compact")]);
    let manager = Arc::clone(threads.manager());
    let with_thread = Arc::strong_count(&manager);

    log.close().unwrap();
    wait_until(|| Arc::strong_count(&manager) < with_thread);
}

#[test]
fn one_call_applies_retention_to_a_log_that_is_not_compacted() {
    let (log, threads) = started(&[("retention.bytes", "1")]);
    wait_until(|| log.log_start_offset() == Offset::new(2));

    assert_eq!(threads.manager().totals().rounds, 0);
    threads.stop();
}

#[test]
fn an_error_that_main_returns_prints_its_message() {
    let mut options = CleanerOptions::default();
    options.load_factor = 2.0;
    let error = Cleaner::new(options).unwrap_err();
    assert_eq!(format!("{error:?}"), error.to_string());
}

#[test]
fn a_pass_compacts_the_dirtiest_log_first() {
    let disk = memory();
    let clock = Arc::new(kseg_log::runtime::SystemClock);
    let manager = Manager::new(ManagerOptions::default(), disk.clone(), clock).unwrap();
    let mut cleaner = Cleaner::new(CleanerOptions::default()).unwrap();
    let mut next = || manager.pass(&mut cleaner).cleaned.map(|(partition, ..)| partition.to_string());

    let [cleaned, dirty] = ["/data/a-0", "/data/b-0"].map(|dir| {
        let pairs = [("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0")];
        let config = LogConfig::from_pairs(pairs).unwrap();
        let log =
            Log::open_unreplicated(dir, OpenOptions { config, ..OpenOptions::new(disk.clone()) }).unwrap();
        manager.add(Path::new("/data"), log.clone()).unwrap();
        log
    });
    let add_segment = |log: &Log| {
        log.append_record(Some(b"key"), Some(b"value")).unwrap();
        log.sync().unwrap();
        log.roll(None).unwrap();
    };

    add_segment(&cleaned);
    assert_eq!(next().as_deref(), Some("a-0"));

    add_segment(&cleaned);
    add_segment(&dirty);
    assert_eq!([next(), next(), next()], [Some("b-0".into()), Some("a-0".into()), None]);
}
