//! An append to a segment, and a lookup in it.

use std::path::Path;

use bytes::BytesMut;
use criterion::Criterion;
use kseg_format::Offset;
use kseg_segment::{Segment, SegmentConfig};

use crate::support::{self, BATCHES, DIR, RECORDS, time_appends};

fn create() -> Segment {
    Segment::create(support::backend(), Path::new(DIR), Offset::ZERO, SegmentConfig::default(), 0)
        .expect("a segment")
}

/// Appends a copy of `template` as the batch at position `number`.
fn append_copy(segment: &Segment, template: &[u8], number: i64) {
    let base_offset = number * RECORDS;
    let mut batch = BytesMut::from(template);
    batch[..8].copy_from_slice(&base_offset.to_be_bytes());
    segment.append(Offset::new(base_offset + RECORDS - 1), batch.freeze()).expect("an append");
}

pub(crate) fn append(criterion: &mut Criterion) {
    let template = support::batch(0);
    criterion.bench_function("segment/append", |bencher| {
        time_appends(bencher, create, |segment, number| append_copy(segment, &template, number));
    });
}

pub(crate) fn lookup(criterion: &mut Criterion) {
    let segment = create();
    let template = support::batch(0);
    (0..BATCHES).for_each(|number| append_copy(&segment, &template, number));

    let mut next = support::scattered_offsets();
    criterion.bench_function("segment/lookup", |bencher| {
        bencher.iter(|| segment.translate(Offset::new(next())).expect("a lookup").expect("a batch"));
    });
}
