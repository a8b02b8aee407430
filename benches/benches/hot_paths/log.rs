//! An append as the leader, and lookups by offset and by time.

use criterion::Criterion;
use kseg_format::{LeaderEpoch, Offset, Origin, Timestamp};
use kseg_log::{Isolation, Log, TimestampQuery};

use crate::support::{self, BATCHES, time_appends};

pub(crate) fn append(criterion: &mut Criterion) {
    let batch = support::batch(0);
    let append = |log: &Log, _| {
        log.append_as_leader(batch.clone(), LeaderEpoch::new(0), Origin::Client).expect("an append");
    };

    criterion.bench_function("log/append", |bencher| time_appends(bencher, || support::log(0), append));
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
