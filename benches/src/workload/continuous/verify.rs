//! Reads back the data that retention and compaction have left, and checks it against the appends.

use std::collections::HashSet;
use std::ops::Range;
use std::path::Path;

use kseg_format::Batch;
use kseg_io_backends::Backend;

use super::load::{KEYS, Subject, Topic};
use super::store::{MAX_RECORDS_BYTES, values};
use crate::error::{BenchError, expect};
use crate::filled::number;
use crate::reference::{crc, offset_count};
use crate::workload::source::stored_crc;
use crate::workload::verify::{for_each_batch, segment_files};

/// The unit of verification: a batch of a log or a record of a store.
#[derive(Clone, Copy, PartialEq)]
struct Item {
    offsets: u64,
    crc: u32,
}

/// Verifies the partitions of a topic and returns the number of records that compaction removed.
///
/// `appended` lists the batches that each producer wrote to each partition.
pub(super) fn topic(
    backend: &dyn Backend,
    subject: Subject,
    topic: &Topic,
    appended: &[(usize, Range<usize>)],
) -> Result<u64, BenchError> {
    let source = &topic.source;
    let items: Vec<Vec<Item>> = match subject {
        Subject::Log | Subject::Bare | Subject::BareJournaled => {
            let item = |batch: &[u8]| Item { offsets: offset_count(batch), crc: stored_crc(batch) };
            (0..source.len()).map(|index| vec![item(source.get(index))]).collect()
        }
        Subject::Store => {
            let item = |value: &Vec<u8>| Item { offsets: 1, crc: crc(value) };
            values(source)?.iter().map(|batch| batch.iter().map(item).collect()).collect()
        }
    };
    let known: HashSet<u32> = items.iter().flatten().map(|item| item.crc).collect();
    let mut removed = 0;
    for (partition, dir) in topic.dirs.iter().enumerate() {
        let ranges: Vec<_> =
            appended.iter().filter(|(to, _)| *to == partition).map(|(_, range)| range).collect();
        let all =
            || ranges.iter().flat_map(|&range| range.clone()).flat_map(|index| &items[index % items.len()]);
        let end: u64 = all().map(|item| item.offsets).sum();
        let what = |what: &str| format!("{what} of {} on {}", dir.display(), backend.name());
        let (offsets, contents) = (what("the next offset"), what("the number of wrong records"));
        // The order is only known with one producer.
        let (mut in_order, mut position) = (all(), 0);
        let (mut next, mut stored, mut bytes) = (None, 0, 0);
        for_each_item(backend, subject, dir, &mut bytes, &mut |offset, item| {
            // Compaction may remove a record only if a later one has its key.
            let latest = if topic.lane.compacted { end.saturating_sub(KEYS) } else { 0 };
            let expected = next.or(topic.lane.compacted.then_some(0)).unwrap_or(offset);
            expect(&offsets, offset.clamp(expected, expected.max(latest)), offset)?;
            let mut wrong = !known.contains(&item.crc);
            if ranges.len() == 1 {
                let at_offset = in_order.find(|appended| {
                    position += appended.offsets;
                    position > offset
                });
                wrong = at_offset != Some(&item);
            }
            next = Some(offset + item.offsets);
            stored += item.offsets;
            expect(&contents, 0, wrong.into())
        })?;
        expect(&what("the end offset"), end, next.unwrap_or(0))?;
        if topic.lane.compacted {
            removed += end - stored;
        } else if stored < end {
            expect(
                &what("the minimum retained size"),
                topic.retention_bytes,
                bytes.min(topic.retention_bytes),
            )?;
        }
    }
    Ok(removed)
}

/// Checks each batch in `dir`, adds its size to `bytes`, and passes its items to `visit` with their offsets.
fn for_each_item(
    backend: &dyn Backend,
    subject: Subject,
    dir: &Path,
    bytes: &mut u64,
    visit: &mut dyn FnMut(u64, Item) -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let (mut buffer, mut scratch) = (Vec::new(), Vec::new());
    for (path, _) in segment_files(backend, dir)? {
        for_each_batch(backend, &path, &mut buffer, |batch: Batch<'_>| {
            let raw = batch.as_bytes();
            *bytes += raw.len() as u64;
            if subject != Subject::Store {
                let item = Item { offsets: offset_count(raw), crc: stored_crc(raw) };
                return visit(batch.header().base_offset().map_or(u64::MAX, number), item).map(|()| true);
            }
            for record in batch.records(&mut scratch, MAX_RECORDS_BYTES)? {
                let record = record?;
                let item = Item { offsets: 1, crc: crc(record.value().unwrap_or_default()) };
                visit(number(record.offset()), item)?;
            }
            Ok(true)
        })?;
    }
    Ok(())
}
