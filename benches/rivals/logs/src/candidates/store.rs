//! kseg-store in the rows without peers.

use std::time::{Duration, Instant};

use kseg_store::{Durability, Partition, Record, Store, StoreBuilder, TopicConfig};
use tokio::runtime::Runtime;

use super::{Candidate, Entry, Job, Receipt, Values, Visit, Work, batch_loop, global};
use crate::Result;
use crate::rows::{STORE, STORE_URING, Workload};

pub(crate) const TOPIC: &str = "bench";
/// The partition's directory in [`Job::dir`].
pub(crate) const PARTITION: &str = "bench-0";

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    match workload {
        Workload::Buffered { batch_bytes } => {
            vec![Entry::new(STORE, "`append`, then `wait` on the last `Ack`", move |job| {
                Opened::new(job, Mode::Buffered { batch_bytes })
            })]
        }
        Workload::Durable { producers } => vec![
            Entry::new(STORE, "tokio tasks, `append_async`", move |job| {
                Opened::new(job, Mode::Tasks(Runtime::new()?, producers))
            }),
            Entry::new("store-single", "one thread, `append` and `wait`", |job| {
                Opened::new(job, Mode::Single)
            }),
        ],
        Workload::Scan => vec![Entry::new(STORE, "`Reader::next_ref`", |job| {
            fill(job)?;
            Opened::new(job, Mode::Scan)
        })],
        Workload::Partitions(count) => {
            Vec::from([(STORE_URING, "uring"), ("store-std", "std")].map(|(name, backend)| {
                Entry::new(name, "one tokio task per partition", move |job| {
                    let backend =
                        job.backend.as_deref().filter(|spec| spec.starts_with(backend)).unwrap_or(backend);
                    let store = job.builder().backend(backend).open(&job.dir)?;
                    let partitions =
                        store.topic_with(TOPIC, TopicConfig::new().partitions(count))?.partitions();
                    Ok(Opened { store, partitions, mode: Mode::Tasks(Runtime::new()?, count.into()) })
                })
            }))
        }
        _ => Vec::new(),
    }
}

pub(crate) fn builder(backend: Option<&str>) -> StoreBuilder {
    backend.map_or_else(Store::builder, |backend| Store::builder().backend(backend))
}

/// Writes the log of a reading workload, unless another candidate has written it.
pub(super) fn fill(job: &Job) -> Result<()> {
    if !job.dir.join(PARTITION).exists() {
        let Opened { store, partitions, .. } = Opened::new(job, Mode::Scan)?;
        (0..job.stored)
            .try_for_each(|number| partitions[0].append(Record::new(job.values.get(number))).map(drop))?;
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
    partitions: Vec<Partition>,
    mode: Mode,
}

impl Opened {
    fn new(job: &Job, mode: Mode) -> Result<Opened> {
        let (mut builder, mut config) = (job.builder(), TopicConfig::new());
        if let Mode::Buffered { batch_bytes } = mode {
            builder = builder.batch_size(batch_bytes);
            config = config.durability(Durability::Buffered);
        }
        let store = builder.open(&job.dir)?;
        Ok(Opened { partitions: store.topic_with(TOPIC, config)?.partitions(), store, mode })
    }
}

pub(crate) fn read(partition: &Partition, mut visit: impl FnMut(u64, &[u8])) -> Result<()> {
    let mut reader = partition.read_from(0)?;
    while let Some(record) = reader.next_ref()? {
        visit(record.offset(), record.value().unwrap_or_default());
    }
    Ok(())
}

impl Candidate for Opened {
    fn run(&mut self, job: &Job) -> Result<Work> {
        let partition = &self.partitions[0];
        match &self.mode {
            Mode::Buffered { .. } => {
                let mut last = None;
                let work = job.repeat(1024, |numbers| {
                    for number in numbers {
                        last = Some(partition.append(Record::new(job.values.get(number)))?);
                    }
                    Ok(())
                })?;
                last.map(|ack| ack.wait()).transpose()?;
                Ok(work)
            }
            Mode::Tasks(runtime, count) => on_tasks(runtime, &self.partitions, &job.values, *count, job.time),
            Mode::Single => job.one_writer(|value| Ok(partition.append(Record::new(value))?.wait()?)),
            Mode::Scan => {
                job.scan(|sum| read(partition, |offset, value| *sum += offset + value.len() as u64))
            }
        }
    }

    fn read_back(self: Box<Self>, job: &Job, visit: Visit<'_>) -> Result<()> {
        if matches!(self.mode, Mode::Scan) {
            read(&self.partitions[0], visit)?;
            return Ok(self.store.close()?);
        }
        self.store.close()?;
        self.partitions.iter().try_for_each(|partition| {
            let dir = job.dir.join(format!("{TOPIC}-{}", partition.index()));
            batch_loop::read_files(&dir, &mut |offset, value| {
                visit(global(partition.index().into(), offset), value)
            })
        })
    }
}

/// Runs `count` durable producers. Task `t` appends to partition `t`, modulo their number.
pub(super) fn on_tasks(
    runtime: &Runtime,
    partitions: &[Partition],
    values: &Values,
    count: u64,
    time: Duration,
) -> Result<Work> {
    runtime.block_on(async {
        let end = Instant::now() + time;
        let spawn = |first: u64| {
            let numbers = (first..).step_by(count as usize);
            let partition = partitions[first as usize % partitions.len()].clone();
            tokio::spawn(produce(partition, values.clone(), numbers, end))
        };
        let mut receipts = Vec::new();
        for task in (0..count).map(spawn).collect::<Vec<_>>() {
            receipts.push(task.await??);
        }
        Ok(Work::durable(receipts))
    })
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
        let offset = global(partition.index().into(), ack.await?);
        let now = Instant::now();
        receipts.push(Receipt { offset, value, latency: now - start });
        start = now;
        if now >= end {
            break;
        }
    }
    Ok(receipts)
}
