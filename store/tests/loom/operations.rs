//! Runs the public calls of a store in sequences and in pairs, so that applications can use them in their models.
//!
//! Each call appears in two sequences and two pairs. With `KSEG_SWEEP=all`, it meets every call in both.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_core::Stream;
use kseg_io_backends::Backend;
use kseg_log::model;
use kseg_store::{Partition, ReadOnlyPartition, Record, Result, Store, StoreBuilder, StoredRecord, Topic};
use loom::future::block_on;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A store whose only partition has one record.
#[derive(Clone)]
pub(crate) struct Fixture {
    backend: Arc<dyn Backend>,
    pub(crate) store: Store,
    pub(crate) topic: Topic,
    pub(crate) partition: Partition,
    /// The name of the consumers, topics and backups that one call creates.
    name: &'static str,
}

impl Fixture {
    pub(crate) fn new() -> Result<Fixture> {
        let backend = kseg_io_backends::open("memory").unwrap();
        let store = Store::builder().custom_backend(backend.clone()).open("/d")?;
        let topic = store.topic("t")?;
        let partition = topic.partition(0)?;
        partition.append(record())?.wait()?;
        Ok(Fixture { backend, store, topic, partition, name: "first" })
    }

    fn builder(&self) -> StoreBuilder {
        Store::builder().custom_backend(self.backend.clone())
    }

    pub(crate) fn read_only(&self) -> Result<ReadOnlyPartition> {
        self.builder().open_read_only("/d")?.topic("t")?.partition(0)
    }

    fn is_visible(&self, offset: u64) -> Result<bool> {
        Ok((1..self.partition.end_offset()).contains(&offset))
    }

    fn is_flushed_by(&self, flush: impl FnOnce() -> Result<()>) -> Result<bool> {
        let ack = self.partition.append(record())?;
        flush()?;
        let end = self.partition.end_offset();
        Ok(ack.wait()? < end)
    }

    fn has_position(&self) -> Result<bool> {
        Ok(self.partition.position(self.name)? == Some(1))
    }

    fn has_backup(&self) -> Result<bool> {
        starts_at_0(self.builder().open_read_only(self.name)?.topic("t")?.partition(0)?.read_all()?)
    }
}

fn record() -> Record<'static> {
    Record::new("value").key("key")
}

fn starts_at_0(mut records: impl Iterator<Item = Result<StoredRecord>>) -> Result<bool> {
    Ok(records.next().transpose()?.is_some_and(|record| record.offset() == 0))
}

pub(crate) fn next<S: Stream + Unpin>(mut stream: S) -> S::Item {
    block_on(poll_fn(|context| Pin::new(&mut stream).poll_next(context))).unwrap()
}

/// A name, and a call that returns whether its result is right.
type Call = (&'static str, fn(&Fixture) -> Result<bool>);

const CALLS: &[Call] = &[
    ("append", |f| f.is_visible(f.topic.append(record())?.wait()?)),
    ("append_all", |f| f.is_visible(f.partition.append_all([record(), record()])?.wait()?)),
    ("append_timeout", |f| f.is_visible(f.topic.append_timeout(record(), TIMEOUT)?.wait()?)),
    ("append_async", |f| f.is_visible(block_on(async { f.topic.append_async(record()).await?.await })?)),
    ("read_all", |f| starts_at_0(f.partition.read_all()?)),
    ("append_timeout_async", |f| {
        f.is_visible(block_on(f.topic.append_timeout_async(record(), TIMEOUT))?.wait()?)
    }),
    ("append_all_async", |f| f.is_visible(block_on(f.partition.append_all_async([record()]))?.wait()?)),
    ("flush", |f| f.is_flushed_by(|| f.partition.flush())),
    ("flush_to_segments", |f| f.is_flushed_by(|| f.partition.flush_to_segments())),
    ("read_since", |f| starts_at_0(f.partition.read_since(SystemTime::UNIX_EPOCH)?)),
    ("flush_async", |f| f.is_flushed_by(|| block_on(f.partition.flush_async()))),
    ("Store::flush", |f| f.is_flushed_by(|| f.store.flush())),
    ("Store::flush_to_segments", |f| f.is_flushed_by(|| f.store.flush_to_segments())),
    ("read_backward", |f| starts_at_0(f.partition.read_backward(1)?)),
    ("Store::flush_async", |f| f.is_flushed_by(|| block_on(f.store.flush_async()))),
    ("tail_from", |f| starts_at_0(f.partition.tail_from(0)?)),
    ("save_position", |f| {
        f.partition.save_position(f.name, 1)?;
        Ok(f.has_position()? && f.partition.delete_position(f.name)?)
    }),
    ("consumer", |f| {
        f.topic.consumer(f.name).open()?.next_batch(1)?.commit()?;
        f.has_position()
    }),
    ("transaction", |f| {
        let mut transaction = f.store.transaction();
        transaction.append(&f.partition, record())?;
        transaction.save_position(&f.partition, f.name, 1)?;
        transaction.commit()?.wait()?;
        f.has_position()
    }),
    ("open_read_only", |f| starts_at_0(f.read_only()?.read_all()?)),
    ("delete_topic", |f| {
        f.store.topic(f.name)?.partition(0)?.append_at(0, [record()])?.wait()?;
        f.store.delete_topic(f.name)?;
        Ok(f.store.find_topic(f.name)?.is_none())
    }),
    ("run_maintenance", |f| f.store.run_maintenance().map(|()| f.store.take_background_errors().is_empty())),
    ("backup", |f| f.store.backup(f.name).and_then(|_| f.has_backup())),
    ("Topic::read_all", |f| starts_at_0(f.topic.read_all()?.map(|found| Ok(found?.1)))),
    ("save_position_async", |f| {
        block_on(f.partition.save_position_async(f.name, 1)).and_then(|()| f.has_position())
    }),
    ("get_with", |f| Ok(f.partition.get_with(0, |record| record.offset())? == Some(0))),
    ("delete_position_async", |f| {
        f.partition.save_position(f.name, 1)?;
        block_on(f.partition.delete_position_async(f.name))
    }),
    ("get_async", |f| Ok(block_on(f.partition.get_async(0))?.is_some())),
    ("delete_topic_async", |f| {
        block_on(f.store.topic_async(f.name))?;
        block_on(f.store.delete_topic_async(f.name))?;
        Ok(f.store.find_topic(f.name)?.is_none())
    }),
    ("stream_from", |f| Ok(next(f.partition.stream_from(0)?)?.offset() == 0)),
    ("delete_before_async", |f| {
        let own = f.store.topic(f.name)?.partition(0)?;
        own.append(record())?.wait()?;
        block_on(own.delete_before_async(1))?;
        Ok(own.start_offset() == 1)
    }),
    ("Topic::stream_from", |f| Ok(next(f.topic.stream_from([(0, 0)])?)?.1.offset() == 0)),
    ("run_maintenance_async", |f| block_on(f.store.run_maintenance_async()).map(|()| true)),
    ("stats", |f| Ok(f.store.stats().last_error.is_none())),
    ("backup_async", |f| block_on(f.store.backup_async(f.name)).and_then(|_| f.has_backup())),
];

fn run((name, call): Call, fixture: &Fixture) {
    let result = call(fixture);
    assert!(matches!(result, Ok(true)), "{name}: {result:?}");
}

/// Runs `body` for pairs of calls. Its one preemption can interrupt the first call, and each call has that place too.
fn check_pairs(body: fn(Fixture, Call, Fixture, Call)) {
    let is_full = std::env::var("KSEG_SWEEP").is_ok_and(|sweep| sweep.starts_with("all"));
    let mut limits = model::builder();
    limits.preemption_bound = Some(1);

    for distance in 1..=if is_full { CALLS.len() } else { 1 } {
        for (index, &first) in CALLS.iter().enumerate() {
            let second = CALLS[(index + distance) % CALLS.len()];
            println!("{} and {}", first.0, second.0);
            model::check_with(&limits, move || {
                let fixture = Fixture::new().unwrap();
                body(fixture.clone(), first, Fixture { name: "second", ..fixture }, second);
            });
        }
    }
}

#[test]
fn calls_run_in_sequence() {
    check_pairs(|own, first, other, second| {
        run(first, &own);
        run(second, &other);
    });
}

#[test]
fn calls_run_concurrently() {
    check_pairs(|own, first, other, second| {
        let other = model::spawn(move || run(second, &other));
        run(first, &own);
        other.join().unwrap();
    });
}

#[test]
fn a_closed_store_opens_again() {
    let reopenings: [fn(&Fixture) -> Result<Store>; 2] = [
        |f| f.store.close().and_then(|()| block_on(f.builder().open_async("/d"))),
        |f| block_on(f.store.close_async()).and_then(|()| f.builder().open("/d")),
    ];
    for reopen in reopenings {
        model::check(move || {
            let store = reopen(&Fixture::new().unwrap()).unwrap();
            assert_eq!(store.topic("t").unwrap().partition(0).unwrap().end_offset(), 1);
        });
    }
}
