//! The writes that reach the device for a store that is nearly idle.
//!
//! The row adds one durable 256-byte record to each of 1 or 20 topics every 3 s. SQLite has a table for each topic. After 3 periods of
//! warm-up, it counts the device's written bytes and flushes for 51 periods, or three checkpoint cycles of the store. The file system is
//! synced before each count. The window is too short for SQLite's WAL to be reused with one table.
//!
//! The counts are those of the whole device, so `--dir` must be a file system of its own, such as a journalled ext4 on a loop device.

use std::time::{Duration, Instant};

use crate::apps::sqlite::Sqlite;
use crate::apps::storage::{Kseg, Storage};
use crate::candidates::{Values, store};
use crate::error::expect;
use crate::measure::{scratch, sync_and_count};
use crate::report::{cell, median_cell, summary};
use crate::rounds::paired;
use crate::{Args, Result, summary};

const PERIOD: Duration = Duration::from_secs(3);
const WARM_UP_TICKS: u32 = 3;
/// Three of the store's cycles of checkpoints.
const TICKS: u32 = 51;

/// The work of the device for one tick.
struct Sample {
    kib: f64,
    flushes: f64,
}

pub(crate) fn run(args: &Args, rounds: usize) -> Result<String> {
    let mut lines = Vec::new();
    for topics in [1, 20] {
        let turn = |index, _| match index {
            0 => measure(args, &Kseg(store::builder(args.backend.as_deref())), topics),
            _ => measure(args, &Sqlite, topics),
        };
        let samples = paired(2, 0, |done| done < rounds, turn)?;

        let of = |side: usize| samples[side].iter().flatten();
        let both =
            |figure: fn(&Sample) -> f64| [0, 1].map(|side| median_cell(of(side).map(figure))).join(" / ");
        let ratio = summary(of(0).zip(of(1)).map(|(own, other)| own.kib / other.kib));
        lines.push(vec![topics.to_string(), both(|one| one.kib), cell(ratio), both(|one| one.flushes)]);
    }

    Ok(summary::table(
        "The device's work for one durable 256-byte record in each topic every 3 s. Each cell shows the store and then SQLite, so \
         a lower ratio is better. The header of `light.rs` has the method.",
        &["Topics", "KiB written", "Ratio", "Flushes"],
        lines.into_iter(),
    ))
}

/// Returns `None` if the file system has no block device.
fn measure(args: &Args, storage: &impl Storage, topics: u64) -> Result<Option<Sample>> {
    let scratch = scratch(args)?;
    let dir = scratch.path();
    let values = Values::new(256);
    let period = if args.tiny { Duration::ZERO } else { PERIOD };
    storage.visit(dir, topics, values.get(0))?;

    let mut add_to_all = storage.writer(dir, topics)?;
    let mut run = |ticks| {
        let start = Instant::now();
        for tick in 1..=ticks {
            add_to_all(values.get(tick.into()))?;
            std::thread::sleep((tick * period).saturating_sub(start.elapsed()));
        }
        sync_and_count(dir)
    };
    let before = run(WARM_UP_TICKS)?;
    let after = run(TICKS)?;
    drop(add_to_all);

    expect(
        "the number of values",
        topics * u64::from(1 + WARM_UP_TICKS + TICKS),
        storage.count(dir, topics)?,
    )?;
    Ok(before.zip(after).map(|(before, after)| Sample {
        kib: (after.bytes - before.bytes) as f64 / 1024.0 / f64::from(TICKS),
        flushes: (after.flushes - before.flushes) as f64 / f64::from(TICKS),
    }))
}
