//! The timing and verification of one turn in the paired rounds.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use crate::candidates::{Candidate, Entry, Job, OFFSET_BITS, Values, Work, kafka};
use crate::error::expect;
use crate::rounds::paired;
use crate::rows::{Producers, Row, Section, Workload};
use crate::{Args, Result};

/// How long the JVM repeats a row before the first round.
const JVM_WARM_UP: Duration = Duration::from_secs(5);
/// The longest warm-up round in the rows that run for seconds.
const LONG_ROW_WARM_UP: Duration = Duration::from_millis(300);

/// A row's results.
pub(crate) struct Measured<'a> {
    pub(crate) row: &'a Row,
    pub(crate) entries: Vec<Entry>,
    pub(crate) samples: Vec<Vec<Sample>>,
}

impl Measured<'_> {
    /// Returns a candidate's samples, or none if it did not run.
    pub(crate) fn of(&self, name: &str) -> &[Sample] {
        self.entries.iter().position(|entry| entry.name == name).map_or(&[], |index| &self.samples[index])
    }
}

/// One candidate's figures in one round.
#[derive(Clone)]
pub(crate) struct Sample {
    pub(crate) records_per_second: f64,
    pub(crate) cpu_ns_per_record: f64,
    pub(crate) p99_ms: Option<f64>,
    pub(crate) max_ms: Option<f64>,
    /// At a fixed rate, the p99 of the records that were due in each second.
    pub(crate) p99_ms_by_second: Vec<f64>,
    /// The bytes written to the device per byte of values, if the kernel reports them.
    pub(crate) amplification: Option<f64>,
}

/// Returns the user and system time of all threads of this process.
pub(crate) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

pub(crate) fn scratch(args: &Args) -> Result<TempDir> {
    Ok(TempDir::with_prefix_in("kseg-bench-logs-", &args.dir)?)
}

pub(crate) fn job(args: &Args, row: &Row, scratch: &Path) -> Job {
    let (mib, values) = match row.workload {
        Workload::LOOKUP => (256, Values::text(row.value_len)),
        other => (if other.has_peers() { 64 } else { 128 }, Values::new(row.value_len)),
    };
    Job {
        dir: scratch.join("data"),
        workload: row.workload,
        backend: args.backend.clone(),
        journal: true,
        partitions_max: args.partitions_max(),
        time: args.seconds.unwrap_or(row.time),
        values,
        lz4_batch_bytes: None,
        stored: (if args.tiny { 2 } else { mib } << 20) / row.value_len as u64,
    }
}

/// Returns each entry's samples in round order, after one round of warm-up.
pub(crate) fn rounds(args: &Args, row: &Row, entries: &[Entry]) -> Result<Vec<Vec<Sample>>> {
    let scratch = scratch(args)?;
    let job = job(args, row, scratch.path());
    let (rounds, long) =
        (args.rounds(row.workload.section()).into(), row.workload.section() != Section::Logs);
    let warm_up = Job { time: if long { job.time.min(LONG_ROW_WARM_UP) } else { job.time }, ..job.clone() };
    let mut readers: Vec<Option<Box<dyn Candidate>>> = entries.iter().map(|_| None).collect();
    let mut turn = |index: usize, round: usize| -> Result<Sample> {
        let job = if round == 0 { &warm_up } else { &job };
        fs::create_dir_all(&job.dir)?;
        let mut candidate = readers[index].take().map_or_else(|| (entries[index].open)(job), Ok)?;
        let (work, sample) = time(&mut *candidate, job)?;
        if round > 0 && !args.tiny {
            candidate.settle()?;
        }
        if long {
            // These candidates reuse or remove their own files.
            verify(candidate, job, &work)?;
        } else if !row.workload.reads() || row.workload.recovers() {
            verify(candidate, job, &work)?;
            fs::remove_dir_all(&job.dir)?;
        } else if round == rounds {
            verify(candidate, job, &Work::of(job.stored))?;
        } else {
            readers[index] = Some(candidate);
        }
        Ok(sample)
    };
    if let Some(index) = entries.iter().position(|entry| entry.name == kafka::NAME).filter(|_| !args.tiny) {
        // The first turn may start the JVM.
        turn(index, 0)?;
        let start = Instant::now();
        while start.elapsed() < JVM_WARM_UP {
            turn(index, 0)?;
        }
    }
    let failed = |entry: &Entry, error| format!("{} failed in {}: {error}", entry.name, row.name);
    let samples = paired(
        entries.len(),
        1,
        |done| done < rounds,
        |index, round| turn(index, round).map_err(|error| failed(&entries[index], error)),
    )?;
    if row.workload == Workload::Recover {
        for entry in entries {
            verify_recovery(entry, &job).map_err(|error| failed(entry, error))?;
        }
    }
    Ok(samples)
}

/// Checks that recovery reads the records, by damaging one in the middle of the log.
fn verify_recovery(entry: &Entry, job: &Job) -> Result<()> {
    fs::create_dir(&job.dir)?;
    let mut candidate = (entry.open)(job)?;
    damage(&job.dir, job.stored_bytes() / 2)?;
    if candidate.run(job).is_ok() {
        return Err(format!("the recovery of {} did not detect a damaged record", entry.name).into());
    }
    drop(candidate);
    Ok(fs::remove_dir_all(&job.dir)?)
}

/// Overwrites a few bytes at `position` in every file that is long enough.
fn damage(path: &Path, position: u64) -> Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| damage(&entry?.path(), position))?;
    } else if path.metadata()?.len() > position {
        File::options().write(true).open(path)?.write_all_at(b"damage", position)?;
    }
    Ok(())
}

/// The work that all processes have given a block device.
#[derive(Clone, Copy)]
pub(crate) struct DeviceWork {
    pub(crate) bytes: u64,
    #[cfg_attr(not(feature = "peers"), expect(dead_code))]
    pub(crate) flushes: u64,
}

/// Syncs the file system of `dir`, and returns the writes of its block device so far.
pub(crate) fn sync_and_count(dir: &Path) -> Result<Option<DeviceWork>> {
    rustix::fs::syncfs(File::open(dir)?)?;
    let device = dir.metadata()?.dev();
    let path = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(path).unwrap_or_default();
    let field = |index| stat.split_whitespace().nth(index)?.parse::<u64>().ok();
    Ok(field(6).zip(field(15)).map(|(sectors, flushes)| DeviceWork { bytes: sectors * 512, flushes }))
}

fn p99_ms(latencies: &mut [Duration]) -> Option<f64> {
    let rank = (latencies.len() * 99).div_ceil(100).checked_sub(1)?;
    Some(latencies.select_nth_unstable(rank).1.as_secs_f64() * 1e3)
}

fn time(candidate: &mut dyn Candidate, job: &Job) -> Result<(Work, Sample)> {
    // Finish the writeback and journal work left by the set-up and the previous candidate.
    let before = sync_and_count(&job.dir)?;
    let (cpu, start) = (cpu_seconds(), Instant::now());
    let work = candidate.run(job)?;
    let (seconds, cpu) = (start.elapsed().as_secs_f64(), cpu_seconds() - cpu);
    let mut latencies: Vec<_> = work.receipts.iter().flatten().map(|receipt| receipt.latency).collect();
    latencies.extend(&work.latencies);
    let p99_ms_by_second = match job.workload {
        Workload::Spread { producers: Producers::Paced(per_second), .. } => {
            latencies.chunks_mut(per_second as usize).filter_map(p99_ms).collect()
        }
        _ => Vec::new(),
    };
    let after = if job.workload.section() == Section::Logs { None } else { sync_and_count(&job.dir)? };
    let appended = work.records as f64 * job.values.get(0).len() as f64;
    let sample = Sample {
        records_per_second: work.records as f64 / seconds,
        cpu_ns_per_record: cpu * 1e9 / work.records as f64,
        p99_ms: p99_ms(&mut latencies),
        max_ms: latencies.iter().max().map(|max| max.as_secs_f64() * 1e3),
        p99_ms_by_second,
        amplification: before
            .zip(after)
            .map(|(before, after)| (after.bytes - before.bytes) as f64 / appended),
    };
    Ok((work, sample))
}

/// Checks that the log holds exactly the counted records, each at its acknowledged offset or in its thread's order.
fn verify(candidate: Box<dyn Candidate>, job: &Job, work: &Work) -> Result<()> {
    let mut acknowledged: Vec<_> =
        work.receipts.iter().flatten().map(|receipt| (receipt.offset, receipt.value)).collect();
    acknowledged.sort_unstable();
    let (mut count, mut wrong) = (0, None);
    let (mut seen, mut ends) = (vec![0; work.threads.len()], BTreeMap::new());
    candidate.read_back(job, &mut |offset, value| {
        let (partition, index) = (offset >> OFFSET_BITS, offset % (1 << OFFSET_BITS));
        let consecutive = ends.insert(partition, index + 1).unwrap_or(0) == index;
        let correct = if !acknowledged.is_empty() {
            let found = acknowledged.binary_search_by_key(&offset, |&(offset, _)| offset);
            found.is_ok_and(|found| value == job.values.get(acknowledged[found].1))
        } else if let Some(stripes) = work.stripes {
            let number = index * stripes + partition;
            partition < stripes && number < work.records && value == job.values.get(number)
        } else {
            let next = |thread: usize| job.values.get(seen[thread] * seen.len() as u64 + thread as u64);
            let thread =
                (0..seen.len()).find(|&thread| seen[thread] < work.threads[thread] && value == next(thread));
            thread.inspect(|&thread| seen[thread] += 1).is_some() && offset == count
        };
        if !(correct && consecutive) {
            wrong.get_or_insert(offset);
        }
        count += 1;
    })?;
    match wrong {
        Some(offset) => Err(format!("the record at offset {offset} differs from the one appended").into()),
        None => Ok(expect("the number of records read back", work.records, count)?),
    }
}
