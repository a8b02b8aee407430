//! Checks that the bare loops of `kseg-bench` are about as fast as fio's best engine on the same work.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::workspace::Workspace;
use crate::{Outcome, shell};

const SHARE_MIN: f64 = 0.9;
/// The runs of each engine that select the best, and the paired rounds that follow.
const TRIALS: usize = 3;
const ROUNDS: usize = 7;

/// A scenario, and the same work for fio.
struct Row {
    scenario: &'static str,
    /// The field of fio's report that has the scenario's unit.
    rate: &'static str,
    job: &'static str,
    /// Each is a value of `--ioengine`, followed by further flags.
    engines: &'static [&'static str],
}

const ROWS: &[Row] = &[
    Row {
        scenario: "stream-rolling",
        rate: "/write/bw_bytes",
        job: "--rw=write --bs=1m --size=192m --nrfiles=8 --file_service_type=sequential --fsync_on_close=1 --end_fsync=1 --unlink=1",
        engines: &[
            "psync",
            "psync --direct=1",
            "libaio --direct=1 --iodepth=4",
            "io_uring --direct=1 --iodepth=4",
        ],
    },
    Row {
        scenario: "durable-1",
        rate: "/write/iops",
        job: "--filename=written --time_based --runtime=200ms --rw=write --bs=4k",
        engines: &[
            "psync --fdatasync=1",
            "psync --direct=1 --fdatasync=1",
            "psync --direct=1 --sync=dsync",
            "io_uring --direct=1 --sync=dsync",
        ],
    },
    Row {
        scenario: "durable-64",
        rate: "/write/iops",
        job: "--filename=written --time_based --runtime=200ms --rw=write --bs=4k --sync=dsync --direct=1",
        engines: &["psync --numjobs=64 --size=1m --offset_increment=1m", "io_uring --iodepth=64"],
    },
    Row {
        scenario: "uncached-reads",
        rate: "/read/iops",
        job: "--filename=written --time_based --runtime=200ms --rw=randread --bs=4k --direct=1",
        engines: &[
            "psync --numjobs=32",
            "libaio --iodepth=32",
            "io_uring --iodepth=32 --fixedbufs --registerfiles",
            "io_uring --iodepth=32 --fixedbufs --registerfiles --iodepth_batch_submit=8 --iodepth_batch_complete_max=8",
        ],
    },
    Row {
        scenario: "small-appends",
        rate: "/write/iops",
        // A batch with one 100-byte record has 170 bytes.
        job: "--rw=write --bs=170 --size=17m --end_fsync=1 --unlink=1",
        engines: &["psync", "mmap"],
    },
    Row {
        scenario: "cached-lookups",
        rate: "/read/iops",
        job: "--filename=written --time_based --runtime=200ms --rw=randread --bs=1k --size=32m --pre_read=1 --invalidate=0 --norandommap",
        engines: &["psync", "mmap"],
    },
];

pub(super) fn check(workspace: &Workspace) -> Outcome {
    if !shell::succeeds("fio", "--version") {
        return Err("fio is not on the PATH; install the package fio".to_owned());
    }
    let program = program(workspace)?;
    let dir =
        tempfile::tempdir_in(&workspace.target).map_err(|error| format!("temporary directory: {error}"))?;
    fio(dir.path(), "--filename=written --size=64m --rw=write --bs=1m --end_fsync=1", "/write/iops")?;

    let mut missed = Vec::new();
    for row in ROWS {
        let engine = row.best_engine(dir.path())?;
        let mut shares = row.shares(&program, engine, dir.path())?;
        if median(&shares) < SHARE_MIN {
            // A few stalls of the disk must not fail the night.
            shares.extend(row.shares(&program, engine, dir.path())?);
        }

        let share = median(&shares);
        println!("{}: {share:.2} of fio with {engine}; rounds: {shares:.2?}", row.scenario);
        if share < SHARE_MIN {
            missed.push(format!(
                "the bare loop of {} has {share:.2} of fio's speed, and needs {SHARE_MIN}",
                row.scenario
            ));
        }
    }
    if missed.is_empty() { Ok(()) } else { Err(missed.join("\n")) }
}

/// Returns the program that `KSEG_BENCH` names, or builds it.
fn program(workspace: &Workspace) -> Result<PathBuf, String> {
    if let Some(path) = std::env::var_os("KSEG_BENCH") {
        return Ok(path.into());
    }
    shell::run(&mut shell::cargo(["build", "--release", "-p", "kseg-bench"]))?;
    Ok(workspace.target.join("release/kseg-bench"))
}

impl Row {
    fn fio(&self, engine: &str, dir: &Path) -> Result<f64, String> {
        fio(dir, &format!("{} --ioengine={engine}", self.job), self.rate)
    }

    fn best_engine(&self, dir: &Path) -> Result<&'static str, String> {
        let mut rates = Vec::new();
        for &engine in self.engines {
            match (0..TRIALS).map(|_| self.fio(engine, dir)).collect::<Result<Vec<_>, _>>() {
                Ok(trials) => rates.push((median(&trials), engine)),
                Err(error) => println!("SKIPPED an engine: {error}"),
            }
        }

        let best = rates.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        best.map(|(_, engine)| engine).ok_or_else(|| format!("no engine of fio can run {}", self.scenario))
    }

    /// Returns the rate of the bare loop divided by fio's, for each round.
    fn shares(&self, program: &Path, engine: &str, dir: &Path) -> Result<Vec<f64>, String> {
        let mut bench = shell::command(program);
        bench.args(["--scenarios", self.scenario, "--backends=default", "--rounds=1", "--json=-"]);
        bench.arg("--dir").arg(dir).arg("--out").arg(dir);

        let mut shares = Vec::new();
        for _ in 0..ROUNDS {
            // The bare loop follows the only backend.
            let bare = rate(&shell::output(&mut bench)?, "/scenarios/0/measured/entrants/1/rate/median")?;
            shares.push(bare / self.fio(engine, dir)?);
        }
        Ok(shares)
    }
}

fn fio(dir: &Path, flags: &str, field: &str) -> Result<f64, String> {
    let mut fio = shell::command("fio");
    fio.args(["--name=limit", "--thread", "--group_reporting", "--gtod_reduce=1", "--output-format=json"]);
    fio.args(flags.split(' ')).current_dir(dir);
    rate(&shell::output(&mut fio)?, &format!("/jobs/0{field}"))
}

/// Returns the positive number at `pointer` in a JSON report, which may follow warnings.
fn rate(output: &str, pointer: &str) -> Result<f64, String> {
    let report = output.find('{').and_then(|at| serde_json::from_str::<Value>(&output[at..]).ok());
    let rate = report.and_then(|report| report.pointer(pointer)?.as_f64());
    rate.filter(|&rate| rate > 0.0).ok_or_else(|| format!("no rate at {pointer} in this report:\n{output}"))
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}

#[cfg(test)]
mod tests {
    use super::rate;

    #[test]
    fn a_report_without_work_cannot_pass_the_check() {
        assert_eq!(rate(r#"a warning {"iops": 5}"#, "/iops"), Ok(5.0));
        for output in ["", "{}", r#"{"iops": 0}"#] {
            assert!(rate(output, "/iops").is_err(), "{output}");
        }
    }
}
