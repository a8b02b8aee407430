//! Reading a partition backwards.

use std::sync::Arc;

use kseg_io_backends::{Call, Metered};
use kseg_store::{Codec, ErrorKind, Record, TopicConfig};

use crate::losses::remove_evidence;
use crate::read::{append, append_segments, memory, offsets, open, small_segments};
use crate::sample::some;
use crate::topics::wait_for_clock;

#[test]
fn backward_mirrors_forward_with_gaps_and_compression() {
    for codec in
        some(1, [Codec::None, Codec::Lz4].into_iter().filter(|&c| c == Codec::None || cfg!(feature = "lz4")))
    {
        let (store, partition) = open(memory(), small_segments().compacted(true).codec(codec));
        assert_eq!(partition.read_backward(0).unwrap().count(), 0);
        for batch in 0..60_u64 {
            let record = |n: u64| {
                let key = if n % 97 == 1 && batch % 20 < 9 { batch * 1000 + n } else { n % 5 };
                let value =
                    (0..8).flat_map(|i| (n + i + batch * 999).pow(3).wrapping_mul(!0 / 977).to_be_bytes());
                Record::new(value.collect::<Vec<_>>()).key(key.to_string())
            };
            partition.append_all((0..1 + batch * 37 % 900).map(record)).unwrap().wait().unwrap();
        }
        partition.append(Record::new("later").key("k")).unwrap().wait().unwrap();
        store.topic_with("t", TopicConfig::new().set("max.compaction.lag.ms", 1)).unwrap();
        wait_for_clock(std::time::Duration::from_millis(5));
        store.run_maintenance().unwrap();
        append(&partition, partition.end_offset()..partition.end_offset() + 50, 10);
        let all: Vec<_> = partition.read_all().unwrap().map(Result::unwrap).collect();
        let end = partition.end_offset();
        assert!((all.len() as u64) < end / 2, "nothing was compacted");
        for below in (0..end).step_by(1013).chain([end - 7, end]) {
            let found: Vec<_> = partition.read_backward(below).unwrap().map(Result::unwrap).collect();
            assert!(found.iter().eq(all.iter().rev().filter(|record| record.offset() < below)), "{below}");
        }
        assert_eq!(partition.read_backward(end + 1).err().unwrap().kind(), ErrorKind::OffsetOutOfRange);
    }
}

#[test]
fn backward_reads_little_and_holds_little_when_sizes_change() {
    let backend = Arc::new(Metered::new(memory()));
    let (_store, partition) = open(backend.clone(), TopicConfig::new());
    (0..200).for_each(|n| append(&partition, n..n + 1, 100_000));
    (2..200).for_each(|n| append(&partition, n * 100..n * 100 + 100, 100));
    backend.reset();
    assert_eq!(offsets(partition.read_backward(20_000).unwrap().take(2)), [19_999, 19_998]);
    assert!(backend.calls(Call::Read, "log").bytes < 30_000, "{:?}", backend.tallies());
    let mut next = 20_000;
    let allocated = allocation_counter::measure(|| {
        for record in partition.read_backward(next).unwrap() {
            next -= 1;
            assert_eq!(record.unwrap().offset(), next);
        }
    });
    let read = backend.calls(Call::Read, "log");
    assert!(next == 0 && allocated.bytes_max < 3 << 20, "{next}, {allocated:?}");
    assert!(read.bytes < 3 * 22_000_000 && read.calls < 2000, "{read:?}");
}

#[test]
fn backward_ends_at_a_start_that_moves_and_fails_after_close() {
    let (store, partition) = open(memory(), small_segments());
    append_segments(&partition, 6);
    let [mut records, mut late] = [6; 2].map(|end| partition.read_backward(end).unwrap());
    assert_eq!(offsets(records.by_ref().take(1)), [5]);
    store.topic_with("t", TopicConfig::new().retention_bytes(1_700_000)).unwrap();
    store.run_maintenance().unwrap();
    assert_eq!(offsets(records), [4, 3]);
    store.close().unwrap();
    assert_eq!(late.next().unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(late.next().is_none());
}

#[test]
fn backward_returns_the_records_after_damage_and_then_an_error() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), small_segments());
    (0..30).for_each(|n| append(&partition, n..n + 1, 100_000));
    store.close().unwrap();
    backend.names().remove("/data/t-0/00000000000000000010.log".as_ref()).unwrap();
    remove_evidence(&*backend, "/data");
    let mut items: Vec<_> = open(backend, small_segments()).1.read_backward(30).unwrap().collect();
    assert_eq!(items.pop().unwrap().unwrap_err().kind(), ErrorKind::Corrupt);
    assert_eq!(offsets(items.into_iter()), Vec::from_iter((20..30).rev()));
}
