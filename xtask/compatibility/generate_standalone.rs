//! Writes the logs without a store that `src/released_data/standalone.rs` opens.
//!
//! Copy this file to `archive/examples/` in a checkout of the release, and run it with the output directory of
//! `generate_version_4.rs`. Pass `--format=posix` to `tar`, because the stamps of indexes are in the nanoseconds of their times.

use kseg_log::bytes::BytesMut;
use kseg_log::kseg_format::{BatchOptions, LeaderEpoch, Origin, RecordBatchBuilder, Timestamp};
use kseg_log::kseg_segment::{RollingLog, SegmentConfig};
use kseg_log::{Log, OpenOptions};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::path::absolute(std::env::args_os().nth(1).ok_or("missing output directory")?)?;
    let backend = kseg_io_backends::open("std")?;
    let mut rolling = RollingLog::open(backend.clone(), &root.join("rolling/events"), SegmentConfig::default(), 20_000)?;
    let mut options = OpenOptions::new(backend);
    options.config.segment_index_bytes = 48;
    let log = Log::open(&root.join("standalone/events-0"), options)?;

    for n in 0..100 {
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        builder.append(Some(Timestamp::new(1000 * n)), None, Some(format!("value {n:<500}").as_bytes()), &[])?;
        let mut batch = BytesMut::new();
        builder.finish(&mut batch)?;

        rolling.append(batch.clone())?;
        log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
    }

    log.flush(false)?;
    log.abandon();
    Ok(rolling.close()?)
}
