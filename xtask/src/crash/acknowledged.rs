//! Kills writers that report their durable batches. On every backend, each acknowledged batch must survive
//! intact and in order.

use std::convert::Infallible;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use kseg_format::{BatchOptions, Batches, LeaderEpoch, Offset, Origin, RecordBatchBuilder, Timestamp};
use kseg_io_backends::{Backend, BackendSpec};
use kseg_log::broker::TransactionVersion;
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, TopicPartition};

use super::Rng;
use crate::{Outcome, shell};

/// Every persistent backend, and every option that changes how writes become durable.
pub(crate) const BACKENDS: &[&str] = &[
    "std",
    "mmap",
    "std,zeroed=1m,dsync=on",
    "std+direct",
    "std+dontcache",
    "uring",
    "uring+direct",
    "uring+direct,chunk=16k,zeroed=1m,dsync=on",
];

/// The number of appending threads. The last thread waits for only one in every few batches.
const PRODUCERS: usize = 4;
const BATCHES_PER_WAIT: u64 = 5;
/// A small segment size, so that segments roll during the test.
const SEGMENT_BYTES: &str = "300000";
/// The number of writers killed before the test starts a new partition.
const KILLS_PER_PARTITION: u64 = 10;

fn partition() -> TopicPartition {
    TopicPartition::new("killed", 0)
}

fn open_log(folder: &Path, backend: Arc<dyn Backend>) -> Result<(LogDir, Arc<Log>), String> {
    let config =
        LogConfig::from_pairs([("internal.segment.bytes", SEGMENT_BYTES)]).map_err(|e| e.to_string())?;
    let options = LogDirOptions { config, ..LogDirOptions::new(backend) };
    let dir = LogDir::open_replica(folder, options).map_err(|e| e.to_string())?;
    let log = dir.get_or_create(&partition(), None).map_err(|e| e.to_string())?;
    Ok((dir, log))
}

fn backend(spec: &str, folder: &Path) -> Result<Option<Arc<dyn Backend>>, String> {
    let asked: BackendSpec = spec.parse().map_err(|e| format!("{spec}: {e}"))?;
    match asked.open_in(folder) {
        Ok(opened) => Ok(Some(opened.backend)),
        Err(error) if error.unavailable().is_some() => {
            println!("kills: skipped backend {spec}: {error}");
            Ok(None)
        }
        Err(error) => Err(format!("{spec}: {error}")),
    }
}

/// Returns the value of a producer's record. Values are unique and vary in size.
fn value(producer: usize, number: u64) -> Vec<u8> {
    let mut rng = Rng(number.wrapping_mul(31).wrapping_add(producer as u64));
    let size = if rng.below(8) == 0 { rng.below(9000) } else { rng.below(300) };
    let mut value = format!("{producer} {number} ").into_bytes();
    value.extend((0..size).map(|_| rng.below(256) as u8));
    value
}

/// Appends from several threads until the process is killed. Prints the producer and last record number of
/// each batch known to be durable.
pub(super) fn write(folder: &Path, spec: &str, from: &str) -> Outcome {
    let backend = backend(spec, folder)?.ok_or_else(|| format!("{spec}: backend unavailable"))?;
    let mut first = [0; PRODUCERS];
    for (first, given) in first.iter_mut().zip(from.split(',').filter(|given| !given.is_empty())) {
        *first = given.parse().map_err(|_| format!("--from requires numbers, not {given}"))?;
    }
    let (_dir, log) = open_log(folder, backend)?;
    let output = Mutex::new(std::io::stdout());
    thread::scope(|scope| {
        for (producer, first) in first.into_iter().enumerate() {
            let (log, output) = (&*log, &output);
            scope.spawn(move || {
                let Err(error) = produce(log, output, producer, first);
                // Exit, because the other threads would run forever.
                eprintln!("producer {producer}: {error}");
                std::process::exit(1);
            });
        }
    });
    Err("all producers have ended".to_owned())
}

fn produce(log: &Log, output: &Mutex<impl Write>, producer: usize, first: u64) -> Result<Infallible, String> {
    let mut rng = Rng(first);
    let mut number = first;
    let mut round = 0;
    loop {
        round += 1;
        let mut batch = RecordBatchBuilder::new(BatchOptions::default());
        for _ in 0..=rng.below(4) {
            let time = Some(Timestamp::new(i64::try_from(number).unwrap_or(0)));
            batch.append(time, None, Some(&value(producer, number)), &[]).map_err(|e| e.to_string())?;
            number += 1;
        }
        let mut bytes = BytesMut::new();
        batch.finish(&mut bytes).map_err(|e| e.to_string())?;
        let (_, durability) = log
            .append_as_leader_durable(bytes, LeaderEpoch::new(0), Origin::Client, TransactionVersion::V0)
            .map_err(|e| e.to_string())?;
        if producer + 1 == PRODUCERS && round % BATCHES_PER_WAIT != 0 {
            continue;
        }
        durability.wait().map_err(|e| e.to_string())?;
        // Use a single write, so that a kill cannot tear the line.
        let line = format!("{producer} {}\n", number - 1);
        let mut output = output.lock().unwrap_or_else(PoisonError::into_inner);
        output.write_all(line.as_bytes()).and_then(|()| output.flush()).map_err(|e| e.to_string())?;
    }
}

/// Kills `rounds` writers and checks the log after each.
///
/// # Errors
/// An acknowledged record is missing, or the log has an unexpected record.
pub(crate) fn kill_loop(spec: &str, rounds: u64, seed: u64) -> Outcome {
    let above = tempfile::tempdir().map_err(|e| format!("temporary folder: {e}"))?;
    let Some(backend) = backend(spec, above.path())? else { return Ok(()) };
    let mut rng = Rng(seed);
    let mut next = [0; PRODUCERS];
    let (mut acknowledged, mut recovered) = (0, 0);
    for round in 0..rounds {
        if round % KILLS_PER_PARTITION == 0 {
            next = [0; PRODUCERS];
        }
        let folder = above.path().join((round / KILLS_PER_PARTITION).to_string());
        let wrong = |what: String| format!("{spec}: seed {seed}, round {round}: {what}");
        let acked = spawn_and_kill(&folder, spec, next, &mut rng).map_err(wrong)?;
        acknowledged += acked.lines;
        let (dir, log) = open_log(&folder, backend.clone()).map_err(wrong)?;
        recovered += u64::from(!dir.was_clean());
        let there = records(&log).map_err(wrong)?;
        for (producer, (there, acked)) in there.iter().zip(acked.next).enumerate() {
            if *there < acked {
                let what =
                    format!("producer {producer}: {acked} records were acknowledged, {there} survived");
                return Err(wrong(what));
            }
        }
        next = there;
        // Let the next writer start after either a clean or an unclean shutdown.
        if rng.below(3) == 0 {
            drop(log);
            dir.shutdown().map_err(|e| wrong(e.to_string()))?;
        }
    }
    println!("kills on {spec}: {rounds} writers, {acknowledged} acknowledgements, {recovered} recoveries");
    Ok(())
}

/// The acknowledgements received from a writer.
struct Acknowledged {
    /// The next unacknowledged record number of each producer.
    next: [u64; PRODUCERS],
    lines: u64,
}

/// Starts a writer whose producers resume at `from`, and kills it.
fn spawn_and_kill(
    folder: &Path,
    spec: &str,
    from: [u64; PRODUCERS],
    rng: &mut Rng,
) -> Result<Acknowledged, String> {
    let this = std::env::current_exe().map_err(|e| format!("cannot locate the xtask executable: {e}"))?;
    let mut command = Command::new(this);
    command.args(["crash", "--backend", spec, "--from", &from.map(|n| n.to_string()).join(",")]);
    command.arg("--writer").arg(folder).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn().map_err(|e| format!("{}: {e}", shell::shown(&command)))?;
    let output = child.stdout.take().ok_or("the writer has no standard output")?;
    let mut lines = BufReader::new(output).lines();
    let mut acked = Acknowledged { next: from, lines: 0 };
    // Kill after some acknowledgements, or after a delay that may end before the log is open.
    let trigger = if rng.below(4) == 0 {
        KillTrigger::AfterMillis(rng.below(150))
    } else {
        KillTrigger::AfterAcks(rng.below(120))
    };
    let result = match trigger {
        KillTrigger::AfterMillis(ms) => {
            thread::sleep(Duration::from_millis(ms));
            Ok(())
        }
        KillTrigger::AfterAcks(count) => acked.take(&mut lines, count),
    };
    let within = Duration::from_micros(rng.below(3000));
    let begun = Instant::now();
    while begun.elapsed() < within {
        std::hint::spin_loop();
    }
    end(&mut child)?;
    result?;
    acked.take(&mut lines, u64::MAX)?;
    Ok(acked)
}

enum KillTrigger {
    AfterMillis(u64),
    AfterAcks(u64),
}

impl Acknowledged {
    /// Reads up to `count` acknowledgements.
    fn take(&mut self, lines: &mut impl Iterator<Item = std::io::Result<String>>, count: u64) -> Outcome {
        for line in lines.take(usize::try_from(count).unwrap_or(usize::MAX)) {
            let line = line.map_err(|e| format!("cannot read the writer's output: {e}"))?;
            let parsed = line
                .split_once(' ')
                .and_then(|(a, b)| Some((a.parse::<usize>().ok()?, b.parse::<u64>().ok()?)));
            let (producer, last) = parsed.ok_or_else(|| format!("invalid acknowledgement {line:?}"))?;
            let next =
                self.next.get_mut(producer).ok_or_else(|| format!("invalid acknowledgement {line:?}"))?;
            *next = (*next).max(last + 1);
            self.lines += 1;
        }
        Ok(())
    }
}

/// Kills the writer. Fails if it had already exited.
fn end(child: &mut Child) -> Outcome {
    child.kill().map_err(|e| format!("kill: {e}"))?;
    let status = child.wait().map_err(|e| format!("wait: {e}"))?;
    if status.code().is_some() {
        Err(format!("the writer exited before it was killed: {status}"))
    } else {
        Ok(())
    }
}

/// Verifies the contents and order of all records, and returns the count per producer.
fn records(log: &Log) -> Result<[u64; PRODUCERS], String> {
    let mut next = [0; PRODUCERS];
    let mut scratch = Vec::new();
    let mut at = Offset::ZERO;
    while at < log.log_end_offset() {
        let fetch = log.read(at, 1 << 20, Isolation::LogEnd, true).map_err(|e| e.to_string())?;
        let region = fetch.region.ok_or_else(|| format!("nothing at offset {at}"))?;
        let bytes = region.to_bytes().map_err(|e| e.to_string())?;
        for batch in Batches::partial(&bytes) {
            let batch = batch.map_err(|e| e.to_string())?.verify().map_err(|e| e.to_string())?;
            for record in batch.records(&mut scratch, 1 << 20).map_err(|e| e.to_string())? {
                let record = record.map_err(|e| e.to_string())?;
                let found = record.value().unwrap_or_default();
                let producer = found.first().map_or(PRODUCERS, |digit| usize::from(digit.wrapping_sub(b'0')));
                let number = next
                    .get_mut(producer)
                    .ok_or_else(|| format!("offset {at}: record from an unknown producer"))?;
                if record.offset() != at || found != value(producer, *number) {
                    return Err(format!("offset {at}: expected record {number} of producer {producer}"));
                }
                *number += 1;
                at = at.next();
            }
        }
    }
    Ok(next)
}
