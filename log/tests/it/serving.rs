//! The calls with which a broker serves clients.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use kseg_log::broker::TransactionVersion;
use kseg_log::config::BrokerConfig;
use kseg_log::directory::TopicPartition;
use kseg_log::read::{Readable, TimestampQuery};
use kseg_log::record::{BytesMut, Codec, LeaderEpoch, Timestamp};
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, Offset, OpenOptions};

use crate::support::{Bench, Draft, lead, options, p};

/// Returns the error code for a produce request.
fn produce(log: &Log, batch: BytesMut) -> i16 {
    let appended = log.append_from_client(batch, LeaderEpoch::new(0), TransactionVersion::V0);
    appended.map_or_else(|error| error.protocol_code(), |_| 0)
}

/// Returns `batch` with one byte replaced, and a matching checksum.
fn changed(mut batch: BytesMut, position: usize, byte: u8) -> BytesMut {
    batch[position] = byte;
    let checksum = kseg_format::crc32c_append(0, &batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    batch
}

#[test]
fn a_partial_batch_of_a_client_is_rejected() {
    let log = Bench::new(&[]).open();
    let batch = Draft::new(3).bytes();
    let twice = batch.repeat(2);

    for len in (0..twice.len()).filter(|&len| len != batch.len()) {
        assert_eq!(produce(&log, twice[..len].into()), 87, "{len} bytes");
    }
    assert_eq!(log.log_end_offset(), Offset::ZERO);
    assert_eq!(produce(&log, batch), 0);
}

#[test]
fn each_rejected_batch_has_a_protocol_code() {
    let log = Bench::new(&[("max.message.bytes", "1000")]).open();
    let mut flipped = Draft::new(1).bytes();
    flipped[62] ^= 1;

    assert_eq!(produce(&log, flipped), 2);
    assert_eq!(produce(&log, Draft::new(1).value(2000).bytes()), 10);
    assert_eq!(produce(&log, Draft::new(1).times(&[1 << 60]).bytes()), 32);
    assert_eq!(produce(&log, changed(Draft::new(1).bytes(), 22, 7)), 76);
    assert_eq!(produce(&log, changed(Draft::new(1).codec(Codec::Gzip).bytes(), 61, 0)), 87);

    assert_eq!(produce(&log, Draft::new(1).of(7, 1, 0).bytes()), 0);
    assert_eq!(produce(&log, Draft::new(1).of(7, 1, 5).bytes()), 45);
    assert_eq!(produce(&log, Draft::new(1).of(7, 0, 1).bytes()), 47);

    log.close().unwrap();
    assert_eq!(produce(&log, Draft::new(1).bytes()), 56);
}

#[test]
fn decompression_stops_at_the_limit_of_the_log_or_its_directory() {
    for compression in ["producer", "uncompressed", "lz4"] {
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            let bench = Bench::new(&[("compression.type", compression)]).in_data_dir();
            let batch = |size| Draft::new(1).value(size).codec(codec).bytes();
            assert_eq!(produce(&bench.open(), batch(20_000)), 0);

            let limited = LogDirOptions { decompressed_bytes_max: Some(10_000), ..options(&bench) };
            let dir = LogDir::open_replica("/data", limited).unwrap();
            let log = dir.get_or_create(&p(0), None).unwrap();
            assert_eq!(produce(&log, batch(20_000)), 87, "{codec} to {compression}");
            assert_eq!(produce(&log, batch(9_000)), 0);
            assert_eq!(produce(&log, Draft::new(1).value(20_000).bytes()), 0);
            dir.shutdown().unwrap();

            let limited = OpenOptions { decompressed_bytes_max: Some(30_000), ..bench.options() };
            let log = Log::open_replica(&bench.dir, limited).unwrap();
            assert_eq!(produce(&log, batch(20_000)), 0);
            assert_eq!(produce(&log, batch(40_000)), 87);
            assert_eq!(log.records(Offset::ZERO, Isolation::LogEnd).unwrap().map(Result::unwrap).count(), 4);
        }
    }
}

#[test]
fn the_record_limit_of_a_topic_follows_changes_and_restarts() {
    const KEY: &str = "max.decompressed.message.bytes";
    let bench = Bench::new(&[]);
    let open = || LogDir::open_replica(Path::new("/data"), options(&bench)).unwrap();
    let batch = |size| Draft::new(20).value(size).codec(Codec::Zstd).bytes();

    let dir = open();
    dir.create_topic(&p(0).topic, 1, [(KEY, "10000")]).unwrap();
    let log = dir.get_or_create(&p(0), Some(LogConfig::default())).unwrap();
    assert_eq!([9_900, 10_000].map(|size| produce(&log, batch(size))), [0, 87]);
    assert_eq!(produce(&log, Draft::new(1).value(10_000).bytes()), 0);

    dir.alter_topic(&p(0).topic, [(KEY, "500")], []).unwrap();
    assert_eq!([400, 500].map(|size| produce(&log, batch(size))), [0, 87]);
    dir.shutdown().unwrap();

    let dir = open();
    let log = dir.get_or_create(&p(0), None).unwrap();
    assert_eq!(produce(&log, batch(500)), 87);
    dir.alter_topic(&p(0).topic, [], [KEY]).unwrap();
    assert_eq!(produce(&log, batch(500)), 0);
}

#[test]
fn reads_and_lookups_report_the_visible_offsets() {
    let log = Bench::new(&[]).open();
    Draft::new(2).times(&[10, 20]).lead(&log).unwrap();
    Draft::new(1).times(&[30]).of(7, 0, 0).transactional().lead(&log).unwrap();
    Draft::new(1).times(&[40]).lead(&log).unwrap();
    log.advance_high_watermark(Offset::new(3));
    log.delete_records_before(Some(Offset::new(1))).unwrap();

    for (isolation, end) in [(Isolation::Committed, 2), (Isolation::HighWatermark, 3), (Isolation::LogEnd, 4)]
    {
        let find = |query| {
            log.visible_offset_for_timestamp(query, isolation).unwrap().map(|found| found.offset.get())
        };
        assert_eq!(find(TimestampQuery::Earliest), Some(1));
        assert_eq!(find(TimestampQuery::Latest), Some(end));
        assert_eq!(find(TimestampQuery::At(Timestamp::new(end * 10))), Some(end - 1));
        assert_eq!(find(TimestampQuery::At(Timestamp::new(end * 10 + 1))), None);
        assert_eq!(find(TimestampQuery::Max), (end == 4).then_some(3));

        for start in [1, end] {
            let fetch = log.read(Offset::new(start), 1000, isolation, true).unwrap();
            let offsets = [fetch.log_start_offset, fetch.last_stable_offset, fetch.high_watermark];
            assert_eq!(offsets.map(Offset::get), [1, 2, 3]);
        }
    }
}

#[test]
fn a_region_is_sent_unless_it_was_truncated() {
    let log = Bench::new(&[]).open();
    lead(&log, 1, 1, 10);
    lead(&log, 2, 1, 100);
    let region = log.read(Offset::new(1), 1000, Isolation::LogEnd, true).unwrap().region.unwrap();
    let (mut reader, writer) = std::io::pipe().unwrap();

    let mut received = vec![0; region.send_to(&writer).unwrap()];
    reader.read_exact(&mut received).unwrap();
    assert_eq!(received, region.to_bytes().unwrap());

    log.truncate_to(Offset::new(1)).unwrap();
    assert_eq!(region.send_to(&writer).unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
}

#[test]
fn a_thread_waits_for_any_of_several_logs() {
    let logs = [Bench::new(&[]).open(), Bench::new(&[]).open()];
    let waits = || logs.iter().map(|log| log.readable(Offset::ZERO, Isolation::LogEnd));
    assert_eq!(Readable::wait_any(waits(), Duration::ZERO).unwrap(), None);

    std::thread::scope(|scope| {
        scope.spawn(|| lead(&logs[1], 1, 1, 10));
        assert_eq!(Readable::wait_any(waits(), Duration::from_secs(600)).unwrap(), Some(1));
    });
}

#[test]
fn an_unreplicated_directory_shows_its_records_after_a_restart() {
    let bench = Bench::new(&[]);
    let open = || {
        LogDir::open_unreplicated(
            Path::new("/data"),
            LogDirOptions::new(bench.backend.clone()).for_broker(&BrokerConfig::default()),
        )
    };
    let dir = open().unwrap();
    lead(&dir.get_or_create(&p(0), None).unwrap(), 3, 1, 10);
    dir.shutdown().unwrap();

    let dir = open().unwrap();
    assert_eq!(dir.get(&p(0)).unwrap().unwrap().high_watermark().get(), 3);
    dir.shutdown().unwrap();

    bench.backend.names().write(Path::new("/data/meta.properties"), b"", true).unwrap();
    assert!(open().unwrap_err().to_string().contains("belongs to a Kafka cluster"));
}

#[test]
fn a_client_cannot_append_to_an_internal_topic() {
    let dir = LogDir::open_replica(Path::new("/data"), options(&Bench::new(&[]))).unwrap();
    for topic in ["__consumer_offsets", "__kseg_positions"] {
        let log = dir.get_or_create(&TopicPartition::new(topic, 0), None).unwrap();
        assert_eq!(produce(&log, Draft::new(1).bytes()), 17);
    }
}
