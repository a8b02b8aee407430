//! kseg-store and kseg-log in the rows with peers.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Batches;
use kseg_log::{BatchWriter, Log, OpenOptions, WriterOptions};
use kseg_store::{Durability, Partition, Record, TopicConfig};

use super::driver::{Adapter, entry};
use super::{Entry, Job, batch_loop, batch_writer, store};
use crate::Result;
use crate::rows::{Ack, LOG, PREAD, STORE, Workload};

/// A batch size that holds the records of any one call.
const BATCH_BYTES: usize = 132 << 10;

/// The number of records that follow the last sync before a kill.
const UNSYNCED_RECORDS: u64 = 1024;

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    let (store, log) = (|about| entry::<Store>(STORE, about), |about| entry::<BareLog>(LOG, about));
    match workload {
        Workload::Append { ack, .. } => vec![
            store(if ack == Ack::Ordered { "`append`" } else { "`append` or `append_all`, then `wait`" }),
            log("a `BatchWriter` per thread, flushed in each call"),
        ],
        Workload::Get { .. } => {
            vec![
                store("`Partition::get_with`"),
                entry::<BareLog>(PREAD, "`pread` and CRC of a batch at a known position"),
            ]
        }
        Workload::Replay => vec![store("`Reader::next_ref`")],
        Workload::Recover => vec![log("`Log::open_replica`, which also rebuilds the indexes")],
        Workload::Reopen => vec![log("`Log::open_unreplicated`, which `Log::open` calls")],
        _ => Vec::new(),
    }
}

struct Store {
    partition: Partition,
    _store: kseg_store::Store,
}

impl Adapter for Store {
    fn open(job: &Job, dir: &Path) -> Result<Self> {
        let (mut builder, mut config) = (job.builder(), TopicConfig::new());
        if job.workload.batch() > 1 {
            builder = builder.batch_size(BATCH_BYTES);
        }
        if job.workload.ack() != Ack::Synced {
            config = config.durability(Durability::Buffered);
        }
        if let Some(bytes) = job.lz4_batch_bytes {
            builder = builder.batch_size(bytes);
            config = config.set("compression.type", "lz4");
        }
        let store = builder.open(dir)?;
        Ok(Store { partition: store.topic_with(store::TOPIC, config)?.partition(0)?, _store: store })
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        |numbers| {
            let record = |number| Record::new(job.values.get(number));
            let ack = match job.workload.batch() {
                1 => self.partition.append(record(numbers.start)),
                _ => self.partition.append_all(numbers.map(record)),
            }?;
            if job.workload.ack() != Ack::Ordered {
                ack.wait()?;
            }
            Ok(())
        }
    }

    fn append_last(&self, job: &Job, _: u64, numbers: Range<u64>) -> Result<()> {
        self.partition.append_all(numbers.map(|number| Record::new(job.values.get(number))))?.wait()?;
        Ok(())
    }

    fn fill(&mut self, job: &Job) -> Result<()> {
        if job.workload != Workload::LOOKUP {
            return job.batches(job.workload.batch()).try_for_each(self.appender(job, 0));
        }

        for number in 0..job.stored {
            drop(self.partition.append(Record::new(job.values.get(number)))?);
        }
        Ok(self.partition.flush_to_segments()?)
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        store::read(&self.partition, |_, value| visit(value))
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        Ok(self.partition.get_with(number, |record| record.value() == Some(expected))? == Some(true))
    }
}

/// A standalone log. Random reads bypass it and serve as the reference.
struct BareLog {
    log: Arc<Log>,
    dir: PathBuf,
    file: File,
    /// A buffer for one batch. All batches of a filled log have the same size.
    batch: Vec<u8>,
    /// The position of each value within a batch.
    values: Vec<usize>,
}

const FIRST_SEGMENT: &str = "00000000000000000000.log";

/// Opens the job's backend for the file system of `dir`.
pub(super) fn open_backend(job: &Job, dir: &Path) -> Result<Arc<dyn kseg_io_backends::Backend>> {
    let spec: kseg_io_backends::BackendSpec = job.backend.as_deref().unwrap_or("default").parse()?;
    Ok(spec.open_in(dir)?.backend)
}

impl BareLog {
    /// Writes the log, syncs it once before its last records, and leaves it as a kill would.
    fn fill_and_kill(&self, job: &Job) -> Result<()> {
        let synced_end = job.stored.saturating_sub(UNSYNCED_RECORDS);
        let mut append = self.appender(job, 0);
        for numbers in job.batches(job.workload.batch()) {
            if numbers.contains(&synced_end) {
                self.log.sync()?;
            }
            append(numbers)?;
        }

        self.log.abandon();
        Ok(())
    }
}

impl Adapter for BareLog {
    fn open(job: &Job, dir: &Path) -> Result<Self> {
        let backend = open_backend(job, dir)?;
        let dir = dir.join(store::PARTITION);
        let options = OpenOptions::new(backend);
        let log = Arc::new(match job.workload {
            Workload::Reopen => Log::open_unreplicated(&dir, options)?,
            _ => Log::open_replica(&dir, options)?,
        });
        Ok(BareLog {
            log,
            file: File::open(dir.join(FIRST_SEGMENT))?,
            dir,
            batch: Vec::new(),
            values: Vec::new(),
        })
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        let options = WriterOptions { batch_size: BATCH_BYTES, ..WriterOptions::default() };
        let mut writer = BatchWriter::new(self.log.clone(), options);
        move |numbers| {
            let now = batch_writer::now();
            batch_writer::append(&mut writer, job, numbers, || now)?;
            if job.workload.ack() == Ack::Synced {
                writer.flush_durable()?.ok_or("no batch was appended")?.1.wait()?;
            } else {
                writer.flush()?;
            }
            Ok(())
        }
    }

    fn fill(&mut self, job: &Job) -> Result<()> {
        if job.workload == Workload::Reopen {
            return self.fill_and_kill(job);
        }

        job.batches(job.workload.batch()).try_for_each(self.appender(job, 0))?;
        if job.workload == Workload::Recover {
            // A flush would move the recovery point.
            return Ok(());
        }
        self.log.flush(true)?;
        let bytes = fs::read(self.dir.join(FIRST_SEGMENT))?;
        self.batch = bytes[..Batches::new(&bytes).next().ok_or("the log is empty")??.size()].to_vec();
        let start = self.batch.as_ptr().addr();
        let mut visit = |_, value: &[u8]| self.values.push(value.as_ptr().addr() - start);
        let decoded = batch_loop::decode(&self.batch, 0, &mut visit)?;
        crate::error::expect("the bytes decoded from a batch", self.batch.len() as u64, decoded as u64)?;
        Ok(())
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        self.log.close()?;
        batch_loop::read_files(&self.dir, &mut |_, value| visit(value))
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        let (number, count, size) = (number as usize, self.values.len(), self.batch.len());
        self.file.read_exact_at(&mut self.batch, (number / count * size) as u64)?;
        Batches::new(&self.batch).next().ok_or("the batch is incomplete")??.verify()?;
        Ok(self.batch[self.values[number % count]..].starts_with(expected))
    }

    fn is_complete(&self, job: &Job) -> Result<bool> {
        Ok(self.log.log_end_offset().get() as u64 == job.stored)
    }
}
