//! kseg-store in the rows that spread durable records over partitions.

use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use kseg_store::{Ack, Partition, Record, Store, TopicConfig};
use tokio::runtime::Runtime;

use super::{Candidate, Entry, Job, Receipt, Values, Visit, Work, global, on_threads, store};
use crate::Result;
use crate::error::expect;
use crate::rows::{ONE_PARTITION, Producers, STORE, Workload};

/// The number of partitions above which a topic is reused in later rounds, because creating it takes too long.
const NEW_TOPIC_MAX: u32 = 50;
/// The number of threads that run the last checkpoint.
const FLUSH_THREADS: usize = 16;
/// The step between a thread's partitions. It is coprime to the partition counts, so each thread visits all.
const STRIDE: u64 = 7;

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    let Workload::Spread { partitions, producers } = workload else { return Vec::new() };
    let entry = |name, about, partitions| {
        Entry::new(name, about, move |job| Spread::open(job, name, partitions, producers))
    };
    match producers {
        Producers::Paced(_) => {
            vec![entry(STORE, "all partitions in turn", partitions), entry(ONE_PARTITION, "one partition", 1)]
        }
        _ => vec![entry(STORE, "default options, last checkpoint timed", partitions)],
    }
}

struct Spread {
    store: Store,
    partitions: Vec<Partition>,
    /// Each partition's end offset before this round. Offsets are reported relative to it.
    starts: Vec<u64>,
    producers: Producers,
    runtime: Option<Runtime>,
}

impl Spread {
    fn open(job: &Job, name: &str, count: u32, producers: Producers) -> Result<Spread> {
        let dir = job.dir.join(if job.journal { name } else { crate::rows::NO_JOURNAL });
        if count <= NEW_TOPIC_MAX && dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        let store = job.builder().open(dir)?;
        let config = TopicConfig::new().partitions(count.min(job.partitions_max));
        let partitions = store.topic_with(store::TOPIC, config)?.partitions();
        let starts = partitions.iter().map(Partition::end_offset).collect();
        let runtime = matches!(producers, Producers::Tasks(_)).then(Runtime::new).transpose()?;
        Ok(Spread { store, partitions, starts, producers, runtime })
    }

    fn append(&self, partition: u64, value: &[u8]) -> Result<Ack> {
        Ok(self.partitions[partition as usize % self.partitions.len()].append(Record::new(value))?)
    }

    fn wait(&self, ack: Ack) -> Result<u64> {
        let partition = ack.partition();
        Ok(global(partition.into(), ack.wait()? - self.starts[partition as usize]))
    }

    fn fan_out(&self, job: &Job, records: u64) -> Result<Work> {
        let (count, mut acks) = (self.partitions.len() as u64, Vec::new());
        job.fan_out(records, count, |numbers| {
            for number in numbers.clone() {
                acks.push(self.append(number, job.values.get(number))?);
            }
            numbers.zip(acks.drain(..)).try_for_each(|(number, ack)| {
                let (expected, found) = (global(number % count, number / count), self.wait(ack)?);
                Ok(expect("an acknowledged offset", expected, found)?)
            })
        })
    }

    /// Appends on one thread without waiting, so that a stall delays no later record. Another thread waits in order.
    fn paced(&self, job: &Job, per_second: u64) -> Result<Work> {
        let (start, (sender, acks)) = (Instant::now(), mpsc::channel());
        let due = move |number: u64| start + Duration::from_secs_f64(number as f64 / per_second as f64);
        let records = (job.time.as_secs_f64() * per_second as f64).ceil() as u64;
        thread::scope(|scope| {
            scope.spawn(move || {
                (0..records).try_for_each(|number| {
                    thread::sleep(due(number).saturating_duration_since(Instant::now()));
                    sender.send(self.append(number, job.values.get(number))).ok()
                })
            });
            let mut receipts = Vec::with_capacity(records as usize);
            for (value, ack) in (0..).zip(acks) {
                let offset = self.wait(ack?)?;
                receipts.push(Receipt { offset, value, latency: due(value).elapsed() });
            }
            Ok(Work::durable(vec![receipts]))
        })
    }

    fn tasks(&self, job: &Job, count: u64) -> Result<Work> {
        let runtime = self.runtime.as_ref().ok_or("the row has no runtime")?;
        let mut work = store::on_tasks(runtime, &self.partitions, &job.values, count, job.time)?;
        for (receipts, start) in work.receipts.iter_mut().zip(self.starts.iter().cycle()) {
            receipts.iter_mut().for_each(|receipt| receipt.offset -= start);
        }
        Ok(work)
    }
}

/// Syncs the segments of all partitions, as a checkpoint of the journal does.
pub(crate) fn flush_all(partitions: &[Partition]) -> Result<()> {
    thread::scope(|scope| {
        let shares = partitions.chunks(partitions.len().div_ceil(FLUSH_THREADS));
        let threads: Vec<_> = shares
            .map(|share| scope.spawn(|| share.iter().try_for_each(Partition::flush_to_segments)))
            .collect();
        threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| "a flush panicked")??))
    })
}

/// Checks that the partitions hold exactly `records` values, dealt to them in turn.
pub(crate) fn verify_striped(partitions: &[Partition], values: &Values, records: u64) -> Result<()> {
    let (count, mut found, mut correct) = (partitions.len() as u64, 0, 0);
    for (index, partition) in (0..).zip(partitions) {
        store::read(partition, |offset, value| {
            let number = offset * count + index;
            found += 1;
            correct += u64::from(number < records && value == values.get(number));
        })?;
    }
    expect("the number of records read back", records, found)?;
    Ok(expect("the number of correct records", records, correct)?)
}

impl Candidate for Spread {
    fn run(&mut self, job: &Job) -> Result<Work> {
        let work = match self.producers {
            Producers::FanOut(records) => self.fan_out(job, records),
            Producers::Threads(count) => on_threads(job, count, |thread| {
                let this = &*self;
                move |index, value| this.wait(this.append(thread + index * STRIDE, value)?)
            }),
            Producers::Tasks(count) => self.tasks(job, count),
            Producers::Paced(per_second) => self.paced(job, per_second),
        }?;
        flush_all(&self.partitions)?;
        Ok(work)
    }

    fn read_back(self: Box<Self>, _: &Job, visit: Visit<'_>) -> Result<()> {
        for (partition, &start) in self.partitions.iter().zip(&self.starts) {
            let mut reader = partition.read_from(start)?;
            while let Some(record) = reader.next_ref()? {
                let offset = global(partition.index().into(), record.offset() - start);
                visit(offset, record.value().unwrap_or_default());
            }
        }
        if let Some(error) = self.store.take_background_errors().pop() {
            return Err(error.into());
        }
        Ok(self.store.close()?)
    }
}
