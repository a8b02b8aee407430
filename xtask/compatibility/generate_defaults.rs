//! Writes the data of each layer that `src/released_data/defaults.rs` opens, once closed and once killed.
//!
//! Copy this file to `store/examples/` in a checkout of the release, and add `kseg-journal` and `kseg-segment` to that crate's
//! development dependencies. Run it with an output directory, and pack `closed` and `killed` with `tar --format=posix`.

use std::any::Any;
use std::fs;
use std::path::{Path, PathBuf};

use kseg_cleaner::{Cleaner, Unhindered};
use kseg_journal::{Journaled, Target};
use kseg_log::bytes::BytesMut;
use kseg_log::kseg_format::{BatchOptions, RecordBatchBuilder, Timestamp};
use kseg_log::{BrokerConfig, Log, LogConfig, LogDir, LogDirOptions, Offset, OpenOptions, TopicPartition};
use kseg_segment::{RollingLog, SegmentConfig};
use kseg_store::{Record, Store, TopicConfig};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A target that applies nothing, so that its entries are only in the journal.
struct Nothing;

impl Target for Nothing {
    fn apply(&self, _: &[u8]) -> std::io::Result<()> {
        Ok(())
    }

    fn sync(&self) -> std::io::Result<()> {
        Ok(())
    }
}

fn main() -> Result {
    let root = PathBuf::from(std::env::args_os().nth(1).ok_or("missing output directory")?);
    write(&root.join("closed"), true)?;
    let _open = write(&root.join("killed"), false)?;
    std::process::exit(0)
}

/// Appends the offsets 0 to 99 in segments of 20. Compaction keeps the even ones below 70, and all later ones.
fn fill(log: &Log) -> Result {
    for n in 0..100 {
        if n > 0 && n % 20 == 0 {
            log.roll(None)?;
        }
        log.append_record(Some(key(n).as_bytes()), Some(format!("value {n}").as_bytes()))?;
    }
    Ok(())
}

fn key(n: i64) -> String {
    if n % 2 == 1 && n <= 71 { "odd".to_owned() } else { n.to_string() }
}

fn write(root: &Path, closes: bool) -> Result<Box<dyn Any>> {
    let backend = || kseg_io_backends::open("std");
    let options = |policy| -> Result<_> {
        let pairs = [("cleanup.policy", policy), ("segment.index.bytes", "48"), ("file.delete.delay.ms", "0")];
        Ok(OpenOptions { config: LogConfig::from_pairs(pairs)?, ..OpenOptions::default() })
    };

    let logs = [
        Log::open_unreplicated(&root.join("logs/trimmed-0"), options("delete")?)?,
        Log::open(&root.join("logs/plain-0"), options("delete")?)?,
        Log::open_unreplicated(&root.join("logs/compacted-0"), options("compact")?)?,
    ];
    for log in &logs {
        fill(log)?;
        log.sync()?;
    }
    logs[0].delete_records_before(Some(Offset::new(30)))?;
    logs[0].delete_old_segments()?;
    Cleaner::new(Default::default())?.compact(&logs[2], None, &Unhindered)?;

    let dirs = [
        LogDir::open(&root.join("plain-dir"), LogDirOptions::new(backend()?))?,
        LogDir::open_unreplicated(&root.join("unreplicated-dir"), backend()?, &BrokerConfig::default())?,
    ];
    for dir in &dirs {
        dir.create_topic("events", 1, [("segment.index.bytes", "48")])?;
        let log = dir.get_or_create(&TopicPartition::new("events", 0), None)?;
        fill(&log)?;
        dir.commit(&[&log]).remove(0)?;
    }

    let config = SegmentConfig { index_size_max: 48, ..SegmentConfig::default() };
    let mut rolling = RollingLog::open(backend()?, &root.join("rolling"), config, 2000)?;
    fs::create_dir(root.join("journaled"))?;
    let journaled = Journaled::open(backend()?, &root.join("journaled"), 1 << 20, Nothing)?;
    let store = Store::open(root.join("store"))?;
    let config = TopicConfig::new().compacted(true).set("segment.index.bytes", 1024);
    let events = store.topic_with("events", config)?.partition(0)?;

    for n in 0..100 {
        let value = format!("value {n}");
        let (mut builder, mut batch) = (RecordBatchBuilder::new(BatchOptions::default()), BytesMut::new());
        builder.append(Some(Timestamp::new(n)), None, Some(value.as_bytes()), &[])?;
        builder.finish(&mut batch)?;
        rolling.append(batch)?;
        journaled.commit(value.as_bytes())?;

        events.append(Record::new(value).key(key(n)))?.wait()?;
    }
    rolling.flush()?;
    events.save_position("mailer", 42)?;

    if !closes {
        return Ok(Box::new((logs, dirs, rolling, journaled, store, events)));
    }
    logs.iter().try_for_each(Log::close)?;
    dirs.iter().try_for_each(|dir| dir.shutdown().map(drop))?;
    rolling.close()?;
    journaled.close()?;
    store.close()?;
    Ok(Box::new(()))
}
