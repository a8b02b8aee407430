//! The memory of a tail, and the batches that its write leaves in the segment.

use kseg_format::{Codec, TimestampType};
use kseg_io_backends::{Backend, Call};

use super::*;
use crate::embedded::commit::fixture::Fixture;

fn offsets(range: Range<i64>) -> Range<Offset> {
    Offset::new(range.start)..Offset::new(range.end)
}

/// Writes the tail, and returns the number of records in each batch of the segments.
fn counts(fixture: &Fixture) -> Vec<i32> {
    fixture.logs[0].write_tail().unwrap();
    fixture.stored(0, |batch| batch.records_count().unwrap())
}

#[test]
fn blocks_hold_whole_batches_and_return_their_memory() {
    let budget = Arc::new(Budget::new());
    let mut blocks = Blocks::default();
    blocks.budget = Some(budget.clone());

    let kinds = [Combine::Freely, Combine::Freely, Combine::Freely, Combine::Never, Combine::Freely];
    let push =
        |(offset, combine)| blocks.push(offsets(offset..offset + 1), [&[0; 61], &[0; 139]], combine, &budget);
    let allocated: Vec<_> = (0..).zip(kinds).map(push).collect();

    assert_eq!(allocated, [400, 0, 400, 200, 400]);
    let sizes_from =
        |offset| blocks.from(Offset::new(offset)).map(|rest| rest.map(<[u8]>::len).collect::<Vec<_>>());
    assert_eq!(
        [1, 2, 4, 5].map(sizes_from),
        [Some(vec![400, 200, 200, 200]), Some(vec![200; 3]), Some(vec![200]), None]
    );

    budget.used.store(1400, Ordering::Relaxed);
    drop(blocks);
    assert_eq!(budget.used.load(Ordering::Relaxed), 0);
}

#[test]
fn a_read_of_the_tail_starts_at_its_offset_and_stops_at_its_size() {
    let fixture = Fixture::new(1, &[]);
    (0..5).for_each(|_| fixture.commit(0, 100));
    let tail = &fixture.logs[0].inner.store.tail;

    assert_eq!(tail.copy(Offset::new(1), 200, &mut Vec::new()), Some(Offset::new(3)));
    assert_eq!(tail.freeze().batches_from(Offset::new(2)).count(), 3);
}

#[test]
fn a_deletion_writes_only_the_batches_that_it_covers() {
    let fixture = Fixture::new(1, &[]);
    (0..5).for_each(|_| fixture.commit(0, 10));
    let log = &fixture.logs[0];
    let batch_size = log.tail_size() / 5;
    let memory = fixture.journal().tails.used();
    fixture.faulty.report_space(Some(0));
    log.write_tail().unwrap_err();

    log.store_deletion(Offset::new(2)).unwrap();

    assert_eq!((log.log_end_offset(), log.tail_size()), (Offset::new(2), 3 * batch_size));
    assert_eq!(log.inner.store.tail.copy(Offset::new(2), usize::MAX, &mut Vec::new()), Some(Offset::new(5)));
    assert_eq!((fixture.journal().tails.used(), log.inner.is_stalled()), (memory, true));

    log.store_deletion(Offset::new(5)).unwrap();

    assert_eq!((fixture.journal().tails.used(), log.inner.is_stalled()), (0, false));
}

#[test]
fn no_batch_spans_a_cut() {
    let fixture = Fixture::new(1, &[]);
    let tail = &fixture.logs[0].inner.store.tail;

    (0..2).for_each(|_| fixture.commit(0, 10));
    tail.freeze();
    fixture.commit(0, 10);
    tail.cut();
    (0..2).for_each(|_| fixture.commit(0, 10));

    assert_eq!(counts(&fixture), [3, 2]);
}

#[test]
fn a_tail_is_not_written_to_a_disk_without_space_for_it() {
    let fixture = Fixture::new(1, &[]);
    fixture.commit(0, 1000);
    let log = &fixture.logs[0].inner;
    let size = log.store.tail.size();

    fixture.faulty.report_space(Some(size as u64 - 1));
    fixture.metered.reset();
    assert!(log.write_tail().is_err() && log.is_stalled());
    assert_eq!(fixture.metered.calls(Call::Write, "log").calls, 0);

    assert!(log.check_space(size - 1).is_ok() && log.check_space(size - 2).is_ok());
}

#[test]
fn only_small_uncompressed_batches_are_combined() {
    let fixture = Fixture::new(1, &[("index.interval.bytes", "4096")]);
    for size in [10, 10, 2100, 10, 10, 10] {
        fixture.commit(0, size);
    }
    assert_eq!(counts(&fixture), [2, 1, 3]);

    // The large record is compressed by its commit, and becomes small.
    let fixture = Fixture::new(1, &[("compression.type", "gzip")]);
    for size in [10, 10, 20_000, 10] {
        fixture.commit(0, size);
    }
    assert_eq!(counts(&fixture), [2, 1, 1]);
    assert_eq!(fixture.stored(0, |batch| batch.codec().unwrap()), [Codec::Gzip; 3]);
}

#[test]
fn combined_batches_have_the_level_and_the_timestamp_type_of_their_topic() {
    let stored_size = |level| {
        let fixture = Fixture::new(1, &[("compression.type", "gzip"), ("compression.gzip.level", level)]);
        (0..5).for_each(|_| fixture.commit(0, 1000));
        assert_eq!(counts(&fixture), [5]);
        fixture.stored(0, |batch| batch.as_bytes()[kseg_format::BATCH_OVERHEAD..].to_vec())
    };
    assert_ne!(stored_size("1"), stored_size("9"));

    let fixture = Fixture::new(1, &[("message.timestamp.type", "LogAppendTime")]);
    (0..2).for_each(|_| fixture.commit(0, 10));
    assert_eq!(counts(&fixture), [2]);
    assert_eq!(fixture.stored(0, |batch| batch.timestamp_type()), [Some(TimestampType::LogAppendTime)]);
}

#[test]
fn a_tail_rolls_where_its_records_span_a_segment() {
    let fixture = Fixture::new(1, &[("segment.ms", "1000")]);
    for time in [1, 1001, 1002, 1003] {
        fixture.commit_batches(0, vec![fixture.writer_at(0, 10, &[time])], None).0.unwrap();
    }
    fixture.commit_batches(0, vec![fixture.writer_at(0, 10, &[5000])], None).0.unwrap();

    assert_eq!(counts(&fixture), [2, 2, 1]);
    assert_eq!(fixture.logs[0].segment_count(), 2);
}

#[test]
fn one_write_takes_at_most_an_eighth_of_a_segment() {
    let fixture = Fixture::new(1, &[("segment.bytes", "1048576")]);
    (0..4).for_each(|_| fixture.commit(0, 50 << 10));

    fixture.metered.reset();
    fixture.logs[0].write_tail().unwrap();

    assert_eq!(fixture.metered.calls(Call::Write, "log").calls, 2);
}

#[test]
fn a_batch_that_compression_could_take_over_the_limit_stays_as_it_is() {
    let fixture = Fixture::new(2, &[("compression.type", "lz4")]);
    fixture.commit(0, 1000);
    fixture.commit(1, 100);

    fixture.dir.alter_topic("t", [("max.message.bytes", "1000")], []).unwrap();
    fixture.dir.checkpoint_journal().unwrap();

    let codecs = [0, 1].map(|index| fixture.stored(index, |batch| batch.codec().unwrap()));
    assert_eq!(codecs, [[Codec::None], [Codec::Lz4]]);
}

#[test]
fn raising_the_start_fails_if_journalled_records_have_lost_their_segment() {
    let fixture = Fixture::new(1, &[]);
    fixture.commit(0, 10);
    let log = &fixture.logs[0];
    log.write_tail().unwrap();
    assert!(fixture.disk.names().remove(&log.dir().join("00000000000000000000.log")).unwrap());

    let raised = log.delete_records_before(Some(Offset::new(1)));

    assert!(matches!(raised, Err(crate::Error::Fenced { .. })), "{raised:?}");
}
