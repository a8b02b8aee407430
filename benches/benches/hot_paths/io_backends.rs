//! An append to a file.

use std::path::Path;

use criterion::Criterion;
use kseg_io_backends::{OpenHow, appender};

use crate::support::{self, time_appends};

pub(crate) fn append(criterion: &mut Criterion) {
    let batch = support::batch(0).freeze();
    let create = || {
        let file = support::backend().open(Path::new("/file"), OpenHow::Create).expect("a file");
        appender(file, 0).expect("an appender")
    };

    criterion.bench_function("io-backends/append", |bencher| {
        time_appends(bencher, create, |file, _| {
            file.append(batch.clone().into()).expect("an append");
        });
    });
}
