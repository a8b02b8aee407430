//! Calls each operation of a store in a model, so that applications can use it in theirs.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_core::Stream;
use kseg_io_backends::Backend;
use kseg_log::model;
use kseg_store::{Partition, Record, Result, Store, StoreBuilder, StoredRecord, Topic, TopicConfig};
use loom::future::block_on;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A store whose only partition has one record.
struct Fixture {
    backend: Arc<dyn Backend>,
    store: Store,
    topic: Topic,
    partition: Partition,
}

impl Fixture {
    fn new() -> Result<Fixture> {
        let backend = kseg_io_backends::open("memory").unwrap();
        let store = Store::builder().custom_backend(backend.clone()).open("/d")?;
        let topic = store.topic_with("t", config())?;
        let partition = topic.partition(0)?;
        partition.append(record())?.wait()?;
        Ok(Fixture { backend, store, topic, partition })
    }

    fn builder(&self) -> StoreBuilder {
        Store::builder().custom_backend(self.backend.clone())
    }
}

fn config() -> TopicConfig {
    TopicConfig::new().set("segment.index.bytes", 48)
}

fn record() -> Record<'static> {
    Record::new("value").key("key")
}

fn offsets(records: impl Iterator<Item = Result<StoredRecord>>) -> Vec<u64> {
    records.map(|record| record.unwrap().offset()).collect()
}

fn next<S: Stream + Unpin>(mut stream: S) -> S::Item {
    block_on(poll_fn(|context| Pin::new(&mut stream).poll_next(context))).unwrap()
}

/// Checks the result of `calls` in a model of their own, because a model can start only three threads.
fn check<T: PartialEq + std::fmt::Debug + Send + Sync + 'static>(
    expected: T,
    calls: fn(&Fixture) -> Result<T>,
) {
    let mut builder = model::builder();
    builder.preemption_bound = Some(0);
    model::check_with(&builder, move || assert_eq!(calls(&Fixture::new().unwrap()).unwrap(), expected));
}

#[test]
fn appends_run_in_a_model() {
    check(1, |f| f.topic.append(record())?.wait());
    check(1, |f| f.topic.append_timeout(record(), TIMEOUT)?.wait());
    check(1, |f| f.partition.append_all([record(), record()])?.wait());
    check(1, |f| f.partition.append_at(1, [record()])?.wait());
    check(1, |f| block_on(async { f.topic.append_async(record()).await?.await }));
    check(1, |f| block_on(async { f.topic.append_timeout_async(record(), TIMEOUT).await?.await }));
    check(1, |f| block_on(async { f.partition.append_all_async([record()]).await?.await }));
}

#[test]
fn flushes_run_in_a_model() {
    fn end_after(f: &Fixture, flush: impl FnOnce() -> Result<()>) -> Result<u64> {
        let _ack = f.partition.append(record())?;
        flush().map(|()| f.partition.end_offset())
    }

    check(2, |f| end_after(f, || f.partition.flush()));
    check(2, |f| end_after(f, || f.partition.flush_to_segments()));
    check(2, |f| end_after(f, || block_on(f.partition.flush_async())));
    check(2, |f| end_after(f, || f.store.flush()));
    check(2, |f| end_after(f, || f.store.flush_to_segments()));
    check(2, |f| end_after(f, || block_on(f.store.flush_async())));
}

#[test]
fn reads_run_in_a_model() {
    check(vec![0], |f| f.partition.read_all().map(offsets));
    check(vec![0], |f| f.partition.read_since(SystemTime::UNIX_EPOCH).map(offsets));
    check(vec![0], |f| f.partition.read_backward(1).map(offsets));
    check(vec![0], |f| Ok(offsets(f.partition.tail_from(0)?.take(1))));
    check(vec![0], |f| Ok(offsets(f.topic.read_all()?.map(|found| Ok(found?.1)))));
    check(Some(0), |f| f.partition.get_with(0, |record| record.offset()));
    check(true, |f| Ok(block_on(f.partition.get_async(0))?.is_some()));
    check(0, |f| Ok(next(f.partition.stream_from(0)?)?.offset()));
    check(0, |f| Ok(next(f.topic.stream_from([(0, 0)])?)?.1.offset()));
    check(vec![0], |f| f.builder().open_read_only("/d")?.topic("t")?.partition(0)?.read_all().map(offsets));
}

#[test]
fn positions_run_in_a_model() {
    check(Some(1), |f| f.partition.save_position("c", 1).and_then(|()| f.partition.position("c")));
    check(1, |f| {
        block_on(f.partition.save_position_async("c", 1)).and_then(|()| Ok(f.topic.positions("c")?[&0]))
    });
    check(true, |f| f.partition.save_position("c", 1).and_then(|()| f.partition.delete_position("c")));
    check(true, |f| {
        f.partition.save_position("c", 1).and_then(|()| block_on(f.partition.delete_position_async("c")))
    });
}

#[test]
fn a_transaction_with_a_position_runs_in_a_model() {
    check((1..2, Some(1)), |Fixture { store, partition, .. }| {
        let mut transaction = store.transaction();
        transaction.expect_offset(partition, 1)?;
        transaction.append(partition, record())?;
        transaction.save_position(partition, "c", 1)?;
        transaction.delete_before(partition, 1)?;
        transaction.commit()?.wait()?;
        Ok((partition.start_offset()..partition.end_offset(), partition.position("c")?))
    });
}

#[test]
fn a_consumer_runs_in_a_model() {
    check(Some(1), |Fixture { store, topic, partition, .. }| {
        partition.save_position("c", 0)?;
        topic.consumer("c").open()?.next_batch(1)?.commit_with(store.transaction())?;
        partition.position("c")
    });
}

#[test]
fn topic_changes_and_deletions_run_in_a_model() {
    check(2, |f| block_on(f.store.topic_with_async("u", config())).map(|_| f.store.topics().len()));
    check(2, |f| block_on(f.store.topic_async("u")).map(|_| f.store.topics().len()));
    check(0, |f| f.store.delete_topic("t").map(|()| f.store.topics().len()));
    check(0, |f| block_on(f.store.delete_topic_async("t")).map(|()| f.store.topics().len()));
    check(1, |f| block_on(f.partition.delete_before_async(1)).map(|()| f.partition.start_offset()));
}

#[test]
fn maintenance_runs_in_a_model() {
    check(0, |f| f.store.run_maintenance().map(|()| f.store.take_background_errors().len()));
    check(true, |f| block_on(f.store.run_maintenance_async()).map(|()| f.store.stats().last_error.is_none()));
}

#[test]
fn backups_and_reopening_run_in_a_model() {
    fn end(store: Result<Store>) -> Result<u64> {
        Ok(store?.topic("t")?.partition(0)?.end_offset())
    }

    check(1, |f| f.store.close().and_then(|()| end(block_on(f.builder().open_async("/d")))));
    check(1, |f| block_on(f.store.close_async()).and_then(|()| end(f.builder().open("/d"))));
    check(1, |f| f.store.backup("/b").and_then(|_| end(f.builder().open("/b"))));
    check(1, |f| block_on(f.store.backup_async("/b")).and_then(|_| end(f.builder().open("/b"))));
}
