//! The interface between the harness and the compared logs. To add a log, add a module and list it in [`of`].

mod batch_loop;
mod batch_writer;
mod driver;
pub(crate) mod kafka;
mod kseg;
#[cfg(feature = "peers")]
pub(crate) mod peers;
pub(crate) mod store;

use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Result;
use crate::error::expect;
use crate::payload::Random;
use crate::rows::{Row, Workload};

/// Returns the candidates that can run `row`.
pub(crate) fn of(row: &Row, jvm: Option<&Rc<kafka::Jvm>>) -> Vec<Entry> {
    let modules = [
        kseg::entries,
        store::entries,
        batch_writer::entries,
        batch_loop::entries,
        #[cfg(feature = "peers")]
        peers::entries,
    ];
    let kafka = jvm.filter(|_| row.workload.has_peers()).cloned().map(kafka::entry);
    modules.iter().flat_map(|of| of(row.workload)).chain(kafka).collect()
}

/// An open log. Appends and recovery use a new one per round. Reads keep one for all rounds.
pub(crate) trait Candidate {
    /// Runs the workload for at least `job.time`. Only this call is timed.
    fn run(&mut self, job: &Job) -> Result<Work>;

    /// Waits for background work that would slow down the next candidate.
    fn settle(&self) -> Result<()> {
        Ok(())
    }

    /// Closes the log and passes every stored record to `visit`, in order.
    fn read_back(self: Box<Self>, job: &Job, visit: Visit<'_>) -> Result<()>;
}

/// A callback for a record's offset and value.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(u64, &[u8]);

type Open = dyn Fn(&Job) -> Result<Box<dyn Candidate>>;

/// A candidate's name and constructor.
pub(crate) struct Entry {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) open: Box<Open>,
}

impl Entry {
    fn new<C: Candidate + 'static>(
        name: &'static str,
        about: &'static str,
        open: impl Fn(&Job) -> Result<C> + 'static,
    ) -> Entry {
        Entry { name, about, open: Box::new(move |job| Ok(Box::new(open(job)?))) }
    }
}

/// The result of one run.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) records: u64,
    /// The number of records from each of `n` threads. Thread `t` appended the values `t`, `t + n` and so on.
    pub(crate) threads: Vec<u64>,
    /// Each durable producer's acknowledgements, as an alternative to `threads`.
    pub(crate) receipts: Vec<Vec<Receipt>>,
    /// The latencies of durable appends that have no receipt.
    pub(crate) latencies: Vec<Duration>,
}

impl Work {
    pub(crate) fn of(records: u64) -> Work {
        Work::of_threads(vec![records])
    }

    fn of_threads(threads: Vec<u64>) -> Work {
        Work { records: threads.iter().sum(), threads, ..Work::default() }
    }

    fn durable(receipts: Vec<Vec<Receipt>>) -> Work {
        Work { records: receipts.iter().map(|list| list.len() as u64).sum(), receipts, ..Work::default() }
    }
}

/// An acknowledged append.
pub(crate) struct Receipt {
    pub(crate) offset: u64,
    /// The argument of [`Values::get`].
    pub(crate) value: u64,
    pub(crate) latency: Duration,
}

/// A cycle of random record values.
#[derive(Clone)]
pub(crate) struct Values {
    noise: Arc<[u8]>,
    len: usize,
}

impl Values {
    const PERIOD: usize = 1 << 16;

    pub(crate) fn new(len: usize) -> Values {
        Values { noise: Random::new(1).noise(Self::PERIOD + len).into(), len }
    }

    #[inline]
    pub(crate) fn get(&self, number: u64) -> &[u8] {
        &self.noise[number as usize % Self::PERIOD..][..self.len]
    }
}

/// The inputs of a row, and the loops that its candidates share.
pub(crate) struct Job {
    /// The data directory. It is empty for each writer and shared by all readers.
    pub(crate) dir: PathBuf,
    pub(crate) workload: Workload,
    pub(crate) backend: Option<String>,
    pub(crate) time: Duration,
    pub(crate) values: Values,
    /// The number of records in the log of a reading workload.
    pub(crate) stored: u64,
}

impl Job {
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored * self.values.len as u64
    }

    /// Splits the numbers of the stored records into ranges of `len`.
    fn batches(&self, len: u64) -> impl Iterator<Item = Range<u64>> {
        (0..self.stored / len).map(move |batch| batch * len..(batch + 1) * len)
    }

    /// Calls `step` with consecutive ranges of `len` record numbers until the time is up, and at least once.
    fn repeat(&self, len: u64, mut step: impl FnMut(Range<u64>) -> Result<()>) -> Result<Work> {
        let (start, mut records) = (Instant::now(), 0);
        while records == 0 || start.elapsed() < self.time {
            step(records..records + len)?;
            records += len;
        }
        Ok(Work::of(records))
    }

    /// Runs one durable producer. `append` returns the record's offset.
    fn one_writer(&self, mut append: impl FnMut(&[u8]) -> Result<u64>) -> Result<Work> {
        let mut receipts = Vec::new();
        self.repeat(1, |Range { start: value, .. }| {
            let start = Instant::now();
            let offset = append(self.values.get(value))?;
            receipts.push(Receipt { offset, value, latency: start.elapsed() });
            Ok(())
        })?;
        Ok(Work::durable(vec![receipts]))
    }

    /// Repeats `pass`, which adds every record's offset and value length to its argument.
    fn scan(&self, mut pass: impl FnMut(&mut u64) -> Result<()>) -> Result<Work> {
        let expected = self.stored * (self.stored - 1) / 2 + self.stored_bytes();
        self.repeat(self.stored, |_| {
            let mut sum = 0;
            pass(&mut sum)?;
            Ok(expect("the sum of offsets and lengths", expected, sum)?)
        })
    }
}
