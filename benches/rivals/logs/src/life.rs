//! What a file for each partition buys: the time to read one partition from a cold cache, and the memory of an open log.
//!
//! Each log is written once. Each round opens it in a new process, and reads another partition.

use std::path::{Path, PathBuf};
use std::time::Instant;

use kseg_store::{Record, Topic, TopicConfig};

use crate::candidates::{Values, peers, store};
use crate::error::expect;
use crate::idle::{run_child, status_field};
use crate::measure::scratch;
use crate::power_loss::evict;
use crate::report::{cell, median_cell, summary};
use crate::rounds::paired;
use crate::{Args, Result, summary};

/// The environment variable that marks a child process. It holds a [`Task`].
pub(crate) const CHILD: &str = "KSEG_BENCH_LOGS_LIFE";
pub(crate) const PARTITIONS: u64 = 50;
/// The records of each partition in one durable commit.
pub(crate) const COMMIT_RECORDS: u64 = 10;

/// An open log. Offset `n` of partition `p` has the value `n * PARTITIONS + p`.
pub(crate) trait Partitioned {
    /// Durably appends [`COMMIT_RECORDS`] records to each partition, from the offset `first`.
    fn commit(&mut self, first: u64, values: &Values) -> Result<()>;

    fn read(&self, partition: u64, visit: impl FnMut(u64, &[u8])) -> Result<()>;
}

#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
enum Log {
    Store,
    RaftEngine { batch_per_group: bool },
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Task {
    log: Log,
    dir: PathBuf,
    records: u64,
    /// The partition to read, or `None` to write the log.
    partition: Option<u64>,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Sample {
    seconds: f64,
    peak_mib: f64,
}

pub(crate) fn run(args: &Args, rounds: usize) -> Result<String> {
    let logs = [
        ("Store", Log::Store),
        ("raft-engine, a batch per group", Log::RaftEngine { batch_per_group: true }),
        ("raft-engine, a batch per commit", Log::RaftEngine { batch_per_group: false }),
    ];

    let mut lines = Vec::new();
    for (millions, logs) in [(4, &logs[..]), (40, &logs[..2])] {
        let scratch = scratch(args)?;
        let records = millions * if args.tiny { 500 } else { 1_000_000 };
        let child = |index: usize, partition| -> Result<Sample> {
            let task =
                Task { log: logs[index].1, dir: scratch.path().join(index.to_string()), records, partition };
            Ok(serde_json::from_str(&run_child(CHILD, serde_json::to_string(&task)?.as_ref())?)?)
        };

        let writes = (0..logs.len()).map(|index| child(index, None)).collect::<Result<Vec<_>>>()?;
        let reads = paired(
            logs.len(),
            0,
            |done| done < rounds,
            |index, round| child(index, Some(round as u64 % PARTITIONS)),
        )?;
        for (index, own) in reads.iter().enumerate() {
            let ratio = summary(own.iter().zip(&reads[0]).map(|(own, store)| own.seconds / store.seconds));
            lines.push(vec![
                format!("{millions} million"),
                logs[index].0.to_owned(),
                median_cell(own.iter().map(|read| read.seconds * 1e3)),
                cell(ratio.filter(|_| index > 0)),
                median_cell(own.iter().map(|read| read.peak_mib)),
                format!("{:.0}", writes[index].peak_mib),
                format!("{:.0}", records as f64 / writes[index].seconds / 1e3),
            ]);
        }
    }

    Ok(summary::table(
        "The time to read one of 50 partitions of 256-byte records from a cold cache, and the peak memory. A ratio above 1 means \
         that the store is faster. The last two columns are measured once. See the [method](benchmark-method.md#cold-partitions).",
        &["Records", "Log", "Read ms", "Ratio", "Reader MiB", "Writer MiB", "Written, k/s"],
        lines.into_iter(),
    ))
}

/// Runs one turn, and returns its [`Sample`].
pub(crate) fn child(args: &Args, task: &str) -> Result<String> {
    let task: Task = serde_json::from_str(task)?;
    let seconds = match task.log {
        Log::Store => time(open_topic(args, &task.dir)?, &task)?,
        Log::RaftEngine { batch_per_group } => time(peers::Groups::open(&task.dir, batch_per_group)?, &task)?,
    };
    Ok(serde_json::to_string(&Sample { seconds, peak_mib: status_field("VmHWM:")? / 1024.0 })?)
}

fn time(mut log: impl Partitioned, task: &Task) -> Result<f64> {
    let values = Values::new(256);
    let each = task.records / PARTITIONS;
    evict(&task.dir)?;

    let start = Instant::now();
    if let Some(partition) = task.partition {
        let mut correct = 0;
        log.read(partition, |offset, value| {
            correct += u64::from(value == values.get(offset * PARTITIONS + partition))
        })?;
        expect("the number of correct records", each, correct)?;
    } else {
        (0..each).step_by(COMMIT_RECORDS as usize).try_for_each(|first| log.commit(first, &values))?;
    }
    Ok(start.elapsed().as_secs_f64())
}

fn open_topic(args: &Args, dir: &Path) -> Result<Topic> {
    let store = store::builder(args.backend.as_deref()).open(dir)?;
    Ok(store.topic_with(store::TOPIC, TopicConfig::new().partitions(PARTITIONS as u32))?)
}

impl Partitioned for Topic {
    fn commit(&mut self, first: u64, values: &Values) -> Result<()> {
        let mut acks = Vec::new();
        for (index, partition) in (0..).zip(self.partitions()) {
            for offset in first..first + COMMIT_RECORDS {
                acks.push(partition.append(Record::new(values.get(offset * PARTITIONS + index)))?);
            }
        }
        Ok(acks.into_iter().try_for_each(|ack| ack.wait().map(drop))?)
    }

    fn read(&self, partition: u64, visit: impl FnMut(u64, &[u8])) -> Result<()> {
        store::read(&self.partition(partition as u32)?, visit)
    }
}
