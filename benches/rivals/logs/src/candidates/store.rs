//! kseg-store through its public API.

use std::time::Instant;

use kseg_store::{Durability, Partition, Record, Store, StoreBuilder, TopicConfig};
use tokio::runtime::Runtime;

use super::{Candidate, Entry, Job, Receipt, SUBJECT, Values, Visit, Work, batch_loop};
use crate::Result;
use crate::rows::Workload;

const TOPIC: &str = "bench";
/// The partition's directory in [`Job::dir`].
pub(super) const PARTITION: &str = "bench-0";

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    match workload {
        Workload::Buffered { batch_bytes } => {
            vec![Entry::new(SUBJECT, "`append`, then `wait` on the last `Ack`", move |job| {
                Opened::new(job, Mode::Buffered { batch_bytes })
            })]
        }
        Workload::Durable { producers } => vec![
            Entry::new(SUBJECT, "tokio tasks, `append_async`", move |job| {
                Opened::new(job, Mode::Tasks(Runtime::new()?, producers))
            }),
            Entry::new("store-single", "one thread, `append` and `wait`", |job| {
                Opened::new(job, Mode::Single)
            }),
        ],
        Workload::Scan => vec![Entry::new(SUBJECT, "`Reader::next_ref`", |job| {
            fill(job)?;
            Opened::new(job, Mode::Scan)
        })],
    }
}

pub(crate) fn builder(backend: Option<&str>) -> StoreBuilder {
    backend.map_or_else(Store::builder, |backend| Store::builder().backend(backend))
}

/// Writes the log of a reading workload, unless another candidate has written it.
pub(super) fn fill(job: &Job) -> Result<()> {
    if !job.dir.join(PARTITION).exists() {
        let Opened { store, partition, .. } = Opened::new(job, Mode::Scan)?;
        (0..job.stored)
            .try_for_each(|number| partition.append(Record::new(job.values.get(number))).map(drop))?;
        store.close()?;
    }
    Ok(())
}

enum Mode {
    Buffered { batch_bytes: usize },
    Tasks(Runtime, u64),
    Single,
    Scan,
}

struct Opened {
    store: Store,
    partition: Partition,
    mode: Mode,
}

impl Opened {
    fn new(job: &Job, mode: Mode) -> Result<Opened> {
        let (mut builder, mut config) = (builder(job.backend.as_deref()), TopicConfig::new());
        if let Mode::Buffered { batch_bytes } = mode {
            builder = builder.batch_size(batch_bytes);
            config = config.durability(Durability::Buffered);
        }
        let store = builder.open(&job.dir)?;
        Ok(Opened { partition: store.topic_with(TOPIC, config)?.partition(0)?, store, mode })
    }

    fn read(&self, mut visit: impl FnMut(u64, &[u8])) -> Result<()> {
        let mut reader = self.partition.read_from(0)?;
        while let Some(record) = reader.next_ref()? {
            visit(record.offset(), record.value().unwrap_or_default());
        }
        Ok(())
    }
}

impl Candidate for Opened {
    fn run(&mut self, job: &Job) -> Result<Work> {
        match &self.mode {
            Mode::Buffered { .. } => {
                let mut last = None;
                let work = job.repeat(1024, |numbers| {
                    for number in numbers {
                        last = Some(self.partition.append(Record::new(job.values.get(number)))?);
                    }
                    Ok(())
                })?;
                last.map(|ack| ack.wait()).transpose()?;
                Ok(work)
            }
            Mode::Tasks(runtime, count) => runtime.block_on(async {
                let end = Instant::now() + job.time;
                let spawn = |first: u64| {
                    let numbers = (first..).step_by(*count as usize);
                    tokio::spawn(produce(self.partition.clone(), job.values.clone(), numbers, end))
                };
                let mut receipts = Vec::new();
                for task in (0..*count).map(spawn).collect::<Vec<_>>() {
                    receipts.push(task.await??);
                }
                Ok(Work::durable(receipts))
            }),
            Mode::Single => job.one_writer(|value| Ok(self.partition.append(Record::new(value))?.wait()?)),
            Mode::Scan => job.scan(|sum| self.read(|offset, value| *sum += offset + value.len() as u64)),
        }
    }

    fn read_back(self: Box<Self>, job: &Job, visit: Visit<'_>) -> Result<()> {
        if matches!(self.mode, Mode::Scan) {
            self.read(visit)?;
            return Ok(self.store.close()?);
        }
        self.store.close()?;
        batch_loop::read_files(job, visit)
    }
}

async fn produce(
    partition: Partition,
    values: Values,
    numbers: impl Iterator<Item = u64>,
    end: Instant,
) -> Result<Vec<Receipt>> {
    let (mut receipts, mut start) = (Vec::new(), Instant::now());
    for value in numbers {
        let ack = partition.append_async(Record::new(values.get(value))).await?;
        let offset = ack.await?;
        let now = Instant::now();
        receipts.push(Receipt { offset, value, latency: now - start });
        start = now;
        if now >= end {
            break;
        }
    }
    Ok(receipts)
}
