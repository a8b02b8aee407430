//! The limits in `docs/limits.md`, just above their values and under a cap on memory.

use std::error::Error as StdError;
use std::fmt::{Debug, Write};
use std::fs::{self, File};
use std::iter::successors;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::checkpoint::checkpoint_files::{HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS};
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::append::WriterOptions;
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::{BatchWriter, Log, LogConfig, LogDir, LogDirOptions, OpenOptions};
use kseg_store::{Error, Record, Store, TopicConfig};

use crate::own_process::with_memory;
use crate::sample::some;
use crate::scratch::scratch;

const MIB: usize = 1 << 20;
/// The default of `max.message.bytes`.
const BATCH_MAX: usize = 1_048_588;

fn backend() -> Arc<dyn Backend> {
    Arc::new(StdBackend::new())
}

fn open_log(path: &Path) -> Arc<Log> {
    Arc::new(Log::open_unreplicated(path, OpenOptions::new(backend())).unwrap())
}

fn open_dir(path: &Path) -> LogDir {
    let options = LogDirOptions { decompressed_bytes_max: Some(usize::MAX), ..LogDirOptions::new(backend()) };
    LogDir::open_unreplicated(path, options).unwrap()
}

#[track_caller]
fn assert_refused<T, E: StdError>(result: Result<T, E>, expected: &str) {
    let Err(error) = result else { panic!("accepted, but expected {expected:?}") };
    let causes = successors(Some(&error as &dyn StdError), |&cause| cause.source());
    let text = Vec::from_iter(causes.map(ToString::to_string)).join(": ");
    assert!(text.contains(expected), "expected {expected:?}, found: {text}");
}

#[track_caller]
fn assert_too_large<T: Debug>(result: Result<T, Error>, expected: usize) {
    assert!(matches!(result, Err(Error::RecordTooLarge { limit, .. }) if limit == expected), "{result:?}");
}

/// Creates a closed store whose topic `t` has one record.
fn small_store(dir: &Path) {
    let store = Store::open(dir).unwrap();
    store.topic("t").unwrap().append(Record::new("value")).unwrap().wait().unwrap();
    store.close().unwrap();
}

#[test]
fn every_append_refuses_a_huge_field_before_copying_it() {
    with_memory(
        400,
        |_| {},
        |dir| {
            let huge = Bytes::from(vec![0; 250 * MIB]);
            let store = Store::open(dir.join("data")).unwrap();
            let topic = store.topic("t").unwrap();
            let partition = topic.partition(0).unwrap();
            let roomy =
                store.topic_with("roomy", TopicConfig::new().set("max.message.bytes", 500 * MIB)).unwrap();

            for record in [
                Record::new(&huge),
                Record::new(huge.clone()),
                Record::tombstone(&huge),
                Record::new("").header("name", &huge),
            ] {
                assert_too_large(partition.append(record.clone()), BATCH_MAX);
                assert_too_large(topic.append(record.clone()), BATCH_MAX);
                assert_too_large(partition.append_all([Record::new("first"), record.clone()]), BATCH_MAX);
                assert_too_large(partition.append_at(0, [record.clone()]), BATCH_MAX);
                assert_too_large(store.transaction().append_to(&roomy, record), 4 * MIB);
            }
            assert_eq!(partition.append(Record::new("next")).unwrap().wait().unwrap(), 0);

            let log = open_log(&dir.join("log"));
            let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
            assert_refused(log.append_record(Some(&huge), None), "1048588");
            assert_refused(log.append_record(None, Some(&huge)), "1048588");
            assert_refused(writer.append(None, None, Some(&huge), &[]), "1048588");
            assert_refused(writer.append(None, None, None, &[(&huge, None)]), "1048588");
            assert_eq!(log.append_record(None, Some(b"next")).unwrap(), Offset::ZERO);
        },
    );
}

#[test]
fn the_limits_of_an_append_are_exact() {
    with_memory(
        400,
        |_| {},
        |dir| {
            // The batch's header takes 61 bytes, and the record's framing 11.
            let (value, fitting) = (vec![0; 4 * MIB], BATCH_MAX - 72);
            let store = Store::open(dir.join("data")).unwrap();
            let topic = store.topic("t").unwrap();
            topic.append(Record::new(&value[..fitting])).unwrap().wait().unwrap();
            assert_too_large(topic.append(Record::new(&value[..=fitting])), BATCH_MAX);

            let log = open_log(&dir.join("log"));
            log.append_record(None, Some(&value[..fitting])).unwrap();
            assert_refused(log.append_record(None, Some(&value[..=fitting])), "1048589");

            // A transaction counts 12 bytes for the record and 256 for the partition.
            let roomy =
                store.topic_with("roomy", TopicConfig::new().set("max.message.bytes", 8 * MIB)).unwrap();
            let fitting = 4 * MIB - 268;
            store.transaction().append_to(&roomy, Record::new(&value[..fitting])).unwrap();
            assert_too_large(store.transaction().append_to(&roomy, Record::new(&value[..=fitting])), 4 * MIB);

            let headers = vec![(&b""[..], None); MIB + 1];
            let config = LogConfig::from_pairs([("max.message.bytes", "100000000")]).unwrap();
            log.update_config(config).unwrap();
            let mut writer = BatchWriter::new(log, WriterOptions::default());
            assert_refused(writer.append(None, None, None, &headers), "at most 1048576 headers");
            assert_eq!(writer.waiting(), 0);
        },
    );
}

#[test]
fn names_settings_and_partition_counts_have_exact_limits() {
    with_memory(400, small_store, |dir| {
        let store = Store::open(dir).unwrap();
        let padded = |len: usize| TopicConfig::new().set("retention.ms", " ".repeat(len - 4) + "1000");
        store.topic_with("padded", padded(32_767)).unwrap();
        assert_refused(store.topic_with("padded", padded(32_768)), "32768 bytes");
        assert_refused(store.topic_with("new", padded(32_768)), "32768 bytes");
        assert_refused(store.topic_with("new", TopicConfig::new().partitions(10_001)), "1 to 10000");
        assert_refused(store.topic(&"n".repeat(250)), "249");

        let partition = store.topic("t").unwrap().partition(0).unwrap();
        partition.save_position(&"n".repeat(255), 1).unwrap();
        assert_refused(partition.save_position(&"n".repeat(256), 1), "1 to 255 bytes");
        store.close().unwrap();
        assert_eq!(Store::open(dir).unwrap().topic("t").unwrap().partition(0).unwrap().end_offset(), 1);

        let other = scratch();
        let data = open_dir(other.path());
        assert_refused(data.create_topic("t", 200_001, []), "at most 200000");
        data.create_topic("t", 1, []).unwrap();
        assert_refused(data.add_partitions("t", 200_001), "at most 200000");
    });
}

#[test]
fn a_change_that_would_outgrow_the_topics_file_is_refused() {
    // With more than 64 topics, a change goes to the change log and reaches the file only later.
    let dir = scratch();
    let (id, padding) = (Uuid::from_bytes([200; 16]), " ".repeat(64 * MIB - 20_000));
    let mut text = String::from(r#"{"version":1,"topics":{"#);
    for n in 1..=65 {
        let id = Uuid::from_bytes([n; 16]);
        write!(text, r#""t{n}":{{"id":"{id}","partitions":1}},"#).unwrap();
    }
    write!(text, r#""big":{{"id":"{id}","partitions":1,"config":{{"retention.ms":"1{padding}"}}}}}}}}"#)
        .unwrap();
    let path = dir.path().join(LogDir::TOPICS_FILE);
    fs::write(&path, text).unwrap();

    let data = LogDir::open_replica(dir.path(), LogDirOptions::new(backend())).unwrap();
    let value = " ".repeat(20_000) + "1";
    assert_refused(data.create_topic("new", 1, [("retention.ms", &*value)]), "exceeds its limit of 67108864");
    assert!(data.topic("new").unwrap().is_none());
    assert!(!dir.path().join("new-0").exists());
    assert!(fs::metadata(path).unwrap().len() <= 64 << 20);
}

#[test]
fn checkpoints_and_settings_above_their_limits_are_not_written() {
    let dir = scratch();
    let path = dir.path().join(LOG_STARTS);
    let partition = TopicPartition::new("t".repeat(64 * MIB - 8), 0);
    let written = OffsetCheckpoint::new(&path).write(backend().names(), [(&partition, Offset::ZERO)]);
    assert_refused(written, "would have 67108865 bytes");
    assert!(!path.exists());

    let log = open_log(&dir.path().join("log"));
    let replicas = vec!["1000000:1000000"; 70_000].join(",");
    let config = LogConfig::from_pairs([("leader.replication.throttled.replicas", &*replicas)]).unwrap();
    assert_refused(log.update_config(config), "exceeds its limit of 1048576");
    log.close().unwrap();
    drop(log);
    open_log(&dir.path().join("log"));
}

/// The files that an open reads whole, with their limits.
const FILES: [(&str, usize); 10] = [
    (RECOVERY_POINTS, 64 * MIB),
    (LOG_STARTS, 64 * MIB),
    (HIGH_WATERMARKS, 64 * MIB),
    ("t-0/leader-epoch-checkpoint", 64 * MIB),
    ("kseg-topics.json", 64 * MIB),
    ("kseg-topics.changes", 64 * MIB),
    ("kseg-config.json", 64 * MIB),
    ("kseg-manifest", 512 * MIB),
    ("t-0/00000000000000000001.snapshot", i32::MAX as usize),
    ("t-0/partition.metadata", 64 << 10),
];

/// Opens the store in `dir` and reads its record.
fn read_small_store(dir: &Path) -> Result<(), Error> {
    let store = Store::open(dir)?;
    assert_eq!(store.topic("t")?.partition(0)?.get(0)?.unwrap().value(), Some(&b"value"[..]));
    store.close()
}

#[test]
fn a_file_above_its_limit_fails_an_open_and_loses_nothing() {
    with_memory(
        400,
        |_| {},
        |dir| {
            for (name, limit) in some(4, FILES) {
                let dir = dir.join(name.replace('/', "-") + ".store");
                small_store(&dir);
                // An open reads the checkpoints only if the store is not as its close has left it.
                fs::write(dir.join("kseg-topics.changes"), "").unwrap();
                let (path, original) = (dir.join(name), fs::read(dir.join(name)));
                File::create(&path).unwrap().set_len(limit as u64 + 1).unwrap();

                assert_refused(read_small_store(&dir), &format!("read limit of {limit}"));

                match original {
                    Ok(contents) => fs::write(path, contents).unwrap(),
                    Err(_) => fs::remove_file(path).unwrap(),
                }
                read_small_store(&dir).unwrap();
            }
        },
    );
}

/// Returns about `size` bytes of the entries that take the most memory in the file `name`.
fn dense(name: &str, size: usize) -> String {
    let is_json = name.contains("kseg-");
    let (mut entries, mut count) = (String::new(), 0);
    while entries.len() < size {
        match name {
            _ if is_json => write!(entries, r#""{count:x}":"","#),
            _ if name.contains("epoch") => writeln!(entries, "{count} {count}"),
            _ => writeln!(entries, "x {count} 0"),
        }
        .unwrap();
        count += 1;
    }

    match name {
        "kseg-config.json" => format!(r#"{{"version":1,"defaults":{{{entries}"":""}}}}"#),
        _ if is_json => format!(r#"{{"version":1,"topics":{{"t":{{"config":{{{entries}"":""}}}}}}}}"#),
        _ => format!("0\n{count}\n{entries}"),
    }
}

#[test]
fn a_file_below_its_limit_never_aborts_an_open() {
    // The smaller size is about the largest that is still parsed.
    let sizes = if crate::sample::is_quick() { &[60 * MIB][..] } else { &[60 * MIB, 10 * MIB] };
    let files = || some(1, &FILES[..8]).flat_map(|&(name, _)| sizes.iter().map(move |&size| (name, size)));
    let folder = |name: &str, size| format!("{}.{size}", name.replace('/', "-"));

    let prepare = |dir: &Path| {
        for (name, size) in files() {
            let dir = dir.join(folder(name, size));
            small_store(&dir);
            // An open reads the checkpoints only if the store is not as its close has left it.
            fs::write(dir.join("kseg-topics.changes"), "").unwrap();
            // The larger file is refused before its contents matter.
            fs::write(dir.join(name), dense(name, size.min(crate::sample::size(MIB, 10 * MIB)))).unwrap();
            if size == 60 * MIB {
                File::options().write(true).open(dir.join(name)).unwrap().set_len(size as u64).unwrap();
            }
        }
    };
    with_memory(400, prepare, |dir| {
        for (name, size) in files() {
            match read_small_store(&dir.join(folder(name, size))) {
                read if size == 60 * MIB => assert_refused(read, "out of memory"),
                Ok(()) => {}
                Err(error) => assert!(error.to_string().contains(name), "{error}"),
            }
        }
    });
}

#[test]
fn a_huge_saved_partition_count_takes_no_memory() {
    let prepare = |dir: &Path| {
        let data = LogDir::open_replica(dir.join("data"), LogDirOptions::new(backend())).unwrap();
        data.create_topic("t", 1, []).unwrap();
        let log = data.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
        log.append_record(None, Some(b"value")).unwrap();
        log.advance_high_watermark(log.log_end_offset());
        data.shutdown().unwrap();

        let path = dir.join("data").join(LogDir::TOPICS_FILE);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, text.trim_end().replace(r#""partitions": 1"#, r#""partitions": 2000000000"#))
            .unwrap();
    };
    with_memory(400, prepare, |dir| {
        let source = Store::open_read_only(dir.join("data")).unwrap();
        for _ in 0..2 {
            assert_eq!(source.backup(dir.join("copy"), |_, _| {}).unwrap().partitions, 1);
        }
        read_small_store(&dir.join("copy")).unwrap();
        read_small_store(&dir.join("data")).unwrap();
    });
}

#[cfg(feature = "zstd")]
mod compressed {
    use bytes::BytesMut;
    use futures::StreamExt;
    use futures::executor::block_on;
    use kseg_format::internal::RecordCursor;
    use kseg_format::legacy::{self, LegacyOptions, LegacyRecord};
    use kseg_format::{
        Batch, BatchOptions, Codec, LeaderEpoch, Magic, Origin, RecordBatchBuilder, Timestamp,
    };
    use kseg_log::Isolation;
    use kseg_store::StoredRecord;

    use super::*;

    const TIME: Option<Timestamp> = Some(Timestamp::new(1_700_000_000_000));

    fn batch(codec: Codec, fill: impl FnOnce(&mut RecordBatchBuilder)) -> BytesMut {
        let mut builder = RecordBatchBuilder::new(BatchOptions { codec, ..BatchOptions::default() });
        fill(&mut builder);
        let mut bytes = BytesMut::new();
        builder.finish(&mut bytes).unwrap();
        bytes
    }

    /// Returns a batch of `count` values of `size` bytes, which are filled with their offset.
    fn numbered(codec: Codec, count: u8, size: usize) -> BytesMut {
        batch(codec, |builder| {
            for n in 0..count {
                builder.append(TIME, None, Some(&vec![n; size]), &[]).unwrap();
            }
        })
    }

    /// Stores `batch` in the topic `t`, as a release without the limits could.
    fn store_batch(dir: &Path, batch: BytesMut) {
        let data = open_dir(dir);
        data.create_topic("t", 1, []).unwrap();
        let log = data.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
        log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).unwrap();
        data.shutdown().unwrap();
    }

    #[test]
    fn a_record_has_a_limit_before_compression() {
        with_memory(
            400,
            |_| {},
            |dir| {
                let huge = vec![0; 250 * MIB];
                let store = Store::open(dir).unwrap();
                let config = || TopicConfig::new().set("compression.type", "zstd");
                let topic = store.topic_with("t", config()).unwrap();
                assert_refused(topic.append(Record::new(&huge)), "max.decompressed.message.bytes = 33554432");

                // The record's framing takes 9 bytes.
                let above = Record::new(&huge[..32 * MIB - 8]);
                assert_refused(topic.append(above), "a record of 33554433 bytes");
                drop(huge);

                store.topic_with("t", config().set("max.decompressed.message.bytes", 33 * MIB)).unwrap();
                assert_eq!(topic.append(Record::new(vec![0; 32 * MIB - 8])).unwrap().wait().unwrap(), 0);
            },
        );
    }

    #[test]
    fn a_batch_that_is_stored_with_another_codec_cannot_abort_its_append() {
        let prepare = |dir: &Path| fs::write(dir.join("batch"), numbered(Codec::Zstd, 110, MIB)).unwrap();
        with_memory(100, prepare, |dir| {
            let log = open_log(&dir.join("log"));
            for (codec, cause) in [("uncompressed", "limit of 33554432"), ("lz4", "out of memory")] {
                log.update_config(LogConfig::from_pairs([("compression.type", codec)]).unwrap()).unwrap();
                let batch = BytesMut::from(&fs::read(dir.join("batch")).unwrap()[..]);
                assert_refused(log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client), cause);
            }
            assert_eq!(log.log_end_offset(), Offset::ZERO);
        });
    }

    #[test]
    fn every_reader_streams_a_batch_that_exceeds_the_memory() {
        with_memory(
            100,
            |dir| store_batch(dir, numbered(Codec::Zstd, 110, MIB)),
            |dir| {
                let number = |record: StoredRecord| {
                    assert!(record.value().unwrap() == vec![record.offset() as u8; MIB]);
                    record.offset()
                };
                let store = Store::open(dir).unwrap();
                let topic = store.topic("t").unwrap();
                let partition = topic.partition(0).unwrap();

                assert!(partition.read_all().unwrap().map(Result::unwrap).map(number).eq(0..110));
                assert!(partition.read_from(108).unwrap().map(Result::unwrap).map(number).eq(108..110));
                assert!(
                    partition
                        .read_backward(110)
                        .unwrap()
                        .take(2)
                        .map(Result::unwrap)
                        .map(number)
                        .eq([109, 108])
                );
                assert_eq!(partition.get(3).unwrap().map(number), Some(3));
                assert_eq!(block_on(partition.get_async(4)).unwrap().map(number), Some(4));
                assert_eq!(number(partition.tail_from(5).unwrap().next().unwrap().unwrap()), 5);
                assert_eq!(number(block_on(partition.stream_from(6).unwrap().next()).unwrap().unwrap()), 6);
                assert_eq!(number(topic.read_all().unwrap().next().unwrap().unwrap().1), 0);
                assert_eq!(number(topic.consumer("c").open().unwrap().recv().unwrap().1), 0);

                let other = Store::open_read_only(dir).unwrap().topic("t").unwrap().partition(0).unwrap();
                assert_eq!(other.get(7).unwrap().map(number), Some(7));
            },
        );
    }

    #[test]
    fn a_cursor_streams_a_range_of_each_format() {
        let value = vec![7; MIB];
        let formats = Codec::ALL.into_iter().filter(|codec| codec.is_enabled() && *codec != Codec::None);
        let mut formats = Vec::from_iter(some(1, formats).map(|codec| (Magic::V2, codec)));
        formats.extend(Codec::Snappy.is_enabled().then_some((Magic::V1, Codec::Snappy)));

        for (magic, codec) in formats {
            let mut bytes = BytesMut::new();
            if magic == Magic::V2 {
                bytes = numbered(codec, 17, MIB);
            } else {
                let record = |n| LegacyRecord {
                    offset: Offset::new(n),
                    timestamp: TIME,
                    key: None,
                    value: Some(&value),
                };
                let options = LegacyOptions { magic, codec, ..LegacyOptions::default() };
                legacy::encode(&options, &Vec::from_iter((0..17).map(record)), &mut bytes).unwrap();
            }

            let mut cursor = RecordCursor::default();
            cursor.open(&Batch::parse(&bytes).unwrap(), &bytes, 0, Offset::new(2), usize::MAX).unwrap();
            cursor.end_at(&bytes, Offset::new(5));
            let mut offsets = Vec::new();
            while cursor.has_next() {
                offsets.push(cursor.next(&bytes).unwrap().unwrap().offset().get());
            }
            assert_eq!(offsets, [2, 3, 4], "{magic:?} {codec}");
        }
    }

    #[test]
    fn a_record_that_exceeds_the_memory_is_an_error_that_skips_nothing() {
        let records = |builder: &mut RecordBatchBuilder| {
            for size in [1, 110 * MIB, 1] {
                builder.append(TIME, None, Some(&vec![0; size]), &[]).unwrap();
            }
        };
        with_memory(
            100,
            |dir| store_batch(dir, batch(Codec::Zstd, records)),
            |dir| {
                let store = Store::open(dir).unwrap();
                let mut reader = store.topic("t").unwrap().partition(0).unwrap().read_all().unwrap();
                assert_eq!(reader.next().unwrap().unwrap().offset(), 0);
                for _ in 0..2 {
                    assert_refused(reader.next_ref(), "out of memory");
                    assert_eq!(reader.next_offset(), 1);
                }
            },
        );
    }

    #[test]
    fn a_record_with_too_many_headers_is_borrowed_but_not_copied() {
        let records = |builder: &mut RecordBatchBuilder| {
            let headers = vec![(&b""[..], None); MIB + 1];
            builder.append(TIME, None, None, &headers).unwrap();
            builder.append(TIME, None, None, &headers[..MIB]).unwrap();
        };
        with_memory(
            200,
            |dir| store_batch(dir, batch(Codec::Zstd, records)),
            |dir| {
                const CAUSE: &str = "offset 0 has 1048577 headers";

                let data = open_dir(dir);
                let log = data.get_or_create(&TopicPartition::new("t", 0), None).unwrap();
                let mut reader = log.records(Offset::ZERO, Isolation::LogEnd).unwrap();
                assert_refused(reader.next().unwrap(), CAUSE);
                assert_eq!(reader.next_ref().unwrap().unwrap().header_count(), MIB + 1);
                data.shutdown().unwrap();
                drop((reader, log, data));

                let store = Store::open(dir).unwrap();
                let partition = store.topic("t").unwrap().partition(0).unwrap();
                assert_refused(partition.get(0), CAUSE);
                assert_refused(partition.tail_from(0).unwrap().next().unwrap(), CAUSE);
                assert_eq!(partition.get_with(0, |record| record.headers().len()).unwrap(), Some(MIB + 1));
                assert_eq!(partition.get(1).unwrap().unwrap().headers().len(), MIB);
            },
        );
    }
}
