//! The time from opening a log whose process was killed until every partition has returned its last record.
//!
//! Writers and restarts run in child processes. A restart consumes the crashed state, so each round appends and kills again.
//!
//! Each log is filled with durable commits of 1,000 records of 1 KiB. In each round, a process appends 70 to 220 more commits.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use kseg_store::{Durability, Record, TopicConfig};

use crate::candidates::{Values, store};
use crate::error::expect;
use crate::idle::run_child;
use crate::measure::scratch;
use crate::report::{cell, summary};
use crate::rounds::paired;
use crate::{Args, Result, summary};

/// The environment variable that marks a child process. It holds a [`Task`].
pub(crate) const CHILD: &str = "KSEG_BENCH_LOGS_RESTART";
/// The records of 1 KiB in one durable commit, which is about 1 MiB.
pub(crate) const COMMIT_RECORDS: u64 = 1000;
/// The commits that each round adds, so that the kills fall at different distances from a checkpoint.
const GROWTH: [u64; 6] = [70, 190, 130, 100, 220, 160];
const STREAM_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, serde::Serialize, serde::Deserialize)]
enum Log {
    Store,
    /// A store with a `Buffered` topic that is written at full speed.
    Stream,
    RaftEngine,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Task {
    log: Log,
    dir: PathBuf,
    partitions: u64,
    /// The commits that the log has, and the number to append. With none to append, the task is a restart.
    commits: (u64, u64),
}

pub(crate) fn run(args: &Args, rounds: usize) -> Result<String> {
    let mut rows = vec![
        ("2,000 MiB, 50 partitions", Log::Store, 50, 2000_u64),
        ("20,000 MiB, 50 partitions", Log::Store, 50, 20_000),
        ("2,000 MiB, 1 partition", Log::Store, 1, 2000),
        ("A buffered stream at full speed", Log::Stream, 1, 0),
    ];
    rows.extend(cfg!(feature = "peers").then_some((
        "raft-engine: 2,000 MiB, 50 groups",
        Log::RaftEngine,
        50,
        2000,
    )));
    let scratch = scratch(args)?;
    let scale = |commits: u64| if args.tiny { commits.div_ceil(1000) } else { commits };
    let child = |index: usize, commits| {
        let ((_, log, partitions, _), dir) = (rows[index], scratch.path().join(index.to_string()));
        run_child(CHILD, serde_json::to_string(&Task { log, dir, partitions, commits })?.as_ref())
    };
    // The size in the row's name is reached halfway through six rounds.
    let mut commits: Vec<_> =
        rows.iter().map(|row| scale(row.3.saturating_sub(GROWTH.iter().sum::<u64>() / 2))).collect();
    (0..rows.len())
        .filter(|&index| commits[index] > 0)
        .try_for_each(|index| child(index, (0, commits[index])).map(drop))?;
    let turn = |index: usize, round: usize| -> Result<f64> {
        let more = scale(GROWTH[round % GROWTH.len()]);
        if rows[index].1 == Log::Stream {
            let _ = std::fs::remove_dir_all(scratch.path().join(index.to_string()));
        }
        child(index, (commits[index], more))?;
        commits[index] += more;
        Ok(child(index, (commits[index], 0))?.parse()?)
    };
    let results = paired(rows.len(), 0, |done| done < rounds, turn)?;
    let lines = rows.iter().zip(&results).enumerate().map(|(index, (row, seconds))| {
        let ratio = summary(results[0].iter().zip(seconds).map(|(first, own)| first / own));
        vec![row.0.to_owned(), cell(summary(seconds.iter().copied())), cell(ratio.filter(|_| index > 0))]
    });
    Ok(summary::table(
        "The time from `open` until each partition has returned its last 1 KiB record, after the writing process exited \
         without closing. A ratio above 1 means that the row restarts faster than the first.",
        &["Data", "Seconds", "Ratio"],
        lines,
    ))
}

/// Appends and exits without closing, or restarts and prints the seconds.
pub(crate) fn child(args: &Args, task: &str) -> Result<()> {
    let Task { log, dir, partitions, commits: (first, more) } = serde_json::from_str(task)?;
    let (values, start) = (Values::new(1024), Instant::now());
    #[cfg(feature = "peers")]
    if log == Log::RaftEngine {
        return crate::candidates::peers::restart(&dir, partitions, first..first + more, &values, || {
            finish(start)
        });
    }
    let store = store::builder(args.backend.as_deref()).open(dir)?;
    let durability = if log == Log::Stream { Durability::Buffered } else { Durability::Sync };
    let config = TopicConfig::new().partitions(partitions as u32).durability(durability);
    let all = store.topic_with(store::TOPIC, config)?.partitions();
    let append = |number: u64| all[(number % partitions) as usize].append(Record::new(values.get(number)));
    if more == 0 {
        for (index, partition) in (0..).zip(&all) {
            let last = partition.end_offset().checked_sub(1).ok_or("a partition is empty")?;
            let is_right = partition
                .get_with(last, |found| found.value() == Some(values.get(last * partitions + index)))?;
            expect("the number of correct last records", 1, u64::from(is_right == Some(true)))?;
            if log == Log::Store {
                expect(
                    "the number of records in a partition",
                    first * COMMIT_RECORDS / partitions,
                    last + 1,
                )?;
            }
        }
    } else if log == Log::Stream {
        let time = if args.tiny { STREAM_TIME / 100 } else { STREAM_TIME.mul_f64(1.0 + more as f64 / 500.0) };
        append(0)?.wait()?;
        (1..)
            .take_while(|number| number % 256 > 0 || start.elapsed() < time)
            .try_for_each(|number| append(number).map(drop))?;
    } else {
        for commit in first..first + more {
            let acks: Vec<_> =
                (commit * COMMIT_RECORDS..).take(COMMIT_RECORDS as usize).map(append).collect();
            acks.into_iter().try_for_each(|ack| ack?.wait().map(drop))?;
        }
    }
    finish(start)
}

/// Prints the seconds since `start`, and exits without running destructors.
fn finish(start: Instant) -> Result<()> {
    use std::io::Write;
    write!(std::io::stdout(), "{}", start.elapsed().as_secs_f64())?;
    std::io::stdout().flush()?;
    std::process::exit(0)
}
