//! Loom models of the write queue. Run with `cargo xtask loom kseg-store`. A lost wake-up is reported as a deadlock.
#![cfg(loom)]

use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::model::spawn;
use kseg_store::{Ack, Error, Partition, Record, Store};
use loom::thread;

/// Runs `body` on a new store in every interleaving.
fn model(queue_size: usize, body: fn(Store, Partition, Arc<Faulty>)) {
    kseg_log::model::check(move || {
        let backend = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let store =
            Store::builder().custom_backend(backend.clone()).queue_size(queue_size).open("/d").unwrap();
        let config = kseg_store::TopicConfig::new().set("segment.index.bytes", "48");
        let partition = store.topic_with("t", config).unwrap().partition(0).unwrap();
        body(store, partition, backend);
    });
}

fn append(partition: &Partition, value: &str) -> kseg_store::Result<u64> {
    let offset = partition.append(Record::new(value)).and_then(Ack::wait)?;
    assert!(partition.end_offset() > offset, "an acknowledged record is visible");
    Ok(offset)
}

fn append_concurrently(partition: &Partition) -> thread::JoinHandle<kseg_store::Result<u64>> {
    let partition = partition.clone();
    spawn(move || append(&partition, "other"))
}

fn two_producers(_store: Store, partition: Partition, _: Arc<Faulty>) {
    let other = append_concurrently(&partition);
    for (offset, value) in [(append(&partition, "own"), "own"), (other.join().unwrap(), "other")] {
        assert_eq!(partition.get(offset.unwrap()).unwrap().unwrap().value(), Some(value.as_bytes()));
    }
}

#[test]
fn batched_producers_get_their_own_offsets() {
    model(1 << 20, two_producers);
}

#[test]
fn a_producer_blocked_by_a_full_queue_resumes() {
    model(1, two_producers);
}

#[test]
fn close_commits_or_rejects_a_concurrent_append() {
    model(1 << 20, |store, partition, _| {
        let other = append_concurrently(&partition);
        store.close().unwrap();
        let stored = partition.end_offset();
        assert!(matches!((other.join().unwrap(), stored), (Ok(0), 1) | (Err(Error::Closed { .. }), 0)));
    });
}

#[test]
fn a_failed_sync_reaches_every_producer() {
    model(1 << 20, |_store, partition, backend| {
        backend.inject(Fault::on(Call::Flush).role("log"));
        let other = append_concurrently(&partition);
        assert!(append(&partition, "own").is_err() && other.join().unwrap().is_err());
        assert_eq!(partition.end_offset(), 0);
    });
}

#[test]
fn a_tail_is_woken_by_a_commit() {
    model(1 << 20, |_store, partition, _| {
        let mut tail = partition.tail_from(0).unwrap();
        let reader = spawn(move || tail.next().unwrap().unwrap().offset());
        assert_eq!(append(&partition, "own").unwrap(), reader.join().unwrap());
    });
}
