//! Batches and segments for tests.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::legacy::{LegacyOptions, LegacyRecord, encode};
use kseg_format::{Codec, Magic, Offset, Timestamp, testing};
use kseg_io_backends::{Backend, Op, OpenHow};
use kseg_segment::{FileKind, Segment, SegmentConfig, Suffix, file_name};

pub(crate) const DIR: &str = "/t-0";

/// Returns a memory backend that has the test directory.
pub(crate) fn memory() -> Arc<dyn Backend> {
    let backend = kseg_io_backends::open("memory").expect("memory is always there");
    backend.names().create_dir_all(Path::new(DIR)).expect("a directory in memory");
    backend
}

pub(crate) fn config(interval: u32, index_size_max: u32) -> SegmentConfig {
    SegmentConfig { index_interval_bytes: interval, index_size_max, ..SegmentConfig::default() }
}

pub(crate) fn segment(base: i64, interval: u32, index_size_max: u32) -> Segment {
    Segment::create(memory(), Path::new(DIR), Offset::new(base), config(interval, index_size_max), 0)
        .expect("a new segment")
}

/// Takes over the segment's files, as the next process would.
pub(crate) fn reopen(backend: Arc<dyn Backend>, base: i64, config: SegmentConfig) -> Segment {
    let size = backend.names().stat(&path(base, FileKind::Log)).expect("stat").expect("a .log file").len;
    Segment::open(backend, Path::new(DIR), Offset::new(base), config, 0, size).expect("a segment")
}

/// Opens a segment at offset 0 whose `.log` file holds `log`.
pub(crate) fn with_log(backend: Arc<dyn Backend>, log: &[u8], config: SegmentConfig) -> Segment {
    overwrite(&*backend, 0, FileKind::Log, log);
    reopen(backend, 0, config)
}

/// Returns a batch of one record and `size` bytes for each offset. The timestamps are 100, 101 and so on.
pub(crate) fn log_of(offsets: impl IntoIterator<Item = i64>, size: usize) -> Vec<u8> {
    offsets.into_iter().zip(100..).flat_map(|(offset, time)| sized(offset, 1, time, size)).collect()
}

/// The position of the length field in a batch.
pub(crate) const LENGTH: usize = 8;
/// The position of the magic byte in a batch.
pub(crate) const MAGIC: usize = 16;

/// Returns a copy of `log` with `bytes` at position `at`.
pub(crate) fn patched(log: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
    [&log[..at], bytes, &log[at + bytes.len()..]].concat()
}

/// Replaces the offset index of the segment at offset 0 with `(offset, position)` entries.
pub(crate) fn write_offset_index(backend: &dyn Backend, entries: &[(i64, u32)]) {
    let encode = |&(offset, position): &(i64, u32)| [(offset as u32).to_be_bytes(), position.to_be_bytes()];
    overwrite(
        backend,
        0,
        FileKind::OffsetIndex,
        &entries.iter().flat_map(encode).flatten().collect::<Vec<_>>(),
    );
}

/// Replaces the time index of the segment at offset 0 with `(timestamp, offset)` entries.
pub(crate) fn write_time_index(backend: &dyn Backend, entries: &[(i64, i64)]) {
    let encode =
        |&(time, offset): &(i64, i64)| [&time.to_be_bytes()[..], &(offset as u32).to_be_bytes()].concat();
    overwrite(backend, 0, FileKind::TimeIndex, &entries.iter().flat_map(encode).collect::<Vec<_>>());
}

pub(crate) fn path(base: i64, kind: FileKind) -> PathBuf {
    Path::new(DIR).join(file_name(Offset::new(base), kind, Suffix::None))
}

pub(crate) fn len(backend: &dyn Backend, base: i64, kind: FileKind) -> Option<u64> {
    backend.names().stat(&path(base, kind)).expect("stat").map(|s| s.len)
}

pub(crate) fn contents(backend: &dyn Backend, base: i64, kind: FileKind) -> Vec<u8> {
    backend.names().read(&path(base, kind), 1 << 30).expect("read").expect("the file")
}

/// Overwrites a file of a segment with these bytes.
pub(crate) fn overwrite(backend: &dyn Backend, base: i64, kind: FileKind, bytes: &[u8]) {
    let file = backend.open(&path(base, kind), OpenHow::Create).expect("open");
    file.submit(Op::SetLen { len: 0 }).wait().result.expect("truncated");
    backend.names().write(&path(base, kind), bytes, false).expect("write");
}

/// Returns a batch with a record for each timestamp, offsets from `base` on, padded to `size` bytes where given.
pub(crate) fn batch(base: i64, times: &[Option<i64>], size: Option<usize>) -> Bytes {
    let times: Vec<i64> = times.iter().map(|time| time.unwrap_or(-1)).collect();
    testing::padded(testing::stored(base, 0), &times, size.unwrap_or(0)).freeze()
}

/// Returns `count` records in a batch of `size` bytes, all with the timestamp `time`.
pub(crate) fn sized(base: i64, count: usize, time: i64, size: usize) -> Bytes {
    batch(base, &vec![Some(time); count], Some(size))
}

pub(crate) fn append(segment: &Segment, last: i64, bytes: &Bytes) {
    segment.append(Offset::new(last), bytes.clone()).expect("an append");
}

/// Appends twelve batches of one record and 1000 bytes at offsets 0 to 11, timestamps 100, 101 and so on.
pub(crate) fn append_twelve_batches(segment: &Segment) {
    for n in 0..12 {
        append(segment, n, &sized(n, 1, 100 + n, 1000));
    }
}

pub(crate) fn offset_entries(segment: &Segment) -> Vec<(i64, u32)> {
    segment.offset_entries().expect("entries").iter().map(|e| (e.offset.get(), e.position)).collect()
}

pub(crate) fn time_entries(segment: &Segment) -> Vec<(i64, i64)> {
    let entries = segment.time_entries().expect("entries");
    entries.iter().map(|e| (Timestamp::to_raw(e.timestamp), e.offset.get())).collect()
}

/// Returns the position of the batch containing the offset, or of the next batch.
pub(crate) fn position_of(segment: &Segment, offset: i64) -> Option<u64> {
    segment.translate(Offset::new(offset)).expect("a lookup").map(|p| p.position)
}

/// Returns the timestamp and offset of the first record at or above the time.
pub(crate) fn at_time(segment: &Segment, time: i64, start: i64) -> Option<(i64, i64)> {
    let found = segment.find_by_timestamp(Timestamp::new(time), Offset::new(start)).expect("a lookup");
    found.map(|f| (Timestamp::to_raw(f.timestamp), f.offset.get()))
}

/// Returns one legacy message per record, `(offset, timestamp)`, each with the value `hello`; with a codec all in one
/// wrapper.
pub(crate) fn messages(magic: Magic, codec: Codec, records: &[(i64, i64)]) -> Bytes {
    let options = LegacyOptions { magic, codec, ..LegacyOptions::default() };
    let records: Vec<_> = records
        .iter()
        .map(|&(offset, time)| LegacyRecord {
            offset: Offset::new(offset),
            timestamp: Timestamp::from_raw(time),
            key: None,
            value: Some(b"hello"),
        })
        .collect();
    let mut bytes = BytesMut::new();
    encode(&options, &records, &mut bytes).expect("messages");
    bytes.freeze()
}

/// Returns the base offset and position of the first batch of a read, and the number of bytes.
pub(crate) fn read(
    segment: &Segment,
    offset: i64,
    max: usize,
    end: Option<u64>,
    min_one: bool,
) -> Option<((i64, u64), usize)> {
    let read = segment.read(Offset::new(offset), max, end, min_one).expect("a read");
    read.map(|r| ((r.batch_base_offset.get(), r.position), r.region.len()))
}
