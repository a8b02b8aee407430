//! Writes the data directory of a replica that `src/released_data/replica.rs` opens.
//!
//! Copy this file to `archive/examples/` in a checkout of the release, and run it with the output directory of
//! `generate_version_4.rs`. It ends by killing itself.

use std::process::Command;
use std::sync::Arc;

use kseg_log::bytes::BytesMut;
use kseg_log::directory::{TopicPartition, Uuid};
use kseg_log::kseg_format::{BatchOptions, LeaderEpoch, Origin, RecordBatchBuilder, Timestamp};
use kseg_log::runtime::{Scheduler, Task};
use kseg_log::{LogConfig, LogDir, LogDirOptions};

/// A scheduler that runs nothing, and so not the sync that follows a roll.
#[derive(Debug)]
struct Stalled;

impl Scheduler for Stalled {
    fn schedule(&self, _name: &'static str, _delay_ms: u64, task: Task) {
        std::mem::forget(task);
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = std::path::absolute(std::env::args_os().nth(1).ok_or("missing output directory")?)?;
    let path = root.join("replica");
    std::fs::create_dir(&path)?;

    let mut options = LogDirOptions::new(kseg_io_backends::open("std")?);
    options.scheduler = Arc::new(Stalled);
    let dir = LogDir::open(&path, options)?;

    let id: Uuid = "Csl4N7T5DZJtkC6FdhLNyA".parse()?;
    let config = LogConfig::from_pairs([("segment.index.bytes", "1024")])?;
    let log = dir.create_partition(&TopicPartition::new("events", 0), id, Some(config))?;
    for n in 0..20 {
        if n == 10 {
            log.roll(None)?;
        }

        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        builder.append(Some(Timestamp::new(1000 * n)), None, Some(format!("value {n:02}").as_bytes()), &[])?;
        let mut batch = BytesMut::new();
        builder.finish(&mut batch)?;
        log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client)?;
    }

    Command::new("sh").args(["-c", "kill -KILL $PPID"]).status()?;
    Err("the process was not killed".into())
}
