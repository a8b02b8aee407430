//! The interface between the harness and the compared logs. To add a log, add a module and list it in [`of`].

mod batch_loop;
mod batch_writer;
mod driver;
pub(crate) mod kafka;
mod kseg;
#[cfg(feature = "peers")]
pub(crate) mod peers;
pub(crate) mod spread;
pub(crate) mod store;

use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kseg_store::StoreBuilder;

use crate::Result;
use crate::error::expect;
use crate::payload::Random;
use crate::rows::{NO_JOURNAL, Row, STORE, STORE_URING, Workload};
use crate::shared::jvm::Jvm;

/// Returns the candidates that can run `row`.
pub(crate) fn of(row: &Row, jvm: Option<&Rc<Jvm>>) -> Vec<Entry> {
    let modules = [
        kseg::entries,
        store::entries,
        spread::entries,
        batch_writer::entries,
        batch_loop::entries,
        #[cfg(feature = "peers")]
        peers::entries,
    ];
    let kafka = jvm.filter(|_| row.workload.has_peers()).cloned().map(kafka::entry);
    let all = || modules.iter().flat_map(|of| of(row.workload));
    let writes_to_store = [STORE, STORE_URING].contains(&row.subject) && !row.workload.reads();
    let no_journal = all().find(|entry| writes_to_store && entry.name == row.subject).map(|entry| Entry {
        name: NO_JOURNAL,
        about: "`journal_size(0)`; runs only if named",
        open: Box::new(move |job| (entry.open)(&Job { journal: false, ..job.clone() })),
    });
    all().chain(no_journal).chain(kafka).collect()
}

/// The number of bits of a [`global`] offset that hold the offset within the partition.
pub(crate) const OFFSET_BITS: u32 = 48;

/// Returns an offset that is unique across partitions.
fn global(partition: u64, offset: u64) -> u64 {
    partition << OFFSET_BITS | offset
}

/// Runs `count` durable producers. A thread's appender gets its number of earlier records and returns the offset.
fn on_threads<A: FnMut(u64, &[u8]) -> Result<u64>>(
    job: &Job,
    count: u64,
    appender: impl Fn(u64) -> A + Sync,
) -> Result<Work> {
    let end = Instant::now() + job.time;
    let produce = |thread: u64| -> Result<_> {
        let (mut append, mut receipts, mut start) = (appender(thread), Vec::new(), Instant::now());
        while receipts.is_empty() || start < end {
            let index = receipts.len() as u64;
            let value = index * count + thread;
            let (offset, now) = (append(index, job.values.get(value))?, Instant::now());
            receipts.push(Receipt { offset, value, latency: now - start });
            start = now;
        }
        Ok(receipts)
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|thread| scope.spawn(move || produce(thread))).collect();
        let receipts = threads.into_iter().map(|thread| thread.join().map_err(|_| "a producer panicked")?);
        Ok(Work::durable(receipts.collect::<Result<_>>()?))
    })
}

/// An open log. Appends and recovery use a new one per round. Reads keep one for all rounds.
pub(crate) trait Candidate {
    /// Runs the workload for at least `job.time`. Only this call is timed.
    fn run(&mut self, job: &Job) -> Result<Work>;

    /// Waits for background work that would slow down the next candidate.
    fn settle(&self) -> Result<()> {
        Ok(())
    }

    /// Closes the log and passes every stored record to `visit`, in each partition's order.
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
    /// The number of partitions that received the values in turn, as another alternative to `threads`.
    pub(crate) stripes: Option<u64>,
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
    /// The distance between two values in `noise`.
    stride: usize,
}

impl Values {
    const PERIOD: usize = 1 << 16;

    pub(crate) fn new(len: usize) -> Values {
        Values { noise: Random::new(1).noise(Self::PERIOD + len).into(), len, stride: 1 }
    }

    /// Returns text with random numbers. The values of a batch do not overlap, so it compresses like real records.
    pub(crate) fn text(len: usize) -> Values {
        let mut random = Random::new(1);
        let event = || {
            format!(
                r#"{{"user":{},"cents":{},"state":"paid"}},"#,
                random.below(1 << 40),
                random.below(100_000)
            )
        };
        let text = std::iter::repeat_with(event).flat_map(String::into_bytes);
        Values { noise: text.take(Self::PERIOD + len).collect(), len, stride: len }
    }

    #[inline]
    pub(crate) fn get(&self, number: u64) -> &[u8] {
        &self.noise[number as usize * self.stride % Self::PERIOD..][..self.len]
    }
}

/// The inputs of a row, and the loops that its candidates share.
#[derive(Clone)]
pub(crate) struct Job {
    /// The data directory. It is empty for each writer, except in [`Workload::Spread`], and shared by all readers.
    pub(crate) dir: PathBuf,
    pub(crate) workload: Workload,
    pub(crate) backend: Option<String>,
    /// Whether a store may use its journal.
    pub(crate) journal: bool,
    /// The batch size of a store that compresses with LZ4.
    pub(crate) lz4_batch_bytes: Option<usize>,
    /// The limit on the partitions of [`Workload::Spread`].
    pub(crate) partitions_max: u32,
    pub(crate) time: Duration,
    pub(crate) values: Values,
    /// The number of records in the log of a reading workload.
    pub(crate) stored: u64,
}

impl Job {
    fn builder(&self) -> StoreBuilder {
        let builder = store::builder(self.backend.as_deref());
        if self.journal { builder } else { builder.journal_size(0) }
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored * self.values.len as u64
    }

    /// Splits the numbers of the stored records into ranges of at most `len`.
    fn batches(&self, len: u64) -> impl Iterator<Item = Range<u64>> {
        (0..self.stored.div_ceil(len)).map(move |batch| batch * len..self.stored.min((batch + 1) * len))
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

    /// Repeats and times `step`, which deals `records` values to the partitions and waits until all are durable.
    fn fan_out(
        &self,
        records: u64,
        partitions: u64,
        mut step: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<Work> {
        let mut latencies = Vec::new();
        let work = self.repeat(records, |numbers| {
            let start = Instant::now();
            step(numbers).map(|()| latencies.push(start.elapsed()))
        })?;
        Ok(Work { stripes: Some(partitions), latencies, ..work })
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
