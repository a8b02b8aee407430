//! Appending to many partitions and making them durable together.

use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, OpenHow, appender, flush_all};
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use super::{Passes, VALUE_BYTES, Values};
use crate::bench::Bench;
use crate::contest::Plan;
use crate::error::{BenchError, expect};
use crate::filled::ScratchDir;

const PARTITIONS: usize = 200;
/// The bytes per second assumed for estimating disk use.
const ASSUMED_RATE: f64 = (64 << 20) as f64;

/// The number of records in each partition that have been written, and that have been verified.
#[derive(Default)]
struct Progress {
    written: u64,
    verified: u64,
}

fn partitions(bench: &Bench) -> usize {
    PARTITIONS.min(bench.scale().many)
}

/// Estimates the disk use of one candidate, whose files grow in every round.
pub(super) fn disk_bytes(bench: &Bench, plan: Plan) -> u64 {
    let written = ASSUMED_RATE * plan.slice.as_secs_f64() * plan.rounds as f64;
    let zeroed = partitions(bench) as u64 * (256 << 10);
    zeroed.saturating_add(written as u64)
}

struct OnStore {
    store: Store,
    partitions: Vec<Partition>,
    values: Values,
    progress: Progress,
    _dir: ScratchDir,
}

pub(super) fn on_store(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    let store = Store::builder().custom_backend(Arc::clone(backend)).open(dir.path())?;

    let config = TopicConfig::new().partitions(partitions(bench) as u32).durability(Durability::Buffered);
    let partitions = store.topic_with("t", config)?.partitions();
    Ok(Box::new(OnStore {
        store,
        partitions,
        values: Values::new(),
        progress: Progress::default(),
        _dir: dir,
    }))
}

impl Passes for OnStore {
    fn pass(&mut self) -> Result<u64, BenchError> {
        let value = self.values.get(self.progress.written);
        for partition in &self.partitions {
            // The flush reports a failure.
            drop(partition.append(Record::new(value))?);
        }
        self.store.flush()?;

        self.progress.written += 1;
        Ok(self.partitions.len() as u64)
    }

    fn verify(&mut self) -> Result<(), BenchError> {
        let Progress { written, verified } = self.progress;
        for partition in &self.partitions {
            expect("the end offset of a partition", written, partition.end_offset())?;
            let mut reader = partition.read_from(verified)?;
            for offset in verified..written {
                self.values.check(offset, reader.next_ref()?.and_then(|record| record.value()))?;
            }
        }

        self.progress.verified = written;
        Ok(())
    }
}

struct Bare {
    /// Appenders write zeros ahead, as they do for the store.
    files: Vec<Arc<dyn Appender>>,
    values: Values,
    progress: Progress,
    _dir: ScratchDir,
}

pub(super) fn bare(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    let create = |index: usize| appender(backend.open(&dir.join(index.to_string()), OpenHow::CreateNew)?, 0);
    let files = (0..partitions(bench)).map(create).collect::<Result<_, _>>()?;
    Ok(Box::new(Bare { files, values: Values::new(), progress: Progress::default(), _dir: dir }))
}

impl Passes for Bare {
    fn pass(&mut self) -> Result<u64, BenchError> {
        let value = Bytes::copy_from_slice(self.values.get(self.progress.written));
        for file in &self.files {
            file.append(value.clone().into())?;
        }
        flush_all(&self.files).into_iter().try_for_each(|flushed| flushed.map(drop))?;

        self.progress.written += 1;
        Ok(self.files.len() as u64)
    }

    fn verify(&mut self) -> Result<(), BenchError> {
        let mut found = vec![0; VALUE_BYTES];
        for file in &self.files {
            for number in self.progress.verified..self.progress.written {
                let len = file.read_at(&mut found, number * VALUE_BYTES as u64)?;
                self.values.check(number, Some(&found[..len]))?;
            }
        }

        self.progress.verified = self.progress.written;
        Ok(())
    }
}
