//! kseg-log's `BatchWriter` on a standalone log.

use std::ops::Range;
use std::sync::{Arc, mpsc};

use kseg_format::Timestamp;
use kseg_log::runtime::{Clock, SystemClock};
use kseg_log::{BatchWriter, Log, OpenOptions, WriterOptions};

use super::{Candidate, Entry, Job, Visit, Work, batch_loop, store};
use crate::Result;
use crate::rows::Workload;

/// The store's limit for queued and in-flight bytes.
const PIPELINE_BYTES: usize = 2 << 20;
/// The approximate overhead of a small record without a key.
const RECORD_OVERHEAD: usize = 10;

pub(super) fn entries(workload: Workload) -> Vec<Entry> {
    let entry = |name, about, mode: Mode, batch_bytes: usize| {
        Entry::new(name, about, move |job| {
            let backend = super::kseg::open_backend(job, &job.dir)?;
            let log = Arc::new(Log::open_replica(job.dir.join(store::PARTITION), OpenOptions::new(backend))?);
            Ok(Opened { log, mode, batch_bytes })
        })
    };
    match workload {
        Workload::Buffered { batch_bytes } => vec![
            entry("writer-clock", "`BatchWriter`, clock read per record", Mode::Clock, batch_bytes),
            entry("writer-fixed", "`BatchWriter`, fixed timestamp", Mode::Fixed, batch_bytes),
            entry(
                "writer-pipelined",
                "writer-clock, flushed on a second thread",
                Mode::Pipelined,
                batch_bytes,
            ),
        ],
        Workload::Durable { .. } => {
            vec![entry("writer-single", "one thread, `BatchWriter::flush_durable`", Mode::Durable, 64 << 10)]
        }
        _ => Vec::new(),
    }
}

#[derive(Clone, Copy)]
enum Mode {
    Clock,
    Fixed,
    Pipelined,
    Durable,
}

struct Opened {
    log: Arc<Log>,
    mode: Mode,
    batch_bytes: usize,
}

pub(super) fn now() -> Timestamp {
    Timestamp::new(SystemClock.now_ms())
}

pub(super) fn append(
    writer: &mut BatchWriter,
    job: &Job,
    numbers: Range<u64>,
    time: impl Fn() -> Timestamp,
) -> Result<()> {
    for number in numbers {
        writer.append(Some(time()), None, Some(job.values.get(number)), &[])?;
    }
    Ok(())
}

impl Opened {
    fn writer(&self, batch_size: usize) -> BatchWriter {
        BatchWriter::new(self.log.clone(), WriterOptions { batch_size, ..WriterOptions::default() })
    }

    /// Fills writers on this thread and flushes them on another, as the store does.
    fn pipelined(&self, job: &Job) -> Result<Work> {
        let (submit, full) = mpsc::channel::<BatchWriter>();
        let (recycle, empty) = mpsc::channel();
        // These writers have spare room, so that `append` never flushes out of order.
        let mut unused = (0..PIPELINE_BYTES / self.batch_bytes).map(|_| self.writer(2 * self.batch_bytes));
        let flusher = std::thread::spawn(move || -> Result<()> {
            for mut writer in full {
                writer.flush()?;
                recycle.send(writer)?;
            }
            Ok(())
        });
        let per_batch = (self.batch_bytes / (job.values.len + RECORD_OVERHEAD)).max(1);
        let work = job.repeat(per_batch as u64, |numbers| {
            let mut writer =
                empty.try_recv().ok().or_else(|| unused.next()).map_or_else(|| empty.recv(), Ok)?;
            append(&mut writer, job, numbers, now)?;
            Ok(submit.send(writer)?)
        });
        drop(submit);
        flusher.join().map_err(|_| "the flush thread panicked")?.and(work)
    }
}

impl Candidate for Opened {
    fn run(&mut self, job: &Job) -> Result<Work> {
        let (mut writer, fixed) = (self.writer(self.batch_bytes), now());
        let work = match self.mode {
            Mode::Clock => job.repeat(1024, |numbers| append(&mut writer, job, numbers, now)),
            Mode::Fixed => job.repeat(1024, |numbers| append(&mut writer, job, numbers, || fixed)),
            Mode::Pipelined => self.pipelined(job),
            Mode::Durable => job.one_writer(|value| {
                writer.append(Some(now()), None, Some(value), &[])?;
                let (info, durability) = writer.flush_durable()?.ok_or("no batch was appended")?;
                durability.wait()?;
                Ok(info.last_offset.ok_or("the batch has no offset")?.get().try_into()?)
            }),
        }?;
        writer.flush()?;
        Ok(work)
    }

    fn read_back(self: Box<Self>, job: &Job, visit: Visit<'_>) -> Result<()> {
        self.log.close()?;
        batch_loop::read_files(&job.dir.join(store::PARTITION), visit)
    }
}
