//! Whole applications on a store, compared with a SQLite table and a channel. See `docs/benchmark-method.md`.
//!
//! Each turn runs in a child process and in a new directory, so that its memory and threads are its own.
//!
//! A slice lasts 2 s unless its work is fixed. The jobs and the number of stored values are checked. These rows are not published:
//!
//! | Rows | Work | Reference |
//! |---|---|---|
//! | `backlog` | The work of `queue`, with 100,000 jobs waiting | A SQLite table |
//! | `process` | A `Consumer` copies a backlog to another topic, and commits each batch with its position | The same in one transaction |
//! | `await` | One tokio task awaits each append | A thread that waits for each append |
//! | `subscribers`, `buffered`, `topic` | tokio tasks follow a topic that gets records every 2 ms | The same with a broadcast channel |

mod delivery;
#[cfg(feature = "peers")]
pub(crate) mod sqlite;
pub(crate) mod storage;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::idle::{run_child, status_field};
use crate::measure::{cpu_seconds, scratch};
use crate::report::{cell, median_cell, summary};
use crate::rounds::paired;
use crate::{Args, Result, summary};

/// The environment variable that marks a child process. It holds a [`Task`].
pub(crate) const CHILD: &str = "KSEG_BENCH_LOGS_APP";
pub(crate) const ROUNDS: u16 = 6;
const TIME: Duration = Duration::from_secs(2);
const VALUE_LEN: usize = 256;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum App {
    /// One thread adds `jobs` jobs, reads as many and deletes them, while `waiting` jobs stay in the queue.
    Queue { jobs: u64, waiting: u64 },
    /// Each thread adds one job at a time, and one more thread reads and deletes them.
    Producers(u64),
    /// Copies a backlog of `records` to another topic exactly once, with a commit for each `batch` of them.
    Process { records: u64, batch: u64 },
    /// Creates topics with one record each, and closes the store.
    Tenants(u64),
    /// Opens a store with this many topics, appends one record and closes it.
    Script(u64),
    /// Works like `Script`, with one topic that has this many partitions.
    WideScript(u64),
    /// Tasks follow a topic that gets `records` records every 2 ms.
    Delivery { subscribers: u64, partitions: u64, records: u64, is_durable: bool },
    /// One task awaits each append.
    Await,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Side {
    Store,
    Reference,
}

pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    app: App,
}

#[derive(Serialize, Deserialize)]
struct Task {
    app: App,
    side: Side,
    dir: PathBuf,
    time: Duration,
}

/// The result of one turn.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Sample {
    /// Operations per second, or the median delay in microseconds.
    figure: f64,
    /// The CPU time per operation or delivery.
    cpu_us: f64,
    peak_mib: f64,
}

#[rustfmt::skip]
pub(crate) fn rows() -> Vec<Row> {
    use App::*;
    let row = |name, about, app| Row { name, about, app };
    let follow = |subscribers, is_durable| Delivery { subscribers, partitions: 1, records: 1, is_durable };
    let topic = Delivery { subscribers: 1, partitions: 500, records: 100, is_durable: true };
    let mut rows = vec![
        row("app-queue-1",           "Queue, 1 job at a time",                     Queue { jobs: 1, waiting: 0 }),
        row("app-queue-100",         "Queue, 100 jobs at a time",                  Queue { jobs: 100, waiting: 0 }),
        row("app-backlog-1",         "1 job at a time, behind 100,000",            Queue { jobs: 1, waiting: 100_000 }),
        row("app-backlog-100",       "100 jobs at a time, behind 100,000",         Queue { jobs: 100, waiting: 100_000 }),
        row("app-backlog-large",     "100 jobs at a time, behind 1,000,000",       Queue { jobs: 100, waiting: 1_000_000 }),
        row("app-producers",         "Queue with 64 producers and a consumer",     Producers(64)),
        row("app-process-100",       "Process a backlog once, 100 per commit",     Process { records: 200_000, batch: 100 }),
        row("app-process-1000",      "The same with 1,000 per commit",             Process { records: 500_000, batch: 1000 }),
        row("app-tenants-500",       "Create 500 topics with a record, and close", Tenants(500)),
        row("app-tenants-5000",      "The same with 5,000 topics",                 Tenants(5000)),
        row("app-script-1",          "Open, append and close, with 1 topic",       Script(1)),
        row("app-script-60",         "The same with 60 topics",                    Script(60)),
        row("app-script-500",        "The same with 500 topics",                   Script(500)),
        row("app-script-5000",       "The same with 5,000 topics",                 Script(5000)),
        row("app-script-wide",       "The same with one topic of 500 partitions",  WideScript(500)),
        row("app-await",             "One task awaits each append (reference: a thread)", Await),
        row("app-subscribers-100",   "100 subscribers",                            follow(100, true)),
        row("app-subscribers-1000",  "1,000 subscribers",                          follow(1000, true)),
        row("app-subscribers-10000", "10,000 subscribers",                         follow(10_000, true)),
        row("app-buffered-1000",     "1,000 subscribers of a `Buffered` topic",    follow(1000, false)),
        row("app-topic-500",         "One stream over 500 partitions",             topic),
    ];
    rows.retain(|row| cfg!(feature = "peers") || matches!(row.app, Await | Delivery { .. }));
    rows
}

impl App {
    /// Returns the same work with little data.
    fn tiny(self) -> App {
        let few = |count: u64| count.min(10);
        match self {
            App::Queue { jobs, waiting } => App::Queue { jobs, waiting: waiting.min(1000) },
            App::Producers(threads) => App::Producers(few(threads)),
            App::Process { batch, .. } => App::Process { records: 2000, batch },
            App::Tenants(topics) => App::Tenants(few(topics)),
            App::Script(topics) => App::Script(few(topics)),
            App::WideScript(partitions) => App::WideScript(few(partitions)),
            App::Delivery { subscribers, partitions, records, is_durable } => App::Delivery {
                subscribers: few(subscribers),
                partitions: few(partitions),
                records,
                is_durable,
            },
            App::Await => App::Await,
        }
    }
}

/// Measures `rows` and returns their tables.
pub(crate) fn run(args: &Args, rows: &[Row]) -> Result<String> {
    let rounds = usize::from(args.rounds.unwrap_or(ROUNDS));
    let mut rates = Vec::new();
    let mut delays = Vec::new();

    // Removing files between turns would slow the next one, because ext4 then searches longer for a free inode.
    let scratch = scratch(args)?;
    let mut turns = 0;
    for row in rows {
        let app = if args.tiny { row.app.tiny() } else { row.app };
        let turn = |index: usize, _| -> Result<Sample> {
            turns += 1;
            let side = [Side::Store, Side::Reference][index];
            let dir = scratch.path().join(turns.to_string());
            let task = Task { app, side, dir, time: args.seconds.unwrap_or(TIME) };

            rustix::fs::sync();
            Ok(serde_json::from_str(&run_child(CHILD, serde_json::to_string(&task)?.as_ref())?)?)
        };

        let samples = paired(2, 0, |done| done < rounds, turn)?;
        let table = if matches!(app, App::Delivery { .. }) { &mut delays } else { &mut rates };
        table.push(line(row, &samples[0], &samples[1]));
    }

    let rates = summary::table(
        "Rates are durable jobs, topics or runs per second, so a ratio above 1 means that the store is faster. The last two \
         columns show the store and then the reference. See the [method](benchmark-method.md#applications).",
        &["Application", "Store", "SQLite", "Ratio", "CPU us each", "Peak MiB"],
        rates.into_iter(),
    );
    let delays = summary::table(
        "The median time in microseconds from when a record is due until a subscriber has it, so a lower ratio is better. \
         The reference appends to the store too, and then sends the record through a tokio broadcast channel.",
        &["Application", "Store", "Channel", "Ratio", "CPU us each", "Peak MiB"],
        delays.into_iter(),
    );
    Ok(rates + &delays)
}

fn line(row: &Row, store: &[Sample], reference: &[Sample]) -> Vec<String> {
    let medians = |figure: fn(&Sample) -> f64| {
        [store, reference].map(|samples| median_cell(samples.iter().map(figure)))
    };
    let [own, other] = medians(|sample| sample.figure);
    let ratio = summary(store.iter().zip(reference).map(|(own, other)| own.figure / other.figure));

    let cpu = medians(|sample| sample.cpu_us).join(" / ");
    let memory = medians(|sample| sample.peak_mib).join(" / ");
    vec![row.about.to_owned(), own, other, cell(ratio), cpu, memory]
}

/// Runs one turn, and returns its [`Sample`].
pub(crate) fn child(args: &Args, task: &str) -> Result<String> {
    let task: Task = serde_json::from_str(task)?;
    let builder = crate::candidates::store::builder(args.backend.as_deref());

    let sample = match (task.app, task.side) {
        (App::Delivery { subscribers, partitions, records, is_durable }, _) => {
            let load = delivery::Load { subscribers, partitions, records, is_durable };
            delivery::follow(builder, &task, load)?
        }
        (App::Await, _) => delivery::await_each(builder, &task)?,
        (_, Side::Store) => storage::measure(&storage::Kseg(builder), &task)?,
        #[cfg(feature = "peers")]
        (_, Side::Reference) => storage::measure(&sqlite::Sqlite, &task)?,
        #[cfg(not(feature = "peers"))]
        (_, Side::Reference) => return Err("SQLite needs the feature `peers`".into()),
    };
    Ok(serde_json::to_string(&sample)?)
}

/// Times `work`, which returns its number of operations.
fn timed(work: impl FnOnce() -> Result<u64>) -> Result<Sample> {
    let started = Instant::now();
    let cpu_before = cpu_seconds();
    let count = work()? as f64;

    let figure = count / started.elapsed().as_secs_f64();
    let cpu_us = (cpu_seconds() - cpu_before) / count * 1e6;
    Ok(Sample { figure, cpu_us, peak_mib: status_field("VmHWM:")? / 1024.0 })
}

/// Calls `step` with 0, 1 and so on for `time`, and returns the number of calls.
fn repeat(time: Duration, mut step: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    let started = Instant::now();
    let mut count = 0;
    while count == 0 || started.elapsed() < time {
        step(count)?;
        count += 1;
    }
    Ok(count)
}
