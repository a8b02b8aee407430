//! A read-committed consumer. It stops at the first open transaction and skips aborted ones.
//!
//! `cargo run -p kseg-log --example committed`

use std::error::Error;

use bytes::BytesMut;
use kseg_format::{
    BatchOptions, EndTransactionMarker, LeaderEpoch, Offset, Origin, Producer, ProducerEpoch, ProducerId,
    RecordBatchBuilder, Sequence, Timestamp,
};
use kseg_log::{Isolation, Log, OpenOptions, RecordReader};

/// Record offsets and values.
type Records = Vec<(Offset, String)>;

/// Returns the next committed records, up to the first open transaction.
fn poll(reader: &mut RecordReader) -> kseg_log::Result<Records> {
    let mut found = Vec::new();
    while let Some(record) = reader.next_ref()? {
        found.push((
            record.offset(),
            String::from_utf8_lossy(record.value().unwrap_or_default()).into_owned(),
        ));
    }
    Ok(found)
}

/// Appends a batch of one record in a producer's transaction.
fn send(log: &Log, producer: i64, sequence: i32, value: &str) -> Result<(), Box<dyn Error>> {
    let mut builder = RecordBatchBuilder::new(BatchOptions {
        producer: Some(Producer {
            id: ProducerId::new(producer),
            epoch: ProducerEpoch::new(0),
            base_sequence: Some(Sequence::new(sequence)),
        }),
        transactional: true,
        ..BatchOptions::default()
    });
    builder.append(Some(Timestamp::new(1)), None, Some(value.as_bytes()), &[])?;
    let mut batch = BytesMut::new();
    builder.finish(&mut batch)?;
    log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
    Ok(())
}

/// Ends a producer's transaction.
fn end(log: &Log, producer: i64, committed: bool) -> Result<(), Box<dyn Error>> {
    let mut batch = BytesMut::new();
    EndTransactionMarker { committed, coordinator_epoch: 0 }.encode_batch(
        Offset::ZERO,
        Timestamp::new(1),
        None,
        (ProducerId::new(producer), ProducerEpoch::new(0)),
        &mut batch,
    )?;
    log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Coordinator)?;
    // Without replicas, the durable records are committed.
    Ok(log.sync()?)
}

fn run() -> Result<[Records; 2], Box<dyn Error>> {
    let backend = kseg_io_backends::open("memory")?;
    let log = Log::open_unreplicated("/data/orders", OpenOptions::new(backend))?;
    send(&log, 1, 0, "kept")?;
    send(&log, 2, 0, "taken back")?;
    end(&log, 1, true)?;
    send(&log, 2, 1, "taken back too")?;
    end(&log, 2, false)?;
    send(&log, 2, 2, "kept, of the next transaction")?;
    send(&log, 1, 1, "not decided yet")?;
    end(&log, 2, true)?;
    let mut consumer = log.records(Offset::ZERO, Isolation::Committed)?;
    let first = poll(&mut consumer)?;
    end(&log, 1, true)?;
    let second = poll(&mut consumer)?;
    log.close()?;
    Ok([first, second])
}

fn main() -> Result<(), Box<dyn Error>> {
    for (n, records) in run()?.into_iter().enumerate() {
        println!("poll {n}:");
        records.iter().for_each(|(offset, value)| println!("  {offset}: {value}"));
    }
    Ok(())
}

#[test]
fn only_committed_records_are_read_and_only_once() {
    let all = run().expect("a run");
    let found =
        all.each_ref().map(|poll| poll.iter().map(|(o, v)| (o.get(), v.as_str())).collect::<Vec<_>>());
    assert_eq!(found[0], [(0, "kept"), (5, "kept, of the next transaction")]);
    assert_eq!(found[1], [(6, "not decided yet")]);
}
