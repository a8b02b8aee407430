//! The applications that keep their data in a store or in SQLite, and the store's side of them.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use kseg_store::{Partition, Record, Store, StoreBuilder, Tail};
use parking_lot::Mutex;

use super::{App, Sample, Task, VALUE_LEN, repeat, timed};
use crate::Result;
use crate::candidates::Values;
use crate::error::expect;

/// The most jobs that the consumer of many producers deletes at once.
const CONSUMER_JOBS: u64 = 1000;

/// A place for durable data.
pub(crate) trait Storage {
    fn queue(&self, dir: &Path) -> Result<impl Queue>;

    /// Opens the storage, durably adds `value` to each of the first `topics` topics in turn, and closes it.
    fn visit(&self, dir: &Path, topics: u64, value: &[u8]) -> Result<()>;

    /// Works like [`visit`](Self::visit) for the partitions of the first topic. Without partitions, each is a topic.
    fn fill_partitions(&self, dir: &Path, partitions: u64, value: &[u8]) -> Result<()> {
        self.visit(dir, partitions, value)
    }

    /// Opens the storage, and returns a function that adds a value to each of the first `topics` topics with one commit.
    #[cfg(feature = "peers")]
    fn writer(&self, dir: &Path, topics: u64) -> Result<impl FnMut(&[u8]) -> Result<()>>;

    /// Returns the number of values in all topics.
    fn count(&self, dir: &Path, topics: u64) -> Result<u64>;
}

/// A durable queue of jobs.
pub(crate) trait Queue: Sync {
    /// Adds the jobs with these numbers, and waits until they are durable.
    fn add(&self, values: &Values, numbers: Range<u64>) -> Result<()>;

    /// Passes up to `limit` of the oldest jobs to `handle`, deletes them durably and returns their number.
    fn consume(&self, limit: u64, handle: impl FnMut(&[u8])) -> Result<u64>;

    /// Copies all jobs to the results. Each commit has `batch` of them and the position.
    fn process(&self, batch: u64) -> Result<()>;

    /// Passes the results to `visit`, in order.
    fn results(&self, visit: impl FnMut(&[u8])) -> Result<()>;
}

pub(super) fn measure(storage: &impl Storage, task: &Task) -> Result<Sample> {
    let values = Values::new(VALUE_LEN);
    let visit = |topics| storage.visit(&task.dir, topics, values.get(0));

    match task.app {
        App::Queue { jobs, waiting } => cycle(&storage.queue(&task.dir)?, &values, task.time, jobs, waiting),
        App::Producers(threads) => produce(&storage.queue(&task.dir)?, &values, task.time, threads),
        App::Process { records, batch } => process(&storage.queue(&task.dir)?, &values, records, batch),
        App::Tenants(topics) => {
            let sample = timed(|| visit(topics).map(|()| topics))?;
            expect("the number of values", topics, storage.count(&task.dir, topics)?)?;
            Ok(sample)
        }
        App::Script(topics) | App::WideScript(topics) => {
            match task.app {
                App::WideScript(partitions) => {
                    storage.fill_partitions(&task.dir, partitions, values.get(0))?
                }
                _ => visit(topics)?,
            }
            let mut runs = 0;
            let sample = timed(|| repeat(task.time, |_| visit(1)).inspect(|&count| runs = count))?;
            expect("the number of values", topics + runs, storage.count(&task.dir, topics)?)?;
            Ok(sample)
        }
        App::Delivery { .. } | App::Await => Err("the application has no storage to compare".into()),
    }
}

fn cycle(queue: &impl Queue, values: &Values, time: Duration, jobs: u64, waiting: u64) -> Result<Sample> {
    for first in (0..waiting).step_by(10_000) {
        queue.add(values, first..waiting.min(first + 10_000))?;
    }

    let mut next = 0;
    let step = |round: u64| {
        let first = waiting + round * jobs;
        queue.add(values, first..first + jobs)?;

        let mut correct = 0;
        queue.consume(jobs, |value| {
            correct += u64::from(value == values.get(next));
            next += 1;
        })?;
        Ok(expect("the number of correct jobs", jobs, correct)?)
    };
    timed(|| Ok(jobs * repeat(time, step)?))
}

fn process(queue: &impl Queue, values: &Values, records: u64, batch: u64) -> Result<Sample> {
    for first in (0..records).step_by(10_000) {
        queue.add(values, first..records.min(first + 10_000))?;
    }
    let sample = timed(|| queue.process(batch).map(|()| records))?;

    let (mut next, mut correct) = (0, 0);
    queue.results(|value| {
        correct += u64::from(value == values.get(next));
        next += 1;
    })?;
    expect("the number of results", records, next)?;
    expect("the number of correct results", records, correct)?;
    Ok(sample)
}

/// Counts the jobs that were both added and deleted.
fn produce(queue: &impl Queue, values: &Values, time: Duration, threads: u64) -> Result<Sample> {
    let added = AtomicU64::new(0);
    let has_ended = AtomicBool::new(false);

    let add = |number| {
        queue.add(values, number..number + 1)?;
        added.fetch_add(1, Ordering::Relaxed);
        Ok(())
    };
    let consume = || -> Result<u64> {
        let mut handled = 0;
        loop {
            let was_last = has_ended.load(Ordering::Acquire);
            match queue.consume(CONSUMER_JOBS, |value| handled += u64::from(value.len() == VALUE_LEN))? {
                0 if was_last => return Ok(handled),
                0 => thread::yield_now(),
                _ => {}
            }
        }
    };

    timed(|| {
        thread::scope(|scope| {
            let consumer = scope.spawn(consume);
            let producers: Vec<_> = (0..threads).map(|_| scope.spawn(|| repeat(time, add))).collect();
            let produced: Vec<_> = producers.into_iter().map(|producer| producer.join()).collect();
            has_ended.store(true, Ordering::Release);

            let handled = consumer.join().map_err(|_| "the consumer panicked")??;
            for result in produced {
                result.map_err(|_| "a producer panicked")??;
            }
            expect("the number of handled jobs", added.load(Ordering::Relaxed), handled)?;
            Ok(handled)
        })
    })
}

pub(crate) struct Kseg(pub(crate) StoreBuilder);

struct KsegQueue {
    store: Store,
    jobs: Partition,
    tail: Mutex<Tail>,
}

impl Kseg {
    fn open(&self, dir: &Path) -> Result<Store> {
        Ok(self.0.clone().open(dir)?)
    }
}

impl Storage for Kseg {
    fn queue(&self, dir: &Path) -> Result<impl Queue> {
        let store = self.open(dir)?;
        let jobs = store.topic("jobs")?.partition(0)?;
        Ok(KsegQueue { tail: Mutex::new(jobs.tail_from(0)?), jobs, store })
    }

    fn visit(&self, dir: &Path, topics: u64, value: &[u8]) -> Result<()> {
        let store = self.open(dir)?;
        for topic in 0..topics {
            store.topic(&format!("t{topic}"))?.append(Record::new(value))?.wait()?;
        }
        Ok(store.close()?)
    }

    fn fill_partitions(&self, dir: &Path, partitions: u64, value: &[u8]) -> Result<()> {
        let store = self.open(dir)?;
        let config = kseg_store::TopicConfig::new().partitions(partitions.try_into()?);
        for partition in store.topic_with("t0", config)?.partitions() {
            partition.append(Record::new(value))?.wait()?;
        }
        Ok(store.close()?)
    }

    #[cfg(feature = "peers")]
    fn writer(&self, dir: &Path, topics: u64) -> Result<impl FnMut(&[u8]) -> Result<()>> {
        let store = self.open(dir)?;
        Ok(move |value: &[u8]| {
            let append = |topic| store.topic(&format!("t{topic}"))?.append(Record::new(value));
            let acks: Vec<_> = (0..topics).map(append).collect();
            Ok(acks.into_iter().try_for_each(|ack| ack?.wait().map(drop))?)
        })
    }

    fn count(&self, dir: &Path, _: u64) -> Result<u64> {
        Ok(self.open(dir)?.stats().partitions.iter().map(|partition| partition.end_offset).sum())
    }
}

impl Queue for KsegQueue {
    fn process(&self, batch: u64) -> Result<()> {
        let results = self.store.topic("results")?.partition(0)?;
        let mut consumer = self.store.consumer("worker", "jobs").open()?;
        while consumer.lag() > 0 {
            let jobs = consumer.next_batch(batch as usize)?;
            let mut transaction = self.store.transaction();
            jobs.iter().try_for_each(|(_, job)| transaction.append(&results, job.into()))?;
            jobs.commit_with(transaction)?;
        }
        Ok(())
    }

    fn results(&self, mut visit: impl FnMut(&[u8])) -> Result<()> {
        crate::candidates::store::read(&self.store.topic("results")?.partition(0)?, |_, value| visit(value))
    }

    fn add(&self, values: &Values, numbers: Range<u64>) -> Result<()> {
        let mut last = None;
        for number in numbers {
            last = Some(self.jobs.append(Record::new(values.get(number)))?);
        }
        last.ok_or("no jobs")?.wait()?;
        Ok(())
    }

    fn consume(&self, limit: u64, mut handle: impl FnMut(&[u8])) -> Result<u64> {
        let mut tail = self.tail.lock();
        let count = limit.min(self.jobs.end_offset() - tail.next_offset());
        for job in tail.by_ref().take(count as usize) {
            handle(job?.value().unwrap_or_default());
        }

        // The start offset is the consumer's position.
        self.jobs.delete_before(tail.next_offset())?;
        Ok(count)
    }
}
