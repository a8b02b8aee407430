//! An append as the leader, both ways to append one record, and lookups by offset and by time.

use std::cell::RefCell;
use std::sync::Arc;

use criterion::Criterion;
use kseg_format::{LeaderEpoch, Offset, Origin, Timestamp};
use kseg_log::read::TimestampQuery;
use kseg_log::{BatchWriter, Isolation, Log};

use crate::support::{self, BATCHES, VALUE, time_appends};

pub(crate) fn append(criterion: &mut Criterion) {
    let batch = support::batch(0);
    let append = |log: &Log, _| {
        log.append_as_leader(batch.clone(), LeaderEpoch::new(0), Origin::Client).expect("an append");
    };

    criterion.bench_function("log/append", |bencher| time_appends(bencher, || support::log(0), append));
}

pub(crate) fn append_one_record(criterion: &mut Criterion) {
    let append = |log: &Log, _| {
        log.append_record(None, Some(VALUE)).expect("an append");
    };
    criterion
        .bench_function("log/append_record", |bencher| time_appends(bencher, || support::log(0), append));

    let writer = || RefCell::new(BatchWriter::new(Arc::new(support::log(0)), Default::default()));
    let flush = |writer: &RefCell<BatchWriter>, _| {
        let mut writer = writer.borrow_mut();
        let now = Timestamp::new(writer.log().now_ms());
        writer.append(Some(now), None, Some(VALUE), &[]).expect("a record");
        writer.flush().expect("an append");
    };
    criterion.bench_function("log/flush each record", |bencher| time_appends(bencher, writer, flush));
}

pub(crate) fn lookup(criterion: &mut Criterion) {
    let log = support::log(BATCHES);
    let mut next = support::scattered_offsets();

    criterion.bench_function("log/lookup by offset", |bencher| {
        bencher.iter(|| log.read(Offset::new(next()), 1, Isolation::LogEnd, true).expect("a batch").len());
    });
    criterion.bench_function("log/lookup by time", |bencher| {
        bencher
            .iter(|| log.offset_for_timestamp(TimestampQuery::At(Timestamp::new(next()))).expect("a lookup"));
    });
}
