//! The loops that run a workload on any Rust log.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Instant;

use super::{Candidate, Entry, Job, Visit, Work};
use crate::Result;
use crate::error::expect;
use crate::payload::Random;
use crate::rows::{Ack, Workload};

/// A log library. All reads of files verify checksums.
pub(super) trait Adapter: Sized + Sync + 'static {
    /// Creates the log in an empty directory, or recovers it.
    fn open(job: &Job, dir: &Path) -> Result<Self>;

    /// Returns one thread's function that appends the numbered values with the guarantee of [`Workload::ack`].
    fn appender(&self, job: &Job, thread: u64) -> impl FnMut(Range<u64>) -> Result<()>;

    /// Appends a thread's last records, and writes those that [`Ack::Ordered`] left in memory.
    fn append_last(&self, job: &Job, thread: u64, numbers: Range<u64>) -> Result<()> {
        self.appender(job, thread)(numbers)
    }

    /// Writes the log of a reading workload.
    fn fill(&mut self, job: &Job) -> Result<()> {
        job.batches(job.workload.batch()).try_for_each(self.appender(job, 0))
    }

    /// Passes every value to `visit`, keeping the order of each thread's appends.
    fn scan(&mut self, job: &Job, visit: impl FnMut(&[u8])) -> Result<()>;

    /// Returns whether record `number` of a filled log has the value `expected`.
    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool>;

    /// Returns whether `open` recovered every record of a filled log. Must not read the records again.
    fn is_complete(&self, _: &Job) -> Result<bool> {
        Err("this log does not run the recovery workload".into())
    }
}

pub(super) fn entry<A: Adapter>(name: &'static str, about: &'static str) -> Entry {
    Entry::new(name, about, move |job| {
        let dir = job.dir.join(name);
        fs::create_dir(&dir)?;
        let mut log = A::open(job, &dir)?;
        if job.workload.reads() {
            log.fill(job)?;
        }
        Ok(Driver { log: (!job.workload.recovers()).then_some(log), dir, random: Random::new(2) })
    })
}

struct Driver<A> {
    /// The log, or `None` before a recovery.
    log: Option<A>,
    dir: PathBuf,
    random: Random,
}

impl<A: Adapter> Candidate for Driver<A> {
    fn run(&mut self, job: &Job) -> Result<Work> {
        let Some(log) = &mut self.log else {
            let complete = self.log.insert(A::open(job, &self.dir)?).is_complete(job)?;
            return Ok(complete.then(|| Work::of(job.stored)).ok_or("recovery lost records")?);
        };
        match job.workload {
            Workload::Append { threads, .. } => append(log, job, threads),
            Workload::Get { .. } => job.repeat(64, |reads| {
                for number in reads.map(|_| self.random.below(job.stored)) {
                    if !log.holds(number, job.values.get(number))? {
                        return Err(format!("record {number} differs from the one appended").into());
                    }
                }
                Ok(())
            }),
            _ => job.repeat(job.stored, |_| {
                let mut bytes = 0;
                log.scan(job, |value| bytes += value.len() as u64)?;
                Ok(expect("the bytes scanned", job.stored_bytes(), bytes)?)
            }),
        }
    }

    fn read_back(self: Box<Self>, job: &Job, visit: Visit<'_>) -> Result<()> {
        let mut count = 0;
        self.log.ok_or("the log is not open")?.scan(job, |value| {
            visit(count, value);
            count += 1;
        })
    }
}

/// Runs the appending threads. Thread `t` appends the values `t`, `t + threads` and so on.
fn append(log: &impl Adapter, job: &Job, threads: u64) -> Result<Work> {
    let (batch, ack, end) = (job.workload.batch(), job.workload.ack(), Instant::now() + job.time);
    let calls_per_clock_read = if ack == Ack::Synced { 1 } else { 64_u64.div_ceil(batch) };
    let produce = |thread: u64| -> Result<_> {
        let (mut append, mut records, mut latencies) = (log.appender(job, thread), 0, Vec::new());
        let mut next = || {
            let first = records * threads + thread;
            records += batch;
            first..first + batch
        };
        loop {
            let start = Instant::now();
            (0..calls_per_clock_read).try_for_each(|_| append(next()))?;
            let now = Instant::now();
            latencies.extend((ack == Ack::Synced).then(|| now - start));
            if now >= end {
                break;
            }
        }
        if ack == Ack::Ordered {
            log.append_last(job, thread, next())?;
        }
        Ok((records, latencies))
    };
    thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|thread| scope.spawn(move || produce(thread))).collect();
        let (records, mut latencies) = produce(0)?;
        let mut counts = vec![records];
        for other in others {
            let (records, more) = other.join().map_err(|_| "an appending thread panicked")??;
            counts.push(records);
            latencies.extend(more);
        }
        Ok(Work { latencies, ..Work::of_threads(counts) })
    })
}
