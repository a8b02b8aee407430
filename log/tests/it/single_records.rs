//! `Log::append_record`, and the syncs of a `BatchWriter`.

use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use futures::executor::block_on;
use kseg_format::{Batches, Codec, TimestampType};
use kseg_io_backends::{Call, Fault, Faulty, Loss, Metered, Moment, PowerLoss, Watched};
use kseg_log::config::BrokerConfig;
use kseg_log::record::Timestamp;
use kseg_log::{
    BatchWriter, Error, Isolation, Log, LogDir, LogDirOptions, Offset, OpenOptions, TopicPartition,
    WriterOptions,
};

use crate::support::*;

const ENOSPC: i32 = 28;

fn open(bench: &Bench) -> Arc<Log> {
    Arc::new(Log::open_unreplicated(&bench.dir, bench.options()).unwrap())
}

fn committed_values(log: &Log) -> Vec<Vec<u8>> {
    let records = log.records(log.log_start_offset(), Isolation::Committed).unwrap();
    records.map(|record| record.unwrap().value.unwrap_or_default().to_vec()).collect()
}

#[test]
fn a_record_is_stored_as_a_flushing_writer_stores_it() {
    type Field = Option<&'static [u8]>;
    let records: [(Field, Field); 4] =
        [(Some(b"k"), Some(&[7; 9000])), (None, Some(b"v")), (Some(b"k"), None), (Some(b""), Some(b""))];

    for setting in [
        ("compression.type", "producer"),
        ("compression.type", "uncompressed"),
        ("compression.type", "lz4"),
        ("message.timestamp.type", "LogAppendTime"),
    ] {
        let [single, batched] = [(); 2].map(|()| open(&Bench::new(&[setting])));
        let mut writer = BatchWriter::new(batched.clone(), WriterOptions::default());
        for (offset, (key, value)) in (0..).zip(records) {
            assert_eq!(single.append_record(key, value).unwrap().get(), offset);
            writer.append(Some(Timestamp::new(batched.now_ms())), key, value, &[]).unwrap();
            writer.flush().unwrap();
        }

        let bytes = bytes_of(&single, 0).unwrap();
        let first = Batches::new(&bytes).next().unwrap().unwrap();
        assert_eq!(bytes, bytes_of(&batched, 0).unwrap(), "{setting:?}");
        assert_eq!(first.codec().unwrap() == Codec::Lz4, setting.1 == "lz4");
        assert_eq!(
            first.timestamp_type() == Some(TimestampType::LogAppendTime),
            setting.1 == "LogAppendTime"
        );
    }
}

#[test]
fn a_rejected_record_takes_no_offset() {
    let settings = [("cleanup.policy", "compact"), ("max.message.bytes", "1000")];
    let log = open(&Bench::new(&settings));

    let without_key = log.append_record(None, Some(b"v"));
    let too_large = log.append_record(Some(b"k"), Some(&[0; 1000]));

    assert!(matches!(without_key, Err(Error::Validation { .. })), "{without_key:?}");
    assert!(matches!(too_large, Err(Error::RecordTooLarge { .. })), "{too_large:?}");
    assert_eq!(log.append_record(Some(b"k"), Some(b"v")).unwrap().get(), 0);
    log.close().unwrap();
    assert!(matches!(log.append_record(Some(b"k"), None), Err(Error::Closed { .. })));
}

#[test]
fn a_record_takes_one_write_and_no_sync() {
    let metered = Arc::new(Metered::new(kseg_io_backends::open("memory").unwrap()));
    let log = open(&Bench::on(metered.clone(), &[]));
    let calls = || [Call::Write, Call::Flush].map(|call| metered.calls(call, "log").calls);
    let [writes, syncs] = calls();

    for _ in 0..100 {
        log.append_record(None, Some(b"value")).unwrap();
    }

    assert_eq!(calls(), [writes + 100, syncs]);
}

#[test]
fn each_thread_gets_the_offsets_of_its_own_records() {
    let log = open(&Bench::new(&[]));

    let appended = std::thread::scope(|scope| {
        let log = &log;
        let append = move |value: [u8; 2]| (log.append_record(None, Some(&value)).unwrap().get(), value);
        let threads = [0, 1, 2]
            .map(|thread| scope.spawn(move || Vec::from_iter((0..200).map(|n| append([thread, n])))));
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    log.sync().unwrap();

    let values = committed_values(&log);
    assert_eq!(values.len(), 600);
    for (offset, value) in appended {
        assert_eq!(values[offset as usize], value);
    }
}

#[test]
fn every_kind_of_sync_survives_a_power_loss() {
    type Sync = fn(&mut BatchWriter);
    let syncs: [Sync; 3] = [
        |writer| writer.sync().unwrap(),
        |writer| block_on(writer.sync_async()).unwrap(),
        |writer| writer.flush().and_then(|_| block_on(writer.sync_async())).unwrap(),
    ];

    for sync in syncs {
        let disk = Arc::new(PowerLoss::new());
        let log = open(&Bench::on(disk.clone(), &[]));
        let survivors = || committed_values(&open(&Bench::on(Arc::new(disk.after(Loss::Everything)), &[])));

        log.append_record(None, Some(b"single")).unwrap();
        log.sync().unwrap();
        assert_eq!(survivors(), [b"single"]);

        let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
        writer.append(None, None, Some(b"writer"), &[]).unwrap();
        sync(&mut writer);
        assert_eq!(survivors(), [b"single", b"writer"]);
    }
}

/// Returns a writer that has buffered a record of 300 kB. Three of them fill a segment.
fn with_large_record(log: &Arc<Log>) -> BatchWriter {
    let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    assert!(writer.try_buffer(Some(Timestamp::new(log.now_ms())), None, Some(&[1; 300_000]), &[]).unwrap());
    writer
}

const SMALL_SEGMENTS: [(&str, &str); 1] = [("segment.bytes", "1048576")];

#[test]
fn an_async_sync_rolls_on_another_thread() {
    let syncing = Arc::new(Mutex::new(Vec::new()));
    let noted = syncing.clone();
    let watched = Watched::new(kseg_io_backends::open("memory").unwrap(), move |moment, call, path| {
        if moment == Moment::Before && matches!(call, Call::Flush | Call::SyncDir) {
            noted.lock().unwrap().push((std::thread::current().id(), call, path.to_owned()));
        }
    });
    let options = OpenOptions { config: config(&SMALL_SEGMENTS), ..OpenOptions::new(Arc::new(watched)) };
    let log = Arc::new(Log::open_unreplicated(DIR, options).unwrap());
    syncing.lock().unwrap().clear();

    for _ in 0..10 {
        block_on(with_large_record(&log).sync_async()).unwrap();
    }

    let syncs = syncing.lock().unwrap().clone();
    let own = Vec::from_iter(syncs.iter().filter(|(thread, ..)| *thread == std::thread::current().id()));
    assert_eq!(bases(&log), [0, 3, 6, 9]);
    assert_eq!(log.durable_offset().get(), 10);
    assert!(syncs.len() >= 10 && own.is_empty(), "{own:?}");
}

#[test]
fn a_cancelled_async_sync_stores_each_record_once() {
    let log = open(&Bench::new(&SMALL_SEGMENTS));

    for _ in 0..10 {
        let mut writer = with_large_record(&log);
        let _ = pin!(writer.sync_async()).poll(&mut Context::from_waker(Waker::noop()));
        writer.sync().unwrap();
    }

    assert_eq!(committed_values(&log).len(), 10);
}

#[test]
fn a_failed_roll_leaves_the_records_of_an_async_sync_buffered() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
    let log = open(&Bench::on(faulty.clone(), &SMALL_SEGMENTS));
    (0..3).for_each(|_| with_large_record(&log).sync().unwrap());
    let mut writer = with_large_record(&log);

    faulty.inject(Fault::on(Call::Open).always());
    let synced = block_on(writer.sync_async());

    assert!(synced.is_err());
    assert_eq!((writer.waiting(), log.log_end_offset().get()), (1, 3));
}

type WriterSync = fn(&mut BatchWriter) -> kseg_log::Result<()>;

const WRITER_SYNCS: [WriterSync; 2] = [BatchWriter::sync, |writer| block_on(writer.sync_async())];

#[test]
fn a_sync_fails_until_the_caller_has_acknowledged_the_discarded_records() {
    for sync in WRITER_SYNCS {
        let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let log = open(&Bench::on(faulty.clone(), &[]));
        let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
        let append_both = |writer: &mut BatchWriter| {
            for value in [b"a", b"b"] {
                writer.append(None, None, Some(value), &[]).unwrap();
            }
        };
        append_both(&mut writer);

        faulty.inject(Fault::on(Call::Write).always().error(ENOSPC));
        sync(&mut writer).unwrap_err();
        faulty.clear();

        for _ in 0..2 {
            let repeated = sync(&mut writer);
            assert!(matches!(repeated, Err(Error::Discarded { records: 2, .. })), "{repeated:?}");
        }

        writer.clear();
        append_both(&mut writer);
        sync(&mut writer).unwrap();
        assert_eq!(committed_values(&log), [b"a", b"b"]);
    }
}

#[test]
fn a_sync_commits_in_a_directory_only_if_it_has_no_replicas() {
    for is_replicated in [false, true] {
        let (path, backend) = (Path::new("/data"), kseg_io_backends::open("memory").unwrap());
        let dir = if is_replicated {
            LogDir::open_replica(path, LogDirOptions::new(backend))
        } else {
            LogDir::open_unreplicated(path, LogDirOptions::new(backend).for_broker(&BrokerConfig::default()))
        };
        let dir = dir.unwrap();
        let log = dir.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
        let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
        let mut counts = Vec::new();

        log.append_record(None, Some(b"single")).unwrap();
        log.sync().unwrap();
        counts.push(committed_values(&log).len());
        for sync in WRITER_SYNCS {
            writer.append(None, None, Some(b"writer"), &[]).unwrap();
            sync(&mut writer).unwrap();
            counts.push(committed_values(&log).len());
        }

        assert_eq!(counts, if is_replicated { [0, 0, 0] } else { [1, 2, 3] });
    }
}

#[test]
fn a_standalone_log_takes_any_folder_name() {
    let dir = tempfile::tempdir().unwrap();

    for name in
        ["events", "events-0", "my events", "événements-", "t-0.0123456789abcdef0123456789abcdef-delete"]
    {
        let log = Log::open(dir.path().join(name)).unwrap();
        log.append_record(None, Some(name.as_bytes())).unwrap();
        log.close().unwrap();

        let log = Log::open(dir.path().join(name)).unwrap();
        let values =
            log.records(Offset::ZERO, Isolation::Committed).unwrap().map(|record| record.unwrap().value);
        assert_eq!(Vec::from_iter(values), [Some(name.into())]);
    }
}

#[test]
fn a_data_directory_is_not_opened_as_a_log() {
    let dir = tempfile::tempdir().unwrap();
    LogDir::open(dir.path()).unwrap().shutdown().unwrap();

    let refused = Log::open(dir.path()).unwrap_err();
    assert!(refused.to_string().contains("this is a data directory"), "{refused}");
}
