//! fio as an independent reference for direct writes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::contest::{Slice, Work};
use crate::error::{BenchError, expect};

/// The shortest run. fio measures in milliseconds.
const LEAST: Duration = Duration::from_millis(20);

/// Sequential overwrites of a zeroed file with the settings of `uring+direct`: depth 8, registered files and buffers.
#[derive(Debug)]
pub(crate) struct Fio {
    path: PathBuf,
    size: u64,
    block: usize,
}

impl Fio {
    /// Prepares a file of about `bytes` for writes of `block` bytes. Returns `None` if fio is not installed.
    pub(crate) fn new(path: PathBuf, block: usize, bytes: u64) -> Result<Option<Fio>, BenchError> {
        let there = Command::new("fio").arg("--version").output().is_ok_and(|output| output.status.success());
        if !there {
            return Ok(None);
        }
        let blocks = (bytes / block as u64).max(1);
        let fio = Fio { path, size: blocks * block as u64, block };
        let zeros = vec![0; block];
        let zeroed = File::create(&fio.path).and_then(|file| {
            (0..blocks).try_for_each(|index| file.write_all_at(&zeros, index * block as u64))?;
            file.sync_all()
        });
        zeroed.map_err(BenchError::io("write zeros to", &fio.path))?;
        Ok(Some(fio))
    }

    fn run(&self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut command = Command::new("fio");
        command.args(["--name=kseg", "--rw=write", "--ioengine=io_uring", "--direct=1", "--overwrite=1"]);
        command.args([
            "--registerfiles",
            "--fixedbufs",
            "--iodepth=8",
            "--time_based",
            "--output-format=json",
        ]);
        // fio splits file names at colons.
        command.arg(format!("--filename={}", self.path.display()).replace(':', "\\:"));
        command.arg(format!("--bs={}", self.block));
        command.arg(format!("--size={}", self.size));
        command.arg(format!("--runtime={}ms", at_least.max(LEAST).as_millis()));
        let output = command.output().map_err(BenchError::io("run fio on", &self.path))?;
        let failed = |why: &str| BenchError::Asked(format!("fio: {why}"));
        if !output.status.success() {
            return Err(failed(String::from_utf8_lossy(&output.stderr).trim()));
        }
        let text = String::from_utf8_lossy(&output.stdout);
        // Warnings may precede the report.
        let report: Value = text
            .find('{')
            .and_then(|at| serde_json::from_str(&text[at..]).ok())
            .ok_or_else(|| failed("its report is not JSON"))?;
        slice(&report).ok_or_else(|| failed("its report does not say what was written"))
    }
}

/// Extracts the result of the report's only job.
fn slice(report: &Value) -> Option<Slice> {
    let job = &report["jobs"][0];
    let units = job["write"]["io_bytes"].as_u64()?;
    let seconds = job["write"]["runtime"].as_f64()? / 1e3;
    let running = (job["usr_cpu"].as_f64()? + job["sys_cpu"].as_f64()?) / 100.0;
    (seconds > 0.0).then_some(Slice { units, seconds, cpu_seconds: running * seconds, latency: None })
}

impl Work for Fio {
    /// Checks that fio overwrote the zeros at the start of the file.
    fn check(&mut self) -> Result<u64, BenchError> {
        self.run(LEAST)?;
        let file = File::open(&self.path).map_err(BenchError::io("open", &self.path))?;
        let mut first = vec![0; 512];
        file.read_exact_at(&mut first, 0).map_err(BenchError::io("read", &self.path))?;
        expect("whether fio has written", 1, u64::from(first.iter().any(|byte| *byte != 0)))?;
        Ok(0)
    }

    fn is_comparable(&self) -> bool {
        false
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut slice = self.run(at_least)?;
        // The final sync is timed here, so that it counts as it does for the other candidates.
        let start = Instant::now();
        File::open(&self.path)
            .and_then(|file| file.sync_data())
            .map_err(BenchError::io("sync", &self.path))?;
        slice.seconds += start.elapsed().as_secs_f64();
        Ok(slice)
    }
}

impl Drop for Fio {
    fn drop(&mut self) {
        // If this fails, the file is removed with the working directory.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_gives_bytes_time_and_running_time() {
        let report = r#"{"jobs": [{"usr_cpu": 10.0, "sys_cpu": 15.0,
            "write": {"io_bytes": 1048576, "runtime": 200}}]}"#;
        let report: Value = serde_json::from_str(report).unwrap();
        assert_eq!(
            slice(&report),
            Some(Slice { units: 1 << 20, seconds: 0.2, cpu_seconds: 0.05, latency: None })
        );
        assert_eq!(slice(&serde_json::json!({"jobs": []})), None);
        assert_eq!(slice(&serde_json::json!({"jobs": [{"write": {"io_bytes": 1, "runtime": 0}}]})), None);
    }
}
