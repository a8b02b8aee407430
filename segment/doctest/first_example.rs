use std::path::Path;
use kseg_segment::bytes::BytesMut;
use kseg_segment::kseg_format::{Batch, BatchOptions, RecordBatchBuilder, Timestamp};
use kseg_segment::{RollingLog, SegmentConfig, kseg_io_backends};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let backend = kseg_io_backends::open("std")?;

    // Creates the log, or reopens it with the records of earlier runs.
    let mut log = RollingLog::open(backend, Path::new("data/events"), SegmentConfig::default(), 64 << 20)?;
    if let Some(cut) = log.cut() {
        eprintln!("{cut}"); // recovery truncated the last segment
    }

    // Write.
    let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    builder.append(Some(Timestamp::new(1_700_000_000_000)), None, Some(b"started"), &[])?;
    let mut batch = BytesMut::new();
    builder.finish(&mut batch)?;

    log.append(batch)?; // assigns offsets, and starts a new segment every 64 MiB
    log.flush()?; // durable now

    // Read. A saved offset can be inside a batch, so skip the records before it.
    let mut next = log.offsets().start;
    while let Some(bytes) = log.read(next)? {
        let batch = Batch::parse(&bytes)?.verify()?;
        for record in batch.records(&mut Vec::new(), 1 << 20)? {
            let record = record?;
            if record.offset() >= next {
                println!("{}: {}", record.offset(), record.value().unwrap_or_default().escape_ascii());
            }
        }
        next = batch.next_offset();
    }

    // Free the segments that have been read. The last one stays.
    log.delete_before(next)?;
    Ok(log.close()?)
}
