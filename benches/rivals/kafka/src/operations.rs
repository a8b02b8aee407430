//! kseg's side of each operation. `Operations.java` in `xtask/kafka` does the same steps on Kafka's classes.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_cleaner::{Cleaner, CleanerOptions, Unhindered};
use kseg_log::append::{AppendInfo, Origin};
use kseg_log::directory::{LoadOptions, TopicPartition};
use kseg_log::read::TimestampQuery;
use kseg_log::record::{Bytes, BytesMut, LeaderEpoch, Timestamp};
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, Offset};
use rustix::time::{ClockId, clock_gettime};

use crate::Result;
use crate::rows::{Operation, Sizes};

const EPOCH: LeaderEpoch = LeaderEpoch::new(0);
const FETCH_BYTES: usize = 1 << 20;
/// The distance between the offsets of two lookups. It is a prime, so they spread over the whole log.
const STRIDE: i64 = 7919;
/// The number of records that a truncation removes.
const TRUNCATED: i64 = 1400;
/// The number of consecutive records in an input that have the same timestamp.
const RECORDS_PER_MS: i64 = 4;

/// The measured part of one pass.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pass {
    pub(crate) time: Duration,
    /// The CPU time of the whole process.
    pub(crate) cpu_time: Duration,
    /// A number that depends on the work, and must be the same on both sides.
    pub(crate) result: u64,
}

pub(crate) struct Job<'a> {
    pub(crate) backend: &'a str,
    pub(crate) dir: &'a Path,
    pub(crate) input: &'a [u8],
    pub(crate) sizes: Sizes,
}

fn measure(work: impl FnOnce() -> Result<i64>) -> Result<Pass> {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let cpu_before = cpu_time()?;
    let started = Instant::now();

    let result = work()?;
    let time = started.elapsed();
    Ok(Pass { time, cpu_time: cpu_time()? - cpu_before, result: result.try_into()? })
}

/// Splits an input into its batches.
fn batches(mut input: &[u8]) -> Vec<&[u8]> {
    let mut batches = Vec::new();
    while let Some(length) = input.get(8..).and_then(<[u8]>::first_chunk) {
        let (batch, rest) = input.split_at(12 + u32::from_be_bytes(*length) as usize);
        batches.push(batch);
        input = rest;
    }
    batches
}

/// Appends a copy of a batch, as a broker gets it from a producer or a transaction coordinator.
fn produce(log: &Log, batch: &[u8]) -> Result<AppendInfo> {
    let is_marker = batch[22] & 0x20 != 0;
    let origin = if is_marker { Origin::Coordinator } else { Origin::Client };

    let mut request = BytesMut::from(batch);
    request[..8].fill(0);
    Ok(log.append_as_leader(request, EPOCH, origin)?)
}

fn produce_all(log: &Log, batches: &[&[u8]]) -> Result<i64> {
    for batch in batches {
        produce(log, batch)?;
    }
    Ok(log.log_end_offset().get())
}

fn commit(log: &Log) {
    log.advance_high_watermark(log.log_end_offset());
}

fn fetch(log: &Log, offset: Offset, isolation: Isolation) -> Result<i64> {
    Ok(log.read(offset, FETCH_BYTES, isolation, true)?.len().try_into()?)
}

/// Returns the sum of the first offsets of the aborted transactions that a committed fetch lists.
fn fetch_aborted(log: &Log, offset: Offset) -> Result<i64> {
    let fetch = log.read(offset, FETCH_BYTES, Isolation::Committed, true)?;
    Ok(fetch.aborted.iter().flatten().map(|aborted| aborted.first_offset.get()).sum())
}

fn sum_of_ends(logs: &[Arc<Log>]) -> i64 {
    logs.iter().map(|log| log.log_end_offset().get()).sum()
}

fn follow(log: &Log, input: &[u8], batches: &[&[u8]]) -> Result<i64> {
    let (mut start, mut end) = (0, 0);
    for batch in batches {
        if end + batch.len() - start > FETCH_BYTES {
            log.append_as_follower(Bytes::copy_from_slice(&input[start..end]), EPOCH)?;
            start = end;
        }
        end += batch.len();
    }

    log.append_as_follower(Bytes::copy_from_slice(&input[start..end]), EPOCH)?;
    Ok(log.log_end_offset().get())
}

impl Job<'_> {
    pub(crate) fn run(&self, operation: Operation) -> Result<Pass> {
        match operation {
            Operation::Produce | Operation::Recompress | Operation::Tail | Operation::Follow => {
                self.append(operation)
            }
            Operation::Fetch | Operation::FetchCommitted | Operation::SearchTime => self.look_up(operation),
            Operation::Compact | Operation::Truncate => self.shorten(operation),
            Operation::Create | Operation::Spread => self.create(operation),
            Operation::Stop | Operation::Start | Operation::StartKilled => self.restart(operation),
            Operation::Recover | Operation::RecoverCold => Ok(self.start()?.1),
        }
    }

    fn open(&self) -> Result<LogDir> {
        Ok(LogDir::open_replica(self.dir, LogDirOptions::new(kseg_io_backends::open(self.backend)?))?)
    }

    /// Opens the directory and loads all partitions. The result is the sum of their end offsets.
    fn start(&self) -> Result<(LogDir, Pass)> {
        let mut opened = None;
        let mut pass = measure(|| {
            opened.insert(self.open()?).load_all(LoadOptions::default())?;
            Ok(0)
        })?;

        let dir = opened.expect("the directory was opened");
        for partition in dir.partitions()? {
            let log = dir.get(&partition)?.ok_or("a partition is missing")?;
            pass.result += u64::try_from(log.log_end_offset().get())?;
        }
        Ok((dir, pass))
    }

    fn one_log(&self, operation: Operation) -> Result<(LogDir, Arc<Log>)> {
        let policy = if operation == Operation::Compact { "compact" } else { "delete" };
        let codec = if operation == Operation::Recompress { "zstd" } else { "producer" };
        let config = LogConfig::from_pairs([("cleanup.policy", policy), ("compression.type", codec)])?;

        let dir = self.open()?;
        let log = dir.get_or_create(&TopicPartition::new("t", 0), Some(config))?;
        Ok((dir, log))
    }

    fn filled_log(&self, operation: Operation) -> Result<(LogDir, Arc<Log>)> {
        let (dir, log) = self.one_log(operation)?;
        produce_all(&log, &batches(self.input))?;
        commit(&log);
        log.flush(false)?;
        Ok((dir, log))
    }

    fn append(&self, operation: Operation) -> Result<Pass> {
        let (_dir, log) = self.one_log(operation)?;
        let batches = batches(self.input);
        let produce_and_fetch = |batch: &&[u8]| {
            let first = produce(&log, batch)?.first_offset.ok_or("nothing was appended")?;
            commit(&log);
            fetch(&log, first, Isolation::HighWatermark)
        };

        measure(|| match operation {
            Operation::Tail => batches.iter().map(produce_and_fetch).sum(),
            Operation::Follow => follow(&log, self.input, &batches),
            _ => produce_all(&log, &batches),
        })
    }

    fn look_up(&self, operation: Operation) -> Result<Pass> {
        let (_dir, log) = self.filled_log(operation)?;
        let end = log.log_end_offset().get();
        let first_ms = i64::from_be_bytes(self.input[27..35].try_into()?);

        let look_up = |offset: i64| match operation {
            Operation::Fetch => fetch(&log, Offset::new(offset), Isolation::HighWatermark),
            Operation::FetchCommitted => fetch_aborted(&log, Offset::new(offset)),
            _ => {
                let query = TimestampQuery::At(Timestamp::new(first_ms + offset / RECORDS_PER_MS));
                Ok(log.offset_for_timestamp(query)?.ok_or("no record has the timestamp")?.offset.get())
            }
        };
        let offsets = (0..).map(|number| number * STRIDE % end).take(self.sizes.repeats(operation));
        measure(|| offsets.map(look_up).sum())
    }

    fn shorten(&self, operation: Operation) -> Result<Pass> {
        let (_dir, log) = self.filled_log(operation)?;
        if operation == Operation::Truncate {
            return measure(|| {
                for _ in 0..self.sizes.repeats(operation) {
                    log.truncate_to(Offset::new(log.log_end_offset().get() - TRUNCATED))?;
                }
                Ok(log.log_end_offset().get())
            });
        }

        log.roll(None)?;
        log.flush(false)?;
        let mut options = CleanerOptions::default();
        options.map_bytes = 16 << 20;
        let mut cleaner = Cleaner::new(options)?;
        measure(|| Ok(cleaner.compact(&log, None, &Unhindered)?.stats.records_written.try_into()?))
    }

    /// Creates the partitions, each with its first batch.
    fn create_logs(&self, dir: &LogDir, first: &[u8]) -> Result<(Vec<Arc<Log>>, Pass)> {
        let mut logs = Vec::new();
        let pass = measure(|| {
            for index in 0..self.sizes.partitions {
                let log = dir.get_or_create(&TopicPartition::new("t", index), None)?;
                produce(&log, first)?;
                logs.push(log);
            }
            Ok(sum_of_ends(&logs))
        })?;
        Ok((logs, pass))
    }

    fn create(&self, operation: Operation) -> Result<Pass> {
        let dir = self.open()?;
        let batches = batches(self.input);
        let (logs, created) = self.create_logs(&dir, batches[0])?;
        if operation == Operation::Create {
            return Ok(created);
        }

        let produce_to = |logs: &[Arc<Log>]| -> Result<()> {
            for batch in &batches[1..=self.sizes.repeats(operation)] {
                logs.iter().try_for_each(|log| produce(log, batch).map(drop))?;
            }
            Ok(())
        };
        measure(|| {
            let (first, second) = logs.split_at(logs.len() / 2);
            std::thread::scope(|scope| {
                let other = scope.spawn(|| produce_to(second));
                produce_to(first)?;
                other.join().expect("an append does not panic")
            })?;
            Ok(sum_of_ends(&logs))
        })
    }

    /// Gives each partition two synced segments and an active one, and then stops or kills the directory.
    fn restart(&self, operation: Operation) -> Result<Pass> {
        let dir = self.open()?;
        let batches = batches(self.input);
        let (logs, _) = self.create_logs(&dir, batches[0])?;
        for log in &logs {
            for sealed in [&batches[1..2], &batches[2..4]] {
                produce_all(log, sealed)?;
                log.roll(None)?;
                log.flush(false)?;
            }
            produce_all(log, &batches[4..6])?;
            commit(log);
        }

        if operation == Operation::StartKilled {
            dir.checkpoint()?;
            logs.iter().for_each(|log| log.abandon());
        } else {
            let stopped = measure(|| Ok(dir.shutdown().map(|_| sum_of_ends(&logs))?))?;
            if operation == Operation::Stop {
                return Ok(stopped);
            }
        }
        drop((logs, dir));

        let (dir, started) = self.start()?;
        assert_eq!(dir.was_clean(), operation == Operation::Start, "the wrong kind of start was measured");
        Ok(started)
    }
}
