//! `cargo xtask rivals --kafka-clean`: times Kafka's cleaner and kseg's on the same log.
//!
//! Kafka creates the log. In each round, both sides get a copy that is synced and in the page cache, and they
//! alternate in going first. Only the cleaning call is timed (`Cleaner.doClean`, `Cleaner::clean`): two read
//! passes, writing, syncing and swapping. Both use a preallocated 128 MiB map and equal buffers, and must
//! retain the same number of bytes.
//!
//! Unlike Kafka, kseg verifies every checksum twice and syncs the directory when it commits a swap. Kafka
//! runs in one JVM for all rounds, with two warm-up rounds and its garbage collector threads. kseg uses two
//! helper threads.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use kseg_cleaner::{Cleaner, CleanerOptions, Dirty, NullKey, Unhindered};
use kseg_format::{Offset, Timestamp};
use kseg_log::{Clock, Log, LogConfig, OpenOptions, SystemClock};

use crate::Outcome;
use crate::conformance::Oracle;
use crate::measure::{self, Verdict, median};
use crate::shell;
use crate::workspace;

/// The target speedup. The task fails if the whole confidence interval is below it.
const GOAL: f64 = 2.5;
/// The number of unmeasured warm-up rounds.
const WARMUP_ROUNDS: usize = 2;
const SEGMENT_BYTES: &str = "67108864";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// With --kafka-clean, the size of the uncompacted log
    #[arg(long, default_value_t = 1 << 30, requires = "kafka_clean")]
    bytes: u64,
    /// With --kafka-clean, the number of distinct keys
    #[arg(long, default_value_t = 100_000, requires = "kafka_clean")]
    keys: u64,
    /// With --kafka-clean, disable the cleaner's helper threads
    #[arg(long, requires = "kafka_clean")]
    one_thread: bool,
    /// With --kafka-clean, do not fail if the speed target is missed
    #[arg(long, requires = "kafka_clean")]
    no_target: bool,
}

/// Runs `rounds` rounds. With `verify_only`, only checks that both cleaners retain the same number of bytes.
pub(crate) fn run(options: &Options, rounds: usize, verify_only: bool) -> Outcome {
    if cfg!(debug_assertions) {
        return Err(
            "rivals --kafka-clean needs a release build: cargo run --release -p xtask -- rivals …".into()
        );
    }
    let failed = |e: std::io::Error| e.to_string();
    let folder = tempfile::tempdir_in(workspace::load()?.target).map_err(failed)?;
    let dirty = make_dirty(folder.path(), options)?;
    let mut kafka = Kafka::start(folder.path(), rounds)?;
    let mut retained = None;
    let turn = |side, _| {
        let run = if side == 0 {
            ours(&dirty, folder.path(), !options.one_thread)?
        } else {
            kafka.clean(&dirty)?
        };
        let first = *retained.get_or_insert(run.bytes_written);
        if run.bytes_written != first {
            let name = ["kseg", "Kafka"][side];
            return Err(format!(
                "kseg retained {first} bytes, but then {name} retained {}",
                run.bytes_written
            ));
        }
        Ok(run.bytes as f64 / run.seconds / 1e9)
    };
    let rates = measure::paired(2, WARMUP_ROUNDS, |done| done < rounds, turn)?;
    if verify_only {
        println!("both cleaners retained {} bytes", retained.unwrap_or_default());
        return Ok(());
    }
    let ratio = measure::ratio(&rates[0], &rates[1])?;
    println!(
        "| Compaction | kseg | Kafka | Ratio |\n|---|--:|--:|---|\n| {} MiB, {} keys | {:.0} MB/s | {:.0} MB/s | {ratio} |",
        options.bytes >> 20,
        options.keys,
        median(&rates[0]) * 1e3,
        median(&rates[1]) * 1e3,
    );
    // Without an interval, the target is missed if every round misses it.
    let always_below = rates[0].iter().zip(&rates[1]).all(|(ours, theirs)| ours / theirs < GOAL);
    if !options.no_target && (always_below || ratio.against(GOAL) == Verdict::Missed) {
        return Err(format!("the cleaner: expected {GOAL} times Kafka's rate, found {ratio}"));
    }
    Ok(())
}

/// The measurements of one cleaning round.
struct Measurement {
    seconds: f64,
    bytes: u64,
    bytes_written: u64,
}

fn bench(folder: &Path, works: &str, options: Option<&Options>) -> Command {
    let mut kafka = shell::command(workspace::root().join("xtask/kafka/kafka"));
    kafka.arg("bench").arg(folder).arg(format!("works={works}"));
    if let Some(options) = options {
        kafka.args([
            format!("bytes={}", options.bytes),
            format!("keys={}", options.keys),
            "rounds=-1".to_owned(),
        ]);
    }
    kafka
}

/// Creates the uncompacted log with Kafka.
fn make_dirty(folder: &Path, options: &Options) -> Result<PathBuf, String> {
    shell::output(&mut bench(folder, "dirty", Some(options)))?;
    Ok(folder.join("dirty-0"))
}

/// Copies a directory and syncs the copy, which stays in the page cache.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let failed = |e: std::io::Error| format!("cannot copy {}: {e}", from.display());
    if to.exists() {
        fs::remove_dir_all(to).map_err(failed)?;
    }
    fs::create_dir_all(to).map_err(failed)?;
    for entry in fs::read_dir(from).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let copy = to.join(entry.file_name());
        fs::copy(entry.path(), &copy).map_err(failed)?;
        File::open(&copy).and_then(|file| file.sync_all()).map_err(failed)?;
    }
    File::open(to).and_then(|dir| dir.sync_all()).map_err(failed)
}

/// A Kafka process that cleans `clean-0` on request.
struct Kafka {
    oracle: Oracle,
    place: PathBuf,
}

impl Kafka {
    fn start(folder: &Path, rounds: usize) -> Result<Kafka, String> {
        let mut command = bench(folder, "clean", None);
        command.arg("given=true").arg(format!("rounds={rounds}"));
        Ok(Kafka { oracle: Oracle::of(command)?, place: folder.join("clean-0") })
    }

    fn clean(&mut self, dirty: &Path) -> Result<Measurement, String> {
        copy(dirty, &self.place)?;
        let row = self.oracle.ask("clean")?;
        let number = |name: &str| row[name].as_f64().ok_or_else(|| format!("no {name} in {row}"));
        Ok(Measurement {
            seconds: number("seconds")?,
            bytes: number("bytes")? as u64,
            bytes_written: number("bytesWritten")? as u64,
        })
    }
}

fn ours(dirty: &Path, folder: &Path, parallel: bool) -> Result<Measurement, String> {
    let place = folder.join("kseg").join("clean-0");
    copy(dirty, &place)?;
    let failed = |e: kseg_log::Error| e.to_string();
    let backend = kseg_io_backends::open("std").map_err(|e| e.to_string())?;
    let config = LogConfig::from_pairs([("cleanup.policy", "compact"), ("segment.bytes", SEGMENT_BYTES)]);
    let config = config.map_err(|e| e.to_string())?;
    let log = Log::open(&place, OpenOptions { config, ..OpenOptions::new(backend) }).map_err(failed)?;
    log.update_high_watermark(log.log_end_offset());
    log.roll(None).map_err(failed)?;
    log.flush(true).map_err(failed)?;
    let mut options = CleanerOptions::default();
    options.null_key = NullKey::Discard;
    options.parallel = parallel;
    let mut cleaner = Cleaner::new(options).map_err(|e| e.to_string())?;
    let dirty = Dirty {
        first: Offset::ZERO,
        first_uncleanable: log.log_end_offset(),
        now: Timestamp::new(SystemClock.now_ms()),
    };
    let bytes = log.size();
    let begun = Instant::now();
    let round = cleaner.clean(&log, dirty, &Unhindered).map_err(|e| e.to_string())?;
    let seconds = begun.elapsed().as_secs_f64();
    log.close().map_err(failed)?;
    drop(log);
    fs::remove_dir_all(&place).map_err(|e| e.to_string())?;
    Ok(Measurement { seconds, bytes, bytes_written: round.stats.bytes_written })
}
