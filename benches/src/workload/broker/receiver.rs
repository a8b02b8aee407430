//! The consumer's end of a socket, which verifies every batch and measures its delay.

use std::io::{BufRead, BufReader, ErrorKind, Read};

use kseg_format::Batch;

use super::frame::{BatchInfo, Header, now_ns, read_skip};
use crate::error::{BenchError, expect};
use crate::filled::number;
use crate::recorder::Delivery;
use crate::workload::source::{record_count, stored_crc};
use crate::workload::verify::Totals;

/// The size of the buffer for headers. Reads of larger batches bypass it.
const HEADER_BUFFER: usize = 2 << 10;

/// Receives fetches until the sender closes the socket. `next_offsets` has the first offset of each partition.
///
/// It verifies all batches, but records only the delays of those that were appended from `counted_from_ns` on.
pub(in crate::workload) fn receive(
    socket: impl Read,
    mut next_offsets: Vec<u64>,
    counted_from_ns: u64,
) -> Result<Delivery, BenchError> {
    let failed = |error| BenchError::socket("read from")(error);
    let mut input = BufReader::with_capacity(HEADER_BUFFER, socket);
    let mut buffer = Vec::new();
    let mut delivery = Delivery::default();

    while !input.fill_buf().map_err(failed)?.is_empty() {
        let header = Header::read(&mut input, next_offsets.len()).map_err(failed)?;
        if header.batches.is_empty() {
            next_offsets[header.partition] = read_skip(&mut input).map_err(failed)?;
            continue;
        }

        let size = header.batch_bytes() as usize;
        buffer.resize(size.max(buffer.len()), 0);
        input.read_exact(&mut buffer[..size]).map_err(failed)?;

        let next_offset = &mut next_offsets[header.partition];
        let mut rest = &buffer[..size];
        for info in &header.batches {
            let (batch, after) = rest.split_at(info.size as usize);
            *next_offset = verify(batch, info, header.partition, *next_offset)?;

            let (records, bytes) = (u64::from(record_count(batch)), u64::from(info.size));
            if info.appended_ns >= counted_from_ns {
                delivery.add_batch(records, bytes, now_ns().saturating_sub(info.appended_ns));
            } else {
                delivery.records += records;
                delivery.bytes += bytes;
            }
            rest = after;
        }
    }
    Ok(delivery)
}

/// Checks that `bytes` are the batch that was appended at `offset`, and returns the next offset.
fn verify(bytes: &[u8], appended: &BatchInfo, partition: usize, offset: u64) -> Result<u64, BenchError> {
    let wrong = |field: &str, expected, found| BenchError::Wrong {
        what: format!("the {field} of the batch received for offset {offset} of partition {partition}"),
        expected,
        found,
    };
    let parsed = Batch::parse(bytes).and_then(|batch| batch.verify().map(|_| batch));
    let batch = parsed.map_err(|error| wrong(&format!("validity ({error})"), 1, 0))?;

    let fields = [
        ("base offset", offset, batch.header().base_offset().map_or(u64::MAX, number)),
        ("size", appended.size.into(), batch.size() as u64),
        ("checksum", appended.crc.into(), stored_crc(bytes).into()),
    ];
    for (field, expected, found) in fields {
        if expected != found {
            return Err(wrong(field, expected, found));
        }
    }
    Ok(number(batch.header().next_offset()))
}

/// Combines the results of both ends of a socket, and checks that nothing is missing.
///
/// A failure at one end closes the socket and fails the other too, so this returns the cause.
pub(in crate::workload) fn confirm<T>(
    sent: Result<T, BenchError>,
    received: Result<Delivery, BenchError>,
    appended: Totals,
) -> Result<(T, Delivery), BenchError> {
    let ended_early =
        matches!(&received, Err(BenchError::Io { source, .. }) if source.kind() == ErrorKind::UnexpectedEof);
    let sent = if ended_early { Ok(sent?) } else { sent };
    let delivery = received?;
    let sent = sent?;

    expect("the number of bytes that a consumer received", appended.bytes, delivery.bytes)?;
    Ok((sent, delivery))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::Recorder;
    use crate::reference::assign_offset;
    use crate::workload::Workload;
    use crate::workload::source::Source;

    const HEADER_BYTES: usize = 24;

    /// Returns three fetches of 16 records for partition 1, which were appended a second ago.
    fn fetches() -> (Vec<Vec<u8>>, Totals) {
        let source = Source::generate(&Workload::default()).unwrap();
        let mut fetches = Vec::new();
        let mut totals = Totals::default();
        let mut offset = 7;

        for index in 0..3 {
            let mut batch = source.get(index).to_vec();
            assign_offset(&mut batch, &mut offset);
            totals.add(&batch);

            let info = BatchInfo { appended_ns: now_ns() - 1_000_000_000, ..BatchInfo::of(&batch) };
            fetches.push([Header { partition: 1, batches: vec![info] }.encode(), batch].concat());
        }
        (fetches, totals)
    }

    fn deliver(fetches: &[Vec<u8>], totals: Totals) -> Result<Delivery, BenchError> {
        let received = receive(&fetches.concat()[..], vec![0, 7], 0);
        Ok(confirm(Ok(()), received, totals)?.1)
    }

    #[test]
    fn a_delivery_has_its_records_delay_and_share_of_disk_reads() {
        let (fetches, totals) = fetches();
        let mut recorder = Recorder::default();

        recorder.record_delivery(deliver(&fetches, totals).unwrap(), Some(2 * totals.bytes));

        assert_eq!(recorder.delivery.records, 48);
        assert_eq!(recorder.delivery_device_reads, [2.0]);
        let median_ns = recorder.delivery.delay_ns.unwrap().value_at_percentile(50.0);
        assert!((1e9..1e12).contains(&(median_ns as f64)));
    }

    #[test]
    fn wrong_missing_and_repeated_bytes_are_rejected() {
        type Damage = fn(&mut Vec<Vec<u8>>);
        let other_records: Damage = |fetches| {
            let other = fetches[0][HEADER_BYTES + 8..].to_vec();
            fetches[1][HEADER_BYTES + 8..].copy_from_slice(&other);
        };
        let cases: [(Damage, &str); 9] = [
            (|fetches| fetches[1][5000] ^= 1, "the validity"),
            (other_records, "checksum of the batch received for offset 23 of partition 1"),
            (|fetches| drop(fetches.remove(1)), "expected 23, found 39"),
            (|fetches| fetches[2] = fetches[1].clone(), "expected 39, found 23"),
            (|fetches| fetches[0][3] = 0, "partition 0: expected 0, found 7"),
            (|fetches| fetches.truncate(2), "the number of bytes"),
            (|fetches| fetches[2].truncate(100), "cannot read from a consumer's socket"),
            (|fetches| fetches[0].push(9), "invalid fetch header"),
            (|fetches| fetches[0][16] = 255, "invalid fetch header"),
        ];

        for (damage, message) in cases {
            let (mut fetches, totals) = fetches();
            damage(&mut fetches);

            let error = deliver(&fetches, totals).unwrap_err().to_string();
            assert!(error.contains(message), "{message}: {error}");
        }
    }

    #[test]
    fn the_end_that_failed_first_is_reported() {
        let error = |bytes: &[u8]| {
            confirm::<()>(Err(BenchError::Stopped), receive(bytes, vec![0], 0), Totals::default())
                .unwrap_err()
        };

        assert!(matches!(error(&[]), BenchError::Stopped));
        assert!(matches!(error(&[0; 3]), BenchError::Stopped));
        assert!(error(&[9; 8]).to_string().contains("invalid fetch header"));
    }
}
