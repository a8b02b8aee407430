//! The data and the timing loop that the benchmarks share.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use criterion::Bencher;
use kseg_format::{BatchOptions, LeaderEpoch, Origin, RecordBatchBuilder, Timestamp};
use kseg_io_backends::Backend;
use kseg_log::{Log, OpenOptions};

pub(crate) const DIR: &str = "/events-0";
pub(crate) const VALUE: &[u8] = &[b'v'; 100];
/// The number of records in a batch.
pub(crate) const RECORDS: i64 = 16;
/// The number of batches that a lookup searches.
pub(crate) const BATCHES: i64 = 4096;
/// The number of appends after which their target is replaced, which bounds the memory.
const APPENDS_MAX: u64 = 16_384;

/// Returns a new backend that has the empty directory [`DIR`].
pub(crate) fn backend() -> Arc<dyn Backend> {
    let backend = kseg_io_backends::open("memory").expect("a backend");
    backend.names().create_dir_all(Path::new(DIR)).expect("a directory");
    backend
}

/// Returns the batch at position `number` of a log. A record's timestamp is its offset, and every batch has the same keys.
pub(crate) fn batch(number: i64) -> BytesMut {
    let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    for record in 0..RECORDS {
        let timestamp = Timestamp::new(number * RECORDS + record);
        builder.append(Some(timestamp), Some(&record.to_be_bytes()), Some(VALUE), &[]).expect("a record");
    }

    let mut bytes = BytesMut::new();
    builder.finish(&mut bytes).expect("a batch");
    bytes
}

/// Returns a log with `batches` batches.
pub(crate) fn log(batches: i64) -> Log {
    let log = Log::open_replica(Path::new(DIR), OpenOptions::new(backend())).expect("a log");
    for number in 0..batches {
        log.append_as_leader(batch(number), LeaderEpoch::new(0), Origin::Client).expect("an append");
    }
    log
}

/// Returns a function that visits every offset of [`BATCHES`] batches, in steps that defeat the CPU's caches.
pub(crate) fn scattered_offsets() -> impl FnMut() -> i64 {
    const STEP: i64 = 40_503;
    let mut offset = 0;
    move || {
        offset = (offset + STEP) % (BATCHES * RECORDS);
        offset
    }
}

/// Times `append`, which gets a target and the number of its earlier appends. Creating and dropping targets is not timed.
pub(crate) fn time_appends<T>(bencher: &mut Bencher<'_>, create: impl Fn() -> T, append: impl Fn(&T, i64)) {
    bencher.iter_custom(|iterations| {
        let mut elapsed = Duration::ZERO;
        for first in (0..iterations).step_by(APPENDS_MAX as usize) {
            let count = APPENDS_MAX.min(iterations - first).cast_signed();
            let target = create();

            let start = Instant::now();
            (0..count).for_each(|number| append(&target, number));
            elapsed += start.elapsed();
        }
        elapsed
    });
}
