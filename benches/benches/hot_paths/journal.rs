//! A commit to a journal.

use std::path::Path;

use criterion::Criterion;
use kseg_journal::{Error, Journal};

use crate::support::{self, DIR, VALUE};

pub(crate) fn commit(criterion: &mut Criterion) {
    let journal = Journal::create(support::backend(), Path::new(DIR), 8 << 20).expect("a journal");

    criterion.bench_function("journal/commit", |bencher| {
        bencher.iter(|| {
            if journal.needs_checkpoint() {
                journal.recycle(|| Ok::<_, Error>(())).expect("a checkpoint");
            }
            journal.commit(VALUE).expect("a commit");
        });
    });
}
