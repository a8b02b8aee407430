//! A round of compaction.

use criterion::{BatchSize, Criterion};
use kseg_cleaner::{Cleaner, CleanerOptions, Dirty, Unhindered};
use kseg_format::{Offset, Timestamp};
use kseg_log::Log;

use crate::support::{self, BATCHES, RECORDS};

/// Returns a log whose records are committed and in a sealed segment.
fn dirty_log() -> Log {
    let log = support::log(BATCHES);
    log.roll(None).expect("a roll");
    log.update_high_watermark(log.log_end_offset());
    log
}

pub(crate) fn round(criterion: &mut Criterion) {
    let mut cleaner = Cleaner::new(CleanerOptions::default()).expect("a cleaner");
    let end = BATCHES * RECORDS;
    let mut clean = |log: &mut Log| {
        let dirty =
            Dirty { first: Offset::ZERO, first_uncleanable: Offset::new(end), now: Timestamp::new(end) };
        let round = cleaner.clean(log, dirty, &Unhindered).expect("a round");
        assert!(log.size() < round.stats.bytes_read, "the round removed nothing");
    };

    criterion.bench_function("cleaner/round", |bencher| {
        bencher.iter_batched_ref(dirty_log, &mut clean, BatchSize::PerIteration);
    });
}
