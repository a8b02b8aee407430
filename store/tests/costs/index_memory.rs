//! Measures the heap of the indexes at a store's interval, for the table in the README of `kseg-segment`.
//!
//! `KSEG_SEGMENT_MIB` sets the size of the segment, and `KSEG_SEGMENTS` how often it is opened.

use allocation_counter::measure;
use kseg_cleaner::kseg_segment::{Segment, SegmentConfig};
use kseg_format::{Offset, Timestamp, testing};

/// The smallest batch that gets an entry in each index.
const BATCH_LEN: usize = 1025;
const BLOCK_LEN: i64 = 3072;
const CACHE_MAX: i64 = 64 << 20;

fn setting(name: &str, default: i64) -> i64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

#[test]
fn index_memory_stays_within_its_bounds() {
    let batches = (setting("KSEG_SEGMENT_MIB", 8) << 20) / BATCH_LEN as i64;
    let count = setting("KSEG_SEGMENTS", 8);
    let dir = tempfile::tempdir().unwrap();
    let backend = kseg_io_backends::open("std").unwrap();
    let config = SegmentConfig { index_interval_bytes: 1024, ..SegmentConfig::default() };

    let written = Segment::create(backend.clone(), dir.path(), Offset::ZERO, config.clone(), 0).unwrap();
    for offset in 0..batches {
        let batch = testing::padded(testing::stored(offset, 0), &[offset], BATCH_LEN);
        written.append(Offset::new(offset), batch.freeze()).unwrap();
    }
    let (offset_bytes, time_bytes) = written.index_sizes().unwrap();
    let index_bytes = (offset_bytes + time_bytes) as i64;
    written.close().unwrap();

    let open =
        |_| Segment::open(backend.clone(), dir.path(), Offset::ZERO, config.clone(), 0, written.size());
    let segments: Vec<_> = (0..count).map(open).map(Result::unwrap).collect();
    let rebuilt = measure(|| open(0).unwrap().rebuild_indexes().unwrap()).bytes_max as i64;
    let opened =
        measure(|| segments.iter().for_each(|segment| segment.open_indexes().unwrap())).bytes_current;
    let searched = measure(|| {
        for segment in &segments {
            for time in (0..batches).step_by(batches as usize / 50) {
                assert!(segment.find_by_timestamp(Timestamp::new(time), Offset::ZERO).unwrap().is_some());
            }
        }
    });
    let cached = searched.bytes_max as i64;

    println!("indexes of a segment: {index_bytes}, open: {opened}, cached: {cached}, rebuild: {rebuilt}");
    assert!(opened / count < 4 * BLOCK_LEN + index_bytes * 8 / 1000);
    assert!(cached < CACHE_MAX.min(count * index_bytes) + (64 << 10));
    assert!(rebuilt < 2 * index_bytes);
}
