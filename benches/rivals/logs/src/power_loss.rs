//! Recovery of a store after a power loss that leaves its acknowledged records only in the journal.
//!
//! Each recovery runs in a child process, so that its peak memory is its own.
//!
//! `power-loss` reconstructs a disk that lost every unsynced write. It records the files of a flushed store with 500 partitions, and then its
//! journal at 32 MiB and at 128 MiB, the default limit. Each round restores those files, evicts them from the page cache, and times `Store::open` in
//! a new process. Cached inodes and directory entries remain.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kseg_journal::internal::FILE_NAMES;
use kseg_store::{Partition, Record, TopicConfig};
use rustix::fs::{Advice, SeekFrom, fadvise, seek, syncfs};
use rustix::io::Errno;

use crate::candidates::{Values, spread, store};
use crate::error::expect;
use crate::idle::{run_child, status_field};
use crate::measure::scratch;
use crate::report::{cell, summary};
use crate::rounds::paired;
use crate::{Args, Result, summary};

/// The environment variable that marks the child process. It holds the number of records and the data directory.
pub(crate) const CHILD: &str = "KSEG_BENCH_LOGS_RECOVER";

const PARTITIONS: u32 = 500;
const VALUE_LEN: usize = 256;
/// The default of `StoreBuilder::journal_size`.
const JOURNAL_BYTES: u64 = 128 << 20;
const TINY_JOURNAL_BYTES: u64 = 1 << 20;
const MAX_SECONDS: f64 = 1.0;
const MIB: f64 = (1 << 20) as f64;

/// The contents of a file, without its holes.
struct Image {
    len: u64,
    extents: Vec<(u64, Vec<u8>)>,
}

impl Image {
    fn read(path: &Path) -> Result<Image> {
        let file = File::open(path)?;
        let (mut extents, mut end) = (Vec::new(), 0);
        loop {
            let start = match seek(&file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return Ok(Image { len: file.metadata()?.len(), extents }),
                start => start?,
            };
            end = seek(&file, SeekFrom::Hole(start))?;
            let mut bytes = vec![0; (end - start) as usize];
            file.read_exact_at(&mut bytes, start)?;
            extents.push((start, bytes));
        }
    }

    fn write(&self, path: &Path) -> Result<()> {
        let file = File::create(path)?;
        file.set_len(self.len)?;
        Ok(self.extents.iter().try_for_each(|(start, bytes)| file.write_all_at(bytes, *start))?)
    }
}

type Images = BTreeMap<PathBuf, Image>;

fn images(paths: impl IntoIterator<Item = PathBuf>) -> Result<Images> {
    paths.into_iter().map(|path| Image::read(&path).map(|image| (path, image))).collect()
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        paths.extend(if path.is_dir() { files(&path)? } else { vec![path] });
    }
    Ok(paths)
}

/// The journal at the moment of a power loss.
struct Crash {
    journal: Images,
    /// The number of acknowledged records.
    records: u64,
}

/// Returns all files of a running store after its last sync of the segments, and its journal at each of `sizes`.
fn record(args: &Args, dir: &Path, sizes: [u64; 2]) -> Result<(Images, Vec<Crash>)> {
    // A checkpoint starts when half of the journal is full, so none runs at this size.
    let builder = store::builder(args.backend.as_deref()).journal_size(3 * sizes[1]);
    let store = builder.maintenance_interval(Duration::from_secs(3600)).open(dir)?;
    let config = TopicConfig::new().partitions(PARTITIONS.min(args.partitions_max()));
    let (partitions, values) = (store.topic_with(store::TOPIC, config)?.partitions(), Values::new(VALUE_LEN));
    let fan_out = |first: u64| -> Result<u64> {
        let append = |(number, partition): (_, &Partition)| partition.append(Record::new(values.get(number)));
        for ack in (first..).zip(&partitions).map(append).collect::<Vec<_>>() {
            ack?.wait()?;
        }
        Ok(first + partitions.len() as u64)
    };
    // The first commits may bypass the journal, which they create.
    let mut records = (0..8).try_fold(0, |records, _| fan_out(records))?;
    spread::flush_all(&partitions)?;
    let synced = images(files(dir)?)?;
    let (journal, mut crashes) = (FILE_NAMES.map(|name| dir.join(name)), Vec::new());
    for size in sizes {
        let before = records;
        while journal.iter().map(|path| path.metadata().map_or(0, |file| file.len())).sum::<u64>() < size {
            if (records - before) * VALUE_LEN as u64 > size {
                return Err(format!("the journal did not reach {size} bytes; free some disk space").into());
            }
            records = fan_out(records)?;
        }
        crashes.push(Crash { journal: images(journal.clone())?, records });
    }
    store.close()?;
    Ok((synced, crashes))
}

/// Puts the state after the power loss on disk and evicts it. Files are rewritten in place, which is much faster.
fn restore(dir: &Path, synced: &Images, crash: &Crash) -> Result<()> {
    files(dir)?.iter().filter(|path| !synced.contains_key(*path)).try_for_each(fs::remove_file)?;
    synced.iter().chain(&crash.journal).try_for_each(|(path, image)| image.write(path))?;
    evict(dir)
}

/// Removes the files under `dir` from the page cache.
pub(crate) fn evict(dir: &Path) -> Result<()> {
    syncfs(File::open(dir)?)?;
    files(dir)?.iter().try_for_each(|path| Ok(fadvise(File::open(path)?, 0, None, Advice::DontNeed)?))
}

pub(crate) fn run(args: &Args, rounds: usize) -> Result<String> {
    let (scratch, full) = (scratch(args)?, if args.tiny { TINY_JOURNAL_BYTES } else { JOURNAL_BYTES });
    let dir = scratch.path();
    let (synced, crashes) = record(args, dir, [full / 4, full])?;
    let turn = |index: usize, _| -> Result<(f64, f64)> {
        restore(dir, &synced, &crashes[index])?;
        let printed = run_child(CHILD, format!("{} {}", crashes[index].records, dir.display()).as_ref())?;
        let (seconds, peak) = printed.split_once(' ').ok_or("the recovery printed no result")?;
        Ok((seconds.parse()?, peak.parse()?))
    };
    let results = paired(crashes.len(), 0, |done| done < rounds, turn)?;
    let lines = crashes.iter().zip(&results).map(|(crash, samples)| {
        let slowest = samples.iter().map(|sample| sample.0).fold(0.0, f64::max);
        vec![
            format!("{:.1}", crash.journal.values().map(|image| image.len).sum::<u64>() as f64 / MIB),
            crash.records.to_string(),
            cell(summary(samples.iter().map(|sample| sample.0))),
            format!("{slowest:.2}"),
            cell(summary(samples.iter().map(|sample| sample.1))),
            format!(
                "slowest under {MAX_SECONDS} s: {}",
                if slowest < MAX_SECONDS { "met" } else { "missed" }
            ),
        ]
    });
    Ok(summary::table(
        &format!(
            "The time to open a store with {PARTITIONS} partitions when its last {VALUE_LEN}-byte records are only in the \
             journal and no file is cached."
        ),
        &["Journal MiB", "Records", "Seconds", "Slowest", "Peak resident MiB", "Target"],
        lines,
    ))
}

/// Recovers and verifies the store, and returns the seconds and the peak memory in MiB.
pub(crate) fn child(args: &Args, task: &str) -> Result<String> {
    let (records, dir) = task.split_once(' ').ok_or_else(|| format!("{CHILD} is malformed"))?;
    let (records, start) = (records.parse()?, Instant::now());
    let store = store::builder(args.backend.as_deref()).open(dir)?;
    let partitions = store.topic(store::TOPIC)?.partitions();
    let visible = partitions.iter().map(Partition::end_offset).sum();
    let (seconds, peak) = (start.elapsed().as_secs_f64(), status_field("VmHWM:")? / 1024.0);
    if store.recovery().clean_shutdown {
        return Err("the store did not need recovery".into());
    }
    expect("the number of recovered records", records, visible)?;
    spread::verify_striped(&partitions, &Values::new(VALUE_LEN), records)?;
    store.close()?;
    Ok(format!("{seconds} {peak}"))
}
