//! Appending to many partitions and making them durable together.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, OpenHow, appender, flush_all};
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use super::{Passes, VALUE_BYTES, Values};
use crate::bench::Bench;
use crate::contest::Plan;
use crate::error::{BenchError, expect};
use crate::filled::ScratchDir;

const PARTITIONS: usize = 200;
const REMOVING_THREADS: usize = 16;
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

/// Estimates the time to close and remove all stores from a small one. It can be several times that of creating them.
pub(super) fn clean_up_time(bench: &Bench) -> Result<Duration, BenchError> {
    let backends = bench.file_backends()?;
    let sample = 2 * REMOVING_THREADS;
    let mut store = with_partitions(&backends[0], bench, sample)?;
    store.pass()?;

    let start = Instant::now();
    drop(store);
    let all = partitions(bench) * backends.len();
    Ok(start.elapsed().mul_f64(all as f64 / sample as f64))
}

/// The directory of a store. Its partitions are removed concurrently, because each file can wait for a discard.
struct StoreDir(ScratchDir);

impl Drop for StoreDir {
    fn drop(&mut self) {
        let entries: Vec<_> = fs::read_dir(self.0.path()).into_iter().flatten().flatten().collect();
        let remove = |first: usize| {
            for entry in entries.iter().skip(first).step_by(REMOVING_THREADS) {
                let _ = fs::remove_dir_all(entry.path());
            }
        };

        // The scratch directory removes the plain files, and anything that fails here.
        thread::scope(|scope| {
            for first in 0..REMOVING_THREADS {
                let _ = thread::Builder::new().spawn_scoped(scope, move || remove(first));
            }
        });
    }
}

struct OnStore {
    store: Store,
    partitions: Vec<Partition>,
    values: Values,
    progress: Progress,
    _dir: StoreDir,
}

pub(super) fn on_store(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    with_partitions(backend, bench, partitions(bench))
}

fn with_partitions(
    backend: &Arc<dyn Backend>,
    bench: &Bench,
    count: usize,
) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    let store = Store::builder().custom_backend(Arc::clone(backend)).open(dir.path())?;

    let config = TopicConfig::new().partitions(count as u32).durability(Durability::Buffered);
    let partitions = store.topic_with("t", config)?.partitions();
    Ok(Box::new(OnStore {
        store,
        partitions,
        values: Values::new(VALUE_BYTES),
        progress: Progress::default(),
        _dir: StoreDir(dir),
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
    Ok(Box::new(Bare { files, values: Values::new(VALUE_BYTES), progress: Progress::default(), _dir: dir }))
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
