//! Paired rounds, timing and verification.

use std::fs::{self, File};
use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use crate::candidates::{Candidate, Entry, Job, Values, Work};
use crate::error::expect;
use crate::rows::{Row, Workload};
use crate::{Args, Result};

/// One candidate's figures in one round.
#[derive(Clone)]
pub(crate) struct Sample {
    pub(crate) records_per_second: f64,
    pub(crate) cpu_ns_per_record: f64,
    pub(crate) p99_ms: Option<f64>,
}

/// Returns the user and system time of all threads of this process.
pub(crate) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

pub(crate) fn scratch(args: &Args) -> Result<TempDir> {
    Ok(TempDir::with_prefix_in("kseg-bench-logs-", &args.dir)?)
}

/// Returns each entry's samples in round order, after one round of warm-up.
pub(crate) fn rounds(args: &Args, row: &Row, entries: &[Entry]) -> Result<Vec<Vec<Sample>>> {
    let scratch = scratch(args)?;
    let job = Job {
        dir: scratch.path().join("data"),
        backend: args.backend.clone(),
        time: args.seconds.unwrap_or(row.time),
        values: Values::new(row.value_len),
        stored: if args.tiny { 2 << 20 } else { 128 << 20 } / row.value_len as u64,
    };
    let rounds = usize::from(args.rounds);
    let mut readers: Vec<Option<Box<dyn Candidate>>> = entries.iter().map(|_| None).collect();
    let mut turn = |index: usize, round: usize| -> Result<Sample> {
        fs::create_dir_all(&job.dir)?;
        let mut candidate = readers[index].take().map_or_else(|| (entries[index].open)(&job), Ok)?;
        let (work, sample) = time(&mut *candidate, &job)?;
        if row.workload != Workload::Scan {
            verify(candidate, &job, &work)?;
            fs::remove_dir_all(&job.dir)?;
        } else if round == rounds {
            verify(candidate, &job, &Work { records: job.stored, ..work })?;
        } else {
            readers[index] = Some(candidate);
        }
        Ok(sample)
    };
    let mut samples = vec![Vec::new(); entries.len()];
    for round in 0..=rounds {
        let mut order: Vec<usize> = (0..entries.len()).collect();
        order.rotate_left(round / 2 % entries.len());
        // With rotation alone, a candidate would nearly always follow the same other one.
        if round % 2 == 1 {
            order.reverse();
        }
        for index in order {
            let sample = turn(index, round)
                .map_err(|error| format!("{} failed in {}: {error}", entries[index].name, row.name))?;
            samples[index].extend((round > 0).then_some(sample));
        }
    }
    Ok(samples)
}

fn time(candidate: &mut dyn Candidate, job: &Job) -> Result<(Work, Sample)> {
    // Finish the writeback and journal work left by the set-up and the previous candidate.
    rustix::fs::syncfs(File::open(&job.dir)?)?;
    let (cpu, start) = (cpu_seconds(), Instant::now());
    let work = candidate.run(job)?;
    let (seconds, cpu) = (start.elapsed().as_secs_f64(), cpu_seconds() - cpu);
    let mut latencies: Vec<_> = work.receipts.iter().flatten().map(|receipt| receipt.latency).collect();
    let rank = (latencies.len() * 99).div_ceil(100).checked_sub(1);
    let sample = Sample {
        records_per_second: work.records as f64 / seconds,
        cpu_ns_per_record: cpu * 1e9 / work.records as f64,
        p99_ms: rank.map(|rank| latencies.select_nth_unstable(rank).1.as_secs_f64() * 1e3),
    };
    Ok((work, sample))
}

/// Checks that the log holds exactly the counted records, each at its acknowledged offset.
fn verify(candidate: Box<dyn Candidate>, job: &Job, work: &Work) -> Result<()> {
    let mut acknowledged: Vec<_> =
        work.receipts.iter().flatten().map(|receipt| (receipt.offset, receipt.value)).collect();
    acknowledged.sort_unstable();
    let (mut count, mut wrong) = (0, None);
    candidate.read_back(job, &mut |offset, value| {
        let (expected_offset, number) = acknowledged.get(count as usize).copied().unwrap_or((count, count));
        if (offset, value) != (expected_offset, job.values.get(number)) {
            wrong.get_or_insert(offset);
        }
        count += 1;
    })?;
    match wrong {
        Some(offset) => Err(format!("the record at offset {offset} differs from the one appended").into()),
        None => Ok(expect("the number of records read back", work.records, count)?),
    }
}
