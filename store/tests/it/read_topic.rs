//! Readers and streams over all partitions of a topic.

use std::collections::BTreeMap;

use futures::executor::{block_on, block_on_stream};
use futures::{FutureExt, StreamExt};
use kseg_store::{Durability, ErrorKind, Record, Result, Store, StoredRecord, Topic, TopicConfig};

use crate::read::{append, memory};
use crate::sample::size;

type Item = Result<(u32, StoredRecord)>;

fn topic(partitions: u32) -> (Store, Topic) {
    let store = crate::topics::open(memory());
    let config = TopicConfig::new().partitions(partitions).durability(Durability::Buffered);
    let topic = store.topic_with("t", config.set("segment.index.bytes", 4096)).unwrap();
    (store, topic)
}

fn places(items: impl Iterator<Item = Item>) -> Vec<(u32, u64)> {
    items.map(Result::unwrap).map(|(index, record)| (index, record.offset())).collect()
}

/// Returns a reader and a stream from the same offsets.
fn both(topic: &Topic, offsets: &BTreeMap<u32, u64>) -> [Box<dyn Iterator<Item = Item>>; 2] {
    let stream = block_on_stream(topic.stream_from(offsets.clone()).unwrap());
    [Box::new(topic.read_from(offsets.clone()).unwrap()), Box::new(stream)]
}

#[test]
fn a_topic_is_read_from_saved_positions_also_after_close() {
    let (store, topic) = topic(4);
    topic.partitions()[..3].iter().for_each(|partition| append(partition, 0..3, 1));
    topic.partition(1).unwrap().save_position("c", 2).unwrap();
    topic.partition(2).unwrap().save_position("c", 3).unwrap();
    let positions = topic.positions("c").unwrap();
    assert_eq!(positions, BTreeMap::from([(1, 2), (2, 3)]));
    assert_eq!(topic.read_from([(4, 0)]).err().unwrap().kind(), ErrorKind::InvalidInput);
    assert_eq!(topic.stream_from([(0, 4)]).err().unwrap().kind(), ErrorKind::OffsetOutOfRange);
    assert_eq!(topic.read_all().unwrap().count(), 9);
    let [reader, stream] = both(&topic, &positions);
    append(&topic.partition(3).unwrap(), 0..1, 1);
    store.close().unwrap();
    assert_eq!(places(reader), [(0, 0), (0, 1), (0, 2), (1, 2)]);
    assert_eq!(places(stream), [(0, 0), (0, 1), (0, 2), (1, 2), (3, 0)]);
}

#[test]
fn a_backlog_in_one_partition_does_not_starve_the_others() {
    let (_store, topic) = topic(3);
    for partition in &topic.partitions()[..2] {
        (0..300).for_each(|n| append(partition, n..n + 1, 10_000));
    }
    for items in both(&topic, &BTreeMap::new()) {
        let found = places(items.take(600));
        assert!(found.chunk_by(|a, b| a.0 == b.0).all(|turn| turn.len() <= 26), "{found:?}");
        for index in 0..2 {
            assert!(found.iter().filter(|place| place.0 == index).map(|place| place.1).eq(0..300));
        }
    }
    let mut stream = block_on_stream(topic.stream_from([]).unwrap());
    assert_eq!(places(stream.by_ref().take(50)).len(), 50);
    append(&topic.partition(2).unwrap(), 0..1, 1);
    assert!(places(stream.take(60)).contains(&(2, 0)));
}

#[test]
fn thousands_of_partitions_share_one_buffer() {
    let count = size(400, 2000);
    let (_store, topic) = topic(count as u32);
    for partition in topic.partitions() {
        (0..2).for_each(|n| append(&partition, n..n + 1, 20_000));
    }
    let read =
        allocation_counter::measure(|| assert_eq!(topic.read_all().unwrap().flatten().count(), 2 * count));
    assert!(read.bytes_max < 3000 * count as u64, "{read:?}");
    // The pool allocates the stream's buffers, so count the bytes that dropping it frees.
    let mut stream = block_on_stream(topic.stream_from([]).unwrap());
    assert_eq!(places(stream.by_ref().take(count + 10)).len(), count + 10);
    let held = -allocation_counter::measure(|| drop(stream)).bytes_current;
    assert!((1..3000 * count as i64).contains(&held), "{held}");
}

#[test]
fn a_cancelled_poll_of_a_topic_stream_loses_nothing() {
    let (store, topic) = topic(5);
    let mut stream = topic.stream_from([]).unwrap();
    assert!(stream.next().now_or_never().is_none());
    let writer = std::thread::spawn(move || {
        (0..1000).for_each(|_| _ = topic.append(Record::new("v")).unwrap().wait().unwrap());
        store.close().unwrap();
    });
    let mut next = [0; 5];
    while let Some(item) = stream.next().now_or_never().unwrap_or_else(|| block_on(stream.next())) {
        let (index, record) = item.unwrap();
        assert_eq!(record.offset(), next[index as usize]);
        next[index as usize] += 1;
    }
    assert_eq!(next, [200; 5]);
    writer.join().unwrap();
}

#[test]
fn reading_a_deleted_topic_ends_with_one_error() {
    let (store, topic) = topic(2);
    topic.partitions().iter().for_each(|partition| append(partition, 0..1, 1));
    let readers = both(&topic, &BTreeMap::new());
    store.delete_topic("t").unwrap();
    for items in readers {
        assert_eq!(items.map(|item| item.unwrap_err().kind()).collect::<Vec<_>>(), [ErrorKind::Closed]);
    }
}
