//! `cargo xtask tool-bench`: times `kseg verify`, `kseg ls` and `kseg compat dump-log` against references.

use std::fs::{self, File};
use std::hint::black_box;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use kseg_format::{BatchOptions, LeaderEpoch, Origin, RecordBatchBuilder, Timestamp};
use kseg_log::{Log, LogConfig, OpenOptions};

use crate::measure::{self, median};
use crate::{Outcome, page, shell, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use this binary instead of building one
    #[arg(long, value_name = "FILE")]
    kseg: Option<String>,
    /// Replace the tool section of this page, such as docs/figures.md
    #[arg(long, value_name = "FILE")]
    update: Option<PathBuf>,
    /// Run a quick smoke test
    #[arg(long)]
    tiny: bool,
}

const COMMAND: &str = "cargo run --release -p xtask -- tool-bench";
const ROUNDS: usize = 41;
/// After six rounds, a row starts no round later than this.
const BUDGET: Duration = Duration::from_secs(20);
const TIME: i64 = 1_700_000_000_000;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

pub(crate) fn run(Args { kseg, update, tiny }: Args) -> Outcome {
    if cfg!(debug_assertions) && !tiny {
        return Err(format!("the reference loop needs a release build: {COMMAND}"));
    }
    let target = workspace::load()?.target;
    let kseg = match kseg {
        Some(path) => fs::canonicalize(&path).map_err(|e| format!("{path}: {e}"))?,
        None => {
            shell::run(&mut shell::cargo(["build", "--release", "-p", "kseg"]))?;
            target.join("release/kseg")
        }
    };
    let section = Bench { kseg, target, tiny }.section().map_err(|e| e.to_string())?;
    print!("{section}");
    update.map_or(Ok(()), |path| page::update(&path, "tool", &section))
}

struct Bench {
    kseg: PathBuf,
    target: PathBuf,
    tiny: bool,
}

impl Bench {
    fn section(&self) -> Result<String> {
        let (mib, partitions, records) = if self.tiny { (1, 2, 10_000) } else { (512, 100, 1_000_000) };
        let rows = [self.verify(mib)?, self.verify(10 * mib)?, self.ls(partitions)?, self.dump_log(records)?];
        Ok(format!(
            "| Command | Reference | Rounds | kseg (s) | Reference (s) | Ratio | Peak memory (MiB) |\n\
             |---|---|--:|--:|--:|--:|--:|\n{}{}",
            rows.concat(),
            if self.tiny { "\nThis is a tiny run. The figures are not representative.\n" } else { "" },
        ))
    }

    fn verify(&self, mib: usize) -> Result<String> {
        let data = tempfile::tempdir_in(&self.target)?;
        let files = write_log(&data.path().join("t-0"), &batch(16, 1024)?, mib * 64, 128 << 20)?;
        let mut best = (f64::MAX, 0);
        for size in [64, 128, 256, 512, 1024].repeat(3).into_iter().map(|kib| kib << 10) {
            let seconds = timed(&|| read_and_checksum(&files[..files.len().min(4)], size))?;
            if seconds < best.0 {
                best = (seconds, size);
            }
        }
        let report = shell::output(Command::new(&self.kseg).args(["verify", "--json"]).arg(data.path()))?;
        if serde_json::from_str::<serde_json::Value>(&report)?["batches"] != mib * 64 {
            return Err(format!("expected {} verified batches, found {report}", mib * 64).into());
        }
        let label = format!("`verify --threads 1`, {mib} MiB | read + CRC");
        self.row(&label, &["verify", "--threads", "1"], data.path(), &|| read_and_checksum(&files, best.1))
    }

    fn ls(&self, partitions: usize) -> Result<String> {
        let (data, mut batch) = (tempfile::tempdir_in(&self.target)?, batch(1, 100)?);
        for folder in (0..partitions).map(|n| data.path().join(format!("t-{n}"))) {
            fs::create_dir(&folder)?;
            for base in 0..1000_i64 {
                batch[..8].copy_from_slice(&base.to_be_bytes());
                let time_entry = [&TIME.to_be_bytes()[..], &[0; 4]].concat();
                for (kind, bytes) in [("log", &batch[..]), ("index", &[]), ("timeindex", &time_entry)] {
                    fs::write(folder.join(format!("{base:020}.{kind}")), bytes)?;
                }
            }
        }
        discard(Command::new("sync").arg("-f").arg(data.path()))?;
        let find = || discard(Command::new("find").arg(data.path()).args(["-printf", "%s"]));
        self.row(&format!("`ls`, {partitions},000 segments | `find -printf %s`"), &["ls"], data.path(), &find)
    }

    fn dump_log(&self, records: usize) -> Result<String> {
        let (data, batch) = (tempfile::tempdir_in(&self.target)?, batch(100, 100)?);
        let args = ["compat", "dump-log", "--print-data-log", "--files"];
        let kafka = |file: &Path| {
            let mut kafka = shell::command(workspace::root().join("xtask/kafka/kafka"));
            kafka.arg("dump").args(&args[2..]).arg(file);
            kafka
        };
        let small = &write_log(&data.path().join("t-0"), &batch, 10, 1 << 30)?[0];
        if shell::output(&mut kafka(small))? != shell::output(Command::new(&self.kseg).args(args).arg(small))?
        {
            return Err("the output of kseg compat dump-log differs from Kafka's".into());
        }
        let file = &write_log(&data.path().join("t-1"), &batch, records / 100, 1 << 30)?[0];
        let label = format!("`compat dump-log --print-data-log`, {records} records | Kafka's tool");
        self.row(&label, &args, file, &|| discard(&mut kafka(file)))
    }

    /// Times `kseg ARGS PATH` against `reference` and returns a table row.
    fn row(
        &self,
        label: &str,
        args: &[&str],
        path: &Path,
        reference: &dyn Fn() -> Result<()>,
    ) -> Result<String> {
        let kseg = |wrapper: &str| {
            let mut sh = Command::new("sh");
            sh.args(["-c", &format!("ulimit -n 1024 && exec {wrapper} \"$@\""), "sh"]);
            sh.arg(&self.kseg).args(args).arg(path);
            sh
        };
        // The warm-up run measures memory.
        let usage = kseg("time -f %M").stdout(Stdio::null()).output()?.stderr;
        let usage = String::from_utf8_lossy(&usage);
        let kib: f64 = usage.trim().parse().map_err(|_| format!("cannot measure memory: {usage}"))?;

        let sides: [&dyn Fn() -> Result<()>; 2] = [&|| discard(&mut kseg("")), reference];
        let (rounds, started) = (if self.tiny { 2 } else { ROUNDS }, Instant::now());
        let proceed = |done| done < rounds && (done < 6 || started.elapsed() < BUDGET);
        let seconds = measure::paired(2, 0, proceed, |side, _| timed(sides[side]))?;
        let ratio = measure::ratio(&seconds[1], &seconds[0])?;
        let (ours, theirs, rounds, mib) =
            (median(&seconds[0]), median(&seconds[1]), ratio.count, kib / 1024.0);
        let row = format!("| {label} | {rounds} | {ours:.3} | {theirs:.3} | {ratio} | {mib:.1} |\n");
        eprint!("{row}");
        Ok(row)
    }
}

fn timed(work: &dyn Fn() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    work().map(|()| started.elapsed().as_secs_f64())
}

/// Runs a command and discards its output.
fn discard(command: &mut Command) -> Result<()> {
    Ok(shell::output(command.stdout(Stdio::null())).map(drop)?)
}

fn read_and_checksum(files: &[PathBuf], size: usize) -> Result<()> {
    let mut buffer = vec![0_u8; size + 4096];
    let start = buffer.as_ptr().align_offset(4096);
    let buffer = &mut buffer[start..start + size];
    for path in files {
        let mut file = File::open(path)?;
        while let read @ 1.. = file.read(buffer)? {
            black_box(crc_fast::crc32_iscsi(&buffer[..read]));
        }
    }
    Ok(())
}

/// Returns a batch of keyed records with random text values.
fn batch(records: usize, size: usize) -> Result<BytesMut> {
    let (mut builder, mut rng) =
        (RecordBatchBuilder::new(BatchOptions::default()), fastrand::Rng::with_seed(1));
    for n in 0..records {
        let (key, value) = (format!("key-{n}"), (0..size).map(|_| rng.alphanumeric()).collect::<String>());
        builder.append(
            Some(Timestamp::new(TIME + n as i64)),
            Some(key.as_bytes()),
            Some(value.as_bytes()),
            &[],
        )?;
    }
    let mut batch = BytesMut::new();
    builder.finish(&mut batch)?;
    Ok(batch)
}

/// Appends `count` copies of a batch with increasing timestamps, syncs them and returns the segment files.
fn write_log(folder: &Path, batch: &BytesMut, count: usize, segment_bytes: usize) -> Result<Vec<PathBuf>> {
    let config = LogConfig::from_pairs([("segment.bytes", segment_bytes.to_string().as_str())])?;
    let log = Log::open(folder, OpenOptions { config, ..OpenOptions::new(kseg_io_backends::open("std")?) })?;
    let mut batch = batch.clone();
    for _ in 0..count {
        // Advance the base and maximum timestamps, so that the time index is as dense as in a real log.
        for field in [27..35, 35..43] {
            let later = i64::from_be_bytes(batch[field.clone()].try_into()?) + 100;
            batch[field].copy_from_slice(&later.to_be_bytes());
        }
        let crc = crc_fast::crc32_iscsi(&batch[21..]);
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
        log.append_as_leader(batch.clone(), LeaderEpoch::new(0), Origin::Client)?;
    }
    log.flush(true)?;
    log.close()?;
    let mut files = fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    files.sort();
    Ok(files)
}
