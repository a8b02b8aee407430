//! An acknowledged append to a store, and a lookup of one record.

use criterion::Criterion;
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use crate::support::{self, BATCHES, DIR, RECORDS, VALUE, time_appends};

fn create(durability: Durability) -> Partition {
    let store = Store::builder().custom_backend(support::backend()).open(DIR).expect("a store");
    let topic = store.topic_with("events", TopicConfig::new().durability(durability)).expect("a topic");
    topic.partition(0).expect("a partition")
}

pub(crate) fn append(criterion: &mut Criterion) {
    let append = |partition: &Partition, _| {
        let ack = partition.append(Record::new(VALUE)).expect("an append");
        ack.wait().expect("a commit");
    };

    for (name, durability) in
        [("store/durable append", Durability::Sync), ("store/buffered append", Durability::Buffered)]
    {
        criterion.bench_function(name, |bencher| time_appends(bencher, || create(durability), append));
    }
}

pub(crate) fn get(criterion: &mut Criterion) {
    let partition = create(Durability::Buffered);
    for _ in 0..BATCHES {
        let ack = partition.append_all((0..RECORDS).map(|_| Record::new(VALUE))).expect("an append");
        ack.wait().expect("a commit");
    }

    let mut next = support::scattered_offsets();
    criterion.bench_function("store/get", |bencher| {
        bencher.iter(|| partition.get(next().cast_unsigned()).expect("a lookup").expect("a record"));
    });
}
